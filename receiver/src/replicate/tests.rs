//! Tests the replicator over in-memory nodes: `Push` conformance, and behaviour when nodes fail, hang or restart.

mod groups;
mod relay;

use super::*;
use crate::ring::placement::Ring;
use cluster::document::Document;
use model::{
    env::{Clock, Rng, Spawn, memory::MemoryFs},
    label::Labels,
    push::{Exception, Origin, SampleKind, SeriesId, SeriesRef, conformance, memory::MemorySink},
    sample::FloatSample,
    verdict::{Reason, Verdict},
};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

const NOW: Timestamp = 1_790_000_000_000;

/// The test peers' hedge delay, in milliseconds.
const HEDGE_DELAY_MS: u64 = 1;

/// The least hedge delay with several copies.
const PATIENCE_MS: u64 = 1000;

/// A test environment: tasks run on the test's runtime, and sleeps complete immediately or never.
struct TestEnv {
    runtime: tokio::runtime::Handle,
    random: AtomicU64,
    /// Sleeps of up to this many milliseconds complete immediately; longer ones never do.
    instant_sleep_ms: AtomicU64,
    /// The monotonic time in seconds.
    seconds: AtomicU64,
    /// Number of running tasks.
    tasks: Arc<AtomicUsize>,
}

impl Clock for TestEnv {
    fn now(&self) -> Timestamp {
        NOW
    }
    fn monotonic(&self) -> Duration {
        Duration::from_secs(self.seconds.load(Ordering::Relaxed))
    }
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        if duration <= Duration::from_millis(self.instant_sleep_ms.load(Ordering::Relaxed)) {
            Box::pin(std::future::ready(()))
        } else {
            Box::pin(std::future::pending())
        }
    }
}

impl Rng for TestEnv {
    fn next_u64(&self) -> u64 {
        self.random.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed)
    }
}

impl Spawn for TestEnv {
    fn task(&self, _name: &str, task: BoxFuture<'static, ()>) {
        let tasks = Arc::clone(&self.tasks);
        tasks.fetch_add(1, Ordering::SeqCst);
        self.runtime.spawn(async move {
            task.await;
            tasks.fetch_sub(1, Ordering::SeqCst);
        });
    }
    fn blocking(&self, _name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        work();
        Box::pin(std::future::ready(()))
    }
    fn thread(&self, _name: &str, _work: Box<dyn FnOnce() + Send>) -> std::io::Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

/// An in-memory node. Its references carry a session epoch in the upper bits, like those of a real session.
struct Node {
    replica: MemorySink,
    epoch: AtomicU32,
    up: AtomicBool,
    /// Whether pushes never complete.
    hangs: AtomicBool,
    /// Whether pushes panic.
    panics: AtomicBool,
    /// Whether the node is reported as slow.
    slow: AtomicBool,
    /// The node's process id; 0 while unknown.
    process: AtomicU64,
    /// If nonzero, the next push sets `process` to this id, simulating an id that becomes known only during a push.
    revealed_process: AtomicU64,
    /// The origins of the series that the node refuses.
    refuses: RwLock<Vec<Origin>>,
    /// The fencing tokens of the pushes so far.
    tokens: RwLock<Vec<u64>>,
    /// The sink for batches that are relayed to the node.
    relay: RwLock<Option<Arc<dyn Push>>>,
}

impl Node {
    /// Responds to series without samples as an ingester does.
    fn look_up(&self, batch: &WriteBatch) -> WriteOutcome {
        let stored = self.replica.all_labels(&batch.tenant);
        let is_stored = |id: &SeriesId| matches!(id, SeriesId::New(labels) if stored.contains(labels));
        let found = (0..).zip(&batch.series).filter(|(_, series)| is_stored(&series.id));
        WriteOutcome {
            refs: found.map(|(index, _)| (index, SeriesRef(0))).collect(),
            ..WriteOutcome::default()
        }
    }
}

impl Push for Node {
    fn push<'a>(
        &'a self,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push_from(Origin::New, batch, received)
    }

    fn push_from<'a>(
        &'a self,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(async move {
            if self.hangs.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            let revealed_process = self.revealed_process.load(Ordering::Relaxed);
            if revealed_process != 0 {
                self.process.store(revealed_process, Ordering::Relaxed);
            }
            assert!(!self.panics.load(Ordering::Relaxed), "as the test wants it");
            if !self.up.load(Ordering::Relaxed) {
                return Err(retryable_error("away".to_owned()));
            }
            if batch.floats.is_empty() && batch.histograms.is_empty() && !batch.series.is_empty() {
                return Ok(self.look_up(batch));
            }
            if self.refuses.read().contains(&origin) {
                return Ok(refusal(batch.series.len()));
            }
            let epoch = u64::from(self.epoch.load(Ordering::Relaxed));
            let mut own = batch.clone();
            for series in &mut own.series {
                if let SeriesId::Known(number) = series.id {
                    let stale = number.0 >> 32 != epoch;
                    series.id = SeriesId::Known(SeriesRef(if stale { u64::MAX } else { number.0 & 0xffff_ffff }));
                }
            }
            let mut outcome = self.replica.push(&own, received).await?;
            for (_, number) in &mut outcome.refs {
                number.0 |= epoch << 32;
            }
            Ok(outcome)
        })
    }
}

impl Peer for TestPeer {
    fn is_up(&self) -> bool {
        self.0.up.load(Ordering::Relaxed)
    }
    fn life(&self) -> u32 {
        self.0.epoch.load(Ordering::Relaxed)
    }
    fn patience(&self) -> Duration {
        Duration::from_millis(HEDGE_DELAY_MS)
    }
    fn is_late(&self) -> bool {
        self.0.slow.load(Ordering::Relaxed)
    }
    fn process(&self) -> Option<u64> {
        Some(self.0.process.load(Ordering::Relaxed)).filter(|process| *process != 0)
    }
    fn relay(&self) -> Option<Arc<dyn Push>> {
        self.0.relay.read().clone()
    }
}

/// A `Peer` that pushes to an in-memory node.
struct TestPeer(Arc<Node>);

impl Push for TestPeer {
    fn push<'a>(
        &'a self,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.0.push(batch, received)
    }

    fn push_from<'a>(
        &'a self,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.0.push_from(origin, batch, received)
    }

    fn push_fenced<'a>(
        &'a self,
        token: u64,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.0.tokens.write().push(token);
        self.0.push_from(origin, batch, received)
    }
}

struct TestConnect(Vec<Arc<Node>>);

impl Connect for TestConnect {
    fn connect(&self, address: &str) -> Arc<dyn Peer> {
        let number: usize = address
            .trim_start_matches('n')
            .split(':')
            .next()
            .unwrap()
            .parse()
            .unwrap();
        Arc::new(TestPeer(Arc::clone(&self.0[number - 1])))
    }
}

/// A replicator on node 1, with its local node and its remote ones.
struct Cluster {
    replicator: Arc<Replicator>,
    local: Arc<Node>,
    remote: Vec<Arc<Node>>,
    world: Arc<TestEnv>,
}

fn placement(nodes: usize, copies: usize) -> Arc<Placement> {
    let members: Vec<String> = (1..=nodes)
        .map(|id| format!(r#"{{"id":{id},"address":"n{id}:1","state":"ACTIVE"}}"#))
        .collect();
    let json = format!(
        r#"{{"epoch":1,"replication_factor":{copies},"members":[{}]}}"#,
        members.join(",")
    );
    let document = Document::from_json(json.as_bytes()).unwrap();
    Arc::new(Placement::Document(Ring::new(document)))
}

/// An environment on the test's runtime.
pub(crate) fn env() -> Env {
    world().1
}

fn world() -> (Arc<TestEnv>, Env) {
    let world = Arc::new(TestEnv {
        runtime: tokio::runtime::Handle::current(),
        random: AtomicU64::new(1),
        instant_sleep_ms: AtomicU64::new(0),
        seconds: AtomicU64::new(0),
        tasks: Arc::default(),
    });
    let env = Env {
        clock: world.clone(),
        rng: world.clone(),
        fs: Arc::new(MemoryFs::new()),
        spawn: world.clone(),
    };
    (world, env)
}

fn cluster(nodes: usize, copies: usize) -> Cluster {
    let (world, env) = world();
    let node = |number: usize| {
        Arc::new(Node {
            replica: MemorySink::new(),
            // The local node (number 1) has no push session, so its references carry epoch 0.
            epoch: AtomicU32::new(if number == 1 { 0 } else { number as u32 }),
            up: AtomicBool::new(true),
            hangs: AtomicBool::new(false),
            panics: AtomicBool::new(false),
            slow: AtomicBool::new(false),
            process: AtomicU64::new(1000 + number as u64),
            revealed_process: AtomicU64::new(0),
            refuses: RwLock::default(),
            tokens: RwLock::default(),
            relay: RwLock::default(),
        })
    };
    let local = node(1);
    let remote: Vec<_> = (2..=nodes).map(node).collect();
    let connect = Arc::new(TestConnect([std::slice::from_ref(&local), &remote].concat()));
    let replicator = Replicator::new(env, local.clone(), connect, 1000, &mut Registry::default());
    replicator.follow(placement(nodes, copies), Some(0));
    Cluster {
        replicator,
        local,
        remote,
        world,
    }
}

fn labels(number: usize) -> Labels {
    Labels::new([("__name__".to_owned(), format!("m{number}"))]).unwrap()
}

fn batch(series: impl IntoIterator<Item = SeriesId>, at: Timestamp) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for id in series {
        batch.floats.push(FloatSample {
            at,
            value: 1.0,
            start: 0,
        });
        batch.finish_series(id);
    }
    batch
}

fn new_series(series: usize, at: Timestamp) -> WriteBatch {
    batch((0..series).map(|number| SeriesId::New(labels(number))), at)
}

impl Cluster {
    async fn push(&self, batch: &WriteBatch) -> Result<WriteOutcome, PushError> {
        self.replicator.push(batch, NOW).await
    }

    /// Pushes `series` new series and returns their references.
    async fn register(&self, series: usize) -> Vec<SeriesRef> {
        let outcome = self.push(&new_series(series, NOW)).await.unwrap();
        let mut refs = outcome.refs;
        refs.sort_unstable();
        assert_eq!(refs.len(), series);
        self.idle();
        refs.into_iter().map(|(_, number)| number).collect()
    }

    /// Returns the total number of samples on all nodes.
    fn copies(&self) -> usize {
        self.local.replica.sample_count()
            + self
                .remote
                .iter()
                .map(|remote| remote.replica.sample_count())
                .sum::<usize>()
    }

    /// Waits until all pushes have finished, including background ones.
    fn idle(&self) {
        for _ in 0..5000 {
            if self.world.tasks.load(Ordering::SeqCst) == 0 {
                return;
            }
            #[expect(clippy::disallowed_methods, reason = "waits for other threads")]
            std::thread::sleep(Duration::from_millis(1));
        }
        panic!("a push never ends");
    }

    fn settled(&self, copies: usize) {
        self.idle();
        assert_eq!(self.copies(), copies);
    }
}

/// A `Push` that waits for all replicas instead of a quorum. Otherwise a series whose reference on some replica is
/// still pending would be reported as unknown.
struct WaitForAll(Cluster);

impl Push for WaitForAll {
    fn push<'a>(
        &'a self,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(async move {
            let outcome = self.0.replicator.push(batch, received).await;
            self.0.idle();
            outcome
        })
    }
}

fn known(numbers: &[SeriesRef], at: Timestamp) -> WriteBatch {
    batch(numbers.iter().map(|number| SeriesId::Known(*number)), at)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicator_passes_the_push_conformance_suite() {
    conformance::check(&WaitForAll(cluster(1, 1)), NOW).await;
    conformance::check(&WaitForAll(cluster(1, 2)), NOW).await;
    conformance::check(&WaitForAll(cluster(3, 3)), NOW).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_owner_gets_every_sample_and_labels_only_once() {
    let cluster = cluster(3, 3);
    let numbers = cluster.register(50).await;
    cluster.settled(150);
    for step in 1..4 {
        let outcome = cluster.push(&known(&numbers, NOW + step)).await.unwrap();
        assert_eq!(outcome, WriteOutcome::default());
        cluster.settled(150 * (step as usize + 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_owners_receive_a_series() {
    let cluster = cluster(6, 3);
    cluster.register(60).await;
    cluster.settled(180);
    assert!(cluster.local.replica.sample_count() < 60 && cluster.local.replica.sample_count() > 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_succeed_with_one_of_three_nodes_down() {
    let cluster = cluster(3, 3);
    let numbers = cluster.register(10).await;
    cluster.settled(30);
    // A node that is known to be down is skipped.
    for step in 1..5 {
        cluster.remote[0].up.store(false, Ordering::Relaxed);
        let outcome = cluster.push(&known(&numbers, NOW + step)).await.unwrap();
        assert_eq!(outcome, WriteOutcome::default());
    }
    cluster.settled(30 + 4 * 20);
    assert_eq!(cluster.replicator.shared.metrics.skipped.get(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_fails_without_a_quorum() {
    let cluster = cluster(3, 3);
    let numbers = cluster.register(10).await;
    cluster
        .remote
        .iter()
        .for_each(|remote| remote.up.store(false, Ordering::Relaxed));
    let error = cluster.push(&known(&numbers, NOW + 1)).await.unwrap_err();
    assert!(error.to_string().contains("2 of 3 nodes are unreachable"), "{error}");
    cluster.remote[1].up.store(true, Ordering::Relaxed);
    cluster.push(&known(&numbers, NOW + 1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_owner_is_replaced_by_a_substitute_only_after_ten_minutes() {
    let cluster = cluster(5, 3);
    let numbers = cluster.register(40).await;
    cluster.settled(120);
    cluster.remote[0].up.store(false, Ordering::Relaxed);
    let owned = cluster.remote[0].replica.sample_count();
    for (step, seconds) in [(1, 0), (2, 599)] {
        cluster.world.seconds.store(seconds, Ordering::Relaxed);
        let outcome = cluster.push(&known(&numbers, NOW + step)).await.unwrap();
        assert_eq!(outcome, WriteOutcome::default());
    }
    let before = 120 + 2 * (120 - owned);
    cluster.settled(before);
    cluster.world.seconds.store(600, Ordering::Relaxed);
    // The substitutes have never seen these series, so they must be resent with labels.
    let outcome = cluster.push(&known(&numbers, NOW + 3)).await.unwrap();
    assert!(!outcome.unknown.is_empty() && outcome.unknown.len() < 40);
    let again = outcome
        .unknown
        .iter()
        .map(|index| SeriesId::New(labels(*index as usize)));
    let again = cluster.push(&batch(again, NOW + 3)).await.unwrap();
    assert!(again.unknown.is_empty());
    cluster.settled(before + 120);
    let outcome = cluster.push(&known(&numbers, NOW + 4)).await.unwrap();
    assert_eq!(outcome, WriteOutcome::default());
    cluster.settled(before + 240);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owner_that_fails_or_stalls_gets_no_substitute_while_the_others_are_a_quorum() {
    for stalls in [false, true] {
        let cluster = cluster(6, 3);
        cluster.register(60).await;
        let (owner, mut copies) = (&cluster.remote[0], 180);
        let per_push = 180 - owner.replica.sample_count();
        owner.panics.store(true, Ordering::Relaxed);
        owner.slow.store(stalls, Ordering::Relaxed);
        for seconds in [1, 5] {
            cluster.world.seconds.store(seconds, Ordering::Relaxed);
            cluster.push(&new_series(60, NOW + seconds as i64)).await.unwrap();
            copies += per_push;
            cluster.settled(copies);
        }
        assert_eq!(cluster.replicator.shared.metrics.substitutes.get(), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_owners_are_replaced_at_once_if_the_others_are_no_quorum() {
    let cluster = cluster(5, 3);
    cluster.remote[..2]
        .iter()
        .for_each(|remote| remote.up.store(false, Ordering::Relaxed));
    cluster.register(40).await;
    assert!((81..120).contains(&cluster.copies()), "{}", cluster.copies());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owner_that_fails_mid_write_is_replaced_if_the_batch_has_labels_for_its_series() {
    let cluster = cluster(5, 3);
    let busy = PushError::Unavailable {
        reason: "disk full".into(),
        retry_after: Duration::from_secs(1),
    };
    cluster.remote[0].replica.fail(Some(busy.clone()));
    cluster.remote[1].replica.fail(Some(busy));
    let outcome = cluster.push(&new_series(40, NOW)).await.unwrap();
    assert_eq!(outcome.refs.len(), 40);
    assert!(outcome.unknown.is_empty() && outcome.exceptions.is_empty());
    // Two copies of each series are guaranteed. A failed third replica gets no substitute once two copies are on disk.
    assert!((80..=120).contains(&cluster.copies()), "{}", cluster.copies());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_local_disk_times_out_unless_others_form_a_quorum() {
    let instant_sleep_ms = LOCAL_TIMEOUT.as_millis() as u64;
    for (nodes, copies) in [(1, 1), (2, 1)] {
        let cluster = cluster(nodes, copies);
        let numbers = cluster.register(10).await;
        cluster.local.hangs.store(true, Ordering::Relaxed);
        cluster
            .world
            .instant_sleep_ms
            .store(instant_sleep_ms, Ordering::Relaxed);
        let error = cluster.push(&known(&numbers, NOW + 1)).await.unwrap_err();
        assert!(error.to_string().contains("whether a disk is hanging"), "{error}");
    }
    // The remote nodes can form a quorum without the local one.
    let cluster = cluster(3, 3);
    let numbers = cluster.register(10).await;
    cluster.local.hangs.store(true, Ordering::Relaxed);
    let outcome = cluster.push(&known(&numbers, NOW + 1)).await.unwrap();
    assert_eq!(outcome, WriteOutcome::default());
}

/// No timer fires in this environment, so the write takes no simulated time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_remote_owner_does_not_delay_a_write() {
    let cluster = cluster(3, 3);
    let numbers = cluster.register(10).await;
    cluster.remote[0].hangs.store(true, Ordering::Relaxed);
    let outcome = cluster.push(&known(&numbers, NOW + 1)).await.unwrap();
    assert_eq!(outcome, WriteOutcome::default());
    assert_eq!(cluster.copies(), 30 + 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panicking_replica_loses_only_its_own_vote() {
    let cluster = cluster(3, 3);
    let numbers = cluster.register(10).await;
    cluster.remote[0].panics.store(true, Ordering::Relaxed);
    let outcome = cluster.push(&known(&numbers, NOW + 1)).await.unwrap();
    assert_eq!(outcome, WriteOutcome::default());
    cluster.settled(30 + 20);
    cluster.local.panics.store(true, Ordering::Relaxed);
    let error = cluster.push(&known(&numbers, NOW + 2)).await.unwrap_err();
    assert!(error.to_string().contains("internal ingester error"), "{error}");
    cluster.settled(30 + 20 + 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_to_a_hanging_node_is_sent_to_a_substitute_after_the_hedge_delay() {
    let cluster = cluster(4, 1);
    cluster.world.instant_sleep_ms.store(HEDGE_DELAY_MS, Ordering::Relaxed);
    cluster.remote[0].hangs.store(true, Ordering::Relaxed);
    let outcome = cluster.push(&new_series(40, NOW)).await.unwrap();
    assert_eq!(outcome.refs.len(), 40);
    assert_eq!(cluster.remote[0].replica.sample_count(), 0);
    assert!(cluster.copies() >= 40);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_owner_of_the_only_copy_is_skipped_while_enough_others_are_available() {
    let cluster = cluster(4, 1);
    let slow = &cluster.remote[0];
    slow.slow.store(true, Ordering::Relaxed);
    cluster.register(40).await;
    cluster.settled(40);
    assert_eq!(slow.replica.sample_count(), 0);
    // Without another node, the slow one is used.
    let remote_only = r#"{"epoch":2,"replication_factor":1,"members":[
        {"id":2,"address":"n2:1","state":"ACTIVE"},{"id":3,"address":"n3:1","state":"ACTIVE"}]}"#;
    let ring = Ring::new(Document::from_json(remote_only.as_bytes()).unwrap());
    cluster.replicator.follow(Arc::new(Placement::Document(ring)), None);
    cluster.remote[1].up.store(false, Ordering::Relaxed);
    cluster.push(&new_series(40, NOW + 1)).await.unwrap();
    cluster.settled(80);
    assert_eq!(slow.replica.sample_count(), 40);
}

/// Two addresses may lead to one process, after a reassignment or a duplicate entry. That process has only one disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_addresses_of_one_process_count_as_one_vote() {
    let cluster = cluster(3, 3);
    cluster.remote[1].up.store(false, Ordering::Relaxed);
    let own = cluster.replicator.process();
    cluster.remote[0].process.store(own, Ordering::Relaxed);
    let error = cluster.push(&new_series(5, NOW)).await.unwrap_err().to_string();
    assert!(
        error.contains("n1:1") && error.contains("n2:1") && error.contains("same process"),
        "{error}"
    );
    // The process id may become known only during the push.
    cluster.remote[0].process.store(0, Ordering::Relaxed);
    cluster.remote[0].revealed_process.store(own, Ordering::Relaxed);
    let error = cluster.push(&new_series(5, NOW)).await.unwrap_err().to_string();
    assert!(error.contains("same process"), "{error}");
    cluster.remote[0].revealed_process.store(0, Ordering::Relaxed);
    // With a distinct third process, two disks hold the samples.
    cluster.remote[1].up.store(true, Ordering::Relaxed);
    cluster.push(&new_series(5, NOW)).await.unwrap();
    // Two remote addresses that lead to the same process do not form a quorum either.
    let remote = cluster.remote[1].process.load(Ordering::Relaxed);
    cluster.remote[0].process.store(remote, Ordering::Relaxed);
    cluster
        .local
        .replica
        .fail(Some(retryable_error("disk full".to_owned())));
    let error = cluster.push(&new_series(5, NOW + 1)).await.unwrap_err().to_string();
    assert!(error.contains("write quorum not reached"), "{error}");
}

/// A node partitioned from both peers acknowledges no write: not while pushes to them hang, not after the hedge delay,
/// not while they still appear up, and not across a ring change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_node_of_three_never_acknowledges() {
    let cluster = cluster(3, 3);
    let numbers = cluster.register(10).await;
    cluster
        .remote
        .iter()
        .for_each(|remote| remote.hangs.store(true, Ordering::Relaxed));
    for instant_sleep_ms in [0, PATIENCE_MS] {
        cluster
            .world
            .instant_sleep_ms
            .store(instant_sleep_ms, Ordering::Relaxed);
        for (slow, batch) in [(false, known(&numbers, NOW + 1)), (true, new_series(10, NOW + 2))] {
            cluster
                .remote
                .iter()
                .for_each(|remote| remote.slow.store(slow, Ordering::Relaxed));
            let pushed = tokio::time::timeout(Duration::from_millis(100), cluster.push(&batch)).await;
            assert!(pushed.is_err(), "answered: {pushed:?}");
        }
    }
    let batch = new_series(10, NOW + 3);
    let pushing = tokio::time::timeout(Duration::from_millis(100), cluster.push(&batch));
    let (result, ()) = tokio::join!(pushing, async {
        tokio::task::yield_now().await;
        cluster.replicator.follow(placement(2, 3), Some(0));
        cluster.replicator.follow(placement(3, 3), Some(0));
    });
    assert!(result.is_err(), "answered: {result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_is_sent_labels_again() {
    let cluster = cluster(3, 3);
    let numbers = cluster.register(10).await;
    cluster.settled(30);
    cluster.remote[0].epoch.store(77, Ordering::Relaxed);
    let outcome = cluster.push(&known(&numbers, NOW + 1)).await.unwrap();
    assert_eq!(outcome.unknown.len(), 10);
    cluster.push(&new_series(10, NOW + 1)).await.unwrap();
    cluster.settled(60);
    let outcome = cluster.push(&known(&numbers, NOW + 2)).await.unwrap();
    assert_eq!(outcome, WriteOutcome::default());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_of_a_partly_stored_batch_succeeds() {
    let cluster = cluster(3, 3);
    cluster.remote[0].up.store(false, Ordering::Relaxed);
    cluster.register(5).await;
    cluster.settled(10);
    cluster.remote[0].up.store(true, Ordering::Relaxed);
    cluster.remote[1].up.store(false, Ordering::Relaxed);
    let outcome = cluster.push(&new_series(5, NOW)).await.unwrap();
    assert!(
        outcome
            .exceptions
            .iter()
            .all(|exception| exception.verdict == Verdict::Duplicate)
    );
    cluster.settled(15);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn references_become_unknown_when_a_single_node_changes_its_replication_factor_to_or_from_one() {
    let cluster = cluster(1, 1);
    let numbers = cluster.register(5).await;
    cluster.replicator.follow(placement(1, 2), Some(0));
    let outcome = cluster.push(&known(&numbers, NOW + 1)).await.unwrap();
    assert_eq!(outcome.unknown, [0, 1, 2, 3, 4]);
    let ours = cluster.register(5).await;
    cluster.replicator.follow(placement(1, 1), Some(0));
    let outcome = cluster.push(&known(&ours, NOW + 2)).await.unwrap();
    assert_eq!(outcome.unknown, [0, 1, 2, 3, 4]);
}

/// Readers tolerate the loss of a whole zone, so one zone's members must never form a quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_quorum_counts_at_most_one_member_per_zone() {
    let cluster = cluster(6, 3);
    let member =
        |(id, zone)| serde_json::json!({"id": id, "address": format!("n{id}:1"), "state": "ACTIVE", "zone": zone});
    let members = Vec::from_iter((1..).zip(["a", "a", "b", "b", "c", "c"]).map(member));
    let document = serde_json::json!({"epoch": 2, "replication_factor": 3, "members": members});
    let document = Document::from_json(document.to_string().as_bytes()).unwrap();
    cluster
        .replicator
        .follow(Arc::new(Placement::Document(Ring::new(document))), Some(0));
    let set_up = |nodes: &[Arc<Node>], is_up| nodes.iter().for_each(|node| node.up.store(is_up, Ordering::Relaxed));
    set_up(&cluster.remote[3..], false);
    cluster.register(40).await;
    cluster.settled(80);
    // A member that fails in the middle of a write is replaced within its zone.
    cluster.remote[1].panics.store(true, Ordering::Relaxed);
    cluster.push(&new_series(40, NOW + 1)).await.unwrap();
    cluster.settled(160);
    // A slow member is replaced too, by a quorum of its own.
    cluster.world.instant_sleep_ms.store(PATIENCE_MS, Ordering::Relaxed);
    cluster.remote[1].hangs.store(true, Ordering::Relaxed);
    cluster.push(&new_series(40, NOW + 2)).await.unwrap();
    assert_eq!(cluster.copies(), 240);
    set_up(&cluster.remote[1..], false);
    let refusal = cluster.push(&new_series(40, NOW + 3)).await.unwrap_err().to_string();
    assert!(refusal.contains("write quorum not reached"), "{refusal}");
}

/// Returns the outcome that refuses `series` series of one sample each.
fn refusal(series: usize) -> WriteOutcome {
    let refused = |index| Exception {
        series: index,
        sample: index,
        kind: SampleKind::Float,
        verdict: Verdict::Rejected(Reason::SeriesLimit),
    };
    WriteOutcome {
        exceptions: (0..series as u32).map(refused).collect(),
        ..WriteOutcome::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owners_at_a_limit_store_a_series_on_a_quorum_or_refuse_it_in_every_combination() {
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Owner {
        Admits,
        AtLimit,
        /// The owner is out of memory, or runs an earlier release.
        Full,
        Down,
        Hangs,
    }
    use Owner::*;
    let all = [Admits, AtLimit, Full, Down, Hangs];
    for owners in (0..125).map(|n| [all[n % 5], all[n / 5 % 5], all[n / 25]]) {
        let (cluster, count) = (cluster(3, 3), |kind| owners.iter().filter(|of| **of == kind).count());
        // These cases end only when a peer times out, and the test's peers never do.
        if count(Hangs) > 0 && (count(Hangs) + count(Down) > 1 || (count(Admits) > 0 && count(Full) > 0)) {
            continue;
        }
        let sleep_ms = if count(Hangs) > 0 { PATIENCE_MS } else { 0 };
        cluster.world.instant_sleep_ms.store(sleep_ms, Ordering::Relaxed);
        for (node, owner) in [&cluster.local].into_iter().chain(&cluster.remote).zip(owners) {
            match owner {
                Admits => {}
                AtLimit => *node.refuses.write() = vec![Origin::New],
                Full => *node.refuses.write() = vec![Origin::New, Origin::Admitted],
                Down => node.up.store(false, Ordering::Relaxed),
                Hangs => node.hangs.store(true, Ordering::Relaxed),
            }
        }
        let exceptions = cluster
            .push(&new_series(4, NOW))
            .await
            .ok()
            .map(|outcome| outcome.exceptions);
        if count(Down) > 1 {
            assert_eq!(exceptions, None, "{owners:?}");
        } else if count(Admits) > 0 && count(Admits) + count(AtLimit) > 1 {
            assert!(exceptions == Some(Vec::new()) && cluster.copies() >= 8, "{owners:?}");
        } else {
            assert_eq!(exceptions, Some(refusal(4).exceptions), "{owners:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_series_continues_at_a_limit_while_the_only_owner_that_knows_its_age_is_down() {
    let (at_limit, full) = (vec![Origin::New], vec![Origin::New, Origin::Admitted]);
    for (refuses, minutes, first_refused) in [(&at_limit, 59, 4), (&at_limit, 60, 0), (&full, 0, 0)] {
        let cluster = cluster(3, 3);
        cluster.replicator.follow(placement(2, 3), Some(0));
        cluster.register(4).await;
        cluster.idle();
        cluster.replicator.follow(placement(3, 3), Some(0));
        cluster.world.seconds.fetch_add(minutes * 60, Ordering::Relaxed);
        cluster.local.up.store(false, Ordering::Relaxed);
        for node in &cluster.remote {
            node.epoch.fetch_add(100, Ordering::Relaxed);
            node.refuses.write().clone_from(refuses);
        }
        let outcome = cluster.push(&new_series(8, NOW + 1)).await.unwrap();
        assert_eq!(
            outcome.exceptions,
            refusal(8).exceptions[first_refused..],
            "{refuses:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_admission_does_not_overrule_all_owners() {
    for nodes in [2, 3] {
        // No owner may have a reference, or it would not be asked to admit the series.
        let cluster = cluster(4, 3);
        cluster.local.up.store(false, Ordering::Relaxed);
        cluster.register(4).await;
        cluster.idle();
        cluster.local.up.store(true, Ordering::Relaxed);
        cluster.replicator.follow(placement(nodes, 3), Some(0));
        for node in [&cluster.local].into_iter().chain(&cluster.remote) {
            node.epoch.fetch_add(100, Ordering::Relaxed);
            *node.refuses.write() = vec![Origin::New];
        }
        let outcome = cluster.push(&new_series(8, NOW + 1)).await.unwrap();
        assert_eq!(outcome.exceptions, refusal(8).exceptions, "{nodes}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn series_that_moves_to_an_owner_at_its_limit_continues() {
    let cluster = cluster(4, 1);
    cluster.replicator.follow(placement(2, 1), Some(0));
    cluster.register(100).await;
    cluster.replicator.follow(placement(4, 1), Some(0));
    (cluster.remote[1..].iter()).for_each(|node| *node.refuses.write() = vec![Origin::New]);
    let outcome = cluster.push(&new_series(200, NOW + 1)).await.unwrap();
    assert_eq!(outcome.exceptions.first().map(|refused| refused.series / 100), Some(1));
    assert!(cluster.remote[2].replica.sample_count() > 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_copy_that_did_not_arrive_is_missed() {
    let cluster = cluster(3, 3);
    let numbers = cluster.register(10).await;
    cluster.remote[0].replica.restart();
    let outcome = cluster.push(&known(&numbers, NOW + 1)).await.unwrap();
    assert_eq!(outcome.unknown.len(), 10);
    cluster.idle();
    assert_eq!(cluster.replicator.take_missed_writes(), MissedWrites::default());
    cluster.remote[1].panics.store(true, Ordering::Relaxed);
    cluster.push(&new_series(10, NOW + 1)).await.unwrap();
    cluster.idle();
    assert_eq!(
        cluster.replicator.take_missed_writes().owners,
        ["n3:1".to_owned()].into()
    );
}
