//! Debian's Prometheus scrapes itself and the node exporter and writes to Narthex. Both must return the same results,
//! also after Narthex cuts a block and restarts. A Prometheus started on that block must agree too.
#![expect(clippy::disallowed_methods, reason = "tests live in real time beside a real server")]

pub(crate) mod compare;
mod dump;
pub(crate) mod queries;
pub(crate) mod scene;

use anyhow::{Context, ensure};
use compare::{Expected, QueryCase, Reply, disagreements, query_all};
use loadtest::harness::{
    api::{Api, QueryResult, seconds},
    clock::now_ms,
    process::Launch,
};
use scene::{Scrapes, ensure_expected, folder, start_prometheus, wait_for_samples};
use serde::Deserialize;
use std::{path::Path, process::Command, thread, time::Duration};

/// How long to collect samples. The first seconds are not queried, since a sender may scrape before its queue starts.
const COLLECT_MS: i64 = 40_000;
/// Length of range queries, which end at the evaluation time.
const RANGE_MS: i64 = 10_000;

#[test]
#[ignore = "needs prometheus, promtool, prometheus-node-exporter"]
fn results_match_prometheus_from_head_and_blocks() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let subdir = |name: &str| folder(dir.path(), name);
    let launch = Launch::narthex(&subdir("narthex")?)?.with("--web.enable-admin-api");
    let narthex = launch.start()?;
    let exporter = Launch::node_exporter(&subdir("exporter")?)?.start()?;
    let scrapes = Scrapes {
        itself: true,
        replica: None,
    };
    let prometheus = start_prometheus(&subdir("prometheus")?, &scrapes, &exporter, narthex.launch())?;

    let started = now_ms();
    thread::sleep(Duration::from_millis(COLLECT_MS as u64));
    let at = evaluation_time(&mut prometheus.api(), started)?;
    wait_for_samples(&mut narthex.api(), "up", at)?;

    let cases = cases(at);
    let differences = |left: (&str, &[Reply]), right: (&str, &[Reply])| disagreements(&cases, left, right);
    let expected = query_all(&mut prometheus.api(), &cases);
    let mut failures = differences(
        ("Prometheus", &expected),
        ("Narthex", &query_all(&mut narthex.api(), &cases)),
    );
    ensure_expected(&cases, &expected)?;
    println!(
        "{} questions, {} disagreements: {failures:#?}",
        cases.len(),
        failures.len()
    );
    prometheus.terminate(Duration::from_secs(20))?;
    drop(exporter);

    let before = query_all(&mut narthex.api(), &cases);
    let everything = everything(&mut narthex.api(), at)?;
    let blocks = cut(&mut narthex.api())?;
    failures.extend(differences(
        ("before the cut", &before),
        ("after it", &query_all(&mut narthex.api(), &cases)),
    ));
    let bucket = launch.data.join("bucket");
    let copy = copy_blocks(&bucket, &blocks, &subdir("copy")?)?;
    failures.extend(dump::check_blocks(&copy, &blocks, &everything)?);

    let reader = Launch {
        data: copy,
        ..Launch::prometheus(&subdir("reader")?, "global: {}\n")?
    };
    let reader = with_data(reader).start()?;
    failures.extend(differences(
        ("Prometheus", &expected),
        ("Prometheus on the block", &query_all(&mut reader.api(), &cases)),
    ));

    narthex.terminate(Duration::from_secs(10))?;
    let narthex = launch.start()?;
    failures.extend(differences(
        ("before the cut", &before),
        ("after a restart", &query_all(&mut narthex.api(), &cases)),
    ));
    assert!(
        failures.is_empty(),
        "{} disagreements:\n{}",
        failures.len(),
        failures.join("\n")
    );
    Ok(())
}

/// Sets `--storage.tsdb.path` to `launch.data`.
fn with_data(mut launch: Launch) -> Launch {
    for argument in &mut launch.arguments {
        if argument.starts_with("--storage.tsdb.path=") {
            *argument = format!("--storage.tsdb.path={}", launch.data.display());
        }
    }
    launch
}

/// Returns a recent evaluation time whose millisecond offset is as far as possible from those of the samples, since
/// Prometheus 2 and 3 treat samples on a range boundary differently.
fn evaluation_time(api: &mut Api, started: i64) -> anyhow::Result<i64> {
    let end = started + COLLECT_MS - 2_000;
    let result = api.instant("up[30s]", end)?;
    let taken: Vec<i64> = result
        .series
        .iter()
        .flat_map(|series| &series.samples)
        .map(|(t, _)| t.rem_euclid(1000))
        .collect();
    ensure!(taken.len() > 40, "only {} scrapes happened", taken.len());
    let distance = |millisecond: i64| {
        let away = |&t: &i64| {
            (t - millisecond)
                .rem_euclid(1000)
                .min((millisecond - t).rem_euclid(1000))
        };
        taken.iter().map(away).min().unwrap_or(0)
    };
    let best = (0..1000).max_by_key(|&millisecond| distance(millisecond)).unwrap_or(0);
    ensure!(
        distance(best) >= 5,
        "scrapes are spread over the whole second; no evaluation time is clear of them"
    );
    Ok(end / 1000 * 1000 + best - 1000)
}

fn cases(at: i64) -> Vec<QueryCase> {
    let lists = [
        (queries::QUERIES, Expected::Something),
        (queries::EMPTY_QUERIES, Expected::Nothing),
        (queries::REFUSED_QUERIES, Expected::Refusal),
    ];
    let then = seconds(at - 4_000);
    let all = lists
        .into_iter()
        .flat_map(|(queries, wanted)| queries.iter().map(move |query| (query, wanted)));
    let all = all.map(|(query, wanted)| (query.replace("{{at}}", &then), wanted));
    scene::cases(all, at, RANGE_MS)
}

/// A block in the response of the cut endpoint.
#[derive(Deserialize)]
pub(crate) struct Block {
    ulid: String,
    series: u64,
    samples: u64,
}

fn cut(api: &mut Api) -> anyhow::Result<Vec<Block>> {
    #[derive(Deserialize)]
    struct Cut {
        blocks: Vec<Block>,
    }
    let (cut, _): (Cut, _) = api.call("/api/v1/admin/cut", &[]).context("cut")?;
    ensure!(!cut.blocks.is_empty(), "the cut made no block");
    let listed = api.get("/api/v1/status/tsdb/blocks")?.text();
    let missing = cut.blocks.iter().find(|block| !listed.contains(&block.ulid));
    ensure!(missing.is_none(), "a block is not listed: {listed}");
    Ok(cut.blocks)
}

/// Queries all raw samples.
fn everything(api: &mut Api, at: i64) -> anyhow::Result<QueryResult> {
    api.instant("{__name__!=\"\"}[1h]", at + 600_000)
}

fn copy_blocks(bucket: &Path, blocks: &[Block], to: &Path) -> anyhow::Result<std::path::PathBuf> {
    for block in blocks {
        let from = bucket.join(&block.ulid);
        ensure!(from.join("meta.json").is_file(), "no block at {}", from.display());
        let status = Command::new("cp").arg("-r").arg(&from).arg(to).status()?;
        ensure!(status.success(), "copy {}", from.display());
    }
    // promtool opens a data directory only if it has a `wal` subdirectory.
    std::fs::create_dir(to.join("wal"))?;
    Ok(to.to_owned())
}
