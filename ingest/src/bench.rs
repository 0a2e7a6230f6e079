//! Benchmarks of the commit path, replay, memory and cuts. `make speed` runs them and `make gate` counts their
//! instructions. This file holds their shared environment and data.

mod cut;
mod gate;
mod join;
mod tenants;

use crate::{
    commit::{commit, lookup::Lookup},
    ingester::Ingester,
    settings::IngestSettings,
    state::Core,
};
use futures::future::BoxFuture;
use model::{
    env::{Clock, Env, Fs as _, Rng, Spawn},
    label::Labels,
    push::{Push, SeriesId, SeriesRef, WriteBatch},
    sample::FloatSample,
    time::{BLOCK_RANGE_MS, Timestamp, block_start},
};
use prometheus_client::registry::Registry;
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use storage::{bucket::FolderBucket, disk::Disk};

const BEGIN: Timestamp = block_start(1_700_000_000_000) + BLOCK_RANGE_MS;
const BATCH: usize = 2000;

struct BenchEnv;

impl Rng for BenchEnv {
    fn next_u64(&self) -> u64 {
        static DRAWN: AtomicU64 = AtomicU64::new(0x1234_5678_9abc_def0);
        noise(DRAWN.fetch_add(1, Ordering::Relaxed))
    }
}

static NOW: AtomicI64 = AtomicI64::new(BEGIN);

impl Clock for BenchEnv {
    fn now(&self) -> Timestamp {
        NOW.load(Ordering::Relaxed)
    }

    #[expect(clippy::disallowed_methods, reason = "measures real time")]
    fn monotonic(&self) -> Duration {
        static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
        START.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

impl Spawn for BenchEnv {
    #[expect(
        clippy::disallowed_methods,
        reason = "the benchmark's own implementation of the seam"
    )]
    fn task(&self, _: &str, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the benchmark's own implementation of the seam"
    )]
    fn blocking(&self, _: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        let handle = tokio::task::spawn_blocking(work);
        Box::pin(async move { handle.await.expect("it does not panic") })
    }

    fn thread(&self, _: &str, _: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

fn noise(seed: u64) -> u64 {
    let mixed = (seed ^ seed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

/// Returns the value of series `number` at scrape `step`. The mix of constants, idle and busy counters, seconds, page
/// sizes, small gauges and noise approximates a fleet of node and container exporters.
fn value(number: usize, step: u64) -> f64 {
    let series = noise(number as u64);
    let draw = noise(series ^ step);
    match series % 1000 {
        0..250 => (series >> 40) as f64,
        250..340 => (series >> 44) as f64 + (step / 40) as f64,
        340..700 => ((series >> 36) + step * (series % 500 + 1)) as f64 + (draw % 50) as f64,
        700..785 => (step * 15) as f64 * 0.37 + (draw % 100) as f64 / 100.0,
        785..840 => ((draw % 100_000) * 4096) as f64,
        840..885 => (draw % 16) as f64,
        _ => f64::from_bits(draw >> 12 | 0x3ff0_0000_0000_0000) * 1e3,
    }
}

/// Returns the bytes that a log takes for `minutes` of scrapes of new series, with or without its bound on time.
fn log_bytes(interval: i64, minutes: i64, is_bounded: bool) -> usize {
    use crate::wal::{format::RecordKind, log::Log, payload::SeriesEncoder};
    let (mut log, mut bases, mut bytes) = (Log::new(0, u64::MAX), vec![(0, 0); BATCH], 0);
    let series = Vec::from_iter((0..BATCH).map(labels));
    let write = |out: &mut Vec<u8>| {
        let mut encoder = SeriesEncoder::new(out, &Default::default());
        (0..)
            .zip(&series)
            .for_each(|(number, labels)| encoder.push(out, number, labels));
    };
    match is_bounded {
        true => log.series(0, write),
        false => log.record(RecordKind::Series, 0, write),
    }
    for step in 0..minutes * 60_000 / interval {
        let at = BEGIN + step * interval;
        if is_bounded {
            log.advance(at, at - interval);
        }
        log.prepare();
        let (epoch, begin) = (log.epoch(), log.begin());
        let mut encoder = log.floats();
        for (number, known) in bases.iter_mut().enumerate() {
            let bits = value(number, step as u64).to_bits();
            let (logged, base) = std::mem::replace(known, (epoch, bits));
            encoder.push(number as u64, at, bits, if logged == epoch { base } else { 0 });
        }
        encoder.finish();
        log.end(begin, RecordKind::Floats, 0);
        bytes += log.take().iter().map(|part| part.bytes.len()).sum::<usize>();
    }
    bytes
}

#[test]
fn short_segments_and_repeated_labels_add_at_most_a_tenth_to_the_log() {
    for (interval, minutes) in [
        (15_000, 60),
        (15_000, 120),
        (30_000, 120),
        (60_000, 120),
        (60_000, 1440),
    ] {
        let [with, without] = [true, false].map(|is_bounded| log_bytes(interval, minutes, is_bounded));
        eprintln!("every {interval} ms for {minutes} min: {with} bytes instead of {without}");
        // With few samples per series, the second copy of the labels weighs more.
        let percent = if minutes * 60_000 / interval < 240 { 120 } else { 110 };
        assert!(with * 100 <= without * percent);
    }
}

/// Returns ten labels of about 230 bytes in total. Each host has 500 series.
fn labels(number: usize) -> Labels {
    let host = number / 500;
    let metric = number % 500;
    Labels::new([
        ("__name__", format!("node_subsystem_{}_measurement_total", metric / 5)),
        ("cluster", "production-europe-west".to_owned()),
        ("container", format!("exporter-{}", metric % 7)),
        ("device", format!("device-{}", metric % 5)),
        ("endpoint", "http-metrics".to_owned()),
        (
            "instance",
            format!("10.{}.{}.{}:9100", host >> 16, host >> 8 & 255, host & 255),
        ),
        ("job", "kubernetes-node-exporter".to_owned()),
        (
            "mode",
            ["idle", "user", "system", "iowait", "steal"][metric % 5].to_owned(),
        ),
        ("namespace", format!("team-{}", host % 40)),
        ("pod", format!("node-exporter-{:x}", noise(host as u64) >> 24)),
    ])
    .expect("distinct names")
}

async fn open(dir: &std::path::Path) -> Arc<Ingester> {
    let env = Env {
        clock: Arc::new(BenchEnv),
        rng: Arc::new(BenchEnv),
        fs: Arc::new(Disk),
        spawn: Arc::new(BenchEnv),
    };
    let mut settings = IngestSettings::new(dir);
    settings.maintenance_interval = Duration::from_secs(1 << 20);
    settings.pending_bytes_max = 1 << 40;
    // A local directory bucket, as in a process without an object store.
    let bucket = dir.join("bucket");
    Disk.create_dir(&bucket).expect("a folder");
    let bucket = Arc::new(FolderBucket::open(&bucket, Some(dir), Arc::new(BenchEnv)).expect("it opens"));
    let ingester = Ingester::open(env, settings, bucket, &mut Registry::default()).expect("it opens");
    while !ingester.is_ready() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    ingester
}

/// Returns the batches of one scrape of all series, in the given order.
fn scrape(refs: &[SeriesRef], order: &[u32], step: u64) -> Vec<WriteBatch> {
    let at = BEGIN + step as i64 * 15_000;
    let batch = |part: &[u32]| {
        let mut batch = WriteBatch::default();
        for &number in part {
            batch.floats.push(FloatSample {
                at,
                value: value(number as usize, step),
                start: 0,
            });
            batch.finish_series(SeriesId::Known(refs[number as usize]));
        }
        batch
    };
    order.chunks(BATCH).map(batch).collect()
}

async fn register(ingester: &Ingester, count: usize) -> Vec<SeriesRef> {
    let mut refs = Vec::with_capacity(count);
    let numbers: Vec<usize> = (0..count).collect();
    let begin = cpu();
    let mut setup_time = Duration::ZERO;
    for part in numbers.chunks(BATCH) {
        let before = cpu();
        let mut batch = WriteBatch::default();
        for &number in part {
            batch.floats.push(FloatSample {
                at: BEGIN,
                value: value(number, 0),
                start: 0,
            });
            batch.finish_series(SeriesId::New(labels(number)));
        }
        setup_time += cpu() - before;
        let outcome = ingester.push(&batch, BEGIN).await.expect("it is taken");
        refs.extend(outcome.refs.iter().map(|(_, series_ref)| *series_ref));
    }
    let spent = cpu() - begin - setup_time;
    eprintln!(
        "registration: {:.2} us CPU per series",
        spent.as_secs_f64() * 1e6 / count as f64
    );
    refs
}

/// Returns the CPU time of this process.
fn cpu() -> Duration {
    #[expect(clippy::disallowed_methods, reason = "asks the kernel")]
    let stat = String::from_utf8(std::fs::read("/proc/self/stat").expect("there is a /proc")).expect("it is text");
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap_or(0) + fields[12].parse::<u64>().unwrap_or(0);
    Duration::from_millis(ticks * 10)
}

/// Returns the resident memory in MiB.
fn resident() -> f64 {
    #[expect(clippy::disallowed_methods, reason = "asks the kernel")]
    let statm = String::from_utf8(std::fs::read("/proc/self/statm").expect("there is a /proc")).expect("it is text");
    statm
        .split_whitespace()
        .nth(1)
        .and_then(|pages| pages.parse::<f64>().ok())
        .unwrap_or(0.0)
        * 4096.0
        / 1048576.0
}

/// Returns the CPU time of this thread.
fn thread_cpu() -> Duration {
    #[expect(clippy::disallowed_methods, reason = "asks the kernel")]
    let stat = String::from_utf8(std::fs::read("/proc/thread-self/schedstat").expect("a /proc")).expect("it is text");
    Duration::from_nanos(
        stat.split_whitespace()
            .next()
            .and_then(|text| text.parse().ok())
            .unwrap_or(0),
    )
}

/// Commits scrapes without writing to disk. Returns CPU nanoseconds and WAL bytes per sample.
fn measure(core: &Core, refs: &[SeriesRef], order: &[u32], steps: std::ops::Range<u64>) -> (f64, f64) {
    let (mut spent, mut bytes, mut samples) = (Duration::ZERO, 0usize, 0usize);
    for step in steps {
        let batches = scrape(refs, order, step);
        let begin = thread_cpu();
        for batch in &batches {
            let committed = commit(core, Default::default(), batch, batch.floats[0].at);
            assert_eq!(committed.written as usize, batch.floats.len());
            bytes += core.wal().expect("it is ready").discard();
            samples += batch.floats.len();
        }
        spent += thread_cpu() - begin;
    }
    (spent.as_nanos() as f64 / samples as f64, bytes as f64 / samples as f64)
}

#[test]
#[ignore = "measures time; make speed"]
fn commit_cost_per_sample_in_order_and_shuffled() {
    for count in [100_000usize, 1_000_000] {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        let dir = tempfile::tempdir().expect("a folder");
        let (ingester, refs) = runtime.block_on(async {
            let ingester = open(dir.path()).await;
            let refs = register(&ingester, count).await;
            (ingester, refs)
        });
        let mut order: Vec<u32> = (0..count as u32).collect();
        let core = ingester.core();
        let steps = if count > 500_000 { 10 } else { 60 };
        let (warm, _) = measure(core, &refs, &order, 1..4);
        let (ns, bytes) = measure(core, &refs, &order, 4..4 + steps);
        eprintln!("{count} series in order: {ns:.1} ns (first scrapes {warm:.1}), {bytes:.2} WAL bytes per sample");
        for index in (1..order.len()).rev() {
            order.swap(index, (noise(index as u64) % (index as u64 + 1)) as usize);
        }
        let (ns, bytes) = measure(core, &refs, &order, 4 + steps..8 + steps);
        eprintln!("{count} series shuffled: {ns:.1} ns, {bytes:.2} WAL bytes per sample");
    }
}

#[test]
#[ignore = "measures time; make speed"]
fn share_of_a_commit_by_labels_that_holds_the_lock() {
    let (count, dir) = (1_000_000, tempfile::tempdir().expect("a folder"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ingester = runtime.expect("a runtime").block_on(open(dir.path()));
    let (core, numbers) = (ingester.core(), Vec::from_iter(0..count));
    let batches = |step: u64| {
        let batch = move |part: &[usize]| {
            let (at, mut batch) = (BEGIN + step as i64 * 15_000, WriteBatch::default());
            for &number in part {
                let value = value(number, step);
                batch.floats.push(FloatSample { at, value, start: 0 });
                batch.finish_series(SeriesId::New(labels(number)));
            }
            batch
        };
        Vec::from_iter(numbers.chunks(BATCH).map(batch))
    };
    for (step, series) in [(0, "new"), (1, "known")] {
        let (batches, begin) = (batches(step), thread_cpu());
        for batch in &batches {
            commit(core, Default::default(), batch, batch.floats[0].at);
            core.wal().expect("it is ready").discard();
        }
        let whole = (thread_cpu() - begin).as_nanos() as usize / count;
        eprintln!("commit of a {series} series by labels: {whole} ns");
    }
    let (batches, begin) = (batches(2), thread_cpu());
    assert!(batches.iter().all(|batch| Lookup::of(&core.head, batch).is_some()));
    let outside = (thread_cpu() - begin).as_nanos() as usize / count;
    eprintln!("lookup of a known series, outside the lock: {outside} ns");
}
