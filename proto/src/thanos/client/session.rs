//! The client's side of a read session that has a gRPC call to itself.

use super::{
    super::{SESSION_PATH, SessionFrame, convert},
    StoreClient, tenant_request,
};
use bytes::Bytes;
use futures::channel::mpsc;
use http::uri::PathAndQuery;
use model::{select::SelectError, tenant::Tenant};
use tonic::{Code, Streaming};
use tonic_prost::ProstCodec;

/// An open read session. Dropping it cancels the call.
pub struct SessionStream {
    requests: mpsc::UnboundedSender<SessionFrame>,
    responses: Streaming<SessionFrame>,
}

impl StoreClient {
    /// Opens a session with its first request; `None` if the endpoint serves no sessions.
    pub async fn session(&self, tenant: &Tenant, first: Bytes) -> Result<Option<SessionStream>, SelectError> {
        let (requests, queued) = mpsc::unbounded();
        // Cannot fail: the receiving half is still in scope.
        let _ = requests.unbounded_send(SessionFrame {
            payload: first,
            ..SessionFrame::default()
        });
        let responses = self.open_frames(tenant, queued).await?;
        Ok(responses.map(|responses| SessionStream { requests, responses }))
    }

    pub(super) async fn open_frames(
        &self,
        tenant: &Tenant,
        queued: mpsc::UnboundedReceiver<SessionFrame>,
    ) -> Result<Option<Streaming<SessionFrame>>, SelectError> {
        let (path, codec) = (PathAndQuery::from_static(SESSION_PATH), ProstCodec::default());
        let mut grpc = self.ready().await?;
        match grpc.streaming(tenant_request(queued, tenant)?, path, codec).await {
            Ok(responses) => Ok(Some(self.received(responses))),
            Err(status) if status.code() == Code::Unimplemented => Ok(None),
            Err(status) => Err(convert::error_of(&status)),
        }
    }
}

impl SessionStream {
    /// Sends the next request.
    pub fn send(&self, payload: Bytes) {
        // Ignore a send error: it means that the call has ended, and `receive` then returns the reason.
        let _ = self.requests.unbounded_send(SessionFrame {
            payload,
            ..SessionFrame::default()
        });
    }

    /// Waits for the next response.
    pub async fn receive(&mut self) -> Result<Bytes, SelectError> {
        match self.responses.message().await {
            Ok(Some(frame)) => Ok(frame.payload),
            Ok(None) => Err(SelectError::unavailable("the read session ended early")),
            Err(status) => Err(convert::error_of(&status)),
        }
    }

    /// Ends the call without a reset. HTTP/2 servers close connections on which many calls are reset.
    pub async fn close(mut self) {
        self.requests.close_channel();
        while let Ok(Some(_)) = self.responses.message().await {}
    }
}
