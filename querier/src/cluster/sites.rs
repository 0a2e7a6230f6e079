//! The replica labels of other queriers (sites), for a querier in distributed mode that has none of its own.
//!
//! A Thanos querier in that mode leaves deduplication to each site. Here the labels of all sites are applied to all
//! series, so that the planner can treat the read like any other. The result is the same unless an ordinary label of
//! one site is a replica label at another. Each read checks for that case.

use super::Cluster;
use crate::endpoint::Endpoint;
use futures::future::{join, join_all};
use model::select::{Layer, PushDown, PushedDown, Select, SelectRequest, SelectResult, SeriesSet};
use proto::thanos::ReplicaLabels;
use std::{collections::BTreeSet, sync::Arc};
use tracing_mutex::parkinglot::Mutex;

const ADVICE: &str = "name the replica labels of all sites in this querier's --query.replica-label";

impl Cluster {
    /// The endpoints that evaluate queries themselves, with their replica labels.
    fn sites(&self) -> Vec<(Endpoint, ReplicaLabels)> {
        let endpoints = self.sets.iter().flat_map(|set| set.endpoints());
        let site = |endpoint: Endpoint| endpoint.replica_labels().map(|labels| (endpoint, labels));
        endpoints.filter_map(site).collect()
    }

    /// Returns a text that changes with the replica labels of any site.
    pub(crate) fn describe_sites(&self) -> String {
        let describe = |(site, labels): (Endpoint, ReplicaLabels)| format!("{} {labels:?}", site.address());
        format!("{:?}", Vec::from_iter(self.sites().into_iter().map(describe)))
    }

    /// The replica labels of all sites together. They are complete if each site has announced the same ones.
    pub(crate) fn site_replica_labels(&self) -> ReplicaLabels {
        let sites = self.sites();
        let names = BTreeSet::from_iter(sites.iter().flat_map(|(_, labels)| &labels.names));
        let has_all = |labels: &ReplicaLabels| names.iter().all(|name| labels.names.contains(name));
        let mut all = ReplicaLabels::default();
        all.is_complete = sites.iter().all(|(_, labels)| labels.is_complete && has_all(labels));
        all.names = names.into_iter().cloned().collect();
        all
    }
}

/// Finds out whether deduplicating by the labels of all sites differs from what each site would do.
pub(crate) struct SiteCheck {
    used: Arc<[String]>,
    /// The address and data of each site that lacks some of the `used` labels, and those labels.
    differing: Vec<(String, Arc<dyn Select>, Vec<String>)>,
    warnings: Mutex<BTreeSet<String>>,
}

impl SiteCheck {
    /// Prepares the check of a query that deduplicates by `used`. `select` returns the query's view of one site.
    pub(crate) fn new(
        cluster: &Cluster,
        used: Arc<[String]>,
        select: impl Fn(Endpoint) -> Arc<dyn Select>,
    ) -> Arc<Self> {
        let endpoints = cluster.sets.iter().flat_map(|set| set.endpoints());
        let differing = endpoints.filter_map(|site| {
            // An endpoint that evaluates no queries has no replica labels.
            let (is_complete, own) =
                (site.replica_labels()).map_or((true, Vec::new()), |own| (own.is_complete, own.names));
            let foreign = Vec::from_iter(used.iter().filter(|name| !own.contains(name)).cloned());
            (is_complete && !foreign.is_empty()).then(|| (site.address().to_owned(), select(site), foreign))
        });
        Arc::new(Self {
            differing: differing.collect(),
            used,
            warnings: Mutex::default(),
        })
    }

    /// Returns `source` with each of its reads checked.
    pub(crate) fn watch(self: &Arc<Self>, source: Arc<dyn Select>) -> Arc<dyn Select> {
        Arc::new(Watched(source, self.clone()))
    }

    async fn check(&self, request: &SelectRequest) {
        let check = async |(address, site, foreign): &(String, Arc<dyn Select>, Vec<String>)| {
            let warning = match site.label_names(request.matchers.clone(), request.range, 0).await {
                Ok(names) => {
                    let name = foreign.iter().find(|name| names.items.contains(name))?;
                    format!(
                        "series of endpoint {address} that differ only in {name} were merged, because that is a \
                         replica label of another site; if that is intended, {ADVICE}"
                    )
                }
                Err(error) => format!("endpoint {address} was not checked for the replica labels of others: {error}"),
            };
            Some(warning)
        };
        let warnings = join_all(Vec::from_iter(self.differing.iter().map(check))).await;
        self.warnings.lock().extend(warnings.into_iter().flatten());
    }

    /// Returns the warnings for the result. Call it after the reads, since a site may first respond during one.
    pub(crate) fn warnings(&self, cluster: &Cluster) -> BTreeSet<String> {
        let mut warnings = self.warnings.lock().clone();
        for (site, own) in cluster.sites() {
            let reason = match own.names.iter().all(|name| self.used.contains(name)) {
                false => "its replica labels were not known when the query started; repeat the query".to_owned(),
                true if own.is_complete => continue,
                true => format!("it does not announce its replica labels; {ADVICE}"),
            };
            warnings.insert(format!(
                "HA pairs behind endpoint {} may count twice: {reason}",
                site.address()
            ));
        }
        warnings
    }
}

struct Watched(Arc<dyn Select>, Arc<SiteCheck>);

impl Layer for Watched {
    const PERMITS_PUSH_DOWN: bool = true;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.0.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        join(self.0.select(request.clone()), self.1.check(&request)).await.0
    }

    async fn on_push_down(&self, request: &SelectRequest, work: &PushDown) -> SelectResult<PushedDown> {
        join(self.0.select_distributed(request, work), self.1.check(request))
            .await
            .0
    }
}
