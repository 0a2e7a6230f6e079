//! Extracts the selectors from a rule's expression, to determine which other rules it depends on.

use crate::{alerts::metric_names, spec::RuleSpec};
use model::{
    label::{METRIC_NAME, is_legacy_name},
    matcher::{MatchOp, Matcher},
};
use promql::{
    ast::{Expr, ParserOptions, Shift},
    format::quote,
};
use std::{collections::BTreeSet, sync::Arc};
use xxhash_rust::xxh3::xxh3_64;

/// If a selector's regular expressions on the metric name match more of the group's metrics than this, the selector is
/// treated as matching all of them.
const MATCHED_MAX: usize = 64;

/// The distinct selectors of an expression.
#[derive(Default)]
pub(crate) struct Reads(pub(crate) Vec<Selector>);

pub(crate) struct Selector {
    /// The selector as PromQL text, without range, offset and `@`.
    pub(crate) text: String,
    /// The metric name, if the selector names exactly one metric.
    pub(crate) name: Option<Arc<str>>,
    /// Whether its expression reads earlier samples than the newest, with a range or an offset.
    pub(crate) looks_back: bool,
    /// The selector's `=` and `!=` matchers. Regex matchers are not kept, because compiled regular expressions would
    /// hold memory that queries need.
    matchers: Vec<Matcher>,
    /// Hashes of the group's metric names that match the selector's regex matchers on `__name__`. `None` means that all
    /// names match.
    matched: Option<Box<[u64]>>,
}

/// Formats matchers as a PromQL selector. Label names are quoted only where necessary, so that Prometheus 2 can usually
/// parse the result too.
pub(crate) fn selector_text(matchers: &[Matcher]) -> String {
    let matcher = |Matcher { name, op, value, .. }: &Matcher| match is_legacy_name(name) {
        true => format!("{name}{}{}", op.as_str(), quote(value)),
        false => format!("{}{}{}", quote(name), op.as_str(), quote(value)),
    };
    format!("{{{}}}", matchers.iter().map(matcher).collect::<Vec<_>>().join(","))
}

impl Reads {
    /// Returns the selectors of each rule in a group. Name patterns are resolved only against that group's metrics.
    pub(crate) fn of_each(rules: &[Arc<RuleSpec>]) -> Vec<Self> {
        let metrics = rules.iter().flat_map(|rule| metric_names(rule)).collect();
        rules.iter().map(|rule| Self::of(&rule.expr, &metrics)).collect()
    }

    fn of(expr: &str, metrics: &BTreeSet<&str>) -> Self {
        let (parsed, mut looks_back) = (promql::parse::parse(expr, ParserOptions::ALL).ok(), false);
        if let Some(parsed) = &parsed {
            parsed.walk(&mut |node| match node {
                Expr::Matrix(_) | Expr::Subquery(_) => looks_back = true,
                Expr::Vector(vector) => looks_back |= vector.shift != Shift::default(),
                _ => {}
            });
        }
        let selector = |matchers: Vec<Matcher>| {
            let text = selector_text(&matchers);
            let (matchers, mut patterns): (Vec<_>, Vec<_>) =
                (matchers.into_iter()).partition(|matcher| matches!(matcher.op, MatchOp::Equal | MatchOp::NotEqual));
            patterns.retain(|matcher| &*matcher.name == METRIC_NAME);
            let matched = (!patterns.is_empty()).then(|| {
                let matched = (metrics.iter()).filter(|metric| patterns.iter().all(|pattern| pattern.matches(metric)));
                let hashes = matched.map(|metric| xxh3_64(metric.as_bytes()));
                hashes.take(MATCHED_MAX + 1).collect::<Box<[_]>>()
            });
            let name = (matchers.iter()).find(|matcher| &*matcher.name == METRIC_NAME && matcher.op == MatchOp::Equal);
            Selector {
                text,
                name: name.map(|matcher| matcher.value.clone()),
                looks_back,
                matchers,
                matched: matched.filter(|matched| matched.len() <= MATCHED_MAX),
            }
        };
        let parsed = parsed.map(|parsed| parsed.selectors());
        let mut selectors: Vec<_> = parsed.unwrap_or_default().into_iter().map(selector).collect();
        selectors.sort_by(|a, b| a.text.cmp(&b.text));
        selectors.dedup_by(|a, b| a.text == b.text);
        Self(selectors)
    }

    /// Whether the expression may select output of `rule`.
    pub(crate) fn includes(&self, rule: &RuleSpec) -> bool {
        self.0.iter().any(|selector| selector.includes(rule))
    }

    /// Whether the expression selects output of `rule` by its metric name.
    pub(crate) fn names(&self, rule: &RuleSpec) -> bool {
        (self.0.iter()).any(|selector| selector.name.is_some() && selector.includes(rule))
    }
}

impl Selector {
    pub(crate) fn includes(&self, rule: &RuleSpec) -> bool {
        let is_alert = rule.alerting.is_some();
        let is_matched =
            |metric: &&str| (self.matched.as_ref()).is_none_or(|all| all.contains(&xxh3_64(metric.as_bytes())));
        metric_names(rule).filter(is_matched).any(|metric| {
            self.matchers.iter().all(|matcher| match &*matcher.name {
                METRIC_NAME => matcher.matches(metric),
                "alertname" if is_alert => matcher.matches(&rule.name),
                name => (rule.labels.get(name)).is_none_or(|value| value.contains("{{") || matcher.matches(value)),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_depends_on_another_only_if_its_matchers_can_select_the_output() {
        let file =
            "groups: [{name: g, rules: [{record: 'job:up', expr: up, labels: {a: b}}, {alert: Down, expr: up}]}]";
        let rules = (crate::spec::parse_file("f", file, Default::default())
            .unwrap()
            .remove(0))
        .rules;
        let metrics = rules.iter().flat_map(|rule| metric_names(rule)).collect();
        for (expr, expected) in [
            ("rate(job:up[5m])", [true, false]),
            ("job:up:sum + up{x='job:up'} # job:up", [false, false]),
            ("{__name__=~'job:.*'}", [true, false]),
            ("{__name__=~'.+', __name__!~'job:.*'}", [false, true]),
            ("job:up{a='c'}", [false, false]),
            ("{job='x'}", [true, true]),
            ("ALERTS{alertname='Down'}", [false, true]),
            ("ALERTS{alertname='Other'}", [false, false]),
        ] {
            assert_eq!(
                [0, 1].map(|rule| Reads::of(expr, &metrics).includes(&rules[rule])),
                expected,
                "{expr}"
            );
        }
    }
}
