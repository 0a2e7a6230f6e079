//! Tests what a process reports and serves when one of its components is damaged.
#![expect(clippy::disallowed_methods, reason = "tests run real processes in real time")]

use crate::interop::fleet::bucket;
use anyhow::{Result, ensure};
use loadtest::harness::{clock::now_ms, process::Launch, wait::eventually};
use std::{fs, process::Command};

#[test]
fn a_ruler_without_labels_reads_a_quarantined_block_from_the_bucket() -> Result<()> {
    let ((_bucket, flag), home) = (bucket()?, tempfile::tempdir()?);
    let mut launch = Launch::narthex(home.path())?.with("--compat.thanos").with(&flag);
    launch.arguments.insert(0, "rule".to_owned());
    let query = format!("--query=http://{}", launch.url.authority);
    let launch = launch
        .with(&query)
        .with("--web.enable-admin-api")
        .with("--http.data-api");
    let (ruler, now) = (launch.start()?, now_ms());
    ensure!(ruler.probe().push_one("m", now, 1.0)?.status == 204);
    let mut cut = Command::new(loadtest::harness::process::narthex_binary()?);
    ensure!(
        cut.args(["tools", "cut", "--server", &launch.url.authority])
            .output()?
            .status
            .success()
    );
    ruler.kill()?;
    for entry in fs::read_dir(launch.data.join("blocks"))? {
        let index = entry?.path().join("index");
        if index.exists() {
            // Replace the file instead of overwriting it, because the bucket's copy is a hard link to it.
            fs::remove_file(&index)?;
            fs::write(index, "damaged")?;
        }
    }
    let ruler = launch.start()?;
    eventually(|| {
        let nodes = ruler.api().get("/api/v1/cluster/nodes")?.text();
        ensure!(nodes.contains("NarthexLocalBlocksQuarantined"), "{nodes}");
        let metrics = ruler.api().get("/metrics")?.text();
        ensure!(
            metrics.contains("\nnarthex_storage_gateway_blocks 1\n"),
            "the block is not served"
        );
        Ok(())
    })
}
