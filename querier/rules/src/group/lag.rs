//! Tells what the output of recording rules lacks, so that the rules which read it fail instead of taking it for absent.

use super::{Group, Inputs, backlog::Backlog, rule::Rule};
use crate::{
    backend::Failure,
    outage::{Lag, Lags, Outage},
    reads::{Selector, selector_text},
    spec::RuleSpec,
};
use model::{error::ErrorKind, matcher::Matcher, time::Timestamp};
use std::{collections::BTreeSet, sync::Arc};
use tracing_mutex::parkinglot::Mutex;

/// The most rules through which a refusal passes. It ends one that rules which read each other would keep up for ever.
const REFUSAL_DEPTH_MAX: u8 = 8;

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
            (output.as_str(), backlog.refusal.map_or(lag, Lag::Refused))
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

    /// Makes the next evaluation, which may follow an `outage`, fail for the rules that read what `lags` lack.
    pub(crate) fn expect(&mut self, lags: Lags, outage: Option<Outage>) {
        (self.lags, self.outage) = (lags, outage);
    }
}

/// Returns the worst lag, with its output, among those that make the result of `rule` wrong.
pub(super) fn worst(rule: &Rule, lags: &Lags, inputs: &Inputs) -> Option<(Lag, String)> {
    let selectors = rule.reads.0.iter().filter(|_| !lags.is_empty());
    let lagging = selectors.flat_map(|selector| {
        let tolerated = if selector.looks_back { Lag::None } else { Lag::Past };
        let outputs = inputs.recorded_outputs(selector).into_iter();
        let lagging = outputs.filter_map(|output| Some((*lags.get(&output)?, output)));
        lagging.filter(move |(lag, _)| *lag > tolerated && *lag < Lag::Refused(REFUSAL_DEPTH_MAX))
    });
    lagging.filter(|(_, output)| *output != output_of(&rule.spec)).max()
}

/// Returns the failure of a rule whose input `output` has `lag`.
pub(super) fn failure((lag, output): &(Lag, String)) -> Failure {
    match lag {
        Lag::Refused(_) => {
            Failure::permanent(ErrorKind::Incomplete.because(format!("the rule that records {output} fails")))
        }
        _ => Failure::Temporary(format!("waiting for {output} to catch up after an outage")),
    }
}

/// Returns the depth of the refusal that `error` is, if it is one, for a rule whose input had `lag`.
pub(super) fn refusal(error: Option<&Failure>, lag: Option<Lag>) -> Option<u8> {
    let is_refusal = error.is_some_and(|error| error.is(ErrorKind::Incomplete) || error.is(ErrorKind::OnlyDownsampled));
    is_refusal.then_some(match lag {
        Some(Lag::Refused(depth)) => depth + 1,
        _ => 0,
    })
}
