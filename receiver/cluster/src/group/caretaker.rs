//! A background task on each member that reconciles the Raft membership with the document.
//!
//! On the leader it makes one membership change at a time and re-plans after each; failed changes are retried. On every
//! member it updates the metrics and breaks repeated split votes.

use super::{Inner, consensus::GroupMetrics, stable_voters};
use crate::{
    member::{MemberId, State},
    voters::{self, Step, next_step},
};
use futures::{FutureExt, select_biased};
use model::env::within;
use model::env::{Rng, Spawn};
use openraft::{BasicNode, ChangeMembers};
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::sync::watch;

/// Longest interval between ticks when neither the document nor the Raft metrics change.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before retrying a failed membership change.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Maximum number of log entries that a learner may lag and still become a voter.
const LAG_MAX: u64 = 100;

/// Spawns the task, which ends when the group stops.
pub(super) fn start(inner: &Arc<Inner>, mut stop: watch::Receiver<bool>, spawn: &dyn Spawn, rng: Arc<dyn Rng>) {
    let clock = Arc::clone(&inner.network.clock);
    let mut document = inner.document.clone();
    let weak = Arc::downgrade(inner);
    let task = async move {
        let (mut leader, mut election_timer) = (None, ElectionTimer::default());
        loop {
            let mut metrics = weak.upgrade().and_then(|inner| Some(inner.raft().ok()?.metrics()));
            metrics.iter_mut().for_each(watch::Receiver::mark_unchanged);
            let Some(pause) = tick(&weak, &mut leader, &mut election_timer, &*rng).await else {
                return;
            };
            let metrics_changed = async {
                match &mut metrics {
                    Some(metrics) => drop(metrics.changed().await),
                    None => std::future::pending().await,
                }
            };
            // Changes during a tick are not lost, because watch channels stay marked as changed.
            let wakeup = async {
                select_biased! {
                    _ = document.changed().fuse() => {}
                    () = metrics_changed.fuse() => {}
                    () = clock.sleep(TICK_INTERVAL).fuse() => {}
                }
            };
            select_biased! {
                _ = stop.changed().fuse() => return,
                () = wakeup.fuse() => {}
            }
            if let Some(pause) = pause {
                clock.sleep(pause).await;
            }
        }
    };
    spawn.service("cluster-caretaker", Box::pin(task));
}

/// Runs one reconciliation step. Returns `None` if the group has stopped, otherwise an optional delay before the next
/// step.
async fn tick(
    weak: &Weak<Inner>,
    leader: &mut Option<MemberId>,
    election_timer: &mut ElectionTimer,
    rng: &dyn Rng,
) -> Option<Option<Duration>> {
    let inner = weak.upgrade().filter(|inner| !*inner.stop.borrow())?;
    inner.propagate_panic().await;
    let metrics = inner.raft_metrics();
    update_metrics(&inner, &metrics, leader);
    if let Some(reason) = inner.stopped() {
        inner.resume(reason).await;
        return Some(Some(TICK_INTERVAL));
    }
    let now = inner.network.clock.monotonic();
    if election_timer.has_expired(now, metrics.current_leader.is_some(), inner.settings.election, rng)
        && let Ok(raft) = inner.raft()
        && let Err(error) = raft.trigger().elect().await
    {
        tracing::debug!(%error, "cannot start an election");
    }
    if !inner.is_leader() {
        return Some(None);
    }
    let Some(step) = plan(&inner, &metrics) else {
        return Some(None);
    };
    match within(
        &*inner.network.clock,
        inner.settings.propose_limit,
        apply_step(&inner, &step),
    )
    .await
    {
        Some(Ok(())) => {
            tracing::info!(?step, "changed the set of voters");
            Some(None)
        }
        Some(Err(error)) => {
            tracing::debug!(?step, error, "cannot change the set of voters yet");
            Some(Some(RETRY_DELAY))
        }
        None => Some(Some(RETRY_DELAY)),
    }
}

/// The deadline at which a leaderless member triggers an extra election.
///
/// Each member draws its election timeout once, at startup. Two members with similar timeouts can split the vote
/// indefinitely, so this deadline is drawn anew for every attempt.
#[derive(Default)]
struct ElectionTimer(Option<Duration>);

impl ElectionTimer {
    /// Returns whether the deadline has passed at `now`, and rearms it if so. `election` is the base election timeout.
    fn has_expired(&mut self, now: Duration, has_leader: bool, election: Duration, rng: &dyn Rng) -> bool {
        if has_leader {
            self.0 = None;
            return false;
        }
        if self.0.is_some_and(|end| now < end) {
            return false;
        }
        let delay = election.mul_f64(2.0 + 2.0 * (rng.next_u64() as f64 / u64::MAX as f64));
        self.0.replace(now + delay).is_some()
    }
}

fn plan(inner: &Inner, metrics: &GroupMetrics) -> Option<Step> {
    let document = Arc::clone(&inner.document.borrow());
    let membership = metrics.membership_config.membership();
    // Before bootstrap completes, Raft has one node but the document has no members.
    if document.epoch == 0 {
        return None;
    }
    let last = metrics.last_log_index.unwrap_or(0);
    let replication = metrics.replication.iter().flatten();
    let close = replication.filter(|(_, log_id)| log_id.is_some_and(|log_id| log_id.index + LAG_MAX >= last));
    let group = voters::Group {
        leader: inner.id,
        voters: membership.voter_ids().collect(),
        is_joint: membership.get_joint_config().len() > 1,
        learners: membership.learner_ids().collect(),
        caught_up: close.map(|(id, _)| *id).chain([inner.id]).collect(),
    };
    next_step(&document, &group)
}

async fn apply_step(inner: &Inner, step: &Step) -> Result<(), String> {
    let raft = inner.raft()?;
    let result = match step.clone() {
        Step::Add(id, address) => raft.add_learner(id, BasicNode::new(address), false).await,
        Step::Vote(voters) => raft.change_membership(voters, true).await,
        Step::Forget(gone) => raft.change_membership(ChangeMembers::RemoveNodes(gone), true).await,
    };
    result.map(drop).map_err(|error| error.to_string())
}

/// Updates the metrics and logs leader changes.
fn update_metrics(inner: &Inner, metrics: &GroupMetrics, leader: &mut Option<MemberId>) {
    let exported = &inner.metrics;
    let document = Arc::clone(&inner.document.borrow());
    exported.epoch.set(document.epoch as i64);
    for state in [State::Joining, State::Active, State::Leaving, State::Gone] {
        exported.set_members(
            state,
            document.members.iter().filter(|member| member.state == state).count(),
        );
    }
    let leads = metrics.current_leader == Some(inner.id);
    // A leader without a quorum still considers itself leader. After two election timeouts, the others may have
    // replaced it.
    let silence = metrics.millis_since_quorum_ack.map(Duration::from_millis);
    let lacks_quorum = leads && silence.is_some_and(|silence| silence > 2 * inner.settings.election);
    exported.is_leader.set(i64::from(leads && !lacks_quorum));
    exported
        .has_leader
        .set(i64::from(metrics.current_leader.is_some() && !lacks_quorum));
    exported
        .voters
        .set(stable_voters(metrics.membership_config.membership()).len() as i64);
    exported.term.set(metrics.current_term as i64);
    exported.stopped.set(i64::from(metrics.running_state.is_err()));
    if lacks_quorum {
        if leader.take().is_some() {
            tracing::warn!("a majority of the ring is unreachable: the ring cannot be changed until it returns");
        }
        return;
    }
    if metrics.current_leader.is_some() && metrics.current_leader != *leader {
        *leader = metrics.current_leader;
        exported.leader_changes.inc();
        tracing::info!(leader = ?leader.map(MemberId::get), term = metrics.current_term, "the ring has a leader");
    }
}
