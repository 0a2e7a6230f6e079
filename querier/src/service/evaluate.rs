//! Runs a PromQL query within its admission slot, memory pools and timeout.
//!
//! Series are loaded on async threads and evaluated on blocking ones. A disconnect or timeout cancels the evaluation,
//! and the slot is freed only when it has stopped.

use super::gate::{Full, Gate, Permit};
use crate::{
    endpoint::sharing_calls,
    guards::{CancelOnDrop, ClaimAccount},
    limits::{Exceeded, Limits, Purpose},
    settings::QuerierSettings,
    usage::Observer,
};
use futures::future::{Either, select};
use hashbrown::HashMap;
use model::{
    env::Env,
    matcher::compiles_quickly,
    quota::{self, Hold, Refusal},
    select::{Account, Select, SelectError},
    tenant::Tenant,
};
use promql::engine::{Cancel, Claim, Engine, Pool, Prepared, Query, QueryError, QueryResult, Runner, SAMPLE_BYTES};
use std::{
    future::Future,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::sync::oneshot;
use tracing::{Instrument as _, trace_span};
use tracing_mutex::parkinglot::Mutex;

/// The maximum length of the query text that is recorded in a trace span.
const TRACED_BYTES_MAX: usize = 2048;

/// How long after its deadline an evaluation may take to stop, before the client gets a timeout without waiting for it.
const CANCEL_GRACE: Duration = Duration::from_secs(1);

/// Estimated memory per byte of an expression while it is parsed, planned or printed. `STRING_BYTES_PER_BYTE` applies
/// instead to bytes in strings, comments and white space.
const SYNTAX_BYTES_PER_BYTE: usize = 256;
const STRING_BYTES_PER_BYTE: usize = 16;

/// Charges the current read for the memory of an expression's syntax trees. Regular expressions are charged separately
/// when they are compiled.
pub(crate) fn hold_syntax(text: &str) -> Result<Hold, Refusal> {
    let bytes = syntax_bytes(text).map(|(_, is_syntax)| match is_syntax {
        true => SYNTAX_BYTES_PER_BYTE,
        false => STRING_BYTES_PER_BYTE,
    });
    Hold::of(bytes.sum())
}

/// Each byte of an expression, and whether it is outside strings, comments and white space.
pub(crate) fn syntax_bytes(text: &str) -> impl Iterator<Item = (u8, bool)> {
    let (mut quote, mut is_escaped, mut is_comment) = (None, false, false);
    text.bytes().map(move |byte| {
        match (quote, byte) {
            _ if is_comment => is_comment = byte != b'\n' && byte != b'\r',
            (Some(_), _) if is_escaped => is_escaped = false,
            (Some(open), b'\\') => is_escaped = open != b'`',
            (Some(open), _) => quote = quote.filter(|_| byte != open),
            (None, b'"' | b'\'' | b'`') => quote = Some(byte),
            (None, _) => is_comment = byte == b'#',
        }
        (byte, quote.is_none() && !is_comment && !byte.is_ascii_whitespace())
    })
}

/// The most retries of a query, each after a different corruption was found.
const TRIES_MAX: usize = 8;

/// Evaluates queries within the concurrency, memory and time limits.
pub(crate) struct Evaluator {
    env: Env,
    engine: Engine,
    queries: Gate,
    /// Rules have slots of their own, so that they neither wait for dashboards nor make those wait.
    rules: Gate,
    /// The pools that limit how many samples concurrent queries hold in memory; `None` if only the memory quota limits
    /// that.
    pools: Option<Pools>,
}

/// The sample pools that bound all queries together, and those of each tenant.
struct Pools {
    all: Arc<Pool>,
    tenant_samples_max: usize,
    /// The pools of the tenants with a running query.
    tenants: Mutex<HashMap<Tenant, Weak<Pool>>>,
}

impl Pools {
    /// Creates pools for `samples_max` samples. One tenant gets half, but at least enough for one maximal query.
    fn new(samples_max: usize, query_samples_max: usize) -> Self {
        Self {
            all: Pool::new("this process", samples_max),
            tenant_samples_max: (samples_max / 2).max(query_samples_max).min(samples_max),
            tenants: Mutex::default(),
        }
    }

    fn of(&self, tenant: &Tenant) -> Arc<Pool> {
        let mut tenants = self.tenants.lock();
        if let Some(pool) = tenants.get(tenant).and_then(Weak::upgrade) {
            return pool;
        }
        tenants.retain(|_, pool| pool.strong_count() > 0);
        let pool = Pool::new(format!("tenant {}", tenant.as_str()), self.tenant_samples_max);
        tenants.insert(tenant.clone(), Arc::downgrade(&pool));
        pool
    }
}

/// A query result with its timings.
pub(crate) struct Evaluated {
    pub(crate) result: QueryResult,
    pub(crate) spent: Timings,
    /// See [`Limits::share`].
    pub(crate) limit_share: f64,
}

/// The time that a query spent in each phase.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Timings {
    /// Time waiting in the queue.
    pub(crate) queued: Duration,
    /// Time parsing and loading series.
    pub(crate) prepared: Duration,
    /// Time evaluating.
    pub(crate) evaluated: Duration,
}

/// The reason why a query has no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EvaluateError {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(transparent)]
    Full(#[from] Full),
}

impl Evaluator {
    /// Creates an evaluator whose queries together hold at most `samples_max` samples.
    pub(crate) fn new(env: Env, engine: Engine, (queries, rules): (Gate, Gate), samples_max: usize) -> Self {
        let options = engine.options();
        // Pools also count bytes, converted to the equivalent number of samples.
        let query_samples_max = options.samples_max.saturating_add(options.bytes_max / SAMPLE_BYTES);
        let pools = (samples_max < usize::MAX).then(|| Pools::new(samples_max, query_samples_max));
        Self {
            env,
            engine,
            queries,
            rules,
            pools,
        }
    }

    /// Returns an empty memory reservation in the query pools of `tenant`, for a response that is not a PromQL result.
    pub(crate) fn claim(&self, tenant: &Tenant) -> Claim {
        Claim::new(self.pools_of(tenant))
    }

    fn pools_of(&self, tenant: &Tenant) -> Vec<Arc<Pool>> {
        let pools = self.pools.iter();
        pools.flat_map(|pools| [pools.all.clone(), pools.of(tenant)]).collect()
    }

    /// Returns the time span that `query` covers, or `None` if it is invalid. Call this only for a query that [compiles
    /// quickly](compiles_quickly).
    pub(crate) fn span_ms(&self, query: &Query) -> Option<i64> {
        Some(self.engine.prepare(query).ok()?.span_ms())
    }

    /// Returns an account that charges the query memory for what sources buffer during a request other than PromQL.
    pub(crate) fn account(&self, tenant: &Tenant) -> Arc<dyn Account> {
        Arc::new(ClaimAccount::new(self.claim(tenant)))
    }

    /// Evaluates `query` over `source` within `timeout`. A source that hits a corrupt chunk avoids it from then on, so
    /// the query is retried as long as each attempt finds a different corruption.
    pub(crate) async fn run(
        &self,
        tenant: &Tenant,
        source: &dyn Select,
        query: Query,
        (timeout, limits): (Duration, &Limits),
        observer: Option<&Observer>,
    ) -> Result<Evaluated, EvaluateError> {
        let started = self.env.clock.monotonic();
        let span = trace_span!(
            target: "spans",
            "query",
            tenant = tenant.as_str(),
            promql = &query.text[..query.text.floor_char_boundary(TRACED_BYTES_MAX)]
        );
        let _syntax = hold_syntax(&query.text).map_err(QueryError::from)?;
        if let (Purpose::Rule, Some(lease)) = (limits.purpose, quota::current()) {
            lease.mark_for_rule();
        }
        let mut known = Vec::new();
        loop {
            let spent = self.env.clock.monotonic().saturating_sub(started);
            let left = timeout.saturating_sub(spent);
            let attempt = self.run_once(tenant, source, query.clone(), (left, limits), observer);
            match attempt.instrument(span.clone()).await {
                Err(EvaluateError::Query(QueryError::Select(SelectError::Corrupt(text))))
                    if known.len() < TRIES_MAX && !known.contains(&text) =>
                {
                    known.push(text);
                }
                evaluated => return evaluated,
            }
        }
    }

    async fn run_once(
        &self,
        tenant: &Tenant,
        source: &dyn Select,
        query: Query,
        (timeout, limits): (Duration, &Limits),
        observer: Option<&Observer>,
    ) -> Result<Evaluated, EvaluateError> {
        let started = self.env.clock.monotonic();
        let deadline = started + timeout;
        let (prepared, early_permit) = match compiles_quickly(&query.text) {
            // Parse before queueing, so that a syntax error is reported at once.
            true => (prepare(&self.engine, &query, observer)?, None),
            false => {
                let early_permit = self.enter(tenant, limits.purpose, deadline).await?;
                let (prepared, early_permit) = self
                    .prepare_blocking(query, observer.cloned(), early_permit, deadline)
                    .await?;
                (prepared, Some(early_permit))
            }
        };
        limits.check_span(prepared.span_ms()).map_err(exceeded)?;
        let prepared = self.pools_of(tenant).into_iter().fold(prepared, Prepared::within);
        let parsed = self.env.clock.monotonic();
        let permit = match early_permit {
            Some(permit) => permit,
            None => self.enter(tenant, limits.purpose, deadline).await?,
        };
        let entered = self.env.clock.monotonic();
        let clock = self.env.clock.clone();
        let cancel = Cancel::new(move || clock.monotonic() >= deadline);
        let _stop_when_dropped = CancelOnDrop(cancel.clone());
        let spawn = self.env.spawn.clone();
        let runner = Runner::new(cancel.clone(), move |work| {
            spawn.blocking("query", Box::new(quota::inherit_blocking(work)))
        });
        let loaded = self.until(deadline, sharing_calls(prepared.load_on(source, &runner)));
        let loaded = loaded.instrument(trace_span!(target: "spans", "select")).await;
        let loaded = loaded.ok_or_else(|| timed_out("expression evaluation"))??;
        let loaded_at = self.env.clock.monotonic();

        let (sender, receiver) = oneshot::channel();
        let work = self.env.spawn.blocking(
            "query",
            Box::new(quota::inherit_blocking(move || {
                let result = loaded.evaluate(&cancel);
                drop(permit);
                // The caller may have stopped waiting; the result is then dropped.
                let _ = sender.send(result);
            })),
        );
        let outcome = self.until(deadline + CANCEL_GRACE, async {
            work.await;
            receiver.await
        });
        let result = match outcome.instrument(trace_span!(target: "spans", "evaluate")).await {
            Some(Ok(result)) => result?,
            Some(Err(_)) => return Err(QueryError::Internal("the evaluation panicked".into()).into()),
            None => return Err(timed_out("expression evaluation").into()),
        };
        let spent = Timings {
            queued: entered.saturating_sub(parsed),
            prepared: parsed.saturating_sub(started) + loaded_at.saturating_sub(entered),
            evaluated: self.env.clock.monotonic().saturating_sub(loaded_at),
        };
        Ok(Evaluated {
            result,
            spent,
            limit_share: limits.share(),
        })
    }

    /// Waits for a permit until `deadline`.
    async fn enter(&self, tenant: &Tenant, purpose: Purpose, deadline: Duration) -> Result<Permit, EvaluateError> {
        let gate = match purpose {
            Purpose::Query => &self.queries,
            Purpose::Rule => &self.rules,
        };
        let permit = self.until(deadline, gate.enter(tenant));
        let permit = permit.instrument(trace_span!(target: "spans", "queue")).await;
        Ok(permit.ok_or_else(|| timed_out("query queue"))??)
    }

    /// Parses a query on a blocking thread, since thousands of expressions can take seconds. The thread holds the
    /// permit, so that it is released only when parsing ends, even if the caller stops waiting.
    async fn prepare_blocking(
        &self,
        query: Query,
        observer: Option<Observer>,
        permit: Permit,
        deadline: Duration,
    ) -> Result<(Prepared, Permit), EvaluateError> {
        let engine = self.engine.clone();
        let work = quota::offload(&*self.env.spawn, "parse", move || {
            (prepare(&engine, &query, observer.as_ref()), permit)
        });
        match self.until(deadline, work).await {
            Some(Some((prepared, permit))) => Ok((prepared?, permit)),
            Some(None) => Err(QueryError::Internal("reading the query panicked".into()).into()),
            None => Err(timed_out("expression parsing").into()),
        }
    }

    /// Returns the output of `work`, or `None` if it is not ready by `deadline`.
    async fn until<T>(&self, deadline: Duration, work: impl Future<Output = T> + Send) -> Option<T> {
        let left = deadline.saturating_sub(self.env.clock.monotonic());
        match select(pin!(work), self.env.clock.sleep(left)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}

impl QuerierSettings {
    /// The options of the PromQL engine that these settings give.
    pub fn engine_options(&self) -> promql::engine::EngineOptions {
        super::engine_options(self)
    }
}

/// Parses and plans a query, and records what it reads.
fn prepare(engine: &Engine, query: &Query, observer: Option<&Observer>) -> Result<Prepared, QueryError> {
    let expr = engine.parse(&query.text)?;
    if let Some(observer) = observer {
        observer.query(query, &expr);
    }
    engine.prepare_parsed(query, expr)
}

fn exceeded(exceeded: Exceeded) -> QueryError {
    QueryError::execution(exceeded.0)
}

fn timed_out(phase: &str) -> QueryError {
    QueryError::Timeout(phase.to_owned())
}
