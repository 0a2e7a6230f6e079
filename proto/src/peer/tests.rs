use super::*;
use crate::grpc::{
    Routes,
    security::Security,
    unary::{self, MembersService, UnaryClient, UnaryHandler},
};
use model::env::testing::{Sleep, TestClock};
use std::sync::Arc;

#[derive(Serialize, serde::Deserialize)]
struct Halve(u32);

impl Topic for Halve {
    const NAME: &'static str = "halve";
    type Reply = u32;
}

/// Methods with a request, and that request as release 0.3.0 sends it on the ring's gRPC method.
const RELEASED: [(&str, &str, &str); 6] = [
    ("heartbeat", "{}", "heartbeat:{}"),
    ("rule-groups", "", "rule-groups-1:"),
    ("bucket-mark", r#"{"member":1}"#, r#"{"holds_mark":{"member":1}}"#),
    ("bucket-shared", "null", r#""is_shared""#),
    ("disks", r#"{"disk":1,"disks":{}}"#, r#"{"disk":1,"disks":{}}"#),
    ("consensus", r#"{"to":{"disks":1}}"#, r#"{"to":{"disks":1}}"#),
];

async fn with_server(routes: Routes, test: impl AsyncFnOnce(&str, Client, Arc<UnaryClient>)) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let grpc = Arc::new(UnaryClient::new(MESSAGE_BYTES_MAX, Security::default()));
    let shared = grpc.clone();
    let client = Client::new(TestClock::with(0, Sleep::Forever), move |address, method, request| {
        let grpc = shared.clone();
        Box::pin(async move { grpc.send(&address, method, request).await })
    });
    let incoming = tonic::transport::server::TcpIncoming::from(listener);
    let server = tonic::transport::Server::builder().add_routes(routes);
    tokio::select! {
        ended = server.serve_with_incoming(incoming) => panic!("{ended:?}"),
        () = test(&address, client, grpc) => {}
    }
}

#[tokio::test]
async fn caller_can_tell_a_refusal_from_an_unsupported_topic() {
    let (handlers, owner) = (Arc::<Handlers>::default(), Arc::new(()));
    with_server(handlers.clone().routes().into(), async |address, client, _| {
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

#[tokio::test]
async fn requests_of_an_earlier_release_reach_their_handlers() {
    let handlers = Arc::<Handlers>::default();
    let names = RELEASED.map(|(name, ..)| Arc::new(name));
    for name in &names {
        handlers.serve_bytes(Method::new(name), name, async |name, request| {
            Ok([name.as_bytes(), &request].concat().into())
        });
    }
    with_server(handlers.routes().into(), async |address, _, grpc| {
        for (name, request, released) in RELEASED {
            let response = grpc.request(address, unary::Topic::Ring, released.into()).await;
            assert_eq!(response.unwrap(), [name, request].concat());
        }
    })
    .await;
}

#[tokio::test]
async fn earlier_release_receives_the_forms_that_it_knows() {
    let echo: UnaryHandler = Arc::new(|request| Box::pin(async { Ok(request) }));
    let reject: UnaryHandler = Arc::new(|_| Box::pin(async { Err("missing field `tenant` at line 1".into()) }));
    let service = MembersService::new([(unary::Topic::Ring, echo), (unary::Topic::Deletion, reject)], 1 << 10);
    with_server(Routes::new(service), async |address, client, _| {
        for (name, request, released) in RELEASED {
            let response = client.send(address, Method::new(name), request.into()).await;
            assert_eq!(response.unwrap(), released);
        }
        for name in ["halve", "deletions", "deltas-add"] {
            let response = client.send(address, Method::new(name), "{}".into()).await;
            assert_eq!(response, Err(Error::Unsupported));
        }
    })
    .await;
}

#[tokio::test]
async fn earlier_forms_are_used_where_a_proxy_denies_the_present_one() {
    for page in ["", "<html>Forbidden</html>"] {
        let echo: UnaryHandler = Arc::new(|request| Box::pin(async { Ok(request) }));
        let routes = Routes::new(MembersService::new([(unary::Topic::Ring, echo)], 1 << 10)).into_axum_router();
        let deny = axum::routing::any(async move || (http::StatusCode::FORBIDDEN, page));
        let routes = routes.route(&format!("{SERVICE}{{method}}"), deny);
        with_server(routes.into(), async |address, client, _| {
            let (name, request, released) = RELEASED[0];
            let response = client.send(address, Method::new(name), request.into()).await;
            assert_eq!(response.unwrap(), released);
        })
        .await;
    }
}
