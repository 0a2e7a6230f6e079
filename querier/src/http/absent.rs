//! Routes about target metadata and notifications, which Narthex does not have. Clients call them at start-up and fail on a 404,
//! so they validate the request and return an empty result.

use super::{
    answer::{ApiError, ApiResponse, ApiResult},
    params::{ApiRequest, atoi},
};
use ::http::StatusCode;
use promql::parse::parse_selector;

fn constant(data: &str) -> ApiResponse {
    let mut response = ApiResponse::new();
    response.json.raw(data);
    response
}

/// Validates the request and returns an empty list, because the gRPC Targets API carries no metadata.
pub(super) async fn targets_metadata(request: ApiRequest) -> ApiResult {
    if atoi(request.first("limit")).is_err() && !request.first("limit").is_empty() {
        return Err(ApiError::bad_data("limit must be a number"));
    }
    match request.first("match_target") {
        "" => {}
        selector => {
            parse_selector(selector).map_err(|error| ApiError::unparsed("match_target", &error))?;
        }
    }
    Ok(constant("[]"))
}

pub(super) async fn notifications() -> ApiResponse {
    constant("[]")
}

/// Responds with 204, which tells a browser not to reconnect to an event stream that would never have events.
pub(super) async fn notifications_live() -> StatusCode {
    StatusCode::NO_CONTENT
}
