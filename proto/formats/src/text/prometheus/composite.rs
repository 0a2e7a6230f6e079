//! The values in braces of OpenMetrics 2.0, each of which holds a whole summary or histogram.
//!
//! ```text
//! {count:2,sum:3,quantile:[0.5:1]}
//! {count:2,sum:3,schema:0,zero_threshold:0,zero_count:0,positive_spans:[0:2],positive_buckets:[1,1],bucket:[1:1,+Inf:2]}
//! ```

use crate::{
    sink::{BUCKETS_MAX, quoted},
    text::{float, integer, split_at_first},
};
use model::{
    histogram::{Histogram, ResetHint, Span},
    metadata::MetricType,
};
use std::sync::Arc;

const FIELDS: [&str; 13] = [
    "count",
    "sum",
    "gcount",
    "gsum",
    "quantile",
    "bucket",
    "schema",
    "zero_threshold",
    "zero_count",
    "negative_spans",
    "negative_buckets",
    "positive_spans",
    "positive_buckets",
];

/// Which of a composite value's series a sample belongs to.
#[derive(Clone, Copy)]
pub(super) enum Role {
    Native,
    Count,
    Sum,
    /// The classic bucket with this upper bound.
    Bucket(f64),
    Quantile(f64),
}

/// The value of one sample.
pub(crate) enum Value {
    Float(f64),
    /// A valid native histogram.
    Histogram(Arc<Histogram>),
}

/// A valid composite value.
pub(super) struct Composite {
    pub(super) kind: MetricType,
    /// The samples. Buckets are in ascending order.
    pub(super) parts: Vec<(Role, Value)>,
}

/// Whether `text` begins like a composite value. A label set cannot, since no label name has a colon.
pub(super) fn begins(text: &[u8]) -> bool {
    let after_name = |inside| split_at_first(inside, |byte| !byte.is_ascii_lowercase() && byte != b'_').1;
    text.strip_prefix(b"{")
        .is_some_and(|inside| after_name(inside).starts_with(b":"))
}

impl Composite {
    /// Parses the text between the braces. The fields determine the type.
    pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
        let mut fields = Fields::parse(text)?;
        let (kind, count, sum) = if fields.has("gcount") {
            (MetricType::GaugeHistogram, "gcount", "gsum")
        } else if fields.has("quantile") {
            (MetricType::Summary, "count", "sum")
        } else {
            (MetricType::Histogram, "count", "sum")
        };
        let (count, sum) = (fields.number(count)?, fields.number(sum)?);
        if count < 0.0 {
            return Err(format!("the count {count} is negative"));
        }
        let mut parts = Vec::new();
        let totals = [(Role::Count, Value::Float(count)), (Role::Sum, Value::Float(sum))];
        if kind == MetricType::Summary {
            let quantiles = fields.steps("quantile")?;
            if quantiles.iter().any(|(quantile, _)| !(0.0..=1.0).contains(quantile)) {
                return Err("a quantile is not between 0 and 1".to_owned());
            }
            parts.extend(totals);
            let part = |(quantile, value)| (Role::Quantile(quantile), Value::Float(value));
            parts.extend(quantiles.into_iter().map(part));
        } else {
            if fields.has("schema") {
                let histogram = native(&mut fields, kind, count, sum)?;
                parts.push((Role::Native, Value::Histogram(Arc::new(histogram))));
            }
            if fields.has("bucket") {
                let buckets = fields.steps("bucket")?;
                check_buckets(&buckets, count)?;
                parts.extend(totals);
                let part = |(bound, value)| (Role::Bucket(bound), Value::Float(value));
                parts.extend(buckets.into_iter().map(part));
            }
        }
        match fields.0.iter().position(Option::is_some) {
            _ if parts.is_empty() => Err("a value in braces needs the field bucket, schema or quantile".to_owned()),
            Some(left) => Err(format!("the field {} does not fit the other fields", FIELDS[left])),
            None => Ok(Self { kind, parts }),
        }
    }
}

fn check_buckets(buckets: &[(f64, f64)], count: f64) -> Result<(), String> {
    let mut below = 0.0;
    for &(bound, value) in buckets {
        if value < below {
            return Err(format!(
                "bucket {bound} has {value}, less than the {below} below it: buckets are cumulative"
            ));
        }
        below = value;
    }
    match buckets.last() {
        Some(&(f64::INFINITY, all)) if all == count || (all.is_nan() && count.is_nan()) => Ok(()),
        Some((f64::INFINITY, all)) => Err(format!("bucket +Inf has {all}, but the count is {count}")),
        _ => Err("the bucket +Inf is missing".to_owned()),
    }
}

fn native(fields: &mut Fields<'_>, kind: MetricType, count: f64, sum: f64) -> Result<Histogram, String> {
    let schema = fields.take("schema")?;
    let schema = integer::<i32>(schema)
        .filter(|schema| (-4..=8).contains(schema))
        .ok_or_else(|| format!("invalid schema {}: expected -4 to 8", quoted(schema)))?;
    let (zero_threshold, zero_count) = (fields.number("zero_threshold")?, fields.number("zero_count")?);
    if !(0.0..f64::INFINITY).contains(&zero_threshold) {
        return Err(format!("the zero threshold {zero_threshold} is negative or not finite"));
    }
    // As in Prometheus, the spelling of a bucket decides: `2.0` makes a float histogram.
    let is_whole = |count: f64| count.fract() == 0.0 && count < i64::MAX as f64;
    let mut is_integer = is_whole(count) && is_whole(zero_count);
    let mut bucket = |text: &[u8]| {
        is_integer &= integer::<i64>(text).is_some();
        float(text)
    };
    let negative_buckets = fields.list("negative_buckets", &mut bucket)?;
    let positive_buckets = fields.list("positive_buckets", &mut bucket)?;
    let span = |text: &[u8]| {
        let (offset, length) = at_colon(text)?;
        let (offset, length) = (integer(offset)?, integer(length)?);
        Some(Span { offset, length })
    };
    let histogram = Histogram {
        integer: is_integer,
        reset_hint: match kind {
            MetricType::GaugeHistogram => ResetHint::Gauge,
            _ => ResetHint::Unknown,
        },
        schema,
        zero_threshold,
        zero_count,
        count,
        sum,
        positive_spans: fields.list("positive_spans", span)?,
        negative_spans: fields.list("negative_spans", span)?,
        positive_buckets,
        negative_buckets,
        custom_values: Vec::new(),
    };
    let valid = histogram.validate();
    valid.map_err(|fault| format!("invalid histogram: {fault}"))?;
    Ok(histogram)
}

fn at_colon(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let (before, rest) = split_at_first(text, |byte| byte == b':');
    Some((before, rest.get(1..)?))
}

/// The text of each of the [`FIELDS`] that is present and not yet taken.
struct Fields<'a>([Option<&'a [u8]>; FIELDS.len()]);

impl<'a> Fields<'a> {
    fn parse(mut text: &'a [u8]) -> Result<Self, String> {
        let mut fields = Self([None; FIELDS.len()]);
        loop {
            let (name, rest) = at_colon(text).ok_or_else(|| format!("expected NAME:VALUE at {}", quoted(text)))?;
            let index = Self::index(name).ok_or_else(|| format!("unknown field {}", quoted(name)))?;
            let len = match rest.first() {
                Some(b'[') => memchr::memchr(b']', rest).map(|end| end + 1),
                _ => memchr::memchr(b',', rest),
            };
            let (value, rest) = rest.split_at(len.unwrap_or(rest.len()));
            if fields.0[index].replace(value).is_some() {
                return Err(format!("the field {} is given twice", FIELDS[index]));
            }
            match rest {
                [] => return Ok(fields),
                [b',', more @ ..] => text = more,
                _ => return Err(format!("expected \",\" or \"}}\" before {}", quoted(rest))),
            }
        }
    }

    fn index(name: &[u8]) -> Option<usize> {
        FIELDS.iter().position(|known| known.as_bytes() == name)
    }

    fn has(&self, name: &str) -> bool {
        Self::index(name.as_bytes()).is_some_and(|index| self.0[index].is_some())
    }

    fn take(&mut self, name: &str) -> Result<&'a [u8], String> {
        let text = Self::index(name.as_bytes()).and_then(|index| self.0[index].take());
        text.ok_or_else(|| format!("the field {name} is missing"))
    }

    fn number(&mut self, name: &str) -> Result<f64, String> {
        let text = self.take(name)?;
        float(text).ok_or_else(|| format!("invalid {name} {}: expected a number", quoted(text)))
    }

    /// Takes a list, which is empty if the field is absent.
    fn list<T>(&mut self, name: &str, mut parse: impl FnMut(&[u8]) -> Option<T>) -> Result<Vec<T>, String> {
        let mut list = Vec::new();
        if !self.has(name) {
            return Ok(list);
        }
        let [b'[', items @ .., b']'] = self.take(name)? else {
            return Err(format!("the field {name} must be a list in [ and ]"));
        };
        for item in items.split(|byte| *byte == b',').filter(|item| !item.is_empty()) {
            if list.len() == BUCKETS_MAX {
                return Err(format!("the field {name} has more than {BUCKETS_MAX} entries"));
            }
            list.push(parse(item).ok_or_else(|| format!("invalid entry {} in the field {name}", quoted(item)))?);
        }
        Ok(list)
    }

    /// Takes a list of `BOUND:VALUE` with ascending bounds.
    fn steps(&mut self, name: &str) -> Result<Vec<(f64, f64)>, String> {
        let steps = self.list(name, |text| {
            let (bound, value) = at_colon(text)?;
            Some((float(bound).filter(|bound| !bound.is_nan())?, float(value)?))
        })?;
        match steps.is_sorted_by(|one, next| one.0 < next.0) {
            true => Ok(steps),
            false => Err(format!("the entries of the field {name} must ascend")),
        }
    }
}
