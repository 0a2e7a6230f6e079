//! Maps the series of one batch to their entries in the catalog.
//!
//! A series that comes with labels enters the catalog only once a replica accepts it, so rejected series take no room.

use super::{
    catalog::{Catalog, EntryRef, Side, UNREGISTERED},
    part::Part,
};
use crate::ring::series_hash::{Grouping, SeriesHasher};
use model::{
    push::{SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    tenant::Tenant,
};

/// A series that came with labels.
struct Labelled {
    /// The series' position in the batch.
    index: u32,
    key: u128,
    hash: u64,
}

pub(super) struct Identities {
    tenant: Tenant,
    /// The catalog's reference for each series when the batch arrived, or [`UNREGISTERED`].
    pub(super) numbers: Vec<SeriesRef>,
    labelled: Vec<Labelled>,
    grouping: Grouping,
}

impl Identities {
    pub(super) fn new(catalog: &Catalog, batch: &WriteBatch) -> Self {
        let number = |id: &SeriesId| match id {
            SeriesId::Known(number) => *number,
            SeriesId::New(_) => UNREGISTERED,
        };
        let mut numbers: Vec<_> = batch.series.iter().map(|series| number(&series.id)).collect();
        let grouping = catalog.grouping.read().clone();
        let (mut scratch, mut labelled) = (Vec::new(), Vec::new());
        for (index, series) in batch.series.iter().enumerate() {
            if let SeriesId::New(labels) = &series.id {
                let (index, key) = (index as u32, catalog.key(&batch.tenant, labels, &mut scratch));
                labelled.push(Labelled { index, key, hash: 0 });
            }
        }
        let tenant = batch.tenant.clone();
        if !labelled.is_empty() {
            let mut hasher = SeriesHasher::grouped(tenant.as_str(), grouping.clone());
            let found = catalog.find(&tenant, labelled.iter().map(|series| series.key));
            for (series, found) in labelled.iter_mut().zip(found) {
                let index = series.index as usize;
                match (found, &batch.series[index].id) {
                    (Some(entry), _) => (numbers[index], series.hash) = entry,
                    (None, SeriesId::New(labels)) => series.hash = hasher.place(labels),
                    (None, SeriesId::Known(_)) => {}
                }
            }
        }
        Self {
            tenant,
            numbers,
            labelled,
            grouping,
        }
    }

    fn labelled(&self, index: u32) -> Option<&Labelled> {
        if self.labelled.len() == self.numbers.len() {
            return self.labelled.get(index as usize);
        }
        let position = self.labelled.binary_search_by_key(&index, |series| series.index);
        position.ok().map(|position| &self.labelled[position])
    }

    /// For series `index`, which is not in the catalog, returns a placeholder entry that holds only its ring hash.
    /// Returns `None` if the series came without labels.
    pub(super) fn unregistered(&self, index: u32) -> Option<EntryRef<'static>> {
        self.labelled(index).map(|series| EntryRef::unregistered(series.hash))
    }

    /// Returns the batch positions and references of the series that came with labels and are now in the catalog.
    pub(super) fn refs(&self, catalog: &Catalog) -> Vec<(u32, SeriesRef)> {
        if self.labelled.is_empty() {
            return Vec::new();
        }
        let number = |series: &Labelled| self.numbers[series.index as usize];
        let (new, known): (Vec<_>, Vec<_>) = self.labelled.iter().partition(|series| number(series) == UNREGISTERED);
        let found = catalog.find(&self.tenant, new.iter().map(|series| series.key));
        let new = (new.iter().zip(found)).filter_map(|(series, found)| Some((series.index, found?.0)));
        new.chain(known.iter().map(|series| (series.index, number(series))))
            .collect()
    }

    /// Returns the ascending positions of the series that came with labels and whose entry `is_wanted`.
    pub(super) fn select(&self, catalog: &Catalog, is_wanted: impl Fn(EntryRef<'_>) -> bool) -> Vec<u32> {
        let (keys, mut found) = (self.labelled.iter().map(|series| series.key), Vec::new());
        catalog.visit_keys(&self.tenant, keys, |position, entry| {
            found.extend(is_wanted(entry).then_some(self.labelled[position].index));
        });
        found
    }

    /// Stores the references that a replica issued, and removes those that it no longer knows.
    pub(super) fn remember(&self, catalog: &Catalog, side: Side, part: &Part, outcome: &WriteOutcome) {
        if !outcome.refs.is_empty()
            && let grouping = catalog.grouping.read()
            && *grouping == self.grouping
        {
            let accepted = |(position, number): &(u32, SeriesRef)| {
                let series = self.labelled(*part.series.get(*position as usize)?)?;
                Some(((series.key, series.hash), *number))
            };
            let (series, theirs): (Vec<_>, Vec<_>) = outcome.refs.iter().filter_map(accepted).unzip();
            let ours = catalog.register(&self.tenant, &series);
            catalog.learn(&self.tenant, side, ours.into_iter().zip(theirs));
        }
        if !outcome.unknown.is_empty() {
            let forgotten = outcome.unknown.iter().filter_map(|position| {
                let index = *part.series.get(*position as usize)?;
                Some((self.numbers[index as usize], *part.numbers.get(*position as usize)?))
            });
            catalog.forget(&self.tenant, forgotten);
        }
    }
}
