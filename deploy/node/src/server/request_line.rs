//! Repairs sloppy request targets before the HTTP library sees them, as far as Prometheus accepts them.
//!
//! `curl -g 'http://…/api/v1/series?match[]=up{job="x"}'` is how people ask, and Prometheus answers. The HTTP library refuses quotes and
//! angle brackets before anybody sees them, so they are escaped on the way to it. And clients that were given `http://…:10902/` ask for
//! `//api/v1/query`: Prometheus sends them to the right path, which not all follow, so here they are there already. Dashboards name
//! thousands of pods in one address; the library takes 65,534 bytes, so what comes behind goes around it.
//!
//! And a connection on which nothing is said at all ends: the library looks at the clock only when it knows which HTTP is spoken.

mod framing;

use axum::http::{Uri, uri::PathAndQuery};
use framing::Framing;
use parking_lot::Mutex;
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

/// The same address without empty parts of its path; `None` if it has none.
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

/// So many bytes of a first line are left to the library; the rest of a longer address is not.
const LINE_BYTES: usize = 60_000;

/// A longer rest is discarded, and [`check_length`] rejects the request.
const REST_BYTES_MAX: usize = 1 << 20;

/// Rests that may wait for their requests, and their total size. Both exceed what the library reads ahead of a client
/// that pipelines.
const RESTS_MAX: usize = 16;
const RESTS_BYTES_MAX: usize = 2 * REST_BYTES_MAX;

/// After so many bytes it is known which HTTP is spoken: they are the first ones of HTTP/2.
const PREFACE_BYTES: usize = 24;

/// Stands where an address was cut, with a number behind it: no text has this character.
const CUT: &str = "%00cut";

/// Replaces a rest that exceeds [`REST_BYTES_MAX`]. It ends up in the query even if the cut is in the path.
const TOO_LONG: &str = "?%00long";

/// Fails for a request whose URL exceeded the limit.
pub(crate) fn check_length(uri: &Uri) -> std::result::Result<(), String> {
    match uri
        .path_and_query()
        .is_some_and(|target| target.as_str().ends_with(TOO_LONG))
    {
        true => Err(format!(
            "request line exceeds the limit of {} bytes",
            LINE_BYTES + REST_BYTES_MAX
        )),
        false => Ok(()),
    }
}

/// What was cut off long addresses of a connection.
#[derive(Clone, Default)]
pub(crate) struct Rests(Arc<Mutex<VecDeque<Rest>>>);

struct Rest {
    /// What stands in the address in its place.
    number: u64,
    bytes: Vec<u8>,
}

impl Rests {
    /// The whole query of an address that was cut.
    pub(crate) fn query_of(&self, uri: &Uri) -> Option<String> {
        let query = uri.query().filter(|query| query.len() > LINE_BYTES / 2)?;
        let (begin, number) = query.rsplit_once(CUT)?;
        let number: u64 = number.parse().ok()?;
        let mut rests = self.0.lock();
        let place = rests.iter().position(|rest| rest.number == number)?;
        // Requests are handled in their order, so those before it belong to none.
        let rest = rests.drain(..=place).next_back()?;
        Some([begin, std::str::from_utf8(&rest.bytes).ok()?].concat())
    }

    fn add(&self, rest: Rest) {
        let mut rests = self.0.lock();
        rests.push_back(rest);
        while rests.len() > RESTS_MAX || rests.iter().map(|rest| rest.bytes.len()).sum::<usize>() > RESTS_BYTES_MAX {
            rests.pop_front();
        }
    }
}

/// A connection that escapes what stands bare in the first line of a request.
pub(crate) struct Escaping<S> {
    stream: S,
    framing: Framing,
    /// What was escaped and did not fit where it was read to.
    left: Vec<u8>,
    /// Bytes of the first line that were handed on.
    passed: usize,
    /// What was taken out of it, as long as its address goes on.
    rest: Vec<u8>,
    /// Whether its address has ended.
    has_ended: bool,
    rests: Rests,
    /// Addresses that were cut.
    cuts: u64,
    /// Bytes that have yet to come until it is known what is spoken.
    unheard: usize,
    /// When the connection ends if nothing was said.
    patience: Option<Pin<Box<Sleep>>>,
}

impl<S> Escaping<S> {
    /// Ends after `patience` when the other side says nothing.
    pub(crate) fn new(stream: S, patience: Duration) -> Self {
        Self {
            unheard: PREFACE_BYTES,
            patience: Some(Box::pin(sleep(patience))),
            stream,
            framing: Framing::default(),
            left: Vec::new(),
            passed: 0,
            rest: Vec::new(),
            has_ended: false,
            rests: Rests::default(),
            cuts: 0,
        }
    }

    /// Where the rests of long addresses will be.
    pub(crate) fn rests(&self) -> Rests {
        self.rests.clone()
    }

    /// Looks at the bytes that were read behind `from`.
    fn look(&mut self, buffer: &mut ReadBuf<'_>, from: usize) {
        let fresh = &buffer.filled()[from..];
        // `fresh[..copied]` is in `self.left`, rewritten. Nothing is copied unless a request line changes.
        let (mut position, mut copied) = (0, 0);
        while position < fresh.len() {
            let (start, is_request_line) = (position, self.framing.in_request_line());
            position += self.framing.advance(&fresh[start..]);
            if is_request_line && let Some(line) = self.rewrite(&fresh[start..position]) {
                self.left.extend_from_slice(&fresh[copied..start]);
                self.left.extend(line);
                copied = position;
            }
        }
        if copied > 0 {
            self.left.extend_from_slice(&fresh[copied..]);
            buffer.set_filled(from);
            self.give(buffer);
        }
    }

    /// Escapes and shortens the next part of a request line; `None` if it needs neither.
    fn rewrite(&mut self, part: &[u8]) -> Option<Vec<u8>> {
        let is_last = part.ends_with(b"\n");
        let is_long = self.passed + part.len() > LINE_BYTES || !self.rest.is_empty();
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

    /// Takes out of a part of the first line, maybe its last one, what its address has too much.
    fn shorten(&mut self, line: Vec<u8>, is_last: bool) -> Vec<u8> {
        if self.passed + line.len() <= LINE_BYTES && self.rest.is_empty() {
            self.passed += line.len();
            return line;
        }
        let mut passes = Vec::new();
        for byte in line {
            if self.passed < LINE_BYTES || self.has_ended {
                self.passed += 1;
                passes.push(byte);
            } else if byte == b' ' && self.rest.len() > REST_BYTES_MAX {
                (self.has_ended, self.rest) = (true, Vec::new());
                passes.extend(format!("{TOO_LONG} ").bytes());
            } else if byte == b' ' {
                self.has_ended = true;
                self.cuts += 1;
                let (number, bytes) = (self.cuts, std::mem::take(&mut self.rest));
                self.rests.add(Rest { number, bytes });
                passes.extend(format!("{CUT}{} ", self.cuts).bytes());
            } else if self.rest.len() <= REST_BYTES_MAX {
                self.rest.push(byte);
            }
        }
        // What stands behind the last space is no address.
        if is_last && !self.has_ended {
            self.has_ended = true;
            passes.append(&mut self.rest);
        }
        passes
    }

    fn give(&mut self, buffer: &mut ReadBuf<'_>) {
        let count = self.left.len().min(buffer.remaining());
        buffer.put_slice(&self.left[..count]);
        self.left.drain(..count);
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
            if !self.left.is_empty() {
                self.give(buffer);
                return Poll::Ready(Ok(()));
            }
            let from = buffer.filled().len();
            if Pin::new(&mut self.stream).poll_read(context, buffer)?.is_pending() {
                let patience = self.patience.as_mut();
                return match patience.is_some_and(|patience| patience.as_mut().poll(context).is_ready()) {
                    true => Poll::Ready(Err(ErrorKind::TimedOut.into())),
                    false => Poll::Pending,
                };
            }
            self.unheard = self.unheard.saturating_sub(buffer.filled().len() - from);
            if self.unheard == 0 {
                self.patience = None;
            }
            let is_end = buffer.filled().len() == from;
            self.look(buffer, from);
            // All of it may have been taken out, which is not the end.
            if is_end || buffer.filled().len() > from {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Escaping<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        self.patience = None;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        self.patience = None;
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

    /// What arrives of `sent`, which is written in pieces of so many bytes and read in others that are no smaller.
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
                if server.left.is_empty() {
                    break;
                }
            }
        }
        String::from_utf8(all).unwrap()
    }

    #[test]
    fn empty_parts_of_a_path_are_left_out() {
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
    async fn the_first_line_is_escaped_and_nothing_else() {
        let rest = "host: \"x\"\r\ncontent-length: 20\r\n\r\nbody=\"<>\"\nGET /\"<>\"\n";
        let asked = format!("POST /q?query=up{{a=\"ü\"}}>0&b=<1 HTTP/1.1\r\n{rest}");
        let escaped = format!("POST /q?query=up{{a=%22%C3%BC%22}}%3E0&b=%3C1 HTTP/1.1\r\n{rest}");
        for pieces in [[1000, 1000], [1, 2], [7, 1000], [5, 6]] {
            assert_eq!(arrived(&[&asked], pieces).await, escaped);
        }
    }

    #[tokio::test]
    async fn what_is_too_much_of_an_address_goes_another_way() {
        // Addresses that end shortly before or behind the limit, and what follows them there, in pieces of all sorts.
        for len in (LINE_BYTES - 30..LINE_BYTES + 5).chain([300_000]) {
            let is_cut = len + 6 >= LINE_BYTES;
            let (mut client, server) = duplex(4096 - len % 5);
            let mut server = Escaping::new(server, Duration::from_secs(10));
            let rests = server.rests();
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
            let whole = rests.query_of(&uri);
            assert_eq!(whole.is_some(), is_cut, "{len}");
            let query = whole.as_deref().or(uri.query()).unwrap();
            assert!(query == format!("x={long}%22&y=1"), "{len}");
            assert_eq!(rests.query_of(&uri), None, "it is given once");
        }
    }

    #[tokio::test]
    async fn later_requests_are_escaped_where_they_surely_begin() {
        let bare = "GET /q?query=\"a\" HTTP/1.1\r\nhost: x\r\n\r\n";
        let escaped = "GET /q?query=%22a%22 HTTP/1.1\r\nhost: x\r\n\r\n";
        let plain = "GET / HTTP/1.1\r\nContent-Length: 0\r\n\r\n";
        let at_once = [1000, 1000];
        assert_eq!(
            arrived(&[bare, plain, bare], at_once).await,
            [escaped, plain, escaped].concat()
        );
        // What looks like a request may be the body of the one before.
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
        let queries = targets.map(|target| server.rests.query_of(&target.parse().unwrap()).unwrap());
        assert!(queries.eq((0..4).map(query)));
    }
}
