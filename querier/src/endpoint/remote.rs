//! A StoreAPI endpoint as a source of series.

mod lookup;
mod by_block;
mod by_label_set;
mod inventory;
mod session;
mod tenancy;
mod thanos;
mod versions;

use super::{
    EndpointSettings,
    health::{EndpointStatus, Health},
    metrics::Calls,
    scope::{Scope, holdings, scope},
};
use crate::fanout::Holdings;
use futures::future::{BoxFuture, Either, select};
use model::{
    env::Env,
    error::Warning,
    label::Labels,
    matcher::{MatchOp, Matcher},
    metadata::Metadata,
    quota,
    select::{
        BucketView, Chunk, DistributedSource, ExemplarSeries, LabelList, LabelQuery, Listed, Offered, Pending,
        ReadySet, Regroup, Resolution, Select, SelectError, SelectRequest, SelectTenants, Series, SeriesSet, Session,
    },
    tenant::Tenant,
    time::TimeRange,
};
use proto::{
    grpc::identity::Verifier,
    thanos::{EndpointInfo, SeriesStream, StoreClient},
};
use session::RemoteSession;
use std::{future::Future, pin::pin, sync::Arc, time::Duration};
use storage::chunk::ChunkSamples;
use storage::merge::MergedSamples;
use tracing_mutex::parkinglot::RwLock;

/// How long a query waits when it rechecks a failed endpoint.
const RECHECK_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a query whose result is incomplete waits for the return of an endpoint.
const RETURN_TIMEOUT: Duration = Duration::from_secs(1);

/// A process that serves StoreAPI. Clones share the connection and health state.
#[derive(Clone)]
pub struct Endpoint {
    shared: Arc<Shared>,
}

struct Shared {
    address: String,
    client: StoreClient,
    /// Whether a ring member is expected at this address.
    is_member: bool,
    env: Env,
    settings: EndpointSettings,
    health: RwLock<Health>,
    /// The part of a bucket that the endpoint last reported serving.
    view: RwLock<Option<BucketView>>,
    origin: Arc<str>,
    calls: Calls,
}

/// Records that a read missed the endpoint, unless [`Self::succeed`] is called.
struct Attempt<'a>(Option<&'a Shared>);

impl Attempt<'_> {
    fn succeed(mut self) {
        self.0 = None;
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if let Some(shared) = self.0 {
            shared.health.write().missed_at = Some(shared.env.clock.monotonic());
        }
    }
}

impl Endpoint {
    /// Creates the endpoint at `host:port` without connecting. Must be called inside the Tokio runtime.
    pub fn new(address: &str, settings: EndpointSettings, env: &Env) -> Result<Self, String> {
        Self::verified(address, settings, env, None)
    }

    /// Like [`Self::new`]. If `verifier` is given, the endpoint is a ring member whose responses it checks.
    pub(super) fn verified(
        address: &str,
        settings: EndpointSettings,
        env: &Env,
        verifier: Option<Arc<dyn Verifier>>,
    ) -> Result<Self, String> {
        let client = match &settings.between_nodes {
            Some(security) => StoreClient::of_node(address, security)?,
            None => StoreClient::new(address, settings.tls.as_ref())?,
        };
        Ok(Self {
            shared: Arc::new(Shared {
                is_member: verifier.is_some(),
                client: match verifier {
                    Some(verifier) => client.with_verifier(address, verifier),
                    None => client,
                },
                address: address.to_owned(),
                env: env.clone(),
                settings,
                health: RwLock::default(),
                view: RwLock::default(),
                calls: Calls::default(),
                origin: format!("endpoint {address}").into(),
            }),
        })
    }

    /// Returns the address, as `host:port`.
    pub fn address(&self) -> &str {
        &self.shared.address
    }

    pub(crate) fn calls(&self) -> &Calls {
        &self.shared.calls
    }

    /// Calls `Info`. Call it periodically: queries rely on the last response, and fail at once after a failed probe.
    pub async fn probe(&self) -> Result<(), SelectError> {
        let info = self.shared.probe().await?;
        if info.isolates_tenants && info.component == "store" {
            self.shared.refresh_view().await;
        }
        Ok(())
    }

    /// Returns whether a read missed the endpoint after the monotonic time `since`, and the endpoint responds now.
    pub(super) async fn has_returned(&self, since: Duration) -> bool {
        let shared = &self.shared;
        let is_candidate = |health: &Health| health.missed_at >= Some(since) && !health.is_silent;
        if !is_candidate(&shared.health.read()) {
            return false;
        }
        match select(pin!(shared.client.info()), shared.env.clock.sleep(RETURN_TIMEOUT)).await {
            Either::Left((outcome, _)) => shared.record_info(outcome).is_ok(),
            Either::Right(_) => {
                shared.health.write().is_silent = true;
                false
            }
        }
    }

    /// Returns what the endpoint last announced for a read, even if it is down; `None` if it has never responded.
    pub(super) fn holdings(&self, tenant: &Tenant, matchers: &[Matcher]) -> Option<Holdings> {
        let info = self.shared.health.read().info.clone()?;
        let mut held = holdings(&info, &self.shared.settings, tenant, matchers);
        held.range.min = (self.shared.client.oldest_sample().into_iter()).fold(held.range.min, i64::max);
        Some(held)
    }

    /// Returns whether the endpoint has described itself as a Thanos component.
    pub(super) fn is_thanos(&self) -> bool {
        self.shared
            .health
            .read()
            .info
            .as_ref()
            .is_some_and(|info| !info.isolates_tenants)
    }

    /// The client of a Narthex process, or `None` for a Thanos component. Fails at once while the endpoint is down.
    pub async fn native_client(&self) -> Result<Option<StoreClient>, SelectError> {
        let info = self.shared.info().await?;
        Ok(info.isolates_tenants.then(|| self.shared.client.clone()))
    }

    /// Returns the list of ring members in the endpoint's last response; see [`StoreClient::roster`].
    pub fn roster(&self) -> Option<bytes::Bytes> {
        self.shared.client.roster()
    }

    /// See [`StoreClient::replica_labels`].
    pub(crate) fn replica_labels(&self) -> Option<proto::thanos::ReplicaLabels> {
        self.shared.client.replica_labels()
    }

    /// Returns the description and health of the endpoint.
    pub fn status(&self) -> EndpointStatus {
        let shared = &self.shared;
        shared
            .health
            .read()
            .status(&shared.address, shared.env.clock.monotonic())
    }
}

impl SelectTenants for Endpoint {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenant_at(tenant, Resolution::RAW)
    }

    fn tenant_at(&self, tenant: &Tenant, resolution: Resolution) -> Arc<dyn Select> {
        Arc::new(RemoteSelect {
            resolution,
            endpoint: self.shared.clone(),
            tenant: tenant.clone(),
            reach: Reach::Tenant,
        })
    }

    /// Returns no tenants, because StoreAPI cannot list them.
    fn tenants(&self) -> Vec<Tenant> {
        Vec::new()
    }
}

impl Shared {
    async fn probe(&self) -> Result<Arc<EndpointInfo>, SelectError> {
        let outcome = self.within(self.watch_if(false, self.client.info())).await;
        self.calls.count(outcome.as_ref().err());
        self.record_info(outcome)
    }

    /// Records the outcome of an `Info` call.
    fn record_info(&self, outcome: Result<EndpointInfo, SelectError>) -> Result<Arc<EndpointInfo>, SelectError> {
        let (now, monotonic) = (self.env.clock.now(), self.env.clock.monotonic());
        let mut health = self.health.write();
        match outcome.and_then(|info| self.check_component(info)) {
            Ok(info) => {
                health.info_succeeded(info, now);
                health
                    .info
                    .clone()
                    .ok_or_else(|| SelectError::unavailable("no response"))
            }
            Err(error) => {
                health.info_failed(&error, now, monotonic);
                Err(error)
            }
        }
    }

    /// Fails if a ring member's address is served by the wrong component. A ring file may list Thanos receivers, but no
    /// other Thanos component.
    fn check_component(&self, info: EndpointInfo) -> Result<EndpointInfo, SelectError> {
        if !self.is_member || info.component == "receive" || (info.isolates_tenants && info.component == "rule") {
            return Ok(info);
        }
        let text = format!(
            "the process at this address is a {:?} component, not a receiver",
            info.component
        );
        Err(SelectError::unavailable(text))
    }

    /// Awaits `outcome` within the endpoint timeout.
    async fn within<T>(&self, outcome: impl Future<Output = Result<T, SelectError>>) -> Result<T, SelectError> {
        let timeout = self.settings.timeout;
        let timed_out = || SelectError::unavailable(format!("no response within {} s", timeout.as_secs_f64()));
        let outcome = model::env::unless(outcome, self.env.clock.sleep(timeout)).await;
        outcome.ok_or_else(timed_out)?
    }

    /// Rechecks a failed endpoint with an `Info` call, if a recheck is due. If the call is too slow, the endpoint's
    /// state stays unchanged until a later check.
    async fn recheck(&self) {
        let monotonic = self.env.clock.monotonic();
        if !self.health.read().recheck_is_due(monotonic) || !self.health.write().claim_recheck(monotonic) {
            return;
        }
        let enough = self.env.clock.sleep(RECHECK_TIMEOUT);
        if let Either::Left((outcome, _)) = select(pin!(self.client.info()), enough).await {
            let _ = self.record_info(outcome);
        }
    }

    /// Returns the last `Info` response. Probes first if there is none yet, or if it came from a Thanos receiver that
    /// announced no labels. Fails if the endpoint is unhealthy.
    async fn info(&self) -> Result<Arc<EndpointInfo>, SelectError> {
        let attempt = Attempt(Some(self));
        self.recheck().await;
        let health = self.health.read().clone();
        if !quota::current().is_some_and(|lease| health.exempts(lease.tenant())) {
            health.check(self.env.clock.monotonic())?;
        }
        attempt.succeed();
        match health.info {
            // Probe again if a Thanos receiver has announced no external labels: it announces them only once it has a
            // tenant.
            Some(info) if info.isolates_tenants || info.component != "receive" || !info.label_sets.is_empty() => {
                Ok(info)
            }
            _ => self.probe().await,
        }
    }

    /// Awaits a call and records its outcome in the health state.
    async fn call<T>(&self, call: impl Future<Output = Result<T, SelectError>> + Send) -> Result<T, SelectError> {
        let outcome = self.begin(call).await?;
        self.health.write().served();
        Ok(outcome)
    }

    /// Like [`Self::call`], but fails early if a Narthex endpoint hangs.
    async fn call_watched<T>(
        &self,
        call: impl Future<Output = Result<T, SelectError>> + Send,
    ) -> Result<T, SelectError> {
        self.call(self.watch_if(false, Box::pin(call))).await
    }

    /// Awaits a call, such as opening a stream, whose success does not show that the endpoint is healthy. Only a
    /// failure affects the endpoint's health.
    async fn begin<T>(&self, call: impl Future<Output = Result<T, SelectError>> + Send) -> Result<T, SelectError> {
        let attempt = Attempt(Some(self));
        let in_time = self.within(async { Ok(call.await) }).await;
        self.calls.count(in_time.as_ref().and_then(Result::as_ref).err());
        let outcome = in_time.inspect_err(|timeout| {
            let mut health = self.health.write();
            health.failed(timeout, self.env.clock.monotonic());
            quota::current().inspect(|lease| health.was_slow_for(lease.tenant()));
        })?;
        match &outcome {
            Err(SelectError::Unavailable(_)) => self.health.write().returned_error(self.env.clock.monotonic()),
            _ => attempt.succeed(),
        }
        outcome
    }
}

/// One tenant's view of an endpoint.
#[derive(Clone)]
struct RemoteSelect {
    endpoint: Arc<Shared>,
    tenant: Tenant,
    resolution: Resolution,
    reach: Reach,
}

/// Selects which of an endpoint's data a [`RemoteSelect`] reads.
#[derive(Clone)]
enum Reach {
    /// Only the data of the tenant that the `RemoteSelect` was created for.
    Tenant,
    /// Like `Tenant`, on an endpoint that was not yet known to be Thanos when the read began.
    Presumed,
    /// Like `Tenant`, but on a Thanos store gateway, label lookups read only the blocks that this matcher selects.
    Blocks(Matcher),
    /// Everything that a Thanos querier returns for a request sent as this tenant, including the tenant label.
    Everything,
}

impl RemoteSelect {
    /// Returns how to query the endpoint; `None` if it cannot hold matching data.
    async fn scope(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Result<Option<(Arc<EndpointInfo>, Scope)>, SelectError> {
        let info = self.endpoint.info().await?;
        let settings = &self.endpoint.settings;
        let scope = match self.reach {
            Reach::Tenant | Reach::Presumed | Reach::Blocks(_) => {
                scope(&info, settings, &self.tenant, matchers, range)?
            }
            Reach::Everything if info.isolates_tenants => {
                let text = "another program has taken this address since the read began";
                return Err(SelectError::unavailable(text));
            }
            Reach::Everything => {
                // The querier announces no label set for a source without external labels. Matchers of the form
                // `label=""` may select such a source, so they must not be used to skip the endpoint.
                let (absent, others): (Vec<_>, Vec<_>) = (matchers.iter().cloned())
                    .partition(|matcher| matcher.op == MatchOp::Equal && matcher.matches_empty());
                scope(&info, settings, &Tenant::all(), &others, range)?.map(|mut scope| {
                    scope.matchers.extend(absent);
                    scope
                })
            }
        };
        Ok(scope.map(|scope| (info, scope)))
    }

    async fn select_inner(&self, mut request: SelectRequest) -> Result<Box<dyn SeriesSet>, SelectError> {
        if let Some(thanos) = self.revised().await? {
            return thanos.select(request).await;
        }
        let empty = || Box::new(ReadySet::new(Vec::new(), Vec::new()));
        let Some((info, scope)) = self.scope(&request.matchers, request.needed()).await? else {
            return Ok(empty());
        };
        request.matchers = scope.matchers;
        let strip_here = !scope.without.is_empty() && !info.strips_labels;
        let without: &[String] = if strip_here { &[] } else { &scope.without };
        let limit = request.limit;
        if strip_here {
            request.limit = 0;
        }
        let set = match info.isolates_tenants {
            true => self.open(&request, without, self.resolution).await?,
            false => self.open_thanos(&info, &request, without).await?,
        };
        if strip_here {
            request.limit = limit;
            let change = Regroup::without(&scope.without, request.sorted).joining(MergedSamples::join);
            return Ok(change.apply(set, &request));
        }
        Ok(set)
    }

    async fn open(
        &self,
        request: &SelectRequest,
        without: &[String],
        resolution: Resolution,
    ) -> Result<Box<dyn SeriesSet>, SelectError> {
        let endpoint = &self.endpoint;
        let series = endpoint.client.series_at(&self.tenant, request, without, resolution);
        let is_divided = request.origin().is_some();
        Ok(Box::new(RemoteSet {
            endpoint: endpoint.clone(),
            stream: Some(endpoint.begin(endpoint.watch_if(is_divided, Box::pin(series))).await?),
            is_divided,
            pending: None,
            warnings: Vec::new(),
            blocks: Vec::new(),
        }))
    }

    async fn labels(&self, mut query: LabelQuery, known: Option<u128>) -> Result<LabelList, SelectError> {
        if let Some(thanos) = self.revised().await? {
            return query.run(&*thanos).await;
        }
        let (info, scope) = self.scope(&query.matchers, query.range).await?.unzip();
        let known = known.filter(|_| info.is_some_and(|info| info.isolates_tenants));
        let is_hidden = |scope: &Scope| query.name.as_ref().is_some_and(|name| scope.without.contains(name));
        let Some(Scope { matchers, without }) = scope.filter(|scope| !is_hidden(scope)) else {
            return Ok(LabelList::default());
        };
        let (endpoint, limit) = (&self.endpoint, query.limit);
        query.matchers = matchers;
        if query.name.is_none() && limit > 0 {
            query.limit = limit.saturating_add(without.len());
        }
        let (client, tenant) = (&endpoint.client, &self.tenant);
        let call = match &self.reach {
            Reach::Blocks(blocks) => Either::Left(client.labels_of_blocks(tenant, &query, blocks)),
            Reach::Tenant | Reach::Presumed | Reach::Everything => Either::Right(client.labels(tenant, &query, known)),
        };
        let mut list = endpoint.call_watched(call).await?;
        if query.name.is_none() {
            list.items.retain(|name| !without.contains(name));
            list.items.truncate(if limit == 0 { usize::MAX } else { limit });
        }
        Ok(self.in_order(list))
    }

    /// Sorts and deduplicates a list, in case the endpoint did not, and names the endpoint in its warnings.
    fn in_order(&self, mut list: LabelList) -> LabelList {
        if !list.items.is_sorted_by(|one, next| one < next) {
            list.items.sort();
            list.items.dedup();
        }
        self.with_origin(list)
    }

    /// Prefixes the list's warnings with the endpoint's name.
    fn with_origin<T>(&self, mut list: Listed<T>) -> Listed<T> {
        for warning in &mut list.warnings {
            *warning = self.endpoint.with_origin(warning);
        }
        list
    }

    async fn exemplars_inner(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> Result<Listed<ExemplarSeries>, SelectError> {
        if let Some(thanos) = self.revised().await? {
            return thanos.exemplars(selectors, range).await;
        }
        let mut scoped = Vec::new();
        let mut without = Vec::new();
        for matchers in &selectors {
            let Some((info, scope)) = self.scope(matchers, range).await? else {
                continue;
            };
            if info.serves_exemplars {
                scoped.push(scope.matchers);
                without = scope.without;
            }
        }
        if scoped.is_empty() {
            return Ok(Listed::default());
        }
        let endpoint = &self.endpoint;
        let mut found = endpoint
            .call_watched(endpoint.client.exemplars(&self.tenant, &scoped, range))
            .await?;
        for series in &found.items {
            let check = |matcher: &Matcher| matcher.check_cost(series.labels.get(&matcher.name).unwrap_or(""));
            scoped.iter().flatten().try_for_each(check)?;
        }
        // Apply the matchers again here: a Thanos querier drops matchers on external labels, including the one that
        // excludes other tenants.
        found.items.retain(|series| {
            let matches = |matcher: &Matcher| matcher.matches(series.labels.get(&matcher.name).unwrap_or(""));
            scoped.iter().any(|selector| selector.iter().all(matches))
        });
        for series in &mut found.items {
            series.labels = series.labels.without(|name| without.iter().any(|label| label == name));
        }
        Ok(self.with_origin(found))
    }

    async fn metadata_inner(&self, family: Option<String>) -> Result<Listed<Metadata>, SelectError> {
        let endpoint = &self.endpoint;
        // A component without tenant isolation would return the metadata of all tenants.
        let info = endpoint.info().await?;
        let own = info.isolates_tenants || self.tenant == endpoint.settings.default_tenant;
        if !info.serves_metadata || !own {
            return Ok(Listed::default());
        }
        let found = endpoint.client.metadata(&self.tenant, family.as_deref());
        Ok(self.with_origin(endpoint.call_watched(found).await?))
    }
}

impl Shared {
    /// Prefixes a warning with the endpoint's name.
    fn with_origin(&self, warning: &Warning) -> Warning {
        warning.clone().context(&self.origin)
    }
}

impl DistributedSource for RemoteSelect {
    fn offer<'a>(&'a self, request: &'a SelectRequest) -> Pending<'a, Offered> {
        Box::pin(self.remote_catalog(request, None))
    }

    fn offer_before<'a>(&'a self, request: &'a SelectRequest, next: bytes::Bytes) -> Pending<'a, Offered> {
        Box::pin(self.remote_catalog(request, Some(next)))
    }

    fn view(&self) -> Option<BucketView> {
        *self.endpoint.view.read()
    }

    fn open_session(&self) -> Option<Box<dyn Session>> {
        Some(Box::new(RemoteSession::new(self.endpoint.clone(), self.tenant.clone())))
    }

    fn labels_unless(&self, query: &LabelQuery, known: u128) -> Option<Pending<'_, LabelList>> {
        Some(Box::pin(self.labels(query.clone(), Some(known))))
    }
}

impl Select for RemoteSelect {
    fn select(&self, request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        Box::pin(self.select_inner(request))
    }

    fn distributed(&self) -> Option<&dyn DistributedSource> {
        Some(self)
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        Box::pin(self.labels(LabelQuery::new(None, matchers, range, limit), None))
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        Box::pin(self.labels(LabelQuery::new(Some(name), matchers, range, limit), None))
    }

    fn exemplars(&self, selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        Box::pin(self.exemplars_inner(selectors, range))
    }

    fn metadata(&self, family: Option<String>) -> Pending<'_, Listed<Metadata>> {
        Box::pin(self.metadata_inner(family))
    }
}

/// A streamed Series response, read frame by frame.
struct RemoteSet {
    endpoint: Arc<Shared>,
    /// The response stream; `None` once it has ended.
    stream: Option<SeriesStream>,
    /// Whether this stream is part of a read whose blocks are divided among the sources. Such a read can fall back to
    /// other sources.
    is_divided: bool,
    /// The last series of the previous frame, which the next frame may continue.
    pending: Option<(Labels, Vec<Chunk>)>,
    warnings: Vec<Warning>,
    blocks: Vec<String>,
}

impl RemoteSet {
    /// Reads frames until at least one series is complete, and returns the complete series.
    async fn next_batch(&mut self) -> Result<Vec<Series>, SelectError> {
        let mut out = Vec::new();
        while out.is_empty() {
            let Some(stream) = &mut self.stream else { break };
            let frame = async { stream.next().await.transpose() };
            let frame = self.endpoint.watch_if(self.is_divided, frame);
            let Some(frame) = self.endpoint.call(frame).await? else {
                (self.warnings, self.blocks) = (stream.warnings(), stream.blocks().to_vec());
                self.stream = None;
                self.finish(&mut out);
                break;
            };
            for series in frame {
                match &mut self.pending {
                    Some((labels, chunks)) if *labels == series.labels => chunks.extend(series.chunks),
                    _ => {
                        self.finish(&mut out);
                        self.pending = Some((series.labels, series.chunks));
                    }
                }
            }
        }
        Ok(out)
    }

    fn finish(&mut self, out: &mut Vec<Series>) {
        if let Some((labels, chunks)) = self.pending.take() {
            out.push(Series {
                labels,
                samples: Box::new(ChunkSamples::new(chunks, self.endpoint.origin.clone())),
            });
        }
    }
}

impl SeriesSet for RemoteSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            let batch = self.next_batch().await;
            if batch.is_err() {
                self.stream = None;
                self.pending = None;
            }
            batch
                .map(|series| Some(series).filter(|series| !series.is_empty()))
                .transpose()
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        self.warnings
            .iter()
            .map(|warning| self.endpoint.with_origin(warning))
            .collect()
    }

    fn blocks(&self) -> Vec<String> {
        self.stream
            .as_ref()
            .map_or(&self.blocks[..], SeriesStream::blocks)
            .to_vec()
    }
}
