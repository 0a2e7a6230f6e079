//! A source that fails once a read has selected too many series or fetched too many bytes.

use super::{BYTES, Limits, SERIES};
use crate::fanout::stored_bytes;
use hashbrown::HashMap;
use model::{
    matcher::Matcher,
    select::{
        Aggregation, ExemplarSeries, LabelList, LabelQuery, Layer, Listed, PushDown, PushedDown, Select, SelectError,
        SelectRequest, SelectResult, Series, SeriesSet, SetLayer, map_batches,
    },
    time::TimeRange,
};
use promql::engine::{PartialAggregation, SAMPLE_BYTES};
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};
use tracing_mutex::parkinglot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Measure {
    Series,
    Bytes,
}

pub(super) struct Counted {
    inner: Arc<dyn Select>,
    tally: Arc<Tally>,
    selections: AtomicU64,
}

struct Tally {
    measure: Measure,
    max: u64,
    limits: Limits,
    /// The total count, and the highest count recorded for each selection (by hash), so that a retried selection counts
    /// once.
    counts: Mutex<(u64, HashMap<u128, u64>)>,
}

impl Tally {
    fn record(&self, selection: u128, count: u64) -> Result<(), SelectError> {
        let (total, by_selection) = &mut *self.counts.lock();
        let known = by_selection.entry(selection).or_default();
        *total += count.saturating_sub(*known);
        *known = count.max(*known);
        let max = self.max;
        if *total <= max {
            if let Some(mut share) = self.limits.share.as_ref().map(|share| share.lock()) {
                *share = share.max(*total as f64 / max as f64);
            }
            return Ok(());
        }
        let (key, what) = match self.measure {
            Measure::Series => (SERIES, format!("selects more than {max} series")),
            Measure::Bytes => (BYTES, format!("fetches more than {max} bytes")),
        };
        let exceeded = self
            .limits
            .refuse(key, format_args!("the query {what}; narrow its selectors"));
        Err(SelectError::limit(exceeded.0))
    }
}

fn key_of(selection: impl std::fmt::Debug) -> u128 {
    xxh3_128(format!("{selection:?}").as_bytes())
}

impl Counted {
    pub(super) fn wrap(inner: Arc<dyn Select>, measure: Measure, max: u64, limits: Limits) -> Arc<dyn Select> {
        let counts = Mutex::default();
        let tally = Arc::new(Tally {
            measure,
            max,
            limits,
            counts,
        });
        Arc::new(Self {
            inner,
            tally,
            selections: AtomicU64::new(0),
        })
    }

    fn counter(&self, request: &SelectRequest) -> Arc<Counter> {
        let repeat = (self.tally.limits.counts_repeats).then(|| self.selections.fetch_add(1, Relaxed));
        Arc::new(Counter {
            tally: self.tally.clone(),
            selection: key_of((&request.matchers, request.range, repeat)),
            count: AtomicU64::new(0),
            // The request's limit includes one extra series that only detects truncation. Do not count it.
            count_max: match self.tally.measure {
                Measure::Series => (request.limit as u64).wrapping_sub(1),
                Measure::Bytes => u64::MAX,
            },
        })
    }
}

impl Layer for Counted {
    const PERMITS_PUSH_DOWN: bool = true;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.inner.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let (counter, is_whole) = (self.counter(&request), request.limit == 0);
        let set = counter.clone().watch(self.inner.select(request).await?);
        if self.tally.measure == Measure::Bytes && is_whole {
            return Ok(Unfinished(Some(counter)).around(set));
        }
        Ok(set)
    }

    async fn on_push_down(&self, request: &SelectRequest, work: &PushDown) -> SelectResult<PushedDown> {
        let (counter, mut counted) = (self.counter(request), work.clone());
        if self.tally.measure == Measure::Bytes {
            let is_counted = Arc::new(AtomicBool::new(false));
            let confirmation = is_counted.clone();
            counted.count_bytes = Some(Arc::new(move |bytes| {
                confirmation.store(true, Relaxed);
                counter.add(bytes)
            }));
            return match self.inner.select_distributed(request, &counted).await? {
                // The caller then discards the partial results, and selects the series.
                PushedDown::Series(_) if !is_counted.load(Relaxed) => Err(SelectError::unavailable(
                    "the source does not count the bytes of a push-down",
                )),
                set => Ok(set),
            };
        }
        let count = |inner| Arc::new(CountedAggregation(inner, counter.clone())) as Arc<dyn Aggregation>;
        counted.aggregation = counted.aggregation.take().map(count);
        let set = self.inner.select_distributed(request, &counted).await?;
        set.try_map(|set| Ok(counter.watch(set)))
    }

    async fn on_labels(&self, query: LabelQuery) -> SelectResult<LabelList> {
        let selection = key_of(&query.matchers);
        let list = query.run(&*self.inner).await?;
        if self.tally.measure == Measure::Bytes {
            (self.tally).record(selection, list.items.iter().map(|item| item.len() as u64).sum())?;
        }
        Ok(list)
    }

    async fn on_exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> SelectResult<Listed<ExemplarSeries>> {
        let found = self.inner.exemplars(selectors, range).await?;
        let size = |series: &ExemplarSeries| match self.tally.measure {
            Measure::Series => 1,
            Measure::Bytes => {
                let exemplars = series.exemplars.iter().map(|one| one.labels.text_len() + SAMPLE_BYTES);
                (series.labels.text_len() + exemplars.sum::<usize>()) as u64
            }
        };
        self.tally.record(0, found.items.iter().map(size).sum())?;
        Ok(found)
    }
}

struct Counter {
    tally: Arc<Tally>,
    selection: u128,
    count: AtomicU64,
    count_max: u64,
}

impl Counter {
    fn add(&self, more: u64) -> Result<(), SelectError> {
        let count = self.count.fetch_add(more, Relaxed).saturating_add(more);
        self.tally.record(self.selection, count.min(self.count_max))
    }

    fn watch(self: Arc<Self>, set: Box<dyn SeriesSet>) -> Box<dyn SeriesSet> {
        map_batches(set, move |batch| self.add(self.measure(&batch)?).map(|()| batch))
    }

    fn measure(&self, batch: &[Series]) -> Result<u64, SelectError> {
        match self.tally.measure {
            Measure::Series => Ok(batch.len() as u64),
            Measure::Bytes => stored_bytes(batch),
        }
    }
}

/// Withdraws the count of a selection that is dropped before its end. Deduplication does that to read the same series
/// again, replica by replica (see [`crate::groups`]), and they must count once.
struct Unfinished(Option<Arc<Counter>>);

impl SetLayer for Unfinished {
    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        let batch = inner.next().await;
        if !matches!(batch, Some(Ok(_))) {
            self.0 = None;
        }
        batch
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(counter) = &self.0 {
            let (total, by_selection) = &mut *counter.tally.counts.lock();
            *total -= by_selection.remove(&counter.selection).unwrap_or(0);
        }
    }
}

/// Counts the series that other processes have aggregated. The aggregation is never divided into periods, since each
/// period would count the same series again.
struct CountedAggregation(Arc<dyn Aggregation>, Arc<Counter>);

impl Aggregation for CountedAggregation {
    fn task(&self) -> Option<&[u8]> {
        self.0.task()
    }

    fn inseparable_label(&self) -> Option<&str> {
        self.0.inseparable_label()
    }

    fn add_partial(&self, partial: &[u8]) -> Result<(), SelectError> {
        self.1.add(PartialAggregation::series_in(partial))?;
        self.0.add_partial(partial)
    }
}
