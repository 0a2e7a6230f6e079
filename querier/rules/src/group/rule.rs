//! Evaluates one rule, and keeps its state between evaluations.

use super::{
    Batch, Counts, GAP_MIN_MS, Inputs,
    backlog::Backlog,
    memory::{RuleMemory, alert_bytes, series_bytes},
    milliseconds,
    restore::{Evaluation, Found, Restoration, last_firing},
    stored::Written,
};
use crate::{
    alerts::{Alerts, Due},
    backend::Failure,
    reads::Reads,
    spec::{RuleSpec, labels_of},
    template::{Expansion, Setting, Templates},
};
use model::{
    label::{Labels, METRIC_NAME},
    metadata::{Metadata, MetricType, TYPE_LABEL, UNIT_LABEL},
    rules::{Alert, AlertingStatus, RuleStatus},
    time::Timestamp,
};
use promql::value::{Point, VectorSample};
use std::{
    collections::HashSet,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

const RECALL_TIME: Duration = Duration::from_secs(2);

pub(super) struct Rule {
    pub(super) spec: Arc<RuleSpec>,
    pub(super) reads: Arc<Reads>,
    is_template_failing: Arc<AtomicBool>,
    pub(super) alerts: Arc<Mutex<Alerts>>,
    /// The time of the last evaluation that updated `alerts`.
    pub(super) updated: Option<Timestamp>,
    restoration: Option<Restoration>,
    memory: RuleMemory,
    /// The series that the last evaluation wrote. Those missing from the next output get stale markers.
    pub(super) previous: HashSet<Labels>,
    /// The series that the evaluation in progress has marked stale, until the group takes them.
    pub(super) ended: Vec<Labels>,
    /// Whether `previous` may be incomplete, because another process may have evaluated the rule in the meantime.
    is_previous_unknown: bool,
    /// Whether any rule of the group may read this rule's output.
    pub(super) is_read: bool,
    pub(super) backlog: Arc<Mutex<Backlog>>,
    last_error: Option<Failure>,
    /// Why the result of the last query may be wrong.
    warning: Option<String>,
    pub(super) last_evaluation: Option<Timestamp>,
    pub(super) evaluation_time: Duration,
}

/// A rule's output samples, and the set of their label sets.
type Output = (Vec<Batch>, HashSet<Labels>);

fn output(batches: Vec<Batch>) -> Result<Output, Failure> {
    let samples = || batches.iter().flat_map(|batch| &batch.samples);
    let series: HashSet<Labels> = samples().map(|sample| sample.labels.clone()).collect();
    match series.len() < samples().count() {
        true => Err(Failure::permanent(
            "vector contains metrics with the same labelset after applying rule labels".to_owned(),
        )),
        false => Ok((batches, series)),
    }
}

/// Charges `memory` for the query result `samples`, and for the copy of it that gets the rule's name and labels.
fn charge(samples: &[VectorSample], spec: &RuleSpec, memory: &mut RuleMemory) -> Result<(), Failure> {
    let labels = spec.labels.iter().map(|(name, value)| name.len() + value.len());
    let added = spec.name.len() + spec.description.declared.unit.len() + labels.sum::<usize>();
    memory.grow(
        samples
            .iter()
            .map(|sample| 2 * series_bytes(&sample.labels) + added)
            .sum(),
    )
}

/// Evaluates a recording rule at `at` and returns its output, without writing it.
pub(super) async fn record(
    inputs: &Inputs,
    spec: &RuleSpec,
    at: Timestamp,
    memory: &mut RuleMemory,
) -> Result<Output, Failure> {
    named(inputs, spec, inputs.query_rule(spec, at).await?.0, memory)
}

/// Turns the result of a recording rule's query into its output.
pub(super) fn named(
    inputs: &Inputs,
    spec: &RuleSpec,
    samples: Vec<VectorSample>,
    memory: &mut RuleMemory,
) -> Result<Output, Failure> {
    charge(&samples, spec, memory)?;
    inputs.check_limit(samples.len(), "series")?;
    let (features, mut batches) = (inputs.context.options.metadata, Vec::<Batch>::new());
    for sample in samples {
        let (kind, unit) = spec.description.type_and_unit(&sample, features);
        let typed = match kind {
            _ if !features.is_labelled => [(TYPE_LABEL, ""), (UNIT_LABEL, "")],
            MetricType::Unknown => [(TYPE_LABEL, ""), (UNIT_LABEL, unit)],
            kind => [(TYPE_LABEL, kind.as_str()), (UNIT_LABEL, unit)],
        };
        let changed = (typed.into_iter()).filter(|(name, value)| sample.labels.get(name).unwrap_or_default() != *value);
        let own = spec.labels.iter().map(|(name, value)| (&**name, &**value));
        let named = sample.labels.with(METRIC_NAME, &spec.name);
        let labels = (own.chain(changed)).fold(named, |labels, (name, value)| labels.with(name, value));
        let is_alike = |batch: &Batch| (batch.metadata.iter()).all(|other| other.kind == kind && other.unit == unit);
        let index = batches.iter().position(is_alike).unwrap_or_else(|| {
            let metadata = Metadata {
                kind,
                unit: unit.to_owned(),
                ..spec.description.declared.clone()
            };
            batches.push(Batch {
                samples: Vec::new(),
                metadata: Some(metadata).filter(|metadata| features.is_written && *metadata != Metadata::default()),
            });
            batches.len() - 1
        });
        batches[index].samples.push(VectorSample { labels, ..sample });
    }
    output(batches)
}

/// Sends the alerts of a rule that are due at `at`.
pub(super) fn notify(inputs: &Inputs, spec: &RuleSpec, alerts: &Mutex<Alerts>, due: Due, at: Timestamp) {
    let resend_ms = milliseconds(inputs.context.options.resend_delay);
    let due = (alerts.lock()).due(due, at, resend_ms, inputs.interval_ms(), &spec.formatted);
    if !due.is_empty() {
        (inputs.context.notify)(&inputs.tenant, due);
    }
}

impl Rule {
    pub(super) fn new(spec: Arc<RuleSpec>) -> Self {
        Self {
            reads: Arc::default(),
            is_template_failing: Arc::default(),
            spec,
            alerts: Arc::default(),
            updated: None,
            restoration: None,
            memory: RuleMemory::default(),
            previous: HashSet::new(),
            ended: Vec::new(),
            is_previous_unknown: false,
            is_read: false,
            backlog: Arc::default(),
            last_error: None,
            warning: None,
            last_evaluation: None,
            evaluation_time: Duration::ZERO,
        }
    }

    /// Takes over the state of the rule that this one replaces.
    pub(super) fn inherit(&mut self, old: Self, has_same_interval: bool) {
        (self.alerts, self.updated, self.restoration) = (old.alerts, old.updated, old.restoration);
        (self.previous, self.is_previous_unknown, self.memory) = (old.previous, old.is_previous_unknown, old.memory);
        if has_same_interval {
            self.backlog = old.backlog;
        }
    }

    /// Records that another process may evaluate the rule before this process does again, so the rule's state must be
    /// read back from storage.
    pub(super) fn interrupt(&mut self, is_pause: bool) {
        match self.spec.alerting {
            Some(_) => {
                self.alerts.lock().withdraw_resolved();
                Restoration::begin(&mut self.restoration, self.updated, is_pause)
            }
            None => self.is_previous_unknown = true,
        }
    }

    /// Adds the series of the last stored evaluation to `previous`, so that series that have since ended get stale
    /// markers. Otherwise, later rules in the group would keep reading those series until the missed evaluations are
    /// repeated.
    async fn recall_previous(&mut self, inputs: &Inputs, at: Timestamp, timeouts: &mut u32) {
        let (spec, memory, now) = (&self.spec, &mut self.memory, inputs.data_time(at));
        let recall = async {
            let newest = format!("max(timestamp({}))", inputs.selector(&spec.name, spec));
            let age = now - (inputs.number(&newest, now - 1).await.ok()?? * 1000.0).round() as i64;
            Some(record(inputs, spec, at - age, memory).await.ok()?.1)
        };
        match inputs.within(RECALL_TIME, recall).await {
            Some(series) => self.previous.extend(series.unwrap_or_default()),
            None => *timeouts += 1,
        }
    }

    /// Rebuilds and sends the alerts that were firing at the last stored evaluation, if this process has not evaluated
    /// the rule yet. Their annotations are not stored, so the expression is evaluated again for that time.
    pub(super) async fn recall_firing(&mut self, inputs: &Inputs) {
        let (rule, at) = (self.spec.clone(), inputs.context.clock.now());
        let is_unknown = self.updated.is_none() && self.restoration.as_ref().is_some_and(|it| !it.is_recalled);
        let Some(spec) = rule.alerting.as_ref().filter(|_| is_unknown) else {
            return;
        };
        self.lease_memory(inputs);
        let evaluation = Evaluation {
            inputs,
            rule: &rule,
            spec,
            at,
        };
        let outcome = self.rebuild_firing(evaluation).await;
        self.settle_memory();
        if let Some(restoration) = &mut self.restoration {
            restoration.is_recalled = !matches!(outcome, Err(Failure::Temporary(_)));
        }
        notify(inputs, &rule, &self.alerts, Due::Firing, inputs.context.clock.now());
    }

    async fn rebuild_firing(&mut self, evaluation: Evaluation<'_>) -> Result<(), Failure> {
        let Evaluation { inputs, rule, spec, .. } = evaluation;
        let Some((stored, last)) = last_firing(evaluation).await? else {
            return Ok(());
        };
        let (samples, _) = inputs.query_rule(rule, last).await?;
        charge(&samples, rule, &mut self.memory)?;
        let found = self.expand(inputs, &samples, last).await?.into_iter();
        let firing = found.filter_map(|(labels, (alert, _))| {
            let active_at = (stored.get(&labels, inputs)).filter(|since| last - since >= spec.hold_ms)?;
            Some((labels, Alert { active_at, ..alert }))
        });
        let mut alerts = self.alerts.lock();
        alerts.update(spec, firing.collect(), last);
        (self.previous).extend(alerts.samples(last).into_iter().map(|sample| sample.labels));
        Ok(())
    }

    /// Evaluates the rule and writes its output. Returns what was written, or `None` if the sink has already delivered
    /// it to storage. `timeouts` counts the group's reads of stored alert state that timed out.
    pub(super) async fn evaluate(
        &mut self,
        inputs: &Inputs,
        at: Timestamp,
        timeouts: &mut u32,
    ) -> Result<Option<Written>, Failure> {
        self.lease_memory(inputs);
        let outcome = self.evaluate_and_write(inputs, at, timeouts).await;
        self.settle_memory();
        outcome
    }

    fn lease_memory(&mut self, inputs: &Inputs) {
        if self.memory.lease.is_none() {
            self.memory.lease = inputs.lease();
        }
    }

    /// Reduces the charge to the memory that the rule keeps between evaluations.
    fn settle_memory(&mut self) {
        let alerts: usize = (self.alerts.lock().all())
            .map(|alert| alert_bytes(&alert.labels, &alert.annotations))
            .sum();
        let series: usize = self.previous.iter().map(series_bytes).sum();
        (self.memory).settle(alerts + series + self.restoration.as_ref().map_or(0, Restoration::bytes));
    }

    /// Forgets the output that a purge has erased. Its stale markers and lingering alerts would store the labels again.
    fn forget_purged(&mut self, inputs: &Inputs, at: Timestamp) {
        let written = inputs.data_time(at) - inputs.interval_ms();
        for selector in inputs.context.sink.purges(&inputs.tenant, written) {
            let is_purged = |labels: &Labels| {
                (selector.iter()).all(|matcher| matcher.matches(labels.get(&matcher.name).unwrap_or_default()))
            };
            self.previous.retain(|labels| !is_purged(labels));
            self.alerts.lock().release(is_purged);
        }
    }

    async fn evaluate_and_write(
        &mut self,
        inputs: &Inputs,
        at: Timestamp,
        timeouts: &mut u32,
    ) -> Result<Option<Written>, Failure> {
        let rule = self.spec.clone();
        let queried = inputs.query_rule(&rule, at).await;
        self.forget_purged(inputs, at);
        let (samples, warning) = queried?;
        if let Some(warning) = warning.as_ref().filter(|_| warning != self.warning) {
            let (tenant, file, group, rule) = (&inputs.tenant, &inputs.spec.file, &inputs.spec.name, &rule.name);
            tracing::warn!(%tenant, ?file, ?group, ?rule, ?warning, "rule result may be wrong");
        }
        self.warning = warning;
        let (batches, current) = match &rule.alerting {
            Some(spec) => {
                let evaluation = Evaluation {
                    inputs,
                    rule: &rule,
                    spec,
                    at,
                };
                output(vec![Batch::new(self.alert(evaluation, samples, timeouts).await?)])?
            }
            None => named(inputs, &rule, samples, &mut self.memory)?,
        };
        if std::mem::take(&mut self.is_previous_unknown) && self.is_read && *timeouts == 0 {
            self.recall_previous(inputs, at, timeouts).await;
        }
        let outcome = inputs.write(&batches).await;
        if let Err(failure @ Failure::Temporary(_)) = outcome {
            return Err(failure);
        }
        let ended: Vec<_> = self.previous.difference(&current).cloned().collect();
        inputs.mark_stale(ended.clone(), at).await;
        (self.previous, self.ended) = (current, ended.clone());
        let is_in_transit = !(self.previous.is_empty() && ended.is_empty() || inputs.is_delivered());
        let written = is_in_transit.then(|| Written {
            series: self.previous.iter().cloned().collect(),
            rule,
            ended,
        });
        outcome.map(|()| written)
    }

    /// Updates the alerts from the query's `samples`. Returns their `ALERTS` and `ALERTS_FOR_STATE` samples.
    async fn alert(
        &mut self,
        evaluation: Evaluation<'_>,
        samples: Vec<VectorSample>,
        timeouts: &mut u32,
    ) -> Result<Vec<VectorSample>, Failure> {
        let Evaluation { inputs, rule, spec, at } = evaluation;
        charge(&samples, rule, &mut self.memory)?;
        let mut found = self.expand(inputs, &samples, at).await?;
        if let Some(restoration) = &mut self.restoration {
            (restoration.apply(evaluation, (&self.alerts, &mut found), &mut self.memory, timeouts)).await;
            self.previous.extend(restoration.inherited.drain(..));
        }
        let mut alerts = self.alerts.lock();
        alerts.update(
            spec,
            found.into_iter().map(|(labels, (alert, _))| (labels, alert)).collect(),
            at,
        );
        self.updated = Some(at);
        (self.restoration).take_if(|restoration| restoration.is_finished(evaluation, &alerts));
        let count = alerts.active().count();
        (inputs.check_limit(count, "alerts")).inspect_err(|_| alerts.clear())?;
        Ok(alerts.samples(inputs.data_time(at)))
    }

    /// Builds an alert for each sample, expanding the templates in the rule's labels and annotations.
    async fn expand(&mut self, inputs: &Inputs, samples: &[VectorSample], at: Timestamp) -> Result<Found, Failure> {
        let (options, mut found) = (&inputs.context.options, Found::new());
        let (rule, is_failing) = (&self.spec, self.is_template_failing.clone());
        let Some(alerting) = rule.alerting.as_ref().filter(|_| !samples.is_empty()) else {
            return Ok(found);
        };
        let templates = Templates::new(&rule.name, &rule.labels, &alerting.annotations, is_failing);
        let setting = Setting {
            expander: inputs.services.expander.as_deref(),
            tenant: &inputs.tenant,
            file: &inputs.spec.file,
            group: &inputs.spec.name,
            at,
            external_labels: &options.external_labels,
            external_url: &options.external_url,
        };
        let mut expansion = Expansion::new(templates, samples, setting);
        let query = |expr: String| async move { inputs.vector(&expr, at).await };
        for sample in samples {
            let (labels, annotations) = expansion.next(query).await?;
            let labels = labels.with("alertname", &self.spec.name);
            // Charge the alert and its two series, `ALERTS` and `ALERTS_FOR_STATE`.
            (self.memory).grow(alert_bytes(&labels, &annotations) + 2 * series_bytes(&labels))?;
            let alert = Alert {
                active_at: at,
                labels: labels.clone(),
                annotations,
                value: match sample.value {
                    Point::Float(value) => value,
                    Point::Histogram(_) => 0.0,
                },
                ..Alert::default()
            };
            if found.insert(labels, (alert, sample.labels.clone())).is_some() {
                return Err(Failure::permanent(
                    "vector contains metrics with the same labelset after applying alert labels".to_owned(),
                ));
            }
        }
        Ok(found)
    }

    /// Logs the samples of this rule that storage rejects because an earlier rule marked their series stale at the same
    /// timestamp. `ended` holds the series that were marked.
    pub(super) fn report_lost(&self, ended: &HashSet<Labels>, inputs: &Inputs) {
        let mut lost = self.previous.intersection(ended);
        if let Some(series) = lost.next() {
            let (tenant, file, group, rule) = (&inputs.tenant, &inputs.spec.file, &inputs.spec.name, &self.spec.name);
            tracing::warn!(
                %tenant, ?file, ?group, ?rule, count = 1 + lost.count(), series = ?series.to_string(),
                "rule samples dropped: an earlier rule of the same name marked their series stale at the same \
                 timestamp; join the rules with `or`, or give them different labels"
            );
        }
    }

    /// Records the outcome of the evaluation at `at`. A failure is logged when it first occurs.
    pub(super) fn report(&mut self, error: Option<Failure>, at: Timestamp, inputs: &Inputs, counts: &mut Counts) {
        counts.evaluations += 1;
        counts.failures += u64::from(error.is_some());
        let is_temporary = matches!(error, Some(Failure::Temporary(_)));
        if self.spec.alerting.is_none() {
            counts.missed += self.backlog.lock().note(at, is_temporary, inputs);
        } else if is_temporary
            && self
                .updated
                .is_some_and(|updated| updated < at && at + inputs.interval_ms() - updated > GAP_MIN_MS)
        {
            self.interrupt(false);
        }
        if let (Some(error), None) = (&error, &self.last_error) {
            let (tenant, file, group, rule) = (&inputs.tenant, &inputs.spec.file, &inputs.spec.name, &self.spec.name);
            tracing::warn!(%tenant, ?file, ?group, ?rule, error = error.to_string(), "rule evaluation failed");
        }
        self.last_error = error;
    }

    pub(super) fn status(&self) -> RuleStatus {
        RuleStatus {
            name: self.spec.name.clone(),
            query: self.spec.formatted.clone(),
            labels: labels_of(&self.spec.labels),
            failure: self.last_error.as_ref().map(ToString::to_string),
            caveat: self.warning.clone().filter(|_| self.last_error.is_none()),
            last_evaluation: self.last_evaluation,
            evaluation_time: self.evaluation_time,
            alerting: self.spec.alerting.as_ref().map(|spec| AlertingStatus {
                hold: Duration::from_millis(spec.hold_ms as u64),
                keep_firing_for: Duration::from_millis(spec.keep_firing_ms as u64),
                annotations: labels_of(&spec.annotations),
                alerts: self.alerts.lock().active().cloned().collect(),
            }),
        }
    }
}
