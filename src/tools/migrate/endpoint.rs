//! Requests to one side of a migration, with retries.

use crate::tools::server::shown;
use anyhow::anyhow;
use model::{
    backoff::Backoff,
    env::{Env, within},
    tenant::TENANT_HEADERS,
};
use querier::http::received_error;
use reqwest::{
    Client, Method, RequestBuilder, Response,
    header::{CONTENT_ENCODING, CONTENT_TYPE},
};
use std::time::Duration;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));

/// The time between warnings that a server has not responded yet.
const WARNING_INTERVAL: Duration = Duration::from_secs(20);

/// The most bytes of an error response that are read.
const ERROR_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The request or its response is too large for a proxy or for this tool.
    TooLarge,
    /// The server has refused this request, but may accept a smaller one.
    Refused,
    /// The server has asked to repeat the request later.
    Busy,
    /// The same request may succeed later.
    Temporary,
    Fatal,
}

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) kind: Kind,
    pub(super) error: anyhow::Error,
}

impl Kind {
    pub(super) fn is_temporary(self) -> bool {
        matches!(self, Self::Busy | Self::Temporary)
    }

    pub(super) fn of(self, error: impl Into<anyhow::Error>) -> Failure {
        Failure {
            kind: self,
            error: error.into(),
        }
    }
}

impl From<Failure> for anyhow::Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

/// A server, with the credentials and the tenant for it.
pub(super) struct Endpoint<'a> {
    pub(super) env: &'a Env,
    client: Client,
    url: String,
    tenant: Option<&'a str>,
    retry_for: Duration,
}

impl<'a> Endpoint<'a> {
    pub(super) fn new(env: &'a Env, client: Client, url: &str, tenant: Option<&'a str>, retry_for: Duration) -> Self {
        Self {
            env,
            client,
            url: url.to_owned(),
            tenant,
            retry_for,
        }
    }

    /// The URL of `path` without a password.
    pub(super) fn shown(&self, path: &str) -> String {
        shown(&format!("{}{path}", self.url))
    }

    /// Sends a POST, and returns its response if that is a success.
    pub(super) async fn post(
        &self,
        path: &str,
        build: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, Failure> {
        self.send(Method::POST, path, build).await
    }

    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        build: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, Failure> {
        let mut request = self.client.request(method, format!("{}{path}", self.url));
        for (name, tenant) in TENANT_HEADERS.iter().filter_map(|name| Some((*name, self.tenant?))) {
            request = request.header(name, tenant);
        }
        let mut response = self.waiting(path, build(request).send()).await.map_err(|error| {
            let kind = if error.is_builder() {
                Kind::Fatal
            } else {
                Kind::Temporary
            };
            kind.of(anyhow!(error.without_url()).context(format!("request {}", self.shown(path))))
        })?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let mut body = Vec::new();
        while body.len() < ERROR_BYTES_MAX
            && let Ok(Some(piece)) = response.chunk().await
        {
            body.extend_from_slice(&piece);
        }
        let kind = match status.as_u16() {
            413 => Kind::TooLarge,
            400 | 422 => Kind::Refused,
            429 | 503 => Kind::Busy,
            408 | 500.. => Kind::Temporary,
            _ => Kind::Fatal,
        };
        let fault = received_error(response.headers(), &body);
        Err(kind.of(fault.context(format_args!("{} answered {status}", self.shown(path)))))
    }

    /// Waits for a part of the response of `path`, and says so if that takes long.
    pub(super) async fn waiting<T>(&self, path: &str, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            match within(&*self.env.clock, WARNING_INTERVAL, &mut work).await {
                Some(output) => return output,
                None => tracing::warn!("still waiting for {}", self.shown(path)),
            }
        }
    }

    /// Repeats `attempt` while it fails for a temporary reason.
    pub(super) async fn retrying<T>(&self, attempt: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        self.repeating(Kind::is_temporary, attempt).await
    }

    /// Makes a first request. It is repeated only while the server is busy, so that a wrong address shows at once.
    pub(super) async fn probing<T>(&self, attempt: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        self.repeating(|kind| kind == Kind::Busy, attempt).await
    }

    async fn repeating<T>(
        &self,
        may_repeat: fn(Kind) -> bool,
        mut attempt: impl AsyncFnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let (clock, mut deadline) = (&self.env.clock, None);
        for retry in 0.. {
            match attempt().await {
                Err(failure) if may_repeat(failure.kind) => {
                    let now = clock.monotonic();
                    if now >= *deadline.get_or_insert(now.saturating_add(self.retry_for)) {
                        return Err(failure);
                    }
                    // A server that is only busy usually accepts one of the first retries.
                    if retry == 4 {
                        tracing::warn!("{:#}; retrying for up to {:?}", failure.error, self.retry_for);
                    }
                    clock.sleep(BACKOFF.delay(retry)).await;
                }
                outcome => return outcome,
            }
        }
        unreachable!("the deadline ends the loop")
    }
}

/// Makes a compressed protobuf message the body of `request`.
pub(super) fn protobuf(request: RequestBuilder, media_type: &str, compressed: bytes::Bytes) -> RequestBuilder {
    let request = request.header(CONTENT_TYPE, media_type);
    request.header(CONTENT_ENCODING, "snappy").body(compressed)
}
