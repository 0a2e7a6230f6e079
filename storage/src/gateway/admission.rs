//! Admission control: limits concurrent large queries to bound the memory of their per-block read buffers.
//!
//! Large queries wait in arrival order; small ones never wait. Queriers that each hold a lease at one store
//! while waiting at another could deadlock, so a lease lapses while its response is not being read or the bucket is
//! slow. Each lapse admits one more query.

use model::env::Clock;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// Estimated share of the query memory pool that a large query needs per block.
const BLOCK_BYTES: u64 = 16 << 10;

/// How long an admitted query may wait for its client to request the next batch before it stops counting against the
/// admission limit.
const IDLE_MAX: Duration = Duration::from_millis(500);

/// How long an admitted query may take to produce one batch before it stops counting against the admission limit.
const WORK_MAX: Duration = Duration::from_secs(15);

/// How often a waiting query checks whether it can be admitted.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The phase of a large query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Waiting,
    /// The query has been producing a batch since the given time.
    Working(Duration),
    /// Waiting, since the given time, for the client to request the next batch.
    Idle(Duration),
}

/// A large query that is queued or admitted.
struct Query {
    /// Number of blocks the query reads.
    blocks: usize,
    phase: Phase,
}

impl Query {
    /// Returns whether the query has been admitted and has not been idle or stalled for long enough to lose its place.
    fn is_active(&self, now: Duration) -> bool {
        match self.phase {
            Phase::Waiting => false,
            Phase::Working(since) => now.saturating_sub(since) < WORK_MAX,
            Phase::Idle(since) => now.saturating_sub(since) < IDLE_MAX,
        }
    }
}

/// A gateway's admission queue. Clones share it.
#[derive(Clone)]
pub(super) struct Admission {
    clock: Arc<dyn Clock>,
    /// Maximum number of blocks that all running large queries may read together. A query with more blocks runs alone.
    blocks_max: usize,
    /// The next sequence number, and the large queries in arrival order.
    queries: Arc<Mutex<(u64, BTreeMap<u64, Query>)>>,
}

/// A large query's entry in the admission queue, released on drop.
pub(super) struct Lease {
    admission: Admission,
    number: u64,
}

impl Admission {
    /// Creates the queue for a query memory pool of `memory_bytes`.
    pub(super) fn new(clock: Arc<dyn Clock>, memory_bytes: u64) -> Self {
        Self {
            clock,
            blocks_max: usize::try_from(memory_bytes / BLOCK_BYTES).unwrap_or(usize::MAX),
            queries: Arc::default(),
        }
    }

    /// Waits until a query over `blocks` blocks is admitted.
    pub(super) async fn enter(&self, blocks: usize) -> Lease {
        let lease = self.queue(blocks);
        while !lease.can_start() {
            self.clock.sleep(POLL_INTERVAL).await;
        }
        lease.mark_working();
        lease
    }

    fn queue(&self, blocks: usize) -> Lease {
        let mut queries = self.queries.lock();
        let number = queries.0;
        queries.0 += 1;
        let phase = Phase::Waiting;
        queries.1.insert(number, Query { blocks, phase });
        Lease {
            admission: self.clone(),
            number,
        }
    }
}

impl Lease {
    /// Returns whether this query may start: no earlier query is waiting, and either no query is active or the blocks
    /// of the active ones and this one together are within the limit.
    fn can_start(&self) -> bool {
        let now = self.admission.clock.monotonic();
        let queries = self.admission.queries.lock();
        let mut active_blocks = 0;
        for (number, query) in &queries.1 {
            if *number < self.number && query.phase == Phase::Waiting {
                return false;
            }
            active_blocks += if query.is_active(now) { query.blocks } else { 0 };
        }
        let own = queries.1.get(&self.number).map_or(0, |query| query.blocks);
        active_blocks == 0 || active_blocks + own <= self.admission.blocks_max
    }

    /// Records that the query has started producing a batch.
    pub(super) fn mark_working(&self) {
        self.set_phase(Phase::Working);
    }

    /// Records that the query has delivered a batch and is waiting for the client.
    pub(super) fn mark_idle(&self) {
        self.set_phase(Phase::Idle);
    }

    fn set_phase(&self, what: fn(Duration) -> Phase) {
        let now = self.admission.clock.monotonic();
        if let Some(query) = self.admission.queries.lock().1.get_mut(&self.number) {
            query.phase = what(now);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.admission.queries.lock().1.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use model::env::testing::{Sleep, TestClock};

    #[test]
    fn large_queries_are_admitted_in_arrival_order() {
        let admission = Admission::new(TestClock::with(0, Sleep::Yield), 150 * BLOCK_BYTES);
        let first = admission.enter(100).now_or_never().unwrap();
        let mut second = Box::pin(admission.enter(100));
        let mut third = Box::pin(admission.enter(100));
        for _ in 0..10 {
            assert!(second.as_mut().now_or_never().is_none());
            assert!(third.as_mut().now_or_never().is_none());
        }
        drop(first);
        assert!(third.as_mut().now_or_never().is_none(), "the second came before");
        let second = second.now_or_never().unwrap();
        assert!(third.as_mut().now_or_never().is_none());
        drop(second);
        drop(third.now_or_never().unwrap());
        assert!(admission.queries.lock().1.is_empty());
    }

    #[test]
    fn cancelled_waiter_does_not_block_the_queue() {
        let admission = Admission::new(TestClock::with(0, Sleep::Yield), 150 * BLOCK_BYTES);
        let first = admission.enter(100).now_or_never().unwrap();
        let (mut second, mut third) = (Box::pin(admission.enter(100)), Box::pin(admission.enter(100)));
        assert!(second.as_mut().now_or_never().is_none() && third.as_mut().now_or_never().is_none());
        drop((first, second));
        assert!(third.now_or_never().is_some());
    }

    #[test]
    fn admission_lease_expires_while_the_client_is_not_reading() {
        let clock = TestClock::with(0, Sleep::Yield);
        let admission = Admission::new(clock.clone(), 150 * BLOCK_BYTES);
        let first = admission.enter(100).now_or_never().unwrap();
        first.mark_idle();
        let mut second = Box::pin(admission.enter(100));
        assert!(second.as_mut().now_or_never().is_none());
        clock.advance(IDLE_MAX);
        let second = second.now_or_never().expect("the first rests for too long");
        // The first query resumes when its client reads again, and the second keeps running.
        first.mark_working();
        let mut third = Box::pin(admission.enter(100));
        drop(first);
        assert!(third.as_mut().now_or_never().is_none());
        drop(second);
        assert!(third.now_or_never().is_some());
    }

    #[test]
    fn stalled_query_lets_exactly_one_waiting_query_start() {
        let clock = TestClock::with(0, Sleep::Yield);
        let admission = Admission::new(clock.clone(), 0);
        let _stuck = admission.enter(100).now_or_never().unwrap();
        let (mut second, mut third) = (Box::pin(admission.enter(100)), Box::pin(admission.enter(100)));
        assert!(second.as_mut().now_or_never().is_none());
        clock.advance(WORK_MAX);
        let second = second.now_or_never().expect("the first got nowhere");
        assert!(third.as_mut().now_or_never().is_none());
        // The second query keeps its lease for as long as it makes progress.
        for _ in 0..10 {
            clock.advance(WORK_MAX / 2);
            second.mark_working();
            assert!(third.as_mut().now_or_never().is_none());
        }
        drop(second);
        assert!(third.now_or_never().is_some());
    }

    #[test]
    fn queries_run_concurrently_up_to_the_block_limit() {
        let admission = Admission::new(TestClock::with(0, Sleep::Yield), 1000 * BLOCK_BYTES);
        let enter = |blocks| admission.enter(blocks).now_or_never();
        let working: Vec<Lease> = [300, 300, 400].into_iter().filter_map(enter).collect();
        assert_eq!(working.len(), 3);
        assert!(enter(100).is_none());
        drop(working);
        // A query that exceeds the limit by itself runs alone.
        let _large = enter(5000).unwrap();
        assert!(enter(100).is_none());
    }
}
