//! Records and explains a refusal.

use super::{Decision, Gate, Unit};
use crate::series_admission::{Limit, family::group_of};
use model::{
    error::compat::WriteCause::{MemoryFlag, SelectorLimit},
    label::Labels,
    memory::Demand,
    time::Timestamp,
};
use std::mem;

impl Gate<'_> {
    /// Refuses a unit for good.
    pub(super) fn refuse(&mut self, limit: Limit, unit: &Unit<'_>) -> Decision {
        let (admission, tenant, now) = (self.admission, self.batch.tenant, self.census.monotonic);
        admission.refusals.count(limit, unit.len());
        self.note_partial(unit.series[0], unit.span, unit.retry_key);
        let is_first = !mem::replace(&mut self.has_refused, true);
        let position = self.offender_of(unit);
        let is_churning = limit == Limit::Churn && self.is_churning(unit) == Some(true);
        let own = self.own();
        let (offender, is_member) = match limit {
            Limit::Selector => (None, false),
            Limit::Churn => (own.churner.as_mut(), is_churning),
            _ => {
                let latest = own.offenders.iter().rposition(|offender| offender.is_confirmed);
                (position.or(latest).map(|at| &mut own.offenders[at]), position.is_some())
            }
        };
        let mut cause = None;
        if let Some(offender) = offender {
            if is_member {
                offender.count_refusals(unit.len(), now);
            }
            cause = is_first.then(|| offender.extent.pattern.to_string());
        }
        if !is_first {
            return Decision::Refuse;
        }
        admission.refusals.count_batch(limit, tenant);
        if limit == Limit::Memory {
            self.budget().count_refusal(Demand::NewSeries);
        }
        let note = match cause {
            Some(cause) => format!("{}: {cause}", self.describe(limit)),
            None => self.describe(limit),
        };
        admission.notes.set(tenant, Some(&note));
        Decision::Refuse
    }

    /// Makes queries warn if a series whose samples in `span` are refused belongs to a histogram or summary.
    pub(crate) fn note_partial(&self, labels: &Labels, span: (Timestamp, Timestamp), key: Option<u64>) {
        let partial = &self.admission.partial;
        if span.0 <= span.1 && group_of(labels.iter()).is_some() && partial.note(self.batch.tenant, labels, span, key) {
            self.admission.attention.notify_one();
        }
    }

    fn describe(&self, limit: Limit) -> String {
        let (used, max) = self.used_and_max(limit);
        match limit {
            Limit::Selector => {
                let selector = &self.selectors[self.full_selector(|_| 0.0).unwrap_or_default()];
                let (max, text) = (selector.max(), &selector.text);
                format!(
                    "the tenant's limit of active series is reached for a selector ({SelectorLimit}: {max} on this node for {text})"
                )
            }
            Limit::Tenant => {
                format!("the tenant's limit of active series is reached (active_series_max: {max} on this node)")
            }
            Limit::Process => {
                format!("the node's limit of active series is reached (process active_series_max: {max})")
            }
            Limit::Churn => format!(
                "the tenant replaces its series too fast (at most {} new series in two hours on this node, which follows \
                 from active_series_max and {MemoryFlag})",
                self.churn_max()
            ),
            Limit::Memory => {
                let budget = self.budget();
                let (what, used, max) = match self.process_limit.is_none() && used >= max / 10 * 9 {
                    true => ("series use", used as usize, max as usize),
                    false => ("the node uses", budget.used(), budget.threshold(Demand::NewSeries)),
                };
                format!(
                    "the node's memory limit for active series is reached ({MemoryFlag} is {} MiB; {what} {} of {} MiB)",
                    budget.limit() >> 20,
                    used >> 20,
                    max >> 20
                )
            }
        }
    }
}
