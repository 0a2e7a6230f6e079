//! Notices pauses and outages, and delays groups after an outage until the backlog of senders has arrived.

use super::Ruler;
use crate::{
    backend::Failure,
    group::{GAP_MIN_MS, Group},
    outage::{Ingestion, Outage, Outages, Saved},
};
use model::{
    env::{Env, within},
    quota::offload,
    tenant::Tenant,
    time::Timestamp,
};
use std::{path::Path, sync::Arc, time::Duration};
use tracing_mutex::parkinglot::MutexGuard;

const HEARTBEAT: Duration = Duration::from_secs(1);

/// How often a process checks whether writes are possible, and how long it waits for a querier to tell.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// How often the file for the next process is compared with the state.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// A query that matches nothing, but fails if recent samples are unreadable.
const PROBE: &str = "narthex_rule_probe";

/// Bounds of the time between two checks of a group's input. Within them, it is a quarter of the group's interval.
const CHECK_INTERVAL_MS: (i64, i64) = (1_000, 5_000);

/// Counts how often the process was paused or its clock jumped ahead.
#[derive(Default)]
pub(super) struct Pauses {
    last_seen: Option<Timestamp>,
    count: u64,
}

/// Counts a group as waiting until it is dropped.
pub(super) struct Waiting(Arc<Ruler>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.outages.lock().end_wait();
    }
}

/// A group's progress in waiting, which outlasts a change of its definition.
#[derive(Default)]
pub(super) struct Wait {
    /// The end of the last outage that the group has finished waiting for.
    finished: Option<Timestamp>,
    pub(super) waiting: Option<Waiting>,
    /// The end of the last outage after which the group's recorded input has caught up.
    pub(super) caught_up: Option<Timestamp>,
}

/// Reads what the previous process saved. Without it, the wait is only less precise.
pub(super) fn read(path: &Path, env: &Env) -> Saved {
    let json = env.fs.read(path).unwrap_or_default();
    serde_json::from_slice(&json).unwrap_or_default()
}

impl Ruler {
    pub(super) fn pause_count(&self) -> u64 {
        let mut pauses = self.pauses.lock();
        let now = self.env.clock.now();
        if (pauses.last_seen.replace(now)).is_some_and(|seen| now - seen > GAP_MIN_MS) {
            pauses.count += 1;
            self.outages.lock().interrupt();
        }
        pauses.count
    }

    pub(super) async fn follow_pauses(&self) {
        loop {
            self.pause_count();
            self.env.clock.sleep(HEARTBEAT).await;
        }
    }

    /// The outages, including any pause of the process that has just ended.
    pub(super) fn outages(&self) -> MutexGuard<'_, Outages> {
        self.pause_count();
        let is_new = matches!(&self.ingestion, Ingestion::Local(ring) if ring.is_new());
        let mut outages = self.outages.lock();
        outages.is_new = is_new;
        outages
    }

    /// Returns the last time in which this process could not store samples, or `None` if it cannot now.
    pub fn last_outage(&self) -> Option<Outage> {
        let Ingestion::Local(ring) = &self.ingestion else {
            return None;
        };
        let is_writable = ring.is_writable();
        let mut outages = self.outages();
        outages.observe(is_writable, self.env.clock.now());
        outages.last()
    }

    /// Whether a loaded group would wait after an outage.
    fn may_wait(&self) -> bool {
        let (state, options) = (self.state.lock(), &self.context.options);
        state.loaded().any(|(.., spec)| options.offset_ms(spec) > 0)
    }

    async fn probe(&self) {
        let is_writable = match &self.ingestion {
            Ingestion::Local(ring) => ring.is_writable(),
            Ingestion::Remote if !self.may_wait() => return,
            Ingestion::Remote => {
                let (tenant, clock) = (&self.files.default_tenant, &*self.env.clock);
                let query = self.context.source.query_internal(tenant, PROBE, clock.now(), false);
                // A querier that is only slow says nothing about writes.
                let Some(result) = within(clock, PROBE_INTERVAL, query).await else {
                    return;
                };
                !matches!(result, Err(Failure::Temporary(_)))
            }
        };
        self.outages().observe(is_writable, self.env.clock.now());
    }

    pub(super) async fn follow_writes(&self) {
        loop {
            self.probe().await;
            self.env.clock.sleep(PROBE_INTERVAL).await;
        }
    }

    pub(super) async fn save_outages(&self, path: Option<&Path>) {
        let Some(path) = path else { return };
        let mut written = self.outages.lock().saved();
        loop {
            self.env.clock.sleep(SAVE_INTERVAL).await;
            let saved = self.outages.lock().saved();
            if std::mem::replace(&mut written, saved) == saved || !self.may_wait() {
                continue;
            }
            let (fs, file) = (self.env.fs.clone(), path.to_owned());
            let write = move || storage::file::replace(&*fs, &file, &serde_json::to_vec(&saved)?);
            if let Some(Err(error)) = offload(&*self.env.spawn, "rule-wait", write).await {
                tracing::warn!(%error, "cannot write {}", path.display());
            }
        }
    }

    /// Returns the outage for which rules may wait now, and until when.
    async fn recent_outage(&self) -> Option<(Outage, Timestamp)> {
        if !self.outages().is_writable() {
            self.probe().await;
        }
        let recent = || self.outages().recent(self.env.clock.now());
        recent()?;
        if let Ingestion::Local(ring) = &self.ingestion {
            let _only_one = self.comparing.lock().await;
            let (own, _) = recent()?;
            if !self.outages().is_compared() {
                let others = ring.outages().await;
                self.outages().compare(own, &others);
            }
        }
        recent().filter(|(outage, _)| !outage.is_first)
    }

    /// Returns once `group` may be evaluated: at once, unless an outage has just ended and the group's input still lags.
    /// Firing alerts are resent meanwhile.
    pub(super) async fn wait_for_backlog(self: &Arc<Self>, group: &mut Group, tenant: &Tenant, wait: &mut Wait) {
        if !group.has_offset() {
            return;
        }
        let keep_alive = group.keep_alerts_alive();
        tokio::select! { biased; () = self.poll_backlog(group, tenant, wait) => {}, () = keep_alive => {} }
    }

    async fn poll_backlog(self: &Arc<Self>, group: &mut Group, tenant: &Tenant, wait: &mut Wait) {
        let (clock, mut current) = (&*self.env.clock, None);
        let pause = (group.interval_ms() / 4).clamp(CHECK_INTERVAL_MS.0, CHECK_INTERVAL_MS.1);
        while let Some((outage, deadline)) = self.recent_outage().await {
            if wait.finished == Some(outage.ended) {
                return;
            }
            let arrival = match &mut current {
                Some((awaited, arrival)) if *awaited == outage => arrival,
                other => &mut other.insert((outage, group.arrival(outage).await)).1,
            };
            let check = async {
                let slot = self.slots.enter(tenant).await;
                if arrival.is_complete().await {
                    return true;
                }
                wait.waiting.get_or_insert_with(|| self.begin_wait(deadline));
                group.recall_firing().await;
                drop(slot);
                clock.sleep(Duration::from_millis(pause as u64)).await;
                false
            };
            let left = Duration::from_millis((deadline - clock.now()).max(0) as u64);
            if within(clock, left, check).await != Some(false) {
                return wait.finished = Some(outage.ended);
            }
        }
    }

    fn begin_wait(self: &Arc<Self>, deadline: Timestamp) -> Waiting {
        if self.outages.lock().begin_wait(deadline) {
            let seconds_max = (deadline - self.env.clock.now()) / 1000;
            tracing::info!(seconds_max, "rules wait for the samples that senders could not write");
        }
        Waiting(self.clone())
    }
}
