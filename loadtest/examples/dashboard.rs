//! The CPU time of refreshing a 24-hour dashboard, relative to its first load (`make dashboard`).

#[path = "../../tests/e2e/history.rs"]
mod history;

use anyhow::{Result, ensure};
use history::History;
use loadtest::{
    harness::{
        api::seconds,
        clock::now_ms,
        http::{Client, form},
        meter::cpu_time,
        process::{Launch, Server},
    },
    workload::wire::AnySeries,
};
use model::time::block_start;
use std::time::Duration;

const STEP_MS: i64 = 60_000;
const DAY_MS: i64 = 86_400_000;

/// Number of refreshes in a round, each one step after the last. Together they span a whole time slice of the result
/// cache, so that both the cheapest and the most expensive refresh are included.
const REFRESHES: i64 = 32;

const PANELS: [&str; 6] = [
    "sum by (job) (rate(requests_total[5m]))",
    "avg by (job) (temperature)",
    "topk(5, rate(requests_total{job='job-1'}[5m]))",
    "max(max_over_time(temperature[10m]))",
    "sum(rate(requests_total{job='job-2'}[5m])) / sum(rate(requests_total[5m]))",
    "temperature{instance=~'host-[0-9]'}",
];

/// Loads the dashboard, and returns the responses and the CPU seconds of all `processes`.
fn load(processes: &[&Server], end: i64, headers: &str) -> Result<(Vec<String>, f64)> {
    let cpu = || {
        processes
            .iter()
            .map(|server| cpu_time(server.pid()))
            .sum::<Result<Duration>>()
    };
    let mut client = Client::new(&processes[0].launch().url, &[], Duration::from_secs(600));
    let (start, end, before) = (seconds(end - DAY_MS), seconds(end), cpu()?);
    let mut responses = Vec::new();
    for query in PANELS {
        let parameters = form(&[("query", query), ("start", &start), ("end", &end), ("step", "60")]);
        let response = client.send("GET", &format!("/api/v1/query_range?{parameters}"), headers, &[])?;
        let text = response.text();
        ensure!(
            response.status == 200 && text.contains("values") && !text.contains("warnings"),
            "{text:.500}"
        );
        responses.push(text);
    }
    Ok((responses, (cpu()? - before).as_secs_f64()))
}

/// Writes the scrapes in `from..to` of all series.
fn write(node: &Server, history: &History, from: i64, to: i64) -> Result<()> {
    let scrape = |at: i64| (at - history.start) / history.interval_ms;
    let series = |number| {
        let samples = Vec::from_iter((scrape(from)..scrape(to)).map(|scrape| history.sample(number, scrape)));
        AnySeries::new(&Vec::from_iter(history.labels(number).iter()), &samples)
    };
    let response = node.probe().push(&Vec::from_iter((0..history.series).map(series)))?;
    ensure!(response.status == 204, "{}", response.text());
    Ok(())
}

/// Runs one round. Returns the CPU seconds of an uncached load, of the first cached load, and of the average refresh.
fn round(is_separate: bool) -> Result<[f64; 3]> {
    let history = History {
        start: block_start(now_ms()) - DAY_MS - 4 * 3_600_000,
        hours: 26,
        interval_ms: 15_000,
        series: 2000,
        copies: 1,
        histogram: false,
    };
    let dir = tempfile::tempdir()?;
    let bucket = dir.path().join("bucket");
    history.write(&bucket)?;
    let flag = format!("--objstore.config={{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}");
    let node = Launch::narthex(dir.path())?.with(&flag).start()?;
    let mut frontend = Launch::narthex(dir.path())?;
    frontend.arguments = vec![
        "query-frontend".to_owned(),
        format!("--http.address={}", frontend.url.authority),
        format!("--query-frontend.downstream-url=http://{}", node.launch().url.authority),
    ];
    let frontend = is_separate.then(|| frontend.start()).transpose()?;
    let processes = Vec::from_iter(frontend.iter().chain([&node]));
    let mut end = history.end() + 10 * STEP_MS;
    write(&node, &history, history.end(), end)?;
    // Load once without the result cache. This warms the gateway's caches, so that the measured loads include only
    // evaluation.
    let bypass = "Cache-Control: no-store\r\n";
    load(&processes, end, bypass)?;
    let (uncached, first) = (load(&processes, end, bypass)?.1, load(&processes, end, "")?.1);
    let mut refreshes = 0.0;
    for refresh in 1..=REFRESHES {
        write(&node, &history, end, end + STEP_MS)?;
        end += STEP_MS;
        let (responses, cost) = load(&processes, end, "")?;
        refreshes += cost;
        ensure!(
            refresh % 16 != 0 || responses == load(&processes, end, bypass)?.0,
            "the cache changed a result"
        );
    }
    Ok([uncached, first, refreshes / REFRESHES as f64])
}

fn main() -> Result<()> {
    for (name, is_separate) in [("inside the querier", false), ("separate frontend", true)] {
        let mut rounds = [round(is_separate)?, round(is_separate)?, round(is_separate)?];
        rounds.sort_by(|a, b| (a[2] / a[1]).total_cmp(&(b[2] / b[1])));
        let [uncached, first, refresh] = rounds[1].map(|seconds| seconds * 1000.0);
        println!(
            "{name:<20} no-store {uncached:.0} ms, first load {first:.0} ms, refresh {refresh:.1} ms: {:.3} (target 0.1)",
            refresh / first
        );
    }
    Ok(())
}
