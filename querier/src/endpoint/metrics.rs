//! Counts the calls to an endpoint.

use model::select::SelectError;
use prometheus_client::metrics::counter::Counter;

/// The calls to one endpoint, health checks included.
#[derive(Default)]
pub(crate) struct Calls {
    pub(crate) succeeded: Counter,
    pub(crate) failed: Counter,
}

impl Calls {
    /// Counts one call. A call that exceeds a limit or is cancelled does not count as a failure of the endpoint.
    pub(super) fn count(&self, error: Option<&SelectError>) {
        match error {
            Some(SelectError::Unavailable(_) | SelectError::Corrupt(_)) => self.failed.inc(),
            _ => self.succeeded.inc(),
        };
    }
}
