//! The lifecycle of a push client's sessions: opening, liveness checks and reconnecting.

use super::{Session, Shared, State};
use crate::{
    grpc::{
        causes, describe_status, endpoint,
        identity::{Check, IDENTITY_KEY},
        push_server::{Purpose, RING},
        raw::Raw,
        release,
        standing::Standing,
    },
    push::{MESSAGE_BYTES_MAX, PROTOCOL_VERSION, ServerMessage, read_note, read_server_message, write_ping},
};
use bytes::Bytes;
use futures::{
    StreamExt,
    channel::mpsc::{UnboundedSender, unbounded},
    future::{Either, select},
};
use http::uri::PathAndQuery;
use model::env::within;
use model::{backoff::Backoff, env::Clock};
use std::{
    pin::pin,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};
use tonic::{Code, Request, Status, Streaming, client::Grpc};

/// Keeps a session open until the client is dropped.
pub(super) async fn keep_open(weak: Weak<Shared>, clock: Arc<dyn Clock>) {
    let mut retry = 0;
    loop {
        let Some(shared) = weak.upgrade() else { return };
        let backoff = Backoff::new(shared.settings.pause_first, shared.settings.pause_last);
        let reason = match open(&shared).await {
            Ok((session, messages, standing)) => {
                tracing::info!(peer = shared.address, "push session opened");
                shared.counts.sessions.fetch_add(1, Ordering::Relaxed);
                shared.silent.store(false, Ordering::Relaxed);
                let send = session.send.clone();
                // Fail pushes that were queued after the previous session ended.
                shared.fail_all("the session ended before the response");
                shared.state.send_replace(State::Open(session));
                retry = 0;
                let settings = shared.settings.clone();
                drop(shared);
                listen(&weak, &*clock, &settings, messages, send, standing.as_deref()).await
            }
            Err(reason) => {
                drop(shared);
                reason
            }
        };
        let Some(shared) = weak.upgrade() else { return };
        if !matches!(*shared.state.borrow(), State::Down(_)) {
            match shared.foreign.load(Ordering::Relaxed) {
                true => tracing::info!(
                    peer = shared.address,
                    "the peer offers no push sessions; treating it as Thanos Receive"
                ),
                false => tracing::warn!(peer = shared.address, reason, "push session lost; reconnecting"),
            }
        }
        shared.state.send_replace(State::Down(reason.as_str().into()));
        shared.fail_all(&reason);
        drop(shared);
        clock.sleep(backoff.delay(retry)).await;
        retry = retry.saturating_add(1);
    }
}

/// Connects to the peer, opens a push session and waits for the server's hello message.
async fn open(shared: &Shared) -> Result<(Session, Streaming<Bytes>, Option<Arc<Standing>>), String> {
    let opening = async {
        let connector = shared.settings.security.connector();
        // HTTP/2 keep-alives can be rare, because the session sends its own pings.
        let endpoint = endpoint(&shared.address)?.http2_keep_alive_interval(2 * IDLE_PING_MAX);
        let channel = endpoint.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| causes(&error))?;
        let (send, outgoing) = unbounded();
        let mut grpc = Grpc::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        grpc.ready().await.map_err(|error| causes(&error))?;
        let path = PathAndQuery::from_static(shared.purpose.path());
        let mut request = Request::new(outgoing);
        if let Some(ring) = shared.settings.ring {
            request.metadata_mut().insert(RING, ring.into());
        }
        let response = grpc.streaming(request, path, Raw).await;
        // `Unimplemented` arrives in the response headers, or at the end of the stream if there is a proxy.
        let refused = |status: Status| {
            let is_foreign = status.code() == Code::Unimplemented && shared.purpose == Purpose::Store;
            shared.foreign.store(is_foreign, Ordering::Relaxed);
            describe_status(&status)
        };
        let response = response.map_err(refused)?;
        if !release::is_marked(response.metadata().as_ref())
            && let Err(error) = release::check(channel.clone()).await
        {
            shared.foreign.store(false, Ordering::Relaxed);
            return Err(error.to_string());
        }
        let identity = response.metadata().get(IDENTITY_KEY).map(|value| value.as_bytes());
        let check = shared
            .verifier
            .as_ref()
            .map(|verifier| verifier.verify(&shared.address, identity));
        if let Some(Check::Reject(reason)) = check {
            shared.foreign.store(false, Ordering::Relaxed);
            return Err(reason);
        }
        let mut messages = response.into_inner();
        let hello = messages.message().await.map_err(refused)?;
        shared.foreign.store(false, Ordering::Relaxed);
        let hello = hello.ok_or("the session ended before it began")?;
        let process = match read_server_message(&hello) {
            Ok(ServerMessage::Hello { version, process }) if version >= PROTOCOL_VERSION => process,
            Ok(ServerMessage::Hello { .. }) => return Err(release::TooOld.to_string()),
            Ok(_) => return Err("did not start the session with a hello message".to_owned()),
            Err(error) => return Err(error.to_string()),
        };
        let epoch = shared.epochs.next().ok_or("too many sessions; restart this process")?;
        let process = Some(process).filter(|process| *process != 0);
        Ok((
            Session { epoch, process, send },
            messages,
            (shared.purpose == Purpose::Store)
                .then(|| shared.settings.security.standing().share(&shared.address, channel)),
        ))
    };
    let limit = shared.settings.open_time_max;
    let opened = within(&*shared.clock, limit, opening).await;
    opened.unwrap_or_else(|| Err(format!("no session within {limit:?}")))
}

/// Interval between liveness checks.
const TICK: Duration = Duration::from_millis(200);

/// Silence after which the peer is pinged while a push awaits its response.
const PING_AFTER: Duration = Duration::from_millis(500);

/// All idle sessions of a process together send one ping per this interval, but each session sends at least one per
/// [`IDLE_PING_MAX`].
const IDLE_PING_SPACING: Duration = Duration::from_millis(100);
const IDLE_PING_MAX: Duration = Duration::from_secs(10);

/// Dispatches responses until the session ends, and returns the reason it ended.
async fn listen(
    weak: &Weak<Shared>,
    clock: &dyn Clock,
    settings: &super::PushClientSettings,
    mut messages: Streaming<Bytes>,
    send: UnboundedSender<Bytes>,
    standing: Option<&Standing>,
) -> String {
    let mut last_received = clock.monotonic();
    let mut last_check = last_received;
    // When the outstanding ping was sent.
    let mut ping_sent: Option<Duration> = None;
    let mut tick = clock.sleep(TICK);
    loop {
        let message = match select(messages.next(), &mut tick).await {
            Either::Left((message, _)) => Some(message),
            Either::Right(_) => None,
        };
        let is_tick = message.is_none();
        let Some(shared) = weak.upgrade() else {
            return "no longer needed".to_owned();
        };
        let now = clock.monotonic();
        match message {
            Some(Some(Ok(message))) => {
                last_received = now;
                ping_sent = None;
                shared.silent.store(false, Ordering::Relaxed);
                if let Err(error) = shared.dispatch(&message) {
                    return error;
                }
            }
            Some(Some(Err(status))) => return describe_status(&status),
            Some(None) => return "the peer ended the session".to_owned(),
            None => {}
        }
        if !is_tick && now < last_check + TICK {
            continue;
        }
        last_check = now;
        let pending = shared.oldest_pending_age();
        if let Some(time) = pending.filter(|time| *time > settings.unanswered_max) {
            return format!("did not respond to a push for {time:?}");
        }
        let waited = pending.max(ping_sent.map(|sent| now.saturating_sub(sent)));
        if let Some(standing) = standing {
            (standing.is_congested).store(waited > Some(PING_AFTER), Ordering::Relaxed);
        }
        let ping_at = last_received + pending.map_or_else(|| shared.idle_ping_interval(), |_| PING_AFTER);
        tick = clock.sleep(TICK);
        match ping_sent {
            None if pending.is_none() && now < ping_at => {
                let (wake, due) = (Arc::clone(&shared.wake), clock.sleep(ping_at - now));
                tick = Box::pin(async move { drop(select(pin!(wake.notified()), due).await) });
            }
            None if now >= ping_at => {
                let mut ping = Vec::new();
                write_ping(0, &mut ping);
                ping_sent = Some(now);
                if send.unbounded_send(ping.into()).is_err() {
                    return "the session has ended".to_owned();
                }
            }
            Some(ping_sent) if now.saturating_sub(ping_sent) > settings.silence_max => {
                if !shared.silent.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        peer = shared.address,
                        "does not respond; sending its writes to other nodes"
                    );
                }
                shared.fail_all("does not respond");
                if now.saturating_sub(ping_sent) > settings.session_silence_max {
                    return format!("no response for {:?}", now.saturating_sub(last_received));
                }
            }
            _ => {}
        }
    }
}

impl Shared {
    fn idle_ping_interval(&self) -> Duration {
        // All clients of a process share `epochs`.
        let clients = Arc::strong_count(&self.epochs) as u32 - 1;
        (IDLE_PING_SPACING * clients).clamp(PING_AFTER, IDLE_PING_MAX)
    }

    fn dispatch(&self, message: &[u8]) -> Result<(), String> {
        match read_server_message(message).map_err(|error| error.to_string())? {
            ServerMessage::Outcome { id, result } => {
                let push = self.queue.lock().finish(id, self.clock.monotonic());
                if let Some(push) = push {
                    if result.as_ref().is_ok_and(|outcome| outcome.has_refused_series()) {
                        self.notes.set(&push.tenant, read_note(message));
                    }
                    // The caller may have stopped waiting.
                    let _ = push.respond.send(result);
                }
                Ok(())
            }
            ServerMessage::Pong { .. } => Ok(()),
            ServerMessage::Hello { .. } => Err("sent a second hello message".to_owned()),
        }
    }
}
