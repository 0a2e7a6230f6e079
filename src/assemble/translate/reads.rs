//! Settings of the querier and the store gateway.

use super::enabled;
use crate::settings::{QUERY_SAMPLES_MAX_DEFAULT, Settings, bucket};
use model::{env::Env, memory::Consumer, quota::Quota};
use promql::ast::Quoting;
use querier::{Dedup, QuerierSettings, SAMPLE_BYTES};
use std::collections::BTreeMap;
use std::sync::Arc;
use storage::gateway::GatewaySettings;

/// The upper bound of the computed default of `--store.query-memory-bytes`.
const QUERY_MEMORY_BYTES_MAX: u64 = 256 << 20;

pub(in crate::assemble) fn gateway(settings: &Settings, env: &Env) -> anyhow::Result<GatewaySettings> {
    let (store, defaults) = (&settings.store, GatewaySettings::new(settings.data_dir.join("gateway")));
    let is_given = |name: &str| settings.given.iter().any(|flag| flag == name);
    let query_memory_bytes = match is_given("store.query-memory-bytes") {
        true => store.store_query_memory_bytes,
        false => (env.memory().share(Consumer::Reads) as u64 / 8)
            .min(QUERY_MEMORY_BYTES_MAX)
            .max(store.store_query_memory_bytes),
    };
    let cache_max = match is_given("store.cache-memory-bytes") {
        true => u64::MAX,
        false => env.memory().share(Consumer::Caches) as u64 / 2,
    };
    Ok(GatewaySettings {
        default_tenant: settings.tenancy.default_tenant()?,
        min_time: store.store_min_time,
        max_time: store.store_max_time,
        writes_manifest: store.store_manifest,
        selector: bucket::selector(store, env)?,
        consistency_delay: store.store_consistency_delay,
        deletion_marks_delay: store.store_ignore_deletion_marks_delay,
        cache_memory_bytes: store.store_cache_memory_bytes.min(cache_max),
        query_memory_bytes,
        in_flight_bytes_max: query_memory_bytes.max(defaults.in_flight_bytes_max),
        cache_disk_bytes: store.store_cache_disk_bytes,
        query_series_max: store.store_series_max,
        query_chunks_max: store.store_chunks_max,
        query_bytes_max: store.store_query_bytes_max,
        ..defaults
    })
}

/// Returns the combined sample limit of all queries that the flags ask for, or 0 if they leave it to the memory budget.
fn samples_wanted(settings: &Settings) -> usize {
    match settings.query_max_samples_together {
        // If no combined limit is set, a per-query limit above the default also raises the combined limit.
        0 if settings.query_max_samples > QUERY_SAMPLES_MAX_DEFAULT => settings.query_max_samples,
        bound => bound,
    }
}

/// Returns the memory quota that all reads of a process share.
pub(in crate::assemble) fn read_quota(settings: &Settings, env: &Env) -> Arc<Quota> {
    let wanted = samples_wanted(settings).saturating_mul(SAMPLE_BYTES);
    Quota::new(env.memory(), Consumer::Reads, wanted)
}

/// Returns the maximum number of samples that all queries together may hold.
pub(in crate::assemble) fn samples_together_max(settings: &Settings, env: &Env) -> usize {
    match settings.query_max_samples_together {
        0 => (env.memory().share(Consumer::Reads) / SAMPLE_BYTES).max(samples_wanted(settings)),
        bound => bound,
    }
}

pub(in crate::assemble) fn querier(settings: &Settings, env: &Env) -> QuerierSettings {
    let enabled = |feature: &str| enabled(settings, feature);
    QuerierSettings {
        queries_max: settings.query_concurrency,
        tenant_requests_max: settings.query_tenant_concurrency,
        remote_reads_max: settings.query_remote_read_concurrency,
        remote_read_samples_max: settings.query_remote_read_samples_max,
        timeout: settings.query_timeout,
        lookback: settings.query_lookback_delta,
        subquery_step: settings.query_default_evaluation_interval,
        samples_max: settings.query_max_samples.min(samples_together_max(settings, env)),
        partial_response: settings.partial_response(),
        replica_labels: settings.replica_labels(),
        samples_together_max: match settings.query_max_samples_together {
            // Without the flag, set no combined sample limit: the memory quota already bounds queries and keeps room
            // for small ones.
            0 => usize::MAX,
            bound => bound,
        },
        experimental_functions: settings.query_experimental_functions || enabled("promql-experimental-functions"),
        delayed_name_removal: enabled("promql-delayed-name-removal"),
        quoting: if enabled("promql-unquoted-utf8-names") {
            Quoting::Minimal
        } else {
            Quoting::Portable
        },
        native_as_classic: enabled("promql-native-histograms-as-classic"),
        fill_modifiers: enabled("promql-binop-fill-modifiers"),
        use_start_timestamps: super::uses_starts(settings),
        type_and_unit_labels: enabled("type-and-unit-labels"),
        stats_by_step: enabled("promql-per-step-stats"),
        search: enabled("search-api"),
        dedup: Dedup::named(&settings.query_dedup).unwrap_or_default(),
        cors_origin: settings.web_cors_origin.clone(),
        slow_query: settings.frontend.slow_query,
        ..QuerierSettings::default()
    }
}

/// Returns the flag values that the status routes show. Flags whose default depends on the memory limit show their
/// effective value.
pub(in crate::assemble) fn shown(settings: &Settings, env: &Env) -> Vec<(String, String)> {
    let mut shown = BTreeMap::from_iter(settings.shown());
    let mut set = |flag: &str, value: u64| shown.insert(flag.to_owned(), value.to_string());
    if let Ok(gateway) = gateway(settings, env) {
        set("store.cache-memory-bytes", gateway.cache_memory_bytes);
        set("store.query-memory-bytes", gateway.query_memory_bytes);
    }
    shown.into_iter().collect()
}
