//! Collects the lexicographically first label names or values, up to a limit.

use super::{LabelList, SelectError};
use crate::quota::Hold;
use std::collections::BTreeSet;

/// Overhead per string in bytes: its entries in the set and the list, and allocator rounding.
const TEXT_BYTES: usize = 80;

/// Granularity in bytes with which the memory of the collected strings is charged.
const STEP_BYTES: usize = 8 << 10;

/// Keeps the smallest distinct strings that were added. Their memory is charged to the current read.
#[derive(Debug)]
pub struct FirstTexts {
    items: BTreeSet<String>,
    limit: usize,
    bytes: usize,
    hold: Hold,
}

impl FirstTexts {
    /// Creates a collector that keeps at most `limit` strings; 0 for no limit.
    pub fn new(limit: usize) -> Self {
        Self {
            items: BTreeSet::new(),
            limit: if limit == 0 { usize::MAX } else { limit },
            bytes: 0,
            hold: Hold::current(),
        }
    }

    /// Adds `text` if it is among the `limit` smallest strings so far.
    pub fn add(&mut self, text: &str) -> Result<(), SelectError> {
        let full = self.items.len() == self.limit;
        if full && self.items.last().is_none_or(|last| last.as_str() <= text) || self.items.contains(text) {
            return Ok(());
        }
        self.bytes += TEXT_BYTES + text.len();
        if self.bytes > self.hold.bytes() {
            self.hold.set(self.bytes + STEP_BYTES)?;
        }
        self.items.insert(text.to_owned());
        if full && let Some(last) = self.items.pop_last() {
            self.bytes -= TEXT_BYTES + last.len();
        }
        Ok(())
    }

    /// Returns the collected strings as a sorted list. Their memory stays charged until the read ends.
    pub fn into_list(mut self, warnings: Vec<String>) -> LabelList {
        self.hold.shrink(self.hold.bytes().saturating_sub(self.bytes));
        self.hold.keep();
        LabelList {
            items: self.items.into_iter().collect(),
            warnings,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keeps_the_smallest_distinct_strings_up_to_the_limit(texts in proptest::collection::vec("[a-d]{0,3}", 0..60), limit in 0usize..20) {
            let mut first = FirstTexts::new(limit);
            for text in &texts {
                first.add(text).unwrap();
                prop_assert!(limit == 0 || first.items.len() <= limit);
            }
            let all: BTreeSet<&String> = texts.iter().collect();
            let expected = all.into_iter().take(if limit == 0 { usize::MAX } else { limit });
            prop_assert_eq!(first.into_list(Vec::new()).items, expected.cloned().collect::<Vec<_>>());
        }
    }
}
