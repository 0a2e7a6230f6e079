//! The Google Cloud Storage backend (`type: GCS`).

mod account;
mod emulator;

pub use account::GoogleTokens;

use super::{
    Opened,
    client::Connector,
    http::{HttpConfig, check_name, endpoint_url},
    layout::Deletion,
    listing::Listings,
    no_effect,
    parts::Parts,
    retry::retry,
    token::{adopted, header_safe},
    variables::Variables,
};
use anyhow::{Context, ensure};
use config::{self, ByteSize, Secret};
use model::env::Env;
use object_store::{
    client::HttpClient,
    gcp::{GcpCredential, GoogleCloudStorageBuilder, GoogleConfigKey as Key},
};
use serde::Deserialize;
use serde_json::Value;
use std::sync::Arc;

/// The `config` section for `type: GCS`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct GcsConfig {
    bucket: String,
    /// The content of a credentials file.
    service_account: Secret,
    use_grpc: bool,
    grpc_conn_pool_size: usize,
    chunk_size_bytes: ByteSize,
    http_config: HttpConfig,
    max_retries: usize,
}

pub(super) fn open(config: &GcsConfig, variables: &Variables, env: &Env) -> anyhow::Result<Opened> {
    check_name("config.bucket", &config.bucket)?;
    if config.use_grpc {
        no_effect("config.use_grpc", "requests use HTTP");
    }
    if config.grpc_conn_pool_size > 0 {
        no_effect("config.grpc_conn_pool_size", "requests use HTTP");
    }
    let mut clients = config.http_config.clients(env)?;
    let mut parts = Parts::sized("config.chunk_size_bytes", config.chunk_size_bytes.0);
    let (mut builder, account) = match config.service_account.is_empty() {
        true => {
            let builder = GoogleCloudStorageBuilder::from_env();
            let account = default_account(&builder, variables, env)?;
            (builder, account)
        }
        false => (GoogleCloudStorageBuilder::new(), Some(config.service_account.clone())),
    };
    if let Some(host) = variables.get("STORAGE_EMULATOR_HOST") {
        let url = endpoint_url(host, true).context("STORAGE_EMULATOR_HOST")?;
        tracing::warn!("STORAGE_EMULATOR_HOST redirects GCS requests to {url}");
        builder = builder.with_base_url(url.as_str().trim_end_matches('/'));
        clients.store = HttpClient::new(emulator::JsonUploads(clients.store));
        parts = Parts::Disabled;
        if account.is_none() {
            builder = builder.with_bearer_token("emulator");
        }
    }
    if let Some(account) = account {
        let json: Value = account
            .expose()
            .parse()
            .context("the credentials (service_account) are not valid JSON")?;
        ensure!(
            json.is_object(),
            "the credentials (service_account) must be a JSON object"
        );
        if let Some(url) = json["gcs_base_url"].as_str() {
            ensure!(
                url.contains("://") && endpoint_url(url, false).is_ok() && url.parse::<http::Uri>().is_ok(),
                "gcs_base_url in the credentials is not a URL"
            );
        }
        builder = match json["type"].as_str() {
            None | Some("service_account") => builder.with_service_account_key(account.expose()),
            _ => builder.with_credentials(account::provider(
                json,
                vec![account::CLOUD_SCOPE.to_owned()],
                clients.credentials.clone(),
                env,
            )?),
        };
    }
    let builder = builder
        .with_bucket_name(&config.bucket)
        .with_retry(retry(config.max_retries));
    let plain = builder
        .clone()
        .with_http_connector(Connector(clients.credentials))
        .build()
        .context("set up the client")?;
    let check = |credential: &GcpCredential| header_safe("the access token", &credential.bearer).map(drop);
    let builder = builder
        .with_credentials(adopted(plain.credentials().clone(), check, env))
        .with_http_connector(Connector(HttpClient::new(Listings(clients.store))));
    Ok(Opened {
        store: Arc::new(builder.build().context("set up the client")?),
        shown: format!("gs://{}", config.bucket),
        parts,
        deletion: Deletion::Native,
    })
}

/// Reads the Application Default Credentials file. Returns `None` if there is none, or if other environment variables
/// already give `builder` credentials.
fn default_account(
    builder: &GoogleCloudStorageBuilder,
    variables: &Variables,
    env: &Env,
) -> anyhow::Result<Option<Secret>> {
    let has_account = [Key::ServiceAccount, Key::ServiceAccountKey]
        .iter()
        .any(|key| builder.get_config_value(key).is_some());
    if has_account || variables.get("GOOGLE_BEARER_TOKEN").is_some() {
        return Ok(None);
    }
    account::default_file(variables, env)
}
