//! Gathers the rule groups and scrape targets of many endpoints.

use super::{Endpoint, EndpointSet};
use futures::{StreamExt as _, future::BoxFuture, stream};
use model::{
    error::Warning,
    rules::GroupStatus,
    select::{Listed, SelectError},
    tenant::Tenant,
};
use proto::thanos::inventory::{RulesAndTargets, Target, TargetState};
use std::sync::Arc;

/// The maximum number of endpoints that are called concurrently.
const CALLS_IN_FLIGHT: usize = 32;

/// The lists of all endpoints of these sets, concatenated. An endpoint that fails becomes a warning.
pub struct FleetInventory(pub Vec<Arc<EndpointSet>>);

impl FleetInventory {
    async fn gather<T, F>(&self, call: impl Fn(Endpoint) -> F) -> Result<Listed<T>, SelectError>
    where
        F: Future<Output = Result<Listed<T>, SelectError>>,
    {
        let (mut all, mut calls) = (Listed::default(), Vec::new());
        for set in &self.0 {
            all.warnings.extend(set.discovery_gaps().into_iter().map(Warning::from));
            calls.extend(set.endpoints().into_iter().map(&call));
        }
        let mut responses = stream::iter(calls).buffered(CALLS_IN_FLIGHT);
        while let Some(response) = responses.next().await {
            match response {
                Ok(list) => {
                    all.items.extend(list.items);
                    all.warnings.extend(list.warnings);
                }
                Err(error) => all.warnings.push(error.into()),
            }
        }
        Ok(all)
    }
}

impl RulesAndTargets for FleetInventory {
    fn rules<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<Listed<GroupStatus>, SelectError>> {
        Box::pin(self.gather(move |endpoint| async move { endpoint.rules(endpoint.unlabelled_for(tenant)).await }))
    }

    fn targets<'a>(
        &'a self,
        tenant: &'a Tenant,
        state: TargetState,
    ) -> BoxFuture<'a, Result<Listed<Target>, SelectError>> {
        Box::pin(
            self.gather(move |endpoint| async move { endpoint.targets(endpoint.unlabelled_for(tenant), state).await }),
        )
    }
}
