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
use model::{admin::AdminError, quota::Refusal, select::SelectError};
use promql::parse::ParseError;

/// The most warnings, and infos, in a response; a final entry counts the rest.
const ANNOTATIONS_MAX: usize = 10;

/// The `Retry-After` of a rejected request. It is short because most queries finish quickly.
const RETRY_AFTER_SECONDS: &str = "2";

/// A successful response being built. The caller writes the data to `json`.
pub(crate) struct ApiResponse {
    pub(crate) json: Json,
    pub(crate) warnings: Vec<String>,
    pub(crate) infos: Vec<String>,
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
    pub(crate) fn warned(mut self, warnings: Vec<String>) -> Self {
        self.warnings.extend(warnings);
        self
    }

    /// Returns the part of the envelope that follows the data.
    pub(crate) fn tail(warnings: &mut Vec<String>, infos: &mut Vec<String>) -> Vec<u8> {
        let mut json = Json::new();
        for (key, kind, list) in [("warnings", "warning", warnings), ("infos", "info", infos)] {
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
            json.raw(",\"").raw(key).raw("\":").strings(&*list);
        }
        json.raw("}");
        json.out
    }
}

impl IntoResponse for ApiResponse {
    fn into_response(mut self) -> Response {
        let tail = Self::tail(&mut self.warnings, &mut self.infos);
        self.json.out.extend_from_slice(&tail);
        json_response(StatusCode::OK, Body::from(self.json.out), !self.warnings.is_empty())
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
pub(crate) enum ErrorKind {
    BadData,
    Execution,
    Canceled,
    Timeout,
    Internal,
    Unavailable,
    /// The feature is disabled. Reported as `unavailable`, as in Prometheus, but permanent, so without `Retry-After`.
    Disabled,
}

impl ErrorKind {
    const fn as_str(self) -> &'static str {
        match self {
            ErrorKind::BadData => "bad_data",
            ErrorKind::Execution => "execution",
            ErrorKind::Canceled => "canceled",
            ErrorKind::Timeout => "timeout",
            ErrorKind::Internal => "internal",
            ErrorKind::Unavailable | ErrorKind::Disabled => "unavailable",
        }
    }

    pub(crate) fn status(self) -> StatusCode {
        match self {
            ErrorKind::BadData => StatusCode::BAD_REQUEST,
            ErrorKind::Execution => StatusCode::UNPROCESSABLE_ENTITY,
            // The client has disconnected; 499 is nginx's code for that, as in Prometheus.
            ErrorKind::Canceled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
            ErrorKind::Timeout | ErrorKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::Internal | ErrorKind::Disabled => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub(crate) kind: ErrorKind,
    pub(crate) text: String,
}

impl ApiError {
    pub(crate) fn new(kind: ErrorKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
        }
    }

    /// Creates an error for an invalid request.
    pub(crate) fn bad_data(text: impl Into<String>) -> Self {
        Self::new(ErrorKind::BadData, text)
    }

    /// Creates an error for an invalid parameter.
    pub(crate) fn parameter(name: &str, text: impl std::fmt::Display) -> Self {
        Self::bad_data(format!("invalid parameter \"{name}\": {text}"))
    }

    /// Converts the parse error of a parameter, which may be caused by overload or a limit rather than by the client.
    pub(crate) fn unparsed(name: &str, error: &ParseError) -> Self {
        match error.temporary {
            true => Self::new(ErrorKind::Unavailable, error.message.clone()),
            false if model::quota::is_refusal(&error.message) => Self::new(ErrorKind::Execution, error.message.clone()),
            false => Self::parameter(name, error),
        }
    }
}

impl ApiError {
    /// Adds `Retry-After` if the error is temporary.
    pub(crate) fn add_retry_after(&self, headers: &mut HeaderMap) {
        if self.kind == ErrorKind::Unavailable {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_SECONDS));
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut json = Json::new();
        json.raw("{\"status\":\"error\"")
            .text_member("errorType", self.kind.as_str());
        json.text_member("error", &self.text).raw("}");
        let mut response = json_response(self.kind.status(), Body::from(json.out), true);
        self.add_retry_after(response.headers_mut());
        response
    }
}

impl From<SelectError> for ApiError {
    fn from(error: SelectError) -> Self {
        let kind = match &error {
            _ if error.is_overload() => ErrorKind::Unavailable,
            SelectError::Limit(_) => ErrorKind::Execution,
            SelectError::Unavailable(_) => ErrorKind::Unavailable,
            SelectError::Corrupt(_) => ErrorKind::Internal,
            SelectError::Canceled(_) => ErrorKind::Canceled,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        SelectError::from(refusal).into()
    }
}

impl From<Exceeded> for ApiError {
    fn from(exceeded: Exceeded) -> Self {
        Self::new(ErrorKind::Execution, exceeded.0)
    }
}

impl From<AdminError> for ApiError {
    fn from(error: AdminError) -> Self {
        let kind = match &error {
            AdminError::Unavailable(_) => ErrorKind::Unavailable,
            AdminError::Storage(_) => ErrorKind::Internal,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<Full> for ApiError {
    fn from(full: Full) -> Self {
        Self::new(ErrorKind::Unavailable, full.to_string())
    }
}

impl From<NotFinished> for ApiError {
    fn from(reason: NotFinished) -> Self {
        let kind = match reason {
            NotFinished::Full(_) => ErrorKind::Unavailable,
            NotFinished::InQueue | NotFinished::InExecution => ErrorKind::Timeout,
        };
        Self::new(kind, reason.to_string())
    }
}
