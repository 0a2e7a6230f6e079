//! Test fixture: an in-memory bucket, compactors for it, and a store gateway to check query results.

use crate::{
    block::{BlockMeta, BlockWriter, Partition},
    bucket::{DeletionRequest, block_object, list_blocks, read_meta, upload_block, write_deletion},
    chunk::encode_samples,
    compact::{Compactor, CompactorSettings, Report},
    gateway::{Gateway, GatewaySettings},
};
use futures::executor::block_on;
use model::{
    env::{
        Env, Fs as _, Rng,
        memory::MemoryFs,
        testing::{Sleep, TestClock, TestSpawn},
    },
    label::Labels,
    matcher::Matcher,
    sample::SampleBuffer,
    select::{SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::TimeRange,
};
use object_store::{ObjectStore, ObjectStoreExt as _, memory::InMemory};
use prometheus_client::registry::Registry;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use ulid::Ulid;

pub(super) const HOUR: i64 = 3_600_000;
pub(super) const DAY: i64 = 24 * HOUR;

/// Samples by series.
pub(super) type Data = BTreeMap<String, Vec<(i64, f64)>>;

struct Sequence(AtomicU64);

impl Rng for Sequence {
    fn next_u64(&self) -> u64 {
        self.0
            .fetch_add(1, Ordering::Relaxed)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

pub(super) struct World {
    pub(super) bucket: Arc<InMemory>,
    pub(super) clock: Arc<TestClock>,
    rng: Arc<Sequence>,
    pub(super) settings: CompactorSettings,
    /// The partition that uploads claim.
    pub(super) partition: Partition,
}

impl World {
    /// Creates a fixture whose clock is at day 20, with no consistency or delete delay.
    pub(super) fn new() -> Self {
        let mut settings = CompactorSettings::new("/work");
        (settings.consistency_delay, settings.delete_delay) = (Duration::ZERO, Duration::ZERO);
        settings.default_tenant = Tenant::new("t").unwrap();
        Self {
            bucket: Arc::default(),
            clock: TestClock::with(20 * DAY, Sleep::Forever),
            rng: Arc::new(Sequence(AtomicU64::new(1))),
            settings,
            partition: Partition::default(),
        }
    }

    /// Returns a copy of the fixture with its own copy of the bucket.
    pub(super) fn fork(&self) -> Self {
        Self {
            bucket: Arc::new(self.bucket.fork()),
            clock: TestClock::with(model::env::Clock::now(&*self.clock), Sleep::Forever),
            rng: Arc::clone(&self.rng),
            settings: self.settings.clone(),
            partition: self.partition.clone(),
        }
    }

    pub(super) fn env(&self, fs: &MemoryFs) -> Env {
        Env {
            clock: self.clock.clone(),
            rng: self.rng.clone(),
            fs: Arc::new(fs.clone()),
            spawn: Arc::new(TestSpawn::Inline),
        }
    }

    /// Uploads the block of the 2h window at `hour`. `external` is `SOURCE name=value …`. Each series is given as
    /// `name=value …`, and has `value(minute)` at each of `minutes`.
    pub(super) fn upload(
        &self,
        hour: i64,
        external: &str,
        series: &[&str],
        minutes: impl Iterator<Item = i64>,
        value: impl Fn(i64) -> f64,
    ) -> Ulid {
        fn pairs(text: &str) -> impl Iterator<Item = (String, String)> {
            let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))
        }
        let ulid = Ulid::from_parts(1, self.rng.next_u64().into());
        let source = external.split(' ').next().unwrap();
        let mut meta =
            BlockMeta::new(ulid, hour * HOUR, (hour + 2) * HOUR).with_thanos(pairs(external).collect(), source);
        self.partition.store(&mut meta);
        let series: BTreeSet<Labels> = series.iter().map(|text| Labels::new(pairs(text)).unwrap()).collect();
        let symbols: BTreeSet<&str> = series.iter().flat_map(Labels::iter).flat_map(|(n, v)| [n, v]).collect();
        let mut samples = SampleBuffer::default();
        minutes.for_each(|minute| samples.push_float(hour * HOUR + minute * 60_000, value(hour * 60 + minute)));
        let (fs, dir) = (MemoryFs::new(), Path::new("/blocks"));
        fs.create_dir(dir).unwrap();
        let mut writer = BlockWriter::create(Arc::new(fs.clone()), dir, meta, symbols).unwrap();
        for labels in &series {
            writer.add_series(labels, &encode_samples(&samples)).unwrap();
        }
        writer.finish().unwrap();
        block_on(upload_block(&*self.bucket, &fs, &dir.join(ulid.to_string()), 0)).unwrap();
        ulid
    }

    /// Uploads the series `m=a` and `m=b` from ring member `node`, which misses a sample that the others have.
    pub(super) fn upload_copy(&self, hour: i64, node: i64) -> Ulid {
        let minutes = (0..12).filter(|step| *step != node).map(|step| step * 10);
        let external = format!("receive tenant_id=t replica={node}");
        self.upload(hour, &external, &["m=a", "m=b"], minutes, |minute| minute as f64)
    }

    /// Requests the deletion of the series with `m=value` from all present blocks.
    pub(super) fn delete(&self, value: &str, range: TimeRange) {
        let id = Ulid::from_parts(2, self.rng.next_u64().into());
        let selectors = [vec![Matcher::equal("m", value)]];
        let mut request = DeletionRequest::new(id, &self.settings.default_tenant, &selectors, range);
        self.blocks()
            .iter()
            .for_each(|meta| request.cover(meta, BTreeSet::new()));
        block_on(write_deletion(&*self.bucket, &request)).unwrap();
    }

    pub(super) fn compactor(&self, store: Arc<dyn ObjectStore>, fs: &MemoryFs) -> Compactor {
        Compactor::new(self.env(fs), store, self.settings.clone(), &mut Registry::default())
    }

    /// Runs one pass of a new compactor, and asserts that nothing failed.
    pub(super) fn compact(&self) -> Report {
        let report = block_on(self.compactor(self.bucket.clone(), &MemoryFs::new()).run_once(&|_| {})).unwrap();
        assert_eq!(report.failed, 0);
        report
    }

    /// The complete blocks without a deletion mark.
    pub(super) fn blocks(&self) -> Vec<BlockMeta> {
        let listed = block_on(list_blocks(&*self.bucket)).unwrap().into_values();
        let live = listed.filter(|block| block.is_complete() && !block.is_marked_for_deletion());
        live.filter_map(|block| block_on(read_meta(&*self.bucket, block.ulid)).ok())
            .collect()
    }

    /// Returns the resolution in minutes and the number of samples or windows of each unmarked block, sorted.
    pub(super) fn sizes(&self) -> Vec<(i64, u64)> {
        let blocks = self.blocks().into_iter();
        let mut sizes: Vec<_> = blocks
            .map(|meta| (meta.resolution() / 60_000, meta.stats.num_samples))
            .collect();
        sizes.sort_unstable();
        sizes
    }

    pub(super) fn object(&self, ulid: Ulid, name: &str) -> Vec<u8> {
        block_on(async { self.bucket.get(&block_object(ulid, name)).await?.bytes().await })
            .unwrap()
            .to_vec()
    }

    pub(super) fn put(&self, ulid: Ulid, name: &str, bytes: Vec<u8>) {
        block_on(self.bucket.put(&block_object(ulid, name), bytes.into())).unwrap();
    }

    /// Flips a bit in the last chunk of a block.
    pub(super) fn damage(&self, ulid: Ulid) {
        let mut bytes = self.object(ulid, "chunks/000001");
        *bytes.last_mut().unwrap() ^= 1;
        self.put(ulid, "chunks/000001", bytes);
    }

    /// Returns a tenant's data as read by a new gateway that ignores marked blocks. Asserts that there are no warnings.
    pub(super) fn query(&self, tenant: &str) -> Data {
        let (data, warnings) = self.query_with_warnings(tenant);
        assert_eq!(warnings, Vec::<String>::new());
        data
    }

    pub(super) fn query_with_warnings(&self, tenant: &str) -> (Data, Vec<String>) {
        let (fs, mut settings) = (MemoryFs::new(), GatewaySettings::new("/cache"));
        settings.deletion_marks_delay = Duration::ZERO;
        settings.default_tenant = self.settings.default_tenant.clone();
        let gateway = Gateway::new(self.env(&fs), self.bucket.clone(), settings, &mut Registry::default());
        let gateway = gateway.with_ha_labels(vec!["replica".to_owned()]);
        while block_on(gateway.sync()).unwrap().from_manifest {}
        let select = gateway.tenant(&Tenant::new(tenant).unwrap());
        let mut set = block_on(select.select(SelectRequest::new(Vec::new(), TimeRange::ALL))).unwrap();
        let mut data = Data::new();
        while let Some(batch) = block_on(set.next()) {
            for series in batch.unwrap() {
                let mut samples = SampleBuffer::default();
                series.samples.read(TimeRange::ALL, &mut samples).unwrap();
                let samples = samples.timestamps.into_iter().zip(samples.values).collect();
                assert_eq!(data.insert(series.labels.to_string(), samples), None);
            }
        }
        (data, set.warnings().into_iter().map(|warning| warning.text).collect())
    }
}
