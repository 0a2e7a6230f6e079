//! Routes about target metadata and notifications, which Narthex does not have. Clients call them at start-up and fail on a 404,
//! so they validate the request and return an empty result.

use super::{
    answer::{Answer, ApiError},
    params::{Asked, atoi},
};
use ::http::StatusCode;
use promql::parse::parse_selector;

fn constant(data: &str) -> Answer {
    let mut answer = Answer::new();
    answer.json.raw(data);
    answer
}

/// The Targets API carries no metadata, so nothing is ever found.
pub(super) async fn targets_metadata(asked: Asked) -> Result<Answer, ApiError> {
    if atoi(asked.first("limit")).is_err() && !asked.first("limit").is_empty() {
        return Err(ApiError::bad_data("limit must be a number"));
    }
    match asked.first("match_target") {
        "" => {}
        selector => {
            parse_selector(selector).map_err(|error| ApiError::unparsed("match_target", &error))?;
        }
    }
    Ok(constant("[]"))
}

pub(super) async fn notifications() -> Answer {
    constant("[]")
}

/// A stream of events that never has one need not be kept open: 204 tells a browser not to come back.
pub(super) async fn notifications_live() -> StatusCode {
    StatusCode::NO_CONTENT
}
