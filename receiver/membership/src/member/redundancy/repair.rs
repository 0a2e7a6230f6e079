//! Restores redundancy after copies were missed or a disk was lost: the members concerned upload their heads early.
//!
//! No samples move between members. Any sample that is still on one disk is then in the bucket, where it needs no
//! further copies. Progress travels in the [disk records](crate::member::records::disks), so it needs no consensus.

use super::{
    concern::Handled,
    notices::Notices,
    settled::{PROPAGATION, Settled},
    undelivered::Record,
};
use crate::member::{
    Membership,
    buckets::bucket::Shared,
    records::disks::{MissedScope, Progress, is_under_replication_repaired},
};
use crate::settings::RingSettings;
use cluster::{
    document::{Document, UnderReplication},
    member::State,
};
use model::{env::within, time::TimeRange};
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

const INTERVAL: Duration = Duration::from_millis(500);

/// An automatic repair starts this long after a disk was lost, or after the last missed copy.
const DELAY: Duration = Duration::from_secs(60);

/// Minimum time between automatic repairs for missed copies, because each repair creates small blocks.
const PERIOD_MIN: Duration = Duration::from_secs(30 * 60);

/// Pause before retrying a failed repair upload.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// How long a shutdown waits for the copies in flight, and how often it looks.
const SHUTDOWN_WAIT: Duration = Duration::from_millis(500);
const SHUTDOWN_PAUSE: Duration = Duration::from_millis(10);

/// Time within which every live member is expected to publish its disk record again.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(1500);

/// The repair state of this process.
pub(crate) struct Repair {
    pub(crate) progress: Mutex<Progress>,
    /// The ring's record of under-replicated samples when this node's last repair upload began; see
    /// [`Disk::uploaded_thin`](crate::member::records::disks::Disk::uploaded_thin).
    pub(crate) uploaded_thin: Mutex<Option<UnderReplication>>,
    pub(super) notices: Notices,
    pub(super) settled: Settled,
    pub(super) undelivered: Mutex<Record>,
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
            notices: Notices::default(),
            settled: Settled::default(),
            undelivered: Mutex::default(),
            under_replicated,
        }
    }
}

/// Starts the background task that watches for missed copies and uploads the head when a repair is due.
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
        node.note_missed_copies(stopped);
        node.repair.progress.lock().crashed_at = (!was_idle).then(|| node.env.clock.now());
    }
    let task = async move {
        let work = async {
            tokio::join!(
                node.watch_copies(),
                node.send_notices(),
                node.report_undelivered(),
                node.watch_placement(),
                node.repair_when_due(sync_interval)
            )
        };
        stop.run_until_cancelled(work).await;
    };
    membership.env.spawn.service("ring-repair", Box::pin(task));
}

impl Membership {
    fn note_missed_copies(&self, scope: Option<MissedScope>) {
        let mut progress = self.repair.progress.lock();
        // Always increase the timestamp, even if the clock has not advanced, so that peers see a new report.
        progress.missed_at = Some(self.env.clock.now().max(progress.missed_at.map_or(0, |at| at + 1)));
        (progress.scope, progress.notifies_owners) = (scope, true);
    }

    /// Returns what this member has reported and not all members have repaired yet.
    fn open_scope(&self) -> Option<MissedScope> {
        let progress = self.repair.progress.lock().clone();
        let is_published = self
            .gossip
            .own()
            .is_some_and(|own| own.repair.missed_at == progress.missed_at);
        match progress.missed_at.is_none() || (is_published && self.gossip.disks.read().unrepaired().is_empty()) {
            true => Some(MissedScope::default()),
            false => progress.scope,
        }
    }

    /// Saves which writes may lack a copy. Without that record, the next start has to assume that any may.
    pub(crate) async fn record_shutdown(&self) {
        let record = async {
            let placement = self.replicator.placement();
            let epoch = placement.filter(|_| self.has_ring() && self.is_storing())?.epoch();
            while !self.replicator.is_idle() {
                self.env.clock.sleep(SHUTDOWN_PAUSE).await;
            }
            // A ring file has no epoch by which the next start could tell whether it has changed.
            let scope = self.open_scope().filter(|_| self.group.is_some());
            let mut scope = scope.and_then(|scope| scope.with(&self.replicator.take_missed_writes().tenants));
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

    async fn watch_copies(&self) {
        loop {
            let missed = self.replicator.take_missed_writes();
            if !missed.tenants.is_empty() && self.copies_and_nodes().0 > 1 {
                self.note_missed_copies(self.open_scope().and_then(|scope| scope.with(&missed.tenants)));
                self.repair.notices.add(missed.owners);
            }
            let is_under_replicated = !self.gossip.disks.read().unrepaired().is_empty();
            self.repair.under_replicated.set(is_under_replicated.into());
            self.env.clock.sleep(INTERVAL).await;
        }
    }

    async fn repair_when_due(&self, sync_interval: Duration) {
        let (mut damage_seen, mut lost_seen) = ((0, self.monotonic()), (Vec::new(), self.monotonic()));
        let (mut last_repair, mut seen_under_replication) = (None::<Duration>, (None, self.monotonic()));
        let mut handled = Handled::new();
        loop {
            self.env.clock.sleep(INTERVAL).await;
            let (known, is_requested) = {
                let disks = self.gossip.disks.read();
                (disks.to_upload(), disks.is_repair_requested())
            };
            let now = self.monotonic();
            if damage_seen.0 != known.damage {
                damage_seen = (known.damage, now);
            }
            if lost_seen.0 != known.lost {
                lost_seen = (known.lost.clone(), now);
            }
            let thin = self.document().and_then(|document| document.thin);
            if seen_under_replication.0 != thin {
                seen_under_replication = (thin, now);
            }
            if thin.is_some() && now < seen_under_replication.1 + PROPAGATION {
                continue;
            }
            let done = self.repair.progress.lock().uploaded.clone();
            let is_lost = known.lost.iter().any(|disk| !done.lost.contains(disk)) && now >= lost_seen.1 + DELAY;
            let is_quiet = now >= damage_seen.1 + DELAY && last_repair.is_none_or(|last| now >= last + PERIOD_MIN);
            if known.damage == done.damage || !self.is_storing() || !(is_requested || is_lost || is_quiet) {
                continue;
            }
            let (reports, is_concerned) = self.new_reports(&handled);
            let uploads =
                is_concerned || (thin.is_some() && self.gossip.own().and_then(|own| own.uploaded_thin) != thin);
            let result = if uploads {
                self.upload_early(sync_interval).await
            } else {
                Ok(())
            };
            let had_failed = std::mem::replace(&mut self.repair.progress.lock().has_failed, result.is_err());
            match result {
                Ok(()) => {
                    *self.repair.uploaded_thin.lock() = thin;
                    (self.repair.progress.lock().uploaded, handled) = (known, reports);
                    last_repair = uploads.then_some(now).or(last_repair);
                }
                Err(reason) => {
                    if !had_failed {
                        tracing::warn!(reason, "cannot restore the ring's redundancy yet; retrying");
                    }
                    self.env.clock.sleep(RETRY_PAUSE).await;
                }
            }
        }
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
        let blocks = self.ingester.cut_now().await.map_err(|error| error.to_string())?;
        tracing::info!(blocks = blocks.len(), "uploaded blocks early to restore redundancy");
        self.env.clock.sleep(sync_interval).await;
        Ok(())
    }

    /// Returns whether the under-replicated samples recorded in `document` are all in the bucket; see
    /// [`is_under_replication_repaired`].
    pub(crate) fn is_under_replication_repaired(&self, document: &Document) -> bool {
        is_under_replication_repaired(&self.gossip.disks.read().records, document)
    }

    /// Returns the known reasons why some samples may have fewer copies than the replication factor.
    pub(crate) fn under_replicated(&self) -> Vec<String> {
        let mut reasons = self.gossip.disks.read().unrepaired();
        reasons.extend(self.gap(TimeRange::ALL));
        reasons
    }

    /// Starts a repair now if one is needed, and returns the reasons why it is not yet safe to take another node down.
    /// Unlike [`Self::under_replicated`], it requires a fresh report from every member.
    pub(crate) async fn request_repair(&self) -> anyhow::Result<Vec<String>> {
        self.share_disks(usize::MAX).await?;
        let before = self.gossip.disks.read().versions();
        let earlier = self.under_replicated();
        // Each exchange makes the members renew their records once, and `before` may have the first renewal.
        self.share_disks(usize::MAX).await?;
        self.env.clock.sleep(HEARTBEAT_WAIT).await;
        self.share_disks(usize::MAX).await?;
        let after = self.gossip.disks.read().versions();
        let silent = after
            .iter()
            .filter(|(name, version)| before.get(*name) >= Some(version) || version.is_none());
        let mut reasons: Vec<_> = silent
            .map(|(name, _)| format!("member {name} does not report its disk"))
            .collect();
        let document = self.document();
        let changing = document.iter().flat_map(|document| document.present());
        let changing = changing.filter(|member| member.state != State::Active);
        reasons.extend(changing.map(|member| format!("member {} is {}", member.address, member.state)));
        let (copies, nodes) = self.copies_and_nodes();
        // The number of Raft voters is odd, so fewer than three means a single voter. Losing it would block all ring
        // changes.
        if nodes >= 3 && self.group.as_ref().is_some_and(|group| group.status().voters.len() < 3) {
            reasons.push("the ring has fewer than three voters".to_owned());
        }
        if nodes < copies || after.is_empty() {
            reasons.push(format!("the ring has {nodes} active members for {copies} copies"));
        }
        // Request a repair only if all members are present. Otherwise each new write would miss a replica and need
        // another repair.
        if reasons.is_empty() {
            let damage = self.gossip.disks.read().damage();
            self.repair.progress.lock().requested = Some(damage);
        }
        reasons.extend(self.under_replicated());
        // Report success only if the repair had already finished before the wait above. Members persist the repair's
        // result with their next heartbeat, and a power loss before then would lose that result.
        Ok(if reasons.is_empty() { earlier } else { reasons })
    }
}
