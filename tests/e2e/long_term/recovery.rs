//! Pruning backups, restoring into a bucket in use, scrubbing, and what a single node keeps on its disk.

use super::{
    backup::{NO_DELAYS, assert_fails, cancel, delete, expect_count, upload_four_blocks},
    site::{Site, damage, get, output_of, post, write},
};
use crate::{compaction::history, equivalence::deployment::cut};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    process::{Launch, narthex_binary},
    wait::eventually,
};
use std::{
    path::Path,
    process::{Command, Stdio},
};

fn sites<const N: usize>(dir: &Path) -> [Site; N] {
    std::array::from_fn(|number| Site::new(dir, &format!("site{number}")).unwrap())
}

fn await_file_in(dir: &Path) -> Result<()> {
    eventually(|| {
        ensure!(
            std::fs::read_dir(dir)?
                .flatten()
                .any(|entry| entry.path().extension() == Some("json".as_ref()))
        );
        Ok(())
    })
}

#[test]
fn pruning_spares_vanished_data_and_other_sources_but_not_expired_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, other, backups] = sites(dir.path());
    let to = backups.flag("objstore-backup");
    let back_up = |site: &Site| site.run("tools backup --bucket-only --keep=1", &[&to]);
    history(8, 1).write(&site.bucket)?;
    let first = back_up(&site)?["backup ".len()..][..26].to_owned();
    std::fs::remove_dir_all(&site.live_blocks()?[0].0)?;
    for _ in 0..2 {
        assert_fails(back_up(&site), &format!("backup {first} holds samples that vanished"));
    }
    site.run("tools restore", &[&to, &format!("--backup={first}")])?;
    assert!(back_up(&site)?.contains("deleted 2 old backups"));
    site.run("compact --retention.resolution-raw=1d", &NO_DELAYS)?;
    assert!(back_up(&site)?.contains("deleted 1 old backups"));
    site.run("compact --retention.resolution-5m=1d", &NO_DELAYS)?;
    let last = back_up(&site)?["backup ".len()..][..26].to_owned();
    assert_eq!(backups.live_blocks()?.len(), 1);

    history(2, 1).write(&other.bucket)?;
    assert_fails(back_up(&other), "is of another bucket");
    assert_eq!(backups.live_blocks()?.len(), 2);
    other.run(
        "tools backup --bucket-only --keep=1",
        &[&to, &format!("--forget={last}")],
    )?;
    assert_eq!(backups.live_blocks()?.len(), 1);
    Ok(())
}

#[test]
fn backup_restore_and_replicate_replace_damaged_copies() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, replica] = sites(dir.path());
    history(2, 1).write(&site.bucket)?;
    let (to, copy) = (backups.flag("objstore-backup"), replica.flag("objstore-to"));
    let commands = [
        (&backups, "tools backup --bucket-only", &to),
        (&replica, "tools bucket replicate", &copy),
        (&site, "tools restore", &to),
    ];
    for (_, command, flag) in &commands[..2] {
        site.run(command, &[flag])?;
    }
    for (damaged, command, flag) in commands {
        damage(&damaged.live_blocks()?[0].0)?;
        site.run(command, &[flag])?;
        damaged.run("tools bucket verify --deep", &[])?;
    }
    Ok(())
}

#[test]
fn a_purge_is_undone_only_on_request() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups] = sites(dir.path());
    let (node, to) = (site.launch()?.start()?, backups.flag("objstore-backup"));
    upload_four_blocks(&node)?;
    site.run("compact", &NO_DELAYS)?;
    site.run("tools backup --bucket-only", &[&to])?;
    let end = site.live_blocks()?[0].1["minTime"].as_i64().unwrap() / 1000 + 7200;
    let undo = format!("--undo-deletion={}", delete(&node, &format!("&purge=true&end={end}"))?);
    site.run("compact", &NO_DELAYS)?;
    assert_fails(site.run("tools restore", &[&to]), &undo);
    let blocks = site.live_blocks()?;
    assert!(
        site.run("tools restore --dry-run", &[&to, &undo])?
            .contains("raw: 1 blocks, 2 samples")
    );
    assert_eq!(site.live_blocks()?, blocks);
    expect_count(&node, "main", Some("2"))?;
    site.run("tools restore", &[&to, &undo])?;
    site.run("compact --retention.resolution-raw=1d", &NO_DELAYS)?;
    expect_count(&node, "main", Some("4"))
}

#[test]
fn a_copied_block_that_is_older_than_a_deletion_causes_a_warning_if_it_has_matching_series() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, other, spare] = sites(dir.path());
    let (node, foreign) = (site.launch()?.start()?, other.launch()?.start()?);
    let upload = |name, tenant, days: i64| {
        write(&foreign, tenant, name, &[(now_ms() - days * 86_400_000, 1.0)])?;
        cut(&foreign)?;
        anyhow::Ok(other.live_blocks()?.pop().unwrap().0)
    };
    let (missed, other_series, other_tenant) = (upload("m", "main", 6)?, upload("n", "main", 7)?, upload("m", "b", 8)?);
    upload_four_blocks(&node)?;
    site.run("tools bucket replicate", &[&spare.flag("objstore-to")])?;
    let input = spare.live_blocks()?.remove(2).0;
    site.run("compact", &NO_DELAYS)?;
    let deletion = delete(&node, "&purge=true")?;
    site.run("compact", &NO_DELAYS)?;
    let later = upload("m", "main", 9)?;

    let id = |block: &Path| block.file_name().unwrap().to_str().unwrap().to_owned();
    for block in [&other_series, &other_tenant, &later, &input, &missed] {
        let staged = dir.path().join("staged");
        ensure!(Command::new("cp").arg("-a").args([block, &staged]).status()?.success());
        if block == &missed {
            std::fs::remove_file(staged.join("index"))?;
        }
        std::fs::rename(staged, site.bucket.join(id(block)))?;
    }
    eventually(|| node.log().find(&id(&missed)).map(drop).context("not seen"))?;
    std::fs::hard_link(missed.join("index"), site.bucket.join(id(&missed)).join("index"))?;
    expect_count(&node, "main", Some("2"))?;
    eventually(|| {
        let log = node.log();
        let lines = Vec::from_iter(log.lines().filter(|line| line.contains("older than a deletion")));
        let has = |block: &Path, text| {
            let parts = [&*id(block), &deletion, text];
            lines.iter().any(|line| parts.iter().all(|part| line.contains(part)))
        };
        let is_right = has(&missed, "Repeat the request") && has(&input, "deletion applies");
        ensure!(lines.len() == 2 && is_right, "{log}");
        Ok(())
    })
}

#[test]
fn restore_if_empty_acts_once_and_continues_an_unfinished_restore() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, target] = sites(dir.path());
    let to = backups.flag("objstore-backup");
    let restore = || target.run("tools restore --if-empty", &[&to]);
    assert!(restore()?.contains("holds no backup"));
    history(4, 1).write(&site.bucket)?;
    site.run("tools backup --bucket-only", &[&to])?;
    damage(&backups.live_blocks()?[0].0)?;
    assert_fails(restore(), "checksum mismatch");
    site.run("tools backup --bucket-only", &[&to])?;
    restore()?;
    std::fs::remove_dir_all(&target.live_blocks()?[1].0)?;
    assert!(restore()?.contains("is not empty"));
    assert_eq!(target.live_blocks()?.len(), 1);

    let _node = target
        .launch()?
        .with("--compact.enable")
        .with("--retention=1d")
        .start()?;
    await_file_in(&target.bucket.join("narthex-compactor/retention"))?;
    assert_fails(target.run("tools restore", &[&to]), "will expire the samples again");
    Ok(())
}

#[test]
fn a_separate_reader_applies_a_deletion_before_the_response_or_is_named_in_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, _] = sites(dir.path());
    let node = site.launch()?.start()?;
    upload_four_blocks(&node)?;
    let mut reader = Launch::narthex(&dir.path().join("site1"))?
        .with(&site.flag("objstore"))
        .with("--tenant.default=main")
        .with("--store.sync-interval=1h");
    reader.arguments.insert(0, "query".to_owned());
    let reader = reader.start()?;
    expect_count(&reader, "main", Some("4"))?;
    await_file_in(&site.bucket.join("narthex-readers"))?;
    let has_samples =
        || anyhow::Ok(get(&reader, "main", "query?query=count_over_time(m[9d])")?["result"][0].is_object());
    let id = delete(&node, "")?;
    assert!(!has_samples()?);
    cancel(&node, &id)?;
    assert!(has_samples()?);
    reader.kill()?;
    assert_fails(delete(&node, ""), "may take 3600s to apply the request");
    Ok(())
}

#[test]
fn only_a_data_directory_of_this_release_becomes_columnar_and_it_heals_and_compacts_after_a_restore() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [old, new, restored, backups] =
        ["old", "new", "restored", "backups"].map(|name| Site::new(&dir.path().join(name), "data").unwrap());
    let flags = [
        "--web.enable-admin-api",
        "--consistency-delay=0s",
        "--wait-interval=100ms",
        "--compact.scrub-interval=1s",
        "--store.sync-interval=100ms",
    ];
    let start = |name: &str| {
        flags
            .into_iter()
            .fold(Launch::narthex(&dir.path().join(name))?, Launch::with)
            .start()
    };
    let await_blocks = |site: &Site, version: u32, is_wanted: &dyn Fn(&Path) -> bool| {
        eventually(|| {
            let blocks = site.live_blocks()?;
            ensure!(
                blocks.len() == 3
                    && blocks
                        .iter()
                        .all(|(path, meta)| meta["version"] == version && is_wanted(path))
            );
            Ok(blocks[0].0.clone())
        })
    };
    let version = |site: &Site| std::fs::read_to_string(site.bucket.with_file_name("format-version"));
    std::fs::create_dir(old.bucket.with_file_name("wal"))?;
    let at = now_ms() - 9 * 86_400_000;
    for (name, site, expected) in [("old", &old, 1), ("new", &new, 2)] {
        let node = start(name)?;
        write(&node, "main", "m", &[(at, 1.0)])?;
        cut(&node)?;
        await_blocks(site, expected, &|_| true)?;
        assert_eq!(version(site)?, if expected == 1 { "1\n" } else { "3\n" });
    }

    let to = backups.flag("objstore-backup");
    new.run("tools backup --bucket-only", &[&to])?;
    let mut restore = Command::new(narthex_binary()?);
    restore
        .args(["tools", "restore", &to])
        .current_dir(dir.path().join("restored"));
    output_of(restore.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)?;
    assert_eq!(version(&restored)?, "3\n");
    let block = await_blocks(&restored, 2, &|_| true)?;
    damage(&block)?;
    let node = start("restored")?;
    await_blocks(&restored, 2, &|path| path != block)?;
    expect_count(&node, "main", Some("1"))?;
    let headers = Command::new("find")
        .arg(dir.path().join("restored"))
        .args(["-name", "header"])
        .output()?;
    assert_eq!(String::from_utf8(headers.stdout)?, "");
    Ok(())
}

#[test]
fn neither_an_earlier_loss_nor_the_raw_retention_lets_pruning_take_the_last_copy() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups] = sites(dir.path());
    let to = backups.flag("objstore-backup");
    let back_up = || site.run("tools backup --bucket-only --keep=1", &[&to]);
    history(2, 1).write(&site.bucket)?;
    damage(&site.live_blocks()?[0].0)?;
    site.run("tools bucket verify --repair --accept-loss", &[])?;
    let first = format!("--backup={}", &back_up()?["backup ".len()..][..26]);
    damage(&site.live_blocks()?[0].0)?;
    site.run("tools bucket verify --repair --accept-loss", &[])?;
    assert_fails(back_up(), "holds samples that vanished");

    let flags = ["--compact.enable", "--retention.resolution-raw=1d"];
    let node = flags.into_iter().fold(site.launch()?, Launch::with).start()?;
    await_file_in(&site.bucket.join("narthex-compactor/retention"))?;
    assert_fails(back_up(), "holds samples that vanished");
    node.kill()?;
    std::fs::remove_dir_all(site.bucket.join("narthex-compactor/retention"))?;

    site.run("tools restore", &[&to, &first])?;
    back_up().map(drop)
}

#[test]
fn a_vanished_block_warns_until_it_is_restored_or_given_up_and_an_expired_one_does_not() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups] = sites(dir.path());
    let to = backups.flag("objstore-backup");
    upload_four_blocks(&site.launch()?.start()?)?;
    site.run("tools backup --bucket-only", &[&to])?;
    // Each query has a new node, which knows only what the bucket says.
    let count = || {
        std::fs::remove_dir_all(site.bucket.with_file_name("data"))?;
        let node = site.launch()?.start()?;
        // Listing the deletions starts with a sync.
        get(&node, "main", "admin/tsdb/deletions")?;
        anyhow::Ok(get(&node, "main", "query?query=count_over_time(m[9d])")?["result"][0]["value"][1].to_string())
    };
    assert_eq!(count()?, r#""4""#);
    let from = backups.flag("objstore-from");
    let remedies = [
        ("tools restore", &*to, r#""4""#),
        ("tools bucket verify --repair", &*from, r#""4""#),
        ("tools bucket verify --repair", "--accept-loss", r#""3""#),
    ];
    for (command, flag, expected) in remedies {
        std::fs::remove_dir_all(&site.live_blocks()?[0].0)?;
        for _ in 0..2 {
            assert_fails(site.run("tools bucket verify", &[]), "vanished with samples");
            assert_fails(count(), "has vanished from the bucket");
        }
        site.run(command, &[flag])?;
        assert_eq!(count()?, expected);
    }
    site.run("compact --retention.resolution-raw=1h", &NO_DELAYS)?;
    site.run("tools bucket verify", &[])?;
    assert_eq!(count()?, r#""3""#);
    Ok(())
}

#[test]
fn restore_if_empty_succeeds_with_a_backup_that_was_always_incomplete() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, first, second] = sites(dir.path());
    let to = backups.flag("objstore-backup");
    history(4, 1).write(&site.bucket)?;
    damage(&site.live_blocks()?[0].0)?;
    assert_fails(site.run("tools backup --bucket-only", &[&to]), "incomplete");
    assert_fails(first.run("tools restore", &[&to]), "was damaged when");
    for expected in ["was damaged when", "is not empty"] {
        assert!(second.run("tools restore --if-empty", &[&to])?.contains(expected));
    }
    Ok(())
}

#[test]
fn a_cancellation_does_not_upload_samples_again() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site] = sites(dir.path());
    let node = site.launch()?.start()?;
    upload_four_blocks(&node)?;
    let blocks = site.live_blocks()?;
    cancel(&node, &delete(&node, "")?)?;
    let (first, second) = (delete(&node, "")?, delete(&node, "&start=1")?);
    cancel(&node, &first)?;
    expect_count(&node, "main", None)?;
    cancel(&node, &second)?;
    node.kill()?;
    let node = site.launch()?.start()?;
    cut(&node)?;
    assert_eq!(site.live_blocks()?, blocks);
    expect_count(&node, "main", Some("4"))
}

#[test]
fn a_read_only_reader_that_is_named_confirms_a_deletion_or_causes_a_warning() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, _] = sites(dir.path());
    upload_four_blocks(&site.launch()?.start()?)?;
    let flags = [
        &*site.flag("objstore"),
        "--tenant.default=main",
        "--store.sync-interval=1h",
        "--store.manifest=false",
    ];
    let mut reader = flags
        .into_iter()
        .fold(Launch::narthex(&dir.path().join("site1"))?, Launch::with);
    reader.arguments.insert(0, "query".to_owned());
    let address = reader
        .arguments
        .iter()
        .find_map(|flag| flag.strip_prefix("--grpc.address="))
        .unwrap();
    let node = site.launch()?.with(&format!("--store.reader=dns+{address}")).start()?;
    let reader = reader.start()?;
    expect_count(&reader, "main", Some("4"))?;
    delete(&node, "")?;
    assert!(get(&reader, "main", "query?query=count_over_time(m[9d])")?["result"][0].is_null());
    reader.kill()?;
    assert_fails(delete(&node, ""), "did not confirm the request");
    Ok(())
}

#[test]
fn a_gap_in_the_source_fails_a_backup_and_a_replication_and_queries_of_their_copies() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, restored, replica] = sites(dir.path());
    let to = backups.flag("objstore-backup");
    let node = site.launch()?.start()?;
    upload_four_blocks(&node)?;
    // Listing the deletions starts with a sync.
    get(&node, "main", "admin/tsdb/deletions")?;
    node.kill()?;
    let whole = format!(
        "--backup={}",
        &site.run("tools backup --bucket-only", &[&to])?["backup ".len()..][..26]
    );
    std::fs::remove_dir_all(&site.live_blocks()?[0].0)?;
    assert_fails(
        site.run("tools backup --bucket-only", &[&to]),
        "is missing from the source",
    );
    let listed = site.run("tools restore --list", &[&to])?;
    let incomplete = listed
        .lines()
        .find(|line| line.contains("incomplete"))
        .context("no incomplete backup")?;
    let id = incomplete.split(' ').find(|word| word.len() == 26).context("no ID")?;
    assert_fails(
        restored.run("tools restore", &[&to, &format!("--backup={id}")]),
        "the backup lacks block",
    );
    assert_fails(
        site.run("tools bucket replicate", &[&replica.flag("objstore-to")]),
        "is missing from the source",
    );
    for copy in [restored, replica] {
        let node = copy.launch()?.start()?;
        get(&node, "main", "admin/tsdb/deletions")?;
        assert_fails(
            get(&node, "main", "query?query=count_over_time(m[9d])").map(|data| data.to_string()),
            "its backup lacks it",
        );
        get(&node, "other", "query?query=count_over_time(m[9d])")?;
        copy.run("tools restore", &[&to, &whole])?;
        expect_count(&node, "main", Some("4"))?;
    }
    Ok(())
}

#[test]
fn a_backup_reads_old_copies_within_its_budget_and_before_it_prunes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups] = sites(dir.path());
    let to = backups.flag("objstore-backup");
    let back_up = |flags: &str| site.run(&format!("tools backup --bucket-only {flags}"), &[&to]);
    // Damage that leaves the time of the last modification as it is.
    let rot = |block: &Path| {
        let modified = std::fs::metadata(block.join("index"))?.modified()?;
        damage(&backups.bucket.join(block.file_name().unwrap()))?;
        let copy = backups.bucket.join(block.file_name().unwrap()).join("chunks/000001");
        anyhow::Ok(std::fs::File::open(copy)?.set_modified(modified)?)
    };
    history(8, 1).write(&site.bucket)?;
    back_up("--verify-bytes=0")?;
    rot(&site.live_blocks()?[0].0)?;
    assert!(back_up("--verify-bytes=0")?.contains("copied 0 new"));
    let round = (0..4)
        .map(|_| back_up("--verify-bytes=1"))
        .collect::<Result<Vec<_>>>()?;
    assert_eq!(round.iter().filter(|output| output.contains("copied 1 new")).count(), 1);
    assert!(
        round[0].contains("did not read 3 earlier copies; --verify-bytes reads all of them in 4 backups"),
        "{}",
        round[0]
    );

    site.run("compact --downsampling.disable", &NO_DELAYS)?;
    back_up("--verify-bytes=0")?;
    rot(&site.live_blocks()?[0].0)?;
    assert_fails(back_up("--verify-bytes=0 --keep=1"), "nothing was deleted");
    back_up("--verify-bytes=0 --keep=1")?;
    assert_eq!(backups.live_blocks()?.len(), 1);
    backups.run("tools bucket verify --deep", &[]).map(drop)
}

#[test]
fn a_backup_bucket_outlives_its_marker_and_no_server_changes_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups] = sites(dir.path());
    let to = backups.flag("objstore-backup");
    upload_four_blocks(&site.launch()?.start()?)?;
    site.run("tools backup --bucket-only", &[&to])?;
    std::fs::remove_file(backups.bucket.join("narthex-backup/backup-bucket.marker"))?;
    std::fs::remove_dir_all(&backups.live_blocks()?[0].0)?;
    assert!(
        site.run("tools backup --bucket-only", &[&to])?
            .contains("has lost 1 blocks")
    );
    std::fs::remove_file(backups.bucket.join("narthex-backup/backup-bucket.marker"))?;
    let objects = || {
        Command::new("find")
            .arg(&backups.bucket)
            .output()
            .map(|found| found.stdout)
    };
    let before = objects()?;
    assert_fails(backups.run("compact", &NO_DELAYS), "this is a backup bucket");
    let node = backups.launch()?.start()?;
    expect_count(&node, "main", Some("4"))?;
    assert_fails(delete(&node, ""), "this is a backup bucket");
    assert_eq!(objects()?, before);
    Ok(())
}

#[test]
fn a_copy_that_the_backup_has_lost_warns_until_an_older_backup_brings_its_inputs() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [site, backups, target] = sites(dir.path());
    let to = backups.flag("objstore-backup");
    history(8, 1).write(&site.bucket)?;
    let older = format!(
        "--backup={}",
        &site.run("tools backup --bucket-only", &[&to])?["backup ".len()..][..26]
    );
    site.run("compact --downsampling.disable", &NO_DELAYS)?;
    site.run("tools backup --bucket-only", &[&to])?;
    std::fs::remove_dir_all(backups.bucket.join(site.live_blocks()?[0].0.file_name().unwrap()))?;
    assert_fails(target.run("tools restore", &[&to]), "missing from the backup bucket");
    assert_fails(target.run("tools bucket verify", &[]), "vanished with samples");
    target.run("tools restore", &[&to, &older])?;
    target.run("tools bucket verify", &[]).map(drop)
}

#[test]
fn first_start_with_a_bucket_is_refused_until_the_embedded_history_is_copied_or_left() -> Result<()> {
    for is_copied in [true, false] {
        let dir = tempfile::tempdir()?;
        let [target] = sites(dir.path());
        let embedded = Launch::narthex(dir.path())?
            .with("--web.enable-admin-api")
            .with("--rule.enable-api");
        let node = embedded.start()?;
        write(&node, "main", "m", &[(now_ms() - 3_600_000, 1.0)])?;
        let group = "{name: moved, rules: [{record: r, expr: m}]}";
        post(&node, "main", "/config/v1/rules/n", "application/yaml", group)?;
        cut(&node)?;
        node.kill()?;
        // A later local block, as a purge leaves, is no sign that the node has used another bucket.
        std::fs::remove_dir_all(embedded.data.join("gateway"))?;
        let later = embedded.data.join("blocks/7ZZZZZZZZZZZZZZZZZZZZZZZZZ");
        std::fs::create_dir(&later)?;

        let configured = embedded.clone().with(&target.flag("objstore"));
        let refusal = format!("{:#}", configured.start().err().context("the node has started")?);
        ensure!(refusal.contains("tools bucket replicate"), "{refusal}");
        std::fs::remove_dir(later)?;
        let node = if is_copied {
            let data = format!("--data.dir={}", embedded.data.display());
            let mut copy = Command::new(narthex_binary()?);
            copy.args(["tools", "bucket", "replicate", &data, &target.flag("objstore-to")]);
            ensure!(copy.output()?.status.success());
            let node = configured.start()?;
            eventually(|| {
                ensure!(get(&node, "main", "rules")?.to_string().contains("moved"));
                Ok(())
            })?;
            node
        } else {
            configured.clone().with("--objstore.leave-embedded").start()?
        };
        node.kill()?;
        configured.start()?;
    }
    Ok(())
}
