//! Deterministic simulation of a whole cluster on turmoil; see `docs/internals/simulation.md`.
//!
//! Each seed runs in a process of its own, because hash keys and tokio's random numbers are process-wide.
#![cfg(target_os = "linux")]
#![expect(
    clippy::disallowed_methods,
    reason = "the simulation implements the injected interfaces"
)]

mod world;
mod system;
#[path = "../../../../storage/src/bucket/faulty.rs"]
#[expect(dead_code, reason = "only the tests of `storage` use some faults")]
mod faulty;
mod bucket;
mod env;
mod machine;
mod cluster;
mod wire;
mod ledger;
mod history;
mod workload;
mod rollouts;
mod explosion;
mod rest;
mod faults;
mod operator;
mod drill;
mod groups;
mod scenario;

use std::{
    collections::BTreeMap,
    ops::Range,
    process::Command,
    sync::atomic::{AtomicU64, Ordering},
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The prefix of the output line in which a run reports its digest and its counters.
const REPORT: &str = "report:";

/// Returns the seeds to run, from `NARTHEX_SEEDS`, which is a count or `FROM..TO`.
fn seeds() -> Range<u64> {
    let text = std::env::var("NARTHEX_SEEDS").unwrap_or_else(|_| "4".to_owned());
    let (from, to) = text.split_once("..").unwrap_or(("0", &text));
    let number = |text: &str| text.parse().expect("NARTHEX_SEEDS is COUNT or FROM..TO");
    number(from)..number(to)
}

/// Runs a seed in a child process. Returns its report, or the reason why it failed.
fn run_in_child(seed: u64) -> Result<String, String> {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "one_seed", "--ignored", "--nocapture"])
        .env("NARTHEX_SEED", seed.to_string())
        .env("RUST_BACKTRACE", "0")
        .output()
        .unwrap();
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    match stdout.lines().find_map(|line| line.split_once(REPORT)) {
        Some((_, report)) if output.status.success() => Ok(report.to_owned()),
        _ => Err(format!("seed {seed}: {}", stderr.trim())),
    }
}

#[test]
fn seeds_pass() {
    let (seeds, next) = (seeds(), AtomicU64::new(seeds().start));
    let worker = || {
        let mine = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let mine = mine.take_while(|seed| seeds.contains(seed));
        let stop = |failure: &String| {
            eprintln!("{failure}");
            next.store(seeds.end, Ordering::Relaxed);
        };
        let results = mine.map(|seed| run_in_child(seed).inspect_err(stop));
        results.collect::<Vec<_>>()
    };
    let results: Vec<_> = std::thread::scope(|scope| {
        let count = std::thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..count).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    let mut totals = BTreeMap::<&str, u64>::new();
    let counters = results.iter().flatten().flat_map(|report| report.split(' '));
    for (name, count) in counters.filter_map(|counter| counter.split_once('=')) {
        *totals.entry(name).or_default() += count.parse::<u64>().unwrap();
    }
    println!("{} seeds: {totals:#?}", results.len());
    let failed = results.iter().filter(|result| result.is_err()).count();
    assert!(!results.is_empty(), "NARTHEX_SEEDS names no seed");
    assert_eq!(failed, 0, "`make sim SEED=N` replays a seed with its log");
    let has_filled = totals.contains_key("holes_filled");
    assert!(has_filled || results.len() < 4, "no member copied missed samples");
}

#[test]
fn the_same_seed_gives_the_same_report_twice() {
    let seed = seeds().end;
    assert_eq!(run_in_child(seed).unwrap(), run_in_child(seed).unwrap());
}

#[test]
#[ignore = "the other tests run it in a child process"]
fn one_seed() {
    let seed = std::env::var("NARTHEX_SEED").expect("NARTHEX_SEED names the seed");
    let seed = seed.parse().expect("NARTHEX_SEED is a number");
    let directory = tempfile::tempdir().unwrap();
    std::env::set_current_dir(directory.path()).unwrap();
    scenario::set_up_process().unwrap();
    // Run on a new thread, so that its hash keys do not depend on what the set-up did.
    let thread = std::thread::Builder::new().stack_size(64 << 20);
    let outcome = thread.spawn(move || scenario::run(seed)).unwrap().join().unwrap();
    drop(directory);
    match outcome {
        Ok(report) => println!("{REPORT} {report}"),
        Err(violation) => panic!("{violation:#}"),
    }
}
