//! Runs the query mix against a server: sequentially to measure cost, or at a fixed rate to measure latency.

use crate::{
    harness::{
        api::seconds,
        http::{Client, Url, form},
        meter::cpu_time,
    },
    workload::queries::{NamedQuery, QUERIES},
};
use anyhow::{Context, ensure};
use hdrhistogram::Histogram;
use serde::Serialize;
use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

/// Time range of range queries, in milliseconds.
const GRAPH_SPAN: i64 = 45 * 60 * 1000;

/// Step of range queries, in milliseconds.
const GRAPH_STEP: i64 = 15_000;

/// Number of passes over all queries. Noise from other processes lasts seconds, so some pass is likely to avoid it.
const ROUNDS: u32 = 4;

/// The server to query and the evaluation time.
#[derive(Debug, Clone)]
pub struct QueryClient {
    /// Base URL of the server's query API.
    pub url: Url,
    /// Headers on every request.
    pub headers: Vec<(String, String)>,
    /// The latest time to query, in milliseconds.
    pub time: i64,
    /// Timeout for each response.
    pub timeout: Duration,
}

/// The cost of one query.
#[derive(Debug, Clone, Serialize)]
pub struct Cost {
    /// The query's name.
    pub name: &'static str,
    /// The PromQL expression.
    pub query: &'static str,
    /// The lowest latency, in milliseconds.
    pub best_ms: f64,
    /// Server CPU milliseconds per query: the mean of the cheapest round.
    pub cpu_ms: f64,
    /// Size of the response body.
    pub bytes: usize,
    /// The status and error message, if the server rejected the query.
    pub refusal: Option<String>,
}

impl QueryClient {
    fn client(&self) -> Client {
        // Bypass the result cache, which would otherwise serve the repeated queries.
        let no_store = [("Cache-Control".to_owned(), "no-store".to_owned())];
        Client::new(&self.url, &[&self.headers[..], &no_store].concat(), self.timeout)
    }

    fn path(&self, query: &NamedQuery) -> String {
        let end = seconds(self.time);
        let base = self.url.path.trim_end_matches('/');
        if query.over_time {
            let (start, step) = (seconds(self.time - GRAPH_SPAN), seconds(GRAPH_STEP));
            let parameters = [
                ("query", query.query),
                ("start", &start),
                ("end", &end),
                ("step", &step),
                // Disables the result cache of VictoriaMetrics; other servers ignore the parameter.
                ("nocache", "1"),
            ];
            format!("{base}/api/v1/query_range?{}", form(&parameters))
        } else {
            format!(
                "{base}/api/v1/query?{}",
                form(&[("query", query.query), ("time", &end)])
            )
        }
    }

    /// Runs each query once to warm up, then about `repeat` times, and measures the CPU time of process `pid`. Within a
    /// round a query is repeated back to back, so that work the server defers is counted too.
    pub fn costs(&self, pid: u32, repeat: u32) -> anyhow::Result<Vec<Cost>> {
        ensure!(repeat > 0, "each query must run at least once");
        let in_context = |query: &NamedQuery| format!("ask {}", query.query);
        let first = |query| self.first(query).with_context(|| in_context(query));
        let mut costs = QUERIES.iter().map(first).collect::<anyhow::Result<Vec<_>>>()?;
        for _ in 0..ROUNDS {
            for (query, cost) in QUERIES.iter().zip(&mut costs) {
                self.round(query, pid, repeat.div_ceil(ROUNDS), cost)
                    .with_context(|| in_context(query))?;
            }
        }
        Ok(costs)
    }

    fn first(&self, query: &NamedQuery) -> anyhow::Result<Cost> {
        let first = self.client().get(&self.path(query))?;
        Ok(Cost {
            name: query.name,
            query: query.query,
            best_ms: f64::INFINITY,
            cpu_ms: f64::INFINITY,
            bytes: first.body.len(),
            refusal: (first.status != 200).then(|| format!("{}: {}", first.status, first.text())),
        })
    }

    /// Runs a query `repeat` times and updates the minima in `cost`.
    fn round(&self, query: &NamedQuery, pid: u32, repeat: u32, cost: &mut Cost) -> anyhow::Result<()> {
        let (mut client, path) = (self.client(), self.path(query));
        let before = cpu_time(pid)?;
        for _ in 0..repeat {
            let sent_at = Instant::now();
            client.get(&path)?;
            cost.best_ms = cost.best_ms.min(sent_at.elapsed().as_secs_f64() * 1e3);
        }
        let used = (cpu_time(pid)? - before).as_secs_f64() * 1e3;
        cost.cpu_ms = cost.cpu_ms.min(used / f64::from(repeat));
        Ok(())
    }

    /// Runs `rate` queries per second in round-robin order until `stop` is set or `time` has passed. Returns latencies
    /// in microseconds, measured from when each query was due.
    ///
    /// # Errors
    ///
    /// Fails if a request fails or its status is not 200.
    pub fn pace(&self, rate: f64, time: Duration, stop: &AtomicBool) -> anyhow::Result<Histogram<u64>> {
        ensure!(rate > 0.0, "the query rate must be positive");
        let workers = 4;
        let started = Instant::now();
        let latencies: Vec<anyhow::Result<Histogram<u64>>> = thread::scope(|scope| {
            let threads: Vec<_> = (0..workers)
                .map(|worker| scope.spawn(move || self.worker(worker, workers, rate, started, time, stop)))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("a connection's thread does not panic"))
                .collect()
        });
        let mut all = Histogram::new(3)?;
        for worker in latencies {
            all.add(worker?)?;
        }
        Ok(all)
    }

    fn worker(
        &self,
        worker: usize,
        workers: usize,
        rate: f64,
        started: Instant,
        time: Duration,
        stop: &AtomicBool,
    ) -> anyhow::Result<Histogram<u64>> {
        let (mut client, mut latencies) = (self.client(), Histogram::new(3)?);
        for number in (worker..).step_by(workers) {
            let passed = Duration::from_secs_f64(number as f64 / rate);
            while started.elapsed() < passed && !stop.load(Ordering::Relaxed) {
                thread::sleep(passed.saturating_sub(started.elapsed()).min(Duration::from_millis(20)));
            }
            if passed >= time || stop.load(Ordering::Relaxed) {
                break;
            }
            let query = &QUERIES[number % QUERIES.len()];
            let response = client.get(&self.path(query))?;
            ensure!(
                response.status == 200,
                "{}: {} {}",
                query.query,
                response.status,
                response.text()
            );
            latencies.record((started + passed).elapsed().as_micros() as u64)?;
        }
        Ok(latencies)
    }
}

/// Formats the costs as a table.
pub fn costs_table(costs: &[Cost]) -> String {
    let line = |cost: &Cost| match &cost.refusal {
        Some(refusal) => format!("{:<24} refused: {}", cost.name, refusal.trim()),
        None => format!(
            "{:<24} {:>9.1} {:>9.1} {:>10}",
            cost.name, cost.best_ms, cost.cpu_ms, cost.bytes
        ),
    };
    let head = format!("{:<24} {:>9} {:>9} {:>10}", "question", "best ms", "CPU ms", "bytes");
    std::iter::once(head)
        .chain(costs.iter().map(line))
        .collect::<Vec<_>>()
        .join("\n")
}
