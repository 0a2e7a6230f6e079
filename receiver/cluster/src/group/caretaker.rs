//! Keeps the group in step with the document and tells how it stands.
//!
//! One task on each member. On the leader it makes one change of the group at a time, and looks again after each; a change that cannot be
//! made now is tried again. On every member it keeps the metrics current, and ends a row of elections that
//! nobody wins.

use super::{Inner, consensus::GroupMetrics, lasting_voters};
use crate::{
    member::{MemberId, State},
    network::within,
    voters::{self, Step, next_step},
};
use futures::{FutureExt, select_biased};
use model::env::{Rng, Spawn};
use openraft::{BasicNode, ChangeMembers};
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::sync::watch;

/// How long to wait for something to happen before looking anyway.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How long to wait after a change of the group that could not be made.
const PAUSE: Duration = Duration::from_millis(200);

/// How far behind the end of the log a learner may be to become a voter.
const LAG_MAX: u64 = 100;

/// Starts the task; it ends with the group.
pub(super) fn start(inner: &Arc<Inner>, mut stop: watch::Receiver<bool>, spawn: &dyn Spawn, rng: Arc<dyn Rng>) {
    let clock = Arc::clone(&inner.network.clock);
    let mut document = inner.document.clone();
    let weak = Arc::downgrade(inner);
    let task = async move {
        let (mut leader, mut patience) = (None, Patience::default());
        loop {
            let mut metrics = weak.upgrade().and_then(|inner| Some(inner.raft().ok()?.metrics()));
            metrics.iter_mut().for_each(watch::Receiver::mark_unchanged);
            let Some(pause) = look(&weak, &mut leader, &mut patience, &*rng).await else {
                return;
            };
            let metrics_changed = async {
                match &mut metrics {
                    Some(metrics) => drop(metrics.changed().await),
                    None => std::future::pending().await,
                }
            };
            // Changes that come while one is made are not lost: the channels remember that there was one.
            let something = async {
                select_biased! {
                    _ = document.changed().fuse() => {}
                    () = metrics_changed.fuse() => {}
                    () = clock.sleep(LOOK_EVERY).fuse() => {}
                }
            };
            select_biased! {
                _ = stop.changed().fuse() => return,
                () = something.fuse() => {}
            }
            if let Some(pause) = pause {
                clock.sleep(pause).await;
            }
        }
    };
    spawn.task("cluster-caretaker", Box::pin(task));
}

/// One look at the group; `None` when it is no more, else how long to leave it alone.
async fn look(
    weak: &Weak<Inner>,
    leader: &mut Option<MemberId>,
    patience: &mut Patience,
    rng: &dyn Rng,
) -> Option<Option<Duration>> {
    let inner = weak.upgrade().filter(|inner| !*inner.stop.borrow())?;
    let metrics = inner.raft_metrics();
    tell(&inner, &metrics, leader);
    if let Some(reason) = inner.stopped() {
        inner.resume(reason).await;
        return Some(Some(LOOK_EVERY));
    }
    let now = inner.network.clock.monotonic();
    if patience.is_over(now, metrics.current_leader.is_some(), inner.settings.election, rng)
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
    match within(&*inner.network.clock, inner.settings.propose_limit, take(&inner, &step)).await {
        Some(Ok(())) => {
            tracing::info!(?step, "changed the set of voters");
            Some(None)
        }
        Some(Err(error)) => {
            tracing::debug!(?step, error, "cannot change the set of voters yet");
            Some(Some(PAUSE))
        }
        None => Some(Some(PAUSE)),
    }
}

/// How long a member still waits until it asks for an election of its own.
///
/// Each draws its time-out once, when it starts. Two that drew about the same one stand at the same moment, again and again, and none wins. So
/// who has been without a leader for long stands once more, at a moment that is drawn anew each time.
#[derive(Default)]
struct Patience(Option<Duration>);

impl Patience {
    /// Whether it ends at `now`; `election` is the shortest time-out.
    fn is_over(&mut self, now: Duration, has_leader: bool, election: Duration, rng: &dyn Rng) -> bool {
        if has_leader {
            self.0 = None;
            return false;
        }
        if self.0.is_some_and(|end| now < end) {
            return false;
        }
        let more = election.mul_f64(2.0 + 2.0 * (rng.next_u64() as f64 / u64::MAX as f64));
        self.0.replace(now + more).is_some()
    }
}

fn plan(inner: &Inner, metrics: &GroupMetrics) -> Option<Step> {
    let document = Arc::clone(&inner.document.borrow());
    let membership = metrics.membership_config.membership();
    // Before it is founded the ring has a group of one and no members.
    if document.epoch == 0 {
        return None;
    }
    let last = metrics.last_log_index.unwrap_or(0);
    let replication = metrics.replication.iter().flatten();
    let close = replication.filter(|(_, log_id)| log_id.is_some_and(|log_id| log_id.index + LAG_MAX >= last));
    let group = voters::Group {
        leader: inner.id,
        voters: membership.voter_ids().collect(),
        between: membership.get_joint_config().len() > 1,
        learners: membership.learner_ids().collect(),
        caught_up: close.map(|(id, _)| *id).chain([inner.id]).collect(),
    };
    next_step(&document, &group)
}

async fn take(inner: &Inner, step: &Step) -> Result<(), String> {
    let raft = inner.raft()?;
    let result = match step.clone() {
        Step::Add(id, address) => raft.add_learner(id, BasicNode::new(address), false).await,
        Step::Vote(voters) => raft.change_membership(voters, true).await,
        Step::Forget(gone) => raft.change_membership(ChangeMembers::RemoveNodes(gone), true).await,
    };
    result.map(drop).map_err(|error| error.to_string())
}

/// Brings the metrics up to date and logs a change of the leader.
fn tell(inner: &Inner, metrics: &GroupMetrics, leader: &mut Option<MemberId>) {
    let ours = &inner.metrics;
    let document = Arc::clone(&inner.document.borrow());
    ours.epoch.set(document.epoch as i64);
    for state in [State::Joining, State::Active, State::Leaving, State::Gone] {
        ours.set_members(
            state,
            document.members.iter().filter(|member| member.state == state).count(),
        );
    }
    let leads = metrics.current_leader == Some(inner.id);
    // A leader whom most do not answer any more still takes itself for one; two elections later others may have another.
    let silence = metrics.millis_since_quorum_ack.map(Duration::from_millis);
    let is_alone = leads && silence.is_some_and(|silence| silence > 2 * inner.settings.election);
    ours.is_leader.set(i64::from(leads && !is_alone));
    ours.has_leader
        .set(i64::from(metrics.current_leader.is_some() && !is_alone));
    ours.voters
        .set(lasting_voters(metrics.membership_config.membership()).len() as i64);
    ours.term.set(metrics.current_term as i64);
    ours.stopped.set(i64::from(metrics.running_state.is_err()));
    if is_alone {
        if leader.take().is_some() {
            tracing::warn!("a majority of the ring is unreachable: the ring cannot be changed until it returns");
        }
        return;
    }
    if metrics.current_leader.is_some() && metrics.current_leader != *leader {
        *leader = metrics.current_leader;
        ours.leader_changes.inc();
        tracing::info!(leader = ?leader.map(MemberId::get), term = metrics.current_term, "the ring has a leader");
    }
}
