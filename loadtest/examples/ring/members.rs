//! Starts the rings, and reads what their members use.

use anyhow::{Context as _, Result, ensure};
use loadtest::harness::{
    meter::cpu_time,
    process::{Launch, Server, narthex_binary},
};
use serde_json::json;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

pub(crate) const COPIES: usize = 3;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);
const MEMORY_MIB: usize = 128;

/// What a ring is made of.
pub(crate) enum Product {
    Current,
    /// Another binary of Narthex.
    Released(PathBuf),
    Thanos(PathBuf),
}

impl Product {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Product::Current => "Narthex",
            Product::Released(_) => "Released",
            Product::Thanos(_) => "Thanos",
        }
    }

    pub(crate) fn binary(&self) -> Result<PathBuf> {
        match self {
            Product::Current => narthex_binary(),
            Product::Released(binary) | Product::Thanos(binary) => Ok(binary.clone()),
        }
    }

    /// Starts a ring in which member `n` is in zone `n % COPIES`.
    pub(crate) fn start(&self, dir: &Path, size: usize) -> Result<Vec<Server>> {
        self.start_with_memory(dir, size, MEMORY_MIB)
    }

    /// Like [`Self::start`], with this memory limit for each member of Narthex.
    pub(crate) fn start_with_memory(&self, dir: &Path, size: usize, mib: usize) -> Result<Vec<Server>> {
        let homes = Vec::from_iter((0..size).map(|number| dir.join(format!("member{number}"))));
        homes.iter().try_for_each(fs::create_dir)?;
        match self {
            Product::Current | Product::Released(_) => start_narthex(&self.binary()?, dir, &homes, mib),
            Product::Thanos(binary) => start_thanos(binary, dir, &homes),
        }
    }
}

fn start_narthex(binary: &Path, dir: &Path, homes: &[PathBuf], mib: usize) -> Result<Vec<Server>> {
    let bucket = json!({"type": "FILESYSTEM", "config": {"directory": dir.join("bucket")}});
    let mut ring: Vec<Server> = Vec::new();
    for (number, home) in homes.iter().enumerate() {
        let mut launch = Launch::narthex(home)?;
        binary.clone_into(&mut launch.binary);
        launch.arguments.insert(0, "receive".to_owned());
        launch.arguments.extend([
            format!("--objstore.config={bucket}"),
            format!("--memory.limit={mib}MiB"),
            "--web.enable-admin-api".to_owned(),
            format!("--cluster.zone=zone{}", number % COPIES),
            match ring.first() {
                Some(founder) => format!("--cluster.join={}", founder.launch().grpc_address()),
                None => format!("--cluster.replication-factor={}", COPIES.min(homes.len())),
            },
        ]);
        ring.push(launch.start()?);
    }
    let wait = ["tools", "ring", "wait", "--server", &ring[0].launch().url.authority];
    let output = Command::new(binary).args(wait).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(ring)
}

fn start_thanos(binary: &Path, dir: &Path, homes: &[PathBuf]) -> Result<Vec<Server>> {
    let launches = homes.iter().map(|home| Launch::thanos_receive(binary, home));
    let (launches, file) = (launches.collect::<Result<Vec<_>>>()?, dir.join("hashrings.json"));
    let address = |launch: &Launch| {
        let mut arguments = launch.arguments.iter();
        arguments.find_map(|argument| Some(argument.strip_prefix("--grpc-address=")?.to_owned()))
    };
    let endpoint = |(number, launch)| json!({"address": address(launch), "az": format!("zone{}", number % COPIES)});
    let endpoints = Vec::from_iter(launches.iter().enumerate().map(endpoint));
    fs::write(
        &file,
        json!([{"algorithm": "ketama", "endpoints": endpoints}]).to_string(),
    )?;
    let start = |mut launch: Launch| {
        launch.arguments.extend([
            format!(
                "--receive.local-endpoint={}",
                address(&launch).context("a gRPC address")?
            ),
            format!("--receive.hashrings-file={}", file.display()),
            format!("--receive.replication-factor={}", COPIES.min(homes.len())),
            "--receive-forward-timeout=2m".to_owned(),
        ]);
        launch.start()
    };
    launches.into_iter().map(start).collect()
}

/// Returns the CPU seconds that the members use during `work`, beyond `idle` for each second that it takes.
pub(crate) fn cpu_of(ring: &[Server], idle: f64, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let total = || -> Result<Duration> { ring.iter().map(|member| cpu_time(member.pid())).sum() };
    let (before, began) = (total()?, Instant::now());
    work()?;
    Ok(total()?.saturating_sub(before).as_secs_f64() - idle * began.elapsed().as_secs_f64())
}

/// Returns the CPU seconds that the members use per second while they get no requests for `time`.
pub(crate) fn idle_cpu(ring: &[Server], time: Duration) -> Result<f64> {
    let sleep = || {
        std::thread::sleep(time);
        Ok(())
    };
    Ok(cpu_of(ring, 0.0, sleep)? / time.as_secs_f64())
}

/// Returns the sum of a member's metrics whose name and labels are among the `series`.
pub(crate) fn metric(member: &Server, series: &[String]) -> Result<f64> {
    let page = member.api().get("/metrics")?.text();
    let samples = page.lines().filter_map(|line| line.rsplit_once(' '));
    let values = samples.filter(|(name, _)| series.iter().any(|wanted| wanted == name));
    values.map(|(_, value)| Ok(value.parse::<f64>()?)).sum()
}
