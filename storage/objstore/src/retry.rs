//! Which failed requests to a store or a credential service are retried, and how often.

use crate::listing::xml_text;
use object_store::{BackoffConfig, RetryConfig};
use std::time::Duration;

/// By default, a request gets ten attempts, as in Thanos.
const RETRIES_MAX: usize = 9;

/// The error codes of S3 and STS that are temporary, whatever their status.
const TEMPORARY_CODES: &[&str] = &[
    "ExpiredToken",
    "ExpiredTokenException",
    "IDPCommunicationError",
    "InternalError",
    "RequestError",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestTimeout",
    "SlowDown",
    "SlowDownRead",
    "SlowDownWrite",
    "Throttling",
    "ThrottlingException",
];

/// Returns the retry policy: exponential backoff with jitter. A `max_retries` of 0 selects the default.
pub(super) fn retry(max_retries: usize) -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(1),
            base: 2.0,
        },
        max_retries: if max_retries == 0 { RETRIES_MAX } else { max_retries },
        // The timeout includes the first attempt, so it must be long enough for a slow upload to still get its retries.
        retry_timeout: Duration::from_secs(24 * 60 * 60),
    }
}

pub(super) fn is_temporary(response: &http::Response<String>) -> bool {
    match response.status().as_u16() {
        408 | 429 | 499.. => true,
        400.. => xml_text(response.body(), "Code").is_some_and(|code| TEMPORARY_CODES.contains(&&*code)),
        _ => false,
    }
}
