//! The template functions of Prometheus.

use super::{BYTES_MAX, Scope, time};
use gotmpl::Value;
use model::{label::Labels, time::parse_duration};
use promql::value::{Point, VectorSample};
use std::{cell::RefCell, net::IpAddr, sync::Arc};

pub(super) type Outcome = Result<Value, String>;
pub(super) type Function = fn(&[Value]) -> Outcome;

thread_local! {
    /// Functions are registered once per template, so they find the current evaluation here.
    static SCOPE: RefCell<Scope> = RefCell::default();
}

/// Runs `execute` with `scope` as the current evaluation.
pub(super) fn within<T>(scope: &mut Scope, execute: impl FnOnce() -> T) -> T {
    SCOPE.with_borrow_mut(|current| std::mem::swap(current, scope));
    let output = execute();
    SCOPE.with_borrow_mut(|current| std::mem::swap(current, scope));
    output
}

pub(super) fn find(name: &str) -> Option<Function> {
    Some(match name {
        "query" => |args| query(text::<1>(args)?[0]),
        "first" => |args| {
            list(one(args)?)?
                .first()
                .cloned()
                .ok_or_else(|| "first() called on vector with no elements".to_owned())
        },
        "label" => |args| exactly(args).and_then(|[name, sample]| label(sample, as_text(name)?)),
        "value" => |args| member(one(args)?, "Value"),
        "strvalue" => |args| label(one(args)?, "__value__"),
        "sortByLabel" => sort_by_label,
        "args" => |args| {
            Ok(map(args
                .iter()
                .enumerate()
                .map(|(index, value)| (format!("arg{index}"), value.clone()))))
        },
        "index" => index,
        "reReplaceAll" => replace_all,
        "match" => |args| text(args).and_then(|[pattern, text]| Ok(Value::Bool(regex(pattern)?.is_match(text)))),
        "safeHtml" => |args| string(text::<1>(args)?[0]),
        "title" => |args| string(title(text::<1>(args)?[0])),
        "toUpper" => |args| string(text::<1>(args)?[0].to_uppercase()),
        "toLower" => |args| string(text::<1>(args)?[0].to_lowercase()),
        "graphLink" => |args| string(expression_link(text::<1>(args)?[0], 0)),
        "tableLink" => |args| string(expression_link(text::<1>(args)?[0], 1)),
        "urlQueryEscape" => |args| string(query_escape(text::<1>(args)?[0])),
        "stripPort" => |args| text(args).and_then(|[text]| string(split_port(text).map_or(text, |(host, _)| host))),
        "stripDomain" => |args| string(strip_domain(text::<1>(args)?[0])),
        "humanize" => |args| string(humanize(number(one(args)?)?)),
        "humanize1024" => |args| {
            string(scaled_up(
                number(one(args)?)?,
                1024.0,
                ["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"],
            ))
        },
        "humanizePercentage" => |args| string(four_digits(number(one(args)?)? * 100.0) + "%"),
        "humanizeDuration" => |args| string(humanize_duration(number(one(args)?)?)),
        "humanizeTimestamp" => |args| match number(one(args)?)? {
            seconds if seconds.is_finite() => time::from_seconds(seconds),
            other => string(four_digits(other)),
        },
        "toTime" => |args| time::from_seconds(number(one(args)?)?),
        "toDuration" => |args| string(time::duration_text((number(one(args)?)? * 1e9) as i64)),
        "parseDuration" => |args| {
            let [text] = text(args)?;
            let (sign, unsigned) = text.strip_prefix('-').map_or((1.0, text), |rest| (-1.0, rest));
            let milliseconds =
                parse_duration(unsigned).map_err(|_| format!("not a valid duration string: {text:?}"))?;
            Ok(Value::Float(sign * milliseconds as f64 / 1000.0))
        },
        "now" => |_| Ok(Value::Float(SCOPE.with_borrow(|scope| scope.at) as f64 / 1000.0)),
        "externalURL" => |_| string(SCOPE.with_borrow(|scope| scope.external_url.clone())),
        "pathPrefix" => |_| {
            let url = SCOPE.with_borrow(|scope| scope.external_url.clone());
            let rest = url.split_once("://").map_or(&*url, |(_, rest)| rest);
            string(rest.find('/').map_or("", |start| &rest[start..]))
        },
        _ => return None,
    })
}

/// `receiver.name`, or a call of that method with the remaining arguments.
pub(super) fn field(args: &[Value]) -> Outcome {
    match args {
        [receiver @ Value::Map(_), Value::String(name)] => member(receiver, name),
        [Value::String(receiver), Value::String(name), args @ ..] => time::method(receiver, name, args),
        [receiver, name, ..] => Err(format!("can't evaluate field {name} in type {}", receiver.type_name())),
        _ => Err("wrong number of arguments".to_owned()),
    }
}

/// Turns a float into the text that Go prints for it.
pub(super) fn printable(args: &[Value]) -> Outcome {
    match one(args)? {
        Value::Float(value) => string(promql::format::float_g(*value)),
        value => Ok(value.clone()),
    }
}

/// Passes on a string that is within the size limit.
pub(super) fn bounded(args: &[Value]) -> Outcome {
    match one(args)? {
        Value::String(text) if text.len() > BYTES_MAX => {
            Err(format!("a string exceeds the limit of {BYTES_MAX} bytes"))
        }
        value => Ok(value.clone()),
    }
}

/// A missing label is empty. The other maps stand for structs, or come from `args`.
fn member(receiver: &Value, name: &str) -> Outcome {
    match (receiver.field(name), receiver) {
        (Some(value), _) => Ok(value.clone()),
        (None, Value::Map(map)) if map.contains_key("arg0") => Ok(Value::Nil),
        (None, Value::Map(map)) if map.values().all(|value| value.as_str().is_some()) => string(""),
        _ => Err(format!("can't evaluate field {name} in type {}", receiver.type_name())),
    }
}

fn index(args: &[Value]) -> Outcome {
    let (first, keys) = args.split_first().ok_or("wrong number of arguments")?;
    keys.iter().try_fold(first.clone(), |value, key| match (&value, key) {
        (Value::Map(_), Value::String(name)) => member(&value, name),
        _ => value.index(key).map_err(|error| error.to_string()),
    })
}

pub(super) fn string(text: impl Into<Arc<str>>) -> Outcome {
    Ok(Value::String(text.into()))
}

fn map<K: Into<Arc<str>>>(entries: impl Iterator<Item = (K, Value)>) -> Value {
    Value::Map(Arc::new(entries.map(|(key, value)| (key.into(), value)).collect()))
}

pub(super) fn label_map(labels: &Labels) -> Value {
    map(labels.iter().map(|(name, value)| (name, Value::String(value.into()))))
}

pub(super) fn point(point: &Point) -> Value {
    match point {
        Point::Float(value) => Value::Float(*value),
        Point::Histogram(histogram) => Value::String(histogram.to_string().into()),
    }
}

pub(super) fn query_result(samples: Vec<VectorSample>) -> Value {
    let sample = |sample: &VectorSample| {
        map([("Labels", label_map(&sample.labels)), ("Value", point(&sample.value))].into_iter())
    };
    Value::List(samples.iter().map(sample).collect())
}

fn query(expr: &str) -> Outcome {
    SCOPE.with_borrow_mut(|scope| {
        scope.results.get(expr).cloned().unwrap_or_else(|| {
            scope.wanted = Some(expr.to_owned());
            Err(String::new())
        })
    })
}

fn exactly<const N: usize>(args: &[Value]) -> Result<&[Value; N], String> {
    args.try_into()
        .map_err(|_| format!("wrong number of arguments: want {N}, got {}", args.len()))
}

fn one(args: &[Value]) -> Result<&Value, String> {
    exactly(args).map(|[value]| value)
}

fn as_text(value: &Value) -> Result<&str, String> {
    value
        .as_str()
        .ok_or_else(|| format!("wrong type for value; expected string; got {}", value.type_name()))
}

fn text<const N: usize>(args: &[Value]) -> Result<[&str; N], String> {
    let mut texts = [""; N];
    for (text, value) in texts.iter_mut().zip(exactly::<N>(args)?) {
        *text = as_text(value)?;
    }
    Ok(texts)
}

fn list(value: &Value) -> Result<&[Value], String> {
    match value {
        Value::List(items) => Ok(items),
        other => Err(format!(
            "wrong type for value; expected a query result; got {}",
            other.type_name()
        )),
    }
}

fn number(value: &Value) -> Result<f64, String> {
    match value {
        Value::Float(value) => Ok(*value),
        Value::Int(value) => Ok(*value as f64),
        Value::Uint(value) => Ok(*value as f64),
        Value::String(text) => text
            .parse()
            .map_err(|_| format!("strconv.ParseFloat: parsing {text:?}: invalid syntax")),
        other => Err(format!("can't convert {} to float", other.type_name())),
    }
}

fn label(sample: &Value, name: &str) -> Outcome {
    member(&member(sample, "Labels")?, name)
}

fn sort_by_label(args: &[Value]) -> Outcome {
    let [name, samples] = exactly(args)?;
    let (name, mut samples) = (as_text(name)?, list(samples)?.to_vec());
    samples.sort_by_cached_key(|sample| label(sample, name).map(|value| value.to_string()));
    Ok(Value::List(samples.into()))
}

fn regex(pattern: &str) -> Result<regex::Regex, String> {
    regex::RegexBuilder::new(pattern)
        .size_limit(1 << 20)
        .build()
        .map_err(|error| error.to_string())
}

fn replace_all(args: &[Value]) -> Outcome {
    let [pattern, replacement, text] = text(args)?;
    let (mut output, mut end) = (String::new(), 0);
    for found in regex(pattern)?.captures_iter(text) {
        let whole = found.get_match();
        output += &text[end..whole.start()];
        found.expand(replacement, &mut output);
        end = whole.end();
        if output.len() > BYTES_MAX {
            break;
        }
    }
    bounded(&[string(output + &text[end..])?])
}

/// Capitalises the first letter of each word. A single `'`, `.` or `:` between letters does not end a word.
fn title(text: &str) -> String {
    let (mut output, mut in_word, mut after_mark) = (String::new(), false, false);
    for c in text.chars() {
        match c.is_alphabetic() && !in_word {
            true => output.extend(c.to_uppercase()),
            false => output.push(c),
        }
        let is_mark = "'.:’".contains(c);
        in_word = c.is_alphabetic() || (in_word && (c.is_numeric() || c == '_' || (is_mark && !after_mark)));
        after_mark = is_mark;
    }
    output
}

fn query_escape(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes())
        .collect::<String>()
        .replace('*', "%2A")
        .replace("%7E", "~")
}

/// The path of the query page for `expr`; `tab` 0 is the graph and 1 the table.
pub(crate) fn expression_link(expr: &str, tab: u8) -> String {
    format!("/graph?g0.expr={}&g0.tab={tab}", query_escape(expr))
}

fn split_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = text.rsplit_once(':')?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    Some((bracketed.or((!host.contains([':', '[', ']'])).then_some(host))?, port))
}

fn strip_domain(text: &str) -> String {
    let (host, port) = split_port(text).unwrap_or((text, ""));
    match (host.parse::<IpAddr>(), host.split('.').next().unwrap_or_default(), port) {
        (Ok(_), ..) => text.to_owned(),
        (_, name, "") => name.to_owned(),
        (_, name, port) => format!("{name}:{port}"),
    }
}

/// Go's `%.4g`.
fn four_digits(value: f64) -> String {
    if !value.is_finite() {
        return promql::format::float_g(value);
    }
    let scientific = format!("{value:.3e}");
    let (digits, exponent) = scientific.split_once('e').unwrap_or_default();
    match exponent.parse::<i32>().unwrap_or_default() {
        -4..=3 => scientific.parse().unwrap_or(value).to_string(),
        exponent => format!("{}e{exponent:+03}", digits.trim_end_matches('0').trim_end_matches('.')),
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

fn humanize(mut value: f64) -> String {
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

fn humanize_duration(value: f64) -> String {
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
