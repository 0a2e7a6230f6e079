//! Computes the querier's own part of the data versions that validate cached results. A read skips endpoints based on
//! their last `Info` response, so a change in that response must invalidate cached results too.

use super::Endpoint;
use bytes::Bytes;
use futures::future::{Either, select};
use model::{tenant::Tenant, time::TimeRange};
use proto::grpc::inspect::InspectError;
use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    pin::pin,
    time::Duration,
};

/// How long a query waits for a new `Info` response.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);

impl Endpoint {
    /// Sends a request for a cluster-wide topic. If the request belongs to a query of `tenant` and the endpoint is a
    /// ring member, it uses that query's shared gRPC call.
    pub(crate) async fn inspect(&self, tenant: Option<&Tenant>, payload: Bytes) -> Result<Bytes, InspectError> {
        let failed = |error: model::select::SelectError| InspectError::Failed(error.to_string());
        let client = self
            .native_client()
            .await
            .map_err(failed)?
            .ok_or(InspectError::Unsupported)?;
        let Some(tenant) = tenant.filter(|_| self.shared.is_member) else {
            return client.inspect(payload).await;
        };
        let mut session = self.shared.session(tenant);
        session.request_versions(payload);
        session
            .receive()
            .await
            .map_err(failed)?
            .ok_or(InspectError::Unsupported)
    }

    /// Returns, for each range, a hash of the announced labels and times that decide whether a read of that range skips
    /// this endpoint.
    pub(crate) fn scope_versions(&self, ranges: &[TimeRange]) -> Vec<u64> {
        let info = self.shared.health.read().info.clone();
        // Ring members are never skipped.
        let Some(info) = info.filter(|_| self.shared.settings.between_nodes.is_none()) else {
            return vec![0; ranges.len()];
        };
        let mut common = DefaultHasher::new();
        (info.serves_series, &info.label_sets).hash(&mut common);
        let version = |range: &TimeRange| {
            let (mut hasher, held) = (common.clone(), info.range.intersect(*range));
            (!held.is_empty()).then_some((held.min, held.max)).hash(&mut hasher);
            hasher.finish()
        };
        ranges.iter().map(version).collect()
    }

    /// Refreshes the `Info` of a Narthex endpoint whose announced time range lacks part of `range`. The parts of a
    /// split query could otherwise skip an endpoint that the whole query reads.
    pub(crate) async fn refresh_scope(&self, range: TimeRange) {
        let shared = &self.shared;
        let info = {
            let health = shared.health.read();
            health
                .info
                .clone()
                .filter(|_| health.check(shared.env.clock.monotonic()).is_ok())
        };
        if shared.settings.between_nodes.is_none()
            && info.is_some_and(|info| info.isolates_tenants && info.range.intersect(range) != range)
            && let Either::Left((Ok(info), _)) =
                select(pin!(shared.client.info()), shared.env.clock.sleep(REFRESH_TIMEOUT)).await
        {
            let _ = shared.record_info(Ok(info));
        }
    }
}
