//! Keeps the ring informed about the samples on this node's disk, both with consensus and with a ring file.
//!
//! A member publishes what its disk holds. A node that finds itself outside the ring uploads its samples and reports
//! its disk as drained.

use crate::member::{
    Membership, PEERS_PER_ROUND, buckets::bucket::Shared, groups::keeper::Keeper, peers::heartbeat::Admission,
    records::disks::Disk, sample, sources::file,
};
use crate::settings::RingSettings;
use cluster::member::State;
use model::time::{TimeRange, Timestamp};
use receiver::replicate::quorum::Rule;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

const INTERVAL: Duration = Duration::from_secs(1);

/// Pause before retrying a failed upload of this node's samples after it has left the ring.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// How often to check whether the WAL replay has finished.
const REPLAY_PAUSE: Duration = Duration::from_millis(20);

/// One hour in milliseconds. The oldest-sample time in a published disk record is rounded down to a multiple of it, so
/// that the saved records rarely change.
const HOUR_MS: i64 = 3_600_000;

/// Starts the background task that publishes this disk's record, and uploads its samples if the node leaves the ring.
pub(crate) fn start(membership: &Arc<Membership>, settings: &RingSettings, stop: CancellationToken) {
    let has_bucket = settings.has_bucket;
    let (node, sync_interval) = (Arc::clone(membership), settings.store_sync_interval);
    let task = async move {
        let work = async {
            let at_start = node.newest_sample().await;
            tokio::join!(
                node.confine_tenants(),
                Keeper::new(&node, has_bucket, sync_interval).run(),
                node.report(has_bucket, at_start),
                node.hand_over_when_out(sync_interval)
            )
        };
        tokio::select! { _ = work => {}, () = stop.cancelled() => {} }
    };
    membership.env.spawn.service("ring-custody", Box::pin(task));
}

impl Membership {
    /// The time of the newest sample on this disk, once the WAL is replayed.
    pub(crate) async fn newest_sample(&self) -> Option<Timestamp> {
        while !self.ingester.is_ready() {
            self.env.clock.sleep(REPLAY_PAUSE).await;
        }
        self.ingester.newest()
    }

    /// Publishes this disk's record and gossips with a few peers every [`INTERVAL`], or with all peers when this node's
    /// membership or ring file changes. `at_start` is the time of the newest sample that the disk held when the process
    /// started.
    async fn report(&self, has_bucket: bool, at_start: Option<Timestamp>) {
        let brought = at_start.filter(|_| self.standing.is_new);
        let mut changes = self.changes();
        let (mut announced, mut last_state, mut save_failed) = (None, (0, false), false);
        loop {
            changes.mark_unchanged();
            let member = self.storing_as();
            if let Some(member) = member.clone() {
                // Count uploaded samples as safe only in a shared external bucket. The default local bucket is lost
                // with the data directory, and a bucket that other members do not read becomes unreachable when this
                // node leaves.
                let oldest = self
                    .ingester
                    .uploaded_until()
                    .filter(|_| has_bucket && self.shares_bucket());
                let repair = self.repair.progress.lock().clone();
                let uploaded_thin = *self.repair.uploaded_thin.lock();
                let disk = Disk {
                    address: if self.from_file {
                        member.clone()
                    } else {
                        self.address.clone()
                    },
                    history: (self.replicator.placement()).map(|placement| self.history(&placement, &member, at_start)),
                    member,
                    oldest: oldest.map_or(Timestamp::MIN, |at| at.saturating_sub(at.rem_euclid(HOUR_MS))),
                    quorum: Rule::new(self.copies_and_nodes().0).accept_at().into(),
                    sole_until: brought,
                    repair,
                    uploaded_thin,
                    closed_thin: self
                        .document()
                        .filter(|document| self.is_under_replication_repaired(document))
                        .and_then(|document| document.thin),
                    grouping: self.grouping_to_publish(),
                    promise: self.promise().filter(|_| has_bucket),
                    groups: self.groups_to_publish(),
                    ..Disk::default()
                };
                self.gossip.publish(disk).await;
            }
            let part = Some((member, self.file.hash()));
            let limit = if announced == part { PEERS_PER_ROUND } else { usize::MAX };
            announced = part;
            let saved = self.share_disks(limit).await;
            if let (Err(error), false) = (&saved, save_failed) {
                tracing::warn!("cannot save the ring's disk records, retrying: {error:#}");
            }
            save_failed = saved.is_err();
            self.gossip.set_exchanged();
            let missing = self.gossip.disks.read().missing().count();
            let state = (
                missing,
                self.document()
                    .is_some_and(|ring| self.is_under_replication_repaired(&ring)),
            );
            if std::mem::replace(&mut last_state, state) != state {
                if let Some(gap) = self.gap(TimeRange::ALL) {
                    tracing::warn!("{gap}");
                }
                self.notify_change();
            }
            tokio::select! { () = self.env.clock.sleep(INTERVAL) => {}, _ = changes.changed() => {} }
        }
    }

    /// Reports that readers cannot reach this disk, because another process runs as this member. The disk's samples are
    /// then uploaded like those of a removed member.
    pub(crate) async fn report_displaced(&self, has_bucket: bool) {
        let oldest = self.ingester.uploaded_until().filter(|_| has_bucket);
        let copies = self.document().map(|document| document.replication_factor as usize);
        let disk = Disk {
            member: format!("displaced {}", self.gossip.id()),
            address: self.address.clone(),
            oldest: oldest.unwrap_or(Timestamp::MIN),
            quorum: Rule::new(copies.unwrap_or(self.copies_and_nodes().0))
                .accept_at()
                .into(),
            ..Disk::default()
        };
        self.gossip.publish(disk).await;
        self.standing.set_displaced();
        // Errors are ignored, because the next round of gossip retries.
        let _ = self.share_disks(usize::MAX).await;
    }

    /// Returns this node's name in the ring (member id or ring file address), or `None` if it is not storing samples
    /// for the ring.
    pub(crate) fn storing_as(&self) -> Option<String> {
        if !self.is_storing() {
            return None;
        }
        let Some(document) = self.document() else {
            return file::own_name(self);
        };
        let member = document.member(self.id()?)?;
        // A drained LEAVING member does not count as storing, even after a restart, because the removal that it
        // proposed may commit at any moment.
        let is_storing = member.state == State::Active || (member.state == State::Leaving && !self.is_drained());
        is_storing.then(|| member.id.to_string())
    }

    /// Whether this disk has reported that readers no longer need it.
    pub(crate) fn is_drained(&self) -> bool {
        self.gossip.own().is_some_and(|disk| disk.drained)
    }

    /// Addresses of the other nodes that accept writes.
    pub(crate) fn peer_addresses(&self) -> Vec<String> {
        self.replicator
            .peers()
            .into_iter()
            .map(|(address, _)| address)
            .collect()
    }

    /// Addresses of former members that may still upload samples.
    pub(crate) fn undrained_addresses(&self) -> Vec<String> {
        let disks = self.gossip.disks.read();
        let pending = disks
            .missing()
            .filter(|(disk, _)| !disk.accepted && disk.address != self.address);
        pending.map(|(disk, _)| disk.address.clone()).collect()
    }

    /// Exchanges disk records with up to `limit` peers and saves the result. Without a limit, each peer also
    /// publishes its record anew, which shows that it is alive.
    pub(crate) async fn share_disks(&self, limit: usize) -> anyhow::Result<()> {
        let peers = sample(self.peer_addresses(), limit, &self.env);
        if let Some(alias) = self.gossip.exchange(peers, self.founder(), limit == usize::MAX).await
            && self.from_file
        {
            file::admit(self, Some(alias));
        }
        self.gossip.save().await
    }

    pub(crate) fn is_out(&self) -> bool {
        match &self.current {
            _ if self.standing.is_displaced() => true,
            Some(current) => current.is_removed(),
            None => file::own_name(self).is_none(),
        }
    }

    /// Uploads this disk's samples whenever the node finds itself outside the ring without having been drained.
    async fn hand_over_when_out(&self, sync_interval: Duration) {
        let mut logged = None;
        loop {
            self.env.clock.sleep(INTERVAL).await;
            // A process that runs on a copy of a data directory must not report the original's disk as drained.
            let is_own = self.admission() == Admission::Admitted || self.standing.is_displaced();
            let is_due = is_own && self.gossip.own().is_some_and(|disk| !disk.drained);
            if !is_due || !self.gossip.has_exchanged() || !self.is_out() {
                continue;
            }
            if let Err(reason) = self.hand_over(sync_interval).await {
                if logged.as_ref() != Some(&reason) {
                    tracing::error!(
                        reason,
                        "this node is out of the ring and cannot hand its samples over yet"
                    );
                }
                logged = Some(reason);
                self.env.clock.sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn hand_over(&self, sync_interval: Duration) -> Result<(), String> {
        let mut changes = self.changes();
        changes.mark_unchanged();
        if self.ingester.newest().is_some() {
            match self.bucket.is_read_by(self.peer_addresses()).await {
                Shared::Yes => {
                    if !self.upload_all(sync_interval, || self.is_out()).await? {
                        return Ok(());
                    }
                }
                Shared::No(_) => return Err("no member reads its bucket; add the node to the ring again".to_owned()),
                Shared::Unknown(reason) => return Err(reason),
            }
        }
        // Do not report the disk as drained if the ring changed during the upload: the node may have been a member
        // again and received newer samples.
        if self.is_out() && !changes.has_changed().unwrap_or(true) {
            self.report_drained().await;
            tracing::info!("this node is out of the ring; its samples are in the bucket and it can be stopped");
        }
        Ok(())
    }

    /// Uploads the head, waits until readers have listed the bucket, and deletes the local copies of the uploaded data.
    /// The node must already be refusing writes. Returns false, and keeps the copies, if `is_leaving` stops holding.
    pub(crate) async fn upload_all(
        &self,
        sync_interval: Duration,
        is_leaving: impl Fn() -> bool,
    ) -> Result<bool, String> {
        // Cut blocks twice: the second cut catches writes that were already in progress when the node began refusing
        // them.
        for pause in [Duration::ZERO, INTERVAL] {
            self.env.clock.sleep(pause).await;
            let blocks = self.ingester.cut_now().await.map_err(|error| error.to_string())?;
            tracing::info!(blocks = blocks.len(), "uploaded blocks before leaving the ring");
        }
        let cancelled = async {
            while is_leaving() {
                self.env.clock.sleep(INTERVAL).await;
            }
        };
        let listed = async {
            self.wait_for_listings(self.peer_addresses(), sync_interval).await;
            // Separate store gateways do not report their listings.
            self.env.clock.sleep(sync_interval).await;
        };
        tokio::select! { biased; () = cancelled => return Ok(false), () = listed => {} }
        if self.gate.shut.load(Ordering::Acquire) {
            self.ingester.hand_over().await.map_err(|error| error.to_string())?;
        }
        Ok(true)
    }

    /// Tells all peers that readers no longer need this disk.
    pub(crate) async fn report_drained(&self) {
        if let Some(disk) = self.gossip.own() {
            let history = Some(disk.history.clone().unwrap_or_default().drained(self.ingester.newest()));
            self.gossip
                .publish(Disk {
                    drained: true,
                    history,
                    ..disk
                })
                .await;
            // Ignore a failed save: the next round of gossip retries it and logs the error.
            let _ = self.share_disks(usize::MAX).await;
        }
    }
}
