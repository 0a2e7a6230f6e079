//! What a new installation does with its bucket and its ring by default.

use super::site::{Site, server_flag, write};
use crate::{equivalence::deployment::cut, peers::narthex};
use anyhow::{Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    process::{Launch, Server},
    wait::eventually,
};
use std::path::Path;

const DAY: i64 = 86_400_000;
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

fn launch(site: &Site, dir: &Path, name: &str) -> Result<Launch> {
    std::fs::create_dir_all(dir.join(name))?;
    let flags = [
        &*site.flag("objstore"),
        "--web.enable-admin-api",
        "--consistency-delay=0s",
        "--wait-interval=200ms",
        "--store.sync-interval=100ms",
    ];
    Ok(flags.into_iter().fold(Launch::narthex(&dir.join(name))?, Launch::with))
}

fn member(site: &Site, dir: &Path, name: &str) -> Result<Launch> {
    let mut launch = launch(site, dir, name)?;
    launch.arguments.insert(0, "receive".to_owned());
    Ok(launch)
}

fn upload(node: &Server, days_ago: i64) -> Result<()> {
    eventually(|| write(node, "main", "m", &[(now_ms() - days_ago * DAY, 1.0)]))?;
    cut(node).map(drop)
}

/// Waits until the bucket has `count` live blocks, all with this version of `meta.json`.
fn await_blocks(site: &Site, count: usize, version: u32) -> Result<()> {
    eventually(|| {
        let versions = Vec::from_iter(site.live_blocks()?.into_iter().map(|(_, meta)| meta["version"].clone()));
        ensure!(versions == vec![version; count], "{versions:?}");
        Ok(())
    })
}

fn await_text(node: &Server, path: &str, text: &str, is_present: bool) -> Result<()> {
    eventually(|| {
        let found = node.api().get(path)?.text();
        ensure!(
            found.contains(text) == is_present,
            "{text} in {path}: {}",
            node.log_tail()
        );
        Ok(())
    })
}

fn await_standing_down(node: &Server, is_down: bool) -> Result<()> {
    await_text(node, "/metrics", "\nnarthex_compact_standing_down 1\n", is_down)
}

#[test]
fn founder_compacts_to_columns_and_yields_to_an_explicit_compactor_but_not_to_a_stranger() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let site = Site::new(dir.path(), "site")?;
    let founder = launch(&site, dir.path(), "founder")?.start()?;
    upload(&founder, 40)?;
    await_blocks(&site, 3, 2)?;
    let stranger = launch(&site, dir.path(), "stranger")?.with("--retention=7d").start()?;
    await_standing_down(&stranger, true)?;
    await_text(&stranger, "/api/v1/cluster/nodes", "NarthexSettingsDiffer", true)?;
    await_blocks(&site, 3, 2)?;

    let mut explicit = Launch::narthex(&dir.path().join("site"))?.with(&site.flag("objstore"));
    explicit.arguments.splice(0..0, ["compact", "--wait"].map(String::from));
    let explicit = explicit.start()?;
    await_standing_down(&founder, true)?;
    explicit.terminate(TIMEOUT)?;
    await_standing_down(&founder, false)?;

    // The founder keeps the bucket when it becomes a ring, and passes it on to a later member.
    founder.kill()?;
    let first = member(&site, dir.path(), "founder")?.start()?;
    let join = format!("--cluster.join={}", first.launch().grpc_address());
    let second = member(&site, dir.path(), "second")?.with(&join).start()?;
    eventually(|| {
        ensure!(site.bucket.join("narthex-compactor/settings").read_dir()?.count() == 2);
        Ok(())
    })?;
    await_standing_down(&second, false)?;
    await_standing_down(&stranger, true)
}

#[test]
fn explicit_compactor_with_an_identity_works_unless_another_installation_owns_the_bucket() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let site = Site::new(dir.path(), "site")?;
    let identity = |name: &str, content: &str| {
        std::fs::write(dir.path().join(name), content).unwrap();
        format!("--compact.identity-file={}", dir.path().join(name).display())
    };
    let compactor = |name: &str| {
        std::fs::create_dir(dir.path().join(name))?;
        let mut launch = Launch::narthex(&dir.path().join(name))?.with(&site.flag("objstore"));
        let words = ["compact", "--wait", "--wait-interval=200ms", "--consistency-delay=0s"];
        launch.arguments.splice(0..0, words.map(String::from));
        anyhow::Ok(launch.with(&identity(&format!("{name}.crt"), name)))
    };
    let first = compactor("first")?.start()?;
    await_text(
        &first,
        "/metrics",
        "narthex_compact_last_progress_timestamp_seconds 0\n",
        false,
    )?;
    await_standing_down(&first, false)?;
    first.terminate(TIMEOUT)?;

    let node = launch(&site, dir.path(), "node")?.with("--compact.enable=false");
    let node = node.with(&identity("node.crt", "own\n")).start()?;
    upload(&node, 40)?;
    let stranger = compactor("stranger")?.with("--retention=7d").start()?;
    let single = launch(&site, dir.path(), "single")?.with("--compact.enable");
    let single = single
        .with("--retention=7d")
        .with(&identity("single.crt", "single"))
        .start()?;
    await_standing_down(&stranger, true)?;
    await_standing_down(&single, true)?;
    await_blocks(&site, 1, 1)?;
    let own = compactor("own")?.start()?;
    await_blocks(&site, 3, 2)?;

    // A renewed certificate reaches the compactor first.
    identity("own.crt", "renewed");
    await_standing_down(&own, true)?;
    identity("node.crt", "renewed");
    await_standing_down(&own, false)
}

#[test]
fn bucket_for_thanos_keeps_its_format_and_an_existing_one_is_left_alone_until_it_is_copied() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, existing, copy] = ["site", "existing", "copy"].map(|name| Site::new(dir.path(), name).unwrap());
    let founder = launch(&site, dir.path(), "founder")?;
    let node = founder.clone().with("--compact.block-format=thanos").start()?;
    upload(&node, 40)?;
    await_blocks(&site, 3, 1)?;
    node.kill()?;
    // The chart's single mode asks for the compactor.
    let node = founder.with("--compact.enable").start()?;
    upload(&node, 80)?;
    await_blocks(&site, 6, 1)?;
    for (_, meta) in site.live_blocks()? {
        ensure!(meta["thanos"]["labels"]["replica"].is_string(), "{meta}");
    }
    await_text(&node, "/api/v1/cluster/nodes", "columnar format would save", true)?;

    site.run("tools bucket replicate", &[&copy.flag("objstore-to")])?;
    let heir = launch(&copy, dir.path(), "heir")?.start()?;
    upload(&heir, 120)?;
    await_blocks(&copy, 9, 1)?;

    std::fs::write(existing.bucket.join("notes.txt"), "in use")?;
    let guest = launch(&existing, dir.path(), "guest")?.start()?;
    upload(&guest, 40)?;
    await_standing_down(&guest, true)?;
    ensure!(!existing.bucket.join("narthex-owner.json").exists());
    await_blocks(&existing, 1, 1)
}

#[test]
fn new_ring_of_three_keeps_three_copies_and_one_that_grows_asks_until_somebody_chooses() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for (named, copies) in [(3, 3), (1, 1)] {
        let site = Site::new(dir.path(), &format!("site{named}"))?;
        let members = (0..3).map(|number| member(&site, dir.path(), &format!("member{named}{number}")));
        let members = members.collect::<Result<Vec<_>>>()?;
        let join = Vec::from_iter(members[..named].iter().map(Launch::grpc_address)).join(",");
        let spawn = |launch: Launch| launch.with(&format!("--cluster.join={join}")).spawn();
        let mut members = members.into_iter().map(spawn).collect::<Result<Vec<_>>>()?;
        members.iter_mut().try_for_each(|member| member.wait_ready(TIMEOUT))?;
        await_text(&members[1], "/metrics", "\nnarthex_ring_nodes 3\n", true)?;
        await_text(
            &members[1],
            "/metrics",
            &format!("\nnarthex_ring_copies {copies}\n"),
            true,
        )?;
        await_text(
            &members[1],
            "/api/v1/cluster/nodes",
            "ring replication-factor 3",
            copies == 1,
        )?;
        narthex(&[
            "tools",
            "ring",
            "replication-factor",
            &copies.to_string(),
            &server_flag(&members[0]),
        ])?;
        await_text(&members[1], "/api/v1/cluster/nodes", "ring replication-factor 3", false)?;
    }
    Ok(())
}
