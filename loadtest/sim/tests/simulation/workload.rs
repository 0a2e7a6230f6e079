//! One tenant's clients: they write, delete, and check every query result against the ledger.

use crate::{
    cluster::{Cluster, TENANTS},
    ledger::{Ledger, Sample},
    machine::Machine,
    world::{self, EPOCH, MINUTE},
};
use anyhow::{Context as _, Result, ensure};
use axum::{body::Body, extract::Request, http::StatusCode};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use loadtest::workload::wire::{AnySeries, encode_v1};
use node::role::Role;
use serde_json::Value;
use std::{cell::RefCell, time::Duration};

/// Series that are written at a time. One of them is replaced every [`CHURN`].
const ACTIVE_SERIES: u64 = 6;
const CHURN: i64 = 15 * MINUTE;

/// A write is given up after this time, and may then be stored or not.
const RETRY_TIME: Duration = Duration::from_secs(15);

/// Deletions leave out newer samples, since a write that arrives after a deletion survives it.
const DELETION_AGE: i64 = 60 * MINUTE;

/// Short enough that a run has many cells in the result cache.
const COUNT_STEP: i64 = 2 * MINUTE;

/// The result of a query that is consistent with the ledger.
#[derive(Debug)]
pub(crate) enum Outcome {
    Complete { recorded: usize },
    Incomplete(String),
}

pub(crate) struct Tenant<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    ledger: RefCell<Ledger>,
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
        }
    }

    pub(crate) async fn run(&self, end: Duration) -> Result<()> {
        let step = async || {
            self.write().await?;
            let machine = world::pick(&self.cluster.with_role(&[Role::Receive, Role::Query]));
            self.query(&machine, world::percent(30)).await.map(drop)
        };
        tokio::try_join!(
            repeat(500..3000, end, step),
            repeat(15_000..60_000, end, async || self.delete().await),
        )
        .map(drop)
    }

    fn post(&self, path: &str) -> axum::http::request::Builder {
        Request::post(path).header("x-scope-orgid", self.name)
    }

    fn form(&self, path: &str, fields: &[(&str, String)]) -> Request {
        let body = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(fields)
            .finish();
        let request = self
            .post(path)
            .header("content-type", "application/x-www-form-urlencoded");
        request.body(body.into()).unwrap()
    }

    /// Sends one scrape. Retries arrive out of order, and some repeat an acknowledged request.
    async fn write(&self) -> Result<()> {
        let (at, deadline) = (world::now(), world::elapsed() + RETRY_TIME);
        let samples: Vec<Sample> = active_series(at).map(|series| (series, at)).collect();
        let series = samples.iter().map(|&sample| {
            let mut ledger = self.ledger.borrow_mut();
            ledger.send(sample);
            let labels = [("__name__", "m"), ("series", &sample.0.to_string())];
            AnySeries::new(&labels, &[(at, ledger.value(sample))])
        });
        let body = encode_v1(&series.collect::<Vec<_>>());
        while world::elapsed() < deadline {
            let machine = world::pick(&self.cluster.with_role(&[Role::Receive]));
            let request = self.post("/api/v1/write").header("content-encoding", "identity");
            match machine.call(request.body(Body::from(body.clone()))?).await {
                Some((StatusCode::NO_CONTENT, _)) => {
                    world::trace("write_acknowledged", format_args!("{} {} {at}", machine.ip, self.name));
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
        Ok(())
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
            let response = machine.call(self.form("/api/v1/admin/tsdb/delete_series", &fields));
            if let Some((StatusCode::NO_CONTENT, _)) = response.await {
                world::trace("deletion_confirmed", format_args!("{} {fields:?}", self.name));
                self.ledger.borrow_mut().confirm_deletion(number, world::elapsed());
                break;
            }
            world::sleep_ms(1000..3000).await;
        }
        Ok(())
    }

    /// Reads all raw samples, or counts them by a range query, which the result cache may serve. Fails on a violation.
    pub(crate) async fn query(&self, machine: &Machine, counts: bool) -> Result<Outcome> {
        let (started, end) = (world::elapsed(), world::now() + 10 * MINUTE);
        let request = if counts {
            let query = ("query", format!("sum(count_over_time(m[{COUNT_STEP}ms]))"));
            let (start, step) = (("start", seconds(EPOCH)), ("step", seconds(COUNT_STEP)));
            self.form("/api/v1/query_range", &[query, start, ("end", seconds(end)), step])
        } else {
            let query = ("query", r#"{__name__=~".+"}[1d]"#.to_owned());
            self.form("/api/v1/query", &[query, ("time", seconds(end))])
        };
        let body = match machine.call(request).await {
            Some((StatusCode::OK, body)) => serde_json::from_str::<Value>(&body)?,
            response => {
                world::trace("query_failed", format_args!("{} {response:?}", machine.ip));
                return Ok(Outcome::Incomplete(format!("{response:?}")));
            }
        };
        let matrix = body["data"]["result"].as_array().context("a response has no result")?;
        let (ledger, warnings) = (self.ledger.borrow(), body.get("warnings"));
        let checked = match counts {
            true => (ledger.check_counts(matrix, (COUNT_STEP, end), started, warnings.is_some())).map(|()| 0),
            false => ledger.check_samples(matrix, started, warnings.is_some()),
        };
        let query = format!("query of {} at {} from {started:?}", self.name, machine.ip);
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

fn seconds(milliseconds: i64) -> String {
    format!("{}.{:03}", milliseconds / 1000, milliseconds % 1000)
}
