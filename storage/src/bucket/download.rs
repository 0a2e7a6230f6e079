//! Downloads blocks and checks them against their `meta.json` or a local copy.

use super::{BlockListing, BucketError, block_dir, block_object};
use crate::{
    block::{
        BlockInfo, CHUNKS_DIR, META_FILE,
        extras::{EXEMPLARS_FILE, METADATA_FILE},
        is_index_file, is_samples_file,
    },
    disk::incremental_sync::Paced,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use model::env::{Env, File as _, Fs};
use object_store::{GetOptions, GetResult, GetResultPayload, ObjectStore, path::Path as ObjectPath};
use std::{collections::BTreeMap, io, ops::Range, path::Path};
use ulid::Ulid;

/// Objects are read in ranges of this size, which bounds memory and the cost of a retry.
const RANGE_BYTES: u64 = 4 << 20;

/// Why a block could not be downloaded or compared.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// A local file could not be written or read.
    #[error(transparent)]
    Local(#[from] io::Error),
    /// A request to the bucket failed.
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

/// Lists the objects of one block. The listing is empty if the block does not exist.
pub async fn list_block(store: &dyn ObjectStore, ulid: Ulid) -> Result<BlockListing, BucketError> {
    let objects: Result<Vec<_>, _> = store.list(Some(&block_dir(ulid))).try_collect().await;
    let mut listing = BlockListing {
        ulid,
        files: BTreeMap::new(),
        modified: i64::MIN,
    };
    for object in objects.map_err(BucketError::store(format!("list block {ulid}")))? {
        if let Some((_, name)) = object.location.as_ref().split_once('/') {
            listing.files.insert(name.to_owned(), object.size);
            listing.modified = listing.modified.max(object.last_modified.timestamp_millis());
        }
    }
    Ok(listing)
}

/// Compares the objects of a block with the names and sizes in its `meta.json`. Returns one message per difference.
pub fn check_files(files: &BTreeMap<String, u64>, meta: &BlockInfo) -> Vec<String> {
    let mut problems = Vec::new();
    if !files.keys().any(|name| is_index_file(name)) {
        problems.push("the index is missing".to_owned());
    }
    let expected = meta.thanos.iter().flat_map(|thanos| &thanos.files);
    for file in expected.filter(|file| file.rel_path != META_FILE) {
        let (name, expected) = (&file.rel_path, file.size_bytes);
        match files.get(name) {
            None => problems.push(format!("{name} is missing")),
            Some(&size) if size != expected => problems.push(format!("{name} has {size} bytes instead of {expected}")),
            Some(_) => {}
        }
    }
    problems
}

/// Downloads the data and `meta.json` of a listed block into the new directory `dir`.
pub async fn download_block(
    store: &dyn ObjectStore,
    env: &Env,
    listing: &BlockListing,
    dir: &Path,
) -> Result<(), DownloadError> {
    env.fs.create_dir(&dir.join(CHUNKS_DIR))?;
    for (name, size) in &listing.files {
        if is_index_file(name)
            || is_samples_file(name)
            || [META_FILE, EXEMPLARS_FILE, METADATA_FILE].contains(&name.as_str())
        {
            if let Some((folder, _)) = name.split_once('/').filter(|(folder, _)| *folder != CHUNKS_DIR) {
                env.fs.create_dir(&dir.join(folder))?;
            }
            download(store, env, &block_object(listing.ulid, name), *size, &dir.join(name)).await?;
        }
    }
    Ok(())
}

async fn download(
    store: &dyn ObjectStore,
    env: &Env,
    object: &ObjectPath,
    size: u64,
    path: &Path,
) -> Result<(), DownloadError> {
    let mut written = None;
    for range in ranges(size) {
        let response = get(store, object, range.clone()).await?;
        // Objects of a directory bucket are never changed in place, so a hard link is as good as a copy.
        if let (None, GetResultPayload::File(_, source)) = (&written, &response.payload)
            && env.fs.link(source, path).is_ok()
        {
            return Ok(());
        }
        let bytes = body(response, object, &range).await?;
        let mut file = match written.take() {
            Some(file) => file,
            None => Paced::new(env.fs.create(path)?),
        };
        let append = move || file.append(&bytes).map(|()| file);
        let appended = env.spawn.run_blocking("download", append).await;
        written = Some(appended.ok_or_else(|| io::Error::other("the task was interrupted"))??);
    }
    if written.is_none() {
        env.fs.create(path)?;
    }
    Ok(())
}

/// Reads an object back and compares it with the local file that it was uploaded from.
pub(crate) async fn compare_with_file(
    store: &dyn ObjectStore,
    fs: &dyn Fs,
    object: &ObjectPath,
    path: &Path,
) -> Result<(), DownloadError> {
    for range in ranges(fs.size(path)?) {
        let bytes = body(get(store, object, range.clone()).await?, object, &range).await?;
        // The file is mapped again for each range, so that only one range is resident in memory at a time.
        if fs.map(path)?.get(range.start as usize..range.end as usize) != Some(&bytes[..]) {
            return Err(BucketError::invalid(object, "the stored object differs from the upload").into());
        }
    }
    Ok(())
}

/// Reads an object of `size` bytes, and returns its CRC-32C.
pub async fn object_checksum(
    store: &dyn ObjectStore,
    env: &Env,
    object: &ObjectPath,
    size: u64,
) -> Result<u32, BucketError> {
    let (charge, mut checksum) = (env.memory().charge(model::memory::Consumer::Reads), 0);
    charge.grow(size.min(RANGE_BYTES) as usize);
    for range in ranges(size) {
        let bytes = body(get(store, object, range.clone()).await?, object, &range).await?;
        checksum = crc32c::crc32c_append(checksum, &bytes);
    }
    Ok(checksum)
}

fn ranges(size: u64) -> impl Iterator<Item = Range<u64>> {
    (0..size.div_ceil(RANGE_BYTES)).map(move |number| number * RANGE_BYTES..size.min((number + 1) * RANGE_BYTES))
}

async fn get(store: &dyn ObjectStore, object: &ObjectPath, range: Range<u64>) -> Result<GetResult, BucketError> {
    let options = GetOptions {
        range: Some(range.into()),
        ..GetOptions::default()
    };
    let response = store.get_opts(object, options).await;
    response.map_err(BucketError::store(format!("read {object}")))
}

async fn body(response: GetResult, object: &ObjectPath, range: &Range<u64>) -> Result<Bytes, BucketError> {
    let bytes = response.bytes().await;
    let bytes = bytes.map_err(BucketError::store(format!("read {object}")))?;
    match bytes.len() as u64 == range.end - range.start {
        true => Ok(bytes),
        false => Err(BucketError::invalid(object, "the object is shorter than listed")),
    }
}
