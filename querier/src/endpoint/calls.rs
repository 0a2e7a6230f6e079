//! Lets all requests of a query to one process share a gRPC call: those for data versions, and the sessions of all
//! selectors and parts.

use model::tenant::Tenant;
use proto::thanos::{CallSession, ReadCall};
use std::{collections::BTreeMap, sync::Arc};
use tracing_mutex::parkinglot::Mutex;

/// The open calls by endpoint and tenant. The key ends with the memory address of the endpoint's name, because two
/// endpoints at one network address may verify their peer differently. That address comes last, so that calls close in
/// a reproducible order.
type Calls = Mutex<BTreeMap<(Arc<str>, Tenant, usize), Arc<ReadCall>>>;

tokio::task_local! {
    static CALLS: Arc<Calls>;
}

/// Runs `work` in a scope whose requests share gRPC calls. The calls close when `work` ends. A nested scope uses the
/// calls of the outer scope.
pub(crate) fn sharing_calls<F: Future>(work: F) -> impl Future<Output = F::Output> {
    CALLS.scope(CALLS.try_with(Arc::clone).unwrap_or_default(), work)
}

/// Opens a session on the current query's call to `endpoint`, or else with `start`.
pub(super) fn session(endpoint: &Arc<str>, tenant: &Tenant, start: impl Fn() -> CallSession) -> CallSession {
    let join = |calls: &Arc<Calls>| {
        let (mut calls, key) = (
            calls.lock(),
            (endpoint.clone(), tenant.clone(), endpoint.as_ptr().addr()),
        );
        calls.get(&key).and_then(ReadCall::session).unwrap_or_else(|| {
            let session = start();
            calls.insert(key, session.call());
            session
        })
    };
    CALLS.try_with(join).unwrap_or_else(|_| start())
}
