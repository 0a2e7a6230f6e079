//! Helpers for the end-to-end tests: starting a Prometheus that scrapes and writes, waiting for samples, and building
//! queries.

use crate::end_to_end::compare::{Expected, QueryCase, Reply};
use anyhow::ensure;
use loadtest::harness::{
    api::Api,
    process::{Launch, Server},
    wait::try_until,
};
use std::path::{Path, PathBuf};

/// Creates a subdirectory.
pub(crate) fn folder(dir: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let path = dir.join(name);
    std::fs::create_dir(&path)?;
    Ok(path)
}

/// Options for a Prometheus: whether it also scrapes itself, and its `replica` label.
#[derive(Default)]
pub(crate) struct Scrapes {
    pub(crate) itself: bool,
    pub(crate) replica: Option<usize>,
}

/// Starts a Prometheus that scrapes every second and writes to `receiver` with minimal delay.
pub(crate) fn start_prometheus(
    dir: &Path,
    scrapes: &Scrapes,
    exporter: &Server,
    receiver: &Launch,
) -> anyhow::Result<Server> {
    let launch = Launch::prometheus(dir, "")?;
    let external = match scrapes.replica {
        Some(number) => format!(", external_labels: {{replica: '{number}'}}"),
        None => String::new(),
    };
    let itself = match scrapes.itself {
        true => format!(
            "- {{job_name: prometheus, static_configs: [{{targets: ['{}']}}]}}\n",
            launch.url.authority
        ),
        false => String::new(),
    };
    let configuration = format!(
        "global: {{scrape_interval: 1s, scrape_timeout: 900ms{external}}}\n\
         scrape_configs:\n\
         {itself}\
         - {{job_name: node, static_configs: [{{targets: ['{exporter}']}}]}}\n\
         remote_write:\n\
         - url: http://{receiver}/api/v1/write\n  \
           queue_config: {{batch_send_deadline: 200ms, max_samples_per_send: 500, min_backoff: 30ms, max_backoff: 500ms}}\n",
        exporter = exporter.launch().url.authority,
        receiver = receiver.url.authority,
    );
    std::fs::write(dir.join("prometheus.yml"), configuration)?;
    launch.start()
}

/// Waits until `selector` matches two series and both have samples after `at`.
pub(crate) fn wait_for_samples(api: &mut Api, selector: &str, at: i64) -> anyhow::Result<()> {
    try_until("the samples arrive", || {
        let result = api.instant(&format!("timestamp({selector})"), at + 1_500)?;
        let newest = result.series.iter().map(|series| series.samples[0].1 * 1000.0);
        let newest: Vec<f64> = newest.collect();
        Ok(newest.len() == 2 && newest.iter().all(|&timestamp| timestamp > at as f64))
    })
}

/// Returns two cases per query: an instant query at `at`, and a range query over the preceding `range_ms` with a 1 s
/// step.
pub(crate) fn cases(queries: impl Iterator<Item = (String, Expected)>, at: i64, range_ms: i64) -> Vec<QueryCase> {
    let expand = |(query, wanted): (String, Expected)| {
        let case = |start, step| QueryCase {
            query: query.clone(),
            start,
            end: at,
            step,
            wanted,
        };
        [case(at, 0), case(at - range_ms, 1_000)]
    };
    queries.flat_map(expand).collect()
}

/// Fails if a reply from Prometheus is not of the expected kind, which means that the test itself is wrong.
pub(crate) fn ensure_expected(cases: &[QueryCase], replies: &[Reply]) -> anyhow::Result<()> {
    for (case, reply) in cases.iter().zip(replies) {
        let as_wanted = match (case.wanted, reply) {
            (Expected::Refusal, reply) => reply.is_err(),
            (Expected::Nothing, Ok(result)) => result.series.is_empty(),
            (Expected::Something, Ok(result)) => !result.series.is_empty(),
            (_, Err(_)) => false,
        };
        ensure!(as_wanted, "the test is wrong about {case}: Prometheus says {reply:?}");
    }
    Ok(())
}
