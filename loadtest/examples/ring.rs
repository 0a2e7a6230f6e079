//! Compares what each member costs in a ring of 24 with a ring of six.
//!
//! `ring [ROUNDS]` (`make ring`). Traffic is that of the loopback interface, so run it in a network namespace of its own.
#![expect(clippy::disallowed_methods, reason = "a benchmark runs real processes in real time")]

use anyhow::{Context as _, Result, ensure};
use loadtest::{
    harness::{
        api::Api,
        clock::now_ms,
        http::Client,
        meter::cpu_time,
        probe::compress,
        process::{Launch, Server},
        wait::eventually,
    },
    workload::wire::{AnySeries, Protocol, encode_v1},
};
use serde_json::json;
use std::{
    fs,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

const SIZES: [usize; 2] = [6, 24];
const COPIES: usize = 3;
const MEMORY_MIB: usize = 128;

/// With its copies, three quarters of what the sizing guide plans for [`MEMORY_MIB`].
const SERIES_PER_MEMBER: usize = 16_000;
const REQUEST_SERIES: usize = 2000;
const MEASURED_SCRAPES: usize = 4;
const IDLE: Duration = Duration::from_secs(20);
const QUERIES: usize = 300;
const TIMEOUT: Duration = Duration::from_secs(300);

const FIGURES: [&str; 6] = [
    "Idle CPU per member, ms/s",
    "Idle traffic per member, kB/s",
    "Open sockets per member",
    "Query of a shard of three, CPU ms",
    "Charged bytes per stored series",
    "CPU per received sample, µs",
];

fn start(dir: &Path, size: usize) -> Result<Vec<Server>> {
    let bucket = json!({"type": "FILESYSTEM", "config": {"directory": dir.join("bucket")}});
    let mut ring: Vec<Server> = Vec::new();
    for number in 0..size {
        let home = dir.join(format!("member{number}"));
        fs::create_dir(&home)?;
        let mut launch = Launch::narthex(&home)?;
        launch.arguments.insert(0, "receive".to_owned());
        launch.arguments.extend([
            format!("--objstore.config={bucket}"),
            format!("--memory.limit={MEMORY_MIB}MiB"),
            format!("--cluster.zone=zone{}", number % COPIES),
            match ring.first() {
                Some(founder) => format!("--cluster.join={}", founder.launch().grpc_address()),
                None => format!("--cluster.replication-factor={COPIES}"),
            },
        ]);
        ring.push(launch.start()?);
    }
    let founder = ring[0].launch();
    let wait = ["tools", "ring", "wait", "--server", &founder.url.authority];
    let output = Command::new(&founder.binary).args(wait).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(ring)
}

/// Returns the CPU seconds that the members use during `work`, beyond `idle` for each second that it takes.
fn cpu_of(ring: &[Server], idle: f64, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let total = || -> Result<Duration> { ring.iter().map(|member| cpu_time(member.pid())).sum() };
    let (before, began) = (total()?, Instant::now());
    work()?;
    Ok(total()?.saturating_sub(before).as_secs_f64() - idle * began.elapsed().as_secs_f64())
}

fn loopback_bytes() -> Result<f64> {
    let table = fs::read_to_string("/proc/net/dev")?;
    let row = table.lines().find_map(|line| line.trim().strip_prefix("lo:"));
    Ok(row
        .and_then(|row| row.split_whitespace().next())
        .context("no loopback interface")?
        .parse()?)
}

fn sockets(member: &Server) -> Result<usize> {
    let targets =
        fs::read_dir(format!("/proc/{}/fd", member.pid()))?.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
    Ok(targets
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .count())
}

fn metric(ring: &[Server], name: &str) -> Result<f64> {
    let of = |member: &Server| -> Result<f64> {
        let page = member.api().get("/metrics")?.text();
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("no metric {name}"))?.parse()?)
    };
    ring.iter().map(of).sum()
}

fn header(tenant: &str) -> [(String, String); 1] {
    [("X-Scope-OrgID".to_owned(), tenant.to_owned())]
}

/// Writes the series of ten pods, and repeats the request as a sender would.
fn write(member: &Server, tenant: &str, request: usize, at: i64) -> Result<()> {
    let series = |number: usize| {
        let (name, pod) = (format!("metric_{}", number % 200), format!("web-{}", number / 200));
        let labels = [
            ("__name__", &*name),
            ("cluster", "prod"),
            ("container", "app"),
            ("instance", &pod),
            ("job", "web"),
            ("namespace", "shop"),
            ("pod", &pod),
        ];
        AnySeries::new(&labels, &[(at, 1.0)])
    };
    let numbers = request * REQUEST_SERIES..(request + 1) * REQUEST_SERIES;
    let body = compress(&encode_v1(&Vec::from_iter(numbers.map(series))));
    let mut client = Client::new(&member.launch().url, &header(tenant), TIMEOUT);
    let response = eventually(|| {
        let response = client.post("/api/v1/write", Protocol::V1.headers(), &body)?;
        ensure!(response.status != 503, "{}", response.text());
        Ok(response)
    })?;
    ensure!(response.status == 204, "{}", response.text());
    Ok(())
}

/// Gives the tenant `small` a shard of three, and waits until every reader must know of it.
fn set_shard(ring: &[Server]) -> Result<()> {
    let limits = json!({"tenant": "small", "limits": {"shard_size": COPIES}}).to_string();
    let mut client = Client::new(&ring[0].launch().url, &[], TIMEOUT);
    let response = client.post(
        "/api/v1/cluster/ring/limits",
        "Content-Type: application/json\r\n",
        limits.as_bytes(),
    )?;
    ensure!(response.status == 200, "{}", response.text());
    thread::sleep(IDLE);
    Ok(())
}

/// Returns the CPU seconds of one query of the tenant `small`. The members take the queries in turn.
fn sharded_query(ring: &[Server], idle: f64) -> Result<f64> {
    let at = now_ms();
    write(&ring[0], "small", 0, at)?;
    let api = |member: &Server| Api::new(&member.launch().url, &header("small"), TIMEOUT);
    let mut apis = Vec::from_iter(ring.iter().map(api));
    let cpu = cpu_of(ring, idle, || {
        (0..QUERIES).try_for_each(|number| {
            let result = apis[number % ring.len()].instant(r#"count({job="web"})"#, at)?;
            let count = result.series.first().map(|series| series.samples[0].1);
            ensure!(count == Some(REQUEST_SERIES as f64), "the count is {count:?}");
            Ok(())
        })
    })?;
    Ok(cpu / QUERIES as f64)
}

/// Measures the [`FIGURES`] of one ring.
fn round(size: usize) -> Result<[f64; 6]> {
    let dir = tempfile::tempdir()?;
    let ring = start(dir.path(), size)?;
    set_shard(&ring)?;

    let (member_seconds, before) = (size as f64 * IDLE.as_secs_f64(), loopback_bytes()?);
    let idle = cpu_of(&ring, 0.0, || {
        thread::sleep(IDLE);
        Ok(())
    })?;
    let traffic = loopback_bytes()? - before;
    let sockets = ring.iter().map(sockets).sum::<Result<usize>>()?;
    let idle = idle / IDLE.as_secs_f64();
    let query = sharded_query(&ring, idle)?;

    // As behind a load balancer, each member has received every series after `size` scrapes.
    let series = size * SERIES_PER_MEMBER;
    let scrape = |turn: usize| {
        let at = now_ms();
        (0..series / REQUEST_SERIES).try_for_each(|request| write(&ring[(request + turn) % size], "large", request, at))
    };
    (0..size).try_for_each(scrape)?;
    let ingestion = cpu_of(&ring, idle, || (size..size + MEASURED_SCRAPES).try_for_each(scrape))?;
    let charged = metric(&ring, r#"narthex_memory_charged_bytes{consumer="series"}"#)?;
    Ok([
        1e3 * idle / size as f64,
        traffic / member_seconds / 1e3,
        sockets as f64 / size as f64,
        1e3 * query,
        charged / metric(&ring, "narthex_ingest_series")?,
        1e6 * ingestion / (series * MEASURED_SCRAPES) as f64,
    ])
}

fn main() -> Result<()> {
    let count = std::env::args().nth(1).map_or(Ok(3), |text| text.parse::<usize>())?;
    ensure!(count > 0, "at least one round is needed");
    let mut rounds = [Vec::new(), Vec::new()];
    for _ in 0..count {
        for (size, rounds) in SIZES.into_iter().zip(&mut rounds) {
            rounds.push(round(size).inspect(|figures| println!("{size} members: {figures:.2?}"))?);
        }
    }
    println!(
        "{:36} {:>8} {:>8}    ratio",
        format!("Median of {count}; members:"),
        SIZES[0],
        SIZES[1]
    );
    for (column, name) in FIGURES.iter().enumerate() {
        let [small, large] = rounds.each_mut().map(|rounds| {
            rounds.sort_by(|a, b| a[column].total_cmp(&b[column]));
            rounds[count / 2][column]
        });
        println!("{name:36} {small:8.2} {large:8.2} {:8.2}", large / small);
    }
    Ok(())
}
