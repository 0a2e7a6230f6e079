//! A minimal receiver that does only the work required before acknowledging samples: a lower bound on ingestion cost.
//!
//! It accepts remote write 1.0, decompresses it, looks up series by their label bytes, appends each sample to a
//! Prometheus XOR chunk, and fsyncs a log before responding. It has no reads, limits, tenants, out-of-order handling or
//! replay. Each connection has its own series, so there are no locks.
//!
//! A server's cost relative to this floor is more comparable across processors than absolute CPU time.

mod log;
mod series;

use self::{log::Log, series::Table};
use anyhow::Context;
use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    thread,
};

/// Size limits for the request header, and for the body before and after decompression.
const HEAD_BYTES_MAX: usize = 16 << 10;
const BODY_BYTES_MAX: usize = 32 << 20;

/// Serves connections until the process exits. Each connection gets its own log in `dir`.
pub fn serve(address: SocketAddr, dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
    let listener = TcpListener::bind(address).with_context(|| format!("listen on {address}"))?;
    for (number, stream) in listener.incoming().enumerate() {
        let (stream, path) = (stream?, dir.join(format!("{number}.log")));
        thread::spawn(move || {
            if let Err(error) = Connection::new(stream).serve(&path) {
                eprintln!("connection {number}: {error}");
            }
        });
    }
    Ok(())
}

/// A connection and its read buffer.
struct Connection {
    stream: TcpStream,
    /// The current request, possibly followed by the start of the next.
    input: Vec<u8>,
}

/// A parsed request, with the offsets of its body in the read buffer.
struct Request {
    is_write: bool,
    body: usize,
    end: usize,
}

impl Connection {
    fn new(stream: TcpStream) -> Self {
        let input = Vec::new();
        Self { stream, input }
    }

    fn serve(mut self, log: &Path) -> io::Result<()> {
        self.stream.set_nodelay(true)?;
        let mut sender = Sender::new(log.to_owned());
        while let Some(request) = self.next_request()? {
            let response: &[u8] = match request.is_write {
                false => b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
                true => match sender.take(&self.input[request.body..request.end])? {
                    Some(()) => b"HTTP/1.1 204 No Content\r\n\r\n",
                    None => b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n",
                },
            };
            self.stream.write_all(response)?;
            self.input.drain(..request.end);
        }
        Ok(())
    }

    /// Reads a complete request. Returns `None` if the client closed the connection.
    fn next_request(&mut self) -> io::Result<Option<Request>> {
        let body = loop {
            if let Some(end) = self.input.windows(4).position(|four| four == b"\r\n\r\n") {
                break end + 4;
            }
            if self.input.len() > HEAD_BYTES_MAX {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the request header is too long",
                ));
            }
            let len = self.input.len();
            self.input.resize(len + HEAD_BYTES_MAX, 0);
            let read = self.stream.read(&mut self.input[len..])?;
            self.input.truncate(len + read);
            if read == 0 {
                return Ok(None);
            }
        };
        let head = String::from_utf8_lossy(&self.input[..body]).to_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
        let length = length.map_or(Some(0), |length| length.trim().parse().ok());
        let Some(length) = length.filter(|length| *length <= BODY_BYTES_MAX) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a body is too long"));
        };
        let end = body + length;
        let missing = end.saturating_sub(self.input.len());
        if (&self.stream).take(missing as u64).read_to_end(&mut self.input)? < missing {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let is_write = head.starts_with("post ");
        Ok(Some(Request { is_write, body, end }))
    }
}

/// The ingestion state of one connection.
struct Sender {
    decoder: snap::raw::Decoder,
    message: Vec<u8>,
    table: Table,
    path: PathBuf,
    /// The connection's write-ahead log, created on the first write.
    log: Option<Log>,
}

impl Sender {
    fn new(path: PathBuf) -> Self {
        Self {
            decoder: snap::raw::Decoder::new(),
            message: Vec::new(),
            table: Table::default(),
            path,
            log: None,
        }
    }

    /// Stores a request's samples. Returns `None` if the body is not valid remote write 1.0.
    fn take(&mut self, body: &[u8]) -> io::Result<Option<()>> {
        let len = snap::raw::decompress_len(body)
            .ok()
            .filter(|len| *len <= BODY_BYTES_MAX);
        let Some(len) = len else { return Ok(None) };
        if self.message.len() < len {
            self.message.resize(len, 0);
        }
        let message = &mut self.message[..len];
        if self.decoder.decompress(body, message).is_err() {
            return Ok(None);
        }
        let log = match &mut self.log {
            Some(log) => log,
            none => none.insert(Log::create(&self.path)?),
        };
        let stored = self.table.take(message, log);
        log.sync()?;
        Ok(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        driver::write::{Plan, Writing},
        harness::http::Url,
        workload::fleet::{Fleet, Shape},
    };
    use std::sync::atomic::AtomicBool;

    #[test]
    fn minimal_receiver_acknowledges_and_logs_all_samples() {
        let dir = tempfile::tempdir().unwrap();
        let port = crate::harness::process::free_port().unwrap();
        let (address, logs) = (SocketAddr::from(([127, 0, 0, 1], port)), dir.path().join("logs"));
        thread::spawn(move || serve(address, &logs));
        while TcpStream::connect(address).is_err() {
            thread::yield_now();
        }
        let url = Url::parse(&format!("http://{address}/api/v1/write")).unwrap();
        let plan = Plan {
            scrapes: 7,
            ..Plan::new(url, 1_700_000_000_000)
        };
        let fleet = Fleet::new(Shape::plain(3_000, plan.step)).unwrap();
        let stop = AtomicBool::new(false);
        let outcome = Writing::new(&plan, &fleet, &(), &stop, &|_| ()).unwrap().go();
        assert_eq!((outcome.samples, outcome.refused, outcome.unknown), (21_000, 0, 0));
        let logs = std::fs::read_dir(dir.path().join("logs")).unwrap();
        let logged = logs.map(|log| log::tests::read(&std::fs::read(log.unwrap().path()).unwrap()).len());
        assert_eq!(logged.sum::<usize>(), 21_000);
    }
}
