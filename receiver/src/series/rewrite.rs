//! Applies relabelling and then the tenant label to a new series, which may change it, move it to another tenant or
//! drop it.
//!
//! The series cache is cleared when the rules change, because its entries depend on them.

use super::{relabel::Relabel, validate::show};
use model::{
    label::{Labels, METRIC_NAME},
    tenant::Tenant,
    verdict::Reason,
};

/// The rewrite rules applied to the series of all tenants.
#[derive(Debug, Default)]
pub struct RewriteRules {
    /// The relabelling rules, applied first.
    pub relabel: Relabel,
    /// The name of a label whose value overrides the series' tenant.
    pub tenant_label: Option<String>,
}

/// The result of rewriting a series.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Rewritten {
    /// The series is stored with these labels.
    Kept(Labels),
    /// The series belongs to another tenant than its batch.
    Elsewhere(Tenant, Labels),
    /// A rule dropped the series, which counts as success.
    Dropped,
    /// The series is rejected permanently.
    Refused(Reason, String),
}

impl RewriteRules {
    /// Returns whether there are no rules.
    pub(crate) fn is_empty(&self) -> bool {
        self.relabel.is_empty() && self.tenant_label.is_none()
    }

    /// Rewrites a series sent for `tenant`. If the tenant is `bound` by credentials, a label cannot override it.
    pub(crate) fn rewrite(&self, labels: Labels, tenant: &Tenant, bound: bool) -> Rewritten {
        let Some(labels) = self.relabel.apply(labels) else {
            return Rewritten::Dropped;
        };
        if labels.get(METRIC_NAME).is_none() {
            let text = format!("after relabelling {} has no {METRIC_NAME}", show(&labels));
            return Rewritten::Refused(Reason::MissingMetricName, text);
        }
        let named = self
            .tenant_label
            .as_deref()
            .and_then(|name| Some((name, labels.get(name)?)));
        let Some((name, id)) = named else {
            return Rewritten::Kept(labels);
        };
        let owner = match Tenant::new(id) {
            Ok(owner) => owner,
            Err(error) => {
                let text = format!("label {name} of {} is not a valid tenant: {error}", show(&labels));
                return Rewritten::Refused(Reason::InvalidLabel, text);
            }
        };
        let stripped = labels.without(|label| label == name);
        if owner == *tenant {
            return Rewritten::Kept(stripped);
        }
        if bound {
            let text = format!(
                "label {name} of {} names tenant {owner}, but the request is authenticated for {tenant}",
                show(&labels)
            );
            return Rewritten::Refused(Reason::InvalidLabel, text);
        }
        Rewritten::Elsewhere(owner, stripped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        Labels::new(pairs.iter().copied()).unwrap()
    }

    #[test]
    fn tenant_label_sets_the_tenant_and_is_removed() {
        let rules = RewriteRules {
            tenant_label: Some("team".to_owned()),
            ..RewriteRules::default()
        };
        let tenant = Tenant::new("a").unwrap();
        let with = |team: &str| labels(&[("__name__", "up"), ("team", team)]);
        let bare = labels(&[("__name__", "up")]);
        assert_eq!(
            rules.rewrite(bare.clone(), &tenant, true),
            Rewritten::Kept(bare.clone())
        );
        assert_eq!(rules.rewrite(with("a"), &tenant, true), Rewritten::Kept(bare.clone()));
        let other = Tenant::new("b").unwrap();
        assert_eq!(
            rules.rewrite(with("b"), &tenant, false),
            Rewritten::Elsewhere(other, bare)
        );
        for (team, bound) in [("b", true), ("..", false), ("x/y", false), ("\0", true)] {
            let rewritten = rules.rewrite(with(team), &tenant, bound);
            assert!(
                matches!(rewritten, Rewritten::Refused(Reason::InvalidLabel, _)),
                "{rewritten:?}"
            );
        }
    }
}
