//! Turns a line with a composite value into the series that Prometheus stores for it.

use super::{
    Written,
    composite::{Composite, Role, Value},
    exemplars, numbers, series_labels, split,
};
use crate::{
    sink::{Key, Locator, Pair, Sink, quoted},
    text::bound_text,
};
use model::{
    label::METRIC_NAME,
    metadata::{Metadata, MetricType},
    sample::{FloatSample, HistogramSample},
    time::Timestamp,
};

/// Maximum length of a composite value's name and labels, which bounds their copy. The receiver's limit is far lower.
const SERIES_BYTES_MAX: usize = 1 << 20;

/// Passes the samples of the composite value `text` to `sink`. `key` and `line` are those of the whole line. The
/// locator of the part with index `n` points `n + 1` bytes into the line, where no plain sample begins.
#[inline(never)]
pub(super) fn fill(
    (text, exemplars): (&[u8], Option<&[u8]>),
    (key, line): (Key, Locator),
    (at, start): (Timestamp, Timestamp),
    sink: &mut impl Sink,
) -> Result<(), String> {
    let Composite { kind, parts } = Composite::parse(text)?;
    let mut all = exemplars.map_or(Ok(Vec::new()), exemplars::read)?;
    // The number of exemplars that earlier buckets have taken, once they are sorted by value.
    let mut taken = None;
    for (offset, (role, value)) in (line.offset + 1..).zip(parts) {
        let (tag, bound): (Key, f64) = match role {
            Role::Native => {
                exemplars::add(&mut all, sink);
                (0, 0.0)
            }
            Role::Count => (1, 0.0),
            Role::Sum => (2, 0.0),
            Role::Quantile(quantile) => (3, quantile),
            Role::Bucket(bound) => {
                let from = taken.unwrap_or_else(|| {
                    all.sort_by(|one, other| one.rank().total_cmp(&other.rank()));
                    0
                });
                let to = from + all[from..].partition_point(|exemplar| exemplar.rank() <= bound);
                exemplars::add(&mut all[from..to], sink);
                taken = Some(to);
                (4, bound)
            }
        };
        let key = sink.combine(key, (kind as Key) << 72 | tag << 64 | Key::from(bound.to_bits()));
        let locator = Locator { offset, ..line };
        match value {
            Value::Float(value) => sink.float(key, locator, FloatSample { at, value, start }),
            Value::Histogram(histogram) => sink.histogram(key, locator, HistogramSample { at, start, histogram }),
        }
    }
    Ok(())
}

/// The name, labels and samples of a line with a composite value.
pub(super) struct Expansion {
    pub(super) name: Vec<u8>,
    /// The other labels. They are distinct and not empty, so the receiver counts all work that they cause.
    labels: Vec<(Vec<u8>, Vec<u8>)>,
    pub(super) composite: Composite,
}

impl Expansion {
    pub(super) fn new(line: &[u8]) -> Result<Self, String> {
        let line = split(line, line.contains(&b'#'))?;
        let Written::Composite(text) = numbers(line.numbers)?.value else {
            return Err("expected a value in braces".to_owned());
        };
        if line.series.len() > SERIES_BYTES_MAX {
            return Err(format!("the labels exceed {SERIES_BYTES_MAX} bytes"));
        }
        let composite = Composite::parse(text)?;
        let mut labels = series_labels(line.series)?;
        labels.retain(|(_, value)| !value.is_empty());
        let added = composite.parts.last().and_then(|(role, _)| bound_label(*role));
        let mut names = Vec::from_iter(labels.iter().map(|(name, _)| &**name));
        names.extend(added.map(|(name, _)| name.as_bytes()));
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("the series would have the label {} twice", quoted(pair[0])));
        }
        let name = labels.iter().position(|(name, _)| **name == *METRIC_NAME.as_bytes());
        let (_, name) = labels.remove(name.ok_or("the metric name is missing")?);
        Ok(Self {
            name: name.into_owned(),
            labels: Vec::from_iter(labels.iter().map(|(name, value)| (name.to_vec(), value.to_vec()))),
            composite,
        })
    }

    /// Returns `metadata` if it describes this line's metric. Fails if it declares another type than the value has.
    pub(super) fn own<'m>(&self, metadata: Option<&'m Metadata>) -> Result<Option<&'m Metadata>, String> {
        match metadata.filter(|metadata| metadata.family.as_bytes() == self.name) {
            Some(own) if ![MetricType::Unknown, self.composite.kind].contains(&own.kind) => Err(format!(
                "metric {} has the type {}, but the value of a {}",
                quoted(&self.name),
                own.kind.as_str(),
                self.composite.kind.as_str()
            )),
            own => Ok(own),
        }
    }

    /// Passes the labels of one of the series to `read`.
    pub(super) fn with_labels<R>(&self, role: Role, read: impl FnOnce(Vec<Pair<'_>>) -> R) -> R {
        let suffix = match (role, self.composite.kind) {
            (Role::Native | Role::Quantile(_), _) => "",
            (Role::Bucket(_), _) => "_bucket",
            (Role::Count, MetricType::GaugeHistogram) => "_gcount",
            (Role::Sum, MetricType::GaugeHistogram) => "_gsum",
            (Role::Count, _) => "_count",
            (Role::Sum, _) => "_sum",
        };
        let name = [&self.name[..], suffix.as_bytes()].concat();
        let bound = bound_label(role).map(|(name, bound)| (name, bound_text(bound)));
        let mut pairs = vec![(METRIC_NAME.as_bytes(), &name[..])];
        pairs.extend(self.labels.iter().map(|(name, value)| (&name[..], &value[..])));
        pairs.extend(bound.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
        read(pairs)
    }
}

fn bound_label(role: Role) -> Option<(&'static str, f64)> {
    match role {
        Role::Bucket(bound) => Some(("le", bound)),
        Role::Quantile(quantile) => Some(("quantile", quantile)),
        Role::Native | Role::Count | Role::Sum => None,
    }
}
