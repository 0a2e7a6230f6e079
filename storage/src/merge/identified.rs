//! Computes identity hashes for the series of a source that provides none, or whose labels are changed afterwards.

use futures::future::BoxFuture;
use model::{
    error::Warning,
    identity::{Description, Identity},
    label::Labels,
    select::{
        IdentifiedBatch, IdentifiedSet, Listing, Select, SelectError, SelectRequest, Series, SeriesListing, SeriesSet,
        Summary,
    },
};

/// Like [`Select::select_identified`], for any source. A source that cannot compute identities is read with all labels,
/// which are then hashed.
pub async fn select_identified(
    source: &dyn Select,
    request: &SelectRequest,
    key: u64,
) -> Result<Box<dyn IdentifiedSet>, SelectError> {
    match source.select_identified(request, key) {
        Some(set) => set.await,
        None => by_labels(source, request, key).await,
    }
}

/// Selects series with all their labels, and computes each identity by hashing them.
pub(super) async fn by_labels(
    source: &dyn Select,
    request: &SelectRequest,
    key: u64,
) -> Result<Box<dyn IdentifiedSet>, SelectError> {
    let mut request = request.clone();
    (request.sorted, request.hints.labels) = (false, None);
    let set = source.select(request).await?;
    Ok(Box::new(ByLabels { set, key }))
}

struct ByLabels {
    set: Box<dyn SeriesSet>,
    key: u64,
}

impl IdentifiedSet for ByLabels {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        let (key, next) = (self.key, self.set.next());
        let identify = move |series: Series| (Identity::of(&series.labels, key), series);
        Box::pin(async move { Some(next.await?.map(|batch| batch.into_iter().map(identify).collect())) })
    }

    fn series_max(&self) -> usize {
        match self.set.series_max() {
            0 => usize::MAX,
            known => known,
        }
    }

    fn warnings(&self) -> Vec<Warning> {
        self.set.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.set.blocks()
    }
}

/// Adds fixed labels to every series of a set and updates its identity hash. No series may already have a label of the
/// same name.
pub(super) struct WithLabels {
    set: Box<dyn IdentifiedSet>,
    added: Added,
    identity: Identity,
}

impl WithLabels {
    pub(super) fn new(set: Box<dyn IdentifiedSet>, labels: Labels, key: u64) -> Self {
        Self {
            set,
            identity: Identity::of(&labels, key),
            added: Added {
                last: (Labels::empty(), labels.clone()),
                labels,
            },
        }
    }

    fn add_to(&mut self, (identity, series): &mut (Identity, Series)) {
        *identity = identity.with(self.identity);
        self.added.add_to(series);
    }
}

#[derive(Clone)]
struct Added {
    labels: Labels,
    /// The previous series' labels without and with the added labels. Cached because consecutive series are often equal
    /// when only some of their labels are returned.
    last: (Labels, Labels),
}

impl Added {
    fn add_to(&mut self, series: &mut Series) {
        if self.labels.is_empty() {
            return;
        }
        if series.labels != self.last.0 {
            self.last = (series.labels.clone(), series.labels.overridden_by(&self.labels));
        }
        series.labels = self.last.1.clone();
    }
}

/// Wraps a lazily loaded list of series (a `SeriesListing`), and adds the same labels as [`WithLabels`] to the summaries
/// that it lists and the series that it loads.
struct InventoryWithLabels {
    inventory: Box<dyn SeriesListing>,
    added: Added,
    description: Description,
}

impl SeriesListing for InventoryWithLabels {
    fn list(&mut self, out: &mut Vec<Summary>) -> Result<bool, SelectError> {
        let (start, goes_on) = (out.len(), self.inventory.list(out)?);
        for summary in &mut out[start..] {
            summary.labels = summary.labels.with(self.description);
        }
        Ok(goes_on)
    }

    fn load(&mut self, numbers: &[u32], out: &mut Vec<Series>) -> Result<(), SelectError> {
        let start = out.len();
        self.inventory.load(numbers, out)?;
        out[start..].iter_mut().for_each(|series| self.added.add_to(series));
        Ok(())
    }
}

impl IdentifiedSet for WithLabels {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>> {
        Box::pin(async move {
            let mut batch = self.set.next().await?;
            batch.iter_mut().flatten().for_each(|series| self.add_to(series));
            Some(batch)
        })
    }

    fn series_max(&self) -> usize {
        self.set.series_max()
    }

    fn inventories(&mut self, listing: &Listing) -> Vec<Box<dyn SeriesListing>> {
        let wrap = |inventory| -> Box<dyn SeriesListing> {
            Box::new(InventoryWithLabels {
                inventory,
                added: self.added.clone(),
                description: listing.describe(&self.added.labels, self.identity),
            })
        };
        self.set.inventories(listing).into_iter().map(wrap).collect()
    }

    fn warnings(&self) -> Vec<Warning> {
        self.set.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.set.blocks()
    }
}
