//! A k-way merge of block cursors that yields each series with its parts from all blocks.
//!
//! Index entries are read ahead concurrently, within one byte limit for the whole query.

use super::{
    GatewaySettings, Shared,
    admission::Turn,
    block_cursor::{Lane, Part, Windows},
    memory::Held,
    remote::Caching,
};
use crate::merge::SeriesMerge;
use futures::{TryStreamExt as _, stream::FuturesUnordered};
use model::{
    label::Labels,
    select::{SelectError, SelectRequest},
};
use std::sync::Arc;

/// Bytes of entries in the windows of a query, unless the pool has room for more and the bucket has latency.
const WINDOWS_BYTES: u64 = 4 << 20;

/// Blocks whose entries are read at the same time by one query.
const READS_IN_FLIGHT: usize = 64;

/// Series of all blocks together that are put together before they are needed.
const READY_SERIES: usize = 4096;

/// A question over so many blocks that looks at more series than this, each counted once for every block that has it, takes turns with
/// others like it. Over fewer blocks, what it must have at hand shrinks with the memory that is left.
const LARGE_BLOCKS: usize = 100;
const LARGE_SERIES: usize = 16_384;

/// A query may look at so many times the series that it may find.
const LOOKS_PER_SERIES: usize = 2;

/// A series with its parts in all blocks.
pub(super) struct JoinedSeries {
    pub(super) labels: Labels,
    pub(super) parts: Vec<Part>,
}

/// What comes next.
pub(super) enum Next {
    Series(JoinedSeries),
    /// [`Lanes::read`] must be called before it can be told.
    Later,
    End,
}

/// The merge.
pub(super) struct Lanes {
    shared: Arc<Shared>,
    request: SelectRequest,
    lanes: Vec<Lane>,
    /// The first series of each lane that has one ready.
    heads: SeriesMerge<()>,
    /// Lanes that may have more, and none ready.
    behind: Vec<usize>,
    limits: Limits,
    windows: Windows,
    _held: Held,
    /// Of a large question.
    turn: Option<Turn>,
}

/// The labels of a lane's first ready series. A lane that has to read first is added to `behind`.
fn head(lane: &Lane, number: usize, behind: &mut Vec<usize>) -> Option<Labels> {
    if lane.ready.is_empty() && lane.is_behind() {
        behind.push(number);
    }
    lane.ready.front().map(|first| first.labels.clone())
}

/// How many series may match, each counted once for every block that has it.
fn candidates(lanes: &[Lane]) -> usize {
    lanes.iter().map(Lane::candidates).sum()
}

/// Whether a question takes turns with others like it. Fails when it would look at more series than a query may.
pub(super) fn is_large(lanes: &[Lane], settings: &GatewaySettings) -> Result<bool, SelectError> {
    let candidates = candidates(lanes);
    let most = settings.query_series_max.saturating_mul(LOOKS_PER_SERIES);
    if candidates > most {
        let what = format!("scans more than {most} series");
        return Err(limit(&what, "--store.series-max"));
    }
    Ok(lanes.len() >= LARGE_BLOCKS && candidates > LARGE_SERIES)
}

impl Lanes {
    /// Merges `lanes`; nothing was read yet. A large question has a `turn`.
    pub(super) fn new(
        shared: Arc<Shared>,
        request: SelectRequest,
        lanes: Vec<Lane>,
        turn: Option<Turn>,
    ) -> Result<Self, SelectError> {
        let candidates = candidates(&lanes);
        let count = lanes.len().max(1);
        let entry_bytes: u64 = lanes.iter().map(Lane::entry_bytes).sum();
        let hold = |bytes: u64| shared.memory.hold(bytes.min(entry_bytes) + candidates as u64 * 4);
        // Two windows, of which one is read ahead. A query with a limit may need only the start of the first.
        let both = (shared.memory.max() / 4).min(shared.memory.spare());
        let is_wide = both >= 2 * WINDOWS_BYTES && request.limit == 0 && !shared.reads.is_local();
        let (held, bytes, reads_ahead) = match is_wide.then(|| hold(both)) {
            Some(Ok(held)) => (held, both / 2, true),
            _ => {
                let bytes = shared.memory.room(WINDOWS_BYTES);
                (hold(bytes)?, bytes, false)
            }
        };
        let capacity = shared.cache.capacity(entry_bytes / candidates.max(1) as u64);
        let windows = Windows {
            bytes: bytes / count as u64,
            reads_ahead,
            step: (READY_SERIES / count).clamp(4, 256),
            candidates,
            caching: match candidates as u64 > capacity && request.limit == 0 {
                true => Caching::Bypass,
                false => Caching::On,
            },
        };
        Ok(Self {
            behind: (0..lanes.len()).filter(|lane| lanes[*lane].is_behind()).collect(),
            heads: SeriesMerge::default(),
            limits: Limits::default(),
            windows,
            _held: held,
            turn,
            shared,
            request,
            lanes,
        })
    }

    /// More of the answer is being made.
    pub(super) fn works(&self) {
        self.turn.iter().for_each(Turn::works);
    }

    /// What there is of the answer was given.
    pub(super) fn rests(&self) {
        self.turn.iter().for_each(Turn::rests);
    }

    /// Whether this is one of the questions that take turns.
    pub(super) fn is_large(&self) -> bool {
        self.turn.is_some()
    }

    /// What the lanes read with.
    pub(super) fn shared(&self) -> Arc<Shared> {
        self.shared.clone()
    }

    /// How many series may match, each counted once for every block that has it.
    pub(super) fn candidates(&self) -> usize {
        self.windows.candidates
    }

    /// How many series may still come at most. One that lies in several blocks counts for each.
    pub(super) fn series_max(&self) -> usize {
        self.lanes.iter().map(Lane::series_max).sum()
    }

    /// The next series.
    pub(super) fn next(&mut self) -> Result<Next, SelectError> {
        if !self.behind.is_empty() {
            return Ok(Next::Later);
        }
        let mut parts = Vec::new();
        let merged = self.heads.next(|number, _| {
            let lane = &mut self.lanes[number];
            parts.extend(lane.ready.pop_front());
            if lane.ready.is_empty() {
                self.limits
                    .spend(lane.look(self.windows.step)?, &self.shared.settings)?;
            }
            Ok::<_, SelectError>(head(lane, number, &mut self.behind).map(|labels| (labels, ())))
        })?;
        Ok(merged.map_or(Next::End, |(labels, _)| Next::Series(JoinedSeries { labels, parts })))
    }

    /// Reads entries until every lane that has more has a series ready. Lanes that will need some soon read along.
    pub(super) async fn read(&mut self) -> Result<(), SelectError> {
        while !self.behind.is_empty() {
            let (shared, request) = (&self.shared, &self.request);
            // A read under way takes some kilobytes, so none is made before its turn.
            let mut left = self.lanes.iter_mut().filter(|lane| lane.is_behind());
            let mut reads = FuturesUnordered::new();
            let in_flight = shared.reads.at_once().min(READS_IN_FLIGHT);
            loop {
                while reads.len() < in_flight
                    && let Some(lane) = left.next()
                {
                    reads.push(lane.read(shared, request, self.windows));
                }
                let Some(found) = reads.try_next().await? else { break };
                self.limits.spend(found, &shared.settings)?;
            }
            drop(reads);
            for number in std::mem::take(&mut self.behind) {
                if let Some(labels) = head(&self.lanes[number], number, &mut self.behind) {
                    self.heads.push(number, labels, ());
                }
            }
        }
        Ok(())
    }
}

/// What a query found so far, in all blocks.
#[derive(Default)]
struct Limits {
    series: usize,
    chunks: usize,
}

impl Limits {
    fn spend(&mut self, (series, chunks): (usize, usize), settings: &GatewaySettings) -> Result<(), SelectError> {
        (self.series, self.chunks) = (self.series + series, self.chunks + chunks);
        for (what, found, max, flag) in [
            ("series", self.series, settings.query_series_max, "--store.series-max"),
            ("chunks", self.chunks, settings.query_chunks_max, "--store.chunks-max"),
        ] {
            if found > max {
                return Err(limit(&format!("finds more than {max} {what}"), flag));
            }
        }
        Ok(())
    }
}

/// A query that asks for more than it may.
pub(super) fn limit(what: &str, flag: &str) -> SelectError {
    SelectError::Limit(format!(
        "the query {what} in the blocks of the bucket ({flag}); narrow it down"
    ))
}
