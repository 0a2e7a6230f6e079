//! Tests the relaying of other groups' series, and the merging of concurrent batches.

use super::{groups::follow_groups, *};
use crate::replicate::merger::{Merger, Sent};
use futures::{FutureExt as _, future::join_all};
use model::metadata::{Metadata, MetricType};
use tokio::sync::Semaphore;

/// A member that batches are relayed to.
struct Middle {
    replicator: Arc<Replicator>,
    relay: Relay,
    hangs: AtomicBool,
    /// The series and the metadata entries of each batch so far.
    batches: RwLock<Vec<(usize, usize)>>,
}

impl Push for Middle {
    fn push<'a>(&'a self, batch: &'a WriteBatch, now: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.batches.write().push((batch.series.len(), batch.metadata.len()));
        if self.hangs.load(Ordering::Relaxed) {
            return Box::pin(std::future::pending());
        }
        Box::pin(self.relay.accept(Origin::New, batch, now))
    }
}

/// A ring of members that can all be relayed to. The first is the entry.
struct Relaying {
    cluster: Cluster,
    entry: Relay,
    middles: Vec<Arc<Middle>>,
    groups: Vec<Vec<usize>>,
}

impl Relaying {
    fn new(zones: &str) -> Self {
        let cluster = cluster(zones.len(), 3);
        let nodes = Vec::from_iter((0..zones.len()).map(|index| cluster.node(index).clone()));
        let middle = |node: &Arc<Node>| {
            let (env, connect) = (
                cluster.replicator.shared.env.clone(),
                Arc::new(TestConnect(nodes.clone())),
            );
            let replicator = Replicator::new(env, node.clone(), connect, 1000, &mut Registry::default());
            let middle = Arc::new(Middle {
                relay: Relay::new(replicator.clone()),
                replicator,
                hangs: AtomicBool::new(false),
                batches: RwLock::default(),
            });
            *node.relay.write() = Some(middle.clone());
            middle
        };
        let mut ring = Self {
            entry: Relay::new(cluster.replicator.clone()),
            middles: nodes.iter().map(middle).collect(),
            groups: Vec::new(),
            cluster,
        };
        ring.follow(zones);
        ring
    }

    fn follow(&mut self, zones: &str) {
        self.groups = follow_groups(&self.cluster, zones);
        let placement = self.cluster.replicator.placement().unwrap();
        for (own, middle) in (0..zones.len() as NodeIndex).zip(&self.middles) {
            middle.replicator.follow(placement.clone(), Some(own));
        }
    }

    async fn push(&self, batch: &WriteBatch) -> WriteOutcome {
        self.entry.push(batch, NOW).await.unwrap()
    }

    /// Returns the members that have been relayed to since the last call.
    fn take_used(&self) -> Vec<usize> {
        let is_used = |index: &usize| !std::mem::take(&mut *self.middles[*index].batches.write()).is_empty();
        (0..self.middles.len()).filter(is_used).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_caches_only_its_own_series_and_relays_others_within_its_zone() {
    let ring = Relaying::new("abcabcabc");
    let outcome = ring.push(&new_series(90, NOW)).await;
    ring.cluster.settled(270);
    assert_eq!(ring.take_used(), [3, 6]);
    let stored = |node: usize| ring.cluster.node(node).replica.sample_count();
    assert_eq!(
        [outcome.refs.len(), ring.cluster.replicator.shared.catalog.len()],
        [stored(0); 2]
    );
    for middle in [3, 6] {
        assert_eq!(ring.middles[middle].replicator.shared.catalog.len(), stored(middle));
    }
    assert!((ring.groups.iter()).all(|group| group.iter().all(|node| stored(*node) == stored(group[0]))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verdicts_of_relayed_series_name_the_samples_of_the_request() {
    let ring = Relaying::new("abcabcabc");
    ring.push(&new_series(30, NOW)).await;
    ring.cluster.settled(90);
    let mut again = new_series(30, NOW);
    (again.floats.iter_mut().step_by(2)).for_each(|sample| sample.value = 2.0);
    let mut exceptions = ring.push(&again).await.exceptions;
    exceptions.sort_by_key(|exception| exception.series);
    let verdicts = [Verdict::Rejected(Reason::DuplicateTimestamp), Verdict::Duplicate];
    let found = exceptions.iter().map(|one| (one.series, one.sample, one.verdict));
    assert!(found.eq((0..30).map(|index| (index, index, verdicts[index as usize % 2]))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_or_stopped_middle_member_is_bypassed_and_then_avoided_for_a_while() {
    let faults: [fn(&Middle); 2] = [|of| of.hangs.store(true, Ordering::Relaxed), |of| of.relay.stop()];
    for fault in faults {
        let ring = Relaying::new("abcabc");
        fault(&ring.middles[3]);
        let delay = if ring.middles[3].hangs.load(Ordering::Relaxed) {
            999
        } else {
            0
        };
        ring.cluster.world.instant_sleep_ms.store(delay, Ordering::Relaxed);
        let refs = ring.push(&new_series(40, NOW)).await.refs;
        ring.cluster.settled(120);
        assert_eq!(
            (refs.len(), ring.take_used()),
            (ring.cluster.local.replica.sample_count(), vec![3])
        );

        ring.cluster.world.instant_sleep_ms.store(0, Ordering::Relaxed);
        ring.push(&new_series(40, NOW + 1)).await;
        assert!(matches!(ring.take_used()[..], [4 | 5]));

        ring.middles[3].hangs.store(false, Ordering::Relaxed);
        ring.cluster.world.seconds.store(10, Ordering::Relaxed);
        ring.push(&new_series(40, NOW + 2)).await;
        assert_eq!(ring.take_used(), [3]);
        ring.cluster.settled(360);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn middle_member_that_outran_a_bypass_is_bypassed_again_once_it_is_silent() {
    let ring = Relaying::new("abcabc");
    let (world, middle) = (&ring.cluster.world, ring.cluster.node(3));
    let set_hanging = |hangs| {
        let group = ring.groups.iter().find(|group| group.contains(&3)).unwrap();
        (group.iter()).for_each(|node| ring.cluster.node(*node).hangs.store(hangs, Ordering::Relaxed));
    };
    let (sink, permits, pushes) = (MemorySink::new(), Semaphore::new(0), RwLock::default());
    let paced = Arc::new(Paced { sink, permits, pushes });
    *middle.relay.write() = Some(paced.clone());
    world.instant_sleep_ms.store(999, Ordering::Relaxed);
    set_hanging(true);
    let batch = new_series(40, NOW);
    let mut first = Box::pin(ring.push(&batch));
    assert_eq!((&mut first).now_or_never(), None);
    paced.permits.add_permits(1);
    first.await;

    set_hanging(false);
    world.seconds.store(1, Ordering::Relaxed);
    ring.push(&new_series(40, NOW + 1)).await;
    let bypasses = ring.cluster.replicator.shared.metrics.bypasses.get();
    assert_eq!((paced.pushes.read().len(), bypasses), (2, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn series_of_a_group_without_a_quorum_are_relayed_to_another() {
    let ring = Relaying::new("abcabcabc");
    let lost = ring.groups.iter().find(|group| group.contains(&3)).unwrap();
    (lost[1..].iter()).for_each(|node| ring.cluster.node(*node).up.store(false, Ordering::Relaxed));
    ring.push(&new_series(90, NOW)).await;
    ring.cluster.settled(270);
    assert_eq!(ring.take_used(), [6]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_series_reach_their_new_owners_as_moved_and_are_relayed_later() {
    for (before, after) in [("abc", "abcabc"), ("abcabc", "abcabcabc")] {
        let mut ring = Relaying::new(after);
        ring.follow(before);
        let mut refs = ring.push(&new_series(90, NOW)).await.refs;
        ring.cluster.settled(270);
        ring.follow(after);
        for node in 0..after.len() {
            *ring.cluster.node(node).refuses.write() = if node < before.len() { vec![] } else { vec![Origin::New] };
        }
        assert!(
            ring.push(&new_series(90, NOW + 1)).await.exceptions.is_empty(),
            "{after}"
        );
        ring.cluster.settled(540);

        ring.cluster.world.seconds.store(300, Ordering::Relaxed);
        refs.sort_unstable();
        let known = batch(refs.iter().map(|(_, number)| SeriesId::Known(*number)), NOW + 2);
        assert!(!ring.push(&known).await.unknown.is_empty(), "{after}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metadata_is_passed_on_only_when_it_is_new() {
    let ring = Relaying::new("abcabc");
    let passed_on = async |number: usize, help: &str, at: Timestamp| {
        let mut batch = batch([SeriesId::New(labels(number))], at);
        batch.metadata.push(Metadata {
            kind: MetricType::Gauge,
            family: format!("m{number}"),
            unit: String::new(),
            help: help.to_owned(),
        });
        ring.push(&batch).await;
        ring.middles[3].batches.write().pop().map(|(_, entries)| entries)
    };
    let mut relayed = 0;
    while passed_on(relayed, "a", NOW).await.is_none() {
        relayed += 1;
    }
    assert_eq!(passed_on(relayed, "a", NOW + 1).await, Some(0));
    assert_eq!(passed_on(relayed, "b", NOW + 2).await, Some(1));
    ring.cluster.world.seconds.store(600, Ordering::Relaxed);
    assert_eq!(passed_on(relayed, "b", NOW + 3).await, Some(1));
}

/// A sink whose pushes end one at a time, when the test permits.
struct Paced {
    sink: MemorySink,
    permits: Semaphore,
    /// The origin and the number of series of each push so far.
    pushes: RwLock<Vec<(Origin, usize)>>,
}

impl Push for Paced {
    fn push<'a>(&'a self, batch: &'a WriteBatch, now: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push_from(Origin::New, batch, now)
    }

    fn push_from<'a>(
        &'a self,
        origin: Origin,
        batch: &'a WriteBatch,
        now: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.pushes.write().push((origin, batch.series.len()));
        Box::pin(async move {
            self.permits.acquire().await.unwrap().forget();
            self.sink.push(batch, now).await
        })
    }
}

#[tokio::test]
async fn batches_wait_only_for_as_many_as_were_concurrent_and_of_the_same_tenant() {
    let (cluster, sink) = (cluster(1, 1), MemorySink::new());
    let (permits, pushes) = (Semaphore::new(0), RwLock::default());
    let sink = Arc::new(Paced { sink, permits, pushes });
    let merger = Merger::new(&cluster.replicator.shared, Duration::from_millis(20));
    let push = async |tenant: &str, series: std::ops::Range<usize>| {
        let mut batch = batch(series.map(|number| SeriesId::New(labels(number))), NOW);
        batch.tenant = Tenant::new(tenant).unwrap();
        let sent = merger.push(sink.clone(), (Origin::New, &batch), NOW).await;
        sent.into_outcome().unwrap().refs.len()
    };
    let take_pushes = || std::mem::take(&mut *sink.pushes.write());
    let (mut first, mut second) = (Box::pin(push("a", 0..1)), Box::pin(push("a", 1..3)));
    assert_eq!([(&mut first).now_or_never(), (&mut second).now_or_never()], [None; 2]);
    sink.permits.add_permits(100);
    assert_eq!(
        [first.await, push("b", 0..4).await, push("a", 10..2000).await],
        [1, 4, 1990]
    );
    assert_eq!(take_pushes(), [1, 4, 1990].map(|series| (Origin::New, series)));

    assert_eq!(futures::join!(second, push("a", 3..6)), (2, 3));
    assert_eq!(join_all([push("a", 0..1), push("a", 1..3)]).await, [1, 2]);
    assert_eq!(take_pushes(), [(Origin::Merged, 5), (Origin::Merged, 3)]);

    // Some requests reach the owners unmerged, however busy the link is.
    let small = new_series(2, NOW);
    let sampled = merger.push(sink.clone(), (Origin::New, &small), NOW - NOW % 61);
    assert!(matches!(sampled.now_or_never(), Some(Sent::Alone(Ok(_)))));
    assert_eq!(take_pushes(), [(Origin::New, 2)]);

    // The second sender has stopped. After one timeout, the first sender's batches no longer wait.
    for delay in [20, 0, 0] {
        cluster.world.instant_sleep_ms.store(delay, Ordering::Relaxed);
        assert_eq!((push("a", 0..1).await, take_pushes()), (1, vec![(Origin::New, 1)]));
    }
}
