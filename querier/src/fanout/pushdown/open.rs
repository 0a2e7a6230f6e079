//! Starts a push-down: opens a scan on each source of the read.

use super::{
    coordinator::PushDownSet,
    holder::{Holder, Scan, received_page, with_prefetch},
    window::Purpose,
    worker::{
        HeldScan, Replicas, Scans,
        packed::{accepting_short_entries, read_limit, write_limit},
    },
};
use crate::{
    fanout::{
        TenantFanout,
        assignment::{Assignment, Input},
        catalogs::Sessions,
        failures::Failures,
        plan,
    },
    replica_labels::ReplicaLabels,
    settings::Dedup,
};
use bytes::Bytes;
use futures::future::{join, try_join_all};
use model::{
    label::Labels,
    quota::Hold,
    select::{Aggregation, Deduplication, Origin, PushDown, SelectError, SelectRequest, SeriesSet, Session},
    time::Timestamp,
};
use promql::engine::PartialAggregation;
use proto::thanos::session::{Command, Open, OperatorShards, Prefetch, Read, decode, malformed};
use std::{ops::Range, sync::Arc};

/// An aggregation over a longer time range probably needs the bucket, so members are not asked to prefetch it.
const LONG_MS: i64 = 4 * 3_600_000;

impl TenantFanout {
    /// Starts a push-down. If `work` is `None`, the read is a series lookup, and its result is sorted.
    pub(in crate::fanout) async fn push_down(
        &self,
        request: &SelectRequest,
        work: Option<&PushDown>,
        assignment: &Assignment,
        planning: (Failures, Sessions),
    ) -> Result<Box<dyn SeriesSet>, SelectError> {
        let (nothing, mut unlimited) = (PushDown::default(), request.clone());
        (unlimited.sorted, unlimited.limit) = (false, 0);
        // Request all labels if a source cannot list its blocks, as with Thanos. Its series may have other replica
        // labels, so the order of preference among replicas depends on all labels.
        if work.is_some_and(|work| work.deduplication.is_some()) && assignment.inputs.iter().any(Input::is_whole) {
            unlimited.hints.labels = None;
        }
        let set = (self.open_scans(&unlimited, work.unwrap_or(&nothing), assignment, planning)).await?;
        match work {
            Some(_) => Ok(Box::new(set)),
            None => set.into_sorted(request.limit).await,
        }
    }

    /// Returns, for each source, the request that would open a ring member's scan, so that it can be sent ahead.
    /// Returns `None` if the catalogs will probably require a different request.
    pub(in crate::fanout) fn likely_scans(&self, read: plan::Read<'_>, work: Option<&PushDown>) -> Option<Vec<Bytes>> {
        let (work, scans) = work.zip(self.options.scans.as_ref())?;
        let remote = &self.topology.peers[self.topology.local_count..];
        let is_ring = remote.iter().all(|peer| peer.is_replica || peer.is_store);
        if !is_ring || is_long(read.request, work) || read.resolution.preferred_ms() > 0 || self.trace.is_plan_only() {
            return None;
        }
        let mut request = read.request.clone();
        request.blocks.push(Origin::Local.matcher());
        let [plain, prefetching] = [false, true].map(|prefetches| self.open_command(&request, work, scans, prefetches));
        let (commands, preferred) = (
            [plain.ok()?, prefetching.ok()?],
            self.preferred_replicas(&request.matchers),
        );
        Some(
            preferred
                .into_iter()
                .map(|prefetches| commands[usize::from(prefetches)].clone())
                .collect(),
        )
    }

    fn open_command(
        &self,
        request: &SelectRequest,
        work: &PushDown,
        scans: &Scans,
        prefetches: bool,
    ) -> Result<Bytes, SelectError> {
        let (how, task) = (
            work.deduplication.as_ref(),
            aggregation(work).and_then(|work| work.task()),
        );
        let (task, sides) = PartialAggregation::split(task.unwrap_or_default());
        let open = Open {
            read: Read::new(request, self.resolution),
            key: scans.key,
            replica_labels: grouped_labels(work),
            deduplication: how.map_or(Dedup::Gaps.name(), |how| how.algorithm).to_owned(),
            task: task.to_vec(),
        };
        let estimates = work.estimates.as_ref().map(|estimates| estimates.settings());
        let open = [
            Command::Open(open).into_bytes(),
            write_limit(None)?,
            estimates.unwrap_or_default(),
        ]
        .concat();
        let open = accepting_short_entries(open.into());
        Ok(if prefetches { with_prefetch(open, sides) } else { open })
    }

    async fn open_scans(
        &self,
        request: &SelectRequest,
        work: &PushDown,
        assignment: &Assignment,
        (mut failures, mut sessions): (Failures, Sessions),
    ) -> Result<PushDownSet, SelectError> {
        let scans = self.options.scans.as_ref().ok_or_else(malformed)?;
        let (shares, mut voters): (Vec<_>, Vec<_>) = assignment.inputs.iter().partition(|input| input.is_share);
        voters.sort_by_cached_key(|input| self.preference(input.source, &request.matchers));
        let mut preferred = self.preferred_replicas(&request.matchers);
        if !shares.is_empty() && is_long(request, work) {
            // A member's partial result is of no use where a gateway has more of the same series.
            preferred.fill(false);
        }
        // A source's first request reuses the session over which its list of blocks was fetched.
        let mut open = |input| {
            let &Input { source, is_share, .. } = input;
            let (session, prefetches) = (sessions[source].take(), preferred[source] && !is_share);
            let scan = self.open_scan(input, session, input.request(request), (work, prefetches), scans);
            self.trace.source(source).run(Box::pin(scan))
        };
        let calls = Vec::from_iter(voters.iter().map(|input| (input.source, open(*input))));
        let shares = try_join_all(Vec::from_iter(shares.into_iter().map(open)));
        let (opened, shares) = join(self.call_some(&mut failures, calls), shares).await;
        let mut opened = opened?;
        // Fail the push-down if a needed source could not start it. That source may still serve a sorted read, which
        // must be tried before returning a partial result.
        let can_be_left_out =
            |input: &Input| input.is_whole() || (!input.is_needed() && failures.is_tolerated(input.source, &[]));
        if let Some(input) = (voters.iter()).find(|input| opened[input.source].is_none() && !can_be_left_out(input)) {
            let text = format!("source {} did not open its scan", self.sources[input.source].name);
            return Err(SelectError::unavailable(text));
        }
        let voters = voters.iter().filter_map(|input| opened[input.source].take());
        let Some(holders) = voters.chain(shares?).collect::<Option<Vec<_>>>() else {
            return Err(SelectError::unavailable("an endpoint did not open its scan"));
        };
        let replicas = work.deduplication.clone();
        let mut set = PushDownSet {
            holders,
            purpose: Purpose {
                aggregates: aggregation(work).is_some(),
                labels_only: request.labels_only,
                depends_on_chunks: uses_penalty(work),
            },
            bucket_votes: assignment.bucket_votes,
            gateways: assignment.gateways,
            range: request.range,
            is_refused: false,
            replicas: replicas
                .map(|how| Replicas::new(replica_labels(&how), how.join, request, inseparable_label(work))),
            aggregation: aggregation(work).cloned(),
            work: work.clone(),
            failures,
            scans: scans.clone(),
        };
        set.take_warnings().map(|()| set)
    }

    /// Starts the scan of the source of `input`. It runs in this process if the source can neither list its blocks nor
    /// aggregate. Returns `None` if the source should be read by a sorted merge instead.
    async fn open_scan(
        &self,
        input: &Input,
        session: Option<Box<dyn Session>>,
        request: SelectRequest,
        (work, prefetches): (&PushDown, bool),
        scans: &Scans,
    ) -> Result<Option<Holder>, SelectError> {
        let select = &self.selects[input.source];
        let session = match input.is_whole() {
            true => session.filter(|_| aggregation(work).is_some()),
            false => session.or_else(|| select.distributed()?.open_session()),
        };
        let is_site = input.is_whole() && session.is_some();
        let opened = match session {
            Some(session) => {
                let command = self.open_command(&request, work, scans, prefetches)?;
                self.open_remote(input, session, command, work).await
            }
            None => self.open_local(input, request, work, scans).await,
        };
        match opened {
            Ok(mut holder) => {
                holder.is_other_process = input.source >= self.topology.local_count;
                Ok(Some(holder))
            }
            // Count the source as failed only if a sorted merge would fail on it too. A limit error may apply only to
            // push-downs.
            Err(error) if input.is_whole() && !is_site && !matches!(error, SelectError::Limit(_)) => Err(error),
            Err(_) if input.is_whole() => Ok(None),
            Err(error) => Err(SelectError::unavailable(error)),
        }
    }

    async fn open_remote(
        &self,
        input: &Input,
        mut session: Box<dyn Session>,
        command: Bytes,
        work: &PushDown,
    ) -> Result<Holder, SelectError> {
        let (response, probe) = (session.exchange(command).await?, self.trace.source(input.source));
        let page = received_page(response.clone(), &probe)?;
        input.verify(&page.blocks)?;
        let name = format!("endpoint {}", self.sources[input.source].name).into();
        let mut holder = Holder::new(Scan::Remote(session, name), input.is_share, probe);
        holder.merges_shards = !decode::<OperatorShards>(response.clone())?.are_kept
            && (work.deduplication.as_ref()).is_some_and(|how| replica_labels(how).keeps_shards());
        let fetched = decode::<Prefetch>(response.clone())?.fetched;
        holder.prefetched = fetched.and_then(|all| Some((all, Hold::of(response.len()).ok()?)));
        holder.add(page, read_limit(response)?).map(|()| holder)
    }

    async fn open_local(
        &self,
        input: &Input,
        request: SelectRequest,
        work: &PushDown,
        scans: &Scans,
    ) -> Result<Holder, SelectError> {
        let (select, labels) = (self.selects[input.source].clone(), grouped_labels(work));
        let mut scan = HeldScan::open(select, request, (scans.key, &labels), scans.resources()).await?;
        let (page, frontier) = (scan.page(), scan.frontier().map(Option::<&Labels>::cloned));
        input.verify(&page.blocks)?;
        let mut holder = Holder::new(
            Scan::Local(Box::new(scan)),
            input.is_share,
            self.trace.source(input.source),
        );
        holder.add(page, frontier).map(|()| holder)
    }
}

/// Returns whether `work` is an aggregation over a long time, or a period of one.
fn is_long(request: &SelectRequest, work: &PushDown) -> bool {
    let range = work.whole_range.unwrap_or(request.range);
    aggregation(work).is_some() && range.max.saturating_sub(range.min) > LONG_MS
}

/// Returns the steps of each period, if the read can be divided at some of the `boundaries`.
pub(in crate::fanout) fn periods(work: &PushDown, boundaries: &[Timestamp]) -> Option<Vec<Range<usize>>> {
    // Periods overlap, so they would count more against a limit on bytes than the undivided read.
    if boundaries.is_empty() || uses_penalty(work) || work.count_bytes.is_some() {
        return None;
    }
    aggregation(work)?.periods(boundaries)
}

/// Returns whether `work` deduplicates with the penalty algorithm, whose result depends on where the read starts and on
/// the chunks that it gets.
fn uses_penalty(work: &PushDown) -> bool {
    (work.deduplication.as_ref()).is_some_and(|how| how.algorithm == Dedup::Penalty.name())
}

/// Returns the aggregation of `work` if it can be evaluated in parts by the processes that hold the series.
pub(in crate::fanout) fn aggregation(work: &PushDown) -> Option<&Arc<dyn Aggregation>> {
    let is_replica_label =
        |name: &str| (work.deduplication.iter().flat_map(|how| &*how.labels)).any(|label| label == name);
    let aggregation = work.aggregation.as_ref();
    aggregation.filter(|it| it.task().is_some() && !it.inseparable_label().is_some_and(is_replica_label))
}

fn replica_labels(how: &Deduplication) -> ReplicaLabels {
    ReplicaLabels::new(how.labels.clone(), Dedup::named(how.algorithm).unwrap_or_default())
}

fn inseparable_label(work: &PushDown) -> Option<&str> {
    aggregation(work)?.inseparable_label()
}

/// Returns the labels in which the series of one group may differ.
fn grouped_labels(work: &PushDown) -> Vec<String> {
    let of_replicas = work.deduplication.iter().flat_map(|how| how.labels.iter().cloned());
    of_replicas.chain(inseparable_label(work).map(str::to_owned)).collect()
}
