//! Records the query results of a Thanos installation, replaces its components with Narthex one at a time, and then
//! puts them back. Only the binaries change, and all results must stay the same.

use crate::{
    interop::fleet::{Node, TIMEOUT, bucket},
    sidecar::Prometheus,
};
use anyhow::{Context as _, Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        api::seconds,
        clock::now_ms,
        http::{Client, Url, form},
        probe::{Probe, compress},
        process::{Launch, Server, narthex_binary},
    },
    workload::wire::Protocol,
};
use model::sample::FloatSample;
use proto::remote_write::encode::{Points, V1Encoder};
use serde_json::{Value, json};
use std::{collections::BTreeMap, path::PathBuf};
use tempfile::TempDir;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

/// The components, in the order in which `docs/migrate/thanos.md` replaces them.
const GUIDE: [&str; 10] = [
    "compactor",
    "store",
    "sidecar a",
    "sidecar b",
    "receiver 0",
    "receiver 1",
    "ruler",
    "querier",
    "enforcing querier",
    "frontend",
];

/// The indexes in `GUIDE` of the components that queriers use as endpoints.
const ENDPOINTS: std::ops::Range<usize> = 1..7;

const FAILURE: &str = "failure";

/// The tenants, each with the constant value of its series.
const TENANTS: [(Option<&str>, f64); 3] = [(None, 1.0), (Some("north"), 10.0), (Some("south"), 100.0)];

const REPLICA_LABELS: [&str; 2] = ["--query.replica-label=replica", "--query.replica-label=receive_replica"];

type Results = BTreeMap<String, Value>;

/// Writes one series with a constant value.
pub(crate) fn send(url: &Url, tenant: Option<&str>, name: &str, value: f64, times: &[i64]) -> Result<()> {
    let floats = Vec::from_iter(times.iter().map(|&at| FloatSample { at, value, start: 0 }));
    let (mut encoder, mut points) = (V1Encoder::default(), Points::default());
    points.floats = &floats;
    encoder.series([("__name__", name), ("job", "shop")], points);
    let header = tenant.map(|tenant| format!("THANOS-TENANT: {tenant}\r\n"));
    let (headers, body) = (
        header.unwrap_or_default() + Protocol::V1.headers(),
        compress(&encoder.finish()),
    );
    eventually(|| {
        let response = Probe::new(url).send(&headers, &body)?;
        ensure!(response.status < 300, "{}: {}", response.status, response.text());
        Ok(())
    })
}

/// The `data` of a response without warnings, with its series or names sorted.
pub(crate) fn data(url: &Url, headers: &[(&str, &str)], route: &str, parameters: &[(&str, &str)]) -> Result<Value> {
    let headers = Vec::from_iter(
        headers
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string())),
    );
    let response = Client::new(url, &headers, TIMEOUT).get(&format!("/api/v1/{route}?{}", form(parameters)))?;
    ensure!(response.status == 200, "{}: {}", response.status, response.text());
    let mut body: Value = serde_json::from_slice(&response.body)?;
    ensure!(
        body["warnings"].as_array().is_none_or(Vec::is_empty),
        "{}",
        body["warnings"]
    );
    let mut data = body["data"].take();
    if let Some(result) = data.get_mut("result") {
        data = result.take();
    }
    if let Some(items) = data.as_array_mut() {
        items.sort_by_key(Value::to_string);
    }
    Ok(data)
}

struct Installation {
    thanos: PathBuf,
    nodes: BTreeMap<&'static str, Node>,
    running: BTreeMap<&'static str, Server>,
    /// The start of the history, and the last minute of the recent samples.
    old: i64,
    recent: i64,
    /// A time at which Thanos's ruler had recorded its series.
    ruled: i64,
    _prometheus: Vec<(Server, Prometheus)>,
    _bucket: TempDir,
}

impl Installation {
    fn new() -> Result<Self> {
        let (bucket_dir, bucket) = bucket()?;
        let (old, recent) = (
            now_ms() / (48 * HOUR_MS) * 48 * HOUR_MS - 96 * HOUR_MS,
            now_ms() / MINUTE_MS * MINUTE_MS,
        );
        let roles = "compact store sidecar sidecar receive receive rule query query query-frontend".split(' ');
        let nodes = GUIDE
            .into_iter()
            .zip(roles)
            .map(|(name, role)| Ok((name, Node::thanos(role)?)));
        let mut nodes = nodes.collect::<Result<BTreeMap<_, _>>>()?;
        nodes.insert("native querier", Node::narthex(Some("query"))?);
        let receivers = ["receiver 0", "receiver 1"].map(|name| nodes[name].grpc.clone());
        let ring = nodes["store"].file("ring.json", json!([{"endpoints": receivers}]))?;
        let total = format!("sum by (tenant_id, site) (orders @ {})", seconds(recent));
        let rules = json!([{"record": "orders:sum", "expr": total}, {"record": "orders:all", "expr": format!("sum({total})")}, {"alert": "Busy", "expr": total, "labels": {"team": "shop"}}]);
        let rules = nodes["ruler"].file(
            "rules.yml",
            json!({"groups": [{"name": "shop", "interval": "1s", "rules": rules}]}),
        )?;
        let endpoints = GUIDE[ENDPOINTS].iter().map(|name| nodes[name].endpoint());
        let reading = Vec::from_iter(endpoints.chain(REPLICA_LABELS.map(str::to_owned)));
        let querier = nodes["querier"].launch.url.authority.clone();
        let mut add = |name, flags: &[&str]| {
            let launch = &mut nodes.get_mut(name).expect("a known component").launch;
            launch
                .arguments
                .retain(|flag| !flag.starts_with("--label=replica=\"thanos"));
            launch.arguments.extend(flags.iter().map(ToString::to_string));
        };
        add(
            "compactor",
            &[
                &bucket,
                "--consistency-delay=0s",
                "--compact.enable-vertical-compaction",
            ],
        );
        add("store", &[&bucket, "--sync-block-duration=1s"]);
        let mut prometheus = Vec::new();
        for (name, replica) in [("sidecar a", "a"), ("sidecar b", "b")] {
            let labels = json!({"site": "eu", "replica": replica});
            let mut server = Prometheus::with_config(&json!({"global": {"external_labels": labels}}))?;
            server.launch.binary.clone_from(&Node::prometheus("")?.launch.binary);
            server.launch = server.launch.with("--storage.tsdb.max-block-duration=2h");
            server.add_block(old + HOUR_MS, 7)?;
            let (running, [url, path]) = (server.launch.start()?, server.flags());
            send(
                &server.launch.write_url(),
                None,
                "orders",
                1000.0,
                &minutes(recent - 9 * MINUTE_MS, 10),
            )?;
            add(name, &[&bucket, &url, &path]);
            prometheus.push((running, server));
        }
        for (number, (name, address)) in ["receiver 0", "receiver 1"].into_iter().zip(&receivers).enumerate() {
            let (label, own) = (
                format!("--label=receive_replica=\"r{number}\""),
                format!("--receive.local-endpoint={address}"),
            );
            let ring = format!("--receive.hashrings-file={ring}");
            add(
                name,
                &[
                    &bucket,
                    &label,
                    &own,
                    &ring,
                    "--label=zones=\"a,b\"",
                    "--receive.replication-factor=2",
                ],
            );
        }
        let (rules, source) = (format!("--rule-file={rules}"), format!("--query={querier}"));
        add(
            "ruler",
            &[
                &bucket,
                &rules,
                &source,
                "--label=replica=\"A\"",
                "--label=team=\"rules\"",
            ],
        );
        let reading = Vec::from_iter(reading.iter().map(String::as_str));
        add("native querier", &reading);
        // Use `chain`, because Thanos's default deduplication drops samples whenever it switches between overlapping
        // copies.
        add("querier", &[&reading[..], &["--deduplication.func=chain"]].concat());
        add(
            "enforcing querier",
            &[&reading[..], &["--deduplication.func=chain", "--query.enforce-tenancy"]].concat(),
        );
        let downstream = format!("--query-frontend.downstream-url=http://{querier}");
        add(
            "frontend",
            &[&downstream, "--query-frontend.org-id-header=X-Grafana-User"],
        );
        for name in ["receiver 0", "receiver 1", "ruler"] {
            let launch = &mut nodes.get_mut(name).expect("a known component").launch;
            launch
                .environment
                .push(("NARTHEX_WEB_ENABLE_ADMIN_API".to_owned(), "true".to_owned()));
        }
        let installation = Self {
            thanos: nodes["store"].launch.binary.clone(),
            nodes,
            running: BTreeMap::new(),
            old,
            recent,
            ruled: 0,
            _prometheus: prometheus,
            _bucket: bucket_dir,
        };
        installation.filled()
    }

    /// Starts all components, after putting uncompacted history into the bucket, and writes recent samples into the
    /// heads.
    fn filled(mut self) -> Result<Self> {
        for window in 0..5 {
            self.start("receiver 0")?;
            self.start("receiver 1")?;
            self.write("orders", &minutes(self.old + window * 2 * HOUR_MS, 120))?;
            self.stop("receiver 0")?;
            self.stop("receiver 1")?;
        }
        for name in GUIDE[1..]
            .iter()
            .chain(&["native querier"])
            .filter(|name| **name != "ruler")
        {
            self.start(name)?;
        }
        self.write("orders", &minutes(self.recent - 9 * MINUTE_MS, 10))?;
        self.expect("sum(orders)", self.recent, "1111")?;
        self.start("ruler")?;
        eventually(|| {
            self.ruled = now_ms() - 2000;
            ensure!(
                self.value("sum(orders:sum)", self.ruled)? == "1111",
                "the ruler has not recorded everything"
            );
            Ok(())
        })?;
        Ok(self)
    }

    fn start(&mut self, name: &'static str) -> Result<()> {
        self.running.insert(name, self.nodes[name].launch.start()?);
        Ok(())
    }

    fn stop(&mut self, name: &'static str) -> Result<()> {
        self.running
            .remove(name)
            .context("not running")?
            .terminate(TIMEOUT)
            .map(drop)
    }

    fn write(&self, name: &str, times: &[i64]) -> Result<()> {
        let receivers = ["receiver 0", "receiver 1"].map(|name| &self.nodes[name].write);
        let mut writes = TENANTS.iter().zip(receivers.iter().cycle());
        writes.try_for_each(|((tenant, value), url)| send(url, *tenant, name, *value, times))
    }

    fn value(&self, query: &str, at: i64) -> Result<Value> {
        let url = &self.nodes["querier"].launch.url;
        Ok(data(url, &[], "query", &[("query", query), ("time", &seconds(at))])?[0]["value"][1].clone())
    }

    fn expect(&self, query: &str, at: i64, expected: &str) -> Result<()> {
        eventually(|| {
            let value = self.value(query, at)?;
            ensure!(value == expected, "{query} is {value}, expected {expected}");
            Ok(())
        })
    }

    /// Switches a component between Thanos and Narthex as the migration guide describes, then runs the compactor once.
    fn swap(&mut self, name: &'static str, to_narthex: bool) -> Result<()> {
        let launch = &mut self.nodes.get_mut(name).context("unknown component")?.launch;
        if !to_narthex && !launch.environment.is_empty() {
            let mut cut = std::process::Command::new(narthex_binary()?);
            let output = cut.args(["tools", "cut", "--server", &launch.url.authority]).output()?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        launch.binary = if to_narthex {
            narthex_binary()?
        } else {
            self.thanos.clone()
        };
        if name != "compactor" {
            self.stop(name)?;
            self.start(name)?;
        }
        let mut compactor = self.nodes["compactor"].launch.spawn()?;
        ensure!(compactor.wait_end(TIMEOUT)?.success(), "{}", compactor.log_tail());
        Ok(())
    }

    /// Returns the results of all test requests: those for fixed times, and those for what was written or evaluated
    /// since `since`.
    fn results(&self, since: i64) -> Results {
        let mut results = Results::new();
        let user = [("X-Grafana-User", "kim@example.org")];
        let (north, south) = ([("THANOS-TENANT", "north")], [("THANOS-TENANT", "south")]);
        let callers: [(&str, &[(&str, &str)]); 6] = [
            ("querier", &[]),
            ("frontend", &user),
            ("enforcing querier", &[]),
            ("enforcing querier", &north),
            ("native querier", &[]),
            ("native querier", &south),
        ];
        for (name, headers) in callers {
            let launch = &self.nodes[name].launch;
            for (route, parameters) in self.requests(name) {
                let parameters = Vec::from_iter(parameters.iter().map(|(name, value)| (*name, &**value)));
                let key = format!("{name} {headers:?} {route} {parameters:?}");
                results.insert(
                    key,
                    data(&launch.url, headers, route, &parameters).unwrap_or_else(failure),
                );
            }
            let fresh = fresh(launch, headers, since).unwrap_or_else(failure);
            results.insert(format!("{name} {headers:?} since the swap"), fresh);
        }
        let listing = data(&self.nodes["frontend"].launch.url, &[], "rules", &[]);
        let groups = listing.unwrap_or_else(failure)["groups"].take();
        let rules = groups
            .as_array()
            .into_iter()
            .flatten()
            .flat_map(|group| group["rules"].as_array())
            .flatten();
        let mut rules = Vec::from_iter(rules.map(|rule| json!([rule["name"], rule["labels"]])));
        rules.sort_by_key(Value::to_string);
        results.insert("rules".to_owned(), rules.into());
        results
    }

    fn requests(&self, server: &str) -> Vec<(&'static str, Vec<(&'static str, String)>)> {
        let span = |start, end| vec![("start", seconds(start)), ("end", seconds(end))];
        let with = |mut parameters: Vec<_>, name, value: &str| {
            parameters.push((name, value.to_owned()));
            parameters
        };
        let instant = |query: &str, at| ("query", with(vec![("time", seconds(at))], "query", query));
        let everything = with(span(self.old, self.recent), "match[]", "{__name__=~\"orders|history\"}");
        let history = with(span(self.old + 7000, self.old + 11 * HOUR_MS), "step", "1800");
        let mut requests = vec![
            instant("orders", self.recent),
            instant("sum(orders)", self.recent),
            instant("sum(orders)", self.old + 3 * HOUR_MS),
            instant("orders{tenant_id=\"north\"}", self.old + 3 * HOUR_MS),
            instant(
                "sum by (site, zones) (count_over_time({__name__=\"orders\"}[7d]))",
                self.recent,
            ),
            instant("history", self.old + HOUR_MS),
            instant("orders:all", self.ruled),
            instant("orders:sum", self.ruled),
            instant("sum(orders:sum{tenant_id!=\"south\"})", self.ruled),
            (
                "query_range",
                with(history, "query", "sum by (tenant_id) (sum_over_time(orders[1h]))"),
            ),
            ("series", everything.clone()),
            ("label/tenant_id/values", everything.clone()),
            ("label/__name__/values", everything.clone()),
        ];
        // Skip the requests that show replica labels for the native querier: it hides those labels of Narthex
        // components once no Thanos component has them.
        if server != "native querier" {
            let copies = requests
                .iter()
                .map(|(route, parameters)| (*route, with(parameters.clone(), "dedup", "false")));
            requests.extend(Vec::from_iter(copies));
            requests.push(("labels", everything));
        }
        if server == "querier" {
            let one = format!("{{__address__=\"{}\"}}", self.nodes["sidecar b"].grpc);
            requests.push(("query", with(instant("orders", self.recent).1, "storeMatch[]", &one)));
        }
        requests
    }

    /// When a querier last reached each of its endpoints; those that it could not reach are left out.
    fn probes(&self, querier: &str) -> Result<BTreeMap<String, Value>> {
        let kinds = data(&self.nodes[querier].launch.url, &[], "stores", &[])?;
        let endpoints = kinds.as_object().into_iter().flat_map(|kinds| kinds.values());
        let endpoints = endpoints.filter_map(Value::as_array).flatten();
        let reached = endpoints.filter(|endpoint| endpoint["lastError"].is_null());
        Ok(reached
            .map(|endpoint| (endpoint["name"].to_string(), endpoint["lastCheck"].clone()))
            .collect())
    }

    /// Writes new samples and waits until the query results equal the `recorded` ones. Meanwhile a request may fail or
    /// warn, but a single wrong result for old data fails the test. A Thanos querier is exempt until it has probed its
    /// endpoints again, because it silently skips those that were down at its last probe.
    fn check(&self, recorded: &Results) -> Result<()> {
        let mut excused = BTreeMap::new();
        for name in ["querier", "enforcing querier"] {
            if self.nodes[name].launch.binary == self.thanos {
                excused.insert(name, self.probes(name)?);
            }
        }
        let mut wrong = Vec::new();
        eventually(|| {
            excused.retain(|name, before| {
                let is_new = |(address, at): &(String, Value)| before.get(address) != Some(at);
                self.probes(name).unwrap_or_default().into_iter().filter(is_new).count() < ENDPOINTS.len()
            });
            // Query once immediately, and again after the ruler, which evaluates every second, has seen the write.
            let since = now_ms();
            self.write("live", &[since])?;
            let mut changed = Vec::new();
            for pause in [0, 1500] {
                std::thread::sleep(std::time::Duration::from_millis(pause));
                changed.clear();
                for (key, response) in self
                    .results(since)
                    .iter()
                    .filter(|(key, response)| recorded[*key] != **response)
                {
                    let text = format!("{key}\n  was {}\n  is  {response}", recorded[key]);
                    let server = key.replacen("frontend", "querier", 1);
                    let may_lag = key == "rules" || key.ends_with("since the swap");
                    if !may_lag
                        && response.get(FAILURE).is_none()
                        && !excused.keys().any(|name| server.starts_with(name))
                    {
                        wrong.push(text.clone());
                    }
                    changed.push(text);
                }
            }
            ensure!(
                changed.is_empty() || !wrong.is_empty(),
                "{} answers changed:\n{}",
                changed.len(),
                changed.join("\n")
            );
            Ok(())
        })?;
        ensure!(wrong.is_empty(), "wrong without a warning:\n{}", wrong.join("\n"));
        Ok(())
    }
}

/// Returns a placeholder for the result of a request that failed or warned.
fn failure(error: anyhow::Error) -> Value {
    json!({FAILURE: format!("{error:#}")})
}

fn minutes(first: i64, count: i64) -> Vec<i64> {
    (0..count).map(|minute| first + minute * MINUTE_MS).collect()
}

/// Returns the labels and values of the directly written series and the recorded one, if they have samples at or after
/// `since`.
fn fresh(launch: &Launch, headers: &[(&str, &str)], since: i64) -> Result<Value> {
    let mut found = Vec::new();
    for name in ["live", "orders:sum"] {
        let query = format!("{name} and timestamp({name}) >= {}", seconds(since));
        let series = data(&launch.url, headers, "query", &[("query", &query)])?;
        let series = series.as_array().into_iter().flatten();
        found.extend(series.map(|series| json!([series["metric"], series["value"][1]])));
    }
    Ok(found.into())
}

fn swap_and_return(order: &[&'static str]) -> Result<()> {
    let mut installation = Installation::new()?;
    installation.expect("sum(count_over_time(orders[7d]))", installation.recent, "1840")?;
    let mut recorded = Results::new();
    // Record the baseline once all three queriers have found every endpoint, which the expected series counts below
    // show.
    eventually(|| {
        let since = now_ms();
        installation.write("live", &[since])?;
        std::thread::sleep(std::time::Duration::from_millis(1500));
        recorded = installation.results(since);
        let failed = recorded.iter().find(|(_, response)| response.get(FAILURE).is_some());
        ensure!(failed.is_none() && recorded["rules"] != json!([]), "{failed:?}");
        for (name, count) in [("querier", 7), ("enforcing querier", 2), ("native querier", 5)] {
            let fresh = &recorded[&format!("{name} [] since the swap")];
            ensure!(fresh.as_array().map(Vec::len) == Some(count), "{name}: {fresh}");
        }
        Ok(())
    })?;
    let (there, back) = (
        order.iter().map(|name| (name, true)),
        order.iter().rev().map(|name| (name, false)),
    );
    for (name, to_narthex) in there.chain(back) {
        let step = format!("{name} to {}", if to_narthex { "Narthex" } else { "Thanos" });
        installation.swap(name, to_narthex).context(step.clone())?;
        installation.check(&recorded).context(step.clone())?;
        println!("{step}: {} answers are unchanged", recorded.len());
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn results_stay_the_same_while_components_are_swapped_in_the_documented_order() -> Result<()> {
    swap_and_return(&GUIDE)
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn results_stay_the_same_while_components_are_swapped_in_reverse_order() -> Result<()> {
    swap_and_return(&Vec::from_iter(GUIDE.into_iter().rev()))
}
