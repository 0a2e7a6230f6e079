//! Warns of blocks that are older than a deletion request, but reached the bucket after it.
//!
//! A request recognises the inputs of its blocks by a summary. So it can miss a block that has deleted samples, and can
//! mistake a block from another bucket for an input. Only the operator knows whether the deletion should apply.

use super::{Shared, remote::RemoteBlock};
use crate::bucket::DeletionRequest;
use model::external::rewrite_selectors;
use std::{collections::BTreeSet, sync::Arc};
use ulid::Ulid;

/// How many blocks one sync checks. Each may need its index headers.
const CHECKS_MAX: usize = 16;

impl Shared {
    /// Checks some of the `arrived` blocks, and leaves the others and the unreadable ones for the next sync.
    pub(super) async fn check_arrivals(&self, arrived: &mut BTreeSet<Ulid>, requests: &[Arc<DeletionRequest>]) {
        let state = self.state();
        let blocks = state.blocks().filter(|block| arrived.contains(&block.ulid()));
        let doubtful = blocks.map(|block| (block, in_doubt(block, requests)));
        let mut doubtful = Vec::from_iter(doubtful.filter(|(_, requests)| !requests.is_empty()));
        let later = doubtful.drain(CHECKS_MAX.min(doubtful.len())..);
        arrived.retain(|ulid| state.unreadable.contains_key(ulid));
        arrived.extend(later.map(|(block, _)| block.ulid()));
        for (block, requests) in doubtful {
            for request in requests {
                let selectors = rewrite_selectors(request.matchers().unwrap_or_default(), &block.visible);
                if !selectors.is_empty() && self.may_match(&block.known, &selectors).await {
                    warn(block, request);
                }
            }
        }
    }
}

/// The requests that were made between the block's first upload and its arrival in this bucket. Whether they apply to
/// it can only be inferred.
fn in_doubt<'a>(block: &RemoteBlock, requests: &'a [Arc<DeletionRequest>]) -> Vec<&'a DeletionRequest> {
    let own = || (requests.iter().map(Arc::as_ref)).filter(|request| request.tenant() == block.tenant.as_str());
    // There is no doubt if a further part or a repetition of the deletion covers the block.
    let is_settled = |request: &DeletionRequest| {
        let (range, meta) = (request.requested_range(), block.meta());
        let same = own().filter(|other| other.selectors() == request.selectors());
        let mut same = same.filter(|other| range.intersect(other.requested_range()) == range);
        same.any(|other| other.names(meta) || (other.covers(meta) && !request.covers(meta)))
    };
    // A request without terms may spare some of the blocks that were there, such as those with corrected values.
    let was_absent = |request: &DeletionRequest| request.has_terms() || request.created() < block.known.modified;
    let earlier = own().filter(|request| request.follows(block.meta()) && was_absent(request));
    earlier.filter(|request| !is_settled(request)).collect()
}

fn warn(block: &RemoteBlock, request: &DeletionRequest) {
    let effect = match request.covers(block.meta()) {
        true => {
            "the deletion applies to it. If it is data from another bucket, keep the original and import it with \
             `tools bucket upload-blocks`"
        }
        false => {
            "the deletion does not apply to it. Repeat the request if queries still return deleted samples once all \
             ring members are up"
        }
    };
    tracing::warn!(
        block = %block.ulid(),
        deletion = %request.deletion_id(),
        tenant = request.tenant(),
        "a block that is older than a deletion reached the bucket after it; {effect}"
    );
}
