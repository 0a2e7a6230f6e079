//! Thins HA replicas: keeps their labels, and drops the samples of substitutes that queries never read.

use super::series::{Part, rank_replicas, read, replicas_of, samples_of};
use crate::{block::add_interval, replicas::unread};
use model::{label::Labels, time::TimeRange};
use std::collections::HashMap;

/// The times to drop from each series, by input and series ID.
#[derive(Default)]
pub(super) struct Thinning(HashMap<(usize, u32), Vec<TimeRange>>);

impl Thinning {
    /// Finds what to drop from `parts`, which are the raw replicas of one series in a new `block`.
    pub(super) fn add(&mut self, parts: &[Part], block: TimeRange) -> Result<(), String> {
        let replicas = replicas_of(parts);
        if replicas.len() > 1 {
            let decoded = replicas.into_iter().map(|chunks| read(&*samples_of(chunks)));
            let spans = unread(decoded.collect::<Result<_, _>>()?, block);
            let substitutes = parts.iter().zip(rank_replicas(parts)).filter(|(_, rank)| *rank > 0);
            self.0
                .extend(substitutes.map(|(part, _)| ((part.input, part.id), spans.clone())));
        }
        Ok(())
    }

    /// Adds the times to drop from a series to `removed`.
    pub(super) fn apply(&self, series: (usize, u32), removed: &mut Vec<TimeRange>) {
        let spans = self.0.get(&series).into_iter().flatten();
        spans.for_each(|span| add_interval(removed, *span));
    }
}

/// Adds those of a block's `external` labels that are replica labels to a series. A series label of the same name gets
/// the prefix `exported_`, as in Prometheus.
pub(super) fn with_replica(mut labels: Labels, external: &Labels, replica_labels: &[String]) -> Labels {
    for (name, value) in external
        .iter()
        .filter(|(name, _)| replica_labels.iter().any(|label| label == name))
    {
        if let Some(own) = labels.get(name).filter(|own| *own != value) {
            let mut exported = format!("exported_{name}");
            while labels.get(&exported).is_some() {
                exported.insert_str(0, "exported_");
            }
            labels = labels.with(&exported, own);
        }
        labels = labels.with(name, value);
    }
    labels
}
