//! Repairs non-conforming request targets that Prometheus accepts, before the HTTP library sees them.
//!
//! - Users run `curl -g 'http://…/api/v1/series?match[]=up{job="x"}'`. The library rejects quotes and angle brackets,
//!   so they are percent-encoded first.
//! - Clients configured with `http://…:10902/` request `//api/v1/query`. Prometheus redirects them, but not all follow
//!   redirects, so the path is normalised instead.
//! - Dashboards name thousands of pods in one URL. The library accepts 65,534 bytes, so the tail of a longer URL
//!   bypasses it.
//!
//! This module also times out slow headers, because the library's timeout includes the time that a connection is idle.

mod framing;

use axum::http::{Uri, uri::PathAndQuery};
use framing::Framing;
use std::{
    collections::VecDeque,
    io::{ErrorKind, IoSlice, Result},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};
use tracing_mutex::parkinglot::Mutex;

/// Returns `uri` with repeated slashes in its path collapsed; `None` if there are none.
pub(crate) fn without_empty_parts(uri: &Uri) -> Option<Uri> {
    let path = uri.path();
    if !path.contains("//") {
        return None;
    }
    let mut closed = String::with_capacity(path.len());
    for next in path.chars() {
        if next != '/' || !closed.ends_with('/') {
            closed.push(next);
        }
    }
    if let Some(query) = uri.query() {
        closed = format!("{closed}?{query}");
    }
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(PathAndQuery::try_from(closed).ok()?);
    Uri::from_parts(parts).ok()
}

/// The maximum number of bytes of a request line that are passed to the HTTP library. The rest of a longer URL, its
/// tail, is stored separately.
const LINE_BYTES: usize = 60_000;

/// The maximum size of a URL's tail, the part beyond `LINE_BYTES`. A longer tail is discarded, and [`check_length`]
/// rejects the request.
const TAIL_BYTES_MAX: usize = 1 << 20;

/// The maximum number and total size of cut-off URL tails that wait for their requests to be handled. Both limits
/// exceed what the HTTP library reads ahead from a pipelining client.
const TAILS_MAX: usize = 16;
const TAILS_BYTES_MAX: usize = 2 * TAIL_BYTES_MAX;

/// The length of the HTTP/2 preface; after this many bytes the HTTP version is known.
const PREFACE_BYTES: usize = 24;

/// The marker for the place where a long URL was cut. The number of the cut-off tail follows it. It encodes a NUL,
/// which real URLs do not contain.
const CUT: &str = "%00cut";

/// The marker that replaces the cut-off end of a URL if that end exceeds [`TAIL_BYTES_MAX`]. Its `?` puts it in the
/// query string even if the URL was cut within the path.
const TOO_LONG: &str = "?%00long";

/// Fails if the request's URL was too long even with its cut-off tail stored separately.
pub(crate) fn check_length(uri: &Uri) -> std::result::Result<(), String> {
    match uri
        .path_and_query()
        .is_some_and(|target| target.as_str().ends_with(TOO_LONG))
    {
        true => Err(format!(
            "request line exceeds the limit of {} bytes",
            LINE_BYTES + TAIL_BYTES_MAX
        )),
        false => Ok(()),
    }
}

/// The tails of one connection's long URLs: the parts that were cut off so that the HTTP library accepts the URLs.
#[derive(Clone, Default)]
pub(crate) struct Tails(Arc<Mutex<VecDeque<Tail>>>);

struct Tail {
    /// The number that stands in the shortened URL for this tail, the part that was cut off.
    number: u64,
    bytes: Vec<u8>,
}

impl Tails {
    /// Returns the complete query string of a URL that was shortened for the HTTP library, and removes its stored tail.
    pub(crate) fn query_of(&self, uri: &Uri) -> Option<String> {
        let query = uri.query().filter(|query| query.len() > LINE_BYTES / 2)?;
        let (begin, number) = query.rsplit_once(CUT)?;
        let number: u64 = number.parse().ok()?;
        let mut tails = self.0.lock();
        let index = tails.iter().position(|tail| tail.number == number)?;
        // Requests are handled in order, so the tails of earlier URLs are no longer needed. Drop them too.
        let tail = tails.drain(..=index).next_back()?;
        Some([begin, std::str::from_utf8(&tail.bytes).ok()?].concat())
    }

    fn add(&self, tail: Tail) {
        let mut tails = self.0.lock();
        tails.push_back(tail);
        while tails.len() > TAILS_MAX || tails.iter().map(|tail| tail.bytes.len()).sum::<usize>() > TAILS_BYTES_MAX {
            tails.pop_front();
        }
    }
}

/// A stream wrapper that percent-encodes forbidden characters in request lines and cuts long URLs.
pub(crate) struct Escaping<S> {
    stream: S,
    framing: Framing,
    /// Rewritten bytes that did not fit into the caller's buffer.
    pending: Vec<u8>,
    /// The number of bytes of the current request line passed on so far.
    passed: usize,
    /// The bytes cut from the current URL so far.
    tail: Vec<u8>,
    /// Whether the URL of the current request line has ended.
    has_ended: bool,
    tails: Tails,
    /// The number of URLs cut so far.
    cuts: u64,
    /// The number of bytes still needed to tell the HTTP version.
    preface_missing: usize,
    header_time_max: Duration,
    /// The number of the last request whose headers had to be waited for, and their deadline.
    deadline: Option<(u64, Pin<Box<Sleep>>)>,
}

impl<S> Escaping<S> {
    /// Wraps `stream`. A read fails if the headers of a request take longer than `header_time_max`.
    pub(crate) fn new(stream: S, header_time_max: Duration) -> Self {
        Self {
            preface_missing: PREFACE_BYTES,
            header_time_max,
            deadline: None,
            stream,
            framing: Framing::default(),
            pending: Vec::new(),
            passed: 0,
            tail: Vec::new(),
            has_ended: false,
            tails: Tails::default(),
            cuts: 0,
        }
    }

    /// Returns a handle to the tails of this connection's long URLs.
    pub(crate) fn tails(&self) -> Tails {
        self.tails.clone()
    }

    /// Returns whether the client, which has sent nothing more, is too slow with its headers.
    fn is_overdue(&mut self, context: &mut Context<'_>) -> bool {
        let is_in_preface = self.preface_missing > 0 && self.framing.is_opaque();
        let Some(request) = self.framing.unfinished_headers().or(is_in_preface.then_some(1)) else {
            return false;
        };
        self.deadline.take_if(|(earlier, _)| *earlier != request);
        let (_, deadline) = (self.deadline).get_or_insert_with(|| (request, Box::pin(sleep(self.header_time_max))));
        deadline.as_mut().poll(context).is_ready()
    }

    /// Rewrites the request lines among the newly read bytes, which start at `from`.
    fn rewrite_new_bytes(&mut self, buffer: &mut ReadBuf<'_>, from: usize) {
        let fresh = &buffer.filled()[from..];
        // `self.pending` holds the rewritten form of `fresh[..copied]`. Nothing is copied unless a request line
        // changes.
        let (mut position, mut copied) = (0, 0);
        while position < fresh.len() {
            let (start, is_request_line) = (position, self.framing.in_request_line());
            position += self.framing.advance(&fresh[start..]);
            if is_request_line && let Some(line) = self.rewrite(&fresh[start..position]) {
                self.pending.extend_from_slice(&fresh[copied..start]);
                self.pending.extend(line);
                copied = position;
            }
        }
        if copied > 0 {
            self.pending.extend_from_slice(&fresh[copied..]);
            buffer.set_filled(from);
            self.drain_pending(buffer);
        }
    }

    /// Escapes and shortens the next part of a request line; `None` if it needs neither.
    fn rewrite(&mut self, part: &[u8]) -> Option<Vec<u8>> {
        let is_last = part.ends_with(b"\n");
        let is_long = self.passed + part.len() > LINE_BYTES || !self.tail.is_empty();
        let rewritten = if is_long || part.iter().any(|&byte| is_bare(byte)) {
            let mut escaped = Vec::with_capacity(part.len() + 64);
            part.iter().for_each(|&byte| escape(byte, &mut escaped));
            Some(self.shorten(escaped, is_last))
        } else {
            self.passed += part.len();
            None
        };
        if is_last {
            (self.passed, self.has_ended) = (0, false);
        }
        rewritten
    }

    /// Moves the part of the URL beyond `LINE_BYTES` into the tail, and returns the remaining bytes. `line` is a piece
    /// of a request line, the final one if `is_last`.
    fn shorten(&mut self, line: Vec<u8>, is_last: bool) -> Vec<u8> {
        if self.passed + line.len() <= LINE_BYTES && self.tail.is_empty() {
            self.passed += line.len();
            return line;
        }
        let mut passes = Vec::new();
        for byte in line {
            if self.passed < LINE_BYTES || self.has_ended {
                self.passed += 1;
                passes.push(byte);
            } else if byte == b' ' && self.tail.len() > TAIL_BYTES_MAX {
                (self.has_ended, self.tail) = (true, Vec::new());
                passes.extend(format!("{TOO_LONG} ").bytes());
            } else if byte == b' ' {
                self.has_ended = true;
                self.cuts += 1;
                let (number, bytes) = (self.cuts, std::mem::take(&mut self.tail));
                self.tails.add(Tail { number, bytes });
                passes.extend(format!("{CUT}{} ", self.cuts).bytes());
            } else if self.tail.len() <= TAIL_BYTES_MAX {
                self.tail.push(byte);
            }
        }
        // The line ended without the space that ends a URL, so the bytes in the tail were not part of one. Pass them
        // on.
        if is_last && !self.has_ended {
            self.has_ended = true;
            passes.append(&mut self.tail);
        }
        passes
    }

    fn drain_pending(&mut self, buffer: &mut ReadBuf<'_>) {
        let count = self.pending.len().min(buffer.remaining());
        buffer.put_slice(&self.pending[..count]);
        self.pending.drain(..count);
    }
}

fn is_bare(byte: u8) -> bool {
    matches!(byte, b'"' | b'<' | b'>' | 0x80..)
}

fn escape(byte: u8, escaped: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    match is_bare(byte) {
        true => escaped.extend([b'%', DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]]),
        false => escaped.push(byte),
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Escaping<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<Result<()>> {
        loop {
            if !self.pending.is_empty() {
                self.drain_pending(buffer);
                return Poll::Ready(Ok(()));
            }
            let from = buffer.filled().len();
            if Pin::new(&mut self.stream).poll_read(context, buffer)?.is_pending() {
                return match self.is_overdue(context) {
                    true => Poll::Ready(Err(ErrorKind::TimedOut.into())),
                    false => Poll::Pending,
                };
            }
            self.preface_missing = self.preface_missing.saturating_sub(buffer.filled().len() - from);
            let is_end = buffer.filled().len() == from;
            self.rewrite_new_bytes(buffer, from);
            // If all new bytes belong to the cut-off end of a long URL, read again: returning no bytes would signal end
            // of stream.
            if is_end || buffer.filled().len() > from {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Escaping<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    /// Returns what the server reads when `sent` is written in pieces of `pieces[0]` bytes and read in pieces of
    /// `pieces[1]`, which must not be smaller.
    async fn arrived(sent: &[&str], pieces: [usize; 2]) -> String {
        let (mut client, server) = duplex(4096);
        let mut server = Escaping::new(server, Duration::from_secs(10));
        let mut all = Vec::new();
        for piece in sent.iter().flat_map(|text| text.as_bytes().chunks(pieces[0])) {
            client.write_all(piece).await.unwrap();
            let mut read = vec![0; pieces[1]];
            loop {
                let count = server.read(&mut read).await.unwrap();
                all.extend_from_slice(&read[..count]);
                if server.pending.is_empty() {
                    break;
                }
            }
        }
        String::from_utf8(all).unwrap()
    }

    #[test]
    fn repeated_slashes_in_a_path_are_collapsed() {
        for (given, expected) in [
            ("//api/v1/query?query=a//b", Some("/api/v1/query?query=a//b")),
            ("/api///v1//", Some("/api/v1/")),
            ("http://host:1//a", Some("http://host:1/a")),
            ("/api/v1/query?x=//", None),
        ] {
            let found = without_empty_parts(&given.parse().unwrap());
            assert_eq!(found.map(|uri| uri.to_string()).as_deref(), expected);
        }
    }

    #[tokio::test]
    async fn only_the_request_line_is_escaped() {
        let tail = "host: \"x\"\r\ncontent-length: 20\r\n\r\nbody=\"<>\"\nGET /\"<>\"\n";
        let raw = format!("POST /q?query=up{{a=\"ü\"}}>0&b=<1 HTTP/1.1\r\n{tail}");
        let escaped = format!("POST /q?query=up{{a=%22%C3%BC%22}}%3E0&b=%3C1 HTTP/1.1\r\n{tail}");
        for pieces in [[1000, 1000], [1, 2], [7, 1000], [5, 6]] {
            assert_eq!(arrived(&[&raw], pieces).await, escaped);
        }
    }

    #[tokio::test]
    async fn tail_of_a_long_url_is_cut_and_restored() {
        // Try URL lengths around the limit, with various read sizes.
        for len in (LINE_BYTES - 30..LINE_BYTES + 5).chain([300_000]) {
            let is_cut = len + 6 >= LINE_BYTES;
            let (mut client, server) = duplex(4096 - len % 5);
            let mut server = Escaping::new(server, Duration::from_secs(10));
            let tails = server.tails();
            let long = "a".repeat(len - 10);
            let behind = " HTTP/1.1\r\nhost: x\r\n\r\n";
            let request = format!("GET /q?x={long}\"&y=1{behind}");
            let write = async {
                client.write_all(request.as_bytes()).await.unwrap();
                drop(client);
            };
            let mut arrived = String::new();
            let (_, read) = tokio::join!(write, server.read_to_string(&mut arrived));
            read.unwrap();
            let address = arrived.strip_prefix("GET ").and_then(|line| line.strip_suffix(behind));
            let uri: Uri = address.unwrap().parse().unwrap();
            let whole = tails.query_of(&uri);
            assert_eq!(whole.is_some(), is_cut, "{len}");
            let query = whole.as_deref().or(uri.query()).unwrap();
            assert!(query == format!("x={long}%22&y=1"), "{len}");
            assert_eq!(tails.query_of(&uri), None, "it is given once");
        }
    }

    #[tokio::test]
    async fn later_requests_on_a_connection_are_escaped_only_while_the_framing_is_unambiguous() {
        let bare = "GET /q?query=\"a\" HTTP/1.1\r\nhost: x\r\n\r\n";
        let escaped = "GET /q?query=%22a%22 HTTP/1.1\r\nhost: x\r\n\r\n";
        let plain = "GET / HTTP/1.1\r\nContent-Length: 0\r\n\r\n";
        let at_once = [1000, 1000];
        assert_eq!(
            arrived(&[bare, plain, bare], at_once).await,
            [escaped, plain, escaped].concat()
        );
        // After these inputs nothing may be escaped, because the bytes that look like a request may be a body or HTTP/2
        // data.
        for before in [
            "GET / HTTP/1.1\r\nContent-Length: 99\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length: 0\r\nContent-Length: 9\r\n\r\n",
            "GET / HTTP/1.1\r\nContent-Length : 0\r\n\r\n",
            "GET / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n",
            "POST / HTTP/1.1\r\ncontent-length: 5\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
            "GET / HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\ncontent-length: 99\r\n\r\n",
            "PRI * HTTP/2.0\r\n\r\n",
        ] {
            assert_eq!(arrived(&[before, bare], at_once).await, [before, bare].concat());
        }
    }

    #[tokio::test]
    async fn requests_after_a_body_are_escaped_however_the_stream_is_split() {
        let bare = "GET /q?query=\"a\" HTTP/1.1\r\nhost: x\r\n\r\n";
        let (escaped, len) = (bare.replace('"', "%22"), bare.len());
        let chunked = format!("POST / HTTP/1.1\r\nTransfer-Encoding: Chunked\r\n\r\n{len:x}\r\n{bare}\r\n");
        let posts = [
            "POST / HTTP/1.1\r\n\r\n".to_owned(),
            format!(
                "POST / HTTP/1.1\r\nContent-Length: {len}\r\ncookie: {}\r\n\r\n{bare}",
                "\"".repeat(200)
            ),
            format!("POST / HTTP/1.1\ncontent-length:{len}\n\n{bare}\r\n"),
            format!("{chunked}0\r\n\r\n"),
            format!("{chunked}{len:X};a=\"b\"\r\n{bare}\r\n0\r\ntrailer: \"c\"\r\n\r\n"),
            String::new(),
        ];
        let sent = posts.join(bare);
        for size in 1..=sent.len() {
            assert_eq!(arrived(&[&sent], [size, size]).await, posts.join(&escaped), "{size}");
        }
    }

    #[tokio::test]
    async fn pipelined_long_queries_after_a_post_arrive_whole() {
        let query = |number| format!("x={}&n={number}", "a".repeat(70_000));
        let post = "POST / HTTP/1.1\r\ncontent-length: 2\r\n\r\n1\n";
        let sent = [0, 1, 2, 3]
            .map(|number| format!("{post}GET /q?{} HTTP/1.1\r\n\r\n", query(number)))
            .concat();
        let mut server = Escaping::new(sent.as_bytes(), Duration::from_secs(10));
        let mut arrived = String::new();
        server.read_to_string(&mut arrived).await.unwrap();
        let targets = arrived.split(' ').filter(|word| word.starts_with("/q"));
        let queries = targets.map(|target| server.tails.query_of(&target.parse().unwrap()).unwrap());
        assert!(queries.eq((0..4).map(query)));
    }
}
