//! Compacts and downsamples the same bucket with Narthex and with Thanos, and prints CPU time and peak memory.
//!
//! `compaction THANOS` runs the benchmark (`make compaction`). `compaction DIR SERIES DAYS INTERVAL_MS` only
//! writes a bucket that ends at the last midnight UTC.
#![expect(clippy::disallowed_methods, reason = "a benchmark runs real processes in real time")]

#[path = "../../tests/e2e/history.rs"]
mod history;

use anyhow::{Context, Result, bail, ensure};
use history::History;
use loadtest::harness::{
    clock::now_ms,
    meter::Usage,
    process::{free_port, narthex_binary},
};
use std::{
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

const DAY_MS: i64 = 86_400_000;
const ROUNDS: usize = 3;

fn main() -> Result<()> {
    let history = |start, series, days: i64, interval_ms| History {
        start,
        hours: days * 24,
        interval_ms,
        series,
        copies: 1,
        histogram: false,
    };
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments[..] {
        [dir, series, days, interval] => {
            let days: i64 = days.parse()?;
            let history = history(
                (now_ms() / DAY_MS - days) * DAY_MS,
                series.parse()?,
                days,
                interval.parse()?,
            );
            history.write(Path::new(dir))?;
            println!("wrote {} to {}", history.start, history.end());
            Ok(())
        }
        [thanos] => {
            // Align the start to the compaction ranges, so that every run forms the same blocks.
            let start = (now_ms() / (14 * DAY_MS) - 4) * 14 * DAY_MS;
            compare(Path::new(thanos), |series, interval| {
                history(start, series, 30, interval)
            })
        }
        _ => bail!("usage: compaction THANOS | compaction DIR SERIES DAYS INTERVAL_MS"),
    }
}

fn compare(thanos: &Path, history: impl Fn(usize, i64) -> History) -> Result<()> {
    let narthex = narthex_binary()?;
    let flags = ["--data-dir=work", &format!("--http-address=127.0.0.1:{}", free_port()?)];
    let (peer_cpu, peer_memory) = median(history(1000, 15_000), thanos, &flags, ROUNDS)?;
    println!("1,000 series x 30 days at 15 s, median of {ROUNDS}");
    println!("Thanos: {peer_cpu:.2} CPU-s, {peer_memory:.0} MiB");
    for format in ["columnar", "thanos"] {
        let flags = ["--data.dir=work", "--compact.block-format", format];
        let (cpu, memory) = median(history(1000, 15_000), &narthex, &flags, ROUNDS)?;
        println!(
            "Narthex, {format} format: {cpu:.2} CPU-s ({:.2}x), {memory:.0} MiB ({:.2}x)",
            cpu / peer_cpu,
            memory / peer_memory
        );
        for (name, series, interval) in [("series", 10_000, 15_000), ("scrape rate", 1000, 1500)] {
            let (cpu, larger) = median(history(series, interval), &narthex, &flags, 1)?;
            println!(
                "  10x the {name}: {cpu:.2} CPU-s, {larger:.0} MiB, {:.2}x the memory",
                larger / memory
            );
        }
    }
    Ok(())
}

/// The median CPU seconds and peak resident MiB of `program compact` on a new bucket.
fn median(history: History, program: &Path, flags: &[&str], rounds: usize) -> Result<(f64, f64)> {
    let (mut cpu, mut memory) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let dir = tempfile::tempdir()?;
        history.write(&dir.path().join("bucket"))?;
        let before = children_cpu()?;
        let mut child = Command::new(std::path::absolute(program)?)
            .args(["compact", "--consistency-delay=0s", "--log.level=error"])
            .arg("--objstore.config={type: FILESYSTEM, config: {directory: bucket}}")
            .args(flags)
            .current_dir(dir.path())
            .stdout(Stdio::null())
            .spawn()?;
        let mut peak = 0;
        while child.try_wait()?.is_none() {
            peak = peak.max(Usage::of(child.id()).map_or(0, |usage| usage.resident_peak));
            std::thread::sleep(Duration::from_millis(5));
        }
        ensure!(child.wait()?.success(), "{} failed", program.display());
        cpu.push(children_cpu()? - before);
        memory.push(peak as f64 / f64::from(1 << 20));
    }
    let middle = |mut values: Vec<f64>| {
        values.sort_by(f64::total_cmp);
        values[rounds / 2]
    };
    Ok((middle(cpu), middle(memory)))
}

/// User and system time of all children that have ended.
fn children_cpu() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let fields = stat
        .rsplit_once(") ")
        .context("unexpected /proc/self/stat")?
        .1
        .split(' ');
    let ticks: Result<f64, _> = fields.skip(13).take(2).map(str::parse::<f64>).sum();
    Ok(ticks? / 100.0)
}
