//! Limits the open connections by the file limit and the memory budget.
//!
//! A listener always accepts. At the limit it closes the connections that have waited longest for their client. If all
//! are busy with requests, the new one is marked as over the limit, and may only request health probes and metrics.

use model::{
    env::{Clock, Env},
    memory::{Budget, Charge, Consumer, Demand},
};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicIsize, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

/// The memory charged for an ordinary connection: its buffers and its task.
const CONNECTION_BYTES: usize = 32 << 10;

/// The size of a read buffer that needs no extra memory charge, because [`CONNECTION_BYTES`] includes it.
const READ_BYTES: usize = 8 << 10;

/// The size of request headers that needs no extra memory charge, because [`CONNECTION_BYTES`] includes it.
const HEADER_BYTES: usize = 16 << 10;

/// A connection must have waited this long for its client before it may be closed to make room. Before that, its
/// request is probably on the way.
const WAIT_MIN: Duration = Duration::from_millis(500);

/// The maximum number of connections kept open beyond the connection limit. If there are more, the oldest of them is
/// closed.
const OVER_LIMIT_MAX: usize = 64;

/// If memory is short and more than this many connections are open, each connection is closed after its response.
const MANY: usize = 256;

/// The kernel's default maximum number of open files. Used when the hard limit is higher or unlimited.
const FILES_MAX: u64 = 1 << 20;

/// Below this file limit, a warning is logged.
const FILES_ADVISED: u64 = 4096;

/// The connection table shared by all HTTP listeners, since the descriptor limit applies to the whole process. HTTP
/// gets 60 % of the limit and gRPC 15 %; the rest is for files and outgoing connections.
pub(super) static HTTP: LazyLock<Arc<Connections>> = LazyLock::new(|| Connections::new(file_limit() / 100 * 60));
pub(super) static GRPC: LazyLock<Arc<Connections>> = LazyLock::new(|| Connections::new(file_limit() / 100 * 15));

/// Makes the HTTP listeners report that they are not ready, and end each connection with its next response.
pub(crate) fn announce_stop() {
    HTTP.is_stopping.store(true, Relaxed);
}

/// The soft limit of open files.
fn file_limit() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    limit.unwrap_or(FILES_MAX).clamp(100, FILES_MAX) as usize
}

/// Raises the soft limit of open files to the hard limit. Call it before the first connection.
pub(crate) fn raise_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // macOS reports no hard limit, but may refuse more than OPEN_MAX.
    let most = if cfg!(target_os = "macos") { 10_240 } else { FILES_MAX };
    let wanted = maximum.unwrap_or(most).min(most);
    if current.is_some_and(|current| current < wanted) {
        let current = Some(wanted);
        if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, maximum }) {
            tracing::warn!(%error, wanted, "cannot raise the limit of open files");
        }
    }
    let limit = file_limit();
    if (limit as u64) < FILES_ADVISED {
        tracing::warn!(
            "the limit of open files is {limit}, which allows only {} HTTP connections; raise it with `ulimit -n` or \
             LimitNOFILE",
            HTTP.by_files
        );
    }
}

/// The open connections of one kind of listener.
#[derive(Debug)]
pub(super) struct Connections {
    by_files: usize,
    table: Mutex<Table>,
    /// The number of entries in `table`, readable without its lock.
    open: AtomicUsize,
    closed: AtomicU64,
    refused: AtomicU64,
    is_stopping: AtomicBool,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    states: HashMap<u64, Arc<State>>,
    /// Before this time, no connection can have waited long enough to be closed.
    next_search: Duration,
}

/// The state of one connection, shared with the table of open connections.
#[derive(Debug, Default)]
struct State {
    /// The number of requests in progress, not counting those that wait for the client to send their body.
    working: AtomicIsize,
    /// When the connection was last active, in milliseconds of the monotonic clock.
    active_at: AtomicU64,
    is_over_limit: bool,
    close: CancellationToken,
}

impl Connections {
    pub(super) fn new(by_files: usize) -> Arc<Self> {
        Arc::new(Self {
            by_files,
            table: Mutex::default(),
            open: AtomicUsize::new(0),
            closed: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            is_stopping: AtomicBool::new(false),
        })
    }

    fn max(&self, budget: &Budget) -> usize {
        self.by_files
            .min(budget.share(Consumer::Connections) / CONNECTION_BYTES)
    }

    /// Adds a new connection, and closes others to make room for it if needed.
    pub(super) fn admit(self: &Arc<Self>, env: &Env) -> Arc<Connection> {
        let (budget, now) = (env.memory(), env.clock.monotonic());
        let mut table = self.table.lock();
        let open = table.states.len();
        let lacks_memory = open >= MANY && budget.available(Demand::NewSeries) < CONNECTION_BYTES;
        let is_over_limit = (open >= self.max(budget) || lacks_memory) && !self.make_room(&mut table, now);
        if is_over_limit {
            let over_limit = table.states.iter().filter(|(_, state)| state.is_over_limit);
            let ids: Vec<u64> = over_limit.map(|(id, _)| *id).collect();
            if let Some(oldest) = ids.iter().min().filter(|_| ids.len() >= OVER_LIMIT_MAX) {
                self.close(&mut table, *oldest);
            }
        }
        let state = Arc::new(State {
            active_at: AtomicU64::new(now.as_millis() as u64),
            is_over_limit,
            ..State::default()
        });
        table.next_id += 1;
        let id = table.next_id;
        table.states.insert(id, state.clone());
        self.open.store(table.states.len(), Relaxed);
        let charge = budget.charge(Consumer::Connections);
        charge.grow(CONNECTION_BYTES);
        Arc::new(Connection {
            id,
            state,
            all: self.clone(),
            clock: env.clock.clone(),
            charge,
            requests: AtomicUsize::new(0),
            header_bytes: AtomicUsize::new(0),
        })
    }

    /// Closes the connections that have waited longest for their client. It closes several at once, because finding
    /// them takes a scan of the whole table.
    fn make_room(&self, table: &mut Table, now: Duration) -> bool {
        if now < table.next_search {
            return false;
        }
        let before = now.saturating_sub(WAIT_MIN).as_millis() as u64;
        let waiting = table
            .states
            .iter()
            .filter(|(_, state)| state.working.load(Relaxed) <= 0);
        let waiting = waiting.map(|(id, state)| (state.active_at.load(Relaxed), *id));
        let mut oldest: Vec<_> = waiting.filter(|(active_at, _)| *active_at <= before).collect();
        oldest.sort_unstable();
        oldest.truncate(table.states.len().div_ceil(32));
        if oldest.is_empty() {
            table.next_search = now + WAIT_MIN / 50;
        }
        oldest.iter().for_each(|(_, id)| self.close(table, *id));
        !oldest.is_empty()
    }

    fn close(&self, table: &mut Table, id: u64) {
        if let Some(state) = table.states.remove(&id) {
            state.close.cancel();
            self.closed.fetch_add(1, Relaxed);
        }
    }
}

/// An open connection. It leaves the table when dropped.
pub(super) struct Connection {
    id: u64,
    state: Arc<State>,
    all: Arc<Connections>,
    clock: Arc<dyn Clock>,
    charge: Charge,
    requests: AtomicUsize,
    /// The bytes read while no request was in progress, which are the headers of the next request.
    header_bytes: AtomicUsize,
}

impl Connection {
    /// Returns the token that is cancelled when this connection must close to make room for another.
    pub(super) fn close(&self) -> &CancellationToken {
        &self.state.close
    }

    /// Returns whether the process is about to stop.
    pub(super) fn is_stopping(&self) -> bool {
        self.all.is_stopping.load(Relaxed)
    }

    /// Returns the error text if the connection is over the limit and may only serve probes, and counts the refusal.
    pub(super) fn refusal(&self) -> Option<String> {
        self.state.is_over_limit.then(|| {
            self.all.refused.fetch_add(1, Relaxed);
            format!(
                "too many connections: {} are open and busy, and the limit of open files and --memory.limit allow {}; \
                 retry later",
                self.all.open.load(Relaxed),
                self.all.max(self.charge.budget())
            )
        })
    }

    /// Returns how many bytes may be read at once into a buffer with room for `wanted`. The HTTP library permanently
    /// enlarges its buffer whenever a read fills it, so large reads are charged to the memory budget and allowed only
    /// while memory is plentiful.
    pub(super) fn read_limit(&self, wanted: usize) -> usize {
        let paid = self.charge.bytes() - CONNECTION_BYTES + READ_BYTES;
        let (more, budget) = (wanted.saturating_sub(paid), self.charge.budget());
        if more == 0 {
            return wanted;
        }
        let has_share = budget.charged(Consumer::Connections) + more <= budget.share(Consumer::Connections) / 2;
        if !has_share || more > budget.available(Demand::Cache) {
            return paid;
        }
        self.charge.grow(more);
        wanted
    }

    /// Returns whether to close the connection after the current response. Announcing that in the response loses no
    /// request, whereas closing an idle connection can.
    pub(super) fn should_end(&self) -> bool {
        let (open, budget) = (self.all.open.load(Relaxed), self.charge.budget());
        let max = self.all.max(budget);
        self.state.is_over_limit || open > max - max / 8 || (open > MANY && budget.available(Demand::LargeRead) == 0)
    }

    pub(super) fn now(&self) -> model::time::Timestamp {
        self.clock.now()
    }

    pub(super) fn note_activity(&self) {
        let now = self.clock.monotonic().as_millis() as u64;
        self.state.active_at.store(now, Relaxed);
    }

    /// Charges bytes that were read as request headers. The HTTP library keeps its buffer, so the charge stays.
    pub(super) fn charge_headers(&self, bytes: usize) -> std::io::Result<()> {
        if self.requests.load(Relaxed) > 0 {
            return Ok(());
        }
        let total = self.header_bytes.fetch_add(bytes, Relaxed) + bytes;
        // Charge twice the excess, because the buffer grows by doubling.
        let needed = CONNECTION_BYTES + 2 * total.saturating_sub(HEADER_BYTES);
        match needed.saturating_sub(self.charge.bytes()) {
            0 => Ok(()),
            more => self
                .charge
                .try_grow(Demand::LargeRead, more)
                .map_err(std::io::Error::other),
        }
    }

    /// Marks the connection as busy until the result is dropped.
    pub(super) fn begin_request(self: &Arc<Self>) -> Busy {
        self.requests.fetch_add(1, Relaxed);
        self.header_bytes.store(0, Relaxed);
        self.note_activity();
        self.add_work(1);
        Busy(self.clone())
    }

    pub(super) fn add_work(&self, requests: isize) {
        self.state.working.fetch_add(requests, Relaxed);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut table = self.all.table.lock();
        table.states.remove(&self.id);
        self.all.open.store(table.states.len(), Relaxed);
    }
}

/// A request in progress.
pub(super) struct Busy(Arc<Connection>);

impl Busy {
    pub(super) fn connection(&self) -> &Connection {
        &self.0
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Relaxed);
        self.0.note_activity();
        self.0.add_work(-1);
    }
}

/// The metrics of all connections.
#[derive(Debug)]
pub(crate) struct ConnectionMetrics(pub(crate) Arc<Budget>);

impl Collector for ConnectionMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let files = encoder.encode_descriptor("process_max_fds", "Limit of open files", None, MetricType::Gauge)?;
        ConstGauge::new(file_limit() as i64).encode(files)?;
        let mut family = |name, help, kind, value: &dyn Fn(&Connections) -> u64| {
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            [("http", &HTTP), ("grpc", &GRPC)]
                .into_iter()
                .try_for_each(|(listener, connections)| {
                    let labels = [("listener", listener)];
                    let encoder = family.encode_family(&labels)?;
                    match kind {
                        MetricType::Counter => ConstCounter::new(value(connections)).encode(encoder),
                        _ => ConstGauge::new(value(connections) as i64).encode(encoder),
                    }
                })
        };
        let (gauge, counter) = (MetricType::Gauge, MetricType::Counter);
        family("narthex_connections", "Open incoming connections", gauge, &|all| {
            all.open.load(Relaxed) as u64
        })?;
        let help = "Limit of incoming connections, from the file limit and the memory limit";
        family("narthex_connections_max", help, gauge, &|all| all.max(&self.0) as u64)?;
        let help = "Idle or stalled connections that were closed to make room for new ones";
        family("narthex_connections_closed", help, counter, &|all| {
            all.closed.load(Relaxed)
        })?;
        let help = "Requests that were refused because all connections were busy";
        family("narthex_connections_refused", help, counter, &|all| {
            all.refused.load(Relaxed)
        })
    }
}
