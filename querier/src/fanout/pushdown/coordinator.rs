//! The querier's side of a push-down.
//!
//! Each source scans the data assigned to it and lists a hash of each series' chunks (its digest), ordered by the hash
//! of its labels. One copy of a series is fetched for each distinct digest, and those copies are
//! merged. Nothing depends on the ring's layout, so outages and ring changes cannot make a result wrong. The
//! lists are merged in batches, called *windows*, so the querier's memory does not grow with the number of series.

use super::{
    coverage::{self, Candidate},
    holder::{Holder, Scan, SeriesCopy, received_page, with_prefetch},
    worker::{HeldScan, Replicas, Scans, held_bytes_max, packed::accepting_short_entries},
};
use crate::{
    fanout::{
        TenantFanout,
        assignment::{Assignment, Input},
        catalogs::Sessions,
        failures::Failures,
        obstacles, plan, stored_bytes,
    },
    merge::OnFailure as _,
    settings::Dedup,
};
use bytes::Bytes;
use futures::future::{BoxFuture, join, try_join_all};
use model::{
    env::within,
    error::ErrorKind,
    label::sort_by_labels,
    quota::{self, Hold},
    select::{Aggregation, Origin, PushDown, Samples, SelectError, SelectRequest, Series, SeriesSet, Session},
    time::TimeRange,
};
use promql::engine::PartialAggregation;
use proto::thanos::session::{Command, HashSpans, Open, Prefetch, Read, decode, malformed};
use std::{sync::Arc, time::Duration};
use storage::merge::{Conflict, MergedSamples, VotedSamples};

/// The most bytes of series in one batch (`Window`) of a push-down. It also bounds the response in which a source sends
/// the series that it declines to aggregate.
const WINDOW_BYTES: usize = 16 << 20;

/// The most series in one batch (`Window`) of a push-down. It bounds the memory for planning the batch.
const WINDOW_SERIES: usize = 1 << 15;

/// Batches shrink in proportion if a read may hold less than this, since each is in memory several times over.
const FULL_WINDOW_LEASE_BYTES: usize = 512 << 20;

/// Differing copies are compared by their samples if they exceed this fraction of a batch. A few always differ by writes
/// in flight, and are not worth two more requests.
const COMPARED_SHARE: usize = 8;

/// Estimated memory of one series in a lookup, in addition to the text of its labels.
const LOOKUP_SERIES_BYTES: usize = 256;

/// The number of series in one result batch of a series lookup.
const LOOKUP_BATCH_SERIES: usize = 1024;

/// A site responds only after it has read all series. If that takes longer, they are streamed instead, so that the
/// endpoint's timeout applies to each batch.
const SITE_TIMEOUT: Duration = Duration::from_secs(3);

/// One source's opened push-down and its warnings; `None` if its series are too large to hold in memory.
type Opened = Option<(Holder, Vec<String>)>;

/// The result of trying to start a push-down.
pub(in crate::fanout) enum Outcome {
    Opened(Box<dyn SeriesSet>),
    /// The push-down could run, but its series are too large to hold in memory and must be streamed instead.
    TooLarge,
    Failed,
}

impl TenantFanout {
    /// Starts a push-down. If `work` is `None`, the read is a series lookup, and its result is sorted.
    pub(in crate::fanout) async fn push_down(
        &self,
        request: &SelectRequest,
        work: Option<&PushDown>,
        assignment: &Assignment,
        planning: (Failures, Sessions),
    ) -> Outcome {
        let (nothing, mut unlimited) = (PushDown::default(), request.clone());
        (unlimited.sorted, unlimited.limit) = (false, 0);
        // Request all labels if a source cannot list its blocks, as with Thanos. Its series may have other replica
        // labels, so the order of preference among replicas depends on all labels.
        if work.is_some_and(|work| work.deduplication.is_some()) && assignment.inputs.iter().any(Input::is_whole) {
            unlimited.hints.labels = None;
        }
        let opened = async {
            let set = (self.open_scans(&unlimited, work.unwrap_or(&nothing), assignment, planning)).await?;
            match set {
                Some(set) if work.is_none() => set.into_sorted(request.limit).await,
                set => Ok(set.map(|set| Box::new(set) as Box<dyn SeriesSet>)),
            }
        };
        match opened.await {
            Ok(Some(set)) => Outcome::Opened(set),
            Ok(None) => {
                self.count_fallback(&SelectError::Limit("the series must be streamed".to_owned()));
                self.trace.add_obstacle(obstacles::TOO_LARGE);
                Outcome::TooLarge
            }
            Err(error) => {
                self.count_fallback(&error);
                self.trace.abandon(obstacles::FAILED);
                Outcome::Failed
            }
        }
    }

    /// Returns for each source the request that opens a ring member's scan, unless the catalogs are likely to call for
    /// another.
    pub(in crate::fanout) fn likely_scans(&self, read: plan::Read<'_>, work: Option<&PushDown>) -> Option<Vec<Bytes>> {
        let (work, scans) = work.zip(self.options.scans.as_ref())?;
        let remote = &self.topology.peers[self.topology.local_count..];
        let is_ring = remote.iter().all(|peer| peer.is_replica || peer.is_store);
        (is_ring && read.resolution.preferred_ms() == 0 && !self.trace.is_plan_only()).then(|| {
            let mut request = read.request.clone();
            request.blocks.push(Origin::Local.matcher());
            let commands = [false, true].map(|prefetches| self.open_command(&request, work, scans, prefetches));
            let preferred = self.preferred_replicas(&request.matchers).into_iter();
            preferred
                .map(|prefetches| commands[usize::from(prefetches)].clone())
                .collect()
        })
    }

    fn open_command(&self, request: &SelectRequest, work: &PushDown, scans: &Scans, prefetches: bool) -> Bytes {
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
        let open = accepting_short_entries(Command::Open(open).into_bytes());
        if prefetches { with_prefetch(open, sides) } else { open }
    }

    async fn open_scans(
        &self,
        request: &SelectRequest,
        work: &PushDown,
        assignment: &Assignment,
        (mut failures, mut sessions): (Failures, Sessions),
    ) -> Result<Option<PushDownSet>, SelectError> {
        let scans = self.options.scans.as_ref().ok_or_else(malformed)?;
        let (shares, mut voters): (Vec<_>, Vec<_>) = assignment.inputs.iter().partition(|input| input.is_share);
        voters.sort_by_cached_key(|input| self.preference(input.source, &request.matchers));
        let preferred = self.preferred_replicas(&request.matchers);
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
            return Err(SelectError::Unavailable(text));
        }
        let voters = voters.iter().filter_map(|input| opened[input.source].take());
        let Some(opened) = voters.chain(shares?).collect::<Option<Vec<_>>>() else {
            return Ok(None);
        };
        // Fail if a read from the bucket has warnings and there is another gateway. A gateway that has just lost access
        // to the bucket reports that with its next list of blocks, so the repeated read assigns its blocks to another
        // gateway.
        let of_shares = opened
            .iter()
            .filter(|(holder, _)| holder.is_bucket && assignment.gateways > 1);
        if let Some(warning) = of_shares.flat_map(|(_, warnings)| warnings).next() {
            return Err(SelectError::Unavailable(warning.clone()));
        }
        let (holders, warnings): (Vec<_>, Vec<_>) = opened.into_iter().unzip();
        failures.reported.extend(warnings.into_iter().flatten());
        let replicas = work.deduplication.clone();
        Ok(Some(PushDownSet {
            holders,
            bucket_votes: assignment.bucket_votes,
            labels_only: request.labels_only,
            range: request.range,
            is_refused: false,
            depends_on_chunks: replicas
                .as_ref()
                .is_some_and(|how| how.algorithm == Dedup::Penalty.name()),
            replicas: replicas.map(|how| Replicas::new(how.labels, how.join, request, inseparable_label(work))),
            aggregation: aggregation(work).cloned(),
            work: work.clone(),
            failures,
            scans: scans.clone(),
        }))
    }

    /// Starts the push-down on the source of `input`. If that source can neither list its blocks nor aggregate, this
    /// process reads its series and holds them in memory instead.
    async fn open_scan(
        &self,
        input: &Input,
        session: Option<Box<dyn Session>>,
        request: SelectRequest,
        (work, prefetches): (&PushDown, bool),
        scans: &Scans,
    ) -> Result<Opened, SelectError> {
        let (select, mut hashes_spans, mut prefetched) = (&self.selects[input.source], true, None);
        let session = match input.is_whole() {
            true => session.filter(|_| aggregation(work).is_some()),
            false => session.or_else(|| select.session()),
        };
        let opened = match session {
            Some(mut session) => {
                let name: Arc<str> = format!("endpoint {}", self.sources[input.source].name).into();
                let response = session.exchange(self.open_command(&request, work, scans, prefetches));
                let response = match input.is_whole() {
                    false => response.await,
                    true => match within(scans.clock(), SITE_TIMEOUT, response).await {
                        Some(Ok(response)) => Ok(response),
                        Some(Err(_)) | None => return Ok(None),
                    },
                };
                let page = response.and_then(|response| {
                    hashes_spans = decode::<HashSpans>(response.clone())?.is_supported;
                    let fetched = decode::<Prefetch>(response.clone())?.fetched;
                    prefetched = fetched.and_then(|all| Some((all, Hold::of(response.len()).ok()?)));
                    received_page(response, &self.trace.source(input.source))
                });
                page.map(|mut page| {
                    (page.warnings.iter_mut()).for_each(|warning| *warning = format!("{name}: {warning}"));
                    (Scan::Remote(session, name), page)
                })
            }
            None => {
                let scan = HeldScan::open(
                    &**select,
                    request,
                    (scans.key, &grouped_labels(work)),
                    scans.pool.clone(),
                )
                .await;
                scan.and_then(|mut scan| scan.page().map(|page| (Scan::Local(Box::new(scan)), page)))
            }
        };
        let (scan, mut page) = match opened {
            Ok(opened) => opened,
            Err(error) if error.is(ErrorKind::TooLargeToHold) => return Ok(None),
            // Fall back to the sorted merge. If the limit applies to every read of the source, not only to push-downs,
            // the merge hits it again and reports it.
            Err(SelectError::Limit(_)) if input.is_whole() => return Ok(None),
            Err(error) if input.is_whole() => return Err(error),
            // Report the error as retryable: a source's limit on push-downs is not the query's fault.
            Err(error) => return Err(SelectError::Unavailable(error.to_string())),
        };
        input.verify(&page.blocks)?;
        let (warnings, probe) = (std::mem::take(&mut page.warnings), self.trace.source(input.source));
        let mut holder = Holder::new(scan, input.is_share, probe, page)?;
        (holder.hashes_spans, holder.prefetched) = (hashes_spans, prefetched);
        holder.is_other_process = input.source >= self.topology.local_count;
        Ok(Some((holder, warnings)))
    }
}

/// Returns the aggregation of `work` if it can be evaluated in parts by the processes that hold the series.
pub(in crate::fanout) fn aggregation(work: &PushDown) -> Option<&Arc<dyn Aggregation>> {
    let is_replica_label =
        |name: &str| (work.deduplication.iter().flat_map(|how| &*how.labels)).any(|label| label == name);
    let aggregation = work.aggregation.as_ref();
    aggregation.filter(|it| it.task().is_some() && !it.inseparable_label().is_some_and(is_replica_label))
}

fn inseparable_label(work: &PushDown) -> Option<&str> {
    aggregation(work)?.inseparable_label()
}

/// Returns the labels in which the series of one group may differ.
fn grouped_labels(work: &PushDown) -> Vec<String> {
    let of_replicas = work.deduplication.iter().flat_map(|how| how.labels.iter().cloned());
    of_replicas.chain(inseparable_label(work).map(str::to_owned)).collect()
}

struct PushDownSet {
    /// The sources' open push-downs, most preferred source first.
    holders: Vec<Holder>,
    bucket_votes: usize,
    /// Whether only labels are read, in which case any one copy of a series is enough.
    labels_only: bool,
    range: TimeRange,
    /// Whether a copy that adds no sample can change the result. The penalty algorithm treats it as another replica.
    depends_on_chunks: bool,
    /// Whether the query has exceeded a limit of its tenant, as it would with any plan.
    is_refused: bool,
    replicas: Option<Replicas>,
    aggregation: Option<Arc<dyn Aggregation>>,
    work: PushDown,
    failures: Failures,
    scans: Arc<Scans>,
}

/// A copy of a series that one source sends to the querier during a push-down.
struct Part {
    holder: usize,
    /// The number of receivers that hold an identical copy; 0 if this copy is from the bucket.
    votes: usize,
    ends_member: bool,
    ends_group: bool,
}

/// One batch of series that the querier requests from the sources of a push-down.
#[derive(Default)]
struct Window {
    parts: Vec<Part>,
    /// For each source, the number of series in each group of HA replicas that it is asked to aggregate.
    offered: Vec<Vec<u32>>,
    /// For each source, the size of those series.
    offered_bytes: Vec<u64>,
    series: usize,
    bytes: usize,
    /// The part of `bytes` that is certain to be transferred, because no source is asked to aggregate those series.
    sent_bytes: usize,
    /// The groups that are not requested yet, because one source may turn out to have all their samples.
    candidates: Vec<Candidate>,
    candidate_bytes: usize,
}

impl PushDownSet {
    /// Plans the next batch. Takes groups of HA replicas from the sources' series summaries, until the batch is full or
    /// a source must send more summaries.
    fn plan_window(&mut self) -> Window {
        let mut window = Window::default();
        window.offered.resize(self.holders.len(), Vec::new());
        window.offered_bytes.resize(self.holders.len(), 0);
        let mut copies: Vec<SeriesCopy> = Vec::new();
        let divisor = quota::current().map_or(1, |lease| {
            (FULL_WINDOW_LEASE_BYTES / lease.bytes_max().max(1)).clamp(1, 32)
        });
        let mut candidate_series = 0;
        while window.bytes + window.candidate_bytes < WINDOW_BYTES / divisor
            && window.series + candidate_series < WINDOW_SERIES / divisor
            && !self.holders.iter().any(Holder::needs_page)
            && let Some(group) = self.holders.iter().filter_map(|of| Some(of.peek()?.group)).min()
        {
            copies.clear();
            for (holder, of) in self.holders.iter_mut().enumerate() {
                while let Some(entry) = of.peek().filter(|entry| entry.group == group) {
                    let position = of.advance();
                    copies.push(SeriesCopy {
                        entry,
                        holder,
                        position,
                    });
                }
            }
            let is_complete = |own: &&[SeriesCopy]| {
                (copies.iter()).all(|copy| copy.among(own).is_some_and(|own| own.entry.digest == copy.entry.digest))
            };
            if self.aggregation.is_none() {
                self.request(&mut copies, &mut window);
            } else if let Some(own) = copies.chunk_by(|a, b| a.holder == b.holder).find(is_complete) {
                self.offer(own, &mut window);
            } else if !self.depends_on_chunks
                && let Some(candidate) = Candidate::new(&copies, &self.holders)
            {
                window.candidate_bytes += copies.iter().map(|copy| copy.entry.bytes as usize).sum::<usize>();
                candidate_series += copies.len();
                window.candidates.push(candidate);
            } else {
                self.request(&mut copies, &mut window);
            }
        }
        window
    }

    /// Requests the window's candidates: from one source if it has all their samples, and otherwise every distinct copy.
    async fn settle(&mut self, window: &mut Window) -> Result<(), SelectError> {
        let mut candidates = std::mem::take(&mut window.candidates);
        if window.candidate_bytes > window.bytes / COMPARED_SHARE {
            coverage::verify(&mut candidates, &mut self.holders, self.range).await?;
        }
        for mut candidate in candidates {
            match candidate.whole() {
                Some(own) => self.offer(own, window),
                None => self.request(&mut candidate.copies, window),
            }
        }
        Ok(())
    }

    /// Asks the source that has all samples of a group of HA replicas, in the copies `own`, to aggregate the group.
    fn offer(&mut self, own: &[SeriesCopy], window: &mut Window) {
        let holder = own[0].holder;
        (self.holders[holder].wanted.aggregate).extend(own.iter().map(|copy| copy.position));
        window.offered[holder].push(own.len() as u32);
        window.series += own.len();
        let bytes = own.iter().map(|copy| copy.entry.bytes as usize).sum::<usize>();
        window.bytes += bytes;
        window.offered_bytes[holder] += bytes as u64;
        self.holders[holder].offered_bytes += bytes;
    }

    /// Requests one copy of each distinct version of a series. `copies` must be sorted by source (`holder`).
    fn request(&mut self, copies: &mut [SeriesCopy], window: &mut Window) {
        copies.sort_by_key(|copy| copy.entry.member);
        for copies in copies.chunk_by(|a, b| a.entry.member == b.entry.member) {
            let all_agree = self.labels_only || copies.iter().all(|copy| copy.entry.digest == copies[0].entry.digest);
            for (index, copy) in copies.iter().enumerate() {
                let is_bucket = self.holders[copy.holder].is_bucket;
                let is_same = |other: &&SeriesCopy| {
                    let is_same_origin = self.holders[other.holder].is_bucket == is_bucket;
                    all_agree || (is_same_origin && other.entry.digest == copy.entry.digest)
                };
                if copies[..index].iter().any(|other| is_same(&other)) {
                    continue;
                }
                window.parts.push(Part {
                    holder: copy.holder,
                    votes: if is_bucket {
                        0
                    } else {
                        copies.iter().filter(is_same).count()
                    },
                    ends_member: false,
                    ends_group: false,
                });
                self.holders[copy.holder].wanted.send.push(copy.position);
                window.series += 1;
                window.bytes += copy.entry.bytes as usize;
                window.sent_bytes += copy.entry.bytes as usize;
            }
            window
                .parts
                .last_mut()
                .into_iter()
                .for_each(|part| part.ends_member = true);
        }
        window
            .parts
            .last_mut()
            .into_iter()
            .for_each(|part| part.ends_group = true);
    }

    /// Fetches the next batch, and returns those of its series that were not aggregated; `None` after the last batch.
    async fn next_window(&mut self) -> Result<Option<Vec<Series>>, SelectError> {
        try_join_all(self.holders.iter_mut().map(Holder::refill)).await?;
        let mut window = self.plan_window();
        self.settle(&mut window).await?;
        if window.series == 0 {
            return Ok(None);
        }
        if self.aggregation.is_some() && !window.parts.is_empty() {
            self.failures.trace.add_obstacle(obstacles::DIFFERING);
        }
        let _receiving = Hold::of(window.sent_bytes)?;
        let task = self.aggregation.as_ref().and_then(|aggregation| aggregation.task());
        let (_, sides) = PartialAggregation::split(task.unwrap_or_default());
        let fetches = Vec::from_iter(self.holders.iter_mut().map(|holder| holder.fetch(sides)));
        let mut deliveries = try_join_all(fetches).await?;
        let (mut out, mut members) = (Vec::new(), Vec::new());
        let (mut received_bytes, mut aggregated_bytes) = (0, 0);
        let mut end_group = |members: &mut Vec<Series>| {
            if self.work.count_bytes.is_some() {
                received_bytes += stored_bytes(members)?;
            }
            match &mut self.replicas {
                Some(replicas) => replicas.join_group(members, &mut out)?,
                None => out.append(members),
            }
            Ok::<_, SelectError>(())
        };
        let (mut local, mut bucket): (_, Vec<Box<dyn Samples>>) = (Vec::new(), Vec::new());
        for part in &window.parts {
            let mut series = deliveries[part.holder].series.next().ok_or_else(malformed)?;
            if !(part.ends_member && local.is_empty() && bucket.is_empty()) {
                match part.votes {
                    0 => bucket.push(series.samples),
                    votes => local.push((series.samples, votes)),
                }
                if !part.ends_member {
                    continue;
                }
                self.failures
                    .check_votes(local.iter().map(|(samples, votes)| (&**samples, *votes)));
                let bucket = Some(std::mem::take(&mut bucket)).filter(|parts| !parts.is_empty());
                let bucket = bucket.map(|parts| MergedSamples::of(parts, Conflict::Majority));
                series.samples = VotedSamples::of(std::mem::take(&mut local), bucket, self.bucket_votes);
            }
            members.push(series);
            if part.ends_group {
                end_group(&mut members)?;
            }
        }
        for (holder, (mut delivery, groups)) in deliveries.into_iter().zip(window.offered).enumerate() {
            if let Some(partial) = delivery.partial {
                let added = self.aggregation.as_ref().ok_or_else(malformed)?.add_partial(&partial);
                self.is_refused = matches!(added, Err(SelectError::Limit(_)));
                added?;
                aggregated_bytes += window.offered_bytes[holder];
                continue;
            }
            if let Some(obstacle) = self.holders[holder].obstacle().filter(|_| !groups.is_empty()) {
                self.failures.trace.add_obstacle(obstacle);
            }
            for size in groups {
                members.extend(delivery.series.by_ref().take(size as usize));
                end_group(&mut members)?;
            }
        }
        if let Some(count) = &self.work.count_bytes {
            count(received_bytes + aggregated_bytes).inspect_err(|_| self.is_refused = true)?;
        }
        Ok(Some(out))
    }

    /// Collects and sorts all series, and returns the first `limit`, or all if `limit` is 0. Returns `None` if they
    /// take too much memory.
    async fn into_sorted(mut self, limit: usize) -> Result<Option<Box<dyn SeriesSet>>, SelectError> {
        let (mut all, mut hold) = (Vec::new(), Hold::current());
        let mut bytes = 0;
        while let Some(series) = self.next_window().await? {
            bytes += (series.iter().map(|one| LOOKUP_SERIES_BYTES + one.labels.text_len())).sum::<usize>();
            if bytes > held_bytes_max() || hold.set(bytes).is_err() {
                return Ok(None);
            }
            all.extend(series);
        }
        sort_by_labels(&mut all, |series| &series.labels);
        all.truncate(if limit == 0 { usize::MAX } else { limit });
        Ok(Some(Box::new(Sorted {
            series: all.into_iter(),
            warnings: self.failures.warnings(),
            _hold: hold,
        })))
    }
}

/// The result of a series lookup.
struct Sorted {
    series: std::vec::IntoIter<Series>,
    warnings: Vec<String>,
    _hold: Hold,
}

impl SeriesSet for Sorted {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        let batch = Vec::from_iter(self.series.by_ref().take(LOOKUP_BATCH_SERIES));
        Box::pin(async move { (!batch.is_empty()).then_some(Ok(batch)) })
    }

    fn warnings(&self) -> Vec<String> {
        self.warnings.clone()
    }
}

impl SeriesSet for PushDownSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            let result = loop {
                match self.next_window().await {
                    Ok(Some(series)) if series.is_empty() => {}
                    Ok(Some(series)) => return Some(Ok(series)),
                    Ok(None) => break None,
                    Err(error) if self.is_refused => break Some(Err(error)),
                    Err(error) => {
                        tracing::debug!(%error, "a push-down failed");
                        self.scans.fallbacks.inc();
                        self.failures.trace.abandon(obstacles::FAILED);
                        break Some(Err(SelectError::Unavailable(error.to_string())));
                    }
                }
            };
            // Close the sources' push-downs now, so that they hold no memory while the query is evaluated.
            self.holders.clear();
            result
        })
    }

    fn warnings(&self) -> Vec<String> {
        self.failures.warnings()
    }
}
