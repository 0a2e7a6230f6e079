//! Evaluates one rule group, rule by rule, with the semantics of Prometheus.

mod memory;
mod recovery;
#[cfg(test)]
mod tests;

pub use crate::alerts::Notification;

use crate::{
    alerts::Alerts,
    backend::{self, Failure, Sink, Source, float},
    spec::{AlertingSpec, GroupSpec, Pairs, RuleSpec, labels_of},
    template::{Scope, Template, expression_link},
};
use memory::{RuleMemory, alert_bytes, series_bytes};
use model::{
    env::Clock,
    label::{Labels, METRIC_NAME},
    quota::Quota,
    rules::{Alert, AlertingStatus, GroupStatus, RuleStatus},
    sample::STALE_NAN,
    tenant::Tenant,
    time::Timestamp,
};
use promql::value::{Point, VectorSample};
use recovery::Restored;
use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

/// Settings that apply to all groups.
#[derive(Debug, Clone)]
pub struct Options {
    /// The interval of groups that state none.
    pub interval: Duration,
    /// The query offset of groups that state none.
    pub query_offset: Duration,
    /// The shortest time between two notifications for an unchanged alert.
    pub resend_delay: Duration,
    /// How far back the state of alerts is restored.
    pub outage_tolerance: Duration,
    /// The shortest time that a pending alert stays pending after an outage.
    pub grace_period: Duration,
    /// How far back missed evaluations of recording rules are repeated.
    pub catch_up: Duration,
    /// `$externalLabels` in templates.
    pub external_labels: Labels,
    /// `$externalURL` in templates.
    pub external_url: Arc<str>,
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
        }
    }
}

/// Receives the alerts of a tenant that are due to be sent.
pub type Notify = Arc<dyn Fn(&Tenant, Vec<Notification>) + Send + Sync>;

/// Everything that groups share.
pub struct Context {
    /// Evaluates the expressions.
    pub source: Arc<dyn Source>,
    /// Stores the results.
    pub sink: Arc<dyn Sink>,
    /// Sends the alerts.
    pub notify: Notify,
    /// Times the evaluations.
    pub clock: Arc<dyn Clock>,
    /// The settings.
    pub options: Options,
}

/// What one run of a group did.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Rule evaluations, including those that caught up.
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
    /// Remaining attempts to read state from storage; 0 once that is done.
    recoveries: u8,
    last_evaluation: Option<Timestamp>,
    evaluation_time: Duration,
}

struct Inputs {
    tenant: Tenant,
    spec: Arc<GroupSpec>,
    context: Arc<Context>,
    quota: Option<Arc<Quota>>,
}

struct Rule {
    spec: Arc<RuleSpec>,
    labels: Vec<(String, Template)>,
    annotations: Vec<(String, Template)>,
    alerts: Alerts,
    restored: Restored,
    memory: RuleMemory,
    /// The series of the last output.
    previous: HashSet<Labels>,
    /// The newest evaluation of a recording rule that need not be repeated.
    done: Option<Timestamp>,
    last_error: Option<Failure>,
    last_evaluation: Option<Timestamp>,
    evaluation_time: Duration,
}

fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

impl Group {
    /// A group without any history.
    pub fn new(tenant: Tenant, spec: Arc<GroupSpec>, context: Arc<Context>) -> Self {
        Self {
            rules: spec.rules.iter().cloned().map(Rule::new).collect(),
            inputs: Inputs {
                tenant,
                spec,
                context,
                quota: None,
            },
            orphans: Vec::new(),
            recoveries: 0,
            last_evaluation: None,
            evaluation_time: Duration::ZERO,
        }
    }

    /// A group that continues from what an earlier process or another node stored.
    pub fn resume(tenant: Tenant, spec: Arc<GroupSpec>, context: Arc<Context>) -> Self {
        Self {
            recoveries: recovery::ATTEMPTS,
            ..Self::new(tenant, spec, context)
        }
    }

    /// Charges alerts and outputs to `quota`. A rule that does not fit fails, and keeps its earlier alerts.
    pub(crate) fn within(mut self, quota: Arc<Quota>) -> Self {
        self.inputs.quota = Some(quota);
        self
    }

    /// The time between evaluations, in milliseconds.
    pub fn interval_ms(&self) -> i64 {
        self.inputs.interval_ms()
    }

    /// Replaces the definition. A rule with the same name and labels as before keeps its state.
    pub fn redefine(&mut self, spec: Arc<GroupSpec>) {
        let mut old = std::mem::replace(&mut self.rules, spec.rules.iter().cloned().map(Rule::new).collect());
        for rule in &mut self.rules {
            let key = |spec: &RuleSpec| (spec.name.clone(), spec.labels.clone(), spec.alerting.is_some());
            if let Some(index) = old.iter().position(|old| key(&old.spec) == key(&rule.spec)) {
                let old = old.remove(index);
                (rule.alerts, rule.restored, rule.previous) = (old.alerts, old.restored, old.previous);
                rule.memory = old.memory;
                rule.done = old.done.filter(|_| spec.interval_ms == self.inputs.spec.interval_ms);
            }
        }
        self.orphans.extend(old.into_iter().flat_map(|rule| rule.previous));
        self.inputs.spec = spec;
    }

    /// Marks all series of the group as stale, since it was removed.
    pub async fn retire(mut self, at: Timestamp) {
        self.orphans.extend(self.rules.drain(..).flat_map(|rule| rule.previous));
        self.mark_orphans(at).await;
    }

    /// Repeats missed evaluations of recording rules, then evaluates every rule at `at`.
    pub async fn evaluate(&mut self, at: Timestamp) -> Counts {
        let clock = self.inputs.context.clock.clone();
        let (begun, mut counts) = (clock.monotonic(), Counts::default());
        self.last_evaluation = Some(clock.now());
        let recovered = self.recover(at).await;
        if recovered.is_ok() {
            self.catch_up(at, &mut counts).await;
        }
        // Recording rules whose output is missing for a temporary reason.
        let mut behind: Vec<(Arc<RuleSpec>, Failure)> = Vec::new();
        for rule in &mut self.rules {
            let started = clock.monotonic();
            rule.last_evaluation = Some(clock.now());
            let input = behind.iter().find(|(input, _)| rule.spec.reads(input));
            let outcome = match (&recovered, input, &rule.last_error) {
                (Err(failure), ..) => Err(failure.clone()),
                (_, Some((input, failure)), _) => Err(Failure::Temporary(format!(
                    "its input {} failed: {failure}",
                    input.name
                ))),
                (_, _, Some(failure @ Failure::Temporary(_))) if rule.is_behind(at, &self.inputs) => {
                    Err(failure.clone())
                }
                _ => rule.evaluate(&self.inputs, at).await,
            };
            if let (Err(failure @ Failure::Temporary(_)), None) = (&outcome, &rule.spec.alerting) {
                rule.done.get_or_insert(at - self.inputs.interval_ms());
                behind.push((rule.spec.clone(), failure.clone()));
            }
            rule.report(outcome, &self.inputs, &mut counts);
            rule.evaluation_time = clock.monotonic().saturating_sub(started);
            // Also after a failure: Alertmanager would otherwise expire the alerts.
            rule.notify(&self.inputs, at);
        }
        self.mark_orphans(at).await;
        self.evaluation_time = clock.monotonic().saturating_sub(begun);
        counts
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

impl Inputs {
    fn interval_ms(&self) -> i64 {
        self.spec
            .interval_ms
            .unwrap_or(milliseconds(self.context.options.interval))
            .max(1)
    }

    /// The time of the queries and samples of the evaluation at `at`.
    fn data_time(&self, at: Timestamp) -> Timestamp {
        at - self
            .spec
            .query_offset_ms
            .unwrap_or(milliseconds(self.context.options.query_offset))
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

    async fn write(&self, samples: &[VectorSample]) -> Result<(), Failure> {
        match samples.is_empty() {
            true => Ok(()),
            false => self.context.sink.write(&self.tenant, samples).await,
        }
    }

    async fn mark_stale(&self, series: Vec<Labels>, at: Timestamp) {
        let markers: Vec<_> = series
            .into_iter()
            .map(|labels| float(labels, self.data_time(at), STALE_NAN))
            .collect();
        // A marker conflicts if another rule now writes the series. Without one, a series ends after the lookback.
        if let Err(error) = self.write(&markers).await {
            tracing::debug!(%error, "cannot write stale markers");
        }
    }

    fn check_limit(&self, count: usize, what: &str) -> Result<(), Failure> {
        match self.spec.limit {
            limit if limit > 0 && count > limit => Err(Failure::Permanent(format!(
                "exceeded limit of {limit} with {count} {what}"
            ))),
            _ => Ok(()),
        }
    }
}

impl Rule {
    fn new(spec: Arc<RuleSpec>) -> Self {
        let parse = |pairs: &Pairs| {
            let template = |text: &String| Template::parse(text).expect("templates were validated with the file");
            pairs
                .iter()
                .map(|(name, text)| (name.clone(), template(text)))
                .collect()
        };
        let templates = spec
            .alerting
            .as_ref()
            .map(|alerting| (parse(&spec.labels), parse(&alerting.annotations)));
        let (labels, annotations) = templates.unwrap_or_default();
        Self {
            spec,
            labels,
            annotations,
            alerts: Alerts::default(),
            restored: Restored::default(),
            memory: RuleMemory::default(),
            previous: HashSet::new(),
            done: None,
            last_error: None,
            last_evaluation: None,
            evaluation_time: Duration::ZERO,
        }
    }

    fn is_behind(&self, at: Timestamp, inputs: &Inputs) -> bool {
        self.done.is_some_and(|done| done + inputs.interval_ms() < at)
    }

    async fn evaluate(&mut self, inputs: &Inputs, at: Timestamp) -> Result<(), Failure> {
        if self.memory.lease.is_none() {
            self.memory.lease = inputs.quota.as_ref().map(|quota| quota.lease(&inputs.tenant));
        }
        let outcome = self.evaluate_and_write(inputs, at).await;
        let alerts = self
            .alerts
            .all()
            .map(|alert| alert_bytes(&alert.labels, &alert.annotations));
        self.memory
            .settle(alerts.chain(self.previous.iter().map(series_bytes)).sum());
        if self.spec.alerting.is_none() && !matches!(outcome, Err(Failure::Temporary(_))) {
            self.done = Some(at);
        }
        outcome
    }

    async fn evaluate_and_write(&mut self, inputs: &Inputs, at: Timestamp) -> Result<(), Failure> {
        let spec = self.spec.clone();
        let mut samples = inputs.vector(&spec.expr, inputs.data_time(at)).await?;
        // The result, and the output with the rule's labels.
        let added = spec.name.len()
            + spec
                .labels
                .iter()
                .map(|(name, value)| name.len() + value.len())
                .sum::<usize>();
        (self.memory).grow(
            samples
                .iter()
                .map(|sample| 2 * series_bytes(&sample.labels) + added)
                .sum(),
        )?;
        match &spec.alerting {
            Some(alerting) => samples = self.alert(inputs, alerting, &samples, at).await?,
            None => {
                for sample in &mut samples {
                    let named = sample.labels.with(METRIC_NAME, &spec.name);
                    sample.labels = spec
                        .labels
                        .iter()
                        .fold(named, |labels, (name, value)| labels.with(name, value));
                }
                inputs.check_limit(samples.len(), "series")?;
            }
        }
        let current: HashSet<Labels> = samples.iter().map(|sample| sample.labels.clone()).collect();
        if current.len() < samples.len() {
            return Err(Failure::Permanent(
                "vector contains metrics with the same labelset after applying rule labels".to_owned(),
            ));
        }
        let written = inputs.write(&samples).await;
        if !matches!(written, Err(Failure::Temporary(_))) {
            inputs
                .mark_stale(self.previous.difference(&current).cloned().collect(), at)
                .await;
            self.previous = current;
        }
        written
    }

    /// Updates the alerts, and returns their series.
    async fn alert(
        &mut self,
        inputs: &Inputs,
        spec: &AlertingSpec,
        samples: &[VectorSample],
        at: Timestamp,
    ) -> Result<Vec<VectorSample>, Failure> {
        let options = &inputs.context.options;
        let mut scope = Scope::new(at, options.external_labels.clone(), options.external_url.clone());
        let query = |expr: String| async move { inputs.vector(&expr, at).await };
        let mut found = BTreeMap::new();
        for sample in samples {
            let (mut labels, mut annotations) = (sample.labels.without(|name| name == METRIC_NAME), Labels::empty());
            for (name, template) in &self.labels {
                labels = labels.with(name, &template.expand(sample, &mut scope, query).await);
            }
            for (name, template) in &self.annotations {
                annotations = annotations.with(name, &template.expand(sample, &mut scope, query).await);
            }
            let labels = labels.with("alertname", &self.spec.name);
            // With its series `ALERTS` and `ALERTS_FOR_STATE`.
            self.memory
                .grow(alert_bytes(&labels, &annotations) + 2 * series_bytes(&labels))?;
            let alert = Alert {
                active_at: self.restored.active_at(&labels, spec, inputs, at),
                labels: labels.clone(),
                annotations,
                value: if let Point::Float(value) = sample.value {
                    value
                } else {
                    0.0
                },
                ..Alert::default()
            };
            if found.insert(labels, alert).is_some() {
                return Err(Failure::Permanent(
                    "vector contains metrics with the same labelset after applying alert labels".to_owned(),
                ));
            }
        }
        self.restored.expire(spec, at);
        self.alerts.update(spec, found, at);
        let count = self.alerts.active().count();
        inputs
            .check_limit(count, "alerts")
            .inspect_err(|_| self.alerts = Alerts::default())?;
        Ok(self.alerts.samples(inputs.data_time(at)))
    }

    fn notify(&mut self, inputs: &Inputs, at: Timestamp) {
        let resend_ms = milliseconds(inputs.context.options.resend_delay);
        let due = self.alerts.due(at, resend_ms, inputs.interval_ms(), || {
            expression_link(&self.spec.formatted, 1)
        });
        if !due.is_empty() {
            (inputs.context.notify)(&inputs.tenant, due);
        }
    }

    /// Records an outcome. A failure is logged when it first occurs.
    fn report(&mut self, outcome: Result<(), Failure>, inputs: &Inputs, counts: &mut Counts) {
        counts.evaluations += 1;
        counts.failures += u64::from(outcome.is_err());
        if let (Err(error), None) = (&outcome, &self.last_error) {
            let (tenant, file, group, rule) = (&inputs.tenant, &inputs.spec.file, &inputs.spec.name, &self.spec.name);
            tracing::warn!(%tenant, ?file, ?group, ?rule, ?error, "rule evaluation failed");
        }
        self.last_error = outcome.err();
    }

    fn status(&self) -> RuleStatus {
        RuleStatus {
            name: self.spec.name.clone(),
            query: self.spec.formatted.clone(),
            labels: labels_of(&self.spec.labels),
            last_error: self.last_error.as_ref().map(ToString::to_string),
            last_evaluation: self.last_evaluation,
            evaluation_time: self.evaluation_time,
            alerting: self.spec.alerting.as_ref().map(|spec| AlertingStatus {
                hold: Duration::from_millis(spec.hold_ms as u64),
                keep_firing_for: Duration::from_millis(spec.keep_firing_ms as u64),
                annotations: labels_of(&spec.annotations),
                alerts: self.alerts.active().cloned().collect(),
            }),
        }
    }
}
