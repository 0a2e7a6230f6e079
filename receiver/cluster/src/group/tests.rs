//! Tests whole groups in one process, over an in-memory network that can be partitioned.

mod rings;

use super::*;
use crate::{
    limits::Limits,
    member::State,
    testing::{TestClock, TestRng, TestSpawn, now},
};
use futures::future::BoxFuture;
use openraft::raft::AppendEntriesRequest;
use proto::peer::{Error, Method};
use std::collections::{HashMap, HashSet};
use tracing_mutex::parkinglot::Mutex;

/// Timeout for every wait; generous because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(60);

/// An in-memory network: the members by address, and the partitioned addresses.
#[derive(Default)]
struct TestNetwork {
    groups: Mutex<HashMap<String, Group>>,
    cut: Mutex<HashSet<String>>,
}

/// One member's endpoint on the in-memory network.
struct Endpoint {
    network: Arc<TestNetwork>,
    address: String,
}

impl Peers for Endpoint {
    fn call(&self, to: Destination, _: Method, request: Bytes) -> BoxFuture<'static, Result<Bytes, Error>> {
        let cut = self.network.cut.lock();
        let reached = !cut.contains(&self.address) && !cut.contains(&to.address);
        let group = self.network.groups.lock().get(&to.address).cloned().filter(|_| reached);
        Box::pin(async move {
            match group {
                Some(group) => group.respond(&request).await.map_err(|error| match error {
                    PeerError::Unreachable(reason) => Error::Unreachable(reason),
                    PeerError::Refused(reason) => Error::Refused(reason),
                }),
                None => Err(Error::Unreachable(format!("no way to {}", to.address))),
            }
        })
    }
}

/// A test node, whose directory and address survive restarts of its group.
struct Node {
    network: Arc<TestNetwork>,
    dir: tempfile::TempDir,
    address: String,
    seed: u64,
}

impl Node {
    fn new(network: &Arc<TestNetwork>, seed: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self {
            network: Arc::clone(network),
            dir,
            address: format!("n{seed}:1"),
            seed,
        }
    }

    async fn start(&self) -> Group {
        let settings = GroupSettings {
            heartbeat: Duration::from_millis(150),
            election: Duration::from_millis(700),
            // Elections can be slow on a loaded machine.
            propose_limit: TIMEOUT / 2,
            ..GroupSettings::new(self.dir.path().to_owned())
        };
        let deadline = now() + TIMEOUT;
        loop {
            let end = Endpoint {
                network: Arc::clone(&self.network),
                address: self.address.clone(),
            };
            let env = GroupEnv {
                spawn: Arc::new(TestSpawn::Tokio),
                clock: TestClock::new(0),
                rng: Arc::new(TestRng::new(self.seed)),
                peers: Arc::new(end),
            };
            match Group::open(settings.clone(), env, &mut Registry::default()).await {
                Ok(group) => {
                    self.network.groups.lock().insert(self.address.clone(), group.clone());
                    return group;
                }
                // Tasks of the previous group still hold the database lock.
                Err(GroupError::Disk(_)) if now() < deadline => tokio::time::sleep(BACKOFF.delay(0)).await,
                Err(error) => panic!("open {}: {error}", self.address),
            }
        }
    }

    async fn stop(&self) {
        let group = self.network.groups.lock().remove(&self.address);
        if let Some(group) = group {
            group.shutdown().await;
        }
    }

    fn cut(&self) {
        self.network.cut.lock().insert(self.address.clone());
    }

    fn heal(&self) {
        self.network.cut.lock().remove(&self.address);
    }
}

async fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let deadline = now() + TIMEOUT;
    while !holds() {
        assert!(now() < deadline, "waited too long until {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Starts a ring of `size` active members, each in its own zone.
async fn ring(network: &Arc<TestNetwork>, size: u64) -> (Vec<Node>, Vec<Group>) {
    let nodes: Vec<Node> = (1..=size).map(|seed| Node::new(network, seed)).collect();
    let mut groups = vec![nodes[0].start().await];
    groups[0]
        .bootstrap(&nodes[0].address, "z1", 100, None, size.min(3) as u32)
        .await
        .unwrap();
    for node in &nodes[1..] {
        groups.push(join_and_activate(node, &nodes[0]).await);
    }
    let voters = [0, 1, 1, 3, 3, 5, 5][size as usize];
    wait_until("the voters are chosen", || {
        groups.iter().all(|group| group.status().voters.len() == voters)
    })
    .await;
    (nodes, groups)
}

/// Starts `node`, joins it to the ring of `seed` and activates it.
async fn join_and_activate(node: &Node, seed: &Node) -> Group {
    let group = node.start().await;
    let epoch = group
        .join(
            std::slice::from_ref(&seed.address),
            &node.address,
            &format!("z{}", node.seed),
            100,
            None,
        )
        .await
        .unwrap();
    group
        .wait_for(epoch, TIMEOUT)
        .await
        .expect("a newcomer learns the document");
    let epoch = group.propose(Command::Activate { id: group.id() }).await.unwrap();
    group
        .wait_for(epoch, TIMEOUT)
        .await
        .expect("a newcomer goes on learning");
    group
}

fn leader(groups: &[Group]) -> Option<usize> {
    let id = groups
        .iter()
        .find_map(|group| group.status().leader.filter(|id| *id == group.id()))?;
    groups.iter().position(|group| group.id() == id)
}

fn weight(group: &Group, weight: u32) -> Command {
    Command::SetWeight { id: group.id(), weight }
}

#[tokio::test]
#[should_panic = "the Raft core panicked"]
async fn panic_of_the_raft_core_is_propagated() {
    let node = Node::new(&Arc::default(), 1);
    let group = node.start().await;
    let raft = group.inner.raft().unwrap();
    raft.external_request(|_| panic!("planted"));
    wait_until("the core has ended", || raft.metrics().has_changed().is_err()).await;
    group.inner.propagate_panic().await;
}

#[tokio::test]
async fn single_member_ring_bootstraps_once_and_survives_restart() {
    let network = Arc::default();
    let node = Node::new(&network, 1);
    let group = node.start().await;
    assert_eq!(group.document().epoch, 0);
    assert_eq!(group.bootstrap(&node.address, "z", 100, None, 3).await, Ok(1));
    assert!(matches!(
        group.bootstrap(&node.address, "z", 100, None, 3).await,
        Err(ProposeError::Refused(DocumentError::Founded(1)))
    ));
    assert!(matches!(
        group.bootstrap("nonsense", "z", 100, None, 3).await,
        Err(ProposeError::Refused(_))
    ));
    let document = group.document();
    let id = group.id();
    drop(group);
    node.stop().await;

    let group = node.start().await;
    assert_eq!((group.id(), group.document()), (id, document));
    wait_until("it leads again", || group.status().leader == Some(id)).await;
    assert_eq!(
        group.join(&[], &node.address, "z", 100, None).await,
        Ok(1),
        "a restart changes nothing"
    );
    assert_eq!(group.propose(weight(&group, 50)).await, Ok(2));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_survive_the_loss_of_one() {
    let network = Arc::default();
    let (nodes, groups) = ring(&network, 3).await;
    let lost = leader(&groups).expect("a ring that takes changes has a leader");
    let others: Vec<usize> = (0..3).filter(|index| *index != lost).collect();

    // The leader is partitioned: the others elect a new one and continue.
    nodes[lost].cut();
    let proposer = &groups[others[0]];
    let epoch = proposer.propose(weight(proposer, 150)).await.unwrap();
    for &index in &others {
        groups[index].wait_for(epoch, TIMEOUT).await.unwrap();
        assert_ne!(groups[index].status().leader, Some(groups[lost].id()));
    }
    assert!(groups[lost].document().epoch < epoch);
    assert_eq!(
        groups[lost].document().present().count(),
        3,
        "it goes on with the last document it knew"
    );

    // The old leader reconnects and catches up.
    nodes[lost].heal();
    assert_eq!(
        groups[lost].wait_for(epoch, TIMEOUT).await.unwrap(),
        proposer.document()
    );

    // All members restart from disk.
    let before = proposer.document();
    drop(groups);
    for node in &nodes {
        node.stop().await;
    }
    let mut groups = Vec::new();
    for node in &nodes {
        groups.push(node.start().await);
    }
    assert!(groups.iter().all(|group| group.document() == before));
    let epoch = groups[0].propose(weight(&groups[0], 250)).await.unwrap();
    assert_eq!(epoch, before.epoch + 1);

    // A fourth member stays a learner; a fifth raises the voters to five.
    let fourth = Node::new(&network, 4);
    groups.push(join_and_activate(&fourth, &nodes[1]).await);
    wait_until("the fourth learns", || {
        groups[3].status().learners.contains(&groups[3].id())
    })
    .await;
    assert_eq!(groups[3].status().voters.len(), 3);
    let fifth = Node::new(&network, 5);
    groups.push(join_and_activate(&fifth, &fourth).await);
    wait_until("there are five voters", || {
        groups.iter().all(|group| group.status().voters.len() == 5)
    })
    .await;
    for node in nodes.iter().chain([&fourth, &fifth]) {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_can_be_drained_and_removed() {
    let network = Arc::default();
    let (nodes, groups) = ring(&network, 4).await;
    let leaves = leader(&groups).unwrap();
    let id = groups[leaves].id();
    groups[leaves].propose(Command::Drain { id }).await.unwrap();
    groups[leaves]
        .propose(Command::Remove {
            id,
            force: false,
            lost_ms: None,
        })
        .await
        .unwrap();
    let others: Vec<&Group> = groups.iter().filter(|group| group.id() != id).collect();
    wait_until("the others are the group", || {
        others.iter().all(|group| {
            let status = group.status();
            status.voters.len() == 3 && !status.voters.contains(&id) && !status.learners.contains(&id)
        })
    })
    .await;
    nodes[leaves].stop().await;
    let epoch = others[0].propose(weight(others[1], 70)).await.unwrap();
    assert_eq!(
        others[2]
            .wait_for(epoch, TIMEOUT)
            .await
            .unwrap()
            .member(id)
            .unwrap()
            .state,
        State::Gone
    );
    for node in &nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_quorum_proposals_time_out_and_document_stays_readable() {
    let network = Arc::default();
    let (nodes, groups) = ring(&network, 3).await;
    let document = groups[0].document();
    nodes[1].cut();
    nodes[2].cut();
    let started = now();
    let error = groups[0].propose(weight(&groups[0], 10)).await.unwrap_err();
    assert!(matches!(error, ProposeError::NotAgreed { .. }), "{error}");
    assert!(started.elapsed() < TIMEOUT);
    assert_eq!(groups[0].document(), document);
    nodes[1].heal();
    // The timed-out proposal may still commit, so use a different weight.
    let epoch = groups[0].propose(weight(&groups[0], 20)).await.unwrap();
    assert_eq!(
        groups[1]
            .wait_for(epoch, TIMEOUT)
            .await
            .unwrap()
            .member(groups[0].id())
            .unwrap()
            .weight,
        20
    );
    for node in &nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recover_lets_one_survivor_continue_after_quorum_loss() {
    let network = Arc::default();
    let (nodes, groups) = ring(&network, 4).await;
    let voters = groups[0].status().voters;
    let learner = groups.iter().position(|group| !voters.contains(&group.id())).unwrap();
    let (lost, kept): (Vec<usize>, Vec<usize>) = {
        let mut voting = (0..4).filter(|index| *index != learner);
        let kept = voting.next().unwrap();
        (voting.collect(), vec![kept, learner])
    };
    let lost_ids: Vec<MemberId> = lost.iter().map(|&index| groups[index].id()).collect();
    let mut groups: Vec<Option<Group>> = groups.into_iter().map(Some).collect();
    for &index in lost.iter().chain([&kept[0]]) {
        groups[index] = None;
        nodes[index].stop().await;
    }
    let deadline = now() + TIMEOUT;
    while let Err(error) = Group::recover(nodes[kept[0]].dir.path(), &TestSpawn::Tokio).await {
        assert!(now() < deadline, "{error}");
        tokio::time::sleep(BACKOFF.delay(0)).await;
    }
    let survivor = nodes[kept[0]].start().await;
    for id in lost_ids {
        survivor
            .propose(Command::Remove {
                id,
                force: true,
                lost_ms: None,
            })
            .await
            .unwrap();
    }
    let epoch = survivor.propose(weight(&survivor, 33)).await.unwrap();
    let follower = groups[kept[1]].take().unwrap();
    assert_eq!(follower.wait_for(epoch, TIMEOUT).await.unwrap(), survivor.document());
    wait_until("the lost ones are forgotten", || {
        survivor.status().voters.len() + survivor.status().learners.len() == 2
    })
    .await;
    for node in &nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_catches_up_by_snapshot_after_log_purge() {
    let network = Arc::default();
    let (mut nodes, mut groups) = ring(&network, 1).await;
    let limits = Limits {
        active_series_max: Some(7),
        ..Limits::default()
    };
    let changes = (0..40).map(|number| Command::SetTenant {
        tenant: format!("{number}{}", "x".repeat(100)),
        limits: Box::new(limits.clone()),
    });
    let results = futures::future::join_all(changes.map(|change| groups[0].propose(change))).await;
    assert!(results.iter().all(Result::is_ok));
    let raft = groups[0].inner.raft().unwrap();
    let applied = raft.metrics().borrow().last_applied.unwrap();
    raft.trigger().snapshot().await.unwrap();
    wait_until("there is a snapshot", || {
        raft.metrics()
            .borrow()
            .snapshot
            .is_some_and(|at| at.index >= applied.index)
    })
    .await;
    raft.trigger().purge_log(applied.index).await.unwrap();
    wait_until("the log is cut", || {
        raft.metrics()
            .borrow()
            .purged
            .is_some_and(|at| at.index >= applied.index)
    })
    .await;
    let node = Node::new(&network, 2);
    groups.push(join_and_activate(&node, &nodes[0]).await);
    assert_eq!(groups[1].document().tenants.len(), 40);
    nodes.push(node);
    for node in &nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn misaddressed_oversized_and_malformed_messages_are_rejected() {
    let network = Arc::default();
    let (nodes, groups) = ring(&network, 1).await;
    let group = &groups[0];
    let vote = openraft::Vote::new_committed(900, MemberId::new(9).unwrap());
    let append = || {
        Request::Append(AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        })
    };
    let before = group.status();
    for to in [None, MemberId::new(9)] {
        let request = encode(&Envelope {
            to,
            ring: None,
            request: append(),
        })
        .unwrap();
        assert!(
            matches!(group.respond(&request).await, Err(PeerError::Refused(_))),
            "to {to:?}"
        );
    }
    let chunk = InstallSnapshotRequest {
        vote,
        meta: openraft::SnapshotMeta::default(),
        offset: u64::MAX - 3,
        data: vec![1, 2, 3, 4],
        done: false,
    };
    let request = encode(&Envelope {
        to: Some(group.id()),
        ring: None,
        request: Request::Snapshot(chunk),
    })
    .unwrap();
    let refused = group.respond(&request).await.unwrap_err();
    assert!(refused.to_string().contains("exceeds the size limit"), "{refused}");
    for malformed in [&b""[..], b"{}", b"{\"to\":1}", b"\xff\x00", &[b'['; 100_000]] {
        assert!(matches!(group.respond(malformed).await, Err(PeerError::Refused(_))));
    }
    assert_eq!(group.status(), before, "a stranger's term means nothing");
    nodes[0].stop().await;
}

#[tokio::test]
async fn non_member_can_fetch_the_document_and_send_proposals() {
    let network = Arc::default();
    let (nodes, groups) = ring(&network, 1).await;
    let call = async |request| {
        let request = encode(&Envelope {
            to: None,
            ring: None,
            request,
        })
        .unwrap();
        decode::<Reply>(&groups[0].respond(&request).await.unwrap()).unwrap()
    };
    let Reply::Document(Some(document)) = call(Request::Document { newer_than: 0 }).await else {
        panic!("no document")
    };
    assert_eq!(*document, *groups[0].document());
    assert!(matches!(
        call(Request::Document {
            newer_than: document.epoch
        })
        .await,
        Reply::Document(None)
    ));
    let invalid = Command::SetReplicationFactor {
        replication_factor: 9,
        at_ms: 0,
    };
    assert!(matches!(
        call(Request::Propose(invalid.into())).await,
        Reply::Proposed(Err(_))
    ));
    nodes[0].stop().await;
}

/// Prints proposal, failover and open latencies. Run with `cargo test --release -p cluster group_costs -- --ignored
/// --nocapture`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures time; make speed"]
async fn group_costs() {
    let network = Arc::default();
    let (nodes, groups) = ring(&network, 3).await;
    let leads = leader(&groups).unwrap();
    let started = now();
    for number in 0..200 {
        groups[leads]
            .propose(weight(&groups[0], 1 + number % 900))
            .await
            .unwrap();
    }
    println!("a change, one after the other: {:?}", started.elapsed() / 200);
    let started = now();
    let changes = (0..200).map(|number| groups[leads].propose(weight(&groups[0], 1 + number % 900)));
    assert!(futures::future::join_all(changes).await.iter().all(Result::is_ok));
    println!("200 changes at once: {:?}", started.elapsed());
    let other = (leads + 1) % 3;
    let started = now();
    nodes[leads].cut();
    groups[other].propose(weight(&groups[other], 901)).await.unwrap();
    println!("a change after the leader was lost: {:?}", started.elapsed());
    let id = groups[other].id();
    drop(groups);
    for node in &nodes {
        node.stop().await;
        node.heal();
    }
    let started = now();
    let group = nodes[other].start().await;
    println!("open: {:?}", started.elapsed());
    assert_eq!(group.id(), id);
    nodes[other].stop().await;
}

#[tokio::test]
async fn join_is_rejected_if_an_advertised_address_is_unreachable() {
    let network = Arc::default();
    let [first, second] = [1, 2].map(|seed| Node::new(&network, seed));
    let (founder, newcomer) = (first.start().await, second.start().await);
    // The founder advertises a loopback address, as a node does that listens on all interfaces without
    // `--cluster.advertise`.
    founder.bootstrap("127.0.0.1:1", "", 100, None, 1).await.unwrap();
    let seeds = std::slice::from_ref(&first.address);
    let refused = |result| match result {
        Err(ProposeError::Refused(DocumentError::Member(MemberError::NotReached { id, address, .. }))) => (id, address),
        other => panic!("{other:?}"),
    };
    let unreachable = refused(newcomer.join(seeds, &second.address, "", 100, None).await);
    assert_eq!(unreachable, (founder.id(), "127.0.0.1:1".to_owned()));

    // A loopback address is accepted when it is reachable, as on a single host.
    network.groups.lock().insert("127.0.0.1:1".to_owned(), founder.clone());
    let unreachable = refused(newcomer.join(seeds, "127.0.0.1:2", "", 100, None).await);
    assert_eq!(unreachable, (newcomer.id(), "127.0.0.1:2".to_owned()));
    assert_eq!(founder.document().members.len(), 1);
    newcomer.join(seeds, &second.address, "", 100, None).await.unwrap();

    assert!(founder.is_reachable(newcomer.id()).await);
    second.cut();
    assert!(!founder.is_reachable(newcomer.id()).await);
    first.stop().await;
    second.stop().await;
}

#[test]
fn voter_added_by_unfinished_joint_change_is_not_counted() {
    let ids = |numbers: &[u64]| numbers.iter().copied().map(MemberId::from).collect::<BTreeSet<_>>();
    let voters = |configs: &[&[u64]]| {
        let configs = configs.iter().map(|config| ids(config)).collect();
        stable_voters(&Membership::new(configs, ids(&[9])))
    };
    assert_eq!(voters(&[&[1, 2, 3]]), ids(&[1, 2, 3]));
    assert_eq!(voters(&[&[1], &[1, 2, 3]]), ids(&[1]), "the ring ends with member 1");
    assert_eq!(voters(&[&[1, 2, 3], &[2, 3, 4]]), ids(&[2, 3]));
}

#[tokio::test(flavor = "multi_thread")]
async fn consensus_resumes_by_itself_after_it_stopped_on_a_majority() {
    let network = Arc::new(TestNetwork::default());
    let (nodes, groups) = ring(&network, 3).await;
    let mut watched = groups[2].watch();
    for group in &groups[1..] {
        // Stop Raft directly, which has the same effect as a failed disk write.
        group.inner.raft().unwrap().shutdown().await.unwrap();
    }
    let change = Command::SetTenant {
        tenant: "team".into(),
        limits: Box::new(Limits {
            active_series_max: Some(7),
            ..Limits::default()
        }),
    };
    let epoch = groups[1].propose(change).await.unwrap();
    watched.wait_for(|document| document.epoch >= epoch).await.unwrap();
    assert_eq!(groups[2].status().stopped, None);

    // The stored id and document can also be read with `peek`, which startup uses when the disk is full.
    nodes[2].stop().await;
    let peeked = store::peek(
        nodes[2].dir.path(),
        &TestSpawn::Tokio,
        &TestRng::new(std::process::id().into()),
    )
    .await;
    assert_eq!(peeked.unwrap(), (groups[2].id(), groups[2].document()));
}
