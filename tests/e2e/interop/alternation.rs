//! Runs Narthex's tools and Thanos's compactor alternately on one bucket. No step may lose a sample or restore a
//! deleted one.

use crate::{
    compaction::history,
    history::History,
    interop::fleet::{Node, TIMEOUT},
    long_term::site::{Site, damage, post},
};
use anyhow::{Context, Result, ensure};
use loadtest::harness::api::Api;
use loadtest::harness::wait::eventually;
use model::tenant::DEFAULT_TENANT;
use std::collections::BTreeMap;

const DAY_MS: i64 = 86_400_000;
const DAYS: i64 = 9;
const NO_DELAYS: [&str; 2] = ["--consistency-delay=0s", "--delete-delay=0s"];

struct Bucket {
    site: Site,
    history: History,
    /// For each series number, the days for which it should have samples.
    expected: BTreeMap<usize, Vec<i64>>,
}

impl Bucket {
    fn upload(&mut self, days: std::ops::Range<i64>, copies: i64) -> Result<()> {
        for day in days {
            self.day(day, copies).write(&self.site.bucket)?;
            (0..self.history.series).for_each(|series| self.expected.entry(series).or_default().push(day));
        }
        Ok(())
    }

    fn day(&self, day: i64, copies: i64) -> History {
        History {
            start: self.history.start + day * DAY_MS,
            copies,
            ..self.history
        }
    }

    /// Runs Thanos's compactor twice; the second run deletes the blocks that the first has marked.
    fn thanos_compacts(&self) -> Result<()> {
        let flag = self.site.flag("objstore");
        (0..2).try_for_each(|_| Node::thanos("compact")?.run(&[&[&*flag], &NO_DELAYS[..]].concat()))
    }

    /// Returns an `--id` flag for each raw block.
    fn raw_blocks(&self) -> Result<Vec<String>> {
        let blocks = self.site.live_blocks()?.into_iter().map(|(_, meta)| meta);
        let raw = blocks.filter(|meta| meta["thanos"]["downsample"]["resolution"] == 0);
        Ok(raw
            .map(|meta| format!("--id={}", meta["ulid"].as_str().unwrap()))
            .collect())
    }

    /// Compares each series's daily sums, as both programs read them at each of `resolutions`.
    fn check(&self, after: &str, resolutions: &[&'static str]) -> Result<()> {
        let mut expected = BTreeMap::new();
        for (&series, days) in self.expected.iter().filter(|(_, days)| !days.is_empty()) {
            let sum = |day: &i64| {
                let (history, scrapes) = (self.day(*day, 1), DAY_MS / self.history.interval_ms);
                let sum = (0..scrapes).map(|scrape| history.sample(series, scrape).1).sum::<f64>();
                (history.end() - 1, sum)
            };
            expected.insert(series, Vec::from_iter(days.iter().map(sum)));
        }
        let flag = self.site.flag("objstore");
        let store = Node::thanos("store")?.start(&[&flag, "--ignore-deletion-marks-delay=0s"])?;
        let thanos = Node::thanos("query")?.start(&[&store.endpoint(), "--query.replica-label=replica"])?;
        let narthex = Node::narthex(Some("query"))?.start(&[&flag, "--store.ignore-deletion-marks-delay=0s"])?;
        for (node, resolution) in [&thanos, &narthex]
            .into_iter()
            .flat_map(|node| resolutions.iter().map(move |level| (node, *level)))
        {
            let compare = || {
                let mut api = Api::new(&node.launch.url, &[], TIMEOUT).with("max_source_resolution", resolution);
                for series in 0..self.history.series {
                    let query = format!("sum(sum_over_time({}[1d]))", self.history.labels(series));
                    let (start, end) = (self.history.start, self.history.start + DAYS * DAY_MS);
                    let response = api.range(&query, start + DAY_MS - 1, end - 1, DAY_MS)?;
                    let found = response.series.first().map(|series| &series.samples);
                    let expected = expected.get(&series);
                    ensure!(found == expected, "{query}: {found:?}, expected {expected:?}");
                }
                Ok(())
            };
            eventually(compare).with_context(|| format!("{} at {resolution} after {after}", node.launch.name))?;
        }
        // Stop cleanly: a deletion warns about a killed reader, which is indistinguishable from an unreachable one.
        narthex.stop()
    }
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn alternating_narthex_tools_and_the_thanos_compactor_loses_no_samples() -> Result<()> {
    let (dir, all) = (tempfile::tempdir()?, ["0s", "5m", "1h"]);
    let mut bucket = Bucket {
        site: Site::new(dir.path(), "site")?,
        history: History {
            interval_ms: 120_000,
            series: 6,
            histogram: false,
            ..history(24, 1)
        },
        expected: BTreeMap::new(),
    };
    bucket.upload(0..4, 3)?;
    bucket.site.run("compact", &NO_DELAYS)?;
    bucket.thanos_compacts()?;
    bucket.upload(4..8, 1)?;
    bucket.thanos_compacts()?;
    bucket.check("compaction", &all)?;

    let deletion = |series| {
        format!(
            "--rewrite.to-delete-config=[{{matchers: '{}'}}]",
            bucket.history.labels(series)
        )
    };
    let (ours, theirs) = (deletion(0), deletion(1));
    let ids = bucket.raw_blocks()?;
    let ids = Vec::from_iter(ids.iter().map(String::as_str));
    (bucket.site).run("tools bucket rewrite --no-dry-run", &[&[&*ours], &ids[..]].concat())?;
    bucket.expected.remove(&0);
    bucket.thanos_compacts()?;
    bucket.check("our rewrite", &["0s"])?;
    bucket.site.run("compact", &NO_DELAYS)?;
    bucket.thanos_compacts()?;
    bucket.check("our rewrite and compaction", &all)?;

    let node = Node::narthex(None)?;
    let node = node
        .launch
        .clone()
        .with(&bucket.site.flag("objstore"))
        .start()
        .map(|server| (server, node))?;
    let selector = loadtest::harness::http::form(&[("match[]", &bucket.history.labels(2).to_string())]);
    let end = loadtest::harness::api::seconds(bucket.day(2, 1).end() - 1);
    let path = format!("/api/v1/admin/tsdb/delete_series?{selector}&end={end}");
    post(&node.0, DEFAULT_TENANT, &path, "text/plain", "")?;
    drop(node);
    bucket.expected.entry(2).or_default().retain(|day| *day > 2);
    bucket.upload(8..9, 1)?;
    bucket.thanos_compacts()?;
    bucket.site.run("compact", &NO_DELAYS)?;
    bucket.thanos_compacts()?;
    bucket.check("a deletion", &all)?;

    let backups = Site::new(dir.path(), "backups")?.flag("objstore-backup");
    bucket.site.run("tools backup --bucket-only", &[&backups])?;
    let mut blocks = bucket.site.live_blocks()?;
    blocks.sort_by_key(|(_, meta)| meta["thanos"]["downsample"]["resolution"].as_i64());
    std::fs::remove_dir_all(&blocks[0].0)?;
    bucket.site.run("tools restore", &[&backups])?;
    bucket.thanos_compacts()?;
    bucket.check("a restore", &all)?;

    let (coarsest, _) = bucket
        .site
        .live_blocks()?
        .into_iter()
        .rfind(|(_, meta)| meta["thanos"]["downsample"]["resolution"] != 0)
        .context("no downsampled block")?;
    damage(&coarsest)?;
    bucket.site.run("tools bucket verify --repair", &[])?;
    bucket.thanos_compacts()?;
    bucket.site.run("compact", &NO_DELAYS)?;
    bucket.thanos_compacts()?;
    bucket.check("a repair", &all)?;

    let mut rewrite = Node::thanos("tools")?;
    rewrite.launch.arguments.truncate(1);
    let (flag, scratch) = (
        bucket.site.flag("objstore"),
        format!("--tmp.dir={}", dir.path().join("tmp").display()),
    );
    let words = [
        "bucket",
        "rewrite",
        "--no-dry-run",
        "--delete-blocks",
        &flag,
        &scratch,
        &theirs,
    ];
    rewrite
        .launch
        .arguments
        .extend(words.map(str::to_owned).into_iter().chain(bucket.raw_blocks()?));
    rewrite.run(&[])?;
    bucket.expected.remove(&1);
    bucket.site.run("compact", &NO_DELAYS)?;
    bucket.thanos_compacts()?;
    bucket.check("Thanos's rewrite", &["0s"])?;
    bucket.site.run("tools bucket verify --deep", &[]).map(drop)
}
