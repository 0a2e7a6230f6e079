//! Replay: reads image and segments at start, over damage if need be, and rebuilds the head.
//!
//! Two halves work side by side, one stretch of records apart: records are read, checked and decoded, then applied, floats shard by
//! shard on all cores. It ends with the state that the head had: series, samples, verdict state. What depends on something lost is
//! dropped and counted, never guessed. Records that the last run wrote but perhaps never synced come back to be written once more: they may be known only to
//! the page cache, and whoever sends their samples again must not be told more than is true.

mod selection;
mod series_table;
mod decode;
mod floats;
mod checkpoint;
mod apply;
mod files;

pub(crate) use selection::{HASHES, Selection};

use crate::{
    settings::SyncPolicy,
    state::{Core, spill::spill},
    wal::{
        format::{FileKind, SEGMENT_HEADER_BYTES},
        log::Part,
        reader::{Record, Records, Wounds, first_sequence},
        writer::SegmentInfo,
    },
};
use apply::Rebuild;
use decode::{Decoder, Step};
use files::{Source, Sources, sources};
use std::{io, ops::Range, path::Path, sync::atomic::Ordering};

/// Bytes of records that are decoded in one stretch: several scrapes of a hundred thousand series, so that a shard stays in the cache
/// while it takes all of them. What comes of a stretch takes about four times as much memory.
const STRETCH_BYTES: usize = 2 << 20;

/// After so many stretches complete chunks are moved to files, and the file is mapped anew: of one mapping everything that was read would
/// stay in memory to the end.
const STRETCHES_TOGETHER: u32 = 16;

/// A byte of the WAL takes at most about so many in the head.
const EXPANSION_MAX: usize = 64;

/// Why a replay did not finish.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Stopped {
    #[error("the head does not fit in memory")]
    Full,
    #[error(transparent)]
    Failed(#[from] io::Error),
}

/// What replay found.
#[derive(Debug, Default)]
pub(crate) struct Replayed {
    /// Number of the last record.
    pub(crate) sequence: u64,
    /// Number of the next segment, and where the one before it ends.
    pub(crate) next_segment: u64,
    pub(crate) previous_end: u64,
    /// Records at the end that may be in the page cache only; they are written once more.
    pub(crate) tail: Option<Part>,
    /// Segments on the disk.
    pub(crate) segments: Vec<SegmentInfo>,
    /// What was damaged.
    pub(crate) wounds: Wounds,
    /// Samples dropped because something that they depend on was lost.
    pub(crate) samples_dropped: u64,
    /// Samples put into the head.
    pub(crate) samples: u64,
}

/// The files of a WAL, which may be replayed several times.
pub(crate) struct StoredLog {
    sources: Sources,
    /// The local blocks that were added up to this one may hold samples of any replay.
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
        let Sources { image, segments, .. } = &self.sources;
        let total: usize = segments.iter().chain(image).map(|source| source.len).sum();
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
    /// Decoded and not applied yet.
    steps: Vec<Step>,
    found: Replayed,
    /// The last record that is proven to be on the disk.
    proven: u64,
    /// Bytes of records that fit in memory whatever they hold. The head is measured when they are used up.
    unmeasured: usize,
}

/// A file that was read to its end.
struct Read<'a> {
    source: &'a Source,
    bytes: &'a [u8],
    continues: bool,
    first_sequence: u64,
    end: End,
}

/// How far a file goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// To this length, as the next file says.
    Known(usize),
    /// As far as there are records: who knew it is damaged.
    Guessed,
    /// As far as there are records: it is the last one, whose last write a crash may have torn.
    Open,
}

/// A record of the last segment that is not proven to be on the disk.
struct Unproven {
    sequence: u64,
    /// Where it lies in the segment.
    range: Range<usize>,
    /// What it should be, when it is not that there.
    mended: Option<Vec<u8>>,
}

impl Unproven {
    fn bytes<'a>(&'a self, segment: &'a [u8]) -> &'a [u8] {
        self.mended.as_deref().unwrap_or(&segment[self.range.clone()])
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
            unmeasured: 0,
        }
    }

    fn all(&mut self, sources: &Sources) -> Result<(), Stopped> {
        self.rebuild.begin(&sources.summary)?;
        if let Some(image) = &sources.image {
            self.file(image, End::Known(image.len))?;
            self.core.replay.image_bytes.store(image.len as u64, Ordering::Relaxed);
            self.found.next_segment = image.number;
            // Sequence numbers of an image are its own.
            self.found.sequence = 0;
            // An image is written after its segment was begun.
            if sources.segments.is_empty() {
                self.note_missing(sources.first);
            }
        }
        self.segments(&sources.segments, sources.first)?;
        // The count goes on after a checkpoint, also if no record has followed it.
        if let (0, Some(last)) = (self.found.sequence, self.found.segments.last()) {
            self.found.sequence = last.first_sequence.saturating_sub(1);
        }
        self.found.next_segment = self.found.next_segment.max(sources.taken + 1);
        if self.core.is_closing() {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the ingester is shutting down").into());
        }
        self.rebuild.take(std::mem::take(&mut self.steps)).map(drop)
    }

    /// Fails if the head has become too large after `bytes` more of records.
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

    /// Replays segments, of which none should be missing from number `expected` on.
    fn segments(&mut self, segments: &[Source], mut expected: u64) -> Result<(), Stopped> {
        for (position, segment) in segments.iter().enumerate() {
            if segment.number != expected {
                self.note_missing(expected);
            }
            expected = segment.number + 1;
            let next = segments.get(position + 1);
            // The header of the next one says where this one ends.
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
        self.found.wounds.gaps += 1;
    }

    /// Replays a file up to its end; of the last one, keeps what must be written again.
    fn file(&mut self, source: &Source, end: End) -> Result<(), Stopped> {
        let mut bytes = source.map(&*self.core.env.fs)?;
        let len = match end {
            End::Known(len) => len.min(source.len),
            End::Guessed | End::Open => source.len,
        };
        self.found.wounds.mended += u64::from(source.is_mended);
        let (continues, first_sequence) = match &source.header {
            Ok(header) => (header.continues, header.first_sequence),
            Err(damage) => {
                tracing::error!(path = %source.path.display(), %damage, "reading a file with a damaged header");
                self.found.wounds.gaps += 1;
                let first = match source.kind {
                    FileKind::Segment => first_sequence(&bytes[..len], SEGMENT_HEADER_BYTES),
                    // Images count anew.
                    _ => Some(1),
                };
                (false, first.unwrap_or(self.found.sequence + 1))
            }
        };
        if !continues {
            self.decoder.begin_epoch();
        }
        let mut records = Records::new(&bytes[..len], SEGMENT_HEADER_BYTES, first_sequence.saturating_sub(1));
        let keeps_unproven = end == End::Open && self.core.settings.sync != SyncPolicy::Never;
        let mut unproven = keeps_unproven.then(Vec::new);
        while !self.stretches(&mut records, &mut unproven)? {
            let place = records.place();
            bytes = source.map(&*self.core.env.fs)?;
            records = Records::resume(&bytes[..len], place);
        }
        let unproven = unproven.unwrap_or_default();
        let file = Read {
            source,
            bytes: &bytes,
            continues,
            first_sequence,
            end,
        };
        self.note_file(&file, &records, unproven);
        Ok(())
    }

    /// Replays some stretches of a file; `true` at its end.
    fn stretches(&mut self, records: &mut Records<'_>, unproven: &mut Option<Vec<Unproven>>) -> Result<bool, Stopped> {
        let core = self.core;
        let bytes = (core.env.memory().limit() / 2048).min(STRETCH_BYTES);
        for number in 1..=STRETCHES_TOGETHER {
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
                ..
            } = self;
            let (sequence, kept) = (&mut found.sequence, unproven.as_mut());
            // One half applies what the other decoded before.
            let (decoded, spare) = rayon::join(
                || {
                    // What a long log makes of complete chunks must not gather in memory.
                    if number == STRETCHES_TOGETHER {
                        spill(core);
                    }
                    stretch(records, bytes, decoder, sequence, proven, kept)
                },
                || rebuild.take(steps),
            );
            decoder.recycle(spare?);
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

    /// Notes what was found in a file.
    fn note_file(&mut self, file: &Read<'_>, records: &Records<'_>, mut unproven: Vec<Unproven>) {
        let source = file.source;
        let mut wounds = records.wounds();
        let path = source.path.display();
        if let End::Known(len) = file.end
            && (source.kind == FileKind::Image || self.core.settings.sync != SyncPolicy::Never)
        {
            // It was synced before another file spoke of it, so what is missing at its end is no torn write.
            let missing = len.min(source.len).saturating_sub(records.good_end()) + len.saturating_sub(source.len);
            wounds.gaps += u64::from(missing > 0);
            wounds.gap_bytes += missing as u64;
            wounds.torn_bytes = 0;
        }
        if wounds.gaps > 0 || wounds.mended > 0 {
            let Wounds {
                mended,
                gaps,
                gap_bytes,
                ..
            } = wounds;
            tracing::error!(%path, mended, gaps, gap_bytes, "the write-ahead log is damaged");
        }
        if wounds.torn_bytes > 0 {
            tracing::info!(%path, bytes = wounds.torn_bytes, "ignoring an incomplete last write, which was never acknowledged");
        }
        self.found.wounds.add(wounds);
        if source.kind == FileKind::Image {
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
            fresh: false,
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
        let rebuilt = self.rebuild.finish();
        let mut found = self.found;
        found.samples = rebuilt.samples;
        found.samples_dropped = rebuilt.dropped;
        found.wounds.gaps += rebuilt.damaged;
        found.wounds.gap_bytes += rebuilt.damaged_bytes;
        if !is_final {
            return found;
        }
        if found.samples_dropped > 0 {
            tracing::error!(
                samples = found.samples_dropped,
                "WAL samples are lost: the records of their series or of their previous values are damaged"
            );
        }
        let (metrics, wounds) = (&self.core.metrics, found.wounds);
        metrics.replay_records_mended.inc_by(wounds.mended);
        metrics.replay_gaps.inc_by(wounds.gaps);
        metrics.replay_gap_bytes.inc_by(wounds.gap_bytes);
        metrics.replay_samples_dropped.inc_by(found.samples_dropped);
        found
    }
}

/// Decodes the next records, up to about `bytes` of them.
fn stretch(
    records: &mut Records<'_>,
    bytes: usize,
    decoder: &mut Decoder,
    sequence: &mut u64,
    proven: &mut u64,
    mut unproven: Option<&mut Vec<Unproven>>,
) -> Vec<Step> {
    let end = records.offset() + bytes.max(1);
    let mut steps = Vec::new();
    while records.offset() < end {
        let Some(record) = records.next() else { break };
        *proven = (*proven).max(record.header.proves_durable());
        // A record may stand in two segments when a write failed half way.
        if record.header.sequence <= *sequence {
            continue;
        }
        *sequence = record.header.sequence;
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
        mended: record.mended(),
    });
    // What was proven since need not be kept; dropping it in steps keeps this linear.
    if unproven.len().is_multiple_of(1024) {
        unproven.retain(|record| record.sequence > proven);
    }
}
