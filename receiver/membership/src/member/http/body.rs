//! Bodies of administrative requests.

use axum::{body::to_bytes, extract::Request};
use config::Node;
use http::{StatusCode, header::CONTENT_TYPE};
use http_body_util::LengthLimitError;
use serde::de::IgnoredAny;

const BODY_BYTES_MAX: usize = 2 << 20;

/// Reads a JSON body. The content type is required, because a browser cannot send it cross-site without a preflight.
pub(super) async fn json_body(request: Request) -> Result<Node, (StatusCode, String)> {
    let header = request
        .headers()
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let media_type = header
        .and_then(|value| value.split(';').next())
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    if !media_type
        .strip_prefix("application/")
        .is_some_and(|subtype| subtype == "json" || subtype.ends_with("+json"))
    {
        return Err((
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "expected Content-Type: application/json".to_owned(),
        ));
    }
    let invalid = |error: &dyn std::fmt::Display| (StatusCode::BAD_REQUEST, format!("invalid request body: {error}"));
    let bytes = to_bytes(request.into_body(), BODY_BYTES_MAX)
        .await
        .map_err(|error| match error.into_inner() {
            error if error.is::<LengthLimitError>() => (
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("request body exceeds the limit of {BODY_BYTES_MAX} bytes"),
            ),
            error => invalid(&error),
        })?;
    let text = config::decode_text(&bytes).map_err(|error| invalid(&error))?;
    // Check that the body is JSON, because the config loader would also accept YAML, including an empty body.
    serde_json::from_str::<IgnoredAny>(&text).map_err(|error| invalid(&error))?;
    Node::parse(&text).map_err(|error| invalid(&error))
}
