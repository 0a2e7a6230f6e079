//! `tools backup`, `tools restore` and `tools bucket replicate`.

use super::site::{Site, damage, get, post, server_flag, write};
use crate::{
    compaction::history,
    equivalence::deployment::{Deployment, client, cut},
};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{clock::now_ms, process::Server, wait::eventually};
use serde_json::{Value, json};

const DAY: i64 = 86_400_000;
pub(super) const NO_DELAYS: [&str; 2] = ["--consistency-delay=0s", "--delete-delay=0s"];
const RULES_API: &str = "--rule.enable-api";
const GROUP: &str = "{name: g, rules: [{alert: Down, expr: up == 0}]}";

pub(super) fn expect_count(server: &Server, tenant: &str, expected: Option<&str>) -> Result<()> {
    eventually(|| {
        let found = get(
            server,
            tenant,
            "query?query=sum(count_over_time(%7B__name__=%22m%22%7D[60d]))",
        )?;
        ensure!(found["result"][0]["value"][1].as_str() == expected, "{tenant}: {found}");
        Ok(())
    })
}

#[track_caller]
pub(super) fn assert_fails(result: Result<String>, part: &str) {
    let text = format!("{:#}", result.unwrap_err());
    assert!(text.contains(part), "{text}");
}

/// Deletes the metric `m` of the tenant `main`, and returns the id of the deletion.
pub(super) fn delete(server: &Server, parameters: &str) -> Result<String> {
    let path = format!("/api/v1/admin/tsdb/delete_series?match[]=m{parameters}");
    post(server, "main", &path, "text/plain", "")?;
    let listed = get(server, "main", "admin/tsdb/deletions")?;
    let newest = listed.as_array().and_then(|all| all.last()?["id"].as_str());
    Ok(newest.context("no deletion")?.to_owned())
}

pub(super) fn cancel(server: &Server, id: &str) -> Result<()> {
    let path = format!("/api/v1/admin/tsdb/cancel_deletion?id={id}");
    post(server, "main", &path, "text/plain", "")
}

/// Uploads four blocks with one sample of `m` each, which the compactor merges into one.
pub(super) fn upload_four_blocks(server: &Server) -> Result<()> {
    let start = (now_ms() / DAY - 3) * DAY;
    write(server, "main", "m", &[0, 1, 2, 3].map(|n| (start + n * DAY / 12, 1.0)))?;
    cut(server)
}

#[test]
fn purged_samples_do_not_return_from_a_backup_or_a_replica() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, copy, other] = ["a", "b", "c", "d"].map(|name| Site::new(dir.path(), name).unwrap());
    let (node, to) = (site.launch()?.start()?, backups.flag("objstore-backup"));
    upload_four_blocks(&node)?;
    write(&node, "acme", "m", &[(now_ms(), 1.0)])?;
    site.run("tools backup", &[&to, &server_flag(&node)])?;
    site.run("tools bucket replicate", &[&copy.flag("objstore-to")])?;
    let standby = Site::new(dir.path(), "e")?;
    standby.run("tools restore", &[&to])?;
    site.run("compact", &NO_DELAYS)?;
    delete(&node, "&purge=true")?;
    site.run("compact", &NO_DELAYS)?;
    assert_eq!(site.live_blocks()?.len(), 1);
    write(&node, "main", "m", &[((now_ms() / DAY - 3) * DAY + DAY / 12, 5.0)])?;
    cut(&node)?;
    node.kill()?;

    let report = site.run("tools bucket replicate", &[&copy.flag("objstore-to")])?;
    assert!(report.contains("extended to 3 blocks"), "{report}");
    let manifest = std::fs::read_dir(backups.bucket.join("narthex-backup/manifests"))?.next();
    let older = format!(
        "--backup={}",
        &manifest.context("no backup")??.file_name().to_string_lossy()[..26]
    );
    site.run("tools backup", &[&to, "--bucket-only"])?;
    standby.run("tools restore", &[&to])?;
    let blocks = site.live_blocks()?;
    assert_fails(
        site.run("tools restore", &[&to, &older]),
        "applies to the restored blocks too",
    );
    assert_eq!(site.live_blocks()?, blocks);
    for site in [&site, &copy, &standby] {
        let node = site.launch()?.start()?;
        expect_count(&node, "acme", Some("1"))?;
        expect_count(&node, "main", Some("1"))?;
    }
    let only_acme = [&*other.flag("objstore-to"), "--matcher={tenant_id=\"acme\"}"];
    site.run("tools bucket replicate", &only_acme)?;
    assert!(other.live_blocks()?.len() == 1 && !other.bucket.join("narthex-deletions").exists());
    Ok(())
}

#[test]
fn tools_accept_the_settings_file_of_a_server_with_limits() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, part, whole] = ["a", "b", "c", "d"].map(|name| Site::new(dir.path(), name).unwrap());
    let (node, to) = (site.launch()?.start()?, backups.flag("objstore-backup"));
    upload_four_blocks(&node)?;
    site.run("tools backup", &[&to, &server_flag(&node)])?;
    let (limits, settings) = (dir.path().join("limits.yml"), dir.path().join("narthex.yml"));
    std::fs::write(&limits, "default: {active_series_max: 7000}\n")?;
    std::fs::write(&settings, json!({"limits.file": limits}).to_string())?;
    let file = format!("--config.file={}", settings.display());

    let listed = part.run("tools restore", &[&to, &file, "--list"])?;
    assert!(
        listed.contains("complete") && listed.contains("no effect with --list"),
        "{listed}"
    );
    part.run(
        "tools restore",
        &[&to, &file, "--tenant=main", "--match=m", "--min-time=-30d"],
    )?;
    expect_count(&part.launch()?.start()?, "main", Some("4"))?;
    let typed = part.run("tools restore", &[&to, "--limits.file=limits.yml", "--tenant=main"]);
    assert_fails(typed, "cannot be used with");
    let report = whole.run("tools restore", &[&to, &file])?;
    assert!(report.contains("stays as it is"), "{report}");
    Ok(())
}

#[test]
fn restore_keeps_a_pending_deletion_and_omits_a_cancelled_one() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, first, second] = ["a", "b", "c", "d"].map(|name| Site::new(dir.path(), name).unwrap());
    let (node, to) = (site.launch()?.start()?, backups.flag("objstore-backup"));
    upload_four_blocks(&node)?;
    node.kill()?;
    // Remove the tenant label, as in a sidecar's blocks, which belong to the node's default tenant.
    for (block, mut meta) in site.live_blocks()? {
        meta["thanos"]["labels"] = json!({"cluster": "x"});
        std::fs::remove_file(block.join("meta.json"))?;
        std::fs::write(block.join("meta.json"), meta.to_string())?;
    }
    site.run("tools bucket replicate", &[&first.flag("objstore-to")])?;
    let node = first.launch()?.start()?;
    let id = delete(&node, "")?;
    let report = first.run("tools backup", &[&to, "--bucket-only"])?;
    assert!(report.contains("can still be cancelled"), "{report}");
    let older = report
        .split_once("backup ")
        .map(|(_, rest)| format!("--backup={}", &rest[..26]));
    let report = site.run("tools restore", &[&to])?;
    assert!(report.contains("from 4 blocks that were there before"), "{report}");

    second.run("tools restore", &[&to])?;
    let restored = second.launch()?.start()?;
    assert_eq!(get(&restored, "main", "admin/tsdb/deletions")?[0]["pendingBlocks"], 4);
    expect_count(&restored, "main", None)?;
    assert_fails(cancel(&restored, &id).map(|()| String::new()), "has no undo copy");
    expect_count(&restored, "main", Some("4"))?;

    cancel(&node, &id)?;
    first.run("tools backup", &[&to, "--bucket-only"])?;
    let third = Site::new(dir.path(), "e")?;
    let report = third.run("tools restore", &[&to, &older.context("no backup id")?])?;
    assert!(report.contains("was cancelled, and is not restored"), "{report}");
    expect_count(&third.launch()?.start()?, "main", Some("4"))
}

#[test]
fn deletion_restored_from_a_backup_can_be_cancelled_without_restoring_purged_samples() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, standby, copy, again, last] =
        ["a", "b", "c", "d", "e", "f"].map(|name| Site::new(dir.path(), name).unwrap());
    let (node, to) = (site.launch()?.start()?, backups.flag("objstore-backup"));
    let back_up = |site: &Site, node: &Server, to: &str| {
        let report = site.run("tools backup --keep=1", &[to, &server_flag(node)])?;
        ensure!(!report.contains("can still be cancelled"), "{report}");
        Ok(())
    };
    upload_four_blocks(&node)?;
    // Four more samples are only in the head.
    let start = now_ms() / 1000 - 600;
    write(&node, "main", "m", &[0, 1, 2, 3].map(|n| ((start + n) * 1000, 1.0)))?;
    let only = |n| format!("&start={0}&end={0}", start + n);
    let (first, second) = (delete(&node, "")?, delete(&node, &only(0))?);
    back_up(&site, &node, &to)?;
    assert!(!has_files(&site.bucket.join("narthex-undo")));
    // Restoring into the original bucket finds nothing to do, because its node still has its own undo blocks.
    assert_fails(site.run("tools restore", &[&to]), "nothing to restore");
    standby.run("tools restore", &[&to])?;
    delete(&node, &format!("{}&purge=true", only(1)))?;
    back_up(&site, &node, &to)?;
    standby.run("tools restore", &[&to])?;
    copy.run("tools restore", &[&to])?;
    back_up(&copy, &copy.launch()?.start()?, &again.flag("objstore-backup"))?;
    last.run("tools restore", &[&again.flag("objstore-backup")])?;

    for site in [&standby, &copy, &last] {
        let restored = site.launch()?.start()?;
        expect_count(&restored, "main", None)?;
        cancel(&restored, &first)?;
        expect_count(&restored, "main", Some("6"))?;
        cancel(&restored, &second)?;
        expect_count(&restored, "main", Some("7"))?;
    }
    Ok(())
}

#[test]
fn a_deletion_in_a_ring_can_be_cancelled_after_a_restore() -> Result<()> {
    let deployment = Deployment::new()?;
    let (dir, ring) = (deployment.dir("")?, deployment.ring(|_| Vec::new())?);
    let [source, backups, target] = ["", "backups", "target"].map(|name| Site::new(&dir, name).unwrap());
    write(&ring[0], "main", "m", &[(now_ms() - 2000, 1.0), (now_ms() - 1000, 1.0)])?;
    write(&ring[0], "acme", "m", &[(now_ms(), 1.0)])?;
    let (id, to) = (delete(&ring[0], "")?, backups.flag("objstore-backup"));
    let report = source.run("tools backup", &[&to, &server_flag(&ring[1])])?;
    assert!(!report.contains("can still be cancelled"), "{report}");
    drop(ring);
    target.run("tools restore", &[&to])?;
    let restored = target.launch()?.start()?;
    expect_count(&restored, "acme", Some("1"))?;
    expect_count(&restored, "main", None)?;
    cancel(&restored, &id)?;
    expect_count(&restored, "main", Some("2"))
}

fn has_files(path: &std::path::Path) -> bool {
    let mut entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    path.is_file() || entries.any(|entry| has_files(&entry.path()))
}

#[test]
fn purging_samples_does_not_make_the_node_upload_their_block_again() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let site = Site::new(dir.path(), "a")?;
    let (node, start) = (site.launch()?.start()?, (now_ms() / DAY - 3) * DAY / 1000);
    write(&node, "main", "m", &[0, 1, 2].map(|n| ((start + n) * 1000, 1.0)))?;
    cut(&node)?;
    for (at, left) in [(start, "2"), (start + 1, "1")] {
        delete(&node, &format!("&start={at}&end={at}&purge=true"))?;
        cut(&node)?;
        expect_count(&node, "main", Some(left))?;
    }
    node.kill()?;
    let node = site.launch()?.start()?;
    cut(&node)?;
    assert_eq!(site.live_blocks()?.len(), 1);
    expect_count(&node, "main", Some("1"))
}

#[test]
fn a_backup_is_incomplete_while_it_has_no_intact_copy_of_a_quarantined_block() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, intact, early, late] = ["a", "b", "c", "d"].map(|name| Site::new(dir.path(), name).unwrap());
    history(8, 1).write(&site.bucket)?;
    let back_up = |to: &Site| site.run("tools backup --bucket-only", &[&to.flag("objstore-backup")]);
    back_up(&intact)?;
    damage(&site.live_blocks()?[0].0)?;
    assert_fails(back_up(&early), "has no intact copy");
    assert_fails(site.run("compact", &NO_DELAYS), "1 quarantined");
    for backups in [&early, &early, &late, &late] {
        assert_fails(back_up(backups), "is quarantined");
    }
    let empty = Site::new(dir.path(), "e")?;
    let restored = empty.run("tools restore", &[&early.flag("objstore-backup")]);
    assert_fails(restored, "was damaged when it was backed up");
    back_up(&intact)?;
    site.run("tools restore", &[&intact.flag("objstore-backup")])?;
    back_up(&early)?;
    early.run("tools bucket verify --deep", &[]).map(drop)
}

#[test]
fn backup_of_a_ring_with_a_dead_member_restores_head_rules_limits_and_deletions() -> Result<()> {
    let deployment = Deployment::new()?;
    let (dir, now) = (deployment.dir("")?, now_ms());
    let limits = dir.join("limits.yml");
    std::fs::write(&limits, "default: {active_series_max: 7000}\n")?;
    let mut ring = deployment.ring(|_| vec![format!("--limits.file={}", limits.display()), RULES_API.to_owned()])?;
    write(
        &ring[0],
        "main",
        "m",
        &[(now - 3000, 1.0), (now - 2000, 1.0), (now - 1000, 1.0)],
    )?;
    write(&ring[1], "acme", "m", &[(now - 1000, 1.0)])?;
    post(&ring[0], "acme", "/config/v1/rules/space", "application/yaml", GROUP)?;
    let tenant_limits = json!({"active_series_max": 500, "query_series_max": 50});
    let change = json!({"tenant": "acme", "limits": tenant_limits}).to_string();
    post(
        &ring[0],
        "main",
        "/api/v1/cluster/ring/limits",
        "application/json",
        &change,
    )?;
    let (source, backups) = (Site::new(&dir, "")?, Site::new(&dir, "backups")?);
    let (to, server) = (backups.flag("objstore-backup"), server_flag(&ring[0]));
    let elsewhere = Site::new(&dir, "elsewhere")?;
    assert_fails(
        elsewhere.run("tools backup", &[&to, &server]),
        "is not in the source bucket",
    );
    let delete = format!(
        "/api/v1/admin/tsdb/delete_series?match[]=m&end={}",
        (now - 2500) as f64 / 1e3
    );
    post(&ring[0], "main", &delete, "text/plain", "")?;
    write(&ring[0], "main", "m", &[(now, 1.0)])?;
    ring.pop().unwrap().kill()?;
    let report = source.run("tools backup", &[&to, &server])?;
    assert!(
        report.contains("1 rule groups") && report.contains("others have copies"),
        "{report}"
    );
    assert!(
        source
            .run("tools backup", &[&to, &server])?
            .contains("copied 0 new blocks")
    );
    ring.pop().unwrap().kill()?;
    assert_fails(source.run("tools backup", &[&to, &server]), "the backup is incomplete");
    let listed = source.run("tools restore", &[&to, "--list"])?;
    let complete = listed.lines().rfind(|line| line.contains(" complete")).unwrap();
    let id = complete.split_whitespace().find(|word| word.len() == 26).unwrap();
    drop(ring);

    let deployment = Deployment::new()?;
    let (target, which) = (Site::new(&deployment.dir("")?, "")?, format!("--backup={id}"));
    elsewhere.run("tools restore --no-limits", &[&to, &which])?;
    let file = "--limits.file=limits.yml";
    assert_fails(
        target.run("tools restore", &[&to, &which, file]),
        "repeat the restore with --server",
    );
    assert_eq!(
        std::fs::read(deployment.dir("")?.join("limits.yml"))?,
        std::fs::read(limits)?
    );
    let ring = deployment.ring(|_| vec![RULES_API.to_owned()])?;
    target.run("tools restore", &[&to, &which, file, &server_flag(&ring[1])])?;
    expect_count(&ring[0], "main", Some("3"))?;
    expect_count(&ring[0], "acme", Some("1"))?;
    assert!(
        client(&ring[2], "acme")
            .get("/config/v1/rules/space/g")?
            .text()
            .contains("up == 0")
    );
    let shown: Value = serde_json::from_slice(&ring[1].api().get("/api/v1/cluster/ring")?.body)?;
    assert_eq!(shown["tenants"]["acme"], tenant_limits);
    assert_fails(
        target.run("tools restore", &[&to, &which, file, &server_flag(&ring[1])]),
        "nothing to restore",
    );
    Ok(())
}

#[test]
fn restore_filters_by_tenant_or_time_range_and_fails_if_nothing_matches() -> Result<()> {
    let (dir, now) = (tempfile::tempdir()?, now_ms());
    let [source, backups, target] = ["source", "backups", "target"].map(|name| Site::new(dir.path(), name).unwrap());
    let (node, to) = (source.launch()?.start()?, backups.flag("objstore-backup"));
    assert_fails(
        source.run("tools backup", &[&to, &server_flag(&node)]),
        "no backup was recorded",
    );
    assert_fails(target.run("tools restore", &[&to]), "holds no backup");
    for tenant in ["main", "acme"] {
        write(
            &node,
            tenant,
            "m",
            &[(now - 50 * DAY, 1.0), (now - 25 * DAY, 1.0), (now, 1.0)],
        )?;
        post(&node, tenant, "/config/v1/rules/space", "application/yaml", GROUP)?;
    }
    source.run("tools backup", &[&to, &server_flag(&node)])?;
    let itself = source.flag("objstore-backup");
    assert_fails(source.run("tools backup", &[&itself, "--bucket-only"]), "not a backup");
    assert_fails(backups.run("tools restore", &[&to]), "is a backup bucket");
    assert_fails(target.run("tools restore", &[&to, "--tenant=acne"]), "\"acne\"");
    assert_fails(
        target.run("tools restore", &[&to, "--max-time=-70d"]),
        "nothing to restore",
    );
    assert!(
        target
            .run("tools restore", &[&to, "--dry-run"])?
            .contains("6 blocks, 2 rule groups")
    );
    assert_eq!(std::fs::read_dir(&target.bucket)?.count(), 0);

    let report = target.run(
        "tools restore",
        &[&to, "--tenant=acme", "--min-time=-26d", "--max-time=-24d"],
    )?;
    assert!(
        report.contains("tenant acme, raw: 1 blocks, 1 samples") && report.contains("0 rule groups"),
        "{report}"
    );
    let restored = target.launch()?.start()?;
    expect_count(&restored, "acme", Some("1"))?;
    assert!(
        target
            .run("tools restore", &[&to, "--tenant=acme"])?
            .contains("2 blocks, 1 rule groups")
    );
    expect_count(&restored, "acme", Some("3"))?;
    expect_count(&restored, "main", None)?;

    post(
        &restored,
        "acme",
        "/config/v1/rules/space",
        "application/yaml",
        &GROUP.replace('0', "1"),
    )?;
    assert_fails(
        target.run("tools restore", &[&to, "--tenant=acme"]),
        "--overwrite replaces it",
    );
    target.run("tools restore", &[&to, "--tenant=acme", "--overwrite"])?;
    assert!(
        client(&restored, "acme")
            .get("/config/v1/rules/space/g")?
            .text()
            .contains("up == 0")
    );
    Ok(())
}

#[test]
fn restore_brings_back_expired_and_damaged_blocks_and_old_backups_are_pruned() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, copy] = ["site", "backups", "copy"].map(|name| Site::new(dir.path(), name).unwrap());
    history(8, 1).write(&site.bucket)?;
    let to = backups.flag("objstore-backup");
    let live = |site: &Site| Vec::from_iter(site.live_blocks().unwrap().into_iter().map(|(_, meta)| meta));
    site.run("tools backup", &[&to, "--bucket-only"])?;
    site.run("compact", &NO_DELAYS)?;
    assert_fails(site.run("tools restore", &[&to]), "blocks that replaced it");
    let report = site.run("tools backup", &[&to, "--bucket-only", "--keep=1"])?;
    let blocks = live(&site);
    assert!(
        report.contains("deleted 1 old backups") && live(&backups) == blocks,
        "{report}"
    );
    site.run("tools bucket replicate", &[&copy.flag("objstore-to")])?;

    for delay in ["--delete-delay=48h", "--delete-delay=0s"] {
        for use_replicate in [false, true] {
            site.run("compact --retention=1d", &[delay])?;
            assert_eq!(live(&site), [Value::Null; 0]);
            match use_replicate {
                true => copy.run("tools bucket replicate", &[&site.flag("objstore-to")])?,
                false => site.run("tools restore", &[&to])?,
            };
            assert_eq!(live(&site), blocks);
        }
    }
    site.run("tools bucket verify --deep", &[])?;

    let (block, _) = site.live_blocks()?.remove(0);
    std::fs::remove_file(block.join("index"))?;
    // Backing up the damaged block must not replace the intact copy in the backup.
    site.run("tools backup", &[&to, "--bucket-only", "--keep=1"])?;
    assert!(site.run("tools restore", &[&to])?.contains(": 1 blocks, 0 rule groups"));
    site.run("tools bucket verify --deep", &[])?;

    damage(&backups.live_blocks()?[0].0)?;
    let empty = Site::new(dir.path(), "empty")?;
    assert_fails(empty.run("tools restore", &[&to]), "checksum mismatch");
    assert_eq!(live(&empty), blocks[1..]);
    Ok(())
}

/// Makes every `meta.json` and mark of a bucket unreadable, without changing its listing.
fn garble_metadata(site: &Site) -> Result<()> {
    for block in std::fs::read_dir(&site.bucket)? {
        let block = block?.path();
        for name in ["meta.json", "deletion-mark.json", "no-downsample-mark.json"] {
            if let Ok(before) = std::fs::metadata(block.join(name)) {
                std::fs::write(block.join(name), vec![b'?'; before.len() as usize])?;
                std::fs::File::open(block.join(name))?.set_modified(before.modified()?)?;
            }
        }
    }
    Ok(())
}

#[test]
fn backup_reads_the_metadata_of_unchanged_blocks_only_to_verify_them() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups] = ["site", "backups"].map(|name| Site::new(dir.path(), name).unwrap());
    history(8, 1).write(&site.bucket)?;
    let to = backups.flag("objstore-backup");
    site.run("tools backup --bucket-only", &[&to])?;
    site.run("compact --consistency-delay=0s --downsampling.disable", &[])?;
    std::fs::write(site.live_blocks()?[0].0.join("no-downsample-mark.json"), "{}")?;
    site.run("tools backup --bucket-only", &[&to])?;
    garble_metadata(&site)?;
    garble_metadata(&backups)?;
    site.run("tools backup --bucket-only --verify-bytes=0", &[&to])?;
    let manifests = std::fs::read_dir(backups.bucket.join("narthex-backup/manifests"))?;
    let mut paths = Vec::from_iter(manifests.flatten().map(|entry| entry.path()));
    paths.sort();
    let read = |n: usize| serde_json::from_slice::<Value>(&std::fs::read(&paths[n]).unwrap()).unwrap();
    for field in ["blocks", "objects", "marked", "superseded"] {
        assert!(
            read(1)[field].as_object().is_some_and(|found| !found.is_empty()),
            "{field}"
        );
        assert_eq!(read(1)[field], read(2)[field]);
    }
    assert_fails(
        site.run("tools backup --bucket-only", &[&to]),
        "neither an intact block",
    );
    Ok(())
}

#[test]
fn backup_includes_source_blocks_if_their_compacted_block_is_lost() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, target] = ["site", "backups", "target"].map(|name| Site::new(dir.path(), name).unwrap());
    history(8, 1).write(&site.bucket)?;
    site.run("compact --consistency-delay=0s --downsampling.disable", &[])?;
    let earlier = Site::new(dir.path(), "earlier")?;
    site.run("tools backup --bucket-only", &[&earlier.flag("objstore-backup")])?;
    std::fs::remove_dir_all(&site.live_blocks()?[0].0)?;
    for (backups, target) in [(backups, target), (earlier, Site::new(dir.path(), "second")?)] {
        site.run("tools backup --bucket-only", &[&backups.flag("objstore-backup")])?;
        target.run("tools restore", &[&backups.flag("objstore-backup")])?;
        assert_eq!(target.live_blocks()?.len(), 4);
    }
    Ok(())
}

#[test]
fn backups_taken_while_a_compactor_runs_contain_every_source_block() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups] = ["site", "backups"].map(|name| Site::new(dir.path(), name).unwrap());
    let (history, to) = (history(120, 1), backups.flag("objstore-backup"));
    history.write(&site.bucket)?;
    let sources = |site: &Site| {
        let mut blocks = site.live_blocks()?;
        blocks.retain(|(_, meta)| meta["thanos"]["downsample"]["resolution"] == 0);
        let sources = blocks
            .iter()
            .flat_map(|(_, meta)| meta["compaction"]["sources"].as_array());
        anyhow::Ok(std::collections::BTreeSet::from_iter(
            sources.flatten().map(Value::to_string),
        ))
    };
    let expected = sources(&site)?;
    assert_eq!(expected.len(), 60);
    let mut compactor = site.spawn("compact", &NO_DELAYS)?;
    for round in 0.. {
        let is_done = compactor.try_wait()?.is_some();
        site.run("tools backup", &[&to, "--bucket-only"])?;
        let target = Site::new(dir.path(), &format!("target{round}"))?;
        target.run("tools restore", &[&to])?;
        assert_eq!(sources(&target)?, expected, "backup {round}");
        if is_done {
            break;
        }
    }
    super::site::output_of(compactor).map(drop)
}
