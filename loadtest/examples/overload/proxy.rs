//! A proxy between a Prometheus and a node that records the response to each write.

use anyhow::Result;
use loadtest::harness::http::{Client, Url};
use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::mpsc::Sender,
    thread,
    time::{Duration, Instant},
};

/// The outcome of one write.
pub(crate) struct Ack {
    pub(crate) duration: Duration,
    /// The response or the error, unless the write succeeded.
    pub(crate) refusal: Option<String>,
}

/// Starts a proxy for `target` that runs until the process ends.
pub(crate) fn start(target: Url, acks: Sender<Ack>) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let (client, acks) = (Client::new(&target, &[], Duration::from_secs(30)), acks.clone());
            thread::spawn(move || forward(stream, client, &acks));
        }
    });
    Ok(address)
}

/// Forwards the writes on one connection and reports each outcome to `acks`. Returns an error once the sender closes
/// the connection.
fn forward(stream: TcpStream, mut client: Client, acks: &Sender<Ack>) -> Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let (mut headers, mut body) = (String::new(), Vec::new());
        for line in stream.by_ref().lines().skip(1) {
            let line = line?;
            match line.split_once(": ") {
                Some(("Content-Length", len)) => body.resize(len.parse()?, 0),
                Some(("Host" | "User-Agent", _)) => {}
                Some(_) => headers += &format!("{line}\r\n"),
                None => break,
            }
        }
        anyhow::ensure!(!body.is_empty(), "the connection has ended");
        stream.read_exact(&mut body)?;
        let began = Instant::now();
        let (status, text) = match client.post("/api/v1/write", &headers, &body) {
            Ok(response) => (response.status, response.text()),
            Err(error) => (502, error.to_string()),
        };
        acks.send(Ack {
            duration: began.elapsed(),
            refusal: (status != 204).then(|| format!("{status} {text}")),
        })?;
        let response = format!("HTTP/1.1 {status} Forwarded\r\nContent-Length: 0\r\n\r\n");
        stream.get_mut().write_all(response.as_bytes())?;
    }
}
