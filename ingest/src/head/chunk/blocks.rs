//! Memory for the bits of open chunks: small blocks that are chained.

use model::cpu::prefetch::prefetch;

/// A block that is not there.
pub(super) const NO_BLOCK: u32 = u32::MAX;

pub(super) const WORDS_PER_BLOCK: usize = 8;

/// Blocks of one page: with 64 bytes each, a page is as large as allocators like to hand out.
const BLOCKS_PER_PAGE: usize = 256;

pub(super) type Block = [u64; WORDS_PER_BLOCK];

/// Blocks of eight words that the open chunks of a shard are made of.
///
/// They lie in pages, and a page never moves. In one vector they would be copied each time that grows, and all shards grow at the same
/// pace: what they leave behind is of sizes that nobody asks for again, a third of the memory of a million series.
#[derive(Debug, Default)]
pub(crate) struct Blocks {
    pages: Vec<Box<[Block; BLOCKS_PER_PAGE]>>,
    /// The block behind each one, in its chunk or among the free ones.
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

    /// Has a block fetched, if there is one with this number.
    #[inline(always)]
    pub(super) fn prefetch(&self, block: u32) {
        if let Some(page) = self.pages.get(block as usize / BLOCKS_PER_PAGE) {
            prefetch(&page[block as usize % BLOCKS_PER_PAGE]);
        }
    }

    /// A block of its own.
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

    /// A block behind `last`.
    #[inline]
    pub(super) fn chain(&mut self, last: u32) -> u32 {
        let block = self.take();
        self.next[last as usize] = block;
        block
    }

    pub(super) fn give_back(&mut self, first: u32, last: u32) {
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

    /// Bytes of memory.
    pub(crate) fn memory(&self) -> usize {
        self.pages.len() * size_of::<[Block; BLOCKS_PER_PAGE]>() + self.next.capacity() * 4
    }

    /// The bytes of the blocks that chunks use.
    pub(crate) fn used_bytes(&self) -> usize {
        (self.next.len() - self.free_count as usize) * size_of::<Block>()
    }

    /// Gives memory back when nothing is in use any more.
    pub(crate) fn shrink(&mut self) {
        if self.free_count as usize == self.next.len() {
            *self = Self::new();
        }
    }
}
