//! Corrections: samples written into the range of a deletion before it was cancelled.
//!
//! Where a correction differs from the deleted sample at its timestamp, the deleted one is not restored. Values are
//! compared, not only timestamps, because a source that has not applied the deletion yet still returns the deleted
//! samples.

use model::{
    label::Labels,
    matcher::Matcher,
    quota,
    sample::SampleBuffer,
    select::{Select, SelectError, SelectRequest},
    time::{TimeRange, Timestamp},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The time that a cancellation has to delete those restored samples that were overwritten while the deletion was in
/// effect. During this time the compactor does not merge the restored blocks with those that hold the newer values.
pub(crate) const CORRECTION_TIME_MS: i64 = 10 * 60_000;

/// Estimated bytes that one sample takes in JSON.
const SAMPLE_BYTES: usize = 40;

/// Samples written into the range of a deletion before it was cancelled. Maps each series' labels, as queries show
/// them, to the timestamps and value digests of its samples in time order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corrections(BTreeMap<String, Vec<(Timestamp, u64)>>);

impl Corrections {
    /// Maximum size of the corrections that [`Self::read`] collects, in bytes of JSON.
    pub const BYTES_MAX: usize = 4 << 20;

    /// Collects the samples in `range` that `current` returns for the selectors. Also returns warnings that say why the
    /// result may be incomplete.
    pub async fn read(
        current: &dyn Select,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<(Self, Vec<String>), SelectError> {
        let (mut found, mut warnings, mut bytes) = (Self::default(), Vec::new(), 0);
        for matchers in selectors.iter().filter(|_| !range.is_empty()) {
            let mut set = current.select(SelectRequest::new(matchers.clone(), range)).await?;
            while let Some(batch) = set.next().await {
                for series in batch? {
                    let (key, mut samples) = (series.labels.to_string(), SampleBuffer::default());
                    series.samples.read(range, &mut samples)?;
                    if samples.is_empty() || found.0.contains_key(&key) {
                        continue;
                    }
                    let size = 2 * key.len() + SAMPLE_BYTES * samples.len();
                    bytes += size;
                    if bytes > Self::BYTES_MAX {
                        warnings.push(format!("they exceed the limit of {} bytes", Self::BYTES_MAX));
                        return Ok((found, warnings));
                    }
                    quota::hold(size)?;
                    found.0.insert(key, digests(&samples));
                }
            }
            warnings.extend(set.warnings().into_iter().map(|warning| warning.text));
        }
        Ok((found, warnings))
    }

    /// Returns whether there are no corrections.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the range from the oldest to the newest corrected sample.
    pub(crate) fn span(&self) -> Option<TimeRange> {
        let times = || self.0.values().flatten().map(|(at, _)| *at);
        Some(TimeRange::new(times().min()?, times().max()?))
    }

    /// Returns whether the series has corrections.
    pub fn has_series(&self, labels: &Labels) -> bool {
        !self.is_empty() && self.0.contains_key(&labels.to_string())
    }

    /// Returns sorted intervals that contain exactly those `deleted` samples that were overwritten with a different
    /// value before the deletion was cancelled.
    pub fn replaced(&self, labels: &Labels, deleted: &SampleBuffer) -> Vec<TimeRange> {
        let Some(corrections) = self.0.get(&labels.to_string()) else {
            return Vec::new();
        };
        let is_replaced = |(at, digest): &(Timestamp, u64)| {
            let found = corrections.binary_search_by_key(at, |(at, _)| *at);
            found.is_ok_and(|index| corrections[index].1 != *digest)
        };
        let deleted = digests(deleted);
        let runs = deleted.chunk_by(|a, b| is_replaced(a) == is_replaced(b));
        runs.filter(|run| is_replaced(&run[0]))
            .map(|run| TimeRange::new(run[0].0, run[run.len() - 1].0))
            .collect()
    }
}

/// Returns each sample's timestamp and a digest of its value, sorted. A histogram's digest uses its sum and count,
/// which do not depend on its encoding.
fn digests(samples: &SampleBuffer) -> Vec<(Timestamp, u64)> {
    let floats = samples.timestamps.iter().zip(&samples.values);
    let mut digests: Vec<_> = floats.map(|(at, value)| (*at, value.to_bits())).collect();
    digests.extend(samples.histograms.iter().map(|sample| {
        let (sum, count) = (sample.histogram.sum.to_bits(), sample.histogram.count.to_bits());
        (sample.at, !sum ^ count.rotate_left(32))
    }));
    digests.sort_unstable();
    digests
}
