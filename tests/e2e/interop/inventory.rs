//! Sidecars and rulers of each program behind the querier of the other.

use crate::{
    interop::{data::Data, fleet::Node},
    sidecar::{Prometheus, RULES, check_inventory, column, get},
};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;
use serde_json::json;

fn check_fleet(querier: Node, component: impl Fn(&str) -> Result<Node>) -> Result<()> {
    let source = Node::narthex(None)?.start(&[])?;
    let (rules, address) = (source.file("rules.yml", RULES)?, &source.launch.url.authority);
    let newest = Node::prometheus("")?.launch.binary.clone();
    let (mut endpoints, mut servers) = (Vec::new(), Vec::new());
    for replica in ["a", "b"] {
        let mut prometheus = Prometheus::new(json!({"site": "eu", "replica": replica}), address, &rules)?;
        prometheus.launch.binary.clone_from(&newest);
        let (server, [url, path]) = (prometheus.launch.start()?, prometheus.flags());
        endpoints.push(component("sidecar")?.start(&[&url, &path])?);
        servers.push((server, prometheus));
        let (file, label) = (format!("--rule-file={rules}"), format!("--label=replica=\"{replica}\""));
        endpoints.push(component("rule")?.start(&[
            &file,
            &format!("--query={address}"),
            "--label=site=\"hq\"",
            &label,
        ])?);
    }
    let flags: Vec<_> = endpoints
        .iter()
        .map(Node::endpoint)
        .chain(["--query.replica-label=replica".to_owned()])
        .collect();
    let querier = querier.start(&flags.iter().map(String::as_str).collect::<Vec<_>>())?;
    eventually(|| {
        let response = get(&querier.launch, "/api/v1/query", &[("query", "one")])?;
        ensure!(
            column(&response["data"]["result"], "/metric/site") == "eu hq",
            "{response}"
        );
        Ok(())
    })?;
    check_inventory(&querier, "eu hq", "eu")
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_querier_lists_the_rules_and_targets_of_narthex_sidecars_and_rulers() -> Result<()> {
    check_fleet(Node::thanos("query")?, |role| Node::narthex(Some(role)))
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn narthex_querier_lists_the_rules_and_targets_of_thanos_sidecars_and_rulers() -> Result<()> {
    check_fleet(Node::narthex(Some("query"))?, Node::thanos)
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn narthex_sidecar_serves_histograms_and_exemplars_to_thanos_and_narthex_queriers() -> Result<()> {
    let prometheus = Node::prometheus("global: {external_labels: {site: eu}}")?;
    let (prometheus, data) = (
        prometheus.start(&["--enable-feature=exemplar-storage"])?,
        Data::recent(),
    );
    data.write(&prometheus)?;
    let url = format!("--prometheus.url={}", prometheus.launch.url.authority);
    let sidecar = Node::narthex(Some("sidecar"))?.start(&[&url])?;
    for querier in [Node::thanos("query")?, Node::narthex(Some("query"))?] {
        let querier = querier.start(&[&sidecar.endpoint()])?;
        data.check(&querier)?;
        data.check_exemplars(&querier)?;
    }
    Ok(())
}
