//! Evaluates one rule group, rule by rule, with the semantics of Prometheus.

mod memory;
mod stored;
mod arrival;
mod backlog;
mod restore;
mod rule;
mod lag;
mod catch_up;
mod retire;
#[cfg(test)]
mod tests;

pub use crate::alerts::Notification;
pub(crate) use lag::Progress;

use crate::{
    alerts::{Due, is_watchdog},
    backend::{self, Failure, Sink, Source, float},
    metadata::Features,
    outage::{Lags, Outage},
    reads::Reads,
    spec::{GroupSpec, RuleSpec},
    template::Expander,
};
use model::{
    admission::Gate,
    env::{Clock, Spawn},
    error::{ErrorKind, Warning, WarningKind},
    label::Labels,
    metadata::Metadata,
    quota::{Lease, Quota, offload},
    rules::{AlertState, GroupStatus},
    sample::STALE_NAN,
    tenant::Tenant,
    time::Timestamp,
};
use prometheus_client::metrics::gauge::Gauge;
use promql::value::VectorSample;
use rule::Rule;
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};
use stored::Written;
use tracing_mutex::parkinglot::{Mutex, RwLock};

/// Minimum time without an evaluation that counts as a gap, after which alert state is restored from storage. No other
/// ring member takes over a group in less time.
pub(crate) const GAP_MIN_MS: i64 = 5_000;

/// After an evaluation has taken this long, notifications use the actual time instead of the scheduled one.
const SLOW: Duration = Duration::from_secs(10);

/// Settings that apply to all groups.
#[derive(Debug, Clone)]
pub struct Options {
    /// The evaluation interval for groups that do not set one.
    pub interval: Duration,
    /// The query offset for groups that do not set one. It is zero by default, as in Prometheus.
    pub query_offset: Duration,
    /// The shortest time between two notifications for an unchanged alert.
    pub resend_delay: Duration,
    /// How far back to look in storage when restoring the state of alerts.
    pub outage_tolerance: Duration,
    /// The shortest time that a pending alert stays pending after an outage.
    pub grace_period: Duration,
    /// How far back missed evaluations of recording rules are repeated.
    pub catch_up: Duration,
    /// `$externalLabels` in templates.
    pub external_labels: Labels,
    /// `$externalURL` in templates.
    pub external_url: Arc<str>,
    /// What becomes of the metadata of recording rules.
    pub metadata: Features,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(60),
            query_offset: Duration::ZERO,
            resend_delay: Duration::from_secs(60),
            outage_tolerance: Duration::from_secs(3600),
            grace_period: Duration::from_secs(600),
            catch_up: Duration::from_secs(3600),
            external_labels: Labels::empty(),
            external_url: "".into(),
            metadata: Features::default(),
        }
    }
}

impl Options {
    /// The query offset of a group, in milliseconds.
    pub(crate) fn offset_ms(&self, group: &GroupSpec) -> i64 {
        group.query_offset_ms.unwrap_or(milliseconds(self.query_offset))
    }
}

/// Receives the alerts of a tenant that are due to be sent.
pub type Notify = Arc<dyn Fn(&Tenant, Vec<Notification>) + Send + Sync>;

/// The query source, output sink, notifier, clock and settings that all groups share.
pub struct Context {
    /// Evaluates the expressions.
    pub source: Arc<dyn Source>,
    /// Stores the results.
    pub sink: Arc<dyn Sink>,
    /// Sends the alerts.
    pub notify: Notify,
    /// The clock that measures how long evaluations take.
    pub clock: Arc<dyn Clock>,
    /// The settings.
    pub options: Options,
}

/// Resources and limits that a ruler shares among its groups, in addition to the [`Context`]. The default value imposes
/// no limits.
#[derive(Default)]
pub(crate) struct Services {
    /// The memory quota for alerts and rule output. A rule that exceeds it fails, and keeps its earlier alerts.
    pub(crate) quota: Option<Arc<Quota>>,
    pub(crate) expander: Option<Arc<Expander>>,
    pub(crate) spawn: Option<Arc<dyn Spawn>>,
    pub(crate) catch_up_slots: Option<Gate>,
    /// Labels that storage adds to output or removes from it.
    pub(crate) ignored_labels: Vec<String>,
    /// Unix time in seconds at which a watchdog alert last fired.
    pub(crate) watchdog_fired: Gauge,
    /// The longest evaluation interval, in milliseconds, among the loaded rules with a given key. The key is the
    /// tenant, the rule name, and whether it is an alerting rule.
    pub(crate) intervals: RwLock<HashMap<(Tenant, String, bool), i64>>,
    /// The tenant and name of each metric that is recorded by more than one loaded group.
    pub(crate) shared_names: RwLock<HashSet<(Tenant, String)>>,
    /// The loaded recording rules, by tenant and name.
    pub(crate) recorders: RwLock<HashMap<(Tenant, String), Recorders>>,
}

/// The rules that record one metric.
type Recorders = Vec<Arc<RuleSpec>>;

/// Counts of the rule evaluations in one run of a group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Rule evaluations, including repeats of missed ones.
    pub evaluations: u64,
    /// Rule evaluations that failed.
    pub failures: u64,
    /// Missed evaluations of recording rules that were given up.
    pub missed: u64,
}

/// A group and the state of its rules.
pub struct Group {
    inputs: Inputs,
    rules: Vec<Rule>,
    /// The series of removed rules, which get stale markers at the next evaluation.
    orphans: Vec<Labels>,
    /// Whether the group was created by `resume`, to continue an earlier process's output, and has not been evaluated
    /// yet.
    is_resuming: bool,
    /// The time of a resumed group's first evaluation. Reset to `None` once the search for evaluations missed before
    /// that time has ended.
    resumed: Arc<Mutex<Option<Timestamp>>>,
    /// Whether the rules' selectors have been extracted from their expressions.
    is_analysed: bool,
    /// The recorded input that is incomplete for the next evaluation.
    lags: Lags,
    /// The outage that the group is catching up on, if it is recent.
    outage: Option<Outage>,
    /// The scheduled time of the last evaluation, as opposed to when it actually ran.
    scheduled: Option<Timestamp>,
    last_evaluation: Option<Timestamp>,
    evaluation_time: Duration,
}

#[derive(Clone)]
struct Inputs {
    tenant: Tenant,
    spec: Arc<GroupSpec>,
    context: Arc<Context>,
    services: Arc<Services>,
}

/// Output whose series all have the same metadata.
struct Batch {
    samples: Vec<VectorSample>,
    metadata: Option<Metadata>,
}

impl Batch {
    fn new(samples: Vec<VectorSample>) -> Self {
        Self {
            samples,
            metadata: None,
        }
    }
}

/// The samples of a rule's query, and its warning if downsampled data may have made them wrong.
type Queried = (Vec<VectorSample>, Option<String>);

/// The first evaluation time of a group after `after`. Groups are spread over their interval, on whole seconds so that
/// `ALERTS_FOR_STATE` is exact.
pub(crate) fn next_time(id: u64, interval_ms: i64, after: Timestamp) -> Timestamp {
    let offset = (id % interval_ms as u64) as i64 / 1000 * 1000;
    after - (after - offset).rem_euclid(interval_ms) + interval_ms
}

fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

impl Group {
    /// Creates a group that starts from scratch, without restoring state from storage.
    pub fn new(tenant: Tenant, spec: Arc<GroupSpec>, context: Arc<Context>) -> Self {
        Self {
            rules: spec.rules.iter().cloned().map(Rule::new).collect(),
            inputs: Inputs {
                tenant,
                spec,
                context,
                services: Arc::default(),
            },
            orphans: Vec::new(),
            is_resuming: false,
            resumed: Arc::default(),
            is_analysed: false,
            lags: Lags::new(),
            outage: None,
            scheduled: None,
            last_evaluation: None,
            evaluation_time: Duration::ZERO,
        }
    }

    /// Creates a group that continues from the output and alert state that an earlier process or another node stored.
    pub fn resume(tenant: Tenant, spec: Arc<GroupSpec>, context: Arc<Context>) -> Self {
        let mut group = Self::new(tenant, spec, context);
        group.is_resuming = true;
        group.rules.iter_mut().for_each(|rule| rule.interrupt(false));
        group
    }

    pub(crate) fn served_by(mut self, services: Arc<Services>) -> Self {
        self.inputs.services = services;
        self
    }

    /// Records that the process was paused: another member may have evaluated the group meanwhile, and samples arrive
    /// late.
    pub(crate) fn continue_after_pause(&mut self) {
        self.rules.iter_mut().for_each(|rule| rule.interrupt(true));
    }

    /// The time between evaluations, in milliseconds.
    pub fn interval_ms(&self) -> i64 {
        self.inputs.interval_ms()
    }

    /// Whether the group has a query offset. One without does not wait for late samples.
    pub(crate) fn has_offset(&self) -> bool {
        self.inputs.context.options.offset_ms(&self.inputs.spec) > 0
    }

    /// Replaces the definition. A rule with the same name and labels as before keeps its state.
    pub fn redefine(&mut self, spec: Arc<GroupSpec>) {
        let mut old = std::mem::replace(&mut self.rules, spec.rules.iter().cloned().map(Rule::new).collect());
        for rule in &mut self.rules {
            let is_same = |a: &RuleSpec, b: &RuleSpec| {
                (&a.name, &a.labels, a.alerting.is_some()) == (&b.name, &b.labels, b.alerting.is_some())
            };
            match old.iter().position(|old| is_same(&old.spec, &rule.spec)) {
                Some(index) => rule.inherit(old.remove(index), spec.interval_ms == self.inputs.spec.interval_ms),
                None if self.is_resuming => rule.interrupt(false),
                None => {}
            }
        }
        self.orphans.extend(old.into_iter().flat_map(|rule| rule.previous));
        (self.inputs.spec, self.is_analysed) = (spec, false);
    }

    /// Evaluates every rule at `at`, then repeats missed evaluations of recording rules.
    pub async fn evaluate(&mut self, at: Timestamp) -> Counts {
        let mut counts = self.evaluate_present(at).await;
        if let Some(catch_up) = self.catch_up() {
            let repeated = catch_up.run(at).await;
            counts.evaluations += repeated.evaluations;
            counts.missed += repeated.missed;
        }
        counts
    }

    /// Evaluates every rule at `at`. Missed evaluations are not repeated here; that is left to [`Self::catch_up`].
    pub(crate) async fn evaluate_present(&mut self, at: Timestamp) -> Counts {
        let clock = self.inputs.context.clock.clone();
        let (begun, mut counts, mut timeouts) = (clock.monotonic(), Counts::default(), 0);
        (self.last_evaluation, self.scheduled) = (Some(clock.now()), Some(at));
        if std::mem::take(&mut self.is_resuming) {
            *self.resumed.lock() = Some(at);
        }
        self.analyse().await;
        let (inputs, mut outputs) = (&self.inputs, Outputs::default());
        let (mut ended, lags) = (HashSet::new(), std::mem::take(&mut self.lags));
        for rule in &mut self.rules {
            let started = clock.monotonic();
            rule.last_evaluation = Some(clock.now());
            let lagging = lag::worst(rule, &lags, inputs);
            let awaited = match &lagging {
                None => outputs.await_inputs(&rule.reads, inputs, at).await,
                Some(lagging) => {
                    rule.recall_firing(inputs).await;
                    Err(lag::failure(lagging))
                }
            };
            let mut outcome = match awaited {
                Ok(()) => rule.evaluate(inputs, at, &mut timeouts).await,
                Err(failure) => Err(failure),
            };
            match &mut outcome {
                Ok(written) => outputs.in_transit.extend(written.take()),
                Err(failure @ Failure::Temporary(_)) if rule.spec.alerting.is_none() => {
                    outputs.missing.push((rule.spec.clone(), failure.clone()))
                }
                _ => {}
            }
            rule.backlog.lock().refusal = lag::refusal(outcome.as_ref().err(), lagging.map(|(lag, _)| lag));
            let has_failed = outcome.is_err();
            if outcome.as_ref().err().is_none_or(|error| error.is(ErrorKind::Conflict)) {
                rule.report_lost(&ended, inputs);
            }
            ended.extend(std::mem::take(&mut rule.ended));
            rule.report(outcome.err(), at, inputs, &mut counts);
            rule.evaluation_time = clock.monotonic().saturating_sub(started);
            if is_watchdog(&rule.spec) {
                if has_failed {
                    continue;
                }
                if (rule.alerts.lock().active()).any(|alert| alert.state == AlertState::Firing) {
                    inputs.services.watchdog_fired.set(clock.now() / 1000);
                }
            }
            // Notify even after a failure, or Alertmanager would expire the alerts.
            let delay = Some(clock.monotonic().saturating_sub(begun)).filter(|delay| *delay > SLOW);
            let due = if rule.updated == Some(at) {
                Due::All
            } else {
                Due::Firing
            };
            rule::notify(
                inputs,
                &rule.spec,
                &rule.alerts,
                due,
                at + delay.map_or(0, milliseconds),
            );
        }
        self.mark_orphans(at).await;
        self.evaluation_time = clock.monotonic().saturating_sub(begun);
        counts
    }

    /// Returns the output of one of the group's recording rules at `at`, without storing it or changing any state.
    pub(crate) async fn record(&self, rule: &RuleSpec, at: Timestamp) -> Result<Queried, Failure> {
        let mut memory = memory::RuleMemory::new(self.inputs.lease());
        let (samples, warning) = self.inputs.query_rule(rule, at).await?;
        let (batches, _) = rule::named(&self.inputs, rule, samples, &mut memory)?;
        Ok((batches.into_iter().flat_map(|batch| batch.samples).collect(), warning))
    }

    /// Returns a future that periodically resends the firing alerts, except watchdogs, until it is dropped. This stops
    /// Alertmanager from expiring them during a slow evaluation, or while the group waits for its input.
    pub(crate) fn keep_alerts_alive(&self) -> impl Future<Output = ()> + Send + use<> {
        let (inputs, alerting) = (
            self.inputs.clone(),
            self.rules
                .iter()
                .filter(|rule| rule.spec.alerting.is_some() && !is_watchdog(&rule.spec)),
        );
        let rules: Vec<_> = alerting.map(|rule| (rule.spec.clone(), rule.alerts.clone())).collect();
        async move {
            loop {
                inputs.context.clock.sleep(SLOW).await;
                let now = inputs.context.clock.now();
                (rules.iter()).for_each(|(spec, alerts)| rule::notify(&inputs, spec, alerts, Due::Firing, now));
            }
        }
    }

    /// Resends the alerts that were firing when an earlier process last evaluated the group, and keeps them until the
    /// first evaluation. Rules for which that fails temporarily are tried again at the next call.
    pub(crate) async fn recall_firing(&mut self) {
        for rule in self.rules.iter_mut().filter(|rule| !is_watchdog(&rule.spec)) {
            rule.recall_firing(&self.inputs).await;
        }
    }

    /// Extracts the selectors from the rules' expressions, once per definition of the group. Parsing runs off the query
    /// threads, because regular expressions can take long to compile.
    async fn analyse(&mut self) {
        if self.is_analysed {
            return;
        }
        let spec = self.inputs.spec.clone();
        let work = move || Reads::of_each(&spec.rules);
        let all = match &self.inputs.services.spawn {
            Some(spawn) => offload(&**spawn, "rule-analysis", work).await.unwrap_or_default(),
            None => work(),
        };
        let names: HashSet<_> = all
            .iter()
            .flat_map(|reads| &reads.0)
            .map(|selector| selector.name.clone())
            .collect();
        for (rule, reads) in self.rules.iter_mut().zip(all) {
            rule.is_read = names.contains(&None) || names.contains(&Some(rule.spec.name.as_str().into()));
            rule.reads = Arc::new(reads);
        }
        self.is_analysed = true;
    }

    async fn mark_orphans(&mut self, at: Timestamp) {
        let mut orphans = std::mem::take(&mut self.orphans);
        orphans.retain(|labels| !self.rules.iter().any(|rule| rule.previous.contains(labels)));
        self.inputs.mark_stale(orphans, at).await;
    }

    /// The state for the rules API.
    pub fn status(&self) -> GroupStatus {
        let spec = &self.inputs.spec;
        GroupStatus {
            name: spec.name.clone(),
            file: spec.file.clone(),
            interval: Duration::from_millis(self.interval_ms() as u64),
            limit: spec.limit,
            partial_response: spec.partial_response,
            last_evaluation: self.last_evaluation,
            evaluation_time: self.evaluation_time,
            rules: self.rules.iter().map(Rule::status).collect(),
        }
    }
}

/// The output of earlier rules in one evaluation that queries cannot see yet.
#[derive(Default)]
struct Outputs {
    /// Output that was written to the sink but may not have reached storage yet.
    in_transit: Vec<Written>,
    /// Rules whose output is missing because of a temporary failure, each with that failure.
    missing: Vec<(Arc<RuleSpec>, Failure)>,
}

impl Outputs {
    /// Waits until all output of earlier rules that the selectors in `reads` may match is visible to queries. Fails if
    /// any of that output is missing.
    async fn await_inputs(&mut self, reads: &Reads, inputs: &Inputs, at: Timestamp) -> Result<(), Failure> {
        loop {
            if let Some((input, failure)) = self.missing.iter().find(|(input, _)| reads.includes(input)) {
                return Err(Failure::Temporary(format!(
                    "its input {} failed: {failure}",
                    input.name
                )));
            }
            if !self.in_transit.is_empty() && inputs.is_delivered() {
                self.in_transit.clear();
            }
            let Some(index) = self.in_transit.iter().rposition(|input| reads.includes(&input.rule)) else {
                return Ok(());
            };
            let input = self.in_transit.remove(index);
            if let Err(failure) = inputs.await_output(&input, at).await {
                // Writes are delivered in order, so the output queued after this one is stuck too. Mark it all as
                // missing.
                let stuck = [input].into_iter().chain(self.in_transit.drain(index..));
                self.missing.extend(stuck.map(|input| (input.rule, failure.clone())));
            }
        }
    }
}

impl Inputs {
    fn lease(&self) -> Option<Arc<Lease>> {
        self.services.quota.as_ref().map(|quota| quota.lease(&self.tenant))
    }

    /// Returns the longest interval, in milliseconds, among the tenant's loaded alerting (if `is_alert`) or recording
    /// rules called `name`.
    fn interval_of(&self, name: &str, is_alert: bool) -> Option<i64> {
        let key = (self.tenant.clone(), name.to_owned(), is_alert);
        self.services.intervals.read().get(&key).copied()
    }

    async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        model::env::within(&*self.context.clock, limit, work).await
    }

    fn interval_ms(&self) -> i64 {
        self.spec
            .interval_ms
            .unwrap_or(milliseconds(self.context.options.interval))
            .max(1)
    }

    /// Returns the timestamp that the evaluation at `at` uses for its queries and samples: `at` minus the query offset.
    fn data_time(&self, at: Timestamp) -> Timestamp {
        at - self.context.options.offset_ms(&self.spec)
    }

    /// Runs a rule's expression for the evaluation at `at`.
    async fn query_rule(&self, rule: &RuleSpec, at: Timestamp) -> Result<Queried, Failure> {
        let (source, at, partial) = (&self.context.source, self.data_time(at), self.spec.partial_response);
        let query = source.query_rule(&self.tenant, &rule.expr, at, partial, rule.alerting.is_none());
        let (value, warnings) = query.await?;
        let samples = backend::vector(value)?;
        // Nothing would tell a later quantile that the recorded buckets are incomplete.
        if let Some(cut) = (warnings.iter()).find(|warning| warning.kind == WarningKind::PartialHistogram)
            && !partial
            && rule.alerting.is_none()
            && samples.iter().any(|sample| sample.labels.get("le").is_some())
        {
            return Err(Failure::permanent(ErrorKind::Incomplete.because(cut.text.clone())));
        }
        let caveats = warnings.into_iter().filter(Warning::is_caveat);
        let caveats = Vec::from_iter(caveats.map(|caveat| caveat.text));
        Ok((samples, (!caveats.is_empty()).then(|| caveats.join("; "))))
    }

    async fn vector(&self, expr: &str, at: Timestamp) -> Result<Vec<VectorSample>, Failure> {
        backend::vector(
            self.context
                .source
                .query(&self.tenant, expr, at, self.spec.partial_response)
                .await?,
        )
    }

    async fn internal_vector(&self, expr: &str, at: Timestamp) -> Result<Vec<VectorSample>, Failure> {
        let value = (self.context.source).query_internal(&self.tenant, expr, at, self.spec.partial_response);
        backend::vector(value.await?)
    }

    /// Writes the batches. A permanent failure of one does not keep the others from being written.
    async fn write(&self, batches: &[Batch]) -> Result<(), Failure> {
        let mut outcome = Ok(());
        for Batch { samples, metadata } in batches.iter().filter(|batch| !batch.samples.is_empty()) {
            match self.context.sink.write(&self.tenant, samples, metadata.as_ref()).await {
                Err(failure @ Failure::Temporary(_)) => return Err(failure),
                written => outcome = outcome.and(written),
            }
        }
        outcome
    }

    async fn mark_stale(&self, series: Vec<Labels>, at: Timestamp) {
        let markers: Vec<_> = series
            .into_iter()
            .map(|labels| float(labels, self.data_time(at), STALE_NAN))
            .collect();
        // A failure is only logged. Writing a stale marker conflicts if another rule now writes the series, and a
        // series without a marker still ends after the lookback.
        if let Err(error) = self.write(&[Batch::new(markers)]).await {
            tracing::debug!(%error, "cannot write stale markers");
        }
    }

    fn check_limit(&self, count: usize, what: &str) -> Result<(), Failure> {
        match self.spec.limit {
            limit if limit > 0 && count > limit => Err(Failure::permanent(format!(
                "exceeded limit of {limit} with {count} {what}"
            ))),
            _ => Ok(()),
        }
    }
}
