//! Decides whether this node reports ready for writes: its disk must respond, and it must reach a write quorum. A
//! restarted member reports ready only once its peers reach it and, during a rollout, no member is down. It is then
//! safe to restart the next member.
//!
//! Orchestrators start a node, or publish its name, only once others are ready. So a node without a quorum still
//! reports ready when being unready could keep the missing members from ever starting.

use super::Membership;
use cluster::member::is_same_address;
use futures::future::join_all;
use model::env::within;
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use proto::peer::{Error, Method, Topic};
use receiver::replicate::{Link, quorum::Rule};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

/// How long a node stays ready after losing its write quorum, for example while a connection is reopened.
const LOSS_TOLERATED: Duration = Duration::from_secs(2);

/// How long a newly started node is ready without a quorum, so that an orchestrator starts the next one.
const START_GRACE: Duration = Duration::from_secs(30);

/// A node without a quorum becomes ready again once the missing members have been stopped for this long, because their
/// start may be waiting for its readiness.
const ABSENCE_MAX: Duration = Duration::from_secs(60);

/// How long a peer counts as unusable after it reported that its disk is hanging.
const REPORT_TTL: Duration = Duration::from_secs(5);

/// How long a restarted member waits for its peers to reach it, which covers a cached DNS record, and how often it
/// asks.
const UNREACHED_MAX: Duration = Duration::from_secs(60);
const UNREACHED_PAUSE: Duration = Duration::from_millis(100);

const DISK_HANGS: &str = "its disk does not respond";
const UNREACHED: &str = "not all members reach it yet";
const ROLLOUT_PAUSED: &str = "a member is down, so the rollout must not restart another";

/// How often a member that pauses a rollout asks its peers.
const ROLLOUT_PAUSE: Duration = Duration::from_secs(1);

/// Asks a member whether it is ready and runs a revision other than the given one, which means that the rollout has yet
/// to restart it.
#[derive(Serialize, Deserialize)]
struct IsOutdated(String);

impl Topic for IsOutdated {
    const NAME: &'static str = "is-outdated";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(5)).periodic();
    type Reply = bool;
}

/// Asks a member whether its writes reach the process with this id.
#[derive(Serialize, Deserialize)]
struct Reaches(u64);

impl Topic for Reaches {
    const NAME: &'static str = "reaches";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(1)).periodic();
    type Reply = bool;
}

/// How much of the ring a node can reach at one moment. The counts are of members, or of zones if a write quorum must
/// span zones.
#[derive(Debug, Clone, Copy)]
struct Reach {
    needed: usize,
    /// Number of members or zones in the ring.
    total: usize,
    connected: usize,
    /// Whether every unconnected member appears to be stopped, meaning that no process runs at its address.
    are_others_absent: bool,
}

/// Tracks [`Reach`] over time, to decide whether a node without a write quorum still reports ready.
#[derive(Debug, Default)]
struct Quorum {
    was_reached: bool,
    lost_since: Option<Duration>,
    absent_since: Option<Duration>,
}

impl Quorum {
    /// Records the current `reach` and returns whether the node is ready at `now`.
    fn update(&mut self, reach: Reach, now: Duration) -> bool {
        if reach.connected >= reach.needed || reach.total < reach.needed {
            self.was_reached |= reach.connected >= reach.needed;
            (self.lost_since, self.absent_since) = (None, None);
            return true;
        }
        let lost_for = now.saturating_sub(*self.lost_since.get_or_insert(now));
        self.absent_since = reach.are_others_absent.then(|| self.absent_since.unwrap_or(now));
        let absent_for = self.absent_since.map(|since| now.saturating_sub(since));
        match self.was_reached {
            true => lost_for < LOSS_TOLERATED || absent_for >= Some(ABSENCE_MAX),
            false => lost_for < START_GRACE || absent_for.is_some(),
        }
    }
}

pub(super) struct Readiness {
    /// The quorum history, and the reason why the node is not ready, if any.
    quorum: Mutex<(Quorum, Option<String>)>,
    /// What this member still waits for after a restart.
    awaited: Mutex<Option<&'static str>>,
    revision: OnceLock<String>,
    quorum_reachable: Gauge,
    disk_hanging: Gauge,
}

impl Readiness {
    pub(super) fn new(has_restarted: bool, registry: &mut Registry) -> Self {
        let (quorum_reachable, disk_hanging) = (Gauge::default(), Gauge::default());
        let help = "1 while this node reaches enough members for a write quorum";
        registry.register("narthex_ring_write_quorum_reachable", help, quorum_reachable.clone());
        let help = "1 while a write of the WAL has been waiting for the disk for 5 s or more";
        registry.register("narthex_ring_disk_hanging", help, disk_hanging.clone());
        Self {
            quorum: Mutex::default(),
            awaited: Mutex::new(has_restarted.then_some(UNREACHED)),
            revision: OnceLock::new(),
            quorum_reachable,
            disk_hanging,
        }
    }
}

/// Starts the background task that ends a restarted member's wait for its peers.
pub(super) fn start(membership: &Arc<Membership>, stop: CancellationToken) {
    if membership.readiness.awaited.lock().is_some() {
        let node = Arc::clone(membership);
        let wait = async move {
            node.wait_until_reached().await;
            node.pause_rollout().await;
            *node.readiness.awaited.lock() = None;
        };
        let task = async move { _ = stop.run_until_cancelled(wait).await };
        membership.env.spawn.task("ring-reach", Box::pin(task));
    }
}

impl Membership {
    pub(super) fn serve_reach(self: &Arc<Self>) {
        (self.handlers).serve(self, async |node, Reaches(process)| {
            Ok(node.replicator.reaches(process))
        });
        (self.handlers).serve(self, async |node, IsOutdated(revision)| {
            // The caller's return may have restored this node's quorum only a moment ago.
            node.check_writes();
            Ok(node.readiness.revision.get() != Some(&revision) && node.unready_reason().is_none())
        });
    }

    /// Names the revision of this node's deployment. Call it before [`Self::follow`].
    pub fn set_revision(&self, revision: &str) {
        self.readiness.revision.get_or_init(|| revision.to_owned());
    }

    /// Waits while some member is down and a ready member still runs another revision. That ready member serves this
    /// member's senders, so the wait never leaves the ring without a ready member.
    async fn pause_rollout(&self) {
        let Some(request) = self.readiness.revision.get().cloned().map(IsOutdated) else {
            return;
        };
        while self.replicator.peers().iter().any(|(_, is_up)| !is_up) {
            let peers = self.peer_addresses();
            let replies = join_all(peers.iter().map(|address| self.client.call(address, &request))).await;
            if !replies.contains(&Ok(true)) {
                return;
            }
            if self.readiness.awaited.lock().replace(ROLLOUT_PAUSED) != Some(ROLLOUT_PAUSED) {
                tracing::warn!("not ready yet: {ROLLOUT_PAUSED}");
            }
            self.env.clock.sleep(ROLLOUT_PAUSE).await;
        }
    }

    async fn wait_until_reached(&self) {
        while self.read_refusal().is_some() {
            self.env.clock.sleep(UNREACHED_PAUSE).await;
        }
        let (request, mut waiting) = (Reaches(self.replicator.process()), self.peer_addresses());
        let ask = async {
            // Wait only while this member is an owner, since peers write only to owners. Skip the peers that are down.
            while self.replicator.own_placement().is_some() {
                let peers = self.replicator.peers();
                waiting.retain(|address| peers.iter().any(|(peer, is_up)| peer == address && *is_up));
                let replies = join_all(waiting.iter().map(|address| self.client.call(address, &request))).await;
                let mut replies = replies.into_iter();
                waiting.retain(|_| !matches!(replies.next(), Some(Ok(true) | Err(Error::Unsupported))));
                if waiting.is_empty() {
                    return;
                }
                self.env.clock.sleep(UNREACHED_PAUSE).await;
            }
        };
        if within(&*self.env.clock, UNREACHED_MAX, ask).await.is_none() {
            let members = waiting.join(", ");
            tracing::warn!(
                members,
                "some members do not reach this node; restart no other member until they do"
            );
        }
    }

    /// Why this node is not ready although it has started, as of the last [`Self::check_writes`].
    pub fn unready_reason(&self) -> Option<String> {
        let hangs = || self.ingester.is_disk_hanging().then_some(DISK_HANGS);
        let awaited = *self.readiness.awaited.lock();
        let reason = self.unavailable_reason().or_else(hangs).or(awaited).map(str::to_owned);
        reason.or_else(|| self.readiness.quorum.lock().1.clone())
    }

    /// Updates readiness and its metrics, and returns whether a write quorum is in reach. Call it a few times a second.
    pub fn check_writes(&self) -> bool {
        let is_hanging = self.ingester.is_disk_hanging();
        self.readiness.disk_hanging.set(is_hanging.into());
        let Some((reach, unit)) = self.reach(is_hanging) else {
            self.readiness.quorum_reachable.set(0);
            return false;
        };
        let (quorum, reason) = &mut *self.readiness.quorum.lock();
        // Do not update the quorum history before the ingester is ready, so that the startup grace period begins only
        // then.
        let is_ready = !self.ingester.is_ready() || quorum.update(reach, self.monotonic());
        let (needed, connected, total) = (reach.needed, reach.connected, reach.total);
        *reason = (!is_ready)
            .then(|| format!("write quorum not reachable (need {needed} {unit}, reach {connected} of {total})"));
        self.readiness.quorum_reachable.set((connected >= needed).into());
        connected >= needed
    }

    /// Returns how much of the ring this node reaches, and the unit ("members" or "zones"). Returns `None` until the
    /// ring is known.
    fn reach(&self, is_hanging: bool) -> Option<(Reach, &'static str)> {
        let placement = self.replicator.placement()?;
        let (links, now) = (self.replicator.links(), self.monotonic());
        let hanging: Vec<String> = {
            let state = self.heartbeats.state.lock();
            let heard = state.heard.iter();
            let hanging = heard.filter(|(_, heard)| heard.is_disk_hanging && now < heard.at + REPORT_TTL);
            hanging.map(|(address, _)| address.clone()).collect()
        };
        let is_zoned = placement.is_zoned();
        let (mut all, mut connected) = (BTreeSet::new(), BTreeSet::new());
        // If this node's address has changed, the others' may have too. Finding no process at their listed addresses
        // then does not show that they are stopped.
        let mut are_others_absent = is_same_address(&self.listed_address(), &self.address);
        for (node, link) in &links {
            let unit = if is_zoned { &node.zone } else { &node.address };
            all.insert(unit);
            let is_usable = match link {
                Link::Local => !is_hanging,
                Link::Connected => !hanging.iter().any(|address| is_same_address(address, &node.address)),
                _ => false,
            };
            connected.extend(is_usable.then_some(unit));
            are_others_absent &= is_usable || *link == Link::Absent;
        }
        let reach = Reach {
            needed: Rule::new(placement.replication_factor()).accept_at().into(),
            total: all.len(),
            connected: connected.len(),
            are_others_absent,
        };
        Some((reach, if is_zoned { "zones" } else { "members" }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks steps of (second, members connected, whether the others are absent, expected readiness).
    fn check(total: usize, steps: &[(u64, usize, bool, bool)]) {
        let mut quorum = Quorum::default();
        for &(second, connected, are_others_absent, expected) in steps {
            let reach = Reach {
                needed: 2,
                total,
                connected,
                are_others_absent,
            };
            assert_eq!(
                quorum.update(reach, Duration::from_secs(second)),
                expected,
                "at {second} s"
            );
        }
    }

    #[test]
    fn partitioned_node_is_not_ready_until_it_reaches_a_quorum_again() {
        check(
            3,
            &[
                (0, 3, true, true),
                (5, 2, false, true),
                (10, 1, false, true),
                (12, 1, false, false),
                (9000, 1, false, false),
                (9001, 2, false, true),
            ],
        );
    }

    #[test]
    fn starting_node_is_ready_without_a_quorum_while_the_others_are_absent_or_for_30s() {
        check(1, &[(0, 1, true, true), (9000, 1, true, true)]);
        check(3, &[(0, 1, true, true), (9000, 1, true, true)]);
        check(3, &[(0, 1, false, true), (29, 1, false, true), (30, 1, false, false)]);
    }

    #[test]
    fn node_becomes_ready_again_once_the_others_have_been_stopped_for_a_minute() {
        check(
            3,
            &[
                (0, 3, true, true),
                (10, 1, true, true),
                (12, 1, true, false),
                (70, 1, true, true),
                (71, 1, false, false),
            ],
        );
    }
}
