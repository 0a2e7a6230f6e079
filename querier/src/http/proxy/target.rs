//! The path of a request to the downstream server. It is built from the route, so a client chooses at most one segment.

use crate::http::answer::{ApiError, ApiResult};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');

/// `route`, with each parameter replaced by that segment of the `requested` path.
pub(super) fn path(route: &str, requested: &str) -> ApiResult<String> {
    let mut requested = requested.split('/');
    let segment = |fixed: &str| match (fixed.starts_with('{'), requested.next()) {
        (true, Some(given)) => label_name(given),
        _ => Ok(fixed.to_owned()),
    };
    Ok(route.split('/').map(segment).collect::<Result<Vec<_>, _>>()?.join("/"))
}

/// Encodes a label name as one path segment. Intermediate servers may decode and normalise the path, so a name that
/// could escape its segment is sent in Prometheus's `U__` encoding, which has only letters, digits and underscores.
fn label_name(encoded: &str) -> ApiResult<String> {
    let name = percent_decode_str(encoded)
        .decode_utf8()
        .ok()
        .filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| ApiError::bad_data(format!("invalid label name: {encoded:?}")))?;
    let is_special = |c: char| "/\\%;?#".contains(c) || c.is_control();
    if !name.contains(is_special) && !name.trim_matches(['.', ' ']).is_empty() {
        return Ok(utf8_percent_encode(&name, RESERVED).to_string());
    }
    let escape = |c: char| match c {
        '_' => "__".to_owned(),
        _ if c.is_ascii_alphabetic() => c.to_string(),
        _ => format!("_{:x}_", u32::from(c)),
    };
    Ok(format!("U__{}", name.chars().map(escape).collect::<String>()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_names_are_encoded_so_they_cannot_escape_their_path_segment() {
        let sent = |name: &str| path("/api/v1/label/{name}/values", &format!("/api/v1/label/{name}/values")).ok();
        for (name, expected) in [
            ("job", "job"),
            ("service.name", "service.name"),
            ("U__a_2e_b", "U__a_2e_b"),
            ("gr%C3%B6%C3%9Fe%201", "gr%C3%B6%C3%9Fe%201"),
            ("..", "U___2e__2e_"),
            ("%2e%2E", "U___2e__2e_"),
            ("..\\a_b", "U___2e__2e__5c_a__b"),
            ("..%2Fa", "U___2e__2e__2f_a"),
            ("%252f", "U___25__32_f"),
            ("..;", "U___2e__2e__3b_"),
        ] {
            assert_eq!(sent(name), Some(format!("/api/v1/label/{expected}/values")));
        }
        assert_eq!((sent("%ff"), sent("")), (None, None));
    }
}
