//! Serves read sessions. One bidirectional call carries several; each answers its requests in order, and they run and
//! fail independently.

use super::{
    super::{FrameKind, MESSAGE_BYTES_MAX, SESSION_PATH, SESSIONS_MAX, SessionFrame, convert},
    QueueTimer, ResponseStream, StoreService,
    caller::Caller,
    frames::panicked,
};
use crate::grpc::unary::UnaryHandler;
use axum::{Router, body::Body, routing::post};
use bytes::Bytes;
use futures::{
    FutureExt as _, StreamExt as _,
    channel::mpsc,
    stream::{self, AbortHandle, BoxStream, SelectAll},
};
use model::{
    quota::{self, Hold},
    select::{SelectTenants, Session},
    tenant::Tenant,
};
use std::{
    collections::BTreeMap,
    panic::AssertUnwindSafe,
    sync::Arc,
    task::{Context, Poll},
};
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

    /// Answers requests for data versions on the calls of read sessions. They do not wait for a concurrency slot.
    pub fn with_versions(mut self, handler: UnaryHandler) -> Self {
        self.versions = Some(handler);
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
    let server = Server {
        service: service.clone(),
        open: open.clone(),
        timer: request.extensions().get::<QueueTimer>().cloned(),
        tenant,
    };
    let mut call = Call {
        server: Arc::new(server),
        requests: Some(request.into_inner()),
        sessions: BTreeMap::new(),
        responses: SelectAll::new(),
        failure: None,
    };
    Ok(stream::poll_fn(move |context| call.poll(context)).boxed())
}

/// What the sessions of a call share.
struct Server {
    service: StoreService,
    open: OpenSession,
    timer: Option<QueueTimer>,
    tenant: Tenant,
}

impl Server {
    async fn exchange(&self, session: &mut dyn Session, request: SessionFrame) -> Result<Bytes, Status> {
        if request.kind() == FrameKind::Versions {
            let versions = self.service.versions.as_ref();
            let versions = versions.ok_or_else(|| Status::unimplemented("this process reports no data versions"))?;
            return versions(request.payload).await.map_err(Status::invalid_argument);
        }
        // Hold the concurrency slot for one request rather than the whole session. Otherwise sessions that wait for
        // each other across processes could deadlock.
        let _permit = QueueTimer::measure(self.timer.as_ref(), self.service.gate.enter(&self.tenant)).await?;
        let response = AssertUnwindSafe(session.exchange(request.payload)).catch_unwind().await;
        (response.map_err(|_| panicked())?).map_err(|error| convert::status_of(&error))
    }

    /// Answers the requests of one session until one fails. With `is_parallel`, each runs on a task of its own.
    fn serve(
        self: Arc<Self>,
        requests: mpsc::Receiver<Queued>,
        is_parallel: bool,
    ) -> BoxStream<'static, Result<Bytes, Status>> {
        let session = (self.open)(self.service.select.clone(), self.tenant.clone());
        let next = move |(mut requests, mut session): (mpsc::Receiver<Queued>, Box<dyn Session>)| {
            let server = self.clone();
            async move {
                let Some((request, _hold)) = requests.next().await else {
                    return Ok(None);
                };
                let env = server.service.memory.as_ref().filter(|_| is_parallel);
                let spawn = env.map(|(_, env)| env.spawn.clone());
                let work = async move {
                    Ok(Some((
                        server.exchange(&mut *session, request).await?,
                        (requests, session),
                    )))
                };
                let Some(spawn) = spawn else { return work.await };
                let (task, response) = quota::inherit(work).remote_handle();
                spawn.query_task("read session", Box::pin(task));
                response.await
            }
        };
        stream::try_unfold((requests, session), next).boxed()
    }
}

/// A request with its memory charge.
type Queued = (SessionFrame, Hold);

/// The most requests of a session that may wait.
const QUEUED_MAX: usize = 16;

struct Call {
    server: Arc<Server>,
    requests: Option<Streaming<SessionFrame>>,
    sessions: BTreeMap<u32, (mpsc::Sender<Queued>, AbortHandle)>,
    responses: SelectAll<BoxStream<'static, (u32, Result<Bytes, Status>)>>,
    /// The first failure of a session. It becomes the status of the call, which the metrics count.
    failure: Option<Status>,
}

impl Call {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<SessionFrame, Status>>> {
        while let Some(requests) = &mut self.requests
            && let Poll::Ready(request) = requests.poll_next_unpin(context)?
        {
            match request {
                Some(request) => self.accept(request)?,
                None => (self.requests, self.sessions) = (None, BTreeMap::new()),
            }
        }
        let mut error_kind = None;
        let (session, code, payload) = match std::task::ready!(self.responses.poll_next_unpin(context)) {
            None if self.requests.is_some() => return Poll::Pending,
            None => return Poll::Ready(self.failure.take().map(Err)),
            Some((0, Err(status))) => return Poll::Ready(Some(Err(status))),
            Some((session, Ok(payload))) => (session, 0, payload),
            Some((session, Err(status))) => {
                let frame = (session, status.code().into(), status.message().to_owned().into());
                error_kind = convert::kind_of(&status).map(Vec::from);
                self.failure.get_or_insert(status);
                frame
            }
        };
        Poll::Ready(Some(Ok(SessionFrame {
            payload,
            session,
            code,
            kind: 0,
            error_kind,
        })))
    }

    fn accept(&mut self, request: SessionFrame) -> Result<(), Status> {
        let number = request.session;
        if number as usize > SESSIONS_MAX {
            return Err(Status::invalid_argument("too many read sessions in one call"));
        }
        if request.kind() == FrameKind::Close {
            self.sessions.get(&number).inspect(|(_, abort)| abort.abort());
            return Ok(());
        }
        let is_parallel = self.sessions.values().any(|(_, abort)| !abort.is_aborted());
        let (queue, _) = self.sessions.entry(number).or_insert_with(|| {
            let (queue, requests) = mpsc::channel(QUEUED_MAX);
            let (responses, abort) = stream::abortable(self.server.clone().serve(requests, is_parallel));
            self.responses
                .push(responses.map(move |response| (number, response)).boxed());
            (queue, abort)
        });
        let hold = Hold::of(request.payload.len()).map_err(|refusal| convert::status_of(&refusal.into()))?;
        match queue.try_send((request, hold)) {
            Err(error) if error.is_full() => {
                Err(Status::invalid_argument("too many waiting requests in a read session"))
            }
            // A session that has failed or was closed takes no more requests.
            _ => Ok(()),
        }
    }
}
