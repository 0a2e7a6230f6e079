//! Pushgateway groups in a ring: conflicts between members, and series deletions.

use super::{
    clients::expect,
    ring::{Cluster, Node},
};
use anyhow::Result;
use loadtest::harness::{
    clock::now_ms,
    http::{Client, form},
    wait::until,
};
use std::{fs, thread, time::Duration};

fn post(node: &Node, path: &str, body: &str) -> u16 {
    let mut client = Client::new(&node.launch.url, &[], Duration::from_secs(30));
    client.post(path, "", body.as_bytes()).unwrap().status
}

/// Waits until `count` series of the selector have a sample that is newer than this call.
fn expect_written(node: &Node, selector: &str, count: u32) -> Result<()> {
    let since = now_ms() as f64 / 1000.0 + 0.3;
    expect(node, &format!("count(timestamp({selector}) > {since})"), count)
}

#[test]
fn one_of_two_conflicting_pushgateway_pushes_is_rejected_and_deletion_removes_only_matching_series() -> Result<()> {
    let cluster = Cluster::start_with(3, 3, &["--pushgateway.interval=200ms"])?;
    let [first, second] = [&cluster.nodes[0], &cluster.nodes[1]];
    assert_eq!(post(first, "/metrics/job/whole", "n 1\n"), 200);
    for job in 0..3 {
        let pushes = [
            (first, format!("/metrics/job/{job}")),
            (second, format!("/metrics/job/{job}/k/1")),
        ];
        assert_eq!(post(first, &pushes[0].1, "kept 1\n"), 200);
        let mut statuses = thread::scope(|scope| {
            let threads = pushes
                .each_ref()
                .map(|(node, path)| scope.spawn(move || post(node, path, "same{k=\"1\"} 1\n")));
            threads.map(|thread| thread.join().unwrap())
        });
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 400]);
    }
    expect_written(first, "same", 3)?;
    expect(first, "count(kept)", 3)?;
    expect(first, "count(push_failure_time_seconds > push_time_seconds)", 3)?;

    assert_eq!(post(first, "/metrics/job/part", "m{env=\"prod\"} 1\nm 2\n"), 200);
    let selectors = form(&[
        ("match[]", r#"{job="part",env!="prod"}"#),
        ("match[]", r#"{job="whole"}"#),
    ]);
    thread::sleep(Duration::from_millis(5));
    assert_eq!(
        post(first, &format!("/api/v1/admin/tsdb/delete_series?{selectors}"), ""),
        204
    );
    expect_written(first, r#"m{env="prod"}"#, 1)?;
    expect(first, r#"absent({job="whole"})"#, 1)
}

#[test]
fn members_without_groups_fetch_one_that_they_missed() -> Result<()> {
    let mut cluster = Cluster::start_with(3, 3, &["--pushgateway.interval=200ms"])?;
    let mut source = Cluster::start(1, 1)?;
    assert_eq!(post(&source.nodes[0], "/metrics/job/missed", "n 1\n"), 200);
    source.kill(0)?;
    cluster.kill(0)?;
    let dir = |node: &Node| node.launch.data.join("pushgateway");
    fs::rename(dir(&source.nodes[0]), dir(&cluster.nodes[0]))?;
    cluster.restart(0)?;
    let has_synced = |node: &Node| dir(node).join("progress").exists();
    until("the group is copied", || cluster.nodes.iter().all(has_synced))?;
    cluster.kill(0)?;
    expect_written(&cluster.nodes[1], "n", 1)
}
