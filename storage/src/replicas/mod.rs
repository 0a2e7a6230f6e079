//! Merges the HA replicas of a series into one series. Queries, downsampled data and the compactor all use this.
//!
//! `choice` keeps the first replica's samples and fills its gaps from the others. `writer` copies the chosen
//! samples, and continues a counter across each switch of replica by the step that `handover` finds. A decision
//! reads at most [`MARGIN_MS`] on each side, so the result does not depend on the range of a read.

mod replica;
mod choice;
mod handover;
mod writer;
mod even;
mod thin;
#[cfg(test)]
mod tests;

pub(crate) use choice::Run;
pub(crate) use thin::unread;

use crate::chunk::encode_samples;
use choice::Choice;
use model::{
    quota::{self, Hold, Lease},
    sample::SampleBuffer,
    select::{Chunk, PieceReader, Reading, Samples, SelectResult},
    time::{TimeRange, Timestamp},
};
use replica::Replica;
use std::sync::Arc;
use writer::Writer;

/// How far before and after a sample the merge looks to decide on it.
pub const MARGIN_MS: i64 = 10 * 60_000;

/// A longer read is merged in pieces of [`PIECE_CHUNKS`] chunks.
const PIECE_MS: i64 = 6 * 3_600_000;
const PIECE_CHUNKS: usize = 256;

/// Decoded samples below this size are not charged, because all threads of a query contend for its lease.
const UNCHARGED_BYTES: usize = 64 << 10;

/// The merged samples of a series.
pub struct Merged {
    replicas: Vec<Box<dyn Samples>>,
    reading: Reading,
    /// The time range of the request, without its margin.
    range: TimeRange,
    lease: Option<Arc<Lease>>,
}

impl Merged {
    /// Merges `replicas`, which are in order of preference and have their samples in `range` and a margin around it.
    pub fn of(mut replicas: Vec<Box<dyn Samples>>, reading: Reading, range: TimeRange) -> Box<dyn Samples> {
        match replicas.len() {
            1 => replicas.remove(0),
            _ => Box::new(Self {
                replicas,
                reading,
                range,
                lease: quota::current(),
            }),
        }
    }

    /// Returns the times at which the pieces of `span` end.
    fn piece_ends(&self, span: TimeRange) -> SelectResult<Vec<Timestamp>> {
        let mut ends = Vec::new();
        if span.max.saturating_sub(span.min) > PIECE_MS {
            self.for_each_stored_chunk(&mut |chunk| ends.push(chunk.max_time))?;
            ends.retain(|end| (span.min..span.max).contains(end));
            ends.sort_unstable();
            ends = ends
                .chunks_exact(PIECE_CHUNKS)
                .map(|ends| ends[PIECE_CHUNKS - 1])
                .collect();
            ends.dedup();
        }
        ends.push(span.max);
        Ok(ends)
    }

    /// Decodes the first replica in `around`, and the others where it may have a gap in `span`.
    fn decode(&self, span: TimeRange, around: TimeRange, hold: &mut Option<Hold>) -> SelectResult<Vec<Replica>> {
        let (mut decoded, mut bytes) = (Vec::with_capacity(self.replicas.len()), 0);
        let mut wanted = Some(around);
        for samples in &self.replicas {
            let Some(range) = wanted else { break };
            let mut buffer = SampleBuffer::default();
            samples.read(range, &mut buffer)?;
            let replica = Replica::new(buffer);
            bytes += replica.bytes();
            if let Some(lease) = self.lease.as_ref().filter(|_| bytes > UNCHARGED_BYTES) {
                hold.get_or_insert_with(|| Hold::on(lease)).set(bytes)?;
            }
            if decoded.is_empty() {
                wanted = choice::doubtful(&replica, span).map(|gaps| gaps.widened(MARGIN_MS).intersect(around));
            }
            decoded.push(replica);
        }
        Ok(decoded)
    }

    /// Returns a function that merges `range` up to each given time, and appends the samples in `kept`.
    fn piece_reader(
        &self,
        range: TimeRange,
        kept: TimeRange,
    ) -> impl FnMut(Timestamp, &mut SampleBuffer) -> SelectResult<()> {
        // The switches just outside the range show whether the series continues beyond its ends.
        let (span, around) = (range.widened(MARGIN_MS / 2), range.widened(MARGIN_MS));
        let (mut writer, mut from, mut hold) = (Writer::new(self.reading, MARGIN_MS, kept), span.min, None);
        let now = (self.reading == Reading::ExportedCounter).then_some(range.max);
        move |until, out| {
            let end = if until < range.max { until } else { span.max };
            // A third replica fills the gaps that the second has left, so the choice next to the piece matters too.
            let piece = TimeRange::new(writer.last_time().unwrap_or(from), end);
            let needed = piece.widened(MARGIN_MS / 2).intersect(span);
            let replicas = self.decode(needed, needed.widened(MARGIN_MS).intersect(around), &mut hold)?;
            writer.write(
                &replicas,
                &Choice::of(&replicas, needed, now),
                TimeRange::new(from, end),
                out,
            );
            from = end.saturating_add(1);
            Ok(())
        }
    }

    fn write(&self, range: TimeRange, kept: TimeRange, out: &mut SampleBuffer) -> SelectResult<()> {
        let mut read = self.piece_reader(range, kept);
        self.piece_ends(range)?.into_iter().try_for_each(|end| read(end, out))
    }
}

impl Samples for Merged {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> SelectResult<()> {
        if self.reading != Reading::ExportedCounter {
            return self.write(range, range, buffer);
        }
        let mut uneven = SampleBuffer::default();
        self.write(range, TimeRange::ALL, &mut uneven)?;
        even::space_evenly(&Replica::new(uneven), range, buffer);
        Ok(())
    }

    fn pieces(&self, range: TimeRange) -> Option<PieceReader<'_>> {
        (self.reading != Reading::ExportedCounter).then(|| Box::new(self.piece_reader(range, range)) as _)
    }

    fn for_each_size(&self, visit: &mut dyn FnMut(TimeRange, usize)) {
        self.replicas.iter().for_each(|replica| replica.for_each_size(visit));
    }

    fn chunks(&self) -> SelectResult<Vec<Chunk>> {
        let mut samples = SampleBuffer::default();
        self.read(self.range, &mut samples)?;
        Ok(encode_samples(&samples))
    }

    fn for_each_stored_chunk(&self, visit: &mut dyn FnMut(&Chunk)) -> SelectResult<()> {
        (self.replicas.iter()).try_for_each(|replica| replica.for_each_stored_chunk(visit))
    }

    fn prefetch(&self) {
        self.replicas.iter().take(1).for_each(|first| first.prefetch());
    }

    fn held_bytes(&self) -> usize {
        self.replicas.iter().map(|replica| replica.held_bytes()).sum()
    }
}

/// Merges the replicas of a counter that has downsampled windows, and appends the result in `range` to `out`. In each
/// of the ascending `assigned` runs, the counts of the windows have already decided on a replica.
pub(crate) fn merge_downsampled(
    replicas: Vec<SampleBuffer>,
    assigned: &[Run],
    range: TimeRange,
    out: &mut SampleBuffer,
) {
    let replicas = Vec::from_iter(replicas.into_iter().map(Replica::new));
    let mut choice = Choice::of(&replicas, range, None);
    choice.overlay(assigned);
    // Windows are further apart than the margin, so a handover may use all that were read.
    Writer::new(Reading::Counter, i64::MAX, range).write(&replicas, &choice, range, out);
}
