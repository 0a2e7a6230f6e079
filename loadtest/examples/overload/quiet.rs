//! The quiet tenant: two Prometheus servers, their targets, an alerting rule and an Alertmanager.

use crate::{
    proxy::{self, Ack},
    subdirectory,
};
use anyhow::{Result, ensure};
use loadtest::harness::{
    api::{Api, Labels},
    process::{Launch, PROMETHEUS, Server, free_port, newer_peer},
};
use serde_json::json;
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::mpsc::{Receiver, Sender, channel},
    time::{Duration, Instant},
};

const TENANT: &str = "quiet";
const SENDERS: [&str; 2] = ["a", "b"];

/// The longest allowed time from adding a dead target to its alert. It covers service discovery, a scrape, a write, an
/// evaluation and a notification.
pub(crate) const ALERT_DELAY_MAX: Duration = Duration::from_secs(30);

const RULES: &str = "groups: [{name: pods, interval: 5s, rules: [{alert: PodDown, expr: up == 0}]}]";

pub(crate) struct Quiet {
    dir: PathBuf,
    exporter: Server,
    alertmanager: Server,
    senders: Vec<Server>,
    acks: (Sender<Ack>, Receiver<Ack>),
    /// When each pair of pods was added. In each pair, one pod works and the other is down.
    pods: Vec<Instant>,
    dead_address: String,
}

impl Quiet {
    pub(crate) fn new(dir: &Path) -> Result<Self> {
        fs::write(subdirectory(dir, &format!("rules/{TENANT}"))?.join("pods.yml"), RULES)?;
        let config = dir.join("alertmanager.yml");
        fs::write(&config, "route: {receiver: none}\nreceivers: [{name: none}]\n")?;
        let alertmanager = Launch {
            name: "alertmanager".to_owned(),
            binary: "/usr/bin/prometheus-alertmanager".into(),
            ready_path: "/-/ready",
            ..Launch::node_exporter(&subdirectory(dir, "alertmanager")?)?
        };
        let alertmanager = alertmanager
            .with(&format!("--config.file={}", config.display()))
            .with(&format!("--storage.path={}", dir.join("alertmanager").display()))
            .with("--cluster.listen-address=");
        // Enable only a few collectors: the others would use more CPU time than the ring under test.
        let collectors = ["disable-defaults", "cpu", "meminfo", "netstat", "vmstat", "stat"];
        let exporter = collectors
            .iter()
            .fold(Launch::node_exporter(dir)?, |launch, collector| {
                launch.with(&format!("--collector.{collector}"))
            });
        Ok(Self {
            dir: dir.to_owned(),
            exporter: exporter.start()?,
            alertmanager: alertmanager.start()?,
            senders: Vec::new(),
            acks: channel(),
            pods: Vec::new(),
            dead_address: format!("127.0.0.1:{}", free_port()?),
        })
    }

    pub(crate) fn ruler_flags(&self) -> [String; 2] {
        [
            format!("--rule.tenant-dir={}", self.dir.join("rules").display()),
            format!(
                "--alertmanagers.url=http://{}",
                self.alertmanager.launch().url.authority
            ),
        ]
    }

    /// Starts one Prometheus for each name in `SENDERS`, each writing to a different node.
    pub(crate) fn start_senders(&mut self, nodes: &[Server]) -> Result<()> {
        let targets = self.dir.join("pods.json");
        fs::write(&targets, "[]")?;
        for (name, node) in SENDERS.iter().zip(nodes) {
            let proxy = proxy::start(node.launch().url.clone(), self.acks.0.clone())?;
            let exporter = [&self.exporter.launch().url.authority];
            let config = json!({
                "global": {"scrape_interval": "1s", "external_labels": {"sender": name}},
                "scrape_configs": [
                    {"job_name": "node", "static_configs": [{"targets": exporter}]},
                    {
                        "job_name": "pods",
                        "scrape_interval": "5s",
                        "params": {"collect[]": ["stat"]},
                        "file_sd_configs": [{"files": [targets], "refresh_interval": "1s"}],
                    },
                ],
                "remote_write": [{
                    "url": format!("http://{proxy}/api/v1/write"),
                    "headers": {"X-Scope-OrgID": TENANT},
                    "queue_config": {"min_shards": 2, "max_samples_per_send": 100, "batch_send_deadline": "1s"},
                }],
            });
            let launch = Launch {
                binary: newer_peer("prometheus").unwrap_or(PROMETHEUS.into()),
                ..Launch::prometheus(&subdirectory(&self.dir, name)?, &config.to_string())?
            };
            self.senders.push(launch.start()?);
        }
        Ok(())
    }

    /// The responses to writes since the last call.
    pub(crate) fn take_acks(&self) -> Vec<Ack> {
        self.acks.1.try_iter().collect()
    }

    /// Adds a pod with new series, and one that must cause an alert.
    pub(crate) fn add_pods(&mut self) -> Result<()> {
        self.pods.push(Instant::now());
        let addresses = [
            ("up", &self.exporter.launch().url.authority),
            ("down", &self.dead_address),
        ];
        let pair = |pod| {
            addresses.map(|(state, address)| json!({"targets": [address], "labels": {"pod": format!("{state}-{pod}")}}))
        };
        let (targets, temporary) = (
            Vec::from_iter((0..self.pods.len()).flat_map(pair)),
            self.dir.join("pods.new"),
        );
        fs::write(&temporary, json!(targets).to_string())?;
        Ok(fs::rename(temporary, self.dir.join("pods.json"))?)
    }

    /// Checks that each pod that has been down for long enough has a firing alert, and returns their number.
    pub(crate) fn check_alerts(&self) -> Result<usize> {
        let firing = self.alertmanager.api().get("/api/v2/alerts")?.text();
        let due = self
            .pods
            .iter()
            .filter(|added| added.elapsed() >= ALERT_DELAY_MAX)
            .count();
        for pod in 0..due {
            ensure!(
                firing.contains(&format!("\"down-{pod}\"")),
                "the alert of pod {pod} is missing: {firing}"
            );
        }
        Ok(due)
    }

    /// Checks that the ring has exactly the samples of each Prometheus, and returns their number.
    pub(crate) fn compare_samples(&self, node: &Server, first_ms: i64, last_ms: i64) -> Result<usize> {
        const PART_MS: i64 = 30_000;
        let header = [("X-Scope-OrgID".to_owned(), TENANT.to_owned())];
        let mut ring = Api::new(&node.launch().url, &header, Duration::from_secs(60));
        let mut count = 0;
        for (name, sender) in SENDERS.iter().zip(&self.senders) {
            for start in (first_ms..last_ms).step_by(PART_MS as usize) {
                let end = last_ms.min(start + PART_MS);
                let read = |api: &mut Api, selector: &str| -> Result<BTreeSet<(Labels, i64, String)>> {
                    let response = api.instant(&format!("{selector}[{PART_MS}ms]"), end)?;
                    ensure!(response.warnings.is_empty(), "{:?}", response.warnings);
                    let mut samples = BTreeSet::new();
                    for mut series in response.series {
                        series.labels.remove("sender");
                        let within = series.samples.iter().filter(|(at, _)| *at > start);
                        samples.extend(within.map(|(at, value)| (series.labels.clone(), *at, value.to_string())));
                    }
                    Ok(samples)
                };
                let sent = read(&mut sender.api(), "{job!=\"\"}")?;
                let stored = read(&mut ring, &format!("{{sender=\"{name}\",__name__!~\"ALERTS.*\"}}"))?;
                let difference = sent.symmetric_difference(&stored).next();
                ensure!(
                    difference.is_none(),
                    "{} samples were sent and {} are stored; first difference: {difference:?}",
                    sent.len(),
                    stored.len()
                );
                count += sent.len();
            }
        }
        Ok(count)
    }
}
