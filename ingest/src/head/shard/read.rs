//! What a question reads of a series: the chunks that reach into its time, and no others.

use super::Shard;
use crate::head::{
    chunk::Hashed,
    sealed::{ChunkInfo, Sealed},
};
use bytes::Bytes;
use model::{
    cpu::prefetch::prefetch,
    select::{Chunk, Contents},
    time::{TimeRange, Timestamp},
};
use std::collections::HashSet;
use storage::chunk::{Chunks, digest};

impl Shard {
    /// Appends the bytes of the open chunk, if there is one that reaches into `range`.
    pub(crate) fn copy_open_in(&self, place: usize, range: TimeRange, out: &mut Vec<u8>) {
        if self.open_in(place, range).is_some() {
            self.copy_open(place, out);
        }
    }

    /// The open chunk of a series if it reaches into `range`.
    fn open_in(&self, place: usize, range: TimeRange) -> Option<ChunkInfo> {
        let reaches = |info: &ChunkInfo| range.overlaps(TimeRange::new(info.min_time, info.max_time));
        self.open_chunk(place).filter(reaches)
    }

    /// The newest sample of the series when that is a float of its open chunk and lies in `range`.
    #[inline]
    pub(crate) fn newest_float(&self, place: usize, range: TimeRange) -> Option<(Timestamp, f64)> {
        let hot = &self.hot[place];
        let known = hot.flags == 0 && hot.open_count() > 0 && range.contains(hot.last_at);
        known.then(|| (hot.last_at, f64::from_bits(hot.last_bits)))
    }

    /// The part of `range` in which the newest of its samples is, if there are any. Every chunk has a sample where it begins.
    pub(crate) fn newest_part(&self, place: usize, range: TimeRange) -> TimeRange {
        let open = self.open_chunk(place).map(|open| open.min_time);
        let begins = self.cold[place].sealed.iter().map(|chunk| chunk.min_time).chain(open);
        let last = begins.take_while(|begin| *begin <= range.max).last();
        TimeRange::new(last.map_or(range.min, |last| last.max(range.min)), range.max)
    }

    /// The complete chunks of a series that reach into `range`. They ascend, so those behind it are not looked at.
    fn sealed_in(&self, place: usize, range: TimeRange) -> impl Iterator<Item = &Sealed> + Clone {
        let begun = self.cold[place]
            .sealed
            .iter()
            .take_while(move |chunk| chunk.min_time <= range.max);
        begun.filter(move |chunk| chunk.reaches(range))
    }

    /// Has fetched what tells which chunks of a series reach into `range`, and the open one if it does.
    pub(crate) fn prefetch_in(&self, place: usize, range: TimeRange) {
        let cold = &self.cold[place];
        cold.sealed.first().inspect(|sealed| prefetch(*sealed));
        if self.open_in(place, range).is_some() {
            self.hot[place].prefetch_open(&self.blocks, cold.first_block);
        }
    }

    /// Whether any complete chunks lie in files.
    pub(crate) fn has_spilled(&self) -> bool {
        self.sealed.in_files().next().is_some()
    }

    /// Has fetched what [`Self::copy_chunks`] will read of files.
    pub(crate) fn prefetch_spilled(&self, place: usize, range: TimeRange) {
        self.sealed_in(place, range)
            .for_each(|chunk| self.sealed.prefetch_in_file(chunk));
    }

    /// Prefetches the state of a series and the list of its sealed chunks.
    pub(crate) fn prefetch_list(&self, place: usize) {
        self.prefetch_hot(place);
        self.hashed.get(place).inspect(|hashed| prefetch(*hashed));
        let first = self.cold.get(place).and_then(|cold| cold.sealed.first());
        first.inspect(|sealed| prefetch(*sealed));
    }

    /// Prefetches the checksums and words that [`Self::contents`] will read.
    pub(crate) fn prefetch_sums(&self, place: usize, range: TimeRange) {
        if self.open_in(place, range).is_some() {
            let hashed = self.hashed.get(place).copied().unwrap_or_default();
            self.hot[place].prefetch_unhashed(&self.blocks, self.cold[place].first_block, &hashed);
        }
        self.sealed_in(place, range)
            .for_each(|chunk| self.sealed.prefetch(chunk));
    }

    /// The contents of what [`Self::copy_chunks`] gives. Only histograms and late samples are copied for that.
    pub(crate) fn contents(&mut self, place: usize, range: TimeRange, key: u64) -> Contents {
        let (hot, mut contents) = (&self.hot[place], Contents::default());
        if hot.flags != 0 || self.late.has_samples(place, range) {
            let (mut open, mut chunks) = (Vec::new(), Chunks::new());
            self.copy_open_in(place, range, &mut open);
            self.copy_chunks(place, range, open.into(), &mut chunks);
            chunks
                .iter()
                .for_each(|chunk| contents.add(digest::of_chunk(chunk, key)));
            return contents;
        }
        for chunk in self.sealed_in(place, range) {
            contents.add(chunk.outline(&self.sealed).contents(key));
        }
        if self.open_in(place, range).is_some() {
            if self.hashed.len() <= place {
                self.hashed.resize(self.hot.len(), Hashed::default());
            }
            let outline = hot.outline(&self.blocks, self.cold[place].first_block, &mut self.hashed[place]);
            contents.add(outline.contents(key));
        }
        contents
    }

    /// Whether the series has a sample in `range`, as far as its chunks tell.
    pub(crate) fn has_samples(&self, place: usize, range: TimeRange) -> bool {
        self.open_in(place, range).is_some()
            || self.sealed_in(place, range).next().is_some()
            || self.late.has_samples(place, range)
    }

    /// Appends the chunks of a series that reach into `range`: those in order ascending, then the late ones. `open` is what
    /// [`Self::copy_open_in`] gave.
    pub(crate) fn copy_chunks(&self, place: usize, range: TimeRange, open: Bytes, out: &mut Chunks) {
        let (sealed, info) = (self.sealed_in(place, range), self.open_in(place, range));
        // No room for the others: a question about one moment needs one of dozens.
        out.reserve_exact(sealed.clone().count() + usize::from(info.is_some()));
        sealed.for_each(|sealed| out.push(sealed.chunk(&self.sealed)));
        if let Some(info) = info {
            out.push(Chunk {
                min_time: info.min_time,
                max_time: info.max_time,
                encoding: info.encoding,
                data: open,
            });
        }
        self.late.copy_chunks(place, range, &HashSet::new(), &self.sealed, out);
    }

    /// All chunks of a series.
    #[cfg(test)]
    pub(crate) fn all_chunks(&self, place: usize) -> Chunks {
        let (mut open, mut chunks) = (Vec::new(), Chunks::new());
        self.copy_open_in(place, TimeRange::ALL, &mut open);
        self.copy_chunks(place, TimeRange::ALL, open.into(), &mut chunks);
        chunks
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::chunk::Hot;
    use std::sync::Arc;

    #[test]
    fn earlier_scans_change_no_digest() {
        // One shard is scanned at every sample, one at times, and each of the others once, over several chunks.
        let filled = |count: i64, scan_every: i64| {
            let mut shard = Shard::counting(Arc::default());
            shard.insert(0, Hot::new(1, 0));
            for step in 1..=count {
                shard.append_float(0, step * 15_000, (step as f64 / 7.0).to_bits());
                if step % scan_every == 0 {
                    shard.contents(0, TimeRange::ALL, step as u64);
                }
            }
            shard.contents(0, TimeRange::ALL, 7)
        };
        for count in 1..300 {
            assert_eq!(
                [filled(count, 1), filled(count, 37)],
                [filled(count, i64::MAX); 2],
                "{count}"
            );
        }
    }

    #[test]
    fn one_moment_costs_one_chunk_and_no_room_for_others() {
        let mut shard = Shard::counting(Arc::default());
        shard.insert(0, Hot::new(1, 0));
        for second in 0..2000 {
            shard.append_float(0, second * 1000, 0);
        }
        assert!(shard.all_chunks(0).len() > 10);
        for at in (0..2_000_000).step_by(500) {
            let range = shard.newest_part(0, TimeRange::new(at - 300_000, at));
            let mut chunks = Chunks::new();
            shard.copy_chunks(0, range, Bytes::new(), &mut chunks);
            assert!(chunks.len() == 1 && !chunks.spilled(), "at {at}");
            assert!((chunks[0].min_time..=chunks[0].max_time).contains(&(at / 1000 * 1000)));
        }
    }
}
