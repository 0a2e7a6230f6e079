//! The CPU time of long graphs over 1,000 series, beside VictoriaMetrics on the same samples (`make graphs`).
#![expect(clippy::disallowed_methods, reason = "a benchmark uses real time and files")]

#[path = "../tests/suite/history.rs"]
mod history;

use anyhow::{Result, ensure};
use history::History;
use loadtest::{
    harness::{
        api::Api,
        meter::cpu_time,
        probe::compress,
        process::{Launch, Server, narthex_binary, newer_peer},
    },
    workload::wire::Protocol,
};
use model::sample::{FloatSample, SampleBuffer};
use proto::remote_write::encode::{Points, V1Encoder};
use std::{
    collections::BTreeSet,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    path::Path,
    process::Command,
    sync::Arc,
    time::Duration,
};
use storage::{
    block::{BlockMeta, BlockWriter},
    chunk::encode_samples,
    disk::Disk,
    downsample::downsample,
};

const HOUR: i64 = 3_600_000;
const BLOCK_HOURS: i64 = 14 * 24;

const MONTH: History = History {
    start: 1400 * BLOCK_HOURS * HOUR,
    hours: 30 * 24,
    interval_ms: 15_000,
    series: 1000,
    copies: 1,
    histogram: false,
};

const YEAR: History = History {
    hours: 26 * BLOCK_HOURS,
    interval_ms: 300_000,
    ..MONTH
};

/// Returns how many milliseconds a scrape is late. A third of each host's scrapes are 3 to 8 ms late.
fn jitter(series: usize, scrape: i64) -> i64 {
    let random = BuildHasherDefault::<DefaultHasher>::default().hash_one((series / 2, scrape));
    i64::from(random.is_multiple_of(3)) * (3 + (random >> 32) % 6) as i64
}

/// Writes a history as blocks of 1h resolution only, as if retention had deleted the finer ones.
fn write_hourly(history: &History, bucket: &Path) -> Result<()> {
    let mut series: Vec<_> = (0..history.series)
        .map(|number| (history.labels(number), number))
        .collect();
    series.sort();
    let pairs = series.iter().flat_map(|(labels, _)| labels.iter());
    let symbols: BTreeSet<&str> = pairs.flat_map(|(name, value)| [name, value]).collect();
    let scrapes = BLOCK_HOURS * HOUR / history.interval_ms;
    for block in 0..history.hours / BLOCK_HOURS {
        let start = history.start + block * BLOCK_HOURS * HOUR;
        let labels = [("replica".to_owned(), "0".to_owned())];
        let meta = BlockMeta::new(((start as u128) << 80).into(), start, start + BLOCK_HOURS * HOUR);
        let mut meta = meta.with_thanos(labels.into(), "receive");
        meta.thanos
            .iter_mut()
            .for_each(|thanos| thanos.downsample.resolution = HOUR);
        let mut writer = BlockWriter::create(Arc::new(Disk), bucket, meta, &symbols)?;
        for (labels, number) in &series {
            let mut samples = SampleBuffer::default();
            let points = (block * scrapes..(block + 1) * scrapes).map(|scrape| history.sample(*number, scrape));
            points.for_each(|(at, value)| samples.push_float(at, value));
            writer.add_series(labels, &downsample(&encode_samples(&samples), HOUR)?)?;
        }
        writer.finish()?;
    }
    Ok(())
}

fn victoria_metrics(history: &History, dir: &Path) -> Result<Server> {
    let mut launch = Launch::victoria_metrics(dir)?
        .with("-retentionPeriod=100y")
        .with("-search.disableCache");
    launch.binary = newer_peer("victoria-metrics").unwrap_or(launch.binary);
    let server = launch.start()?;
    let mut probe = server.probe();
    for number in 0..history.series {
        let samples = (0..history.hours * HOUR / history.interval_ms).map(|scrape| history.sample(number, scrape));
        let floats: Vec<_> = samples.map(|(at, value)| FloatSample { at, value, start: 0 }).collect();
        let (mut encoder, floats) = (V1Encoder::default(), &floats[..]);
        encoder.series(
            history.labels(number).iter(),
            Points {
                floats,
                ..Points::default()
            },
        );
        let response = probe.send(Protocol::V1.headers(), &compress(&encoder.finish()))?;
        ensure!(response.status == 204, "{}", response.text());
    }
    server.api().get("/internal/force_flush")?;
    server.api().get("/internal/force_merge")?;
    wait_until_idle(&server)?;
    Ok(server)
}

fn wait_until_idle(server: &Server) -> Result<()> {
    loop {
        let before = cpu_time(server.pid())?;
        std::thread::sleep(Duration::from_secs(3));
        if cpu_time(server.pid())? - before < Duration::from_millis(30) {
            return Ok(());
        }
    }
}

/// Runs a graph of all counters and one of all gauges. Returns their CPU seconds (median of three after a warm-up) and
/// the sum of their points.
fn measure(name: &str, server: &Server, history: &History, step_hours: i64, level: &'static str) -> Result<(f64, f64)> {
    let mut api = Api::new(&server.launch().url, &[], Duration::from_secs(600)).with("max_source_resolution", level);
    let (step, mut total, mut sum) = (step_hours * HOUR, 0.0, 0.0);
    for query in [
        "sum by (job) (rate(requests_total[STEP]))",
        "avg by (job) (avg_over_time(temperature[STEP]))",
    ] {
        let query = query.replace("STEP", &format!("{step_hours}h"));
        let mut graph = || api.range(&query, history.start + step, history.end(), step);
        let first = graph()?;
        ensure!(
            first.series.len() == 10 && first.warnings.is_empty(),
            "{name}: {:?}",
            first.warnings
        );
        sum += first
            .series
            .iter()
            .flat_map(|series| &series.samples)
            .map(|point| point.1)
            .sum::<f64>();
        let mut seconds = [0.0; 3];
        for run in &mut seconds {
            let before = cpu_time(server.pid())?;
            graph()?;
            *run = (cpu_time(server.pid())? - before).as_secs_f64();
        }
        seconds.sort_by(f64::total_cmp);
        println!("{name:<24} {:>7.3} CPU-s  {query}", seconds[1]);
        total += seconds[1];
    }
    Ok((total, sum))
}

fn main() -> Result<()> {
    let dirs = tempfile::tempdir()?;
    let dir = |name: &str| std::fs::create_dir(dirs.path().join(name)).map(|()| dirs.path().join(name));
    let (month, uneven, year) = (dir("month-bucket")?, dir("uneven-bucket")?, dir("year-bucket")?);
    let flag = |bucket: &Path| format!("--objstore.config={{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}");
    let (in_month, in_uneven, in_year) = (flag(&month), flag(&uneven), flag(&year));
    MONTH.write(&month)?;
    MONTH.write_late(&uneven, jitter)?;
    for (bucket, work) in [(&in_month, "compact"), (&in_uneven, "compact-uneven")] {
        let mut compact = Command::new(narthex_binary()?);
        compact.args(["compact", bucket, "--consistency-delay=0s", "--delete-delay=0s"]);
        let output = compact.current_dir(dir(work)?).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    write_hourly(&YEAR, &year)?;
    let start = |name, bucket: &str| {
        let mut launch = Launch::narthex(&dir(name)?)?
            .with(bucket)
            .with("--query-range.cache-bytes=0")
            .with("--query-range.split-interval=0s");
        launch.arguments.insert(0, "query".to_owned());
        let server = launch.start()?;
        wait_until_idle(&server).map(|()| server)
    };

    let peer = measure(
        "VictoriaMetrics, 30 days",
        &victoria_metrics(&MONTH, &dir("peer")?)?,
        &MONTH,
        1,
        "",
    )?;
    let server = start("month", &in_month)?;
    let raw = measure("raw, 30 days", &server, &MONTH, 1, "0s")?;
    let late = measure("raw, 30 days, uneven", &start("uneven", &in_uneven)?, &MONTH, 1, "0s")?;
    let auto = measure("auto (5m), 30 days", &server, &MONTH, 1, "auto")?;
    let hourly = measure("auto (1h), one year", &start("year", &in_year)?, &YEAR, 12, "auto")?;
    for ours in [raw, late, auto] {
        ensure!(
            (ours.1 / peer.1 - 1.0).abs() < 0.01,
            "results differ: {} and {}",
            ours.1,
            peer.1
        );
    }
    println!("raw / VictoriaMetrics:  {:.2} (target 1)", raw.0 / peer.0);
    println!("uneven / even:          {:.2} (target 1.3)", late.0 / raw.0);
    println!("auto / VictoriaMetrics: {:.2} (target 0.25)", auto.0 / peer.0);
    println!("one year / 30 days:     {:.2} (target 2)", hourly.0 / auto.0);
    Ok(())
}
