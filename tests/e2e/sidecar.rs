//! Sidecars beside real Prometheus servers.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use crate::interop::fleet::{Node, TIMEOUT, bucket};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        clock::now_ms,
        http::{Client, form},
        process::{Launch, PROMTOOL},
    },
    workload::wire::AnySeries,
};
use serde_json::{Value, json};
use std::{
    path::{Path, PathBuf},
    process::Command,
};
use tempfile::TempDir;

const OPENSSL: &str = "/usr/bin/openssl";
const HOUR_MS: i64 = 3_600_000;
pub(crate) const RULES: &str = "groups: [{name: site, interval: 1s, rules: [{record: one, expr: vector(1)}, \
                                {alert: Always, expr: vector(2), labels: {severity: page}}]}]";

/// A Prometheus server that is not started yet, with its directory.
pub(crate) struct Prometheus {
    pub(crate) launch: Launch,
    dir: TempDir,
}

impl Prometheus {
    /// Configures a Prometheus that evaluates the `rules` file, scrapes `target` and drops another target.
    pub(crate) fn new(external: Value, target: &str, rules: &str) -> Result<Self> {
        let config = json!({
            "global": {"external_labels": external, "scrape_interval": "1s"},
            "rule_files": [rules],
            "scrape_configs": [{
                "job_name": "narthex",
                "static_configs": [{"targets": [target, "dropped.invalid:1"]}],
                "relabel_configs": [{"source_labels": ["__address__"], "regex": "dropped.*", "action": "drop"}],
            }],
        });
        Ok(Self::with_config(&config)?.uncompacted())
    }

    pub(crate) fn with_config(config: &Value) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let launch = Launch::prometheus(dir.path(), &config.to_string())?;
        std::fs::create_dir(&launch.data)?;
        Ok(Self { launch, dir })
    }

    fn uncompacted(mut self) -> Self {
        self.launch = self.launch.with("--storage.tsdb.max-block-duration=2h");
        self
    }

    /// Adds a block with one sample of `history`, and returns its directory.
    pub(crate) fn add_block(&self, at: i64, value: u32) -> Result<PathBuf> {
        let (input, before) = (self.dir.path().join("history.txt"), blocks(&self.launch.data));
        std::fs::write(&input, format!("history {value} {}\n# EOF\n", at / 1000))?;
        let mut command = Command::new(PROMTOOL);
        command
            .args(["tsdb", "create-blocks-from", "openmetrics"])
            .args([&input, &self.launch.data]);
        ensure!(command.output()?.status.success(), "promtool failed");
        Ok(blocks(&self.launch.data)
            .into_iter()
            .find(|block| !before.contains(block))
            .unwrap())
    }

    /// Returns the flags that connect a Narthex or Thanos sidecar to this Prometheus.
    pub(crate) fn flags(&self) -> [String; 2] {
        [
            format!("--prometheus.url=http://{}", self.launch.url.authority),
            format!("--tsdb.path={}", self.launch.data.display()),
        ]
    }

    pub(crate) fn sidecar(&self, flags: &[&str]) -> Result<Node> {
        let mut node = Node::narthex(Some("sidecar"))?;
        node.launch
            .arguments
            .retain(|flag| !flag.starts_with("--data.dir") && !flag.starts_with("--web."));
        node.launch.arguments.extend(self.flags());
        node.launch.arguments.extend(flags.iter().map(ToString::to_string));
        Ok(node)
    }
}

fn blocks(dir: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.path());
    paths.filter(|path| path.join("meta.json").exists()).collect()
}

fn read_json(path: PathBuf) -> Result<Value> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

pub(crate) fn get(launch: &Launch, path: &str, parameters: &[(&str, &str)]) -> Result<Value> {
    let response = Client::new(&launch.url, &[], TIMEOUT).get(&format!("{path}?{}", form(parameters)))?;
    Ok(serde_json::from_slice(&response.body)?)
}

/// The values at `pointer` in the elements of a list, sorted and joined.
pub(crate) fn column(list: &Value, pointer: &str) -> String {
    let values = list
        .as_array()
        .into_iter()
        .flatten()
        .map(|item| item.pointer(pointer)?.as_str());
    let mut values: Vec<_> = values.map(|value| value.unwrap_or("-")).collect();
    values.sort_unstable();
    values.join(" ")
}

/// Waits until a querier lists rules and alerts for exactly the `site` labels in `rule_sites`, and targets for those in
/// `target_sites`, without duplicates.
pub(crate) fn check_inventory(querier: &Node, rule_sites: &str, target_sites: &str) -> Result<()> {
    eventually(|| {
        let rules = get(&querier.launch, "/api/v1/rules", &[("type", "alert")])?;
        let group = &rules["data"]["groups"][0]["rules"];
        ensure!(
            column(group, "/labels/site") == rule_sites && rules["warnings"].is_null(),
            "{rules}"
        );
        let is_firing =
            |rule: &Value| rule["state"] == "firing" && rule["health"] == "ok" && rule["labels"]["replica"].is_null();
        ensure!(group.as_array().unwrap().iter().all(is_firing), "{rules}");
        let alerts = get(&querier.launch, "/api/v1/alerts", &[])?;
        let values = column(&alerts["data"]["alerts"], "/value");
        ensure!(
            values
                .split(' ')
                .map(str::parse)
                .eq(rule_sites.split(' ').map(|_| Ok(2.0))),
            "{alerts}"
        );
        let targets = get(&querier.launch, "/api/v1/targets", &[])?;
        let (active, dropped) = (&targets["data"]["activeTargets"], &targets["data"]["droppedTargets"]);
        ensure!(
            column(active, "/labels/site") == target_sites && active[0]["health"] == "up",
            "{targets}"
        );
        ensure!(column(dropped, "/discoveredLabels/site") == target_sites, "{targets}");
        Ok(())
    })
}

/// Creates a CA and one certificate that serves as both server and client certificate. Returns the TLS flags for a
/// server and for a client.
pub(crate) fn certificates(dir: &Path) -> Result<(String, [String; 4])> {
    let new = "req -x509 -days 2 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    let leaf = "-CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
    for arguments in [
        format!("{new} -subj /CN=ca -keyout ca.key -out ca.pem"),
        format!("{new} -subj /CN=node -keyout node.key -out node.pem {leaf}"),
    ] {
        let output = Command::new(OPENSSL)
            .args(arguments.split(' '))
            .current_dir(dir)
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    let server = "tls_server_config: {cert_file: node.pem, key_file: node.key, client_ca_file: ca.pem, \
                  client_auth_type: RequireAndVerifyClientCert}";
    std::fs::write(dir.join("grpc.yml"), server)?;
    let flag = |name: &str, file: &str| format!("--{name}={}", dir.join(file).display());
    let client = [
        "--endpoint.tls".to_owned(),
        flag("endpoint.tls-ca", "ca.pem"),
        flag("endpoint.tls-cert", "node.pem"),
        flag("endpoint.tls-key", "node.key"),
    ];
    Ok((flag("grpc.config.file", "grpc.yml"), client))
}

#[test]
#[ignore = "needs prometheus, promtool, openssl"]
fn global_querier_reads_two_sites_over_mutual_tls() -> Result<()> {
    let (keys, (bucket_dir, bucket)) = (tempfile::tempdir()?, bucket()?);
    let (server, client) = certificates(keys.path())?;
    let store = Node::narthex(Some("store"))?.start(&[&bucket, &server, "--store.sync-interval=1s"])?;
    let (rules, past) = (store.file("rules.yml", RULES)?, now_ms() - 8 * HOUR_MS);
    let querier = |endpoints: &[&Node], client: &[String], flags: &[&str]| {
        let mut node = Node::narthex(Some("query"))?;
        node.launch.arguments.extend(
            endpoints
                .iter()
                .map(|node| node.endpoint())
                .chain(client.iter().cloned()),
        );
        node.start(&[flags, &[&server, "--endpoint.interval=1s"]].concat())
    };
    let site = |name: &str, value| -> Result<(Node, Vec<_>)> {
        let mut pair = Vec::new();
        for replica in ["a", "b"] {
            let prometheus = Prometheus::new(
                json!({"site": name, "replica": replica}),
                &store.launch.url.authority,
                &rules,
            )?;
            prometheus.add_block(past, value)?;
            let process = prometheus.launch.start()?;
            pair.push((
                prometheus.sidecar(&[])?.start(&[&bucket, &server])?,
                process,
                prometheus,
            ));
        }
        Ok((querier(&[&pair[0].0, &pair[1].0], &client, &[])?, pair))
    };
    let (mut eu, us) = (site("eu", 10)?, site("us", 20)?);
    let global = querier(&[&eu.0, &us.0, &store], &client, &["--query.replica-label=replica"])?;
    let query = |node: &Node, expr: &str, more: &[(&str, &str)]| {
        get(&node.launch, "/api/v1/query", &[&[("query", expr)], more].concat())
    };
    let expect = |expr: &str, more: &[(&str, &str)], pointer: &str, expected: &str, is_warned: bool| {
        eventually(|| {
            let response = query(&global, expr, more)?;
            let is_right = column(&response["data"]["result"], pointer) == expected;
            ensure!(
                is_right && response["warnings"].is_array() == is_warned,
                "{expr}: {response}"
            );
            Ok(())
        })
    };
    let history = "sum_over_time(history[1d])";
    expect("up == 1", &[("dedup", "false")], "/metric/replica", "a a b b", false)?;
    expect("up == 1", &[], "/metric/site", "eu us", false)?;
    expect(history, &[], "/value/1", "10 20", false)?;
    check_inventory(&global, "eu us", "eu us")?;
    let metadata = get(&global.launch, "/api/v1/metadata", &[("metric", "process_open_fds")])?;
    assert_eq!(column(&metadata["data"]["process_open_fds"], "/type"), "gauge");
    for (path, list) in [("rules", "groups"), ("targets", "activeTargets"), ("query", "result")] {
        let response = get(&global.launch, &format!("/t/other/api/v1/{path}"), &[("query", "up")])?;
        assert_eq!(response["data"][list], json!([]), "another tenant: {response}");
    }

    let without_certificate = querier(&[&eu.1[0].0], &client[..2], &[])?;
    let response = query(&without_certificate, "up", &[])?;
    assert_eq!(response["errorType"], "unavailable", "{response}");

    eventually(|| {
        ensure!(blocks(bucket_dir.path()).len() == 4, "not all blocks are uploaded");
        Ok(())
    })?;
    let dead = us.0.grpc.clone();
    drop(us);
    let partial = [("partial_response", "true")];
    expect(history, &partial, "/value/1", "10 20", true)?;
    expect("up", &partial, "/metric/site", "eu", true)?;
    assert_eq!(query(&global, history, &[])?["status"], "error");
    let alerts = get(&global.launch, "/api/v1/alerts", &[])?;
    assert_eq!(column(&alerts["data"]["alerts"], "/labels/site"), "eu");
    assert!(column(&alerts["warnings"], "").contains(&dead), "{alerts}");
    assert_eq!(
        get(&global.launch, "/api/v1/rules", &[("partial_response", "false")])?["status"],
        "error"
    );

    // A sidecar whose Prometheus has died must cause a warning, instead of silently returning nothing.
    let (_sidecar, process, _) = eu.1.remove(0);
    process.kill()?;
    let response = query(&eu.0, "up", &partial)?;
    assert_eq!(column(&response["data"]["result"], "/metric/replica"), "b");
    assert!(
        column(&response["warnings"], "").contains("Prometheus at"),
        "{response}"
    );
    Ok(())
}

#[test]
#[ignore = "needs prometheus"]
fn sidecar_returns_series_complete_and_sorted_whatever_their_labels() -> Result<()> {
    let mut prometheus = Prometheus::with_config(&json!({"global": {"external_labels": {"cluster": "eu"}}}))?;
    prometheus.launch = prometheus.launch.with("--storage.remote.read-max-bytes-in-frame=200");
    let server = prometheus.launch.start()?;
    // Start two sidecars for one Prometheus. The querier can merge their duplicate series only if both streams are
    // sorted.
    let sidecars = [
        prometheus.sidecar(&[])?.start(&[])?,
        prometheus.sidecar(&[])?.start(&[])?,
    ];
    let querier = Node::narthex(Some("query"))?.start(&[&sidecars[0].endpoint(), &sidecars[1].endpoint()])?;
    let start = now_ms() - 600_000;
    let samples: Vec<_> = (0..500).map(|step| (start + step * 1000, step as f64)).collect();
    let series: [&[(&str, &str)]; 6] = [
        &[("__name__", "m")],
        &[("__name__", "m"), ("a", "1")],
        &[("__name__", "m"), ("a", "1"), ("b", "\"é\n")],
        &[("__name__", "m"), ("z", "1")],
        &[("__name__", "own"), ("cluster", "aa"), ("z", "2")],
        &[("__name__", "own"), ("cluster", "zz"), ("z", "1")],
    ];
    assert_eq!(
        server
            .probe()
            .push(&series.map(|labels| AnySeries::new(labels, &samples)))?
            .status,
        204
    );
    for (selector, count) in [
        ("m", 4),
        ("m{b=\"\\\"é\\n\"}", 1),
        ("own", 2),
        ("own{cluster=\"aa\"}", 0),
        ("{cluster=\"eu\"}", 6),
        ("{cluster=~\"e.\", z=\"\"}", 3),
    ] {
        let response = get(
            &querier.launch,
            "/api/v1/query",
            &[("query", &format!("{selector}[1h]"))],
        )?;
        let result = response["data"]["result"].as_array().unwrap();
        let is_whole =
            |series: &Value| series["metric"]["cluster"] == "eu" && series["values"].as_array().unwrap().len() == 500;
        assert!(
            result.len() == count && result.iter().all(is_whole) && response["warnings"].is_null(),
            "{selector}: {response}"
        );
        let listed = get(&querier.launch, "/api/v1/series", &[("match[]", selector)])?;
        assert_eq!(listed["data"].as_array().unwrap().len(), count, "{selector}: {listed}");
    }
    let list = |path, selector| {
        anyhow::Ok(column(
            &get(&querier.launch, path, &[("match[]", selector)])?["data"],
            "",
        ))
    };
    assert_eq!(list("/api/v1/labels", "m")?, "__name__ a b cluster z");
    assert_eq!(list("/api/v1/label/cluster/values", "own")?, "eu");
    assert_eq!(list("/api/v1/label/z/values", "{cluster=\"eu\"}")?, "1 2");

    let recent = prometheus.sidecar(&[])?.start(&["--store.min-time=-30s"])?;
    let querier = Node::narthex(Some("query"))?.start(&[&recent.endpoint()])?;
    assert_eq!(
        get(&querier.launch, "/api/v1/query", &[("query", "m[1h]")])?["data"]["result"],
        json!([])
    );
    Ok(())
}

#[test]
#[ignore = "needs prometheus, promtool"]
fn sidecar_uploads_resume_from_the_state_file_and_after_failures() -> Result<()> {
    let prometheus = Prometheus::with_config(&json!({"global": {"external_labels": {"site": "eu"}}}))?.uncompacted();
    let (bucket_dir, bucket) = bucket()?;
    let add = |age: i64| prometheus.add_block(now_ms() - age * HOUR_MS, 1);
    let [listed, compacted, repeated, first, second] = [add(50)?, add(40)?, add(30)?, add(20)?, add(10)?];
    let id = |block: &Path| block.file_name().unwrap().to_str().unwrap().to_owned();
    for (block, source) in [(&compacted, &compacted), (&repeated, &first)] {
        let mut meta = read_json(block.join("meta.json"))?;
        meta["compaction"] = json!({"level": 2, "sources": [id(source)]});
        std::fs::write(block.join("meta.json"), meta.to_string())?;
    }
    let state = prometheus.launch.data.join("thanos.shipper.json");
    std::fs::write(&state, json!({"version": 1, "uploaded": [id(&listed)]}).to_string())?;
    let expect = |in_bucket: &[&PathBuf], recorded: usize| {
        eventually(|| {
            let mut found: Vec<_> = blocks(bucket_dir.path()).iter().map(|block| id(block)).collect();
            found.sort();
            ensure!(
                found == in_bucket.iter().map(|block| id(block)).collect::<Vec<_>>(),
                "{found:?}"
            );
            let state = read_json(state.clone())?;
            ensure!(state["uploaded"].as_array().unwrap().len() == recorded, "{state}");
            Ok(())
        })
    };
    // Put a file at the older block's path in the bucket, so that its upload fails. The newer block must not be
    // uploaded before it.
    let obstacle = bucket_dir.path().join(id(&first));
    std::fs::write(&obstacle, "")?;
    let _server = prometheus.launch.start()?;
    let sidecar =
        prometheus
            .sidecar(&[])?
            .start(&[&bucket, "--shipper.interval=200ms", "--shipper.upload-compacted=false"])?;
    eventually(|| {
        let log = std::fs::read_to_string(&sidecar.launch.log)?;
        ensure!(
            log.matches("upload failed").count() > 1 && log.contains("--shipper.upload-compacted"),
            "{log}"
        );
        Ok(())
    })?;
    expect(&[], 1)?;
    std::fs::remove_file(obstacle)?;
    expect(&[&first, &second], 3)?;
    let thanos = &read_json(bucket_dir.path().join(id(&first)).join("meta.json"))?["thanos"];
    assert_eq!(
        (&thanos["source"], &thanos["labels"]),
        (&json!("sidecar"), &json!({"site": "eu"}))
    );
    drop(sidecar);

    let sidecar = prometheus.sidecar(&[])?.start(&[&bucket])?;
    expect(&[&compacted, &first, &second], 5)?;
    drop(sidecar);
    std::fs::write(&state, "{\"vers")?;
    let _sidecar = prometheus.sidecar(&[])?.start(&[&bucket])?;
    expect(&[&listed, &compacted, &first, &second], 5)
}

#[test]
#[ignore = "needs prometheus, promtool"]
fn sidecar_writes_its_state_file_first_and_uploads_blocks_for_the_default_tenant() -> Result<()> {
    let prometheus = Prometheus::with_config(&json!({"global": {"external_labels": {"site": "eu"}}}))?.uncompacted();
    let (bucket_dir, bucket) = bucket()?;
    let block = prometheus.add_block(now_ms() - 10 * HOUR_MS, 1)?;
    let sidecar = prometheus.sidecar(&[&bucket, "--tenant.default=acme"])?;
    let _sidecar = sidecar.launch.spawn()?;
    eventually(|| {
        let state = read_json(prometheus.launch.data.join("thanos.shipper.json"))?;
        ensure!(state == json!({"version": 1, "uploaded": []}), "{state}");
        Ok(())
    })?;
    let _server = prometheus.launch.start()?;
    eventually(|| {
        let meta = read_json(bucket_dir.path().join(block.file_name().unwrap()).join("meta.json"))?;
        ensure!(
            meta["thanos"]["labels"] == json!({"site": "eu", "tenant_id": "acme"}),
            "{meta}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs prometheus"]
fn sidecar_exits_with_advice_without_external_labels_or_with_local_compaction() -> Result<()> {
    let (_dir, bucket) = bucket()?;
    for (labels, remedy) in [
        (json!({}), "global.external_labels"),
        (json!({"a": "b"}), "max-block-duration=2h"),
    ] {
        let prometheus = Prometheus::with_config(&json!({"global": {"external_labels": labels}}))?;
        let mut sidecar = prometheus.sidecar(&[&bucket])?.launch.clone();
        sidecar.log = prometheus.dir.path().join("sidecar.log");
        let (mut sidecar, _server) = (sidecar.spawn()?, prometheus.launch.start()?);
        assert_eq!(sidecar.wait_end(TIMEOUT)?.code(), Some(1));
        assert!(sidecar.log().contains(remedy), "{}", sidecar.log());
    }
    Ok(())
}

#[test]
#[ignore = "needs prometheus"]
fn prometheus_is_reloaded_when_its_files_change() -> Result<()> {
    let prometheus = Prometheus::with_config(&json!({}))?;
    let path = |name: &str| prometheus.dir.path().join(name);
    let template = |site: &str| {
        let config =
            json!({"global": {"external_labels": {"pod": "$(POD)", "site": site}}, "rule_files": ["rules/*.yml"]});
        std::fs::write(path("template.yml"), config.to_string())
    };
    template("eu")?;
    std::fs::create_dir(path("rules"))?;
    std::fs::remove_file(path("prometheus.yml"))?;
    let flags = [
        ("config-file", "template.yml"),
        ("config-envsubst-file", "prometheus.yml"),
        ("rule-dir", "rules"),
    ];
    let flags = flags.map(|(flag, file)| format!("--reloader.{flag}={}", path(file).display()));
    let mut sidecar = prometheus.sidecar(&flags.each_ref().map(String::as_str))?;
    sidecar.launch.environment.push(("POD".to_owned(), "p0".to_owned()));
    let process = sidecar.launch.spawn()?;
    eventually(|| Ok(path("prometheus.yml").metadata().map(drop)?))?;
    let _server = prometheus.launch.clone().with("--web.enable-lifecycle").start()?;
    let querier = Node::narthex(Some("query"))?.start(&[&sidecar.endpoint(), "--endpoint.interval=1s"])?;
    let logged = |text: &str| {
        eventually(|| {
            ensure!(process.log().contains(text), "{}", process.log());
            Ok(())
        })
    };
    logged("reloaded Prometheus")?;
    std::fs::write(path("rules/a.yml"), "groups: 1")?;
    logged("failed to reload config")?;
    std::fs::write(path("rules/a.yml"), RULES)?;
    template("us")?;
    eventually(|| {
        let response = get(&querier.launch, "/api/v1/query", &[("query", "one{pod=\"p0\"}")])?;
        ensure!(
            column(&response["data"]["result"], "/metric/site") == "us",
            "{response}"
        );
        Ok(())
    })
}

#[test]
#[ignore = "needs prometheus, promtool"]
fn replica_behind_a_site_querier_covers_for_the_other_since_its_oldest_sample() -> Result<()> {
    let now = now_ms();
    let replica = |name: &str, hours: &[i64]| -> Result<_> {
        let prometheus = Prometheus::with_config(&json!({"global": {"external_labels": {"site": "eu", "ha": name}}}))?;
        for hours in hours {
            prometheus.add_block(now - hours * HOUR_MS, 1)?;
        }
        let running = prometheus.launch.start()?;
        Ok((prometheus.sidecar(&[])?.start(&[])?, running, prometheus))
    };
    let (old, young) = (replica("a", &[30, 10, 5])?, replica("b", &[10, 5])?);
    let querier = |flags: &[&str]| Node::narthex(Some("query"))?.start(flags);
    let site = querier(&[&old.0.endpoint(), &young.0.endpoint()])?;
    let global = querier(&[&site.endpoint(), "--query.replica-label=ha"])?;
    let count = |range: &str, dedup: &str| {
        let query = format!("sum(count_over_time(history[{range}]))");
        let parameters = [("query", &*query), ("dedup", dedup), ("partial_response", "false")];
        let body = get(&global.launch, "/api/v1/query", &parameters)?;
        anyhow::Ok(body["data"]["result"][0]["value"][1].as_str().map(str::to_owned))
    };
    eventually(|| {
        ensure!(count("2d", "false")?.as_deref() == Some("5"));
        Ok(())
    })?;
    old.0.stop()?;
    eventually(|| {
        let counts = [count("8h", "true")?, count("8h", "false")?, count("2d", "true")?];
        ensure!(counts == [Some("1".to_owned()), None, None], "{counts:?}");
        let start = ((now - 8 * HOUR_MS) / 1000).to_string();
        let parameters = [("start", &*start), ("partial_response", "false")];
        let total = get(
            &global.launch,
            "/api/v1/query",
            &[("query", "sum(count_over_time(history[8h]))")],
        )?;
        ensure!(total["warnings"].is_null() && total["infos"].is_array(), "{total}");
        let names = get(&global.launch, "/api/v1/label/__name__/values", &parameters)?;
        let notice = names["infos"].to_string();
        ensure!(names["warnings"].is_null() && notice.contains("HA replica"), "{names}");
        Ok(())
    })
}
