//! Tests `--enable-feature` on real processes: experimental PromQL needs its flag, stabilised features do not, and an
//! unknown name fails startup. Also tests very long URLs, and that every route in the OpenAPI document is served.

use anyhow::{Context, ensure};
use loadtest::harness::{
    http::Client,
    process::{Launch, Server},
};
use serde_json::Value;
use std::time::Duration;

/// Feature flags, each with a query that needs it.
const FLAGGED: &[(&str, &str)] = &[
    ("promql-experimental-functions", "limitk(1, vector(1))"),
    ("promql-experimental-functions", "mad_over_time(x[5m])"),
    ("promql-experimental-functions", "integral(x[5m])"),
    ("promql-binop-fill-modifiers", "x + fill(0) y"),
];

/// Queries that need no feature flag.
const ALWAYS: &[&str] = &[
    "x @ 7",
    "x @ end()",
    "x offset -1m",
    "rate(x[5m * 2])",
    "rate(x[5m] anchored)",
    "x smoothed",
    "a.b bitand 1",
];

fn start(features: &[&str]) -> anyhow::Result<(tempfile::TempDir, Server)> {
    let dir = tempfile::tempdir()?;
    let launch = features.iter().fold(Launch::narthex(dir.path())?, |launch, feature| {
        launch.with(&format!("--enable-feature={feature}"))
    });
    let server = launch.start()?;
    Ok((dir, server))
}

fn succeeds(server: &Server, query: &str) -> bool {
    server.api().instant(query, 1_000_000).is_ok()
}

#[test]
fn experimental_promql_requires_its_feature_flag() -> anyhow::Result<()> {
    let (_dir, plain) = start(&[])?;
    for (feature, query) in FLAGGED {
        ensure!(!succeeds(&plain, query), "{query} needs {feature}");
    }
    for query in ALWAYS {
        ensure!(succeeds(&plain, query), "{query} needs nothing");
    }
    // Comma-separated and repeated flags both work, and the names of stabilised features are accepted.
    for features in [
        &["promql-experimental-functions,promql-extended-range-selectors,promql-binop-fill-modifiers"][..],
        &[
            "promql-at-modifier",
            "promql-binop-fill-modifiers",
            "promql-extended-range-selectors",
            "promql-experimental-functions",
        ],
    ] {
        let (_dir, all) = start(features)?;
        for query in FLAGGED.iter().map(|(_, query)| query).chain(ALWAYS) {
            ensure!(succeeds(&all, query), "{query} with {features:?}");
        }
    }
    Ok(())
}

#[test]
fn default_subquery_step_is_configurable() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let server = Launch::narthex(dir.path())?
        .with("--query.default-evaluation-interval=1s")
        .start()?;
    let mut client = Client::new(&server.launch().url, &[], Duration::from_secs(30));
    let response = client.get("/api/v1/query?time=1000&query=count_over_time(vector(1)[10s:])")?;
    ensure!(response.text().contains("[1000,\"10\"]"), "{}", response.text());
    Ok(())
}

#[test]
fn very_long_urls_are_accepted() -> anyhow::Result<()> {
    let (_dir, server) = start(&[])?;
    let mut client = Client::new(&server.launch().url, &[], Duration::from_secs(30));
    let pods: Vec<String> = (0..20_000).map(|pod| format!("pod-{pod}")).collect();
    // Reuse one connection, as Grafana does. Parameters at the end of the URL must be read too.
    for sum in ["41%2B1", "40%2B2"] {
        let response = client.get(&format!("/api/v1/query?x={}&query={sum}", pods.join("|")))?;
        ensure!(
            response.text().contains("\"42\""),
            "{} {}",
            response.status,
            response.text()
        );
        let path = format!("/api/v1/label/job/values?match[]=up{{pod=~\"{}\"}}", pods.join("|"));
        let response = client.get(&path)?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());
    }
    Ok(())
}

#[test]
fn per_step_stats_require_their_feature_flag() -> anyhow::Result<()> {
    let counted = |server: &Server| -> anyhow::Result<bool> {
        let form = [
            ("query", "x"),
            ("start", "0"),
            ("end", "60"),
            ("step", "15"),
            ("stats", "all"),
        ];
        let (data, _): (Value, _) = server.api().call("/api/v1/query_range", &form)?;
        ensure!(data.pointer("/stats/samples/totalQueryableSamples").is_some(), "{data}");
        Ok(data.pointer("/stats/samples/totalQueryableSamplesPerStep").is_some())
    };
    let (_plain_dir, plain) = start(&[])?;
    let (_dir, counting) = start(&["promql-per-step-stats"])?;
    ensure!(!counted(&plain)? && counted(&counting)?);
    Ok(())
}

#[test]
fn search_api_requires_its_feature_flag() -> anyhow::Result<()> {
    let path = "/api/v1/search/label_names";
    let (_plain_dir, plain) = start(&[])?;
    let refused = plain.api().get(path)?;
    ensure!(
        refused.status == 500 && refused.text().contains("--enable-feature=search-api"),
        "{}",
        refused.text()
    );
    let (_dir, searching) = start(&["search-api"])?;
    let response = searching.api().get(path)?;
    let empty = "{\"results\":[]}\n{\"status\":\"success\",\"has_more\":false,\"returned\":0}\n";
    ensure!(
        response.status == 200 && response.text() == empty,
        "{}",
        response.text()
    );
    Ok(())
}

#[test]
fn single_node_applies_the_default_time_range_only_with_its_feature() -> anyhow::Result<()> {
    for features in [&[][..], &["metadata-default-time-range"]] {
        let (_dir, server) = start(features)?;
        let response = server.api().get("/api/v1/labels")?;
        let is_applied = response.text().contains("applied a default");
        ensure!(is_applied != features.is_empty(), "{}", response.text());
    }
    Ok(())
}

#[test]
fn unknown_feature_name_fails_startup() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut server = Launch::narthex(dir.path())?
        .with("--enable-feature=promql-experimental-function")
        .spawn()?;
    let status = server.wait_end(Duration::from_secs(20))?;
    let log = server.log();
    ensure!(
        !status.success() && log.contains("promql-experimental-functions"),
        "{log}"
    );
    Ok(())
}

/// Extracts the paths and methods from an OpenAPI document, using its indentation.
fn documented(yaml: &str) -> Vec<(String, String)> {
    let (mut found, mut path) = (Vec::new(), None);
    let (_, paths) = yaml.split_once("\npaths:\n").unwrap_or_default();
    for line in paths.lines().take_while(|line| line.starts_with(' ')) {
        let name = line.trim().trim_end_matches(':').trim_matches('"');
        match line.len() - line.trim_start().len() {
            2 => path = Some(name.to_owned()),
            4 => found.extend(path.clone().map(|path| (path, name.to_uppercase()))),
            _ => {}
        }
    }
    found
}

#[test]
fn every_openapi_route_is_served() -> anyhow::Result<()> {
    let (_dir, server) = start(&[])?;
    let yaml = server.api().get("/api/v1/openapi.yaml")?.text();
    let calls = documented(&yaml);
    for expected in [
        ("/api/v1/query", "GET"),
        ("/api/v1/receive", "POST"),
        ("/t/{tenant}/api/v1/write", "POST"),
        ("/-/ready", "GET"),
        ("/metrics", "GET"),
        ("/api/v1/admin/cut", "PUT"),
        ("/api/v1/cluster/ring", "GET"),
        ("/api/v1/cluster/ring/{change}", "POST"),
    ] {
        let named = calls.iter().any(|(path, method)| (&**path, &**method) == expected);
        ensure!(named, "{expected:?} is not in the document:\n{yaml}");
    }
    let mut client = Client::new(&server.launch().url, &[], Duration::from_secs(30));
    for (path, method) in calls {
        let filled = path.replace(['{', '}'], "");
        let response = client
            .send(&method, &filled, "", b"")
            .with_context(|| format!("{method} {path}"))?;
        let known = response.status != 405 && (response.status != 404 || response.text().contains("errorType"));
        ensure!(known, "{method} {path}: {} {}", response.status, response.text());
    }
    Ok(())
}
