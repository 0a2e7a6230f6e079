//! Decides which nodes a series is sent to: its owners, or other nodes where those are not enough.
//!
//! The other nodes are another whole replica group or, without groups, a stand-in for each missing owner. They add the
//! series to their heads, which takes memory until the next cut. So while a write quorum of owners responds, an owner
//! that restarts or stalls is not replaced, and hole filling and repair make up for what it misses.

use super::{
    shared::Shared,
    view::{Replica, View},
};
use crate::ring::{NodeIndex, Owners, TenantPlacement};
use model::memory::Consumer;
use std::{sync::atomic::Ordering, time::Duration};

/// With several copies, how long an owner may be slow before it no longer counts towards a quorum. Under load, owners
/// are often slow at the same time, and writing to stand-ins would add more load.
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

/// Why a batch is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    First,
    /// The first nodes are slow.
    Hedge,
    /// The first nodes have failed or disagree.
    Substitute,
}

/// The state of each node when a batch arrived.
#[derive(Clone)]
pub(super) struct Availability {
    nodes: Vec<Health>,
    /// Per node, whether it accepts series that it does not own.
    takes_any: Vec<bool>,
    pub(super) attempt: Attempt,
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
        // Assume that all members have similar memory and load, so this node's usage shows whether a stand-in has room
        // for twice its series.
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
        let takes_any = view.replicas.iter().map(|replica| match replica {
            Replica::Local => true,
            Replica::Remote(peer) => peer.takes_any(),
        });
        Self {
            takes_any: takes_any.collect(),
            attempt: Attempt::First,
            is_all_prompt: nodes.iter().all(|health| *health == Health::Prompt),
            quorum: view.rule.accept_at().into(),
            nodes,
            patience,
        }
    }

    /// Returns the state for a further `attempt`, in which the `excluded` nodes count as down.
    pub(super) fn without(&self, excluded: &[bool], attempt: Attempt) -> Self {
        let health = |(health, is_excluded): (&Health, &bool)| if *is_excluded { Health::Down } else { *health };
        Self {
            nodes: self.nodes.iter().zip(excluded).map(health).collect(),
            takes_any: self.takes_any.clone(),
            attempt,
            is_all_prompt: false,
            ..*self
        }
    }

    /// Returns whether `node`, one of the targets of a series, is actually sent the series.
    #[inline]
    pub(super) fn contacts(&self, placement: &TenantPlacement<'_>, hash: u64, node: NodeIndex) -> bool {
        self.is_usable(node) && (self.takes_any[node as usize] || placement.owners(hash).contains(&node))
    }

    /// Returns whether a node can be sent samples.
    #[inline]
    pub(super) fn is_usable(&self, node: NodeIndex) -> bool {
        matches!(self.nodes[node as usize], Health::Prompt | Health::Slow)
    }

    pub(super) fn is_prompt(&self, node: NodeIndex) -> bool {
        self.nodes[node as usize] == Health::Prompt
    }

    /// Returns whether enough of the `nodes` for a write quorum can be sent samples.
    #[inline]
    pub(super) fn has_quorum(&self, nodes: &Owners) -> bool {
        nodes.iter().filter(|node| self.is_usable(**node)).count() >= self.quorum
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
        if self.is_all_prompt {
            // A constant order makes the caller's branches predictable.
            placement.owner_set(hash)
        } else {
            self.targets_during_failure(placement, hash)
        }
    }

    fn targets_during_failure(&self, placement: &TenantPlacement<'_>, hash: u64) -> Owners {
        let owners = placement.owners(hash);
        let group = (placement.other_groups(hash))
            .and_then(|(others, is_binding)| self.group(owners, others).or(is_binding.then_some(owners)));
        group.unwrap_or_else(|| self.with_stand_ins(placement, hash, owners))
    }

    /// Chooses a group with a write quorum. While a member of the `own` group is [gone](Health::Gone), prefers a
    /// complete other group, so that the series gets all its copies.
    fn group(&self, own: Owners, mut others: impl Iterator<Item = Owners> + Clone) -> Option<Owners> {
        let prompt = |group: &Owners| group.iter().filter(|node| self.is_prompt(**node)).count();
        if self.attempt == Attempt::First && prompt(&own) >= self.quorum {
            if own.iter().all(|node| self.nodes[*node as usize] != Health::Gone) {
                return Some(own);
            }
            return Some(others.find(|group| prompt(group) == own.len()).unwrap_or(own));
        }
        let mut all = [own].into_iter().chain(others.clone());
        (others.find(|group| prompt(group) >= self.quorum)).or_else(|| all.find(|group| self.has_quorum(group)))
    }

    fn with_stand_ins(&self, placement: &TenantPlacement<'_>, hash: u64, owners: Owners) -> Owners {
        let health = |node: NodeIndex| self.nodes[node as usize];
        let is_prompt = |node: NodeIndex| self.is_prompt(node);
        let has_quorum = |nodes: &Owners| nodes.iter().filter(|node| is_prompt(**node)).count() >= self.quorum;
        if self.attempt == Attempt::First && has_quorum(&owners) {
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
