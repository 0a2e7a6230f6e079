//! Faults between queriers and their sources.

use super::{
    faults::{Bucket, history},
    rig::{Rig, grpc_flag},
    rules::{query_flag, rule_file},
};
use anyhow::Result;
use loadtest::harness::process::{Launch, Server};
use std::path::Path;

pub(super) fn lost_endpoint(rig: &Rig) -> Result<()> {
    let receiver = rig.node("receive", &[])?;
    rig.keep_writing(&receiver);
    let other = rig.node("receive", &[])?;
    let endpoints = [&receiver, &other].map(|server| grpc_flag("endpoint", server));
    let querier = rig.node("query", &[&endpoints[0], &endpoints[1], "--endpoint.interval=1s"])?;
    let group = "{name: g, interval: 1s, partial_response_strategy: warn, rules: [{alert: A, expr: m > 1}]}";
    let _ruler = rig.node("rule", &[&query_flag(&querier), &rule_file(rig, group)?])?;
    let alerts = "NarthexEndpointDown ThanosQueryGrpcClientErrorRate ThanosRuleHighRuleEvaluationWarnings";
    rig.fires(alerts, || receiver.kill())
}

pub(super) fn frontend_without_querier(rig: &Rig) -> Result<()> {
    let querier = Launch::narthex(&rig.home()?)?.start()?;
    let downstream = format!(
        "--query-frontend.downstream-url=http://{}",
        querier.launch().url.authority
    );
    let frontend = rig.node("query-frontend", &[&downstream])?;
    rig.keep_getting(&frontend, "/api/v1/query?query=m");
    rig.fires("NarthexQueriesFailing", || querier.kill())
}

/// Causes DNS failures. This relies on the network namespace of `make alerts`, in which no name server is reachable.
pub(super) fn no_name_server(rig: &Rig) -> Result<()> {
    let _querier = rig.fires("NarthexDnsFailing ThanosQueryHighDNSFailures", || {
        rig.watch(rig.launch("query", &["--endpoint=dns+store.test:10901"])?.spawn()?)
    })?;
    let alerts = "ThanosRuleQueryHighDNSFailures ThanosRuleAlertmanagerHighDNSFailures";
    rig.fires(alerts, || {
        let flags = [
            "--query=dns+http://query.test:10902",
            "--alertmanagers.url=dns+http://alertmanager.test:9093",
            &rule_file(rig, "{name: g, rules: [{alert: A, expr: m}]}")?,
        ];
        rig.watch(rig.launch("rule", &flags)?.spawn()?)
    })
    .map(drop)
}

pub(super) fn prometheus(rig: &Rig) -> Result<Server> {
    let launch = Launch::prometheus(&rig.home()?, "global: {external_labels: {site: eu}}")?;
    let launch = launch.with("--storage.tsdb.min-block-duration=2h");
    launch.with("--storage.tsdb.max-block-duration=2h").start()
}

pub(super) fn sidecar(rig: &Rig, prometheus: &Server, bucket: &Bucket) -> Result<Server> {
    let url = format!("--prometheus.url=http://{}", prometheus.launch().url.authority);
    let path = format!("--tsdb.path={}", prometheus.launch().data.display());
    rig.node("sidecar", &[&url, &path, &bucket.flag, "--shipper.interval=1s"])
}

pub(super) fn sidecar_faults(rig: &Rig) -> Result<()> {
    let (first, bucket) = (prometheus(rig)?, Bucket::new(rig)?);
    let _sidecar = sidecar(rig, &first, &bucket)?;
    rig.fires("ThanosSidecarBucketOperationsFailed", || {
        bucket.fail()?;
        history(2).write(Path::new(&first.launch().data))
    })?;
    // Prometheus comes back at another address.
    let alerts = "NarthexSidecarLostPrometheus ThanosSidecarNoConnectionToStartedPrometheus";
    rig.fires(alerts, || {
        first.kill()?;
        rig.watch(prometheus(rig)?)
    })
    .map(drop)
}
