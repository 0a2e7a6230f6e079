//! Samples per second and peak memory of `narthex tools migrate`, beside `vmctl` on the same source (`make migrate`).
#![expect(clippy::disallowed_methods, reason = "a benchmark uses real time and files")]

use anyhow::{Context, Result, ensure};
use loadtest::{
    harness::{
        clock::now_ms,
        meter::Usage,
        process::{Launch, Process, Server, narthex_binary, newer_peer},
    },
    workload::wire::AnySeries,
};
use std::{
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

const SERIES: i64 = 2000;
const STEP_MS: i64 = 15_000;
const HOUR_MS: i64 = 3_600_000;

/// The length of the history. The short runs copy a tenth of it.
const HOURS: i64 = 200;

/// Writes counters and, as every fourth series, gauges with two decimals.
fn fill(server: &Server, begin: i64) -> Result<()> {
    let mut probe = server.probe();
    for first in (0..HOURS * HOUR_MS / STEP_MS).step_by(60) {
        let series = |number: i64| {
            let value = |step: i64| match number % 4 {
                0 => ((step * step + number) * 7919 % 10_007) as f64 / 100.0,
                _ => (step * number + step * step % 7) as f64,
            };
            let samples = Vec::from_iter((first..first + 60).map(|step| (begin + step * STEP_MS, value(step))));
            let (name, instance) = (
                format!("metric_{}", number % 100),
                format!("host-{}:9100", number / 100),
            );
            AnySeries::new(
                &[("__name__", &name), ("instance", &instance), ("job", "node")],
                &samples,
            )
        };
        let response = probe.push(&Vec::from_iter((0..SERIES).map(series)))?;
        ensure!(response.status == 204, "{}", response.text());
    }
    Ok(())
}

/// Runs a tool against a new `target`, and returns its seconds and its peak memory in MiB.
fn measure(target: impl Fn(&Path) -> Result<Launch>, tool: impl Fn(&str) -> Command) -> Result<(f64, u64)> {
    let home = tempfile::tempdir()?;
    let target = target(home.path())?.start()?;
    let mut command = tool(&format!("http://{}", target.launch().url.authority));
    command.current_dir(&home).stdout(Stdio::null()).stderr(Stdio::null());
    let (began, mut process, mut peak) = (Instant::now(), Process::spawn(&mut command)?, 0);
    loop {
        peak = peak.max(Usage::of(process.id()).map_or(0, |usage| usage.resident_peak));
        if let Some(status) = process.try_wait()? {
            ensure!(status.success(), "{command:?} failed");
            return Ok((began.elapsed().as_secs_f64(), peak >> 20));
        }
        thread::sleep(Duration::from_millis(20));
    }
}

fn main() -> Result<()> {
    let victoria = newer_peer("victoria-metrics").context("vmctl needs version 1.85 or later; set NARTHEX_PEERS")?;
    let victoria_at = |dir: &Path| {
        let launch = Launch::victoria_metrics(dir)?;
        Ok(Launch {
            binary: victoria.clone(),
            ..launch
        })
    };
    let (narthex, begin) = (narthex_binary()?, (now_ms() / HOUR_MS - HOURS - 24) * HOUR_MS);
    let time = |hours: i64| model::time::Moment(begin + hours * HOUR_MS).to_string();
    let (start, end, last) = (time(0), time(HOURS / 10), time(HOURS));
    for is_prometheus in [true, false] {
        let home = tempfile::tempdir()?;
        let source = match is_prometheus {
            true => Launch::prometheus(home.path(), "{}")?.start()?,
            false => victoria_at(home.path())?.start()?,
        };
        fill(&source, begin)?;
        // Let the source finish its compactions.
        thread::sleep(Duration::from_secs(20));
        let from = format!("http://{}", source.launch().url.authority);
        let migrate = |end: &str, flags: &[&str]| {
            measure(Launch::narthex, |to| {
                let mut command = Command::new(&narthex);
                command.args([
                    "tools", "migrate", "--from", &from, "--server", to, "--start", &start, "--end", end,
                ]);
                command.args(flags);
                command
            })
        };
        // From VictoriaMetrics, vmctl passes stored blocks on, which only VictoriaMetrics accepts.
        let vmctl = || {
            let command = |to: &str| {
                let line = match is_prometheus {
                    true => format!(
                        "remote-read --remote-read-src-addr={from} --remote-read-use-stream --remote-read-step-interval=hour \
                         --remote-read-concurrency=2 --remote-read-filter-time-start={start} \
                         --remote-read-filter-time-end={end} --vm-addr={to}"
                    ),
                    false => format!(
                        "vm-native --vm-native-src-addr={from} --vm-native-filter-time-start={start} \
                         --vm-native-filter-time-end={end} --vm-native-dst-addr={to}"
                    ),
                };
                let mut command = Command::new(victoria.with_file_name("vmctl"));
                command.args(line.split(' ')).args(["-s", "--disable-progress-bar"]);
                command
            };
            measure(victoria_at, command)
        };
        let report = |name: &str, hours: i64, runs: usize, run: &dyn Fn() -> Result<(f64, u64)>| {
            let mut results = (0..runs).map(|_| run()).collect::<Result<Vec<_>>>()?;
            results.sort_by(|a, b| a.0.total_cmp(&b.0));
            let (samples, (seconds, mib)) = ((SERIES * hours * HOUR_MS / STEP_MS) as f64 / 1e6, results[runs / 2]);
            let source = &source.launch().name;
            println!(
                "{source}, {name}: {samples} million samples, {:.2} million a second, {mib} MiB",
                samples / seconds
            );
            anyhow::Ok(())
        };
        report("vmctl to VictoriaMetrics", HOURS / 10, 3, &vmctl)?;
        report("migrate --no-verify", HOURS / 10, 3, &|| {
            migrate(&end, &["--no-verify"])
        })?;
        report("migrate", HOURS / 10, 3, &|| migrate(&end, &[]))?;
        report("migrate", HOURS, 1, &|| migrate(&last, &[]))?;
    }
    Ok(())
}
