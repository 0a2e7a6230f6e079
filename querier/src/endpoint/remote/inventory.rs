//! The rule groups and scrape targets of an endpoint.

use super::Endpoint;
use futures::future::BoxFuture;
use model::{
    error::Fault,
    rules::GroupStatus,
    select::{Listed, SelectError},
    tenant::Tenant,
};
use proto::thanos::inventory::{RulesAndTargets, Target, TargetState};

impl Endpoint {
    async fn list<T>(
        &self,
        tenant: &Tenant,
        call: impl Future<Output = Result<Listed<T>, SelectError>> + Send,
    ) -> Result<Listed<T>, SelectError> {
        let shared = &self.shared;
        let list = async {
            // Thanos shows everything to every caller, so only the default tenant may see it.
            match shared.info().await?.isolates_tenants || *tenant == shared.settings.default_tenant {
                true => shared.within(shared.watch_if(false, Box::pin(call))).await,
                false => Ok(Listed::default()),
            }
        };
        let name = || format!("endpoint {}", self.address());
        let mut list = list
            .await
            .map_err(|error| SelectError::Unavailable(Fault::from(error).context(name())))?;
        list.warnings = list
            .warnings
            .into_iter()
            .map(|warning| warning.context(name()))
            .collect();
        Ok(list)
    }
}

impl RulesAndTargets for Endpoint {
    fn rules<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Listed<GroupStatus>, SelectError>> {
        Box::pin(self.list(tenant, self.shared.client.rules(tenant)))
    }

    fn targets<'a>(
        &'a self,
        tenant: &'a Tenant,
        state: TargetState,
    ) -> BoxFuture<'a, Result<Listed<Target>, SelectError>> {
        Box::pin(self.list(tenant, self.shared.client.targets(tenant, state)))
    }
}
