//! Serves read sessions: one bidirectional call in which each request gets one response.

use super::{
    super::{MESSAGE_BYTES_MAX, SESSION_PATH, SessionFrame, convert},
    ResponseStream, StoreService,
    caller::Caller,
    frames::panicked,
};
use axum::{Router, body::Body, routing::post};
use futures::{FutureExt as _, StreamExt as _, stream};
use model::{
    select::{SelectTenants, Session},
    tenant::Tenant,
};
use std::{panic::AssertUnwindSafe, sync::Arc};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

/// Opens the server's side of a session over a tenant's data.
pub(super) type OpenSession = Arc<dyn Fn(Arc<dyn SelectTenants>, Tenant) -> Box<dyn Session> + Send + Sync>;

impl StoreService {
    /// Serves the read sessions of Narthex queriers. `open` gets the served data and the caller's tenant.
    pub fn with_sessions(
        mut self,
        open: impl Fn(Arc<dyn SelectTenants>, Tenant) -> Box<dyn Session> + Send + Sync + 'static,
    ) -> Self {
        self.sessions = Some(Arc::new(open));
        self
    }
}

pub(super) fn route(router: Router, service: &StoreService) -> Router {
    let service = service.clone();
    let serve = move |request: http::Request<Body>| {
        let service = service.clone();
        let call = tower::service_fn(move |request| std::future::ready(respond(&service, request).map(Response::new)));
        async move {
            let grpc = tonic::server::Grpc::new(ProstCodec::<SessionFrame, SessionFrame>::default());
            let mut grpc = grpc.max_decoding_message_size(MESSAGE_BYTES_MAX);
            grpc.streaming(call, request).await
        }
    };
    router.route(SESSION_PATH, post(serve))
}

fn respond(
    service: &StoreService,
    request: Request<Streaming<SessionFrame>>,
) -> Result<ResponseStream<SessionFrame>, Status> {
    let open = service.sessions.as_ref();
    let open = open.ok_or_else(|| Status::unimplemented("this process serves no read sessions"))?;
    let tenant = Caller::of(request.metadata(), &service.default_tenant)?.tenant;
    let session = open(service.select.clone(), tenant.clone());
    let queue = (
        service.gate.clone(),
        request.extensions().get::<super::QueueTimer>().cloned(),
    );
    let state = (request.into_inner(), session, queue, tenant);
    let responses = stream::try_unfold(state, |(mut requests, mut session, queue, tenant)| async move {
        let Some(request) = requests.message().await? else {
            return Ok(None);
        };
        // Hold the concurrency slot for one request rather than the whole session. Otherwise sessions that wait for
        // each other across processes could deadlock.
        let _permit = super::QueueTimer::measure(queue.1.as_ref(), queue.0.enter(&tenant)).await?;
        let response = AssertUnwindSafe(session.exchange(request.payload)).catch_unwind().await;
        let payload = (response.map_err(|_| panicked())?).map_err(|error| convert::status_of(&error))?;
        Ok(Some((SessionFrame { payload }, (requests, session, queue, tenant))))
    });
    Ok(responses.boxed())
}
