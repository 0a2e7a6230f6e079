//! Which uploads a block holds in full, and which losses the result of a job inherits.

use super::{catalog::sources_of, revision::is_revision};
use crate::block::{BlockMeta, Loss};
use model::time::TimeRange;
use std::collections::BTreeSet;
use ulid::Ulid;

/// The level-1 blocks whose samples a block holds.
pub fn uploads(meta: &BlockMeta) -> impl Iterator<Item = Ulid> + use<> {
    sources_of(meta).into_iter().filter(|id| !is_revision(id))
}

/// The [`uploads`] of a block, except those of which it may have lost samples.
pub fn whole_uploads(meta: &BlockMeta) -> BTreeSet<Ulid> {
    let losses = meta.losses();
    let is_whole = |id: &Ulid| losses.iter().all(|loss| !loss.uploads.contains(id));
    uploads(meta).filter(is_whole).collect()
}

/// Records that the block lacks samples in `range`.
pub(super) fn add_loss(meta: &mut BlockMeta, range: TimeRange, accepted: bool) {
    let mut losses = meta.losses();
    losses.push(Loss {
        block: meta.ulid,
        min_time: range.min,
        max_time: range.max,
        uploads: uploads(meta).collect(),
        accepted,
    });
    meta.set_losses(&losses);
}

/// The losses of `inputs` that no other input makes up for.
pub(super) fn inherited_losses<'a>(inputs: impl Iterator<Item = &'a BlockMeta> + Clone) -> Vec<Loss> {
    let mut losses = Vec::from_iter(inputs.clone().flat_map(BlockMeta::losses));
    let whole = BTreeSet::from_iter(inputs.filter(|_| !losses.is_empty()).flat_map(whole_uploads));
    losses.retain_mut(|loss| {
        loss.uploads.retain(|id| !whole.contains(id));
        !loss.uploads.is_empty()
    });
    losses.sort();
    losses.dedup();
    losses
}
