//! Passes the current trace on to other processes, without this crate depending on a tracing SDK.

use std::sync::OnceLock;
use tonic::metadata::MetadataMap;

static TRACEPARENT: OnceLock<fn() -> Option<String>> = OnceLock::new();

/// Sets the function that returns the W3C `traceparent` of the current span. Only the first call has an effect.
pub fn provide(traceparent: fn() -> Option<String>) {
    TRACEPARENT.get_or_init(|| traceparent);
}

/// Adds the current trace, if there is one, to an outgoing call.
pub(crate) fn inject(metadata: &mut MetadataMap) {
    if let Some(value) = TRACEPARENT.get().and_then(|current| current()?.parse().ok()) {
        metadata.insert("traceparent", value);
    }
}
