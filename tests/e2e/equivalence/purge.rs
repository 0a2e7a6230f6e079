//! Tests that a purge leaves nothing in any file.

use super::{
    compaction::{compact, finish},
    deployment::{Deployment, client, cut},
};
use crate::long_term::site::Site;
use anyhow::{Context as _, Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    http::{Response, form},
    process::Server,
    wait::eventually,
};
use model::{
    label::Labels,
    metadata::Metadata,
    sample::{Exemplar, FloatSample},
    time::TimeRange,
};
use proto::remote_write::encode::{Points, V1Encoder};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};
use storage::{
    block::{Block, extras::MetadataSet},
    chunk::aggregate,
    disk::Disk,
};

/// The text that is purged. No request selects by it, because requests keep their selectors.
const MARKER: &str = "alice_secret";
const VALUE: f64 = f64::from_bits(0x4142_4344_4546_4748);
const SELECTOR: &str = r#"{customer="7"}"#;
const DAY_MS: i64 = 86_400_000;

/// Writes a sample, an exemplar and metadata.
fn write(server: &Server, (metric, customer, text): (&str, &str, &str), at: i64, value: f64) -> Result<()> {
    let mut encoder = V1Encoder::default();
    let labels = Labels::empty().with("trace_id", text);
    let points = Points {
        floats: &[FloatSample { at, value, start: 0 }],
        histograms: &[],
        exemplars: &[Exemplar { labels, value, at }],
    };
    encoder.series([("__name__", metric), ("customer", customer), ("user", text)], points);
    encoder.metadata(&Metadata {
        family: metric.into(),
        help: format!("About {metric}"),
        ..Metadata::default()
    });
    let body = proto::compression::snappy(&encoder.finish());
    eventually(|| {
        let response = client(server, "main").post("/api/v1/write", "Content-Encoding: snappy\r\n", &body)?;
        ensure!(response.status == 204, "{}", response.text());
        Ok(())
    })
}

/// Writes through every member, so that no copy is still in flight afterwards.
fn write_all(ring: &[Server], at: i64) -> Result<()> {
    for member in ring {
        write(member, ("logins", "1", "bob"), at, 1.0)?;
        write(member, ("logins", "7", MARKER), at, VALUE)?;
        write(member, (&format!("visits_of_{MARKER}"), "7", MARKER), at, VALUE)?;
    }
    Ok(())
}

fn post(server: &Server, path: &str, body: &str, status: u16) -> Result<Response> {
    let response = client(server, "main").post(path, "", body.as_bytes())?;
    ensure!(
        response.status == status,
        "{path}: {} {}",
        response.status,
        response.text()
    );
    Ok(response)
}

fn admin(server: &Server, call: &str, fields: &[(&str, &str)], status: u16) -> Result<Response> {
    post(
        server,
        &format!("/api/v1/admin/tsdb/{call}?{}", form(fields)),
        "",
        status,
    )
}

fn get(server: &Server, path: &str) -> Result<Value> {
    let mut body: Value = serde_json::from_slice(&client(server, "main").get(&format!("/api/v1/{path}"))?.body)?;
    ensure!(body["status"] == "success", "{path}: {body}");
    Ok(body["data"].take())
}

/// Returns the newest entry of the list of deletions, after checking its state.
fn newest_deletion(server: &Server, state: &str) -> Result<Value> {
    let listed = get(server, "admin/tsdb/deletions")?;
    let newest = listed.as_array().and_then(|all| all.last()).context("no deletion")?;
    ensure!(newest["state"] == state, "{newest}");
    Ok(newest.clone())
}

/// Returns the labels, sample values, exemplars and metadata of a block.
fn decode(block: &Block) -> Result<Vec<u8>> {
    let (mut metadata, mut values) = (MetadataSet::default(), Vec::new());
    block.find_metadata(None, &mut metadata)?;
    block.each_series::<anyhow::Error>(false, |series| {
        let mut samples = model::sample::SampleBuffer::default();
        for chunk in series.samples.chunks()? {
            let (encoding, data) = match chunk.encoding {
                aggregate::ENCODING_AGGREGATE => {
                    aggregate::find(&chunk.data, aggregate::Aggregate::Max)?.context("no maximum")?
                }
                encoding => (encoding, &chunk.data[..]),
            };
            storage::chunk::decode(encoding, data, TimeRange::ALL, &mut samples)?;
        }
        values.extend(samples.values.iter().flat_map(|value| value.to_le_bytes()));
        Ok(())
    })?;
    let exemplars = futures::executor::block_on(block.find_exemplars(&[Vec::new()], TimeRange::ALL))?;
    let symbols = Vec::from_iter(block.index().symbols());
    values.extend(format!("{symbols:?} {:?} {:?}", exemplars.items, metadata.into_entries()).bytes());
    Ok(values)
}

/// Returns the files and the blocks below `dir` that hold the marker or the value.
fn traces(dir: &Path) -> Result<Vec<PathBuf>> {
    let needles = [MARKER.as_bytes(), &VALUE.to_le_bytes(), &VALUE.to_be_bytes()];
    let has_trace =
        |bytes: Vec<u8>| (needles.iter()).any(|needle| bytes.windows(needle.len()).any(|part| part == *needle));
    let mut found = Vec::new();
    if dir.join("columns").exists() {
        // Compression hides the marker and the value, so search a copy in Thanos's format.
        let scratch = tempfile::tempdir()?;
        let (site, id) = (Site::new(scratch.path(), "copy")?, dir.file_name().unwrap_or_default());
        ensure!(
            std::process::Command::new("cp")
                .arg("-r")
                .args([dir, &site.bucket])
                .status()?
                .success()
        );
        let _ = fs::remove_file(site.bucket.join(id).join("deletion-mark.json"));
        site.run("tools bucket convert --to=thanos", &[])?;
        let [(copy, _)] = &site.live_blocks()?[..] else {
            anyhow::bail!("{} was not converted", dir.display());
        };
        found.extend((!traces(copy)?.is_empty()).then(|| dir.to_owned()));
    } else if dir.join("meta.json").exists() {
        found.extend(has_trace(decode(&Block::open(&Disk, dir)?)?).then(|| dir.to_owned()));
    }
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let path = entry?.path();
        match path.is_dir() {
            true => found.extend(traces(&path)?),
            false => found.extend(fs::read(&path).is_ok_and(has_trace).then_some(path)),
        }
    }
    Ok(found)
}

fn names_in(dir: &Path) -> Result<BTreeSet<String>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect()
}

/// Cuts the head into blocks whose uploads stop after the index. Returns their directories in the bucket.
fn stall_upload(member: &Server, bucket: &Path) -> Result<Vec<PathBuf>> {
    let (blocks, aside) = (member.launch().data.join("blocks"), bucket.with_extension("aside"));
    let before = names_in(&blocks)?;
    fs::rename(bucket, &aside)?;
    fs::write(bucket, "no directory")?;
    post(member, "/api/v1/admin/cut", "", 503)?;
    let new = &names_in(&blocks)? - &before;
    for block in &new {
        fs::create_dir_all(aside.join(block).join("metadata"))?;
    }
    fs::remove_file(bucket)?;
    fs::rename(&aside, bucket)?;
    post(member, "/api/v1/admin/cut", "", 503)?;
    Ok(new.iter().map(|block| bucket.join(block)).collect())
}

#[test]
fn an_applied_purge_leaves_no_trace_in_any_file_of_a_ring_or_its_bucket() -> Result<()> {
    let deployment = Deployment::new()?;
    let (root, bucket, now) = (deployment.dir("")?, deployment.dir("bucket")?, now_ms());
    let mut ring = deployment.ring(|_| vec!["--pushgateway.interval=100ms".to_owned()])?;

    // Uploaded blocks with backfill and with recent samples, and one that has only the metadata of the purged series.
    write_all(&ring, now - 30 * DAY_MS)?;
    write_all(&ring, now - 60_000)?;
    ring.iter().try_for_each(cut)?;
    write(&ring[0], ("logins", "1", "bob"), now - 10 * DAY_MS, 1.0)?;
    ring.iter().try_for_each(cut)?;
    write_all(&ring, now - 50_000)?;
    let stalled = stall_upload(&ring[0], &bucket)?;
    write_all(&ring, now - 40_000)?;
    admin(&ring[1], "snapshot", &[], 200)?;

    // A group that loses one series, one whose key has the marker, and the tombstone of such a group.
    let series = format!("invoices{{customer=\"1\"}} 1\ninvoices{{customer=\"7\",user=\"{MARKER}\"}} 2\n");
    post(&ring[0], "/metrics/job/billing", &series, 200)?;
    for job in ["kept", "deleted"] {
        post(
            &ring[1],
            &format!("/metrics/job/{job}/customer/7/user/{MARKER}"),
            "orders 1\n",
            200,
        )?;
    }
    let path = format!("/metrics/job/deleted/customer/7/user/{MARKER}");
    ensure!(client(&ring[2], "main").send("DELETE", &path, "", &[])?.status == 202);

    // Queries fill the caches and the usage records, and some of the series are already deleted.
    let reader = deployment.process("store", 3)?.start()?;
    let endpoint = format!("--endpoint={}", reader.launch().grpc_address());
    let querier = deployment.process("query", 4)?.with(&endpoint).start()?;
    let query = form(&[(
        "query",
        "count(count_over_time({customer=~\".+\",job=\"\",__name__=\"logins\"}[40d]))",
    )]);
    for server in ring.iter().chain([&querier]) {
        get(server, &format!("query?{query}"))?;
        get(server, "metadata")?;
    }
    admin(
        &ring[2],
        "delete_series",
        &[("match[]", r#"{__name__=~"visits.*"}"#)],
        204,
    )?;

    let before = traces(&root)?;
    let data = |number: usize, name: &str| ring[number].launch().data.join(name);
    let mut places = ["wal", "blocks", "deletions", "pushgateway", "snapshots"]
        .map(|name| data(1, name))
        .to_vec();
    places.extend([
        reader.launch().data.join("gateway"),
        stalled.first().context("no block")?.clone(),
    ]);
    for place in &places {
        ensure!(
            before.iter().any(|path| path.starts_with(place)),
            "nothing in {place:?}: {before:#?}"
        );
    }

    admin(
        &ring[0],
        "delete_series",
        &[("match[]", SELECTOR), ("purge", "true")],
        204,
    )?;
    newest_deletion(&ring[1], "pending")?;
    eventually(|| {
        finish(compact(&deployment, "48h", &[])?, "nothing")?;
        newest_deletion(&ring[1], "applied")
    })?;
    let left = traces(&root)?;
    ensure!(left.is_empty(), "{left:#?}");

    // Nothing returns with later samples of the groups, a restart or a cut, and the other series stay.
    let launch = ring[2].launch().clone();
    ring.remove(2).kill()?;
    ring.push(launch.start()?);
    let fresh = form(&[(
        "query",
        &format!("count(timestamp(invoices) > {})", now_ms() as f64 / 1000.0 + 0.3),
    )]);
    let count = |query: &str, expected: &str| {
        let result = get(&ring[2], &format!("query?{query}"))?;
        ensure!(result["result"][0]["value"][1] == expected, "{query}: {result}");
        Ok(())
    };
    eventually(|| count(&fresh, "1"))?;
    count(&form(&[("query", "sum(count_over_time(logins[40d]))")]), "5")?;
    ensure!(get(&ring[2], "metadata")?["logins"][0]["help"] == "About logins");
    ring.iter().try_for_each(cut)?;
    let left = traces(&root)?;
    ensure!(left.is_empty(), "{left:#?}");
    Ok(())
}

#[test]
fn rules_do_not_write_purged_labels_again() -> Result<()> {
    let deployment = Deployment::new()?;
    let file = deployment.dir("rules")?.join("rules.yml");
    let rules = "[{record: per_user, expr: 'sum by (customer, user) (logins)'}, \
                 {alert: Active, expr: logins, keep_firing_for: 1h}]";
    fs::write(&file, format!("groups: [{{name: g, interval: 3s, rules: {rules}}}]"))?;
    let launch = deployment.process("", 0)?.with("--rule-query-offset=0s");
    let node = launch.with(&format!("--rule-file={}", file.display())).start()?;
    write_all(std::slice::from_ref(&node), now_ms() - 1000)?;
    // Waits for an evaluation that begins after the call. It has then just ended, so the next is far off.
    let evaluated = || {
        let query = form(&[("query", &format!("timestamp(ALERTS) > {}", now_ms() as f64 / 1000.0))]);
        eventually(|| {
            ensure!(get(&node, &format!("query?{query}"))?["result"][0].is_object());
            Ok(())
        })
    };
    evaluated()?;
    admin(&node, "delete_series", &[("match[]", SELECTOR), ("purge", "true")], 204)?;
    evaluated()?;
    evaluated()?;
    assert_eq!(get(&node, "label/user/values")?, serde_json::json!(["bob"]));
    Ok(())
}

#[test]
fn a_purge_is_pending_while_a_member_an_upload_or_a_quarantined_block_may_have_the_data() -> Result<()> {
    let deployment = Deployment::new()?;
    let mut ring = deployment.ring(|_| Vec::new())?;
    write_all(&ring, now_ms() - 60_000)?;
    let upload = deployment.dir("bucket/01JGFJJZ000000000000000001")?;
    let quarantined = ring[1]
        .launch()
        .data
        .join("blocks/quarantine/01JGFJJZ000000000000000002");
    for block in [&upload, &quarantined] {
        fs::create_dir_all(block)?;
        fs::write(block.join("index"), MARKER)?;
    }
    let launch = ring[2].launch().clone();
    ring.remove(2).kill()?;
    let response = admin(
        &ring[0],
        "delete_series",
        &[("match[]", SELECTOR), ("purge", "true")],
        500,
    )?;
    ensure!(
        response.text().contains("delete 01JGFJJZ000000000000000002"),
        "{}",
        response.text()
    );
    let expect = |reason: &str| {
        let remains = newest_deletion(&ring[0], "pending")?["remains"].to_string();
        ensure!(remains.contains(reason), "{reason}: {remains}");
        Ok(())
    };
    expect("the upload of block 01JGFJJZ000000000000000001 is incomplete")?;
    fs::remove_dir_all(upload)?;
    expect("delete 01JGFJJZ000000000000000002")?;
    fs::remove_dir_all(quarantined)?;
    expect("has not confirmed the purge")?;
    let _back = launch.start()?;
    eventually(|| newest_deletion(&ring[0], "applied"))?;
    let left = traces(&deployment.dir("")?)?;
    ensure!(left.is_empty(), "{left:#?}");
    Ok(())
}

#[test]
fn a_snapshot_or_a_flush_that_would_lack_samples_fails_unless_a_part_is_accepted() -> Result<()> {
    let (deployment, now) = (Deployment::new()?, now_ms());
    let first = deployment.process("", 4)?.start()?;
    write(&first, ("logins", "1", "bob"), now - DAY_MS, 1.0)?;
    cut(&first)?;
    admin(&first, "snapshot", &[], 200)?;
    first.kill()?;

    let ring = deployment.ring(|_| Vec::new())?;
    write_all(&ring, now)?;
    ensure!(
        admin(&ring[0], "snapshot", &[], 422)?
            .text()
            .contains("only the bucket has")
    );
    admin(&ring[0], "snapshot", &[("partial_response", "true")], 200)?;
    post(&ring[0], "/api/v1/admin/flush", "", 200)?;

    // Two members cannot write a block.
    write_all(&ring, now + 1)?;
    for member in &ring[1..] {
        let blocks = member.launch().data.join("blocks");
        fs::rename(&blocks, blocks.with_extension("aside"))?;
        fs::write(&blocks, "no directory")?;
    }
    ensure!(
        post(&ring[0], "/api/v1/admin/flush", "", 503)?
            .text()
            .contains("did not upload")
    );
    post(&ring[0], "/api/v1/admin/flush?partial_response=true", "", 200).map(drop)
}
