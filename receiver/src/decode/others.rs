//! Series of a slice that belong to other tenants than its own.

use super::{Broken, PLACEHOLDER, Slice};
use model::{label::Labels, metadata::Metadata, push::SeriesId, tenant::Tenant};
use std::collections::BTreeMap;

/// Tenants to which the series of a slice may belong besides the tenant of the request.
const OTHER_TENANTS_MAX: usize = 1_000;

/// One of them: where it stands in the slice, its labels, and what is said of its family.
pub(super) struct Other {
    pub(super) index: u32,
    pub(super) labels: Labels,
    pub(super) metadata: Option<Metadata>,
}

/// All of them, by tenant.
#[derive(Default)]
pub(super) struct Others(BTreeMap<Tenant, Vec<Other>>);

impl Others {
    /// Notes a series for the tenant that it belongs to.
    pub(super) fn note(&mut self, tenant: Tenant, other: Other) -> Result<(), Broken> {
        if self.0.len() == OTHER_TENANTS_MAX && !self.0.contains_key(&tenant) {
            let text =
                format!("the request has series of more than {OTHER_TENANTS_MAX} tenants; send smaller requests");
            return Err(Broken(text));
        }
        self.0.entry(tenant).or_default().push(other);
        Ok(())
    }

    /// A slice for each tenant, with the samples that `slice` has of its series.
    pub(super) fn slices_of(self, slice: &Slice) -> Vec<Slice> {
        let of_tenant = |(tenant, series): (Tenant, Vec<Other>)| {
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
