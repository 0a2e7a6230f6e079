//! Support for the tests of series limits: a node with a memory budget, and series of typical shapes.

use crate::support::*;
use ingest::Ingester;
use model::{
    env::{Clock as _, memory::MemoryFs},
    error::Warning,
    label::Labels,
    matcher::Matcher,
    memory::{Budget, Consumer},
    push::{Push, PushError},
    sample::STALE_NAN,
    select::{SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
    verdict::{Reason, Verdict},
};
use std::{ops::Range, sync::Arc, time::Duration};

pub(crate) const MIB: usize = 1 << 20;
pub(crate) const MINUTE: Duration = Duration::from_secs(60);
pub(crate) const STALE: f64 = STALE_NAN;

pub(crate) struct Node {
    pub(crate) world: World,
    pub(crate) fs: MemoryFs,
    pub(crate) ingester: Arc<Ingester>,
}

impl Node {
    pub(crate) async fn start(memory: usize, configure: impl FnOnce(&mut World)) -> Self {
        let fs = MemoryFs::default();
        let mut world = World::in_memory(&fs);
        world.env = world.env.with_memory(Budget::new(memory));
        world.settings.maintenance_interval = Duration::from_secs(1);
        configure(&mut world);
        let ingester = world.open().await;
        Self { world, fs, ingester }
    }

    pub(crate) async fn with_limit(limit: u64) -> Self {
        Self::start(1024 * MIB, |world| world.settings.tenant_series_max = limit).await
    }

    /// Restarts the node after a power loss.
    pub(crate) async fn restart(&mut self) {
        tokio::time::sleep(Duration::from_secs(2)).await;
        self.restart_at_once().await;
    }

    /// Like [`Self::restart`], before the node has saved anything but its WAL.
    pub(crate) async fn restart_at_once(&mut self) {
        let fs = self.fs.power_loss(1);
        self.ingester.shutdown().await;
        self.fs = fs;
        self.world.next_process(&self.fs);
        let budget = Budget::new(self.world.env.memory().limit());
        self.world.env = self.world.env.clone().with_memory(budget);
        self.ingester = self.world.open().await;
    }

    pub(crate) fn charged(&self) -> usize {
        self.world.env.memory().charged(Consumer::Series)
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.world.clock.now()
    }

    pub(crate) fn wait(&self, time: Duration) {
        self.world.clock.advance(time);
        self.world.clock.set(self.now() + time.as_millis() as i64);
    }

    /// Returns the tenant's number of active series.
    pub(crate) fn active(&self, tenant: &str) -> u64 {
        self.ingester.active_stats(&Tenant::new(tenant).unwrap(), 0).series
    }

    /// Returns the tenant's number of series in the head.
    pub(crate) fn in_head(&self, tenant: &str) -> u64 {
        self.ingester.stats(&Tenant::new(tenant).unwrap(), 0).series
    }

    /// Sends a current sample for each series in batches of 100, and returns how many are accepted.
    pub(crate) async fn send(&self, tenant: &str, numbers: Range<usize>, labels: impl Fn(usize) -> Labels) -> usize {
        self.send_samples(tenant, numbers, labels, &[(self.now(), 1.0)]).await
    }

    /// Like [`Self::send`], with stale markers.
    pub(crate) async fn end(&self, tenant: &str, numbers: Range<usize>, labels: impl Fn(usize) -> Labels) -> usize {
        self.wait(Duration::from_secs(1));
        self.send_samples(tenant, numbers, labels, &[(self.now(), STALE)]).await
    }

    pub(crate) async fn send_samples(
        &self,
        tenant: &str,
        numbers: Range<usize>,
        labels: impl Fn(usize) -> Labels,
        samples: &[(Timestamp, f64)],
    ) -> usize {
        let all: Vec<_> = numbers.map(|number| (labels(number), samples)).collect();
        let mut accepted = 0;
        for part in all.chunks(100) {
            accepted += self.push(tenant, part).await;
        }
        accepted
    }

    /// Pushes one batch, retrying as a sender does, and returns how many of its series are accepted.
    pub(crate) async fn push(&self, tenant: &str, series: &[(Labels, &[(Timestamp, f64)])]) -> usize {
        let (batch, mut retries) = (batch_of(tenant, series), 0);
        let outcome = loop {
            match self.ingester.push(&batch, self.now()).await {
                Ok(outcome) => break outcome,
                Err(PushError::Unavailable { reason, .. }) => assert!(retries < 30, "{reason}"),
            }
            retries += 1;
            tokio::time::sleep(Duration::from_secs(1)).await;
        };
        let is_refused = |verdict| verdict == Verdict::Rejected(Reason::SeriesLimit);
        let refused = outcome
            .exceptions
            .iter()
            .filter(|exception| is_refused(exception.verdict));
        let refused = std::collections::BTreeSet::from_iter(refused.map(|exception| exception.series));
        assert_eq!(outcome.refs.len() + refused.len(), series.len());
        outcome.refs.len()
    }

    /// Returns the warnings of a read of `metric` over all times.
    pub(crate) async fn warnings(&self, tenant: &str, metric: &str) -> Vec<Warning> {
        let request = SelectRequest::new(vec![Matcher::equal("__name__", metric)], TimeRange::ALL);
        let select = self.ingester.tenant(&Tenant::new(tenant).unwrap());
        let mut set = select.select(request).await.unwrap();
        while set.next().await.is_some() {}
        set.warnings()
    }

    #[track_caller]
    pub(crate) fn assert_says(&self, tenant: &str, phrases: &[&str]) {
        let note = self.ingester.explain_refusal(&Tenant::new(tenant).unwrap()).unwrap();
        assert!(phrases.iter().all(|phrase| note.text.contains(phrase)), "{note:?}");
    }
}

pub(crate) fn labelled(metric: &str, label: &str, value: usize) -> Labels {
    Labels::new([("__name__", metric), ("job", "api"), (label, &value.to_string())]).unwrap()
}

/// Returns the labels of series `number` in a fleet of pods that have ten metrics each.
pub(crate) fn pods(number: usize) -> Labels {
    let metrics = [
        "up", "cpu", "memory", "disk", "threads", "files", "sockets", "errors", "uptime", "version",
    ];
    labelled(metrics[number % 10], "pod", number / 10)
}

pub(crate) fn users(number: usize) -> Labels {
    labelled("requests", "user", number).with("method", ["GET", "PUT"][number % 2])
}
