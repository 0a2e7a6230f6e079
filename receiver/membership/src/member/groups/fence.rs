//! Blocks writes whose quorum could include members other than this member's partners, for as long as readers rely on
//! its promise to form quorums only with those partners.

use model::env::{Clock, within};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{Notify, watch};

/// How long a write waits for the fence to open.
const OPENING_TIMEOUT: Duration = Duration::from_secs(3);

/// A reference count of the writes in progress that the open fence has admitted. Each holds a clone until it ends.
pub(crate) type Admitted = Arc<()>;

enum State {
    Open(Admitted),
    /// Only writes with the expected token pass.
    Closed,
}

pub(crate) struct GroupFence {
    state: watch::Sender<State>,
    /// The fencing token under this member's placement. It does not change while readers may rely on a promise.
    expected: AtomicU64,
    /// Whether a write has arrived with an unexpected token.
    has_mismatch: AtomicBool,
    /// Notified when a write with an unexpected token waits at the closed fence.
    pub(super) challenged: Notify,
}

impl GroupFence {
    pub(crate) fn new() -> Self {
        Self {
            state: watch::Sender::new(State::Open(Admitted::default())),
            expected: AtomicU64::new(0),
            has_mismatch: AtomicBool::new(false),
            challenged: Notify::new(),
        }
    }

    /// Waits until a write with this token may pass. Returns `None` on timeout.
    pub(crate) async fn admit(&self, token: u64, clock: &dyn Clock) -> Option<Option<Admitted>> {
        let pass = |state: &State| {
            let is_expected = token == self.expected.load(Ordering::Acquire);
            if !is_expected {
                self.has_mismatch.store(true, Ordering::Release);
            }
            match state {
                State::Open(admitted) => Some(Some(Arc::clone(admitted))),
                State::Closed if is_expected => Some(None),
                State::Closed => {
                    self.challenged.notify_one();
                    None
                }
            }
        };
        let mut passed = pass(&self.state.borrow());
        if passed.is_none() {
            let mut states = self.state.subscribe();
            let opened = states.wait_for(|state| {
                passed = pass(state);
                passed.is_some()
            });
            within(clock, OPENING_TIMEOUT, async { drop(opened.await) }).await;
        }
        passed
    }

    /// Returns whether a write has had an unexpected token since the last call.
    pub(super) fn take_mismatch(&self) -> bool {
        self.has_mismatch.swap(false, Ordering::AcqRel)
    }

    pub(super) fn expect(&self, token: u64) {
        if self.expected.swap(token, Ordering::AcqRel) != token {
            self.take_mismatch();
        }
    }

    /// Closes the fence, and returns the reference count of the writes that are still in progress.
    pub(super) fn close(&self) -> Admitted {
        match self.state.send_replace(State::Closed) {
            State::Open(admitted) => admitted,
            State::Closed => Admitted::default(),
        }
    }

    /// Opens the fence. `admitted` is the reference count that earlier writes may still hold.
    pub(super) fn open(&self, admitted: Admitted) {
        self.state.send_replace(State::Open(admitted));
    }
}
