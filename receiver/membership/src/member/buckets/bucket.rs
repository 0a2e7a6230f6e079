//! Checks whether the other members use the same bucket as a draining member, so that they can read its uploads.
//!
//! The member writes a random marker to its bucket and its peers report whether they see it. Comparing bucket names
//! would not do: one directory can have several names, and one name can mean a different directory on each machine.

use crate::settings::RingSettings;
use cluster::{
    document::Document,
    group::Group,
    member::{Member, MemberId},
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use ingest::Ingester;
use model::env::{Env, within};
use object_store::{ObjectStore, ObjectStoreExt as _, path::Path};
use proto::peer::{Client, Handlers, Method, TIMEOUT, Topic};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::sync::watch;

/// Asks whether the recipient's bucket holds this marker.
#[derive(Serialize, Deserialize)]
struct HoldsMark {
    /// A random id that names the marker. Each check uses a new one, because an uploader may lack permission to replace
    /// or delete objects.
    member: MemberId,
    mark: String,
}

impl Topic for HoldsMark {
    const NAME: &'static str = "bucket-mark";
    // Shorter than the timeout of `IsShared`, whose handler sends this.
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(3)).periodic();
    type Reply = bool;
}

/// Asks whether other members read the recipient's bucket.
#[derive(Serialize, Deserialize)]
struct IsShared;

impl Topic for IsShared {
    const NAME: &'static str = "bucket-shared";
    type Reply = Shared;
}

/// Whether any remaining member reads a member's bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Shared {
    Yes,
    /// Every other member looked for the marker, and none found it. Holds advice for the operator.
    No(String),
    /// The check could not be completed, for example because a member did not respond. Holds the reason.
    Unknown(String),
}

/// This member's bucket, with the means to check who else reads it.
pub(crate) struct OwnBucket {
    id: MemberId,
    document: watch::Receiver<Arc<Document>>,
    bucket: Arc<dyn ObjectStore>,
    client: Client,
    env: Env,
    /// A description of the bucket for messages.
    description: String,
}

impl OwnBucket {
    pub(crate) fn new(
        group: Option<&Group>,
        ingester: &Ingester,
        client: Client,
        settings: &RingSettings,
        env: &Env,
    ) -> Self {
        let is_named = settings.has_bucket;
        Self {
            // Without a Raft group there is no member id. A random one suffices for messages.
            id: group.map_or_else(|| MemberId::from_random(env.rng.next_u64()), Group::id),
            document: group.map_or_else(|| watch::channel(Arc::default()).1, Group::watch),
            bucket: ingester.bucket(),
            client,
            env: env.clone(),
            description: match is_named {
                true => "the bucket of its --objstore.config".to_owned(),
                false => format!("its local directory {}", settings.data_dir.join("bucket").display()),
            },
        }
    }

    pub(crate) fn serve(self: &Arc<Self>, handlers: &Handlers) {
        handlers.serve(self, async |own, IsShared| Ok(own.is_shared().await));
        handlers.serve(self, async |own, HoldsMark { member, mark }| {
            let holds = holds_mark(&*own.bucket, member, &mark).await;
            holds.map_err(|error| format!("read the bucket: {error}"))
        });
    }

    /// Returns whether other members read the bucket of `member`, which may be this one.
    pub(crate) async fn is_shared_of(&self, member: &Member) -> Shared {
        if member.id == self.id {
            return self.is_shared().await;
        }
        let response = self.call(&member.address, &IsShared).await;
        response.unwrap_or_else(Shared::Unknown)
    }

    /// Returns whether another active member reads this member's bucket.
    pub(crate) async fn is_shared(&self) -> Shared {
        let document = Arc::clone(&self.document.borrow());
        let others = document.active().filter(|member| member.id != self.id);
        let addresses = others.map(|member| member.address.clone()).collect();
        self.is_read_by(addresses).await
    }

    /// Whether one of the nodes at `addresses` reads the bucket of this node.
    pub(crate) async fn is_read_by(&self, addresses: Vec<String>) -> Shared {
        let request = self.new_mark();
        if let Err(error) = self.put_mark(&request).await {
            return Shared::Unknown(format!("cannot write to {}: {error}", self.description));
        }
        let mut responses = FuturesUnordered::new();
        for address in &addresses {
            responses.push(self.call(address, &request));
        }
        let mut shared = Shared::No(self.advice());
        while let Some(response) = responses.next().await {
            match response {
                Ok(true) => {
                    shared = Shared::Yes;
                    break;
                }
                Ok(false) => {}
                Err(error) => {
                    shared = Shared::Unknown(format!(
                        "no other member confirms that it reads {}: {error}",
                        self.description
                    ));
                }
            }
        }
        self.delete_mark(&request).await;
        shared
    }

    fn new_mark(&self) -> HoldsMark {
        let random = self.env.rng.next_u64();
        HoldsMark {
            member: MemberId::from_random(random),
            mark: format!("{random:016x}"),
        }
    }

    async fn put_mark(&self, HoldsMark { member, mark }: &HoldsMark) -> object_store::Result<()> {
        self.bucket
            .put(&marker_path(*member), mark.clone().into())
            .await
            .map(drop)
    }

    /// Tries to delete a marker. A marker that is left behind is harmless.
    async fn delete_mark(&self, mark: &HoldsMark) {
        within(&*self.env.clock, TIMEOUT, self.bucket.delete(&marker_path(mark.member))).await;
    }

    /// Returns, for each node at `addresses`, whether it reads this node's bucket. Nodes that fail or time out are
    /// omitted.
    pub(crate) async fn readers(&self, addresses: Vec<String>) -> BTreeMap<String, bool> {
        let mut readers = BTreeMap::new();
        if addresses.is_empty() {
            return readers;
        }
        let request = &self.new_mark();
        let check = async {
            if self.put_mark(request).await.is_err() {
                return;
            }
            let call = |address: String| async move { (self.call(&address, request).await, address) };
            let mut responses: FuturesUnordered<_> = addresses.into_iter().map(call).collect();
            while let Some((response, address)) = responses.next().await {
                readers.extend(response.ok().map(|reads| (address, reads)));
            }
        };
        tokio::select! { () = check => {}, () = self.env.clock.sleep(TIMEOUT) => {} }
        self.delete_mark(request).await;
        readers
    }

    /// Returns the nodes at `addresses` that do not confirm that they read this node's bucket. One that fails or times
    /// out is asked up to `attempts` times.
    pub(crate) async fn unconfirmed(&self, mut addresses: BTreeSet<String>, attempts: usize) -> BTreeSet<String> {
        let mut readers = BTreeMap::new();
        for attempt in 0..attempts {
            let silent = addresses.iter().filter(|address| !readers.contains_key(*address));
            let silent = Vec::from_iter(silent.cloned());
            if attempt > 0 && !silent.is_empty() {
                self.env.clock.sleep(TIMEOUT).await;
            }
            readers.extend(self.readers(silent).await);
        }
        addresses.retain(|address| readers.get(address) != Some(&true));
        addresses
    }

    fn advice(&self) -> String {
        let id = self.id;
        format!(
            "member {id} uploads its blocks to {}, which no other member reads, so draining it would lose them. \
             Copy them to the shared bucket and restart it with that bucket (--objstore.config-file), or discard \
             them with `narthex tools ring remove {id} --force`",
            self.description
        )
    }

    async fn call<T: Topic>(&self, address: &str, request: &T) -> Result<T::Reply, String> {
        let reply = self.client.call(address, request).await;
        reply.map_err(|error| format!("{address}: {error}"))
    }
}

/// Returns the path of a marker object. Block readers ignore it.
fn marker_path(member: MemberId) -> Path {
    Path::from(format!("narthex-mark-{member}"))
}

async fn holds_mark(bucket: &dyn ObjectStore, member: MemberId, mark: &str) -> Result<bool, object_store::Error> {
    match bucket.get(&marker_path(member)).await {
        Ok(found) if found.meta.size != mark.len() as u64 => Ok(false),
        Ok(found) => Ok(found.bytes().await? == mark.as_bytes()),
        Err(object_store::Error::NotFound { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::testing::{Sleep, TestClock, TestSpawn};
    use object_store::memory::InMemory;
    use proto::peer::Error;
    use std::collections::HashMap;

    /// An `Rng` that counts upwards, so that it never repeats a number.
    #[derive(Default)]
    struct CountingRng(std::sync::atomic::AtomicU64);

    impl model::env::Rng for CountingRng {
        fn next_u64(&self) -> u64 {
            self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
        }
    }

    fn env() -> Env {
        Env {
            clock: TestClock::with(0, Sleep::Forever),
            rng: Arc::<CountingRng>::default(),
            spawn: Arc::new(TestSpawn::Tokio),
            fs: Arc::new(model::env::memory::MemoryFs::new()),
        }
    }

    /// Fake peers by address. Any other address is unreachable.
    #[derive(Default)]
    struct FakePeers(tracing_mutex::parkinglot::Mutex<HashMap<String, Arc<OwnBucket>>>);

    fn client(peers: Arc<FakePeers>) -> Client {
        Client::new(env().clock, move |address, method, request| {
            let (member, handlers) = (peers.0.lock().get(&address).cloned(), Handlers::default());
            Box::pin(async move {
                member.ok_or(Error::Unreachable("nobody".to_owned()))?.serve(&handlers);
                handlers.handle(method, request).unwrap().await.map_err(Error::Refused)
            })
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_fails_is_asked_again_and_one_with_another_bucket_is_not() {
        for (attempts, expected) in [(2, &["other:1", "slow:1"][..]), (5, &["other:1"])] {
            let calls = Arc::new(tracing_mutex::parkinglot::Mutex::new(HashMap::<String, usize>::new()));
            let counts = calls.clone();
            let client = Client::new(env().clock, move |address, method, request| {
                let count = *counts
                    .lock()
                    .entry(address.clone())
                    .and_modify(|count| *count += 1)
                    .or_insert(1);
                let reply = Arc::new(match (address.as_str(), count) {
                    ("slow:1", ..3) => Err("the bucket is busy".to_owned()),
                    (address, _) => Ok(address == "slow:1"),
                });
                Box::pin(async move {
                    let handlers = Handlers::default();
                    handlers.serve(&reply, async |reply, _: HoldsMark| (*reply).clone());
                    handlers.handle(method, request).unwrap().await.map_err(Error::Refused)
                })
            });
            let own = OwnBucket {
                id: MemberId::from_random(1),
                document: watch::channel(Arc::default()).1,
                bucket: Arc::new(InMemory::new()),
                client,
                env: Env {
                    clock: TestClock::new(0),
                    ..env()
                },
                description: String::new(),
            };
            let unconfirmed = own.unconfirmed(["other:1", "slow:1"].map(String::from).into(), attempts);
            assert_eq!(Vec::from_iter(unconfirmed.await), expected);
            assert_eq!(calls.lock()["other:1"], 1);
        }
    }

    #[tokio::test]
    async fn bucket_is_shared_only_if_an_active_member_reads_it() {
        let ring = r#"{"epoch":7,"replication_factor":1,"members":[{"id":1,"address":"a:1","state":"ACTIVE"},
            {"id":2,"address":"b:1","state":"ACTIVE"},{"id":3,"address":"c:1","state":"LEAVING"}]}"#;
        let ring = Arc::new(Document::from_json(ring.as_bytes()).unwrap());
        let (_sender, document) = watch::channel(ring.clone());
        let members = Arc::<FakePeers>::default();
        let [one, other] = [(); 2].map(|()| Arc::new(InMemory::new()));
        let is = |number: usize, bucket: &Arc<InMemory>| {
            let Member { id, address, .. } = ring.members[number - 1].clone();
            let member = OwnBucket {
                id,
                document: document.clone(),
                bucket: bucket.clone(),
                client: client(members.clone()),
                env: env(),
                description: "/data/bucket".to_owned(),
            };
            let member = Arc::new(member);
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
    }
}
