//! The client side of push sessions: a [`Push`] that forwards to another node.
//!
//! One task per peer keeps a session open, reconnects when it breaks, and detects an unresponsive peer. While the peer
//! is known to be down, pushes fail immediately; callers check [`PushClient::is_up`] first and choose another node.
//! Pushes in flight are bounded in bytes and in time.
//!
//! Series numbers are scoped to a session. Each returned [`SeriesRef`] holds the session's *epoch*, which is unique
//! within this process, in its upper 32 bits and the session's series number in its lower 32 bits. A ref from an
//! earlier session is reported as unknown and never sent.

mod latency;
mod queue;
mod session;

use super::{identity::Verifier, push_server::Purpose, security::Security};
use crate::push::{Name, PushWriter, Sent, Written, write_origin, write_token};
use bytes::Bytes;
use futures::{
    channel::{mpsc::UnboundedSender, oneshot},
    future::BoxFuture,
};
use latency::Latency;
use model::env::within;
use model::{
    env::{Clock, Env},
    error::peer_text::Foreign,
    push::{Origin, Push, PushError, RefusalNote, RefusalNotes, SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    tenant::Tenant,
    time::Timestamp,
};
use queue::{Queue, Waiting};
use session::keep_open;
use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{Notify, watch};
use tracing_mutex::parkinglot::Mutex;

/// The settings of a [`PushClient`].
#[derive(Debug, Clone)]
pub struct PushClientSettings {
    /// The TLS settings of the connection.
    pub security: Security,
    /// The id of this node's ring. A node of another ring rejects the session.
    pub ring: Option<u64>,
    /// Maximum total bytes of pushes awaiting a response, including those whose caller has given up. Further pushes
    /// fail immediately. A small memory budget lowers this limit.
    pub queue_bytes_max: usize,
    /// Timeout for opening a session.
    pub open_time_max: Duration,
    /// How long a ping may go unanswered before the peer counts as down. It counts as up again when its next message
    /// arrives.
    pub silence_max: Duration,
    /// How long a ping may go unanswered before the session is closed.
    pub session_silence_max: Duration,
    /// The initial reconnect delay. It doubles after each failure, up to `pause_last`.
    pub pause_first: Duration,
    /// The maximum reconnect delay.
    pub pause_last: Duration,
    /// The minimum and maximum push timeout. Within these bounds it adapts to the peer's latency.
    pub answer_time: (Duration, Duration),
    /// The minimum and maximum time to wait for a response before the push is also sent to another node.
    pub patience: (Duration, Duration),
    /// The minimum and maximum age of an outstanding push at which the peer counts as slow. Within these bounds it is a
    /// multiple of the peer's usual latency.
    pub late_after: (Duration, Duration),
    /// The session is closed, and its queued pushes fail, when a push has had no response for this long.
    pub unanswered_max: Duration,
}

impl Default for PushClientSettings {
    fn default() -> Self {
        Self {
            security: Security::default(),
            ring: None,
            queue_bytes_max: 64 << 20,
            open_time_max: Duration::from_secs(2),
            silence_max: Duration::from_secs(3),
            session_silence_max: Duration::from_secs(12),
            pause_first: Duration::from_millis(50),
            pause_last: Duration::from_secs(1),
            answer_time: (Duration::from_secs(3), Duration::from_secs(10)),
            patience: (Duration::from_millis(50), Duration::from_secs(1)),
            late_after: (Duration::from_millis(200), Duration::from_secs(1)),
            unanswered_max: Duration::from_secs(30),
        }
    }
}

/// Assigns each push session of a process a unique epoch.
#[derive(Debug, Default)]
pub struct SessionEpochs(AtomicU32);

impl SessionEpochs {
    /// Returns the next epoch, or `None` if they are exhausted.
    pub fn next(&self) -> Option<u32> {
        let taken = self
            .0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |epoch| epoch.checked_add(1));
        taken.ok().map(|epoch| epoch + 1)
    }
}

/// The cumulative counters of a client.
#[derive(Debug, Default)]
pub struct PushClientCounts {
    /// Bytes of messages sent.
    pub bytes: AtomicU64,
    /// Samples sent.
    pub samples: AtomicU64,
    /// Series sent with their labels.
    pub labels: AtomicU64,
    /// Sessions opened.
    pub sessions: AtomicU64,
    /// Pushes that failed as a whole.
    pub failures: AtomicU64,
}

/// The placeholder ref that makes [`PushClient::push_part`] send a series with its labels. No session issues it.
pub const BY_LABELS: SeriesRef = SeriesRef(u64::MAX);

/// A client that pushes to one peer. Dropping it ends the session.
pub struct PushClient {
    shared: Arc<Shared>,
    env: Env,
    relay: OnceLock<Arc<PushClient>>,
}

struct Shared {
    purpose: Purpose,
    address: String,
    clock: Arc<dyn Clock>,
    settings: PushClientSettings,
    verifier: Option<Arc<dyn Verifier>>,
    epochs: Arc<SessionEpochs>,
    state: watch::Sender<State>,
    /// Whether a ping has timed out while the session is still open.
    silent: AtomicBool,
    /// Whether the peer is reachable but does not implement push sessions.
    foreign: AtomicBool,
    queue: Mutex<Queue>,
    /// Wakes an idle session, after a push or when the client is dropped.
    wake: Arc<Notify>,
    /// The peer's latest explanation, per tenant, of why it refused new series.
    notes: RefusalNotes,
    next_id: AtomicU64,
    latency: Mutex<Latency>,
    writers: Mutex<Vec<PushWriter>>,
    counts: Arc<PushClientCounts>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.wake.notify_one();
    }
}

#[derive(Clone)]
enum State {
    /// The first connection attempt is in progress.
    Connecting,
    Open(Session),
    Down(Arc<str>),
}

#[derive(Clone)]
struct Session {
    epoch: u32,
    /// The process id from the peer's hello, if it sent one.
    process: Option<u64>,
    send: UnboundedSender<Bytes>,
}

/// The receiver for the response to one message, and the batch positions of the series that the message contains.
struct PendingResponse {
    response: oneshot::Receiver<Result<WriteOutcome, PushError>>,
    sent: Vec<u32>,
}

impl PushClient {
    /// Creates a client that connects to `address` in the background and reconnects after failures.
    pub fn new(address: String, epochs: Arc<SessionEpochs>, env: &Env, settings: PushClientSettings) -> Self {
        Self::verified(address, epochs, env, settings, None)
    }

    /// Like [`Self::new`], but the client opens no session with a process that `verifier` rejects.
    pub fn verified(
        address: String,
        epochs: Arc<SessionEpochs>,
        env: &Env,
        settings: PushClientSettings,
        verifier: Option<Arc<dyn Verifier>>,
    ) -> Self {
        Self::open(
            (Purpose::Store, Arc::default()),
            address,
            epochs,
            env,
            settings,
            verifier,
        )
    }

    fn open(
        (purpose, counts): (Purpose, Arc<PushClientCounts>),
        address: String,
        epochs: Arc<SessionEpochs>,
        env: &Env,
        settings: PushClientSettings,
        verifier: Option<Arc<dyn Verifier>>,
    ) -> Self {
        // Each window holds at least tens of thousands of samples: a relayed sample carries its labels, and others take
        // about five bytes.
        let window_bytes = match purpose {
            Purpose::Store => 1 << 20,
            Purpose::Relay => 8 << 20,
        };
        let shared = Arc::new(Shared {
            purpose,
            queue: Mutex::new(Queue::new(settings.queue_bytes_max, window_bytes, env.memory())),
            wake: Arc::default(),
            notes: RefusalNotes::default(),
            address,
            clock: Arc::clone(&env.clock),
            settings,
            verifier,
            epochs,
            state: watch::Sender::new(State::Connecting),
            silent: AtomicBool::new(false),
            foreign: AtomicBool::new(false),
            next_id: AtomicU64::new(1),
            latency: Mutex::default(),
            writers: Mutex::default(),
            counts,
        });
        let keep = keep_open(Arc::downgrade(&shared), Arc::clone(&env.clock));
        env.spawn.service("push-client", Box::pin(keep));
        Self {
            shared,
            env: env.clone(),
            relay: OnceLock::new(),
        }
    }

    /// Returns the client for batches that the peer must replicate itself. It connects on first use, and adds to the
    /// counters of this client.
    pub fn relay(&self) -> &Arc<PushClient> {
        let shared = &self.shared;
        self.relay.get_or_init(|| {
            Arc::new(Self::open(
                (Purpose::Relay, Arc::clone(&shared.counts)),
                shared.address.clone(),
                Arc::clone(&shared.epochs),
                &self.env,
                shared.settings.clone(),
                shared.verifier.clone(),
            ))
        })
    }

    /// Returns the peer's address.
    pub fn address(&self) -> &str {
        &self.shared.address
    }

    /// Returns whether a push could succeed. The peer counts as up during the first connection attempt.
    pub fn is_up(&self) -> bool {
        !self.shared.silent.load(Ordering::Relaxed) && !matches!(*self.shared.state.borrow(), State::Down(_))
    }

    /// Whether a session is open.
    pub fn is_open(&self) -> bool {
        matches!(*self.shared.state.borrow(), State::Open(_))
    }

    /// Returns whether the peer is reachable but does not implement push sessions, like a Thanos receiver.
    pub fn is_foreign(&self) -> bool {
        self.shared.foreign.load(Ordering::Relaxed)
    }

    /// Whether the last connection attempt showed that no process runs at the peer's address: the connection was
    /// refused, or the host name did not resolve.
    pub fn is_absent(&self) -> bool {
        matches!(&*self.shared.state.borrow(), State::Down(reason) if Foreign::Absent.is_in(reason))
    }

    /// Returns the epoch of the open session, or 0 if there is none.
    pub fn epoch(&self) -> u32 {
        match &*self.shared.state.borrow() {
            State::Open(session) => session.epoch,
            State::Connecting | State::Down(_) => 0,
        }
    }

    /// Returns the id of the peer process of the open session. Clients with the same id write to the same disk.
    pub fn process(&self) -> Option<u64> {
        match &*self.shared.state.borrow() {
            State::Open(session) => session.process,
            State::Connecting | State::Down(_) => None,
        }
    }

    /// Returns the epoch of the session that issued `number`.
    pub fn epoch_of(number: SeriesRef) -> u32 {
        (number.0 >> 32) as u32
    }

    /// Returns how long to wait for a response before also sending the push to another node.
    pub fn hedge_delay(&self) -> Duration {
        let (min, max) = self.shared.settings.patience;
        let usual = self.shared.latency.lock().usual_max();
        usual.map_or(max, |usual| (usual * 2).clamp(min, max))
    }

    /// Returns whether a push has been outstanding for several times the usual latency, which suggests that the peer or
    /// its disk hangs. A slow peer can still be used if there is no alternative.
    pub fn is_slow(&self) -> bool {
        let unanswered = self.shared.oldest_pending_age();
        unanswered.is_some_and(|time| time > self.shared.late_after())
    }

    /// Returns the client's counters.
    pub fn counts(&self) -> &PushClientCounts {
        &self.shared.counts
    }

    /// Sends the given `series` of a batch, each by its ref in `numbers` or with its labels ([`BY_LABELS`]). The
    /// returned future yields an outcome that indexes series by their position in `series`. The batch is encoded
    /// directly into the message and is not borrowed afterwards. Returns `None`, and sends nothing, unless all series
    /// can be sent immediately in a single message.
    pub fn push_part(
        &self,
        batch: &WriteBatch,
        series: &[u32],
        numbers: &[SeriesRef],
        received: Timestamp,
    ) -> Option<BoxFuture<'static, Result<WriteOutcome, PushError>>> {
        self.push_part_fenced((0, Origin::New), batch, series, numbers, received)
    }

    /// Like [`Self::push_part`], with a [fencing token](Push::push_fenced) and an origin.
    pub fn push_part_fenced(
        &self,
        sender: (u64, Origin),
        batch: &WriteBatch,
        series: &[u32],
        numbers: &[SeriesRef],
        received: Timestamp,
    ) -> Option<BoxFuture<'static, Result<WriteOutcome, PushError>>> {
        let session = match &*self.shared.state.borrow() {
            State::Open(session) if !self.shared.silent.load(Ordering::Relaxed) => session.clone(),
            State::Open(_) | State::Connecting | State::Down(_) => return None,
        };
        let begun = self.shared.clock.monotonic();
        let part = BatchPart {
            series,
            numbers,
            epoch: session.epoch,
        };
        let sent = self.shared.send_whole(&session, sender, batch, received, &part)?;
        let shared = Arc::clone(&self.shared);
        Some(Box::pin(async move {
            let result = match sent {
                Ok(mut wait) => shared.response(session.epoch, &mut wait, begun).await,
                Err(error) => Err(error),
            };
            shared.count_failure(result)
        }))
    }
}

impl Push for PushClient {
    fn push<'a>(
        &'a self,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push_from(Origin::New, batch, received)
    }

    fn push_from<'a>(
        &'a self,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push_fenced(0, origin, batch, received)
    }

    fn push_fenced<'a>(
        &'a self,
        token: u64,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(async move {
            let result = self.shared.push((token, origin), batch, received).await;
            self.shared.count_failure(result)
        })
    }

    fn explain_refusal(&self, tenant: &Tenant) -> Option<Arc<RefusalNote>> {
        self.shared.notes.get(tenant)
    }
}

/// A whole batch to send. A series whose ref was issued by another session (epoch) is omitted.
struct WholeBatch<'a> {
    batch: &'a WriteBatch,
    epoch: u32,
}

impl Sent for WholeBatch<'_> {
    fn count(&self) -> usize {
        self.batch.series.len()
    }

    #[inline]
    fn series(&self, position: usize) -> (usize, Option<Name>) {
        let name = match &self.batch.series[position].id {
            SeriesId::Known(number) => number_of(*number, self.epoch),
            SeriesId::New(_) => Some(Name::Labels),
        };
        (position, name)
    }
}

/// A subset of a batch's series to send. A series whose ref was issued by another session (epoch) is omitted.
struct BatchPart<'a> {
    series: &'a [u32],
    numbers: &'a [SeriesRef],
    epoch: u32,
}

impl Sent for BatchPart<'_> {
    fn count(&self) -> usize {
        self.series.len().min(self.numbers.len())
    }

    #[inline]
    fn series(&self, position: usize) -> (usize, Option<Name>) {
        let name = match self.numbers[position] {
            BY_LABELS => Some(Name::Labels),
            number => number_of(number, self.epoch),
        };
        (self.series[position] as usize, name)
    }
}

#[inline]
fn number_of(number: SeriesRef, epoch: u32) -> Option<Name> {
    (PushClient::epoch_of(number) == epoch).then_some(Name::Number(number.0 as u32))
}

impl Shared {
    fn unavailable(&self, reason: impl std::fmt::Display) -> PushError {
        PushError::Unavailable {
            reason: format!("{}: {reason}", self.address),
            retry_after: Duration::from_secs(1),
        }
    }

    /// Returns the open session. Waits only for the first connection attempt.
    async fn session(&self) -> Result<Session, PushError> {
        if self.silent.load(Ordering::Relaxed) {
            return Err(self.unavailable("does not respond"));
        }
        let mut state = self.state.subscribe();
        let wait = state.wait_for(|state| !matches!(state, State::Connecting));
        let state = match within(&*self.clock, self.settings.open_time_max, wait).await {
            Some(Ok(state)) => state.clone(),
            Some(Err(_)) | None => return Err(self.unavailable("is still connecting")),
        };
        match state {
            State::Open(session) => Ok(session),
            State::Down(reason) => Err(self.unavailable(reason)),
            State::Connecting => Err(self.unavailable("is still connecting")),
        }
    }

    async fn push(
        &self,
        sender: (u64, Origin),
        batch: &WriteBatch,
        received: Timestamp,
    ) -> Result<WriteOutcome, PushError> {
        let session = self.session().await?;
        let begun = self.clock.monotonic();
        let waits = self.send_all(&session, sender, batch, received)?;
        let mut outcome = WriteOutcome::default();
        let mut sent = 0;
        for mut wait in waits {
            let part = self.response(session.epoch, &mut wait, begun).await?;
            sent += wait.sent.len();
            let part = part.of_whole(batch, &wait.sent);
            let part = part.ok_or_else(|| self.unavailable("returned results for samples that were not sent"))?;
            outcome.exceptions.extend(part.exceptions);
            outcome.unknown.extend(part.unknown);
            outcome.refs.extend(part.refs);
        }
        if sent < batch.series.len() {
            let epoch = session.epoch;
            let is_stale = |index: &u32| match &batch.series[*index as usize].id {
                SeriesId::Known(number) => PushClient::epoch_of(*number) != epoch,
                SeriesId::New(_) => false,
            };
            outcome.unknown.extend((0..batch.series.len() as u32).filter(is_stale));
        }
        Ok(outcome)
    }

    /// Waits for the response to a message sent at `begun`, and stores the session's `epoch` in the upper 32 bits of
    /// each series ref in the response.
    async fn response(
        &self,
        epoch: u32,
        wait: &mut PendingResponse,
        begun: Duration,
    ) -> Result<WriteOutcome, PushError> {
        let spent = self.clock.monotonic().saturating_sub(begun);
        let limit = self.answer_time().saturating_sub(spent);
        let mut outcome = match within(&*self.clock, limit, &mut wait.response).await {
            Some(Ok(result)) => result?,
            Some(Err(_)) => return Err(self.unavailable("the session ended before the response")),
            None => {
                // Record the timeout as a latency, so that a persistently slow peer gets a longer timeout.
                self.latency.lock().observe(spent + limit);
                return Err(self.unavailable("timed out"));
            }
        };
        self.latency
            .lock()
            .observe(self.clock.monotonic().saturating_sub(begun));
        outcome.refs.retain_mut(|(_, reference)| {
            let number = reference.0;
            *reference = SeriesRef(u64::from(epoch) << 32 | number);
            number <= u64::from(u32::MAX)
        });
        Ok(outcome)
    }

    fn count_failure(&self, result: Result<WriteOutcome, PushError>) -> Result<WriteOutcome, PushError> {
        if result.is_err() {
            self.counts.failures.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    /// Encodes the batch into one or more messages and sends them.
    fn send_all(
        &self,
        session: &Session,
        (token, origin): (u64, Origin),
        batch: &WriteBatch,
        received: Timestamp,
    ) -> Result<Vec<PendingResponse>, PushError> {
        let mut writer = self.writers.lock().pop().unwrap_or_default();
        writer.compresses_labels = true;
        let series = WholeBatch {
            batch,
            epoch: session.epoch,
        };
        let mut waits = Vec::with_capacity(1);
        let mut first = 0;
        loop {
            let id = self.next_id.fetch_add(1, Ordering::Relaxed);
            let mut written = writer.write(id, batch, received, first, &series);
            write_origin(origin, &mut written.message);
            write_token(token, &mut written.message);
            first = written.next;
            if !written.sent.is_empty() || !batch.metadata.is_empty() {
                waits.push(self.send(session, id, &batch.tenant, written, writer.compressed_input())?);
            }
            if first >= batch.series.len() {
                break;
            }
        }
        self.writers.lock().push(writer);
        let labels = batch
            .series
            .iter()
            .filter(|series| matches!(series.id, SeriesId::New(_)));
        self.count_sent(labels.count(), batch.floats.len() + batch.histograms.len());
        Ok(waits)
    }

    /// Sends `part` as one message. Returns `None`, and sends nothing, if the message would omit a series.
    fn send_whole(
        &self,
        session: &Session,
        (token, origin): (u64, Origin),
        batch: &WriteBatch,
        received: Timestamp,
        part: &BatchPart<'_>,
    ) -> Option<Result<PendingResponse, PushError>> {
        let mut writer = self.writers.lock().pop().unwrap_or_default();
        writer.compresses_labels = true;
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let mut written = writer.write(id, batch, received, 0, part);
        write_origin(origin, &mut written.message);
        write_token(token, &mut written.message);
        let label_bytes = writer.compressed_input();
        self.writers.lock().push(writer);
        if written.sent.len() < part.series.len() {
            return None;
        }
        let by_labels = part.numbers.iter().filter(|number| **number == BY_LABELS);
        let (samples, labels) = (written.samples, by_labels.count());
        let sent = self.send(session, id, &batch.tenant, written, label_bytes);
        if sent.is_ok() {
            self.count_sent(labels, samples);
        }
        Some(sent)
    }

    fn count_sent(&self, labels: usize, samples: usize) {
        self.counts.labels.fetch_add(labels as u64, Ordering::Relaxed);
        self.counts.samples.fetch_add(samples as u64, Ordering::Relaxed);
    }

    fn send(
        &self,
        session: &Session,
        id: u64,
        tenant: &Tenant,
        written: Written,
        label_bytes: usize,
    ) -> Result<PendingResponse, PushError> {
        let (bytes, (respond, response)) = (written.message.len(), oneshot::channel());
        let push = Waiting {
            tenant: tenant.clone(),
            since: self.clock.monotonic(),
            // Compression must not let a tenant have more new series in flight.
            bytes: bytes.max(label_bytes),
            respond,
        };
        let queued = self.queue.lock().push(id, push, written.message.into(), &session.send);
        queued.map_err(|reason| self.unavailable(reason))?;
        self.wake.notify_one();
        self.counts.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(PendingResponse {
            response,
            sent: written.sent,
        })
    }

    /// Returns the age of the oldest push without a response.
    fn oldest_pending_age(&self) -> Option<Duration> {
        let oldest = self.queue.lock().oldest()?;
        Some(self.clock.monotonic().saturating_sub(oldest))
    }

    fn answer_time(&self) -> Duration {
        let (min, max) = self.settings.answer_time;
        let usual = self.latency.lock().usual_max();
        usual.map_or(max, |usual| (usual * 8).clamp(min, max))
    }

    fn late_after(&self) -> Duration {
        let (min, max) = self.settings.late_after;
        let usual = self.latency.lock().usual_max();
        usual.map_or(max, |usual| (usual * 3).clamp(min, max))
    }

    /// Fails all pending pushes.
    fn fail_all(&self, reason: &str) {
        let waiting = self.queue.lock().take_all();
        for push in waiting {
            // The caller may have stopped waiting.
            let _ = push.respond.send(Err(self.unavailable(reason)));
        }
    }
}
