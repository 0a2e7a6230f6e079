//! Finds the growth that filled a limit: what the newest series have in common, and where that began.
//!
//! Series numbers increase, so a sample of the index shows recent growth. The search needs no state of its own, and its
//! cost does not depend on how many metrics or values an explosion creates. It runs only at a limit, where some series
//! must be refused anyway, so it does not try to tell an explosion from a large rollout.

use super::{
    family::{family_of, is_bound},
    pattern::{Pattern, is_small},
};
use crate::head::{
    Head,
    chunk::{FLAG_FREE, MARK_INACTIVE},
    index::Index,
    shard::{SHARD_SLOTS, Shard},
};
use model::{label::METRIC_NAME, time::Timestamp};
use std::{cmp::Reverse, collections::BTreeMap};

/// The number of series that a search samples, and of labels that it reads from each.
const SAMPLE_MAX: u64 = 4096;
const LABELS_MAX: usize = 64;

/// The fewest sampled series that make a growth, and the fewest values of a label that explodes.
const ROWS_MIN: usize = 16;
const VALUES_MIN: usize = 8;

/// The number of labels, and of metrics, that a search tries.
const GUESSES_MAX: usize = 8;

/// A growth ends, going back in time, where none of its series began for this long.
const PAUSE_MS: i64 = 10 * 60_000;

/// The newest series that match a pattern.
#[derive(Debug)]
pub(super) struct Growth {
    pub(super) tenant: u32,
    pub(super) pattern: Pattern,
    /// The number of the oldest series that belongs to the growth.
    pub(super) from: u64,
    /// Whether the growth has a fifth of the searched series.
    pub(super) is_large: bool,
}

struct Row {
    slot: u32,
    number: u64,
    tenant: u32,
    began: Timestamp,
}

/// A uniform sample of series, newest first.
pub(super) struct Sample<'a> {
    index: &'a Index,
    rows: Vec<Row>,
}

impl<'a> Sample<'a> {
    /// Samples the active series of one tenant or of all, or with `has_inactive` all their series in the head.
    pub(super) fn new(head: &Head, index: &'a Index, tenant: Option<u32>, has_inactive: bool) -> Self {
        let slots = tenant.map(|tenant| index.tenants()[tenant as usize].postings.all());
        let total = slots.map_or((head.shards().len() * SHARD_SLOTS) as u64, |slots| slots.len());
        let size = total.min(SAMPLE_MAX);
        // Pick one series from each equal part of the list. Vary the offset, because requests repeat their metrics
        // periodically.
        let slot = |stratum: u64| {
            let (from, to) = (stratum * total / size, (stratum + 1) * total / size);
            let rank = (from + (stratum.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % (to - from)) as u32;
            slots.map_or(Some(rank), |slots| slots.select(rank))
        };
        let row = |slot| {
            let read = |shard: &mut Shard, row: usize| {
                let hot = shard.hot.get(row).filter(|hot| hot.flags & FLAG_FREE == 0)?;
                (has_inactive || hot.marks & MARK_INACTIVE == 0).then(|| Row {
                    slot,
                    number: hot.number,
                    tenant: hot.tenant,
                    began: shard.began(row),
                })
            };
            head.with(slot, read).flatten()
        };
        let mut rows: Vec<Row> = (0..size).filter_map(slot).filter_map(row).collect();
        rows.sort_unstable_by_key(|row| Reverse(row.number));
        Self { index, rows }
    }

    /// Returns the growth of the tenant that has most of the newest series. `time` gives a tenant's current time.
    pub(super) fn by_tenant(&self, time: impl Fn(u32) -> Timestamp) -> Option<Growth> {
        let tenant = *by_frequency(self.newest().map(|row| row.tenant)).first()?;
        self.growth(tenant, Pattern::Tenant, time(tenant))
    }

    /// Returns the growth among the series of `tenant`, whose current time is `time`, apart from those that are `known`.
    pub(super) fn by_pattern(mut self, tenant: u32, time: Timestamp, known: &[&Pattern]) -> Option<Growth> {
        let index = self.index;
        let is_known = |row: &Row| known.iter().any(|known| known.covers_slot(index, tenant, row.slot));
        self.rows.retain(|row| !is_known(row));
        let labels = self.by_variety(self.newest());
        let by_label = labels
            .iter()
            .take(GUESSES_MAX)
            .filter(|(_, values)| *values >= VALUES_MIN);
        let by_label = by_label.filter_map(|(label, _)| match *label {
            METRIC_NAME => self.growth(tenant, self.names(tenant), time),
            label => self.by_label(tenant, label, time),
        });
        let metrics = by_frequency(self.newest().map(|row| self.metric(row)));
        let by_metric = metrics.iter().take(GUESSES_MAX);
        let by_metric = by_metric.filter_map(|metric| self.growth(tenant, self.of_metric(metric), time));
        by_label.chain(by_metric).next()
    }

    /// Returns the newest quarter of the sample, from which patterns are guessed.
    fn newest(&self) -> impl Iterator<Item = &Row> + Clone {
        self.rows.iter().take((self.rows.len() / 4).max(ROWS_MIN))
    }

    fn metric(&self, row: &Row) -> &'a str {
        self.index.value(row.slot, METRIC_NAME).unwrap_or_default()
    }

    /// Returns the label names of `rows` with their number of values, the most varied first.
    fn by_variety<'r>(&self, rows: impl Iterator<Item = &'r Row>) -> Vec<(&'a str, usize)> {
        let pairs = counts(rows.flat_map(|row| self.index.pairs(row.slot).take(LABELS_MAX)));
        let labels = counts(pairs.keys().map(|(name, _)| self.index.text(*name)));
        let mut labels: Vec<_> = labels.into_iter().filter(|(name, _)| !is_bound(name)).collect();
        labels.sort_by_key(|(_, values)| Reverse(*values));
        labels
    }

    /// Returns the newest series that match `pattern`, back to a pause or to where they are no longer a third of all.
    /// Returns `None` if they are less than a twentieth of the sample.
    fn growth(&self, tenant: u32, pattern: Pattern, time: Timestamp) -> Option<Growth> {
        let (mut score, mut members, mut since) = (0, 0, time);
        let mut best = (0, 0, 0);
        for row in &self.rows {
            if row.tenant != tenant || !pattern.covers_slot(self.index, tenant, row.slot) {
                score -= 1;
                continue;
            }
            if row.began < since.saturating_sub(PAUSE_MS) {
                break;
            }
            (score, members, since) = (score + 2, members + 1, since.min(row.began));
            if score > best.0 {
                best = (score, members, row.number);
            }
        }
        let (_, members, from) = best;
        (members >= ROWS_MIN.max(self.rows.len() / 20)).then_some(Growth {
            is_large: members >= self.rows.len() / 5,
            tenant,
            pattern,
            from,
        })
    }

    /// Returns the growth of the series with `label`, in one metric or across many. A label that most earlier series
    /// have too, such as `pod`, does not describe a growth.
    fn by_label(&self, tenant: u32, label: &str, time: Timestamp) -> Option<Growth> {
        let has_label = |row: &&Row| self.index.value(row.slot, label).is_some();
        let metrics = self.newest().filter(has_label).map(|row| self.metric(row));
        let metric = *by_frequency(metrics.clone()).first()?;
        let others = metrics.clone().filter(|other| family_of(other) != family_of(metric));
        let is_spread = others.count() * 20 > metrics.count();
        let (metric, label) = (metric.to_owned(), label.to_owned());
        if !is_spread {
            return self.growth(tenant, Pattern::Metric { metric, label }, time);
        }
        self.growth(tenant, Pattern::Label { metric, label }, time)
            .filter(|growth| {
                let earlier = self.rows.iter().filter(|row| row.number < growth.from);
                2 * earlier.clone().filter(has_label).count() < earlier.count()
            })
    }

    /// Returns the pattern of a metric that grows through the combinations of its labels. It names the most varied
    /// label that most of the series have. If there is none, as when the label names vary, it names the metric name.
    fn of_metric(&self, metric: &str) -> Pattern {
        let rows = self.newest().filter(|row| self.metric(row) == metric);
        let is_common = |label: &str| {
            let having = rows.clone().filter(|row| self.index.value(row.slot, label).is_some());
            2 * having.count() > rows.clone().count()
        };
        let mut labels = self.by_variety(rows.clone()).into_iter().take(GUESSES_MAX);
        let label = labels.find(|(label, values)| *values > 1 && is_common(label));
        Pattern::Metric {
            metric: metric.to_owned(),
            label: label.map_or(METRIC_NAME, |(label, _)| label).to_owned(),
        }
    }

    /// Returns the pattern of metric names that contain an id.
    fn names(&self, tenant: u32) -> Pattern {
        let names = self.newest().map(|row| self.metric(row));
        let stems = names.filter(|name| is_small(self.index, tenant, name)).map(stem);
        let is_common = |stem: &&str| 2 * stems.clone().filter(|other| other == stem).count() > stems.clone().count();
        let prefix = by_frequency(stems.clone()).into_iter().next().filter(is_common);
        Pattern::Names {
            prefix: prefix.unwrap_or_default().to_owned(),
        }
    }
}

fn counts<T: Ord>(items: impl Iterator<Item = T>) -> BTreeMap<T, usize> {
    let mut counts = BTreeMap::new();
    items.for_each(|item| *counts.entry(item).or_default() += 1);
    counts
}

/// Returns the distinct items, the most frequent first.
fn by_frequency<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut counts = Vec::from_iter(counts(items));
    counts.sort_by_key(|(_, count)| Reverse(*count));
    counts.into_iter().map(|(item, _)| item).collect()
}

/// Returns the part of a metric name before the word that probably varies. That word is the first one with a digit or,
/// if there is none, the last one.
fn stem(name: &str) -> &str {
    let digit = name.find(|c: char| c.is_ascii_digit());
    let separator = name[..digit.unwrap_or(name.len())].rfind(|c: char| c.is_ascii_punctuation());
    &name[..separator.map(|at| at + 1).or(digit).unwrap_or(0)]
}

#[cfg(test)]
mod tests {
    #[test]
    fn stem_of_a_metric_name_ends_before_its_first_word_with_a_digit_or_its_last_word() {
        let names = ["job_a7f3_seconds", "queue.depth.orders", "m17", "up", "7é"];
        assert_eq!(names.map(super::stem), ["job_", "queue.depth.", "m", "", ""]);
    }
}
