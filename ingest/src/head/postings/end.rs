//! Fast insertion at the end of a roaring bitmap, where most new series go.
//!
//! A sparse container is a sorted vector: inserting needs a binary search through uncached memory, while appending
//! reads only the last id. A dense container is a bit set, where appending is the slower one because it searches for
//! the highest bit. The bitmap does not expose the kind of its last container, so it is estimated here. A wrong
//! estimate costs only time.

use roaring::RoaringBitmap;

/// The most ids that a container stores as a sorted vector. With more, it is a bit set.
const SPARSE_MAX: u16 = 4096;

/// The longest run of ids that is appended one by one. A longer run is inserted as a range, which needs only one
/// search.
const APPENDED_MAX: u32 = 16;

/// Number of ids per container. Ids with equal upper 16 bits share one.
const CONTAINER_IDS: u32 = 1 << 16;

/// Adds an inclusive range of ids, starting each container with a single id. A container that starts with a range stays
/// run-length encoded, which takes far more memory than a bit set once single ids are added.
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

/// An estimate of the state of a bitmap's last container.
#[derive(Debug, Clone, Copy)]
pub(in crate::head) struct End {
    /// The upper 16 bits of the container's ids.
    container: u16,
    /// The approximate number of ids in the container.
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

    /// Adds `first..=last` to the bitmap whose last container `self` describes. The ids may be lower than ids already
    /// in the bitmap.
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
        fn bitmap_contains_all_ranges_added_at_its_end_in_its_middle_or_across_containers(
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
