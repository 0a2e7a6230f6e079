//! Remembers what a stale marker must repeat: the type and metadata of its series, and the buckets of a histogram.

use crate::metadata::type_of;
use model::{
    env::{Clock, Env},
    label::Labels,
    memory::{Charge, Consumer},
    metadata::{Metadata, MetricType},
    sample::is_stale,
    tenant::Tenant,
    time::Timestamp,
};
use promql::value::{Point, VectorSample};
use std::{collections::HashMap, sync::Arc, time::Duration};

/// A series is forgotten if it has not been written for this long, as when its group has moved to another member.
const RETENTION: Duration = Duration::from_secs(3600);

/// Estimated memory of an entry. Its labels and metadata are shared.
const ENTRY_BYTES: usize = 128;

/// A sample on its way to the destinations.
pub(super) struct Outgoing<'a> {
    pub(super) sample: &'a VectorSample,
    pub(super) metadata: Option<Arc<Metadata>>,
    /// The [`type_of`] the sample or, for a stale marker, of the one before it.
    pub(super) plain_type: MetricType,
    /// The bounds of the series' previous sample, if that was a histogram with custom buckets.
    pub(super) earlier_bounds: Option<Vec<f64>>,
}

struct Sent {
    at: Timestamp,
    /// The monotonic time of the write.
    written: Duration,
    metadata: Option<Arc<Metadata>>,
    plain_type: MetricType,
    bounds: Option<Vec<f64>>,
}

impl Sent {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.bounds.as_deref().map_or(0, size_of_val)
    }
}

pub(super) struct History {
    series: HashMap<(Tenant, Labels), Sent>,
    keeps_histograms: bool,
    swept: Duration,
    clock: Arc<dyn Clock>,
    charge: Charge,
}

impl History {
    /// It remembers the series with metadata and, if `keeps_histograms`, those with native histograms.
    pub(super) fn new(keeps_histograms: bool, env: &Env) -> Self {
        Self {
            series: HashMap::new(),
            keeps_histograms,
            swept: env.clock.monotonic(),
            clock: env.clock.clone(),
            charge: env.memory().charge(Consumer::Rules),
        }
    }

    /// Remembers `samples`, and returns each with what is known of its series.
    pub(super) fn note<'a>(
        &mut self,
        tenant: &Tenant,
        samples: &'a [VectorSample],
        metadata: Option<&Metadata>,
    ) -> Vec<Outgoing<'a>> {
        let (now, metadata) = (self.clock.monotonic(), metadata.cloned().map(Arc::new));
        if now > self.swept + RETENTION {
            self.series.retain(|_, sent| now < sent.written + RETENTION);
            self.charge.set(self.series.values().map(Sent::bytes).sum());
            self.swept = now;
        }
        let note = |sample: &'a VectorSample| {
            let key = (tenant.clone(), sample.labels.clone());
            let (last, is_marker) = (self.series.get(&key), is_marker(&sample.value));
            // A repeated evaluation of the past says nothing about the newest sample.
            let is_newest = last.is_none_or(|last| last.at <= sample.at);
            let last = last.filter(|_| is_newest || is_marker);
            let ended = last.filter(|_| is_marker);
            let outgoing = Outgoing {
                sample,
                metadata: ended.map_or(metadata.clone(), |last| last.metadata.clone()),
                plain_type: ended.map_or(type_of(&sample.value), |last| last.plain_type),
                earlier_bounds: last.and_then(|last| last.bounds.clone()),
            };
            if is_newest {
                self.charge
                    .shrink(self.series.remove(&key).map_or(0, |old| old.bytes()));
                let is_histogram = matches!(sample.value, Point::Histogram(_));
                if !is_marker && (metadata.is_some() || (is_histogram && self.keeps_histograms)) {
                    let sent = Sent {
                        at: sample.at,
                        written: now,
                        metadata: metadata.clone(),
                        plain_type: outgoing.plain_type,
                        bounds: custom_bounds(&sample.value).map(<[f64]>::to_vec),
                    };
                    self.charge.grow(sent.bytes());
                    self.series.insert(key, sent);
                }
            }
            outgoing
        };
        samples.iter().map(note).collect()
    }
}

pub(super) fn is_marker(value: &Point) -> bool {
    matches!(value, Point::Float(value) if is_stale(*value))
}

fn custom_bounds(value: &Point) -> Option<&[f64]> {
    match value {
        Point::Histogram(histogram) if histogram.uses_custom_buckets() => Some(&histogram.custom_values),
        _ => None,
    }
}
