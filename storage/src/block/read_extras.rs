//! Reads the exemplars and metadata of an open block. Damaged pages are skipped, and the other pages are still read.

use super::{
    Block,
    extras::{self, EXEMPLARS_FILE, METADATA_FILE, MetadataSet, Page},
};
use crate::index::RawSeries;
use model::{
    error::Warning,
    label::Labels,
    matcher::{Matcher, Pace},
    select::{ExemplarSeries, Listed, SelectError},
    time::TimeRange,
};

impl Block {
    /// Whether the block has an exemplars file.
    pub fn has_exemplars(&self) -> bool {
        extras::listed_size(self.meta(), EXEMPLARS_FILE).is_some()
    }

    fn pages(&self, name: &str, warnings: &mut Vec<Warning>) -> (&[u8], Vec<Page>) {
        let Some((_, file)) = self.inner.extras.iter().find(|(own, _)| *own == name) else {
            return (&[], Vec::new());
        };
        (file, self.or_warn(name, extras::pages_of(file), warnings))
    }

    fn or_warn<T>(&self, name: &str, read: Result<Vec<T>, String>, warnings: &mut Vec<Warning>) -> Vec<T> {
        let warn = |reason: &String| warnings.push(extras::warning(self.meta(), name, reason.as_str()));
        read.inspect_err(warn).unwrap_or_default()
    }

    /// Returns the deleted intervals of a series. If the index lookup fails, everything counts as deleted.
    fn deleted(&self, labels: &Labels) -> Vec<TimeRange> {
        let tombstones = self.tombstones();
        if tombstones.is_empty() {
            return Vec::new();
        }
        let matchers = Vec::from_iter(labels.iter().map(|(name, value)| Matcher::equal(name, value)));
        let (reader, mut series) = (self.index().series(), RawSeries::default());
        let mut ids = self.index().matching_exactly(&matchers).unwrap_or_default().into_iter();
        let id = ids
            .find(|id| reader.read(*id, &mut series).is_ok() && reader.labels(&series).is_ok_and(|own| own == *labels));
        id.map_or_else(|| vec![TimeRange::ALL], |id| tombstones.of(id).to_vec())
    }

    /// Returns the exemplars in `range` of the series that match a selector, except deleted ones. A series may appear
    /// more than once.
    pub async fn find_exemplars(
        &self,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Listed<ExemplarSeries>, SelectError> {
        let (mut found, mut pace) = (Listed::default(), Pace::default());
        let (file, pages) = self.pages(EXEMPLARS_FILE, &mut found.warnings);
        for page in pages.iter().filter(|page| page.may_match(selectors, range)) {
            let read = extras::read_exemplars(page, page.within(file));
            let all = self.or_warn(EXEMPLARS_FILE, read, &mut found.warnings);
            let mut selected = extras::select_exemplars(all, (selectors, range), &mut pace).await?;
            extras::remove_exemplars(&mut selected, |labels| self.deleted(labels));
            found.items.append(&mut selected);
            tokio::task::yield_now().await;
        }
        Ok(found)
    }

    /// Adds the block's metadata of `family`, or of all families if it is `None`, to `set`. Returns warnings about
    /// unreadable pages.
    pub fn find_metadata(&self, family: Option<&str>, set: &mut MetadataSet) -> Result<Vec<Warning>, SelectError> {
        let mut warnings = Vec::new();
        let (file, pages) = self.pages(METADATA_FILE, &mut warnings);
        for page in pages.iter().filter(|page| page.may_describe(family)) {
            let read = extras::read_metadata(page, page.within(file));
            set.add(self.or_warn(METADATA_FILE, read, &mut warnings), family)?;
        }
        Ok(warnings)
    }
}
