//! With a full disk, the server returns 503 for writes and keeps serving queries. It resumes writes when space is freed
//! and loses no acknowledged sample.
#![expect(clippy::disallowed_methods, reason = "tests live in real time beside a real server")]

use anyhow::Context;
use loadtest::harness::wait::eventually_within;
use loadtest::{
    driver::{
        ledger::{Ledger, LedgerWorkload, METRIC, Run},
        outcome::Outcome,
        verify::verify,
        write::{Plan, last_scrapes_start, write},
    },
    harness::{
        clock::{now_ms, run_name},
        process::{Launch, Server},
    },
};
use std::{
    fs::OpenOptions,
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

/// Free space that the ballast file leaves before the load starts.
const ROOM_BYTES: u64 = 3 << 20;

/// A small tmpfs, unmounted when dropped.
struct Mount(PathBuf);

impl Mount {
    /// Mounts the file system.
    fn new(at: PathBuf, size: &str) -> anyhow::Result<Self> {
        std::fs::create_dir(&at)?;
        let output = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(&at)
            .output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        Ok(Self(at))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let status = Command::new("umount").arg(&self.0).status();
        if !status.is_ok_and(|status| status.success()) {
            eprintln!("could not unmount {}", self.0.display());
        }
    }
}

#[test]
#[ignore = "needs tmpfs"]
fn full_disk_returns_503_and_recovers_without_loss() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mount = Mount::new(dir.path().join("disk"), "48m")?;
    let mut launch = Launch::narthex(dir.path())?;
    let data = mount.0.join("data");
    for argument in &mut launch.arguments {
        if argument.starts_with("--data.dir=") {
            *argument = format!("--data.dir={}", data.display());
        }
    }
    let mut server = launch.start()?;
    let ballast = mount.0.join("ballast");
    fill_all_but(&ballast, ROOM_BYTES)?;

    let (scrapes, step, series) = (3_500, 1_000, 5_000);
    let run = Run {
        name: run_name(),
        series,
        start: last_scrapes_start(now_ms(), scrapes, step),
        step,
    };
    let plan = Plan {
        scrapes,
        start: run.start,
        step,
        batch: 500,
        rate: Some(100_000.0),
        retries: u32::MAX,
        backoff_max: Duration::from_millis(200),
        ..Plan::new(launch.write_url(), now_ms())
    };
    let ledger = Ledger::new(run.clone(), None)?;
    let (stop, ended) = (AtomicBool::new(false), AtomicU64::new(0));
    let outcome = thread::scope(|scope| -> anyhow::Result<Outcome> {
        let (plan, ledger, stop, ended) = (&plan, &ledger, &stop, &ended);
        let writer = scope.spawn(move || {
            write(plan, &LedgerWorkload(run), ledger, stop, &|samples| {
                ended.fetch_add(samples, Ordering::Relaxed);
            })
        });
        let scenario = fill_hold_and_free(&mut server, &ballast, ended);
        stop.store(true, Ordering::Relaxed);
        let outcome = writer.join().expect("the writer does not panic");
        scenario?;
        outcome
    })?;
    assert_eq!(outcome.refused, 0, "refused: {:?}", outcome.first_refusal);
    assert!(outcome.errors.contains_key("503"), "{:?}", outcome.errors);
    assert!(
        outcome.errors.keys().all(|error| error == "503"),
        "other failures than 503: {:?}",
        outcome.errors
    );

    let findings = verify(&mut server.api(), &ledger, &|_| ())?;
    println!("full disk: {findings}; {:?}", outcome.errors);
    assert!(findings.is_clean(), "{findings}");
    server.kill()?;
    let server = launch.start()?;
    let findings = verify(&mut server.api(), &ledger, &|_| ())?;
    assert!(findings.is_clean(), "after a restart: {findings}");
    Ok(())
}

/// Under load, waits for the disk to fill, keeps it full for a while, then frees space and waits for writes to resume.
fn fill_hold_and_free(server: &mut Server, ballast: &Path, ended: &AtomicU64) -> anyhow::Result<()> {
    let mut probe = server.probe();
    let push = |probe: &mut loadtest::harness::probe::Probe| probe.push_one("full_disk_probe", now_ms(), 1.0);
    let mut waited = wait_for(server, "503 on a full disk", Duration::from_secs(60), || {
        let response = push(&mut probe)?;
        if response.status == 503 {
            assert!(
                response.header("retry-after").is_some(),
                "a 503 without Retry-After: {}",
                response.text()
            );
            println!("while full: {}", response.text().trim());
        }
        Ok(response.status == 503)
    })?;
    println!("full after {waited:?}");

    // While the disk is full, the server must stay alive and serve queries.
    let mut api = server.api();
    let full_until = Instant::now() + Duration::from_secs(3);
    while Instant::now() < full_until {
        anyhow::ensure!(
            server.is_alive()?,
            "the server died of a full disk:\n{}",
            server.log_tail()
        );
        let response = api.instant(&format!("count(last_over_time({METRIC}[2h]))"), now_ms())?;
        assert!(!response.series.is_empty(), "a full disk hides what was stored");
        thread::sleep(Duration::from_millis(200));
    }
    let stored = ended.load(Ordering::Relaxed);
    std::fs::remove_file(ballast)?;
    waited = wait_for(
        server,
        "a write after there is room again",
        Duration::from_secs(10),
        || Ok(push(&mut probe)?.status == 204),
    )?;
    println!("writes again {waited:?} after the ballast was gone");
    wait_for(server, "the load to go on", Duration::from_secs(30), || {
        Ok(ended.load(Ordering::Relaxed) > stored + 50_000)
    })?;
    Ok(())
}

fn wait_for(
    server: &mut Server,
    what: &str,
    timeout: Duration,
    mut happened: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<Duration> {
    let started = Instant::now();
    let outcome = eventually_within(timeout, || match happened() {
        Ok(false) if server.is_alive()? => anyhow::bail!("it has not happened"),
        result => Ok(result),
    });
    let context = || format!("while waiting for {what}; the log ends:\n{}", server.log_tail());
    anyhow::ensure!(
        outcome.flatten().with_context(context)?,
        "the server died {}",
        context()
    );
    Ok(started.elapsed())
}

/// Writes a file until the disk is full, then shortens it by `room`.
fn fill_all_but(path: &Path, room: u64) -> anyhow::Result<()> {
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    let block = [0x5a; 64 << 10];
    let mut size = 0;
    loop {
        match file.write(&block) {
            Ok(0) => break,
            Ok(written) => size += written as u64,
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => break,
            Err(error) => return Err(error).context("write the ballast"),
        }
    }
    anyhow::ensure!(size > room, "the server left only {size} bytes of its disk");
    file.set_len(size - room).context("shorten the ballast")
}
