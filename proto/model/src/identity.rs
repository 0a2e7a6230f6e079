//! Series identities and shared label sets, for series whose label names and values are symbol ids.
//!
//! A query that needs one label of many series should not build the strings of all the other labels, even if it must
//! merge series from the head and from blocks. Each source therefore returns an [`Identity`] with each series: a
//! 128-bit hash of all its labels. The hashes of recent labels are cached, so a series costs one lookup and one
//! addition per label.

use crate::label::{Labels, LabelsBuilder};
use std::{collections::HashMap, sync::Arc};
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// A keyed 128-bit hash of a label set. Identities are comparable only if they were computed with the same key.
///
/// It is the sum of the hashes of the label pairs, so their order is irrelevant. The probability of a collision among
/// 100 million series is below 10⁻²², and a collision cannot be constructed without the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Identity {
    /// The low 64 bits, which are uniform enough for hash tables.
    pub low: u64,
    high: u64,
}

impl Identity {
    /// The identity of the series with these labels.
    pub fn of(labels: &Labels, key: u64) -> Self {
        Self::of_pairs(labels.iter(), key)
    }

    /// The identity of the series with these names and values.
    pub fn of_pairs<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>, key: u64) -> Self {
        let mut identity = Self::default();
        for (name, value) in pairs {
            identity.add(hash(name, key), hash(value, key));
        }
        identity
    }

    /// Returns the identity of this label set with the labels of `other` added.
    #[inline]
    pub fn with(self, other: Self) -> Self {
        Self {
            low: self.low.wrapping_add(other.low),
            high: self.high.wrapping_add(other.high),
        }
    }

    /// Returns the identity of this label set with the labels of `other` removed.
    #[inline]
    pub fn without(self, other: Self) -> Self {
        Self {
            low: self.low.wrapping_sub(other.low),
            high: self.high.wrapping_sub(other.high),
        }
    }

    /// All 128 bits.
    #[inline]
    pub fn to_bits(self) -> u128 {
        u128::from(self.high) << 64 | u128::from(self.low)
    }

    #[inline]
    fn add(&mut self, name: [u64; 2], value: [u64; 2]) {
        // The value's hash is rotated so that swapping name and value gives a different result.
        let low = folded(name[0] ^ value[0].rotate_left(17), name[1].wrapping_add(value[1]));
        let high = folded(
            name[1] ^ value[0].rotate_left(41),
            name[0].wrapping_add(value[1].rotate_left(29)),
        );
        self.low = self.low.wrapping_add(low);
        self.high = self.high.wrapping_add(high);
    }
}

/// Returns the XOR of the two halves of the 128-bit product.
#[inline]
fn folded(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}

fn hash(text: &str, key: u64) -> [u64; 2] {
    let hash = xxh3_128_with_seed(text.as_bytes(), key);
    [hash as u64, (hash >> 64) as u64]
}

/// The number of labels in the cache of an [`Identifier`]. Most labels repeat from series to series.
const CACHED_LABELS: usize = 1 << 10;

/// The cached contribution of one label to a series' label summary, a [`Description`].
#[derive(Debug, Clone, Copy)]
struct Term {
    pair: (u32, u32),
    identity: Identity,
    shown_bytes: u32,
    is_replica: bool,
}

/// A summary of a series' labels: their hashes and size. A distributed read uses it to recognise the same series in
/// different sources without transferring the labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Description {
    /// The hash of all labels of the series.
    pub identity: Identity,
    /// The hash of only those labels that distinguish HA replicas.
    pub replica: Identity,
    /// Total length in bytes of the label names and values that are returned for the series.
    pub shown_bytes: usize,
}

impl Description {
    /// Returns the summary of this label set with the labels that `other` summarises added.
    #[inline]
    pub fn with(self, other: Self) -> Self {
        Self {
            identity: self.identity.with(other.identity),
            replica: self.replica.with(other.replica),
            shown_bytes: self.shown_bytes + other.shown_bytes,
        }
    }
}

/// Computes the identities of series whose label names and values are symbol ids.
#[derive(Debug)]
pub struct Identifier {
    key: u64,
    replica_labels: Arc<[String]>,
    shown: Option<Arc<[String]>>,
    /// A direct-mapped cache of per-label results, allocated on first use.
    cache: Vec<Option<Term>>,
}

impl Identifier {
    /// Creates an identifier. All sources whose identities are compared must use the same `key`.
    pub fn new(key: u64) -> Self {
        Self::describing(key, Arc::default(), None)
    }

    /// Creates an identifier for use with [`Self::describe`]. `shown` names the labels that are returned for each
    /// series; `None` means all.
    pub fn describing(key: u64, replica_labels: Arc<[String]>, shown: Option<Arc<[String]>>) -> Self {
        Self {
            key,
            replica_labels,
            shown,
            cache: Vec::new(),
        }
    }

    /// Clears the cache. Call it when the symbol table changes.
    pub fn forget(&mut self) {
        self.cache.clear();
    }

    /// Returns the identity of a series with these (name, value) symbol ids. `text` resolves a symbol id.
    pub fn identify<'t, E>(
        &mut self,
        pairs: &[(u32, u32)],
        text: impl Fn(u32) -> Result<&'t str, E>,
    ) -> Result<Identity, E> {
        Ok(self.describe(pairs, text)?.identity)
    }

    /// Like [`Self::identify`], but returns the full [`Description`].
    #[inline]
    pub fn describe<'t, E>(
        &mut self,
        pairs: &[(u32, u32)],
        text: impl Fn(u32) -> Result<&'t str, E>,
    ) -> Result<Description, E> {
        if self.cache.is_empty() {
            self.cache.resize(CACHED_LABELS, None);
        }
        let mut sum = Description::default();
        for &pair in pairs {
            let mixed = (u64::from(pair.0) << 32 | u64::from(pair.1)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let slot = (mixed >> (64 - CACHED_LABELS.ilog2())) as usize;
            let term = match self.cache[slot] {
                Some(term) if term.pair == pair => term,
                _ => self.learn(slot, pair, (text(pair.0)?, text(pair.1)?)),
            };
            sum.identity = sum.identity.with(term.identity);
            sum.shown_bytes += term.shown_bytes as usize;
            if term.is_replica {
                sum.replica = sum.replica.with(term.identity);
            }
        }
        Ok(sum)
    }

    #[inline(never)]
    fn learn(&mut self, slot: usize, pair: (u32, u32), (name, value): (&str, &str)) -> Term {
        let is_in = |names: &[String]| names.iter().any(|other| other == name);
        let bytes = u32::try_from(name.len() + value.len()).unwrap_or(u32::MAX);
        let mut term = Term {
            pair,
            identity: Identity::default(),
            shown_bytes: if self.shown.as_deref().is_none_or(is_in) {
                bytes
            } else {
                0
            },
            is_replica: is_in(&self.replica_labels),
        };
        term.identity.add(hash(name, self.key), hash(value, self.key));
        *self.cache[slot].insert(term)
    }
}

/// Symbol ids of label names and values.
type Pairs = [(u32, u32)];

/// Builds label sets from symbol ids, sharing one allocation between equal sets.
#[derive(Debug, Default)]
pub struct SharedLabels {
    known: HashMap<Box<Pairs>, Labels, foldhash::fast::RandomState>,
    /// The most recent result, which the next call usually repeats.
    last: Option<(Vec<(u32, u32)>, Labels)>,
    builder: LabelsBuilder,
}

impl SharedLabels {
    /// Clears the cache. Call it when the symbol table changes.
    pub fn forget(&mut self) {
        self.known.clear();
        self.last = None;
    }

    /// Returns the label set for `pairs`, which must be sorted by name. `text` resolves a symbol id.
    pub fn labels<'t, E>(&mut self, pairs: &Pairs, text: impl Fn(u32) -> Result<&'t str, E>) -> Result<Labels, E> {
        if let Some((last, labels)) = &self.last
            && last == pairs
        {
            return Ok(labels.clone());
        }
        let labels = match self.known.get(pairs) {
            Some(labels) => labels.clone(),
            None => {
                let texts: Result<Vec<_>, E> = pairs.iter().map(|pair| Ok((text(pair.0)?, text(pair.1)?))).collect();
                texts?.iter().for_each(|(name, value)| self.builder.push(name, value));
                let labels = self.builder.build_sorted();
                self.known.insert(pairs.into(), labels.clone());
                labels
            }
        };
        let (last, shared) = self.last.get_or_insert_default();
        last.clear();
        last.extend_from_slice(pairs);
        shared.clone_from(&labels);
        Ok(labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::convert::Infallible;

    const TEXTS: [&str; 6] = ["", "a", "b", "ab", "ba", "c"];

    fn text(number: u32) -> Result<&'static str, Infallible> {
        Ok(TEXTS[number as usize])
    }

    proptest! {
        #[test]
        fn identities_are_equal_exactly_when_labels_are_equal(
            one in proptest::collection::btree_map(1u32..6, 1u32..6, 0..5),
            other in proptest::collection::btree_map(1u32..6, 1u32..6, 0..5),
            key: u64,
        ) {
            let mut identifier = Identifier::new(key);
            let [(one, by_number), (other, other_by_number)] = [one, other].map(|pairs| {
                let pairs: Vec<(u32, u32)> = pairs.into_iter().collect();
                let texts = pairs.iter().map(|pair| (TEXTS[pair.0 as usize], TEXTS[pair.1 as usize]));
                (Labels::new(texts).unwrap(), identifier.identify(&pairs, text).unwrap())
            });
            prop_assert_eq!(by_number, Identity::of(&one, key));
            prop_assert_eq!(other_by_number, Identity::of(&other, key));
            prop_assert_eq!(by_number == other_by_number, one == other);
            prop_assert_eq!(by_number.low == other_by_number.low, one == other);
            prop_assert_eq!(by_number.high == other_by_number.high, one == other);
        }
    }

    #[test]
    fn clearing_the_caches_lets_symbol_ids_resolve_to_new_strings() {
        let (mut identifier, mut shared) = (Identifier::new(1), SharedLabels::default());
        let before = |_| Ok::<_, Infallible>("x");
        let later = |_| Ok::<_, Infallible>("y");
        let first = identifier.identify(&[(0, 4096)], before).unwrap();
        assert_eq!(shared.labels(&[(0, 4096)], before).unwrap().to_string(), r#"{x="x"}"#);
        identifier.forget();
        shared.forget();
        assert_ne!(identifier.identify(&[(0, 4096)], later).unwrap(), first);
        assert_eq!(shared.labels(&[(0, 4096)], later).unwrap().to_string(), r#"{y="y"}"#);
        // An unknown symbol id returns an error and leaves no state behind.
        assert_eq!(
            shared.labels(&[(0, 7)], |number| if number == 7 { Err("none") } else { Ok("x") }),
            Err("none")
        );
        assert_eq!(identifier.identify(&[(9, 7)], |_| Err("none")), Err("none"));
        assert_eq!(shared.labels(&[], later).unwrap(), Labels::empty());
    }
}
