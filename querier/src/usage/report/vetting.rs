//! Turns candidates into advice, unless they are too new, save nothing, or would change what exists.

use super::{Builder, NAME_BYTES, Subject, entries, matchers_of, may_select};
use crate::usage::{
    DAY_MS,
    advice::{Advice, Aggregation},
    cost::Cost,
    reads::{is_pattern, narrows_names},
    record::Record,
    retention::ListPeriods,
};
use hashbrown::HashSet;
use model::{
    label::METRIC_NAME,
    matcher::{MatchOp, Matcher, Pace},
    quota::{self, Hold},
    select::{Account, SelectError, SelectRequest},
    time::TimeRange,
};
use promql::{ast::ParserOptions, format::duration, parse::parse};
use std::{collections::BTreeSet, sync::Arc};

/// A metric existed at some time if it has a sample at most this much earlier.
const PRESENCE_MS: i64 = 60 * 60 * 1000;

/// What is appended to the name of a recording rule to find one that is free.
const SUFFIXES: [&str; 4] = ["", "_2", "_3", "_4"];

/// A metric that its reads allow to be aggregated, or else dropped.
pub(super) struct Candidate {
    pub(super) name: String,
    pub(super) cost: Cost,
    pub(super) aggregation: Option<Aggregation>,
}

impl Builder<'_> {
    /// Adds the advice for `candidates`. `records` are the recorded and the expected reads.
    pub(super) async fn advise(
        &mut self,
        subject: &Subject,
        records: [&Record; 2],
        mut candidates: Vec<Candidate>,
    ) -> Result<(), SelectError> {
        let tenant = subject.tenant.as_str();
        if self.options.min_observed_ms > 0 && !candidates.is_empty() {
            self.remove_new(subject, records[0], &mut candidates).await?;
        }
        let label = records[0]
            .tenant_label
            .as_ref()
            .filter(|(at, _)| self.now - at < DAY_MS)
            .map(|(_, label)| &**label);
        let mut aggregated = Vec::new();
        for Candidate {
            name,
            cost,
            aggregation,
        } in candidates
        {
            match aggregation {
                Some(aggregation) => aggregated.push((name, cost, aggregation)),
                None => self.report.advice.push(Advice::drop(tenant, label, &name, cost)),
            }
        }
        if aggregated.is_empty() {
            return Ok(());
        }
        let (replies, failures) = self.cluster.view(&ListPeriods(tenant.to_owned())).await;
        self.report.advice_withheld.extend(failures);
        let mut pace = Pace::default();
        for (key, period) in BTreeSet::from_iter(replies.into_iter().flat_map(|(_, periods)| periods)) {
            pace.pause().await;
            let matchers = matchers_of(&key);
            for (name, cost, aggregation) in std::mem::take(&mut aggregated) {
                if period > aggregation.retention() || !may_select(&matchers, &name, &mut pace).await {
                    aggregated.push((name, cost, aggregation));
                }
            }
        }
        let mut wanted = HashSet::new();
        for (name, _) in aggregated.iter().flat_map(|(.., aggregation)| &aggregation.rules) {
            wanted.extend(SUFFIXES.map(|suffix| format!("{name}{suffix}")));
        }
        let _wanted = Hold::of(wanted.iter().map(|name| NAME_BYTES + name.len()).sum())?;
        let mut free = self.free_names(subject, records, wanted).await?;
        let rules = subject.rules.items.iter().flat_map(|group| &group.rules);
        let loaded: HashSet<(&str, &str)> = rules
            .filter(|rule| rule.alerting.is_none() && rule.labels.is_empty())
            .map(|rule| (&*rule.name, &*rule.query))
            .collect();
        'metrics: for (metric, cost, mut aggregation) in aggregated {
            for (name, expr) in std::mem::take(&mut aggregation.rules) {
                let names = SUFFIXES.map(|suffix| format!("{name}{suffix}"));
                let canonical = parse(&expr, ParserOptions::ALL).map_or(String::new(), |expr| expr.to_string());
                if names.iter().any(|name| loaded.contains(&(&**name, &*canonical))) {
                    continue;
                }
                match names.into_iter().find(|name| free.remove(name)) {
                    Some(name) => aggregation.rules.push((name, expr)),
                    None => continue 'metrics,
                }
            }
            self.report
                .advice
                .push(Advice::aggregate(tenant, &metric, cost, &aggregation));
        }
        Ok(())
    }

    /// Removes the metrics that could not have been read throughout `min_observed`.
    async fn remove_new(
        &mut self,
        subject: &Subject,
        record: &Record,
        candidates: &mut Vec<Candidate>,
    ) -> Result<(), SelectError> {
        let start = self.now.saturating_sub(self.options.min_observed_ms);
        // A tenant may arrive with its history, so old samples are not enough.
        let was_read = (record.tenants.values()).any(|tenant| tenant.since.is_some_and(|since| since <= start));
        let mut new: HashSet<String> = candidates.iter().map(|candidate| candidate.name.clone()).collect();
        if was_read {
            let matchers = (self.options.names.iter().cloned()).chain([Matcher::not_equal(METRIC_NAME, "")]);
            let request = SelectRequest {
                labels_only: true,
                account: quota::current().map(|lease| lease as Arc<dyn Account>),
                ..SelectRequest::new(matchers.collect(), TimeRange::new(start - PRESENCE_MS, start))
            };
            let mut set = subject.source.select(request).await?;
            while !new.is_empty()
                && let Some(batch) = set.next().await
            {
                for series in batch? {
                    new.remove(series.labels.metric_name());
                }
                tokio::task::yield_now().await;
            }
            self.report
                .warnings
                .extend(set.warnings().into_iter().map(|warning| warning.text));
        }
        if !new.is_empty() {
            let cause = if was_read {
                "they have no samples from"
            } else {
                "nothing read the tenant before"
            };
            self.report.warnings.insert(format!(
                "{} of the metrics of tenant {} get no advice yet, because {cause} {} ago (min_observed)",
                new.len(),
                subject.tenant,
                duration(self.options.min_observed_ms)
            ));
        }
        candidates.retain(|candidate| !new.contains(&candidate.name));
        new.iter().try_for_each(|name| self.need(name))
    }

    /// Those of the rule names `names` that nothing stores, records or reads.
    async fn free_names(
        &mut self,
        subject: &Subject,
        records: [&Record; 2],
        mut names: HashSet<String>,
    ) -> Result<HashSet<String>, SelectError> {
        let with_colon = Vec::from_iter(Matcher::new(MatchOp::Regex, METRIC_NAME, ".*:.*"));
        let range = TimeRange::new(0, self.now);
        let stored = (subject
            .source
            .label_values(METRIC_NAME.to_owned(), with_colon, range, 0))
        .await?;
        self.report
            .advice_withheld
            .extend(stored.warnings.into_iter().map(|warning| warning.text));
        let rules = subject.rules.items.iter().flat_map(|group| &group.rules);
        for name in stored.items.iter().chain(rules.map(|rule| &rule.name)) {
            names.remove(name);
        }
        let mut pace = Pace::default();
        for record in records {
            for (key, used) in entries(record) {
                names.remove(key);
                if !is_pattern(key) || !self.is_recent(used.last()) {
                    continue;
                }
                pace.pause().await;
                let matchers = matchers_of(key);
                if matchers.iter().any(narrows_names) {
                    for name in std::mem::take(&mut names) {
                        if !may_select(&matchers, &name, &mut pace).await {
                            names.insert(name);
                        }
                    }
                }
            }
        }
        Ok(names)
    }
}
