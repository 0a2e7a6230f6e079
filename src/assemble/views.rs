//! What this process reports about its own data to queriers: hashes that change with the data (data versions), head
//! totals and tenants.

use super::{Build, local::Local, query::ReadPath};
use crate::ops::views::Views;
use axum::Router;
use membership::Membership;
use model::{
    tenant::{ALL_TENANTS, Tenant},
    time::TimeRange,
};
use querier::cluster::topics::{DataVersions, Head, HeadTotals, Tenants};
use receiver::Receiver;
use std::sync::Arc;
use std::{
    future::ready,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};
use tokio::sync::oneshot;

/// The maximum number of data versions in one request, that is, tenants multiplied by time ranges.
const VERSIONS_MAX: usize = 100_000;

impl Build<'_> {
    /// The routes behind the pages of the web UI.
    pub(super) fn views(
        &mut self,
        local: &Local,
        reading: &ReadPath,
        membership: Option<&Arc<Membership>>,
        receiver: Option<&Arc<Receiver>>,
    ) -> Router {
        let views = Views {
            env: self.env.clone(),
            role: self.role,
            culprits: self.culprits.clone(),
            cluster: reading.cluster.clone(),
            metrics: self.metrics.clone(),
            limits: self.book.clone(),
            ingester: local.ingester.clone(),
            gateway: local.gateway.clone(),
            membership: membership.cloned(),
            receiver: receiver.cloned(),
            pushgateway: self.pushgateway.clone(),
            refusals: self.refusals(receiver),
            admin_api: self.settings.web_enable_admin_api,
            limits_file: self.settings.tenancy.limits_file.clone(),
        };
        views.serve(&self.stop)
    }

    pub(super) fn serve_views(&self, local: &Local, reading: &ReadPath) {
        let cluster = &reading.cluster;
        let (ingester, gateway, fanout) = (local.ingester.clone(), local.gateway.clone(), reading.fanout.clone());
        let own = Arc::downgrade(cluster);
        let versions = move |request: DataVersions| {
            if request.tenants.len().saturating_mul(request.ranges.len()) > VERSIONS_MAX {
                return Err(format!("a request may ask for at most {VERSIONS_MAX} versions"));
            }
            if fanout.has_gaps() {
                return Ok(None);
            }
            let ranges = Vec::from_iter(request.ranges.iter().map(|(min, max)| TimeRange::new(*min, *max)));
            let Some(cluster) = own.upgrade() else { return Ok(None) };
            let mut sums = cluster.scope_versions(&ranges);
            for id in &request.tenants {
                let tenant = tenant(id)?;
                let head = ingester.iter().map(|ingester| ingester.data_versions(&tenant, &ranges));
                let bucket = gateway.iter().map(|gateway| gateway.data_versions(&tenant, &ranges));
                for versions in head.chain(bucket) {
                    let Some(versions) = versions else { return Ok(None) };
                    for (sum, version) in sums.iter_mut().zip(versions) {
                        let mut hasher = DefaultHasher::new();
                        (id, version).hash(&mut hasher);
                        *sum = sum.wrapping_add(hasher.finish());
                    }
                }
            }
            Ok(Some(sums))
        };
        cluster.serve(move |request| ready(versions(request)));
        let sources = local.sources();
        cluster.serve(move |Tenants| {
            let tenants = sources.iter().flat_map(|source| source.select.tenants());
            ready(Ok(tenants.map(|tenant| tenant.to_string()).collect()))
        });
        if let Some(ingester) = local.ingester.clone() {
            let spawn = self.env.spawn.clone();
            cluster.serve(move |request: Head| {
                let (ingester, spawn) = (ingester.clone(), spawn.clone());
                async move {
                    if !ingester.is_ready() {
                        return Err("it is replaying its write-ahead log".to_owned());
                    }
                    let (tenant, (sender, receiver)) = (tenant(&request.tenant)?, oneshot::channel());
                    let count = move || drop(sender.send(ingester.active_stats(&tenant, 0)));
                    spawn.blocking("head-stats", Box::new(count)).await;
                    let stats = receiver.await.map_err(|_| "cannot compute head statistics")?;
                    Ok(HeadTotals {
                        series: stats.series,
                        chunks: stats.chunks,
                        time: stats.time,
                    })
                }
            });
        }
    }
}

fn tenant(id: &str) -> Result<Tenant, String> {
    if id == ALL_TENANTS {
        return Ok(Tenant::all());
    }
    Tenant::new(id).map_err(|error| error.to_string())
}
