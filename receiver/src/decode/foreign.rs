//! Fills slices from the protocols other than remote write, whose decoders are in the crate `formats`.

use super::{KNOWN_WEIGHT, METADATA_BYTES_MAX, MalformedRequest, Mark, Origin, Request, Slice, v2};
use crate::{
    rejections::Rejections,
    series::{
        cache::{CacheReader, Key, TenantCache},
        validate::{Refusal, admit, admit_exemplar},
    },
};
use formats::{
    Cursor, Document,
    sink::{self, Locator, Pair, Series, Sink},
};
use model::{
    label::Labels,
    metadata::Metadata,
    sample::{FloatSample, HistogramSample},
    time::Timestamp,
    verdict::Reason,
};

/// Fills a slice, and returns whether the request has more data.
pub(crate) fn fill(
    document: &Document<'_>,
    cursor: &mut Cursor,
    request: &Request<'_>,
    cache: &TenantCache,
    slice: &mut Slice,
    rejections: &mut Rejections,
) -> Result<bool, MalformedRequest> {
    let mut sink = SliceSink {
        request,
        cache: cache.reader(),
        slice,
        rejections,
        exemplars_since: None,
    };
    document.fill(cursor, &mut sink).map_err(MalformedRequest::new)
}

struct SliceSink<'a> {
    request: &'a Request<'a>,
    cache: CacheReader<'a>,
    slice: &'a mut Slice,
    rejections: &'a mut Rejections,
    /// The slice's column lengths at the start of the current series. Set only if exemplars were added before that
    /// series' sample.
    exemplars_since: Option<Mark>,
}

impl SliceSink<'_> {
    /// Finishes a series that has one sample, looking up its reference in the cache by `key`.
    #[inline(always)]
    fn close(&mut self, key: sink::Key, Locator { offset, detail }: Locator) {
        let key = Key::from_wide(key);
        let origin = Origin {
            start: offset,
            len: detail,
            key,
        };
        self.slice.counts.seen += 1;
        self.slice.weight += KNOWN_WEIGHT;
        let mark = self.exemplars_since.take().unwrap_or_else(|| self.slice.mark());
        self.slice.close_series(self.cache.find(key), origin, mark);
    }
}

impl Sink for SliceSink<'_> {
    #[inline]
    fn hash(&self, bytes: &[u8]) -> sink::Key {
        self.request.hasher.key(bytes).wide()
    }

    #[inline]
    fn combine(&self, first: sink::Key, second: sink::Key) -> sink::Key {
        let hasher = self.request.hasher;
        hasher.combine(Key::from_wide(first), Key::from_wide(second)).wide()
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.slice.is_full()
    }

    fn exemplar(&mut self, labels: &[Pair<'_>], value: f64, at: Timestamp) {
        self.exemplars_since.get_or_insert(self.slice.mark());
        match admit_exemplar(labels.iter().copied().map(Ok::<_, Refusal>), self.request.limits) {
            Ok(labels) => self.slice.add_exemplar(labels, value, at),
            Err(_) => self.slice.counts.dropped_exemplars += 1,
        }
    }

    #[inline]
    fn float(&mut self, key: sink::Key, locator: Locator, sample: FloatSample) {
        self.slice.batch.floats.push(sample);
        self.close(key, locator);
    }

    fn floats(&mut self, key: sink::Key, locator: Locator, samples: &[FloatSample]) {
        if let [earlier @ .., last] = samples {
            self.slice.batch.floats.extend_from_slice(earlier);
            self.slice.counts.seen += earlier.len() as u64;
            self.slice.weight += earlier.len();
            self.float(key, locator, *last);
        }
    }

    fn histogram(&mut self, key: sink::Key, locator: Locator, sample: HistogramSample) {
        self.slice.push_histogram(sample);
        self.close(key, locator);
    }

    fn reject(&mut self, cause: impl FnOnce() -> String) {
        self.slice.counts.seen += 1;
        self.slice.weight += 1;
        self.rejections.add_unreadable(cause);
    }

    fn skip_string(&mut self) {
        self.slice.counts.skipped_strings += 1;
        self.slice.weight += 1;
    }
}

impl Origin {
    pub(crate) fn locator(&self) -> Locator {
        Locator {
            offset: self.start,
            detail: self.len,
        }
    }
}

/// Returns the size of a series' labels in bytes, even if they are invalid.
pub(super) fn label_bytes(document: &Document<'_>, origin: &Origin) -> usize {
    let size = |series: Series<'_>| series.label_bytes();
    document
        .series(origin.locator(), size)
        .unwrap_or_else(|error| error.len())
}

/// Returns the validated labels of a series, and its metadata if that differs from `known`.
pub(super) fn labels_and_metadata(
    request: &Request<'_>,
    document: &Document<'_>,
    origin: &Origin,
    known: Option<&Metadata>,
) -> Result<(Labels, Option<Metadata>), Refusal> {
    let read = |series: Series<'_>| {
        let mut labels = admit(series.labels.iter().copied().map(Ok::<_, Refusal>), request.limits)?;
        if let Some(metadata) = series
            .metadata
            .filter(|_| series.is_typed && request.type_and_unit_labels)
        {
            labels = v2::typed(labels, metadata.kind, &metadata.unit, request.limits)?;
        }
        // Skip metadata that is too long to be stored, instead of copying it for every series of its family.
        let is_new =
            |metadata: &&Metadata| super::metadata_len(metadata) <= METADATA_BYTES_MAX && Some(*metadata) != known;
        Ok((labels, series.metadata.filter(is_new).cloned()))
    };
    document.series(origin.locator(), read).unwrap_or_else(|text| {
        let reason = Reason::InvalidLabel;
        Err(Refusal::Invalid { reason, text })
    })
}
