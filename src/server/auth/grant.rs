//! What a credential may do: its roles, its tenants and its selector.

use super::{
    denial::{Denial, Reason},
    routes::Permission,
};
use model::{access::Selector, tenant::Tenant};
use serde::Deserialize;
use std::collections::BTreeSet;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    Write,
    Read,
    Admin,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Tenants {
    /// The credential lists no tenants. It may use all of them, unless a flag derives the tenant from the user name or
    /// the certificate.
    #[default]
    Unset,
    All,
    Only(BTreeSet<Tenant>),
}

#[derive(Debug, Clone, Default)]
pub(super) struct Grant {
    /// Identifies the credential in logs and errors. Never a secret.
    pub(super) name: String,
    /// `None` grants every role.
    pub(super) roles: Option<Vec<Role>>,
    pub(super) tenants: Tenants,
    /// `None` grants all series.
    pub(super) selector: Option<Selector>,
}

/// Returns the selector of the series that all of `grants` permit.
pub(super) fn selector_of(grants: &[Grant]) -> Option<Selector> {
    Selector::all_of(grants.iter().filter_map(|grant| grant.selector.clone()))
}

/// Returns the names of `grants` for a log; `None` for an anonymous caller.
pub(super) fn names_of(grants: &[Grant]) -> Option<String> {
    (!grants.is_empty()).then(|| Vec::from_iter(grants.iter().map(|grant| &*grant.name)).join(", "))
}

impl Grant {
    pub(super) fn is_tenant_bound(&self) -> bool {
        matches!(self.tenants, Tenants::Only(_))
    }

    pub(super) fn only_tenant(&self) -> Option<&Tenant> {
        match &self.tenants {
            Tenants::Only(tenants) if tenants.len() == 1 => tenants.first(),
            _ => None,
        }
    }

    pub(super) fn check_permission(&self, permission: Permission) -> Result<(), Denial> {
        let (any_of, needed): (&[Role], _) = match permission {
            Permission::Public | Permission::Authenticated => return Ok(()),
            Permission::Write => (&[Role::Write], "write"),
            Permission::Read => (&[Role::Read], "read"),
            Permission::ReadCluster => (&[Role::Read, Role::Admin], "read or admin"),
            Permission::AdminTenant | Permission::AdminCluster => (&[Role::Admin], "admin"),
        };
        let name = &self.name;
        if self
            .roles
            .as_ref()
            .is_some_and(|roles| !roles.iter().any(|role| any_of.contains(role)))
        {
            return Err(Reason::Role.because(format!("{name} lacks the role {needed}")));
        }
        if self.is_tenant_bound() && !permission.concerns_one_tenant() {
            let text = format!("{name} is limited to its tenants; this route needs the role {needed} for all tenants");
            return Err(Reason::Tenant.because(text));
        }
        Ok(())
    }

    pub(super) fn check_tenant(&self, tenant: &Tenant) -> Result<(), Denial> {
        if !matches!(&self.tenants, Tenants::Only(tenants) if !tenants.contains(tenant)) {
            return Ok(());
        }
        let name = &self.name;
        Err(match self.only_tenant().filter(|_| self.roles.is_none()) {
            // A credential with one tenant and no roles counts as naming that tenant, like a tenant header. A request
            // for another tenant is therefore a conflict and gets the 400 that clients expect, rather than 403.
            Some(own) => {
                Reason::InvalidTenant.because(format!("the request names two tenants: {own} by {name} and {tenant}"))
            }
            None => Reason::Tenant.because(format!("{name} needs a header or path that names one of its tenants")),
        })
    }

    /// Returns the name of a restriction (`roles`, `tenants` or `selector`) that `previous` had and this grant lacks,
    /// which can happen if the configuration file was truncated.
    pub(super) fn dropped_key(&self, previous: &Grant) -> Option<&'static str> {
        let roles = (previous.roles.is_some() && self.roles.is_none()).then_some("roles");
        roles
            .or((previous.is_tenant_bound() && self.tenants == Tenants::Unset).then_some("tenants"))
            .or((previous.selector.is_some() && self.selector.is_none()).then_some("selector"))
    }
}

/// The verified credentials of a request; empty without authentication. It is a request extension on routes that any
/// credential may call.
#[derive(Debug, Clone, Default)]
pub(crate) struct Caller(pub(super) Vec<Grant>);

impl Caller {
    pub(crate) fn may(&self, permission: Permission) -> bool {
        self.0.iter().all(|grant| grant.check_permission(permission).is_ok())
    }

    /// Returns the selector that the caller is limited to, if any.
    pub(crate) fn selector(&self) -> Option<Selector> {
        selector_of(&self.0)
    }

    /// Returns the names of the caller's roles.
    pub(crate) fn roles(&self) -> Vec<&'static str> {
        let roles = [
            ("write", Permission::Write),
            ("read", Permission::Read),
            ("admin", Permission::AdminTenant),
        ];
        (roles.into_iter())
            .filter_map(|(name, permission)| self.may(permission).then_some(name))
            .collect()
    }

    /// Returns the tenants that the caller is limited to, or `None` if it is not limited.
    pub(crate) fn tenants(&self) -> Option<Vec<&str>> {
        let listed = self.0.iter().find_map(|grant| match &grant.tenants {
            Tenants::Only(tenants) => Some(tenants),
            Tenants::All | Tenants::Unset => None,
        })?;
        let is_allowed = |tenant: &&Tenant| self.0.iter().all(|grant| grant.check_tenant(tenant).is_ok());
        Some(listed.iter().filter(is_allowed).map(Tenant::as_str).collect())
    }
}
