//! Runs each role under exactly the policy that the guide gives it.

use crate::bucket::{
    check::check,
    server::{Fault, S3, Seen},
    world::{env, open, write_block},
};
use anyhow::{Result, ensure};
use axum::http::Method;
use loadtest::harness::{
    clock::now_ms,
    process::{Launch, Server},
    wait::{eventually, until},
};
use object_store::ObjectStoreExt as _;
use std::{
    collections::BTreeSet,
    path::Path,
    process::Command,
    sync::{Arc, Mutex},
};
use storage::bucket::MeteredBucket;

/// The requests that were denied: the role, the action and the object.
type Denied = Arc<Mutex<Vec<String>>>;

/// Enforces the guide's policies on `server`, where the access key is the role. As on GCS, replacing an object needs
/// the permission to delete.
fn enforce_guide(server: &S3) -> Denied {
    let (denied, written) = (Denied::default(), Mutex::new(BTreeSet::new()));
    let log = denied.clone();
    server.script(move |seen: &Seen| {
        let credential = seen.headers["authorization"].to_str().unwrap();
        let role = credential.split(['=', '/']).nth(1).unwrap();
        let mut rows = include_str!("../../../docs/deploy/bucket.md")
            .lines()
            .filter(|line| line.starts_with("| `"));
        let policy = rows.find(|row| row.contains(&format!(" `{role}`"))).unwrap();
        let mut written = written.lock().unwrap();
        let action = match seen.method {
            Method::GET if seen.key.is_empty() => "s3:ListBucket",
            Method::GET | Method::HEAD => "s3:GetObject",
            Method::DELETE if seen.query.contains("uploadId") => "s3:AbortMultipartUpload",
            Method::PUT | Method::POST if !written.contains(&seen.key) => "s3:PutObject",
            _ => "s3:DeleteObject",
        };
        if !policy.contains(action) {
            log.lock().unwrap().push(format!("{role} {action} {}", seen.key));
            return Fault::Refuse(403);
        }
        written.extend((seen.method == Method::PUT && seen.query.is_empty()).then(|| seen.key.clone()));
        Fault::None
    });
    denied
}

fn document(server: &S3, role: &str) -> String {
    server.document_with(&format!("insecure: true, access_key: {role}, secret_key: s, region: r"))
}

fn launch(home: &Path, server: &S3, role: &str, flags: &[&str]) -> Result<Launch> {
    let mut launch = Launch::narthex(&tempfile::tempdir_in(home)?.keep())?;
    launch.arguments.insert(0, role.to_owned());
    let launch = launch.with(&format!("--objstore.config={}", document(server, role)));
    Ok(flags.iter().fold(launch, |launch, flag| launch.with(flag)))
}

fn tool(node: &Server, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new(&node.launch().binary);
    let server = format!("--server=http://{}", node.launch().url.authority);
    let output = command.arg("tools").args(arguments).arg(server).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn count(server: &S3, suffix: &str) -> usize {
    server.objects().keys().filter(|key| key.ends_with(suffix)).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn check_accepts_the_policy_of_each_role() {
    let server = S3::start().await;
    enforce_guide(&server);
    for role in ["store", "query", "receive", "rule", "sidecar", "compact"] {
        let (passes, problems) = check(&document(&server, role), role).await;
        assert!(passes, "{role}: {problems}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ring_uploads_and_drains_and_the_blocks_are_read_and_compacted() -> Result<()> {
    let (home, server, at) = (tempfile::tempdir()?, S3::start().await, now_ms());
    let (home, denied) = (home.path(), enforce_guide(&server));
    let flags = [
        "--store.sync-interval=1s",
        "--web.enable-admin-api",
        "--cluster.replication-factor=1",
    ];
    let first = launch(home, &server, "receive", &flags)?;
    let second = launch(home, &server, "receive", &flags)?;
    let members = format!("{},{}", first.grpc_address(), second.grpc_address());
    let join = format!("--cluster.join={members}");
    let (first, second) = (first.with(&join).spawn()?, second.with(&join).spawn()?);
    tool(&first, &["ring", "activate", &members, "--timeout=2m"])?;
    for number in 0..20 {
        eventually(|| {
            ensure!(first.probe().push_one(&format!("m{number}"), at, 1.0)?.status == 204);
            Ok(())
        })?;
    }
    // Each member has checked its bucket and left a marker. The second does so again for its drain.
    for member in [&first, &second] {
        eventually(|| {
            let metrics = member.api().get("/metrics")?.text();
            ensure!(metrics.contains(r#"permission="delete",prefix="narthex-mark-""#));
            Ok(())
        })?;
    }
    assert!(server.objects().keys().any(|key| key.starts_with("narthex-mark-")));
    tool(
        &first,
        &["ring", "drain-others", first.launch().grpc_address(), "--timeout=2m"],
    )?;
    tool(&first, &["cut"])?;
    eventually(|| {
        let nodes = first.api().get("/api/v1/cluster/nodes")?.text();
        ensure!(
            nodes.contains("lacks the permission to delete narthex-mark-"),
            "{nodes}"
        );
        Ok(())
    })?;
    drop((first, second));

    let store = launch(home, &server, "store", &[flags[0]])?.start()?;
    let querier = launch(home, &server, "query", &[flags[0]])?.start()?;
    let series = querier.api().instant(r#"{__name__=~"m.+"}"#, at)?;
    assert_eq!((series.series.len(), series.warnings.len()), (20, 0));
    let requests = server.requests();
    until("several syncs", || server.requests() > requests + 40)?;
    let nodes = store.api().get("/api/v1/cluster/nodes")?.text();
    assert!(
        nodes.contains("announcing store gateways") && !nodes.contains("NarthexBucketFailing"),
        "{nodes}"
    );
    let denied = denied.lock().unwrap().clone();
    assert!(denied.iter().all(|request| request.contains(" narthex-")), "{denied:?}");
    assert!(
        denied.iter().filter(|request| request.starts_with("store")).count() <= 4,
        "{denied:?}"
    );

    let blocks = count(&server, "/meta.json");
    let mut compact = Command::new(&store.launch().binary);
    compact.args([
        "compact",
        "--objstore.config",
        &document(&server, "compact"),
        "--consistency-delay=0s",
    ]);
    let output = compact.arg("--data.dir").arg(home.join("compact")).output()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(
        blocks >= 2 && count(&server, "/deletion-mark.json") >= 2,
        "{:?}",
        server.objects().keys()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ruler_uploads_its_results() -> Result<()> {
    let (home, server) = (tempfile::tempdir()?, S3::start().await);
    let (rules, denied) = (home.path().join("rules.yml"), enforce_guide(&server));
    let group = "groups: [{name: g, interval: 1s, rules: [{record: r, expr: vector(1)}]}]";
    model::env::Fs::create(&storage::disk::Disk, &rules)?.append(group.as_bytes())?;
    let file = format!("--rule-file={}", rules.display());
    let querier = launch(home.path(), &server, "query", &[])?.start()?;
    let query = format!("--query=http://{}", querier.launch().url.authority);
    let flags = [&file, &query, "--web.enable-admin-api"];
    let ruler = launch(home.path(), &server, "rule", &flags)?.start()?;
    eventually(|| {
        tool(&ruler, &["cut"])?;
        ensure!(count(&server, "/meta.json") > 0);
        Ok(())
    })?;
    let denied = denied.lock().unwrap();
    assert!(denied.iter().all(|request| request.contains(" narthex-")), "{denied:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs prometheus"]
async fn sidecar_uploads_the_blocks_of_prometheus() -> Result<()> {
    let (home, server) = (tempfile::tempdir()?, S3::start().await);
    let denied = enforce_guide(&server);
    let prometheus = Launch::prometheus(home.path(), "global: {external_labels: {site: a}}")?;
    write_block(&prometheus.data, 1);
    let flags = [
        format!("--prometheus.url=http://{}", prometheus.url.authority),
        format!("--tsdb.path={}", prometheus.data.display()),
    ];
    let _prometheus = prometheus.with("--storage.tsdb.max-block-duration=2h").start()?;
    let mut sidecar = launch(home.path(), &server, "sidecar", &[&flags[0], &flags[1]])?;
    sidecar.arguments.retain(|flag| !flag.starts_with("--data.dir"));
    let _sidecar = sidecar.start()?;
    until("the block is uploaded", || count(&server, "/meta.json") == 1)?;
    assert_eq!(*denied.lock().unwrap(), [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_that_also_denies_reads_is_no_missing_permission() -> Result<()> {
    let (server, mut registry) = (S3::start().await, Default::default());
    let store = MeteredBucket::wrap(open(&server.document()), env().clock, &mut registry);
    let put = async || store.put(&"narthex-readers/a.json".into(), "{}".into()).await;
    server.script(|_| Fault::Refuse(403));
    assert!(put().await.is_err());
    server.script(|_| Fault::None);
    put().await?;
    Ok(())
}
