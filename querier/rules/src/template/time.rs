//! Go's `time.Time` and `time.Duration`: their text and their methods. Times are in UTC.

use super::{
    meter::{Buffer, Meter, Outcome, Stop, fail},
    value::{IntType, Value},
};
use jiff::{
    SignedDuration, Timestamp, ToSpan as _,
    civil::{Date, DateTime},
    tz::Offset,
};

const SECOND: i64 = 1_000_000_000;
const MONTHS: &str = "January February March April May June July August September October November December";
const WEEKDAYS: &str = "Sunday Monday Tuesday Wednesday Thursday Friday Saturday";

/// Seconds from the start of year 1 to the Unix epoch. Go rounds and truncates times relative to year 1.
const EPOCH_SECONDS: i128 = 62_135_596_800;

pub(super) fn month_name(month: i64) -> &'static str {
    MONTHS.split(' ').nth((month - 1) as usize).unwrap_or_default()
}

pub(super) fn weekday_name(day: i64) -> &'static str {
    WEEKDAYS.split(' ').nth(day as usize).unwrap_or_default()
}

/// Converts a Unix time in seconds to nanoseconds, truncated to whole milliseconds.
pub(super) fn from_seconds(seconds: f64) -> Outcome<i64> {
    match seconds * 1e9 {
        _ if !seconds.is_finite() => fail("value is NaN or Inf"),
        nanoseconds if nanoseconds.abs() > i64::MAX as f64 => fail(format!(
            "{} cannot be represented as a nanoseconds timestamp since it overflows int64",
            promql::format::float_g(seconds)
        )),
        nanoseconds => Ok(nanoseconds as i64 / 1_000_000 * 1_000_000),
    }
}

fn civil(nanoseconds: i64) -> DateTime {
    Offset::UTC.to_datetime(Timestamp::from_nanosecond(nanoseconds.into()).unwrap_or_default())
}

pub(super) fn time_text(nanoseconds: i64) -> Outcome<String> {
    format(nanoseconds, "2006-01-02 15:04:05.999999999 -0700 MST")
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

/// Parses a duration such as `-1h30m` or `1.5s` to nanoseconds. As in Go, the largest unit is the hour.
pub(super) fn parse_duration(text: &str) -> Outcome<i64> {
    let parsed = (if text == "0" { "0s" } else { text }).parse::<SignedDuration>().ok();
    let nanoseconds = parsed.and_then(|duration| duration.as_nanos().try_into().ok());
    nanoseconds.map_or_else(|| fail(format!("time: invalid duration {text:?}")), Ok)
}

/// The placeholders of a Go time layout. If one is a prefix of another, the longer comes first so that it matches
/// first.
const ELEMENTS: [&str; 33] = [
    "January",
    "Jan",
    "Monday",
    "Mon",
    "MST",
    "2006",
    "002",
    "01",
    "02",
    "03",
    "04",
    "05",
    "06",
    "15",
    "1",
    "2",
    "__2",
    "_2",
    "3",
    "4",
    "5",
    "PM",
    "pm",
    "-070000",
    "-07:00:00",
    "-0700",
    "-07:00",
    "-07",
    "Z070000",
    "Z07:00:00",
    "Z0700",
    "Z07:00",
    "Z07",
];

/// Returns the placeholder that `layout` begins with or, if there is none, its first character.
fn next_element(layout: &str) -> &str {
    let first = &layout[..layout.ceil_char_boundary(1)];
    if let ("." | ",", Some(digit @ ('0' | '9'))) = (first, layout[first.len()..].chars().next()) {
        let rest = layout[1..].trim_start_matches(digit);
        if !rest.starts_with(|c: char| c.is_ascii_digit()) {
            return &layout[..layout.len() - rest.len()];
        }
    }
    let fits = |element: &&str| match (*element, layout.strip_prefix(element)) {
        (_, None) => false,
        ("Jan" | "Mon", Some(rest)) => !rest.starts_with(|c: char| c.is_ascii_lowercase()),
        ("_2", Some(rest)) => !rest.starts_with("006"),
        _ => true,
    };
    ELEMENTS.into_iter().find(fits).unwrap_or(first)
}

pub(super) fn format(nanoseconds: i64, mut layout: &str) -> Outcome<String> {
    let (time, mut out) = (civil(nanoseconds), Buffer::default());
    let month = month_name(time.month().into());
    let weekday = weekday_name(time.weekday().to_sunday_zero_offset().into());
    let hour = (time.hour() + 11) % 12 + 1;
    while !layout.is_empty() {
        let element = next_element(layout);
        layout = &layout[element.len()..];
        let number = |value: i16| match element.starts_with('_') {
            true => format!("{value:0$}", element.len()),
            false => format!("{value:00$}", element.len()),
        };
        out.push(&match element {
            "January" => month.to_owned(),
            "Jan" => month[..3].to_owned(),
            "Monday" => weekday.to_owned(),
            "Mon" => weekday[..3].to_owned(),
            "MST" => "UTC".to_owned(),
            "2006" => number(time.year()),
            "06" => number(time.year() % 100),
            "1" | "01" => number(time.month().into()),
            "2" | "02" | "_2" => number(time.day().into()),
            "002" | "__2" => number(time.day_of_year()),
            "15" => number(time.hour().into()),
            "3" | "03" => number(hour.into()),
            "4" | "04" => number(time.minute().into()),
            "5" | "05" => number(time.second().into()),
            "PM" if time.hour() < 12 => "AM".to_owned(),
            "pm" if time.hour() < 12 => "am".to_owned(),
            _ if element.starts_with("Z0") => "Z".to_owned(),
            _ if element.starts_with("-0") => element.replace("-07", "+00"),
            _ if element.starts_with(['.', ',']) && element.len() > 1 => {
                let mut text = format!("{}{:09}", &element[..1], time.subsec_nanosecond());
                text.truncate(element.len());
                match element.ends_with('9') {
                    true => text.trim_end_matches('0').trim_end_matches(['.', ',']).to_owned(),
                    false => text,
                }
            }
            literal => literal.to_owned(),
        })?;
    }
    Ok(out.into_string())
}

fn out_of_range() -> Stop {
    Stop::Error("the time is outside the years 1678 to 2262".to_owned())
}

/// The parameter types of a method of `receiver`, if it has one of this name.
pub(super) fn parameters(receiver: &Value, name: &str) -> Option<&'static [&'static str]> {
    Some(match (receiver.clone().dereferenced(), name) {
        (Value::Time { .. }, "Format") => &["string"],
        (Value::Time { .. }, "Add" | "Truncate" | "Round") => &["time.Duration"],
        (Value::Time { .. }, "AddDate") => &["int", "int", "int"],
        (Value::Time { .. }, "Sub" | "Before" | "After" | "Equal" | "Compare") => &["time.Time"],
        (
            Value::Time { .. },
            "UTC" | "Local" | "Location" | "String" | "IsZero" | "IsDST" | "Unix" | "UnixMilli" | "UnixMicro"
            | "UnixNano" | "Year" | "Month" | "Day" | "YearDay" | "Weekday" | "Hour" | "Minute" | "Second"
            | "Nanosecond",
        ) => &[],
        (Value::Int(_, IntType::Duration), "Truncate" | "Round") => &["time.Duration"],
        (
            Value::Int(_, IntType::Duration),
            "String" | "Abs" | "Hours" | "Minutes" | "Seconds" | "Milliseconds" | "Microseconds" | "Nanoseconds",
        ) => &[],
        _ => return None,
    })
}

/// Calls a method with arguments of its [`parameters`].
pub(super) fn call(receiver: &Value, name: &str, arguments: &[Value], meter: &mut Meter) -> Outcome<Value> {
    let number = |value: &Value| match value {
        Value::Int(number, _) | Value::DurationPointer(number) => *number,
        Value::Time { nanoseconds, .. } => *nanoseconds,
        _ => 0,
    };
    let (own, numbers) = (number(receiver), arguments.iter().map(number).collect::<Vec<_>>());
    match (receiver, name, arguments) {
        (Value::Time { .. }, "Format", [layout]) => {
            let layout = layout.as_str().unwrap_or_default();
            meter.step(2 * layout.len())?;
            Value::string(&format(own, layout)?, meter)
        }
        (Value::Time { .. }, "String", _) => Value::string(&time_text(own)?, meter),
        (Value::Time { .. }, "Location", _) => Value::string("UTC", meter),
        (Value::Time { .. }, ..) => time_method(own, name, &numbers),
        (_, "String", _) => Value::string(&duration_text(own), meter),
        _ => Ok(duration_method(own, name, numbers.first().copied().unwrap_or(0))),
    }
}

fn time_method(at: i64, name: &str, arguments: &[i64]) -> Outcome<Value> {
    let (date, argument) = (civil(at), arguments.first().copied().unwrap_or(0));
    let time = |nanoseconds: i128| {
        Ok(Value::Time {
            nanoseconds: nanoseconds.try_into().map_err(|_| out_of_range())?,
            is_pointer: false,
        })
    };
    Ok(match (name, arguments) {
        ("Add", _) => return time(i128::from(at) + i128::from(argument)),
        ("AddDate", [years, months, days]) => {
            let shifted = add_date(date, *years, *months, *days).ok_or_else(out_of_range)?;
            return time(shifted.as_nanosecond());
        }
        ("Truncate" | "Round", _) if argument > 0 => {
            let (at, unit) = (i128::from(at), i128::from(argument));
            let excess = (at + EPOCH_SECONDS * i128::from(SECOND)) % unit;
            return time(at - excess + if name == "Round" && 2 * excess >= unit { unit } else { 0 });
        }
        ("Sub", _) => Value::Int(at.saturating_sub(argument), IntType::Duration),
        ("Before", _) => Value::Bool(at < argument),
        ("After", _) => Value::Bool(at > argument),
        ("Equal", _) => Value::Bool(at == argument),
        ("Compare", _) => Value::int(at.cmp(&argument) as i8),
        ("IsZero" | "IsDST", _) => Value::Bool(false),
        ("Unix", _) => Value::Int(at.div_euclid(SECOND), IntType::Int64),
        ("UnixMilli", _) => Value::Int(at.div_euclid(1_000_000), IntType::Int64),
        ("UnixMicro", _) => Value::Int(at.div_euclid(1000), IntType::Int64),
        ("UnixNano", _) => Value::Int(at, IntType::Int64),
        ("Year", _) => Value::int(date.year()),
        ("Month", _) => Value::Int(date.month().into(), IntType::Month),
        ("Day", _) => Value::int(date.day()),
        ("YearDay", _) => Value::int(date.day_of_year()),
        ("Weekday", _) => Value::Int(date.weekday().to_sunday_zero_offset().into(), IntType::Weekday),
        ("Hour", _) => Value::int(date.hour()),
        ("Minute", _) => Value::int(date.minute()),
        ("Second", _) => Value::int(date.second()),
        ("Nanosecond", _) => Value::int(date.subsec_nanosecond()),
        _ => return time(at.into()),
    })
}

/// Implements Go's `Time.AddDate`. Days beyond the end of a month carry into the next.
fn add_date(time: DateTime, years: i64, months: i64, days: i64) -> Option<Timestamp> {
    let month = i128::from(months) + 12 * (i128::from(years) + i128::from(time.year())) + i128::from(time.month() - 1);
    let first = Date::new(month.div_euclid(12).try_into().ok()?, month.rem_euclid(12) as i8 + 1, 1).ok()?;
    let days = 0.days().try_days(days.checked_add(i64::from(time.day()) - 1)?).ok()?;
    Offset::UTC
        .to_timestamp(first.checked_add(days).ok()?.to_datetime(time.time()))
        .ok()
}

pub(super) fn seconds(nanoseconds: i64) -> f64 {
    in_units(nanoseconds, SECOND)
}

fn in_units(nanoseconds: i64, unit: i64) -> f64 {
    (nanoseconds / unit) as f64 + (nanoseconds % unit) as f64 / unit as f64
}

fn duration_method(nanoseconds: i64, name: &str, unit: i64) -> Value {
    let duration = |nanoseconds| Value::Int(nanoseconds, IntType::Duration);
    match name {
        "Hours" => Value::Float(in_units(nanoseconds, 3600 * SECOND)),
        "Minutes" => Value::Float(in_units(nanoseconds, 60 * SECOND)),
        "Seconds" => Value::Float(seconds(nanoseconds)),
        "Milliseconds" => Value::Int(nanoseconds / 1_000_000, IntType::Int64),
        "Microseconds" => Value::Int(nanoseconds / 1000, IntType::Int64),
        "Nanoseconds" => Value::Int(nanoseconds, IntType::Int64),
        "Abs" => duration(nanoseconds.saturating_abs()),
        _ if unit <= 0 => duration(nanoseconds),
        _ => {
            let excess = nanoseconds % unit;
            let rounds_away = name == "Round" && excess.abs() >= unit - excess.abs();
            duration((nanoseconds - excess).saturating_add(if rounds_away { excess.signum() * unit } else { 0 }))
        }
    }
}
