//! Remote sources: any Narthex or Thanos process that serves StoreAPI.
//!
//! The node discovers addresses and passes them to an [`EndpointSet`]. The set keeps one [`Endpoint`] per address,
//! probes it periodically with `Info`, and adds it to the fan-out. An endpoint is queried only for data that it may
//! hold. An unresponsive one is never skipped silently: it fails at once, and the fan-out decides what that means for
//! the result.

mod calls;
mod health;
mod metrics;
mod scope;
mod remote;
mod set;
mod inventory;
pub mod discovery;

pub(crate) use calls::sharing_calls;
pub use health::EndpointStatus;
pub use inventory::FleetInventory;
pub use remote::Endpoint;
pub use set::EndpointSet;

use model::{error::Fault, external::TENANT_LABEL, matcher::Matcher, tenant::Tenant};
use promql::ast::ParserOptions;
use proto::{grpc::security::Security, thanos::ClientTls};
use std::time::Duration;

/// Settings for connections to endpoints.
#[derive(Debug, Clone)]
pub struct EndpointSettings {
    /// The timeout of one call, or of one batch of a streamed response.
    pub timeout: Duration,
    /// TLS settings; `None` for plain text.
    pub tls: Option<ClientTls>,
    /// The TLS settings between nodes of one cluster. Used instead of `tls` for endpoints that are such nodes.
    pub between_nodes: Option<Security>,
    /// The external label that identifies a series' tenant on components without tenant isolation, such as Thanos's.
    pub tenant_label: String,
    /// The tenant that owns the series without `tenant_label`.
    pub default_tenant: Tenant,
}

impl Default for EndpointSettings {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(30),
            tls: None,
            between_nodes: None,
            tenant_label: TENANT_LABEL.to_owned(),
            default_tenant: Tenant::default(),
        }
    }
}

/// Returns the selectors of a PromQL expression, the form in which StoreAPI requests exemplars.
pub fn selectors_of(query: &str) -> Result<Vec<Vec<Matcher>>, Fault> {
    let expr = promql::parse::parse(query, ParserOptions::default())?;
    Ok(expr.selectors())
}
