//! Detects a cardinality explosion by finding what most of a tenant's newest series have in common.
//!
//! Series numbers increase, so a sample of the index shows recent growth. The search needs no state of its own, and its
//! cost does not depend on how many metrics or values an explosion creates.

use crate::head::{index::Index, postings::Postings};
use model::{label::Labels, matcher::Matcher};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

const NAME: &str = "__name__";

/// The number of series that a search samples, and of labels that it reads from each.
const SAMPLE_MAX: u64 = 4096;
const LABELS_MAX: usize = 64;

/// A label counts as exploding if it has at least `VALUES_MIN` values and averages at most `SERIES_PER_VALUE_MAX`
/// series per value. A pod has more series than that. `SERIES_PER_NAME_MAX` is the corresponding bound on series per
/// metric name.
const VALUES_MIN: usize = 16;
const SERIES_PER_VALUE_MAX: f64 = 64.0;
const SERIES_PER_NAME_MAX: f64 = 8.0;

/// The labels that name a scrape target, the most specific first.
const TARGET_LABELS: [&str; 2] = ["pod", "instance"];

/// The maximum number of values per scrape target for a label to count as describing the target, as a container id
/// does.
const VALUES_PER_TARGET_MAX: usize = 16;

/// When testing whether a label has few values per scrape target, the number of targets examined, and the maximum
/// number of series examined in each.
const TARGETS_CHECKED: usize = 9;
const TARGET_SERIES_CHECKED: usize = 4096;

/// The maximum length of a name in messages and metrics.
const SHOWN_BYTES_MAX: usize = 100;

/// Describes which series belong to an explosion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Pattern {
    /// The series of `metric` that have `label`.
    Metric { metric: String, label: String },
    /// All series that have `label`, in any metric. `metric` is the metric with the most such series.
    Label { metric: String, label: String },
    /// The series of metrics whose names share a prefix.
    Names { prefix: String },
}

impl Pattern {
    pub(super) fn matches<'a>(&self, value: impl Fn(&str) -> Option<&'a str>) -> bool {
        match self {
            Self::Metric { metric, label } => value(NAME) == Some(metric) && value(label).is_some(),
            Self::Label { label, .. } => value(label).is_some(),
            Self::Names { prefix } => value(NAME).is_some_and(|name| name.starts_with(prefix.as_str())),
        }
    }

    /// Whether a new series belongs to the explosion.
    pub(super) fn covers(&self, labels: &Labels, index: &Index) -> bool {
        // If the exploding metric names share no prefix, only names that the index has not seen count as part of the
        // explosion.
        let is_spared =
            matches!(self, Self::Names { prefix } if prefix.is_empty()) && index.symbol(labels.metric_name()).is_some();
        !is_spared && self.matches(|name| labels.get(name))
    }

    /// Returns the metric and label names for messages, truncated.
    pub(super) fn shown(&self) -> (String, String) {
        let short = |text: &str| text[..text.floor_char_boundary(SHOWN_BYTES_MAX)].to_owned();
        match self {
            Self::Metric { metric, label } | Self::Label { metric, label } => (short(metric), short(label)),
            Self::Names { prefix } => (short(prefix) + "*", NAME.to_owned()),
        }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (metric, label) = self.shown();
        match self {
            Self::Metric { .. } => write!(f, "metric {metric:?} grows fastest, by label {label:?}"),
            Self::Label { .. } => write!(f, "metric {metric:?} and others grow fastest, by label {label:?}"),
            Self::Names { .. } => write!(f, "metrics {metric:?} grow fastest, by label {label:?}"),
        }
    }
}

/// The parameters of a search for a cardinality explosion.
#[derive(Debug, Clone, Copy)]
pub(super) struct Search {
    /// Total number of series that the tenant has room for.
    pub(super) capacity: u64,
    /// The lowest series number that counts as recently created.
    pub(super) recent_from: u64,
    /// Set when series are about to be refused anyway. Whatever dominates the newest series is then treated as an
    /// explosion.
    pub(super) is_urgent: bool,
    /// Whether an explosion is reported only if the tenant also has series that are not part of it. Set when the
    /// reserve (the last fifth of a limit) is kept only for this tenant's own series.
    pub(super) needs_others: bool,
}

struct Row {
    number: u64,
    metric: u32,
    pairs: Vec<(u32, u32)>,
}

impl Row {
    fn value(&self, label: u32) -> Option<u32> {
        self.pairs.iter().find(|pair| pair.0 == label).map(|pair| pair.1)
    }
}

/// A uniform sample of a tenant's series, newest first, without those of known explosions.
struct Sample<'a> {
    index: &'a Index,
    postings: &'a Postings,
    search: Search,
    name: u32,
    rows: Vec<Row>,
    /// The number of series that each sampled row represents.
    weight: f64,
    /// `window` is the number of sampled series that represent a twentieth of the series capacity. `newest` counts,
    /// among the newest `window` sampled series, those that were created recently and are not part of a known
    /// explosion.
    window: usize,
    newest: usize,
    /// Number of sampled series that are recent, including those of known explosions.
    recent: usize,
}

/// The explosion among the tenant's newest series, if there is one besides those that are `known`.
pub(super) fn find(index: &Index, tenant: u32, search: Search, known: &[&Pattern]) -> Option<Pattern> {
    let sample = Sample::new(index, tenant, search, known)?;
    sample
        .by_label()
        .or_else(|| sample.by_metric())
        .or_else(|| sample.by_names())
}

/// The most frequent item and its count.
fn most_frequent<T: Ord>(items: impl Iterator<Item = T>) -> Option<(T, usize)> {
    counts(items).into_iter().max_by_key(|(_, count)| *count)
}

fn counts<T: Ord>(items: impl Iterator<Item = T>) -> BTreeMap<T, usize> {
    let mut counts = BTreeMap::new();
    items.for_each(|item| *counts.entry(item).or_default() += 1);
    counts
}

/// Returns the part of a metric name before the word that probably varies. That word is the first one with a digit or,
/// if there is none, the last one.
fn stem(name: &str) -> &str {
    let digit = name.find(|c: char| c.is_ascii_digit());
    let separator = name[..digit.unwrap_or(name.len())].rfind(|c: char| c.is_ascii_punctuation());
    &name[..separator.map(|at| at + 1).or(digit).unwrap_or(0)]
}

impl<'a> Sample<'a> {
    fn new(index: &'a Index, tenant: u32, search: Search, known: &[&Pattern]) -> Option<Self> {
        let (postings, name) = (&index.tenants().get(tenant as usize)?.postings, index.symbol(NAME)?);
        let total = postings.len();
        let size = total.min(SAMPLE_MAX);
        // Pick one series from each equal part of the list. Vary the offset, because requests repeat their metrics
        // periodically.
        let rank = |stratum: u64| {
            let (from, to) = (stratum * total / size, (stratum + 1) * total / size);
            from + (stratum.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % (to - from)
        };
        let row = |slot| {
            let pairs: Vec<_> = index.pairs(slot).take(LABELS_MAX).collect();
            let metric = pairs.iter().find(|pair| pair.0 == name)?.1;
            let number = index.number(slot);
            Some(Row { number, metric, pairs })
        };
        let slots = (0..size).filter_map(|stratum| postings.all().select(rank(stratum) as u32));
        let mut rows: Vec<Row> = slots.filter_map(row).collect();
        rows.sort_unstable_by_key(|row| Reverse(row.number));
        let weight = total as f64 / size.max(1) as f64;
        let window = (((search.capacity / 20) as f64 / weight) as usize).max(VALUES_MIN);
        let recent = rows.partition_point(|row| row.number >= search.recent_from);
        let oldest = rows.get(window.min(recent).checked_sub(1)?)?.number;
        rows.retain(|row| {
            let value = |label: &str| Some(index.text(row.value(index.symbol(label)?)?));
            !known.iter().any(|pattern| pattern.matches(value))
        });
        Some(Self {
            newest: rows.partition_point(|row| row.number >= oldest),
            index,
            postings,
            search,
            name,
            rows,
            weight,
            window,
            recent,
        })
    }

    fn newest(&self) -> impl Iterator<Item = &Row> {
        self.rows[..self.newest].iter()
    }

    fn fills_window(&self, rows: usize, percent: usize) -> bool {
        rows * 100 >= self.window * percent
    }

    fn series(&self, is_member: impl Fn(&Row) -> bool) -> f64 {
        self.rows.iter().filter(|row| is_member(row)).count() as f64 * self.weight
    }

    /// Returns whether the series selected by `is_member` stand out from ordinary growth: they make up most of the
    /// recent series, or are clearly more than any other metric has.
    fn stands_out(&self, is_member: impl Fn(&Row) -> bool) -> bool {
        let series = self.series(&is_member);
        let recent = self.series(|row| row.number >= self.search.recent_from && is_member(row));
        let others = self.rows.iter().filter(|row| !is_member(row));
        let largest_other = most_frequent(others.map(|row| row.metric)).map_or(0, |(_, rows)| rows);
        let capacity = self.search.capacity as f64;
        self.search.is_urgent
            || (recent * 2.0 > self.recent as f64 * self.weight && series >= capacity / 20.0)
            || (series >= 1.5 * largest_other as f64 * self.weight && series >= capacity / 10.0)
    }

    /// Returns whether a label identifies scrape targets. Such a label never counts as an explosion, because the
    /// reserve (the last fifth of a series limit) is kept so that new targets can be admitted.
    fn is_target_label(&self, label: u32) -> bool {
        let name = self.index.text(label);
        let of_up = [Matcher::equal(NAME, "up"), Matcher::not_equal(name, "")];
        TARGET_LABELS.contains(&name) || self.has_series(&of_up) || self.describes_targets(label)
    }

    /// Returns whether a label has few values within each target, for most targets of the newest series. Such a label
    /// gains values only when targets are added.
    fn describes_targets(&self, label: u32) -> bool {
        let has_few_values = |row: &Row| {
            self.target(row).is_some_and(|(name, target)| {
                let slots = self.postings.having(name, &[target]);
                let pairs = slots
                    .iter()
                    .rev()
                    .take(TARGET_SERIES_CHECKED)
                    .flat_map(|slot| self.index.pairs(slot));
                counts(pairs.filter(|pair| pair.0 == label)).len() <= VALUES_PER_TARGET_MAX
            })
        };
        let rows: Vec<&Row> = self.newest().filter(|row| row.value(label).is_some()).collect();
        let checked = rows.iter().step_by(rows.len().div_ceil(TARGETS_CHECKED).max(1));
        2 * checked.clone().filter(|row| has_few_values(row)).count() > checked.count()
    }

    fn has_series(&self, matchers: &[Matcher]) -> bool {
        let (slots, _) = self.postings.narrow(matchers, |text| self.index.symbol(text));
        !slots.is_empty()
    }

    /// Looks for an exploding label: one that has many values with few series each, in one metric or across many.
    fn by_label(&self) -> Option<Pattern> {
        let labels = counts(self.newest().flat_map(|row| &row.pairs).map(|pair| pair.0));
        let explodes = |label: &u32| {
            let (values, has_label) = (self.postings.value_count(*label), |row: &Row| {
                row.value(*label).is_some()
            });
            let without = [Matcher::equal(self.index.text(*label), "")];
            values >= VALUES_MIN
                && self.series(has_label) <= values as f64 * SERIES_PER_VALUE_MAX
                && !self.is_target_label(*label)
                && self.stands_out(has_label)
                && (!self.search.needs_others || self.has_series(&without))
        };
        let common = labels
            .into_iter()
            .filter(|(label, rows)| *label != self.name && self.fills_window(*rows, 40));
        let mut common: Vec<u32> = common.map(|(label, _)| label).collect();
        common.sort_by_cached_key(|label| Reverse(self.variety(*label, None)));
        let most_varied = common.first().copied().filter(explodes);
        let label = most_varied.or_else(|| common.into_iter().find(|label| self.grows_in_old_targets(*label)))?;
        let members = || self.newest().filter(|row| row.value(label).is_some());
        let (metric, rows) = most_frequent(members().map(|row| row.metric))?;
        let is_spread = self.fills_window(members().count() - rows, 5);
        // If the newest series have more metric names than values of this label, and the names explode too, blame the
        // names rather than the label.
        if self.variety(self.name, None).0 > self.variety(label, None).0 && self.by_names().is_some() {
            return None;
        }
        let (metric, label) = (self.index.text(metric).to_owned(), self.index.text(label).to_owned());
        Some(match is_spread {
            true => Pattern::Label { metric, label },
            false => Pattern::Metric { metric, label },
        })
    }

    /// Returns whether the newest series add new values of `label` to scrape targets that already existed, however many
    /// series each value has. A rollout, in contrast, adds new targets.
    fn grows_in_old_targets(&self, label: u32) -> bool {
        let older = self.rows.get(2 * self.newest..).unwrap_or_default();
        let old_pairs: BTreeSet<(u32, u32)> = older.iter().flat_map(|row| &row.pairs).copied().collect();
        let has_label = |row: &Row| row.value(label).is_some();
        let is_new_in_old = |row: &&Row| {
            row.value(label)
                .is_some_and(|value| !old_pairs.contains(&(label, value)))
                && self.target(row).is_some_and(|target| old_pairs.contains(&target))
        };
        self.fills_window(self.newest().filter(is_new_in_old).count(), 40)
            && !matches!(self.index.text(label), "le" | "quantile")
            && !self.is_target_label(label)
            && self.stands_out(has_label)
    }

    /// Returns the label pair that identifies the scrape target of a series.
    fn target(&self, row: &Row) -> Option<(u32, u32)> {
        let mut names = TARGET_LABELS.iter().filter_map(|name| self.index.symbol(name));
        names.find_map(|name| Some((name, row.value(name)?)))
    }

    /// Counts the distinct values of a label among the newest series (of `metric`, if given) and in the whole tenant.
    fn variety(&self, label: u32, metric: Option<u32>) -> (usize, usize) {
        let rows = self
            .newest()
            .filter(|row| metric.is_none_or(|metric| row.metric == metric));
        let values = counts(rows.filter_map(|row| row.value(label))).len();
        (values, self.postings.value_count(label))
    }

    /// Looks for one metric that explodes through the combinations of its labels.
    fn by_metric(&self) -> Option<Pattern> {
        let (metric, rows) = most_frequent(self.newest().map(|row| row.metric))?;
        let is_alone = self.search.needs_others && self.postings.value_count(self.name) == 1;
        let are_targets = self.index.text(metric) == "up" && !self.search.is_urgent;
        if !self.fills_window(rows, 60) || is_alone || are_targets || !self.stands_out(|row| row.metric == metric) {
            return None;
        }
        let pairs = self
            .newest()
            .filter(|row| row.metric == metric)
            .flat_map(|row| &row.pairs);
        let labels = counts(pairs.map(|pair| pair.0)).into_iter();
        // Consider only labels that most of the series have. If none of those has more than one value, as when the
        // label names themselves vary, blame the metric name label.
        let common = labels.filter(|(_, count)| count * 2 > rows).map(|(label, _)| label);
        let varying = common.map(|label| (self.variety(label, Some(metric)), label)).max();
        let label = varying
            .filter(|((values, _), _)| *values > 1)
            .map_or(self.name, |(_, label)| label);
        let (metric, label) = (self.index.text(metric).to_owned(), self.index.text(label).to_owned());
        Some(Pattern::Metric { metric, label })
    }

    /// Looks for metric names that contain an id.
    fn by_names(&self) -> Option<Pattern> {
        let name = |row: &Row| self.index.text(row.metric);
        let (prefix, rows) = most_frequent(self.newest().map(|row| stem(name(row))))?;
        let prefix = match self.fills_window(rows, 60) && !prefix.is_empty() {
            true => prefix,
            false if self.search.is_urgent && self.fills_window(self.variety(self.name, None).0, 60) => "",
            false => return None,
        };
        let is_member = |row: &Row| name(row).starts_with(prefix);
        let names = self.postings.value_count(self.name);
        let is_other = |(name, _)| !self.index.text(name).starts_with(prefix);
        let has_others = || prefix.is_empty() || self.postings.values(self.name).any(is_other);
        let explodes = self.variety(self.name, None).0 * 8 >= rows
            && names >= VALUES_MIN
            && self.series(is_member) <= names as f64 * SERIES_PER_NAME_MAX
            && self.stands_out(is_member)
            && (!self.search.needs_others || has_others());
        explodes.then(|| Pattern::Names { prefix: prefix.into() })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn stem_of_a_metric_name_ends_before_its_first_word_with_a_digit_or_its_last_word() {
        let names = ["job_a7f3_seconds", "queue.depth.orders", "m17", "up", "7é"];
        assert_eq!(names.map(super::stem), ["job_", "queue.depth.", "m", "", ""]);
    }
}
