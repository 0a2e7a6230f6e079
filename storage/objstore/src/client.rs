//! The HTTP transport. Timeouts measure lack of progress, so a slow transfer finishes, and errors name their cause.

use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::Frame;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
        HttpResponseBody, HttpService,
    },
};
use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};

const READ_STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Stall timeout for uploads. It is longer because megabytes can still be in socket buffers after the last write.
const UPLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Request bodies are sent in chunks of this size. Each chunk sent counts as progress for the stall timeout.
const CHUNK_BYTES: usize = 64 << 10;

/// Base time limit for receiving a response body. Each byte received adds a millisecond.
const RESPONSE_TIME_BASE: Duration = Duration::from_secs(120);

/// Maximum size of a response that is read as text: a listing page, an error or a token.
const TEXT_BYTES_MAX: usize = 64 << 20;

/// Gives `object_store` a ready-made client.
#[derive(Debug)]
pub(super) struct Connector(pub(super) HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

#[derive(Debug)]
pub(super) struct Transport {
    pub(super) client: reqwest::Client,
    /// How long a request may make no progress. If set, it replaces the defaults for both small and large request
    /// bodies.
    pub(super) stall_timeout: Option<Duration>,
    pub(super) connections: Arc<Semaphore>,
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let permit = self.connections.clone().acquire_owned().await.map_err(fatal)?;
        let (mut head, body) = request.into_parts();
        let length = body.content_length();
        if length > 0 || matches!(head.method.as_str(), "PUT" | "POST") {
            head.headers.insert(http::header::CONTENT_LENGTH, length.into());
        }
        let progress = Arc::new(Notify::new());
        let body = match body.as_bytes() {
            Some(bytes) if length <= CHUNK_BYTES => reqwest::Body::from(bytes.clone()),
            _ => {
                let progress = progress.clone();
                let chunks = chunks(body).await?.inspect(move |_| progress.notify_one());
                reqwest::Body::wrap_stream(stream::iter(chunks.map(Ok::<_, Infallible>)))
            }
        };
        let limit = self.stall_timeout.unwrap_or(if length > CHUNK_BYTES {
            UPLOAD_STALL_TIMEOUT
        } else {
            READ_STALL_TIMEOUT
        });
        // `object_store` does not retry a deletion that may have reached the server. That retry is harmless, so report
        // the error as temporary.
        let is_deletion = head.method == http::Method::DELETE;
        let failed = |error: HttpError| match error.kind() {
            HttpErrorKind::Timeout | HttpErrorKind::Interrupted if is_deletion => temporary(error.to_string()),
            _ => error,
        };
        let request = self.client.request(head.method, head.uri.to_string());
        let mut sending = pin!(request.headers(head.headers).body(body).send());
        let response = loop {
            tokio::select! {
                biased;
                response = &mut sending => break response.map_err(classify).map_err(failed)?,
                () = progress.notified() => {}
                () = sleep(limit) => return Err(failed(stalled(limit))),
            }
        };
        Ok(http::Response::from(response).map(|body| timed(body, limit, permit)))
    }
}

/// Splits a request body without copying it.
pub(super) async fn chunks(body: HttpRequestBody) -> Result<impl Iterator<Item = Bytes>, HttpError> {
    let frames: Vec<Bytes> = body.into_data_stream().try_collect().await?;
    let mut chunks = Vec::new();
    for mut frame in frames {
        while !frame.is_empty() {
            chunks.push(frame.split_to(frame.len().min(CHUNK_BYTES)));
        }
    }
    Ok(chunks.into_iter())
}

fn timed(body: reqwest::Body, limit: Duration, permit: OwnedSemaphorePermit) -> HttpResponseBody {
    let state = (body, limit.max(RESPONSE_TIME_BASE), permit);
    let frames = stream::try_unfold(state, move |(mut body, budget, permit)| async move {
        let (limit, start) = (limit.min(budget), Instant::now());
        let Some(frame) = timeout(limit, body.frame()).await.map_err(|_| stalled(limit))? else {
            return Ok(None);
        };
        let frame: Frame<Bytes> = frame.map_err(classify)?;
        let earned = Duration::from_millis(frame.data_ref().map_or(0, Bytes::len) as u64);
        Ok(Some((
            frame,
            (body, budget.saturating_sub(start.elapsed()) + earned, permit),
        )))
    });
    HttpResponseBody::new(StreamBody::new(frames))
}

/// Reads a whole response body as text, up to `TEXT_BYTES_MAX`. Not for object contents.
pub(super) async fn buffered(response: HttpResponse) -> Result<http::Response<String>, HttpError> {
    let (head, body) = response.into_parts();
    let mut body = Limited::new(body, TEXT_BYTES_MAX);
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| match error.downcast::<HttpError>() {
            Ok(error) => *error,
            Err(_) => fatal(anyhow::anyhow!("response exceeds the limit of {TEXT_BYTES_MAX} bytes")),
        })?;
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    Ok(http::Response::from_parts(
        head,
        String::from_utf8_lossy(&bytes).into_owned(),
    ))
}

/// The value of a query parameter.
pub(super) fn parameter(request: &HttpRequest, name: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(request.uri().query()?.as_bytes());
    pairs.find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

/// Wraps `error` in an `HttpError` that `object_store` does not retry.
pub(super) fn fatal(error: impl Into<anyhow::Error>) -> HttpError {
    with_causes(HttpErrorKind::Unknown, &error.into())
}

/// Returns an error after which `object_store` retries any request.
pub(super) fn temporary(text: String) -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Request, text.into())
}

fn stalled(limit: Duration) -> HttpError {
    HttpError::new_boxed(
        HttpErrorKind::Timeout,
        format!("timed out: no progress for {limit:?}").into(),
    )
}

/// Builds an error whose message includes all causes, because `object_store` prints only the outermost error.
fn with_causes(kind: HttpErrorKind, error: &anyhow::Error) -> HttpError {
    HttpError::new_boxed(kind, format!("{error:#}").into())
}

/// Converts a `reqwest` error to the kind that decides whether `object_store` retries. The URL is dropped because it
/// can carry a token.
fn classify(error: reqwest::Error) -> HttpError {
    let is_closed =
        |error: &hyper::Error| error.is_closed() || error.is_incomplete_message() || error.is_body_write_aborted();
    let kind = if error.is_connect() {
        HttpErrorKind::Connect
    } else if error.is_builder() || error.is_redirect() {
        HttpErrorKind::Unknown
    } else if anyhow::Chain::new(&error).any(|cause| cause.downcast_ref().is_some_and(is_closed)) {
        HttpErrorKind::Request
    } else {
        HttpErrorKind::Interrupted
    };
    let mut error = anyhow::Error::from(error.without_url());
    if format!("{error:#}").contains("InvalidContentType") {
        error = error.context("the server does not use TLS; for plain HTTP to S3, set `insecure: true`");
    }
    with_causes(kind, &error)
}
