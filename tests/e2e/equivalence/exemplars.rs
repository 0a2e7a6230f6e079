//! Tests how limits, deletions, retention, downsampling and damaged files affect exemplars and metadata.

use super::{
    compaction::{compact, finish},
    deployment::{Deployment, client, cut},
};
use anyhow::{Context, ensure};
use loadtest::harness::{clock::now_ms, process::Server, wait::eventually};
use model::{
    label::Labels,
    metadata::Metadata,
    sample::{Exemplar, FloatSample},
};
use proto::remote_write::encode::{Points, V1Encoder};
use serde_json::Value;

const DAY_MS: i64 = 86_400_000;

/// Writes a sample of `m` for each pod, with an exemplar that precedes it.
fn write(server: &Server, tenant: &str, at: i64, pods: &[&str]) -> anyhow::Result<()> {
    let mut encoder = V1Encoder::default();
    for pod in pods {
        let labels = Labels::empty().with("trace_id", pod);
        let points = Points {
            floats: &[FloatSample {
                at,
                value: 1.0,
                start: 0,
            }],
            histograms: &[],
            exemplars: &[Exemplar {
                labels,
                value: 1.0,
                at: at - 1,
            }],
        };
        encoder.series([("__name__", "m"), ("pod", *pod)], points);
    }
    encoder.metadata(&Metadata {
        family: "m".into(),
        help: tenant.into(),
        ..Metadata::default()
    });
    let body = proto::compression::snappy(&encoder.finish());
    let response = client(server, tenant).post("/api/v1/write", "Content-Encoding: snappy\r\n", &body)?;
    ensure!(response.status == 204, "{}", response.text());
    Ok(())
}

fn get(server: &Server, tenant: &str, path: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&client(server, tenant).get(path)?.text())?)
}

/// Checks the trace ids of all exemplars, and the metadata.
fn expect(server: &Server, tenant: &str, expected: &str) -> anyhow::Result<()> {
    eventually(|| {
        let response = get(server, tenant, "/api/v1/query_exemplars?query=m")?;
        let series = response["data"].as_array().context("no data")?.iter();
        let exemplars = series.filter_map(|series| series["exemplars"].as_array()).flatten();
        let found: String = exemplars.filter_map(|one| one["labels"]["trace_id"].as_str()).collect();
        ensure!(
            found == expected && response["warnings"].is_null(),
            "expected {expected}: {response}"
        );
        let response = get(server, tenant, "/api/v1/metadata?metric=m")?;
        ensure!(response["data"]["m"][0]["help"] == tenant, "{response}");
        Ok(())
    })
}

fn admin(server: &Server, path: &str) -> anyhow::Result<()> {
    let response = client(server, "main").post(&format!("/api/v1/admin/tsdb/{path}"), "", &[])?;
    ensure!(response.status == 204, "{path}: {}", response.text());
    Ok(())
}

fn hours_ago() -> i64 {
    now_ms() / 3_600_000 * 3_600_000 - 1000
}

#[test]
fn deletion_hides_exemplars_cancellation_restores_them_and_purge_removes_them() -> anyhow::Result<()> {
    check_deletions(hours_ago(), "")
}

#[test]
fn deletions_also_apply_to_exemplars_older_than_the_start_of_their_block() -> anyhow::Result<()> {
    let at = model::time::block_start(now_ms());
    // End the purged range just before the block starts, so that it covers the exemplar but not its sample.
    check_deletions(at, &format!("&end={}.999", at / 1000 - 1))
}

fn check_deletions(at: i64, purge_range: &str) -> anyhow::Result<()> {
    let deployment = Deployment::new()?;
    let node = deployment.process("", 0)?.start()?;
    let reader = deployment.process("", 1)?.with("--store.sync-interval=100ms").start()?;
    for tenant in ["main", "acme"] {
        write(&node, tenant, at, &["a", "b", "c"])?;
    }
    // Delete and cancel twice: first while the exemplars are in the head, then after they are cut into a block.
    for (number, pod, left) in [(0, "a", "bc"), (1, "b", "ac")] {
        admin(&node, &format!("delete_series?match[]=m%7Bpod=%22{pod}%22%7D"))?;
        expect(&node, "main", left)?;
        if number == 1 {
            expect(&reader, "main", left)?;
        }
        let list = get(&node, "main", "/api/v1/admin/tsdb/deletions")?;
        let id = list["data"][number]["id"].as_str().with_context(|| list.to_string())?;
        admin(&node, &format!("cancel_deletion?id={id}"))?;
        expect(&node, "main", "abc")?;
        cut(&node)?;
        expect(&reader, "main", "abc")?;
    }
    admin(
        &node,
        &format!("delete_series?purge=true&match[]=m%7Bpod=%22c%22%7D{purge_range}"),
    )?;
    expect(&node, "main", "ab")?;
    finish(compact(&deployment, "0s", &[])?, "deleted")?;
    // Remove the deletion requests, so that the result shows what the block files contain.
    std::fs::remove_dir_all(deployment.dir("bucket")?.join("narthex-deletions"))?;
    let fresh = deployment.process("", 2)?.start()?;
    expect(&fresh, "main", "ab")?;
    expect(&fresh, "acme", "abc")
}

#[test]
fn exemplars_outlive_raw_samples_until_their_own_retention() -> anyhow::Result<()> {
    ["--compact.block-format=thanos", "--compact.block-format=columnar"]
        .into_iter()
        .try_for_each(check_retention)
}

fn check_retention(format: &str) -> anyhow::Result<()> {
    let deployment = Deployment::new()?;
    let node = deployment.process("", 0)?.start()?;
    for tenant in ["main", "acme"] {
        write(&node, tenant, hours_ago() - 20 * DAY_MS, &["a", "b"])?;
    }
    cut(&node)?;
    drop(node);
    finish(
        compact(&deployment, "0s", &[format, "--retention.resolution-raw=5d"])?,
        "expired",
    )?;
    let reader = deployment.process("", 1)?.with("--store.sync-interval=100ms").start()?;
    expect(&reader, "main", "ab")?;

    let flags = [
        "--retention.resolution-raw=5d",
        format,
        "--retention.exemplars=7d",
        "--retention.config={tenants: {acme: {exemplars: 30d}}}",
    ];
    finish(compact(&deployment, "0s", &flags)?, "rewritten")?;
    expect(&reader, "main", "")?;
    expect(&reader, "acme", "ab")
}

#[test]
fn exemplar_limit_applies_per_tenant_and_a_corrupt_exemplar_file_causes_a_warning() -> anyhow::Result<()> {
    let deployment = Deployment::new()?;
    let limits = deployment.dir("limits")?.join("limits.yml");
    std::fs::write(&limits, "tenants: {acme: {exemplars_max: 1}}")?;
    let launch = deployment.process("", 0)?.with("--write.exemplars-max=2");
    let node = launch.with(&format!("--limits.file={}", limits.display())).start()?;
    for (tenant, left) in [("main", "bc"), ("acme", "c")] {
        write(&node, tenant, hours_ago(), &["a", "b", "c"])?;
        expect(&node, tenant, left)?;
    }
    cut(&node)?;
    // These two new exemplars evict only exemplars that are already in a block, so all four remain readable.
    write(&node, "main", now_ms(), &["d", "e"])?;
    expect(&node, "main", "bcde")?;
    ensure!(
        node.api()
            .get("/metrics")?
            .text()
            .contains("narthex_ingest_exemplars_evicted_total 3\n")
    );
    drop(node);

    for entry in std::fs::read_dir(deployment.dir("bucket")?)? {
        let path = entry?.path().join("exemplars");
        if let Ok(mut bytes) = std::fs::read(&path) {
            bytes[3] ^= 1;
            std::fs::write(path, bytes)?;
        }
    }
    let reader = deployment.process("", 1)?.start()?;
    let response = get(&reader, "acme", "/api/v1/query_exemplars?query=m")?;
    ensure!(
        response["warnings"].to_string().contains("fails its checksum"),
        "{response}"
    );
    Ok(())
}

#[test]
fn a_merge_of_ha_replicas_stores_their_exemplars_once() -> anyhow::Result<()> {
    let (deployment, at) = (Deployment::new()?, hours_ago() - DAY_MS);
    for (number, side) in ["a", "b"].into_iter().enumerate() {
        let node = deployment
            .process("", number)?
            .with(&format!("--label=side={side}"))
            .start()?;
        write(&node, "main", at, &["x", side])?;
        cut(&node)?;
    }
    let reader = deployment.process("", 2)?.with("--store.sync-interval=100ms").start()?;
    expect(&reader, "main", "abxx")?;
    finish(
        compact(
            &deployment,
            "0s",
            &["--deduplication.replica-label=side", "--deduplication.func=chain"],
        )?,
        "compacted",
    )?;
    expect(&reader, "main", "abx")
}
