//! A Prometheus that scrapes the processes of a scenario and evaluates the alerts.

use anyhow::{Context, Result, ensure};
use loadtest::harness::wait::eventually_within;
use loadtest::{
    harness::{
        clock::now_ms,
        http::{Client, Response, Url},
        probe::Probe,
        process::{Launch, Server},
    },
    workload::wire::AnySeries,
};
use serde_json::{Value, json};
use std::{cell::RefCell, collections::BTreeSet, fs, path::PathBuf, sync::Arc, thread, time::Duration};
use tempfile::TempDir;

pub(super) const SHIPPED: &str = "deploy/compose/config/alerts.yml";

/// Reads a file of the repository. With `include_str!`, a change to it would recompile the tests.
pub(super) fn source(path: &str) -> String {
    let path = format!("{}/{path}", env!("CARGO_MANIFEST_DIR"));
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("read {path}: {error}"))
}

/// Alerts that the Overview page cannot list, because only a Prometheus that scrapes all processes can detect them.
/// Receivers do list a missing compactor, but not in Thanos mode, which most scenarios use.
const NOT_ON_OVERVIEW: [&str; 2] = ["NarthexDown", "NarthexNoCompactor"];

const TIMEOUT: Duration = Duration::from_secs(270);

pub(super) struct Rig {
    pub(super) prometheus: Server,
    has_mixin: bool,
    /// The job and the address of each process.
    targets: RefCell<Vec<(String, Url)>>,
    seen: RefCell<BTreeSet<String>>,
    /// Background requests continue until this is dropped.
    running: Arc<()>,
    dir: TempDir,
}

impl Rig {
    /// Runs `scenario`, which must see exactly `alerts` fire.
    pub(super) fn run(alerts: &str, scenario: fn(&Self) -> Result<()>) -> Result<()> {
        let is_isolated = std::env::var_os("NARTHEX_ISOLATED").is_some();
        ensure!(is_isolated, "this test mounts file systems: run it with `make alerts`");
        let rig = Self::start()?;
        scenario(&rig).with_context(|| rig.logs())?;
        assert_eq!(*rig.seen.borrow(), rig.loaded(alerts));
        Ok(())
    }

    fn start() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let mixin = std::env::var("THANOS_ALERTS").ok();
        let mixin = mixin.map(|path| fs::read_to_string(&path).context(path)).transpose()?;
        let shorten = |line: &str| match line.trim_start().starts_with("for: ") {
            true => format!("{}for: 2s\n", line.split("for: ").next().unwrap()),
            false => format!("{line}\n"),
        };
        for (name, rules) in [
            ("shipped", &*source(SHIPPED)),
            ("mixin", mixin.as_deref().unwrap_or_default()),
        ] {
            let rules = String::from_iter(rules.lines().map(shorten));
            fs::write(dir.path().join(format!("{name}.alerts")), rules)?;
        }
        let configuration = "{global: {scrape_interval: 1s, evaluation_interval: 2s}, rule_files: ['*.alerts'], \
            scrape_configs: [{job_name: all, file_sd_configs: [{files: [targets.json], refresh_interval: 1s}]}]}";
        Ok(Self {
            prometheus: Launch::prometheus(dir.path(), configuration)?.start()?,
            has_mixin: mixin.is_some(),
            targets: RefCell::default(),
            seen: RefCell::default(),
            running: Arc::new(()),
            dir,
        })
    }

    fn loaded(&self, alerts: &str) -> BTreeSet<String> {
        let is_loaded = |alert: &&str| self.has_mixin || !alert.starts_with("Thanos");
        alerts.split_whitespace().filter(is_loaded).map(str::to_owned).collect()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file atomically in the rig's directory, and returns its path.
    pub(super) fn file(&self, name: &str, text: &str) -> Result<String> {
        fs::write(self.path("new"), text)?;
        fs::rename(self.path("new"), self.path(name))?;
        Ok(self.path(name).display().to_string())
    }

    /// A new directory for a process.
    pub(super) fn home(&self) -> Result<PathBuf> {
        Ok(tempfile::tempdir_in(self.dir.path())?.keep())
    }

    /// Returns the launch settings of a process in `role`, with Thanos-compatible metrics enabled.
    pub(super) fn launch(&self, role: &str, flags: &[&str]) -> Result<Launch> {
        let mut launch = Launch::narthex(&self.home()?)?.with("--compat.thanos");
        launch.log.set_file_name(format!("{role}.log"));
        launch.arguments.insert(0, role.to_owned());
        launch.name = role.to_owned();
        if role == "compact" {
            launch.arguments.retain(|flag| !flag.starts_with("--grpc.address"));
        }
        if role == "query-frontend" {
            (launch.arguments).retain(|flag| !flag.starts_with("--grpc.address") && !flag.starts_with("--data.dir"));
        }
        Ok(flags.iter().copied().fold(launch, Launch::with))
    }

    /// Starts a process and adds it to Prometheus's targets.
    pub(super) fn node(&self, role: &str, flags: &[&str]) -> Result<Server> {
        self.watch(self.launch(role, flags)?.start()?)
    }

    /// Adds `server` to Prometheus's targets, under the job name that the mixin expects.
    pub(super) fn watch(&self, server: Server) -> Result<Server> {
        self.watch_as(&server.launch().name.clone(), server)
    }

    /// Adds `server` to Prometheus's targets, under the job `thanos-NAME`.
    pub(super) fn watch_as(&self, name: &str, server: Server) -> Result<Server> {
        let mut targets = self.targets.borrow_mut();
        targets.push((format!("thanos-{name}"), server.launch().url.clone()));
        let group = |(job, url): &(String, Url)| json!({"targets": [url.authority], "labels": {"job": job}});
        self.file("targets.json", &Value::from_iter(targets.iter().map(group)).to_string())?;
        Ok(server)
    }

    /// The values of an instant query to the Prometheus.
    pub(super) fn values(&self, query: &str) -> Result<Vec<f64>> {
        let response = self.prometheus.api().instant(query, now_ms())?;
        Ok(response.series.iter().map(|series| series.samples[0].1).collect())
    }

    /// Returns the names of the alerts that are pending or firing in Prometheus; with `only_firing`, just the firing
    /// ones.
    pub(super) fn alerts(&self, only_firing: bool) -> Result<BTreeSet<String>> {
        let response: Value = serde_json::from_slice(&self.prometheus.api().get("/api/v1/alerts")?.body)?;
        let alerts = response["data"]["alerts"].as_array().context("no alerts")?.iter();
        let alerts = alerts.filter(|alert| !only_firing || alert["state"] == "firing");
        Ok(BTreeSet::from_iter(alerts.filter_map(|alert| {
            Some(alert["labels"]["alertname"].as_str()?.to_owned())
        })))
    }

    /// The alerts that the processes list for their Overview pages.
    pub(super) fn problems(&self) -> BTreeSet<String> {
        let mut problems = BTreeSet::new();
        for (_, url) in self.targets.borrow().iter() {
            let response = Client::new(url, &[], Duration::from_secs(5)).get("/api/v1/cluster/nodes");
            let body = response.map(|response| response.body).unwrap_or_default();
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();
            let nodes = body["data"].as_array().into_iter().flatten();
            let found = nodes.filter_map(|node| node["problems"].as_array()).flatten();
            problems.extend(found.filter_map(|problem| Some(problem["alert"].as_str()?.to_owned())));
        }
        problems
    }

    /// Waits until each process has been scraped a few times and the alerts have been evaluated on that.
    pub(super) fn settle(&self) -> Result<()> {
        eventually(|| {
            let scraped = self.values("count_over_time(up[1h]) >= 5")?.len();
            ensure!(scraped == self.targets.borrow().len(), "not all targets are scraped");
            Ok(())
        })
    }

    /// Checks that none of `alerts` is active, causes `fault`, and waits until each alert has fired and, if the
    /// Overview page can list it, has appeared there. Returns the result of `fault`, which is kept alive until then.
    pub(super) fn fires<T>(&self, alerts: &str, fault: impl FnOnce() -> Result<T>) -> Result<T> {
        let alerts = self.loaded(alerts);
        self.settle()?;
        eventually(|| {
            let active = &self.alerts(false)? & &alerts;
            ensure!(active.is_empty(), "active without their fault: {active:?}");
            Ok(())
        })?;
        let kept = fault()?;
        let (mut silent, mut unlisted) = (alerts.clone(), alerts.clone());
        unlisted.retain(|alert| alert.starts_with("Narthex") && !NOT_ON_OVERVIEW.contains(&&**alert));
        eventually(|| {
            silent = &silent - &self.alerts(true)?;
            if !unlisted.is_empty() {
                unlisted = &unlisted - &self.problems();
            }
            ensure!(
                silent.is_empty() && unlisted.is_empty(),
                "not fired: {silent:?}; not on an Overview page: {unlisted:?}"
            );
            Ok(())
        })?;
        self.seen.borrow_mut().extend(alerts);
        Ok(kept)
    }

    /// Calls `request` twice a second, at most, until the scenario ends.
    pub(super) fn repeat<T>(&self, mut request: impl FnMut() -> T + Send + 'static) {
        let running = Arc::downgrade(&self.running);
        thread::spawn(move || {
            while running.strong_count() > 0 {
                request();
                thread::sleep(Duration::from_millis(500));
            }
        });
    }

    pub(super) fn keep_writing(&self, server: &Server) {
        let url = server.launch().write_url();
        self.repeat(move || write(&url, "m", 0..60));
    }

    pub(super) fn keep_getting(&self, server: &Server, path: &str) {
        let (mut client, path) = (Client::new(&server.launch().url, &[], TIMEOUT), path.to_owned());
        self.repeat(move || client.get(&path));
    }

    fn logs(&self) -> String {
        let homes = fs::read_dir(self.dir.path()).into_iter().flatten().flatten();
        let files = homes.flat_map(|home| fs::read_dir(home.path()).into_iter().flatten().flatten());
        let logs = files.filter(|file| file.path().extension().is_some_and(|extension| extension == "log"));
        let tail = |file: fs::DirEntry| {
            let text = fs::read_to_string(file.path()).unwrap_or_default();
            let lines = Vec::from_iter(text.lines());
            let tail = lines[lines.len().saturating_sub(5)..].join("\n");
            format!("--- {}\n{tail}\n", file.file_name().display())
        };
        logs.map(tail).collect()
    }
}

pub(super) fn eventually<T>(attempt: impl FnMut() -> Result<T>) -> Result<T> {
    eventually_within(TIMEOUT, attempt)
}

/// Writes a sample of the metric `name` for each of `users`.
pub(super) fn write(url: &Url, name: &str, users: std::ops::Range<usize>) -> std::io::Result<Response> {
    let series = |user: usize| AnySeries::new(&[("__name__", name), ("user", &user.to_string())], &[(now_ms(), 1.0)]);
    Probe::new(url).push(&Vec::from_iter(users.map(series)))
}

pub(super) fn post(url: &Url, path: &str, body: &str) -> std::io::Result<Response> {
    Client::new(url, &[], Duration::from_secs(60)).post(path, "", body.as_bytes())
}

/// The flag `--NAME` with the gRPC address of `server`.
pub(super) fn grpc_flag(name: &str, server: &Server) -> String {
    format!("--{name}={}", server.launch().grpc_address())
}
