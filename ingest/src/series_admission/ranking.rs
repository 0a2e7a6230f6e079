//! Ranks the pairs of job and metric family under a limit by their young series.
//!
//! The ranking is estimated from a sample whenever a batch meets the limit, so its cost does not depend on the size of
//! an explosion.

use super::family::{SUFFIXES, family_of, group_of, hash_of, is_bound};
use crate::head::{
    Head,
    index::Index,
    shard::{SHARD_SLOTS, Shard},
};
use hashbrown::{HashMap, HashSet};
use model::{
    label::{Labels, METRIC_NAME},
    matcher::Matcher,
    time::Timestamp,
};
use roaring::RoaringBitmap;
use std::{cmp::Reverse, collections::BTreeMap, hash::BuildHasher as _};

const JOB: &str = "job";

/// The number of series that are sampled.
const SAMPLE_MAX: u64 = 4096;

/// A pair's series are closed only while it leads by this fraction of all series, and by a minimum number. Pairs of
/// similar size would otherwise displace each other in turn.
const LEAD_PART: f64 = 0.02;
const LEAD_MIN: f64 = 16.0;

/// An eighth of the young series are listed for closing at once, but at least this many.
const LISTED_MIN: usize = 16_384;

/// The maximum length of a name in messages and metrics.
const SHOWN_BYTES_MAX: usize = 100;

/// The hash of a tenant, a job and a metric family. Series without a job count as one job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Pair(u64);

impl Pair {
    fn new(tenant: u32, job: Option<&str>, metric: Option<&str>) -> Self {
        let names = (tenant, job.unwrap_or_default(), family_of(metric.unwrap_or_default()));
        Self(foldhash::quality::FixedState::default().hash_one(names))
    }

    pub(super) fn of(tenant: u32, labels: &Labels) -> Self {
        Self::new(tenant, labels.get(JOB), labels.get(METRIC_NAME))
    }
}

/// How a series counts under a limit.
pub(super) enum Standing {
    Uncounted,
    Established,
    /// It began at this time.
    Young(Timestamp),
}

/// A pair with enough series to lead.
#[derive(Debug)]
pub(super) struct Leader {
    pub(super) pair: Pair,
    pub(super) tenant: u32,
    /// The slots of its sampled series.
    slots: Vec<u32>,
}

/// What a refusal says about a pair.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Name {
    pub(super) job: String,
    pub(super) metric: String,
    /// The label with the most values.
    pub(super) label: String,
}

/// A series that may be closed. The greatest by `Ord` is closed first, and all owners use the same order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Closable {
    /// The start time and hash of the series' histogram or summary, or else of the series itself.
    pub(super) unit: (Timestamp, u64),
    pub(super) number: u64,
    pub(super) slot: u32,
}

#[derive(Debug)]
pub(super) struct Ranking {
    young: HashMap<Pair, f64>,
    established: HashMap<Pair, f64>,
    leaders: Vec<Leader>,
    lead: f64,
    /// The number of series that each sampled one stands for.
    weight: f64,
}

impl Ranking {
    /// Samples `slots`, or the whole head. The caller must not hold the index lock here or in any method.
    pub(super) fn new(
        head: &Head,
        slots: Option<&RoaringBitmap>,
        standing: impl Fn(&Shard, usize) -> Standing,
    ) -> Self {
        let total = slots.map_or((head.shards().len() * SHARD_SLOTS) as u64, RoaringBitmap::len);
        let (size, index) = (total.min(SAMPLE_MAX), head.index.read());
        let (mut counted, mut sampled) = (0.0, BTreeMap::<(Pair, u32), Vec<u32>>::new());
        let (mut young, mut established) = (HashMap::new(), HashMap::new());
        let weight = total as f64 / size as f64;
        for stratum in 0..size {
            // Vary the offset within each equal part of the list, because requests repeat their metrics periodically.
            let (from, to) = (stratum * total / size, (stratum + 1) * total / size);
            let rank = (from + (stratum.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % (to - from)) as u32;
            let slot = slots.and_then(|slots| slots.select(rank)).unwrap_or(rank);
            let read =
                |shard: &mut Shard, row| Some((shard.series(row, index.number(slot))?.tenant, standing(shard, row)));
            let (tenant, counts) = match head.with(slot, read).flatten() {
                None | Some((_, Standing::Uncounted)) => continue,
                Some((tenant, Standing::Established)) => (tenant, &mut established),
                Some((tenant, Standing::Young(_))) => (tenant, &mut young),
            };
            let pair = Pair::new(tenant, index.value(slot, JOB), index.value(slot, METRIC_NAME));
            *counts.entry(pair).or_default() += weight;
            sampled.entry((pair, tenant)).or_default().push(slot);
            counted += weight;
        }
        let lead = LEAD_MIN.max(counted * LEAD_PART);
        sampled.retain(|_, slots| slots.len() as f64 * weight > lead);
        let leaders = sampled
            .into_iter()
            .map(|((pair, tenant), slots)| Leader { pair, tenant, slots });
        Self {
            leaders: leaders.collect(),
            young,
            established,
            lead,
            weight,
        }
    }

    fn young(&self, pair: Pair) -> f64 {
        self.young.get(&pair).copied().unwrap_or(0.0)
    }

    pub(super) fn count_admitted(&mut self, pair: Pair, series: u64) {
        *self.young.entry(pair).or_default() += series as f64;
    }

    /// Records that a pair has lost young series, or with 0 that it has none left.
    pub(super) fn count_closed(&mut self, pair: Pair, series: usize) {
        let young = self.young.entry(pair).or_default();
        *young = if series == 0 {
            0.0
        } else {
            (*young - series as f64).max(0.0)
        };
    }

    pub(super) fn has_young(&self) -> bool {
        self.young.values().any(|series| *series > 0.0)
    }

    /// Returns the pair with the most young series, if they outnumber all series of `rival`. So a pair whose series are
    /// established cannot have others' series closed to make room for more.
    pub(super) fn leader_over(&self, rival: Option<Pair>) -> Option<&Leader> {
        let size = |leader: &Leader| self.young(leader.pair);
        let largest = self
            .leaders
            .iter()
            .max_by(|one, other| size(one).total_cmp(&size(other)))?;
        let (ahead, behind) = (
            size(largest),
            rival.map_or(0.0, |rival| {
                self.young(rival) + self.established.get(&rival).unwrap_or(&0.0)
            }),
        );
        // Three standard deviations of the estimated difference.
        let error = 3.0 * ((ahead + behind) * (self.weight - 1.0)).sqrt();
        (ahead > behind + self.lead + error).then_some(largest)
    }

    /// Returns the entry of `pair` among the leaders, unless another pair leads over it.
    pub(super) fn leading(&self, pair: Pair) -> Option<&Leader> {
        self.leader(Some(pair))
            .filter(|_| self.leader_over(Some(pair)).is_none())
    }

    pub(super) fn leader(&self, pair: Option<Pair>) -> Option<&Leader> {
        self.leaders.iter().find(|leader| Some(leader.pair) == pair)
    }
}

impl Leader {
    pub(super) fn name(&self, index: &Index) -> Name {
        let pairs = HashSet::<_>::from_iter(self.slots.iter().flat_map(|slot| index.pairs(*slot)));
        let mut values = BTreeMap::<&str, usize>::new();
        pairs
            .iter()
            .for_each(|(name, _)| *values.entry(index.text(*name)).or_default() += 1);
        values.retain(|name, values| *values > 1 && !is_bound(name));
        let label = values.into_iter().min_by_key(|(_, values)| Reverse(*values));
        let shown = |text: &str| text[..text.floor_char_boundary(SHOWN_BYTES_MAX)].to_owned();
        let value = |name| shown(index.value(self.slots[0], name).unwrap_or_default());
        Name {
            job: value(JOB),
            metric: value(METRIC_NAME),
            label: shown(label.map_or(METRIC_NAME, |(name, _)| name)),
        }
    }

    /// Returns the slots of the pair's series.
    pub(super) fn find(&self, head: &Head) -> RoaringBitmap {
        let (tenant, job, family) = {
            let index = head.index.read();
            let value = |name| index.value(self.slots[0], name).unwrap_or_default();
            let tenant = index.tenants()[self.tenant as usize].tenant.clone();
            (
                tenant,
                Matcher::equal(JOB, value(JOB)),
                family_of(value(METRIC_NAME)).to_owned(),
            )
        };
        let metrics = SUFFIXES.iter().chain(&[""]).map(|suffix| format!("{family}{suffix}"));
        let mut slots = RoaringBitmap::new();
        for metric in metrics.filter(|metric| family_of(metric) == family) {
            let matchers = [Matcher::equal(METRIC_NAME, &metric), job.clone()];
            slots |= head.find(&tenant, &matchers).exact(head).0;
        }
        slots
    }
}

/// Lists the youngest series among `slots`.
pub(super) fn list(head: &Head, slots: &RoaringBitmap, standing: impl Fn(&Shard, usize) -> Standing) -> Vec<Closable> {
    let mut times = Vec::new();
    let slots = head.filter(slots, |shard, row| match standing(shard, row) {
        Standing::Young(began) => {
            times.push(began);
            true
        }
        Standing::Uncounted | Standing::Established => false,
    });
    let mut young = Vec::from_iter(times.into_iter().zip(slots));
    if let Some(skipped) = young.len().checked_sub(LISTED_MIN.max(young.len() / 8)) {
        let (oldest, _) = *young.select_nth_unstable(skipped).1;
        young.retain(|(began, _)| *began >= oldest);
    }
    young.sort_unstable();
    let (index, mut units) = (head.index.read(), HashMap::with_capacity(young.len()));
    let closable = |(began, slot)| {
        let hash = group_of(index.texts(slot)).unwrap_or_else(|| hash_of(index.texts(slot)));
        let (unit, number) = ((*units.entry(hash).or_insert(began), hash), index.number(slot));
        Closable { unit, number, slot }
    };
    let mut listed = Vec::from_iter(young.into_iter().map(closable));
    listed.sort_unstable();
    listed
}
