//! Sends a request to this process and every process that it reads from, for cluster-wide views and cache validation.
//!
//! A [`Topic`] is a JSON request with a JSON reply. `narthex query` passes requests on to its own endpoints, as it
//! does for StoreAPI.

pub mod topics;
pub mod all_tenants;
pub(crate) mod cardinality;
mod metrics;
mod partial;
pub(crate) mod sites;

pub use proto::peer::Topic;

use crate::{
    endpoint::{Endpoint, EndpointSet, EndpointStatus},
    fanout::{Fanout, Policy, Source},
};
use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Either, join, join_all, select},
};
use model::{env::Env, matcher::Matcher, tenant::Tenant, time::TimeRange};
use proto::grpc::{
    inspect::{self, InspectError},
    unary::UnaryHandler,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    collections::{HashMap, HashSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tracing_mutex::parkinglot::RwLock;

/// Maximum number of queriers that a request may be relayed through.
const HOPS_MAX: u8 = 4;

/// How long a request for a cluster-wide view waits for each process to reply.
pub const VIEW_TIMEOUT: Duration = proto::peer::TIMEOUT;

/// The outcome of a request to one process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Outcome<R> {
    /// The process replied with this value.
    Reply(R),
    /// The process has no handler for the topic in its role.
    NotServed,
    /// The process is a Thanos component, or a Narthex process without this service.
    Foreign,
    /// The process did not respond in time.
    TimedOut,
    /// The process is down, or its handler failed.
    Failed(String),
}

/// The outcome at one process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report<R> {
    /// The gRPC address of the process.
    pub node: String,
    /// The process's reply, or the reason why there is none.
    pub outcome: Outcome<R>,
    /// A random ID of the process, which reveals when one process is reached by several paths; `None` if it did not
    /// respond.
    process: Option<u64>,
    /// A counter that grows when the sources of the process change.
    epoch: u64,
    /// Whether the process is an endpoint of this one that did not reply, rather than one behind another querier.
    #[serde(skip)]
    pub(crate) is_direct: bool,
}

impl<R> Report<R> {
    /// Returns a fingerprint that differs between two reports if the process restarted or changed its sources in
    /// between, even briefly.
    pub(crate) fn continuity(&self) -> u64 {
        self.process.unwrap_or(0).wrapping_add(self.epoch)
    }
}

#[derive(Serialize, Deserialize)]
struct Envelope {
    topic: String,
    body: Value,
    hops: u8,
    timeout: Duration,
}

/// The ring members that get a request. Other endpoints always do.
#[derive(Clone, Copy)]
pub(crate) enum Members<'a> {
    All,
    /// Those that a query of these tenants reads.
    ReadBy(&'a [Tenant]),
    /// A few, which stay the same while they are healthy.
    Neighbours,
}

type Handler = Arc<dyn Fn(Value) -> BoxFuture<'static, Result<Value, String>> + Send + Sync>;

/// This process and those that it reads from.
pub struct Cluster {
    env: Env,
    process: u64,
    address: String,
    sets: Vec<Arc<EndpointSet>>,
    handlers: RwLock<HashMap<&'static str, Handler>>,
}

impl Cluster {
    /// Creates the cluster handle for the process at `address`, which reads from the endpoints in `sets`.
    pub fn new(env: Env, address: String, sets: Vec<Arc<EndpointSet>>) -> Arc<Self> {
        Arc::new(Self {
            process: env.rng.next_u64(),
            env,
            address,
            sets,
            handlers: RwLock::default(),
        })
    }

    /// Returns whether a ring member that a read missed after the monotonic time `since` responds again.
    pub(crate) async fn member_has_returned(&self, since: Duration) -> bool {
        let checks = self.sets.iter().map(|set| set.has_returned(since));
        join_all(checks).await.contains(&true)
    }

    /// Sets how this process replies to a topic.
    pub fn serve<T: Topic, F>(&self, handler: impl Fn(T) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<T::Reply, String>> + Send + 'static,
    {
        let handler: Handler = Arc::new(move |body| {
            let reply = serde_json::from_value(body).map(&handler);
            async move { serde_json::to_value(reply.map_err(text)?.await?).map_err(text) }.boxed()
        });
        self.handlers.write().insert(T::NAME, handler);
    }

    /// The gRPC route for other processes. With `relay` their requests also reach the processes behind this one.
    pub fn routes(self: Arc<Self>, relay: bool) -> axum::Router {
        inspect::routes(self.handler(relay))
    }

    /// The handler behind [`Self::routes`].
    pub fn handler(self: Arc<Self>, relay: bool) -> UnaryHandler {
        Arc::new(move |payload| {
            let cluster = Arc::clone(&self);
            Box::pin(async move {
                let envelope: Envelope = serde_json::from_slice(&payload).map_err(text)?;
                let reports = match relay {
                    true if envelope.hops >= HOPS_MAX => return Err("queriers are nested too deeply".to_owned()),
                    true => cluster.everywhere(Members::All, &envelope).await,
                    false => vec![cluster.here(&envelope).await],
                };
                serde_json::to_vec(&reports).map(Bytes::from).map_err(text)
            })
        })
    }

    /// The gRPC address of this process.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// A random ID of this process, by which a request to all processes can single it out.
    pub fn process(&self) -> u64 {
        self.process
    }

    /// Whether `address` is that of a member of the ring that this process belongs to or follows.
    pub fn is_member(&self, address: &str) -> bool {
        self.sets.iter().any(|set| set.has_replica(address))
    }

    /// Whether all of `absent` are ring members, and a read of `tenants` over `range` is complete without them.
    pub(crate) fn is_complete_without(&self, absent: &[String], tenants: &[Tenant], range: TimeRange) -> bool {
        let mut rings = self
            .sets
            .iter()
            .filter(|set| absent.iter().all(|member| set.has_replica(member)));
        rings.any(|set| set.fanout.is_complete_without(absent, tenants, range))
    }

    /// The state of the endpoints and ring members.
    pub fn statuses(&self) -> Vec<EndpointStatus> {
        self.sets.iter().flat_map(|set| set.statuses()).collect()
    }

    /// A fan-out over the endpoints and other ring members whose address matches all matchers of a selector.
    pub(crate) fn matching(&self, selectors: &[Vec<Matcher>]) -> Fanout {
        let is_selected = |endpoint: &Endpoint| {
            let matches = |matcher: &Matcher| matcher.matches(endpoint.address());
            selectors.iter().any(|selector| selector.iter().all(matches))
        };
        let all: Arc<[_]> = self.sets.iter().flat_map(|set| set.endpoints()).collect();
        let selected = all.iter().filter(|endpoint| is_selected(endpoint));
        let sources = selected.map(|endpoint| Source::sole(endpoint.address(), endpoint.source(&all)));
        let fanout = Fanout::new(Vec::new()).with_policy(Policy::Partial);
        fanout.set_group("endpoints", sources.collect());
        fanout.set_incomplete_reason(
            fanout
                .sources()
                .is_empty()
                .then_some("no endpoint matches storeMatch[]"),
        );
        fanout
    }

    /// Returns, for each range, a hash of the labels and times that the endpoints have announced for it. The hash is
    /// part of this process's data versions, which validate cached results.
    pub fn scope_versions(&self, ranges: &[TimeRange]) -> Vec<u64> {
        let mut sums = vec![0u64; ranges.len()];
        for endpoint in self.sets.iter().flat_map(|set| set.endpoints()) {
            for (sum, version) in sums.iter_mut().zip(endpoint.scope_versions(ranges)) {
                *sum = sum.wrapping_add(version);
            }
        }
        sums
    }

    /// Refreshes the `Info` of the endpoints whose announced time range does not include all of `range`.
    pub(crate) async fn refresh_scopes(&self, range: TimeRange) {
        let endpoints = Vec::from_iter(self.sets.iter().flat_map(|set| set.endpoints()));
        join_all(endpoints.iter().map(|endpoint| endpoint.refresh_scope(range))).await;
    }

    /// Sends `request` to every process. The first report is that of this one.
    pub async fn gather<T: Topic>(&self, request: &T, timeout: Duration) -> Vec<Report<T::Reply>> {
        self.gather_for(Members::All, request, timeout).await
    }

    /// Like [`Self::gather`], but of the ring it asks only `members`.
    pub(crate) async fn gather_for<T: Topic>(
        &self,
        members: Members<'_>,
        request: &T,
        timeout: Duration,
    ) -> Vec<Report<T::Reply>> {
        let envelope = Envelope {
            topic: T::NAME.to_owned(),
            body: serde_json::to_value(request).expect("topics are plain data"),
            hops: 0,
            timeout,
        };
        let typed = |report: Report<Value>| {
            let outcome = match report.outcome {
                Outcome::Reply(reply) => match serde_json::from_value(reply) {
                    Ok(reply) => Outcome::Reply(reply),
                    Err(error) => Outcome::Failed(format!("invalid reply: {error}")),
                },
                Outcome::NotServed => Outcome::NotServed,
                Outcome::Foreign => Outcome::Foreign,
                Outcome::TimedOut => Outcome::TimedOut,
                Outcome::Failed(reason) => Outcome::Failed(reason),
            };
            Report {
                node: report.node,
                outcome,
                process: report.process,
                epoch: report.epoch,
                is_direct: report.is_direct,
            }
        };
        self.everywhere(members, &envelope)
            .await
            .into_iter()
            .map(typed)
            .collect()
    }

    /// The replies to `request` by address, and a warning for each process that failed.
    pub async fn view<T: Topic>(&self, request: &T) -> (Vec<(String, T::Reply)>, Vec<String>) {
        self.view_of(Members::All, request).await
    }

    /// Returns the replies of a few ring members and of all other endpoints. It is meant for periodic work whose cost
    /// must not grow with the ring.
    pub async fn sample<T: Topic>(&self, request: &T) -> Vec<(String, T::Reply)> {
        self.view_of(Members::Neighbours, request).await.0
    }

    async fn view_of<T: Topic>(&self, members: Members<'_>, request: &T) -> (Vec<(String, T::Reply)>, Vec<String>) {
        let (mut replies, mut warnings) = (Vec::new(), Vec::new());
        for Report { node, outcome, .. } in self.gather_for(members, request, VIEW_TIMEOUT).await {
            match outcome {
                Outcome::Reply(reply) => replies.push((node, reply)),
                Outcome::NotServed | Outcome::Foreign => {}
                Outcome::TimedOut => warnings.push(format!("node {node} is not included: it did not respond in time")),
                Outcome::Failed(reason) => warnings.push(format!("node {node} is not included: {reason}")),
            }
        }
        (replies, warnings)
    }

    async fn everywhere(&self, members: Members<'_>, envelope: &Envelope) -> Vec<Report<Value>> {
        let chosen = |set: &Arc<EndpointSet>| match members {
            Members::All => set.endpoints(),
            Members::ReadBy(tenants) => set.endpoints_of(tenants),
            Members::Neighbours => set.neighbours(self.process),
        };
        let tenant = match members {
            Members::ReadBy(tenants) => tenants.first(),
            Members::All | Members::Neighbours => None,
        };
        let involved = || Vec::from_iter(self.sets.iter().flat_map(chosen));
        let endpoints = involved();
        let remote = join_all(endpoints.iter().map(|endpoint| self.there(endpoint, tenant, envelope)));
        let (local, mut remote) = join(self.here(envelope), remote).await;
        if tenant.is_some() {
            // The responses may have shown a newer ring, in which more members are involved.
            let asked: HashSet<_> = endpoints.iter().map(Endpoint::address).collect();
            let mut more = involved();
            more.retain(|endpoint| !asked.contains(endpoint.address()));
            remote.extend(join_all(more.iter().map(|endpoint| self.there(endpoint, tenant, envelope))).await);
        }
        let mut seen = HashSet::new();
        let all = [local].into_iter().chain(remote.into_iter().flatten());
        all.filter(|report| report.process.is_none_or(|process| seen.insert(process)))
            .collect()
    }

    async fn here(&self, envelope: &Envelope) -> Report<Value> {
        let handler = self.handlers.read().get(&*envelope.topic).cloned();
        let outcome = match handler {
            Some(handler) => handler(envelope.body.clone())
                .await
                .map_or_else(Outcome::Failed, Outcome::Reply),
            None => Outcome::NotServed,
        };
        Report {
            node: self.address.clone(),
            outcome,
            process: Some(self.process),
            epoch: self.sets.iter().map(|set| set.epoch()).sum(),
            is_direct: false,
        }
    }

    async fn there(&self, endpoint: &Endpoint, tenant: Option<&Tenant>, envelope: &Envelope) -> Vec<Report<Value>> {
        let call = async {
            let passed = Envelope {
                topic: envelope.topic.clone(),
                body: envelope.body.clone(),
                hops: envelope.hops + 1,
                // A relaying querier must time out before its caller does, so that it can still return the replies of
                // the endpoints that responded.
                timeout: envelope.timeout.min(VIEW_TIMEOUT) * 3 / 4,
            };
            let payload = serde_json::to_vec(&passed).expect("an envelope is plain data");
            let response = endpoint.inspect(tenant, payload.into()).await?;
            serde_json::from_slice::<Vec<Report<Value>>>(&response).map_err(|error| InspectError::Failed(text(error)))
        };
        let node = endpoint.address().to_owned();
        let outcome = match select(pin!(call), self.env.clock.sleep(envelope.timeout)).await {
            Either::Left((Ok(mut reports), _)) if !reports.is_empty() => {
                // Use the address by which the process was reached, because the process itself may only know one such
                // as 0.0.0.0.
                reports[0].node = node;
                return reports;
            }
            Either::Left((Ok(_) | Err(InspectError::Unsupported), _)) => Outcome::Foreign,
            Either::Left((Err(InspectError::Failed(reason)), _)) => Outcome::Failed(reason),
            Either::Right(_) => Outcome::TimedOut,
        };
        vec![Report {
            node,
            outcome,
            process: None,
            epoch: 0,
            is_direct: true,
        }]
    }
}

fn text(error: serde_json::Error) -> String {
    error.to_string()
}
