//! Orders rules so that each follows the rules whose output it may read.

use super::{inputs::Input, job::may_overlap};
use crate::{
    reads::Reads,
    spec::{GroupSpec, RuleSpec},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// One rule, or several that read each other or may record the same series.
#[derive(Default)]
pub(super) struct Stage {
    /// The indices of the rules, ascending.
    pub(super) rules: Vec<usize>,
    /// Whether the stage reads its own output, so that each evaluation must be stored before the next.
    pub(super) is_cycle: bool,
}

pub(super) fn stages(rules: &[Arc<RuleSpec>], inputs: &[Vec<Input>]) -> Vec<Stage> {
    let needs = |(rule, inputs): (&Arc<RuleSpec>, &Vec<Input>)| {
        let overlapping = (0..rules.len()).filter(|other| may_overlap(rule, &rules[*other]));
        Vec::from_iter(overlapping.chain(inputs.iter().map(|input| input.rule)))
    };
    let needs = Vec::from_iter(rules.iter().zip(inputs).map(needs));
    // A rule needs more rules than any of its inputs does, unless they form a cycle and so need the same ones.
    let mut stages = BTreeMap::<_, Stage>::new();
    for rule in 0..rules.len() {
        let (mut needed, mut unvisited) = (BTreeSet::new(), vec![rule]);
        while let Some(next) = unvisited.pop() {
            unvisited.extend(needs[next].iter().filter(|input| needed.insert(**input)));
        }
        stages.entry((needed.len(), needed)).or_default().rules.push(rule);
    }
    for stage in stages.values_mut() {
        let mut read = stage.rules.iter().flat_map(|rule| &inputs[*rule]);
        stage.is_cycle = read.any(|input| stage.rules.contains(&input.rule));
    }
    stages.into_values().collect()
}

/// Warns of the recording rules of `group` that may get other input than in the ruler.
pub(super) fn warn_of_differences(group: &GroupSpec, all: &[GroupSpec]) {
    for (index, reads) in Reads::of_each(&group.rules).iter().enumerate() {
        let rule = &group.rules[index];
        if rule.alerting.is_some() {
            continue;
        }
        let name = format!("rule {:?} of group {:?}", rule.name, group.name);
        let mut later = group.rules[index + 1..].iter();
        if let Some(input) = later.find(|input| input.alerting.is_none() && reads.includes(input)) {
            tracing::warn!(
                "{name} reads the later rule {:?}, so its values may be one interval ahead of the ruler's; to avoid \
                 this, move it below that rule",
                input.name
            );
        }
        let mut rules = all.iter().flat_map(|group| &group.rules);
        if let Some(input) = rules.find(|input| input.alerting.is_some() && reads.names(input)) {
            tracing::warn!(
                "{name} reads the alerts of {:?}, which are not backfilled; it sees only stored ones",
                input.name
            );
        }
    }
}
