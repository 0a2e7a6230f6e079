//! Follows the ring document from outside the group, for nodes that read the ring and are not in it: queriers and routers.
//!
//! It asks another member each time, so that a member which is cut off from the group cannot keep a follower in the past for long,
//! and all others if that one fails. It knows the members from the document itself; the seeds are for the start and for the day when
//! all of them have moved.
//!
//! A follower stays with the ring that it knows, whatever else answers at those addresses. One that knows none hears all seeds and takes the
//! ring with the most members.

use crate::{
    document::Document,
    network::Network,
    peers::{Answer, Destination, Peers, Request},
};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use model::env::{Clock, Spawn};
use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};
use tokio::sync::watch;

/// How often to ask.
pub const ASK_EVERY: Duration = Duration::from_millis(500);

/// Rounds without a response from any member after which the document counts as stale.
const STALE_AFTER: u32 = 3;

/// How long to wait for one member's answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// Rounds in which no member answered between two lines about it in the log.
const TELL_EVERY: u32 = 60;

/// Follows the document until its last clone is dropped.
#[derive(Clone)]
pub struct Follower {
    document: watch::Receiver<Arc<Document>>,
    /// Consecutive rounds without a response. The task ends when this is dropped.
    silent: Arc<AtomicU32>,
    peers: Arc<dyn Peers>,
}

impl Follower {
    /// Begins to follow the ring that the members at `seeds` belong to.
    pub fn start(seeds: Vec<String>, peers: Arc<dyn Peers>, clock: Arc<dyn Clock>, spawn: &dyn Spawn) -> Self {
        let (sender, document) = watch::channel(Arc::default());
        let silent = Arc::default();
        let network = Network {
            peers: Arc::clone(&peers),
            clock,
            document: document.clone(),
            detours: Arc::default(),
            is_muted: Arc::default(),
        };
        spawn.task(
            "cluster-follower",
            Box::pin(follow(network, seeds, sender, Arc::downgrade(&silent))),
        );
        Self {
            document,
            silent,
            peers,
        }
    }

    /// Its connections to the members.
    pub fn peers(&self) -> &dyn Peers {
        &*self.peers
    }

    /// The newest document; the one of epoch 0 before any was learnt.
    pub fn document(&self) -> Arc<Document> {
        Arc::clone(&self.document.borrow())
    }

    /// Whether no member has confirmed the document lately.
    pub fn is_stale(&self) -> bool {
        self.silent.load(Ordering::Relaxed) >= STALE_AFTER
    }

    /// The newest document and those that follow.
    pub fn watch(&self) -> watch::Receiver<Arc<Document>> {
        self.document.clone()
    }
}

async fn follow(network: Network, seeds: Vec<String>, sender: watch::Sender<Arc<Document>>, shared: Weak<AtomicU32>) {
    let mut turn = 0_usize;
    let mut silent = 0_u32;
    while let Some(shared) = shared.upgrade() {
        let known = Arc::clone(&sender.borrow());
        let answer = match known.epoch {
            0 => largest(&network, &seeds).await,
            _ => newer(&network, &known, &seeds, turn).await,
        };
        turn = turn.wrapping_add(1);
        silent = silent.wrapping_add(1);
        let mut last_error = String::new();
        match answer {
            Ok(news) => {
                silent = 0;
                if let Some((member, document)) = news {
                    tracing::info!(epoch = document.epoch, member, "the ring has changed");
                    sender.send_replace(Arc::new(document));
                }
            }
            Err(error) => last_error = error,
        }
        shared.store(silent, Ordering::Relaxed);
        if silent % TELL_EVERY == 1 {
            tracing::warn!(
                error = last_error,
                epoch = known.epoch,
                "no ring member responds; using the last known ring"
            );
        }
        network.clock.sleep(ASK_EVERY).await;
    }
}

/// What a member tells, and its address.
type News = Option<(String, Document)>;

/// The ring with the most members of those that the seeds belong to.
async fn largest(network: &Network, seeds: &[String]) -> Result<News, String> {
    let asked = whom_to_ask(&Document::default(), seeds).into_iter().map(async |seed| {
        let address = seed.address.clone();
        let answer = ask(network, seed, &Document::default()).await;
        answer
            .map(|document| Some((address.clone(), document?)))
            .map_err(|error| format!("{address}: {error}"))
    });
    let answers = join_all(asked).await;
    let told: Vec<&(String, Document)> = answers.iter().flatten().flatten().collect();
    let largest = told
        .iter()
        .max_by_key(|(_, document)| (document.present().count(), document.epoch));
    let Some((address, document)) = largest else {
        return answers.into_iter().find(Result::is_err).unwrap_or(Ok(None));
    };
    if let Some((other, _)) = told.iter().find(|(_, other)| !other.may_be_ring_of(document.founder)) {
        tracing::error!(
            "{address} and {other} belong to different rings; reading the larger one, of {address}. If {other} \
             lost its disk, its log explains how to rejoin"
        );
    }
    Ok(Some((address.clone(), document.clone())))
}

/// The ring after `known`, as the first member tells it that answers.
async fn newer(network: &Network, known: &Document, seeds: &[String], turn: usize) -> Result<News, String> {
    let mut members = whom_to_ask(known, seeds);
    let first = turn % members.len().max(1);
    members.rotate_left(first);
    let mut others = members.split_off(members.len().min(1));
    // A seed that is a member's listed address may now lead to another member.
    let listed = seeds
        .iter()
        .filter(|seed| known.present().any(|member| member.address == **seed));
    others.extend(listed.map(|address| Destination {
        id: None,
        address: address.clone(),
    }));
    let mut last_error = String::new();
    for round in [members, others] {
        let asked = round
            .into_iter()
            .map(async |member| (member.address.clone(), ask(network, member, known).await));
        let mut responses: FuturesUnordered<_> = asked.collect();
        while let Some((address, response)) = responses.next().await {
            match response {
                Ok(document) => return Ok(document.map(|document| (address, document))),
                Err(error) => last_error = format!("{address}: {error}"),
            }
        }
    }
    Err(last_error)
}

/// All present members, then the seeds that are none of them.
fn whom_to_ask(document: &Document, seeds: &[String]) -> Vec<Destination> {
    let members = document.present().map(|member| Destination {
        id: Some(member.id),
        address: member.address.clone(),
    });
    let mut all: Vec<Destination> = members.collect();
    let strange = seeds
        .iter()
        .filter(|seed| document.present().all(|member| member.address != **seed));
    all.extend(strange.map(|address| Destination {
        id: None,
        address: address.clone(),
    }));
    all
}

/// The document of a member, if it is newer.
async fn ask(network: &Network, member: Destination, known: &Document) -> Result<Option<Document>, String> {
    // A seed may belong to no ring, so it has to show its document.
    let is_seed = member.id.is_none();
    let request = Request::Document {
        newer_than: if is_seed { 0 } else { known.epoch },
    };
    match network
        .ask(member, request, ANSWER_LIMIT)
        .await
        .map_err(|error| error.to_string())?
    {
        // A member of an older version does not see that it is asked by a stranger.
        Answer::Document(Some(document)) if !document.may_be_ring_of(known.founder) => {
            Err("it belongs to another ring".to_owned())
        }
        Answer::Document(Some(document)) if document.epoch > known.epoch => {
            document.check().map_err(|error| error.to_string())?;
            Ok(Some(document))
        }
        Answer::Document(None) if is_seed && known.epoch > 0 => Err("it belongs to no ring".to_owned()),
        Answer::Document(_) => Ok(None),
        other => Err(format!("sent an unexpected response: {other:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        document::{Command, Newcomer},
        member::MemberId,
        peers::{Envelope, PeerError, decode, encode},
        testing::{TestClock, TestSpawn},
    };
    use bytes::Bytes;
    use futures::future::BoxFuture;
    use parking_lot::Mutex;
    use std::collections::HashMap;

    /// Documents by the address of the member that gives them.
    #[derive(Default)]
    struct Members(Mutex<HashMap<String, Document>>);

    impl Peers for Members {
        fn send(&self, to: Destination, request: Bytes) -> BoxFuture<'static, Result<Bytes, PeerError>> {
            let document = self.0.lock().get(&to.address).cloned();
            Box::pin(async move {
                let Some(document) = document else {
                    return Err(PeerError::Unreachable("nobody".into()));
                };
                let Request::Document { newer_than } = decode::<Envelope>(&request)?.request else {
                    return Err(PeerError::Refused("another question".into()));
                };
                encode(&Answer::Document((document.epoch > newer_than).then_some(document)))
            })
        }
    }

    async fn reaches(follower: &Follower, epoch: u64) -> Arc<Document> {
        let mut watch = follower.watch();
        let reached = watch.wait_for(|document| document.epoch == epoch);
        let document = tokio::time::timeout(Duration::from_secs(3600), reached)
            .await
            .expect("it never came")
            .unwrap();
        Arc::clone(&document)
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_learns_from_whoever_knows_more() {
        let newcomer = |number: u64| Newcomer {
            id: MemberId::new(number).unwrap(),
            address: format!("n{number}:1"),
            zone: String::new(),
            weight: 100,
            newest_ms: None,
        };
        let one = Document::default()
            .apply(&Command::Found {
                member: newcomer(1),
                replication_factor: 1,
            })
            .unwrap();
        let two = one.apply(&Command::Join { member: newcomer(2) }).unwrap();
        let three = two
            .apply(&Command::SetWeight {
                id: MemberId::new(1).unwrap(),
                weight: 10,
            })
            .unwrap();

        let members = Arc::new(Members::default());
        let clock = TestClock::new(0);
        let follower = Follower::start(
            vec!["seed:1".into()],
            Arc::clone(&members) as _,
            clock,
            &TestSpawn::Tokio,
        );
        assert_eq!(follower.document().epoch, 0);
        members.0.lock().insert("seed:1".into(), one.clone());
        assert_eq!(*reaches(&follower, 1).await, one);

        // The seed is gone; a member that the document names knows more, another one knows less.
        members.0.lock().remove("seed:1");
        members.0.lock().insert("n1:1".into(), two.clone());
        assert_eq!(*reaches(&follower, 2).await, two);
        members.0.lock().insert("n2:1".into(), three.clone());
        assert_eq!(*reaches(&follower, 3).await, three);

        // An older or broken document is not taken.
        members.0.lock().insert("n2:1".into(), one);
        members.0.lock().insert(
            "n1:1".into(),
            Document {
                epoch: 9,
                replication_factor: 0,
                ..Document::default()
            },
        );
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(*follower.document(), three);
    }

    /// A ring that this member founded, and that so many others have joined.
    fn ring(founder: u64, others: u64) -> Document {
        let newcomer = |number: u64| Newcomer {
            id: MemberId::new(number).unwrap(),
            address: format!("n{number}:1"),
            zone: String::new(),
            weight: 100,
            newest_ms: None,
        };
        let found = Command::Found {
            member: newcomer(founder),
            replication_factor: 1,
        };
        let ring = Document::default().apply(&found).unwrap();
        (1..=others).fold(ring, |ring, other| {
            let member = newcomer(founder + other);
            ring.apply(&Command::Join { member }).unwrap()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_takes_the_larger_ring_and_stays_with_it() {
        let (small, large) = (ring(70, 0), ring(10, 2));
        let members = Arc::new(Members::default());
        let seeds = ["a:1", "b:1"].map(str::to_owned);
        members.0.lock().insert(seeds[0].clone(), small);
        members.0.lock().insert(seeds[1].clone(), large.clone());
        let clock = TestClock::new(0);
        let follower = Follower::start(seeds.to_vec(), Arc::clone(&members) as _, clock, &TestSpawn::Tokio);
        assert_eq!(*reaches(&follower, large.epoch).await, large);

        // The other one grows past it.
        members.0.lock().insert(seeds[0].clone(), ring(70, 9));
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(*follower.document(), large);
        assert!(!follower.is_stale());

        // Neither another ring nor a node without a ring confirms the document.
        members.0.lock().insert(seeds[1].clone(), Document::default());
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(follower.is_stale());
    }
}
