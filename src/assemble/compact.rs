//! Wiring of the compactor: inside a receiver, or as a process of its own.

use super::{
    Build,
    local::Local,
    open_web,
    ownership::{Identity, Tenure},
};
use crate::{
    backup_guard::unless_backup,
    env::spawn,
    notices::{self, Posted, RetentionNotice},
    ops::{
        agreement::{self, Peers},
        blocks,
        metrics::{self, MetricsHandle},
        ui::{self, Serves},
        views::nodes::Nodes,
    },
    server::{Front, auth::Web, tenancy},
    settings::{Compaction, Settings, is_compactor_flag},
};
use anyhow::ensure;
use axum::{Router, routing::get};
use config::{Role, reload::SettingsFiles};
use model::env::{Env, within};
use object_store::ObjectStore;
use prometheus_client::registry::Registry;
use receiver::api::refusals::Refusals;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use storage::{
    bucket::{MeteredBucket, OWNER_FILE},
    compact::{Compactor, CompactorSettings, Report, StandDown},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The longest delay before an embedded compactor's first pass. The delay keeps the disk free for the WAL replay.
const START_DELAY: Duration = Duration::from_secs(60);

/// How long a read that has chosen a block gets to finish after the block is replaced.
const LONGEST_READ: Duration = Duration::from_secs(10 * 60);

/// The settings of the embedded compactor; `None` if the process runs none.
pub(super) fn embedded(role: Role, settings: &Settings, env: &Env) -> anyhow::Result<Option<CompactorSettings>> {
    if !role.ingests() {
        return Ok(None);
    }
    let mut compactor = settings.compactor(env)?;
    let compaction = settings.compaction(role);
    if compaction == Compaction::Never {
        warn_of_unused(&settings.given);
        return Ok(None);
    }
    let served = settings.marked_blocks_served();
    let has_delay = settings.given.iter().any(|flag| flag == "delete-delay");
    if compactor.delete_delay < served && has_delay {
        let problem = format!(
            "--delete-delay must be at least {served:?} (--store.ignore-deletion-marks-delay plus --store.sync-interval), \
             or queries would read deleted blocks"
        );
        // The setting may be meant for a separate compactor.
        ensure!(compaction == Compaction::IfOwner, problem);
        tracing::warn!("{problem}; if this process compacts, it waits that long");
    }
    compactor.delete_delay = compactor.delete_delay.max(served);
    if !settings.has_bucket() && !has_delay {
        compactor.redundant_delay = Some(served.saturating_add(LONGEST_READ));
    }
    compactor.is_default = compaction != Compaction::Explicit;
    Ok(Some(compactor))
}

/// Warns of the compactor's flags among those that were `given` to a process that does not compact.
fn warn_of_unused(given: &[String]) {
    // The block format also decides about partitions, and a node records its identity for a separate compactor.
    let used = ["compact.enable", "compact.block-format", "compact.identity-file"];
    let is_unused = |flag: &&String| is_compactor_flag(flag) && !used.contains(&flag.as_str());
    for flag in given.iter().filter(is_unused) {
        tracing::warn!("--{flag} does not change the bucket: set --compact.enable, or give it to `narthex compact`");
    }
}

impl Build<'_> {
    /// Starts the embedded compactor if the process has one. Returns whether the process compacts at present.
    pub(super) fn start_compactor(&mut self, local: &Local) -> anyhow::Result<watch::Receiver<bool>> {
        let (Some(settings), Some(store)) = (embedded(self.role, self.settings, &self.env)?, &local.bucket) else {
            return Ok(watch::channel(false).1);
        };
        let condition = match (self.settings.compaction(self.role), local.tenure.clone()) {
            (Compaction::IfOwner, Some(tenure)) => {
                Condition::Owner(tenure, agreement::notice_name(self.role, self.settings, &self.env))
            }
            _ if self.settings.has_bucket() => Condition::of_explicit(self.settings, store, &self.env)?,
            _ => Condition::None,
        };
        let (is_active, is_compacting) = watch::channel(matches!(condition, Condition::None));
        self.notices.push(announce_retention(
            &settings,
            store,
            is_compacting.clone(),
            &self.env,
            &self.stop,
        ));
        let runner = Runner {
            compactor: Compactor::new(self.env.clone(), Arc::clone(store), settings, &mut self.registry),
            condition,
            tenure: local
                .tenure
                .clone()
                .filter(|_| self.settings.may_found_bucket(self.role)),
            is_active,
            given: self.settings.given.clone(),
            interval: self.settings.compact.wait_interval,
            env: self.env.clone(),
        };
        let delay = runner.interval.min(START_DELAY);
        spawn(&self.env, "compactor", &self.stop, runner.run(delay));
        Ok(is_compacting)
    }
}

/// Starts a compactor that runs until `stop`, and returns what its HTTP listener serves. The future withdraws its
/// notices, so that default compactors take over at once.
pub fn assemble_compactor(
    settings: &Settings,
    store: Arc<dyn ObjectStore>,
    address: SocketAddr,
    env: &Env,
    stop: &CancellationToken,
) -> anyhow::Result<(Front, Arc<Web>, impl Future<Output = ()> + use<>)> {
    let mut registry = Registry::default();
    metrics::register_process(&mut registry, env);
    let files = SettingsFiles::new(env.clone(), stop.clone(), &mut registry);
    let web = open_web(settings, address, &files)?;
    web.register_metrics(&mut registry);
    web.record_refusals_in(Refusals::without_receiver(env, &mut registry));
    let store: Arc<dyn ObjectStore> = MeteredBucket::wrap(unless_backup(store), env.clock.clone(), &mut registry);
    let compactor = settings.compactor(env)?;
    let condition = Condition::of_explicit(settings, &store, env)?;
    let (is_active, is_compacting) = watch::channel(matches!(condition, Condition::None));
    let retention = announce_retention(&compactor, &store, is_compacting.clone(), env, stop);
    let compactor = Compactor::new(env.clone(), Arc::clone(&store), compactor, &mut registry);
    let peers = Peers {
        bucket: Some(store.clone()),
        ..Peers::default()
    };
    let presence = agreement::start(
        Role::Compact,
        settings,
        (peers, is_compacting),
        &mut registry,
        env,
        stop,
    )?;
    let about = "Narthex compacts a bucket.\n\nSee: /metrics, /api/v1/blocks\n";
    let shown = MetricsHandle::of(registry, settings);
    let router = blocks::routes(Some(store), settings.compactor(env)?, env)
        .merge(Nodes::alone(Role::Compact.component(), address, &shown, env, stop).http_routes());
    let has_data_api = settings.listeners.http_data_api;
    let router = if has_data_api { router } else { Router::new() }.merge(process_routes(about, shown));
    let serves = Serves {
        bucket: true,
        ..Serves::default()
    };
    let router = match has_data_api {
        true => ui::attach(router, serves, settings.tenancy.default_tenant()?),
        false => router,
    };
    let front = Front {
        router: tenancy::guard(router, &settings.tenancy, &web, env)?,
        writes: None,
    };
    let runner = Runner {
        compactor,
        condition,
        tenure: None,
        is_active,
        given: Vec::new(),
        interval: settings.compact.wait_interval,
        env: env.clone(),
    };
    spawn(env, "compactor", stop, runner.run(Duration::ZERO));
    let withdraw = async move {
        for notice in presence.into_iter().chain([retention]) {
            notice.withdraw().await;
        }
    };
    Ok((front, web, withdraw))
}

/// Returns the routes for `/`, the health probes and `/metrics` of a process that is ready as soon as it listens.
pub(super) fn process_routes(about: &'static str, shown: MetricsHandle) -> Router {
    Router::new()
        .route("/", get(about))
        .route("/-/healthy", get("Narthex is healthy.\n"))
        .route("/-/ready", get("Narthex is ready.\n"))
        .route("/metrics", shown.route())
}

fn announce_retention(
    settings: &CompactorSettings,
    store: &Arc<dyn ObjectStore>,
    is_compacting: watch::Receiver<bool>,
    env: &Env,
    stop: &CancellationToken,
) -> Posted {
    let name = notices::process_name(env, &settings.work_dir);
    Posted::keep(
        env,
        store,
        &name,
        std::future::ready(RetentionNotice::of(settings)),
        is_compacting,
        stop,
    )
}

/// What must hold before each pass of a compactor.
enum Condition {
    None,
    /// For a default compactor of a configured bucket. The text is the name of this process's notice.
    Owner(Arc<Tenure>, String),
    /// For an explicit compactor with an identity: no other installation owns the bucket.
    NoOtherOwner(Identity, Arc<dyn ObjectStore>),
}

impl Condition {
    fn of_explicit(settings: &Settings, store: &Arc<dyn ObjectStore>, env: &Env) -> anyhow::Result<Self> {
        let identity = Identity::given(settings, env)?;
        Ok(identity.map_or(Self::None, |identity| Self::NoOtherOwner(identity, store.clone())))
    }
}

/// Runs the passes of a compactor.
struct Runner {
    compactor: Compactor,
    condition: Condition,
    /// What this node knows about its bucket, if it can own one.
    tenure: Option<Arc<Tenure>>,
    /// False while the compactor stands down.
    is_active: watch::Sender<bool>,
    /// The names of the flags that were given.
    given: Vec<String>,
    interval: Duration,
    env: Env,
}

impl Runner {
    async fn run(mut self, delay: Duration) {
        let (clock, interval, mut last) = (Arc::clone(&self.env.clock), self.interval, Report::default());
        clock.sleep(delay).await;
        loop {
            match self.pass(&last).await {
                Ok(report) => {
                    self.is_active.send_replace(report.stood_down.is_none());
                    self.log(&report, &last);
                    if report.stood_down.is_none()
                        && let Err(error) = self.compactor.scrub().await
                    {
                        tracing::warn!(%error, "cannot verify a stored block");
                    }
                    last = report;
                }
                Err(error) => tracing::warn!(%error, "compaction pass failed; retrying in {interval:?}"),
            }
            match (&self.condition, last.stood_down) {
                (Condition::Owner(tenure, _), Some(StandDown::NotOwner)) => {
                    within(&*clock, interval, tenure.gained()).await;
                }
                _ => clock.sleep(interval).await,
            }
        }
    }

    async fn pass(&mut self, last: &Report) -> anyhow::Result<Report> {
        let obstacle = match &self.condition {
            Condition::None => None,
            Condition::Owner(tenure, name) => tenure.obstacle(name, self.env.clock.now()).await?,
            Condition::NoOtherOwner(identity, store) => {
                (identity.is_stranger_to(&**store).await?).then_some(StandDown::OtherOwner)
            }
        };
        if let Some(reason) = obstacle {
            return Ok(self.compactor.stand_down(reason));
        }
        if let Some(tenure) = &self.tenure {
            self.compactor.set_copy_labels(tenure.copy_labels());
        }
        // A pass can take hours, and only its scan shows whether another compactor is still at work.
        self.is_active
            .send_replace(!matches!(last.stood_down, Some(StandDown::RecentBlock(_))));
        Ok(self.compactor.run_once(&|line| tracing::info!("{line}")).await?)
    }

    fn log(&self, report: &Report, last: &Report) {
        let kind = |report: &Report| report.stood_down.as_ref().map(std::mem::discriminant);
        match report.stood_down {
            Some(_) if kind(report) == kind(last) => {}
            Some(reason @ StandDown::ExplicitCompactor) => {
                tracing::info!("this process does not compact, because {reason}")
            }
            Some(reason @ StandDown::NotOwner) => {
                tracing::info!(
                    "this process does not compact, because {reason}; if no other installation uses it, set \
                     --compact.enable, or replace the content of an existing {OWNER_FILE} with {{\"ids\": []}}"
                );
                warn_of_unused(&self.given);
            }
            Some(reason @ StandDown::OtherOwner) => tracing::warn!(
                "the compactor stands down and applies no retention, because {reason}; if that installation has ended, \
                 replace the content of {OWNER_FILE} with {{\"ids\": []}}"
            ),
            Some(reason) => tracing::warn!(
                "the compactor stands down and applies no retention, because {reason}; set --compact.enable to run it \
                 anyway, or --compact.enable=false to silence this"
            ),
            None if report != last && *report != Report::default() => tracing::info!("compaction pass: {report}"),
            None => {}
        }
    }
}
