//! Estimates the memory of the head from counts, without visiting its series.
//!
//! A new series is charged at once for the memory that its later samples will need, so that an admitted series can
//! always be appended to.

use crate::head::{index::Index, postings::PostingCounts};
use hashbrown::HashMap;
use model::{histogram::Histogram, label::Labels};

/// Bytes for a series' list of sealed chunks (112) and its open chunk (192), for values that compress as usual.
pub(crate) const CHUNK_BYTES: usize = 304;

/// Bytes per series, including its record, identity and shard entries.
pub(super) const SERIES_BYTES: usize = CHUNK_BYTES + 144;

/// Bytes for a name or value in a series' record, and its share of a posting list.
const SYMBOL_USE_BYTES: usize = 3;

/// Bytes per symbol, excluding its text.
const SYMBOL_BYTES: usize = 48;

/// Bytes for the short posting list of a label value.
const POSTING_BYTES: usize = 48;

/// Bytes for the empty posting lists of one tenant's label name.
const NAME_BYTES: usize = 416;

/// Bytes of per-tenant state in the commit, the index and series admission.
pub(super) const TENANT_BYTES: usize = 2048;

/// Bytes for an open histogram chunk, excluding its buckets.
const HISTOGRAM_BYTES: usize = 1536;

/// Bytes per bucket: the encoder's state (48) and its values in the shortest chunk.
const BUCKET_BYTES: usize = 96;

/// Estimates the bytes of the posting lists for these counts of label names and values.
pub(crate) fn posting_bytes(counts: PostingCounts) -> usize {
    counts.names * NAME_BYTES + counts.values * POSTING_BYTES
}

/// Returns the most bytes that a new float series adds, which is when none of its labels is known.
pub(crate) fn series_bytes_max(labels: &Labels) -> usize {
    SERIES_BYTES + labels.text_len() + labels.len() * 2 * (SYMBOL_USE_BYTES + SYMBOL_BYTES + POSTING_BYTES)
}

/// Returns the additional bytes for an open chunk of histograms like this one.
pub(crate) fn histogram_bytes(histogram: &Histogram) -> usize {
    let buckets = histogram.positive_buckets.len() + histogram.negative_buckets.len();
    let spans = histogram.positive_spans.len() + histogram.negative_spans.len();
    HISTOGRAM_BYTES + buckets * BUCKET_BYTES + (spans + histogram.custom_values.len()) * 16
}

/// The charge for a histogram series.
#[derive(Debug, Clone, Copy)]
struct HistogramCharge {
    /// The series number, which detects that the slot was reused for another series.
    number: u64,
    /// The bytes charged for the series' histograms. For a replayed series, `None` until its next histogram shows how
    /// much it needs.
    bytes: Option<usize>,
}

impl HistogramCharge {
    fn bytes(self) -> usize {
        self.bytes.unwrap_or(HISTOGRAM_BYTES + 20 * BUCKET_BYTES)
    }
}

/// The parts of the memory estimate that cannot be computed from the index's counts.
#[derive(Debug, Default)]
pub(crate) struct Footprint {
    /// The charges for histogram series, by slot.
    histograms: HashMap<u32, HistogramCharge>,
    histogram_bytes: usize,
    /// The values at the last [`Self::measure`]: the bytes held outside the head, and the index's count of dropped
    /// series.
    pub(super) other_bytes: usize,
    dropped: u64,
}

impl Footprint {
    pub(crate) fn bytes(&self, index: &Index) -> usize {
        self.series_bytes(index) + self.other_bytes
    }

    /// Returns the bytes of the series in the head.
    pub(crate) fn series_bytes(&self, index: &Index) -> usize {
        let (symbols, uses, text_bytes) = index.symbols().counts();
        let mut counts = index.posting_counts();
        // Assume a posting list for each symbol, because new symbols have none until their series are added to the
        // lists.
        counts.values = counts.values.max(symbols);
        index.len() * SERIES_BYTES
            + uses * SYMBOL_USE_BYTES
            + symbols * SYMBOL_BYTES
            + posting_bytes(counts)
            + text_bytes
            + index.tenants().len() * TENANT_BYTES
            + self.histogram_bytes
    }

    /// Returns the bytes charged for a series' histograms, if known.
    pub(super) fn histogram(&self, slot: u32, number: u64) -> Option<usize> {
        self.histograms
            .get(&slot)
            .filter(|charge| charge.number == number)?
            .bytes
    }

    pub(crate) fn set_histogram(&mut self, slot: u32, number: u64, bytes: Option<usize>) {
        let charge = HistogramCharge { number, bytes };
        self.histogram_bytes += charge.bytes();
        self.histogram_bytes -= self.histograms.insert(slot, charge).map_or(0, HistogramCharge::bytes);
    }

    /// Charges a default size for a replayed histogram series, unless a newer sample has already set its real size.
    pub(crate) fn add_replayed_histogram(&mut self, slot: u32, number: u64) {
        if self.histogram(slot, number).is_none() {
            self.set_histogram(slot, number, None);
        }
    }

    /// Removes the histogram charges of dropped series, and records `other_bytes`, the memory for series that is held
    /// outside the head.
    pub(crate) fn measure(&mut self, index: &Index, other_bytes: usize) {
        self.other_bytes = other_bytes;
        if std::mem::replace(&mut self.dropped, index.dropped()) != index.dropped() {
            self.histograms
                .retain(|slot, charge| index.number(*slot) == charge.number);
            self.histograms.shrink_to(2 * self.histograms.len());
            self.histogram_bytes = self.histograms.values().map(|charge| charge.bytes()).sum();
        }
    }
}
