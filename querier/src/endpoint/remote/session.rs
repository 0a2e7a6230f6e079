//! Read sessions with a Narthex endpoint: streams of requests and responses that list its blocks and run push-downs.

use super::{RemoteSelect, Shared};
use bytes::Bytes;
use futures::future::{BoxFuture, Either, select};
use model::{
    select::{Catalog, Offered, Resolution, SelectError, SelectRequest, Session},
    tenant::Tenant,
    time::TimeRange,
};
use proto::thanos::{
    CallSession,
    session::{CatalogResponse, Command, Read, count_usage, decode},
};
use std::{pin::pin, sync::Arc, time::Duration};

/// How often an endpoint is pinged while a read waits for it, and how long it has to respond.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(2);

impl Shared {
    pub(super) fn session(&self, tenant: &Tenant) -> CallSession {
        crate::endpoint::calls::session(&self.origin, tenant, || self.client.read_call(tenant, &self.env))
    }

    /// Awaits a call, failing early if the endpoint stops answering pings; a call that is merely slow is not affected.
    /// Later calls then fail at once until the endpoint is back. Applies if `is_watched` is set, or the endpoint is a
    /// ring member or another Narthex process.
    pub(super) async fn watch_if<T>(
        &self,
        is_watched: bool,
        call: impl Future<Output = Result<T, SelectError>>,
    ) -> Result<T, SelectError> {
        let is_native = || {
            self.health
                .read()
                .info
                .as_ref()
                .is_some_and(|info| info.isolates_tenants)
        };
        if !(is_watched || self.is_member || is_native()) {
            return call.await;
        }
        let hangs = async {
            let error = loop {
                self.env.clock.sleep(PING_INTERVAL).await;
                let (ping, timeout) = (Box::pin(self.client.ping()), self.env.clock.sleep(PING_TIMEOUT));
                match select(ping, timeout).await {
                    Either::Left((Ok(()), _)) => {}
                    Either::Left((Err(error), _)) => break error,
                    Either::Right(_) => break SelectError::unavailable("it stopped responding"),
                }
            };
            let clock = &self.env.clock;
            self.health.write().info_failed(&error, clock.now(), clock.monotonic());
            error
        };
        match select(pin!(call), pin!(hangs)).await {
            Either::Left((result, _)) => result,
            Either::Right((error, _)) => Err(error),
        }
    }

    /// Requests the endpoint's catalog, the list of blocks that it would read, if it has one. Also
    /// remembers which part of a bucket the endpoint serves.
    async fn catalog(
        self: &Arc<Self>,
        tenant: &Tenant,
        read: Read,
        next: Option<Bytes>,
    ) -> Result<Offered, SelectError> {
        let mut session = RemoteSession::new(self.clone(), tenant.clone());
        let response = session.try_exchange(Command::Catalog(read).into_bytes(), next).await?;
        let response = response.map(decode::<CatalogResponse>).transpose()?;
        let (mut catalog, view) = response.map(CatalogResponse::into_parts).unwrap_or_default();
        // If a restarted gateway cannot list its bucket, keep its earlier report of which part of the bucket it serves.
        // It is still responsible for that part.
        let is_unlisted = |catalog: &Catalog| catalog.bucket.as_ref().is_some_and(|bucket| !bucket.is_current);
        if view.is_some() || !catalog.as_ref().is_some_and(is_unlisted) {
            *self.view.write() = view;
        }
        if let Some(catalog) = &mut catalog {
            let of_bucket = catalog.bucket.iter_mut().flat_map(|bucket| &mut bucket.warnings);
            for warning in catalog.warnings.iter_mut().chain(of_bucket) {
                *warning = self.with_origin(warning);
            }
        }
        Ok((catalog, session.stream.is_some().then(|| Box::new(session) as _)))
    }

    /// Asks a store gateway, before any query needs it, which part of the bucket it serves. If the gateway fails later,
    /// one that serves the same part can then replace it.
    pub(super) async fn refresh_view(self: &Arc<Self>) {
        let nothing = SelectRequest::new(Vec::new(), TimeRange::new(i64::MIN, i64::MIN));
        let catalog = self.catalog(
            &self.settings.default_tenant,
            Read::new(&nothing, Resolution::RAW),
            None,
        );
        // If the request fails or times out, keep the gateway's last report of which blocks it serves.
        select(pin!(catalog), self.env.clock.sleep(PING_INTERVAL)).await;
    }
}

impl RemoteSelect {
    pub(super) async fn remote_catalog(
        &self,
        request: &SelectRequest,
        next: Option<Bytes>,
    ) -> Result<Offered, SelectError> {
        let Some((info, _)) = self.scope(&request.matchers, request.needed()).await? else {
            return Ok((Some(Catalog::default()), None));
        };
        if !info.isolates_tenants {
            return Ok((None, None));
        }
        let read = Read::new(request, self.resolution);
        let catalog = Box::pin(self.endpoint.catalog(&self.tenant, read, next));
        self.endpoint.begin(self.endpoint.watch_if(true, catalog)).await
    }
}

/// A read session with a remote endpoint. It connects when its first request is sent.
pub(super) struct RemoteSession {
    endpoint: Arc<Shared>,
    tenant: Tenant,
    /// The session's stream; `None` before the first request, during a request and after an error.
    stream: Option<CallSession>,
    /// A request that was sent ahead, and whose response has not been read.
    ahead: Option<Bytes>,
}

impl RemoteSession {
    pub(super) fn new(endpoint: Arc<Shared>, tenant: Tenant) -> Self {
        Self {
            endpoint,
            tenant,
            stream: None,
            ahead: None,
        }
    }

    /// Sends a request and returns the response, opening the session if needed. Returns `None` if the endpoint does not
    /// support sessions. With the first request, `next` may give the probable second request, which is then sent ahead.
    async fn try_exchange(&mut self, request: Bytes, next: Option<Bytes>) -> Result<Option<Bytes>, SelectError> {
        if self.ahead.as_ref().is_some_and(|ahead| *ahead != request) {
            *self = Self::new(self.endpoint.clone(), self.tenant.clone());
        }
        let is_sent = std::mem::replace(&mut self.ahead, next.clone()).is_some() && self.stream.is_some();
        let mut stream = self
            .stream
            .take()
            .unwrap_or_else(|| self.endpoint.session(&self.tenant));
        for request in (!is_sent).then_some(request).into_iter().chain(next) {
            stream.send(request);
        }
        let Some(response) = stream.receive().await? else {
            return Ok(None);
        };
        self.stream = Some(stream);
        count_usage(&response);
        Ok(Some(response))
    }
}

impl Session for RemoteSession {
    fn exchange(&mut self, request: Bytes) -> BoxFuture<'_, Result<Bytes, SelectError>> {
        Box::pin(async move {
            let endpoint = self.endpoint.clone();
            let exchange = Box::pin(self.try_exchange(request, None));
            let response = endpoint.call(endpoint.watch_if(true, exchange)).await?;
            response.ok_or_else(|| SelectError::unavailable("it serves no read sessions"))
        })
    }
}
