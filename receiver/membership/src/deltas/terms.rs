//! Tells a coordinator whether its cached totals are current, at the cost of one small request.
//!
//! Before it adds deltas, a coordinator claims their source at a majority of the source's owners. Each owner replies
//! with a *term*: a number that changes whenever the claimant does. Any two majorities share an owner, so unchanged
//! terms mean that no other node has coordinated the source in between. An owner may forget any source, which only
//! makes the coordinator read the totals again.

use crate::member::Membership;
use futures::future::join_all;
use model::{
    env::Env,
    memory::{Charge, Consumer},
    tenant::Tenant,
};
use proto::peer::{Method, Topic};
use receiver::replicate::Link;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

/// The memory charged per slot of the map of granted terms.
const SOURCE_BYTES: usize = 32;

#[derive(Serialize, Deserialize)]
pub(super) struct Claim {
    claimant: u64,
    sources: Vec<u64>,
}

impl Topic for Claim {
    const NAME: &'static str = "deltas-claim";
    const METHOD: Method = Method::new(Self::NAME).with_timeout(Duration::from_secs(1));
    /// The term of each source.
    type Reply = Vec<u64>;
}

pub(super) struct Terms {
    /// Identifies this process as a claimant.
    id: std::sync::OnceLock<u64>,
    /// The last claimant and the term of each source.
    granted: Mutex<HashMap<u64, (u64, u64)>>,
    charge: Charge,
    env: Env,
}

impl Terms {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            id: Default::default(),
            granted: Mutex::default(),
            charge: env.memory().charge(Consumer::Caches),
            env: env.clone(),
        }
    }

    pub(super) fn grant(&self, Claim { claimant, sources }: &Claim) -> Vec<u64> {
        let sources_max = (self.charge.budget().limit() / 256 / SOURCE_BYTES).min(1 << 20);
        let mut granted = self.granted.lock();
        let grant = |source: &u64| match granted.get(source) {
            Some((holder, term)) if holder == claimant => *term,
            _ => {
                if granted.len() >= sources_max {
                    granted.clear();
                }
                let term = self.env.rng.next_u64();
                granted.insert(*source, (*claimant, term));
                term
            }
        };
        let terms = sources.iter().map(grant).collect();
        self.charge.set(granted.capacity() * SOURCE_BYTES);
        terms
    }

    /// Returns the combined term of each source that a majority of its owners has granted.
    pub(super) async fn claim(&self, ring: &Membership, tenant: &Tenant, sources: &[u64]) -> Vec<Option<u64>> {
        let (placement, links) = (ring.replicator.placement(), ring.replicator.links());
        let Some(placed) = placement.as_ref().and_then(|placement| placement.tenant(tenant).ok()) else {
            return vec![None; sources.len()];
        };
        let claimant = *self.id.get_or_init(|| self.env.rng.next_u64());
        let mut is_usable = Vec::from_iter(
            links
                .iter()
                .map(|(_, link)| matches!(link, Link::Local | Link::Connected)),
        );
        // Each repetition leaves out an owner that has failed.
        loop {
            let (mut terms, mut asked) = (Vec::new(), BTreeMap::<usize, Vec<usize>>::new());
            for (index, source) in sources.iter().enumerate() {
                let mut owners = Vec::from_iter(placed.owners(*source).iter().map(|node| usize::from(*node)));
                let majority = owners.len() / 2 + 1;
                owners.retain(|node| is_usable.get(*node) == Some(&true));
                terms.push((owners.len() >= majority).then_some(0));
                owners
                    .into_iter()
                    .take(majority)
                    .for_each(|node| asked.entry(node).or_default().push(index));
            }
            let mut calls = Vec::new();
            for (node, indices) in &asked {
                let claim = Claim {
                    claimant,
                    sources: indices.iter().map(|index| sources[*index]).collect(),
                };
                let (node, link) = &links[*node];
                calls.push(async move {
                    match link {
                        Link::Local => Some(self.grant(&claim)),
                        _ => ring.client.call(&node.address, &claim).await.ok(),
                    }
                });
            }
            let replies = join_all(calls).await;
            for ((node, indices), reply) in asked.iter().zip(replies) {
                let reply = reply.unwrap_or_default();
                is_usable[*node] = reply.len() == indices.len();
                for (index, granted) in indices.iter().zip(reply) {
                    terms[*index] = terms[*index].map(|term| term ^ granted);
                }
            }
            if asked.keys().all(|node| is_usable[*node]) {
                return terms;
            }
        }
    }
}
