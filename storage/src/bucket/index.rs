//! The block index: the listing and the metadata of every block, in one object for each tenant.
//!
//! A gateway that lists the bucket rewrites the shards that are missing, damaged or stale. The index is also a record:
//! it remembers the blocks that have [vanished](super::vanished), and can restore each `meta.json`.
//!
//! ```text
//! narthex-index/blocks-<tenant hash>     a shard: the tenant's blocks, the old ones abridged
//! narthex-index/sources/<hash>           the whole list of sources of abridged blocks
//! narthex-index/expected-<shard>-<hash>  blocks that a restore is to bring, or that its backup lacks
//! narthex-index/migrated-<hash>          empty: the shards have the records of this version of the old manifest
//! narthex-index/root                     in a large bucket: the version of each shard
//! narthex-index/current                  in a large bucket: the version of the root, and the time of the last listing
//! ```
//!
//! All are compressed, with a checksum. Shards and expectations have the format of a [`Manifest`]. Every gateway writes
//! the same shards, whichever blocks it serves.

use super::{
    BucketError, Manifest, ManifestBlock, Vanished,
    compressed::{read_json, read_object, write_object},
    delete_object,
    manifest::{Blocks, MANIFEST_BYTES_MAX, tag_of},
    manifest_tag, object, read_manifest,
    sources::{SOURCES_DIR, digest, form, read_whole, sources_path},
};
use crate::block::BlockInfo;
use futures::{StreamExt as _, TryStreamExt as _, future::join, stream};
use model::time::Timestamp;
use object_store::{ObjectMeta, ObjectStore, path::Path};
use serde::{Serialize, de::DeserializeOwned};
use std::{collections::BTreeMap, iter::repeat, sync::Arc};
use ulid::Ulid;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

pub(super) const INDEX_DIR: &str = "narthex-index";
const SHARD: &str = "blocks-";
const EXPECTED: &str = "expected-";
const MIGRATED: &str = "migrated-";

pub(crate) const ROOT: &str = "root";
pub(crate) const CURRENT: &str = "current";

/// The most blocks in one record of expected blocks.
const EXPECTED_BLOCKS_MAX: usize = 256;

const REQUESTS_IN_FLIGHT: usize = 16;

/// Names the shard of the blocks with this tenant label.
pub(crate) fn shard_of(tenant: Option<&str>) -> String {
    format!("{SHARD}{:016x}", xxh3_64(tenant.unwrap_or("").as_bytes()))
}

/// Divides `blocks` into shards, by name.
pub(crate) fn shards(blocks: impl Iterator<Item = Arc<ManifestBlock>>) -> BTreeMap<String, Blocks> {
    let mut shards = BTreeMap::<_, Blocks>::new();
    for block in blocks {
        let tenant = block.meta.tenant_label().unwrap_or("");
        shards.entry(xxh3_64(tenant.as_bytes())).or_default().push(block);
    }
    let named = |mut blocks: Blocks| {
        blocks.sort_by_key(|block| block.meta.ulid);
        (shard_of(blocks[0].meta.tenant_label()), blocks)
    };
    shards.into_values().map(named).collect()
}

/// A hash that changes if a block is added, removed, marked, abridged or given other files.
pub(crate) fn fingerprint(blocks: &[Arc<ManifestBlock>]) -> u64 {
    let mut hasher = Xxh3::new();
    for block in blocks {
        hasher.update(&block.meta.ulid.to_bytes());
        hasher.update(&form(&block.meta).to_le_bytes());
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

/// Reads [`ROOT`] or [`CURRENT`].
pub(crate) async fn read_record<T: DeserializeOwned>(store: &dyn ObjectStore, name: &str) -> Result<T, BucketError> {
    read_json(store, &path_of(name)).await
}

/// Returns a tag of the stored root object that differs for a copy of the object; `None` if there is no root.
pub(crate) async fn root_tag(store: &dyn ObjectStore) -> Result<Option<String>, BucketError> {
    Ok(object::head(store, &path_of(ROOT)).await?.as_ref().map(tag_of))
}

/// Writes [`ROOT`] or [`CURRENT`], and returns its size.
pub(crate) async fn write_record(
    store: &dyn ObjectStore,
    name: &str,
    value: &impl Serialize,
) -> Result<u64, BucketError> {
    let path = path_of(name);
    write_object(store, &path, object::to_json(&path, value, MANIFEST_BYTES_MAX)?).await
}

/// Stores the full source lists of the abridged `blocks` that the index lacks, and deletes the lists that no block
/// needs. `whole` has some of the blocks in unabridged form; the others are read again.
async fn write_sources<'a>(
    store: &dyn ObjectStore,
    blocks: impl Iterator<Item = &'a Arc<ManifestBlock>>,
    whole: &BTreeMap<Ulid, Arc<ManifestBlock>>,
) -> Result<(), BucketError> {
    let abridged = blocks.map(|block| &block.meta).filter(|meta| meta.is_abridged());
    let mut wanted = BTreeMap::from_iter(abridged.map(|meta| (sources_path(digest(meta)), meta)));
    if wanted.is_empty() {
        return Ok(());
    }
    let listed = store.list(Some(&SOURCES_DIR.into())).map_ok(|object| object.location);
    let listed = listed.try_collect::<Vec<_>>().await;
    let mut unused = listed.map_err(BucketError::store("list the bucket's index"))?;
    unused.retain(|path| wanted.remove(path).is_none());
    let writes = Vec::from_iter(wanted.into_iter().map(|(path, meta)| async move {
        let known = whole.get(&meta.ulid).map_or(meta, |block| &block.meta);
        if let Some(whole) = read_whole(store, known)
            .await?
            .filter(|whole| digest(whole) == digest(meta))
        {
            let sources = object::to_json(&path, &whole.compaction.sources, MANIFEST_BYTES_MAX)?;
            write_object(store, &path, sources).await?;
        }
        Ok::<_, BucketError>(())
    }));
    (stream::iter(writes)
        .buffer_unordered(REQUESTS_IN_FLIGHT)
        .try_collect::<()>())
    .await?;
    for path in unused {
        // A writer may lack the permission to delete.
        if delete_object(store, &path).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Writes the object `name` of the index, and returns its size.
pub(super) async fn write_part(
    store: &dyn ObjectStore,
    name: &str,
    blocks: Blocks,
    written: Timestamp,
) -> Result<u64, BucketError> {
    write_object(store, &path_of(name), Manifest { written, blocks }.to_bytes()?).await
}

pub(super) async fn delete_part(store: &dyn ObjectStore, name: &str) -> Result<(), BucketError> {
    delete_object(store, &path_of(name)).await
}

pub(crate) async fn read_part(store: &dyn ObjectStore, name: &str) -> Result<Manifest, BucketError> {
    let path = path_of(name);
    Manifest::from_bytes(&read_object(store, &path).await?).map_err(|reason| BucketError::invalid(&path, reason))
}

/// Records that `blocks` belong in the bucket. Queries over their time warn until it has their samples.
pub async fn expect_blocks(store: &dyn ObjectStore, blocks: &[&BlockInfo], now: Timestamp) -> Result<(), BucketError> {
    let shards = shards(blocks.iter().map(|meta| ManifestBlock::expected(meta)));
    let records = (shards.iter()).flat_map(|(shard, blocks)| blocks.chunks(EXPECTED_BLOCKS_MAX).zip(repeat(shard)));
    let writes = Vec::from_iter(records.map(|(blocks, shard)| async move {
        let name = format!("{EXPECTED}{shard}-{:016x}", fingerprint(blocks));
        write_part(store, &name, blocks.to_vec(), now).await.map(drop)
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
    /// This process has written the object: its size in bytes, and the fingerprint of its blocks.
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
    /// The manifest's records are not in the shards yet. Holds the name of the marker object to write once they are.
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
    /// Creates an index that does not look for the old manifest.
    pub(crate) fn shards_only() -> Self {
        Self {
            parts: BTreeMap::new(),
            manifest: OldManifest::Absent,
        }
    }

    /// Reads the objects that have changed since the last call. Gives `vanished` their records of missing blocks, and
    /// returns the other blocks that `keep` accepts; `None` if no shard was read. Call it before listing the blocks,
    /// because a block of an index that is newer than the listing would seem to be missing.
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
        let (listed, tag) = join(store.list_with_delimiter(Some(&INDEX_DIR.into())), tag).await;
        let listed = listed.map_err(BucketError::store("list the bucket's index"))?.objects;
        let named = |object: ObjectMeta| Some((object.location.filename()?.to_owned(), object));
        let listed = BTreeMap::from_iter(listed.into_iter().filter_map(named));
        self.parts.retain(|name, _| listed.contains_key(name));
        vanished.expected.retain(|name, _| listed.contains_key(name));

        let mut reads = Vec::new();
        for (name, object) in listed
            .iter()
            .filter(|(name, _)| name.starts_with(SHARD) || name.starts_with(EXPECTED) || *name == ROOT)
        {
            match self.parts.get(name) {
                Some(Part::Read(known, _)) if known == object => {}
                Some(&Part::Written(size, blocks)) if size == object.size => {
                    self.parts
                        .insert(name.clone(), Part::Read(object.clone(), Some(blocks)));
                }
                _ if name == ROOT => _ = self.parts.insert(name.clone(), Part::Read(object.clone(), None)),
                _ => reads.push(async move { (name.clone(), object.clone(), read_part(store, name).await) }),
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
            // Use the newer of the shards and the old manifest. The older one may list blocks whose removal records
            // have expired.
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
        !matches!(self.manifest, OldManifest::Absent) || self.parts.keys().any(|name| !name.starts_with(EXPECTED))
    }

    /// Fails unless the last refresh has read every undamaged object of the index.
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

    /// Whether the object `name` is not known to have the content with this fingerprint, and may be replaced.
    fn is_outdated(&self, name: &str, fingerprint: u64) -> bool {
        match self.parts.get(name) {
            Some(&(Part::Read(_, Some(stored)) | Part::Written(_, stored))) => stored != fingerprint,
            Some(Part::Unavailable) => false,
            Some(Part::Read(_, None)) | None => true,
        }
    }

    /// Writes the root, unless the bucket has this `version` of it.
    pub(crate) async fn write_root(
        &mut self,
        store: &dyn ObjectStore,
        root: &impl Serialize,
        version: u64,
    ) -> Result<(), BucketError> {
        if self.is_outdated(ROOT, version) {
            let size = write_record(store, ROOT, root).await?;
            self.parts.insert(ROOT.to_owned(), Part::Written(size, version));
        }
        Ok(())
    }

    /// Rewrites the shards that differ from `present` and `vanished`, which the listing at time `listed` found, and
    /// removes the records of expected blocks that have arrived. `whole` has the unabridged form of the blocks that
    /// were abridged since the last call. Returns the fingerprint of each shard. Concurrent writers are safe: each
    /// writes its own view, and the next sync corrects an outdated one.
    pub(crate) async fn write(
        &mut self,
        store: &dyn ObjectStore,
        present: &BTreeMap<Ulid, Arc<ManifestBlock>>,
        whole: &BTreeMap<Ulid, Arc<ManifestBlock>>,
        vanished: &Vanished,
        listed: Timestamp,
    ) -> Result<BTreeMap<String, u64>, BucketError> {
        let mut wanted = shards(present.values().chain(vanished.all()).cloned());
        let versions = BTreeMap::from_iter(wanted.iter().map(|(name, blocks)| (name.clone(), fingerprint(blocks))));
        for name in self.parts.keys().filter(|name| name.starts_with(SHARD)) {
            wanted.entry(name.clone()).or_default();
        }
        let met = vanished.expected.iter().filter(|(_, blocks)| blocks.is_empty());
        wanted.extend(met.map(|(name, _)| (name.clone(), Blocks::new())));
        wanted.retain(|name, blocks| self.is_outdated(name, fingerprint(blocks)));
        if !wanted.is_empty() {
            write_sources(store, present.values().chain(vanished.all()), whole).await?;
        }
        let writes = Vec::from_iter(wanted.into_iter().map(|(name, blocks)| async move {
            // A writer may lack the permission to delete.
            if blocks.is_empty() && delete_part(store, &name).await.is_ok() {
                return Ok((name, None));
            }
            let stored = fingerprint(&blocks);
            let size = write_part(store, &name, blocks, listed).await?;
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
        Ok(versions)
    }
}
