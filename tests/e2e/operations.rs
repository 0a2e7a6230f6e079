//! Routine operations: listeners, stops, credentials, expiry and backups.

use crate::{
    interop::fleet::TIMEOUT,
    peers::{narthex, run},
    setup::{await_problem, file, start},
};
use anyhow::{Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    http::{Client, Url},
    process::{Launch, Server, free_port, narthex_binary},
    wait::eventually,
};
use std::{io::Write as _, net::TcpStream, path::Path, process::Command};

fn client(server: &Server, authorization: &str) -> Client {
    let header = [("Authorization".to_owned(), authorization.to_owned())];
    Client::new(&server.launch().url, &header, TIMEOUT)
}

/// Returns the flag for TLS between nodes, with a certificate that lasts `days`.
pub(crate) fn grpc_tls(dir: &Path, days: u32) -> Result<String> {
    let request = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days {days} -subj /CN=node -keyout key.pem -out node.pem"
    );
    run(Command::new("openssl").args(request.split(' ')).current_dir(dir))?;
    let tls = "{tls_server_config: {cert_file: node.pem, key_file: key.pem}, tls_config: {ca_file: node.pem}}";
    Ok(format!("--grpc.config.file={}", file(dir, "grpc.yml", tls)?))
}

/// Sends plain text to a listener that expects TLS.
pub(crate) fn fail_handshakes(address: &str) -> Result<()> {
    (0..10).try_for_each(|_| Ok(TcpStream::connect(address)?.write_all(b"GET / HTTP/1.0\r\n\r\n")?))
}

#[test]
#[ignore = "needs openssl"]
fn expiring_certificate_is_a_problem_until_it_is_renewed_and_so_are_failing_handshakes() -> Result<()> {
    let home = tempfile::tempdir()?;
    let node = start(home.path(), "receive", &[&grpc_tls(home.path(), 3)?])?;
    await_problem(&node, &["NarthexCertificateExpiring", "CN=node from", "node.pem"])?;
    grpc_tls(home.path(), 90)?;
    // A TCP probe is no failed handshake.
    (0..10).try_for_each(|_| TcpStream::connect(node.launch().grpc_address()).map(drop))?;
    await_problem(&node, &[r#""problems":[]"#])?;
    fail_handshakes(node.launch().grpc_address())?;
    await_problem(&node, &["fails TLS handshakes: plain_text"])
}

#[test]
#[ignore = "needs openssl"]
fn member_warns_of_a_certificate_that_lacks_its_address() -> Result<()> {
    let home = tempfile::tempdir()?;
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=node -keyout key.pem \
        -out node.pem -addext subjectAltName=DNS:node1,IP:::1";
    run(Command::new("openssl").args(request.split(' ')).current_dir(&home))?;
    for (address, client, expected) in [
        ("node1:1", "", None),
        ("[::1]:1", "", None),
        ("node2:1", "", Some("node2")),
        ("node2:1", "server_name: node1", None),
        ("node1:1", "server_name: ring", Some("ring")),
        ("node2:1", "ignore_server_name: true", None),
    ] {
        let server = "tls_server_config: {cert_file: node.pem, key_file: key.pem}";
        let tls = format!("{server}\ntls_config: {{ca_file: node.pem, {client}}}");
        let tls = file(home.path(), "grpc.yml", &tls)?;
        let settings = format!("grpc.config.file: {tls}\ncluster.join: [node1:1]\ncluster.advertise: '{address}'");
        let settings = file(home.path(), "narthex.yml", &settings)?;
        let output = Command::new(narthex_binary()?)
            .args(["check", "config", &settings])
            .output()?;
        let log = String::from_utf8([output.stdout, output.stderr].concat())?;
        let advice = log.split_once("this node: add ");
        let missing = advice.and_then(|(_, rest)| rest.split(' ').next());
        ensure!(
            output.status.success() && missing == expected,
            "{address} {client}: {log}"
        );
    }
    Ok(())
}

#[test]
fn ring_forms_replicates_and_answers_over_ipv6() -> Result<()> {
    let (home, mut nodes) = (tempfile::tempdir()?, Vec::<Server>::new());
    let bucket = format!(
        "--objstore.config={{type: FILESYSTEM, config: {{directory: {}/bucket}}}}",
        home.path().display()
    );
    let ports = [free_port()?, free_port()?, free_port()?];
    for port in ports {
        let (mut launch, http) = (Launch::narthex(&tempfile::tempdir_in(&home)?.keep())?, free_port()?);
        launch.arguments.retain(|flag| !flag.contains(".address"));
        launch.arguments.insert(0, "receive".to_owned());
        launch.url = Url::parse(&format!("http://[::1]:{http}"))?;
        launch.arguments.extend([
            bucket.clone(),
            format!("--http.address=:{http}"),
            format!("--grpc.address=[::1]:{port}"),
            format!("--cluster.join={}", ports.map(|port| format!("[::1]:{port}")).join(",")),
            "--cluster.replication-factor=3".to_owned(),
        ]);
        nodes.push(launch.spawn()?);
        eventually(|| Ok(TcpStream::connect(("127.0.0.1", http))?))?;
    }
    let server = format!("--server=http://{}", nodes[0].launch().url.authority);
    let members = ports.map(|port| format!("[::1]:{port}")).join(",");
    narthex(&["tools", "ring", "activate", &members, &server, "--timeout=2m"])?;
    narthex(&["tools", "ring", "check", &server])?;
    let with_tls = format!("{} --if-running --timeout=1s", server.replace("http:", "https:"));
    assert!(
        narthex(&Vec::from_iter(
            "tools ring check".split(' ').chain(with_tls.split(' '))
        ))
        .is_err()
    );
    assert_eq!(nodes[2].probe().push_one("m", now_ms(), 7.0)?.status, 204);
    nodes.remove(2).kill()?;
    eventually(|| {
        let result = nodes[0].api().instant("m", now_ms())?;
        ensure!(result.series.len() == 1 && result.warnings.is_empty(), "{result:?}");
        ensure!(narthex(&["tools", "ring", "check", &server, "--if-running"]).is_err());
        Ok(())
    })?;
    nodes.clear();
    narthex(&["tools", "ring", "check", &server, "--if-running"]).map(drop)
}

#[test]
fn stopping_process_is_unready_but_serves_for_its_delay() -> Result<()> {
    let home = tempfile::tempdir()?;
    let node = start(home.path(), "receive", &["--shutdown-delay=1h"])?;
    run(Command::new("kill").arg(node.pid().to_string()))?;
    eventually(|| {
        ensure!(node.api().get("/-/ready")?.status == 503);
        Ok(())
    })?;
    let response = node.probe().push_one("m", now_ms(), 1.0)?;
    assert_eq!((response.status, response.header("connection")), (204, Some("close")));
    assert_eq!(node.terminate(TIMEOUT)?.code(), Some(130));
    Ok(())
}

const TOKENS: &str =
    "bearer_tokens: [{name: old, token: a, roles: [read, write]}, {name: new, token: b, roles: [read, write, admin]}]";

#[test]
fn token_works_in_every_form_and_senders_name_it() -> Result<()> {
    let home = tempfile::tempdir()?;
    let web = format!("--web.config.file={}", file(home.path(), "web.yml", TOKENS)?);
    let node = start(home.path(), "receive", &[&web])?;
    // The last two are `any:a` and `any:c`.
    for (form, is_valid) in [
        ("Bearer a", true),
        ("Token any:a", true),
        ("Basic YW55OmE=", true),
        ("Basic YW55OmM=", false),
    ] {
        let mut client = client(&node, form);
        let write = client.post("/api/v1/import/prometheus", "X-Narthex-Credential: forged\r\n", b"m 1")?;
        assert_eq!(
            [write.status, client.get("/api/v1/labels")?.status].map(|status| status < 300),
            [is_valid; 2],
            "{form}"
        );
    }
    let senders = client(&node, "Bearer b").get("/api/v1/cluster/senders")?.text();
    ensure!(
        senders.contains(r#""credential":"token old""#) && !senders.contains("forged"),
        "{senders}"
    );
    let metrics = client(&node, "Bearer b").get("/metrics")?.text();
    ensure!(
        metrics.contains("narthex_http_requests_authenticated_total{credential=\"token old\"} 6\n"),
        "{metrics}"
    );
    Ok(())
}

#[test]
fn grafana_can_show_groups_from_files_with_either_role() -> Result<()> {
    let home = tempfile::tempdir()?;
    let web = format!("--web.config.file={}", file(home.path(), "web.yml", TOKENS)?);
    let group = "{name: g, rules: [{alert: Down, expr: up == 0, for: 5m}]}";
    let rules = file(home.path(), "rules.yml", &format!("groups: [{group}]"))?;
    let node = start(
        home.path(),
        "receive",
        &[&web, &format!("--rule-file={rules}"), "--rule.enable-api"],
    )?;
    let (mut reader, mut editor) = (client(&node, "Bearer a"), client(&node, "Bearer b"));
    ensure!(
        !reader
            .get("/api/v1/status/buildinfo")?
            .text()
            .contains("ruler_config_api")
    );
    ensure!(
        editor
            .get("/api/v1/status/buildinfo")?
            .text()
            .contains("ruler_config_api")
    );
    let namespace = format!("/config/v1/rules/{}", rules.replace('/', "%2F"));
    for path in ["/config/v1/rules", &namespace, &format!("{namespace}/g")] {
        let shown = editor.get(&format!("{path}?subtype=mimir"))?.text();
        ensure!(
            shown.contains(r#""alert":"Down""#) && shown.contains(r#""for":"5m""#),
            "{shown}"
        );
    }
    assert_eq!(editor.get("/config/v1/rules")?.text(), "{}\n");
    assert_eq!(editor.post(&namespace, "", group.as_bytes())?.status, 400);
    Ok(())
}

#[test]
fn process_starts_with_a_mistyped_rule_and_names_only_that() -> Result<()> {
    let home = tempfile::tempdir()?;
    let group = "groups: [{name: g, rules: [{alert: Good, expr: up}, {alert: Typo, expr: 'sum('}]}]";
    let node = start(
        home.path(),
        "receive",
        &[&format!("--rule-file={}", file(home.path(), "r.yml", group)?)],
    )?;
    await_problem(&node, &["NarthexRulesNotLoaded", "rule Typo in"])?;
    ensure!(!node.api().get("/api/v1/cluster/nodes")?.text().contains("outdated"));
    ensure!(node.api().get("/api/v1/rules")?.text().contains("Good"));
    Ok(())
}

/// Writes an exporter's series with their own label `replica`, and those of an HA pair that resemble them.
pub(crate) fn write_own_replica_label(node: &Server) -> Result<()> {
    let at = now_ms();
    for (database, lag, scraper) in [("db1", 1, "a"), ("db2", 500, "b")] {
        let body = format!(
            "lag{{replica=\"{database}\"}} {lag} {at}\nup{{replica=\"{scraper}\"}} 1 {at}\n\
             recorded{{replica=\"{scraper}\"}} {lag} {at}\n"
        );
        let response = client(node, "").post("/api/v1/import/prometheus", "", body.as_bytes())?;
        ensure!(response.status == 204);
    }
    Ok(())
}

#[test]
fn own_replica_label_of_an_exporter_is_a_problem() -> Result<()> {
    let home = tempfile::tempdir()?;
    let node = start(home.path(), "receive", &["--query.replica-label=replica"])?;
    write_own_replica_label(&node)?;
    await_problem(&node, &["NarthexReplicaLabelConflict", "series of lag in"])
}

#[test]
fn backup_is_overdue_if_it_never_succeeded_until_one_does() -> Result<()> {
    let home = tempfile::tempdir()?;
    let bucket = |flag: &str, name: &str| -> Result<String> {
        std::fs::create_dir_all(home.path().join(name))?;
        Ok(format!(
            "--{flag}.config={{type: FILESYSTEM, config: {{directory: {}/{name}}}}}",
            home.path().display()
        ))
    };
    let (source, target) = (bucket("objstore", "source")?, bucket("objstore-backup", "target")?);
    ensure!(
        narthex(&[
            "tools",
            "backup",
            &source,
            "--objstore-backup.config={",
            "--bucket-only",
            "--max-age=1ms"
        ])
        .is_err()
    );
    let node = start(home.path(), "receive", &[&source, "--web.enable-admin-api"])?;
    await_problem(&node, &["NarthexBackupOverdue"])?;
    assert_eq!(node.probe().push_one("m", now_ms(), 1.0)?.status, 204);
    narthex(&[
        "tools",
        "backup",
        &source,
        &target,
        &format!("--server={}", node.launch().url.authority),
    ])?;
    let node = start(home.path(), "receive", &[&source])?;
    eventually(|| {
        let metrics = node.api().get("/metrics")?.text();
        ensure!(!metrics.contains("narthex_backup_last_success_timestamp_seconds 0\n"));
        Ok(())
    })?;
    ensure!(
        !node
            .api()
            .get("/api/v1/cluster/nodes")?
            .text()
            .contains("NarthexBackupOverdue")
    );
    Ok(())
}
