//! Compares each Prometheus's own database with Narthex. It uses remote read, which also returns stale markers.

use crate::cluster::rehearsal::{
    observe::TIMEOUT,
    pair::Pair,
    plan::REPLICAS,
    site::{READER_TOKEN, bearer},
};
use anyhow::{Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    http::{Client, Url},
    probe::compress,
};
use model::{matcher::MatchOp, stale::STALE_NAN_BITS, time::TimeRange};
use proto::remote_read::{LabelMatcher, Query, ReadRequest, ResponseType, SampledSeries, decode_samples};
use std::collections::HashMap;

const DIFFERENCES_SHOWN: usize = 5;

/// Timestamps and the bits of the values, by series.
type Samples = HashMap<String, Vec<(i64, u64)>>;

/// Reads the scraped series of one target and replica.
fn read(client: &mut Client, range: TimeRange, replica: &str, instance: &str) -> Result<Samples> {
    let matcher = |name: &str, op, value: &str| LabelMatcher {
        op,
        name: name.to_owned(),
        value: value.to_owned(),
    };
    let matchers = vec![
        matcher("instance", MatchOp::Equal, instance),
        matcher("replica", MatchOp::Equal, replica),
    ];
    let request = ReadRequest {
        queries: vec![Query {
            range,
            matchers,
            hints: None,
        }],
        accepted: vec![ResponseType::Samples.number()],
    };
    let response = client.post("/api/v1/read?dedup=false", "", &compress(&request.encode()))?;
    ensure!(response.status == 200, "reading {instance}: {}", response.text());
    let results = decode_samples(&snap::raw::Decoder::new().decompress_vec(&response.body)?)?;
    let entry = |series: SampledSeries| {
        let samples = series.floats.into_iter().map(|(at, value)| (at, value.to_bits()));
        (format!("{:?}", series.labels), samples.collect())
    };
    Ok(results.into_iter().flatten().map(entry).collect())
}

/// Fails unless Narthex has exactly the samples that each Prometheus has.
pub(super) fn compare(pair: &Pair, ring: &Url) -> Result<()> {
    let range = TimeRange::new(pair.started, now_ms());
    let mut narthex = Client::new(ring, &bearer(READER_TOKEN), TIMEOUT);
    let (mut series, mut samples, mut markers, mut differences) = (0, 0, 0, Vec::new());
    for (server, replica) in pair.servers.iter().zip(REPLICAS) {
        let mut prometheus = Client::new(&server.launch().url, &[], TIMEOUT);
        let response = prometheus.get("/api/v1/label/instance/values")?;
        let mut response: serde_json::Value = serde_json::from_slice(&response.body)?;
        for instance in serde_json::from_value::<Vec<String>>(response["data"].take())? {
            let mut stored = read(&mut narthex, range, replica, &instance)?;
            for (labels, scraped) in read(&mut prometheus, range, replica, &instance)? {
                series += 1;
                samples += scraped.len();
                markers += scraped.iter().filter(|(_, bits)| *bits == STALE_NAN_BITS).count();
                let stored = stored.remove(&labels).unwrap_or_default();
                if stored != scraped {
                    let missing = scraped.iter().find(|sample| !stored.contains(sample));
                    let (stored, scraped, missing) = (stored.len(), scraped.len(), missing.map(|(at, _)| at));
                    differences.push(format!(
                        "{stored} of {scraped} samples, missing at {missing:?}: {labels}"
                    ));
                }
            }
            differences.extend(stored.into_keys().map(|labels| format!("only in Narthex: {labels}")));
        }
    }
    let differing = differences.len();
    let summary =
        format!("{differing} of {series} series differ; they have {samples} samples, {markers} of them stale");
    println!("{summary}");
    differences.truncate(DIFFERENCES_SHOWN);
    ensure!(differing == 0, "{summary}\n{}", differences.join("\n"));
    ensure!(series > 0 && markers >= series, "not every series has ended: {summary}");
    Ok(())
}
