//! The input series of a rule unit test, read as promtool reads them.

use config::Node;
use model::{label::Labels, time::Timestamp};
use promql::{
    series::{Item, parse_series_prefix},
    value::Point,
};
use std::collections::BTreeMap;

/// Input series whose samples become visible as the time of the test passes.
pub(super) struct Input {
    series: BTreeMap<Labels, Vec<Item>>,
    start: Timestamp,
    step_ms: i64,
    /// The number of values of each series that earlier calls to `take` have consumed.
    taken: usize,
}

impl Input {
    /// Parses the `input_series` list, keeping the values up to `duration_ms` after `start`. If a series is listed
    /// twice, the last entry wins.
    pub(super) fn parse(list: &Node, start: Timestamp, step_ms: i64, duration_ms: i64) -> anyhow::Result<Self> {
        let (entries, mut series) = (list.items()?, BTreeMap::new());
        // promtool joins the entries into a script with one series per line, and stops reading it at the first empty
        // line. Do the same.
        'script: for (index, entry) in entries.iter().enumerate() {
            entry.check_keys(&["series", "values"])?;
            let text = format!("{} {}", entry.get("series").text()?, entry.get("values").text()?);
            for line in text.split('\n').map(str::trim) {
                if line.is_empty() || line.starts_with('#') {
                    if let Some(next) = entries.get(index + 1) {
                        let cause = "the entry before it has an empty line or ends with a line break";
                        tracing::warn!(
                            "{}",
                            next.error(format_args!(
                                "ignoring the input series from here on, as promtool does: {cause}"
                            ))
                        );
                    }
                    break 'script;
                }
                let parsed = parse_series_prefix(line, (duration_ms / step_ms) as usize + 1);
                let parsed = parsed.map_err(|error| entry.error(error))?;
                series.insert(parsed.labels, parsed.items);
            }
        }
        Ok(Self {
            series,
            start,
            step_ms,
            taken: 0,
        })
    }

    /// Returns each series' samples up to `until`, omitting those that an earlier call returned.
    pub(super) fn take(&mut self, until: Timestamp) -> Vec<(Labels, Vec<(Timestamp, Point)>)> {
        let end = ((until - self.start) / self.step_ms) as usize + 1;
        let begin = std::mem::replace(&mut self.taken, end);
        let sample = |(index, item): (usize, &Item)| {
            let point = match item {
                Item::Gap => return None,
                Item::Float(value) => Point::Float(*value),
                Item::Histogram { histogram, .. } => Point::Histogram(histogram.clone()),
            };
            Some((self.start + index as i64 * self.step_ms, point))
        };
        let due = |(labels, items): (&Labels, &Vec<Item>)| {
            let samples: Vec<_> = items
                .iter()
                .enumerate()
                .take(end)
                .skip(begin)
                .filter_map(sample)
                .collect();
            (!samples.is_empty()).then(|| (labels.clone(), samples))
        };
        self.series.iter().filter_map(due).collect()
    }
}
