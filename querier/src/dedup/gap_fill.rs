//! HA deduplication: merges the series of several scrapers of one target.
//!
//! Replicas scrape at different times, so their union would count every scrape twice. Instead the first replica is
//! used and the others fill its gaps. The choice is made for each evaluation window from the samples inside it, so a
//! point does not depend on the range of the query.

mod point;
mod spacing;
mod run;
mod gaps;
mod shift;
mod counter;
mod subquery;
mod window;

use super::{
    flaw::Flaws,
    penalty::{PenaltySamples, adjusts_counters},
};
use crate::settings::Dedup;
use model::{
    sample::SampleBuffer,
    select::{Chunk, Hints, Samples, SelectError, WindowReader, WindowUse, WindowedSamples},
    time::TimeRange,
};
use std::sync::Arc;
use storage::merge::MergedSamples;
use window::Replicas;

/// Joins the replicas of one series for a selector with these `hints`. Reading it may add to `flaws`.
pub(crate) fn join_replicas(
    mut replicas: Vec<Box<dyn Samples>>,
    dedup: Dedup,
    hints: &Hints,
    flaws: Option<&Arc<Flaws>>,
) -> Box<dyn Samples> {
    let counter = adjusts_counters(&hints.function);
    match dedup {
        // Apply the penalty algorithm even to a counter with one replica, because Thanos removes its resets too.
        Dedup::Penalty if counter || replicas.len() > 1 => {
            Box::new(PenaltySamples::new(replicas, counter, hints.lead_ms))
        }
        _ if replicas.len() == 1 => replicas.remove(0),
        _ if counter => Box::new(ReplicaSamples {
            flaws: flaws.cloned(),
            ..ReplicaSamples::of_counter(replicas)
        }),
        // A nonzero lead identifies a subquery, whose selector is not told whether it reads a counter.
        _ => Box::new(ReplicaSamples {
            flaws: flaws.filter(|_| hints.lead_ms > 0).cloned(),
            ..ReplicaSamples::new(replicas)
        }),
    }
}

/// Merges replicas for the compactor by Thanos's penalty algorithm.
pub fn by_penalty(replicas: Vec<Box<dyn Samples>>) -> Box<dyn Samples> {
    Box::new(PenaltySamples::new(replicas, false, 0))
}

/// Merges replicas for the compactor by keeping every timestamp once, as Thanos does by default.
pub fn by_union(replicas: Vec<Box<dyn Samples>>) -> Box<dyn Samples> {
    MergedSamples::join(replicas)
}

/// The samples of a series from several replicas, in order of preference.
pub struct ReplicaSamples {
    replicas: Vec<Box<dyn Samples>>,
    /// How the samples will be used when [`Samples::read`] is called, which treats its whole range as one evaluation
    /// window.
    usage: WindowUse,
    flaws: Option<Arc<Flaws>>,
}

impl ReplicaSamples {
    /// Joins the replicas of a series.
    pub fn new(replicas: Vec<Box<dyn Samples>>) -> Self {
        let usage = WindowUse::All;
        Self {
            replicas,
            usage,
            flaws: None,
        }
    }

    /// Joins the replicas of a counter, for a function that treats a decrease as a reset.
    pub fn of_counter(replicas: Vec<Box<dyn Samples>>) -> Self {
        let usage = WindowUse::Counter;
        Self {
            replicas,
            usage,
            flaws: None,
        }
    }
}

impl WindowedSamples for ReplicaSamples {
    fn open(&self, range: TimeRange) -> Result<Box<dyn WindowReader>, SelectError> {
        Ok(Box::new(Replicas::decode(&self.replicas, range, self.flaws.clone())?))
    }
}

impl Samples for ReplicaSamples {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        Replicas::decode(&self.replicas, range, self.flaws.clone())?.read_with_markers(range, self.usage, buffer);
        Ok(())
    }

    fn windowed(&self) -> Option<&dyn WindowedSamples> {
        Some(self)
    }

    /// Returns the chunks of all replicas without deduplicating them, because a chunk cannot be cut at a switch between
    /// replicas.
    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        super::all_chunks(&self.replicas)
    }

    fn held_bytes(&self) -> usize {
        self.replicas.iter().map(|part| part.held_bytes()).sum()
    }
}
