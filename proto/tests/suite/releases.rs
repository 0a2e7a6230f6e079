//! Tests that clients refuse processes of 0.4 and earlier, and no others.
#![expect(clippy::disallowed_methods, reason = "test servers")]

use axum::{Router, middleware::map_response, response::Response};
use bytes::Bytes;
use model::push::{Push as _, WriteBatch, memory::MemorySink};
use proto::{
    grpc::{
        Routes, inspect,
        push_server::PushService,
        release::{TooOld, check_address},
        security::Security,
        unary::UnaryClient,
    },
    peer::{Error, Method},
    thanos::StoreClient,
};
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};
use tokio::{net::TcpListener, sync::oneshot, task::JoinHandle};
use tonic::transport::{Server, server::TcpIncoming};

const INFO: &str = "/thanos.info.Info/Info";

/// An Info response with only Narthex's field.
const NARTHEX_INFO: &[u8] = b"\xaa\xa9\x05\x02\x08\x01";

fn replying(path: &'static str, reply: &'static [u8]) -> Router {
    inspect::route(path, Arc::new(move |_| Box::pin(async move { Ok(reply.into()) })))
}

/// Responds as a ring member of 0.3 to 0.5 does, and counts the requests for its health.
fn member(version: &str, asked: Arc<AtomicUsize>) -> Router {
    let reports = format!(r#"[{{"node":"a:1","outcome":{{"Reply":{{"version":"{version}"}}}},"process":1}}]"#);
    let health = inspect::routes(Arc::new(move |_| {
        asked.fetch_add(1, Relaxed);
        Box::pin(std::future::ready(Ok(reports.clone().into())))
    }));
    let routes = health
        .merge(replying(INFO, NARTHEX_INFO))
        .merge(replying("/narthex.v1.Peer/ping", b"pong"));
    routes.layer(map_response(async |mut response: Response| {
        let headers = response.headers_mut();
        headers.insert("narthex-identity", "{}".parse().unwrap());
        headers.insert("narthex-store", "2".parse().unwrap());
        response
    }))
}

/// A server whose responses lack the mark of this release.
struct Mock {
    address: String,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

async fn serve(address: &str, routes: Router) -> Mock {
    let listener = TcpListener::bind(address).await.unwrap();
    let (address, (stop, stopped)) = (listener.local_addr().unwrap().to_string(), oneshot::channel());
    let routes = routes.fallback(async || tonic::Status::unimplemented("").into_http::<axum::body::Body>());
    let server = Server::builder().add_routes(routes.into());
    let server = server.serve_with_incoming_shutdown(TcpIncoming::from(listener), async { _ = stopped.await });
    let task = tokio::spawn(async { server.await.unwrap() });
    Mock { address, stop, task }
}

#[tokio::test]
async fn only_releases_before_the_previous_one_are_refused() {
    for (name, routes, expected) in [
        ("0.1", replying(INFO, NARTHEX_INFO), Err(TooOld)),
        ("0.3", member("0.3.0-dev", Arc::default()), Err(TooOld)),
        ("0.4", member("0.4.0-dev", Arc::default()), Err(TooOld)),
        ("0.5", member("0.5.0-dev", Arc::default()), Ok(())),
        ("0.10", member("0.10.0", Arc::default()), Ok(())),
        ("Thanos", replying(INFO, b""), Ok(())),
    ] {
        let mock = serve("127.0.0.1:0", routes).await;
        let checked = check_address(&mock.address, &Security::default()).await;
        assert_eq!(checked, expected, "{name}");
        let info = StoreClient::new(&mock.address, None).unwrap().info().await;
        let is_refused = info
            .as_ref()
            .map_err(|error| error.to_string().contains(&TooOld.to_string()));
        assert_eq!(is_refused.err(), expected.is_err().then_some(true), "{name}: {info:?}");
    }
}

#[tokio::test]
async fn no_push_session_opens_with_a_member_that_is_too_old() {
    for (version, is_refused) in [("0.4.0-dev", true), ("0.5.0-dev", false)] {
        let push = Routes::new(PushService::new(Arc::new(MemorySink::default()), 1)).into_axum_router();
        let routes =
            member(version, Arc::default()).route("/narthex.v1.Push/Session", axum::routing::any_service(push));
        let mock = serve("127.0.0.1:0", routes).await;
        let client = crate::push_session::client(&mock.address);
        let pushed = client.push(&WriteBatch::default(), 0).await;
        assert_eq!(pushed.is_err(), is_refused, "{version}: {pushed:?}");
        assert!(
            pushed
                .err()
                .is_none_or(|error| error.to_string().ends_with(&TooOld.to_string()))
        );
    }
}

#[tokio::test]
async fn a_peer_is_asked_once_per_connection_and_refused_after_a_rollback() {
    let asked = Arc::<AtomicUsize>::default();
    let Mock { address, stop, task } = serve("127.0.0.1:0", member("0.5.0-dev", asked.clone())).await;
    let client = UnaryClient::new(1 << 10, Security::default());
    let ping = || client.send(&address, Method::new("ping"), Bytes::new());
    for _ in 0..3 {
        assert_eq!(ping().await, Ok("pong".into()));
    }
    assert_eq!(asked.load(Relaxed), 1);
    drop(stop);
    task.await.unwrap();
    let _old = serve(&address, member("0.4.0-dev", asked)).await;
    // The first request may still find the closed connection.
    assert!(ping().await.is_err());
    assert_eq!(ping().await, Err(Error::Unreachable(TooOld.to_string())));
}
