//! Measures one node with many senders and with many series (`make scale`).
//!
//! `scale senders` keeps 10,000 connections open and reports the peak memory. `scale series` compares the CPU time per
//! sample at ten million active series with that at one million, and needs 16 GiB of memory. Without an argument, both run.
#![expect(clippy::disallowed_methods, reason = "a benchmark runs real processes in real time")]

use anyhow::{Result, bail, ensure};
use loadtest::{
    harness::{
        clock::now_ms,
        http::Client,
        meter::{anonymous_memory, cpu_time},
        probe::compress,
        process::{Launch, Server},
    },
    workload::wire::{Body, LabelTable, Protocol},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{
    thread,
    time::{Duration, Instant},
};

const ROUNDS: usize = 3;
const SENDERS: usize = 10_000;
const SENDER_SERIES: usize = 20;
const SEND_INTERVAL: Duration = Duration::from_secs(5);
const BATCH: usize = 2_000;

/// Returns a request body with one sample for each of a host's series.
fn host(number: usize, series: usize) -> Body {
    let labels = |index: usize| {
        let labels = [
            ("__name__", format!("node_metric_{}", index / 10)),
            ("device", format!("device{}", index % 10)),
            ("instance", format!("host-{number}:9100")),
            ("job", "node".to_owned()),
        ];
        labels.map(|(name, value)| (name.to_owned(), value)).to_vec()
    };
    LabelTable::new(Protocol::V1, (0..series).map(labels)).body(&Vec::from_iter(0..series as u32), 1)
}

fn client(node: &Server) -> Client {
    Client::new(&node.launch().url, &[], Duration::from_secs(60))
}

/// Sends one scrape of every host, from several threads. A host without a client of its own uses its thread's client.
fn scrape(hosts: &mut [(Body, Option<Client>)], node: &Server, threads: usize, at: i64) -> Result<()> {
    let send = |hosts: &mut [(Body, Option<Client>)]| {
        let mut shared = client(node);
        hosts.iter_mut().try_for_each(|(body, own)| {
            (0..body.samples()).for_each(|sample| body.set(sample, (at % 1000 + sample as i64) as f64, at));
            let client = own.as_mut().unwrap_or(&mut shared);
            let response = client.post("/api/v1/write", Protocol::V1.headers(), &compress(body.bytes()))?;
            ensure!(response.status == 204, "{} {}", response.status, response.text());
            Ok(())
        })
    };
    thread::scope(|scope| {
        let parts = hosts.chunks_mut(hosts.len().div_ceil(threads));
        let threads: Vec<_> = parts.map(|part| scope.spawn(|| send(part))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("a sender does not panic"))
    })
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// Keeps all senders connected to one node, and returns its peak resident MiB.
fn senders() -> Result<f64> {
    let dir = tempfile::tempdir()?;
    let node = Launch::narthex(dir.path())?.start()?;
    let hosts = (0..SENDERS).map(|number| (host(number, SENDER_SERIES), Some(client(&node))));
    let mut hosts: Vec<_> = hosts.collect();
    for _ in 0..4 {
        let began = Instant::now();
        scrape(&mut hosts, &node, 32, now_ms())?;
        let metrics = node.api().get("/metrics")?.text();
        let open = metrics
            .lines()
            .find_map(|line| line.strip_prefix("narthex_connections{listener=\"http\"} "));
        let open: usize = open.unwrap_or_default().parse()?;
        ensure!(
            open >= SENDERS,
            "only {open} connections are open; the hard limit of open files must be 20,000"
        );
        thread::sleep(SEND_INTERVAL.saturating_sub(began.elapsed()));
    }
    Ok(node.usage()?.resident_peak as f64 / f64::from(1 << 20))
}

/// Writes `count` series to one node. Returns the CPU nanoseconds per sample of a known series, and the bytes of memory
/// per series.
fn series(count: usize) -> Result<(f64, u64)> {
    let dir = tempfile::tempdir()?;
    let node = Launch::narthex(dir.path())?.start()?;
    let mut hosts: Vec<_> = (0..count / BATCH).map(|number| (host(number, BATCH), None)).collect();
    let (mut at, mut figures) = (now_ms(), Vec::new());
    // The first round creates the series. Every round has at least ten million samples.
    let scrapes = (10_000_000 / count).max(2);
    for _ in 0..=ROUNDS {
        let before = cpu_time(node.pid())?;
        for _ in 0..scrapes {
            at += 1_001;
            scrape(&mut hosts, &node, 4, at)?;
        }
        figures.push((cpu_time(node.pid())? - before).as_nanos() as f64 / (count * scrapes) as f64);
    }
    Ok((
        median(figures.split_off(1)),
        anonymous_memory(node.pid())? / count as u64,
    ))
}

fn main() -> Result<()> {
    let only = std::env::args().nth(1);
    let (with_senders, with_series) = match only.as_deref() {
        None => (true, true),
        Some("senders") => (true, false),
        Some("series") => (false, true),
        Some(_) => bail!("usage: scale [senders|series]"),
    };
    if with_senders {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )?;
        let peak = median((0..ROUNDS).map(|_| senders()).collect::<Result<_>>()?);
        println!("{SENDERS} connected senders of {SENDER_SERIES} series: peak of {peak:.0} MiB, median of {ROUNDS}");
    }
    if with_series {
        let ((small, small_bytes), (large, large_bytes)) = (series(1_000_000)?, series(10_000_000)?);
        println!("CPU time per sample, median of {ROUNDS}:");
        println!("   1 million series: {small:.0} ns, {small_bytes} bytes per series");
        println!(
            "  10 million series: {large:.0} ns, {large_bytes} bytes per series; ratio {:.2}",
            large / small
        );
    }
    Ok(())
}
