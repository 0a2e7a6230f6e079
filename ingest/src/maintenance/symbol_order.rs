//! Ranks symbols by text, so that a cut sorts and writes series without building label sets.
//!
//! Symbols are copied and sorted once per round, in short steps under the index lock. A label is then two integers that
//! compare as its texts do, and the cost of a tenant's block depends only on that tenant's series.

use crate::head::Head;
use model::cpu::prefetch::prefetch_all;
use roaring::RoaringBitmap;
use std::sync::Arc;

/// Symbols copied, or series read, per lock acquisition. The labels of this many series fit the L1 cache and are
/// prefetched together.
const STEP: usize = 32;

/// Maximum series whose labels are gathered for sorting; larger sets are first partitioned by a label. Bounds memory to
/// a few MiB.
const GATHERED_MAX: usize = if cfg!(test) { 100 } else { 1 << 16 };

/// The placeholder rank of a symbol that was unused when ranks were assigned. Any series that uses such a symbol was
/// created later.
const NO_RANK: u32 = u32::MAX;

/// A snapshot of the head's symbols, ranked by text.
struct Symbols {
    texts: String,
    /// The end offset in `texts` of each symbol.
    ends: Vec<usize>,
    /// Symbols by rank.
    order: Vec<u32>,
    /// The rank of each symbol.
    ranks: Vec<u32>,
    /// The index's count of dropped series when the symbols were ranked. If it has changed since, symbols may have been
    /// reused.
    dropped: u64,
}

impl Symbols {
    fn text(&self, symbol: u32) -> &str {
        let begin = symbol.checked_sub(1).map_or(0, |before| self.ends[before as usize]);
        &self.texts[begin..self.ends[symbol as usize]]
    }
}

/// The ranked symbols, and their numbers in one block at a time. Clones share the ranks.
#[derive(Clone)]
pub(crate) struct Ranks {
    symbols: Arc<Symbols>,
    /// For each symbol, its 1-based number within the block being written, or 0 if that block does not use it. All
    /// entries are 0 between blocks.
    numbers: Vec<u32>,
}

/// The series selected for a block, to be visited in label order.
pub(crate) struct Chosen {
    /// The sort key of the first label and the slot of each series.
    keyed: Vec<(u64, u32)>,
    /// The total number of labels of these series.
    pub(crate) labels: usize,
    /// The ranks of the symbols that these series use, ascending. Only these symbols are written, so that a block does
    /// not expose another tenant's labels.
    used: Vec<u32>,
}

impl Chosen {
    /// Returns the number of series.
    pub(crate) fn len(&self) -> usize {
        self.keyed.len()
    }

    /// Returns the slots of the series.
    pub(crate) fn slots(&self) -> impl Iterator<Item = u32> {
        self.keyed.iter().map(|(_, slot)| *slot)
    }
}

impl Ranks {
    /// Ranks all current symbols.
    pub(crate) fn new(head: &Head) -> Self {
        Self::of_symbols(head, |_| true)
    }

    /// Ranks only the symbols of some series, which takes less memory.
    pub(crate) fn of_series(head: &Head, slots: &[u32]) -> Self {
        let mut used = RoaringBitmap::new();
        for step in slots.chunks(STEP) {
            let index = head.index.read();
            let pairs = step.iter().flat_map(|slot| index.pairs(*slot));
            for (name, value) in pairs {
                used.insert(name);
                used.insert(value);
            }
        }
        Self::of_symbols(head, |symbol| used.contains(symbol))
    }

    fn of_symbols(head: &Head, is_wanted: impl Fn(u32) -> bool) -> Self {
        let (bound, dropped) = {
            let index = head.index.read();
            (index.symbol_bound() as usize, index.dropped())
        };
        let (mut texts, mut ends) = (String::new(), Vec::with_capacity(bound));
        for begin in (0..bound).step_by(STEP) {
            let index = head.index.read();
            for symbol in begin..(begin + STEP).min(bound) {
                if is_wanted(symbol as u32) {
                    texts.push_str(index.text(symbol as u32));
                }
                ends.push(texts.len());
            }
        }
        let mut ranks = Symbols {
            texts,
            ends,
            order: Vec::new(),
            ranks: vec![NO_RANK; bound],
            dropped,
        };
        // Labels are never empty, so an empty text is a free or unwanted symbol.
        let mut order: Vec<u32> = (0..bound as u32)
            .filter(|&symbol| !ranks.text(symbol).is_empty())
            .collect();
        order.sort_unstable_by(|&a, &b| ranks.text(a).cmp(ranks.text(b)));
        (0u32..)
            .zip(&order)
            .for_each(|(rank, &symbol)| ranks.ranks[symbol as usize] = rank);
        ranks.order = order;
        Self {
            symbols: Arc::new(ranks),
            numbers: vec![0; bound],
        }
    }

    /// Selects the series in `slots` for a block and numbers their symbols. The numbers are valid until [`Self::done`].
    /// Omits series that have a symbol created after the ranks were assigned.
    pub(crate) fn choose(&mut self, head: &Head, slots: &[u32]) -> Chosen {
        let (mut used, mut labels, mut pairs) = (Vec::new(), 0, Vec::new());
        let mut keyed = Vec::with_capacity(slots.len());
        for step in slots.chunks(STEP) {
            let index = head.index.read();
            if index.dropped() != self.symbols.dropped {
                keyed.clear();
                break;
            }
            index.prefetch(step.iter().copied());
            for &slot in step {
                pairs.clear();
                index.append_pairs(slot, &mut pairs);
                let symbols = || pairs.iter().flat_map(|&(name, value)| [name, value]);
                if !symbols().all(|symbol| self.is_ranked(symbol)) {
                    continue;
                }
                for symbol in symbols() {
                    if std::mem::replace(&mut self.numbers[symbol as usize], 1) == 0 {
                        used.push(self.symbols.ranks[symbol as usize]);
                    }
                }
                labels += pairs.len();
                // The symbols are not numbered yet, but their ranks sort the same way.
                let rank = |symbol: u32| self.symbols.ranks[symbol as usize];
                let first = pairs.first().map(|&(name, value)| (rank(name), rank(value)));
                keyed.push((first.map_or(0, key), slot));
            }
        }
        used.sort_unstable();
        for (number, &rank) in (1u32..).zip(&used) {
            self.numbers[self.symbols.order[rank as usize] as usize] = number;
        }
        Chosen { keyed, labels, used }
    }

    /// Resets the numbering of a block's symbols.
    pub(crate) fn done(&mut self, chosen: &Chosen) {
        let (numbers, order) = (&mut self.numbers, &self.symbols.order);
        chosen
            .used
            .iter()
            .for_each(|&rank| numbers[order[rank as usize] as usize] = 0);
    }

    /// Returns whether a symbol existed when the ranks were assigned.
    fn is_ranked(&self, symbol: u32) -> bool {
        // Check `numbers` before `ranks`, since it is more likely to be in the CPU cache. A symbol with a non-zero
        // number always has a rank.
        match self.numbers.get(symbol as usize) {
            Some(0) => self.symbols.ranks[symbol as usize] != NO_RANK,
            number => number.is_some(),
        }
    }

    /// Returns the texts of the symbols that the chosen series use, ascending.
    pub(crate) fn texts<'a>(&'a self, chosen: &'a Chosen) -> impl Iterator<Item = &'a str> {
        chosen
            .used
            .iter()
            .map(|&rank| self.symbols.text(self.symbols.order[rank as usize]))
    }

    /// Returns a symbol's 0-based index in [`Self::texts`].
    fn number(&self, symbol: u32) -> u32 {
        self.numbers[symbol as usize] - 1
    }

    /// Passes the chosen series to `visit` in label order, in batches.
    pub(crate) fn visit<E>(
        &self,
        head: &Head,
        chosen: &mut Chosen,
        mut visit: impl FnMut(&Sorted<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.visit_part(head, &mut chosen.keyed, 0, &mut Gathered::default(), &mut visit)
    }

    /// Like [`Self::visit`], for series whose first `depth` labels are equal. Their sort keys in `keyed` must be those
    /// of the next label.
    fn visit_part<E>(
        &self,
        head: &Head,
        keyed: &mut [(u64, u32)],
        depth: usize,
        gathered: &mut Gathered,
        visit: &mut impl FnMut(&Sorted<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        if keyed.len() <= GATHERED_MAX {
            return self.visit_gathered(head, keyed, depth, gathered, visit);
        }
        // There are too many series to gather their labels, so partition them by the next label. A series with no
        // further label has key 0.
        keyed.sort_unstable();
        let mut rest = keyed;
        while !rest.is_empty() {
            // Combine small partitions, so that their labels are read in memory order.
            let mut end = 0;
            for run in rest.chunk_by(|a, b| a.0 == b.0) {
                if end > 0 && end + run.len() > GATHERED_MAX {
                    break;
                }
                end += run.len();
            }
            let (part, tail) = rest.split_at_mut(end);
            rest = tail;
            if part.len() <= GATHERED_MAX {
                self.visit_gathered(head, part, depth, gathered, visit)?;
            } else {
                self.key_at(head, part, depth + 1);
                self.visit_part(head, part, depth + 1, gathered, visit)?;
            }
        }
        Ok(())
    }

    /// Like [`Self::visit_part`], for few enough series to gather their labels.
    fn visit_gathered<E>(
        &self,
        head: &Head,
        keyed: &mut [(u64, u32)],
        depth: usize,
        gathered: &mut Gathered,
        visit: &mut impl FnMut(&Sorted<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        // Read the labels in slot order, for locality.
        keyed.sort_unstable_by_key(|(_, slot)| *slot);
        gathered.fill(self, head, keyed);
        gathered.sort(depth);
        visit(&Sorted {
            series: keyed,
            gathered,
        })
    }

    /// Sets the sort key of each series in `keyed` to that of its label at index `depth`.
    fn key_at(&self, head: &Head, keyed: &mut [(u64, u32)], depth: usize) {
        for step in keyed.chunks_mut(STEP) {
            let index = head.index.read();
            index.prefetch(step.iter().map(|(_, slot)| *slot));
            for (sort_key, slot) in step {
                let pair = index.pairs(*slot).nth(depth);
                let pair = pair.map(|(name, value)| (self.number(name), self.number(value)));
                *sort_key = pair.map_or(0, key);
            }
        }
    }
}

/// Returns a sort key that orders labels as their texts do. 0 means no label.
fn key((name, value): (u32, u32)) -> u64 {
    (u64::from(name) + 1) << 32 | u64::from(value)
}

/// Reusable buffers with the labels of some series, as symbol numbers.
#[derive(Default)]
struct Gathered {
    pairs: Vec<(u32, u32)>,
    ends: Vec<usize>,
    /// The sort key and index of each series, in label order after sorting.
    order: Vec<(u64, u32)>,
}

impl Gathered {
    /// Gathers the labels of `series`.
    fn fill(&mut self, ranks: &Ranks, head: &Head, series: &[(u64, u32)]) {
        self.pairs.clear();
        self.ends.clear();
        for step in series.chunks(STEP) {
            let index = head.index.read();
            index.prefetch(step.iter().map(|(_, slot)| *slot));
            for &(_, slot) in step {
                let begin = self.pairs.len();
                index.append_pairs(slot, &mut self.pairs);
                for (name, value) in &mut self.pairs[begin..] {
                    (*name, *value) = (ranks.number(*name), ranks.number(*value));
                }
                self.ends.push(self.pairs.len());
            }
        }
    }

    fn labels(pairs: &[(u32, u32)], ends: &[usize], series: u32) -> std::ops::Range<usize> {
        let begin = (series as usize).checked_sub(1).map_or(0, |before| ends[before]);
        debug_assert!(ends[series as usize] <= pairs.len());
        begin..ends[series as usize]
    }

    /// Prefetches the labels of `series`.
    fn prefetch(&self, series: &[(u64, u32)]) {
        for (_, series) in series {
            prefetch_all(&self.pairs[Self::labels(&self.pairs, &self.ends, *series)]);
        }
    }

    /// Sorts the series, whose first `depth` labels are equal.
    fn sort(&mut self, depth: usize) {
        let Self { pairs, ends, order } = self;
        order.clear();
        order.extend((0..ends.len() as u32).map(|series| (0, series)));
        let key_of = |series: u32, depth: usize| {
            let labels = &pairs[Self::labels(pairs, ends, series)];
            labels.get(depth).copied().map_or(0, key)
        };
        sort_by_keys(order, depth, &key_of);
    }
}

/// A batch of series in label order.
pub(crate) struct Sorted<'a> {
    /// The key and slot of each series, in slot order.
    series: &'a [(u64, u32)],
    gathered: &'a Gathered,
}

impl Sorted<'_> {
    /// Returns the number of series.
    pub(crate) fn len(&self) -> usize {
        self.series.len()
    }

    /// Returns the slot of the series at `index`.
    pub(crate) fn slot(&self, index: usize) -> u32 {
        self.series[self.gathered.order[index].1 as usize].1
    }

    /// Prefetches the labels of a range of series.
    pub(crate) fn prefetch(&self, series: std::ops::Range<usize>) {
        self.gathered.prefetch(&self.gathered.order[series]);
    }

    /// Returns the labels of the series at `index`, as symbol numbers.
    pub(crate) fn labels(&self, index: usize) -> &[(u32, u32)] {
        let Gathered { pairs, ends, order } = self.gathered;
        &pairs[Gathered::labels(pairs, ends, order[index].1)]
    }
}

/// Sorts by the label at `depth`, then each run of equal keys by the next label. Several sorts of integers are much
/// cheaper than one that compares label lists.
fn sort_by_keys(mut keyed: &mut [(u64, u32)], mut depth: usize, key_of: &impl Fn(u32, usize) -> u64) {
    while keyed.len() > 1 {
        for (key, series) in keyed.iter_mut() {
            *key = key_of(*series, depth);
        }
        depth += 1;
        let first = keyed[0].0;
        if keyed.iter().any(|(key, _)| *key != first) {
            keyed.sort_unstable();
            let mut runs: Vec<&mut [(u64, u32)]> = keyed.chunk_by_mut(|a, b| a.0 == b.0).collect();
            let Some(last) = runs.pop() else { return };
            for run in runs {
                sort_by_keys(run, depth, key_of);
            }
            keyed = last;
        } else if first == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{label::Labels, tenant::Tenant};

    #[test]
    fn series_are_sorted_and_only_their_symbols_are_listed() {
        let head = Head::new(1);
        let mut index = head.index.write();
        let (one, two) = (
            index.ensure_tenant(&Tenant::default()),
            index.ensure_tenant(&Tenant::new("two").unwrap()),
        );
        let mut expected = Vec::new();
        for number in 0..500u64 {
            let path = format!("/{}", number * 7919 % 1000);
            let mut pairs = vec![("__name__", "m"), ("path", &path)];
            if number % 3 == 0 {
                pairs.push(("zone", "z"));
            }
            let labels = Labels::new(pairs).unwrap();
            index.create(one, number + 1, &labels);
            expected.push(labels);
        }
        index.create(two, 9999, &Labels::new([("secret", "other tenant")]).unwrap());
        drop(index);
        let mut ranks = Ranks::new(&head);
        let mut chosen = ranks.choose(&head, &(0..500).collect::<Vec<u32>>());
        expected.sort();
        let texts: Vec<_> = ranks.texts(&chosen).map(str::to_owned).collect();
        let mut found = Vec::new();
        let visit = |series: &Sorted<'_>| {
            for index in 0..series.len() {
                let labels = head.index.read().labels(series.slot(index)).unwrap();
                let text = |number: u32| texts[number as usize].as_str();
                let pairs = series.labels(index).iter();
                assert!(labels.iter().eq(pairs.map(|&(name, value)| (text(name), text(value)))));
                found.push(labels);
            }
            Ok::<(), ()>(())
        };
        ranks.visit(&head, &mut chosen, visit).unwrap();
        assert_eq!(found, expected);
        assert!(
            texts.is_sorted()
                && texts.iter().any(|text| text == "zone")
                && !texts.iter().any(|text| text.contains("secret"))
        );
        let newer = head
            .index
            .write()
            .create(one, 10_000, &Labels::new([("new", "symbol")]).unwrap());
        ranks.done(&chosen);
        assert!(ranks.numbers.iter().all(|number| *number == 0));
        assert_eq!(
            ranks.choose(&head, &[newer]).len(),
            0,
            "symbols that came later have no rank"
        );
    }
}
