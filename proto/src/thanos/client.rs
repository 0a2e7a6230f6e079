//! The StoreAPI client, which returns `model` types.
//!
//! The querier builds the source for each endpoint on it. It buffers no more than the HTTP/2 window, so a slow reader
//! applies backpressure to the server. Dropping a stream cancels the call.

mod call;
mod inventory;
mod session;

pub use call::{CallSession, ReadCall};

use super::{
    MESSAGE_BYTES_MAX, NATIVE_KEY, NATIVE_VALUE, PLACEHOLDER_LABEL, ROSTER_KEY, SERVER_KEY, TENANT_KEY, aggregate,
    convert,
    message::{self as wire, SeriesResult},
    metered::metered,
    series::{self, WireSeries},
};
use crate::grpc::causes;
use crate::grpc::identity::{Verified, Verifier};
use crate::grpc::link::Link;
use crate::grpc::release::TooOld;
use crate::grpc::security::Security;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use model::{
    error::Warning,
    label::{Labels, LabelsBuilder},
    matcher::Matcher,
    metadata::Metadata,
    quota::{self, Hold},
    select::{ExemplarSeries, LabelList, LabelQuery, Listed, Resolution, SelectError, SelectRequest},
    tenant::Tenant,
    time::TimeRange,
};
use prost::Message;
use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tonic::{
    Request, Response, Status, Streaming,
    metadata::MetadataValue,
    transport::{Certificate, ClientTlsConfig, Endpoint, Identity},
};
use tonic_prost::ProstCodec;
use tracing_mutex::parkinglot::Mutex;

/// Requested number of series per frame, as in Thanos's querier.
const BATCH_SERIES: i64 = 64;

/// Timeout for establishing a connection.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(3);

/// The interval and the timeout of keep-alive pings.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIME_MAX: Duration = Duration::from_secs(5);

/// HTTP/2 flow control windows per stream and per connection. Stalled streams must not exhaust the connection's window,
/// which all tenants share.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

/// Memory charged per received byte of a list response, which is decoded as a whole.
const LIST_BYTES_PER_BYTE: usize = 4;

const INFO_PATH: &str = "/thanos.info.Info/Info";
const SERIES_PATH: &str = "/thanos.Store/Series";

const REPLACED: &str = "another program has taken this address since the last health check";

/// Maximum number of metric families, or of series with exemplars, in one response.
const ITEMS_MAX: usize = 1_000_000;

/// TLS settings for endpoints. Certificates and keys are PEM-encoded.
#[derive(Debug, Clone, Default)]
pub struct ClientTls {
    /// The CA certificates; `None` uses the system's roots.
    pub authority: Option<Vec<u8>>,
    /// The client certificate and key, for endpoints that require one.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
    /// The name to verify in server certificates, if it differs from the host in the address.
    pub server_name: Option<String>,
}

fn endpoint(scheme: &str, address: &str) -> Result<Endpoint, String> {
    let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"));
    Ok(endpoint
        .map_err(|_| format!("invalid address {address:?}: expected HOST:PORT"))?
        .connect_timeout(CONNECT_TIME_MAX)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIME_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

/// An endpoint's response to the Info call.
#[derive(Debug, Clone, PartialEq)]
pub struct EndpointInfo {
    /// The component type, such as `receive` or `store`.
    pub component: String,
    /// The external label sets of the endpoint's data. Empty if the endpoint may hold any series.
    pub label_sets: Vec<Labels>,
    /// The time range of the endpoint's data.
    pub range: TimeRange,
    /// Whether the endpoint serves series.
    pub serves_series: bool,
    /// Whether the endpoint serves exemplars.
    pub serves_exemplars: bool,
    /// Whether the endpoint serves metric metadata.
    pub serves_metadata: bool,
    /// Whether the endpoint can remove replica labels from series before it sorts them.
    pub strips_labels: bool,
    /// Whether the endpoint returns only the data of the tenant in the call's metadata. Thanos components do not.
    pub isolates_tenants: bool,
}

/// A client for one endpoint. It connects on first use and reconnects after failures.
#[derive(Debug, Clone)]
pub struct StoreClient {
    channel: Verified,
    roster: Arc<Mutex<Option<Bytes>>>,
    program: Arc<Mutex<Program>>,
    /// Narthex's part of the last Info response.
    announced: Arc<Mutex<wire::NarthexInfo>>,
}

impl StoreClient {
    /// Creates a client for `host:port`. Must be called inside the Tokio runtime. Fails only for an invalid address or
    /// certificate.
    pub fn new(address: &str, tls: Option<&ClientTls>) -> Result<Self, String> {
        if tls.is_none() && crate::grpc::network::installed().is_some() {
            return Self::of_node(address, &Security::default());
        }
        let scheme = if tls.is_some() { "https" } else { "http" };
        let endpoint = endpoint(scheme, address)?;
        let endpoint = match tls {
            None => endpoint,
            Some(tls) => endpoint
                .tls_config(tls_config(tls))
                .map_err(|error| format!("certificates for {address}: {error}"))?,
        };
        Ok(Self {
            channel: Verified::new(Link::fixed(&endpoint)),
            roster: Arc::default(),
            program: Arc::default(),
            announced: Arc::default(),
        })
    }

    /// Creates a client for another node of the same cluster.
    pub fn of_node(address: &str, security: &Security) -> Result<Self, String> {
        Ok(Self {
            channel: Verified::new(Link::new(address, endpoint("http", address)?, security)),
            roster: Arc::default(),
            program: Arc::default(),
            announced: Arc::default(),
        })
    }

    /// Fails every call whose response `verifier` does not accept as coming from the process expected at `address`.
    pub fn with_verifier(self, address: &str, verifier: Arc<dyn Verifier>) -> Self {
        let channel = self.channel.by(address, verifier);
        Self { channel, ..self }
    }

    /// Returns a client whose calls keep no connection open.
    fn periodic(&self) -> Self {
        let mut client = self.clone();
        client.channel.is_periodic = true;
        client
    }

    /// Waits until the endpoint responds or the connection fails. The ping does not queue behind reads. Returns an
    /// error only if the endpoint responds that it cannot serve reads.
    pub async fn ping(&self) -> Result<(), SelectError> {
        // Ignore connection errors: an endpoint that is shutting down refuses new calls, but finishes the running ones.
        let served = self.channel.clone().ping().await.unwrap_or(Ok(()));
        served.map_err(SelectError::unavailable)
    }

    /// Returns the list of ring members that the endpoint sent in the [`ROSTER_KEY`] header of its last response.
    pub fn roster(&self) -> Option<Bytes> {
        self.roster.lock().clone()
    }

    /// Stores the ring member list from the response's metadata, and returns the message.
    fn received<A>(&self, response: Response<A>) -> A {
        self.note_roster(&response);
        response.into_inner()
    }

    fn note_roster<A>(&self, response: &Response<A>) {
        let roster = response.metadata().get(ROSTER_KEY);
        // Copy the value, because the header would keep the connection's whole read buffer alive.
        *self.roster.lock() = roster.map(|roster| Bytes::copy_from_slice(roster.as_bytes()));
    }

    /// Stores the response's ring member list. For an Info call, also records whether the server is Narthex; for other
    /// calls, uses [`check_program`] to check that the kind of server has not changed.
    fn verified<A>(&self, path: &str, expected: Program, response: Response<A>) -> Result<Response<A>, SelectError> {
        match path {
            INFO_PATH if response.metadata().contains_key(SERVER_KEY) => *self.program.lock() = Program::Narthex,
            INFO_PATH if expected == Program::Narthex => *self.program.lock() = Program::Unknown,
            INFO_PATH => {}
            _ => check_program(expected, &response).map_err(|status| convert::error_of(&status))?,
        }
        self.note_roster(&response);
        Ok(response)
    }

    /// Calls the [inspection service](crate::grpc::inspect) of a Narthex process.
    pub async fn inspect(&self, payload: Bytes) -> Result<Bytes, crate::grpc::inspect::InspectError> {
        let response = crate::grpc::inspect::call(self.periodic().channel, payload).await?;
        Ok(self.received(response))
    }

    /// Returns the replica labels in the last Info response, or `None` if the endpoint evaluates no queries. They are
    /// incomplete for a querier that does not announce them.
    pub fn replica_labels(&self) -> Option<wire::ReplicaLabels> {
        self.announced.lock().replica_labels.clone()
    }

    /// Returns the time at which a Narthex sidecar's data begins, if its last Info response said so.
    pub fn oldest_sample(&self) -> Option<i64> {
        self.announced.lock().oldest_sample
    }

    /// Calls the Info API.
    pub async fn info(&self) -> Result<EndpointInfo, SelectError> {
        let request = Request::new(wire::InfoRequest {});
        let response: Response<wire::InfoResponse> = self.periodic().unary(request, INFO_PATH).await?;
        if !response.metadata().contains_key(SERVER_KEY) {
            // Up to 0.2, Narthex sent none of its headers.
            if response.get_ref().narthex.is_some() {
                return Err(SelectError::unavailable(TooOld.to_string()));
            }
            *self.program.lock() = Program::Thanos;
        }
        let info = response.into_inner();
        let mut announced = info.narthex.clone().unwrap_or_default();
        if info.component_type == "query" {
            announced.replica_labels.get_or_insert_default();
        }
        *self.announced.lock() = announced;
        let label_sets = info.label_sets.iter().map(convert::labels_from_wire);
        let mut label_sets = label_sets
            .collect::<Result<Vec<Labels>, _>>()
            .map_err(|status| convert::error_of(&status))?;
        // A label set that has the placeholder label besides others comes from a Narthex process behind a Thanos
        // querier. That process may return series of any tenant, so add the empty set, which matches every query.
        let is_marked = |set: &Labels| set.len() > 1 && set.get(PLACEHOLDER_LABEL.0).is_some();
        if info.narthex.is_none() && label_sets.iter().any(is_marked) {
            label_sets.push(Labels::empty());
        }
        for set in &mut label_sets {
            *set = set.without(|name| name == PLACEHOLDER_LABEL.0);
        }
        let store = info.store.as_ref();
        Ok(EndpointInfo {
            component: info.component_type,
            label_sets,
            range: store.map_or(TimeRange::ALL, |store| TimeRange::new(store.min_time, store.max_time)),
            serves_series: store.is_some(),
            serves_exemplars: info.exemplars.is_some(),
            serves_metadata: info.metric_metadata.is_some(),
            strips_labels: store.is_some_and(|store| store.supports_without_replica_labels),
            isolates_tenants: info.narthex.is_some_and(|narthex| narthex.isolates_tenants),
        })
    }

    /// Streams the matching series in sorted order, with the labels in `without` removed.
    pub async fn series(
        &self,
        tenant: &Tenant,
        request: &SelectRequest,
        without: &[String],
    ) -> Result<SeriesStream, SelectError> {
        self.series_at(tenant, request, without, Resolution::RAW).await
    }

    /// Like [`Self::series`], but the series may include downsampled (aggregate) chunks. Thanos uses only the preferred
    /// level of `resolution` and ignores its coarser fallback.
    pub async fn series_at(
        &self,
        tenant: &Tenant,
        request: &SelectRequest,
        without: &[String],
        resolution: Resolution,
    ) -> Result<SeriesStream, SelectError> {
        let (min_time, max_time) = convert::range_to_wire(request.range);
        let hints = &request.hints;
        let message = wire::SeriesRequest {
            min_time,
            max_time,
            matchers: request.matchers.iter().map(convert::matcher_to_wire).collect(),
            max_resolution_window: resolution.preferred_ms(),
            fallback_resolution_window: resolution.max_ms(),
            aggregates: match resolution.max_ms() {
                0 => vec![wire::Aggregate::Raw as i32],
                _ => aggregate::needed_by(&hints.function),
            },
            partial_response_strategy: wire::PartialResponse::Warn as i32,
            skip_chunks: request.labels_only,
            query_hints: Some(wire::QueryHints {
                step_millis: hints.step_ms,
                function: Some(&hints.function)
                    .filter(|name| !name.is_empty())
                    .map(|name| wire::Function { name: name.clone() }),
                grouping: (!hints.grouping.is_empty() || hints.by).then(|| wire::Grouping {
                    by: hints.by,
                    labels: hints.grouping.clone(),
                }),
                range: (hints.range_ms > 0).then_some(wire::Range { millis: hints.range_ms }),
            }),
            without_replica_labels: without.to_vec(),
            limit: i64::try_from(request.limit).unwrap_or(i64::MAX),
            hints: block_hints(&request.blocks),
            response_batch_size: BATCH_SERIES,
            stored_chunks: true,
            replica_labels: model::select::replicas::labels().to_vec(),
            ..wire::SeriesRequest::default()
        };
        let frames = self.streaming(tenant_request(message, tenant)?, SERIES_PATH).await?;
        Ok(SeriesStream {
            frames: Some(frames),
            builder: LabelsBuilder::default(),
            warnings: Vec::new(),
            skipped: None,
            blocks: Vec::new(),
        })
    }

    /// Returns the label names of the matching series.
    pub async fn label_names(
        &self,
        tenant: &Tenant,
        matchers: &[Matcher],
        range: TimeRange,
        limit: usize,
    ) -> Result<LabelList, SelectError> {
        (self.labels(tenant, &LabelQuery::new(None, matchers.to_vec(), range, limit), None)).await
    }

    /// Returns the values of a label in the matching series.
    pub async fn label_values(
        &self,
        tenant: &Tenant,
        name: &str,
        matchers: &[Matcher],
        range: TimeRange,
        limit: usize,
    ) -> Result<LabelList, SelectError> {
        let query = LabelQuery::new(Some(name.to_owned()), matchers.to_vec(), range, limit);
        self.labels(tenant, &query, None).await
    }

    /// Returns the label names or values for `query`. If their [digest](LabelQuery::digest) equals `known`, a Narthex
    /// endpoint omits them from its response.
    pub async fn labels(
        &self,
        tenant: &Tenant,
        query: &LabelQuery,
        known: Option<u128>,
    ) -> Result<LabelList, SelectError> {
        let response = self.hinted_labels(tenant, query, known.map(wire::Any::known_labels));
        Ok(convert::label_list_from_wire(response.await?.into_inner()))
    }

    /// Returns the label names or values in the blocks whose external labels satisfy the matcher `blocks`. Only a
    /// Thanos store gateway applies that matcher, so the call fails if a Narthex process responds.
    pub async fn labels_of_blocks(
        &self,
        tenant: &Tenant,
        query: &LabelQuery,
        blocks: &Matcher,
    ) -> Result<LabelList, SelectError> {
        // `SeriesRequestHints` can stand in for the hints of label calls, because both have the block matchers as field
        // 1.
        let hints = wire::SeriesRequestHints {
            block_matchers: vec![convert::matcher_to_wire(blocks)],
            enable_query_stats: false,
        };
        let type_url = match query.name {
            Some(_) => wire::LABEL_VALUES_HINTS,
            None => wire::LABEL_NAMES_HINTS,
        };
        let hints = wire::Any {
            type_url: type_url.to_owned(),
            value: hints.encode_to_vec().into(),
        };
        let response = self.hinted_labels(tenant, query, Some(hints)).await?;
        if response.metadata().contains_key(SERVER_KEY) {
            return Err(SelectError::unavailable(REPLACED));
        }
        Ok(convert::label_list_from_wire(response.into_inner()))
    }

    async fn hinted_labels(
        &self,
        tenant: &Tenant,
        query: &LabelQuery,
        hints: Option<wire::Any>,
    ) -> Result<Response<wire::RawLabelList>, SelectError> {
        let (start, end) = convert::range_to_wire(query.range);
        let matchers = query.matchers.iter().map(convert::matcher_to_wire).collect();
        let limit = i64::try_from(query.limit).unwrap_or(i64::MAX);
        let replica_labels = model::select::replicas::labels().to_vec();
        let response = match query.name.clone() {
            Some(label) => {
                let request = wire::LabelValuesRequest {
                    label,
                    start,
                    end,
                    matchers,
                    limit,
                    hints,
                    replica_labels,
                    ..Default::default()
                };
                self.unary(tenant_request(request, tenant)?, "/thanos.Store/LabelValues")
                    .await?
            }
            None => {
                let request = wire::LabelNamesRequest {
                    start,
                    end,
                    matchers,
                    limit,
                    hints,
                    replica_labels,
                    ..Default::default()
                };
                self.unary(tenant_request(request, tenant)?, "/thanos.Store/LabelNames")
                    .await?
            }
        };
        Ok(response)
    }

    /// Exemplars of the series that match any of the selectors.
    pub async fn exemplars(
        &self,
        tenant: &Tenant,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Listed<ExemplarSeries>, SelectError> {
        let (start, end) = convert::range_to_wire(range);
        let request = wire::ExemplarsRequest {
            query: convert::selectors_to_query(selectors),
            start,
            end,
            partial_response_strategy: wire::PartialResponse::Warn as i32,
        };
        let mut frames: Streaming<wire::ExemplarsResponse> = self
            .streaming(tenant_request(request, tenant)?, "/thanos.Exemplars/Exemplars")
            .await?;
        let mut found = Listed::default();
        let failed = |status| convert::error_of(&status);
        while let Some(frame) = frames.message().await.map_err(failed)? {
            match frame.result {
                Some(wire::ExemplarsResult::Data(data)) => {
                    found.items.push(convert::exemplars_from_wire(&data).map_err(failed)?);
                }
                Some(wire::ExemplarsResult::Warning(warning)) => {
                    found.warnings.push(Warning::received(warning, &frame.warning_kind))
                }
                None => {}
            }
            if found.items.len() + found.warnings.len() > ITEMS_MAX {
                return Err(SelectError::limit(format!(
                    "more than {ITEMS_MAX} series with exemplars"
                )));
            }
        }
        Ok(found)
    }

    /// Metadata of metric families.
    pub async fn metadata(&self, tenant: &Tenant, family: Option<&str>) -> Result<Listed<Metadata>, SelectError> {
        let request = wire::MetadataRequest {
            metric: family.unwrap_or("").to_owned(),
            // In Thanos, a negative limit means no limit, and 0 returns nothing.
            limit: -1,
            partial_response_strategy: wire::PartialResponse::Warn as i32,
        };
        let mut frames: Streaming<wire::MetadataResponse> = self
            .streaming(tenant_request(request, tenant)?, "/thanos.Metadata/MetricMetadata")
            .await?;
        let mut found = Listed::default();
        while let Some(frame) = frames.message().await.map_err(|status| convert::error_of(&status))? {
            match frame.result {
                Some(wire::MetadataResult::Metadata(map)) => found.items.extend(convert::metadata_from_wire(map)),
                Some(wire::MetadataResult::Warning(warning)) => {
                    found.warnings.push(Warning::received(warning, &frame.warning_kind))
                }
                None => {}
            }
            if found.items.len() + found.warnings.len() > ITEMS_MAX {
                return Err(SelectError::limit(format!(
                    "metadata of more than {ITEMS_MAX} families"
                )));
            }
        }
        Ok(found)
    }

    async fn unary<Q, A>(&self, request: Request<Q>, path: &'static str) -> Result<Response<A>, SelectError>
    where
        Q: Message + Default + 'static,
        A: Message + Default + 'static,
    {
        let expected = *self.program.lock();
        let mut grpc = self.metered(path).await?;
        let codec = ProstCodec::<Q, A>::default();
        let result = grpc.unary(request, PathAndQuery::from_static(path), codec).await;
        let response = result.map_err(|status| convert::error_of(&status))?;
        self.verified(path, expected, response)
    }

    async fn streaming<Q, A>(&self, request: Request<Q>, path: &'static str) -> Result<Streaming<A>, SelectError>
    where
        Q: Message + Default + 'static,
        A: Message + Default + 'static,
    {
        let expected = *self.program.lock();
        let mut grpc = self.metered(path).await?;
        let codec = ProstCodec::<Q, A>::default();
        let result = grpc
            .server_streaming(request, PathAndQuery::from_static(path), codec)
            .await;
        let response = result.map_err(|status| convert::error_of(&status))?;
        self.verified(path, expected, response).map(Response::into_inner)
    }

    /// Like [`Self::ready`], with the response charged to the current read.
    async fn metered(&self, path: &'static str) -> Result<tonic::client::Grpc<Metered>, SelectError> {
        let channel = Metered {
            channel: self.channel.clone(),
            path,
        };
        let mut grpc = tonic::client::Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let ready = grpc.ready().await;
        ready.map_err(|error| SelectError::unavailable(causes(&error)))?;
        Ok(grpc)
    }

    async fn ready(&self) -> Result<tonic::client::Grpc<Verified>, SelectError> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        match grpc.ready().await {
            Ok(()) => Ok(grpc),
            Err(error) => Err(SelectError::unavailable(causes(&error))),
        }
    }
}

/// The kind of server that responded to the last Info call.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Program {
    /// No Info call has succeeded yet.
    #[default]
    Unknown,
    Narthex,
    Thanos,
}

/// Rejects a response if, since the last Info call, the server at this address has changed from Narthex to Thanos or
/// the reverse. The request was built for the other kind: Thanos would not isolate tenants, and Narthex would apply the
/// tenant matcher meant for Thanos to series labels.
fn check_program<A>(expected: Program, response: &Response<A>) -> Result<(), Status> {
    match (expected, response.metadata().contains_key(SERVER_KEY)) {
        (Program::Narthex, false) | (Program::Thanos, true) => Err(Status::unavailable(REPLACED)),
        _ => Ok(()),
    }
}

struct Metered {
    channel: Verified,
    path: &'static str,
}

impl tower::Service<http::Request<tonic::body::Body>> for Metered {
    type Response = http::Response<axum::body::Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let (path, mut window) = (self.path, Hold::current());
        let charge = move |bytes: usize| match path {
            // The Info response is not charged to the memory quota, because a refused charge would mark the endpoint as
            // down.
            INFO_PATH => Ok(()),
            SERIES_PATH => window.set((window.bytes() + 2 * bytes).min(STREAM_WINDOW_BYTES as usize)),
            _ => quota::hold(bytes * LIST_BYTES_PER_BYTE),
        };
        let response = self.channel.call(request);
        Box::pin(async move { Ok(response.await?.map(|body| metered(body, charge))) })
    }
}

/// Builds the request hints. They select `blocks` and, if the query reports its cost, ask for statistics. Returns
/// `None` if neither is needed.
fn block_hints(blocks: &[Matcher]) -> Option<wire::Any> {
    let hints = wire::SeriesRequestHints {
        block_matchers: blocks.iter().map(convert::matcher_to_wire).collect(),
        enable_query_stats: model::trace::is_counted(),
    };
    (!blocks.is_empty() || hints.enable_query_stats).then(|| wire::Any {
        type_url: wire::REQUEST_HINTS.to_owned(),
        value: hints.encode_to_vec().into(),
    })
}

/// Returns the blocks that an endpoint's response hints list as read, and adds its object store requests to the current
/// read's counters. Hints of other types are ignored.
fn read_hints(hints: &wire::Any) -> Vec<String> {
    let decoded = hints
        .is_a(wire::RESPONSE_HINTS)
        .then(|| wire::SeriesResponseHints::decode(hints.value.clone()));
    let decoded = decoded.and_then(Result::ok).unwrap_or_default();
    if let Some(stats) = decoded.query_stats {
        let requests = [
            stats.postings_fetch_count,
            stats.series_fetch_count,
            stats.chunks_fetch_count,
        ];
        let requests = requests.into_iter().fold(0, i64::saturating_add);
        model::trace::bucket_read(requests.unsigned_abs(), stats.data_downloaded_size_sum.unsigned_abs());
    }
    decoded.queried_blocks.into_iter().map(|block| block.id).collect()
}

fn tls_config(tls: &ClientTls) -> ClientTlsConfig {
    let config = match &tls.authority {
        Some(pem) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem)),
        None => ClientTlsConfig::new().with_native_roots(),
    };
    let config = match &tls.identity {
        Some((certificate, key)) => config.identity(Identity::from_pem(certificate, key)),
        None => config,
    };
    match &tls.server_name {
        Some(name) => config.domain_name(name),
        None => config,
    }
}

/// Creates a request with the metadata for the tenant, the trace context and the Narthex client marker.
fn tenant_request<Q>(message: Q, tenant: &Tenant) -> Result<Request<Q>, SelectError> {
    let mut request = Request::new(message);
    let id = MetadataValue::try_from(tenant.as_str())
        .map_err(|_| SelectError::unavailable(format!("tenant {tenant} is not a valid header value")))?;
    request.metadata_mut().insert(TENANT_KEY, id);
    crate::grpc::trace_context::inject(request.metadata_mut());
    request
        .metadata_mut()
        .insert(NATIVE_KEY, MetadataValue::from_static(NATIVE_VALUE));
    if quota::is_for_rule() {
        (request.metadata_mut()).insert(super::RULE_KEY, MetadataValue::from_static("1"));
    }
    Ok(request)
}

/// A streaming response to a Series call.
pub struct SeriesStream {
    /// The stream of response frames; `None` after it has ended.
    frames: Option<Streaming<wire::SeriesResponse>>,
    builder: LabelsBuilder,
    warnings: Vec<Warning>,
    skipped: Option<Warning>,
    blocks: Vec<String>,
}

impl SeriesStream {
    /// Returns the series of the next non-empty frame, or `None` at the end. Consecutive entries with equal labels,
    /// even across frames, are parts of one series.
    pub async fn next(&mut self) -> Option<Result<Vec<WireSeries>, SelectError>> {
        loop {
            let frames = self.frames.as_mut()?;
            let (result, warning_kind) = match frames.message().await {
                Ok(Some(frame)) => (frame.result, frame.warning_kind),
                Ok(None) => {
                    self.frames = None;
                    return None;
                }
                Err(status) => {
                    self.frames = None;
                    return Some(Err(convert::error_of(&status)));
                }
            };
            let encoded = match result {
                Some(SeriesResult::Series(series)) => vec![series],
                Some(SeriesResult::Batch(batch)) => batch.series,
                Some(SeriesResult::Warning(warning)) => {
                    self.warnings.push(Warning::received(warning, &warning_kind));
                    continue;
                }
                Some(SeriesResult::Hints(hints)) => {
                    self.blocks.extend(read_hints(&hints));
                    continue;
                }
                None => continue,
            };
            match series::decode_frame(&encoded, &mut self.builder, &mut self.skipped) {
                Ok(series) if series.is_empty() => {}
                Ok(series) => return Some(Ok(series)),
                Err(error) => {
                    self.frames = None;
                    return Some(Err(SelectError::corrupt(error.to_string())));
                }
            }
        }
    }

    /// Returns the warnings received so far.
    pub fn warnings(&self) -> Vec<Warning> {
        self.warnings.iter().chain(&self.skipped).cloned().collect()
    }

    /// Returns the blocks that the endpoint queried, if the request had block hints.
    pub fn blocks(&self) -> &[String] {
        &self.blocks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn series_response_without_the_narthex_header_is_rejected_until_info_confirms_the_change() {
        let client = StoreClient::new("127.0.0.1:1", None).unwrap();
        let accepts = |path, is_marked: bool| {
            let mut response = Response::new(());
            if is_marked {
                response
                    .metadata_mut()
                    .insert(SERVER_KEY, MetadataValue::from_static("1"));
            }
            let expected = *client.program.lock();
            client.verified(path, expected, response).is_ok()
        };
        assert!(accepts(INFO_PATH, true) && accepts(SERIES_PATH, true));
        assert!(!accepts(SERIES_PATH, false));
        assert!(accepts(INFO_PATH, false) && accepts(SERIES_PATH, false));
    }
}
