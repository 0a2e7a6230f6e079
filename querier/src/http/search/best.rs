//! Selects the top results among many names in bounded memory.

use std::cmp::Ordering;

/// A matching name with its score.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Found {
    pub(super) name: String,
    /// The score, from 0 to 1.
    pub(super) score: f64,
}

/// The sort order of results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Order {
    /// Whether to sort by score rather than by name.
    pub(super) by_score: bool,
    pub(super) descending: bool,
}

impl Order {
    fn compare(self, a: &Found, b: &Found) -> Ordering {
        let directed = |ordering: Ordering| if self.descending { ordering.reverse() } else { ordering };
        match self.by_score {
            true => directed(a.score.total_cmp(&b.score)).then_with(|| a.name.cmp(&b.name)),
            false => directed(a.name.cmp(&b.name)),
        }
    }
}

/// Keeps the first `wanted` names in sort order.
pub(super) struct Best {
    order: Order,
    wanted: usize,
    /// The best names so far. Up to twice `wanted` are kept, so that selection takes amortised constant time per name.
    kept: Vec<Found>,
    some_left_out: bool,
}

impl Best {
    /// Creates a selector that keeps `wanted` names, at least one.
    pub(super) fn new(order: Order, wanted: usize) -> Self {
        Self {
            order,
            wanted: wanted.max(1),
            kept: Vec::new(),
            some_left_out: false,
        }
    }

    pub(super) fn add(&mut self, found: Found) {
        self.kept.push(found);
        if self.kept.len() >= self.wanted.saturating_mul(2) {
            self.choose();
        }
    }

    fn choose(&mut self) {
        if self.kept.len() > self.wanted {
            let order = self.order;
            self.kept
                .select_nth_unstable_by(self.wanted, |a, b| order.compare(a, b));
            self.kept.truncate(self.wanted);
            self.some_left_out = true;
        }
    }

    /// Returns the kept names in order, and whether any were dropped.
    pub(super) fn finish(mut self) -> (Vec<Found>, bool) {
        self.choose();
        self.kept.sort_unstable_by(|a, b| self.order.compare(a, b));
        (self.kept, self.some_left_out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_results_equal_the_prefix_of_a_full_sort() {
        let all: Vec<Found> = (0..1000)
            .map(|index: u32| Found {
                name: format!("{:03}", index * 377 % 1000),
                score: f64::from(index % 7) / 7.0,
            })
            .collect();
        for (by_score, descending) in [(false, false), (false, true), (true, false), (true, true)] {
            let order = Order { by_score, descending };
            let mut sorted = all.clone();
            sorted.sort_by(|a, b| order.compare(a, b));
            for wanted in [1, 2, 10, 999, 1000, 5000] {
                let mut best = Best::new(order, wanted);
                for found in &all {
                    best.add(found.clone());
                    assert!(best.kept.len() < 2 * wanted.max(2));
                }
                let (kept, more) = best.finish();
                assert_eq!(kept, sorted[..wanted.min(1000)], "{order:?}, {wanted}");
                assert_eq!(more, wanted < 1000);
            }
        }
    }
}
