//! Walks the data points of a request and turns each into samples.

use super::{
    attributes, histogram,
    index::{self, CUMULATIVE, DELTA, Metric, Span},
    instance,
    labels::{self, COUNT, FIRST_BOUND, HOST_NAME, IDENTIFYING, INFINITE_BUCKET, Labeller, PLAIN, SUM, TARGET_INFO},
    options::{Delta, Options},
    point::{Kind, Point, bytes, milliseconds},
    source::Fingerprint,
};
use crate::sink::{BUCKETS_MAX, EXEMPLARS_MAX, Key, Locator, Series, Sink, quoted};
use model::{
    histogram::{Histogram, ResetHint},
    sample::{FloatSample, HistogramSample, STALE_NAN},
    time::Timestamp,
};
use opentelemetry_proto::tonic::metrics::v1::{Exemplar, exemplar};
use prost::Message;
use proto::protobuf::{Fault, Reader, WireError};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
use tracing_mutex::parkinglot::Mutex;

/// Maximum interval between generated `target_info` samples. It is lowered to half the lookback delta if that is
/// shorter.
const TARGET_INFO_STEP_MS: Timestamp = 150_000;

/// Maximum gap between two data points that is filled with generated `target_info` samples.
const TARGET_INFO_GAP_MS_MAX: Timestamp = 600_000;

/// Number of point timestamps collected for a resource before its `target_info` samples are generated.
const TIMES_MAX: usize = 8_192;

/// How far in the future a data point's timestamp may be. A later point will probably be rejected, so it affects
/// neither `target_info` nor the running total of a delta metric.
const AHEAD_MS_MAX: Timestamp = 600_000;

/// Earliest plausible timestamp (2001-09-09). An earlier point affects neither `target_info` nor a delta's total.
const TIME_MIN: Timestamp = 1_000_000_000_000;

/// Maximum total number of characters in the labels of one exemplar.
const EXEMPLAR_CHARS_MAX: usize = 128;

/// An `ExportMetricsServiceRequest` in protobuf.
pub struct Document<'a> {
    body: &'a [u8],
    options: &'a Options,
    has_deltas: bool,
    points_read: AtomicU64,
    now: Timestamp,
    metrics: Vec<Metric>,
    labeller: Mutex<Labeller>,
}

#[derive(Default)]
pub(crate) struct Cursor {
    /// The index of the current metric.
    metric: usize,
    /// Number of bytes already read from the current metric's data.
    offset: usize,
    /// Hashes of the current resource, and of the resource combined with the current scope.
    resource_key: Key,
    scope_key: Key,
    /// The timestamps of the current resource's points, without immediate repetitions.
    times: Vec<Timestamp>,
    /// Whether the current resource gets a `target_info`; `None` until first needed.
    has_target_info: Option<bool>,
    point: Point,
    points_read: u64,
}

/// A decoded exemplar: labels, value and time.
type Decoded = (attributes::Attributes, f64, Timestamp);

impl<'a> Document<'a> {
    /// Creates a decoder for a request body that arrived at `now`. With [`Delta::Cumulative`], the caller must convert
    /// deltas to running totals; see [`Self::fingerprints`].
    pub fn new(body: &'a [u8], options: &'a Options, now: Timestamp) -> Result<Self, String> {
        let metrics = index::metrics(body)
            .map_err(|error| format!("{error}; expected OTLP metrics, not logs, traces or remote write"))?;
        if metrics.is_empty() && index::is_other_message(body) {
            return Err("invalid protobuf: the body is another message than OTLP metrics".to_owned());
        }
        Ok(Self {
            has_deltas: options.delta == Delta::Cumulative && metrics.iter().any(|metric| metric.temporality == DELTA),
            metrics,
            labeller: Mutex::default(),
            points_read: AtomicU64::new(0),
            body,
            options,
            now,
        })
    }

    /// Whether the request contains delta metrics that the caller must convert to running totals.
    pub fn has_deltas(&self) -> bool {
        self.has_deltas
    }

    /// Returns a fingerprint for each locator that refers to a delta, and `None` for the others.
    pub fn fingerprints(&self, locators: impl Iterator<Item = Locator>) -> Vec<Option<Fingerprint>> {
        let (mut metric, mut latest) = (&self.metrics[..0], None);
        let fingerprint = |Locator { offset, detail }| {
            // Reuse the previous lookups: consecutive series mostly belong to the same metric, and the series of a
            // classic histogram to the same data point.
            let is_within = |metrics: &[Metric]| match metrics {
                [] => false,
                [one, rest @ ..] => {
                    one.data.start <= offset && rest.first().is_none_or(|next| offset < next.data.start)
                }
            };
            if !is_within(metric) {
                metric = &self.metrics[self.metric_at(offset)..];
            }
            if detail == TARGET_INFO || metric[0].temporality != DELTA {
                return None;
            }
            if latest.is_none_or(|(known, _)| known != offset) {
                let point = self.point_at(offset).unwrap_or_default();
                latest = Some((offset, Fingerprint::new(metric[0].resource_hash, point)));
            }
            latest.map(|(_, fingerprint)| fingerprint)
        };
        locators.map(fingerprint).collect()
    }

    /// Returns the hash of a series' resource, and whether the series is a delta that the caller must add up. `None`
    /// for `target_info`.
    pub fn resource_of(&self, locator: Locator) -> Option<(u32, bool)> {
        let metric = &self.metrics[self.metric_at(locator.offset)];
        (locator.detail != TARGET_INFO)
            .then_some((metric.resource_hash, self.has_deltas && metric.temporality == DELTA))
    }

    /// Returns the attribute hash of each resource in the request.
    pub fn resources(&self) -> impl Iterator<Item = u32> {
        let runs = self.metrics.chunk_by(|one, next| one.resource == next.resource);
        runs.map(|run| run[0].resource_hash)
    }

    /// Returns the number of data points in the request. Valid only after all of them have been read.
    pub fn points_read(&self) -> u64 {
        self.points_read.load(Ordering::Relaxed)
    }

    fn metric_at(&self, offset: u32) -> usize {
        self.metrics.partition_point(|metric| metric.data.start <= offset) - 1
    }

    #[inline]
    fn point_at(&self, offset: u32) -> Result<&'a [u8], Fault> {
        let mut reader = Reader::new(&self.body[offset as usize..]);
        reader.tag().and_then(|_| reader.bytes())
    }

    /// Returns the bytes allocated for the index of metrics; the body itself is borrowed.
    pub fn bytes(&self) -> usize {
        self.metrics.capacity() * size_of::<Metric>()
    }

    pub(crate) fn fill(&self, cursor: &mut Cursor, sink: &mut impl Sink) -> Result<bool, WireError> {
        while let Some(metric) = self.metrics.get(cursor.metric) {
            if cursor.offset == 0 {
                self.enter(metric, cursor, sink);
            }
            if self
                .points(metric, cursor, sink)
                .map_err(|fault| fault.within("a data point"))?
            {
                return Ok(true);
            }
            (cursor.metric, cursor.offset) = (cursor.metric + 1, 0);
            if self
                .metrics
                .get(cursor.metric)
                .is_none_or(|next| next.resource != metric.resource)
            {
                self.target_info(metric, cursor, sink);
            }
        }
        self.points_read.store(cursor.points_read, Ordering::Relaxed);
        Ok(false)
    }

    /// Recomputes the cursor's resource and scope keys if they differ from the previous metric's.
    fn enter(&self, metric: &Metric, cursor: &mut Cursor, sink: &impl Sink) {
        let add = |key, span: Span| sink.combine(key, sink.hash(span.get(self.body)));
        let before = cursor.metric.checked_sub(1).map(|index| &self.metrics[index]);
        let same_resource = before.filter(|before| before.resource == metric.resource);
        if same_resource.is_none() {
            cursor.resource_key = add(sink.hash(b"otlp"), metric.resource);
            cursor.has_target_info = None;
        }
        if same_resource.is_none_or(|before| (before.scope, before.schema_url) != (metric.scope, metric.schema_url)) {
            cursor.scope_key = add(add(cursor.resource_key, metric.scope), metric.schema_url);
        }
    }

    /// Reads the points of one metric, and returns whether the sink became full before their end.
    fn points(&self, metric: &Metric, cursor: &mut Cursor, sink: &mut impl Sink) -> Result<bool, Fault> {
        let shape = u32::from_le_bytes([metric.kind as u8, metric.temporality, metric.is_monotonic.into(), 0]);
        let mut metric_key = sink.combine(cursor.scope_key, shape.into());
        for text in [metric.name, metric.unit, metric.description] {
            metric_key = sink.combine(metric_key, sink.hash(text.get(self.body)));
        }
        let data = metric.data.get(self.body);
        let mut reader = Reader::new(&data[cursor.offset..]);
        loop {
            let offset = data.len() - reader.rest().len();
            let Some(tag) = reader.tag()? else { return Ok(false) };
            if tag.field != 1 {
                reader.skip(tag)?;
                continue;
            }
            if sink.is_full() {
                cursor.offset = offset;
                return Ok(true);
            }
            let message = bytes(tag, &mut reader)?;
            cursor.points_read += 1;
            let (point, mut key) = (&mut cursor.point, metric_key);
            point.read(metric.kind, message, |run| key = sink.combine(key, sink.hash(run)))?;
            let at = milliseconds(point.time_nanos);
            match self.point(metric, message, metric.data.start + offset as u32, key, point, sink) {
                Ok(()) if cursor.times.last() != Some(&at) && self.is_plausible(at) => {
                    cursor.times.push(at);
                    if cursor.times.len() == TIMES_MAX {
                        self.target_info(metric, cursor, sink);
                    }
                }
                Ok(()) => {}
                Err(cause) => sink.reject(|| format!("metric {}: {cause}", quoted(metric.name.get(self.body)))),
            }
        }
    }

    #[inline]
    fn is_plausible(&self, at: Timestamp) -> bool {
        at >= TIME_MIN && at <= self.now + AHEAD_MS_MAX
    }

    #[inline]
    fn point(
        &self,
        metric: &Metric,
        message: &[u8],
        offset: u32,
        key: Key,
        point: &mut Point,
        sink: &mut impl Sink,
    ) -> Result<(), String> {
        check(metric.kind, point)?;
        let mut hint = ResetHint::Unknown;
        match (metric.temporality, self.options.delta) {
            (CUMULATIVE, _) => {}
            (DELTA, Delta::Native) => hint = ResetHint::Gauge,
            (DELTA, Delta::Cumulative) => self.check_delta(point)?,
            (DELTA, Delta::Reject) => return Err(DELTA_REJECTED.to_owned()),
            _ => return Err("the aggregation temporality is unspecified".to_owned()),
        }
        let native = self.native(metric.kind, point)?;
        let exemplars = match point.has_exemplars {
            true => exemplars(metric.kind, message)?,
            false => Vec::new(),
        };
        let at = milliseconds(point.time_nanos);
        let start = match metric.kind {
            Kind::Gauge => 0,
            _ => milliseconds(point.start_nanos),
        };
        let sample = |value| {
            let value = if point.is_stale { STALE_NAN } else { value };
            FloatSample { at, value, start }
        };
        let plain = Locator { offset, detail: PLAIN };
        if let Some(mut histogram) = native {
            add_exemplars(&exemplars, sink);
            histogram.reset_hint = hint;
            let histogram = Arc::new(histogram);
            sink.histogram(key, plain, HistogramSample { at, start, histogram });
        } else if matches!(metric.kind, Kind::Gauge | Kind::Sum) {
            add_exemplars(&exemplars, sink);
            sink.float(key, plain, sample(point.value.unwrap_or(0.0)));
        } else {
            classic(
                metric.kind,
                point,
                &exemplars,
                sink,
                |sink, detail, bound: f64, value| {
                    let series = u128::from(detail) << 64 | u128::from(bound.to_bits());
                    sink.float(sink.combine(key, series), Locator { offset, detail }, sample(value));
                },
            );
        }
        Ok(())
    }

    #[inline]
    fn native(&self, kind: Kind, point: &Point) -> Result<Option<Histogram>, String> {
        match kind {
            Kind::Exponential => histogram::exponential(point).map(Some),
            Kind::Histogram if self.options.histograms_to_nhcb => histogram::custom(point).map(Some),
            _ => Ok(None),
        }
    }

    /// Validates a point that is to be added to a running total.
    #[inline]
    fn check_delta(&self, point: &Point) -> Result<(), String> {
        if point.is_stale {
            return Ok(());
        }
        if !self.is_plausible(milliseconds(point.time_nanos)) {
            return Err("the timestamp of the delta is missing or too far in the future".to_owned());
        }
        if point.value.is_some_and(|value| !value.is_finite()) {
            return Err("the delta is not a finite number".to_owned());
        }
        Ok(())
    }

    /// Emits `target_info` samples that cover the timestamps collected so far for the current resource, and clears
    /// those timestamps.
    fn target_info(&self, metric: &Metric, cursor: &mut Cursor, sink: &mut impl Sink) {
        let resource = metric.resource.get(self.body);
        if !cursor.times.is_empty()
            && *cursor
                .has_target_info
                .get_or_insert_with(|| has_target_info(resource, self.options))
        {
            let key = sink.combine(cursor.resource_key, TARGET_INFO.into());
            let (offset, detail) = (metric.data.start, TARGET_INFO);
            let step = (self.options.lookback.as_millis() / 2).clamp(1_000, TARGET_INFO_STEP_MS as u128);
            cursor.times.sort_unstable();
            for run in cursor.times.chunk_by(|one, next| next - one <= TARGET_INFO_GAP_MS_MAX) {
                let (first, last) = (run[0], run[run.len() - 1]);
                for at in (first..last).step_by(step as usize).chain([last]) {
                    let (value, start) = (1.0, 0);
                    sink.float(key, Locator { offset, detail }, FloatSample { at, value, start });
                }
            }
        }
        cursor.times.clear();
    }

    pub(crate) fn series<R>(&self, locator: Locator, read: impl FnOnce(Series<'_>) -> R) -> Result<R, String> {
        let metric = &self.metrics[self.metric_at(locator.offset)];
        if locator.detail == TARGET_INFO {
            return labels::target_info(metric.resource.get(self.body), self.options, read);
        }
        let message = self.point_at(locator.offset).map_err(|fault| fault.to_string())?;
        let series = (Span::of(message, self.body), locator.detail);
        self.labeller
            .lock()
            .series((self.body, self.options), metric, series, read)
    }
}

const DELTA_REJECTED: &str = "delta temporality is not enabled; export cumulative metrics, or start Narthex with \
                              --enable-feature=otlp-native-delta-ingestion or otlp-deltatocumulative";

#[inline]
fn check(kind: Kind, point: &Point) -> Result<(), String> {
    let (counts, bounds) = (point.bucket_counts.len(), point.bounds.len());
    match kind {
        _ if point.is_truncated => Err(format!("a data point has more than {BUCKETS_MAX} buckets")),
        _ if point.is_stale => Ok(()),
        Kind::Gauge | Kind::Sum if point.value.is_none() => Err("a data point has no value".to_owned()),
        Kind::Histogram if counts > 0 && counts != bounds + 1 => {
            Err(format!("a data point has {counts} bucket counts for {bounds} bounds"))
        }
        _ => Ok(()),
    }
}

/// Calls `emit` for each series of a classic histogram or summary, with its `Locator::detail`, its bucket bound or
/// quantile, and its value.
fn classic<S: Sink>(
    kind: Kind,
    point: &Point,
    mut exemplars: &[Decoded],
    sink: &mut S,
    emit: impl Fn(&mut S, u32, f64, f64),
) {
    if kind == Kind::Summary || point.value.is_some() {
        emit(sink, SUM, 0.0, point.value.unwrap_or(0.0));
    }
    emit(sink, COUNT, 0.0, point.count as f64);
    let bounds = (FIRST_BOUND..).zip(&point.bounds);
    if kind == Kind::Summary {
        for ((detail, quantile), value) in bounds.zip(&point.quantile_values) {
            emit(sink, detail, *quantile, *value);
        }
        return;
    }
    let mut cumulative = 0u64;
    // Skip an explicit `+Inf` bound, because the `+Inf` bucket is always emitted after the loop.
    for ((detail, bound), count) in bounds
        .zip(&point.bucket_counts)
        .filter(|((_, le), _)| **le != f64::INFINITY)
    {
        cumulative = cumulative.saturating_add(*count);
        let within;
        (within, exemplars) = exemplars.split_at(exemplars.partition_point(|(_, value, _)| value <= bound));
        add_exemplars(within, sink);
        emit(sink, detail, *bound, cumulative as f64);
    }
    add_exemplars(exemplars, sink);
    emit(sink, INFINITE_BUCKET, 0.0, point.count as f64);
}

/// Whether a resource gets a `target_info`: it needs an identifying attribute to join on, and an attribute that
/// becomes a label of its own.
fn has_target_info(resource: &[u8], options: &Options) -> bool {
    let (mut has_identity, mut has_others) = (false, false);
    let result = attributes::for_each_field(resource, 1, |attribute| {
        attributes::for_each_field(attribute, 1, |name| {
            has_identity |= matches!(name, b"service.name" | b"service.instance.id" | b"job" | b"instance");
            has_identity |= options.host_as_instance && name == HOST_NAME.as_bytes();
            has_identity |= options.derive_instance && instance::is_source(name);
            has_others |= IDENTIFYING.iter().all(|known| known.as_bytes() != name);
            Ok(())
        })
    });
    result.is_ok() && has_identity && (has_others || options.keep_identifying_attributes)
}

/// The exemplars of a data point, ascending by value.
fn exemplars(kind: Kind, message: &[u8]) -> Result<Vec<Decoded>, String> {
    let mut all = Vec::new();
    attributes::for_each_field(message, kind.exemplars_field().unwrap_or(0), |encoded| {
        if all.len() < EXEMPLARS_MAX && encoded.len() <= attributes::BYTES_MAX {
            let exemplar = Exemplar::decode(encoded).map_err(|error| format!("invalid exemplar: {error}"))?;
            all.extend(decode_exemplar(exemplar));
        }
        Ok(())
    })?;
    all.sort_by(|(_, one, _), (_, other, _)| one.total_cmp(other));
    Ok(all)
}

fn decode_exemplar(exemplar: Exemplar) -> Option<Decoded> {
    let value = match exemplar.value? {
        exemplar::Value::AsDouble(value) => value,
        exemplar::Value::AsInt(value) => value as f64,
    };
    let mut labels = Vec::<(String, String)>::new();
    for (name, id) in [("trace_id", exemplar.trace_id), ("span_id", exemplar.span_id)] {
        if id.iter().any(|byte| *byte != 0) {
            let digits = id.iter().flat_map(|byte| [byte >> 4, byte & 15]);
            let hex = digits.filter_map(|digit| char::from_digit(digit.into(), 16));
            labels.push((name.to_owned(), hex.collect()));
        }
    }
    let ids = labels.len();
    for (name, value) in exemplar.filtered_attributes.into_iter().map(attributes::pair) {
        if labels[..ids].iter().all(|(id, _)| *id != name) {
            labels.push((name, value));
        }
    }
    let texts = labels.iter().flat_map(|(name, value)| [name, value]);
    if texts.map(|text| text.chars().count()).sum::<usize>() > EXEMPLAR_CHARS_MAX {
        labels.truncate(ids);
    }
    Some((labels, value, milliseconds(exemplar.time_unix_nano)))
}

#[inline]
fn add_exemplars(exemplars: &[Decoded], sink: &mut impl Sink) {
    if exemplars.is_empty() {
        return;
    }
    // Sort by timestamp, because a series accepts exemplars only in time order.
    let mut exemplars: Vec<&Decoded> = exemplars.iter().collect();
    exemplars.sort_by_key(|(_, _, at)| *at);
    for (labels, value, at) in exemplars {
        let pairs = labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        sink.exemplar(&pairs.collect::<Vec<_>>(), *value, *at);
    }
}
