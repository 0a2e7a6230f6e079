//! Reads all stored data, whatever its resolution.

use super::Querier;
use crate::{dedup::ReadOptions, limits::Limits, raw_only::require_raw, tenants::TenantSet};
use model::select::{Resolution, Select};
use std::sync::Arc;

impl Querier {
    /// Returns a source with a tenant's raw samples, and with aggregate chunks for the times that have no raw samples.
    pub(crate) fn select_finest(&self, tenants: &TenantSet, read_options: &ReadOptions) -> Arc<dyn Select> {
        read_options.of(tenants.select(&*self.select, Resolution::RAW.with_fallback(i64::MAX)))
    }

    /// Like [`Self::select_for`], but a read fails if some of its samples exist only in downsampled form.
    pub(crate) fn select_requiring_raw(
        &self,
        tenants: &TenantSet,
        read_options: &ReadOptions,
        limits: &Limits,
    ) -> Arc<dyn Select> {
        let source = require_raw(|resolution| tenants.select(&*self.select, resolution));
        limits.source(source, |source| read_options.of(source))
    }
}
