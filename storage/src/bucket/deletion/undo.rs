//! Bucket objects used to back up and restore undo blocks, which hold the samples that a deletion removed before they
//! were uploaded.
//!
//! ```text
//! narthex-undo/<tenant>/<id>/<ULID>/  an undo block on its way from a receiver to a backup; no query reads it
//! narthex-deletions/<id>.undo         the undo blocks that a restore has added to the bucket as ordinary blocks
//! ```

use super::{
    BucketError, read_object,
    state::{UNDO, path_of},
};
use crate::bucket::object;
use futures::TryStreamExt as _;
use object_store::{ObjectStore, path::Path, prefix::PrefixStore};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, sync::Arc};
use ulid::Ulid;

const STAGING_DIR: &str = "narthex-undo";

/// The blocks needed to undo a deletion. They hold the deleted samples that had not yet been uploaded to the bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoBlocks {
    /// The tenant of the deletion.
    pub tenant: String,
    /// The ids of the blocks.
    pub blocks: BTreeSet<Ulid>,
    /// Whether the blocks contain all the removed samples.
    pub is_complete: bool,
}

impl UndoBlocks {
    /// Returns the path of the object in which a restore from backup lists the undo blocks of the deletion `id`.
    pub fn path(id: Ulid) -> Path {
        path_of(id, UNDO)
    }

    /// Reads the list of undo blocks that a restore from backup has recorded for the deletion `id`.
    pub async fn read(store: &dyn ObjectStore, id: Ulid) -> Result<Option<Self>, BucketError> {
        read_object(store, &Self::path(id)).await
    }

    /// Writes this record for the deletion `id`.
    pub async fn write(&self, store: &dyn ObjectStore, id: Ulid) -> Result<(), BucketError> {
        let path = Self::path(id);
        object::write(store, &path, object::to_json(&path, self, u64::MAX)?).await
    }
}

/// Returns the area of the bucket that temporarily stores the blocks needed to undo the tenant's deletion `id`.
pub fn undo_staging(store: &Arc<dyn ObjectStore>, tenant: &str, id: Ulid) -> impl ObjectStore + use<> {
    let prefix = Path::from_iter([STAGING_DIR, tenant, &id.to_string()]);
    PrefixStore::new(Arc::clone(store), prefix)
}

/// The prefix of all staged undo blocks of a tenant.
pub(crate) fn undo_staging_of(tenant: &str) -> Path {
    Path::from_iter([STAGING_DIR, tenant])
}

/// Removes staged undo blocks. `scope` is empty for all of them, `[tenant]` for one tenant's, or `[tenant, id]` for one
/// deletion's.
pub async fn clear_undo_staging(store: &dyn ObjectStore, scope: &[&str]) -> Result<(), BucketError> {
    let prefix = Path::from_iter([STAGING_DIR].iter().chain(scope).copied());
    let listed: Result<Vec<_>, _> = store.list(Some(&prefix)).try_collect().await;
    for object in listed.map_err(BucketError::store(format!("list {prefix}")))? {
        object::delete_object(store, &object.location).await?;
    }
    Ok(())
}
