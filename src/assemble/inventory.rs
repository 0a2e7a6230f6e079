//! Wiring of the Rules and Targets APIs.

use super::{Build, local::Local, query::ReadPath};
use config::Role;
use futures::future::BoxFuture;
use ingest::Ingester;
use model::{
    label::Labels,
    rules::GroupStatus,
    select::{Listed, SelectError},
    tenant::Tenant,
};
use proto::thanos::inventory::{RulesAndTargets, add_external_labels};
use querier::endpoint::FleetInventory;
use rules::ruler::Ruler;
use std::sync::{Arc, Weak};

impl Build<'_> {
    /// Returns the source of the rules and targets that the HTTP API lists: the endpoints and, in the `query` role, the
    /// ring members. On a ring member, the ruler itself reports the rules of the ring.
    pub(super) fn fleet(&self, reading: &ReadPath) -> Arc<dyn RulesAndTargets> {
        let ring = (self.role == Role::Query).then(|| reading.members.clone());
        Arc::new(FleetInventory(
            ring.into_iter().chain([reading.endpoints.clone()]).collect(),
        ))
    }

    /// Returns the rules and targets served to other queriers: those of the local ruler if there is one, otherwise
    /// those that the endpoints report.
    pub(super) fn served_inventory(
        &self,
        local: &Local,
        reading: &ReadPath,
        ruler: Option<&Arc<Ruler>>,
    ) -> Arc<dyn RulesAndTargets> {
        match ruler {
            Some(ruler) => Arc::new(OwnRules {
                ruler: ruler.clone(),
                external: local.external.clone(),
                overrides: self.settings.is_thanos_ruler(),
                head: local.ingester.as_ref().map(Arc::downgrade).unwrap_or_default(),
            }),
            None => self.fleet(reading),
        }
    }
}

struct OwnRules {
    ruler: Arc<Ruler>,
    external: Labels,
    /// Whether the `external` labels replace a rule's label of the same name, as in Thanos's ruler.
    overrides: bool,
    head: Weak<Ingester>,
}

impl RulesAndTargets for OwnRules {
    fn rules<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Listed<GroupStatus>, SelectError>> {
        if let Some(head) = self.head.upgrade().filter(|_| tenant.is_all()) {
            let mut all = Listed::default();
            for tenant in self.ruler.tenants() {
                let mut listed = self.ruler.own_listing(&tenant);
                rules::override_labels(&mut listed.items, &head.labels_among_all(&tenant));
                all.items.extend(listed.items);
                all.warnings.extend(listed.warnings);
            }
            return Box::pin(async { Ok(all) });
        }
        let mut listed = self.ruler.own_listing(tenant);
        match self.overrides {
            true => rules::override_labels(&mut listed.items, &self.external),
            false => add_external_labels(&mut listed.items, &self.external),
        }
        Box::pin(async { Ok(listed) })
    }
}
