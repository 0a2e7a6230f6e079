//! The compactor and the bucket tools as processes.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use crate::history::History;
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    process::{Launch, Server, narthex_binary},
    s3,
    wait::eventually,
};
use serde_json::Value;
use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};
use tempfile::TempDir;

const DAY_MS: i64 = 86_400_000;
const NO_DELAYS: [&str; 2] = ["--consistency-delay=0s", "--delete-delay=0s"];

/// Returns a history of `hours` hours that starts on a 14-day boundary, between four and six weeks ago.
pub(crate) fn history(hours: i64, copies: i64) -> History {
    History {
        start: (now_ms() / (14 * DAY_MS) - 2) * 14 * DAY_MS,
        hours,
        interval_ms: 30_000,
        series: 4,
        copies,
        histogram: true,
    }
}

/// A bucket and a directory to run commands in.
struct Site {
    dir: TempDir,
    config: String,
}

impl Site {
    fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let bucket = dir.path().join("data/bucket");
        std::fs::create_dir_all(&bucket)?;
        let config = format!("{{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}");
        Ok(Self { dir, config })
    }

    fn with(history: History) -> Result<Self> {
        let site = Self::new()?;
        history.write(&site.bucket())?;
        Ok(site)
    }

    fn bucket(&self) -> PathBuf {
        self.dir.path().join("data/bucket")
    }

    fn command(&self, words: &str, flags: &[&str]) -> Result<Command> {
        let mut command = Command::new(narthex_binary()?);
        command.args(words.split(' ')).args(flags).current_dir(self.dir.path());
        command.arg(format!("--objstore.config={}", self.config));
        Ok(command)
    }

    /// Runs a command that must succeed, and returns its output.
    fn run(&self, words: &str, flags: &[&str]) -> Result<String> {
        let output = self.command(words, flags)?.output()?;
        let [text, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        ensure!(output.status.success(), "{words}: {text}{errors}");
        Ok(text)
    }

    /// The complete blocks of one resolution that are not marked for deletion.
    fn blocks(&self, resolution: i64) -> Result<Vec<Value>> {
        let mut blocks: Vec<Value> = serde_json::from_str(&self.run("tools bucket ls -o json", &[])?)?;
        blocks.retain(|block| block["resolution"] == resolution && block["marks"] != "deletion");
        Ok(blocks)
    }

    fn raw_total(&self, column: &str) -> Result<u64> {
        Ok(self.blocks(0)?.iter().filter_map(|block| block[column].as_u64()).sum())
    }

    /// Every sample of the history, as a new querier on the bucket returns it.
    fn samples(&self, history: History) -> Result<String> {
        let dir = tempfile::tempdir()?;
        let mut launch = Launch::narthex(dir.path())?.with(&format!("--objstore.config={}", self.config));
        launch.arguments.insert(0, "query".to_owned());
        let server = launch.with("--store.ignore-deletion-marks-delay=0s").start()?;
        samples(&server, history)
    }
}

fn samples(server: &Server, history: History) -> Result<String> {
    eventually(|| {
        let query = format!("{{__name__=~\".+\"}}[{}h]", history.hours + 1);
        let response = server.api().instant(&query, history.end())?;
        ensure!(response.warnings.is_empty(), "{:?}", response.warnings);
        ensure!(!response.series.is_empty(), "no series");
        Ok(format!("{:?}", response.series))
    })
}

fn id(block: &Value) -> &str {
    block["ulid"].as_str().unwrap()
}

#[test]
fn three_replicas_compact_to_about_the_size_of_one() -> Result<()> {
    // Use enough series that the chunks, rather than `meta.json`, dominate the size of a block.
    let history = |hours, copies| History {
        series: 24,
        ..history(hours, copies)
    };
    let (one, ring) = (Site::with(history(16, 1))?, Site::with(history(16, 3))?);
    let preview = ring.run("compact --dry-run", &NO_DELAYS)?;
    assert!(preview.contains("would compact 24 blocks"), "{preview}");
    assert_eq!(ring.blocks(0)?.len(), 24);
    let progress = ring.run("compact", &NO_DELAYS)?;
    assert!(progress.contains("[1/3] compact 24 blocks"), "{progress}");
    assert!(ring.samples(history(16, 3))? == one.samples(history(16, 1))?);
    // Compact the bucket with a single copy too, so that its smaller size makes the comparison stricter.
    one.run("compact", &NO_DELAYS)?;
    let [copies, single] = [ring.raw_total("bytes")?, one.raw_total("bytes")?];
    assert!(copies * 10 <= single * 11, "{copies} bytes, one copy has {single}");
    ring.run("tools bucket verify --deep", &[]).map(drop)
}

#[test]
#[ignore = "needs weed"]
fn two_compactors_share_a_seaweedfs_bucket_and_survive_kills() -> Result<()> {
    let history = History {
        interval_ms: 600_000,
        start: history(0, 0).start - DAY_MS / 3,
        ..history(16, 3)
    };
    let (local, mut remote) = (Site::with(history)?, Site::new()?);
    let server = s3::seaweedfs(remote.dir.path())?.context("SeaweedFS is not installed")?;
    remote.config = server.document.clone();
    local.run(
        "tools bucket replicate",
        &[&format!("--objstore-to.config={}", remote.config)],
    )?;
    let expected = local.samples(history)?;
    let start = |name: &str| -> Result<_> {
        let mut command = remote.command(&format!("compact --data.dir={name}"), &NO_DELAYS)?;
        Ok(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?)
    };
    for millis in [150, 400, 700] {
        let children = [start("a")?, start("b")?];
        // The kill times are arbitrary, since a kill must be harmless at any moment.
        std::thread::sleep(Duration::from_millis(millis));
        for mut child in children {
            child.kill()?;
            child.wait()?;
        }
        assert!(remote.samples(history)? == expected, "after a kill at {millis} ms");
    }
    for child in [start("a")?, start("b")?] {
        let log = String::from_utf8(child.wait_with_output()?.stderr)?;
        assert!(
            !log.contains("conditional puts") && !log.contains("quarantined"),
            "{log}"
        );
    }
    // Each compactor reclaims the leases of the killed process that had the same data directory.
    for name in ["a", "b", "a"] {
        remote.run(&format!("compact --data.dir={name}"), &NO_DELAYS)?;
    }
    assert!(remote.samples(history)? == expected);
    for resolution in [0, 300_000, 3_600_000] {
        assert_eq!(remote.blocks(resolution)?.len(), 2, "resolution {resolution}");
    }
    assert_eq!(remote.raw_total("samples")?, 5 * 16 * 6);
    Ok(())
}

#[test]
fn the_embedded_bucket_is_compacted_by_default() -> Result<()> {
    let (history, dir) = (history(8, 2), tempfile::tempdir()?);
    let launch = Launch::narthex(dir.path())?
        .with("--consistency-delay=0s")
        .with("--wait-interval=100ms");
    history.write(&launch.data.join("bucket"))?;
    let server = launch.clone().with("--compact.enable=false").start()?;
    let before = samples(&server, history)?;
    let blocks = |server: &Server| -> Result<usize> {
        let response: Value = serde_json::from_str(&server.api().get("/api/v1/blocks")?.text())?;
        Ok(response["data"]["blocks"].as_array().context("no blocks")?.len())
    };
    assert_eq!(blocks(&server)?, 8);
    server.kill()?;
    let server = launch.with("--store.sync-interval=100ms").start()?;
    eventually(|| {
        assert!(samples(&server, history)? == before);
        ensure!(blocks(&server)? == 3, "not compacted");
        Ok(())
    })?;
    let metrics = server.api().get("/metrics")?.text();
    assert!(metrics.contains(r#"narthex_compact_jobs_total{kind="compact",result="success"} 1"#));
    Ok(())
}

#[test]
fn compactor_with_wait_flag_serves_metrics_and_applies_retention() -> Result<()> {
    let site = Site::with(history(4, 1))?;
    let mut launch = Launch::narthex(site.dir.path())?;
    launch.arguments.retain(|flag| flag.starts_with("--http.address"));
    launch.arguments.insert(0, "compact".to_owned());
    let flags = ["--wait", "--retention=7d", "--retention.resolution-1h=0d", NO_DELAYS[0]];
    launch.arguments.extend(flags.map(str::to_owned));
    let server = launch
        .with(&format!("--data.dir={}/data", site.dir.path().display()))
        .start()?;
    eventually(|| {
        let metrics = server.api().get("/metrics")?.text();
        ensure!(metrics.contains("last_success_timestamp_seconds 1"), "{metrics}");
        Ok(())
    })?;
    assert!(server.terminate(Duration::from_secs(30))?.success());
    let counts = [0, 300_000, 3_600_000].map(|resolution| site.blocks(resolution).unwrap().len());
    assert_eq!(counts, [0, 0, 1]);
    Ok(())
}

#[test]
fn bucket_tools_upload_rewrite_downsample_expire_and_clean_up_blocks() -> Result<()> {
    let (source, site) = (Site::with(history(2, 1))?, Site::new()?);
    let upload = [&*format!("--path={}", source.bucket().display()), "--label=zone=z"];
    assert!(site.run("tools bucket upload-blocks", &upload)?.contains("uploaded"));
    assert!(site.run("tools bucket upload-blocks", &upload)?.contains("already"));
    let rewrite = [
        &*format!("--id={}", id(&site.blocks(0)?[0])),
        r#"--rewrite.to-delete-config=[{matchers: '{__name__=~"latency|temperature",zone="z"}'}]"#,
        "--rewrite.to-relabel-config=[{action: labeldrop, regex: job}]",
    ];
    assert!(site.run("tools bucket rewrite", &rewrite)?.contains("2 of 5 series"));
    assert_eq!(site.raw_total("series")?, 5);
    site.run("tools bucket rewrite --no-dry-run", &rewrite)?;
    let samples = site.samples(history(2, 1))?;
    assert!(samples.contains("zone") && !samples.contains("job") && !samples.contains("temperature"));
    let retention = "tools bucket retention --retention.resolution-raw=1d";
    assert!(
        site.run(retention, &[])?.contains("0 expired"),
        "it waits for downsampling"
    );
    assert!(site.run("tools bucket downsample", &[])?.contains("2 downsampled"));
    assert!(site.run(retention, &[])?.contains("1 expired"));
    assert!(site.run("tools bucket cleanup", &[])?.contains("0 deleted"));
    assert!(
        site.run("tools bucket cleanup --delete-delay=0s", &[])?
            .contains("2 deleted")
    );
    Ok(())
}

#[test]
fn damaged_replica_block_is_quarantined_then_repaired_and_merged() -> Result<()> {
    let (history, flip) = (history(2, 3), |path: &Path| -> Result<()> {
        let mut bytes = std::fs::read(path)?;
        bytes[100] ^= 1;
        Ok(std::fs::write(path, bytes)?)
    });
    let site = Site::with(history)?;
    let before = site.samples(history)?;
    flip(&site.bucket().join(id(&site.blocks(0)?[0])).join("chunks/000001"))?;
    let blocked = site.run("compact", &NO_DELAYS).unwrap_err().to_string();
    assert!(
        blocked.contains("1 quarantined") && blocked.contains("verify --repair"),
        "{blocked}"
    );
    assert!(site.run("tools bucket verify --deep", &[]).is_err());
    assert!(site.run("tools bucket verify --repair", &[])?.contains("replaced by"));
    assert!(site.run("compact", &NO_DELAYS)?.contains("0 quarantined"));
    assert_eq!(site.blocks(0)?.len(), 1);
    assert!(site.samples(history)? == before);
    Ok(())
}

#[test]
fn destructive_bucket_tools_show_their_effect_first_and_can_be_undone() -> Result<()> {
    let site = Site::with(history(2, 2))?;
    let before = site.samples(history(2, 2))?;
    let flags = ["--consistency-delay=0s", "--downsampling.disable"];
    site.run("compact", &flags)?;
    let merged = id(&site.blocks(0)?[0]).to_owned();

    let rewrite = [
        &*format!("--id={merged}"),
        r#"--rewrite.to-delete-config=[{matchers: '{absent!="x"}'}]"#,
    ];
    let output = site.command("tools bucket rewrite", &rewrite)?.output()?;
    assert!(output.status.success() && String::from_utf8(output.stderr)?.contains("--rewrite.semantics"));
    assert!(String::from_utf8(output.stdout)?.contains("would delete 1200 samples"));
    assert!(
        site.run("tools bucket rewrite --delete-blocks", &rewrite)?
            .contains("no series matches")
    );
    let impact = site.run("tools bucket rewrite --rewrite.semantics=query", &rewrite)?;
    assert!(
        impact.contains("would delete 1200 samples of 5 series from"),
        "{impact}"
    );

    assert!(
        site.run("compact --retention=6m", &flags)
            .is_err_and(|error| error.to_string().contains("write 180d"))
    );
    let output = site.command("compact --retention=360s --dry-run", &flags)?.output()?;
    assert!(String::from_utf8_lossy(&output.stdout).contains("counts once for each block"));
    assert!(String::from_utf8(output.stdout)?.contains("in total at resolution raw: 1200 samples of 5 series"));
    assert!(site.run("compact --retention=360s", &flags)?.contains("1 expired"));
    assert!(site.run("compact --retention=180d", &flags)?.contains("1 restored"));

    std::fs::remove_dir_all(site.bucket().join(merged))?;
    let problem = site.run("tools bucket verify", &[]).unwrap_err().to_string();
    assert!(problem.contains("successor is missing"), "{problem}");
    site.run("tools bucket verify --repair", &[])?;
    site.run("tools bucket verify", &[])?;
    assert!(site.samples(history(2, 2))? == before);
    Ok(())
}
