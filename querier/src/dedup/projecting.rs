//! Connects deduplication and [`crate::downsampled`] for one query.

use super::{gap_fill::join_replicas, penalty::PenaltySamples};
use crate::{
    downsampled::{OnUse, Replicas, Usage, project},
    settings::Dedup,
};
use model::{
    error::compat::DOWNSAMPLED,
    sample::SampleBuffer,
    select::{Chunk, Hints, Resolution, Samples, SelectError},
    time::TimeRange,
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicI64, Ordering},
};
use storage::downsample::Projection;

/// How one query reads downsampled data, and what it has encountered so far.
pub(crate) struct Downsampling {
    pub(crate) resolution: Resolution,
    lookback_ms: i64,
    /// The coarsest resolution that was read in place of the preferred one; 0 if there was none.
    fallback_ms: AtomicI64,
    /// Whether a result value depends on a downsampled count or sum that may be wrong.
    is_uncertain: AtomicBool,
    /// Set once a function that can use start timestamps has read downsampled windows, which have no start timestamps.
    lacks_starts: AtomicBool,
}

/// The functions whose result depends on start timestamps.
const START_FUNCTIONS: [&str; 5] = ["rate", "irate", "increase", "resets", "start_timestamp"];

impl Downsampling {
    /// Whether a query may call a function that uses start timestamps.
    pub(crate) fn may_need_starts(query: &str) -> bool {
        let mut words = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':');
        words.any(|word| START_FUNCTIONS.contains(&word))
    }

    pub(crate) fn new(resolution: Resolution, lookback_ms: i64) -> Arc<Self> {
        Arc::new(Self {
            resolution,
            lookback_ms,
            fallback_ms: AtomicI64::new(0),
            is_uncertain: AtomicBool::new(false),
            lacks_starts: AtomicBool::new(false),
        })
    }

    /// Returns the notice for a result that partly comes from coarser data than the query prefers, if it does.
    pub(crate) fn notice(&self) -> Option<String> {
        let level = match self.fallback_ms.load(Ordering::Relaxed) / 60_000 {
            0 => return None,
            minutes if minutes % 60 == 0 => format!("{}h", minutes / 60),
            minutes => format!("{minutes}m"),
        };
        Some(format!(
            "part of this result is estimated from data {DOWNSAMPLED} to {level}, because no finer data is available"
        ))
    }

    /// Returns the warning for overlapping data that could not be combined exactly, if there was any.
    pub(crate) fn warning(&self) -> Option<String> {
        let text = "counts, sums and averages in this result may be inexact: downsampled windows overlap other data, \
                    such as backfill, that may repeat some of their samples";
        self.is_uncertain.load(Ordering::Relaxed).then(|| text.to_owned())
    }

    /// Returns a warning if a function that uses start timestamps has read downsampled data, which has none.
    pub(crate) fn starts_warning(&self) -> Option<String> {
        let text = "part of this result comes from downsampled data, which has no start timestamps: \
                    rates and increases may be too low, most of all those of stored histogram deltas";
        self.lacks_starts.load(Ordering::Relaxed).then(|| text.to_owned())
    }

    /// Joins the replicas of a series.
    pub(super) fn join(
        self: &Arc<Self>,
        replicas: Vec<Box<dyn Samples>>,
        dedup: Dedup,
        (hints, range): (&Hints, TimeRange),
    ) -> Box<dyn Samples> {
        let join = |replicas| join_replicas(replicas, dedup, hints);
        if replicas.iter().all(|replica| replica.resolution() == 0) {
            return join(replicas);
        }
        let (this, preferred) = (Arc::clone(self), self.resolution.for_selector(hints).preferred_ms());
        let needs_sums = matches!(
            Projection::of(&hints.function),
            Projection::Count | Projection::Sum | Projection::Average
        );
        let needs_starts = START_FUNCTIONS.contains(&hints.function.as_str());
        let on_use: OnUse = Arc::new(move |usage: Usage| {
            if usage.resolution > 0 && needs_starts {
                this.lacks_starts.store(true, Ordering::Relaxed);
            }
            if usage.resolution > preferred {
                this.fallback_ms.fetch_max(usage.resolution, Ordering::Relaxed);
            }
            if usage.is_uncertain && needs_sums {
                this.is_uncertain.store(true, Ordering::Relaxed);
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
