//! Measures how long one query waits for each source. Other queries pay nothing for it.

use futures::future::BoxFuture;
use model::{
    env::Clock,
    matcher::Matcher,
    metadata::Metadata,
    select::{
        BucketView, Catalog, ExemplarSeries, IdentifiedBatch, IdentifiedSet, Inventory, LabelList, Listed, Listing,
        Offered, PushDown, Select, SelectError, SelectRequest, Series, SeriesSet, Session,
    },
    time::TimeRange,
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The time spent in calls to each source, by name. Concurrent calls add up.
pub(crate) type SourceTimes = BTreeMap<Arc<str>, Duration>;

struct Recorder {
    clock: Arc<dyn Clock>,
    times: Mutex<SourceTimes>,
}

tokio::task_local! {
    static RECORDER: Arc<Recorder>;
}

/// Runs `work`, timing the sources of every fan-out that it opens.
pub(crate) async fn measure<T>(clock: Arc<dyn Clock>, work: impl Future<Output = T>) -> (T, SourceTimes) {
    let times = Mutex::default();
    let recorder = Arc::new(Recorder { clock, times });
    let output = RECORDER.scope(recorder.clone(), work).await;
    (output, std::mem::take(&mut recorder.times.lock()))
}

/// `select`, timed if this runs inside [`measure`].
pub(super) fn timed(name: &Arc<str>, select: Arc<dyn Select>) -> Arc<dyn Select> {
    match RECORDER.try_with(Arc::clone) {
        Ok(recorder) => Arc::new(Timed(Timer(recorder, name.clone()), select)),
        Err(_) => select,
    }
}

#[derive(Clone)]
struct Timer(Arc<Recorder>, Arc<str>);

/// Also counts a call that is abandoned, as that to a slow replica is.
struct Running<'a>(&'a Timer, Duration);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let Timer(recorder, name) = self.0;
        *recorder.times.lock().entry(name.clone()).or_default() += recorder.clock.monotonic().saturating_sub(self.1);
    }
}

impl Timer {
    fn time<'a, T: 'a>(&'a self, call: BoxFuture<'a, T>) -> BoxFuture<'a, T> {
        Box::pin(async move {
            let _running = Running(self, self.0.clock.monotonic());
            call.await
        })
    }

    fn wrap<T>(&self, inner: T) -> Box<Timed<T>> {
        Box::new(Timed(self.clone(), inner))
    }
}

struct Timed<T>(Timer, T);

type Pending<'a, T> = BoxFuture<'a, Result<T, SelectError>>;

impl Select for Timed<Arc<dyn Select>> {
    fn select(&self, request: SelectRequest) -> Pending<'_, Box<dyn SeriesSet>> {
        Box::pin(async move { Ok(self.0.wrap(self.0.time(self.1.select(request)).await?) as _) })
    }

    fn select_identified(&self, request: &SelectRequest, key: u64) -> Option<Pending<'_, Box<dyn IdentifiedSet>>> {
        let call = self.0.time(self.1.select_identified(request, key)?);
        Some(Box::pin(async move { Ok(self.0.wrap(call.await?) as _) }))
    }

    fn select_distributed<'a>(
        &'a self,
        request: &'a SelectRequest,
        work: &'a PushDown,
    ) -> Pending<'a, Option<Box<dyn SeriesSet>>> {
        self.0.time(self.1.select_distributed(request, work))
    }

    fn catalog<'a>(&'a self, request: &'a SelectRequest) -> Pending<'a, Option<Catalog>> {
        self.0.time(self.1.catalog(request))
    }

    fn catalog_with_session<'a>(&'a self, request: &'a SelectRequest) -> Pending<'a, Offered> {
        Box::pin(async move {
            let (catalog, session) = self.0.time(self.1.catalog_with_session(request)).await?;
            Ok((catalog, session.map(|session| self.0.wrap(session) as _)))
        })
    }

    fn bucket_view(&self) -> Option<BucketView> {
        self.1.bucket_view()
    }

    fn session(&self) -> Option<Box<dyn Session>> {
        Some(self.0.wrap(self.1.session()?))
    }

    fn label_names(&self, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Pending<'_, LabelList> {
        self.0.time(self.1.label_names(matchers, range, limit))
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> Pending<'_, LabelList> {
        self.0.time(self.1.label_values(name, matchers, range, limit))
    }

    fn exemplars(&self, selectors: Vec<Vec<Matcher>>, range: TimeRange) -> Pending<'_, Listed<ExemplarSeries>> {
        self.1.exemplars(selectors, range)
    }

    fn metadata(&self, family: Option<String>) -> Pending<'_, Listed<Metadata>> {
        self.1.metadata(family)
    }
}

impl Session for Timed<Box<dyn Session>> {
    fn exchange(&mut self, request: bytes::Bytes) -> Pending<'_, bytes::Bytes> {
        self.0.time(self.1.exchange(request))
    }
}

/// The two kinds of set differ only in their batches, and in `$more`.
macro_rules! timed_set {
    ($set:ident, $batch:ty, $($more:item)?) => {
        impl $set for Timed<Box<dyn $set>> {
            fn next(&mut self) -> BoxFuture<'_, Option<Result<$batch, SelectError>>> {
                self.0.time(self.1.next())
            }

            fn series_max(&self) -> usize {
                self.1.series_max()
            }

            fn warnings(&self) -> Vec<String> {
                self.1.warnings()
            }

            fn blocks(&self) -> Vec<String> {
                self.1.blocks()
            }

            $($more)?
        }
    };
}

timed_set!(SeriesSet, Vec<Series>,);
timed_set!(
    IdentifiedSet,
    IdentifiedBatch,
    fn inventories(&mut self, listing: &Listing) -> Vec<Box<dyn Inventory>> {
        self.1.inventories(listing)
    }
);
