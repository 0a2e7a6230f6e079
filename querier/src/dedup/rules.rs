//! Merges the rule groups that several processes report.

use crate::replica_labels::ReplicaLabels;
use model::{
    label::Labels,
    rules::{GroupStatus, RuleStatus},
};
use std::{cmp::Reverse, collections::HashMap};

/// Joins groups of the same file and name. Rules that differ only in `replica_labels` become one, which shows the most
/// recent evaluation and the alerts of all replicas, as Alertmanager receives them.
pub(crate) fn merge_groups(mut groups: Vec<GroupStatus>, replica_labels: &ReplicaLabels) -> Vec<GroupStatus> {
    let strip = |labels: &mut Labels| *labels = replica_labels.merged(labels);
    for rule in groups.iter_mut().flat_map(|group| &mut group.rules) {
        strip(&mut rule.labels);
        let alerts = rule.alerting.iter_mut().flat_map(|alerting| &mut alerting.alerts);
        alerts.for_each(|alert| strip(&mut alert.labels));
    }
    groups.sort_by(|a, b| (&a.file, &a.name, b.last_evaluation).cmp(&(&b.file, &b.name, a.last_evaluation)));
    groups.dedup_by(|older, newer| {
        let is_same = (&older.file, &older.name) == (&newer.file, &newer.name);
        if is_same {
            merge_rules(&mut newer.rules, std::mem::take(&mut older.rules));
        }
        is_same
    });
    groups
}

fn merge_rules(rules: &mut Vec<RuleStatus>, others: Vec<RuleStatus>) {
    let identity = |rule: &RuleStatus| {
        let hold = rule.alerting.as_ref().map(|alerting| alerting.hold);
        (rule.name.clone(), rule.query.clone(), rule.labels.clone(), hold)
    };
    let known: HashMap<_, usize> = rules.iter().map(identity).zip(0..).collect();
    for other in others {
        let Some(&index) = known.get(&identity(&other)) else {
            rules.push(other);
            continue;
        };
        if let Some((own, other)) = rules[index].alerting.as_mut().zip(other.alerting) {
            own.alerts.extend(other.alerts);
            own.alerts
                .sort_by_key(|alert| (alert.labels.clone(), Reverse(alert.state), alert.active_at));
            own.alerts.dedup_by(|a, b| a.labels == b.labels);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::rules::{Alert, AlertState, AlertingStatus};

    fn group(site: &str, replica: &str, at: i64, alerts: &[(&str, AlertState)]) -> GroupStatus {
        let labels = Labels::empty().with("site", site).with("replica", replica);
        let alert = |(job, state): &(&str, AlertState)| Alert {
            labels: labels.with("job", job),
            state: *state,
            ..Alert::default()
        };
        let rule = RuleStatus {
            alerting: Some(AlertingStatus {
                alerts: alerts.iter().map(alert).collect(),
                ..AlertingStatus::default()
            }),
            labels,
            last_evaluation: Some(at),
            ..RuleStatus::default()
        };
        GroupStatus {
            last_evaluation: Some(at),
            rules: vec![rule],
            ..GroupStatus::default()
        }
    }

    #[test]
    fn merging_replica_groups_keeps_all_alerts_and_keeps_sites_separate() {
        use AlertState::{Firing, Pending};
        let groups = vec![
            group("eu", "a", 2, &[("api", Firing), ("db", Pending)]),
            group("us", "a", 1, &[]),
            group("eu", "b", 3, &[("api", Pending)]),
        ];
        let mut expected = group("eu", "", 3, &[("api", Firing), ("db", Pending)]);
        expected.rules.extend(group("us", "", 1, &[]).rules);
        let by = |names: &[String]| ReplicaLabels::new(names.into(), crate::Dedup::default());
        assert_eq!(merge_groups(groups.clone(), &by(&["replica".to_owned()])), [expected]);
        assert_eq!(merge_groups(groups, &by(&[]))[0].rules.len(), 3);
    }
}
