//! Deletes samples from a series' open, sealed and out-of-order chunks.

use super::Shard;
use crate::head::{chunk::NEVER, delete::delete_from};
use model::time::{TimeRange, Timestamp};

impl Shard {
    /// Removes a series' samples in `range` and returns whether there were any. The newest timestamp is kept, so the
    /// boundary between in-order and out-of-order samples does not move.
    pub(crate) fn delete(&mut self, row: usize, range: TimeRange) -> bool {
        let overlaps = |min: Timestamp, max: Timestamp| range.overlaps(TimeRange::new(min, max));
        if self
            .open_chunk(row)
            .is_some_and(|open| overlaps(open.min_time, open.max_time))
        {
            self.seal(row);
        }
        let (in_order, ooo, chunks) = self.chunks_of(row);
        let mut any = delete_from(in_order, range, chunks);
        any |= ooo.delete(row, range, chunks);
        let hot = &mut self.hot[row];
        if hot.last_at != NEVER && range.contains(hot.last_at) {
            // The newest sample, whose value is cached in the hot state, was deleted, so lookups must ignore the
            // cached value and read the chunks.
            hot.leave_floats(true);
        }
        any
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::{chunk::Hot, out_of_order::OooValue, shard::Lookup};
    use proptest::prelude::*;
    use std::{collections::BTreeMap, sync::Arc};

    fn samples(shard: &Shard) -> BTreeMap<i64, u64> {
        let mut chunks = shard.all_chunks(0);
        let read = crate::head::out_of_order::merged(&mut chunks).unwrap();
        let pairs = read.timestamps.iter().zip(&read.values);
        pairs.map(|(&at, value)| (at, value.to_bits())).collect()
    }

    proptest! {
        #[test]
        fn deleted_samples_are_gone_and_can_be_rewritten(
            steps in proptest::collection::vec((0i64..2000, any::<bool>()), 1..400),
            deletions in proptest::collection::vec((0i64..2_000_000, 0i64..300_000), 1..5),
        ) {
            let mut shard = Shard::counting(Arc::default());
            shard.insert(0, Hot::new(1, 0));
            let mut expected = BTreeMap::new();
            let put = |shard: &mut Shard, at: i64, bits: u64| {
                if shard.lookup(0, at) != Lookup::Absent {
                    return false;
                }
                if at > shard.hot[0].last_at {
                    shard.append_float(0, at, bits);
                } else {
                    shard.insert_ooo(0, at, OooValue::Float(bits));
                }
                true
            };
            for (index, &(step, ooo)) in steps.iter().enumerate() {
                let at = if ooo { step * 1000 } else { index as i64 * 5000 };
                if put(&mut shard, at, index as u64) {
                    expected.insert(at, index as u64);
                }
            }
            for &(from, len) in &deletions {
                let range = TimeRange::new(from, from + len);
                let any = expected.range(from..=from + len).next().is_some();
                prop_assert_eq!(shard.delete(0, range), any);
                expected.retain(|&at, _| !range.contains(at));
                prop_assert_eq!(&samples(&shard), &expected);
                prop_assert!(!shard.delete(0, range), "it is gone already");
            }
            for (index, &(step, _)) in steps.iter().enumerate() {
                let (at, bits) = (step * 1000, 1_000_000 + index as u64);
                prop_assert_eq!(put(&mut shard, at, bits), !expected.contains_key(&at));
                expected.entry(at).or_insert(bits);
            }
            prop_assert_eq!(samples(&shard), expected);
        }
    }
}
