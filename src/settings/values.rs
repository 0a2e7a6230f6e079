//! Parsers for the values of settings.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use config::parse_bytes;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::{
    net::{Ipv6Addr, SocketAddr, ToSocketAddrs as _},
    time::Duration,
};
use storage::gateway::TimeBound;

/// Accepts one of `names`. With `ignore_case`, returns it in its listed spelling.
pub(super) fn one_of(names: &'static [&'static str]) -> impl TypedValueParser<Value = String> {
    PossibleValuesParser::new(names).map(|text| {
        let listed = names.iter().find(|name| name.eq_ignore_ascii_case(&text));
        listed.map_or(text, |name| (*name).to_owned())
    })
}

/// Validates a regular expression for CORS origins.
pub(super) fn origin(text: &str) -> Result<String, String> {
    model::matcher::anchored(text)
        .map(|_| text.to_owned())
        .map_err(|error| error.to_string())
}

/// Parses a listener's `HOST:PORT`. The host may be a name; an empty host means all addresses of IPv4 and IPv6, as in
/// Go.
pub fn listening(text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let wrong =
        || format!("invalid address {text:?}; examples: 127.0.0.1:10902, 0.0.0.0:10902, localhost:10902, :10902");
    let (host, port) = text.rsplit_once(':').ok_or_else(wrong)?;
    let port: u16 = port.parse().map_err(|_| wrong())?;
    if host.is_empty() {
        return Ok((Ipv6Addr::UNSPECIFIED, port).into());
    }
    let found = (host, port).to_socket_addrs();
    let found: Vec<SocketAddr> = found.map_err(|error| format!("look up {host}: {error}"))?.collect();
    let first = found.iter().find(|address| address.is_ipv4()).or(found.first());
    first.copied().ok_or_else(wrong)
}

/// Parses `NAME=VALUE`.
pub(crate) fn label(text: &str) -> Result<(String, String), String> {
    if let Some((name, value)) = text.strip_prefix('\0').and_then(|pair| pair.split_once('=')) {
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        return Ok((decode(name), decode(value)));
    }
    match text.split_once('=') {
        Some((name, value)) if model::label::is_legacy_name(name) && !value.is_empty() => {
            Ok((name.to_owned(), value.trim_matches('"').to_owned()))
        }
        Some((name, value)) if !name.is_empty() && !value.is_empty() => Err(format!(
            "invalid label name {name:?}: use letters, digits and _, and do not start with a digit"
        )),
        _ => Err("a label is NAME=VALUE, for example region=eu".to_owned()),
    }
}

/// Encodes a label so that [`label`] parses it back exactly. The result starts with a NUL, which cannot occur in an
/// argument, a variable or a file.
pub(crate) fn verbatim_label(name: &str, value: &str) -> String {
    let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
    format!("\0{}={}", encode(name), encode(value))
}

/// Parses an RFC 3339 time, or a duration before or after now.
pub(crate) fn time_bound(text: &str) -> Result<TimeBound, String> {
    let (sign, span) = match text.strip_prefix('-') {
        Some(span) => (-1, span),
        None => (1, text),
    };
    if let Ok(span) = duration(span) {
        return Ok(TimeBound::FromNow(sign * span.as_millis() as i64));
    }
    let at: Result<jiff::Timestamp, _> = text.parse();
    at.map(|at| TimeBound::At(at.as_millisecond())).map_err(|_| {
        format!("{text:?} is neither a time such as 2026-01-31T00:00:00Z nor a relative time such as -30d")
    })
}

/// Parses a size limit, rejecting 0.
pub(super) fn positive(text: &str) -> Result<usize, String> {
    match usize::try_from(parse_bytes(text)?) {
        Ok(0) => Err("must be greater than 0; omit the setting to use the default".to_owned()),
        Ok(number) => Ok(number),
        Err(error) => Err(format!("{error}")),
    }
}

/// Parses a duration, rejecting 0.
pub(crate) fn positive_duration(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("must be longer than 0s; omit the setting to use the default".to_owned()),
        duration => Ok(duration),
    }
}

/// Parses a Prometheus duration such as `1m`, `1h30m`, `500ms`; plain numbers are seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let wrong = || format!("invalid duration {text:?}; examples: 30s, 5m, 1h30m");
    if let Ok(seconds) = text.parse::<f64>() {
        return Duration::try_from_secs_f64(seconds).map_err(|_| wrong());
    }
    let ms = model::time::parse_duration_setting(text).map_err(|_| wrong())?;
    Ok(Duration::from_millis(ms.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_address_may_be_an_ip_a_name_or_only_a_port() {
        for (text, expected) in [
            ("10.0.0.1:80", "10.0.0.1:80"),
            ("[::1]:80", "[::1]:80"),
            (":10902", "[::]:10902"),
            ("localhost:10902", "127.0.0.1:10902"),
        ] {
            assert_eq!(listening(text), Ok(expected.parse().unwrap()), "{text}");
        }
        for text in [
            "",
            "10902",
            "localhost",
            "localhost:http",
            ":99999",
            "http://localhost:10902",
        ] {
            assert!(listening(text).is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn zero_sizes_and_durations_are_rejected() {
        assert_eq!(
            (positive("7"), positive_duration("7s")),
            (Ok(7), Ok(Duration::from_secs(7)))
        );
        for text in ["0", "-1", "x"] {
            assert!(
                positive(text).is_err() && positive_duration(text).is_err(),
                "{text:?} was accepted"
            );
        }
    }

    #[test]
    fn prometheus_durations_are_parsed() {
        for (text, ms) in [
            ("5m", 300_000),
            ("1h30m", 5_400_000),
            ("500ms", 500),
            ("2", 2000),
            ("0.5", 500),
            ("1d", 86_400_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "m", "5x", "-1s", "1h-", "99999999999999y"] {
            assert!(duration(text).is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn time_bounds_are_absolute_or_relative() {
        assert_eq!(time_bound("-2h"), Ok(TimeBound::FromNow(-7_200_000)));
        assert_eq!(time_bound("1d"), Ok(TimeBound::FromNow(86_400_000)));
        assert_eq!(time_bound("1970-01-01T00:00:01Z"), Ok(TimeBound::At(1000)));
        assert!(time_bound("yesterday").is_err());
    }

    #[test]
    fn labels_need_a_name_and_a_value() {
        assert_eq!(label("region=eu"), Ok(("region".into(), "eu".into())));
        assert_eq!(label("region=\"eu\""), Ok(("region".into(), "eu".into())));
        for text in ["region", "=eu", "region=", "1a=b"] {
            assert!(label(text).is_err(), "{text:?} was accepted");
        }
    }
}
