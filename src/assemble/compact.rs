//! Wiring of the compactor: inside a receiver, or as a process of its own.

use super::{Build, local::Local, open_web};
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
    settings::{Settings, is_compactor_flag},
};
use anyhow::ensure;
use axum::{Router, routing::get};
use config::{Role, reload::SettingsFiles};
use model::env::Env;
use object_store::ObjectStore;
use prometheus_client::registry::Registry;
use receiver::api::refusals::Refusals;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use storage::{
    bucket::MeteredBucket,
    compact::{Compactor, CompactorSettings, Report},
};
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
    let has_own_bucket = !settings.has_bucket();
    if !settings.runs_compactor(role) {
        let given = settings.given.iter();
        for flag in given.filter(|flag| is_compactor_flag(flag) && *flag != "compact.enable") {
            tracing::warn!(
                "--{flag} does not change the bucket: set --compact.enable, or give it to `narthex compact`"
            );
        }
        return Ok(None);
    }
    let served = settings.marked_blocks_served();
    if compactor.delete_delay < served {
        ensure!(
            !settings.given.iter().any(|flag| flag == "delete-delay"),
            "--delete-delay must be at least {served:?} (--store.ignore-deletion-marks-delay plus --store.sync-interval), \
             or queries would read deleted blocks"
        );
        compactor.delete_delay = served;
    }
    if has_own_bucket && !settings.given.iter().any(|flag| flag == "delete-delay") {
        compactor.redundant_delay = Some(served.saturating_add(LONGEST_READ));
    }
    compactor.stand_down = settings.compact.compact_enable.is_none();
    Ok(Some(compactor))
}

impl Build<'_> {
    /// Starts the embedded compactor if the process has one.
    pub(super) fn start_compactor(&mut self, local: &Local) -> anyhow::Result<()> {
        let (Some(settings), Some(store)) = (embedded(self.role, self.settings, &self.env)?, &local.bucket) else {
            return Ok(());
        };
        self.notices
            .push(announce_retention(&settings, store, &self.env, &self.stop));
        let compactor = Compactor::new(self.env.clone(), Arc::clone(store), settings, &mut self.registry);
        let interval = self.settings.compact.wait_interval;
        let delay = interval.min(START_DELAY);
        keep_compacting(compactor, delay, interval, &self.env, &self.stop);
        Ok(())
    }
}

/// Starts a compactor that runs until `stop`, and returns what its HTTP listener serves.
pub fn assemble_compactor(
    settings: &Settings,
    store: Arc<dyn ObjectStore>,
    address: SocketAddr,
    env: &Env,
    stop: &CancellationToken,
) -> anyhow::Result<(Front, Arc<Web>)> {
    let mut registry = Registry::default();
    metrics::register_process(&mut registry, env);
    let files = SettingsFiles::new(env.clone(), stop.clone(), &mut registry);
    let web = open_web(settings, address, &files)?;
    web.register_metrics(&mut registry);
    web.record_refusals_in(Refusals::without_receiver(env, &mut registry));
    let store: Arc<dyn ObjectStore> = MeteredBucket::wrap(unless_backup(store), env.clock.clone(), &mut registry);
    let compactor = settings.compactor(env)?;
    announce_retention(&compactor, &store, env, stop);
    let compactor = Compactor::new(env.clone(), Arc::clone(&store), compactor, &mut registry);
    let peers = Peers {
        bucket: Some(store.clone()),
        ..Peers::default()
    };
    agreement::start(Role::Compact, settings, peers, &mut registry, env, stop)?;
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
    keep_compacting(compactor, Duration::ZERO, settings.compact.wait_interval, env, stop);
    Ok((front, web))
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
    env: &Env,
    stop: &CancellationToken,
) -> Posted {
    let name = notices::process_name(env, &settings.work_dir);
    Posted::keep(
        env,
        store,
        &name,
        std::future::ready(RetentionNotice::of(settings)),
        stop,
    )
}

fn keep_compacting(mut compactor: Compactor, delay: Duration, interval: Duration, env: &Env, stop: &CancellationToken) {
    let clock = Arc::clone(&env.clock);
    let passes = async move {
        clock.sleep(delay).await;
        let mut last = Report::default();
        loop {
            match compactor.run_once(&|line| tracing::info!("{line}")).await {
                Ok(report) => {
                    log_pass(&report, &last);
                    if report.stood_down.is_none()
                        && let Err(error) = compactor.scrub().await
                    {
                        tracing::warn!(%error, "cannot verify a stored block");
                    }
                    last = report;
                }
                Err(error) => tracing::warn!(%error, "compaction pass failed; retrying in {interval:?}"),
            }
            clock.sleep(interval).await;
        }
    };
    spawn(env, "compactor", stop, passes);
}

fn log_pass(report: &Report, last: &Report) {
    match (report.stood_down, last.stood_down) {
        (Some(block), None) => tracing::warn!(
            %block,
            "another compactor works on this bucket, so this one stands down and applies no retention; \
             set --compact.enable to run it anyway, or --compact.enable=false to silence this"
        ),
        (None, _) if report != last && *report != Report::default() => tracing::info!("compaction pass: {report}"),
        _ => {}
    }
}
