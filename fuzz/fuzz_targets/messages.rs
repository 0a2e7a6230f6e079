//! Fuzzes the decoders for remote read, for migrations, and for messages exchanged with other nodes and with Thanos.
//! The first byte selects the decoder.
#![no_main]
#[allow(dead_code, reason = "the server uses more of them")]
#[path = "../../proto/src/thanos"]
mod thanos {
    mod aggregate;
    pub(crate) mod series;
    mod message;
}
// The items of `packed` are visible only within `crate::fanout`.
#[path = "../.."]
mod fanout {
    #[allow(dead_code, reason = "the querier uses more of it")]
    #[path = "querier/src/fanout/pushdown/worker/packed.rs"]
    mod packed;
    #[path = "fuzz/sessions.rs"]
    pub(crate) mod sessions;
}
#[path = "../env.rs"]
mod env;
#[path = "../groups.rs"]
mod groups;
#[path = "../migration.rs"]
mod migration;
#[path = "../samples.rs"]
mod samples;
#[path = "../seeds.rs"]
mod seeds;

use axum::body::{Body, to_bytes};
use fanout::sessions;
use futures::future::BoxFuture;
use model::push::{Push, PushError, WriteBatch, WriteOutcome};
use proto::{
    grpc::{
        Routes,
        push_server::PushService,
        thanos_write::{RemoteWrite, write_request},
    },
    protobuf,
    push::{self, ClientMessage, Name, PushWriter, Sent},
    remote_read::ReadRequest,
};
use std::sync::Arc;
use tower::ServiceExt as _;

struct OneNewSeries;

impl Sent for OneNewSeries {
    fn count(&self) -> usize {
        1
    }

    fn series(&self, _: usize) -> (usize, Option<Name>) {
        (0, Some(Name::Labels))
    }
}

fn seeds() -> Vec<Vec<u8>> {
    const NOW: i64 = 1_700_000_000_000;
    let pushed = PushWriter::default().write(1, &samples::batch(NOW), NOW, 0, &OneNewSeries);
    let mut outcome = vec![1];
    let unknown = vec![0];
    push::write_outcome(
        1,
        &Ok(WriteOutcome {
            unknown,
            ..WriteOutcome::default()
        }),
        &mut outcome,
    );
    let mut seeds = vec![
        [&[0], &pushed.message[..]].concat(),
        outcome,
        [&[2], &write_request("tenant", 1, Vec::new())[..]].concat(),
        // A Thanos series message with one label and one raw chunk.
        b"\x03\x0a\x06\x0a\x01a\x12\x01b\x12\x0a\x08\x01\x10\x02\x1a\x04\x12\x02\x00\x00".to_vec(),
        // A remote read request with one query and one matcher.
        b"\x04\x0a\x0c\x08\x01\x10\x02\x1a\x06\x12\x01a\x1a\x01b".to_vec(),
        // A relayed push with an origin and a fencing token.
        [&[6], &pushed.message[..], b"\x78\x03\x80\x01\x07"].concat(),
    ];
    seeds.extend(groups::seeds().map(|seed| [&[7], &seed[..]].concat()));
    seeds.extend(migration::seeds().map(|seed| [&[8], &seed[..]].concat()));
    seeds.extend(sessions::seeds().iter().map(|seed| [&[5], &seed[..]].concat()));
    seeds
}

/// Checks that each series' end offsets are ordered and in bounds, because the ingester indexes with them unchecked.
fn check(batch: &WriteBatch) {
    let ends = batch
        .series
        .iter()
        .map(|series| [series.floats_end, series.histograms_end, series.exemplars_end]);
    let lengths = [batch.floats.len(), batch.histograms.len(), batch.exemplars.len()].map(|len| len as u32);
    for column in 0..3 {
        assert!(ends.clone().chain([lengths]).map(|ends| ends[column]).is_sorted());
    }
    assert!(
        batch
            .histograms
            .iter()
            .all(|sample| sample.histogram.validate().is_ok())
    );
}

struct Checked;

impl Push for Checked {
    fn push<'a>(&'a self, batch: &'a WriteBatch, _: i64) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        check(batch);
        Box::pin(async { Ok(WriteOutcome::default()) })
    }
}

/// Sends `message` in a session of relayed pushes.
async fn relay(message: &[u8]) {
    let service = PushService::new(Arc::new(Checked), 1).with_relay(Arc::new(Checked));
    let frame = [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat();
    let request = http::Request::post("/narthex.v1.Push/Relay").body(Body::from(frame));
    let response = Routes::new(service).oneshot(request.unwrap()).await.unwrap();
    let responses = to_bytes(Body::new(response.into_body()), usize::MAX).await.unwrap();
    assert!(!responses.is_empty());
}

fn read(bytes: &[u8]) {
    let Some((first, message)) = bytes.split_first() else {
        return;
    };
    match first % 9 {
        0 => {
            if let Ok(ClientMessage::Push(request)) = push::read_client_message(message, WriteBatch::default()) {
                check(&request.batch);
            }
        }
        1 => drop(push::read_server_message(message)),
        2 => drop(RemoteWrite::read(message)),
        3 => drop(thanos::series::decode(
            &message.to_vec().into(),
            &mut Default::default(),
        )),
        5 => drop(sessions::read(message)),
        6 => env::run(async |_| relay(message).await),
        7 => drop(groups::read(message)),
        8 => drop(migration::read(message)),
        _ => {
            if let Ok(request) = ReadRequest::decode(message) {
                assert_eq!(ReadRequest::decode(&request.encode()), Ok(request));
            }
        }
    }
}

libfuzzer_sys::fuzz_target!(init: seeds::write(seeds()), |bytes: &[u8]| read(bytes));
