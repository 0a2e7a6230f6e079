//! One tenant's clients: they write, delete, and check every query result against the ledger.

use crate::{
    cluster::{Cluster, TENANTS},
    history::History,
    ledger::{Ledger, Sample},
    machine::Machine,
    wire::{Series, form_request, seconds, write_request},
    world::{self, EPOCH, MINUTE},
};
use anyhow::{Context as _, Result, ensure};
use axum::http::StatusCode;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use node::Role;
use serde_json::Value;
use std::{cell::RefCell, rc::Rc, time::Duration};

/// The number of series that are being written at any time. One of them is replaced every [`CHURN`].
const ACTIVE_SERIES: u64 = 6;
const CHURN: i64 = 15 * MINUTE;

/// A write is given up after this time, and may then be stored or not.
const RETRY_TIME: Duration = Duration::from_secs(15);

/// The minimum age of the samples that a deletion targets. Newer ones might still be in flight, and a write that
/// arrives after a deletion is not deleted.
const DELETION_AGE: i64 = 60 * MINUTE;

/// Step of the count queries. It is short, so that a run spans many time slices of the result cache.
const COUNT_STEP: i64 = 2 * MINUTE;

/// How far back a [`Query::Recent`] reads.
const RECENT: i64 = 10 * MINUTE;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Query {
    /// Queries all raw samples of the run.
    Samples,
    /// Counts the samples per step, with a range query that the result cache may serve.
    Counts,
    /// Queries the newest samples, with partial responses disabled.
    Recent,
    /// Queries the backfilled samples ([`History`]) at a random resolution.
    History,
}

/// The outcome of a query whose result has been checked against the ledger.
#[derive(Debug)]
pub(crate) enum Outcome {
    Complete { recorded: usize },
    Incomplete(String),
}

pub(crate) struct Tenant<'a> {
    cluster: &'a Cluster,
    pub(crate) name: &'static str,
    ledger: RefCell<Ledger>,
    history: History,
}

/// Starts `work` after each pause until `end`, without waiting for earlier ones.
pub(crate) async fn repeat(
    pause_ms: std::ops::Range<u64>,
    end: Duration,
    work: impl AsyncFn() -> Result<()>,
) -> Result<()> {
    let ticks = stream::repeat(pause_ms).then(world::sleep_ms);
    let ticks = ticks.take_while(|()| std::future::ready(world::elapsed() < end));
    ticks.map(Ok).try_for_each_concurrent(None, |()| work()).await
}

fn active_series(at: i64) -> std::ops::Range<u64> {
    let first = ((at - EPOCH) / CHURN) as u64;
    first..first + ACTIVE_SERIES
}

impl<'a> Tenant<'a> {
    pub(crate) fn new(cluster: &'a Cluster, number: usize) -> Self {
        Self {
            cluster,
            name: TENANTS[number],
            ledger: RefCell::new(Ledger::new(number)),
            history: History::new(number),
        }
    }

    pub(crate) async fn run(&self, end: Duration) -> Result<()> {
        let step = async || {
            self.write().await?;
            let machine = world::pick(&self.cluster.with_role(&[Role::Receive, Role::Query]));
            let query = match world::between(0..10) {
                0..3 => Query::Counts,
                3 => Query::Recent,
                4 => Query::History,
                _ => Query::Samples,
            };
            self.query(&machine, query).await.map(drop)
        };
        tokio::try_join!(
            self.history.write(self.cluster),
            repeat(500..3000, end, step),
            repeat(15_000..60_000, end, async || self.delete().await),
        )
        .map(drop)
    }

    /// Sends one scrape. Retries arrive out of order, and some repeat an acknowledged request.
    pub(crate) async fn write(&self) -> Result<()> {
        let any = || world::pick(&self.cluster.with_role(&[Role::Receive]));
        self.write_through(any).await.map(drop)
    }

    /// Like [`Self::write`], to the machine that `entry` returns. Returns the time until the first acknowledgement.
    pub(crate) async fn write_through(&self, entry: impl Fn() -> Rc<Machine>) -> Result<Option<Duration>> {
        let (at, began, mut latency) = (world::now(), world::elapsed(), None);
        let samples: Vec<Sample> = active_series(at).map(|series| (series, at)).collect();
        let series = samples.iter().map(|&sample| {
            let mut ledger = self.ledger.borrow_mut();
            ledger.send(sample);
            let series = Series::float("m", ("series", sample.0.to_string()), vec![(at, ledger.value(sample))]);
            if sample.0.is_multiple_of(3) {
                series.into_histograms()
            } else {
                series
            }
        });
        let series = Vec::from_iter(series);
        while world::elapsed() < began + RETRY_TIME {
            let machine = entry();
            match machine.call(write_request(self.name, &series)).await {
                Some((StatusCode::NO_CONTENT, _)) => {
                    world::trace("write_acknowledged", format_args!("{} {} {at}", machine.ip, self.name));
                    latency.get_or_insert(world::elapsed() - began);
                    let mut ledger = self.ledger.borrow_mut();
                    for &sample in &samples {
                        ledger.acknowledge(sample, world::elapsed());
                    }
                    if world::percent(95) {
                        break;
                    }
                }
                response => {
                    world::trace("write_failed", format_args!("{} {at} {response:?}", machine.ip));
                    let is_retried = response.as_ref().is_none_or(|(status, _)| status.is_server_error());
                    ensure!(is_retried, "{} rejects a valid write: {response:?}", machine.ip);
                }
            }
            world::sleep_ms(200..3000).await;
        }
        Ok(latency)
    }

    /// Deletes the old samples of one series, and repeats the request until it is confirmed.
    async fn delete(&self) -> Result<()> {
        let until = world::now() - DELETION_AGE - world::between(0..30) as i64 * MINUTE;
        if until <= EPOCH {
            return Ok(());
        }
        let series = world::between(active_series(until));
        let number = self.ledger.borrow_mut().request_deletion(series, until);
        let fields = [
            ("match[]", format!("m{{series=\"{series}\"}}")),
            ("end", seconds(until)),
        ];
        for _ in 0..20 {
            let machine = world::pick(&self.cluster.with_role(&[Role::Receive]));
            world::trace("deletion_sent", format_args!("{} {} {fields:?}", machine.ip, self.name));
            let response = machine.call(form_request(self.name, "/api/v1/admin/tsdb/delete_series", &fields));
            if let Some((StatusCode::NO_CONTENT, _)) = response.await {
                world::trace("deletion_confirmed", format_args!("{} {fields:?}", self.name));
                self.ledger.borrow_mut().confirm_deletion(number, world::elapsed());
                break;
            }
            world::sleep_ms(1000..3000).await;
        }
        Ok(())
    }

    /// Runs a query and checks its result against the ledger. Fails if a guarantee is violated.
    pub(crate) async fn query(&self, machine: &Machine, kind: Query) -> Result<Outcome> {
        let (started, end) = (world::elapsed(), world::now() + 10 * MINUTE);
        let instant =
            |query: String| form_request(self.name, "/api/v1/query", &[("query", query), ("time", seconds(end))]);
        let after = world::now() - RECENT;
        let request = match kind {
            Query::Counts => {
                let query = ("query", format!("sum(count_over_time(m[{COUNT_STEP}ms]))"));
                let (start, step) = (("start", seconds(EPOCH)), ("step", seconds(COUNT_STEP)));
                form_request(
                    self.name,
                    "/api/v1/query_range",
                    &[query, start, ("end", seconds(end)), step],
                )
            }
            Query::Samples => instant(r#"{__name__=~"m|recorded"}[1d]"#.to_owned()),
            Query::Recent => instant(format!("m[{}ms]", end - after)),
            Query::History => self.history.request(),
        };
        let body = match machine.call(request).await {
            Some((StatusCode::OK, body)) => serde_json::from_str::<Value>(&body)?,
            response => {
                world::trace("query_failed", format_args!("{} {response:?}", machine.ip));
                return Ok(Outcome::Incomplete(format!("{response:?}")));
            }
        };
        // A querier that lists the receivers as plain endpoints cannot detect that another process has taken one's
        // address, so its result is not checked then.
        let lists_endpoints = self.cluster.has_ring_file && machine.role == Some(Role::Query);
        if lists_endpoints && self.cluster.last_intrusion.get().is_some_and(|when| when >= started) {
            return Ok(Outcome::Incomplete(
                "another process is at an endpoint's address".to_owned(),
            ));
        }
        let matrix = body["data"]["result"].as_array().context("a response has no result")?;
        let (ledger, warnings) = (self.ledger.borrow(), body.get("warnings"));
        // A default query fails if it may lack samples, so no warning excuses a wrong result, except the one about ties.
        let warns = warnings.is_some_and(|all| all.to_string().contains("may contain a rejected value"));
        let checked = match kind {
            Query::Counts => (ledger.check_counts(matrix, (COUNT_STEP, end), started, warns)).map(|()| 0),
            Query::Samples => ledger.check_samples(matrix, started, warns),
            Query::Recent => ledger.check_samples_after(after, matrix, started, warns),
            Query::History => self.history.check(matrix, started, warns).map(|()| 0),
        };
        let query = format!("{kind:?} query of {} at {} from {started:?}", self.name, machine.ip);
        let recorded = checked.context(query.clone())?;
        Ok(match warnings {
            Some(warnings) => {
                world::trace("query_warned", format_args!("{query} {warnings}"));
                Outcome::Incomplete(warnings.to_string())
            }
            None => {
                world::trace("query_complete", query);
                Outcome::Complete { recorded }
            }
        })
    }
}
