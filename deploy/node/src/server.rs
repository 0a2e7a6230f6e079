//! The HTTP and gRPC listeners: HTTP/1.1 and HTTP/2 on one port, connection limits, timeouts and graceful shutdown.

pub mod tls;
pub mod grpc_tls;
pub mod auth;
pub mod tenancy;
mod request_line;
mod prefix;

use crate::server::{
    auth::{PeerCertificate, Web, is_cross_site},
    request_line::{Escaping, check_length, without_empty_parts},
};
use axum::{
    Router,
    body::Body,
    extract::ConnectInfo,
    http::Request,
    response::{IntoResponse as _, Response},
};
use futures::{FutureExt as _, future::BoxFuture};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::{
        conn::auto::Builder,
        graceful::{GracefulShutdown, Watcher},
    },
};
use model::env::Env;
use proto::grpc::{Routes, security::Security};
use querier::http::WholeQuery;
use receiver::Receiver;
use std::{convert::Infallible, io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;
use tower_http::timeout::TimeoutBody;

/// Connections served at once, twice what Prometheus allows; more wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 1024;

/// A client that has said nothing by then, or a sender that has not finished its headers, is cut off.
const HEADER_TIME_MAX: Duration = Duration::from_secs(10);

/// Size limit of the headers of an HTTP/2 request. They include the URL, which the HTTP library limits to 64 KiB.
const HTTP2_HEADER_BYTES_MAX: u32 = 80 << 10;

/// A sender from whose body nothing came for so long is cut off, so that those who stall do not take all connections.
const BODY_SILENCE_MAX: Duration = Duration::from_secs(30);

/// How long requests may still run after the stop signal.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);

/// What answers requests.
#[derive(Clone)]
pub struct Front {
    /// Everything that is served.
    pub router: Router,
    /// Who takes writes at once, without their going through the router; none where somebody has to look at requests before.
    pub writes: Option<Arc<Receiver>>,
}

impl Front {
    fn answer(&self, mut request: Request<Body>, peer: SocketAddr) -> BoxFuture<'static, Response> {
        if let Some(receiver) = self
            .writes
            .as_ref()
            .filter(|_| receiver::http::is_write(&request) && !is_cross_site(&request))
        {
            return Box::pin(receiver::http::take_from(Arc::clone(receiver), peer.ip(), request));
        }
        request.extensions_mut().insert(ConnectInfo(peer));
        let answer = self.router.clone().oneshot(request);
        Box::pin(answer.map(|answer| answer.unwrap_or_else(|never| match never {})))
    }
}

/// Accepts connections until `stop` is cancelled, then lets running requests end within [`DRAIN_TIME_MAX`]. `web` says whether they speak
/// TLS, anew for each connection.
pub async fn serve(listener: TcpListener, front: Front, web: Arc<Web>, env: Env, stop: CancellationToken) {
    let graceful = GracefulShutdown::new();
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok(place) = places.clone().acquire_owned().await else {
            break;
        };
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stop.cancelled() => break,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of descriptors, most likely: waiting lets connections end.
                tracing::warn!(%error, "accept failed");
                env.clock.sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let _ = stream.set_nodelay(true);
        let (front, access, watcher) = (front.clone(), web.access(), graceful.watcher());
        env.spawn.task(
            "connection",
            Box::pin(async move {
                match &access.tls {
                    None => speak(stream, peer, front, None, watcher).await,
                    Some(tls) => speak_tls(TlsAcceptor::from(Arc::clone(tls)), stream, peer, front, watcher).await,
                }
                drop(place);
            }),
        );
    }
    drop(listener);
    if timeout(DRAIN_TIME_MAX, graceful.shutdown()).await.is_err() {
        tracing::warn!("aborting requests still running after {DRAIN_TIME_MAX:?}; senders will retry them");
    }
}

/// Serves one connection over TLS.
async fn speak_tls(acceptor: TlsAcceptor, stream: TcpStream, peer: SocketAddr, front: Front, watcher: Watcher) {
    let handshake = async {
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first[0].is_ascii_uppercase() {
            refuse_plain_http(stream).await?;
            return Err(io::Error::other("the client sent plain HTTP"));
        }
        acceptor.accept(stream).await
    };
    match timeout(HEADER_TIME_MAX, handshake).await {
        Ok(Ok(stream)) => {
            let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
            let certificate = shown.map(|shown| PeerCertificate(shown.as_ref().into()));
            speak(stream, peer, front, certificate, watcher).await;
        }
        Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
        Err(_) => tracing::debug!("TLS handshake timed out"),
    }
}

/// The response to plain HTTP on a TLS listener. A TLS alert would reach the user as garbage.
const USE_HTTPS: &str = "This server uses TLS; connect with https://.\n";

/// Responds with 426, which names the cause, or with 503 to a POST: a sender drops its samples after a 4xx.
async fn refuse_plain_http(mut stream: TcpStream) -> io::Result<()> {
    let status = if stream.read_u8().await? == b'P' {
        "503 Service Unavailable"
    } else {
        "426 Upgrade Required"
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}",
        USE_HTTPS.len()
    );
    stream
        .write_all(format!("{head}\r\n\r\n{USE_HTTPS}").as_bytes())
        .await?;
    stream.shutdown().await?;
    // Closing with unread input would reset the connection before the client has the response.
    tokio::io::copy(&mut stream.take(1 << 20), &mut tokio::io::sink())
        .await
        .map(drop)
}

/// Serves one connection to its end.
async fn speak<S>(stream: S, peer: SocketAddr, front: Front, certificate: Option<PeerCertificate>, watcher: Watcher)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIME_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(Duration::from_secs(20))
        .max_header_list_size(HTTP2_HEADER_BYTES_MAX)
        .max_concurrent_streams(256);
    let stream = Escaping::new(stream, HEADER_TIME_MAX);
    let rests = stream.rests();
    let service = service_fn(move |mut request: Request<Incoming>| {
        if let Err(error) = check_length(request.uri()) {
            let body = serde_json::json!({"status": "error", "errorType": "bad_data", "error": error});
            let response = (http::StatusCode::URI_TOO_LONG, axum::Json(body)).into_response();
            return std::future::ready(Ok(response)).left_future();
        }
        if let Some(query) = rests.query_of(request.uri()) {
            request.extensions_mut().insert(WholeQuery(query.into()));
        }
        if let Some(certificate) = &certificate {
            request.extensions_mut().insert(certificate.clone());
        }
        if let Some(uri) = without_empty_parts(request.uri()) {
            *request.uri_mut() = uri;
        }
        let request = request.map(|body| Body::new(TimeoutBody::new(BODY_SILENCE_MAX, body)));
        front.answer(request, peer).map(Ok::<_, Infallible>).right_future()
    });
    let connection = builder.serve_connection(TokioIo::new(stream), service).into_owned();
    if let Err(error) = watcher.watch(connection).await {
        tracing::debug!(%error, "connection ended");
    }
}

/// Serves gRPC in the background until `stop` is cancelled: `services`, and the health service, which follows `ready`. `security` says whether
/// over TLS.
pub fn serve_rpc(
    listener: TcpListener,
    ready: watch::Receiver<bool>,
    services: Routes,
    security: Security,
    env: &Env,
    stop: CancellationToken,
) {
    let serve = async move {
        if let Err(error) = proto::grpc::serve(listener, ready, services, &security, stop.cancelled()).await {
            tracing::error!(%error, "the gRPC server stopped");
        }
    };
    env.spawn.task("grpc", Box::pin(serve));
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::{body::Bytes, routing::post};

    /// What a server answers to somebody who says only `words`, and after how long.
    async fn hear(words: &str) -> (String, Duration) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().route("/", post(async |body: Bytes| body.len().to_string()));
        let (env, stop) = (
            crate::env::real(tokio::runtime::Handle::current()),
            CancellationToken::new(),
        );
        let front = Front { router, writes: None };
        let serving = serve(listener, front, Web::open(), env.clone(), stop.clone());
        env.spawn.task("serve", Box::pin(serving));
        let (begin, mut answer) = (env.clock.monotonic(), String::new());
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(words.as_bytes()).await.unwrap();
        let heard = timeout(2 * BODY_SILENCE_MAX, stream.read_to_string(&mut answer)).await;
        heard.expect("the server ends the connection").unwrap();
        stop.cancel();
        (answer, env.clock.monotonic() - begin)
    }

    #[tokio::test]
    async fn who_says_nothing_more_is_cut_off() {
        let body = hear("POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\nConnection: close\r\n\r\nonly this");
        let (silent, word, body) = tokio::join!(hear(""), hear("P"), body);
        assert!(!body.0.contains(" 200 "), "{body:?}");
        for (answer, waited) in [silent, word] {
            assert_eq!(answer, "");
            assert!(waited >= HEADER_TIME_MAX && waited < BODY_SILENCE_MAX, "{waited:?}");
        }
    }
}
