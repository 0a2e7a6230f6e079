//! Runs the repair: tells the [machine](super::machine) what happens, and carries out its actions.
//!
//! No samples move between members. The members concerned upload their heads early, so that any sample that is still
//! on one disk is in the bucket, where it needs no further copies. Reports and progress travel in the
//! [disk records](crate::member::records::disks), so they need no consensus.

use super::{
    concern::Handled,
    holes::Comparisons,
    machine::{Action, Event, Machine, Ring},
    notices::Notices,
    settled::Settled,
};
use crate::member::{
    Membership,
    buckets::bucket::Shared,
    records::disks::{MissedScope, Progress},
};
use crate::settings::RingSettings;
use cluster::{document::UnderReplication, member::MemberId};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use model::{env::within, tenant::Tenant, time::Timestamp};
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use receiver::replicate::MissedWrites;
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

const INTERVAL: Duration = Duration::from_millis(250);

/// How long a shutdown waits for the copies in flight, and how often it looks.
const SHUTDOWN_WAIT: Duration = Duration::from_millis(500);
const SHUTDOWN_PAUSE: Duration = Duration::from_millis(10);

/// The repair state of this process.
pub(crate) struct Repair {
    pub(super) progress: Mutex<Progress>,
    /// See [`Disk::uploaded_thin`](crate::member::records::disks::Disk::uploaded_thin).
    pub(super) uploaded_thin: Mutex<Option<UnderReplication>>,
    /// The monotonic time at which the last upload of the whole head began. It is set only once readers have listed the
    /// uploaded blocks.
    pub(crate) head_uploaded_at: Mutex<Option<Duration>>,
    /// The reports that the last upload covered.
    handled: Mutex<Handled>,
    pub(super) notices: Notices,
    pub(super) settled: Settled,
    /// Set if this member fills holes.
    pub(super) comparisons: OnceLock<Comparisons>,
    under_replicated: Gauge,
}

impl Repair {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let under_replicated = Gauge::default();
        let help = "1 while some samples may have fewer copies than the replication factor and are not in the bucket";
        registry.register("narthex_ring_under_replicated", help, under_replicated.clone());
        Self {
            progress: Mutex::default(),
            uploaded_thin: Mutex::default(),
            head_uploaded_at: Mutex::default(),
            handled: Mutex::default(),
            notices: Notices::default(),
            settled: Settled::default(),
            comparisons: OnceLock::new(),
            under_replicated,
        }
    }
}

/// Starts the background task that repairs.
pub(crate) fn start(membership: &Arc<Membership>, settings: &RingSettings, stop: CancellationToken) {
    let (node, sync_interval) = (Arc::clone(membership), settings.store_sync_interval);
    // Report missed copies after a restart: this member missed writes while it was down, and copies that it was still
    // sending to others may not have arrived.
    let (was_idle, stopped) = {
        let mut state = node.heartbeats.state.lock();
        state.is_dirty |= state.saved.was_idle || state.saved.stopped.is_some();
        (std::mem::take(&mut state.saved.was_idle), state.saved.stopped.take())
    };
    if node.gossip.own().is_some_and(|disk| disk.quorum > 1) {
        node.publish_report(stopped);
        node.repair.progress.lock().crashed_at = (!was_idle).then(|| node.env.clock.now());
    }
    let machine = Machine::new(node.gossip.disks.read().requests(), node.monotonic());
    let task = async move {
        let repair = node.run_repair(machine, sync_interval);
        let work = async { tokio::join!(repair, node.send_notices(), node.watch_placement()) };
        stop.run_until_cancelled(work).await;
    };
    membership.env.spawn.service("ring-repair", Box::pin(task));
}

/// Evidence that this member may have missed writes for which it gets no notice.
#[derive(Default, PartialEq)]
struct Signs {
    /// The reports of crashed processes and earlier releases, and lost disks.
    reports: Handled,
    is_cut_off: bool,
}

impl Membership {
    async fn run_repair(self: &Arc<Self>, mut machine: Machine, sync_interval: Duration) {
        let (mut running, mut signs) = (FuturesUnordered::new(), Signs::default());
        loop {
            let events = tokio::select! {
                biased;
                Some(event) = running.next() => vec![event],
                () = self.env.clock.sleep(INTERVAL) => self.observe(&mut signs),
            };
            for action in events
                .into_iter()
                .flat_map(|event| machine.handle(event, self.monotonic()))
            {
                running.push(match action {
                    Action::Upload(ring) => self.upload(ring, sync_interval).boxed(),
                    Action::Compare => self.compare().boxed(),
                });
            }
        }
    }

    /// Reports the copies that this node could not deliver, and returns the events for the state machine.
    fn observe(&self, signs: &mut Signs) -> Vec<Event> {
        let missed = self.replicator.take_missed_writes();
        let members = self.members_of(&missed);
        self.repair.notices.add(missed.owners);
        if !missed.tenants.is_empty() && self.copies_and_nodes().0 > 1 {
            self.report_missed(missed.tenants, members);
        }
        let is_whole = self.unrepaired(None).is_empty();
        self.repair.under_replicated.set((!is_whole).into());
        let is_done = is_whole && self.thin_reason().is_none();
        self.repair.progress.lock().requested.take_if(|_| is_done);

        let ((unreachable, is_cut_off), reports) = (self.unreachable_partners(), self.reports_for_all());
        let is_reported = reports.iter().any(|(disk, at)| signs.reports.get(disk) != Some(at));
        if is_reported || self.is_new_owner() {
            self.gate.expect_miscount(self.monotonic());
        }
        let has_missed = self.repair.notices.take_received() || is_reported || signs.is_cut_off != is_cut_off;
        *signs = Signs { reports, is_cut_off };
        let (thin, is_storing) = (
            self.document().and_then(|document| document.thin),
            self.is_storing() && self.ingester.is_ready(),
        );
        let disks = self.gossip.disks.read();
        let ring = Ring {
            reports: disks.to_upload(),
            requests: disks.requests(),
            thin,
            unreachable,
            is_storing,
        };
        Vec::from_iter(
            has_missed
                .then_some(Event::Missed)
                .into_iter()
                .chain([Event::Observed(ring)]),
        )
    }

    /// Returns whether this node has no samples yet, in a ring that has some.
    fn is_new_owner(&self) -> bool {
        self.ingester.newest().is_none()
            && (self.gossip.disks.read().records.values()).any(|disk| disk.oldest > Timestamp::MIN)
    }

    /// Returns the members whose groups hold the `missed` writes, if those are known.
    fn members_of(&self, missed: &MissedWrites) -> Option<BTreeSet<MemberId>> {
        let document = self.document()?;
        let addresses = missed.owners.union(&missed.stand_ins);
        addresses.map(|address| Some(document.find(address)?.id)).collect()
    }

    /// Reports that writes of `tenants` lack a copy on `members`. A router has no disk record, so it reports through a
    /// member.
    pub(super) fn report_missed(&self, tenants: BTreeSet<Tenant>, members: Option<BTreeSet<MemberId>>) {
        if self.is_out() {
            self.repair.notices.relay(tenants);
        } else {
            self.publish_report(self.open_scope().and_then(|scope| scope.with(&tenants, members)));
        }
    }

    fn publish_report(&self, scope: Option<MissedScope>) {
        let mut progress = self.repair.progress.lock();
        // Always increase the timestamp, even if the clock has not advanced, so that peers see a new report.
        progress.missed_at = Some(self.env.clock.now().max(progress.missed_at.map_or(0, |at| at + 1)));
        (progress.scope, progress.notifies_owners) = (scope, true);
    }

    /// Returns the missed writes that this member has reported and that some member has not repaired yet.
    fn open_scope(&self) -> Option<MissedScope> {
        let progress = self.repair.progress.lock().clone();
        let is_published = (self.gossip.own()).is_some_and(|own| own.repair.missed_at == progress.missed_at);
        match progress.missed_at.is_none() || (is_published && self.gossip.disks.read().unrepaired(None).is_empty()) {
            true => Some(MissedScope::default()),
            false => progress.scope,
        }
    }

    /// Saves which writes may lack a copy. Without that record, the next start has to assume that any write may.
    pub(crate) async fn record_shutdown(&self) {
        let record = async {
            let placement = self.replicator.placement();
            let epoch = placement.filter(|_| self.has_ring() && self.is_storing())?.epoch();
            while !self.replicator.is_idle() {
                self.env.clock.sleep(SHUTDOWN_PAUSE).await;
            }
            // A ring file has no epoch by which the next start could tell whether it has changed.
            let scope = self.open_scope().filter(|_| self.group.is_some());
            let missed = self.replicator.take_missed_writes();
            let mut scope = scope.and_then(|scope| scope.with(&missed.tenants, self.members_of(&missed)));
            if let Some(scope) = &mut scope {
                scope.stopped_at_epoch.get_or_insert(epoch);
            }
            {
                let mut state = self.heartbeats.state.lock();
                (state.saved.was_idle, state.saved.stopped, state.is_dirty) = (true, scope, true);
            }
            self.heartbeats.save().await.ok()
        };
        within(&*self.env.clock, SHUTDOWN_WAIT, record).await;
    }

    async fn upload(&self, ring: Ring, sync_interval: Duration) -> Event {
        let own = self.gossip.own().unwrap_or_default();
        let began = self.env.clock.now().max(own.version);
        let handled = self.repair.handled.lock().clone();
        let (reports, is_concerned) = self.new_reports(&handled);
        if (is_concerned || (ring.thin.is_some() && own.uploaded_thin != ring.thin))
            && let Err(reason) = self.upload_early(sync_interval).await
        {
            if !std::mem::replace(&mut self.repair.progress.lock().has_failed, true) {
                tracing::warn!(reason, "cannot restore the ring's redundancy yet; retrying");
            }
            return Event::UploadFailed;
        }
        *self.repair.handled.lock() = reports;
        *self.repair.uploaded_thin.lock() = ring.thin;
        let mut progress = self.repair.progress.lock();
        (progress.uploaded, progress.repaired_until, progress.has_failed) = (ring.reports, Some(began), false);
        Event::Uploaded
    }

    /// Uploads the head and waits until readers have listed the bucket.
    async fn upload_early(&self, sync_interval: Duration) -> Result<(), String> {
        if self.ingester.is_ready() && self.ingester.newest().is_none() {
            return Ok(());
        }
        match self.bucket.is_read_by(self.peer_addresses()).await {
            Shared::Yes => {}
            Shared::No(_) => return Err("no other member reads this node's bucket".to_owned()),
            Shared::Unknown(reason) => return Err(reason),
        }
        let began = self.monotonic();
        let blocks = self.ingester.cut_now().await.map_err(|error| error.to_string())?;
        tracing::info!(blocks = blocks.len(), "uploaded blocks early to restore redundancy");
        self.env.clock.sleep(sync_interval).await;
        *self.repair.head_uploaded_at.lock() = Some(began);
        Ok(())
    }
}
