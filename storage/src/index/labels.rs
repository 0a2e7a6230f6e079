//! Label names and values, of all series or of those that match.

use super::{Index, IndexError, RawSeries};
use model::matcher::{Matcher, Pace};
use std::collections::BTreeSet;

/// The threshold for scanning a label's postings. If fewer than one in this many series match, it is cheaper to read
/// their index entries one by one.
const POSTINGS_SCAN_RATIO: usize = 64;

/// Number of series that are read before the task may yield to other tasks.
const STEP_SERIES: usize = 4096;

impl Index {
    /// Returns the IDs of the series that match, except those in the sorted list `deleted`.
    pub(crate) async fn matching_except(
        &self,
        matchers: &[Matcher],
        deleted: &[u32],
        pace: &mut Pace,
    ) -> Result<Vec<u32>, IndexError> {
        let mut ids = self.evaluate_exactly(matchers, pace).await?;
        ids.retain(|id| deleted.binary_search(id).is_err());
        Ok(ids)
    }

    /// Names of the labels of the series that match, ascending. Ignores the series in the sorted list `deleted`.
    pub(crate) async fn names_except(
        &self,
        matchers: &[Matcher],
        deleted: &[u32],
        pace: &mut Pace,
    ) -> Result<Vec<&str>, IndexError> {
        if matchers.is_empty() && deleted.is_empty() {
            return Ok(self.label_names().collect());
        }
        let ids = self.matching_except(matchers, deleted, pace).await?;
        if !self.has_series {
            return self.names_by_lists(&ids, pace).await;
        }
        let mut numbers = BTreeSet::new();
        for step in ids.chunks(STEP_SERIES) {
            self.add_name_numbers(step, &mut numbers)?;
            if pace.visit(step.len()) {
                pace.pause().await;
            }
        }
        let reader = self.series();
        // Symbol numbers sort like their strings.
        numbers.into_iter().map(|number| reader.name(number)).collect()
    }

    fn add_name_numbers(&self, ids: &[u32], numbers: &mut BTreeSet<u32>) -> Result<(), IndexError> {
        let (reader, mut series) = (self.series(), RawSeries::default());
        for &id in ids {
            reader.read(id, &mut series)?;
            numbers.extend(reader.name_numbers(&series));
        }
        Ok(())
    }

    /// Returns the label names that have a postings list containing any of `ids`.
    async fn names_by_lists(&self, ids: &[u32], pace: &mut Pace) -> Result<Vec<&str>, IndexError> {
        let mut names = Vec::new();
        for name in self.label_names() {
            for (_, list) in self.table.values_from(&self.bytes, name, b"") {
                if self.postings(list)?.intersects(ids) {
                    names.push(name);
                    break;
                }
                if pace.visit(1) {
                    pace.pause().await;
                }
            }
        }
        Ok(names)
    }

    /// Values of label `name` among the series that match, ascending. Ignores the series in the sorted list `deleted`.
    pub(crate) async fn values_except(
        &self,
        name: &str,
        matchers: &[Matcher],
        deleted: &[u32],
        pace: &mut Pace,
    ) -> Result<Vec<&str>, IndexError> {
        if self.table.values_from(&self.bytes, name, b"").next().is_none() {
            return Ok(Vec::new());
        }
        // If all matchers are on this label and no series is deleted, apply them directly to the label's values.
        let (own, ids) = match matchers.iter().all(|matcher| &*matcher.name == name) && deleted.is_empty() {
            true => (matchers, None),
            false => (&[][..], Some(self.matching_except(matchers, deleted, pace).await?)),
        };
        if let Some(ids) = &ids
            && self.has_series
            && ids.len().saturating_mul(POSTINGS_SCAN_RATIO) < self.series_count()
        {
            return self.values_of(name, ids);
        }
        let mut values = Vec::new();
        for (value, list) in self.table.values_from(&self.bytes, name, b"") {
            let mut is_wanted = match &ids {
                Some(ids) => self.postings(list)?.intersects(ids),
                None => true,
            };
            for matcher in own {
                is_wanted = is_wanted && pace.matches(matcher, value);
                if pace.spend(matcher, value) {
                    pace.pause().await;
                }
            }
            values.extend(is_wanted.then_some(value));
            if pace.visit(1) {
                pace.pause().await;
            }
        }
        Ok(values)
    }

    /// Values of label `name` among the given series, read one by one.
    fn values_of(&self, name: &str, ids: &[u32]) -> Result<Vec<&str>, IndexError> {
        let (reader, mut series) = (self.series(), RawSeries::default());
        let mut values = BTreeSet::new();
        for &id in ids {
            reader.read(id, &mut series)?;
            if let Some(value) = reader.value(&series, name)? {
                values.insert(value);
            }
        }
        Ok(values.into_iter().collect())
    }
}
