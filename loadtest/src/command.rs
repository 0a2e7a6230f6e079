//! The command line: `loadtest write`, `query`, `verify`, `compare` and `floor`.

mod compare;

pub use compare::CompareArguments;

use crate::{
    benchmark::floor::serve,
    driver::{
        ledger::{Ledger, LedgerWorkload, Run},
        outcome::{Latency, Outcome},
        query::{QueryClient, costs_table},
        report::{Report, progress_bar, settle, write_json},
        verify::verify,
        write::{Observer, Order, Plan, Snappy, Writing, last_scrapes_start},
    },
    harness::{
        api::Api,
        clock::{now_ms, run_name},
        http::{Url, parse_header},
        meter::Usage,
    },
    workload::{
        fleet::{Fleet, Shape},
        late::Late,
        population::Workload,
        wire::Protocol,
    },
};
use anyhow::{Context, ensure};
use clap::{Parser, ValueEnum};
use indicatif::ProgressBar;
use std::{net::SocketAddr, path::PathBuf, sync::atomic::AtomicBool, time::Duration};

/// Writes samples to a remote write endpoint, measures the server, and verifies what it stored.
#[derive(Parser)]
#[command(name = "loadtest", version)]
pub enum Command {
    /// Write generated series, one scrape at a time.
    Write(Box<WriteArguments>),
    /// Run dashboard queries over those series and measure their cost, or their latency at a fixed rate.
    Query(QueryArguments),
    /// Read back every sample in a ledger and compare.
    Verify(VerifyArguments),
    /// Measure Narthex and its installed peers side by side.
    Compare(Box<CompareArguments>),
    /// Run a minimal receiver, as a lower bound for the cost of ingestion.
    Floor(FloorArguments),
}

impl Command {
    /// Runs the command. Returns `false` if the server rejected, lost or altered samples.
    pub fn run(self) -> anyhow::Result<bool> {
        match self {
            Command::Write(arguments) => arguments.run(),
            Command::Query(arguments) => arguments.run(),
            Command::Verify(arguments) => arguments.run(),
            Command::Compare(arguments) => arguments.run(),
            Command::Floor(FloorArguments { address, dir }) => serve(address, &dir).map(|()| true),
        }
    }
}

/// Options for the generated series and the requests that carry them.
#[derive(clap::Args)]
struct LoadArguments {
    /// Number of series.
    #[arg(long, default_value_t = 100_000)]
    series: usize,
    /// Number of scrapes.
    #[arg(long, default_value_t = 200)]
    scrapes: u64,
    /// Time between scrapes.
    #[arg(long, default_value = "15s", value_parser = parse_duration)]
    step: Duration,
    /// Percentage of the series that is replaced by new ones in each scrape, host by host.
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0)]
    churn: f64,
    /// Percentage of each host's scrapes that is 3 to 8 ms late.
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0)]
    jitter: f64,
    /// Number of HA replicas that scrape the same targets; their series get a `replica` label.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    replicas: usize,
    /// Tenants that share the series.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    tenants: usize,
    /// Header that carries the tenant.
    #[arg(long, value_name = "NAME", default_value = "THANOS-TENANT")]
    tenant_header: String,
    /// Percentage of the series that gets an extra, out-of-order sample in each scrape.
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0)]
    late: f64,
    /// Maximum age of out-of-order samples.
    #[arg(long, value_name = "DURATION", default_value = "30m", value_parser = parse_duration)]
    late_by: Duration,
    /// Samples per request.
    #[arg(long, default_value_t = 2_000)]
    batch: usize,
    /// Samples of each series in a request.
    #[arg(long, default_value_t = 1)]
    samples_each: usize,
    /// Connections, each with one request in flight.
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Order of the series in a scrape.
    #[arg(long, value_enum, default_value = "steady")]
    order: OrderArgument,
    /// Remote write version.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    protocol: u8,
    /// Compress every request (standard), or compress once and patch in new samples (patched), which is cheaper for the
    /// generator and costs the server about the same.
    #[arg(long, value_enum, default_value = "standard")]
    snappy: SnappyArgument,
    /// How long to wait after the last response before measuring the server again.
    #[arg(long, default_value = "5s", value_parser = parse_duration)]
    settle: Duration,
    /// Write the result to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// Arguments of `loadtest write`.
#[derive(clap::Args)]
pub struct WriteArguments {
    /// The remote write endpoint.
    #[arg(long, default_value = "http://127.0.0.1:10902/api/v1/write")]
    url: String,
    /// Header on every request, as "NAME: VALUE" (repeatable).
    #[arg(long = "header", value_name = "HEADER")]
    headers: Vec<String>,
    /// Label on every series, as NAME=VALUE (repeatable).
    #[arg(long = "label", value_name = "NAME=VALUE", conflicts_with = "ledger")]
    labels: Vec<String>,
    #[command(flatten)]
    load: LoadArguments,
    /// Timestamp of the first scrape in milliseconds [default: chosen so that the last scrape is now].
    #[arg(long)]
    start: Option<i64>,
    /// Samples per second over all connections.
    #[arg(long, conflicts_with = "saturate")]
    rate: Option<f64>,
    /// Send as fast as the server responds (the default).
    #[arg(long)]
    saturate: bool,
    /// Generate all requests in advance, so that the generator uses almost no CPU during the run.
    #[arg(long)]
    ahead: bool,
    /// Maximum retries of a request after a temporary failure.
    #[arg(long, default_value_t = 10)]
    retries: u32,
    /// Write verifiable samples and record their acknowledgements in this file, for `loadtest verify`.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["churn", "jitter", "replicas", "tenants", "late"])]
    ledger: Option<PathBuf>,
    /// Process id of the server, to measure its resource usage.
    #[arg(long)]
    pid: Option<u32>,
}

/// The result of a completed write run.
struct WriteRun {
    outcome: Outcome,
    /// The server's resource usage before the first request.
    server_before: Option<Usage>,
    /// CPU seconds used by this process since the first request.
    generator_cpu_seconds: f64,
}

#[derive(Clone, Copy, ValueEnum)]
enum SnappyArgument {
    Standard,
    Patched,
}

#[derive(Clone, Copy, ValueEnum)]
enum OrderArgument {
    Steady,
    Shuffled,
}

/// Arguments of `loadtest query`.
#[derive(clap::Args)]
pub struct QueryArguments {
    /// Base URL of the server's query API.
    #[arg(long, default_value = "http://127.0.0.1:10902")]
    url: String,
    /// Header on every request, as "NAME: VALUE" (repeatable).
    #[arg(long = "header", value_name = "HEADER")]
    headers: Vec<String>,
    /// Latest time to query, in milliseconds [default: now].
    #[arg(long)]
    time: Option<i64>,
    /// Process id of the server, to measure the cost of each query.
    #[arg(long, required_unless_present = "rate")]
    pid: Option<u32>,
    /// How often to run each query.
    #[arg(long, default_value_t = 20)]
    repeat: u32,
    /// Run this many queries per second instead, and report their latency.
    #[arg(long, value_name = "PER_SECOND", conflicts_with = "repeat")]
    rate: Option<f64>,
    /// How long to run at that rate.
    #[arg(long = "for", value_name = "DURATION", default_value = "1m", value_parser = parse_duration)]
    time_span: Duration,
    /// Write the result to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// Arguments of `loadtest verify`.
#[derive(clap::Args)]
pub struct VerifyArguments {
    /// Base URL of the server's query API.
    #[arg(long, default_value = "http://127.0.0.1:10902")]
    url: String,
    /// Header on every request, as "NAME: VALUE" (repeatable).
    #[arg(long = "header", value_name = "HEADER")]
    headers: Vec<String>,
    /// The ledger file written by `loadtest write`.
    #[arg(long, value_name = "FILE")]
    ledger: PathBuf,
    /// Write the result to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// Arguments of `loadtest floor`.
#[derive(clap::Args)]
pub struct FloorArguments {
    /// Address for remote write 1.0.
    #[arg(long, default_value = "127.0.0.1:10912")]
    address: SocketAddr,
    /// Directory for its write-ahead logs.
    #[arg(long, value_name = "FOLDER")]
    dir: PathBuf,
}

impl LoadArguments {
    /// Builds a plan for `url` whose scrapes end at `now`.
    fn plan(&self, url: Url, now: i64) -> anyhow::Result<Plan> {
        let step = self.step.as_millis() as i64;
        ensure!(step > 0, "the step between scrapes must be at least 1 ms");
        let late = Late {
            share: self.late / 100.0,
            age_max: self.late_by.as_millis() as i64,
        };
        Ok(Plan {
            scrapes: self.scrapes,
            step,
            batch: self.batch,
            samples_each: self.samples_each,
            connections: self.connections,
            order: self.order.into(),
            late: (self.late != 0.0).then_some(late),
            tenant_header: self.tenant_header.clone(),
            protocol: protocol(self.protocol),
            snappy: match self.snappy {
                SnappyArgument::Standard => Snappy::Standard,
                SnappyArgument::Patched => Snappy::Patched,
            },
            ..Plan::new(url, now)
        })
    }

    /// Builds the simulated fleet, with `step` milliseconds between scrapes.
    fn fleet(&self, step: i64, labels: Vec<(String, String)>) -> anyhow::Result<Fleet> {
        Fleet::new(Shape {
            series: self.series,
            labels,
            churn: self.churn / 100.0,
            replicas: self.replicas,
            tenants: self.tenants,
            step,
        })?
        .with_jitter(self.jitter / 100.0)
    }

    /// Returns the estimated number of samples in the run, for the progress bar.
    fn samples(&self) -> u64 {
        let scrapes = (self.series * self.replicas) as u64 * self.scrapes;
        scrapes + (scrapes as f64 * self.late / 100.0) as u64
    }

    /// Returns a one-line description of the load.
    fn describe(&self) -> String {
        let mut text = format!(
            "{} series × {} scrapes, {} samples per request, {} of each series, {} connections, remote write {}.0",
            self.series, self.scrapes, self.batch, self.samples_each, self.connections, self.protocol,
        );
        text += if Order::from(self.order) == Order::Steady {
            ", steady order"
        } else {
            ", shuffled order"
        };
        if let SnappyArgument::Patched = self.snappy {
            text += ", patched snappy";
        }
        if self.churn > 0.0 {
            text += &format!(", {} % replaced each scrape", self.churn);
        }
        if self.jitter > 0.0 {
            text += &format!(", {} % of scrapes late", self.jitter);
        }
        if self.replicas > 1 {
            text += &format!(", {} replicas", self.replicas);
        }
        if self.tenants > 1 {
            text += &format!(", {} tenants", self.tenants);
        }
        if self.late > 0.0 {
            text += &format!(", {} % late by up to {} s", self.late, self.late_by.as_secs());
        }
        text
    }
}

impl WriteArguments {
    fn run(self) -> anyhow::Result<bool> {
        let plan = self.plan()?;
        let bar = progress_bar(self.load.samples());
        let stop = AtomicBool::new(false);
        let driven = match &self.ledger {
            None => {
                bar.set_message("generating the series");
                let fleet = self.load.fleet(plan.step, parse_labels(&self.labels)?)?;
                self.drive(&plan, &fleet, &(), &stop, &bar)?
            }
            Some(path) => {
                let run = Run {
                    name: run_name(),
                    series: self.load.series,
                    start: plan.start,
                    step: plan.step,
                };
                let ledger = Ledger::new(run.clone(), Some(path))?;
                let driven = self.drive(&plan, &LedgerWorkload(run), &ledger, &stop, &bar)?;
                ledger.finish()?;
                driven
            }
        };
        bar.finish_and_clear();
        let server = match (self.pid, driven.server_before) {
            (Some(pid), Some(before)) => Some(settle(pid, before, self.load.settle, driven.outcome.samples)?),
            _ => None,
        };
        let report = Report {
            outcome: driven.outcome,
            generator_cpu_seconds: driven.generator_cpu_seconds,
            server,
        };
        println!("{}", report.summary());
        write_json(self.load.json.as_deref(), &report)?;
        Ok(report.outcome.refused == 0 && report.outcome.unknown == 0)
    }

    fn drive(
        &self,
        plan: &Plan,
        workload: &impl Workload,
        observer: &dyn Observer,
        stop: &AtomicBool,
        bar: &ProgressBar,
    ) -> anyhow::Result<WriteRun> {
        let progress = |samples| bar.inc(samples);
        let mut writing = Writing::new(plan, workload, observer, stop, &progress)?;
        if self.ahead {
            bar.set_message("generating the requests");
            ensure!(
                writing.make_ahead()?,
                "not enough memory to generate all requests in advance"
            );
        }
        bar.set_message("writing");
        let server_before = self.pid.map(Usage::of).transpose()?;
        let own_before = Usage::own()?.cpu();
        let outcome = writing.go();
        Ok(WriteRun {
            outcome,
            server_before,
            generator_cpu_seconds: Usage::own()?.cpu() - own_before,
        })
    }

    fn plan(&self) -> anyhow::Result<Plan> {
        let now = now_ms();
        let plan = self.load.plan(Url::parse(&self.url)?, now)?;
        Ok(Plan {
            headers: parse_headers(&self.headers)?,
            start: self
                .start
                .unwrap_or_else(|| last_scrapes_start(now, plan.scrapes, plan.step)),
            rate: self.rate,
            retries: self.retries,
            ..plan
        })
    }
}

impl From<OrderArgument> for Order {
    fn from(order: OrderArgument) -> Self {
        match order {
            OrderArgument::Steady => Order::Steady,
            OrderArgument::Shuffled => Order::Shuffled,
        }
    }
}

fn protocol(version: u8) -> Protocol {
    if version == 2 { Protocol::V2 } else { Protocol::V1 }
}

impl QueryArguments {
    fn run(self) -> anyhow::Result<bool> {
        let query_client = QueryClient {
            url: Url::parse(&self.url)?,
            headers: parse_headers(&self.headers)?,
            time: self.time.unwrap_or_else(now_ms),
            timeout: Duration::from_secs(120),
        };
        if let Some(rate) = self.rate {
            let latency = Latency::of(&query_client.pace(rate, self.time_span, &AtomicBool::new(false))?);
            println!(
                "responses p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms",
                latency.p50, latency.p99, latency.max
            );
            write_json(self.json.as_deref(), &latency)?;
            return Ok(true);
        }
        let pid = self.pid.context("--pid names the server's process")?;
        let costs = query_client.costs(pid, self.repeat)?;
        println!("{}", costs_table(&costs));
        write_json(self.json.as_deref(), &costs)?;
        Ok(costs.iter().all(|cost| cost.refusal.is_none()))
    }
}

impl VerifyArguments {
    fn run(self) -> anyhow::Result<bool> {
        let ledger = Ledger::read(&self.ledger)?;
        let headers = parse_headers(&self.headers)?;
        let mut api = Api::new(&Url::parse(&self.url)?, &headers, Duration::from_secs(60));
        let bar = progress_bar(ledger.run().series as u64 * ledger.scrapes());
        bar.set_message("reading back");
        let findings = verify(&mut api, &ledger, &|samples| bar.inc(samples))?;
        bar.finish_and_clear();
        println!("{findings}");
        write_json(self.json.as_deref(), &findings)?;
        Ok(findings.is_clean())
    }
}

fn parse_headers(headers: &[String]) -> anyhow::Result<Vec<(String, String)>> {
    headers.iter().map(|header| parse_header(header)).collect()
}

fn parse_labels(labels: &[String]) -> anyhow::Result<Vec<(String, String)>> {
    let pair = |label: &String| {
        let (name, value) = label
            .split_once('=')
            .with_context(|| format!("label {label:?} is not NAME=VALUE"))?;
        ensure!(
            !name.is_empty() && !value.is_empty(),
            "label {label:?} has an empty side"
        );
        Ok((name.to_owned(), value.to_owned()))
    };
    labels.iter().map(pair).collect()
}

/// Parses a duration such as `500ms`, `15s`, `5m` or `2h`.
pub fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    let milliseconds = model::time::parse_duration_setting(text).ok();
    let milliseconds = milliseconds.with_context(|| format!("invalid duration {text:?}; examples: 250ms, 15s, 1h"))?;
    Ok(Duration::from_millis(milliseconds as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_require_a_unit() {
        assert_eq!(parse_duration("15s").unwrap(), Duration::from_secs(15));
        assert_eq!(parse_duration("250ms").unwrap(), Duration::from_millis(250));
        assert_eq!(parse_duration("1d").unwrap(), Duration::from_secs(86_400));
        for bad in ["", "15", "s", "1x", "-1s", "1.5s"] {
            assert!(parse_duration(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn clap_definition_is_valid() {
        use clap::CommandFactory;
        Command::command().debug_assert();
    }
}
