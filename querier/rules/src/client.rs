//! HTTP targets in Thanos's endpoint YAML: Alertmanagers, queriers and remote write receivers.

use anyhow::{Context as _, bail, ensure};
use config::{Node, Secret};
use model::{
    backoff::Backoff,
    env::Env,
    error::Fault,
    tenant::{TENANT_HEADERS, Tenant},
    time::parse_duration,
};
use objstore::{GoogleTokens, TlsConfig};
use querier::endpoint::discovery::{Discovery, Resolve, Targets};
use reqwest::{
    RequestBuilder, Response, Url,
    header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue},
    redirect::Policy,
};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The most bytes of an error response that are read.
const ERROR_BYTES_MAX: usize = 1024;
const ERROR_JSON_BYTES_MAX: usize = 1 << 20;

const GOOGLE_READ_SCOPE: &str = "https://www.googleapis.com/auth/monitoring.read";
const GOOGLE_WRITE_SCOPE: &str = "https://www.googleapis.com/auth/monitoring.write";

/// Authentication and TLS settings, with the same YAML keys as in Prometheus's configuration.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct HttpConfig {
    basic_auth: BasicAuth,
    authorization: Authorization,
    bearer_token: Secret,
    bearer_token_file: String,
    proxy_url: Secret,
    no_proxy: String,
    proxy_from_environment: bool,
    proxy_connect_header: BTreeMap<String, Vec<Secret>>,
    follow_redirects: bool,
    enable_http2: Option<bool>,
    http_headers: BTreeMap<String, HeaderValues>,
    tls_config: TlsConfig,
    google_iam: Option<GoogleIam>,
    transport_config: BTreeMap<String, String>,
}

impl HttpConfig {
    /// Makes the default scope of `google_iam` the one for writing.
    pub(crate) fn for_writes(mut self) -> Self {
        if let Some(google) = self.google_iam.as_mut().filter(|google| google.scopes.is_empty()) {
            google.scopes.push(GOOGLE_WRITE_SCOPE.to_owned());
        }
        self
    }

    /// Returns settings with the user and password of `url`.
    fn of_url(url: &Url) -> Self {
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
        Self {
            basic_auth,
            ..Self::default()
        }
    }
}

pub(crate) const HTTP_KEYS: [&str; 13] = [
    "basic_auth",
    "authorization",
    "bearer_token",
    "bearer_token_file",
    "proxy_url",
    "no_proxy",
    "proxy_from_environment",
    "proxy_connect_header",
    "follow_redirects",
    "enable_http2",
    "http_headers",
    "tls_config",
    "google_iam",
];

#[derive(Default, Deserialize)]
#[serde(default)]
struct BasicAuth {
    username: String,
    username_file: String,
    password: Secret,
    password_file: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct HeaderValues {
    values: Vec<String>,
    secrets: Vec<Secret>,
    files: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Authorization {
    r#type: String,
    credentials: Secret,
    credentials_file: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GoogleIam {
    credentials_file: String,
    scopes: Vec<String>,
}

impl GoogleIam {
    fn tokens(&self, env: &Env) -> anyhow::Result<GoogleTokens> {
        let file = Some(Path::new(&self.credentials_file)).filter(|_| !self.credentials_file.is_empty());
        match self.scopes.is_empty() {
            true => GoogleTokens::new(file, vec![GOOGLE_READ_SCOPE.to_owned()], env),
            false => GoogleTokens::new(file, self.scopes.clone(), env),
        }
    }
}

/// An HTTP client with its credentials.
pub struct Client {
    http: reqwest::Client,
    config: HttpConfig,
    google: Option<GoogleTokens>,
    /// Names of the HTTP headers that carry the tenant ID.
    tenant_headers: Vec<HeaderName>,
    env: Env,
}

fn add_header(headers: &mut HeaderMap, name: &str, value: &str) -> anyhow::Result<()> {
    let header = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
    let (name, mut value) = header.with_context(|| format!("the header {name:?} is invalid"))?;
    value.set_sensitive(true);
    headers.append(name, value);
    Ok(())
}

/// Follows only redirects that keep the method. Others would turn a write into a GET, whose success means nothing.
fn follow(attempt: reqwest::redirect::Attempt<'_>) -> reqwest::redirect::Action {
    match attempt.previous().len() <= 10 && [307, 308].contains(&attempt.status().as_u16()) {
        true => attempt.follow(),
        false => attempt.stop(),
    }
}

impl Client {
    /// Loads the certificates and checks the credentials.
    pub fn new(config: HttpConfig, timeout: Duration, env: &Env) -> anyhow::Result<Self> {
        let tls = config.tls_config.load(false, true, env).context("tls_config")?;
        let redirects = match config.follow_redirects {
            true => Policy::custom(follow),
            false => Policy::none(),
        };
        let builder = objstore::http_client(Some(tls), redirects).timeout(timeout);
        if config.enable_http2 == Some(true) {
            tracing::warn!("enable_http2 has no effect: requests use HTTP/1.1");
        }
        let builder = match (config.proxy_url.expose(), config.proxy_from_environment) {
            ("", _) if !config.no_proxy.is_empty() || !config.proxy_connect_header.is_empty() => {
                bail!("no_proxy and proxy_connect_header need proxy_url")
            }
            ("", true) => builder,
            ("", false) => builder.no_proxy(),
            (_, true) => bail!("give only one of proxy_url and proxy_from_environment"),
            (url, false) => {
                let mut headers = HeaderMap::new();
                for (name, values) in &config.proxy_connect_header {
                    values
                        .iter()
                        .try_for_each(|value| add_header(&mut headers, name, value.expose()))?;
                }
                let proxy = objstore::proxy_except(url, &config.no_proxy).context("invalid proxy_url")?;
                builder.no_proxy().proxy(proxy.headers(headers))
            }
        };
        if !config.transport_config.is_empty() {
            tracing::warn!(
                "transport_config has no effect: connections are not tuned, and only whole requests time out"
            );
        }
        let google = config.google_iam.as_ref().map(|google| google.tokens(env));
        let client = Self {
            http: builder.build()?,
            google: google.transpose().context("google_iam")?,
            config,
            tenant_headers: TENANT_HEADERS.map(HeaderName::from_static).into(),
            env: env.clone(),
        };
        client
            .with_credentials(client.http.post("http://localhost"))
            .map(drop)?;
        Ok(client)
    }

    /// Wraps `http` in a client that sends the user and password of `url`. Also returns the URL without them.
    pub(crate) fn for_url(http: reqwest::Client, url: &str, env: &Env) -> anyhow::Result<(String, Arc<Self>)> {
        let url = Url::parse(url).context("invalid URL")?;
        ensure!(
            url.query().or(url.fragment()).is_none(),
            "the URL must have no query or fragment"
        );
        let client = Self {
            http,
            config: HttpConfig::of_url(&url),
            google: None,
            tenant_headers: TENANT_HEADERS.map(HeaderName::from_static).into(),
            env: env.clone(),
        };
        let base = url.origin().ascii_serialization() + url.path().trim_end_matches('/');
        Ok((base, Arc::new(client)))
    }

    pub(crate) fn add_tenant_headers(&mut self, names: &[String]) -> anyhow::Result<()> {
        for name in names {
            let header = HeaderName::try_from(name).with_context(|| format!("the header {name:?} is invalid"))?;
            if !self.tenant_headers.contains(&header) {
                self.tenant_headers.push(header);
            }
        }
        Ok(())
    }

    /// Returns the tenant ID to send in the headers of a request for `tenant`'s data, or `None` to send none.
    ///
    /// Only `default`, this process's default tenant, is ever omitted: if it is the built-in default, or if `url`,
    /// `headers` or `http_headers` already name a tenant. Otherwise it is sent, because the server's default tenant may
    /// differ from ours.
    pub(crate) fn tenant_to_name<'a>(
        &self,
        tenant: &'a Tenant,
        default: &Tenant,
        url: &str,
        headers: &HeaderMap,
    ) -> Option<&'a Tenant> {
        let is_configured = |name: &HeaderName| {
            let mut own = self.config.http_headers.keys();
            headers.contains_key(name) || own.any(|own| own.eq_ignore_ascii_case(name.as_str()))
        };
        let is_named = || {
            self.tenant_headers.iter().any(is_configured) || Url::parse(url).is_ok_and(|url| url.path().contains("/t/"))
        };
        Some(tenant).filter(|_| tenant != default || (*default != Tenant::default() && !is_named()))
    }

    async fn authenticate(&self, request: RequestBuilder) -> Result<RequestBuilder, String> {
        let request = self.with_credentials(request).map_err(|error| format!("{error:#}"))?;
        let Some(google) = &self.google else { return Ok(request) };
        let token = google.get().await.map_err(|error| format!("google_iam: {error:#}"))?;
        Ok(request.bearer_auth(token))
    }

    /// Adds the configured credentials to a request. Their files are read each time, so that they can be rotated.
    fn with_credentials(&self, request: RequestBuilder) -> anyhow::Result<RequestBuilder> {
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
        let username = secret(&basic_auth.username.clone().into(), &basic_auth.username_file)?;
        let mut headers = HeaderMap::new();
        for (name, HeaderValues { values, secrets, files }) in &self.config.http_headers {
            let inline = values
                .iter()
                .map(String::as_str)
                .chain(secrets.iter().map(Secret::expose));
            inline
                .into_iter()
                .try_for_each(|value| add_header(&mut headers, name, value))?;
            (files.iter()).try_for_each(|file| add_header(&mut headers, name, &secret(&Secret::default(), file)?))?;
        }
        let request = match (&*username, &*password, &*tokens[0], &*tokens[1]) {
            ("", "", "", "") => request,
            _ if self.google.is_some() => bail!("give google_iam without basic_auth, authorization and bearer_token"),
            ("", "", "", token) if !authorization.r#type.is_empty() => {
                add_header(
                    &mut headers,
                    AUTHORIZATION.as_str(),
                    &format!("{} {token}", authorization.r#type),
                )?;
                request
            }
            ("", "", token, "") | ("", "", "", token) => request.bearer_auth(token),
            (user, password, "", "") => request.basic_auth(user, Some(password)),
            _ => bail!("give only one of basic_auth, authorization and bearer_token"),
        };
        Ok(request.headers(headers))
    }

    /// Sends a GET request. Error messages omit the URL, which may hold a password.
    pub async fn get(
        &self,
        url: &str,
        build: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, String> {
        let request = self.authenticate(self.http.get(url)).await?;
        build(request).send().await.map_err(describe)
    }

    /// Sends a POST request, with `tenant` in the tenant headers. Pass `None` to let the server use its default tenant.
    /// Error messages omit the URL, which may hold a password.
    pub async fn post(
        &self,
        url: &str,
        tenant: Option<&Tenant>,
        build: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, String> {
        let mut request = build(self.authenticate(self.http.post(url)).await?);
        if let Some(tenant) = tenant.and_then(|tenant| HeaderValue::try_from(tenant.as_str()).ok()) {
            // These tenant headers replace any headers of the same name from the configuration.
            let named = self.tenant_headers.iter().map(|name| (name.clone(), tenant.clone()));
            request = request.headers(named.collect());
        }
        request.send().await.map_err(describe)
    }
}

/// Formats an error with its causes but without the URL, which may hold a password.
pub fn describe(error: reqwest::Error) -> String {
    format!("{:#}", anyhow::Error::new(error.without_url()))
}

/// Reads the body of a response. Fails if it exceeds `limit` bytes.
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

/// Formats the status of an error response and the start of its error as a message.
pub async fn refusal(mut response: Response) -> Fault {
    let mut body = Vec::new();
    while let Ok(Some(chunk)) = response.chunk().await {
        body.extend_from_slice(&chunk);
        // A JSON body must be read in full to be parsed. For any other body, the first chunk is enough.
        if !body.starts_with(b"{") || body.len() > ERROR_JSON_BYTES_MAX {
            break;
        }
    }
    let mut fault = querier::http::received_error(response.headers(), &body);
    fault.text.truncate(fault.text.floor_char_boundary(ERROR_BYTES_MAX));
    fault.context(response.status())
}

/// Servers that share a scheme, a path prefix and a client.
pub struct Endpoints {
    pub(crate) client: Arc<Client>,
    scheme: String,
    path_prefix: String,
    discovery: Discovery,
}

impl Endpoints {
    /// Makes requests carry the tenant ID in the headers `names`, in addition to the standard tenant headers.
    pub fn with_tenant_headers(mut self, names: &[String]) -> anyhow::Result<Self> {
        let client = Arc::get_mut(&mut self.client).context("the endpoints are in use")?;
        client.add_tenant_headers(names).map(|()| self)
    }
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
    grpc_config: GrpcConfig,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GrpcConfig {
    endpoint_addresses: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct FileSd {
    files: Vec<PathBuf>,
    refresh_interval: String,
}

/// Builds [`Endpoints`].
pub struct EndpointsBuilder {
    /// The request timeout for endpoints that do not configure one.
    pub timeout: Duration,
    /// Resolves `dns+` and `dnssrv+` names.
    pub dns: Arc<dyn Resolve>,
    /// The environment through which certificate and credential files are read.
    pub env: Env,
}

impl EndpointsBuilder {
    /// Builds endpoints from a URL of the form `[dns+|dnssrv+][http://|https://][user:password@]host[:port][/prefix]`.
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
        self.build(EndpointsConfig {
            http_config: HttpConfig::of_url(&url),
            static_configs: vec![format!("{lookup}{}{port}", url.host_str().unwrap_or_default())],
            scheme: url.scheme().to_owned(),
            path_prefix: url.path().to_owned(),
            ..EndpointsConfig::default()
        })
    }

    /// Builds endpoints from a YAML list in Thanos's endpoint format.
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
        ensure!(
            config.grpc_config.endpoint_addresses.is_empty(),
            "grpc_config is not supported; give the HTTP addresses of the queriers to static_configs"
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
            ..Targets::default()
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
            discovery: Discovery::new(targets, self.env.fs.clone(), self.dns.clone())?,
            scheme,
        })
    }
}

/// Resolves the servers' current addresses, and returns the URL of `path` on each server together with its client.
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

/// Delays between retries of a request.
pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// Runs `task` as a service until `stop` is cancelled.
pub(crate) fn spawn(
    env: &Env,
    name: &str,
    stop: tokio_util::sync::CancellationToken,
    task: impl Future<Output = ()> + Send + 'static,
) {
    env.spawn.query_service(
        name,
        Box::pin(async move { stop.run_until_cancelled(task).await.unwrap_or_default() }),
    );
}
