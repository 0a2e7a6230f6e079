//! The querier's side of a push-down.
//!
//! Each source scans the data assigned to it and lists a hash of each series' chunks (its digest). A source that has
//! all samples of a series aggregates it. So does a gateway that has most, after the querier has passed it the rest as
//! a *supplement*. Otherwise one copy is fetched for each distinct digest, and those copies are merged. Nothing depends
//! on the ring's layout, so outages and ring changes cannot make a result wrong.
//!
//! Receivers list their series in the order of their hashes, and the lists are merged a [window](super::window) at a
//! time. A large scan of the bucket or a site comes in ranges of labels instead. Those are handled first, and each of
//! their series is looked up in the receivers' lists.

use super::{
    holder::{Delivery, Holder},
    window::{Offer, Part, Purpose, Window},
    worker::{Place, Replicas, Scans, merge_copies, packed::write_series},
};
use crate::{
    fanout::{failures::Failures, obstacles, plan::Repeat, stored_bytes},
    groups::order,
    merge::OnFailure as _,
};
use futures::future::{BoxFuture, try_join_all};
use model::{
    error::Warning,
    label::sort_by_labels,
    quota::{self, Hold},
    select::{Aggregation, PushDown, SelectError, Series, SeriesSet},
    time::TimeRange,
};
use promql::engine::PartialAggregation;
use proto::thanos::session::{Supplement, malformed};
use std::{mem::take, sync::Arc};

/// Estimated memory of one series in a lookup, in addition to the text of its labels.
const LOOKUP_SERIES_BYTES: usize = 256;

/// The number of series in one result batch of a series lookup.
const LOOKUP_BATCH_SERIES: usize = 1024;

pub(super) struct PushDownSet {
    /// The sources' open push-downs, most preferred source first.
    pub(super) holders: Vec<Holder>,
    pub(super) purpose: Purpose,
    pub(super) bucket_votes: usize,
    /// The number of sources that could read the bucket.
    pub(super) gateways: usize,
    pub(super) range: TimeRange,
    /// Whether the query has exceeded a limit of its tenant, as it would with any plan.
    pub(super) is_refused: bool,
    pub(super) replicas: Option<Replicas>,
    pub(super) aggregation: Option<Arc<dyn Aggregation>>,
    pub(super) work: PushDown,
    pub(super) failures: Failures,
    pub(super) scans: Arc<Scans>,
}

/// The copies that one process merges: where each belongs, and those that the process does not have itself.
#[derive(Default)]
struct Copies {
    places: Vec<Place>,
    received: Vec<Series>,
}

impl PushDownSet {
    /// Collects the sources' warnings. Fails if a read from the bucket has a warning and there is another gateway. A
    /// gateway that has just lost access to the bucket reports the loss with its next list of blocks, so the repeated
    /// read assigns its blocks to another gateway.
    pub(super) fn take_warnings(&mut self) -> Result<(), SelectError> {
        for holder in &mut self.holders {
            if let (Some(warning), true) = (holder.warnings.first(), holder.is_bucket && self.gateways > 1) {
                return Err(SelectError::Unavailable(warning.clone().into_fault()));
            }
            for warning in take(&mut holder.warnings) {
                if !self.failures.reported.contains(&warning) {
                    self.failures.reported.push(warning);
                }
            }
        }
        Ok(())
    }

    /// Has the sources send the summaries that the next window needs.
    async fn list(&mut self) -> Result<(), SelectError> {
        if !self.holders.iter().any(Holder::has_ranges) {
            try_join_all(self.holders.iter_mut().map(Holder::refill)).await?;
        } else if !self
            .holders
            .iter()
            .any(|holder| holder.has_ranges() && holder.peek().is_some())
        {
            let limit = self
                .holders
                .iter()
                .filter_map(Holder::frontier)
                .min_by(|a, b| order(a, b))
                .cloned();
            let lists = Vec::from_iter(self.holders.iter_mut().map(|holder| holder.list_until(limit.as_ref())));
            try_join_all(lists).await?;
        }
        self.take_warnings()
    }

    /// Fetches the next batch, and returns those of its series that were not aggregated; `None` after the last batch.
    async fn next_window(&mut self) -> Result<Option<Vec<Series>>, SelectError> {
        self.list().await?;
        let mut window = Window::plan(&mut self.holders, self.purpose, self.range).await?;
        if window.series == 0 {
            return Ok(self.holders.iter().any(Holder::has_ranges).then(Vec::new));
        }
        let _receiving = Hold::of(window.sent_bytes)?;
        let mut requests = Vec::from_iter(self.holders.iter().map(|_| Supplement::default()));
        let trims = window.trims();
        requests.iter_mut().for_each(|request| request.trims = trims);
        let mut deliveries = self.fetch(&requests).await?;
        let (here, elsewhere) = self.route(&window.parts, &mut deliveries)?;
        let mut out = Vec::new();
        if self.aggregation.is_some() && !here.places.is_empty() {
            self.failures.trace.add_obstacle(obstacles::DIFFERING);
        }
        self.merge(here, Vec::new(), &mut out)?;
        for (holder, (mut delivery, offer)) in deliveries.into_iter().zip(&window.offers).enumerate() {
            if offer.groups.is_empty() || self.accept(holder, &delivery, offer.bytes)? {
                continue;
            }
            let mut members = Vec::new();
            for size in &offer.groups {
                members.extend(delivery.series.by_ref().take(*size as usize));
                self.count(&members, 0)?;
                Replicas::end_group(self.replicas.as_mut(), &mut members, &mut out)?;
            }
        }
        if elsewhere.iter().any(|copies| !copies.places.is_empty()) {
            self.supplement(elsewhere, &mut window.offers, &mut out).await?;
        }
        Ok(Some(out))
    }

    /// Fetches the wanted series and partial results from each source, and sends it its entry in `supplements`.
    async fn fetch(&mut self, supplements: &[Supplement]) -> Result<Vec<Delivery>, SelectError> {
        let task = self.aggregation.as_ref().and_then(|aggregation| aggregation.task());
        let ((_, sides), estimates) = (
            PartialAggregation::split(task.unwrap_or_default()),
            self.work.estimates.as_deref(),
        );
        let holders = self.holders.iter_mut().zip(supplements);
        try_join_all(Vec::from_iter(
            holders.map(|(holder, supplement)| holder.fetch(sides, supplement, estimates)),
        ))
        .await
    }

    /// Divides the delivered copies into those that the querier merges, and those for each source.
    fn route(&mut self, parts: &[Part], deliveries: &mut [Delivery]) -> Result<(Copies, Vec<Copies>), SelectError> {
        let (mut here, mut elsewhere) = (
            Copies::default(),
            Vec::from_iter(deliveries.iter().map(|_| Copies::default())),
        );
        for member in parts.split_inclusive(|part| part.place.ends_member) {
            let copies = member[0]
                .evaluator
                .map_or(&mut here, |evaluator| &mut elsewhere[evaluator]);
            let (first, sent) = (copies.received.len(), member.iter().filter(|part| !part.place.is_own));
            copies.places.extend(member.iter().map(|part| part.place));
            for part in sent.clone() {
                copies
                    .received
                    .push(deliveries[part.holder].series.next().ok_or_else(malformed)?);
            }
            if member.len() > 1 {
                let votes = (copies.received[first..].iter().zip(sent))
                    .map(|(series, part)| (&*series.samples, part.place.votes));
                self.failures.check_votes(votes.filter(|(_, votes)| *votes > 0));
            }
        }
        Ok((here, elsewhere))
    }

    /// Sends each source its `copies`, which were fetched from other sources, and asks it to aggregate the series that
    /// these copies complete.
    async fn supplement(
        &mut self,
        copies: Vec<Copies>,
        offers: &mut [Offer],
        out: &mut Vec<Series>,
    ) -> Result<(), SelectError> {
        let (mut supplements, mut sending) = (Vec::new(), Hold::current());
        for ((copies, offer), holder) in copies.iter().zip(&mut *offers).zip(&mut self.holders) {
            let supplement = Supplement {
                layout: copies.places.iter().map(|place| place.encode()).collect(),
                series: write_series(&copies.received)?,
                bucket_votes: self.bucket_votes as u32,
                ..Supplement::default()
            };
            sending.grow(3 * supplement.series.len())?;
            supplements.push(supplement);
            holder.wanted.aggregate = take(&mut offer.supplemented);
        }
        let deliveries = self.fetch(&supplements).await?;
        for (holder, (copies, delivery)) in copies.into_iter().zip(deliveries).enumerate() {
            if copies.places.is_empty() {
                continue;
            }
            if self.accept(holder, &delivery, offers[holder].supplemented_bytes)? {
                self.count(&copies.received, 0)?;
            } else {
                self.merge(copies, delivery.series.collect(), out)?;
            }
        }
        Ok(())
    }

    /// Adds the partial result that a source has delivered for `bytes` of series. Returns `false` if it sent the
    /// series.
    fn accept(&mut self, holder: usize, delivery: &Delivery, bytes: u64) -> Result<bool, SelectError> {
        let Some(partial) = &delivery.partial else {
            let obstacle = self.holders[holder].obstacle();
            obstacle
                .into_iter()
                .for_each(|obstacle| self.failures.trace.add_obstacle(obstacle));
            return Ok(false);
        };
        let added = self.aggregation.as_ref().ok_or_else(malformed)?.add_partial(partial);
        self.is_refused = matches!(added, Err(SelectError::Limit(_)));
        added?;
        self.count(&[], bytes).map(|()| true)
    }

    /// Merges `copies` with `own`, the series that their evaluating source sent instead of aggregating them, and
    /// appends the merged series to `out`.
    fn merge(&mut self, copies: Copies, own: Vec<Series>, out: &mut Vec<Series>) -> Result<(), SelectError> {
        merge_copies(
            copies.places.into_iter(),
            (own, copies.received),
            self.bucket_votes,
            |members| {
                self.count(members, 0)?;
                Replicas::end_group(self.replicas.as_mut(), members, out)
            },
        )
    }

    /// Counts `series` and further `bytes` against the tenant's limit.
    fn count(&mut self, series: &[Series], bytes: u64) -> Result<(), SelectError> {
        match &self.work.count_bytes {
            Some(count) => count(stored_bytes(series)? + bytes).inspect_err(|_| self.is_refused = true),
            None => Ok(()),
        }
    }

    /// Collects and sorts all series, and returns the first `limit`, or all if `limit` is 0. Fails if they would take
    /// a quarter of the read's memory, since a sorted merge streams them.
    pub(super) async fn into_sorted(mut self, limit: usize) -> Result<Box<dyn SeriesSet>, SelectError> {
        let (mut all, mut hold) = (Vec::new(), Hold::current());
        let bytes_max = quota::current().map_or(usize::MAX, |lease| lease.bytes_max() / 4);
        while let Some(series) = self.next_window().await? {
            hold.grow(
                series
                    .iter()
                    .map(|one| LOOKUP_SERIES_BYTES + one.labels.text_len())
                    .sum(),
            )?;
            if hold.bytes() > bytes_max {
                return Err(SelectError::limit("the series must be streamed"));
            }
            all.extend(series);
        }
        sort_by_labels(&mut all, |series| &series.labels);
        all.truncate(if limit == 0 { usize::MAX } else { limit });
        Ok(Box::new(Sorted {
            series: all.into_iter(),
            warnings: self.failures.warnings(),
            _hold: hold,
        }))
    }
}

/// The result of a series lookup.
struct Sorted {
    series: std::vec::IntoIter<Series>,
    warnings: Vec<Warning>,
    _hold: Hold,
}

impl SeriesSet for Sorted {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        let batch = Vec::from_iter(self.series.by_ref().take(LOOKUP_BATCH_SERIES));
        Box::pin(async move { (!batch.is_empty()).then_some(Ok(batch)) })
    }

    fn warnings(&self) -> Vec<Warning> {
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
                        self.failures.trace.add_repeat(Repeat::PushDownFailed);
                        break Some(Err(SelectError::unavailable(error)));
                    }
                }
            };
            // Close the sources' push-downs now, so that they hold no memory while the query is evaluated.
            self.holders.clear();
            result
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        self.failures.warnings()
    }
}
