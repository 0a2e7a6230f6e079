//! Wiring of the sidecar.

use super::{Addresses, Assembly, exposure::check_grpc, open_web, receive::with_otlp, store::services_of, translate};
use crate::{
    env::spawn,
    ops::{
        metrics::{self, MetricsHandle, grpc::GrpcMetrics},
        ui::{self, Serves},
        views::nodes::Nodes,
    },
    server::{Front, grpc_tls, tenancy},
    settings::{Settings, bucket},
};
use anyhow::Context as _;
use axum::{Router, http::StatusCode, routing::get};
use config::{
    Role,
    reload::{self, SettingsFiles},
};
use futures::future::BoxFuture;
use model::env::Env;
use prometheus_client::registry::Registry;
use proto::thanos::StoreService;
use receiver::api::refusals::Refusals;
use sidecar::{
    api::Prometheus,
    reloader::{Reloader, ReloaderSettings},
    server::{Sidecar, SidecarSettings},
    setup::Requirements,
    shipper::{Shipper, ShipperSettings},
};
use std::{path::absolute, sync::Arc};
use storage::bucket::MeteredBucket;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Builds a sidecar. The returned future must be polled; it ends, with an error, only if Prometheus is configured
/// unsafely.
pub(crate) fn assemble_sidecar(
    settings: &Settings,
    addresses: Addresses,
    env: &Env,
    stop: &CancellationToken,
) -> anyhow::Result<(Assembly, BoxFuture<'static, anyhow::Error>)> {
    let (flags, mut registry) = (&settings.sidecar, Registry::default());
    metrics::register_process(&mut registry, env);
    let files = SettingsFiles::new(env.clone(), stop.clone(), &mut registry);
    let (security, authenticates) = grpc_tls::open(Role::Sidecar, settings, &files)?;
    let web = open_web(settings, addresses.http, &files)?;
    check_grpc(settings, (addresses.grpc, authenticates), &web, &mut registry)?;
    web.register_metrics(&mut registry);
    let refusals = Refusals::without_receiver(env, &mut registry);
    web.record_refusals_in(refusals.clone());

    let prometheus = Arc::new(connect(settings, env)?);
    let has_bucket = settings.has_bucket();
    let needs_uncompacted = has_bucket && !flags.shipper_ignore_unequal_block_size;
    let own = SidecarSettings {
        default_tenant: settings.tenancy.default_tenant()?,
        min_time: settings.store.store_min_time,
        requirements: Requirements {
            uncompacted_blocks: needs_uncompacted.then(|| flags.shipper_meta_file_name.clone()),
        },
    };
    let sidecar = Arc::new(Sidecar::new(prometheus.clone(), own, env, &mut registry));
    if let Some(reloader) = reloader(settings, env, &mut registry)? {
        spawn(env, "reloader", stop, reloader.run(prometheus));
    }
    let mut bucket_shown = String::new();
    if has_bucket {
        let bucket = bucket::open(settings, env)?;
        let store = MeteredBucket::wrap(
            crate::backup_guard::unless_backup(bucket.store),
            env.clock.clone(),
            &mut registry,
        );
        let uploads = ShipperSettings {
            dir: flags.tsdb_path.clone(),
            state_file: flags.shipper_meta_file_name.clone(),
            upload_compacted: flags.shipper_upload_compacted,
        };
        let shipper = Shipper::new(uploads, store, env, &mut registry).context("--tsdb.path")?;
        let (sidecar, interval) = (sidecar.clone(), flags.shipper_interval);
        let ship = async move { sidecar.ship(shipper, interval).await };
        spawn(env, "shipper", stop, ship);
        bucket_shown = bucket.shown;
    } else {
        for flag in settings
            .given
            .iter()
            .filter(|flag| flag.starts_with("shipper.") || *flag == "tsdb.path")
        {
            tracing::warn!("--{flag} has no effect: no bucket is configured");
        }
    }

    let (described, followed, is_thanos) = (sidecar.clone(), sidecar.clone(), settings.is_thanos());
    let service = StoreService::new(
        sidecar.clone(),
        move || {
            if is_thanos {
                described.describe_with_tenant()
            } else {
                described.describe()
            }
        },
        querier::endpoint::selectors_of,
    )
    .with_quota(translate::read_quota(settings, env), env.clone())
    .with_inventory(sidecar.clone())
    .with_oldest_sample(move || followed.oldest_sample())
    .with_thanos_tenancy(is_thanos)
    .with_default_tenant(settings.tenancy.default_tenant()?)
    .with_concurrency(settings.store.store_concurrency)
    .with_chunk_encoder(storage::chunk::encode_samples);
    let services = GrpcMetrics::register(&mut registry, env).measure(services_of(service, None, env.clone())?);
    let shown = MetricsHandle::of(registry, settings);
    let nodes = Nodes::alone(Role::Sidecar.component(), addresses.grpc, &shown, env, stop);
    nodes.serve_senders(refusals);
    let router = routes(shown, sidecar.readiness()).merge(nodes.http_routes());
    let router = ui::attach(router, Serves::default(), settings.tenancy.default_tenant()?);
    let front = Front {
        router: tenancy::guard(router, &settings.tenancy, &web, env)?,
        writes: None,
    };
    let services = with_otlp(services, &front);
    let assembly = Assembly {
        usage: None,
        notices: Vec::new(),
        front,
        services: services.into_axum_router().merge(nodes.grpc_routes()).into(),
        web,
        bucket_shown,
        security,
        ready: sidecar.readiness(),
        ingester: None,
        membership: None,
        ruler: None,
        write_front: None,
        write_handler: None,
    };
    Ok((assembly, Box::pin(async move { sidecar.follow().await })))
}

/// Validates the sidecar's own settings, without contacting Prometheus.
pub(super) fn check(settings: &Settings, env: &Env) -> anyhow::Result<()> {
    connect(settings, env)?;
    reloader(settings, env, &mut Registry::default()).map(drop)
}

fn reloader(settings: &Settings, env: &Env, registry: &mut Registry) -> anyhow::Result<Option<Reloader>> {
    let flags = &settings.sidecar;
    if flags.reloader_config_file.is_none() && flags.reloader_rule_dirs.is_empty() {
        return Ok(None);
    }
    let watched = ReloaderSettings {
        config_file: flags.reloader_config_file.clone(),
        output_file: flags.reloader_config_envsubst_file.as_ref().map(absolute).transpose()?,
        rule_dirs: flags.reloader_rule_dirs.clone(),
    };
    Reloader::new(watched, env, registry).map(Some)
}

fn connect(settings: &Settings, env: &Env) -> anyhow::Result<Prometheus> {
    let flags = &settings.sidecar;
    let read = |path| anyhow::Ok(config::parse(&reload::read(env, path)?)?);
    let http = flags.prometheus_http_client_file.as_deref().map(read).transpose();
    let http = http.context("--prometheus.http-client-file")?.unwrap_or_default();
    Prometheus::new(flags.prometheus_url.expose(), http, settings.query_timeout, env).context("--prometheus.url")
}

fn routes(shown: MetricsHandle, ready: watch::Receiver<bool>) -> Router {
    let ready = async move || match *ready.borrow() {
        true => (StatusCode::OK, "Narthex is ready.\n"),
        false => (
            StatusCode::SERVICE_UNAVAILABLE,
            "Narthex is waiting for Prometheus; see the log.\n",
        ),
    };
    let about = "Narthex serves a Prometheus server over gRPC. Pass that address to queriers with --endpoint.\n\n\
                 See: /metrics, /-/ready\n";
    Router::new()
        .route("/", get(about))
        .route("/-/healthy", get("Narthex is healthy.\n"))
        .route("/-/ready", get(ready))
        .route("/metrics", shown.route())
}
