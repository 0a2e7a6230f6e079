//! Upgrades from the released version, and the refusal to open data of a newer one.

use crate::cluster::ring::{Cluster, Load, TIMEOUT, tools_ring, under_load};
use anyhow::{Context, Result};
use loadtest::harness::{
    clock::now_ms,
    process::{Launch, narthex_binary},
};

const SAMPLES: u64 = 10_000;

#[test]
#[ignore = "needs the released binary: make upgrade"]
fn rolling_upgrade_under_load_neither_loses_nor_rejects_writes() -> Result<()> {
    let released = std::env::var_os("NARTHEX_RELEASED_BIN").context("run `make upgrade`")?;
    let mut cluster = Cluster::start(0, 3)?;
    (0..3).try_for_each(|_| cluster.join_with((&released).into(), 3))?;
    cluster.wait_active(3)?;
    let mut phases = Vec::new();
    for number in 0..3 {
        phases.push(under_load(&mut cluster, &Load::default(), |cluster, progress| {
            progress.wait(SAMPLES)?;
            let node = &mut cluster.nodes[number];
            cluster.balancer.set(node.http(), false);
            node.server.take().context("the node runs")?.terminate(TIMEOUT)?;
            node.launch.binary = narthex_binary()?;
            progress.wait(SAMPLES)?;
            cluster.restart(number)?;
            progress.wait(SAMPLES)
        })?);
        cluster.check(&format!("{} of 3 nodes upgraded", number + 1), &phases[number], 2)?;
        // Old and new nodes each read the whole ring.
        for written in &phases {
            let findings = cluster.verify_whole(&written.ledger)?;
            assert!(findings.is_clean(), "{findings}\n{}", cluster.logs());
        }
    }
    Ok(())
}

#[test]
fn a_directory_of_a_newer_format_is_refused_and_left_intact() -> Result<()> {
    let (dir, now) = (tempfile::tempdir()?, now_ms());
    let launch = Launch::narthex(dir.path())?;
    let server = launch.start()?;
    assert_eq!(server.probe().push_one("kept", now, 1.0)?.status, 204);
    server.kill()?;
    let file = launch.data.join("format-version");
    assert_eq!(std::fs::read_to_string(&file)?, "1\n");
    for (content, expected) in [("3\n", "has format version 3"), ("\0\0", "is damaged")] {
        std::fs::write(&file, content)?;
        let mut refused = launch.spawn()?;
        assert!(!refused.wait_end(TIMEOUT)?.success());
        assert!(refused.log().contains(expected), "{}", refused.log());
        let (recovered, output) = tools_ring(&["recover", &format!("--data.dir={}", launch.data.display())])?;
        assert!(!recovered && output.contains(expected), "{output}");
    }
    std::fs::remove_file(&file)?;
    assert_eq!(launch.start()?.api().instant("kept", now)?.series.len(), 1);
    Ok(())
}
