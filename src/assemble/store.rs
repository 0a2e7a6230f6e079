//! Wiring of the gRPC services: StoreAPI and, on receivers, the write services.

use super::{Build, background::IsReady, labels, local::Local, query::ReadPath, query_runtime};
use anyhow::Context;
use axum::middleware;
use config::Role;
use membership::{Membership, readers};
use model::{env::Env, external::TENANT_LABEL, label::Labels, select::SelectTenants, tenant::Tenant, time::TimeRange};
use proto::{
    grpc::{Routes, thanos_write::WriteableStore},
    thanos::{Description, StoreService},
};
use querier::Policy;
use querier::{EndpointSet, Fanout, Querier};
use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
};

/// The empty time range.
const EMPTY_RANGE: TimeRange = TimeRange::new(i64::MAX, i64::MIN);

impl Build<'_> {
    /// Builds the StoreAPI service that other queriers call.
    pub(super) fn store_service(
        &self,
        local: &Local,
        reading: &ReadPath,
        membership: Option<&Arc<Membership>>,
        is_ready: IsReady,
    ) -> StoreService {
        // A process with data of its own serves only that data, not that of its endpoints. Otherwise two such processes
        // that list each other as endpoints would query each other in a loop.
        let shared: Arc<dyn SelectTenants> = match self.role {
            Role::Query => reading.selected.clone(),
            _ => {
                let own = Fanout::new(Vec::new()).with_policy(Policy::Partial);
                own.set_sources(local.sources(), 0);
                readers::served(own, membership)
            }
        };
        let proxied = match self.role {
            Role::Query => vec![reading.endpoints.clone(), reading.members.clone()],
            _ => Vec::new(),
        };
        let is_thanos = self.settings.is_thanos();
        let stored = is_thanos.then(|| self.default_tenant.clone());
        let describe = describe(
            self.role.component(),
            local,
            proxied,
            (stored, reading.selector.clone()),
            is_ready,
        );
        let overridden = ["store.all-tenants", "store.show-tenant-label"];
        for flag in overridden
            .iter()
            .filter(|flag| is_thanos && self.settings.given.iter().any(|given| given == *flag))
        {
            tracing::warn!(
                "--{flag} has no effect: on a Thanos command line, all tenants are shown with their stored labels"
            );
        }
        let mut for_thanos = shared.clone();
        if let Some(gateway) = local.gateway.as_ref().filter(|_| self.role == Role::Store) {
            let bucket: Arc<dyn SelectTenants> = Arc::new(gateway.beside_receivers());
            for_thanos = Arc::new(Fanout::new(vec![("bucket".to_owned(), bucket)]).with_policy(Policy::Partial));
        }
        let view = self.thanos_view(for_thanos, reading);
        let (shows_tenant, members) = (view.show_tenant, view.members.clone());
        let shows_all = view.sees_all.is_some();
        let describe = move || {
            let mut description = describe()?;
            if !is_thanos && (shows_all || shows_tenant.unwrap_or_else(|| members.has_thanos())) {
                description.mark_unannounced_tenants();
            }
            Some(description)
        };
        let sees_all = view.sees_all.clone();
        let scans = reading.scans.clone();
        StoreService::new(shared, describe, querier::endpoint::selectors_of)
            .with_sessions(move |data, tenant| scans.session(data, tenant))
            .with_versions(reading.cluster.clone().handler(self.role == Role::Query))
            .with_quota(reading.quota.clone(), self.env.clone())
            .with_thanos_view(reading.usage.clone().recording(Arc::new(view), sees_all))
            .with_thanos_tenancy(is_thanos)
            .with_all_tenants_in_thanos_view(self.settings.store_all_tenants)
            .with_default_tenant(self.default_tenant.clone())
            .with_concurrency(self.settings.store.store_concurrency)
            .with_chunk_encoder(storage::chunk::encode_samples)
    }

    fn thanos_view(&self, inner: Arc<dyn SelectTenants>, reading: &ReadPath) -> labels::ThanosView {
        labels::ThanosView {
            inner,
            show_tenant: self.settings.store_show_tenant_label,
            members: reading.members.clone(),
            sees_all: self.settings.store_all_tenants.then(|| self.default_tenant.clone()),
            cluster: (self.role == Role::Query).then(|| reading.cluster.clone()),
        }
    }

    /// Adds what the queriers above this process need from its `querier`. Only the query role serves Thanos's Query
    /// API, because the other roles serve different data over gRPC than their own queries read.
    pub(super) fn with_querier(
        &self,
        service: StoreService,
        querier: &Arc<Querier>,
        reading: &ReadPath,
    ) -> StoreService {
        let announcing = querier.clone();
        let service = service.with_replica_labels(move || announcing.replica_labels());
        if self.role != Role::Query {
            return service;
        }
        let view = self.thanos_view(reading.selected.clone(), reading);
        let view = move |inner| Arc::new(labels::ThanosView { inner, ..view.clone() }) as Arc<dyn SelectTenants>;
        let are_disjoint = self.settings.thanos.has_disjoint_sites;
        let queries = querier::http::thanos_queries(querier.clone(), view, reading.selector.clone(), are_disjoint);
        service.with_queries(queries, are_disjoint)
    }
}

/// Returns all gRPC services.
pub(super) fn services_of(
    service: StoreService,
    writes: Option<(&Arc<Membership>, WriteableStore)>,
    env: Env,
) -> anyhow::Result<Routes> {
    let store = proto::thanos::routes(service).layer(middleware::from_fn_with_state(env, query_runtime::stream));
    let takes_writes = writes.is_some();
    let services = match writes {
        Some((membership, thanos)) => {
            let services = membership.services().add_service(thanos);
            let store = readers::with_roster(store, membership.clone());
            Routes::from(services.into_axum_router().merge(store))
        }
        None => Routes::from(store),
    };
    proto::thanos::add_reflection(services, takes_writes).context("describe the gRPC services")
}

/// Returns the function behind StoreAPI's Info call. The function describes this process and the endpoints it proxies,
/// and yields `None` until the process is ready. Readiness is checked on every call, because other nodes call as soon
/// as they see this one in the ring.
///
/// On a Thanos command line, `stored` is the default tenant, and the announced label sets are those that a read across
/// all tenants shows. Each set also gets the `selector` labels.
fn describe(
    component: &'static str,
    local: &Local,
    proxied: Vec<Arc<EndpointSet>>,
    (stored, selector): (Option<Tenant>, Labels),
    is_ready: IsReady,
) -> impl Fn() -> Option<Description> + Send + Sync + 'static {
    let gateway = local.gateway.clone();
    let (ingester, external) = (local.ingester.as_ref().map(Arc::downgrade), local.external.clone());
    move || {
        if !is_ready() {
            return None;
        }
        let (mut sets, mut head) = (BTreeSet::new(), ingester.as_ref().map(|_| external.clone()));
        if let (Some(ingester), Some(default)) = (ingester.as_ref().and_then(Weak::upgrade), &stored) {
            let tenants = ingester.tenants();
            sets.extend(tenants.iter().map(|tenant| ingester.labels_among_all(tenant)));
            head = Some(ingester.labels_among_all(tenants.first().unwrap_or(default)));
        }
        // With a head, announce all times, because finding its real time range would mean scanning every series.
        let mut range = head.as_ref().map_or(EMPTY_RANGE, |_| TimeRange::ALL);
        if let Some((labels, blocks)) = gateway.as_ref().map(|gateway| gateway.holds()) {
            sets.extend(labels);
            range = TimeRange::new(range.min.min(blocks.min), range.max.max(blocks.max));
        }
        let mut anything = gateway.as_ref().is_some_and(|gateway| gateway.may_hold_more());
        if anything {
            range = TimeRange::ALL;
        }
        for (labels, held) in proxied.iter().map(|endpoints| endpoints.holds()) {
            range = TimeRange::new(range.min.min(held.min), range.max.max(held.max));
            anything |= labels.is_empty() && held != EMPTY_RANGE;
            sets.extend(
                labels
                    .iter()
                    .map(|set| set.without(|name| name == TENANT_LABEL && stored.is_none())),
            );
        }
        // If the labels of some data are unknown, announce only the empty label set, which matches every query.
        if anything {
            sets = BTreeSet::from([Labels::empty()]);
        }
        if !selector.is_empty() {
            sets = sets.iter().map(|set| set.overridden_by(&selector)).collect();
            sets.extend(sets.is_empty().then(|| selector.clone()));
        }
        // List the head's label set first, because other ring members compare the first set with their own labels.
        sets.retain(|set| Some(set) != head.as_ref());
        Some(Description {
            component,
            label_sets: head.iter().cloned().chain(sets).collect(),
            range,
        })
    }
}
