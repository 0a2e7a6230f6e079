//! Reads over several tenants at once. A label tells their series apart.

use crate::{access::Restricted, fanout::Fanout, narrowed::Narrowed};
use model::{
    access::Selector,
    label::Labels,
    select::{Resolution, Select, SelectTenants},
    tenant::{Tenant, TenantError},
};
use std::{collections::BTreeSet, fmt, sync::Arc};
use storage::merge::external_labels::WithExternalLabels;

/// The label that names the tenant in the result of a query over several, as in Mimir and Cortex.
pub const TENANT_ID: &str = "__tenant_id__";

/// The maximum number of tenants in one request.
const TENANTS_MAX: usize = 100;

/// The tenants of a read request: at least one, sorted and distinct. It also carries the caller's selector, so that
/// every source made from it is restricted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantSet(Arc<[Tenant]>, Option<StoredLabels>, Option<Selector>);

/// A request extension that makes series keep their stored labels, including the tenant label, as in Thanos.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoredLabels {
    /// The request reads all tenants. It is charged to the tenant in its header, whose limits apply.
    AllTenants,
    /// The request reads the tenants in its header. Series without a tenant label belong to the given tenant, if any.
    Named(Option<Tenant>),
}

/// The tenants that a request would read without its tenant header. It is set when Thanos's query frontend may have
/// added that header, so that the response can warn about omitted tenants.
#[derive(Debug, Clone)]
pub struct IfUnnamed(pub(crate) TenantSet);

impl IfUnnamed {
    /// Creates the extension from the tenants and labels that the request would read if it named no tenant.
    pub fn new(tenants: TenantSet, labels: StoredLabels) -> Self {
        Self(tenants.showing(Some(labels)))
    }
}

/// An error from parsing a list of tenant IDs.
#[derive(Debug, thiserror::Error)]
pub enum TenantSetError {
    /// One of the ids is invalid.
    #[error(transparent)]
    Invalid(#[from] TenantError),
    /// The list has more tenants than one request may name.
    #[error("a request may name at most {TENANTS_MAX} tenants")]
    TooMany,
}

impl TenantSet {
    /// Parses ids separated by `|`.
    pub fn parse(text: &str) -> Result<Self, TenantSetError> {
        let ids = text.split('|').take(TENANTS_MAX + 1);
        let mut tenants = ids.map(Tenant::new).collect::<Result<Vec<_>, _>>()?;
        if tenants.len() > TENANTS_MAX {
            return Err(TenantSetError::TooMany);
        }
        tenants.sort();
        tenants.dedup();
        Ok(Self(tenants.into(), None, None))
    }

    /// Returns `None` if `tenants` is empty.
    pub(crate) fn of(tenants: BTreeSet<Tenant>) -> Option<Self> {
        (!tenants.is_empty()).then(|| Self(tenants.into_iter().collect(), None, None))
    }

    /// The tenants.
    pub fn as_slice(&self) -> &[Tenant] {
        &self.0
    }

    /// Returns a source over the series of these tenants. If there are several and stored labels are not kept, each
    /// series gets the label [`TENANT_ID`].
    pub(crate) fn select(&self, source: &dyn SelectTenants, resolution: Resolution) -> Arc<dyn Select> {
        self.select_trusting(source, resolution, false)
    }

    /// Like [`Self::select`]. With `has_exact_lookups`, label lookups leave the selector to the indexes of `source`.
    pub(crate) fn select_trusting(
        &self,
        source: &dyn SelectTenants,
        resolution: Resolution,
        has_exact_lookups: bool,
    ) -> Arc<dyn Select> {
        let source = match (&*self.0, &self.1) {
            (_, Some(StoredLabels::AllTenants)) => source.tenant_at(&Tenant::all(), resolution),
            (tenants, Some(StoredLabels::Named(unlabelled))) => {
                Arc::new(Narrowed::within(source, (tenants, unlabelled.as_ref()), resolution))
            }
            ([tenant], None) => source.tenant_at(tenant, resolution),
            (tenants, None) => labelled(source, tenants, TENANT_ID, resolution),
        };
        match &self.2 {
            Some(selector) => Arc::new(Restricted {
                source,
                selector: selector.clone(),
                has_exact_lookups,
            }),
            None => source,
        }
    }

    pub(crate) fn restricted(self, selector: Option<Selector>) -> Self {
        Self(self.0, self.1, selector)
    }

    /// The selector that limits the caller to some of the tenants' series.
    pub(crate) fn selector(&self) -> Option<&Selector> {
        self.2.as_ref()
    }

    pub(crate) fn showing(self, stored: Option<StoredLabels>) -> Self {
        Self(self.0, stored, self.2)
    }

    pub(crate) fn stored_labels(&self) -> Option<&StoredLabels> {
        self.1.as_ref()
    }

    /// The tenants whose rules and targets the request gets.
    pub(crate) fn listed(&self) -> Vec<Tenant> {
        match self.1 {
            Some(StoredLabels::AllTenants) => vec![Tenant::all()],
            _ => self.0.to_vec(),
        }
    }

    /// Returns the tenants whose data [`Self::select`] may return. With stored labels that is all tenants, because a
    /// series of any tenant can have a series label that looks like the tenant label.
    pub(crate) fn sources(&self) -> Vec<Tenant> {
        match self.1 {
            Some(_) => vec![Tenant::all()],
            None => self.0.to_vec(),
        }
    }
}

impl From<Tenant> for TenantSet {
    fn from(tenant: Tenant) -> Self {
        Self([tenant].into(), None, None)
    }
}

impl fmt::Display for TenantSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.listed().iter().map(Tenant::as_str)).join("|"))
    }
}

/// The series of all `tenants`, each with its tenant in `label`, which replaces a stored label of that name.
pub fn labelled(
    source: &dyn SelectTenants,
    tenants: &[Tenant],
    label: &str,
    resolution: Resolution,
) -> Arc<dyn Select> {
    let labels = |tenant: &Tenant| Labels::empty().with(label, tenant.as_str());
    union(source, tenants, labels, resolution)
}

/// Returns a source over the series of all `tenants`. Each series gets the external labels that `labels` returns for
/// its tenant, which must differ between tenants.
pub fn union(
    source: &dyn SelectTenants,
    tenants: &[Tenant],
    labels: impl Fn(&Tenant) -> Labels,
    resolution: Resolution,
) -> Arc<dyn Select> {
    let one = |tenant: &Tenant| {
        let select = WithExternalLabels::new(source.tenant_at(tenant, resolution), labels(tenant));
        let bound: Arc<dyn SelectTenants> = Arc::new(Bound(Arc::new(select)));
        (format!("tenant {tenant}"), bound)
    };
    Fanout::new(tenants.iter().map(one).collect())
        .nested()
        .tenant_at(&Tenant::default(), resolution)
}

/// A source that returns one fixed tenant's data, whichever tenant is requested.
struct Bound(Arc<dyn Select>);

impl SelectTenants for Bound {
    fn tenant(&self, _tenant: &Tenant) -> Arc<dyn Select> {
        self.0.clone()
    }

    fn tenants(&self) -> Vec<Tenant> {
        Vec::new()
    }
}
