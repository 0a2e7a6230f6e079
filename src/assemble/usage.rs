//! Wiring of the record of reads and of the metrics of cost by team.

use super::{Build, labels::Head, local::Local, query::ReadPath};
use crate::env::spawn;
use config::Role;
use futures::executor::block_on;
use membership::Membership;
use model::label::Labels;
use querier::usage::{TeamMetrics, Tracker, UsageSettings};
use std::sync::Arc;
use tokio::{runtime::Handle, sync::watch};

impl Build<'_> {
    /// Opens the record of reads. This process adds the labels `selector` to what it reads.
    pub(super) fn open_usage(&self, selector: &Labels) -> anyhow::Result<Arc<Tracker>> {
        let (flags, dir) = (&self.settings.usage, &self.settings.data_dir);
        // Roles that do not lock the data directory may share it with a receiver, and a querier needs none.
        let name = match self.role {
            Role::Query => self.env.fs.list(dir).is_ok().then_some("usage-query"),
            Role::Store => Some("usage-store"),
            _ => Some("usage"),
        };
        let mut settings = UsageSettings::default();
        settings.is_off = !flags.usage_tracking;
        settings.is_read_only = !self.settings.store.store_manifest && !self.role.ingests();
        settings.file = name.map(|name| dir.join(name).with_extension("record"));
        settings.cost_label.clone_from(&flags.usage_cost_label);
        settings.added_labels = selector.iter().map(|(name, _)| name.to_owned()).collect();
        if !matches!(self.role, Role::Query | Role::Store) {
            settings.tenant_label.clone_from(&self.settings.tenancy.series_label);
            settings.retention = self.settings.compact.retention(&self.env)?;
        }
        Ok(Tracker::open(self.env.clone(), settings))
    }

    /// Starts to save and share the record, and to measure the cost of teams.
    pub(super) fn start_usage(
        &mut self,
        local: &Local,
        reading: &ReadPath,
        membership: Option<&Arc<Membership>>,
        mut ready: watch::Receiver<bool>,
    ) {
        if let Some(bucket) = local.bucket.clone().filter(|_| self.settings.has_bucket()) {
            reading.usage.share_through(bucket);
        }
        reading
            .usage
            .start(reading.cluster.clone(), ready.clone(), self.stop.clone());
        let flags = self.settings.usage.clone();
        let (Some(label), Some(ingester), Some(ring)) =
            (flags.usage_cost_label, local.ingester.clone(), membership.cloned())
        else {
            return;
        };
        let (metrics, quota, env, stop) = (
            TeamMetrics::default(),
            reading.quota.clone(),
            self.env.clone(),
            self.stop.clone(),
        );
        self.registry.register_collector(Box::new(metrics.clone()));
        let clock = env.clock.clone();
        let measure = Arc::new(move |runtime: Handle| {
            let (_runtime, head, (copies, nodes)) = (runtime.enter(), Head(ingester.clone()), ring.copies_and_nodes());
            block_on(stop.run_until_cancelled(metrics.measure(&head, copies.min(nodes), &label, &quota, clock.now())));
        });
        spawn(&self.env, "team-costs", &self.stop, async move {
            _ = ready.wait_for(|ready| *ready).await;
            loop {
                let (measure, runtime) = (measure.clone(), Handle::current());
                env.spawn
                    .background("team-costs", Box::new(move || measure(runtime)))
                    .await;
                env.clock.sleep(flags.usage_cost_interval).await;
            }
        });
    }
}
