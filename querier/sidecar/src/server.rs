//! Follows the state of Prometheus, and serves it to queriers under its external labels.

use crate::{
    api::Prometheus,
    inventory,
    select::PrometheusSelect,
    setup::{self, Requirements, Setup},
    shipper::Shipper,
};
use model::{
    env::Env,
    external::TENANT_LABEL,
    label::Labels,
    matcher::Matcher,
    rules::GroupStatus,
    select::{LabelList, Listed, Pending, ReadySet, Select, SelectError, SelectRequest, SelectTenants, SeriesSet},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use proto::thanos::{
    Description,
    inventory::{RulesAndTargets, Target, TargetState, add_external_labels},
};
use std::{sync::Arc, time::Duration};
use storage::{gateway::TimeBound, merge::external_labels::WithExternalLabels};
use tokio::sync::watch;
use tracing_mutex::parkinglot::RwLock;

/// Pause between reads of Prometheus's set-up while it responds. `RETRY_INTERVAL` applies after a failed check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Pause between reads of Prometheus's metrics, which can be large.
const METRICS_INTERVAL: Duration = Duration::from_secs(30);

/// Settings of a [`Sidecar`].
#[derive(Debug, Clone)]
pub struct SidecarSettings {
    /// The tenant of the data, unless the external label `tenant_id` names one.
    pub default_tenant: Tenant,
    /// The oldest time that is served, if limited.
    pub min_time: Option<TimeBound>,
    /// Requirements that Prometheus's flags and configuration must meet.
    pub requirements: Requirements,
}

/// One Prometheus server as a StoreAPI source.
pub struct Sidecar {
    prometheus: Arc<Prometheus>,
    settings: SidecarSettings,
    env: Env,
    /// The last Prometheus set-up that passed the safety checks. It is kept while Prometheus is down, so that queriers
    /// know which data is missing.
    setup: RwLock<Option<Setup>>,
    oldest_sample: RwLock<Option<Timestamp>>,
    ready: watch::Sender<bool>,
    is_up: Gauge,
}

impl Sidecar {
    /// Creates the sidecar. It serves nothing until [`Self::follow`] has reached Prometheus.
    pub fn new(prometheus: Arc<Prometheus>, settings: SidecarSettings, env: &Env, registry: &mut Registry) -> Self {
        let is_up = Gauge::default();
        registry.register(
            "narthex_sidecar_prometheus_up",
            "Whether Prometheus responds and has a safe set-up",
            is_up.clone(),
        );
        Self {
            prometheus,
            settings,
            env: env.clone(),
            setup: RwLock::default(),
            oldest_sample: RwLock::default(),
            ready: watch::Sender::new(false),
            is_up,
        }
    }

    /// True while Prometheus responds and has a safe set-up.
    pub fn readiness(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    /// Keeps reading and checking Prometheus's set-up. Returns only if the first set-up read is unsafe; a set-up that
    /// becomes unsafe later pauses uploads.
    pub async fn follow(&self) -> anyhow::Error {
        let (mut last_error, mut metrics_due) = (String::new(), Duration::ZERO);
        loop {
            let error = match self.refresh().await {
                Ok(Ok(_)) => String::new(),
                Ok(Err(error)) if self.setup.read().is_none() => return error,
                Ok(Err(error)) => format!("{error:#}"),
                Err(error) => error.to_string(),
            };
            if !error.is_empty() && error != last_error {
                tracing::warn!(error, "waiting for Prometheus");
            }
            if !error.is_empty() {
                // Prometheus may come back with an empty disk.
                metrics_due = Duration::ZERO;
            } else if metrics_due <= self.env.clock.monotonic()
                && let Some(oldest) = self.prometheus.oldest_sample().await
            {
                *self.oldest_sample.write() = Some(oldest);
                metrics_due = self.env.clock.monotonic() + METRICS_INTERVAL;
            }
            self.is_up.set(error.is_empty().into());
            self.ready.send_replace(error.is_empty());
            self.env
                .clock
                .sleep(if error.is_empty() {
                    CHECK_INTERVAL
                } else {
                    RETRY_INTERVAL
                })
                .await;
            last_error = error;
        }
    }

    async fn refresh(&self) -> Result<anyhow::Result<Setup>, SelectError> {
        let found = setup::fetch(&self.prometheus, &self.settings.requirements).await?;
        Ok(found.inspect(|setup| {
            if self.setup.write().replace(setup.clone()).as_ref() != Some(setup) {
                tracing::info!(external_labels = %setup.external, "serving Prometheus at {}", self.prometheus.url());
            }
        }))
    }

    /// Uploads blocks every `interval`, even while Prometheus is down, since its disk may be about to be lost too.
    pub async fn ship(&self, mut shipper: Shipper, interval: Duration) {
        let _ = self.readiness().wait_for(|ready| *ready).await;
        loop {
            // Fetch the external labels again, because an uploaded block keeps its labels for ever. `follow` logs an
            // unsafe set-up.
            let setup = self
                .refresh()
                .await
                .map_or_else(|_| self.setup.read().clone(), Result::ok);
            if let Some(setup) = setup
                && let Err(error) = shipper.sync(&self.block_labels(&setup)).await
            {
                tracing::error!(error = format!("{error:#}"), "upload failed; retrying in {interval:?}");
            }
            self.env.clock.sleep(interval).await;
        }
    }

    /// Returns the labels for uploaded blocks: the external labels, plus the tenant label if the tenant is not the
    /// default one. Readers assign blocks without that label to the default tenant.
    fn block_labels(&self, setup: &Setup) -> Labels {
        match (&setup.tenant, &self.settings.default_tenant) {
            (None, tenant) if *tenant != Tenant::default() => setup.external.with(TENANT_LABEL, tenant.as_str()),
            _ => setup.external.clone(),
        }
    }

    /// Returns the StoreAPI `Info` data, or `None` until Prometheus has responded once. It is still returned while
    /// Prometheus hangs, since Thanos would otherwise drop the endpoint and report partial results as complete.
    pub fn describe(&self) -> Option<Description> {
        Some(Description {
            component: "sidecar",
            label_sets: vec![visible(&self.setup.read().as_ref()?.external)],
            range: TimeRange::new(self.min_time(), i64::MAX),
        })
    }

    /// Like `describe`, but includes the tenant label, as Thanos's sidecar does.
    pub fn describe_with_tenant(&self) -> Option<Description> {
        let label_sets = vec![self.block_labels(self.setup.read().as_ref()?)];
        Some(Description {
            label_sets,
            ..self.describe()?
        })
    }

    /// Returns the time at which the data of Prometheus begins, if its metrics have said so.
    pub fn oldest_sample(&self) -> Option<Timestamp> {
        *self.oldest_sample.read()
    }

    fn min_time(&self) -> Timestamp {
        self.settings
            .min_time
            .map_or(i64::MIN, |bound| bound.at(self.env.clock.now()))
    }

    /// The external labels; `None` if the data is another tenant's.
    fn external(&self, tenant: &Tenant) -> Result<Option<Labels>, SelectError> {
        let setup = self
            .setup
            .read()
            .clone()
            .ok_or_else(|| self.prometheus.error("no response yet"))?;
        if tenant.is_all() {
            return Ok(Some(self.block_labels(&setup)));
        }
        Ok((tenant == setup.tenant.as_ref().unwrap_or(&self.settings.default_tenant)).then_some(setup.external))
    }
}

fn visible(external: &Labels) -> Labels {
    external.without(|name| name == TENANT_LABEL)
}

/// Returns the external labels to add to series read by `tenant`. The tenant label is included only in a read of all
/// tenants.
fn shown(external: &Labels, tenant: &Tenant) -> Labels {
    match tenant.is_all() {
        true => external.clone(),
        false => visible(external),
    }
}

impl SelectTenants for Sidecar {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        match self.external(tenant) {
            Ok(Some(external)) => {
                let (prometheus, min_time, shown) =
                    (self.prometheus.clone(), self.min_time(), shown(&external, tenant));
                Arc::new(WithExternalLabels::new(
                    Arc::new(PrometheusSelect {
                        prometheus,
                        external,
                        min_time,
                    }),
                    shown,
                ))
            }
            other => Arc::new(NoData(other.map(drop))),
        }
    }

    fn tenants(&self) -> Vec<Tenant> {
        let named = self.setup.read().as_ref().and_then(|setup| setup.tenant.clone());
        vec![named.unwrap_or_else(|| self.settings.default_tenant.clone())]
    }
}

impl RulesAndTargets for Sidecar {
    fn rules<'a>(&'a self, tenant: &'a Tenant) -> Pending<'a, Listed<GroupStatus>> {
        Box::pin(async move {
            let Some(external) = self.external(tenant)? else {
                return Ok(Listed::default());
            };
            let mut groups = inventory::rules(&self.prometheus).await?;
            match tenant.is_all() {
                true => ::rules::override_labels(&mut groups, &external),
                false => add_external_labels(&mut groups, &visible(&external)),
            }
            Ok(groups.into())
        })
    }

    fn targets<'a>(&'a self, tenant: &'a Tenant, state: TargetState) -> Pending<'a, Listed<Target>> {
        Box::pin(async move {
            let Some(external) = self.external(tenant)?.map(|external| shown(&external, tenant)) else {
                return Ok(Listed::default());
            };
            let mut targets = inventory::targets(&self.prometheus, state).await?;
            for target in &mut targets {
                let scraped = target.scrape.as_mut().map(|scrape| &mut scrape.labels);
                for labels in scraped.into_iter().chain([&mut target.discovered_labels]) {
                    *labels = labels.overridden_by(&external);
                }
            }
            Ok(targets.into())
        })
    }
}

/// A source that has no data. If it holds an error, its reads fail with that error.
struct NoData(Result<(), SelectError>);

impl Select for NoData {
    fn select(&self, _: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        Box::pin(async {
            self.0
                .clone()
                .map(|()| Box::new(ReadySet::new(Vec::new(), Vec::new())) as _)
        })
    }

    fn label_names(&self, _: Vec<Matcher>, _: TimeRange, _: usize) -> Pending<'_, LabelList> {
        Box::pin(async { self.0.clone().map(|()| LabelList::default()) })
    }

    fn label_values(
        &self,
        _: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        self.label_names(matchers, range, limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::{
        Rng,
        memory::MemoryFs,
        testing::{Sleep, TestClock, TestSpawn},
    };

    struct Fixed;

    impl Rng for Fixed {
        fn next_u64(&self) -> u64 {
            1
        }
    }

    #[tokio::test]
    async fn hanging_prometheus_is_still_described_but_its_reads_fail() {
        // This listener accepts connections but never responds.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let env = Env {
            clock: TestClock::with(0, Sleep::Skip),
            rng: Arc::new(Fixed),
            fs: Arc::new(MemoryFs::new()),
            spawn: Arc::new(TestSpawn::Tokio),
        };
        let url = listener.local_addr().unwrap().to_string();
        let prometheus = Prometheus::new(&url, Default::default(), Duration::from_secs(120), &env).unwrap();
        let settings = SidecarSettings {
            default_tenant: Tenant::default(),
            min_time: None,
            requirements: Requirements::default(),
        };
        let sidecar = Sidecar::new(Arc::new(prometheus), settings, &env, &mut Registry::default());
        let external = Labels::empty().with("site", "eu");
        *sidecar.setup.write() = Some(Setup {
            external: external.clone(),
            tenant: None,
        });
        assert!(sidecar.refresh().await.is_err());
        assert_eq!(sidecar.describe().unwrap().label_sets, [external]);
        let select = sidecar.tenant(&Tenant::default());
        assert!(select.label_names(Vec::new(), TimeRange::new(0, 1), 0).await.is_err());
    }
}
