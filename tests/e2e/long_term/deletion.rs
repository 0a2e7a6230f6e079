//! `delete_series` on uploaded data.

use crate::equivalence::deployment::{Deployment, client, cut};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{clock::now_ms, probe::compress, process::Server},
    workload::wire::Protocol,
};
use model::{
    label::Labels,
    sample::{Exemplar, FloatSample},
};
use proto::remote_write::encode::{Points, V1Encoder};
use serde_json::{Value, json};

fn write(server: &Server, user: &str, at: i64, value: f64) -> Result<()> {
    let mut encoder = V1Encoder::default();
    let labels = Labels::new([("trace_id", "a")])?;
    let points = Points {
        floats: &[FloatSample { at, value, start: 0 }],
        exemplars: &[Exemplar { labels, value, at }],
        ..Points::default()
    };
    encoder.series([("__name__", "logins"), ("user", user)], points);
    let response = server
        .probe()
        .send(Protocol::V1.headers(), &compress(&encoder.finish()))?;
    ensure!(response.status == 204, "{}", response.text());
    Ok(())
}

fn get(server: &Server, tenant: &str, path: &str) -> Result<Value> {
    let response = client(server, tenant).get(&format!("/api/v1/{path}"))?;
    let mut body: Value = serde_json::from_slice(&response.body)?;
    ensure!(response.status == 200 && body["warnings"].is_null(), "{path}: {body}");
    Ok(body["data"].take())
}

fn delete(server: &Server, user: &str) -> Result<()> {
    let path = format!("/api/v1/admin/tsdb/delete_series?match[]=logins%7Buser=%22{user}%22%7D");
    let response = client(server, "main").post(&path, "", &[])?;
    ensure!(response.status == 204, "{}", response.text());
    Ok(())
}

/// Waits until the server shows exactly these users, whose values have this sum.
fn expect(server: &Server, users: &[&str], sum: &str) -> Result<()> {
    eventually(|| {
        let found = get(server, "main", "label/user/values")?;
        ensure!(found == json!(users), "{found}");
        let series = get(server, "main", "series?match[]=logins")?;
        ensure!(series.as_array().map(Vec::len) == Some(users.len()), "{series}");
        let result = get(server, "main", "query?query=sum(logins)")?;
        ensure!(result["result"][0]["value"][1] == sum, "{result}");
        Ok(())
    })
}

#[test]
fn deletion_removes_labels_and_exemplars_also_after_a_restart() -> Result<()> {
    let deployment = Deployment::new()?;
    let launch = deployment.process("", 0)?;
    let (node, at) = (launch.start()?, now_ms() - 60_000);
    write(&node, "uploaded", at, 1.0)?;
    cut(&node)?;
    write(&node, "recent", at + 1, 2.0)?;
    write(&node, "public", at + 1, 4.0)?;
    expect(&node, &["public", "recent", "uploaded"], "7")?;
    delete(&node, "uploaded")?;
    delete(&node, "recent")?;
    let check = |node: &Server| {
        expect(node, &["public"], "4")?;
        let exemplars = get(node, "main", "query_exemplars?query=logins")?;
        ensure!(exemplars.as_array().map(Vec::len) == Some(1), "{exemplars}");
        Ok(())
    };
    check(&node)?;
    node.kill()?;
    check(&launch.start()?)
}

#[test]
fn value_rewritten_after_a_deletion_is_visible_on_ring_members_and_store_gateways() -> Result<()> {
    let deployment = Deployment::new()?;
    let fast = "--store.sync-interval=200ms";
    let (ring, at) = (deployment.ring(|_| vec![fast.to_owned()])?, now_ms() - 60_000);
    let store = deployment.process("store", 0)?.with(fast).start()?;
    let querier = deployment.querier(0, &[&store])?;
    let everywhere = |users: &[&str], sum| {
        ring.iter()
            .chain([&querier])
            .try_for_each(|server| expect(server, users, sum))
    };
    write(&ring[0], "wrong", at, 999.0)?;
    write(&ring[0], "public", at, 1.0)?;
    ring.iter().try_for_each(cut)?;
    everywhere(&["public", "wrong"], "1000")?;

    delete(&ring[1], "wrong")?;
    everywhere(&["public"], "1")?;
    write(&ring[2], "wrong", at, 5.0)?;
    ring.iter().try_for_each(cut)?;
    everywhere(&["public", "wrong"], "6")?;

    let requests = get(&ring[2], "main", "admin/tsdb/deletions")?;
    ensure!(
        requests[0]["selectors"] == json!(["{user=\"wrong\", __name__=\"logins\"}"]),
        "{requests}"
    );
    ensure!(requests[0]["state"] == "pending" && requests[1].is_null(), "{requests}");
    ensure!(get(&ring[2], "acme", "admin/tsdb/deletions")? == json!([]));
    Ok(())
}
