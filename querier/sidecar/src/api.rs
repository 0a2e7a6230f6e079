//! The client of a Prometheus server's HTTP API.

use anyhow::{Context as _, ensure};
use model::{
    env::{Clock, Env},
    label::Labels,
    quota,
    select::SelectError,
    time::Timestamp,
};
use reqwest::{RequestBuilder, Response, Url};
use rules::client::{self, Client, HttpConfig};
use serde::{Deserialize, de::DeserializeOwned};
use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};
use tokio::sync::watch;

/// Size limit of a JSON response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Estimated bytes of memory per byte of a JSON response, covering both the text and the decoded value.
const DECODED_BYTES_PER_BYTE: usize = 4;

/// A server that does not answer a probe within this time counts as hanging.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

const HANGS: &str = "it has stopped responding";

/// A Prometheus server.
pub struct Prometheus {
    client: Client,
    /// The URL with credentials.
    base: String,
    url: String,
    clock: Arc<dyn Clock>,
    /// Timeout of a probe. It is shorter than the client's timeout, because the client's errors do not distinguish a
    /// hang from other failures.
    probe_timeout: Duration,
    /// Whether the last probe timed out.
    hangs: watch::Sender<bool>,
}

/// A successful response.
#[derive(Deserialize)]
pub(crate) struct Reply<T> {
    pub(crate) data: T,
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
}

/// A label set in JSON.
#[derive(Default, Deserialize)]
#[serde(try_from = "Option<BTreeMap<String, String>>")]
pub(crate) struct JsonLabels(pub(crate) Labels);

impl TryFrom<Option<BTreeMap<String, String>>> for JsonLabels {
    type Error = model::label::LabelError;

    fn try_from(pairs: Option<BTreeMap<String, String>>) -> Result<Self, Self::Error> {
        Labels::new(pairs.unwrap_or_default()).map(Self)
    }
}

impl Prometheus {
    /// The server at `url`, which may have a path prefix and credentials. `timeout` bounds each request.
    pub fn new(url: &str, http: HttpConfig, timeout: Duration, env: &Env) -> anyhow::Result<Self> {
        let url = if url.contains("://") {
            url.to_owned()
        } else {
            format!("http://{url}")
        };
        let mut shown = Url::parse(&url).context("invalid URL")?;
        ensure!(
            matches!(shown.scheme(), "http" | "https") && shown.query().is_none() && shown.fragment().is_none(),
            "the URL must start with http:// or https://, and have no query or fragment"
        );
        let _ = (shown.set_username(""), shown.set_password(None));
        Ok(Self {
            client: Client::new(http, timeout, env)?,
            base: url.trim_end_matches('/').to_owned(),
            url: shown.as_str().trim_end_matches('/').to_owned(),
            clock: env.clock.clone(),
            hangs: watch::Sender::new(false),
            probe_timeout: PROBE_TIMEOUT.min(timeout - timeout / 10),
        })
    }

    /// Returns the server's URL without credentials.
    pub fn url(&self) -> &str {
        &self.url
    }

    pub(crate) fn error(&self, cause: impl Display) -> SelectError {
        SelectError::unavailable(format!("Prometheus at {}: {cause}", self.url))
    }

    /// Runs `request`, but fails as soon as the server is known to hang.
    pub(crate) async fn unless_hanging<T>(
        &self,
        request: impl Future<Output = Result<T, SelectError>>,
    ) -> Result<T, SelectError> {
        let mut hangs = self.hangs.subscribe();
        tokio::select! {
            biased;
            _ = hangs.wait_for(|hangs| *hangs) => Err(self.error(HANGS)),
            result = request => result,
        }
    }

    /// Calls `/api/v1/{path}`, which must be a quick route, and notes whether the server hangs.
    pub(crate) async fn probe<T: DeserializeOwned>(&self, path: &str) -> Result<Reply<T>, SelectError> {
        let reply = model::env::within(&*self.clock, self.probe_timeout, self.request(path, &[])).await;
        self.hangs.send_replace(reply.is_none());
        reply.unwrap_or_else(|| Err(self.error(HANGS)))
    }

    /// Calls `/api/v1/{path}`.
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
    ) -> Result<Reply<T>, SelectError> {
        self.unless_hanging(self.request(path, query)).await
    }

    async fn request<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
    ) -> Result<Reply<T>, SelectError> {
        serde_json::from_slice(&self.body(&format!("api/v1/{path}"), query).await?)
            .map_err(|error| self.error(format_args!("invalid response of /api/v1/{path}: {error}")))
    }

    /// Returns the time of the oldest sample according to the server's metrics, or the present if it has no samples.
    pub(crate) async fn oldest_sample(&self) -> Option<Timestamp> {
        let body = model::env::within(&*self.clock, self.probe_timeout, self.body("metrics", &[])).await?;
        let text = String::from_utf8(body.ok()?).ok()?;
        let seconds = (text.lines()).find_map(|line| line.strip_prefix("prometheus_tsdb_lowest_timestamp_seconds "))?;
        Some(((seconds.parse::<f64>().ok()? * 1e3) as Timestamp).min(self.clock.now()))
    }

    async fn body(&self, path: &str, query: &[(&str, String)]) -> Result<Vec<u8>, SelectError> {
        let url = format!("{}/{path}", self.base);
        let response = self.client.get(&url, |request| request.query(query)).await;
        let (mut response, mut body) = (self.checked(response).await?, Vec::new());
        while let Some(chunk) = response
            .chunk()
            .await
            .map_err(|error| self.error(client::describe(error)))?
        {
            if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
                return Err(self.error(format_args!(
                    "the response exceeds the limit of {RESPONSE_BYTES_MAX} bytes"
                )));
            }
            quota::hold(chunk.len() * DECODED_BYTES_PER_BYTE)?;
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }

    pub(crate) async fn post(
        &self,
        path: &str,
        build: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, SelectError> {
        let url = format!("{}{path}", self.base);
        self.unless_hanging(async { self.checked(self.client.post(&url, None, build).await).await })
            .await
    }

    async fn checked(&self, response: Result<Response, String>) -> Result<Response, SelectError> {
        let response = response.map_err(|error| self.error(error))?;
        match response.status().is_success() {
            true => Ok(response),
            false => Err(self.error(client::refusal(response).await)),
        }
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
    async fn probe_timeout_fails_the_requests_in_progress() {
        // This listener accepts connections but never responds.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let env = Env {
            clock: TestClock::with(0, Sleep::Skip),
            rng: Arc::new(Fixed),
            fs: Arc::new(MemoryFs::new()),
            spawn: Arc::new(TestSpawn::Tokio),
        };
        let url = listener.local_addr().unwrap().to_string();
        let prometheus = Prometheus::new(&url, HttpConfig::default(), Duration::from_secs(120), &env).unwrap();
        let (request, probe) = tokio::join!(
            prometheus.get::<()>("labels", &[]),
            prometheus.probe::<()>("status/flags")
        );
        for reply in [request, probe] {
            assert!(reply.is_err_and(|error| error.to_string().contains(HANGS)));
        }
        assert!(*prometheus.hangs.borrow());
    }
}
