//! A read in which each series is transferred once, or aggregated where it is held.
//!
//! Every source scans its part of the [division](super::division) and lists a digest of each series, in the order of
//! their identities. Copies with equal digests are the same, so one is enough. Of copies that differ, one of each kind is
//! fetched and they are merged. Nothing depends on the ring's layout, so outages and ring changes cannot make a result
//! wrong. The lists are merged a window at a time, so the querier's memory does not grow with the number of series.

use super::{
    Failures, TenantFanout,
    divided::{Plan, local_request, share_request, verify},
    holder::{Holder, Scan},
};
use crate::{
    merge::OnFailure as _,
    scan::{HeldScan, Replicas, Scans, packed::Entry},
};
use futures::future::{BoxFuture, join, try_join_all};
use model::{
    quota::Hold,
    select::{Aggregation, Origin, PushDown, Samples, SelectError, SelectRequest, Series, SeriesSet, Session},
};
use parking_lot::Mutex;
use proto::thanos::session::{Command, Open, Page, Read, decode, malformed};
use std::sync::Arc;
use storage::merge::{Conflict, MergedSamples, VotedSamples};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A window ends when its series are this large. Those that a source declines to aggregate come in one message.
const WINDOW_BYTES: usize = 16 << 20;

/// The most series in a window, which bounds its plan.
const WINDOW_SERIES: usize = 1 << 15;

/// An open scan, and why it may be incomplete.
type Opened = (Holder, Vec<String>);

impl TenantFanout {
    /// See [`model::select::Select::select_distributed`].
    pub(super) async fn distribute(
        &self,
        request: &SelectRequest,
        work: &PushDown,
    ) -> Result<Option<Box<dyn SeriesSet>>, SelectError> {
        let Some((plan, scans)) = self.plan(request).await?.zip(self.rules.scans.as_ref()) else {
            return Ok(None);
        };
        // StoreAPI sends only the aggregates that a function needs of downsampled chunks.
        let is_downsampled = self.resolution.for_selector(&request.hints).preferred_ms() > 0;
        if !plan.plain.is_empty() || (is_downsampled && !plan.division.shares.is_empty()) {
            return Ok(None);
        }
        let opened = self.open_scans(request, work, plan, scans).await;
        let opened = opened.inspect_err(|error| self.fall_back(error));
        Ok(opened.ok().map(|set| Box::new(set) as Box<dyn SeriesSet>))
    }

    async fn open_scans(
        &self,
        request: &SelectRequest,
        work: &PushDown,
        plan: Plan,
        scans: &Arc<Scans>,
    ) -> Result<DistributedSet, SelectError> {
        let Plan {
            division,
            mut failures,
            sessions,
            skipped,
            ..
        } = plan;
        // A source's first scan continues the session of its catalog.
        let sessions = Mutex::new(sessions);
        let session = |source: usize| (source, sessions.lock()[source].take());
        let mut local: Vec<usize> = division.local.keys().copied().collect();
        let open_local = |source: usize| -> BoxFuture<'_, _> {
            Box::pin(self.open_scan(
                session(source),
                local_request(request, skipped.as_ref()),
                &division.local[&source],
                work,
                scans,
            ))
        };
        let mut shares = Vec::new();
        for (source, blocks) in &division.shares {
            shares.push(self.open_scan(
                session(*source),
                share_request(request, blocks, skipped.as_ref())?,
                blocks,
                work,
                scans,
            ));
        }
        let opened = self.ask_some(&mut failures, local.clone(), open_local);
        let (opened, shares) = join(opened, try_join_all(shares)).await;
        let mut opened = opened?;
        // A source whose scan failed may still manage a sorted read, which must be tried before anything is left out.
        let is_spare = |source: &usize| division.local[source].is_empty() && failures.is_tolerated(*source, &[]);
        if let Some(source) = local
            .iter()
            .find(|source| opened[**source].is_none() && !is_spare(source))
        {
            let text = format!("source {} did not open its scan", self.sources[*source].name);
            return Err(SelectError::Unavailable(text));
        }
        // A gateway that has just lost the bucket reports that in its next catalog, and another then reads its share.
        let shares = shares?;
        if let Some(warning) = shares.iter().flat_map(|(_, warnings)| warnings).next()
            && division.gateways > 1
        {
            return Err(SelectError::Unavailable(warning.clone()));
        }
        // This process comes first. The order of the others varies with the selector, which spreads the load.
        let seed = xxh3_64(format!("{:?}", request.matchers).as_bytes());
        let hash = |source: usize| xxh3_64_with_seed(self.sources[source].name.as_bytes(), seed);
        local.sort_by_key(|source| (*source >= self.near, hash(*source)));
        let local = local.into_iter().filter_map(|source| opened[source].take());
        let (holders, warnings): (Vec<_>, Vec<_>) = local.chain(shares).unzip();
        failures.reported.extend(warnings.into_iter().flatten());
        let replicas = work.deduplication.clone();
        Ok(DistributedSet {
            holders,
            gateways: division.gateways,
            replicas: replicas.map(|how| Replicas::new(how.labels, how.join, request)),
            aggregation: work.aggregation.clone().filter(|work| work.task().is_some()),
            failures,
            scans: scans.clone(),
        })
    }

    async fn open_scan(
        &self,
        (source, session): (usize, Option<Box<dyn Session>>),
        request: SelectRequest,
        assigned: &[String],
        work: &PushDown,
        scans: &Scans,
    ) -> Result<Opened, SelectError> {
        let (select, is_bucket) = (&self.selects[source], request.origin() == Some(Origin::Bucket));
        let how = work.deduplication.as_ref();
        let replica_labels = how.map_or(&[][..], |how| &how.labels);
        // A scan that is too large is no fault of the query.
        let retryable = |error: SelectError| SelectError::Unavailable(error.to_string());
        let (scan, mut page) = match session.or_else(|| select.session()) {
            Some(mut session) => {
                let task = work.aggregation.as_ref().and_then(|work| work.task());
                let open = Command::Open(Open {
                    read: Read::new(&request, self.resolution),
                    key: scans.key,
                    replica_labels: replica_labels.to_vec(),
                    deduplication: how.map_or("", |how| how.algorithm).to_owned(),
                    task: task.unwrap_or_default().to_vec(),
                });
                let mut page: Page = decode(session.exchange(open.into_bytes()).await.map_err(retryable)?)?;
                let name: Arc<str> = format!("endpoint {}", self.sources[source].name).into();
                (page.warnings.iter_mut()).for_each(|warning| *warning = format!("{name}: {warning}"));
                (Scan::Remote(session, name), page)
            }
            None => {
                let scan = HeldScan::open(&**select, request, (scans.key, replica_labels), scans.pool.clone());
                let mut scan = Box::new(scan.await.map_err(retryable)?);
                let page = scan.page().map_err(retryable)?;
                (Scan::Local(scan), page)
            }
        };
        verify(assigned, &page.blocks)?;
        let warnings = std::mem::take(&mut page.warnings);
        Ok((Holder::new(scan, is_bucket, page)?, warnings))
    }
}

struct DistributedSet {
    /// In order of preference.
    holders: Vec<Holder>,
    gateways: usize,
    replicas: Option<Replicas>,
    aggregation: Option<Arc<dyn Aggregation>>,
    failures: Failures,
    scans: Arc<Scans>,
}

/// A copy of a series.
#[derive(Clone, Copy)]
struct Copy {
    entry: Entry,
    holder: usize,
    position: u32,
}

/// A series that a holder sends.
struct Part {
    holder: usize,
    /// How many receivers hold exactly this; 0 for a part from the bucket.
    votes: usize,
    ends_member: bool,
    ends_group: bool,
}

/// What was requested for a window.
#[derive(Default)]
struct Window {
    parts: Vec<Part>,
    /// For each holder, the sizes of the groups that it may aggregate.
    offered: Vec<Vec<u32>>,
    series: usize,
    bytes: usize,
    /// The part of `bytes` that is certainly sent.
    sent_bytes: usize,
}

impl DistributedSet {
    /// Takes groups from the lists until the window is full or a holder must list more.
    fn plan_window(&mut self) -> Window {
        let mut window = Window::default();
        window.offered.resize(self.holders.len(), Vec::new());
        let mut copies: Vec<Copy> = Vec::new();
        while window.bytes < WINDOW_BYTES
            && window.series < WINDOW_SERIES
            && !self.holders.iter().any(Holder::needs_page)
            && let Some(group) = self.holders.iter().filter_map(|of| Some(of.peek()?.group)).min()
        {
            copies.clear();
            for (holder, of) in self.holders.iter_mut().enumerate() {
                while let Some(entry) = of.peek().filter(|entry| entry.group == group) {
                    let position = of.advance();
                    copies.push(Copy {
                        entry,
                        holder,
                        position,
                    });
                }
            }
            if !self.offer(&copies, &mut window) {
                copies.sort_by_key(|copy| copy.entry.member);
                self.request(&copies, &mut window);
            }
        }
        window
    }

    /// Offers a group for aggregation, if a holder has every sample of it. `copies` ascend by holder.
    fn offer(&mut self, copies: &[Copy], window: &mut Window) -> bool {
        let is_same = |a: &Copy, b: &Copy| (a.entry.member, a.entry.digest) == (b.entry.member, b.entry.digest);
        // Both ascend by member. A holder that lacks a replica of the group fails the search.
        let covers = |own: &[Copy], copy: &Copy| {
            let found = own.binary_search_by_key(&copy.entry.member, |own| own.entry.member);
            found.is_ok_and(|index| is_same(&own[index], copy) && copy.entry.is_plain)
        };
        let is_complete = |own: &&[Copy]| copies.iter().all(|copy| covers(own, copy));
        let mut by_holder = copies.chunk_by(|a, b| a.holder == b.holder);
        let Some(own) = self.aggregation.as_ref().and_then(|_| by_holder.find(is_complete)) else {
            return false;
        };
        let holder = own[0].holder;
        (self.holders[holder].wanted.aggregate).extend(own.iter().map(|copy| copy.position));
        window.offered[holder].push(own.len() as u32);
        window.series += own.len();
        window.bytes += own.iter().map(|copy| copy.entry.bytes as usize).sum::<usize>();
        true
    }

    /// Requests one of each kind of copy. `copies` ascend by member, then by holder.
    fn request(&mut self, copies: &[Copy], window: &mut Window) {
        for copies in copies.chunk_by(|a, b| a.entry.member == b.entry.member) {
            let all_agree = copies.iter().all(|copy| copy.entry.digest == copies[0].entry.digest);
            for (index, copy) in copies.iter().enumerate() {
                let is_bucket = self.holders[copy.holder].is_bucket;
                let is_same = |other: &&Copy| {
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

    /// The series of the next window that were not aggregated; `None` after the last window.
    async fn next_window(&mut self) -> Result<Option<Vec<Series>>, SelectError> {
        try_join_all(self.holders.iter_mut().map(Holder::refill)).await?;
        let window = self.plan_window();
        if window.series == 0 {
            return Ok(None);
        }
        let _receiving = Hold::of(window.sent_bytes)?;
        let mut deliveries = try_join_all(self.holders.iter_mut().map(Holder::fetch)).await?;
        let (mut out, mut members) = (Vec::new(), Vec::new());
        let mut end_group = |members: &mut Vec<Series>| {
            match &mut self.replicas {
                Some(replicas) => out.push(replicas.join(members)?),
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
                let bucket = Some(std::mem::take(&mut bucket)).filter(|parts| !parts.is_empty());
                let bucket = bucket.map(|parts| MergedSamples::of(parts, Conflict::Majority));
                series.samples = VotedSamples::of(std::mem::take(&mut local), bucket, self.gateways);
            }
            members.push(series);
            if part.ends_group {
                end_group(&mut members)?;
            }
        }
        for (mut delivery, groups) in deliveries.into_iter().zip(window.offered) {
            if let Some(partial) = delivery.partial {
                self.aggregation.as_ref().ok_or_else(malformed)?.add_partial(&partial)?;
                continue;
            }
            for size in groups {
                members.extend(delivery.series.by_ref().take(size as usize));
                end_group(&mut members)?;
            }
        }
        Ok(Some(out))
    }
}

impl SeriesSet for DistributedSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            let result = loop {
                match self.next_window().await {
                    Ok(Some(series)) if series.is_empty() => {}
                    Ok(Some(series)) => return Some(Ok(series)),
                    Ok(None) => break None,
                    Err(error) => {
                        tracing::debug!(%error, "a distributed read failed");
                        self.scans.fallbacks.inc();
                        break Some(Err(SelectError::Unavailable(error.to_string())));
                    }
                }
            };
            // Frees the scans while the query is evaluated.
            self.holders.clear();
            result
        })
    }

    fn warnings(&self) -> Vec<String> {
        self.failures.warnings()
    }
}
