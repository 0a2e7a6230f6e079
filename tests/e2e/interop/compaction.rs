//! Thanos reads what the compactor writes, and continues its work.

use crate::{
    compaction::history,
    equivalence::deployment::cut,
    history::History,
    interop::fleet::{Node, TIMEOUT, bucket},
    long_term::site::{Site, write},
};
use anyhow::{Result, ensure};
use loadtest::harness::api::Api;
use loadtest::harness::wait::eventually;

const HOUR_MS: i64 = 3_600_000;

/// Returns eleven days of history, because Thanos writes the 1h resolution only for blocks of ten days or more.
fn data(copies: i64) -> History {
    History {
        interval_ms: 60_000,
        ..history(11 * 24, copies)
    }
}

fn narthex_compact(bucket: &str, flags: &[&str]) -> Result<()> {
    let mut node = Node::narthex(Some("compact"))?;
    node.launch
        .arguments
        .retain(|flag| flag == "compact" || flag.starts_with("--data.dir"));
    node.run(&[&[bucket, "--consistency-delay=0s", "--delete-delay=0s"], flags].concat())
}

fn thanos_tool(words: &[&str]) -> Result<()> {
    let mut node = Node::thanos("tools")?;
    node.launch.arguments.truncate(1);
    node.run(words)
}

/// A Thanos store gateway and querier on a bucket.
struct Reader {
    querier: Node,
    _store: Node,
}

impl Reader {
    fn new(bucket: &str) -> Result<Self> {
        Self::over(Node::thanos("store")?.start(&[bucket])?)
    }

    fn over(store: Node) -> Result<Self> {
        let querier = Node::thanos("query")?.start(&[&store.endpoint(), "--query.replica-label=replica"])?;
        let reader = Self { querier, _store: store };
        eventually(|| reader.values("sum(sum_over_time(temperature[1d]))", "1h").map(drop))?;
        Ok(reader)
    }

    /// Runs a range query and returns one value per day. The steps are a millisecond before midnight, where downsampled
    /// windows end.
    fn values(&self, query: &str, resolution: &'static str) -> Result<Vec<f64>> {
        let (history, day) = (data(1), 24 * HOUR_MS);
        let api = Api::new(&self.querier.launch.url, &[], TIMEOUT);
        let mut api = api.with("max_source_resolution", resolution);
        let response = api.range(query, history.start + day - 1, history.end() - 1, day)?;
        ensure!(response.warnings.is_empty(), "{query}: {:?}", response.warnings);
        let samples = response.series.iter().flat_map(|series| &series.samples);
        let values: Vec<f64> = samples.map(|(_, value)| *value).collect();
        ensure!(values.len() == 11, "{query} at {resolution}: {values:?}");
        Ok(values)
    }
}

/// Each query with the relative error that the 1h resolution may have.
const QUERIES: [(&str, f64); 5] = [
    ("sum(sum_over_time(temperature[1d]))", 0.0),
    ("sum(min_over_time(requests_total[1d]))", 0.0),
    ("sum(max_over_time(requests_total[1d]))", 0.0),
    ("sum(increase(requests_total[1d]))", 0.02),
    ("histogram_count(increase(latency[1d]))", 0.05),
];

fn check(reader: &Reader, reference: &Reader, resolution: &'static str, queries: &[(&str, f64)]) -> Result<()> {
    for &(query, tolerance) in queries {
        let (found, expected) = (reader.values(query, resolution)?, reference.values(query, "0s")?);
        let tolerance = if resolution == "0s" { 0.0 } else { tolerance };
        let is_close = found
            .iter()
            .zip(&expected)
            .all(|(a, b)| (a - b).abs() <= tolerance * b.abs());
        ensure!(is_close, "{query} at {resolution}: {found:?}, expected {expected:?}");
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_reads_compacted_and_downsampled_blocks() -> Result<()> {
    let ((original, original_flag), (dir, flag)) = (bucket()?, bucket()?);
    data(1).write(original.path())?;
    data(3).write(dir.path())?;
    let reference = Reader::new(&original_flag)?;
    narthex_compact(&flag, &[])?;
    thanos_tool(&["bucket", "verify", &flag])?;
    check(&Reader::new(&flag)?, &reference, "0s", &QUERIES)?;
    // With the finer resolutions gone, the results can only come from the aggregates.
    narthex_compact(&flag, &["--retention.resolution-raw=1d"])?;
    check(&Reader::new(&flag)?, &reference, "5m", &QUERIES)?;
    narthex_compact(&flag, &["--retention.resolution-5m=1d"])?;
    check(&Reader::new(&flag)?, &reference, "1h", &QUERIES)
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_downsamples_narthex_5m_blocks_to_1h_with_results_close_to_raw_data() -> Result<()> {
    let ((original, original_flag), (dir, flag)) = (bucket()?, bucket()?);
    data(1).write(original.path())?;
    data(1).write(dir.path())?;
    narthex_compact(&flag, &[])?;
    narthex_compact(
        &flag,
        &["--retention.resolution-raw=1d", "--retention.resolution-1h=1d"],
    )?;
    Node::thanos("compact")?.run(&[&flag, "--consistency-delay=0s"])?;
    narthex_compact(&flag, &["--retention.resolution-5m=1d", "--downsampling.disable"])?;
    let (reader, reference) = (Reader::new(&flag)?, Reader::new(&original_flag)?);
    // The histogram counter is left out: Thanos's own downsampling miscounts it at resets.
    check(&reader, &reference, "1h", &QUERIES[..4])
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_reads_columnar_blocks_through_narthex_refuses_them_itself_and_reads_them_converted_back() -> Result<()> {
    let ((original, original_flag), (dir, flag)) = (bucket()?, bucket()?);
    data(1).write(original.path())?;
    data(3).write(dir.path())?;
    let reference = Reader::new(&original_flag)?;
    narthex_compact(&flag, &["--compact.block-format=columnar"])?;
    let refused = Node::thanos("compact")?.run(&[&flag, "--consistency-delay=0s", "--delete-delay=0s"]);
    ensure!(format!("{refused:?}").contains("version: 2"), "{refused:?}");
    let check_all = |reader: Reader| {
        ["0s", "5m", "1h"]
            .into_iter()
            .try_for_each(|resolution| check(&reader, &reference, resolution, &QUERIES))
    };
    check_all(Reader::over(Node::narthex(Some("store"))?.start(&[&flag])?)?)?;
    let mut tool = Node::narthex(Some("tools"))?;
    tool.launch.arguments.retain(|word| word == "tools");
    tool.run(&["bucket", "convert", "--to=thanos", &flag])?;
    narthex_compact(&flag, &[])?;
    thanos_tool(&["bucket", "verify", &flag])?;
    check_all(Reader::new(&flag)?)
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_serves_and_compacts_partitions_and_keeps_every_sample_once() -> Result<()> {
    const SERIES: usize = 40;
    let (dir, history) = (tempfile::tempdir()?, data(1));
    let times = (history.start..history.end()).step_by(HOUR_MS as usize / 4);
    let samples = Vec::from_iter(times.map(|at| (at, 1.0)));
    let site = Site::new(dir.path(), "site")?;
    let flag = site.flag("objstore");
    for copy in ["a", "b"] {
        let launch = Node::narthex(None)?;
        let node = launch
            .launch
            .clone()
            .with(&flag)
            .with(&format!("--label=replica={copy}"));
        let node = node
            .with("--block.partition-series=4")
            .with("--compact.block-format=thanos")
            .start()?;
        for day in samples.chunks(96) {
            (0..SERIES).try_for_each(|number| write(&node, "main", &format!("m{number}"), day))?;
            cut(&node)?;
        }
    }
    narthex_compact(&flag, &[])?;
    assert_eq!(site.live_blocks()?.len(), 4 * 3);
    let check = |resolution: &'static str| {
        let store = Node::thanos("store")?.start(&[&flag])?;
        let querier = Node::thanos("query")?.start(&[&store.endpoint()])?;
        let mut api = Api::new(&querier.launch.url, &[], TIMEOUT).with("max_source_resolution", resolution);
        let query = r#"sum_over_time({__name__="mN"}[12d])"#;
        eventually(|| {
            (0..SERIES).try_for_each(|number| {
                let found = api
                    .instant(&query.replace('N', &number.to_string()), history.end())?
                    .series;
                let is_whole = found.len() == 1 && found[0].samples[0].1 == samples.len() as f64;
                ensure!(is_whole, "m{number} at {resolution}: {found:?}");
                Ok(())
            })
        })
    };
    check("0s")?;
    check("1h")?;
    let flags = [
        "--consistency-delay=0s",
        "--delete-delay=0s",
        "--compact.enable-vertical-compaction",
    ];
    Node::thanos("compact")?.run(&[&[&*flag][..], &flags].concat())?;
    check("0s")?;
    check("1h")?;
    Ok(())
}
