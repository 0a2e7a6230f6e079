//! Wiring of the Rules and Targets APIs.

use super::{Build, local::Local, query::Reading};
use config::role::Role;
use futures::future::BoxFuture;
use model::{
    label::Labels,
    rules::GroupStatus,
    select::{Listed, SelectError},
    tenant::Tenant,
};
use proto::thanos::inventory::{Inventory, add_external_labels};
use querier::endpoint::FleetInventory;
use rules::ruler::Ruler;
use std::sync::Arc;

impl Build<'_> {
    /// The processes whose rules and targets the HTTP API shows. A member's ruler reports its own ring.
    pub(super) fn fleet(&self, reading: &Reading) -> Arc<dyn Inventory> {
        let ring = (self.role == Role::Query).then(|| reading.members.clone());
        Arc::new(FleetInventory(
            ring.into_iter().chain([reading.endpoints.clone()]).collect(),
        ))
    }

    /// What other queriers get. As with series, only a querier passes on what its endpoints report.
    pub(super) fn served_inventory(
        &self,
        local: &Local,
        reading: &Reading,
        ruler: Option<&Arc<Ruler>>,
    ) -> Arc<dyn Inventory> {
        match ruler {
            Some(ruler) => Arc::new(OwnRules {
                ruler: ruler.clone(),
                external: local.external.clone(),
            }),
            None => self.fleet(reading),
        }
    }
}

struct OwnRules {
    ruler: Arc<Ruler>,
    external: Labels,
}

impl Inventory for OwnRules {
    fn rules<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Listed<GroupStatus>, SelectError>> {
        let mut listed = self.ruler.own_listing(tenant);
        add_external_labels(&mut listed.items, &self.external);
        Box::pin(async { Ok(listed) })
    }
}
