//! One PromQL request with its parameters resolved. The HTTP API, the gRPC Query API and rules all evaluate through it,
//! and so does the built-in frontend for the parts of a split query.

use super::{
    answer::{ApiResult, demote_substitutions},
    cut,
    params::ApiRequest,
};
use crate::{
    classic::AsClassic,
    cluster::{Members, Outcome, sites::SiteCheck, topics::DataVersions},
    dedup::{Downsampling, ReadOptions},
    downsampled::needs_raw,
    frontend::{Backend, CONFIRMING, Cut, Cutter, RangeQuery, Reach, Read, Versions},
    service::{
        Querier,
        evaluate::{EvaluateError, Evaluated, hold_syntax},
    },
    settings::Dedup,
    usage::Observer,
};
use model::{
    error::{ErrorKind, Fault, Warning, WarningKind},
    matcher::{Matcher, compiles_quickly},
    select::{Account, Resolution, Select},
    time::{TimeRange, Timestamp},
};
use promql::{
    ast::Expr,
    engine::{Query, QueryError, Times},
};
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};
use storage::chunk::aggregate::RESOLUTION_5M;
use xxhash_rust::xxh3::xxh3_64;

/// How long a query waits for data versions before it does without the cache.
const VERSIONS_TIMEOUT: Duration = Duration::from_millis(500);

/// After a source has missed `VERSIONS_TIMEOUT`, queries bypass the cache for this long.
const VERSIONS_BACKOFF: Duration = Duration::from_secs(5);

/// How long a query that was refused memory waits before its retry, so that the memory it freed is seen as available.
const MEMORY_PAUSE: Duration = Duration::from_millis(250);

pub(super) struct Evaluation<'a> {
    querier: &'a Querier,
    api_request: &'a ApiRequest,
    query: Query,
    step_ms: i64,
    read_options: ReadOptions,
    /// Whether deduplication uses the replica labels that the sites announce, instead of the configured ones.
    has_site_labels: bool,
    /// The selectors of `storeMatch[]`.
    stores: Vec<Vec<Matcher>>,
    resolution: Resolution,
    /// Whether the result may depend on start timestamps.
    needs_starts: bool,
    lookback_ms: i64,
    pub(super) timeout: Duration,
    started: Duration,
    observer: Option<Observer>,
    /// The numbers of samples and series read so far by all parts of the query.
    read: (AtomicU64, AtomicUsize),
}

impl<'a> Evaluation<'a> {
    pub(super) fn new(
        querier: &'a Querier,
        api_request: &'a ApiRequest,
        times: Times,
        by_step: bool,
    ) -> ApiResult<Self> {
        let settings = &querier.settings;
        let timeout = api_request.timeout()?.unwrap_or(Duration::MAX).min(settings.timeout);
        let lookback_ms = api_request.lookback()?;
        let mut read_options = api_request.read_options(settings)?;
        let has_site_labels =
            querier.uses_site_replica_labels && read_options.replica_labels.is_empty() && api_request.deduplicates()?;
        if has_site_labels {
            read_options.replica_labels = querier.replica_labels().names.into();
        }
        let step_ms = match times {
            Times::Range { step_ms, .. } => step_ms,
            Times::Instant(_) => 0,
        };
        let uses_starts = api_request
            .uses_start_timestamps()?
            .unwrap_or(settings.use_start_timestamps);
        let needs_starts = uses_starts && Downsampling::may_need_starts(api_request.first("query"));
        let mut resolution = api_request.resolution(step_ms, querier.auto_downsampling)?;
        // Downsampled data has neither start timestamps nor the spread of the samples, whatever the step.
        let is_chosen_by_step = resolution.preferred_ms() >= RESOLUTION_5M && !api_request.names_resolution();
        let syntax = || parse(querier, api_request.first("query"));
        if is_chosen_by_step && (needs_starts || syntax().is_none_or(|expr| needs_raw(&expr))) {
            resolution = api_request.resolution(0, querier.auto_downsampling)?;
        }
        Ok(Self {
            needs_starts,
            query: Query {
                text: api_request.first("query").to_owned(),
                times,
                lookback_ms,
                samples_max: None,
                use_start_timestamps: Some(uses_starts),
                stats_by_step: by_step && settings.stats_by_step,
            },
            resolution,
            lookback_ms: lookback_ms.unwrap_or(settings.lookback.as_millis() as i64),
            started: querier.env.clock.monotonic(),
            observer: api_request.observer(querier),
            read: Default::default(),
            stores: api_request.store_selectors()?,
            querier,
            api_request,
            step_ms,
            read_options,
            has_site_labels,
            timeout,
        })
    }

    /// Takes the options of a rule's `query`, whose reads only `observer` records.
    pub(super) fn of_rule(self, query: Query, observer: Option<Observer>) -> Self {
        Self {
            lookback_ms: query.lookback_ms.unwrap_or(self.lookback_ms),
            query,
            observer,
            ..self
        }
    }

    pub(super) fn times(&self) -> Times {
        self.query.times
    }

    /// Deduplicates by the querier's replica labels as well as by those of the request.
    pub(super) fn add_own_replica_labels(&mut self) {
        let (querier, mut own) = (self.querier, self.querier.replica_labels().names);
        own.retain(|name| !self.replica_labels().contains(name));
        self.has_site_labels |= !own.is_empty() && querier.settings.replica_labels.is_empty();
        self.read_options.replica_labels = [self.replica_labels(), &own].concat().into();
    }

    pub(super) fn replica_labels(&self) -> &[String] {
        &self.read_options.replica_labels
    }

    pub(super) fn read(&self) -> (u64, usize) {
        (self.read.0.load(Ordering::Relaxed), self.read.1.load(Ordering::Relaxed))
    }

    /// Shows the native histograms of `inner` also as classic ones, if that is enabled.
    fn with_classic(&self, inner: Arc<dyn Select>) -> Arc<dyn Select> {
        if !self.querier.settings.native_as_classic {
            return inner;
        }
        let observer = self.observer.clone();
        Arc::new(AsClassic {
            inner,
            spawn: self.querier.env.spawn.clone(),
            on_use: Box::new(move |matchers| observer.iter().for_each(|observer| observer.series([matchers]))),
        })
    }

    pub(super) async fn run(&self, times: Times) -> Result<Evaluated, EvaluateError> {
        let (querier, tenant) = (self.querier, &self.api_request.tenant);
        let downsampling = Downsampling::new(self.resolution, self.lookback_ms, self.needs_starts);
        let limits = &self.api_request.limits.metered();
        let sites = self.has_site_labels.then(|| {
            let select = |site| self.api_request.visible(Arc::new(site), self.resolution);
            SiteCheck::new(&querier.cluster, self.read_options.replica_labels.clone(), select)
        });
        let source = || {
            let source = self.api_request.visible(querier.sources(&self.stores), self.resolution);
            let source = limits.source(source, |source| {
                self.read_options
                    .of_downsampled(self.with_classic(source), downsampling.clone())
            });
            sites.iter().fold(source, |source, sites| sites.watch(source))
        };
        let run = || {
            let source = source();
            let elapsed = querier.env.clock.monotonic().saturating_sub(self.started);
            let query = Query {
                times,
                ..self.query.clone()
            };
            let bounds = (self.timeout.saturating_sub(elapsed), limits);
            async move {
                (querier
                    .evaluator
                    .run(tenant, &*source, query, bounds, self.observer.as_ref()))
                .await
            }
        };
        let mut evaluated = run().await;
        // Retry if a member has returned: in a rolling restart, the next member may stop before this process has
        // noticed that the previous one is back.
        let is_outdated = |fault: &Fault| matches!(fault.kind, ErrorKind::BlockVanished | ErrorKind::UnknownMembers);
        let faults = faults_of(&evaluated);
        if faults.iter().any(is_outdated)
            || (faults.iter().any(|fault| fault.source.is_some())
                && querier.cluster.member_has_returned(self.started).await)
        {
            drop(evaluated);
            evaluated = run().await;
        }
        // Retry after a memory refusal: a head cut or a ring change can make a distributed read fall back to a plan
        // that needs several times the memory.
        if evaluated.is_err()
            && faults_of(&evaluated)
                .iter()
                .any(|fault| fault.kind == ErrorKind::MemoryShortage)
            && !querier.cluster.statuses().is_empty()
            && querier.env.clock.monotonic() + 2 * MEMORY_PAUSE < self.started.saturating_add(self.timeout)
        {
            querier.env.clock.sleep(MEMORY_PAUSE).await;
            evaluated = run().await;
        }
        let mut evaluated = evaluated?;
        let result = &mut evaluated.result;
        demote_substitutions(&mut result.warnings, &mut result.infos);
        result.infos.extend(downsampling.notice());
        let accepts_guesses = self.read_options.partial || self.api_request.names_resolution();
        let flaws = downsampling.warnings(accepts_guesses, || parse(querier, &self.query.text));
        result.warnings.extend(flaws.map_err(QueryError::Execution)?);
        result.warnings.extend(
            sites
                .iter()
                .flat_map(|sites| sites.warnings(&querier.cluster))
                .map(|text| WarningKind::Remark.because(text)),
        );
        if self.needs_starts && querier.has_thanos_source.as_ref().is_some_and(|has| has()) {
            let text = "a Thanos endpoint is among the sources; samples that Thanos ingested have no start timestamps";
            result.infos.push(WarningKind::Remark.because(text));
        }
        querier.metrics.samples.inc_by(result.stats.total_queryable_samples);
        self.read
            .0
            .fetch_add(result.stats.total_queryable_samples, Ordering::Relaxed);
        self.read.1.fetch_max(result.stats.series, Ordering::Relaxed);
        Ok(evaluated)
    }

    /// Returns the query in the frontend's form and the backend that evaluates its parts, or `None` if it must be
    /// evaluated whole.
    pub(super) fn splittable(&self, start: Timestamp, end: Timestamp) -> Option<(RangeQuery, Local<'_>)> {
        let (
            settings,
            ReadOptions {
                partial,
                replica_labels,
                dedup,
            },
        ) = (&self.querier.settings, &self.read_options);
        // Do not split a query that selects stores with `storeMatch[]`: the data versions that validate the cache
        // describe all sources together.
        if !self.stores.is_empty() {
            return None;
        }
        // Do not split the query in these cases, because each makes a point's value depend on where the query starts.
        if (*dedup == Dedup::Penalty && !replica_labels.is_empty())
            || self.resolution.preferred_ms() >= RESOLUTION_5M
            || settings.delayed_name_removal
            || !compiles_quickly(&self.query.text)
        {
            return None;
        }
        let _syntax = hold_syntax(&self.query.text).ok()?;
        // Do not split a query that exceeds the range limit, which applies to the whole query.
        let (limits, step_ms) = (&self.api_request.limits, self.step_ms);
        let span_ms = || {
            let times = Times::Range { start, end, step_ms };
            self.querier.evaluator.span_ms(&Query {
                times,
                ..self.query.clone()
            })
        };
        if limits.values.range_max.is_some() && !limits.allows_span(span_ms()?) {
            return None;
        }
        let expr = promql::parse::parse(&self.query.text, self.querier.parser).ok()?;
        let reach = Reach::of(&expr, self.step_ms, self.lookback_ms)?;
        // A cache, here or in a separate frontend, may answer without any evaluation.
        if let Some(observer) = &self.observer {
            observer.query(&self.query, &expr);
        }
        let options = settings.engine_options();
        let mut semantics = format!(
            "{} {options:?} {partial} {replica_labels:?} {dedup:?} {:?} {} {:?} {:?}",
            self.querier.status.version(),
            self.resolution,
            self.lookback_ms,
            self.api_request.tenants.stored_labels(),
            (
                limits.values.series_max,
                limits.values.bytes_max,
                self.needs_starts,
                settings.native_as_classic
            )
        );
        semantics.extend(self.api_request.tenants.selector().map(ToString::to_string));
        if self.has_site_labels {
            semantics += &self.querier.cluster.describe_sites();
        }
        let query = RangeQuery {
            is_limited: limits.counts_data(),
            identity: format!("{} {semantics} {}", self.api_request.tenants, self.query.text).into_bytes(),
            start,
            end,
            step_ms: self.step_ms,
            reach,
            samples_max: options.samples_max as u64,
        };
        let local = Local {
            evaluation: self,
            reach,
            semantics: xxh3_64(semantics.as_bytes()),
            continuity: AtomicU64::new(0),
        };
        Some((query, local))
    }
}

/// Returns the syntax tree of a valid query, unless compiling its regular expressions would block this thread.
fn parse(querier: &Querier, text: &str) -> Option<Expr> {
    let _syntax = hold_syntax(text).ok().filter(|_| compiles_quickly(text))?;
    promql::parse::parse(text, querier.parser).ok()
}

/// Returns the error, or the causes of the warnings.
fn faults_of(evaluated: &Result<Evaluated, EvaluateError>) -> Vec<Fault> {
    match evaluated {
        Ok(evaluated) => Vec::from_iter(evaluated.result.warnings.iter().cloned().map(Warning::into_fault)),
        Err(EvaluateError::Query(error)) => vec![error.clone().into()],
        Err(EvaluateError::Full(full)) => vec![full.clone().into()],
    }
}

/// Evaluates the parts of a range query in this process.
pub(super) struct Local<'a> {
    evaluation: &'a Evaluation<'a>,
    reach: Reach,
    /// A hash of the querier's settings that affect results. It is part of the data versions, because a frontend in
    /// another process does not know these settings.
    semantics: u64,
    /// A fingerprint of the processes and their sources, taken together with the data versions before the evaluation.
    /// If it differs afterwards, the versions are not comparable and the result is not cached.
    continuity: AtomicU64,
}

impl Local<'_> {
    /// The time range of the samples on which the evaluations in `steps` depend.
    fn data(&self, steps: TimeRange) -> TimeRange {
        self.reach.data(steps).widened(self.evaluation.read_options.margin_ms())
    }

    /// Requests the current data versions from all processes, and adds each process's fingerprint to `continuity`.
    async fn gather(&self, steps: &[TimeRange], continuity: &mut u64) -> Versions {
        let Evaluation {
            querier, api_request, ..
        } = self.evaluation;
        let clock = &querier.env.clock;
        if clock.monotonic() < *querier.versions_retry_at.lock() {
            return Versions::Unavailable;
        }
        let ranges = steps.iter().map(|steps| self.data(*steps));
        let tenants = api_request.tenants.sources();
        let request = DataVersions {
            tenants: tenants.iter().map(ToString::to_string).collect(),
            ranges: ranges.map(|range| (range.min, range.max)).collect(),
        };
        let (mut distinct, mut is_foreign) = (vec![BTreeSet::new(); steps.len()], false);
        let mut absent = Vec::new();
        for report in querier
            .cluster
            .gather_for(Members::ReadBy(&tenants), &request, VERSIONS_TIMEOUT)
            .await
        {
            *continuity = continuity.wrapping_add(report.continuity());
            let versions = match report.outcome {
                Outcome::Reply(Some(versions)) if versions.len() == steps.len() => versions,
                Outcome::Foreign | Outcome::NotServed => {
                    is_foreign = true;
                    vec![xxh3_64(report.node.as_bytes()); steps.len()]
                }
                Outcome::TimedOut => {
                    *querier.versions_retry_at.lock() = clock.monotonic() + VERSIONS_BACKOFF;
                    return Versions::Unavailable;
                }
                Outcome::Failed(_) if report.is_direct => {
                    absent.push(report.node);
                    continue;
                }
                Outcome::Reply(_) | Outcome::Failed(_) => return Versions::Unavailable,
            };
            for (known, version) in distinct.iter_mut().zip(versions) {
                known.insert(version);
            }
        }
        // If a read is complete without the absent members, every acknowledged write has changed the version of a
        // member that responded.
        let hull = |a: TimeRange, b: TimeRange| TimeRange::new(a.min.min(b.min), a.max.max(b.max));
        let range = self
            .reach
            .data(steps.iter().copied().reduce(hull).unwrap_or(TimeRange::ALL));
        if !absent.is_empty() && !querier.cluster.is_complete_without(&absent, &tenants, range) {
            return Versions::Unavailable;
        }
        // All ring members compute the same sum, and can share a cache. Members that have a range only in the bucket
        // report the same version for it. Equal versions count once, so the sum does not change while one of these
        // members is absent.
        let sum = |known: BTreeSet<u64>| known.into_iter().fold(self.semantics, u64::wrapping_add);
        let versions = Vec::from_iter(
            distinct
                .into_iter()
                .map(|known| format!("{CONFIRMING}{:016x}", sum(known))),
        );
        match is_foreign {
            true => Versions::Foreign(versions),
            false => Versions::Exact(versions),
        }
    }
}

impl Backend for Local<'_> {
    type Response = Result<Evaluated, EvaluateError>;

    async fn versions(&self, steps: &[TimeRange]) -> Versions {
        if let Some((first, last)) = steps.first().zip(steps.last()) {
            let range = self.data(TimeRange::new(first.min, last.max));
            self.evaluation.querier.cluster.refresh_scopes(range).await;
        }
        let mut continuity = 0;
        let versions = self.gather(steps, &mut continuity).await;
        self.continuity.store(continuity, Ordering::Relaxed);
        versions
    }

    /// Evaluates, then requests the data versions again. A version never recurs within a process, so if it is
    /// unchanged, the data did not change during the evaluation.
    async fn evaluate_cells(
        &self,
        steps: Option<TimeRange>,
        cells: &[TimeRange],
        before: &[String],
    ) -> (Self::Response, Read) {
        let (response, mut continuity) = (self.evaluate(steps).await, 0);
        if !response
            .as_ref()
            .is_ok_and(|evaluated| evaluated.result.warnings.is_empty())
        {
            return (response, Read::new());
        }
        let mut read = self.gather(cells, &mut continuity).await.unchanged(before);
        read.retain(|_| continuity == self.continuity.load(Ordering::Relaxed));
        (response, read)
    }

    async fn evaluate(&self, steps: Option<TimeRange>) -> Self::Response {
        let times = steps.map_or(self.evaluation.query.times, |steps| Times::Range {
            start: steps.min,
            end: steps.max,
            step_ms: self.evaluation.step_ms,
        });
        self.evaluation.run(times).await
    }

    async fn cut(&self, response: Self::Response, cutter: Cutter) -> (Self::Response, Cut) {
        cut::into_cells(self.evaluation.querier, response, cutter).await
    }

    fn account(&self) -> Option<Arc<dyn Account>> {
        let Evaluation {
            querier, api_request, ..
        } = self.evaluation;
        Some(querier.evaluator.account(&api_request.tenant))
    }
}
