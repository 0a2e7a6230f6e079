//! One write from its first check to its answer: negotiate, decompress, gather, push, settle, answer.
//!
//! Every protocol enters through [`Receiver::ingest`]; tests call it without a socket.
//! It is safe to drop the future at any
//! await: what was pushed is stored or not, and the sender, which got no answer, sends it again.

pub(crate) mod budget;
mod outcome;
pub(crate) mod protocol;
pub(crate) mod response;
mod scratch;
mod throttle;
mod buffered;
mod otlp;

use crate::{
    decode::{
        Broken, Request, Slice, Work, foreign,
        headers::{self, Refusal, Version},
        v1, v2,
    },
    deltas::Totals,
    limits::{Allowance, LimitMetrics, LimitSource, TenantLimits, TooMuch},
    metrics::{KindLabel, Metrics, ReasonLabel, RequestLabels},
    rejections::RejectionLog,
    resources::{MERGED_RESOURCES, Resources},
    senders::{Failure, Observation, REFUSED, Senders, UNAVAILABLE},
    series::{
        cache::{Resolver, Routes},
        rewrite::Shaping,
    },
    settings::ReceiverSettings,
};
use budget::{Budget, Overload, Reservation};
use bytes::Bytes;
use formats::otlp::Options;
use futures::FutureExt as _;
use http::{HeaderMap, StatusCode};
use model::env::Env;
use model::push::{Push, PushError, WriteOutcome};
use model::tenant::Tenant;
use model::time::Timestamp;
use model::verdict::Reason;
use outcome::{Tally, Written};
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use proto::compression::{CompressionError, Decompressor, Encoding};
use protocol::Protocol;
use response::WriteAnswer;
use scratch::{Scratch, ScratchPool};
use std::{net::IpAddr, panic::AssertUnwindSafe, sync::Arc, time::Duration};
use throttle::Throttle;
use tracing::{Instrument as _, Span, field::Empty, trace_span};

/// After how long a sender may come again when memory is short.
const OVERLOAD_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The same after a panic.
const PANIC_RETRY_AFTER: Duration = Duration::from_secs(5);

/// What gzip and headerless zstd are thought to unfold to before it is known.
const ASSUMED_RATIO: usize = 20;

/// A fault of ours: what was sent may be stored once that is mended, so the sender is to keep it.
fn panicked() -> Stop {
    let text = "unexpected error: the write path panicked, see the log; retry later";
    Stop::Unavailable(text.to_owned(), PANIC_RETRY_AFTER)
}

/// Accepts writes of every protocol and hands their samples on.
pub struct Receiver {
    pub(crate) env: Env,
    pub(crate) settings: ReceiverSettings,
    pub(crate) budget: Arc<Budget>,
    pub(crate) metrics: Metrics,
    resolver: Resolver,
    push: Arc<dyn Push>,
    limits: Arc<TenantLimits>,
    shaping: RwLock<Option<Arc<Shaping>>>,
    otlp: RwLock<Arc<Options>>,
    created: RwLock<formats::text::prometheus::Created>,
    totals: Arc<Totals>,
    resources: Resources,
    log: RejectionLog,
    senders: Arc<Senders>,
    pool: ScratchPool,
    throttle: Throttle,
    closes_connections: std::sync::atomic::AtomicBool,
}

/// A write as it came.
#[derive(Debug, Clone, Default)]
pub struct WriteRequest {
    /// Headers of the request.
    pub headers: HeaderMap,
    /// The tenant that the path names, if it does.
    pub tenant: Option<String>,
    /// Whether credentials named the tenant, so that the label of a series cannot name another one.
    pub bound: bool,
    /// The body as it came over the wire.
    pub body: Bytes,
}

/// The result of [`Receiver::ingest`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Ingested {
    /// The response in the terms of remote write.
    pub answer: WriteAnswer,
    /// The OTLP data points that are not stored completely.
    pub rejected_points: u64,
    /// Whether that is all of them.
    pub(crate) is_all_rejected: bool,
    /// What an OTLP sender should know about samples that were stored.
    pub(crate) warning: Option<String>,
}

/// Why a request ends early.
enum Stop {
    Refused(StatusCode, String),
    Unavailable(String, Duration),
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Stop::Refused(refusal.status, refusal.text)
    }
}

impl From<Broken> for Stop {
    fn from(broken: Broken) -> Self {
        Stop::Refused(StatusCode::BAD_REQUEST, broken.0)
    }
}

impl From<PushError> for Stop {
    fn from(error: PushError) -> Self {
        let PushError::Unavailable { reason, retry_after } = error;
        Stop::Unavailable(reason, retry_after)
    }
}

impl From<CompressionError> for Stop {
    fn from(error: CompressionError) -> Self {
        let status = match error {
            CompressionError::WrongEncoding(_) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            CompressionError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            CompressionError::Corrupt { .. } | CompressionError::SnappyFramed => StatusCode::BAD_REQUEST,
        };
        Stop::Refused(status, error.to_string())
    }
}

impl Receiver {
    /// A receiver that hands everything to `push`.
    pub fn new(env: Env, settings: ReceiverSettings, push: Arc<dyn Push>, registry: &mut Registry) -> Arc<Self> {
        let limits = Arc::<TenantLimits>::default();
        registry.register_collector(Box::new(LimitMetrics {
            limits: Arc::clone(&limits),
            clock: env.clock.clone(),
        }));
        Arc::new(Self {
            budget: Arc::new(Budget::new(settings.in_flight_bytes_max, env.memory())),
            metrics: Metrics::new(registry),
            resolver: Resolver::new(&*env.rng, settings.spellings_max, settings.tenants_max).charged_to(env.memory()),
            totals: Arc::new(Totals::new(env.clone(), push.clone())),
            push,
            limits,
            shaping: RwLock::default(),
            otlp: RwLock::default(),
            created: RwLock::default(),
            resources: Resources::default(),
            log: RejectionLog::default(),
            senders: Arc::new(Senders::new(env.memory())),
            throttle: Throttle::default(),
            closes_connections: false.into(),
            pool: ScratchPool::new(settings.in_flight_bytes_max / 4),
            env,
            settings,
        })
    }

    /// A receiver beside this one, for what was shaped and replicated elsewhere: it hands everything to `push`, knows no limits of tenants
    /// and no rules, and shares memory and metrics with this one.
    pub fn beside(&self, push: Arc<dyn Push>) -> Arc<Self> {
        let settings = self.settings.clone();
        Arc::new(Self {
            env: self.env.clone(),
            budget: Arc::clone(&self.budget),
            metrics: self.metrics.clone(),
            resolver: Resolver::new(&*self.env.rng, settings.spellings_max, settings.tenants_max)
                .charged_to(self.env.memory()),
            totals: Arc::new(Totals::new(self.env.clone(), push.clone())),
            push,
            limits: Arc::default(),
            shaping: RwLock::default(),
            otlp: RwLock::default(),
            created: RwLock::default(),
            resources: Resources::default(),
            log: RejectionLog::default(),
            senders: Arc::clone(&self.senders),
            throttle: Throttle::default(),
            closes_connections: false.into(),
            pool: ScratchPool::new(settings.in_flight_bytes_max / 4),
            settings,
        })
    }

    /// Sets whether senders should write to another node. Their connections are then closed after each response.
    pub fn set_closes_connections(&self, closes: bool) {
        self.closes_connections
            .store(closes, std::sync::atomic::Ordering::Relaxed);
    }

    /// See [`Self::set_closes_connections`].
    pub fn closes_connections(&self) -> bool {
        self.closes_connections.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Applies the limits of tenants that `source` gives from now on.
    pub fn limit_by(&self, source: Arc<dyn LimitSource>) {
        self.limits.follow(source);
    }

    /// Shapes series by these rules from now on. Routes rest on the old rules and are forgotten, after the new ones are in place.
    pub fn shape_by(&self, shaping: Shaping) {
        let shaping = Some(Arc::new(shaping)).filter(|shaping| !shaping.is_empty());
        *self.shaping.write() = shaping;
        self.resolver.forget();
    }

    /// Translates OTLP by these options from now on.
    pub fn translate_otlp_by(&self, options: Options) {
        *self.otlp.write() = Arc::new(options);
        self.resolver.forget();
    }

    /// Reads the `_created` lines of OpenMetrics as start timestamps. With `keeps_series`, they stay samples too.
    pub fn read_created_as_starts(&self, keeps_series: bool) {
        use formats::text::prometheus::Created;
        *self.created.write() = if keeps_series {
            Created::SampleAndStart
        } else {
            Created::Start
        };
    }

    /// Who has sent to this receiver.
    pub fn senders(&self) -> &Senders {
        &self.senders
    }

    /// Accepts one request of remote write.
    pub async fn write(&self, request: WriteRequest) -> WriteAnswer {
        self.ingest(Protocol::RemoteWrite, &request).await.answer
    }

    /// Accepts one request of any protocol. Tenants, limits, relabelling and the durable acknowledgement apply here.
    pub async fn ingest(&self, protocol: Protocol<'_>, request: &WriteRequest) -> Ingested {
        self.ingest_from(None, protocol, request).await
    }

    pub(crate) async fn ingest_from(
        &self,
        peer: Option<IpAddr>,
        protocol: Protocol<'_>,
        request: &WriteRequest,
    ) -> Ingested {
        let begun = self.env.clock.monotonic();
        let mut tally = Tally::default();
        let version = protocol.version(&request.headers);
        let result = match &version {
            Ok(version) => {
                let (name, bytes) = (protocol.name(*version), request.body.len() as i64);
                let span =
                    trace_span!(target: "spans", "write", protocol = name, bytes, tenant = Empty, samples = Empty);
                let processed = self.process(protocol, *version, request, &mut tally, &span);
                let result = AssertUnwindSafe(processed.instrument(span.clone()))
                    .catch_unwind()
                    .await;
                span.record("samples", tally.counts.seen as i64);
                result.unwrap_or_else(|_| Err(panicked()))
            }
            Err(refusal) => Err(refusal.clone().into()),
        };
        let answer = self
            .answer(result, &tally)
            .in_terms_of(protocol)
            .understood_by(&request.headers)
            .with_written(*version.as_ref().unwrap_or(&Version::V1), tally.told());
        let name = version.map_or("unknown", |version| protocol.name(version));
        self.observe(name, &answer, &tally);
        self.track(
            (peer, &request.headers, request.tenant.as_deref()),
            name,
            &answer,
            &tally,
        );
        self.metrics
            .request_seconds
            .observe(self.env.clock.monotonic().saturating_sub(begun).as_secs_f64());
        let rejected_points = tally.rejections.rejected_points();
        Ingested {
            answer,
            rejected_points,
            is_all_rejected: rejected_points > 0 && rejected_points >= tally.points,
            warning: tally.warning,
        }
    }

    /// The answer to a request that never came to its end: too large, too slow, or one too many.
    pub(crate) fn answer_unread(
        &self,
        peer: Option<IpAddr>,
        protocol: Protocol<'_>,
        headers: &HeaderMap,
        answer: WriteAnswer,
    ) -> WriteAnswer {
        let version = protocol.version(headers).unwrap_or(Version::V1);
        let answer = answer
            .in_terms_of(protocol)
            .understood_by(headers)
            .with_written(version, Written::default());
        self.observe(protocol.name(version), &answer, &Tally::default());
        self.track(
            (peer, headers, None),
            protocol.name(version),
            &answer,
            &Tally::default(),
        );
        answer
    }

    /// Not now: too many bytes are in progress.
    pub(crate) fn overloaded(&self, overload: Overload) -> WriteAnswer {
        self.answer(Err(self.out_of_memory(overload)), &Tally::default())
    }

    /// An empty reservation for the body of a request with these headers and this tenant in its path.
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
        tally: &mut Tally,
        span: &Span,
    ) -> Result<(), Stop> {
        let tenant = headers::tenant(&request.headers, request.tenant.as_deref())?;
        span.record("tenant", tenant.as_str());
        let encoding = protocol.encoding(&request.headers, &request.body)?;
        let allowance = self.limits.allowance(&tenant, &self.settings.labels);
        self.admit_request(&tenant, &allowance, request.body.len())?;
        let received = self.env.clock.now();
        self.resolver.age(Duration::from_millis(received.max(0) as u64));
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
        symbols.clear();
        if version == Version::V2 {
            let resolver = &self.resolver;
            let is_repeated = |table| resolver.is_repeated_table(table);
            symbols.read(body, resolver.hasher(), self.settings.symbols_max, is_repeated)?;
            self.reserve(&mut reservation, body.len() + symbols.bytes())?;
        }
        // The routes before the rules: whoever got new routes sees new rules.
        let routes = self.resolver.routes(&tenant);
        let shaping = self.shaping.read().clone();
        let (options, document);
        let document = if protocol == Protocol::RemoteWrite {
            None
        } else {
            options = self.otlp.read().clone();
            let context = protocol::Context {
                headers: &request.headers,
                received,
                options: &options,
                decoded_bytes_max: self.settings.decoded_bytes_max,
            };
            self.reserve(&mut reservation, body.len() + protocol.opening_bytes(body.len()))?;
            let (opened, bytes) = protocol.open(body, transcoded, &context).map_err(Broken)?;
            document = opened.map(|opened| opened.with_created(*self.created.read()));
            self.reserve(&mut reservation, body.len() + bytes)?;
            document.as_ref()
        };
        let work = Work::new(body.len());
        let request = Request {
            work: &work,
            is_throttled: self.throttle.applies(&tenant, received),
            version,
            document,
            body,
            symbols,
            hasher: self.resolver.hasher(),
            limits: &allowance.labels,
            samples_max: allowance.samples_max,
            series_max: allowance.series_max,
            type_and_unit_labels: self.settings.type_and_unit_labels,
            shaping: shaping.as_deref(),
            bound: request.bound,
        };
        slice.batch.tenant = tenant.clone();
        let stored = self
            .store(received, &request, &routes, (slice, &mut reservation), tally)
            .await;
        let others = tally.counts.elsewhere;
        self.limits
            .sent(&tenant, &allowance, tally.counts.seen.saturating_sub(others));
        if matches!(stored, Err(Stop::Unavailable(..))) || tally.rejections.has(Reason::SeriesLimit) {
            self.throttle.note_refusal(&tenant, received);
        }
        tally.rejections.explain(&*self.push);
        self.log.note(&tally.rejections, &tenant, self.env.clock.monotonic());
        (tally.tenant, tally.received) = (Some(tenant), received);
        stored.map_err(|stop| explain(stop, body))?;
        self.finish_otlp(&request, tally);
        if tally.counts.own_fields == 0 && tally.counts.foreign_fields > 0 {
            return Err(explain(other_version(version), body));
        }
        if tally.counts.own_fields == 0 && protocol == Protocol::RemoteWrite && is_other_message(body) {
            let text = "the body is not remote write: it is another protobuf message";
            return Err(Stop::Refused(StatusCode::BAD_REQUEST, text.to_owned()));
        }
        Ok(())
    }

    /// Turns requests away that their tenant may not send, or not now.
    fn admit_request(&self, tenant: &Tenant, allowance: &Allowance, body_bytes: usize) -> Result<(), Stop> {
        if let Some(max) = allowance.body_bytes_max.filter(|max| body_bytes > *max) {
            self.metrics.count_limited("request_bytes");
            let text = format!("the request exceeds the tenant's limit of {max} bytes; send smaller requests");
            return Err(Stop::Refused(StatusCode::PAYLOAD_TOO_LARGE, text));
        }
        let now = self.env.clock.monotonic();
        self.limits.may_send(tenant, allowance, now).map_err(|too_much| {
            let (text, wait) = match too_much {
                TooMuch::Tenant(wait) => (
                    format!("tenant {tenant} exceeded its limit of samples per second"),
                    wait,
                ),
                TooMuch::Process(wait) => ("this node exceeded its limit of samples per second".to_owned(), wait),
            };
            self.metrics.count_limited("samples_per_second");
            Stop::Unavailable(text + "; retry later", wait)
        })
    }

    /// Walks the request and pushes it, slice by slice.
    async fn store(
        &self,
        received: Timestamp,
        request: &Request<'_>,
        routes: &Routes,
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
                        foreign::fill(document, cursor, request, routes, slice, rejections)?
                    }
                    (None, Version::V1) => v1::fill(&mut v1_entries, request, routes, slice, rejections)?,
                    (None, Version::V2) => v2::fill(&mut v2_entries, request, routes, slice, rejections)?,
                };
            }
            // A slice is bounded and no task switch lies in between, so it can be charged after it was filled.
            let slice_bytes = slice.bytes();
            rest = slice.admit_missing(request, rejections)?;
            self.reserve(reservation, body_bytes + slice_bytes + slice.label_bytes)?;
            tally.met(slice.counts);
            self.check_size(request, tally)?;
            self.push(slice, received, request, routes, tally).await?;
            if !slice.elsewhere.is_empty() {
                let others = std::mem::take(&mut slice.elsewhere);
                limited = self.push_others(others, received, request, tally).await?.or(limited);
            }
            if !more && rest.is_none() {
                break;
            }
            // A slice without valid samples awaits nothing.
            tokio::task::yield_now().await;
        }
        limited.map_or(Ok(()), Err)
    }

    /// Errs when the request has more in it than its tenant may send at once.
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
                return Err(Stop::Refused(StatusCode::PAYLOAD_TOO_LARGE, text));
            }
        }
        Ok(())
    }

    /// Pushes series that belong to other tenants than the request. A tenant that may not send now costs the others nothing, but the
    /// request is answered so that it comes again, which is what is handed back.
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
            let routes = self.resolver.routes(&tenant);
            slice.take_routes(&mut routes.reader());
            parts.push((slice, routes));
        }
        // At the same time, so that they share an fsync.
        let pushes = parts.iter().map(|(slice, _)| self.push_batch(slice, request, received));
        let outcomes = futures::future::join_all(pushes).await;
        for ((slice, routes), outcome) in parts.iter().zip(outcomes) {
            self.settle(slice, outcome?, received, request, routes, tally).await?;
        }
        Ok(limited)
    }

    /// Pushes a slice.
    async fn push(
        &self,
        slice: &Slice,
        received: Timestamp,
        request: &Request<'_>,
        routes: &Routes,
        tally: &mut Tally,
    ) -> Result<(), Stop> {
        if slice.batch.series.is_empty() && slice.batch.metadata.is_empty() {
            return Ok(());
        }
        let pushed = self.push_batch(slice, request, received);
        let outcome = pushed.instrument(trace_span!(target: "spans", "commit")).await?;
        self.settle(slice, outcome, received, request, routes, tally).await
    }

    /// Counts what became of a slice, and pushes with labels what the taker does not know by number.
    async fn settle(
        &self,
        slice: &Slice,
        outcome: WriteOutcome,
        received: Timestamp,
        request: &Request<'_>,
        routes: &Routes,
        tally: &mut Tally,
    ) -> Result<(), Stop> {
        tally.settle(slice, &outcome, request);
        self.learn(slice, &outcome, routes);
        self.note_resources(slice, &outcome, request, received);
        if outcome.unknown.is_empty() {
            return Ok(());
        }
        tally.refused_routes += outcome.unknown.len() as u64;
        let mut rest = Some(Box::new(slice.without_references(&outcome.unknown)));
        while let Some(mut again) = rest {
            rest = again.admit_missing(request, &mut tally.rejections)?;
            if !again.elsewhere.is_empty() {
                let text = "the tenant rules changed during the request; retry it";
                return Err(Stop::Unavailable(text.to_owned(), OVERLOAD_RETRY_AFTER));
            }
            let outcome = self.push_batch(&again, request, received).await?;
            if !outcome.unknown.is_empty() {
                let text = "internal error: the ingester did not recognise series that were sent with their labels";
                return Err(Stop::Unavailable(text.to_owned(), OVERLOAD_RETRY_AFTER));
            }
            tally.settle(&again, &outcome, request);
            self.learn(&again, &outcome, routes);
        }
        Ok(())
    }

    /// Remembers the numbers that an outcome gave.
    fn learn(&self, slice: &Slice, outcome: &WriteOutcome, routes: &Routes) {
        if outcome.refs.is_empty() && slice.to_learn.is_empty() {
            return;
        }
        let mut learnt = Vec::with_capacity(slice.to_learn.len() + outcome.refs.len());
        learnt.extend_from_slice(&slice.to_learn);
        // In the order of the request, so that the routes lie in memory as they will be asked for.
        let mut refs = outcome.refs.clone();
        refs.sort_unstable();
        for (series, reference) in refs {
            if let Some(origin) = slice.origins.get(series as usize) {
                learnt.push((origin.key, reference));
            }
        }
        self.resolver.learn(routes, &learnt);
        self.metrics.spellings.set(self.resolver.spellings() as i64);
    }

    /// Decompresses a body after memory for it was reserved.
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
            Overload::TooLarge { .. } => Stop::Refused(StatusCode::PAYLOAD_TOO_LARGE, overload.to_string()),
            _ => Stop::Unavailable(format!("overloaded: {overload}; retry later"), OVERLOAD_RETRY_AFTER),
        }
    }

    fn answer(&self, result: Result<(), Stop>, tally: &Tally) -> WriteAnswer {
        match result {
            Ok(()) if tally.rejections.is_empty() => WriteAnswer::stored(),
            Ok(()) => WriteAnswer {
                is_partial: true,
                ..WriteAnswer::refused(StatusCode::BAD_REQUEST, tally.rejections.text(tally.counts.seen))
            },
            Err(Stop::Refused(status, text)) => WriteAnswer::refused(status, text),
            Err(Stop::Unavailable(text, retry_after)) => WriteAnswer::unavailable(text, retry_after, &*self.env.rng),
        }
    }

    /// Records a request of the sender with this address, these headers and this tenant in the path.
    fn track(
        &self,
        (peer, headers, path_tenant): (Option<IpAddr>, &HeaderMap, Option<&str>),
        protocol: &'static str,
        answer: &WriteAnswer,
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
        let failure = match answer.status {
            StatusCode::NO_CONTENT => tally
                .warning
                .as_deref()
                .map(|text| Failure::Request(MERGED_RESOURCES, text)),
            StatusCode::SERVICE_UNAVAILABLE => Some(Failure::Request(UNAVAILABLE, &answer.body)),
            _ if answer.is_partial => Some(Failure::Samples(&tally.rejections)),
            _ => Some(Failure::Request(REFUSED, &answer.body)),
        };
        self.senders.observe(&Observation {
            tenant,
            peer,
            headers,
            protocol,
            now,
            stored: tally.written.floats + tally.written.histograms,
            last_sample: tally.last_sample,
            failure,
        });
    }

    fn observe(&self, version: &'static str, answer: &WriteAnswer, tally: &Tally) {
        let metrics = &self.metrics;
        let labels = RequestLabels {
            version,
            code: answer.status.as_u16(),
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
        metrics.routes_refused.inc_by(tally.refused_routes);
        metrics.in_flight_bytes.set(self.budget.used() as i64);
    }
}

/// The body speaks the other version than its content type says. By the letter it is an empty request, but to answer
/// success would lose what it holds.
fn other_version(version: Version) -> Stop {
    let (says, is) = match version {
        Version::V1 => (Version::V1, Version::V2),
        Version::V2 => (Version::V2, Version::V1),
    };
    Stop::Refused(
        StatusCode::UNSUPPORTED_MEDIA_TYPE,
        format!(
            "the headers declare remote write {}, but the body is a remote write {} message",
            says.as_str(),
            is.as_str()
        ),
    )
}

/// Whether a body has fields, but none of either version of remote write, whose numbers end at 5.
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
