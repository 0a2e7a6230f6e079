//! Fills holes, the gaps that missed writes left in the head, from the heads of the other replicas.
//!
//! Series are compared a page at a time by the digests of their chunks, and peers return the chunks that differ. A
//! sample is inserted only if a write quorum of the peers have it with the same value. It is then durable without this
//! replica, and inserting it cannot change which value has the majority. If those peers are a majority, their value
//! also replaces a different local value, unless a [stand-in may hold the local value too](disputes). No series is
//! created.

pub(crate) mod messages;
pub(crate) mod disputes;

use crate::{
    codec::Cursor,
    commit::append_missed,
    head::{
        out_of_order::Plain,
        shard::{Sample, decode_samples, is_same_value, row_of},
    },
    state::Core,
};
use bytes::Bytes;
use disputes::{Cleared, Dispute};
use futures::future::BoxFuture;
use messages::{ChunkData, RESPONSE_BYTES_MAX, Request, chunks_since, digest_of, read_chunks};
use model::{
    external::rewrite_selectors,
    label::Labels,
    matcher::Matcher,
    memory::{Charge, Consumer, Demand},
    push::{SeriesId, WriteBatch},
    sample::{FloatSample, HistogramSample},
    tenant::Tenant,
    time::{TimeRange, Timestamp, block_start},
};
use roaring::RoaringBitmap;
use std::{collections::BTreeMap, mem::discriminant};
use storage::chunk::{Chunks, is_histogram, sample_count};

/// A page (a group of series compared in one request) ends at `PAGE_SERIES` series, or when their labels and digests
/// take `PAGE_BYTES` bytes.
const PAGE_SERIES: usize = 1024;
const PAGE_BYTES: usize = 256 << 10;

/// The approximate batch size for committing missed samples that are newer than their series' newest sample.
const BATCH_SAMPLES: usize = 1024;

/// The assumed maximum ratio of a histogram chunk's decoded size to its encoded size.
const HISTOGRAM_GROWTH: usize = 64;

/// Access to the other replicas of an ingester's series. Peers are identified by index.
pub trait Replicas: Send + Sync {
    /// Returns how many replicas make a write quorum, or `None` if fewer peers than that are left.
    fn quorum(&self) -> Option<usize>;

    /// Returns the time from which a tenant's samples were written under the present placement. An older value is
    /// never replaced, since it may have been acknowledged together with a former owner.
    fn owners_since(&self, _tenant: &Tenant) -> Timestamp {
        Timestamp::MAX
    }

    /// For each series, the available peers that own it; none if this ingester does not own it.
    fn peers_of(&self, tenant: &Tenant, series: &[Labels]) -> Vec<Vec<usize>>;

    /// Passes a request to a peer's [`Ingester::differing_chunks`](crate::Ingester::differing_chunks), with a timeout.
    fn send(&self, peer: usize, request: Vec<u8>) -> BoxFuture<'_, Option<Bytes>>;

    /// Returns all peers that may store a tenant's series, as owners or as stand-ins.
    fn shard(&self, _tenant: &Tenant) -> Vec<usize> {
        Vec::new()
    }

    /// Passes a request to a peer's [`Ingester::newest_held`](crate::Ingester::newest_held), with a timeout.
    fn newest_held(&self, _peer: usize, _request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async { None })
    }
}

/// Series that rejected a second value for a timestamp, and so may hold a different value than their replicas.
#[derive(Debug, Default)]
pub struct Conflicts(pub(crate) BTreeMap<Tenant, RoaringBitmap>);

impl Conflicts {
    /// Returns whether there are no such series.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A group of series whose chunks are compared with those of the peers, in one request per peer.
pub(crate) struct Page {
    tenant: Tenant,
    quorum: usize,
    /// The time from which the peers' value may replace a different local value.
    replaces_from: Timestamp,
    pub(crate) cleared: Cleared,
    series: Vec<Compared>,
    /// How many of the series slots passed to `Page::new`, counted from the first, belong to this page.
    slots: usize,
    pub(crate) requests: BTreeMap<usize, Vec<u8>>,
    _charge: Charge,
}

struct Compared {
    /// The series' index among the slots passed to `Page::new`.
    position: usize,
    slot: u32,
    number: u64,
    labels: Labels,
    peers: Vec<usize>,
}

/// The result of inserting the missed samples of one page of series.
pub(crate) struct Filled {
    /// How many of the series slots passed to `Page::new` were processed. The chunks of the others did not fit into a
    /// response.
    pub(crate) slots: usize,
    pub(crate) samples: u64,
    pub(crate) disputes: Vec<Dispute>,
}

/// Returns the oldest timestamp at which a missed sample of the tenant may be inserted.
///
/// That time is after all local blocks, because replay assumes that a block has every in-order sample in its span. It
/// is not before this node's first sample, because the node knows nothing of earlier deletions.
fn oldest_fillable(core: &Core, tenant: &Tenant) -> Option<Timestamp> {
    let committer = core.committer.lock_fair();
    let first = committer.tenants.iter().map(|state| state.oldest).min()?;
    let state = committer.tenants.iter().find(|state| state.tenant == *tenant)?;
    let from = state.acceptable(core.env.clock.now(), &core.settings).min;
    let from = from.max(first).max(state.deleted_until.saturating_add(1));
    drop(committer);
    let blocks = core.blocks.of(tenant, TimeRange::new(from, Timestamp::MAX));
    let ends = blocks.iter().map(|local| local.range().max.saturating_add(1));
    Some(ends.fold(from, Timestamp::max))
}

impl Page {
    /// Builds one request per peer, with the labels and chunk digests of the series that the peer also owns. Takes as
    /// many series from the start of `slots` as fit in a page.
    pub(crate) fn new(
        core: &Core,
        tenant: Tenant,
        slots: &[u32],
        (replicas, quorum): (&dyn Replicas, usize),
    ) -> Result<Self, String> {
        let charge = core.env.memory().charge(Consumer::Backfill);
        let grow = |bytes| {
            charge
                .try_grow(Demand::Backfill, bytes)
                .map_err(|error| error.to_string())
        };
        grow(2 * PAGE_BYTES)?;
        let from = oldest_fillable(core, &tenant).unwrap_or(Timestamp::MAX);
        let (mut series, mut digests, mut covered, mut bytes) = (Vec::new(), Vec::new(), 0, 0);
        for (position, &slot) in slots.iter().enumerate().take(PAGE_SERIES) {
            if bytes >= PAGE_BYTES {
                break;
            }
            covered += 1;
            let Some((number, labels)) = identify(core, &tenant, slot) else {
                continue;
            };
            let Some((chunks, _)) = own_chunks(core, (slot, number), from) else {
                continue;
            };
            bytes += labels.text_len() + 8 * (labels.len() + chunks.len());
            digests.push(Vec::from_iter(chunks.iter().map(digest_of)));
            series.push((position, slot, number, labels));
        }
        let labels = Vec::from_iter(series.iter().map(|(.., labels)| labels.clone()));
        let peers = replicas.peers_of(&tenant, &labels);
        let (mut requests, mut compared) = (BTreeMap::new(), Vec::new());
        for (((position, slot, number, labels), digests), peers) in series.into_iter().zip(digests).zip(peers) {
            if peers.len() < quorum {
                continue;
            }
            for peer in &peers {
                if !requests.contains_key(peer) {
                    grow(PAGE_BYTES + RESPONSE_BYTES_MAX)?;
                }
                let request = requests.entry(*peer).or_insert_with(|| Request::new(&tenant, from));
                request.push(&labels, &digests);
            }
            compared.push(Compared {
                position,
                slot,
                number,
                labels,
                peers,
            });
        }
        let requests = requests.into_iter().map(|(peer, request)| (peer, request.bytes));
        Ok(Self {
            quorum,
            // With a write quorum of one, this replica's own value was acknowledged too.
            replaces_from: if quorum > 1 {
                replicas.owners_since(&tenant)
            } else {
                Timestamp::MAX
            },
            tenant,
            cleared: Cleared::new(),
            series: compared,
            slots: covered,
            requests: requests.collect(),
            _charge: charge,
        })
    }

    /// Returns the page's result if there is nothing to insert, because no series got chunks from a quorum of peers.
    /// Otherwise returns `None`, and the caller must call `fill`.
    pub(crate) fn unchanged(&self, responses: &BTreeMap<usize, Bytes>) -> Option<Filled> {
        let mut is_unchanged = true;
        let slots = self.walk(responses, |_, _| {
            is_unchanged = false;
            Ok(())
        });
        let slots = slots.ok().filter(|_| is_unchanged)?;
        Some(Filled {
            slots,
            samples: 0,
            disputes: Vec::new(),
        })
    }

    /// Calls `visit` for each series for which a quorum of peers sent chunks. Returns how many of the page's series
    /// slots were processed, which is fewer than all if a response ends early.
    fn walk<'a>(
        &self,
        responses: &'a BTreeMap<usize, Bytes>,
        mut visit: impl FnMut(&Compared, &[Vec<ChunkData<'a>>]) -> Result<(), String>,
    ) -> Result<usize, String> {
        let mut cursors = BTreeMap::from_iter(responses.iter().map(|(peer, bytes)| (peer, Cursor::new(bytes))));
        for series in &self.series {
            let mut copies = Vec::new();
            for peer in &series.peers {
                let Some(cursor) = cursors.get_mut(peer) else { continue };
                if cursor.is_empty() {
                    return Ok(series.position.max(1));
                }
                let chunks = read_chunks(cursor).map_err(|damage| format!("invalid response: {damage}"))?;
                copies.extend((!chunks.is_empty()).then_some(chunks));
            }
            if copies.len() >= self.quorum {
                visit(series, &copies)?;
            }
        }
        Ok(self.slots)
    }

    /// Inserts the missed samples on which a quorum of the responses agree. No cut, checkpoint or deletion may run
    /// concurrently.
    pub(crate) fn fill(&self, core: &Core, responses: &BTreeMap<usize, Bytes>) -> Result<Filled, String> {
        let from = oldest_fillable(core, &self.tenant).unwrap_or(Timestamp::MAX);
        let deletions = deletions(core, &self.tenant, from)?;
        let (mut filler, mut disputes) = (Filler::new(core, &self.tenant), Vec::new());
        let slots = self.walk(responses, |series, copies| {
            let Some((own, newest)) = own_chunks(core, (series.slot, series.number), from) else {
                return Ok(());
            };
            let own = Vec::from_iter(own.iter().map(|chunk| (chunk.encoding, &chunk.data[..])));
            let bytes = copies.iter().flatten().chain(&own).chain(&own).map(decoded_bytes).sum();
            let grown = filler.charge.try_grow(Demand::Backfill, bytes);
            grown.map_err(|error| error.to_string())?;
            let matches = |matcher: &Matcher| matcher.matches(series.labels.get(&matcher.name).unwrap_or(""));
            let deleted = deletions.iter().filter(|(selector, _)| selector.iter().all(matches));
            let deleted = Vec::from_iter(deleted.map(|(_, range)| *range));
            let mut missed = agreed(copies, self.quorum);
            missed.retain(|(at, _)| *at >= from && !deleted.iter().any(|range| range.contains(*at)));
            let cleared = self.cleared.get(&series.labels).copied().unwrap_or(Timestamp::MAX);
            let kept = filler.insert(series, missed, newest, cleared.max(self.replaces_from));
            if let Some(at) = kept.filter(|at| *at >= self.replaces_from) {
                let (labels, owners) = (series.labels.clone(), series.peers.clone());
                disputes.push(Dispute { labels, owners, at });
            }
            Ok(())
        });
        let samples = filler.finish();
        core.metrics.samples_filled.inc_by(samples);
        slots.map(|slots| Filled {
            slots,
            samples,
            disputes,
        })
    }
}

/// The number and labels of the series in a slot, if it is the tenant's.
fn identify(core: &Core, tenant: &Tenant, slot: u32) -> Option<(u64, Labels)> {
    let index = core.head.index.read();
    let labels = index.labels(slot).filter(|_| index.tenant_of(slot) == Some(tenant))?;
    Some((index.number(slot), labels))
}

/// Returns this node's chunks of a series that end at `from` or later, and the timestamp of the series' newest sample.
fn own_chunks(core: &Core, (slot, number): (u32, u64), from: Timestamp) -> Option<(Chunks, Timestamp)> {
    let shard = core.head.shard(slot)?;
    let shard = shard.lock_fair();
    let newest = shard.series(row_of(slot), number)?.last_at;
    Some((chunks_since(&shard, row_of(slot), from), newest))
}

/// The selectors and time ranges of the tenant's recorded deletions. Peers may not have applied them yet.
fn deletions(core: &Core, tenant: &Tenant, from: Timestamp) -> Result<Vec<(Vec<Matcher>, TimeRange)>, String> {
    let mut found = Vec::new();
    for record in core.deletions.all() {
        let range = record.request.requested_range();
        if record.request.tenant() == tenant.as_str() && range.max >= from {
            let selectors = record.request.matchers().map_err(|error| error.to_string())?;
            let selectors = rewrite_selectors(selectors, &record.visible());
            found.extend(selectors.into_iter().map(|selector| (selector, range)));
        }
    }
    Ok(found)
}

/// An upper estimate of the memory that the samples of a chunk take.
fn decoded_bytes(&(encoding, data): &ChunkData<'_>) -> usize {
    let samples = usize::from(sample_count(encoding, data).unwrap_or(0));
    match is_histogram(encoding) {
        true => samples * 256 + data.len() * HISTOGRAM_GROWTH,
        false => samples * 2 * size_of::<Sample>(),
    }
}

/// Returns, in time order, the samples that at least `quorum` copies have and for which no copy has another value.
/// Copies that fail to decode are ignored.
fn agreed(copies: &[Vec<ChunkData<'_>>], quorum: usize) -> Vec<Sample> {
    let mut all = Vec::new();
    for chunks in copies {
        let mut samples = Vec::new();
        let decode = |(encoding, data): &ChunkData<'_>| decode_samples(*encoding, data, &mut samples);
        if chunks.iter().try_for_each(decode).is_ok() {
            samples.sort_by_key(|(at, _)| *at);
            samples.dedup_by_key(|(at, _)| *at);
            all.append(&mut samples);
        }
    }
    all.sort_by_key(|(at, _)| *at);
    let is_same = |pair: &[Sample]| is_same_value(&pair[0].1, &pair[1].1);
    let votes = all.chunk_by(|(one, _), (other, _)| one == other);
    let agreed = votes.filter(|votes| votes.len() >= quorum && votes.windows(2).all(is_same));
    // Prefer a sample with a start timestamp, because some replicas may not store them.
    agreed
        .map(|votes| {
            votes
                .iter()
                .find(|(_, value)| value.start() != 0)
                .unwrap_or(&votes[0])
                .clone()
        })
        .collect()
}

/// Inserts the missed samples of one tenant.
///
/// Samples older than the newest of their series are not written to the WAL: replay would put them into out-of-order
/// buffers, and the chunks would then differ from the peers'. They are fetched again after a restart. Newer samples are
/// committed like any write.
struct Filler<'a> {
    core: &'a Core,
    batch: WriteBatch,
    /// The memory charge for the batch and the current series.
    charge: Charge,
    /// The oldest inserted sample of each two-hour window.
    windows: BTreeMap<Timestamp, Timestamp>,
    samples: u64,
}

impl<'a> Filler<'a> {
    fn new(core: &'a Core, tenant: &Tenant) -> Self {
        Self {
            core,
            batch: WriteBatch {
                tenant: tenant.clone(),
                ..WriteBatch::default()
            },
            charge: core.env.memory().charge(Consumer::Backfill),
            windows: BTreeMap::new(),
            samples: 0,
        }
    }

    /// Inserts the `missed` samples. Returns the latest timestamp at which the series kept its own, different value.
    fn insert(
        &mut self,
        series: &Compared,
        mut missed: Vec<Sample>,
        newest: Timestamp,
        replaces_from: Timestamp,
    ) -> Option<Timestamp> {
        let newer = missed.split_off(missed.partition_point(|(at, _)| *at <= newest));
        let (shard, row) = (self.core.head.shard(series.slot), row_of(series.slot));
        let kept = shard.and_then(|shard| shard.lock_fair().splice(row, &mut missed, replaces_from));
        self.samples += missed.len() as u64;
        for (at, _) in missed {
            let oldest = self.windows.entry(block_start(at)).or_insert(at);
            *oldest = at.min(*oldest);
        }
        let id = SeriesId::Known(self.core.series_ref(series.slot, series.number));
        // A commit handles floats before histograms, so each commit gets only one sample type of a series.
        for run in newer.chunk_by(|(_, one), (_, other)| discriminant(&one.plain()) == discriminant(&other.plain())) {
            if run[0].0 > newer[0].0 {
                self.commit();
            }
            for (at, value) in run.iter().cloned() {
                let start = value.start();
                match value.plain() {
                    Plain::Float(bits) => {
                        let value = f64::from_bits(bits);
                        self.batch.floats.push(FloatSample { at, value, start });
                    }
                    Plain::Histogram(histogram) => {
                        let histogram = histogram.clone();
                        self.batch.histograms.push(HistogramSample { at, start, histogram });
                    }
                }
            }
            self.batch.finish_series(id.clone());
        }
        let is_full = self.batch.floats.len() + self.batch.histograms.len() >= BATCH_SAMPLES;
        if is_full || self.charge.bytes() > self.core.env.memory().small_bytes() {
            self.commit();
        }
        if self.batch.series.is_empty() {
            self.charge.set(0);
        }
        kept
    }

    fn commit(&mut self) {
        if !self.batch.series.is_empty() {
            self.samples += append_missed(self.core, &self.batch);
            self.batch.clear();
        }
    }

    /// Returns the number of samples that were inserted.
    fn finish(mut self) -> u64 {
        self.commit();
        let mut committer = self.core.committer.lock_fair();
        let mut tenants = committer.tenants.iter_mut();
        if let Some(state) = tenants.find(|state| state.tenant == self.batch.tenant) {
            for at in self.windows.into_values() {
                state.note_chunk(at);
                let oldest_before = std::mem::replace(&mut state.oldest, at);
                state.end_commit(oldest_before);
            }
        }
        self.samples
    }
}
