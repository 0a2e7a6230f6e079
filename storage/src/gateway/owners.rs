//! Computes the tenant and labels that queries see for each block, so that the compactor can preserve them.

use super::{GatewaySettings, streams::Streams};
use crate::block::BlockInfo;
use model::{label::Labels, tenant::Tenant};

/// Returns the tenant and the visible external labels of each block, or `None` for a block whose labels are invalid. A
/// label counts as visible even if gateways with other settings would hide it.
pub(crate) fn owners(default_tenant: &Tenant, blocks: &[&BlockInfo]) -> Vec<Option<(Tenant, Labels)>> {
    let mut settings = GatewaySettings::new("");
    settings.default_tenant = default_tenant.clone();
    let streams = Streams::new(&settings, &settings.replica_labels, blocks.iter().copied());
    blocks.iter().map(|meta| streams.owner(meta).ok()).collect()
}
