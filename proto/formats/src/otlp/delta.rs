//! Converts delta temporality to running totals in memory, for programs that use
//! [`Document::new`](super::Document::new). The receiver keeps its totals in the ring instead. A stream is the sequence
//! of deltas of one series.
//!
//! Each delta is added once: a point with the same timestamp as the previous one is a retry, and yields the same total.

use super::point::{BUCKETS_MAX, Buckets, Kind, Point};
use crate::sink::Key;
use model::{
    memory::{Budget, Charge, Consumer, Demand},
    time::Timestamp,
};
use std::{collections::HashMap, sync::Arc};
use tracing_mutex::parkinglot::Mutex;

/// Time in milliseconds after which the running total of a series without new points is forgotten. The total then
/// restarts from the next delta.
const IDLE_MS: Timestamp = 3_600_000;

/// Interval between scans that remove idle streams.
const SWEEP_MS: Timestamp = 60_000;

/// Memory limit for all totals together, used if the process has no memory limit.
const BYTES_MAX: usize = 256 << 20;

/// The totals of all delta streams of a process.
#[derive(Default)]
pub struct Accumulator {
    streams: Mutex<Streams>,
    charge: Option<Charge>,
}

#[derive(Default)]
struct Streams {
    /// For each stream: its running total, the time of its last use, and the hash of its tenant.
    totals: HashMap<Key, (Point, Timestamp, u64)>,
    bytes: usize,
    by_tenant: HashMap<u64, usize>,
    swept: Timestamp,
}

impl Accumulator {
    /// Creates an accumulator that charges its totals to `budget` as series memory. They may use half of the memory
    /// allowed for series.
    pub fn within(budget: &Arc<Budget>) -> Self {
        Self {
            streams: Mutex::default(),
            charge: (budget.limit() < usize::MAX).then(|| budget.charge(Consumer::Series)),
        }
    }

    /// Updates the memory charge when the size of all running totals changes from `before` to `after` bytes. `own` is
    /// the new size of the current tenant's totals. To leave room for other tenants, growth fails if `own` would exceed
    /// seven times the memory that remains free for totals.
    fn resize(&self, before: usize, after: usize, own: usize) -> Result<(), String> {
        let budget = self.charge.as_ref().map(Charge::budget);
        let max = budget.map_or(BYTES_MAX, |budget| budget.share(Consumer::Series) / 2);
        if after > before && own / 7 > max.saturating_sub(after) {
            budget.inspect(|budget| budget.count_refusal(Demand::NewSeries));
            return Err(format!(
                "the tenant's delta totals have reached their part of the {max} bytes that --memory.limit allows"
            ));
        }
        if let Some(charge) = &self.charge {
            if after > before {
                let checked = charge.budget().check(Demand::NewSeries, after - before);
                checked.map_err(|error| error.to_string())?;
            }
            charge.set(after);
        }
        Ok(())
    }

    /// Adds the validated delta in `point` to the running total of `stream`, and replaces `point` with the new total.
    /// `tenant` is the hash of the tenant's name.
    pub(super) fn add(
        &self,
        (tenant, stream): (u64, Key),
        kind: Kind,
        point: &mut Point,
        now: Timestamp,
    ) -> Result<(), String> {
        let streams = &mut *self.streams.lock();
        if (now - streams.swept).abs() >= SWEEP_MS {
            streams.totals.retain(|_, (_, used, _)| now - *used < IDLE_MS);
            streams.by_tenant.clear();
            for (total, _, tenant) in streams.totals.values() {
                *streams.by_tenant.entry(*tenant).or_default() += bytes(total);
            }
            streams.bytes = streams.by_tenant.values().sum();
            streams.swept = now;
        }
        let mut old_bytes = 0;
        if let Some((total, ..)) = streams.totals.get(&stream) {
            if point.time_nanos < total.time_nanos {
                return Err("the delta is older than one that was already added to its total".to_owned());
            }
            if point.time_nanos == total.time_nanos {
                let has_exemplars = point.has_exemplars;
                point.clone_from(total);
                point.has_exemplars = has_exemplars;
                return Ok(());
            }
            add(kind, point, total);
            old_bytes = bytes(total);
        }
        let all_bytes = streams.bytes - old_bytes + bytes(point);
        let own = streams.by_tenant.get(&tenant).unwrap_or(&0) - old_bytes + bytes(point);
        self.resize(streams.bytes, all_bytes, own)?;
        streams.bytes = all_bytes;
        streams.by_tenant.insert(tenant, own);
        streams.totals.insert(stream, (point.clone(), now, tenant));
        Ok(())
    }
}

fn bytes(point: &Point) -> usize {
    let numbers = point.bounds.len() + point.bucket_counts.len();
    // Count each entry twice to allow for empty slots: a hash table is between half and seven eighths full.
    2 * size_of::<(Key, Point, Timestamp, u64)>()
        + 8 * (numbers + point.positive.counts.len() + point.negative.counts.len())
}

/// Adds `total` to `point`. A histogram whose bucket bounds differ from the total's is left unchanged, and so starts a
/// new total.
fn add(kind: Kind, point: &mut Point, total: &Point) {
    match kind {
        Kind::Histogram if point.bounds != total.bounds || point.bucket_counts.len() != total.bucket_counts.len() => {
            return;
        }
        Kind::Histogram => {
            for (count, more) in point.bucket_counts.iter_mut().zip(&total.bucket_counts) {
                *count = count.saturating_add(*more);
            }
        }
        Kind::Exponential => {
            let mut scale = point.scale.min(total.scale).min(8);
            let (positive, negative) = loop {
                let shifts = [point.scale, total.scale].map(|own| (i64::from(own) - i64::from(scale)).min(63));
                let positive = merged([&point.positive, &total.positive], shifts);
                match positive.zip(merged([&point.negative, &total.negative], shifts)) {
                    Some(sides) => break sides,
                    None => scale -= 1,
                }
            };
            (point.scale, point.positive, point.negative) = (scale, positive, negative);
            point.zero_count = point.zero_count.saturating_add(total.zero_count);
        }
        Kind::Gauge | Kind::Sum | Kind::Summary => {}
    }
    point.count = point.count.saturating_add(total.count);
    point.value = point.value.zip(total.value).map(|(delta, total)| total + delta);
    point.start_nanos = total.start_nanos;
}

/// Lowers the scale of two bucket lists by their `shifts` and adds them. Returns `None` if the sum needs too many
/// buckets.
fn merged(sides: [&Buckets; 2], shifts: [i64; 2]) -> Option<Buckets> {
    let buckets = sides.into_iter().zip(shifts).flat_map(|(side, shift)| {
        let indices = (i64::from(side.offset)..).map(move |index| index >> shift);
        indices.zip(&side.counts).filter(|(_, count)| **count > 0)
    });
    let indices = buckets.clone().map(|(index, _)| index);
    let Some((first, last)) = indices.clone().min().zip(indices.max()) else {
        return Some(Buckets::default());
    };
    let mut counts = vec![
        0u64;
        usize::try_from(last - first + 1)
            .ok()
            .filter(|len| *len <= BUCKETS_MAX)?
    ];
    for (index, count) in buckets {
        let sum = &mut counts[(index - first) as usize];
        *sum = sum.saturating_add(*count);
    }
    let offset = i32::try_from(first).ok()?;
    Some(Buckets { offset, counts })
}
