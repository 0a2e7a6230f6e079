//! One gateway lists a large bucket, and the others follow its index.

use super::*;
use crate::bucket::{
    delete_block,
    faulty::{FaultyBucket, Injector, Outcome, Request, unavailable},
    index::shard_of,
};
use crate::gateway::root::SLACK;
use futures::{FutureExt as _, TryStreamExt as _};
use model::{env::Clock as _, memory::Budget, select::SelectTenants as _};
use object_store::{ObjectMeta, path::Path};
use std::sync::atomic::{AtomicBool, Ordering};

const MINUTE: Duration = Duration::from_secs(60);
const MEMORY: usize = 1 << 30;

#[derive(Debug, Default)]
struct Log {
    requests: Mutex<Vec<String>>,
    is_down: AtomicBool,
    denies_metas: AtomicBool,
    hangs: AtomicBool,
}

impl Injector for Log {
    async fn before(&self, request: Request<'_>) -> Outcome {
        self.requests.lock().push(match request {
            Request::Get(path) => format!("get {path}"),
            Request::Put(path, _) => format!("put {path}"),
            other => format!("{other:?}"),
        });
        if self.hangs.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        let is_meta = matches!(request, Request::Get(path) if path.filename() == Some(META_FILE));
        match self.is_down.load(Ordering::Relaxed) || (is_meta && self.denies_metas.load(Ordering::Relaxed)) {
            true => Outcome::Failure(unavailable()),
            false => Outcome::Success,
        }
    }
}

/// A large bucket with one block for each of the tenants `a` and `b`.
struct Ring {
    world: World,
    clock: Arc<TestClock>,
}

struct Member {
    world: World,
    log: Arc<Log>,
}

impl Ring {
    fn new() -> Self {
        let world = World::new();
        for number in 0..1001 {
            let path = block_object(Ulid::from_parts(9, 9), &number.to_string());
            block_on(world.bucket.put(&path, PutPayload::new())).unwrap();
        }
        // Later than the modification times, which come from the real clock.
        let clock = TestClock::with(4_000_000_000_000, Sleep::Forever);
        let ring = Self { world, clock };
        ring.upload(1, "a");
        ring.upload(2, "b");
        ring
    }

    fn upload(&self, number: u128, tenant: &str) -> Ulid {
        let (hour, labels) = (2 * number as i64, [("tenant_id", tenant), ("site", tenant)]);
        (self.world).upload(number, hour, &labels, &[up(&number.to_string(), &[hour * HOUR])])
    }

    fn member_with(&self, name: &str, change: impl Fn(&mut GatewaySettings)) -> Member {
        let env = Env {
            clock: self.clock.clone(),
            rng: Arc::new(Inline),
            fs: Arc::new(Disk),
            spawn: Arc::new(Inline),
        };
        let env = env.with_memory(Budget::new(MEMORY));
        let mut settings = GatewaySettings::new(self.world.dir.path().join(name));
        settings.writes_manifest = true;
        change(&mut settings);
        let bucket = FaultyBucket::new(&self.world.bucket, Log::default());
        let (log, dir) = (bucket.injector.clone(), tempfile::tempdir().unwrap());
        let gateway = Gateway::new(env, bucket, settings, &mut Registry::default());
        gateway.expect_sync_every(MINUTE);
        let bucket = self.world.bucket.clone();
        let world = World { dir, bucket, gateway };
        Member { world, log }
    }

    fn start(&self, name: &str) -> Member {
        let member = self.member_with(name, |_| {});
        member.refresh();
        member
    }

    fn index(&self) -> Vec<(Path, bytes::Bytes)> {
        let bucket = &self.world.bucket;
        let read = |object: ObjectMeta| async move {
            Ok((
                object.location.clone(),
                bucket.get(&object.location).await?.bytes().await?,
            ))
        };
        block_on(bucket.list(Some(&"narthex-index".into())).and_then(read).try_collect()).unwrap()
    }

    fn restore(&self, index: &[(Path, bytes::Bytes)]) {
        for (path, bytes) in index {
            block_on(self.world.bucket.put(path, bytes.clone().into())).unwrap();
        }
    }

    fn pass(&self, time: Duration) {
        self.clock.set(self.clock.now() + time.as_millis() as i64);
        self.clock.advance(time);
    }

    /// Lets a sync interval pass, in which each of `members` syncs. Returns which of them listed the bucket.
    fn round<const N: usize>(&self, members: [&Member; N]) -> [bool; N] {
        self.pass(MINUTE);
        members.map(|member| member.refresh().iter().any(|request| request == "ListDirectory"))
    }
}

impl Member {
    /// Returns the requests of a sync.
    fn refresh(&self) -> Vec<String> {
        self.log.requests.lock().clear();
        while block_on(self.world.gateway.refresh()).is_ok_and(|report| report.from_manifest) {}
        std::mem::take(&mut self.log.requests.lock())
    }

    /// The number of series of a tenant, and of warnings.
    fn read(&self, tenant: &str) -> (usize, usize) {
        let (series, warnings) = self.world.read(tenant, vec![], TimeRange::ALL).unwrap();
        (series.len(), warnings.len())
    }
}

#[test]
fn a_follower_polls_two_objects_and_loads_only_the_tenants_that_it_reads() {
    let ring = Ring::new();
    let (lister, follower) = (ring.start("lister"), ring.start("follower"));
    let (own, other) = (&follower.world.gateway, &lister.world.gateway);
    assert_eq!(own.blocks().len(), 0);
    assert_eq!((own.tenants(), own.holds()), (other.tenants(), other.holds()));
    assert_eq!(own.last_upload(), other.last_upload());
    assert_eq!(own.shared.state().anchors, other.shared.state().anchors);
    let recent = TimeRange::new(100 * HOUR, 101 * HOUR);
    assert_eq!(follower.world.read("a", vec![], recent).unwrap(), (vec![], vec![]));
    assert_eq!(own.blocks().len(), 0);
    assert_eq!((follower.read("a"), own.blocks().len()), ((1, 0), 1));

    assert_eq!(ring.round([&lister, &follower]), [true, false]);
    assert_eq!(follower.refresh(), ["get narthex-index/current", "List"]);
    ring.upload(3, "a");
    ring.upload(4, "b");
    ring.pass(MINUTE);
    lister.refresh();
    let shards = follower.refresh().into_iter().filter(|text| text.contains("blocks-"));
    assert_eq!(
        Vec::from_iter(shards),
        [format!("get narthex-index/{}", shard_of(Some("a")))]
    );
    assert_eq!([follower.read("a"), follower.read("b")], [(2, 0); 2]);

    ring.pass(MINUTE * 24 * 60);
    ring.round([&lister, &follower]);
    assert_eq!((own.blocks().len(), follower.read("b")), (0, (2, 0)));
}

#[test]
fn a_follower_that_is_short_of_memory_drops_idle_tenants_early() {
    let ring = Ring::new();
    let (lister, follower) = (ring.start("lister"), ring.start("follower"));
    let gateway = &follower.world.gateway;
    follower.read("a");
    ring.pass(MINUTE * 10);
    ring.round([&lister, &follower]);
    assert_eq!((follower.read("b"), gateway.blocks().len()), ((1, 0), 2));
    gateway.shared.env.memory().record_resident(MEMORY);
    ring.round([&lister, &follower]);
    assert_eq!(gateway.blocks().len(), 1);
    gateway.shared.env.memory().record_resident(0);
    assert_eq!(follower.read("a"), (1, 0));
}

#[test]
fn one_member_takes_over_from_a_lister_that_stops() {
    let ring = Ring::new();
    let [first, second, third] = ["1", "2", "3"].map(|name| ring.start(name));
    ring.upload(3, "a");
    assert_eq!(ring.round([&second, &third]), [false, false]);
    assert_eq!(ring.round([&second, &third]), [true, false]);
    assert_eq!([second.read("a"), third.read("a")], [(2, 0); 2]);
    assert_eq!(ring.round([&first, &second, &third]), [false, true, false]);
    // Two list at the same moment.
    first.world.sync();
    third.world.sync();
    for _ in 0..3 {
        assert_eq!(ring.round([&first, &second, &third]), [false, false, true]);
    }
    assert_eq!(first.read("a"), (2, 0));
}

#[test]
fn a_lost_damaged_or_old_part_of_the_index_causes_a_listing_and_no_gap() {
    for name in [shard_of(Some("a")).as_str(), "root", "current"] {
        for fault in ["lost", "damaged", "old"] {
            let (ring, path) = (Ring::new(), Path::from(format!("narthex-index/{name}")));
            let (lister, bucket) = (ring.start("lister"), &ring.world.bucket);
            let old = block_on(async { bucket.get(&path).await?.bytes().await }).unwrap();
            ring.upload(3, "a");
            ring.round([&lister]);
            ring.round([&lister]);
            match fault {
                "lost" => block_on(bucket.delete(&path)).unwrap(),
                "damaged" => drop(block_on(bucket.put(&path, old.slice(1..).into())).unwrap()),
                _ => drop(block_on(bucket.put(&path, old.into())).unwrap()),
            }
            let reader = ring.member_with("reader", |settings| settings.writes_manifest = false);
            reader.refresh();
            assert_eq!(reader.read("a"), (2, 0), "{fault} {name}");
            assert_eq!(ring.round([&lister, &reader]), [true, false], "{fault} {name}");
            assert_eq!(reader.read("a"), (2, 0), "{fault} {name}");
        }
    }
}

#[test]
fn a_follower_warns_of_what_the_lister_lacks_and_of_what_it_cannot_load() {
    let ring = Ring::new();
    let (lost, lister, follower) = (ring.upload(3, "a"), ring.start("lister"), ring.start("follower"));
    block_on(delete_block(&*ring.world.bucket, lost)).unwrap();
    assert_eq!(ring.round([&lister, &follower]), [true, false]);
    assert_eq!(follower.world.gateway.unreadable_blocks().len(), 1);
    assert_eq!(follower.read("a"), (1, 1));
    follower.log.is_down.store(true, Ordering::Relaxed);
    assert_eq!(follower.read("b"), (0, 1));
    follower.log.is_down.store(false, Ordering::Relaxed);

    let broken = block_object(ring.upload(4, "b"), META_FILE);
    block_on(ring.world.bucket.put(&broken, "{".into())).unwrap();
    assert_eq!(ring.round([&lister, &follower]), [true, false]);
    assert_eq!(follower.read("b"), (1, 1));

    let shard = Path::from(format!("narthex-index/{}", shard_of(Some("a"))));
    block_on(ring.world.bucket.put(&shard, "damage".into())).unwrap();
    follower.world.sync();
    assert_eq!(
        follower.read("a"),
        (1, 2),
        "a takeover keeps the record of the vanished block"
    );
}

#[test]
fn damaged_description_of_a_known_block_affects_only_its_tenant() {
    let ring = Ring::new();
    let (damaged, lister) = (ring.upload(3, "a"), ring.start("lister"));
    block_on(ring.world.bucket.put(&block_object(damaged, META_FILE), "{".into())).unwrap();
    ring.round([&lister]);
    for member in [&ring.start("follower"), &lister] {
        assert_eq!([member.read("b"), member.read("a")], [(1, 0), (1, 1)]);
    }
}

#[test]
fn only_one_read_waits_for_a_shard_that_does_not_come() {
    let mut ring = Ring::new();
    ring.clock = TestClock::with(ring.clock.now(), Sleep::Skip);
    let (lister, follower) = (ring.start("lister"), ring.start("follower"));
    follower.log.hangs.store(true, Ordering::Relaxed);
    assert_eq!([follower.read("a"), follower.read("b")], [(0, 1); 2]);
    assert_eq!(follower.log.requests.lock().len(), 1);
    follower.log.hangs.store(false, Ordering::Relaxed);
    ring.round([&lister, &follower]);
    assert_eq!([follower.read("a"), follower.read("b")], [(1, 0); 2]);
}

#[test]
fn a_deletion_through_a_follower_covers_blocks_that_the_index_lacks() {
    let ring = Ring::new();
    let [lister, coordinator, follower] = ["1", "2", "3"].map(|name| ring.start(name));
    ring.upload(3, "a");
    ring.pass(MINUTE / 2);
    let (tenant, selectors) = (Tenant::new("a").unwrap(), [vec![Matcher::equal("__name__", "up")]]);
    let request = crate::bucket::DeletionRequest::new(Ulid::from_parts(5, 5), &tenant, &selectors, TimeRange::ALL);
    block_on(coordinator.world.gateway.store_deletion(&request)).unwrap();
    for member in [lister, coordinator, follower] {
        member.refresh();
        assert_eq!([member.read("a"), member.read("b")], [(0, 0), (1, 0)]);
    }
}

#[test]
fn a_gateway_with_filters_applies_them_to_the_index() {
    let ring = Ring::new();
    let later = |settings: &mut GatewaySettings| settings.min_time = Some(TimeBound::At(4 * HOUR));
    let (filtered, plain) = (ring.member_with("filtered", later), ring.member_with("plain", |_| {}));
    filtered.world.sync();
    assert_eq!(
        ring.round([&filtered, &plain]),
        [true, true],
        "only the plain one can summarise tenants"
    );
    ring.round([&plain, &filtered]);
    assert_eq!(ring.round([&plain, &filtered]), [true, false]);
    assert_eq!([filtered.read("a"), filtered.read("b")], [(0, 0), (1, 0)]);
    assert_eq!([plain.read("a"), plain.read("b")], [(1, 0), (1, 0)]);
}

#[test]
fn a_request_for_a_new_listing_is_served_from_the_index_only_if_that_has_the_listing() {
    for is_overwritten in [false, true] {
        let ring = Ring::new();
        let [lister, first, second] = ["lister", "first", "second"].map(|name| ring.start(name));
        ring.round([&lister, &first, &second]);
        ring.round([&lister, &first, &second]);
        let earlier = ring.index();
        ring.upload(3, "a");
        let since = ring.clock.monotonic();
        // The lister's own listing began at this same time, so it would treat a listing that began now as an earlier
        // one.
        assert!(first.world.gateway.list_since(since).now_or_never().is_none());
        ring.pass(SLACK + Duration::from_millis(1));
        let listing = block_on(first.world.gateway.list_since(since)).unwrap().unwrap();
        if is_overwritten {
            ring.restore(&earlier);
        }
        for (member, lists) in [(&lister, is_overwritten), (&lister, false), (&first, false)] {
            member.log.requests.lock().clear();
            block_on(member.world.gateway.refresh_since(since, listing)).unwrap();
            let has_listed = member.log.requests.lock().contains(&"ListDirectory".to_owned());
            assert_eq!((has_listed, member.read("a")), (lists, (2, 0)));
        }
    }
}

#[test]
fn a_listing_that_is_not_published_has_no_id() {
    let ring = Ring::new();
    let lister = ring.start("lister");
    let reader = ring.member_with("reader", |settings| settings.writes_manifest = false);
    ring.round([&lister, &reader]);
    let since = ring.clock.monotonic();
    ring.pass(MINUTE / 6);
    assert!(block_on(reader.world.gateway.list_since(since)).unwrap().is_none());
    ring.round([&lister, &reader]);
    assert!(block_on(reader.world.gateway.list_since(since)).unwrap().is_none());
}

#[test]
fn a_follower_never_returns_to_an_earlier_listing() {
    let ring = Ring::new();
    let (lister, follower) = (ring.start("lister"), ring.start("follower"));
    ring.round([&lister, &follower]);
    let earlier = ring.index();
    ring.upload(3, "a");
    ring.pass(MINUTE / 6);
    lister.refresh();
    follower.refresh();
    assert_eq!(follower.read("a"), (2, 0));
    ring.restore(&earlier);
    follower.refresh();
    assert_eq!(follower.read("a"), (2, 0));
}

#[test]
fn a_copy_of_another_buckets_index_hides_no_block() {
    let (original, mirror) = (Ring::new(), Ring::new());
    original.start("lister");
    mirror.upload(3, "a");
    mirror.restore(&original.index());
    assert_eq!(mirror.start("reader").read("a"), (2, 0));
}

#[test]
fn a_follower_takes_over_from_a_lister_that_cannot_read_a_block() {
    let ring = Ring::new();
    let (lister, follower) = (ring.start("lister"), ring.start("follower"));
    lister.log.denies_metas.store(true, Ordering::Relaxed);
    ring.upload(3, "a");
    assert_eq!(ring.round([&lister, &follower]), [true, true]);
    assert_eq!(follower.read("a"), (2, 0));
}

#[test]
fn a_shard_that_was_read_ahead_of_the_root_is_read_again() {
    let ring = Ring::new();
    let (lister, follower) = (ring.start("lister"), ring.start("follower"));
    let mark = block_object(Ulid::from_parts(1, 1), crate::bucket::NO_QUERY_MARK_FILE);
    ring.upload(3, "a");
    ring.round([&lister, &follower]);
    block_on(ring.world.bucket.put(&mark, "{}".into())).unwrap();
    ring.round([&lister]);
    assert_eq!(follower.read("a"), (1, 0));
    block_on(ring.world.bucket.delete(&mark)).unwrap();
    ring.round([&lister, &follower]);
    assert_eq!(follower.read("a"), (2, 0));
}

#[test]
fn local_data_does_not_stand_in_for_blocks_that_are_not_loaded() {
    let ring = Ring::new();
    let (hour, own) = (ring.clock.now() / HOUR, [("tenant_id", "c")]);
    ring.world.upload(3, hour, &own, &[up("x", &[hour * HOUR])]);
    let (_lister, follower) = (ring.start("lister"), ring.start("follower"));
    (follower.world.gateway).set_local_data(|_, _| Some(LocalData::default()));
    follower.log.is_down.store(true, Ordering::Relaxed);
    let range = TimeRange::new(ring.clock.now(), i64::MAX);
    assert_eq!(follower.world.read("c", vec![], range).unwrap().1.len(), 1);
}

#[test]
fn a_new_process_sees_the_last_upload_of_a_lister_that_has_stopped() {
    let ring = Ring::new();
    let uploaded = block_on(ring.world.bucket.head(&block_object(Ulid::from_parts(1, 2), META_FILE))).unwrap();
    ring.clock.set(uploaded.last_modified.timestamp_millis());
    drop(ring.start("lister"));
    let recent = Ulid::from_parts(ring.clock.now() as u64, 1);
    block_on(ring.world.bucket.put(&block_object(recent, "index"), PutPayload::new())).unwrap();
    ring.upload(3, "a");
    assert_eq!(ring.start("successor").read("a"), (2, 0));
}
