//! Describes a write that never reaches the receiver, for the list of senders.

use super::{
    denial::{Denial, Reason},
    routes::Permission,
};
use axum::{
    extract::Request,
    http::{Method, StatusCode},
};
use model::{error::Fault, tenant::Tenant};
use receiver::{
    api::{
        otlp,
        refusals::{AttemptedWrite, Refusals},
    },
    senders::Cause,
};

/// Longer path segments are not recorded, because they may be tokens.
const SEGMENT_BYTES_MAX: usize = 15;

/// A request with samples that is denied, or that no write route takes.
pub(crate) struct LostWrite {
    write: AttemptedWrite,
    /// The method and the path, if no write route takes them.
    wrong_url: Option<String>,
    /// The tenant whose readers may see the sender.
    pub(super) tenant: Option<Tenant>,
}

impl LostWrite {
    /// Describes a request that was denied or [is misdirected](is_misdirected). `permission` is that of its route.
    /// Returns `None` if the request carries no samples.
    pub(crate) fn of(request: &Request, permission: Option<Permission>) -> Option<Self> {
        // The paths of the rules API end in names that users choose, such as `write`.
        if permission.is_some_and(Permission::is_admin) {
            return None;
        }
        Some(Self {
            write: AttemptedWrite::recognise(request)?,
            wrong_url: is_misdirected(request, permission).then(|| shown_url(request)),
            tenant: None,
        })
    }

    /// Records that the write was denied.
    pub(super) fn record_denial(&self, refusals: &Refusals, denial: &Denial) {
        let cause = match denial.reason {
            Reason::WriteRateLimit => Cause::RateLimit,
            // Report a wrong URL before a lack of access, because other credentials would not help.
            _ if self.wrong_url.is_some() => Cause::WrongUrl,
            Reason::Credentials => Cause::Unauthenticated,
            Reason::InvalidTenant => Cause::Invalid,
            Reason::RateLimit => Cause::RateLimit,
            Reason::Role | Reason::Tenant | Reason::Selector | Reason::UndeclaredRoute | Reason::CrossSite => {
                Cause::Forbidden
            }
        };
        self.record(refusals, cause, denial.fault.clone());
    }

    /// Records that a route which takes no writes responded with `status`.
    pub(crate) fn record_response(&self, refusals: &Refusals, status: StatusCode) {
        self.record(refusals, Cause::WrongUrl, status.to_string().into());
    }

    fn record(&self, refusals: &Refusals, cause: Cause, response: Fault) {
        let fault = match &self.wrong_url {
            Some(url) => response.context(format_args!("this process takes no writes at {url}")),
            None => response,
        };
        refusals.record(&self.write, self.tenant.as_ref(), cause, &fault);
    }
}

/// Returns whether no write route takes the request. Every write route takes POST, and only some take PUT.
pub(super) fn is_misdirected(request: &Request, permission: Option<Permission>) -> bool {
    let path = request.uri().path();
    let takes_put = || {
        [receiver::api::text::IMPORT_PATH, receiver::api::text::JSON_PATH].contains(&path)
            || path.contains("/metrics/job")
    };
    permission != Some(Permission::Write) || request.method() != Method::POST && !takes_put()
}

/// Returns the method and the path without the parts that may hold credentials: the query, and long segments.
fn shown_url(request: &Request) -> String {
    let path = request.uri().path();
    let is_shown = |segment: &str| segment.len() <= SEGMENT_BYTES_MAX || path == otlp::GRPC_PATH;
    let segments = path.split('/').map(|part| if is_shown(part) { part } else { "…" });
    format!("{} {}", request.method(), Vec::from_iter(segments).join("/"))
}
