//! Measures the overhead that the other members of a ring cause on a member that gets no writes.

use crate::{
    members::{COPIES, Product, TIMEOUT, cpu_of, idle_cpu},
    writes::{request, write},
};
use anyhow::{Context as _, Result, ensure};
use loadtest::harness::{api::Api, clock::now_ms, http::Client, process::Server};
use serde_json::json;
use std::{fs, thread, time::Duration};

const IDLE: Duration = Duration::from_secs(20);
const QUERIES: usize = 300;
const QUERIED_SERIES: usize = 2000;

pub(crate) const FIGURES: [&str; 4] = [
    "Idle CPU per member, ms/s",
    "Idle traffic per member, kB/s",
    "Open sockets per member",
    "Query of a shard of three, CPU ms",
];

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

fn header(tenant: &str) -> [(String, String); 1] {
    [("X-Scope-OrgID".to_owned(), tenant.to_owned())]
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
    let mut client = Client::new(&ring[0].launch().url, &header("small"), TIMEOUT);
    write(&mut client, "/api/v1/write", &request(0..QUERIED_SERIES, at))?;
    let api = |member: &Server| Api::new(&member.launch().url, &header("small"), TIMEOUT);
    let mut apis = Vec::from_iter(ring.iter().map(api));
    let cpu = cpu_of(ring, idle, || {
        (0..QUERIES).try_for_each(|number| {
            let result = apis[number % ring.len()].instant(r#"count({job="web"})"#, at)?;
            let count = result.series.first().map(|series| series.samples[0].1);
            ensure!(count == Some(QUERIED_SERIES as f64), "the count is {count:?}");
            Ok(())
        })
    })?;
    Ok(cpu / QUERIES as f64)
}

/// Measures the [`FIGURES`] of one ring.
pub(crate) fn round(product: &Product, size: usize) -> Result<Vec<f64>> {
    let dir = tempfile::tempdir()?;
    let ring = product.start(dir.path(), size)?;
    set_shard(&ring)?;
    let before = loopback_bytes()?;
    let idle = idle_cpu(&ring, IDLE)?;
    let traffic = (loopback_bytes()? - before) / IDLE.as_secs_f64();
    let sockets = ring.iter().map(sockets).sum::<Result<usize>>()?;
    let per_member = [1e3 * idle, traffic / 1e3, sockets as f64].map(|total| total / size as f64);
    Ok([&per_member[..], &[1e3 * sharded_query(&ring, idle)?]].concat())
}
