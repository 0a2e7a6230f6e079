//! The block index: the listing and the metadata of every block, in many small objects.
//!
//! A gateway with an empty disk reads it and can serve immediately. It then lists the bucket as usual, and rewrites the
//! shards that are missing, damaged or stale. The index is also a record: it remembers the blocks that have
//! [vanished](super::vanished), and has a copy of each `meta.json`.
//!
//! ```text
//! narthex-index/blocks-<shard>           the blocks of one tenant and period
//! narthex-index/expected-<shard>-<hash>  blocks that a restore is to bring, or that its backup lacks
//! narthex-index/migrated-<hash>          empty: the shards have the records of this version of the old manifest
//! ```
//!
//! The first two have the format of a [`Manifest`]. Every gateway writes the same shards, whichever blocks it serves.

use super::{
    BucketError, Manifest, ManifestBlock, Vanished, delete_object,
    manifest::{Blocks, MANIFEST_BYTES_MAX},
    manifest_tag, object, read_manifest,
};
use crate::block::BlockMeta;
use futures::{StreamExt as _, TryStreamExt as _, future::join, stream};
use model::time::Timestamp;
use object_store::{ObjectMeta, ObjectStore, path::Path};
use std::{collections::BTreeMap, sync::Arc};
use ulid::Ulid;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

const INDEX_DIR: &str = "narthex-index";
const SHARD: &str = "blocks-";
const EXPECTED: &str = "expected-";
const MIGRATED: &str = "migrated-";

const DAY_MS: i64 = 86_400_000;

/// About how many sources the blocks of one resolution have together in a shard. Sources are most of its size.
const SHARD_SOURCES: usize = 4096;

const REQUESTS_IN_FLIGHT: usize = 16;

/// Names the shard of a block. Blocks that will be compacted further share one for 14 days, and final ones for up to 448.
fn shard_of(meta: &BlockMeta) -> String {
    let ranges = match meta.max_time.saturating_sub(meta.min_time) > 2 * DAY_MS {
        true => 1 << (SHARD_SOURCES / meta.compaction.sources.len().clamp(128, SHARD_SOURCES)).ilog2(),
        false => 1,
    };
    let (days, tenant) = (14 * ranges, xxh3_64(meta.tenant_label().unwrap_or("").as_bytes()));
    format!("{tenant:016x}-{days}d{}", meta.min_time.div_euclid(days * DAY_MS))
}

/// Divides `blocks` into shards, by name.
pub(crate) fn shards(blocks: impl Iterator<Item = Arc<ManifestBlock>>) -> BTreeMap<String, Blocks> {
    let mut shards = BTreeMap::<_, Blocks>::new();
    blocks.for_each(|block| shards.entry(shard_of(&block.meta)).or_default().push(block));
    (shards.values_mut()).for_each(|blocks| blocks.sort_by_key(|block| block.meta.ulid));
    shards
}

/// A hash that changes if a block is added, removed, marked or given other files.
pub(crate) fn fingerprint(blocks: &[Arc<ManifestBlock>]) -> u64 {
    let mut hasher = Xxh3::new();
    for block in blocks {
        hasher.update(&block.meta.ulid.to_bytes());
        hasher.update(&block.modified.to_le_bytes());
        hasher.update(&block.deletion_time.unwrap_or(-1).to_le_bytes());
        for (name, size) in &block.files {
            hasher.update(name.as_bytes());
            hasher.update(&size.to_le_bytes());
        }
    }
    hasher.digest()
}

fn path_of(name: &str) -> Path {
    Path::from_iter([INDEX_DIR, name])
}

/// Writes the object `name` of the index, and returns its size.
pub(super) async fn write_part(
    store: &dyn ObjectStore,
    name: &str,
    blocks: Blocks,
    written: Timestamp,
) -> Result<u64, BucketError> {
    let bytes = Manifest { written, blocks }.to_bytes()?;
    let size = bytes.len() as u64;
    object::write(store, &path_of(name), bytes).await.map(|()| size)
}

pub(super) async fn delete_part(store: &dyn ObjectStore, name: &str) -> Result<(), BucketError> {
    delete_object(store, &path_of(name)).await
}

async fn read_part(store: &dyn ObjectStore, path: &Path) -> Result<Manifest, BucketError> {
    let (_, bytes) = object::read(store, path, MANIFEST_BYTES_MAX).await?;
    Manifest::from_bytes(&bytes).map_err(|reason| BucketError::invalid(path, reason))
}

/// Records that `blocks` belong in the bucket. Queries over their time warn until it has their samples.
pub async fn expect_blocks(store: &dyn ObjectStore, blocks: &[&BlockMeta], now: Timestamp) -> Result<(), BucketError> {
    let entries = blocks.iter().map(|meta| ManifestBlock::absent(meta));
    let writes = Vec::from_iter(shards(entries).into_iter().map(|(shard, blocks)| async move {
        let name = format!("{EXPECTED}{shard}-{:016x}", fingerprint(&blocks));
        write_part(store, &name, blocks, now).await.map(drop)
    }));
    stream::iter(writes)
        .buffer_unordered(REQUESTS_IN_FLIGHT)
        .try_collect()
        .await
}

/// What one process knows about the objects of the index.
#[derive(Default)]
pub(crate) struct Index {
    parts: BTreeMap<String, Part>,
    manifest: OldManifest,
}

enum Part {
    /// The object as it was listed, with the [`fingerprint`] of its blocks unless it is damaged.
    Read(ObjectMeta, Option<u64>),
    /// This process has written so many bytes, for blocks with this fingerprint.
    Written(u64, u64),
    /// The read failed. The object may have records, so it must not be replaced.
    Unavailable,
}

/// The state of the single manifest that earlier releases keep instead of the index.
#[derive(Default)]
enum OldManifest {
    #[default]
    Unread,
    Absent,
    /// Its records are not in the shards yet. This holds the name of the object that will say that they are.
    Read(String),
    Migrated,
}

/// The blocks that the writer of the index last found in the bucket.
#[derive(Default)]
pub(crate) struct Recorded {
    /// When they were known to be there.
    pub(crate) seen: Timestamp,
    pub(crate) blocks: BTreeMap<Ulid, Arc<ManifestBlock>>,
}

/// Decides whether a recorded block is kept, and may replace it with an equal one that is in memory already.
type Keep<'a> = &'a (dyn Fn(Arc<ManifestBlock>) -> Option<Arc<ManifestBlock>> + Sync);

impl Recorded {
    fn add(&mut self, manifest: Manifest, keep: Keep<'_>) {
        self.seen = self.seen.max(manifest.written);
        let present = manifest.blocks.into_iter().filter(|block| !block.has_vanished());
        (self.blocks).extend(present.filter_map(keep).map(|block| (block.meta.ulid, block)));
    }
}

impl Index {
    /// Reads the objects that have changed since the last call. Gives `vanished` their records of missing blocks, and returns
    /// the other blocks that `keep` accepts; `None` if no shard was read. Call it before listing the blocks, because a
    /// block of an index that is newer than the listing would seem to be missing.
    pub(crate) async fn refresh(
        &mut self,
        store: &dyn ObjectStore,
        vanished: &mut Vanished,
        keep: Keep<'_>,
    ) -> Result<Option<Recorded>, BucketError> {
        let is_unread = matches!(self.manifest, OldManifest::Unread);
        let tag = async {
            if is_unread {
                Some(manifest_tag(store).await)
            } else {
                None
            }
        };
        let (listed, tag) = join(store.list(Some(&INDEX_DIR.into())).try_collect::<Vec<_>>(), tag).await;
        let listed = listed.map_err(BucketError::store("list the bucket's index"))?;
        let named = |object: ObjectMeta| Some((object.location.filename()?.to_owned(), object));
        let listed = BTreeMap::from_iter(listed.into_iter().filter_map(named));
        self.parts.retain(|name, _| listed.contains_key(name));
        vanished.expected.retain(|name, _| listed.contains_key(name));

        let mut reads = Vec::new();
        for (name, object) in listed
            .iter()
            .filter(|(name, _)| name.starts_with(SHARD) || name.starts_with(EXPECTED))
        {
            match self.parts.get(name) {
                Some(Part::Read(known, _)) if known == object => {}
                Some(&Part::Written(size, blocks)) if size == object.size => {
                    self.parts
                        .insert(name.clone(), Part::Read(object.clone(), Some(blocks)));
                }
                _ => {
                    reads.push(async move { (name.clone(), object.clone(), read_part(store, &object.location).await) })
                }
            }
        }
        let (mut reads, mut recorded) = (stream::iter(reads).buffered(REQUESTS_IN_FLIGHT), None::<Recorded>);
        while let Some((name, object, read)) = reads.next().await {
            let part = match read {
                Ok(manifest) if name.starts_with(EXPECTED) => {
                    vanished.expected.insert(name.clone(), manifest.blocks);
                    Part::Read(object, None)
                }
                Ok(manifest) => {
                    let blocks = fingerprint(&manifest.blocks);
                    vanished.adopt(&manifest);
                    recorded.get_or_insert_default().add(manifest, keep);
                    Part::Read(object, Some(blocks))
                }
                Err(error) if error.is_not_found() => Part::Read(object, None),
                Err(error @ BucketError::Store { .. }) if name.starts_with(EXPECTED) => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, "cannot use a part of the bucket's index");
                    match error {
                        BucketError::Invalid { .. } => Part::Read(object, None),
                        BucketError::Store { .. } => Part::Unavailable,
                    }
                }
            };
            self.parts.insert(name, part);
        }
        if let Some(Ok(tag)) = tag
            && let Some(manifest) = self.read_old_manifest(store, tag, &listed).await
        {
            vanished.adopt(&manifest);
            // The older of the two may name blocks whose removal nothing explains any more.
            if recorded
                .as_ref()
                .is_none_or(|recorded| recorded.seen < manifest.written)
            {
                recorded.insert(Recorded::default()).add(manifest, keep);
            }
        }
        Ok(recorded)
    }

    /// Reads the old manifest, whose version is `tag`, unless the shards have its records.
    async fn read_old_manifest(
        &mut self,
        store: &dyn ObjectStore,
        tag: Option<String>,
        listed: &BTreeMap<String, ObjectMeta>,
    ) -> Option<Manifest> {
        let Some(marker) = tag.map(|tag| format!("{MIGRATED}{:016x}", xxh3_64(tag.as_bytes()))) else {
            self.manifest = OldManifest::Absent;
            return None;
        };
        if listed.contains_key(&marker) {
            self.manifest = OldManifest::Migrated;
            return None;
        }
        let read = read_manifest(store).await;
        if !matches!(read, Err(BucketError::Store { .. })) {
            self.manifest = OldManifest::Read(marker);
        }
        let read = read.inspect_err(|error| tracing::warn!(%error, "cannot use the manifest of an earlier release"));
        Some(read.ok()??.0)
    }

    /// Whether the bucket keeps a record of its blocks.
    pub(crate) fn exists(&self) -> bool {
        !matches!(self.manifest, OldManifest::Absent) || self.parts.keys().any(|name| name.starts_with(SHARD))
    }

    /// Fails unless the last refresh has read all that is not damaged.
    pub(crate) fn check_read(&self) -> Result<(), BucketError> {
        let is_unavailable = |part: &Part| matches!(part, Part::Unavailable);
        if matches!(self.manifest, OldManifest::Unread) || self.parts.values().any(is_unavailable) {
            return Err(BucketError::store("read the bucket's index")(
                object_store::Error::Generic {
                    store: "bucket",
                    source: "a part is unavailable".into(),
                },
            ));
        }
        Ok(())
    }

    /// Rewrites the shards that differ from `present` and `vanished`, and removes the expectations that are met. Concurrent
    /// writers are safe: each writes its own view, and the next sync corrects it.
    pub(crate) async fn write(
        &mut self,
        store: &dyn ObjectStore,
        present: &BTreeMap<Ulid, Arc<ManifestBlock>>,
        vanished: &Vanished,
        now: Timestamp,
    ) -> Result<(), BucketError> {
        let wanted = shards(present.values().chain(vanished.blocks.values()).cloned());
        let mut wanted = BTreeMap::from_iter(
            wanted
                .into_iter()
                .map(|(name, blocks)| (format!("{SHARD}{name}"), blocks)),
        );
        for name in self.parts.keys().filter(|name| name.starts_with(SHARD)) {
            wanted.entry(name.clone()).or_default();
        }
        let met = vanished.expected.iter().filter(|(_, blocks)| blocks.is_empty());
        wanted.extend(met.map(|(name, _)| (name.clone(), Blocks::new())));
        wanted.retain(|name, blocks| match self.parts.get(name) {
            Some(&(Part::Read(_, Some(stored)) | Part::Written(_, stored))) => stored != fingerprint(blocks),
            Some(Part::Unavailable) => false,
            Some(Part::Read(_, None)) | None => true,
        });
        let writes = Vec::from_iter(wanted.into_iter().map(|(name, blocks)| async move {
            // A writer may lack the permission to delete.
            if blocks.is_empty() && delete_part(store, &name).await.is_ok() {
                return Ok((name, None));
            }
            let stored = fingerprint(&blocks);
            let size = write_part(store, &name, blocks, now).await?;
            Ok::<_, BucketError>((name, Some(Part::Written(size, stored))))
        }));
        let mut writes = stream::iter(writes).buffered(REQUESTS_IN_FLIGHT);
        while let Some((name, part)) = writes.try_next().await? {
            match part {
                Some(part) => self.parts.insert(name, part),
                None => self.parts.remove(&name),
            };
        }
        if let OldManifest::Read(marker) = &self.manifest
            && self.check_read().is_ok()
        {
            object::write(store, &path_of(marker), Vec::new()).await?;
            self.manifest = OldManifest::Migrated;
        }
        Ok(())
    }
}
