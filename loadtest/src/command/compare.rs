//! `loadtest compare`: measures the load that the arguments describe, or the suite of `make bench`.

use super::{LoadArguments, parse_duration};
use crate::{
    benchmark::{
        bucket, cluster,
        compare::{Extent, Row, contest, contest_thanos, queries_table, table},
        dashboards, history,
        html::{page, suite_page},
        markdown::{benchmarks, contents},
        suite,
        target::{Binaries, Contestant},
    },
    driver::{
        mixed::with_room,
        report::{progress_bar, write_json},
        write::{Plan, one_window_start},
    },
    harness::{
        clock::{now_ms, today},
        http::Url,
    },
    workload::wire::Protocol,
};
use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use std::{path::PathBuf, time::Duration};

/// Arguments of `loadtest compare`.
#[derive(clap::Args)]
pub struct CompareArguments {
    /// Servers to measure, in this order (repeatable) [default: all that are installed].
    #[arg(long = "server", value_enum)]
    servers: Vec<Contestant>,
    /// Number of rounds; several show how much the figures vary. A suite reports its best round.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    #[command(flatten)]
    load: LoadArguments,
    /// Directory for the servers' data; needs several gigabytes on a real disk.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    dir: PathBuf,
    /// The Prometheus binary [default: the one under NARTHEX_PEERS, otherwise Debian's].
    #[arg(long)]
    prometheus: Option<PathBuf>,
    /// The VictoriaMetrics binary [default: the one under NARTHEX_PEERS, otherwise Debian's].
    #[arg(long)]
    victoria_metrics: Option<PathBuf>,
    /// Also measure ingestion by this `thanos` binary, as a single Thanos Receive; with --bucket, its store gateway.
    #[arg(long, value_name = "FILE", conflicts_with = "suite")]
    thanos: Option<PathBuf>,
    /// How often to run each query of `loadtest query` after the load; 0 skips them.
    #[arg(long = "queries", value_name = "TIMES", default_value_t = 20)]
    questions: u32,
    /// Also measure concurrent reads and writes, each phase for this long. Scrapes are then at most a second apart.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    mixed: Option<Duration>,
    /// Write the result to this file as an HTML page with charts.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Run a fixed suite of loads instead of the one that the other options describe, and print Markdown tables. A
    /// round takes about 15 minutes.
    #[arg(long, conflicts_with_all = ["questions", "mixed"])]
    suite: bool,
    /// Measure the cost of queries in replicated rings beside one node, instead of comparing servers.
    #[arg(long, conflicts_with_all = ["suite", "servers", "rounds", "questions", "mixed", "html", "thanos", "json", "churn", "jitter", "replicas", "tenants"])]
    cluster: bool,
    /// Measure dashboard queries on one node, on a ring, and on a ring after a rolling restart or a cut, beside VictoriaMetrics.
    #[arg(long, conflicts_with_all = ["cluster", "suite", "servers", "rounds", "questions", "mixed", "html", "thanos", "json", "replicas", "tenants", "late"])]
    dashboards: bool,
    /// Measure graphs and SLO rules over a month of history on one node and on a ring, beside VictoriaMetrics and
    /// Prometheus. It has a load of its own.
    #[arg(long, conflicts_with_all = ["dashboards", "bucket", "cluster", "suite", "servers", "rounds", "questions", "mixed", "html", "thanos", "json", "replicas", "tenants", "late", "churn", "jitter", "scrapes", "step", "series"])]
    history: bool,
    /// Measure cold queries over one block of a day in a bucket with 30 ms of latency, beside Thanos. The block is kept in
    /// --dir for the next run, and takes 4 kB for each series.
    #[arg(long, requires = "thanos", conflicts_with_all = ["dashboards", "cluster", "suite", "servers", "rounds", "questions", "mixed", "html", "json", "replicas", "tenants", "late", "churn", "jitter", "scrapes", "step"])]
    bucket: bool,
    /// Divide the suite's series counts by this, for a smoke test; the figures are then meaningless.
    #[arg(long, value_name = "NUMBER", requires = "suite", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    fraction: u32,
    /// Also write the suite's tables to this file.
    #[arg(long, value_name = "FILE", requires = "suite")]
    markdown: Option<PathBuf>,
}

impl CompareArguments {
    pub(super) fn run(self) -> anyhow::Result<bool> {
        let installed = Binaries::default();
        let binaries = Binaries {
            prometheus: self.prometheus.clone().unwrap_or(installed.prometheus),
            victoria_metrics: self.victoria_metrics.clone().unwrap_or(installed.victoria_metrics),
        };
        if self.suite {
            return self.run_suite(&binaries);
        }
        if let Some(thanos) = self.thanos.as_ref().filter(|_| self.bucket) {
            println!("{}", bucket::run(&self.dir, self.load.series, thanos)?);
            return Ok(true);
        }
        if self.history {
            let peers = [Contestant::VictoriaMetrics, Contestant::Prometheus];
            if let Some(why) = peers.iter().find_map(|peer| peer.missing(&binaries)) {
                bail!("{why}");
            }
            println!("{}", history::run(&self.dir, &binaries)?);
            return Ok(true);
        }
        let now = now_ms();
        let plan = self.load.plan(Url::parse("http://127.0.0.1:1")?, now)?;
        let plan = match self.mixed {
            Some(_) => with_room(plan),
            None => Plan {
                start: one_window_start(now, plan.scrapes, plan.step),
                ..plan
            },
        };
        if self.cluster {
            println!("{}", cluster::run(&self.dir, &plan, self.load.series)?);
            return Ok(true);
        }
        let fleet = self.load.fleet(plan.step, Vec::new())?;
        if self.dashboards {
            if let Some(why) = Contestant::VictoriaMetrics.missing(&binaries) {
                bail!("{why}");
            }
            let report = dashboards::run(&self.dir, &plan, &fleet, &binaries)?;
            println!("{}\n\n{report}", self.load.describe());
            return Ok(true);
        }
        let mut rows = Vec::new();
        let mut contestants = self.contestants(&binaries)?;
        if plan.protocol == Protocol::V2 && contestants.contains(&Contestant::Floor) {
            eprintln!("left out: the floor takes remote write 1.0");
            contestants.retain(|contestant| *contestant != Contestant::Floor);
        }
        let extent = Extent {
            settle: self.load.settle,
            questions: self.questions,
            mixed: self.mixed,
        };
        for contestant in contestants.repeat(self.rounds) {
            let bar = progress_bar(self.load.samples());
            bar.set_message(format!("{contestant:?}"));
            let progress = |samples| bar.inc(samples);
            let row = contest(contestant, &binaries, &self.dir, &plan, &fleet, extent, &progress);
            bar.finish_and_clear();
            rows.push(row.with_context(|| format!("measure {contestant:?}"))?);
        }
        for binary in std::iter::repeat_n(&self.thanos, self.rounds).flatten() {
            rows.push(contest_thanos(binary, &self.dir, &plan, &fleet, extent).context("measure Thanos")?);
        }
        println!("{}\n\n{}", self.load.describe(), table(&rows));
        println!(
            "\nNarthex acknowledges after the fsync, the others before it. Servers are killed before the restart, except \
             VictoriaMetrics, which gets SIGTERM because it would lose what it holds in memory."
        );
        if self.questions > 0 {
            println!("\n{}", queries_table(&rows));
        }
        for row in &rows {
            if let Some(mixed) = row.mixed {
                println!("\n{}: {mixed}", row.server);
            }
        }
        write_json(self.load.json.as_deref(), &rows)?;
        if let Some(path) = &self.html {
            let page = page(&self.load.describe(), &rows);
            std::fs::write(path, page).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(rows
            .iter()
            .all(|row| row.outcome.refused == 0 && row.outcome.unknown == 0))
    }

    fn run_suite(&self, binaries: &Binaries) -> anyhow::Result<bool> {
        let contestants = self.contestants(binaries)?;
        eprintln!("{} × about a quarter of an hour: {}", self.rounds, contents());
        let measured = suite::run(&contestants, binaries, &self.dir, self.rounds, self.fraction as usize)?;
        let today = today()?;
        let text = benchmarks(&today, &measured);
        print!("{text}");
        if let Some(path) = &self.markdown {
            std::fs::write(path, text).with_context(|| format!("write {}", path.display()))?;
        }
        if let Some(path) = &self.html {
            let mut parts: Vec<(String, Vec<&Row>)> = Vec::new();
            for one in &measured {
                match parts.last_mut().filter(|(name, _)| name == one.part.name) {
                    Some((_, rows)) => rows.push(&one.row),
                    None => parts.push((one.part.name.to_owned(), vec![&one.row])),
                }
            }
            let run = format!("The suite on {today}: {}.", contents());
            std::fs::write(path, suite_page(&run, &parts)).with_context(|| format!("write {}", path.display()))?;
        }
        let rows: Vec<&Row> = measured.iter().map(|one| &one.row).collect();
        write_json(self.load.json.as_deref(), &rows)?;
        Ok(rows
            .iter()
            .all(|row| row.outcome.refused == 0 && row.outcome.unknown == 0))
    }

    fn contestants(&self, binaries: &Binaries) -> anyhow::Result<Vec<Contestant>> {
        let mut contestants = Vec::new();
        let queried = if self.servers.is_empty() {
            Contestant::value_variants()
        } else {
            &self.servers
        };
        for &contestant in queried {
            match contestant.missing(binaries) {
                Some(why) if !self.servers.is_empty() => bail!("{why}"),
                Some(why) => eprintln!("left out: {why}"),
                None => contestants.push(contestant),
            }
        }
        ensure!(!contestants.is_empty(), "there is no server to measure");
        Ok(contestants)
    }
}
