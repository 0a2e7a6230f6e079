//! The sender and the outcome of one write request.

use crate::rejections::{Example, Rejections};
use http::{HeaderMap, HeaderName, header};
use model::{tenant::Tenant, time::Timestamp};
use std::net::IpAddr;

/// The rejection reason recorded for a request that was refused as a whole, unless it has a more specific [`Cause`].
pub const REFUSED: &str = "request_refused";

/// The rejection reason recorded for a request that failed temporarily and may be retried.
pub const UNAVAILABLE: &str = "unavailable";

/// The reason of the warning that several sources write deltas to one series.
pub(crate) const OVERLAPPING_DELTAS: &str = "overlapping_deltas";

/// The reason of the warning that a text body is empty or may be incomplete.
pub(crate) const DOUBTFUL_BODY: &str = "doubtful_body";

/// The headers that identify a sender. Access control sets the last header to the names of the sender's credentials.
pub(crate) const SENDER_HEADERS: [HeaderName; 3] = [
    header::USER_AGENT,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-narthex-credential"),
];

/// Why a write request was refused as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The request is malformed, names an invalid tenant or exceeds a size limit.
    Invalid,
    /// The credentials are missing or wrong.
    Unauthenticated,
    /// The caller may not write, or not to this tenant.
    Forbidden,
    /// The process takes no writes at this path or with this method.
    WrongUrl,
    /// The listener's rate limit was reached. Unlike the other causes, this one is temporary.
    RateLimit,
}

impl Cause {
    pub(super) const ALL: [Self; 5] = [
        Self::Invalid,
        Self::Unauthenticated,
        Self::Forbidden,
        Self::WrongUrl,
        Self::RateLimit,
    ];

    /// Returns a stable id for metrics, the log and the list of senders.
    pub(super) const fn id(self) -> &'static str {
        match self {
            Self::Invalid => REFUSED,
            Self::Unauthenticated => "unauthenticated",
            Self::Forbidden => "forbidden",
            Self::WrongUrl => "wrong_url",
            Self::RateLimit => "rate_limit",
        }
    }
}

/// What happened to a request as a whole.
#[derive(Clone, Copy)]
pub(crate) enum Failure {
    /// The request was refused. This is counted and logged.
    Refused(Cause),
    /// The request may be retried. No sample is lost, so this reason is only listed.
    Notice(&'static str),
    /// The request was accepted with a warning, which is logged.
    Warning(&'static str),
}

/// The sender and the outcome of one request.
pub(crate) struct Observation<'a> {
    pub(crate) tenant: Option<&'a Tenant>,
    pub(crate) peer: Option<IpAddr>,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) protocol: &'static str,
    pub(crate) now: Timestamp,
    pub(crate) stored: u64,
    /// The timestamp of the request's last sample.
    pub(crate) last_sample: Option<Timestamp>,
    /// The samples that were rejected individually, if any.
    pub(crate) rejections: Option<&'a Rejections>,
    /// What happened to the request as a whole, with the text of the response.
    pub(crate) failure: Option<(Failure, Example<'a>)>,
}

impl Observation<'_> {
    pub(super) fn has_failed(&self) -> bool {
        self.rejections.is_some() || self.failure.is_some()
    }
}
