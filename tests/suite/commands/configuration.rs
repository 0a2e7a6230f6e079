//! Validation, precedence and reloading of settings.

use super::*;
use loadtest::harness::{process::free_address, wait::until};
use std::fs;

pub(super) const ANY_PORTS: [&str; 2] = ["--http.address=127.0.0.1:0", "--grpc.address=127.0.0.1:0"];

/// The binary, run in `dir` with an empty environment.
pub(super) fn narthex(dir: &Path) -> Command {
    let mut command = Command::new(NARTHEX);
    command.current_dir(dir).env_clear();
    command
}

/// Whether the command succeeded, and everything it printed.
pub(super) fn outcome(command: &mut Command) -> (bool, String) {
    let output = command.output().unwrap();
    (output.status.success(), text(&output.stdout) + &text(&output.stderr))
}

/// Starts a server with `c.yml` of `dir`, logging to `log`.
pub(super) fn serve(dir: &Path, arguments: &[&str]) -> Server {
    let (http, log) = (free_address(), fs::File::create(dir.join("log")).unwrap());
    let mut command = narthex(dir);
    command
        .args(arguments)
        .args(["--config.file=c.yml", ANY_PORTS[1], &format!("--http.address={http}")]);
    Server::started_by(command.stdout(log.try_clone().unwrap()).stderr(log), http)
}

/// Sends a request; `headers` are complete lines.
pub(super) fn send(server: &Server, target: &str, headers: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(server.http).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let length = body.len();
    let request =
        format!("{target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).unwrap();
    std::io::read_to_string(stream).unwrap()
}

#[test]
fn check_config_and_start_up_reject_the_same_files() {
    for (settings, phrase) in [
        ("log.level: warning", "log level"),
        ("limits.file: absent.yml", "absent.yml"),
        ("limits.file: /dev/zero", "limit of 16777216 bytes"),
        ("web.config.file: bad.yml", "bogus"),
        ("grpc.config.file: bad.yml", "bogus"),
        ("write.relabel-config-file: bad.yml", "expected a list"),
        ("selector.relabel-config: [{acton: keep}]", "did you mean \"action\""),
        ("ring.file: bad.yml", "ring file"),
        ("objstore.config: {type: BOGUS}", "FILESYSTEM"),
        ("endpoint: [nonsense]", "--endpoint"),
        ("endpoint: {tls: true, tls-ca: absent.pem}", "absent.pem"),
        ("tenant.default: a/b", "--tenant.default"),
        ("tenant.header: a b", "--tenant.header"),
        ("tenant.series-label: __name__", "--tenant.series-label"),
        ("cluster.advertise: a b", "--cluster.advertise"),
        ("store.cache-disk-bytes: 5 apples", "250MB"),
        ("data.dir: bad.yml", "Not a directory"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("bad.yml"), "bogus: 1").unwrap();
        fs::write(dir.path().join("c.yml"), settings).unwrap();
        for arguments in [
            ["check", "config", "c.yml"],
            ["--config.file=c.yml", ANY_PORTS[0], ANY_PORTS[1]],
        ] {
            let (ok, output) = outcome(narthex(dir.path()).args(arguments));
            assert!(!ok && output.contains(phrase), "{settings} {arguments:?}: {output}");
        }
    }
}

#[test]
fn check_config_writes_nothing_and_reports_unused_settings() {
    let dir = tempfile::tempdir().unwrap();
    let settings =
        "objstore.config: {type: filesystem, config: {directory: new}}\nring.file: r.json\nendpoint.tls-server-name: a";
    fs::write(dir.path().join("c.yml"), settings).unwrap();
    fs::write(
        dir.path().join("r.json"),
        r#"[{"endpoints": ["a:1"], "tenant": ["a"]}]"#,
    )
    .unwrap();
    let mut check = narthex(dir.path());
    let (ok, output) = outcome(check.args(["check", "config", "c.yml"]).env("NARTHEX_DATADIR", "x"));
    for phrase in [
        "--endpoint.tls is off",
        "did you mean NARTHEX_DATA_DIR",
        "did you mean \"tenants\"",
    ] {
        assert!(ok && output.contains(phrase), "{output}");
    }
    // The same file fails for a store gateway, which does not create a missing bucket directory.
    let (ok, output) = outcome(check.arg("--role=store"));
    assert!(!ok && output.contains("--ring.file has no effect"), "{output}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
}

#[test]
fn check_names_the_setting_that_has_a_malformed_address() {
    let dir = tempfile::tempdir().unwrap();
    let check = |settings: &str| {
        fs::write(dir.path().join("c.yml"), settings).unwrap();
        outcome(narthex(dir.path()).args(["check", "config", "c.yml"]))
    };
    let (ok, output) = check("cluster.advertise: a:1\ncluster.join: [a:1, 'http://b:1', '[::1]:1']");
    assert!(ok && output.contains("address 2 of --cluster.join"), "{output}");
    assert_eq!(output.matches("of --cluster.join").count(), 1, "{output}");

    let (ok, output) = check("cluster.advertise: https://user:hunter2@a:1");
    assert!(!ok && output.contains("--cluster.advertise"), "{output}");
    assert!(!output.contains("hunter2"), "{output}");

    fs::write(dir.path().join("a.yml"), "alertmanagers: [{static_configs: ['a:b']}]").unwrap();
    let (ok, output) = check("alertmanagers.config-file: a.yml");
    assert!(!ok && output.contains("alertmanagers"), "{output}");
    assert!(!output.contains("--endpoint"), "{output}");
}

#[test]
fn flags_override_the_file_and_tools_read_it() {
    let dir = tempfile::tempdir().unwrap();
    let settings = "label: [a=1, b=1]\nwal.sync: Never\nwrite.body-bytes-max: 2MB\nobjstore.config-file: absent.yml\n";
    fs::write(dir.path().join("c.yml"), settings).unwrap();
    let bucket = "{type: FILESYSTEM, config: {directory: wanted}}";
    let server = serve(dir.path(), &["--label=a=2", "--objstore.config", bucket]);
    let flags = send(&server, "GET /api/v1/status/flags", "", "");
    for value in ["\"b=1,a=2\"", "\"never\"", "\"2097152\""] {
        assert!(flags.contains(value), "{flags}");
    }

    let settings = format!(
        "objstore.config: {bucket}\ntenant.default: acme\nhttp.address: {}",
        server.http
    );
    fs::write(dir.path().join("c.yml"), settings).unwrap();
    let data = concat!(env!("CARGO_MANIFEST_DIR"), "/storage/tests/prometheus/3.5");
    for (arguments, phrase) in [
        (
            &["tools", "import", "--prometheus.data", data][..],
            "--http.address has no effect",
        ),
        (&["tools", "bucket", "ls"], "acme"),
        (&["healthcheck", "--timeout=60"], ""),
    ] {
        let (ok, output) = outcome(narthex(dir.path()).args(arguments).env("NARTHEX_CONFIG_FILE", "c.yml"));
        assert!(ok && output.contains(phrase), "{arguments:?}: {output}");
    }
}

#[test]
fn a_tool_names_the_settings_that_it_ignores_in_one_line() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("data/bucket")).unwrap();
    fs::write(dir.path().join("c.yml"), "cluster.zone: a\nquery.timeout: 1m\n").unwrap();
    let (ok, output) = outcome(narthex(dir.path()).args(["compact", "--config.file=c.yml"]));
    let warnings = Vec::from_iter(output.lines().filter(|line| line.contains("no effect")));
    let expected = "--cluster.zone, --query.timeout have no effect on `compact`";
    assert!(
        ok && matches!(&*warnings, [only] if only.contains(expected)),
        "{output}"
    );
}

#[test]
fn usage_errors_hide_urls_with_a_secret_and_quote_other_values() {
    let dir = tempfile::tempdir().unwrap();
    for (flag, shown) in [
        ("--tracing.endpoint=htp://127.0.0.1/?token=hunter2", "<hidden>"),
        ("--tracing.endpoint=redis://:hunter2", "<hidden>"),
        ("--tracing.endpoint=htp://127.0.0.1:4318", "htp://127.0.0.1:4318"),
    ] {
        let (ok, output) = outcome(narthex(dir.path()).arg(flag));
        assert!(!ok && output.contains(shown) && !output.contains("hunter2"), "{output}");
    }
}

#[test]
fn reloads_reject_emptied_and_truncated_files() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
    write(
        "c.yml",
        "limits.file: limits.yml\nwrite.relabel-config-file: rules.yml\n",
    );
    write("limits.yml", "default:\n  active_series_max: 5000\n");
    write("rules.yml", "- {action: labeldrop, regex: a}\n");
    let server = serve(dir.path(), &[]);
    for (limits, rules, applied) in [("default:\n  active_series_max: 5", "", 0), ("{}", "[]", 1)] {
        write("limits.yml", limits);
        write("rules.yml", rules);
        for file in ["limits", "relabelling"] {
            let metric = format!("narthex_config_last_reload_successful{{file=\"{file}\"}} {applied}");
            until(&metric, || send(&server, "GET /metrics", "", "").contains(&metric)).unwrap();
        }
    }
}

#[test]
fn an_invalid_request_body_leaves_ring_limits_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("c.yml"), "").unwrap();
    let server = serve(dir.path(), &["receive"]);
    for (body, status, phrase) in [
        (
            r#"{"tenant":"t","limits":{"request_bytes_max":"1KB"},"force":true}"#,
            200,
            "force has no effect",
        ),
        (
            r#"{"tenant":"t","limits":{"active_serie_max":6}}"#,
            422,
            "active_series_max",
        ),
        (r#"{"tenant":"t","tenant":"u"}"#, 400, "duplicate key"),
        ("", 400, "invalid request body"),
        (&" ".repeat((2 << 20) + 1), 413, "limit of 2097152 bytes"),
    ] {
        let response = send(
            &server,
            "POST /api/v1/cluster/ring/limits",
            "Content-Type: application/json\r\n",
            body,
        );
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")) && response.contains(phrase),
            "{response}"
        );
    }
    assert!(send(&server, "GET /api/v1/cluster/ring", "", "").contains(r#""request_bytes_max":1024"#));
}

#[test]
fn an_oversized_url_is_rejected_with_the_limit() {
    let dir = tempfile::tempdir().unwrap();
    let target = format!("GET /api/v1/query?query={}", "a".repeat(2 << 20));
    let response = send(&start(dir.path(), &[]), &target, "", "");
    assert!(
        response.starts_with("HTTP/1.1 414") && response.contains("limit of 1108576 bytes"),
        "{response}"
    );
}
