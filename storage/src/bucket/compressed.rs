//! Reads and writes the objects of the index, which are compressed and have a checksum.

use super::{BucketError, manifest::MANIFEST_BYTES_MAX, object};
use object_store::{ObjectStore, path::Path};
use serde::de::DeserializeOwned;
use std::io::{self, Read as _};

pub(crate) fn compress(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressor = zstd::bulk::Compressor::new(1)?;
    compressor.include_checksum(true)?;
    // Use a large window: the blocks of one time range have the same sources at each resolution, but lie far apart in
    // the input.
    compressor.window_log(22)?;
    compressor.compress(bytes)
}

pub(crate) fn decompress(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut plain = Vec::new();
    let decoder = zstd::Decoder::with_buffer(bytes);
    let read = decoder.and_then(|decoder| decoder.take(MANIFEST_BYTES_MAX).read_to_end(&mut plain));
    read.map(|_| plain).map_err(|error| error.to_string())
}

pub(super) async fn write_object(store: &dyn ObjectStore, path: &Path, plain: Vec<u8>) -> Result<u64, BucketError> {
    let bytes = compress(&plain).map_err(|error| BucketError::invalid(path, error.to_string()))?;
    drop(plain);
    let size = bytes.len() as u64;
    object::write(store, path, bytes).await.map(|()| size)
}

pub(super) async fn read_object(store: &dyn ObjectStore, path: &Path) -> Result<Vec<u8>, BucketError> {
    let (_, bytes) = object::read(store, path, MANIFEST_BYTES_MAX).await?;
    decompress(&bytes).map_err(|reason| BucketError::invalid(path, reason))
}

pub(super) async fn read_json<T: DeserializeOwned>(store: &dyn ObjectStore, path: &Path) -> Result<T, BucketError> {
    serde_json::from_slice(&read_object(store, path).await?)
        .map_err(|error| BucketError::invalid(path, error.to_string()))
}
