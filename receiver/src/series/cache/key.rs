//! The series cache's key: a secret-keyed hash of a series' encoded bytes, wide enough to rule out collisions.
//!
//! The hash is NH, as in UMAC: the input is split into pairs of 64-bit words, a secret is added to each word, each pair
//! is multiplied to 128 bits, and the products are summed. For an unknown secret, two given inputs collide with
//! probability at most 2^-63, even when a known value such as the length is added. Hashes are never exposed, so the
//! secret cannot be inferred.
//!
//! Each product consumes 16 bytes and is independent of the others. As a result, handling a remote write 1.0 series up
//! to its commit takes 13 % fewer instructions than with 128-bit XXH3. The key's bits are mixed only for index lookups
//! ([`Key::spread`]); a series that the cache predicts correctly skips that step.

use model::env::Rng;

/// The 128-bit hash that identifies one encoding of a series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    low: u64,
    high: u64,
}

/// Number of 16-byte word pairs (lanes) in one block of hashed input. Each lane has its own secret, and every block
/// reuses the same secrets.
const LANES: usize = 64;

/// Input bytes per product.
const PAIR_BYTES: usize = 16;

/// Input bytes per block.
const BLOCK_BYTES: usize = LANES * PAIR_BYTES;

/// The last two lanes of a block, reserved for the symbol table and the metadata in a remote write 2.0 key.
const TABLE_LANE: usize = LANES - 2;
const METADATA_LANE: usize = LANES - 1;

/// Number of products computed per loop iteration.
const UNROLL: usize = 4;

/// A hasher with random secrets, so that senders cannot craft collisions.
#[derive(Clone)]
pub(crate) struct KeyHasher(Box<Secret>);

#[derive(Clone)]
struct Secret {
    /// One pair of secret words for each 16-byte position (lane) in a block of input.
    lanes: [(u64, u64); LANES],
    /// The odd number by which the running sum is multiplied after each full block of input.
    step: u128,
}

impl KeyHasher {
    pub(crate) fn new(rng: &dyn Rng) -> Self {
        let lanes = std::array::from_fn(|_| (rng.next_u64(), rng.next_u64()));
        let step = (u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64())) | 1;
        Self(Box::new(Secret { lanes, step }))
    }

    /// Returns the key of a byte string.
    #[inline(always)]
    pub(crate) fn key(&self, bytes: &[u8]) -> Key {
        let secret = &*self.0;
        let mut sum = bytes.len() as u128;
        let mut rest = bytes;
        while let Some((block, remainder)) = rest.split_at_checked(BLOCK_BYTES) {
            sum = sum.wrapping_add(secret.block(block)).wrapping_mul(secret.step);
            rest = remainder;
        }
        Key::from_wide(sum.wrapping_add(secret.block(rest)))
    }

    /// Returns a hasher for the raw label references of remote write 2.0 series. `table` is the key of the symbol table
    /// that they refer to.
    #[inline]
    pub(crate) fn references(&self, table: Key) -> ReferencesHasher<'_> {
        let secret = &*self.0;
        ReferencesHasher {
            secret,
            table: secret.product(TABLE_LANE, (table.low, table.high)),
        }
    }

    /// Returns the key of an ordered pair of keys.
    #[inline(always)]
    pub(crate) fn combine(&self, first: Key, second: Key) -> Key {
        let first = self.0.product(TABLE_LANE, (first.low, first.high));
        Key::from_wide(first.wrapping_add(self.0.product(METADATA_LANE, (second.low, second.high))))
    }

    /// Starts hashing a list of keys.
    #[inline]
    pub(crate) fn mixer(&self) -> Mixer<'_> {
        Mixer {
            secret: &self.0,
            sum: 0,
            count: 0,
        }
    }
}

/// Computes series keys from the raw bytes of their label references and metadata.
#[derive(Clone, Copy)]
pub(crate) struct ReferencesHasher<'a> {
    secret: &'a Secret,
    table: u128,
}

impl ReferencesHasher<'_> {
    /// Returns the key of a series, or `None` if its references or metadata are too long for this fast path.
    #[inline(always)]
    pub(crate) fn key(&self, references: &[u8], metadata: &[u8]) -> Option<Key> {
        if references.len() > TABLE_LANE * PAIR_BYTES || metadata.len() > PAIR_BYTES {
            return None;
        }
        let lengths = (references.len() << 8 | metadata.len()) as u128;
        let mut sum = self.table.wrapping_add(lengths);
        if !metadata.is_empty() {
            sum = sum.wrapping_add(self.secret.product(METADATA_LANE, pair(metadata)));
        }
        let references = pair_by_pair(references, references, &self.secret.lanes);
        Some(Key::from_wide(sum.wrapping_add(references)))
    }
}

impl Secret {
    /// Returns the sum of products of at most one block of bytes.
    #[inline(always)]
    fn block(&self, bytes: &[u8]) -> u128 {
        let (groups, rest) = bytes.as_chunks::<{ UNROLL * PAIR_BYTES }>();
        let (lanes, _) = self.lanes.as_chunks::<UNROLL>();
        let mut sum = 0u128;
        for (group, lanes) in groups.iter().zip(lanes) {
            for (words, lane) in group.as_chunks().0.iter().zip(lanes) {
                sum = sum.wrapping_add(product(words_of(words), *lane));
            }
        }
        let lanes = &self.lanes[(groups.len() * UNROLL).min(LANES)..];
        sum.wrapping_add(pair_by_pair(bytes, rest, lanes))
    }

    #[inline(always)]
    fn product(&self, lane: usize, words: (u64, u64)) -> u128 {
        product(words, self.lanes[lane % LANES])
    }
}

/// Returns the NH sum of products over `bytes`, computed 16 bytes at a time. `bytes` is a suffix of `all`, whose last
/// 16 bytes are hashed in place of a shorter remainder.
#[inline(always)]
fn pair_by_pair(all: &[u8], mut bytes: &[u8], lanes: &[(u64, u64)]) -> u128 {
    let mut sum = 0u128;
    for lane in lanes {
        let Some((words, remainder)) = bytes.split_first_chunk() else {
            if !bytes.is_empty() {
                // Fewer than 16 bytes remain, so hash the input's last 16 bytes, some of which were already hashed. The
                // input's length is part of the sum, so the overlap causes no ambiguity.
                let words = all.last_chunk().map_or_else(|| pair(bytes), words_of);
                sum = sum.wrapping_add(product(words, *lane));
            }
            break;
        };
        sum = sum.wrapping_add(product(words_of(words), *lane));
        bytes = remainder;
    }
    sum
}

#[inline(always)]
fn product((low, high): (u64, u64), (one, other): (u64, u64)) -> u128 {
    u128::from(low.wrapping_add(one)) * u128::from(high.wrapping_add(other))
}

#[inline]
fn words_of(bytes: &[u8; PAIR_BYTES]) -> (u64, u64) {
    let wide = u128::from_le_bytes(*bytes);
    (wide as u64, (wide >> 64) as u64)
}

/// Packs at most 16 bytes into two words. Distinct inputs of equal length give distinct results.
#[inline]
fn pair(bytes: &[u8]) -> (u64, u64) {
    if let (Some(first), Some(last)) = (bytes.first_chunk::<8>(), bytes.last_chunk::<8>()) {
        return (u64::from_le_bytes(*first), u64::from_le_bytes(*last));
    }
    if let (Some(first), Some(last)) = (bytes.first_chunk::<4>(), bytes.last_chunk::<4>()) {
        return (u32::from_le_bytes(*first).into(), u32::from_le_bytes(*last).into());
    }
    let word = bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    (word, 0)
}

/// Hashes an ordered list of keys as a sum of products with one secret per lane, so that the products are independent
/// of each other. The inputs are already keyed hashes, which senders cannot choose.
#[derive(Clone, Copy)]
pub(crate) struct Mixer<'a> {
    secret: &'a Secret,
    sum: u128,
    count: usize,
}

impl Mixer<'_> {
    #[inline]
    pub(crate) fn add(&mut self, key: Key) {
        let lane = self.count % LANES;
        if lane == 0 {
            self.sum = self.sum.wrapping_mul(self.secret.step);
        }
        self.sum = self.sum.wrapping_add(self.secret.product(lane, (key.low, key.high)));
        self.count += 1;
    }

    /// Returns the number of keys added.
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns the key of the list of added keys. The list's length is part of the hash.
    #[inline]
    pub(crate) fn finish(self) -> Key {
        Key::from_wide(self.sum.wrapping_add(self.count as u128))
    }
}

impl Key {
    /// Returns a key that is as unlikely to belong to a series as a random one.
    pub(super) fn inverted(self) -> Self {
        Self {
            low: !self.low,
            high: !self.high,
        }
    }

    /// Returns a key that represents a small number in a [`Mixer`].
    pub(crate) fn from_number(number: u64) -> Self {
        Key {
            low: number,
            high: number,
        }
    }

    /// Returns a well-mixed 64-bit hash. The raw key is unsuitable, since a product's low bits are weaker than its high
    /// bits.
    #[inline]
    pub(super) fn spread(self) -> u64 {
        // XOR each half with an arbitrary odd constant first, so that a half that is zero or small does not weaken the
        // product.
        let wide = u128::from(self.low ^ 0x9e37_79b9_7f4a_7c15) * u128::from(self.high ^ 0xd1b5_4a32_d192_ed03);
        (wide >> 64) as u64 ^ wide as u64
    }

    #[inline]
    pub(crate) fn wide(self) -> u128 {
        u128::from(self.high) << 64 | u128::from(self.low)
    }

    #[inline]
    pub(crate) fn from_wide(wide: u128) -> Self {
        Key {
            low: wide as u64,
            high: (wide >> 64) as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::hasher;
    use std::collections::HashSet;

    #[test]
    fn any_difference_in_bytes_or_length_changes_the_key() {
        let hasher = hasher();
        let mut keys = HashSet::new();
        let mut count = 0;
        for len in (0..200).chain([1_000, 1_023, 1_024, 1_025, 1_039, 1_040, 2_047, 2_048, 2_049, 5_000]) {
            let mut bytes = vec![0; len];
            keys.insert(hasher.key(&bytes));
            for offset in (0..len).filter(|offset| len < 200 || offset % 7 == 0 || offset + 20 > len) {
                for value in [1, 0x80] {
                    bytes[offset] = value;
                    keys.insert(hasher.key(&bytes));
                    count += 1;
                }
                bytes[offset] = 0;
            }
            count += 1;
        }
        assert_eq!(keys.len(), count);
        let spread: HashSet<u64> = keys.iter().map(|key| key.spread()).collect();
        assert_eq!(spread.len(), count, "what the index looks at differs as well");
    }

    #[test]
    fn reordering_the_64_bit_words_of_the_input_changes_the_key() {
        let hasher = hasher();
        let mut bytes: Vec<u8> = (0..64).collect();
        let key = hasher.key(&bytes);
        bytes.rotate_left(8);
        assert_ne!(hasher.key(&bytes), key, "by a word");
        bytes.rotate_left(8);
        assert_ne!(hasher.key(&bytes), key, "by a pair");
        bytes.rotate_right(16);
        assert_eq!(hasher.key(&bytes), key);
    }

    #[test]
    fn mixed_64_bit_hashes_of_keys_are_evenly_distributed() {
        let hasher = hasher();
        let mut buckets = [0u32; 256];
        for number in 0..25_600u32 {
            buckets[hasher.key(&number.to_le_bytes()).spread() as u8 as usize] += 1;
        }
        assert!(buckets.iter().all(|count| (40..180).contains(count)), "{buckets:?}");
    }

    #[test]
    fn series_key_from_raw_references_depends_on_symbol_table_references_and_metadata() {
        let hasher = hasher();
        let tables = [hasher.key(b"one"), hasher.key(b"other")];
        let mut keys = HashSet::new();
        let mut count = 0;
        for table in tables {
            let hasher = hasher.references(table);
            for len in (0..40).chain([975, 976, 991, 992]) {
                for metadata in 0..=16 {
                    let (references, metadata) = (vec![7; len], vec![7; metadata]);
                    keys.extend(hasher.key(&references, &metadata));
                    count += 1;
                }
            }
            assert_eq!(hasher.key(&[7; 993], &[]), None);
            assert_eq!(hasher.key(&[7; 9], &[7; 17]), None);
        }
        assert_eq!(keys.len(), count);
    }
}
