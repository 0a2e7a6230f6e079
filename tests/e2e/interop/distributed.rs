//! Thanos's distributed mode and its gRPC Query API, in both directions.

use crate::{
    interop::{
        fleet::{Node, TIMEOUT},
        swap,
    },
    sites::{Scene, Scrapes, Site, UNKNOWN_LOOKBACK, UNKNOWN_SITES, api, only_value, other_warnings},
};
use anyhow::{Result, ensure};
use loadtest::harness::{api::Api, clock::now_ms, wait::eventually};

const STANDING_WARNINGS: &[&str] = &[UNKNOWN_SITES, UNKNOWN_LOOKBACK];

/// Waits for a result with one value, and for a warning that contains `warning`. If that is empty, the result may have
/// only the standing warnings.
fn expect(root: &Node, (query, at): (&str, i64), value: f64, warning: &str) -> Result<()> {
    eventually(|| {
        let result = api(root).instant(query, at)?;
        let is_warned = match warning {
            "" => other_warnings(&result, STANDING_WARNINGS).is_empty(),
            _ => result.warnings.concat().contains(warning),
        };
        ensure!(only_value(&result) == Some(value) && is_warned, "{query}: {result:?}");
        Ok(())
    })
}

fn thanos_root(sites: &[&Site], flags: &[&str]) -> Result<Node> {
    let endpoints = Vec::from_iter(sites.iter().map(|site| site.querier.endpoint()));
    let endpoints = Vec::from_iter(endpoints.iter().map(String::as_str));
    Node::thanos("query")?.start(&[&endpoints, flags, &["--query.mode=distributed"]].concat())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_querier_in_distributed_mode_over_narthex_sites_matches_prometheus() -> Result<()> {
    let mut scene = Scene::start()?;
    scene.standing_warnings = STANDING_WARNINGS;
    scene.check(&scene.start_root(Node::thanos("query")?, "--query.mode=distributed")?)?;
    let metrics = api(&scene.eu.querier).get("/metrics")?.text();
    for method in ["Query", "QueryRange"] {
        ensure!(metrics.contains(&format!(r#"service="thanos.Query",method="{method}",code="OK""#)));
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_keeps_sites_apart_while_their_endpoints_fail_and_warns_of_sites_without_labels() -> Result<()> {
    let scrapes = Scrapes::new();
    let count = ("count(latency)", scrapes.end);
    let start = |node_flags: &[&str], querier_flags: &[&str]| {
        let site = Site::start(node_flags, querier_flags)?;
        scrapes.write(&site.node.write, &[], 1, |_| true).map(|()| site)
    };
    let spare = Node::narthex(None)?.start(&["--label=site=spare"])?;
    let eu = start(&["--label=site=eu"], &[&spare.endpoint()])?;
    let us = start(&["--label=site=us"], &[&spare.endpoint()])?;
    let root = thanos_root(&[&eu, &us], &["--query.partial-response"])?;
    expect(&root, count, 2.0, "")?;
    let failed = spare.grpc.clone();
    drop(spare);
    eventually(|| {
        let stores = api(&root).get("/api/v1/stores")?.text();
        ensure!(stores.matches("__store__").count() == 2, "{stores}");
        Ok(())
    })?;
    expect(&root, count, 2.0, &failed)?;

    let (one, other) = (start(&[], &["--compat.thanos"])?, start(&[], &["--compat.thanos"])?);
    expect(&thanos_root(&[&one], &[])?, count, 1.0, "")?;
    expect(
        &thanos_root(&[&one, &other], &[])?,
        count,
        1.0,
        "without an external label",
    )
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_in_distributed_mode_enforces_tenancy_or_is_refused() -> Result<()> {
    for (flag, is_complete) in [
        ("--store.all-tenants", true),
        ("--compat.thanos", true),
        ("--store.all-tenants=false", false),
    ] {
        let (site, now) = (Site::start(&["--label=site=eu"], &[flag])?, now_ms() - 10_000);
        swap::send(&site.node.write, None, "orders", 5.0, &[now])?;
        swap::send(&site.node.write, Some("team"), "orders", 7.0, &[now])?;
        let root = thanos_root(&[&site], &["--query.enforce-tenancy"])?;
        for (tenant, value) in [("default-tenant", 5.0), ("team", 7.0)] {
            eventually(|| {
                let headers = [("THANOS-TENANT".to_owned(), tenant.to_owned())];
                let result = Api::new(&root.launch.url, &headers, TIMEOUT).instant("sum(orders)", now_ms());
                match is_complete {
                    true => {
                        let result = result?;
                        let warnings = other_warnings(&result, STANDING_WARNINGS);
                        ensure!(only_value(&result) == Some(value) && warnings.is_empty(), "{result:?}");
                    }
                    false => ensure!(format!("{result:?}").contains("--store.all-tenants"), "{result:?}"),
                }
                Ok(())
            })?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_asks_a_site_that_is_younger_than_the_window() -> Result<()> {
    let (old, new) = (
        Site::start(&["--label=site=eu"], &[])?,
        Site::start(&["--label=site=us"], &[])?,
    );
    let (root, now) = (thanos_root(&[&old, &new], &[])?, now_ms() - 10_000);
    swap::send(&old.node.write, None, "orders", 5.0, &[now - 1_800_000, now])?;
    swap::send(&new.node.write, None, "orders", 7.0, &[now])?;
    expect(&root, ("sum(sum_over_time(orders[1h]))", now + 1000), 17.0, "")
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn results_that_thanos_gets_wrong_in_distributed_mode_have_a_warning() -> Result<()> {
    let now = now_ms() - 10_000;
    let start = |label: &str, name: &str, value: f64| {
        let site = Site::start(&[label], &[])?;
        swap::send(&site.node.write, None, name, value, &[now - 1_800_000, now]).map(|()| site)
    };
    let (eu, twin) = (
        start("--label=site=eu", "orders", 5.0)?,
        start("--label=site=eu", "refunds", 5.0)?,
    );
    // One site's sum replaces that of the other.
    let root = thanos_root(&[&eu, &twin], &["--query.lookback-delta=20m"])?;
    expect(&root, ("sum({job='shop'})", now + 1000), 5.0, UNKNOWN_SITES)?;
    // The sample is within Thanos's lookback, but not within that of the site.
    expect(
        &root,
        ("sum(orders) or vector(0)", now - 1_200_000),
        0.0,
        UNKNOWN_LOOKBACK,
    )?;

    // The Thanos site is left out once the window starts before its data.
    let us = Node::thanos("receive")?.start(&["--label=site=\"us\""])?;
    swap::send(&us.write, None, "orders", 7.0, &[now - 1_800_000, now])?;
    let us_querier = Node::thanos("query")?.start(&[&us.endpoint()])?;
    let root = thanos_root(&[&eu], &[&us_querier.endpoint()])?;
    expect(&root, ("sum(orders{site='us'})", now + 1000), 7.0, UNKNOWN_SITES)?;
    expect(
        &root,
        ("sum(sum_over_time(orders[1m]))", now + 1000),
        12.0,
        UNKNOWN_SITES,
    )?;
    expect(
        &root,
        ("sum(sum_over_time(orders[30d]))", now + 1000),
        10.0,
        UNKNOWN_SITES,
    )
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_ruler_queries_a_narthex_querier_over_grpc() -> Result<()> {
    let site = Site::start(&[], &[])?;
    swap::send(&site.node.write, None, "orders", 5.0, &[now_ms()])?;
    let rules = "groups: [{name: g, interval: 1s, rules: [{record: total, expr: sum without (job) (orders)}]}]";
    let ruler = Node::thanos("rule")?.start(&[
        &format!("--rule-file={}", site.node.file("rules.yml", rules)?),
        &format!("--grpc-query-endpoint={}", site.querier.grpc),
        "--label=ruler=\"a\"",
    ])?;
    let results = Node::narthex(Some("query"))?.start(&[&ruler.endpoint()])?;
    expect(&results, ("total", now_ms() + 120_000), 5.0, "")
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn narthex_in_distributed_mode_warns_of_a_thanos_site_until_it_has_replica_labels() -> Result<()> {
    let (scrapes, node) = (Scrapes::new(), Node::narthex(None)?.start(&["--label=site=eu"])?);
    scrapes.write_pair(&node)?;
    let site = Node::thanos("query")?.start(&[&node.endpoint(), "--query.replica-label=replica"])?;
    let root = |flags: &[&str]| {
        Node::narthex(Some("query"))?.start(&[&[&*site.endpoint(), "--query.mode=distributed"], flags].concat())
    };
    let count = ("count(latency)", scrapes.end);
    expect(&root(&[])?, count, 2.0, "does not announce its replica labels")?;
    expect(&root(&["--query.replica-label=replica"])?, count, 1.0, "")
}
