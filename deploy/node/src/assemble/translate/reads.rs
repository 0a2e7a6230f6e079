//! Settings of the querier and the store gateway.

use super::enabled;
use crate::settings::{QUERY_SAMPLES_MAX_DEFAULT, ServerSettings, Settings, bucket};
use model::{env::Env, memory::Consumer};
use querier::{Dedup, QuerierSettings, SAMPLE_BYTES};
use storage::gateway::GatewaySettings;

pub(in crate::assemble) fn gateway(settings: &Settings, env: &Env) -> anyhow::Result<GatewaySettings> {
    let store = &settings.store;
    Ok(GatewaySettings {
        default_tenant: settings.tenancy.default_tenant()?,
        min_time: store.store_min_time,
        max_time: store.store_max_time,
        writes_manifest: store.store_manifest,
        selector: bucket::selector(store, env)?,
        consistency_delay: store.store_consistency_delay,
        deletion_marks_delay: store.store_ignore_deletion_marks_delay,
        cache_memory_bytes: store.store_cache_memory_bytes,
        query_memory_bytes: store.store_query_memory_bytes,
        cache_disk_bytes: store.store_cache_disk_bytes,
        query_series_max: store.store_series_max,
        query_chunks_max: store.store_chunks_max,
        query_bytes_max: store.store_query_bytes_max,
        ..GatewaySettings::new(settings.data_dir.join("gateway"))
    })
}

/// Samples that all queries may hold together.
fn samples_together_max(settings: &Settings, env: &Env) -> usize {
    match settings.query_max_samples_together {
        0 => {
            let fit = env.memory().share(Consumer::Reads) / SAMPLE_BYTES;
            // Whoever lets one query hold more knows that there is room.
            let wanted = Some(settings.query_max_samples).filter(|wanted| *wanted > QUERY_SAMPLES_MAX_DEFAULT);
            fit.max(wanted.unwrap_or(0))
        }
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
        samples_max: settings.query_max_samples,
        partial_response: settings.query_partial_response,
        replica_labels: settings.query_replica_labels.clone(),
        samples_together_max: samples_together_max(settings, env),
        experimental_functions: settings.query_experimental_functions || enabled("promql-experimental-functions"),
        delayed_name_removal: enabled("promql-delayed-name-removal"),
        extended_range_selectors: enabled("promql-extended-range-selectors"),
        fill_modifiers: enabled("promql-binop-fill-modifiers"),
        use_start_timestamps: enabled("use-start-timestamps"),
        type_and_unit_labels: enabled("type-and-unit-labels"),
        stats_by_step: enabled("promql-per-step-stats"),
        search: enabled("search-api"),
        dedup: Dedup::named(&settings.query_dedup).unwrap_or_default(),
        cors_origin: settings.web_cors_origin.clone(),
        ..QuerierSettings::default()
    }
}

/// [`querier`] with the flags outside [`Settings`].
pub(in crate::assemble) fn server_querier(settings: &ServerSettings, env: &Env) -> QuerierSettings {
    QuerierSettings {
        slow_query: settings.frontend.slow_query,
        ..querier(settings, env)
    }
}
