//! Determines the tenant of a StoreAPI call, and removes matchers that only select the tenant or store.

use super::super::{NATIVE_KEY, PLACEHOLDER_LABEL, TENANT_KEY};
use crate::grpc::release::TooOld;
use model::{
    external::TENANT_LABEL,
    matcher::{MatchOp, Matcher},
    tenant::{ALL_TENANTS, TENANT_HEADERS, Tenant, tenant_of},
};
use tonic::{Status, metadata::MetadataMap};

#[derive(Clone)]
pub(super) struct Caller {
    pub(super) tenant: Tenant,
    /// Whether the caller is a Narthex process. Unlike Thanos, such a caller adds no matchers to select the tenant or
    /// store, so none of its matchers are removed.
    pub(super) is_native: bool,
    /// Whether the caller reads the series of all tenants, which the tenant label then distinguishes.
    pub(super) sees_all_tenants: bool,
}

/// Whether the caller is a Narthex process. Calls for a tenant have `NATIVE_KEY`; others are recognised by the user
/// agent of their gRPC library.
fn is_native(metadata: &MetadataMap) -> bool {
    let agent = metadata.get("user-agent");
    metadata.contains_key(NATIVE_KEY) || agent.is_some_and(|agent| agent.as_bytes().starts_with(b"tonic/"))
}

impl Caller {
    pub(super) fn of(metadata: &MetadataMap, default: &Tenant) -> Result<Self, Status> {
        // Only 0.2 sends this value. 0.1 sends no key, and so looks like any other client that is written in Rust.
        if metadata.get(NATIVE_KEY).is_some_and(|value| value == "1") {
            return Err(Status::failed_precondition(TooOld.to_string()));
        }
        // A value that is not text must be rejected, not read as the default tenant.
        let header = |name: &str| metadata.get(name).map(|value| value.to_str().unwrap_or("\u{fffd}"));
        let tenant = match TENANT_HEADERS.iter().any(|name| metadata.contains_key(*name)) {
            true if header(TENANT_KEY) == Some(ALL_TENANTS) => Tenant::all(),
            true => tenant_of(header).map_err(|error| Status::invalid_argument(error.to_string()))?,
            false => default.clone(),
        };
        Ok(Self {
            is_native: is_native(metadata),
            sees_all_tenants: tenant.is_all(),
            tenant,
        })
    }

    /// Returns a caller that sees all tenants, whichever one it names, as it would with a Thanos component. Returns
    /// `None` if the caller is Narthex.
    pub(super) fn of_thanos(metadata: &MetadataMap) -> Option<Self> {
        (!is_native(metadata)).then(|| Self {
            tenant: Tenant::all(),
            is_native: false,
            sees_all_tenants: true,
        })
    }

    /// Removes the matchers by which Thanos selects a store or enforces tenancy. The call is already scoped to its
    /// tenant, and series do not carry these labels.
    pub(super) fn series_matchers(&self, mut matchers: Vec<Matcher>) -> Vec<Matcher> {
        let selects = |matcher: &Matcher, (name, value): (&str, &str)| {
            let is_positive = matches!(matcher.op, MatchOp::Equal | MatchOp::Regex) || !matcher.matches_empty();
            *matcher.name == *name && is_positive && matcher.matches(value)
        };
        if !self.is_native {
            let scope = [(TENANT_LABEL, self.tenant.as_str()), PLACEHOLDER_LABEL];
            let scope = &scope[usize::from(self.sees_all_tenants)..];
            matchers.retain(|matcher| !scope.iter().any(|label| selects(matcher, *label)));
        }
        matchers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matcher_on_own_tenant_is_removed_only_for_thanos_callers() {
        let left = |headers: &[(&'static str, &str)], matcher: Matcher| {
            let mut metadata = MetadataMap::new();
            for (name, value) in headers {
                metadata.insert(*name, value.parse().unwrap());
            }
            let caller = Caller::of(&metadata, &Tenant::new("main").unwrap()).unwrap();
            caller.series_matchers(vec![matcher]).len()
        };
        let acme = ("thanos-tenant", "acme");
        assert_eq!(left(&[acme], Matcher::equal("tenant_id", "acme")), 0);
        assert_eq!(left(&[], Matcher::equal("tenant_id", "main")), 0);
        assert_eq!(left(&[acme], Matcher::equal("tenant_id", "other")), 1);
        assert_eq!(left(&[acme], Matcher::not_equal("tenant_id", "other")), 1);
        assert_eq!(left(&[acme, (NATIVE_KEY, "2")], Matcher::equal("tenant_id", "acme")), 1);
    }

    #[test]
    fn querier_of_0_2_is_refused_but_not_another_rust_client() {
        let refusal = |name, value: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert(TENANT_KEY, "acme".parse().unwrap());
            metadata.insert(name, value.parse().unwrap());
            let refusal = Caller::of(&metadata, &Tenant::default()).err();
            refusal.map(|status| status.message().to_owned())
        };
        assert_eq!(refusal(NATIVE_KEY, "1"), Some(TooOld.to_string()));
        assert_eq!(refusal("user-agent", "tonic/0.14"), None);
    }
}
