//! The columns that CSV and Parquet share.

use super::row::Number;
use anyhow::ensure;
use model::{
    histogram::{Histogram, ResetHint},
    label::Labels,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The columns that follow those of the labels.
pub(super) const SAMPLE_COLUMNS: [&str; 4] = ["timestamp", "value", "histogram", "start_timestamp"];

/// The label columns.
pub(super) struct Columns {
    labels: BTreeSet<String>,
    /// The column name of each label.
    pub(super) names: Vec<String>,
}

impl Columns {
    /// Names a column for each label. The names differ in more than case, which SQL ignores.
    pub(super) fn new(labels: BTreeSet<String>) -> Self {
        let mut taken = BTreeSet::from(SAMPLE_COLUMNS.map(str::to_owned));
        let mut names = Vec::from_iter(labels.iter().cloned());
        // In reverse order, so that a lower-case label keeps its name.
        let clashing = Vec::from_iter(names.iter_mut().rev().filter(|name| !taken.insert(name.to_lowercase())));
        for name in clashing {
            let label = name.clone();
            while !taken.insert(name.to_lowercase()) {
                name.insert_str(0, "label_");
            }
            tracing::warn!("the label {label:?} is in the column {name:?}, because its name is taken");
        }
        Self { labels, names }
    }

    /// Returns the value of each column for a series.
    pub(super) fn values<'a>(&self, labels: &'a Labels) -> anyhow::Result<Vec<Option<&'a str>>> {
        let values = Vec::from_iter(self.labels.iter().map(|name| labels.get(name)));
        ensure!(
            values.iter().flatten().count() == labels.len(),
            "the series {labels} appeared during the export; try again"
        );
        Ok(values)
    }
}

/// Returns the content of the `histogram` column.
pub(super) fn histogram_json(histogram: &Histogram) -> String {
    let number = |value: f64| match value.is_finite() {
        true => Value::from(value),
        false => Value::from(Number(value).to_string()),
    };
    let buckets = histogram.buckets().filter(|bucket| bucket.count != 0.0);
    let buckets = buckets.map(|bucket| Value::from_iter([bucket.lower, bucket.upper, bucket.count].map(number)));
    let mut object = json!({
        "count": number(histogram.count),
        "sum": number(histogram.sum),
        "schema": histogram.schema,
        "gauge": histogram.reset_hint == ResetHint::Gauge,
        "buckets": Value::from_iter(buckets),
    });
    match histogram.uses_custom_buckets() {
        true => object["custom_values"] = histogram.custom_values.iter().copied().map(number).collect(),
        false => object["zero_threshold"] = number(histogram.zero_threshold),
    }
    object.to_string()
}
