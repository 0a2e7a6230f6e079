//! Writes stale markers for the series of a group that was removed.

use super::{
    Group, Inputs,
    memory::{RuleMemory, series_bytes},
    stored::{LOOKBACK_MS, Stored, seconds},
};
use crate::{alerts::metric_names, spec::GroupSpec};
use model::{label::Labels, time::Timestamp};
use std::{sync::Arc, time::Duration};

const DELIVERY_TIME: Duration = Duration::from_secs(30);

/// Estimated memory of a [`Remnant`] and of the task that holds it, excluding its strings and series.
const REMNANT_BYTES: usize = 4096;

/// The series that a removed rule last wrote for one metric, kept until it is known whether they need stale markers.
struct Remnant {
    rule: String,
    is_alert: bool,
    selector: String,
    series: Vec<Labels>,
}

impl Remnant {
    fn bytes(&self) -> usize {
        REMNANT_BYTES + self.rule.len() + self.selector.len() + self.series.iter().map(series_bytes).sum::<usize>()
    }

    /// Returns the interval of a loaded rule with the same name, which may continue the series.
    fn successor(&self, inputs: &Inputs) -> Option<i64> {
        inputs.interval_of(&self.rule, self.is_alert)
    }
}

impl Group {
    /// Marks the series of a removed group as stale, but first gives a renamed group two intervals to continue them, on
    /// any node. Only the series stay in memory meanwhile. In case of doubt no stale marker is written: a series
    /// without one still ends after the lookback, whereas a wrong marker leaves a gap.
    pub(crate) async fn retire_unless_continued(mut self, at: Timestamp) {
        self.mark_orphans(at).await;
        let last = seconds(self.inputs.data_time(self.scheduled.unwrap_or(at)));
        let (inputs, remnants) = self.into_remnants();
        let (clock, mut memory) = (&inputs.context.clock, RuleMemory::new(inputs.lease()));
        if remnants.is_empty() || memory.grow(remnants.iter().map(Remnant::bytes).sum()).is_err() {
            return;
        }
        let intervals = |ms: i64| Duration::from_millis(2 * ms.min(LOOKBACK_MS) as u64);
        let own = intervals(inputs.interval_ms());
        clock.sleep(own).await;
        if let Some(longest) = remnants.iter().filter_map(|remnant| remnant.successor(&inputs)).max() {
            clock.sleep(intervals(longest).saturating_sub(own)).await;
        }
        let delivered = inputs.context.sink.delivered(&inputs.tenant);
        inputs.within(DELIVERY_TIME, delivered).await;
        let mut ended = Vec::new();
        for remnant in remnants {
            if remnant.successor(&inputs) > Some(LOOKBACK_MS) {
                continue;
            }
            let expr = format!("timestamp({}) > {last}", remnant.selector);
            if let Ok(found) = inputs.internal_vector(&expr, clock.now()).await {
                let continued = Stored::new(found.into_iter().map(|sample| (sample.labels, 0)), &inputs);
                ended.extend((remnant.series.into_iter()).filter(|labels| continued.get(labels, &inputs).is_none()));
            }
        }
        inputs.mark_stale(ended, at).await;
    }

    fn into_remnants(self) -> (Inputs, Vec<Remnant>) {
        let (mut inputs, mut remnants) = (self.inputs, Vec::new());
        for rule in self.rules {
            for metric in metric_names(&rule.spec) {
                let series = rule.previous.iter().filter(|labels| labels.metric_name() == metric);
                let series: Vec<_> = series.cloned().collect();
                if !series.is_empty() {
                    remnants.push(Remnant {
                        rule: rule.spec.name.clone(),
                        is_alert: rule.spec.alerting.is_some(),
                        selector: inputs.selector(metric, &rule.spec),
                        series,
                    });
                }
            }
        }
        inputs.spec = Arc::new(GroupSpec {
            rules: Vec::new(),
            ..GroupSpec::clone(&inputs.spec)
        });
        (inputs, remnants)
    }
}
