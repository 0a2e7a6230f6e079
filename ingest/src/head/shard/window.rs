//! The operations on a shard that a cut needs. A window's chunks are marked with the id of a block and copied. They are
//! dropped once the block is safely stored, or unmarked if the cut failed.

use super::Shard;
use crate::head::chunk::FLAG_FREE;
use model::{
    cpu::prefetch::prefetch,
    time::{TimeRange, Timestamp},
};
use std::collections::HashSet;
use storage::block::SummedChunk;

/// The result of [`Shard::mark_window`].
#[derive(Debug)]
pub(crate) struct Marked {
    pub(crate) rows: Vec<usize>,
    /// The time range of the marked chunks; empty if there are none.
    pub(crate) range: TimeRange,
}

impl Shard {
    /// Marks the unmarked chunks in `[begin, end)` of the tenant's series at `rows` with `block`, sealing open chunks
    /// first. Returns the rows that had such chunks, and the chunks' time range.
    pub(crate) fn mark_window(
        &mut self,
        tenant: u32,
        rows: &[usize],
        (begin, end): (Timestamp, Timestamp),
        block: u32,
    ) -> Marked {
        let mut marked = Marked {
            rows: Vec::new(),
            range: TimeRange::new(i64::MAX, i64::MIN),
        };
        for &row in rows {
            let Some(hot) = self.hot.get(row) else { continue };
            if hot.tenant != tenant || hot.flags & FLAG_FREE != 0 {
                continue;
            }
            if self
                .open_chunk(row)
                .is_some_and(|open| open.min_time >= begin && open.min_time < end)
            {
                self.seal(row);
            }
            for sealed in &mut self.cold[row].sealed {
                if sealed.block == 0 && sealed.min_time >= begin && sealed.min_time < end {
                    sealed.block = block;
                    marked.range.min = marked.range.min.min(sealed.min_time);
                    marked.range.max = marked.range.max.max(sealed.max_time());
                    if marked.rows.last() != Some(&row) {
                        marked.rows.push(row);
                    }
                }
            }
            if let Some(ooo) = self.ooo.mark_window(row, (begin, end), block, &mut self.sealed) {
                marked.range.min = marked.range.min.min(ooo.min);
                marked.range.max = marked.range.max.max(ooo.max);
                if marked.rows.last() != Some(&row) {
                    marked.rows.push(row);
                }
            }
        }
        // Usually all open chunks were in this window. Free their memory, so that it is available for writing the
        // block.
        self.blocks.shrink();
        marked
    }

    /// Prefetches the sealed chunks of several series, one level of indirection at a time.
    pub(crate) fn prefetch_sealed(&self, rows: impl Iterator<Item = usize> + Clone) {
        for row in rows.clone() {
            self.cold.get(row).inspect(|cold| prefetch(*cold));
        }
        for row in rows.clone() {
            self.sealed(row).first().inspect(|sealed| prefetch(*sealed));
        }
        for sealed in rows.flat_map(|row| self.sealed(row)) {
            self.sealed.prefetch(sealed);
        }
    }

    /// Appends the series' chunks that are marked with `block`. Returns whether any are out-of-order chunks, which may
    /// overlap.
    pub(crate) fn marked_chunks(&self, row: usize, block: u32, out: &mut Vec<SummedChunk>) -> bool {
        let sealed = self.sealed(row).iter().filter(|sealed| sealed.block == block);
        out.extend(sealed.map(|sealed| sealed.summed(&self.sealed)));
        let in_order = out.len();
        self.ooo.marked_chunks(row, block, &self.sealed, out);
        out.len() > in_order
    }

    /// Reassigns the series' chunks from the block mark `block` to `to`. Mark 0 means that a chunk is in no block.
    pub(crate) fn remark_series(&mut self, row: usize, block: u32, to: u32) {
        let sealed = self.cold.get_mut(row).map(|cold| &mut cold.sealed);
        sealed
            .into_iter()
            .flatten()
            .filter(|sealed| sealed.block == block)
            .for_each(|sealed| sealed.block = to);
        self.ooo.remark(row, block, to);
    }

    /// Removes the marks of a block that was not written.
    pub(crate) fn unmark(&mut self, block: u32) {
        self.ooo.unmark(block);
        for cold in &mut self.cold {
            cold.sealed
                .iter_mut()
                .filter(|sealed| sealed.block == block)
                .for_each(|sealed| sealed.block = 0);
        }
    }

    /// Drops the chunks that are marked with one of `blocks`.
    pub(crate) fn forget(&mut self, blocks: &HashSet<u32>) {
        self.ooo.forget(blocks, &mut self.sealed);
        for row in 0..self.cold.len() {
            if !self.sealed(row).iter().any(|sealed| blocks.contains(&sealed.block)) {
                continue;
            }
            self.keep_beginning(row);
            let cold = &mut self.cold[row];
            for dropped in cold.sealed.iter().filter(|sealed| blocks.contains(&sealed.block)) {
                self.sealed.remove(dropped);
            }
            cold.sealed.retain(|sealed| !blocks.contains(&sealed.block));
            cold.sealed.shrink_to_fit();
        }
        self.blocks.shrink();
    }
}
