//! Follows the ring document on nodes that are not members: queriers and routers.
//!
//! The follower polls the members round-robin, so a partitioned member cannot keep it stale for long. If the polled
//! member fails, it polls all the others. Member addresses come from the document; the seeds serve at startup and when
//! all members have moved.
//!
//! Once a follower knows a ring, it ignores responses from other rings. Until then it polls all seeds and picks the
//! ring with the most members.

use crate::{
    document::Document,
    network::Network,
    peers::{Destination, Peers, Reply, Request},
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

/// The polling interval.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The document counts as stale after this many polling rounds without a response from any member.
const STALE_AFTER: u32 = 3;

/// Timeout for one member's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of consecutive failed rounds between log warnings.
const WARN_EVERY_ROUNDS: u32 = 60;

/// A handle to a background task that polls the members for the ring document. The task ends when the last clone is
/// dropped.
#[derive(Clone)]
pub struct Follower {
    document: watch::Receiver<Arc<Document>>,
    /// Number of consecutive polling rounds without a response. The polling task ends when this `Arc` is dropped.
    failed_rounds: Arc<AtomicU32>,
    peers: Arc<dyn Peers>,
}

impl Follower {
    /// Starts following the ring that the members at `seeds` belong to.
    pub fn start(seeds: Vec<String>, peers: Arc<dyn Peers>, clock: Arc<dyn Clock>, spawn: &dyn Spawn) -> Self {
        let (sender, document) = watch::channel(Arc::default());
        let failed_rounds = Arc::default();
        let network = Network {
            peers: Arc::clone(&peers),
            clock,
            document: document.clone(),
            detours: Arc::default(),
            is_muted: Arc::default(),
        };
        spawn.service(
            "cluster-follower",
            Box::pin(follow(network, seeds, sender, Arc::downgrade(&failed_rounds))),
        );
        Self {
            document,
            failed_rounds,
            peers,
        }
    }

    /// Returns the transport to the members.
    pub fn peers(&self) -> &dyn Peers {
        &*self.peers
    }

    /// Returns a client for requests to the members.
    pub fn client(&self, clock: Arc<dyn Clock>) -> proto::peer::Client {
        crate::peers::client(Arc::clone(&self.peers), clock)
    }

    /// Returns the latest document, which has epoch 0 until one has been received.
    pub fn document(&self) -> Arc<Document> {
        Arc::clone(&self.document.borrow())
    }

    /// Returns whether no member has confirmed the document recently.
    pub fn is_stale(&self) -> bool {
        self.failed_rounds.load(Ordering::Relaxed) >= STALE_AFTER
    }

    /// Subscribes to document updates.
    pub fn watch(&self) -> watch::Receiver<Arc<Document>> {
        self.document.clone()
    }
}

async fn follow(network: Network, seeds: Vec<String>, sender: watch::Sender<Arc<Document>>, shared: Weak<AtomicU32>) {
    let mut round_index = 0_usize;
    let mut failed_rounds = 0_u32;
    while let Some(shared) = shared.upgrade() {
        let known = Arc::clone(&sender.borrow());
        let result = match known.epoch {
            0 => largest(&network, &seeds).await,
            _ => poll_newer(&network, &known, &seeds, round_index).await,
        };
        round_index = round_index.wrapping_add(1);
        failed_rounds = failed_rounds.wrapping_add(1);
        let mut last_error = String::new();
        match result {
            Ok(update) => {
                failed_rounds = 0;
                if let Some((member, document)) = update {
                    tracing::info!(epoch = document.epoch, member, "the ring has changed");
                    sender.send_replace(Arc::new(document));
                }
            }
            Err(error) => last_error = error,
        }
        shared.store(failed_rounds, Ordering::Relaxed);
        if failed_rounds % WARN_EVERY_ROUNDS == 1 {
            tracing::warn!(
                error = last_error,
                epoch = known.epoch,
                "no ring member responds; using the last known ring"
            );
        }
        network.clock.sleep(POLL_INTERVAL).await;
    }
}

/// A member's address and the newer document that it returned, if any.
type Update = Option<(String, Document)>;

/// Polls all seeds and returns the document of the ring with the most members.
async fn largest(network: &Network, seeds: &[String]) -> Result<Update, String> {
    let requests = poll_targets(&Document::default(), seeds).into_iter().map(async |seed| {
        let address = seed.address.clone();
        let result = fetch_document(network, seed, &Document::default()).await;
        result
            .map(|document| Some((address.clone(), document?)))
            .map_err(|error| format!("{address}: {error}"))
    });
    let responses = join_all(requests).await;
    let documents: Vec<&(String, Document)> = responses.iter().flatten().flatten().collect();
    let largest = documents
        .iter()
        .max_by_key(|(_, document)| (document.present().count(), document.epoch));
    let Some((address, document)) = largest else {
        return responses.into_iter().find(Result::is_err).unwrap_or(Ok(None));
    };
    if let Some((other, _)) = documents
        .iter()
        .find(|(_, other)| !other.may_be_ring_of(document.founder))
    {
        tracing::error!(
            "{address} and {other} belong to different rings; reading the larger one, of {address}. If {other} \
             lost its disk, its log explains how to rejoin"
        );
    }
    Ok(Some((address.clone(), document.clone())))
}

/// Polls for a document newer than `known`: first the member selected by `round_index`, then, if it fails, all others
/// concurrently. The first successful response wins.
async fn poll_newer(
    network: &Network,
    known: &Document,
    seeds: &[String],
    round_index: usize,
) -> Result<Update, String> {
    let mut members = poll_targets(known, seeds);
    let first = round_index % members.len().max(1);
    members.rotate_left(first);
    let mut others = members.split_off(members.len().min(1));
    // Also poll each seed whose address the document lists for a member. Send that request without a member id, because
    // a different member may have the address now.
    let listed = seeds
        .iter()
        .filter(|seed| known.present().any(|member| member.address == **seed));
    others.extend(listed.map(|address| Destination::new(None, address)));
    let mut last_error = String::new();
    for round in [members, others] {
        let requests = round
            .into_iter()
            .map(async |member| (member.address.clone(), fetch_document(network, member, known).await));
        let mut responses: FuturesUnordered<_> = requests.collect();
        while let Some((address, response)) = responses.next().await {
            match response {
                Ok(document) => return Ok(document.map(|document| (address, document))),
                Err(error) => last_error = format!("{address}: {error}"),
            }
        }
    }
    Err(last_error)
}

/// Returns all present members, followed by the seeds whose address no member has.
fn poll_targets(document: &Document, seeds: &[String]) -> Vec<Destination> {
    let members = document
        .present()
        .map(|member| Destination::new(Some(member.id), &member.address));
    let mut all: Vec<Destination> = members.collect();
    let unlisted = seeds
        .iter()
        .filter(|seed| document.present().all(|member| member.address != **seed));
    all.extend(unlisted.map(|address| Destination::new(None, address)));
    all
}

/// Fetches a member's document if it is newer than `known`.
async fn fetch_document(network: &Network, member: Destination, known: &Document) -> Result<Option<Document>, String> {
    // A seed may belong to no ring, so always request its full document.
    let is_seed = member.id.is_none();
    let request = Request::Document {
        newer_than: if is_seed { 0 } else { known.epoch },
    };
    match network
        .call(member, request, RESPONSE_TIMEOUT)
        .await
        .map_err(|error| error.to_string())?
    {
        Reply::Document(Some(document)) if !document.may_be_ring_of(known.founder) => {
            Err("it belongs to another ring".to_owned())
        }
        Reply::Document(Some(document)) if document.epoch > known.epoch => {
            document.check().map_err(|error| error.to_string())?;
            Ok(Some(*document))
        }
        Reply::Document(None) if is_seed && known.epoch > 0 => Err("it belongs to no ring".to_owned()),
        Reply::Document(_) => Ok(None),
        other => Err(format!("sent an unexpected response: {other:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        document::{Command, Newcomer},
        member::MemberId,
        peers::{Envelope, decode, encode},
        testing::{TestClock, TestSpawn},
    };
    use bytes::Bytes;
    use futures::future::BoxFuture;
    use proto::peer::{Error, Method};
    use std::collections::HashMap;
    use tracing_mutex::parkinglot::Mutex;

    /// Fake peers that serve a document for each address.
    #[derive(Default)]
    struct FakePeers(Mutex<HashMap<String, Document>>);

    impl Peers for FakePeers {
        fn call(&self, to: Destination, _: Method, request: Bytes) -> BoxFuture<'static, Result<Bytes, Error>> {
            let document = self.0.lock().get(&to.address).cloned();
            Box::pin(async move {
                let Some(document) = document else {
                    return Err(Error::Unreachable("nobody".into()));
                };
                let Request::Document { newer_than } = decode::<Envelope>(&request).unwrap().request else {
                    return Err(Error::Refused("another question".into()));
                };
                Ok(encode(&Reply::Document(
                    (document.epoch > newer_than).then(|| Box::new(document)),
                ))
                .unwrap())
            })
        }
    }

    async fn wait_for_epoch(follower: &Follower, epoch: u64) -> Arc<Document> {
        let mut watch = follower.watch();
        let reached = watch.wait_for(|document| document.epoch == epoch);
        let document = tokio::time::timeout(Duration::from_secs(3600), reached)
            .await
            .expect("it never came")
            .unwrap();
        Arc::clone(&document)
    }

    #[tokio::test(start_paused = true)]
    async fn follower_adopts_only_newer_valid_documents() {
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

        let members = Arc::new(FakePeers::default());
        let clock = TestClock::new(0);
        let follower = Follower::start(
            vec!["seed:1".into()],
            Arc::clone(&members) as _,
            clock,
            &TestSpawn::Tokio,
        );
        assert_eq!(follower.document().epoch, 0);
        members.0.lock().insert("seed:1".into(), one.clone());
        assert_eq!(*wait_for_epoch(&follower, 1).await, one);

        // The seed disappears. The members listed in the document serve different epochs, and the newest wins.
        members.0.lock().remove("seed:1");
        members.0.lock().insert("n1:1".into(), two.clone());
        assert_eq!(*wait_for_epoch(&follower, 2).await, two);
        members.0.lock().insert("n2:1".into(), three.clone());
        assert_eq!(*wait_for_epoch(&follower, 3).await, three);

        // Older and invalid documents are ignored.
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

    /// Returns a ring bootstrapped by `founder` and joined by `others` more members.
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
    async fn follower_picks_the_larger_ring_and_never_switches() {
        let (small, large) = (ring(70, 0), ring(10, 2));
        let members = Arc::new(FakePeers::default());
        let seeds = ["a:1", "b:1"].map(str::to_owned);
        members.0.lock().insert(seeds[0].clone(), small);
        members.0.lock().insert(seeds[1].clone(), large.clone());
        let clock = TestClock::new(0);
        let follower = Follower::start(seeds.to_vec(), Arc::clone(&members) as _, clock, &TestSpawn::Tokio);
        assert_eq!(*wait_for_epoch(&follower, large.epoch).await, large);

        // The other ring becomes the larger one.
        members.0.lock().insert(seeds[0].clone(), ring(70, 9));
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(*follower.document(), large);
        assert!(!follower.is_stale());

        // Responses from another ring or from a node without a ring do not count as confirming the document.
        members.0.lock().insert(seeds[1].clone(), Document::default());
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(follower.is_stale());
    }
}
