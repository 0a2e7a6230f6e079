//! The free space of the data directory, and how long it will last.

use crate::env::spawn;
use model::{env::Env, quota::offload};
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

pub(crate) const FREE_BYTES: &str = "narthex_disk_free_bytes";
pub(crate) const DAYS_LEFT: &str = "narthex_disk_days_left";

const INTERVAL: Duration = Duration::from_secs(5);

/// Where the [`History`] is kept in the data directory.
const FILE: &str = "free-space.json";

/// The windows, in hours, over which the trend is measured. The short window follows a sudden change. Each half of the
/// long window spans the longest compaction cycle.
const WINDOWS: [i64; 2] = [2 * 24, 28 * 24];

/// A shorter history gives no trend, since a new node fills its WAL first.
const HOURS_MIN: usize = 6;

/// The least free space in each hour, by the hours since 1970.
#[derive(Default, Serialize, Deserialize)]
struct History(BTreeMap<i64, u64>);

impl History {
    /// Returns whether this is the first record of its hour.
    fn record(&mut self, hour: i64, free: u64) -> bool {
        self.0.retain(|at, _| (hour - WINDOWS[1]..=hour).contains(at));
        let earlier = self.0.get(&hour).copied();
        self.0.insert(hour, free.min(earlier.unwrap_or(free)));
        earlier.is_none()
    }

    /// Estimates the days until the disk is full. Compares the minima of the two halves of each window, so that space
    /// which compaction frees again does not count.
    fn days_left(&self, hour: i64, free: u64) -> f64 {
        let bytes_per_day = |window: i64| {
            let points = Vec::from_iter(self.0.range(hour - window..hour));
            let (earlier, later) = points.split_at(Some(points.len()).filter(|count| *count >= HOURS_MIN)? / 2);
            let lowest = |half: &[(&i64, &u64)]| half.iter().map(|(_, free)| **free).min();
            let hours = later.last()?.0 - earlier.last()?.0;
            Some(lowest(earlier)?.saturating_sub(lowest(later)?) as f64 * 24.0 / hours as f64)
        };
        let fastest = WINDOWS.into_iter().filter_map(bytes_per_day).fold(0.0, f64::max);
        if free == 0 { 0.0 } else { free as f64 / fastest }
    }
}

/// Keeps the metrics of the disk that holds `dir` current until `stop`.
pub(crate) fn watch(dir: &Path, registry: &mut Registry, env: &Env, stop: &CancellationToken) {
    let (free_bytes, days_left) = (Gauge::<f64, AtomicU64>::default(), Gauge::<f64, AtomicU64>::default());
    registry.register(
        FREE_BYTES,
        "Free space on the disk of the data directory",
        free_bytes.clone(),
    );
    let help = "Days until that disk is full, by its trend over 2 or 28 days; +Inf if it is not filling, and for the first 6 hours";
    registry.register(DAYS_LEFT, help, days_left.clone());
    let (dir, own) = (Arc::<Path>::from(dir), env.clone());
    let measure = move |history: &mut History| {
        let (Ok(free), hour) = (own.fs.free_space(&dir), own.clock.now() / 3_600_000) else {
            return;
        };
        if history.0.is_empty() {
            let stored = own.fs.read(&dir.join(FILE)).ok();
            *history = (stored.and_then(|bytes| serde_json::from_slice(&bytes).ok())).unwrap_or_default();
        }
        if history.record(hour, free) && history.0.len() > 1 {
            // If this fails, a restart only shortens the history.
            let _ = storage::file::replace(
                &*own.fs,
                &dir.join(FILE),
                serde_json::json!(history).to_string().as_bytes(),
            );
        }
        free_bytes.set(free as f64);
        days_left.set(history.days_left(hour, free));
    };
    let (mut history, own) = (History::default(), env.clone());
    measure(&mut history);
    spawn(env, "disk-space", stop, async move {
        loop {
            own.clock.sleep(INTERVAL).await;
            let measure = measure.clone();
            let measured = offload(&*own.spawn, "disk-space", move || {
                measure(&mut history);
                history
            });
            history = measured.await.unwrap_or_default();
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The estimate after `hours`, in which the disk had `free(hour)` bytes.
    fn days_left(hours: i64, free: impl Fn(i64) -> i64) -> f64 {
        let mut history = History::default();
        (0..=hours).for_each(|hour| _ = history.record(hour, free(hour) as u64));
        history.days_left(hours, free(hours) as u64)
    }

    #[test]
    fn estimate_follows_growth_but_not_the_cycles_of_compaction() {
        let steady = |hour: i64| 2400 - hour;
        assert_eq!(
            [5, 24, 1200].map(|hours| days_left(hours, steady)),
            [f64::INFINITY, 99.0, 50.0]
        );
        assert_eq!(days_left(1000, |hour| 500 - hour % 8 * 50), f64::INFINITY);
        assert_eq!(
            days_left(1000, |hour| 4800 - (hour - 976).max(0) * 100),
            2400.0 / 2300.0
        );
        assert!(days_left(1000, |hour| steady(hour) + i64::from(hour == 1000) * 1_000_000) > 1000.0);
    }
}
