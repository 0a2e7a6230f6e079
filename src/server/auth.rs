//! Access control for the HTTP listener: TLS, authentication, roles and the tenant of a request.
//!
//! [`Web`] follows the web configuration file. [`Guard`] runs before every route and checks the caller's credentials
//! against the permission in [`ROUTES`].

mod routes;
mod denial;
mod selector;
mod grant;
mod users;
mod credentials;
mod rate_limit;
mod config;
mod tenant;
mod thanos;
mod cross_site;
mod audit;
mod lost_write;
mod guard;

pub use crate::server::tls::certificate::Field;
pub use config::{Access, Web};
pub use guard::Guard;
pub use routes::{Permission, ROUTES};
pub use tenant::Tenancy;
pub(crate) use {
    cross_site::is_cross_site,
    grant::Caller,
    lost_write::LostWrite,
    routes::{PAGE_PATHS, RULES_PAGE_PATH, wants_page},
    tenant::{NamedTenants, strip_path_tenant},
    thanos::ThanosReads,
};

/// The verified client certificate, in DER. Attached to the connection's requests as an extension.
#[derive(Debug, Clone)]
pub struct PeerCertificate(pub std::sync::Arc<[u8]>);
