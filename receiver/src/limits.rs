//! Enforces per-tenant and per-process write limits where requests arrive.
//!
//! Each request looks up its limits once. Size and sample limits depend on the request alone. Rates use token buckets,
//! one per tenant and one for the process. A tenant's bucket refills at the rate that other nodes leave unused, and at
//! least at an even share. Series limits are enforced by the ingester.

mod bucket;

use crate::settings::LabelLimits;
use bucket::{BURST_SECONDS, Bucket, Rate};
use cluster::limits::Limits;
use model::{env::Clock, tenant::Tenant};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};
use std::{collections::HashMap, fmt, sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// Maximum number of tenants with a token bucket. The least recently used one is evicted.
const BUCKETS_MAX: usize = 100_000;

/// Maximum number of tenants for which rate metrics are exported. The tenants closest to their limits are chosen.
const SHOWN_MAX: usize = 500;

/// A source of limits, which may change at any time.
pub trait LimitSource: Send + Sync {
    /// Returns the cluster-wide limits of `tenant`.
    fn limits(&self, tenant: &Tenant) -> Limits;

    /// Returns the number of nodes over which senders' requests are spread, at least one.
    fn nodes(&self) -> usize;

    /// Returns the samples per second of `tenant` that other nodes currently accept.
    fn taken_elsewhere(&self, _tenant: &Tenant) -> f64 {
        0.0
    }

    /// Records samples that this node accepted from a tenant with a rate limit.
    fn count_accepted(&self, _tenant: &Tenant, _samples: u64) {}

    /// Returns the limits of this process across all tenants. Only the rate fields are used.
    fn of_process(&self) -> Limits {
        Limits::default()
    }
}

/// The limit source and the token buckets.
#[derive(Default)]
pub(crate) struct TenantLimits {
    source: Option<Arc<dyn LimitSource>>,
    buckets: Mutex<HashMap<Tenant, Bucket>>,
    process: Mutex<Option<Bucket>>,
}

/// The limits that apply to one request.
#[derive(Debug, Clone)]
pub(crate) struct RequestLimits {
    pub(crate) body_bytes_max: Option<usize>,
    pub(crate) samples_max: Option<u64>,
    pub(crate) series_max: Option<u64>,
    pub(crate) labels: LabelLimits,
    /// The tenant's rate limit on this node.
    rate: Option<Rate>,
    /// The rate limit across all tenants on this node.
    process_rate: Option<Rate>,
}

impl RequestLimits {
    /// Reserves half of each burst for other requests, and limits the samples per request so that a few requests cannot
    /// use up the reserve.
    pub(crate) fn lower_priority(&mut self) {
        for rate in [&mut self.rate, &mut self.process_rate].into_iter().flatten() {
            rate.reserved = rate.burst / 2.0;
            let most = ((rate.burst / 16.0) as u64).max(1);
            self.samples_max = Some(self.samples_max.map_or(most, |own| own.min(most)));
        }
    }
}

/// The rate limit that was exceeded, and how long to wait before retrying.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RateLimited {
    Tenant(Duration),
    Process(Duration),
}

/// Maps 0, which means unlimited, to `None`.
fn nonzero(limit: Option<u64>) -> Option<u64> {
    limit.filter(|limit| *limit > 0)
}

/// Returns this node's rate limit: the cluster-wide limit minus `elsewhere`, the rate that other nodes use, but at
/// least an even share. The burst is an even share of the cluster-wide burst.
fn rate(limits: &Limits, nodes: usize, elsewhere: f64) -> Option<Rate> {
    let whole = nonzero(limits.samples_per_second_max)? as f64;
    let share = |limit: f64| limit / nodes as f64;
    let burst = nonzero(limits.samples_burst_max).map(|burst| share(burst as f64));
    let burst = burst.unwrap_or(share(whole) * BURST_SECONDS);
    Some(Rate::new(share(whole).max(whole - elsewhere), Some(burst)))
}

impl TenantLimits {
    pub(crate) fn new(source: Option<Arc<dyn LimitSource>>) -> Self {
        Self {
            source,
            ..Self::default()
        }
    }

    /// Returns the limits for a request of `tenant`. `labels` holds the process's label limits, which a tenant's can
    /// only tighten.
    pub(crate) fn allowance(&self, tenant: &Tenant, labels: &LabelLimits) -> RequestLimits {
        let source = self.source.as_deref();
        let limits = source.map(|source| source.limits(tenant)).unwrap_or_default();
        let of_process = source.map(|source| source.of_process()).unwrap_or_default();
        let nodes = source.map_or(1, |source| source.nodes().max(1));
        let source = source.filter(|_| nonzero(limits.samples_per_second_max).is_some());
        let elsewhere = source.map_or(0.0, |source| source.taken_elsewhere(tenant));
        let tighter = |own: usize, limit: Option<u64>| {
            nonzero(limit).map_or(own, |limit| own.min(usize::try_from(limit).unwrap_or(usize::MAX)))
        };
        RequestLimits {
            body_bytes_max: nonzero(limits.request_bytes_max).map(|max| usize::try_from(max).unwrap_or(usize::MAX)),
            samples_max: nonzero(limits.request_samples_max),
            series_max: nonzero(limits.request_series_max),
            labels: LabelLimits {
                labels_max: tighter(labels.labels_max, limits.labels_per_series_max),
                name_bytes_max: tighter(labels.name_bytes_max, limits.label_name_bytes_max),
                value_bytes_max: tighter(labels.value_bytes_max, limits.label_value_bytes_max),
                total_bytes_max: labels.total_bytes_max,
            },
            rate: rate(&limits, nodes, elsewhere),
            process_rate: rate(&of_process, 1, 0.0),
        }
    }

    /// Checks the tenant's and the process's rate limits.
    pub(crate) fn may_send(
        &self,
        tenant: &Tenant,
        allowance: &RequestLimits,
        now: Duration,
    ) -> Result<(), RateLimited> {
        if let Some(rate) = allowance.rate {
            let mut buckets = self.buckets.lock();
            make_room(&mut buckets, tenant);
            let bucket = buckets.entry(tenant.clone()).or_insert_with(|| Bucket::full(rate, now));
            bucket.may_send(rate, now).map_err(RateLimited::Tenant)?;
        }
        let Some(rate) = allowance.process_rate else {
            return Ok(());
        };
        let mut process = self.process.lock();
        let bucket = process.get_or_insert_with(|| Bucket::full(rate, now));
        bucket.may_send(rate, now).map_err(RateLimited::Process)
    }

    /// Charges `samples` to the token buckets.
    pub(crate) fn sent(&self, tenant: &Tenant, allowance: &RequestLimits, samples: u64) {
        if allowance.rate.is_some()
            && let Some(bucket) = self.buckets.lock().get_mut(tenant)
        {
            bucket.sent(samples);
        }
        if allowance.rate.is_some()
            && let Some(source) = &self.source
        {
            source.count_accepted(tenant, samples);
        }
        if allowance.process_rate.is_some()
            && let Some(bucket) = self.process.lock().as_mut()
        {
            bucket.sent(samples);
        }
    }
}

fn make_room(buckets: &mut HashMap<Tenant, Bucket>, tenant: &Tenant) {
    if buckets.len() < BUCKETS_MAX || buckets.contains_key(tenant) {
        return;
    }
    let oldest = buckets.iter().min_by_key(|(_, bucket)| bucket.filled());
    if let Some(oldest) = oldest.map(|(tenant, _)| tenant.clone()) {
        buckets.remove(&oldest);
    }
}

/// A collector that exports tenants' sample rates and rate limits.
pub(crate) struct LimitMetrics {
    pub(crate) limits: Arc<TenantLimits>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl fmt::Debug for LimitMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LimitMetrics")
    }
}

/// One tenant's sample rate, rate limit and rejected request count, as exported in the metrics.
struct TenantRate {
    tenant: Tenant,
    sent: f64,
    max: f64,
    refused: u64,
}

impl LimitMetrics {
    fn shown(&self) -> Vec<TenantRate> {
        let now = self.clock.monotonic();
        let buckets = self.limits.buckets.lock();
        let shown = buckets.iter().map(|(tenant, bucket)| TenantRate {
            tenant: tenant.clone(),
            sent: bucket.sent_per_second(now),
            max: bucket.rate.per_second,
            refused: bucket.refused,
        });
        let mut shown: Vec<TenantRate> = shown.collect();
        drop(buckets);
        shown.sort_by(|a, b| (b.sent / b.max).total_cmp(&(a.sent / a.max)));
        shown.truncate(SHOWN_MAX);
        shown
    }
}

impl Collector for LimitMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let shown = self.shown();
        if shown.is_empty() {
            return Ok(());
        }
        type Read = fn(&TenantRate) -> f64;
        let gauges: [(&str, &str, Read); 2] = [
            (
                "narthex_receiver_tenant_samples_per_second",
                "Samples per second on this node, averaged over about ten seconds, for tenants with a rate limit",
                |shown| shown.sent,
            ),
            (
                "narthex_receiver_tenant_samples_per_second_max",
                "This node's share of the tenant's rate limit",
                |shown| shown.max,
            ),
        ];
        for (name, help, read) in gauges {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for shown in &shown {
                let labels = [("tenant", shown.tenant.as_str())];
                ConstGauge::new(read(shown)).encode(family.encode_family(&labels)?)?;
            }
        }
        let help = "Requests rejected by the tenant's rate limit";
        let name = "narthex_receiver_tenant_requests_limited";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for shown in &shown {
            let labels = [("tenant", shown.tenant.as_str())];
            ConstCounter::new(shown.refused).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixed(Limits, Limits);

    impl LimitSource for Fixed {
        fn limits(&self, tenant: &Tenant) -> Limits {
            if tenant.as_str() == "bounded" {
                self.0.clone()
            } else {
                Limits::default()
            }
        }
        fn nodes(&self) -> usize {
            2
        }
        /// Simulates other nodes that use most of the tenant's rate limit.
        fn taken_elsewhere(&self, _: &Tenant) -> f64 {
            150.0
        }
        fn of_process(&self) -> Limits {
            self.1.clone()
        }
    }

    fn limited(tenant: Limits, process: Limits) -> TenantLimits {
        TenantLimits::new(Some(Arc::new(Fixed(tenant, process))))
    }

    fn per_second(samples: u64) -> Limits {
        Limits {
            samples_per_second_max: Some(samples),
            ..Limits::default()
        }
    }

    #[test]
    fn tenant_is_limited_to_its_share_plus_a_burst() {
        let limits = limited(per_second(200), Limits::default());
        let tenant = Tenant::new("bounded").unwrap();
        let allowance = limits.allowance(&tenant, &LabelLimits::default());
        let at = Duration::from_secs;
        // The limit of 200 per second is split over two nodes, so this node gets at least 100 per second. With a
        // ten-second burst of 1,000, sending 1,500 leaves a debt of 400 after one second.
        assert_eq!(limits.may_send(&tenant, &allowance, at(0)), Ok(()));
        limits.sent(&tenant, &allowance, 1_500);
        let refused = limits.may_send(&tenant, &allowance, at(1));
        assert!(
            matches!(refused, Err(RateLimited::Tenant(wait)) if wait.as_secs() == 4),
            "{refused:?}"
        );
        assert_eq!(limits.may_send(&tenant, &allowance, at(6)), Ok(()));

        let other = Tenant::new("bystander").unwrap();
        let allowance = limits.allowance(&other, &LabelLimits::default());
        limits.sent(&other, &allowance, u64::MAX);
        assert_eq!(limits.may_send(&other, &allowance, at(1)), Ok(()));
    }

    #[test]
    fn low_priority_leaves_half_of_the_burst_to_other_requests() {
        let (limits, now) = (limited(per_second(200), Limits::default()), Duration::ZERO);
        let tenant = Tenant::new("bounded").unwrap();
        let live = limits.allowance(&tenant, &LabelLimits::default());
        let mut low = live.clone();
        low.lower_priority();
        while limits.may_send(&tenant, &low, now).is_ok() {
            limits.sent(&tenant, &low, low.samples_max.unwrap());
        }
        limits.sent(&tenant, &live, 400);
        assert_eq!(limits.may_send(&tenant, &live, now), Ok(()));
    }

    #[test]
    fn node_may_use_the_rate_that_others_leave_unused() {
        let limits = Limits {
            samples_burst_max: Some(500),
            ..per_second(200)
        };
        let found = [0.0, 30.0, 100.0, 1e9].map(|elsewhere| rate(&limits, 2, elsewhere).unwrap().per_second);
        assert_eq!(found, [200.0, 170.0, 100.0, 100.0]);
        assert_eq!(rate(&limits, 2, 0.0).unwrap().burst, 250.0);
        assert_eq!(rate(&per_second(200), 4, 0.0).unwrap().burst, 500.0);
        assert_eq!(rate(&Limits::default(), 2, 0.0), None);
    }

    #[test]
    fn process_rate_limit_is_shared_by_tenants_and_not_divided_by_nodes() {
        let limits = limited(Limits::default(), per_second(100));
        let [one, other] = ["one", "other"].map(|id| Tenant::new(id).unwrap());
        let allowance = limits.allowance(&one, &LabelLimits::default());
        let at = Duration::from_secs;
        assert_eq!(limits.may_send(&one, &allowance, at(0)), Ok(()));
        limits.sent(&one, &allowance, 1_100);
        let refused = limits.may_send(&other, &allowance, at(0));
        assert!(matches!(refused, Err(RateLimited::Process(_))), "{refused:?}");
        assert_eq!(limits.may_send(&other, &allowance, at(2)), Ok(()));
    }

    #[test]
    fn tighter_label_limit_applies_and_zero_means_unlimited() {
        let tenant = Limits {
            labels_per_series_max: Some(5),
            label_value_bytes_max: Some(u64::MAX),
            label_name_bytes_max: Some(0),
            request_samples_max: Some(0),
            request_series_max: Some(7),
            request_bytes_max: Some(10),
            ..Limits::default()
        };
        let limits = limited(tenant, Limits::default());
        let own = LabelLimits::default();
        let allowance = limits.allowance(&Tenant::new("bounded").unwrap(), &own);
        assert_eq!(allowance.labels.labels_max, 5);
        assert_eq!(allowance.labels.value_bytes_max, own.value_bytes_max);
        assert_eq!(allowance.labels.name_bytes_max, own.name_bytes_max);
        assert_eq!(
            (allowance.samples_max, allowance.series_max, allowance.body_bytes_max),
            (None, Some(7), Some(10))
        );
    }
}
