//! Uploads the finished blocks of a Prometheus data directory, and records them in Thanos's `thanos.shipper.json`.

use anyhow::Context as _;
use model::{env::Env, external::TENANT_LABEL, label::Labels};
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::{
    block::{BlockInfo, BlockMeta},
    bucket::{BucketError, ObjectStore, UploadError, list_blocks, read_meta, upload_block_as},
};
use ulid::Ulid;

/// How far the clock of a compactor may be behind that of Prometheus.
const CLOCK_SKEW_MS: u64 = 24 * 3_600_000;

/// What the shipper uploads.
#[derive(Debug, Clone)]
pub struct ShipperSettings {
    /// Prometheus's data directory.
    pub dir: PathBuf,
    /// The name of the state file in the data directory.
    pub state_file: String,
    /// Whether blocks that Prometheus has compacted are uploaded too, if the bucket lacks one of their sources.
    pub upload_compacted: bool,
}

/// Uploads blocks, oldest first.
pub struct Shipper {
    settings: ShipperSettings,
    bucket: Arc<dyn ObjectStore>,
    env: Env,
    /// The compacted blocks whose skipped upload has already been logged.
    reported: BTreeSet<Ulid>,
    /// Whether the tenant of the earlier uploads has been checked.
    is_tenant_checked: bool,
    metrics: Metrics,
}

model::metrics! {
    struct Metrics {
        /// Blocks of Prometheus that were uploaded
        uploads: Counter as "narthex_sidecar_uploads",
        /// Upload passes of the sidecar that failed
        failures: Counter as "narthex_sidecar_upload_failures",
        /// Finished blocks of Prometheus that await upload
        pending: Gauge as "narthex_sidecar_blocks_pending",
    }
}

#[derive(Serialize, Deserialize)]
struct State {
    version: u32,
    uploaded: Option<BTreeSet<Ulid>>,
}

/// The blocks that a state file lists as uploaded. Without a readable file the bucket is consulted for each block.
pub fn uploaded_blocks(env: &Env, path: &Path) -> BTreeSet<Ulid> {
    read_state(env, path).unwrap_or_default()
}

/// Reads the IDs of the uploaded blocks from the state file. Returns `None` if the file is missing or invalid.
fn read_state(env: &Env, path: &Path) -> Option<BTreeSet<Ulid>> {
    let read = || -> anyhow::Result<State> {
        let state: State = serde_json::from_slice(&env.fs.read(path)?)?;
        anyhow::ensure!(state.version == 1, "version {} is not supported", state.version);
        Ok(state)
    };
    let state = read().inspect_err(|error| {
        if error
            .downcast_ref::<std::io::Error>()
            .is_none_or(|error| error.kind() != ErrorKind::NotFound)
        {
            tracing::warn!(%error, "cannot read {}; checking each block in the bucket", path.display());
        }
    });
    state.ok().map(|state| state.uploaded.unwrap_or_default())
}

impl Shipper {
    /// Creates the state file, without which Prometheus does not wait for uploads before it compacts. Fails if the
    /// directory cannot be listed.
    pub fn new(
        settings: ShipperSettings,
        bucket: Arc<dyn ObjectStore>,
        env: &Env,
        registry: &mut Registry,
    ) -> anyhow::Result<Self> {
        env.fs
            .list(&settings.dir)
            .with_context(|| format!("list {}", settings.dir.display()))?;
        let shipper = Self {
            settings,
            bucket,
            env: env.clone(),
            reported: BTreeSet::new(),
            is_tenant_checked: false,
            metrics: Metrics::register(registry),
        };
        if let (_, Err(error)) = shipper.state() {
            tracing::error!(
                error = format!("{error:#}"),
                "cannot create the state file; retrying with each upload"
            );
        }
        Ok(shipper)
    }

    /// Returns the uploaded blocks listed in the state file. If there is no valid file, writes an empty one; the second
    /// value is the result of that write.
    fn state(&self) -> (BTreeSet<Ulid>, anyhow::Result<()>) {
        match read_state(&self.env, &self.settings.dir.join(&self.settings.state_file)) {
            Some(uploaded) => (uploaded, Ok(())),
            None => (BTreeSet::new(), self.save(&BTreeSet::new())),
        }
    }

    /// Uploads every new block, labelled with the `external` labels.
    pub async fn sync(&mut self, external: &Labels) -> anyhow::Result<()> {
        let labels = external.iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
        self.upload_all(&labels.collect()).await.inspect_err(|_| {
            self.metrics.failures.inc();
        })
    }

    async fn upload_all(&mut self, labels: &BTreeMap<String, String>) -> anyhow::Result<()> {
        let (dir, fs) = (self.settings.dir.clone(), self.env.fs.clone());
        let entries = fs.list(&dir).with_context(|| format!("list {}", dir.display()))?;
        let present: BTreeSet<Ulid> = entries.iter().filter_map(|entry| entry.name.parse().ok()).collect();
        // A bad block, or a state file that cannot be written, must not hold up the other blocks.
        let (recorded, mut outcome) = self.state();
        let mut uploaded = &recorded & &present;
        if !std::mem::replace(&mut self.is_tenant_checked, true)
            && let Some(block) = self.of_other_tenant(&uploaded, labels).await
        {
            tracing::warn!(%block, "an earlier upload belongs to another tenant than the live data; it is not moved");
        }
        let mut pending = Vec::new();
        for ulid in &present - &uploaded {
            let read =
                || BlockMeta::from_json(&fs.read(&dir.join(format!("{ulid}/meta.json")))?).map_err(anyhow::Error::msg);
            match read().with_context(|| format!("read the meta.json of block {ulid}")) {
                Ok(meta) if self.is_wanted(&meta) => pending.push(meta),
                Ok(_) => {}
                // Prometheus has compacted this block away since the directory was listed.
                Err(_)
                    if fs
                        .list(&dir.join(ulid.to_string()))
                        .is_err_and(|error| error.kind() == ErrorKind::NotFound) => {}
                Err(error) => outcome = Err(error),
            }
        }
        self.reported.retain(|ulid| present.contains(ulid));
        // Upload oldest first, so that a compactor never compacts across a missing block.
        pending.sort_by_key(|meta| (meta.min_time, meta.compaction.level, meta.ulid));
        self.metrics.pending.set(pending.len() as i64);
        let compacted = pending.iter().filter(|meta| meta.compaction.level > 1);
        let sources = compacted
            .flat_map(|meta| meta.compaction.sources.iter().copied())
            .collect();
        let mut missing = self
            .missing_in_bucket(sources, labels)
            .await
            .context("list the bucket")?;
        for BlockInfo {
            ulid,
            compaction,
            stats,
            ..
        } in pending.into_iter().map(BlockInfo::from)
        {
            let sources = &compaction.sources;
            let is_missing =
                compaction.level <= 1 || sources.is_empty() || sources.iter().any(|source| missing.contains(source));
            // An empty block is recorded as uploaded without being uploaded, so that Prometheus does not wait for it.
            if is_missing && stats.num_samples > 0 {
                let (path, now) = (dir.join(ulid.to_string()), self.env.clock.now());
                match upload_block_as(&*self.bucket, &*fs, &path, labels.clone(), "sidecar", now).await {
                    Ok(upload) => {
                        self.metrics.uploads.inc_by((upload.objects > 0).into());
                        tracing::info!(block = %ulid, bytes = upload.bytes, "uploaded a block");
                    }
                    // Thanos has already uploaded this block, with a different file list in its metadata.
                    Err(UploadError::Another(_)) => {}
                    Err(error @ UploadError::Bucket(_)) => return Err(error).context(format!("upload block {ulid}")),
                    Err(error) => {
                        outcome = Err(error).context(format!("upload block {ulid}"));
                        continue;
                    }
                }
            }
            missing.retain(|source| !sources.contains(source));
            self.metrics.pending.dec();
            uploaded.insert(ulid);
            outcome = outcome.and(self.save(&uploaded));
        }
        outcome
    }

    /// Returns the oldest uploaded block if its tenant label in the bucket differs from the one in `labels`.
    async fn of_other_tenant(&self, uploaded: &BTreeSet<Ulid>, labels: &BTreeMap<String, String>) -> Option<Ulid> {
        let (oldest, tenant) = (*uploaded.first()?, labels.get(TENANT_LABEL)?);
        let meta = read_meta(&*self.bucket, oldest).await.ok()?;
        let stored = &meta.thanos.as_ref()?.labels;
        (stored.get(TENANT_LABEL) != Some(tenant)).then_some(oldest)
    }

    fn is_wanted(&mut self, meta: &BlockMeta) -> bool {
        let is_skipped = meta.compaction.level > 1 && !self.settings.upload_compacted;
        if is_skipped && self.reported.insert(meta.ulid) {
            tracing::warn!(block = %meta.ulid, "skipping a block that Prometheus has compacted, because --shipper.upload-compacted is false");
        }
        !is_skipped
    }

    /// Returns those of `sources`, the IDs of uncompacted blocks, whose data is in none of this Prometheus server's
    /// blocks in the bucket.
    async fn missing_in_bucket(
        &self,
        mut sources: BTreeSet<Ulid>,
        labels: &BTreeMap<String, String>,
    ) -> anyhow::Result<BTreeSet<Ulid>> {
        if sources.is_empty() {
            return Ok(sources);
        }
        for (ulid, listing) in list_blocks(&*self.bucket).await? {
            // Skip blocks created before the oldest of `sources`, which cannot contain any of them. This avoids reading
            // most of a large bucket.
            let may_hold = sources
                .first()
                .is_some_and(|oldest| oldest.timestamp_ms() <= ulid.timestamp_ms() + CLOCK_SKEW_MS);
            if !may_hold || !listing.is_complete() || listing.is_marked_for_deletion() {
                continue;
            }
            let meta = match read_meta(&*self.bucket, ulid).await {
                Err(BucketError::Invalid { .. }) => continue,
                meta => meta?,
            };
            // Accept a block that has only some of the labels, because a compactor may have removed the replica labels.
            let is_own = |own: &BTreeMap<String, String>| {
                own.get(TENANT_LABEL) == labels.get(TENANT_LABEL)
                    && own.iter().all(|(name, value)| labels.get(name) == Some(value))
            };
            if meta.thanos.as_ref().is_some_and(|thanos| is_own(&thanos.labels)) {
                meta.compaction
                    .sources
                    .iter()
                    .for_each(|source| _ = sources.remove(source));
            }
        }
        Ok(sources)
    }

    fn save(&self, uploaded: &BTreeSet<Ulid>) -> anyhow::Result<()> {
        let path = self.settings.dir.join(&self.settings.state_file);
        let json = serde_json::to_vec_pretty(&State {
            version: 1,
            uploaded: Some(uploaded.clone()),
        })?;
        storage::file::replace(&*self.env.fs, &path, &json).with_context(|| format!("write {}", path.display()))
    }
}
