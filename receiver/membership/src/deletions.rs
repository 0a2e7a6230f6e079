//! Deletions that can be cancelled, on a standalone node and in a ring.
//!
//! The node that receives a request applies it to its head, forwards it to the other members and stores it in the
//! bucket, from which the members then read it. A cancellation works in the opposite order: it is recorded in the bucket
//! first, and then each node restores the samples from the undo copy that it saved when deleting. A member that misses a
//! deletion or a cancellation finds it later in the bucket or at a peer; see `catch_up`.

mod purges;
mod messages;
mod catch_up;

pub(crate) use purges::note_purges;

use crate::{member::Membership, readers::Ring};
use futures::future::{BoxFuture, join_all};
use ingest::Ingester;
use messages::{Message, Outcome, Padding};
use model::{
    admin::{AdminError, Administer, Cancellation, Deleted, DeletionReceipt, DeletionReport, Rest},
    env::Env,
    matcher::Matcher,
    metadata::Families,
    select::Select,
    tenant::Tenant,
    time::{TimeRange, block_start},
};
use prometheus_client::registry::Registry;
use proto::{grpc::security::Security, peer};
use receiver::replicate::quorum::Rule;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};
use storage::{
    block::BlockInfo,
    bucket::{
        Corrections, Decision, DeletionRequest, DeletionState, UndoBlocks, clear_undo_staging, decide_deletion,
        read_deletion,
    },
    gateway::Gateway,
};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;
use ulid::Ulid;

/// Timeout for another member's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for checking whether an earlier attempt of a repeated request is already in the bucket.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings of [`Deletions`].
#[derive(Debug, Clone)]
pub struct DeletionSettings {
    /// Whether deletions are enabled on this node.
    pub is_enabled: bool,
    /// How long a deletion can be cancelled.
    pub delay: Duration,
    /// How often the bucket is checked for deletions and cancellations that the node missed.
    pub interval: Duration,
}

impl DeletionSettings {
    /// Creates settings from the values of all fields.
    pub fn new(is_enabled: bool, delay: Duration, interval: Duration) -> Self {
        Self {
            is_enabled,
            delay,
            interval,
        }
    }
}

/// The admin API of a node that stores samples.
pub struct Deletions {
    this: Weak<Self>,
    env: Env,
    settings: DeletionSettings,
    membership: Arc<Membership>,
    ingester: Arc<Ingester>,
    gateway: Arc<Gateway>,
    catch_up: catch_up::State,
    /// The ids of the purges that all other members have confirmed.
    confirmed: Mutex<BTreeSet<String>>,
}

impl Deletions {
    /// Starts serving deletions and applying missed ones, until `stop` is cancelled. Call it before the node listens: a
    /// ring member must serve nothing until it has checked for deletions that it missed.
    pub fn start(
        (membership, ingester, gateway): (Arc<Membership>, Arc<Ingester>, Arc<Gateway>),
        settings: DeletionSettings,
        _: Security,
        env: Env,
        stop: CancellationToken,
        registry: &mut Registry,
    ) -> Arc<Self> {
        let deletions = Arc::new_cyclic(|this| Self {
            this: this.clone(),
            catch_up: catch_up::State::new(registry),
            confirmed: Mutex::default(),
            env,
            settings,
            membership,
            ingester,
            gateway,
        });
        deletions.membership.handlers.serve(&deletions, Self::respond);
        purges::serve(&deletions);
        catch_up::start(&deletions, stop);
        deletions
    }

    fn check_enabled(&self) -> Result<(), String> {
        match self.settings.is_enabled {
            true => Ok(()),
            false => Err("it runs without --web.enable-admin-api".to_owned()),
        }
    }

    /// The addresses of all other nodes that may hold samples.
    fn others(&self) -> BTreeSet<String> {
        let mut addresses = Ring::Own(self.membership.clone()).others();
        addresses.extend(self.membership.undrained_addresses());
        addresses
    }

    fn within<T>(
        &self,
        timeout: Duration,
        work: impl Future<Output = Result<T, String>>,
    ) -> impl Future<Output = Result<T, String>> {
        let describe = move |result: Option<_>| result.ok_or_else(|| format!("no response within {timeout:?}"))?;
        futures::FutureExt::map(model::env::within(&*self.env.clock, timeout, work), describe)
    }

    /// Runs `work` to completion even if the client disconnects.
    async fn detached<F, T>(&self, work: impl FnOnce(Arc<Self>) -> F) -> Result<T, AdminError>
    where
        F: Future<Output = Result<T, AdminError>> + Send + 'static,
        T: Send + 'static,
    {
        let interrupted = || AdminError::Unavailable("the node is shutting down".to_owned());
        if let Err(reason) = self.membership.confirm_ring().await {
            return Err(AdminError::Unavailable(reason.to_owned()));
        }
        let (work, (sender, receiver)) = (work(self.this.upgrade().ok_or_else(interrupted)?), oneshot::channel());
        let task = async move { drop(sender.send(work.await)) };
        self.env.spawn.task("deletion", Box::pin(task));
        receiver.await.map_err(|_| interrupted())?
    }

    /// Sends a message to all other members. The argument of `message` is whether the recipient may have another
    /// bucket.
    async fn forward(&self, message: impl Fn(bool) -> Message) -> Vec<(String, bool, Result<Outcome, peer::Error>)> {
        let others = self.others();
        let separate = self.membership.bucket.unconfirmed(others.clone(), 1).await;
        let send = |address: String| {
            let is_separate = separate.contains(&address);
            let message = message(is_separate);
            async move {
                let outcome = self.send(&address, &message, RESPONSE_TIMEOUT).await;
                (address, is_separate, outcome)
            }
        };
        join_all(others.into_iter().map(send)).await
    }

    fn new_request(
        &self,
        tenant: &Tenant,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
        purge: Option<Families>,
    ) -> DeletionRequest {
        let (now, rng) = (self.env.clock.now(), &self.env.rng);
        let id = Ulid::from_parts(
            now.max(0) as u64,
            u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64()),
        );
        let written_until = self.ingester.newest_of(tenant).map_or(now, |newest| newest.max(now));
        let mut members = self.membership.deletion_names(&self.others());
        if purge.is_some() {
            members.extend(self.membership.remembered_names());
        }
        let request = DeletionRequest::new(id, tenant, selectors, range).with_members(members, written_until);
        let delay = i64::try_from(self.settings.delay.as_millis()).unwrap_or(i64::MAX);
        match (purge, delay) {
            (Some(families), _) => request.with_purge().with_families(families),
            (None, 0) => request,
            (None, _) => request.with_cancellation_until(now.saturating_add(delay)),
        }
    }

    /// Returns an earlier attempt at the same deletion that was not stored in the bucket. The caller reuses that
    /// attempt's id, because the deleted samples are saved in the undo copy under that id.
    async fn earlier_attempt(&self, request: &DeletionRequest) -> Option<DeletionRequest> {
        request.cancellable_until()?;
        let records = self.ingester.deletion_records();
        let earlier = records.iter().rfind(|record| {
            let earlier = &record.request;
            (earlier.tenant(), earlier.selectors()) == (request.tenant(), request.selectors())
                && earlier.requested_range() == request.requested_range()
                && record.state == DeletionState::Undecided
                && earlier.cancellable_until() > Some(request.created())
        })?;
        let stored = self.within(LOOKUP_TIMEOUT, self.is_stored(earlier.request.id())).await;
        (stored != Ok(true)).then(|| earlier.request.clone())
    }

    async fn is_stored(&self, id: Ulid) -> Result<bool, String> {
        let stored = read_deletion(&*self.ingester.bucket(), id).await;
        stored.map(|request| request.is_some()).map_err(text)
    }

    /// Returns whether a restore from a backup put all of the deletion's undo blocks, which hold the deleted samples,
    /// into the bucket. Returns `None` if no restore is recorded.
    async fn is_undo_restored(&self, id: Ulid) -> Option<bool> {
        let restored = UndoBlocks::read(&*self.ingester.bucket(), id).await;
        restored.ok().flatten().map(|undo| undo.is_complete)
    }

    async fn delete_everywhere(&self, request: DeletionRequest) -> Result<DeletionReceipt, AdminError> {
        let earlier = self.earlier_attempt(&request).await;
        let (is_repeated, request) = (earlier.is_some(), earlier.unwrap_or(request));
        let id = request.id();
        request.matchers().map_err(text).map_err(AdminError::Unavailable)?;
        let mut unprepared = BTreeMap::new();
        if request.is_purge() {
            // `apply_here` reports a failure of this node.
            (_, unprepared) = futures::join!(self.purge_groups(Some(&request)), self.purge_groups_of_others(&request));
        }
        let Deleted { mut series, mut rest } = self.apply_here(&request).await?;
        let message = |bucket| Message::Delete {
            request: request.clone(),
            bucket,
            padding: Padding::default(),
        };
        let mut readers = Vec::new();
        for (address, is_separate, outcome) in self.forward(message).await {
            if outcome.is_ok() && !is_separate {
                readers.push(address.clone());
            }
            let failure = |error| format!("member {address} did not delete its copies: {error}");
            match outcome {
                Ok(outcome) => {
                    // Members hold replicas of the same series, so report the maximum count rather than the sum.
                    series = series.max(outcome.series);
                    rest.add(outcome.rest());
                    let failure = |reason: &String| purges::groups_failure(&format!("member {address}"), reason);
                    rest.undone.extend(unprepared.get(&address).map(failure));
                }
                Err(error @ peer::Error::Unsupported) => rest.undone.push(failure(error)),
                Err(error) => (rest.warnings).push(failure(error) + "; it does so when it is available again"),
            }
        }
        let stored = async {
            // If the request is already in the bucket, store an additional part instead of replacing it, because
            // readers fetch each request only once.
            match is_repeated && self.is_stored(id).await? {
                true => self.gateway.store_deletion_part(&request).await,
                false => self.gateway.store_deletion(&request).await,
            }
        };
        rest.add(stored.await.map_err(|reason| {
            AdminError::Unavailable(format!(
                "cannot delete from the bucket; repeat the request: {reason} (deletion {id} is applied to the heads)"
            ))
        })?);
        self.note_stored(&request).await;
        rest.warnings.extend(self.sync_members(readers).await);
        if request.cancellable_until().is_none() {
            let cleared = clear_undo_staging(&*self.ingester.bucket(), &[request.tenant()]).await;
            rest.undone.extend(cleared.err().map(|error| {
                format!("an interrupted backup may have left the samples in the bucket; repeat the request: {error}")
            }));
        }
        rest.warnings
            .extend(self.membership.rival_warning(Some(request.tenant())));
        for texts in [&mut rest.undone, &mut rest.warnings] {
            texts.sort();
            texts.dedup();
        }
        Ok(DeletionReceipt::new(Some(id.to_string()), Deleted { series, rest }))
    }

    /// Notes that this node's bucket has a purge. After a failure, `catch_up` does so.
    async fn note_stored(&self, request: &DeletionRequest) {
        if request.is_purge() {
            drop(self.ingester.note_deletion_covered(request.id()).await);
        }
    }

    /// Makes members apply a stored request at once, since they serve the bucket's blocks too. Returns warnings.
    async fn sync_members(&self, addresses: Vec<String>) -> Vec<String> {
        let sync = |address: String| async move {
            let reason = self.send(&address, &Message::Sync, RESPONSE_TIMEOUT).await.err()?;
            Some(format!(
                "member {address} may return uploaded samples until its next sync of the bucket: {reason}"
            ))
        };
        join_all(addresses.into_iter().map(sync))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    async fn cancel(&self, tenant: &Tenant, id: Ulid, current: &dyn Select) -> Result<Cancellation, AdminError> {
        let parts = self.gateway.deletion_parts(tenant, id).await.map_err(cannot_cancel)?;
        let records = self.ingester.deletion_records();
        let is_wanted = |request: &DeletionRequest| request.id() == id && request.tenant() == tenant.as_str();
        let record = records.iter().find(|record| is_wanted(&record.request));
        let (request, state) = match (parts.first(), record) {
            (Some(part), _) => (part.request.whole(), part.state),
            (None, Some(record)) => (record.request.clone(), record.state),
            (None, None) => return Ok(Cancellation::Unknown),
        };
        if let Some(reason) = request.refusal(state, self.env.clock.now()) {
            return Ok(Cancellation::Refused(reason));
        }
        let ends = parts.iter().map(|part| part.request.written_range().max);
        let range = TimeRange::new(
            request.requested_range().min,
            ends.fold(request.written_range().max, i64::max),
        );
        let (corrections, gaps) = match state {
            DeletionState::Cancelled => Default::default(),
            _ => {
                let selectors = request.matchers().map_err(|error| cannot_cancel(text(error)))?;
                // If the current samples cannot be read, cancel anyway, without corrections, and report that.
                let read = Corrections::read(current, selectors, range).await;
                read.unwrap_or_else(|error| (Corrections::default(), vec![text(error)]))
            }
        };
        let decision = Decision::cancel(self.env.clock.now(), corrections);
        // Without a local record of the deletion, this node has no undo copy of the deleted samples, unless a restore
        // from a backup put the undo blocks into the bucket. If no restore is recorded and the request lists ring
        // members, assume that one of them has the copy.
        let lacks_undo = record.is_none() && state == DeletionState::Undecided;
        let lacks_undo = lacks_undo && !self.is_undo_restored(id).await.unwrap_or(request.has_members());
        let tenant = tenant.clone();
        let cancelled = self.detached(async move |this| this.cancel_everywhere(&tenant, request, decision).await);
        let mut cancellation = cancelled.await?;
        if let (Cancellation::Done(rest), true) = (&mut cancellation, lacks_undo) {
            rest.undone.push(format!(
                "this node has no undo copy of deletion {id}; samples that were not uploaded at the deletion are \
                 restored only by the node that took it, from its data directory"
            ));
        }
        if let (Cancellation::Done(rest), Some(gap)) = (&mut cancellation, gaps.first()) {
            rest.undone.push(format!(
                "not all samples that were written since the deletion could be compared with the restored ones ({gap}); \
                 where they differ, the value with the most copies is returned"
            ));
        }
        Ok(cancellation)
    }

    async fn cancel_everywhere(
        &self,
        tenant: &Tenant,
        request: DeletionRequest,
        decision: Decision,
    ) -> Result<Cancellation, AdminError> {
        let id = request.id();
        let mut rest = match self.gateway.cancel_deletion(tenant, id, &decision).await {
            Ok(Cancellation::Done(rest)) => rest,
            // The deletion never reached the bucket; it was applied only to heads.
            Ok(Cancellation::Unknown) => Rest::default(),
            refused => return refused.map_err(cannot_cancel),
        };
        let decided = decide_deletion(&*self.ingester.bucket(), id, &decision).await;
        let decision = decided.map_err(|error| cannot_cancel(text(error)))?;
        if let Some(reason) = request.refusal(decision.state, decision.at) {
            return Ok(Cancellation::Refused(reason));
        }
        let message = |bucket| Message::Cancel {
            request: request.clone(),
            decision: decision.clone(),
            bucket,
        };
        let own = self.ingester.restore_deletion(&request, decision.corrections.clone());
        let (own, outcomes) = futures::join!(own, self.forward(message));
        rest.undone.extend(own.map_err(|error| {
            cannot_cancel(format!(
                "deletion {id} is cancelled, but this node has not restored its samples yet: {error}"
            ))
        })?);
        for (address, _, outcome) in outcomes {
            match outcome {
                Ok(outcome) => rest.add(outcome.rest()),
                Err(reason) => rest.warnings.push(format!(
                    "member {address} did not restore its copies: {reason}; it does so when it is available again"
                )),
            }
        }
        let mut departed = self.membership.departed_names(request.members(), &self.others());
        if !departed.is_empty() && self.is_undo_restored(id).await == Some(true) {
            departed.clear();
        }
        // An acknowledged sample is lost only if all members that acknowledged it have left.
        let texts = match departed.len() >= usize::from(Rule::new(self.membership.copies_and_nodes().0).accept_at()) {
            true => &mut rest.undone,
            false => &mut rest.warnings,
        };
        texts.extend(departed.iter().map(|name| {
            format!("{name} has left the ring; samples that were only in its head at the deletion are not restored")
        }));
        Ok(Cancellation::Done(rest))
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn cannot_cancel(reason: String) -> AdminError {
    AdminError::Unavailable(format!("cannot cancel the deletion; repeat the request: {reason}"))
}

impl Administer for Deletions {
    fn delete_series<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Deleted, AdminError>> {
        Box::pin(async move { Ok(self.delete(tenant, selectors, range, None).await?.deleted) })
    }

    fn delete<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        purge: Option<Families>,
    ) -> BoxFuture<'a, Result<DeletionReceipt, AdminError>> {
        let tenant = tenant.clone();
        Box::pin(self.detached(async move |this| {
            let request = this.new_request(&tenant, &selectors, range, purge);
            let loan = match request.is_purge() {
                true => this.ingester.borrow_reserve().await,
                false => None,
            };
            let receipt = this.delete_everywhere(request).await;
            if let Some(loan) = loan {
                loan.repay(&this.env).await;
            }
            receipt
        }))
    }

    fn cancel_deletion<'a>(
        &'a self,
        tenant: &'a Tenant,
        id: &'a str,
        current: Arc<dyn Select>,
    ) -> BoxFuture<'a, Result<Cancellation, AdminError>> {
        Box::pin(async move {
            match Ulid::from_string(id) {
                Ok(id) => self.cancel(tenant, id, &*current).await,
                Err(_) => Ok(Cancellation::Unknown),
            }
        })
    }

    fn deletion_reports<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Vec<DeletionReport>, AdminError>> {
        Box::pin(async move {
            let mut reports = self.own_reports(tenant).await.map_err(AdminError::Unavailable)?;
            self.add_remains_of_others(tenant, &mut reports).await;
            Ok(reports)
        })
    }

    fn beyond_snapshot<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let (copies, nodes) = self.membership.copies_and_nodes();
            let mut rest = Vec::from_iter((nodes > copies).then(|| "the series of other ring members".to_owned()));
            let Some(local) = self.ingester.local_data(tenant, TimeRange::ALL) else {
                return rest;
            };
            let blocks = self.ingester.blocks(tenant);
            let oldest = blocks
                .iter()
                .map(|meta| meta.min_time)
                .chain(self.ingester.oldest_window_of(tenant));
            let since = oldest.min().map_or(i64::MAX, block_start).max(local.since);
            self.gateway.load(tenant).await;
            let mut older = self.gateway.blocks_of(tenant);
            let is_local = |id: &Ulid| blocks.iter().any(|meta| meta.ulid == *id) || local.blocks.contains(id);
            let is_imported = |meta: &BlockInfo| meta.thanos.as_ref().is_some_and(|thanos| thanos.source == "import");
            older.retain(|meta| {
                (meta.min_time < since || is_imported(meta)) && !meta.compaction.sources.iter().all(is_local)
            });
            rest.extend(older.first().map(|first| {
                format!(
                    "{} blocks that only the bucket has, such as {}",
                    older.len(),
                    first.ulid
                )
            }));
            rest
        })
    }

    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>> {
        self.ingester.clean_tombstones(tenant)
    }

    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>> {
        self.ingester.snapshot(tenant, skip_head)
    }
}
