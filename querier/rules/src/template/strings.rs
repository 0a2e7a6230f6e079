//! The functions that turn a string or a number into text.

use super::{float::four_digits, printf::is_printable};
use std::net::{IpAddr, Ipv6Addr};

/// Capitalises the first letter of each word. A single `'`, `.` or `:` between letters does not end a word.
pub(super) fn title(text: &str) -> String {
    let (mut output, mut in_word, mut after_mark) = (String::new(), false, false);
    for c in text.chars() {
        let is_cased = c.is_lowercase() || c.is_uppercase();
        if is_cased && !in_word {
            let mut upper = c.to_uppercase();
            output.extend(upper.next());
            output.extend(upper.flat_map(char::to_lowercase));
        } else {
            output.push(c);
        }
        let is_mark = "'.:’·".contains(c);
        let is_ideograph = ('\u{2e80}'..'\u{a000}').contains(&c);
        let continues = (c.is_alphanumeric() && !is_ideograph) || c == '_' || (is_mark && !after_mark);
        (in_word, after_mark) = (is_cased || (in_word && continues), is_mark);
    }
    output
}

/// Converts to upper case as Go does, mapping each character to exactly one character. So `ß`, whose upper case is
/// `SS`, is unchanged.
pub(super) fn upper(text: &str) -> String {
    let upper = |c: char| {
        Some(c.to_uppercase())
            .filter(|upper| upper.len() == 1)
            .and_then(|mut upper| upper.next())
    };
    text.chars().map(|c| upper(c).unwrap_or(c)).collect()
}

pub(super) fn lower(text: &str) -> String {
    text.chars().filter_map(|c| c.to_lowercase().next()).collect()
}

pub(super) fn query_escape(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes())
        .collect::<String>()
        .replace('*', "%2A")
        .replace("%7E", "~")
}

pub(super) fn html_escape(text: &str) -> String {
    let entities = [
        ("&", "&amp;"),
        ("\"", "&#34;"),
        ("'", "&#39;"),
        ("<", "&lt;"),
        (">", "&gt;"),
        ("\0", "\u{fffd}"),
    ];
    entities
        .iter()
        .fold(text.to_owned(), |text, (plain, entity)| text.replace(plain, entity))
}

pub(super) fn js_escape(text: &str) -> String {
    let escape = |c: char| match c {
        '\\' | '\'' | '"' => format!("\\{c}"),
        _ if "<>&=".contains(c) || (c != '\x7f' && !is_printable(c)) => format!("\\u{:04X}", c as u32),
        _ => c.to_string(),
    };
    text.chars().map(escape).collect()
}

/// Returns the path of the query page for `expr`. `tab` is 0 for the graph view and 1 for the table view.
pub(crate) fn expression_link(expr: &str, tab: u8) -> String {
    format!("/graph?g0.expr={}&g0.tab={tab}", query_escape(expr))
}

/// The decoded path of a URL.
pub(super) fn url_path(url: &str) -> String {
    let url = url.split(['?', '#']).next().unwrap_or_default();
    let path = url
        .split_once("://")
        .map_or(url, |(_, rest)| rest.find('/').map_or("", |start| &rest[start..]));
    percent_encoding::percent_decode_str(path)
        .decode_utf8_lossy()
        .into_owned()
}

fn split_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = text.rsplit_once(':')?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host = bracketed.or((!host.contains(':')).then_some(host))?;
    (!host.contains(['[', ']']) && !port.contains(['[', ']'])).then_some((host, port))
}

pub(super) fn strip_port(text: &str) -> String {
    split_port(text).map_or(text, |(host, _)| host).to_owned()
}

pub(super) fn strip_domain(text: &str) -> String {
    let (host, port) = split_port(text).unwrap_or((text, ""));
    let is_address = match host.split_once('%') {
        Some((address, zone)) => !zone.is_empty() && address.parse::<Ipv6Addr>().is_ok(),
        None => host.parse::<IpAddr>().is_ok(),
    };
    match (is_address, host.split('.').next().unwrap_or_default(), port) {
        (true, ..) => text.to_owned(),
        (_, name, "") => name.to_owned(),
        (_, name, port) if name.contains(':') => format!("[{name}]:{port}"),
        (_, name, port) => format!("{name}:{port}"),
    }
}

fn scaled_up(mut value: f64, base: f64, prefixes: [&str; 8]) -> String {
    let mut prefix = "";
    for next in prefixes {
        if value.is_finite() && value.abs() >= base {
            (value, prefix) = (value / base, next);
        }
    }
    four_digits(value) + prefix
}

pub(super) fn humanize(mut value: f64) -> String {
    if value == 0.0 || value.is_nan() || value.abs() >= 1.0 {
        return scaled_up(value, 1000.0, ["k", "M", "G", "T", "P", "E", "Z", "Y"]);
    }
    let mut prefix = "";
    for next in ["m", "u", "n", "p", "f", "a", "z", "y"] {
        if value.abs() < 1.0 {
            (value, prefix) = (value * 1000.0, next);
        }
    }
    four_digits(value) + prefix
}

pub(super) fn humanize_1024(value: f64) -> String {
    scaled_up(value, 1024.0, ["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"])
}

pub(super) fn humanize_percentage(value: f64) -> String {
    four_digits(value * 100.0) + "%"
}

pub(super) fn humanize_duration(value: f64) -> String {
    if !value.is_finite() {
        return four_digits(value);
    }
    if value.abs() < 60.0 {
        return humanize(value) + "s";
    }
    let total = value.abs() as i64;
    let parts = [
        (total / 86_400, "d"),
        (total / 3600 % 24, "h"),
        (total / 60 % 60, "m"),
        (total % 60, "s"),
    ];
    let parts: Vec<_> = parts
        .iter()
        .skip_while(|(count, _)| *count == 0)
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect();
    format!("{}{}", if value < 0.0 { "-" } else { "" }, parts.join(" "))
}
