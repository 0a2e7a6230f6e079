//! The ring's past: it was founded hours before the run, and has samples from then.

use crate::cluster::rehearsal::{
    observe::{TIMEOUT, until},
    plan::ring_size,
    site::{AGE_HOURS, AGENT_TOKENS, BACKFILL_TOKEN, OPERATOR_TOKEN, Site, bearer, in_the_past, put, strict_api},
};
use anyhow::{Result, ensure};
use loadtest::{
    harness::{
        api::{Api, seconds},
        clock::now_ms,
        http::Client,
        probe::compress,
    },
    workload::wire::{AnySeries, Protocol, encode_v1},
};
use serde_json::json;

const SERIES: i64 = 200;

/// Each series has one sample per minute.
const MINUTES: i64 = 30;
const MINUTE: i64 = 60_000;

/// The old samples, which reach the bucket during the run.
pub(super) struct History {
    /// The time of the last sample.
    end: i64,
}

/// Founds the ring on clocks that are behind and writes the history. Then starts all members again, in the present.
pub(super) fn found_ring(site: &mut Site) -> Result<History> {
    let end = now_ms() / 1000 * 1000 - AGE_HOURS * 60 * MINUTE;
    for node in &mut site.nodes[..ring_size()] {
        node.launch.environment = in_the_past();
    }
    site.start(0..ring_size())?;
    site.wait_active(ring_size())?;
    let samples = Vec::from_iter((0..MINUTES).rev().map(|age| (end - age * MINUTE, 1.0)));
    let series = |number: i64| AnySeries::new(&[("__name__", "old"), ("number", &number.to_string())], &samples);
    let body = compress(&encode_v1(&Vec::from_iter((0..SERIES).map(series))));
    let mut client = Client::new(&site.proxy.plain, &bearer(AGENT_TOKENS[0]), TIMEOUT);
    until("the history is stored", || {
        let response = client.post("/api/v1/write", Protocol::V1.headers(), &body)?;
        ensure!(response.status == 204, "{}: {}", response.status, response.text());
        Ok(())
    })?;
    for node in &mut site.nodes[..ring_size()] {
        node.kill()?;
        node.launch.environment.clear();
    }
    site.start(0..ring_size())?;
    site.wait_active(ring_size())?;
    site.tool(OPERATOR_TOKEN, "ring wait")?;
    Ok(History { end })
}

impl History {
    /// Fails unless a query returns all old samples.
    pub(super) fn check(&self, api: &mut Api) -> Result<()> {
        self.check_count(api, "old", SERIES * MINUTES)
    }

    fn check_count(&self, api: &mut Api, name: &str, expected: i64) -> Result<()> {
        let result = api.instant(&format!("sum(count_over_time({name}[1h]))"), self.end)?;
        let counts = Vec::from_iter(result.series.iter().map(|series| series.samples[0].1));
        ensure!(
            counts == [expected as f64] && result.warnings.is_empty(),
            "{name} does not have {expected} samples: {result:?}"
        );
        Ok(())
    }

    /// Computes a new rule over the history, and checks its output.
    pub(super) fn backfill(&self, site: &Site) -> Result<()> {
        let rules = json!([{"record": "number:old:sum", "expr": "sum by (number) (old)"}]);
        let groups = json!({"groups": [{"name": "new", "interval": "1m", "rules": rules}]});
        put(&site.dir.join("backfill.yml"), groups)?;
        let evaluations = MINUTES - 1;
        let (start, end) = (seconds(self.end - evaluations * MINUTE + 1), seconds(self.end));
        site.tool(
            BACKFILL_TOKEN,
            &format!("rules backfill --start={start} --end={end} backfill.yml"),
        )?;
        self.check_count(
            &mut strict_api(&site.proxy.plain),
            "number:old:sum",
            SERIES * evaluations,
        )
    }
}
