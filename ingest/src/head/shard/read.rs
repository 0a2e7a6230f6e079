//! Reads the chunks of a series that overlap a query's time range.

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
    /// Appends the bytes of the open chunk if it overlaps `range`.
    pub(crate) fn copy_open_in(&self, row: usize, range: TimeRange, out: &mut Vec<u8>) {
        if self.open_in(row, range).is_some() {
            self.copy_open(row, out);
        }
    }

    /// Returns the series' open chunk if it overlaps `range`.
    fn open_in(&self, row: usize, range: TimeRange) -> Option<ChunkInfo> {
        let overlaps = |info: &ChunkInfo| range.overlaps(TimeRange::new(info.min_time, info.max_time));
        self.open_chunk(row).filter(overlaps)
    }

    /// Returns the series' newest sample if it is a float in the open chunk and lies in `range`.
    #[inline]
    pub(crate) fn newest_float(&self, row: usize, range: TimeRange) -> Option<(Timestamp, f64)> {
        let hot = &self.hot[row];
        let known = hot.flags == 0 && hot.open_count() > 0 && range.contains(hot.last_at);
        known.then(|| (hot.last_at, f64::from_bits(hot.last_bits)))
    }

    /// Raises the start of `range` to the start of the series' last chunk that begins within it. Every chunk starts
    /// with a sample, so the result still contains the series' newest sample in `range`.
    pub(crate) fn newest_part(&self, row: usize, range: TimeRange) -> TimeRange {
        let open = self.open_chunk(row).map(|open| open.min_time);
        let begins = self.cold[row].sealed.iter().map(|chunk| chunk.min_time).chain(open);
        let last = begins.take_while(|begin| *begin <= range.max).last();
        TimeRange::new(last.map_or(range.min, |last| last.max(range.min)), range.max)
    }

    /// Returns the series' sealed chunks that overlap `range`. They are sorted, so the scan stops after the range.
    fn sealed_in(&self, row: usize, range: TimeRange) -> impl Iterator<Item = &Sealed> + Clone {
        let begun = self.cold[row]
            .sealed
            .iter()
            .take_while(move |chunk| chunk.min_time <= range.max);
        begun.filter(move |chunk| chunk.overlaps(range))
    }

    /// Prefetches a series' list of sealed chunks, and its open chunk if that overlaps `range`.
    pub(crate) fn prefetch_in(&self, row: usize, range: TimeRange) {
        let cold = &self.cold[row];
        cold.sealed.first().inspect(|sealed| prefetch(*sealed));
        if self.open_in(row, range).is_some() {
            self.hot[row].prefetch_open(&self.blocks, cold.first_block);
        }
    }

    /// Returns whether any sealed chunks are in files.
    pub(crate) fn has_spilled(&self) -> bool {
        self.sealed.in_files().next().is_some()
    }

    /// Prefetches the spilled chunks that [`Self::copy_chunks`] will read.
    pub(crate) fn prefetch_spilled(&self, row: usize, range: TimeRange) {
        self.sealed_in(row, range)
            .for_each(|chunk| self.sealed.prefetch_in_file(chunk));
    }

    /// Prefetches the state of a series and the list of its sealed chunks.
    pub(crate) fn prefetch_list(&self, row: usize) {
        self.prefetch_hot(row);
        self.hashed.get(row).inspect(|hashed| prefetch(*hashed));
        let first = self.cold.get(row).and_then(|cold| cold.sealed.first());
        first.inspect(|sealed| prefetch(*sealed));
    }

    /// Prefetches the checksums and the not yet hashed chunk data that [`Self::contents`] will read.
    pub(crate) fn prefetch_sums(&self, row: usize, range: TimeRange) {
        if self.open_in(row, range).is_some() {
            let hashed = self.hashed.get(row).copied().unwrap_or_default();
            self.hot[row].prefetch_unhashed(&self.blocks, self.cold[row].first_block, &hashed);
        }
        self.sealed_in(row, range).for_each(|chunk| self.sealed.prefetch(chunk));
    }

    /// Returns the digest of the chunks that [`Self::copy_chunks`] gives. Copies them only for series with histograms,
    /// start timestamps or out-of-order samples.
    pub(crate) fn contents(&mut self, row: usize, range: TimeRange, key: u64) -> Contents {
        let (hot, mut contents) = (&self.hot[row], Contents::default());
        if hot.flags != 0 || self.ooo.has_samples(row, range) {
            let (mut open, mut chunks) = (Vec::new(), Chunks::new());
            self.copy_open_in(row, range, &mut open);
            self.copy_chunks(row, range, open.into(), &mut chunks);
            chunks
                .iter()
                .for_each(|chunk| contents.add(digest::of_chunk(chunk, key)));
            return contents;
        }
        for chunk in self.sealed_in(row, range) {
            contents.add(chunk.outline(&self.sealed).contents(key));
        }
        if self.open_in(row, range).is_some() {
            if self.hashed.len() <= row {
                self.hashed.resize(self.hot.len(), Hashed::default());
            }
            let outline = hot.outline(&self.blocks, self.cold[row].first_block, &mut self.hashed[row]);
            contents.add(outline.contents(key));
        }
        contents
    }

    /// Returns whether any of the series' chunks or buffered samples overlap `range`.
    pub(crate) fn has_samples(&self, row: usize, range: TimeRange) -> bool {
        self.open_in(row, range).is_some()
            || self.sealed_in(row, range).next().is_some()
            || self.ooo.has_samples(row, range)
    }

    /// Returns whether the series certainly has no sample at `at` or later.
    #[inline]
    pub(crate) fn ends_before(&self, row: usize, at: Timestamp) -> bool {
        self.hot.get(row).is_some_and(|hot| hot.last_at < at) && !self.ooo.has_any(row)
    }

    /// Appends the series' chunks that overlap `range`: the in-order ones ascending, then the out-of-order ones. `open`
    /// is the output of [`Self::copy_open_in`].
    pub(crate) fn copy_chunks(&self, row: usize, range: TimeRange, open: Bytes, out: &mut Chunks) {
        let (sealed, info) = (self.sealed_in(row, range), self.open_in(row, range));
        // Reserve only for the overlapping chunks: an instant query needs one out of dozens.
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
        self.ooo.copy_chunks(row, range, &HashSet::new(), &self.sealed, out);
    }

    /// Returns all chunks of a series.
    #[cfg(test)]
    pub(crate) fn all_chunks(&self, row: usize) -> Chunks {
        let (mut open, mut chunks) = (Vec::new(), Chunks::new());
        self.copy_open_in(row, TimeRange::ALL, &mut open);
        self.copy_chunks(row, TimeRange::ALL, open.into(), &mut chunks);
        chunks
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::chunk::Hot;
    use std::sync::Arc;

    #[test]
    fn series_digest_is_the_same_however_often_it_was_computed_before() {
        // Compare the digests of shards that computed one after every sample, after every 37th, and only at the end.
        // The samples span several chunks.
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
    fn instant_read_copies_one_chunk_without_heap_allocation() {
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
