//! Keeps the working memory of a cut within the budget.
//!
//! Writing a block takes several copies of its label texts, which can exceed the memory of the head. If that does not
//! fit, a window is written as several blocks with different series. A compactor merges them.

use crate::{head::Head, maintenance::symbol_order::Ranks};
use model::memory::{Budget, Charge, Consumer, Demand};
use roaring::RoaringBitmap;
use std::sync::Arc;

/// The bytes that writing a block needs per series, per label and per distinct text.
const SERIES_BYTES: usize = 40;
const LABEL_BYTES: usize = 8;
const SYMBOL_BYTES: usize = 64;

/// Number of copies of each label text during a cut: in the symbol ranks, in the index writer, and in its offset table,
/// which grows by doubling.
const TEXT_COPIES: usize = 4;

/// Number of series or symbols read per acquisition of the index lock.
const STEP: usize = 256;

/// The working memory reserved for one round of cuts.
pub(crate) struct Workspace {
    /// The sort order of all symbols. `None` if writing the whole head as one block would exceed the budget.
    ranks: Option<Ranks>,
    /// The reservation in the memory budget. Its size is the most that writing one block may use.
    charge: Charge,
}

impl Workspace {
    pub(crate) fn new(head: &Head, budget: &Arc<Budget>) -> Self {
        // A tenth of the budget is always available for cuts, because the budget's thresholds leave it free. Beyond
        // that, half of the free memory is left to queries.
        let room = (budget.available(Demand::LargeRead) / 2).max(budget.limit() / 10);
        let needed = match budget.limit() {
            usize::MAX => 0,
            _ => bytes_for_all(head),
        };
        let charge = budget.charge(Consumer::Backfill);
        charge.grow(needed.min(room));
        Self {
            ranks: (needed <= room).then(|| Ranks::new(head)),
            charge,
        }
    }

    /// Returns the ascending positions at which `slots` must be split into separate blocks, so that writing each fits
    /// the reserved memory.
    pub(super) fn divisions(&self, head: &Head, slots: &[u32]) -> Vec<usize> {
        let (mut divisions, mut seen, mut bytes) = (Vec::new(), RoaringBitmap::new(), 0);
        if self.ranks.is_some() {
            return divisions;
        }
        for (number, step) in slots.chunks(STEP).enumerate() {
            let index = head.index.read();
            for (offset, slot) in step.iter().enumerate() {
                if bytes > self.charge.bytes() {
                    divisions.push(number * STEP + offset);
                    (seen, bytes) = (RoaringBitmap::new(), 0);
                }
                bytes += SERIES_BYTES;
                for (name, value) in index.pairs(*slot) {
                    let new = [name, value].into_iter().filter(|symbol| seen.insert(*symbol));
                    bytes += LABEL_BYTES + new.map(|symbol| text_bytes(index.text(symbol))).sum::<usize>();
                }
            }
        }
        divisions
    }

    /// Runs `work` with a sort order of symbols that includes all symbols of the series in `slots`.
    pub(super) fn with_ranks<T>(&mut self, head: &Head, slots: &[u32], work: impl FnOnce(&mut Ranks) -> T) -> T {
        match &mut self.ranks {
            Some(ranks) => work(ranks),
            None => work(&mut Ranks::of_series(head, slots)),
        }
    }
}

fn text_bytes(text: &str) -> usize {
    SYMBOL_BYTES + TEXT_COPIES * text.len()
}

/// Estimates the memory for writing a block of all series. Labels are counted on a sample of the series.
fn bytes_for_all(head: &Head) -> usize {
    let symbols = head.index.read().symbol_bound();
    let (slots, mut bytes) = ((head.shards().len() * super::SHARD_SLOTS) as u32, 0);
    for begin in (0..symbols).step_by(STEP) {
        let (index, end) = (head.index.read(), symbols.min(begin + STEP as u32));
        bytes += (begin..end).map(|symbol| text_bytes(index.text(symbol))).sum::<usize>();
    }
    for slot in (0..slots).step_by(STEP) {
        bytes += STEP * LABEL_BYTES * head.index.read().pairs(slot).count();
    }
    bytes + SERIES_BYTES * head.index.read().len()
}
