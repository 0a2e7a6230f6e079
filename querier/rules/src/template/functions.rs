//! The functions of Go's templates, Prometheus and Thanos: their names, their parameter types and what they call.

use super::{
    builtins, float, literal,
    meter::{Buffer, Meter, Outcome, Stop, fail},
    pattern::Patterns,
    printf::Printer,
    strings, time,
    value::{self, IntType, SAMPLE_TYPE, SAMPLES_TYPE, Value},
};
use crate::backend::Failure;
use model::{
    label::Labels,
    time::{DurationError, Timestamp, parse_duration},
};
use promql::{format::quote, value::VectorSample};
use std::{collections::HashMap, sync::Arc};

/// Maximum number of distinct queries that a rule's templates may run per evaluation.
const QUERIES_MAX: usize = 1000;

/// The state that all templates of a rule share during one evaluation.
#[derive(Default)]
pub(super) struct Environment {
    pub(super) at: Timestamp,
    pub(super) external_labels: Labels,
    pub(super) external_url: Arc<str>,
    /// The results of the queries run so far, by expression.
    pub(super) results: HashMap<String, Result<Arc<[VectorSample]>, Failure>>,
    /// Whether the template being expanded belongs to a label rather than an annotation.
    pub(super) is_label: bool,
    pub(super) patterns: Patterns,
}

/// What a template is for, which decides its variables and functions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    /// A label or an annotation.
    Alert,
    Link,
}

impl Dialect {
    pub(super) fn has(self, function: &Function) -> bool {
        self == Self::Link || !["addDuration", "toJson"].contains(&function.name)
    }
}

/// The Go type name of a parameter that accepts any value.
pub(super) const ANY: &str = "interface {}";
const STRING: &str = "string";

pub(super) struct Function {
    pub(super) name: &'static str,
    pub(super) parameters: &'static [&'static str],
    /// Whether any number of further arguments may follow.
    pub(super) is_variadic: bool,
}

const fn fixed(name: &'static str, parameters: &'static [&'static str]) -> Function {
    Function {
        name,
        parameters,
        is_variadic: false,
    }
}

const fn variadic(name: &'static str, parameters: &'static [&'static str]) -> Function {
    Function {
        is_variadic: true,
        ..fixed(name, parameters)
    }
}

/// All template functions, sorted by name for binary search.
pub(super) const FUNCTIONS: &[Function] = &[
    fixed("addDuration", &["time.Time", STRING]),
    variadic("and", &[ANY]),
    variadic("args", &[]),
    variadic("call", &[ANY]),
    variadic("eq", &[ANY]),
    fixed("externalURL", &[]),
    fixed("first", &[SAMPLES_TYPE]),
    fixed("ge", &[ANY, ANY]),
    fixed("graphLink", &[STRING]),
    fixed("gt", &[ANY, ANY]),
    variadic("html", &[]),
    fixed("humanize", &[ANY]),
    fixed("humanize1024", &[ANY]),
    fixed("humanizeDuration", &[ANY]),
    fixed("humanizePercentage", &[ANY]),
    fixed("humanizeTimestamp", &[ANY]),
    variadic("index", &[ANY]),
    variadic("js", &[]),
    fixed("label", &[STRING, SAMPLE_TYPE]),
    fixed("le", &[ANY, ANY]),
    fixed("len", &[ANY]),
    fixed("lt", &[ANY, ANY]),
    fixed("match", &[STRING, STRING]),
    fixed("ne", &[ANY, ANY]),
    fixed("not", &[ANY]),
    fixed("now", &[]),
    variadic("or", &[ANY]),
    fixed("parseDuration", &[STRING]),
    fixed("pathPrefix", &[]),
    variadic("print", &[]),
    variadic("printf", &[STRING]),
    variadic("println", &[]),
    fixed("query", &[STRING]),
    fixed("reReplaceAll", &[STRING, STRING, STRING]),
    fixed("safeHtml", &[STRING]),
    variadic("slice", &[ANY]),
    fixed("sortByLabel", &[STRING, SAMPLES_TYPE]),
    fixed("stripDomain", &[STRING]),
    fixed("stripPort", &[STRING]),
    fixed("strvalue", &[SAMPLE_TYPE]),
    fixed("tableLink", &[STRING]),
    fixed("title", &[STRING]),
    fixed("toDuration", &[ANY]),
    fixed("toJson", &[ANY]),
    fixed("toLower", &[STRING]),
    fixed("toTime", &[ANY]),
    fixed("toUpper", &[STRING]),
    fixed("urlQueryEscape", &[STRING]),
    variadic("urlquery", &[]),
    fixed("value", &[SAMPLE_TYPE]),
];

pub(super) fn find(name: &str) -> Option<&'static Function> {
    let index = FUNCTIONS.binary_search_by_key(&name, |function| function.name).ok()?;
    Some(&FUNCTIONS[index])
}

/// Calls a function with arguments of its parameter types. The evaluator handles `and` and `or`.
pub(super) fn call(
    name: &str,
    arguments: &[Value],
    environment: &mut Environment,
    meter: &mut Meter,
) -> Outcome<Value> {
    match (name, arguments) {
        ("not", [value]) => Ok(Value::Bool(!value.is_true())),
        ("eq", [_]) => fail("missing argument for comparison"),
        ("eq", [first, others @ ..]) => {
            let mut results = others.iter().map(|other| builtins::equal(first, other, meter));
            results
                .find(|result| *result != Ok(false))
                .unwrap_or(Ok(false))
                .map(Value::Bool)
        }
        ("ne", [a, b]) => Ok(Value::Bool(!builtins::equal(a, b, meter)?)),
        ("lt" | "le", [a, b]) => Ok(Value::Bool(builtins::less(a, b, name == "le", meter)?)),
        ("gt" | "ge", [a, b]) => Ok(Value::Bool(!builtins::less(a, b, name == "gt", meter)?)),
        ("len", [value]) => builtins::length(value),
        ("index", [item, keys @ ..]) => builtins::index(item, keys, meter),
        ("slice", [item, indexes @ ..]) => builtins::slice(item, indexes, meter),
        ("call", [Value::Nil, ..]) => fail("call of nil"),
        ("call", [value, ..]) => fail(format!("non-function of type {}", value.type_name())),
        ("print" | "println" | "printf" | "html" | "js" | "urlquery", _) => print(name, arguments, meter),
        ("args", _) => Value::arguments(arguments, meter),
        ("now", _) => Ok(Value::Float(environment.at as f64 / 1000.0)),
        ("externalURL", _) => Value::string(&environment.external_url, meter),
        ("pathPrefix", _) => Value::string(&strings::url_path(&environment.external_url), meter),
        ("query", [Value::String(expr)]) => {
            meter.scan(expr.len())?;
            match environment.results.get::<str>(expr) {
                Some(Ok(samples)) => Value::samples(samples.clone(), meter),
                Some(Err(Failure::Temporary(error))) if environment.is_label => Err(Stop::Unavailable(error.clone())),
                Some(Err(error)) => fail(error.to_string()),
                None if environment.results.len() >= QUERIES_MAX => {
                    fail(format!("the rule exceeds the limit of {QUERIES_MAX} queries"))
                }
                None => Err(Stop::Query(expr.to_string())),
            }
        }
        ("first", [samples]) => match samples.element(0, meter)? {
            Some((_, sample)) => Ok(sample),
            None => fail("first() called on vector with no elements"),
        },
        ("sortByLabel", [Value::String(name), all @ Value::Samples(samples)]) => {
            samples.sort_by_label(name, meter).map(|()| all.clone())
        }
        ("sortByLabel", _) => Value::samples(Arc::default(), meter),
        ("label", [Value::String(name), Value::Sample(all, index)]) => value::label(&all[*index].labels, name, meter),
        ("strvalue", [Value::Sample(all, index)]) => value::label(&all[*index].labels, "__value__", meter),
        ("value", [Value::Sample(all, index)]) => Ok(Value::point(&all[*index].value)),
        ("label" | "strvalue" | "value", _) => fail("runtime error: invalid memory address or nil pointer dereference"),
        ("match", [Value::String(pattern), Value::String(text)]) => environment
            .patterns
            .get(pattern, meter)?
            .is_match(text, meter)
            .map(Value::Bool),
        ("reReplaceAll", [Value::String(pattern), Value::String(replacement), Value::String(text)]) => {
            let compiled = environment.patterns.get(pattern, meter).map_err(|stop| match stop {
                Stop::Error(reason) => Stop::Error(format!("regexp: Compile(`{}`): {reason}", &***pattern)),
                other => other,
            })?;
            Value::string(&compiled.replace_all(replacement, text, meter)?, meter)
        }
        ("safeHtml", [Value::String(text)]) => Ok(Value::Html(text.clone())),
        ("parseDuration", [Value::String(text)]) => {
            meter.scan(text.len()).and_then(|()| duration(text)).map(Value::Float)
        }
        ("toTime", [seconds]) => Ok(Value::Time {
            nanoseconds: time::from_seconds(number(seconds, meter)?)?,
            is_pointer: true,
        }),
        ("toDuration", [seconds]) => Ok(Value::DurationPointer((number(seconds, meter)? * 1e9) as i64)),
        ("addDuration", [at, Value::String(text)]) => {
            let duration = Value::Int(time::parse_duration(text)?, IntType::Duration);
            time::call(at, "Add", &[duration], meter)
        }
        ("toJson", [value]) => Value::string(&json(value)?.to_string(), meter),
        (_, [argument]) => Value::string(&text_function(name, argument, meter)?, meter),
        _ => fail("wrong arguments"),
    }
}

fn text_function(name: &str, argument: &Value, meter: &mut Meter) -> Outcome<String> {
    let text = argument.as_str().unwrap_or_default();
    meter.step(4 + text.len() / 4)?;
    Ok(match name {
        "title" => strings::title(text),
        "toUpper" => strings::upper(text),
        "toLower" => strings::lower(text),
        "graphLink" => strings::expression_link(text, 0),
        "tableLink" => strings::expression_link(text, 1),
        "urlQueryEscape" => strings::query_escape(text),
        "stripPort" => strings::strip_port(text),
        "stripDomain" => strings::strip_domain(text),
        "humanize" => strings::humanize(number(argument, meter)?),
        "humanize1024" => strings::humanize_1024(number(argument, meter)?),
        "humanizePercentage" => strings::humanize_percentage(number(argument, meter)?),
        "humanizeDuration" => strings::humanize_duration(number(argument, meter)?),
        "humanizeTimestamp" => match number(argument, meter)? {
            seconds if seconds.is_finite() => time::time_text(time::from_seconds(seconds)?)?,
            other => float::four_digits(other),
        },
        _ => return fail("wrong arguments"),
    })
}

fn print(name: &str, arguments: &[Value], meter: &mut Meter) -> Outcome<Value> {
    let mut out = Buffer::default();
    let mut printer = Printer::new(&mut out, meter);
    match (name, arguments) {
        ("printf", [format, arguments @ ..]) => printer.printf(format.as_str().unwrap_or_default(), arguments)?,
        ("println", _) => printer.println(arguments)?,
        ("html" | "js" | "urlquery", [value]) => printer.action(value)?,
        _ => printer.print(arguments)?,
    }
    let escape = match name {
        "html" => strings::html_escape,
        "js" => strings::js_escape,
        "urlquery" => strings::query_escape,
        _ => return Value::string(&out, meter),
    };
    meter.step(out.len())?;
    Value::string(&escape(&out), meter)
}

fn json(value: &Value) -> Outcome<serde_json::Value> {
    Ok(match value {
        Value::Nil => serde_json::Value::Null,
        Value::Bool(value) => (*value).into(),
        Value::Int(value, _) => (*value).into(),
        Value::Float(value) if *value as i64 as f64 == *value => (*value as i64).into(),
        Value::Float(value) => (*value).into(),
        Value::Time { nanoseconds, .. } => time::format(*nanoseconds, "2006-01-02T15:04:05.999999999Z07:00")?.into(),
        _ => match value.as_str() {
            Some(text) => text.into(),
            None => return fail(format!("unsupported type: {}", value.type_name())),
        },
    })
}

fn number(value: &Value, meter: &mut Meter) -> Outcome<f64> {
    match value {
        Value::Float(value) => Ok(*value),
        Value::Int(value, IntType::Int | IntType::Int64) => Ok(*value as f64),
        Value::Int(nanoseconds, IntType::Duration) => Ok(time::seconds(*nanoseconds)),
        Value::String(text) => {
            meter.step(text.len() / 4)?;
            literal::float(text)
                .or_else(|reason| fail(format!("strconv.ParseFloat: parsing {}: {reason}", quote(text))))
        }
        other => fail(format!("can't convert {} to float", other.type_name())),
    }
}

/// Parses a Prometheus duration, which may be negative, and returns it in seconds.
fn duration(text: &str) -> Outcome<f64> {
    let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    match (text, parse_duration(text)) {
        ("0", _) => Ok(0.0),
        ("", _) => fail("empty duration string"),
        (_, Ok(milliseconds)) => Ok((sign * milliseconds * 1_000_000) as f64 / 1e9),
        (_, Err(DurationError::Syntax)) => fail(format!("not a valid duration string: {}", quote(text))),
        (_, Err(DurationError::Range)) => fail("duration out of range"),
        (_, Err(DurationError::UnknownUnit(unit))) => {
            fail(format!("unknown unit {} in duration {}", quote(unit), quote(text)))
        }
    }
}
