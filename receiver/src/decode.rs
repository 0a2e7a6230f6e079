//! Decodes a request into batches, one [`Slice`] at a time, so that memory is bounded however many samples it has.
//!
//! Cached series get their reference at once. Labels of the others are decoded after the cache is unlocked
//! ([`Slice::admit_missing`]).

mod others;
mod work;
pub(crate) mod symbols;
pub(crate) mod v1;
pub(crate) mod v2;
pub(crate) mod foreign;
pub(crate) mod headers;

pub(crate) use work::Work;

use crate::{
    rejections::Rejections,
    series::{
        access::WriteFilter,
        cache::{CacheReader, Found, Key, KeyHasher},
        rewrite::{RewriteRules, Rewritten},
        validate::{Refusal, show},
    },
    settings::LabelLimits,
};
use formats::Document;
use headers::Version;
use model::metadata::Metadata;
use model::push::{BatchSeries, SeriesId, SeriesRef, WriteBatch};
use model::sample::{Exemplar, FloatSample, HistogramSample};
use model::tenant::Tenant;
use model::time::Timestamp;
use model::verdict::Reason;
use model::{error::Fault, label::Labels};
use others::{Rerouted, ReroutedSeries};
use proto::histogram::{self, HistogramError};
use proto::protobuf::WireError;
use std::ops::Range;
use symbols::SymbolTable;

/// The weight at which a slice is pushed before decoding continues. A float sample weighs 1; other items weigh in
/// proportion to their size.
const SLICE_WEIGHT: usize = 65_536;

/// Maximum weight and number of new series per slice for a throttled tenant. A typical Prometheus request of cached
/// series still fits in one slice.
const THROTTLED_WEIGHT: usize = 4_096;
pub(crate) const THROTTLED_NEW_SERIES: usize = 256;

/// The slice weight of a series with one float sample: 1 for the series and 1 for the sample.
const KNOWN_WEIGHT: usize = 2;

/// Maximum weight (see `SLICE_WEIGHT`) of one series in a request. A limit is needed because a series cannot be split
/// across slices.
const SERIES_WEIGHT_MAX: usize = 4 * SLICE_WEIGHT;

/// Approximate memory, in bytes, that one unit of `SLICE_WEIGHT` stands for.
const WEIGHT_BYTES: usize = 48;

/// A slice is split after this many bytes of labels and metadata of new series. In all protocols except remote write
/// 1.0, many series can refer to the same string in the body, so their decoded labels can be thousands of times larger
/// than the body.
const SLICE_LABEL_BYTES: usize = 4 << 20;

/// Maximum total size of one metadata entry's text, in bytes. Larger entries are dropped.
const METADATA_BYTES_MAX: usize = 64 << 10;

/// An error that makes the whole request undecodable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MalformedRequest(pub(crate) Fault);

impl MalformedRequest {
    pub(crate) fn new(fault: impl Into<Fault>) -> Self {
        Self(fault.into())
    }
}

impl From<WireError> for MalformedRequest {
    fn from(error: WireError) -> Self {
        Self::new(error.to_string())
    }
}

/// The decoding context shared by all slices of a request.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) work: &'a Work,
    /// Whether the request is pushed in small slices because one of its tenant's writes was refused recently.
    pub(crate) is_throttled: bool,
    /// The most series of one slice whose labels are decoded.
    pub(crate) slice_misses_max: usize,
    /// The version of remote write. The other protocols follow the rules of 1.0.
    pub(crate) version: Version,
    /// The request's decoder if its protocol is not remote write.
    pub(crate) document: Option<&'a Document<'a>>,
    /// The decompressed body.
    pub(crate) body: &'a [u8],
    /// The symbol table of a remote write 2.0 request.
    pub(crate) symbols: &'a SymbolTable,
    pub(crate) hasher: &'a KeyHasher,
    pub(crate) limits: &'a LabelLimits,
    /// The tenant's limit on samples per request.
    pub(crate) samples_max: Option<u64>,
    /// The tenant's limit on series per request.
    pub(crate) series_max: Option<u64>,
    /// Whether to add the metric's type and unit as labels.
    pub(crate) type_and_unit_labels: bool,
    /// The relabelling and tenant-splitting rules for new series, if any.
    pub(crate) rules: Option<&'a RewriteRules>,
    /// Whether the tenant was set by credentials and so cannot be overridden.
    pub(crate) bound: bool,
    /// The filter of the credential's selector, if it has one. `hasher` is then the filter's.
    pub(crate) filter: Option<&'a WriteFilter>,
}

impl<'a> Request<'a> {
    /// Decodes the labels of the series at `origin`. In 2.0, also returns its metadata unless that equals `known`.
    fn decode(&self, origin: &Origin, known: Option<&Metadata>) -> Result<(Labels, Option<Metadata>), Refusal> {
        if let Some(document) = self.document {
            return foreign::labels_and_metadata(self, document, origin, known);
        }
        let bytes = &self.body[origin.range()];
        match self.version {
            Version::V1 => v1::labels(self, bytes).map(|labels| (labels, None)),
            Version::V2 => v2::labels_and_metadata(self, bytes, known),
        }
    }

    /// Decodes the series at `origin` and applies the rewrite rules for `tenant`, which already has the `known`
    /// metadata. Adds the number of bytes examined to `bytes`.
    fn rewrite(
        &self,
        origin: &Origin,
        tenant: &Tenant,
        known: Option<&Metadata>,
        bytes: &mut usize,
    ) -> Result<(Rewritten, Option<Metadata>), WireError> {
        // Ignore `known` if there are rewrite rules: they may move the series to another tenant, which may not have
        // that metadata yet.
        let (labels, metadata) = match self.decode(origin, known.filter(|_| self.rules.is_none())) {
            Ok(decoded) => decoded,
            Err(Refusal::Wire(error)) => return Err(error),
            Err(Refusal::Invalid { reason, text }) => {
                *bytes += self.label_bytes(origin);
                return Ok((Rewritten::Refused(reason, text), None));
            }
        };
        *bytes += labels.text_len() + metadata.as_ref().map_or(0, metadata_len);
        let rewritten = match self.rules {
            Some(rules) => rules.rewrite(labels, tenant, self.bound),
            None => Rewritten::Kept(labels),
        };
        match self.filter {
            Some(filter) => Ok((filter.check(tenant, rewritten), metadata)),
            None => Ok((rewritten, metadata)),
        }
    }

    /// Returns the size of a series' labels, even if they are invalid.
    #[cold]
    fn label_bytes(&self, origin: &Origin) -> usize {
        match (self.document, self.version) {
            (Some(document), _) => foreign::label_bytes(document, origin),
            (None, Version::V1) => origin.len as usize,
            (None, Version::V2) => v2::label_bytes(self, &self.body[origin.range()]),
        }
    }

    /// Returns whether invalid exemplars are dropped instead of failing the request. Remote write 2.0 forbids that.
    pub(crate) fn exemplars_never_fail(&self) -> bool {
        self.version == Version::V1
    }

    /// Formats the labels of the series at `origin` for an error response.
    pub(crate) fn describe(&self, origin: &Origin) -> String {
        match self.decode(origin, None) {
            Ok((labels, _)) => show(&labels),
            Err(Refusal::Invalid { text, .. }) => text,
            Err(Refusal::Wire(error)) => error.to_string(),
        }
    }

    /// Counts rejected samples of the series at `origin`. For a text format, the error description is prefixed with the
    /// line number.
    pub(crate) fn reject(
        &self,
        origin: Option<&Origin>,
        (reason, count, at): (Reason, u64, Option<Timestamp>),
        rejections: &mut Rejections,
        describe: impl FnOnce() -> String,
    ) {
        let Some((document, locator)) = self.document.zip(origin.map(Origin::locator)) else {
            return rejections.add(reason, count, at, describe);
        };
        rejections.data_points.extend(document.data_point(locator));
        rejections.add(reason, count, at, || match document.line(locator) {
            Some(line) => format!("line {line}: {}", describe()),
            None => describe(),
        });
    }

    /// Returns the origin of `series`, which must be a subslice of the body.
    #[inline(always)]
    fn origin(&self, series: &'a [u8], key: Key) -> Origin {
        let start = series.as_ptr().addr() - self.body.as_ptr().addr();
        // Bodies are far smaller than 4 GiB, so the casts are lossless.
        Origin {
            start: start as u32,
            len: series.len() as u32,
            key,
        }
    }
}

/// The location of a series in the request, kept so that its labels can be decoded later if needed. It is a byte range
/// of the body for remote write, and the decoder's locator for other protocols.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Origin {
    start: u32,
    len: u32,
    pub(crate) key: Key,
}

impl Origin {
    fn range(&self) -> Range<usize> {
        self.start as usize..self.start as usize + self.len as usize
    }
}

/// One part of a request, decoded and ready to push. Reused for the next part.
#[derive(Default)]
pub(crate) struct Slice {
    pub(crate) batch: WriteBatch,
    /// The origin of each series in the batch.
    pub(crate) origins: Vec<Origin>,
    /// Indices of the series that missed the cache. Their id is a placeholder until their labels are decoded.
    missing: Vec<u32>,
    /// Entries to insert into the series cache: hits in the old generation, and additional keys for known series.
    pub(crate) cache_inserts: Vec<(Key, SeriesRef)>,
    pub(crate) counts: Counts,
    /// The series that belong to other tenants, in one slice per tenant.
    pub(crate) elsewhere: Vec<Slice>,
    weight: usize,
    /// The weight that an empty slice starts with. It is raised for a throttled tenant, so that the slice fills sooner.
    initial_weight: usize,
    /// Bytes of labels and metadata decoded for this slice.
    pub(crate) label_bytes: usize,
    /// A buffer for gathering labels that are not contiguous in their message.
    scratch: Vec<u8>,
}

/// Counters for one slice.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    /// Number of samples and histograms read, valid or not. In remote write 2.0, exemplars count too.
    pub(crate) seen: u64,
    pub(crate) dropped_exemplars: u64,
    pub(crate) dropped_metadata: u64,
    /// Number of Influx string fields that were skipped.
    pub(crate) skipped_strings: u64,
    /// Top-level fields of the declared protocol version; `foreign_fields` counts those of the other version.
    pub(crate) own_fields: u64,
    pub(crate) foreign_fields: u64,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    /// Numbers of floats, histograms and exemplars that relabelling dropped, in that order.
    pub(crate) dropped: [u64; 3],
    /// Samples routed to a tenant other than the request's.
    pub(crate) elsewhere: u64,
}

/// The column lengths and weight of a slice at the start of a series.
#[derive(Clone, Copy)]
struct Mark {
    floats: usize,
    histograms: usize,
    exemplars: usize,
    weight: usize,
}

/// The placeholder reference of a series that has not been resolved yet.
const PLACEHOLDER: SeriesRef = SeriesRef(u64::MAX);

impl Slice {
    pub(crate) fn clear(&mut self) {
        self.batch.clear();
        self.origins.clear();
        self.missing.clear();
        self.cache_inserts.clear();
        self.elsewhere.clear();
        self.counts = Counts::default();
        (self.weight, self.initial_weight, self.label_bytes) = (0, 0, 0);
    }

    /// Clears the slice for the next part of `request`.
    pub(crate) fn begin(&mut self, request: &Request<'_>) {
        self.clear();
        if request.is_throttled {
            self.initial_weight = SLICE_WEIGHT - THROTTLED_WEIGHT;
            self.weight = self.initial_weight;
        }
    }

    /// Returns the approximate memory used by the slice's samples, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        (self.weight - self.initial_weight) * WEIGHT_BYTES
    }

    fn is_full(&self) -> bool {
        self.weight >= SLICE_WEIGHT
    }

    /// Returns the approximate bytes that stay allocated between uses.
    pub(crate) fn retained_bytes(&self) -> usize {
        self.scratch.capacity()
            + self.batch.floats.capacity() * 24
            + self.batch.series.capacity() * 48
            + self.batch.histograms.capacity() * 24
            + self.batch.exemplars.capacity() * 48
            + self.origins.capacity() * 24
    }

    #[inline]
    fn mark(&self) -> Mark {
        Mark {
            floats: self.batch.floats.len(),
            histograms: self.batch.histograms.len(),
            exemplars: self.batch.exemplars.len(),
            weight: self.weight,
        }
    }

    /// Fails if the series begun at `mark` is too large. Called after each field, so that decoding stops before the
    /// columns grow further.
    #[inline]
    fn check_weight(&self, mark: Mark) -> Result<(), MalformedRequest> {
        if self.weight > mark.weight + SERIES_WEIGHT_MAX {
            Err(series_too_large())
        } else {
            Ok(())
        }
    }

    /// Removes everything added to the columns since `mark`.
    fn abandon(&mut self, mark: Mark) {
        self.batch.floats.truncate(mark.floats);
        self.batch.histograms.truncate(mark.histograms);
        self.batch.exemplars.truncate(mark.exemplars);
        // Do not roll back the weight, so that a long run of rejected series also fills the slice.
        self.weight += 1;
    }

    /// Returns the number of floats, histograms and exemplars added since `mark`.
    fn added_since(&self, mark: Mark) -> u64 {
        let floats = self.batch.floats.len() - mark.floats;
        let histograms = self.batch.histograms.len() - mark.histograms;
        (floats + histograms + self.batch.exemplars.len() - mark.exemplars) as u64
    }

    /// Returns the timestamp of the first sample added since `mark`.
    fn first_time_since(&self, mark: Mark) -> Option<Timestamp> {
        let float = self.batch.floats.get(mark.floats).map(|sample| sample.at);
        float.or_else(|| self.batch.histograms.get(mark.histograms).map(|sample| sample.at))
    }

    #[inline]
    fn has_samples_since(&self, mark: Mark) -> bool {
        self.batch.floats.len() > mark.floats || self.batch.histograms.len() > mark.histograms
    }

    /// Appends a cached series with one float sample. Call [`Self::count_known`] after the last one.
    #[inline(always)]
    fn push_known(&mut self, reference: SeriesRef, sample: FloatSample, origin: Origin) {
        self.batch.floats.push(sample);
        self.batch.finish_series(SeriesId::Known(reference));
        self.origins.push(origin);
    }

    /// Updates the counters and weight for `count` calls of [`Self::push_known`].
    fn count_known(&mut self, count: usize) {
        self.counts.own_fields += count as u64;
        self.counts.seen += count as u64;
        self.weight += KNOWN_WEIGHT * count;
    }

    /// Returns how many more cached single-sample series fit in the slice.
    fn room_for_known(&self) -> usize {
        SLICE_WEIGHT.saturating_sub(self.weight).div_ceil(KNOWN_WEIGHT)
    }

    /// Finishes a series with its cached reference, or marks it for label decoding on a cache miss.
    #[inline]
    fn close_series(&mut self, found: Found, origin: Origin, mark: Mark) {
        if self.batch.exemplars.len() > mark.exemplars {
            self.fill_exemplar_timestamps(mark);
        }
        let reference = self.identify(self.batch.series.len(), found, origin.key);
        self.batch.finish_series(SeriesId::Known(reference));
        self.origins.push(origin);
    }

    /// Looks up the single-float series in `origins` from index `begin` on, adds them to the batch, and returns how
    /// many were added. Stops at the first cache miss for which `has_valid_key` is false, which means that the end of
    /// its labels was guessed wrongly.
    fn close_scattered(
        &mut self,
        begin: usize,
        cache: &mut CacheReader<'_>,
        has_valid_key: impl Fn(&Origin) -> bool,
    ) -> usize {
        let mut floats_end = self.batch.floats.len() - (self.origins.len() - begin);
        let found = cache.find_batch(self.origins[begin..].iter().map(|origin| origin.key));
        for (index, found) in (begin..self.origins.len()).zip(found) {
            let origin = self.origins[index];
            if found == Found::Missing && !has_valid_key(&origin) {
                self.origins.truncate(index);
                self.batch.floats.truncate(floats_end);
                return index - begin;
            }
            floats_end += 1;
            let reference = self.identify(index, found, origin.key);
            self.batch.series.push(BatchSeries {
                id: SeriesId::Known(reference),
                floats_end: floats_end as u32,
                histograms_end: self.batch.histograms.len() as u32,
                exemplars_end: self.batch.exemplars.len() as u32,
            });
        }
        self.origins.len() - begin
    }

    /// Returns the reference for series `index` from a lookup result, and records misses and old-generation hits.
    /// Returns a `SeriesRef` rather than a `SeriesId`, because the enum would be built in memory and copied, which
    /// stalls the CPU.
    #[inline]
    fn identify(&mut self, index: usize, found: Found, key: Key) -> SeriesRef {
        match found {
            Found::Known(reference) => reference,
            Found::Expiring(reference) => {
                self.cache_inserts.push((key, reference));
                reference
            }
            Found::Missing => {
                self.missing.push(index as u32);
                PLACEHOLDER
            }
        }
    }

    /// Gives exemplars without a timestamp that of the newest sample of their series in this request.
    #[cold]
    fn fill_exemplar_timestamps(&mut self, mark: Mark) {
        let floats = self.batch.floats[mark.floats..].iter().map(|sample| sample.at);
        let histograms = self.batch.histograms[mark.histograms..].iter().map(|sample| sample.at);
        let Some(newest) = floats.chain(histograms).max() else {
            return;
        };
        for exemplar in &mut self.batch.exemplars[mark.exemplars..] {
            if exemplar.at == 0 {
                exemplar.at = newest;
            }
        }
    }

    /// Adds a histogram, or rejects just that sample if it is invalid. `describe` formats its series for the error.
    fn add_histogram(
        &mut self,
        bytes: &[u8],
        rejections: &mut Rejections,
        describe: impl FnOnce() -> String,
    ) -> Result<(), WireError> {
        self.counts.seen += 1;
        match histogram::decode(bytes) {
            Ok(sample) => {
                self.push_histogram(sample);
            }
            Err(HistogramError::Wire(error)) => return Err(error),
            Err(error) => {
                let text = || format!("invalid histogram for series {}: {error}", describe());
                self.weight += 1;
                rejections.add(Reason::InvalidHistogram, 1, histogram::timestamp(bytes), text);
            }
        }
        Ok(())
    }

    #[inline]
    fn push_histogram(&mut self, sample: HistogramSample) {
        let histogram = &sample.histogram;
        let buckets = histogram.positive_buckets.len() + histogram.negative_buckets.len();
        let others = histogram.positive_spans.len() + histogram.negative_spans.len();
        self.weight += 8 + (buckets + others + histogram.custom_values.len()) / 3;
        self.batch.histograms.push(sample);
    }

    fn add_exemplar(&mut self, labels: Labels, value: f64, at: i64) {
        self.weight += 4 + labels.text_len() / 24;
        self.batch.exemplars.push(Exemplar { labels, value, at });
    }

    fn add_metadata(&mut self, metadata: Metadata) {
        let bytes = metadata_len(&metadata);
        if metadata.family.is_empty() || bytes > METADATA_BYTES_MAX {
            self.counts.dropped_metadata += 1;
            return;
        }
        self.weight += 4 + bytes / 24;
        self.batch.metadata.push(metadata);
    }

    /// Decodes and validates the labels of the series that missed the cache, and removes those that are rejected,
    /// dropped or moved to another tenant. After [`SLICE_LABEL_BYTES`] or [`Request::slice_misses_max`], the remaining
    /// series are split off and returned.
    pub(crate) fn admit_missing(
        &mut self,
        request: &Request<'_>,
        rejections: &mut Rejections,
    ) -> Result<Option<Box<Slice>>, MalformedRequest> {
        let mut missing = std::mem::take(&mut self.missing);
        // The series to remove from this batch, and those among them that move to other tenants.
        let mut leaving = Vec::new();
        let mut others = Rerouted::default();
        let (mut bytes, mut decoded) = (0, 0);
        let room = request.work.room();
        for series in &missing[..missing.len().min(request.slice_misses_max)] {
            if bytes > SLICE_LABEL_BYTES {
                break;
            }
            decoded += 1;
            let index = *series as usize;
            let (tenant, known) = (&self.batch.tenant, self.batch.metadata.last());
            let (mut rewritten, metadata) = match bytes < room {
                true => request.rewrite(&self.origins[index], tenant, known, &mut bytes)?,
                false => (Rewritten::Dropped, None),
            };
            if bytes >= room {
                rewritten = Rewritten::Refused(Reason::InvalidLabel, request.work.refusal());
            }
            if let Rewritten::Kept(labels) = rewritten {
                self.batch.series[index].id = SeriesId::New(labels);
                metadata.into_iter().for_each(|metadata| self.add_metadata(metadata));
                continue;
            }
            leaving.push(*series);
            match rewritten {
                Rewritten::Refused(reason, text) => self.refuse(index, request, reason, text, rejections),
                Rewritten::Elsewhere(tenant, labels) => {
                    let index = *series;
                    let other = ReroutedSeries {
                        index,
                        labels,
                        metadata,
                    };
                    others.note(tenant, other)?;
                }
                Rewritten::Kept(_) | Rewritten::Dropped => {
                    for (dropped, column) in self.counts.dropped.iter_mut().zip(columns(&self.batch, index)) {
                        *dropped += column.len() as u64;
                    }
                }
            }
        }
        request.work.add(bytes);
        let rest = (decoded < missing.len()).then(|| Box::new(self.split_off(&missing[decoded..])));
        self.counts.hits += (self.batch.series.len() - decoded) as u64;
        self.counts.misses += decoded as u64;
        if !leaving.is_empty() {
            let elsewhere = others.slices_of(self);
            *self = self.without(&leaving);
            self.counts.elsewhere += elsewhere.iter().map(Slice::samples).sum::<u64>();
            self.elsewhere = elsewhere;
        }
        if let Some(filter) = request.filter {
            self.counts.dropped_metadata += filter.check_metadata(&self.batch.tenant, &mut self.batch.metadata);
        }
        self.label_bytes = bytes;
        // Reuse the allocation.
        missing.clear();
        self.missing = missing;
        Ok(rest)
    }

    /// Moves the series at index `missing[0]` and all later series into a new slice, and returns it.
    #[cold]
    fn split_off(&mut self, missing: &[u32]) -> Slice {
        let first = missing[0];
        let mut rest = self.only(first..self.batch.series.len() as u32, |series| series.id.clone());
        rest.missing = missing.iter().map(|series| series - first).collect();
        rest.weight = self.weight - self.initial_weight;
        let [floats, histograms, exemplars] = columns(&self.batch, first as usize);
        self.batch.floats.truncate(floats.start);
        self.batch.histograms.truncate(histograms.start);
        self.batch.exemplars.truncate(exemplars.start);
        self.batch.series.truncate(first as usize);
        self.origins.truncate(first as usize);
        rest
    }

    /// Records the samples of series `index` as rejected.
    fn refuse(
        &mut self,
        index: usize,
        request: &Request<'_>,
        reason: Reason,
        text: String,
        rejections: &mut Rejections,
    ) {
        let [floats, histograms, exemplars] = columns(&self.batch, index);
        let samples = (floats.len() + histograms.len()) as u64;
        let count = match request.version {
            // Exemplars never fail a remote write 1.0 request.
            Version::V1 => {
                self.counts.dropped_exemplars += exemplars.len() as u64;
                samples
            }
            Version::V2 => samples + exemplars.len() as u64,
        };
        if count == 0 {
            return;
        }
        let first = self.batch.floats[floats].first().map(|sample| sample.at);
        let at = first.or_else(|| self.batch.histograms[histograms].first().map(|sample| sample.at));
        request.reject(self.origins.get(index), (reason, count, at), rejections, || text);
    }

    /// Returns the number of float and histogram samples.
    pub(crate) fn samples(&self) -> u64 {
        (self.batch.floats.len() + self.batch.histograms.len()) as u64
    }

    /// Replaces the labels of each cached series with its reference. Clears the metadata if all series are cached,
    /// since metadata is sent only with new series.
    pub(crate) fn resolve_cached(&mut self, cache: &mut CacheReader<'_>) {
        for (series, origin) in self.batch.series.iter_mut().zip(&self.origins) {
            if let Found::Known(reference) | Found::Expiring(reference) = cache.find(origin.key) {
                series.id = SeriesId::Known(reference);
            }
        }
        let is_known = |series: &BatchSeries| matches!(series.id, SeriesId::Known(_));
        if self.batch.series.iter().all(is_known) {
            self.batch.metadata.clear();
        }
    }

    /// Returns a copy without the series at the sorted indices `refused`.
    fn without(&self, refused: &[u32]) -> Slice {
        let kept = (0..self.batch.series.len() as u32).filter(|series| refused.binary_search(series).is_err());
        let mut slice = self.only(kept, |series| series.id.clone());
        slice.batch.metadata.clone_from(&self.batch.metadata);
        slice.cache_inserts.clone_from(&self.cache_inserts);
        slice.counts = self.counts;
        slice
    }

    /// Returns a slice of the series at the given indices, with ids chosen by `id`. Out-of-range indices are skipped.
    fn only(&self, series: impl Iterator<Item = u32>, id: impl Fn(&BatchSeries) -> SeriesId) -> Slice {
        let mut slice = Slice::default();
        slice.batch.tenant = self.batch.tenant.clone();
        for index in series
            .map(|series| series as usize)
            .filter(|index| *index < self.batch.series.len())
        {
            let [floats, histograms, exemplars] = columns(&self.batch, index);
            slice.batch.floats.extend_from_slice(&self.batch.floats[floats]);
            slice
                .batch
                .histograms
                .extend_from_slice(&self.batch.histograms[histograms]);
            slice
                .batch
                .exemplars
                .extend_from_slice(&self.batch.exemplars[exemplars]);
            slice.batch.finish_series(id(&self.batch.series[index]));
            slice.origins.push(self.origins[index]);
        }
        slice
    }

    /// Returns a slice of the series at the `unknown` positions, with their references removed so that
    /// [`Self::admit_missing`] decodes their labels.
    pub(crate) fn without_references(&self, unknown: &[u32]) -> Slice {
        let mut slice = self.only(unknown.iter().copied(), |_| SeriesId::Known(PLACEHOLDER));
        slice.missing = (0..slice.batch.series.len() as u32).collect();
        slice
    }
}

fn metadata_len(metadata: &Metadata) -> usize {
    metadata.family.len() + metadata.help.len() + metadata.unit.len()
}

#[cold]
fn series_too_large() -> MalformedRequest {
    MalformedRequest::new(format!(
        "a series has more than {SERIES_WEIGHT_MAX} samples and buckets; split it over several requests"
    ))
}

/// Returns the ranges of series `index` in the batch's float, histogram and exemplar columns.
pub(crate) fn columns(batch: &WriteBatch, index: usize) -> [Range<usize>; 3] {
    let series = &batch.series[index];
    let ends = |series: &BatchSeries| [series.floats_end, series.histograms_end, series.exemplars_end];
    let starts = if index == 0 {
        [0; 3]
    } else {
        ends(&batch.series[index - 1])
    };
    let ends = ends(series);
    std::array::from_fn(|column| starts[column] as usize..ends[column] as usize)
}
