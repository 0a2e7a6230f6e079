//! The hash that determines a series' placement.
//!
//! It is xxh64 with seed 0 over the tenant and each label's name and value, each followed by 0xff. Thanos Receive uses
//! the same hash, so it serves both Narthex rings and the ring files of mixed fleets. 0xff never occurs in UTF-8, so
//! distinct series have distinct inputs. Labels are hashed in the order given, so callers must sort them to get a
//! consistent placement.

use model::label::Labels;
use std::sync::Arc;
use xxhash_rust::xxh64::xxh64;

/// The byte that separates the tenant, label names and label values in the hashed input.
const SEPARATOR: u8 = 0xff;

/// The number of steps in which a ring changes over to grouped placement.
pub const GROUPING_STEPS: u8 = 16;

/// Which series are placed together: the buckets of a classic histogram, and the replicas of an HA pair.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Grouping {
    /// How many of [`GROUPING_STEPS`] equal parts of all groups are placed together.
    pub(crate) step: u8,
    /// The labels in which the series of a group differ.
    pub(crate) ignored: Arc<[String]>,
}

/// Hashes the series of one tenant, reusing its buffer to avoid allocations.
#[derive(Debug, Clone)]
pub struct SeriesHasher {
    input: Vec<u8>,
    /// Length of the tenant prefix in `input`.
    tenant_end: usize,
    grouping: Grouping,
}

impl SeriesHasher {
    /// Creates a hasher for the series of `tenant`.
    pub fn new(tenant: &str) -> Self {
        Self::grouped(tenant, Grouping::default())
    }

    pub(crate) fn grouped(tenant: &str, grouping: Grouping) -> Self {
        let mut input = Vec::with_capacity(512);
        input.extend_from_slice(tenant.as_bytes());
        input.push(SEPARATOR);
        Self {
            tenant_end: input.len(),
            input,
            grouping,
        }
    }

    /// Returns the hash by which a series is placed: that of its group if the ring groups it, and otherwise its own.
    pub fn place(&mut self, labels: &Labels) -> u64 {
        let Grouping { step, ignored } = &self.grouping;
        if *step > 0 {
            let group = hash_without(&mut self.input, self.tenant_end, labels, ignored);
            if group % u64::from(GROUPING_STEPS) < u64::from(*step) {
                return group;
            }
        }
        self.hash(labels.iter())
    }

    /// Returns the hash of the series with these labels.
    #[inline]
    pub fn hash<N: AsRef<[u8]>, V: AsRef<[u8]>>(&mut self, labels: impl IntoIterator<Item = (N, V)>) -> u64 {
        hash_after(&mut self.input, self.tenant_end, labels)
    }
}

/// Returns the hash of the first `prefix` bytes of `input`, followed by the `labels`.
#[inline]
fn hash_after<N: AsRef<[u8]>, V: AsRef<[u8]>>(
    input: &mut Vec<u8>,
    prefix: usize,
    labels: impl IntoIterator<Item = (N, V)>,
) -> u64 {
    input.truncate(prefix);
    for (name, value) in labels {
        input.extend_from_slice(name.as_ref());
        input.push(SEPARATOR);
        input.extend_from_slice(value.as_ref());
        input.push(SEPARATOR);
    }
    xxh64(input, 0)
}

/// Like [`hash_after`], without the `ignored` labels. Every relayed sample passes through here.
fn hash_without(input: &mut Vec<u8>, prefix: usize, labels: &Labels, ignored: &[String]) -> u64 {
    /// Most names and values fit in this many bytes, and a fixed-size copy needs no call to `memcpy`.
    const SHORT: usize = 32;
    let (text, ends) = labels.raw();
    // Copy the label text to the end of `input` with padding, so that the fixed-size copies stay in bounds.
    let hashed_max = prefix + text.len() + ends.len() + SHORT;
    if input.len() < hashed_max + text.len() + SHORT {
        input.resize(hashed_max + text.len() + SHORT, 0);
    }
    let (hashed, padded) = input.split_at_mut(hashed_max);
    padded[..text.len()].copy_from_slice(text.as_bytes());
    let (mut start, mut len) = (0, prefix);
    for [middle, end] in ends.as_chunks().0 {
        let (middle, end) = (*middle as usize, *end as usize);
        if !ignored.iter().any(|label| *label.as_bytes() == padded[start..middle]) {
            for (from, bytes) in [(start, middle - start), (middle, end - middle)] {
                if bytes <= SHORT {
                    hashed[len..][..SHORT].copy_from_slice(&padded[from..][..SHORT]);
                } else {
                    hashed[len..][..bytes].copy_from_slice(&padded[from..][..bytes]);
                }
                hashed[len + bytes] = SEPARATOR;
                len += bytes + 1;
            }
        }
        start = end;
    }
    xxh64(&hashed[..len], 0)
}

/// Returns the placement hash of one series.
pub fn series_hash(tenant: &str, labels: &Labels) -> u64 {
    SeriesHasher::new(tenant).hash(labels.iter())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{
        collection::{btree_map, vec},
        prelude::*,
    };

    #[test]
    fn hashes_match_the_golden_vectors() {
        let labels = Labels::new([("job", "node"), ("__name__", "up")]).unwrap();
        assert_eq!(series_hash("default-tenant", &labels), 0x6010_3fd3_6f09_adeb);
        assert_eq!(
            series_hash("a", &Labels::new([("__name__", "up")]).unwrap()),
            0xc272_0980_b982_2158
        );
        assert_eq!(series_hash("", &Labels::empty()), 0x9563_4172_a60b_7544);
        assert_ne!(series_hash("a", &labels), series_hash("b", &labels));
    }

    #[test]
    fn each_step_moves_an_equal_part_of_the_groups_and_none_moves_twice() {
        let place = |step, pod: usize, le, replica| {
            let labels = Labels::new([("le", le), ("pod", &*pod.to_string()), ("replica", replica)]).unwrap();
            let ignored = ["le", "replica"].map(str::to_owned).into();
            SeriesHasher::grouped("a", Grouping { step, ignored }).place(&labels)
        };
        let mut moved = [0; GROUPING_STEPS as usize];
        for pod in 0..1600 {
            let hashes = Vec::from_iter((0..=GROUPING_STEPS).map(|step| place(step, pod, "1", "a")));
            (0..moved.len()).for_each(|step| moved[step] += usize::from(hashes[step] != hashes[step + 1]));
            assert_eq!(hashes[moved.len()], place(GROUPING_STEPS, pod, "+Inf", "b"));
        }
        assert_eq!(moved.iter().sum::<usize>(), 1600);
        assert!(moved.iter().all(|count| (60..140).contains(count)), "{moved:?}");
    }

    proptest! {
        #[test]
        fn a_group_has_the_hash_of_its_shared_labels(
            series in vec(btree_map("le|replica|[a-zé]{1,40}", "[a-zé]{1,40}", 0..8), 1..4),
        ) {
            let ignored = ["le", "replica"].map(str::to_owned).into();
            let mut hasher = SeriesHasher::grouped("a", Grouping { step: GROUPING_STEPS, ignored });
            for pairs in series {
                let labels = Labels::new(pairs).unwrap();
                let expected = series_hash("a", &labels.without(|name| ["le", "replica"].contains(&name)));
                prop_assert_eq!(hasher.place(&labels), expected);
                prop_assert_eq!(hasher.hash(labels.iter()), series_hash("a", &labels));
            }
        }
    }

    #[test]
    fn reused_hasher_matches_a_fresh_one() {
        let mut hasher = SeriesHasher::new("a");
        let long = hasher.hash([("name", "value"), ("another", "value")]);
        let short = hasher.hash([("name", "value")]);
        assert_ne!(long, short);
        assert_eq!(hasher.hash([("name", "value"), ("another", "value")]), long);
        assert_eq!(
            hasher.hash([("name", "value")]),
            SeriesHasher::new("a").hash([("name", "value")])
        );
    }
}
