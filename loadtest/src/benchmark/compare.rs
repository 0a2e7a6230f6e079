//! The side-by-side benchmark: sends the same bytes to Narthex and to each installed peer, one server at a time, each
//! in a new directory. The main figure is CPU time, since wall time depends on other load on the machine.

use crate::{
    benchmark::target::{Binaries, Contestant},
    driver::{
        mixed::{Mixed, mixed},
        outcome::Outcome,
        query::{Cost, QueryClient},
        write::{Plan, Writing, tenant_name},
    },
    harness::{
        http::{Client, form},
        meter::Usage,
        process::{Launch, Server},
    },
    workload::{fleet::Fleet, population::Workload, queries::QUERIES},
};
use anyhow::{Context, ensure};
use serde::Serialize;
use std::{
    path::Path,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

/// The metric whose samples are counted after a run, to check that the server stored everything.
const COUNTED_METRIC: &str = "node_cpu_seconds_total";

/// The measurements of one server.
#[derive(Debug, Clone, Serialize)]
pub struct Row {
    /// Name and version.
    pub server: String,
    /// The server's command line.
    pub command_line: String,
    /// The result as seen by the load generator.
    pub outcome: Outcome,
    /// CPU seconds per million samples in user mode, until the last acknowledgement.
    pub user_per_million: f64,
    /// CPU seconds per million samples in kernel mode, until the last acknowledgement.
    pub system_per_million: f64,
    /// Total CPU seconds per million samples after every series has been created; `None` if the load ends at that point
    /// or has churn.
    pub known_per_million: Option<f64>,
    /// Total CPU seconds per million samples, including the settling time after the last acknowledgement.
    pub settled_per_million: f64,
    /// Resident memory after the load, in bytes.
    pub resident: u64,
    /// Peak resident memory before the flush, in bytes.
    pub resident_peak: u64,
    /// Resident memory in bytes after flushing and settling; measured only for loads with churn.
    pub resident_flushed: Option<u64>,
    /// Bytes written to storage per sample until settled.
    pub written_per_sample: f64,
    /// The cost of each query after the load; empty if no queries were run.
    pub questions: Vec<Cost>,
    /// Latencies under concurrent reads and writes, if measured.
    pub mixed: Option<Mixed>,
    /// Restart and flush measurements; `None` for a server that cannot be queried.
    #[serde(flatten)]
    pub kept: Option<Kept>,
    /// CPU seconds of the generator per million samples.
    pub generator_per_million: f64,
    /// The one-minute load average before and after the run.
    pub load: (f64, f64),
}

impl Row {
    /// CPU seconds per million samples until the last acknowledgement.
    pub fn cpu_per_million(&self) -> f64 {
        self.user_per_million + self.system_per_million
    }
}

/// Measurements of restarting a server and flushing its data.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Kept {
    /// Seconds from the restart until the server is ready.
    pub restart_seconds: f64,
    /// CPU seconds of the restart.
    pub restart_cpu_seconds: f64,
    /// Peak resident memory of the restarted server up to the end of the flush, in bytes.
    pub flush_peak: u64,
    /// CPU seconds to write all data into a block, without the rest of a flush; `None` for a server without blocks.
    pub block_cpu_seconds: Option<f64>,
    /// CPU seconds to flush all data to the long-term format.
    pub flush_cpu_seconds: f64,
    /// Bytes per sample in the long-term format, including the index.
    pub stored_per_sample: f64,
    /// The found and the expected number of samples of one metric.
    pub counted: (f64, u64),
}

impl Kept {
    /// Whether all samples were found.
    pub fn is_all(&self) -> bool {
        self.counted.0 == self.counted.1 as f64
    }
}

/// Options for the measurements that follow the write load.
#[derive(Debug, Clone, Copy)]
pub struct Extent {
    /// How long to wait after the last response before measuring the server again.
    pub settle: Duration,
    /// How often to run each query; 0 skips the queries.
    pub questions: u32,
    /// Duration of each phase of the mixed read/write measurement; `None` skips it.
    pub mixed: Option<Duration>,
}

/// Benchmarks one server in a new directory under `dir`.
pub fn contest(
    contestant: Contestant,
    binaries: &Binaries,
    dir: &Path,
    plan: &Plan,
    fleet: &Fleet,
    extent: Extent,
    progress: &(dyn Fn(u64) + Sync),
) -> anyhow::Result<Row> {
    let dir = tempfile::tempdir_in(dir).with_context(|| format!("create a directory in {}", dir.display()))?;
    let launch = contestant.launch(dir.path(), binaries)?;
    measure(contestant, launch, plan, fleet, extent, progress)
}

/// Measures ingestion by Thanos Receive. No queries are measured, because it has no query API of its own.
pub fn contest_thanos(binary: &Path, dir: &Path, plan: &Plan, fleet: &Fleet, extent: Extent) -> anyhow::Result<Row> {
    let dir = tempfile::tempdir_in(dir)?;
    let launch = Launch::thanos_receive(binary, dir.path())?;
    measure(Contestant::Floor, launch, plan, fleet, extent, &|_| {})
}

fn measure(
    contestant: Contestant,
    launch: Launch,
    plan: &Plan,
    fleet: &Fleet,
    extent: Extent,
    progress: &(dyn Fn(u64) + Sync),
) -> anyhow::Result<Row> {
    let server = launch.start()?;
    let mut client = Client::new(&launch.url, &[], Duration::from_secs(600));
    let version = contestant.version(&server, &mut client);
    let plan = Plan {
        url: launch.write_url(),
        ..plan.clone()
    };

    let stop = AtomicBool::new(false);
    let series_creation = SeriesCreation::new(fleet.series() as u64 * plan.samples_each as u64);
    let progress = |samples| {
        series_creation.watch(samples, &server);
        progress(samples);
    };
    let mut writing = Writing::new(&plan, fleet, &(), &stop, &progress)?;
    writing.make_ahead()?;
    let (load_before, own_before, before) = (load_average(), Usage::own()?.cpu(), server.usage()?);
    let outcome = writing.go();
    let (after, own_after) = (server.usage()?, Usage::own()?.cpu());
    ensure_samples_acknowledged(&launch, &outcome)?;
    thread::sleep(extent.settle);
    let settled = server.usage()?;
    let load_after = load_average();

    let samples_per_second = outcome.samples as f64 / outcome.seconds;
    let samples = outcome.samples as f64;
    let has_churn = fleet.series_ever(plan.scrapes) > fleet.series() as u64;
    let known_per_million = series_creation.cost_since(after.cpu()).filter(|_| !has_churn);
    let (mut questions, mut mixed, mut resident_flushed, mut kept) = Default::default();
    if contestant.serves_queries() {
        (questions, mixed) = measure_queries(contestant, &server, &plan, fleet, extent, samples_per_second)?;
        if has_churn {
            resident_flushed = Some(resident_after_flush(contestant, &server, extent.settle)?);
        }
        contestant.end(server)?;
        kept = Some(measure_restart_and_flush(contestant, &launch, &plan, fleet, samples)?);
    }
    let per_million = |seconds: f64| seconds / samples * 1e6;
    Ok(Row {
        server: format!("{} {version}", launch.name),
        command_line: launch.command_line(),
        user_per_million: per_million(after.user - before.user),
        system_per_million: per_million(after.system - before.system),
        known_per_million,
        settled_per_million: per_million(settled.cpu() - before.cpu()),
        resident: after.resident,
        resident_peak: settled.resident_peak,
        resident_flushed,
        written_per_sample: settled.written.saturating_sub(before.written) as f64 / samples,
        questions,
        mixed,
        kept,
        generator_per_million: per_million(own_after - own_before),
        load: (load_before, load_after),
        outcome,
    })
}

/// Fails if no sample was acknowledged, since per-sample figures would be undefined.
fn ensure_samples_acknowledged(launch: &Launch, outcome: &Outcome) -> anyhow::Result<()> {
    ensure!(
        outcome.samples > 0,
        "{} acknowledged nothing: {:?}, first {:?}",
        launch.name,
        outcome.errors,
        outcome.first_refusal
    );
    Ok(())
}

/// Flushes the server, waits for `settle`, and returns its resident memory in bytes.
fn resident_after_flush(contestant: Contestant, server: &Server, settle: Duration) -> anyhow::Result<u64> {
    let mut client = Client::new(&server.launch().url, &[], Duration::from_secs(600));
    contestant.flush(server, &mut client)?;
    thread::sleep(settle);
    Ok(server.usage()?.resident)
}

/// Separates the CPU time spent creating series from the time spent appending to existing ones.
struct SeriesCreation {
    /// The number of samples after which every series should exist. The connections do not advance at exactly the same
    /// pace, so the last few series are created slightly later and their cost counts as appending.
    samples: u64,
    /// Samples in completed requests.
    ended: AtomicU64,
    /// The completed samples and the server's CPU seconds at the moment when all series existed.
    reached: OnceLock<(u64, f64)>,
}

impl SeriesCreation {
    fn new(samples: u64) -> Self {
        Self {
            samples,
            ended: AtomicU64::new(0),
            reached: OnceLock::new(),
        }
    }

    fn watch(&self, samples: u64, server: &Server) {
        let ended = self.ended.fetch_add(samples, Ordering::Relaxed) + samples;
        if ended >= self.samples
            && ended - samples < self.samples
            && let Ok(usage) = server.usage()
        {
            // `set` cannot fail, because exactly one request crosses the threshold.
            let _ = self.reached.set((ended, usage.cpu()));
        }
    }

    /// Returns CPU seconds per million samples since all series existed, or `None` if too few samples followed.
    fn cost_since(&self, cpu: f64) -> Option<f64> {
        let (ended_before, cpu_before) = self.reached.get()?;
        let since = self.ended.load(Ordering::Relaxed) - ended_before;
        (since >= self.samples).then(|| (cpu - cpu_before) / since as f64 * 1e6)
    }
}

/// Restarts a server on its data, flushes it to the long-term format, and measures both steps.
fn measure_restart_and_flush(
    contestant: Contestant,
    launch: &Launch,
    plan: &Plan,
    fleet: &Fleet,
    samples: f64,
) -> anyhow::Result<Kept> {
    let started = Instant::now();
    let server = launch.start()?;
    let (restart_seconds, mut restarted) = (started.elapsed().as_secs_f64(), server.usage()?);
    let (restart_cpu_seconds, mut server) = (restarted.cpu(), server);
    let mut client = Client::new(&launch.url, &[], Duration::from_secs(600));
    let mut block_cpu_seconds = None;
    if contestant == Contestant::Narthex && fleet.tenants() == 1 {
        Contestant::snapshot(&mut client)?;
        block_cpu_seconds = Some(server.usage()?.cpu() - restarted.cpu());
        // A snapshot leaves some work for the next snapshot or flush, so restart the server before measuring the flush.
        contestant.end(server)?;
        server = launch.start()?;
        restarted = server.usage()?;
        client = Client::new(&launch.url, &[], Duration::from_secs(600));
    }
    let folders = contestant.flush(&server, &mut client)?;
    let flushed = server.usage()?;
    let flush_cpu_seconds = flushed.cpu() - restarted.cpu();
    // Only Narthex separates tenants.
    let tenants = match contestant {
        Contestant::Narthex => fleet.tenants(),
        Contestant::VictoriaMetrics | Contestant::Prometheus | Contestant::Floor => 1,
    };
    let stored: u64 = folders.iter().map(|folder| directory_size(folder)).sum();
    Ok(Kept {
        restart_seconds,
        restart_cpu_seconds,
        flush_peak: flushed.resident_peak,
        block_cpu_seconds: match contestant {
            Contestant::Prometheus => Some(flush_cpu_seconds),
            _ => block_cpu_seconds,
        },
        flush_cpu_seconds,
        stored_per_sample: stored as f64 / samples,
        counted: (
            count_samples(&mut client, plan, tenants)?,
            expected_samples(fleet, plan),
        ),
    })
}

/// Measures the cost of queries over the run's time range and, if enabled, mixed reads and writes.
fn measure_queries(
    contestant: Contestant,
    server: &Server,
    plan: &Plan,
    fleet: &Fleet,
    extent: Extent,
    samples_per_second: f64,
) -> anyhow::Result<(Vec<Cost>, Option<Mixed>)> {
    let mut headers = plan.headers.clone();
    if fleet.tenants() > 1 {
        headers.push((plan.tenant_header.clone(), tenant_name(0)));
    }
    let query_client = QueryClient {
        url: server.launch().url.clone(),
        headers,
        time: plan.start + plan.scrapes as i64 * plan.step,
        timeout: Duration::from_secs(120),
    };
    let questions = match extent.questions {
        0 => Vec::new(),
        repeat => query_client.costs(server.pid(), repeat)?,
    };
    let half = samples_per_second / 2.0;
    let flush = || {
        let mut client = Client::new(&server.launch().url, &[], Duration::from_secs(600));
        contestant.flush(server, &mut client).map(drop)
    };
    let mixed = extent
        .mixed
        .map(|time| mixed(&query_client, plan, fleet, half, time, &flush))
        .transpose()?;
    Ok((questions, mixed))
}

/// Returns how many samples of `COUNTED_METRIC` a run sends.
fn expected_samples(fleet: &Fleet, plan: &Plan) -> u64 {
    let is_counted = |labels: Vec<(String, String)>| {
        labels
            .iter()
            .any(|(name, value)| name == "__name__" && value == COUNTED_METRIC)
    };
    let late = |series: usize| match plan.late {
        None => 0,
        Some(late) => (0..plan.scrapes)
            .filter_map(|scrape| late.scrape(series, scrape, plan.step))
            .count() as u64,
    };
    (0..fleet.series())
        .filter(|&series| is_counted(fleet.labels(series, 0)))
        .map(|series| plan.scrapes + late(series))
        .sum()
}

/// Queries the number of samples of `COUNTED_METRIC` in the plan's time range, summed over all tenants.
fn count_samples(client: &mut Client, plan: &Plan, tenants: usize) -> anyhow::Result<f64> {
    // One extra step covers out-of-order samples before the first scrape and delayed ones after the last.
    let span = (plan.scrapes as i64 + 1) * plan.step;
    let end = crate::harness::api::seconds(plan.start + plan.scrapes as i64 * plan.step - 1);
    let query = format!("sum(count_over_time({COUNTED_METRIC}[{span}ms]))");
    let path = format!("/api/v1/query?{}", form(&[("query", &query), ("time", &end)]));
    let mut total = 0.0;
    for tenant in 0..tenants {
        let header = format!("{}: {}\r\n", plan.tenant_header, tenant_name(tenant));
        let headers = if tenants > 1 { header.as_str() } else { "" };
        let response = client.send("GET", &path, headers, b"").context("count samples")?;
        let json: serde_json::Value = serde_json::from_slice(&response.body)
            .with_context(|| format!("count samples: {} {}", response.status, response.text()))?;
        let value = json.pointer("/data/result/0/value/1").and_then(|value| value.as_str());
        total += value.and_then(|value| value.parse().ok()).unwrap_or(0.0);
    }
    Ok(total)
}

/// Returns the total size of the files under a directory. Hard links count once; files deleted meanwhile are skipped.
fn directory_size(folder: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let (mut total, mut folders) = (0, vec![folder.to_owned()]);
    let mut seen = std::collections::HashSet::new();
    while let Some(folder) = folders.pop() {
        let Ok(entries) = std::fs::read_dir(&folder) else {
            continue;
        };
        for entry in entries.flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => folders.push(entry.path()),
                Ok(metadata) if seen.insert(metadata.ino()) => total += metadata.len(),
                _ => {}
            }
        }
    }
    total
}

fn load_average() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ')
        .next()
        .and_then(|number| number.parse().ok())
        .unwrap_or(f64::NAN)
}

/// Formats the rows as a table, with each row's CPU time relative to the first.
pub fn table(rows: &[Row]) -> String {
    let mib = |bytes: u64| format!("{:.0}", bytes as f64 / f64::from(1 << 20));
    let mut cells: Vec<Vec<String>> = vec![
        [
            "server",
            "samples/s",
            "CPU-s/M",
            "known",
            "user",
            "sys",
            "settled",
            "ack p50",
            "p99",
            "max ms",
            "RSS MiB",
            "peak",
            "written B",
            "stored B",
            "restart s",
            "block CPU-s",
            "flush CPU-s",
            "kept",
            "× CPU",
        ]
        .map(str::to_owned)
        .to_vec(),
    ];
    let first = rows.first().map_or(f64::NAN, Row::cpu_per_million);
    for row in rows {
        let Outcome {
            samples,
            seconds,
            ack_ms,
            ..
        } = &row.outcome;
        let cpu = row.cpu_per_million();
        let kept = |text: fn(&Kept) -> String| row.kept.as_ref().map_or("–".to_owned(), text);
        cells.push(vec![
            row.server.clone(),
            format!("{:.0}", *samples as f64 / seconds),
            format!("{cpu:.3}"),
            row.known_per_million.map_or("–".to_owned(), |cpu| format!("{cpu:.3}")),
            format!("{:.3}", row.user_per_million),
            format!("{:.3}", row.system_per_million),
            format!("{:.3}", row.settled_per_million),
            format!("{:.1}", ack_ms.p50),
            format!("{:.1}", ack_ms.p99),
            format!("{:.1}", ack_ms.max),
            mib(row.resident),
            mib(row.resident_peak),
            format!("{:.2}", row.written_per_sample),
            kept(|kept| format!("{:.2}", kept.stored_per_sample)),
            kept(|kept| format!("{:.2}", kept.restart_seconds)),
            kept(|kept| kept.block_cpu_seconds.map_or("–".to_owned(), |cpu| format!("{cpu:.2}"))),
            kept(|kept| format!("{:.2}", kept.flush_cpu_seconds)),
            kept(|kept| match kept.is_all() {
                true => "all".to_owned(),
                false => format!("{:?}", kept.counted),
            }),
            format!("{:.1}", cpu / first),
        ]);
    }
    aligned(&cells)
}

/// Formats a table with each server's best latency and CPU time per query, in milliseconds.
pub fn queries_table(rows: &[Row]) -> String {
    let mut cells = vec![vec!["query: best ms / CPU ms".to_owned()]];
    cells[0].extend(rows.iter().map(|row| row.server.clone()));
    for (number, query) in QUERIES.iter().enumerate() {
        let mut line = vec![query.name.to_owned()];
        line.extend(rows.iter().map(|row| match row.questions.get(number) {
            None => String::new(),
            Some(Cost { refusal: Some(_), .. }) => "refused".to_owned(),
            Some(cost) => format!("{:.1} / {:.1}", cost.best_ms, cost.cpu_ms),
        }));
        cells.push(line);
    }
    aligned(&cells)
}

/// Formats cells as aligned columns: the first left-aligned, the others right-aligned.
pub(super) fn aligned(cells: &[Vec<String>]) -> String {
    let columns = cells[0].len();
    let width = |column: usize| cells.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let line = |row: &Vec<String>| {
        let cell = |(column, text): (usize, &String)| match column {
            0 => format!("{text:<width$}", width = widths[0]),
            _ => format!("{text:>width$}", width = widths[column]),
        };
        row.iter().enumerate().map(cell).collect::<Vec<_>>().join("  ")
    };
    cells.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::driver::outcome::Latency;

    /// Returns a row with made-up measurements.
    pub(crate) fn row(server: &str, cpu: f64) -> Row {
        Row {
            server: server.to_owned(),
            command_line: format!("{server} --flag=<x>"),
            outcome: Outcome {
                samples: 1_000_000,
                refused: 0,
                unknown: 0,
                requests: 500,
                seconds: 2.0,
                ack_ms: Latency {
                    p50: 1.0,
                    p99: 5.0,
                    max: 20.0,
                },
                later_ack_ms: None,
                errors: Default::default(),
                first_refusal: None,
                message_bytes: 1,
                body_bytes: 1,
            },
            user_per_million: cpu,
            system_per_million: 0.0,
            known_per_million: Some(cpu),
            settled_per_million: cpu,
            resident: 1 << 20,
            resident_peak: 1 << 21,
            resident_flushed: None,
            written_per_sample: 4.0,
            questions: Vec::new(),
            mixed: None,
            kept: Some(Kept {
                restart_seconds: 0.5,
                restart_cpu_seconds: 0.4,
                flush_peak: 1 << 21,
                block_cpu_seconds: Some(0.1),
                flush_cpu_seconds: 0.2,
                stored_per_sample: 2.7,
                counted: (5.0, 5),
            }),
            generator_per_million: 0.05,
            load: (0.1, 2.0),
        }
    }

    #[test]
    fn directory_size_counts_hard_links_once() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("a")).unwrap();
        std::fs::write(dir.path().join("a/x"), [0; 100]).unwrap();
        std::fs::write(dir.path().join("y"), [0; 11]).unwrap();
        std::fs::hard_link(dir.path().join("y"), dir.path().join("a/z")).unwrap();
        assert_eq!(directory_size(dir.path()), 111);
        assert_eq!(directory_size(Path::new("/nonexistent")), 0);
    }
}
