//! Finds out whether the samples that senders could not deliver during a gap have arrived.
//!
//! Senders deliver each series in order, so a series is complete for a gap once it has a sample after the gap.

use super::{
    Group, Inputs,
    stored::{LOOKBACK_MS, seconds},
};
use crate::{backend::Failure, outage::Outage, reads::Selector};
use model::time::Timestamp;
use std::collections::BTreeMap;

/// Returns an expression, to be evaluated at `now`, for the series of `selector` that have a sample after `end`.
pub(super) fn continued(selector: &str, end: Timestamp, now: Timestamp) -> String {
    format!("last_over_time({selector}[{}ms])", (now - end).max(1))
}

/// Returns an expression, to be evaluated at `now`, that counts the series of `selector` which existed at `before` and
/// have neither a stale marker nor a sample after `end`.
pub(super) fn count_behind(selector: &str, (before, end): (Timestamp, Timestamp), now: Timestamp) -> String {
    let shortly_after = seconds(now.min(before + LOOKBACK_MS));
    let marked_stale =
        format!("last_over_time({selector}[{LOOKBACK_MS}ms] @ {shortly_after}) unless {selector} @ {shortly_after}");
    let (before, continued) = (seconds(before), continued(selector, end, now));
    format!("count({selector} @ {before} unless {continued} unless ({marked_stale}))")
}

/// How far the input of one selector has come after an outage.
#[derive(Clone, Copy)]
enum Progress {
    /// Some series have no sample after this time.
    Behind(Timestamp),
    /// All series have passed the outage, but their newest samples were up to this many milliseconds old.
    Lagging(i64),
}

/// The input that a group still waits for after an outage.
pub(crate) struct Arrival {
    inputs: Inputs,
    before: Timestamp,
    selectors: BTreeMap<String, Progress>,
}

impl Group {
    /// Returns a check of the group's input from senders after `outage`.
    pub(crate) async fn arrival(&mut self, outage: Outage) -> Arrival {
        self.analyse().await;
        let inputs = &self.inputs;
        let is_sent = |selector: &&Selector| {
            let is_alert = selector.name.as_deref().is_some_and(|name| name.starts_with("ALERTS"));
            !is_alert && inputs.recorded_outputs(selector).is_empty()
        };
        let selectors = self.rules.iter().flat_map(|rule| &rule.reads.0).filter(is_sent);
        Arrival {
            inputs: inputs.clone(),
            before: outage.before(),
            selectors: (selectors.map(|selector| (selector.text.clone(), Progress::Behind(outage.ended)))).collect(),
        }
    }
}

impl Arrival {
    /// Checks the input that was incomplete so far, and returns whether all of it has arrived.
    pub(crate) async fn is_complete(&mut self) -> bool {
        while let Some((selector, progress)) = self.selectors.pop_first() {
            let progress = match self.check(&selector, progress).await {
                Ok(Some(progress)) => progress,
                Err(Failure::Temporary(_)) => progress,
                Ok(None) | Err(Failure::Permanent(_)) => continue,
            };
            self.selectors.insert(selector, progress);
            return false;
        }
        true
    }

    /// Returns the progress of a selector's series, or `None` if they are up to date.
    async fn check(&self, selector: &str, progress: Progress) -> Result<Option<Progress>, Failure> {
        let (inputs, now) = (&self.inputs, self.inputs.context.clock.now());
        let earlier_lag = match progress {
            Progress::Behind(end) => {
                let behind = count_behind(selector, (self.before, end), now);
                if inputs.number(&behind, now).await?.is_some() {
                    return Ok(Some(progress));
                }
                i64::MAX
            }
            Progress::Lagging(lag) => lag,
        };
        // More samples have queued up while the backlog was sent. A lag that no longer shrinks is the usual one of these
        // series, such as their scrape interval.
        let oldest = inputs.number(&format!("min(timestamp({selector}))"), now).await?;
        let lag = oldest.map_or(0, |seconds| now - (seconds * 1000.0).round() as i64);
        Ok((lag > now - inputs.data_time(now) && lag < earlier_lag).then_some(Progress::Lagging(lag)))
    }
}
