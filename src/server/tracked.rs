//! Streams and request bodies that report to the [table of connections](super::connections).

use super::connections::Connection;
use hyper::body::{Body, Frame, SizeHint};
use std::{
    io::{ErrorKind, IoSlice, Result},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::WaitForCancellationFutureOwned;

/// A stream that returns an error once its connection has been told to close to make room for a new one.
pub(super) struct TrackedStream<S> {
    stream: S,
    connection: Arc<Connection>,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    is_http: bool,
}

impl<S: Unpin> TrackedStream<S> {
    /// Wraps a stream of the HTTP server. That server itself reports each request to `connection`.
    pub(super) fn http(stream: S, connection: Arc<Connection>) -> Self {
        Self {
            stream,
            closed: Box::pin(connection.close().clone().cancelled_owned()),
            connection,
            is_http: true,
        }
    }

    /// Wraps a stream of the gRPC server. That server does not report its requests, so every read counts as activity.
    /// Connections of ring members stay active because they send a ping every few seconds.
    pub(super) fn grpc(stream: S, connection: Arc<Connection>) -> Self {
        Self {
            is_http: false,
            ..Self::http(stream, connection)
        }
    }

    /// Polls the stream. If the connection has been told to close, returns an error instead of waiting for the client.
    fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<Result<T>>,
    ) -> Poll<Result<T>> {
        match poll(Pin::new(&mut self.stream), context) {
            Poll::Pending => self
                .closed
                .as_mut()
                .poll(context)
                .map(|()| Err(ErrorKind::ConnectionAborted.into())),
            ready => ready,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        if !self.is_http {
            let read = ready!(self.poll(context, |stream, context| stream.poll_read(context, buffer)));
            self.connection.note_activity();
            return Poll::Ready(read);
        }
        let (before, limit) = (buffer.filled().len(), self.connection.read_limit(buffer.remaining()));
        if limit < buffer.remaining() {
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(limit));
            ready!(self.poll(context, |stream, context| stream.poll_read(context, &mut part)))?;
            let read = part.filled().len();
            buffer.advance(read);
        } else {
            ready!(self.poll(context, |stream, context| stream.poll_read(context, buffer)))?;
        }
        Poll::Ready(self.connection.charge_headers(buffer.filled().len() - before))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TrackedStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        let written = ready!(self.poll(context, |stream, context| stream.poll_write_vectored(context, pieces)));
        // A client that is still reading a long response is not idle.
        self.connection.note_activity();
        Poll::Ready(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        self.poll(context, S::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        self.poll(context, S::poll_shutdown)
    }
}

/// A request body that tracks when it is waiting for the client. During that time the request does not count as work,
/// so its connection may be closed to make room.
pub(super) struct TrackedBody<B> {
    body: B,
    connection: Arc<Connection>,
    is_waiting: bool,
}

impl<B> TrackedBody<B> {
    pub(super) fn new(body: B, connection: Arc<Connection>) -> Self {
        Self {
            body,
            connection,
            is_waiting: false,
        }
    }

    fn set_waiting(&mut self, is_waiting: bool) {
        if std::mem::replace(&mut self.is_waiting, is_waiting) != is_waiting {
            self.connection.add_work(if is_waiting { -1 } else { 1 });
        }
    }
}

impl<B: Body + Unpin> Body for TrackedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<B::Data>, B::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        self.set_waiting(frame.is_pending());
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl<B> Drop for TrackedBody<B> {
    fn drop(&mut self) {
        self.set_waiting(false);
    }
}
