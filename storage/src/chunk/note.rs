//! Notes in which the compactor records the downsampling windows that it combined in an aggregate chunk.
//!
//! The note follows the last sample of the count aggregate, where decoders ignore it, so it survives StoreAPI and
//! Thanos. It consists of entries (a kind byte and two big-endian times), their number, and [`NOTE_MAGIC`].

use super::{
    aggregate::{self, Aggregate, ENCODING_AGGREGATE, NOTE_ENTRY_BYTES, NOTE_MAGIC, RESOLUTION_5M, split_note},
    windows::{resolution_of, window_of},
};
use model::{
    select::Chunk,
    time::{TimeRange, Timestamp},
};

/// Maximum entries of one kind in a chunk. Further ones are merged into the last.
const ENTRIES_MAX: usize = 16;

const ADDED: u8 = 0;
const UNCERTAIN: u8 = 1;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Note {
    /// The time range, from first to last sample, of each run of backfilled samples that was added to existing windows.
    pub(crate) added: Vec<TimeRange>,
    /// The windows whose count and sum may be wrong.
    pub(crate) uncertain: Vec<TimeRange>,
}

impl Note {
    /// Reads the notes of all aggregate chunks in `chunks` and combines them into one.
    pub(crate) fn of<'a>(chunks: impl IntoIterator<Item = &'a Chunk>) -> Self {
        let mut note = Self::default();
        for chunk in chunks.into_iter().filter(|chunk| chunk.encoding == ENCODING_AGGREGATE) {
            let Ok(Some((_, counts))) = aggregate::find(&chunk.data, Aggregate::Count) else {
                continue;
            };
            for [kind, times @ ..] in split_note(counts).1.as_chunks::<NOTE_ENTRY_BYTES>().0 {
                let times = times.as_chunks().0;
                let span = TimeRange::new(i64::from_be_bytes(times[0]), i64::from_be_bytes(times[1]));
                match *kind {
                    ADDED => note.added.push(span),
                    UNCERTAIN => note.uncertain.push(span),
                    _ => {}
                }
            }
        }
        note
    }

    /// Returns the times at which backfill is known to have had a sample. Times on a downsampling window's boundary are
    /// left out, because they may be placeholders for an unknown time.
    pub(crate) fn sample_times(&self) -> impl Iterator<Item = Timestamp> {
        let is_inside = |at: &Timestamp| {
            let window = window_of(*at, RESOLUTION_5M);
            window.min < *at && *at < window.max
        };
        let ends = self.added.iter().flat_map(|span| [span.min, span.max]);
        ends.filter(is_inside)
    }

    /// Replaces the note of each aggregate chunk with the entries that overlap the chunk's time range.
    pub(crate) fn attach(&self, chunks: &mut [Chunk]) {
        if self.added.is_empty() && self.uncertain.is_empty() {
            return;
        }
        for chunk in chunks.iter_mut().filter(|chunk| chunk.encoding == ENCODING_AGGREGATE) {
            let own = TimeRange::new(window_of(chunk.min_time, resolution_of(chunk)).min, chunk.max_time);
            let entries = [(ADDED, &self.added), (UNCERTAIN, &self.uncertain)];
            let entries = entries.map(|(kind, spans)| encode(kind, spans, own)).concat();
            let mut parts = Aggregate::ALL.map(|part| aggregate::find(&chunk.data, part).ok().flatten());
            let Some((encoding, counts)) = parts[0].filter(|_| !entries.is_empty()) else {
                continue;
            };
            let number = [(entries.len() / NOTE_ENTRY_BYTES) as u8];
            let counts = [split_note(counts).0, &entries, &number, NOTE_MAGIC].concat();
            parts[0] = Some((encoding, &counts));
            *chunk = aggregate::encode(TimeRange::new(chunk.min_time, chunk.max_time), parts);
        }
    }
}

/// Encodes the `spans` that overlap `range` as note entries.
fn encode(kind: u8, spans: &[TimeRange], range: TimeRange) -> Vec<u8> {
    let spans = spans.iter().filter(|span| span.overlaps(range));
    let mut spans = Vec::from_iter(spans.map(|span| (span.min, span.max)));
    spans.sort_unstable();
    spans.dedup();
    if let Some(end) = spans.iter().skip(ENTRIES_MAX - 1).map(|(_, max)| *max).max() {
        spans.truncate(ENTRIES_MAX);
        spans[ENTRIES_MAX - 1].1 = end;
    }
    let entry = |(min, max): &(i64, i64)| [&[kind][..], &min.to_be_bytes(), &max.to_be_bytes()].concat();
    spans.iter().flat_map(entry).collect()
}
