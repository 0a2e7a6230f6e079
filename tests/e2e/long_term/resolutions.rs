//! Queries return the same results as over raw samples, wherever each resolution is stored and after the compactor has
//! added backfill or merged HA replicas.

use crate::interop::fleet::{Node, TIMEOUT, bucket};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        api::{Api, seconds},
        http::{Client, form},
        probe::{Probe, compress},
    },
    workload::wire::Protocol,
};
use model::{
    histogram::{Histogram, Span},
    label::Labels,
    sample::{FloatSample, HistogramSample, STALE_NAN, SampleBuffer},
};
use proto::remote_write::encode::{Points, V1Encoder};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    path::Path,
    sync::Arc,
};
use storage::{
    block::{BlockMeta, BlockWriter},
    chunk::encode_samples,
    disk::Disk,
    downsample::downsample,
};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;

/// Start of the data, aligned to two days.
const START: i64 = 1_700_006_400_000;

type Series = BTreeMap<Labels, SampleBuffer>;

/// Adds a sample to the series `NAME label=value …`. For `latency`, it adds a histogram with `value` as its count.
fn add(series: &mut Series, name: &str, at: i64, value: f64) -> Result<()> {
    let pairs = name
        .split(' ')
        .map(|word| word.split_once('=').unwrap_or(("__name__", word)));
    let samples = series.entry(Labels::new(pairs)?).or_default();
    if !name.starts_with("latency") {
        samples.push_float(START + at, value);
        return Ok(());
    }
    let histogram = Arc::new(Histogram {
        integer: true,
        count: value,
        sum: value,
        positive_spans: vec![Span { offset: 0, length: 1 }],
        positive_buckets: vec![value],
        ..Histogram::default()
    });
    samples.histograms.push(HistogramSample {
        at: START + at,
        start: 0,
        histogram,
    });
    Ok(())
}

/// Writes a block as a sidecar would, with the external label `label`. The block ID is derived from the first of
/// `sources` and from `level`, the downsampling resolution.
fn write(
    bucket: &Path,
    (sources, level): (&[u8], i64),
    minutes: Range<i64>,
    label: (&str, &str),
    series: &Series,
) -> Result<()> {
    let id = |source: u8, level: i64| format!("01HF{source:03}{:019}", level / MINUTE).parse();
    let (min, max) = (START + minutes.start * MINUTE, START + minutes.end * MINUTE);
    let external = [(label.0.to_owned(), label.1.to_owned())].into();
    let mut meta = BlockMeta::new(id(sources[0], level)?, min, max).with_thanos(external, "sidecar");
    meta.compaction.sources = sources.iter().map(|source| id(*source, 0)).collect::<Result<_, _>>()?;
    meta.thanos
        .iter_mut()
        .for_each(|thanos| thanos.downsample.resolution = level);
    let symbols = BTreeSet::from_iter(
        series
            .keys()
            .flat_map(Labels::iter)
            .flat_map(|(name, value)| [name, value]),
    );
    let mut writer = BlockWriter::create(Arc::new(Disk), bucket, meta, symbols)?;
    for (labels, samples) in series {
        let raw = encode_samples(samples);
        let chunks = if level == 0 { raw } else { downsample(&raw, level)? };
        if !chunks.is_empty() {
            writer.add_series(labels, &chunks)?;
        }
    }
    writer.finish()?;
    Ok(())
}

/// The response to an instant query `at` milliseconds after the start.
fn response(node: &Node, query: &str, at: i64) -> Result<Value> {
    let path = format!(
        "/api/v1/query?{}",
        form(&[("query", query), ("time", &seconds(START + at))])
    );
    Ok(serde_json::from_slice(
        &Api::new(&node.launch.url, &[], TIMEOUT).get(&path)?.body,
    )?)
}

/// Returns the sorted values of an instant query that must not warn, and whether it read downsampled data.
fn query(node: &Node, query: &str, at: i64) -> Result<(Vec<f64>, bool)> {
    let body = response(node, query, at)?;
    ensure!(
        body["status"] == "success" && body["warnings"].is_null(),
        "{query}: {body}"
    );
    let results = body["data"]["result"].as_array().into_iter().flatten();
    let values = results.map(|result| result["value"][1].as_str().unwrap_or_default().parse());
    let mut values = values.collect::<Result<Vec<f64>, _>>()?;
    values.sort_by(f64::total_cmp);
    Ok((values, body["infos"].to_string().contains("downsampled")))
}

fn expect(node: &Node, text: &str, at: i64, expected: f64, tolerance: f64) -> Result<()> {
    let (found, _) = query(node, text, at)?;
    let is_right = matches!(found[..], [value] if (value - expected).abs() <= tolerance);
    ensure!(
        is_right,
        "{}: {text} at minute {}: {found:?}, not {expected}",
        node.launch.name,
        at / MINUTE
    );
    Ok(())
}

fn compact(bucket: &str, flags: &[&str]) -> Result<()> {
    Node::narthex(Some("compact"))?.run(&[&[bucket, "--consistency-delay=0s"], flags].concat())
}

/// A counter, a gauge with one peak, and pods that run one after the other for ten minutes.
fn history(minutes: impl Iterator<Item = i64>) -> Result<Series> {
    let mut series = Series::new();
    for minute in minutes {
        let (at, pod) = (minute * MINUTE + 5_000, format!("running pod={:03}", minute / 10));
        add(&mut series, "ticks_total", at, 1e5 + (minute * 60) as f64)?;
        add(&mut series, "load", at, if minute == 61 { 100.0 } else { 1.0 })?;
        add(&mut series, &pod, at, 1.0)?;
        if minute % 10 == 9 {
            add(&mut series, &pod, at + 50_000, STALE_NAN)?;
        }
    }
    Ok(series)
}

const GAP: Range<i64> = 62..100;
const ZONE: (&str, &str) = ("zone", "a");

/// Writes twelve hours. The first six remain only as downsampled windows, except for a gap that was backfilled.
fn write_history(raw: &Path, downsampled: &Path) -> Result<()> {
    let stored = history((0..720).filter(|minute| !GAP.contains(minute)))?;
    write(downsampled, (&[1, 2], HOUR), 0..720, ZONE, &stored)?;
    write(raw, (&[2], 0), 360..720, ZONE, &history(360..720)?)?;
    write(raw, (&[3], 0), GAP, ZONE, &history(GAP)?)
}

fn check_history(node: &Node) -> Result<()> {
    eventually(|| expect(node, "count_over_time(load[12h])", 720 * MINUTE, 720.0, 0.0))?;
    expect(node, "max_over_time(load[2h])", 120 * MINUTE, 100.0, 0.0)?;
    expect(node, "sum_over_time(load[6h])", 360 * MINUTE, 459.0, 0.0)?;
    for minute in (187..720).step_by(31) {
        expect(node, "count(running)", minute * MINUTE + 30_000, 1.0, 0.0)?;
        expect(node, "rate(ticks_total[3h])", minute * MINUTE, 1.0, 0.03)?;
    }
    for (text, at, expected) in [
        ("count(running)", 491 * MINUTE, vec![1.0]),
        ("running", 490 * MINUTE - 2_000, vec![]),
        ("count_over_time(load[7m])", 500 * MINUTE, vec![7.0]),
        ("count_over_time(running[2m])", 366 * MINUTE, vec![2.0]),
    ] {
        let found = query(node, text, at)?;
        ensure!(found == (expected, false), "{}: {text}: {found:?}", node.launch.name);
    }
    Ok(())
}

#[test]
fn querier_picks_raw_or_downsampled_data_across_separate_stores() -> Result<()> {
    let ((raw_dir, raw), (downsampled_dir, downsampled)) = (bucket()?, bucket()?);
    write_history(raw_dir.path(), downsampled_dir.path())?;
    let first = Node::narthex(Some("store"))?.start(&[&raw])?;
    let second = Node::narthex(Some("store"))?.start(&[&downsampled])?;
    for flag in ["--query.distributed=true", "--query.distributed=false"] {
        check_history(&Node::narthex(Some("query"))?.start(&[&first.endpoint(), &second.endpoint(), flag])?)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn querier_picks_raw_or_downsampled_data_across_thanos_stores() -> Result<()> {
    let ((dir, whole), (raw_dir, raw), (downsampled_dir, downsampled)) = (bucket()?, bucket()?, bucket()?);
    write_history(dir.path(), dir.path())?;
    write_history(raw_dir.path(), downsampled_dir.path())?;
    let store = Node::thanos("store")?.start(&[&whole])?;
    check_history(&Node::narthex(Some("query"))?.start(&[&store.endpoint()])?)?;
    let shards = [
        Node::thanos("store")?.start(&[&raw])?,
        Node::thanos("store")?.start(&[&downsampled])?,
    ];
    let endpoints = [shards[0].endpoint(), shards[1].endpoint()];
    check_history(&Node::narthex(Some("query"))?.start(&[&endpoints[0], &endpoints[1]])?)?;
    let theirs = Node::thanos("query")?.start(&[&endpoints[0], &endpoints[1]])?;
    check_history(&Node::narthex(Some("query"))?.start(&[&theirs.endpoint()])?)
}

#[test]
fn backfill_is_counted_once_before_and_after_it_is_merged_into_downsampled_blocks() -> Result<()> {
    let (dir, bucket) = bucket()?;
    write(
        dir.path(),
        (&[1], 0),
        0..720,
        ZONE,
        &history((0..720).filter(|minute| !GAP.contains(minute)))?,
    )?;
    compact(&bucket, &["--retention.resolution-raw=1d", "--delete-delay=0s"])?;
    write(dir.path(), (&[2], 0), GAP, ZONE, &history(GAP)?)?;
    // Check before compaction, after it while the marked raw block of the backfill is still readable, and after that
    // block is deleted.
    for delay in [None, Some("--delete-delay=48h"), Some("--delete-delay=0s")] {
        delay.map_or(Ok(()), |delay| {
            compact(&bucket, &["--retention.resolution-raw=1d", delay])
        })?;
        let node = Node::narthex(None)?.start(&[&bucket])?;
        eventually(|| expect(&node, "count_over_time(load[12h])", 720 * MINUTE, 720.0, 0.0))?;
        expect(&node, "max_over_time(load[10m])", 70 * MINUTE, 100.0, 0.0)?;
        expect(&node, "sum_over_time(load[12h])", 720 * MINUTE, 819.0, 0.0)?;
        expect(&node, "rate(ticks_total[2h])", 150 * MINUTE, 1.0, 0.01)?;
    }
    Ok(())
}

/// The constant series `up`, scraped `offset` milliseconds into each minute.
fn constant(minutes: impl Iterator<Item = i64>, offset: i64) -> Result<Series> {
    let mut series = Series::new();
    for minute in minutes {
        add(&mut series, "up", minute * MINUTE + offset, 1.0)?;
    }
    Ok(series)
}

/// Writes four hours of `up` with a gap, then downsamples them and expires the raw data.
fn write_expired(dir: &Path, bucket: &str, label: (&str, &str)) -> Result<()> {
    let stored = constant((0..240).filter(|minute| !GAP.contains(minute)), 5_000)?;
    write(dir, (&[1], 0), 0..240, label, &stored)?;
    compact(bucket, &["--retention.resolution-raw=1d", "--delete-delay=0s"])
}

// The series is constant and the local samples have another scrape offset, so the downsampled values cannot reveal that
// they include them. Only the block's list of sources shows that.
#[test]
fn local_block_is_skipped_once_its_samples_are_in_a_downsampled_block() -> Result<()> {
    let (dir, bucket) = bucket()?;
    write_expired(dir.path(), &bucket, ("tenant_id", "default-tenant"))?;
    let node = Node::narthex(None)?.start(&[&bucket, "--store.sync-interval=1s"])?;
    let sample = |minute| FloatSample {
        at: START + minute * MINUTE + 27_000,
        value: 1.0,
        start: 0,
    };
    let mut encoder = V1Encoder::default();
    let points = Points {
        floats: &Vec::from_iter(GAP.map(sample)),
        ..Points::default()
    };
    encoder.series([("__name__", "up")], points);
    let written = Probe::new(&node.write).send(Protocol::V1.headers(), &compress(&encoder.finish()))?;
    let cut = Client::new(&node.launch.url, &[], TIMEOUT).post("/api/v1/admin/cut", "", &[])?;
    ensure!(
        written.status < 300 && cut.status < 300,
        "{} {}",
        written.text(),
        cut.text()
    );
    eventually(|| expect(&node, "count_over_time(up[5h])", 4 * HOUR, 240.0, 0.0))?;

    compact(&bucket, &["--retention.resolution-raw=1d"])?;
    let querier = Node::narthex(Some("query"))?.start(&[&node.endpoint()])?;
    for node in [&node, &querier] {
        // Check as soon as a query reads the new downsampled data. Seconds later the receiver stops serving its local
        // block anyway, and the check would prove nothing.
        eventually(|| {
            let (_, reads_windows) = query(node, "count_over_time(up[10m])", 85 * MINUTE)?;
            ensure!(reads_windows, "{} has not seen the windows", node.launch.name);
            Ok(())
        })?;
        expect(node, "count_over_time(up[5h])", 4 * HOUR, 240.0, 0.0)?;
    }
    Ok(())
}

#[test]
fn copies_of_backfill_that_are_compacted_one_by_one_count_once() -> Result<()> {
    let (dir, bucket) = bucket()?;
    write_expired(dir.path(), &bucket, ZONE)?;
    for source in [2, 3] {
        write(dir.path(), (&[source], 0), GAP, ZONE, &constant(GAP, 27_000)?)?;
        compact(&bucket, &["--retention.resolution-raw=1d", "--delete-delay=0s"])?;
    }
    let node = Node::narthex(None)?.start(&[&bucket])?;
    eventually(|| expect(&node, "count_over_time(up[5h])", 4 * HOUR, 240.0, 0.0))
}

#[test]
fn backfill_that_partly_repeats_downsampled_samples_causes_a_warning() -> Result<()> {
    let (dir, bucket) = bucket()?;
    write_expired(dir.path(), &bucket, ZONE)?;
    write(dir.path(), (&[2], 0), 61..110, ZONE, &constant(61..110, 5_000)?)?;
    let node = Node::narthex(None)?.start(&[&bucket])?;
    eventually(|| {
        let body = response(&node, "count_over_time(up[5h])", 4 * HOUR)?;
        ensure!(body["warnings"].to_string().contains("may be inexact"), "{body}");
        Ok(())
    })?;
    expect(&node, "max_over_time(up[5h])", 4 * HOUR, 1.0, 0.0)?;
    expect(&node, "count_over_time(up[170m])", 4 * HOUR, 170.0, 0.0)
}

#[test]
fn raw_block_merged_across_an_expired_range_does_not_hide_downsampled_data_there() -> Result<()> {
    let (dir, bucket) = bucket()?;
    write(
        dir.path(),
        (&[1, 2], 5 * MINUTE),
        120..480,
        ZONE,
        &constant(120..480, 5_000)?,
    )?;
    write(dir.path(), (&[2], 0), 360..480, ZONE, &constant(360..480, 5_000)?)?;
    write(dir.path(), (&[3], 0), 0..120, ZONE, &constant(0..120, 5_000)?)?;
    compact(&bucket, &["--delete-delay=0s"])?;
    let node = Node::narthex(None)?.start(&[&bucket])?;
    eventually(|| expect(&node, "count_over_time(up[8h])", 8 * HOUR, 480.0, 0.0))?;
    let found = query(&node, "count_over_time(up[7m])", 7 * HOUR)?;
    ensure!(found == (vec![7.0], false), "{found:?}");
    Ok(())
}

/// Returns a replica's samples for the two hours from `minute`. Replica `a` is down three times: within a block, across
/// a block boundary, and for a whole block.
fn scrapes(replica: &str, minute: i64) -> Result<Series> {
    let (mut series, is_first) = (Series::new(), replica == "a");
    let is_down = |minute: &i64| is_first && [50..62, 230..250, 480..600].iter().any(|down| down.contains(minute));
    for minute in (minute..minute + 120).filter(|minute| !is_down(minute)) {
        let at = minute * MINUTE + if is_first { 5_000 } else { 27_000 };
        let (elapsed, base) = ((at / 1000) as f64, if is_first { 1e6 } else { 0.0 });
        add(&mut series, "own_total", at, base + elapsed)?;
        add(&mut series, "other_total", at, 1e6 - base + elapsed)?;
        add(&mut series, "idle_total", at, base + 5.0)?;
        add(&mut series, "latency", at, base + elapsed)?;
        add(&mut series, "restarted_total", at, elapsed % 3300.0)?;
        add(&mut series, "level", at, (minute % 7) as f64 + base)?;
        add(&mut series, "lag ha=db1", at, 1.0)?;
        if (40..=56).contains(&minute) {
            add(&mut series, "alarm", at, if minute == 56 { STALE_NAN } else { 1.0 })?;
        }
    }
    Ok(series)
}

#[test]
fn merging_ha_replicas_matches_query_time_deduplication() -> Result<()> {
    let (dir, bucket) = bucket()?;
    let mut results = Vec::new();
    for block in 0..7 {
        for (replica, source) in [("a", 10 + block), ("b", 20 + block)] {
            let minute = i64::from(block) * 120;
            let series = scrapes(replica, minute)?;
            if !series.is_empty() {
                write(
                    dir.path(),
                    (&[source], 0),
                    minute..minute + 120,
                    ("ha", replica),
                    &series,
                )?;
            }
        }
        // Compact four times along the way, and leave the last block unmerged.
        if [1, 3, 4, 5].contains(&block) {
            compact(&bucket, &["--deduplication.replica-label=ha", "--delete-delay=0s"])?;
        }
    }
    let node = Node::narthex(None)?.start(&[&bucket, "--query.replica-label=ha"])?;
    eventually(|| expect(&node, "count_over_time(level[14h])", 840 * MINUTE, 840.0, 2.0))?;
    for minute in (15..840).step_by(9) {
        for text in [
            "rate(own_total[10m])",
            "rate(other_total[10m])",
            "histogram_count(rate(latency[10m]))",
        ] {
            expect(&node, text, minute * MINUTE, 1.0, 0.02)?;
        }
        expect(&node, "increase(idle_total[10m])", minute * MINUTE, 0.0, 0.0)?;
        results.extend(query(&node, "alarm * time()", minute * MINUTE)?.0);
    }
    ensure!(
        results == [42, 51].map(|minute| ((START + minute * MINUTE) / 1000) as f64),
        "{results:?}"
    );
    expect(&node, "resets(restarted_total[12h])", 720 * MINUTE, 13.0, 0.0)?;
    expect(&node, "level", 56 * MINUTE, 6.0, 0.0)?;
    drop(node);

    compact(
        &bucket,
        &[
            "--deduplication.replica-label=ha",
            "--delete-delay=0s",
            "--retention.resolution-raw=1d",
        ],
    )?;
    let node = Node::narthex(None)?.start(&[&bucket, "--query.replica-label=ha"])?;
    eventually(|| expect(&node, r#"count(lag{exported_ha="db1"})"#, HOUR, 1.0, 0.0))?;
    for text in [
        "rate(own_total[13h])",
        "rate(other_total[13h])",
        "histogram_count(rate(latency[13h]))",
    ] {
        expect(&node, text, 810 * MINUTE, 1.0, 0.01)?;
    }
    Ok(())
}

#[test]
fn series_scraped_at_the_same_timestamps_are_not_merged_as_ha_replicas() -> Result<()> {
    let (dir, bucket) = bucket()?;
    for block in 0..3 {
        let (mut series, minute) = (Series::new(), i64::from(block) * 120);
        for at in (minute..minute + 120).map(|minute| minute * MINUTE) {
            add(&mut series, "lag ha=db1", at, 1.0)?;
            add(&mut series, "lag ha=db2", at, if block == 0 { 500.0 } else { 1.0 })?;
            add(&mut series, "up ha=a", at, 1.0)?;
            add(&mut series, "up ha=b", at + 20_000, 1.0)?;
        }
        write(dir.path(), (&[block + 1], 0), minute..minute + 120, ZONE, &series)?;
        if block > 0 {
            compact(&bucket, &["--deduplication.replica-label=ha", "--delete-delay=0s"])?;
        }
    }
    let node = Node::narthex(None)?.start(&[&bucket])?;
    eventually(|| expect(&node, "count_over_time(up{ha='a'}[6h])", 6 * HOUR - 1, 360.0, 0.0))?;
    expect(&node, "count_over_time(up{ha='b'}[6h])", 6 * HOUR - 1, 20.0, 1.0)?;
    expect(&node, "sum(count_over_time(lag[6h]))", 6 * HOUR - 1, 720.0, 0.0)?;
    ensure!(query(&node, "lag", HOUR)?.0 == [1.0, 500.0] && query(&node, "lag", 5 * HOUR)?.0 == [1.0, 1.0]);
    Ok(())
}
