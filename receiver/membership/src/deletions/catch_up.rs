//! Applies the deletions and cancellations that this node missed, and drops undo copies that are no longer needed.
//!
//! A request names the members that it is meant for, so a new member or another ring in the same bucket ignores it. A
//! member finds requests in the bucket and at its peers; either source is enough. It checks before it starts serving,
//! before each upload, and periodically. If neither source responds, it serves anyway, so that an outage does not stop
//! alerting.

use super::{Deletions, messages::Message, text};
use futures::future::join_all;
use model::{admin::Cancellation, tenant::Tenant, time::Timestamp};
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use storage::bucket::{
    BucketError, Corrections, Decision, DeletionIndex, DeletionRequest, DeletionState, clear_undo_staging,
    decide_deletion, read_decision, read_deletion,
};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;
use ulid::Ulid;

/// Timeouts of the checks for missed deletions. At startup one timeout covers the bucket and the peers; later checks
/// have one for peers and one for the bucket.
const START_TIMEOUT: Duration = Duration::from_secs(2);
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
const BUCKET_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for updating the deletion requests in the bucket. It is long because an update lists all blocks.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(600);

/// The interval between polls of peers, the pause before a retry if none responded, and the number of peers per poll.
const PEER_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const PEERS_POLLED: usize = 3;

const REPLAY_PAUSE: Duration = Duration::from_millis(10);

/// How long after its cancellation deadline a deletion is made final, in milliseconds. The delay allows for clock skew.
const FINAL_AFTER_MS: i64 = 60_000;

/// The delay used instead of `FINAL_AFTER_MS` while no peer responds, in milliseconds. It is long because a peer with
/// another bucket may know of a cancellation.
const FINAL_ALONE_AFTER_MS: i64 = 7 * 24 * 3_600_000;

/// How long the node that takes a purge normally needs to store it in the bucket, in milliseconds.
const STORED_WITHIN_MS: i64 = 120_000;

pub(super) struct State {
    /// Maps each request already read from the bucket to the id of its deletion, or to `None` if it is not meant for
    /// this node.
    seen: Mutex<BTreeMap<Ulid, Option<Ulid>>>,
    wake: Notify,
    /// Number of deletions and cancellations that could not be applied in the last attempt.
    failing: Gauge,
    caught_up: Counter,
}

impl State {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let (failing, caught_up) = (Gauge::default(), Counter::default());
        let help = "Deletions and cancellations that this node missed and has failed to apply";
        registry.register("narthex_deletions_failing", help, failing.clone());
        let help = "Deletions and cancellations that this node applied after it had missed them";
        registry.register("narthex_deletions_caught_up", help, caught_up.clone());
        Self {
            seen: Mutex::default(),
            wake: Notify::new(),
            failing,
            caught_up,
        }
    }
}

/// Deletions and decisions (cancelled or final) found in the bucket or at peers, which this node's records may lack.
#[derive(Default)]
struct News {
    /// Deletions that are meant for this node.
    requests: BTreeMap<Ulid, DeletionRequest>,
    decisions: BTreeMap<Ulid, Decision>,
    /// Ids of the deletions whose request in the bucket is currently applied by readers.
    active: BTreeSet<Ulid>,
}

/// State that is carried from one check to the next.
#[derive(Default)]
struct Progress {
    /// Digest of the last list of deletions received from a peer.
    digest: Option<u64>,
    /// Deletions and cancellations that failed to apply and are retried in the next check.
    failed: Vec<(DeletionRequest, Option<Decision>)>,
    /// Index of the first peer to poll next. It advances with each check, so that all peers are polled in turn.
    peer_offset: usize,
    /// When the bucket is next checked, on the monotonic clock.
    bucket_at: Duration,
    /// Ids of cancelled deletions that this node's bucket has already made final, so that the cancellation cannot be
    /// recorded there.
    irreversible: BTreeSet<Ulid>,
}

pub(super) fn start(deletions: &Arc<Deletions>, stop: CancellationToken) {
    if deletions.follows_ring() {
        deletions.ingester.deletions_since();
        deletions.ingester.set_catching_up(deletions.membership.had_peers());
        let this = Arc::downgrade(deletions);
        deletions.ingester.check_uploads_with(move || {
            let this = this.upgrade();
            Box::pin(async move { this.ok_or("the node is shutting down")?.check_uploads().await })
        });
    }
    let this = Arc::clone(deletions);
    let follow = async move { stop.run_until_cancelled(this.follow()).await.unwrap_or_default() };
    deletions.env.spawn.service("deletions", Box::pin(follow));
}

impl Deletions {
    fn follows_ring(&self) -> bool {
        self.settings.is_enabled && self.membership.has_ring()
    }

    async fn follow(&self) {
        let (clock, mut progress) = (&self.env.clock, Progress::default());
        while !self.ingester.is_replayed() {
            clock.sleep(REPLAY_PAUSE).await;
        }
        let mut is_reached = self.check(&mut progress, true).await;
        self.ingester.set_catching_up(false);
        loop {
            let pause = if is_reached { PEER_INTERVAL } else { RETRY_PAUSE };
            tokio::select! {
                biased;
                () = self.catch_up.wake.notified() => progress.bucket_at = Duration::ZERO,
                () = clock.sleep(pause.min(self.settings.interval.max(RETRY_PAUSE))) => {}
            }
            is_reached = self.check(&mut progress, false).await;
        }
    }

    /// Returns an error, which delays uploads, while the bucket has a deletion that this node has not applied. Uploads
    /// continue if the bucket cannot be read or applying the deletion fails, for example on a full disk that only
    /// uploads can free. A later check then extends the deletion to the new blocks.
    async fn check_uploads(&self) -> Result<(), String> {
        if !self.ingester.is_replayed() || self.catch_up.failing.get() > 0 {
            return Ok(());
        }
        let news = self.within(BUCKET_TIMEOUT, self.read_bucket()).await;
        let Some(id) = news.ok().and_then(|news| news.requests.into_keys().next()) else {
            return Ok(());
        };
        self.catch_up.wake.notify_one();
        Err(format!(
            "uploads wait until deletion {id}, which this node missed, is applied"
        ))
    }

    async fn read_bucket(&self) -> Result<News, String> {
        let bucket = self.ingester.bucket();
        let index = DeletionIndex::list(&*bucket).await.map_err(text)?;
        let records = self.ingester.deletion_records();
        let states = BTreeMap::from_iter(records.iter().map(|record| (record.request.id(), record.state)));
        let times = BTreeSet::from_iter(states.keys().map(Ulid::timestamp_ms));
        let since = self.follows_ring().then(|| self.ingester.deletions_since());
        let (names, mut news) = (self.membership.own_deletion_names(), News::default());
        for id in index.active() {
            let is_recent = since.is_some_and(|since| id.timestamp_ms() as Timestamp >= since);
            let seen = self.catch_up.seen.lock().get(&id).copied();
            match seen.or(states.contains_key(&id).then_some(Some(id))) {
                Some(None) => continue,
                Some(Some(deletion)) if states.contains_key(&deletion) => {
                    news.active.insert(deletion);
                    continue;
                }
                _ if !is_recent && !times.contains(&id.timestamp_ms()) => continue,
                _ => {}
            }
            let request = match read_deletion(&*bucket, id).await {
                Ok(Some(request)) => request.whole(),
                // Skip an unreadable request; the store gateway reports it.
                Ok(None) | Err(BucketError::Invalid { .. }) => continue,
                Err(error) => return Err(text(error)),
            };
            let is_known = states.contains_key(&request.id());
            let is_ours = is_known || (is_recent && names.iter().any(|name| request.names_member(name)));
            self.catch_up.seen.lock().insert(id, is_ours.then_some(request.id()));
            news.active.extend(is_ours.then_some(request.id()));
            if is_ours && !is_known {
                news.requests.insert(request.id(), request);
            }
        }
        let undecided = states.iter().filter(|(_, state)| **state == DeletionState::Undecided);
        let open = Vec::from_iter(undecided.map(|(id, _)| id).chain(news.requests.keys()).copied());
        for id in open.into_iter().filter(|id| index.is_decided(*id)) {
            let decision = read_decision(&*bucket, id).await.map_err(text)?;
            news.decisions.extend(decision.map(|decision| (id, decision)));
        }
        Ok(news)
    }

    /// Fetches the deletions that peers know. Returns them, the digest of a peer's list, and whether any peer responded
    /// (true if there are no peers).
    async fn poll_peers(&self, progress: &Progress, is_start: bool) -> (News, Option<u64>, bool) {
        let (mut news, mut digest) = (News::default(), None);
        let peers = Vec::from_iter(self.follows_ring().then(|| self.others()).into_iter().flatten());
        if peers.is_empty() {
            return (news, None, true);
        }
        let (count, timeout) = match is_start {
            true => (peers.len(), START_TIMEOUT),
            false => (peers.len().min(PEERS_POLLED), PEER_TIMEOUT),
        };
        let message = Message::List {
            names: self.membership.own_deletion_names(),
            since: self.ingester.deletions_since(),
            digest: progress.digest,
        };
        let polled = peers
            .iter()
            .cycle()
            .skip(progress.peer_offset % peers.len())
            .take(count);
        let calls: Vec<_> = polled.map(|address| self.send(address, &message, timeout)).collect();
        for outcome in join_all(calls).await.into_iter().flatten() {
            digest = Some(outcome.digest);
            for (request, is_cancelled) in outcome.deletions {
                if is_cancelled {
                    let decision = Decision::cancel(request.created(), Corrections::default());
                    news.decisions.insert(request.id(), decision);
                }
                news.requests.insert(request.id(), request);
            }
        }
        (news, digest, digest.is_some())
    }

    /// Checks the bucket and peers for missed deletions and cancellations, and applies them. Returns whether a peer
    /// responded.
    async fn check(&self, progress: &mut Progress, is_start: bool) -> bool {
        let records = self.ingester.deletion_records();
        let is_needed = self.follows_ring() || !records.is_empty();
        let is_due = is_needed && self.env.clock.monotonic() >= progress.bucket_at;
        let timeout = if is_start { START_TIMEOUT } else { BUCKET_TIMEOUT };
        let read_bucket = async || {
            let read = self.within(timeout, self.read_bucket()).await;
            read.inspect_err(|reason| tracing::debug!(reason, "cannot check the bucket for missed deletions"))
                .ok()
        };
        let from_bucket = async { if is_due { read_bucket().await } else { None } };
        let (mut from_bucket, (mut news, digest, is_reached)) =
            futures::join!(from_bucket, self.poll_peers(progress, is_start));
        let state_of = |id: &Ulid| {
            let found = records.binary_search_by_key(id, |record| record.request.id());
            found.ok().map(|position| records[position].state)
        };
        // If a peer reports that a deletion was cancelled or made final, read the bucket too: only the bucket records
        // which newer samples take precedence over the samples that a cancellation restores.
        let is_new = |id: &Ulid| state_of(id) == Some(DeletionState::Undecided);
        if !is_due && news.decisions.keys().any(is_new) {
            from_bucket = self
                .within(PEER_TIMEOUT, async { Ok(read_bucket().await) })
                .await
                .ok()
                .flatten();
        }
        let has_bucket = from_bucket.is_some();
        if is_due {
            let pause = if has_bucket {
                self.settings.interval
            } else {
                self.settings.interval.min(PEER_INTERVAL)
            };
            progress.bucket_at = self.env.clock.monotonic() + pause;
        }
        if let Some(stored) = from_bucket {
            news.requests.extend(stored.requests);
            news.active = stored.active;
            for (id, decision) in stored.decisions {
                // Prefer the decision in this node's bucket. The exception is if the bucket has made the deletion final
                // and a peer also reported a decision: a cancellation in a peer's bucket still applies to this node's
                // head.
                if decision.state == DeletionState::Cancelled || !news.decisions.contains_key(&id) {
                    news.decisions.insert(id, decision);
                }
            }
        }
        for (request, decision) in std::mem::take(&mut progress.failed) {
            if let Some(decision) = decision {
                news.decisions.entry(request.id()).or_insert(decision);
            }
            news.requests.insert(request.id(), request);
        }
        let failed = self.apply(&news).await;
        let with_decision = |request: &DeletionRequest| (request.clone(), news.decisions.get(&request.id()).cloned());
        progress.failed = failed.iter().map(with_decision).collect();
        self.catch_up.failing.set(failed.len() as i64);
        if self.follows_ring() {
            self.ingester.set_unapplied_deletions(&failed);
        }
        progress.digest = digest.or(progress.digest);
        progress.peer_offset += PEERS_POLLED;
        let has_uncovered = || {
            self.ingester
                .deletion_records()
                .iter()
                .any(|record| record.uncovered.is_some())
        };
        if has_bucket {
            let updated = self.update_bucket(&news, &failed, is_reached, progress);
            let timeout = if is_start { START_TIMEOUT } else { UPDATE_TIMEOUT };
            if let Err(reason) = self.within(timeout, updated).await {
                progress.bucket_at = progress.bucket_at.min(self.env.clock.monotonic() + RETRY_PAUSE);
                tracing::warn!(
                    reason,
                    "cannot bring the bucket's deletion requests up to date; retrying"
                );
            }
        } else if !is_due && has_uncovered() {
            self.catch_up.wake.notify_one();
        }
        is_reached
    }

    /// Applies the deletions and cancellations in `news` to the head and the local blocks. Returns the requests that
    /// failed.
    async fn apply(&self, news: &News) -> Vec<DeletionRequest> {
        let records = self.ingester.deletion_records();
        let records = BTreeMap::from_iter(records.iter().map(|record| (record.request.id(), record)));
        let mut requests = BTreeMap::from_iter(news.requests.iter().map(|(id, request)| (*id, request)));
        requests.extend(records.iter().map(|(id, record)| (*id, &record.request)));
        let (mut deletions, mut cancellations, mut failed) = (Vec::new(), Vec::new(), Vec::new());
        for (id, request) in requests {
            let (record, decision) = (records.get(&id), news.decisions.get(&id));
            let is_cancelled = |state: DeletionState| state == DeletionState::Cancelled;
            if let Some(record) = record.filter(|record| is_cancelled(record.state)) {
                cancellations.extend(record.has_undo().then(|| (request, Corrections::default())));
            } else if let Some(decision) = decision.filter(|decision| is_cancelled(decision.state)) {
                cancellations.push((request, decision.corrections.clone()));
            } else if self.settings.is_enabled && record.is_none_or(|record| !record.is_applied) {
                deletions.push((
                    request,
                    decision.map_or(DeletionState::Undecided, |decision| decision.state),
                ));
            }
        }
        let mut note = |request: &DeletionRequest, what: &str, result: Result<(), String>| {
            let (id, tenant) = (request.id(), request.tenant());
            match result {
                Ok(()) => {
                    tracing::info!(deletion = %id, tenant, "applied a {what} that this node had missed");
                    self.catch_up.caught_up.inc();
                }
                Err(reason) => {
                    tracing::error!(deletion = %id, tenant, reason, "cannot apply a {what} that this node missed; retrying");
                    failed.push(request.clone());
                }
            }
        };
        // Apply deletions before cancellations. Otherwise a cancellation could briefly restore a sample that another
        // deletion also deletes.
        for (request, state) in deletions {
            let applied = self.ingester.apply_missed_deletion(request, state).await;
            if request.is_purge() {
                // The Pushgateway retries by itself, and writes nothing meanwhile.
                drop(self.purge_groups(Some(request)).await);
            }
            note(request, "deletion", applied.map_err(text));
        }
        for (request, corrections) in cancellations {
            let restored = self.ingester.restore_deletion(request, corrections).await;
            let log = |warning: String| tracing::warn!(deletion = %request.id(), "{warning}");
            let restored = restored.map(|warnings| warnings.into_iter().for_each(log));
            note(request, "cancellation", restored.map_err(text));
        }
        failed
    }

    /// Extends deletion requests to the blocks that this node uploaded, records cancellations in its bucket, and makes
    /// expired deletions final.
    async fn update_bucket(
        &self,
        news: &News,
        failed: &[DeletionRequest],
        has_peer: bool,
        progress: &mut Progress,
    ) -> Result<(), String> {
        let is_cancelled = |id| {
            news.decisions
                .get(&id)
                .is_some_and(|it| it.state == DeletionState::Cancelled)
        };
        for request in failed.iter().filter(|request| !is_cancelled(request.id())) {
            let blocks = self.ingester.blocks(&Tenant::new(request.tenant()).map_err(text)?);
            let local = blocks.iter().map(|meta| meta.ulid).collect();
            self.gateway.extend_deletion(request, &local).await?;
        }
        let margin = if has_peer { FINAL_AFTER_MS } else { FINAL_ALONE_AFTER_MS };
        for record in self.ingester.deletion_records() {
            let (request, id, now) = (&record.request, record.request.id(), self.env.clock.now());
            self.ingester.discard_purged_uploads(id).await.map_err(text)?;
            // Leave a purge that arrived in time to the node that is still storing it.
            let is_due = |local: &&BTreeSet<Ulid>| {
                !request.is_purge() || !local.is_empty() || now >= request.created().saturating_add(STORED_WITHIN_MS)
            };
            if let Some(local) = record.uncovered.as_ref().filter(is_due) {
                self.gateway.extend_deletion(request, local).await?;
                self.ingester.note_deletion_covered(id).await.map_err(text)?;
            }
            let is_active = news.active.contains(&id) && !progress.irreversible.contains(&id);
            if record.state == DeletionState::Cancelled && is_active {
                let decision = Decision::cancel(request.created(), Corrections::default());
                let tenant = Tenant::new(request.tenant()).map_err(text)?;
                if let Cancellation::Refused(reason) = self.gateway.cancel_deletion(&tenant, id, &decision).await? {
                    tracing::error!(reason, "a cancellation came too late for this node's bucket");
                    progress.irreversible.insert(id);
                }
            }
            if record.state == DeletionState::Undecided {
                let mut state = news.decisions.get(&id).map(|decision| decision.state);
                let until = request.cancellable_until().unwrap_or_default();
                if state.is_none() && now >= until.saturating_add(margin) {
                    let decided = decide_deletion(&*self.ingester.bucket(), id, &Decision::finalize(now)).await;
                    state = Some(decided.map_err(text)?.state);
                }
                if state == Some(DeletionState::Final) {
                    if record.has_undo() {
                        // Remove any copies of the undo blocks that an interrupted backup left in the bucket.
                        let (bucket, name) = (self.ingester.bucket(), id.to_string());
                        clear_undo_staging(&*bucket, &[request.tenant(), &name])
                            .await
                            .map_err(text)?;
                    }
                    self.ingester.finalize_deletion(id).await.map_err(text)?;
                }
            }
        }
        if failed.is_empty() && has_peer {
            self.ingester.prune_deletion_records().await.map_err(text)?;
        }
        Ok(())
    }
}
