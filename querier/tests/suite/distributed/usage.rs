//! Tests that a read session reports all its bucket requests.

use crate::common::env;
use futures::future::BoxFuture;
use model::{
    quota,
    select::{Catalog, Layer, Resolution, Select, SelectRequest, SelectResult, SelectTenants},
    tenant::Tenant,
    time::TimeRange,
    trace::{BucketUsage, bucket_read},
};
use promql::script::Memory;
use proto::thanos::session::{Command, Read, count_usage};
use querier::Scans;
use std::sync::Arc;
use tracing_mutex::parkinglot::Mutex;

/// Starts a bucket read in each call, and leaves it to the test to finish it.
#[derive(Clone, Default)]
struct ReadsAhead(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl Layer for ReadsAhead {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(Arc::new(Memory::new()))
    }

    async fn on_catalog(&self, _: &SelectRequest) -> SelectResult<Option<Catalog>> {
        bucket_read(1, 0);
        *self.0.lock() = Some(Box::pin(quota::inherit(async { bucket_read(0, 100) })));
        Ok(None)
    }
}

impl SelectTenants for ReadsAhead {
    fn tenant(&self, _: &Tenant) -> Arc<dyn Select> {
        Arc::new(self.clone())
    }

    fn tenants(&self) -> Vec<Tenant> {
        Vec::new()
    }
}

#[tokio::test]
async fn read_that_ends_between_two_requests_is_reported_once_with_the_second() {
    let (source, scans) = (
        ReadsAhead::default(),
        Scans::new(env(), 1 << 20, &mut Default::default()),
    );
    let (mut session, usage) = (
        scans.session(Arc::new(source.clone()), Tenant::default()),
        Arc::<BucketUsage>::default(),
    );
    for expected in [(1, 0), (2, 100), (3, 200)] {
        let read = Read::new(&SelectRequest::new(Vec::new(), TimeRange::ALL), Resolution::at_most(0));
        let response = session.exchange(Command::Catalog(read).into_bytes()).await.unwrap();
        usage.scope(async { count_usage(&response) }).await;
        assert_eq!(usage.totals(), expected);
        let ahead = source.0.lock().take().unwrap();
        ahead.await;
    }
}
