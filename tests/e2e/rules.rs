//! The ruler in real processes, with a real Alertmanager.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use anyhow::{Context, ensure};
use loadtest::harness::wait::{eventually, eventually_within, until};
use loadtest::{
    harness::{
        clock::now_ms,
        http::{Client, Response, form},
        process::{Launch, Server, narthex_binary},
    },
    workload::wire::AnySeries,
};
use serde_json::{Value, json};
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

pub(crate) const ALERTMANAGER: &str = "/usr/bin/prometheus-alertmanager";
const TIMEOUT: Duration = Duration::from_secs(45);

const ALERTS: &str = r#"
groups:
- name: site
  interval: 1s
  rules:
  - {record: "job:load:max", expr: "max by (job) (load)"}
  - alert: HighLoad
    expr: job:load:max > 1000
    for: 2s
    labels: {severity: '{{ if gt $value 5000.0 }}page{{ else }}ticket{{ end }}'}
    annotations:
      summary: '{{ $labels.job | title }} <b>at</b> {{ $value | humanize }}{{ $labels.missing }}'
      hosts: '{{ range printf "load{job=%q}" $labels.job | query }}{{ .Labels.instance | stripPort }}{{ end }}'
"#;

pub(crate) fn home(dir: &Path, name: &str) -> PathBuf {
    std::fs::create_dir_all(dir.join(name)).unwrap();
    dir.join(name)
}

pub(crate) fn file(dir: &Path, name: &str, text: &str) -> String {
    std::fs::write(dir.join(name), text).unwrap();
    dir.join(name).display().to_string()
}

pub(crate) fn call(server: &Server, method: &str, path: &str, headers: &str, body: &str) -> Response {
    Client::new(&server.launch().url, &[], TIMEOUT)
        .send(method, path, headers, body.as_bytes())
        .unwrap()
}

fn number(server: &Server, tenant: &str, query: &str) -> Option<f64> {
    let response = call(
        server,
        "GET",
        &format!("/t/{tenant}/api/v1/query?{}", form(&[("query", query)])),
        "",
        "",
    );
    serde_json::from_slice::<Value>(&response.body).ok()?["data"]["result"][0]["value"][1]
        .as_str()?
        .parse()
        .ok()
}

fn value(server: &Server, query: &str) -> Option<f64> {
    number(server, "default-tenant", query)
}

fn metric(server: &Server, name: &str) -> f64 {
    let text = call(server, "GET", "/metrics", "", "").text();
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
        .unwrap()
}

/// Returns whether the recorded series `name` has at least `count` samples, exactly one second apart and reaching the
/// present.
fn is_gapless(server: &Server, name: &str, count: usize) -> bool {
    let response = call(server, "GET", &format!("/api/v1/query?query={name}[10m]"), "", "");
    let json: Value = serde_json::from_slice(&response.body).unwrap();
    let times: Vec<f64> = json["data"]["result"][0]["values"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|point| point[0].as_f64())
        .collect();
    times.len() >= count
        && times.windows(2).all(|pair| pair[1] - pair[0] == 1.0)
        && times[times.len() - 1] * 1000.0 > (now_ms() - 3000) as f64
}

pub(crate) fn alertmanager(dir: &Path) -> anyhow::Result<Launch> {
    let launch = Launch::node_exporter(dir)?;
    let config = file(
        dir,
        "alertmanager.yml",
        "route: {receiver: none}\nreceivers: [{name: none}]\n",
    );
    let launch = Launch {
        name: "alertmanager".to_owned(),
        binary: ALERTMANAGER.into(),
        ready_path: "/-/ready",
        ..launch
    };
    Ok(launch
        .with(&format!("--config.file={config}"))
        .with(&format!("--storage.path={}", dir.display()))
        .with("--cluster.listen-address="))
}

/// The labels and annotations of the alerts that an Alertmanager considers firing.
pub(crate) fn firing(alertmanager: &Server) -> Vec<Value> {
    let alerts: Vec<Value> = serde_json::from_slice(&call(alertmanager, "GET", "/api/v2/alerts", "", "").body).unwrap();
    let mut alerts: Vec<_> = alerts
        .iter()
        .map(|alert| json!([alert["labels"], alert["annotations"]]))
        .collect();
    alerts.sort_by_key(ToString::to_string);
    alerts
}

#[test]
#[ignore = "needs prometheus, prometheus-alertmanager"]
fn alertmanager_gets_the_same_alerts_as_from_prometheus() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let rules = file(dir, "rules.yml", ALERTS);
    let (ours, theirs) = (
        alertmanager(&home(dir, "ours"))?,
        alertmanager(&home(dir, "theirs"))?.start()?,
    );
    let config = format!(
        "global: {{external_labels: {{site: eu}}}}\nrule_files: [{rules}]\nalerting: {{alertmanagers: [{{static_configs: [{{targets: ['{}']}}]}}]}}\n",
        theirs.launch().url.authority
    );
    let prometheus = Launch::prometheus(&home(dir, "prometheus"), &config)?.start()?;
    let narthex = Launch::narthex(&home(dir, "narthex"))?
        .with(&format!("--rule-file={rules}"))
        .with("--label=site=eu");
    let narthex = narthex
        .with(&format!("--alertmanagers.url=http://{}", ours.url.authority))
        .start()?;
    until("Prometheus finds its Alertmanager", || {
        call(&prometheus, "GET", "/api/v1/alertmanagers", "", "")
            .text()
            .contains("/api/v2/alerts")
    })?;
    let push = |api: f64, db: f64| {
        let series = [("api", api), ("db", db)].map(|(job, value)| {
            AnySeries::new(
                &[("__name__", "load"), ("instance", "host:9100"), ("job", job)],
                &[(now_ms(), value)],
            )
        });
        for server in [&prometheus, &narthex] {
            assert_eq!(server.probe().push(&series).unwrap().status, 204);
        }
    };

    // Our Alertmanager is down at first, so the alerts must wait in the queue.
    push(1234.5, 98765.0);
    until("sending has failed", || {
        metric(&narthex, "narthex_notifier_errors_total") > 0.0
    })?;
    let ours = ours.start()?;
    for (remaining, next) in [(2, (1.0, 98765.0)), (1, (1.0, 1.0)), (0, (1.0, 1.0))] {
        until(&format!("{remaining} alerts fire"), || {
            firing(&ours).len() == remaining && firing(&theirs).len() == remaining
        })?;
        assert_eq!(firing(&ours), firing(&theirs));
        push(next.0, next.1);
    }
    Ok(())
}

#[test]
#[ignore = "needs prometheus"]
fn recorded_values_equal_later_results_behind_a_default_prometheus_across_a_restart() -> anyhow::Result<()> {
    // Both change with every sample that is missing.
    const RULES: [(&str, &str); 2] = [("scrapes", "count_over_time(up[1m])"), ("newest", "timestamp(up)")];
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let rules = RULES.map(|(record, expr)| json!({"record": record, "expr": expr}));
    let groups = json!({"groups": [{"name": "g", "interval": "1s", "rules": rules}]});
    let settings = json!({"rule-file": [file(dir, "rules.yml", &groups.to_string())]});
    let settings = format!("--config.file={}", file(dir, "narthex.yml", &settings.to_string()));
    let launch = Launch::narthex(&home(dir, "narthex"))?.with(&settings);
    let (node, address) = (launch.start()?, &launch.url.authority);
    // The target is down, so only a few series are sent, and each batch waits for its deadline.
    let config = json!({
        "scrape_configs": [{"job_name": "j", "scrape_interval": "1s", "static_configs": [{"targets": [address]}],
            "metrics_path": "/api/v1/none"}],
        "remote_write": [{"url": format!("http://{address}/api/v1/write")}],
    });
    let _prometheus = Launch::prometheus(&home(dir, "prometheus"), &config.to_string())?.start()?;
    let records_until = |node: &Server, at: i64| {
        eventually_within(Duration::from_secs(150), || {
            let newest = node.api().instant("timestamp(newest)", now_ms())?.series.pop();
            ensure!(newest.is_some_and(|series| series.samples[0].1 * 1000.0 > at as f64));
            Ok(())
        })
    };
    records_until(&node, 0)?;
    node.kill()?;
    std::thread::sleep(Duration::from_secs(35));
    let (node, restarted) = (launch.start()?, now_ms());
    // These evaluations read the time of the outage, and run while Prometheus may still hold its samples.
    records_until(&node, restarted - 15_000)?;
    eventually(|| {
        for (record, expr) in RULES {
            let recorded = node
                .api()
                .instant(&format!("{record}[10m]"), now_ms())?
                .series
                .remove(0);
            let (first, last) = (recorded.samples[0].0, recorded.samples[recorded.samples.len() - 1].0);
            let later = node.api().range(expr, first, last, 1000)?.series.remove(0);
            ensure!(recorded.samples == later.samples, "{recorded:?} differs from {later:?}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs prometheus-alertmanager"]
fn killing_the_evaluating_node_loses_no_alert_and_no_recording() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let alertmanager = alertmanager(&home(dir, "alertmanager"))?.start()?;
    let group = |number| {
        format!(
            "- {{name: g{number}, rules: [{{record: tick{number}, expr: time()}}, {{alert: A{number}, expr: vector(1), for: 3s}}]}}\n"
        )
    };
    let rules = file(
        dir,
        "rules.yml",
        &format!("groups:\n{}", (0..12).map(group).collect::<String>()),
    );
    let launches = ["a", "b", "c"].map(|name| Launch::narthex(&home(dir, name)).unwrap());
    let grpc = launches
        .iter()
        .flat_map(|launch| &launch.arguments)
        .filter_map(|flag| flag.strip_prefix("--grpc.address="));
    let flags = [
        format!("--cluster.join={}", grpc.collect::<Vec<_>>().join(",")),
        "--cluster.replication-factor=3".to_owned(),
        format!("--rule-file={rules}"),
        "--eval-interval=1s".to_owned(),
        format!("--alertmanagers.url={}", alertmanager.launch().url.authority),
    ];
    let mut nodes = launches
        .map(|launch| {
            flags
                .iter()
                .fold(launch, |launch, flag| launch.with(flag))
                .spawn()
                .unwrap()
        })
        .into_iter()
        .collect::<Vec<_>>();
    nodes.iter_mut().try_for_each(|node| node.wait_ready(TIMEOUT))?;
    let owned = |nodes: &[Server]| {
        nodes
            .iter()
            .map(|node| metric(node, "narthex_rule_groups_owned") as usize)
            .collect::<Vec<_>>()
    };
    let is_spread = |owned: Vec<usize>| owned.iter().sum::<usize>() == 12 && owned.iter().all(|count| *count < 12);
    until("each group has one owner and fires", || {
        is_spread(owned(&nodes)) && firing(&alertmanager).len() == 12
    })?;
    let listed = |path: &str, key: &str| {
        let json: Value = serde_json::from_slice(&call(&nodes[0], "GET", path, "", "").body).unwrap();
        (
            json["data"][key].as_array().unwrap().clone(),
            json["data"]["groupNextToken"].as_str().map(str::to_owned),
        )
    };
    until("one member reports all alerts", || {
        listed("/api/v1/alerts", "alerts")
            .0
            .iter()
            .filter(|alert| alert["state"] == "firing")
            .count()
            == 12
    })?;
    let (first, token) = listed("/api/v1/rules?type=record&group_limit=9", "groups");
    let (rest, end) = listed(
        &format!("/api/v1/rules?group_limit=9&group_next_token={}", token.unwrap()),
        "groups",
    );
    assert_eq!(
        (
            first.len(),
            first[0]["rules"].as_array().unwrap().len(),
            rest.len(),
            end
        ),
        (9, 1, 3, None)
    );
    // Wait until all three nodes have the alert state before one is killed.
    until("every node has the state", || {
        nodes
            .iter()
            .all(|node| value(node, "count(ALERTS_FOR_STATE)") == Some(12.0))
    })?;

    let since = value(&nodes[0], "sum(ALERTS_FOR_STATE)").context("the state is stored")?;
    let victim = (0..3).max_by_key(|index| owned(&nodes)[*index]).unwrap();
    nodes.remove(victim).kill()?;
    let killed = now_ms();
    until("the survivors continue every group", || {
        assert_eq!(firing(&alertmanager).len(), 12);
        let fresh = format!(
            "count(timestamp(ALERTS{{alertstate='firing'}}) > {})",
            killed / 1000 + 2
        );
        value(&nodes[0], &fresh) == Some(12.0)
            && (0..12).all(|number| is_gapless(&nodes[1], &format!("tick{number}"), 5))
    })
    .with_context(|| nodes[0].log_tail())?;
    assert_eq!(value(&nodes[0], "sum(ALERTS_FOR_STATE)"), Some(since));
    Ok(())
}

#[test]
fn standalone_ruler_keeps_its_remote_write_queue_across_a_kill() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let (source, target) = (
        Launch::narthex(&home(dir, "source"))?.start()?,
        Launch::narthex(&home(dir, "target"))?,
    );
    assert_eq!(source.probe().push_one("input", now_ms(), 20.0)?.status, 204);
    let rules = file(
        dir,
        "rules.yml",
        "groups: [{name: g, interval: 1s, rules: [{record: output, expr: input + 1}]}]",
    );
    let remote = file(
        dir,
        "remote.yml",
        &format!(
            "remote_write: [{{url: 'http://{}/api/v1/write'}}]",
            target.url.authority
        ),
    );
    let role = |name| {
        let mut launch = Launch::narthex(&home(dir, name))
            .unwrap()
            .with(&format!("--rule-file={rules}"));
        launch.arguments.insert(0, "rule".to_owned());
        // List an unreachable querier first, so that the ruler has to fail over to the second.
        launch.with(&format!(
            "--query=127.0.0.1:{},{}",
            loadtest::harness::process::free_port().unwrap(),
            source.launch().url.authority
        ))
    };
    let (storing, sending) = (
        role("storing").start()?,
        role("sending")
            .with("--label=ruler=one")
            .with(&format!("--remote-write.config-file={remote}")),
    );
    let first = sending.start()?;
    until("three requests are queued", || {
        metric(&first, "narthex_rule_remote_write_queue_bytes") >= 3.0 * 4096.0
    })?;
    let killed = now_ms();
    first.kill()?;
    let (target, second) = (target.start()?, sending.start()?);
    let queued = format!("count_over_time(output[5m] @ {})", killed as f64 / 1000.0);
    until("the queue is sent", || value(&target, &queued) >= Some(3.0))?;
    until("the other ruler stores its output", || {
        value(&storing, "output") == Some(21.0)
    })?;
    assert_eq!(
        (value(&target, "output{ruler='one'}"), value(&second, "output")),
        (Some(21.0), None)
    );
    Ok(())
}

#[test]
fn rules_are_reloaded_and_kept_per_tenant() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let group =
        |name: &str, value: u32| format!("{{name: {name}, rules: [{{record: {name}, expr: vector({value})}}]}}\n");
    let write = |text: &str| file(&home(dir, "rules/acme"), "own.yml", text);
    write(&format!("groups:\n- {}", group("from_file", 1)));
    let launch = Launch::narthex(dir)?.with(&format!("--rule.tenant-dir={}", dir.join("rules").display()));
    let launch = launch.with("--rule.enable-api").with("--eval-interval=1s");
    let server = launch.start()?;
    let api = |server: &Server, tenant: &str, method: &str, path: &str, body: &str| {
        let response = call(
            server,
            method,
            &format!("/prometheus/config/v1/rules{path}"),
            &format!("X-Scope-OrgID: {tenant}\r\n"),
            body,
        );
        (response.status, response.text())
    };
    for _repeated in 0..2 {
        assert_eq!(api(&server, "acme", "POST", "/team%2Fa", &group("from_api", 2)).0, 202);
    }
    let (status, error) = api(
        &server,
        "acme",
        "POST",
        "/team%2Fa",
        "name: bad\nrules:\n- {record: a, expr: 'sum('}\n",
    );
    assert!(status == 400 && error.contains("line 3"), "{error}");
    until("both rules run", || {
        number(&server, "acme", "scalar(from_file) + from_api") == Some(3.0)
    })?;
    assert_eq!(
        (
            number(&server, "other", "from_api"),
            api(&server, "other", "GET", "", "")
        ),
        (None, (200, "{}\n".to_owned()))
    );

    write("groups:\n- {name: g, rules: [{record: a, expr: 'sum('}]}\n");
    let refused = call(&server, "POST", "/-/reload", "", "");
    assert!(
        refused.status == 500 && refused.text().contains("own.yml: line 2"),
        "{}",
        refused.text()
    );
    let failed = now_ms() as f64 / 1000.0;
    until("the old rule still runs", || {
        number(&server, "acme", "timestamp(from_file)") > Some(failed + 1.0)
    })?;
    write(&format!("groups:\n- {}", group("renamed", 5)));
    until("the change applies by itself", || {
        number(&server, "acme", "renamed").is_some() && number(&server, "acme", "from_file").is_none()
    })?;

    server.kill()?;
    let server = launch.start()?;
    assert!(
        api(&server, "acme", "GET", "", "")
            .1
            .starts_with("\"team/a\":\n  - {\"name\": \"from_api\"")
    );
    assert_eq!(
        api(&server, "acme", "GET", "/team%2Fa/from_api", ""),
        (200, group("from_api", 2))
    );
    until("both groups are loaded", || {
        metric(&server, "narthex_rule_groups_owned") == 2.0
    })?;
    assert_eq!(
        [(); 2].map(|()| api(&server, "acme", "DELETE", "/team%2Fa/from_api", "").0),
        [202, 404]
    );
    assert_eq!(metric(&server, "narthex_rule_groups_owned"), 1.0);
    Ok(())
}

#[test]
fn rule_files_are_checked_and_unit_tested() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let run = |command: &[&str], path: &str| {
        let output = std::process::Command::new(narthex_binary().unwrap())
            .args(command)
            .arg(path)
            .output()
            .unwrap();
        (
            output.status.code(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        )
    };
    let (code, text) = run(&["check", "rules"], &file(dir, "rules.yml", ALERTS));
    assert!(code == Some(0) && text.contains("2 rules"), "{text}");
    let (code, text) = run(
        &["check", "rules"],
        &file(dir, "bad.yml", &ALERTS.replace("humanize", "humanise")),
    );
    assert!(
        code == Some(1) && text.contains("bad.yml: line 12") && text.contains("humanise"),
        "{text}"
    );
    let test = r#"
rule_files: [rul*.yml]
tests:
- input_series: [{series: 'load{job="db",instance="h:1"}', values: "1 2000x5"}]
  promql_expr_test:
  - {expr: "job:load:max", eval_time: 1m, exp_samples: [{labels: 'job:load:max{job="db"}', value: 2000}]}
  alert_rule_test:
  - {eval_time: 1m, alertname: HighLoad}
  - eval_time: 2m30s
    alertname: HighLoad
    exp_alerts:
    - {exp_labels: {job: db, severity: ticket}, exp_annotations: {summary: Db <b>at</b> 2k, hosts: h}}
"#;
    for (from, to, expected) in [
        ("", "", 0),
        ("value: 2000", "value: 2001", 1),
        ("2k", "3k", 1),
        ("2m30s", "1m", 1),
    ] {
        let (code, text) = run(
            &["tools", "rules", "test"],
            &file(dir, "test.yml", &test.replace(from, to)),
        );
        assert_eq!(code, Some(expected), "{from}: {text}");
    }
    Ok(())
}

#[test]
fn shipped_alerts_pass_their_unit_tests_and_are_all_in_the_runbook() -> anyhow::Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let config = root.join("deploy/compose/config");
    for arguments in ["check rules alerts.yml rules.yml", "tools rules test alerts.test.yml"] {
        let mut command = std::process::Command::new(narthex_binary()?);
        let output = command.args(arguments.split(' ')).current_dir(&config).output()?;
        ensure!(output.status.success(), "{output:?}");
    }
    let read = std::fs::read_to_string;
    let (alerts, tests) = (read(config.join("alerts.yml"))?, read(config.join("alerts.test.yml"))?);
    let names = |text: &str, prefix| -> Vec<String> {
        text.lines()
            .filter_map(|line| Some(line.trim().strip_prefix(prefix)?.to_owned()))
            .collect()
    };
    assert!(names(&alerts, "- alert: ").len() > 10);
    assert_eq!(names(&alerts, "- alert: "), names(&tests, "- name: "));
    assert_eq!(
        names(&alerts, "- alert: "),
        names(&read(root.join("docs/runbook.md"))?, "## ")
    );
    Ok(())
}
