//! Joins the cost of each metric with its reads. Wherever something is unknown, a metric does not count as unused.

mod vetting;

use super::{
    DAY_MS, Reader, Tracker,
    advice::{Action, Advice, Aggregation, is_exempt},
    cost::{Cost, TEAMS_MAX, Teams, scan},
    mentions::{self, Variables},
    reads::{Walk, for_each_key, is_on_name, is_pattern, narrows_names},
    record::{CRASH, LabelSet, OVERFLOW, Record, TenantRecord, Use},
    sharing::{SILENCE_MS, collect},
    template_queries,
};
use crate::cluster::Cluster;
use hashbrown::{HashMap, HashSet};
use model::{
    label::{Labels, METRIC_NAME},
    matcher::{Matcher, Pace},
    quota::{self, Hold},
    rules::GroupStatus,
    select::{Listed, Select, SelectError},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use promql::{ast::ParserOptions, format::duration, parse::parse};
use serde::Serialize;
use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};
use vetting::Candidate;

/// By default, advice needs a record that has been complete for this long.
pub(crate) const OBSERVED_MS: i64 = 7 * DAY_MS;

/// The most selectors without a metric name that are looked up for a tenant. The others are matched by name alone.
const LOOKUPS_MAX: usize = 200;

/// How far back such a lookup goes, so that it finds series that are not always active.
const LOOKUP_MS: i64 = 31 * DAY_MS;

/// Estimated memory of a metric with its advice, of a label name or team, and of a group, up to the JSON response.
const METRIC_BYTES: usize = 2048;
const NAME_BYTES: usize = 128;
const GROUP_BYTES: usize = 24;

/// A metric with more groups than this gets no recording rule.
const GROUPS_MAX: usize = 100_000;

const UNRECORDED: &str = "reads of the bucket are unknown if they come from tools, from Thanos, or from a process \
    outside this cluster that runs 0.3.0 or may not write to the bucket";

pub(crate) struct Options {
    pub(crate) names: Option<Matcher>,
    pub(crate) cost_label: Option<String>,
    pub(crate) window_ms: i64,
    /// Reads that are older than this do not make a metric used.
    pub(crate) unused_for_ms: Option<i64>,
    pub(crate) min_observed_ms: i64,
    /// Selectors of the metrics that get no advice.
    pub(crate) protected: Vec<Vec<Matcher>>,
    pub(crate) only_unused: bool,
    pub(crate) limit: usize,
    /// Whether the report covers every tenant.
    pub(crate) is_cluster_wide: bool,
    /// Why the caller already knows that there can be no advice.
    pub(crate) withheld: Vec<String>,
}

/// A tenant to report on.
pub(crate) struct Subject {
    pub(crate) tenant: Tenant,
    pub(crate) source: Arc<dyn Select>,
    /// The loaded rules, which count even before their first evaluation.
    pub(crate) rules: Listed<GroupStatus>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    since: Timestamp,
    complete_since: Option<Timestamp>,
    window_seconds: f64,
    total: Total,
    unused: Total,
    metrics: Vec<MetricRow>,
    cost_label: Option<String>,
    teams: Vec<TeamRow>,
    advice_withheld: BTreeSet<String>,
    advice: Vec<Advice>,
    #[serde(skip)]
    pub(crate) warnings: BTreeSet<String>,
}

#[derive(Default, Serialize)]
struct Total {
    metrics: u64,
    #[serde(flatten)]
    cost: Cost,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
enum State {
    Used,
    Unused,
    Unknown,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MetricRow {
    tenant: String,
    name: String,
    #[serde(flatten)]
    cost: Cost,
    state: State,
    last_read: Option<Timestamp>,
    last_read_by: Option<&'static str>,
    last_query: Option<Timestamp>,
    last_rule: Option<Timestamp>,
    last_lookup: Option<Timestamp>,
    labels: BTreeSet<String>,
    needed_labels: Vec<String>,
}

#[derive(Serialize)]
struct TeamRow {
    tenant: String,
    team: String,
    #[serde(flatten)]
    cost: Cost,
}

/// What is known about one metric of a tenant.
struct Metric {
    cost: Cost,
    labels: BTreeSet<String>,
    /// The recorded reads.
    read: Use,
    /// The reads to expect from loaded rules and protected selectors.
    expected: Use,
    /// If it is only read in aggregate: the labels to keep, and the hashes of their distinct values.
    groups: Option<(LabelSet, HashSet<u64>)>,
}

/// How a selector without a metric name affects the advice, in ascending order of importance.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Caveat<'a> {
    LookedUp(&'a str),
    ReadsAny(&'a str),
}

impl Caveat<'_> {
    fn text(&self, tenant: &str) -> String {
        match self {
            Self::LookedUp(key) => format!(
                "a query of tenant {tenant} selects {key}, which protects only the metrics that it has matched so far; \
                 if it is an alert, pass it in protect[]"
            ),
            Self::ReadsAny(key) => format!(
                "a query, rule, template or protected expression of tenant {tenant} selects {key}, which names no \
                 metric; there is no advice for any metric that it could read"
            ),
        }
    }
}

/// Builds a report, one tenant at a time.
pub(crate) struct Builder<'a> {
    tracker: &'a Tracker,
    cluster: &'a Cluster,
    options: Options,
    now: Timestamp,
    report: Report,
    /// The keys of what any tenant needs, even if it has no such series now.
    needed: HashSet<String>,
    /// Whether any process shares a bucket, and why records in buckets are missing.
    buckets: (bool, Vec<String>),
}

impl<'a> Builder<'a> {
    pub(crate) async fn new(tracker: &'a Tracker, cluster: &'a Cluster, options: Options) -> Self {
        let now = tracker.env.clock.now();
        let report = Report {
            since: now,
            complete_since: Some(0),
            window_seconds: options.window_ms as f64 / 1000.0,
            cost_label: options.cost_label.clone().or(tracker.settings.cost_label.clone()),
            advice_withheld: options.withheld.iter().cloned().collect(),
            ..Report::default()
        };
        Self {
            tracker,
            cluster,
            options,
            now,
            report,
            needed: HashSet::new(),
            buckets: collect(cluster).await,
        }
    }

    pub(crate) async fn add(&mut self, subject: Subject) -> Result<(), SelectError> {
        let (tenant, asked) = (subject.tenant.as_str(), self.tracker.env.clock.now());
        let (record, missing) = self.tracker.fetch(self.cluster, &subject.tenant).await?;
        let expected = self.expected(&subject.rules.items).await;
        let _records = Hold::of(record.bytes() + expected.bytes())?;
        let is_complete = self.check_record(&record, [&missing[..], &self.buckets.1].concat(), asked);
        let (mut metrics, warnings) = self.measure(&subject, &record, &expected).await?;
        self.report.warnings.extend(warnings.iter().cloned());
        let faults = warnings
            .into_iter()
            .chain(subject.rules.warnings.iter().map(ToString::to_string));
        self.report.advice_withheld.extend(faults);
        let is_advised = self.report.advice_withheld.is_empty();
        let caveats = [
            self.resolve(&record, Some(&*subject.source), &mut metrics).await,
            self.resolve(&expected, None, &mut metrics).await,
        ];
        if is_advised && !metrics.is_empty() {
            self.report
                .warnings
                .extend(caveats.into_iter().flatten().max().map(|caveat| caveat.text(tenant)));
        }
        for (key, used) in entries(&record).chain(entries(&expected)) {
            if self.is_recent(used.last()) {
                self.need(key)?;
            }
        }
        let rules = subject.rules.items.iter().flat_map(|group| &group.rules);
        let recorded: HashSet<&str> = rules
            .filter(|rule| rule.alerting.is_none())
            .map(|rule| &*rule.name)
            .collect();
        let mut candidates = Vec::new();
        for (name, metric) in metrics {
            let state = match self.is_recent(metric.read.last_read()) {
                true => State::Used,
                false if is_complete => State::Unused,
                false => State::Unknown,
            };
            let mut used = metric.read.clone();
            used.merge(&metric.expected);
            let candidate = |aggregation| Candidate {
                name: name.clone(),
                cost: metric.cost,
                aggregation,
            };
            if !is_advised || is_exempt(&name) || recorded.contains(&*name) {
                self.need(&name)?;
            } else if self.is_recent(used.last()) {
                self.need(&name)?;
                let groups = metric.groups.as_ref().map(|(kept, groups)| (kept, groups.len()));
                if let Some(aggregation) = groups.and_then(|groups| Aggregation::of(&name, metric.cost, &used, groups))
                {
                    let text: usize = aggregation
                        .rules
                        .iter()
                        .map(|(name, expr)| name.len() + expr.len())
                        .sum();
                    quota::hold(4 * text)?;
                    candidates.push(candidate(Some(aggregation)));
                }
            } else {
                candidates.push(candidate(None));
            }
            self.add_row(tenant, name, metric, state);
        }
        self.advise(&subject, [&record, &expected], candidates).await
    }

    pub(crate) async fn finish(mut self) -> Report {
        if self.options.is_cluster_wide {
            self.widen_drop_rules().await;
        }
        let (mut report, limit) = (self.report, self.options.limit);
        if !report.advice_withheld.is_empty() {
            report.advice.clear();
        }
        if self.buckets.0 && !report.advice.is_empty() {
            report.warnings.insert(UNRECORDED.to_owned());
        }
        report
            .metrics
            .sort_by_cached_key(|row| (Reverse(row.cost.series), row.name.clone(), row.tenant.clone()));
        report
            .advice
            .sort_by_cached_key(|one| (Reverse(one.saved_bytes_per_day), one.metric.clone(), one.tenant.clone()));
        if limit > 0 {
            report.metrics.truncate(limit);
            report.advice.truncate(limit);
        }
        report
    }

    fn is_recent(&self, last: Option<Timestamp>) -> bool {
        let oldest = self.now.saturating_sub(self.options.unused_for_ms.unwrap_or(i64::MAX));
        last.is_some_and(|last| last >= oldest)
    }

    fn need(&mut self, key: &str) -> Result<(), SelectError> {
        if self.options.is_cluster_wide && self.needed.insert(key.to_owned()) {
            quota::hold(NAME_BYTES + key.len())?;
        }
        Ok(())
    }

    /// Notes how far back a record, which was requested at `asked`, can be trusted. Returns whether that is far enough
    /// to call a metric unused.
    fn check_record(&mut self, record: &Record, mut faults: Vec<String>, asked: Timestamp) -> bool {
        let overflow = record
            .tenants
            .values()
            .map(|tenant| tenant.gap)
            .fold(record.overflow, Ord::max);
        // These are reads that did happen, so they count for as long as any other.
        let lost = overflow.filter(|_| self.is_recent(overflow));
        let (report, options) = (&mut self.report, &self.options);
        let silent = record
            .runs
            .values()
            .filter(|run| !run.has_ended)
            .map(|run| run.until.saturating_add(SILENCE_MS));
        let crash = silent.filter(|end| *end < asked).chain(record.crash).max();
        let (gap, since) = (
            record.gap.as_ref().map(|(at, cause)| (*at, &**cause)),
            record.since.unwrap_or(self.now),
        );
        report.since = report.since.min(since);
        let complete = gap
            .map(|(at, _)| at)
            .into_iter()
            .chain(overflow)
            .chain(crash)
            .fold(since, Ord::max);
        report.complete_since = report
            .complete_since
            .filter(|_| faults.is_empty())
            .map(|known| known.max(complete));
        let age = |at: Timestamp| self.now.saturating_sub(at).max(0);
        let shown = |at| duration(age(at) / 1000 * 1000);
        let period_ms = options
            .unused_for_ms
            .unwrap_or(OBSERVED_MS.max(options.min_observed_ms));
        if let Some((at, cause)) = gap.filter(|(at, _)| age(*at) < period_ms) {
            faults.push(format!(
                "any metric may have been read {} ago, because {cause}; this matters for {} (unused_for)",
                shown(at),
                duration(period_ms)
            ));
        }
        if let Some(at) = crash.filter(|at| age(*at) < period_ms) {
            report.warnings.insert(format!(
                "{} ago, {CRASH}; a metric that only these read counts as unused",
                shown(at)
            ));
        }
        faults.extend(lost.map(|at| {
            format!(
                "any metric may have been read {} ago, because {OVERFLOW}; a shorter unused_for disregards that",
                shown(at)
            )
        }));
        if age(since) < options.min_observed_ms {
            report.advice_withheld.insert(format!(
                "reads have been recorded for {}, and advice needs {} (min_observed)",
                shown(since),
                duration(options.min_observed_ms)
            ));
        }
        report.warnings.extend(faults.iter().cloned());
        report.advice_withheld.extend(faults.iter().cloned());
        faults.is_empty()
    }

    /// The reads that the loaded rules and the protected selectors stand for.
    async fn expected(&self, groups: &[GroupStatus]) -> Record {
        let (mut record, now, reader) = (Record::default(), self.now, Reader::Rule);
        let mut visit = |matchers: &[Matcher], used: Use| {
            for_each_key(matchers, &self.tracker.settings.added_labels, |key| {
                _ = record.add("", key, &used, false)
            });
        };
        for matchers in &self.options.protected {
            visit(matchers, reader.in_full(now));
        }
        for rule in groups.iter().flat_map(|group| &group.rules) {
            tokio::task::yield_now().await;
            match parse(&rule.query, ParserOptions::ALL) {
                Ok(expr) => Walk {
                    reader,
                    now,
                    visit: &mut visit,
                }
                .expr(&expr, &LabelSet::ALL, now),
                Err(_) => visit(&[], reader.in_full(now)),
            }
            let texts = rule
                .alerting
                .iter()
                .flat_map(|alert| alert.annotations.iter().chain(rule.labels.iter()));
            for (_, text) in texts {
                for query in template_queries(text) {
                    for selector in mentions::selectors(&query, &Variables::new()) {
                        visit(&matchers_of(&selector), reader.in_full(now));
                    }
                }
            }
        }
        record
    }

    /// Scans the tenant's series, and adds its teams to the report. Also returns the warnings of the scan.
    async fn measure(
        &mut self,
        subject: &Subject,
        read: &Record,
        expected: &Record,
    ) -> Result<(HashMap<String, Metric>, Vec<String>), SelectError> {
        let (mut metrics, mut teams, mut held) = (HashMap::new(), Teams::default(), Hold::current());
        let cost_label = self.report.cost_label.as_deref();
        let visit = |labels: &Labels, cost| {
            let name = labels.metric_name();
            if !metrics.contains_key(name) {
                quota::hold(METRIC_BYTES + 16 * name.len())?;
            }
            let metric = metrics
                .entry_ref(name)
                .or_insert_with(|| Metric::new(by_name(read, name), by_name(expected, name), cost_label));
            if let Some(label) = cost_label {
                teams.add(labels.get(label), cost);
            }
            metric.add(labels, cost, &mut held)
        };
        let warnings = scan(
            &*subject.source,
            self.options.names.clone(),
            (self.now, self.options.window_ms),
            visit,
        )
        .await?;
        for (team, cost) in teams.largest(TEAMS_MAX) {
            quota::hold(4 * (NAME_BYTES + team.len()))?;
            self.report.teams.push(TeamRow {
                tenant: subject.tenant.to_string(),
                team,
                cost,
            });
        }
        Ok((metrics, warnings))
    }

    /// Adds each read of `record` that lists no names to the metrics that it selects. Recorded reads are looked up in
    /// `source`; expected ones have none.
    async fn resolve<'r>(
        &self,
        record: &'r Record,
        source: Option<&dyn Select>,
        metrics: &mut HashMap<String, Metric>,
    ) -> Option<Caveat<'r>> {
        let mut caveat = None;
        let mut patterns = Vec::from_iter(entries(record).filter(|(key, _)| is_pattern(key)));
        patterns.sort_by_key(|(_, used)| Reverse(used.last()));
        let (mut lookups, mut pace) = (0..LOOKUPS_MAX, Pace::default());
        for (key, used) in patterns {
            pace.pause().await;
            let (matchers, mut found) = (matchers_of(key), None);
            let is_named = matchers.iter().any(narrows_names);
            if let Some(source) = source
                && !is_named
                && !matchers.iter().all(is_on_name)
                && lookups.next().is_some()
            {
                let range = TimeRange::new(self.now - LOOKUP_MS, self.now);
                let names = source
                    .label_values(METRIC_NAME.to_owned(), matchers.clone(), range, 0)
                    .await;
                found = names.ok().filter(|names| names.warnings.is_empty());
            }
            // A rule may await series that any metric can still get.
            let is_by_name = found.is_none() || self.is_recent(used.rule);
            if !is_named && self.is_recent(used.last()) {
                caveat = caveat.max(Some(if is_by_name {
                    Caveat::ReadsAny(key)
                } else {
                    Caveat::LookedUp(key)
                }));
            }
            for (name, metric) in metrics.iter_mut() {
                let is_found = found.as_ref().map(|names| names.items.binary_search(name).is_ok());
                if is_found == Some(true) || is_by_name && may_select(&matchers, name, &mut pace).await {
                    match is_found.unwrap_or(source.is_some()) {
                        true => metric.read.merge(used),
                        false => metric.expected.merge(used),
                    };
                    metric.groups = None;
                }
            }
        }
        caveat
    }

    /// Moves to the receivers the drop rules of the metrics that no tenant needs.
    async fn widen_drop_rules(&mut self) {
        let is_unneeded = |advice: &&mut Advice| advice.action == Action::Drop && !self.needed.contains(&advice.metric);
        let (mut drops, mut pace) = (
            Vec::from_iter(self.report.advice.iter_mut().filter(is_unneeded)),
            Pace::default(),
        );
        for key in self.needed.iter().filter(|key| is_pattern(key)) {
            pace.pause().await;
            let matchers = matchers_of(key);
            for advice in std::mem::take(&mut drops) {
                if !may_select(&matchers, &advice.metric, &mut pace).await {
                    drops.push(advice);
                }
            }
        }
        drops.into_iter().for_each(Advice::for_all_tenants);
    }

    fn add_row(&mut self, tenant: &str, name: String, Metric { cost, labels, read, .. }: Metric, state: State) {
        let Report {
            total, unused, metrics, ..
        } = &mut self.report;
        for total in [total].into_iter().chain((state == State::Unused).then_some(unused)) {
            total.metrics += 1;
            total.cost += cost;
        }
        if state == State::Unused || !self.options.only_unused {
            metrics.push(MetricRow {
                tenant: tenant.to_owned(),
                name,
                cost,
                state,
                last_read: read.last_read(),
                last_read_by: read
                    .last_read()
                    .map(|_| if read.rule > read.query { "rule" } else { "query" }),
                last_query: read.query,
                last_rule: read.rule,
                last_lookup: read.lookup,
                needed_labels: labels
                    .iter()
                    .filter(|name| read.labels.contains(name))
                    .cloned()
                    .collect(),
                labels,
            });
        }
    }
}

impl Metric {
    fn new(read: Use, expected: Use, cost_label: Option<&str>) -> Self {
        let mut both = read.clone();
        both.merge(&expected);
        let is_aggregated = both.forms.is_some_and(|forms| !forms.is_empty());
        Self {
            cost: Cost::default(),
            labels: BTreeSet::new(),
            groups: is_aggregated.then(|| (both.labels.with(cost_label), HashSet::new())),
            read,
            expected,
        }
    }

    fn add(&mut self, labels: &Labels, cost: Cost, held: &mut Hold) -> Result<(), SelectError> {
        self.cost += cost;
        for (name, _) in labels.iter() {
            if name != METRIC_NAME && !self.labels.contains(name) {
                quota::hold(NAME_BYTES + 4 * name.len())?;
                self.labels.insert(name.to_owned());
            }
        }
        if let Some((kept, groups)) = &mut self.groups
            && groups.insert(labels.filtered(|name| kept.contains(name)).stable_hash())
        {
            held.grow(GROUP_BYTES)?;
        }
        self.groups.take_if(|(_, groups)| groups.len() > GROUPS_MAX);
        Ok(())
    }
}

fn entries(record: &Record) -> std::vec::IntoIter<(&String, &Use)> {
    let all = record.tenants.values().flat_map(|tenant: &TenantRecord| &tenant.reads);
    Vec::from_iter(all.map(|(key, entry)| (key, &entry.used))).into_iter()
}

fn by_name(record: &Record, name: &str) -> Use {
    let mut used = Use::NEVER;
    for entry in record.tenants.values().filter_map(|tenant| tenant.reads.get(name)) {
        used.merge(&entry.used);
    }
    used
}

/// Parses a key. If that fails, for example for lack of memory, it selects everything.
fn matchers_of(key: &str) -> Vec<Matcher> {
    if !is_pattern(key) {
        return vec![Matcher::equal(METRIC_NAME, key)];
    }
    let expr = parse(key, ParserOptions::ALL).ok();
    expr.and_then(|expr| expr.selectors().pop()).unwrap_or_default()
}

async fn may_select(matchers: &[Matcher], name: &str, pace: &mut Pace) -> bool {
    for matcher in matchers {
        if is_on_name(matcher) && matcher.check_cost(name).is_ok() {
            if pace.spend(matcher, name) {
                pace.pause().await;
            }
            if !matcher.matches(name) {
                return false;
            }
        }
    }
    true
}
