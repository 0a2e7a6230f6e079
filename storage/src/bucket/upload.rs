//! Uploads local blocks. Each object is verified before the block becomes visible, and a retry skips objects that are
//! already uploaded.

use super::{BucketError, LargeUpload, LocalFile, StoredBytes, block_object, object};
use super::{download::list_block, listing::list_blocks};
use crate::block::{
    Block, BlockError, BlockFile, BlockFormat, BlockMeta, META_FILE,
    extras::{EXEMPLARS_FILE, METADATA_FILE, listed_size},
    file_checksum,
};
use bytes::Bytes;
use model::{env::Fs, time::Timestamp};
use object_store::{Extensions, ObjectStore, PutOptions, PutResult, path::Path as ObjectPath};
use std::collections::BTreeSet;
use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    path::{Path, PathBuf},
};
use ulid::Ulid;

/// Maximum number of pieces of one object that are uploaded concurrently, which bounds memory.
const PIECES_IN_FLIGHT: usize = 4;

/// The result of a block upload.
#[derive(Debug, Clone, PartialEq)]
pub struct Uploaded {
    /// The block's metadata as stored in the bucket.
    pub meta: BlockMeta,
    /// Number of objects uploaded.
    pub objects: usize,
    /// Number of objects skipped because an earlier attempt uploaded them.
    pub objects_present: usize,
    /// Number of bytes uploaded.
    pub bytes: u64,
}

/// An error uploading a block. A partial upload stays invisible to readers, and the next attempt resumes it.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// A local file could not be read.
    #[error("read local block: {0}")]
    Local(#[from] io::Error),
    /// The local block is damaged or incomplete.
    #[error("local block: {0}")]
    Block(#[from] BlockError),
    /// The block has no external labels to identify its tenant and stream.
    #[error("block {0} has no external labels, which uploads require")]
    NoLabels(Ulid),
    /// The block has tombstones. Buckets do not store them, so uploading it would restore the deleted samples.
    #[error("block {0} has tombstones, which a bucket cannot store; compact it first")]
    Deletions(Ulid),
    /// The bucket has a complete block with this ID but different files. That block is kept.
    #[error("the bucket already has a block {} with different content", .0.ulid)]
    Another(Box<BlockMeta>),
    /// A bucket operation failed.
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

/// A local block of any format.
struct Source {
    meta: BlockMeta,
    /// The path and content of each file except `meta.json`, in upload order.
    files: Vec<(String, Bytes)>,
}

impl Source {
    fn of(block: &Block) -> Result<Self, UploadError> {
        match block.tombstones().is_empty() {
            true => Ok(Self {
                meta: block.meta().clone(),
                files: block.files(),
            }),
            false => Err(UploadError::Deletions(block.meta().ulid)),
        }
    }

    fn open(fs: &dyn Fs, dir: &Path) -> Result<Self, UploadError> {
        let meta = BlockMeta::read(fs, dir)?;
        if meta.format() == BlockFormat::Thanos {
            return Self::of(&Block::open(fs, dir)?);
        }
        let extras = [EXEMPLARS_FILE, METADATA_FILE]
            .into_iter()
            .filter(|name| listed_size(&meta, name).is_some());
        let mut files = Vec::new();
        for name in meta.shard_files().into_iter().chain(extras.map(str::to_owned)) {
            let bytes = Bytes::from_owner(fs.map(&dir.join(&name))?);
            if listed_size(&meta, &name).is_some_and(|size| size != bytes.len() as u64) {
                return Err(io::Error::other(format!("the size of {name} differs from that in {META_FILE}")).into());
            }
            files.push((name, bytes));
        }
        Ok(Self { meta, files })
    }

    fn labelled(mut self, labels: BTreeMap<String, String>, source: &str) -> Self {
        let thanos = self.meta.thanos.get_or_insert_default();
        (thanos.version, thanos.labels, thanos.source) = (1, labels, source.to_owned());
        self
    }
}

/// Uploads the block in `dir` like [`upload_open_block`], resuming any earlier attempt.
pub async fn upload_block(
    store: &dyn ObjectStore,
    fs: &dyn Fs,
    dir: &Path,
    now: Timestamp,
) -> Result<Uploaded, UploadError> {
    upload(store, fs, dir, Source::open(fs, dir)?, false, now).await
}

/// Uploads the open block stored in `dir`: chunks, then the index, then `meta.json`. `now` becomes the upload time.
///
/// Each object is verified by size, and objects already present with the right size are skipped. A complete block with
/// different content is never overwritten, since readers cache parts of it. `is_new` declares that nothing was uploaded
/// before: the existence checks are skipped and any existing objects are overwritten.
pub async fn upload_open_block(
    store: &dyn ObjectStore,
    fs: &dyn Fs,
    dir: &Path,
    block: &Block,
    is_new: bool,
    now: Timestamp,
) -> Result<Uploaded, UploadError> {
    upload(store, fs, dir, Source::of(block)?, is_new, now).await
}

/// Like [`upload_block`], but in the bucket the block has these external labels, and `source` as the component that made
/// it. The local block is not changed.
pub async fn upload_block_as(
    store: &dyn ObjectStore,
    fs: &dyn Fs,
    dir: &Path,
    labels: BTreeMap<String, String>,
    source: &str,
    now: Timestamp,
) -> Result<Uploaded, UploadError> {
    upload(
        store,
        fs,
        dir,
        Source::open(fs, dir)?.labelled(labels, source),
        false,
        now,
    )
    .await
}

/// Like [`upload_block`], but the bucket gets the files under the ID and with the description of `meta`.
pub async fn upload_block_described(
    store: &dyn ObjectStore,
    fs: &dyn Fs,
    dir: &Path,
    meta: BlockMeta,
    now: Timestamp,
) -> Result<Uploaded, UploadError> {
    let files = Source::open(fs, dir)?.files;
    upload(store, fs, dir, Source { meta, files }, false, now).await
}

/// Like [`upload_open_block`], but the bucket gets `meta` as the block's description.
pub async fn upload_open_block_as(
    store: &dyn ObjectStore,
    fs: &dyn Fs,
    dir: &Path,
    block: &Block,
    meta: BlockMeta,
    is_new: bool,
    now: Timestamp,
) -> Result<Uploaded, UploadError> {
    let files = Source::of(block)?.files;
    upload(store, fs, dir, Source { meta, files }, is_new, now).await
}

/// Accepts a receiver's losses in all blocks that report them. `ids` are the IDs of its records.
pub async fn accept_receiver_losses(store: &dyn ObjectStore, ids: &BTreeSet<Ulid>) -> Result<(), UploadError> {
    /// How far the clock of a block's writer may be behind that of the receiver, or its cut before the damage.
    const MARGIN_MS: u64 = 14 * 24 * 3_600_000;
    let Some(first) = ids.first() else { return Ok(()) };
    let since = Ulid::from_parts(first.timestamp_ms().saturating_sub(MARGIN_MS), 0);
    let accept = async |ulid| match meta_in_bucket(store, ulid).await? {
        Some(mut meta) => match meta.accept_losses(|id| ids.contains(&id)) {
            true => publish_meta(store, &meta).await,
            false => Ok(()),
        },
        None => Ok(()),
    };
    let blocks = Vec::from_iter(list_blocks(store).await?.split_off(&since).into_keys());
    for some in blocks.chunks(16) {
        let requests = Vec::from_iter(some.iter().copied().map(accept));
        futures::future::try_join_all(requests).await?;
    }
    Ok(())
}

/// Deletes what interrupted uploads of these blocks have left. Complete blocks stay.
pub async fn discard_uploads(store: &dyn ObjectStore, blocks: &BTreeSet<Ulid>) -> Result<(), BucketError> {
    for ulid in blocks {
        let listing = list_block(store, *ulid).await?;
        for name in listing.files.keys().filter(|_| !listing.is_complete()) {
            object::delete_object(store, &block_object(*ulid, name)).await?;
        }
    }
    Ok(())
}

/// Uploads the chunks and index of a new block. It stays invisible until the result is passed to [`publish_meta`].
pub(crate) async fn upload_data(
    store: &dyn ObjectStore,
    fs: &dyn Fs,
    dir: &Path,
    now: Timestamp,
) -> Result<BlockMeta, UploadError> {
    let block = Source::open(fs, dir)?;
    let mut uploaded = Uploaded::nothing(meta_for_upload(&block, fs, dir, now)?);
    uploaded.send_data(store, fs, dir, block.files, true).await?;
    Ok(uploaded.meta)
}

/// Writes the `meta.json` of a block whose other objects are in the bucket.
pub(crate) async fn publish_meta(store: &dyn ObjectStore, meta: &BlockMeta) -> Result<(), UploadError> {
    Uploaded::nothing(meta.clone()).send_meta(store).await
}

async fn upload(
    store: &dyn ObjectStore,
    fs: &dyn Fs,
    dir: &Path,
    block: Source,
    is_new: bool,
    now: Timestamp,
) -> Result<Uploaded, UploadError> {
    let meta = meta_for_upload(&block, fs, dir, now)?;
    let ulid = meta.ulid;
    // An existing `meta.json` means that an earlier upload completed.
    let present = match is_new {
        true => None,
        false => meta_in_bucket(store, ulid).await?,
    };
    if let Some(present) = &present
        && sizes(present) != sizes(&meta)
    {
        return Err(UploadError::Another(Box::new(present.clone())));
    }
    let mut uploaded = Uploaded::nothing(meta);
    uploaded.send_data(store, fs, dir, block.files, is_new).await?;
    // Writing `meta.json` makes the block visible, so it comes last.
    if let Some(meta) = present {
        uploaded.meta = meta;
        uploaded.objects_present += 1;
    } else {
        uploaded.send_meta(store).await?;
    }
    Ok(uploaded)
}

/// Returns the block's metadata with the file list and upload time filled in. Rejects blocks that cannot be uploaded.
fn meta_for_upload(block: &Source, fs: &dyn Fs, dir: &Path, now: Timestamp) -> Result<BlockMeta, UploadError> {
    let mut meta = block.meta.clone();
    let Some(thanos) = meta.thanos.as_mut().filter(|thanos| !thanos.labels.is_empty()) else {
        return Err(UploadError::NoLabels(meta.ulid));
    };
    thanos.upload_time = jiff::Timestamp::from_millisecond(now).ok().map(|time| time.to_string());
    let mut files = Vec::new();
    for (path, bytes) in &block.files {
        // Keep the writer's checksum, which also reveals damage from before the upload.
        let written = block.meta.data_files().find(|written| written.rel_path == *path);
        let checksum = match written.and_then(BlockFile::checksum) {
            Some(checksum) => checksum,
            None => file_checksum(fs, &dir.join(path), bytes.len() as u64)?,
        };
        files.push((path.clone(), bytes.len() as u64, checksum));
    }
    meta.set_files(files);
    Ok(meta)
}

/// Returns the sizes of the files listed in `meta`, except `meta.json`.
fn sizes(meta: &BlockMeta) -> BTreeMap<&str, u64> {
    let files = meta.thanos.iter().flat_map(|thanos| &thanos.files);
    let others = files.filter(|file| file.rel_path != META_FILE);
    others.map(|file| (file.rel_path.as_str(), file.size_bytes)).collect()
}

impl Uploaded {
    fn nothing(meta: BlockMeta) -> Self {
        Self {
            meta,
            objects: 0,
            objects_present: 0,
            bytes: 0,
        }
    }

    async fn send_data(
        &mut self,
        store: &dyn ObjectStore,
        fs: &dyn Fs,
        dir: &Path,
        files: Vec<(String, Bytes)>,
        is_new: bool,
    ) -> Result<(), UploadError> {
        for (rel_path, bytes) in files {
            let path = block_object(self.meta.ulid, &rel_path);
            if !is_new && size_in_bucket(store, &path).await? == Some(bytes.len() as u64) {
                self.objects_present += 1;
                continue;
            }
            let file = Some((fs, dir.join(rel_path)));
            self.send(store, &path, Content { bytes, file }).await?;
        }
        Ok(())
    }

    async fn send_meta(&mut self, store: &dyn ObjectStore) -> Result<(), UploadError> {
        let (path, bytes) = (block_object(self.meta.ulid, META_FILE), self.meta.to_json().into());
        self.send(store, &path, Content { bytes, file: None }).await
    }

    /// Sends one object and verifies that the bucket has it.
    async fn send(
        &mut self,
        store: &dyn ObjectStore,
        path: &ObjectPath,
        content: Content<'_>,
    ) -> Result<(), UploadError> {
        let size = content.bytes.len() as u64;
        let response = put(store, path, content).await?;
        let found = match response.extensions.get::<StoredBytes>() {
            Some(StoredBytes(size)) => Some(*size),
            None => size_in_bucket(store, path).await?,
        };
        match found {
            Some(found) if found == size => {}
            Some(found) => {
                let reason = format!("{size} bytes were uploaded, the bucket has {found}");
                return Err(BucketError::invalid(path, reason).into());
            }
            None => return Err(BucketError::invalid(path, "it is missing from the bucket after the upload").into()),
        }
        self.objects += 1;
        self.bytes += size;
        Ok(())
    }
}

/// The content of an object to upload.
struct Content<'a> {
    bytes: Bytes,
    /// The local file that holds the content, if any.
    file: Option<(&'a dyn Fs, PathBuf)>,
}

impl Content<'_> {
    /// Returns a byte range of the content. A file is remapped for each part, because one mapping would keep all
    /// uploaded pages resident until the end.
    fn part(&self, range: Range<usize>) -> io::Result<Bytes> {
        let whole = match &self.file {
            Some((fs, path)) => Bytes::from_owner(fs.map(path)?),
            None => self.bytes.clone(),
        };
        if range.end > whole.len() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "a file of the block shrank during the upload",
            ));
        }
        Ok(whole.slice(range))
    }

    /// Returns put extensions that name the source file, so that a directory bucket can hard-link it.
    fn origin(&self) -> Extensions {
        let mut extensions = Extensions::default();
        if let Some((_, path)) = &self.file {
            extensions.insert(LocalFile(path.clone()));
        }
        extensions
    }
}

async fn put(store: &dyn ObjectStore, path: &ObjectPath, content: Content<'_>) -> Result<PutResult, UploadError> {
    let upload_error = || BucketError::store(format!("upload {path}"));
    let size = content.bytes.len();
    if size <= LargeUpload::PIECE_BYTES {
        let options = PutOptions {
            extensions: content.origin(),
            ..PutOptions::default()
        };
        return Ok(store
            .put_opts(path, content.bytes.into(), options)
            .await
            .map_err(upload_error())?);
    }
    let begin = LargeUpload::begin(store, path, size as u64, PIECES_IN_FLIGHT, content.origin());
    let mut upload = begin.await.map_err(upload_error())?;
    let add = async {
        for begin in (0..size).step_by(LargeUpload::PIECE_BYTES) {
            let piece = content.part(begin..size.min(begin + LargeUpload::PIECE_BYTES))?;
            upload.add(piece).await.map_err(upload_error())?;
        }
        Ok::<_, UploadError>(())
    };
    let added = add.await;
    Ok(upload.end(added).await?.map_err(upload_error())?)
}

/// Returns an object's size, or `None` if it does not exist.
pub(super) async fn size_in_bucket(store: &dyn ObjectStore, path: &ObjectPath) -> Result<Option<u64>, BucketError> {
    Ok(object::head(store, path).await?.map(|found| found.size))
}

/// Returns the block's `meta.json` from the bucket, or `None` if it is missing or invalid.
async fn meta_in_bucket(store: &dyn ObjectStore, ulid: Ulid) -> Result<Option<BlockMeta>, BucketError> {
    match super::read_meta(store, ulid).await {
        Ok(meta) => Ok(Some(meta)),
        Err(error) if error.is_missing_or_invalid() => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{block::BlockWriter, bucket::read_meta, chunk::encode_floats};
    use futures::executor::block_on;
    use model::{env::memory::MemoryFs, label::Labels};
    use object_store::{ObjectStoreExt as _, memory::InMemory};
    use std::sync::Arc;

    /// Writes a block with `samples` samples into a new directory.
    fn write(fs: &MemoryFs, folder: &str, ulid: Ulid, samples: i64) -> PathBuf {
        let folder = Path::new(folder);
        fs.create_dir(folder).unwrap();
        let labels = BTreeMap::from([("tenant_id".to_owned(), "t".to_owned())]);
        let meta = BlockMeta::new(ulid, 0, 1000).with_thanos(labels, "import");
        let mut writer = BlockWriter::create(Arc::new(fs.clone()), folder, meta, ["a", "b"]).unwrap();
        let times: Vec<i64> = (0..samples).collect();
        let values: Vec<f64> = times.iter().map(|at| *at as f64 / 3.0).collect();
        let series = Labels::new([("a", "b")]).unwrap();
        writer.add_series(&series, &[encode_floats(&times, &values)]).unwrap();
        writer.finish().unwrap();
        folder.join(ulid.to_string())
    }

    #[test]
    fn reupload_repairs_a_truncated_object_but_rejects_different_content() {
        let (fs, store, ulid) = (MemoryFs::new(), InMemory::new(), Ulid::from_parts(1, 7));
        let [first, second] = [("/a", 5), ("/b", 50)].map(|(folder, samples)| write(&fs, folder, ulid, samples));
        let uploaded = block_on(upload_block(&store, &fs, &first, 1)).unwrap();
        let refused = block_on(upload_block(&store, &fs, &second, 2)).unwrap_err();
        assert!(matches!(refused, UploadError::Another(there) if *there == uploaded.meta));
        let index = block_object(ulid, "index");
        block_on(store.put(&index, "torn".into())).unwrap();
        assert_eq!(block_on(upload_block(&store, &fs, &first, 3)).unwrap().objects, 1);
        let size = fs.size(&first.join("index")).unwrap();
        assert_eq!(block_on(size_in_bucket(&store, &index)).unwrap(), Some(size));
        assert_eq!(block_on(read_meta(&store, ulid)).unwrap(), uploaded.meta);
    }
}
