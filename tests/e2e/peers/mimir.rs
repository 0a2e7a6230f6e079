//! A bucket with the layout and the `meta.json` of Mimir's split compaction. Narthex writes its index and chunks.

use super::narthex;
use crate::interop::fleet::{TIMEOUT, bucket};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    api::Api,
    http::Client,
    process::Launch,
    wait::{eventually, until},
};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
};

const AT: i64 = 1_700_000_000_000;

/// Writes a block with the sample `mSHARD SHARD` into a tenant's directory, and returns its path.
pub(crate) fn write_shard(tenant: &Path, shard: u32) -> Result<PathBuf> {
    let ((dir, flag), home) = (bucket()?, tempfile::tempdir()?);
    let node = Launch::narthex(home.path())?
        .with(&flag)
        .with("--web.enable-admin-api")
        .start()?;
    ensure!(node.probe().push_one(&format!("m{shard}"), AT, shard.into())?.status == 204);
    narthex(&["tools", "cut", "--server", &node.launch().url.authority])?;
    node.kill()?;
    let block = fs::read_dir(&dir)?
        .flatten()
        .find(|entry| entry.path().join("meta.json").exists())
        .context("no block")?;
    let path = tenant.join(block.file_name());
    fs::create_dir_all(tenant)?;
    fs::rename(block.path(), &path)?;
    let mut meta: Value = serde_json::from_slice(&fs::read(path.join("meta.json"))?)?;
    meta["compaction"] = json!({"level": 2, "sources": ["01HF7YAT000000000000000001", "01HF7YAT000000000000000002"]});
    meta["thanos"] = json!({"labels": {"__compactor_shard_id__": format!("{shard}_of_8")}, "source": "compactor"});
    fs::write(path.join("meta.json"), meta.to_string())?;
    fs::write(path.join("sparse-index-header"), "")?;
    Ok(path)
}

#[test]
fn every_shard_is_imported_for_its_tenant_and_survives_compaction() -> Result<()> {
    let ((source, from), (target, to)) = (bucket()?, bucket()?);
    let shard = |tenant: &str, number| write_shard(&source.path().join(tenant), number);
    for (tenant, number) in [("a", 1), ("a", 2), ("anonymous", 3)] {
        shard(tenant, number)?;
    }
    fs::write(shard("a", 4)?.join("deletion-mark.json"), "{}")?;
    let home = tempfile::tempdir()?;
    let misled = Launch::narthex(home.path())?.with(&from).start()?;
    until("the layout is named", || misled.log().contains("import-mimir"))?;
    misled.kill()?;

    let from = from.replacen("objstore", "objstore-from", 1);
    let import = |flags: &[&str]| narthex(&[&["tools", "bucket", "import-mimir", &from, &to], flags].concat());
    assert_eq!(import(&["--dry-run"])?.matches("would be copied").count(), 3);
    assert!(
        fs::read_dir(&target)?
            .flatten()
            .all(|entry| !entry.path().join("index").exists())
    );
    assert!(import(&["--tenant=typo"]).is_err());
    for outcome in [": copied", ": already imported"] {
        assert_eq!(
            import(&["--tenant=a", "--tenant=anonymous=b"])?
                .matches(outcome)
                .count(),
            3
        );
        let home = tempfile::tempdir()?;
        let node = Launch::narthex(home.path())?.with(&to).start()?;
        for (tenant, expected) in [("a", &[1.0, 2.0][..]), ("b", &[3.0])] {
            let mut api = Api::new(&node.launch().url, &[("X-Scope-OrgID".into(), tenant.into())], TIMEOUT);
            eventually(|| {
                let found = api
                    .instant(r#"sort({__name__=~"m.", __compactor_shard_id__="", replica=""})"#, AT)?
                    .series;
                ensure!(
                    Vec::from_iter(found.iter().map(|series| series.samples[0].1)) == expected,
                    "{found:?}"
                );
                Ok(())
            })?;
        }
        assert!(
            node.api()
                .get("/api/v1/cluster/tenants")?
                .text()
                .contains(r#""tenant":"b""#)
        );
        let work = format!("--data.dir={}/compactor", home.path().display());
        narthex(&["compact", &to, &work, "--consistency-delay=0s", "--delete-delay=0s"])?;
    }
    assert!(import(&[]).is_err(), "a block cannot belong to two tenants");
    Ok(())
}

#[test]
fn history_continues_in_labelled_series_and_deletions_apply_to_a_later_import() -> Result<()> {
    let ((source, from), (_target, to), home) = (bucket()?, bucket()?, tempfile::tempdir()?);
    let (config, tenant) = (home.path().join("narthex.yml"), source.path().join("default-tenant"));
    fs::write(&config, "label: [region=eu]\nweb.enable-admin-api: true")?;
    let (config, from) = (
        format!("--config.file={}", config.display()),
        from.replacen("objstore", "objstore-from", 1),
    );
    let import = || narthex(&["tools", "bucket", "import-mimir", &config, &from, &to]);
    write_shard(&tenant, 1)?;
    assert!(!import()?.contains("--undo-deletion"));
    let node = Launch::narthex(home.path())?.with(&config).with(&to).start()?;
    eventually(|| {
        ensure!(node.api().instant(r#"m1{region="eu"}"#, AT)?.series.len() == 1);
        Ok(())
    })?;
    Client::new(&node.launch().url, &[], TIMEOUT).post("/api/v1/admin/tsdb/delete_series?match%5B%5D=m1", "", b"")?;
    write_shard(&source.path().join("other"), 1)?;
    assert!(!import()?.contains("--undo-deletion"));
    write_shard(&tenant, 1)?;
    assert!(import()?.contains("--undo-deletion"));
    // Listing the deletions starts with a sync.
    assert!(
        node.api()
            .get("/api/v1/admin/tsdb/deletions")?
            .text()
            .contains(r#""pendingBlocks":2"#)
    );
    assert!(node.api().instant("m1", AT)?.series.is_empty());
    Ok(())
}

#[test]
fn a_tenant_whose_name_is_a_ulid_is_imported() -> Result<()> {
    let ((source, from), (_target, to)) = (bucket()?, bucket()?);
    write_shard(&source.path().join("01ARZ3NDEKTSV4RRFFQ69G5FAV"), 1)?;
    let from = from.replacen("objstore", "objstore-from", 1);
    assert!(narthex(&["tools", "bucket", "import-mimir", &from, &to])?.contains(": copied"));
    Ok(())
}

#[test]
fn the_layout_is_named_below_a_storage_prefix() -> Result<()> {
    let ((dir, flag), home) = (bucket()?, tempfile::tempdir()?);
    write_shard(&dir.path().join("blocks/acme"), 1)?;
    let node = Launch::narthex(home.path())?.with(&flag).start()?;
    until("the layout is named", || node.log().contains("import-mimir"))
}
