//! Why a request is refused before it reaches its route.

use axum::{
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use model::error::{ErrorKind, Fault, KIND_HEADER};

#[derive(Debug, Clone, Copy)]
pub(super) enum Reason {
    Credentials,
    Role,
    Tenant,
    InvalidTenant,
    Selector,
    UndeclaredRoute,
    CrossSite,
    RateLimit,
    /// A rate-limited write. It gets 503 rather than 429, because senders drop samples on 429.
    WriteRateLimit,
}

impl Reason {
    pub(super) const ALL: [Self; 9] = [
        Self::Credentials,
        Self::Role,
        Self::Tenant,
        Self::InvalidTenant,
        Self::Selector,
        Self::UndeclaredRoute,
        Self::CrossSite,
        Self::RateLimit,
        Self::WriteRateLimit,
    ];

    pub(super) fn because(self, fault: impl Into<Fault>) -> Denial {
        let mut fault = fault.into();
        match self {
            Self::InvalidTenant => fault.kind = ErrorKind::InvalidTenant,
            Self::CrossSite => fault.kind = ErrorKind::CrossSite,
            _ => {}
        }
        Denial { reason: self, fault }
    }

    /// The value of the metric label `reason`.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Credentials => "credentials",
            Self::Role => "role",
            Self::Tenant | Self::InvalidTenant => "tenant",
            Self::Selector => "selector",
            Self::UndeclaredRoute => "undeclared_route",
            Self::CrossSite => "cross_site",
            Self::RateLimit | Self::WriteRateLimit => "rate_limit",
        }
    }
}

pub(super) struct Denial {
    pub(super) reason: Reason,
    pub(super) fault: Fault,
}

impl Denial {
    /// The response with the JSON body that InfluxDB clients read.
    pub(super) fn into_influx_response(self) -> Response {
        let text = self.fault.text.clone();
        let (parts, _) = self.into_response().into_parts();
        receiver::api::text::influx_error(parts.status, parts.headers, &text)
    }
}

impl IntoResponse for Denial {
    fn into_response(self) -> Response {
        let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"narthex\", charset=\"UTF-8\"")];
        let retry = [(header::RETRY_AFTER, "1")];
        let (status, headers) = match self.reason {
            Reason::Credentials => (StatusCode::UNAUTHORIZED, Some(challenge)),
            Reason::InvalidTenant => (StatusCode::BAD_REQUEST, None),
            Reason::Role | Reason::Tenant | Reason::Selector | Reason::UndeclaredRoute | Reason::CrossSite => {
                (StatusCode::FORBIDDEN, None)
            }
            Reason::RateLimit => (StatusCode::TOO_MANY_REQUESTS, Some(retry)),
            Reason::WriteRateLimit => (StatusCode::SERVICE_UNAVAILABLE, Some(retry)),
        };
        let kind = [(KIND_HEADER, self.fault.kind.id())];
        (status, headers, kind, self.fault.text + "\n").into_response()
    }
}
