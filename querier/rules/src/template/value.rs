//! The values of templates, with the Go types that Prometheus gives them.

use super::meter::{Charged, Meter, Outcome, check_length, fail};
use model::{histogram::Histogram, label::Labels};
use promql::value::{Point, VectorSample};
use std::{cell::RefCell, ops::Range, rc::Rc, sync::Arc};

/// Maximum nesting depth of values built by `args`. It is limited because printing and dropping a value are recursive.
const NESTING_MAX: usize = 32;

pub(super) type Text = Rc<Charged<Box<str>>>;

#[derive(Clone)]
pub(super) enum Value {
    Nil,
    Bool(bool),
    Int(i64, IntType),
    Float(f64),
    String(Text),
    /// The result of `safeHtml`.
    Html(Text),
    /// The result of `toDuration`, in nanoseconds. In Go it is a `*time.Duration`, so templates cannot use it as a
    /// number.
    DurationPointer(i64),
    /// A time in nanoseconds since the epoch, in UTC. `is_pointer` marks a Go `*time.Time`, as `toTime` returns.
    Time {
        nanoseconds: i64,
        is_pointer: bool,
    },
    Histogram(Arc<Histogram>),
    Floats(Rc<Charged<Box<[f64]>>>),
    Labels(Labels),
    Arguments(Rc<Charged<Arguments>>),
    /// An element of a query result.
    Sample(Arc<[VectorSample]>, usize),
    Samples(Rc<Charged<Samples>>),
    /// The alert data that `.` refers to at the start of a template.
    Alert(Rc<Alert>),
    /// The same for the template of a link.
    Link(Rc<Link>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IntType {
    Int,
    Int32,
    Int64,
    Byte,
    Duration,
    Month,
    Weekday,
}

/// The result of the `args` function: a map whose keys `arg0`, `arg1` and so on hold the arguments.
pub(super) struct Arguments {
    values: Box<[Value]>,
    nesting: usize,
}

/// A query result or a slice of one. As in Go, sorting it also sorts the slices that share its elements.
pub(super) struct Samples {
    all: Arc<[VectorSample]>,
    order: Rc<Charged<RefCell<Vec<u32>>>>,
    range: Range<usize>,
}

pub(super) struct Alert {
    pub(super) labels: Labels,
    pub(super) external_labels: Labels,
    pub(super) external_url: Value,
    pub(super) value: Value,
}

pub(super) struct Link {
    pub(super) escaped: Value,
    pub(super) raw: Value,
    pub(super) fired_at: Value,
}

pub(super) const SAMPLE_TYPE: &str = "*template.sample";
pub(super) const SAMPLES_TYPE: &str = "template.queryResult";

impl Value {
    pub(super) fn int(value: impl TryInto<i64>) -> Self {
        Self::Int(value.try_into().unwrap_or(i64::MAX), IntType::Int)
    }

    pub(super) fn string(text: &str, meter: &mut Meter) -> Outcome<Self> {
        check_length(text.len())?;
        meter.allocate(text.len(), || text.into()).map(Self::String)
    }

    pub(super) fn point(point: &Point) -> Self {
        match point {
            Point::Float(value) => Self::Float(*value),
            Point::Histogram(histogram) => Self::Histogram(histogram.clone()),
        }
    }

    pub(super) fn floats(values: &[f64], meter: &mut Meter) -> Outcome<Self> {
        meter.allocate(size_of_val(values), || values.into()).map(Self::Floats)
    }

    pub(super) fn arguments(values: &[Value], meter: &mut Meter) -> Outcome<Self> {
        let nestings = values.iter().map(|value| match value {
            Self::Arguments(inner) => inner.nesting,
            _ => 0,
        });
        let nesting = 1 + nestings.max().unwrap_or(0);
        if nesting > NESTING_MAX {
            return fail(format!("a value exceeds the limit of {NESTING_MAX} levels of nesting"));
        }
        let arguments = || Arguments {
            values: values.into(),
            nesting,
        };
        meter.allocate(size_of_val(values), arguments).map(Self::Arguments)
    }

    pub(super) fn samples(all: Arc<[VectorSample]>, meter: &mut Meter) -> Outcome<Self> {
        let range = 0..all.len();
        let order = meter.allocate(4 * all.len(), || RefCell::new((0..all.len() as u32).collect()))?;
        meter.allocate(0, || Samples { all, order, range }).map(Self::Samples)
    }

    /// Returns the text of a `String` or `Html` value, and `None` for other values.
    pub(super) fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) | Self::Html(text) => Some(text),
            _ => None,
        }
    }

    /// The length of a string, map or slice.
    pub(super) fn length(&self) -> Option<usize> {
        match self {
            Self::String(text) | Self::Html(text) => Some(text.len()),
            Self::Floats(values) => Some(values.len()),
            Self::Labels(labels) => Some(labels.len()),
            Self::Arguments(arguments) => Some(arguments.values.len()),
            Self::Samples(samples) => Some(samples.range.len()),
            _ => None,
        }
    }

    pub(super) fn is_true(&self) -> bool {
        match self {
            Self::Nil => false,
            Self::Bool(value) => *value,
            Self::Int(value, _) => *value != 0,
            Self::Float(value) => *value != 0.0,
            _ => self.length() != Some(0),
        }
    }

    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Nil => "<nil>",
            Self::Bool(_) => "bool",
            Self::Int(_, IntType::Int) => "int",
            Self::Int(_, IntType::Int32) => "int32",
            Self::Int(_, IntType::Int64) => "int64",
            Self::Int(_, IntType::Byte) => "uint8",
            Self::Int(_, IntType::Duration) => "time.Duration",
            Self::Int(_, IntType::Month) => "time.Month",
            Self::Int(_, IntType::Weekday) => "time.Weekday",
            Self::Float(_) => "float64",
            Self::String(_) => "string",
            Self::Html(_) => "template.HTML",
            Self::DurationPointer(_) => "*time.Duration",
            Self::Time { is_pointer: true, .. } => "*time.Time",
            Self::Time { is_pointer: false, .. } => "time.Time",
            Self::Histogram(_) => "*histogram.FloatHistogram",
            Self::Floats(_) => "[]float64",
            Self::Labels(_) => "map[string]string",
            Self::Arguments(_) => "map[string]interface {}",
            Self::Sample(..) => SAMPLE_TYPE,
            Self::Samples(_) => SAMPLES_TYPE,
            Self::Link(_) => "main.Expression",
            Self::Alert(_) => {
                "struct { Labels map[string]string; ExternalLabels map[string]string; ExternalURL string; Value interface {} }"
            }
        }
    }

    /// Dereferences a pointer to a time or duration. Any other value is returned unchanged.
    pub(super) fn dereferenced(self) -> Self {
        match self {
            Self::DurationPointer(nanoseconds) => Self::Int(nanoseconds, IntType::Duration),
            Self::Time { nanoseconds, .. } => Self::Time {
                nanoseconds,
                is_pointer: false,
            },
            other => other,
        }
    }

    /// Looks up `key` in a map, returning Go's zero value if the key is missing. Returns `None` if this value is not a
    /// map.
    pub(super) fn entry(&self, key: &str, meter: &mut Meter) -> Outcome<Option<Self>> {
        meter.scan(key.len())?;
        match self {
            Self::Labels(labels) => label(labels, key, meter).map(Some),
            Self::Arguments(arguments) => {
                let index = key.strip_prefix("arg").and_then(|index| index.parse::<usize>().ok());
                let index = index.filter(|index| format!("arg{index}") == key);
                Ok(Some(
                    index
                        .and_then(|index| arguments.values.get(index).cloned())
                        .unwrap_or(Self::Nil),
                ))
            }
            _ => Ok(None),
        }
    }

    /// Returns the struct field `name`, or `None` if this value has no such field.
    pub(super) fn field(&self, name: &str, meter: &mut Meter) -> Outcome<Option<Self>> {
        Ok(Some(match (self, name) {
            (Self::Alert(alert), "Labels") => Self::Labels(alert.labels.clone()),
            (Self::Alert(alert), "ExternalLabels") => Self::Labels(alert.external_labels.clone()),
            (Self::Alert(alert), "ExternalURL") => alert.external_url.clone(),
            (Self::Alert(alert), "Value") => alert.value.clone(),
            (Self::Link(link), "Expr") => link.escaped.clone(),
            (Self::Link(link), "RawExpr") => link.raw.clone(),
            (Self::Link(link), "FiredAt") => link.fired_at.clone(),
            (Self::Sample(all, index), "Labels") => Self::Labels(all[*index].labels.clone()),
            (Self::Sample(all, index), "Value") => Self::point(&all[*index].value),
            (Self::Histogram(histogram), "Count") => Self::Float(histogram.count),
            (Self::Histogram(histogram), "Sum") => Self::Float(histogram.sum),
            (Self::Histogram(histogram), "ZeroCount") => Self::Float(histogram.zero_count),
            (Self::Histogram(histogram), "ZeroThreshold") => Self::Float(histogram.zero_threshold),
            (Self::Histogram(histogram), "Schema") => Self::Int(histogram.schema.into(), IntType::Int32),
            (Self::Histogram(histogram), "PositiveBuckets") => Self::floats(&histogram.positive_buckets, meter)?,
            (Self::Histogram(histogram), "NegativeBuckets") => Self::floats(&histogram.negative_buckets, meter)?,
            (Self::Histogram(histogram), "CustomValues") => Self::floats(&histogram.custom_values, meter)?,
            _ => return Ok(None),
        }))
    }

    /// The key and value at `index` in a map or slice, in the order of `range`. `None` past the end.
    pub(super) fn element(&self, index: usize, meter: &mut Meter) -> Outcome<Option<(Self, Self)>> {
        Ok(Some(match self {
            _ if self.length().is_none_or(|length| index >= length) => return Ok(None),
            Self::Floats(values) => (Self::int(index), Self::Float(values[index])),
            Self::Samples(samples) => {
                let position = samples.order.borrow()[samples.range.start + index];
                (Self::int(index), Self::Sample(samples.all.clone(), position as usize))
            }
            Self::Labels(labels) => {
                let (name, value) = labels.pair(index);
                (Self::string(name, meter)?, Self::string(value, meter)?)
            }
            Self::Arguments(arguments) => {
                // Keys sort as text, so `arg10` comes before `arg2`.
                meter.step(4 * arguments.values.len())?;
                let mut order: Vec<usize> = (0..arguments.values.len()).collect();
                order.sort_by_cached_key(usize::to_string);
                let key = Self::string(&format!("arg{}", order[index]), meter)?;
                (key, arguments.values[order[index]].clone())
            }
            _ => return Ok(None),
        }))
    }
}

/// Returns the value of a label, or an empty string if it is missing.
pub(super) fn label(labels: &Labels, name: &str, meter: &mut Meter) -> Outcome<Value> {
    meter.step(labels.len() / 8)?;
    Value::string(labels.get(name).unwrap_or_default(), meter)
}

impl Samples {
    /// Returns a slice of the result. `range` must be within its length.
    pub(super) fn slice(&self, range: Range<usize>, meter: &mut Meter) -> Outcome<Value> {
        let slice = || Self {
            all: self.all.clone(),
            order: self.order.clone(),
            range: self.range.start + range.start..self.range.start + range.end,
        };
        meter.allocate(0, slice).map(Value::Samples)
    }

    pub(super) fn sort_by_label(&self, name: &str, meter: &mut Meter) -> Outcome<()> {
        let mut order = self.order.borrow_mut();
        let order = &mut order[self.range.clone()];
        let key = |position: &u32| self.all[*position as usize].labels.get(name).unwrap_or_default();
        meter.step(order.len())?;
        let bytes: usize = order.iter().map(|position| 4 + key(position).len()).sum();
        meter.scan(bytes.saturating_mul(order.len().max(1).ilog2() as usize) / 4)?;
        let _keys = meter.allocate(order.len() * 24, || ())?;
        order.sort_by_cached_key(key);
        Ok(())
    }
}
