//! Records the reads of clients that evaluate queries themselves, such as a Thanos querier.

use super::{Observer, Reader, Tracker};
use model::{
    matcher::Matcher,
    select::{
        ExemplarSeries, LabelList, LabelQuery, Layer, Listed, Resolution, Select, SelectRequest, SelectResult,
        SelectTenants, SeriesSet,
    },
    tenant::Tenant,
    time::TimeRange,
};
use std::sync::Arc;

impl Tracker {
    /// Wraps `inner` so that reads of its samples and exemplars are recorded. It shows all tenants to `sees_all`.
    pub fn recording(
        self: Arc<Self>,
        inner: Arc<dyn SelectTenants>,
        sees_all: Option<Tenant>,
    ) -> Arc<dyn SelectTenants> {
        Arc::new(RecordingTenants {
            tracker: self,
            inner,
            sees_all,
        })
    }
}

struct RecordingTenants {
    tracker: Arc<Tracker>,
    inner: Arc<dyn SelectTenants>,
    sees_all: Option<Tenant>,
}

impl SelectTenants for RecordingTenants {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenant_at(tenant, Resolution::RAW)
    }

    fn tenant_at(&self, tenant: &Tenant, resolution: Resolution) -> Arc<dyn Select> {
        let inner = self.inner.tenant_at(tenant, resolution);
        let read = if self.sees_all.as_ref() == Some(tenant) {
            Tenant::all()
        } else {
            tenant.clone()
        };
        match self.tracker.observer(&read.into(), Reader::Query) {
            Some(observer) => Arc::new(Recording { inner, observer }),
            None => inner,
        }
    }

    fn tenants(&self) -> Vec<Tenant> {
        self.inner.tenants()
    }
}

struct Recording {
    inner: Arc<dyn Select>,
    observer: Observer,
}

impl Layer for Recording {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(self.inner.clone())
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        match request.labels_only {
            true => self.observer.lookup(None, &request.matchers),
            false => self.observer.series([&request.matchers]),
        }
        self.inner.select(request).await
    }

    async fn on_labels(&self, query: LabelQuery) -> SelectResult<LabelList> {
        if let Some(name) = &query.name {
            self.observer.lookup(Some(name), &query.matchers);
        }
        query.run(&*self.inner).await
    }

    async fn on_exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> SelectResult<Listed<ExemplarSeries>> {
        self.observer.series(&selectors);
        self.inner.exemplars(selectors, range).await
    }
}
