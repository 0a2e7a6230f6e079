//! Tests the write path over HTTP: paths, methods, streamed bodies, and the size, memory and time limits.

use crate::common::*;
use axum::body::Body;
use axum::http::{Request, Response};
use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture, stream};
use http::StatusCode;
use http_body_util::BodyExt;
use model::{
    push::{Push, PushError, WriteBatch, WriteOutcome, memory::MemorySink},
    time::Timestamp,
};
use prometheus_client::registry::Registry;
use proto::compression::snappy;
use receiver::{Receiver, ReceiverSettings};
use std::{io, sync::Arc, time::Duration};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tower::ServiceExt;

const UP: &[(&str, &str)] = &[("__name__", "up"), ("job", "a")];

fn body() -> Vec<u8> {
    snappy(&v1_floats(&[(UP, &[(NOW, 1.0)])]))
}

fn post(path: &str, body: Body) -> Request<Body> {
    let builder = Request::post(path)
        .header("content-type", V1)
        .header("content-encoding", "snappy");
    builder.body(body).unwrap()
}

async fn send(fixture: &Fixture, request: Request<Body>) -> Response<Body> {
    receiver::api::http::routes(fixture.receiver.clone())
        .oneshot(request)
        .await
        .unwrap()
}

async fn text(response: Response<Body>) -> String {
    String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap()
}

const PATHS: [&str; 6] = [
    "/api/v1/write",
    "/api/v1/receive",
    "/api/v1/push",
    "/api/prom/push",
    "/prometheus/api/v1/write",
    "/api/v1/remote_write",
];

#[tokio::test]
async fn every_write_path_accepts_writes() {
    for path in PATHS {
        let fixture = Fixture::default();
        let response = send(&fixture, post(path, Body::from(body()))).await;
        assert_eq!(response.status(), StatusCode::NO_CONTENT, "{path}");
        assert_eq!(text(response).await, "");
        assert_eq!(fixture.floats(UP), [(NOW, 1.0)], "{path}");
    }
}

#[tokio::test]
async fn tenant_can_be_named_in_the_path() {
    let fixture = Fixture::default();
    for (path, tenant) in [
        ("/t/one/api/v1/write", "one"),
        ("/t/two/api/v1/receive", "two"),
        ("/t/a%2Eb/api/v1/write", "a.b"),
    ] {
        assert_eq!(
            send(&fixture, post(path, Body::from(body()))).await.status(),
            204,
            "{path}"
        );
        assert_eq!(fixture.floats_of(tenant, UP), [(NOW, 1.0)], "{path}");
    }
    for path in [
        "/t/a%2Fb/api/v1/write",
        "/t/../api/v1/write",
        "/t/a%00/api/v1/write",
        "/t/%ff/api/v1/write",
    ] {
        let status = send(&fixture, post(path, Body::from(body()))).await.status();
        assert!(status.is_client_error(), "{path}: {status}");
    }
    let mut contradiction = post("/t/one/api/v1/write", Body::from(body()));
    contradiction
        .headers_mut()
        .insert("x-scope-orgid", "two".parse().unwrap());
    assert_eq!(send(&fixture, contradiction).await.status(), 400);
    assert_eq!(fixture.sink.sample_count(), 3);
}

#[tokio::test]
async fn get_on_a_write_path_returns_help_text() {
    for path in PATHS
        .into_iter()
        .chain(["/t/one/api/v1/write", "/t/one/api/v1/receive"])
    {
        let fixture = Fixture::default();
        let response = send(&fixture, Request::get(path).body(Body::empty()).unwrap()).await;
        assert_eq!(response.status(), 200, "{path}");
        let words = text(response).await;
        assert!(
            words.contains("remote_write") && words.contains("THANOS-TENANT"),
            "{words}"
        );
        let response = send(&fixture, Request::head(path).body(Body::empty()).unwrap()).await;
        assert_eq!((response.status().as_u16(), text(response).await.as_str()), (200, ""));
        let response = send(&fixture, Request::put(path).body(Body::empty()).unwrap()).await;
        assert_eq!(response.status(), 405, "{path}");
    }
}

#[tokio::test]
async fn write_with_another_method_is_405() {
    let fixture = Fixture::default();
    for method in ["GET", "PUT", "DELETE"] {
        let mut request = post("/api/v1/write", Body::from(body()));
        *request.method_mut() = method.parse().unwrap();
        let response = send(&fixture, request).await;
        assert_eq!(response.status(), 405, "{method}");
        assert_eq!(response.headers()["allow"], "GET,HEAD,POST");
    }
    assert_eq!(fixture.sink.sample_count(), 0);
}

#[tokio::test]
async fn body_may_arrive_in_several_frames() {
    let fixture = Fixture::default();
    let body = body();
    let pieces: Vec<io::Result<Bytes>> = body.chunks(3).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
    let response = send(&fixture, post("/api/v1/write", Body::from_stream(stream::iter(pieces)))).await;
    assert_eq!(response.status(), 204);
    assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
}

#[tokio::test]
async fn oversized_body_is_400_with_or_without_content_length() {
    let settings = ReceiverSettings {
        body_bytes_max: 1_000,
        ..ReceiverSettings::default()
    };
    let fixture = Fixture::new(settings, MemorySink::new());
    let pieces = stream::repeat_with(|| Ok::<_, io::Error>(Bytes::from(vec![0u8; 100]))).take(11);
    let mut v2 = post("/api/v1/write", Body::from_stream(pieces));
    v2.headers_mut().insert("content-type", V2.parse().unwrap());
    let mut declared = post("/api/v1/write", Body::from(vec![0u8; 1_001]));
    declared.headers_mut().insert("content-length", "1001".parse().unwrap());
    for (request, counts) in [(v2, true), (declared, false)] {
        let response = send(&fixture, request).await;
        assert_eq!(response.status(), 400);
        assert_eq!(
            response
                .headers()
                .contains_key("x-prometheus-remote-write-samples-written"),
            counts
        );
        let text = text(response).await;
        assert!(text.contains("limit of 1000 bytes"), "{text}");
    }
    let fits = send(&fixture, post("/api/v1/write", Body::from(body()))).await;
    assert_eq!(fits.status(), 204);
}

#[tokio::test]
async fn stalled_body_times_out_with_503() {
    let settings = ReceiverSettings {
        body_timeout: Duration::from_millis(50),
        ..ReceiverSettings::default()
    };
    let fixture = Fixture::new(settings, MemorySink::new());
    let piece = Ok::<_, io::Error>(Bytes::from_static(b"\x10"));
    let endless = Body::from_stream(stream::iter([piece]).chain(stream::pending()));
    let response = send(&fixture, post("/api/v1/write", endless)).await;
    assert_eq!(response.status(), 503);
    assert!(response.headers().contains_key("retry-after"));
    assert!(text(response).await.contains("did not arrive within 50ms"));
    assert_eq!(
        fixture.metric("narthex_receiver_write_requests_total{version=\"1.0\",code=\"503\"}"),
        1.0
    );
}

#[tokio::test]
async fn aborted_body_is_503_and_stores_nothing() {
    let fixture = Fixture::default();
    let pieces = [
        Ok(Bytes::from(body())),
        Err(io::Error::from(io::ErrorKind::ConnectionReset)),
    ];
    let response = send(&fixture, post("/api/v1/write", Body::from_stream(stream::iter(pieces)))).await;
    assert_eq!(response.status(), 503);
    assert_eq!(fixture.sink.sample_count(), 0);
}

#[tokio::test]
async fn concurrent_bodies_share_the_in_flight_limit() {
    let settings = ReceiverSettings {
        in_flight_bytes_max: 10_000,
        ..ReceiverSettings::default()
    };
    let fixture = Fixture::new(settings, MemorySink::new());
    let router = receiver::api::http::routes(fixture.receiver.clone());
    let piece = Ok::<_, io::Error>(Bytes::from(vec![0u8; 9_950]));
    let waiting = post(
        "/api/v1/write",
        Body::from_stream(stream::iter([piece]).chain(stream::pending())),
    );
    let slow = tokio::time::timeout(Duration::from_millis(50), router.clone().oneshot(waiting));
    let (slow, response) = tokio::join!(slow, async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        router
            .clone()
            .oneshot(post("/api/v1/write", Body::from(body())))
            .await
            .unwrap()
    });
    assert!(slow.is_err(), "the slow sender is still sending");
    assert_eq!(response.status(), 503);
    assert!(response.headers().contains_key("retry-after"));
    // The slow sender has disconnected, which released its reservation.
    assert_eq!(
        send(&fixture, post("/api/v1/write", Body::from(body()))).await.status(),
        204
    );
}

/// A sink that panics on every push.
struct PanickingSink;

impl Push for PanickingSink {
    fn push<'a>(&'a self, _: &'a WriteBatch, _: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(async { panic!("on purpose") })
    }
}

#[tokio::test]
async fn panic_in_the_sink_is_a_retryable_503() {
    let receiver = Receiver::new(
        env(),
        ReceiverSettings::default(),
        Arc::new(PanickingSink),
        &mut Registry::default(),
    );
    let response = receiver::api::http::routes(receiver)
        .oneshot(post("/api/v1/write", Body::from(body())))
        .await
        .unwrap();
    assert_eq!(response.status(), 503);
    assert!(response.headers().contains_key("retry-after"));
    assert!(text(response).await.contains("panicked, see the log"));
}

/// Sends raw bytes to the receiver over a loopback socket and returns the whole response.
async fn raw(fixture: &Fixture, pieces: &[&[u8]]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = receiver::api::http::routes(fixture.receiver.clone());
    let talk = async {
        let mut stream = TcpStream::connect(address).await.unwrap();
        for piece in pieces {
            stream.write_all(piece).await.unwrap();
            stream.flush().await.unwrap();
        }
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        String::from_utf8_lossy(&response).into_owned()
    };
    tokio::select! {
        served = axum::serve(listener, router) => panic!("the server ended: {served:?}"),
        response = talk => response,
        () = tokio::time::sleep(Duration::from_secs(10)) => panic!("no answer within ten seconds"),
    }
}

#[tokio::test]
async fn chunked_body_with_trailers_and_expect_continue_is_accepted() {
    let fixture = Fixture::default();
    let body = body();
    let head = format!(
        "POST /api/v1/write HTTP/1.1\r\nhost: x\r\nconnection: close\r\nexpect: 100-continue\r\ncontent-encoding: snappy\r\n\
         transfer-encoding: chunked\r\ntrailer: x-sum\r\n\r\n{:x}\r\n",
        body.len()
    );
    let response = raw(&fixture, &[head.as_bytes(), &body, b"\r\n0\r\nx-sum: 1\r\n\r\n"]).await;
    assert!(
        response.contains("100 Continue") && response.contains("204 No Content"),
        "{response}"
    );
    assert_eq!(fixture.floats(UP), [(NOW, 1.0)]);
}

#[tokio::test]
async fn oversized_body_gets_a_400_instead_of_a_connection_reset() {
    let settings = ReceiverSettings {
        body_bytes_max: 1_000,
        ..ReceiverSettings::default()
    };
    let fixture = Fixture::new(settings, MemorySink::new());
    let large = vec![0u8; 8 << 20];
    let head = format!(
        "POST /api/v1/write HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-encoding: snappy\r\ncontent-length: {}\r\n\r\n",
        large.len()
    );
    let response = raw(&fixture, &[head.as_bytes(), &large]).await;
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    assert!(response.contains("limit of 1000 bytes"), "{response}");
}
