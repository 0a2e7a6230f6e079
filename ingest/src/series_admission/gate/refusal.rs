//! Records and explains a refusal.

use super::{Decision, Gate, Unit};
use crate::series_admission::{
    Limit,
    family::group_of,
    ranking::{Name, Pair},
};
use model::{
    error::ErrorKind,
    label::Labels,
    memory::Demand,
    push::{Explosion, RefusalNote},
    time::Timestamp,
};

impl Gate<'_> {
    /// Refuses a unit permanently.
    pub(super) fn refuse(&mut self, limit: Limit, unit: &Unit<'_>) -> Decision {
        self.admission.refusals.count(limit, unit.len());
        self.note_partial(unit.series[0], unit.span, unit.retry_key);
        let (pair, now) = (self.pair_of(unit), self.census.monotonic);
        let named = self.explained.take().unwrap_or_else(|| self.explain(limit, pair));
        if let Some((_, name)) = named.as_ref().filter(|(named, _)| *named == pair) {
            if self.own().named.is_none() {
                let (tenant, Name { job, metric, label }) = (self.batch.tenant, name);
                tracing::warn!(%tenant, job, metric, label, "containing a series explosion");
            }
            self.own().name(name, unit.len(), now);
        }
        self.explained = Some(named);
        Decision::Refuse
    }

    /// Explains the refusal of a series that its own batch has closed, unless the batch already has an explanation.
    pub(crate) fn explain_closed(&mut self, labels: &Labels) {
        if self.explained.is_none()
            && let Some(limit) = self.closed_under
        {
            self.explained = Some(self.explain(limit, Pair::of(self.batch.id, labels)));
        }
    }

    /// Explains the batch's first refusal, of a series of `pair`. Returns the pair that the explanation names.
    fn explain(&mut self, limit: Limit, pair: Pair) -> Option<(Pair, Name)> {
        let (admission, head, id) = (self.admission, self.head, self.batch.id);
        admission.refusals.count_batch(limit, self.batch.tenant);
        if limit == Limit::Memory {
            self.budget().count_refusal(Demand::NewSeries);
        }
        let ranking = self.ranking(limit);
        let leader = ranking.leading(pair).or_else(|| ranking.leader_over(None));
        // A tenant must not learn the names of another's series.
        let named = leader
            .filter(|leader| leader.tenant == id)
            .map(|leader| (leader.pair, leader.name(&head.index.read())));
        let mut note = self.describe(limit);
        if let Some((_, name)) = &named {
            note = format!(
                "{note}: metric {:?} grows fastest, by label {:?}",
                name.metric, name.label
            );
            if !name.job.is_empty() {
                note = format!("{note}, in job {:?}", name.job);
            }
        }
        let kind = match limit {
            Limit::Selector(_) => ErrorKind::SelectorLimit,
            Limit::Churn | Limit::Memory => ErrorKind::MemoryLimit,
            Limit::Tenant | Limit::StandIn | Limit::Process => ErrorKind::Other,
        };
        let explosion = named.as_ref().map(|(_, name)| Explosion {
            metric: name.metric.to_string(),
            label: name.label.to_string(),
        });
        admission
            .notes
            .set(self.batch.tenant, Some(RefusalNote::new(kind, &note, explosion)));
        named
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
            Limit::Selector(position) => {
                let text = &self.selectors[position].text;
                format!(
                    "the tenant's limit of active series is reached for a selector (series_limits: {max} on this node for {text})"
                )
            }
            Limit::Tenant | Limit::StandIn => {
                format!("the tenant's limit of active series is reached (active_series_max: {max} on this node)")
            }
            Limit::Process => {
                format!("the node's limit of active series is reached (process active_series_max: {max})")
            }
            Limit::Churn => format!(
                "the tenant replaces its series too fast (at most {} new series in two hours on this node, which follows \
                 from active_series_max and --memory.limit)",
                self.churn_max()
            ),
            Limit::Memory => {
                let budget = self.budget();
                let (what, used, max) = match self.process_limit.is_none() && used >= max / 10 * 9 {
                    true => ("series use", used as usize, max as usize),
                    false => ("the node uses", budget.used(), budget.threshold(Demand::NewSeries)),
                };
                format!(
                    "the node's memory limit for active series is reached (--memory.limit is {} MiB; {what} {} of {} MiB)",
                    budget.limit() >> 20,
                    used >> 20,
                    max >> 20
                )
            }
        }
    }
}
