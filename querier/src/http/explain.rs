//! Shows how the selectors of a query are read: in `stats=all`, and in the formats of Thanos's `analyze` and `query_explain`.

use crate::fanout::observed::{Cost, ReadReport};
use promql::engine::QueryStats;
use serde_json::{Value, json};
use std::{collections::BTreeMap, time::Duration};

/// The coarsest stored resolution that is no wider than `width_ms`.
fn resolution(width_ms: i64) -> &'static str {
    match width_ms / 60_000 {
        ..5 => "raw",
        5..60 => "5m",
        _ => "1h",
    }
}

fn plans(read: &ReadReport) -> String {
    read.plans.join(", then ")
}

fn repeats(read: &ReadReport) -> Value {
    read.repeats.iter().map(|reason| reason.text()).collect()
}

fn with_cost(mut object: Value, cost: &Cost) -> Value {
    let members = json!({
        "seconds": cost.time.as_secs_f64(),
        "series": cost.series + cost.aggregated,
        "seriesPushedDown": cost.aggregated,
        "bytes": cost.bytes,
        "assignedBlocks": cost.blocks,
        "resolution": resolution(cost.resolution_ms),
        "bucketRequests": cost.bucket_requests,
        "bucketBytes": cost.bucket_bytes,
    });
    if let (Some(object), Value::Object(members)) = (object.as_object_mut(), members) {
        object.extend(members);
    }
    with_failure(object, cost.has_failed)
}

fn with_failure(mut source: Value, has_failed: bool) -> Value {
    if has_failed {
        source["failed"] = true.into();
    }
    source
}

/// Builds the `selectors` member of the query statistics.
pub(super) fn selectors(reads: &[ReadReport]) -> Value {
    let selector = |read: &ReadReport| {
        let sources = read
            .sources
            .iter()
            .map(|(name, cost)| with_cost(json!({ "name": &**name }), cost));
        let about = json!({
            "selector": read.selector,
            "tenant": read.tenant.as_str(),
            "start": read.range.min as f64 / 1000.0,
            "end": read.range.max as f64 / 1000.0,
            "plan": plans(read),
            "notPushedDown": read.obstacles,
            "repeats": repeats(read),
            "sources": Value::from_iter(sources),
        });
        with_cost(about, &read.total)
    };
    reads.iter().map(selector).collect()
}

/// Builds the `sources` member of the query statistics: the time spent on each source, summed over all selectors.
pub(super) fn source_times(reads: &[ReadReport]) -> Value {
    let mut times = BTreeMap::<&str, (Duration, bool)>::new();
    for (name, cost) in reads.iter().flat_map(|read| &read.sources) {
        let (time, has_failed) = times.entry(name).or_default();
        *time += cost.time;
        *has_failed |= cost.has_failed;
    }
    let source = |(name, (time, has_failed)): (&str, (Duration, bool))| {
        with_failure(json!({ "name": name, "seconds": time.as_secs_f64() }), has_failed)
    };
    times.into_iter().map(source).collect()
}

/// The response of `query_explain`.
pub(super) fn explanation(query: &str, reads: &[ReadReport]) -> Value {
    let selector = |read: &ReadReport| {
        let source =
            |(name, cost): &(_, Cost)| json!({ "name": format!("[source] {name}, {} assigned blocks", cost.blocks) });
        let (preferred, coarsest) = (read.resolution.preferred_ms(), read.resolution.max_ms());
        let name = format!(
            "[{}] {} of tenant {}, resolution {}, at most {}",
            plans(read),
            read.selector,
            read.tenant,
            resolution(preferred),
            resolution(coarsest)
        );
        let obstacles = read
            .obstacles
            .iter()
            .map(|obstacle| json!({ "name": format!("[not pushed down] {obstacle}") }));
        json!({ "name": name, "children": Value::from_iter(read.sources.iter().map(source).chain(obstacles)) })
    };
    json!({ "name": query, "children": Value::from_iter(reads.iter().map(selector)) })
}

/// Builds the `analysis` member of a query result.
pub(super) fn analysis(query: &str, (stats, time): (&QueryStats, Duration), reads: &[ReadReport]) -> Value {
    let selector = |read: &ReadReport| {
        let source = |(name, cost): &(std::sync::Arc<str>, Cost)| {
            let about = json!({
                "endpointAddr": &**name,
                "duration": format!("{:?}", cost.time),
                "bytesProcessed": cost.bytes,
            });
            with_cost(about, cost)
        };
        let about = json!({
            "name": format!("[{}] {}", plans(read), read.selector),
            "executionTime": format!("{:?}", read.total.time),
            "plan": plans(read),
            "notPushedDown": read.obstacles,
            "repeats": repeats(read),
            "fanout": Value::from_iter(read.sources.iter().map(source)),
        });
        with_cost(about, &read.total)
    };
    json!({
        "name": query,
        "executionTime": format!("{time:?}"),
        "peakSamples": stats.peak_samples,
        "totalSamples": stats.total_queryable_samples,
        "children": Value::from_iter(reads.iter().map(selector)),
    })
}
