//! The life of the sessions of a push client: opened, watched for silence, given up, opened again.

use super::{Session, Shared, State};
use crate::{
    grpc::{
        causes, endpoint,
        identity::{Check, IDENTITY_KEY},
        push_server::{PATH, RING},
        raw::Raw,
        said,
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
use model::env::Clock;
use std::{
    future::Future,
    pin::pin,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};
use tonic::{Code, Request, Status, Streaming, client::Grpc};

/// What `future` gives, unless it takes longer than `limit`.
pub(super) async fn within<T>(clock: &dyn Clock, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    match select(pin!(future), clock.sleep(limit)).await {
        Either::Left((value, _)) => Some(value),
        Either::Right(_) => None,
    }
}

/// Keeps a session open until the client is dropped.
pub(super) async fn keep_open(weak: Weak<Shared>, clock: Arc<dyn Clock>) {
    let mut pause = None;
    loop {
        let Some(shared) = weak.upgrade() else { return };
        let (first, last) = (shared.settings.pause_first, shared.settings.pause_last);
        let reason = match open(&shared).await {
            Ok((session, messages)) => {
                tracing::info!(peer = shared.address, "push session opened");
                shared.counts.sessions.fetch_add(1, Ordering::Relaxed);
                shared.silent.store(false, Ordering::Relaxed);
                let send = session.send.clone();
                // What came too late for the end of the session before.
                shared.fail_all("the session ended before the response");
                shared.state.send_replace(State::Open(session));
                pause = None;
                let settings = shared.settings.clone();
                drop(shared);
                listen(&weak, &*clock, &settings, messages, send).await
            }
            Err(reason) => {
                drop(shared);
                reason
            }
        };
        let Some(shared) = weak.upgrade() else { return };
        if !matches!(*shared.state.borrow(), State::Away(_)) {
            tracing::warn!(peer = shared.address, reason, "push session lost; reconnecting");
        }
        shared.state.send_replace(State::Away(reason.as_str().into()));
        shared.fail_all(&reason);
        drop(shared);
        let next = pause.map_or(first, |pause: Duration| (pause * 2).min(last));
        pause = Some(next);
        clock.sleep(next).await;
    }
}

/// Opens a session and waits for its hello.
async fn open(shared: &Shared) -> Result<(Session, Streaming<Bytes>), String> {
    let opening = async {
        let connector = shared.settings.security.connector();
        let channel = endpoint(&shared.address)?.connect_with_connector(connector).await;
        let channel = channel.map_err(|error| causes(&error))?;
        let (send, outgoing) = unbounded();
        let mut grpc = Grpc::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        grpc.ready().await.map_err(|error| causes(&error))?;
        let path = PathAndQuery::from_static(PATH);
        let mut request = Request::new(outgoing);
        if let Some(ring) = shared.settings.ring {
            request.metadata_mut().insert(RING, ring.into());
        }
        let answer = grpc.streaming(request, path, Raw).await;
        // A server says so at once, or, when something stands before it, with the end of the stream.
        let refused = |status: Status| {
            let is_foreign = status.code() == Code::Unimplemented;
            shared.foreign.store(is_foreign, Ordering::Relaxed);
            said(&status)
        };
        let response = answer.map_err(refused)?;
        let identity = response.metadata().get(IDENTITY_KEY).map(|value| value.as_bytes());
        // Older versions check the ring themselves.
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
            Ok(ServerMessage::Hello { version, .. }) => {
                return Err(format!("uses protocol version {version}, expected {PROTOCOL_VERSION}"));
            }
            Ok(_) => return Err("did not start the session with a hello message".to_owned()),
            Err(error) => return Err(error.to_string()),
        };
        let life = shared.lives.next().ok_or("too many sessions; restart this process")?;
        let process = Some(process).filter(|process| *process != 0);
        Ok((Session { life, process, send }, messages))
    };
    let limit = shared.settings.open_time_max;
    let opened = within(&*shared.clock, limit, opening).await;
    opened.unwrap_or_else(|| Err(format!("no session within {limit:?}")))
}

/// Whether the error of a connection attempt shows that no process runs at the address. The resolver's errors have no
/// kind, so this goes by the messages of glibc, musl and macOS.
pub(super) fn means_absent(reason: &str) -> bool {
    let signs = [
        "connection refused",
        "name or service not known",
        "no address associated",
        "name does not resolve",
        "name has no usable address",
        "nodename nor servname",
    ];
    let reason = reason.to_ascii_lowercase();
    signs.iter().any(|sign| reason.contains(sign))
}

/// How often silence is looked at.
const TICK: Duration = Duration::from_millis(200);

/// Silence after which the peer is asked for a sign of life.
const PING_AFTER: Duration = Duration::from_millis(500);

/// Hands answers to those who wait, until the session ends; gives the reason.
async fn listen(
    weak: &Weak<Shared>,
    clock: &dyn Clock,
    settings: &super::PushClientSettings,
    mut messages: Streaming<Bytes>,
    send: UnboundedSender<Bytes>,
) -> String {
    let mut heard = clock.monotonic();
    // When a sign of life was asked for, as long as none came.
    let mut asked: Option<Duration> = None;
    let mut tick = clock.sleep(TICK);
    loop {
        let message = match select(messages.next(), &mut tick).await {
            Either::Left((message, _)) => Some(message),
            Either::Right(_) => {
                tick = clock.sleep(TICK);
                None
            }
        };
        let Some(shared) = weak.upgrade() else {
            return "no longer needed".to_owned();
        };
        let now = clock.monotonic();
        match message {
            Some(Some(Ok(message))) => {
                heard = now;
                asked = None;
                shared.silent.store(false, Ordering::Relaxed);
                if let Err(error) = shared.dispatch(&message) {
                    return error;
                }
            }
            Some(Some(Err(status))) => return said(&status),
            Some(None) => return "the peer ended the session".to_owned(),
            None => {}
        }
        if let Some(time) = shared.unanswered_for().filter(|time| *time > settings.unanswered_max) {
            return format!("did not respond to a push for {time:?}");
        }
        match asked {
            None if now.saturating_sub(heard) > PING_AFTER => {
                let mut ping = Vec::new();
                write_ping(0, &mut ping);
                asked = Some(now);
                if send.unbounded_send(ping.into()).is_err() {
                    return "the session has ended".to_owned();
                }
            }
            Some(asked) if now.saturating_sub(asked) > settings.silence_max => {
                if !shared.silent.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        peer = shared.address,
                        "does not respond; sending its writes to other nodes"
                    );
                }
                shared.fail_all("does not respond");
                if now.saturating_sub(asked) > settings.session_silence_max {
                    return format!("no response for {:?}", now.saturating_sub(heard));
                }
            }
            _ => {}
        }
    }
}

impl Shared {
    fn dispatch(&self, message: &[u8]) -> Result<(), String> {
        match read_server_message(message).map_err(|error| error.to_string())? {
            ServerMessage::Outcome { id, result } => {
                let push = self.queue.lock().finish(id, self.clock.monotonic());
                if let Some(push) = push {
                    if result.as_ref().is_ok_and(|outcome| outcome.has_refused_series()) {
                        self.notes.set(&push.tenant, read_note(message));
                    }
                    // Whoever waited may have gone.
                    let _ = push.answered.send(result);
                }
                Ok(())
            }
            ServerMessage::Pong { .. } => Ok(()),
            ServerMessage::Hello { .. } => Err("sent a second hello message".to_owned()),
        }
    }
}
