//! Applies the tenancy settings: the guard in front of all routes, and the rewriting of incoming series.

use crate::{
    server::auth::{Field, Guard, Tenancy, ThanosReads, Web, strip_path_tenant},
    settings::{Settings, TenancySettings},
};
use anyhow::{Context, ensure};
use axum::{Router, extract::Request, middleware};
use config::{
    self,
    reload::{self, SettingsFiles},
};
use model::{env::Env, tenant::DEFAULT_TENANT, time::TimeRange};
use querier::http::{DefaultRange, DefaultStep};
use receiver::{Receiver, series::rewrite::RewriteRules};
use std::sync::Arc;
use tower::util::MapRequest;

/// Loads the web configuration (TLS and credentials) and reloads it on change.
pub fn open_web(settings: &TenancySettings, files: &SettingsFiles) -> anyhow::Result<Arc<Web>> {
    match &settings.web_config_file {
        Some(path) => Web::follow(path.clone(), files),
        None => Ok(Web::open()),
    }
}

/// Returns whether no authentication or tenant resolution is configured, so that requests may bypass the guard.
pub fn is_open(settings: &TenancySettings) -> bool {
    settings.web_config_file.is_none()
        && settings.headers.is_empty()
        && settings.default == DEFAULT_TENANT
        && !settings.basic_auth
        && settings.certificate_field.is_none()
}

/// Puts access control before the routes, and serves them below `/t/TENANT` too.
pub fn guard(router: Router, settings: &TenancySettings, web: &Arc<Web>, env: &Env) -> anyhow::Result<Router> {
    let headers = settings.headers.iter().map(|name| {
        let header = name.parse();
        header.with_context(|| format!("--tenant.header {name:?} is not a valid header name"))
    });
    let tenancy = Tenancy {
        headers: headers.collect::<anyhow::Result<_>>()?,
        default: settings.default_tenant()?,
        basic_auth: settings.basic_auth,
        certificate_field: settings.certificate_field.as_deref().and_then(Field::named),
    };
    let guard = Arc::new(Guard {
        web: Arc::clone(web),
        tenancy,
        spawn: Arc::clone(&env.spawn),
    });
    let handle = move |request: Request, next: middleware::Next| Guard::handle(Arc::clone(&guard), request, next);
    let guarded: Router = router.layer(middleware::from_fn(handle)).with_state(());
    Ok(Router::new().fallback_service(MapRequest::new(guarded, strip_path_tenant)))
}

/// Applies the Thanos compatibility settings for reads (tenant selection, default step and default time range) to
/// `router`, which belongs to a querier or a query frontend and already has access control.
pub(crate) fn with_thanos_reads(router: Router, settings: &Settings, is_frontend: bool, env: &Env) -> Router {
    let (flags, clock) = (settings.thanos.clone(), env.clock.clone());
    let slides = settings
        .enable_feature
        .iter()
        .any(|name| name == "metadata-default-time-range");
    let lookup_ms = match flags.lookup_range.as_millis() as i64 {
        0 if slides => 3_600_000,
        given => given,
    };
    if !flags.is_thanos && lookup_ms == 0 {
        return router;
    }
    let reads = match (is_frontend, flags.enforces_tenancy) {
        (true, _) => ThanosReads::Forwarded,
        (false, true) => ThanosReads::Enforced,
        (false, false) => ThanosReads::Open,
    };
    let mark = move |mut request: Request| {
        let extensions = request.extensions_mut();
        if flags.is_thanos {
            extensions.insert(reads);
            if !is_frontend {
                extensions.insert(DefaultStep(flags.default_step));
            }
        }
        if lookup_ms > 0 {
            let now = clock.now();
            let range = TimeRange::new(now.saturating_sub(lookup_ms), now);
            extensions.insert(if slides {
                DefaultRange::Sliding(range)
            } else {
                DefaultRange::Fixed(range)
            });
        }
        request
    };
    Router::new().fallback_service(MapRequest::new(router, mark))
}

/// Gives the receiver its relabel rules and tenant label, now and whenever the rules file changes.
pub fn install_rewrite_rules(
    receiver: &Arc<Receiver>,
    settings: &TenancySettings,
    files: &SettingsFiles,
) -> anyhow::Result<()> {
    let receiver = Arc::clone(receiver);
    follow_rewrite_rules(settings, files, move |rules| receiver.set_rewrite_rules(rules))
}

/// Passes the relabel rules and the tenant label to `install`, now and after each reload.
pub(crate) fn follow_rewrite_rules(
    settings: &TenancySettings,
    files: &SettingsFiles,
    install: impl Fn(RewriteRules) + Send + Sync + 'static,
) -> anyhow::Result<()> {
    let tenant_label = settings.series_label.clone();
    if let Some(name) = &tenant_label {
        ensure!(
            model::label::is_legacy_name(name) && name != model::label::METRIC_NAME,
            "--tenant.series-label {name:?} is not a valid, removable label name"
        );
    }
    let Some(path) = settings.relabel_config_file.clone() else {
        if tenant_label.is_some() {
            install(RewriteRules {
                tenant_label,
                ..RewriteRules::default()
            });
        }
        return Ok(());
    };
    let shown = path.display().to_string();
    let apply = move |text: &str| {
        let relabel = crate::settings::relabel::relabel_rules(text).with_context(|| shown.clone())?;
        let tenant_label = tenant_label.clone();
        install(RewriteRules { relabel, tenant_label });
        Ok(())
    };
    let read = move |env: &Env| reload::read(env, &path);
    files.follow("relabelling", read, apply)
}
