//! Reads the stored samples that deltas are added to.

use super::{
    rule::{self, LOOKBACK_MS},
    value::Sample,
};
use model::{
    label::Labels,
    matcher::Matcher,
    push::{SeriesId, SeriesRef, WriteBatch},
    sample::{FloatSample, SampleBuffer},
    select::{Select, SelectError, SelectRequest},
    time::{TimeRange, Timestamp},
};
use std::collections::{BTreeMap, HashMap};

/// Maps the labels of each series to its deltas, each given as a position in the lookup request and a timestamp.
type Group = HashMap<Labels, Vec<(usize, Timestamp)>>;

/// Reads from `source` the stored totals that the deltas in `wanted` will be added to. The series in `source` also
/// carry the labels `external`.
///
/// Each series of `wanted` has labels and one float sample, whose timestamp is that of a delta. Each series of the
/// result has its position in `wanted` as its id.
pub async fn read_totals(
    source: &dyn Select,
    external: &Labels,
    wanted: &WriteBatch,
) -> Result<WriteBatch, SelectError> {
    let mut groups = BTreeMap::<_, Group>::new();
    for (index, (series, delta)) in wanted.series.iter().zip(&wanted.floats).enumerate() {
        if let SeriesId::New(labels) = &series.id {
            let group = groups.entry((labels.metric_name(), labels.get("job"), labels.get("instance")));
            let deltas = group.or_default().entry(labels.overridden_by(external));
            deltas.or_default().push((index, delta.at));
        }
    }
    let mut found = WriteBatch {
        tenant: wanted.tenant.clone(),
        ..WriteBatch::default()
    };
    for group in groups.values() {
        read_group(source, group, &mut found).await?;
        tokio::task::coop::consume_budget().await;
    }
    Ok(found)
}

/// Reads the stored samples of one group of series with a single select, using the labels that they all share as
/// matchers.
async fn read_group(source: &dyn Select, group: &Group, found: &mut WriteBatch) -> Result<(), SelectError> {
    let shared = group.keys().take(1).flat_map(Labels::iter);
    let shared = shared.filter(|(name, value)| group.keys().all(|labels| labels.get(name) == Some(value)));
    let matchers = shared.map(|(name, value)| Matcher::equal(name, value)).collect();
    let oldest = group.values().flatten().map(|(_, at)| *at).min().unwrap_or_default();
    let range = TimeRange::new(oldest - LOOKBACK_MS, Timestamp::MAX);
    let mut request = SelectRequest::new(matchers, range);
    request.sorted = false;
    let mut set = source.select(request).await?;
    let mut buffer = SampleBuffer::default();
    while let Some(batch) = set.next().await {
        for series in batch? {
            let Some(deltas) = group.get(&series.labels) else {
                continue;
            };
            buffer.clear();
            series.samples.read(range, &mut buffer)?;
            let samples = totals(&buffer);
            for (index, at) in deltas {
                rule::relevant(&samples, *at).for_each(|sample| sample.append_to(found));
                found.finish_series(SeriesId::Known(SeriesRef(*index as u64)));
            }
        }
    }
    Ok(())
}

/// Returns the float and histogram samples of `buffer` in time order, without staleness markers.
fn totals(buffer: &SampleBuffer) -> Vec<Sample> {
    let floats = buffer.timestamps.iter().zip(&buffer.values).enumerate();
    let floats = floats.map(|(index, (&at, &value))| {
        let start = buffer.starts.get(index).copied().unwrap_or_default();
        Sample::from(&FloatSample { at, value, start })
    });
    let all = floats.chain(buffer.histograms.iter().map(Sample::from));
    let mut samples = Vec::from_iter(all.filter(|sample| !sample.value.is_stale()));
    samples.sort_by_key(|sample| sample.at);
    samples
}
