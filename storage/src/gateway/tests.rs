//! Tests of the gateway over an in-memory bucket whose blocks are added, removed and corrupted.

mod absent;
mod coverage;
mod cost;
mod damage;
mod follow;
mod headers;
mod index;
mod joined;
mod lifecycle;
mod steps;
mod stripes;

use super::*;
use crate::{
    block::{Block, BlockMeta, BlockWriter, META_FILE},
    bucket::{block_object, chunks_object, mark_for_deletion, upload_block},
    chunk::encode_floats,
    disk::Disk,
};
use futures::{executor::block_on, future::BoxFuture};
use model::{
    env::{
        Fs, Rng, Spawn,
        testing::{Sleep, TestClock},
    },
    label::Labels,
    matcher::Matcher,
    sample::SampleBuffer,
    select::{Chunk, SelectError, SelectRequest},
    time::{TimeRange, Timestamp},
};
use object_store::{ObjectStoreExt as _, PutPayload, memory::InMemory};
use std::{collections::BTreeMap, io, path::PathBuf, time::Duration};

/// A sequential RNG, and a spawner that runs work inline.
struct Inline;

impl Rng for Inline {
    fn next_u64(&self) -> u64 {
        // Deletion requests need distinct ids.
        static NEXT: AtomicU64 = AtomicU64::new(4);
        NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
    }
}

impl Spawn for Inline {
    fn task(&self, _: &str, task: BoxFuture<'static, ()>) {
        block_on(task);
    }

    /// Drops the task. A read-ahead whose task never starts is run by its consumer.
    fn query_task(&self, _: &str, _: BoxFuture<'static, ()>) {}

    fn blocking(&self, _: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        work();
        Box::pin(async {})
    }

    fn thread(&self, _: &str, _: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        Err(io::Error::other("no threads here"))
    }
}

/// A bucket, a gateway over it, and a directory for local blocks.
struct World {
    dir: tempfile::TempDir,
    bucket: Arc<InMemory>,
    gateway: Gateway,
}

const HOUR: i64 = 3_600_000;

impl World {
    fn new() -> Self {
        Self::with(|_| {})
    }

    fn with(change: impl Fn(&mut GatewaySettings)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let bucket = Arc::new(InMemory::new());
        let mut settings = GatewaySettings::new(dir.path().join("cache"));
        change(&mut settings);
        let gateway = gateway(bucket.clone(), settings);
        Disk.create_dir(&dir.path().join("local")).unwrap();
        Self { dir, bucket, gateway }
    }

    fn local(&self) -> PathBuf {
        self.dir.path().join("local")
    }

    /// Writes a local two-hour block starting at `hour`, and returns its ID and directory.
    fn write(
        &self,
        number: u128,
        hour: i64,
        external: &[(&str, &str)],
        series: &[(Labels, Vec<Chunk>)],
    ) -> (Ulid, PathBuf) {
        let ulid = Ulid::from_parts(1, number);
        let external = external
            .iter()
            .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
            .collect::<BTreeMap<_, _>>();
        let meta = BlockMeta::new(ulid, hour * HOUR, (hour + 2) * HOUR).with_thanos(external, "receive");
        let mut symbols: Vec<&str> = series
            .iter()
            .flat_map(|(labels, _)| labels.iter().flat_map(|(n, v)| [n, v]))
            .collect();
        symbols.sort_unstable();
        symbols.dedup();
        let mut writer = BlockWriter::create(Arc::new(Disk), &self.local(), meta, symbols).unwrap();
        let mut sorted = series.to_vec();
        sorted.sort_by(|a, b| a.0.cmp(&b.0));
        for (labels, chunks) in sorted {
            writer.add_series(&labels, &chunks).unwrap();
        }
        writer.finish().unwrap();
        (ulid, self.local().join(ulid.to_string()))
    }

    fn upload(&self, number: u128, hour: i64, external: &[(&str, &str)], series: &[(Labels, Vec<Chunk>)]) -> Ulid {
        let (ulid, dir) = self.write(number, hour, external, series);
        block_on(upload_block(&*self.bucket, &Disk, &dir, 0)).unwrap();
        ulid
    }

    fn sync(&self) -> SyncReport {
        block_on(self.gateway.sync()).unwrap()
    }

    fn read(&self, tenant: &str, matchers: Vec<Matcher>, range: TimeRange) -> Result<QueryResult, SelectError> {
        let select = self.gateway.tenant(&Tenant::new(tenant).unwrap());
        let mut set = block_on(select.select(SelectRequest::new(matchers, range)))?;
        let mut found = Vec::new();
        while let Some(batch) = block_on(set.next()) {
            for series in batch? {
                let mut buffer = SampleBuffer::default();
                series.samples.read(range, &mut buffer)?;
                found.push((series.labels.to_string(), buffer.timestamps));
            }
        }
        Ok((found, set.warnings().into_iter().map(|warning| warning.text).collect()))
    }

    /// Returns a new gateway with the same bucket and cache directory.
    fn restarted(&self) -> Self {
        let settings = GatewaySettings::new(self.dir.path().join("cache"));
        Self {
            gateway: gateway(self.bucket.clone(), settings),
            bucket: self.bucket.clone(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Returns the number of blocks with a directory in the cache.
    fn cached_blocks(&self) -> usize {
        let entries = Disk.list(&self.dir.path().join("cache")).unwrap();
        entries
            .iter()
            .filter(|entry| Ulid::from_string(&entry.name).is_ok())
            .count()
    }

    fn damage(&self, ulid: Ulid, file: &str, at: usize) {
        let path = block_object(ulid, file);
        let mut bytes = block_on(async { self.bucket.get(&path).await.unwrap().bytes().await })
            .unwrap()
            .to_vec();
        bytes[at] ^= 0xff;
        let written = || {
            block_on(self.bucket.head(&path))
                .unwrap()
                .last_modified
                .timestamp_millis()
        };
        let before = written();
        // Rewrite until the modification time changes, which is how the gateway detects the change.
        while written() == before {
            block_on(self.bucket.put(&path, PutPayload::from(bytes.clone()))).unwrap();
        }
    }
}

type QueryResult = (Vec<(String, Vec<i64>)>, Vec<String>);

fn gateway(bucket: Arc<InMemory>, settings: GatewaySettings) -> Gateway {
    let env = Env {
        clock: TestClock::with(1_700_000_000_000, Sleep::Skip),
        rng: Arc::new(Inline),
        fs: Arc::new(Disk),
        spawn: Arc::new(Inline),
    };
    Gateway::new(env, bucket, settings, &mut Registry::default())
}

fn labels(pairs: &[(&str, &str)]) -> Labels {
    Labels::new(pairs.iter().copied()).unwrap()
}

fn at(times: &[i64]) -> Vec<Chunk> {
    vec![encode_floats(
        times,
        &times.iter().map(|at| *at as f64).collect::<Vec<_>>(),
    )]
}

fn up(job: &str, times: &[i64]) -> (Labels, Vec<Chunk>) {
    (labels(&[("__name__", "up"), ("job", job)]), at(times))
}

#[test]
fn series_are_merged_across_blocks_and_replicas_and_get_their_external_labels() {
    let world = World::new();
    let (a, b) = (
        [("tenant_id", "t"), ("replica", "a"), ("zone", "z")],
        [("tenant_id", "t"), ("replica", "b"), ("zone", "z")],
    );
    world.upload(1, 0, &a, &[up("x", &[1, 2, 4]), up("y", &[5])]);
    world.upload(2, 0, &b, &[up("x", &[2, 3])]);
    world.upload(3, 2, &a, &[up("x", &[2 * HOUR])]);
    let report = world.sync();
    assert_eq!(
        (report.blocks, report.added, report.aside, report.partial),
        (3, 3, 0, 0)
    );
    let (found, warnings) = world
        .read("t", vec![Matcher::equal("__name__", "up")], TimeRange::ALL)
        .unwrap();
    let x = (
        r#"{__name__="up", job="x", zone="z"}"#.to_owned(),
        vec![1, 2, 3, 4, 2 * HOUR],
    );
    assert_eq!(
        found,
        [x.clone(), (r#"{__name__="up", job="y", zone="z"}"#.to_owned(), vec![5])]
    );
    assert!(warnings.is_empty());
    // Only blocks and samples within the range are returned.
    let (found, _) = world.read("t", vec![], TimeRange::new(2, 3)).unwrap();
    assert_eq!(found, [(x.0.clone(), vec![2, 3])]);
    // As in the head, matchers see only the visible external labels.
    let (found, _) = world
        .read("t", vec![Matcher::equal("replica", "b")], TimeRange::ALL)
        .unwrap();
    assert_eq!(found, []);
    assert!(
        world
            .read("t", vec![Matcher::equal("zone", "other")], TimeRange::ALL)
            .unwrap()
            .0
            .is_empty()
    );
    let select = world.gateway.tenant(&Tenant::new("t").unwrap());
    let names = block_on(select.label_names(vec![], TimeRange::ALL, 0)).unwrap();
    assert_eq!(names.items, ["__name__", "job", "zone"]);
    let values = |name: &str| {
        block_on(select.label_values(name.into(), vec![], TimeRange::ALL, 0))
            .unwrap()
            .items
    };
    assert_eq!(
        (values("job"), values("zone"), values("replica")),
        (vec!["x".into(), "y".into()], vec!["z".into()], vec![])
    );
    assert_eq!(world.sync().added, 0, "what is known is not loaded again");
}

#[test]
fn tenant_sees_only_its_own_blocks() {
    let world = World::new();
    world.upload(1, 0, &[("tenant_id", "a")], &[up("of-a", &[1])]);
    world.upload(2, 0, &[("tenant_id", "b")], &[up("of-b", &[1])]);
    world.upload(3, 0, &[("cluster", "c")], &[up("unnamed", &[1])]);
    world.upload(4, 0, &[("tenant_id", "no/tenant")], &[up("odd", &[1])]);
    let report = world.sync();
    assert_eq!((report.blocks, report.aside), (3, 1));
    let tenants: Vec<String> = world.gateway.tenants().iter().map(Tenant::to_string).collect();
    assert_eq!(tenants, ["a", "b", "default-tenant"]);
    let (_, warnings) = world.read("a", vec![], TimeRange::ALL).unwrap();
    assert!(warnings.is_empty(), "{warnings:?}");
    let jobs = |tenant: &str| {
        let select = world.gateway.tenant(&Tenant::new(tenant).unwrap());
        block_on(select.label_values("job".into(), vec![], TimeRange::ALL, 0))
            .unwrap()
            .items
    };
    assert_eq!(
        (jobs("a"), jobs("b")),
        (vec!["of-a".to_owned()], vec!["of-b".to_owned()])
    );
    assert_eq!(
        (jobs("default-tenant"), jobs("nobody")),
        (vec!["unnamed".to_owned()], vec![])
    );
}

#[test]
fn interrupted_upload_is_invisible_and_resumes() {
    let world = World::new();
    let (ulid, dir) = world.write(1, 0, &[("tenant_id", "t")], &[up("x", &[1])]);
    let chunks = Disk.read(&dir.join("chunks/000001")).unwrap();
    block_on(world.bucket.put(&chunks_object(ulid, 0), PutPayload::from(chunks))).unwrap();
    // A torn upload of the index, as a store without atomic writes could leave it.
    block_on(
        world
            .bucket
            .put(&block_object(ulid, "index"), PutPayload::from_static(b"torn")),
    )
    .unwrap();
    let report = world.sync();
    assert_eq!((report.blocks, report.partial), (0, 1));
    let uploaded = block_on(upload_block(&*world.bucket, &Disk, &dir, 1_700_000_000_000)).unwrap();
    assert_eq!((uploaded.objects, uploaded.objects_present), (2, 1));
    let thanos = uploaded.meta.thanos.clone().unwrap();
    assert_eq!(thanos.upload_time.as_deref(), Some("2023-11-14T22:13:20Z"));
    let files: Vec<_> = thanos
        .files
        .iter()
        .map(|file| (file.rel_path.as_str(), file.size_bytes > 0))
        .collect();
    assert_eq!(files, [("chunks/000001", true), ("index", true), ("meta.json", false)]);
    assert_eq!(world.sync().blocks, 1);
    assert_eq!(world.read("t", vec![], TimeRange::ALL).unwrap().0.len(), 1);
    let again = block_on(upload_block(&*world.bucket, &Disk, &dir, 9)).unwrap();
    assert_eq!(
        (again.objects, again.objects_present, again.meta),
        (0, 3, uploaded.meta)
    );
}

#[test]
fn upload_rejects_blocks_without_labels_or_with_tombstones() {
    let world = World::new();
    let (_, dir) = world.write(1, 0, &[], &[up("x", &[1])]);
    assert!(
        block_on(upload_block(&*world.bucket, &Disk, &dir, 0))
            .unwrap_err()
            .to_string()
            .contains("no external labels")
    );
    let (_, dir) = world.write(2, 0, &[("tenant_id", "t")], &[up("x", &[1])]);
    let id = Block::open(&Disk, &dir).unwrap().index().matching(&[]).unwrap().ids[0];
    let mut tombstones = crate::block::Tombstones::default();
    tombstones.add(id, TimeRange::new(0, 5));
    Disk.remove_file(&dir.join("tombstones")).unwrap();
    Disk.create(&dir.join("tombstones"))
        .unwrap()
        .append(&tombstones.write())
        .unwrap();
    assert!(
        block_on(upload_block(&*world.bucket, &Disk, &dir, 0))
            .unwrap_err()
            .to_string()
            .contains("has tombstones")
    );
    assert_eq!(world.sync(), SyncReport::default());
}

#[test]
fn marked_and_deleted_blocks_are_dropped_and_evicted_from_cache() {
    let world = World::new();
    let first = world.upload(1, 0, &[("tenant_id", "t")], &[up("x", &[1])]);
    let second = world.upload(2, 0, &[("tenant_id", "t")], &[up("y", &[1])]);
    world.sync();
    assert_eq!(world.cached_blocks(), 2);
    block_on(mark_for_deletion(&*world.bucket, first, "test", 7)).unwrap();
    block_on(crate::bucket::delete_block(&*world.bucket, second)).unwrap();
    let report = world.sync();
    assert_eq!((report.blocks, report.dropped), (0, 2));
    assert_eq!(world.cached_blocks(), 0);
    assert!(world.read("t", vec![], TimeRange::ALL).unwrap().0.is_empty());
}

#[test]
fn corrupt_block_is_skipped_with_a_warning_until_repaired() {
    let world = World::new();
    world.upload(1, 0, &[("tenant_id", "t")], &[up("x", &[1])]);
    let broken = world.upload(2, 0, &[("tenant_id", "t")], &[up("y", &[2])]);
    world.damage(broken, "index", 12);
    let report = world.sync();
    assert_eq!((report.blocks, report.aside), (1, 1));
    let (ulid, block) = world.gateway.unreadable_blocks().remove(0);
    assert_eq!(ulid, broken);
    assert!(block.reason.contains("symbol table"), "{}", block.reason);
    let (found, warnings) = world.read("t", vec![], TimeRange::ALL).unwrap();
    assert_eq!(found.len(), 1);
    assert!(
        warnings[0].contains(&broken.to_string()) && warnings[0].contains("symbol table"),
        "{warnings:?}"
    );
    assert!(
        world
            .read("t", vec![], TimeRange::new(5 * HOUR, 6 * HOUR))
            .unwrap()
            .1
            .is_empty(),
        "another time"
    );
    assert!(
        world.read("u", vec![], TimeRange::ALL).unwrap().1.is_empty(),
        "another tenant"
    );
    world.damage(broken, "index", 12);
    assert_eq!(world.sync().aside, 0);
    assert_eq!(world.read("t", vec![], TimeRange::ALL).unwrap().0.len(), 2);
}

#[test]
fn corrupt_meta_json_warns_all_tenants_without_leaking_its_content() {
    let world = World::new();
    let broken = world.upload(1, 0, &[("tenant_id", "secret")], &[up("x", &[1])]);
    block_on(
        world
            .bucket
            .put(&block_object(broken, META_FILE), PutPayload::from_static(b"{secret")),
    )
    .unwrap();
    assert_eq!(world.sync().aside, 1);
    let warnings = world.read("t", vec![], TimeRange::ALL).unwrap().1;
    assert!(
        warnings[0].contains(&broken.to_string()) && !warnings[0].contains("secret"),
        "{warnings:?}"
    );
}

#[test]
fn corrupt_chunk_is_skipped_with_a_warning() {
    let world = World::new();
    let ulid = world.upload(1, 0, &[("tenant_id", "t")], &[up("x", &[1, 2, 3]), up("y", &[1, 2, 3])]);
    world.damage(ulid, "chunks/000001", 15);
    world.sync();
    let read = |job: &str| {
        world
            .read("t", vec![Matcher::equal("job", job)], TimeRange::ALL)
            .unwrap()
    };
    let warnings = read("x").1;
    assert!(
        warnings.len() == 1 && warnings[0].contains(&ulid.to_string()),
        "{warnings:?}"
    );
    let (found, warnings) = read("y");
    assert_eq!((found.len(), warnings.len()), (1, 0));
}

#[test]
fn corrupt_cached_header_is_downloaded_again() {
    let world = World::new();
    let ulid = world.upload(1, 0, &[("tenant_id", "t")], &[up("x", &[1]), up("y", &[2])]);
    world.sync();
    let matchers_for_x = || vec![Matcher::equal("job", "x")];
    let right = world.read("t", matchers_for_x(), TimeRange::ALL).unwrap();
    assert_eq!(right.0.len(), 1);
    let copy = world.dir.path().join("cache").join(ulid.to_string()).join("header");
    let intact = Disk.read(&copy).unwrap();
    let mut lacking = 0;
    for bit in 0..intact.len() * 8 {
        let mut broken = intact.clone();
        broken[bit / 8] ^= 1 << (bit % 8);
        Disk.remove_file(&copy).unwrap();
        Disk.create(&copy).unwrap().append(&broken).unwrap();
        let restarted = world.restarted();
        assert_eq!(restarted.sync().blocks, 1, "bit {bit}");
        // Most corruption is detected when the header is opened; in a postings list, only when a query reads it.
        let (found, warnings) = restarted.read("t", matchers_for_x(), TimeRange::ALL).unwrap();
        match warnings.is_empty() {
            true => assert_eq!(found, right.0, "bit {bit}"),
            false => lacking += 1,
        }
        restarted.sync();
        assert_eq!(
            restarted.read("t", matchers_for_x(), TimeRange::ALL).unwrap(),
            right,
            "bit {bit}"
        );
    }
    assert!(
        lacking > 0 && lacking < intact.len() * 4,
        "{lacking} of {}",
        intact.len() * 8
    );
}

#[test]
fn corrupt_cached_parts_are_fetched_again() {
    let world = World::new();
    world.upload(1, 0, &[("tenant_id", "t")], &[up("x", &[1, 2]), up("y", &[2, 3])]);
    world.sync();
    let right = world.read("t", vec![], TimeRange::ALL).unwrap();
    let metrics = &world.gateway.shared.metrics;
    let fetches = metrics.fetches.get();
    assert_eq!(world.read("t", vec![], TimeRange::ALL).unwrap(), right);
    assert_eq!(metrics.fetches.get(), fetches, "everything was at hand");
    for bit in 0..600 {
        world.gateway.shared.cache.damage(bit);
        assert_eq!(world.read("t", vec![], TimeRange::ALL).unwrap(), right, "bit {bit}");
    }
    assert!(metrics.fetches.get() > fetches);
}

#[test]
fn corrupt_cached_metadata_is_detected_on_restart() {
    let world = World::new();
    world.upload(1, 0, &[("tenant_id", "t")], &[up("x", &[1])]);
    world.sync();
    let dir = world.dir.path().join("cache/index");
    let saved = dir.join(&Disk.list(&dir).unwrap()[0].name);
    let intact = Disk.read(&saved).unwrap();
    for bit in (0..intact.len() * 8).step_by(7) {
        let mut broken = intact.clone();
        broken[bit / 8] ^= 1 << (bit % 8);
        Disk.remove_file(&saved).unwrap();
        Disk.create(&saved).unwrap().append(&broken).unwrap();
        let restarted = world.restarted();
        assert_eq!(restarted.sync().blocks, 1, "bit {bit}");
        assert_eq!(
            restarted.read("t", vec![], TimeRange::ALL).unwrap().0.len(),
            1,
            "bit {bit}"
        );
    }
}

#[test]
fn underestimated_chunks_are_reread_and_nearby_reads_coalesced() {
    let world = World::new();
    let long: Vec<i64> = (0..60_000).collect();
    let values: Vec<f64> = long.iter().map(|at| (*at as f64).sqrt()).collect();
    let chunk = encode_floats(&long, &values);
    assert!(chunk.data.len() > 100_000);
    let many: Vec<_> = (0..100).map(|job| up(&format!("j{job:02}"), &[1, 2])).collect();
    let mut series = vec![(labels(&[("a", "long")]), vec![chunk])];
    series.extend(many);
    let (_, dir) = world.write(1, 0, &[("tenant_id", "t")], &series);
    // Remove the index stats, as in Thanos's level-1 blocks.
    let path = dir.join(META_FILE);
    let mut meta = BlockMeta::from_json(&Disk.read(&path).unwrap()).unwrap();
    meta.thanos.as_mut().unwrap().index_stats = Default::default();
    Disk.remove_file(&path).unwrap();
    Disk.create(&path).unwrap().append(&meta.to_json()).unwrap();
    block_on(upload_block(&*world.bucket, &Disk, &dir, 0)).unwrap();
    world.sync();
    let metrics = &world.gateway.shared.metrics;
    let (found, _) = world
        .read("t", vec![Matcher::equal("a", "long")], TimeRange::ALL)
        .unwrap();
    assert_eq!(found[0].1, long);
    // Four reads: the header, the entry, the chunk at its estimated length, and the whole chunk.
    assert_eq!(metrics.fetches.get(), 4);
    let (found, _) = world
        .read("t", vec![Matcher::equal("__name__", "up")], TimeRange::ALL)
        .unwrap();
    assert_eq!(found.len(), 100);
    assert_eq!(metrics.fetches.get(), 6);
}

#[test]
fn queries_over_series_or_byte_limits_are_rejected() {
    let series: Vec<_> = (0..10).map(|job| up(&format!("j{job}"), &[1, 2])).collect();
    for (change, ok) in [
        (
            (|settings| settings.query_series_max = 9) as fn(&mut GatewaySettings),
            false,
        ),
        (|settings| settings.query_series_max = 10, true),
        (|settings| settings.query_bytes_max = 100, false),
        (
            |settings| (settings.gap_bytes_max, settings.fetch_bytes_max) = (0, 1),
            true,
        ),
    ] {
        let world = World::with(change);
        world.upload(1, 0, &[("tenant_id", "t")], &series);
        world.sync();
        let result = world.read("t", vec![], TimeRange::ALL);
        match ok {
            true => assert_eq!(result.unwrap().0.len(), 10),
            false => assert!(matches!(result, Err(SelectError::Limit(_))), "{result:?}"),
        }
    }
}
