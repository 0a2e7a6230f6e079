//! Sources whose external labels differ from each other.

use crate::equivalence::{
    data_set,
    deployment::{Deployment, client, cut, grpc},
    reads::api,
    wait_until_complete,
};
use anyhow::ensure;
use loadtest::harness::process::Server;
use loadtest::harness::wait::eventually;
use serde_json::{Value, json};

fn values(server: &Server, tenant: &str, name: &str, selector: &str) -> anyhow::Result<Value> {
    wait_until_complete(server)?;
    api(
        &mut client(server, tenant),
        &format!("label/{name}/values"),
        &[("match[]", selector)],
    )
}

#[test]
fn hashring_labels_apply_to_their_tenants_in_head_and_bucket() -> anyhow::Result<()> {
    let deployment = Deployment::new()?;
    let (launch, file) = (
        deployment.process("receive", 0)?,
        deployment.dir("ring")?.join("hashring.json"),
    );
    let endpoints = [grpc(&launch).to_owned()];
    let write_file = |tier: &str| {
        let labels = json!({"tier": tier, "env": "overridden"});
        let rings =
            json!([{"tenants": ["acme"], "external_labels": labels, "endpoints": endpoints}, {"endpoints": endpoints}]);
        std::fs::write(&file, rings.to_string())
    };
    let check = |server: &Server, tier: &str| {
        ensure!(values(server, "acme", "tier", "{env=\"prod\"}")? == json!([tier]));
        ensure!(values(server, "main", "tier", "{env=\"prod\"}")? == json!([]));
        Ok(())
    };
    write_file("silver")?;
    let node = launch.with(&format!("--ring.file={}", file.display())).start()?;
    data_set().write(&node, false)?;
    check(&node, "silver")?;
    write_file("gold")?;
    eventually(|| check(&node, "gold"))?;
    cut(&node)?;
    check(&deployment.process("", 1)?.start()?, "gold")
}

#[test]
fn head_without_external_labels_is_queried_together_with_blocks_that_have_them() -> anyhow::Result<()> {
    let deployment = Deployment::new()?;
    let labelled = deployment.process("", 0)?.start()?;
    data_set().write(&labelled, false)?;
    cut(&labelled)?;
    let mut launch = deployment.process("", 1)?;
    launch.arguments.retain(|argument| !argument.starts_with("--label"));
    let plain = launch.start()?;
    data_set().write(&plain, false)?;
    wait_until_complete(&plain)?;
    let lower = deployment.querier(0, &[&plain, &labelled])?;
    let upper = deployment.querier(1, &[&lower])?;
    assert_eq!(values(&upper, "acme", "env", "{env=\"own\"}")?, json!(["own"]));

    // A deletion also reaches the blocks that another process uploaded.
    let response = client(&plain, "acme").post("/api/v1/admin/tsdb/delete_series?match[]=latency", "", &[])?;
    ensure!(response.status == 204, "{} {}", response.status, response.text());
    assert_eq!(values(&plain, "acme", "__name__", "latency")?, json!([]));
    Ok(())
}

#[test]
fn ring_members_with_different_visible_labels_are_reported() -> anyhow::Result<()> {
    let deployment = Deployment::new()?;
    let ring = deployment.ring(|number| vec![format!("--label=pod={number}")])?;
    eventually(|| {
        ensure!(
            ring[0].log().contains("--query.replica-label=pod "),
            "{}",
            ring[0].log_tail()
        );
        Ok(())
    })
}
