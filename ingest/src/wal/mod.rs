//! The write-ahead log: what was accepted is here before anybody hears of it.
//!
//! Two ends. Commits encode records in memory through [`Wal::log`] and [submit](Wal::submit) them; one background task takes what
//! has gathered, writes it with one sync, and releases everybody who waited for it in [`Wal::wait`] (group commit). The format is our own;
//! docs/wal-format.md draws it.

pub(crate) mod floats;
pub(crate) mod format;
pub(crate) mod histograms;
pub(crate) mod late;
pub(crate) mod starts;
pub(crate) mod log;
mod outbox;
pub(crate) mod parity;
pub(crate) mod payload;
pub(crate) mod reader;
mod repair;
pub(crate) mod tombstones;
pub(crate) mod writer;

use crate::lock::{Mutex, MutexGuard};
use crate::{metrics::Metrics, settings::SyncPolicy};
use futures::future::{self, Either};
use log::Log;
use model::env::{Clock, Env};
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

/// Pause before the first try to resume after a failure; it doubles up to [`RESUME_PAUSE_MAX`].
const RESUME_PAUSE: Duration = Duration::from_millis(200);
const RESUME_PAUSE_MAX: Duration = Duration::from_secs(1);

/// So often a thread writes before it looks whether the WAL is to be closed.
const WRITES_IN_A_ROW_MAX: usize = 64;

/// Who waits for the log to grow hears of it in steps of so many bytes, not of each write.
const GROWTH_STEP: u64 = 1 << 20;

const IDLE: u64 = u64::MAX;

/// How far the WAL got.
#[derive(Debug, Clone, Default)]
struct Status {
    /// The last record that may be acknowledged under the policy.
    acknowledged: u64,
    /// Why nothing can be acknowledged at the moment.
    failure: Option<Arc<str>>,
    /// Whether the writer has ended for good.
    ended: bool,
}

impl Status {
    /// What is told to who waits for a record; `None` while that is open.
    fn answer(&self, sequence: u64) -> Option<Result<(), Arc<str>>> {
        if self.acknowledged >= sequence {
            return Some(Ok(()));
        }
        let ended = || self.ended.then(|| "the ingester is shutting down".into());
        self.failure.clone().or_else(ended).map(Err)
    }
}

/// A push that waits for a record.
struct Waiter {
    sequence: u64,
    answer: oneshot::Sender<Result<(), Arc<str>>>,
}

/// The WAL of one data folder.
pub(crate) struct Wal {
    log: Mutex<Log>,
    outbox: Mutex<Outbox>,
    policy: SyncPolicy,
    /// The last record that is on the disk for certain.
    durable: AtomicU64,
    /// The last record that the replay found.
    replayed: u64,
    /// When the running write began, in milliseconds of the monotonic clock; [`IDLE`] if there is none.
    writing_since: AtomicU64,
    /// Bytes taken from the outbox that the disk does not have for certain.
    unsettled_bytes: AtomicUsize,
    /// Bytes in the outbox, for who must not wait for its lock.
    pending_bytes: AtomicUsize,
    status: watch::Sender<Status>,
    /// Each is woken once, with its answer. If they watched the status, every sync would also wake those who wait for the next one, and
    /// each of these would take the processor from the writer.
    waiters: Mutex<Vec<Waiter>>,
    /// Bytes written since the start, told in steps of [`GROWTH_STEP`].
    written_bytes: watch::Sender<u64>,
    /// Rings when there is something to write.
    bell: Notify,
    closing: AtomicBool,
    writer: Mutex<Writer>,
    /// Segments on the disk, oldest first.
    segments: Mutex<Vec<SegmentInfo>>,
    metrics: Arc<Metrics>,
}

impl Wal {
    /// A WAL that goes on behind what replay found; records up to `durable` are on the disk.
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
        // The first segment is begun before anything is committed.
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
            bell: Notify::new(),
            closing: AtomicBool::new(false),
            writer: Mutex::new(writer),
            segments: Mutex::new(segments),
            metrics,
        })
    }

    /// The near end; the commit holds it while it encodes.
    pub(crate) fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }

    /// The last record that is on the disk for certain.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// The last record that the replay found.
    pub(crate) fn replayed(&self) -> u64 {
        self.replayed
    }

    /// When the running write began, on the monotonic clock.
    pub(crate) fn writing_since(&self) -> Option<Duration> {
        let since = self.writing_since.load(Ordering::Relaxed);
        (since != IDLE).then(|| Duration::from_millis(since))
    }

    /// Gives the writer the records in the log, if there are any. Whoever encoded some does so before the log is let go.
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
        self.bell.notify_one();
    }

    /// Drops what was submitted and tells its bytes, for measurements without a disk.
    #[cfg(test)]
    pub(crate) fn discard(&self) -> usize {
        let mut outbox = self.outbox.lock();
        let bytes = outbox.bytes();
        outbox.take().into_iter().for_each(|part| outbox.recycle(part.bytes));
        bytes
    }

    /// Moves what was submitted to the writer; tells whether that has anything that is not safe.
    fn empty_outbox(&self) -> bool {
        let (mut writer, mut outbox) = (self.writer.lock(), self.outbox.lock());
        writer.add(outbox.take());
        self.unsettled_bytes.store(writer.unsettled_bytes(), Ordering::Relaxed);
        self.pending_bytes.store(0, Ordering::Relaxed);
        writer.is_dirty()
    }

    /// Why nothing can be acknowledged at the moment.
    pub(crate) fn failure(&self) -> Option<Arc<str>> {
        let status = self.status.borrow();
        if status.ended {
            Some("the ingester is shutting down".into())
        } else {
            status.failure.clone()
        }
    }

    /// Bytes that wait for the disk.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.pending_bytes.load(Ordering::Relaxed) + self.unsettled_bytes.load(Ordering::Relaxed)
    }

    /// Completes when everything up to record `sequence` may be acknowledged; with an error when the WAL fails before.
    pub(crate) async fn wait(&self, sequence: u64) -> Result<(), Arc<str>> {
        let answered = {
            // Looked at under the lock, so that no change comes between the look and the place in the list.
            let mut waiters = self.waiters.lock();
            if let Some(answer) = self.status.borrow().answer(sequence) {
                return answer;
            }
            if waiters.len() == waiters.capacity() {
                // While a disk hangs, senders give up and come again.
                waiters.retain(|waiter| !waiter.answer.is_closed());
            }
            let (answer, answered) = oneshot::channel();
            waiters.push(Waiter { sequence, answer });
            answered
        };
        answered
            .await
            .unwrap_or_else(|_| Err("the ingester has stopped".into()))
    }

    /// Changes the status, and answers those who waited for that, in the order in which they came.
    fn publish(&self, change: impl FnOnce(&mut Status)) {
        self.status.send_modify(change);
        let status = self.status.borrow().clone();
        let is_due = |waiter: &mut Waiter| status.answer(waiter.sequence).is_some();
        let due: Vec<Waiter> = self.waiters.lock().extract_if(.., is_due).collect();
        for waiter in due {
            if let Some(answer) = status.answer(waiter.sequence) {
                // Its sender may have given up.
                let _ = waiter.answer.send(answer);
            }
        }
    }

    /// Completes when everything up to record `sequence` is on the disk for certain; with an error when the WAL fails before. For a policy
    /// that syncs.
    pub(crate) async fn wait_durable(&self, sequence: u64) -> Result<(), Arc<str>> {
        let mut status = self.status.subscribe();
        loop {
            // The status changes behind what is durable, so nothing is missed in between.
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

    /// Bytes of all segments on the disk.
    pub(crate) fn bytes(&self) -> u64 {
        self.segments.lock().iter().map(|segment| segment.bytes).sum()
    }

    /// Completes when about so many bytes more have been written.
    pub(crate) async fn grown_by(&self, bytes: u64) {
        let mut written = self.written_bytes.subscribe();
        let enough = written.borrow().saturating_add(bytes);
        // An error means that the WAL is gone, and with it who waits.
        let _ = written.wait_for(|written| *written >= enough).await;
    }

    /// Takes segments below `number` off the list; the caller deletes them.
    pub(crate) fn retire_segments(&self, number: u64) {
        self.segments.lock().retain(|segment| segment.number >= number);
    }

    /// Begins a new segment and gives its number once it exists.
    pub(crate) async fn roll(&self) -> Result<u64, Arc<str>> {
        let first_sequence = {
            let mut log = self.log.lock();
            log.roll();
            self.fill_outbox(&mut log);
            log.sequence() + 1
        };
        let mut status = self.status.subscribe();
        loop {
            // The status changes behind the list of segments, so nothing is missed in between.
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

    /// Asks the writer to write what there is and to end.
    pub(crate) fn close(&self) {
        self.closing.store(true, Ordering::Release);
        self.bell.notify_one();
    }

    /// Completes when the writer has ended.
    pub(crate) async fn closed(&self) {
        // An error means that the writer is gone as well.
        let _ = self.status.subscribe().wait_for(|status| status.ended).await;
    }

    /// Writes until closed. Runs as a task of its own; the blocking part goes where blocking hurts nobody, so that a simulation,
    /// which has no threads, can run the very same code.
    pub(crate) async fn run(self: Arc<Self>, env: Env) {
        let mut pause = RESUME_PAUSE;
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
                self.rest(&env, pause).await;
                pause = (pause * 2).min(RESUME_PAUSE_MAX);
                continue;
            }
            pause = RESUME_PAUSE;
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

    /// Sleeps, unless the WAL is closed meanwhile.
    async fn rest(&self, env: &Env, pause: Duration) {
        let mut slept = env.clock.sleep(pause);
        while !self.closing.load(Ordering::Acquire) {
            match future::select(slept, Box::pin(self.bell.notified())).await {
                Either::Left(_) => return,
                Either::Right((_, rest)) => slept = rest,
            }
        }
    }

    /// Waits for something to write, or for the next sync that is due.
    async fn idle(&self, env: &Env, last_sync: Duration) {
        let rung = self.bell.notified();
        match self.policy {
            SyncPolicy::Interval(interval) if self.writer.lock().is_dirty() => {
                let left = (last_sync + interval).saturating_sub(env.clock.monotonic());
                future::select(env.clock.sleep(left), Box::pin(rung)).await;
            }
            _ => rung.await,
        }
    }

    /// Writes what has gathered; tells whether there was anything.
    async fn step(self: &Arc<Self>, env: &Env, sync: bool) -> bool {
        let retrying = self.status.borrow().failure.is_some();
        if !self.empty_outbox() && !retrying {
            return false;
        }
        let (wal, clock) = (Arc::clone(self), Arc::clone(&env.clock));
        let work = move || wal.write_what_comes(sync, &*clock);
        self.writing_since
            .store(env.clock.monotonic().as_millis() as u64, Ordering::Relaxed);
        env.spawn.blocking("wal", Box::new(work)).await;
        // With an interval, parts that wait for their sync are no reason to spin.
        self.policy == SyncPolicy::EveryWrite || self.pending_bytes.load(Ordering::Relaxed) > 0
    }

    /// The blocking part of a step. While it wrote, others have committed and wait for the next write; going back to the task for it,
    /// and from there to a thread again, would wake two threads for each sync of a busy node.
    fn write_what_comes(&self, sync: bool, clock: &dyn Clock) {
        for _ in 0..WRITES_IN_A_ROW_MAX {
            let begin = clock.monotonic();
            self.writing_since.store(begin.as_millis() as u64, Ordering::Relaxed);
            self.write(sync);
            self.writing_since.store(IDLE, Ordering::Relaxed);
            let taken = (clock.monotonic() - begin).as_secs_f64();
            self.metrics.wal_sync_seconds.observe(taken);
            // An interval has its time, and after a failure there is a pause.
            if self.policy != SyncPolicy::EveryWrite || self.status.borrow().failure.is_some() {
                return;
            }
            if !self.empty_outbox() {
                return;
            }
        }
    }

    /// Writes what was taken from the outbox.
    fn write(&self, sync: bool) {
        let mut writer = self.writer.lock();
        let (progress, result) = writer.step(sync);
        let changed = writer.take_changed().into_iter().chain(writer.current());
        note_changed(&mut self.segments.lock(), changed);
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
        let failure: Option<Arc<str>> = result.err().map(|error| self.tell_failure(&error));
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

    fn tell_failure(&self, error: &std::io::Error) -> Arc<str> {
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

/// Brings a list of segments, ascending by number, up to date. One that was retired meanwhile does not come back.
fn note_changed(segments: &mut Vec<SegmentInfo>, changed: impl IntoIterator<Item = SegmentInfo>) {
    for segment in changed {
        match segments.binary_search_by_key(&segment.number, |known| known.number) {
            Ok(place) => segments[place] = segment,
            Err(place) if place == segments.len() => segments.push(segment),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests;
