//! Each documented combination with Thanos, against the real program.

use crate::interop::{
    data::Data,
    fleet::{Node, TIMEOUT, bucket},
    replay::{self, RECORDED, Recorder},
};
use crate::long_term::downsampled;
use anyhow::{Result, ensure};
use loadtest::harness::{clock::now_ms, http::Client, probe::Probe, wait::eventually};
use serde_json::{Value, json};
use std::path::Path;

const HOUR_MS: i64 = 3_600_000;

fn post(node: &Node, path: &str) -> Result<()> {
    let response = Client::new(&node.launch.url, &[], TIMEOUT).post(path, "", &[])?;
    ensure!(response.status < 300, "{path}: {}", response.text());
    Ok(())
}

fn router(endpoints: &[&str], flags: &[&str]) -> Result<Node> {
    let ring = format!("--receive.hashrings={}", json!([{ "endpoints": endpoints }]));
    Node::thanos("receive")?.start(&[&[&*ring], flags].concat())
}

fn frontend(address: &str, flags: &[&str]) -> Result<Node> {
    let downstream = format!("--query-frontend.downstream-url=http://{address}");
    Node::thanos("query-frontend")?.start(&[&[&*downstream], flags].concat())
}

/// The `meta.json` of each block that is not marked for deletion.
fn blocks(bucket: &Path) -> Result<Vec<Value>> {
    let paths = std::fs::read_dir(bucket)?.flatten().map(|entry| entry.path());
    paths
        .filter(|path| path.join("meta.json").exists() && !path.join("deletion-mark.json").exists())
        .map(|path| Ok(serde_json::from_slice(&std::fs::read(path.join("meta.json"))?)?))
        .collect()
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn requests_of_thanos_router_querier_and_frontend_can_be_recorded_and_replayed() -> Result<()> {
    let (node, recorder) = (replay::target()?, Recorder::new()?);
    let (grpc, http) = (recorder.proxy(&node.grpc)?, recorder.proxy(&node.launch.url.authority)?);
    RECORDED.write_scrapes(&router(&[&grpc], &[])?, &[1, 3, 2])?;
    for flag in ["--grpc-compression=snappy", "--query.replica-label=replica"] {
        let querier = Node::thanos("query")?.start(&[&format!("--endpoint={grpc}"), flag])?;
        RECORDED.check(&querier)?;
        RECORDED.check_exemplars(&querier)?;
        // Expect no metadata, because the Thanos router does not forward it.
        assert_eq!(RECORDED.get(&querier, "metadata?")?, json!({}));
    }
    RECORDED.check(&frontend(&http, &[])?)?;
    recorder.finish()
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_querier_reads_narthex_head_out_of_order_samples_and_bucket() -> Result<()> {
    let (data, (_dir, bucket)) = (Data::recent(), bucket()?);
    let team = Data {
        tenant: Some("team"),
        ..data
    };
    let node = Node::narthex(None)?.start(&[&bucket])?;
    data.write_scrapes(&node, &[1, 3, 2])?;
    team.write(&node)?;
    let querier = Node::thanos("query")?.start(&[&node.endpoint(), "--grpc-compression=snappy"])?;
    for data in [data, team] {
        data.check(&querier)?;
        data.check_exemplars(&querier)?;
        data.check_metadata(&querier)?;
    }
    data.check(&frontend(
        &querier.launch.url.authority,
        &["--query-frontend.vertical-shards=3"],
    )?)?;
    post(&node, "/api/v1/admin/cut")?;
    data.check(&querier)?;
    let store = Node::narthex(Some("store"))?.start(&[&bucket])?;
    let querier = Node::thanos("query")?.start(&[&store.endpoint()])?;
    data.check(&querier)?;
    team.check(&querier)
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_querier_sees_all_tenants_with_the_all_tenants_flag() -> Result<()> {
    let data = Data::recent();
    let team = Data {
        tenant: Some("team"),
        ..data
    };
    let node = Node::narthex(None)?.start(&["--store.all-tenants"])?;
    data.write(&node)?;
    team.write(&node)?;
    let relay = Node::narthex(Some("query"))?.start(&[&node.endpoint(), "--store.all-tenants"])?;
    for store in [&node, &relay] {
        let querier = Node::thanos("query")?.start(&[&store.endpoint()])?;
        let tenants = |data: Data, matcher: &str| {
            data.values(
                &querier,
                &format!("count(count by (tenant_id) ({{__name__=~'.+',{matcher}}}))"),
            )
        };
        eventually(|| {
            ensure!(tenants(data, "")? == [2.0]);
            Ok(())
        })?;
        ensure!(tenants(data, "tenant_id='default-tenant'")? == [1.0] && tenants(data, "tenant_id='team'")? == [1.0]);
        ensure!(tenants(team, "tenant_id='default-tenant'")?.is_empty());
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_querier_reads_imported_xor2_chunks() -> Result<()> {
    let (data, (_dir, bucket)) = (Data::recent(), bucket()?);
    let prometheus = Node::prometheus("storage: {tsdb: {chunk_encoding: {floats: xor2}}}")?
        .start(&["--enable-feature=xor2-encoding"])?;
    data.write(&prometheus)?;
    post(&prometheus, "/api/v1/admin/tsdb/snapshot")?;
    let snapshot = std::fs::read_dir(prometheus.launch.data.join("snapshots"))?
        .next()
        .unwrap()?;
    let mut import = Node::narthex(None)?;
    import.launch.arguments.clear();
    import.run(&[
        "tools",
        "import",
        &bucket,
        &format!("--prometheus.data={}", snapshot.path().display()),
    ])?;
    let store = Node::narthex(Some("store"))?.start(&[&bucket])?;
    data.check(&Node::thanos("query")?.start(&[&store.endpoint()])?)
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn narthex_reads_thanos_receiver_querier_store_and_bucket() -> Result<()> {
    let (data, (_dir, bucket)) = (Data::recent(), bucket()?);
    let receiver = Node::thanos("receive")?.start(&[&bucket])?;
    data.write(&receiver)?;
    let querier = Node::thanos("query")?.start(&[&receiver.endpoint()])?;
    data.check(&querier)?;
    for source in [&receiver, &querier] {
        let reader = Node::narthex(Some("query"))?.start(&[&source.endpoint()])?;
        data.check(&reader)?;
        data.check_exemplars(&reader)?;
    }
    // Write one more scrape, because Thanos leaves the newest timestamp out of the block that it uploads on shutdown.
    data.write_scrapes(&receiver, &[4])?;
    receiver.stop()?;
    let store = Node::thanos("store")?.start(&[&bucket])?;
    data.check(&Node::narthex(Some("query"))?.start(&[&store.endpoint()])?)?;
    data.check(&Node::narthex(Some("query"))?.start(&[&bucket])?)
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn narthex_reads_thanos_sidecar_and_ruler() -> Result<()> {
    let data = Data::recent();
    let prometheus =
        Node::prometheus("global: {external_labels: {cluster: eu}}")?.start(&["--enable-feature=exemplar-storage"])?;
    data.write(&prometheus)?;
    let sidecar = Node::thanos("sidecar")?.start(&[
        &format!("--prometheus.url=http://{}", prometheus.launch.url.authority),
        &format!("--tsdb.path={}", prometheus.launch.data.display()),
    ])?;
    let reader = Node::narthex(Some("query"))?.start(&[&sidecar.endpoint()])?;
    data.check(&reader)?;
    data.check_exemplars(&reader)?;

    let rules = "groups: [{name: g, interval: 1s, rules: [{record: total, expr: sum(requests_total)}]}]";
    let ruler = Node::thanos("rule")?.start(&[
        &format!("--rule-file={}", reader.file("rules.yml", rules)?),
        &format!("--query={}", reader.launch.url.authority),
        "--label=ruler=\"a\"",
    ])?;
    let results = Node::narthex(Some("query"))?.start(&[&ruler.endpoint()])?;
    eventually(|| {
        let end = now_ms();
        let found = Data { end, ..data }.values(&results, "total")?;
        ensure!(found == [14850.0], "the rule recorded {found:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_router_replicates_and_splits_tenants_to_narthex_nodes() -> Result<()> {
    let data = Data {
        tenant: Some("team"),
        ..Data::recent()
    };
    let [a, b] = [Node::narthex(None)?.start(&[])?, Node::narthex(None)?.start(&[])?];
    let replicating = router(&[&a.grpc, &b.grpc], &["--receive.replication-factor=2"])?;
    data.write(&replicating)?;
    data.check(&a)?;
    data.check(&b)?;
    data.write(&router(
        &[&a.grpc],
        &[
            "--receive.split-tenant-label-name=job",
            "--receive.grpc-compression=none",
        ],
    )?)?;
    for (tenant, expected) in [(Some("api"), &[3675.0][..]), (Some("web"), &[11175.0]), (None, &[])] {
        assert_eq!(Data { tenant, ..data }.values(&a, "sum(requests_total)")?, expected);
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn ring_file_places_series_as_thanos_does() -> Result<()> {
    for algorithm in ["hashmod", "ketama"] {
        let (data, ours, theirs) = (
            Data::recent(),
            Node::narthex(Some("receive"))?,
            Node::thanos("receive")?,
        );
        let ring = ours.file(
            "ring.json",
            json!([{"algorithm": algorithm, "endpoints": [ours.grpc, theirs.grpc]}]),
        )?;
        let local = format!("--receive.local-endpoint={}", theirs.grpc);
        let theirs = theirs.start(&[&format!("--receive.hashrings-file={ring}"), &local])?;
        let ours = ours.start(&[&format!("--ring.file={ring}"), "--cluster.replication-factor=1"])?;
        for (scrape, entry) in [(1, &ours), (2, &theirs), (3, &ours)] {
            data.write_scrapes(entry, &[scrape])?;
        }
        data.check(&Node::narthex(Some("query"))?.start(&[&ours.endpoint(), &theirs.endpoint()])?)?;
        // If Narthex and Thanos assigned a series to different nodes, the Thanos node would have only some of its three
        // samples.
        let share = Node::narthex(Some("query"))?.start(&[&theirs.endpoint()])?;
        eventually(|| {
            let counts = data.values(&share, "count_over_time(requests_total[1m])")?;
            ensure!(
                (1..100).contains(&counts.len()) && counts.iter().all(|count| *count == 3.0),
                "{algorithm}: {counts:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_store_and_compactor_work_on_a_narthex_bucket() -> Result<()> {
    let (dir, bucket) = bucket()?;
    // Write data over more than two days, because Thanos downsamples only blocks that span about two days and leaves
    // the newest blocks alone.
    let start = (RECORDED.end / (48 * HOUR_MS)) * 48 * HOUR_MS;
    let sets = [1, 3, 25, 47, 49, 59, 61].map(|hour| Data {
        end: start + hour * HOUR_MS,
        tenant: None,
    });
    let node = Node::narthex(None)?.start(&[&bucket, "--write.out-of-order-window=36500d"])?;
    sets.iter().try_for_each(|data| data.write(&node))?;
    post(&node, "/api/v1/admin/cut")?;
    node.stop()?;
    let check = || {
        let store = Node::thanos("store")?.start(&[&bucket])?;
        for reader in [
            Node::thanos("query")?.start(&[&store.endpoint()])?,
            Node::narthex(Some("query"))?.start(&[&store.endpoint()])?,
            Node::narthex(Some("query"))?.start(&[&bucket])?,
        ] {
            sets.iter().try_for_each(|data| data.check(&reader))?;
        }
        anyhow::Ok(())
    };
    check()?;
    let compact = [&bucket, "--consistency-delay=0s", "--delete-delay=0s"];
    Node::thanos("compact")?.run(&compact)?;
    let compacted = blocks(dir.path())?;
    assert!(compacted.iter().any(|meta| meta["compaction"]["level"] != 1));
    assert!(
        compacted
            .iter()
            .any(|meta| meta["thanos"]["downsample"]["resolution"] != 0)
    );
    check()?;

    let retention = ["--retention.resolution-raw=30d", "--retention.resolution-5m=30d"];
    Node::thanos("compact")?.run(&[&compact[..], &retention].concat())?;
    assert_eq!(blocks(dir.path())?.len(), 0);
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn downsampled_data_is_read_over_store_api_between_thanos_and_narthex_both_ways() -> Result<()> {
    let (dir, bucket) = bucket()?;
    downsampled::write_stream(dir.path(), 1, &[("zone", "a")], 0..0)?;
    let theirs = Node::thanos("store")?.start(&[&bucket])?;
    let their_querier = Node::thanos("query")?.start(&[&theirs.endpoint()])?;
    let bridge = Node::narthex(Some("query"))?.start(&[&theirs.endpoint()])?;
    downsampled::check(&bridge)?;
    downsampled::check(&Node::narthex(Some("query"))?.start(&[&their_querier.endpoint()])?)?;

    let ours = Node::narthex(Some("store"))?.start(&[&bucket])?;
    for source in [&theirs, &ours, &bridge] {
        let querier = Node::thanos("query")?.start(&[&source.endpoint()])?;
        for (query, value, tolerance) in [
            ("temperature", 29.5, 0.0),
            (
                "max_over_time(temperature[6h]) - min_over_time(temperature[6h])",
                59.0,
                0.0,
            ),
            ("sum_over_time(temperature[6h])", 10_620.0, 0.0),
            ("rate(requests_total[6h])", 1.0, 0.02),
            ("histogram_count(rate(latency[6h]))", 1.0, 0.2),
        ] {
            let extra = [("max_source_resolution", "1h")];
            eventually(|| downsampled::expect(&querier, query, &extra, value, tolerance).map(drop))?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn thanos_frontend_over_narthex_returns_the_written_samples_exemplars_and_metadata() -> Result<()> {
    let (node, data) = (Node::narthex(None)?.start(&[])?, Data::recent());
    let team = Data {
        end: data.end - HOUR_MS,
        tenant: Some("team"),
    };
    team.write(&node)?;
    data.write(&node)?;
    for flags in [
        &[][..],
        &["--query-frontend.vertical-shards=3", "--query-range.split-interval=15s"],
    ] {
        let frontend = frontend(&node.launch.url.authority, flags)?;
        for data in [data, team] {
            data.check(&frontend)?;
            data.check_exemplars(&frontend)?;
            data.check_metadata(&frontend)?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn frontend_tenant_headers_select_the_documented_tenant() -> Result<()> {
    let (node, data) = (Node::narthex(None)?.start(&["--tenant.default=main"])?, Data::recent());
    data.write(&node)?;
    for (flag, status) in [("tenant-header", 200), ("org-id-header", 400)] {
        let frontend = frontend(
            &node.launch.url.authority,
            &[&format!("--query-frontend.{flag}=X-Scope-OrgID")],
        )?;
        data.check(&frontend)?;
        for tenant in ["main", "other"] {
            let header = [("X-Scope-OrgID".to_owned(), tenant.to_owned())];
            let response = Client::new(&frontend.launch.url, &header, TIMEOUT).get("/api/v1/query?query=latency")?;
            let found = (response.status, response.text().contains("latency"));
            assert_eq!(
                found,
                (status, status == 200 && tenant == "main"),
                "{flag}: {}",
                response.text()
            );
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs Thanos: make interop"]
fn conflicting_samples_are_rejected_permanently_and_a_replication_factor_mismatch_gets_503() -> Result<()> {
    let data = Data::recent();
    let status = |node: &Node, value| {
        Probe::new(&node.write)
            .push_one("m", data.end, value)
            .map(|response| response.status)
    };
    let node = Node::narthex(None)?.start(&[])?;
    let router = router(&[&node.grpc], &[])?;
    data.write(&router)?;
    assert_eq!(
        [status(&router, 1.0)?, status(&router, 1.0)?, status(&router, 2.0)?],
        [200, 200, 409]
    );

    // Thanos runs with its default replication factor of 1.
    let nodes = [
        Node::thanos("receive")?,
        Node::thanos("receive")?,
        Node::thanos("receive")?,
    ];
    let ring = node.file(
        "ring.json",
        json!([{"endpoints": nodes.each_ref().map(|node| &node.grpc)}]),
    )?;
    let start = |node: Node| {
        let local = format!("--receive.local-endpoint={}", node.grpc);
        node.start(&[&format!("--receive.hashrings-file={ring}"), &local])
    };
    let _running = nodes.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    let ours = |factor| Node::narthex(Some("receive"))?.start(&[&format!("--ring.file={ring}"), factor]);
    let matching = ours("--cluster.replication-factor=1")?;
    data.write(&matching)?;
    assert_eq!(
        [
            status(&matching, 1.0)?,
            status(&matching, 1.0)?,
            status(&matching, 2.0)?
        ],
        [204, 204, 400]
    );
    assert_eq!(status(&ours("--cluster.replication-factor=3")?, 1.0)?, 503);
    Ok(())
}
