//! Handles one write request: checks the headers, decompresses, decodes, pushes, and builds the response.
//!
//! Every protocol enters through [`Receiver::ingest`], which tests call without a socket. The future is
//! cancellation-safe: pushed samples may or may not be stored, and the sender retries because it got no response.

pub(crate) mod budget;
mod outcome;
pub(crate) mod protocol;
pub(crate) mod response;
mod scratch;
mod throttle;
mod buffered;
mod otlp;

use crate::rejections::Example;
use crate::{
    decode::{
        MalformedRequest, Request, Slice, THROTTLED_NEW_SERIES, Work, foreign,
        headers::{self, Negotiated, Refusal, Version},
        v1, v2,
    },
    deltas::Totals,
    limits::{LimitMetrics, LimitSource, RateLimited, RequestLimits, TenantLimits},
    metrics::{KindLabel, Metrics, ReasonLabel, RequestLabels},
    resources::Resources,
    senders::{Cause, Failure, Observation, Senders, UNAVAILABLE},
    series::{
        access::{VisibleLabels, WriteFilters},
        cache::{SeriesCache, TenantCache},
        rewrite::RewriteRules,
    },
    settings::ReceiverSettings,
};
use budget::{Budget, Overload, Reservation};
use bytes::Bytes;
use formats::{otlp::Options, text::prometheus::Created};
use futures::FutureExt as _;
use http::{HeaderMap, StatusCode};
use model::access::Selector;
use model::push::{Push, PushError, WriteOutcome};
use model::tenant::Tenant;
use model::time::Timestamp;
use model::verdict::Reason;
use model::{
    env::Env,
    error::{ErrorKind, Fault},
};
use outcome::{Tally, Written};
use prometheus_client::registry::Registry;
use proto::compression::{CompressionError, Decompressor, Encoding};
use protocol::Protocol;
use response::WriteResponse;
use scratch::{Scratch, ScratchPool};
use std::{net::IpAddr, panic::AssertUnwindSafe, sync::Arc, time::Duration};
use throttle::Throttle;
use tracing::{Instrument as _, Span, field::Empty, trace_span};
use tracing_mutex::parkinglot::RwLock;

/// The retry delay returned when memory is short.
const OVERLOAD_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The retry delay returned after a panic.
const PANIC_RETRY_AFTER: Duration = Duration::from_secs(5);

/// The compression ratio assumed for bodies that do not declare their size: gzip, and zstd without a content size.
const ASSUMED_RATIO: usize = 20;

/// Returns a retryable error for a panic. The fault is the server's, so the sender should keep its data.
fn panicked() -> Stop {
    let text = "unexpected error: the write path panicked, see the log; retry later";
    Stop::Unavailable(text.into(), PANIC_RETRY_AFTER)
}

/// Accepts writes of every protocol and pushes their samples to a sink.
pub struct Receiver {
    pub(crate) env: Env,
    pub(crate) settings: ReceiverSettings,
    pub(crate) budget: Arc<Budget>,
    pub(crate) metrics: Metrics,
    pub(crate) series_cache: SeriesCache,
    push: Arc<dyn Push>,
    pub(crate) limits: Arc<TenantLimits>,
    rules: RwLock<Option<Arc<RewriteRules>>>,
    pub(crate) filters: WriteFilters,
    otlp: Options,
    created: Created,
    totals: Arc<Totals>,
    resources: Resources,
    pub(crate) senders: Arc<Senders>,
    pool: ScratchPool,
    throttle: Throttle,
    closes_connections: std::sync::atomic::AtomicBool,
}

/// The optional parts of a [`Receiver`].
#[derive(Default)]
pub struct ReceiverParts {
    /// The source of tenant limits.
    pub limits: Option<Arc<dyn LimitSource>>,
    /// Finds the visible external labels of a tenant, which the selectors of credentials also match.
    pub visible_labels: Option<VisibleLabels>,
    /// How OTLP is translated.
    pub otlp: Options,
    /// How OpenMetrics `_created` lines are stored.
    pub created: Created,
}

/// A write request as received.
#[derive(Debug, Clone, Default)]
pub struct WriteRequest {
    /// The request headers.
    pub headers: HeaderMap,
    /// The tenant named in the path, if any.
    pub tenant: Option<String>,
    /// Whether the tenant was set by credentials, so that a series' label cannot override it.
    pub bound: bool,
    /// The body, still compressed.
    pub body: Bytes,
}

/// The result of [`Receiver::ingest`].
#[derive(Debug, Clone)]
pub struct Ingested {
    /// The response, with remote write's status codes.
    pub answer: WriteResponse,
    /// Number of OTLP data points that were not stored completely.
    pub rejected_points: u64,
    /// Whether all data points were rejected.
    pub(crate) is_all_rejected: bool,
    /// A warning for an OTLP sender about samples that were stored.
    pub(crate) warning: Option<String>,
}

/// An error that aborts a request.
enum Stop {
    Refused(StatusCode, Fault),
    Unsupported(Negotiated, Fault),
    Unavailable(Fault, Duration),
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        match refusal.unsupported {
            Some(header) => Stop::Unsupported(header, refusal.fault),
            None => Stop::Refused(StatusCode::BAD_REQUEST, refusal.fault),
        }
    }
}

impl From<MalformedRequest> for Stop {
    fn from(malformed: MalformedRequest) -> Self {
        Stop::Refused(StatusCode::BAD_REQUEST, malformed.0)
    }
}

impl From<PushError> for Stop {
    fn from(error: PushError) -> Self {
        let PushError::Unavailable { reason, retry_after } = error;
        Stop::Unavailable(reason.into(), retry_after)
    }
}

impl From<CompressionError> for Stop {
    fn from(error: CompressionError) -> Self {
        let fault = error.to_string().into();
        match error {
            CompressionError::WrongEncoding(_) => Stop::Unsupported(Negotiated::Encoding, fault),
            CompressionError::TooLarge { .. } => Stop::Refused(StatusCode::PAYLOAD_TOO_LARGE, fault),
            CompressionError::Corrupt { .. } | CompressionError::SnappyFramed => {
                Stop::Refused(StatusCode::BAD_REQUEST, fault)
            }
        }
    }
}

impl Receiver {
    /// Creates a receiver that pushes all samples to `push`.
    pub fn new(env: Env, settings: ReceiverSettings, push: Arc<dyn Push>, registry: &mut Registry) -> Arc<Self> {
        Self::with_parts(env, settings, push, ReceiverParts::default(), registry)
    }

    /// Like [`Self::new`], with optional parts.
    pub fn with_parts(
        env: Env,
        settings: ReceiverSettings,
        push: Arc<dyn Push>,
        parts: ReceiverParts,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let budget = Arc::new(Budget::new(settings.in_flight_bytes_max, env.memory()));
        let (metrics, senders) = (Metrics::new(registry), Arc::new(Senders::new(env.memory(), registry)));
        let receiver = Self::build(env, settings, push, parts, (budget, metrics, senders));
        registry.register_collector(Box::new(LimitMetrics {
            limits: Arc::clone(&receiver.limits),
            clock: receiver.env.clock.clone(),
        }));
        receiver
    }

    /// Creates a second receiver for writes that another node has already relabelled and replicated. It pushes to
    /// `push`, applies no tenant limits or rules, and shares this receiver's memory budget and metrics.
    pub fn for_replicas(&self, push: Arc<dyn Push>) -> Arc<Self> {
        let shared = (self.budget.clone(), self.metrics.clone(), self.senders.clone());
        let parts = ReceiverParts::default();
        Self::build(self.env.clone(), self.settings.clone(), push, parts, shared)
    }

    fn build(
        env: Env,
        settings: ReceiverSettings,
        push: Arc<dyn Push>,
        parts: ReceiverParts,
        (budget, metrics, senders): (Arc<Budget>, Metrics, Arc<Senders>),
    ) -> Arc<Self> {
        Arc::new(Self {
            budget,
            metrics,
            senders,
            series_cache: SeriesCache::new(&*env.rng, settings.spellings_max, settings.tenants_max)
                .charged_to(env.memory()),
            totals: Arc::new(Totals::new(env.clone(), push.clone())),
            env,
            push,
            limits: Arc::new(TenantLimits::new(parts.limits)),
            filters: WriteFilters::new(parts.visible_labels),
            rules: RwLock::default(),
            otlp: parts.otlp,
            created: parts.created,
            resources: Resources::default(),
            throttle: Throttle::default(),
            closes_connections: false.into(),
            pool: ScratchPool::new(settings.in_flight_bytes_max / 4),
            settings,
        })
    }

    /// Sets whether to close connections after each response, so that senders reconnect to another node.
    pub fn set_closes_connections(&self, closes: bool) {
        self.closes_connections
            .store(closes, std::sync::atomic::Ordering::Relaxed);
    }

    /// Returns whether connections are closed after each response; see [`Self::set_closes_connections`].
    pub fn closes_connections(&self) -> bool {
        self.closes_connections.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Sets the rewrite rules for subsequent requests. Then clears the series cache, whose entries depend on the old
    /// rules.
    pub fn set_rewrite_rules(&self, rules: RewriteRules) {
        let rules = Some(Arc::new(rules)).filter(|rules| !rules.is_empty());
        *self.rules.write() = rules;
        self.series_cache.forget();
    }

    /// Returns the statistics of this receiver's senders.
    pub fn senders(&self) -> &Senders {
        &self.senders
    }

    /// Accepts one request of remote write.
    pub async fn write(&self, request: WriteRequest) -> WriteResponse {
        self.ingest(Protocol::RemoteWrite, &request).await.answer
    }

    /// Handles one write request of any protocol: resolves its tenant, applies limits and relabelling, and responds
    /// once the samples are durable.
    pub async fn ingest(&self, protocol: Protocol<'_>, request: &WriteRequest) -> Ingested {
        self.ingest_from(None, None, protocol, request).await
    }

    pub(crate) async fn ingest_from(
        &self,
        peer: Option<IpAddr>,
        selector: Option<&Selector>,
        protocol: Protocol<'_>,
        request: &WriteRequest,
    ) -> Ingested {
        let begun = self.env.clock.monotonic();
        let mut tally = Tally::of(request);
        let version = protocol.version(&request.headers);
        let result = match &version {
            Ok(version) => {
                let (name, bytes) = (protocol.name(*version), request.body.len() as i64);
                let span =
                    trace_span!(target: "spans", "write", protocol = name, bytes, tenant = Empty, samples = Empty);
                let processed = self.process(protocol, *version, request, selector, &mut tally, &span);
                let result = AssertUnwindSafe(processed.instrument(span.clone()))
                    .catch_unwind()
                    .await;
                span.record("samples", tally.counts.seen as i64);
                result.unwrap_or_else(|_| Err(panicked()))
            }
            Err(refusal) => Err(refusal.clone().into()),
        };
        let reply = self
            .build_response(result, &tally)
            .for_protocol(protocol)
            .for_sender(&request.headers)
            .with_written(*version.as_ref().unwrap_or(&Version::V1), tally.reported_counts());
        let name = version.map_or("unknown", |version| protocol.name(version));
        self.observe(name, &reply, &tally);
        self.track(
            (peer, &request.headers, request.tenant.as_deref()),
            name,
            &reply,
            &tally,
        );
        self.metrics
            .request_seconds
            .observe(self.env.clock.monotonic().saturating_sub(begun).as_secs_f64());
        let rejected_points = tally.rejections.rejected_points();
        Ingested {
            answer: reply,
            rejected_points,
            is_all_rejected: rejected_points > 0 && rejected_points >= tally.points,
            warning: tally.warning.map(|(_, text)| text),
        }
    }

    /// Finalises and records the response to a request whose body was not read completely: too large, too slow, or over
    /// the memory budget.
    pub(crate) fn respond_unread(
        &self,
        peer: Option<IpAddr>,
        protocol: Protocol<'_>,
        headers: &HeaderMap,
        reply: WriteResponse,
    ) -> WriteResponse {
        self.respond_unwritten(peer, protocol, headers, reply, &Tally::default())
    }

    /// Like [`Self::respond_unread`], for a request that was read completely.
    pub(crate) fn respond_refused(
        &self,
        peer: Option<IpAddr>,
        protocol: Protocol<'_>,
        request: &WriteRequest,
        reply: WriteResponse,
    ) -> WriteResponse {
        self.respond_unwritten(peer, protocol, &request.headers, reply, &Tally::of(request))
    }

    fn respond_unwritten(
        &self,
        peer: Option<IpAddr>,
        protocol: Protocol<'_>,
        headers: &HeaderMap,
        reply: WriteResponse,
        tally: &Tally,
    ) -> WriteResponse {
        let version = protocol.version(headers).unwrap_or(Version::V1);
        let reply = reply
            .for_protocol(protocol)
            .for_sender(headers)
            .with_written(version, Written::default());
        self.observe(protocol.name(version), &reply, tally);
        self.track((peer, headers, None), protocol.name(version), &reply, tally);
        reply
    }

    /// Returns the response for a request that exceeds the memory budget.
    pub(crate) fn overloaded(&self, overload: Overload) -> WriteResponse {
        self.build_response(Err(self.out_of_memory(overload)), &Tally::default())
    }

    /// Returns an empty memory reservation for a request body, accounted to the tenant in `headers` or `path_tenant`.
    pub(crate) fn reserve_body(&self, headers: &HeaderMap, path_tenant: Option<&str>) -> Reservation<'_> {
        self.budget.reserve(headers::tenant(headers, path_tenant).ok().as_ref())
    }

    fn reserve(&self, reservation: &mut Reservation<'_>, bytes: usize) -> Result<(), Stop> {
        reservation
            .resize(bytes)
            .map_err(|overload| self.out_of_memory(overload))
    }

    async fn process(
        &self,
        protocol: Protocol<'_>,
        version: Version,
        request: &WriteRequest,
        selector: Option<&Selector>,
        tally: &mut Tally,
        span: &Span,
    ) -> Result<(), Stop> {
        let tenant = headers::tenant(&request.headers, request.tenant.as_deref())?;
        span.record("tenant", tenant.as_str());
        let encoding = protocol.encoding(&request.headers, &request.body)?;
        let mut allowance = self.limits.allowance(&tenant, &self.settings.labels);
        if request.headers.contains_key("x-narthex-low-priority") {
            allowance.lower_priority();
        }
        self.admit_request(&tenant, &allowance, request.body.len())?;
        let received = self.env.clock.now();
        self.series_cache.age(Duration::from_millis(received.max(0) as u64));
        let mut reservation = self.budget.reserve(Some(&tenant));
        let mut scratch = self.pool.take();
        let Scratch {
            decompressor,
            transcoded,
            symbols,
            slice,
        } = &mut scratch.inner;
        let explain = |stop, body| match protocol {
            Protocol::RemoteWrite => otlp::explain_misdirected(stop, body),
            _ => stop,
        };
        let body = self.decompress(encoding, &request.body, decompressor, &mut reservation);
        let body = body.map_err(|stop| explain(stop, &request.body))?;
        let filter = selector.map(|selector| self.filters.get(selector, &tenant, &*self.env.rng));
        let hasher = filter
            .as_ref()
            .map_or(self.series_cache.hasher(), |filter| &filter.hasher);
        symbols.clear();
        if version == Version::V2 {
            if encoding == Encoding::Identity && is_not_protobuf(body) {
                let text = "the Content-Encoding header says identity, but the body is not uncompressed protobuf";
                return Err(Stop::Unsupported(Negotiated::Encoding, text.into()));
            }
            let series_cache = &self.series_cache;
            let is_repeated = |table| series_cache.is_repeated_table(table);
            symbols.read(body, hasher, self.settings.symbols_max, is_repeated)?;
            self.reserve(&mut reservation, body.len() + symbols.bytes())?;
        }
        // Get the cache before the rules. A rule change sets the rules and then clears the cache, so a request that
        // gets the cleared cache also gets the new rules.
        let cache = self.series_cache.tenant(&tenant);
        let rules = self.rules.read().clone();
        let document;
        let document = if protocol == Protocol::RemoteWrite {
            None
        } else {
            let context = protocol::Context {
                headers: &request.headers,
                received,
                options: &self.otlp,
                decoded_bytes_max: self.settings.decoded_bytes_max,
            };
            self.reserve(&mut reservation, body.len() + protocol.opening_bytes(body.len()))?;
            let (opened, bytes) = protocol.open(body, transcoded, &context).map_err(MalformedRequest)?;
            document = opened.map(|opened| opened.with_created(self.created));
            self.reserve(&mut reservation, body.len() + bytes)?;
            document.as_ref()
        };
        let work = Work::new(body.len());
        let is_throttled = self.throttle.applies(&tenant, received);
        let request = Request {
            work: &work,
            is_throttled,
            // There is no limit while relaying: a cache miss then does not indicate a new series, and no member
            // receives the whole slice.
            slice_misses_max: if is_throttled && !self.push.is_relaying() {
                THROTTLED_NEW_SERIES
            } else {
                usize::MAX
            },
            version,
            document,
            body,
            symbols,
            hasher,
            limits: &allowance.labels,
            samples_max: allowance.samples_max,
            series_max: allowance.series_max,
            type_and_unit_labels: self.settings.type_and_unit_labels,
            rules: rules.as_deref(),
            bound: request.bound || filter.is_some(),
            filter: filter.as_deref(),
        };
        slice.batch.tenant = tenant.clone();
        let stored = self
            .store(received, &request, &cache, (slice, &mut reservation), tally)
            .await;
        let others = tally.counts.elsewhere;
        self.limits
            .sent(&tenant, &allowance, tally.counts.seen.saturating_sub(others));
        if matches!(stored, Err(Stop::Unavailable(..))) || tally.rejections.has(Reason::SeriesLimit) {
            self.throttle.note_refusal(&tenant, received);
        }
        // The explanation names the tenant's fastest-growing metric, which may be outside the selector.
        if filter.is_none() {
            tally.rejections.explain(&*self.push);
        }
        (tally.tenant, tally.received) = (Some(tenant), received);
        stored.map_err(|stop| explain(stop, body))?;
        if let Some(document) = document {
            tally.warning = tally
                .warning
                .take()
                .or(protocol::warning(document, &tally.counts, body));
            self.finish_otlp(&request, tally);
        }
        if tally.counts.own_fields == 0 && tally.counts.foreign_fields > 0 {
            return Err(explain(other_version(version), body));
        }
        if tally.counts.own_fields == 0 && protocol == Protocol::RemoteWrite && is_other_message(body) {
            let text = "the body is not remote write: it is another protobuf message";
            return Err(Stop::Refused(StatusCode::BAD_REQUEST, text.into()));
        }
        Ok(())
    }

    /// Enforces the tenant's request size limit and the rate limits.
    fn admit_request(&self, tenant: &Tenant, allowance: &RequestLimits, body_bytes: usize) -> Result<(), Stop> {
        if let Some(max) = allowance.body_bytes_max.filter(|max| body_bytes > *max) {
            self.metrics.count_limited("request_bytes");
            let text = format!("the request exceeds the tenant's limit of {max} bytes; send smaller requests");
            return Err(Stop::Refused(
                StatusCode::PAYLOAD_TOO_LARGE,
                ErrorKind::TooLargeForTenant.because(text),
            ));
        }
        let now = self.env.clock.monotonic();
        self.limits.may_send(tenant, allowance, now).map_err(|limited| {
            let (text, wait) = match limited {
                RateLimited::Tenant(wait) => (
                    format!("tenant {tenant} exceeded its limit of samples per second"),
                    wait,
                ),
                RateLimited::Process(wait) => ("this node exceeded its limit of samples per second".to_owned(), wait),
            };
            self.metrics.count_limited("samples_per_second");
            Stop::Unavailable(ErrorKind::SampleRate.because(text + "; retry later"), wait)
        })
    }

    /// Decodes the request and pushes it, one slice at a time.
    async fn store(
        &self,
        received: Timestamp,
        request: &Request<'_>,
        cache: &TenantCache,
        (slice, reservation): (&mut Slice, &mut Reservation<'_>),
        tally: &mut Tally,
    ) -> Result<(), Stop> {
        let mut v1_entries = proto::remote_write::v1::entries(request.body);
        let behind_symbols = &request.body[request.symbols.leading_bytes()..];
        let mut v2_entries = proto::remote_write::v2::entries(behind_symbols);
        let mut cursor = None;
        let mut limited = None;
        let (mut more, body_bytes) = (true, reservation.bytes());
        // The part of a slice that was split off because of the size of its labels.
        let mut rest: Option<Box<Slice>> = None;
        loop {
            let rejections = &mut tally.rejections;
            if let Some(rest) = rest {
                *slice = *rest;
            } else {
                slice.begin(request);
                more = match (request.document, request.version) {
                    (Some(document), _) => {
                        let cursor: &mut Box<_> = cursor.get_or_insert_default();
                        foreign::fill(document, cursor, request, cache, slice, rejections)?
                    }
                    (None, Version::V1) => v1::fill(&mut v1_entries, request, cache, slice, rejections)?,
                    (None, Version::V2) => v2::fill(&mut v2_entries, request, cache, slice, rejections)?,
                };
            }
            // Charging memory after filling the slice is safe, because a slice has a bounded size and is filled without
            // yielding.
            let slice_bytes = slice.bytes();
            rest = slice.admit_missing(request, rejections)?;
            self.reserve(reservation, body_bytes + slice_bytes + slice.label_bytes)?;
            tally.add_counts(slice.counts);
            self.check_size(request, tally)?;
            self.push(slice, received, request, cache, tally).await?;
            if !slice.elsewhere.is_empty() {
                let others = std::mem::take(&mut slice.elsewhere);
                limited = self.push_others(others, received, request, tally).await?.or(limited);
            }
            if !more && rest.is_none() {
                break;
            }
            // Yield explicitly, since a slice without valid samples awaits nothing.
            tokio::task::yield_now().await;
        }
        limited.map_or(Ok(()), Err)
    }

    /// Fails if the request exceeds the tenant's limit of samples or series per request.
    fn check_size(&self, request: &Request<'_>, tally: &Tally) -> Result<(), Stop> {
        let counts = &tally.counts;
        for (limit, what, max, found) in [
            ("request_samples", "samples", request.samples_max, counts.seen),
            (
                "request_series",
                "series",
                request.series_max,
                counts.hits + counts.misses,
            ),
        ] {
            if let Some(max) = max.filter(|max| found > *max) {
                self.metrics.count_limited(limit);
                let text = format!("the request exceeds the tenant's limit of {max} {what}; send smaller requests");
                return Err(Stop::Refused(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    ErrorKind::TooLargeForTenant.because(text),
                ));
            }
        }
        Ok(())
    }

    /// Pushes the series routed to other tenants. A rate-limited tenant is skipped without affecting the rest, and its
    /// error is returned as `Ok(Some(_))` so that the sender retries.
    async fn push_others(
        &self,
        others: Vec<Slice>,
        received: Timestamp,
        request: &Request<'_>,
        tally: &mut Tally,
    ) -> Result<Option<Stop>, Stop> {
        let mut limited = None;
        let mut parts = Vec::with_capacity(others.len());
        for mut slice in others {
            let tenant = slice.batch.tenant.clone();
            let allowance = self.limits.allowance(&tenant, &self.settings.labels);
            if let Err(stop) = self.admit_request(&tenant, &allowance, 0) {
                limited = Some(stop);
                continue;
            }
            self.limits.sent(&tenant, &allowance, slice.samples());
            let cache = self.series_cache.tenant(&tenant);
            slice.resolve_cached(&mut cache.reader());
            parts.push((slice, cache));
        }
        // Push concurrently, so that the batches share an fsync.
        let pushes = parts.iter().map(|(slice, _)| self.push_batch(slice, request, received));
        let outcomes = futures::future::join_all(pushes).await;
        for ((slice, cache), outcome) in parts.iter().zip(outcomes) {
            self.settle(slice, outcome?, received, request, cache, tally).await?;
        }
        Ok(limited)
    }

    /// Pushes a slice and processes its outcome.
    async fn push(
        &self,
        slice: &Slice,
        received: Timestamp,
        request: &Request<'_>,
        cache: &TenantCache,
        tally: &mut Tally,
    ) -> Result<(), Stop> {
        if slice.batch.series.is_empty() && slice.batch.metadata.is_empty() {
            return Ok(());
        }
        let pushed = self.push_batch(slice, request, received);
        let outcome = pushed.instrument(trace_span!(target: "spans", "commit")).await?;
        self.settle(slice, outcome, received, request, cache, tally).await
    }

    /// Records the outcome of a slice, and resends with labels the series whose references the sink does not know.
    async fn settle(
        &self,
        slice: &Slice,
        outcome: WriteOutcome,
        received: Timestamp,
        request: &Request<'_>,
        cache: &TenantCache,
        tally: &mut Tally,
    ) -> Result<(), Stop> {
        tally.settle(slice, &outcome, request);
        self.learn(slice, &outcome, cache);
        self.note_resources(slice, &outcome, request, received, tally);
        if outcome.unknown.is_empty() {
            return Ok(());
        }
        tally.stale_references += outcome.unknown.len() as u64;
        let mut rest = Some(Box::new(slice.without_references(&outcome.unknown)));
        while let Some(mut again) = rest {
            rest = again.admit_missing(request, &mut tally.rejections)?;
            if !again.elsewhere.is_empty() {
                let text = "the tenant rules changed during the request; retry it";
                return Err(Stop::Unavailable(text.into(), OVERLOAD_RETRY_AFTER));
            }
            let outcome = self.push_batch(&again, request, received).await?;
            if !outcome.unknown.is_empty() {
                let text = "internal error: the ingester did not recognise series that were sent with their labels";
                return Err(Stop::Unavailable(text.into(), OVERLOAD_RETRY_AFTER));
            }
            tally.settle(&again, &outcome, request);
            self.learn(&again, &outcome, cache);
            // A series that was relayed or refused gets no new reference. Remove its stale one from the cache, or the
            // series would be sent twice in every request.
            if outcome.refs.len() < again.origins.len() {
                let mut stale = Vec::from_iter(again.origins.iter().map(|origin| Some(origin.key)));
                for (series, _) in &outcome.refs {
                    stale.get_mut(*series as usize).map(Option::take);
                }
                cache.remove(stale.into_iter().flatten());
            }
        }
        Ok(())
    }

    /// Stores the references from `outcome` in the series cache.
    fn learn(&self, slice: &Slice, outcome: &WriteOutcome, cache: &TenantCache) {
        if outcome.refs.is_empty() && slice.cache_inserts.is_empty() {
            return;
        }
        let mut inserts = Vec::with_capacity(slice.cache_inserts.len() + outcome.refs.len());
        inserts.extend_from_slice(&slice.cache_inserts);
        // Insert in request order, so that the entries lie in memory in the order of later lookups.
        let mut refs = outcome.refs.clone();
        refs.sort_unstable();
        for (series, reference) in refs {
            if let Some(origin) = slice.origins.get(series as usize) {
                inserts.push((origin.key, reference));
            }
        }
        self.series_cache.learn(cache, &inserts);
        self.metrics.spellings.set(self.series_cache.entries() as i64);
    }

    /// Reserves memory for the decompressed body, then decompresses it.
    fn decompress<'a>(
        &self,
        encoding: Encoding,
        body: &'a [u8],
        decompressor: &'a mut Decompressor,
        reservation: &mut Reservation<'_>,
    ) -> Result<&'a [u8], Stop> {
        let limit = self.settings.decoded_bytes_max;
        let declared = Decompressor::declared_len(encoding, body);
        let expected = declared.map_or(body.len().saturating_mul(ASSUMED_RATIO), |declared| declared as usize);
        let reserve = |bytes| self.reserve(reservation, bytes);
        let decoded = decompressor.decompress_reserving(encoding, body, (expected, limit), reserve)?;
        self.reserve(reservation, decoded.len())?;
        self.metrics.body_bytes.inc_by(body.len() as u64);
        self.metrics.decoded_bytes.inc_by(decoded.len() as u64);
        Ok(decoded)
    }

    #[cold]
    fn out_of_memory(&self, overload: Overload) -> Stop {
        self.metrics.overloads.inc();
        match overload {
            Overload::TooLarge { .. } => Stop::Refused(StatusCode::PAYLOAD_TOO_LARGE, overload.to_string().into()),
            _ => Stop::Unavailable(
                format!("overloaded: {overload}; retry later").into(),
                OVERLOAD_RETRY_AFTER,
            ),
        }
    }

    fn build_response(&self, result: Result<(), Stop>, tally: &Tally) -> WriteResponse {
        match result {
            Ok(()) if tally.rejections.is_empty() => WriteResponse::stored(),
            Ok(()) => WriteResponse {
                is_partial: true,
                ..WriteResponse::refused(
                    StatusCode::BAD_REQUEST,
                    tally
                        .rejections
                        .kind()
                        .because(tally.rejections.text(tally.counts.seen)),
                )
            },
            Err(Stop::Refused(status, text)) => WriteResponse::refused(status, text),
            Err(Stop::Unsupported(header, text)) => WriteResponse::unsupported(header, text),
            Err(Stop::Unavailable(text, retry_after)) => WriteResponse::unavailable(text, retry_after, &*self.env.rng),
        }
    }

    /// Records a request and its outcome in the per-sender statistics. The sender is identified by `peer`, `headers`
    /// and the tenant named in the path.
    fn track(
        &self,
        (peer, headers, path_tenant): (Option<IpAddr>, &HeaderMap, Option<&str>),
        protocol: &'static str,
        reply: &WriteResponse,
        tally: &Tally,
    ) {
        let parsed;
        let (tenant, now) = match &tally.tenant {
            Some(tenant) => (Some(tenant), tally.received),
            None => {
                parsed = headers::tenant(headers, path_tenant).ok();
                (parsed.as_ref(), self.env.clock.now())
            }
        };
        let failure = match reply.status {
            StatusCode::NO_CONTENT => tally
                .warning
                .as_ref()
                .map(|(reason, text)| (Failure::Warning(reason), Example::new(ErrorKind::Other, text))),
            StatusCode::SERVICE_UNAVAILABLE => {
                Some((Failure::Notice(UNAVAILABLE), Example::new(reply.kind, &reply.body)))
            }
            _ if reply.is_partial || tally.has_no_body => None,
            _ => Some((Failure::Refused(Cause::Invalid), Example::new(reply.kind, &reply.body))),
        };
        self.senders.observe(&Observation {
            tenant,
            peer,
            headers,
            protocol,
            now,
            stored: tally.written.floats + tally.written.histograms,
            last_sample: tally.last_sample,
            rejections: Some(&tally.rejections)
                .filter(|rejections| reply.status != StatusCode::NO_CONTENT && !rejections.is_empty()),
            failure,
        });
    }

    fn observe(&self, version: &'static str, reply: &WriteResponse, tally: &Tally) {
        let metrics = &self.metrics;
        let labels = RequestLabels {
            version,
            code: reply.status.as_u16(),
        };
        metrics.requests.get_or_create(&labels).inc();
        let written = tally.written;
        for (kind, count) in [
            ("float", written.floats),
            ("histogram", written.histograms),
            ("exemplar", written.exemplars),
        ] {
            if count > 0 {
                metrics.written.get_or_create(&KindLabel { kind }).inc_by(count);
            }
        }
        for (reason, count) in tally.rejections.counts() {
            metrics.rejected.get_or_create(&ReasonLabel { reason }).inc_by(count);
        }
        let [floats, histograms, _] = tally.counts.dropped;
        metrics.dropped_samples.inc_by(floats + histograms);
        metrics.dropped_exemplars.inc_by(tally.counts.dropped_exemplars);
        metrics.dropped_metadata.inc_by(tally.counts.dropped_metadata);
        metrics.skipped_strings.inc_by(tally.counts.skipped_strings);
        metrics.route_hits.inc_by(tally.counts.hits);
        metrics.route_misses.inc_by(tally.counts.misses);
        metrics.routes_refused.inc_by(tally.stale_references);
        metrics.in_flight_bytes.set(self.budget.used() as i64);
    }
}

/// Returns the error for a body in the other remote write version than its content type declares. Strictly it is an
/// empty request, but reporting success would silently lose its data.
fn other_version(version: Version) -> Stop {
    let (declared, actual) = match version {
        Version::V1 => (Version::V1, Version::V2),
        Version::V2 => (Version::V2, Version::V1),
    };
    Stop::Unsupported(
        Negotiated::Type,
        format!(
            "the headers declare remote write {}, but the body is a remote write {} message",
            declared.as_str(),
            actual.as_str()
        )
        .into(),
    )
}

/// Returns whether `body` is a non-empty protobuf message with none of remote write's fields. Both remote write
/// versions use only field numbers up to 5.
#[cold]
fn is_other_message(body: &[u8]) -> bool {
    let mut reader = proto::protobuf::Reader::new(body);
    while let Ok(Some(tag)) = reader.tag() {
        if tag.field <= 5 || reader.skip(tag).is_err() {
            return false;
        }
    }
    !body.is_empty()
}

/// Returns whether `body` stops being valid protobuf before its first field of remote write, as compressed data
/// does.
#[cold]
fn is_not_protobuf(body: &[u8]) -> bool {
    let mut reader = proto::protobuf::Reader::new(body);
    let is_own = |tag: proto::protobuf::Tag| tag.field <= 5 && tag.wire == proto::protobuf::wire::BYTES;
    loop {
        match reader.tag() {
            Ok(None) => return false,
            Ok(Some(tag)) if is_own(tag) => return false,
            Ok(Some(tag)) if reader.skip(tag).is_ok() => {}
            _ => return true,
        }
    }
}
