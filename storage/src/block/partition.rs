//! Partitions: the ranges of the hash ring by which the blocks of a large tenant are divided.
//!
//! Receivers divide their uploads, and a compactor only ever merges whole blocks. Blocks with different series
//! therefore never share a source. A block without a partition may hold any series.

use super::{BlockInfo, BlockMeta};
use serde::{Deserialize, Serialize};
use std::fmt;
use xxhash_rust::xxh64::xxh64;

/// The key in the `thanos` section of `meta.json`. Thanos and earlier releases drop it when they merge blocks.
const KEY: &str = "narthex_partition";

/// Follows the tenant, each name and each value in the hashed input.
const SEPARATOR: u8 = 0xff;

/// The symbol numbers of a name and a value.
type Label = (u32, u32);

/// Most labels fit in this many bytes, and a fixed-size copy needs no call to `memcpy`.
const SHORT: usize = 64;

/// A label's part of the hashed input.
#[derive(Default)]
struct Encoded {
    label: Option<Label>,
    /// The first `len` bytes count, and the others are padding.
    bytes: Vec<u8>,
    len: usize,
}

impl Encoded {
    fn set(&mut self, texts: &[&str]) {
        self.len = 0;
        for text in texts {
            let end = self.len + text.len();
            self.bytes.resize(self.bytes.len().max(SHORT).max(end + 1), 0);
            self.bytes[self.len..end].copy_from_slice(text.as_bytes());
            (self.bytes[end], self.len) = (SEPARATOR, end + 1);
        }
    }

    #[inline]
    fn append_to(&self, input: &mut Vec<u8>) {
        let end = input.len() + self.len;
        match self.bytes.first_chunk::<SHORT>() {
            Some(short) if self.len <= SHORT => input.extend_from_slice(short),
            _ => input.extend_from_slice(&self.bytes[..self.len]),
        }
        input.truncate(end);
    }
}

/// The series whose hashes begin with the same bits. The default has all series.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Partition {
    /// The number of leading bits, and their value.
    bits: u32,
    index: u32,
    /// The tenant and the omitted label names, which define the hash.
    tenant: String,
    without: Vec<String>,
}

impl Partition {
    /// The most bits that a partition has.
    pub const BITS_MAX: u32 = 12;

    /// Returns the partition of all series, for a hash of the tenant and all labels except those named in `without`.
    pub fn all(tenant: &str, mut without: Vec<String>) -> Self {
        without.sort_unstable();
        without.dedup();
        Self {
            tenant: tenant.to_owned(),
            without,
            ..Self::default()
        }
    }

    /// Returns a function that hashes series as a ring does to place them. The function takes a series' labels as
    /// symbol numbers, and a lookup from number to text. The lookup must be the same in all calls.
    pub fn hasher(&self) -> impl for<'a> FnMut(&[Label], &dyn Fn(u32) -> &'a str) -> u64 {
        let mut input = [self.tenant.as_bytes(), &[SEPARATOR]].concat();
        // The labels of the previous series, most of which the next one shares.
        let (start, mut known) = (input.len(), Vec::<Encoded>::new());
        move |pairs, text| {
            known.resize_with(known.len().max(pairs.len()), Encoded::default);
            input.truncate(start);
            for (pair, encoded) in pairs.iter().zip(&mut known) {
                if encoded.label.replace(*pair) != Some(*pair) {
                    let label = [text(pair.0), text(pair.1)];
                    encoded.set(&label[..if self.omits(label[0]) { 0 } else { 2 }]);
                }
                encoded.append_to(&mut input);
            }
            xxh64(&input, 0)
        }
    }

    /// Returns the number of leading bits, and their value.
    pub(crate) fn prefix(&self) -> (u32, u32) {
        (self.bits, self.index)
    }

    /// Returns the partition of the same hash whose leading `bits` equal `index`.
    #[must_use]
    pub fn with_prefix(&self, bits: u32, index: u32) -> Self {
        match bits {
            0 => Self::default(),
            _ => Self {
                bits,
                index,
                ..self.clone()
            },
        }
    }

    /// Returns the partition of a block.
    pub fn of(meta: &BlockInfo) -> Self {
        let stored = meta.thanos.as_ref().and_then(|thanos| thanos.unknown.get(KEY));
        let is_valid = |own: &Self| (1..=Self::BITS_MAX).contains(&own.bits) && own.index >> own.bits == 0;
        let parsed = stored.and_then(|value| Self::deserialize(value).ok());
        parsed.filter(is_valid).unwrap_or_default()
    }

    /// Records that a new block has only series of this partition.
    pub fn store(&self, meta: &mut BlockMeta) {
        if !self.is_all() {
            let thanos = meta.thanos.get_or_insert_default();
            thanos.unknown.insert(KEY.to_owned(), serde_json::json!(self));
        }
    }

    pub(crate) fn bits(&self) -> u32 {
        self.bits
    }

    pub(crate) fn is_all(&self) -> bool {
        self.bits == 0
    }

    /// Whether series that differ only in the label `name` are in the same partition.
    #[inline]
    pub(crate) fn omits(&self, name: &str) -> bool {
        self.without.iter().any(|omitted| omitted == name)
    }

    /// The number of leading bits that all hashes of both partitions share.
    fn shared_bits(&self, other: &Self) -> u32 {
        if (&self.tenant, &self.without) != (&other.tenant, &other.without) {
            return 0;
        }
        let bits = self.bits.min(other.bits);
        let difference = (self.index >> (self.bits - bits)) ^ (other.index >> (other.bits - bits));
        bits - (u32::BITS - difference.leading_zeros())
    }

    /// Whether a series can be in both partitions.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        (&self.tenant, &self.without) != (&other.tenant, &other.without)
            || self.shared_bits(other) == self.bits.min(other.bits)
    }

    /// The smallest partition that contains both.
    pub(crate) fn union(&self, other: &Self) -> Self {
        let bits = self.shared_bits(other);
        self.with_prefix(bits, self.index >> (self.bits - bits))
    }
}

/// Formats the partition as in `3-of-8`, counting from 1.
impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-of-{}", self.index + 1, 1_u32 << self.bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;
    use ulid::Ulid;

    fn partition(tenant: &str, bits: u32, hash: u32) -> Partition {
        Partition::all(tenant, vec!["le".to_owned()]).with_prefix(bits, hash >> (4 - bits))
    }

    /// The hashes of four bits that are in a partition.
    fn hashes(of: &Partition) -> BTreeSet<u32> {
        (0..16).filter(|hash| hash >> (4 - of.bits) == of.index).collect()
    }

    proptest! {
        #[test]
        fn partitions_compare_as_their_sets_of_hashes(one in (0..=4u32, 0..16u32), other in (0..=4u32, 0..16u32)) {
            let (a, b) = (partition("t", one.0, one.1), partition("t", other.0, other.1));
            prop_assert_eq!(a.overlaps(&b), !hashes(&a).is_disjoint(&hashes(&b)));
            let both = &hashes(&a) | &hashes(&b);
            let mut candidates = (0..=4).rev().map(|bits| partition("t", bits, one.1));
            prop_assert_eq!(Some(a.union(&b)), candidates.find(|wider| hashes(wider).is_superset(&both)));
            let foreign = partition("u", other.0, other.1);
            prop_assert!(a.overlaps(&foreign) && a.union(&foreign).is_all());
        }
    }

    #[test]
    fn block_with_an_invalid_partition_may_hold_any_series() {
        let mut meta = BlockMeta::new(Ulid::nil(), 0, 1);
        partition("t", 2, 12).store(&mut meta);
        assert_eq!(Partition::of(&meta).to_string(), "4-of-4");
        for (key, value) in [("index", 4), ("bits", 40), ("bits", -1), ("without", 1)] {
            let mut edited = meta.clone();
            edited.thanos.as_mut().unwrap().unknown[KEY][key] = value.into();
            assert!(Partition::of(&edited).is_all(), "{key}");
        }
    }
}
