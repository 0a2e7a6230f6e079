//! Faults of rulers.

use super::{
    bucket::NO_CACHES,
    faults::{Bucket, erase, signal},
    rig::{Rig, eventually, grpc_flag, post},
};
use anyhow::{Context, Result, ensure};
use axum::{Router, http::StatusCode};
use loadtest::harness::process::{Launch, Server, free_port};
use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering::Relaxed},
    },
};

const RECORDING: &str = "{name: g, interval: 1s, rules: [{record: r, expr: vector(1)}]}";

/// Writes these groups to the rule file, replacing its content, and returns the `--rule-file` flag.
pub(super) fn rule_file(rig: &Rig, groups: &str) -> Result<String> {
    let file = rig.file("rules.yml", &format!("groups: [{groups}]"))?;
    Ok(format!("--rule-file={file}"))
}

pub(super) fn query_flag(querier: &Server) -> String {
    format!("--query=http://{}", querier.launch().url.authority)
}

pub(super) fn lost_querier(rig: &Rig) -> Result<()> {
    let shipped = super::rig::source("deploy/compose/config/rules.yml").replace("interval: 30s", "interval: 2s");
    let ruler = rig.launch("rule", &[&format!("--rule-file={}", rig.file("rules.yml", &shipped)?)])?;
    let endpoint = format!("--endpoint={}", ruler.grpc_address());
    let querier = rig.launch("query", &[&endpoint, "--endpoint.interval=1s"])?.spawn()?;
    let _ruler = rig.watch(ruler.with(&query_flag(&querier)).start()?)?;
    eventually(|| {
        let firing = rig.values("narthex_rule_watchdog_last_firing_timestamp_seconds > 0")?;
        ensure!(!firing.is_empty(), "the watchdog does not fire");
        Ok(())
    })?;
    let alerts = "NarthexRulesFailing NarthexRulerSilent ThanosRuleHighRuleEvaluationFailures";
    rig.fires(alerts, || querier.kill())
}

pub(super) fn hanging_querier(rig: &Rig) -> Result<()> {
    let querier = Launch::narthex(&rig.home()?)?.start()?;
    let groups = ["a", "b", "c"].map(|name| RECORDING.replace("name: g", &format!("name: {name}")));
    let (query, file) = (query_flag(&querier), rule_file(rig, &groups.join(","))?);
    let _ruler = rig.node("rule", &[&query, &file, "--rule.concurrency=1", "--query.timeout=20s"])?;
    rig.fires(
        "NarthexRuleEvaluationsMissed NarthexRulesDelayed ThanosRuleRuleEvaluationLatencyHigh
        ThanosRuleNoEvaluationFor10Intervals",
        || signal(&querier, "STOP"),
    )?;
    // Start a new ruler, which never gets its first response and so never evaluates a rule. The running ruler would
    // trigger the alert only after the alert's whole range had passed.
    rig.fires("ThanosNoRuleEvaluations", || {
        rig.node("rule", &[&query, &file, "--query.timeout=10m"])
    })
    .map(drop)
}

pub(super) fn invalid_rules(rig: &Rig) -> Result<()> {
    let (querier, bucket) = (Launch::narthex(&rig.home()?)?.start()?, Bucket::new(rig)?);
    let (query, file) = (query_flag(&querier), rule_file(rig, RECORDING)?);
    let ruler = rig.node("rule", &[&query, &file, &bucket.flag, "--rule.enable-api"])?;
    rig.fires("NarthexTemplatesFailing", || {
        let group = "{name: t, interval: 1s, rules: [{alert: A, expr: vector(1), \
            annotations: {summary: '{{ humanize \"many\" }}'}}]}";
        let response = post(&ruler.launch().url, "/config/v1/rules/team", group)?;
        ensure!(response.status < 300, "{}", response.text());
        Ok(())
    })?;
    rig.fires("NarthexRuleGroupInvalid", || {
        let mut path = bucket.dir.join("narthex-rules");
        while path.is_dir() {
            let mut entries = fs::read_dir(&path)?.flatten().map(|entry| entry.path());
            let is_marker = |path: &std::path::PathBuf| path.ends_with("in-use.marker");
            path = entries.find(|path| !is_marker(path)).context("no stored group")?;
        }
        Ok(fs::write(path, "rules: [")?)
    })?;
    rig.fires("ThanosRuleConfigReloadFailure", || rule_file(rig, "{"))
        .map(drop)
}

pub(super) fn failing_destinations(rig: &Rig) -> Result<()> {
    let (status, address) = (Arc::new(AtomicU16::new(200)), format!("127.0.0.1:{}", free_port()?));
    let runtime = tokio::runtime::Runtime::new()?;
    let (listener, shown) = (
        runtime.block_on(tokio::net::TcpListener::bind(&address))?,
        status.clone(),
    );
    let alertmanager = Router::new().fallback(async move || StatusCode::from_u16(shown.load(Relaxed)).unwrap());
    runtime.spawn(axum::serve(listener, alertmanager).into_future());

    let querier = Launch::narthex(&rig.home()?)?.start()?;
    let receiver = Launch::narthex(&rig.home()?)?.start()?;
    let url = format!("http://{}/api/v1/write", receiver.launch().url.authority);
    let output = rig.file("output.yml", &format!("remote_write: [{{url: '{url}'}}]"))?;
    let flags = [
        &*query_flag(&querier),
        &rule_file(rig, "{name: g, interval: 1s, rules: [{alert: A, expr: vector(1)}]}")?,
        &format!("--alertmanagers.url=http://{address}"),
        &format!("--remote-write.config-file={output}"),
        "--resend-delay=1s",
    ];
    let _ruler = rig.node("rule", &flags)?;
    let respond = |code| {
        status.store(code, Relaxed);
        Ok(())
    };
    rig.fires("NarthexAlertsNotDelivered ThanosRuleSenderIsFailingAlerts", || {
        respond(503)
    })?;
    rig.fires("NarthexAlertsDropped ThanosRuleQueueIsDroppingAlerts", || respond(400))?;
    rig.fires("NarthexRuleOutputNotSent", || receiver.kill())
}

pub(super) fn damaged_output(rig: &Rig) -> Result<()> {
    let source = Launch::narthex(&rig.home()?)?.start()?;
    let (query, file) = (query_flag(&source), rule_file(rig, RECORDING)?);
    let launch = rig.launch(
        "rule",
        &[&query, &file, &Bucket::new(rig)?.flag, "--web.enable-admin-api"],
    )?;
    let ruler = rig.watch(launch.start()?)?;
    let querier = rig.node("query", &[&grpc_flag("endpoint", &ruler), NO_CACHES[2]])?;
    rig.keep_getting(&querier, "/api/v1/query?query=r[1h]&partial_response=false");
    rig.fires("ThanosRuleGrpcErrorRate", || {
        post(&launch.url, "/api/v1/admin/cut", "")?;
        ruler.kill()?;
        let mut pending = vec![launch.data.clone()];
        while let Some(path) = pending.pop() {
            if path.ends_with("chunks/000001") {
                erase(&path)?;
            }
            pending.extend(
                fs::read_dir(path)
                    .into_iter()
                    .flatten()
                    .flatten()
                    .map(|entry| entry.path()),
            );
        }
        launch.start()
    })
    .map(drop)
}
