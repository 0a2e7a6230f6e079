//! Background tasks of a process: bucket sync and readiness tracking.

use ingest::Ingester;
use membership::Membership;
use model::env::Env;
use receiver::Receiver;
use std::{sync::Arc, time::Duration};
use storage::gateway::Gateway;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The longest delay before a failed bucket listing is retried.
const SYNC_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// How often readiness is polled during start-up.
pub(super) const READINESS_PAUSE: Duration = Duration::from_millis(20);

/// How often a receiver checks whether it can take writes.
const WRITES_PAUSE: Duration = Duration::from_millis(250);

/// Returns whether the process is ready to serve.
pub(super) type IsReady = Arc<dyn Fn() -> bool + Send + Sync>;

/// Returns a check that passes once the WAL is replayed, the ring is usable and every channel in `parts` is true.
pub(super) fn readiness(
    ingester: Option<Arc<Ingester>>,
    membership: Option<Arc<Membership>>,
    parts: Vec<watch::Receiver<bool>>,
) -> IsReady {
    Arc::new(move || {
        let part_is_ready = |part: &watch::Receiver<bool>| *part.borrow();
        let ring_is_usable = membership
            .as_ref()
            .is_none_or(|membership| membership.unavailable_reason().is_none());
        let replayed = ingester.as_ref().is_none_or(|ingester| ingester.is_ready());
        ring_is_usable && replayed && parts.iter().all(part_is_ready)
    })
}

/// Returns a channel that turns true shortly after `is_ready` does.
pub(super) fn follow_readiness(is_ready: IsReady, env: &Env, stop: CancellationToken) -> watch::Receiver<bool> {
    let (sender, ready) = watch::channel(is_ready());
    let clock = env.clock.clone();
    let follow = async move {
        while !is_ready() {
            tokio::select! { () = clock.sleep(READINESS_PAUSE) => {}, () = stop.cancelled() => return }
        }
        sender.send_replace(true);
        // Keep the sender alive until shutdown, or late subscribers would see a closed channel.
        stop.cancelled().await;
    };
    env.spawn.service("readiness", Box::pin(follow));
    ready
}

/// Returns a readiness channel that mirrors `started`, but is false while the receiver reports a reason not to be
/// ready. In that state, and whenever it lacks a write quorum, the receiver closes its senders' connections.
pub(super) fn follow_writes(
    mut started: watch::Receiver<bool>,
    writes: Option<(Arc<Membership>, Arc<Receiver>)>,
    env: &Env,
    stop: CancellationToken,
) -> watch::Receiver<bool> {
    let Some((membership, receiver)) = writes else {
        return started;
    };
    let (sender, ready) = watch::channel(*started.borrow());
    let clock = env.clock.clone();
    let follow = async move {
        let mut was_unready = false;
        loop {
            let has_started = *started.borrow_and_update();
            let has_quorum = membership.check_writes();
            let reason = membership.unready_reason().filter(|_| has_started);
            match (&reason, was_unready) {
                (Some(reason), false) => {
                    tracing::warn!(reason, "this node is not ready, and closes its senders' connections")
                }
                (None, true) => tracing::info!("this node is ready again"),
                _ => {}
            }
            was_unready = reason.is_some();
            let is_ready = has_started && reason.is_none();
            receiver.set_closes_connections(!is_ready || !has_quorum);
            sender.send_if_modified(|ready| std::mem::replace(ready, is_ready) != is_ready);
            tokio::select! {
                () = clock.sleep(WRITES_PAUSE) => {}
                Ok(()) = started.changed() => {}
                () = stop.cancelled() => return,
            }
        }
    };
    env.spawn.service("write-readiness", Box::pin(follow));
    ready
}

/// Syncs the gateway with the bucket now and every `interval`. The returned channel turns true after the first
/// successful sync.
pub(super) fn follow_bucket(
    gateway: Arc<Gateway>,
    interval: Duration,
    env: &Env,
    stop: CancellationToken,
) -> watch::Receiver<bool> {
    gateway.expect_sync_every(interval);
    let (sender, synced) = watch::channel(false);
    let clock = env.clock.clone();
    let follow = async move {
        loop {
            let pause = match gateway.refresh().await {
                Ok(report) => {
                    sender.send_replace(true);
                    // This sync used the bucket's manifest, which may be stale, so sync again right away to list the
                    // bucket.
                    if report.from_manifest { Duration::ZERO } else { interval }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot list the bucket; serving the blocks already known");
                    interval.min(SYNC_RETRY_PAUSE)
                }
            };
            tokio::select! { () = clock.sleep(pause) => {}, () = stop.cancelled() => return }
        }
    };
    env.spawn.service("gateway-sync", Box::pin(follow));
    synced
}
