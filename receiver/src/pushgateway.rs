//! The Pushgateway API: groups of series that are written again at every interval until they are replaced or deleted.
//!
//! Every ring member stores every group. A change reads the group from a majority and is acknowledged when a majority
//! has it on disk. Before writing each interval's samples, the members synchronise their groups, so a member that
//! missed a change never writes the old state. The samples have aligned timestamps: if two members write them, the
//! second copy is a duplicate.

mod group;
mod body;
mod purge;
mod store;
mod sync;
mod samples;
mod change;
mod http;
mod backup;

pub use self::http::{LIST_PATH, PUSH_PATHS};
pub use purge::Purge;

use crate::write::{Receiver, response::WriteResponse};
use ::http::StatusCode;
use bytes::Bytes;
use futures::future::BoxFuture;
use model::{env::Env, error::Fault, label::Labels, tenant::Tenant, time::Timestamp};
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64},
    },
    time::Duration,
};
use store::Store;

/// Maximum tolerated clock skew, in milliseconds. A timestamp from another member is ignored if it is further ahead
/// than this.
const SKEW_MAX: i64 = 60_000;

/// Settings of a [`Pushgateway`].
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// The directory in which the groups are stored.
    pub dir: PathBuf,
    /// Interval at which the samples of all groups are written again.
    pub interval: Duration,
    /// How long a group stays after its last push; zero for no expiry.
    pub expiry: Duration,
    /// Maximum number of groups per tenant; 0 for no limit.
    pub tenant_groups_max: usize,
    /// Maximum total size of a tenant's groups, in bytes. With 0, the limit is derived from the memory budget.
    pub tenant_bytes_max: usize,
}

/// The members of a ring, as one node sees them.
#[derive(Debug, Clone, Default)]
pub struct View {
    /// The addresses of the other members, and whether they are connected.
    pub peers: Vec<(String, bool)>,
    /// Whether this node is a member.
    pub is_member: bool,
    /// Whether this node currently stores samples.
    pub is_storing: bool,
    /// Whether the ring acknowledges a write with one copy.
    pub accepts_one_copy: bool,
}

impl View {
    fn members(&self) -> usize {
        self.peers.len() + usize::from(self.is_member)
    }

    /// Returns the number of members that must store a change: a majority, or 1 in a ring of two that acknowledges
    /// writes with one copy.
    fn quorum(&self) -> usize {
        if self.members() == 2 && self.accepts_one_copy {
            1
        } else {
            self.members() / 2 + 1
        }
    }
}

/// A function that takes a tenant and a series' labels, and returns the time of the latest series deletion that matches
/// them and whose range extends to the present.
pub type Erasures = Box<dyn Fn(&Tenant, &Labels) -> Option<Timestamp> + Send>;

/// The ring operations that a [`Pushgateway`] needs.
pub trait Members: Send + Sync {
    /// Returns the ring's members, or the reason why they are not known.
    fn view(&self) -> Result<View, String>;

    /// Fails if the ring has no nodes that can store the tenant's series.
    fn check_tenant(&self, tenant: &Tenant) -> Result<(), String>;

    /// Calls [`Pushgateway::respond`] on another member.
    fn send(&self, address: &str, request: Bytes) -> BoxFuture<'static, Result<Bytes, String>>;

    /// Returns a lookup function for the series deletions that this node knows, or `None` if there are none.
    fn erasures(&self) -> Option<Erasures>;
}

/// Keeps the pushed groups of all tenants.
pub struct Pushgateway {
    env: Env,
    settings: Settings,
    receiver: Arc<Receiver>,
    members: Arc<dyn Members>,
    store: Arc<Store>,
    /// A random id that identifies this process among the members.
    process: u64,
    /// Timestamp of the latest write interval that any member has announced, whose periodic samples it may be writing.
    claimed: AtomicI64,
    /// Whether this node has seen every change that was acknowledged before it became a member or started. A node that
    /// has no groups also clears the flag when a peer has groups.
    is_caught_up: AtomicBool,
    /// Whether this node's last sync with its peers succeeded. Only then does it write its share of the periodic
    /// samples.
    is_writing: AtomicBool,
    /// Held while the periodic samples are written, and while purges are applied.
    writing: tokio::sync::Mutex<()>,
    /// Locks that serialise the changes to each group.
    group_locks: store::Locks,
    /// Locks that make the checks against a tenant's other groups atomic.
    tenant_locks: store::Locks,
    refused: Family<[(&'static str, &'static str); 1], Counter>,
    write_failures: Counter,
    out_of_sync: Gauge,
}

impl Pushgateway {
    /// Loads the groups. Their samples are written while [`Self::run`] is polled.
    pub fn open(
        settings: Settings,
        receiver: Arc<Receiver>,
        members: Arc<dyn Members>,
        registry: &mut Registry,
    ) -> io::Result<Arc<Self>> {
        if settings.interval >= Duration::from_secs(300) {
            tracing::warn!(
                "--pushgateway.interval is not below the default query lookback of 5m; pushed series will have gaps"
            );
        }
        let env = receiver.env.clone();
        let gateway = Self {
            store: Store::open(settings.dir.clone(), env.clone(), registry)?,
            process: env.rng.next_u64(),
            claimed: AtomicI64::new(0),
            is_caught_up: AtomicBool::new(false),
            is_writing: AtomicBool::new(false),
            writing: tokio::sync::Mutex::default(),
            group_locks: store::Locks::default(),
            tenant_locks: store::Locks::default(),
            refused: Family::default(),
            write_failures: Counter::default(),
            out_of_sync: Gauge::default(),
            env,
            settings,
            receiver,
            members,
        };
        let help = "Pushgateway pushes that were refused as inconsistent or at a limit";
        registry.register("narthex_pushgateway_pushes_refused", help, gateway.refused.clone());
        let help = "Periodic writes of a tenant's Pushgateway groups that failed or had samples rejected";
        registry.register(
            "narthex_pushgateway_write_failures",
            help,
            gateway.write_failures.clone(),
        );
        let help =
            "1 if this member holds Pushgateway groups but cannot sync them, and so writes none of their samples";
        registry.register("narthex_pushgateway_out_of_sync", help, gateway.out_of_sync.clone());
        Ok(Arc::new(gateway))
    }

    /// Makes this node drop the series of `purge` from the groups that it receives, and from those that it holds before
    /// it next writes them. The receiver drops its examples of refused series too.
    pub fn note_purge(&self, purge: Purge) {
        self.receiver.senders.erase_examples(purge.tenant.as_str(), purge.at);
        self.store.note_purge(purge);
    }

    /// Returns once the series of all noted purges are gone from memory and disk, and are no longer being written.
    pub async fn apply_purges(&self) -> Result<(), String> {
        if self.store.is_purged() {
            return Ok(());
        }
        let _writing = self.writing.lock().await;
        self.store.apply_purges().await
    }

    fn unavailable(&self, text: String) -> WriteResponse {
        WriteResponse::unavailable(text, Duration::from_secs(1), &*self.env.rng)
    }
}

fn bad_request(fault: impl Into<Fault>) -> WriteResponse {
    WriteResponse::refused(StatusCode::BAD_REQUEST, fault)
}

/// Runs `work` to completion even if the caller stops waiting.
async fn detached<T: Send + 'static>(env: &Env, work: impl Future<Output = T> + Send + 'static) -> Result<T, String> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    env.spawn
        .task("pushgateway", Box::pin(async move { drop(sender.send(work.await)) }));
    receiver.await.map_err(|_| "the node is shutting down".to_owned())
}
