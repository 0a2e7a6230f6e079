//! Keeps rules from reading a range of recorded output while it lacks the evaluations that an outage made it miss.

use super::{Inputs, milliseconds};
use crate::{backend::Failure, outage::Outage, reads::Reads};
use model::time::Timestamp;
use std::collections::BTreeMap;

/// Selectors of recorded output that catching up may not have completed yet.
#[derive(Default)]
pub(super) struct Holes {
    /// The interval of the rules behind each selector.
    pub(super) intervals: BTreeMap<String, i64>,
    /// A time before the outage.
    since: Timestamp,
    /// The time after which holes are accepted.
    deadline: Timestamp,
}

impl Holes {
    pub(super) fn after(outage: Outage, deadline: Timestamp) -> Self {
        Self {
            intervals: BTreeMap::new(),
            since: outage.earliest(),
            deadline,
        }
    }

    /// Fails temporarily if a selector of `reads` still has a hole for the evaluation at `at`.
    pub(super) async fn check(&mut self, reads: &Reads, inputs: &Inputs, at: Timestamp) -> Result<(), Failure> {
        let catch_up = milliseconds(inputs.context.options.catch_up);
        if catch_up == 0 || inputs.context.clock.now() >= self.deadline {
            self.intervals.clear();
        }
        for selector in reads.0.iter().filter(|selector| selector.looks_back) {
            let (text, Some(&interval)) = (&selector.text, self.intervals.get(&selector.text)) else {
                continue;
            };
            // Output that has ended has a stale marker, so only a missed evaluation leaves it older than its interval.
            let range = (at - self.since).clamp(0, catch_up).saturating_add(2 * interval);
            let age = format!("(time() - max(timestamp({text}))) * 1000");
            let hole = format!("count_over_time(({age} > {interval} - 0.5)[{range}ms:{interval}ms])");
            match inputs.number(&hole, inputs.data_time(at) - 1).await {
                Ok(Some(_)) => {
                    let reason = format!("waiting for the evaluations of {text} that an outage has delayed");
                    return Err(Failure::Temporary(reason));
                }
                Err(failure @ Failure::Temporary(_)) => return Err(failure),
                Ok(None) | Err(Failure::Permanent(_)) => self.intervals.remove(text),
            };
        }
        Ok(())
    }
}
