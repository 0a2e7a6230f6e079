//! Converts the chunks of a native histogram with custom buckets into those of classic series.

use model::{
    histogram::Histogram,
    label::METRIC_NAME,
    matcher::{MatchOp, Matcher},
    quota::Hold,
    sample::{STALE_NAN, SampleBuffer, is_stale},
    select::{Chunk, Samples, SelectError, SelectResult, Series},
    time::{TimeRange, Timestamp},
};
use promql::format::float_label;
use std::collections::BTreeMap;
use storage::chunk::{
    ChunkError, ChunkSamples,
    aggregate::{self, Aggregate, ENCODING_AGGREGATE},
    decode, encode_floats, encode_samples, is_histogram,
};

pub(super) const BUCKET_LABEL: &str = "le";

/// The number of chunks that are decoded at once.
const PIECE_CHUNKS: usize = 16;

/// Memory for a decoded float: its time, value and start timestamp.
const SAMPLE_BYTES: usize = 24;

/// The series of a classic histogram that have one name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Bucket,
    Count,
    Sum,
}

impl Part {
    /// Splits the name of a classic series into the histogram's name and the part.
    pub(super) fn of(name: &str) -> Option<(&str, Self)> {
        let (base, suffix) = name.rsplit_once('_').filter(|(base, _)| !base.is_empty())?;
        let part = match suffix {
            "bucket" => Self::Bucket,
            "count" => Self::Count,
            "sum" => Self::Sum,
            _ => return None,
        };
        Some((base, part))
    }

    /// Calls `visit` with the upper bound and the value of each series. Only buckets have a bound.
    fn for_each(self, histogram: &Histogram, mut visit: impl FnMut(Bound, f64)) {
        match self {
            _ if !histogram.uses_custom_buckets() || histogram.is_stale() => {}
            Self::Count => visit(None, histogram.count),
            Self::Sum => visit(None, histogram.sum),
            Self::Bucket => {
                let (mut buckets, mut total) = (histogram.positive().peekable(), 0.0);
                for (index, upper) in (0..).zip(histogram.custom_values.iter().chain([&f64::INFINITY])) {
                    total += buckets
                        .next_if(|bucket| bucket.index == index)
                        .map_or(0.0, |bucket| bucket.count);
                    visit(Some(upper.to_bits()), total);
                }
            }
        }
    }
}

/// The bits of a bucket's upper bound.
type Bound = Option<u64>;

/// Returns a bound as Prometheus 3 stores it from a scrape (`25.0`), and as OTLP and Prometheus 2 do (`25`).
fn spellings(bound: f64) -> [String; 2] {
    let usual = float_label(bound);
    let plain = if bound.is_finite() {
        bound.to_string()
    } else {
        usual.clone()
    };
    [usual, plain]
}

/// Widens a matcher that names one bound to all spellings of that bound. Returns any other as it is.
pub(super) fn in_any_spelling(matcher: &Matcher) -> Matcher {
    let names_bound = &*matcher.name == BUCKET_LABEL && matcher.op == MatchOp::Equal;
    let bound = matcher
        .value
        .parse()
        .ok()
        .filter(|bound: &f64| names_bound && bound.is_finite());
    let texts = bound
        .map(spellings)
        .filter(|texts| texts.iter().any(|text| **text != *matcher.value));
    let widened = texts.and_then(|[usual, plain]| {
        let pattern = [&*usual, &plain, &matcher.value]
            .join("|")
            .replace('.', r"\.")
            .replace('+', r"\+");
        Matcher::new(MatchOp::Regex, BUCKET_LABEL, &pattern).ok()
    });
    widened.unwrap_or_else(|| matcher.clone())
}

pub(super) struct Converter {
    /// The name of the classic series.
    pub(super) name: String,
    pub(super) part: Part,
    /// The selector's matchers on [`BUCKET_LABEL`].
    pub(super) bounds: Vec<Matcher>,
}

impl Converter {
    /// Returns the classic series that `native` has in `range`.
    pub(super) fn convert(&self, native: &Series, range: TimeRange) -> SelectResult<Vec<Series>> {
        let (mut chunks, mut hold) = (BTreeMap::<Bound, Vec<Chunk>>::new(), Hold::current());
        let mut add = |bound, chunk: Chunk| {
            hold.grow(size_of::<Chunk>() + chunk.data.len())?;
            chunks.entry(bound).or_default().push(chunk);
            Ok::<_, SelectError>(())
        };
        let (aggregates, raw): (Vec<_>, Vec<_>) = native.samples.chunks()?.into_iter().partition(is_aggregate);
        for chunk in &aggregates {
            let converted = self
                .of_aggregate(chunk)
                .map_err(|error| SelectError::corrupt(error.to_string()))?;
            converted.into_iter().try_for_each(|(bound, chunk)| add(bound, chunk))?;
        }
        if raw.iter().any(|chunk| is_histogram(chunk.encoding)) {
            let mut ends = Vec::from_iter(raw.iter().map(|chunk| chunk.max_time.min(range.max)));
            ends.sort_unstable();
            let (mut from, mut live) = (range.min, BTreeMap::new());
            for end in ends.chunks(PIECE_CHUNKS).filter_map(<[_]>::last) {
                let mut piece = SampleBuffer::default();
                native.samples.read(TimeRange::new(from, *end), &mut piece)?;
                for (bound, samples) in self.of_samples(&piece, &mut live)? {
                    encode_samples(&samples)
                        .into_iter()
                        .try_for_each(|chunk| add(bound, chunk))?;
                }
                from = from.max(end.saturating_add(1));
            }
        }
        let named = native.labels.with(METRIC_NAME, &self.name);
        let series = chunks.into_iter().filter_map(|(bound, chunks)| {
            let texts = bound.map(f64::from_bits).map(spellings).unwrap_or_default();
            self.accepts(&texts).then(|| Series {
                labels: named.with(BUCKET_LABEL, &texts[0]),
                samples: samples_of(chunks),
            })
        });
        Ok(series.collect())
    }

    /// Whether the selector matches a bound with these spellings.
    fn accepts(&self, texts: &[String]) -> bool {
        self.bounds.iter().all(|matcher| match matcher.op {
            MatchOp::Equal | MatchOp::Regex => texts.iter().any(|text| matcher.matches(text)),
            MatchOp::NotEqual | MatchOp::NotRegex => texts.iter().all(|text| matcher.matches(text)),
        })
    }

    /// Returns the usual spelling of a `stored` bound, or `None` if the selector does not match the bound.
    pub(super) fn respell(&self, stored: &str) -> Option<String> {
        let bound = stored
            .parse()
            .ok()
            .filter(|bound: &f64| self.part == Part::Bucket && bound.is_finite());
        let mut texts = Vec::from_iter(bound.into_iter().flat_map(spellings).chain([stored.to_owned()]));
        self.accepts(&texts).then(|| texts.swap_remove(0))
    }

    /// Whether [`Self::respell`] treats a `stored` bound as a plain selector does.
    pub(super) fn keeps(&self, stored: &str) -> bool {
        let is_matched = self.bounds.iter().all(|matcher| matcher.matches(stored));
        self.respell(stored).as_deref() == is_matched.then_some(stored)
    }

    /// Converts raw samples. `live` has the time of the newest sample of each series that has not ended. A series
    /// gets a stale marker at the first sample that lacks it.
    fn of_samples(
        &self,
        native: &SampleBuffer,
        live: &mut BTreeMap<Bound, Timestamp>,
    ) -> SelectResult<BTreeMap<Bound, SampleBuffer>> {
        let bounds = native
            .histograms
            .iter()
            .map(|sample| sample.histogram.custom_values.len() + 1);
        let _hold = Hold::of(bounds.sum::<usize>() * SAMPLE_BYTES)?;
        let mut samples = Vec::from_iter(native.timestamps.iter().map(|at| (*at, None)));
        samples.extend(native.histograms.iter().map(|sample| (sample.at, Some(sample))));
        samples.sort_by_key(|(at, _)| *at);
        let mut series = BTreeMap::<_, SampleBuffer>::new();
        for (at, sample) in samples {
            if let Some(sample) = sample {
                self.part.for_each(&sample.histogram, |bound, value| {
                    series
                        .entry(bound)
                        .or_default()
                        .push_float_started(at, value, sample.start);
                    live.insert(bound, at);
                });
            }
            for (bound, _) in live.extract_if(.., |_, newest| *newest < at) {
                series.entry(bound).or_default().push_float_started(at, STALE_NAN, 0);
            }
        }
        Ok(series)
    }

    /// Converts downsampled windows. The aggregates that `chunk` lacks stay absent.
    fn of_aggregate(&self, chunk: &Chunk) -> Result<Vec<(Bound, Chunk)>, ChunkError> {
        let mut parts = BTreeMap::<Bound, [SampleBuffer; 2]>::new();
        for (index, kind) in [Aggregate::Sum, Aggregate::Counter].into_iter().enumerate() {
            let mut windows = SampleBuffer::default();
            if let Some((encoding, data)) = aggregate::find(&chunk.data, kind)?.filter(|part| is_histogram(part.0)) {
                decode(encoding, data, TimeRange::ALL, &mut windows)?;
            }
            for window in &windows.histograms {
                let push = |bound, value| parts.entry(bound).or_default()[index].push_float(window.at, value);
                self.part.for_each(&window.histogram, push);
            }
        }
        let counts = aggregate::find(&chunk.data, Aggregate::Count)?;
        let encode = |(bound, [sums, mut counter]): (Bound, [SampleBuffer; 2])| {
            // A float counter repeats its first and last value, by which a reader finds resets between chunks.
            if let Some(last) = counter.timestamps.len().checked_sub(1) {
                for index in [last, 0] {
                    counter.timestamps.insert(index, counter.timestamps[index]);
                    counter.values.insert(index, counter.values[index]);
                }
            }
            let encoded = [sums, counter].map(|of| (!of.is_empty()).then(|| encode_floats(&of.timestamps, &of.values)));
            let [sums, counter] = encoded
                .each_ref()
                .map(|part| part.as_ref().map(|of| (of.encoding, &*of.data)));
            let range = TimeRange::new(chunk.min_time, chunk.max_time);
            (bound, aggregate::encode(range, [counts, sums, None, None, counter]))
        };
        Ok(parts.into_iter().map(encode).collect())
    }
}

/// Joins a `stored` classic series with the `converted` one. Where both have a sample, the stored one is used, unless
/// it is a stale marker.
pub(super) fn join(stored: &dyn Samples, converted: &dyn Samples, range: TimeRange) -> SelectResult<Box<dyn Samples>> {
    let (mut chunks, mut all, mut hold) = (Vec::new(), Vec::new(), Hold::current());
    for form in [stored, converted] {
        let mut raw = SampleBuffer::default();
        form.read(range, &mut raw)?;
        hold.grow(3 * raw.len() * SAMPLE_BYTES)?;
        let start = |index: usize| raw.starts.get(index).copied().unwrap_or(0);
        all.extend((0..raw.values.len()).map(|index| (raw.timestamps[index], raw.values[index], start(index))));
        chunks.extend(form.chunks()?.into_iter().filter(is_aggregate));
    }
    all.sort_by_key(|(at, value, _)| (*at, is_stale(*value)));
    all.dedup_by_key(|(at, ..)| *at);
    let mut joined = SampleBuffer::default();
    all.into_iter()
        .for_each(|(at, value, start)| joined.push_float_started(at, value, start));
    chunks.extend(encode_samples(&joined));
    Ok(samples_of(chunks))
}

fn is_aggregate(chunk: &Chunk) -> bool {
    chunk.encoding == ENCODING_AGGREGATE
}

fn samples_of(chunks: Vec<Chunk>) -> Box<dyn Samples> {
    Box::new(ChunkSamples::new(chunks, "converted histogram".into()))
}
