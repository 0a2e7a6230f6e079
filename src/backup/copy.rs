//! Copies blocks between buckets, byte for byte and without a local file.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use model::env::Env;
use object_store::{ObjectStore, ObjectStoreExt as _, path::Path};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use storage::{
    block::META_FILE,
    bucket::{
        BlockListing, DELETION_MARK_FILE, LargeUpload, RESTORED_MARK_FILE, block_object, forget_retirement,
        object_checksum,
    },
    compact::{BlockEditor, CompactError},
};

/// Objects are read in pieces of this size.
const PIECE_BYTES: u64 = LargeUpload::PIECE_BYTES as u64;

/// Blocks that are copied at the same time. Each holds three pieces in memory, or one larger part and a piece.
pub(crate) const BLOCKS_IN_FLIGHT: usize = 4;

/// The size and CRC-32C of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checksum {
    pub(crate) bytes: u64,
    crc32c: u32,
}

impl Checksum {
    pub(super) fn of(content: &[u8]) -> Self {
        Self {
            bytes: content.len() as u64,
            crc32c: crc32c::crc32c(content),
        }
    }
}

/// The checksums of a block's files, by their path in the block.
pub(crate) type Checksums = BTreeMap<String, Checksum>;

/// The files of a block with their sizes. Marks are left out, since they change.
pub(crate) fn block_files(listing: &BlockListing) -> impl Iterator<Item = (&String, u64)> {
    let files = listing.files.iter().filter(|(name, _)| !name.ends_with("-mark.json"));
    files.map(|(name, size)| (name, *size))
}

/// A block whose data is in the target, and which stays invisible there until it is published.
pub(crate) struct Copied {
    pub(crate) checksums: Checksums,
    meta: Bytes,
    id: ulid::Ulid,
}

impl Copied {
    /// Reads the copied data back.
    pub(crate) async fn verify(&self, env: &Env, target: &dyn ObjectStore) -> Result<()> {
        for (name, sent) in self.checksums.iter().filter(|(name, _)| *name != META_FILE) {
            let stored = object_checksum(target, env, &block_object(self.id, name), sent.bytes).await?;
            ensure!(stored == sent.crc32c, "the copy of {name} differs from what was sent");
        }
        Ok(())
    }

    /// Lists the copied files and their checksums in `meta`.
    pub(crate) fn list_files(&self, meta: &mut storage::block::BlockMeta) {
        let files = self.checksums.iter().filter(|(name, _)| *name != META_FILE);
        meta.set_files(files.map(|(name, sum)| (name.clone(), sum.bytes, sum.crc32c)));
    }

    /// Writes the block's `meta.json` to `target`, which makes the block visible there.
    pub(crate) async fn publish(self, target: &dyn ObjectStore) -> Result<()> {
        put(target, &block_object(self.id, META_FILE), self.meta).await
    }
}

/// Copies the data of a block. A file that differs from its `expected` checksum is an error, and is not written.
pub(crate) async fn copy_block(
    stores: (&dyn ObjectStore, &dyn ObjectStore),
    listing: &BlockListing,
    expected: Option<&Checksums>,
) -> Result<Copied> {
    copy_block_as(stores, listing, listing.ulid, expected).await
}

/// Like [`copy_block`], to the directory of the block `id`.
pub(crate) async fn copy_block_as(
    (source, target): (&dyn ObjectStore, &dyn ObjectStore),
    listing: &BlockListing,
    id: ulid::Ulid,
    expected: Option<&Checksums>,
) -> Result<Copied> {
    let expected = |name: &str| expected.and_then(|checksums| checksums.get(name)).copied();
    let path = block_object(listing.ulid, META_FILE);
    let meta = get(source, &path).await?;
    let checksum = Checksum::of(&meta);
    check(&path, checksum, expected(META_FILE))?;
    if let Ok(meta) = storage::block::BlockMeta::from_json(&meta) {
        crate::settings::compact::warn_of_thanos_readers(meta.format());
    }
    let mut checksums = Checksums::from([(META_FILE.to_owned(), checksum)]);
    // Remove any deletion mark first. A compactor would treat a marked block without a `meta.json` as an interrupted
    // deletion, and finish it.
    let mark = block_object(id, DELETION_MARK_FILE);
    if get_optional(target, &mark).await?.is_some() {
        delete(target, &mark).await?;
    }
    for (name, size) in block_files(listing).filter(|(name, _)| *name != META_FILE) {
        let (from, to) = (block_object(listing.ulid, name), block_object(id, name));
        let copied = copy_object((source, target), (&from, &to), size, expected(name)).await;
        checksums.insert(name.clone(), copied.with_context(|| format!("copy {name}"))?);
    }
    Ok(Copied { checksums, meta, id })
}

/// Returns the damage of a block that is to be copied, if any. A block that cannot be decoded for lack of disk space is
/// treated as intact, with a warning.
pub(crate) async fn known_damage(bucket: &BlockEditor, id: ulid::Ulid) -> Result<Option<String>> {
    match bucket.damage(id).await {
        Err(error @ (CompactError::Local(_) | CompactError::DiskSpace { .. })) => {
            tracing::warn!(block = %id, %error, "the block cannot be verified under $TMPDIR");
            Ok(None)
        }
        found => Ok(found?),
    }
}

/// Prepares a live bucket for a block from another bucket: marks a compacted or downsampled block as restored, and
/// removes any record of the block's retirement.
pub(crate) async fn admit(target: &dyn ObjectStore, meta: &storage::block::BlockMeta) -> Result<()> {
    if meta.compaction.level > 1 || meta.resolution() > 0 {
        put(target, &block_object(meta.ulid, RESTORED_MARK_FILE), "{}".into()).await?;
    }
    Ok(forget_retirement(target, meta.ulid).await?)
}

/// Whether the files of a block have these checksums.
pub(crate) async fn has_checksums(
    env: &Env,
    store: &dyn ObjectStore,
    listing: &BlockListing,
    expected: &Checksums,
) -> Result<bool> {
    let mut found = Checksums::new();
    for (name, bytes) in block_files(listing) {
        let crc32c = object_checksum(store, env, &block_object(listing.ulid, name), bytes).await?;
        found.insert(name.clone(), Checksum { bytes, crc32c });
    }
    Ok(found == *expected)
}

async fn copy_object(
    (source, target): (&dyn ObjectStore, &dyn ObjectStore),
    (path, to): (&Path, &Path),
    bytes: u64,
    expected: Option<Checksum>,
) -> Result<Checksum> {
    let mut checksum = Checksum { bytes: 0, crc32c: 0 };
    let mut add = |part: &Bytes| {
        checksum.bytes += part.len() as u64;
        checksum.crc32c = crc32c::crc32c_append(checksum.crc32c, part);
        checksum
    };
    let is_whole = |found: Checksum| {
        ensure!(found.bytes == bytes, "read {} of its {bytes} bytes", found.bytes);
        check(path, found, expected)
    };
    if bytes <= PIECE_BYTES {
        let content = get(source, path).await?;
        is_whole(add(&content))?;
        target.put(to, content.into()).await?;
    } else {
        let mut upload = LargeUpload::begin(target, to, bytes, 2, Default::default()).await?;
        let send = async {
            let mut found = add(&Bytes::new());
            for start in (0..bytes).step_by(PIECE_BYTES as usize) {
                let piece = source.get_range(path, start..bytes.min(start + PIECE_BYTES)).await?;
                found = add(&piece);
                upload.add(piece).await?;
            }
            is_whole(found)
        };
        let added = send.await;
        upload.end(added).await??;
    }
    let stored = target.head(to).await?.size;
    ensure!(stored == bytes, "the copy has {stored} bytes instead of {bytes}");
    Ok(checksum)
}

fn check(path: &Path, found: Checksum, expected: Option<Checksum>) -> Result<()> {
    ensure!(
        expected.is_none_or(|expected| expected == found),
        "{path} has changed since it was backed up (checksum mismatch)"
    );
    Ok(())
}

pub(crate) async fn get(store: &dyn ObjectStore, path: &Path) -> Result<Bytes> {
    let read = async { store.get(path).await?.bytes().await };
    read.await.with_context(|| format!("read {path}"))
}

/// Reads an object. Returns `None` if it does not exist.
pub(crate) async fn get_optional(store: &dyn ObjectStore, path: &Path) -> Result<Option<Bytes>> {
    match get(store, path).await {
        Err(error) if is_not_found(&error) => Ok(None),
        read => read.map(Some),
    }
}

pub(crate) async fn put(store: &dyn ObjectStore, path: &Path, content: Bytes) -> Result<()> {
    let written = store.put(path, content.into()).await;
    written.map(drop).with_context(|| format!("write {path}"))
}

/// Deletes an object. Succeeds if it does not exist.
pub(crate) async fn delete(store: &dyn ObjectStore, path: &Path) -> Result<()> {
    match store.delete(path).await {
        Err(object_store::Error::NotFound { .. }) => Ok(()),
        deleted => deleted.with_context(|| format!("delete {path}")),
    }
}

pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(object_store::Error::NotFound { .. }))
}
