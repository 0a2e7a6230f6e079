//! Orders rules so that each follows the rules whose output it may read.

use crate::{reads::Reads, spec::RuleSpec};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// One rule, or several that read each other.
#[derive(Default)]
pub(super) struct Stage {
    /// The indices of the rules, ascending.
    pub(super) rules: Vec<usize>,
    /// Whether the stage reads its own output, so that each evaluation must be stored before the next.
    pub(super) is_cycle: bool,
}

pub(super) fn stages(rules: &[Arc<RuleSpec>]) -> Vec<Stage> {
    let inputs = |reads: &Reads| Vec::from_iter((0..rules.len()).filter(|input| reads.includes(&rules[*input])));
    let inputs = Vec::from_iter(Reads::of_each(rules).iter().map(inputs));
    // A rule needs more rules than any of its inputs does, unless they form a cycle and so need the same ones.
    let mut stages = BTreeMap::<_, Stage>::new();
    for rule in 0..rules.len() {
        let (mut needed, mut unvisited) = (BTreeSet::new(), vec![rule]);
        while let Some(next) = unvisited.pop() {
            unvisited.extend(inputs[next].iter().filter(|input| needed.insert(**input)));
        }
        let is_cycle = !needed.insert(rule);
        let stage = stages.entry((needed.len(), needed)).or_default();
        stage.rules.push(rule);
        stage.is_cycle = is_cycle;
    }
    stages.into_values().collect()
}
