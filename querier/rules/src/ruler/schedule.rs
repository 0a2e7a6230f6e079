//! The task of one group: evaluates it on schedule, and catches up in the background.

use super::{Ruler, wait::Wait};
use crate::{
    client,
    group::{Counts, Group, Progress, next_time},
    spec::GroupSpec,
};
use model::{rules::GroupStatus, tenant::Tenant};
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing_mutex::parkinglot::Mutex;

/// The identity of a group's task, and the channel and status through which it communicates with the ruler.
pub(super) struct Task {
    pub(super) id: u64,
    pub(super) tenant: Tenant,
    /// Receives new definitions of the group. `None` means that the group was removed. A closed channel means that it
    /// moved to another member.
    pub(super) changes: watch::Receiver<Option<Arc<GroupSpec>>>,
    pub(super) status: Arc<Mutex<GroupStatus>>,
    pub(super) progress: Arc<Mutex<Progress>>,
}

impl Ruler {
    fn count(&self, counts: Counts) {
        self.metrics.evaluations.inc_by(counts.evaluations);
        self.metrics.failures.inc_by(counts.failures);
        self.metrics.missed.inc_by(counts.missed);
    }

    pub(super) async fn run(self: Arc<Self>, mut group: Group, mut task: Task) {
        let clock = &self.env.clock;
        let (mut last, mut pauses) = (clock.now(), self.pause_count());
        let mut catching_up: Option<(CancellationToken, DropGuard)> = None;
        let mut wait = Wait::default();
        loop {
            let interval = group.interval_ms();
            let due = next_time(task.id, interval, last);
            let may_evaluate = async {
                loop {
                    // Sleep in short steps, to notice a clock that is set forward.
                    let step = (due - clock.now()).clamp(0, 10_000);
                    clock.sleep(Duration::from_millis(step as u64)).await;
                    if clock.now() >= due {
                        break;
                    }
                }
                self.wait_for_backlog(&mut group, &task.tenant, &mut wait).await
            };
            tokio::select! {
                biased;
                changed = task.changes.changed() => {
                    catching_up = None;
                    let spec = task.changes.borrow_and_update().clone();
                    match (spec, changed) {
                        (None, _) => break,
                        (Some(spec), Ok(())) => group.redefine(spec),
                        (Some(_), Err(_)) => {
                            drop(wait);
                            return self.finish_catching_up(task.id, group).await;
                        }
                    }
                }
                () = may_evaluate => {
                    let keep_alive = group.keep_alerts_alive();
                    let evaluate = async {
                        self.find_lags((task.id, &task.tenant), &mut group, &mut wait).await;
                        let _slot = self.slots.enter(&task.tenant).await;
                        let count = self.pause_count();
                        if std::mem::replace(&mut pauses, count) < count {
                            group.continue_after_pause();
                        }
                        last = next_time(task.id, interval, clock.now() - interval).max(due);
                        if wait.waiting.is_none() {
                            self.metrics.late.inc_by(((last - due) / interval) as u64);
                        }
                        self.count(group.evaluate_present(last).await);
                    };
                    tokio::select! { biased; () = evaluate => {}, () = keep_alive => {} }
                    wait.waiting = None;
                    self.outages.lock().note_evaluation();
                    if catching_up.as_ref().is_none_or(|(ended, _)| ended.is_cancelled()) {
                        catching_up = self.start_catching_up(&group);
                    }
                }
            }
            *task.status.lock() = group.status();
            *task.progress.lock() = group.progress();
        }
        drop((task, catching_up, wait));
        group.retire_unless_continued(clock.now().max(last + 1)).await
    }

    /// Spawns a catch-up attempt if evaluations were missed. Returns a token that is cancelled when the attempt ends,
    /// and a guard that aborts it when dropped.
    fn start_catching_up(self: &Arc<Self>, group: &Group) -> Option<(CancellationToken, DropGuard)> {
        let (catch_up, this, token) = (group.catch_up()?, self.clone(), self.stop.child_token());
        let ended = token.clone().drop_guard();
        client::spawn(&self.env, "rule-catch-up", token.clone(), async move {
            this.count(catch_up.run(this.env.clock.now()).await);
            drop(ended);
        });
        Some((token.clone(), token.drop_guard()))
    }

    /// Keeps repeating the missed evaluations of a group that moved to another member. The new owner finds only the gap
    /// after the newest sample, so earlier gaps must be filled here.
    async fn finish_catching_up(&self, id: u64, group: Group) {
        let interval = Duration::from_millis(group.interval_ms() as u64);
        let Some(catch_up) = group.hand_over() else { return };
        let is_loaded = || self.state.lock().loaded().any(|(other, ..)| other == id);
        while !catch_up.is_done() && is_loaded() {
            self.count(catch_up.run(self.env.clock.now()).await);
            self.env.clock.sleep(interval).await;
        }
    }
}
