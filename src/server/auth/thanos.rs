//! The tenants of a read on a querier or query frontend with a Thanos command line.

use super::{
    denial::{Denial, Reason},
    grant::{Caller, Grant},
    tenant::Tenancy,
};
use axum::extract::Request;
use model::tenant::{DEFAULT_TENANT, TENANT_HEADERS};
use querier::tenants::{IfUnnamed, StoredLabels, TenantSet};

/// A request extension that decides which tenants a read without a tenant header covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ThanosReads {
    /// The read covers all tenants that the caller's credentials allow.
    Open,
    /// The read covers only one tenant, as with `--query.enforce-tenancy`: the credential's only tenant, or else the
    /// default one.
    Enforced,
    /// The downstream querier decides which tenants are read, within those that the caller's credentials allow.
    Forwarded,
}

impl ThanosReads {
    /// Removes the tenant headers that Thanos's query frontend has filled in. That frontend always sends
    /// `THANOS-TENANT`. It also sends `X-Scope-OrgID`, which holds the client's tenant, a placeholder or a user name.
    ///
    /// The exception is requests for exemplars, metadata, rules, alerts and targets, which it forwards with
    /// `X-Request-ID` but without `X-Scope-OrgID`. There a placeholder in `THANOS-TENANT` looks the same as a header
    /// from the client, so these requests are marked with [`IfUnnamed`].
    pub(super) fn remove_placeholders(self, tenancy: &Tenancy, grants: &[Grant], request: &mut Request) {
        let [thanos, org] = TENANT_HEADERS;
        let headers = request.headers_mut();
        let Some(named) = headers.get(thanos).filter(|_| self != Self::Forwarded) else {
            return;
        };
        let is_placeholder = named == DEFAULT_TENANT && headers.get(org).is_some_and(|id| id != named);
        let is_uncertain =
            named == DEFAULT_TENANT && !headers.contains_key(org) && headers.contains_key("x-request-id");
        let names_tenant = |id: &_| tenancy.headers.iter().any(|name| name == org) && id != "anonymous";
        if !headers.get(org).is_some_and(names_tenant) {
            headers.remove(org);
        }
        if is_placeholder {
            headers.remove(thanos);
        }
        if is_uncertain && let Ok((tenants, labels)) = self.tenants(tenancy, None, grants) {
            let tenants = tenants.unwrap_or_else(|| tenancy.default.clone().into());
            request.extensions_mut().insert(IfUnnamed::new(tenants, labels));
        }
    }

    /// Returns the tenants to read for a request that names the tenants `requested`, and which of the blocks' external
    /// labels the response shows. A tenant set of `None` means that the read is not restricted.
    pub(super) fn tenants(
        self,
        tenancy: &Tenancy,
        requested: Option<TenantSet>,
        grants: &[Grant],
    ) -> Result<(Option<TenantSet>, StoredLabels), Denial> {
        let named = StoredLabels::Named((self != Self::Enforced).then(|| tenancy.default.clone()));
        if requested.is_some() {
            return Ok((requested, named));
        }
        if self == Self::Enforced {
            let implied = grants.iter().find_map(Grant::only_tenant);
            return Ok((Some(implied.unwrap_or(&tenancy.default).clone().into()), named));
        }
        let Some(allowed) = Caller(grants.to_vec()).tenants().map(|ids| ids.join("|")) else {
            return Ok((None, StoredLabels::AllTenants));
        };
        let refused = |error| Reason::Tenant.because(format!("name one of the tenants of the credentials: {error}"));
        Ok((Some(TenantSet::parse(&allowed).map_err(refused)?), named))
    }
}
