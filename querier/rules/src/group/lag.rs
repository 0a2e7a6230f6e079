//! Tells how far recording rules are behind after an outage, so that the rules which read their output can wait.

use super::{Group, Inputs, backlog::Backlog, rule::Rule};
use crate::{
    backend::Failure,
    outage::{Lag, Lags, Outage},
    reads::{Selector, selector_text},
    spec::RuleSpec,
};
use model::{matcher::Matcher, time::Timestamp};
use std::{collections::BTreeSet, sync::Arc};
use tracing_mutex::parkinglot::Mutex;

/// Identifies the series of a recording rule by their name and fixed labels.
fn output_of(rule: &RuleSpec) -> String {
    let labels = rule.labels.iter().map(|(name, value)| Matcher::equal(name, value));
    rule.name.clone() + &selector_text(&Vec::from_iter(labels))
}

impl Inputs {
    /// Returns the outputs of the loaded recording rules that `selector` names.
    pub(super) fn recorded_outputs(&self, selector: &Selector) -> Vec<String> {
        let Some(name) = selector.name.as_deref() else {
            return Vec::new();
        };
        let recorders = self.services.recorders.read();
        let rules = recorders
            .get(&(self.tenant.clone(), name.to_owned()))
            .into_iter()
            .flatten();
        rules
            .filter(|rule| selector.includes(rule))
            .map(|rule| output_of(rule))
            .collect()
    }
}

/// A view of a group's recording rules for other tasks. It follows their catching up.
pub(crate) struct Progress {
    pub(crate) interval_ms: i64,
    /// When the last evaluation began.
    pub(crate) evaluated: Option<Timestamp>,
    resumed: Arc<Mutex<Option<Timestamp>>>,
    rules: Vec<(String, Arc<Mutex<Backlog>>)>,
}

impl Progress {
    /// Returns the lag of each rule that has one of the `outputs`, as of the group's last evaluation.
    pub(crate) fn lags<'a>(&'a self, outputs: &'a BTreeSet<String>) -> impl Iterator<Item = (&'a str, Lag)> {
        let may_have_gap = self.resumed.lock().is_some();
        let chosen = self.rules.iter().filter(|(output, _)| outputs.contains(output));
        chosen.map(move |(output, backlog)| {
            let backlog = backlog.lock();
            let lag = match (backlog.is_failing, may_have_gap || !backlog.is_empty()) {
                (true, _) => Lag::Present,
                (false, true) => Lag::Past,
                (false, false) => Lag::None,
            };
            (output.as_str(), lag)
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
            rules: Vec::from_iter(recordings.map(|rule| (output_of(&rule.spec), rule.backlog.clone()))),
        }
    }

    /// Returns the outputs of recording rules that the group selects.
    pub(crate) async fn recorded_inputs(&mut self) -> BTreeSet<String> {
        self.analyse().await;
        let selectors = self.rules.iter().flat_map(|rule| &rule.reads.0);
        selectors
            .flat_map(|selector| self.inputs.recorded_outputs(selector))
            .collect()
    }

    /// Prepares the next evaluation after `outage`. It fails for the rules that read what `lags` lack.
    pub(crate) fn follow(&mut self, outage: Outage, lags: Lags) {
        (self.lags, self.interrupted) = (lags, Some(outage.earliest()));
    }
}

/// Fails temporarily if `rule` reads recorded samples that are still to come.
pub(super) fn check(rule: &Rule, lags: &Lags, inputs: &Inputs) -> Result<(), Failure> {
    for selector in rule.reads.0.iter().filter(|_| !lags.is_empty()) {
        let tolerated = if selector.looks_back { Lag::None } else { Lag::Past };
        let is_behind = |output: &String| lags.get(output).is_some_and(|lag| *lag > tolerated);
        let mut outputs = inputs.recorded_outputs(selector).into_iter().filter(is_behind);
        if let Some(output) = outputs.find(|output| *output != output_of(&rule.spec)) {
            return Err(Failure::Temporary(format!(
                "waiting for {output} to catch up after an outage"
            )));
        }
    }
    Ok(())
}
