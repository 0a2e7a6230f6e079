//! The gRPC side of a process: one listener for all that nodes say to each other, and for the standard health service
//! (`grpc.health.v1.Health`), which load balancers and container platforms ask.

pub mod network;
pub mod security;
pub mod trace_context;
pub mod unary;
mod topic;
pub mod identity;
pub mod push_client;
pub mod push_server;
mod raw;
pub mod inspect;
mod snappy;
pub mod thanos_write;
pub mod batch_pool;

// Released module paths.
pub use unary as ask;

pub use tonic::service::Routes;

use futures::{FutureExt, Stream, StreamExt as _};
use security::{Connection, Security};
use std::{error::Error as StdError, future::Future, io, time::Duration};
use tokio::net::TcpListener;
use tonic::{
    Status,
    transport::{Channel, Endpoint, Error, Server},
};

/// Longest time to wait for a client's HTTP/2 ping answer before its connection is given up.
const PING_TIME_MAX: Duration = Duration::from_secs(20);

/// Bytes that a stream and a connection may have under way: enough to keep a fast network busy.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Longest frame that is taken: a push of some thousand samples fits, so that it is written and read in one go.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// Calls that a client may cancel before the server has begun them. Beyond it the connection is closed, which fails the
/// calls of all tenants, and a refused query cancels one call for each of its selectors.
const RESET_STREAMS_MAX: usize = 16_384;

/// How long a connection may take to come about.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// How often the other end of a connection is asked for a sign of life, and how long it may take to give one.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Serves `services` until `stop` completes, over TLS while `security` has keys for it. The overall state ("") is SERVING while `ready` is
/// true.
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
    let wrap = |connection: Connection| Connection::Other(wrap(Box::new(connection)));
    let incoming = security.accept(listener).map(|connection| connection.map(wrap));
    serve_connections(incoming, ready, services, stop).await
}

/// [`serve`] on a [replacement network](network).
pub async fn serve_sockets(
    incoming: impl Stream<Item = io::Result<Box<dyn network::Socket>>> + Send + 'static,
    ready: tokio::sync::watch::Receiver<bool>,
    services: Routes,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let incoming = incoming.map(|socket| socket.map(Connection::Other));
    serve_connections(incoming, ready, services, stop).await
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
    let services = Routes::from(services.layer(axum::middleware::from_fn(snappy::middleware)));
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

/// How to reach the node at `address`, which is `host:port`.
fn endpoint(address: &str) -> Result<Endpoint, String> {
    let endpoint =
        Endpoint::from_shared(format!("http://{address}")).map_err(|error| format!("{address}: {}", causes(&error)))?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIME_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .keep_alive_while_idle(true))
}

/// A channel to the node at `address`, whose connection comes about when it is needed.
fn channel(address: &str, security: &Security) -> Result<Channel, String> {
    Ok(endpoint(address)?.connect_with_connector_lazy(security.connector()))
}

/// An error with its causes: tonic's own words are only "transport error".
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

/// What a status says, in words for people; its own are for programmers.
pub(crate) fn said(status: &Status) -> String {
    match (status.message(), status.source()) {
        // What is read as the first byte of a message is a letter of a page.
        (message, _) if message.contains("invalid compression flag") => {
            "responds, but not with gRPC: use the port of its gRPC listener (--grpc.address), not its HTTP port"
                .to_owned()
        }
        // Of a connection that broke the message says no more than "transport error".
        (_, Some(cause)) => causes(cause),
        ("", None) => status.code().description().to_owned(),
        (message, None) => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ask::{AskError, Topic, UnaryClient};
    use futures::future::{Either, select};
    use std::pin::pin;

    #[tokio::test]
    async fn what_is_in_the_way_is_said_once_and_in_words() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (_ready, ready) = tokio::sync::watch::channel(true);
        let page = Routes::from(axum::Router::new().fallback(|| async { "This is a page." }));
        let security = Security::default();
        let asker = UnaryClient::new(1 << 10, security.clone());
        let served = pin!(serve(listener, ready, page, &security, std::future::pending()));
        let asked = pin!(asker.ask(&address, Topic::Ring, Default::default()));
        let Either::Right((Err(AskError::Unreachable(text)), _)) = select(served, asked).await else {
            panic!("a page is no answer");
        };
        assert!(text.contains("not its HTTP port"), "{text}");

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let Err(AskError::Unreachable(text)) = asker.ask(&address, Topic::Ring, Default::default()).await else {
            panic!("nobody is there");
        };
        assert_eq!(text.matches("refused").count(), 1, "{text}");
    }
}
