//! The ring membership of this process.
//!
//! In a consensus ring the members agree on a document ([`cluster::group`]); a receiver without `--cluster.join` and
//! without ring state bootstraps a ring of one. With `--ring.file`, a static file in Thanos's schema lists the members.
//! Either way the replicator follows every change and keeps using the last placement that it knows.
//!
//! An all-in-one process that names no peer is standalone. It opens no consensus database, which would take more memory
//! than the rest of an idle process.

mod standing;
mod sources;
mod records;
mod peers;
mod buckets;
mod tenants;
mod groups;
mod redundancy;
mod gate;
mod readiness;
mod factor;
mod lifecycle;
pub mod http;

pub use buckets::writers::count_writers;

pub(crate) use groups::readers::Promises;
pub use peers::{identity::follower_verifier, releases::check_releases};
pub(crate) use records::gossip::{Fetched, fetch_history};
pub use sources::file::{STATELESS_ADDRESS, require_full_hashrings, tenant_labels};
pub(crate) use tenants::shards::{Shards, has_shards};

use crate::settings::RingSettings;
use anyhow::{Context, bail};
use buckets::{bucket::OwnBucket, sharing};
use cluster::{
    document::Document,
    group::{Group, GroupEnv, GroupSettings},
    limits::Limits,
    member::{Member, MemberId, State, check_address},
    peers::{CONSENSUS, client},
};
use config::{Role, reload::SettingsFiles};
use gate::{CountingSink, Gate};
use ingest::Ingester;
use model::{
    env::Env,
    push::Push,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use peers::{
    admission,
    heartbeat::{Admission, Heartbeats},
    identity::MemberVerifier,
};
use prometheus_client::registry::Registry;
use proto::grpc::{Routes, push_server::PushService, security::Security};
use proto::peer::{Client, Handlers};
use receiver::{
    replicate::transport::{GrpcConnect, GrpcPeers},
    replicate::{Relay, Replicator},
    ring::{NodeIndex, Placement, placement::Ring},
};
use records::gossip::{Gossip, Report};
use redundancy::{custody, holes, repair};
use sources::{current::Current, file};
use standing::Standing;
use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tenants::{shards::Confinement, usage::Usage};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio_util::sync::CancellationToken;

/// The Raft database's directory, within the data directory.
const RING_DIR: &str = "ring";

/// The member id of a standalone process.
const STANDALONE_ID: MemberId = MemberId::FIRST;

/// Number of peers contacted in one periodic round of polling or gossip.
const PEERS_PER_ROUND: usize = 4;

/// Warning reported by a node that has not joined a ring yet.
pub(crate) const NO_RING: &str = "this process has not joined a ring yet; see its log";

/// Warning reported by a non-member process that follows a ring but cannot reach any member.
pub(crate) const STALE_RING: &str = "no member of the ring responds, so the list of members may be out of date";

/// Warning reported by a node that is not [admitted](admission) yet.
const UNCHECKED: &str = "this process is checking with its ring that its data directory is not a copy";

/// This process's view of its ring and its role in it.
pub struct Membership {
    /// The sink that replicates writes to the ring.
    pub replicator: Arc<Replicator>,
    /// The sink for the writes of senders, which passes them to the replicator or to other members.
    pub relay: Arc<Relay>,
    /// The Raft group. `None` with a ring file or when standalone.
    pub group: Option<Group>,
    /// This node's advertised gRPC address.
    pub address: String,
    /// Whether the ring is defined by a ring file.
    pub from_file: bool,
    /// Metrics of the listener that receives Cap'n Proto replication from Thanos receivers.
    pub capnproto_metrics: receiver::api::capnproto::Metrics,
    /// Sends requests to other members, and checks that each response comes from the member at that address.
    pub client: Client,
    /// The requests that this node serves for others.
    pub handlers: Arc<Handlers>,
    ingester: Arc<Ingester>,
    /// This node's bucket, used to check whether other members read the same one.
    pub(crate) bucket: Arc<OwnBucket>,
    /// Tracks the newest known ring document. `None` without a Raft group.
    current: Option<Arc<Current>>,
    gossip: Arc<Gossip>,
    heartbeats: Heartbeats,
    /// The Pushgateway, once its groups are loaded.
    pub(crate) pushgateway: std::sync::OnceLock<std::sync::Weak<receiver::pushgateway::Pushgateway>>,
    standing: Standing,
    verifier: Arc<MemberVerifier>,
    readiness: readiness::Readiness,
    sharing: sharing::Sharing,
    /// A client that accepts a response from whichever process has the address.
    unverified: Client,
    security: Security,
    repair: repair::Repair,
    file: file::RingFile,
    /// Notified whenever the ring changes.
    changed: watch::Sender<()>,
    /// The gate that admits or rejects writes to the local ingester.
    gate: Arc<Gate>,
    usage: Arc<Usage>,
    replica_labels: Vec<String>,
    /// The value of `--cluster.replication-factor`.
    given_factor: Option<u32>,
    env: Env,
}

impl Membership {
    /// Opens the ring defined by the settings and the data directory. `listening` is the gRPC listen address.
    pub async fn open(
        role: Role,
        settings: &RingSettings,
        listening: SocketAddr,
        ingester: Arc<Ingester>,
        security: &Security,
        files: &SettingsFiles,
        registry: &mut Registry,
    ) -> anyhow::Result<Arc<Self>> {
        let (replica_labels, env) = (settings.replica_labels.clone(), &files.env);
        let address = advertised(settings, listening)?;
        let has_group = settings.ring_file.is_none() && !is_standalone(role, settings, env);
        let confinement = has_group.then(|| Confinement::new(env.clock.clone()));
        let gate = Arc::new(Gate::new(ingester.clone(), confinement));
        let verifier = MemberVerifier::new(registry);
        let connect = GrpcConnect::new(env.clone(), security.clone(), registry);
        let connect = Arc::new(connect.with_verifier(verifier.clone()));
        let series_max = receiver::replicate::series_max(env.memory());
        let replicator = Replicator::new(env.clone(), gate.clone(), connect, series_max, registry);
        let peers = Arc::new(GrpcPeers::new(security.clone()));
        let group = match has_group {
            true => Some(open_group(settings, peers.clone(), env, registry).await?),
            false => None,
        };
        let handlers = Arc::<Handlers>::default();
        let dir = &settings.data_dir;
        let current = group
            .clone()
            .map(|group| Current::open(group, &dir.join(RING_DIR), env));
        let unverified = client(peers.clone(), env.clock.clone());
        let file_address = settings.ring_file.as_ref().map(|_| address.clone());
        let gossip = Gossip::open(dir, file_address, unverified.clone(), env)?;
        // A data directory that was never in a ring with other nodes cannot duplicate another running member's, so it
        // is admitted without a check.
        let had_peers = match &group {
            Some(group) => group.document().present().any(|member| member.id != group.id()),
            None => settings.ring_file.is_some() && gossip.own().is_some(),
        };
        gate.held.store(had_peers, Ordering::Release);
        if had_peers {
            gate.expect_miscount(env.clock.monotonic());
        }
        let admission = if had_peers {
            Admission::Pending
        } else {
            Admission::Admitted
        };
        if let Some(group) = group.as_ref().filter(|_| !had_peers) {
            group.unmute();
        }
        let is_new = match &group {
            Some(group) => group.document().epoch == 0,
            None => env.fs.size(&dir.join(file::CHANGE_TIME_FILE)).is_err(),
        };
        let members = Arc::new(peers.verified_by(verifier.clone()));
        let client = client(members, env.clock.clone());
        let membership = Arc::new(Self {
            relay: Arc::new(Relay::new(replicator.clone())),
            replicator,
            bucket: OwnBucket::new(group.as_ref(), &ingester, client.clone(), settings, env).into(),
            current: current.transpose()?.map(Arc::new),
            gossip: Arc::new(gossip),
            heartbeats: Heartbeats::open(dir, admission, env, registry),
            pushgateway: std::sync::OnceLock::new(),
            standing: Standing::new(is_new, had_peers, registry),
            verifier,
            readiness: readiness::Readiness::new(had_peers, registry),
            capnproto_metrics: receiver::api::capnproto::Metrics::new(registry),
            sharing: sharing::Sharing::new(registry),
            unverified,
            client,
            handlers,
            security: security.clone(),
            repair: repair::Repair::new(registry),
            file: file::RingFile::new(settings, registry),
            group,
            address,
            from_file: settings.ring_file.is_some(),
            ingester,
            changed: watch::Sender::new(()),
            gate,
            usage: Arc::default(),
            replica_labels,
            given_factor: settings.cluster_replication_factor,
            env: env.clone(),
        });
        if let Some(promise) = &membership.heartbeats.state.lock().saved.group_promise {
            membership.gate.groups.resume(promise);
        }
        membership.verifier.attach(&membership);
        membership.serve_ring();
        match &settings.ring_file {
            Some(path) => file::follow(&membership, path, settings, files)?,
            None => membership.begin(settings).await,
        }
        Ok(membership)
    }

    /// Applies the initial placement if this node has no peers. Otherwise [`lifecycle`] first asks the peers whether
    /// this node is still a member.
    async fn begin(&self, settings: &RingSettings) {
        let Some(group) = &self.group else {
            let standalone = ring_of_one(&self.address, settings);
            return self.apply_placement(Arc::new(standalone), Some(STANDALONE_ID)).await;
        };
        if let Some(warning) = factor::unused(settings.cluster_replication_factor, &group.document()) {
            tracing::warn!("{warning}");
        }
        if let Some(document) = self.document()
            && document.present().all(|member| member.id == group.id())
        {
            self.apply_placement(document, self.id()).await;
        }
    }

    /// Returns this node's gRPC services for replication, ring requests and deletions.
    pub fn services(&self) -> Routes {
        let (ring, standalone) = (self.group.clone(), self.no_group_reason());
        let push = PushService::new(self.replica_sink(), self.replicator.process()).with_memory(self.env.memory());
        let push = push.for_rings(move |founder| match (&ring, founder) {
            (Some(ring), founder) => ring.check_same_ring(founder),
            (None, Some(_)) => Err(standalone.to_owned()),
            (None, None) => Ok(()),
        });
        let push = push.with_relay(self.counting_sink(Some(self.relay.clone())));
        let routes = Routes::default().add_service(push).into_axum_router();
        routes.merge(self.handlers.clone().routes()).into()
    }

    fn serve_ring(self: &Arc<Self>) {
        let handlers = &self.handlers;
        handlers.serve_bytes(CONSENSUS, self, async |node, request| {
            let group = node.group.as_ref().ok_or(node.no_group_reason())?;
            group.respond(&request).await.map_err(|error| error.to_string())
        });
        self.serve_notices();
        if self.has_ring() {
            self.bucket.serve(handlers);
            self.serve_reach();
            self.serve_losses();
            handlers.serve(self, async |node, caller| {
                node.respond_to_heartbeat(&caller).map_err(|error| error.to_string())
            });
            handlers.serve(self, async |node, report: Report| {
                let (is_durable, response) = (report.is_durable, node.gossip.respond(report, node.founder()));
                if is_durable {
                    node.gossip.save().await.map_err(|error| format!("{error:#}"))?;
                }
                Ok(response)
            });
            handlers.serve_bytes(holes::METHOD, self, holes::respond);
            handlers.serve_bytes(holes::NEWEST_HELD, self, holes::newest_held);
        }
    }

    /// Starts the background tasks that follow the ring and drive this node's lifecycle, until `stop` is cancelled.
    pub fn follow(self: &Arc<Self>, settings: &RingSettings, stop: CancellationToken) {
        if self.has_ring() {
            self.share_rates(stop.clone());
            self.replicate_limits(stop.clone());
            admission::start(self, settings, stop.clone());
            sharing::start(self, settings, stop.clone());
            repair::start(self, settings, stop.clone());
            custody::start(self, settings, stop.clone());
            self.report_losses(stop.clone());
            readiness::start(self, stop.clone());
            lifecycle::start(self, settings, stop);
        }
    }

    /// Whether this node currently stores samples, as a member or standalone.
    pub fn is_storing(&self) -> bool {
        self.is_placed() && self.gate.is_open()
    }

    /// Returns the address under which a consensus ring lists this node. While the node is changing address, this
    /// differs from its advertised address, which may still be listed for another member.
    pub fn listed_address(&self) -> String {
        let document = self.document();
        let mut members = document.iter().flat_map(|document| document.present());
        let own = members.find(|member| Some(member.id) == self.id());
        own.map_or(&self.address, |member| &member.address).clone()
    }

    pub(crate) fn had_peers(&self) -> bool {
        self.standing.had_peers
    }

    pub(crate) fn has_ring(&self) -> bool {
        self.from_file || self.group.is_some()
    }

    /// The newest known document of a consensus ring.
    pub(crate) fn document(&self) -> Option<Arc<Document>> {
        self.current.as_ref().map(|current| current.document())
    }

    fn founder(&self) -> Option<MemberId> {
        self.group.as_ref()?.document().founder
    }

    /// Returns the IDs by which a bucket can name this installation: those of the ring and of this data directory. A
    /// standalone node has none.
    pub fn installation_ids(&self) -> BTreeSet<u64> {
        let disk = self.has_ring().then(|| self.gossip.id());
        self.founder().map(MemberId::get).into_iter().chain(disk).collect()
    }

    /// Returns the IDs of the data directories of all members that this node knows.
    pub fn disk_ids(&self) -> BTreeSet<u64> {
        self.gossip.disks.read().records.keys().copied().collect()
    }

    /// Returns a warning if the ring may have lost acknowledged samples in `range`.
    pub(crate) fn gap(&self, range: TimeRange) -> Option<String> {
        self.has_ring().then(|| self.gossip.disks.read().gap(range))?
    }

    /// Returns whether a series placement is available.
    pub fn is_placed(&self) -> bool {
        self.replicator.placement().is_some()
    }

    /// Returns the reason why this process cannot serve on behalf of its ring, if any.
    pub fn unavailable_reason(&self) -> Option<&'static str> {
        let is_starting = !self.is_placed() || (self.from_file && !self.gossip.has_exchanged());
        let current = self.current.as_ref();
        let is_stale = current.is_some_and(|current| !current.is_confirmed() && current.is_removed());
        self.standing
            .exclusion_reason()
            .or(is_starting.then_some(NO_RING))
            .or(is_stale.then_some(STALE_RING))
            .or((self.gate.held.load(Ordering::Acquire) && self.ingester.is_ready()).then_some(UNCHECKED))
    }

    /// Like [`Self::unavailable_reason`], for an operation that must reach every member. First asks the members for the
    /// current ring, because others may have joined while this member was stalled.
    pub async fn confirm_ring(&self) -> Result<(), &'static str> {
        if let Some(current) = &self.current {
            current.poll(&[], usize::MAX).await;
            self.wait_for_placement(current.document().epoch, Duration::from_secs(1))
                .await;
        }
        self.unavailable_reason().map_or(Ok(()), Err)
    }

    /// Rejects all writes and reports not ready until the process restarts.
    fn shut_out(&self, reason: &'static str) {
        self.gate.shut.store(true, Ordering::Release);
        self.standing.exclude(reason);
        self.notify_change();
    }

    /// Returns the error message for operations that need a Raft group, on a node that has none.
    pub fn no_group_reason(&self) -> &'static str {
        match self.from_file {
            true => "the ring is defined by a file: edit that file (--ring.file)",
            false => {
                "this process is standalone: restart it as `narthex receive` on the same data directory to \
                 bootstrap a ring"
            }
        }
    }

    /// Returns a tenant's limits from the ring document. Empty with a ring file.
    pub fn limits(&self, tenant: &Tenant) -> Limits {
        self.document()
            .map(|document| document.limits_of(tenant))
            .unwrap_or_default()
    }

    /// Returns the sink for writes replicated by other nodes. It stores them locally and never forwards them.
    pub fn replica_sink(&self) -> Arc<dyn Push> {
        self.counting_sink(None)
    }

    fn counting_sink(&self, relay: Option<Arc<Relay>>) -> Arc<dyn Push> {
        Arc::new(CountingSink {
            relay,
            gate: self.gate.clone(),
            usage: self.usage.clone(),
            clock: self.env.clock.clone(),
        })
    }

    /// Estimates the tenant's samples per second accepted by other nodes, from what they replicate to this one.
    pub fn taken_elsewhere(&self, tenant: &Tenant) -> f64 {
        let (copies, nodes) = self.copies_and_nodes();
        self.usage.replicated.per_second(tenant, self.monotonic()) * (nodes as f64 / copies.min(nodes).max(1) as f64)
    }

    /// Returns the time before which samples may have fewer replicas than the ring file specifies.
    pub fn file_under_replicated_until(&self) -> Timestamp {
        let changed = self.file.under_replicated_until();
        let disks = self.gossip.disks.read();
        let brought = disks.records.values().filter(|disk| !disk.drained && !disk.repaired);
        let times = disks
            .missing()
            .map(|(_, span)| span.max)
            .chain(brought.filter_map(|disk| disk.sole_until));
        times.fold(changed, Timestamp::max)
    }

    /// Returns the replication factor and the number of nodes that own series.
    pub fn copies_and_nodes(&self) -> (usize, usize) {
        let placement = self.replicator.placement();
        placement.map_or((1, 1), |placement| {
            (placement.replication_factor(), placement.nodes().len())
        })
    }

    /// Returns whether this node may still count series that have ended, or mistake established series for new ones.
    pub(crate) fn may_miscount(&self) -> bool {
        self.gate.may_miscount(self.monotonic())
    }

    /// Returns the monotonic time.
    pub fn monotonic(&self) -> Duration {
        self.env.clock.monotonic()
    }

    /// Returns the number of nodes that are unreachable from this one.
    pub fn unreachable_count(&self) -> usize {
        self.replicator.unreachable_count()
    }

    /// Subscribes to ring changes. Subscribers are notified once the new placement has taken effect, or shortly before
    /// it does.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Notifies the subscribers of [`Self::changes`].
    fn notify_change(&self) {
        self.changed.send_replace(());
    }

    /// Returns this node's member id, if it has a Raft group.
    pub fn id(&self) -> Option<MemberId> {
        self.group.as_ref().map(Group::id)
    }

    pub(crate) fn may_be_outdated(&self, document: &Document) -> bool {
        may_be_outdated(document, self.id().filter(|_| !self.is_out()))
    }

    /// Builds the placement for `document` and installs it. Until a document is known to be current, this node has
    /// no placement, and so is [unavailable](Self::unavailable_reason).
    async fn apply_placement(&self, document: Arc<Document>, id: Option<MemberId>) {
        if self.may_be_outdated(&document) {
            return;
        }
        if self.has_ring() {
            let members = document.present().map(|member| member.id.to_string()).collect();
            self.gossip.disks.write().set_members(members, self.env.clock.now());
        }
        // Build on the blocking pool: the largest rings take up to a second.
        let (grouping_step, replica_labels) = self.grouping();
        let grouped_by = replica_labels.join(",");
        let (before, groups) = (self.replicator.placement(), self.replica_groups(&document));
        let replica_groups_step = groups.as_ref().map(|(_, step)| *step);
        let build = move || {
            let before = match before.as_deref() {
                Some(Placement::Document(ring)) => Some(ring),
                Some(Placement::File(_)) | None => None,
            };
            let ring = Ring::after(before, document).with_grouping(grouping_step, &replica_labels);
            match groups {
                Some((table, step)) => ring.with_groups(&table, step),
                None => ring,
            }
        };
        let built = self.env.spawn.run_blocking("ring", build).await;
        let Some(ring) = built else { return };
        let own = ring.nodes().iter().position(|node| node.id == id);
        tracing::info!(
            epoch = ring.document().epoch,
            nodes = ring.nodes().len(),
            grouping_step,
            replica_groups_step,
            replica_labels = grouped_by,
            "applied a new ring"
        );
        let placement = Arc::new(Placement::Document(ring));
        self.replicator.follow(placement, own.map(|own| own as NodeIndex));
        self.notify_change();
    }

    /// Waits until the placement of ring epoch `epoch` or a later one is in effect, for at most `timeout`.
    async fn wait_for_placement(&self, epoch: u64, timeout: Duration) {
        let mut changes = self.changes();
        let is_reached = |(): &()| self.replicator.placement().map_or(0, |placement| placement.epoch()) >= epoch;
        tokio::select! { _ = changes.wait_for(is_reached) => {}, () = self.env.clock.sleep(timeout) => {} }
    }

    /// Tells some peers the current state of this data directory, then stops Raft. Relayed writes are refused from
    /// now on; other writes and reads are not affected.
    pub async fn shutdown(&self) {
        self.relay.stop();
        self.record_shutdown().await;
        self.report_lineage().await;
        if let Some(group) = &self.group {
            group.shutdown().await;
        }
    }
}

/// Returns whether `document` may be outdated. A new member replays the ring's history, so a document that does not
/// list the member yet may be of any age.
fn may_be_outdated(document: &Document, member: Option<MemberId>) -> bool {
    document.epoch == 0 || member.is_some_and(|id| document.member(id).is_none())
}

/// Replaces a file atomically, in a blocking task called `name`, and returns the `guard` of the file's lock. The task
/// holds the guard, because it continues if the caller is cancelled.
async fn replace_file<T: Send + 'static>(
    name: &'static str,
    (path, guard): (&Path, OwnedMutexGuard<T>),
    bytes: Vec<u8>,
    env: &Env,
) -> io::Result<OwnedMutexGuard<T>> {
    let (fs, path) = (env.fs.clone(), path.to_owned());
    let write = move || storage::file::replace(&*fs, &path, &bytes).map(|()| guard);
    let result = env.spawn.run_blocking(name, write).await;
    result.ok_or(io::ErrorKind::Interrupted)?
}

/// Up to `limit` of `peers`, chosen at random.
fn sample<T>(mut peers: Vec<T>, limit: usize, env: &Env) -> Vec<T> {
    peers.sort_by_cached_key(|_| env.rng.next_u64());
    peers.truncate(limit);
    peers
}

/// Returns whether this process is standalone: it runs all roles or is a ruler, has no cluster settings and has no ring state on
/// disk.
pub fn is_standalone(role: Role, settings: &RingSettings, env: &Env) -> bool {
    let has_cluster_flags = !settings.cluster_join.is_empty() || settings.replication_factor() != 1;
    matches!(role, Role::All | Role::Rule)
        && !has_cluster_flags
        && !env
            .fs
            .list(&settings.data_dir.join(RING_DIR))
            .is_ok_and(|held| !held.is_empty())
}

/// Returns the ring document of a standalone process.
fn ring_of_one(address: &str, settings: &RingSettings) -> Document {
    let member = Member {
        id: STANDALONE_ID,
        address: address.to_owned(),
        zone: settings.cluster_zone.clone(),
        weight: settings.cluster_weight,
        state: State::Active,
        since_epoch: 1,
    };
    Document {
        epoch: 1,
        replication_factor: 1,
        members: vec![member],
        ..Document::default()
    }
}

async fn open_group(
    settings: &RingSettings,
    peers: Arc<GrpcPeers>,
    env: &Env,
    registry: &mut Registry,
) -> anyhow::Result<Group> {
    let dir = settings.data_dir.join(RING_DIR);
    env.fs
        .create_dir(&dir)
        .with_context(|| format!("create directory {}", dir.display()))?;
    let group_env = GroupEnv {
        spawn: env.spawn.clone(),
        clock: env.clock.clone(),
        rng: env.rng.clone(),
        peers,
    };
    let shown = dir.display().to_string();
    let group = Group::open_muted(GroupSettings::new(dir), group_env, registry).await;
    group.with_context(|| format!("open the ring's database in {shown}"))
}

/// Validates the ring settings without opening a ring.
pub fn check(settings: &RingSettings, listening: SocketAddr, env: &Env) -> anyhow::Result<()> {
    advertised(settings, listening)?;
    file::check(settings, env).context("ring file")
}

/// Returns the advertised gRPC address: `--cluster.advertise` if set, otherwise the listen address.
fn advertised(settings: &RingSettings, listening: SocketAddr) -> anyhow::Result<String> {
    if let Some(address) = &settings.cluster_advertise {
        // The value is not quoted, because a URL given by mistake may have a password.
        if check_address(address).is_err() {
            bail!("--cluster.advertise is not of the form HOST:PORT, such as node1:10901");
        }
        return Ok(address.clone());
    }
    if !listening.ip().is_unspecified() {
        return Ok(listening.to_string());
    }
    if settings.ring_file.is_some() || !settings.cluster_join.is_empty() {
        bail!("gRPC listens on {listening}, which other nodes cannot connect to: set --cluster.advertise HOST:PORT");
    }
    Ok(format!("127.0.0.1:{}", listening.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_does_not_trust_a_document_from_before_its_join() {
        let earlier = Document {
            epoch: 3,
            ..Document::default()
        };
        assert!(may_be_outdated(&earlier, Some(MemberId::FIRST)));
        assert!(!may_be_outdated(&earlier, None), "a removed member follows the ring");
        assert!(may_be_outdated(&Document::default(), None));
    }
}
