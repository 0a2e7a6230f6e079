//! Computes the tenant and labels that queries see for each block, so that the compactor can preserve them.

use super::{GatewaySettings, streams::Streams};
use crate::block::BlockMeta;
use model::{label::Labels, tenant::Tenant};

/// The tenant and the visible external labels of each block of a bucket; `None` for a block that is not served. A label
/// that only some readers show counts as visible.
pub(crate) fn owners(default_tenant: &Tenant, blocks: &[&BlockMeta]) -> Vec<Option<(Tenant, Labels)>> {
    let mut settings = GatewaySettings::new("");
    settings.default_tenant = default_tenant.clone();
    let streams = Streams::new(&settings, &settings.replica_labels, blocks.iter().copied());
    blocks.iter().map(|meta| streams.owner(meta).ok()).collect()
}
