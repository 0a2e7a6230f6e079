//! The HTTP and gRPC listeners: HTTP/1.1 and HTTP/2 on one port, connection limits, timeouts and graceful shutdown.

pub mod tls;
pub mod grpc_tls;
pub mod auth;
pub mod tenancy;
mod request_line;
mod prefix;
pub(crate) mod connections;
mod tracked;

use crate::server::{
    auth::{PeerCertificate, Web, is_cross_site},
    connections::{Connection, Connections},
    request_line::{Escaping, check_length, without_empty_parts},
    tls::expiry::Validity,
    tracked::{TrackedBody, TrackedStream},
};
use axum::{
    Router,
    body::Body,
    extract::ConnectInfo,
    http::{HeaderValue, Method, Request, StatusCode, Version, header},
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
use proto::grpc::{Routes, handshakes, network::Socket, security::Security};
use querier::http::WholeQuery;
use receiver::Receiver;
use std::{convert::Infallible, io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;
use tower_http::timeout::TimeoutBody;

/// A connection is closed if the headers of a request take this long. For the first request, the time runs from the
/// opening of the connection.
const HEADER_TIME_MAX: Duration = Duration::from_secs(10);

/// An idle connection is closed after this long. Closing it can race with a request, so clients and load balancers
/// must give it up first: Envoy, the most patient, does so after an hour.
const IDLE_TIME_MAX: Duration = Duration::from_secs(65 * 60);

/// Size limit of the headers of an HTTP/2 request. They include the URL, which the HTTP library limits to 64 KiB.
const HTTP2_HEADER_BYTES_MAX: u32 = 80 << 10;

/// A request fails if its body stalls for this long, so that stalled clients cannot use up all connections.
const BODY_SILENCE_MAX: Duration = Duration::from_secs(30);

/// How long running requests may continue after the stop signal.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);

/// The handlers of an HTTP listener.
#[derive(Clone)]
pub struct Front {
    /// All routes.
    pub router: Router,
    /// The fast path: a receiver that takes remote writes without going through the router. `None` if middleware must
    /// see the requests first.
    pub writes: Option<Arc<Receiver>>,
}

impl Front {
    fn respond(&self, mut request: Request<Body>, peer: SocketAddr) -> BoxFuture<'static, Response> {
        if let Some(receiver) = self
            .writes
            .as_ref()
            .filter(|_| receiver::api::http::is_write(&request) && !is_cross_site(&request))
        {
            let response = receiver::api::http::handle_from(Arc::clone(receiver), peer.ip(), request);
            return match receiver.closes_connections() {
                true => Box::pin(response.map(as_misdirected)),
                false => Box::pin(response),
            };
        }
        request.extensions_mut().insert(ConnectInfo(peer));
        let respond = self.router.clone().oneshot(request);
        Box::pin(respond.map(|respond| respond.unwrap_or_else(|never| match never {})))
    }
}

/// A response extension that tells the server to close the connection after sending the response.
#[derive(Clone, Copy)]
struct Misdirected;

fn as_misdirected(mut response: Response) -> Response {
    response.extensions_mut().insert(Misdirected);
    response
}

/// Marks a write response to close its connection if senders should move to another node. A load balancer chooses a
/// node only for a new connection.
pub(crate) fn send_elsewhere(receiver: &Receiver, response: Response) -> Response {
    match receiver.closes_connections() {
        true => as_misdirected(response),
        false => response,
    }
}

/// Accepts connections until `stop` is cancelled, then gives running requests `DRAIN_TIME_MAX` to finish. `web` is
/// consulted for each new connection to decide whether it uses TLS.
pub async fn serve(listener: TcpListener, front: Front, web: Arc<Web>, env: Env, stop: CancellationToken) {
    serve_within(&connections::HTTP, listener, (front, web), env, stop).await;
}

async fn serve_within(
    connections: &Arc<Connections>,
    listener: TcpListener,
    (front, web): (Front, Arc<Web>),
    env: Env,
    stop: CancellationToken,
) {
    let graceful = GracefulShutdown::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stop.cancelled() => break,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Most likely out of file descriptors; wait for connections to close.
                tracing::warn!(%error, "accept failed");
                env.clock.sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let _ = stream.set_nodelay(true);
        let (connection, access) = (connections.admit(&env), web.access());
        let session = Session {
            peer: (peer.ip().to_canonical(), peer.port()).into(),
            front: front.clone(),
            watcher: graceful.watcher(),
            finish: stop.child_token(),
            connection,
        };
        // Boxed separately, so that a plain connection does not carry the state of a TLS handshake.
        let task: BoxFuture<'static, ()> = match &access.tls {
            None => Box::pin(serve_stream(stream, session, None)),
            Some(tls) => Box::pin(serve_tls(TlsAcceptor::from(Arc::clone(tls)), stream, session)),
        };
        env.spawn.task("connection", task);
    }
    drop(listener);
    if timeout(DRAIN_TIME_MAX, graceful.shutdown()).await.is_err() {
        tracing::warn!("aborting requests still running after {DRAIN_TIME_MAX:?}; senders will retry them");
    }
}

/// The state needed to serve one connection.
struct Session {
    peer: SocketAddr,
    front: Front,
    /// The server's shutdown waits until this is dropped.
    watcher: Watcher,
    /// Cancelling this token closes the connection once its running requests have their responses.
    finish: CancellationToken,
    connection: Arc<Connection>,
}

/// Serves one connection over TLS.
async fn serve_tls(acceptor: TlsAcceptor, stream: TcpStream, session: Session) {
    let handshake = async {
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first[0].is_ascii_uppercase() {
            refuse_plain_http(stream).await?;
            return Err(handshakes::plain_text());
        }
        acceptor.accept(stream).await
    };
    let handshake = session
        .connection
        .close()
        .run_until_cancelled(timeout(HEADER_TIME_MAX, handshake));
    let Some(handshake) = Box::pin(handshake).await else {
        return;
    };
    match handshake {
        Ok(Ok(stream)) => {
            let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
            let certificate = shown.map(|shown| PeerCertificate(shown.as_ref().into()));
            serve_stream(stream, session, certificate).await;
        }
        Ok(Err(error)) => handshakes::record_failure(Some(session.peer), &error),
        Err(_) => tracing::debug!("TLS handshake timed out"),
    }
}

/// The response to plain HTTP on a TLS listener. A TLS alert would reach the user as garbage.
const USE_HTTPS: &str = "This server uses TLS; connect with https://.\n";

/// Answers plain HTTP on a TLS listener with 426 Upgrade Required. A POST, PUT or PATCH gets 503 instead, because a
/// sender drops its samples after a 4xx.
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

/// Serves one connection until it closes.
async fn serve_stream<S>(stream: S, session: Session, certificate: Option<PeerCertificate>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let Session {
        peer,
        front,
        watcher: _watcher,
        finish,
        connection,
    } = session;
    let (finishing, finish) = (finish.clone(), Arc::new(finish));
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIME_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(Duration::from_secs(20))
        .max_header_list_size(HTTP2_HEADER_BYTES_MAX)
        .max_concurrent_streams(256);
    let stream = Escaping::new(TrackedStream::http(stream, connection.clone()), HEADER_TIME_MAX);
    let tails = stream.tails();
    let validity = certificate
        .as_ref()
        .and_then(|certificate| Validity::of(&certificate.0));
    let service = service_fn(move |mut request: Request<Incoming>| {
        let (busy, version) = (connection.begin_request(), request.version());
        if let Some(reason) = (!is_probe(&request)).then(|| connection.refusal()).flatten() {
            let response = (
                StatusCode::SERVICE_UNAVAILABLE,
                [(header::RETRY_AFTER, "1")],
                reason + "\n",
            );
            return std::future::ready(Ok(as_last(response.into_response(), version))).left_future();
        }
        if connection.is_stopping() && request.uri().path().ends_with("/-/ready") && is_probe(&request) {
            let response = (StatusCode::SERVICE_UNAVAILABLE, "Narthex is shutting down.\n");
            return std::future::ready(Ok(as_last(response.into_response(), version))).left_future();
        }
        if let Err(error) = check_length(request.uri()) {
            let body = serde_json::json!({"status": "error", "errorType": "bad_data", "error": error});
            let response = (StatusCode::URI_TOO_LONG, axum::Json(body)).into_response();
            return std::future::ready(Ok(response)).left_future();
        }
        if let Some(query) = tails.query_of(request.uri()) {
            request.extensions_mut().insert(WholeQuery(query.into()));
        }
        if let Some(certificate) = &certificate {
            request.extensions_mut().insert(certificate.clone());
            validity
                .iter()
                .for_each(|validity| validity.note_presented(connection.now()));
        }
        if let Some(uri) = without_empty_parts(request.uri()) {
            *request.uri_mut() = uri;
        }
        let tracked = |body| TrackedBody::new(body, connection.clone());
        let request = request.map(|body| Body::new(TimeoutBody::new(BODY_SILENCE_MAX, tracked(body))));
        // HTTP/2 has no header that closes a connection, so start a graceful shutdown of the connection instead.
        let finish = (version >= Version::HTTP_2).then(|| Arc::clone(&finish));
        let finish = move |response: Response| {
            let is_misdirected =
                response.extensions().get::<Misdirected>().is_some() || busy.connection().is_stopping();
            if let Some(finish) = finish.filter(|_| is_misdirected) {
                finish.cancel();
            }
            match is_misdirected || busy.connection().should_end() {
                true => Ok::<_, Infallible>(as_last(response, version)),
                false => Ok(response),
            }
        };
        front.respond(request, peer).map(finish).right_future()
    });
    let connection = builder.serve_connection(TokioIo::new(stream), service).into_owned();
    let mut connection = std::pin::pin!(connection);
    let ended = tokio::select! {
        biased;
        ended = &mut connection => ended,
        () = finishing.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "connection ended");
    }
}

/// Returns whether the request is a health probe or a metrics scrape, with or without a route prefix.
fn is_probe<B>(request: &Request<B>) -> bool {
    let is_path = |probe: &&str| request.uri().path().ends_with(probe);
    matches!(*request.method(), Method::GET | Method::HEAD)
        && ["/-/healthy", "/-/ready", "/metrics"].iter().any(is_path)
}

/// Ends an HTTP/1 connection with this response.
fn as_last(mut response: Response, version: Version) -> Response {
    if version < Version::HTTP_2 {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Serves `services` and the gRPC health service, which follows `ready`, in the background until `stop` is cancelled.
/// `security` decides whether TLS is used.
pub fn serve_rpc(
    listener: TcpListener,
    ready: watch::Receiver<bool>,
    services: Routes,
    security: Security,
    env: &Env,
    stop: CancellationToken,
) {
    let of_connections = env.clone();
    let track = move |socket| -> Box<dyn Socket> {
        Box::new(TrackedStream::grpc(socket, connections::GRPC.admit(&of_connections)))
    };
    let serve = async move {
        let serving = proto::grpc::serve_wrapped(listener, ready, services, (&security, track), stop.cancelled());
        if let Err(error) = serving.await {
            assert!(stop.is_cancelled(), "the gRPC server failed: {error}");
        }
    };
    env.spawn.service("grpc", Box::pin(serve));
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::{body::Bytes, routing::post};

    /// Sends only `sent` to a new server. Returns its response and the time until it closed the connection.
    async fn send_and_stall(sent: &str) -> (String, Duration) {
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
        let (begin, mut respond) = (env.clock.monotonic(), String::new());
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(sent.as_bytes()).await.unwrap();
        let read = timeout(2 * BODY_SILENCE_MAX, stream.read_to_string(&mut respond)).await;
        read.expect("the server ends the connection").unwrap();
        stop.cancel();
        (respond, env.clock.monotonic() - begin)
    }

    /// Sends a request on a new connection.
    async fn send(address: SocketAddr, request: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    /// The next bytes from the server; none if it has closed the connection.
    async fn receive(stream: &mut TcpStream) -> String {
        let mut bytes = vec![0; 4096];
        let len = timeout(HEADER_TIME_MAX / 2, stream.read(&mut bytes)).await.unwrap();
        String::from_utf8_lossy(&bytes[..len.unwrap_or(0)]).into_owned()
    }

    /// Starts a server limited to `max` connections. Returns its address and the number of requests to `/hang`, which
    /// never responds.
    async fn limited_server(max: usize, env: Env) -> (SocketAddr, watch::Receiver<usize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, (count, hanging)) = (listener.local_addr().unwrap(), watch::channel(0));
        let hang = async move || {
            count.send_modify(|count| *count += 1);
            std::future::pending::<()>().await;
        };
        let router = Router::new()
            .route("/", post(async |body: Bytes| body.len().to_string()))
            .route("/hang", post(hang))
            .route("/-/healthy", axum::routing::get(async || "OK"));
        let (served, spawn) = ((Front { router, writes: None }, Web::open()), env.spawn.clone());
        let serving =
            async move { serve_within(&Connections::new(max), listener, served, env, CancellationToken::new()).await };
        spawn.task("serve", Box::pin(serving));
        (address, hanging)
    }

    const WRITE: &str = "POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n1";

    #[tokio::test]
    async fn at_connection_limit_stalled_connections_are_closed_and_only_probes_are_served() {
        let env = crate::env::real(tokio::runtime::Handle::current());
        let (address, mut hanging) = limited_server(3, env.clone()).await;
        let hang = "POST /hang HTTP/1.1\r\nHost: x\r\n\r\n";
        let mut busy = vec![send(address, hang).await];
        let mut waiting = [
            send(address, "").await,
            send(address, WRITE.trim_end_matches('1')).await,
        ];
        env.clock.sleep(Duration::from_secs(1)).await;
        for stream in &mut waiting {
            busy.push(send(address, hang).await);
            // A request that the server interrupts while waiting for its body must not be answered with 200.
            let mut response = String::new();
            timeout(HEADER_TIME_MAX / 2, stream.read_to_string(&mut response))
                .await
                .unwrap()
                .unwrap();
            assert!(!response.contains(" 200 "), "{response}");
        }
        hanging.wait_for(|count| *count == 3).await.unwrap();
        let refused = receive(&mut send(address, WRITE).await).await;
        assert!(
            refused.contains(" 503 ") && refused.contains("too many connections"),
            "{refused}"
        );
        let probe = receive(&mut send(address, "GET /-/healthy HTTP/1.1\r\nHost: x\r\n\r\n").await).await;
        assert!(
            probe.contains(" 200 ") && probe.contains("connection: close"),
            "{probe}"
        );
    }

    #[tokio::test]
    async fn responses_close_their_connections_when_the_connection_limit_is_near() {
        let (address, _) = limited_server(16, crate::env::real(tokio::runtime::Handle::current())).await;
        let mut senders = Vec::new();
        for sender in 0..100 {
            senders.push(send(address, WRITE).await);
            let response = receive(&mut senders[sender]).await;
            assert!(response.contains(" 200 "), "{sender}: {response}");
            assert_eq!(
                response.contains("connection: close"),
                sender >= 14,
                "{sender}: {response}"
            );
        }
    }

    #[tokio::test]
    async fn large_bodies_grow_read_buffers_only_within_the_budget() {
        use model::memory::{Budget, Consumer};
        let budget = Budget::new(4 << 20);
        let env = crate::env::real(tokio::runtime::Handle::current()).with_memory(budget.clone());
        let (address, _) = limited_server(16, env).await;
        let request = format!(
            "POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 900000\r\n\r\n{}",
            "x".repeat(900_000)
        );
        let mut senders = Vec::new();
        for sender in 0..8 {
            senders.push(send(address, &request).await);
            assert!(receive(&mut senders[sender]).await.ends_with("900000"));
        }
        let charged = budget.charged(Consumer::Connections);
        assert!(
            charged > 8 * (32 << 10) && charged < budget.share(Consumer::Connections),
            "{charged}"
        );
    }

    #[tokio::test]
    async fn unfinished_headers_are_charged_to_the_budget() {
        let budget = model::memory::Budget::new(1 << 20);
        let env = crate::env::real(tokio::runtime::Handle::current()).with_memory(budget.clone());
        let (address, _) = limited_server(16, env).await;
        let mut stream = send(address, "GET /?").await;
        // The server may close the connection first.
        let _ = stream.write_all(&[b'a'; 900_000]).await;
        assert_eq!(receive(&mut stream).await, "");
        assert_eq!(budget.refusals(model::memory::Demand::LargeRead), 1);
    }

    #[tokio::test]
    async fn idle_connection_outlives_the_timeout_for_headers() {
        let env = crate::env::real(tokio::runtime::Handle::current());
        let (address, _) = limited_server(16, env.clone()).await;
        let mut stream = send(address, WRITE).await;
        assert!(receive(&mut stream).await.contains(" 200 "));
        for (pause, part) in [
            (HEADER_TIME_MAX * 6 / 5, &WRITE[..20]),
            (Duration::from_secs(1), &WRITE[20..]),
        ] {
            env.clock.sleep(pause).await;
            stream.write_all(part.as_bytes()).await.unwrap();
        }
        assert!(receive(&mut stream).await.contains(" 200 "));
    }

    #[tokio::test]
    async fn stalled_clients_are_disconnected() {
        let body =
            send_and_stall("POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\nConnection: close\r\n\r\nonly this");
        let second = format!("{WRITE}POST / HTTP/1.1\r\nContent-Length: x\r\nHost");
        let (silent, word, body, second) =
            tokio::join!(send_and_stall(""), send_and_stall("P"), body, send_and_stall(&second));
        assert!(second.0.contains(" 200 ") && second.1 < BODY_SILENCE_MAX, "{second:?}");
        assert!(!body.0.contains(" 200 "), "{body:?}");
        for (respond, waited) in [silent, word] {
            assert_eq!(respond, "");
            assert!(waited >= HEADER_TIME_MAX && waited < BODY_SILENCE_MAX, "{waited:?}");
        }
    }
}
