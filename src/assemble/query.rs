//! Wiring of the read path: the fan-out, its sources and the querier.

use super::{Build, background, labels, local::Local, query_runtime, translate};
use crate::{
    notices,
    ops::{metrics::dns, status::Status},
    settings::{
        Settings,
        endpoints::{self, Discovery, SystemDns},
    },
};
use anyhow::Context as _;
use axum::{Router, middleware};
use cluster::follow::Follower;
use config::Role;
use membership::{
    Membership,
    readers::{self, Ring},
};
use model::{label::Labels, quota::Quota, select::SelectTenants};
use querier::{
    EndpointSet, EndpointSettings, Fanout, Policy, Querier, QuerierParts, Scans,
    cluster::Cluster,
    frontend::{Frontend, FrontendSettings},
    limits::ReadLimits,
    narrowed::with_selector_labels,
    usage::Tracker,
};
use receiver::replicate::transport::GrpcPeers;
use std::sync::Arc;
use tokio::sync::watch;

/// The components of the read path.
pub(super) struct ReadPath {
    pub(super) fanout: Arc<Fanout>,
    /// The labels of `--compat.selector-label`.
    pub(super) selector: Labels,
    /// Reads from `fanout`, with the labels of `--compat.selector-label` applied.
    pub(super) selected: Arc<dyn SelectTenants>,
    pub(super) scans: Arc<Scans>,
    /// The memory quota shared by HTTP and gRPC reads.
    pub(super) quota: Arc<Quota>,
    /// The endpoints named in the settings.
    pub(super) endpoints: Arc<EndpointSet>,
    /// The ring members.
    pub(super) members: Arc<EndpointSet>,
    /// Sends requests to this process, `endpoints` and `members`, for cluster-wide status pages.
    pub(super) cluster: Arc<Cluster>,
    pub(super) usage: Arc<Tracker>,
    frontend: FrontendSettings,
}

impl Build<'_> {
    /// How views name this process. Behind a load balancer, a wildcard address would not say which one it is.
    fn shown_address(&self) -> String {
        let listening = self.addresses.grpc;
        let by_host = || Some(format!("{}:{}", notices::host_name(&self.env)?, listening.port()));
        let named = self.settings.cluster_advertise.clone().or_else(by_host);
        named
            .filter(|_| listening.ip().is_unspecified())
            .unwrap_or_else(|| listening.to_string())
    }

    pub(super) fn open_read_path(&mut self, local: &Local) -> anyhow::Result<ReadPath> {
        // Scans are only an optimisation, so limit the samples they hold to half of the limit for all queries together.
        let samples_max = translate::samples_together_max(self.settings, &self.env) / 2;
        let scans = Scans::new(self.env.clone(), samples_max, &mut self.registry);
        // Each request decides whether the gaps that a fan-out reports are errors.
        let mut fanout = Fanout::new(Vec::new())
            .with_policy(Policy::Partial)
            .with_grace_period(self.env.clock.clone())
            .with_metrics(&mut self.registry);
        if self.settings.query_distributed {
            fanout = fanout.with_distribution(scans.clone());
        }
        if !self.settings.cluster_zone.is_empty() {
            fanout = fanout.with_zone(&self.settings.cluster_zone);
        }
        fanout.set_sources(local.sources(), 0);
        let fanout = Arc::new(fanout);
        let endpoint_settings = endpoints::endpoint_settings(self.settings, &*self.env.fs)?;
        let member_settings = EndpointSettings {
            between_nodes: Some(self.security.clone()),
            ..endpoint_settings.clone()
        };
        let set = |settings, group, replicated| {
            let set = EndpointSet::new(self.env.clone(), settings, group, replicated, fanout.clone());
            Arc::new(set)
        };
        let (endpoints, members) = (
            set(endpoint_settings, "endpoints", false),
            set(member_settings, "ring", true),
        );
        let sets = vec![members.clone(), endpoints.clone()];
        let selector = self
            .settings
            .thanos
            .selector_labels
            .iter()
            .filter(|_| self.role == Role::Query);
        let selector = Labels::new(selector.cloned()).context("--compat.selector-label")?;
        Ok(ReadPath {
            selected: with_selector_labels(fanout.clone(), selector.clone()),
            usage: self.open_usage(&selector)?,
            selector,
            cluster: Cluster::new(self.env.clone(), self.shown_address(), sets),
            endpoints,
            members,
            fanout,
            scans,
            frontend: self.settings.embedded_frontend(&self.env)?,
            quota: translate::read_quota(self.settings, &self.env),
        })
    }

    /// Starts endpoint discovery, bucket sync and ring tracking. Returns the channels that must all be true for the
    /// process to be ready.
    pub(super) fn follow_sources(
        &self,
        local: &Local,
        reading: &ReadPath,
        membership: Option<&Arc<Membership>>,
    ) -> anyhow::Result<Vec<watch::Receiver<bool>>> {
        let (settings, env, interval) = (self.settings, &self.env, self.settings.endpoint_interval);
        let mut needed = Vec::new();
        if self.role.queries() && !(settings.endpoints.is_empty() && settings.endpoint_files.is_empty()) {
            let dns = dns::counted("endpoints", SystemDns::new()?);
            let discovery = Discovery::new(settings.targets(), env.fs.clone(), dns).context("--endpoint")?;
            let endpoints = reading.endpoints.clone();
            needed.push(endpoints::follow(
                discovery,
                endpoints,
                interval,
                env,
                self.stop.clone(),
            ));
        }
        if let Some(gateway) = local.gateway.clone() {
            if let Some(ingester) = &local.ingester {
                let (ingester, ring) = (Arc::downgrade(ingester), membership.map(Arc::downgrade));
                gateway.set_local_data(move |tenant, range| {
                    let mut held = ingester.upgrade()?.local_data(tenant, range)?;
                    if let Some(ring) = &ring {
                        let ring = ring.upgrade()?;
                        (held.since, held.peers) = (held.since.max(ring.held_since()), ring.shard_replicas(tenant));
                    }
                    Some(held)
                });
            }
            if let Some(membership) = membership {
                membership.set_bucket_check(gateway.whole_bucket_check());
            }
            let synced = background::follow_bucket(gateway, settings.store_sync_interval, env, self.stop.clone());
            needed.extend((self.role == Role::Store).then_some(synced));
        }
        let is_named = |settings: &Settings| {
            !(settings.endpoints.is_empty() && settings.endpoint_files.is_empty() && settings.cluster_join.is_empty())
        };
        if self.role == Role::Query && local.gateway.is_none() && !is_named(settings) {
            tracing::warn!(
                "no data source is configured, so results will be empty: set --endpoint HOST:PORT, or \
                 --cluster.join for a ring"
            );
        }
        if let Some(ingester) = &local.ingester {
            let own = (ingester.clone(), local.external.clone());
            labels::watch_members(own, reading.members.clone(), settings, env, self.stop.clone());
            if let Some(ring) = membership.map(Arc::downgrade) {
                let fanout = Arc::downgrade(&reading.fanout);
                ingester.set_former_owners(move |tenant, range| {
                    let fanout = ring.upgrade()?.may_have_moved(range).then(|| fanout.upgrade())??;
                    Some(fanout.tenant(tenant))
                });
            }
        }
        if let Some(ring) = self.ring(membership) {
            if let Ring::Other(follower) = &ring {
                reading
                    .members
                    .verify_members(membership::member::follower_verifier(follower.clone()));
            }
            let (set, fanout) = (reading.members.clone(), reading.fanout.clone());
            let members_known = readers::follow(ring, set, fanout, interval, env, self.stop.clone());
            needed.extend((self.role == Role::Query).then_some(members_known));
        }
        Ok(needed)
    }

    /// Returns the ring whose members this process queries, if any.
    fn ring(&self, membership: Option<&Arc<Membership>>) -> Option<Ring> {
        if let Some(membership) = membership {
            return Some(Ring::Own(membership.clone()));
        }
        let seeds = self.settings.cluster_join.clone();
        let reads = self.role == Role::Query && !seeds.is_empty();
        reads.then(|| {
            let (peers, clock) = (Arc::new(GrpcPeers::new(self.security.clone())), self.env.clock.clone());
            let follower = Follower::start(seeds, peers, clock, &*self.env.spawn);
            self.book
                .follow_remote_ring(follower.clone(), &self.env, self.stop.clone());
            Ring::Other(follower)
        })
    }

    /// Builds the querier and its HTTP routes.
    pub(super) fn querier(&mut self, local: &Local, reading: &ReadPath) -> (Arc<Querier>, Router) {
        let status = Status::new(
            self.settings,
            &self.env,
            self.metrics.clone(),
            local.ingester.clone(),
            local.admin.get().cloned(),
        );
        let status = Arc::new(
            status
                .with_rules(self.rule_source.clone(), self.settings.rules.rule_enable_api)
                .with_inventory(self.fleet(reading))
                .with_flags(translate::shown(self.settings, &self.env)),
        );
        let settings = translate::querier(self.settings, &self.env);
        let (env, fanout) = (self.env.clone(), reading.selected.clone());
        let sets = [&reading.endpoints, &reading.members].map(Arc::downgrade);
        let has_thanos = move || sets.iter().any(|set| set.upgrade().is_some_and(|set| set.has_thanos()));
        let (mut parts, registry) = (QuerierParts::default(), &mut self.registry);
        parts.auto_downsampling = self.settings.query_auto_downsampling;
        // Lookups may be inexact, because a querier drops the matchers on the labels that it announces, and Thanos
        // ignores some matchers too.
        let (endpoints, announces, has_foreign) = (
            Arc::downgrade(&reading.endpoints),
            !reading.selector.is_empty(),
            has_thanos.clone(),
        );
        parts.has_exact_lookups = Some(Box::new(move || {
            let mut statuses = endpoints.upgrade().into_iter().flat_map(|set| set.statuses());
            !(announces || has_foreign() || statuses.any(|status| matches!(&*status.component, "" | "query")))
        }));
        parts.uses_site_replica_labels = self.role == Role::Query && self.settings.uses_site_replica_labels();
        parts.external_labels = local.external.clone();
        parts.has_thanos_source = Some(Box::new(has_thanos));
        parts.limits = Some(ReadLimits::new(reading.quota.clone(), self.book.clone(), registry));
        parts.usage = Some(reading.usage.clone());
        parts.cluster = Some(reading.cluster.clone());
        parts.frontend = Some(Frontend::new(env.clone(), reading.frontend.clone(), registry));
        let querier = Querier::with_parts(env.clone(), settings, fanout, status, parts, registry);
        let routes = querier::http::routes(querier.clone());
        (
            querier,
            routes.layer(middleware::from_fn_with_state(env, query_runtime::handle)),
        )
    }
}
