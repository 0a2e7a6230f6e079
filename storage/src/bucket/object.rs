//! Reads and writes small objects whole, with errors that name the object.

use super::BucketError;
use bytes::Bytes;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, path::Path};
use serde::{Serialize, de::DeserializeOwned};

/// Returns `None` in place of the error that an object does not exist.
pub(super) fn if_exists<T>(result: Result<T, BucketError>) -> Result<Option<T>, BucketError> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

fn check_size(path: &Path, bytes: u64, bytes_max: u64) -> Result<(), BucketError> {
    let reason = || format!("the object is too large ({bytes} bytes, limit {bytes_max})");
    (bytes <= bytes_max)
        .then_some(())
        .ok_or_else(|| BucketError::invalid(path, reason()))
}

pub(super) async fn head(store: &dyn ObjectStore, path: &Path) -> Result<Option<ObjectMeta>, BucketError> {
    let found = store.head(path).await;
    if_exists(found.map_err(BucketError::store(format!("look for {path}"))))
}

pub(super) async fn read(
    store: &dyn ObjectStore,
    path: &Path,
    bytes_max: u64,
) -> Result<(ObjectMeta, Bytes), BucketError> {
    let failed = |error| BucketError::store(format!("read {path}"))(error);
    let response = store.get(path).await.map_err(failed)?;
    check_size(path, response.meta.size, bytes_max)?;
    Ok((response.meta.clone(), response.bytes().await.map_err(failed)?))
}

/// Returns `None` if the object does not exist.
pub(crate) async fn read_json<T: DeserializeOwned>(
    store: &dyn ObjectStore,
    path: &Path,
    bytes_max: u64,
) -> Result<Option<T>, BucketError> {
    let found = if_exists(read(store, path, bytes_max).await)?;
    let parsed = found.map(|(_, bytes)| serde_json::from_slice(&bytes)).transpose();
    parsed.map_err(|error| BucketError::invalid(path, error.to_string()))
}

pub(crate) fn to_json(path: &Path, value: &impl Serialize, bytes_max: u64) -> Result<Vec<u8>, BucketError> {
    let bytes = serde_json::to_vec(value).map_err(|error| BucketError::invalid(path, error.to_string()))?;
    check_size(path, bytes.len() as u64, bytes_max).map(|()| bytes)
}

pub(crate) async fn write(store: &dyn ObjectStore, path: &Path, bytes: Vec<u8>) -> Result<(), BucketError> {
    let put = store.put(path, bytes.into()).await;
    put.map(drop).map_err(BucketError::store(format!("write {path}")))
}

/// Deletes an object. A missing object is not an error.
pub(crate) async fn delete_object(store: &dyn ObjectStore, path: &Path) -> Result<(), BucketError> {
    let deleted = store.delete(path).await;
    if_exists(deleted.map_err(BucketError::store(format!("delete {path}")))).map(drop)
}
