//! What a compactor does about the others that use its bucket.

use super::{
    catalog::Catalog,
    provenance::Provenance,
    settings::{CompactorSettings, CopyLabels},
};
use crate::{
    block::BlockFormat,
    bucket::{BucketError, ObjectStore, Ownership, RESTORED_MARK_FILE},
};
use ulid::Ulid;

/// How long a block from another compactor counts as recent.
const RECENT_WORK_MS: i64 = 24 * 3_600_000;

/// Why a compactor does nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StandDown {
    /// The bucket has no owner, or another one.
    #[error("this installation did not found the bucket")]
    NotOwner,
    /// The owner has not recorded the identity that this compactor was given.
    #[error("another installation owns the bucket")]
    OtherOwner,
    /// A compactor that an operator has asked for has posted a notice.
    #[error("another compactor runs on the bucket")]
    ExplicitCompactor,
    /// Such a compactor, or Thanos's, has written this block in the last day.
    #[error("another compactor has written block {0} in the last day")]
    RecentBlock(Ulid),
    /// Without deleting their inputs, merges would only add to the bucket.
    #[error("this process has no permission to delete blocks")]
    NoDeletion,
}

/// Returns a block that was recently written by a compactor that is neither `own_id` nor a default one.
pub(super) fn foreign_work(catalog: &Catalog, own_id: &str) -> Option<Ulid> {
    let made_here = catalog
        .blocks
        .values()
        .filter(|stored| !stored.listing.files.contains_key(RESTORED_MARK_FILE));
    let mut metas = made_here.filter_map(|stored| stored.valid_meta());
    let foreign = metas.rfind(|meta| {
        let written = i64::try_from(meta.ulid.timestamp_ms()).unwrap_or(i64::MAX);
        catalog.scanned_at.saturating_sub(written) < RECENT_WORK_MS
            && match Provenance::of(meta) {
                Provenance { converted: true, .. } | Provenance { by_default: true, .. } => false,
                Provenance { compactor, .. } if !compactor.is_empty() => compactor != own_id,
                _ => meta.thanos.as_ref().is_some_and(|thanos| thanos.source == "compactor"),
            }
    });
    foreign.map(|meta| meta.ulid)
}

/// Records that Thanos uses the bucket, because its blocks will be merged away and this compactor's settings may end.
pub(super) async fn remember_thanos(
    store: &dyn ObjectStore,
    catalog: &Catalog,
    settings: &CompactorSettings,
) -> Result<(), BucketError> {
    let is_asked = catalog.ownership.owner.is_some() && settings.block_format == Some(BlockFormat::Thanos);
    // A replacement for Thanos's compactor leaves the evidence in its own blocks.
    let has_written = catalog.has_thanos_blocks && settings.copy_labels != CopyLabels::AsThanos;
    match !catalog.ownership.is_read_by_thanos && (is_asked || has_written) {
        true => Ownership::add_thanos(store).await,
        false => Ok(()),
    }
}
