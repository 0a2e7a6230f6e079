//! The lifecycle of this node in a consensus ring: JOINING, ACTIVE, LEAVING, GONE.
//!
//! A joining node activates once its WAL is replayed. A draining node stops accepting writes, uploads its data, waits
//! until readers have listed the bucket, and removes itself; it stays while no other member reads its bucket. A restart
//! resumes in the same state. A GONE node only routes requests until an operator joins it again.

use super::{Membership, PEERS_PER_ROUND, bucket::Shared, current::Current, heartbeat::Admission};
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

/// Pause between attempts to do what could not be done.
const PAUSE: Duration = Duration::from_secs(1);

/// How long the others get to notice that a node is leaving, before it takes no more pushes.
const NOTICE: Duration = Duration::from_secs(3);

/// How long to wait until it is looked again whether others read the bucket of this node.
const LOOK_AGAIN: Duration = Duration::from_secs(10);

/// Starts the task.
pub(super) fn start(membership: &Arc<Membership>, settings: &RingSettings, stop: CancellationToken) {
    let Some((group, current)) = membership.group.clone().zip(membership.current.clone()) else {
        return;
    };
    let me = Me {
        membership: Arc::clone(membership),
        group,
        current,
        named: settings.cluster_join.clone(),
        factor: settings.cluster_replication_factor,
        zone: settings.cluster_zone.clone(),
        weight: settings.cluster_weight,
        discovery: settings.store_sync_interval,
    };
    let task = async move {
        // Who stands in the place of another has no life in the ring any more.
        tokio::select! { () = me.run() => {}, () = me.watch_others() => {}, () = stop.cancelled() => {} }
    };
    membership.env.spawn.task("ring-life", Box::pin(task));
}

struct Me {
    membership: Arc<Membership>,
    group: Group,
    current: Arc<Current>,
    /// Who belongs to the ring, as the settings say; this node may be among them.
    named: Vec<String>,
    /// Copies of each series, if this node founds the ring.
    factor: u32,
    zone: String,
    weight: u32,
    /// How long readers take to find new blocks in the bucket.
    discovery: Duration,
}

impl Me {
    async fn run(&self) {
        let mut seeds = self.named.clone();
        seeds.retain(|seed| *seed != self.membership.address);
        // The stored document may predate this node's removal.
        self.current.poll(&seeds, usize::MAX).await;
        let poll = async {
            loop {
                self.membership.env.clock.sleep(cluster::follow::ASK_EVERY).await;
                self.current.poll(&seeds, PEERS_PER_ROUND).await;
            }
        };
        let act = async {
            let mut admission = self.membership.heartbeats.admission.subscribe();
            let _ = admission.wait_for(|admission| *admission != Admission::Pending).await;
            let refused = async { drop(admission.wait_for(|admission| *admission == Admission::Refused).await) };
            let work = async { tokio::join!(self.stay_listed(&seeds), self.live()) };
            tokio::select! { biased; () = refused => {}, _ = work => {} }
        };
        tokio::join!(act, self.place(), poll);
    }

    /// Announces this node whenever the ring lists it differently than it should.
    async fn stay_listed(&self, others: &[String]) {
        loop {
            let seen = self.current.document();
            self.announce(others).await;
            self.current.changed(&seen).await;
        }
    }

    /// The spelling of this node's address that no other member is listed under. Members that swap addresses could
    /// otherwise never announce them.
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

    /// Whether it was checked that no other process runs as this member at its listed address.
    fn is_cleared(&self, document: &Document) -> bool {
        let listed = document
            .member(self.group.id())
            .filter(|_| document.present().count() > 1);
        let moved = listed.filter(|member| !is_same_address(&member.address, &self.membership.address));
        let cleared = self.membership.cleared.borrow();
        cleared
            .as_ref()
            .is_some_and(|cleared| moved.is_none_or(|member| cleared.as_ref() == Some(&member.address)))
    }

    /// Tells the ring where this node is, until it has heard. Without a ring it founds one if that is its part.
    async fn announce(&self, others: &[String]) {
        let (zone, weight) = (self.zone.as_str(), self.weight);
        let (mut told, mut cleared) = (None, self.membership.cleared.subscribe());
        loop {
            let document = self.current.document();
            let (known, address) = (document.member(self.group.id()), &self.free_address(&document));
            if self.current.is_removed()
                || known.is_some_and(|member| member.address == *address && member.zone == zone)
            {
                return;
            }
            // What a newcomer brings along is known when its log is replayed.
            let newest_ms = match known {
                Some(_) => None,
                None => self.membership.newest_sample().await,
            };
            // Announcing would undo a removal, so a member first makes sure that there was none.
            let is_current = self.current.is_confirmed() || self.group.status().leader == Some(self.group.id());
            if !self.is_cleared(&document) || (known.is_some() && !is_current) {
                tokio::select! { () = self.pause() => {}, _ = cleared.changed() => {} }
                continue;
            }
            let announced = match self.is_to_found().await {
                true => self.group.found(address, zone, weight, newest_ms, self.factor).await,
                false => self.group.join(others, address, zone, weight, newest_ms).await,
            };
            match announced {
                Ok(epoch) => {
                    tracing::info!(epoch, address, "announced to the ring");
                    self.membership.wait_placed(epoch, PAUSE * 10).await;
                    return;
                }
                // This node's document is outdated; the next one shows which spelling is free.
                Err(ProposeError::Refused(DocumentError::AddressTaken { .. })) if known.is_some() => {}
                // It is tried again every second, since somebody may be removing the lost member that is in the way.
                Err(ProposeError::Refused(error)) if told.as_ref() == Some(&error) => {}
                Err(ProposeError::Refused(error)) => {
                    tracing::error!(%error, address, "cannot join the ring yet; keep this data directory, since it may already hold replicated \
                         writes");
                    told = Some(error);
                }
                Err(ProposeError::NotAgreed { reason, .. }) => {
                    tracing::warn!(reason, address, "cannot announce this node to the ring; retrying");
                }
            }
            self.pause().await;
        }
    }

    /// Whether this node has to found a ring. While somebody does not answer who may have one, it waits.
    async fn is_to_found(&self) -> bool {
        let mut told = String::new();
        while self.group.document().epoch == 0 {
            match self.group.is_to_found(&self.named, &self.membership.address).await {
                Ok(is_to_found) => return is_to_found,
                Err(reason) if reason == told => {}
                Err(reason) => {
                    tracing::warn!(
                        reason,
                        "this node is first in --cluster.join and will bootstrap the ring once all other listed \
                         nodes confirm that they have none"
                    );
                    told = reason;
                }
            }
            self.pause().await;
        }
        false
    }

    /// Waits until another ring looks for a member of its own here.
    async fn watch_others(&self) {
        let mut is_misplaced = self.group.is_misplaced();
        if is_misplaced.wait_for(|is_misplaced| *is_misplaced).await.is_ok() {
            self.membership
                .shut_out("this process bootstrapped a new ring at the address of another ring's member; see its log");
        }
    }

    /// Applies each document to writes and reads at once, even while [`Self::live`] is busy with a drain.
    async fn place(&self) {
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
            self.membership.place(Arc::clone(&current), Some(self.group.id())).await;
            self.current.changed(&current).await;
        }
    }

    /// Follows the document.
    async fn live(&self) {
        let mut told = None;
        loop {
            self.membership
                .wait_placed(self.current.document().epoch, PAUSE * 10)
                .await;
            let current = self.current.document();
            let again = match self.state(&current) {
                Some(State::Joining) => self.activate().await,
                Some(State::Leaving) => self.leave(&mut told).await,
                Some(State::Active) => {
                    told = None;
                    self.membership.gate.shut.store(false, Ordering::Release);
                    false
                }
                Some(State::Gone) | None => false,
            };
            if again {
                self.pause().await;
            } else {
                self.current.changed(&current).await;
            }
        }
    }

    fn state(&self, document: &Document) -> Option<State> {
        document.member(self.group.id()).map(|member| member.state)
    }

    /// Takes this node's share once it can; whether to try again.
    async fn activate(&self) -> bool {
        if !self.membership.ingester.is_ready() {
            return true;
        }
        self.membership.gate.shut.store(false, Ordering::Release);
        // A reader that does not know this node yet would have to warn. But a ring that lacks copies needs it now.
        let (copies, nodes) = self.membership.copies_and_nodes();
        if nodes >= copies || Rule::new(copies).accept_at() == 1 {
            self.membership.env.clock.sleep(2 * cluster::follow::ASK_EVERY).await;
            if self.state(&self.current.document()) != Some(State::Joining) {
                return false;
            }
        }
        self.propose(Command::Activate { id: self.group.id() }, "become active")
            .await
    }

    /// Whether others read what this node has shipped. If not, tells why, unless it was `told`, and waits.
    async fn is_spared(&self, told: &mut Option<String>) -> bool {
        let (Shared::No(reason) | Shared::Unknown(reason)) = self.membership.bucket.is_shared().await else {
            return true;
        };
        if told.as_ref() != Some(&reason) {
            tracing::error!(reason, "this node cannot leave the ring yet and keeps serving reads");
            *told = Some(reason);
        }
        let mut document = self.group.watch();
        document.mark_unchanged();
        let pause = self.membership.env.clock.sleep(LOOK_AGAIN);
        tokio::select! { () = pause => {}, _ = document.changed() => {} }
        false
    }

    /// Ships everything and leaves; whether to try again.
    async fn leave(&self, told: &mut Option<String>) -> bool {
        if self.membership.is_drained() {
            self.membership.gate.shut.store(true, Ordering::Release);
        }
        if !self.is_spared(told).await {
            return true;
        }
        tracing::info!("draining: uploading all data and refusing new writes");
        let clock = &self.membership.env.clock;
        clock.sleep(NOTICE).await;
        if self.state(&self.current.document()) != Some(State::Leaving) {
            return true;
        }
        self.membership.gate.shut.store(true, Ordering::Release);
        if let Err(error) = self.membership.upload_all(self.discovery).await {
            tracing::error!(error, "cannot upload; this node keeps serving reads and will retry");
            return true;
        }
        // Who read the same bucket may have gone meanwhile.
        if !self.is_spared(told).await || self.state(&self.current.document()) != Some(State::Leaving) {
            return true;
        }
        self.membership.report_drained().await;
        let command = Command::Remove {
            id: self.group.id(),
            force: false,
            lost_ms: None,
        };
        let again = self.propose(command, "leave the ring").await;
        if !again {
            tracing::info!("this node has left the ring; its data is in the bucket and it can be stopped");
        }
        again
    }

    /// Whether it has to be tried again.
    async fn propose(&self, command: Command, what: &str) -> bool {
        match self.group.propose(command).await {
            Ok(epoch) => {
                self.membership.wait_placed(epoch, PAUSE * 10).await;
                false
            }
            Err(error) => {
                tracing::warn!(%error, "this node cannot {what} yet");
                true
            }
        }
    }

    async fn pause(&self) {
        self.membership.env.clock.sleep(PAUSE).await;
    }
}
