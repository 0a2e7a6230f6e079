//! The server's end of push sessions: reads messages, hands batches to the taker of this node, sends the verdicts back.
//!
//! The taker is the ingester itself. So what one node forwarded can never be forwarded again: there is no way to say it.

mod intake;
mod numbers;

use super::{
    batch_pool::Spares,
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
    push::{Push, PushError, WriteBatch, WriteOutcome},
};
use numbers::Numbered;
use parking_lot::Mutex;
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

/// Path of the one method.
pub(super) const PATH: &str = "/narthex.v1.Push/Session";

/// The header that tells the ring of who opens a session.
pub(super) const RING: &str = "narthex-ring";

/// Messages of one session that are being taken at the same time. They share an fsync. One tenant may have half as many.
const MESSAGES_MAX: usize = 4096;

/// The service.
#[derive(Clone)]
pub struct PushService {
    taker: Arc<dyn Push>,
    process: u64,
    welcome: Welcome,
    intake: Arc<Intake>,
}

/// Says why a node of a ring, if it is of one, may not push to this one.
type Welcome = Arc<dyn Fn(Option<u64>) -> Result<(), String> + Send + Sync>;

impl PushService {
    /// Hands what comes to `taker`. `process` is a number that no other process has: by it clients know that two addresses lead to the same
    /// one.
    pub fn new(taker: Arc<dyn Push>, process: u64) -> Self {
        Self {
            taker,
            process,
            welcome: Arc::new(|_| Ok(())),
            intake: Intake::new(&Budget::new(usize::MAX), MESSAGES_MAX / 2),
        }
    }

    /// Charges pushes in progress and the sessions' series numbers to `memory`.
    pub fn with_memory(self, memory: &Arc<Budget>) -> Self {
        let intake = Intake::new(memory, MESSAGES_MAX / 2);
        Self { intake, ..self }
    }

    /// The same for those whose ring is `welcome`. Addresses outlive nodes: who opens a session may be looking for another one.
    pub fn for_rings(self, welcome: impl Fn(Option<u64>) -> Result<(), String> + Send + Sync + 'static) -> Self {
        let welcome = Arc::new(welcome);
        Self { welcome, ..self }
    }

    fn check_ring(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let ring = metadata.get(RING).and_then(|ring| ring.to_str().ok()?.parse().ok());
        (self.welcome)(ring).map_err(Status::failed_precondition)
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
        if request.uri().path() != PATH {
            return Box::pin(unimplemented());
        }
        let open = Open(self.clone());
        Box::pin(async move {
            let mut grpc = Grpc::new(Raw).max_decoding_message_size(MESSAGE_BYTES_MAX);
            Ok(grpc.streaming(open, request).await)
        })
    }
}

/// Opens sessions.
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
            taker: Arc::clone(&self.0.taker),
            series: Arc::new(Mutex::new(Numbered::within(self.0.intake.budget()))),
            intake: Arc::clone(&self.0.intake),
            spares: Arc::default(),
            messages: request.into_inner(),
            under_way: FuturesUnordered::new(),
            hello: Some(hello.into()),
            unsent: false,
            ended: false,
        }))))
    }
}

/// A session, as the stream of what it says. It is driven by the connection's own task for this stream: a message is committed where it
/// was read, and its answer written where it is known, without passing it from task to task.
struct Session {
    taker: Arc<dyn Push>,
    series: Arc<Mutex<Numbered>>,
    intake: Arc<Intake>,
    spares: Arc<Spares>,
    messages: Streaming<Bytes>,
    /// Batches that are being taken; each gives its answer.
    under_way: FuturesUnordered<BoxFuture<'static, Bytes>>,
    hello: Option<Bytes>,
    /// Something was said that may not have left yet.
    unsent: bool,
    /// Nothing more comes.
    ended: bool,
}

impl Session {
    /// Hears a message; gives what is to be said at once, if anything.
    fn hear(&mut self, message: &[u8]) -> Option<Result<Bytes, Status>> {
        if self.series.lock().is_full() {
            tracing::info!("a push session ran out of series references; closing it so that a new one starts");
            self.ended = true;
            self.under_way.clear();
            return None;
        }
        let mut admitted = None;
        if let Some((id, tenant, bytes)) = read_push_header(message) {
            match self.intake.admit(tenant, bytes) {
                Ok(push) => admitted = Some(push),
                Err(reason) => {
                    let mut refusal = Vec::new();
                    write_outcome(id, &Err(unavailable(&reason)), &mut refusal);
                    return Some(Ok(refusal.into()));
                }
            }
        }
        match read_client_message(message, self.spares.take()) {
            Ok(ClientMessage::Push(request)) => {
                self.under_way.push(Box::pin(self.outcome(request, admitted)));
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
                self.under_way.clear();
                Some(Err(Status::invalid_argument(error.to_string())))
            }
        }
    }

    /// Takes a batch; gives the answer.
    fn outcome(
        &self,
        request: PushRequest,
        admitted: Option<Admitted>,
    ) -> impl Future<Output = Bytes> + Send + 'static {
        let PushRequest {
            id,
            received,
            mut batch,
        } = request;
        let (taker, numbered) = (Arc::clone(&self.taker), Arc::clone(&self.series));
        let spares = Arc::clone(&self.spares);
        async move {
            let unknown = numbered.lock().resolve(&mut batch, received);
            let taken = take(&*taker, &batch, unknown, received, &numbered);
            // A fault in the taker costs this batch its answer, not the others their session.
            let result = AssertUnwindSafe(taken).catch_unwind().await;
            let result = result.unwrap_or_else(|_| Err(unavailable("internal ingester error; see its log")));
            let mut message = Vec::new();
            write_outcome(id, &result, &mut message);
            if result.is_ok_and(|outcome| outcome.has_refused_series())
                && let Some(note) = taker.explain_refusal(&batch.tenant)
            {
                write_note(&note, &mut message);
            }
            spares.keep(batch);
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
            if let Poll::Ready(Some(answer)) = session.under_way.poll_next_unpin(context) {
                session.unsent = true;
                return Poll::Ready(Some(Ok(answer)));
            }
            if mem::take(&mut session.unsent) {
                // What was said lies in a buffer until nothing more is said at once. It leaves before the next batch is committed.
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            if session.ended && session.under_way.is_empty() {
                return Poll::Ready(None);
            }
            if session.ended || session.under_way.len() >= MESSAGES_MAX {
                return Poll::Pending;
            }
            match ready!(session.messages.poll_next_unpin(context)) {
                Some(Ok(message)) => {
                    if let Some(said) = session.hear(&message) {
                        return Poll::Ready(Some(said));
                    }
                }
                // Who left does not wait for answers.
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

async fn take(
    taker: &dyn Push,
    batch: &WriteBatch,
    unknown: Vec<u32>,
    received: i64,
    numbered: &Mutex<Numbered>,
) -> Result<WriteOutcome, PushError> {
    if unknown.is_empty() {
        let mut outcome = taker.push(batch, received).await?;
        numbered.lock().number(&batch.tenant, &mut outcome);
        return Ok(outcome);
    }
    let kept: Vec<u32> = (0..batch.series.len() as u32)
        .filter(|index| unknown.binary_search(index).is_err())
        .collect();
    let ids = kept.iter().map(|index| batch.series[*index as usize].id.clone());
    let part = batch.part(&kept, ids.collect());
    let mut outcome = taker.push(&part, received).await?;
    numbered.lock().number(&batch.tenant, &mut outcome);
    let Some(mut outcome) = outcome.of_whole(batch, &kept) else {
        return Err(unavailable(
            "the ingester returned results for samples that were not sent",
        ));
    };
    outcome.unknown.extend(unknown);
    Ok(outcome)
}
