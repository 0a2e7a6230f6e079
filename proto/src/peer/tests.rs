use super::*;
use crate::grpc::{Routes, security::Security, unary::UnaryClient};
use model::env::testing::{Sleep, TestClock};
use std::sync::Arc;

#[derive(Serialize, serde::Deserialize)]
struct Halve(u32);

impl Topic for Halve {
    const NAME: &'static str = "halve";
    type Reply = u32;
}

async fn with_server(routes: Routes, test: impl AsyncFnOnce(&str, Client)) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let grpc = Arc::new(UnaryClient::new(MESSAGE_BYTES_MAX, Security::default()));
    let client = Client::new(TestClock::with(0, Sleep::Forever), move |address, method, request| {
        let grpc = grpc.clone();
        Box::pin(async move { grpc.send(&address, method, request).await })
    });
    let incoming = tonic::transport::server::TcpIncoming::from(listener);
    let server = tonic::transport::Server::builder().add_routes(routes);
    tokio::select! {
        ended = server.serve_with_incoming(incoming) => panic!("{ended:?}"),
        () = test(&address, client) => {}
    }
}

#[tokio::test]
async fn caller_can_tell_a_refusal_from_an_unsupported_topic() {
    let (handlers, owner) = (Arc::<Handlers>::default(), Arc::new(()));
    with_server(handlers.clone().routes().into(), async |address, client| {
        assert_eq!(client.call(address, &Halve(4)).await, Err(Error::Unsupported));
        handlers.serve(&owner, async |_, Halve(n)| {
            (n % 2 == 0).then_some(n / 2).ok_or("odd".into())
        });
        assert_eq!(client.call(address, &Halve(4)).await, Ok(2));
        assert_eq!(client.call(address, &Halve(3)).await, Err(Error::Refused("odd".into())));
        let malformed = client.send(address, Halve::METHOD, "{".into()).await;
        assert!(matches!(malformed, Err(Error::Refused(_))));
        drop(owner);
        assert!(matches!(client.call(address, &Halve(4)).await, Err(Error::Refused(_))));
    })
    .await;
}
