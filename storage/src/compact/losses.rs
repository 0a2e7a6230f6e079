//! Which uploads a block holds in full, and which losses the result of a job inherits.

use super::{catalog::sources_of, revision::is_revision};
use crate::block::{BlockInfo, BlockMeta, Cause, Loss};
use model::time::TimeRange;
use std::collections::{BTreeMap, BTreeSet};
use ulid::Ulid;

/// The level-1 blocks whose samples a block holds.
pub(super) fn uploads(meta: &BlockInfo) -> impl Iterator<Item = Ulid> + use<> {
    sources_of(meta).into_iter().filter(|id| !is_revision(id))
}

/// The [`uploads`] of a block, except those of which it may have lost samples.
pub(super) fn whole_uploads(meta: &BlockInfo) -> BTreeSet<Ulid> {
    let losses = meta.losses();
    let is_whole = |id: &Ulid| losses.iter().all(|loss| !loss.uploads.contains(id));
    uploads(meta).filter(is_whole).collect()
}

/// The level-1 sources of a block, each with the IDs of the losses that may affect it.
pub fn losses_by_upload(meta: &BlockInfo) -> BTreeMap<Ulid, BTreeSet<Ulid>> {
    let losses = meta.losses();
    let of = |id: Ulid| losses.iter().filter(move |loss| loss.uploads.contains(&id));
    uploads(meta)
        .map(|id| (id, of(id).map(|loss| loss.block).collect()))
        .collect()
}

/// Records that `meta` lacks samples in `range`. For `block`, see [`Loss::block`].
pub(super) fn add_loss(meta: &mut BlockMeta, block: Ulid, range: TimeRange, accepted: bool) {
    let mut losses = meta.losses();
    losses.push(Loss {
        block,
        min_time: range.min,
        max_time: range.max,
        uploads: uploads(meta).collect(),
        accepted,
        cause: Cause::Block,
    });
    meta.set_losses(&losses);
}

/// The losses of `inputs` that no other input makes up for.
pub(super) fn inherited_losses<'a>(inputs: impl Iterator<Item = &'a BlockMeta> + Clone) -> Vec<Loss> {
    let recorded = Vec::from_iter(inputs.clone().flat_map(|meta| meta.losses()));
    let held = Vec::from_iter(
        inputs
            .clone()
            .filter(|_| !recorded.is_empty())
            .map(|meta| losses_by_upload(meta)),
    );
    let mut losses = Vec::new();
    for (meta, own) in inputs.zip(&held) {
        for mut loss in meta.losses() {
            // An input that predates this loss restores the upload's samples, even if both inputs share earlier losses.
            loss.uploads.retain(|id| {
                !held.iter().filter_map(|other| other.get(id)).any(|other| {
                    !other.contains(&loss.block)
                        && !other.contains(&Ulid::nil())
                        && own.get(id).is_none_or(|own| other.is_subset(own))
                })
            });
            // Keep the loss accepted if any input says so, because a backup may predate the acceptance.
            loss.accepted = recorded
                .iter()
                .any(|same| same.accepted && (same.block, same.range()) == (loss.block, loss.range()));
            if !loss.uploads.is_empty() {
                losses.push(loss);
            }
        }
    }
    losses.sort();
    losses.dedup();
    losses
}
