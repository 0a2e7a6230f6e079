//! Queries several sources at the same time and merges their responses.
//!
//! The node builds one over its head, its bucket and the other nodes. `read` plans and runs the read of a selector. A failure
//! is never silent: the read fails or carries a warning that names the source, unless the completeness rule finds that
//! other sources make up for it. A slow source that the rule can do without is not waited for.

pub(crate) mod observed;
mod grace_period;
mod completeness;
mod failures;
mod resolutions;
mod assignment;
mod periods;
mod plan;
mod obstacles;
mod catalogs;
mod sorted;
mod hash_join;
mod pushdown;
mod lookup;
mod served;
mod replicas;
mod read;

pub use completeness::{FailureTolerance, Partners, Zone};
pub use pushdown::Scans;

pub(crate) use completeness::{EndpointKind, Holdings};

use crate::{
    downsampled::NEVER_DOWNSAMPLED_MS,
    merge::{OnFailure as _, stragglers::await_responses},
    metrics::SourceMetrics,
};
use assignment::{Peer, Topology};
use failures::{Failures, Selection};
use grace_period::GracePeriod;
use model::{
    env::Clock,
    error::Fault,
    matcher::Matcher,
    metadata::Metadata,
    select::{
        DistributedSource, ExemplarSeries, IdentifiedSet, LabelList, LabelQuery, Listed, Pending, PushDown, PushedDown,
        Resolution, Select, SelectError, SelectRequest, SelectTenants, Series, SeriesSet,
    },
    tenant::Tenant,
    time::TimeRange,
};
use observed::Trace;
use plan::Read;
use prometheus_client::registry::Registry;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};
use tokio::sync::watch;
use tracing_mutex::parkinglot::RwLock;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// What to do when a source fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Policy {
    /// The query fails.
    #[default]
    Strict,
    /// The query returns the data of the other sources, with a warning that names the failed one.
    Partial,
}

/// One source of a fan-out.
#[derive(Clone)]
pub struct Source {
    /// The name used in warnings and metrics.
    pub name: Arc<str>,
    /// The source's data.
    pub select: Arc<dyn SelectTenants>,
    /// Whether each of its samples is also on other replicated sources, as on the ingesters of a ring.
    pub replicated: bool,
}

impl Source {
    /// Creates a source whose data has no other copy.
    pub fn sole(name: &str, select: Arc<dyn SelectTenants>) -> Self {
        Self {
            name: name.into(),
            select,
            replicated: false,
        }
    }

    /// Creates a source whose samples are also on other replicas.
    pub fn replica(name: &str, select: Arc<dyn SelectTenants>) -> Self {
        Self {
            name: name.into(),
            select,
            replicated: true,
        }
    }
}

/// Replicas that exist, but are not among the sources of a read. They count against [`FailureTolerance`] like failed ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Unqueried {
    /// The number of unqueried replicas that may hold samples.
    pub replicas: usize,
    /// The number of unqueried replicas that are still joining the ring. They count as failures only if another replica
    /// fails.
    pub arriving: usize,
}

/// Presents several sources as one. The sources may be changed while queries run.
#[derive(Clone)]
pub struct Fanout {
    groups: watch::Sender<Groups>,
    options: Options,
}

/// The sources by named group, such as the local ones, and also flattened into one list.
#[derive(Default)]
struct Groups {
    by_name: BTreeMap<&'static str, Vec<Source>>,
    all: Arc<[Source]>,
    /// Whether a read has waited in vain for a replica to be added to these sources. Later reads then do not wait,
    /// because the cause can last, as it does while ring files differ.
    has_discovery_timed_out: bool,
}

impl Groups {
    fn set(&mut self, name: &'static str, sources: Vec<Source>) {
        self.by_name.insert(name, sources);
        self.all = self.by_name.values().flatten().cloned().collect();
        self.has_discovery_timed_out = false;
    }

    /// Returns the number of local sources, which come first in `all`.
    fn local_count(&self) -> usize {
        self.by_name.get(LOCAL_GROUP).map_or(0, Vec::len)
    }
}

/// The group of the local sources. Its name sorts before all others, so they are preferred.
const LOCAL_GROUP: &str = "";

/// The settings and state shared by all reads of a fan-out.
#[derive(Clone, Default)]
struct Options {
    policy: Policy,
    tolerance: Arc<RwLock<FailureTolerance>>,
    zones: Arc<RwLock<Zones>>,
    metrics: Option<SourceMetrics>,
    /// Limits the wait for slow, redundant sources; `None` if every source is waited for.
    grace_period: Option<Arc<GracePeriod>>,
    /// The reason why results are incomplete even if every source responds.
    incomplete_reason: Arc<RwLock<Option<&'static str>>>,
    gap_checks: Arc<RwLock<Vec<GapCheck>>>,
    holdings: Arc<RwLock<Vec<HoldingsLookup>>>,
    replica_check: Arc<RwLock<Option<ReplicaCheck>>>,
    uninvolved: Arc<RwLock<Option<Uninvolved>>>,
    partners: Arc<RwLock<Option<PartnersLookup>>>,
    /// The tenant of this read.
    tenant: Option<Tenant>,
    /// The replicas that this read leaves out, because they have no data of its tenant.
    left_out: Option<Arc<BTreeSet<String>>>,
    /// Whether a read of this query was incomplete while the ring had members that it did not query.
    needs_unqueried: Arc<AtomicBool>,
    /// The state for push-down; `None` if it is disabled and every source is read in full.
    scans: Option<Arc<Scans>>,
    /// The zone whose replicas are preferred, for a process outside the ring.
    zone: Option<Arc<str>>,
    /// Whether the sources are themselves fan-outs, which record their own reads for query explanations.
    is_nested: bool,
    /// The number of times that a read has continued without one of its sources.
    failure_count: Arc<AtomicU64>,
}

/// The zones of replicated sources.
#[derive(Default)]
struct Zones {
    /// The zone of the sources in this process.
    own: Option<Zone>,
    by_name: BTreeMap<String, Zone>,
    lost: Option<Zone>,
}

/// Returns the reasons why data in a time range may be missing from every source.
type GapCheck = Box<dyn Fn(TimeRange) -> Vec<String> + Send + Sync>;

/// Given an endpoint's name, a tenant and matchers, returns the data that the endpoint announced for that read, if
/// known.
type HoldingsLookup = Box<dyn Fn(&str, &Tenant, &[Matcher]) -> Option<Holdings> + Send + Sync>;

/// Reports the replicas that a read has left out. The arguments are the names of the read's replicated sources, and of
/// those among them that have not failed.
type ReplicaCheck = Box<dyn Fn(&[&str], &[&str]) -> Unqueried + Send + Sync>;

/// Names the replicas that have no data of a tenant, if there are any.
type Uninvolved = Box<dyn Fn(&Tenant) -> Option<BTreeSet<String>> + Send + Sync>;

/// The partners of each replica (the members with which it forms write quorums), by replica name.
type PartnersByName = Arc<BTreeMap<String, Partners>>;

type PartnersLookup = Box<dyn Fn(&Tenant, &[&str]) -> Option<PartnersByName> + Send + Sync>;

impl Options {
    fn partners(&self, responded: &[&str]) -> Option<PartnersByName> {
        self.partners.read().as_ref()?(self.tenant.as_ref()?, responded)
    }

    fn uninvolved(&self, tenant: &Tenant) -> Option<BTreeSet<String>> {
        self.uninvolved.read().as_ref()?(tenant)
    }

    /// Why a response over `range` may be incomplete even if every source responds.
    fn gaps(&self, range: TimeRange) -> Vec<Fault> {
        let mut gaps = Vec::from_iter(self.incomplete_reason.read().map(str::to_owned));
        gaps.extend(self.gap_checks.read().iter().flat_map(|check| check(range)));
        gaps.dedup();
        gaps.into_iter().map(Fault::from).collect()
    }
}

impl Fanout {
    /// Creates a strict fan-out over unreplicated sources. At equal timestamps, earlier sources are preferred.
    pub fn new(sources: Vec<(String, Arc<dyn SelectTenants>)>) -> Self {
        let sources: Vec<Source> = sources
            .iter()
            .map(|(name, select)| Source::sole(name, select.clone()))
            .collect();
        let mut groups = Groups::default();
        groups.set(LOCAL_GROUP, sources);
        Self {
            groups: watch::Sender::new(groups),
            options: Options::default(),
        }
    }

    /// Sets the policy for failed sources.
    pub fn with_policy(mut self, policy: Policy) -> Self {
        self.options.policy = policy;
        self
    }

    /// Registers metrics of source failures. Call it on at most one fan-out per process.
    pub fn with_metrics(mut self, registry: &mut Registry) -> Self {
        self.options.metrics = Some(SourceMetrics::new(registry));
        self
    }

    /// Makes reads stop waiting for a slow replica after a grace period, if the other sources have responded and have
    /// its data.
    pub fn with_grace_period(mut self, clock: Arc<dyn Clock>) -> Self {
        self.options.grace_period = Some(Arc::new(GracePeriod::new(clock)));
        self
    }

    /// Divides reads among Narthex processes, so that each block is read once and each series sent once.
    pub fn with_distribution(mut self, scans: Arc<Scans>) -> Self {
        self.options.scans = Some(scans);
        self
    }

    /// Fetches series from the replicas in `zone` where possible. A ring member prefers its own zone anyway.
    pub fn with_zone(mut self, zone: &str) -> Self {
        self.options.zone = Some(zone.into());
        self
    }

    /// Declares that the sources are themselves fan-outs, which record their own reads for query explanations.
    pub(crate) fn nested(mut self) -> Self {
        self.options.is_nested = true;
        self
    }

    /// Sets the reason why results are incomplete even if every source responds, for example because not all sources
    /// are known yet. `None` clears it.
    pub fn set_incomplete_reason(&self, reason: Option<&'static str>) {
        *self.options.incomplete_reason.write() = reason;
    }

    /// Adds a check that runs for every read. Each reason it returns for the read's time range becomes a warning, or an
    /// error under [`Policy::Strict`].
    pub fn add_gap_check(&self, check: impl Fn(TimeRange) -> Vec<String> + Send + Sync + 'static) {
        self.options.gap_checks.write().push(Box::new(check));
    }

    /// Adds a lookup of the data that endpoints announced. A read uses it to decide whether other endpoints cover a
    /// failed one.
    pub(crate) fn add_holdings(&self, lookup: HoldingsLookup) {
        self.options.holdings.write().push(lookup);
    }

    /// Sets the check for replicas that a read has left out. It runs once the sources have responded, with the names
    /// of all replicated ones and of those that have not failed. If the read is incomplete without them, it is repeated
    /// once the fan-out gains a replica.
    pub fn set_replica_check(&self, check: impl Fn(&[&str], &[&str]) -> Unqueried + Send + Sync + 'static) {
        *self.options.replica_check.write() = Some(Box::new(check));
    }

    /// Sets the function that names the replicas which have no data of a tenant. Reads skip these replicas. The
    /// function is called again once the other sources have responded. If it no longer names all skipped replicas, the
    /// read is repeated with every source.
    pub fn set_uninvolved(&self, names: impl Fn(&Tenant) -> Option<BTreeSet<String>> + Send + Sync + 'static) {
        *self.options.uninvolved.write() = Some(Box::new(names));
    }

    /// Sets the lookup of the replicas' [`Partners`] for a tenant. Failed replicas count together against
    /// [`FailureTolerance`] only if they are partners. The lookup also gets the names of the replicas that have
    /// responded, and must return `None` unless their responses confirm the partners.
    pub fn set_partners(
        &self,
        lookup: impl Fn(&Tenant, &[&str]) -> Option<Arc<BTreeMap<String, Partners>>> + Send + Sync + 'static,
    ) {
        *self.options.partners.write() = Some(Box::new(lookup));
    }

    /// Returns the replicas that the reads of all `tenants` skip. The set is empty in a ring member: its own data
    /// version always counts, so members agree on versions only if each asks all members.
    pub(crate) fn left_out(&self, tenants: &[Tenant]) -> BTreeSet<String> {
        let has_data = self.groups.borrow().local_count() > 0;
        let of_each = tenants
            .iter()
            .filter(|_| !has_data)
            .map(|tenant| self.options.uninvolved(tenant).unwrap_or_default());
        of_each.reduce(|one, other| &one & &other).unwrap_or_default()
    }

    /// Whether a read of `tenants` over `range` has no warning if the sources named in `absent` fail.
    pub(crate) fn is_complete_without(&self, absent: &[String], tenants: &[Tenant], range: TimeRange) -> bool {
        let left_out = self.left_out(tenants);
        let is_queried = |source: &&Source| !source.replicated || !left_out.contains(&*source.name);
        let sources: Arc<[Source]> = self.sources().iter().filter(is_queried).cloned().collect();
        let mut options = self.options.clone();
        options.left_out = Some(Arc::new(left_out));
        let local_count = self.groups.borrow().local_count();
        let mut failures = Failures::new(sources.clone(), local_count, options, range);
        let is_absent = |index: &usize| absent.iter().any(|name| *name == *sources[*index].name);
        let failed = (local_count..sources.len()).filter(is_absent);
        failures.failed = failed
            .map(|index| (index, SelectError::unavailable(String::new())))
            .collect();
        failures.gaps = self.options.gaps(range);
        failures.check_replicas().is_ok() && failures.warnings().is_empty()
    }

    /// Whether some data may be missing from every source.
    pub fn has_gaps(&self) -> bool {
        !self.options.gaps(TimeRange::ALL).is_empty()
    }

    /// Replaces the local sources; running queries keep the old ones. `tolerated_failures` is the number of replicated
    /// sources that may fail before a result counts as incomplete.
    pub fn set_sources(&self, sources: Vec<Source>, tolerated_failures: usize) {
        self.set_failure_tolerance(FailureTolerance {
            now: tolerated_failures,
            thin: None,
        });
        self.set_group(LOCAL_GROUP, sources);
    }

    /// Replaces the sources of one group, such as the configured endpoints. Groups are ordered by name.
    pub fn set_group(&self, group: &'static str, sources: Vec<Source>) {
        self.groups.send_modify(|groups| groups.set(group, sources));
    }

    /// Sets how many replicated sources may fail before a result counts as incomplete.
    pub fn set_failure_tolerance(&self, tolerance: FailureTolerance) {
        *self.options.tolerance.write() = tolerance;
    }

    /// Sets the zones of the replicated sources: `own` for those in this process, and `by_name` for the others. Sources
    /// of one zone that fail together count as one failure against [`FailureTolerance`]. `lost` is the zone that
    /// contains all lost disks, if they are the only cause of the under-replication in [`FailureTolerance::thin`].
    pub fn set_zones(&self, own: Option<Zone>, by_name: BTreeMap<String, Zone>, lost: Option<Zone>) {
        *self.options.zones.write() = Zones { own, by_name, lost };
    }

    /// Returns how many times a read has continued without one of its sources. Such a result may be incomplete even
    /// though the data versions are unchanged.
    pub(crate) fn failure_count(&self) -> u64 {
        self.options.failure_count.load(Ordering::SeqCst)
    }

    /// Returns the current sources.
    pub fn sources(&self) -> Arc<[Source]> {
        self.groups.borrow().all.clone()
    }

    /// Returns the view of `tenant` over the current sources.
    fn current(&self, tenant: &Tenant, resolution: Resolution) -> TenantFanout {
        // If the list of sources is incomplete now, keep that warning for this read, even if the fan-out learns of the
        // other sources meanwhile.
        let (mut options, incomplete_reason) = (self.options.clone(), *self.options.incomplete_reason.read());
        (options.tenant, options.needs_unqueried) = (Some(tenant.clone()), Arc::default());
        if incomplete_reason.is_some() {
            options.incomplete_reason = Arc::new(RwLock::new(incomplete_reason));
        }
        let (sources, local_count) = {
            let groups = self.groups.borrow();
            (groups.all.clone(), groups.local_count())
        };
        let selects: Arc<[_]> = (sources.iter().map(|source| source.select.tenant_at(tenant, resolution))).collect();
        let peer = |(index, source): (usize, &Source)| Peer {
            name: source.name.clone(),
            is_replica: source.replicated,
            is_store: index >= local_count && selects[index].bucket_view().is_some_and(|view| view.is_all),
        };
        TenantFanout {
            topology: Topology {
                peers: sources.iter().enumerate().map(peer).collect(),
                local_count,
                is_sole: sources.len() == 1 && incomplete_reason.is_none() && !self.has_gaps(),
            },
            fanout: Arc::new(self.clone()),
            tenant: tenant.clone(),
            trace: Trace::default(),
            sources,
            selects,
            resolution,
            options,
        }
    }
}

impl SelectTenants for Fanout {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenant_at(tenant, Resolution::RAW)
    }

    fn tenant_at(&self, tenant: &Tenant, resolution: Resolution) -> Arc<dyn Select> {
        Arc::new(self.current(tenant, resolution).narrowed())
    }

    fn tenants(&self) -> Vec<Tenant> {
        let mut tenants: Vec<Tenant> = self
            .sources()
            .iter()
            .flat_map(|source| source.select.tenants())
            .collect();
        tenants.sort();
        tenants.dedup();
        tenants
    }
}

/// One tenant's view of the sources.
#[derive(Clone)]
struct TenantFanout {
    /// What the view was taken from.
    fanout: Arc<Fanout>,
    tenant: Tenant,
    sources: Arc<[Source]>,
    topology: Topology,
    selects: Arc<[Arc<dyn Select>]>,
    resolution: Resolution,
    options: Options,
    /// Records the plans and costs of a read. Each read works on its own clone of this struct.
    trace: Trace,
}

impl TenantFanout {
    fn read_of<'a>(&'a self, request: &'a SelectRequest, allows_push_down: bool) -> Read<'a> {
        let is_old = |scans: &Arc<Scans>| request.range.min < scans.clock().now().saturating_sub(NEVER_DOWNSAMPLED_MS);
        Read {
            request,
            topology: &self.topology,
            resolution: self.resolution.for_selector(&request.hints),
            allows_push_down,
            aggregated: None,
            repeats: &[],
            is_old: self.options.scans.as_ref().is_some_and(is_old),
        }
    }

    fn needs_catalogs(&self, read: Read<'_>) -> bool {
        self.options.scans.is_some() && read.needs_catalogs()
    }

    /// Returns a sort key that ranks replicas: first this process, then replicas in its zone. Ties are broken by a hash
    /// of the selector and the source's zone and name, which spreads the load.
    fn preference(&self, source: usize, matchers: &[Matcher]) -> impl Ord + use<> {
        let (zones, name) = (self.options.zones.read(), &*self.sources[source].name);
        let own = zones.own.as_ref().map(Zone::name).or(self.options.zone.as_deref());
        let zone = zones.by_name.get(name).map(Zone::name);
        let is_in_zone = own.is_some() && zone == own;
        let seed = selector_hash(matchers);
        let is_remote = source >= self.topology.local_count;
        let hash = |text: &str| xxh3_64_with_seed(text.as_bytes(), seed);
        (is_remote, !is_in_zone, zone.map(hash), hash(name))
    }

    /// Returns for each source whether a read normally needs all its series. That holds for the most preferred replica,
    /// and for the rest of its zone if there are enough zones for each to have at most one copy.
    fn preferred_replicas(&self, matchers: &[Matcher]) -> Vec<bool> {
        let sources = 0..self.sources.len();
        let replicas = sources.clone().filter(|source| self.sources[*source].replicated);
        let first = replicas.min_by_key(|source| self.preference(*source, matchers));
        let copies = (2 * self.options.tolerance.read().now + 1).max(2);
        let zones = self.options.zones.read();
        let zone_of = |source: usize| match source < self.topology.local_count {
            true => zones.own.as_ref().map(Zone::name),
            false => zones.by_name.get(&*self.sources[source].name).map(Zone::name),
        };
        let count = BTreeSet::from_iter(sources.clone().filter_map(zone_of)).len();
        let zone = first.and_then(zone_of).filter(|_| count >= copies);
        Vec::from_iter(sources.map(|source| Some(source) == first || (zone.is_some() && zone_of(source) == zone)))
    }

    /// Calls every source concurrently. A source gives `None` if it fails or is too slow and the read may continue
    /// without it.
    async fn call_all<'a, T: 'a>(
        &self,
        failures: &mut Failures,
        mut call: impl FnMut(usize) -> Pending<'a, T>,
    ) -> Result<Vec<Option<T>>, SelectError> {
        let calls = (0..self.selects.len()).map(|source| (source, self.trace.source(source).run(call(source))));
        self.call_some(failures, calls.collect()).await
    }

    /// Like [`Self::call_all`], but runs only the given `calls`, each paired with the index of its source. Sources
    /// without a call give `None`.
    async fn call_some<T>(
        &self,
        failures: &mut Failures,
        calls: Vec<(usize, impl Future<Output = Result<T, SelectError>>)>,
    ) -> Result<Vec<Option<T>>, SelectError> {
        let mut all = Vec::from_iter(self.selects.iter().map(|_| None));
        for (source, response) in await_responses(calls, Result::is_err, |missing| failures.patience(missing)).await {
            match response {
                Some(Ok(response)) => {
                    failures.responded(source);
                    all[source] = Some(response);
                }
                Some(Err(error)) => failures.failed(source, error)?,
                None => failures.given_up(source)?,
            }
        }
        failures.check_replicas()?;
        Ok(all)
    }

    /// Like [`Self::failures`], for a read of the series that `matchers` select.
    fn failures_of(&self, matchers: &[Matcher], range: TimeRange) -> Result<Failures, SelectError> {
        let has_endpoints = (self.sources[self.topology.local_count..].iter()).any(|source| !source.replicated);
        Ok(Failures {
            selection: has_endpoints.then(|| Selection::new(&self.tenant, matchers)),
            ..self.failures(range)?
        })
    }

    /// Creates the failure record for a read over `range`. Fails if the policy is strict and data is already known to
    /// be missing.
    fn failures(&self, range: TimeRange) -> Result<Failures, SelectError> {
        let is_sole = self.topology.is_sole;
        let gaps = if is_sole { Vec::new() } else { self.options.gaps(range) };
        if let Some(reason) = gaps.first().filter(|_| self.options.policy == Policy::Strict) {
            return Err(SelectError::unavailable(reason.to_owned()));
        }
        let remote = self.selects.iter().filter(|_| !self.topology.is_local());
        Ok(Failures {
            is_sole,
            views: remote.map(|select| select.bucket_view()).collect(),
            gaps,
            trace: self.trace.clone(),
            ..Failures::new(
                self.sources.clone(),
                self.topology.local_count,
                self.options.clone(),
                range,
            )
        })
    }
}

fn selector_hash(matchers: &[Matcher]) -> u64 {
    (matchers.iter()).fold(0, |hash, matcher| hash ^ xxh3_64(matcher.value.as_bytes()))
}

/// Returns the size of the labels and chunks of `batch`.
pub(crate) fn stored_bytes(batch: &[Series]) -> Result<u64, SelectError> {
    let mut bytes = 0;
    for series in batch {
        bytes += series.labels.text_len();
        (series.samples).for_each_stored_chunk(&mut |chunk| bytes += chunk.data.len())?;
    }
    Ok(bytes as u64)
}

impl Select for TenantFanout {
    fn select(&self, request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        Box::pin(async move { self.read(&request, None).await.map(read::outcome_of_select) })
    }

    fn select_identified(&self, request: &SelectRequest, key: u64) -> Option<Pending<'_, Box<dyn IdentifiedSet>>> {
        request.origin().filter(|_| self.is_own())?;
        Some(Box::pin(self.select_origin(request.clone(), key)))
    }

    fn select_distributed<'a>(&'a self, request: &'a SelectRequest, work: &'a PushDown) -> Pending<'a, PushedDown> {
        match self.topology.is_local() || self.options.scans.is_none() {
            true => Box::pin(async { Ok(PushedDown::Declined) }),
            false => Box::pin(async move {
                // The series may be streamed later, so confirm now, with 0 bytes, that this read counts its bytes.
                work.count_bytes.iter().try_for_each(|count| count(0))?;
                self.read(request, Some(work)).await
            }),
        }
    }

    fn distributed(&self) -> Option<&dyn DistributedSource> {
        Some(self)
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        let query = LabelQuery::new(None, matchers, range, limit);
        self.look_up(move |fanout| fanout.labels(query.clone()))
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        let query = LabelQuery::new(Some(name), matchers, range, limit);
        self.look_up(move |fanout| fanout.labels(query.clone()))
    }

    fn exemplars(&self, selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        self.look_up(move |fanout| fanout.all_exemplars(selectors.clone(), range))
    }

    fn metadata(&self, family: Option<String>) -> Pending<'_, Listed<Metadata>> {
        // Metadata stays on whichever member received it.
        (self.widened()).look_up(move |fanout| fanout.all_metadata(family.clone()))
    }
}
