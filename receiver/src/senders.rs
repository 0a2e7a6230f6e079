//! Tracks each sender that writes to this node: its sample rate and its rejections. Tracking costs one hash lookup per
//! request.

use crate::rejections::Rejections;
use http::{HeaderMap, header};
use model::{
    memory::{Budget, Charge, Consumer},
    tenant::Tenant,
    time::Timestamp,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{collections::HashMap, hash::BuildHasher as _, net::IpAddr, sync::Arc};

/// Maximum number of senders that a node tracks, in total and per tenant.
const SENDERS_MAX: usize = 10_000;
const TENANT_SENDERS_MAX: usize = 2_000;

/// The sender table may use 1/`BUDGET_DIVISOR` of the memory budget. A small budget therefore lowers `SENDERS_MAX` and
/// `TENANT_SENDERS_MAX`.
const BUDGET_DIVISOR: usize = 16;

/// Estimated memory, in bytes, of one tracked sender including its strings, and of one rejection excluding its example
/// text.
const SENDER_BYTES: usize = 640;
const REJECTION_BYTES: usize = 96;
const SENDER_BYTES_MAX: usize = SENDER_BYTES + REASONS_MAX * (REJECTION_BYTES + EXAMPLE_BYTES_MAX);

/// A sender that has been silent for this long may be evicted to make room for a new one.
const IDLE_MS: i64 = 15 * 60_000;

/// Number of recent rejection reasons kept per sender.
const REASONS_MAX: usize = 4;

const NAME_BYTES_MAX: usize = 120;
const EXAMPLE_BYTES_MAX: usize = 700;

/// Length of a counting period, in milliseconds. A sender's rate is computed over the current period and the previous
/// one.
const PERIOD_MS: i64 = 60_000;

/// The rejection reason recorded for a request that was refused as a whole.
pub const REFUSED: &str = "request_refused";

/// The rejection reason recorded for a request that failed temporarily and may be retried.
pub const UNAVAILABLE: &str = "unavailable";

/// The rejections of one sender for one reason.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Rejection {
    /// The id of a [`model::verdict::Reason`], `invalid_input`, [`REFUSED`] or [`UNAVAILABLE`].
    pub reason: String,
    /// Number of rejected samples, or of requests if whole requests failed.
    pub count: u64,
    /// The time of the most recent rejection for this reason.
    pub last_at: Timestamp,
    /// The message that the sender received.
    pub example: String,
}

/// The statistics of one sender, which is identified by its tenant, address, user agent and protocol.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Sender {
    /// The tenant id. Empty if the request named no valid tenant.
    pub tenant: String,
    /// The first address in `X-Forwarded-For`, or else the peer's address. Empty for writes from rule evaluation and
    /// from Thanos's gRPC API.
    pub address: String,
    /// The sender's `User-Agent` header.
    pub agent: String,
    /// The protocol, as in the `version` label of the request metrics.
    pub protocol: String,
    /// Samples stored per second, over the last one to two minutes.
    pub samples_per_second: f64,
    /// How old the last sample of the sender's last request was when it arrived.
    pub lag_ms: Option<i64>,
    /// The time at which the sender's last request ended.
    pub last_seen: Timestamp,
    /// Number of requests since the node started tracking this sender.
    pub requests: u64,
    /// Number of samples stored since the node started tracking this sender.
    pub samples: u64,
    /// The sender's rejections by reason, most recent first.
    pub rejections: Vec<Rejection>,
}

struct Tracked {
    sender: Sender,
    first_seen: Timestamp,
    /// The start of the current period for counting this sender's samples.
    period: Timestamp,
    /// Number of samples stored in the previous period and in the current one.
    counts: [u64; 2],
}

impl Tracked {
    fn bytes(&self) -> usize {
        let rejections = self.sender.rejections.iter();
        SENDER_BYTES
            + rejections
                .map(|rejection| REJECTION_BYTES + rejection.example.len())
                .sum::<usize>()
    }

    fn advance(&mut self, now: Timestamp) {
        let elapsed = now - self.period;
        if (PERIOD_MS..2 * PERIOD_MS).contains(&elapsed) {
            (self.period, self.counts) = (self.period + PERIOD_MS, [self.counts[1], 0]);
        } else if !(-PERIOD_MS..PERIOD_MS).contains(&elapsed) {
            (self.period, self.counts) = (now, [0; 2]);
        }
    }

    #[cold]
    fn reject(&mut self, reason: &str, count: u64, example: &str, now: Timestamp) {
        let rejections = &mut self.sender.rejections;
        let known = rejections.iter().position(|known| known.reason == reason);
        let rejection = Rejection {
            count: count + known.map_or(0, |index| rejections.remove(index).count),
            reason: reason.to_owned(),
            last_at: now,
            example: example[..example.floor_char_boundary(EXAMPLE_BYTES_MAX)].to_owned(),
        };
        rejections.truncate(REASONS_MAX - 1);
        rejections.insert(0, rejection);
    }
}

/// The sender and the outcome of one request.
pub(crate) struct Observation<'a> {
    pub(crate) tenant: Option<&'a Tenant>,
    pub(crate) peer: Option<IpAddr>,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) protocol: &'static str,
    pub(crate) now: Timestamp,
    pub(crate) stored: u64,
    /// The timestamp of the request's last sample.
    pub(crate) last_sample: Option<Timestamp>,
    /// How the request failed, or `None` if it succeeded.
    pub(crate) failure: Option<Failure<'a>>,
}

pub(crate) enum Failure<'a> {
    Samples(&'a Rejections),
    /// The whole request failed, with this reason and response text.
    Request(&'static str, &'a str),
}

#[derive(Default)]
struct Table {
    by_hash: HashMap<u64, Tracked, foldhash::fast::RandomState>,
    by_tenant: HashMap<String, usize>,
    swept_at: Timestamp,
    /// The last time at which a new sender could not be tracked because the table was full.
    overflowed_at: Option<Timestamp>,
    charge: Option<Charge>,
}

impl Table {
    /// Reserves room for a new sender of `tenant`, evicting idle senders if necessary. Returns false if there is no
    /// room.
    #[cold]
    fn admit(&mut self, tenant: &str, now: Timestamp) -> bool {
        let limit = self
            .charge
            .as_ref()
            .map_or(usize::MAX, |charge| charge.budget().limit());
        let max = SENDERS_MAX.min(limit / BUDGET_DIVISOR / SENDER_BYTES_MAX);
        let is_full = |table: &Self| {
            table.by_hash.len() >= max || table.by_tenant.get(tenant) >= Some(&(max * TENANT_SENDERS_MAX / SENDERS_MAX))
        };
        if is_full(self) && now.abs_diff(self.swept_at) >= PERIOD_MS as u64 {
            self.swept_at = now;
            self.by_hash
                .retain(|_, tracked| now - tracked.sender.last_seen < IDLE_MS);
            self.by_tenant.clear();
            self.charge
                .iter()
                .for_each(|charge| charge.set(self.by_hash.values().map(Tracked::bytes).sum()));
            for tracked in self.by_hash.values() {
                *self.by_tenant.entry(tracked.sender.tenant.clone()).or_default() += 1;
            }
        }
        if is_full(self) {
            self.overflowed_at = Some(now);
            return false;
        }
        *self.by_tenant.entry(tenant.to_owned()).or_default() += 1;
        self.charge.iter().for_each(|charge| charge.grow(SENDER_BYTES));
        true
    }
}

/// The senders of one node.
#[derive(Default)]
pub struct Senders {
    hasher: foldhash::quality::RandomState,
    table: Mutex<Table>,
}

// `Senders` was unwind safe in earlier releases, and dependent programs may rely on that.
impl std::panic::UnwindSafe for Senders {}

impl Senders {
    /// Creates a sender table whose size limit is derived from `memory` and whose usage is charged to it.
    pub(crate) fn new(memory: &Arc<Budget>) -> Self {
        let senders = Self::default();
        senders.table.lock().charge = Some(memory.charge(Consumer::Connections));
        senders
    }

    pub(crate) fn observe(&self, request: &Observation<'_>) {
        let header = |name| request.headers.get(name).map_or(&[][..], |value| value.as_bytes());
        let agent = header(header::USER_AGENT);
        let forwarded = header(const { http::HeaderName::from_static("x-forwarded-for") });
        let forwarded = forwarded.split(|byte| *byte == b',').next().unwrap_or_default();
        let peer = request.peer.filter(|_| forwarded.is_empty());
        let (tenant, now) = (request.tenant.map_or("", Tenant::as_str), request.now);
        let key = self.hasher.hash_one((tenant, agent, forwarded, peer, request.protocol));
        let mut table = self.table.lock();
        let tracked = match table.by_hash.get_mut(&key) {
            // Compare the tenant too, so that a hash collision cannot reveal one tenant's series to another.
            Some(tracked) if tracked.sender.tenant == tenant => tracked,
            Some(_) => return,
            None => {
                if !table.admit(tenant, now) {
                    return;
                }
                let text =
                    |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(NAME_BYTES_MAX)]).into_owned();
                let sender = Sender {
                    tenant: tenant.to_owned(),
                    address: peer.map_or_else(|| text(forwarded), |peer| peer.to_canonical().to_string()),
                    agent: text(agent),
                    protocol: request.protocol.to_owned(),
                    ..Sender::default()
                };
                table.by_hash.entry(key).or_insert(Tracked {
                    sender,
                    first_seen: now,
                    period: now,
                    counts: [0; 2],
                })
            }
        };
        tracked.advance(now);
        tracked.counts[1] += request.stored;
        let sender = &mut tracked.sender;
        sender.last_seen = now;
        sender.requests += 1;
        sender.samples += request.stored;
        sender.lag_ms = request.last_sample.map(|at| now.saturating_sub(at)).or(sender.lag_ms);
        let Some(failure) = &request.failure else { return };
        let before = tracked.bytes();
        match failure {
            Failure::Request(reason, text) => tracked.reject(reason, 1, text.trim_end(), now),
            Failure::Samples(rejections) => {
                for ((reason, count), example) in rejections.counts().zip(rejections.examples()) {
                    tracked.reject(reason, count, example, now);
                }
            }
        }
        let after = tracked.bytes();
        if let Some(charge) = &table.charge {
            charge.set((charge.bytes() + after).saturating_sub(before));
        }
    }

    /// Calls `visit` for each sender. Returns whether some recent senders are not tracked for lack of room.
    pub fn for_each(&self, now: Timestamp, mut visit: impl FnMut(&Sender)) -> bool {
        let mut table = self.table.lock();
        for tracked in table.by_hash.values_mut() {
            tracked.advance(now);
            // Use a minimum time span, so that a sender's first request does not look like a burst.
            let millis = (now - tracked.first_seen.max(tracked.period - PERIOD_MS)).max(PERIOD_MS / 4);
            tracked.sender.samples_per_second = (tracked.counts[0] + tracked.counts[1]) as f64 * 1000.0 / millis as f64;
            visit(&tracked.sender);
        }
        table.overflowed_at.is_some_and(|at| now - at < IDLE_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn send(senders: &Senders, tenant: &str, agent: usize, now: Timestamp, failure: Option<Failure<'_>>) {
        senders.observe(&Observation {
            tenant: Some(&Tenant::new(tenant).unwrap()),
            peer: None,
            headers: &HeaderMap::from_iter([(header::USER_AGENT, agent.into())]),
            protocol: "1.0",
            now,
            stored: 1000,
            last_sample: Some(now - 7),
            failure,
        });
    }

    fn list(senders: &Senders, now: Timestamp) -> (Vec<Sender>, bool) {
        let mut all = Vec::new();
        let overflowed = senders.for_each(now, |sender| all.push(sender.clone()));
        (all, overflowed)
    }

    #[test]
    fn sender_rate_covers_the_last_two_minutes_and_only_recent_rejection_reasons_are_kept() {
        let senders = Senders::default();
        (0..300).for_each(|second| send(&senders, "a", 0, second * 1000, None));
        let sender = list(&senders, 300_000).0.remove(0);
        assert_eq!((sender.samples_per_second, sender.lag_ms), (1000.0, Some(7)));
        assert_eq!(list(&senders, 500_000).0[0].samples_per_second, 0.0);
        for reason in ["a", "b", "c", "d", "b", "e"] {
            send(
                &senders,
                "a",
                0,
                500_000,
                Some(Failure::Request(reason, &"é".repeat(1000))),
            );
        }
        let rejections = list(&senders, 500_000).0.remove(0).rejections;
        let counts = Vec::from_iter(rejections.iter().map(|one| (&*one.reason, one.count)));
        assert_eq!(counts, [("e", 1), ("b", 2), ("d", 1), ("c", 1)]);
        assert_eq!(rejections[0].example.len(), EXAMPLE_BYTES_MAX);
    }

    #[test]
    fn one_tenant_cannot_fill_the_sender_table_and_idle_senders_are_evicted() {
        let senders = Senders::default();
        (0..3000).for_each(|agent| send(&senders, "a", agent, 0, None));
        send(&senders, "b", 0, 0, None);
        let (all, overflowed) = list(&senders, 0);
        assert_eq!((all.len(), overflowed), (TENANT_SENDERS_MAX + 1, true));
        send(&senders, "a", 5000, IDLE_MS, None);
        let (all, overflowed) = list(&senders, IDLE_MS);
        assert_eq!((all.len(), &*all[0].agent, overflowed), (1, "5000", false));
    }
}
