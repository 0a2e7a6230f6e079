//! Determines which labels distinguish HA replicas in a merge, and records that in the merged block's `meta.json`.

use crate::{
    block::{BlockInfo, BlockMeta},
    chunk::{
        aggregate::{self, Aggregate, ENCODING_AGGREGATE},
        decode,
        windows::first_raw_time,
    },
};
use model::{label::Labels, sample::SampleBuffer, select::Chunk, time::TimeRange};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The key under which `ReplicaHistory` is stored in `meta.json`.
const KEY: &str = "narthex_replicas";

/// Facts about the HA replicas that were merged into a block. Later merges need them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ReplicaHistory {
    /// Replica labels that were external labels. A series label with the same name is not treated as a replica label.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) external: BTreeSet<String>,
    /// Metrics whose series differ in a replica label, but are not replicas of each other.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) distinct_metrics: BTreeSet<String>,
    /// The replica label values of the preferred replica, if the merge has removed the labels.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) preferred: Vec<String>,
}

impl ReplicaHistory {
    pub(super) fn of(meta: &BlockInfo) -> Self {
        let stored = meta.unknown.get(KEY).and_then(|value| Self::deserialize(value).ok());
        stored.unwrap_or_default()
    }

    pub(super) fn store(&self, meta: &mut BlockMeta) {
        if *self != Self::default() {
            meta.unknown.insert(KEY.to_owned(), serde_json::json!(self));
        }
    }

    /// Adds what an input block has recorded about its HA replicas.
    pub(super) fn extend(&mut self, other: Self) {
        self.external.extend(other.external);
        self.distinct_metrics.extend(other.distinct_metrics);
        if self.preferred.is_empty() || (!other.preferred.is_empty() && other.preferred < self.preferred) {
            self.preferred = other.preferred;
        }
    }

    /// Whether the configured replica label `name` identifies an HA replica when it appears on `series`. It does not if
    /// `name` was an external label, or if the metric's series are known not to be replicas of each other.
    pub(super) fn is_replica_label(&self, series: &Labels, name: &str) -> bool {
        !self.external.contains(name) && !self.distinct_metrics.contains(series.metric_name())
    }
}

/// Records in `meta` that its merge must look for the replica labels `names` only among external labels, as Thanos
/// does. Series labels with those names are then kept.
pub(super) fn keep_series_labels(meta: &mut BlockMeta, names: &[String]) {
    let mut history = ReplicaHistory::of(meta);
    history.external.extend(names.iter().cloned());
    history.store(meta);
}

/// Whether two series have different values at the same timestamps. Equal timestamps mean that one scraper collected
/// both, so they are distinct series rather than HA replicas. Only the first chunks that overlap are compared.
pub(super) fn are_distinct_series(a: &[Chunk], b: &[Chunk]) -> bool {
    let partner = |own: &Chunk| {
        let other = b.get(b.partition_point(|other| other.max_time < own.min_time))?;
        (other.min_time <= own.max_time).then_some(other)
    };
    let Some((a, b)) = a.iter().find_map(|own| Some((own, partner(own)?))) else {
        return false;
    };
    // Downsampled replicas always share window timestamps, so compare the first and last raw sample times instead.
    let is_same_time = first_raw_time(a).is_some_and(|at| Some(at) == first_raw_time(b)) || a.max_time == b.max_time;
    if a == b || (a.encoding == ENCODING_AGGREGATE && !is_same_time) {
        return false;
    }
    let shared = TimeRange::new(a.min_time.max(b.min_time), a.max_time.min(b.max_time));
    let (a, b) = (values(a, shared), values(b, shared));
    let differs = |(at, value): &(&i64, &u64)| b.get(at).is_some_and(|other| other != *value);
    let same_times = a.keys().filter(|at| b.contains_key(at)).count();
    same_times * 2 > a.len().min(b.len()) && a.iter().any(|sample| differs(&sample))
}

/// Decodes the value bits in `range` by timestamp, using sums for histograms and downsampled chunks. Decoding errors
/// are ignored here and reported elsewhere.
fn values(chunk: &Chunk, range: TimeRange) -> BTreeMap<i64, u64> {
    let sums = aggregate::part(chunk, Aggregate::Sum).ok().flatten();
    let (chunk, mut samples) = (sums.as_ref().unwrap_or(chunk), SampleBuffer::default());
    let _ = decode(chunk.encoding, &chunk.data, range, &mut samples);
    let floats = samples.timestamps.into_iter().zip(samples.values);
    let histograms = samples
        .histograms
        .iter()
        .map(|sample| (sample.at, sample.histogram.sum));
    let values = floats.chain(histograms).filter(|(_, value)| !value.is_nan());
    values.map(|(at, value)| (at, value.to_bits())).collect()
}
