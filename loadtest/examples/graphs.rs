//! The CPU time of long graphs over 1,000 series, beside VictoriaMetrics on the same samples (`make graphs`).
//!
//! With `--raw`, it measures only a raw year and 30 days of uneven samples, in the Thanos format.
//! With directories of Prometheus blocks as arguments, it compares only the bytes that their samples take.
#![expect(clippy::disallowed_methods, reason = "a benchmark uses real time and files")]

#[path = "../../tests/e2e/history.rs"]
mod history;

use anyhow::{Context as _, Result, ensure};
use futures::executor::block_on;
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
use model::{
    label::Labels,
    sample::{FloatSample, SampleBuffer},
    select::{Chunk, Select as _, SelectRequest},
    time::TimeRange,
};
use proto::remote_write::encode::{Points, V1Encoder};
use std::{
    collections::{BTreeSet, HashMap},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ops::Range,
    path::Path,
    process::Command,
    sync::Arc,
    time::Duration,
};
use storage::{
    block::{Block, BlockFormat, BlockMeta, BlockWriter},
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

const RAW_YEAR: History = History {
    hours: YEAR.hours,
    ..MONTH
};

/// Returns the timestamp and value of a series in a scrape.
type Sampler = fn(&History, usize, i64) -> (i64, f64);

/// A third of each host's scrapes are 3 to 8 ms late. Half of the hosts have values that rarely change, a quarter
/// random integers, and a quarter random values with two decimals.
fn uneven(history: &History, series: usize, scrape: i64) -> (i64, f64) {
    let random = BuildHasherDefault::<DefaultHasher>::default().hash_one((series / 2, scrape));
    let late = i64::from(random.is_multiple_of(3)) * (3 + (random >> 32) % 6) as i64;
    let level = [scrape, scrape / 40 % 100][series % 2] + series as i64;
    let noisy = (level * 1024 + (random >> 54) as i64) as f64;
    let value = match series / 2 % 4 {
        0 => noisy,
        1 => noisy / 100.0,
        _ => (level / 500) as f64,
    };
    (history.sample(series, scrape).0 + late, value)
}

fn encode(history: &History, sample: Sampler, series: usize, scrapes: Range<i64>) -> Vec<Chunk> {
    let mut samples = SampleBuffer::default();
    let points = scrapes.map(|scrape| sample(history, series, scrape));
    points.for_each(|(at, value)| samples.push_float(at, value));
    encode_samples(&samples)
}

/// Writes a history as fully compacted blocks of one resolution. `chunks` encodes a series in the scrapes of a block.
fn write_compacted(
    history: &History,
    resolution: i64,
    bucket: &Path,
    mut chunks: impl FnMut(usize, Range<i64>) -> Result<Vec<Chunk>>,
) -> Result<()> {
    let mut series: Vec<_> = (0..history.series)
        .map(|number| (history.labels(number), number))
        .collect();
    series.sort();
    let pairs = series.iter().flat_map(|(labels, _)| labels.iter());
    let symbols: BTreeSet<&str> = pairs.flat_map(|(name, value)| [name, value]).collect();
    let scrape = |at| (at - history.start) / history.interval_ms;
    for start in (history.start..history.end()).step_by((BLOCK_HOURS * HOUR) as usize) {
        let end = history.end().min(start + BLOCK_HOURS * HOUR);
        let labels = [("replica".to_owned(), "0".to_owned())];
        let meta = BlockMeta::new(((start as u128) << 80).into(), start, end);
        let mut meta = meta.with_thanos(labels.into(), "receive");
        meta.thanos
            .iter_mut()
            .for_each(|thanos| thanos.downsample.resolution = resolution);
        let mut writer = BlockWriter::create(Arc::new(Disk), bucket, meta, &symbols)?;
        for (labels, number) in &series {
            writer.add_series(labels, &chunks(*number, scrape(start)..scrape(end))?)?;
        }
        writer.finish()?;
    }
    Ok(())
}

type Floats = (Labels, Vec<(i64, f64)>);

fn series_of(history: &History, sample: Sampler) -> impl Iterator<Item = Floats> {
    let scrapes = 0..history.hours * HOUR / history.interval_ms;
    (0..history.series).map(move |number| {
        (
            history.labels(number),
            scrapes.clone().map(|scrape| sample(history, number, scrape)).collect(),
        )
    })
}

fn victoria_metrics(series: impl Iterator<Item = Floats>, dir: &Path) -> Result<Server> {
    let mut launch = Launch::victoria_metrics(dir)?
        .with("-retentionPeriod=100y")
        .with("-search.disableCache");
    launch.binary = newer_peer("victoria-metrics").unwrap_or(launch.binary);
    let server = launch.start()?;
    let mut probe = server.probe();
    for (labels, samples) in series {
        let floats: Vec<_> = samples
            .into_iter()
            .map(|(at, value)| FloatSample { at, value, start: 0 })
            .collect();
        let (mut encoder, floats) = (V1Encoder::default(), &floats[..]);
        encoder.series(
            labels.iter(),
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

fn queries(step_hours: i64) -> [String; 2] {
    [
        format!("sum by (job) (rate(requests_total[{step_hours}h]))"),
        format!("avg by (job) (avg_over_time(temperature[{step_hours}h]))"),
    ]
}

/// Runs a graph of all counters and one of all gauges. Returns their CPU seconds (median of three after a warm-up) and
/// the sum of their points.
fn measure(name: &str, server: &Server, history: &History, step_hours: i64, level: &'static str) -> Result<(f64, f64)> {
    let mut api = Api::new(&server.launch().url, &[], Duration::from_secs(600)).with("max_source_resolution", level);
    let (step, mut total, mut sum) = (step_hours * HOUR, 0.0, 0.0);
    for query in queries(step_hours) {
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

fn flag(bucket: &Path) -> String {
    format!("--objstore.config={{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}")
}

fn narthex(bucket: &Path, words: &[&str]) -> Result<()> {
    let work = tempfile::tempdir()?;
    let output = Command::new(narthex_binary()?)
        .args(words)
        .arg(flag(bucket))
        .current_dir(&work)
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Compacts a bucket, and prints its bytes per raw sample. Returns the number of those samples.
fn compact(name: &str, bucket: &Path, format: BlockFormat) -> Result<f64> {
    narthex(
        bucket,
        &[
            "compact",
            "--consistency-delay=0s",
            "--delete-delay=0s",
            "--compact.block-format",
            format.name(),
        ],
    )?;
    let (mut bytes, mut samples) = ([0.0; 2], 0.0);
    for entry in std::fs::read_dir(bucket)? {
        let path = entry?.path();
        if path.join("meta.json").exists() {
            let meta = BlockMeta::read(&Disk, &path)?;
            bytes[usize::from(meta.resolution() > 0)] += size_of_tree(&path)?;
            samples += if meta.resolution() == 0 {
                meta.stats.num_samples as f64
            } else {
                0.0
            };
        }
    }
    let [raw, windows] = bytes.map(|bytes| bytes / samples);
    println!(
        "{name}, {}: {raw:.3} bytes per sample, and {windows:.3} for 5m and 1h",
        format.name()
    );
    Ok(samples)
}

fn size_of_tree(path: &Path) -> Result<f64> {
    match path.is_dir() {
        true => std::fs::read_dir(path)?.map(|entry| size_of_tree(&entry?.path())).sum(),
        false => Ok(path.metadata()?.len() as f64),
    }
}

/// Stops VictoriaMetrics and prints the size of its samples and index, without its caches.
fn print_peer_size(name: &str, peer: Server, dir: &Path, samples: f64) -> Result<()> {
    peer.terminate(Duration::from_secs(60))?;
    let parts = ["data/data", "data/indexdb"].map(|part| dir.join(part));
    let bytes: Result<f64> = parts
        .iter()
        .filter(|part| part.exists())
        .map(|part| size_of_tree(part))
        .sum();
    println!("{name}, VictoriaMetrics: {:.3} bytes per sample", bytes? / samples);
    Ok(())
}

fn compare_sizes(blocks: &Path) -> Result<()> {
    let (bucket, dir, name) = (tempfile::tempdir()?, tempfile::tempdir()?, blocks.to_string_lossy());
    narthex(
        bucket.path(),
        &["tools", "bucket", "upload-blocks", "--label=set=real", "--path", &name],
    )?;
    // Only a bucket with an owner gets all encodings.
    std::fs::write(bucket.path().join(storage::bucket::OWNER_FILE), r#"{"ids": []}"#)?;
    compact(&name, bucket.path(), BlockFormat::Thanos)?;
    let (samples, mut all) = (
        compact(&name, bucket.path(), BlockFormat::Columnar)?,
        Vec::<Floats>::new(),
    );
    for entry in std::fs::read_dir(blocks)? {
        let block = Block::open(&Disk, &entry?.path())?;
        let mut set = block_on(block.select(SelectRequest::new(Vec::new(), TimeRange::ALL)))?;
        while let Some(batch) = block_on(set.next()) {
            for series in batch? {
                let mut read = SampleBuffer::default();
                series.samples.read(TimeRange::ALL, &mut read)?;
                all.push((series.labels, read.timestamps.into_iter().zip(read.values).collect()));
            }
        }
    }
    print_peer_size(
        &name,
        victoria_metrics(all.into_iter(), dir.path())?,
        dir.path(),
        samples,
    )
}

fn gateway_counter(server: &Server, name: &str) -> Result<u64> {
    let metrics = server.api().get("/metrics")?.text();
    let prefix = format!("narthex_storage_gateway_{name}_total ");
    let line = metrics.lines().find_map(|line| line.strip_prefix(&prefix));
    Ok(line.context(prefix)?.parse()?)
}

/// Counts the range requests of a one-day graph of 200 neighbouring series, on a server that has read no samples.
fn cold_requests(server: &Server) -> Result<u64> {
    let count = || gateway_counter(server, "fetches");
    let (before, start) = (count()?, MONTH.start + 60 * HOUR);
    let graph = server.api().range(
        r#"temperature{instance=~"host-[12].."}"#,
        start,
        start + 24 * HOUR,
        60_000,
    )?;
    ensure!(graph.series.len() == 200);
    Ok(count()? - before)
}

fn querier_launch(bucket: &Path, dir: &Path) -> Result<Launch> {
    let mut launch = Launch::narthex(dir)?
        .with(&flag(bucket))
        .with("--query-range.cache-bytes=0")
        .with("--query-range.split-interval=0s");
    launch.arguments.insert(0, "query".to_owned());
    Ok(launch)
}

fn querier(bucket: &Path, dir: &Path) -> Result<Server> {
    let server = querier_launch(bucket, dir)?.start()?;
    wait_until_idle(&server).map(|()| server)
}

fn ensure_close(ours: f64, peer: f64) -> Result<()> {
    ensure!((ours / peer - 1.0).abs() < 0.01, "results differ: {ours} and {peer}");
    Ok(())
}

fn compare_uneven(formats: &[BlockFormat]) -> Result<()> {
    let (bucket, dir) = (tempfile::tempdir()?, tempfile::tempdir()?);
    write_compacted(&MONTH, 0, bucket.path(), |series, scrapes| {
        Ok(encode(&MONTH, uneven, series, scrapes))
    })?;
    let server = victoria_metrics(series_of(&MONTH, uneven), dir.path())?;
    let peer = measure("VictoriaMetrics, uneven", &server, &MONTH, 1, "")?;
    drop(server);
    for format in formats.iter().map(|format| format.name()) {
        narthex(bucket.path(), &["tools", "bucket", "convert", "--to", format])?;
        let dir = tempfile::tempdir()?;
        let ours = measure(
            "raw, 30 days, uneven",
            &querier(bucket.path(), dir.path())?,
            &MONTH,
            1,
            "0s",
        )?;
        ensure_close(ours.1, peer.1)?;
        println!("uneven, {format} / VictoriaMetrics: {:.2}", ours.0 / peer.0);
    }
    Ok(())
}

/// Runs each graph once over a year of raw samples. All hosts have the same samples, which are encoded only once.
fn measure_raw_year() -> Result<()> {
    let (bucket, dir, mut encoded) = (tempfile::tempdir()?, tempfile::tempdir()?, HashMap::new());
    write_compacted(&RAW_YEAR, 0, bucket.path(), |series, scrapes| {
        let chunks = encoded.entry((series % 2, scrapes.start));
        Ok(chunks
            .or_insert_with(|| encode(&RAW_YEAR, History::sample, series % 2, scrapes))
            .clone())
    })?;
    let server = querier_launch(bucket.path(), dir.path())?
        .with("--memory.limit=256MiB")
        .start()?;
    wait_until_idle(&server)?;
    let mut api = Api::new(&server.launch().url, &[], Duration::from_secs(600)).with("max_source_resolution", "0s");
    let before = cpu_time(server.pid())?;
    for query in queries(12) {
        let graph = api.range(&query, RAW_YEAR.start + 12 * HOUR, RAW_YEAR.end(), 12 * HOUR)?;
        ensure!(
            graph.series.len() == 10 && graph.warnings.is_empty(),
            "{:?}",
            graph.warnings
        );
    }
    println!(
        "raw, one year: {:.1} CPU-s, {} MB fetched in {} requests, {:.0} MB stored",
        (cpu_time(server.pid())? - before).as_secs_f64(),
        gateway_counter(&server, "fetched_bytes")? / 1_000_000,
        gateway_counter(&server, "fetches")?,
        size_of_tree(bucket.path())? / 1e6
    );
    Ok(())
}

fn main() -> Result<()> {
    let only_raw = std::env::args().skip(1).eq(["--raw"]);
    if std::env::args().len() > 1 && !only_raw {
        return std::env::args()
            .skip(1)
            .try_for_each(|blocks| compare_sizes(&std::path::absolute(blocks)?));
    }
    measure_raw_year()?;
    if only_raw {
        return compare_uneven(&[BlockFormat::Thanos]);
    }
    compare_uneven(&[BlockFormat::Thanos, BlockFormat::Columnar])?;
    let dirs = tempfile::tempdir()?;
    let dir = |name: &str| std::fs::create_dir(dirs.path().join(name)).map(|()| dirs.path().join(name));
    let (month, year) = (dir("month-bucket")?, dir("year-bucket")?);
    MONTH.write(&month)?;
    write_compacted(&YEAR, HOUR, &year, |series, scrapes| {
        Ok(downsample(&encode(&YEAR, History::sample, series, scrapes), HOUR)?)
    })?;
    let peer_dir = dir("peer")?;
    let peer_server = victoria_metrics(series_of(&MONTH, History::sample), &peer_dir)?;
    let peer = measure("VictoriaMetrics, 30 days", &peer_server, &MONTH, 1, "")?;
    let samples = MONTH.series as i64 * MONTH.hours * HOUR / MONTH.interval_ms;
    print_peer_size("30 days", peer_server, &peer_dir, samples as f64)?;
    for format in [BlockFormat::Thanos, BlockFormat::Columnar] {
        compact("30 days", &month, format)?;
        narthex(&year, &["tools", "bucket", "convert", "--to", format.name()])?;
        let start = |name, bucket| querier(bucket, &dir(&format!("{name}-{}", format.name()))?);
        let server = start("month", &month)?;
        println!("cold one-day graph: {} requests", cold_requests(&server)?);
        let raw = measure("raw, 30 days", &server, &MONTH, 1, "0s")?;
        let auto = measure("auto (5m), 30 days", &server, &MONTH, 1, "auto")?;
        let hourly = measure("auto (1h), one year", &start("year", &year)?, &YEAR, 12, "auto")?;
        ensure_close(raw.1, peer.1)?;
        ensure_close(auto.1, peer.1)?;
        println!("raw / VictoriaMetrics:  {:.2}", raw.0 / peer.0);
        println!("auto / VictoriaMetrics: {:.2}", auto.0 / peer.0);
        println!("one year / 30 days:     {:.2}", hourly.0 / auto.0);
    }
    Ok(())
}
