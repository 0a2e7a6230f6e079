//! Runs generated rule groups on a real Prometheus and on Narthex (built in, in a ring and as a separate ruler), and
//! compares the results.
//!
//! Time is divided into slots of one evaluation interval. Samples lie at the start of a slot, so servers agree on each
//! slot whenever in it they evaluate. All servers reload their rules. Then each Narthex ruler is killed, and the
//! samples of one sender arrive only after its restart. Prometheus keeps running, because the outage must cause no
//! differences except those in `docs/reference/rules.md`. `NARTHEX_SEEDS` sets the number of runs.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use crate::differential::chance::Rng;
use anyhow::{Context, Result, ensure};
use loadtest::harness::wait::eventually_within;
use loadtest::{
    harness::{
        clock::now_ms,
        http::{Client, form},
        process::{Launch, Server},
    },
    workload::wire::AnySeries,
};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

const GROUPS: usize = 4;
const SLOT_MS: i64 = 2000;
const SLOTS: i64 = 16;
const RELOAD: i64 = 5;
const KILL: i64 = 7;
const RESTART: i64 = 9;
const DELIVERY: i64 = 11;

/// The slots (evaluation intervals) in which alerting rules may miss evaluations, which are not made up later. The
/// range starts one slot before the kill, which may interrupt that slot's evaluation.
const OUTAGE: RangeInclusive<i64> = KILL - 1..=12;

/// The slots (evaluation intervals) in which the series that alerts read stay constant. This is needed because an alert
/// that ends during an outage is never sent as resolved.
const STEADY: RangeInclusive<i64> = 5..=12;

const STALE: f64 = f64::from_bits(0x7ff0_0000_0000_0002);
const TIMEOUT: Duration = Duration::from_secs(45);

fn expression(rng: &mut Rng, metric: &str) -> String {
    let shapes = [
        "M",
        "sum by (job) (M)",
        "max without (job) (M) + N",
        "M{job='a'} * N",
        "M > N",
        "count(M > N) or vector(0)",
        "absent(M{job='b',instance='1'})",
        "M - on (job) group_left min by (job) (M)",
        "label_replace(M, 'copy', 'x$1', 'job', '(.*)') <= N",
    ];
    (rng.of(&shapes).replace('N', &(2 + rng.below(5)).to_string())).replace('M', metric)
}

/// The rule file before and after the reload.
fn rule_files(rng: &mut Rng) -> [String; 2] {
    let record = |name: &str, expr: &str| json!({"record": name, "expr": expr});
    let mut files = [Vec::new(), Vec::new()];
    for group in 0..GROUPS {
        let (first, input) = (format!("r{group}_first"), format!("r{group}_state"));
        let source = rng.of(&["level", "level", "max_over_time(level[4s])"]);
        let mut rules = vec![
            record(&format!("r{group}_slot"), "floor(vector(time() / 2))"),
            json!({"record": first, "expr": source, "labels": {"group": group.to_string()}}),
            record(&format!("r{group}_chained"), &expression(rng, &first)),
            record(&input, "state"),
            record(&format!("r{group}_late"), &expression(rng, "late")),
            json!({"alert": format!("Late{group}"), "expr": "last_over_time(late[2s]) >= 0", "for": "4s"}),
        ];
        for number in 0..3 {
            let metric = rng.of(&["state", &input]);
            rules.push(json!({
                "alert": format!("A{group}_{number}"),
                "expr": format!("({}) > {} and on () running", expression(rng, metric), rng.below(5)),
                "for": rng.of(&["0s", "2s", "4s", "8s"]),
                "keep_firing_for": rng.of(&["0s", "0s", "2s"]),
                "labels": {"severity": rng.of(&["page", "{{ if gt $value 5.0 }}page{{ else }}ticket{{ end }}"])},
                "annotations": {"summary": "{{ $labels.job }} is at {{ $value | humanize }}"},
            }));
        }
        for (version, file) in files.iter_mut().enumerate() {
            let changed = [record(&format!("r{group}_changed{version}"), &expression(rng, "level"))];
            let rules = [&rules[..], &changed[..group % 2]].concat();
            file.push(json!({"name": format!("g{group}"), "interval": "2s", "rules": rules}));
            let rules = [record(&format!("r{group}_renamed"), "running")];
            file.push(json!({"name": format!("g{group}v{version}"), "interval": "2s", "rules": rules}));
        }
    }
    files.map(|groups| json!({"groups": groups}).to_string())
}

/// Returns the samples of `metric` in `slots`, deterministically.
fn samples(seed: u64, start: i64, metric: &str, slots: RangeInclusive<i64>) -> Vec<AnySeries> {
    let mut rng = Rng::new(metric.bytes().fold(seed, |seed, byte| seed * 31 + u64::from(byte)));
    let series = [("a", "0"), ("a", "1"), ("b", "0"), ("b", "1")].map(|(job, instance)| {
        let mut value = 1.0;
        let mut points = Vec::new();
        for slot in 0..SLOTS {
            let is_steady = metric == "running" || metric == "state" && (STEADY.contains(&slot) || rng.percent(40));
            if !is_steady {
                let ends = metric != "late" && rng.percent(15);
                value = if ends { STALE } else { rng.below(10) as f64 };
            }
            points.extend(slots.contains(&slot).then_some((start + slot * SLOT_MS, value)));
        }
        AnySeries::new(&[("__name__", metric), ("instance", instance), ("job", job)], &points)
    });
    series.into()
}

fn push(server: &Server, series: &[AnySeries]) -> Result<()> {
    let response = server.probe().push(series)?;
    ensure!(response.status == 204, "{}", response.text());
    Ok(())
}

fn call(server: &Server, method: &str, path: &str) -> Result<String> {
    let response = Client::new(&server.launch().url, &[], TIMEOUT).send(method, path, "", b"")?;
    ensure!(response.status == 200, "{path}: {}", response.text());
    Ok(response.text())
}

fn metric(server: &Server, name: &str) -> Result<f64> {
    let text = call(server, "GET", "/metrics")?;
    let lines = text.lines().filter(|line| line.starts_with(name));
    Ok(lines
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum())
}

/// Returns the rule results at the end of each slot (evaluation interval), except in the slots where the servers may
/// legitimately differ.
fn recorded(server: &Server, start: i64) -> Result<BTreeSet<String>> {
    let end_of = |slot: i64| format!("{:.3}", (start + (slot + 1) * SLOT_MS - 1) as f64 / 1000.0);
    let (first, last, query) = (end_of(0), end_of(SLOTS - 1), r#"{__name__=~"r[0-9].*|ALERTS.*"}"#);
    let query = form(&[("query", query), ("start", &first), ("end", &last), ("step", "2")]);
    let json: Value = serde_json::from_str(&call(server, "GET", &format!("/api/v1/query_range?{query}"))?)?;
    let mut found = BTreeSet::new();
    for series in json["data"]["result"].as_array().context("a matrix")? {
        let name = series["metric"]["__name__"].as_str().context("a name")?;
        for point in series["values"].as_array().context("points")? {
            let slot = ((point[0].as_f64().context("a time")? * 1000.0).round() as i64 - start) / SLOT_MS;
            let mut value: f64 = point[1].as_str().context("a value")?.parse()?;
            if name == "ALERTS_FOR_STATE" {
                value = ((value * 1000.0 - start as f64) / SLOT_MS as f64).floor();
            }
            let may_differ = name.starts_with("ALERTS") && OUTAGE.contains(&slot)
                || name.contains("changed") && (RELOAD - 1..=RELOAD).contains(&slot)
                || name.ends_with("late") && (RESTART..=DELIVERY).contains(&slot);
            found.extend((!may_differ).then(|| format!("slot {slot}: {} {value}", series["metric"])));
        }
    }
    Ok(found)
}

/// For each path, the alerts that were posted and when.
type Posted = Arc<Mutex<BTreeMap<String, Vec<(i64, Value)>>>>;

fn alertmanager(runtime: &tokio::runtime::Runtime) -> Result<(String, Posted)> {
    let (listener, posted) = (
        runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?,
        Posted::default(),
    );
    let (address, log) = (listener.local_addr()?.to_string(), posted.clone());
    let receive = async move |uri: http::Uri, body: String| {
        let alerts: Vec<Value> = serde_json::from_str(&body).unwrap();
        let sender = uri.path().split('/').nth(1).unwrap().to_owned();
        (log.lock().unwrap().entry(sender).or_default()).extend(alerts.into_iter().map(|alert| (now_ms(), alert)));
    };
    runtime.spawn(async { axum::serve(listener, axum::Router::new().fallback(receive)).await });
    Ok((address, posted))
}

/// Returns the alert events that `sender` posted: the slot (evaluation interval) in which each alert began to fire,
/// with its summary, and the slot in which it was resolved.
fn notifications(posted: &Posted, sender: &str, start: i64) -> BTreeSet<String> {
    let slot = |time: &Value| {
        let parts = time.as_str().unwrap()[11..19]
            .split(':')
            .map(|part| part.parse::<i64>().unwrap());
        (parts.fold(0, |sum, part| sum * 60 + part) * 1000 - start).rem_euclid(86_400_000) / SLOT_MS
    };
    let (mut firing, mut events) = (BTreeSet::new(), BTreeSet::new());
    for (received, alert) in posted.lock().unwrap().get(sender).into_iter().flatten() {
        let (labels, starts, ends) = (
            alert["labels"].to_string(),
            slot(&alert["startsAt"]),
            slot(&alert["endsAt"]),
        );
        if ends <= (received - start) / SLOT_MS {
            events.extend((firing.remove(&labels) && ends < SLOTS).then(|| format!("slot {ends}: {labels} resolved")));
        } else if firing.insert(labels.clone()) && starts < SLOTS {
            let starts = if OUTAGE.contains(&starts) { KILL } else { starts };
            events.insert(format!(
                "slot {starts}: {labels} fires with {}",
                alert["annotations"]["summary"]
            ));
        }
    }
    events
}

fn compare(what: &str, expected: &BTreeSet<String>, found: &BTreeSet<String>) -> Result<()> {
    let (missing, extra): (Vec<_>, Vec<_>) = (
        expected.difference(found).collect(),
        found.difference(expected).collect(),
    );
    ensure!(
        missing.is_empty() && extra.is_empty(),
        "{what}: {} missing: {:#?}\n{} extra: {:#?}",
        missing.len(),
        &missing[..missing.len().min(8)],
        extra.len(),
        &extra[..extra.len().min(8)]
    );
    Ok(())
}

struct Servers {
    prometheus: Server,
    built_in: Server,
    ring: Vec<Server>,
    store: Server,
    separate: Server,
}

fn start_servers(dir: &Path, rules: &Path, alertmanager: &str) -> Result<Servers> {
    let home = |name: &str| std::fs::create_dir(dir.join(name)).map(|()| dir.join(name));
    let target = json!({"path_prefix": "/prometheus", "static_configs": [{"targets": [alertmanager]}]});
    let config = json!({"rule_files": [rules], "alerting": {"alertmanagers": [target]}});
    let prometheus = Launch::prometheus(&home("prometheus")?, &config.to_string())?;
    let prometheus = (prometheus
        .with("--web.enable-lifecycle")
        .with("--rules.alert.resend-delay=1s"))
    .start()?;
    let ruler = |name: &str, sender: &str| {
        let launch = Launch::narthex(&home(name)?)?.with(&format!("--rule-file={}", rules.display()));
        anyhow::Ok(launch.with(&format!("--alertmanagers.url=http://{alertmanager}/{sender}")))
    };
    let members = [ruler("a", "ring")?, ruler("b", "ring")?, ruler("c", "ring")?];
    let join = format!(
        "--cluster.join={}",
        members.each_ref().map(Launch::grpc_address).join(",")
    );
    let ring = members.map(|member| member.with(&join).with("--cluster.replication-factor=3").spawn());
    let mut ring = ring.into_iter().collect::<Result<Vec<_>>>()?;
    let store = Launch::narthex(&home("store")?)?.start()?;
    let (address, remote_write) = (&store.launch().url.authority, dir.join("remote-write.yml"));
    std::fs::write(
        &remote_write,
        format!("remote_write: [{{url: 'http://{address}/api/v1/write'}}]"),
    )?;
    let mut separate = ruler("separate", "separate")?.with(&format!("--query={address}"));
    separate.arguments.insert(0, "rule".to_owned());
    let separate = (separate.with(&format!("--remote-write.config-file={}", remote_write.display()))).start()?;
    let built_in = ruler("built-in", "built-in")?.start()?;
    ring.iter_mut().try_for_each(|member| member.wait_ready(TIMEOUT))?;
    eventually_within(TIMEOUT, || {
        let owned = ring.iter().map(|member| metric(member, "narthex_rule_groups_owned"));
        ensure!(
            owned.sum::<Result<f64>>()? == 2.0 * GROUPS as f64,
            "groups have no single owner"
        );
        let has_alertmanager = call(&prometheus, "GET", "/api/v1/alertmanagers")?.contains("/api/v2/alerts");
        has_alertmanager
            .then_some(())
            .context("Prometheus finds no Alertmanager")
    })?;
    Ok(Servers {
        prometheus,
        built_in,
        ring,
        store,
        separate,
    })
}

/// Runs the comparison for one seed. The error says if a server skipped an evaluation for lack of CPU, which shifts its
/// alerts.
fn run(seed: u64) -> Result<()> {
    let (dir, runtime) = (tempfile::tempdir()?, tokio::runtime::Runtime::new()?);
    let ([before, after], rules) = (rule_files(&mut Rng::new(seed)), dir.path().join("rules.yml"));
    std::fs::write(&rules, before)?;
    let (address, posted) = alertmanager(&runtime)?;
    let Servers {
        prometheus,
        built_in,
        mut ring,
        store,
        separate,
    } = start_servers(dir.path(), &rules, &address)?;

    let start = ((now_ms() + 1000) / SLOT_MS + 1) * SLOT_MS;
    let reach = |slot: i64| {
        std::thread::sleep(Duration::from_millis(
            (start + slot * SLOT_MS - 50 - now_ms()).max(0) as u64
        ))
    };
    for (server, punctual) in [
        (&prometheus, SLOTS),
        (&ring[0], SLOTS),
        (&built_in, KILL - 1),
        (&store, KILL - 1),
    ] {
        let metrics = [
            ("level", SLOTS),
            ("state", SLOTS),
            ("running", SLOTS),
            ("late", punctual),
        ];
        for (metric, last) in metrics {
            push(server, &samples(seed, start, metric, 0..=last))?;
        }
    }
    let mut is_undisturbed = now_ms() < start;
    let skipped = |servers: &[&Server]| {
        let names = [
            "narthex_rule_group_iterations_missed",
            "prometheus_rule_group_iterations_missed",
        ];
        let counts = servers.iter().flat_map(|server| names.map(|name| metric(server, name)));
        counts.sum::<Result<f64>>().map(|count| count > 0.0)
    };

    reach(RELOAD);
    std::fs::write(&rules, after)?;
    for server in [&prometheus, &built_in, &separate].into_iter().chain(&ring) {
        call(server, "POST", "/-/reload")?;
    }
    reach(KILL - 1);
    let owned = |index: &usize| metric(&ring[*index], "narthex_rule_groups_owned").map_or(0, |count| count as usize);
    let victim = (0..3).max_by_key(owned).context("a member")?;
    is_undisturbed &= !skipped(&[&built_in, &separate, &ring[victim]])?;
    reach(KILL);
    let launches = [built_in.launch().clone(), separate.launch().clone()];
    [built_in, separate, ring.remove(victim)]
        .into_iter()
        .try_for_each(Server::kill)?;
    reach(RESTART);
    let (mut built_in, mut separate) = (launches[0].spawn()?, launches[1].spawn()?);
    built_in.wait_ready(TIMEOUT)?;
    separate.wait_ready(TIMEOUT)?;
    reach(DELIVERY);
    for server in [&built_in, &store] {
        push(server, &samples(seed, start, "late", KILL..=SLOTS))?;
    }
    is_undisturbed &= now_ms() < start + (DELIVERY + 1) * SLOT_MS;
    reach(SLOTS);
    std::thread::sleep(Duration::from_secs(1));

    let outcome = eventually_within(Duration::from_secs(10), || {
        let (series, alerts) = (
            recorded(&prometheus, start)?,
            notifications(&posted, "prometheus", start),
        );
        ensure!(
            series.len() > 500 && alerts.iter().any(|event| event.ends_with("resolved")),
            "too little happened"
        );
        for (name, server) in [("built-in", &built_in), ("ring", &ring[0]), ("separate", &store)] {
            compare(&format!("series, {name}"), &series, &recorded(server, start)?)?;
            compare(
                &format!("notifications, {name}"),
                &alerts,
                &notifications(&posted, name, start),
            )?;
        }
        Ok(())
    });
    is_undisturbed &= !skipped(&[&prometheus, &built_in, &separate, &ring[0], &ring[1]])?;
    if is_undisturbed {
        return outcome;
    }
    outcome.context("the machine was too busy to keep the schedule")
}

#[test]
#[ignore = "follows a schedule in real time: make test-release"]
fn generated_rule_groups_give_the_same_results_as_in_prometheus() -> Result<()> {
    for seed in 0..std::env::var("NARTHEX_SEEDS").map_or(Ok(1), |count| count.parse())? {
        run(seed).with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}
