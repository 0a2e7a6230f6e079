//! Connects deduplication and [`crate::downsampled`] for one query.

use super::{
    flaw::{Flaw, Flaws},
    join_replicas,
    penalty::PenaltySamples,
};
use crate::{
    downsampled::{OnUse, Replicas, Usage, project, shows_peaks_of_newest, tolerates_averages},
    settings::Dedup,
};
use bytes::Bytes;
use model::{
    error::{Fault, Warning, WarningKind},
    sample::SampleBuffer,
    select::{Chunk, Estimates, Hints, Resolution, Samples, SelectError, Series},
    time::TimeRange,
};
use promql::ast::Expr;
use proto::thanos::session::{Downsampled, decode, encode};
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicI64, Ordering},
};
use storage::downsample::Projection;

/// How one query reads downsampled data, and what it has encountered so far in that data.
pub(crate) struct Downsampling {
    pub(crate) resolution: Resolution,
    lookback_ms: i64,
    /// Whether the query's result may depend on start timestamps.
    uses_starts: bool,
    /// The coarsest resolution that was read in place of the preferred one; 0 if there was none.
    fallback_ms: AtomicI64,
    /// Whether a function's result from such data is only a rough estimate.
    is_rough: AtomicBool,
    flaws: Flaws,
}

/// If a range has fewer downsampled windows than this, the window at its edge can change a result by more than 2 %.
const WINDOWS_MIN: i64 = 50;

/// The functions whose result depends on start timestamps.
const START_FUNCTIONS: [&str; 5] = ["rate", "irate", "increase", "resets", "start_timestamp"];

impl Downsampling {
    /// Whether a query may call a function that uses start timestamps.
    pub(crate) fn may_need_starts(query: &str) -> bool {
        let mut words = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':');
        words.any(|word| START_FUNCTIONS.contains(&word))
    }

    pub(crate) fn new(resolution: Resolution, lookback_ms: i64, uses_starts: bool) -> Arc<Self> {
        Arc::new(Self {
            resolution,
            lookback_ms,
            uses_starts,
            fallback_ms: AtomicI64::new(0),
            is_rough: AtomicBool::new(false),
            flaws: Flaws::default(),
        })
    }

    /// Returns the notice for a result that partly comes from coarser data than the query prefers, if it does. If the
    /// estimate is rough, the notice is formatted as an annotation, so that rules show it too.
    pub(crate) fn notice(&self) -> Option<Warning> {
        let level = match self.fallback_ms.load(Ordering::Relaxed) / 60_000 {
            0 => return None,
            minutes if minutes % 60 == 0 => format!("{}h", minutes / 60),
            minutes => format!("{minutes}m"),
        };
        let notice = format!(
            "part of this result is estimated from data downsampled to {level}, because no finer data is available"
        );
        Some(match self.is_rough.load(Ordering::Relaxed) {
            true => WarningKind::Downsampled.because(format!(
                "PromQL info: {notice}; the estimate is rough, because single windows can change it"
            )),
            false => WarningKind::Estimated.because(notice),
        })
    }

    /// Returns the warnings for the result. `parse` returns the query's syntax tree. Unless the caller `accepts_guesses`,
    /// it fails if the result depends on what downsampling has discarded.
    pub(crate) fn warnings(
        &self,
        accepts_guesses: bool,
        parse: impl Fn() -> Option<Expr>,
    ) -> Result<Vec<Warning>, Fault> {
        let mut flaws = std::mem::take(&mut *self.flaws.lock());
        if flaws.contains(&Flaw::Subquery) && parse().is_some_and(|expr| tolerates_averages(&expr)) {
            flaws.remove(&Flaw::Subquery);
        }
        let lacks_samples = flaws.iter().any(|flaw| matches!(flaw, Flaw::NoSamples(_)));
        if lacks_samples && parse().is_some_and(|expr| shows_peaks_of_newest(&expr)) {
            flaws.insert(Flaw::Subquery);
        }
        match flaws.iter().find_map(Flaw::refusal) {
            Some(refusal) if !accepts_guesses => Err(refusal),
            _ => Ok(flaws.iter().map(Flaw::warning).collect()),
        }
    }

    /// Encodes the use of downsampled data recorded so far, for [`Estimates::add`] in the querier.
    pub(crate) fn encountered(&self) -> Bytes {
        let message = Downsampled {
            fallback_ms: self.fallback_ms.load(Ordering::Relaxed),
            is_rough: self.is_rough.load(Ordering::Relaxed),
            flaws: self.flaws.lock().iter().map(|flaw| flaw.name().to_owned()).collect(),
            ..Downsampled::default()
        };
        encode(&message)
    }

    /// Makes a series without replicas yield the aggregate that the selector needs, if it is downsampled.
    pub(crate) fn project(self: &Arc<Self>, series: Series, selector: (&Hints, TimeRange)) -> Series {
        match series.samples.resolution() {
            0 => series,
            _ => Series {
                samples: self.join(vec![series.samples], Dedup::Gaps, selector),
                ..series
            },
        }
    }

    /// Joins the replicas of a series.
    pub(crate) fn join(
        self: &Arc<Self>,
        replicas: Vec<Box<dyn Samples>>,
        dedup: Dedup,
        (hints, range): (&Hints, TimeRange),
    ) -> Box<dyn Samples> {
        let join = |replicas| join_replicas(replicas, dedup, (hints, range));
        if replicas.iter().all(|replica| replica.resolution() == 0) {
            return join(replicas);
        }
        let (this, preferred) = (Arc::clone(self), self.resolution.for_selector(hints).preferred_ms());
        let needs_sums = matches!(
            Projection::of(&hints.function),
            Projection::Count | Projection::Sum | Projection::Average
        );
        let needs_starts = self.uses_starts && START_FUNCTIONS.contains(&hints.function.as_str());
        let (function, needs_bits) = (hints.function.clone(), hints.needs_all_bits);
        // A nonzero lead identifies a subquery: its range is open on the left, so its first step is always later than
        // the start of that range.
        let subquery_resolution = (hints.lead_ms > 0).then(|| Resolution::coarsest_for(hints).unwrap_or(0));
        // The time over which errors average out. `delta` depends on the two ends of its range alone.
        let width_ms = match subquery_resolution {
            _ if function == "delta" => 0,
            Some(_) => range.max.saturating_sub(range.min),
            None => hints.range_ms,
        };
        let on_use: OnUse = Arc::new(move |usage: Usage| {
            if usage.resolution > preferred {
                this.fallback_ms.fetch_max(usage.resolution, Ordering::Relaxed);
                (this.is_rough).fetch_or(width_ms / WINDOWS_MIN < usage.resolution, Ordering::Relaxed);
            }
            let flaws = [
                (usage.is_uncertain && needs_sums).then_some(Flaw::Overlap),
                (usage.resolution > 0 && needs_starts).then_some(Flaw::NoStarts),
                (usage.resolution > 0 && needs_bits).then_some(Flaw::Bits),
                usage.lacks_samples.then(|| Flaw::NoSamples(function.clone())),
                (subquery_resolution.is_some_and(|coarsest| usage.resolution > coarsest)).then_some(Flaw::Subquery),
            ];
            for flaw in flaws.into_iter().flatten() {
                this.flaws.lock().insert(flaw);
            }
        });
        let penalty = |chunks, read| Box::new(PenaltySamples::of_chunks(chunks, read, hints)) as Box<dyn Samples>;
        let how = match dedup {
            Dedup::Penalty => Replicas::ByChunk(&penalty),
            Dedup::Gaps => Replicas::ByWindow(&join),
        };
        project(replicas, &how, (hints, range), self.lookback_ms, &on_use)
            .unwrap_or_else(|error| Box::new(Unreadable(error)))
    }
}

impl Estimates for Downsampling {
    fn settings(&self) -> Bytes {
        let mut message = Downsampled::default();
        (message.lookback_ms, message.uses_starts) = (Some(self.lookback_ms), self.uses_starts);
        encode(&message)
    }

    fn add(&self, encountered: Bytes) -> Result<(), SelectError> {
        let message = decode::<Downsampled>(encountered)?;
        self.fallback_ms.fetch_max(message.fallback_ms, Ordering::Relaxed);
        self.is_rough.fetch_or(message.is_rough, Ordering::Relaxed);
        self.flaws
            .lock()
            .extend(message.flaws.into_iter().filter_map(Flaw::named));
        Ok(())
    }
}

/// Samples whose every read fails with the stored error.
struct Unreadable(SelectError);

impl Samples for Unreadable {
    fn read(&self, _: TimeRange, _: &mut SampleBuffer) -> Result<(), SelectError> {
        Err(self.0.clone())
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        Err(self.0.clone())
    }
}
