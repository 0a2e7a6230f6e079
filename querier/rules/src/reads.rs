//! What the expression of a rule selects, and so which rules it depends on.

use crate::{alerts::metric_names, spec::RuleSpec};
use model::{
    label::{METRIC_NAME, is_legacy_name},
    matcher::{MatchOp, Matcher},
};
use promql::{ast::ParserOptions, format::quote};
use std::sync::Arc;

/// The distinct selectors of an expression.
#[derive(Default)]
pub(crate) struct Reads(pub(crate) Vec<Selector>);

pub(crate) struct Selector {
    /// Without range, offset and `@`.
    pub(crate) text: String,
    /// The metric, if it names exactly one.
    pub(crate) name: Option<Arc<str>>,
    /// Those on the name, and those that need no regular expression.
    matchers: Vec<Matcher>,
}

/// A selector that Prometheus 2 parses too, if the label names allow it.
pub(crate) fn selector_text(matchers: &[Matcher]) -> String {
    let matcher = |Matcher { name, op, value, .. }: &Matcher| match is_legacy_name(name) {
        true => format!("{name}{}{}", op.as_str(), quote(value)),
        false => format!("{}{}{}", quote(name), op.as_str(), quote(value)),
    };
    format!("{{{}}}", matchers.iter().map(matcher).collect::<Vec<_>>().join(","))
}

impl Reads {
    pub(crate) fn of(expr: &str) -> Self {
        let selector = |mut matchers: Vec<Matcher>| {
            let text = selector_text(&matchers);
            matchers.retain(|matcher| {
                &*matcher.name == METRIC_NAME || matches!(matcher.op, MatchOp::Equal | MatchOp::NotEqual)
            });
            let name = (matchers.iter()).find(|matcher| &*matcher.name == METRIC_NAME && matcher.op == MatchOp::Equal);
            Selector {
                text,
                name: name.map(|matcher| matcher.value.clone()),
                matchers,
            }
        };
        let parsed = promql::parse::parse(expr, ParserOptions::ALL).map(|parsed| parsed.selectors());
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
        metric_names(rule).any(|metric| {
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
    fn dependencies_follow_the_matchers() {
        let file =
            "groups: [{name: g, rules: [{record: 'job:up', expr: up, labels: {a: b}}, {alert: Down, expr: up}]}]";
        let rules = (crate::spec::parse_file("f", file, Default::default())
            .unwrap()
            .remove(0))
        .rules;
        for (expr, expected) in [
            ("rate(job:up[5m])", [true, false]),
            ("job:up:sum + up{x='job:up'} # job:up", [false, false]),
            ("{__name__=~'job:.*'}", [true, false]),
            ("job:up{a='c'}", [false, false]),
            ("{job='x'}", [true, true]),
            ("ALERTS{alertname='Down'}", [false, true]),
            ("ALERTS{alertname='Other'}", [false, false]),
        ] {
            assert_eq!(
                [0, 1].map(|rule| Reads::of(expr).includes(&rules[rule])),
                expected,
                "{expr}"
            );
        }
    }
}
