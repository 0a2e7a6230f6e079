//! Long graphs and windows of every kind of data, six at once, stay within the memory limit and get their result.

use super::site::Site;
use crate::equivalence::deployment::{client, cut};
use anyhow::{Result, ensure};
use loadtest::{
    harness::{clock::now_ms, meter::anonymous_memory, probe::compress, process::Server, wait::eventually},
    workload::wire::Protocol,
};
use model::{
    histogram::{Histogram, Span},
    sample::{FloatSample, HistogramSample},
};
use proto::remote_write::encode::{Points, V1Encoder};
use std::{ops::Range, thread, time::Duration};

const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;
const LIMIT: u64 = 256 << 20;

/// The default of OpenTelemetry. Ten days of such a histogram take 80 MB when decoded.
const BUCKETS: usize = 160;

/// Writes a counter and a histogram that grow by 1 a second from `origin` on.
fn write(node: &Server, replica: &str, origin: i64, times: Range<i64>) -> Result<()> {
    for from in times.clone().step_by(6 * HOUR as usize) {
        let times = (from..times.end.min(from + 6 * HOUR)).step_by(15_000);
        let floats = Vec::from_iter(times.map(|at| FloatSample {
            at,
            value: ((at - origin) / 1000) as f64,
            start: 0,
        }));
        let histograms = Vec::from_iter(floats.iter().map(|&FloatSample { at, value, start }| {
            let histogram = Histogram {
                integer: true,
                schema: 3,
                count: value * BUCKETS as f64,
                sum: value,
                positive_spans: vec![Span {
                    offset: 0,
                    length: BUCKETS as u32,
                }],
                positive_buckets: vec![value; BUCKETS],
                ..Histogram::default()
            };
            let histogram = histogram.into();
            HistogramSample { at, start, histogram }
        }));
        let (mut encoder, [mut counter, mut latency]) = (V1Encoder::default(), [Points::default(); 2]);
        (counter.floats, latency.histograms) = (&floats, &histograms);
        for (name, points) in [("requests_total", counter), ("latency", latency)] {
            encoder.series([("__name__", name), ("prometheus_replica", replica)], points);
        }
        let body = compress(&encoder.finish());
        eventually(|| {
            let response = client(node, "main").post("/api/v1/write", Protocol::V1.headers(), &body)?;
            ensure!(response.status == 204, "{}", response.text());
            Ok(())
        })?;
    }
    Ok(())
}

/// Runs each query six times at once on a new node. All of their values are 1.
fn query(site: &Site, days: &Range<i64>, resolution: &'static str) -> Result<()> {
    let launch = site
        .launch()?
        .with("--compact.enable=false")
        .with("--query-range.cache-bytes=0");
    let node = launch.with(&format!("--memory.limit={LIMIT}")).start()?;
    eventually(|| {
        ensure!(node.api().instant("requests_total", days.start + HOUR)?.series.len() == 1);
        Ok(())
    })?;
    let (graph, last) = (days.start + DAY..days.end - HOUR, days.end - HOUR..days.end - HOUR);
    for (text, times) in [
        ("histogram_sum(sum(rate(latency[6h]) * 1))", &graph),
        ("histogram_fraction(0, Inf, rate(latency[7d]))", &last),
        ("histogram_fraction(0, Inf, latency)", &graph),
        ("sum(rate(requests_total[1d]))", &graph),
    ] {
        let ask = || {
            let mut api = node.api().with("max_source_resolution", resolution);
            let mut once = || api.range(text, times.start, times.end, 2 * HOUR);
            // A window with downsampled data is held whole, so some of the six may be told to try again.
            if resolution == "0s" { once() } else { eventually(once) }
        };
        let (results, peak) = thread::scope(|scope| {
            let (queries, mut peak) = (Vec::from_iter((0..6).map(|_| scope.spawn(ask))), 0);
            while !queries.iter().all(|query| query.is_finished()) {
                peak = anonymous_memory(node.pid()).unwrap().max(peak);
                thread::sleep(Duration::from_millis(10));
            }
            (
                Vec::from_iter(queries.into_iter().map(|query| query.join().unwrap())),
                peak,
            )
        });
        ensure!(peak <= LIMIT, "{text} at {resolution}: {peak} bytes");
        for result in results {
            let samples = result.map_err(|error| error.context(text))?.series.remove(0).samples;
            let steps = (times.end - times.start) / (2 * HOUR) + 1;
            let is_right = samples.iter().all(|(_, value)| (value - 1.0).abs() < 1e-3);
            ensure!(
                is_right && samples.len() as i64 == steps,
                "{text} at {resolution}: {samples:?}"
            );
        }
    }
    node.kill()
}

#[test]
fn long_queries_of_every_kind_of_data_stay_within_the_memory_limit() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let site = Site::new(dir.path(), "site")?;
    let start = (now_ms() / (14 * DAY) - 3) * 14 * DAY;
    let (origin, gap) = (start - DAY, start + 4 * DAY);
    let fill = |parts: &[(&str, Range<i64>)]| {
        let node = site.launch()?.with("--compact.enable=false").start()?;
        (parts.iter()).try_for_each(|(replica, times)| write(&node, replica, origin, times.clone()))?;
        cut(&node)?;
        node.kill()?;
        // Later nodes must read the bucket.
        anyhow::Ok(std::fs::remove_dir_all(dir.path().join("site/data"))?)
    };
    fill(&[
        ("a", start..gap),
        ("a", gap + HOUR..start + 10 * DAY),
        ("b", gap - HOUR + 7000..gap + 2 * HOUR),
    ])?;
    query(&site, &(start..start + 10 * DAY), "0s")?;
    site.run("compact", &["--consistency-delay=0s", "--delete-delay=0s"])?;
    // The last day has only raw samples in Thanos's format, and the others have columns at all resolutions.
    fill(&[("a", start + 10 * DAY..start + 11 * DAY)])?;
    ["0s", "5m"]
        .into_iter()
        .try_for_each(|resolution| query(&site, &(start..start + 11 * DAY), resolution))
}

#[test]
fn a_subquery_over_a_large_pair_does_not_subtract_one_replica_from_the_other() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Site::new(dir.path(), "site")?.launch()?.start()?;
    let end = now_ms() / HOUR * HOUR;
    let start = end - 36 * HOUR;
    write(&node, "a", start - 100 * DAY, start + 4 * HOUR..end)?;
    write(&node, "b", start - DAY, start + 7000..end)?;
    for operand in ["latency", "last_over_time(latency[1m])"] {
        let text = format!("histogram_sum(rate({operand}[34h:5m]))");
        let samples = node.api().instant(&text, end - HOUR)?.series.remove(0).samples;
        ensure!((samples[0].1 - 1.0).abs() < 0.01, "{text}: {samples:?}");
    }
    Ok(())
}
