//! Keeps the working memory and the threads of a cut within the budget.
//!
//! Writing a block takes several copies of its label texts, which can exceed the memory of the head. If that does not
//! fit, a window is written as several blocks with different series. A compactor merges them.

use crate::{head::Head, lock::Mutex, maintenance::symbol_order::Ranks};
use model::memory::{Budget, Charge, Consumer, Demand};
use roaring::RoaringBitmap;
use std::{panic::resume_unwind, sync::Arc, thread};

/// The bytes that writing a block needs per series, per label and per distinct text.
const SERIES_BYTES: usize = 40;
const LABEL_BYTES: usize = 8;
const SYMBOL_BYTES: usize = 64;

/// Number of copies of each label text during a cut: in the symbol ranks, in the index writer, and in its offset table,
/// which grows by doubling.
const TEXT_COPIES: usize = 4;

/// Number of series or symbols read per acquisition of the index lock.
const STEP: usize = 256;

/// The buffers of one thread that writes a large block.
const THREAD_BYTES: usize = 24 << 20;

/// The minimum number of series that justifies a thread.
pub(super) const THREAD_SERIES: usize = 1 << 14;

/// The working memory reserved for one round of cuts.
pub(crate) struct Workspace {
    /// One entry for each thread that may run.
    threads: Vec<Thread>,
    /// The reservation in the memory budget. With one thread, its size is the most that writing one block may use.
    charge: Charge,
}

/// The state of one thread of a cut.
#[derive(Clone)]
pub(super) struct Thread {
    /// The sort order of all symbols. `None` if writing the whole head as one block would exceed the budget.
    ranks: Option<Ranks>,
}

impl Thread {
    /// Runs `work` with a sort order of symbols that includes all symbols of the series in `slots`.
    pub(super) fn with_ranks<T>(&mut self, head: &Head, slots: &[u32], work: impl FnOnce(&mut Ranks) -> T) -> T {
        match &mut self.ranks {
            Some(ranks) => work(ranks),
            None => work(&mut Ranks::of_series(head, slots)),
        }
    }
}

impl Workspace {
    pub(crate) fn new(head: &Head, budget: &Arc<Budget>) -> Self {
        // A tenth of the budget is always available for cuts, because the budget's thresholds leave it free. Beyond
        // that, half of the free memory is left to queries.
        let room = (budget.available(Demand::LargeRead) / 2).max(budget.limit() / 10);
        let (symbols, series) = match budget.limit() {
            usize::MAX => (0, 0),
            _ => bytes_for_all(head),
        };
        // Blocks that are written at the same time have different series, but may each have all symbols.
        let (needed, thread_bytes) = (symbols + series, symbols + THREAD_BYTES);
        let useful = rayon::current_num_threads().min(head.index.read().len() / THREAD_SERIES);
        let helpers = useful.saturating_sub(1).min(room.saturating_sub(needed) / thread_bytes);
        let charge = budget.charge(Consumer::Backfill);
        charge.grow(needed.min(room) + helpers * thread_bytes);
        let ranks = (needed <= room).then(|| Ranks::new(head));
        Self {
            threads: vec![Thread { ranks }; 1 + helpers],
            charge,
        }
    }

    /// Applies `work` to `items`, which have `series` series in all, and returns the results in order. The threads that
    /// help inherit the low priority of the calling one.
    pub(super) fn map<T: Send, R: Send>(
        &mut self,
        series: usize,
        items: Vec<T>,
        work: impl Fn(&mut Thread, T) -> R + Sync,
    ) -> Vec<R> {
        let useful = items.len().min(series / THREAD_SERIES).saturating_sub(1);
        let queue = Mutex::new(items.into_iter().enumerate());
        let drain = |state: &mut Thread| {
            let next = std::iter::from_fn(|| queue.lock().next());
            Vec::from_iter(next.map(|(position, item)| (position, work(state, item))))
        };
        let (own, others) = self.threads.split_at_mut(1);
        let mut results = thread::scope(|scope| {
            // If a thread cannot be started, the others do its work.
            let start = |state| thread::Builder::new().spawn_scoped(scope, || drain(state)).ok();
            let helpers = Vec::from_iter(others.iter_mut().take(useful).filter_map(start));
            let mut results = drain(&mut own[0]);
            for helper in helpers {
                results.extend(helper.join().unwrap_or_else(|panic| resume_unwind(panic)));
            }
            results
        });
        results.sort_unstable_by_key(|(position, _)| *position);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Returns the ascending positions at which `slots` must be split into separate blocks, so that writing each fits
    /// the reserved memory.
    pub(super) fn divisions(&self, head: &Head, slots: &[u32]) -> Vec<usize> {
        let (mut divisions, mut seen, mut bytes) = (Vec::new(), RoaringBitmap::new(), 0);
        if self.threads[0].ranks.is_some() {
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
}

fn text_bytes(text: &str) -> usize {
    SYMBOL_BYTES + TEXT_COPIES * text.len()
}

/// Estimates the memory for the symbols and for the series of a block of all series. Labels are counted on a sample.
fn bytes_for_all(head: &Head) -> (usize, usize) {
    let symbols = head.index.read().symbol_bound();
    let (slots, mut bytes) = ((head.shards().len() * super::SHARD_SLOTS) as u32, 0);
    for begin in (0..symbols).step_by(STEP) {
        let (index, end) = (head.index.read(), symbols.min(begin + STEP as u32));
        bytes += (begin..end).map(|symbol| text_bytes(index.text(symbol))).sum::<usize>();
    }
    let labels = |slot| STEP * LABEL_BYTES * head.index.read().pairs(slot).count();
    let labels: usize = (0..slots).step_by(STEP).map(labels).sum();
    (bytes, labels + SERIES_BYTES * head.index.read().len())
}
