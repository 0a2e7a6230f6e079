//! Reorders a block's series from the order of their stored labels to the order with external labels added.
//!
//! If no series label has the name of an external label, the orders differ in only one case. A series whose labels are
//! a prefix of another's sorts first as stored, but last with external labels if the other's next label name sorts
//! before an external one. Such a series is held back until all those longer series have passed.

use model::label::Labels;
use std::collections::VecDeque;

/// Reorders a stream of series into the order that their labels have once external labels are added. The number of
/// series that it buffers is at most the largest number of labels in one series.
pub(super) struct Order<T> {
    /// The greatest external label name; `None` if there are no external labels and the order is unchanged.
    last_added: Option<String>,
    /// The buffered series whose position in the output is not known yet, with their stored labels. Each label set is a
    /// prefix of the next.
    held: Vec<(Labels, T)>,
}

impl<T> Order<T> {
    /// Creates the reordering for series that get the external labels `added`.
    pub(super) fn new(added: &Labels) -> Self {
        Self {
            last_added: added.iter().next_back().map(|(name, _)| name.to_owned()),
            held: Vec::new(),
        }
    }

    /// Accepts the next series, whose stored labels are `own`. Moves to `out` the buffered series that no later series
    /// can precede.
    pub(super) fn push(&mut self, own: Labels, part: T, out: &mut VecDeque<T>) {
        let Some(last_added) = &self.last_added else {
            out.push_back(part);
            return;
        };
        while let Some((_, held)) = self.held.pop_if(|(held, _)| !goes_before(&own, held, last_added)) {
            out.push_back(held);
        }
        self.held.push((own, part));
    }

    /// Returns the number of held-back series.
    pub(super) fn held_back(&self) -> usize {
        self.held.len()
    }

    /// Moves the remaining series to `out` at the end of the input.
    pub(super) fn finish(&mut self, out: &mut VecDeque<T>) {
        out.extend(self.held.drain(..).rev().map(|(_, part)| part));
    }
}

/// Returns whether the later series `own` sorts before `held` once external labels are added.
fn goes_before(own: &Labels, held: &Labels, last_added: &str) -> bool {
    let ((text, ends), (held_text, held_ends)) = (own.raw(), held.raw());
    let is_longer = ends.len() > held_ends.len() && ends.starts_with(held_ends) && text.starts_with(held_text);
    is_longer && own.pair(held.len()).0 < last_added
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::merge::external_labels::with_external;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn output_is_sorted_by_labels_including_external_ones(
            sets in proptest::collection::btree_set(proptest::collection::btree_map("[acegi]", "[xy]", 0..5), 1..40),
            added in proptest::collection::btree_map("[bdfhj]", "[xy]", 0..4),
        ) {
            let added = Labels::new(added).unwrap();
            let mut own: Vec<Labels> = sets.into_iter().map(|set| Labels::new(set).unwrap()).collect();
            own.sort();
            let mut expected: Vec<Labels> = own.iter().map(|labels| with_external(labels, &added)).collect();
            expected.sort();
            let (mut order, mut out) = (Order::new(&added), VecDeque::new());
            for labels in own {
                let part = with_external(&labels, &added);
                order.push(labels, part, &mut out);
                prop_assert!(order.held.len() <= 6);
            }
            order.finish(&mut out);
            let got: Vec<Labels> = out.into();
            prop_assert_eq!(got, expected);
        }
    }
}
