//! The client's side of one gRPC call that carries all read sessions of a query.

use super::{
    super::{FrameKind, SESSIONS_MAX, SessionFrame, convert},
    StoreClient,
};
use bytes::Bytes;
use futures::{
    StreamExt as _,
    channel::{mpsc, oneshot},
};
use model::{
    env::{Env, unless},
    select::SelectError,
    tenant::Tenant,
};
use std::{sync::Arc, time::Duration};
use tonic::{Code, Status};
use tracing::Instrument as _;
use tracing_mutex::parkinglot::Mutex;

/// How long a dropped call may take to end before it is reset. HTTP/2 servers close connections with many resets.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A response, or `None` if the endpoint serves no sessions.
type Response = Result<Option<Bytes>, SelectError>;

/// A call on which sessions run concurrently. It ends when it and all its sessions are dropped.
pub struct ReadCall {
    requests: mpsc::UnboundedSender<SessionFrame>,
    routes: Arc<Mutex<Routes>>,
    _is_used: oneshot::Sender<()>,
}

#[derive(Default)]
struct Routes {
    sessions: Vec<mpsc::UnboundedSender<Response>>,
    has_ended: bool,
}

/// One session of a [`ReadCall`]. Dropping it cancels its requests.
pub struct CallSession {
    call: Arc<ReadCall>,
    number: u32,
    responses: mpsc::UnboundedReceiver<Response>,
}

fn ended() -> SelectError {
    SelectError::unavailable("the read session ended early")
}

impl StoreClient {
    /// Starts a call and returns its first session.
    pub fn read_call(&self, tenant: &Tenant, env: &Env) -> CallSession {
        let ((requests, queued), (_is_used, dropped)) = (mpsc::unbounded(), oneshot::channel());
        let routes = Arc::<Mutex<Routes>>::default();
        let call = Arc::new(ReadCall {
            requests,
            routes: routes.clone(),
            _is_used,
        });
        let first = call.add(&mut routes.lock());
        let (client, tenant, clock) = (self.clone(), tenant.clone(), env.clock.clone());
        let drive = async move {
            let route = async {
                let Some(mut frames) = client.open_frames(&tenant, queued).await? else {
                    return Ok(None);
                };
                while let Some(frame) = frames.message().await.map_err(|status| convert::error_of(&status))? {
                    routes.lock().deliver(frame)?;
                }
                Err(ended())
            };
            let abandoned = async {
                _ = dropped.await;
                clock.sleep(CLOSE_TIMEOUT).await;
            };
            if let Some(last) = unless(route, abandoned).await {
                routes.lock().end(&last);
            }
        };
        env.spawn.query_task("read call", Box::pin(drive.in_current_span()));
        first
    }
}

impl Routes {
    fn deliver(&self, frame: SessionFrame) -> Result<(), SelectError> {
        let index = frame.session.checked_sub(1);
        let session = index.and_then(|index| self.sessions.get(index as usize));
        let unknown = || SelectError::unavailable("it responded to an unknown read session");
        let response = match Code::from(frame.code) {
            Code::Ok => Ok(Some(frame.payload)),
            code => Err(convert::error_with_kind(
                &Status::new(code, String::from_utf8_lossy(&frame.payload)),
                frame.error_kind.as_deref(),
            )),
        };
        // The session may have been dropped.
        _ = session.ok_or_else(unknown)?.unbounded_send(response);
        Ok(())
    }

    fn end(&mut self, last: &Response) {
        self.has_ended = true;
        for session in self.sessions.drain(..) {
            _ = session.unbounded_send(last.clone());
        }
    }
}

impl ReadCall {
    /// Opens another session, unless the call has ended or is full.
    pub fn session(self: &Arc<Self>) -> Option<CallSession> {
        let mut routes = self.routes.lock();
        (!routes.has_ended && routes.sessions.len() < SESSIONS_MAX).then(|| self.add(&mut routes))
    }

    fn add(self: &Arc<Self>, routes: &mut Routes) -> CallSession {
        let (sender, responses) = mpsc::unbounded();
        routes.sessions.push(sender);
        CallSession {
            call: self.clone(),
            number: routes.sessions.len() as u32,
            responses,
        }
    }
}

impl CallSession {
    /// Returns the call, which other sessions can join.
    pub fn call(&self) -> Arc<ReadCall> {
        self.call.clone()
    }

    /// Sends a request. At most two may await their responses.
    pub fn send(&self, payload: Bytes) {
        self.send_frame(FrameKind::Read, payload);
    }

    /// Sends a request for data versions; see
    /// [`StoreService::with_versions`](crate::thanos::StoreService::with_versions).
    pub fn request_versions(&self, payload: Bytes) {
        self.send_frame(FrameKind::Versions, payload);
    }

    fn send_frame(&self, kind: FrameKind, payload: Bytes) {
        // If the call has ended, `receive` returns the reason.
        _ = self.call.requests.unbounded_send(SessionFrame {
            payload,
            session: self.number,
            kind: kind.into(),
            code: 0,
            error_kind: None,
        });
    }

    /// Waits for the next response. Returns `None` if the endpoint serves no sessions.
    pub async fn receive(&mut self) -> Result<Option<Bytes>, SelectError> {
        self.responses.next().await.ok_or_else(ended)?
    }
}

impl Drop for CallSession {
    fn drop(&mut self) {
        self.send_frame(FrameKind::Close, Bytes::new());
    }
}
