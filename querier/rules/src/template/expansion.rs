//! Schedules the time slices of a [`Worker`] fairly between tenants, runs its queries and reports its failures.

use super::{
    Templates,
    functions::Environment,
    is_literal,
    worker::{Pause, Worker},
};
use crate::backend::Failure;
use model::{
    admission::{Bounds, Gate},
    env::Env,
    label::Labels,
    quota::{self, Hold, Lease, Quota, Refusal},
    tenant::Tenant,
    time::Timestamp,
};
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use promql::value::{Point, VectorSample};
use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

/// Maximum number of threads that expand templates at once. Each tenant uses at most one.
const THREADS: usize = 4;

/// Maximum number of samples handed to a worker at a time.
const BATCH: usize = 256;

/// Limit on the total time of the queries that a rule's label templates run in one evaluation. Its annotation templates
/// have a separate limit of the same length.
const QUERY_TIME_MAX: Duration = Duration::from_secs(30);

/// Estimated memory of one sample in a query result, apart from its label text and histogram buckets.
const SAMPLE_BYTES: usize = 128;

/// The resources that all template expansions of a process share: the thread limit, the memory quota and the failure
/// counter.
pub(crate) struct Expander {
    env: Env,
    gate: Gate,
    quota: Arc<Quota>,
    failures: Counter,
}

impl Expander {
    pub(crate) fn new(env: &Env, quota: Arc<Quota>, registry: &mut Registry) -> Arc<Self> {
        let failures = Counter::default();
        let help = "Expansions of a label or annotation that gave an error text";
        registry.register("template_failures", help, failures.clone());
        let bounds = Bounds {
            running: THREADS,
            tenant_running: 1,
            waiting: usize::MAX,
        };
        Arc::new(Self {
            env: env.clone(),
            gate: Gate::new("template", bounds, |_, _| {}),
            quota,
            failures,
        })
    }
}

/// The context in which a rule's templates are expanded during one evaluation.
pub(crate) struct Setting<'a> {
    /// The shared threads and quota for expansion. If `None`, templates run on the calling thread, without limits on
    /// time or the memory budget.
    pub(crate) expander: Option<&'a Expander>,
    pub(crate) tenant: &'a Tenant,
    pub(crate) file: &'a str,
    pub(crate) group: &'a str,
    pub(crate) at: Timestamp,
    pub(crate) external_labels: &'a Labels,
    pub(crate) external_url: &'a Arc<str>,
}

/// Expands the templates of a rule for the samples of one evaluation.
pub(crate) struct Expansion<'a> {
    setting: Setting<'a>,
    templates: Arc<Templates>,
    /// The samples that have not been handed to the worker yet.
    samples: &'a [VectorSample],
    /// The worker that expands the templates; `None` while it has been moved out to run a time slice.
    worker: Option<Box<Worker>>,
    lease: Option<Arc<Lease>>,
    results_hold: Hold,
    /// The time spent so far on queries in annotations, and on queries in labels.
    query_times: [Duration; 2],
}

fn refused(refusal: Refusal) -> Failure {
    match refusal.is_temporary() {
        true => Failure::Temporary(refusal.to_string()),
        false => Failure::permanent(refusal),
    }
}

fn interrupted() -> Failure {
    Failure::Temporary("the expansion of templates was interrupted".to_owned())
}

impl<'a> Expansion<'a> {
    pub(crate) fn new(templates: Arc<Templates>, samples: &'a [VectorSample], setting: Setting<'a>) -> Self {
        let environment = Environment {
            at: setting.at,
            external_labels: setting.external_labels.clone(),
            external_url: setting.external_url.clone(),
            ..Environment::default()
        };
        let lease = setting.expander.map(|expander| expander.quota.lease(setting.tenant));
        Self {
            worker: Some(Box::new(Worker::new(templates.clone(), environment))),
            results_hold: lease.as_ref().map(Hold::on).unwrap_or_default(),
            query_times: Default::default(),
            setting,
            templates,
            samples,
            lease,
        }
    }

    /// Returns the expanded labels and annotations for the next sample. The labels are the sample's without its name,
    /// type and unit, overridden by the rule's. As in Prometheus, a template that fails yields its error message as its
    /// text. Fails if there is no memory for the texts, or if a query in a label template fails temporarily.
    pub(crate) async fn next<F: Future<Output = Result<Vec<VectorSample>, Failure>>>(
        &mut self,
        query: impl Fn(String) -> F,
    ) -> Result<(Labels, Labels), Failure> {
        let mut worker = self.worker.take().ok_or_else(interrupted)?;
        loop {
            if let Some(expanded) = worker.done.pop_front() {
                self.worker = Some(worker);
                return Ok((expanded.labels, expanded.annotations));
            }
            if worker.pending.is_empty() {
                let batch = self.samples.split_off(..self.samples.len().min(BATCH));
                worker.pending.extend(
                    batch
                        .filter(|batch| !batch.is_empty())
                        .ok_or_else(interrupted)?
                        .iter()
                        .cloned(),
                );
            }
            let pause;
            (worker, pause) = self.run_slice(worker).await?;
            self.report(&mut worker);
            match pause {
                Pause::Yield => {}
                Pause::Refused(refusal) => return Err(refused(refusal)),
                Pause::Unavailable(error) => {
                    return Err(Failure::Temporary(format!("the query of a label failed: {error}")));
                }
                // Run the query and cache its result. The template is then executed again from the start, and finds the
                // result in the cache.
                Pause::Query(expr) => {
                    self.results_hold.grow(SAMPLE_BYTES + expr.len()).map_err(refused)?;
                    let result = self.query(query(expr.clone()), worker.environment.is_label).await;
                    worker.environment.results.insert(expr, result);
                }
            }
        }
    }

    async fn run_slice(&self, mut worker: Box<Worker>) -> Result<(Box<Worker>, Pause), Failure> {
        let (Some(expander), Some(lease)) = (self.setting.expander, self.lease.clone()) else {
            let pause = worker.run_slice(None);
            return Ok((worker, pause));
        };
        if self.templates.pairs.iter().all(|(_, text)| is_literal(text)) {
            let pause = lease.scope(async { worker.run_slice(None) }).await;
            return Ok((worker, pause));
        }
        let permit = expander
            .gate
            .enter(self.setting.tenant)
            .await
            .map_err(|_| interrupted())?;
        let clock = expander.env.clock.clone();
        let work = move || {
            let (_permit, pause) = (permit, worker.run_slice(Some(&*clock)));
            (worker, pause)
        };
        let done = lease.scope(quota::offload(&*expander.env.spawn, "template", work));
        done.await.ok_or_else(interrupted)
    }

    async fn query(
        &mut self,
        query: impl Future<Output = Result<Vec<VectorSample>, Failure>>,
        is_label: bool,
    ) -> Result<Arc<[VectorSample]>, Failure> {
        let late = || {
            Failure::Temporary(format!(
                "the rule's queries exceed the time limit of {QUERY_TIME_MAX:?}"
            ))
        };
        let time = &mut self.query_times[usize::from(is_label)];
        let samples = match self.setting.expander.map(|expander| &expander.env.clock) {
            Some(clock) => {
                let (begun, left) = (clock.monotonic(), QUERY_TIME_MAX.checked_sub(*time).ok_or_else(late)?);
                let samples = model::env::within(&**clock, left, query).await;
                *time += clock.monotonic().saturating_sub(begun);
                samples.ok_or_else(late)?
            }
            None => query.await,
        };
        let samples = samples.map_err(|failure| match failure {
            Failure::Temporary(error) => Failure::Temporary(super::abbreviated(error, 1024)),
            Failure::Permanent(error) => Failure::permanent(super::abbreviated(error.text, 1024)),
        })?;
        let bytes = |sample: &VectorSample| match &sample.value {
            Point::Float(_) => SAMPLE_BYTES + sample.labels.text_len(),
            Point::Histogram(histogram) => {
                let buckets = histogram.positive_buckets.len() + histogram.negative_buckets.len();
                3 * SAMPLE_BYTES + sample.labels.text_len() + 24 * buckets
            }
        };
        let held = self.results_hold.grow(samples.iter().map(bytes).sum());
        held.map(|()| samples.into()).map_err(refused)
    }

    /// Adds the worker's template failures to the failure counter. Only a rule's first failure is logged, until it has
    /// had an evaluation without failures.
    fn report(&self, worker: &mut Worker) {
        let failures = std::mem::take(&mut worker.failures);
        if let Some(expander) = self.setting.expander {
            expander.failures.inc_by(failures);
        }
        match &worker.first_failure {
            Some((index, error)) if !self.templates.is_failing.swap(true, Relaxed) => {
                let Setting {
                    tenant, file, group, ..
                } = self.setting;
                let (rule, name) = (self.templates.rule(), &self.templates.pairs[*index].0);
                tracing::warn!(%tenant, ?file, ?group, ?rule, ?name, ?error, "template expansion failed");
            }
            None if self.samples.is_empty() && worker.pending.is_empty() => {
                self.templates.is_failing.store(false, Relaxed);
            }
            _ => {}
        }
    }
}
