//! Label sets: what identifies a series.

mod packed;
mod escape;

pub use escape::escape_invalid_utf8;
use packed::Packed;
use std::{cmp::Ordering, fmt};

/// The label that holds the metric name.
pub const METRIC_NAME: &str = "__name__";

/// A label set, sorted by name, without empty values and without a name twice.
///
/// All of it lies in one shared piece of memory, so a clone is a reference count and reading never allocates. The set without labels, which
/// is what aggregations over everything look at, has none.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Labels(Option<Packed>);

const _: () = assert!(size_of::<Labels>() == 8, "a series of a batch has room for it");

/// Why a list of pairs is no label set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// A label has the empty string for a name.
    #[error("a label name is empty")]
    EmptyName,
    /// The same name stands twice.
    #[error("duplicated label {0}")]
    Duplicate(String),
}

impl Labels {
    /// The label set without labels.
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

    /// The label set whose names and values lie one behind the other in `text` and end at `ends`: what [`Self::raw`] gives. The caller
    /// vouches for distinct names that are sorted, and for values that are not empty. `None` if one of them is not UTF-8.
    pub fn from_raw(text: &[u8], ends: &[u32]) -> Option<Self> {
        if ends.is_empty() && text.is_empty() {
            return Some(Self(None));
        }
        if !ends.len().is_multiple_of(2) || !ends.is_sorted() {
            return None;
        }
        let packed = Packed::written(ends.len(), text.len(), |to_ends, to_text| {
            to_ends.copy_from_slice(ends);
            to_text.copy_from_slice(text);
        });
        packed.map(|packed| Self(Some(packed)))
    }

    /// The same of names and values that lie apart.
    pub fn from_pairs(pairs: &[(&[u8], &[u8])]) -> Option<Self> {
        if pairs.is_empty() {
            return Some(Self(None));
        }
        let len = pairs.iter().map(|(name, value)| name.len() + value.len()).sum();
        let packed = Packed::written(2 * pairs.len(), len, |ends, text| {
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

    /// Bytes of all names and values together.
    pub fn text_len(&self) -> usize {
        self.raw().0.len()
    }

    /// Name and value number `index`, which must be below [`Labels::len`].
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

    /// The text of all names and values in one piece, and where each of them ends: what tells label sets apart, without going through them.
    #[inline]
    pub fn raw(&self) -> (&str, &[u32]) {
        self.0.as_ref().map_or(("", &[]), Packed::parts)
    }

    /// The value of `name`, if the label is there.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(n, _)| *n == name).map(|(_, value)| value)
    }

    /// The metric name, or the empty string.
    #[inline]
    pub fn metric_name(&self) -> &str {
        self.get(METRIC_NAME).unwrap_or("")
    }

    /// The same set without the labels for which `drop` says yes.
    pub fn without(&self, drop: impl Fn(&str) -> bool) -> Self {
        self.filtered(|name| !drop(name))
    }

    /// The same set with only the labels for which `keep` says yes.
    pub fn filtered(&self, keep: impl Fn(&str) -> bool) -> Self {
        let mut builder = LabelsBuilder::default();
        for (name, value) in self.iter().filter(|(name, _)| keep(name)) {
            builder.push(name, value);
        }
        builder.build_sorted()
    }

    /// The same set with `name` set to `value`; an empty value removes the label.
    pub fn with(&self, name: &str, value: &str) -> Self {
        let mut builder = LabelsBuilder::with_capacity(self.text_len() + name.len() + value.len(), self.len() + 1);
        let mut placed = false;
        for (n, v) in self.iter() {
            if !placed && n >= name {
                builder.push(name, value);
                placed = true;
            }
            if n != name {
                builder.push(n, v);
            }
        }
        if !placed {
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
    /// It is the layout of `labels.Labels.Hash` in Prometheus's slice-labels build, which Thanos uses for its rings, and is safe to send
    /// and store.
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
    /// Ends of the names and values that are left.
    ends: &'a [u32],
    /// Where the next name begins.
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

/// Pair by pair, name before value; the shorter set first when one begins the other (Prometheus's order of series).
///
/// Sorting and merging series is comparing labels, and those of a metric have most of their text in common. So the texts are
/// compared as a whole first, and the ends only tell whether the first difference lies inside the same name or value.
impl Ord for Labels {
    fn cmp(&self, other: &Self) -> Ordering {
        let ((text, ends), (other_text, other_ends)) = (self.raw(), other.raw());
        let shared = ends.len().min(other_ends.len());
        let same_ends = (0..shared).find(|&at| ends[at] != other_ends[at]).unwrap_or(shared);
        let end_of = |text: &str, ends: &[u32]| ends.get(same_ends).map_or(text.len(), |&end| end as usize);
        let (mine, theirs) = (end_of(text, ends), end_of(other_text, other_ends));
        // Up to here bytes of the same place belong to the same name or value.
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

/// Whether `name` can stand unquoted as a label name: `[a-zA-Z_][a-zA-Z0-9_]*`.
pub fn is_legacy_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
        && bytes.all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

/// Whether `name` can stand unquoted as the name of a metric, which may have colons: `[a-zA-Z_:][a-zA-Z0-9_:]*`.
pub fn is_legacy_metric_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes
        .next()
        .is_some_and(|b| b.is_ascii_alphabetic() || b"_:".contains(&b))
        && bytes.all(|b| b.is_ascii_alphanumeric() || b"_:".contains(&b))
}

/// Collects pairs in any order and makes [`Labels`] of them. It can be used again after each build.
#[derive(Debug, Default)]
pub struct LabelsBuilder {
    text: String,
    ends: Vec<u32>,
}

impl LabelsBuilder {
    /// A builder with room for so many bytes of text in so many labels. Growing label by label would copy them several times.
    pub fn with_capacity(text_bytes: usize, labels: usize) -> Self {
        Self {
            text: String::with_capacity(text_bytes),
            ends: Vec::with_capacity(2 * labels),
        }
    }

    /// Adds a pair; one with an empty value is left out.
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

    /// Makes the set of pairs that are already sorted by name and distinct; the caller vouches for it.
    pub fn build_sorted(&mut self) -> Labels {
        // Strings and their ends, so they are texts.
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
    fn pairs_are_walked_from_both_ends() {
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
    fn label_sets_are_made_of_bytes_where_each_text_is_whole() {
        let labels = Labels::new([("a", "ü"), ("bb", "2")]).unwrap();
        let (text, ends) = labels.raw();
        assert_eq!(Labels::from_raw(text.as_bytes(), ends), Some(labels.clone()));
        assert_eq!(Labels::from_raw(b"", &[]), Some(Labels::empty()));
        for (text, ends) in [
            // A name and a value that are a character together.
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
    fn names_twice_or_empty_are_errors() {
        assert_eq!(
            Labels::new([("a", "1"), ("a", "2")]),
            Err(LabelError::Duplicate("a".into()))
        );
        assert_eq!(Labels::new([("", "1")]), Err(LabelError::EmptyName));
    }

    #[test]
    fn with_replaces_adds_and_removes() {
        let labels = Labels::new([("b", "1"), ("d", "2")]).unwrap();
        assert_eq!(labels.with("a", "0").to_string(), r#"{a="0", b="1", d="2"}"#);
        assert_eq!(labels.with("b", "9").to_string(), r#"{b="9", d="2"}"#);
        assert_eq!(labels.with("e", "9").to_string(), r#"{b="1", d="2", e="9"}"#);
        assert_eq!(labels.with("d", "").to_string(), r#"{b="1"}"#);
    }

    proptest::proptest! {
        #[test]
        fn order_is_that_of_the_pairs(
            a in proptest::collection::btree_map("[ab]{1,3}", "[ab]{1,3}", 0..4),
            b in proptest::collection::btree_map("[ab]{1,3}", "[ab]{1,3}", 0..4),
        ) {
            let [one, other] = [&a, &b].map(|pairs| Labels::new(pairs).unwrap());
            proptest::prop_assert_eq!(one.cmp(&other), a.iter().cmp(b.iter()));
            proptest::prop_assert_eq!(one.cmp(&other) == Ordering::Equal, one == other);
        }
    }

    #[test]
    fn order_is_pair_by_pair() {
        let short = Labels::new([("a", "1")]).unwrap();
        let long = Labels::new([("a", "1"), ("b", "1")]).unwrap();
        let later = Labels::new([("a", "2")]).unwrap();
        assert!(short < long && long < later);
    }
}
