//! The tenant that a request names in its headers or its path.

use super::{
    Field,
    denial::{Denial, Reason},
};
use axum::{extract::Request, http::HeaderName};
use model::tenant::{DEFAULT_TENANT, PLACEHOLDER_ORG_ID, TENANT_HEADERS, Tenant};
use percent_encoding::percent_decode_str;
use querier::tenants::TenantSet;

/// How requests name their tenant.
#[derive(Debug, Clone)]
pub struct Tenancy {
    /// Headers that name the tenant, in addition to the standard ones.
    pub headers: Vec<HeaderName>,
    /// The tenant of requests that name none.
    pub default: Tenant,
    /// Whether the user name of basic authentication is the tenant.
    pub basic_auth: bool,
    /// The field of the client certificate that names the tenant. If set, requests for a tenant's data need a
    /// certificate with that field.
    pub certificate_field: Option<Field>,
}

/// The still percent-encoded `TENANT` of a `/t/TENANT` prefix that was removed from the path.
#[derive(Clone)]
pub(super) struct PathTenant(String);

/// The tenants that a request names, for routes that concern no tenant. A proxy may have set or replaced them.
#[derive(Clone)]
pub(crate) struct NamedTenants(pub(crate) Option<TenantSet>);

/// Removes a `/t/TENANT` prefix before routing, so that every route is served below it.
pub(crate) fn strip_path_tenant(mut request: Request) -> Request {
    let stripped = split_path(request.uri().path()).and_then(|(id, path)| {
        let query = request
            .uri()
            .query()
            .map(|query| format!("?{query}"))
            .unwrap_or_default();
        let mut parts = request.uri().clone().into_parts();
        parts.path_and_query = Some(format!("/{path}{query}").parse().ok()?);
        Some((PathTenant(id.to_owned()), parts.try_into().ok()?))
    });
    if let Some((tenant, uri)) = stripped {
        request.extensions_mut().insert(tenant);
        *request.uri_mut() = uri;
    }
    request
}

fn split_path(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix("/t/")?.split_once('/')
}

pub(super) fn parse(source: &str, id: &str) -> Result<Tenant, Denial> {
    Tenant::new(id).map_err(|error| Reason::InvalidTenant.because(format!("{source}: {error}")))
}

impl Tenancy {
    /// Returns whether the tenancy settings are the defaults, so that routes can read the tenant from the standard
    /// headers without help.
    pub(super) fn is_standard(&self) -> bool {
        self.headers.is_empty()
            && self.default.as_str() == DEFAULT_TENANT
            && !self.basic_auth
            && self.certificate_field.is_none()
    }

    /// Returns the tenant that a request names; if `several` is true, it may name a set of tenants. Fails if the
    /// headers, the path and `unverified_user` name different tenants.
    pub(super) fn requested(
        &self,
        request: &Request,
        unverified_user: Option<&str>,
        several: bool,
    ) -> Result<Option<TenantSet>, Denial> {
        let mut first: Option<(TenantSet, String)> = None;
        let mut note = |source: String, id: &str| {
            let invalid = |error| Reason::InvalidTenant.because(format!("{source}: {error}"));
            let tenant = match several {
                true => TenantSet::parse(id).map_err(invalid)?,
                false => parse(&source, id)?.into(),
            };
            let (known, by) = first.get_or_insert_with(|| (tenant.clone(), source.clone()));
            match *known == tenant {
                true => Ok(()),
                false => Err(Reason::InvalidTenant.because(format!(
                    "the request names two tenants: {known} by {by} and {tenant} by {source}"
                ))),
            }
        };
        if let Some(user) = unverified_user.filter(|_| self.basic_auth) {
            // Parse the user name as a single tenant first, so that it can never name a list of tenants.
            note("the user".to_owned(), parse("the user", user)?.as_str())?;
        }
        let (headers, known) = (request.headers(), TENANT_HEADERS.map(HeaderName::from_static));
        // If its client sent no tenant, Thanos's query frontend fills both headers with placeholders, which are ignored
        // here.
        let [thanos, org] = &known;
        let from_frontend = headers.contains_key(thanos) && headers.get(org).is_some_and(|id| id == PLACEHOLDER_ORG_ID);
        let placeholders = [(thanos, DEFAULT_TENANT), (org, PLACEHOLDER_ORG_ID)];
        for name in self.headers.iter().chain(&known) {
            for value in headers.get_all(name) {
                let id = value.to_str().unwrap_or("not valid text");
                if !(from_frontend && placeholders.contains(&(name, id))) {
                    note(format!("the header {name}"), id)?;
                }
            }
        }
        let stripped = request.extensions().get::<PathTenant>().map(|tenant| &*tenant.0);
        for id in stripped
            .into_iter()
            .chain(split_path(request.uri().path()).map(|(id, _)| id))
        {
            note("the path".to_owned(), &percent_decode_str(id).decode_utf8_lossy())?;
        }
        Ok(first.map(|(tenant, _)| tenant))
    }
}
