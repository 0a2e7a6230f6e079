//! Replay: rebuilds the head at startup from the checkpoint and the WAL segments, skipping over damage.
//!
//! Two pipelined stages work one batch of records apart. The first reads, verifies and decodes; the second applies,
//! floats shard by shard on all cores. The result is the head's previous state. Samples that depend on a lost record
//! are dropped, never guessed, and the loss is recorded.
//!
//! Records that the last run wrote but may not have synced are written again. They may exist only in the page cache,
//! and a resent sample must not be acknowledged as a duplicate of something that is not durable.

mod selection;
mod series_table;
mod decode;
mod floats;
mod checkpoint;
mod losses;
mod apply;
mod files;

pub(crate) use selection::{HASHES, Selection};

use crate::{
    settings::SyncPolicy,
    state::{Core, local_blocks::Break, spill::spill},
    wal::{
        format::{FileKind, RecordKind, SEGMENT_HEADER_BYTES},
        log::Part,
        reader::{DamageStats, Record, Records, first_sequence},
        repeats::Repeats,
        writer::SegmentInfo,
    },
};
use apply::Rebuild;
use decode::{Decoder, Step};
use files::{Source, Sources, sources};
use std::{io, ops::Range, path::Path, sync::atomic::Ordering};

/// Bytes of records decoded per batch: several scrapes of 100,000 series, so that a shard stays cached while all are
/// applied. The decoded batch takes about four times as much memory.
const BATCH_BYTES: usize = 2 << 20;

/// After this many batches, sealed chunks are spilled and the file is remapped. A single mapping would keep every page
/// that was read resident until the end.
const BATCHES_PER_MAPPING: u32 = 16;

/// Approximate upper bound on the bytes of head memory that replaying one byte of the WAL can allocate.
const EXPANSION_MAX: usize = 64;

/// The reason why a replay stopped early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Stopped {
    #[error("the head does not fit in memory")]
    Full,
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// The result of a replay.
#[derive(Debug, Default)]
pub(crate) struct Replayed {
    /// The sequence number of the last record.
    pub(crate) sequence: u64,
    /// The number of the next segment, and the length of the one before it.
    pub(crate) next_segment: u64,
    pub(crate) previous_end: u64,
    /// Trailing records that may be only in the page cache and must be written again.
    pub(crate) tail: Option<Part>,
    /// The segments on disk.
    pub(crate) segments: Vec<SegmentInfo>,
    /// The damage that was found.
    pub(crate) damage_stats: DamageStats,
    /// Samples dropped because a record that they depend on was lost.
    pub(crate) samples_dropped: u64,
    /// Samples added to the head.
    pub(crate) samples: u64,
    /// The series records that the segments have only once.
    pub(crate) repeats: Repeats,
}

/// The files of a WAL, which may be replayed several times.
pub(crate) struct StoredLog {
    sources: Sources,
    /// Local blocks added up to this sequence number may hold samples that are also in the WAL.
    blocks: u32,
}

impl StoredLog {
    /// Finds the files in the folder `dir`, which exists.
    pub(crate) fn open(core: &Core, dir: &Path) -> io::Result<Self> {
        let (sources, blocks) = (sources(&*core.env.fs, dir)?, core.blocks.added());
        Ok(Self { sources, blocks })
    }

    /// Rebuilds the selected series in an empty head, in about `room` bytes at most.
    pub(crate) fn replay(&self, core: &Core, selection: &Selection<'_>, room: usize) -> Result<Replayed, Stopped> {
        let Sources {
            checkpoint, segments, ..
        } = &self.sources;
        let total: usize = segments.iter().chain(checkpoint).map(|source| source.len).sum();
        core.replay.bytes_total.store(total as u64, Ordering::Relaxed);
        core.replay.bytes_done.store(0, Ordering::Relaxed);
        let mut replay = Replay::new(core, Rebuild::new(core, selection, self.blocks, room));
        match replay.all(&self.sources) {
            Ok(()) => Ok(replay.finish(selection.is_final())),
            Err(stopped) => {
                replay.rebuild.abandon();
                Err(stopped)
            }
        }
    }
}

struct Replay<'a> {
    core: &'a Core,
    decoder: Decoder,
    rebuild: Rebuild<'a>,
    /// Steps that are decoded but not yet applied.
    steps: Vec<Step>,
    found: Replayed,
    /// The highest sequence number that a later record proves to have been synced.
    proven: u64,
    chain: Chain,
    /// How many more bytes of records can be replayed before the head's memory must be measured again. Replaying that
    /// many bytes cannot push the head over the memory limit, whatever they contain.
    unmeasured: usize,
}

/// Follows the records through the segments.
#[derive(Default)]
struct Chain {
    /// The sequence number of the next record, unless nothing shows it yet.
    next: Option<u64>,
    /// The last sequence number before the newest segment. No earlier record was in a torn write.
    finished: u64,
    repeats: Repeats,
}

impl Chain {
    /// Moves on to the record `next`, and returns a step for the missing records before it, if there are any.
    fn skip_to(&mut self, next: u64) -> Option<Step> {
        let first = self.next.filter(|expected| *expected < next);
        self.next = self.next.max(Some(next));
        first.map(|first| Step::Break(Break::Records { first, next }))
    }

    /// Like [`Self::skip_to`], and moves past the record.
    fn pass(&mut self, record: &Record<'_>) -> Option<Step> {
        let missing = self.skip_to(record.header.sequence);
        self.next = self.next.max(Some(record.header.sequence.saturating_add(1)));
        if record.header.kind == RecordKind::Series {
            self.repeats.replay(record.payload(), record.header.may_be_repeat());
        }
        missing
    }
}

/// A file that has been read to its end.
struct ReadFile<'a> {
    source: &'a Source,
    bytes: &'a [u8],
    continues: bool,
    first_sequence: u64,
    end: End,
}

/// How the end of a file's valid data is determined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The length is known: from the next segment's header, or because the file is a checkpoint.
    Known(usize),
    /// The next segment is missing or its header is damaged, so the file ends with its last valid record.
    Guessed,
    /// The last segment, which ends with its last valid record. A crash may have torn the final write.
    Open,
}

/// A record of the last segment that is not proven to have been synced.
struct Unproven {
    sequence: u64,
    /// The record's byte range in the segment.
    range: Range<usize>,
    /// The repaired bytes, if the record in the segment is corrupt.
    repaired: Option<Vec<u8>>,
}

impl Unproven {
    fn bytes<'a>(&'a self, segment: &'a [u8]) -> &'a [u8] {
        self.repaired.as_deref().unwrap_or(&segment[self.range.clone()])
    }
}

impl<'a> Replay<'a> {
    fn new(core: &'a Core, rebuild: Rebuild<'a>) -> Self {
        Self {
            core,
            decoder: Decoder::default(),
            rebuild,
            steps: Vec::new(),
            found: Replayed {
                next_segment: 1,
                ..Replayed::default()
            },
            proven: 0,
            chain: Chain::default(),
            unmeasured: 0,
        }
    }

    fn all(&mut self, sources: &Sources) -> Result<(), Stopped> {
        self.rebuild.begin(&sources.summary)?;
        if let Some(checkpoint) = &sources.checkpoint {
            self.file(checkpoint, End::Known(checkpoint.len))?;
            if self.found.damage_stats.gap_bytes > 0 || self.found.sequence == 0 {
                self.steps.push(Step::Break(Break::Checkpoint(checkpoint.number)));
            }
            self.core
                .replay
                .checkpoint_bytes
                .store(checkpoint.len as u64, Ordering::Relaxed);
            self.found.next_segment = checkpoint.number;
            // A checkpoint has its own sequence numbers.
            self.found.sequence = 0;
            // A checkpoint is written only after its segment was started, so that segment must exist.
            if sources.segments.is_empty() {
                self.note_missing(sources.first);
            }
        } else {
            self.chain.next = Some(1);
        }
        self.segments(&sources.segments, sources.first)?;
        // If the last segment has no record, take the last sequence number from its header, so that numbering continues
        // where it left off.
        if let Some(last) = self.found.segments.last() {
            self.found.sequence = self.found.sequence.max(last.first_sequence.saturating_sub(1));
        }
        self.found.next_segment = self.found.next_segment.max(sources.taken + 1);
        if self.core.is_closing() {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the ingester is shutting down").into());
        }
        self.rebuild.take(std::mem::take(&mut self.steps)).map(drop)
    }

    /// Accounts for `bytes` of replayed records, and fails if the head has exceeded its memory limit.
    fn check_memory(&mut self, bytes: usize) -> Result<(), Stopped> {
        self.unmeasured = self.unmeasured.saturating_sub(bytes);
        if self.unmeasured == 0 {
            let left = self.rebuild.room_left(self.decoder.memory()).or_else(|| {
                spill(self.core);
                self.rebuild.room_left(self.decoder.memory())
            });
            self.unmeasured = left.ok_or(Stopped::Full)? / EXPANSION_MAX;
        }
        Ok(())
    }

    /// Replays segments, which should be numbered consecutively from `expected`.
    fn segments(&mut self, segments: &[Source], mut expected: u64) -> Result<(), Stopped> {
        for (position, segment) in segments.iter().enumerate() {
            if segment.number != expected {
                self.note_missing(expected);
            }
            expected = segment.number + 1;
            let next = segments.get(position + 1);
            // The next segment's header records where this one ends.
            let next_header = next.and_then(|next| next.header.as_ref().ok());
            let end = next_header
                .filter(|next| next.number == segment.number + 1)
                .map(|next| next.previous_end);
            let end = match end {
                Some(end) => End::Known(end as usize),
                None if next.is_some() => End::Guessed,
                None => End::Open,
            };
            self.file(segment, end)?;
        }
        Ok(())
    }

    fn note_missing(&mut self, number: u64) {
        tracing::error!(missing = number, "segments of the write-ahead log are missing");
        self.found.damage_stats.gaps += 1;
        if self.chain.next.is_none() {
            self.steps.push(Step::Break(Break::Segment(number)));
        }
    }

    /// Replays one file. If it is the last segment, keeps the records that may not have been synced, so that they can
    /// be written again.
    fn file(&mut self, source: &Source, end: End) -> Result<(), Stopped> {
        let mut bytes = source.map(&*self.core.env.fs)?;
        let len = match end {
            End::Known(len) => len.min(source.len),
            End::Guessed | End::Open => source.len,
        };
        self.found.damage_stats.repaired += u64::from(source.is_repaired);
        let (continues, first_sequence) = match &source.header {
            Ok(header) => (header.continues, header.first_sequence),
            Err(damage) => {
                tracing::error!(path = %source.path.display(), %damage, "reading a file with a damaged header");
                self.found.damage_stats.gaps += 1;
                let first = match source.kind {
                    FileKind::Segment => first_sequence(&bytes[..len], SEGMENT_HEADER_BYTES),
                    // A checkpoint's sequence numbers start at 1.
                    _ => Some(1),
                };
                (false, first.unwrap_or(self.found.sequence + 1))
            }
        };
        if source.kind == FileKind::Segment {
            self.begin_segment(source, &bytes[..len], first_sequence, end);
        }
        if !continues {
            self.decoder.begin_epoch();
        }
        let mut records = Records::new(&bytes[..len], SEGMENT_HEADER_BYTES, first_sequence.saturating_sub(1));
        let keeps_unproven = end == End::Open && self.core.settings.sync != SyncPolicy::Never;
        let mut unproven = keeps_unproven.then(Vec::new);
        while !self.replay_batches(source.kind, &mut records, &mut unproven)? {
            let position = records.position();
            bytes = source.map(&*self.core.env.fs)?;
            records = Records::resume(&bytes[..len], position);
        }
        let unproven = unproven.unwrap_or_default();
        let file = ReadFile {
            source,
            bytes: &bytes,
            continues,
            first_sequence,
            end,
        };
        self.note_file(&file, &records, unproven);
        Ok(())
    }

    /// Notes the records that are missing before a segment's first.
    fn begin_segment(&mut self, source: &Source, bytes: &[u8], first_sequence: u64, end: End) {
        if source.header.is_ok() {
            self.chain.finished = self.chain.finished.max(first_sequence.saturating_sub(1));
            return self.steps.extend(self.chain.skip_to(first_sequence));
        }
        // The header was durable before the segment got its name, so no write was torn here.
        let first = Records::new(bytes, SEGMENT_HEADER_BYTES, first_sequence.saturating_sub(1)).next();
        let has_lost_records = first.as_ref().map_or(bytes.len(), |first| first.offset) != SEGMENT_HEADER_BYTES;
        let shows_in_sequence = self.chain.next.is_some() && (first.is_some() || end != End::Open);
        let place = match has_lost_records && !shows_in_sequence {
            true => Break::Segment(source.number),
            false => Break::Header(source.number),
        };
        self.steps.push(Step::Break(place));
    }

    /// Replays several batches of records. Returns true at the end of the file or on shutdown.
    fn replay_batches(
        &mut self,
        kind: FileKind,
        records: &mut Records<'_>,
        unproven: &mut Option<Vec<Unproven>>,
    ) -> Result<bool, Stopped> {
        let core = self.core;
        let bytes = (core.env.memory().limit() / 2048).min(BATCH_BYTES);
        for number in 1..=BATCHES_PER_MAPPING {
            if core.is_closing() {
                return Ok(true);
            }
            let before = records.offset();
            let steps = std::mem::take(&mut self.steps);
            let Self {
                decoder,
                rebuild,
                found,
                proven,
                chain,
                ..
            } = self;
            let (sequence, kept) = (&mut found.sequence, unproven.as_mut());
            let chain = (kind == FileKind::Segment).then_some(chain);
            // Decode the next batch while the previous one is applied.
            let (decoded, buffers) = rayon::join(
                || {
                    // Keep the sealed chunks of a long WAL from accumulating on the heap.
                    if number == BATCHES_PER_MAPPING {
                        spill(core);
                    }
                    decode_batch(records, bytes, decoder, sequence, proven, chain, kept)
                },
                || rebuild.take(steps),
            );
            decoder.recycle(buffers?);
            let is_end = decoded.is_empty() && records.offset() == before;
            self.steps = decoded;
            core.replay
                .bytes_done
                .fetch_add((records.offset() - before) as u64, Ordering::Relaxed);
            self.check_memory(records.offset() - before)?;
            if is_end {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records a file's damage. For a segment, also records its length and the trailing records that may not have been
    /// synced.
    fn note_file(&mut self, file: &ReadFile<'_>, records: &Records<'_>, mut unproven: Vec<Unproven>) {
        let source = file.source;
        let mut damage_stats = records.damage_stats();
        let path = source.path.display();
        if let End::Known(len) = file.end
            && (source.kind == FileKind::Checkpoint || self.core.settings.sync != SyncPolicy::Never)
        {
            // The file was synced before its length was recorded, so missing data at its end is not a torn write.
            let missing = len.min(source.len).saturating_sub(records.good_end()) + len.saturating_sub(source.len);
            damage_stats.gaps += u64::from(missing > 0);
            damage_stats.gap_bytes += missing as u64;
            damage_stats.torn_bytes = 0;
        }
        if damage_stats.gaps > 0 || damage_stats.repaired > 0 {
            let DamageStats {
                repaired,
                gaps,
                gap_bytes,
                ..
            } = damage_stats;
            tracing::error!(%path, mended = repaired, gaps, gap_bytes, "the write-ahead log is damaged");
        }
        if damage_stats.torn_bytes > 0 {
            tracing::info!(%path, bytes = damage_stats.torn_bytes, "ignoring an incomplete last write, which was never acknowledged");
        }
        self.found.damage_stats.add(damage_stats);
        if source.kind == FileKind::Checkpoint {
            return;
        }
        let proven = self.proven;
        unproven.retain(|record| record.sequence > proven);
        let good = unproven.first().map_or(records.good_end(), |first| first.range.start) as u64;
        self.found.previous_end = good;
        self.found.next_segment = source.number + 1;
        let number = source.number;
        self.found.segments.push(SegmentInfo {
            number,
            first_sequence: file.first_sequence,
            continues: file.continues,
            bytes: good,
        });
        self.found.tail = unproven.first().filter(|_| file.end == End::Open).map(|first| Part {
            starts_segment: false,
            first_sequence: first.sequence,
            last_sequence: self.found.sequence,
            bytes: unproven
                .iter()
                .flat_map(|record| record.bytes(file.bytes))
                .copied()
                .collect(),
        });
    }

    fn finish(self, is_final: bool) -> Replayed {
        drop(self.decoder);
        let rebuilt = self.rebuild.finish(self.proven.max(self.chain.finished));
        let mut found = self.found;
        found.repeats = self.chain.repeats;
        found.samples = rebuilt.samples;
        found.samples_dropped = rebuilt.dropped;
        found.damage_stats.gaps += rebuilt.damaged;
        found.damage_stats.gap_bytes += rebuilt.damaged_bytes;
        if !is_final {
            return found;
        }
        if found.samples_dropped > 0 {
            tracing::error!(
                samples = found.samples_dropped,
                "WAL samples are lost: the records of their series or of their previous values are damaged"
            );
        }
        let (metrics, damage_stats) = (&self.core.metrics, found.damage_stats);
        metrics.replay_records_repaired.inc_by(damage_stats.repaired);
        metrics.replay_gaps.inc_by(damage_stats.gaps);
        metrics.replay_gap_bytes.inc_by(damage_stats.gap_bytes);
        metrics.replay_samples_dropped.inc_by(found.samples_dropped);
        found
    }
}

/// Decodes the next records, up to about `bytes` of them.
fn decode_batch(
    records: &mut Records<'_>,
    bytes: usize,
    decoder: &mut Decoder,
    sequence: &mut u64,
    proven: &mut u64,
    mut chain: Option<&mut Chain>,
    mut unproven: Option<&mut Vec<Unproven>>,
) -> Vec<Step> {
    let end = records.offset() + bytes.max(1);
    let mut steps = Vec::new();
    while records.offset() < end {
        let Some(record) = records.next() else { break };
        *proven = (*proven).max(record.header.proves_durable());
        // A record may appear in two segments after a partially failed write.
        if record.header.sequence <= *sequence {
            continue;
        }
        *sequence = record.header.sequence;
        steps.extend(chain.as_mut().and_then(|chain| chain.pass(&record)));
        steps.push(decoder.decode(&record));
        if let Some(unproven) = &mut unproven {
            keep_unproven(unproven, &record, *proven);
        }
    }
    steps
}

fn keep_unproven(unproven: &mut Vec<Unproven>, record: &Record<'_>, proven: u64) {
    let (header, begin) = (&record.header, record.offset);
    unproven.push(Unproven {
        sequence: header.sequence,
        range: begin..begin + record.bytes().len(),
        repaired: record.repaired(),
    });
    // Drop the records that are now known to be synced. Doing so only every 1,024 records keeps the total cost linear.
    if unproven.len().is_multiple_of(1024) {
        unproven.retain(|record| record.sequence > proven);
    }
}
