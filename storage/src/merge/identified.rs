//! Gives identities to the series of a source that has none, or whose labels are changed on the way.

use futures::future::BoxFuture;
use model::{
    identity::Identity,
    label::Labels,
    select::{IdentifiedBatch, IdentifiedSet, Select, SelectError, SelectRequest, Series, SeriesSet},
};

/// [`Select::select_identified`] for any source. One without identities is read with all labels.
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

/// Reads all labels and hashes them.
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

    fn warnings(&self) -> Vec<String> {
        self.set.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.set.blocks()
    }
}

/// Adds labels whose names no series has.
pub(super) struct WithLabels {
    set: Box<dyn IdentifiedSet>,
    added: Labels,
    identity: Identity,
    /// The labels of the previous series, before and after. Projected labels mostly repeat.
    last: (Labels, Labels),
}

impl WithLabels {
    pub(super) fn new(set: Box<dyn IdentifiedSet>, added: Labels, key: u64) -> Self {
        Self {
            set,
            identity: Identity::of(&added, key),
            last: (Labels::empty(), added.clone()),
            added,
        }
    }

    fn add_to(&mut self, (identity, series): &mut (Identity, Series)) {
        if series.labels != self.last.0 {
            self.last = (series.labels.clone(), series.labels.overridden_by(&self.added));
        }
        (*identity, series.labels) = (identity.with(self.identity), self.last.1.clone());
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

    fn warnings(&self) -> Vec<String> {
        self.set.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.set.blocks()
    }
}
