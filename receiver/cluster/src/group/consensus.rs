//! Runs Raft on this member, and restarts it after a disk failure.
//!
//! Neither openraft nor sled continues after a failed write, so both are closed and reopened, as in a process restart.
//! Meanwhile the member keeps its id and its last document, and forwards proposals to the other members.

use super::{GroupError, Inner, raft_config};
use crate::{
    member::MemberId,
    store::{self, Opened, RaftTypes},
};
use openraft::{BasicNode, Raft, RaftMetrics, error::Fatal};
use std::sync::Arc;

pub(super) type GroupMetrics = RaftMetrics<MemberId, BasicNode>;

/// The running Raft instance, or the reason why it is stopped.
pub(super) type Consensus = Result<Raft<RaftTypes>, String>;

pub(super) const DISK_FULL: &str = "the disk is full; consensus resumes when space is freed";

impl Inner {
    pub(super) fn raft(&self) -> Consensus {
        self.consensus.lock().clone()
    }

    pub(super) fn raft_metrics(&self) -> GroupMetrics {
        match self.raft() {
            Ok(raft) => raft.metrics().borrow().clone(),
            Err(_) => RaftMetrics {
                running_state: Err(Fatal::Stopped),
                ..RaftMetrics::new_initial(self.id)
            },
        }
    }

    /// Returns the reason why Raft has stopped on this member, or `None` if it is running.
    pub(super) fn stopped(&self) -> Option<String> {
        match self.raft() {
            Ok(raft) => raft
                .metrics()
                .borrow()
                .running_state
                .as_ref()
                .err()
                .map(ToString::to_string),
            Err(reason) => Some(reason),
        }
    }

    /// Panics if Raft's core task has panicked. Openraft spawns that task itself, so only the caller can be supervised.
    pub(super) async fn propagate_panic(&self) {
        if let Ok(raft) = self.raft()
            && raft.metrics().has_changed().is_err()
            && let Err(Fatal::Panicked) = raft.with_raft_state(|_| ()).await
        {
            panic!("the Raft core panicked");
        }
    }

    /// Starts consensus on an open database.
    pub(super) async fn start(&self, mut opened: Opened, config: openraft::Config) -> Result<(), GroupError> {
        opened
            .documents
            .publish_on(self.published.clone(), self.sections.clone());
        let raft = Raft::new(
            self.id,
            Arc::new(config),
            self.network.clone(),
            opened.log,
            opened.documents,
        )
        .await;
        *self.consensus.lock() = Ok(raft.map_err(|error| GroupError::Stopped(error.to_string()))?);
        Ok(())
    }

    /// Ends consensus and closes the database.
    pub(super) async fn end(&self, reason: String) {
        let ended = std::mem::replace(&mut *self.consensus.lock(), Err(reason));
        if let Ok(raft) = ended
            && let Err(error) = raft.shutdown().await
        {
            tracing::warn!(%error, "stop the consensus group");
        }
    }

    /// Makes one attempt to resume consensus, which has stopped for `reason`.
    pub(super) async fn resume(&self, reason: String) {
        let _resuming = self.resuming.lock().await;
        if self.raft().is_ok() {
            tracing::error!(
                reason,
                "consensus stopped on this node; it resumes when its disk can be written"
            );
        }
        self.end(reason).await;
        if *self.stop.borrow() {
            return;
        }
        match self.reopen().await {
            Ok(()) => tracing::info!("consensus resumed on this node"),
            Err(reason) => *self.consensus.lock() = Err(reason),
        }
    }

    async fn reopen(&self) -> Result<(), String> {
        let (dir, env) = (&self.settings.dir, &self.env);
        if store::is_full(dir, &*env.spawn).await {
            return Err(DISK_FULL.into());
        }
        let opened = store::open(dir, Arc::clone(&env.spawn), &*env.rng).await;
        let opened = opened.map_err(|error| error.to_string())?;
        // Refuse a replaced database: a member that kept its id but lost its votes could help elect a second leader.
        if opened.id != self.id {
            return Err("the ring database was replaced; restart this node".into());
        }
        let config = raft_config(&self.settings, &*env.rng).map_err(|error| error.to_string())?;
        self.start(opened, config).await.map_err(|error| error.to_string())
    }
}
