//! Go's `time.Time` and `time.Duration` in templates. Both are held as the text that Go prints for them, which their
//! methods parse again. Times are in UTC.

use super::functions::{Outcome, string};
use gotmpl::Value;
use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::TimeZone};

const ZONE: &str = " +0000 UTC";

/// The elements of a Go layout with their `strftime` form, longest first.
const LAYOUT: &[(&str, &str)] = &[
    (".000000000", ".%9f"),
    (".999999999", "%.f"),
    (".000000", ".%6f"),
    (".999999", "%.f"),
    (".000", ".%3f"),
    (".999", "%.f"),
    ("January", "%B"),
    ("Monday", "%A"),
    ("Z07:00", "Z"),
    ("Z0700", "Z"),
    ("-07:00", "+00:00"),
    ("-0700", "+0000"),
    ("-07", "+00"),
    ("2006", "%Y"),
    ("Jan", "%b"),
    ("Mon", "%a"),
    ("MST", "UTC"),
    ("002", "%j"),
    ("01", "%m"),
    ("02", "%d"),
    ("_2", "%e"),
    ("15", "%H"),
    ("03", "%I"),
    ("04", "%M"),
    ("05", "%S"),
    ("06", "%y"),
    ("PM", "%p"),
    ("pm", "%P"),
    ("1", "%-m"),
    ("2", "%-d"),
    ("3", "%-I"),
    ("4", "%-M"),
    ("5", "%-S"),
    ("%", "%%"),
];

pub(super) fn from_seconds(seconds: f64) -> Outcome {
    let nanoseconds = seconds * 1e9;
    if nanoseconds.is_nan() || nanoseconds.abs() > i64::MAX as f64 {
        return Err(format!("{seconds} cannot be represented as a timestamp"));
    }
    time_text(i128::from(nanoseconds as i64 / 1_000_000) * 1_000_000)
}

fn time_text(nanoseconds: i128) -> Outcome {
    let time = Timestamp::from_nanosecond(nanoseconds).map_err(|error| error.to_string())?;
    string(format!("{}{ZONE}", time.strftime("%Y-%m-%d %H:%M:%S%.f")))
}

fn parse_time(text: &str) -> Option<jiff::Zoned> {
    text.strip_suffix(ZONE)?
        .parse::<DateTime>()
        .ok()?
        .to_zoned(TimeZone::UTC)
        .ok()
}

pub(super) fn duration_text(nanoseconds: i64) -> String {
    let (sign, total) = (if nanoseconds < 0 { "-" } else { "" }, nanoseconds.unsigned_abs());
    let (minutes, seconds) = (total / 60_000_000_000, (total % 60_000_000_000) as f64 / 1e9);
    match total {
        1..1000 => format!("{sign}{total}ns"),
        1000..1_000_000 => format!("{sign}{}µs", total as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{sign}{}ms", total as f64 / 1e6),
        _ if minutes == 0 => format!("{sign}{seconds}s"),
        _ if minutes < 60 => format!("{sign}{minutes}m{seconds}s"),
        _ => format!("{sign}{}h{}m{seconds}s", minutes / 60, minutes % 60),
    }
}

/// A duration in nanoseconds.
fn parse_duration(value: &Value) -> Option<i128> {
    match value {
        Value::Int(nanoseconds) => Some((*nanoseconds).into()),
        _ => Some(value.as_str()?.parse::<SignedDuration>().ok()?.as_nanos()),
    }
}

fn format(time: &jiff::Zoned, mut layout: &str) -> Outcome {
    let mut pattern = String::new();
    while let Some(c) = layout.chars().next() {
        let literal = &layout[..c.len_utf8()];
        let (go, ours) = LAYOUT
            .iter()
            .copied()
            .find(|(go, _)| layout.starts_with(go))
            .unwrap_or((literal, literal));
        pattern += ours;
        layout = &layout[go.len()..];
    }
    string(jiff::fmt::strtime::format(pattern, time).map_err(|error| error.to_string())?)
}

pub(super) fn method(receiver: &str, name: &str, args: &[Value]) -> Outcome {
    let outcome = match parse_time(receiver) {
        _ if name == "String" => Some(string(receiver)),
        Some(time) => time_method(&time, name, args),
        None => parse_duration(&Value::String(receiver.into())).and_then(|duration| duration_method(duration, name)),
    };
    outcome.unwrap_or_else(|| Err(format!("can't evaluate field {name} of {receiver:?}")))
}

fn time_method(time: &jiff::Zoned, name: &str, args: &[Value]) -> Option<Outcome> {
    let at = time.timestamp().as_nanosecond();
    let other = |value: &Value| Some(parse_time(value.as_str()?)?.timestamp().as_nanosecond());
    let int = |value: i128| Ok(Value::Int(value as i64));
    Some(match (name, args) {
        ("UTC", []) => time_text(at),
        ("Format", [layout]) => format(time, layout.as_str()?),
        ("Add", [duration]) => time_text(at + parse_duration(duration)?),
        ("Sub", [earlier]) => string(duration_text((at - other(earlier)?) as i64)),
        ("Before", [later]) => Ok(Value::Bool(at < other(later)?)),
        ("After", [earlier]) => Ok(Value::Bool(at > other(earlier)?)),
        ("Unix", []) => int(at.div_euclid(1_000_000_000)),
        ("UnixMilli", []) => int(at.div_euclid(1_000_000)),
        ("UnixNano", []) => int(at),
        ("Year", []) => int(time.year().into()),
        ("Month", []) => format(time, "January"),
        ("Weekday", []) => format(time, "Monday"),
        ("Day", []) => int(time.day().into()),
        ("Hour", []) => int(time.hour().into()),
        ("Minute", []) => int(time.minute().into()),
        ("Second", []) => int(time.second().into()),
        _ => return None,
    })
}

fn duration_method(nanoseconds: i128, name: &str) -> Option<Outcome> {
    Some(Ok(match name {
        "Hours" => Value::Float(nanoseconds as f64 / 3.6e12),
        "Minutes" => Value::Float(nanoseconds as f64 / 6e10),
        "Seconds" => Value::Float(nanoseconds as f64 / 1e9),
        "Milliseconds" => Value::Int((nanoseconds / 1_000_000) as i64),
        "Nanoseconds" => Value::Int(nanoseconds as i64),
        _ => return None,
    }))
}
