//! Queries several sources at the same time and merges their responses.
//!
//! The node builds one over its head, its bucket and the other nodes. A failure is never silent: the read fails or
//! carries a warning that names the source, unless the completeness rule finds that other sources make up for it.
//! A slow source that the rule can do without is not waited for.

pub(crate) mod timing;
mod single;
mod grace_period;
mod unordered;
mod peeked;
mod completeness;
mod failures;
mod served;
mod division;
mod resolutions;
mod divided;
mod holder;
mod distributed;

pub use completeness::{Spare, Zone};

use crate::{
    merge::{MergedSet, OnFailure, exemplar::merge_exemplars, stragglers::answers},
    metrics::SourceMetrics,
    scan::Scans,
};
use failures::{Failures, named};
use futures::future::BoxFuture;
use grace_period::Silence;
use model::{
    env::Clock,
    matcher::Matcher,
    metadata::Metadata,
    select::{
        BucketView, Catalog, ExemplarSeries, IdentifiedSet, LabelList, Listed, PushDown, Resolution, Select,
        SelectError, SelectRequest, SelectTenants, SeriesSet,
    },
    tenant::Tenant,
    time::TimeRange,
};
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use single::LoneSource;
use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

/// What to do when a source does not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Policy {
    /// The question fails.
    #[default]
    Strict,
    /// The others answer, with a warning that names the source.
    Partial,
}

/// One source of a fan-out.
#[derive(Clone)]
pub struct Source {
    /// How warnings and metrics call it.
    pub name: Arc<str>,
    /// Where its series are.
    pub select: Arc<dyn SelectTenants>,
    /// Whether every sample of it is also on other sources of this kind, as on the ingesters of a ring.
    pub replicated: bool,
}

impl Source {
    /// A source that alone holds what it holds.
    pub fn sole(name: &str, select: Arc<dyn SelectTenants>) -> Self {
        Self {
            name: name.into(),
            select,
            replicated: false,
        }
    }

    /// A source whose samples are on others, too.
    pub fn replica(name: &str, select: Arc<dyn SelectTenants>) -> Self {
        Self {
            name: name.into(),
            select,
            replicated: true,
        }
    }
}

/// Replicas that exist, but are not among the sources of a read. They count against [`Spare`] like failed ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Unqueried {
    /// Those that may hold samples.
    pub replicas: usize,
    /// Those that count only if another replica fails.
    pub arriving: usize,
}

/// Several sources that look like one. Sources may be changed while questions are answered.
pub struct Fanout {
    groups: RwLock<Groups>,
    rules: Rules,
}

/// Sources by who looks after them, and all of them in one list.
#[derive(Default)]
struct Groups {
    by_name: BTreeMap<&'static str, Vec<Source>>,
    all: Arc<[Source]>,
}

impl Groups {
    fn set(&mut self, name: &'static str, sources: Vec<Source>) {
        self.by_name.insert(name, sources);
        self.all = self.by_name.values().flatten().cloned().collect();
    }

    /// How many sources are of this process; they are the first.
    fn near(&self) -> usize {
        self.by_name.get(FIRST_GROUP).map_or(0, Vec::len)
    }
}

/// The group of the sources that a fan-out began with, which are of this process. Its name sorts before all others, so they are preferred.
const FIRST_GROUP: &str = "";

/// How to treat sources; the same for all questions.
#[derive(Clone, Default)]
struct Rules {
    policy: Policy,
    spare: Arc<RwLock<Spare>>,
    zones: Arc<RwLock<Zones>>,
    metrics: Option<SourceMetrics>,
    /// None where everyone is waited for.
    silence: Option<Arc<Silence>>,
    /// Why answers are incomplete even when every source answers.
    lack: Arc<RwLock<Option<&'static str>>>,
    gap_checks: Arc<RwLock<Vec<GapCheck>>>,
    replica_check: Arc<RwLock<Option<ReplicaCheck>>>,
    /// `None` where every source is asked for all it has.
    scans: Option<Arc<Scans>>,
}

/// The zones of replicated sources.
#[derive(Default)]
struct Zones {
    /// Of those in this process.
    own: Option<Zone>,
    by_name: BTreeMap<String, Zone>,
    lost: Option<Zone>,
}

/// Returns the reasons why data in a time range may be missing from every source.
type GapCheck = Box<dyn Fn(TimeRange) -> Vec<String> + Send + Sync>;

/// Takes the names of the replicated sources of a read, and of those among them that have not failed.
type ReplicaCheck = Box<dyn Fn(&[&str], &[&str]) -> Unqueried + Send + Sync>;

impl Rules {
    /// Why a response over `range` may be incomplete even if every source responds.
    fn gaps(&self, range: TimeRange) -> Vec<String> {
        let mut gaps = Vec::from_iter(self.lack.read().map(str::to_owned));
        gaps.extend(self.gap_checks.read().iter().flat_map(|check| check(range)));
        gaps.dedup();
        gaps
    }
}

impl Fanout {
    /// A strict fan-out over sources that each hold something of their own. Earlier sources are preferred at equal timestamps.
    pub fn new(sources: Vec<(String, Arc<dyn SelectTenants>)>) -> Self {
        let sources: Vec<Source> = sources
            .iter()
            .map(|(name, select)| Source::sole(name, select.clone()))
            .collect();
        let mut groups = Groups::default();
        groups.set(FIRST_GROUP, sources);
        Self {
            groups: RwLock::new(groups),
            rules: Rules::default(),
        }
    }

    /// The same with another policy.
    pub fn with_policy(mut self, policy: Policy) -> Self {
        self.rules.policy = policy;
        self
    }

    /// The same, counting failures in a metric; at most one fan-out of a process should.
    pub fn with_metrics(mut self, registry: &mut Registry) -> Self {
        self.rules.metrics = Some(SourceMetrics::new(registry));
        self
    }

    /// The same, going on without replicas that are silent when the others have answered and may be spared.
    pub fn with_patience(mut self, clock: Arc<dyn Clock>) -> Self {
        self.rules.silence = Some(Arc::new(Silence::new(clock)));
        self
    }

    /// The same, dividing reads among Narthex processes so that each block is read once and each series sent once.
    pub fn with_distribution(mut self, scans: Arc<Scans>) -> Self {
        self.rules.scans = Some(scans);
        self
    }

    /// Says why answers are incomplete even when every source answers, such as because not all are known yet; `None` when they are whole.
    pub fn set_lack(&self, reason: Option<&'static str>) {
        *self.rules.lack.write() = reason;
    }

    /// Adds a check that runs for every read. Each reason it returns for the read's time range becomes a warning, or an
    /// error under [`Policy::Strict`].
    pub fn add_gap_check(&self, check: impl Fn(TimeRange) -> Vec<String> + Send + Sync + 'static) {
        self.rules.gap_checks.write().push(Box::new(check));
    }

    /// Sets the check for replicas that a read has left out. It runs once the sources have responded, with the names
    /// of all replicated ones and of those that have not failed.
    pub fn set_replica_check(&self, check: impl Fn(&[&str], &[&str]) -> Unqueried + Send + Sync + 'static) {
        *self.rules.replica_check.write() = Some(Box::new(check));
    }

    /// Whether some data may be missing from every source.
    pub fn has_gaps(&self) -> bool {
        !self.rules.gaps(TimeRange::ALL).is_empty()
    }

    /// Replaces the sources of this process; questions under way keep the old ones. `replicas_spare` says how many of the replicated
    /// sources may fail before the answer counts as incomplete.
    pub fn set_sources(&self, sources: Vec<Source>, replicas_spare: usize) {
        self.set_replicas_spare(Spare {
            now: replicas_spare,
            thin: None,
        });
        self.set_group(FIRST_GROUP, sources);
    }

    /// Replaces the sources of one group, such as the endpoints of a file, and leaves the others. Groups are asked in the order of
    /// their names.
    pub fn set_group(&self, group: &'static str, sources: Vec<Source>) {
        self.groups.write().set(group, sources);
    }

    /// Says how many replicated sources may fail before an answer counts as incomplete.
    pub fn set_replicas_spare(&self, spare: Spare) {
        *self.rules.spare.write() = spare;
    }

    /// Sets the zones of the replicated sources: of those in this process, and of the others by name. Sources of one
    /// zone that fail together count as one against [`Spare`]. `lost` is the zone of all lost disks, if nothing else
    /// accounts for [`Spare::thin`].
    pub fn set_zones(&self, own: Option<Zone>, by_name: BTreeMap<String, Zone>, lost: Option<Zone>) {
        *self.rules.zones.write() = Zones { own, by_name, lost };
    }

    /// The sources as they are now.
    pub fn sources(&self) -> Arc<[Source]> {
        self.groups.read().all.clone()
    }
}

impl SelectTenants for Fanout {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenant_at(tenant, Resolution::RAW)
    }

    fn tenant_at(&self, tenant: &Tenant, resolution: Resolution) -> Arc<dyn Select> {
        // A list of sources that is incomplete now stays so for this read, also if the fan-out learns the rest meanwhile.
        let (mut rules, lack) = (self.rules.clone(), *self.rules.lack.read());
        if lack.is_some() {
            rules.lack = Arc::new(RwLock::new(lack));
        }
        let (sources, near) = {
            let groups = self.groups.read();
            (groups.all.clone(), groups.near())
        };
        let selects = sources
            .iter()
            .map(|source| timing::timed(&source.name, source.select.tenant_at(tenant, resolution)));
        let fanout = TenantFanout {
            selects: selects.collect(),
            sources,
            near,
            resolution,
            rules,
        };
        match fanout.sources.len() == 1 && lack.is_none() && !self.has_gaps() {
            true => Arc::new(LoneSource::new(fanout)),
            false => Arc::new(fanout),
        }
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

/// The sources of one tenant.
#[derive(Clone)]
struct TenantFanout {
    sources: Arc<[Source]>,
    /// How many of them are of this process; they are the first.
    near: usize,
    selects: Arc<[Arc<dyn Select>]>,
    resolution: Resolution,
    rules: Rules,
}

impl TenantFanout {
    /// Asks every source at the same time; one that failed, or was silent for long, in a way that can be tolerated gives `None`.
    async fn ask_all<'a, T>(
        &'a self,
        failures: &mut Failures,
        ask: impl Fn(&'a dyn Select) -> BoxFuture<'a, Result<T, SelectError>>,
    ) -> Result<Vec<Option<T>>, SelectError> {
        let all = (0..self.selects.len()).collect();
        self.ask_some(failures, all, |index| ask(&*self.selects[index])).await
    }

    /// Like [`Self::ask_all`] for the sources with these indices; the others give `None`.
    async fn ask_some<'a, T>(
        &self,
        failures: &mut Failures,
        indices: Vec<usize>,
        ask: impl Fn(usize) -> BoxFuture<'a, Result<T, SelectError>>,
    ) -> Result<Vec<Option<T>>, SelectError> {
        let asked: Vec<_> = indices.into_iter().map(|index| (index, ask(index))).collect();
        let mut all: Vec<_> = self.selects.iter().map(|_| None).collect();
        let answers = answers(asked, Result::is_err, |missing| failures.patience(missing));
        for (index, answer) in answers.await {
            all[index] = match answer {
                Some(Ok(answer)) => {
                    failures.answered(index);
                    Some(answer)
                }
                Some(Err(error)) => {
                    failures.failed(index, error)?;
                    None
                }
                None => {
                    failures.given_up(index)?;
                    None
                }
            };
        }
        failures.check_replicas()?;
        Ok(all)
    }

    /// None yet, of a read over `range`; an error where an answer must be whole and cannot be.
    fn failures(&self, range: TimeRange) -> Result<Failures, SelectError> {
        let gaps = self.rules.gaps(range);
        match gaps.first().filter(|_| self.rules.policy == Policy::Strict) {
            Some(reason) => Err(SelectError::Unavailable(reason.to_owned())),
            None => Ok(Failures {
                sources: self.sources.clone(),
                near: self.near,
                buckets: Vec::new(),
                views: Vec::from_iter(
                    self.selects
                        .iter()
                        .filter(|_| !self.is_local())
                        .map(|of| of.bucket_view()),
                ),
                reported: Vec::new(),
                rules: self.rules.clone(),
                oldest: range.min,
                failed: Vec::new(),
                unqueried: 0,
                gaps,
            }),
        }
    }

    /// Removes the warnings about a bucket that other sources make up for. A lookup has no plan unless it needs one.
    async fn without_replaced_warnings(
        &self,
        mut list: LabelList,
        matchers: Vec<Matcher>,
        range: TimeRange,
        lookup: &Failures,
    ) -> Result<LabelList, SelectError> {
        let request = SelectRequest {
            labels_only: true,
            ..SelectRequest::new(matchers, range)
        };
        if !list.warnings.is_empty()
            && let Ok(Some(plan)) = self.plan(&request).await
        {
            let replaced = plan.failures.replaced_warnings(lookup);
            list.warnings.retain(|warning| !replaced.contains(warning));
        }
        Ok(list)
    }

    /// Asks every source for all it has, and merges that.
    async fn select_everywhere(&self, mut request: SelectRequest) -> Result<Box<dyn SeriesSet>, SelectError> {
        let mut failures = self.failures(request.range)?;
        let replicated = self.sources.iter().skip(1).any(|source| source.replicated);
        if !request.sorted && !replicated && !self.selects.is_empty() {
            return self.select_unsorted(request, failures).await;
        }
        request.sorted = true;
        let sets = self.ask_all(&mut failures, |select| select.select(request.clone()));
        let merged = MergedSet::new(sets.await?, request.limit, failures);
        Ok(Box::new(merged.of_processes(self.near)))
    }
}

impl Select for TenantFanout {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        Box::pin(async move {
            match self.select_divided(&request).await? {
                Some(set) => Ok(set),
                None => self.select_everywhere(request).await,
            }
        })
    }

    fn select_identified(
        &self,
        request: &SelectRequest,
        key: u64,
    ) -> Option<BoxFuture<'_, Result<Box<dyn IdentifiedSet>, SelectError>>> {
        request.origin().filter(|_| self.is_local())?;
        Some(Box::pin(self.select_origin(request.clone(), key)))
    }

    fn select_distributed<'a>(
        &'a self,
        request: &'a SelectRequest,
        work: &'a PushDown,
    ) -> BoxFuture<'a, Result<Option<Box<dyn SeriesSet>>, SelectError>> {
        Box::pin(self.distribute(request, work))
    }

    fn catalog<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<Option<Catalog>, SelectError>> {
        Box::pin(self.local_catalog(request))
    }

    fn bucket_view(&self) -> Option<BucketView> {
        self.local_view()
    }

    fn label_names(
        &self,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async move {
            let mut failures = self.failures(range)?;
            let lists = self
                .ask_all(&mut failures, |select| {
                    select.label_names(matchers.clone(), range, limit)
                })
                .await?;
            let list = merge(lists, &failures, |items| merge_labels(items, limit));
            self.without_replaced_warnings(list, matchers, range, &failures).await
        })
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async move {
            let mut failures = self.failures(range)?;
            let lists = self
                .ask_all(&mut failures, |select| {
                    select.label_values(name.clone(), matchers.clone(), range, limit)
                })
                .await?;
            let list = merge(lists, &failures, |items| merge_labels(items, limit));
            self.without_replaced_warnings(list, matchers, range, &failures).await
        })
    }

    fn exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<Listed<ExemplarSeries>, SelectError>> {
        Box::pin(async move {
            let mut failures = self.failures(range)?;
            let answers = self
                .ask_all(&mut failures, |select| select.exemplars(selectors.clone(), range))
                .await?;
            Ok(merge(answers, &failures, merge_exemplars))
        })
    }

    fn metadata(&self, family: Option<String>) -> BoxFuture<'_, Result<Listed<Metadata>, SelectError>> {
        Box::pin(async move {
            let mut failures = self.failures(TimeRange::ALL)?;
            let answers = self
                .ask_all(&mut failures, |select| select.metadata(family.clone()))
                .await?;
            Ok(merge(answers, &failures, merge_metadata))
        })
    }
}

/// One list of several; `fold` makes one of the items. What sources lack, and sources that are lacking, it says.
fn merge<T>(lists: Vec<Option<Listed<T>>>, failures: &Failures, fold: impl FnOnce(Vec<T>) -> Vec<T>) -> Listed<T> {
    let (mut items, mut warnings) = (Vec::new(), failures.warnings());
    for list in lists.into_iter().flatten() {
        items.extend(list.items);
        warnings.extend(list.warnings);
    }
    warnings.sort();
    warnings.dedup();
    Listed {
        items: fold(items),
        warnings,
    }
}

/// Names or values sorted, none twice, up to `limit` of them; 0 for all.
fn merge_labels(mut items: Vec<String>, limit: usize) -> Vec<String> {
    // Runs that are sorted already are found by the stable sort, so this is a merge.
    items.sort();
    items.dedup();
    if limit > 0 {
        items.truncate(limit);
    }
    items
}

/// Metadata sorted by family, equal entries once. What is said of a family stays in its order: the newest comes first.
fn merge_metadata(mut answers: Vec<Metadata>) -> Vec<Metadata> {
    answers.sort_by(|a, b| a.family.cmp(&b.family));
    let mut seen = HashSet::with_capacity(answers.len());
    answers.retain(|metadata| seen.insert(metadata.clone()));
    answers
}
