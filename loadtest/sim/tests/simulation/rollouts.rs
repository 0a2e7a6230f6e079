//! A tenant with a series limit. Its pods are replaced throughout, but its live series always fit, so none may be
//! refused.

use crate::{
    cluster::{Cluster, LIMITED_TENANT, SERIES_MAX},
    ledger::points,
    wire::{Series, form_request, seconds, write_request},
    world,
};
use anyhow::{Result, bail, ensure};
use axum::http::StatusCode;
use model::stale::STALE_NAN;
use node::Role;
use serde_json::Value;
use std::{cell::Cell, ops::Range, time::Duration};

const METRICS: [&str; 3] = ["cpu", "memory", "restarts"];

/// The pods that run between rollouts. They fill 75 % of the limit.
const PODS: u64 = SERIES_MAX * 3 / 4 / METRICS.len() as u64;

/// A rollout starts this many pods, and ends as many of the oldest afterwards. Meanwhile 90 % of the limit are live.
const SURGE: u64 = PODS / 5;

/// The run lasts until this many pods were replaced, even if faults delay the sender.
const REPLACED_MIN: u64 = 3 * PODS;

/// A request fails the run if it is not acknowledged this long after the last fault began.
const RECOVERY: Duration = Duration::from_secs(120);

pub(crate) struct Rollouts<'a> {
    cluster: &'a Cluster,
    faults_end: Duration,
    /// The acknowledged samples, without stale markers.
    acknowledged: Cell<u64>,
}

fn scrape(pods: Range<u64>, value: f64) -> Vec<Series> {
    let series = |pod: u64, name| Series::float(name, ("pod", pod.to_string()), vec![(world::now(), value)]);
    pods.flat_map(|pod| METRICS.map(|name| series(pod, name))).collect()
}

impl<'a> Rollouts<'a> {
    pub(crate) fn new(cluster: &'a Cluster, faults_end: Duration) -> Self {
        Self {
            cluster,
            faults_end,
            acknowledged: Cell::new(0),
        }
    }

    /// Sends scrapes in order, as Prometheus does, until the faults end.
    pub(crate) async fn run(&self) -> Result<()> {
        let mut pods = 0..PODS;
        while world::elapsed() < self.faults_end || pods.start < REPLACED_MIN {
            let mut ended = pods.start..pods.start;
            if pods.end - pods.start > PODS {
                ended.end += SURGE;
                pods.start = ended.end;
                world::trace("pods_replaced", pods.start);
            } else if world::percent(70) {
                pods.end += SURGE;
            }
            let mut series = scrape(pods.clone(), 1.0);
            self.acknowledged.update(|count| count + series.len() as u64);
            series.extend(scrape(ended, STALE_NAN));
            if let Some(refusal) = self.send(|| series.clone()).await? {
                bail!("{} series fit a limit of {SERIES_MAX}, but {refusal}", series.len());
            }
            world::sleep_ms(500..2500).await;
        }
        Ok(())
    }

    async fn send(&self, series: impl Fn() -> Vec<Series>) -> Result<Option<String>> {
        send(self.cluster, LIMITED_TENANT, self.faults_end, series).await
    }

    /// Fails unless the recovered ring has every sample.
    pub(crate) async fn check_samples(&self) -> Result<()> {
        let counts = METRICS.map(|name| format!("sum(count_over_time({name}[1d]))"));
        expect_samples(
            self.cluster,
            LIMITED_TENANT,
            &counts.join(" + "),
            self.acknowledged.get(),
        )
        .await
    }

    /// Fails unless series that do not fit are refused, since the run would prove nothing without a limit.
    pub(crate) async fn check_limit(&self) -> Result<()> {
        // Each member adds a margin for uneven hashing. On 100 members, their shares of so small a limit add up to 4.4
        // times the limit. Missed stale markers can double that.
        let pods = 2 * SERIES_MAX * (self.cluster.receivers.len() as u64).div_ceil(40);
        // Each attempt is a new scrape, because the series of an old one have ended.
        let refusal = self.send(|| scrape(10_000..10_000 + pods, 1.0)).await?;
        ensure!(
            refusal.as_ref().is_some_and(|text| text.contains("series_limit")),
            "{pods} pods exceed the limit of series, but are not refused: {refusal:?}"
        );
        Ok(())
    }
}

/// Repeats a request until it is acknowledged, or refused for good. Returns the refusal.
pub(crate) async fn send(
    cluster: &Cluster,
    tenant: &str,
    faults_end: Duration,
    series: impl Fn() -> Vec<Series>,
) -> Result<Option<String>> {
    let deadline = faults_end.max(world::elapsed()) + RECOVERY;
    loop {
        let machine = world::pick(&cluster.with_role(&[Role::Receive]));
        match machine.call(write_request(tenant, &series())).await {
            Some((StatusCode::NO_CONTENT, _)) => return Ok(None),
            Some((status, text)) if !status.is_server_error() => {
                return Ok(Some(format!("{} responds with {status}: {text}", machine.ip)));
            }
            response => {
                world::trace("limited_write_failed", format_args!("{} {response:?}", machine.ip));
                ensure!(world::elapsed() < deadline, "a write is delayed for good: {response:?}");
            }
        }
        world::sleep_ms(200..2000).await;
    }
}

/// Fails unless a default `query` counts the `expected` samples.
pub(crate) async fn expect_samples(cluster: &Cluster, tenant: &str, query: &str, expected: u64) -> Result<()> {
    let deadline = world::elapsed() + Duration::from_secs(45);
    let body = loop {
        let fields = [
            ("query", query.to_owned()),
            ("start", seconds(world::now())),
            ("end", seconds(world::now())),
            ("step", "1".to_owned()),
        ];
        let machine = world::pick(&cluster.members.borrow());
        let request = form_request(tenant, "/api/v1/query_range", &fields);
        match machine.call(request).await {
            Some((StatusCode::OK, body)) => break serde_json::from_str::<Value>(&body)?,
            response => ensure!(world::elapsed() < deadline, "a query fails: {response:?}"),
        }
        world::sleep_ms(500..501).await;
    };
    let found = points(&body["data"]["result"][0])?[0].1;
    ensure!(found == expected as f64, "{tenant} has {found} samples, not {expected}");
    Ok(())
}
