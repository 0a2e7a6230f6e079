//! The bucket layout of Mimir and Cortex: blocks under `TENANT/ULID`, whose external labels are all internal.

use futures::{StreamExt as _, TryStreamExt as _};
use object_store::{ObjectStore, path::Path, prefix::PrefixStore};
use std::sync::Arc;
use storage::{block::BlockMeta, bucket::read_meta};
use ulid::Ulid;

/// How many directories, and objects of each, [`detect`] looks at.
const SAMPLED: usize = 32;

/// Returns the top-level directories that may be tenants, each with a view of its content.
pub(crate) async fn tenants(
    store: &Arc<dyn ObjectStore>,
) -> object_store::Result<Vec<(String, impl ObjectStore + use<>)>> {
    let is_tenant = |dir: &Path| !["__mimir_cluster", "__markers__"].contains(&dir.as_ref());
    let dirs = store
        .list_with_delimiter(None)
        .await?
        .common_prefixes
        .into_iter()
        .filter(is_tenant);
    Ok(dirs
        .map(|dir| (dir.to_string(), PrefixStore::new(store.clone(), dir)))
        .collect())
}

/// Returns whether Mimir or Cortex wrote a block. The blocks that Thanos or Narthex keep under a prefix always have an
/// ordinary external label.
pub(crate) fn wrote(meta: &BlockMeta) -> bool {
    meta.thanos
        .iter()
        .flat_map(|thanos| thanos.labels.keys())
        .all(|name| name.starts_with("__"))
}

/// Looks for a block in this layout, also below a storage prefix, and returns it with its tenant.
pub(crate) async fn detect(store: &Arc<dyn ObjectStore>) -> object_store::Result<Option<(String, BlockMeta)>> {
    let mut tenants = tenants(store).await?;
    // Skip names that are ULIDs. A tenant may have such a name, but Narthex's own blocks would fill the sample.
    tenants.retain(|(name, _)| !name.starts_with("narthex-") && name.parse::<Ulid>().is_err());
    for (top, dir) in tenants.into_iter().take(SAMPLED) {
        let objects: Vec<_> = dir.list(None).take(SAMPLED).try_collect().await?;
        let mut blocks = Vec::from_iter(objects.iter().filter_map(|object| {
            let mut parts = object.location.as_ref().split('/');
            let first = parts.next()?;
            match first.parse::<Ulid>() {
                Ok(id) => Some((None, id)),
                Err(_) => Some((Some(first), parts.next()?.parse().ok()?)),
            }
        }));
        blocks.dedup();
        for (inner, id) in blocks {
            let dir = PrefixStore::new(
                store.clone(),
                Path::parse(format!("{top}/{}", inner.unwrap_or_default()))?,
            );
            match read_meta(&dir, id).await {
                Ok(meta) if wrote(&meta) => return Ok(Some((inner.unwrap_or(&top).to_owned(), meta))),
                Ok(_) => break,
                Err(_) => {}
            }
        }
    }
    Ok(None)
}
