//! The gRPC server and clients. One listener serves all traffic between nodes, and the standard health service
//! (`grpc.health.v1.Health`) for load balancers and container platforms.

pub mod network;
mod lookup;
mod standing;
pub mod handshakes;
pub mod security;
mod raw;
pub mod release;
pub(crate) mod link;
pub mod trace_context;
pub mod identity;
pub mod unary;
pub mod push_client;
pub mod push_server;
pub mod inspect;
mod snappy;
pub mod thanos_write;
pub mod batch_pool;

pub use tonic::service::Routes;

use futures::{FutureExt, Stream, StreamExt as _};
use model::error::peer_text::Foreign;
use security::{Connection, Peer, Security};
use std::{error::Error as StdError, future::Future, io, net::SocketAddr, time::Duration};
use tokio::net::TcpListener;
use tonic::{
    Status,
    transport::{Endpoint, Error, Server, server::Connected as _},
};

/// Timeout for a client's response to an HTTP/2 ping, after which its connection is closed.
const PING_TIME_MAX: Duration = Duration::from_secs(20);

/// HTTP/2 flow control windows, large enough to saturate a fast network.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Maximum HTTP/2 frame size. A push of a few thousand samples fits in one frame.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// Maximum number of calls that a client may cancel before the server has started them. It is high because exceeding it
/// closes the connection for all tenants, and a refused query cancels one call per selector.
const RESET_STREAMS_MAX: usize = 16_384;

/// Timeout for establishing a connection.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// The interval and the timeout of keep-alive pings, which are sent only during calls.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Serves `services` until `stop` completes, using TLS if `security` has server keys. The overall health status
/// (service `""`) is SERVING while `ready` is true.
pub async fn serve(
    listener: TcpListener,
    ready: tokio::sync::watch::Receiver<bool>,
    services: Routes,
    security: &Security,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    serve_connections(security.accept(listener), ready, services, stop).await
}

/// Like [`serve`], and passes each connection through `wrap` after its handshake.
pub async fn serve_wrapped(
    listener: TcpListener,
    ready: tokio::sync::watch::Receiver<bool>,
    services: Routes,
    (security, wrap): (&Security, impl Fn(Box<dyn network::Socket>) -> Box<dyn network::Socket>),
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let wrap = |connection: Connection| {
        let peer = connection.connect_info();
        Connection::Other(wrap(Box::new(connection)), peer)
    };
    let incoming = security.accept(listener).map(|connection| connection.map(wrap));
    serve_connections(incoming, ready, services, stop).await
}

/// Like [`serve`], but accepts connections from a [simulated network](network) instead of TCP.
pub async fn serve_sockets(
    incoming: impl Stream<Item = io::Result<Box<dyn network::Socket>>> + Send + 'static,
    ready: tokio::sync::watch::Receiver<bool>,
    services: Routes,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let incoming = incoming.map(|socket| socket.map(|socket| Connection::Other(socket, Peer(None))));
    serve_connections(incoming, ready, services, stop).await
}

/// Returns the address of the client that sent `request` to the gRPC listener.
pub fn peer_of<B>(request: &http::Request<B>) -> Option<SocketAddr> {
    let peer = request.extensions().get::<Peer>()?.0?;
    Some((peer.ip().to_canonical(), peer.port()).into())
}

async fn serve_connections(
    incoming: impl Stream<Item = io::Result<Connection>>,
    ready: tokio::sync::watch::Receiver<bool>,
    services: Routes,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let (reporter, health) = tonic_health::server::health_reporter();
    let follow_readiness = async {
        let mut ready = ready;
        loop {
            let status = if *ready.borrow_and_update() {
                tonic_health::ServingStatus::Serving
            } else {
                tonic_health::ServingStatus::NotServing
            };
            reporter.set_service_status("", status).await;
            if ready.changed().await.is_err() {
                return std::future::pending::<()>().await;
            }
        }
    };
    let services = services.add_service(health).into_axum_router();
    let services = services.layer(axum::middleware::from_fn(snappy::middleware));
    let services = Routes::from(services.layer(axum::middleware::map_response(release::mark)));
    let server = Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_keepalive_interval(Some(PING_TIME_MAX))
        .http2_keepalive_timeout(Some(PING_TIME_MAX))
        .http2_max_pending_accept_reset_streams(Some(RESET_STREAMS_MAX))
        .add_routes(services)
        .serve_with_incoming_shutdown(incoming, stop);
    futures::pin_mut!(follow_readiness);
    futures::select_biased! {
        result = Box::pin(server).fuse() => result,
        () = follow_readiness.fuse() => Ok(()),
    }
}

/// Returns the endpoint configuration for `address`, given as `host:port`.
fn endpoint(address: &str) -> Result<Endpoint, String> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|error| format!("{address}: {}", causes(&error)))?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIME_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE))
}

/// Formats an error with its chain of causes, because tonic's own message is only "transport error".
pub(crate) fn causes(error: &dyn StdError) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}

/// Formats a gRPC status as a message for operators.
pub(crate) fn describe_status(status: &Status) -> String {
    match (status.message(), status.source()) {
        (message, _) if status.code() == tonic::Code::Internal && Foreign::NotGrpc.is_in(message) => {
            "responds, but not with gRPC: use the port of its gRPC listener (--grpc.address), not its HTTP port"
                .to_owned()
        }
        // For a broken connection, the message itself is only "transport error".
        (_, Some(cause)) => causes(cause),
        ("", None) => status.code().description().to_owned(),
        (message, None) => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::{Either, select};
    use inspect::InspectError;
    use std::pin::pin;
    use unary::UnaryClient;

    #[tokio::test]
    async fn connection_errors_hint_at_a_wrong_port_and_state_their_cause_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (_ready, ready) = tokio::sync::watch::channel(true);
        let page = Routes::from(axum::Router::new().fallback(|| async { "This is a page." }));
        let security = Security::default();
        let client = UnaryClient::new(1 << 10, security.clone());
        let served = pin!(serve(listener, ready, page, &security, std::future::pending()));
        let called = pin!(client.call(&address, "/any.Service/Method", Default::default()));
        let Either::Right((Err(InspectError::Failed(text)), _)) = select(served, called).await else {
            panic!("an HTTP page must be an error");
        };
        assert!(text.contains("not its HTTP port"), "{text}");

        // A socket that does not listen keeps other tests off the port.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let Err(InspectError::Failed(text)) = client.call(&address, "/any.Service/Method", Default::default()).await
        else {
            panic!("the port must be closed");
        };
        assert_eq!(text.matches("refused").count(), 1, "{text}");
    }
}
