//! Runs a whole cluster on an aged bucket through many block cycles, and fails if a sample is lost, an old graph
//! changes, or a process keeps growing.
//!
//! A cycle is two hours on the servers' wall clock, which libfaketime advances by two minutes every second. Their timers
//! run in real time. The first third of the cycles is warm-up; the means of the other two thirds are compared.

use crate::{
    interop::fleet::TIMEOUT,
    long_term::{
        aged::{
            bucket::{RETENTION, fill},
            graphs::Graph,
            samples::{Age, Past},
        },
        site::Site,
    },
};
use anyhow::{Context, Result, ensure};
use loadtest::{
    driver::{
        ledger::{Ledger, LedgerWorkload, Run},
        verify::verify,
        write::{Observer, Plan, Snappy, write},
    },
    harness::{
        api::Api,
        clock::{ShiftedClock, now_ms},
        meter::anonymous_memory,
        process::{Launch, Server},
    },
    workload::{
        fleet::{Fleet, Shape},
        population::Workload,
        queries::QUERIES,
    },
};
use serde_json::json;
use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::atomic::AtomicBool,
    thread,
    time::{Duration, Instant},
};

const SERIES: usize = 4_000;
const LEDGER_SERIES: usize = 200;

/// The number of scrapes in a cycle. One is sent per second of real time.
const SCRAPES: u64 = 60;
const STEP_MS: i64 = 120_000;
const CYCLE_MS: i64 = SCRAPES as i64 * STEP_MS;

const CYCLES: usize = 60;

/// The tenants of the aged bucket, which are only read.
const AGE: Age = Age {
    days: 365,
    tenants: 7,
    members: 6,
};

/// The retention of the tenant that is written. Its first compacted block is deleted after about 14 cycles.
const OWN_RETENTION: &str = "--retention.config={tenants: {default-tenant: {retention: 16h}}}";

/// The ages, in cycles, at which a cycle's samples are read back and verified: from the head, from new blocks and from
/// compacted ones.
const VERIFIED_AGES: [usize; 3] = [0, 2, 6];

const MIB: f64 = (1 << 20) as f64;

/// Each measured resource, with the relative and the absolute growth allowed for its mean. The larger allowance
/// applies.
const RESOURCES: [(&str, f64, f64); 3] = [
    ("memory MiB", 0.1, 1.0),
    ("descriptors", 0.0, 2.0),
    ("disk MiB", 0.1, 0.5),
];

/// A fleet whose scrape numbers are offset by the second field, so that it continues an earlier run.
struct Continued<'a>(&'a Fleet, u64);

impl Workload for Continued<'_> {
    fn series(&self) -> usize {
        self.0.series()
    }

    fn labels(&self, series: usize, generation: u64) -> Vec<(String, String)> {
        self.0.labels(series, generation)
    }

    fn value(&self, series: usize, scrape: u64, timestamp: i64) -> f64 {
        self.0.value(series, self.1 + scrape, timestamp)
    }

    fn generation(&self, series: usize, scrape: u64) -> u64 {
        self.0.generation(series, self.1 + scrape)
    }
}

/// Recording rules, and an alert that fires for every host, so that alerts churn with the hosts.
fn rules() -> String {
    let rules = json!([
        {"record": "instance:cpu", "expr": "sum by (instance) (rate(node_cpu_seconds_total[20m]))"},
        {"record": "pod:memory", "expr": "sum by (pod) (last_over_time(container_memory_working_set_bytes[20m]))"},
        {"alert": "Host", "expr": "count_over_time(node_load1[20m])", "annotations": {"summary": "{{ $labels.instance }}"}},
    ]);
    json!({"groups": [{"name": "soak", "rules": rules}]}).to_string()
}

/// Starts three receivers, a store gateway, a compactor, a ruler and a querier, and returns them in this order.
fn start(dir: &Path, site: &Site, clock: &ShiftedClock) -> Result<Vec<Server>> {
    let launch = |name: &str| {
        fs::create_dir(dir.join(name))?;
        let mut launch = Launch::narthex(&dir.join(name))?;
        (launch.name, launch.environment) = (name.to_owned(), clock.environment()?);
        launch
            .arguments
            .insert(0, name.trim_end_matches(char::is_numeric).to_owned());
        anyhow::Ok(launch)
    };
    let names = ["receive1", "receive2", "receive3", "store", "compact", "rule", "query"];
    let launches = names.into_iter().map(launch).collect::<Result<Vec<_>>>()?;
    let members = Vec::from_iter(launches[..3].iter().map(Launch::grpc_address)).join(",");
    let join = format!("--cluster.join={members}");
    let bucket = site.flag("objstore");
    // Caches are small enough to fill during the warm-up.
    let results = "--query-range.cache-bytes=1MiB";
    let reader = [
        &*bucket,
        "--store.sync-interval=5s",
        "--store.cache-memory-bytes=2MiB",
        "--store.cache-disk-bytes=4MiB",
    ];
    // Accept future samples: a stalled test driver may send them before it has advanced the servers' clock.
    let receiver = [
        &*join,
        "--cluster.replication-factor=3",
        "--write.future-max=2h",
        RETENTION,
        OWN_RETENTION,
        results,
    ];
    let endpoints = [3, 5].map(|index| format!("--endpoint={}", launches[index].grpc_address()));
    let (querier, rule_file) = (format!("--query={}", launches[6].url.authority), dir.join("rules.yml"));
    fs::write(&rule_file, rules())?;
    let rule_file = format!("--rule-file={}", rule_file.display());
    let mut servers = Vec::new();
    for launch in launches {
        let flags = match &*launch.arguments[0] {
            "receive" => [&reader[..], &receiver].concat(),
            "store" => reader.to_vec(),
            // Disable the consistency delay, which would never end: objects get real modification times, which lie in
            // the future of the fake clock.
            "compact" => vec![
                &*bucket,
                RETENTION,
                OWN_RETENTION,
                "--wait",
                "--wait-interval=15s",
                "--consistency-delay=0s",
                "--delete-delay=2h",
            ],
            "rule" => [
                &reader[..],
                &[
                    &querier,
                    &rule_file,
                    "--eval-interval=3s",
                    "--rule.catch-up=0s",
                    results,
                ],
            ]
            .concat(),
            _ => vec![&*join, &endpoints[0], &endpoints[1], results],
        };
        servers.push(flags.into_iter().fold(launch, Launch::with).spawn()?);
    }
    for server in &mut servers {
        server.wait_ready(Duration::from_secs(120))?;
    }
    Ok(servers)
}

/// Bytes allocated below `path`. Files may vanish meanwhile.
fn disk_bytes(path: &Path) -> u64 {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let own = fs::symlink_metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    own + entries.map(|entry| disk_bytes(&entry.path())).sum::<u64>()
}

/// The [`RESOURCES`] of a process.
fn measure(server: &Server) -> Result<[f64; 3]> {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", server.pid()))?.count();
    let memory = anonymous_memory(server.pid()).with_context(|| server.log_tail())?;
    let disk = disk_bytes(&server.launch().data);
    Ok([memory as f64 / MIB, descriptors as f64, disk as f64 / MIB])
}

/// Writes one cycle of `workload` in real time.
fn send(server: &Server, start: i64, workload: &impl Workload, observer: &dyn Observer) -> Result<()> {
    let plan = Plan {
        scrapes: SCRAPES,
        start,
        step: STEP_MS,
        connections: 1,
        rate: Some(workload.series() as f64),
        snappy: Snappy::Patched,
        ..Plan::new(server.launch().write_url(), start)
    };
    let outcome = write(&plan, workload, observer, &AtomicBool::new(false), &|_| ())?;
    ensure!(
        outcome.refused + outcome.unknown == 0,
        "writes failed: {:?} {:?}",
        outcome.first_refusal,
        outcome.errors
    );
    Ok(())
}

/// Runs each query once during a cycle. Range queries cover the last twelve hours.
fn query(querier: &Server, start: i64) -> Result<()> {
    let mut api = querier.api();
    for (number, query) in (1..).zip(QUERIES) {
        thread::sleep(Duration::from_secs(5));
        let (text, end) = (query.query.replace("[5m]", "[20m]"), start + (number * 5 - 3) * STEP_MS);
        match query.over_time {
            true => api.range(&text, end - 6 * CYCLE_MS, end, 5 * STEP_MS)?,
            false => api.instant(&text, end)?,
        };
    }
    Ok(())
}

/// Fails unless `graph` of one of the aged tenants, chosen by `number`, has its known values.
fn check_aged(querier: &Server, past: &Past, graph: Graph, number: usize) -> Result<()> {
    let tenant = number % AGE.tenants;
    let header = [("X-Scope-OrgID".to_owned(), past.tenants[tenant].clone())];
    graph.check(
        &mut Api::new(&querier.launch().url, &header, TIMEOUT),
        past,
        tenant,
        number,
    )
}

/// Runs one cycle, and returns the mean resources of each process.
fn cycle(servers: &[Server], clock: &ShiftedClock, fleet: &Continued<'_>, ledger: &Ledger) -> Result<Vec<[f64; 3]>> {
    let (start, number) = (ledger.run().start, (fleet.1 / SCRAPES) as usize);
    thread::scope(|scope| {
        let workers = [
            scope.spawn(|| send(&servers[number % 3], start, fleet, &())),
            scope.spawn(|| {
                send(
                    &servers[(number + 1) % 3],
                    start,
                    &LedgerWorkload(ledger.run().clone()),
                    ledger,
                )
            }),
            scope.spawn(|| query(&servers[6], start)),
            // The querier reads from the ruler's bucket too rarely to bring the ruler's caches and allocator to their
            // steady state during the warm-up.
            scope.spawn(|| query(&servers[5], start)),
        ];
        let (began, mut means) = (Instant::now(), vec![[0.0; 3]; servers.len()]);
        for second in 1..=SCRAPES {
            thread::sleep(Duration::from_secs(second).saturating_sub(began.elapsed()));
            clock.set(start + second as i64 * STEP_MS)?;
            for (server, means) in servers.iter().zip(&mut means).filter(|_| second % 4 == 0) {
                for (mean, value) in means.iter_mut().zip(measure(server)?) {
                    *mean += value / (SCRAPES / 4) as f64;
                }
            }
        }
        for worker in workers {
            worker.join().expect("a worker panicked")?;
        }
        Ok(means)
    })
}

/// Fails unless blocks were shipped, compacted and deleted, the rules produced output until `end`, and alerts
/// were resolved.
fn check_activity(servers: &[Server], end: i64) -> Result<()> {
    let shipped = [0, 1, 2, 5].map(|index| (index, "narthex_ingest_blocks_shipped_total"));
    for (index, name) in shipped.into_iter().chain([(4, "narthex_compact_blocks_deleted_total")]) {
        let metrics = servers[index].api().get("/metrics")?.text();
        let value = metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        let (value, process) = (value.context(name)?, &servers[index].launch().name);
        println!("{process}: {name} {value}");
        ensure!(
            value >= (CYCLES - 3) as f64,
            "{process}: {name} is only {value} after {CYCLES} cycles"
        );
    }
    for name in ["instance:cpu", "pod:memory", "ALERTS"] {
        let result = servers[6].api().instant(&format!("last_over_time({name}[1h])"), end)?;
        ensure!(!result.series.is_empty(), "the ruler no longer writes {name}");
    }
    // A replaced host's alert is resolved within the range of the rule and the delay after a clock jump.
    let count = |query: &str| anyhow::Ok(servers[6].api().instant(query, end)?.series.len());
    let (alerts, hosts) = (
        count("last_over_time(ALERTS[20m])")?,
        count("last_over_time(node_load1[2h])")?,
    );
    ensure!(alerts <= hosts, "{alerts} alerts fire for {hosts} hosts");
    Ok(())
}

/// Fails if a process used clearly more resources in the last third of the cycles than in the third before.
fn check_growth(servers: &[Server], history: &[Vec<[f64; 3]>]) -> Result<()> {
    let third = history.len() / 3;
    let (early, late) = history[history.len() - 2 * third..].split_at(third);
    let mut grown = Vec::new();
    for (process, server) in servers.iter().enumerate() {
        let name = &server.launch().name;
        print!("{name:9}");
        for (index, (resource, share, amount)) in RESOURCES.into_iter().enumerate() {
            let [early, late] = [early, late]
                .map(|cycles| cycles.iter().map(|cycle| cycle[process][index]).sum::<f64>() / third as f64);
            print!("  {resource} {early:5.1} -> {late:5.1}");
            if late - early > (early * share).max(amount) {
                grown.push(format!("{resource} of {name}"));
            }
        }
        println!();
    }
    ensure!(grown.is_empty(), "growth after the warm-up: {}", grown.join(", "));
    Ok(())
}

fn soak(dir: &Path) -> Result<()> {
    // The servers' clock stays in the past, so that no object in the bucket looks old to them. It starts at a two-day
    // boundary, so that the second and the last third of the run, which are compared, each include one round of
    // downsampling.
    let first = (now_ms() / CYCLE_MS - CYCLES as i64 - 1) / 24 * 24 * CYCLE_MS + 7;
    let (site, past) = (Site::new(dir, "aged")?, Past::new(AGE, "acme", first));
    fill(&site, &past)?;
    let clock = ShiftedClock::new(dir.join("clock"));
    clock.set(first)?;
    let servers = start(dir, &site, &clock)?;
    // Each host is replaced every four hours.
    let churn = 0.5 / SCRAPES as f64;
    let fleet = Fleet::new(Shape {
        churn,
        ..Shape::plain(SERIES, STEP_MS)
    })?;
    let (mut ledgers, mut history) = (Vec::new(), Vec::new());
    for number in 0..CYCLES {
        let run = Run {
            name: format!("cycle-{number}"),
            series: LEDGER_SERIES,
            start: first + number as i64 * CYCLE_MS,
            step: STEP_MS,
        };
        ledgers.push(Ledger::new(run, None)?);
        let means = cycle(
            &servers,
            &clock,
            &Continued(&fleet, number as u64 * SCRAPES),
            &ledgers[number],
        )?;
        for earlier in VERIFIED_AGES.into_iter().filter_map(|age| number.checked_sub(age)) {
            let findings = verify(&mut servers[6].api(), &ledgers[earlier], &|_| ())?;
            let is_whole = findings.is_clean() && findings.found == LEDGER_SERIES as u64 * SCRAPES;
            ensure!(is_whole, "cycle {earlier}, read after cycle {number}: {findings}");
            findings
                .warnings
                .iter()
                .for_each(|warning| println!("warning: {warning}"));
        }
        for graph in [Graph::MONTH, Graph::whole(&past)] {
            check_aged(&servers[6], &past, graph, number).with_context(|| format!("after cycle {number}"))?;
        }
        let columns = means
            .iter()
            .map(|[memory, descriptors, disk]| format!(" | {memory:5.1} {descriptors:3.0} {disk:5.1}"));
        println!(
            "{number:3}{} | bucket {:.1}",
            String::from_iter(columns),
            disk_bytes(&site.bucket) as f64 / MIB
        );
        history.push(means);
    }
    let acknowledged: u64 = ledgers.iter().map(Ledger::acknowledged).sum();
    println!("{CYCLES} cycles; none of {acknowledged} ledger samples was lost, changed or duplicated");
    check_growth(&servers, &history).and(check_activity(&servers, first + CYCLES as i64 * CYCLE_MS))
}

#[test]
#[ignore = "takes an hour: make soak"]
fn cluster_on_an_aged_bucket_loses_nothing_and_stops_growing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    println!("Memory in MiB, descriptors and disk in MiB of three receivers, store, compactor, ruler and querier");
    soak(dir.path()).with_context(|| format!("the soak failed; logs and data are in {}", dir.keep().display()))
}
