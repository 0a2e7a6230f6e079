//! Accepts the copies that Thanos receivers replicate with Cap'n Proto RPC. Narthex itself sends by gRPC.
//!
//! The bootstrap capability has one method, which takes the series of one or more tenants. They are already placed, so
//! they are stored on this node.

mod packed;
mod untyped;
mod request;
mod transport;

use super::refusals::Refusals;
use capnp::{
    any_pointer,
    capability::{self, DispatchCallResult, FromClientHook, FromServer, Params, Promise, Results},
    private::capability::ClientHook,
};
use capnp_rpc::RpcSystem;
use futures::{
    FutureExt as _, StreamExt as _,
    channel::oneshot,
    future::{Either, select},
    stream::FuturesUnordered,
};
use model::{env::Env, memory::Consumer};
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use proto::grpc::thanos_write::{WriteHandler, WriteRefusal};
use std::{ops::Deref, panic::AssertUnwindSafe, pin::pin, rc::Rc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};
use untyped::NewStruct;

/// The ID of Thanos's Cap'n Proto interface, and the number of its write method.
const WRITE: (u64, u16) = (0xcc20_b9c3_32c8_3b91, 0);

/// Maximum number of open connections; each peer uses one. Further connections wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 1024;

/// The pause after a failure to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The counters of the listener.
#[derive(Clone, Default)]
pub struct Metrics {
    requests: Family<[(&'static str, &'static str); 1], Counter>,
    failed_connections: Counter,
    refusals: Option<Refusals>,
}

impl Metrics {
    /// Creates the counters and registers them.
    pub fn new(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let help = "Writes that Thanos receivers replicated with Cap'n Proto, by result";
        registry.register("narthex_capnproto_requests", help, metrics.requests.clone());
        let help = "Cap'n Proto connections that were closed because of an error or a limit";
        registry.register(
            "narthex_capnproto_failed_connections",
            help,
            metrics.failed_connections.clone(),
        );
        metrics
    }

    /// Also records in `refusals` the writes that cannot be decoded.
    #[must_use]
    pub fn with_refusals(self, refusals: Refusals) -> Self {
        let refusals = Some(refusals);
        Self { refusals, ..self }
    }
}

/// Accepts connections and serves writes until the future is dropped. The RPC library is single-threaded, so this
/// future needs its own thread; the writes run as tasks of `env`.
pub async fn serve(listener: TcpListener, take: WriteHandler, metrics: Metrics, env: Env) {
    let writer = Rc::new(Writer { take, metrics, env });
    let mut connections = FuturesUnordered::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
            Some(()) = connections.next() => continue,
        };
        let Ok((stream, peer)) = accepted else {
            writer.env.clock.sleep(ACCEPT_PAUSE).await;
            continue;
        };
        // A failure is ignored, because it only makes responses slower.
        let _ = stream.set_nodelay(true);
        let ((input, output), failures) = (stream.into_split(), writer.metrics.failed_connections.clone());
        let served = AssertUnwindSafe(serve_connection(input, output, writer.clone())).catch_unwind();
        connections.push(served.map(move |result| {
            let result = result.unwrap_or_else(|_| Err(capnp::Error::failed("internal error".to_owned())));
            if let Err(error) = result
                && (failures.inc() + 1).is_power_of_two()
            {
                tracing::warn!(%peer, %error, "closed a Cap'n Proto connection");
            }
        }));
    }
}

async fn serve_connection(
    input: impl AsyncRead + Unpin + 'static,
    output: impl AsyncWrite + Unpin + 'static,
    writer: Rc<Writer>,
) -> capnp::Result<()> {
    let (network, ended) = transport::open(input, output, writer.env.clone());
    let Bootstrap(client) = capnp_rpc::new_client_from_rc(writer);
    let mut system = RpcSystem::new(Box::new(network), Some(client));
    let (Either::Left((result, _)) | Either::Right((result, _))) = select(pin!(ended), &mut system).await;
    // Disconnect explicitly to break the reference cycles in the library's tables. One poll is enough.
    let _ = system.get_disconnector().now_or_never();
    result
}

struct Writer {
    take: WriteHandler,
    metrics: Metrics,
    env: Env,
}

impl Writer {
    /// Starts storing a write request in a background task, which continues even if the peer cancels the call.
    fn start(&self, params: &Params<any_pointer::Owned>) -> oneshot::Receiver<Result<(), WriteRefusal>> {
        let (sender, result) = oneshot::channel();
        let charge = self.env.memory().charge(Consumer::Writes);
        let write = params.get().map_err(request::Error::from);
        let stored = write.and_then(|params| request::read(params, &charge)).map(&*self.take);
        if let (Err(request::Error(WriteRefusal::Invalid(text))), Some(refusals)) = (&stored, &self.metrics.refusals) {
            refusals.record_from_thanos(text);
        }
        let task = async move {
            let result = match stored {
                Ok(stored) => stored.await,
                Err(error) => Err(error.0),
            };
            drop(charge);
            // Ignore a send error: the peer may have disconnected.
            let _ = sender.send(result);
        };
        self.env.spawn.task("capnproto-write", Box::pin(task));
        result
    }
}

#[derive(Clone)]
struct Dispatch(Rc<Writer>);

impl Deref for Dispatch {
    type Target = Writer;

    fn deref(&self) -> &Writer {
        &self.0
    }
}

impl capability::Server for Dispatch {
    fn dispatch_call(
        self,
        interface: u64,
        method: u16,
        params: Params<any_pointer::Owned>,
        mut results: Results<any_pointer::Owned>,
    ) -> DispatchCallResult {
        if (interface, method) != WRITE {
            let error = capnp::Error::unimplemented("only Thanos's write method is served".to_owned());
            return DispatchCallResult::new(Promise::err(error), false);
        }
        let stored = self.start(&params);
        let respond = async move {
            let stopped = |_| Err(WriteRefusal::Unavailable("the receiver is stopping".to_owned()));
            let (code, result, text) = match stored.await.unwrap_or_else(stopped) {
                Ok(()) => (0u16, "ok", String::new()),
                Err(WriteRefusal::Unavailable(text)) => (1, "unavailable", text),
                Err(WriteRefusal::Conflict(text)) => (2, "conflict", text),
                Err(WriteRefusal::Invalid(text)) => (3, "invalid", text),
            };
            let before = self.metrics.requests.get_or_create(&[("result", result)]).inc();
            // Log the error here, because Thanos does not display its text.
            if code != 0 && (before + 1).is_power_of_two() {
                tracing::warn!(error = text, "a Cap'n Proto write was not stored in full");
            }
            let NewStruct(response) = results.get().init_as();
            response.set_data_field(0, code);
            response.get_pointer_field(0).set_text(text.as_str().into());
            Ok(())
        };
        DispatchCallResult::new(Promise::from_future(respond), false)
    }

    fn as_ptr(&self) -> usize {
        Rc::as_ptr(&self.0).addr()
    }
}

/// The capability that a peer gets when it connects.
struct Bootstrap(capability::Client);

impl FromClientHook for Bootstrap {
    fn new(hook: Box<dyn ClientHook>) -> Self {
        Self(capability::Client::new(hook))
    }

    fn into_client_hook(self) -> Box<dyn ClientHook> {
        self.0.hook
    }

    fn as_client_hook(&self) -> &dyn ClientHook {
        &*self.0.hook
    }
}

impl FromServer<Writer> for Bootstrap {
    type Dispatch = Dispatch;

    fn from_server(writer: Rc<Writer>) -> Dispatch {
        Dispatch(writer)
    }
}

#[cfg(test)]
mod tests;
