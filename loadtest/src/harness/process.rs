//! Starts and stops the servers for tests and benchmarks: Narthex and any installed peers.
//!
//! Each server listens on a free loopback port, keeps its data and log in a directory that the caller owns, and is
//! killed when its [`Server`] is dropped.

use crate::harness::{
    api::Api,
    http::{Client, Url},
    meter::Usage,
    probe::Probe,
};
use anyhow::{Context, bail, ensure};
use std::{
    fs::{File, OpenOptions},
    io,
    net::SocketAddr,
    ops::{Deref, DerefMut},
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

pub use crate::harness::ports::{free_address, free_port};

/// Debian's Prometheus.
pub const PROMETHEUS: &str = "/usr/bin/prometheus";
/// Debian's tool for Prometheus's blocks and rules.
pub const PROMTOOL: &str = "/usr/bin/promtool";
/// Debian's node exporter.
pub const NODE_EXPORTER: &str = "/usr/bin/prometheus-node-exporter";
/// Debian's VictoriaMetrics.
pub const VICTORIA_METRICS: &str = "/usr/bin/victoria-metrics";

/// Timeout for a server to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings for starting or restarting a server.
#[derive(Debug, Clone)]
pub struct Launch {
    /// The name used in messages and for the log file.
    pub name: String,
    /// The program.
    pub binary: PathBuf,
    /// The command-line arguments.
    pub arguments: Vec<String>,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
    /// The base URL of the HTTP listener.
    pub url: Url,
    /// Path of the readiness endpoint.
    pub ready_path: &'static str,
    /// Path of the remote write endpoint.
    pub write_path: &'static str,
    /// The file to which standard output and error are appended.
    pub log: PathBuf,
    /// The data directory.
    pub data: PathBuf,
}

impl Launch {
    /// A single Narthex process with its data in `dir/data`. It runs [`narthex_binary`].
    pub fn narthex(dir: &Path) -> anyhow::Result<Self> {
        let grpc = free_port()?;
        let mut launch = Self::new("narthex", narthex_binary()?, dir, "/-/ready", "/api/v1/write")?;
        launch.arguments = vec![
            format!("--data.dir={}", launch.data.display()),
            format!("--http.address={}", launch.url.authority),
            format!("--grpc.address=127.0.0.1:{grpc}"),
        ];
        Ok(launch)
    }

    /// Debian's Prometheus with the given configuration and its remote write receiver enabled.
    pub fn prometheus(dir: &Path, configuration: &str) -> anyhow::Result<Self> {
        let mut launch = Self::new("prometheus", PROMETHEUS.into(), dir, "/-/ready", "/api/v1/write")?;
        let file = dir.join("prometheus.yml");
        std::fs::write(&file, configuration).with_context(|| format!("write {}", file.display()))?;
        launch.arguments = vec![
            format!("--config.file={}", file.display()),
            format!("--storage.tsdb.path={}", launch.data.display()),
            format!("--web.listen-address={}", launch.url.authority),
            "--web.enable-remote-write-receiver".to_owned(),
            "--web.enable-admin-api".to_owned(),
        ];
        Ok(launch)
    }

    /// Returns the launch settings for Debian's VictoriaMetrics.
    pub fn victoria_metrics(dir: &Path) -> anyhow::Result<Self> {
        let mut launch = Self::new(
            "victoria-metrics",
            VICTORIA_METRICS.into(),
            dir,
            "/health",
            "/api/v1/write",
        )?;
        launch.arguments = vec![
            format!("-storageDataPath={}", launch.data.display()),
            format!("-httpListenAddr={}", launch.url.authority),
        ];
        Ok(launch)
    }

    /// Returns the launch settings for a single Thanos Receive without a bucket.
    pub fn thanos_receive(binary: &Path, dir: &Path) -> anyhow::Result<Self> {
        let mut launch = Self::new("thanos-receive", binary.to_owned(), dir, "/-/ready", "/api/v1/receive")?;
        let [write, grpc, capnp] = [free_port()?, free_port()?, free_port()?];
        launch.arguments = vec![
            "receive".to_owned(),
            format!("--tsdb.path={}", launch.data.display()),
            "--label=receive_replica=\"0\"".to_owned(),
            format!("--http-address={}", launch.url.authority),
            format!("--remote-write.address=127.0.0.1:{write}"),
            format!("--grpc-address=127.0.0.1:{grpc}"),
            format!("--receive.capnproto-address=127.0.0.1:{capnp}"),
        ];
        Ok(launch)
    }

    /// Returns the launch settings for Debian's node exporter.
    pub fn node_exporter(dir: &Path) -> anyhow::Result<Self> {
        let mut launch = Self::new("node-exporter", NODE_EXPORTER.into(), dir, "/metrics", "")?;
        launch.arguments = vec![format!("--web.listen-address={}", launch.url.authority)];
        Ok(launch)
    }

    /// Returns the launch settings that run this program as the minimal receiver in [`crate::benchmark::floor`].
    pub fn floor(dir: &Path) -> anyhow::Result<Self> {
        let program = std::env::current_exe().context("find the running executable")?;
        let mut launch = Self::new("floor", program, dir, "/", "/api/v1/write")?;
        launch.arguments = vec![
            "floor".to_owned(),
            format!("--address={}", launch.url.authority),
            format!("--dir={}", launch.data.display()),
        ];
        Ok(launch)
    }

    fn new(
        name: &str,
        binary: PathBuf,
        dir: &Path,
        ready_path: &'static str,
        write_path: &'static str,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            name: name.to_owned(),
            binary,
            arguments: Vec::new(),
            environment: Vec::new(),
            url: Url::parse(&format!("http://127.0.0.1:{}", free_port()?))?,
            ready_path,
            write_path,
            log: dir.join(format!("{name}.log")),
            data: dir.join("data"),
        })
    }

    /// Appends an argument.
    pub fn with(mut self, argument: &str) -> Self {
        self.arguments.push(argument.to_owned());
        self
    }

    /// Address of the remote write endpoint.
    pub fn write_url(&self) -> Url {
        // Thanos Receive has a listener of its own for remote write.
        let own = self
            .arguments
            .iter()
            .find_map(|argument| argument.strip_prefix("--remote-write.address="));
        let own = own.and_then(|address| Url::parse(&format!("http://{address}")).ok());
        own.as_ref().unwrap_or(&self.url).join(self.write_path)
    }

    /// The gRPC address of a Narthex process; empty for other programs.
    pub fn grpc_address(&self) -> &str {
        let mut arguments = self.arguments.iter();
        let address = arguments.find_map(|argument| argument.strip_prefix("--grpc.address="));
        address.unwrap_or_default()
    }

    /// Returns the command line for messages and reports, with the program's base name and `DIR` for the run's
    /// directory.
    pub fn command_line(&self) -> String {
        let program = self.binary.file_name().unwrap_or_default().display();
        let line = format!("{program} {}", self.arguments.join(" "));
        let dir = self.data.parent().map(|dir| dir.display().to_string());
        match dir.filter(|dir| !dir.is_empty()) {
            Some(dir) => line.replace(&dir, "DIR"),
            None => line,
        }
    }

    /// Starts the server and waits until it is ready.
    pub fn start(&self) -> anyhow::Result<Server> {
        let mut server = self.spawn()?;
        server.wait_ready(READY_TIMEOUT)?;
        Ok(server)
    }

    /// Starts the server and does not wait.
    pub fn spawn(&self) -> anyhow::Result<Server> {
        let (name, binary) = (&self.name, self.binary.display());
        ensure!(self.binary.exists(), "{name} is not installed: there is no {binary}");
        let log = OpenOptions::new().create(true).append(true).open(&self.log);
        let log = log.with_context(|| format!("open log {}", self.log.display()))?;
        let log_reader = File::open(&self.log).ok();
        let mut command = Command::new(&self.binary);
        command
            .args(&self.arguments)
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = Process::spawn(&mut command).with_context(|| format!("start {}", self.command_line()))?;
        Ok(Server {
            child,
            launch: self.clone(),
            log_reader,
        })
    }
}

/// A running server, killed when dropped.
pub struct Server {
    child: Process,
    launch: Launch,
    /// Kept open for the report of an abort, because the directory may be removed before the server is dropped.
    log_reader: Option<File>,
}

impl Server {
    /// Returns the settings that the server was started with.
    pub fn launch(&self) -> &Launch {
        &self.launch
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the resource usage so far.
    pub fn usage(&self) -> anyhow::Result<Usage> {
        Usage::of(self.pid())
    }

    /// Returns a client for the query API.
    pub fn api(&self) -> Api {
        Api::new(&self.launch.url, &[], Duration::from_secs(60))
    }

    /// Returns a client for single remote write requests.
    pub fn probe(&self) -> Probe {
        Probe::new(&self.launch.write_url())
    }

    /// Returns whether the process is still running.
    pub fn is_alive(&mut self) -> anyhow::Result<bool> {
        Ok(self.child.try_wait()?.is_none())
    }

    /// Waits until the server is ready. Fails if it exits or `timeout` passes first.
    pub fn wait_ready(&mut self, timeout: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + timeout;
        let mut client = Client::new(&self.launch.url, &[], Duration::from_secs(5));
        let name = self.launch.name.clone();
        loop {
            let response = client.get(self.launch.ready_path);
            if response.as_ref().is_ok_and(|response| response.status == 200) {
                return Ok(());
            }
            if let Some(status) = self.child.try_wait()? {
                bail!(
                    "{name} ended with {status} before it was ready; its log ends:\n{}",
                    self.log_tail()
                );
            }
            if Instant::now() > deadline {
                let last = response
                    .map(|response| response.status.to_string())
                    .unwrap_or_else(|error| error.to_string());
                bail!(
                    "{name} is not ready after {timeout:?} ({last}); its log ends:\n{}",
                    self.log_tail()
                );
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Waits for the process to exit.
    pub fn wait_end(&mut self, timeout: Duration) -> anyhow::Result<ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            if Instant::now() > deadline {
                bail!(
                    "{} still runs after {timeout:?}; its log ends:\n{}",
                    self.launch.name,
                    self.log_tail()
                );
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Kills the process with SIGKILL, to simulate a crash.
    pub fn kill(mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(mut self, timeout: Duration) -> anyhow::Result<ExitStatus> {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).context("send SIGTERM")?;
        self.wait_end(timeout)
    }

    /// Returns the whole log, including earlier starts.
    pub fn log(&self) -> String {
        std::fs::read(&self.launch.log)
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    /// The last lines of the log.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.child.has_aborted() {
            let log = self.log_reader.take().and_then(|file| io::read_to_string(file).ok());
            eprintln!("{} aborted; its log:\n{}", self.launch.name, log.unwrap_or_default());
        }
    }
}

/// A child process, killed when dropped. For tests that need more control over the command than [`Launch`] gives.
///
/// A debug build of Narthex aborts on a possible deadlock. A ring tolerates that, so in debug builds dropping a process
/// that has aborted panics.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts `command`. If it has a flag for rules, they see fresh samples, unless `--rule-query-offset` says otherwise.
    /// Rules from a settings file have the default offset.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        if (command.get_args()).any(|argument| argument.as_encoded_bytes().starts_with(b"--rule")) {
            command.env("NARTHEX_RULE_QUERY_OFFSET", "0s");
        }
        command.spawn().map(Self)
    }

    fn has_aborted(&mut self) -> bool {
        let signal = self.0.try_wait().ok().flatten().and_then(|status| status.signal());
        signal == Some(rustix::process::Signal::ABORT.as_raw())
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Errors only mean that the process has already been reaped.
        let _ = self.0.kill();
        let _ = self.0.wait();
        debug_assert!(
            !self.has_aborted() || thread::panicking(),
            "process {} aborted",
            self.0.id()
        );
    }
}

/// Returns the command that runs the binary under test with `arguments`, on the given data directory and addresses.
pub fn narthex_command(arguments: &[&str], data: &Path, http: SocketAddr, grpc: SocketAddr) -> Command {
    let mut command = Command::new(narthex_binary().expect("the binary is built"));
    command.args(arguments).arg("--data.dir").arg(data);
    command.args([format!("--http.address={http}"), format!("--grpc.address={grpc}")]);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// The binary under test: `NARTHEX_BIN`, or the one that `cargo test` has built, or else `target/release/narthex`.
pub fn narthex_binary() -> anyhow::Result<PathBuf> {
    let binary = match std::env::var_os("NARTHEX_BIN").or_else(|| std::env::var_os("CARGO_BIN_EXE_narthex")) {
        Some(path) => PathBuf::from(path),
        None => {
            let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
            let target = std::env::var_os("CARGO_TARGET_DIR").map(PathBuf::from);
            target
                .unwrap_or_else(|| manifest.with_file_name("target"))
                .join("release/narthex")
        }
    };
    ensure!(
        binary.is_file(),
        "there is no narthex binary at {}: run `cargo build --release` first, or name one in NARTHEX_BIN",
        binary.display()
    );
    Ok(binary)
}

/// Finds a newer peer than Debian's, at `$NARTHEX_PEERS/NAME*/usr/bin/NAME`.
pub fn newer_peer(name: &str) -> Option<PathBuf> {
    let folder = PathBuf::from(std::env::var_os("NARTHEX_PEERS")?);
    let mut found: Vec<PathBuf> = std::fs::read_dir(folder)
        .ok()?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| {
            path.file_name()
                .is_some_and(|folder| folder.to_string_lossy().starts_with(name))
        })
        .map(|path| path.join("usr/bin").join(name))
        .filter(|path| path.is_file())
        .collect();
    found.sort();
    found.pop()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "aborted")]
    fn aborted_process_fails_the_test() {
        let mut process = Process::spawn(Command::new("sh").args(["-c", "ulimit -c 0; kill -ABRT $$"])).unwrap();
        process.wait().unwrap();
    }

    #[test]
    fn early_exit_error_includes_status_and_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut launch = Launch::new("shell", "/bin/sh".into(), dir.path(), "/", "/").unwrap();
        launch.arguments = vec!["-c".to_owned(), "echo no disk left >&2; exit 3".to_owned()];
        let error = launch.start().err().unwrap().to_string();
        assert!(
            error.contains("exit status: 3") && error.contains("no disk left"),
            "{error}"
        );
    }

    #[test]
    fn sigterm_reaches_the_process_and_drop_kills_it() {
        let dir = tempfile::tempdir().unwrap();
        let mut launch = Launch::new("shell", "/bin/sh".into(), dir.path(), "/", "/").unwrap();
        launch.arguments = vec![
            "-c".to_owned(),
            "trap 'exit 7' TERM; echo up; while :; do sleep 0.05; done".to_owned(),
        ];
        let server = launch.spawn().unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        while !server.log().contains("up") {
            assert!(Instant::now() < deadline, "the shell does not start");
            thread::sleep(Duration::from_millis(5));
        }
        assert_eq!(server.terminate(Duration::from_secs(10)).unwrap().code(), Some(7));
        let pid = launch.spawn().unwrap().pid();
        assert!(Usage::of(pid).is_err(), "process {pid} outlived its handle");
    }

    #[test]
    fn missing_binary_error_includes_path() {
        let dir = tempfile::tempdir().unwrap();
        let launch = Launch::new("thing", "/nonexistent/thing".into(), dir.path(), "/", "/").unwrap();
        let error = launch.start().err().unwrap().to_string();
        assert!(error.contains("/nonexistent/thing"), "{error}");
    }
}
