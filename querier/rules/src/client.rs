//! HTTP targets in Thanos's endpoint YAML: Alertmanagers, queriers and remote write receivers.

use anyhow::{Context as _, bail, ensure};
use config::{Node, Secret};
use model::{env::Env, tenant::Tenant, time::parse_duration};
use objstore::TlsConfig;
use querier::endpoint::discovery::{Discovery, Resolve, Targets};
use reqwest::{RequestBuilder, Response, Url, redirect::Policy};
use serde::Deserialize;
use std::{path::PathBuf, sync::Arc, time::Duration};

/// The most bytes of an error response that are read.
const ERROR_BYTES_MAX: usize = 1024;

/// Authentication and TLS, with the keys of Prometheus.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct HttpConfig {
    basic_auth: BasicAuth,
    authorization: Authorization,
    bearer_token: Secret,
    bearer_token_file: String,
    proxy_url: Secret,
    tls_config: TlsConfig,
}

pub(crate) const HTTP_KEYS: [&str; 6] = [
    "basic_auth",
    "authorization",
    "bearer_token",
    "bearer_token_file",
    "proxy_url",
    "tls_config",
];

#[derive(Default, Deserialize)]
#[serde(default)]
struct BasicAuth {
    username: String,
    password: Secret,
    password_file: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Authorization {
    credentials: Secret,
    credentials_file: String,
}

/// An HTTP client with its credentials.
pub struct Client {
    http: reqwest::Client,
    config: HttpConfig,
    env: Env,
}

impl Client {
    /// Loads the certificates and checks the credentials.
    pub fn new(config: HttpConfig, timeout: Duration, env: &Env) -> anyhow::Result<Self> {
        let tls = config.tls_config.load(false, true, env).context("tls_config")?;
        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .timeout(timeout)
            .redirect(Policy::none());
        let builder = match config.proxy_url.expose() {
            "" => builder.no_proxy(),
            url => builder.proxy(reqwest::Proxy::all(url).ok().context("invalid proxy_url")?),
        };
        let client = Self {
            http: builder.build()?,
            config,
            env: env.clone(),
        };
        client.authenticate(client.http.post("http://localhost")).map(drop)?;
        Ok(client)
    }

    /// Credential files are read for each request, so that they can be rotated.
    fn authenticate(&self, request: RequestBuilder) -> anyhow::Result<RequestBuilder> {
        let secret = |inline: &Secret, file: &str| match (inline.expose(), file) {
            (inline, "") => Ok(inline.to_owned()),
            ("", file) => Ok(config::read(&*self.env.fs, file.as_ref())?.trim().to_owned()),
            _ => bail!("give a credential either inline or as a file"),
        };
        let HttpConfig {
            basic_auth,
            authorization,
            bearer_token,
            bearer_token_file,
            ..
        } = &self.config;
        let password = secret(&basic_auth.password, &basic_auth.password_file)?;
        let tokens = [
            secret(bearer_token, bearer_token_file)?,
            secret(&authorization.credentials, &authorization.credentials_file)?,
        ];
        Ok(match (&*basic_auth.username, &*password, &*tokens[0], &*tokens[1]) {
            ("", "", "", "") => request,
            ("", "", token, "") | ("", "", "", token) => request.bearer_auth(token),
            (user, password, "", "") => request.basic_auth(user, Some(password)),
            _ => bail!("give only one of basic_auth, authorization and bearer_token"),
        })
    }

    /// Sends a GET. The error never has the URL.
    pub async fn get(
        &self,
        url: &str,
        build: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, String> {
        let request = self
            .authenticate(self.http.get(url))
            .map_err(|error| format!("{error:#}"))?;
        build(request).send().await.map_err(describe)
    }

    /// Sends a POST. `tenant` is left out for the default one, which the server chooses. The error never has the URL.
    pub async fn post(
        &self,
        url: &str,
        tenant: Option<&Tenant>,
        build: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, String> {
        let mut request = self
            .authenticate(self.http.post(url))
            .map_err(|error| format!("{error:#}"))?;
        if let Some(tenant) = tenant {
            request = request
                .header("X-Scope-OrgID", tenant.as_str())
                .header("THANOS-TENANT", tenant.as_str());
        }
        build(request).send().await.map_err(describe)
    }
}

/// An error with its causes and without the URL, which may hold a password.
pub fn describe(error: reqwest::Error) -> String {
    format!("{:#}", anyhow::Error::new(error.without_url()))
}

/// The body of a response, if it has at most `limit` bytes.
pub async fn body(mut response: Response, limit: usize) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(describe)? {
        bytes.extend_from_slice(&chunk);
        if bytes.len() > limit {
            return Err(format!("the response exceeds the limit of {limit} bytes"));
        }
    }
    Ok(bytes)
}

/// The status of an error response and the start of its body.
pub async fn refusal(mut response: Response) -> String {
    let start = response.chunk().await.ok().flatten().unwrap_or_default();
    format!(
        "{}: {}",
        response.status(),
        String::from_utf8_lossy(&start[..start.len().min(ERROR_BYTES_MAX)]).trim()
    )
}

/// Servers that share a scheme, a path prefix and a client.
pub struct Endpoints {
    pub(crate) client: Arc<Client>,
    scheme: String,
    path_prefix: String,
    discovery: Discovery,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EndpointsConfig {
    http_config: HttpConfig,
    static_configs: Vec<String>,
    file_sd_configs: Vec<FileSd>,
    scheme: String,
    path_prefix: String,
    timeout: String,
    api_version: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct FileSd {
    files: Vec<PathBuf>,
    refresh_interval: String,
}

/// Builds [`Endpoints`].
pub struct EndpointsBuilder {
    /// The timeout of endpoints that state none.
    pub timeout: Duration,
    /// Resolves `dns+` and `dnssrv+` names.
    pub dns: Arc<dyn Resolve>,
    /// Reads certificates and credentials.
    pub env: Env,
}

impl EndpointsBuilder {
    /// From `[dns+|dnssrv+][http://|https://][user:password@]host[:port][/prefix]`.
    pub fn url(&self, text: &str) -> anyhow::Result<Endpoints> {
        let lookup = ["dns+", "dnssrv+", "dnssrvnoa+"]
            .into_iter()
            .find(|lookup| text.starts_with(lookup))
            .unwrap_or_default();
        let rest = &text[lookup.len()..];
        let url = Url::parse(&if rest.contains("://") {
            rest.to_owned()
        } else {
            format!("http://{rest}")
        })
        .context("invalid URL")?;
        ensure!(
            url.query().is_none() && url.fragment().is_none(),
            "the URL must have no query or fragment"
        );
        let port = if lookup.contains("srv") {
            url.port()
        } else {
            url.port_or_known_default()
        };
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        let decode = |text: &str| {
            percent_encoding::percent_decode_str(text)
                .decode_utf8_lossy()
                .into_owned()
        };
        let basic_auth = BasicAuth {
            username: decode(url.username()),
            password: decode(url.password().unwrap_or_default()).into(),
            ..BasicAuth::default()
        };
        self.build(EndpointsConfig {
            http_config: HttpConfig {
                basic_auth,
                ..HttpConfig::default()
            },
            static_configs: vec![format!("{lookup}{}{port}", url.host_str().unwrap_or_default())],
            scheme: url.scheme().to_owned(),
            path_prefix: url.path().to_owned(),
            ..EndpointsConfig::default()
        })
    }

    /// From a list in Thanos's format.
    pub fn list(&self, list: &Node) -> anyhow::Result<Vec<Endpoints>> {
        list.decode::<Vec<EndpointsConfig>>()?
            .into_iter()
            .map(|config| self.build(config))
            .collect()
    }

    fn build(&self, config: EndpointsConfig) -> anyhow::Result<Endpoints> {
        let scheme = if config.scheme.is_empty() {
            "http".to_owned()
        } else {
            config.scheme.to_ascii_lowercase()
        };
        ensure!(
            scheme == "http" || scheme == "https",
            "the scheme must be http or https"
        );
        ensure!(["", "v2"].contains(&&*config.api_version), "api_version must be v2");
        if config.file_sd_configs.iter().any(|sd| !sd.refresh_interval.is_empty()) {
            tracing::warn!("refresh_interval has no effect: discovery files are read every few seconds");
        }
        let timeout = match &*config.timeout {
            "" => self.timeout,
            text => Duration::from_millis(
                parse_duration(text)
                    .ok()
                    .filter(|ms| *ms > 0)
                    .context("invalid timeout; example: 10s")? as u64,
            ),
        };
        let with_port = |address: String| match address.contains(':') || address.starts_with("dnssrv") {
            true => address,
            false => format!("{address}:{}", if scheme == "https" { 443 } else { 80 }),
        };
        let targets = Targets {
            endpoints: config.static_configs.into_iter().map(with_port).collect(),
            files: config.file_sd_configs.into_iter().flat_map(|sd| sd.files).collect(),
        };
        ensure!(
            !targets.endpoints.is_empty() || !targets.files.is_empty(),
            "static_configs or file_sd_configs is required"
        );
        Ok(Endpoints {
            client: Arc::new(Client::new(config.http_config, timeout, &self.env)?),
            path_prefix: format!("/{}", config.path_prefix.trim_matches('/'))
                .trim_end_matches('/')
                .to_owned(),
            discovery: Discovery::new(&targets, self.env.fs.clone(), self.dns.clone())?,
            scheme,
        })
    }
}

/// The current URL of `path` on every server, with its client.
pub(crate) async fn discover(all: &mut [Endpoints], path: &str) -> Vec<(String, Arc<Client>)> {
    let mut found = Vec::new();
    for Endpoints {
        client,
        scheme,
        path_prefix,
        discovery,
    } in all
    {
        let addresses = discovery.addresses().await;
        found.extend(
            addresses
                .iter()
                .map(|address| (format!("{scheme}://{address}{path_prefix}{path}"), client.clone())),
        );
    }
    found
}

/// How often addresses are resolved again.
pub(crate) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

/// Pauses between retries: doubling from 250 ms to 8 s.
pub(crate) fn backoff(failures: u32) -> Duration {
    Duration::from_millis(250 << failures.min(5))
}

/// Runs `task` in the background until `stop` is cancelled.
pub(crate) fn spawn(
    env: &Env,
    name: &str,
    stop: tokio_util::sync::CancellationToken,
    task: impl Future<Output = ()> + Send + 'static,
) {
    env.spawn.question(
        name,
        Box::pin(async move { stop.run_until_cancelled(task).await.unwrap_or_default() }),
    );
}
