//! What guides an operator: help, start-up messages, and reports that name their cause.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use crate::{
    interop::fleet::TIMEOUT,
    peers::{narthex, run},
};
use anyhow::{Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    http::Client,
    process::{Launch, Server, narthex_binary},
    wait::{eventually, until},
};
use std::{fs, os::unix::net::UnixDatagram, path::Path, process::Command};

const TOKENS: &str = "bearer_tokens: [{name: team-shop, token: secret, roles: [read]}]";

pub(crate) fn start(home: &Path, role: &str, flags: &[&str]) -> Result<Server> {
    let mut launch = Launch::narthex(&tempfile::tempdir_in(home)?.keep())?;
    launch.arguments.insert(0, role.to_owned());
    flags.iter().fold(launch, |launch, flag| launch.with(flag)).start()
}

pub(crate) fn file(dir: &Path, name: &str, text: &str) -> Result<String> {
    fs::create_dir_all(dir)?;
    fs::write(dir.join(name), text)?;
    Ok(dir.join(name).display().to_string())
}

pub(crate) fn await_problem(server: &Server, parts: &[&str]) -> Result<()> {
    eventually(|| {
        let nodes = server.api().get("/api/v1/cluster/nodes")?.text();
        ensure!(parts.iter().all(|part| nodes.contains(part)), "{nodes}");
        Ok(())
    })
}

#[test]
fn short_help_has_about_ten_flags_and_two_valid_examples() -> Result<()> {
    let help = |line: &str, flag| narthex(&Vec::from_iter(line.split_whitespace().chain([flag])));
    let flags = |text: &str| text.lines().filter(|line| line.starts_with("      --")).count();
    for role in [
        "",
        "receive",
        "store",
        "query",
        "query-frontend",
        "compact",
        "rule",
        "sidecar",
    ] {
        let short = help(role, "-h")?;
        ensure!(
            (8..=11).contains(&flags(&short)) && flags(&help(role, "--help")?) > 15,
            "{short}"
        );
        let examples = Vec::from_iter(short.lines().filter_map(|line| line.strip_prefix("  narthex ")));
        assert_eq!(examples.len(), 2);
        let listed = short.split("Examples:").next().unwrap_or_default();
        for flag in examples
            .iter()
            .flat_map(|line| line.split([' ', '=']))
            .filter(|word| word.starts_with("--"))
        {
            ensure!(listed.contains(flag), "{role} lacks {flag}");
        }
    }
    Ok(())
}

#[test]
fn flags_of_prometheus_get_their_counterpart() {
    for (flag, ours) in [
        ("--web.listen-address=:1", "use --http.address"),
        ("--storage.tsdb.retention.time=1y", "use --retention"),
    ] {
        let error = narthex(&[flag]).unwrap_err().to_string();
        assert!(error.contains(ours), "{error}");
    }
}

#[test]
fn systemd_learns_of_readiness_and_the_banner_names_the_retention() -> Result<()> {
    let home = tempfile::tempdir()?;
    let (path, mut launch) = (
        home.path().join("notify"),
        Launch::narthex(home.path())?.with("--retention=90d"),
    );
    let socket = UnixDatagram::bind(&path)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let next = || {
        let mut message = [0; 64];
        socket.recv(&mut message).map(|len| message[..len].to_vec())
    };
    launch
        .environment
        .push(("NOTIFY_SOCKET".into(), path.display().to_string()));
    let node = launch.spawn()?;
    assert_eq!(next()?, b"READY=1");
    assert_eq!(node.probe().push_one("m", now_ms(), 1.0)?.status, 204);
    ensure!(node.log().contains("Keep     90d"), "{}", node.log());
    node.terminate(TIMEOUT)?;
    assert_eq!(next()?, b"STOPPING=1");
    Ok(())
}

#[test]
fn exported_variables_do_not_break_other_tools() -> Result<()> {
    let home = tempfile::tempdir()?;
    let node = start(home.path(), "receive", &[])?;
    let ring = |variable: &str, arguments: &[&str]| {
        run(Command::new(narthex_binary()?)
            .env(variable, "missing")
            .args(["tools", "ring"])
            .args(arguments))
    };
    let (launch, ca) = (node.launch().clone(), "NARTHEX_TLS_CA");
    let server = format!("--server={}", launch.url.authority);
    ring("NARTHEX_TOKEN_FILE", &["show", &server, "--token=other"])?;
    assert!(
        ring(ca, &["show", &server, "--token=secret"])
            .unwrap_err()
            .to_string()
            .contains("https://")
    );
    node.terminate(TIMEOUT)?;
    ring(ca, &["recover", &format!("--data.dir={}", launch.data.display())]).map(drop)
}

#[test]
fn a_querier_reports_other_settings_than_its_ring_but_not_than_its_endpoints() -> Result<()> {
    let home = tempfile::tempdir()?;
    let member = start(home.path(), "receive", &[])?;
    let foreign = start(home.path(), "receive", &["--tenant.default=other"])?;
    let [join, endpoint] = [("cluster.join", &member), ("endpoint", &foreign)]
        .map(|(flag, node)| format!("--{flag}={}", node.launch().grpc_address()));
    let querier = start(
        home.path(),
        "query",
        &[
            &join.replace("127.0.0.1", "localhost"),
            &endpoint,
            "--query.replica-label=replica",
        ],
    )?;
    await_problem(
        &querier,
        &[
            "it has replica for --query.replica-label, but",
            "has __replica__,prometheus_replica",
        ],
    )?;
    assert_eq!(querier.log().matches("settings differ").count(), 1);
    Ok(())
}

#[test]
fn check_config_warns_of_an_allowed_grpc_port_that_bypasses_credentials() -> Result<()> {
    let home = tempfile::tempdir()?;
    let web = file(home.path(), "web.yml", TOKENS)?;
    for (address, is_open) in [(":10901", true), ("127.0.0.1:10901", false)] {
        let settings = file(
            home.path(),
            "narthex.yml",
            &format!("web.config.file: {web}\ngrpc.address: '{address}'\ngrpc.allow-unauthenticated: true"),
        )?;
        assert_eq!(
            narthex(&["check", "config", &settings])?.contains("HTTP needs credentials"),
            is_open
        );
    }
    Ok(())
}

#[test]
fn slow_queries_and_denied_requests_name_the_verified_credential() -> Result<()> {
    let home = tempfile::tempdir()?;
    let web = format!("--web.config.file={}", file(home.path(), "web.yml", TOKENS)?);
    let node = start(home.path(), "receive", &[&web, "--query.log-queries-longer-than=1ms"])?;
    let headers = [("Authorization", "Bearer secret"), ("X-Narthex-Credential", "forged")]
        .map(|(name, value)| (name.into(), value.into()));
    let mut client = Client::new(&node.launch().url, &headers, TIMEOUT);
    let listed = eventually(|| {
        client.get("/api/v1/query?query=count_over_time(vector(1)%5B5d:1s%5D)")?;
        let listed = client.get("/api/v1/status/queries")?.text();
        ensure!(listed.contains("team-shop"), "{listed}");
        Ok(listed)
    })?;
    assert!(!listed.contains("forged"));
    assert!(node.log().contains("credentials_file"), "the banner asks for a token");
    for _ in 0..3 {
        assert_eq!(client.post("/api/v1/import?p=hidden", "", b"")?.status, 403);
    }
    until("the denial is logged", || node.log().contains("request denied"))?;
    let log = node.log();
    let denials = Vec::from_iter(log.lines().filter(|line| line.contains("request denied")));
    assert!(
        matches!(denials[..], [line] if line.contains("team-shop") && !line.contains("hidden")),
        "{log}"
    );
    Ok(())
}

#[test]
fn a_delayed_rule_of_mimir_that_fails_is_named_with_its_tenant() -> Result<()> {
    let home = tempfile::tempdir()?;
    let rules = "namespace: n\ngroups: [{name: g, interval: 1s, evaluation_delay: 1h, source_tenants: [], \
                 align_evaluation_time_on_interval: true, rules: [{alert: Join, expr: m * on () m}]}]";
    file(&home.path().join("rules/acme"), "a.yml", rules)?;
    let node = start(
        home.path(),
        "receive",
        &[&format!("--rule.tenant-dir={}/rules", home.path().display())],
    )?;
    // The rule fails only if it looks an hour back.
    let lines = format!("m{{i=\"a\"}} 1 {0}\nm{{i=\"b\"}} 1 {0}\n", now_ms() - 3_600_000);
    Client::new(&node.launch().url, &[], TIMEOUT).post("/t/acme/api/v1/import/prometheus", "", lines.as_bytes())?;
    await_problem(
        &node,
        &["NarthexRulesFailing", r#""tenant":"acme""#, r#""object":"Join""#],
    )
}

#[test]
fn a_failed_reload_names_each_file_and_its_tenant() -> Result<()> {
    let home = tempfile::tempdir()?;
    let write = |rules, limits| -> Result<[String; 3]> {
        file(&home.path().join("rules/acme"), "a.yml", rules)?;
        Ok([
            format!("--rule.tenant-dir={}/rules", home.path().display()),
            format!("--rule-file={}", file(home.path(), "b.yml", rules)?),
            format!("--limits.file={}", file(home.path(), "limits.yml", limits)?),
        ])
    };
    let flags = write("groups: []", "default: {}")?;
    let node = start(home.path(), "receive", &flags.each_ref().map(String::as_str))?;
    write("groups: [{typo: 1}]", "default: {typo: 1}")?;
    let tenants = [r#""tenant":"acme""#, r#""tenant":"default-tenant""#];
    await_problem(
        &node,
        &[tenants[0], "a.yml", tenants[1], "b.yml", r#""object":"limits""#],
    )?;
    let rules = node.api().get("/api/v1/rules")?.text();
    ensure!(rules.contains("b.yml") && !rules.contains("a.yml"), "{rules}");
    Ok(())
}

#[test]
fn pairs_are_merged_by_default_unless_the_replica_label_is_empty() -> Result<()> {
    let home = tempfile::tempdir()?;
    let config = |name, text| file(home.path(), name, text).map(|path| format!("--config.file={path}"));
    let (empty, named) = (
        config("empty.yml", "query.replica-label: []")?,
        config("named.yml", "query.replica-label: [replica]")?,
    );
    let pods = ["0", "1", "shard-1-0", "shard-1-1"].map(|pod| format!("prometheus_replica=\"prometheus-k8s-{pod}\""));
    let others =
        ["__replica__", "replica"].map(|name| ["a", "b"].map(|value| format!("{name}=\"{value}\",x=\"{name}\"")));
    let lines = Vec::from_iter(
        pods.iter()
            .chain(others.as_flattened())
            .map(|labels| format!("m{{{labels}}} 1\n")),
    );
    for (flags, expected) in [
        (&[][..], 5),
        (&[&*named], 7),
        (&[&*empty], 8),
        (&["--query.replica-label="], 8),
        (&[&*named, "--query.replica-label="], 8),
    ] {
        let node = start(home.path(), "receive", flags)?;
        let mut client = Client::new(&node.launch().url, &[], TIMEOUT);
        let response = client.post("/api/v1/import/prometheus", "", lines.concat().as_bytes())?;
        ensure!(response.status < 300, "{}", response.text());
        for path in ["query?query=m", "series?match[]=m"] {
            let text = node.api().get(&format!("/api/v1/{path}"))?.text();
            assert_eq!(text.matches("__name__").count(), expected, "{flags:?}: {text}");
            assert_eq!(text.contains("\"prometheus-k8s-shard-1\""), flags.is_empty(), "{text}");
        }
    }
    Ok(())
}
