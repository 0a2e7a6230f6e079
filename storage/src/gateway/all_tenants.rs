//! Selects and labels the blocks for reads of [`Tenant::all`], which see every tenant's blocks and any stored tenant
//! label.

use super::remote::RemoteBlock;
use crate::block::BlockInfo;
use model::{external::TENANT_LABEL, label::Labels, matcher::Matcher, tenant::Tenant};
use std::sync::Arc;

/// Takes the tenant and the stored labels of a block, and returns the labels to show; `None` leaves the block out.
pub(super) type OwnLabels = Box<dyn Fn(&Tenant, &Labels) -> Option<Labels> + Send + Sync>;

/// Which blocks a gateway serves, and with which labels, when it replaces a Thanos component.
pub(super) enum StoredView {
    /// Shows every block with its stored labels, as a Thanos store gateway does.
    Whole,
    /// Shows only the blocks of this process, as a Thanos receiver or ruler does.
    Own {
        labels: OwnLabels,
        /// A random ID that distinguishes this view from those of other processes.
        id: u64,
        /// Whether reads of a single tenant, like reads of all tenants, see only this process's blocks.
        is_exclusive: bool,
    },
}

impl StoredView {
    /// Whether this block of `tenant` is hidden from all reads.
    pub(super) fn excludes(&self, tenant: &Tenant, meta: &BlockInfo) -> bool {
        matches!(self, Self::Own { labels, is_exclusive: true, .. } if labels(tenant, &stored(meta)).is_none())
    }
}

fn stored(meta: &BlockInfo) -> Labels {
    let pairs = meta.thanos.iter().flat_map(|thanos| &thanos.labels);
    pairs.fold(Labels::empty(), |labels, (name, value)| labels.with(name, value))
}

/// Returns `blocks` with the labels that a read of all tenants sees, sorted by time. Without a `view`, the labels that
/// distinguish ring copies stay hidden.
pub(super) fn shown<'a>(
    blocks: impl Iterator<Item = &'a Arc<RemoteBlock>>,
    view: Option<&StoredView>,
) -> Vec<Arc<RemoteBlock>> {
    let show = |block: &Arc<RemoteBlock>| {
        let stored = stored(block.meta());
        Some(
            block.with_labels(match view {
                None => block
                    .visible
                    .overridden_by(&stored.filtered(|name| name == TENANT_LABEL)),
                Some(StoredView::Whole) => stored,
                Some(StoredView::Own { labels, .. }) => labels(&block.tenant, &stored)?,
            }),
        )
    };
    let mut blocks = Vec::from_iter(blocks.filter_map(show));
    blocks.sort_by_key(|block| (block.meta().min_time, block.ulid()));
    blocks
}

/// Whether `matchers` may select series of `owner`'s blocks. Those of the `default` tenant may lack the tenant label.
pub(super) fn may_select(matchers: &[Matcher], owner: &Tenant, default: &Tenant) -> bool {
    let mut on_tenant = matchers.iter().filter(|matcher| *matcher.name == *TENANT_LABEL);
    owner == default || owner.is_all() || on_tenant.all(|matcher| matcher.matches(owner.as_str()))
}
