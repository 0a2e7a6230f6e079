//! Decides which nodes a series is sent to: its owners, and stand-ins only where those are not enough.
//!
//! A stand-in adds the series to its head, which takes memory until the next cut. So while a write quorum of owners
//! responds, an owner that restarts or stalls gets none, and hole filling and repair make up for what it misses.

use super::{
    shared::Shared,
    view::{Replica, View},
};
use crate::ring::{NodeIndex, Owners, TenantPlacement};
use model::memory::Consumer;
use std::{sync::atomic::Ordering, time::Duration};

/// With several copies, how long an owner may be slow before it no longer counts towards a quorum. Owners are often
/// slow together, when they are busy, and stand-ins would add to that.
const PATIENCE: Duration = Duration::from_secs(1);

/// How long an owner must be down before a stand-in takes its copy although the other owners are a quorum.
const OUTAGE: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    Prompt,
    Slow,
    Down,
    /// Down for longer than a restart takes.
    Gone,
}

/// The state of each node when a batch arrived.
pub(super) struct Availability {
    nodes: Vec<Health>,
    pub(super) is_all_prompt: bool,
    quorum: usize,
    /// The least time to wait for slow owners.
    pub(super) patience: Duration,
}

impl Availability {
    pub(super) fn new(shared: &Shared, view: &View) -> Self {
        let patience = if view.rule.copies() > 1 {
            PATIENCE
        } else {
            Duration::ZERO
        };
        // Members are alike, so this node's memory shows whether another can hold twice its series.
        let budget = shared.env.memory();
        let has_room = || budget.charged(Consumer::Series) < budget.share(Consumer::Series) / 2;
        let health = view.replicas.iter().zip(&view.troubled_since).map(|(replica, since)| {
            let (is_up, is_late) = match replica {
                Replica::Local => (shared.local_has_capacity(), false),
                Replica::Remote(peer) => (peer.is_up(), peer.is_late()),
            };
            if is_up && !is_late {
                if since.load(Ordering::Relaxed) != u64::MAX {
                    since.store(u64::MAX, Ordering::Relaxed);
                }
                return Health::Prompt;
            }
            let now = shared.env.clock.monotonic().as_millis() as u64;
            let troubled = Duration::from_millis(now.saturating_sub(since.fetch_min(now, Ordering::Relaxed)));
            match is_up {
                true if troubled < patience => Health::Prompt,
                true => Health::Slow,
                false if troubled >= OUTAGE && has_room() => Health::Gone,
                false => Health::Down,
            }
        });
        let nodes: Vec<Health> = health.collect();
        Self {
            is_all_prompt: nodes.iter().all(|health| *health == Health::Prompt),
            quorum: view.rule.accept_at().into(),
            nodes,
            patience,
        }
    }

    /// Returns whether a node can be sent samples.
    #[inline]
    pub(super) fn is_usable(&self, node: NodeIndex) -> bool {
        matches!(self.nodes[node as usize], Health::Prompt | Health::Slow)
    }

    pub(super) fn is_prompt(&self, node: NodeIndex) -> bool {
        self.nodes[node as usize] == Health::Prompt
    }

    /// Returns the number of nodes that cannot be sent samples.
    pub(super) fn unusable(&self) -> usize {
        (0..self.nodes.len() as NodeIndex)
            .filter(|node| !self.is_usable(*node))
            .count()
    }

    /// Returns the nodes for a series. An owner that is down and has no stand-in stays in the list.
    #[inline]
    pub(super) fn targets(&self, placement: &TenantPlacement<'_>, hash: u64) -> Owners {
        let owners = placement.owners(hash);
        match self.is_all_prompt {
            true => owners,
            false => self.with_stand_ins(placement, hash, owners),
        }
    }

    fn with_stand_ins(&self, placement: &TenantPlacement<'_>, hash: u64, owners: Owners) -> Owners {
        let health = |node: NodeIndex| self.nodes[node as usize];
        let is_prompt = |node: NodeIndex| self.is_prompt(node);
        let has_quorum = |nodes: &Owners| nodes.iter().filter(|node| is_prompt(**node)).count() >= self.quorum;
        if has_quorum(&owners) {
            let stays = |node: NodeIndex| owners.contains(&node) && health(node) != Health::Gone;
            return placement.write_owners(hash, |node| stays(node) || is_prompt(node));
        }
        let prompt = placement.write_owners(hash, is_prompt);
        match has_quorum(&prompt) {
            true => prompt,
            false => placement.write_owners(hash, |node| self.is_usable(node)),
        }
    }
}
