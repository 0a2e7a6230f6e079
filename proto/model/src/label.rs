//! Label sets, which identify series.

mod packed;
mod escape;
mod sort;

pub use escape::escape_invalid_utf8;
use packed::Packed;
pub use sort::sort_by_labels;
use std::{cmp::Ordering, fmt};

/// The label that holds the metric name.
pub const METRIC_NAME: &str = "__name__";

/// A label set, sorted by name, without empty values or duplicate names.
///
/// The set is one reference-counted allocation, so cloning is cheap and reading never allocates. The empty set, which
/// aggregations without grouping use, needs no allocation.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Labels(Option<Packed>);

const _: () = assert!(size_of::<Labels>() == 8, "a series of a batch has room for it");

/// The reason a list of pairs is not a valid label set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// A label name is empty.
    #[error("a label name is empty")]
    EmptyName,
    /// A label name occurs twice.
    #[error("duplicated label {0}")]
    Duplicate(String),
}

impl Labels {
    /// Returns the empty label set.
    pub fn empty() -> Self {
        Self(None)
    }

    /// Makes a label set of pairs in any order. Pairs with an empty value are dropped, as in Prometheus.
    pub fn new<N: AsRef<str>, V: AsRef<str>>(pairs: impl IntoIterator<Item = (N, V)>) -> Result<Self, LabelError> {
        let mut builder = LabelsBuilder::default();
        for (name, value) in pairs {
            builder.push(name.as_ref(), value.as_ref());
        }
        builder.build()
    }

    /// Builds a label set from the representation that [`Self::raw`] returns: concatenated names and values, and their
    /// end offsets. The caller guarantees sorted, distinct names and non-empty values. Returns `None` if the offsets
    /// are inconsistent or a string is not UTF-8.
    pub fn from_raw(text: &[u8], ends: &[u32]) -> Option<Self> {
        if ends.is_empty() && text.is_empty() {
            return Some(Self(None));
        }
        if !ends.len().is_multiple_of(2) || !ends.is_sorted() {
            return None;
        }
        let packed = Packed::build(ends.len(), text.len(), |to_ends, to_text| {
            to_ends.copy_from_slice(ends);
            to_text.copy_from_slice(text);
        });
        packed.map(|packed| Self(Some(packed)))
    }

    /// Like [`Self::from_raw`], for separate name and value slices.
    pub fn from_pairs(pairs: &[(&[u8], &[u8])]) -> Option<Self> {
        if pairs.is_empty() {
            return Some(Self(None));
        }
        let len = pairs.iter().map(|(name, value)| name.len() + value.len()).sum();
        let packed = Packed::build(2 * pairs.len(), len, |ends, text| {
            let mut begin = 0;
            for ([middle, end], (name, value)) in ends.as_chunks_mut().0.iter_mut().zip(pairs) {
                for (to_end, part) in [(middle, name), (end, value)] {
                    let end = begin + part.len();
                    text[begin..end].copy_from_slice(part);
                    (begin, *to_end) = (end, end as u32);
                }
            }
        });
        packed.map(|packed| Self(Some(packed)))
    }

    /// Number of labels.
    #[inline]
    pub fn len(&self) -> usize {
        self.raw().1.len() / 2
    }

    /// Whether there are no labels.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the total length of all names and values in bytes.
    pub fn text_len(&self) -> usize {
        self.raw().0.len()
    }

    /// Returns the name and value at `index`, which must be below [`Labels::len`].
    #[inline]
    pub fn pair(&self, index: usize) -> (&str, &str) {
        let (text, ends) = self.raw();
        let start = if index == 0 { 0 } else { ends[2 * index - 1] as usize };
        let middle = ends[2 * index] as usize;
        let end = ends[2 * index + 1] as usize;
        (&text[start..middle], &text[middle..end])
    }

    /// All pairs, sorted by name.
    #[inline]
    pub fn iter(&self) -> Pairs<'_> {
        let (text, ends) = self.raw();
        Pairs { text, ends, start: 0 }
    }

    /// Returns the concatenated names and values and the end offset of each. This is enough to compare or hash label
    /// sets without iterating.
    #[inline]
    pub fn raw(&self) -> (&str, &[u32]) {
        self.0.as_ref().map_or(("", &[]), Packed::parts)
    }

    /// Starts loading the set into the CPU cache. Affects only performance.
    #[inline]
    pub fn prefetch(&self) {
        self.0.iter().for_each(Packed::prefetch);
    }

    /// Returns the value of the label `name`, if present.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(n, _)| *n == name).map(|(_, value)| value)
    }

    /// The metric name, or the empty string.
    #[inline]
    pub fn metric_name(&self) -> &str {
        self.get(METRIC_NAME).unwrap_or("")
    }

    /// Returns a copy without the labels whose names satisfy `drop`.
    pub fn without(&self, drop: impl Fn(&str) -> bool) -> Self {
        self.filtered(|name| !drop(name))
    }

    /// Returns a copy with only the labels whose names satisfy `keep`.
    pub fn filtered(&self, keep: impl Fn(&str) -> bool) -> Self {
        let mut builder = LabelsBuilder::with_capacity(self.text_len(), self.len());
        for (name, value) in self.iter().filter(|(name, _)| keep(name)) {
            builder.push(name, value);
        }
        builder.build_sorted()
    }

    /// Returns a copy with `name` set to `value`. An empty value removes the label.
    pub fn with(&self, name: &str, value: &str) -> Self {
        let mut builder = LabelsBuilder::with_capacity(self.text_len() + name.len() + value.len(), self.len() + 1);
        let mut inserted = false;
        for (n, v) in self.iter() {
            if !inserted && n >= name {
                builder.push(name, value);
                inserted = true;
            }
            if n != name {
                builder.push(n, v);
            }
        }
        if !inserted {
            builder.push(name, value);
        }
        builder.build_sorted()
    }

    /// The union with `external`, whose values replace those of the same name.
    pub fn overridden_by(&self, external: &Labels) -> Self {
        let mut builder =
            LabelsBuilder::with_capacity(self.text_len() + external.text_len(), self.len() + external.len());
        let mut added = external.iter().peekable();
        for (name, value) in self.iter() {
            while let Some((external_name, external_value)) = added.next_if(|(external_name, _)| *external_name < name)
            {
                builder.push(external_name, external_value);
            }
            match added.next_if(|(external_name, _)| *external_name == name) {
                Some((_, external_value)) => builder.push(name, external_value),
                None => builder.push(name, value),
            }
        }
        added.for_each(|(name, value)| builder.push(name, value));
        builder.build_sorted()
    }

    /// A stable 64-bit hash: xxh64, seed 0, over every name and value each followed by the byte 0xff.
    ///
    /// It is the layout of `labels.Labels.Hash` in Prometheus's slice-labels build, which Thanos uses for its rings,
    /// and is safe to send and store.
    pub fn stable_hash(&self) -> u64 {
        let mut hasher = xxhash_rust::xxh64::Xxh64::new(0);
        for (name, value) in self.iter() {
            hasher.update(name.as_bytes());
            hasher.update(b"\xff");
            hasher.update(value.as_bytes());
            hasher.update(b"\xff");
        }
        hasher.digest()
    }
}

/// The pairs of a label set, from [`Labels::iter`].
#[derive(Debug, Clone)]
pub struct Pairs<'a> {
    text: &'a str,
    /// End offsets of the remaining names and values.
    ends: &'a [u32],
    /// Start offset of the next name.
    start: usize,
}

impl<'a> Iterator for Pairs<'a> {
    type Item = (&'a str, &'a str);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let ([middle, end], rest) = self.ends.split_first_chunk::<2>()?;
        let (middle, end) = (*middle as usize, *end as usize);
        let pair = (&self.text[self.start..middle], &self.text[middle..end]);
        (self.start, self.ends) = (end, rest);
        Some(pair)
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        let len = self.ends.len() / 2;
        (len, Some(len))
    }
}

impl DoubleEndedIterator for Pairs<'_> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        let (rest, [middle, end]) = self.ends.split_last_chunk::<2>()?;
        let start = rest.last().map_or(self.start, |start| *start as usize);
        self.ends = rest;
        let middle = *middle as usize;
        Some((&self.text[start..middle], &self.text[middle..*end as usize]))
    }
}

impl ExactSizeIterator for Pairs<'_> {}

impl PartialOrd for Labels {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Prometheus's series order: pair by pair, name before value, and a prefix sorts first.
///
/// Sorting and merging compare many label sets that share most of their text. The concatenated strings are therefore
/// compared in one pass, up to the first end offset that differs.
impl Ord for Labels {
    fn cmp(&self, other: &Self) -> Ordering {
        let ((text, ends), (other_text, other_ends)) = (self.raw(), other.raw());
        let shared = ends.len().min(other_ends.len());
        let same_ends = (0..shared).find(|&at| ends[at] != other_ends[at]).unwrap_or(shared);
        let end_of = |text: &str, ends: &[u32]| ends.get(same_ends).map_or(text.len(), |&end| end as usize);
        let (mine, theirs) = (end_of(text, ends), end_of(other_text, other_ends));
        // Up to this offset, both label sets split their text into names and values at the same positions, so the bytes
        // can be compared directly.
        let comparable = mine.min(theirs);
        text.as_bytes()[..comparable]
            .cmp(&other_text.as_bytes()[..comparable])
            .then(mine.cmp(&theirs))
            .then(ends.len().cmp(&other_ends.len()))
    }
}

/// `{__name__="up", job="x"}`, values quoted and escaped.
impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// `{__name__="up", job="x"}`, as Prometheus prints label sets; names that need it are quoted.
impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (index, (name, value)) in self.iter().enumerate() {
            if index > 0 {
                f.write_str(", ")?;
            }
            if is_legacy_name(name) {
                f.write_str(name)?
            } else {
                write!(f, "{name:?}")?
            }
            write!(f, "={value:?}")?;
        }
        f.write_str("}")
    }
}

/// Returns whether `name` is valid as an unquoted label name: `[a-zA-Z_][a-zA-Z0-9_]*`.
pub fn is_legacy_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
        && bytes.all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

/// Returns whether `name` is valid as an unquoted metric name: `[a-zA-Z_:][a-zA-Z0-9_:]*`.
pub fn is_legacy_metric_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes
        .next()
        .is_some_and(|b| b.is_ascii_alphabetic() || b"_:".contains(&b))
        && bytes.all(|b| b.is_ascii_alphanumeric() || b"_:".contains(&b))
}

/// Builds [`Labels`] from pairs in any order. The builder is reusable after each build.
#[derive(Debug, Default)]
pub struct LabelsBuilder {
    text: String,
    ends: Vec<u32>,
}

impl LabelsBuilder {
    /// Creates a builder with capacity for `labels` labels that total `text_bytes` bytes.
    pub fn with_capacity(text_bytes: usize, labels: usize) -> Self {
        Self {
            text: String::with_capacity(text_bytes),
            ends: Vec::with_capacity(2 * labels),
        }
    }

    /// Adds a pair, unless its value is empty.
    #[inline]
    pub fn push(&mut self, name: &str, value: &str) {
        if value.is_empty() {
            return;
        }
        self.text.push_str(name);
        self.ends.push(self.text.len() as u32);
        self.text.push_str(value);
        self.ends.push(self.text.len() as u32);
    }

    /// Checks and sorts the pairs. The builder is empty afterwards.
    pub fn build(&mut self) -> Result<Labels, LabelError> {
        let unchecked = self.build_sorted();
        let mut order: Vec<usize> = (0..unchecked.len()).collect();
        order.sort_by_key(|&index| unchecked.pair(index).0);
        for pair in order.windows(2) {
            let name = unchecked.pair(pair[1]).0;
            if unchecked.pair(pair[0]).0 == name {
                return Err(LabelError::Duplicate(name.to_owned()));
            }
        }
        if order.first().is_some_and(|&index| unchecked.pair(index).0.is_empty()) {
            return Err(LabelError::EmptyName);
        }
        if order.is_sorted() {
            return Ok(unchecked);
        }
        for index in order {
            let (name, value) = unchecked.pair(index);
            self.push(name, value);
        }
        Ok(self.build_sorted())
    }

    /// Builds the set without sorting or checks. The caller guarantees that the names are sorted and distinct.
    pub fn build_sorted(&mut self) -> Labels {
        // This cannot fail, because the offsets are the ends of valid strings.
        let labels = Labels::from_raw(self.text.as_bytes(), &self.ends).unwrap_or_default();
        self.text.clear();
        self.ends.clear();
        labels
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_sorted_and_empty_values_dropped() {
        let labels = Labels::new([("job", "x"), ("__name__", "up"), ("gone", "")]).unwrap();
        assert_eq!(labels.to_string(), r#"{__name__="up", job="x"}"#);
        assert_eq!(labels.get("job"), Some("x"));
        assert_eq!(labels.get("gone"), None);
    }

    #[test]
    fn pairs_iterate_from_both_ends() {
        let labels = Labels::new([("a", "1"), ("bb", "22"), ("c", "3")]).unwrap();
        let mut pairs = labels.iter();
        assert_eq!((pairs.len(), pairs.next()), (3, Some(("a", "1"))));
        assert_eq!(pairs.next_back(), Some(("c", "3")));
        assert_eq!(pairs.next_back(), Some(("bb", "22")));
        assert_eq!((pairs.len(), pairs.next(), pairs.next_back()), (0, None, None));
        assert_eq!(labels.iter().next_back(), Some(labels.pair(2)));
        assert_eq!(labels.raw(), ("a1bb22c3", &[1, 2, 4, 6, 7, 8][..]));
    }

    #[test]
    fn from_raw_rejects_invalid_utf8_and_bad_offsets() {
        let labels = Labels::new([("a", "ü"), ("bb", "2")]).unwrap();
        let (text, ends) = labels.raw();
        assert_eq!(Labels::from_raw(text.as_bytes(), ends), Some(labels.clone()));
        assert_eq!(Labels::from_raw(b"", &[]), Some(Labels::empty()));
        for (text, ends) in [
            // The boundary between name and value splits a character.
            ("aü".as_bytes(), &[2, 3][..]),
            (b"a\xff", &[1, 2]),
            (b"ab", &[1]),
            (b"ab", &[1, 3]),
            (b"abc", &[1, 2]),
            (b"abcd", &[3, 1, 3, 4]),
        ] {
            assert_eq!(Labels::from_raw(text, ends), None, "{text:?} {ends:?}");
        }
    }

    #[test]
    fn duplicate_or_empty_names_are_rejected() {
        assert_eq!(
            Labels::new([("a", "1"), ("a", "2")]),
            Err(LabelError::Duplicate("a".into()))
        );
        assert_eq!(Labels::new([("", "1")]), Err(LabelError::EmptyName));
    }

    #[test]
    fn setting_a_label_replaces_or_adds_it_and_an_empty_value_removes_it() {
        let labels = Labels::new([("b", "1"), ("d", "2")]).unwrap();
        assert_eq!(labels.with("a", "0").to_string(), r#"{a="0", b="1", d="2"}"#);
        assert_eq!(labels.with("b", "9").to_string(), r#"{b="9", d="2"}"#);
        assert_eq!(labels.with("e", "9").to_string(), r#"{b="1", d="2", e="9"}"#);
        assert_eq!(labels.with("d", "").to_string(), r#"{b="1"}"#);
    }

    proptest::proptest! {
        #[test]
        fn ordering_matches_lexicographic_order_of_pairs(
            a in proptest::collection::btree_map("[ab]{1,3}", "[ab]{1,3}", 0..4),
            b in proptest::collection::btree_map("[ab]{1,3}", "[ab]{1,3}", 0..4),
        ) {
            let [one, other] = [&a, &b].map(|pairs| Labels::new(pairs).unwrap());
            proptest::prop_assert_eq!(one.cmp(&other), a.iter().cmp(b.iter()));
            proptest::prop_assert_eq!(one.cmp(&other) == Ordering::Equal, one == other);
        }
    }

    #[test]
    fn label_sets_are_ordered_pair_by_pair() {
        let short = Labels::new([("a", "1")]).unwrap();
        let long = Labels::new([("a", "1"), ("b", "1")]).unwrap();
        let later = Labels::new([("a", "2")]).unwrap();
        assert!(short < long && long < later);
    }
}
