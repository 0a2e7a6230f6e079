//! A healthy installation with every role: no alert is active, and the dashboard shows it.

use super::{
    bucket::{compactor, keep_querying},
    faults::Bucket,
    queries::{prometheus, sidecar},
    rig::{Rig, eventually, grpc_flag},
    ring::{founder, joiner, wait_for_three_voters},
    rules::{query_flag, rule_file},
};
use anyhow::{Result, ensure};
use serde_json::{Value, json};

const DASHBOARD: &str = "deploy/compose/config/grafana/narthex.json";

/// The title of each panel with each of its queries.
fn queries() -> Result<Vec<(String, String)>> {
    let (dashboard, mut queries) = (
        serde_json::from_str::<Value>(&super::rig::source(DASHBOARD))?,
        Vec::new(),
    );
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "10s");
            queries.push((panel["title"].as_str().unwrap().to_owned(), query.replace("$job", ".+")));
        }
    }
    Ok(queries)
}

fn check_dashboard(rig: &Rig) -> Result<()> {
    let (mut shown, queries) = (Vec::new(), queries()?);
    for (title, query) in &queries {
        shown.extend(rig.values(query)?.into_iter().map(|value| (&**title, value)));
    }
    let value = |wanted: &str| shown.iter().find(|(title, _)| *title == wanted).map(|found| found.1);
    // Panels of node exporter metrics are exempt, because none runs in this test.
    let empty = (queries.iter()).filter(|(title, query)| !query.contains("node_") && value(title).is_none());
    let empty = Vec::from_iter(empty.map(|(title, _)| title));
    ensure!(empty.is_empty(), "panels without data: {empty:?}");
    // The 60 written series, each counted once despite its three copies, plus the ruler's series.
    ensure!(value("Active series") == Some(61.0), "{shown:?}");
    // The test sends at most two writes of 60 samples per second.
    let rate = value("Samples per second").unwrap();
    ensure!((60.0..130.0).contains(&rate), "{rate} samples per second");
    Ok(())
}

pub(super) fn healthy_cluster(rig: &Rig) -> Result<()> {
    let bucket = Bucket::with_blocks(rig, 2)?;
    let first = founder(rig, &bucket, 3)?;
    let second = rig.watch(joiner(rig, &bucket, &first)?.start()?)?;
    let third = rig.watch(joiner(rig, &bucket, &first)?.start()?)?;
    wait_for_three_voters(rig)?;
    let compactor = rig.watch(compactor(rig, &bucket)?.start()?)?;
    let (store, prometheus) = (rig.node("store", &[&bucket.flag])?, prometheus(rig)?);
    let sidecar = sidecar(rig, &prometheus, &bucket)?;
    let endpoints = [&store, &sidecar, &first].map(|server| grpc_flag("endpoint", server));
    let querier = rig.node("query", &[&endpoints[0], &endpoints[1], &endpoints[2]])?;
    let file = rule_file(rig, "{name: g, interval: 5s, rules: [{record: r, expr: vector(1)}]}")?;
    let ruler = rig.node("rule", &[&query_flag(&querier), &file])?;
    rig.keep_writing(&first);
    keep_querying(rig, &querier, 0);

    rig.settle()?;
    eventually(|| check_dashboard(rig))?;
    eventually(|| {
        let mut active = &rig.alerts(false)? | &rig.problems();
        // Ignore this alert: it is active until the first upload, and in production only its `for` of three hours keeps
        // it from firing.
        active.remove("ThanosReceiveNoUpload");
        ensure!(active.is_empty(), "active without a fault: {active:?}");
        Ok(())
    })?;

    rig.fires("NarthexDown NarthexNoCompactor ThanosCompactIsDown", || {
        compactor.kill()
    })?;
    let alerts = "ThanosQueryIsDown ThanosReceiveIsDown ThanosRuleIsDown ThanosSidecarIsDown ThanosStoreIsDown";
    rig.fires(alerts, || {
        drop([first, second, third, store, sidecar, querier, ruler]);
        Ok(())
    })
}

pub(super) fn ingesters_behind_a_router(rig: &Rig) -> Result<()> {
    let ingesters = [
        rig.node("receive", &[])?,
        rig.node("receive", &[])?,
        rig.node("receive", &[])?,
    ];
    let endpoints = ingesters.each_ref().map(|ingester| ingester.launch().grpc_address());
    let ring = rig.file("ring.json", &json!([{"endpoints": endpoints}]).to_string())?;
    let router = rig.node(
        "receive",
        &[&format!("--ring.file={ring}"), "--cluster.replication-factor=2"],
    )?;
    rig.keep_writing(&router);
    rig.settle()?;
    let (_, query) = queries()?
        .into_iter()
        .find(|(title, _)| title == "Active series")
        .unwrap();
    eventually(|| {
        let counts = [rig.values("sum(narthex_ingest_series)")?, rig.values(&query)?];
        ensure!(counts == [[120.0], [60.0]], "{counts:?}");
        Ok(())
    })
}

#[test]
fn the_dashboard_reads_only_metrics_that_exist() -> Result<()> {
    let reference = super::rig::source("docs/reference/metrics.md");
    for (title, query) in queries()? {
        let words = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for metric in words.filter(|word| word.starts_with("narthex_")) {
            let family = metric.trim_end_matches("_bucket");
            let is_known = reference.contains(&format!("`{family}`"));
            assert!(is_known, "{title}: {metric}");
        }
    }
    Ok(())
}
