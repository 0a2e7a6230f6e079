//! Merges the exemplars of several sources or replicas.

use crate::replica_labels::ReplicaLabels;
use model::{label::Labels, sample::Exemplar, select::ExemplarSeries};
use std::collections::BTreeMap;

/// Merges the exemplars of series with equal labels, in time order and without duplicates.
pub(crate) fn merge_exemplars(all_series: Vec<ExemplarSeries>) -> Vec<ExemplarSeries> {
    let mut merged: BTreeMap<Labels, Vec<Exemplar>> = BTreeMap::new();
    for series in all_series {
        merged.entry(series.labels).or_default().extend(series.exemplars);
    }
    let finish = |(labels, mut exemplars): (Labels, Vec<Exemplar>)| {
        exemplars.sort_by(|a, b| (a.at, a.value.to_bits(), &a.labels).cmp(&(b.at, b.value.to_bits(), &b.labels)));
        exemplars.dedup_by(|a, b| a.at == b.at && a.value.to_bits() == b.value.to_bits() && a.labels == b.labels);
        ExemplarSeries { labels, exemplars }
    };
    merged.into_iter().map(finish).collect()
}

/// Removes `replica_labels` from the series and then merges them like [`merge_exemplars`].
pub(crate) fn join_replicas(
    mut all_series: Vec<ExemplarSeries>,
    replica_labels: &ReplicaLabels,
) -> Vec<ExemplarSeries> {
    for series in &mut all_series {
        series.labels = replica_labels.merged(&series.labels);
    }
    merge_exemplars(all_series)
}
