//! Dry runs, cancellations and purges of deletions, and members that miss them.
#![expect(
    clippy::disallowed_methods,
    reason = "the tests inspect and obstruct real directories"
)]

use crate::equivalence::deployment::{Deployment, client, cut};
use anyhow::{Context as _, Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        clock::now_ms,
        http::{Response, form},
        probe::compress,
        process::Server,
    },
    workload::wire::Protocol,
};
use model::sample::FloatSample;
use proto::remote_write::encode::{Points, V1Encoder};
use serde_json::{Value, json};
use std::path::Path;

fn write(server: &Server, user: &str, at: i64, value: f64) -> Result<()> {
    let mut encoder = V1Encoder::default();
    let points = Points {
        floats: &[FloatSample { at, value, start: 0 }],
        ..Points::default()
    };
    encoder.series([("__name__", "logins"), ("user", user)], points);
    let body = compress(&encoder.finish());
    eventually(|| {
        let response = server.probe().send(Protocol::V1.headers(), &body)?;
        ensure!(response.status == 204, "{}", response.text());
        Ok(())
    })
}

fn admin(server: &Server, tenant: &str, call: &str, fields: &[(&str, &str)]) -> Result<Response> {
    let path = format!("/api/v1/admin/tsdb/{call}?{}", form(fields));
    Ok(client(server, tenant).post(&path, "", &[])?)
}

/// Deletes the `logins` series of the users that match the regular expression, and returns the deletion's ID.
fn delete(server: &Server, users: &str, status: u16, more: &[(&str, &str)]) -> Result<String> {
    let selector = format!("logins{{user=~\"{users}\"}}");
    let response = admin(
        server,
        "main",
        "delete_series",
        &[&[("match[]", &*selector)], more].concat(),
    )?;
    ensure!(response.status == status, "{} {}", response.status, response.text());
    Ok(response.header("x-narthex-deletion-id").context("no id")?.to_owned())
}

fn cancel(server: &Server, id: &str, status: u16) -> Result<()> {
    let response = admin(server, "main", "cancel_deletion", &[("id", id)])?;
    ensure!(response.status == status, "{} {}", response.status, response.text());
    Ok(())
}

fn get(server: &Server, path: &str) -> Result<Value> {
    let mut body: Value = serde_json::from_slice(&client(server, "main").get(&format!("/api/v1/{path}"))?.body)?;
    ensure!(body["status"] == "success", "{path}: {body}");
    Ok(body["data"].take())
}

/// Checks the sum of all stored values.
fn expect(server: &Server, sum: &str) -> Result<()> {
    expect_with(server, sum, &[])
}

/// Like [`expect`], while members or the bucket are missing.
fn expect_partial(server: &Server, sum: &str) -> Result<()> {
    expect_with(server, sum, &[("partial_response", "true")])
}

fn expect_with(server: &Server, sum: &str, parameters: &[(&str, &str)]) -> Result<()> {
    let fields = [&[("query", "sum(sum_over_time(logins[1h]))")], parameters].concat();
    let result = get(server, &format!("query?{}", form(&fields)))?;
    ensure!(result["result"][0]["value"][1] == sum, "expected {sum}: {result}");
    Ok(())
}

fn has_text(dir: &Path, text: &str) -> Result<bool> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let has = |bytes: Vec<u8>| bytes.windows(text.len()).any(|part| part == text.as_bytes());
        if (path.is_dir() && has_text(&path, text)?) || std::fs::read(&path).is_ok_and(has) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[test]
fn deletion_can_be_previewed_applied_and_cancelled_across_cuts_compactions_and_restarts() -> Result<()> {
    let deployment = Deployment::new()?;
    let flags = ["--compact.enable", "--wait-interval=200ms", "--consistency-delay=0s"];
    let launch = flags
        .iter()
        .fold(deployment.process("", 0)?, |launch, flag| launch.with(flag));
    let (node, at) = (launch.start()?, now_ms() / 1000 * 1000 - 60_000);
    for (step, value) in [(0, 1.0), (1000, 2.0), (2000, 4.0)] {
        write(&node, "a", at + step, value)?;
        write(&node, "b", at + step, value * 100.0)?;
        if step < 2000 {
            cut(&node)?;
        }
    }
    let dry_run = admin(
        &node,
        "main",
        "delete_series",
        &[("match[]", "{user='a'}"), ("dry_run", "true")],
    )?;
    let counted = json!({"series": 1, "samples": 3, "downsampledWindows": 0, "start": at / 1000, "end": at / 1000 + 2});
    ensure!(
        serde_json::from_slice::<Value>(&dry_run.body)?["data"] == counted,
        "{}",
        dry_run.text()
    );
    expect(&node, "707")?;

    let first = delete(&node, "a", 204, &[])?;
    expect(&node, "700")?;
    write(&node, "a", at, 0.5)?;
    let second = delete(&node, "a|b", 204, &[("start", &(at / 1000 + 2).to_string())])?;
    cut(&node)?;
    node.kill()?;
    let node = launch.start()?;
    eventually(|| expect(&node, "300.5"))?;
    let listed = get(&node, "admin/tsdb/deletions")?;
    let delay = listed[0]["cancellableUntil"]
        .as_f64()
        .zip(listed[0]["created"].as_f64());
    ensure!(
        delay.map(|(until, created)| (until - created).round()) == Some(48.0 * 3600.0),
        "{listed}"
    );
    ensure!(admin(&node, "acme", "cancel_deletion", &[("id", &first)])?.status == 400);

    cancel(&node, &first, 204)?;
    expect(&node, "302.5")?;
    for _ in 0..2 {
        cancel(&node, &second, 204)?;
        expect(&node, "706.5")?;
    }
    let listed = get(&node, "admin/tsdb/deletions")?;
    ensure!(
        listed[0]["state"] == "cancelled" && listed[0]["cancellableUntil"].is_null(),
        "{listed}"
    );
    cut(&node)?;
    let reader = deployment.process("", 1)?.start()?;
    eventually(|| expect(&reader, "706.5"))
}

#[test]
fn purge_removes_the_data_from_disk_and_bucket_without_delay() -> Result<()> {
    let deployment = Deployment::new()?;
    let flags = [
        "--compact.enable",
        "--wait-interval=200ms",
        "--store.sync-interval=200ms",
    ];
    let launch = flags
        .iter()
        .fold(deployment.process("", 0)?, |launch, flag| launch.with(flag));
    let (node, at) = (launch.start()?, now_ms() - 60_000);
    write(&node, "public", at, 1.0)?;
    write(&node, "alice-secret", at, 2.0)?;
    cut(&node)?;
    write(&node, "alice-secret", at + 1, 4.0)?;
    let earlier = delete(&node, ".+", 204, &[])?;
    let dirs = [deployment.dir("0")?, deployment.dir("bucket")?];
    ensure!(has_text(&dirs[0], "alice-secret")? && has_text(&dirs[1], "alice-secret")?);
    let purge = delete(&node, "alice.*", 204, &[("purge", "true")])?;
    eventually(|| {
        for dir in &dirs {
            ensure!(!has_text(dir, "alice-secret")?, "{}", dir.display());
        }
        Ok(())
    })?;
    cancel(&node, &purge, 422)?;
    cancel(&node, &earlier, 204)?;
    expect(&node, "1")
}

#[test]
fn deletion_retried_after_a_bucket_failure_is_undone_by_one_cancellation() -> Result<()> {
    let deployment = Deployment::new()?;
    let (node, at) = (deployment.process("", 0)?.start()?, now_ms() - 60_000);
    write(&node, "a", at, 1.0)?;
    let obstacle = deployment.dir("bucket")?.join("narthex-deletions");
    std::fs::write(&obstacle, "no directory")?;
    ensure!(admin(&node, "main", "delete_series", &[("match[]", "logins{user=~\"a\"}")])?.status == 503);
    std::fs::remove_file(&obstacle)?;
    cancel(&node, &delete(&node, "a", 204, &[])?, 204)?;
    expect(&node, "1")
}

#[test]
fn member_that_was_down_applies_missed_deletions_before_serving_queries() -> Result<()> {
    let deployment = Deployment::new()?;
    let (mut ring, at) = (deployment.ring(|_| Vec::new())?, now_ms() - 60_000);
    for (user, value) in [("a", 1.0), ("b", 2.0), ("c", 4.0)] {
        write(&ring[2], user, at, value)?;
    }
    let early = delete(&ring[1], "b", 204, &[])?;
    expect(&ring[2], "5")?;
    let (down, launch) = (ring.remove(2), ring[0].launch().clone());
    let down_launch = down.launch().clone();
    down.kill()?;
    let missed = delete(&ring[0], "a", 200, &[])?;
    cancel(&ring[0], &early, 200)?;
    write(&ring[0], "a", at + 1000, 8.0)?;

    // If the restarted node cannot read the deletion requests from the bucket, it gets them from its peers.
    let (requests, moved) = (
        deployment.dir("bucket")?.join("narthex-deletions"),
        deployment.dir("aside")?.join("all"),
    );
    std::fs::rename(&requests, &moved)?;
    std::fs::write(&requests, "no directory")?;
    let back = down_launch.start()?;
    expect_partial(&back, "14")?;
    std::fs::remove_file(&requests)?;
    std::fs::rename(&moved, &requests)?;
    cut(&back)?;
    expect(&ring[1], "14")?;

    // If no peer is running, the member learns of missed deletions from the bucket.
    back.kill()?;
    delete(&ring[0], "c", 200, &[])?;
    cancel(&ring[1], &missed, 200)?;
    ring.into_iter().try_for_each(Server::kill)?;
    let alone = down_launch.start()?;
    expect_partial(&alone, "3")?;
    let other = launch.start()?;
    eventually(|| expect(&other, "11"))
}
