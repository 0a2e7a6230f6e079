//! Tenant-fair admission control: limits running and queued requests.
//!
//! A free slot goes to the oldest request of the tenant with the fewest running requests; ties are served round-robin.
//! When the queue is full, the newest request of the tenant with the most queued requests is rejected.

use crate::{
    error::{ErrorKind, Fault},
    tenant::Tenant,
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};
use tokio::sync::oneshot;
use tracing_mutex::parkinglot::{Mutex, MutexGuard};

/// How many reads of rules a process serves at once, unless its limit for other reads is higher.
pub const RULE_SLOTS: usize = 128;

/// Limits the number of running and queued requests.
#[derive(Clone)]
pub struct Gate {
    shared: Arc<Shared>,
}

/// The limits of a [`Gate`].
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Maximum number of running requests. 0 is treated as 1.
    pub running: usize,
    /// Maximum number of running requests per tenant, which keeps slots free for other tenants. 0 disables this limit.
    pub tenant_running: usize,
    /// Maximum number of queued requests.
    pub waiting: usize,
}

struct Shared {
    kind: &'static str,
    bounds: Bounds,
    state: Mutex<State>,
    report: Box<dyn Fn(usize, usize) + Send + Sync>,
}

#[derive(Default)]
struct State {
    running: usize,
    waiting: usize,
    /// Number of slots reserved for tenants that have no running request.
    reserved: usize,
    /// A logical clock that advances when a request is queued or a slot is released. It orders tenants for round-robin.
    turns: u64,
    /// Tenants with a running or queued request. Idle tenants are removed.
    tenants: BTreeMap<Tenant, TenantQueue>,
}

/// The running count and the queue of one tenant.
#[derive(Default)]
struct TenantQueue {
    running: usize,
    /// The tenant's position in the round-robin order: the value of the logical clock `State::turns` when it began to
    /// wait or last released a slot.
    turn: u64,
    waiting: VecDeque<oneshot::Sender<Result<Permit, Full>>>,
}

/// A slot for one running request. Dropping it admits the next queued request.
pub struct Permit {
    shared: Arc<Shared>,
    tenant: Tenant,
}

/// The request was rejected because the queue is full.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("too many concurrent requests: {running} of kind {kind} may run and {waiting} may wait; try again later")]
pub struct Full {
    kind: &'static str,
    running: usize,
    waiting: usize,
}

impl From<Full> for Fault {
    fn from(full: Full) -> Self {
        ErrorKind::Overload.because(full.to_string())
    }
}

impl Gate {
    /// A gate for one kind of request. `report` gets the numbers of running and waiting requests whenever they change.
    pub fn new(kind: &'static str, bounds: Bounds, report: impl Fn(usize, usize) + Send + Sync + 'static) -> Self {
        let running = bounds.running.max(1);
        let tenant_running = match bounds.tenant_running {
            0 => running,
            bound => bound.min(running),
        };
        let shared = Shared {
            kind,
            bounds: Bounds {
                running,
                tenant_running,
                ..bounds
            },
            state: Mutex::default(),
            report: Box::new(report),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Reserves the last `slots` free slots for tenants without a running request, so that a few slow tenants cannot
    /// occupy all slots. Running requests are not affected.
    pub fn reserve(&self, slots: usize) {
        self.shared.state.lock().reserved = slots;
        while self.shared.admit_next(self.shared.state.lock()) {}
    }

    /// Waits for a slot. The future is cancel-safe; the caller is responsible for a timeout.
    pub async fn enter(&self, tenant: &Tenant) -> Result<Permit, Full> {
        let receiver = {
            let (shared, mut state) = (&self.shared, self.shared.state.lock());
            // Taking a free slot does not jump the queue: any request still queued belongs to a tenant that may not use
            // that slot.
            let own = state.tenants.get(tenant).map_or(0, |queue| queue.running);
            if state.has_slot(own, &shared.bounds) {
                return Ok(shared.admit(&mut state, tenant));
            }
            if state.waiting >= shared.bounds.waiting && !state.evict(tenant, shared.full()) {
                return Err(shared.full());
            }
            let (sender, receiver) = oneshot::channel();
            let turn = state.next_turn();
            let queue = state.tenants.entry(tenant.clone()).or_default();
            if queue.waiting.is_empty() {
                queue.turn = turn;
            }
            queue.waiting.push_back(sender);
            state.waiting += 1;
            shared.report_counts(&state);
            receiver
        };
        let mut entry = QueueEntry {
            shared: &self.shared,
            tenant,
            receiver,
        };
        // The sender is dropped unused only when the gate itself is dropped.
        (&mut entry.receiver).await.unwrap_or_else(|_| Err(self.shared.full()))
    }
}

impl Shared {
    /// Counts a request of `tenant` as running and returns its permit.
    fn admit(self: &Arc<Self>, state: &mut State, tenant: &Tenant) -> Permit {
        state.running += 1;
        state.tenants.entry(tenant.clone()).or_default().running += 1;
        self.report_counts(state);
        Permit {
            shared: self.clone(),
            tenant: tenant.clone(),
        }
    }

    /// Releases the slot of a finished request and admits the next one.
    fn release(self: &Arc<Self>, tenant: &Tenant) {
        let mut state = self.state.lock();
        state.running -= 1;
        let turn = state.next_turn();
        if let Some(queue) = state.tenants.get_mut(tenant) {
            (queue.running, queue.turn) = (queue.running - 1, turn);
        }
        state.forget_if_idle(tenant);
        self.admit_next(state);
    }

    /// Admits the next queued request if a slot is free. Returns whether it did.
    fn admit_next(self: &Arc<Self>, mut state: MutexGuard<'_, State>) -> bool {
        let next = state.next_waiting(&self.bounds);
        let turn = next.map(|(tenant, sender)| (self.admit(&mut state, &tenant), sender));
        self.report_counts(&state);
        // Unlock first: if the waiter was just cancelled, its permit is dropped here, which takes the lock again.
        drop(state);
        turn.map(|(permit, sender)| drop(sender.send(Ok(permit)))).is_some()
    }

    fn report_counts(&self, state: &State) {
        (self.report)(state.running, state.waiting);
    }

    fn full(&self) -> Full {
        Full {
            kind: self.kind,
            running: self.bounds.running,
            waiting: self.bounds.waiting,
        }
    }
}

impl State {
    /// Whether a tenant that already has `own` requests running may start another.
    fn has_slot(&self, own: usize, bounds: &Bounds) -> bool {
        let reserved = if own == 0 { 0 } else { self.reserved };
        bounds.running - self.running > reserved && own < bounds.tenant_running
    }

    fn next_turn(&mut self) -> u64 {
        self.turns += 1;
        self.turns
    }

    /// Dequeues the next request to admit, if there is a slot for it.
    fn next_waiting(&mut self, bounds: &Bounds) -> Option<(Tenant, oneshot::Sender<Result<Permit, Full>>)> {
        loop {
            let is_eligible = |queue: &TenantQueue| !queue.waiting.is_empty() && self.has_slot(queue.running, bounds);
            let waiting = self.tenants.iter().filter(|(_, queue)| is_eligible(queue));
            let tenant = waiting
                .min_by_key(|(_, queue)| (queue.running, queue.turn))
                .map(|(tenant, _)| tenant.clone())?;
            let sender = self.tenants.get_mut(&tenant)?.waiting.pop_front()?;
            self.waiting -= 1;
            if !sender.is_closed() {
                return Some((tenant, sender));
            }
            self.forget_if_idle(&tenant);
        }
    }

    /// Makes room for a request of `tenant` by rejecting the newest request of a tenant with a longer queue. Returns
    /// false if there is no such tenant.
    fn evict(&mut self, tenant: &Tenant, full: Full) -> bool {
        let own = self.tenants.get(tenant).map_or(0, |queue| queue.waiting.len());
        let longest = self.tenants.values_mut().max_by_key(|queue| queue.waiting.len());
        let Some(queue) = longest.filter(|queue| queue.waiting.len() > own + 1) else {
            return false;
        };
        let Some(newest) = queue.waiting.pop_back() else {
            return false;
        };
        self.waiting -= 1;
        drop(newest.send(Err(full)));
        true
    }

    fn forget_if_idle(&mut self, tenant: &Tenant) {
        if self
            .tenants
            .get(tenant)
            .is_some_and(|queue| queue.running == 0 && queue.waiting.is_empty())
        {
            self.tenants.remove(tenant);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shared.release(&self.tenant);
    }
}

/// A queued request. Dropping it removes the request from the queue.
struct QueueEntry<'a> {
    shared: &'a Arc<Shared>,
    tenant: &'a Tenant,
    receiver: oneshot::Receiver<Result<Permit, Full>>,
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        self.receiver.close();
        let mut state = self.shared.state.lock();
        if let Some(queue) = state.tenants.get_mut(self.tenant) {
            let before = queue.waiting.len();
            queue.waiting.retain(|sender| !sender.is_closed());
            let gone = before - queue.waiting.len();
            state.waiting -= gone;
        }
        state.forget_if_idle(self.tenant);
        self.shared.report_counts(&state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, future::BoxFuture};

    fn gate(running: usize, waiting: usize) -> Gate {
        bounded(Bounds {
            running,
            tenant_running: 0,
            waiting,
        })
    }

    fn bounded(bounds: Bounds) -> Gate {
        Gate::new("query", bounds, |_, _| {})
    }

    fn tenant(name: &str) -> Tenant {
        Tenant::new(name).unwrap()
    }

    /// Starts a request and asserts that it is queued.
    fn wait(gate: &Gate, name: &str) -> BoxFuture<'static, Result<Permit, Full>> {
        let (gate, tenant) = (gate.clone(), tenant(name));
        let mut waiting = async move { gate.enter(&tenant).await }.boxed();
        assert!((&mut waiting).now_or_never().is_none(), "{name} did not have to wait");
        waiting
    }

    fn enter(gate: &Gate, name: &str) -> Option<Result<Permit, Full>> {
        gate.enter(&tenant(name)).now_or_never()
    }

    #[test]
    fn slots_are_granted_in_arrival_order() {
        let gate = gate(1, 10);
        let first = enter(&gate, "a").unwrap().unwrap();
        let mut second = wait(&gate, "a");
        let mut third = wait(&gate, "a");
        drop(first);
        assert!((&mut third).now_or_never().is_none());
        let second = (&mut second).now_or_never().unwrap().unwrap();
        drop(second);
        assert!((&mut third).now_or_never().unwrap().is_ok());
    }

    #[test]
    fn tenant_with_fewer_running_requests_is_admitted_first() {
        let gate = gate(2, 10);
        let running = [enter(&gate, "a").unwrap().unwrap(), enter(&gate, "a").unwrap().unwrap()];
        let mut flood: Vec<_> = (0..5).map(|_| wait(&gate, "a")).collect();
        let mut other = wait(&gate, "b");
        drop(running);
        let _other = (&mut other)
            .now_or_never()
            .expect("b waits behind the flood of a")
            .unwrap();
        let served: Vec<_> = flood.iter_mut().filter_map(|request| request.now_or_never()).collect();
        assert_eq!(served.len(), 1);
    }

    #[test]
    fn per_tenant_limit_leaves_slots_for_other_tenants() {
        let gate = bounded(Bounds {
            running: 3,
            tenant_running: 2,
            waiting: 10,
        });
        let first = enter(&gate, "a").unwrap().unwrap();
        let second = enter(&gate, "a").unwrap().unwrap();
        let mut third = wait(&gate, "a");
        let other = enter(&gate, "b").unwrap().unwrap();
        let mut fourth = wait(&gate, "a");
        // A slot freed by another tenant does not go to a tenant at its limit.
        drop(other);
        assert!((&mut third).now_or_never().is_none());
        let _other = enter(&gate, "b").unwrap().unwrap();
        drop(first);
        let third = (&mut third).now_or_never().expect("below its bound again").unwrap();
        assert!((&mut fourth).now_or_never().is_none());
        drop((second, third));
        assert!((&mut fourth).now_or_never().is_some());
    }

    #[test]
    fn tenants_with_equal_load_are_admitted_round_robin() {
        let gate = gate(1, 10);
        let running = enter(&gate, "a").unwrap().unwrap();
        let mut flood: Vec<_> = (0..5).map(|_| wait(&gate, "a")).collect();
        let (mut first, mut second) = (wait(&gate, "z"), wait(&gate, "z"));
        drop(running);
        drop((&mut first).now_or_never().expect("z is next").unwrap());
        assert!((&mut second).now_or_never().is_none());
        drop((&mut flood[0]).now_or_never().expect("a is next").unwrap());
        assert!((&mut second).now_or_never().is_some());
    }

    #[test]
    fn reserved_slots_go_only_to_tenants_without_a_running_request() {
        let gate = gate(4, 10);
        gate.reserve(2);
        let _running = ["a", "a", "b"].map(|name| enter(&gate, name).unwrap().unwrap());
        let mut more = [wait(&gate, "a"), wait(&gate, "b")];
        drop(enter(&gate, "c").expect("a slot is left").unwrap());
        assert!(more.iter_mut().all(|request| request.now_or_never().is_none()));
        gate.reserve(0);
        assert!((&mut more[1]).now_or_never().is_some());
    }

    #[test]
    fn full_queue_rejects_requests_of_the_tenant_with_the_most_queued() {
        let gate = gate(1, 4);
        let _running = enter(&gate, "a").unwrap().unwrap();
        let mut flood: Vec<_> = (0..4).map(|_| wait(&gate, "a")).collect();
        assert!(enter(&gate, "a").unwrap().is_err(), "the queue is full");
        let _first = wait(&gate, "b");
        let full = flood.pop().unwrap().now_or_never().unwrap().err().unwrap();
        assert_eq!((full.running, full.waiting), (1, 4));
        let _second = wait(&gate, "b");
        assert!(flood.pop().unwrap().now_or_never().unwrap().is_err());
        assert!(enter(&gate, "b").unwrap().is_err(), "both have two waiting now");
    }

    #[test]
    fn cancelled_request_releases_its_queue_entry_and_slot() {
        let gate = gate(1, 1);
        let running = enter(&gate, "a").unwrap().unwrap();
        drop(wait(&gate, "a"));
        let granted = wait(&gate, "a");
        drop(running);
        // This request was granted a permit but never polled again.
        drop(granted);
        let inside = {
            let state = gate.shared.state.lock();
            (state.running, state.waiting, state.tenants.len())
        };
        assert_eq!(inside, (0, 0, 0));
        assert!(enter(&gate, "b").unwrap().is_ok());
    }

    #[test]
    fn report_callback_receives_running_and_queued_counts() {
        let seen = Arc::new(Mutex::new((0, 0)));
        let (last, bounds) = (seen.clone(), gate(1, 1).shared.bounds);
        let gate = Gate::new("query", bounds, move |running, waiting| {
            *last.lock() = (running, waiting)
        });
        let requests = (enter(&gate, "a"), wait(&gate, "a"));
        assert_eq!(*seen.lock(), (1, 1));
        drop(requests);
        assert_eq!(*seen.lock(), (0, 0));
    }
}
