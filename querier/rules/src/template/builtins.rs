//! Go's functions for comparing, indexing and slicing.

use super::{
    literal::lossy,
    meter::{Meter, Outcome, fail},
    value::{IntType, Value},
};
use std::{cmp::Ordering, sync::Arc};

fn incompatible<T>(a: &Value, b: &Value) -> Outcome<T> {
    fail(format!(
        "incompatible types for comparison: {} and {}",
        a.type_name(),
        b.type_name()
    ))
}

/// Compares two integers, two floats or two strings. Returns `None` for any other combination of types, and
/// `Some(None)` if a float is NaN.
fn order(a: &Value, b: &Value, meter: &mut Meter) -> Outcome<Option<Option<Ordering>>> {
    Ok(match (a, b, a.as_str().zip(b.as_str())) {
        (Value::Int(a, _), Value::Int(b, _), _) => Some(a.partial_cmp(b)),
        (Value::Float(a), Value::Float(b), _) => Some(a.partial_cmp(b)),
        (.., Some((a, b))) => meter.scan(a.len().min(b.len())).map(|()| Some(a.partial_cmp(b)))?,
        _ => None,
    })
}

fn is_basic(value: &Value) -> bool {
    matches!(value, Value::Bool(_) | Value::Int(..) | Value::Float(_)) || value.as_str().is_some()
}

pub(super) fn equal(a: &Value, b: &Value, meter: &mut Meter) -> Outcome<bool> {
    if let Some(order) = order(a, b, meter)? {
        return Ok(order == Some(Ordering::Equal));
    }
    match (a, b) {
        (Value::Nil, other) | (other, Value::Nil) => Ok(matches!(other, Value::Nil)),
        (Value::Bool(a), Value::Bool(b)) => Ok(a == b),
        _ if is_basic(a) || is_basic(b) => incompatible(a, b),
        (Value::Sample(a, i), Value::Sample(b, j)) => Ok(Arc::ptr_eq(a, b) && i == j),
        (Value::Histogram(a), Value::Histogram(b)) => Ok(Arc::ptr_eq(a, b)),
        (Value::DurationPointer(a), Value::DurationPointer(b))
        | (Value::Time { nanoseconds: a, .. }, Value::Time { nanoseconds: b, .. }) => Ok(a == b),
        _ => fail(format!("non-comparable types {} and {}", a.type_name(), b.type_name())),
    }
}

/// Whether `a` is less than `b` or, with `or_equal`, equal. Go's `gt` and `ge` negate this, so they are true for NaN.
pub(super) fn less(a: &Value, b: &Value, or_equal: bool, meter: &mut Meter) -> Outcome<bool> {
    match (order(a, b, meter)?, a, b) {
        (Some(order), ..) => Ok(order == Some(Ordering::Less) || (or_equal && order == Some(Ordering::Equal))),
        (None, Value::Bool(_), Value::Bool(_)) => fail("invalid type for comparison"),
        _ if is_basic(a) && is_basic(b) => incompatible(a, b),
        _ => fail("invalid type for comparison"),
    }
}

pub(super) fn length(value: &Value) -> Outcome<Value> {
    match (value.length(), value) {
        (Some(length), _) => Ok(Value::int(length)),
        (_, Value::Nil) => fail("reflect: call of reflect.Value.Type on zero Value"),
        _ => fail(format!("len of type {}", value.type_name().trim_start_matches('*'))),
    }
}

/// Converts `index` to a position from 0 up to and including `length`. Fails if it is not an integer in that range.
fn position(index: &Value, length: usize) -> Outcome<usize> {
    match index {
        Value::Int(index, _) if (0..=length as i64).contains(index) => Ok(*index as usize),
        Value::Int(index, _) => fail(format!("index out of range: {index}")),
        Value::Nil => fail("cannot index slice/array with nil"),
        other => fail(format!("cannot index slice/array with type {}", other.type_name())),
    }
}

pub(super) fn index(item: &Value, keys: &[Value], meter: &mut Meter) -> Outcome<Value> {
    if matches!(item, Value::Nil) {
        return fail("index of untyped nil");
    }
    keys.iter().try_fold(item.clone(), |item, key| match (&item, key) {
        (Value::Nil, _) => fail("index of nil pointer"),
        (Value::Labels(_) | Value::Arguments(_), Value::String(key)) => {
            Ok(item.entry(key, meter)?.unwrap_or(Value::Nil))
        }
        (Value::Labels(_) | Value::Arguments(_), Value::Nil) => fail("value is nil; should be of type string"),
        (Value::Labels(_) | Value::Arguments(_), _) => {
            fail(format!("value has type {}; should be string", key.type_name()))
        }
        (Value::String(text) | Value::Html(text), _) => match text.as_bytes().get(position(key, text.len())?) {
            Some(byte) => Ok(Value::Int((*byte).into(), IntType::Byte)),
            None => fail("reflect: string index out of range"),
        },
        (Value::Samples(_) | Value::Floats(_), _) => {
            let element = item.element(position(key, item.length().unwrap_or(0))?, meter)?;
            element.map_or_else(|| fail("reflect: slice index out of range"), |(_, element)| Ok(element))
        }
        _ => fail(format!(
            "can't index item of type {}",
            item.type_name().trim_start_matches('*')
        )),
    })
}

pub(super) fn slice(item: &Value, indexes: &[Value], meter: &mut Meter) -> Outcome<Value> {
    let bounds = || {
        let length = item.length().unwrap_or(0);
        let mut bounds = [0, length, length];
        for (bound, index) in bounds.iter_mut().zip(indexes) {
            *bound = position(index, length)?;
        }
        match bounds.windows(2).find(|pair| pair[0] > pair[1]) {
            Some(pair) => fail(format!("invalid slice index: {} > {}", pair[0], pair[1])),
            None => Ok(bounds[0]..bounds[1]),
        }
    };
    match (item, indexes.len()) {
        (Value::Nil, _) => fail("slice of untyped nil"),
        (_, count @ 4..) => fail(format!("too many slice indexes: {count}")),
        (Value::String(_) | Value::Html(_), 3) => fail("cannot 3-index slice a string"),
        (Value::String(text) | Value::Html(text), _) => Value::string(&lossy(&text.as_bytes()[bounds()?]), meter),
        (Value::Floats(values), _) => Value::floats(&values[bounds()?], meter),
        (Value::Samples(samples), _) => samples.slice(bounds()?, meter),
        _ => fail(format!(
            "can't slice item of type {}",
            item.type_name().trim_start_matches('*')
        )),
    }
}
