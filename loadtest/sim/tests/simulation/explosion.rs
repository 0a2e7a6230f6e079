//! A tenant that stays at its series limit, because one job puts user ids into a label. Another job has the same metric
//! and replaces its pods throughout.

use crate::{
    cluster::{Cluster, EXPLODING_SERIES_MAX, EXPLODING_TENANT},
    machine::Machine,
    rollouts::{expect_samples, send},
    wire::{Series, form_request, seconds, write_request},
    world,
};
use anyhow::{Result, bail, ensure};
use axum::http::StatusCode;
use model::stale::STALE_NAN;
use serde_json::Value;
use std::{cell::Cell, collections::BTreeMap, ops::Range, time::Duration};

/// The series of one classic histogram. If a tenant with a small limit has such series, each member's share is the
/// whole limit, so large rings use a counter instead.
const HISTOGRAM: &[(&str, &str)] = &[
    ("rpc_count", ""),
    ("rpc_sum", ""),
    ("rpc_bucket", "1"),
    ("rpc_bucket", "+Inf"),
];
const COUNTER: &[(&str, &str)] = &[("rpc_count", "")];

/// The pods of the healthy job, and how many a rollout replaces.
const PODS: u64 = 6;
const SURGE: u64 = 2;

/// The explosion's live series, and how many each scrape adds. None lives long enough to become established.
const SERIES: u64 = 3 * EXPLODING_SERIES_MAX;
const GROWTH: u64 = 40;
const LIFETIME: Duration = Duration::from_secs(25);

/// The most consecutive scrapes that may exceed twice the limit. Each pause of the sender or an owner can cause one.
const EXCESSES_MAX: u64 = 3;

pub(crate) struct Explosion<'a> {
    cluster: &'a Cluster,
    faults_end: Duration,
    shape: &'static [(&'static str, &'static str)],
    /// The acknowledged samples of `rpc_count` in the series that must never be refused.
    acknowledged: Cell<u64>,
    /// How many scrapes in a row have exceeded twice the limit.
    excesses: Cell<u64>,
}

impl<'a> Explosion<'a> {
    pub(crate) fn new(cluster: &'a Cluster, faults_end: Duration) -> Self {
        Self {
            shape: if cluster.receivers.len() <= 4 {
                HISTOGRAM
            } else {
                COUNTER
            },
            acknowledged: Cell::new(0),
            excesses: Cell::new(0),
            cluster,
            faults_end,
        }
    }

    fn series(&self, job: &str, label: &'static str, ids: Range<u64>, sample: (i64, f64)) -> Vec<Series> {
        let one = |id: u64, &(name, bound): &(&'static str, &str)| {
            let series = Series::float(name, (label, id.to_string()), vec![sample]);
            series.with("job", job).with("le", bound)
        };
        ids.flat_map(|id| self.shape.iter().map(move |part| one(id, part)))
            .collect()
    }

    async fn send(&self, series: &[Series]) -> Result<Option<String>> {
        send(self.cluster, EXPLODING_TENANT, self.faults_end, || series.to_vec()).await
    }

    /// Sends scrapes until the faults end. With `is_reckless`, the ring may lose all disks that know a series.
    pub(crate) async fn run(&self, is_reckless: bool) -> Result<()> {
        let (size, mut pods) = (self.shape.len() as u64, 0..PODS);
        // The time at which each scrape's users first appeared.
        let mut births = Vec::new();
        while world::elapsed() < self.faults_end {
            let (now, disruptions) = (world::now(), disruptions());
            let mut ended = pods.start..pods.start;
            if pods.end - pods.start > PODS {
                ended.end += SURGE;
                pods.start = ended.end;
            } else if world::percent(50) {
                pods.end += SURGE;
            }
            // The exploding job also has series that are older than its explosion.
            let mut healthy = self.series("web", "pod", pods.clone(), (now, 1.0));
            healthy.extend(self.series("shop", "pod", 0..1, (now, 1.0)));
            self.acknowledged.update(|count| count + healthy.len() as u64 / size);
            healthy.extend(self.series("web", "pod", ended, (now, STALE_NAN)));
            if let Some(refusal) = self.send(&healthy).await? {
                let is_forgotten = is_reckless && refusal.contains(r#"job="shop""#);
                ensure!(is_forgotten, "series beside an explosion are refused: {refusal}");
            }
            if self.acknowledged.get() > 3 * PODS {
                births.push(world::elapsed());
                let alive = births
                    .iter()
                    .filter(|born| world::elapsed() < **born + LIFETIME)
                    .count() as u64;
                let (end, step) = (births.len() as u64, GROWTH * self.cluster.explosion_scale() / size);
                let users = (end - alive.min(SERIES / GROWTH)) * step..end * step;
                self.explode(users, now).await?;
                if self.excesses.get() > 0 || world::percent(20) {
                    self.check_scrape(now, disruptions).await?;
                }
            }
            world::sleep_ms(500..2500).await;
        }
        Ok(())
    }

    /// Sends a scrape of the explosion in two requests at once, which split its histograms as a sender's shards do.
    async fn explode(&self, users: Range<u64>, now: i64) -> Result<()> {
        let series = self.series("shop", "user", users, (now, 1.0));
        let shard = |first| Vec::from_iter(series.iter().skip(first).step_by(2).cloned());
        let (even, odd) = (shard(0), shard(1));
        let refusals = tokio::try_join!(self.send(&even), self.send(&odd))?;
        for refusal in [refusals.0, refusals.1].into_iter().flatten() {
            let is_named = refusal.contains(r#"by label "user", in job "shop""#);
            ensure!(is_named, "the explosion is not named: {refusal}");
            world::trace("explosion_refused", "");
        }
        Ok(())
    }

    /// Checks that the stored part of a scrape is within the limit's bounds, and has whole histograms or a warning.
    async fn check_scrape(&self, at: i64, disruptions_before: u64) -> Result<()> {
        let machine = world::pick(&self.cluster.members.borrow());
        let fields = [("query", r#"{user!=""}[1ms]"#.to_owned()), ("time", seconds(at))];
        let Some((StatusCode::OK, body)) = machine
            .call(form_request(EXPLODING_TENANT, "/api/v1/query", &fields))
            .await
        else {
            return Ok(());
        };
        let (body, mut parts) = (serde_json::from_str::<Value>(&body)?, BTreeMap::<String, usize>::new());
        for series in body["data"]["result"].as_array().into_iter().flatten() {
            *parts.entry(series["metric"]["user"].to_string()).or_default() += 1;
        }
        let stored = parts.values().sum::<usize>() as u64;
        world::trace("explosion_checked", stored);
        // On up to twelve members, twice the limit covers the margins for uneven hashing. Owners may disagree on the
        // series that one scrape adds.
        let exceeds = stored > 2 * EXPLODING_SERIES_MAX + GROWTH && self.cluster.receivers.len() <= 13;
        self.excesses.update(|count| if exceeds { count + 1 } else { 0 });
        world::add("explosion_excesses", exceeds.into());
        // After a pause of the sender or of an owner, paused series resume in addition to those admitted in their
        // place. The excess series are closed during the next scrape.
        ensure!(
            self.excesses.get() <= EXCESSES_MAX,
            "{stored} series stay beyond twice the limit"
        );
        // A crash can lose the record of the last second's refusals.
        let may_be_partial = body.get("warnings").is_some() || disruptions() != disruptions_before;
        let is_whole = parts.values().all(|series| *series == self.shape.len());
        ensure!(
            is_whole || may_be_partial,
            "histograms are partial without a warning: {parts:?}"
        );
        Ok(())
    }

    /// Fails unless `machine` gives a final response (204 or 400, so no retry) to a write of series beyond the limit.
    pub(crate) async fn check_no_stall(&self, machine: &Machine) -> Result<()> {
        let first = 1_000_000 * (1 + world::count("drill"));
        let series = self.series("shop", "user", first..first + GROWTH / 4, (world::now(), 1.0));
        let response = machine.call(write_request(EXPLODING_TENANT, &series)).await;
        let is_final = matches!(response, Some((StatusCode::NO_CONTENT | StatusCode::BAD_REQUEST, _)));
        ensure!(
            is_final,
            "a tenant at its limit is stalled at {}: {response:?}",
            machine.ip
        );
        Ok(())
    }

    /// Fails unless the recovered ring has every sample of the healthy series.
    pub(crate) async fn check_samples(&self) -> Result<()> {
        let query = r#"sum(count_over_time(rpc_count{user=""}[1d]))"#;
        expect_samples(self.cluster, EXPLODING_TENANT, query, self.acknowledged.get()).await
    }

    /// Fails unless churning series, which end immediately and so never fill the limit, are eventually refused.
    pub(crate) async fn check_churn(&self) -> Result<()> {
        let (now, step) = (world::now(), 500 / self.shape.len() as u64);
        for first in (1..100).map(|round| 100_000 * round) {
            let mut series = self.series("shop", "request", first..first + step, (now - 1, 1.0));
            series.extend(self.series("shop", "request", first..first + step, (now, STALE_NAN)));
            if self.send(&series).await?.is_some_and(|text| text.contains("too fast")) {
                return Ok(());
            }
        }
        bail!("churn is not bounded")
    }
}

/// Counts the events after which a member may have lost what it kept in memory, or on its disk.
fn disruptions() -> u64 {
    ["kill", "power_loss", "disk_loss", "member_drained"]
        .map(world::count)
        .iter()
        .sum()
}
