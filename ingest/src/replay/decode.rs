//! First stage of replay: decodes records into steps. It does not use the head, so it runs in parallel with the second.
//!
//! Floats are encoded against the previous value of their series, which this stage tracks. After data loss, the check
//! value in each float record shows whether the tracked values are still right.

use crate::{
    codec::Damage,
    state::{
        ended_series::{End, decode_ends},
        local_blocks::Break,
    },
    wal::{
        floats::{self, Bases, FloatRuns},
        format::RecordKind,
        histograms::{HistogramEntry, decode_histograms},
        out_of_order::{OooEntry, decode_ooo},
        payload,
        reader::Record,
        starts,
        tombstones::Deletion,
    },
};
use model::{label::Labels, metadata::Metadata, sample::Exemplar, tenant::Tenant, time::TimeRange};
use std::collections::HashMap;

/// A decoded record.
pub(crate) enum Step {
    /// New series of a tenant, with their numbers.
    Series(Tenant, Vec<(u64, Labels)>),
    /// Like [`Self::Series`], but an earlier record may have had them.
    RepeatedSeries(Tenant, Vec<(u64, Labels)>),
    /// In-order floats, by series number.
    Floats(FloatRuns),
    Histograms(Vec<HistogramEntry>),
    /// In-order samples, some with start timestamps.
    Started(Vec<OooEntry>),
    Metadata(Tenant, Vec<Metadata>),
    Exemplars(Vec<(u64, Exemplar)>),
    /// Out-of-order samples and backfill.
    OutOfOrder(Vec<OooEntry>),
    /// A deletion, which applies to the samples logged before it.
    Delete(Deletion),
    /// The undecoded payload of a checkpoint record with series state.
    CheckpointSeries(Vec<u8>),
    /// A checkpoint record with the last samples of ended series.
    Ends(Tenant, Vec<End>),
    /// Floats whose values cannot be decoded because an earlier record was lost. Their series and times are right.
    Dropped(FloatRuns),
    /// The place of damage among the steps.
    Break(Break),
    /// The range of a tenant's late samples in the records before; see `wal::late`.
    LateNote(Tenant, TimeRange),
    /// An undecodable record: its sequence number, its size and the error.
    Damaged(u64, u64, Damage),
    /// A record that needs no action.
    Nothing,
}

/// Decodes records into steps, in order.
#[derive(Default)]
pub(crate) struct Decoder {
    values: Values,
    /// Buffers of applied steps. Allocating one per record would cost more than decoding it.
    free_buffers: Vec<FloatRuns>,
}

impl Decoder {
    /// Resets the previous values, at the start of a segment that does not continue its predecessor.
    pub(crate) fn begin_epoch(&mut self) {
        self.values.pages.clear();
    }

    /// Returns the memory of the previous values in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.values.pages.len() * (size_of::<[u64; PAGE]>() + 32)
    }

    /// Takes back the buffers of applied steps.
    pub(crate) fn recycle(&mut self, free_buffers: Vec<FloatRuns>) {
        self.free_buffers.extend(free_buffers);
    }

    /// Decodes a record, returning [`Step::Damaged`] if that fails.
    pub(crate) fn decode(&mut self, record: &Record<'_>) -> Step {
        let damaged = |damage| Step::Damaged(record.header.sequence, record.bytes().len() as u64, damage);
        self.try_decode(record).unwrap_or_else(damaged)
    }

    fn try_decode(&mut self, record: &Record<'_>) -> Result<Step, Damage> {
        let payload = record.payload();
        Ok(match record.header.kind {
            RecordKind::Series => {
                let mut series = Vec::new();
                let tenant = payload::decode_series(payload, |_, number, labels| series.push((number, labels)))?;
                match record.header.may_be_repeat() {
                    true => Step::RepeatedSeries(tenant, series),
                    false => Step::Series(tenant, series),
                }
            }
            RecordKind::Floats => {
                let mut runs = self.free_buffers.pop().unwrap_or_default();
                match floats::decode(payload, &mut self.values, &mut runs)? {
                    true => Step::Floats(runs),
                    false => Step::Dropped(runs),
                }
            }
            RecordKind::StartedFloats => {
                let (payload, column) = starts::split(payload)?;
                let mut runs = FloatRuns::default();
                match floats::decode(payload, &mut self.values, &mut runs)? {
                    true => Step::Started(starts::join(&runs, column)?),
                    false => Step::Dropped(runs),
                }
            }
            RecordKind::StartedHistograms => Step::Started(decode_ooo(payload)?),
            RecordKind::Histograms => Step::Histograms(decode_histograms(payload)?),
            RecordKind::Metadata => {
                let (tenant, all) = payload::decode_metadata(payload)?;
                Step::Metadata(tenant, all)
            }
            RecordKind::Exemplars => Step::Exemplars(payload::decode_exemplars(payload)?),
            RecordKind::CheckpointSeries => Step::CheckpointSeries(payload.to_vec()),
            RecordKind::CheckpointEnds => {
                let (tenant, ends) = decode_ends(payload)?;
                Step::Ends(tenant, ends)
            }
            RecordKind::CheckpointSummary => Step::Nothing,
            RecordKind::OutOfOrder => Step::OutOfOrder(decode_ooo(payload)?),
            RecordKind::Tombstones => match Deletion::decode(payload)? {
                note if note.selectors.is_empty() => Step::LateNote(note.tenant, note.range),
                deletion => Step::Delete(deletion),
            },
        })
    }
}

/// The number of consecutive series whose values share a page.
const PAGE: usize = 64;

/// The bit pattern of each series' previous value, or 0. Decoding needs it even for series that the replay does not
/// load.
#[derive(Default)]
struct Values {
    pages: HashMap<u64, Box<[u64; PAGE]>, foldhash::fast::FixedState>,
}

impl Bases for Values {
    fn of(&mut self, first: u64, count: usize) -> &mut [u64] {
        let page = self
            .pages
            .entry(first / PAGE as u64)
            .or_insert_with(|| Box::new([0; PAGE]));
        let begin = first as usize % PAGE;
        &mut page[begin..PAGE.min(begin.saturating_add(count))]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoder_returns_previous_values_of_consecutive_series_up_to_the_page_end() {
        let mut decoder = Decoder::default();
        let values = &mut decoder.values;
        for number in (10..20).chain([1 << 40]).chain(20..70) {
            assert_eq!(std::mem::replace(&mut values.of(number, 9)[0], number * 7), 0);
        }
        let expected: Vec<u64> = (12..PAGE as u64).map(|number| number * 7).collect();
        assert_eq!(values.of(12, 100), expected, "until the page ends");
        assert_eq!(*values.of(12, 3), expected[..3]);
        assert_eq!(values.of(1 << 40, 2), [7 << 40, 0]);
        assert_eq!(values.of(69, 2), [69 * 7, 0]);
        assert_eq!(values.of(u64::MAX, 2), [0]);
        decoder.begin_epoch();
        assert_eq!(decoder.values.of(12, 8), [0; 8]);
    }
}
