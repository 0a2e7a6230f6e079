//! A small blocking HTTP/1.1 client with one keep-alive connection and no TLS.
//!
//! It exists because the generator shares its CPUs with the server under test: a 20 kB POST over loopback takes 16 µs
//! of CPU, against 51 µs with `ureq` 3.6 (medians of three runs of 10,000 requests).

use anyhow::{Context, bail, ensure};
use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpStream, ToSocketAddrs},
    time::Duration,
};

/// Maximum size of a response body. Larger queries must be split.
const BODY_BYTES_MAX: usize = 1 << 30;

/// Maximum combined size of the status line and headers.
const HEAD_BYTES_MAX: u64 = 256 << 10;

/// A parsed `http://` URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Url {
    /// `host:port`, as a socket address and as the `Host` header.
    pub authority: String,
    /// Path and query, at least `/`.
    pub path: String,
}

impl Url {
    /// Parses `http://host[:port][/path]`.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let Some(rest) = text.strip_prefix("http://") else {
            bail!("{text:?} does not begin with http:// (this client speaks no TLS)");
        };
        let (host, path) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
        ensure!(!host.is_empty(), "{text:?} names no host");
        ensure!(
            !host.contains('@'),
            "{text:?}: give credentials by --header \"Authorization: …\""
        );
        let has_port = host
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let authority = if has_port {
            host.to_owned()
        } else {
            format!("{host}:80")
        };
        Ok(Self {
            authority,
            path: path.to_owned(),
        })
    }

    /// Returns this URL with `path` appended.
    pub fn join(&self, path: &str) -> Self {
        Self {
            authority: self.authority.clone(),
            path: format!("{}{path}", self.path.trim_end_matches('/')),
        }
    }
}

/// An HTTP response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// Header names in lower case, and values.
    pub headers: Vec<(String, String)>,
    /// The body, without transfer encoding.
    pub body: Vec<u8>,
}

impl Response {
    /// The value of a header, by its lower-case name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(n, _)| n == name)
            .map(|(_, value)| value.as_str())
    }

    /// Returns the body as text, with invalid UTF-8 replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// A connection to one server. It connects lazily and reconnects after an error.
pub struct Client {
    authority: String,
    /// Header lines sent with every request.
    headers: String,
    timeout: Duration,
    stream: Option<BufReader<TcpStream>>,
    request: Vec<u8>,
}

impl Client {
    /// Creates a client that sends `headers` with every request. `timeout` applies to connecting and to each read or
    /// write.
    pub fn new(url: &Url, headers: &[(String, String)], timeout: Duration) -> Self {
        let mut lines = format!(
            "Host: {}\r\nUser-Agent: narthex-loadtest/{}\r\n",
            url.authority,
            crate::VERSION
        );
        for (name, value) in headers {
            lines.push_str(&format!("{name}: {value}\r\n"));
        }
        Self {
            authority: url.authority.clone(),
            headers: lines,
            timeout,
            stream: None,
            request: Vec::new(),
        }
    }

    /// Fetches a path.
    pub fn get(&mut self, path: &str) -> io::Result<Response> {
        self.send("GET", path, "", b"")
    }

    /// Posts a body. `headers` are complete lines, each ending in CRLF.
    pub fn post(&mut self, path: &str, headers: &str, body: &[u8]) -> io::Result<Response> {
        self.send("POST", path, headers, body)
    }

    /// Sends a request and reads the response. After an error, the server may or may not have processed the request.
    ///
    /// A server may close an idle connection just as a request is sent. If a reused connection closes before the first
    /// response byte, the request is therefore retried once on a new connection. All requests must be idempotent.
    pub fn send(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) -> io::Result<Response> {
        self.request.clear();
        let common = &self.headers;
        write!(
            self.request,
            "{method} {path} HTTP/1.1\r\n{common}{headers}Content-Length: {}\r\n\r\n",
            body.len()
        )?;
        self.request.extend_from_slice(body);
        // An error leaves the connection in an unknown state, so keep it only after a complete response.
        let mut stream = match self.stream.take() {
            None => self.begin(self.connect()?)?,
            Some(used) => match self.begin(used) {
                Err(error) if is_closed(&error) => self.begin(self.connect()?)?,
                begun => begun?,
            },
        };
        let (response, keep) = read_response(&mut stream, method == "HEAD")?;
        if keep {
            self.stream = Some(stream);
        }
        Ok(response)
    }

    /// Sends the buffered request and waits for the first bytes of the response.
    fn begin(&self, mut stream: BufReader<TcpStream>) -> io::Result<BufReader<TcpStream>> {
        stream.get_mut().write_all(&self.request)?;
        if stream.fill_buf()?.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(stream)
    }

    fn connect(&self) -> io::Result<BufReader<TcpStream>> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
        for address in self.authority.to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, self.timeout) {
                Ok(stream) => {
                    stream.set_nodelay(true)?;
                    stream.set_read_timeout(Some(self.timeout))?;
                    stream.set_write_timeout(Some(self.timeout))?;
                    return Ok(BufReader::with_capacity(16 << 10, stream));
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }
}

/// Returns whether the error means that the peer closed the connection, rather than a timeout.
fn is_closed(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    [BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof].contains(&error.kind())
}

/// Reads one response. Also returns whether the connection can be reused.
fn read_response(stream: &mut impl BufRead, bodyless: bool) -> io::Result<(Response, bool)> {
    let mut head = stream.take(HEAD_BYTES_MAX);
    let status_line = read_line(&mut head)?;
    let mut words = status_line.split(' ');
    let version = words.next().unwrap_or_default();
    let status = words.next().and_then(|code| code.parse::<u16>().ok());
    let (true, Some(status)) = (version.starts_with("HTTP/1."), status) else {
        return Err(invalid(format!("not an HTTP/1 status line: {status_line:?}")));
    };
    let mut headers = Vec::new();
    loop {
        let line = read_line(&mut head)?;
        if line.is_empty() {
            break;
        }
        let Some((name, value)) = line.split_once(':') else {
            return Err(invalid(format!("not a header: {line:?}")));
        };
        headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
    }
    let mut response = Response {
        status,
        headers,
        body: Vec::new(),
    };
    if status < 200 {
        return Err(invalid(format!("unexpected interim response {status}")));
    }
    let mut keep = version == "HTTP/1.1" && response.header("connection").is_none_or(|value| value != "close");
    if bodyless || status == 204 || status == 304 {
        return Ok((response, keep));
    }
    if response
        .header("transfer-encoding")
        .is_some_and(|value| value.eq_ignore_ascii_case("chunked"))
    {
        response.body = read_chunks(stream)?;
    } else if let Some(length) = response.header("content-length") {
        let length = length
            .parse()
            .map_err(|_| invalid(format!("content-length {length:?}")))?;
        read_exactly(stream, length, &mut response.body)?;
    } else {
        keep = false;
        stream.take(BODY_BYTES_MAX as u64).read_to_end(&mut response.body)?;
    }
    Ok((response, keep))
}

fn read_chunks(stream: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let line = read_line(&mut stream.take(HEAD_BYTES_MAX))?;
        let digits = line.split(';').next().unwrap_or_default().trim();
        let length = usize::from_str_radix(digits, 16).map_err(|_| invalid(format!("chunk length {line:?}")))?;
        if length == 0 {
            // Trailers, up to the empty line.
            while !read_line(&mut stream.take(HEAD_BYTES_MAX))?.is_empty() {}
            return Ok(body);
        }
        read_exactly(stream, length, &mut body)?;
        read_line(&mut stream.take(HEAD_BYTES_MAX))?;
    }
}

/// Appends `length` bytes to `body` without preallocating, since the length is untrusted.
fn read_exactly(stream: &mut impl BufRead, length: usize, body: &mut Vec<u8>) -> io::Result<()> {
    if length > BODY_BYTES_MAX - body.len() {
        return Err(invalid(format!("the response exceeds {BODY_BYTES_MAX} bytes")));
    }
    let got = stream.take(length as u64).read_to_end(body)?;
    if got < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

fn read_line(stream: &mut impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    stream.read_until(b'\n', &mut line)?;
    if line.pop() != Some(b'\n') {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if line.last() == Some(&b'\r') {
        line.pop();
    }
    String::from_utf8(line).map_err(|_| invalid("a header that is not UTF-8".to_owned()))
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Encodes pairs as `application/x-www-form-urlencoded`, for query parameters.
pub fn form(pairs: &[(&str, &str)]) -> String {
    let encode = |text: &str| -> String {
        text.bytes()
            .map(|byte| match byte {
                b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => (byte as char).to_string(),
                _ => format!("%{byte:02X}"),
            })
            .collect()
    };
    let fields: Vec<String> = pairs
        .iter()
        .map(|(name, value)| format!("{}={}", encode(name), encode(value)))
        .collect();
    fields.join("&")
}

/// Parses a `NAME: VALUE` argument.
pub fn parse_header(text: &str) -> anyhow::Result<(String, String)> {
    let (name, value) = text
        .split_once(':')
        .with_context(|| format!("header {text:?} has no colon"))?;
    ensure!(!text.contains(['\r', '\n']), "header {text:?} contains a line break");
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> io::Result<(Response, bool)> {
        read_response(&mut text.as_bytes(), false)
    }

    #[test]
    fn http_urls_are_split_into_authority_and_path_and_other_urls_are_rejected() {
        let check = |text: &str, authority: &str, path: &str| {
            let url = Url::parse(text).unwrap();
            assert_eq!((url.authority.as_str(), url.path.as_str()), (authority, path), "{text}");
        };
        check("http://localhost:9090", "localhost:9090", "/");
        check("http://localhost/api/v1/write", "localhost:80", "/api/v1/write");
        check("http://[::1]:9/x?y=z", "[::1]:9", "/x?y=z");
        assert_eq!(Url::parse("http://a:1/base/").unwrap().join("/x").path, "/base/x");
        for bad in ["https://localhost", "localhost:9090", "http://", "http://user@host/"] {
            assert!(Url::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sized_chunked_and_empty_responses_are_read() {
        let (response, keep) = read("HTTP/1.1 200 OK\r\nContent-Length: 3\r\nX-A: b\r\n\r\nabcNEXT").unwrap();
        assert_eq!(
            (response.status, response.text().as_str(), response.header("x-a"), keep),
            (200, "abc", Some("b"), true)
        );
        let (response, _) =
            read("HTTP/1.1 400 Bad Request\r\nTransfer-Encoding: chunked\r\n\r\n2;x=y\r\nab\r\n1\r\nc\r\n0\r\n\r\n")
                .unwrap();
        assert_eq!((response.status, response.text().as_str()), (400, "abc"));
        let (response, keep) = read("HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n").unwrap();
        assert_eq!((response.status, response.body.len(), keep), (204, 0, false));
    }

    #[test]
    fn malformed_responses_are_errors() {
        let cases = [
            "",
            "HTTP/1.1 200 OK\r\n",
            "SSH-2.0-x\r\n\r\n",
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 X\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nabc",
            "HTTP/1.1 200 OK\r\nContent-Length: 99999999999999\r\n\r\nabc",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffffffff\r\nx",
        ];
        for case in cases {
            assert!(read(case).is_err(), "{case:?}");
        }
    }

    #[test]
    fn client_reconnects_after_idle_close() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = Url::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        // The server closes each of two connections after one response, without `Connection: close`.
        let server = std::thread::spawn(move || {
            for _ in 0..2 {
                let (mut stream, _) = listener.accept().unwrap();
                let mut request = [0; 1024];
                assert!(stream.read(&mut request).unwrap() > 0);
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
                    .unwrap();
            }
        });
        let mut client = Client::new(&url, &[], Duration::from_secs(5));
        for _ in 0..2 {
            assert_eq!(client.get("/").unwrap().text(), "ok");
            std::thread::sleep(Duration::from_millis(50));
        }
        server.join().unwrap();
        assert!(client.get("/").is_err(), "nobody listens any more");
    }

    #[test]
    fn form_values_are_percent_encoded() {
        assert_eq!(
            form(&[("query", "a{b=\"ü\"}+1"), ("x", "y~")]),
            "query=a%7Bb%3D%22%C3%BC%22%7D%2B1&x=y~"
        );
    }
}
