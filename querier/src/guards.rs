//! Guards that give back a request's memory and stop its evaluation when they are dropped.

use model::select::{Account, SelectError};
use parking_lot::Mutex;
use promql::engine::{Cancel, Claim};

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
        claim.set(*held).map_err(|error| SelectError::Limit(error.to_string()))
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
