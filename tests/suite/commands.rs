//! Tests the commands in the README with the real binary, against a real process on loopback.
#![expect(
    clippy::disallowed_methods,
    reason = "a test that starts processes and waits for them"
)]

mod configuration;

use loadtest::harness::{
    process::{Process, free_address, narthex_command},
    wait::until,
};
use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::{Command, Output, Stdio},
    time::Duration,
};

const NARTHEX: &str = env!("CARGO_BIN_EXE_narthex");

/// A server process that is killed when dropped.
struct Server {
    child: Process,
    http: SocketAddr,
}

impl Server {
    /// Runs a command that listens on `http`, and waits until it is ready.
    fn started_by(command: &mut Command, http: SocketAddr) -> Self {
        let server = Server {
            child: Process::spawn(command).unwrap(),
            http,
        };
        server.wait_ready();
        server
    }

    fn wait_ready(&self) {
        let is_ok = |response: String| response.starts_with("HTTP/1.1 200");
        until("it is ready", || {
            request(self.http, "GET", "/-/ready").is_some_and(is_ok)
        })
        .unwrap();
    }
}

/// Starts a process on free ports and waits until it is ready.
fn start(data: &Path, flags: &[&str]) -> Server {
    let (http, grpc) = (free_address(), free_address());
    Server::started_by(&mut narthex_command(flags, data, http, grpc), http)
}

/// Sends a request without a body; `None` if the connection fails.
fn request(address: SocketAddr, method: &str, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(20))).ok()?;
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    )
    .ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response)
}

fn run(arguments: &[&str]) -> Output {
    Command::new(NARTHEX).args(arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn healthcheck_reports_whether_the_process_is_ready() {
    let data = tempfile::tempdir().unwrap();
    let server = start(data.path(), &[]);
    let url = format!("http://{}/-/ready", server.http);
    let output = run(&["healthcheck", "--url", &url]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    let output = run(&["healthcheck", &format!("--http.address={}", server.http)]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    drop(server);
    let output = run(&["healthcheck", "--url", &url, "--timeout", "1"]);
    assert!(!output.status.success());
    assert!(text(&output.stderr).contains(&url), "{}", text(&output.stderr));
}

#[test]
fn cut_is_rejected_unless_the_admin_api_is_enabled() {
    let data = tempfile::tempdir().unwrap();
    let server = start(&data.path().join("off"), &[]);
    let output = run(&["tools", "cut", "--server", &format!("http://{}", server.http)]);
    assert!(!output.status.success());
    assert!(
        text(&output.stderr).contains("--web.enable-admin-api"),
        "{}",
        text(&output.stderr)
    );

    let server = start(&data.path().join("on"), &["--web.enable-admin-api"]);
    let output = run(&["tools", "cut", "--server", &format!("http://{}", server.http)]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert_eq!(text(&output.stdout), "0 blocks cut and uploaded\n");
}

#[test]
fn promqltest_counts_results_and_lists_failures() {
    let dir = tempfile::tempdir().unwrap();
    let script = dir.path().join("mixed.test");
    let good = "load 1m\n  requests_total{job=\"a\"} 0+60x10\n\neval instant at 10m rate(requests_total[5m])\n  {job=\"a\"} 1\n";
    std::fs::write(
        &script,
        format!("{good}\neval instant at 10m requests_total\n  requests_total{{job=\"a\"}} 1\n"),
    )
    .unwrap();
    let folder = dir.path().to_str().unwrap();
    let output = run(&["tools", "promqltest", folder, "--list-failures"]);
    assert_eq!(output.status.code(), Some(1));
    let printed = text(&output.stdout);
    assert_eq!(printed.lines().last(), Some("1 passed, 1 failed"), "{printed}");
    assert!(printed.contains("mixed.test:7: requests_total"), "{printed}");

    std::fs::write(&script, good).unwrap();
    let output = run(&["tools", "promqltest", script.to_str().unwrap()]);
    assert!(output.status.success());
    assert_eq!(text(&output.stdout).lines().last(), Some("1 passed, 0 failed"));
}

#[test]
fn settings_file_is_validated_by_check_config_and_applied_at_start_up() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("narthex.yml");
    std::fs::write(&file, "web.enable-admin-api: true\nlabel: [region=eu]\n").unwrap();
    let path = file.to_str().unwrap();
    assert!(run(&["check", "config", path]).status.success());
    let server = start(&dir.path().join("data"), &["--config.file", path]);
    let flags = request(server.http, "GET", "/api/v1/status/flags").unwrap();
    assert!(
        flags.contains(r#""label":"region=eu""#) && flags.contains(r#""web.enable-admin-api":"true""#),
        "{flags}"
    );

    std::fs::write(&file, "query: {timout: 3s}\n").unwrap();
    let output = run(&["check", "config", path]);
    assert!(!output.status.success());
    assert!(
        text(&output.stderr).contains("query.timeout"),
        "{}",
        text(&output.stderr)
    );
    assert!(!run(&["--config.file", path]).status.success());
}

#[test]
fn credentials_for_http_are_refused_beside_an_open_grpc_port() {
    let dir = tempfile::tempdir().unwrap();
    let web = "bearer_tokens: [{name: a, token: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa, roles: [read]}]";
    std::fs::write(dir.path().join("web.yml"), web).unwrap();
    let (image, tokens) = ("grpc.peer-address: ':10901'", "web.config.file: web.yml");
    let ring = "cluster.join: ['a:10901']\ncluster.advertise: 'a:10901'";
    let open = "grpc.address: ':10901'";
    for (role, settings, is_refused) in [
        ("all", vec![tokens, open], true),
        ("sidecar", vec![tokens, open], true),
        ("all", vec![tokens, "cluster.capnproto-address: ':19391'"], true),
        ("all", vec![tokens, open, "grpc.allow-unauthenticated: true"], false),
        ("all", vec![open], false),
        ("all", vec![tokens, image], false),
        ("all", vec![tokens, image, ring], true),
        ("all", vec![image, ring], false),
        ("query", vec![tokens, image, "endpoint: ['a:10901']"], true),
        ("receive", vec![tokens, image, "grpc.address: '127.0.0.1:10901'"], false),
    ] {
        std::fs::write(dir.path().join("narthex.yml"), settings.join("\n")).unwrap();
        let mut command = Command::new(NARTHEX);
        command.args(["check", "config", "narthex.yml"]).current_dir(dir.path());
        command.args((role != "all").then(|| format!("--role={role}")));
        let output = command.output().unwrap();
        let said = text(&output.stderr);
        let outcome = (!output.status.success(), said.contains("--grpc.allow-unauthenticated"));
        assert_eq!(outcome, (is_refused, is_refused), "{role} {settings:?}: {said}");
    }
}

#[test]
fn version_index_page_and_metrics_have_the_expected_content() {
    let output = run(&["--version"]);
    let expected = concat!("narthex ", env!("CARGO_PKG_VERSION"), " (commit ");
    assert!(text(&output.stdout).starts_with(expected), "{}", text(&output.stdout));
    let data = tempfile::tempdir().unwrap();
    let server = start(data.path(), &[]);
    let page = request(server.http, "GET", "/").unwrap();
    assert!(
        page.contains(&format!("url: http://{}/api/v1/write", server.http)),
        "{page}"
    );
    let metrics = request(server.http, "GET", "/metrics").unwrap();
    assert!(
        metrics.contains("# TYPE narthex_build_info gauge") && !metrics.contains("# EOF"),
        "{metrics}"
    );
}

/// Output can become unwritable: a closed terminal, `| head`, or a log on a full disk.
#[test]
fn server_runs_and_stops_cleanly_with_closed_stdout_and_stderr() {
    let data = tempfile::tempdir().unwrap();
    let (http, grpc) = (free_address(), free_address());
    let mut command = narthex_command(&["--log.level=debug"], data.path(), http, grpc);
    let child = Process::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped())).unwrap();
    let mut server = Server { child, http };
    drop((server.child.stdout.take(), server.child.stderr.take()));
    server.wait_ready();
    let stopped = Command::new("kill")
        .arg(server.child.id().to_string())
        .status()
        .unwrap();
    assert!(stopped.success());
    until("it has ended", || server.child.try_wait().unwrap().is_some()).unwrap();
    let status = server.child.wait().unwrap();
    assert!(status.success(), "{status}");
}

#[test]
fn startup_errors_say_how_to_fix_the_problem() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let data = tempfile::tempdir().unwrap();
    let data = data.path().to_str().unwrap();
    let cases: [(&[&str], &str); 4] = [
        (&["--http.address", &taken], "another process uses this port"),
        (&["--http.address", "192.0.2.1:1"], "no such address"),
        (&["--http.address", "nowhere"], "localhost:10902"),
        (&["--log.level", "warning"], "invalid log level"),
    ];
    for (flags, advice) in cases {
        let output = run(&[&["--data.dir", data, "--grpc.address", "127.0.0.1:0"][..], flags].concat());
        assert!(!output.status.success(), "{flags:?}");
        let stderr_text = text(&output.stderr);
        assert!(stderr_text.contains(advice), "{flags:?}: {stderr_text}");
    }
    // A store gateway that cannot cache index headers would return empty results, so it must not start.
    let file = tempfile::NamedTempFile::new().unwrap();
    let file = file.path().to_str().unwrap();
    let bucket = format!("type: FILESYSTEM\nconfig: {{directory: {data:?}}}");
    let output = run(&["store", "--data.dir", file, "--objstore.config", &bucket]);
    let stderr_text = text(&output.stderr);
    assert!(
        !output.status.success() && stderr_text.contains(&format!("write to {file}/gateway")),
        "{stderr_text}"
    );
}

#[test]
fn tools_find_the_process_and_bucket_from_the_environment() {
    let data = tempfile::tempdir().unwrap();
    let server = start(data.path(), &[]);
    let run = |arguments: &[&str]| {
        let mut command = Command::new(NARTHEX);
        command
            .env("NARTHEX_DATA_DIR", data.path())
            .env("NARTHEX_HTTP_ADDRESS", format!(":{}", server.http.port()));
        command.args(arguments).output().unwrap()
    };
    for arguments in [&["healthcheck"][..], &["tools", "bucket", "ls"]] {
        let output = run(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
    }
    let elsewhere = run(&["tools", "bucket", "ls", "--data.dir", "/nowhere"]);
    assert!(text(&elsewhere.stderr).contains("--objstore.config-file"));
    let lost = request(server.http, "POST", "/api/put").unwrap();
    assert!(
        lost.starts_with("HTTP/1.1 404") && lost.contains("/api/v1/write"),
        "{lost}"
    );
}

/// Checks that the systemd unit is well-formed, and that its command starts with settings from the environment.
#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_unit_is_valid_and_its_command_starts() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let unit = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/systemd/narthex.service")).unwrap();
    let unit = unit
        .replace("/usr/local/bin/narthex", NARTHEX)
        .replace("/var/lib/narthex", data.to_str().unwrap());
    let path = dir.path().join("narthex.service");
    std::fs::write(&path, &unit).unwrap();
    let output = Command::new("systemd-analyze")
        .args(["verify", "--recursive-errors=no"])
        .arg(&path)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));

    let command = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
    let mut words = command.split(' ');
    let (http, grpc) = (free_address(), free_address());
    let mut command = Command::new(words.next().unwrap());
    command
        .args(words)
        .env("NARTHEX_HTTP_ADDRESS", http.to_string())
        .env("NARTHEX_GRPC_ADDRESS", grpc.to_string());
    let _server = Server::started_by(&mut command, http);
    assert!(data.is_dir());
}
