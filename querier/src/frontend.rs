//! The query frontend: splits range queries, caches their results, and merges identical concurrent ones.
//!
//! It sits above a `Backend`, which is the local evaluator or a remote Prometheus API. A query is divided into
//! *cells*, runs of consecutive steps that are cached separately. A cell's key includes the *version* of the data it
//! read: a value that the sources report for every query and that changes with the data, so late samples and deletions
//! take effect at once. Whenever joining cells might not give exactly the result of one evaluation, the query is
//! evaluated whole instead.

mod reach;
mod grid;
mod cell;
mod merge;
mod lru;
mod redis;
mod cache;

pub(crate) use cell::{Cutter, PointKind, time_of};
pub(crate) use grid::CELLS_MAX;
pub(crate) use lru::{Key, Lru};
pub(crate) use merge::Merged;
pub(crate) use reach::Reach;
pub use redis::{REDIS_EXPIRY, RedisUrl};

use bytes::Bytes;
use cache::Cache;
use cell::Cell;
use futures::{StreamExt as _, stream};
use grid::Grid;
use model::{
    env::Env,
    quota,
    select::Account,
    time::{TimeRange, Timestamp},
};
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use sha2::{Digest as _, Sha256};
use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::sync::OnceCell;
use tokio_rustls::rustls::ClientConfig;
use tracing_mutex::parkinglot::Mutex;

/// The size limit of a split query's result. A query with a larger result is evaluated whole, streamed and not cached.
pub(crate) const RESULT_BYTES_MAX: usize = 64 << 20;

/// The minimum age of the data that a cached part of a result may depend on. A part with newer data would be
/// invalidated by the next write.
const SETTLED_MS: i64 = 60_000;

/// After its parts could not be joined, a query is evaluated whole for this long.
const WHOLE_PERIOD: Duration = Duration::from_secs(300);

/// Replaces [`WHOLE_PERIOD`] if the data versions were unknown, since an outage is then the likely cause.
const OUTAGE_WHOLE_PERIOD: Duration = Duration::from_secs(60);

/// The memory limit of the set that remembers which queries cannot be split.
const WHOLE_BYTES_MAX: usize = 1 << 20;

/// How the frontend splits and caches.
#[derive(Debug, Clone)]
pub struct FrontendSettings {
    /// Range queries longer than this are evaluated in parts. Zero disables splitting by length.
    pub split_interval: Duration,
    /// The most parts of one query. Parts get longer to stay within it.
    pub parts_max: usize,
    /// The maximum number of parts of one query that run at the same time.
    pub parallelism: usize,
    /// Whether start and end are rounded down to multiples of the step.
    pub align_with_step: bool,
    /// Size of the in-memory cache; 0 disables it.
    pub cache_bytes: usize,
    /// A cache that several processes share.
    pub redis: Option<RedisUrl>,
    /// The namespace of the Redis keys. Only processes with the same namespace share entries.
    pub redis_namespace: String,
    /// How a `rediss://` server is verified. Without it, connecting to one fails.
    pub redis_tls: Option<Arc<ClientConfig>>,
    /// How long results are reused if a source cannot report changes; zero does not cache them.
    pub foreign_ttl: Duration,
    /// If a source cannot report changes, results that read data younger than this are not cached.
    pub foreign_freshness: Duration,
}

impl Default for FrontendSettings {
    fn default() -> Self {
        Self {
            split_interval: Duration::from_secs(24 * 3600),
            // Use few parts by default: each part repeats the series lookups, and the local evaluator already uses
            // every core.
            parts_max: 4,
            parallelism: 4,
            align_with_step: false,
            cache_bytes: 128 << 20,
            redis: None,
            redis_namespace: String::new(),
            redis_tls: None,
            foreign_ttl: Duration::ZERO,
            foreign_freshness: Duration::from_secs(600),
        }
    }
}

/// The data versions that the sources report, one for each separately cached run of steps (cell) of a query.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(tag = "state", content = "versions", rename_all = "lowercase")]
pub(crate) enum Versions {
    /// One version string per range of steps. A version changes whenever the result for its range may have changed.
    Exact(Vec<String>),
    /// Like `Exact`, but at least one source cannot report changes, so a version may stay the same when the result
    /// changes.
    Foreign(Vec<String>),
    /// A source is down or incomplete, so nothing cached can be trusted.
    Unavailable,
    /// The query must not be split: with the backend's settings, its points depend on its start or end.
    Unsplittable,
}

/// The prefix of the data versions from a querier that can also report, in each query response, which versions that
/// query read.
pub(crate) const CONFIRMING: &str = "2-";

/// The request parameter that asks a querier for the versions it read. `VERSIONS_MEMBER` starts the last JSON member of
/// the response, which lists them.
pub(crate) const CELLS_PARAMETER: &str = "cells";
pub(crate) const VERSIONS_MEMBER: &str = ",\"narthexVersions\":";

/// For each cell (a separately cached run of steps), the version of the data that an evaluation has read; `None` if
/// that is not certain.
pub(crate) type Read = Vec<Option<String>>;

impl Versions {
    pub(crate) fn texts(&self) -> &[String] {
        match self {
            Self::Exact(texts) | Self::Foreign(texts) => texts,
            Self::Unavailable | Self::Unsplittable => &[],
        }
    }

    /// Compares these versions with those from `before` an evaluation. Returns each version if unchanged, otherwise
    /// `None`.
    pub(crate) fn unchanged(&self, before: &[String]) -> Read {
        let same = |(index, old): (usize, &String)| self.texts().get(index).filter(|new| *new == old).cloned();
        before.iter().enumerate().map(same).collect()
    }
}

/// Why a response could not be split into separately cached runs of steps (cells).
pub(crate) enum Uncut {
    /// The response is an error that the whole query would also return.
    Error,
    /// The part failed, but the whole query might succeed or fail differently: the part hit a limit, a full queue or
    /// one of several possible errors.
    Refused,
    /// The response has warnings, is too large, or depends on the query's range.
    Unmergeable,
}

/// The encoded cells of a response, each with its index in the grid.
pub(crate) type Cut = Result<Vec<(usize, Bytes)>, Uncut>;

impl Cutter {
    pub(crate) fn into_cut(self) -> Cut {
        match merge::are_mergeable(&self.infos) {
            true => Ok(self.finish()),
            false => Err(Uncut::Unmergeable),
        }
    }
}

/// Evaluates one query, or parts of it.
pub(crate) trait Backend: Sync {
    type Response: Send;

    /// Returns, for each range of `steps`, the current version of the data that evaluating it would read.
    fn versions(&self, steps: &[TimeRange]) -> impl Future<Output = Versions> + Send;

    /// Evaluates some of the steps, or with `None` the query as it was sent.
    fn evaluate(&self, steps: Option<TimeRange>) -> impl Future<Output = Self::Response> + Send;

    /// Like [`Self::evaluate`], but also returns the data version that was read for each of the consecutive `cells`.
    /// `before` has their versions from before the evaluation.
    fn evaluate_cells(
        &self,
        steps: Option<TimeRange>,
        cells: &[TimeRange],
        before: &[String],
    ) -> impl Future<Output = (Self::Response, Read)> + Send;

    /// Divides a response into cells, and returns both.
    fn cut(&self, response: Self::Response, cutter: Cutter) -> impl Future<Output = (Self::Response, Cut)> + Send;

    /// Whether the caller may have a result that was evaluated for another request.
    fn may_share(&self) -> impl Future<Output = bool> + Send {
        async { true }
    }

    /// Returns the account to which the memory of a merged result is charged.
    fn account(&self) -> Option<Arc<dyn Account>>;
}

/// A range query that may be split.
pub(crate) struct RangeQuery {
    /// The query's identity: everything that the result depends on, apart from the times. That is its tenants, text,
    /// parameters and credentials.
    pub(crate) identity: Vec<u8>,
    pub(crate) start: Timestamp,
    pub(crate) end: Timestamp,
    pub(crate) step_ms: i64,
    pub(crate) reach: Reach,
    /// The most points in a merged result. A query with more is evaluated whole, so that the backend rejects it.
    pub(crate) samples_max: u64,
    /// Whether series or bytes are limited. The missing cells are then evaluated together, under one limit.
    pub(crate) is_limited: bool,
}

pub(crate) enum Served<R> {
    /// The backend's unchanged response to the whole query.
    Whole(R),
    Merged(Arc<Merged>),
}

/// The pending result of a running query, which identical concurrent queries wait for. It is `None` if it cannot be
/// shared.
type Flight = OnceCell<Option<Arc<Merged>>>;

model::metrics! {
    struct Metrics {
        /// Cells of range queries read from the cache
        hits: Counter as "cache_hits",
        /// Cacheable cells that were not in the cache
        misses: Counter as "cache_misses",
        /// Evaluations of parts of range queries
        parts: Counter as "parts",
        /// Queries served by an identical concurrent one
        merged: Counter as "merged_queries",
        /// Queries repeated whole because their parts could not be joined
        fallbacks: Counter as "fallbacks",
    }
}

/// The state that all queries of a process share.
pub struct Frontend {
    env: Env,
    settings: FrontendSettings,
    cache: Arc<Cache>,
    flights: Mutex<HashMap<Key, Weak<Flight>>>,
    /// The queries that must not be split. Each entry holds its expiry time, in seconds on the monotonic clock.
    whole: Mutex<Lru>,
    metrics: Metrics,
}

/// A split query: its cells (separately cached runs of steps) and their cache keys.
struct Plan<'a> {
    query: &'a RangeQuery,
    id: Key,
    grid: Grid,
    keys: Vec<Option<Key>>,
    /// The data version of each cell (a separately cached run of steps); empty if the versions are unknown.
    versions: Vec<String>,
    /// The current TTL period, included in the cache keys so that they expire. Empty unless a source cannot report
    /// changes.
    period: String,
    /// Whether a source failed to report its versions.
    is_outage: bool,
}

impl Plan<'_> {
    fn key(&self, index: usize, version: &str) -> Key {
        let start = self.grid.cell(index).min.to_le_bytes();
        digest(&[&self.id, &start, version.as_bytes(), self.period.as_bytes()])
    }
}

pub(crate) fn digest(parts: &[&[u8]]) -> Key {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    hasher.finalize().into()
}

/// Returns, for each evaluation that produced some of `cells`, the fraction of the tenant's limits that it used.
fn limit_shares<'a>(cells: impl Iterator<Item = &'a Cell>) -> Vec<f64> {
    let mut shares = BTreeMap::new();
    for cell in cells {
        let share: &mut f64 = shares.entry((cell.evaluated.min, cell.evaluated.max)).or_default();
        *share = share.max(cell.limit_share);
    }
    shares.into_values().collect()
}

fn millis(duration: Duration) -> i64 {
    duration.as_millis().min(i64::MAX as u128 / 2) as i64
}

impl Frontend {
    /// A frontend with its metrics in `registry`.
    pub fn new(env: Env, settings: FrontendSettings, registry: &mut Registry) -> Self {
        let registry = registry.sub_registry_with_prefix("narthex_frontend");
        let metrics = Metrics::register(registry);
        Self {
            cache: Cache::new(&env, &settings, registry),
            env,
            settings,
            flights: Mutex::default(),
            whole: Mutex::new(Lru::new(WHOLE_BYTES_MAX)),
            metrics,
        }
    }

    /// Start and end of a query, rounded down to its step if the operator asked for that.
    pub(crate) fn align(&self, start: Timestamp, end: Timestamp, step_ms: i64) -> (Timestamp, Timestamp) {
        let down = |at: Timestamp| at.saturating_sub(at.rem_euclid(step_ms));
        match self.settings.align_with_step {
            true => (down(start), down(end)),
            false => (start, end),
        }
    }

    fn split_ms(&self) -> i64 {
        match millis(self.settings.split_interval) {
            0 => i64::MAX,
            interval => interval,
        }
    }

    pub(crate) async fn serve<B: Backend>(&self, query: &RangeQuery, backend: &B) -> Served<B::Response> {
        let mut served = None;
        if let Some((plan, flight_key)) = self.plan(query, backend).await {
            let flight = flight_key.map_or_else(Arc::default, |key| self.flight(key));
            let mut is_leader = false;
            // The first request (the leader) evaluates the query. If its client disconnects, the next waiting one takes
            // over.
            let lead = async || {
                is_leader = true;
                served = self.run(&plan, backend).await;
                match &served {
                    Some(Served::Merged(merged)) => Some(Arc::clone(merged)),
                    _ => None,
                }
            };
            if let Some(merged) = flight.get_or_init(lead).await.clone() {
                if backend.may_share().await {
                    self.metrics.merged.inc_by(u64::from(!is_leader));
                    return Served::Merged(merged);
                }
                served = None;
            } else if is_leader && served.is_none() {
                self.metrics.fallbacks.inc();
                let period = if plan.is_outage {
                    OUTAGE_WHOLE_PERIOD
                } else {
                    WHOLE_PERIOD
                };
                let until = (self.env.clock.monotonic() + period).as_secs();
                self.whole.lock().insert(plan.id, until.to_be_bytes().to_vec().into());
            }
        }
        match served {
            Some(served) => served,
            None => Served::Whole(backend.evaluate(None).await),
        }
    }

    /// Plans a split query. Also returns the key under which identical concurrent queries may share a result. Returns
    /// `None` if the query must be evaluated whole.
    async fn plan<'a>(&self, query: &'a RangeQuery, backend: &impl Backend) -> Option<(Plan<'a>, Option<Key>)> {
        let grid = Grid::new(query.start, query.end, query.step_ms, self.split_ms())?;
        let widths = [grid.step_ms, grid.cell_ms].map(i64::to_le_bytes).concat();
        let id = digest(&[b"cell format 3", &query.identity, &widths]);
        let second = self.env.clock.monotonic().as_secs().to_be_bytes();
        if self.whole.lock().get(&id).is_some_and(|until| *until > second[..]) {
            return None;
        }
        let cells = Vec::from_iter((0..grid.cells()).map(|index| grid.cell(index)));
        let (now, ttl) = (self.env.clock.now(), millis(self.settings.foreign_ttl));
        let mut period = String::new();
        let versions = backend.versions(&cells).await;
        let is_outage = matches!(versions, Versions::Unavailable);
        let (versions, age_min) = match versions {
            Versions::Exact(versions) if versions.len() == cells.len() => (Some(versions), Some(SETTLED_MS)),
            Versions::Foreign(versions) if versions.len() == cells.len() && ttl > 0 => {
                // This part of the cache key changes once per TTL. Jitter makes different queries expire at different
                // times.
                let jitter = i64::from(u32::from_le_bytes([id[0], id[1], id[2], id[3]]));
                period = format!(" {ttl} {}", now.saturating_add(jitter).div_euclid(ttl));
                (Some(versions), Some(millis(self.settings.foreign_freshness)))
            }
            Versions::Exact(_) | Versions::Foreign(_) | Versions::Unavailable => (None, None),
            Versions::Unsplittable => return None,
        };
        let has_cache = self.settings.cache_bytes > 0 || self.settings.redis.is_some();
        let mut plan = Plan {
            query,
            id,
            grid,
            keys: Vec::new(),
            versions: versions.unwrap_or_default(),
            period,
            is_outage,
        };
        let key = |(index, cell): (usize, &TimeRange)| {
            let is_settled = query.reach.data(*cell).max < now.saturating_sub(age_min?);
            (has_cache && is_settled).then(|| plan.key(index, &plan.versions[index]))
        };
        plan.keys = cells.iter().enumerate().map(key).collect();
        // The key includes the data versions, so a client never gets the result of a concurrent identical query that
        // began before the client's own write. This does not hold for sources that report no versions, whose results
        // can be stale for up to the TTL.
        let times = [grid.steps.min, grid.steps.max].map(i64::to_le_bytes).concat();
        let flight_key =
            age_min.map(|_| digest(&[&id, &times, plan.versions.join(",").as_bytes(), plan.period.as_bytes()]));
        Some((plan, flight_key))
    }

    fn flight(&self, key: Key) -> Arc<Flight> {
        let mut flights = self.flights.lock();
        flights.retain(|_, flight| flight.upgrade().is_some_and(|flight| !flight.initialized()));
        flights.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let flight = Arc::default();
            flights.insert(key, Arc::downgrade(&flight));
            flight
        })
    }

    /// Reads the cached cells, evaluates and caches the missing ones, and merges them. Returns `None` if the query must
    /// be repeated whole.
    async fn run<B: Backend>(&self, plan: &Plan<'_>, backend: &B) -> Option<Served<B::Response>> {
        let (grid, account) = (plan.grid, backend.account());
        let mut cells = self.cached(plan).await;
        // If one more evaluation could take the sum over a limit, discard the cached cells and evaluate all cells
        // together.
        let shares = limit_shares(cells.iter().flatten());
        let next = shares.iter().copied().fold(0.0, f64::max) * f64::from(cells.iter().any(Option::is_none));
        if shares.iter().sum::<f64>() + next > 1.0 {
            cells.fill_with(|| None);
        }
        let mut bytes = 0;
        let mut hold = |more: usize| {
            bytes += more;
            bytes <= RESULT_BYTES_MAX && account.as_ref().is_none_or(|account| account.hold(more).is_ok())
        };
        if !hold(cells.iter().flatten().map(Cell::bytes).sum()) {
            return None;
        }
        let missing = Vec::from_iter((0..cells.len()).filter(|index| cells[*index].is_none()));
        let parts_max = if plan.query.is_limited {
            1
        } else {
            self.settings.parts_max.max(1)
        };
        let parts = grid.parts(&missing, self.split_ms(), parts_max);
        let is_whole = matches!(&*parts, [only] if only.len() == cells.len());
        let is_given_up = AtomicBool::new(false);
        let evaluate = async |part: Range<usize>| {
            if is_given_up.load(Relaxed) {
                return None;
            }
            self.metrics.parts.inc();
            let steps = (!is_whole).then(|| grid.span(&part));
            // Cache only the leading cells that have a key. Cells that are too new to cache have none, and always come
            // last.
            let stored = part.start..part.start + plan.keys[part.clone()].iter().map_while(Option::as_ref).count();
            let cells = Vec::from_iter(stored.clone().map(|index| grid.cell(index)));
            let (response, read) = match stored.is_empty() {
                true => (backend.evaluate(steps).await, Read::new()),
                false => backend.evaluate_cells(steps, &cells, &plan.versions[stored]).await,
            };
            Some((part, response, read))
        };
        let parts = Vec::from_iter(parts.into_iter().map(evaluate));
        let mut responses = stream::iter(parts).buffer_unordered(self.settings.parallelism.max(1));
        let mut entries = Vec::new();
        while let Some((part, response, read)) = responses.next().await.flatten() {
            let first = part.start;
            let (response, cut) = backend.cut(response, Cutter::new(grid, part, RESULT_BYTES_MAX)).await;
            let encoded = match cut {
                Err(Uncut::Error) => return Some(Served::Whole(response)),
                cut => cut.ok(),
            };
            let Some(encoded) = encoded.filter(|encoded| hold(encoded.iter().map(|(_, cell)| cell.len()).sum())) else {
                if is_whole {
                    return Some(Served::Whole(response));
                }
                // Wait for the other parts of the query instead of dropping them. A dropped part frees its memory only
                // later, and the unsplit query that runs next may need that memory.
                drop(response);
                is_given_up.store(true, Relaxed);
                while responses.next().await.is_some() {}
                return None;
            };
            for (index, encoded) in encoded {
                let version = read.get(index - first).and_then(Option::as_ref);
                entries.extend(version.map(|version| (plan.key(index, version), encoded.clone())));
                cells[index] = Cell::decode(encoded);
            }
        }
        self.cache.set(entries);
        let cells: Vec<Cell> = cells.into_iter().collect::<Option<_>>()?;
        // The sum over the evaluations is an upper bound on what the query reads. If the sum exceeds a limit, the query
        // must be evaluated whole to find out whether it really does.
        let limit_share: f64 = limit_shares(cells.iter()).iter().sum();
        if limit_share > 1.0 || cells.iter().map(|cell| cell.points).sum::<u64>() > plan.query.samples_max {
            return None;
        }
        Some(Served::Merged(Arc::new(merge::merge(&grid, &cells, account)?)))
    }

    /// Returns each cell from the cache, or `None` where it is missing or lacks steps that the query needs.
    async fn cached(&self, plan: &Plan<'_>) -> Vec<Option<Cell>> {
        let bytes_max = quota::current()
            .map_or(usize::MAX, |lease| lease.bytes_max() / 8)
            .min(RESULT_BYTES_MAX);
        let values = self.cache.get(&plan.keys, bytes_max).await;
        let usable = |(index, value): (usize, Option<Bytes>)| {
            let needed = plan.grid.span(&(index..index + 1));
            Cell::decode(value?).filter(|cell| cell.steps.intersect(needed) == needed)
        };
        let cells = Vec::from_iter(values.into_iter().enumerate().map(usable));
        let hits = cells.iter().flatten().count() as u64;
        self.metrics.hits.inc_by(hits);
        self.metrics
            .misses
            .inc_by(plan.keys.iter().flatten().count() as u64 - hits);
        cells
    }
}
