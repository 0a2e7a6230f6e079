//! Collects the series of a slice that are routed to other tenants.

use super::{MalformedRequest, PLACEHOLDER, Slice};
use model::{label::Labels, metadata::Metadata, push::SeriesId, tenant::Tenant};
use std::collections::BTreeMap;

/// Maximum number of other tenants that one slice may write to.
const OTHER_TENANTS_MAX: usize = 1_000;

/// A series routed to another tenant: its index in the slice, its labels and its metadata.
pub(super) struct ReroutedSeries {
    pub(super) index: u32,
    pub(super) labels: Labels,
    pub(super) metadata: Option<Metadata>,
}

/// The rerouted series, by tenant.
#[derive(Default)]
pub(super) struct Rerouted(BTreeMap<Tenant, Vec<ReroutedSeries>>);

impl Rerouted {
    /// Records a series for `tenant`. Fails if that would exceed [`OTHER_TENANTS_MAX`].
    pub(super) fn note(&mut self, tenant: Tenant, other: ReroutedSeries) -> Result<(), MalformedRequest> {
        if self.0.len() == OTHER_TENANTS_MAX && !self.0.contains_key(&tenant) {
            let text =
                format!("the request has series of more than {OTHER_TENANTS_MAX} tenants; send smaller requests");
            return Err(MalformedRequest::new(text));
        }
        self.0.entry(tenant).or_default().push(other);
        Ok(())
    }

    /// Returns one slice per tenant, with that tenant's samples copied from `slice`.
    pub(super) fn slices_of(self, slice: &Slice) -> Vec<Slice> {
        let of_tenant = |(tenant, series): (Tenant, Vec<ReroutedSeries>)| {
            let indices = series.iter().map(|other| other.index);
            let mut own = slice.only(indices, |_| SeriesId::Known(PLACEHOLDER));
            own.batch.tenant = tenant;
            for (position, other) in series.into_iter().enumerate() {
                own.batch.series[position].id = SeriesId::New(other.labels);
                other
                    .metadata
                    .into_iter()
                    .for_each(|metadata| own.add_metadata(metadata));
            }
            own
        };
        self.0.into_iter().map(of_tenant).collect()
    }
}
