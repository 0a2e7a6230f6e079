//! A set of endpoints that forms one group of the fan-out.

use super::{Endpoint, EndpointSettings, EndpointStatus};
use crate::fanout::{Fanout, Source};
use futures::{
    StreamExt as _,
    future::{join, join_all},
    stream,
};
use model::{env::Env, external::COPY_LABELS, label::Labels, tenant::Tenant, time::TimeRange};
use proto::grpc::identity::Verifier;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

/// The number of endpoints probed concurrently.
const PROBES_IN_FLIGHT: usize = 32;

/// The number of healthy endpoints that [`EndpointSet::probe_some`] probes.
const HEALTHY_PROBES: usize = 5;

/// The most label sets that a process announces for its endpoints. Beyond that it announces none, which matches every
/// query.
const LABEL_SETS_MAX: usize = 1000;

/// Most warnings that one set adds to a response.
const GAPS_MAX: usize = 10;

/// Endpoints by address. Discovery keeps them current through [`Self::update`].
pub struct EndpointSet {
    env: Env,
    settings: EndpointSettings,
    group: &'static str,
    /// Whether every sample of an endpoint is also on other endpoints of the set.
    replicated: bool,
    pub(crate) fanout: Arc<Fanout>,
    held: Arc<Mutex<BTreeMap<String, Endpoint>>>,
    gaps: Arc<Mutex<Gaps>>,
    /// The number of times that the set of endpoints has changed.
    changes: AtomicU64,
    verifier: OnceLock<Arc<dyn Verifier>>,
}

/// Why the set may lack endpoints.
#[derive(Default)]
struct Gaps {
    discovery: Vec<String>,
    unusable: Vec<String>,
}

impl Gaps {
    fn shown(&self) -> Vec<String> {
        Vec::from_iter(self.discovery.iter().chain(&self.unusable).take(GAPS_MAX).cloned())
    }
}

async fn probe(endpoints: &[Endpoint]) {
    let one = async |endpoint: Endpoint| {
        if let Err(error) = endpoint.probe().await {
            tracing::debug!(address = endpoint.address(), %error, "endpoint does not respond");
        }
    };
    stream::iter(endpoints.to_vec())
        .for_each_concurrent(PROBES_IN_FLIGHT, one)
        .await;
}

impl EndpointSet {
    /// An empty set that will be the group `group` of `fanout`. With `replicated`, each sample of an endpoint is also on others of the
    /// set, as among the ingesters of a ring.
    pub fn new(
        env: Env,
        settings: EndpointSettings,
        group: &'static str,
        replicated: bool,
        fanout: Arc<Fanout>,
    ) -> Self {
        let gaps = Arc::<Mutex<Gaps>>::default();
        let reported = gaps.clone();
        fanout.add_gap_check(move |_| reported.lock().shown());
        let held = Arc::<Mutex<BTreeMap<String, Endpoint>>>::default();
        if !replicated {
            let held = held.clone();
            fanout.add_holdings(Box::new(move |address, tenant, matchers| {
                let endpoint = held.lock().get(address).cloned();
                endpoint?.holdings(tenant, matchers)
            }));
        }
        Self {
            gaps,
            env,
            settings,
            group,
            replicated,
            fanout,
            held,
            changes: AtomicU64::new(0),
            verifier: OnceLock::new(),
        }
    }

    /// Makes this a set of ring members: a response counts only if `verifier` accepts it. Call it before
    /// [`Self::update`]; only the first call has an effect.
    pub fn verify_members(&self, verifier: Arc<dyn Verifier>) {
        self.verifier.get_or_init(|| verifier);
    }

    /// Sets the reasons why discovery may have missed endpoints. Every response carries them as warnings.
    pub fn set_discovery_gaps(&self, reasons: Vec<String>) {
        self.gaps.lock().discovery = reasons;
    }

    /// Sets the endpoints to exactly `addresses`. Existing ones keep their connection. An invalid address is skipped
    /// and named in a warning.
    pub fn update(&self, addresses: &BTreeSet<String>) {
        self.update_with(addresses, |_, _| {});
    }

    /// Like [`Self::update`]; `adjust` changes the settings of each new endpoint.
    pub(super) fn update_with(&self, addresses: &BTreeSet<String>, adjust: impl Fn(&str, &mut EndpointSettings)) {
        let mut held = self.held.lock();
        let before = held.len();
        held.retain(|address, _| addresses.contains(address));
        let mut changed = held.len() != before;
        let mut unusable = Vec::new();
        for address in addresses {
            if held.contains_key(address) {
                continue;
            }
            let mut settings = self.settings.clone();
            adjust(address, &mut settings);
            match Endpoint::verified(address, settings, &self.env, self.verifier.get().cloned()) {
                Ok(endpoint) => {
                    tracing::info!(address, "new endpoint");
                    held.insert(address.clone(), endpoint);
                    changed = true;
                }
                Err(error) => {
                    tracing::warn!(address, error, "not an endpoint");
                    unusable.push(format!("endpoint {address:?} cannot be used: {error}"));
                }
            }
        }
        self.gaps.lock().unusable = unusable;
        if changed {
            self.changes.fetch_add(1, Ordering::SeqCst);
            let all = held.values().cloned().collect();
            let source = |(address, endpoint): (&String, &Endpoint)| {
                let select = endpoint.source(&all);
                match self.replicated {
                    true => Source::replica(address, select),
                    false => Source::sole(address, select),
                }
            };
            self.fanout.set_group(self.group, held.iter().map(source).collect());
        }
    }

    /// Returns a counter that grows whenever the endpoints change or a read continues without one of them.
    pub(crate) fn epoch(&self) -> u64 {
        self.changes.load(Ordering::SeqCst) + self.fanout.failure_count()
    }

    /// Probes every endpoint with an `Info` call.
    pub async fn probe_all(&self) {
        probe(&self.endpoints()).await;
    }

    /// Probes a few of the healthy Narthex endpoints, in turn, and every other endpoint. If one of the few fails, it
    /// probes the rest too.
    pub async fn probe_some(&self) {
        let is_healthy = |endpoint: &Endpoint| {
            let status = endpoint.status();
            status.last_check != 0 && status.error.is_none() && !endpoint.is_thanos()
        };
        let (mut healthy, others): (Vec<_>, Vec<_>) = self.endpoints().into_iter().partition(is_healthy);
        healthy.sort_by_cached_key(|endpoint| endpoint.status().last_check);
        let (few, rest) = healthy.split_at(healthy.len().min(HEALTHY_PROBES));
        let of_healthy = async {
            probe(few).await;
            if !few.iter().all(is_healthy) {
                probe(rest).await;
            }
        };
        join(of_healthy, probe(&others)).await;
    }

    /// Returns the endpoints that reads of `tenants` ask; see [`Fanout::left_out`].
    pub(crate) fn endpoints_of(&self, tenants: &[Tenant]) -> Vec<Endpoint> {
        let mut endpoints = self.endpoints();
        if self.replicated {
            let left_out = self.fanout.left_out(tenants);
            endpoints.retain(|endpoint| !left_out.contains(endpoint.address()));
        }
        endpoints
    }

    /// Returns a few replicas that `seed` chooses, healthy ones first, or all endpoints if they are not replicas.
    pub(crate) fn neighbours(&self, seed: u64) -> Vec<Endpoint> {
        const COUNT: usize = 5;
        let mut endpoints = self.endpoints();
        if self.replicated {
            let rank = |of: &Endpoint| xxhash_rust::xxh3::xxh3_64_with_seed(of.address().as_bytes(), seed);
            endpoints.sort_by_cached_key(|endpoint| (endpoint.status().error.is_some(), rank(endpoint)));
            endpoints.truncate(COUNT);
        }
        endpoints
    }

    pub(crate) fn has_replica(&self, address: &str) -> bool {
        self.replicated && self.endpoints().iter().any(|endpoint| endpoint.address() == address)
    }

    /// Returns whether a replica that a read missed after the monotonic time `since` responds again.
    pub(crate) async fn has_returned(&self, since: Duration) -> bool {
        let replicas = if self.replicated { self.endpoints() } else { Vec::new() };
        let checks = replicas.iter().map(|replica| replica.has_returned(since));
        join_all(checks).await.contains(&true)
    }

    pub(super) fn discovery_gaps(&self) -> Vec<String> {
        self.gaps.lock().shown()
    }

    /// Whether any endpoint has described itself as a Thanos component.
    pub fn has_thanos(&self) -> bool {
        self.held.lock().values().any(Endpoint::is_thanos)
    }

    /// The endpoint at `address`.
    pub fn endpoint(&self, address: &str) -> Option<Endpoint> {
        self.held.lock().get(address).cloned()
    }

    /// Returns the endpoints, ordered by address.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.held.lock().values().cloned().collect()
    }

    /// Returns the status of each endpoint, ordered by address.
    pub fn statuses(&self) -> Vec<EndpointStatus> {
        self.held.lock().values().map(Endpoint::status).collect()
    }

    /// Returns the external label sets and the time range of all endpoints, for a process that proxies them. No label
    /// sets means that any series may be present.
    pub fn holds(&self) -> (Vec<Labels>, TimeRange) {
        // If data may be missing, announce all labels and times, so that a querier that reads from this process does
        // not skip it and miss the warning.
        if self.fanout.has_gaps() || self.statuses().iter().any(|status| status.error.is_some()) {
            return (Vec::new(), TimeRange::ALL);
        }
        let mut sets = BTreeSet::new();
        let mut range = TimeRange::new(i64::MAX, i64::MIN);
        let mut anything = false;
        for status in self.statuses() {
            anything |= status.label_sets.is_empty();
            // Leave out the receiver replica labels of ring members, because responses do not show them either.
            let is_copy_label = |name: &str| self.replicated && COPY_LABELS.contains(&name);
            sets.extend(status.label_sets.iter().map(|set| set.without(is_copy_label)));
            range.min = range.min.min(status.range.min);
            range.max = range.max.max(status.range.max);
        }
        if anything || sets.len() > LABEL_SETS_MAX {
            sets.clear();
        }
        (sets.into_iter().collect(), range)
    }
}
