//! Imports what a Thanos receiver or ruler has not uploaded: its remaining blocks and its WAL. Their files are only read.

use super::{
    Build,
    local::Local,
    tsdb::{DELETED_AFTER_UPLOAD, convert, lock_data_dir},
};
use crate::backup::{
    deletions::{Target, may_match},
    inventory::Inventory,
};
use anyhow::{Context as _, Result, ensure};
use ingest::Ingester;
use model::{
    env::Fs,
    external::TENANT_LABEL,
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::{Path, PathBuf},
};
use storage::{
    block::{BlockMeta, META_FILE},
    bucket::{BlockDeletions, ObjectStore, UploadError, list_deletion_states, upload_block_described},
    prometheus::Import,
};
use ulid::Ulid;

/// The subdirectory of the data directory that has one file per tenant, listing the files that were imported.
const STATE_DIR: &str = "imported-from-thanos";

/// The names of the entries in the data directory that Narthex writes to or clears.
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

/// Returns whether `dir` has a Prometheus or Thanos WAL: numbered segments, which Narthex's own WAL never has, or a
/// `chunks_head` directory. The latter is not required because a copy of `dir` may omit it when it is empty.
fn has_head(fs: &dyn Fs, dir: &Path) -> bool {
    let is_segment = |name: &str| name.trim_start_matches("checkpoint.").parse::<u64>().is_ok();
    let wal = fs.list(&dir.join("wal"));
    wal.is_ok_and(|wal| wal.iter().any(|entry| is_segment(&entry.name)) || fs.list(&dir.join("chunks_head")).is_ok())
}

/// Returns whether `dir` has local Prometheus blocks. Unlike the blocks of a bucket, these have no external labels.
fn has_blocks(fs: &dyn Fs, dir: &Path) -> bool {
    let is_local = |name: &str| {
        let meta = fs.read(&dir.join(name).join(META_FILE)).ok();
        let meta = meta.and_then(|bytes| serde_json::from_slice::<serde_json::Value>(&bytes).ok());
        meta.is_some_and(|meta| {
            meta["thanos"]["labels"]
                .as_object()
                .is_none_or(serde_json::Map::is_empty)
        })
    };
    let entries = fs.list(dir).unwrap_or_default();
    entries
        .iter()
        .any(|entry| entry.name.parse::<Ulid>().is_ok() && is_local(&entry.name))
}

impl Build<'_> {
    /// Finds the TSDB directories that Thanos left behind, and returns each with its tenant. Call it before the data
    /// directory is opened.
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
            .find(|dir| has_head(fs, dir));
        if let Some(dir) = in_the_way {
            anyhow::bail!(
                "{} holds data of Thanos or Prometheus; choose another --data.dir, and give this one to --import.thanos-dir",
                dir.display()
            );
        }
        let is_named = root != own;
        let is_tsdb = |dir: &Path| has_head(fs, dir) || (is_named && has_blocks(fs, dir));
        let entries = match fs.list(root) {
            Err(error) if !is_named || error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.with_context(|| format!("list {}", root.display()))?,
        };
        // A ruler has one TSDB, and a receiver one for each tenant.
        let is_single = is_tsdb(root);
        let mut found = Vec::from_iter(is_single.then(|| (self.default_tenant.clone(), root.clone())));
        for entry in entries {
            let (dir, tenant) = (root.join(&entry.name), Tenant::new(&entry.name));
            // Skip Narthex's own data directory: after a rollback, Thanos opens it as if it were a tenant's.
            if entry.name == "lost+found" || (own.starts_with(&dir) && (entry.name == "_narthex" || tenant.is_err())) {
                continue;
            }
            if is_tsdb(&dir) {
                let advice = || format!("{} is not named after a valid tenant; rename or move it", dir.display());
                found.push((tenant.with_context(advice)?, dir));
            } else if is_named && !is_single && entry.is_dir && !own.starts_with(&dir) {
                for part in [dir.clone(), dir.join("wal")] {
                    match fs.list(&part) {
                        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                            return Err(error).context(format!("list {}", part.display()));
                        }
                        _ => {}
                    }
                }
                tracing::warn!(
                    "skipped {}: it has neither a WAL nor readable blocks of Thanos",
                    dir.display()
                );
            }
        }
        Ok(found)
    }

    /// Uploads the data of each directory that has changed since its last import. It can be interrupted at any time.
    pub(super) async fn import_thanos_data(&self, found: Vec<(Tenant, PathBuf)>, local: &Local) -> Result<()> {
        let (Some(bucket), Some(gateway), Some(ingester), false) =
            (&local.bucket, &local.gateway, &local.ingester, found.is_empty())
        else {
            return Ok(());
        };
        let (fs, state_dir) = (&*self.env.fs, self.settings.data_dir.join(STATE_DIR));
        let ring_labels = membership::member::tenant_labels(&self.settings.ring(), &self.env);
        fs.create_dir(&state_dir)?;
        let mut seen = BTreeSet::new();
        for (tenant, dir) in found {
            let _lock = lock_data_dir(fs, &dir, "Thanos")?;
            // The default tenant can have two TSDBs, the root and a subdirectory. Each needs its own state file.
            let extension = if seen.insert(tenant.to_string()) {
                "txt"
            } else {
                "inner"
            };
            let (state, listing) = (state_dir.join(format!("{tenant}.{extension}")), listing(fs, &dir)?);
            if fs.read(&state).is_ok_and(|known| known == listing.as_bytes()) {
                tracing::info!(%tenant, "skipped {}: it has not changed since its import", dir.display());
                continue;
            }
            let mut labels = ring_labels.get(tenant.as_str()).cloned().unwrap_or_default();
            labels.extend(self.settings.labels.iter().cloned());
            if !(self.imports_as_ruler() && tenant == self.default_tenant) {
                labels.insert(TENANT_LABEL.to_owned(), tenant.to_string());
            }
            tracing::info!(%tenant, "importing {}", dir.display());
            let blocks = self.import_tsdb(&tenant, &dir, labels, (&**bucket, ingester)).await;
            let blocks = blocks.with_context(|| format!("import {}; the next start resumes", dir.display()))?;
            storage::file::replace(fs, &state, listing.as_bytes())
                .with_context(|| format!("write {}", state.display()))?;
            tracing::info!(%tenant, blocks, "imported the blocks and WAL of Thanos in {}", dir.display());
        }
        // If this sync only read the manifest, which does not list the imported blocks yet, sync again to list the
        // bucket.
        if gateway.sync().await.is_ok_and(|report| report.from_manifest) {
            let _ = gateway.sync().await;
        }
        Ok(())
    }

    /// Returns whether to import as a Thanos ruler, whose blocks have exactly the `--label` values and no tenant label.
    fn imports_as_ruler(&self) -> bool {
        self.settings.is_thanos() && self.settings.rules.is_separate_role && !self.settings.labels.is_empty()
    }

    async fn import_tsdb(
        &self,
        tenant: &Tenant,
        dir: &Path,
        labels: BTreeMap<String, String>,
        (bucket, ingester): (&dyn ObjectStore, &Ingester),
    ) -> Result<usize> {
        let (fs, work) = (&*self.env.fs, self.settings.data_dir.join("import"));
        if fs.list(&work).is_ok() {
            fs.remove_dir(&work)?;
        }
        fs.create_dir(&work)?;
        // Skip the blocks that Thanos has uploaded only if a bucket is configured; the embedded bucket does not have
        // them.
        let uploaded = match self.settings.has_bucket() {
            true => sidecar::shipper::uploaded_blocks(&self.env, &dir.join("thanos.shipper.json")),
            false => BTreeSet::new(),
        };
        let job = Import {
            fs: self.env.fs.clone(),
            data: dir,
            folder: &work,
            labels: labels.clone(),
        };
        let mut blocks = Vec::new();
        let (head, summary) = convert(&job, &labels, |block| {
            // Tombstones are not uploaded, so a block with deletions is rewritten first.
            let (id, has_deletions) = (block.meta().ulid, !block.tombstones().is_empty());
            match (uploaded.contains(&id), has_deletions) {
                (true, false) => return Err("Thanos has uploaded it".to_owned()),
                (true, true) => return Err(DELETED_AFTER_UPLOAD.to_owned()),
                (false, false) => blocks.push(dir.join(id.to_string())),
                (false, true) => {}
            }
            Ok(has_deletions)
        })?;
        ensure!(
            head.unreadable.is_empty(),
            "{}; move what is damaged out of the directory",
            head.unreadable.join("; ")
        );
        for damage in &head.head.damage {
            tracing::error!(%tenant, "skipped a damaged part of the WAL in {}: {damage}", dir.display());
        }
        let (now, mut loss) = (self.env.clock.now(), None);
        if head.head.damage.len() > head.head.torn_writes {
            // The lost samples may be older or newer than all that can be read.
            let oldest = head
                .head
                .span
                .map(|(oldest, _)| oldest.min(now).saturating_sub(BLOCK_RANGE_MS));
            let range = TimeRange::new(oldest.unwrap_or(Timestamp::MIN), now);
            let id = ingester
                .record_imported_loss(tenant, range)
                .context("record the loss")?;
            // With three copies, the ring repairs the loss.
            let has_peers = self.settings.ring_file.is_some() || !self.settings.cluster_join.is_empty();
            loss = (!has_peers || self.settings.ring().replication_factor() < 3).then_some((id, range));
        }
        blocks.extend(head.blocks.iter().map(|meta| work.join(meta.ulid.to_string())));
        let source = if self.imports_as_ruler() { "ruler" } else { "receive" };
        let deletions = list_deletion_states(bucket).await?;
        let target = Target {
            env: &self.env,
            store: bucket,
            present: &Inventory::default(),
            default_tenant: self.default_tenant.as_str(),
        };
        for block in &blocks {
            let mut meta = BlockMeta::read(fs, block)?;
            let thanos = meta.thanos.get_or_insert_default();
            (thanos.version, thanos.labels, thanos.source) = (1, labels.clone(), source.to_owned());
            if let Some((id, range)) =
                loss.filter(|(_, range)| block.starts_with(&work) && range.overlaps(meta.range()))
            {
                let lost = range.intersect(meta.range());
                meta.add_receiver_loss(id, lost);
            }
            let has_series = |pending: &BlockDeletions| may_match(&self.env, block, pending);
            target.apply((&deletions, &[]), &[&meta], has_series).await?;
            match upload_block_described(bucket, fs, block, meta, now).await {
                Ok(_) | Err(UploadError::Another(_)) => {}
                Err(error) => return Err(error).context(format!("upload {}", block.display())),
            }
        }
        fs.remove_dir(&work)?;
        for line in summary.lines() {
            tracing::info!(%tenant, "{line}");
        }
        Ok(blocks.len())
    }
}

/// Lists the names and sizes of the blocks and WAL files in `dir`. The text changes whenever Thanos writes there.
fn listing(fs: &dyn Fs, dir: &Path) -> Result<String> {
    let blocks = fs
        .list(dir)?
        .into_iter()
        .filter(|entry| entry.name.parse::<Ulid>().is_ok());
    let entries = blocks
        .chain(fs.list(&dir.join("wal")).unwrap_or_default())
        .chain(fs.list(&dir.join("wbl")).unwrap_or_default());
    Ok(entries
        .map(|entry| format!("{} {}\n", entry.name, entry.size))
        .collect())
}
