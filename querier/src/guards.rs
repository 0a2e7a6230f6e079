//! Ends a request's work: guards that give back its memory and stop its evaluation, and a race against a deadline.

use futures::future::{Either, select};
use model::select::{Account, SelectError};
use promql::engine::{Cancel, Claim};
use std::pin::pin;
use tracing_mutex::parkinglot::Mutex;

/// A memory account that reserves its bytes from a query memory pool. The fields are the reservation and the bytes
/// currently charged.
#[derive(Debug)]
pub(crate) struct ClaimAccount(Mutex<(Claim, usize)>);

impl ClaimAccount {
    pub(crate) fn new(claim: Claim) -> Self {
        Self(Mutex::new((claim, 0)))
    }
}

impl Account for ClaimAccount {
    fn hold(&self, bytes: usize) -> Result<(), SelectError> {
        let (claim, held) = &mut *self.0.lock();
        *held += bytes;
        claim.set(*held).map_err(SelectError::limit)
    }

    fn release(&self, bytes: usize) {
        let (claim, held) = &mut *self.0.lock();
        *held -= bytes;
        // Ignore the error: shrinking the reservation takes effect even if other requests keep the pool over its limit.
        let _ = claim.set(*held);
    }
}

/// Cancels an evaluation when its caller stops waiting.
pub(crate) struct CancelOnDrop(pub(crate) Cancel);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Returns the output of `work`, or `None` if `end` completes first.
pub(crate) async fn unless<T>(work: impl Future<Output = T>, end: impl Future<Output = ()>) -> Option<T> {
    match select(pin!(work), pin!(end)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}
