//! Records the requests that Thanos sends to Narthex, and replays them without Thanos.
//!
//! Each request is stored with a summary of the response from which Thanos computed correct results.

use crate::interop::{
    data::Data,
    fleet::{Node, TIMEOUT},
};
use anyhow::Result;
use axum::{
    Router,
    body::{Body, to_bytes},
    extract::Request,
    response::Response,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use http_body_util::BodyExt;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use model::{sample::SampleBuffer, time::TimeRange};
use proto::protobuf::{Reader, wire};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io::Read,
    sync::{Arc, Mutex},
};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/interop/recorded.jsonl");

/// The data set of the recording. Its time is fixed, so that the fixture does not expire.
pub(crate) const RECORDED: Data = Data {
    end: 1_700_000_100_000,
    tenant: None,
};

/// The node that recorded requests go to.
pub(crate) fn target() -> Result<Node> {
    Node::narthex(None)?.start(&["--write.out-of-order-window=36500d"])
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Exchange {
    method: String,
    path: String,
    response: String,
    headers: BTreeMap<String, String>,
    /// The request body, in Base64.
    body: String,
}

impl Exchange {
    fn is_grpc(&self) -> bool {
        self.path.starts_with("/thanos.")
    }

    /// Sends the request and returns the response with its summary.
    async fn send(&self, address: &str) -> Result<(Response, String)> {
        let mut request = Request::builder().method(&*self.method);
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        let body = Body::from(BASE64_STANDARD.decode(&self.body)?);
        let socket = TokioIo::new(TcpStream::connect(address).await?);
        let response = if self.is_grpc() {
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket).await?;
            tokio::spawn(connection);
            sender
                .send_request(request.uri(format!("http://{address}{}", self.path)).body(body)?)
                .await?
        } else {
            let (mut sender, connection) = http1::handshake(socket).await?;
            tokio::spawn(connection);
            sender
                .send_request(request.uri(&self.path).header("host", address).body(body)?)
                .await?
        };
        let (head, body) = response.into_parts();
        let body = body.collect().await?;
        let (trailers, bytes) = (body.trailers().cloned(), body.to_bytes());
        let summary = if self.is_grpc() {
            let status = trailers.as_ref().unwrap_or(&head.headers)["grpc-status"].to_str()?;
            let encoding = head
                .headers
                .get("grpc-encoding")
                .map_or(Ok("identity"), |name| name.to_str())?;
            let summarize = if self.path.ends_with("/Series") {
                series_summary
            } else {
                word_summary
            };
            format!("{status} {encoding} {}", summarize(&grpc_messages(&bytes)?))
        } else {
            let json: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
            let result = json["data"].get("result");
            format!(
                "{} {}",
                head.status,
                result.map_or_else(|| word_summary(&bytes), ToString::to_string)
            )
        };
        let body = Body::from_stream(Body::from(bytes).into_data_stream()).with_trailers(async { trailers.map(Ok) });
        Ok((Response::from_parts(head, Body::new(body)), summary))
    }
}

/// The messages of a gRPC body, decompressed and concatenated.
fn grpc_messages(mut body: &[u8]) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    while let Some((&[flag, length @ ..], rest)) = body.split_first_chunk::<5>() {
        let (mut message, rest) = rest.split_at(u32::from_be_bytes(length) as usize);
        match flag {
            0 => message.read_to_end(&mut out)?,
            _ => snap::read::FrameDecoder::new(message).read_to_end(&mut out)?,
        };
        body = rest;
    }
    Ok(out)
}

/// Returns which of the data set's known names and label values occur in `response`.
fn word_summary(response: &[u8]) -> String {
    let text = String::from_utf8_lossy(response);
    let mut words = vec!["requests_total", "latency", "job", "api", "web", "4bf92f"];
    words.retain(|word| text.contains(word));
    words.join(",")
}

/// The values of a protobuf field, as bytes.
fn fields(message: &[u8], number: u32) -> Vec<&[u8]> {
    let (mut reader, mut found) = (Reader::new(message), Vec::new());
    while let Some(tag) = reader.tag().unwrap() {
        let mut value = reader;
        reader.skip(tag).unwrap();
        match tag.wire {
            _ if tag.field != number => {}
            wire::BYTES => found.push(value.bytes().unwrap()),
            _ => found.push(&value.rest()[..value.rest().len() - reader.rest().len()]),
        }
    }
    found
}

/// Counts and sums the samples of Series responses, and checks that Thanos can read their chunks.
fn series_summary(responses: &[u8]) -> String {
    let mut all = fields(responses, 1);
    all.extend(fields(responses, 4).into_iter().flat_map(|batch| fields(batch, 1)));
    let (mut count, mut sum) = (0, 0.0);
    for series in &all {
        let mut samples = SampleBuffer::default();
        for chunk in fields(series, 2).into_iter().flat_map(|chunk| fields(chunk, 3)) {
            let kind = fields(chunk, 1).first().map_or(0, |kind| kind[0]);
            assert!(kind <= 2, "StoreAPI has no encoding {kind}");
            storage::chunk::decode(kind + 1, fields(chunk, 2)[0], TimeRange::ALL, &mut samples).unwrap();
        }
        assert!(samples.timestamps.is_sorted_by(|a, b| a < b), "chunks overlap");
        count += samples.len();
        sum += samples
            .values
            .iter()
            .chain(samples.histograms.iter().map(|sample| &sample.histogram.sum))
            .sum::<f64>();
    }
    format!(
        "{} series, {count} samples, sum {sum}, {} warnings",
        all.len(),
        fields(responses, 2).len()
    )
}

/// Recording proxies in front of a node.
pub(crate) struct Recorder {
    runtime: Runtime,
    log: Arc<Mutex<Vec<Exchange>>>,
}

impl Recorder {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            runtime: Runtime::new()?,
            log: Arc::default(),
        })
    }

    /// Starts a proxy for `target` and returns its address.
    pub(crate) fn proxy(&self, target: &str) -> Result<String> {
        /// Headers that differ between runs or concern only the transport.
        const DROPPED: [&str; 6] = [
            "host",
            "content-length",
            "accept-encoding",
            "grpc-timeout",
            "request-id",
            "x-request-id",
        ];
        let (target, log) = (target.to_owned(), Arc::clone(&self.log));
        let forward = move |request: Request| async move {
            let (head, body) = request.into_parts();
            let headers = head
                .headers
                .iter()
                .filter(|(name, _)| !DROPPED.contains(&name.as_str()));
            let mut exchange = Exchange {
                method: head.method.to_string(),
                path: head.uri.path_and_query().unwrap().to_string(),
                response: String::new(),
                headers: headers
                    .map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned()))
                    .collect(),
                body: BASE64_STANDARD.encode(to_bytes(body, 1 << 20).await.unwrap()),
            };
            let (response, summary) = exchange.send(&target).await.unwrap();
            exchange.response = summary;
            let mut log = log.lock().unwrap();
            if !log.contains(&exchange) {
                log.push(exchange);
            }
            response
        };
        let listener = self.runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let address = listener.local_addr()?.to_string();
        self.runtime
            .spawn(axum::serve(listener, Router::new().fallback(forward)).into_future());
        Ok(address)
    }

    /// Replays the recording, and replaces the fixture with it if `NARTHEX_RECORD` is set.
    pub(crate) fn finish(self) -> Result<()> {
        let line = |exchange| serde_json::to_string::<Exchange>(&exchange).unwrap() + "\n";
        let recording: String = self.log.lock().unwrap().drain(..).map(line).collect();
        replay(&recording)?;
        if std::env::var_os("NARTHEX_RECORD").is_some() {
            std::fs::write(FIXTURE, recording)?;
        }
        Ok(())
    }
}

fn replay(recording: &str) -> Result<()> {
    let (node, runtime) = (target()?, Runtime::new()?);
    for (number, line) in (1..).zip(recording.lines()) {
        let exchange: Exchange = serde_json::from_str(line)?;
        let address = if exchange.is_grpc() {
            &node.grpc
        } else {
            &node.launch.url.authority
        };
        let (_, summary) =
            runtime.block_on(async { tokio::time::timeout(TIMEOUT, exchange.send(address)).await })??;
        assert_eq!(summary, exchange.response, "line {number}: {}", exchange.path);
    }
    RECORDED.check(&node)
}

#[test]
fn recorded_requests_of_thanos_get_the_same_responses() -> Result<()> {
    replay(&std::fs::read_to_string(FIXTURE)?)
}
