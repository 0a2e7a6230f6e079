//! Collects the first label names or values of many, in order.

use super::{LabelList, SelectError};
use crate::quota::Hold;
use std::collections::BTreeSet;

/// Memory of a text besides its bytes: its place in the set and in the list, and the allocator's rounding.
const TEXT_BYTES: usize = 80;

/// Memory is charged in steps of this size.
const STEP_BYTES: usize = 8 << 10;

/// The smallest texts of those that were added, each once. They are charged to the current read.
#[derive(Debug)]
pub struct FirstTexts {
    items: BTreeSet<String>,
    limit: usize,
    bytes: usize,
    hold: Hold,
}

impl FirstTexts {
    /// Keeps at most `limit`, 0 for all.
    pub fn new(limit: usize) -> Self {
        Self {
            items: BTreeSet::new(),
            limit: if limit == 0 { usize::MAX } else { limit },
            bytes: 0,
            hold: Hold::current(),
        }
    }

    /// Keeps `text` if it is among the first.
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

    /// The list, which stays charged until the read ends.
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
        fn the_first_of_all_are_kept(texts in proptest::collection::vec("[a-d]{0,3}", 0..60), limit in 0usize..20) {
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
