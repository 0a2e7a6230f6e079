//! Tests the behaviour that Thanos's Helm charts and operators expect of its components.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use crate::{
    interop::fleet::{Node, TIMEOUT, bucket},
    sidecar::{certificates, column, get},
};
use anyhow::{Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    process::{Launch, Server, narthex_binary},
    wait::eventually,
};
use serde_json::json;
use std::{path::Path, process::Command};
use tempfile::TempDir;

/// A path that cannot be created, even by root.
const UNWRITABLE: &str = "/dev/null/narthex";

/// Returns launch settings for Narthex with the command line of a Thanos receiver, its gRPC address and its directory.
fn receive() -> Result<(Launch, String, TempDir)> {
    let dir = tempfile::tempdir()?;
    let launch = Launch::thanos_receive(&narthex_binary()?, dir.path())?;
    let grpc = launch
        .arguments
        .iter()
        .find_map(|flag| flag.strip_prefix("--grpc-address="));
    let grpc = grpc.unwrap().to_owned();
    Ok((launch, grpc, dir))
}

fn push(server: &Server, name: &str) -> Result<u16> {
    Ok(server.probe().push_one(name, now_ms(), 1.0)?.status)
}

/// The metric names that a query finds, and its warnings.
fn names(launch: &Launch) -> Result<(String, String)> {
    let response = get(
        launch,
        "/api/v1/query",
        &[("query", "{probe='loadtest'}"), ("partial_response", "true")],
    )?;
    Ok((
        column(&response["data"]["result"], "/metric/__name__"),
        response["warnings"].to_string(),
    ))
}

#[test]
fn receivers_are_ready_with_an_empty_hashring_and_accept_writes_once_listed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (file, nodes) = (dir.path().join("hashrings.json"), [receive()?, receive()?]);
    std::fs::write(&file, r#"[{"hashring": "default", "endpoints": null}]"#)?;
    let start = |(launch, grpc, _): &(Launch, String, TempDir)| {
        (launch
            .clone()
            .with("--receive.replication-factor=3")
            .with("--http.data-api"))
        .with(&format!("--receive.hashrings-file={}", file.display()))
        .with(&format!("--receive.local-endpoint={grpc}"))
        .start()
    };
    let first = start(&nodes[0])?;
    assert_eq!(push(&first, "early")?, 503);
    assert!(names(first.launch())?.1.contains("too few endpoints"));
    // List only two endpoints. With a replication factor of three, they are enough for a write quorum.
    let ring = json!([{"hashring": "default", "endpoints": [nodes[0].1, nodes[1].1]}]);
    std::fs::write(&file, ring.to_string())?;
    let second = start(&nodes[1])?;
    eventually(|| {
        ensure!(push(&first, "late")? == 204);
        Ok(())
    })?;
    eventually(|| {
        ensure!(names(second.launch())? == ("late".to_owned(), "null".to_owned()));
        Ok(())
    })?;
    second.kill()?;
    assert_eq!(push(&first, "alone")?, 503);

    let native = Launch::narthex(dir.path())?.with(&format!("--ring.file={}", file.display()));
    let refusal = native.with("--cluster.replication-factor=3").start().err().unwrap();
    assert!(
        format!("{refusal:#}").contains("2 endpoints cannot hold 3"),
        "{refusal:#}"
    );
    Ok(())
}

#[test]
fn a_router_and_a_store_run_without_a_writable_directory() -> Result<()> {
    let ((_bucket_dir, bucket), (mut router, own, dir)) = (bucket()?, receive()?);
    let ingester = Node::narthex(None)?.start(&[&bucket])?;
    let rings = json!([{"tenants": ["loop"], "endpoints": [own]}, {"endpoints": [ingester.grpc]}]);
    router.arguments[1] = format!("--receive.hashrings={rings}");
    router
        .environment
        .push(("NARTHEX_DATA_DIR".to_owned(), UNWRITABLE.to_owned()));
    let router = router.with("--http.data-api").start()?;
    eventually(|| {
        ensure!(push(&router, "routed")? == 204);
        Ok(())
    })?;
    // The router has no disk, so it must refuse writes that the hashring assigns to the router itself.
    let mut client = loadtest::harness::http::Client::new(&router.launch().url, &[], TIMEOUT);
    assert_eq!(
        client.post("/t/loop/api/v1/import/prometheus", "", b"lost 1")?.status,
        503
    );

    let mut cut = Command::new(narthex_binary()?);
    let output = cut
        .args([
            "tools",
            "cut",
            "--server",
            &format!("http://{}", ingester.launch.url.authority),
        ])
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    let mut store = Launch::narthex(dir.path())?.with(&bucket);
    store
        .arguments
        .splice(..1, ["store".to_owned(), format!("--data-dir={UNWRITABLE}")]);
    let endpoint = format!("--endpoint={}", store.grpc_address());
    let (_store, querier) = (store.start()?, Node::narthex(Some("query"))?.start(&[&endpoint])?);
    assert_eq!(names(&querier.launch)?, ("routed".to_owned(), "null".to_owned()));
    Ok(())
}

#[test]
#[ignore = "needs openssl"]
fn each_endpoint_has_its_own_tls_and_verification_can_be_skipped() -> Result<()> {
    let ((secure, secure_grpc, dir), (plain, plain_grpc, other)) = (receive()?, receive()?);
    certificates(dir.path())?;
    certificates(other.path())?;
    let path = |dir: &TempDir, name: &str| dir.path().join(name).display().to_string();
    let secure = (secure.with(&format!("--grpc-server-tls-cert={}", path(&dir, "node.pem"))))
        .with(&format!("--grpc-server-tls-key={}", path(&dir, "node.key")));
    let servers = [secure.start()?, plain.start()?];
    assert_eq!([push(&servers[0], "a")?, push(&servers[1], "b")?], [204, 204]);

    let config = |tls: serde_json::Value| json!({"endpoints": [{"address": secure_grpc, "client_config": {"tls_config": tls}}, {"address": plain_grpc}]});
    let querier = Node::narthex(Some("query"))?;
    let file = querier.file("endpoints.yml", config(json!({"ca_file": path(&other, "ca.pem")})))?;
    let querier = querier.start(&[&format!("--endpoint.file={file}"), "--endpoint.interval=100ms"])?;
    // Both CAs have the same name, so only the signature check rejects the certificate.
    let (found, warnings) = names(&querier.launch)?;
    assert!(found == "b" && warnings.contains(&secure_grpc), "{found} {warnings}");
    for (tls, warning) in [
        (json!({"ca_file": path(&dir, "ca.pem"), "min_version": "1.3"}), "null"),
        (json!({"ca_file": path(&dir, "missing.pem")}), "cannot be loaded"),
        (json!({"insecure_skip_verify": true}), "null"),
    ] {
        querier.file("endpoints.yml", config(tls))?;
        eventually(|| {
            let (found, warnings) = names(&querier.launch)?;
            ensure!(
                warnings.contains(warning) && found.contains('a') == (warning == "null"),
                "{found} {warnings}"
            );
            Ok(())
        })?;
    }

    let flags = [
        "--grpc-client-tls-secure",
        "--grpc-client-tls-skip-verify",
        &format!("--endpoint={secure_grpc}"),
    ];
    assert_eq!(names(&Node::narthex(Some("query"))?.start(&flags)?.launch)?.0, "a");
    let (router, _, _dir) = receive()?;
    let router = (router.with(&format!(
        "--receive.hashrings={}",
        json!([{"endpoints": [secure_grpc]}])
    )))
    .with("--remote-write.client-tls-secure")
    .with("--remote-write.client-tls-skip-verify")
    .start()?;
    eventually(|| {
        ensure!(push(&router, "c")? == 204);
        Ok(())
    })
}

#[test]
#[ignore = "needs openssl"]
fn capnproto_replication_flags_use_grpc_and_verify_peers_if_a_ca_is_set() -> Result<()> {
    const CAPNPROTO: &str = "--receive.replication-protocol=capnproto";
    let authorities = [tempfile::tempdir()?, tempfile::tempdir()?];
    for dir in &authorities {
        certificates(dir.path())?;
    }
    let tls = |launch: Launch, own: usize, trusted: Option<usize>| {
        let flag = |name: &str, index: usize, file: &str| {
            format!(
                "--grpc-server-tls-{name}={}",
                authorities[index].path().join(file).display()
            )
        };
        let launch = launch
            .with(&flag("cert", own, "node.pem"))
            .with(&flag("key", own, "node.key"));
        trusted
            .into_iter()
            .fold(launch, |launch, index| launch.with(&flag("client-ca", index, "ca.pem")))
    };
    // Each case gives the TLS setup of the ingester, that of the router, and the expected status. A setup is the index
    // of the CA that signed the node's certificate, and the index of the CA that the node trusts.
    for (ingester_tls, router_tls, status) in [
        (None, None, 204),
        (Some((0, None)), None, 204),
        (Some((0, Some(0))), Some((0, Some(0))), 204),
        (Some((1, Some(0))), Some((0, Some(0))), 503),
    ] {
        let ((ingester, grpc, _dir), (mut router, _, _router_dir)) = (receive()?, receive()?);
        // The hashring lists a Cap'n Proto port, and a host name that is not in the certificate. Both nodes use the
        // same gRPC port, as pods do.
        router.arguments.retain(|flag| !flag.starts_with("--grpc-address="));
        let router = (router.with(&format!("--grpc-address={}", grpc.replace("127.0.0.1", "127.0.0.2"))))
            .with(r#"--receive.hashrings=[{"endpoints": ["localhost:19391"]}]"#)
            .with(CAPNPROTO);
        let [_ingester, router] = [(ingester, ingester_tls), (router, router_tls)].map(|(launch, files)| match files {
            Some((own, trusted)) => tls(launch, own, trusted).start(),
            None => launch.start(),
        });
        let router = router?;
        eventually(|| {
            ensure!(push(&router, "routed")? == status, "{}", router.log());
            Ok(())
        })?;
        eventually(|| {
            ensure!(
                router.log().contains("not trusted") == (status == 503),
                "{}",
                router.log()
            );
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn unusable_capnproto_and_tracing_flags_are_logged_and_do_not_prevent_startup() -> Result<()> {
    let taken = std::net::TcpListener::bind("127.0.0.1:0")?;
    let (mut launch, _, _dir) = receive()?;
    launch
        .arguments
        .retain(|flag| !flag.starts_with("--receive.capnproto-address="));
    let launch = (launch.with(&format!("--receive.capnproto-address={}", taken.local_addr()?)))
        .with("--tracing.config={type: OTLP}");
    let log = launch.start()?.log();
    assert!(
        log.contains("is not accepted") && log.contains("no traces are sent"),
        "{log}"
    );
    let log = launch
        .clone()
        .with("--tracing.endpoint=http://127.0.0.1:1")
        .start()?
        .log();
    assert!(log.contains("--tracing.endpoint takes precedence"), "{log}");
    assert!(launch.with("--receive.replication-protocol=capnproto").start().is_err());
    Ok(())
}

#[test]
fn sighup_during_start_up_is_handled_afterwards_and_does_not_kill_the_process() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (pipe, log) = (dir.path().join("bucket.yml"), dir.path().join("log"));
    ensure!(Command::new("mkfifo").arg(&pipe).status()?.success());
    let launch = Launch::narthex(dir.path())?.with(&format!("--objstore.config-file={}", pipe.display()));
    let mut command = Command::new(&launch.binary);
    let mut child = command
        .args(&launch.arguments)
        .stdout(std::process::Stdio::null())
        .stderr(std::fs::File::create(&log)?)
        .spawn()?;
    let mut signal_and_resume = || {
        // Startup blocks on reading the pipe, so the signal arrives during it.
        let mut pipe = std::fs::File::create(&pipe)?;
        ensure!(
            Command::new("sh")
                .arg("-c")
                .arg(format!("kill -HUP {}", child.id()))
                .status()?
                .success()
        );
        let config = json!({"type": "FILESYSTEM", "config": {"directory": dir.path().join("bucket")}});
        serde_json::to_writer(&mut pipe, &config)?;
        drop(pipe);
        eventually(|| {
            ensure!(std::fs::read_to_string(&log)?.contains("SIGHUP reloads"));
            Ok(())
        })?;
        anyhow::Ok(child.try_wait()?)
    };
    let exit = signal_and_resume();
    child.kill()?;
    child.wait()?;
    assert_eq!(exit?, None);
    Ok(())
}

#[test]
fn traces_go_to_the_otlp_receiver_of_the_tracing_configuration() -> Result<()> {
    use formats::otlp::{Message as _, messages::collector::trace::v1::ExportTraceServiceRequest};
    let runtime = tokio::runtime::Runtime::new()?;
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
    let (address, (sender, exports)) = (listener.local_addr()?, std::sync::mpsc::channel());
    let collect = async move |uri: http::Uri, headers: http::HeaderMap, body: axum::body::Bytes| {
        sender.send((uri.path().to_owned(), headers, body)).unwrap();
        [("grpc-status", "0")]
    };
    runtime.spawn(axum::serve(listener, axum::Router::new().fallback(collect)).into_future());
    for (client, path, prefix) in [
        ("http", "/v1/traces", 0),
        ("grpc", "/opentelemetry.proto.collector.trace.v1.TraceService/Export", 5),
    ] {
        let config = json!({"type": "OTLP", "config": {
            "client_type": client, "endpoint": address, "insecure": true, "service_name": "thanos-receive", "headers": {"x-key": "k"},
        }});
        let (launch, _, _dir) = receive()?;
        let server = launch.clone().with(&format!("--tracing.config={config}")).start()?;
        assert_eq!(push(&server, "traced")?, 204);
        ensure!(server.terminate(TIMEOUT)?.success());
        let (found, headers, body) = exports.try_iter().last().expect("no export");
        let export = format!("{:?}", ExportTraceServiceRequest::decode(&body[prefix..])?);
        assert!(
            export.contains("thanos-receive") && export.contains("commit"),
            "{export}"
        );
        assert_eq!((&*found, headers["x-key"].to_str()?), (path, "k"));
        assert!(!std::fs::read_to_string(&launch.log)?.contains("cannot export"));
    }
    Ok(())
}

#[test]
fn rules_check_fails_for_a_bad_rule_and_for_a_pattern_without_files() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for (name, expr) in [("good", "up"), ("bad", "up{")] {
        let group = json!({"name": "g", "partial_response_strategy": "warn", "rules": [{"record": "r", "expr": expr}]});
        std::fs::write(
            dir.path().join(format!("{name}.yml")),
            json!({"groups": [group]}).to_string(),
        )?;
    }
    let check = |dir: &Path, patterns: &[&str]| {
        let mut command = Command::new(narthex_binary()?);
        command
            .args(["tools", "--log.level=info", "rules-check"])
            .current_dir(dir);
        anyhow::Ok(
            command
                .args(patterns.iter().flat_map(|pattern| ["--rules", pattern]))
                .output()?
                .status
                .code(),
        )
    };
    for (patterns, code) in [(&["g*.yml"][..], 0), (&["*.yml"], 1), (&["good.yml", "none*"], 1)] {
        assert_eq!(check(dir.path(), patterns)?, Some(code), "{patterns:?}");
    }
    Ok(())
}

#[test]
fn receiver_serves_no_samples_on_its_metrics_port_and_uploads_its_head_when_it_stops() -> Result<()> {
    let ((launch, _, _dir), (_bucket_dir, bucket)) = (receive()?, bucket()?);
    let server = launch.with(&bucket).start()?;
    assert_eq!(push(&server, "last")?, 204);
    assert_eq!(server.api().get("/api/v1/query?query=last")?.status, 404);
    ensure!(server.terminate(TIMEOUT)?.success());
    let reader = Node::narthex(Some("query"))?.start(&[&bucket])?;
    eventually(|| {
        ensure!(names(&reader.launch)?.0 == "last");
        Ok(())
    })
}
