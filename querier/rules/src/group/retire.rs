//! Ends the series of a group that was removed.

use super::{
    Group,
    stored::{Stored, seconds},
};
use crate::alerts::metric_names;
use model::time::Timestamp;
use std::time::Duration;

const DELIVERY_TIME: Duration = Duration::from_secs(30);

impl Group {
    /// Marks all series of the group as stale, since it was removed.
    pub async fn retire(mut self, at: Timestamp) {
        self.orphans.extend(self.rules.drain(..).flat_map(|rule| rule.previous));
        self.mark_orphans(at).await;
    }

    /// Like [`Self::retire`], but first gives a renamed group two intervals to continue the series, on whichever node.
    pub(crate) async fn retire_unless_continued(mut self, at: Timestamp) {
        let (inputs, clock) = (&self.inputs, &self.inputs.context.clock);
        let intervals = |wait: i64| Duration::from_millis(wait as u64).saturating_mul(2);
        clock.sleep(intervals(inputs.interval_ms())).await;
        let successors =
            (self.rules.iter()).filter_map(|rule| inputs.interval_of(&rule.spec.name, rule.spec.alerting.is_some()));
        if let Some(longer) = successors.max().filter(|interval| *interval > inputs.interval_ms()) {
            clock.sleep(intervals(longer - inputs.interval_ms())).await;
        }
        inputs
            .within(DELIVERY_TIME, inputs.context.sink.delivered(&inputs.tenant))
            .await;
        let last = seconds(inputs.data_time(self.scheduled.unwrap_or(at)));
        for rule in self.rules.iter_mut().filter(|rule| !rule.previous.is_empty()) {
            for metric in metric_names(&rule.spec) {
                let expr = format!("timestamp({}) > {last}", inputs.selector(metric, &rule.spec));
                // A marker in the wrong place leaves a gap, whereas a series without one ends after the lookback.
                let continued = inputs.internal_vector(&expr, clock.now()).await.ok();
                let continued = continued.map(|found| Stored::new(found.into_iter().map(|s| (s.labels, 0)), inputs));
                let has_ended = |labels: &_| {
                    continued
                        .as_ref()
                        .is_some_and(|found| found.get(labels, inputs).is_none())
                };
                rule.previous
                    .retain(|labels| labels.metric_name() != metric || has_ended(labels));
            }
        }
        self.retire(at).await;
    }
}
