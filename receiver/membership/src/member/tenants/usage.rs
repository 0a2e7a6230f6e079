//! Estimates the sample rate that other nodes accept for each tenant.
//!
//! The owners of a series receive its samples whichever node they were sent to, so the replicated traffic that arrives
//! here is a sample of the ring's. A node that owns none of a tenant's series, because it is a router or outside the
//! tenant's shard, asks an owner for that estimate.

use crate::member::Membership;
use bytes::Bytes;
use futures::future::join_all;
use model::tenant::Tenant;
use proto::peer::Method;
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

/// Length of a counting window. A rate is estimated from the current and the previous window.
const WINDOW: Duration = Duration::from_secs(2);

/// Maximum number of tenants tracked at once.
const TENANTS_MAX: usize = 10_000;

const METHOD: Method = Method::new("rates").with_timeout(POLL_INTERVAL).periodic();

/// Interval between rate requests to an owner, and the timeout of each.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long after a tenant's last write to this node its sample rate is still polled from other nodes.
const POLLED_FOR: Duration = Duration::from_secs(60);

/// One tenant's sample counts in the current and the previous window.
#[derive(Debug, Clone, Copy, Default)]
struct WindowCounts {
    /// Sequence number of the current rate-counting window.
    window: u64,
    current: u64,
    previous: u64,
}

impl WindowCounts {
    fn advance_to(&mut self, window: u64) {
        self.previous = match window.saturating_sub(self.window) {
            0 => return,
            1 => self.current,
            _ => 0,
        };
        (self.window, self.current) = (window, 0);
    }
}

/// The sample rates of tenants, as observed or polled by this node.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// Rates of the samples that other nodes replicate to this one.
    pub(crate) replicated: Rates,
    /// Rates of the samples that this node accepts from tenants with a rate limit.
    accepted: Rates,
    /// For each tenant that has no series on this node: the time of its last write to this node, and its sample rate on
    /// other nodes as reported by an owner of its series.
    polled: Mutex<BTreeMap<Tenant, (Duration, f64)>>,
}

/// Counts samples by tenant.
#[derive(Debug, Default)]
pub(crate) struct Rates(Mutex<HashMap<Tenant, WindowCounts>>);

impl Rates {
    pub(crate) fn count(&self, tenant: &Tenant, samples: usize, now: Duration) {
        let window = window_of(now);
        let mut tenants = self.0.lock();
        if !tenants.contains_key(tenant) {
            if tenants.len() >= TENANTS_MAX {
                tenants.retain(|_, counts| counts.window + 1 >= window);
            }
            if tenants.len() >= TENANTS_MAX {
                return;
            }
            tenants.insert(tenant.clone(), WindowCounts::default());
        }
        let Some(counts) = tenants.get_mut(tenant) else { return };
        counts.advance_to(window);
        counts.current += samples as u64;
    }

    pub(crate) fn per_second(&self, tenant: &Tenant, now: Duration) -> f64 {
        let Some(mut counts) = self.0.lock().get(tenant).copied() else {
            return 0.0;
        };
        counts.advance_to(window_of(now));
        let passed = (now.as_secs_f64() / WINDOW.as_secs_f64()).fract();
        (counts.previous as f64 * (1.0 - passed) + counts.current as f64) / WINDOW.as_secs_f64()
    }
}

impl Membership {
    /// Counts samples that this node accepted from a tenant with a rate limit.
    pub(crate) fn count_accepted(&self, tenant: &Tenant, samples: usize) {
        self.usage.accepted.count(tenant, samples, self.monotonic());
    }

    /// Estimates the rate, in samples per second, at which other nodes accept the tenant's samples.
    pub(crate) fn rate_elsewhere(&self, tenant: &Tenant) -> f64 {
        let (share, now) = (self.replicator.share_of(tenant), self.monotonic());
        if share > 0.0 {
            return self.usage.replicated.per_second(tenant, now) / share;
        }
        let mut polled = self.usage.polled.lock();
        if polled.len() >= TENANTS_MAX && !polled.contains_key(tenant) {
            return 0.0;
        }
        let (written_at, rate) = polled.entry(tenant.clone()).or_default();
        *written_at = now;
        *rate
    }

    /// Serves tenants' sample rates to other nodes and polls those nodes for rates, until `stop` is cancelled.
    pub(crate) fn share_rates(self: &Arc<Self>, stop: CancellationToken) {
        self.handlers
            .serve_bytes(METHOD, self, async |node, ids| Ok(node.report_rates(&ids)));
        let this = Arc::clone(self);
        let poll = stop.run_until_cancelled_owned(async move {
            loop {
                this.env.clock.sleep(POLL_INTERVAL).await;
                let polls = this.polled_by_owner().into_iter();
                join_all(polls.map(|(address, tenants)| this.poll_rates(address, tenants))).await;
            }
        });
        self.env.spawn.service("ring-rates", Box::pin(async { _ = poll.await }));
    }

    /// Handles a request of space-separated tenant ids, and returns each tenant's cluster-wide sample rate as a JSON
    /// array.
    fn report_rates(&self, request: &[u8]) -> Bytes {
        let now = self.monotonic();
        let rate = |id: &str| {
            let tenant = Tenant::new(id).ok()?;
            let share = Some(self.replicator.share_of(&tenant)).filter(|share| *share > 0.0)?;
            Some(self.usage.replicated.per_second(&tenant, now) / share + self.usage.accepted.per_second(&tenant, now))
        };
        let ids = str::from_utf8(request).unwrap_or_default().split(' ').take(TENANTS_MAX);
        let rates: Vec<f64> = ids.map(|id| rate(id).unwrap_or(0.0)).collect();
        serde_json::to_vec(&rates).unwrap_or_default().into()
    }

    /// Returns the tenants whose rates must be polled, grouped by the address of a reachable node that owns their
    /// series.
    fn polled_by_owner(&self) -> BTreeMap<String, Vec<Tenant>> {
        let (now, mut by_owner) = (self.monotonic(), BTreeMap::<_, Vec<_>>::new());
        let mut polled = self.usage.polled.lock();
        polled.retain(|_, (written_at, _)| now < *written_at + POLLED_FOR);
        let Some(placement) = self.replicator.placement().filter(|_| !polled.is_empty()) else {
            return by_owner;
        };
        let is_up: HashMap<String, bool> = self.replicator.peers().into_iter().collect();
        let address = |node| &placement.nodes()[usize::from(node)].address;
        for tenant in polled.keys() {
            let Ok(view) = placement.tenant(tenant) else { continue };
            let hash = xxhash_rust::xxh3::xxh3_64(tenant.as_str().as_bytes());
            let owners = view.write_owners(hash, |node| is_up.get(address(node)) == Some(&true));
            by_owner
                .entry(address(owners[0]).clone())
                .or_default()
                .push(tenant.clone());
        }
        by_owner
    }

    async fn poll_rates(&self, address: String, tenants: Vec<Tenant>) {
        let ids: Vec<&str> = tenants.iter().map(Tenant::as_str).collect();
        let response = self.client.send(&address, METHOD, ids.join(" ").into()).await;
        let totals: Vec<f64> = serde_json::from_slice(&response.unwrap_or_default()).unwrap_or_default();
        let (now, mut polled) = (self.monotonic(), self.usage.polled.lock());
        for (position, tenant) in tenants.iter().enumerate() {
            if let Some((_, rate)) = polled.get_mut(tenant) {
                let total = totals.get(position).copied().unwrap_or(0.0);
                *rate = (total - self.usage.accepted.per_second(tenant, now)).max(0.0);
            }
        }
    }
}

fn window_of(now: Duration) -> u64 {
    now.as_secs() / WINDOW.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_sample_rate_is_estimated_accurately_and_drops_to_zero_after_two_idle_windows() {
        let usage = Rates::default();
        let [acme, other] = ["acme", "other"].map(|id| Tenant::new(id).unwrap());
        let at = Duration::from_millis;
        for step in 0..400 {
            usage.count(&acme, 50, at(step * 100));
            if step > 40 {
                let rate = usage.per_second(&acme, at(step * 100));
                assert!((470.0..=530.0).contains(&rate), "{rate} at step {step}");
            }
        }
        assert_eq!(usage.per_second(&other, at(40_000)), 0.0);
        assert_eq!(usage.per_second(&acme, at(44_000)), 0.0);
    }

    #[test]
    fn idle_tenants_are_evicted_when_the_table_is_full() {
        let usage = Rates::default();
        let tenant = |number: usize| Tenant::new(&format!("t{number}")).unwrap();
        for number in 0..TENANTS_MAX + 5 {
            usage.count(&tenant(number), 1, Duration::ZERO);
        }
        assert_eq!(usage.0.lock().len(), TENANTS_MAX);
        usage.count(&tenant(TENANTS_MAX + 7), 8, Duration::from_secs(60));
        assert_eq!(usage.0.lock().len(), 1);
    }
}
