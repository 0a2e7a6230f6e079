//! The interface between a decoder and the receiver.

use model::{
    metadata::Metadata,
    sample::{FloatSample, HistogramSample},
    time::Timestamp,
};

/// Maximum number of buckets, bounds or quantiles in one data point or line.
pub(crate) const BUCKETS_MAX: usize = 16_384;

/// Maximum number of exemplars kept per data point or line.
pub(crate) const EXEMPLARS_MAX: usize = 1_024;

/// A hash of everything that determines the labels and the metadata of a series.
pub type Key = u128;

/// A label name and value, not validated.
pub type Pair<'a> = (&'a [u8], &'a [u8]);

/// The position of a series in the request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Locator {
    /// The byte offset of the series' line or data point in the body.
    pub offset: u32,
    /// A decoder-specific value that, together with `offset`, is needed to find the series' labels.
    pub detail: u32,
}

/// The decoded identity of a series.
#[derive(Debug, Clone, Copy)]
pub struct Series<'a> {
    /// The labels of the series, in any order.
    pub labels: &'a [Pair<'a>],
    /// The metadata of the series' metric family, if known.
    pub metadata: Option<&'a Metadata>,
    /// Whether the metadata may become the labels `__type__` and `__unit__`.
    pub is_typed: bool,
}

impl Series<'_> {
    /// Returns the total length in bytes of the label names and values.
    pub fn label_bytes(&self) -> usize {
        self.labels.iter().map(|(name, value)| name.len() + value.len()).sum()
    }
}

/// Receives the samples of a body.
pub trait Sink {
    /// Hashes `bytes`. Decoders treat equal hashes as equal input, so the hash must not collide in practice.
    fn hash(&self, bytes: &[u8]) -> Key;

    /// Hashes two keys into one, which must not collide in practice. The second may be a plain number instead of a
    /// hash.
    fn combine(&self, first: Key, second: Key) -> Key;

    /// Whether the cursor should pause after the current line or data point.
    fn is_full(&self) -> bool;

    /// Adds an exemplar to the next sample. A timestamp of 0 means the sample's timestamp.
    fn exemplar(&mut self, labels: &[Pair<'_>], value: f64, at: Timestamp);

    /// Adds a float sample.
    fn float(&mut self, key: Key, locator: Locator, sample: FloatSample);

    /// Adds one or more float samples of a series.
    fn floats(&mut self, key: Key, locator: Locator, samples: &[FloatSample]) {
        for sample in samples {
            self.float(key, locator, *sample);
        }
    }

    /// Adds a valid native histogram.
    fn histogram(&mut self, key: Key, locator: Locator, sample: HistogramSample);

    /// Reports a line or data point that cannot be stored.
    fn reject(&mut self, cause: impl FnOnce() -> String);

    /// Reports an Influx string field, which has no numeric value to store.
    fn skip_string(&mut self);
}

/// Formats user input for an error message: quoted, escaped and shortened.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 60;
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(SHOWN_BYTES_MAX)]);
    let more = if bytes.len() > SHOWN_BYTES_MAX { "…" } else { "" };
    format!("{text:?}{more}")
}
