//! Follows HTTP/1 message framing to find the request lines of a connection.
//!
//! Treating part of a body as a request line would corrupt the body. So only unambiguous framing is followed: no body,
//! one `Content-Length`, or one `Transfer-Encoding: chunked`. After anything else no more request lines are reported.

/// The maximum number of bytes kept of each line. A framing header or chunk size line that reaches this length counts
/// as ambiguous.
const KEPT_BYTES_MAX: usize = 128;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    RequestLine,
    Headers(Option<BodyLength>),
    /// Remaining bytes of a body.
    Body(u64),
    ChunkSize,
    /// Remaining bytes of a chunk, including its closing CRLF.
    Chunk(u64),
    Trailers,
    /// The remaining headers of a request whose framing is ambiguous.
    LastHeaders,
    /// The stream is HTTP/2 or its framing is ambiguous, so no more request lines are reported.
    Opaque,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyLength {
    Fixed(u64),
    Chunked,
}

/// The position in a stream of requests.
#[derive(Debug, Default)]
pub(super) struct Framing {
    state: State,
    /// The first bytes of the current line.
    line: Vec<u8>,
    /// The number of request lines so far.
    requests: u64,
}

impl Framing {
    /// Whether the next byte belongs to a request line.
    pub(super) fn in_request_line(&self) -> bool {
        self.state == State::RequestLine
    }

    /// Whether the stream is HTTP/2, or its framing is no longer followed.
    pub(super) fn is_opaque(&self) -> bool {
        self.state == State::Opaque
    }

    /// Returns the number, from 1, of the request whose headers have begun but not ended. The first request counts as
    /// begun as soon as the connection opens.
    pub(super) fn unfinished_headers(&self) -> Option<u64> {
        match self.state {
            State::RequestLine if self.requests == 0 || !self.line.is_empty() => Some(self.requests + 1),
            State::Headers(_) | State::LastHeaders => Some(self.requests),
            _ => None,
        }
    }

    /// Consumes `bytes` up to the end of the current line, chunk or body. Returns the number of bytes consumed.
    pub(super) fn advance(&mut self, bytes: &[u8]) -> usize {
        let (remaining, next) = match &mut self.state {
            State::Opaque => return bytes.len(),
            State::Body(remaining) => (remaining, State::RequestLine),
            State::Chunk(remaining) => (remaining, State::ChunkSize),
            _ => return self.advance_line(bytes),
        };
        let count = (*remaining).min(bytes.len() as u64);
        *remaining -= count;
        if *remaining == 0 {
            self.state = next;
        }
        count as usize
    }

    fn advance_line(&mut self, bytes: &[u8]) -> usize {
        let end = memchr::memchr(b'\n', bytes);
        let kept = end.unwrap_or(bytes.len()).min(KEPT_BYTES_MAX - self.line.len());
        self.line.extend_from_slice(&bytes[..kept]);
        let Some(end) = end else { return bytes.len() };
        let next = self.after_line().unwrap_or(match self.state {
            State::Headers(_) => State::LastHeaders,
            _ => State::Opaque,
        });
        self.requests += u64::from(self.state == State::RequestLine && next != State::RequestLine);
        self.state = next;
        self.line.clear();
        end + 1
    }

    /// Returns the parser state that follows a complete line; `None` if the line makes the framing ambiguous.
    fn after_line(&self) -> Option<State> {
        let before_crlf = self.line.strip_suffix(b"\r");
        let line = before_crlf.unwrap_or(&self.line);
        let is_whole = self.line.len() < KEPT_BYTES_MAX;
        Some(match self.state {
            State::RequestLine if line.is_empty() => State::RequestLine,
            State::RequestLine if line.starts_with(b"PRI ") => State::Opaque,
            State::RequestLine => State::Headers(None),
            State::Headers(length) if line.is_empty() => match length {
                None | Some(BodyLength::Fixed(0)) => State::RequestLine,
                Some(BodyLength::Fixed(length)) => State::Body(length),
                Some(BodyLength::Chunked) => State::ChunkSize,
            },
            State::Headers(known) => {
                let length = if let Some(rest) = after_name(line, b"content-length") {
                    BodyLength::Fixed(number(rest.strip_prefix(b":")?, 10)?)
                } else if let Some(rest) = after_name(line, b"transfer-encoding") {
                    let coding = rest.strip_prefix(b":")?.trim_ascii();
                    coding.eq_ignore_ascii_case(b"chunked").then_some(BodyLength::Chunked)?
                } else {
                    return Some(self.state);
                };
                (is_whole && known.is_none()).then_some(State::Headers(Some(length)))?
            }
            State::LastHeaders if !line.is_empty() => State::LastHeaders,
            State::ChunkSize if is_whole => match number(before_crlf?.split(|&byte| byte == b';').next()?, 16)? {
                0 => State::Trailers,
                size => State::Chunk(size.checked_add(2)?),
            },
            State::Trailers if is_whole => match before_crlf? {
                [] => State::RequestLine,
                _ => State::Trailers,
            },
            _ => return None,
        })
    }
}

fn after_name<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, rest) = line.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then_some(rest)
}

fn number(digits: &[u8], radix: u32) -> Option<u64> {
    let digits = std::str::from_utf8(digits.trim_ascii()).ok()?;
    u64::from_str_radix(digits, radix)
        .ok()
        .filter(|_| !digits.starts_with('+'))
}
