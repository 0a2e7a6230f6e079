//! The lifecycle of this node in a consensus ring: JOINING, ACTIVE, LEAVING, GONE.
//!
//! A joining node activates once its WAL is replayed. A draining node stops accepting writes, uploads its data, waits
//! until readers have listed the bucket, and removes itself; it stays while no other member reads its bucket. A restart
//! resumes in the same state. A GONE node only routes requests until an operator joins it again.

use super::{
    Membership, PEERS_PER_ROUND, buckets::bucket::Shared, peers::heartbeat::Admission, sources::current::Current,
};
use crate::settings::RingSettings;
use cluster::{
    document::{Command, Document, DocumentError},
    group::{Group, ProposeError},
    member::{State, is_same_address, respelled},
};
use receiver::replicate::quorum::Rule;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// Delay before retrying a failed step.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long other members get to notice a drain before this node rejects their writes.
const DRAIN_NOTICE: Duration = Duration::from_secs(3);

/// Interval between checks of whether other members read this node's bucket.
const BUCKET_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Spawns the lifecycle task.
pub(super) fn start(membership: &Arc<Membership>, settings: &RingSettings, stop: CancellationToken) {
    let Some((group, current)) = membership.group.clone().zip(membership.current.clone()) else {
        return;
    };
    let lifecycle = Lifecycle {
        membership: Arc::clone(membership),
        group,
        current,
        join_addresses: settings.cluster_join.clone(),
        factor: settings.replication_factor(),
        zone: settings.cluster_zone.clone(),
        weight: settings.cluster_weight,
        discovery: settings.store_sync_interval,
    };
    let task = async move {
        // Stop the lifecycle task if this node turns out to occupy the address of another ring's member.
        tokio::select! { () = lifecycle.run() => {}, () = lifecycle.watch_misplaced() => {}, () = stop.cancelled() => {} }
    };
    membership.env.spawn.service("ring-life", Box::pin(task));
}

struct Lifecycle {
    membership: Arc<Membership>,
    group: Group,
    current: Arc<Current>,
    /// The addresses in `--cluster.join`, which may include this node's.
    join_addresses: Vec<String>,
    /// The replication factor to use if this node bootstraps the ring.
    factor: u32,
    zone: String,
    weight: u32,
    /// How long readers take to discover new blocks in the bucket.
    discovery: Duration,
}

impl Lifecycle {
    async fn run(&self) {
        let mut seeds = self.join_addresses.clone();
        seeds.retain(|seed| *seed != self.membership.address);
        // Poll all peers first, because this node may have been removed since it stored its ring document.
        self.current.poll(&seeds, usize::MAX).await;
        let poll = async {
            loop {
                self.membership.env.clock.sleep(cluster::follow::POLL_INTERVAL).await;
                self.current.poll(&seeds, PEERS_PER_ROUND).await;
            }
        };
        let act = async {
            let mut admission = self.membership.heartbeats.admission.subscribe();
            let _ = admission.wait_for(|admission| *admission != Admission::Pending).await;
            let refused = async { drop(admission.wait_for(|admission| *admission == Admission::Refused).await) };
            let work = async { tokio::join!(self.stay_listed(&seeds), self.drive_state()) };
            tokio::select! { biased; () = refused => {}, _ = work => {} }
        };
        tokio::join!(act, self.apply_placement(), poll);
    }

    /// Announces this node to the ring whenever the document's entry for it is out of date.
    async fn stay_listed(&self, others: &[String]) {
        loop {
            let seen = self.current.document();
            self.announce(others).await;
            self.current.changed(&seen).await;
        }
    }

    /// Returns an equivalent spelling of this node's address that no other member is listed under. Members that swap
    /// addresses could otherwise never announce them.
    fn free_address(&self, document: &Document) -> String {
        let mut address = self.membership.address.clone();
        let id = self.group.id();
        while document.member(id).is_some()
            && document
                .present()
                .any(|other| other.id != id && other.address == address)
        {
            address = respelled(&address);
        }
        address
    }

    /// Returns whether admission has confirmed that no other process runs as this member at its listed address.
    fn is_cleared(&self, document: &Document) -> bool {
        let listed = document
            .member(self.group.id())
            .filter(|_| document.present().count() > 1);
        let moved = listed.filter(|member| !is_same_address(&member.address, &self.membership.address));
        let cleared = self.membership.standing.cleared.borrow();
        cleared
            .as_ref()
            .is_some_and(|cleared| moved.is_none_or(|member| cleared.as_ref() == Some(&member.address)))
    }

    /// Announces this node's address and zone, retrying until the ring has committed them. Bootstraps a ring instead if
    /// there is none and this node should.
    async fn announce(&self, others: &[String]) {
        let (zone, weight) = (self.zone.as_str(), self.weight);
        let (mut logged, mut cleared) = (None, self.membership.standing.cleared.subscribe());
        loop {
            let document = self.current.document();
            let (known, address) = (document.member(self.group.id()), &self.free_address(&document));
            if self.current.is_removed()
                || known.is_some_and(|member| member.address == *address && member.zone == zone)
            {
                return;
            }
            // A new member announces the time of its newest sample, so wait for the WAL replay to determine it.
            let newest_ms = match known {
                Some(_) => None,
                None => self.membership.newest_sample().await,
            };
            // Announcing would re-add a removed member, so an existing member first confirms that its ring document is
            // current.
            let is_current = self.current.is_confirmed() || self.group.status().leader == Some(self.group.id());
            if !self.is_cleared(&document) || (known.is_some() && !is_current) {
                tokio::select! { () = self.pause() => {}, _ = cleared.changed() => {} }
                continue;
            }
            let announced = match self.should_bootstrap().await {
                true => {
                    let founded = self
                        .group
                        .bootstrap(address, zone, weight, newest_ms, self.factor)
                        .await;
                    if founded.is_ok() && self.membership.given_factor == Some(1) {
                        // Without the record, only the members that lack the flag advise more copies.
                        let _ = self
                            .group
                            .propose_with(None, vec![self.membership.choice_of_factor()])
                            .await;
                    }
                    founded
                }
                false => {
                    self.membership.standing.joining.send_replace(known.is_none());
                    self.group.join(others, address, zone, weight, newest_ms).await
                }
            };
            if let Ok(epoch) = announced {
                tracing::info!(epoch, address, "announced to the ring");
                self.membership.wait_for_placement(epoch, RETRY_DELAY * 10).await;
            }
            self.membership.standing.joining.send_replace(false);
            match announced {
                Ok(_) => return,
                // The address is taken, so this node's ring document must be outdated. Retry with a newer one, which
                // shows which equivalent spelling of the address is unused.
                Err(ProposeError::Refused(DocumentError::AddressTaken { .. })) if known.is_some() => {}
                // Log each error only once. Retries continue, since an operator may be removing the lost member that
                // blocks the join.
                Err(ProposeError::Refused(error)) if logged.as_ref() == Some(&error) => {}
                Err(ProposeError::Refused(error)) => {
                    tracing::error!(%error, address, "cannot join the ring yet; keep this data directory, since it may already hold replicated \
                         writes");
                    logged = Some(error);
                }
                Err(ProposeError::NotAgreed { reason, .. }) => {
                    tracing::warn!(reason, address, "cannot announce this node to the ring; retrying");
                }
            }
            self.pause().await;
        }
    }

    /// Returns whether this node should bootstrap a ring. Waits while a seed that may have one does not respond.
    async fn should_bootstrap(&self) -> bool {
        let mut logged = String::new();
        while self.group.document().epoch == 0 {
            match self
                .group
                .should_bootstrap(&self.join_addresses, &self.membership.address)
                .await
            {
                Ok(should_bootstrap) => return should_bootstrap,
                Err(reason) if reason == logged => {}
                Err(reason) => {
                    tracing::warn!(
                        reason,
                        "this node is first in --cluster.join and will bootstrap the ring once all other listed \
                         nodes confirm that they have none"
                    );
                    logged = reason;
                }
            }
            self.pause().await;
        }
        false
    }

    /// Waits until another ring expects a member at this address, then excludes this process.
    async fn watch_misplaced(&self) {
        let mut is_misplaced = self.group.is_misplaced();
        if is_misplaced.wait_for(|is_misplaced| *is_misplaced).await.is_ok() {
            self.membership
                .shut_out("this process bootstrapped a new ring at the address of another ring's member; see its log");
        }
    }

    /// Applies each document to writes and reads at once, even while [`Self::drive_state`] is busy with a drain.
    async fn apply_placement(&self) {
        let mut was_removed = false;
        loop {
            let current = self.current.document();
            let is_removed = self.current.is_removed();
            if is_removed && !was_removed {
                self.membership.gate.shut.store(true, Ordering::Release);
                tracing::warn!(
                    "this node was drained or removed and only routes requests; `narthex tools ring join {}` adds it to the ring again",
                    self.group.id()
                );
            }
            was_removed = is_removed;
            let grouping = self.membership.grouping();
            self.membership
                .apply_placement(Arc::clone(&current), Some(self.group.id()))
                .await;
            let next_step = async {
                loop {
                    self.membership.env.clock.sleep(cluster::follow::POLL_INTERVAL).await;
                    if self.membership.grouping() != grouping || self.membership.has_outdated_groups(&current) {
                        return;
                    }
                }
            };
            tokio::select! { () = self.current.changed(&current) => {}, () = next_step => {} }
        }
    }

    /// Acts on this member's state in each new document.
    async fn drive_state(&self) {
        let mut logged = None;
        loop {
            self.membership
                .wait_for_placement(self.current.document().epoch, RETRY_DELAY * 10)
                .await;
            let current = self.current.document();
            let should_retry = match self.state(&current) {
                Some(State::Joining) => self.activate().await,
                Some(State::Leaving) => self.leave(&mut logged).await,
                Some(State::Active) => {
                    logged = None;
                    self.membership.gate.shut.store(false, Ordering::Release);
                    false
                }
                Some(State::Gone) | None => false,
            };
            if should_retry {
                self.pause().await;
            } else {
                self.current.changed(&current).await;
            }
        }
    }

    fn state(&self, document: &Document) -> Option<State> {
        document.member(self.group.id()).map(|member| member.state)
    }

    /// Activates this member once its ingester is ready. Returns whether to retry.
    async fn activate(&self) -> bool {
        if !self.membership.ingester.is_ready() {
            return true;
        }
        self.membership.gate.shut.store(false, Ordering::Release);
        // Wait until readers have learned of this node; otherwise their responses would warn of an unqueried member.
        // Skip the delay if the ring needs this node to reach its replication factor.
        let (copies, nodes) = self.membership.copies_and_nodes();
        if nodes >= copies || Rule::new(copies).accept_at() == 1 {
            self.membership
                .env
                .clock
                .sleep(2 * cluster::follow::POLL_INTERVAL)
                .await;
            if self.state(&self.current.document()) != Some(State::Joining) {
                return false;
            }
        }
        self.propose(Command::Activate { id: self.group.id() }, "become active")
            .await
    }

    /// Returns whether another member reads this node's bucket. If not, logs the reason unless it equals `logged`, and
    /// waits before returning.
    async fn is_bucket_shared(&self, logged: &mut Option<String>) -> bool {
        let (Shared::No(reason) | Shared::Unknown(reason)) = self.membership.bucket.is_shared().await else {
            return true;
        };
        if logged.as_ref() != Some(&reason) {
            tracing::error!(reason, "this node cannot leave the ring yet and keeps serving reads");
            *logged = Some(reason);
        }
        let mut document = self.group.watch();
        document.mark_unchanged();
        let pause = self.membership.env.clock.sleep(BUCKET_CHECK_INTERVAL);
        tokio::select! { () = pause => {}, _ = document.changed() => {} }
        false
    }

    /// Uploads all data and removes this member from the ring. Returns whether to retry.
    async fn leave(&self, logged: &mut Option<String>) -> bool {
        if self.membership.is_drained() {
            self.membership.gate.shut.store(true, Ordering::Release);
        }
        if !self.is_bucket_shared(logged).await {
            return true;
        }
        tracing::info!("draining: uploading all data and refusing new writes");
        let clock = &self.membership.env.clock;
        clock.sleep(DRAIN_NOTICE).await;
        let is_leaving = || self.state(&self.current.document()) == Some(State::Leaving);
        if !is_leaving() {
            return true;
        }
        self.membership.gate.shut.store(true, Ordering::Release);
        let uploaded = self.membership.upload_all(self.discovery, is_leaving).await;
        if let Err(error) = &uploaded {
            tracing::error!(error, "cannot upload; this node keeps serving reads and will retry");
        }
        // Check again: the members that read this bucket may have left during the upload.
        if uploaded != Ok(true) || !self.is_bucket_shared(logged).await || !is_leaving() {
            return true;
        }
        self.membership.report_drained().await;
        let command = Command::Remove {
            id: self.group.id(),
            force: false,
            lost_ms: None,
        };
        let should_retry = self.propose(command, "leave the ring").await;
        if !should_retry {
            tracing::info!("this node has left the ring; its data is in the bucket and it can be stopped");
        }
        should_retry
    }

    /// Proposes `command` and waits until it is applied locally. Returns whether to retry.
    async fn propose(&self, command: Command, what: &str) -> bool {
        match self.group.propose(command).await {
            Ok(epoch) => {
                self.membership.wait_for_placement(epoch, RETRY_DELAY * 10).await;
                false
            }
            Err(error) => {
                tracing::warn!(%error, "this node cannot {what} yet");
                true
            }
        }
    }

    async fn pause(&self) {
        self.membership.env.clock.sleep(RETRY_DELAY).await;
    }
}
