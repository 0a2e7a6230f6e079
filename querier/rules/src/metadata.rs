//! The type, unit and help text of recorded series.

use config::{Error, Node};
use model::{
    histogram::ResetHint,
    label::METRIC_NAME,
    metadata::{Metadata, MetricType, TYPE_LABEL, UNIT_LABEL},
};
use promql::{
    ast::{AggregateOp, BinaryOp, Expr, Function, ValueType},
    value::{Point, VectorSample},
};

/// The features that give the metadata of recording rules an effect.
#[derive(Debug, Clone, Copy, Default)]
pub struct Features {
    /// Whether the metadata is written with the output.
    pub is_written: bool,
    /// Whether the output has the labels `__type__` and `__unit__`.
    pub is_labelled: bool,
    /// Whether the type and unit that a rule leaves open are deduced from each sample.
    pub is_deduced: bool,
}

impl Features {
    /// Asks `is_enabled` about each name of `--enable-feature`.
    pub fn new(is_enabled: impl Fn(&str) -> bool) -> Self {
        Self {
            is_written: is_enabled("metadata-wal-records"),
            is_labelled: is_enabled("type-and-unit-labels"),
            is_deduced: is_enabled("auto-recording-metadata"),
        }
    }
}

/// What a rule's definition says about its output.
#[derive(Debug, PartialEq)]
pub(crate) struct Description {
    /// The rule's `metadata`, without a family.
    pub(crate) declared: Metadata,
    /// Whether the expression returns samples of its input, whose type and unit therefore still hold.
    selects_input: bool,
}

impl Description {
    /// Parses the `metadata` of a rule with the expression `expr`.
    pub(crate) fn parse(node: &Node, expr: &Expr) -> Result<Self, Error> {
        node.check_keys(&["type", "unit", "help"])?;
        let kind = node.get("type");
        let declared = Metadata {
            family: String::new(),
            kind: MetricType::from_name(kind.text()?)
                .ok_or_else(|| kind.error(format_args!("the type must be one of {}", MetricType::names())))?,
            unit: node.get("unit").text()?.to_owned(),
            help: node.get("help").text()?.to_owned(),
        };
        Ok(Self {
            declared,
            selects_input: selects_input(expr),
        })
    }

    /// Returns the type and unit of the series that records `sample`, a result of the rule's query.
    pub(crate) fn type_and_unit<'a>(&'a self, sample: &'a VectorSample, features: Features) -> (MetricType, &'a str) {
        let (Metadata { kind, unit, .. }, name) = (&self.declared, sample.labels.metric_name());
        if !features.is_deduced {
            return (*kind, unit);
        }
        let is_input = self.selects_input && !name.is_empty();
        let label = |label| sample.labels.get(label).filter(|_| is_input && features.is_labelled);
        let is_named = |kind: &MetricType| match kind {
            MetricType::Counter => name.ends_with("_total"),
            MetricType::Info => name.ends_with("_info"),
            _ => name.ends_with("_bucket") && matches!(sample.value, Point::Float(_)),
        };
        let mut suffixed = [MetricType::Counter, MetricType::Info, MetricType::Histogram].into_iter();
        let candidates = [
            Some(*kind),
            label(TYPE_LABEL).and_then(MetricType::from_name),
            suffixed.find(is_named).filter(|_| is_input),
        ];
        let plain = type_of(&sample.value);
        let kind = candidates.into_iter().flatten().find(|kind| fits(*kind, plain));
        let unit = Some(&**unit).filter(|unit| !unit.is_empty()).or(label(UNIT_LABEL));
        (kind.unwrap_or(plain), unit.unwrap_or_default())
    }
}

/// Whether `kind` is a known type that a series can have whose values are of the [`type_of`] `plain`.
pub(crate) fn fits(kind: MetricType, plain: MetricType) -> bool {
    match plain {
        MetricType::Gauge => kind != MetricType::Unknown,
        _ => matches!(kind, MetricType::Histogram | MetricType::GaugeHistogram),
    }
}

/// The type of a series of which only a value is known.
pub(crate) fn type_of(value: &Point) -> MetricType {
    match value {
        Point::Float(_) => MetricType::Gauge,
        Point::Histogram(histogram) if histogram.reset_hint == ResetHint::Gauge => MetricType::GaugeHistogram,
        Point::Histogram(_) => MetricType::Histogram,
    }
}

/// Whether `expr` only selects, filters, sorts or relabels series, and leaves their name, type and unit alone. A name in
/// the result does not prove that, since `sum by (__name__)` and `label_replace` give one too.
fn selects_input(expr: &Expr) -> bool {
    use {AggregateOp::*, Function::*};
    match expr.unwrap_parens() {
        Expr::Vector(_) => true,
        Expr::Aggregate(node) => matches!(node.op, TopK | BottomK | LimitK | LimitRatio) && selects_input(&node.expr),
        Expr::Binary(node) => match (node.op, node.left.value_type(), node.right.value_type()) {
            (BinaryOp::And | BinaryOp::Unless, ..) => selects_input(&node.left),
            (BinaryOp::Or, ..) => selects_input(&node.left) && selects_input(&node.right),
            (op, ..) if !op.is_comparison() || node.return_bool => false,
            (_, _, ValueType::Scalar) => selects_input(&node.left),
            (_, ValueType::Scalar, _) => selects_input(&node.right),
            _ => false,
        },
        Expr::Call(call) => match (call.function, &call.args[..]) {
            (Sort | SortDesc | SortByLabel | SortByLabelDesc, [input, ..]) => selects_input(input),
            (LabelReplace | LabelJoin, [input, Expr::String(target), ..]) => {
                ![METRIC_NAME, TYPE_LABEL, UNIT_LABEL].contains(&&*target.value) && selects_input(input)
            }
            _ => false,
        },
        _ => false,
    }
}
