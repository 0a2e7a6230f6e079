//! Builds the response to a request for label names or values by combining several reads.

use model::{
    error::Warning,
    label::{Labels, METRIC_NAME},
    matcher::Matcher,
    quota,
    select::{LabelList, LabelQuery, SelectError, SelectRequest},
};
use std::collections::BTreeSet;

/// Estimated memory of one label name or value in the result, in addition to its text.
const ITEM_BYTES: usize = 64;

pub(super) struct Lookup<'a> {
    query: &'a LabelQuery,
    items: BTreeSet<String>,
    pub(super) warnings: BTreeSet<Warning>,
}

impl<'a> Lookup<'a> {
    pub(super) fn new(query: &'a LabelQuery) -> Self {
        Self {
            query,
            items: BTreeSet::new(),
            warnings: BTreeSet::new(),
        }
    }

    /// Builds a request for the label sets of the series that match `matchers` in the lookup's time range.
    pub(super) fn listing(&self, matchers: impl IntoIterator<Item = Matcher>) -> SelectRequest {
        // Thanos rejects a request that has matchers on external labels only.
        let matchers = matchers.into_iter().chain([Matcher::not_equal(METRIC_NAME, "")]);
        let mut request = SelectRequest::new(matchers.collect(), self.query.range);
        (request.labels_only, request.sorted) = (true, false);
        request
    }

    pub(super) fn add_series(&mut self, labels: &Labels) -> Result<(), SelectError> {
        for (name, value) in labels.iter() {
            let item = match &self.query.name {
                None => name,
                Some(wanted) if wanted == name => value,
                Some(_) => continue,
            };
            if !self.items.contains(item) {
                quota::hold(item.len() + ITEM_BYTES)?;
                self.items.insert(item.to_owned());
            }
        }
        Ok(())
    }

    pub(super) fn add_list(&mut self, list: LabelList) {
        self.items.extend(list.items);
        self.warnings.extend(list.warnings);
    }

    pub(super) fn finish(self) -> LabelList {
        let limit = Some(self.query.limit).filter(|limit| *limit > 0);
        LabelList {
            items: self.items.into_iter().take(limit.unwrap_or(usize::MAX)).collect(),
            warnings: self.warnings.into_iter().collect(),
        }
    }
}
