//! Tells a receiver how the ring has recently divided a tenant's blocks.

use super::Gateway;
use crate::block::Partition;
use model::{tenant::Tenant, time::Timestamp};

impl Gateway {
    /// Returns the most bits that a [`Partition`] has among the tenant's loaded blocks that end after `since`.
    pub fn partition_bits(&self, tenant: &Tenant, since: Timestamp) -> u32 {
        let state = self.shared.state();
        let recent = state.of(tenant).iter().filter(|block| block.meta().max_time > since);
        recent
            .map(|block| Partition::of(block.meta()).bits())
            .max()
            .unwrap_or(0)
    }
}
