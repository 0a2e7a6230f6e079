//! Memory for the bits of open chunks, as chains of small blocks.

use model::cpu::prefetch::prefetch;

/// Sentinel for "no block".
pub(super) const NO_BLOCK: u32 = u32::MAX;

pub(super) const WORDS_PER_BLOCK: usize = 8;

/// Blocks per page. At 64 bytes each, a page has a size that allocators handle well.
const BLOCKS_PER_PAGE: usize = 256;

pub(super) type Block = [u64; WORDS_PER_BLOCK];

/// A pool of eight-word blocks for the open chunks of a shard.
///
/// Blocks live in pages that never move. A single vector would be copied whenever it grows, and since all shards grow
/// at the same rate, the freed buffers would never be reused: a third of the memory for a million series.
#[derive(Debug, Default)]
pub(crate) struct Blocks {
    pages: Vec<Box<[Block; BLOCKS_PER_PAGE]>>,
    /// The successor of each block, in its chunk or in the free list.
    pub(super) next: Vec<u32>,
    free: u32,
    pub(super) free_count: u32,
}

impl Blocks {
    pub(crate) fn new() -> Self {
        Self {
            pages: Vec::new(),
            next: Vec::new(),
            free: NO_BLOCK,
            free_count: 0,
        }
    }

    #[inline(always)]
    pub(super) fn block(&self, block: u32) -> &Block {
        &self.pages[block as usize / BLOCKS_PER_PAGE][block as usize % BLOCKS_PER_PAGE]
    }

    #[inline(always)]
    pub(super) fn block_mut(&mut self, block: u32) -> &mut Block {
        &mut self.pages[block as usize / BLOCKS_PER_PAGE][block as usize % BLOCKS_PER_PAGE]
    }

    /// Prefetches a block, if it exists.
    #[inline(always)]
    pub(super) fn prefetch(&self, block: u32) {
        if let Some(page) = self.pages.get(block as usize / BLOCKS_PER_PAGE) {
            prefetch(&page[block as usize % BLOCKS_PER_PAGE]);
        }
    }

    /// Allocates a block without a successor.
    #[inline]
    pub(super) fn take(&mut self) -> u32 {
        let block = self.free;
        if block != NO_BLOCK {
            self.free = std::mem::replace(&mut self.next[block as usize], NO_BLOCK);
            self.free_count -= 1;
            return block;
        }
        if self.next.len() == self.pages.len() * BLOCKS_PER_PAGE {
            self.pages.push(Box::new([[0; WORDS_PER_BLOCK]; BLOCKS_PER_PAGE]));
            self.next.reserve_exact(BLOCKS_PER_PAGE);
        }
        self.next.push(NO_BLOCK);
        self.next.len() as u32 - 1
    }

    /// Allocates a block and links it after `last`.
    #[inline]
    pub(super) fn chain(&mut self, last: u32) -> u32 {
        let block = self.take();
        self.next[last as usize] = block;
        block
    }

    pub(super) fn free_chain(&mut self, first: u32, last: u32) {
        let mut count = 1;
        let mut block = first;
        while block != last {
            block = self.next[block as usize];
            count += 1;
        }
        self.next[last as usize] = self.free;
        self.free = first;
        self.free_count += count;
    }

    /// Returns the allocated bytes.
    pub(crate) fn memory(&self) -> usize {
        self.pages.len() * size_of::<[Block; BLOCKS_PER_PAGE]>() + self.next.capacity() * 4
    }

    /// The bytes of the blocks that chunks use.
    pub(crate) fn used_bytes(&self) -> usize {
        (self.next.len() - self.free_count as usize) * size_of::<Block>()
    }

    /// Frees all pages if no block is in use.
    pub(crate) fn shrink(&mut self) {
        if self.free_count as usize == self.next.len() {
            *self = Self::new();
        }
    }
}
