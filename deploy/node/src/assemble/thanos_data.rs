//! Imports what a Thanos receiver or ruler has not uploaded: its remaining blocks and its WAL. Their files are only read.

use super::{
    Build,
    local::Local,
    tsdb::{convert, keep_stopped},
};
use anyhow::{Context as _, Result, ensure};
use membership::ToRingSettings as _;
use model::{env::Fs, external::TENANT_LABEL, tenant::Tenant};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::{Path, PathBuf},
};
use storage::{
    bucket::{ObjectStore, UploadError, upload_block_as},
    prometheus::Import,
};
use ulid::Ulid;

/// In the data directory: for each tenant, a file with the listing of what was imported.
const STATE_DIR: &str = "imported-from-thanos";

/// Names that Narthex writes to, or clears, in its data directory.
const OWN_NAMES: [&str; 11] = [
    "rule-groups",
    "wal",
    "blocks",
    "chunks",
    "bucket",
    "gateway",
    "ring",
    "compact",
    "import",
    "rule-queue",
    STATE_DIR,
];

/// Only Prometheus's storage has `chunks_head`.
fn is_tsdb(fs: &dyn Fs, dir: &Path) -> bool {
    fs.list(&dir.join("chunks_head")).is_ok() && fs.list(&dir.join("wal")).is_ok()
}

impl Build<'_> {
    /// The TSDB directories of Thanos with their tenants. Call it before the data directory is opened.
    pub(super) fn find_thanos_data(&self) -> Result<Vec<(Tenant, PathBuf)>> {
        let (fs, own) = (&*self.env.fs, &self.settings.data_dir);
        if !self.role.ingests() {
            return Ok(Vec::new());
        }
        let root = self.settings.import_thanos_dir.as_ref().unwrap_or(own);
        let in_the_way = OWN_NAMES
            .map(|name| own.join(name))
            .into_iter()
            .chain([own.clone()])
            .find(|dir| is_tsdb(fs, dir));
        if let Some(dir) = in_the_way {
            anyhow::bail!(
                "{} holds data of Thanos or Prometheus; choose another --data.dir, and give this one to --import.thanos-dir",
                dir.display()
            );
        }
        // A ruler has one TSDB, and a receiver one for each tenant.
        if is_tsdb(fs, root) {
            return Ok(vec![(self.default_tenant.clone(), root.clone())]);
        }
        let entries = match fs.list(root) {
            Err(error) if root == own || error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.with_context(|| format!("list {}", root.display()))?,
        };
        // Thanos opens the directory that contains Narthex's as a tenant, after a rollback.
        let dirs = entries.iter().map(|entry| (&entry.name, root.join(&entry.name)));
        let dirs = dirs.filter(|(_, dir)| is_tsdb(fs, dir) && !own.starts_with(dir));
        let named = |(name, dir): (&String, PathBuf)| {
            let advice = || format!("{} is not named after a valid tenant; rename or move it", dir.display());
            Ok((Tenant::new(name).with_context(advice)?, dir))
        };
        dirs.map(named).collect()
    }

    /// Uploads the data of each directory that has changed since its last import. It can be interrupted at any time.
    pub(super) async fn import_thanos_data(&self, found: Vec<(Tenant, PathBuf)>, local: &Local) -> Result<()> {
        let (Some(bucket), Some(gateway), false) = (&local.bucket, &local.gateway, found.is_empty()) else {
            return Ok(());
        };
        let (fs, state_dir) = (&*self.env.fs, self.settings.data_dir.join(STATE_DIR));
        let ring_labels = membership::member::tenant_labels(&self.settings.base.to_ring_settings(), &self.env);
        fs.create_dir(&state_dir)?;
        for (tenant, dir) in found {
            let _lock = keep_stopped(fs, &dir, "Thanos")?;
            let (state, listing) = (state_dir.join(format!("{tenant}.txt")), listing(fs, &dir)?);
            if fs.read(&state).is_ok_and(|known| known == listing.as_bytes()) {
                continue;
            }
            let mut labels = ring_labels.get(tenant.as_str()).cloned().unwrap_or_default();
            labels.extend(self.settings.labels.iter().cloned());
            labels.insert(TENANT_LABEL.to_owned(), tenant.to_string());
            tracing::info!(%tenant, "importing {}", dir.display());
            let blocks = self.import_tsdb(&dir, labels, &**bucket).await;
            let blocks = blocks.with_context(|| format!("import {}; the next start resumes", dir.display()))?;
            storage::file::replace(fs, &state, listing.as_bytes())
                .with_context(|| format!("write {}", state.display()))?;
            tracing::info!(%tenant, blocks, "imported the blocks and WAL of Thanos in {}", dir.display());
        }
        // The manifest does not list the new blocks yet.
        if gateway.sync().await.is_ok_and(|report| report.from_manifest) {
            let _ = gateway.sync().await;
        }
        Ok(())
    }

    async fn import_tsdb(
        &self,
        dir: &Path,
        labels: BTreeMap<String, String>,
        bucket: &dyn ObjectStore,
    ) -> Result<usize> {
        let (fs, work) = (&*self.env.fs, self.settings.data_dir.join("import"));
        if fs.list(&work).is_ok() {
            fs.remove_dir(&work)?;
        }
        fs.create_dir(&work)?;
        let head = convert(
            &Import {
                fs: self.env.fs.clone(),
                data: dir,
                folder: &work,
                labels: labels.clone(),
            },
            true,
        )?;
        ensure!(
            head.unreadable.is_empty(),
            "{}; move what is damaged out of the directory",
            head.unreadable.join("; ")
        );
        // A crash tears the last record, which Thanos discards too.
        for damage in &head.head.damage {
            tracing::error!("skipped a damaged part of the WAL in {}: {damage}", dir.display());
        }
        // What Thanos has uploaded is not in the embedded bucket.
        let uploaded = match self.settings.objstore_config.is_some() || self.settings.objstore_config_file.is_some() {
            true => sidecar::shipper::uploaded_blocks(&self.env, &dir.join("thanos.shipper.json")),
            false => BTreeSet::new(),
        };
        let ids = fs
            .list(dir)?
            .into_iter()
            .filter_map(|entry| entry.name.parse::<Ulid>().ok());
        let mut blocks: Vec<_> = ids
            .filter(|id| !uploaded.contains(id))
            .map(|id| dir.join(id.to_string()))
            .collect();
        blocks.extend(head.blocks.iter().map(|meta| work.join(meta.ulid.to_string())));
        for block in &blocks {
            match upload_block_as(bucket, fs, block, labels.clone(), "receive", self.env.clock.now()).await {
                Ok(_) | Err(UploadError::Another(_)) => {}
                Err(error) => return Err(error).context(format!("upload {}", block.display())),
            }
        }
        fs.remove_dir(&work)?;
        Ok(blocks.len())
    }
}

/// Changes whenever Thanos has written to the directory.
fn listing(fs: &dyn Fs, dir: &Path) -> Result<String> {
    let blocks = fs
        .list(dir)?
        .into_iter()
        .filter(|entry| entry.name.parse::<Ulid>().is_ok());
    let entries = blocks
        .chain(fs.list(&dir.join("wal"))?)
        .chain(fs.list(&dir.join("wbl")).unwrap_or_default());
    Ok(entries
        .map(|entry| format!("{} {}\n", entry.name, entry.size))
        .collect())
}
