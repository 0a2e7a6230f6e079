//! The transport of one connection for the RPC library. It reads packed messages and charges each to the memory budget
//! first.
//!
//! Only the message types needed to call one method are passed on, so that a peer cannot make the library's tables
//! grow.

use super::packed::{BUFFER_BYTES, Unpacker};
use capnp::{
    Error, any_pointer,
    capability::Promise,
    message::{Builder, HeapAllocator, Reader, ReaderOptions},
    serialize::{OwnedSegments, SegmentLengthsBuilder},
};
use capnp_rpc::{
    Connection, IncomingMessage, OutgoingMessage, VatNetwork,
    rpc_capnp::{call, message, message_target},
    rpc_twoparty_capnp::Side,
};
use futures::{
    StreamExt as _,
    channel::mpsc,
    future::{Either, pending, select},
    lock::Mutex,
};
use model::{
    env::Env,
    memory::{Charge, Consumer},
};
use proto::grpc::thanos_write::{MESSAGE_BYTES_MAX, charge_message};
use std::{collections::HashMap, pin::pin, rc::Rc, time::Duration};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

/// Maximum number of segments in a message, as in other Cap'n Proto implementations.
const SEGMENTS_MAX: usize = 512;

/// Maximum number of calls that a peer has not finished, and of responses that it has not read.
const CALLS_MAX: usize = 10_000;

/// Memory that the library keeps for a call until the peer finishes it.
const CALL_BYTES: usize = 4 << 10;

/// Timeout for sending a message, or for receiving the rest of one after its first byte.
const MESSAGE_TIME_MAX: Duration = Duration::from_secs(30);

/// An item in the send queue: a packed message with its memory reservation, or `Ok(None)` or an error to end the
/// connection.
type Outgoing = capnp::Result<Option<(Vec<u8>, Charge)>>;

/// Returns the network object for the RPC library, and a future that sends the library's outgoing messages until the
/// connection ends.
pub(super) fn open<R: AsyncRead + Unpin + 'static>(
    input: R,
    mut output: impl AsyncWrite + Unpin,
    env: Env,
) -> (impl VatNetwork<Side>, impl Future<Output = capnp::Result<()>>) {
    let (queue, mut queued) = mpsc::unbounded::<Outgoing>();
    let source = Source {
        input: Unpacker::new(input),
        calls: HashMap::new(),
        charge: env.memory().charge(Consumer::Writes),
        env: env.clone(),
    };
    source.charge.grow(BUFFER_BYTES);
    let link = Link {
        source: Rc::new(Mutex::new(source)),
        queue,
        env: env.clone(),
    };
    let send = async move {
        while let Some((bytes, _charge)) = queued.next().await.unwrap_or(Ok(None))? {
            within_time(&env, async { Ok(output.write_all(&bytes).await?) }).await?;
        }
        Ok(())
    };
    (Network(Some(link)), send)
}

async fn within_time<T>(env: &Env, transfer: impl Future<Output = capnp::Result<T>>) -> capnp::Result<T> {
    match select(pin!(transfer), env.clock.sleep(MESSAGE_TIME_MAX)).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => Err(Error::failed(format!(
            "a message took longer than {MESSAGE_TIME_MAX:?}"
        ))),
    }
}

struct Network<R>(Option<Link<R>>);

impl<R: AsyncRead + Unpin + 'static> VatNetwork<Side> for Network<R> {
    fn connect(&mut self, _peer: Side) -> Option<Box<dyn Connection<Side>>> {
        None
    }

    fn accept(&mut self) -> Promise<Box<dyn Connection<Side>>, Error> {
        match self.0.take() {
            Some(link) => Promise::ok(Box::new(link)),
            None => Promise::from_future(pending()),
        }
    }

    fn drive_until_shutdown(&mut self) -> Promise<(), Error> {
        Promise::from_future(pending())
    }
}

struct Link<R> {
    source: Rc<Mutex<Source<R>>>,
    queue: mpsc::UnboundedSender<Outgoing>,
    env: Env,
}

impl<R: AsyncRead + Unpin + 'static> Connection<Side> for Link<R> {
    fn get_peer_vat_id(&self) -> Side {
        Side::Client
    }

    fn new_outgoing_message(&mut self, _size_hint: u32) -> Box<dyn OutgoingMessage> {
        Box::new(Response {
            message: Builder::new(HeapAllocator::new().first_segment_words(64)),
            queue: self.queue.clone(),
            charge: self.env.memory().charge(Consumer::Writes),
        })
    }

    fn receive_incoming_message(&mut self) -> Promise<Option<Box<dyn IncomingMessage>>, Error> {
        let (source, queue) = (self.source.clone(), self.queue.clone());
        Promise::from_future(async move {
            let received = match queue.len() < CALLS_MAX {
                true => source.lock().await.receive().await,
                false => Err(Error::failed(format!("the peer has not read {CALLS_MAX} responses"))),
            };
            if let Ok(Some(message)) = received {
                return Ok(Some(Box::new(message) as Box<dyn IncomingMessage>));
            }
            // Queuing the end of the stream or the error stops the future that sends messages. That future's owner then
            // disconnects the RPC library.
            let _ = queue.unbounded_send(received.map(|_| None));
            pending().await
        })
    }

    fn shutdown(&mut self, result: capnp::Result<()>) -> Promise<(), Error> {
        // Sending fails if the connection has already ended, which is fine.
        let _ = self.queue.unbounded_send(result.map(|()| None));
        Promise::ok(())
    }
}

struct Source<R> {
    input: Unpacker<R>,
    /// Maps the question ID of each unfinished call to whether it is a bootstrap call. `charge` accounts for these
    /// calls' memory.
    calls: HashMap<u32, bool>,
    charge: Charge,
    env: Env,
}

impl<R: AsyncRead + Unpin> Source<R> {
    async fn receive(&mut self) -> capnp::Result<Option<Received>> {
        if !self.input.has_more().await? {
            return Ok(None);
        }
        let received = within_time(&self.env.clone(), self.read()).await?;
        let unsupported = || Error::failed("the peer sent a message that Thanos's replication does not use".to_owned());
        let call = match received.message.get_root::<message::Reader>()?.which()? {
            message::Bootstrap(bootstrap) => Some((bootstrap?.get_question_id(), true)),
            message::Call(call) => {
                let call = call?;
                let is_plain = matches!(call.get_send_results_to().which()?, call::send_results_to::Caller(()));
                let is_plain = is_plain && call.get_params()?.get_cap_table()?.is_empty();
                let has_target = match call.get_target()?.which()? {
                    message_target::ImportedCap(_) => true,
                    message_target::PromisedAnswer(answer) => {
                        let answer = answer?;
                        self.calls.get(&answer.get_question_id()) == Some(&true) && answer.get_transform()?.is_empty()
                    }
                };
                Some((
                    (is_plain && has_target)
                        .then(|| call.get_question_id())
                        .ok_or_else(unsupported)?,
                    false,
                ))
            }
            message::Finish(finish) => {
                if self.calls.remove(&finish?.get_question_id()).is_some() {
                    self.charge.shrink(CALL_BYTES);
                }
                None
            }
            message::Release(_) => None,
            message::Abort(_) => return Ok(None),
            _ => return Err(unsupported()),
        };
        if call.is_some_and(|(id, is_bootstrap)| self.calls.insert(id, is_bootstrap).is_none()) {
            self.charge.grow(CALL_BYTES);
        }
        match self.calls.len() > CALLS_MAX {
            true => Err(Error::failed(format!("more than {CALLS_MAX} calls are unfinished"))),
            false => Ok(Some(received)),
        }
    }

    /// Reads the number of segments minus one, their lengths in words, padding to a word, and the segments.
    async fn read(&mut self) -> capnp::Result<Received> {
        let mut table = vec![0; 8];
        self.input.read(&mut table).await?;
        let segments = u32::from_le_bytes(table.as_chunks().0[0]) as usize + 1;
        if segments > SEGMENTS_MAX {
            return Err(Error::failed(format!(
                "a message has more than {SEGMENTS_MAX} segments"
            )));
        }
        table.resize((4 + 4 * segments).next_multiple_of(8), 0);
        self.input.read(&mut table[8..]).await?;
        let mut lengths = SegmentLengthsBuilder::with_capacity(segments);
        for length in &table.as_chunks().0[1..=segments] {
            lengths.try_push_segment(u32::from_le_bytes(*length) as usize)?;
        }
        let (words, charge) = (lengths.total_words(), self.env.memory().charge(Consumer::Writes));
        if words > MESSAGE_BYTES_MAX / 8 {
            return Err(Error::failed(format!("a message exceeds {MESSAGE_BYTES_MAX} bytes")));
        }
        charge_message(&charge, words * 8).map_err(|error| Error::overloaded(error.to_string()))?;
        let mut segments = lengths.into_owned_segments();
        self.input.read(&mut segments).await?;
        // Limit traversal to about twice the message size. Each word is read once, unless a malicious message has
        // pointers that share a target.
        let options = *ReaderOptions::new().traversal_limit_in_words(Some(2 * words + 1024));
        Ok(Received {
            message: Reader::new(segments, options),
            _charge: charge,
        })
    }
}

struct Received {
    message: Reader<OwnedSegments>,
    _charge: Charge,
}

impl IncomingMessage for Received {
    fn get_body(&self) -> capnp::Result<any_pointer::Reader<'_>> {
        self.message.get_root()
    }
}

struct Response {
    message: Builder<HeapAllocator>,
    queue: mpsc::UnboundedSender<Outgoing>,
    charge: Charge,
}

impl OutgoingMessage for Response {
    fn get_body(&mut self) -> capnp::Result<any_pointer::Builder<'_>> {
        self.message.get_root()
    }

    fn get_body_as_reader(&self) -> capnp::Result<any_pointer::Reader<'_>> {
        self.message.get_root_as_reader()
    }

    fn send(self: Box<Self>) -> (Promise<(), Error>, Rc<Builder<HeapAllocator>>) {
        let mut bytes = Vec::new();
        let packed = capnp::serialize_packed::write_message(&mut bytes, &self.message);
        self.charge.grow(bytes.capacity());
        // Ignore a send error: the connection may have ended.
        let _ = self.queue.unbounded_send(packed.and(Ok(Some((bytes, self.charge)))));
        (Promise::ok(()), Rc::new(self.message))
    }

    fn take(self: Box<Self>) -> Builder<HeapAllocator> {
        self.message
    }

    fn size_in_words(&self) -> usize {
        self.message.size_in_words()
    }
}
