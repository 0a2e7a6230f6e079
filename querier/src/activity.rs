//! The queries that run in this process, and the slow ones that have finished.

use crate::{
    cluster::{Cluster, Topic},
    tenants::TenantSet,
};
use ::http::HeaderMap;
use model::{env::Env, time::Timestamp};
use promql::engine::Times;
use serde::{Deserialize, Serialize};
use std::{
    collections::{HashMap, VecDeque},
    future::ready,
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

/// Maximum number of slow queries that a process remembers. `TENANT_SLOW_MAX` is the limit per tenant.
const SLOW_MAX: usize = 500;
const TENANT_SLOW_MAX: usize = 100;

/// The maximum number of characters of a query's text that are logged and listed.
const TEXT_CHARS_MAX: usize = 2000;

/// Headers that say who sent a query, most of them Grafana's.
const CALLER_HEADERS: [&str; 8] = [
    "x-dashboard-uid",
    "x-panel-id",
    "x-grafana-user",
    "x-grafana-org-id",
    "fromalert",
    "x-rule-uid",
    "x-rule-name",
    "user-agent",
];

/// A query as the API lists it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    id: String,
    #[serde(default)]
    pub(crate) node: String,
    tenant: String,
    query: String,
    start: Timestamp,
    end: Timestamp,
    step_ms: i64,
    caller: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    credential: Option<String>,
    pub(crate) started_at: Timestamp,
    seconds: f64,
    /// Whether the query returned a result; `None` while it is running.
    #[serde(skip_serializing_if = "Option::is_none")]
    succeeded: Option<bool>,
}

/// Requests the running and slow queries of the given tenants, or of all tenants if `None`.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListQueries(pub(crate) Option<String>);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Queries {
    pub(crate) active: Vec<Record>,
    pub(crate) slow: Vec<Record>,
}

impl Topic for ListQueries {
    const NAME: &'static str = "queries";
    type Reply = Queries;
}

/// Cancels a query of these tenants. The reply says whether it was running.
#[derive(Serialize, Deserialize)]
pub(crate) struct CancelQuery {
    pub(crate) tenants: String,
    pub(crate) id: String,
}

impl Topic for CancelQuery {
    const NAME: &'static str = "cancel-query";
    type Reply = bool;
}

struct Active {
    record: Record,
    began: Duration,
    cancel: CancellationToken,
}

/// The registry of running and slow queries. The admission queue bounds the number of running ones.
pub(crate) struct Activity {
    env: Env,
    slow_after: Duration,
    active: Mutex<HashMap<String, Active>>,
    slow: Mutex<VecDeque<Record>>,
}

/// Keeps a query listed. Dropping it logs the query if it was slow.
pub(crate) struct Running<'a> {
    activity: &'a Activity,
    id: String,
    times: Times,
    pub(crate) cancel: CancellationToken,
    /// The numbers of samples and series that the query read. Set once it has succeeded.
    pub(crate) read: Option<(u64, usize)>,
}

impl Activity {
    pub(crate) fn new(env: Env, slow_after: Duration) -> Arc<Self> {
        Arc::new(Self {
            env,
            slow_after,
            active: Mutex::default(),
            slow: Mutex::default(),
        })
    }

    /// Lets the other processes list and cancel the queries of this one.
    pub(crate) fn serve(self: &Arc<Self>, cluster: &Cluster) {
        let this = Arc::clone(self);
        cluster.serve(move |ListQueries(tenants)| ready(Ok(this.list(tenants.as_deref()))));
        let this = Arc::clone(self);
        cluster.serve(move |CancelQuery { tenants, id }| {
            let active = this.active.lock();
            let found = active.get(&id).filter(|query| query.record.tenant == tenants);
            ready(Ok(found.inspect(|query| query.cancel.cancel()).is_some()))
        });
    }

    pub(crate) fn begin(&self, tenants: &TenantSet, text: &str, times: Times, headers: &HeaderMap) -> Running<'_> {
        let (start, end, step_ms) = match times {
            Times::Instant(at) => (at, at, 0),
            Times::Range { start, end, step_ms } => (start, end, step_ms),
        };
        let header = |name: &&str| {
            let value: String = headers.get(*name)?.to_str().ok()?.chars().take(100).collect();
            Some(format!("{name}={value:?}"))
        };
        let (mut active, cancel) = (self.active.lock(), CancellationToken::new());
        let mut number = self.env.rng.next_u64();
        while active.contains_key(&format!("{number:016x}")) {
            number = number.wrapping_add(1);
        }
        let id = format!("{number:016x}");
        let record = Record {
            id: id.clone(),
            node: String::new(),
            tenant: tenants.to_string(),
            query: text.chars().take(TEXT_CHARS_MAX).collect(),
            start,
            end,
            step_ms,
            caller: Vec::from_iter(CALLER_HEADERS.iter().filter_map(header)).join(" "),
            credential: headers
                .get(crate::access::CREDENTIAL_HEADER)
                .map(|name| String::from_utf8_lossy(name.as_bytes()).chars().take(200).collect()),
            started_at: self.env.clock.now(),
            seconds: 0.0,
            succeeded: None,
        };
        let query = Active {
            record,
            began: self.env.clock.monotonic(),
            cancel: cancel.clone(),
        };
        active.insert(id.clone(), query);
        Running {
            activity: self,
            id,
            times,
            cancel,
            read: None,
        }
    }

    fn list(&self, tenants: Option<&str>) -> Queries {
        let now = self.env.clock.monotonic();
        let is_shown = |record: &Record| tenants.is_none_or(|tenants| record.tenant == tenants);
        let running = |query: &Active| Record {
            seconds: now.saturating_sub(query.began).as_secs_f64(),
            ..query.record.clone()
        };
        let active = self.active.lock().values().map(running).filter(is_shown).collect();
        let slow = self
            .slow
            .lock()
            .iter()
            .filter(|record| is_shown(record))
            .cloned()
            .collect();
        Queries { active, slow }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let activity = self.activity;
        let Some(Active { mut record, began, .. }) = activity.active.lock().remove(&self.id) else {
            return;
        };
        let elapsed = activity.env.clock.monotonic().saturating_sub(began);
        if elapsed < activity.slow_after {
            return;
        }
        (record.seconds, record.succeeded) = (elapsed.as_secs_f64(), Some(self.read.is_some()));
        let (samples, series) = self.read.unwrap_or_default();
        tracing::info!(
            tenant = record.tenant,
            query = record.query,
            times = ?self.times,
            seconds = record.seconds,
            samples,
            series,
            answered = self.read.is_some(),
            asker = record.caller,
            credential = record.credential,
            "slow query"
        );
        let mut slow = activity.slow.lock();
        let own = Vec::from_iter((0..slow.len()).filter(|index| slow[*index].tenant == record.tenant));
        if own.len() >= TENANT_SLOW_MAX {
            slow.remove(own[0]);
        } else if slow.len() >= SLOW_MAX {
            slow.pop_front();
        }
        slow.push_back(record);
    }
}
