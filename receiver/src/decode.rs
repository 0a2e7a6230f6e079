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
        cache::{Found, Key, KeyHasher, RouteReader},
        rewrite::{Shaped, Shaping},
        validate::{Refusal, show},
    },
    settings::LabelLimits,
};
use formats::Document;
use headers::Version;
use model::label::Labels;
use model::metadata::Metadata;
use model::push::{BatchSeries, SeriesId, SeriesRef, WriteBatch};
use model::sample::{Exemplar, FloatSample, HistogramSample};
use model::tenant::Tenant;
use model::time::Timestamp;
use model::verdict::Reason;
use others::{Other, Others};
use proto::histogram::{self, HistogramError};
use proto::protobuf::WireError;
use std::ops::Range;
use symbols::SymbolTable;

/// When a slice weighs so much it is pushed before the walk goes on. A float weighs 1, other things by their size.
const SLICE_WEIGHT: usize = 65_536;

/// The weight and the new series of a slice of a throttled tenant. Prometheus's usual request of known series fits.
const THROTTLED_WEIGHT: usize = 4_096;
const THROTTLED_NEW_SERIES: usize = 256;

/// What a series with one float weighs.
const KNOWN_WEIGHT: usize = 2;

/// What one series of a request may weigh, since it cannot be divided between slices.
const SERIES_WEIGHT_MAX: usize = 4 * SLICE_WEIGHT;

/// The memory that one unit of weight stands for.
const WEIGHT_BYTES: usize = 48;

/// A slice is split after this many bytes of labels and metadata of new series. Except in remote write 1.0, series
/// share texts of the body, so their labels can be thousands of times larger than the body.
const SLICE_LABEL_BYTES: usize = 4 << 20;

/// Longest text of metadata that is kept.
const METADATA_BYTES_MAX: usize = 64 << 10;

/// Why a request cannot be understood as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Broken(pub(crate) String);

impl From<WireError> for Broken {
    fn from(error: WireError) -> Self {
        Broken(error.to_string())
    }
}

/// What stays the same for all slices of a request.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) work: &'a Work,
    /// Whether it is pushed in small slices.
    pub(crate) is_throttled: bool,
    /// The version of remote write. The other protocols follow the rules of 1.0.
    pub(crate) version: Version,
    /// The decoder of a protocol other than remote write.
    pub(crate) document: Option<&'a Document<'a>>,
    /// The decompressed body.
    pub(crate) body: &'a [u8],
    /// Symbols of a 2.0 request.
    pub(crate) symbols: &'a SymbolTable,
    pub(crate) hasher: &'a KeyHasher,
    pub(crate) limits: &'a LabelLimits,
    /// Samples that the tenant may send in one request.
    pub(crate) samples_max: Option<u64>,
    /// Series that the tenant may send in one request.
    pub(crate) series_max: Option<u64>,
    /// Whether type and unit of a metric become labels of its series.
    pub(crate) type_and_unit_labels: bool,
    /// What becomes of new series; none when they stay what they are.
    pub(crate) shaping: Option<&'a Shaping>,
    /// Whether credentials named the tenant, so that nothing else can.
    pub(crate) bound: bool,
}

impl<'a> Request<'a> {
    /// The labels of a series, and in 2.0 its metadata unless they are the `known` ones, decoded from where it stands in the body.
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

    /// The same, and what becomes of the series as one of `tenant`, who has the metadata that are `known`. Adds the bytes
    /// that this examined to `bytes`.
    fn shape(
        &self,
        origin: &Origin,
        tenant: &Tenant,
        known: Option<&Metadata>,
        bytes: &mut usize,
    ) -> Result<(Shaped, Option<Metadata>), WireError> {
        // Other tenants may not have them.
        let (labels, metadata) = match self.decode(origin, known.filter(|_| self.shaping.is_none())) {
            Ok(decoded) => decoded,
            Err(Refusal::Wire(error)) => return Err(error),
            Err(Refusal::Invalid { reason, text }) => {
                *bytes += self.label_bytes(origin);
                return Ok((Shaped::Refused(reason, text), None));
            }
        };
        *bytes += labels.text_len() + metadata.as_ref().map_or(0, metadata_len);
        let shaped = match self.shaping {
            Some(shaping) => shaping.shape(labels, tenant, self.bound),
            None => Shaped::Kept(labels),
        };
        Ok((shaped, metadata))
    }

    /// The size of the labels of a series that is not valid.
    #[cold]
    fn label_bytes(&self, origin: &Origin) -> usize {
        match (self.document, self.version) {
            (Some(document), _) => foreign::label_bytes(document, origin),
            (None, Version::V1) => origin.len as usize,
            (None, Version::V2) => v2::label_bytes(self, &self.body[origin.range()]),
        }
    }

    /// Whether exemplars that cannot be stored are dropped instead of failing the request, which 2.0 does not allow.
    pub(crate) fn exemplars_never_fail(&self) -> bool {
        self.version == Version::V1
    }

    /// The labels of a series in words, for an answer.
    pub(crate) fn describe(&self, origin: &Origin) -> String {
        match self.decode(origin, None) {
            Ok((labels, _)) => show(&labels),
            Err(Refusal::Invalid { text, .. }) => text,
            Err(Refusal::Wire(error)) => error.to_string(),
        }
    }

    /// Counts rejected samples of the series at `origin`. In a text format, the description begins with the line.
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

    /// Where the bytes of a series stand in the body.
    #[inline(always)]
    fn origin(&self, series: &'a [u8], key: Key) -> Origin {
        let start = series.as_ptr().addr() - self.body.as_ptr().addr();
        // Bodies are far below 4 GiB.
        Origin {
            start: start as u32,
            len: series.len() as u32,
            key,
        }
    }
}

/// Where a series of a batch came from, in case its labels are needed after all: a range of the body in remote
/// write, and the decoder's locator otherwise.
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

/// A part of a request on its way to the takers. Used again for the next part.
#[derive(Default)]
pub(crate) struct Slice {
    pub(crate) batch: WriteBatch,
    /// One for each series of the batch.
    pub(crate) origins: Vec<Origin>,
    /// Series whose labels must be decoded; their id in the batch is a placeholder until then.
    missing: Vec<u32>,
    /// Routes that were found but will be forgotten unless they are learnt again, and keys under which a series is to be found as well.
    pub(crate) to_learn: Vec<(Key, SeriesRef)>,
    pub(crate) counts: Counts,
    /// Series that belong to other tenants than the batch, a slice for each of them.
    pub(crate) elsewhere: Vec<Slice>,
    weight: usize,
    /// The part of `weight` that it began with, so that it is full sooner.
    initial_weight: usize,
    /// The size of the labels and metadata that were decoded for it.
    pub(crate) label_bytes: usize,
    /// Labels that do not stand together in their message, put together.
    scratch: Vec<u8>,
}

/// What was met in a slice.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    /// Samples and histograms, and in 2.0 exemplars, good or not.
    pub(crate) seen: u64,
    pub(crate) dropped_exemplars: u64,
    pub(crate) dropped_metadata: u64,
    /// Influx string fields.
    pub(crate) skipped_strings: u64,
    /// Top-level fields of this version, and of the other one.
    pub(crate) own_fields: u64,
    pub(crate) foreign_fields: u64,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    /// Floats, histograms and exemplars that relabelling dropped.
    pub(crate) dropped: [u64; 3],
    /// Samples that belong to other tenants than that of the request.
    pub(crate) elsewhere: u64,
}

/// How long the columns were when a series began.
#[derive(Clone, Copy)]
struct Mark {
    floats: usize,
    histograms: usize,
    exemplars: usize,
    weight: usize,
}

/// The number of a series that has none yet.
const PLACEHOLDER: SeriesRef = SeriesRef(u64::MAX);

impl Slice {
    pub(crate) fn clear(&mut self) {
        self.batch.clear();
        self.origins.clear();
        self.missing.clear();
        self.to_learn.clear();
        self.elsewhere.clear();
        self.counts = Counts::default();
        (self.weight, self.initial_weight, self.label_bytes) = (0, 0, 0);
    }

    /// Empties it for the next part of `request`.
    pub(crate) fn begin(&mut self, request: &Request<'_>) {
        self.clear();
        if request.is_throttled {
            self.initial_weight = SLICE_WEIGHT - THROTTLED_WEIGHT;
            self.weight = self.initial_weight;
        }
    }

    /// The memory of its samples, roughly.
    pub(crate) fn bytes(&self) -> usize {
        (self.weight - self.initial_weight) * WEIGHT_BYTES
    }

    fn is_full(&self) -> bool {
        self.weight >= SLICE_WEIGHT
    }

    /// Bytes that stay allocated for the next use, roughly.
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

    /// Called after each part of a series, so that one with too many is left before its columns have grown with it.
    #[inline]
    fn check_weight(&self, mark: Mark) -> Result<(), Broken> {
        if self.weight > mark.weight + SERIES_WEIGHT_MAX {
            Err(series_too_large())
        } else {
            Ok(())
        }
    }

    /// Takes back what was added since `mark`.
    fn abandon(&mut self, mark: Mark) {
        self.batch.floats.truncate(mark.floats);
        self.batch.histograms.truncate(mark.histograms);
        self.batch.exemplars.truncate(mark.exemplars);
        // The weight stays, so that a run of rejected series ends the slice too.
        self.weight += 1;
    }

    /// Samples of all kinds in the columns since `mark`.
    fn added_since(&self, mark: Mark) -> u64 {
        let floats = self.batch.floats.len() - mark.floats;
        let histograms = self.batch.histograms.len() - mark.histograms;
        (floats + histograms + self.batch.exemplars.len() - mark.exemplars) as u64
    }

    /// Time of the first sample since `mark`.
    fn first_time_since(&self, mark: Mark) -> Option<Timestamp> {
        let float = self.batch.floats.get(mark.floats).map(|sample| sample.at);
        float.or_else(|| self.batch.histograms.get(mark.histograms).map(|sample| sample.at))
    }

    #[inline]
    fn has_samples_since(&self, mark: Mark) -> bool {
        self.batch.floats.len() > mark.floats || self.batch.histograms.len() > mark.histograms
    }

    /// Adds a known series with one float. [`Self::note_known`] follows when no more come.
    #[inline(always)]
    fn push_known(&mut self, reference: SeriesRef, sample: FloatSample, origin: Origin) {
        self.batch.floats.push(sample);
        self.batch.finish_series(SeriesId::Known(reference));
        self.origins.push(origin);
    }

    /// Counts what [`Self::push_known`] added.
    fn note_known(&mut self, count: usize) {
        self.counts.own_fields += count as u64;
        self.counts.seen += count as u64;
        self.weight += KNOWN_WEIGHT * count;
    }

    /// So many known series can be added before the slice is full.
    fn room_for_known(&self) -> usize {
        SLICE_WEIGHT.saturating_sub(self.weight).div_ceil(KNOWN_WEIGHT)
    }

    /// Closes a series: its number as it was found in the routes, or a note that it must be decoded.
    #[inline]
    fn close_series(&mut self, found: Found, origin: Origin, mark: Mark) {
        if self.batch.exemplars.len() > mark.exemplars {
            self.date_exemplars(mark);
        }
        let reference = self.identify(self.batch.series.len(), found, origin.key);
        self.batch.finish_series(SeriesId::Known(reference));
        self.origins.push(origin);
    }

    /// Looks up and closes the series whose origins stand from `begin` on, each with one float. Gives how many were closed: it ends before
    /// one that is not known and of which `is_whole` says that its key was made of something else than its labels.
    fn close_scattered(
        &mut self,
        begin: usize,
        routes: &mut RouteReader<'_>,
        is_whole: impl Fn(&Origin) -> bool,
    ) -> usize {
        let mut floats_end = self.batch.floats.len() - (self.origins.len() - begin);
        let found = routes.find_lost(self.origins[begin..].iter().map(|origin| origin.key));
        for (index, found) in (begin..self.origins.len()).zip(found) {
            let origin = self.origins[index];
            if found == Found::Missing && !is_whole(&origin) {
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

    /// The number of series `index` in the batch, by what was found. A number and not an id: an id of either kind would be put together in
    /// memory and copied from there, for which the processor waits.
    #[inline]
    fn identify(&mut self, index: usize, found: Found, key: Key) -> SeriesRef {
        match found {
            Found::Known(reference) => reference,
            Found::Fading(reference) => {
                self.to_learn.push((key, reference));
                reference
            }
            Found::Missing => {
                self.missing.push(index as u32);
                PLACEHOLDER
            }
        }
    }

    /// An exemplar without a timestamp is as old as the newest sample beside it.
    #[cold]
    fn date_exemplars(&mut self, mark: Mark) {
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

    /// Adds a histogram, or refuses it alone; `describe` names its series.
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

    /// Decodes the labels of the series that no route was found for; those that cannot be admitted leave the batch.
    /// After [`SLICE_LABEL_BYTES`] or [`THROTTLED_NEW_SERIES`], the remaining series are split off and returned.
    pub(crate) fn admit_missing(
        &mut self,
        request: &Request<'_>,
        rejections: &mut Rejections,
    ) -> Result<Option<Box<Slice>>, Broken> {
        let mut missing = std::mem::take(&mut self.missing);
        // Series that do not stay in this batch, and those of them that belong to others.
        let mut leaving = Vec::new();
        let mut others = Others::default();
        let (mut bytes, mut decoded) = (0, 0);
        let room = request.work.room();
        let series_max = if request.is_throttled {
            THROTTLED_NEW_SERIES
        } else {
            usize::MAX
        };
        for series in &missing[..missing.len().min(series_max)] {
            if bytes > SLICE_LABEL_BYTES {
                break;
            }
            decoded += 1;
            let index = *series as usize;
            let (tenant, known) = (&self.batch.tenant, self.batch.metadata.last());
            let (mut shaped, metadata) = match bytes < room {
                true => request.shape(&self.origins[index], tenant, known, &mut bytes)?,
                false => (Shaped::Dropped, None),
            };
            if bytes >= room {
                shaped = Shaped::Refused(Reason::InvalidLabel, request.work.refusal());
            }
            if let Shaped::Kept(labels) = shaped {
                self.batch.series[index].id = SeriesId::New(labels);
                metadata.into_iter().for_each(|metadata| self.add_metadata(metadata));
                continue;
            }
            leaving.push(*series);
            match shaped {
                Shaped::Refused(reason, text) => self.refuse(index, request, reason, text, rejections),
                Shaped::Elsewhere(tenant, labels) => {
                    let index = *series;
                    let other = Other {
                        index,
                        labels,
                        metadata,
                    };
                    others.note(tenant, other)?;
                }
                Shaped::Kept(_) | Shaped::Dropped => {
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
        self.label_bytes = bytes;
        // Keep the memory of the list.
        missing.clear();
        self.missing = missing;
        Ok(rest)
    }

    /// Moves the series from the first of `missing` on to a new slice.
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

    /// Counts the samples of a series as refused.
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
            // Exemplars never fail a request of 1.0.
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

    /// Samples of all its series.
    pub(crate) fn samples(&self) -> u64 {
        (self.batch.floats.len() + self.batch.histograms.len()) as u64
    }

    /// Puts the numbers of series in the place of their labels where a route is known. Metadata comes with new series only, as everywhere.
    pub(crate) fn take_routes(&mut self, routes: &mut RouteReader<'_>) {
        for (series, origin) in self.batch.series.iter_mut().zip(&self.origins) {
            if let Found::Known(reference) | Found::Fading(reference) = routes.find(origin.key) {
                series.id = SeriesId::Known(reference);
            }
        }
        let is_known = |series: &BatchSeries| matches!(series.id, SeriesId::Known(_));
        if self.batch.series.iter().all(is_known) {
            self.batch.metadata.clear();
        }
    }

    /// The same slice without the `refused` series, whose numbers are sorted.
    fn without(&self, refused: &[u32]) -> Slice {
        let kept = (0..self.batch.series.len() as u32).filter(|series| refused.binary_search(series).is_err());
        let mut slice = self.only(kept, |series| series.id.clone());
        slice.batch.metadata.clone_from(&self.batch.metadata);
        slice.to_learn.clone_from(&self.to_learn);
        slice.counts = self.counts;
        slice
    }

    /// A slice of the given series, each under the id that `id` gives it. Numbers beyond the batch are passed over.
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

    /// A slice of the `unknown` series, whose labels are all left for [`Self::admit_missing`] to decode.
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
fn series_too_large() -> Broken {
    Broken(format!(
        "a series has more than {SERIES_WEIGHT_MAX} samples and buckets; split it over several requests"
    ))
}

/// Where the samples of a series lie in the columns of its batch.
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
