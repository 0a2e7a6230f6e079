//! Opens the gRPC call that carries read sessions.

use super::{
    super::{SESSION_PATH, SessionFrame, convert},
    StoreClient, tenant_request,
};
use futures::channel::mpsc;
use http::uri::PathAndQuery;
use model::{select::SelectError, tenant::Tenant};
use tonic::{Code, Streaming};
use tonic_prost::ProstCodec;

impl StoreClient {
    /// Returns the responses to the `queued` requests, or `None` if the endpoint serves no sessions.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        grpc::{security::Security, serve},
        thanos::{StoreService, routes, session::malformed},
    };
    use bytes::Bytes;
    use futures::future::BoxFuture;
    use model::select::{Select, SelectTenants, Session};
    use std::sync::Arc;

    /// Has no data. As a session, it returns each request, and fails on an empty one.
    struct Echo;

    impl SelectTenants for Echo {
        fn tenant(&self, _: &Tenant) -> Arc<dyn Select> {
            panic!("the sessions read nothing")
        }

        fn tenants(&self) -> Vec<Tenant> {
            Vec::new()
        }
    }

    impl Session for Echo {
        fn exchange(&mut self, request: Bytes) -> BoxFuture<'_, Result<Bytes, SelectError>> {
            Box::pin(async {
                if request.is_empty() {
                    Err(malformed())
                } else {
                    Ok(request)
                }
            })
        }
    }

    #[tokio::test]
    async fn first_session_of_the_previous_release_has_its_call_to_itself_and_ends_with_a_status() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = StoreClient::new(&listener.local_addr().unwrap().to_string(), None).unwrap();
        let service = StoreService::new(Arc::new(Echo), || None, |_| Ok(Vec::new()));
        let routes = routes(service.with_sessions(|_, _| Box::new(Echo))).into();
        let ((_ready, ready), security) = (tokio::sync::watch::channel(true), Security::default());
        let test = async {
            let (requests, queued) = mpsc::unbounded();
            let send = |payload: &'static str| {
                let frame = SessionFrame {
                    payload: payload.into(),
                    ..SessionFrame::default()
                };
                requests.unbounded_send(frame).unwrap();
            };
            send("one");
            let mut responses = client.open_frames(&Tenant::default(), queued).await.unwrap().unwrap();
            let frame = responses.message().await.unwrap().unwrap();
            assert_eq!((frame.session, frame.payload), (0, "one".into()));
            send("");
            let code = responses.message().await.unwrap_err().code();
            assert_eq!(code, convert::status_of(&malformed()).code());
        };
        tokio::select! {
            ended = serve(listener, ready, routes, &security, std::future::pending()) => panic!("{ended:?}"),
            () = test => {}
        }
    }
}
