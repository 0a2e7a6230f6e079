//! Compares the cost of restoring a lost disk's redundancy with that of ingesting the same samples at three copies.
//!
//! `repair` (`make repair`). CPU time is summed over the three members of a ring, and includes the replacement's start.
#![expect(clippy::disallowed_methods, reason = "a benchmark runs real processes in real time")]

use anyhow::{Result, ensure};
use loadtest::{
    driver::write::{Plan, one_window_start, write},
    harness::{
        clock::now_ms,
        meter::cpu_time,
        process::{Launch, Server},
    },
    workload::fleet::{Fleet, Shape},
};
use serde_json::json;
use std::{
    fs,
    path::Path,
    process::Command,
    sync::atomic::AtomicBool,
    thread,
    time::{Duration, Instant},
};

const SERIES: usize = 100_000;
const ROUNDS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(300);

/// Writes a ring file and returns the launch settings of its three members, which share a bucket.
fn launches(dir: &Path) -> Result<Vec<Launch>> {
    let launch = |number| {
        let home = dir.join(format!("node{number}"));
        fs::create_dir(&home)?;
        Launch::narthex(&home)
    };
    let mut launches = (0..3).map(launch).collect::<Result<Vec<_>>>()?;
    let (file, endpoints) = (
        dir.join("ring.json"),
        Vec::from_iter(launches.iter().map(Launch::grpc_address)),
    );
    fs::write(&file, json!([{"endpoints": endpoints}]).to_string())?;
    let bucket = json!({"type": "FILESYSTEM", "config": {"directory": dir.join("bucket")}});
    for launch in &mut launches {
        launch.arguments.insert(0, "receive".to_owned());
        launch.arguments.extend([
            format!("--ring.file={}", file.display()),
            format!("--objstore.config={bucket}"),
            "--cluster.replication-factor=3".to_owned(),
            "--store.sync-interval=2s".to_owned(),
        ]);
    }
    Ok(launches)
}

fn wait_for_redundancy(server: &Server) -> Result<()> {
    let launch = server.launch();
    let arguments = [
        "tools",
        "ring",
        "wait",
        "--timeout=5m",
        "--server",
        &launch.url.authority,
    ];
    let output = Command::new(&launch.binary).args(arguments).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn cpu(servers: &[Server]) -> Result<f64> {
    servers
        .iter()
        .map(|server| Ok(cpu_time(server.pid())?.as_secs_f64()))
        .sum()
}

/// Waits until background work, such as copies beyond the quorum and checkpoints, has ended. Returns the total CPU
/// seconds used.
fn cpu_when_idle(servers: &[Server]) -> Result<f64> {
    let began = Instant::now();
    loop {
        let before = cpu(servers)?;
        thread::sleep(Duration::from_secs(3));
        // Three idle members use about 0.07 CPU seconds in three seconds, so treat less than twice that as idle.
        if cpu(servers)? - before < 0.15 {
            return Ok(before);
        }
        ensure!(began.elapsed() < TIMEOUT, "the servers do not become idle");
    }
}

/// The peak resident MiB of each process since the last call.
fn take_peaks(servers: &[Server]) -> Result<Vec<f64>> {
    let take = |server: &Server| {
        let peak = server.usage()?.resident_peak;
        fs::write(format!("/proc/{}/clear_refs", server.pid()), "5")?;
        Ok(peak as f64 / f64::from(1 << 20))
    };
    servers.iter().map(take).collect()
}

/// Runs one round. Returns the CPU seconds of ingestion and of repair, then the peak MiB during each for the surviving
/// member that grew most.
fn round() -> Result<[f64; 4]> {
    let dir = tempfile::tempdir()?;
    let launches = launches(dir.path())?;
    let mut servers = launches.iter().map(Launch::spawn).collect::<Result<Vec<_>>>()?;
    servers.iter_mut().try_for_each(|server| server.wait_ready(TIMEOUT))?;
    wait_for_redundancy(&servers[0])?;
    let mut plan = Plan::new(launches[0].write_url(), now_ms());
    plan.start = one_window_start(now_ms(), plan.scrapes, plan.step);
    let (fleet, before) = (Fleet::new(Shape::plain(SERIES, plan.step))?, cpu(&servers)?);
    let outcome = write(&plan, &fleet, &(), &AtomicBool::new(false), &|_| ())?;
    ensure!(
        outcome.refused + outcome.unknown == 0,
        "writes failed: {:?}",
        outcome.errors
    );
    let ingestion = cpu_when_idle(&servers)? - before;
    let metrics = servers[0].api().get("/metrics")?.text();
    ensure!(
        metrics.contains("narthex_ingest_blocks_cut_total 0"),
        "blocks were cut before the repair"
    );

    servers.truncate(2);
    fs::remove_dir_all(&launches[2].data)?;
    let (usual, before) = (take_peaks(&servers)?, cpu(&servers)?);
    servers.push(launches[2].start()?);
    wait_for_redundancy(&servers[0])?;
    let repair = cpu_when_idle(&servers)? - before;
    let peaks = take_peaks(&servers)?;
    let most = usize::from(peaks[1] / usual[1] > peaks[0] / usual[0]);

    // Stop the other two members: the node with the replaced disk must now serve all samples, from the bucket.
    servers.drain(..2);
    let end = plan.start + plan.scrapes as i64 * plan.step;
    for (query, expected) in [
        ("count({__name__=~\".+\"})", SERIES as f64),
        ("min(count_over_time(node_cpu_seconds_total[2h]))", plan.scrapes as f64),
    ] {
        let result = servers[0].api().instant(query, end)?;
        let found = result.series.first().map(|series| series.samples[0].1);
        ensure!(found == Some(expected), "{query} is {found:?} after the repair");
    }
    Ok([ingestion, repair, usual[most], peaks[most]])
}

fn main() -> Result<()> {
    let rounds = (0..ROUNDS).map(|_| round().inspect(|figures| println!("round: {figures:.2?}")));
    let mut rounds = rounds.collect::<Result<Vec<_>>>()?;
    let [ingestion, repair, usual, peak] = [0, 1, 2, 3].map(|column| {
        rounds.sort_by(|a, b| a[column].total_cmp(&b[column]));
        rounds[ROUNDS / 2][column]
    });
    println!("100,000 series × 200 samples in a ring of three: CPU of all members, peak of one; median of {ROUNDS}");
    println!("  ingestion {ingestion:6.2} s {usual:5.0} MiB\n  repair    {repair:6.2} s {peak:5.0} MiB");
    println!(
        "  ratio     {:6.2}   {:5.2} (targets 1 and 1.5)",
        repair / ingestion,
        peak / usual
    );
    Ok(())
}
