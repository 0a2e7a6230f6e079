//! The queue of pushes to one peer that have no response yet.
//!
//! A session is one ordered stream, so each message delays all later ones. Each tenant may therefore have only a
//! limited number of bytes in flight. Its further messages wait here while those of other tenants are sent.

use bytes::Bytes;
use futures::channel::{mpsc::UnboundedSender, oneshot};
use model::{
    memory::{Budget, Charge, Consumer, Demand},
    push::{PushError, WriteOutcome},
    tenant::Tenant,
};
use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

/// A push that is awaiting its response. It stays queued after its caller gives up, because its message still uses
/// memory and its age shows how slow the peer is.
pub(super) struct Waiting {
    pub(super) tenant: Tenant,
    /// The time at which the message was sent, or at which it was queued if it is still held back.
    pub(super) since: Duration,
    /// Size of the message in bytes.
    pub(super) bytes: usize,
    pub(super) respond: oneshot::Sender<Result<WriteOutcome, PushError>>,
}

#[derive(Default)]
struct TenantQueue {
    /// Total bytes of the tenant's pending pushes. `sent_bytes` counts only those already sent.
    bytes: usize,
    sent_bytes: usize,
    held: VecDeque<(u64, Bytes, UnboundedSender<Bytes>)>,
}

pub(super) struct Queue {
    waiting: BTreeMap<u64, Waiting>,
    tenants: HashMap<Tenant, TenantQueue>,
    charge: Charge,
    bytes_max: usize,
    /// Limit on a tenant's bytes in flight: its next message is sent only while it has fewer.
    window_bytes: usize,
}

impl Queue {
    pub(super) fn new(bytes_max: usize, window_bytes: usize, memory: &Arc<Budget>) -> Self {
        Self {
            waiting: BTreeMap::new(),
            tenants: HashMap::new(),
            charge: memory.charge(Consumer::Writes),
            bytes_max,
            window_bytes,
        }
    }

    /// Queues a message, and sends it on `stream` once the tenant has fewer than `window_bytes` in flight. Fails if the
    /// session has ended or the queue is full.
    pub(super) fn push(
        &mut self,
        id: u64,
        push: Waiting,
        message: Bytes,
        stream: &UnboundedSender<Bytes>,
    ) -> Result<(), String> {
        if stream.is_closed() {
            return Err("the session has ended".to_owned());
        }
        let before = self.tenants.get(&push.tenant).map_or(0, |queue| queue.bytes);
        let (own, all) = (before + push.bytes, self.charge.bytes() + push.bytes);
        let (budget, others) = (self.charge.budget(), all - own);
        // An empty queue accepts a message even if it exceeds the limit derived from a small memory budget.
        let max = match others == 0 && before == 0 {
            true => self.bytes_max,
            false => self.bytes_max.min(budget.share(Consumer::Writes) / 4),
        };
        // A tenant that already has over a sixteenth of the limit queued may not use the last quarter, which is kept
        // for other tenants.
        let max = if before > max / 16 { max - max / 4 } else { max };
        if all > max {
            return Err(format!("{all} bytes are queued for it, the limit is {max}"));
        }
        self.charge
            .try_grow(Demand::Write, push.bytes)
            .map_err(|error| error.to_string())?;
        let (tenant, now) = (push.tenant.clone(), push.since);
        let queue = self.tenants.entry(tenant.clone()).or_default();
        queue.bytes = own;
        queue.held.push_back((id, message, stream.clone()));
        self.waiting.insert(id, push);
        self.release(&tenant, now);
        Ok(())
    }

    /// Sends the tenant's held-back messages until its bytes in flight reach `window_bytes`.
    fn release(&mut self, tenant: &Tenant, now: Duration) {
        let Some(queue) = self.tenants.get_mut(tenant) else {
            return;
        };
        while queue.sent_bytes < self.window_bytes
            && let Some((id, message, stream)) = queue.held.pop_front()
        {
            let Some(push) = self.waiting.get_mut(&id) else {
                continue;
            };
            queue.sent_bytes += push.bytes;
            push.since = now;
            // A send error can be ignored: when the session ends, all its pushes are failed.
            let _ = stream.unbounded_send(message);
        }
        if queue.bytes == 0 {
            self.tenants.remove(tenant);
        }
    }

    /// Removes the push `id` after its response has arrived, and sends the tenant's held-back messages while it has
    /// fewer than `window_bytes` in flight.
    pub(super) fn finish(&mut self, id: u64, now: Duration) -> Option<Waiting> {
        let push = self.waiting.remove(&id)?;
        self.charge.shrink(push.bytes);
        if let Some(queue) = self.tenants.get_mut(&push.tenant) {
            queue.bytes -= push.bytes;
            queue.sent_bytes = queue.sent_bytes.saturating_sub(push.bytes);
        }
        self.release(&push.tenant, now);
        Some(push)
    }

    /// Returns when the oldest pending push was sent or queued.
    pub(super) fn oldest(&self) -> Option<Duration> {
        self.waiting.first_key_value().map(|(_, push)| push.since)
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Waiting> + use<> {
        self.tenants.clear();
        self.charge.set(0);
        mem::take(&mut self.waiting).into_values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, StreamExt, channel::mpsc::unbounded};

    #[test]
    fn one_tenants_backlog_neither_delays_nor_rejects_another_tenant() {
        let memory = Budget::new(512 << 20);
        let (mut queue, (stream, mut sent)) = (Queue::new(64 << 20, 1 << 20, &memory), unbounded());
        let push = |queue: &mut Queue, id: u8, tenant: &str, bytes: usize| {
            let (tenant, since, respond) = (Tenant::new(tenant).unwrap(), Duration::ZERO, oneshot::channel().0);
            let push = Waiting {
                tenant,
                since,
                bytes,
                respond,
            };
            queue.push(id.into(), push, vec![id].into(), &stream).is_ok()
        };
        let mut sent = || Vec::from_iter(std::iter::from_fn(|| Some(sent.next().now_or_never()??[0])));
        let queued = (0..100).filter(|id| push(&mut queue, *id, "noisy", 1 << 20)).count();
        assert_eq!((queued, memory.charged(Consumer::Writes)), (14, 14 << 20));
        assert!((100..103).all(|id| push(&mut queue, id, "quiet", 100_000)));
        assert_eq!(sent(), [0, 100, 101, 102]);
        queue.finish(0, Duration::from_secs(1)).unwrap();
        assert_eq!((sent(), queue.oldest()), (vec![1], Some(Duration::from_secs(1))));
        assert_eq!((queue.take_all().count(), memory.used()), (16, 0));
    }
}
