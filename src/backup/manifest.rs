//! The record of one backup, and where a backup bucket keeps its parts.

use super::{
    copy::{Checksums, get, get_optional, has_checksums, put},
    objects,
};
pub(super) use crate::backup_guard::CHECKSUMS_DIR;
use crate::backup_guard::MANIFESTS_DIR;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use model::{env::Env, external::TENANT_LABEL, time::Timestamp};
use object_store::{ObjectStore, path::Path};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use storage::{
    block::{BlockInfo, BlockMeta},
    bucket::{BlockListing, UndoBlocks},
};
use ulid::Ulid;

pub(super) const CONTENT_DIR: &str = "narthex-backup/content";

const VERSION: u32 = 1;

/// The limits of a cluster.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Limits {
    /// The default limits stored in the ring, for tenants without limits of their own.
    pub(crate) default: Option<Value>,
    /// The per-tenant limits stored in the ring.
    pub(crate) tenants: BTreeMap<String, Value>,
    /// The content of `--limits.file`.
    pub(crate) file: Option<String>,
}

/// A summary of a block's listing. While it is unchanged, so are the block's `meta.json` and marks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp(Timestamp, u32);

impl Stamp {
    pub(super) fn of(listing: &BlockListing) -> Self {
        let add = |sum, (name, size): (&String, &u64)| {
            crc32c::crc32c_append(crc32c::crc32c_append(sum, name.as_bytes()), &size.to_le_bytes())
        };
        Self(listing.modified, listing.files.iter().fold(0, add))
    }
}

/// The blocks of the source that were marked for deletion, and that a backup did not need.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Marked {
    /// Those that were compacted, by the block that has their samples.
    pub(super) replaced: BTreeMap<Ulid, Vec<Ulid>>,
    /// The blocks that were removed on purpose or are damaged.
    pub(super) discarded: BTreeMap<Ulid, Stamp>,
}

/// A block of a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The block's tenant label. A block without one belongs to the default tenant of the process that reads it.
    pub(crate) tenant: Option<String>,
    pub(crate) resolution: i64,
    pub(crate) min_time: Timestamp,
    /// The exclusive end of the block's time range.
    pub(crate) max_time: Timestamp,
    pub(crate) samples: u64,
    pub(crate) bytes: u64,
    /// The block's first and last source, by which its samples are recognised if the copy is lost.
    #[serde(default)]
    pub(crate) sources: Vec<Ulid>,
    /// The block's recorded losses that are not accepted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) losses: Vec<String>,
    /// The stamp of the block in the source, if the block was intact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) original: Option<Stamp>,
    /// The stamp of the copy, if the copy was intact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) copy: Option<Stamp>,
}

impl Entry {
    /// Rebuilds as much of the `meta.json` of block `id` as this entry records; `None` in a backup of an earlier
    /// release.
    pub(super) fn outline(&self, id: Ulid) -> Option<BlockMeta> {
        let labels = self
            .tenant
            .iter()
            .map(|tenant| (TENANT_LABEL.to_owned(), tenant.clone()));
        let mut meta = BlockMeta::new(id, self.min_time, self.max_time).with_thanos(labels.collect(), "backup");
        (meta.thanos.iter_mut()).for_each(|thanos| thanos.downsample.resolution = self.resolution);
        meta.compaction.sources.clone_from(&self.sources);
        (!self.sources.is_empty()).then_some(meta)
    }

    pub(crate) fn new(meta: &BlockInfo, bytes: u64) -> Self {
        let sources = Vec::from_iter(storage::compact::losses_by_upload(meta).into_keys());
        Self {
            tenant: (meta.thanos.as_ref()).and_then(|thanos| thanos.labels.get(TENANT_LABEL).cloned()),
            resolution: meta.resolution(),
            min_time: meta.min_time,
            max_time: meta.max_time,
            samples: meta.stats.num_samples,
            bytes,
            sources: [sources.first(), sources.last()]
                .into_iter()
                .flatten()
                .copied()
                .collect(),
            losses: meta.open_losses(),
            original: None,
            copy: None,
        }
    }
}

/// Describes the contents of one backup. The manifest is written last, so an interrupted backup has none.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    version: u32,
    /// The backup's ID. The timestamp in the ULID is the time at which the backup started.
    pub(crate) id: Ulid,
    /// The identity of the source bucket. Earlier releases recorded none.
    #[serde(default)]
    pub(crate) source: Option<Ulid>,
    /// Whether Narthex founded the source, and whether Thanos uses it.
    #[serde(default)]
    pub(crate) ownership: storage::bucket::Ownership,
    /// The blocks of earlier backups that the source removed on purpose. The source's own records of that expire.
    #[serde(default)]
    pub(super) retired: BTreeSet<Ulid>,
    /// The entries of the `retired` blocks, by which the next backup sees whether their samples may have returned.
    #[serde(default)]
    pub(super) retired_entries: BTreeMap<Ulid, Entry>,
    /// The blocks of earlier backups, by a block of this one that has all their samples.
    #[serde(default)]
    pub(super) superseded: BTreeMap<Ulid, Vec<Ulid>>,
    #[serde(default)]
    pub(super) marked: Marked,
    /// The blocks that are known to have been intact when their checksums were recorded.
    #[serde(default)]
    pub(super) verified: BTreeSet<Ulid>,
    /// When the copy of each block was last read.
    #[serde(default)]
    pub(super) checked: BTreeMap<Ulid, Timestamp>,
    pub(crate) blocks: BTreeMap<Ulid, Entry>,
    /// The blocks that the source should have had, but of which this backup has no copy.
    #[serde(default)]
    pub(super) missing: Vec<BlockInfo>,
    /// The SHA-256 of each of the [`objects`], by its path.
    pub(crate) objects: BTreeMap<String, String>,
    /// The undo blocks among `blocks`, by deletion ID. They keep deleted samples so that the deletion can be cancelled.
    #[serde(default)]
    pub(crate) undo: BTreeMap<Ulid, UndoBlocks>,
    pub(crate) limits: Limits,
    /// Messages about data that the backup lacks. Empty for a complete backup.
    pub(crate) problems: Vec<String>,
}

impl Manifest {
    pub(crate) fn new(id: Ulid) -> Self {
        Self {
            version: VERSION,
            id,
            source: None,
            ownership: Default::default(),
            retired: BTreeSet::new(),
            retired_entries: BTreeMap::new(),
            superseded: BTreeMap::new(),
            marked: Marked::default(),
            verified: BTreeSet::new(),
            checked: BTreeMap::new(),
            blocks: BTreeMap::new(),
            missing: Vec::new(),
            objects: BTreeMap::new(),
            undo: BTreeMap::new(),
            limits: Limits::default(),
            problems: Vec::new(),
        }
    }

    pub(super) fn path(id: Ulid) -> Path {
        format!("{MANIFESTS_DIR}/{id}.json").into()
    }

    /// The ids of a bucket's backups, oldest first.
    pub(crate) async fn ids(store: &dyn ObjectStore) -> Result<Vec<Ulid>> {
        let paths = objects::list(store, MANIFESTS_DIR).await?;
        let mut ids = Vec::from_iter(paths.iter().filter_map(id_of));
        ids.sort_unstable();
        Ok(ids)
    }

    pub(crate) async fn read(store: &dyn ObjectStore, id: Ulid) -> Result<Self> {
        let path = Self::path(id);
        let manifest = serde_json::from_slice::<Self>(&get(store, &path).await?);
        let manifest = manifest.with_context(|| format!("parse {path}"))?;
        ensure!(
            manifest.version == VERSION,
            "backup {id} has format version {}; this release reads version {VERSION}",
            manifest.version
        );
        Ok(manifest)
    }

    /// Reads the newest of the backups `ids` that is of `source`, or else the newest of any source.
    pub(super) async fn read_last(store: &dyn ObjectStore, ids: &[Ulid], source: Option<Ulid>) -> Option<Self> {
        let mut newest = None;
        for id in ids.iter().rev() {
            match Self::read(store, *id).await {
                Ok(manifest) if manifest.source == source => return Some(manifest),
                // An unreadable manifest only means that its blocks are verified again.
                other => newest = newest.or(other.ok()),
            }
        }
        newest
    }

    /// The readable manifests, oldest first, and the errors of the others.
    pub(crate) async fn read_all(store: &dyn ObjectStore) -> Result<(Vec<Self>, Vec<anyhow::Error>)> {
        let (mut manifests, mut errors) = (Vec::new(), Vec::new());
        for id in Self::ids(store).await? {
            match Self::read(store, id).await {
                Ok(manifest) => manifests.push(manifest),
                Err(error) => errors.push(error),
            }
        }
        Ok((manifests, errors))
    }

    pub(super) async fn write(&self, store: &dyn ObjectStore) -> Result<()> {
        put(store, &Self::path(self.id), serde_json::to_vec(self)?.into()).await
    }

    /// Returns the number of rule groups and the number of deletion requests in the backup.
    pub(crate) fn count_objects(&self) -> (usize, usize) {
        let kinds = || self.objects.keys().filter_map(|path| objects::Kind::of(path));
        (
            kinds()
                .filter(|kind| matches!(kind, objects::Kind::RuleGroup(_)))
                .count(),
            kinds()
                .filter(|kind| matches!(kind, objects::Kind::Deletion(_)))
                .count(),
        )
    }
}

/// The id in the name of a manifest or a checksum record.
pub(super) fn id_of(path: &Path) -> Option<Ulid> {
    path.filename()?.strip_suffix(".json")?.parse().ok()
}

pub(super) fn checksums_path(block: Ulid) -> Path {
    format!("{CHECKSUMS_DIR}/{block}.json").into()
}

pub(super) async fn read_checksums(store: &dyn ObjectStore, block: Ulid) -> Result<Checksums> {
    let path = checksums_path(block);
    serde_json::from_slice(&get(store, &path).await?).with_context(|| format!("parse {path}"))
}

/// Whether the copy of a block is as it was when it was backed up.
pub(super) async fn is_unchanged(env: &Env, store: &dyn ObjectStore, listing: &BlockListing) -> Result<bool> {
    let recorded = get_optional(store, &checksums_path(listing.ulid)).await?;
    match recorded.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
        Some(checksums) => has_checksums(env, store, listing, &checksums).await,
        None => Ok(false),
    }
}

pub(super) fn digest(content: &[u8]) -> String {
    String::from_iter(Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")))
}

pub(super) fn content_path(digest: &str) -> Path {
    Path::from_iter(CONTENT_DIR.split('/').chain([digest]))
}

/// Reads the object stored under the digest `expected`, and fails if its content does not match the digest.
pub(super) async fn read_content(store: &dyn ObjectStore, expected: &str) -> Result<Bytes> {
    let path = content_path(expected);
    let content = get(store, &path).await?;
    ensure!(digest(&content) == expected, "{path} is damaged (checksum mismatch)");
    Ok(content)
}
