//! Caches and renews the credentials of every store.
//!
//! After a failed renewal, the last credential stays in use. Only the store knows for certain when the credential
//! expires.

use super::{client::buffered, retry::is_temporary};
use anyhow::{Context, ensure};
use futures::future::BoxFuture;
use model::{
    backoff::Backoff,
    env::{Clock, Env, within},
    time::Timestamp,
};
use object_store::{
    CredentialProvider,
    client::{HttpClient, HttpRequest},
};
use std::{fmt, sync::Arc, time::Duration};
use tokio::sync::Mutex;

/// Milliseconds between attempts to renew a credential.
const RETRY_INTERVAL: i64 = 30_000;

/// How long a request waits for the renewal of a credential that is still valid.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);

/// `object_store` replaces a token that has fewer milliseconds left than this.
const ADOPTED_LIFETIME: i64 = 240_000;

const RETRIES_MAX: u32 = 4;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// A credential and its expiry time.
pub(super) type Fetched<T> = anyhow::Result<(T, Timestamp)>;

type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;
type Fetch<T> = dyn Fn(Timestamp) -> BoxFuture<'static, anyhow::Result<Cached<T>>> + Send + Sync;

/// A provider that calls `fetch` on first use and after half of each credential's lifetime.
pub(super) fn renewing<S, T>(source: S, fetch: fn(&S) -> BoxFuture<'_, Fetched<T>>, env: &Env) -> Arc<Renewing<T>>
where
    S: Send + Sync + 'static,
    T: Send + Sync + 'static,
{
    let source = Arc::new(source);
    Renewing::new(
        env,
        Box::new(move |now| {
            let source = source.clone();
            Box::pin(async move {
                let (credential, expires_at) = fetch(&source).await?;
                Ok(Cached {
                    credential: Arc::new(credential),
                    renew_at: now.midpoint(expires_at),
                    expires_at,
                })
            })
        }),
    )
}

/// Wraps a credential provider of `object_store`. Such a provider has its own cache, but fails requests as soon as one
/// renewal fails.
pub(super) fn adopted<T: Send + Sync + 'static>(
    inner: Provider<T>,
    check: fn(&T) -> anyhow::Result<()>,
    env: &Env,
) -> Provider<T> {
    Renewing::new(
        env,
        Box::new(move |now| {
            let inner = inner.clone();
            Box::pin(async move {
                let credential = inner.get_credential().await?;
                check(&credential)?;
                Ok(Cached {
                    credential,
                    renew_at: now + 1000,
                    expires_at: now + ADOPTED_LIFETIME,
                })
            })
        }),
    )
}

pub(super) struct Renewing<T> {
    fetch: Box<Fetch<T>>,
    clock: Arc<dyn Clock>,
    /// Locked during a fetch only if there is no valid credential.
    cached: Mutex<Option<Cached<T>>>,
}

struct Cached<T> {
    credential: Arc<T>,
    renew_at: Timestamp,
    expires_at: Timestamp,
}

impl<T> Renewing<T> {
    fn new(env: &Env, fetch: Box<Fetch<T>>) -> Arc<Self> {
        Arc::new(Self {
            fetch,
            clock: env.clock.clone(),
            cached: Mutex::new(None),
        })
    }

    /// Makes the next request renew the credential, which the store has reported as expired.
    pub(super) async fn expire(&self) {
        if let Some(cached) = &mut *self.cached.lock().await {
            cached.renew_at = Timestamp::MIN;
        }
    }
}

impl<T> fmt::Debug for Renewing<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewing").finish_non_exhaustive()
    }
}

#[async_trait::async_trait]
impl<T: Send + Sync> CredentialProvider for Renewing<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let mut cached = self.cached.lock().await;
        let now = self.clock.now();
        let fetched = match &mut *cached {
            Some(fresh) if now < fresh.renew_at => return Ok(fresh.credential.clone()),
            Some(valid) if now < valid.expires_at => {
                valid.renew_at = valid.expires_at.min(now + RETRY_INTERVAL);
                drop(cached);
                let fetched = within(&*self.clock, RENEWAL_TIMEOUT, (self.fetch)(now)).await;
                cached = self.cached.lock().await;
                fetched.context("the credential service is slow").flatten()
            }
            _ => (self.fetch)(now).await,
        };
        match (fetched, &mut *cached) {
            (Ok(fresh), cached) => Ok(cached.insert(fresh).credential.clone()),
            (Err(error), Some(last)) => {
                tracing::warn!("cannot renew the bucket credentials, so the previous ones stay in use: {error:#}");
                if last.expires_at <= now {
                    last.renew_at = self.clock.now() + RETRY_INTERVAL;
                }
                Ok(last.credential.clone())
            }
            (Err(error), None) => Err(object_store::Error::Generic {
                store: "credentials",
                source: format!("{error:#}").into(),
            }),
        }
    }
}

pub(super) fn form(url: &str, fields: &[(&str, &str)]) -> anyhow::Result<HttpRequest> {
    let fields = fields.iter().filter(|(_, value)| !value.is_empty());
    let body = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(fields)
        .finish();
    Ok(http::Request::post(url)
        .header("content-type", "application/x-www-form-urlencoded")
        .body(body.into())?)
}

/// Sends `request`, with retries, and returns the response body. A status other than 2xx is an error.
pub(super) async fn send(client: &HttpClient, request: HttpRequest) -> anyhow::Result<String> {
    let host = request.uri().host().unwrap_or_default().to_owned();
    let mut retries = 0;
    let response = loop {
        let response = async { buffered(client.execute(request.clone()).await?).await }.await;
        if retries == RETRIES_MAX || response.as_ref().is_ok_and(|response| !is_temporary(response)) {
            break response;
        }
        tokio::time::sleep(BACKOFF.delay(retries)).await;
        retries += 1;
    };
    let (head, body) = response.with_context(|| format!("request to {host}"))?.into_parts();
    ensure!(head.status.is_success(), "{host} returned {}: {body:.500}", head.status);
    Ok(body)
}

pub(super) fn expiry(text: &str) -> anyhow::Result<Timestamp> {
    Ok(text
        .parse::<jiff::Timestamp>()
        .context("invalid expiry time")?
        .as_millisecond())
}

/// Rejects a credential with control characters, because `object_store` panics on one that is not a valid header value.
pub(super) fn header_safe(what: &str, value: &str) -> anyhow::Result<String> {
    ensure!(
        !value.contains(char::is_control),
        "{what} contains a line break or another control character"
    );
    Ok(value.to_owned())
}
