//! Reads protocol version, encoding and tenant from the headers of a write.
//!
//! Only an unsupported encoding or content type gets 415, because senders respond to it by trying another. An invalid
//! tenant gets 400.

use http::{HeaderMap, HeaderName, HeaderValue, header};
use model::{
    error::{ErrorKind, Fault},
    tenant::{TENANT_HEADERS, Tenant, tenant_of},
};
use proto::compression::Encoding;

/// The remote write version, determined by the message type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Version {
    /// Remote write 1.0, whose message is `prometheus.WriteRequest`.
    V1,
    /// Remote write 2.0, whose message is `io.prometheus.write.v2.Request`.
    V2,
}

impl Version {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Version::V1 => "1.0",
            Version::V2 => "2.0",
        }
    }
}

pub(crate) const VERSION_HEADER: &str = "x-prometheus-remote-write-version";
const MEDIA_TYPE: &str = "application/x-protobuf";
const V1_MESSAGE: &str = "prometheus.WriteRequest";
const V2_MESSAGE: &str = "io.prometheus.write.v2.Request";

/// The modes of remote write 2.0. Each only narrows what a sender may send, so all are read alike.
const MODES: [&str; 3] = ["none", "stateless", "stateless-st"];

/// A header that senders negotiate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Negotiated {
    Type,
    Encoding,
}

impl Negotiated {
    /// The response header that lists the supported values.
    pub(crate) fn offer(self) -> (HeaderName, HeaderValue) {
        match self {
            Self::Encoding => (header::ACCEPT_ENCODING, HeaderValue::from_static("snappy, zstd, gzip")),
            Self::Type => {
                let v2 = format!("{MEDIA_TYPE};proto={V2_MESSAGE}");
                let modes = MODES.map(|mode| format!("{v2};mode={mode}")).join(", ");
                let all = format!("{v2}, {modes}, {MEDIA_TYPE};proto={V1_MESSAGE}, {MEDIA_TYPE}");
                (header::ACCEPT, all.try_into().expect("the types are ASCII"))
            }
        }
    }

    fn refuse(self, text: String) -> Refusal {
        Refusal {
            unsupported: Some(self),
            fault: text.into(),
        }
    }
}

/// A rejection based on a request's headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refusal {
    /// The header whose value is unsupported, or `None` if the request is invalid.
    pub(crate) unsupported: Option<Negotiated>,
    pub(crate) fault: Fault,
}

impl Refusal {
    fn bad_tenant(text: String) -> Self {
        Self {
            unsupported: None,
            fault: ErrorKind::InvalidTenant.because(text),
        }
    }
}

/// Returns the version named by the content type, falling back to the version header and then to 1.0.
pub(crate) fn version(headers: &HeaderMap) -> Result<Version, Refusal> {
    let by_number = match headers.get(VERSION_HEADER) {
        Some(number) if number.as_bytes().starts_with(b"2.") => Version::V2,
        _ => Version::V1,
    };
    let Some(value) = headers.get(header::CONTENT_TYPE) else {
        return Ok(by_number);
    };
    let refuse = |text| Err(Negotiated::Type.refuse(text));
    let Ok(value) = value.to_str() else {
        return refuse("the Content-Type header is not valid text".to_owned());
    };
    let mut parts = value.split(';').map(str::trim);
    let media_type = parts.next().unwrap_or_default();
    if media_type.is_empty() {
        return Ok(by_number);
    }
    if !media_type.eq_ignore_ascii_case(MEDIA_TYPE) {
        return refuse(format!(
            "content type {media_type:?} is not supported; remote write is {MEDIA_TYPE}"
        ));
    }
    let (mut message, mut mode, mut unknown) = (None, None, None);
    for part in parts.filter(|part| !part.is_empty()) {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        let is = |known: &str| name.trim().eq_ignore_ascii_case(known);
        let slot = match (is("proto"), is("mode")) {
            (true, _) => &mut message,
            (_, true) => &mut mode,
            // HTTP libraries add a charset by themselves.
            _ if is("charset") => continue,
            _ => {
                unknown = Some(name);
                continue;
            }
        };
        let value = value.trim().trim_matches('"');
        if *slot.get_or_insert(value) != value {
            return refuse(format!("the content type has two values of {name}"));
        }
    }
    match (message.unwrap_or(V1_MESSAGE), mode, unknown) {
        // Remote write 1.0 has no rules for parameters, and its senders drop their samples after a 415.
        (V1_MESSAGE, None, _) => Ok(Version::V1),
        (V1_MESSAGE, Some(_), _) => refuse(format!("a mode needs the message type {V2_MESSAGE}")),
        (V2_MESSAGE, _, Some(name)) => refuse(format!(
            "content type parameter {name:?} is not supported; supported are proto and mode"
        )),
        (V2_MESSAGE, Some(mode), _) if !MODES.contains(&mode) => refuse(format!(
            "mode {mode:?} is not supported; supported are {}",
            MODES.join(", ")
        )),
        (V2_MESSAGE, ..) => Ok(Version::V2),
        (other, ..) => refuse(format!(
            "message type {other:?} is not supported; supported are {V1_MESSAGE} and {V2_MESSAGE}"
        )),
    }
}

/// Returns whether the sender is vmagent using its zstd protocol. It interprets a 400 as lack of zstd support and
/// permanently falls back to snappy, whereas a 409 only drops the rejected data.
pub(crate) fn is_vmagent_zstd(headers: &HeaderMap) -> bool {
    headers.contains_key("x-victoriametrics-remote-write-version") && encoding(headers) == Ok(Encoding::Zstd)
}

/// Returns the encoding named by `Content-Encoding`.
pub(crate) fn encoding(headers: &HeaderMap) -> Result<Encoding, Refusal> {
    let mut values = headers.get_all(header::CONTENT_ENCODING).iter();
    let named = match values.next() {
        None => None,
        Some(value) => Some(value.to_str().unwrap_or("not valid text")),
    };
    let supported = Encoding::from_header(named).filter(|_| values.next().is_none());
    supported.ok_or_else(|| {
        Negotiated::Encoding.refuse(format!(
            "content encoding {:?} is not supported; supported are snappy (block format), zstd, gzip and identity, \
             one at a time",
            named.unwrap_or_default()
        ))
    })
}

/// Returns the tenant named by the headers and the path. It may be named several times, but the names must agree.
pub(crate) fn tenant(headers: &HeaderMap, in_path: Option<&str>) -> Result<Tenant, Refusal> {
    for name in TENANT_HEADERS {
        let mut values = headers.get_all(name).iter();
        if let Some(first) = values.next()
            && values.any(|value| value != first)
        {
            return Err(Refusal::bad_tenant(format!("the header {name} names two tenants")));
        }
    }
    let by_header = tenant_of(|name| {
        headers
            .get(name)
            .map(|value| value.to_str().unwrap_or("not valid text"))
    })
    .map_err(|error| Refusal::bad_tenant(error.to_string()))?;
    let Some(in_path) = in_path else { return Ok(by_header) };
    let by_path = Tenant::new(in_path).map_err(|error| Refusal::bad_tenant(format!("tenant in the path: {error}")))?;
    let named_by_header = TENANT_HEADERS.iter().any(|name| headers.contains_key(*name));
    if named_by_header && by_header != by_path {
        return Err(Refusal::bad_tenant(format!(
            "the request names two tenants: {by_path} in the path and {by_header} in a header"
        )));
    }
    Ok(by_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        headers
    }

    #[test]
    fn content_type_determines_the_version() {
        let check = |value: &str, expected: Option<Version>| {
            assert_eq!(version(&headers(&[("content-type", value)])).ok(), expected, "{value}");
        };
        check("", Some(Version::V1));
        check("application/x-protobuf", Some(Version::V1));
        check("Application/X-Protobuf; charset=x", Some(Version::V1));
        check(
            "application/x-protobuf;proto=prometheus.WriteRequest",
            Some(Version::V1),
        );
        check(
            "application/x-protobuf; proto=\"io.prometheus.write.v2.Request\"",
            Some(Version::V2),
        );
        check(
            "application/x-protobuf;proto=io.prometheus.write.v2.Request",
            Some(Version::V2),
        );
        for (parameters, is_supported) in [
            (";mode=none", true),
            ("; MODE=\"stateless\"", true),
            (";mode=stateless-st;", true),
            (";charset=utf-8", true),
            (";mode=stateful", false),
            (";mode=", false),
            (";mode=\"\"", false),
            (";mode=none;mode=stateless", false),
            (";delta=true", false),
            (";delta", false),
        ] {
            let expected = is_supported.then_some(Version::V2);
            check(&format!("{MEDIA_TYPE};proto={V2_MESSAGE}{parameters}"), expected);
            check(&format!("{MEDIA_TYPE}{parameters};proto={V2_MESSAGE}"), expected);
        }
        check("application/x-protobuf;version=0.1.0", Some(Version::V1));
        check("application/x-protobuf;mode=stateless", None);
        check("application/x-protobuf;proto=prometheus.WriteRequest;mode=none", None);
        check("application/x-protobuf;proto=other", None);
        check("application/json", None);
        check("image/png", None);
        check("text/plain; proto=io.prometheus.write.v2.Request", None);
        assert_eq!(version(&HeaderMap::new()), Ok(Version::V1));
        let number = |number| ("x-prometheus-remote-write-version", number);
        let v1 = ("content-type", "application/x-protobuf");
        assert_eq!(version(&headers(&[number("2.0.0")])), Ok(Version::V2));
        assert_eq!(version(&headers(&[number("0.1.0")])), Ok(Version::V1));
        assert_eq!(
            version(&headers(&[number("2.0.0"), v1])),
            Ok(Version::V1),
            "the type goes first"
        );
    }

    #[test]
    fn conflicting_tenants_in_path_and_headers_are_rejected() {
        let check = |pairs: &[(&'static str, &str)], path: Option<&str>, expected: Result<&str, &str>| match (
            tenant(&headers(pairs), path),
            expected,
        ) {
            (Ok(tenant), Ok(expected)) => assert_eq!(tenant.as_str(), expected),
            (Err(refusal), Err(phrase)) => assert!(refusal.fault.text.contains(phrase), "{}", refusal.fault.text),
            (found, expected) => panic!("{found:?} instead of {expected:?}"),
        };
        check(&[], None, Ok("default-tenant"));
        check(&[], Some("a"), Ok("a"));
        check(&[("x-scope-orgid", "anonymous")], None, Ok("anonymous"));
        check(&[("x-scope-orgid", "anonymous"), ("thanos-tenant", "a")], None, Ok("a"));
        check(&[("thanos-tenant", "a")], None, Ok("a"));
        check(&[("x-scope-orgid", "a"), ("thanos-tenant", "a")], Some("a"), Ok("a"));
        check(
            &[("x-scope-orgid", "a"), ("thanos-tenant", "b")],
            None,
            Err("two tenants: b and a"),
        );
        check(
            &[("x-scope-orgid", "a"), ("x-scope-orgid", "b")],
            None,
            Err("names two tenants"),
        );
        check(&[("x-scope-orgid", "default-tenant")], Some("b"), Err("two tenants"));
        check(&[], Some("a/b"), Err("tenant in the path"));
        check(&[("x-scope-orgid", "t\u{e4}")], None, Err("x-scope-orgid"));
    }

    #[test]
    fn unsupported_or_multiple_encodings_are_rejected() {
        assert_eq!(encoding(&headers(&[])), Ok(Encoding::Unstated));
        assert_eq!(encoding(&headers(&[("content-encoding", "zstd")])), Ok(Encoding::Zstd));
        for pairs in [
            &[("content-encoding", "br")][..],
            &[("content-encoding", "snappy, gzip")],
            &[("content-encoding", "snappy"), ("content-encoding", "gzip")],
        ] {
            assert_eq!(
                encoding(&headers(pairs)).unwrap_err().unsupported,
                Some(Negotiated::Encoding)
            );
        }
    }
}
