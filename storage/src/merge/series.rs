//! The k-way merge of inputs that are sorted by labels. It does no I/O: the caller supplies each input's next series.

use model::label::Labels;
use std::{cmp::Ordering, collections::BinaryHeap, collections::binary_heap::PeekMut};

/// Holds the current series of each input, with a part of type `T`, and yields them grouped by labels.
pub struct SeriesMerge<T> {
    heads: BinaryHeap<Head<T>>,
}

impl<T> Default for SeriesMerge<T> {
    fn default() -> Self {
        let heads = BinaryHeap::new();
        Self { heads }
    }
}

impl<T> SeriesMerge<T> {
    /// Sets the current series of an input that has none.
    pub fn push(&mut self, input: usize, labels: Labels, part: T) {
        self.heads.push(Head { labels, input, part });
    }

    /// Removes the smallest label set and returns it with its parts in input order; `None` if no input has a series.
    ///
    /// `advance` gets the number and the labels of each input that contributed, and returns that input's next series.
    /// If it returns `None` for an input that has not ended, the caller must [`push`](Self::push) before the next call.
    pub fn next<E>(
        &mut self,
        mut advance: impl FnMut(usize, &Labels) -> Result<Option<(Labels, T)>, E>,
    ) -> Result<Option<(Labels, Vec<T>)>, E> {
        let mut merged: Option<(Labels, Vec<T>)> = None;
        while let Some(mut head) = self.heads.peek_mut()
            && merged.as_ref().is_none_or(|(labels, _)| *labels == head.labels)
        {
            let input = head.input;
            let taken = match advance(input, &head.labels)? {
                Some((labels, part)) => std::mem::replace(&mut *head, Head { labels, input, part }),
                None => PeekMut::pop(head),
            };
            match &mut merged {
                Some((_, parts)) => parts.push(taken.part),
                None => merged = Some((taken.labels, vec![taken.part])),
            }
        }
        Ok(merged)
    }
}

struct Head<T> {
    labels: Labels,
    input: usize,
    part: T,
}

/// The order is reversed, so that the max-heap yields the smallest labels first.
impl<T> Ord for Head<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        other.labels.cmp(&self.labels).then(other.input.cmp(&self.input))
    }
}

impl<T> PartialOrd for Head<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> PartialEq for Head<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl<T> Eq for Head<T> {}
