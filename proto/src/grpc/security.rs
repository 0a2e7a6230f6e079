//! TLS between nodes, for both servers and clients, with actionable messages for certificate errors.
//!
//! The listener and all clients share one [`Security`]. Its keys can be replaced at any time and apply to new
//! connections. Without keys, connections are plaintext.

use super::{
    handshakes,
    lookup::Lookups,
    network::{self, Socket},
    standing::StandingConnections,
};
use futures::{Stream, StreamExt, future::Either, stream};
use http::Uri;
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use rustls::{ClientConfig, ServerConfig, pki_types::ServerName};
use std::{
    convert::Infallible,
    fmt, io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tonic::{
    Status,
    body::Body,
    transport::server::{Connected, TcpIncoming},
};
use tower::Service;
use tracing_mutex::parkinglot::RwLock;

/// Timeout for the TLS handshake.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(5);

/// Delay after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Read timeout while draining a rejected connection.
const LINGER: Duration = Duration::from_millis(500);

/// Maximum number of concurrent handshakes. Further connections wait in the kernel's accept queue.
const HANDSHAKES_MAX: usize = 1024;

/// The first byte of a TLS handshake record.
const HANDSHAKE: u8 = 0x16;

/// The error sent to a plaintext client that connects to a TLS listener.
const TLS_REQUIRED: &str = "this port uses TLS: give the client --grpc.config.file with a tls_config (for an --endpoint: --endpoint.tls \
     with --endpoint.tls-ca, plus --endpoint.tls-cert and --endpoint.tls-key if client certificates are required)";

/// The TLS configuration of the server and of clients.
#[derive(Clone, Default)]
pub struct Keys {
    /// The listener's configuration; `None` for plaintext.
    pub server: Option<Arc<ServerConfig>>,
    /// The clients' configuration; `None` for plaintext.
    pub client: Option<ClientKeys>,
}

/// The TLS configuration of clients.
#[derive(Clone)]
pub struct ClientKeys {
    /// The trusted roots and the client certificate.
    pub config: Arc<ClientConfig>,
    /// The name to verify in server certificates, if it differs from the host in the address.
    pub server_name: Option<String>,
}

/// Settings for reaching a peer's gRPC listener when its configured address has the port of another, unencrypted
/// protocol.
struct Substitution {
    /// The ports of the other protocol. Connections to them go to `grpc_port` instead.
    ports: Vec<u16>,
    grpc_port: u16,
    /// The TLS configuration to try before falling back to plaintext, used only if no client keys are configured.
    tls: Arc<ClientConfig>,
}

/// The TLS settings for connections between nodes, shared between clones.
#[derive(Clone, Default)]
pub struct Security(
    Arc<RwLock<Keys>>,
    Option<Arc<Substitution>>,
    Arc<Lookups>,
    Arc<StandingConnections>,
);

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.0.read();
        let (server, client) = (keys.server.is_some(), keys.client.is_some());
        write!(f, "Security {{ server: {server}, client: {client} }}")
    }
}

impl Security {
    /// Replaces the keys. Existing connections are not affected.
    pub fn set(&self, keys: Keys) {
        *self.0.write() = keys;
    }

    /// Redirects connections: a peer whose address has one of `ports`, which serve another, unencrypted protocol, is
    /// dialled on `grpc_port` instead. Whether the peer's gRPC listener uses TLS is unknown, so a client without keys
    /// tries `tls` first and then plaintext.
    #[must_use]
    pub fn replacing_protocol(self, ports: Vec<u16>, grpc_port: u16, tls: Arc<ClientConfig>) -> Self {
        Self(
            self.0,
            Some(Arc::new(Substitution { ports, grpc_port, tls })),
            self.2,
            self.3,
        )
    }

    pub(super) fn standing(&self) -> &StandingConnections {
        &self.3
    }

    /// Returns a connector that dials the host and port of a URI.
    pub(crate) fn connector(
        &self,
    ) -> impl Service<Uri, Response = TokioIo<Connection>, Error = io::Error, Future: Send> + Send + 'static {
        let security = self.clone();
        tower::service_fn(move |uri: Uri| {
            let security = security.clone();
            async move { security.dial(&uri).await.map(TokioIo::new) }
        })
    }

    async fn dial(&self, uri: &Uri) -> io::Result<Connection> {
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let port = uri.port_u16().unwrap_or_default();
        let replaced = self
            .1
            .as_ref()
            .filter(|substitution| substitution.ports.contains(&port));
        let port = replaced.map_or(port, |substitution| substitution.grpc_port);
        if let Some(dial) = network::installed() {
            if self.0.read().client.is_some() {
                return Err(io::Error::other("the replacement network has no TLS"));
            }
            return dial(host, port)
                .await
                .map(|socket| Connection::Other(socket, Peer(None)));
        }
        let addresses = self.2.resolve(&host, port).await?;
        let stream = connect(&addresses).await?;
        let client = self.0.read().client.clone();
        let Some(ClientKeys { config, server_name }) = client else {
            let (Some(substitution), Ok(name)) = (&self.1, ServerName::try_from(host.clone())) else {
                return Ok(Connection::Plain(stream));
            };
            return Ok(
                match TlsConnector::from(substitution.tls.clone()).connect(name, stream).await {
                    Ok(stream) => Connection::Tls(Box::new(stream.into())),
                    Err(_) => Connection::Plain(connect(&addresses).await?),
                },
            );
        };
        let name = ServerName::try_from(server_name.unwrap_or(host));
        let name = name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let stream = TlsConnector::from(config).connect(name, stream).await.map_err(advise)?;
        Ok(Connection::Tls(Box::new(stream.into())))
    }

    /// Returns the listener's connections after their handshake, omitting those whose handshake fails.
    pub(super) fn accept(&self, listener: TcpListener) -> impl Stream<Item = io::Result<Connection>> + use<> {
        let security = self.clone();
        let accepted = TcpIncoming::from(listener).with_nodelay(Some(true));
        // Pause after a failed `accept`: the likely cause is a lack of file descriptors, so other connections must
        // close first.
        let accepted = accepted.then(async |stream| {
            if stream.is_err() {
                sleep(ACCEPT_PAUSE).await;
            }
            stream
        });
        let negotiated = accepted.map(move |stream| match stream {
            Err(error) => Either::Left(std::future::ready(Some(Err(error)))),
            Ok(stream) => match security.0.read().server.clone() {
                None => Either::Left(std::future::ready(Some(Ok(Connection::Plain(stream))))),
                Some(keys) => Either::Right(handshake(TlsAcceptor::from(keys), stream)),
            },
        });
        let negotiated = negotiated.buffer_unordered(HANDSHAKES_MAX);
        negotiated.flat_map(stream::iter)
    }
}

async fn connect(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(addresses).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Performs the server side of the TLS handshake. Logs a failure and returns `None`.
async fn handshake(acceptor: TlsAcceptor, stream: TcpStream) -> Option<io::Result<Connection>> {
    let peer = stream.peer_addr().ok();
    let negotiate = async {
        let mut first = [0];
        if stream.peek(&mut first).await? == 1 && first[0] != HANDSHAKE {
            refuse(stream).await;
            return Err(handshakes::plain_text());
        }
        match acceptor.accept(stream).into_fallible().await {
            Ok(stream) => Ok(stream),
            Err((error, stream)) => {
                drain(stream).await;
                Err(error)
            }
        }
    };
    match timeout(HANDSHAKE_TIME_MAX, negotiate).await {
        Ok(Ok(stream)) => Some(Ok(Connection::Tls(Box::new(stream.into())))),
        Ok(Err(error)) => {
            handshakes::record_failure(peer, &error);
            None
        }
        Err(_) => {
            tracing::debug!(?peer, "the TLS handshake timed out");
            None
        }
    }
}

/// Drains a rejected connection. Closing it with unread data would send a reset, which discards the TLS alert.
async fn drain(mut stream: TcpStream) {
    let mut discard = [0; 1024];
    // Errors are irrelevant, because the connection is being closed.
    let _ = stream.shutdown().await;
    while matches!(timeout(LINGER, stream.read(&mut discard)).await, Ok(Ok(1..))) {}
}

/// Responds to every call on a plaintext connection with instructions for enabling TLS.
async fn refuse(stream: TcpStream) {
    let service = tower::service_fn(async |_: http::Request<hyper::body::Incoming>| {
        Ok::<http::Response<Body>, Infallible>(Status::failed_precondition(TLS_REQUIRED).into_http())
    });
    let builder = Builder::new(TokioExecutor::new());
    // Errors are irrelevant: the client either got the response or disconnected.
    let _ = builder
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service))
        .await;
}

/// Adds configuration advice to a TLS error.
fn advise(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let advice = match inner {
        Some(rustls::Error::InvalidCertificate(_)) => {
            "its certificate is not trusted: check ca_file and server_name in this node's tls_config, and \
             cert_file in its tls_server_config"
        }
        Some(rustls::Error::AlertReceived(_)) => {
            "it rejects this node's certificate: check cert_file in this node's tls_config, and client_ca_file in \
             its tls_server_config"
        }
        Some(rustls::Error::InvalidMessage(_)) => "it does not use TLS: give it --grpc.config.file too",
        Some(rustls::Error::NoCertificatesPresented) => "it presented no certificate",
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{advice} ({error})"))
}

/// A connection between nodes.
pub(crate) enum Connection {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    Other(Box<dyn Socket>, Peer),
}

/// The address at the other end of a connection, if known. The server attaches it to each request.
#[derive(Clone, Copy)]
pub(crate) struct Peer(pub(super) Option<SocketAddr>);

impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        match self {
            Connection::Plain(stream) => Peer(stream.peer_addr().ok()),
            Connection::Tls(stream) => Peer(stream.get_ref().0.peer_addr().ok()),
            Connection::Other(_, peer) => *peer,
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Connection::Plain(stream) => Pin::new(stream).poll_read(context, into),
            Connection::Other(stream, _) => Pin::new(stream).poll_read(context, into),
            // Add advice to read errors too: in TLS 1.3, the server may reject the client certificate after the client
            // has completed its handshake.
            Connection::Tls(stream) => Pin::new(stream).poll_read(context, into).map_err(advise),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Connection::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Connection::Other(stream, _) => Pin::new(stream).poll_write(context, bytes),
            Connection::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Connection::Plain(stream) => Pin::new(stream).poll_write_vectored(context, pieces),
            Connection::Other(stream, _) => Pin::new(stream).poll_write_vectored(context, pieces),
            Connection::Tls(stream) => Pin::new(stream).poll_write_vectored(context, pieces),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Connection::Plain(stream) => stream.is_write_vectored(),
            Connection::Other(stream, _) => stream.is_write_vectored(),
            Connection::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Connection::Plain(stream) => Pin::new(stream).poll_flush(context),
            Connection::Other(stream, _) => Pin::new(stream).poll_flush(context),
            Connection::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Connection::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Connection::Other(stream, _) => Pin::new(stream).poll_shutdown(context),
            Connection::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
