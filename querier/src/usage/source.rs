//! Records the reads of clients that evaluate queries themselves, such as a Thanos querier.

use super::{Observer, Reader, Tracker};
use futures::future::BoxFuture;
use model::{
    matcher::Matcher,
    metadata::Metadata,
    select::{
        ExemplarSeries, LabelList, Listed, Resolution, Select, SelectError, SelectRequest, SelectTenants, SeriesSet,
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

impl Select for Recording {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        match request.labels_only {
            true => self.observer.lookup(None, &request.matchers),
            false => self.observer.series([&request.matchers]),
        }
        self.inner.select(request)
    }

    fn label_names(
        &self,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.inner.label_names(matchers, range, limit)
    }

    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        self.observer.lookup(Some(&name), &matchers);
        self.inner.label_values(name, matchers, range, limit)
    }

    fn exemplars(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<Listed<ExemplarSeries>, SelectError>> {
        self.observer.series(&selectors);
        self.inner.exemplars(selectors, range)
    }

    fn metadata(&self, family: Option<String>) -> BoxFuture<'_, Result<Listed<Metadata>, SelectError>> {
        self.inner.metadata(family)
    }
}
