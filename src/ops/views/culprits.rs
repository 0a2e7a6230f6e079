//! Finds the tenant and object behind a problem whose metric is only a total.

use crate::ops::health::Problem;
use model::tenant::Tenant;
use rules::ruler::Ruler;
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
};
use storage::gateway::Gateway;

/// The most tenants or blocks that are listed for one problem.
const LISTED_MAX: usize = 5;

/// The start of the error message that replaces the text of a template that failed to expand.
const TEMPLATE_ERROR: &str = "<error expanding template";

#[derive(Default)]
pub(crate) struct Culprits {
    ruler: OnceLock<Weak<Ruler>>,
}

impl Culprits {
    pub(crate) fn add_ruler(&self, ruler: &Arc<Ruler>) {
        self.ruler.get_or_init(|| Arc::downgrade(ruler));
    }

    /// Returns a copy of `problem` for each culprit, or the problem itself if none is known.
    pub(super) fn of(&self, problem: &Problem, gateway: Option<&Gateway>) -> Vec<Problem> {
        let mut found = Vec::new();
        if let Some(file) = &problem.file {
            return vec![problem.about(None, file)];
        }
        if let Some(ruler) = self.ruler.get().and_then(Weak::upgrade) {
            let objects = match problem.alert {
                "NarthexRulesNotLoaded" => ruler.rules_not_loaded(),
                alert => Vec::from_iter(in_ruler(&ruler, alert)),
            };
            if problem.alert == "NarthexReloadFailed" && objects.is_empty() && !ruler.rules_not_loaded().is_empty() {
                return found;
            }
            let objects = objects.into_iter().take(LISTED_MAX);
            found.extend(objects.map(|(tenant, object)| problem.about(Some(tenant.as_str()), &object)));
        }
        if let Some(gateway) = gateway.filter(|_| problem.alert == "NarthexBlocksUnreadable") {
            let blocks = gateway.unreadable_blocks().into_iter().take(LISTED_MAX);
            found.extend(blocks.map(|(id, _)| problem.about(None, &id.to_string())));
        }
        if found.is_empty() {
            found.push(problem.clone());
        }
        found
    }
}

/// Returns one rule, group, file or Alertmanager for each tenant that `alert` concerns.
fn in_ruler(ruler: &Ruler, alert: &str) -> BTreeMap<Tenant, String> {
    let mut found = match alert {
        "NarthexReloadFailed" => ruler.invalid_files(),
        "NarthexRuleGroupInvalid" => ruler.invalid_stored_groups(),
        _ => BTreeMap::new(),
    };
    if matches!(alert, "NarthexAlertsNotDelivered" | "NarthexAlertsDropped") {
        for tenant in ruler.tenants() {
            let failed = ruler
                .deliveries(&tenant)
                .into_iter()
                .find(|delivery| delivery.error.is_some());
            found.extend(failed.map(|delivery| (tenant, delivery.url)));
        }
    }
    ruler.visit_groups(|tenant, group| {
        let mut rules = group.rules.iter();
        let name = match alert {
            "NarthexRulesFailing" => rules.find(|rule| rule.failure.is_some()).map(|rule| &rule.name),
            "NarthexTemplatesFailing" => rules.find_map(|rule| {
                let alerts = rule.alerting.iter().flat_map(|alerting| alerting.alerts.iter());
                let mut texts = alerts.flat_map(|alert| alert.labels.iter().chain(alert.annotations.iter()));
                texts
                    .any(|(_, text)| text.starts_with(TEMPLATE_ERROR))
                    .then_some(&rule.name)
            }),
            "NarthexRuleEvaluationsMissed" | "NarthexRulesDelayed" => {
                (group.evaluation_time > group.interval).then_some(&group.name)
            }
            _ => None,
        };
        if let Some(name) = name {
            found.entry(tenant.clone()).or_insert_with(|| name.clone());
        }
    });
    found
}
