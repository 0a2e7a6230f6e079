//! The write-ahead log (WAL), which stores every accepted write before it is acknowledged.
//!
//! Commits encode records in memory through [`Wal::log`] and [submit](Wal::submit) them. One background task writes
//! everything pending with one fsync and wakes the callers of [`Wal::wait`] (group commit). The format is Narthex's
//! own; see `docs/internals/wal-format.md`.

pub(crate) mod floats;
pub(crate) mod format;
pub(crate) mod histograms;
pub(crate) mod out_of_order;
pub(crate) mod starts;
pub(crate) mod repeats;
mod late;
pub(crate) mod payload;
pub(crate) mod tombstones;
pub(crate) mod log;
mod outbox;
pub(crate) mod parity;
pub(crate) mod reader;
mod repair;
pub(crate) mod writer;

use crate::lock::{Mutex, MutexGuard};
use crate::{metrics::Metrics, settings::SyncPolicy};
use futures::future::{self, Either};
use log::Log;
use model::{
    backoff::Backoff,
    env::{Clock, Env},
};
use outbox::Outbox;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::sync::{Notify, oneshot, watch};
use writer::{SegmentInfo, Writer};

/// Delays between the attempts to resume writing after a failure.
const RESUME_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));

/// Maximum consecutive writes on the blocking thread before the task checks for shutdown.
const WRITES_IN_A_ROW_MAX: usize = 64;

/// How many bytes are written between notifications of [`Wal::grown_by`], so that it is not woken on every write.
const GROWTH_STEP: u64 = 1 << 20;

const IDLE: u64 = u64::MAX;

/// The writer's progress and health.
#[derive(Debug, Clone, Default)]
struct Status {
    /// The sequence number of the last record that may be acknowledged under the sync policy.
    acknowledged: u64,
    /// The error that currently prevents acknowledgements.
    failure: Option<Arc<str>>,
    /// Whether the writer has stopped permanently.
    ended: bool,
}

impl Status {
    /// Returns the outcome for a waiter on record `sequence`, or `None` while it is pending.
    fn outcome(&self, sequence: u64) -> Option<Result<(), Arc<str>>> {
        if self.acknowledged >= sequence {
            return Some(Ok(()));
        }
        let ended = || self.ended.then(|| "the ingester is shutting down".into());
        self.failure.clone().or_else(ended).map(Err)
    }
}

/// A push that waits for a record to be acknowledged.
struct Waiter {
    sequence: u64,
    outcome: oneshot::Sender<Result<(), Arc<str>>>,
}

/// The WAL of one data directory.
pub(crate) struct Wal {
    log: Mutex<Log>,
    outbox: Mutex<Outbox>,
    policy: SyncPolicy,
    /// The sequence number of the last record known to be on disk.
    durable: AtomicU64,
    /// Sequence number of the last record that replay found.
    replayed: u64,
    /// When the running write began, in milliseconds of the monotonic clock; [`IDLE`] if there is none.
    writing_since: AtomicU64,
    /// Bytes taken from the outbox that are not yet known to be on disk.
    unsettled_bytes: AtomicUsize,
    /// Bytes in the outbox, readable without its lock.
    pending_bytes: AtomicUsize,
    status: watch::Sender<Status>,
    /// The pushes that wait for a record to be acknowledged. Each is woken once, with its outcome. If they watched
    /// `status`, every fsync would also wake those waiting for the next one, and they would take CPU time from the
    /// writer.
    waiters: Mutex<Vec<Waiter>>,
    /// Bytes written since the start. Watchers are notified once per [`GROWTH_STEP`].
    written_bytes: watch::Sender<u64>,
    /// Wakes the writer when there is something to write, or on close.
    wakeup: Notify,
    closing: AtomicBool,
    writer: Mutex<Writer>,
    /// The segments on disk, oldest first.
    segments: Mutex<Vec<SegmentInfo>>,
    metrics: Arc<Metrics>,
}

impl Wal {
    /// Returns a WAL that continues after the replayed records. The records up to sequence number `durable` are known
    /// to be on disk.
    pub(crate) fn new(
        mut log: Log,
        writer: Writer,
        segments: Vec<SegmentInfo>,
        durable: u64,
        policy: SyncPolicy,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        metrics.wal_healthy.set(1);
        let status = Status {
            acknowledged: durable,
            ..Status::default()
        };
        // Queue the first segment before anything is committed.
        let mut outbox = Outbox::default();
        outbox.fill(&mut log);
        Arc::new(Self {
            replayed: log.sequence(),
            writing_since: AtomicU64::new(IDLE),
            log: Mutex::new(log),
            outbox: Mutex::new(outbox),
            policy,
            durable: AtomicU64::new(durable),
            pending_bytes: AtomicUsize::new(0),
            unsettled_bytes: AtomicUsize::new(0),
            status: watch::Sender::new(status),
            waiters: Mutex::default(),
            written_bytes: watch::Sender::new(0),
            wakeup: Notify::new(),
            closing: AtomicBool::new(false),
            writer: Mutex::new(writer),
            segments: Mutex::new(segments),
            metrics,
        })
    }

    /// Locks the in-memory log, which a commit holds while it encodes.
    pub(crate) fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }

    /// Returns the sequence number of the last record known to be on disk.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Returns the sequence number of the last record that replay found.
    pub(crate) fn replayed(&self) -> u64 {
        self.replayed
    }

    /// Returns the monotonic time at which the disk write in progress began, or `None` if there is none.
    pub(crate) fn writing_since(&self) -> Option<Duration> {
        let since = self.writing_since.load(Ordering::Relaxed);
        (since != IDLE).then(|| Duration::from_millis(since))
    }

    /// Passes the log's pending records to the writer. Must be called after encoding, before the log is unlocked.
    pub(crate) fn submit(&self, log: &mut Log) {
        if log.pending_bytes() > 0 {
            self.fill_outbox(log);
        }
    }

    fn fill_outbox(&self, log: &mut Log) {
        let mut outbox = self.outbox.lock();
        outbox.fill(log);
        self.pending_bytes.store(outbox.bytes(), Ordering::Relaxed);
        drop(outbox);
        self.wakeup.notify_one();
    }

    /// Discards the submitted records and returns their size, for benchmarks without a disk.
    #[cfg(test)]
    pub(crate) fn discard(&self) -> usize {
        let mut outbox = self.outbox.lock();
        let bytes = outbox.bytes();
        outbox.take().into_iter().for_each(|part| outbox.recycle(part.bytes));
        bytes
    }

    /// Moves the submitted records to the writer. Returns whether the writer has anything to write or sync.
    fn empty_outbox(&self) -> bool {
        let (mut writer, mut outbox) = (self.writer.lock(), self.outbox.lock());
        writer.add(outbox.take());
        self.unsettled_bytes.store(writer.unsettled_bytes(), Ordering::Relaxed);
        self.pending_bytes.store(0, Ordering::Relaxed);
        writer.is_dirty()
    }

    /// Returns the error that currently prevents acknowledgements.
    pub(crate) fn failure(&self) -> Option<Arc<str>> {
        let status = self.status.borrow();
        if status.ended {
            Some("the ingester is shutting down".into())
        } else {
            status.failure.clone()
        }
    }

    /// Returns the bytes waiting to be written or synced.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.pending_bytes.load(Ordering::Relaxed) + self.unsettled_bytes.load(Ordering::Relaxed)
    }

    /// Completes when all records up to `sequence` may be acknowledged, or with an error if the WAL fails first.
    pub(crate) async fn wait(&self, sequence: u64) -> Result<(), Arc<str>> {
        let receiver = {
            // Check the status under the lock, so that no change is missed before the waiter is registered.
            let mut waiters = self.waiters.lock();
            if let Some(outcome) = self.status.borrow().outcome(sequence) {
                return outcome;
            }
            if waiters.len() == waiters.capacity() {
                // Prune abandoned waiters: while a disk hangs, clients time out and retry.
                waiters.retain(|waiter| !waiter.outcome.is_closed());
            }
            let (outcome, receiver) = oneshot::channel();
            waiters.push(Waiter { sequence, outcome });
            receiver
        };
        receiver
            .await
            .unwrap_or_else(|_| Err("the ingester has stopped".into()))
    }

    /// Updates the status and wakes the waiters whose outcome is now known, in arrival order.
    fn publish(&self, change: impl FnOnce(&mut Status)) {
        self.status.send_modify(change);
        let status = self.status.borrow().clone();
        let is_due = |waiter: &mut Waiter| status.outcome(waiter.sequence).is_some();
        let due: Vec<Waiter> = self.waiters.lock().extract_if(.., is_due).collect();
        for waiter in due {
            if let Some(outcome) = status.outcome(waiter.sequence) {
                // The waiter may have been cancelled.
                let _ = waiter.outcome.send(outcome);
            }
        }
    }

    /// Completes when all records up to `sequence` are on disk, or with an error if the WAL fails first. Not for
    /// [`SyncPolicy::Never`].
    pub(crate) async fn wait_durable(&self, sequence: u64) -> Result<(), Arc<str>> {
        let mut status = self.status.subscribe();
        loop {
            // `status` is updated after `durable`, so no change is missed between these reads.
            let current = status.borrow_and_update().clone();
            if self.durable() >= sequence {
                return Ok(());
            }
            if current.ended {
                return Err("the ingester is shutting down".into());
            }
            if let Some(failure) = current.failure {
                return Err(failure);
            }
            status.changed().await.map_err(|_| "the ingester has stopped")?;
        }
    }

    /// Returns the total size of the segments on disk.
    pub(crate) fn bytes(&self) -> u64 {
        self.segments.lock().iter().map(|segment| segment.bytes).sum()
    }

    /// Completes when about `bytes` more have been written.
    pub(crate) async fn grown_by(&self, bytes: u64) {
        let mut written = self.written_bytes.subscribe();
        let enough = written.borrow().saturating_add(bytes);
        // An error means that the WAL was dropped.
        let _ = written.wait_for(|written| *written >= enough).await;
    }

    /// Removes the segments below `number` from the list. The caller deletes their files.
    pub(crate) fn retire_segments(&self, number: u64) {
        self.segments.lock().retain(|segment| segment.number >= number);
    }

    /// Starts a new segment and returns its number once the file exists.
    pub(crate) async fn roll(&self) -> Result<u64, Arc<str>> {
        let first_sequence = {
            let mut log = self.log.lock();
            // A checkpoint deletes the earlier segments, and labels of series that it lacks must not outlast them.
            log.repeat_all();
            log.roll();
            self.fill_outbox(&mut log);
            log.sequence() + 1
        };
        let mut status = self.status.subscribe();
        loop {
            // `status` is updated after `segments`, so no change is missed between these reads.
            let current = status.borrow_and_update().clone();
            if let Some(segment) = self
                .segments
                .lock()
                .iter()
                .find(|segment| segment.first_sequence == first_sequence && !segment.continues)
            {
                return Ok(segment.number);
            }
            if current.ended {
                return Err("the ingester is shutting down".into());
            }
            if let Some(failure) = current.failure {
                return Err(failure);
            }
            status.changed().await.map_err(|_| "the ingester has stopped")?;
        }
    }

    /// Ends the current segment if it has records. The next one's header then shows replay that damage to the last
    /// records is not a torn write.
    pub(crate) fn seal(&self) {
        let mut log = self.log.lock();
        if log.has_records() {
            log.roll();
            log.note_late();
            self.fill_outbox(&mut log);
        }
    }

    /// Asks the writer to write what is pending and stop.
    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Release);
        self.wakeup.notify_one();
    }

    /// Completes when the writer has no failure to recover from.
    pub(crate) async fn working(&self) {
        // An error means that the writer has stopped.
        let _ = self
            .status
            .subscribe()
            .wait_for(|status| status.failure.is_none())
            .await;
    }

    /// Completes when the writer has stopped.
    pub(crate) async fn closed(&self) {
        // An error also means that the writer has stopped.
        let _ = self.status.subscribe().wait_for(|status| status.ended).await;
    }

    /// Writes until closed. Spawned as a task that hands blocking I/O to `Env`, so that the single-threaded simulation
    /// runs the same code.
    pub(crate) async fn run(self: Arc<Self>, env: Env) {
        let mut retry = 0;
        let mut last_sync = env.clock.monotonic();
        loop {
            let closing = self.closing.load(Ordering::Acquire);
            let sync = closing || self.is_sync_due(env.clock.monotonic().saturating_sub(last_sync));
            let worked = self.step(&env, sync).await;
            if sync {
                last_sync = env.clock.monotonic();
            }
            if closing {
                break;
            }
            if self.status.borrow().failure.is_some() {
                self.back_off(&env, RESUME_BACKOFF.delay(retry)).await;
                retry = retry.saturating_add(1);
                continue;
            }
            retry = 0;
            if !worked {
                self.idle(&env, last_sync).await;
            }
        }
        self.publish(|status| status.ended = true);
    }

    fn is_sync_due(&self, since: Duration) -> bool {
        match self.policy {
            SyncPolicy::EveryWrite => true,
            SyncPolicy::Interval(interval) => since >= interval,
            SyncPolicy::Never => false,
        }
    }

    /// Sleeps for `pause`, or until the WAL is closed.
    async fn back_off(&self, env: &Env, pause: Duration) {
        let mut slept = env.clock.sleep(pause);
        while !self.closing.load(Ordering::Acquire) {
            match future::select(slept, Box::pin(self.wakeup.notified())).await {
                Either::Left(_) => return,
                Either::Right((_, rest)) => slept = rest,
            }
        }
    }

    /// Waits for something to write, or until the next sync is due.
    async fn idle(&self, env: &Env, last_sync: Duration) {
        let woken = self.wakeup.notified();
        match self.policy {
            SyncPolicy::Interval(interval) if self.writer.lock().is_dirty() => {
                let left = (last_sync + interval).saturating_sub(env.clock.monotonic());
                future::select(env.clock.sleep(left), Box::pin(woken)).await;
            }
            _ => woken.await,
        }
    }

    /// Writes what is pending. Returns whether the loop should continue without waiting.
    async fn step(self: &Arc<Self>, env: &Env, sync: bool) -> bool {
        let retrying = self.status.borrow().failure.is_some();
        if !self.empty_outbox() && !retrying {
            return false;
        }
        let (wal, clock) = (Arc::clone(self), Arc::clone(&env.clock));
        let work = move || wal.write_pending(sync, &*clock);
        self.writing_since
            .store(env.clock.monotonic().as_millis() as u64, Ordering::Relaxed);
        env.spawn.blocking("wal", Box::new(work)).await;
        // With a sync interval, records that only await their sync must not cause a busy loop.
        self.policy == SyncPolicy::EveryWrite || self.pending_bytes.load(Ordering::Relaxed) > 0
    }

    /// Performs the blocking writes of one writer step. Keeps writing while new commits arrive, because returning to
    /// the async task after each fsync would wake two threads per sync on a busy node.
    fn write_pending(&self, sync: bool, clock: &dyn Clock) {
        for _ in 0..WRITES_IN_A_ROW_MAX {
            let begin = clock.monotonic();
            self.writing_since.store(begin.as_millis() as u64, Ordering::Relaxed);
            self.write(sync);
            self.writing_since.store(IDLE, Ordering::Relaxed);
            let taken = (clock.monotonic() - begin).as_secs_f64();
            self.metrics.wal_sync_seconds.observe(taken);
            // Keep looping only under `EveryWrite` and without a failure. Other policies sync on their own schedule,
            // and a failed write is retried after a pause.
            if self.policy != SyncPolicy::EveryWrite || self.status.borrow().failure.is_some() {
                return;
            }
            if !self.empty_outbox() {
                return;
            }
        }
    }

    /// Writes the records taken from the outbox and publishes the result.
    fn write(&self, sync: bool) {
        let mut writer = self.writer.lock();
        let (progress, result) = writer.step(sync);
        let changed = writer.take_changed().into_iter().chain(writer.current());
        update_segments(&mut self.segments.lock(), changed);
        let unsettled = writer.unsettled_bytes();
        drop(writer);
        self.unsettled_bytes.store(unsettled, Ordering::Relaxed);
        self.metrics.wal_unsettled_bytes.set(unsettled as i64);
        self.metrics.wal_bytes.inc_by(progress.bytes);
        self.written_bytes.send_if_modified(|written| {
            let before = *written / GROWTH_STEP;
            *written += progress.bytes;
            *written / GROWTH_STEP > before
        });
        if sync {
            self.metrics.wal_syncs.inc();
        }
        let settled = progress.settled;
        if let Some(settled) = settled
            && self.policy != SyncPolicy::Never
        {
            self.durable.fetch_max(settled, Ordering::AcqRel);
        }
        let acknowledged = match self.policy {
            SyncPolicy::EveryWrite => settled,
            SyncPolicy::Interval(_) | SyncPolicy::Never => progress.written.or(settled),
        };
        let failure: Option<Arc<str>> = result.err().map(|error| self.report_failure(&error));
        self.metrics.wal_healthy.set(i64::from(failure.is_none()));
        self.publish(|status| {
            if status.failure.is_some() && failure.is_none() {
                tracing::info!("the write-ahead log is writable again");
            }
            status.failure = failure;
            status.acknowledged = status.acknowledged.max(acknowledged.unwrap_or(0));
        });
        let mut outbox = self.outbox.lock();
        progress.buffers.into_iter().for_each(|buffer| outbox.recycle(buffer));
    }

    fn report_failure(&self, error: &std::io::Error) -> Arc<str> {
        self.metrics.wal_failures.inc();
        let full = error.kind() == std::io::ErrorKind::StorageFull;
        let text = if full {
            format!("the disk is full; writes fail until space is freed: {error}")
        } else {
            format!("the write-ahead log cannot be written: {error}")
        };
        if self.status.borrow().failure.is_none() {
            tracing::error!(error = %error, "the write-ahead log failed; retrying in a new segment");
        }
        text.into()
    }
}

/// Updates a list of segments that is sorted by number. A segment retired in the meantime is not added again.
fn update_segments(segments: &mut Vec<SegmentInfo>, changed: impl IntoIterator<Item = SegmentInfo>) {
    for segment in changed {
        match segments.binary_search_by_key(&segment.number, |known| known.number) {
            Ok(index) => segments[index] = segment,
            Err(index) if index == segments.len() => segments.push(segment),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests;
