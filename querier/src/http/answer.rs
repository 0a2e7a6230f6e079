//! The envelope of every response: `status`, `data`, `errorType`, `error`, `warnings` and `infos`, in this order, with
//! empty ones omitted.

use super::json::Json;
use crate::{
    limits::Exceeded,
    service::{NotFinished, gate::Full},
};
use ::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use model::{
    admin::AdminError,
    error::{ErrorKind, Fault, KIND_HEADER, Warning},
    quota::Refusal,
    select::SelectError,
};
use promql::parse::ParseError;

/// The most warnings, and infos, in a response; a final entry counts the rest.
const ANNOTATIONS_MAX: usize = 10;

/// The `Retry-After` of a rejected request. It is short because most queries finish quickly.
const RETRY_AFTER_SECONDS: &str = "2";

pub(crate) type ApiResult<T = ApiResponse> = Result<T, ApiError>;

/// A successful response being built. The caller writes the data to `json`.
pub(crate) struct ApiResponse {
    pub(crate) json: Json,
    pub(crate) warnings: Vec<Warning>,
    pub(crate) infos: Vec<Warning>,
}

impl ApiResponse {
    /// Starts a response, up to the `data` key.
    pub(crate) fn new() -> Self {
        let mut json = Json::new();
        json.raw("{\"status\":\"success\",\"data\":");
        Self {
            json,
            warnings: Vec::new(),
            infos: Vec::new(),
        }
    }

    /// A response with this data.
    pub(crate) fn of(data: &impl serde::Serialize) -> Self {
        let mut response = Self::new();
        serde_json::to_writer(&mut response.json.out, data).expect("responses are plain data");
        response
    }

    /// Adds warnings.
    pub(crate) fn warned(mut self, warnings: Vec<impl Into<Warning>>) -> Self {
        self.warnings.extend(warnings.into_iter().map(Into::into));
        self
    }

    /// Returns the part of the envelope that follows the data.
    pub(crate) fn tail(warnings: &mut Vec<Warning>, infos: &mut Vec<Warning>) -> Vec<u8> {
        demote_substitutions(warnings, infos);
        let mut json = Json::new();
        for (key, kind, list) in [("warnings", "warning", warnings), ("infos", "info", infos)] {
            let mut list = Vec::from_iter(list.iter().map(|warning| warning.text.clone()));
            list.sort();
            list.dedup();
            if list.is_empty() {
                continue;
            }
            if list.len() > ANNOTATIONS_MAX {
                let omitted = list.len() - ANNOTATIONS_MAX;
                list.truncate(ANNOTATIONS_MAX);
                list.push(format!("{omitted} more {kind} annotations omitted"));
            }
            json.raw(",\"").raw(key).raw("\":").strings(&list);
        }
        json.raw("}");
        json.out
    }
}

/// Turns the notices that an HA replica substituted for another into infos, because clients treat any warning as a
/// partial response.
pub(super) fn demote_substitutions(warnings: &mut Vec<Warning>, infos: &mut Vec<Warning>) {
    let notices = warnings.extract_if(.., |warning| warning.is_substitution());
    infos.extend(notices.map(|notice| notice.context("PromQL info")));
}

/// Whether a later response may have more samples than one with these annotations.
pub(super) fn may_be_incomplete(warnings: &[Warning], infos: &[Warning]) -> bool {
    !warnings.is_empty() || infos.iter().any(Warning::is_substitution)
}

impl IntoResponse for ApiResponse {
    fn into_response(mut self) -> Response {
        let tail = Self::tail(&mut self.warnings, &mut self.infos);
        self.json.out.extend_from_slice(&tail);
        let body = Body::from(self.json.out);
        json_response(StatusCode::OK, body, may_be_incomplete(&self.warnings, &self.infos))
    }
}

/// Builds a JSON response. An `incomplete` one is marked as not cacheable.
pub(crate) fn json_response(status: StatusCode, body: Body, incomplete: bool) -> Response {
    let mut response = (status, body).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if incomplete {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    response
}

/// The error type, which determines the status code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorType {
    BadData,
    Execution,
    Canceled,
    Timeout,
    Internal,
    Unavailable,
    /// The feature is disabled. Reported as `unavailable`, as in Prometheus, but permanent, so without `Retry-After`.
    Disabled,
}

impl ErrorType {
    const fn as_str(self) -> &'static str {
        match self {
            ErrorType::BadData => "bad_data",
            ErrorType::Execution => "execution",
            ErrorType::Canceled => "canceled",
            ErrorType::Timeout => "timeout",
            ErrorType::Internal => "internal",
            ErrorType::Unavailable | ErrorType::Disabled => "unavailable",
        }
    }

    pub(crate) fn status(self) -> StatusCode {
        match self {
            ErrorType::BadData => StatusCode::BAD_REQUEST,
            ErrorType::Execution => StatusCode::UNPROCESSABLE_ENTITY,
            // The client has disconnected; 499 is nginx's code for that, as in Prometheus.
            ErrorType::Canceled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
            ErrorType::Timeout | ErrorType::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorType::Internal | ErrorType::Disabled => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub(crate) kind: ErrorType,
    pub(crate) fault: Fault,
}

impl ApiError {
    pub(crate) fn new(kind: ErrorType, fault: impl Into<Fault>) -> Self {
        Self {
            kind,
            fault: fault.into(),
        }
    }

    /// Creates an error for an invalid request.
    pub(crate) fn bad_data(fault: impl Into<Fault>) -> Self {
        Self::new(ErrorType::BadData, fault)
    }

    /// Creates an error for an invalid parameter.
    pub(crate) fn parameter(name: &str, text: impl std::fmt::Display) -> Self {
        Self::invalid(name, text.to_string().into())
    }

    /// Like [`Self::parameter`], for a fault whose kind must reach the client.
    pub(crate) fn invalid(name: &str, fault: Fault) -> Self {
        Self::bad_data(fault.context(format_args!("invalid parameter \"{name}\"")))
    }

    /// Converts the parse error of a parameter, which may be caused by overload or a limit rather than by the client.
    pub(crate) fn unparsed(name: &str, error: &ParseError) -> Self {
        let fault = Fault::from(error.clone());
        match fault.kind {
            ErrorKind::MemoryShortage => Self::new(ErrorType::Unavailable, fault),
            ErrorKind::MemoryLimit => Self::new(ErrorType::Execution, fault),
            _ => Self::invalid(name, fault),
        }
    }

    /// Adds the kind of the error, and `Retry-After` if it is temporary.
    pub(crate) fn add_headers(&self, headers: &mut HeaderMap) {
        // Clients are promised one kind for every overload.
        let kind = if self.fault.kind.is_overload() {
            ErrorKind::Overload
        } else {
            self.fault.kind
        };
        headers.insert(KIND_HEADER, HeaderValue::from_static(kind.id()));
        if self.kind == ErrorType::Unavailable {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_SECONDS));
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut json = Json::new();
        json.raw("{\"status\":\"error\"")
            .text_member("errorType", self.kind.as_str());
        json.text_member("error", &self.fault.text).raw("}");
        let mut response = json_response(self.kind.status(), Body::from(json.out), true);
        self.add_headers(response.headers_mut());
        response
    }
}

/// Returns the error in another server's response, with its [kind](model::error): the `error` of the API's envelope, or
/// else the whole body.
pub fn received_error(headers: &HeaderMap, body: &[u8]) -> Fault {
    #[derive(serde::Deserialize)]
    struct Envelope {
        error: String,
    }
    let message = match serde_json::from_slice(body) {
        Ok(Envelope { error }) => error,
        Err(_) => String::from_utf8_lossy(body).trim().to_owned(),
    };
    Fault::received(message, headers.get(KIND_HEADER).map(HeaderValue::as_bytes))
}

impl From<SelectError> for ApiError {
    fn from(error: SelectError) -> Self {
        let kind = match &error {
            _ if error.is_overload() => ErrorType::Unavailable,
            SelectError::Limit(_) => ErrorType::Execution,
            SelectError::Unavailable(_) => ErrorType::Unavailable,
            SelectError::Corrupt(_) => ErrorType::Internal,
            SelectError::Canceled(_) => ErrorType::Canceled,
        };
        Self::new(kind, error)
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        SelectError::from(refusal).into()
    }
}

impl From<Exceeded> for ApiError {
    fn from(exceeded: Exceeded) -> Self {
        Self::new(ErrorType::Execution, exceeded.0)
    }
}

impl From<AdminError> for ApiError {
    fn from(error: AdminError) -> Self {
        let kind = match &error {
            AdminError::Unavailable(_) => ErrorType::Unavailable,
            AdminError::Storage(_) => ErrorType::Internal,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<Full> for ApiError {
    fn from(full: Full) -> Self {
        Self::new(ErrorType::Unavailable, full)
    }
}

impl From<NotFinished> for ApiError {
    fn from(reason: NotFinished) -> Self {
        match reason {
            NotFinished::Full(full) => full.into(),
            NotFinished::InQueue | NotFinished::InExecution => Self::new(ErrorType::Timeout, reason.to_string()),
        }
    }
}
