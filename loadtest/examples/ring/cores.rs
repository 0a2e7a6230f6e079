//! Measures how one large tenant's replay, cut and compaction are divided among cores and compactors.

use crate::members::{Product, TIMEOUT, metric};
use anyhow::{Context as _, Result, ensure};
use loadtest::{
    driver::write::{Plan, one_window_start, write},
    harness::{
        clock::now_ms,
        meter::cpu_time,
        process::{Launch, Server},
    },
    workload::fleet::{Fleet, Shape},
};
use serde_json::Value;
use std::{
    fs,
    path::Path,
    process::Command,
    sync::atomic::AtomicBool,
    thread,
    time::{Duration, Instant},
};

const SERIES: usize = 1_000_000;
const STEP_MS: i64 = 15_000;
const DAY_MS: i64 = 86_400_000;
const COMPACTORS: usize = 4;

pub(crate) const MEMBER_FIGURES: [&str; 11] = [
    "Replay: seconds on one core",
    "Replay: seconds on two cores",
    "Replay: speed-up",
    "Replay: CPU seconds on two cores",
    "Cut: seconds on one core",
    "Cut: seconds on two cores",
    "Cut: speed-up",
    "With upload: seconds on one core",
    "With upload: seconds on two cores",
    "With upload: speed-up",
    "With upload: CPU seconds on two",
];

pub(crate) const COMPACTOR_FIGURES: [&str; 7] = [
    "Seconds on one core",
    "Seconds on two cores",
    "Speed-up",
    "CPU seconds on two cores",
    "Megabytes of inputs",
    "Busiest of four: % of the CPU",
    "Busiest of four: % of the inputs",
];

fn fill(server: &Server, scrapes: u64, start: i64) -> Result<()> {
    let mut plan = Plan::new(server.launch().write_url(), now_ms());
    (plan.scrapes, plan.start, plan.step, plan.retries) = (scrapes, start, STEP_MS, 100);
    let fleet = Fleet::new(Shape::plain(SERIES, plan.step))?;
    let outcome = write(&plan, &fleet, &(), &AtomicBool::new(false), &|_| ())?;
    ensure!(outcome.refused + outcome.unknown == 0, "{:?}", outcome.errors);
    Ok(())
}

fn cut(server: &Server) -> Result<()> {
    server.api().call::<Value>("/api/v1/admin/cut", &[]).map(drop)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    ensure!(Command::new("cp").arg("-a").args([from, to]).status()?.success());
    ensure!(Command::new("sync").status()?.success());
    Ok(())
}

/// Makes a program run on the first `cores` cores.
fn pinned(launch: &Launch, cores: usize) -> Launch {
    let mut pinned = launch.clone();
    let words = [
        "-c".to_owned(),
        format!("0-{}", cores - 1),
        launch.binary.display().to_string(),
    ];
    pinned.arguments.splice(..0, words);
    pinned.binary = "/usr/bin/taskset".into();
    pinned
}

/// The seconds on one and on two cores, their ratio, and the CPU seconds on two.
fn speed_up([(one, _), (two, cpu)]: [(f64, f64); 2]) -> [f64; 4] {
    [one, two, one / two, cpu]
}

/// Fills a member, and returns a round that restarts it on a copy of its data and cuts the head.
pub(crate) fn member(product: &Product, dir: &Path) -> Result<impl Fn() -> Result<Vec<f64>> + use<>> {
    let mut launch = Launch::narthex(dir)?
        .with("--web.enable-admin-api")
        .with("--compact.enable=false");
    launch.binary = product.binary()?;
    let (server, saved) = (launch.start()?, dir.join("saved"));
    fill(&server, 60, one_window_start(now_ms(), 60, STEP_MS))?;
    ensure!(metric(&server, &["narthex_ingest_blocks_cut_total".to_owned()])? == 0.0);
    server.kill()?;
    fs::rename(&launch.data, &saved)?;
    Ok(move || {
        let [mut replays, mut blocks, mut cuts] = [[(0.0, 0.0); 2]; 3];
        for cores in [1, 2] {
            copy(&saved, &launch.data)?;
            let server = pinned(&launch, cores).start()?;
            let cpu = cpu_time(server.pid())?;
            let replay = metric(&server, &["narthex_ingest_replay_seconds".to_owned()])?;
            let began = Instant::now();
            cut(&server)?;
            let elapsed = began.elapsed().as_secs_f64();
            // The cut duration of each block is the time until all blocks are written, so take the mean.
            let of_blocks = |suffix| metric(&server, &[format!("narthex_ingest_cut_seconds_{suffix}")]);
            blocks[cores - 1].0 = of_blocks("sum")? / of_blocks("count")?;
            replays[cores - 1] = (replay, cpu.as_secs_f64());
            cuts[cores - 1] = (elapsed, (cpu_time(server.pid())? - cpu).as_secs_f64());
        }
        Ok([&speed_up(replays)[..], &speed_up(blocks)[..3], &speed_up(cuts)].concat())
    })
}

/// Runs compactors side by side until all have ended. Returns the CPU seconds and the megabytes of inputs of each.
fn compact(launches: &[Launch]) -> Result<Vec<(f64, f64)>> {
    let compactors = launches.iter().map(Launch::spawn).collect::<Result<Vec<_>>>()?;
    let finish = |mut compactor: Server| {
        // A process that has ended keeps its times until it is waited for.
        let stat = format!("/proc/{}/stat", compactor.pid());
        while !fs::read_to_string(&stat)?.contains(") Z ") {
            thread::sleep(Duration::from_millis(5));
        }
        let cpu = compactor.usage()?.cpu();
        ensure!(compactor.wait_end(TIMEOUT)?.success(), "{}", compactor.log_tail());
        let log = compactor.log();
        fs::remove_file(&compactor.launch().log)?;
        let jobs = log
            .lines()
            .filter_map(|line| line.split_once(" MB) in ")?.0.rsplit(' ').next());
        Ok((cpu, jobs.map(str::parse::<f64>).sum::<Result<f64, _>>()?))
    };
    compactors.into_iter().map(finish).collect()
}

/// Has a ring upload one window, and returns a round that compacts and downsamples copies of its bucket.
pub(crate) fn compactors(product: &Product, dir: &Path, size: usize) -> Result<impl Fn() -> Result<Vec<f64>> + use<>> {
    let ring = product.start_with_memory(dir, size, 24_576 / size)?;
    // Blocks of this age are due for downsampling.
    fill(&ring[0], 8, (now_ms() / DAY_MS - 4) * DAY_MS)?;
    ring.iter().try_for_each(cut)?;
    drop(ring);
    let (uploads, bucket) = (dir.join("bucket"), dir.join("compacted"));
    let launch = |number: usize| {
        let home = dir.join(format!("compactor{number}"));
        fs::create_dir(&home)?;
        let mut launch = Launch::narthex(&home)?;
        launch.binary = product.binary()?;
        launch.arguments.truncate(1);
        launch.arguments.insert(0, "compact".to_owned());
        let config = format!("--objstore.config={{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}");
        Ok(launch.with(&config).with("--consistency-delay=0s"))
    };
    let launches = (0..COMPACTORS).map(launch).collect::<Result<Vec<_>>>()?;
    Ok(move || {
        let (mut times, mut inputs) = ([(0.0, 0.0); 2], 0.0);
        for cores in [1, 2] {
            copy(&uploads, &bucket)?;
            let began = Instant::now();
            let (cpu, megabytes) = compact(&[pinned(&launches[0], cores)])?[0];
            (times[cores - 1], inputs) = ((began.elapsed().as_secs_f64(), cpu), megabytes);
        }
        copy(&uploads, &bucket)?;
        let shared = compact(&Vec::from_iter(launches.iter().map(|launch| pinned(launch, 1))))?;
        let most = |of: fn(&(f64, f64)) -> f64| shared.iter().map(of).reduce(f64::max).context("no compactor");
        let shares = [most(|one| one.0)? / times[0].1, most(|one| one.1)? / inputs];
        Ok([&speed_up(times)[..], &[inputs], &shares.map(|share| 100.0 * share)].concat())
    })
}
