//! Sends individual write requests, for tests that inspect the response.

use crate::{
    harness::http::{Client, Response, Url},
    workload::wire::{AnySeries, Protocol, encode_v1},
};
use std::{io, time::Duration};

/// A remote write client that sends one arbitrary request at a time.
pub struct Probe {
    client: Client,
    path: String,
}

impl Probe {
    /// A connection to the endpoint `url`.
    pub fn new(url: &Url) -> Self {
        Self {
            client: Client::new(url, &[], Duration::from_secs(10)),
            path: url.path.clone(),
        }
    }

    /// Pushes series in a valid remote write 1.0 request.
    pub fn push(&mut self, series: &[AnySeries]) -> io::Result<Response> {
        self.push_message(Protocol::V1, &encode_v1(series))
    }

    /// Pushes one sample of the series `name{probe="…"}`.
    pub fn push_one(&mut self, name: &str, timestamp: i64, value: f64) -> io::Result<Response> {
        self.push(&[AnySeries::new(
            &[("__name__", name), ("probe", "loadtest")],
            &[(timestamp, value)],
        )])
    }

    /// Compresses a message and sends it with the protocol's headers.
    pub fn push_message(&mut self, protocol: Protocol, message: &[u8]) -> io::Result<Response> {
        self.send(protocol.headers(), &compress(message))
    }

    /// Sends a raw body. `headers` are complete lines, each ending in CRLF.
    pub fn send(&mut self, headers: &str, body: &[u8]) -> io::Result<Response> {
        self.client.post(&self.path, headers, body)
    }
}

/// Compresses a message in snappy's block format.
pub fn compress(message: &[u8]) -> Vec<u8> {
    snap::raw::Encoder::new()
        .compress_vec(message)
        .expect("messages are shorter than 4 GiB")
}
