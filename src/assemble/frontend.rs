//! Wiring of `narthex query-frontend`.

use super::{compact::process_routes, open_web, translate};
use crate::{
    ops::{
        metrics,
        ui::{self, Serves},
        views::nodes::Nodes,
    },
    server::{Front, auth::Web, tenancy},
    settings::Settings,
};
use anyhow::{Context as _, ensure};
use axum::{body::Body, response::Response};
use config::{Role, reload::SettingsFiles};
use membership::limits::LimitBook;
use model::env::Env;
use objstore::TlsConfig;
use prometheus_client::registry::Registry;
use querier::{
    frontend::Frontend,
    http::proxy::{self, Downstream, Transport},
    limits::ReadLimits,
};
use receiver::api::refusals::Refusals;
use reqwest::{Url, redirect::Policy};
use rules::client::describe;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds a query frontend, and returns what its HTTP listener serves.
pub(crate) fn assemble_frontend(
    settings: &Settings,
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
    let downstream = downstream(settings, env)?;
    tracing::info!(downstream = downstream.url, %address, "query frontend started");
    let frontend = Frontend::new(env.clone(), settings.separate_frontend(env)?, &mut registry);
    let querier = translate::querier(settings, env);
    let book = Arc::<LimitBook>::default();
    if let Some(path) = &settings.tenancy.limits_file {
        book.follow_file(path.clone(), &files)?;
    }
    let limits = ReadLimits::new(translate::read_quota(settings, env), book, &mut registry);
    let api = proxy::routes_within(limits, env.clone(), querier, frontend, downstream, &mut registry);
    let about = "Narthex splits and caches queries for another server.\n\nSee: /api/v1/query_range, /metrics\n";
    let serves = Serves {
        queries: true,
        ..Serves::default()
    };
    let shown = metrics::MetricsHandle::of(registry, settings);
    let health = Nodes::alone(Role::QueryFrontend.component(), address, &shown, env, stop).http_routes();
    let router = ui::attach(
        api.merge(health).merge(process_routes(about, shown)),
        serves,
        settings.tenancy.default_tenant()?,
    );
    let router = tenancy::guard(router, &settings.tenancy, &web, env)?;
    let front = Front {
        router: tenancy::with_thanos_reads(router, settings, true, env),
        writes: None,
    };
    Ok((front, web))
}

pub(super) fn downstream(settings: &Settings, env: &Env) -> anyhow::Result<Downstream> {
    let flags = &settings.frontend;
    let url = flags.downstream_url.as_ref();
    let url = url.context("--query-frontend.downstream-url is required, such as http://localhost:9090")?;
    let url = Url::parse(url.expose()).ok();
    let url = url.filter(|url| matches!(url.scheme(), "http" | "https") && url.query().or(url.fragment()).is_none());
    let url = url.context("--query-frontend.downstream-url must be http[s]://HOST[:PORT][/PREFIX]")?;
    ensure!(
        url.username().is_empty() && url.password().is_none(),
        "--query-frontend.downstream-url must not contain credentials: each client's Authorization header is passed on"
    );
    let tls = match &flags.downstream_tls_file {
        Some(path) => config::parse(&config::read(&*env.fs, path)?).with_context(|| path.display().to_string())?,
        None => TlsConfig::default(),
    };
    let tls = tls
        .load(false, true, env)
        .context("--query-frontend.downstream-tls-file")?;
    let client = objstore::http_client(Some(tls), Policy::none()).connect_timeout(CONNECT_TIMEOUT);
    let client = match flags.proxy_from_environment.unwrap_or(settings.is_thanos()) {
        true => client.build()?,
        false => client.no_proxy().build()?,
    };
    let shown = url.as_str().trim_end_matches('/').to_owned();
    let transport: Transport = Arc::new(move |request| {
        let (parts, body) = request.into_parts();
        let Some(url) = below(&url, &parts.uri) else {
            return Box::pin(async { Err("the path is not below --query-frontend.downstream-url".to_owned()) });
        };
        let response = client
            .request(parts.method, url)
            .headers(parts.headers)
            .body(body)
            .send();
        Box::pin(async move { Ok(Response::from(response.await.map_err(describe)?).map(Body::new)) })
    });
    Ok(Downstream {
        url: shown,
        transport,
        retries: flags.downstream_retries,
        forward_headers: flags.forward_headers.clone(),
    })
}

/// Appends the path and query of `target` to `base`. Returns `None` if the URL library would change the path, as it
/// does for `..` and `\`.
fn below(base: &Url, target: &http::Uri) -> Option<Url> {
    let (mut url, path) = (
        base.clone(),
        format!("{}{}", base.path().trim_end_matches('/'), target.path()),
    );
    url.set_path(&path);
    url.set_query(target.query());
    (url.path() == path).then_some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_appended_to_the_base_path_unless_it_would_escape_it() {
        let base = Url::parse("http://host/t/acme/").unwrap();
        let joined = |target: &str| below(&base, &target.parse().unwrap()).map(String::from);
        assert_eq!(
            joined("/api/v1/labels?a=%20").unwrap(),
            "http://host/t/acme/api/v1/labels?a=%20"
        );
        for target in ["/../beta", "/a/%2e%2E/%2e./beta", "/..\\beta"] {
            assert_eq!(joined(target), None, "{target}");
        }
    }
}
