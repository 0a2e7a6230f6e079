//! Records how each selector of one query is read. Other queries pay nothing for it.

use super::plan::Repeat;
use futures::future::BoxFuture;
use model::{
    env::Clock,
    error::Warning,
    quota,
    select::{
        Hints, IdentifiedBatch, IdentifiedSet, Resolution, SelectError, SelectRequest, SelectResult, Series, SeriesSet,
        SetLayer,
    },
    tenant::Tenant,
    time::TimeRange,
    trace::BucketUsage,
};
use proto::thanos::selectors_to_query;
use std::{sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// Estimated memory for recording the cost of one source in one read.
const RECORD_BYTES: usize = 512;

/// The cost of reading one source, or of reading one selector from all sources.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Cost {
    /// The total time spent in calls. The durations of concurrent calls add up.
    pub(crate) time: Duration,
    /// The number of series that were returned.
    pub(crate) series: u64,
    /// The number of series that were aggregated by the process that holds them.
    pub(crate) aggregated: u64,
    /// The size of the returned labels, chunks and partial results.
    pub(crate) bytes: u64,
    /// The number of blocks that the read plan assigns for reading.
    pub(crate) blocks: u64,
    /// The widest downsampling window of the returned series; 0 for raw samples.
    pub(crate) resolution_ms: i64,
    pub(crate) bucket_requests: u64,
    pub(crate) bucket_bytes: u64,
    /// Whether the source failed or was given up on, so that `time` says nothing about its speed.
    pub(crate) has_failed: bool,
}

/// The report of one read of a selector. A selector whose read was repeated has several reports.
#[derive(Debug, Clone)]
pub(crate) struct ReadReport {
    pub(crate) selector: String,
    pub(crate) tenant: Tenant,
    pub(crate) range: TimeRange,
    /// The resolutions that the query allows for this selector.
    pub(crate) resolution: Resolution,
    /// The names of the plans that were tried, in order.
    pub(crate) plans: Vec<&'static str>,
    /// Why series of other processes were not aggregated there.
    pub(crate) obstacles: Vec<&'static str>,
    /// Why the read was planned again, in order.
    pub(crate) repeats: Vec<Repeat>,
    hints: Hints,
    progress: Progress,
    pub(crate) total: Cost,
    /// The name and cost of each source that was called or is part of the plan.
    pub(crate) sources: Vec<(Arc<str>, Cost)>,
}

/// Whether a read runs as one call, was divided into periods, or was abandoned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Own,
    /// The read's periods are read separately, and add to its report.
    Divided,
    /// The push-down was abandoned, and the caller repeats the read.
    Abandoned,
}

/// Whether reads under [`observe`] are only planned or also executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Reads are only planned, and return no series.
    Plan,
    Read,
}

struct Recorder {
    clock: Arc<dyn Clock>,
    depth: Depth,
    reads: Mutex<Vec<Arc<Record>>>,
}

tokio::task_local! {
    static RECORDER: Arc<Recorder>;
}

/// Runs `work`, recording the reads of every fan-out.
pub(crate) async fn observe<F: Future>(clock: Arc<dyn Clock>, depth: Depth, work: F) -> (F::Output, Vec<ReadReport>) {
    let reads = Mutex::default();
    let recorder = Arc::new(Recorder { clock, depth, reads });
    let output = RECORDER.scope(recorder.clone(), work).await;
    let reports = recorder.reads.lock().iter().map(|read| read.report()).collect();
    (output, reports)
}

struct Record {
    report: Mutex<ReadReport>,
    depth: Depth,
    total: Probe,
    sources: Vec<(Arc<str>, Probe)>,
}

impl Record {
    fn report(&self) -> ReadReport {
        let mut report = self.report.lock().clone();
        let sources = self.sources.iter();
        report.sources = Vec::from_iter(sources.filter_map(|(name, probe)| Some((name.clone(), probe.cost()?))));
        let (sum, own) = (
            |of: fn(&Cost) -> u64| report.sources.iter().map(|(_, cost)| of(cost)).sum(),
            self.total.cost().unwrap_or_default(),
        );
        let coarsest = report.sources.iter().map(|(_, cost)| cost.resolution_ms).max();
        report.total = Cost {
            aggregated: sum(|cost| cost.aggregated),
            bytes: sum(|cost| cost.bytes),
            blocks: sum(|cost| cost.blocks),
            resolution_ms: coarsest.unwrap_or(0),
            bucket_requests: sum(|cost| cost.bucket_requests),
            bucket_bytes: sum(|cost| cost.bucket_bytes),
            ..own
        };
        report
    }
}

/// The record of one read; empty outside [`observe`].
#[derive(Clone, Default)]
pub(super) struct Trace(Option<Arc<Record>>);

impl Trace {
    pub(super) fn begin<'a>(
        (tenant, request, resolution): (&Tenant, &SelectRequest, Resolution),
        sources: impl Iterator<Item = &'a Arc<str>>,
    ) -> Result<Self, SelectError> {
        let Ok(recorder) = RECORDER.try_with(Arc::clone) else {
            return Ok(Self(None));
        };
        let probe = || {
            Probe(Some(Arc::new(Meter {
                clock: recorder.clock.clone(),
                cost: Mutex::default(),
                bucket: Arc::default(),
            })))
        };
        let mut report = ReadReport {
            selector: selectors_to_query(std::slice::from_ref(&request.matchers)),
            tenant: tenant.clone(),
            range: request.needed(),
            resolution: resolution.for_selector(&request.hints),
            plans: Vec::new(),
            obstacles: Vec::new(),
            repeats: Vec::new(),
            hints: request.hints.clone(),
            progress: Progress::Own,
            total: Cost::default(),
            sources: Vec::new(),
        };
        // A retry keeps the reasons why the abandoned attempt was not pushed down, so that the query's explanation
        // shows them. That attempt's report is dropped if it chose no plan.
        recorder.reads.lock().retain(|earlier| {
            let earlier = earlier.report.lock();
            let is_same =
                (&earlier.selector, &earlier.tenant, earlier.range) == (&report.selector, tenant, report.range);
            if !(is_same && earlier.progress == Progress::Abandoned) {
                return true;
            }
            report.obstacles.clone_from(&earlier.obstacles);
            !earlier.plans.is_empty()
        });
        let sources = Vec::from_iter(sources.map(|name| (name.clone(), probe())));
        quota::hold(4 * report.selector.len() + (1 + sources.len()) * RECORD_BYTES)?;
        let record = Arc::new(Record {
            report: Mutex::new(report),
            depth: recorder.depth,
            total: probe(),
            sources,
        });
        recorder.reads.lock().push(record.clone());
        Ok(Self(Some(record)))
    }

    /// Returns the record of the divided read over `range`, of which `request` is a period.
    pub(super) fn resume<'a>(
        tenant: &Tenant,
        request: &SelectRequest,
        range: TimeRange,
        sources: impl Iterator<Item = &'a Arc<str>> + Clone,
    ) -> Option<Self> {
        let recorder = RECORDER.try_with(Arc::clone).ok()?;
        let selector = selectors_to_query(std::slice::from_ref(&request.matchers));
        let is_whole = |record: &&Arc<Record>| {
            let report = record.report.lock();
            (report.progress, &report.selector, &report.tenant) == (Progress::Divided, &selector, tenant)
                && (report.range, &report.hints) == (range, &request.hints)
                && record.sources.iter().map(|(name, _)| name).eq(sources.clone())
        };
        let record = recorder.reads.lock().iter().find(is_whole).cloned();
        record.map(|record| Self(Some(record)))
    }

    pub(super) fn add_repeat(&self, reason: Repeat) {
        (self.0.iter()).for_each(|record| record.report.lock().repeats.push(reason));
    }

    pub(super) fn mark_divided(&self) {
        (self.0.iter()).for_each(|record| record.report.lock().progress = Progress::Divided);
    }

    pub(super) fn is_plan_only(&self) -> bool {
        self.0.as_ref().is_some_and(|record| record.depth == Depth::Plan)
    }

    pub(super) fn add_plan(&self, name: &'static str) {
        if let Some(mut report) = self.0.as_ref().map(|record| record.report.lock()) {
            report.plans.push(name);
            report.plans.dedup();
        }
    }

    pub(super) fn add_obstacle(&self, obstacle: &'static str) {
        if let Some(mut report) = self.0.as_ref().map(|record| record.report.lock())
            && !report.obstacles.contains(&obstacle)
        {
            report.obstacles.push(obstacle);
        }
    }

    pub(super) fn lacks_obstacle(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|record| record.report.lock().obstacles.is_empty())
    }

    /// Records that the push-down is abandoned because of `obstacle`, so that the caller repeats the read.
    pub(super) fn abandon(&self, obstacle: &'static str) {
        self.add_obstacle(obstacle);
        self.0
            .iter()
            .for_each(|record| record.report.lock().progress = Progress::Abandoned);
    }

    pub(super) fn total(&self) -> Probe {
        self.0.as_ref().map(|record| record.total.clone()).unwrap_or_default()
    }

    pub(super) fn source(&self, index: usize) -> Probe {
        let record = self.0.as_ref();
        record.map(|record| record.sources[index].1.clone()).unwrap_or_default()
    }
}

struct Meter {
    clock: Arc<dyn Clock>,
    /// The accumulated cost; `None` until something has been measured.
    cost: Mutex<Option<Cost>>,
    bucket: Arc<BucketUsage>,
}

/// Measures the calls to one source.
#[derive(Clone, Default)]
pub(super) struct Probe(Option<Arc<Meter>>);

/// Adds a call's duration when dropped, so that abandoned calls, such as those to a slow replica, count too.
struct Running<'a>(&'a Meter, Duration);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let Self(meter, started) = self;
        meter.cost.lock().get_or_insert_default().time += meter.clock.monotonic().saturating_sub(*started);
    }
}

impl Probe {
    fn cost(&self) -> Option<Cost> {
        let meter = self.0.as_ref()?;
        let mut cost = (*meter.cost.lock())?;
        (cost.bucket_requests, cost.bucket_bytes) = meter.bucket.totals();
        Some(cost)
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Cost)) {
        if let Some(meter) = &self.0 {
            change(meter.cost.lock().get_or_insert_default());
        }
    }

    /// Wraps `call` so that its duration and bucket requests are added to this source's cost.
    pub(super) fn run<'a, T: 'a>(&self, call: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
        let Some(meter) = self.0.clone() else { return call };
        Box::pin(async move {
            let _running = Running(&meter, meter.clock.monotonic());
            meter.bucket.scope(call).await
        })
    }

    pub(super) fn count<'a>(&self, all: impl Iterator<Item = &'a Series>) {
        self.update(|cost| {
            for Series { labels, samples } in all {
                cost.series += 1;
                cost.bytes += labels.text_len() as u64;
                cost.resolution_ms = cost.resolution_ms.max(samples.resolution());
                // Ignore a damaged chunk here; the evaluation reports it.
                let _ = samples.for_each_stored_chunk(&mut |chunk| cost.bytes += chunk.data.len() as u64);
            }
        });
    }

    /// Wraps `set` so that the time and size of its batches are added to this probe's cost.
    pub(super) fn set(&self, set: Box<dyn SeriesSet>) -> Box<dyn SeriesSet> {
        match self.0 {
            Some(_) => self.clone().around(set),
            None => set,
        }
    }

    /// Like [`Self::set`].
    pub(super) fn identified(&self, set: Box<dyn IdentifiedSet>) -> Box<dyn IdentifiedSet> {
        match self.0 {
            Some(_) => Box::new(Observed(self.clone(), set)),
            None => set,
        }
    }
}

impl SetLayer for Probe {
    async fn on_next(&mut self, inner: &mut Box<dyn SeriesSet>) -> Option<SelectResult<Vec<Series>>> {
        let batch = self.run(inner.next()).await?;
        self.count(batch.iter().flatten());
        Some(batch)
    }
}

struct Observed(Probe, Box<dyn IdentifiedSet>);

impl IdentifiedSet for Observed {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        Box::pin(async move {
            let batch = self.0.run(self.1.next()).await?;
            self.0.count(batch.iter().flatten().map(|(_, series)| series));
            Some(batch)
        })
    }

    fn series_max(&self) -> usize {
        self.1.series_max()
    }

    fn warnings(&self) -> Vec<Warning> {
        self.1.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.1.blocks()
    }
}
