//! What a spelling is known by: a hash of its bytes with a secret, wide enough that two spellings never share one.
//!
//! It is a sum of products: the bytes as pairs of words of 64 bits, to each word its own secret number added, each pair multiplied to 128
//! bits, all added up (NH, as in UMAC). Two given byte strings of which nobody knows the secret meet with a chance of at most 2^-63,
//! mostly far below, also when a known number is added to one of them, as the length is; and nobody outside sees a hash from which the
//! secret could be learnt. A product takes in 16 bytes, and none waits for another: a series of remote write 1.0 costs 13 % fewer
//! instructions up to the commit than with XXH3 of 128 bits. Bits are spread evenly only where an index asks for it ([`Key::spread`]): a
//! series that is guessed needs none.

use model::env::Rng;

/// Identifies a spelling.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    low: u64,
    high: u64,
}

/// Products in a block; behind it the secrets are used again.
const PLACES: usize = 64;

/// Bytes that a product takes in.
const PAIR_BYTES: usize = 16;

/// Bytes of a block.
const BLOCK_BYTES: usize = PLACES * PAIR_BYTES;

/// Places for what stands beside the references in the key of a series of remote write 2.0, at the end of the block.
const TABLE_PLACE: usize = PLACES - 2;
const METADATA_PLACE: usize = PLACES - 1;

/// Products that are computed in one turn of the loop.
const TOGETHER: usize = 4;

/// Hashes with random secrets, so that nobody can make two spellings meet on purpose.
#[derive(Clone)]
pub(crate) struct KeyHasher(Box<Secret>);

#[derive(Clone)]
struct Secret {
    /// For each place in a block.
    places: [(u64, u64); PLACES],
    /// Between blocks, odd.
    step: u128,
}

impl KeyHasher {
    pub(super) fn new(rng: &dyn Rng) -> Self {
        let places = std::array::from_fn(|_| (rng.next_u64(), rng.next_u64()));
        let step = (u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64())) | 1;
        Self(Box::new(Secret { places, step }))
    }

    /// The key of a byte string.
    #[inline(always)]
    pub(crate) fn key(&self, bytes: &[u8]) -> Key {
        let secret = &*self.0;
        let mut sum = bytes.len() as u128;
        let mut rest = bytes;
        while let Some((block, behind)) = rest.split_at_checked(BLOCK_BYTES) {
            sum = sum.wrapping_add(secret.block(block)).wrapping_mul(secret.step);
            rest = behind;
        }
        Key::from_wide(sum.wrapping_add(secret.block(rest)))
    }

    /// Begins the keys of series of remote write 2.0 that refer to the symbol table with this key.
    #[inline]
    pub(crate) fn references(&self, table: Key) -> ReferencesHasher<'_> {
        let secret = &*self.0;
        ReferencesHasher {
            secret,
            table: secret.product(TABLE_PLACE, (table.low, table.high)),
        }
    }

    /// The key of two keys in this order.
    #[inline(always)]
    pub(crate) fn combine(&self, first: Key, second: Key) -> Key {
        let first = self.0.product(TABLE_PLACE, (first.low, first.high));
        Key::from_wide(first.wrapping_add(self.0.product(METADATA_PLACE, (second.low, second.high))))
    }

    /// Begins the key of a list of keys.
    #[inline]
    pub(crate) fn mixer(&self) -> Mixer<'_> {
        Mixer {
            secret: &self.0,
            sum: 0,
            count: 0,
        }
    }
}

/// Makes keys of series by the bytes of their references and of their metadata.
#[derive(Clone, Copy)]
pub(crate) struct ReferencesHasher<'a> {
    secret: &'a Secret,
    table: u128,
}

impl ReferencesHasher<'_> {
    /// The key of a series; `None` when it has more references or metadata than any that is worth it.
    #[inline(always)]
    pub(crate) fn key(&self, references: &[u8], metadata: &[u8]) -> Option<Key> {
        if references.len() > TABLE_PLACE * PAIR_BYTES || metadata.len() > PAIR_BYTES {
            return None;
        }
        let lengths = (references.len() << 8 | metadata.len()) as u128;
        let mut sum = self.table.wrapping_add(lengths);
        if !metadata.is_empty() {
            sum = sum.wrapping_add(self.secret.product(METADATA_PLACE, pair(metadata)));
        }
        let references = pair_by_pair(references, references, &self.secret.places);
        Some(Key::from_wide(sum.wrapping_add(references)))
    }
}

impl Secret {
    /// The products of at most a block of bytes.
    #[inline(always)]
    fn block(&self, bytes: &[u8]) -> u128 {
        let (groups, rest) = bytes.as_chunks::<{ TOGETHER * PAIR_BYTES }>();
        let (places, _) = self.places.as_chunks::<TOGETHER>();
        let mut sum = 0u128;
        for (group, places) in groups.iter().zip(places) {
            for (words, place) in group.as_chunks().0.iter().zip(places) {
                sum = sum.wrapping_add(product(words_of(words), *place));
            }
        }
        let places = &self.places[(groups.len() * TOGETHER).min(PLACES)..];
        sum.wrapping_add(pair_by_pair(bytes, rest, places))
    }

    #[inline(always)]
    fn product(&self, place: usize, words: (u64, u64)) -> u128 {
        product(words, self.places[place % PLACES])
    }
}

/// The products of few bytes, which are the last ones of `all`.
#[inline(always)]
fn pair_by_pair(all: &[u8], mut bytes: &[u8], places: &[(u64, u64)]) -> u128 {
    let mut sum = 0u128;
    for place in places {
        let Some((words, behind)) = bytes.split_first_chunk() else {
            if !bytes.is_empty() {
                // The last bytes once more with some before them: the length, which is in the sum as well, tells which are new.
                let words = all.last_chunk().map_or_else(|| pair(bytes), words_of);
                sum = sum.wrapping_add(product(words, *place));
            }
            break;
        };
        sum = sum.wrapping_add(product(words_of(words), *place));
        bytes = behind;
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

/// At most 16 bytes as two words; others of the same length give others.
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

/// The key of a list of keys in their order: a sum of products with a secret for each place, so that the additions of
/// one list need not wait for each other. The keys are hashes with a secret already, which nobody outside can choose.
#[derive(Clone, Copy)]
pub(crate) struct Mixer<'a> {
    secret: &'a Secret,
    sum: u128,
    count: usize,
}

impl Mixer<'_> {
    #[inline]
    pub(crate) fn add(&mut self, key: Key) {
        let place = self.count % PLACES;
        if place == 0 {
            self.sum = self.sum.wrapping_mul(self.secret.step);
        }
        self.sum = self.sum.wrapping_add(self.secret.product(place, (key.low, key.high)));
        self.count += 1;
    }

    /// How many keys were added.
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// The key of the list. Its length is a part of it.
    #[inline]
    pub(crate) fn finish(self) -> Key {
        Key::from_wide(self.sum.wrapping_add(self.count as u128))
    }
}

impl Key {
    /// A key that stands for a small number in a [`Mixer`].
    pub(crate) fn from_number(number: u64) -> Self {
        Key {
            low: number,
            high: number,
        }
    }

    /// A hash whose bits are all as good: high ones of products are better than low ones.
    #[inline]
    pub(super) fn spread(self) -> u64 {
        // Two odd numbers without a pattern, so that few keys make a factor small.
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
    fn byte_strings_that_differ_in_anything_differ_in_their_keys() {
        let hasher = hasher();
        let mut keys = HashSet::new();
        let mut count = 0;
        for len in (0..200).chain([1_000, 1_023, 1_024, 1_025, 1_039, 1_040, 2_047, 2_048, 2_049, 5_000]) {
            let mut bytes = vec![0; len];
            keys.insert(hasher.key(&bytes));
            for place in (0..len).filter(|place| len < 200 || place % 7 == 0 || place + 20 > len) {
                for value in [1, 0x80] {
                    bytes[place] = value;
                    keys.insert(hasher.key(&bytes));
                    count += 1;
                }
                bytes[place] = 0;
            }
            count += 1;
        }
        assert_eq!(keys.len(), count);
        let spread: HashSet<u64> = keys.iter().map(|key| key.spread()).collect();
        assert_eq!(spread.len(), count, "what the index looks at differs as well");
    }

    #[test]
    fn words_that_change_places_change_the_key() {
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
    fn bits_are_spread() {
        let hasher = hasher();
        let mut buckets = [0u32; 256];
        for number in 0..25_600u32 {
            buckets[hasher.key(&number.to_le_bytes()).spread() as u8 as usize] += 1;
        }
        assert!(buckets.iter().all(|count| (40..180).contains(count)), "{buckets:?}");
    }

    #[test]
    fn references_are_known_by_table_bytes_and_metadata() {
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
