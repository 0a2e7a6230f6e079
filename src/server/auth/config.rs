//! The web configuration file in Prometheus's format, extended by `bearer_tokens`, `client_certificates` and roles.
//!
//! Relative paths are resolved against the file's directory. The file and those it names are polled for changes, so
//! that certificates can be rotated without a restart.

use super::{
    credentials::{self, Certificate, Token, User},
    denial::Reason,
    rate_limit::{RateLimit, RateLimitConfig},
    users::Users,
};
use crate::{
    metric_labels::label_value,
    server::tls::{Protections, ServerTls, read_all, without_digest},
};
use anyhow::{Context, ensure};
use axum::http::HeaderMap;
use config::{
    self,
    reload::{self, SettingsFiles},
};
use model::env::{Clock, Env};
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use receiver::api::refusals::Refusals;
use rustls::ServerConfig;
use serde::Deserialize;
use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};
use tracing_mutex::parkinglot::RwLock;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct File {
    tls_server_config: Option<ServerTls>,
    http_server_config: HttpServer,
    rate_limit: RateLimitConfig,
    basic_auth_users: HashMap<String, User>,
    bearer_tokens: Vec<Token>,
    client_certificates: Vec<Certificate>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct HttpServer {
    http2: Option<bool>,
    headers: HashMap<String, String>,
}

/// The settings loaded from one version of the web configuration file.
#[derive(Default)]
pub struct Access {
    /// The listener's TLS configuration; `None` if it serves plain HTTP.
    pub tls: Option<Arc<ServerConfig>>,
    pub(crate) protections: Protections,
    pub(super) users: Users,
    /// Headers that are added to every response.
    pub(super) headers: HeaderMap,
    pub(super) rate_limit: Option<(RateLimit, Arc<dyn Clock>)>,
}

/// The current web configuration.
#[derive(Default)]
pub struct Web {
    current: RwLock<Arc<Access>>,
    denied: Family<[(&'static str, &'static str); 1], Counter>,
    uses: Family<[(&'static str, String); 1], Counter>,
    refusals: OnceLock<Refusals>,
}

impl Web {
    /// Returns the configuration used without a file: plain HTTP and no authentication.
    pub fn open() -> Arc<Self> {
        Arc::default()
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        Reason::ALL.into_iter().for_each(|reason| drop(self.denied(reason)));
        registry.register(
            "narthex_http_requests_denied",
            "HTTP requests refused by access control",
            self.denied.clone(),
        );
        let help = "HTTP requests by the credential of the web configuration file that they presented";
        registry.register("narthex_http_requests_authenticated", help, self.uses.clone());
    }

    pub(super) fn count_use(&self, credential: &str) {
        self.uses
            .get_or_create(&[("credential", label_value(credential))])
            .inc();
    }

    /// Sets where the listener records the writes that it refuses. Only the first call has an effect.
    pub(crate) fn record_refusals_in(&self, refusals: Refusals) {
        self.refusals.get_or_init(|| refusals);
    }

    pub(crate) fn refusals(&self) -> Option<&Refusals> {
        self.refusals.get()
    }

    pub(super) fn denied(&self, reason: Reason) -> Counter {
        self.denied.get_or_create_owned(&[("reason", reason.label())])
    }

    /// Loads the file at `path`, and reloads it whenever it or a file it names changes.
    pub fn follow(path: PathBuf, files: &SettingsFiles) -> anyhow::Result<Arc<Self>> {
        let web = Self::open();
        let (target, reload_env) = (Arc::clone(&web), files.env.clone());
        let file = path.clone();
        let read = move |env: &Env| {
            let text = reload::read(env, &file)?;
            let tls = config::parse::<File>(&text)
                .with_context(|| file.display().to_string())?
                .tls_server_config;
            let named = tls.iter().flat_map(ServerTls::files).collect();
            read_all(env, text, &file, named)
        };
        let apply = move |text: &str| {
            let access =
                access(without_digest(text), &path, &reload_env).with_context(|| path.display().to_string())?;
            let previous = target.access();
            access.protections.ensure_keeps(previous.protections)?;
            access.users.ensure_keeps_restrictions(&previous.users)?;
            *target.current.write() = Arc::new(access);
            Ok(())
        };
        files.follow("web configuration", read, apply)?;
        Ok(web)
    }

    /// Returns the current configuration.
    pub fn access(&self) -> Arc<Access> {
        Arc::clone(&self.current.read())
    }
}

fn access(text: &str, path: &Path, env: &Env) -> anyhow::Result<Access> {
    let file: File = config::parse(text)?;
    let certificate_roles = !file.client_certificates.is_empty();
    let users = credentials::users(file.basic_auth_users, file.bearer_tokens, file.client_certificates)?;
    let tls = file.tls_server_config.and_then(ServerTls::if_configured);
    let protections = Protections {
        requires_credentials: !users.is_empty(),
        certificate_roles,
        ..tls.as_ref().map(ServerTls::protections).unwrap_or_default()
    };
    ensure!(
        protections.verifies_certificates || !certificate_roles,
        "client_certificates needs client_ca_file and client_auth_type in tls_server_config"
    );
    let mut tls = tls
        .map(|tls| tls.config(path, env))
        .transpose()
        .context("tls_server_config")?;
    match (&mut tls, file.http_server_config.http2) {
        (Some(tls), Some(false)) => tls.alpn_protocols.retain(|protocol| protocol != b"h2"),
        (None, Some(false)) => tracing::warn!("http_server_config.http2 has no effect without TLS"),
        _ => {}
    }
    let rate_limit = RateLimit::new(file.rate_limit).context("rate_limit")?;
    Ok(Access {
        tls: tls.map(Arc::new),
        protections,
        users,
        headers: HeaderMap::try_from(&file.http_server_config.headers).context("http_server_config.headers")?,
        rate_limit: rate_limit.map(|limit| (limit, env.clock.clone())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_web_config_errors_name_the_problem_without_secrets() {
        let env = crate::env::real(tokio::runtime::Runtime::new().unwrap().handle().clone());
        for (text, phrase) in [
            ("basic_auth_users: {a: secret}", "no bcrypt hash"),
            ("bearer_tokens: [{token: secret}]", "tenant"),
            ("bearer_tokens: [{token: secret, tenant: a, roles: }]", "roles is empty"),
            (
                "bearer_tokens: [{token: secret, roles: [read], tenants: }]",
                "tenants is empty",
            ),
            ("bearer_tokens: [{token: secret, roles: [raed]}]", "read"),
            ("basic_auth_users: {a: {password_hash: secret, role: [read]}}", "roles"),
            ("bearer_tokens: [{token: secret, tenant: a, selector: []}]", "selector"),
            ("bearer_tokens: [{token: secret, tenant: a, selector: }]", "selector"),
            (
                "bearer_tokens: [{token: secret, tenant: a, selector: '{}'}]",
                "selector",
            ),
            (
                "bearer_tokens: [{token: secret, tenant: a, selector: team}]",
                "label matchers",
            ),
            (
                "bearer_tokens: [{token: secret, tenant: a, selector: {team: a}}]",
                "selector",
            ),
            (
                "bearer_tokens: [{token: secret, tenant: a, selectors: '{a=`b`}'}]",
                "selectors",
            ),
            (
                "bearer_tokens: [{token: secret, tenant: a, selector: '{a=`b`} or c'}]",
                "selector",
            ),
            (
                "bearer_tokens: [{token: secret, tenant: a, selector: '{tenant_id=`a`}'}]",
                "reserved",
            ),
            ("client_certificates: [{common_name: a}]", "client_ca_file"),
            ("rate_limit: {interval: 1s}", "burst"),
            ("basic_auth_user: {}", "basic_auth_user"),
            ("bearer_tokens: [{tenant: a/b, token: x}]", "tenant"),
            ("bearer_tokens: [{tenant: a}]", "either token"),
            ("bearer_tokens: [{tenant: a, token_sha256: zz}]", "64"),
            ("bearer_tokens: [{tenant: a, token: x}, {tenant: b, token: x}]", "twice"),
            (
                "tls_server_config: {cert_file: /nowhere, key_file: /nowhere}",
                "cert_file",
            ),
            ("tls_server_config: {cert_file: /nowhere}", "key_file is missing"),
        ] {
            let error = match access(text, Path::new("/x/web.yml"), &env) {
                Ok(_) => panic!("{text} was accepted"),
                Err(error) => format!("{error:#}"),
            };
            assert!(error.contains(phrase), "{text}: {error}");
            assert!(!error.contains("secret"), "{error}");
        }
        for fine in [
            "",
            "tls_server_config: {}",
            "http_server_config: {http2: true, headers: {X-Frame-Options: deny}}",
        ] {
            assert!(access(fine, Path::new("web.yml"), &env).unwrap().users.is_empty());
        }
    }
}
