//! Seeded crash tests with floats, histograms, out-of-order samples and deletions. Acknowledged samples survive unless
//! deleted, deleted samples stay deleted, and no sample is invented.

use crate::support::*;
use ingest::Ingester;
use model::{
    admin::Administer as _,
    env::memory::MemoryFs,
    histogram::{Histogram, Span},
    matcher::Matcher,
    push::{SeriesId, WriteBatch},
    sample::{FloatSample, HistogramSample, SampleBuffer},
    select::{SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The number of series. Even-numbered ones hold floats and the others histograms.
const SERIES: usize = 6;

pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % bound
    }
}

/// The expected state of a sample that was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    /// The write was acknowledged.
    Stored,
    /// The write or its deletion was not acknowledged, so the sample may or may not exist.
    Unknown,
    /// The deletion was acknowledged.
    Deleted,
}

/// A client that sends floats and histograms and never repeats a timestamp.
struct Sender {
    sent: BTreeMap<(usize, Timestamp), Expected>,
    now: Timestamp,
}

pub(crate) fn value(at: Timestamp) -> f64 {
    (at % 100_003) as f64
}

pub(crate) fn histogram(at: Timestamp) -> Arc<Histogram> {
    Arc::new(Histogram {
        integer: true,
        count: value(at),
        sum: value(at) / 3.0,
        positive_spans: vec![Span { offset: 0, length: 1 }],
        positive_buckets: vec![value(at)],
        ..Histogram::default()
    })
}

impl Sender {
    async fn send(&mut self, ingester: &Ingester, rng: &mut Rng) {
        self.now += [1000, 15_000, 600_000][rng.below(3) as usize];
        let (mut batch, mut keys) = (WriteBatch::default(), Vec::new());
        for number in 0..SERIES {
            for _ in 0..rng.below(3) {
                // A third of the samples are out of order, by up to fifty minutes.
                let back = if rng.below(3) == 0 {
                    rng.below(3_000_000) as i64
                } else {
                    0
                };
                let at = self.now - back;
                if self.sent.contains_key(&(number, at)) || keys.contains(&(number, at)) {
                    continue;
                }
                keys.push((number, at));
                match number % 2 {
                    0 => batch.floats.push(FloatSample {
                        at,
                        value: value(at),
                        start: 0,
                    }),
                    _ => batch.histograms.push(HistogramSample {
                        at,
                        start: 0,
                        histogram: histogram(at),
                    }),
                }
            }
            batch.finish_series(SeriesId::New(series(number)));
        }
        let pushed = model::push::Push::push(ingester, &batch, self.now);
        let pushed = tokio::time::timeout(Duration::from_secs(60), pushed).await;
        let state = match pushed.expect("a push is answered") {
            Ok(outcome) if outcome.exceptions.is_empty() => Expected::Stored,
            _ => Expected::Unknown,
        };
        self.sent.extend(keys.into_iter().map(|key| (key, state)));
    }

    async fn delete(&mut self, ingester: &Ingester, rng: &mut Rng) {
        let number = rng.below(SERIES as u64) as usize;
        let end = self.now - rng.below(2 * BLOCK_RANGE_MS as u64) as i64;
        let range = TimeRange::new(end - 900_000, end);
        let selector = vec![Matcher::equal("series", &number.to_string())];
        let tenant = Tenant::default();
        let deleted = ingester.delete_series(&tenant, vec![selector], range);
        let deleted = tokio::time::timeout(Duration::from_secs(60), deleted).await;
        let is_acknowledged = deleted.expect("a deletion is answered").is_ok();
        for (_, state) in self
            .sent
            .iter_mut()
            .filter(|((of, at), _)| *of == number && range.contains(*at))
        {
            *state = match (is_acknowledged, *state) {
                (true, _) | (_, Expected::Deleted) => Expected::Deleted,
                (false, _) => Expected::Unknown,
            };
        }
    }

    async fn check(&self, ingester: &Ingester, seed: u64) {
        let found = read(ingester).await;
        for (key, found) in &found {
            let state = self.sent.get(key);
            assert!(state.is_some(), "seed {seed}: {key:?} was never sent");
            assert_ne!(state, Some(&Expected::Deleted), "seed {seed}: {key:?} came back");
            assert_eq!(*found, value(key.1), "seed {seed}: {key:?} has changed");
        }
        for (key, _) in self.sent.iter().filter(|(_, state)| **state == Expected::Stored) {
            assert!(
                found.contains_key(key),
                "seed {seed}: {key:?} was acknowledged and is gone"
            );
        }
    }
}

/// Returns each float's value and each histogram's count, by series and timestamp.
pub(crate) async fn read(ingester: &Ingester) -> BTreeMap<(usize, Timestamp), f64> {
    let select = ingester.tenant(&Tenant::default());
    let matchers = vec![Matcher::not_equal("__name__", "")];
    let mut set = select
        .select(SelectRequest::new(matchers, TimeRange::ALL))
        .await
        .unwrap();
    let mut found = BTreeMap::new();
    while let Some(batch) = set.next().await {
        for series in batch.unwrap() {
            let number = series.labels.get("series").unwrap().parse().unwrap();
            let mut samples = SampleBuffer::default();
            series.samples.read(TimeRange::ALL, &mut samples).unwrap();
            let floats = samples.timestamps.iter().copied().zip(samples.values.iter().copied());
            let histograms = samples
                .histograms
                .iter()
                .map(|sample| (sample.at, sample.histogram.count));
            found.extend(floats.chain(histograms).map(|(at, value)| ((number, at), value)));
        }
    }
    found
}

pub(crate) fn small_world(fs: &MemoryFs) -> World {
    let mut world = World::in_memory(fs);
    world.settings.segment_bytes_max = 3000;
    world.settings.cut_quiet = Duration::ZERO;
    world.settings.cut_delay = Duration::from_secs(60);
    world.settings.maintenance_interval = Duration::from_secs(30);
    world.settings.image_bytes = 6000;
    // Keep local blocks, because the checks do not read the bucket.
    world.settings.block_retention = Duration::from_secs(1 << 40);
    world
}

#[tokio::test(start_paused = true)]
async fn all_sample_kinds_and_deletions_survive_random_crashes() {
    let seeds = std::env::var("NARTHEX_SEEDS").ok().and_then(|text| text.parse().ok());
    for seed in 0..seeds.unwrap_or(40) {
        let mut rng = Rng(seed);
        let mut fs = MemoryFs::new();
        let mut world = small_world(&fs);
        let mut sender = Sender {
            sent: BTreeMap::new(),
            now: NOW,
        };
        for _ in 0..4 {
            let ingester = world.open().await;
            sender.check(&ingester, seed).await;
            fs.stop_at(fs.steps() + 20 + rng.below(400));
            for _ in 0..25 {
                match rng.below(12) {
                    0 => drop(ingester.cut_now().await),
                    1 => tokio::time::sleep(Duration::from_secs(31)).await,
                    2 => sender.delete(&ingester, &mut rng).await,
                    3 => sender.now += BLOCK_RANGE_MS / 2,
                    _ => sender.send(&ingester, &mut rng).await,
                }
                world.clock.set(sender.now);
            }
            drop(ingester);
            fs = match rng.below(2) {
                0 => fs.kill(),
                _ => fs.power_loss(rng.below(u64::MAX)),
            };
            world.next_process(&fs);
        }
        let ingester = world.open().await;
        sender.check(&ingester, seed).await;
        ingester.cut_now().await.unwrap();
        sender.check(&ingester, seed).await;
    }
}
