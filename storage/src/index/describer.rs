//! Computes the `Description` (identity hashes and label size) of consecutive series incrementally, since they mostly
//! differ in one or two labels.

use model::{
    identity::{Description, Identifier},
    select::Listing,
};

/// Computes each series' label summary (`Description`) incrementally, from the labels that differ from the previous
/// series.
pub struct Describer {
    identifier: Identifier,
    previous: Vec<(u32, u32)>,
    description: Description,
    /// Scratch buffers for the label pairs that only the previous series has, and those that only the current one has.
    changes: [Vec<(u32, u32)>; 2],
}

impl Describer {
    /// Creates a describer with the key and label settings of `listing`.
    pub fn new(listing: &Listing) -> Self {
        Self {
            identifier: listing.identifier(),
            previous: Vec::new(),
            description: Description::default(),
            changes: Default::default(),
        }
    }

    /// Clears the cached state. Call it when symbol IDs start to refer to different strings.
    pub fn forget(&mut self) {
        self.identifier.forget();
        (self.previous, self.description) = Default::default();
    }

    /// Returns the same result as [`Identifier::describe`].
    #[inline]
    pub fn describe<'t, E>(
        &mut self,
        pairs: &[(u32, u32)],
        text: impl Fn(u32) -> Result<&'t str, E>,
    ) -> Result<Description, E> {
        if pairs.len() == self.previous.len() {
            let [removed, added] = &mut self.changes;
            removed.clear();
            added.clear();
            for (old, new) in self.previous.iter().zip(pairs).filter(|(old, new)| old != new) {
                removed.push(*old);
                added.push(*new);
            }
            let removed = self.identifier.describe(removed, &text)?;
            let sum = self.description.with(self.identifier.describe(added, &text)?);
            self.description = Description {
                identity: sum.identity.without(removed.identity),
                replica: sum.replica.without(removed.replica),
                shown_bytes: sum.shown_bytes - removed.shown_bytes,
            };
        } else {
            self.description = self.identifier.describe(pairs, &text)?;
        }
        self.previous.clear();
        self.previous.extend_from_slice(pairs);
        Ok(self.description)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn incremental_label_summary_equals_one_computed_from_scratch_even_after_errors(
            all in proptest::collection::vec(proptest::collection::btree_map(0u32..4, 0u32..6, 0..4), 1..20),
            key: u64,
        ) {
            let text = |symbol: u32| ["a", "b", "cc", "ddd", "e"].get(symbol as usize).copied().ok_or(());
            let [replica_labels, shown] = ["b", "cc"].map(|name| [name.to_owned()].into());
            let listing = Listing { key, replica_labels, shown: Some(shown) };
            let mut describer = Describer::new(&listing);
            for pairs in all.into_iter().map(Vec::from_iter) {
                prop_assert_eq!(describer.describe(&pairs, text), listing.identifier().describe(&pairs, text));
            }
        }
    }
}
