//! Checks that the remaining members read the bucket of a draining member.
//!
//! The member writes a random marker to its bucket and its peers report whether they see it. Comparing bucket names
//! would not do: one directory can have several names, and one name can mean a different directory on each machine.

use crate::settings::RingSettings;
use bytes::Bytes;
use cluster::{
    document::Document,
    group::Group,
    member::{Member, MemberId},
    peers::{Destination, Peers},
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use ingest::Ingester;
use model::env::Env;
use object_store::{ObjectStore, ObjectStoreExt as _, path::Path};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::watch;

/// How long a member may take to look into its bucket, and how long to ask all.
const LOOK_TIME_MAX: Duration = Duration::from_secs(3);
const ASK_TIME_MAX: Duration = Duration::from_secs(5);

/// What members ask each other. One of an older version refuses to answer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Question {
    /// Whether the bucket of the one asked holds this mark of a member.
    HoldsMark { member: MemberId, mark: String },
    /// Whether others read the bucket of the one asked.
    IsShared,
}

/// Whether members that stay read a member's bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Shared {
    Yes,
    /// All have looked and none does; with what that means and what to do.
    No(String),
    /// Some cannot say, with the reason.
    Unknown(String),
}

/// The bucket of this member.
#[derive(Clone)]
pub(super) struct OwnBucket {
    id: MemberId,
    document: watch::Receiver<Arc<Document>>,
    bucket: Arc<dyn ObjectStore>,
    peers: Arc<dyn Peers>,
    env: Env,
    /// How to call it in words.
    shown: String,
    /// Held while the mark is there.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl OwnBucket {
    pub(super) fn new(
        group: Option<&Group>,
        ingester: &Ingester,
        peers: Arc<dyn Peers>,
        settings: &RingSettings,
        env: &Env,
    ) -> Self {
        let is_named = settings.has_bucket;
        Self {
            // Without a group the id only names the mark.
            id: group.map_or_else(|| MemberId::from_random(env.rng.next_u64()), Group::id),
            document: group.map_or_else(|| watch::channel(Arc::default()).1, Group::watch),
            bucket: ingester.bucket(),
            peers,
            env: env.clone(),
            shown: match is_named {
                true => "the bucket of its --objstore.config".to_owned(),
                false => format!("its local directory {}", settings.data_dir.join("bucket").display()),
            },
            turn: Arc::default(),
        }
    }

    /// Answers another member; `None` when it asks something else.
    pub(super) async fn answer(&self, question: &[u8]) -> Option<Result<Bytes, String>> {
        let written = match serde_json::from_slice::<Question>(question).ok()? {
            Question::HoldsMark { member, mark } => match holds_mark(&*self.bucket, member, &mark).await {
                Ok(holds) => serde_json::to_vec(&holds),
                Err(error) => return Some(Err(format!("read the bucket: {error}"))),
            },
            Question::IsShared => serde_json::to_vec(&self.is_shared().await),
        };
        Some(written.map(Bytes::from).map_err(|error| error.to_string()))
    }

    /// Whether others read the bucket of `member`, which may be this one.
    pub(super) async fn is_shared_of(&self, member: &Member) -> Shared {
        if member.id == self.id {
            return self.is_shared().await;
        }
        let answer = self.ask(&member.address, &Question::IsShared, ASK_TIME_MAX).await;
        answer.unwrap_or_else(Shared::Unknown)
    }

    /// Whether others read the bucket of this member.
    pub(super) async fn is_shared(&self) -> Shared {
        let document = Arc::clone(&self.document.borrow());
        let others = document.active().filter(|member| member.id != self.id);
        let addresses = others.map(|member| member.address.clone()).collect();
        self.is_read_by(addresses).await
    }

    /// Whether one of the nodes at `addresses` reads the bucket of this node.
    pub(super) async fn is_read_by(&self, addresses: Vec<String>) -> Shared {
        let _turn = self.turn.lock().await;
        let id = self.id;
        let object = object_of(id);
        let mark = format!("{:016x}", self.env.rng.next_u64());
        if let Err(error) = self.bucket.put(&object, mark.clone().into()).await {
            return Shared::Unknown(format!("cannot write to {}: {error}", self.shown));
        }
        let question = Question::HoldsMark { member: id, mark };
        let mut answers = FuturesUnordered::new();
        for address in &addresses {
            answers.push(self.ask::<bool>(address, &question, LOOK_TIME_MAX));
        }
        let mut shared = Shared::No(self.advice());
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(true) => {
                    shared = Shared::Yes;
                    break;
                }
                Ok(false) => {}
                Err(error) => {
                    shared = Shared::Unknown(format!(
                        "no other member confirms that it reads {}: {error}",
                        self.shown
                    ));
                }
            }
        }
        // One that stays is written over the next time.
        let _ = self.bucket.delete(&object).await;
        shared
    }

    /// Whether each node at `addresses` reads the bucket of this node. Those that cannot tell in time are left out.
    pub(super) async fn readers(&self, addresses: Vec<String>) -> BTreeMap<String, bool> {
        let mut readers = BTreeMap::new();
        if addresses.is_empty() {
            return readers;
        }
        let check = async {
            let _turn = self.turn.lock().await;
            let (object, mark) = (object_of(self.id), format!("{:016x}", self.env.rng.next_u64()));
            if self.bucket.put(&object, mark.clone().into()).await.is_err() {
                return;
            }
            let question = &Question::HoldsMark { member: self.id, mark };
            let ask =
                |address: String| async move { (self.ask::<bool>(&address, question, LOOK_TIME_MAX).await, address) };
            let mut answers: FuturesUnordered<_> = addresses.into_iter().map(ask).collect();
            while let Some((answer, address)) = answers.next().await {
                readers.extend(answer.ok().map(|reads| (address, reads)));
            }
            let _ = self.bucket.delete(&object).await;
        };
        tokio::select! { () = check => {}, () = self.env.clock.sleep(ASK_TIME_MAX) => {} }
        readers
    }

    fn advice(&self) -> String {
        let id = self.id;
        format!(
            "member {id} uploads its blocks to {}, which no other member reads, so draining it would lose them. \
             Copy them to the shared bucket and restart it with that bucket (--objstore.config-file), or discard \
             them with `narthex tools ring remove {id} --force`",
            self.shown
        )
    }

    async fn ask<T: DeserializeOwned>(&self, address: &str, question: &Question, limit: Duration) -> Result<T, String> {
        let to = Destination {
            id: None,
            address: address.to_owned(),
        };
        let question = serde_json::to_vec(question).map_err(|error| error.to_string())?;
        let answer = tokio::select! {
            answer = self.peers.send(to, question.into()) => answer.map_err(|error| format!("{address}: {error}"))?,
            () = self.env.clock.sleep(limit) => return Err(format!("{address}: no response within {limit:?}")),
        };
        serde_json::from_slice(&answer).map_err(|error| format!("{address}: {error}"))
    }
}

/// The object that holds the mark of a member. Readers of blocks pass over it.
fn object_of(member: MemberId) -> Path {
    Path::from(format!("narthex-mark-{member}"))
}

async fn holds_mark(bucket: &dyn ObjectStore, member: MemberId, mark: &str) -> Result<bool, object_store::Error> {
    match bucket.get(&object_of(member)).await {
        Ok(found) if found.meta.size != mark.len() as u64 => Ok(false),
        Ok(found) => Ok(found.bytes().await? == mark.as_bytes()),
        Err(object_store::Error::NotFound { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::peers::PeerError;
    use futures::future::BoxFuture;
    use model::env::testing::{Sleep, TestClock, TestSpawn};
    use object_store::memory::InMemory;
    use parking_lot::Mutex;
    use std::collections::HashMap;

    /// Each random number is new.
    #[derive(Default)]
    struct Counting(std::sync::atomic::AtomicU64);

    impl model::env::Rng for Counting {
        fn next_u64(&self) -> u64 {
            self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
        }
    }

    fn env() -> Env {
        Env {
            clock: TestClock::with(0, Sleep::Forever),
            rng: Arc::<Counting>::default(),
            spawn: Arc::new(TestSpawn::Tokio),
            fs: Arc::new(model::env::memory::MemoryFs::new()),
        }
    }

    /// Members by address; one that is not here is away.
    #[derive(Default)]
    struct Members(Mutex<HashMap<String, OwnBucket>>);

    impl Peers for Members {
        fn send(&self, to: Destination, question: Bytes) -> BoxFuture<'static, Result<Bytes, PeerError>> {
            let member = self.0.lock().get(&to.address).cloned();
            Box::pin(async move {
                let member = member.ok_or_else(|| PeerError::Unreachable("nobody".to_owned()))?;
                let answer = member.answer(&question).await.expect("it is for buckets");
                answer.map_err(PeerError::Refused)
            })
        }
    }

    #[tokio::test]
    async fn a_bucket_is_shared_when_one_that_stays_reads_it() {
        let ring = r#"{"epoch":7,"replication_factor":1,"members":[{"id":1,"address":"a:1","state":"ACTIVE"},
            {"id":2,"address":"b:1","state":"ACTIVE"},{"id":3,"address":"c:1","state":"LEAVING"}]}"#;
        let ring = Arc::new(Document::from_json(ring.as_bytes()).unwrap());
        let (_sender, document) = watch::channel(ring.clone());
        let members = Arc::<Members>::default();
        let [one, other] = [(); 2].map(|()| Arc::new(InMemory::new()));
        let is = |number: usize, bucket: &Arc<InMemory>| {
            let Member { id, address, .. } = ring.members[number - 1].clone();
            let member = OwnBucket {
                id,
                document: document.clone(),
                bucket: bucket.clone(),
                peers: members.clone(),
                env: env(),
                shown: "/data/bucket".to_owned(),
                turn: Arc::default(),
            };
            members.0.lock().insert(address, member.clone());
            member
        };
        let [first, second] = [is(1, &one), is(2, &other)];
        is(3, &one);
        let Shared::No(reason) = first.is_shared().await else {
            panic!("only one that leaves reads it");
        };
        assert!(
            reason.contains("/data/bucket") && reason.contains("remove 1 --force"),
            "{reason}"
        );
        assert_eq!(second.is_shared_of(&ring.members[0]).await, Shared::No(reason));

        let readers = first.readers(["b:1", "c:1", "d:1"].map(String::from).into()).await;
        assert_eq!(readers, [("b:1".to_owned(), false), ("c:1".to_owned(), true)].into());

        is(2, &one);
        assert_eq!(first.is_shared().await, Shared::Yes);
        assert_eq!(second.is_shared_of(&ring.members[0]).await, Shared::Yes);
        assert_eq!(one.list(None).count().await, 0, "nothing stays of it");

        members.0.lock().remove("b:1");
        assert!(matches!(first.is_shared().await, Shared::Unknown(reason) if reason.contains("b:1: nobody")));
        assert!(
            first
                .answer(br#"{"to":1,"request":{"document":{"newer_than":0}}}"#)
                .await
                .is_none()
        );
    }
}
