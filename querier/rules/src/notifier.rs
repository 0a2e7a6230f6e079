//! Sends alerts to every Alertmanager through API v2.
//!
//! Each Alertmanager has one bounded queue and one sender per tenant, so neither a slow Alertmanager nor a tenant whose
//! requests fail or hang delays the others. A queue holds only the newest state of each alert, and discards it once
//! it is overtaken.

use crate::{
    alerts::{Notification, Validity},
    client::{self, Client, DISCOVERY_INTERVAL, Endpoints},
    template::{LinkTemplate, expression_link},
};
use model::{
    admission::{Bounds, Gate},
    env::Env,
    external::TENANT_LABEL,
    label::Labels,
    memory::Consumer,
    quota::{Lease, Quota},
    relabel::Relabel,
    tenant::Tenant,
    time::Timestamp,
};
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

/// Maximum number of alerts queued per Alertmanager and tenant. Beyond that, the oldest are dropped.
const QUEUE_MAX: usize = 100_000;
const BATCH_MAX: usize = 256;

/// Limits on concurrent requests to one Alertmanager. Each tenant sends one request at a time.
const REQUESTS: Bounds = Bounds {
    running: 64,
    tenant_running: 1,
    waiting: usize::MAX,
};

/// Settings that change alerts before they are sent. The label changes are applied in the order of the fields.
#[derive(Default)]
pub struct NotifierSettings {
    /// Labels added to each alert, unless it already has a label of the same name.
    pub external_labels: Labels,
    /// The only tenant whose alerts do not get the label `tenant_id`, by which Alertmanager keeps tenants apart. In
    /// other tenants' alerts, a different existing value of that label moves to `exported_tenant_id`.
    pub default_tenant: Tenant,
    /// Labels to remove.
    pub drop_labels: Vec<String>,
    /// Alert relabelling.
    pub relabel: Relabel,
    /// The base of each alert's `generatorURL`.
    pub external_url: String,
    /// The template of links, for a ruler that behaves as Thanos's. Its external labels also override an alert's own.
    pub thanos_link: Option<LinkTemplate>,
}

/// Queues and sends alerts.
pub struct Notifier {
    settings: NotifierSettings,
    targets: Mutex<BTreeMap<String, Arc<Target>>>,
    metrics: Metrics,
    quota: Arc<Quota>,
    env: Env,
    this: Weak<Self>,
}

model::metrics! {
    struct Metrics {
        /// Alerts that an Alertmanager accepted
        sent: Counter as "alerts_sent",
        /// Alerts dropped from a full queue or rejected by an Alertmanager
        dropped: Counter as "alerts_dropped",
        /// Failed requests to an Alertmanager
        errors: Counter as "errors",
        /// Alerts in failed requests while no other Alertmanager accepted any; they are retried
        undelivered: Counter as "alerts_undelivered",
        /// Alerts queued for the Alertmanager that has the most
        queued: Gauge as "queue_length",
        /// Alertmanagers discovered
        discovered: Gauge as "alertmanagers",
    }
}

/// How one tenant's alerts reach one Alertmanager.
#[derive(Debug)]
pub struct Delivery {
    /// The URL that alerts are sent to.
    pub url: String,
    /// The number of alerts that wait to be sent.
    pub queued: usize,
    /// When the last request ended; `None` if there was none.
    pub last_attempt: Option<Timestamp>,
    /// Why the last request failed; `None` if it succeeded.
    pub error: Option<String>,
}

struct Target {
    url: String,
    client: Arc<Client>,
    /// The queue of each tenant. Each has a sender task, which removes the queue once it is empty.
    queues: Mutex<HashMap<Tenant, Queue>>,
    /// The outcome of each tenant's last request. An error can quote alerts, so tenants must not share it.
    attempts: Mutex<HashMap<Tenant, (Timestamp, Option<String>)>>,
    slots: Gate,
    /// Whether the last request to this Alertmanager failed and will be retried.
    is_failing: AtomicBool,
    stop: CancellationToken,
}

struct Queued {
    body: Value,
    validity: Validity,
}

#[derive(Default)]
struct Queue {
    order: VecDeque<Labels>,
    alerts: HashMap<Labels, Arc<Queued>>,
    /// The lease that the memory of `alerts` is charged to. It is set before the first alert is added.
    lease: Option<Arc<Lease>>,
}

/// Estimates the memory of a JSON value, whose objects are stored as B-trees.
fn bytes_of(value: &Value) -> usize {
    match value {
        Value::Object(members) => (members.iter()).fold(512, |sum, (key, value)| sum + key.len() + bytes_of(value)),
        Value::String(text) => 32 + text.len(),
        _ => 0,
    }
}

impl Queue {
    /// Queues an alert, and returns how many alerts were dropped, oldest first, to make room. If the new alert does not
    /// fit even in an empty queue, it is dropped too.
    fn push(&mut self, key: Labels, alert: Arc<Queued>) -> u64 {
        let (bytes, mut dropped) = (bytes_of(&alert.body), 0);
        while self.lease.as_ref().is_some_and(|lease| lease.hold(bytes).is_err()) {
            dropped += 1;
            if !self.drop_oldest() {
                return dropped;
            }
        }
        match self.alerts.insert(key.clone(), alert) {
            Some(replaced) => self.release(&replaced),
            None => self.order.push_back(key),
        }
        dropped + u64::from(self.order.len() > QUEUE_MAX && self.drop_oldest())
    }

    fn drop_oldest(&mut self) -> bool {
        let oldest = self.order.pop_front();
        oldest.inspect(|key| self.remove(key)).is_some()
    }

    fn remove(&mut self, key: &Labels) {
        if let Some(alert) = self.alerts.remove(key) {
            self.release(&alert);
        }
    }

    fn release(&self, alert: &Queued) {
        self.lease.iter().for_each(|lease| lease.release(bytes_of(&alert.body)));
    }

    /// Returns up to `BATCH_MAX` of the oldest alerts, and removes the overtaken ones among them. The others stay queued
    /// until they are passed to [`Self::confirm`].
    fn batch(&mut self, now: Timestamp) -> Vec<(Labels, Arc<Queued>)> {
        let mut batch = Vec::new();
        while batch.len() < BATCH_MAX
            && let Some(key) = self.order.pop_front()
        {
            match self.alerts[&key].clone() {
                alert if alert.validity.is_overtaken(now) => self.remove(&key),
                alert => batch.push((key, alert)),
            }
        }
        (batch.iter().rev()).for_each(|(key, _)| self.order.push_front(key.clone()));
        batch
    }

    /// Removes the alerts of a `batch` that was sent. An alert that changed in the meantime moves to the back of the
    /// queue instead.
    fn confirm(&mut self, batch: &[(Labels, Arc<Queued>)]) {
        for (key, sent) in batch {
            let Some(key) = self.order.pop_front_if(|front| front == key) else {
                continue;
            };
            match Arc::ptr_eq(&self.alerts[&key], sent) {
                true => self.remove(&key),
                false => self.order.push_back(key),
            }
        }
    }
}

/// Sets the tenant label, so that no rule can attribute its alert to another tenant. A different existing value is kept
/// under an `exported_` name, so that distinct alerts stay distinct.
fn with_tenant(labels: &Labels, tenant: &Tenant) -> Labels {
    let (mut name, marked) = (TENANT_LABEL.to_owned(), labels.with(TENANT_LABEL, tenant.as_str()));
    let Some(own) = labels.get(TENANT_LABEL).filter(|own| *own != tenant.as_str()) else {
        return marked;
    };
    while labels.get(&name).is_some() {
        name.insert_str(0, "exported_");
    }
    marked.with(&name, own)
}

fn object(labels: &Labels) -> Value {
    labels.iter().collect()
}

fn time(at: Timestamp) -> String {
    jiff::Timestamp::from_millisecond(at)
        .unwrap_or(jiff::Timestamp::MAX)
        .to_string()
}

impl Notifier {
    /// Starts the notifier. It resolves the Alertmanagers' addresses now, and refreshes them in the background until
    /// `stop` is cancelled.
    pub async fn start(
        settings: NotifierSettings,
        mut endpoints: Vec<Endpoints>,
        env: &Env,
        registry: &mut Registry,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let metrics = Metrics::register(registry.sub_registry_with_prefix("narthex_notifier"));
        let notifier = Arc::new_cyclic(|this| Self {
            this: this.clone(),
            settings,
            targets: Mutex::default(),
            metrics,
            quota: Quota::new(env.memory(), Consumer::Rules, 0),
            env: env.clone(),
        });
        notifier.refresh(&mut endpoints, &stop).await;
        let this = notifier.clone();
        client::spawn(env, "alertmanager-discovery", stop.clone(), async move {
            loop {
                this.env.clock.sleep(DISCOVERY_INTERVAL).await;
                this.refresh(&mut endpoints, &stop).await;
            }
        });
        notifier
    }

    async fn refresh(&self, endpoints: &mut [Endpoints], stop: &CancellationToken) {
        let found = client::discover(endpoints, "/api/v2/alerts").await;
        let mut targets = self.targets.lock();
        let gone = targets.extract_if(.., |url, _| found.iter().all(|(other, _)| other != url));
        gone.for_each(|(_, target)| target.stop.cancel());
        for (url, client) in found {
            targets.entry(url.clone()).or_insert_with(|| {
                Arc::new(Target {
                    url,
                    client,
                    queues: Mutex::default(),
                    attempts: Mutex::default(),
                    slots: Gate::new("alert", REQUESTS, |_, _| {}),
                    is_failing: AtomicBool::new(false),
                    stop: stop.child_token(),
                })
            });
        }
        self.metrics.discovered.set(targets.len() as i64);
        let longest = targets
            .values()
            .map(|target| {
                target
                    .queues
                    .lock()
                    .values()
                    .map(|queue| queue.order.len())
                    .sum::<usize>()
            })
            .max();
        self.metrics.queued.set(longest.unwrap_or(0) as i64);
    }

    /// The URLs that alerts are sent to.
    pub fn urls(&self) -> Vec<String> {
        self.targets.lock().keys().cloned().collect()
    }

    pub(crate) fn deliveries(&self, tenant: &Tenant) -> Vec<Delivery> {
        let delivery = |target: &Arc<Target>| {
            let (last_attempt, error) = target.attempts.lock().get(tenant).cloned().unzip();
            Delivery {
                url: target.url.clone(),
                queued: target.queues.lock().get(tenant).map_or(0, |queue| queue.order.len()),
                last_attempt,
                error: error.flatten(),
            }
        };
        self.targets.lock().values().map(delivery).collect()
    }

    /// Returns an alert's link below the external URL. If its template fails, it links to the query page.
    fn link(&self, tenant: &Tenant, alert: &Notification) -> String {
        let page = || expression_link(&alert.expr, 1);
        match &self.settings.thanos_link {
            Some(template) => template.expand(&alert.expr, alert.starts_at).unwrap_or_else(|error| {
                tracing::warn!(%tenant, ?error, "cannot expand the template of an alert's link");
                page()
            }),
            None if *tenant == self.settings.default_tenant => page(),
            None => format!("{}&g0.tenant={tenant}", page()),
        }
    }

    /// Queues alerts for every Alertmanager.
    pub fn send(&self, tenant: &Tenant, alerts: Vec<Notification>) {
        let settings = &self.settings;
        let targets: Vec<_> = self.targets.lock().values().cloned().collect();
        let mut idle = Vec::new();
        for alert in alerts {
            let mut labels = match settings.thanos_link {
                Some(_) => alert.labels.overridden_by(&settings.external_labels),
                None => settings.external_labels.overridden_by(&alert.labels),
            };
            if *tenant != settings.default_tenant {
                labels = with_tenant(&labels, tenant);
            }
            let labels = labels.without(|name| settings.drop_labels.iter().any(|dropped| dropped == name));
            let Some(labels) = settings.relabel.apply(labels) else {
                continue;
            };
            let body = json!({
                "labels": object(&labels),
                "annotations": object(&alert.annotations),
                "startsAt": time(alert.starts_at),
                "endsAt": time(alert.ends_at),
                "generatorURL": format!("{}{}", settings.external_url, self.link(tenant, &alert)),
            });
            let validity = alert.validity;
            let queued = Arc::new(Queued { body, validity });
            for target in &targets {
                let mut queues = target.queues.lock();
                let queue = queues.entry(tenant.clone()).or_insert_with(|| {
                    idle.push(target.clone());
                    Queue {
                        lease: Some(self.quota.lease(tenant)),
                        ..Queue::default()
                    }
                });
                self.metrics.dropped.inc_by(queue.push(labels.clone(), queued.clone()));
            }
        }
        let Some(this) = self.this.upgrade() else { return };
        for target in idle {
            let stop = target.stop.clone();
            client::spawn(
                &self.env,
                "alertmanager",
                stop,
                this.clone().deliver(target, tenant.clone()),
            );
        }
    }

    /// Sends the queue of a tenant until it is empty.
    async fn deliver(self: Arc<Self>, target: Arc<Target>, tenant: Tenant) {
        let mut failures = 0;
        loop {
            let slot = target.slots.enter(&tenant).await;
            let batch = {
                let mut queues = target.queues.lock();
                let batch = queues.get_mut(&tenant).map(|queue| queue.batch(self.env.clock.now()));
                match batch.filter(|batch| !batch.is_empty()) {
                    Some(batch) => batch,
                    None => return drop(queues.remove(&tenant)),
                }
            };
            let is_finished = self.post(&target, &tenant, &batch, failures == 0).await;
            drop(slot);
            target.is_failing.store(!is_finished, Relaxed);
            if !is_finished && self.targets.lock().values().all(|other| other.is_failing.load(Relaxed)) {
                self.metrics.undelivered.inc_by(batch.len() as u64);
            }
            if is_finished {
                (target.queues.lock().get_mut(&tenant).into_iter()).for_each(|queue| queue.confirm(&batch));
                failures = 0;
            } else {
                self.env.clock.sleep(client::BACKOFF.delay(failures)).await;
                failures += 1;
            }
        }
    }

    /// Sends a batch of alerts to one Alertmanager. Returns `true` if the batch needs no retry, because it was accepted
    /// or rejected as invalid.
    async fn post(&self, target: &Target, tenant: &Tenant, batch: &[(Labels, Arc<Queued>)], log: bool) -> bool {
        let (url, client) = (&*target.url, &target.client);
        let record = |error| {
            let attempt = (self.env.clock.now(), error);
            target.attempts.lock().insert(tenant.clone(), attempt);
        };
        let alerts: Vec<&Value> = batch.iter().map(|(_, alert)| &alert.body).collect();
        let named = Some(tenant).filter(|tenant| **tenant != self.settings.default_tenant);
        let (is_invalid, error) = match client.post(url, named, |request| request.json(&alerts)).await {
            Ok(response) if response.status().is_success() => {
                self.metrics.sent.inc_by(batch.len() as u64);
                record(None);
                return true;
            }
            Ok(response) => (
                [400, 413, 422].contains(&response.status().as_u16()),
                client::refusal(response).await.text,
            ),
            Err(error) => (false, error),
        };
        self.metrics.errors.inc();
        if is_invalid {
            self.metrics.dropped.inc_by(batch.len() as u64);
        }
        if log {
            tracing::error!(url, %tenant, ?error, retrying = !is_invalid, "cannot send alerts");
        }
        record(Some(error));
        is_invalid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Labels {
        Labels::empty().with("n", &number.to_string())
    }

    fn queued(text: &str, issuer: &Arc<()>) -> Arc<Queued> {
        Arc::new(Queued {
            body: text.into(),
            validity: Validity::new(issuer, 60_000),
        })
    }

    fn bodies(queue: &mut Queue, now: Timestamp) -> Vec<(Labels, Value)> {
        let batch = queue.batch(now).into_iter();
        batch.map(|(key, alert)| (key, alert.body.clone())).collect()
    }

    #[test]
    fn alert_leaves_the_queue_when_its_issuer_is_gone_or_it_is_about_to_expire() {
        let (mut queue, issuer) = (Queue::default(), Arc::default());
        for number in 0..2 * BATCH_MAX {
            queue.push(key(number), queued("moved", &Arc::default()));
        }
        queue.push(key(1000), queued("firing", &issuer));
        assert_eq!(bodies(&mut queue, 49_000), [(key(1000), "firing".into())]);
        assert_eq!(bodies(&mut queue, 50_000), []);
        assert!(queue.alerts.is_empty() && queue.order.is_empty());
    }

    #[test]
    fn conflicting_tenant_label_moves_to_exported_tenant_id() {
        let marked =
            |own: &[(&str, &str)]| with_tenant(&Labels::new(own.to_vec()).unwrap(), &Tenant::new("a").unwrap());
        let own = Labels::empty().with("tenant_id", "a");
        assert_eq!([marked(&[]), marked(&[("tenant_id", "a")])], [own.clone(), own.clone()]);
        assert_eq!(marked(&[("tenant_id", "b")]), own.with("exported_tenant_id", "b"));
        assert_eq!(
            marked(&[("exported_tenant_id", "c"), ("tenant_id", "b")]),
            own.with("exported_tenant_id", "c")
                .with("exported_exported_tenant_id", "b")
        );
    }

    #[test]
    fn alert_that_changes_while_being_sent_stays_queued() {
        let (mut queue, issuer) = (Queue::default(), Arc::default());
        queue.push(key(0), queued("firing", &issuer));
        queue.push(key(1), queued("firing", &issuer));
        let batch = queue.batch(0);
        queue.push(key(0), queued("resolved", &issuer));
        queue.confirm(&batch);
        assert_eq!(bodies(&mut queue, 0), [(key(0), "resolved".into())]);
    }

    #[test]
    fn full_queue_drops_its_oldest_alerts() {
        let (mut queue, issuer) = (Queue::default(), Arc::default());
        queue.push(key(0), queued("", &issuer));
        let batch = queue.batch(0);
        let dropped = (1..QUEUE_MAX + 3)
            .filter(|number| queue.push(key(*number), queued("", &issuer)) > 0)
            .count();
        queue.confirm(&batch);
        assert_eq!((dropped, queue.alerts.len(), &queue.order[0]), (3, QUEUE_MAX, &key(3)));
    }

    #[test]
    fn queue_that_exceeds_its_memory_quota_drops_its_oldest_alerts() {
        let (budget, issuer) = (model::memory::Budget::new(1_000_000), Arc::default());
        let mut queue = Queue {
            lease: Some(Quota::new(&budget, Consumer::Rules, 0).lease(&Tenant::default())),
            ..Queue::default()
        };
        let dropped: u64 = (0..20)
            .map(|number| queue.push(key(number), queued(&"a".repeat(10_000), &issuer)))
            .sum();
        assert_eq!((dropped, &queue.order[0]), (9, &key(9)));
        let batch = queue.batch(0);
        queue.confirm(&batch);
        assert!(queue.alerts.is_empty() && budget.used() < 20_000);
    }
}
