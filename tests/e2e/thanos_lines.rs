//! Labels and tenants of components with a Thanos command line. `interop::swap` compares them with Thanos's own.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use crate::interop::{
    fleet::{Node, TIMEOUT, bucket},
    swap::{data, send},
};
use anyhow::{Context as _, Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        api::{Api, seconds},
        clock::now_ms,
        probe::{Probe, compress},
        process::narthex_binary,
    },
    workload::wire::Protocol,
};
use model::{
    label::Labels,
    metadata::{Metadata, MetricType},
    sample::{Exemplar, FloatSample},
};
use proto::remote_write::encode::{Points, V1Encoder};
use serde_json::{Value, json};
use std::{
    io::{BufRead as _, BufReader, Read as _},
    net::TcpListener,
    path::{Path, PathBuf},
    process::Command,
};

const HOUR_MS: i64 = 3_600_000;

type Pairs<'a> = &'a [(&'a str, &'a str)];

fn start(role: &str, flags: &[&str]) -> Result<Node> {
    let mut node = Node::narthex(Some(role))?;
    let is_used = |flag: &String| role != "query-frontend" || flag == role || flag.starts_with("--http.");
    node.launch.arguments.retain(is_used);
    node.start(&[&["--log.format=logfmt"], flags].concat())
}

fn cut(node: &Node) -> Result<()> {
    let mut command = Command::new(narthex_binary()?);
    let output = command
        .args(["tools", "cut", "--server", &node.launch.url.authority])
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Writes the series `described` of the tenant `north`, with an exemplar and metadata.
fn send_described(receiver: &Node, at: i64) -> Result<()> {
    let (value, labels) = (1.0, Labels::empty().with("trace_id", "1"));
    let (floats, exemplars) = ([FloatSample { at, value, start: 0 }], [Exemplar { labels, value, at }]);
    let (mut encoder, mut points) = (V1Encoder::default(), Points::default());
    (points.floats, points.exemplars) = (&floats, &exemplars);
    encoder.series([("__name__", "described")], points);
    encoder.metadata(&Metadata {
        family: "described".to_owned(),
        kind: MetricType::Gauge,
        unit: String::new(),
        help: "Help.".to_owned(),
    });
    let headers = format!("THANOS-TENANT: north\r\n{}", Protocol::V1.headers());
    let response = Probe::new(&receiver.write).send(&headers, &compress(&encoder.finish()))?;
    ensure!(response.status < 300, "{}", response.text());
    Ok(())
}

/// The distinct external labels of the blocks in a bucket, and the number of blocks.
fn stored_labels(bucket: &Path) -> Result<(Value, usize)> {
    let metas = std::fs::read_dir(bucket)?.filter_map(|entry| std::fs::read(entry.ok()?.path().join("meta.json")).ok());
    let labels = metas.map(|meta| Ok(serde_json::from_slice::<Value>(&meta)?["thanos"]["labels"].take()));
    let mut labels = labels.collect::<Result<Vec<_>>>()?;
    let count = labels.len();
    labels.sort_by_key(Value::to_string);
    labels.dedup();
    Ok((labels.into(), count))
}

fn expect(node: &Node, headers: Pairs, parameters: Pairs, expected: Value) -> Result<()> {
    eventually(|| {
        let series = data(&node.launch.url, headers, "query", parameters)?;
        let series = series.as_array().into_iter().flatten();
        let found = Value::from_iter(series.map(|series| json!([series["metric"], series["value"][1]])));
        ensure!(found == expected, "{headers:?} {parameters:?}: {found}");
        Ok(())
    })
}

#[test]
fn query_without_a_tenant_header_reads_all_tenants_that_its_credentials_allow() -> Result<()> {
    let ((_dir, bucket), now) = (bucket()?, now_ms());
    let receiver = start(
        "receive",
        &[&bucket, "--label=receive_replica=\"r0\"", r#"--label=zones="a,\"b""#],
    )?;
    let write = |at| {
        let tenants = [(None, 1.0), (Some("north"), 10.0), (Some("south"), 100.0)];
        (tenants.into_iter()).try_for_each(|(tenant, value)| send(&receiver.write, tenant, "orders", value, &[at]))
    };
    write(now - 60_000)?;
    cut(&receiver)?;
    write(now)?;
    let store = start("store", &[&bucket])?;
    let tokens = json!({"bearer_tokens": [
        {"name": "all", "token": "token-of-all-tenants", "roles": ["read"]},
        {"name": "two", "token": "token-of-two-tenants", "tenants": ["north", "south"]},
    ]});
    let web = format!("--web.config.file={}", store.file("web.yml", tokens)?);
    let endpoints = [&*receiver.endpoint(), &*store.endpoint()].map(str::to_owned);
    let querier = start(
        "query",
        &[&endpoints[0], &endpoints[1], &web, "--selector-label=region=\"eu\""],
    )?;
    let enforcing = start("query", &[&endpoints[0], &endpoints[1], "--query.enforce-tenancy"])?;
    let native = Node::narthex(Some("query"))?.start(&[&endpoints[0], &endpoints[1]])?;
    let downstream = format!(
        "--query-frontend.downstream-url=http://{}",
        querier.launch.url.authority
    );
    let frontend = start(
        "query-frontend",
        &[
            &downstream,
            "--query-frontend.org-id-header=X-User",
            "--query-frontend.default-tenant-id=main",
        ],
    )?;

    let (all, two) = (
        ("Authorization", "Bearer token-of-all-tenants"),
        ("Authorization", "Bearer token-of-two-tenants"),
    );
    let (north, default) = (("THANOS-TENANT", "north"), ("THANOS-TENANT", "default-tenant"));
    let sum = [("query", "sum(sum_over_time(orders[1h]))")];
    let sums: [(&Node, Pairs, &str); 11] = [
        (&querier, &[all], "222"),
        (&querier, &[two], "220"),
        (&querier, &[all, north], "20"),
        (&querier, &[all, default], "2"),
        // The requests that Thanos's frontend sends for a client without a tenant, and with one.
        (&querier, &[all, default, ("X-Scope-OrgID", "kim@example.org")], "222"),
        (&querier, &[all, north, ("X-Scope-OrgID", "kim")], "20"),
        (&frontend, &[all, ("X-User", "kim@example.org")], "222"),
        (&frontend, &[all, north], "20"),
        (&enforcing, &[], "2"),
        (&enforcing, &[north], "20"),
        (&native, &[], "2"),
    ];
    for (node, headers, value) in sums {
        expect(node, headers, &sum, json!([[{}, value]]))?;
    }
    let refused = data(&querier.launch.url, &[two, default], "query", &sum).unwrap_err();
    assert!(refused.to_string().starts_with("403"), "{refused}");
    // Thanos's frontend forwards these routes with the default tenant and a request id, whether or not its client named
    // a tenant.
    let id = ("X-Request-ID", "1");
    send_described(&receiver, now)?;
    for (route, parameters) in [
        ("metadata", &[][..]),
        ("query_exemplars", &[("query", "described")][..]),
    ] {
        let read = |headers: Pairs| data(&querier.launch.url, headers, route, parameters);
        assert!(read(&[all])?.to_string().contains("described"));
        assert!(read(&[two, default, id]).unwrap_err().to_string().starts_with("403"));
        let warning = read(&[all, default, id]).unwrap_err().to_string();
        assert!(warning.contains("only tenant default-tenant was read"), "{warning}");
        let confirmed = read(&[all, default, id, ("X-Scope-OrgID", "default-tenant")])?;
        assert!(!confirmed.to_string().contains("described"), "{confirmed}");
    }
    // Reading the rules of only the default tenant omits nothing, so the response has no warning.
    data(&querier.launch.url, &[all, default, id], "rules", &[])?;
    let labels =
        json!({"__name__": "orders", "job": "shop", "receive_replica": "r0", "tenant_id": "north", "zones": "a,\"b"});
    expect(
        &querier,
        &[all, north],
        &[("query", "orders{region=\"eu\"}")],
        json!([[labels, "10"]]),
    )?;
    expect(&querier, &[all], &[("query", "orders{region=\"us\"}")], json!([]))?;
    expect(
        &querier,
        &[all, north],
        &[("query", "orders{tenant_id=\"south\"}")],
        json!([]),
    )?;
    let foreign = [("query", "sum(orders{tenant_id=\"south\"})")];
    expect(&enforcing, &[north], &foreign, json!([[{}, "10"]]))?;
    let only_store = format!("{{__address__=\"{}\"}}", store.grpc);
    expect(
        &querier,
        &[all],
        &[sum[0], ("storeMatch[]", &only_store)],
        json!([[{}, "111"]]),
    )?;
    let tenants = |node: &Node| data(&node.launch.url, &[two], "label/tenant_id/values", &[]);
    assert_eq!(tenants(&querier)?, json!(["north", "south"]));

    // Cached range query results are neither shared between tenants nor kept after a write. Series lookups through the
    // frontend cover only the last day by default.
    let (start, end) = (seconds(now - 6 * HOUR_MS), seconds(now - 4 * HOUR_MS));
    let range = [
        ("query", "sum(last_over_time(orders[1d]))"),
        ("start", &*start),
        ("end", &*end),
        ("step", "600"),
    ];
    let first = |headers: Pairs| {
        anyhow::Ok(data(&frontend.launch.url, headers, "query_range", &range)?[0]["values"][0][1].clone())
    };
    assert_eq!(first(&[all])?, Value::Null);
    send(&receiver.write, Some("west"), "orders", 5.0, &[now - 26 * HOUR_MS])?;
    eventually(|| {
        first(&[all]).and_then(|sum| {
            ensure!(sum == "5", "{sum}");
            Ok(())
        })
    })?;
    assert_eq!(first(&[all, default])?, Value::Null);
    let recent = [("match[]", "orders{tenant_id=\"west\"}")];
    assert_eq!(data(&frontend.launch.url, &[all], "series", &recent)?, json!([]));
    assert_ne!(data(&querier.launch.url, &[all], "series", &recent)?, json!([]));
    Ok(())
}

#[test]
fn rulers_and_compactors_with_a_thanos_command_line_keep_thanos_external_labels() -> Result<()> {
    let ((dir, bucket), old) = (bucket()?, now_ms() / (48 * HOUR_MS) * 48 * HOUR_MS - 96 * HOUR_MS);
    let receiver = start("receive", &[&bucket, "--label=receive_replica=\"r0\""])?;
    send(
        &receiver.write,
        None,
        "orders",
        5.0,
        &Vec::from_iter((0..6).map(|window| old + window * 2 * HOUR_MS)),
    )?;
    cut(&receiver)?;
    let rules = "groups: [{name: g, interval: 100ms, rules: [{record: one, expr: vector(1)}]}]";
    let rules = format!("--rule-file={}", receiver.file("rules.yml", rules)?);
    let source = format!("--query={}", receiver.launch.url.authority);
    let ruler = start("rule", &[&bucket, &rules, &source, "--label=replica=\"A\""])?;
    let everything = [(
        "query",
        "count by (__name__, replica, tenant_id) (last_over_time({__name__=~\".+\"}[7d]))",
    )];
    let recorded = json!([[{"__name__": "one", "replica": "A"}, "1"]]);
    let queriers = [
        start("query", &[&ruler.endpoint()])?,
        Node::narthex(Some("query"))?.start(&[&ruler.endpoint()])?,
    ];
    for querier in &queriers {
        expect(querier, &[], &everything, recorded.clone())?;
    }
    let status = |path: &str| Ok::<_, anyhow::Error>(Api::new(&ruler.launch.url, &[], TIMEOUT).get(path)?.status);
    assert_eq!(
        (status("/api/v1/rules")?, status("/api/v1/query?query=one")?),
        (200, 404)
    );
    let written = Probe::new(&ruler.launch.url.join("/api/v1/write")).push_one("forged", now_ms(), 1.0)?;
    assert_eq!(written.status, 404);
    cut(&ruler)?;
    expect(&queriers[0], &[], &everything, recorded)?;
    let (before, mut count) = stored_labels(dir.path())?;
    assert_eq!(
        before,
        json!([{"receive_replica": "r0", "tenant_id": "default-tenant"}, {"replica": "A"}])
    );
    let mut compactor = Node::narthex(Some("compact"))?;
    let work = compactor.launch.data.display().to_string();
    (compactor.launch.environment).push(("NARTHEX_DATA_DIR".to_owned(), work.clone()));
    let mut keeps_labels = |words: &[&str]| {
        compactor.launch.arguments = Vec::from_iter(words.iter().map(ToString::to_string).chain([bucket.clone()]));
        let mut process = compactor.launch.spawn()?;
        ensure!(process.wait_end(TIMEOUT)?.success(), "{}", process.log_tail());
        let (after, with_new) = stored_labels(dir.path())?;
        ensure!(
            with_new > count && after == before,
            "{words:?}: {with_new} blocks with {after}"
        );
        count = with_new;
        Ok(())
    };
    keeps_labels(&["compact", &format!("--data-dir={work}"), "--consistency-delay=0s"])?;

    // With a command line that is valid for both Narthex and Thanos, the blocks in the bucket decide whose label
    // conventions apply.
    let blocks = || {
        anyhow::Ok(Vec::from_iter(
            std::fs::read_dir(dir.path())?.flatten().map(|entry| entry.path()),
        ))
    };
    let known = blocks()?;
    let earlier = Vec::from_iter((0..6).map(|window| old - 480 * HOUR_MS + window * 2 * HOUR_MS));
    send(&receiver.write, None, "orders", 5.0, &earlier)?;
    send(&receiver.write, None, "returns", 1.0, &earlier)?;
    cut(&receiver)?;
    let is_new = |path: &&PathBuf| {
        let meta = std::fs::read_to_string(path.join("meta.json"));
        !known.contains(path) && meta.is_ok_and(|meta| meta.contains("receive_replica"))
    };
    let id = blocks()?
        .iter()
        .find(is_new)
        .and_then(|path| path.file_name())
        .map(|id| format!("--id={}", id.display()));
    let delete = format!("--rewrite.to-delete-config={}", json!([{"matchers": "returns"}]));
    let id = id.context("no new block")?;
    keeps_labels(&["tools", "bucket", "rewrite", &id, &delete, "--no-dry-run"])?;
    keeps_labels(&["compact", "--consistency-delay=0s"])?;
    let mut store = Node::narthex(Some("store"))?;
    let variables = [
        ("NARTHEX_HTTP_ADDRESS", store.launch.url.authority.clone()),
        ("NARTHEX_GRPC_ADDRESS", store.grpc.clone()),
        ("NARTHEX_DATA_DIR", store.launch.data.display().to_string()),
    ];
    (store.launch.environment).extend(variables.map(|(name, value)| (name.to_owned(), value)));
    store.launch.arguments.truncate(1);
    let store = store.start(&[&bucket])?;
    let copies = [("query", "count by (receive_replica) (last_over_time(orders[30d]))")];
    let querier = start("query", &[&store.endpoint()])?;
    expect(&querier, &[], &copies, json!([[{"receive_replica": "r0"}, "1"]]))
}

#[test]
fn the_flags_api_shows_no_out_of_order_window_unless_one_is_set() -> Result<()> {
    for (flags, shown) in [(&[][..], ""), (&["--write.out-of-order-window=2h"], "7200s")] {
        let node = Node::narthex(None)?.start(flags)?;
        assert_eq!(
            data(&node.launch.url, &[], "status/flags", &[])?["write.out-of-order-window"],
            shown
        );
    }
    Ok(())
}

/// Returns the body of the next HTTP request to `server`.
fn next_body(server: &TcpListener) -> Result<String> {
    server.set_nonblocking(true)?;
    let mut request = None;
    eventually(|| {
        request = Some(server.accept()?.0);
        Ok(())
    })?;
    let request = request.expect("a connection was accepted");
    request.set_read_timeout(Some(TIMEOUT))?;
    let (mut reader, mut head) = (BufReader::new(request), String::new());
    while reader.read_line(&mut head)? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    Ok(std::io::read_to_string(
        reader.take(length.context("no body")?.parse()?),
    )?)
}

#[test]
fn ruler_sends_only_prometheus_parameters_if_asked() -> Result<()> {
    let rules = tempfile::NamedTempFile::new()?;
    std::fs::write(
        &rules,
        "groups: [{name: g, interval: 100ms, rules: [{record: one, expr: vector(1)}]}]",
    )?;
    let file = format!("--rule-file={}", rules.path().display());
    for (flag, expected) in [
        ("--query.only-prometheus-params", "query time"),
        (
            "--no-query.only-prometheus-params",
            "query time partial_response histogram_layout",
        ),
    ] {
        let server = TcpListener::bind("127.0.0.1:0")?;
        let _ruler = start("rule", &[&file, &format!("--query={}", server.local_addr()?), flag])?;
        let body = next_body(&server)?;
        let names = Vec::from_iter(body.split('&').filter_map(|pair| pair.split('=').next()));
        assert_eq!(names.join(" "), expected);
    }
    Ok(())
}

#[test]
fn ruler_external_labels_override_alert_labels() -> Result<()> {
    let (source, alertmanager) = (Node::narthex(None)?.start(&[])?, TcpListener::bind("127.0.0.1:0")?);
    let rules = "groups: [{name: g, interval: 100ms, rules: [{alert: Up, expr: vector(1), labels: {site: rule}}]}]";
    let flags = [
        format!("--rule-file={}", source.file("rules.yml", rules)?),
        format!("--query={}", source.launch.url.authority),
        format!("--alertmanagers.url=http://{}", alertmanager.local_addr()?),
    ];
    let own = [
        "--label=site=\"eu\"",
        "--label=replica=\"A\"",
        "--alert.query-url=http://ui",
        "--alert.query-template=/x?q={{.Expr}}&j={{toJson .RawExpr | urlquery}}&later={{gt .FiredAt.Year 2020}}",
    ];
    let _ruler = start("rule", &[&flags.each_ref().map(String::as_str)[..], &own].concat())?;
    let alerts: Value = serde_json::from_str(&next_body(&alertmanager)?)?;
    assert_eq!(
        alerts[0]["labels"],
        json!({"alertname": "Up", "replica": "A", "site": "eu"})
    );
    assert_eq!(
        alerts[0]["generatorURL"],
        "http://ui/x?q=vector%281%29&j=%22vector%281%29%22&later=true"
    );
    Ok(())
}

#[test]
fn metadata_of_recording_rules_reaches_local_and_remote_storage() -> Result<()> {
    let files = Node::narthex(None)?;
    let rule_file = |name: &str| {
        let rule = json!({"record": name, "expr": "vector(1)", "metadata": {"unit": "s", "help": "Text."}});
        let rules = json!({"groups": [{"name": "g", "interval": "100ms", "query_offset": "0s", "rules": [rule]}]});
        anyhow::Ok(format!("--rule-file={}", files.file(name, rules.to_string())?))
    };
    let features = "--enable-feature=metadata-wal-records,type-and-unit-labels";
    let server = Node::narthex(None)?.start(&[&rule_file("local")?, features])?;
    let address = &server.launch.url.authority;
    let writes = json!({"remote_write": [{
        "url": format!("http://{address}/api/v1/write"), "protobuf_message": "io.prometheus.write.v2.Request",
        "mode": "stateless-st",
    }]});
    let (query, writes) = (format!("--query={address}"), format!("--remote-write.config={writes}"));
    let _ruler = start("rule", &[&rule_file("remote")?, features, &query, &writes])?;
    // Only Thanos's ruler deduces the type without being asked to.
    for (name, labels, kind) in [
        ("local", json!({"__unit__": "s"}), "unknown"),
        ("remote", json!({"__type__": "gauge", "__unit__": "s"}), "gauge"),
    ] {
        let query = format!("sum by (__type__, __unit__) ({name})");
        expect(&server, &[], &[("query", &query)], json!([[labels, "1"]]))?;
        let found = data(&server.launch.url, &[], "metadata", &[("metric", name)])?;
        assert_eq!(found[name], json!([{"type": kind, "unit": "s", "help": "Text."}]));
    }
    Ok(())
}

#[test]
fn frontend_and_tools_use_the_proxy_of_the_environment() -> Result<()> {
    // A server takes requests for absolute URLs, so it can be the proxy in front of itself.
    let server = Node::narthex(None)?.start(&["--web.enable-admin-api"])?;
    let variables = [("HTTP_PROXY", &*server.launch.url.authority), ("NO_PROXY", "localhost")];
    let url = "http://server.invalid";
    for flag in ["--log.format=logfmt", "--query-frontend.proxy-from-environment"] {
        let mut node = Node::narthex(Some("query-frontend"))?;
        node.launch
            .arguments
            .retain(|flag| flag == "query-frontend" || flag.starts_with("--http."));
        node.launch
            .environment
            .extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let node = node.start(&[flag, &format!("--query-frontend.downstream-url={url}")])?;
        expect(&node, &[], &[("query", "vector(1)")], json!([[{}, "1"]]))?;
    }
    let arguments = ["tools", "cut", "--proxy-from-environment", "--server", url];
    let output = Command::new(narthex_binary()?)
        .args(arguments)
        .envs(variables)
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
