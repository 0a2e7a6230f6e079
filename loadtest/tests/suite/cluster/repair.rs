//! A ring survives the replacement of every disk, if each waits for `narthex tools ring wait`.

use crate::cluster::{
    gaps::{eventually, file_ring, wait_for_voters},
    ring::{Cluster, Load, under_load},
};
use anyhow::{Result, ensure};

fn replace_every_disk(mut cluster: Cluster, by_consensus: bool) -> Result<()> {
    let load = Load {
        series: 200,
        rate: 2_000.0,
        retries: 100,
        ..Load::default()
    };
    let wait = |cluster: &Cluster| cluster.nodes[0].tools_ring(&["wait", "--timeout=90s"]);
    let written = under_load(&mut cluster, &load, |cluster, progress| {
        progress.wait(1_000)?;
        // These samples are only on the two members that are replaced first.
        cluster.kill(0)?;
        progress.wait(1_000)?;
        let refused = cluster.nodes[1].tools_ring(&["wait", "--timeout=1s"]);
        ensure!(refused.is_err_and(|error| error.to_string().contains("does not report")));
        let metrics = cluster.nodes[1].server.as_ref().unwrap().api().get("/metrics")?.text();
        ensure!(metrics.contains("narthex_ring_under_replicated 1"));
        cluster.restart(0)?;
        for number in [1, 2, 0] {
            wait(cluster)?;
            if by_consensus {
                wait_for_voters(cluster)?;
            }
            let id = cluster.nodes[number].ring()?["this"].clone();
            cluster.kill(number)?;
            std::fs::remove_dir_all(&cluster.nodes[number].launch.data)?;
            if by_consensus {
                let other = &cluster.nodes[(number + 1) % 3];
                eventually(|| other.tools_ring(&["remove", &id.to_string(), "--force"]))?;
                let join = format!("--cluster.join={}", other.grpc);
                cluster.nodes[number].launch.arguments.push(join);
            }
            cluster.restart(number)?;
        }
        wait(cluster).map(drop)
    })?;
    assert_eq!((written.outcome.refused, written.outcome.unknown), (0, 0));
    let findings = cluster.verify_whole(&written.ledger)?;
    assert!(findings.is_clean(), "{findings}\n{}", cluster.logs());
    cluster.wait("nothing is missing", |ring| {
        ring["missing_disks"] == serde_json::json!([]) && ring["under_replicated"] == serde_json::json!([])
    })?;
    for server in cluster.nodes.iter().filter_map(|node| node.server.as_ref()) {
        let response = server.api().get("/api/v1/labels?partial_response=false")?;
        assert_eq!(response.status, 200, "{}", response.text());
    }
    Ok(())
}

#[test]
fn a_consensus_ring_survives_the_replacement_of_every_disk() -> Result<()> {
    replace_every_disk(Cluster::start(3, 3)?, true)
}

#[test]
fn a_ring_file_survives_the_replacement_of_every_disk() -> Result<()> {
    let cluster = file_ring(3, 3)?;
    cluster.nodes.iter().for_each(|node| cluster.balancer.add(node.http()));
    replace_every_disk(cluster, false)
}
