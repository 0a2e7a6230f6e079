//! Decides whether this process may act as the member whose data directory it has.
//!
//! | Finding | At the directory's last address | At a new address |
//! |---|---|---|
//! | Another process runs as this member | Refused | Refused |
//! | Peers have seen a later state of the disk | Admitted as a new disk; the old one counts as lost | Refused |
//! | Neither | Admitted | Admitted: the member has moved |
//!
//! A refused process that holds samples which the other one lacks reports them as a missing disk, and uploads them.

use super::{
    discovery::{Findings, Reach},
    heartbeat::Admission,
    lineage::Lineage,
};
use crate::member::{Membership, sample};
use crate::settings::RingSettings;
use cluster::member::is_same_address;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64;

const INTERVAL: Duration = Duration::from_secs(1);

/// Number of heartbeat rounds between saves of the peers' WAL positions. They are not saved every round, since saving
/// takes an fsync.
const ROUNDS_PER_PROGRESS: u32 = 2;

/// How often to check whether the WAL replay has finished.
const REPLAY_PAUSE: Duration = Duration::from_millis(10);

/// Maximum time that startup waits for the id of this process run to be saved to disk.
const SAVE_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum time that startup or shutdown waits for peers to receive the state of this data directory.
const REPORT_TIME_MAX: Duration = Duration::from_millis(500);

/// Readiness error messages for a process that is refused admission, one for each reason.
const DUPLICATE: &str = "another process runs as this ring member, on a copy or the original of this data directory; \
     see the log";
const OUTDATED: &str = "this data directory is an outdated copy of a ring member's; see the log";

/// Starts the background task that repeatedly checks whether this process may act as its member, and saves the
/// directory's history.
pub(crate) fn start(membership: &Arc<Membership>, settings: &RingSettings, stop: CancellationToken) {
    let mut check = Check {
        node: Arc::clone(membership),
        seeds: settings.cluster_join.clone(),
        has_bucket: settings.has_bucket,
        home: membership.last_address(),
        listed_at: None,
        seen: Vec::new(),
    };
    let node = Arc::clone(membership);
    // Save in a separate loop, so that heartbeats continue while the disk hangs.
    let save = async move {
        let mut has_failed = false;
        for round in (0..ROUNDS_PER_PROGRESS).cycle() {
            node.env.clock.sleep(INTERVAL).await;
            if round == 0 {
                node.heartbeats.include_progress();
            }
            let saved = node.heartbeats.save().await;
            if let (Err(error), false) = (&saved, has_failed) {
                tracing::warn!(%error, "cannot save the history of this data directory; retrying");
            }
            has_failed = saved.is_err();
        }
    };
    let task = async move {
        tokio::select! { () = Box::pin(check.run()) => {}, () = save => {}, () = stop.cancelled() => {} }
    };
    membership.env.spawn.service("ring-admission", Box::pin(task));
}

struct Check {
    node: Arc<Membership>,
    seeds: Vec<String>,
    has_bucket: bool,
    /// The address at which this data directory was last admitted.
    home: String,
    /// The last epoch at which peers confirmed that the ring lists this process.
    listed_at: Option<u64>,
    /// Histories of this data directory that peers reported and that are not yet compared with the local WAL.
    seen: Vec<Lineage>,
}

impl Check {
    async fn run(&mut self) {
        let (node, mut reach) = (Arc::clone(&self.node), Reach::All);
        let mut changes = node.changes();
        loop {
            changes.mark_unchanged();
            let mut findings = node.discover(reach, &self.seeds, &self.home).await;
            self.seen
                .retain(|seen| !findings.seen.iter().any(|later| later.covers(seen)));
            self.seen.append(&mut findings.seen);
            let is_replaced = !findings.is_here && self.listed_at.is_some_and(|epoch| findings.epoch > epoch);
            if findings.twin.is_some() || is_replaced {
                return self.refuse(DUPLICATE, &findings).await;
            }
            let is_renamed = findings.is_here && findings.listed.as_ref() == Some(&self.home);
            let has_moved = !is_renamed && !is_same_address(&self.home, &node.address);
            if !has_moved {
                node.unmute();
            }
            let is_lost =
                !findings.has_peers || (findings.listed.is_some() && !findings.is_here) || node.lacks_leader();
            reach = if is_lost { Reach::Search } else { Reach::Some };
            if node.admission() == Admission::Admitted {
                node.standing.cleared.send_replace(Some(findings.listed.clone()));
            }
            let Some(own) = self.lineage_within(INTERVAL).await else {
                continue;
            };
            if self.seen.iter().any(|seen| !own.covers(seen)) {
                if has_moved {
                    return self.refuse(OUTDATED, &findings).await;
                }
                self.continue_as_new_disk().await;
            }
            self.seen.clear();
            if findings.is_here && findings.has_peers {
                self.listed_at = self.listed_at.max(Some(findings.epoch));
            }
            let is_first = self.admit();
            node.standing.cleared.send_replace(Some(findings.listed));
            if is_first {
                // Save this run and report it to peers before storing anything, so that they can recognise any earlier
                // copy of the directory as outdated.
                tokio::select! { _ = node.heartbeats.save() => {}, () = node.env.clock.sleep(SAVE_TIME_MAX) => {} }
                node.report_lineage().await;
                node.gate.held.store(false, Ordering::Release);
                node.notify_change();
                reach = Reach::All;
                continue;
            }
            tokio::select! { () = node.env.clock.sleep(INTERVAL) => {}, _ = changes.changed() => {} }
        }
    }

    /// Waits up to `limit` for the WAL replay, then returns the history of this data directory. Returns `None` on
    /// timeout.
    async fn lineage_within(&self, limit: Duration) -> Option<Lineage> {
        let (node, begun) = (&self.node, self.node.monotonic());
        loop {
            if let Some((replayed, durable)) = node.ingester.wal_sequences() {
                let state = node.heartbeats.state.lock();
                let end = state.run.map_or(replayed, |_| replayed.max(durable));
                return Some(state.saved.own.until(end));
            }
            if node.monotonic().saturating_sub(begun) >= limit {
                return None;
            }
            node.env.clock.sleep(REPLAY_PAUSE).await;
        }
    }

    /// Admits this process and records a new run in the data directory's history. Returns false if it was already
    /// admitted or the WAL is not replayed yet.
    fn admit(&mut self) -> bool {
        let node = &self.node;
        {
            let mut state = node.heartbeats.state.lock();
            let Some((replayed, _)) = node.ingester.wal_sequences().filter(|_| state.run.is_none()) else {
                return false;
            };
            let id = node.env.rng.next_u64();
            state.saved.own.begin_run(id, replayed);
            (state.run, state.is_dirty) = (Some(id), true);
            state.saved.address = Some(node.address.clone());
        }
        self.home.clone_from(&node.address);
        node.heartbeats.admission.send_replace(Admission::Admitted);
        node.unmute();
        true
    }

    async fn continue_as_new_disk(&self) {
        tracing::warn!(
            "this data directory lacks writes that the ring has seen on it: it was restored from a backup, its \
             write-ahead log was damaged, or a copy of it ran in its place. It continues as a new disk, and the \
             previous one counts as lost (see `narthex tools ring show`)"
        );
        self.node.gossip.renew_id().await;
    }

    /// Takes this process out of the ring until it is restarted.
    async fn refuse(&self, reason: &'static str, findings: &Findings) {
        let node = &self.node;
        let was_admitted = node.heartbeats.state.lock().run.is_some();
        node.gate.held.store(true, Ordering::Release);
        // Stop uploads: a copied directory may hold samples that the ring has deleted since.
        node.ingester.set_uploads_paused(true);
        node.heartbeats.admission.send_replace(Admission::Refused);
        node.shut_out(reason);
        node.standing.set_duplicate();
        let address = findings.listed.as_deref().unwrap_or(&self.home);
        match reason {
            OUTDATED => tracing::error!(
                "this data directory is an outdated copy: the member at {address} has run or stored samples since it \
                 was made. This process stores and serves no samples. Start the member on its own directory. If that \
                 is lost, delete ring-disks.json here and restart: the ring then treats the member's disk as replaced"
            ),
            _ => tracing::error!(
                "another process at {address} runs as this ring member, on a copy or the original of this data \
                 directory. This process stores and serves no samples: stop it, and start new nodes on empty directories"
            ),
        }
        node.gossip.detach(node.gossip.id()).await;
        if let Some(group) = &node.group {
            group.shutdown().await;
        }
        let Some(own) = self.lineage_within(Duration::MAX).await else {
            return;
        };
        let later = self.seen.iter().find(|seen| !own.covers(seen));
        let twin = findings.twin.as_ref();
        let other = twin.and_then(|twin| twin.lineage.as_ref()).or(later);
        // If the other process runs as this member on a different disk, the ring already counts this disk as missing.
        let is_missed =
            later.is_none() && twin.is_some_and(|twin| twin.disk != node.gossip.id() && node.gossip.own().is_some());
        if is_missed || other.map_or(was_admitted, |other| !other.covers(&own)) {
            tracing::warn!(
                "this data directory may hold samples that the ring lacks; uploading them before it can be stopped"
            );
            if !is_missed {
                let derived = [node.gossip.id().to_le_bytes(), own.last_run().to_le_bytes()];
                node.gossip.detach(xxh3_64(derived.as_flattened())).await;
            }
            node.ingester.set_uploads_paused(false);
            node.report_displaced(self.has_bucket).await;
        }
    }
}

impl Membership {
    /// Returns the address at which this directory was last admitted. Older versions did not record it, so it falls
    /// back to the ring's record.
    fn last_address(&self) -> String {
        let saved = self.heartbeats.state.lock().saved.address.clone();
        let recorded = || self.gossip.own().map(|disk| disk.address);
        saved.or_else(recorded).unwrap_or_else(|| self.address.clone())
    }

    fn unmute(&self) {
        self.group.iter().for_each(|group| group.unmute());
    }

    pub(crate) fn lacks_leader(&self) -> bool {
        let group = self.group.as_ref().filter(|_| !self.is_out());
        group.is_some_and(|group| group.status().leader.is_none())
    }

    /// Tells some peers the current state of this disk.
    pub(crate) async fn report_lineage(&self) {
        if self.has_ring() && self.admission() == Admission::Admitted {
            let addresses = sample(self.other_addresses(), crate::member::PEERS_PER_ROUND, &self.env);
            let sent = self.send_heartbeats(&self.unverified, addresses.iter());
            tokio::select! { _ = sent => {}, () = self.env.clock.sleep(REPORT_TIME_MAX) => {} }
        }
    }
}
