//! The server side of push sessions: decodes batches, pushes them to the local sink and returns the outcomes.
//!
//! That sink is the ingester, or the replicator for a relayed batch. Neither relays, so a batch cannot travel in a
//! loop.

mod intake;
mod numbers;

use super::{
    batch_pool::BatchPool,
    raw::{Raw, unimplemented},
};
use crate::push::{
    ClientMessage, MESSAGE_BYTES_MAX, PROTOCOL_VERSION, PushRequest, read_client_message, read_push_header,
    write_hello, write_note, write_outcome, write_pong,
};
use bytes::Bytes;
use futures::{
    FutureExt, Stream, StreamExt,
    future::{BoxFuture, ready},
    ready,
    stream::FuturesUnordered,
};
use intake::{Admitted, Intake};
use model::{
    memory::Budget,
    push::{Origin, Push, PushError, WriteBatch, WriteOutcome},
};
use numbers::{SeriesNumbers, SharedNumbers};
use std::{
    convert::Infallible,
    mem,
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    codegen::Service,
    metadata::MetadataMap,
    server::{Grpc, NamedService, StreamingService},
};

/// What the server of a session does with its batches. A relayed batch waits for its copies to be stored, so relayed
/// and stored batches would deadlock if they shared the flow control of one session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Store,
    Relay,
}

impl Purpose {
    /// Returns the path of the method that opens such a session.
    pub(super) const fn path(self) -> &'static str {
        match self {
            Purpose::Store => "/narthex.v1.Push/Session",
            Purpose::Relay => "/narthex.v1.Push/Relay",
        }
    }
}

/// The metadata key that carries the client's ring id.
pub(super) const RING: &str = "narthex-ring";

/// Maximum number of concurrent pushes per session, high enough for many pushes to share one fsync. A single tenant may
/// have half as many in progress.
const MESSAGES_MAX: usize = 4096;

/// The gRPC service for push sessions.
#[derive(Clone)]
pub struct PushService {
    sink: Arc<dyn Push>,
    process: u64,
    ring_check: RingCheck,
    numbers: Arc<SharedNumbers>,
    intake: Arc<Intake>,
    relay: Option<Arc<PushService>>,
}

/// A function that checks the ring id that a client sent, if any. Its error is the reason for rejecting the client.
type RingCheck = Arc<dyn Fn(Option<u64>) -> Result<(), String> + Send + Sync>;

impl PushService {
    /// Creates a service that pushes to `sink`. `process` is a unique id by which clients detect that two addresses
    /// lead to the same process.
    pub fn new(sink: Arc<dyn Push>, process: u64) -> Self {
        Self {
            sink,
            process,
            ring_check: Arc::new(|_| Ok(())),
            numbers: Arc::default(),
            intake: Intake::new(&Budget::new(usize::MAX), MESSAGES_MAX / 2),
            relay: None,
        }
    }

    /// Also accepts relayed batches, and pushes them to `sink`. Call it last, because it copies the other settings.
    pub fn with_relay(self, sink: Arc<dyn Push>) -> Self {
        let relay = Self {
            ring_check: Arc::clone(&self.ring_check),
            ..Self::new(sink, self.process).with_memory(self.intake.budget())
        };
        let relay = Some(Arc::new(relay));
        Self { relay, ..self }
    }

    /// Charges pushes in progress and the sessions' series numbers to `memory`.
    pub fn with_memory(self, memory: &Arc<Budget>) -> Self {
        let intake = Intake::new(memory, MESSAGES_MAX / 2);
        Self { intake, ..self }
    }

    /// Accepts only sessions whose ring id passes `ring_check`. Addresses get reused, so a client may be trying to
    /// reach a member of another ring that had this address before.
    pub fn for_rings(self, ring_check: impl Fn(Option<u64>) -> Result<(), String> + Send + Sync + 'static) -> Self {
        let ring_check = Arc::new(ring_check);
        Self { ring_check, ..self }
    }

    fn check_ring(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let ring = metadata.get(RING).and_then(|ring| ring.to_str().ok()?.parse().ok());
        (self.ring_check)(ring).map_err(Status::failed_precondition)
    }
}

impl NamedService for PushService {
    const NAME: &'static str = "narthex.v1.Push";
}

impl Service<http::Request<Body>> for PushService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let open = match (request.uri().path(), &self.relay) {
            (path, _) if path == Purpose::Store.path() => Open(self.clone()),
            (path, Some(relay)) if path == Purpose::Relay.path() => Open(Self::clone(relay)),
            _ => return Box::pin(unimplemented()),
        };
        Box::pin(async move {
            let mut grpc = Grpc::new(Raw).max_decoding_message_size(MESSAGE_BYTES_MAX);
            Ok(grpc.streaming(open, request).await)
        })
    }
}

/// The handler that opens sessions.
struct Open(PushService);

impl StreamingService<Bytes> for Open {
    type Response = Bytes;
    type ResponseStream = Session;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        if let Err(refused) = self.0.check_ring(request.metadata()) {
            return Box::pin(ready(Err(refused)));
        }
        let mut hello = Vec::new();
        write_hello(PROTOCOL_VERSION, self.0.process, &mut hello);
        Box::pin(ready(Ok(Response::new(Session {
            sink: Arc::clone(&self.0.sink),
            series: Arc::new(self.0.numbers.open(self.0.intake.budget())),
            intake: Arc::clone(&self.0.intake),
            pool: Arc::default(),
            messages: request.into_inner(),
            in_flight: FuturesUnordered::new(),
            hello: Some(hello.into()),
            needs_flush: false,
            ended: false,
        }))))
    }
}

/// A session, as its stream of responses. The connection's task for this stream drives it, so a push is read, committed
/// and answered without a handoff between tasks.
struct Session {
    sink: Arc<dyn Push>,
    series: Arc<SeriesNumbers>,
    intake: Arc<Intake>,
    pool: Arc<BatchPool>,
    messages: Streaming<Bytes>,
    /// The pushes in progress. Each yields its encoded response.
    in_flight: FuturesUnordered<BoxFuture<'static, Bytes>>,
    hello: Option<Bytes>,
    /// Whether a response may still be in the send buffer.
    needs_flush: bool,
    /// Whether no more requests will be read.
    ended: bool,
}

impl Session {
    /// Handles one request. Returns the response if it is available immediately.
    fn handle(&mut self, message: &[u8]) -> Option<Result<Bytes, Status>> {
        if self.series.is_exhausted() {
            tracing::info!("a push session ran out of series references; closing it so that a new one starts");
            self.ended = true;
            self.in_flight.clear();
            return None;
        }
        let (mut admitted, mut sender) = (None, (0, Origin::New));
        if let Some((id, tenant, bytes, stated)) = read_push_header(message) {
            match self.intake.admit(tenant, bytes) {
                Ok(push) => (admitted, sender) = (Some(push), stated),
                Err(reason) => {
                    let mut refusal = Vec::new();
                    write_outcome(id, &Err(unavailable(&reason)), &mut refusal);
                    return Some(Ok(refusal.into()));
                }
            }
        }
        match read_client_message(message, self.pool.take()) {
            Ok(ClientMessage::Push(request)) => {
                self.in_flight.push(Box::pin(self.outcome(request, sender, admitted)));
                None
            }
            Ok(ClientMessage::Ping { id }) => {
                let mut pong = Vec::new();
                write_pong(id, &mut pong);
                Some(Ok(pong.into()))
            }
            Err(error) => {
                tracing::warn!(%error, "a node sent an invalid push message; closing its session");
                self.ended = true;
                self.in_flight.clear();
                Some(Err(Status::invalid_argument(error.to_string())))
            }
        }
    }

    /// Pushes a batch to the sink and returns the encoded outcome.
    fn outcome(
        &self,
        request: PushRequest,
        sender: (u64, Origin),
        admitted: Option<Admitted>,
    ) -> impl Future<Output = Bytes> + Send + 'static {
        let PushRequest {
            id,
            received,
            mut batch,
        } = request;
        let (sink, numbered) = (Arc::clone(&self.sink), Arc::clone(&self.series));
        let pool = Arc::clone(&self.pool);
        async move {
            let unknown = numbered.resolve(&mut batch, received);
            let pushed = push_known(&*sink, sender, &batch, unknown, received, &numbered);
            // A panic in the sink fails only this batch, not the session.
            let result = AssertUnwindSafe(pushed).catch_unwind().await;
            let result = result.unwrap_or_else(|_| Err(unavailable("internal ingester error; see its log")));
            let mut message = Vec::new();
            write_outcome(id, &result, &mut message);
            if result.is_ok_and(|outcome| outcome.has_refused_series())
                && let Some(note) = sink.explain_refusal(&batch.tenant)
            {
                write_note(&note, &mut message);
            }
            pool.keep(batch);
            drop(admitted);
            message.into()
        }
    }
}

impl Stream for Session {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let session = &mut *self;
        loop {
            if let Some(hello) = session.hello.take() {
                return Poll::Ready(Some(Ok(hello)));
            }
            if let Poll::Ready(Some(response)) = session.in_flight.poll_next_unpin(context) {
                session.needs_flush = true;
                return Poll::Ready(Some(Ok(response)));
            }
            if mem::take(&mut session.needs_flush) {
                // The gRPC library buffers responses until this stream returns `Pending`. Return it once now, so that
                // they are sent before the next batch is committed.
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            if session.ended && session.in_flight.is_empty() {
                return Poll::Ready(None);
            }
            if session.ended || session.in_flight.len() >= MESSAGES_MAX {
                return Poll::Pending;
            }
            match ready!(session.messages.poll_next_unpin(context)) {
                Some(Ok(message)) => {
                    if let Some(response) = session.handle(&message) {
                        return Poll::Ready(Some(response));
                    }
                }
                // The client has disconnected, so pending responses are dropped.
                Some(Err(_)) => return Poll::Ready(None),
                None => session.ended = true,
            }
        }
    }
}

fn unavailable(reason: &str) -> PushError {
    PushError::Unavailable {
        reason: reason.to_owned(),
        retry_after: Duration::from_secs(1),
    }
}

async fn push_known(
    sink: &dyn Push,
    (token, origin): (u64, Origin),
    batch: &WriteBatch,
    unknown: Vec<u32>,
    received: i64,
    numbered: &SeriesNumbers,
) -> Result<WriteOutcome, PushError> {
    if unknown.is_empty() {
        let mut outcome = sink.push_fenced(token, origin, batch, received).await?;
        numbered.number(&batch.tenant, &mut outcome);
        return Ok(outcome);
    }
    let kept: Vec<u32> = (0..batch.series.len() as u32)
        .filter(|index| unknown.binary_search(index).is_err())
        .collect();
    let ids = kept.iter().map(|index| batch.series[*index as usize].id.clone());
    let part = batch.part(&kept, ids.collect());
    let mut outcome = sink.push_fenced(token, origin, &part, received).await?;
    numbered.number(&batch.tenant, &mut outcome);
    let Some(mut outcome) = outcome.of_whole(batch, &kept) else {
        return Err(unavailable(
            "the ingester returned results for samples that were not sent",
        ));
    };
    outcome.unknown.extend(unknown);
    Ok(outcome)
}
