//! Caches and renews the credentials that `object_store` cannot fetch itself.

use super::client::buffered;
use anyhow::{Context, ensure};
use futures::future::BoxFuture;
use model::{
    env::{Clock, Env},
    time::Timestamp,
};
use object_store::{
    CredentialProvider,
    client::{HttpClient, HttpRequest},
};
use std::{fmt, sync::Arc};
use tokio::sync::Mutex;

/// Milliseconds between attempts to renew a credential that is still valid.
const RETRY_INTERVAL: i64 = 30_000;

/// A credential and its expiry time.
pub(super) type Fetched<T> = anyhow::Result<(T, Timestamp)>;

/// A provider that calls `fetch` on first use and after half of each credential's lifetime.
pub(super) fn renewing<S, T>(
    source: S,
    fetch: fn(&S) -> BoxFuture<'_, Fetched<T>>,
    env: &Env,
) -> Arc<dyn CredentialProvider<Credential = T>>
where
    S: Send + Sync + 'static,
    T: Send + Sync + 'static,
{
    Arc::new(Renewing {
        source,
        fetch,
        clock: env.clock.clone(),
        cached: Mutex::new(None),
    })
}

struct Renewing<S, T> {
    source: S,
    fetch: fn(&S) -> BoxFuture<'_, Fetched<T>>,
    clock: Arc<dyn Clock>,
    cached: Mutex<Option<Cached<T>>>,
}

struct Cached<T> {
    credential: Arc<T>,
    renew_at: Timestamp,
    expires_at: Timestamp,
}

impl<S, T> fmt::Debug for Renewing<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewing").finish_non_exhaustive()
    }
}

#[async_trait::async_trait]
impl<S: Send + Sync, T: Send + Sync> CredentialProvider for Renewing<S, T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let mut cached = self.cached.lock().await;
        if let Some(fresh) = cached.as_ref().filter(|cached| self.clock.now() < cached.renew_at) {
            return Ok(fresh.credential.clone());
        }
        let fetched = (self.fetch)(&self.source).await;
        let now = self.clock.now();
        match (fetched, &mut *cached) {
            (Ok((credential, expires_at)), cached) => {
                let fresh = Cached {
                    credential: Arc::new(credential),
                    renew_at: now.midpoint(expires_at),
                    expires_at,
                };
                Ok(cached.insert(fresh).credential.clone())
            }
            (Err(error), Some(valid)) if now < valid.expires_at => {
                tracing::warn!("cannot renew the bucket credentials, which are still valid: {error:#}");
                valid.renew_at = valid.expires_at.min(now + RETRY_INTERVAL);
                Ok(valid.credential.clone())
            }
            (Err(error), _) => Err(object_store::Error::Generic {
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

/// Sends `request` and returns the response body. A status other than 2xx is an error.
pub(super) async fn send(client: &HttpClient, request: HttpRequest) -> anyhow::Result<String> {
    let host = request.uri().host().unwrap_or_default().to_owned();
    let response = client
        .execute(request)
        .await
        .with_context(|| format!("request to {host}"))?;
    let (head, body) = buffered(response).await?.into_parts();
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
