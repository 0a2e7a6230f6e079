//! Two Prometheus servers are restarted in turn, and a third that keeps running gives the truth.

use anyhow::{Context, Result, ensure};
use axum::{Router, extract::Path, routing::get};
use loadtest::harness::{
    clock::now_ms,
    process::{Launch, Server},
    wait::eventually,
};
use serde_json::json;
use std::{collections::BTreeMap, time::Duration};
use tokio::{net::TcpListener, runtime::Runtime};

/// Serves two counters that grow by one a millisecond. One has another base for each scraper. The timestamps are
/// explicit, so that a slow scrape does not change the rate.
async fn page(Path(base): Path<i64>) -> String {
    let now = now_ms();
    format!("shared_total {now} {now}\nown_total {} {now}\n", now + base)
}

/// Waits until `server` has a sample that `selector` takes `ms` from now.
fn wait_for(server: &Server, selector: &str, ms: i64) -> Result<()> {
    let query = format!("shared_total{selector} > {}", now_ms() + ms);
    eventually(|| {
        server
            .api()
            .instant(&query, now_ms())?
            .series
            .first()
            .map(drop)
            .context("no new sample")
    })
}

#[test]
#[ignore = "needs prometheus"]
fn rates_of_a_pair_do_not_change_in_a_rolling_restart() -> Result<()> {
    let (runtime, homes) = (Runtime::new()?, [(); 4].map(|()| tempfile::tempdir().unwrap()));
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
    let target = listener.local_addr()?;
    runtime.spawn(axum::serve(listener, Router::new().route("/{base}", get(page))).into_future());
    let narthex = Launch::narthex(homes[3].path())?.start()?;
    let url = format!("http://{}/api/v1/write", narthex.launch().url.authority);
    let launch = |number: usize| {
        let write = json!({"url": url, "queue_config": {"batch_send_deadline": "200ms"}});
        let configuration = json!({
            "global": {"scrape_interval": "2s", "external_labels": {"prometheus_replica": number.to_string()}},
            "scrape_configs": [{
                "job_name": "counter",
                "metrics_path": format!("/{}", number * 1_000_000),
                "static_configs": [{"targets": [target]}],
            }],
            "remote_write": Vec::from_iter((number < 2).then_some(write)),
        });
        Launch::prometheus(homes[number].path(), &configuration.to_string())
    };
    let (truth, pair) = (launch(2)?.start()?, [launch(0)?.start()?, launch(1)?.start()?]);
    let of = |replica: usize| format!("{{prometheus_replica='{replica}'}}");
    wait_for(&truth, "", 0)?;
    (0..2).try_for_each(|replica| wait_for(&narthex, &of(replica), 0))?;
    wait_for(&truth, "", 9000)?;
    let (begin, mut restarted) = (now_ms(), Vec::new());
    for (replica, server) in pair.into_iter().enumerate() {
        let launch = server.launch().clone();
        server.terminate(Duration::from_secs(60))?;
        wait_for(&truth, "", 4000)?;
        restarted.push(launch.start()?);
        wait_for(&narthex, &of(replica), 4000)?;
    }
    let end = now_ms();
    (0..2).try_for_each(|replica| wait_for(&narthex, &of(replica), 0))?;

    let graph = |server: &Server, query: &str| -> Result<BTreeMap<i64, f64>> {
        let result = server.api().range(query, begin, end, 1000)?;
        ensure!(result.series.len() == 1, "{query} has {} series", result.series.len());
        Ok(result.series[0].samples.iter().copied().collect())
    };
    for name in ["shared_total", "own_total"] {
        let query = format!("rate({name}[8s])");
        let (expected, found) = (graph(&truth, &query)?, graph(&narthex, &query)?);
        let alone = [0, 1].map(|replica| graph(&narthex, &format!("rate({name}{}[8s])", of(replica))));
        let alone = alone.into_iter().collect::<Result<Vec<_>>>()?;
        let is_right = |of: &BTreeMap<i64, f64>, at: &i64| {
            of.get(at).is_some_and(|rate| (rate / expected[at] - 1.0).abs() <= 0.02)
        };
        let wrong = |of| Vec::from_iter(expected.keys().filter(|at| !is_right(of, at)));
        ensure!(
            alone.iter().all(|of| !wrong(of).is_empty()),
            "a replica has no outage: {alone:?}"
        );
        // A late scrape changes any server's rate, so a step counts only if no replica has one in or near its window.
        let late = format!("max(max_over_time((idelta({name}[5s]) > bool 2150)[14s:1s] offset -3s))");
        let mut wrong = wrong(&found);
        for server in restarted.iter().chain([&truth]) {
            let late = server.api().range(&late, begin, end, 1000)?.series;
            let late = Vec::from_iter(
                late.iter()
                    .flat_map(|series| &series.samples)
                    .filter(|(_, is_late)| *is_late > 0.0),
            );
            wrong.retain(|at| late.iter().all(|(time, _)| time != *at));
        }
        ensure!(wrong.is_empty(), "{query} at {wrong:?}: {found:?} for {expected:?}");
    }
    Ok(())
}
