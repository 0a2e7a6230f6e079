//! Tells how far recording rules are behind after an outage, so that the rules which read their output can wait.

use super::{Group, backlog::Backlog, rule::Rule};
use crate::{
    backend::Failure,
    outage::{Lag, Lags},
    spec::RuleSpec,
};
use model::time::Timestamp;
use std::{collections::BTreeSet, sync::Arc};
use tracing_mutex::parkinglot::Mutex;

/// A view of a group's recording rules for other tasks. It follows their catching up.
pub(crate) struct Progress {
    pub(crate) interval_ms: i64,
    /// When the last evaluation began.
    pub(crate) evaluated: Option<Timestamp>,
    resumed: Arc<Mutex<Option<Timestamp>>>,
    rules: Vec<(Arc<RuleSpec>, Arc<Mutex<Backlog>>)>,
}

impl Progress {
    /// Returns the lag of each rule that records one of `names`, as of the group's last evaluation.
    pub(crate) fn lags<'a>(&'a self, names: &'a BTreeSet<String>) -> impl Iterator<Item = (&'a str, Lag)> {
        let may_have_gap = self.resumed.lock().is_some();
        let chosen = self.rules.iter().filter(|(spec, _)| names.contains(&spec.name));
        chosen.map(move |(spec, backlog)| {
            let backlog = backlog.lock();
            let lag = match (backlog.is_failing, may_have_gap || !backlog.is_empty()) {
                (true, _) => Lag::Present,
                (false, true) => Lag::Past,
                (false, false) => Lag::None,
            };
            (spec.name.as_str(), lag)
        })
    }
}

impl Group {
    pub(crate) fn progress(&self) -> Progress {
        let recordings = self.rules.iter().filter(|rule| rule.spec.alerting.is_none());
        Progress {
            interval_ms: self.interval_ms(),
            evaluated: self.last_evaluation,
            resumed: self.resumed.clone(),
            rules: Vec::from_iter(recordings.map(|rule| (rule.spec.clone(), rule.backlog.clone()))),
        }
    }

    /// Returns the names of the recorded metrics that the group selects.
    pub(crate) async fn recorded_inputs(&mut self) -> BTreeSet<String> {
        self.analyse().await;
        let selectors = self.rules.iter().flat_map(|rule| &rule.reads.0);
        let names = selectors.filter_map(|selector| selector.name.as_deref());
        let recorded = names.filter(|name| self.inputs.interval_of(name, false).is_some());
        recorded.map(str::to_owned).collect()
    }

    /// Makes the next evaluation fail for the rules that read what `lags` lack.
    pub(crate) fn hold_readers_of(&mut self, lags: Lags) {
        self.lags = lags;
    }
}

/// Fails temporarily if `rule` reads recorded samples that are still to come.
pub(super) fn check(rule: &Rule, lags: &Lags) -> Result<(), Failure> {
    for selector in &rule.reads.0 {
        let tolerated = if selector.looks_back { Lag::None } else { Lag::Past };
        if let Some(name) = selector.name.as_deref().filter(|name| *name != rule.spec.name)
            && lags.get(name).is_some_and(|lag| *lag > tolerated)
        {
            return Err(Failure::Temporary(format!(
                "waiting for {name} to catch up after an outage"
            )));
        }
    }
    Ok(())
}
