//! Tests a ring under overload (`make overload`).
//!
//! Two Prometheus servers of a quiet tenant push to a ring of three copies on SeaweedFS, with 512 MiB per node. A noisy
//! tenant explodes a label, floods a backlog and runs heavy reads. The run fails if a node exceeds its memory, or if
//! the quiet tenant has a write refused, loses a sample or misses an alert.
//!
//! `overload [SECONDS]` sets the duration of the overload; the default is 600.
#![expect(clippy::disallowed_methods, reason = "a benchmark runs real processes in real time")]

mod noisy;
mod proxy;
mod quiet;

use anyhow::{Context as _, Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    meter::anonymous_memory,
    process::{Launch, Server},
    s3,
};
use proxy::Ack;
use quiet::Quiet;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

const LIMIT: u64 = 512 << 20;

/// Each phase is divided into this many rounds. A reported figure is the median over the rounds.
const ROUNDS: usize = 3;

/// How often the quiet tenant adds a working pod and one that is down.
const POD_INTERVAL: Duration = Duration::from_secs(40);

fn subdirectory(dir: &Path, name: &str) -> Result<PathBuf> {
    fs::create_dir_all(dir.join(name))?;
    Ok(dir.join(name))
}

fn start_ring(dir: &Path, bucket: &str, ruler_flags: &[String]) -> Result<Vec<Server>> {
    let launches = (0..3).map(|number| Launch::narthex(&subdirectory(dir, &format!("node{number}"))?));
    let mut launches = launches.collect::<Result<Vec<_>>>()?;
    let members = launches.iter().map(Launch::grpc_address).collect::<Vec<_>>().join(",");
    for launch in &mut launches {
        launch.arguments.insert(0, "receive".to_owned());
        launch.arguments.extend_from_slice(ruler_flags);
        launch.arguments.extend([
            format!("--memory.limit={LIMIT}"),
            format!("--objstore.config={bucket}"),
            format!("--cluster.join={members}"),
            "--cluster.replication-factor=3".to_owned(),
        ]);
    }
    let mut nodes = launches.iter().map(Launch::spawn).collect::<Result<Vec<_>>>()?;
    nodes
        .iter_mut()
        .try_for_each(|node| node.wait_ready(Duration::from_secs(60)))?;
    let wait = ["tools", "ring", "wait", "--server", &launches[0].url.authority];
    let output = Command::new(&launches[0].binary).args(wait).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(nodes)
}

/// Monitors the nodes and alerts for `duration`, and returns each node's peak memory. Fails if a node exceeds its
/// memory limit.
fn watch(nodes: &[Server], quiet: &mut Quiet, duration: Duration) -> Result<Vec<u64>> {
    let (began, mut peaks) = (Instant::now(), vec![0; nodes.len()]);
    let mut next_pod = began + POD_INTERVAL / 4;
    while began.elapsed() < duration {
        for (node, peak) in nodes.iter().zip(&mut peaks) {
            *peak = anonymous_memory(node.pid())
                .with_context(|| node.log_tail())?
                .max(*peak);
            ensure!(*peak <= LIMIT, "a node took {} MiB:\n{}", *peak >> 20, node.log_tail());
        }
        if Instant::now() >= next_pod {
            quiet.check_alerts()?;
            quiet.add_pods()?;
            next_pod += POD_INTERVAL;
        }
        thread::sleep(Duration::from_millis(20));
    }
    Ok(peaks)
}

/// Returns a percentile of the acknowledgement latency in milliseconds, as the median over the rounds.
fn percentile(acks: &[Ack], percent: usize) -> f64 {
    let of_round = |round: &[Ack]| {
        let mut durations: Vec<Duration> = round.iter().map(|ack| ack.duration).collect();
        durations.sort();
        durations[(durations.len() - 1) * percent / 100]
    };
    let mut rounds: Vec<Duration> = acks.chunks(acks.len().div_ceil(ROUNDS)).map(of_round).collect();
    rounds.sort();
    rounds[rounds.len() / 2].as_secs_f64() * 1000.0
}

fn print_metrics(node: &Server) -> Result<()> {
    let shown = ["narthex_memory_", "narthex_ingest_series ", "narthex_ingest_blocks_cut"];
    let text = node.api().get("/metrics")?.text();
    let lines = text
        .lines()
        .filter(|line| shown.iter().any(|name| line.starts_with(name)));
    lines.for_each(|line| println!("  {line}"));
    Ok(())
}

fn main() -> Result<()> {
    let seconds = std::env::args().nth(1).map_or(Ok(600), |text| text.parse());
    let duration = Duration::from_secs(seconds.context("usage: overload [SECONDS]")?);
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let bucket = s3::seaweedfs(&subdirectory(dir, "s3")?)?.context("SeaweedFS is not installed: run `make peers`")?;
    let mut quiet = Quiet::new(&subdirectory(dir, "quiet")?)?;
    let nodes = start_ring(dir, &bucket.document, &quiet.ruler_flags())?;
    let first_ms = now_ms();
    quiet.start_senders(&nodes)?;
    watch(&nodes, &mut quiet, Duration::from_secs(15))?;
    let warm_up = quiet.take_acks();
    let calm_peaks = watch(&nodes, &mut quiet, duration / 5)?;
    let calm = quiet.take_acks();

    let stop = AtomicBool::new(false);
    let urls: Vec<_> = nodes.iter().map(|node| node.launch().url.clone()).collect();
    let (peaks, loaded, responses) = thread::scope(|scope| {
        let noise = scope.spawn(|| noisy::run(&urls, &stop));
        let peaks = watch(&nodes, &mut quiet, duration);
        let loaded = quiet.take_acks();
        stop.store(true, Relaxed);
        (peaks, loaded, noise.join().expect("the noisy tenant does not panic"))
    });
    let last_ms = now_ms();
    println!("Responses to the noisy tenant:");
    responses
        .iter()
        .for_each(|(kind, count)| println!("  {count:7} {kind}"));
    let peaks = peaks?;
    println!("Metrics of the first node:");
    print_metrics(&nodes[0])?;
    let mib = |peaks: &[u64]| peaks.iter().map(|peak| peak >> 20).collect::<Vec<_>>();
    println!(
        "Peak MiB of the nodes: {:?} alone, {:?} under overload",
        mib(&calm_peaks),
        mib(&peaks)
    );
    ensure!(
        !calm.is_empty() && !loaded.is_empty(),
        "the quiet tenant has sent nothing"
    );
    println!(
        "Acknowledgements of the quiet tenant ({} and {}), median of {ROUNDS} rounds:",
        calm.len(),
        loaded.len()
    );
    for percent in [50, 99] {
        let (alone, beside) = (percentile(&calm, percent), percentile(&loaded, percent));
        println!(
            "  p{percent}: {alone:.1} ms alone, {beside:.1} ms under overload, ratio {:.2}",
            beside / alone
        );
    }

    let refused: Vec<_> = [warm_up, calm, loaded]
        .into_iter()
        .flatten()
        .filter_map(|ack| ack.refusal)
        .collect();
    ensure!(
        refused.is_empty(),
        "{} writes of the quiet tenant failed, first: {}",
        refused.len(),
        refused[0]
    );
    thread::sleep(quiet::ALERT_DELAY_MAX);
    let alerts = quiet.check_alerts()?;
    let samples = quiet.compare_samples(&nodes[2], first_ms, last_ms)?;
    println!("The quiet tenant had no write refused, got all {alerts} alerts, and can read all {samples} samples.");
    Ok(())
}
