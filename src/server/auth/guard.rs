//! Runs before every route: authenticates the caller, checks the route's permission and resolves the tenant.
//!
//! If a request presents several credentials, each must allow it. Routes then find the tenant in one header.

use super::{
    Access, Field, PeerCertificate, Web,
    audit::{self, Action},
    cross_site,
    denial::{Denial, Reason},
    grant::{Caller, Grant, Tenants, names_of, selector_of},
    lost_write::{LostWrite, is_misdirected},
    routes::Permission,
    selector,
    tenant::{self, PathTenant, Tenancy},
    thanos::ThanosReads,
    users::Users,
};
use crate::server::tls::certificate::Names;
use axum::{
    extract::{MatchedPath, Request},
    http::{HeaderMap, HeaderValue, header},
    middleware::Next,
    response::{IntoResponse, Response},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use config::Secret;
use model::{
    env::Spawn,
    tenant::{TENANT_HEADERS, Tenant},
};
use querier::{
    access::{CREDENTIAL_HEADER, ENFORCED_HEADER, SELECTOR_HEADER, WithoutRulesApi},
    limits::Purpose,
    usage::RULE_HEADER,
};
use receiver::api::http::BoundTenant;
use std::sync::Arc;

/// The access control layer.
pub struct Guard {
    /// Credentials and TLS.
    pub web: Arc<Web>,
    /// How requests name their tenant.
    pub tenancy: Tenancy,
    /// Runs the bcrypt password checks on a blocking thread.
    pub spawn: Arc<dyn Spawn>,
}

/// The content of the Authorization header.
enum Credentials {
    None,
    Basic { user: String, password: Secret },
    Bearer(Secret),
}

impl Credentials {
    /// Returns the user name if the web configuration lists no credentials; a proxy may have checked the password.
    fn unverified_user(&self, access: &Access) -> Option<&str> {
        match self {
            Self::Basic { user, .. } if access.users.is_empty() => Some(user),
            _ => None,
        }
    }
}

impl Guard {
    /// The middleware function: runs `next` if the request is allowed, and responds with the denial otherwise.
    pub async fn handle(guard: Arc<Self>, mut request: Request, next: Next) -> Response {
        let (access, permission, mut grants) = (guard.web.access(), Permission::of(&request), Vec::new());
        let has_sent_selector = request.headers().contains_key(SELECTOR_HEADER);
        let admitted = guard.admit(&mut request, &access, permission, &mut grants).await;
        let action = permission
            .is_some_and(Permission::is_admin)
            .then(|| Action::new(&request, &grants));
        let lost = (admitted.is_err() || is_misdirected(&request, permission))
            .then(|| guard.lost_write(&request, &access, permission, &grants))
            .flatten()
            .zip(guard.web.refusals());
        let mut response = match (admitted, action) {
            (Ok(()), None) => {
                let response = next.run(request).await;
                lost.inspect(|(write, refusals)| write.record_response(refusals, response.status()));
                response
            }
            (Ok(()), Some(action)) => action.run(request, next).await,
            (Err(denial), action) => {
                guard.web.denied(denial.reason).inc();
                if action.is_none() {
                    audit::log_denial(&request, &grants, &denial);
                }
                lost.inspect(|(write, refusals)| write.record_denial(refusals, &denial));
                let mut response = match is_influx(&request) {
                    true => denial.into_influx_response(),
                    false => denial.into_response(),
                };
                // The web UI asks for a token itself, and the browser's password dialog would hide that prompt.
                if request.headers().contains_key("x-narthex-no-challenge") {
                    response.headers_mut().remove(header::WWW_AUTHENTICATE);
                }
                action.inspect(|action| action.log("denied", Some(response.status()), None));
                response
            }
        };
        if has_sent_selector {
            response
                .headers_mut()
                .insert(ENFORCED_HEADER, HeaderValue::from_static("true"));
        }
        response.headers_mut().extend(access.headers.clone());
        response
    }

    /// Describes a request that will not reach the receiver, if it carries samples.
    fn lost_write(
        &self,
        request: &Request,
        access: &Access,
        permission: Option<Permission>,
        grants: &[Grant],
    ) -> Option<Box<LostWrite>> {
        let mut write = LostWrite::of(request, permission)?;
        write.tenant = self.proven_tenant(request, access, grants);
        Some(Box::new(write))
    }

    /// Returns the tenant of a request if the caller has proved its access to it, in whichever role. A credential for
    /// one tenant proves that tenant even if the request names another.
    fn proven_tenant(&self, request: &Request, access: &Access, grants: &[Grant]) -> Option<Tenant> {
        let is_proven = match self.tenancy.certificate_field {
            // A grant without tenants is limited by the certificate, which may be missing.
            Some(_) => grants.iter().any(|grant| grant.tenants != Tenants::Unset),
            None => !grants.is_empty() || !access.protections.authenticates(),
        };
        // Another site's page sends its requests with the credentials of the browser's user.
        if !is_proven || cross_site::is_cross_site(request) {
            return None;
        }
        let credentials = credentials(request.headers());
        let implied = grants.iter().find_map(Grant::only_tenant);
        let named = match self
            .tenancy
            .requested(request, credentials.unverified_user(access), false)
        {
            Ok(Some(tenants)) => tenants.as_slice().first().cloned(),
            Ok(None) => Some(implied.unwrap_or(&self.tenancy.default).clone()),
            Err(_) => None,
        };
        let is_allowed = |tenant: &Tenant| grants.iter().all(|grant| grant.check_tenant(tenant).is_ok());
        named.into_iter().chain(implied.cloned()).find(is_allowed)
    }

    /// Decides whether the request is allowed. Fills `grants` with the caller's verified credentials, even if the
    /// request is then denied.
    async fn admit(
        &self,
        request: &mut Request,
        access: &Access,
        permission: Option<Permission>,
        grants: &mut Vec<Grant>,
    ) -> Result<(), Denial> {
        request.headers_mut().remove(CREDENTIAL_HEADER);
        if permission == Some(Permission::Public) {
            return Ok(());
        }
        if access
            .rate_limit
            .as_ref()
            .is_some_and(|(limit, clock)| !limit.allows(clock.monotonic()))
        {
            let reason = if permission == Some(Permission::Write) {
                Reason::WriteRateLimit
            } else {
                Reason::RateLimit
            };
            return Err(reason.because("too many requests (rate_limit in the web configuration file)"));
        }
        let mut credentials = credentials(request.headers());
        let names = request
            .extensions()
            .get::<PeerCertificate>()
            .map(|certificate| Names::of(&certificate.0));
        let listed = names.as_ref().and_then(|names| access.users.certificate(names));
        // A client certificate listed in the web configuration authenticates the caller by itself, so InfluxDB's `u`
        // and `p` parameters are then ignored.
        if is_influx(request) && listed.is_none() && matches!(credentials, Credentials::None) {
            credentials = influx_parameters(request, &access.users);
        }
        let credentials = in_standard_form(credentials, &access.users);
        if !access.users.is_empty() && (listed.is_none() || !matches!(credentials, Credentials::None)) {
            grants.push(self.header_grant(&access.users, &credentials).await?);
        }
        grants
            .iter()
            .chain(listed)
            .for_each(|grant| self.web.count_use(&grant.name));
        // Scrapers and operators need no tenant certificate for the pages outside the API.
        let is_page = matches!(request.uri().path(), "/" | "/metrics" | "/ring");
        grants.extend(self.certificate_grant(names.as_ref(), listed, is_page)?);
        if let Some(names) = names_of(grants).and_then(|names| HeaderValue::try_from(names).ok()) {
            request.headers_mut().insert(CREDENTIAL_HEADER, names);
        }
        cross_site::check(request, permission)?;
        match permission {
            Some(permission) => grants.iter().try_for_each(|grant| grant.check_permission(permission))?,
            // Let the request pass if it has no credentials to check, or if it matches no route and will get 404.
            None if grants.is_empty() || request.extensions().get::<MatchedPath>().is_none() => {}
            None => return Err(Reason::UndeclaredRoute.because("this route declares no role")),
        }
        selector::attach(request, permission, selector_of(grants))?;
        // Anyone can send the rule header, so ignore it for a credential that may only read.
        let may = |permission| grants.iter().all(|grant| grant.check_permission(permission).is_ok());
        if permission == Some(Permission::Read)
            && request.headers().contains_key(RULE_HEADER)
            && (may(Permission::Write) || may(Permission::AdminTenant))
        {
            request.extensions_mut().insert(Purpose::Rule);
        }
        if grants.iter().any(Grant::is_tenant_bound) {
            request.extensions_mut().insert(BoundTenant);
        }
        let unverified_user = credentials.unverified_user(access);
        if permission == Some(Permission::Authenticated) {
            let named = self.tenancy.requested(request, unverified_user, true).ok().flatten();
            request.extensions_mut().insert(tenant::NamedTenants(named));
            request.extensions_mut().insert(Caller(grants.clone()));
            if !may(Permission::AdminTenant) || selector_of(grants).is_some() {
                request.extensions_mut().insert(WithoutRulesApi);
            }
        }
        match permission.is_none_or(Permission::concerns_one_tenant) {
            true => self.resolve_tenant(request, permission, grants, unverified_user),
            false => Ok(()),
        }
    }

    async fn header_grant(&self, users: &Users, credentials: &Credentials) -> Result<Grant, Denial> {
        let grant = match credentials {
            Credentials::Bearer(token) => users.bearer(token),
            Credentials::Basic { user, password } => users.user(user, password, &*self.spawn).await,
            Credentials::None => None,
        };
        let mut grant = grant
            .cloned()
            .ok_or_else(|| Reason::Credentials.because("credentials are missing or wrong"))?;
        if let Credentials::Basic { user, .. } = credentials
            && self.tenancy.basic_auth
            && grant.tenants == Tenants::Unset
        {
            grant.tenants = Tenants::Only([tenant::parse("the user", user)?].into());
        }
        Ok(grant)
    }

    /// Returns what a client certificate may do: its entry in the web configuration (`listed`), if any. Unless that
    /// entry names tenants, the certificate is limited to the tenant in its `--tenant.certificate-field`.
    fn certificate_grant(
        &self,
        names: Option<&Names>,
        listed: Option<&Grant>,
        tenant_is_optional: bool,
    ) -> Result<Option<Grant>, Denial> {
        let get = |field| names.and_then(|names| names.get(field));
        let mut grant = listed.cloned().unwrap_or_else(|| Grant {
            name: format!(
                "certificate {}",
                get(Field::CommonName).unwrap_or("without a common name")
            ),
            ..Grant::default()
        });
        match self
            .tenancy
            .certificate_field
            .filter(|_| grant.tenants == Tenants::Unset)
            .map(get)
        {
            Some(Some(id)) => grant.tenants = Tenants::Only([tenant::parse("the certificate", id)?].into()),
            Some(None) if !tenant_is_optional => {
                return Err(Reason::InvalidTenant.because("no client certificate has the field that names the tenant"));
            }
            _ => {}
        }
        Ok(names.map(|_| grant))
    }

    fn resolve_tenant(
        &self,
        request: &mut Request,
        permission: Option<Permission>,
        grants: &[Grant],
        unverified_user: Option<&str>,
    ) -> Result<(), Denial> {
        let reads = request.extensions().get::<ThanosReads>().copied();
        let reads = reads.filter(|_| permission == Some(Permission::Read));
        let is_plain =
            grants.is_empty() && self.tenancy.is_standard() && request.extensions().get::<PathTenant>().is_none();
        match reads {
            Some(reads) => reads.remove_placeholders(&self.tenancy, grants, request),
            None if is_plain => return Ok(()),
            None => {}
        }
        // Cancelling a multi-tenant query must accept the same list of tenants as the query.
        let several = permission == Some(Permission::Read) || request.uri().path().ends_with("/admin/queries/cancel");
        let mut requested = self.tenancy.requested(request, unverified_user, several)?;
        if let Some(reads) = reads {
            let (tenants, labels) = reads.tenants(&self.tenancy, requested, grants)?;
            request.extensions_mut().insert(labels);
            if tenants.is_none() && reads == ThanosReads::Forwarded {
                return Ok(());
            }
            requested = tenants;
        }
        let implied = grants.iter().find_map(Grant::only_tenant);
        let tenants = requested.unwrap_or_else(|| implied.unwrap_or(&self.tenancy.default).clone().into());
        for tenant in tenants.as_slice() {
            grants.iter().try_for_each(|grant| grant.check_tenant(tenant))?;
        }
        let value = HeaderValue::from_str(&tenants.to_string()).expect("tenant ids are printable ASCII");
        let [thanos, org] = TENANT_HEADERS;
        request.headers_mut().remove(org);
        request.headers_mut().insert(thanos, value);
        Ok(())
    }
}

fn is_influx(request: &Request) -> bool {
    let route = request.extensions().get::<MatchedPath>();
    route.is_some_and(|route| receiver::api::text::is_influx_route(route.as_str()))
}

/// Returns the credentials in InfluxDB's parameters `u` and `p`. If the web configuration lists no users, they yield no
/// user name, because an authenticating proxy would have checked only basic authentication.
fn influx_parameters(request: &Request, users: &Users) -> Credentials {
    let parameter = |wanted: &str| {
        let mut pairs = form_urlencoded::parse(request.uri().query()?.as_bytes());
        pairs.find_map(|(name, value)| (name == wanted && !value.is_empty()).then(|| value.into_owned()))
    };
    let password = parameter("p").filter(|_| !users.is_empty());
    password.map_or(Credentials::None, |password| Credentials::Basic {
        user: parameter("u").unwrap_or_default(),
        password: password.as_str().into(),
    })
}

/// Recognises `USER:PASSWORD` given as a token, and a token given as a password.
fn in_standard_form(given: Credentials, users: &Users) -> Credentials {
    let (user, password) = match given {
        Credentials::Basic { user, password } => (user, password),
        Credentials::Bearer(token) => match token.expose().split_once(':') {
            Some((user, password)) if !users.is_empty() && users.bearer(&token).is_none() => {
                (user.to_owned(), password.into())
            }
            _ => return Credentials::Bearer(token),
        },
        Credentials::None => return Credentials::None,
    };
    match !users.passwords.contains_key(&user) && users.bearer(&password).is_some() {
        true => Credentials::Bearer(password),
        false => Credentials::Basic { user, password },
    }
}

fn credentials(headers: &HeaderMap) -> Credentials {
    let value = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let Some((scheme, rest)) = value.and_then(|value| value.split_once(' ')) else {
        return Credentials::None;
    };
    // InfluxDB clients use the scheme `Token` instead of `Bearer`.
    if scheme.eq_ignore_ascii_case("bearer") || scheme.eq_ignore_ascii_case("token") {
        return Credentials::Bearer(rest.trim().into());
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return Credentials::None;
    }
    let decoded = BASE64_STANDARD.decode(rest.trim()).ok();
    let text = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
    match text.as_deref().and_then(|text| text.split_once(':')) {
        Some((user, password)) => Credentials::Basic {
            user: user.to_owned(),
            password: password.into(),
        },
        None => Credentials::None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::{Router, body::Body, middleware, routing::get};
    use tower::ServiceExt as _;

    #[tokio::test]
    async fn route_without_a_declared_permission_is_denied_even_to_an_unrestricted_credential() {
        let guard = Arc::new(Guard {
            web: Web::open(),
            tenancy: Tenancy {
                headers: Vec::new(),
                default: Default::default(),
                basic_auth: false,
                certificate_field: None,
            },
            spawn: crate::env::real(tokio::runtime::Handle::current()).spawn,
        });
        let layer = middleware::from_fn(move |request, next| Guard::handle(guard.clone(), request, next));
        let router = Router::new()
            .route("/metrics", get(async || ""))
            .route("/new", get(async || ""))
            .layer(layer);
        for (path, expected) in [("/metrics", 200), ("/new", 403), ("/missing", 404)] {
            let request = Request::get(path)
                .extension(PeerCertificate([].into()))
                .body(Body::empty())
                .unwrap();
            assert_eq!(
                router.clone().oneshot(request).await.unwrap().status(),
                expected,
                "{path}"
            );
        }
    }
}
