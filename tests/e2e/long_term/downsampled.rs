//! Four days of history, of which the first two exist only at 1h, read through every path.

use crate::interop::fleet::{Node, bucket};
use anyhow::{Result, ensure};
use loadtest::harness::{api::seconds, http::form, wait::eventually};
use model::{
    histogram::{Histogram, Span},
    label::Labels,
    sample::{HistogramSample, SampleBuffer},
};
use serde_json::Value;
use std::{collections::BTreeSet, ops::Range, path::Path, sync::Arc};
use storage::{
    block::{BlockMeta, BlockWriter},
    chunk::encode_samples,
    disk::Disk,
    downsample::downsample,
};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// Start of the history, aligned to two days.
const START: i64 = 1_700_006_400_000;

/// One sample a minute: a counter and a histogram that grow by one a second and are reset once, and a sawtooth.
fn series(minutes: impl Iterator<Item = i64>, delay: i64) -> [(&'static str, SampleBuffer); 3] {
    let [mut latency, mut requests, mut temperature] = Default::default();
    for minute in minutes {
        let (at, count) = (
            START + minute * MINUTE + delay,
            ((minute + 4000) % 5500 * 60 + 60) as f64,
        );
        SampleBuffer::push_float(&mut requests, at, count);
        SampleBuffer::push_float(&mut temperature, at, (minute % 60) as f64);
        let histogram = Arc::new(Histogram {
            count,
            sum: count,
            positive_spans: vec![Span { offset: 0, length: 1 }],
            positive_buckets: vec![count],
            ..Histogram::default()
        });
        let latency: &mut SampleBuffer = &mut latency;
        latency.histograms.push(HistogramSample {
            at,
            start: 0,
            histogram,
        });
    }
    [
        ("latency", latency),
        ("requests_total", requests),
        ("temperature", temperature),
    ]
}

/// Writes the blocks of one source with the external `labels`, omitting the minutes of `outage`. `number` makes the
/// block ids unique to this source.
pub(crate) fn write_stream(bucket: &Path, number: u8, labels: &[(&str, &str)], outage: Range<i64>) -> Result<()> {
    let id = |first_day: i64, level: i64| format!("01HF{number:02}{first_day}{:019}", level / MINUTE).parse();
    let delay = if labels.contains(&("ha", "b")) { 25_000 } else { 5_000 };
    for (day, level) in [(0, HOUR), (2, 0), (2, 5 * MINUTE), (2, HOUR)] {
        let external = labels.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        let start = START + day * DAY;
        let mut meta =
            BlockMeta::new(id(day, level)?, start, start + 2 * DAY).with_thanos(external.collect(), "receive");
        meta.compaction.sources = vec![id(day, 0)?];
        meta.thanos
            .iter_mut()
            .for_each(|thanos| thanos.downsample.resolution = level);
        let series = series(
            (day * 1440..(day + 2) * 1440).filter(|minute| !outage.contains(minute)),
            delay,
        );
        let symbols: BTreeSet<_> = series.iter().map(|(name, _)| *name).chain(["__name__"]).collect();
        let mut writer = BlockWriter::create(Arc::new(Disk), bucket, meta, symbols)?;
        for (name, samples) in series {
            let raw = encode_samples(&samples);
            let chunks = if level == 0 { raw } else { downsample(&raw, level)? };
            writer.add_series(&Labels::new([("__name__", name)])?, &chunks)?;
        }
        writer.finish()?;
    }
    Ok(())
}

/// Runs a range query over `hours` with a step of six hours. Returns its values and its info annotations.
fn graph(node: &Node, query: &str, hours: Range<i64>, extra: &[(&str, &str)]) -> Result<(Vec<f64>, String)> {
    let (start, end) = (seconds(START + hours.start * HOUR), seconds(START + hours.end * HOUR));
    let fixed = [("query", query), ("start", &start), ("end", &end), ("step", "6h")];
    let path = format!("/api/v1/query_range?{}", form(&[&fixed, extra].concat()));
    let response =
        loadtest::harness::api::Api::new(&node.launch.url, &[], crate::interop::fleet::TIMEOUT).get(&path)?;
    let body: Value = serde_json::from_slice(&response.body)?;
    // The histogram begins in the first step's range, and no window keeps its first value.
    let lacks_first = |warning: &Value| query.contains("latency[6h]") && warning.to_string().contains("single samples");
    let mut warnings = body["warnings"].as_array().into_iter().flatten();
    ensure!(
        body["status"] == "success" && warnings.all(lacks_first),
        "{query}: {body}"
    );
    let series = body["data"]["result"].as_array().into_iter().flatten();
    let points = series.flat_map(|series| series["values"].as_array().into_iter().flatten());
    let values = points.map(|point| Ok(point[1].as_str().unwrap_or_default().parse()?));
    Ok((values.collect::<Result<_>>()?, body["infos"].to_string()))
}

/// Checks that the query returns `value` at each step, within `tolerance`. Returns its info annotations.
pub(crate) fn expect(node: &Node, query: &str, extra: &[(&str, &str)], value: f64, tolerance: f64) -> Result<String> {
    let (values, notices) = graph(node, query, 6..96, extra)?;
    let is_close = |found: &f64| (found - value).abs() <= tolerance;
    let name = &node.launch.name;
    ensure!(
        values.len() == 16 && values.iter().all(is_close),
        "{name}: {query} {extra:?}: {values:?}"
    );
    Ok(notices)
}

/// Checks a Narthex querier's results for the history at several resolutions, regardless of where it reads the blocks.
pub(crate) fn check(node: &Node) -> Result<()> {
    eventually(|| expect(node, "count(temperature)", &[], 1.0, 0.0).map(drop))?;
    for level in ["", "auto", "1h"] {
        let extra = [("max_source_resolution", level)];
        for (query, value, tolerance) in [
            ("count_over_time(temperature[6h])", 360.0, 0.0),
            ("avg_over_time(temperature[6h])", 29.5, 1e-9),
            ("sum_over_time(temperature[6h])", 10_620.0, 0.0),
            (
                "max_over_time(temperature[6h]) - min_over_time(temperature[6h])",
                59.0,
                0.0,
            ),
            // Allow a tolerance: the last downsampled window of a block ends at its last sample, so its sample density
            // appears slightly higher.
            ("count_over_time(temperature[5m] offset 20m)", 5.0, 0.1),
            ("count(temperature offset 20m)", 1.0, 0.0),
            ("rate(requests_total[6h])", 1.0, 0.02),
            ("rate(requests_total[5m] offset 20m)", 1.0, 0.02),
            ("histogram_count(rate(latency[6h]))", 1.0, 0.02),
            ("histogram_count(rate(latency[5m] offset 20m))", 1.0, 0.02),
        ] {
            let notices = expect(node, query, &extra, value, tolerance)?;
            let falls_back = level.is_empty() || query.contains("[5m]");
            ensure!(
                notices.contains("downsampled to 1h") == falls_back,
                "{query} at {level:?}: {notices}"
            );
        }
    }
    // Raw data is used where it exists, and an explicit `max_source_resolution` is respected.
    ensure!(graph(node, "temperature", 54..60, &[])? == (vec![59.0; 2], "null".to_owned()));
    let limited = |limit| graph(node, "temperature", 42..54, &[("max_source_resolution", limit)]).map(|graph| graph.0);
    ensure!(limited("0s")? == [59.0] && limited("5m")? == [57.0] && limited("1h")? == [29.5; 3]);
    Ok(())
}

#[test]
fn downsampled_ring_copies_and_ha_pairs_are_deduplicated_directly_and_through_stacked_queriers() -> Result<()> {
    let (dir, bucket) = bucket()?;
    write_stream(dir.path(), 1, &[("replica", "1"), ("ha", "a")], 600..900)?;
    write_stream(dir.path(), 2, &[("replica", "2"), ("ha", "a")], 840..1020)?;
    write_stream(dir.path(), 3, &[("replica", "3"), ("ha", "b")], 120..300)?;
    write_stream(dir.path(), 4, &[("replica", "1"), ("tenant_id", "other")], 0..0)?;
    let dedup = "--query.replica-label=ha";
    check(&Node::narthex(None)?.start(&[&bucket, dedup])?)?;
    let store = Node::narthex(Some("store"))?.start(&[&bucket])?;
    let lower = Node::narthex(Some("query"))?.start(&[&store.endpoint()])?;
    check(&Node::narthex(Some("query"))?.start(&[&lower.endpoint(), &store.endpoint(), dedup])?)?;

    let auto = Node::narthex(Some("query"))?.start(&[&store.endpoint(), dedup, "--query.auto-downsampling"])?;
    eventually(|| expect(&auto, "temperature", &[], 29.5, 0.0).map(drop))?;
    expect(&auto, "max(-temperature)", &[], -29.5, 0.0)?;
    let error = graph(&auto, "temperature", 0..6, &[("max_source_resolution", "soon")]).unwrap_err();
    ensure!(error.to_string().contains("max_source_resolution"), "{error}");
    Ok(())
}
