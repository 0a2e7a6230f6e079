//! Response bodies that are produced while the client reads them.
//!
//! Only a few pieces are buffered. If the client stalls or reads too slowly, the response is aborted after the send
//! timeout and the rest of the result is freed. A disconnect stops the writer at once.

use crate::service::{Querier, unless};
use axum::body::Body;
use bytes::Bytes;
use futures::{
    StreamExt,
    future::{Either, select},
    stream,
};
use model::{env::Env, quota};
use std::{future::Future, io, pin::pin, sync::Arc, time::Duration};
use tokio::sync::mpsc;

/// The number of pieces buffered for the client.
const PIECES_MAX: usize = 2;

/// A message from the writer to the response body.
enum Piece {
    Bytes(Bytes),
    /// The body is complete. Without this, the response is aborted so that the client cannot mistake it for complete.
    End,
}

/// The writer's end of the channel.
pub(super) struct Pieces {
    sender: mpsc::Sender<Piece>,
}

/// The reason why a body ends early.
pub(super) enum Aborted {
    /// The client disconnected.
    Gone,
    /// The rest of the body could not be produced.
    Failed(String),
}

impl Pieces {
    /// Queues `bytes`, waiting until the buffer has room.
    pub(super) async fn send(&self, bytes: Vec<u8>) -> Result<(), Aborted> {
        let piece = Piece::Bytes(Bytes::from(bytes));
        self.sender.send(piece).await.map_err(|_| Aborted::Gone)
    }
}

/// Returns a body that `write` produces in a separate task.
pub(super) fn body<W, F>(querier: &Arc<Querier>, write: W) -> Body
where
    W: FnOnce(Arc<Pieces>) -> F,
    F: Future<Output = Result<(), Aborted>> + Send + 'static,
{
    body_within(&querier.env, querier.settings.send_timeout, write)
}

/// Like [`body`], with an explicit send timeout.
pub(super) fn body_within<W, F>(env: &Env, timeout: Duration, write: W) -> Body
where
    W: FnOnce(Arc<Pieces>) -> F,
    F: Future<Output = Result<(), Aborted>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(PIECES_MAX);
    let pieces = Arc::new(Pieces { sender: sender.clone() });
    let writing = write(pieces);
    let clock = env.clock.clone();
    let bounded = async move {
        let (writing, left) = (pin!(writing), pin!(sender.closed()));
        let work = unless(select(writing, left), clock.sleep(timeout));
        let written = match work.await {
            Some(Either::Left((written, _))) => written,
            Some(Either::Right(_)) => Err(Aborted::Gone),
            None => Err(Aborted::Failed("the client did not read it in time".to_owned())),
        };
        match written {
            // All pieces have been queued, so a failure to send the end marker can be ignored.
            Ok(()) => drop(unless(sender.send(Piece::End), clock.sleep(timeout)).await),
            Err(Aborted::Gone) => {}
            Err(Aborted::Failed(reason)) => tracing::info!(reason, "aborting a response and its connection"),
        }
    };
    env.spawn.task("send response", Box::pin(quota::inherit(bounded)));
    // Fused, because the compression layer polls once more after the end.
    Body::from_stream(stream::unfold(Some(receiver), next_piece).fuse())
}

/// Returns the next piece, or an error if the writer stopped before the end.
async fn next_piece(
    receiver: Option<mpsc::Receiver<Piece>>,
) -> Option<(io::Result<Bytes>, Option<mpsc::Receiver<Piece>>)> {
    let mut receiver = receiver?;
    match receiver.recv().await {
        Some(Piece::Bytes(bytes)) => Some((Ok(bytes), Some(receiver))),
        Some(Piece::End) => None,
        None => {
            let text = "the response was not read in time, or could not be completed";
            Some((Err(io::Error::new(io::ErrorKind::BrokenPipe, text)), None))
        }
    }
}
