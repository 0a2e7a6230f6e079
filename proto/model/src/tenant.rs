//! Tenant ids and tenant headers.

use std::{fmt, sync::Arc};

/// The tenant of requests that do not specify one, as in Thanos.
pub const DEFAULT_TENANT: &str = "default-tenant";

/// The ID that represents [`Tenant::all`] in calls between processes.
pub const ALL_TENANTS: &str = "<all>";

/// Longest accepted tenant id in bytes. Mimir and Loki use the same bound.
pub const TENANT_BYTES_MAX: usize = 150;

/// A validated tenant id: 1 to 150 bytes of letters, digits and `! - _ . * ' ( )`, other than `.` and `..`.
///
/// This is Mimir's alphabet, which is safe in paths, labels and object keys.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Tenant(Arc<str>);

/// The reason a string is not a valid tenant id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TenantError {
    /// The id is the empty string.
    #[error("tenant id is empty")]
    Empty,
    /// The id is longer than [`TENANT_BYTES_MAX`].
    #[error("tenant id has {0} bytes, at most {TENANT_BYTES_MAX} are allowed")]
    TooLong(usize),
    /// The id holds a character outside the alphabet, or is `.` or `..`.
    #[error("tenant id {0:?} contains characters other than letters, digits and !-_.*'()")]
    Alphabet(String),
}

impl Tenant {
    /// Validates `id` as a tenant id.
    pub fn new(id: &str) -> Result<Self, TenantError> {
        if id.is_empty() {
            return Err(TenantError::Empty);
        }
        if id.len() > TENANT_BYTES_MAX {
            return Err(TenantError::TooLong(id.len()));
        }
        let allowed = |b: u8| b.is_ascii_alphanumeric() || b"!-_.*'()".contains(&b);
        if !id.bytes().all(allowed) || id == "." || id == ".." {
            return Err(TenantError::Alphabet(id.escape_debug().to_string()));
        }
        Ok(Self(id.into()))
    }

    /// Returns the pseudo-tenant that reads all tenants. Series then include the tenant label if their head or block
    /// has it. [`Self::new`] rejects its ID, so no HTTP request can name it and nothing can be written to it.
    pub fn all() -> Self {
        Self(ALL_TENANTS.into())
    }

    /// Whether this is [`Self::all`].
    pub fn is_all(&self) -> bool {
        *self.0 == *ALL_TENANTS
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for Tenant {
    fn default() -> Self {
        Self(DEFAULT_TENANT.into())
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The tenant headers: that of Thanos, and that of Mimir, Cortex and Loki.
pub const TENANT_HEADERS: [&str; 2] = ["thanos-tenant", "x-scope-orgid"];

/// The value that Thanos's query frontend puts in `X-Scope-OrgID` when its client sent no tenant. It is ignored if
/// `THANOS-TENANT` is also present; otherwise it is an ordinary tenant (Mimir's default).
pub const PLACEHOLDER_ORG_ID: &str = "anonymous";

/// The reason the tenant of a request cannot be determined.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CarrierError {
    /// A header contains an invalid tenant id.
    #[error("{carrier}: {error}")]
    Invalid {
        /// The name of the header.
        carrier: &'static str,
        /// The validation error.
        error: TenantError,
    },
    /// Two headers name different tenants.
    #[error("the request names two tenants: {0} and {1}")]
    Contradiction(Tenant, Tenant),
}

/// Returns the tenant named by the request headers, or the default tenant. `header` looks up a header by its lower-case
/// name. Conflicting headers are an error.
pub fn tenant_of<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Result<Tenant, CarrierError> {
    let mut found: Option<Tenant> = None;
    for carrier in TENANT_HEADERS {
        let Some(id) = header(carrier) else { continue };
        let tenant = Tenant::new(id).map_err(|error| CarrierError::Invalid { carrier, error })?;
        match found {
            Some(_) if id == PLACEHOLDER_ORG_ID => {}
            Some(first) if first != tenant => return Err(CarrierError::Contradiction(first, tenant)),
            _ => found = Some(tenant),
        }
    }
    Ok(found.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_ids_are_rejected() {
        for id in [
            "",
            ".",
            "..",
            ALL_TENANTS,
            "a/b",
            "a\\b",
            "a\0b",
            "a b",
            "ünïcode",
            &"x".repeat(151),
        ] {
            assert!(Tenant::new(id).is_err(), "{id:?} was accepted");
        }
        for id in ["a", "team-1", "a.b", "(x)", &"x".repeat(150)] {
            assert!(Tenant::new(id).is_ok(), "{id:?} was refused");
        }
    }
}
