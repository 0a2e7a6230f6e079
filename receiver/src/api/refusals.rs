//! Records the writes that are refused before they reach a receiver: by access control, at a wrong URL, or by a
//! process that has no receiver. Their senders drop the samples just as after any other rejection.

use super::{http, otlp, text};
use crate::{
    decode::headers::{self, VERSION_HEADER},
    rejections::Example,
    senders::{Cause, Failure, Observation, SENDER_HEADERS, Senders},
    write::{Receiver, protocol::media_type},
};
use ::http::{HeaderMap, HeaderValue, Method, Version, header};
use axum::extract::Request;
use model::{
    env::{Clock, Env},
    error::Fault,
    tenant::Tenant,
};
use prometheus_client::registry::Registry;
use std::{net::IpAddr, sync::Arc};

/// The user agent under which writes from Thanos receivers are listed.
pub(super) const THANOS_AGENT: HeaderValue = HeaderValue::from_static("thanos-receive");

/// The last path segments of protobuf requests that carry no samples.
const OTHER_PROTOBUF: [&str; 4] = ["read", "traces", "logs", "profiles"];

/// A request that carries samples. It holds only what identifies the sender, and so no credentials.
#[derive(Debug)]
pub struct AttemptedWrite {
    peer: Option<IpAddr>,
    headers: HeaderMap,
    protocol: &'static str,
}

impl AttemptedWrite {
    /// Recognises a write by its path or its headers, whichever route it was sent to. Reads, probes and other requests
    /// without a body are not writes.
    pub fn recognise(request: &Request) -> Option<Self> {
        let protocol = protocol_of(request).filter(|_| has_body(request))?;
        let named = |name| Some((request.headers().get(&name)?.clone(), name));
        let named = SENDER_HEADERS.into_iter().filter_map(named);
        Some(Self {
            peer: http::peer_of(request),
            headers: named.map(|(value, name)| (name, value)).collect(),
            protocol,
        })
    }
}

fn has_body(request: &Request) -> bool {
    match request.headers().get(header::CONTENT_LENGTH) {
        Some(length) => length != "0",
        None => request.version() >= Version::HTTP_2 || request.headers().contains_key(header::TRANSFER_ENCODING),
    }
}

/// Returns the protocol that a request seems to use, named as in the request metrics.
fn protocol_of(request: &Request) -> Option<&'static str> {
    if !matches!(*request.method(), Method::POST | Method::PUT) {
        return None;
    }
    let (path, headers) = (request.uri().path().trim_end_matches('/'), request.headers());
    let ends_with = |paths: &[&str]| paths.iter().any(|known| path.ends_with(known));
    let is_declared = [VERSION_HEADER, "x-victoriametrics-remote-write-version"].map(|name| headers.contains_key(name));
    if is_declared.contains(&true) || ends_with(&http::PATHS) {
        Some(headers::version(headers).map_or("unknown", headers::Version::as_str))
    } else if ends_with(&otlp::PATHS) || path.ends_with(otlp::GRPC_PATH) {
        Some("otlp")
    } else if path.ends_with(text::IMPORT_PATH) || path.contains("/metrics/job") {
        Some("text")
    } else if path.ends_with(text::JSON_PATH) {
        Some("json")
    } else if ends_with(&text::INFLUX_PATHS) {
        Some("influx")
    } else {
        let last = path.rsplit('/').next().unwrap_or_default();
        (media_type(headers) == "application/x-protobuf" && !OTHER_PROTOBUF.contains(&last)).then_some("unknown")
    }
}

/// Adds refused writes to the [`Senders`] of a process.
#[derive(Clone)]
pub struct Refusals {
    senders: Arc<Senders>,
    clock: Arc<dyn Clock>,
}

impl Receiver {
    /// Returns a handle that adds refused writes to this receiver's senders.
    pub fn refusals(&self) -> Refusals {
        Refusals {
            senders: self.senders.clone(),
            clock: self.env.clock.clone(),
        }
    }
}

impl Refusals {
    /// Creates the record of a process that has no receiver, and registers its metric.
    pub fn without_receiver(env: &Env, registry: &mut Registry) -> Self {
        Self {
            senders: Arc::new(Senders::new(env.memory(), registry)),
            clock: env.clock.clone(),
        }
    }

    /// Returns all senders of the process.
    pub fn senders(&self) -> &Senders {
        &self.senders
    }

    /// Counts, lists and logs a refused write. The readers of `tenant` see the sender and `fault`, so the caller must
    /// have proved its access to that tenant.
    pub fn record(&self, write: &AttemptedWrite, tenant: Option<&Tenant>, cause: Cause, fault: &Fault) {
        self.senders.observe_refused(&Observation {
            tenant,
            peer: write.peer,
            headers: &write.headers,
            protocol: write.protocol,
            now: self.clock.now(),
            stored: 0,
            last_sample: None,
            rejections: None,
            failure: Some((Failure::Refused(cause), Example::new(fault.kind, &fault.text))),
        });
    }

    /// Records a message from a Thanos receiver that cannot be split into the writes of its tenants.
    pub fn record_from_thanos(&self, text: &str) {
        let write = AttemptedWrite {
            peer: None,
            headers: HeaderMap::from_iter([(header::USER_AGENT, THANOS_AGENT)]),
            protocol: headers::Version::V1.as_str(),
        };
        self.record(&write, None, Cause::Invalid, &text.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_recognised_at_any_url_and_reads_and_probes_are_not() {
        let (declared, protobuf) = ((VERSION_HEADER, "2.0.0"), ("content-type", "application/x-protobuf"));
        let plain = ("accept", "*/*");
        for (method, path, (name, value), length, expected) in [
            ("POST", "/api/v1/write", plain, 9, Some("1.0")),
            ("PUT", "/mimir/api/v1/push/", plain, 9, Some("1.0")),
            ("POST", "/api/v1/query", declared, 9, Some("2.0")),
            ("POST", "/v1/metrics/v1/metrics", protobuf, 9, Some("otlp")),
            ("POST", otlp::GRPC_PATH, plain, 9, Some("otlp")),
            ("PUT", "/metrics/job@base64/YQ", plain, 9, Some("text")),
            ("POST", "/api/v2/write", plain, 9, Some("influx")),
            ("POST", "/", protobuf, 9, Some("unknown")),
            ("POST", "/api/v1/write", declared, 0, None),
            ("GET", "/api/v1/write", plain, 9, None),
            ("DELETE", "/metrics/job/a", plain, 9, None),
            ("POST", "/api/v1/read", protobuf, 9, None),
            ("POST", "/v1/traces", protobuf, 9, None),
            ("POST", "/query", plain, 9, None),
            ("POST", "/wp-login.php", plain, 9, None),
        ] {
            let request = Request::builder().method(method).uri(path).header(name, value);
            let request = request.header("content-length", length).body(().into()).unwrap();
            let protocol = AttemptedWrite::recognise(&request).map(|write| write.protocol);
            assert_eq!(protocol, expected, "{method} {path}");
        }
    }
}
