//! Shared test support: an environment with a settable clock, and helpers to push and read samples.
#![allow(dead_code, reason = "each test file uses a part of it")]

use ingest::{IngestSettings, Ingester, IngesterParts};
pub(crate) use model::env::testing::{TestClock, TestSpawn};
use model::{
    env::{Env, Fs, Rng, memory::MemoryFs},
    label::Labels,
    matcher::Matcher,
    push::{Push, PushError, SeriesId, WriteBatch, WriteOutcome},
    sample::{FloatSample, SampleBuffer},
    select::{SelectRequest, SelectTenants, SeriesSet},
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp, block_start},
};
use object_store::{ObjectStore, memory::InMemory};
use prometheus_client::registry::Registry;
use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use storage::disk::Disk;

/// One hour into a two-hour window in 2023.
pub(crate) const NOW: Timestamp = block_start(1_700_000_000_000) + BLOCK_RANGE_MS / 2;

/// A deterministic random number generator.
pub(crate) struct TestRng(AtomicU64);

impl Rng for TestRng {
    fn next_u64(&self) -> u64 {
        let state = self.0.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::SeqCst);
        let mixed = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb)
    }
}

/// An ingester's environment: clock, file system, bucket and settings.
pub(crate) struct World {
    pub(crate) clock: Arc<TestClock>,
    pub(crate) env: Env,
    pub(crate) bucket: Arc<dyn ObjectStore>,
    pub(crate) settings: IngestSettings,
}

impl World {
    /// Returns a world on the real disk, in `dir`.
    pub(crate) fn on_disk(dir: &Path) -> Self {
        Self::new(Arc::new(Disk), dir)
    }

    pub(crate) fn new(fs: Arc<dyn Fs>, dir: &Path) -> Self {
        let clock = TestClock::new(NOW);
        let env = Env {
            clock: clock.clone(),
            rng: Arc::new(TestRng(AtomicU64::new(1))),
            fs,
            spawn: Arc::new(TestSpawn::Tokio),
        };
        let mut settings = IngestSettings::new(dir);
        settings.replica = Some("narthex-0".into());
        // Tests trigger maintenance explicitly.
        settings.maintenance_interval = Duration::from_secs(3600);
        Self {
            clock,
            env,
            bucket: Arc::new(InMemory::new()),
            settings,
        }
    }

    /// Returns an in-memory world with deterministic task scheduling.
    pub(crate) fn in_memory(fs: &MemoryFs) -> Self {
        let mut world = Self::new(Arc::new(fs.clone()), Path::new("/data"));
        world.env.spawn = Arc::new(TestSpawn::Deterministic);
        world
    }

    /// Prepares the world for a restart, with a new view of the files and a new random seed.
    pub(crate) fn next_process(&mut self, fs: &MemoryFs) {
        let seed = self.env.rng.next_u64();
        self.env.fs = Arc::new(fs.clone());
        self.env.rng = Arc::new(TestRng(AtomicU64::new(seed)));
    }

    /// Opens the ingester and waits until it is ready.
    pub(crate) async fn open(&self) -> Arc<Ingester> {
        self.open_with(IngesterParts::default()).await
    }

    /// Like [`Self::open`], with optional parts.
    pub(crate) async fn open_with(&self, parts: IngesterParts) -> Arc<Ingester> {
        let (env, settings, bucket) = (self.env.clone(), self.settings.clone(), self.bucket.clone());
        let ingester = Ingester::with_parts(env, settings, parts, bucket, &mut Registry::default()).unwrap();
        wait_until("the ingester is ready", || ingester.is_ready()).await;
        ingester
    }

    /// Opens the ingester once the previous one has released the directory lock.
    pub(crate) async fn open_when_free(&self) -> Arc<Ingester> {
        for _ in 0..2000 {
            let bucket = Arc::clone(&self.bucket);
            let opened = Ingester::open(
                self.env.clone(),
                self.settings.clone(),
                bucket,
                &mut Registry::default(),
            );
            match opened {
                Ok(ingester) => {
                    wait_until("the ingester is ready", || ingester.is_ready()).await;
                    return ingester;
                }
                Err(ingest::OpenError::Locked { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
                Err(error) => panic!("{error}"),
            }
        }
        panic!("the folder is never free");
    }

    pub(crate) fn open_unready(&self) -> Arc<Ingester> {
        let bucket = Arc::clone(&self.bucket);
        Ingester::open(
            self.env.clone(),
            self.settings.clone(),
            bucket,
            &mut Registry::default(),
        )
        .unwrap()
    }
}

/// Polls `condition` for at most 20 seconds.
pub(crate) async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    for _ in 0..4000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("waited too long until {what}");
}

/// `series(7)` is `{__name__="metric", job="test", series="7"}`.
pub(crate) fn series(number: usize) -> Labels {
    Labels::new([("__name__", "metric"), ("job", "test"), ("series", &number.to_string())]).unwrap()
}

/// Returns a batch for the default tenant.
pub(crate) fn batch(all: &[(Labels, &[(Timestamp, f64)])]) -> WriteBatch {
    batch_of("default-tenant", all)
}

pub(crate) fn batch_of(tenant: &str, all: &[(Labels, &[(Timestamp, f64)])]) -> WriteBatch {
    let mut batch = WriteBatch {
        tenant: Tenant::new(tenant).unwrap(),
        ..WriteBatch::default()
    };
    for (labels, samples) in all {
        let float = |&(at, value): &(Timestamp, f64)| FloatSample { at, value, start: 0 };
        batch.floats.extend(samples.iter().map(float));
        batch.finish_series(SeriesId::New(labels.clone()));
    }
    batch
}

/// Pushes a batch that must be accepted.
pub(crate) async fn push(ingester: &Ingester, batch: &WriteBatch) -> WriteOutcome {
    try_push(ingester, batch).await.unwrap()
}

pub(crate) async fn try_push(ingester: &Ingester, batch: &WriteBatch) -> Result<WriteOutcome, PushError> {
    let histograms = batch.histograms.iter().map(|sample| sample.at);
    let newest = batch
        .floats
        .iter()
        .map(|sample| sample.at)
        .chain(histograms)
        .max()
        .unwrap_or(NOW);
    // Use the newest sample's timestamp as the receive time, but cap it so that samples far in the future are still
    // rejected.
    ingester
        .push(batch, newest.clamp(NOW, NOW + 100 * BLOCK_RANGE_MS))
        .await
}

/// Value bits by series labels and timestamp.
pub(crate) type Content = BTreeMap<String, BTreeMap<Timestamp, u64>>;

/// Reads all samples of a tenant.
pub(crate) async fn content(ingester: &Ingester, tenant: &str) -> Content {
    content_in(ingester, tenant, TimeRange::ALL).await
}

pub(crate) async fn content_in(ingester: &Ingester, tenant: &str, range: TimeRange) -> Content {
    let select = ingester.tenant(&Tenant::new(tenant).unwrap());
    let matchers = vec![Matcher::not_equal("__name__", "")];
    let set = select.select(SelectRequest::new(matchers, range)).await.unwrap();
    content_of(set, range).await
}

/// Reads a series set to its end, and asserts that series and samples are sorted.
pub(crate) async fn content_of(mut set: Box<dyn SeriesSet>, range: TimeRange) -> Content {
    let (mut content, mut last) = (Content::new(), Labels::empty());
    while let Some(batch) = set.next().await {
        for series in batch.unwrap() {
            assert!(last < series.labels, "{last} comes before {}", series.labels);
            let mut buffer = SampleBuffer::default();
            series.samples.read(range, &mut buffer).unwrap();
            assert!(
                buffer.timestamps.is_sorted_by(|a, b| a < b),
                "time of {} does not ascend",
                series.labels
            );
            let bits = buffer.values.iter().map(|value| value.to_bits());
            let samples: BTreeMap<_, _> = buffer.timestamps.iter().copied().zip(bits).collect();
            content.insert(series.labels.to_string(), samples);
            last = series.labels;
        }
    }
    content
}

/// Returns what [`content`] should give after these samples were pushed.
pub(crate) fn expected(all: &[(Labels, &[(Timestamp, f64)])]) -> Content {
    let mut content = Content::new();
    for (labels, samples) in all {
        let bits = samples.iter().map(|&(at, value)| (at, value.to_bits()));
        content.entry(labels.to_string()).or_default().extend(bits);
    }
    content
}
