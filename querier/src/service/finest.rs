//! Reads all stored data, whatever its resolution.

use super::Querier;
use crate::{
    dedup::ReadOptions,
    limits::Limits,
    raw_only::{Reporting, require_raw},
    tenants::TenantSet,
};
use model::{
    select::{Resolution, Select},
    time::{Moment, TimeRange},
};
use std::sync::Arc;

impl Querier {
    /// Returns a source with a tenant's raw samples, and with aggregate chunks for the times that have no raw samples.
    pub(crate) fn select_finest(&self, tenants: &TenantSet, read_options: &ReadOptions) -> Arc<dyn Select> {
        read_options.of(tenants.select(&*self.select, Resolution::RAW.with_fallback(i64::MAX)))
    }

    /// Like [`Self::select_for`], but logs and counts the reads of `api` that leave out downsampled data.
    pub(crate) fn select_reporting_omissions(
        &self,
        api: &'static str,
        tenants: &TenantSet,
        read_options: &ReadOptions,
        limits: &Limits,
    ) -> Arc<dyn Select> {
        let (tenant, counter) = (tenants.to_string(), self.metrics.omitted.clone());
        let report = move |span: TimeRange| {
            counter.inc();
            let (from, to) = (Moment(span.min), Moment(span.max));
            tracing::warn!(tenant, api, %from, %to, "a response leaves out at least this time, of which only downsampled data is left");
        };
        let source = Reporting {
            raw: tenants.select(&*self.select, Resolution::RAW),
            finest: tenants.select(&*self.select, Resolution::RAW.with_fallback(i64::MAX)),
            now: self.env.clock.now(),
            report: Arc::new(report),
        };
        limits.source(Arc::new(source), |source| read_options.of(source))
    }

    /// Like [`Self::select_for`], but a read fails if some of its samples exist only in downsampled form.
    pub(crate) fn select_requiring_raw(
        &self,
        tenants: &TenantSet,
        read_options: &ReadOptions,
        limits: &Limits,
        needs_every_replica: bool,
    ) -> Arc<dyn Select> {
        let source = require_raw(
            |resolution| tenants.select(&*self.select, resolution),
            needs_every_replica,
        );
        limits.source(source, |source| read_options.of(source))
    }
}
