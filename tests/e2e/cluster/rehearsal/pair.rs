//! The Prometheus HA pair, which scrapes the targets and pushes to the proxy.

use crate::cluster::rehearsal::{
    observe::{Metrics, Stop, until},
    plan::{Plan, REPLICAS, USE_PERCENT},
    shapes::SHAPES,
    site::{AGENT_TOKENS, Site, put, strict_api},
    targets::{REPORT_SERIES, Targets},
};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    api::Api,
    clock::now_ms,
    http::Url,
    process::{Launch, Server},
};
use serde_json::json;
use std::{
    fs,
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering},
    time::Instant,
};

pub(super) struct Pair {
    /// In the order of [`REPLICAS`].
    pub(super) servers: Vec<Server>,
    pub(super) started: i64,
    targets: Targets,
    targets_file: PathBuf,
    token_file: PathBuf,
}

/// The number of series that match `selector` and have not ended.
fn live(api: &mut Api, selector: &str) -> Result<usize> {
    let result = api.instant(&format!("count({selector})"), now_ms())?;
    Ok(result.series.first().map_or(0, |series| series.samples[0].1 as usize))
}

/// Reads the metrics `prometheus_remote_storage_NAME`.
fn remote_storage<const N: usize>(server: &Server, names: [&str; N]) -> Result<[f64; N]> {
    let (metrics, mut values) = (Metrics::of(server)?, [0.0; N]);
    for (value, name) in values.iter_mut().zip(names) {
        *value = metrics.sum(&format!("prometheus_remote_storage_{name}"))?;
    }
    Ok(values)
}

impl Pair {
    /// Starts both servers without targets, since remote write skips samples that are older than its start.
    pub(super) fn start(plan: &Plan, site: &Site, targets: Targets) -> Result<Self> {
        let (targets_file, token_file) = (site.dir.join("targets.json"), site.dir.join("agent.token"));
        put(&targets_file, "[]")?;
        put(&token_file, AGENT_TOKENS[0])?;
        let interval = plan.interval.as_millis();
        let start = |replica: &str| {
            let configuration = json!({
                "global": {"scrape_interval": format!("{interval}ms"), "external_labels": {"replica": replica}},
                "scrape_configs": [{"job_name": "all", "file_sd_configs": [{"files": [targets_file]}]}],
                "remote_write": [{
                    "url": format!("{}/api/v1/write", site.proxy.https),
                    "authorization": {"credentials_file": token_file},
                    "tls_config": {"ca_file": site.dir.join("ca.pem")},
                    // Prometheus's defaults at an interval of 15 s.
                    "queue_config": {"batch_send_deadline": format!("{}ms", interval / 3)},
                }],
            });
            let home = site.dir.join(format!("prometheus-{replica}"));
            fs::create_dir(&home)?;
            let server = Launch::prometheus(&home, &configuration.to_string())?.start()?;
            until("remote write has started", || {
                ensure!(server.log().contains("Replaying WAL"), "{}", server.log_tail());
                Ok(())
            })?;
            Ok(server)
        };
        Ok(Self {
            servers: REPLICAS.into_iter().map(start).collect::<Result<_>>()?,
            started: now_ms(),
            targets,
            targets_file,
            token_file,
        })
    }

    /// Adds the targets, and waits until Narthex has two scrapes of each from both servers.
    pub(super) fn begin(&self, plan: &Plan, ring: &Url) -> Result<()> {
        put(&self.targets_file, self.targets.discovery())?;
        let mut api = strict_api(ring).with("dedup", "false");
        until("all targets are scraped", || {
            let count = live(&mut api, "sum_over_time(up[5m]) >= 2")?;
            ensure!(count == REPLICAS.len() * SHAPES.len() * plan.targets, "{count} are");
            Ok(())
        })
    }

    /// Replaces the series of one exporter after another, and counts these `rollouts`. The next begins only when
    /// Narthex has all stale markers of the last, so that the live series stay within the limit even if a sender lags.
    pub(super) fn replace_targets(&self, plan: &Plan, ring: &Url, rollouts: &AtomicUsize, stop: &Stop) -> Result<()> {
        let mut api = strict_api(ring).with("dedup", "false");
        for exporter in (0..SHAPES.len()).cycle().take_while(|_| !stop.is_set()) {
            let (next, old) = (Instant::now() + plan.rollout_period, self.targets.replace(exporter));
            put(&self.targets_file, self.targets.discovery())?;
            until(&format!("{old} has ended"), || {
                stop.pause(Instant::now() + plan.interval / 3);
                let count = if stop.is_set() { 0 } else { live(&mut api, &old)? };
                ensure!(count == 0, "{count} series have no stale marker in Narthex");
                Ok(())
            })?;
            rollouts.fetch_add(1, Ordering::Relaxed);
            stop.pause(next);
        }
        Ok(())
    }

    /// Makes both servers use `token` from their next request on.
    pub(super) fn use_token(&self, token: &str) -> Result<()> {
        put(&self.token_file, token)
    }

    /// Waits until both servers have delivered a sample that is scraped after this call.
    pub(super) fn wait_delivery(&self) -> Result<()> {
        let now = now_ms() as f64 / 1000.0;
        self.servers.iter().try_for_each(|server| {
            until("new samples are delivered", || {
                let [sent] = remote_storage(server, ["queue_highest_sent_timestamp_seconds"])?;
                ensure!(sent > now, "the newest is {:.0} s too old", now - sent);
                Ok(())
            })
        })
    }

    /// Removes all targets, and waits until both servers have sent everything, including the last stale markers.
    pub(super) fn end(&self) -> Result<()> {
        put(&self.targets_file, "[]")?;
        self.servers.iter().try_for_each(|server| {
            until("Prometheus has sent everything", || {
                let targets = live(&mut server.api(), "up")?;
                ensure!(targets == 0, "{targets} targets are left");
                let names = [
                    "samples_in_total",
                    "samples_total",
                    "samples_retried_total",
                    "samples_pending",
                ];
                let [stored, attempted, retried, pending] = remote_storage(server, names)?;
                ensure!(
                    attempted - retried >= stored && pending == 0.0,
                    "{stored} samples are stored, {attempted} attempted, {retried} retried and {pending} pending"
                );
                Ok(())
            })
        })
    }

    /// Fails unless the live series, by Prometheus's own count, reached the planned level and stayed within the limit.
    pub(super) fn check_load(&self, plan: &Plan) -> Result<()> {
        let query = format!("sum(scrape_samples_scraped + {REPORT_SERIES})");
        let (mut median, mut peak) = (0, 0);
        for server in &self.servers {
            let result = server.api().range(&query, self.started, now_ms(), 1000)?;
            let samples = &result.series.first().context("nothing was scraped")?.samples;
            let mut counts = Vec::from_iter(samples.iter().map(|&(_, count)| count as usize));
            counts.sort_unstable();
            median += counts[counts.len() / 2];
            peak += counts[counts.len() - 1];
        }
        let limit = plan.series_max;
        let summary = format!("{median} live series, and {peak} at the peak, under a limit of {limit}");
        println!("{summary}");
        ensure!(median * 100 >= limit * (USE_PERCENT - 2) && peak <= limit, "{summary}");
        Ok(())
    }

    /// Fails if a server has given up on a sample.
    pub(super) fn check_nothing_failed(&self) -> Result<()> {
        let mut given_up = 0.0;
        for (server, replica) in self.servers.iter().zip(REPLICAS) {
            let names = ["samples_failed_total", "samples_dropped_total", "samples_retried_total"];
            let [failed, dropped, retried] = remote_storage(server, names)?;
            println!("replica {replica}: {failed} samples failed, {dropped} dropped, {retried} retried");
            given_up += failed + dropped;
        }
        ensure!(
            given_up == 0.0,
            "Prometheus counts {given_up} failed or dropped samples"
        );
        Ok(())
    }
}
