//! Tests that an import contains the same samples that a real Prometheus returns after a restart on the same directory.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use crate::interop::fleet::TIMEOUT;
use anyhow::{Result, ensure};
use loadtest::{
    harness::{
        clock::now_ms,
        http::{Client, form},
        process::{Launch, PROMTOOL, Server, narthex_binary},
    },
    workload::wire::AnySeries,
};
use serde_json::json;
use std::{
    collections::BTreeMap,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::{Path, PathBuf},
    process::Command,
};

const MINUTE: i64 = 60_000;

/// Returns the launch settings of a Prometheus that accepts out-of-order samples, and a timestamp four hours ago.
fn prometheus(dir: &Path) -> Result<(Launch, i64)> {
    let launch = Launch::prometheus(dir, "storage: {tsdb: {out_of_order_time_window: 1h}}")?;
    Ok((launch, (now_ms() - 240 * MINUTE) / MINUTE * MINUTE))
}

fn push(server: &Server, user: &str, times: impl IntoIterator<Item = i64>, value: f64) -> Result<()> {
    let samples: Vec<_> = times.into_iter().map(|at| (at, value)).collect();
    let series = AnySeries::new(&[("__name__", "logins"), ("user", user)], &samples);
    let response = server.probe().push(&[series])?;
    ensure!(response.status == 204, "{}", response.text());
    Ok(())
}

fn delete(server: &Server, user: &str, from: i64, to: i64) -> Result<()> {
    let [start, end] = [from, to].map(|at| (at / 1000).to_string());
    let query = form(&[
        ("match[]", &format!("{{user={user:?}}}")),
        ("start", &start),
        ("end", &end),
    ]);
    let mut client = Client::new(&server.launch().url, &[], TIMEOUT);
    let response = client.post(&format!("/api/v1/admin/tsdb/delete_series?{query}"), "", b"")?;
    ensure!(response.status == 204, "{}", response.text());
    Ok(())
}

/// Adds a block with one sample for each user at `at`.
fn add_block(data: &Path, users: &[&str], at: i64) -> Result<PathBuf> {
    let (staging, line) = (tempfile::tempdir()?, |user| {
        format!("logins{{user={user:?}}} 9 {}\n", at / 1000)
    });
    let (text, blocks) = (staging.path().join("metrics"), staging.path().join("blocks"));
    std::fs::write(&text, users.iter().map(line).collect::<String>() + "# EOF\n")?;
    let mut promtool = Command::new(PROMTOOL);
    let output = promtool
        .args(["tsdb", "create-blocks-from", "openmetrics"])
        .args([&text, &blocks])
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    let is_block = |entry: &std::fs::DirEntry| entry.path().join("meta.json").exists();
    let block = std::fs::read_dir(blocks)?.flatten().find(is_block).unwrap();
    std::fs::create_dir_all(data)?;
    std::fs::rename(block.path(), data.join(block.file_name()))?;
    Ok(data.join(block.file_name()))
}

/// Imports into the directory of `narthex`. Returns the exit code and the output.
fn import(prometheus: &Launch, narthex: &Launch) -> Result<(i32, String)> {
    import_with(prometheus, narthex, &[])
}

fn import_with(prometheus: &Launch, narthex: &Launch, flags: &[&str]) -> Result<(i32, String)> {
    let mut command = Command::new(narthex_binary()?);
    command
        .args(["tools", "import", "--prometheus.data"])
        .arg(&prometheus.data);
    let output = command.arg("--data.dir").arg(&narthex.data).args(flags).output()?;
    Ok((
        output.status.code().unwrap(),
        String::from_utf8([output.stdout, output.stderr].concat())?,
    ))
}

fn samples(launch: &Launch) -> Result<BTreeMap<String, Vec<(i64, f64)>>> {
    let all = launch
        .start()?
        .api()
        .instant("logins[1d]", now_ms())?
        .series
        .into_iter();
    Ok(all
        .map(|series| (format!("{:?}", Vec::from_iter(series.labels.values())), series.samples))
        .collect())
}

#[test]
#[ignore = "needs prometheus, promtool"]
fn import_omits_samples_that_prometheus_deleted_or_discarded() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ((source, begin), narthex) = (prometheus(dir.path())?, Launch::narthex(&dir.path().join("n"))?);
    std::fs::create_dir(dir.path().join("n"))?;
    let minute = |number: i64| begin + number * MINUTE;
    let server = source.start()?;
    // Write enough samples that Prometheus stores full chunks in `chunks_head`.
    for user in ["kept", "erased", "partly", "late"] {
        push(&server, user, (0..480).map(|step| begin + step * 5_000), 1.0)?;
    }
    // Write an out-of-order sample, and two values for one timestamp. Prometheus logs the second value to its WAL and
    // then drops it.
    push(&server, "late", [minute(30) + 1], 2.0)?;
    let twice = AnySeries::new(
        &[("__name__", "logins"), ("user", "kept")],
        &[(minute(41), 3.0), (minute(41), 4.0)],
    );
    server.probe().push(&[twice])?;
    server.terminate(TIMEOUT)?;
    // Add a block that lacks a series that the WAL still has, as after a compaction and `clean_tombstones`.
    // Its timestamp is not one of the head's, because Prometheus chooses between conflicting values at random.
    add_block(&source.data, &["kept", "partly", "late"], minute(10) + 1000)?;
    let server = source.start()?;
    delete(&server, "erased", minute(0), minute(200))?;
    delete(&server, "partly", minute(5), minute(20))?;
    push(&server, "erased", [minute(50)], 5.0)?;
    server.kill()?;

    let (code, output) = import(&source, &narthex)?;
    assert_eq!(code, 0, "{output}");
    for line in [
        "tenant default-tenant: read 1 blocks",
        "of the head: deleted",
        "1 samples of blocks: deleted",
    ] {
        assert!(output.contains(line), "{line}: {output}");
    }
    let expected = samples(&source)?;
    let erased = expected[r#"["logins", "erased"]"#]
        .iter()
        .filter(|(at, _)| *at > minute(10));
    assert_eq!(Vec::from_iter(erased), [&(minute(50), 5.0)]);
    assert!(expected[r#"["logins", "late"]"#].contains(&(minute(30) + 1, 2.0)));
    assert_eq!(samples(&narthex)?, expected);
    Ok(())
}

#[test]
#[ignore = "needs prometheus, promtool"]
fn import_after_a_sidecar_adds_only_the_head_with_the_same_labels_and_file_owner() -> Result<()> {
    let (dir, service) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let ((source, begin), narthex) = (prometheus(dir.path())?, Launch::narthex(service.path())?);
    let block = add_block(&source.data, &["a"], begin)?;
    let bucket = narthex.data.join("bucket");
    std::fs::create_dir_all(&bucket)?;
    ensure!(Command::new("cp").arg("-r").args([&block, &bucket]).status()?.success());
    let path = bucket.join(block.file_name().unwrap()).join("meta.json");
    let mut meta: serde_json::Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    meta["thanos"] = json!({"labels": {"replica": "r"}, "source": "sidecar", "downsample": {"resolution": 0}});
    std::fs::write(&path, meta.to_string())?;
    let server = source.start()?;
    push(&server, "a", [begin + MINUTE], 1.0)?;
    server.kill()?;

    // Only root can change the owner. For other users, the test checks their own uid.
    if narthex.data.metadata()?.uid() == 0 {
        chown(&narthex.data, Some(65534), Some(65534))?;
    }
    for _ in 0..2 {
        let (code, output) = import(&source, &narthex)?;
        assert!(code == 0 && output.contains("the bucket has its samples"), "{output}");
    }
    let blocks = std::fs::read_dir(&bucket)?.flatten().map(|entry| entry.path());
    let new = blocks.filter(|block| block.join("index").exists() && !path.starts_with(block));
    let [new] = &Vec::from_iter(new)[..] else {
        anyhow::bail!("expected one new block");
    };
    assert_eq!(new.join("index").metadata()?.uid(), narthex.data.metadata()?.uid());
    // The new block must span only its own sample. A wider range would overlap the sidecar's block, which halts
    // Thanos's compactor.
    let meta: serde_json::Value = serde_json::from_slice(&std::fs::read(new.join("meta.json"))?)?;
    assert_eq!(
        [&meta["minTime"], &meta["maxTime"]],
        [begin + MINUTE, begin + MINUTE + 1]
    );
    let series = (
        r#"["logins", "r", "a"]"#.to_owned(),
        vec![(begin, 9.0), (begin + MINUTE, 1.0)],
    );
    assert_eq!(samples(&narthex)?, [series].into());
    Ok(())
}

#[test]
#[ignore = "needs prometheus"]
fn stray_timestamp_adds_only_one_block_and_a_missing_wal_segment_is_reported() -> Result<()> {
    let (dir, service) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let ((source, begin), narthex) = (prometheus(dir.path())?, Launch::narthex(service.path())?);
    // Set up the directory as Kubernetes mounts a volume, where the service has write access through its group.
    std::fs::create_dir_all(&narthex.data)?;
    std::fs::set_permissions(&narthex.data, std::fs::Permissions::from_mode(0o2775))?;
    for at in [begin / 1000, begin] {
        let server = source.start()?;
        push(&server, "a", [at], 1.0)?;
        server.kill()?;
    }
    let (code, output) = import(&source, &narthex)?;
    assert!(code == 0 && output.contains("2 blocks are in"), "{output}");
    let bucket = narthex.data.join("bucket").metadata()?;
    assert!(bucket.uid() != 0 || bucket.mode() & 0o070 == 0o070, "{bucket:?}");
    let (code, output) = import_with(&source, &narthex, &["--label=site=other"])?;
    assert!(code == 1 && output.contains("with other labels"), "{output}");
    std::fs::remove_file(source.data.join("wal/00000000"))?;
    let (code, output) = import(&source, &narthex)?;
    assert!(code == 1 && output.contains("segment 00000000 is missing"), "{output}");
    assert!(
        output.contains("skipped 1 samples of the head: unknown series"),
        "{output}"
    );
    Ok(())
}
