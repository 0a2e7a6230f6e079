//! Creates the process's memory budget, updates it with the measured resident memory, and exports it as metrics.
#![expect(
    clippy::disallowed_methods,
    reason = "resident memory belongs to the process, not to the simulated part"
)]

use crate::{
    allocator, memory,
    settings::{
        Settings,
        memory::{MemoryLimit, system_limit},
    },
};
use anyhow::Context as _;
use model::{
    env::Env,
    memory::{Budget, Consumer, Demand},
};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};
use std::{
    fmt,
    fs::File,
    os::unix::fs::FileExt as _,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

/// The assumed maximum growth rate of memory that is not charged to the budget. The monitor measures again before this
/// rate could use up the available memory.
const GROWTH_BYTES_PER_MS: usize = 4 << 20;

/// Up to this memory limit the allocator is made compact, because its fixed overhead would take much of the memory for
/// queries.
const COMPACT_LIMIT_BYTES: u64 = 512 << 20;

const INTERVAL_MIN: Duration = Duration::from_millis(5);
const INTERVAL_MAX: Duration = Duration::from_millis(500);

/// How often freed memory is returned to the system while memory is short, so that it does not count as used.
const PURGE_INTERVAL: Duration = Duration::from_millis(100);

/// After a large request ends, freed memory is returned to the system in this many consecutive rounds of the monitor,
/// if memory is short.
const PURGES_AFTER_REQUEST: u32 = 3;

/// The least time between two warnings about the same kind of refusal.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Returns `env` with the budget that the settings or the system give, and starts the thread that monitors it.
pub(crate) fn attach(env: Env, settings: &Settings) -> anyhow::Result<Env> {
    let system = system_limit(&*env.fs);
    let explicit = (settings.memory_limit > 0).then_some(MemoryLimit {
        bytes: settings.memory_limit,
        source: "--memory.limit",
    });
    let Some(limit) = explicit.or(system) else {
        tracing::warn!("cannot determine how much memory the system has, so memory is unlimited; set --memory.limit");
        return Ok(env);
    };
    if let Some(system) = system.filter(|system| system.bytes < limit.bytes) {
        tracing::warn!(
            "--memory.limit ({} MiB) exceeds the {} MiB of the {}; the process may be killed before it refuses work",
            limit.bytes >> 20,
            system.bytes >> 20,
            system.source
        );
    }
    tracing::info!(mib = limit.bytes >> 20, source = limit.source, "memory limit");
    if limit.bytes <= COMPACT_LIMIT_BYTES {
        allocator::make_compact();
    }
    let budget = Budget::new(usize::try_from(limit.bytes).unwrap_or(usize::MAX));
    let monitored = Arc::downgrade(&budget);
    env.spawn
        .thread("memory-budget", Box::new(move || monitor(&monitored)))
        .context("start the memory monitor")?;
    Ok(env.with_memory(budget))
}

/// Measures resident memory, purges freed memory and shrinks caches until the budget is dropped. It runs on its own
/// thread because it matters most when the runtimes are busy.
fn monitor(budget: &Weak<Budget>) {
    // Keep the status file open so that it is readable when descriptors run out. If it cannot be opened, the budget
    // counts only the memory that is charged to it.
    let status = File::open("/proc/self/status").ok();
    let measure = |budget: &Budget| {
        if let Some(bytes) = status.as_ref().and_then(anonymous_bytes) {
            budget.record_resident(bytes);
        }
    };
    let (mut purged, mut warnings) = (Instant::now(), Warnings::default());
    // `requests_peak` is the most memory that requests have held since they last released a large amount. `follow_ups`
    // is the number of allocator purges still due after that release.
    let (mut requests_peak, mut follow_ups) = (0, 0);
    while let Some(budget) = budget.upgrade() {
        let requests = budget.charged(Consumer::Reads) + budget.charged(Consumer::Writes);
        requests_peak = requests.max(requests_peak);
        // When requests have released much memory, purge it so that the next request is not refused. Purge several
        // times, because threads give up freed memory with a delay.
        if requests_peak - requests > budget.small_bytes() {
            (requests_peak, follow_ups) = (requests, PURGES_AFTER_REQUEST);
        }
        let is_short = budget.available(Demand::Cache) < budget.share(Consumer::Reads) / 2;
        memory::set_short(is_short && (follow_ups > 0 || requests > budget.small_bytes()));
        if is_short && (follow_ups > 0 || purged.elapsed() >= PURGE_INTERVAL) {
            memory::collect_on_compute_threads();
            memory::purge();
            purged = Instant::now();
        }
        follow_ups = follow_ups.saturating_sub(1);
        measure(&budget);
        budget.shrink_caches();
        warnings.log_refusals(&budget);
        let interval = budget.available(Demand::LargeRead) / GROWTH_BYTES_PER_MS;
        drop(budget);
        std::thread::sleep(Duration::from_millis(interval as u64).clamp(INTERVAL_MIN, INTERVAL_MAX));
    }
}

/// Resident memory without mapped files, which the kernel can drop. See proc_pid_status(5).
fn anonymous_bytes(status: &File) -> Option<usize> {
    let mut text = [0; 4096];
    let len = status.read_at(&mut text, 0).ok()?;
    let mut lines = text[..len].split(|byte| *byte == b'\n');
    let kib = str::from_utf8(lines.find_map(|line| line.strip_prefix(b"RssAnon:"))?).ok()?;
    Some(kib.strip_suffix("kB")?.trim().parse::<usize>().ok()? << 10)
}

/// For each kind of memory demand, the number of refusals logged so far and the time of the last warning.
#[derive(Default)]
struct Warnings([(u64, Option<Instant>); Demand::ALL.len()]);

impl Warnings {
    fn log_refusals(&mut self, budget: &Budget) {
        for (demand, (logged, at)) in Demand::ALL.iter().zip(&mut self.0) {
            let count = budget.refusals(*demand) - *logged;
            if *demand != Demand::Cache && count > 0 && at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                let (demand, used_mib, limit_mib) = (demand.id(), budget.used() >> 20, budget.limit() >> 20);
                tracing::warn!(
                    demand,
                    count,
                    used_mib,
                    limit_mib,
                    "work was refused for lack of memory"
                );
                (*logged, *at) = (*logged + count, Some(Instant::now()));
            }
        }
    }
}

/// The metrics of a budget.
#[derive(Debug)]
pub(crate) struct BudgetMetrics(pub(crate) Arc<Budget>);

impl Collector for BudgetMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let budget = &self.0;
        let gauge = |bytes: usize| ConstGauge::new(bytes as f64);
        let (name, help) = ("narthex_memory_limit_bytes", "The memory limit of the process");
        gauge(budget.limit()).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        let (name, help) = ("narthex_memory_used_bytes", "Memory that counts against the limit");
        gauge(budget.used()).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        let (name, help) = ("narthex_memory_charged_bytes", "Memory that each consumer has reserved");
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for consumer in Consumer::ALL {
            gauge(budget.charged(*consumer)).encode(family.encode_family(&[("consumer", consumer.id())])?)?;
        }
        let (name, help) = ("narthex_memory_refusals", "Requests for memory that were refused");
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for demand in Demand::ALL {
            ConstCounter::new(budget.refusals(*demand)).encode(family.encode_family(&[("demand", demand.id())])?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_bytes_includes_memory_that_was_written_to() {
        let touched = std::hint::black_box(vec![1_u8; 64 << 20]);
        let measured = anonymous_bytes(&File::open("/proc/self/status").unwrap()).unwrap();
        assert!(measured >= touched.len(), "{measured}");
    }
}
