//! Adding to bitmaps where new series mostly go: at their end.
//!
//! A container with few ids is a sorted vector, in which an insertion searches its place, through memory that is in no cache; appending
//! looks at the last id only. A container with many is bits, where it is the other way round: appending searches the highest one. The
//! bitmap does not tell which kind its last container is, so that is reckoned here. A wrong guess costs time and nothing else.

use roaring::RoaringBitmap;

/// A container with more ids is made of bits.
const SPARSE_MAX: u16 = 4096;

/// More ids are added as a range, which searches once for all of them.
const APPENDED_MAX: u32 = 16;

/// Ids whose upper bits are the same share a container of a bitmap.
const CONTAINER_IDS: u32 = 1 << 16;

/// Adds a range of ids. A container that begins with a range would be one of runs for ever, which take far more memory than bits when
/// single ids come later; so each begins with a single one.
pub(super) fn add_range(bitmap: &mut RoaringBitmap, first: u32, last: u32) {
    let mut first = first;
    loop {
        let end = last.min(first | (CONTAINER_IDS - 1));
        bitmap.insert(first);
        if first < end {
            bitmap.insert_range(first + 1..=end);
        }
        if end == last {
            return;
        }
        first = end + 1;
    }
}

/// The last container of a bitmap.
#[derive(Debug, Clone, Copy)]
pub(in crate::head) struct End {
    /// The upper bits of its ids.
    container: u16,
    /// About how many it has.
    ids: u16,
}

impl End {
    pub(super) fn of(bitmap: &RoaringBitmap) -> Self {
        let container = bitmap.max().unwrap_or(0) / CONTAINER_IDS;
        let ids = bitmap.range_cardinality(container * CONTAINER_IDS..);
        Self {
            container: container as u16,
            ids: ids.try_into().unwrap_or(u16::MAX),
        }
    }

    /// Adds the ids from `first` to `last` to the bitmap whose end this is, wherever they belong.
    #[inline]
    pub(super) fn add(&mut self, bitmap: &mut RoaringBitmap, first: u32, last: u32) {
        let container = (last / CONTAINER_IDS) as u16;
        if container > self.container {
            *self = Self { container, ids: 0 };
        }
        let count = last - first + 1;
        self.ids = self.ids.saturating_add(count.try_into().unwrap_or(u16::MAX));
        let may_append = self.ids <= SPARSE_MAX && count <= APPENDED_MAX;
        if !(may_append && (first..=last).all(|id| bitmap.try_push(id).is_ok())) {
            add_range(bitmap, first, last);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn ids_are_added_behind_between_and_across_containers(
            ranges in prop::collection::vec((-30..60i32, prop_oneof![50 => 0..20u32, 1 => Just(5000)]), 0..60),
        ) {
            let (mut bitmap, mut expected) = (RoaringBitmap::new(), BTreeSet::new());
            let (mut end, mut first) = (End::of(&bitmap), CONTAINER_IDS - 200);
            for (step, more) in ranges {
                first = first.saturating_add_signed(step);
                end.add(&mut bitmap, first, first + more);
                expected.extend(first..=first + more);
            }
            prop_assert!(bitmap.iter().eq(expected));
        }
    }
}
