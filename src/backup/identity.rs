//! The identity of a bucket, by which the backups of different sources are told apart.

use super::copy::{get_optional, put};
use anyhow::{Context, Result};
use object_store::ObjectStore;
use ulid::Ulid;

const FILE: &str = "narthex-bucket-id";

pub(crate) async fn read(store: &dyn ObjectStore) -> Result<Option<Ulid>> {
    let content = get_optional(store, &FILE.into()).await?;
    let id = content.map(|content| String::from_utf8_lossy(&content).trim().parse::<Ulid>());
    id.transpose().with_context(|| {
        format!("{FILE} is damaged; it must hold the ID of the source that `tools restore --list` shows")
    })
}

/// Returns the identity of a bucket, which becomes `new` if it has none.
pub(crate) async fn establish(store: &dyn ObjectStore, new: Ulid) -> Result<Ulid> {
    match read(store).await? {
        Some(id) => Ok(id),
        None => put(store, &FILE.into(), format!("{new}\n").into()).await.map(|()| new),
    }
}
