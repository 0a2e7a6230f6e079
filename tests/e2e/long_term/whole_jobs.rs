//! The tools fail if they do only a part of their job, and bring back nothing that was deleted.

use super::{
    backup::{NO_DELAYS, assert_fails, cancel, delete, expect_count, upload_four_blocks},
    site::{Site, damage, get, post, server_flag, write},
};
use crate::{
    compaction::history,
    equivalence::deployment::{Deployment, cut},
};
use anyhow::{Context as _, Result, ensure};
use loadtest::harness::{clock::now_ms, process::Server, wait::eventually};
use std::{fs, path::Path, process::Command};

const HOUR: i64 = 3_600_000;

fn sites<const N: usize>(dir: &Path) -> [Site; N] {
    std::array::from_fn(|number| Site::new(dir, &format!("site{number}")).unwrap())
}

/// Copies the data directory of a Prometheus, with samples of November 2023, to `to`.
fn copy_prometheus(to: &Path) -> Result<()> {
    let from = concat!(env!("CARGO_MANIFEST_DIR"), "/storage/tests/prometheus/3.5");
    ensure!(Command::new("cp").args(["-r", from]).arg(to).status()?.success());
    Ok(())
}

#[test]
fn a_deletion_applies_to_blocks_from_another_bucket_unless_it_is_undone() -> Result<()> {
    for (tool, is_purge) in [
        ("restore", true),
        ("replicate", true),
        ("upload", true),
        ("upload", false),
    ] {
        let dir = tempfile::tempdir()?;
        let [site, spared, other, backups] = sites(dir.path());
        let [node, spared_node, foreign] = [&site, &spared, &other].map(|site| site.launch().unwrap().start().unwrap());
        let parameters = if is_purge { "&purge=true" } else { "" };
        let (id, undone) = (delete(&node, parameters)?, delete(&spared_node, parameters)?);
        // The first sample is older than the deletions, and the second is newer.
        let now = now_ms();
        write(&foreign, "main", "m", &[(now - 60_000, 1.0), (now + 1000, 1.0)])?;
        other.run(
            "tools backup",
            &[&backups.flag("objstore-backup"), &server_flag(&foreign)],
        )?;
        let add = |to: &Site, flags: &str| match tool {
            "restore" => to.run(&format!("tools restore{flags}"), &[&backups.flag("objstore-backup")]),
            "replicate" => other.run(&format!("tools bucket replicate{flags}"), &[&to.flag("objstore-to")]),
            _ => to.run(
                &format!("tools bucket upload-blocks{flags}"),
                &[&format!("--path={}", other.bucket.display())],
            ),
        };
        let report = add(&site, "")?;
        assert!(report.contains(&format!("--undo-deletion={id}")), "{tool}: {report}");
        expect_count(&node, "main", Some("1"))?;
        match is_purge {
            true => drop(site.run("compact", &NO_DELAYS)?),
            false => cancel(&node, &id)?,
        }
        expect_count(&node, "main", Some(if is_purge { "1" } else { "2" }))?;
        add(&spared, &format!(" --undo-deletion={undone}"))?;
        expect_count(&spared_node, "main", Some("2"))?;
    }
    Ok(())
}

#[test]
fn an_import_without_labels_is_refused_only_beside_other_samples_of_its_tenant_and_time() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ([site], data) = (sites(dir.path()), dir.path().join("prometheus"));
    copy_prometheus(&data)?;
    // Leave only the WAL, whose blocks have no IDs of their own.
    fs::remove_dir_all(data.join("01M7Z2J2HCN3PYQ3E5PJ7VSKP5"))?;
    let source = format!("--prometheus.data={}", data.display());
    let import = |site: &Site, flags: &str| site.run(&format!("tools import --import.tenant={flags}"), &[&source]);
    let node = site.launch()?.start()?;
    write(&node, "main", "m", &[(now_ms(), 1.0)])?;
    cut(&node)?;
    import(&site, "main")?;
    // An interrupted import is repeated.
    let blocks = site.live_blocks()?;
    fs::remove_dir_all(&blocks[0].0)?;
    import(&site, "main")?;
    assert_eq!(site.live_blocks()?.len(), blocks.len());
    assert_fails(import(&site, "main --label=site=eu"), "with other labels");
    assert_eq!(site.live_blocks()?.len(), blocks.len());

    let at = blocks[0].1["minTime"].as_i64().context("no time")?;
    for (tenant, flags) in [("other", ""), ("main", " --no-labels"), ("main", " --label=site=eu")] {
        let site = Site::new(&tempfile::tempdir_in(dir.path())?.keep(), "site")?;
        let node = site.launch()?.start()?;
        write(&node, tenant, "m", &[(at, 1.0)])?;
        cut(&node)?;
        assert_fails(import(&site, tenant), "--no-labels");
        assert_eq!(site.live_blocks()?.len(), 1);
        import(&site, &format!("main{flags}"))?;
    }
    Ok(())
}

#[test]
fn an_import_without_labels_is_refused_beside_samples_that_are_not_uploaded_yet() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, source] = sites(dir.path());
    let mut member = site.launch()?;
    member.arguments.insert(0, "receive".to_owned());
    let (node, origin) = (member.start()?, source.launch()?.start()?);
    for node in [&node, &origin] {
        write(node, "main", "m", &[(now_ms() - 60_000, 1.0)])?;
    }
    cut(&origin)?;
    eventually(|| {
        Ok(fs::read_dir(site.bucket.join("narthex-writers"))?
            .next()
            .context("no claim")??)
    })?;
    let data = format!("--prometheus.data={}", source.bucket.display());
    assert_fails(site.run("tools import --import.tenant=main", &[&data]), "--no-labels");
    site.run("tools import --import.tenant=other", &[&data]).map(drop)
}

#[test]
fn damage_in_the_wal_of_thanos_is_a_loss_but_a_torn_write_is_not() -> Result<()> {
    // Byte 1 is in the length of the first record.
    for (segment, flipped) in [
        ("00000002", Some(10)),
        ("00000005", Some(10)),
        ("00000005", Some(1)),
        ("00000005", None),
    ] {
        let is_loss = flipped.is_some();
        let dir = tempfile::tempdir()?;
        let ([site], data) = (sites(dir.path()), dir.path().join("thanos"));
        copy_prometheus(&data)?;
        let path = data.join("wal").join(segment);
        let mut bytes = fs::read(&path)?;
        match flipped {
            Some(at) => bytes[at] ^= 0x40,
            None => bytes.truncate(bytes.len() - 3),
        }
        fs::write(path, bytes)?;
        let launch = site.launch()?.with(&format!("--import.thanos-dir={}", data.display()));
        let count = |node: &Server| {
            let path = "query?query=count(count_over_time(latency[2d]))&time=1700100000";
            get(node, "main", path).map(|data| data.to_string())
        };
        launch.start()?.kill()?;
        let node = launch.start()?;
        if is_loss {
            assert_fails(count(&node), "accept-loss");
            assert_fails(site.run("tools bucket verify", &[]), "were lost");
            crate::peers::narthex(&["tools", "ring", "accept-loss", &server_flag(&node)])?;
        }
        site.run("tools bucket verify", &[])?;
        assert!(eventually(|| count(&node))?.contains("\"value\""));
    }
    Ok(())
}

#[test]
fn a_loss_fails_verify_backup_and_restore_until_it_is_accepted() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, first, second] = sites(dir.path());
    let to = backups.flag("objstore-backup");
    history(2, 1).write(&site.bucket)?;
    damage(&site.live_blocks()?[0].0)?;
    assert_fails(site.run("tools bucket verify --repair", &[]), "queries fail until");
    site.run("tools bucket cleanup --delete-delay=0s", &[])?;
    assert_fails(site.run("tools bucket verify", &[]), "were lost");
    for _ in 0..2 {
        assert_fails(site.run("tools backup --bucket-only", &[&to]), "were lost");
    }
    assert_fails(first.run("tools restore", &[&to]), "were lost");
    site.run("tools bucket verify --repair --accept-loss", &[])?;
    site.run("tools backup --bucket-only", &[&to])?;
    second.run("tools restore", &[&to])?;
    second.run("tools bucket verify", &[]).map(drop)
}

#[test]
fn a_rewrite_fails_while_another_copy_has_the_series() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site] = sites(dir.path());
    history(2, 2).write(&site.bucket)?;
    let ids = Vec::from_iter(
        (site.live_blocks()?.iter()).map(|(_, meta)| format!("--id={}", meta["ulid"].as_str().unwrap())),
    );
    let deletion = "--rewrite.to-delete-config=[{matchers: temperature}]";
    site.run("tools bucket rewrite", &[deletion, &ids[0], &ids[1]])?;
    let rewrite = |id| site.run("tools bucket rewrite --no-dry-run", &[deletion, id]);
    assert_fails(rewrite(&ids[0]), &ids[1]);
    rewrite(&ids[1]).map(drop)
}

#[test]
fn a_listing_fails_for_unreadable_metadata_but_not_for_an_upload_in_progress() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site] = sites(dir.path());
    history(4, 1).write(&site.bucket)?;
    let meta = site.live_blocks()?[0].0.join("meta.json");
    for tool in ["tools bucket ls", "tools bucket inspect"] {
        fs::write(&meta, "{")?;
        assert_fails(site.run(tool, &[]), "cannot read meta.json");
        fs::remove_file(&meta)?;
        site.run(tool, &[])?;
    }
    Ok(())
}

#[test]
fn an_export_fails_if_the_bucket_ends_before_a_time_that_it_names() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site] = sites(dir.path());
    upload_four_blocks(&site.launch()?.start()?)?;
    let command = "tools export --tenant=main --match=m --format=csv -o file";
    let export = |flags: &str| site.run(&format!("{command}{flags}"), &[]);
    for flags in [" --end=-1h", " --start=-1h", " --start=-9d --end=-1h"] {
        assert_fails(export(flags), "--omit=recent");
        assert!(!site.bucket.with_file_name("file").exists());
    }
    for flags in ["", " --start=-9d", " --end=-1h --omit=recent"] {
        assert!(export(flags)?.contains("exported 4 samples"));
    }
    let start = site
        .live_blocks()?
        .iter()
        .filter_map(|(_, meta)| meta["minTime"].as_i64())
        .min();
    let end = (start.context("no block")? + 3 * HOUR) / 1000;
    assert!(export(&format!(" --end={end}"))?.contains("exported 2 samples"));
    Ok(())
}

#[test]
fn pushgateway_groups_are_restored_except_for_deleted_and_replaced_metrics() -> Result<()> {
    let deployment = Deployment::new()?;
    let (dir, ring) = (deployment.dir("")?, deployment.ring(|_| Vec::new())?);
    let [source, backups, stopped, running] = ["", "backups", "a", "b"].map(|name| Site::new(&dir, name).unwrap());
    let push =
        |node: &Server, tenant, job: &str, body| post(node, tenant, &format!("/metrics/job/{job}"), "text/plain", body);
    push(&ring[0], "main", "a", "m 1\nkept 1\n")?;
    push(&ring[0], "main", "b", "replaced 1\n")?;
    push(&ring[0], "acme", "a", "kept 2\n")?;
    let to = backups.flag("objstore-backup");
    source.run("tools backup", &[&to, &server_flag(&ring[1])])?;
    drop(ring);
    let start = |site: &Site| site.launch()?.with("--pushgateway.interval=200ms").start();
    // Only a group that is written again has a sample after `since`.
    let expect = |node: &Server, tenant, expected: &[&str]| {
        let since = now_ms();
        eventually(|| {
            let range = (now_ms() - since).max(1);
            let query = format!("query?query=last_over_time(%7B__name__=~%22m%7Ckept%7Creplaced%22%7D[{range}ms])");
            let data = get(node, tenant, &query)?;
            let text = |series: &serde_json::Value| format!("{}={}", series["metric"]["__name__"], series["value"][1]);
            let mut found = Vec::from_iter(data["result"].as_array().into_iter().flatten().map(text));
            found.sort();
            ensure!(found.join(" ").replace('"', "") == expected.join(" "), "{found:?}");
            Ok(())
        })
    };

    stopped.run("tools restore", &[&to])?;
    let node = start(&stopped)?;
    expect(&node, "main", &["kept=1", "m=1", "replaced=1"])?;
    expect(&node, "acme", &["kept=2"])?;
    eventually(|| {
        let left = fs::read_dir(stopped.bucket.join("narthex-pushgateway"));
        ensure!(left.into_iter().flatten().next().is_none());
        Ok(())
    })?;

    let node = start(&running)?;
    push(&node, "main", "b", "replaced 3\n")?;
    delete(&node, "&purge=true")?;
    running.run("tools restore --tenant=main", &[&to])?;
    expect(&node, "main", &["kept=1", "replaced=3"])?;
    assert_eq!(get(&node, "acme", "metrics")?, serde_json::json!([]));
    Ok(())
}
