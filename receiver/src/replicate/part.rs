//! The subset of a batch that is sent to one node.

use crate::ring::NodeIndex;
use model::push::{BatchSeries, Origin, SeriesId, SeriesRef, WriteBatch};
use proto::grpc::push_client::BY_LABELS;

/// Series of a batch that go to one node.
#[derive(Debug)]
pub struct Part {
    pub(super) node: NodeIndex,
    pub(super) origin: Origin,
    /// The fencing token, which is set when the part is sent.
    pub(super) token: u64,
    /// Indices of the series in the whole batch.
    pub(super) series: Vec<u32>,
    /// The node's reference for each series, or [`BY_LABELS`].
    pub(super) numbers: Vec<SeriesRef>,
}

impl Part {
    /// Creates an empty part with capacity for `series` series.
    pub(super) fn new(node: NodeIndex, origin: Origin, series: usize) -> Self {
        Self {
            node,
            origin,
            token: 0,
            series: Vec::with_capacity(series),
            numbers: Vec::with_capacity(series),
        }
    }

    /// Creates a part whose `series` are sent with their labels.
    pub(super) fn labelled(node: NodeIndex, origin: Origin, series: Vec<u32>) -> Self {
        Self {
            numbers: vec![BY_LABELS; series.len()],
            node,
            origin,
            token: 0,
            series,
        }
    }

    /// Removes the series that `is_taken` selects, and returns them.
    pub(super) fn take(&mut self, is_taken: impl Fn(&u32) -> bool) -> Vec<u32> {
        let mut series = self.series.iter();
        self.numbers.retain(|_| !series.next().is_some_and(&is_taken));
        self.series.extract_if(.., |index| is_taken(index)).collect()
    }

    #[inline]
    pub(super) fn add(&mut self, index: u32, number: SeriesRef) {
        self.series.push(index);
        self.numbers.push(number);
    }

    /// Returns the indices of the part's series in the whole batch.
    pub fn series(&self) -> &[u32] {
        &self.series
    }

    /// Returns the node's reference for each series, or [`BY_LABELS`].
    pub fn numbers(&self) -> &[SeriesRef] {
        &self.numbers
    }

    /// Copies the part into the empty batch `copy`, reusing its allocations.
    pub(super) fn copy(&self, batch: &WriteBatch, mut copy: WriteBatch) -> WriteBatch {
        copy.tenant.clone_from(&batch.tenant);
        copy.metadata.clone_from(&batch.metadata);
        let names = self.series.iter().map(|index| *index as usize).zip(&self.numbers);
        let names = names.map(|(index, number)| match *number {
            BY_LABELS => (index, batch.series[index].id.clone()),
            number => (index, SeriesId::Known(number)),
        });
        if self.is_whole(batch) {
            copy.floats.extend_from_slice(&batch.floats);
            copy.histograms.extend_from_slice(&batch.histograms);
            copy.exemplars.extend_from_slice(&batch.exemplars);
            let named = batch.series.iter().zip(names);
            copy.series.extend(named.map(|(series, (_, id))| BatchSeries {
                id,
                floats_end: series.floats_end,
                histograms_end: series.histograms_end,
                exemplars_end: series.exemplars_end,
            }));
            return copy;
        }
        for (index, id) in names {
            let [floats, histograms, exemplars] = batch.columns(index);
            copy.floats.extend_from_slice(&batch.floats[floats]);
            copy.histograms.extend_from_slice(&batch.histograms[histograms]);
            copy.exemplars.extend_from_slice(&batch.exemplars[exemplars]);
            copy.finish_series(id);
        }
        copy
    }

    fn is_whole(&self, batch: &WriteBatch) -> bool {
        self.series.len() == batch.series.len() && (0..).zip(&self.series).all(|(position, index)| position == *index)
    }
}
