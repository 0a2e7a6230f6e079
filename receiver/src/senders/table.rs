//! A bounded table of senders.

use super::{
    log::{Allowance, Line},
    observation::{Failure, Observation, SENDER_HEADERS},
    statistics::{Rejection, Sender},
};
use super::{remedy::remedy, statistics::ExplodingSeries};
use crate::rejections::Example;
use model::{memory::Charge, tenant::Tenant, time::Timestamp};
use std::{cmp::Reverse, collections::HashMap, hash::BuildHasher as _};

/// Maximum number of senders in a table that [keeps](WhenFull::Keep) them, in total and per tenant.
const SENDERS_MAX: usize = 10_000;
pub(super) const TENANT_SENDERS_MAX: usize = 2_000;

/// Maximum number of senders in a table that [evicts](WhenFull::Evict) them.
pub(super) const EVICTING_MAX: usize = 500;

/// `SENDERS_MAX` senders may use 1/`BUDGET_DIVISOR` of the memory budget. A small budget lowers all maxima in
/// proportion.
const BUDGET_DIVISOR: usize = 16;

/// Estimated memory, in bytes, of one tracked sender including its strings, and of one rejection excluding its example
/// text.
const SENDER_BYTES: usize = 704;
const REJECTION_BYTES: usize = 192;
const SENDER_BYTES_MAX: usize = SENDER_BYTES + REASONS_MAX * (REJECTION_BYTES + EXAMPLE_BYTES_MAX);

/// A sender that has been silent for this long may be evicted to make room for a new one.
pub(super) const IDLE_MS: i64 = 15 * 60_000;

/// Number of recent rejection reasons kept per sender.
const REASONS_MAX: usize = 4;

const NAME_BYTES_MAX: usize = 120;
pub(super) const EXAMPLE_BYTES_MAX: usize = 700;

/// Length of a counting period, in milliseconds. A sender's rate is computed over the current period and the previous
/// one.
const PERIOD_MS: i64 = 60_000;

struct Tracked {
    sender: Sender,
    /// A hash of the sender's tenant or, without one, of the peer's address, which a client cannot forge.
    group: u64,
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
                .map(|rejection| REJECTION_BYTES + rejection.text_bytes())
                .sum::<usize>()
    }

    fn is_idle(&self, now: Timestamp) -> bool {
        now - self.sender.last_seen >= IDLE_MS
    }

    fn advance(&mut self, now: Timestamp) {
        let elapsed = now - self.period;
        if (PERIOD_MS..2 * PERIOD_MS).contains(&elapsed) {
            (self.period, self.counts) = (self.period + PERIOD_MS, [self.counts[1], 0]);
        } else if !(-PERIOD_MS..PERIOD_MS).contains(&elapsed) {
            (self.period, self.counts) = (now, [0; 2]);
        }
    }

    /// Adds a rejection to the sender's recent ones, and returns it.
    fn reject(&mut self, line: Line<'_>, now: Timestamp) -> &mut Rejection {
        let rejections = &mut self.sender.rejections;
        let known = rejections.iter().position(|known| known.reason == line.reason);
        let known = known.map(|index| rejections.remove(index));
        let rejection = Rejection {
            count: line.samples.map_or(1, |(count, _)| count) + known.as_ref().map_or(0, |known| known.count),
            reason: line.reason.to_owned(),
            last_at: now,
            example: line.example.text.to_owned(),
            fix: remedy(line.reason, line.example).into(),
            explosion: line.example.explosion.map(|explosion| ExplodingSeries {
                text: explosion.metric.clone(),
                metric: explosion.metric.clone(),
                label: explosion.label.clone(),
            }),
            logged_at: known.and_then(|known| known.logged_at),
        };
        rejections.truncate(REASONS_MAX - 1);
        rejections.insert(0, rejection);
        &mut rejections[0]
    }

    /// Records how `request` failed. Returns the lines that are due for the log.
    #[cold]
    fn fail<'a>(&mut self, request: &Observation<'a>, allowance: &mut Allowance) -> Vec<Line<'a>> {
        let line = |reason, samples, example: Example<'a>| Line {
            is_warning: false,
            reason,
            samples,
            example: Example {
                text: example.text[..example.text.floor_char_boundary(EXAMPLE_BYTES_MAX)].trim_end(),
                ..example
            },
        };
        let rejected = request.rejections.into_iter().flat_map(|rejections| {
            let reasons = rejections.counts().zip(rejections.examples());
            reasons.map(|((reason, count), (at, example))| (line(reason, Some((count, at)), example), true))
        });
        let failed = request.failure.map(|(failure, example)| match failure {
            Failure::Refused(cause) => (line(cause.id(), None, example), true),
            Failure::Notice(reason) => (line(reason, None, example), false),
            Failure::Warning(reason) => (
                Line {
                    is_warning: true,
                    ..line(reason, None, example)
                },
                true,
            ),
        });
        let mut due = Vec::new();
        for (line, is_logged) in rejected.chain(failed) {
            let rejection = self.reject(line, request.now);
            if is_logged && allowance.take(rejection.logged_at, request.now) {
                rejection.logged_at = Some(request.now);
                due.push(line);
            }
        }
        due
    }
}

/// What a full table does when a new sender arrives.
#[derive(Clone, Copy)]
pub(super) enum WhenFull {
    /// The table keeps all senders that are not idle, and may not track the new sender.
    Keep,
    /// The table evicts a sender.
    Evict,
}

/// The lines to log for a request, with their sender. They are written after the table is unlocked.
pub(super) type Due<'a> = Option<Box<(Sender, Vec<Line<'a>>)>>;

/// The table has no room for a sender.
pub(super) struct Full;

#[derive(Default)]
pub(super) struct Table {
    hasher: foldhash::quality::RandomState,
    by_hash: HashMap<u64, Tracked, foldhash::fast::RandomState>,
    /// The number of senders in each [group](Tracked::group).
    by_group: HashMap<u64, usize, foldhash::fast::RandomState>,
    swept_at: Timestamp,
    /// The last time at which a sender that was not idle was left out or evicted.
    overflowed_at: Option<Timestamp>,
    allowance: Allowance,
    charge: Option<Charge>,
}

impl Table {
    /// Creates a table whose size limit is derived from the budget of `charge`, and whose usage is charged to it.
    pub(super) fn new(charge: Charge) -> Self {
        Self {
            charge: Some(charge),
            ..Self::default()
        }
    }

    /// Lowers `max` in proportion to the memory budget.
    fn scaled(&self, max: usize) -> usize {
        let limit = (self.charge.as_ref()).map_or(usize::MAX, |charge| charge.budget().limit());
        max * SENDERS_MAX.min(limit / BUDGET_DIVISOR / SENDER_BYTES_MAX) / SENDERS_MAX
    }

    fn recharge(&self, before: usize, after: usize) {
        if let Some(charge) = &self.charge {
            charge.set((charge.bytes() + after).saturating_sub(before));
        }
    }

    fn remove(&mut self, key: u64) {
        let Some(tracked) = self.by_hash.remove(&key) else {
            return;
        };
        self.recharge(tracked.bytes(), 0);
        match self.by_group.get_mut(&tracked.group) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.by_group.remove(&tracked.group)),
        }
    }

    /// Makes room for a new sender of `group` by removing idle senders.
    fn sweep(&mut self, group: u64, now: Timestamp) -> Result<(), Full> {
        let (max, group_max) = (self.scaled(SENDERS_MAX), self.scaled(TENANT_SENDERS_MAX));
        let is_full = |table: &Self| table.by_hash.len() >= max || table.by_group.get(&group) >= Some(&group_max);
        if is_full(self) && now.abs_diff(self.swept_at) >= PERIOD_MS as u64 {
            self.swept_at = now;
            let idle = self.by_hash.iter().filter(|(_, tracked)| tracked.is_idle(now));
            for key in Vec::from_iter(idle.map(|(key, _)| *key)) {
                self.remove(key);
            }
        }
        if is_full(self) {
            self.overflowed_at = Some(now);
            return Err(Full);
        }
        Ok(())
    }

    /// Makes room for a new sender by removing an idle one, or else the least recent one of the largest group. A flood
    /// from one tenant or address therefore displaces only its own entries.
    fn evict(&mut self, now: Timestamp) {
        if self.by_hash.len() < self.scaled(EVICTING_MAX) {
            return;
        }
        let evicted = self.by_hash.iter().max_by_key(|(_, tracked)| {
            let size = self.by_group.get(&tracked.group);
            (tracked.is_idle(now), size, Reverse(tracked.sender.last_seen))
        });
        if let Some((&key, tracked)) = evicted {
            if !tracked.is_idle(now) {
                self.overflowed_at = Some(now);
            }
            self.remove(key);
        }
    }

    /// Makes room for the new `sender`, and adds it.
    #[cold]
    fn admit(&mut self, (key, group): (u64, u64), sender: Sender, when_full: WhenFull) -> Result<&mut Tracked, Full> {
        let now = sender.last_seen;
        match when_full {
            WhenFull::Keep => self.sweep(group, now)?,
            WhenFull::Evict => self.evict(now),
        }
        *self.by_group.entry(group).or_default() += 1;
        self.recharge(0, SENDER_BYTES);
        Ok(self.by_hash.entry(key).or_insert(Tracked {
            sender,
            group,
            first_seen: now,
            period: now,
            counts: [0; 2],
        }))
    }

    /// Adds a request to the statistics of its sender.
    pub(super) fn record<'a>(&mut self, request: &Observation<'a>, when_full: WhenFull) -> Result<Due<'a>, Full> {
        let header = |name| request.headers.get(name).map_or(&[][..], |value| value.as_bytes());
        let [agent, forwarded, credential] = SENDER_HEADERS.map(header);
        let forwarded = forwarded.split(|byte| *byte == b',').next().unwrap_or_default();
        let peer = request.peer.filter(|_| forwarded.is_empty());
        let (tenant, now) = (request.tenant.map_or("", Tenant::as_str), request.now);
        let key = self
            .hasher
            .hash_one((tenant, agent, forwarded, peer, credential, request.protocol));
        let tracked = match self.by_hash.get_mut(&key) {
            // Compare the tenant too, so that a hash collision cannot reveal one tenant's series to another.
            Some(tracked) if tracked.sender.tenant == tenant => tracked,
            Some(_) => return Err(Full),
            None => {
                let text =
                    |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(NAME_BYTES_MAX)]).into_owned();
                let sender = Sender {
                    tenant: tenant.to_owned(),
                    address: peer.map_or_else(|| text(forwarded), |peer| peer.to_canonical().to_string()),
                    agent: text(agent),
                    credential: text(credential),
                    protocol: request.protocol.to_owned(),
                    last_seen: now,
                    ..Sender::default()
                };
                let group = (tenant, request.peer.filter(|_| tenant.is_empty()));
                self.admit((key, self.hasher.hash_one(group)), sender, when_full)?
            }
        };
        tracked.advance(now);
        tracked.counts[1] += request.stored;
        let sender = &mut tracked.sender;
        sender.last_seen = now;
        sender.requests += 1;
        sender.samples += request.stored;
        sender.lag_ms = request.last_sample.map(|at| now.saturating_sub(at)).or(sender.lag_ms);
        Ok(request.has_failed().then(|| self.fail(key, request)).flatten())
    }

    #[cold]
    fn fail<'a>(&mut self, key: u64, request: &Observation<'a>) -> Due<'a> {
        let tracked = self.by_hash.get_mut(&key)?;
        let before = tracked.bytes();
        let lines = tracked.fail(request, &mut self.allowance);
        let after = tracked.bytes();
        let due = (!lines.is_empty()).then(|| Box::new((tracked.sender.clone(), lines)));
        self.recharge(before, after);
        due
    }

    /// Calls `visit` for each sender. Returns whether some recent senders are missing for lack of room.
    pub(super) fn for_each(&mut self, now: Timestamp, mut visit: impl FnMut(&Sender)) -> bool {
        for tracked in self.by_hash.values_mut() {
            tracked.advance(now);
            // Use a minimum time span, so that a sender's first request does not look like a burst.
            let millis = (now - tracked.first_seen.max(tracked.period - PERIOD_MS)).max(PERIOD_MS / 4);
            tracked.sender.samples_per_second = (tracked.counts[0] + tracked.counts[1]) as f64 * 1000.0 / millis as f64;
            visit(&tracked.sender);
        }
        self.overflowed_at.is_some_and(|at| now - at < IDLE_MS)
    }

    /// Drops the texts of the tenant's rejections up to `until`.
    pub(super) fn erase_examples(&mut self, tenant: &str, until: Timestamp) {
        let mut freed = 0;
        let own = self
            .by_hash
            .values_mut()
            .filter(|tracked| tracked.sender.tenant == tenant);
        for rejection in own.flat_map(|tracked| &mut tracked.sender.rejections) {
            if rejection.last_at <= until {
                freed += rejection.text_bytes();
                (rejection.example, rejection.explosion) = (String::new(), None);
            }
        }
        self.recharge(freed, 0);
    }
}
