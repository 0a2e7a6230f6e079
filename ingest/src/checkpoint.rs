//! The head checkpoint (an "image" on disk): a snapshot of the head that lets older WAL segments be deleted.
//!
//! Checkpoint N plus the segments from N on restore the head. It is written while commits continue: segment N starts
//! first, then each series is written as it is at that moment. Replay drops samples that appear in both. Samples in
//! blocks that are safe elsewhere are omitted, and the checkpoint lists those blocks.

use crate::{
    codec::{Cursor, Damage, put_bytes, put_uvarint, put_varint},
    head::{
        chunk::{FLAG_FREE, FLAG_HISTOGRAM, FLAG_STARTS, MARK_GONE, Paused},
        shard::{SHARD_SLOTS, Shard},
    },
    lock::Mutex,
    state::{Core, local_blocks::LocalBlock},
    wal::{
        format::{FileKind, RecordHeader, RecordKind, SegmentHeader},
        parity::Parity,
        payload::{SymbolsEncoder, encode_metadata, put_exemplar, put_tenant, read_tenant},
        writer::write_atomically,
    },
};
use model::{
    env::File,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use std::{
    collections::{BTreeMap, HashSet},
    io,
    path::Path,
    sync::{Arc, mpsc},
    thread,
};
use storage::{chunk::ENCODING_XOR, file::if_exists};
use ulid::Ulid;

/// Target size of a checkpoint record's payload.
const PAYLOAD_BYTES: usize = 256 << 10;

/// The summary record of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct CheckpointSummary {
    /// Blocks whose samples are in neither the checkpoint nor the segments that follow it.
    pub(crate) absorbed: Vec<Ulid>,
    /// For each tenant, the time up to which its samples have been cut into blocks.
    pub(crate) cut_until: Vec<(Tenant, Timestamp)>,
    /// The series number to assign to the next new series.
    pub(crate) next_number: u64,
}

impl CheckpointSummary {
    fn encode(&self, out: &mut Vec<u8>) {
        put_uvarint(out, self.next_number);
        put_uvarint(out, self.absorbed.len() as u64);
        self.absorbed
            .iter()
            .for_each(|ulid| out.extend_from_slice(&ulid.to_bytes()));
        put_uvarint(out, self.cut_until.len() as u64);
        for (tenant, until) in &self.cut_until {
            put_tenant(out, tenant);
            put_varint(out, *until);
        }
    }

    pub(crate) fn decode(payload: &[u8]) -> Result<Self, Damage> {
        let mut cursor = Cursor::new(payload);
        let next_number = cursor.uvarint()?;
        let absorbed = (0..cursor.count(16)?).map(|_| Ok(Ulid::from_bytes(cursor.array()?)));
        let absorbed = absorbed.collect::<Result<_, Damage>>()?;
        let cut_until = (0..cursor.count(3)?).map(|_| Ok((read_tenant(&mut cursor)?, cursor.varint()?)));
        Ok(Self {
            next_number,
            absorbed,
            cut_until: cut_until.collect::<Result<_, Damage>>()?,
        })
    }
}

/// The state of a chunk in a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChunkState {
    /// A complete chunk.
    Sealed,
    /// An open chunk, to which samples may still be appended.
    Open,
    /// An open float chunk with its encoder state, so that appending resumes without decoding it.
    Paused(Paused),
    /// A chunk of out-of-order samples, which may overlap others.
    OutOfOrder,
}

impl ChunkState {
    fn encode(self, out: &mut Vec<u8>) {
        match self {
            Self::Sealed => out.push(0),
            Self::Open => out.push(1),
            Self::OutOfOrder => out.push(2),
            Self::Paused(paused) => {
                out.extend_from_slice(&[3, paused.bits, paused.leading, paused.trailing]);
                put_uvarint(out, paused.delta.into());
                put_uvarint(out, paused.end.into());
            }
        }
    }

    fn decode(cursor: &mut Cursor<'_>) -> Result<Self, Damage> {
        Ok(match cursor.u8()? {
            0 => Self::Sealed,
            1 => Self::Open,
            2 => Self::OutOfOrder,
            3 => Self::Paused(Paused {
                bits: cursor.u8()?,
                leading: cursor.u8()?,
                trailing: cursor.u8()?,
                delta: cursor.uvarint()? as u32,
                end: cursor.uvarint()? as u32,
            }),
            _ => return Err(Damage("a chunk in the head checkpoint has an unknown state")),
        })
    }
}

/// A chunk in a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CheckpointChunk<'a> {
    pub(crate) min_time: Timestamp,
    pub(crate) max_time: Timestamp,
    pub(crate) samples: u16,
    pub(crate) encoding: u8,
    pub(crate) state: ChunkState,
    pub(crate) data: &'a [u8],
}

/// A series in a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CheckpointSeries<'a> {
    pub(crate) number: u64,
    /// The timestamp and value bits of the newest sample, which need not be in any chunk.
    pub(crate) last_at: Timestamp,
    pub(crate) last_bits: u64,
    /// Whether the newest sample is a histogram.
    pub(crate) histogram: bool,
    /// If `histogram` is set, whether the newest sample is a stale marker or was deleted.
    pub(crate) is_gone: bool,
    pub(crate) chunks: Vec<CheckpointChunk<'a>>,
}

impl CheckpointSeries<'_> {
    fn encode(&self, out: &mut Vec<u8>) {
        put_uvarint(out, self.number);
        put_varint(out, self.last_at);
        out.extend_from_slice(&self.last_bits.to_le_bytes());
        out.push(u8::from(self.histogram) + u8::from(self.is_gone));
        put_uvarint(out, self.chunks.len() as u64);
        for chunk in &self.chunks {
            put_varint(out, chunk.min_time);
            put_varint(out, chunk.max_time.wrapping_sub(chunk.min_time));
            put_uvarint(out, u64::from(chunk.samples));
            out.push(chunk.encoding);
            chunk.state.encode(out);
            put_bytes(out, chunk.data);
        }
    }
}

/// Decodes a checkpoint record of series and calls `visit` for each.
pub(crate) fn decode_series(payload: &[u8], mut visit: impl FnMut(CheckpointSeries<'_>)) -> Result<(), Damage> {
    let mut cursor = Cursor::new(payload);
    while !cursor.is_empty() {
        let number = cursor.uvarint()?;
        let last_at = cursor.varint()?;
        let last_bits = cursor.u64()?;
        let kind = cursor.u8()?;
        let mut chunks = Vec::with_capacity(cursor.count(6)?);
        for _ in 0..chunks.capacity() {
            let min_time = cursor.varint()?;
            chunks.push(CheckpointChunk {
                min_time,
                max_time: min_time.wrapping_add(cursor.varint()?),
                samples: cursor.uvarint()? as u16,
                encoding: cursor.u8()?,
                state: ChunkState::decode(&mut cursor)?,
                data: cursor.bytes()?,
            });
        }
        visit(CheckpointSeries {
            number,
            last_at,
            last_bits,
            histogram: kind != 0,
            is_gone: kind == 2,
            chunks,
        });
    }
    Ok(())
}

/// How many series are prefetched and encoded each time a shard is locked. The lock blocks commits, so a shard that has
/// chunks in files is locked for one series at a time instead.
const SERIES_PER_LOCK: usize = 16;

/// The minimum number of shards that justifies a second thread.
const HELPED_SHARDS_MIN: usize = 8;

/// Writes checkpoint records to a file and computes their parity.
struct CheckpointWriter<'a> {
    file: &'a mut dyn File,
    parity: Parity,
    sequence: u64,
}

impl<'a> CheckpointWriter<'a> {
    fn new(file: &'a mut dyn File, header: &SegmentHeader) -> io::Result<Self> {
        let mut writer = Self {
            file,
            parity: Parity::default(),
            sequence: 0,
        };
        writer.put(&header.encode(FileKind::Checkpoint))?;
        Ok(writer)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.parity.update(bytes);
        self.file.append(bytes)
    }

    fn record(&mut self, kind: RecordKind, payload: &[u8]) -> io::Result<()> {
        self.sequence += 1;
        let header = RecordHeader::new(payload.len(), self.sequence, kind, 0);
        self.put(&header.encode(payload))?;
        self.put(payload)
    }
}

/// Writes checkpoint `number` and returns its size in bytes. Segment `number` must already have been started. Samples
/// in the `safe` blocks are omitted.
pub(crate) fn write(core: &Core, dir: &Path, number: u64, safe: &[Arc<LocalBlock>]) -> io::Result<u64> {
    let fs = &*core.env.fs;
    let named = |kind: FileKind| dir.join(kind.file_name(number));
    // If nothing was logged since the previous checkpoint, the new one reuses its number. Remove the old parity file
    // first, because a repair with it would corrupt the new checkpoint.
    if if_exists(fs.remove_file(&named(FileKind::Parity)))?.is_some() {
        fs.sync_dir(dir)?;
    }
    let written = write_atomically(fs, &named(FileKind::Checkpoint), |file| {
        write_records(core, number, safe, file)
    });
    let parity = written?.encode();
    let parity_written = write_atomically(fs, &named(FileKind::Parity), |file| file.append(&parity));
    if let Err(error) = parity_written {
        tracing::warn!(%error, "cannot write parity for the new head checkpoint; it cannot be repaired if damaged");
    }
    fs.size(&named(FileKind::Checkpoint))
}

/// Writes the records of a checkpoint and returns its parity.
fn write_records(core: &Core, number: u64, safe: &[Arc<LocalBlock>], file: &mut dyn File) -> io::Result<Parity> {
    let header = SegmentHeader {
        number,
        first_sequence: 1,
        previous_end: 0,
        continues: false,
    };
    let mut writer = CheckpointWriter::new(file, &header)?;
    // The samples of quarantined blocks are either back in the head or lost.
    let quarantined = core.blocks.quarantine.blocks()?;
    write_summary(core, safe, &quarantined, &mut writer)?;
    let marks: HashSet<u32> = safe.iter().map(|block| block.mark).collect();
    let shards = core.head.shards();
    let labelled = || {
        (0..)
            .step_by(SHARD_SLOTS)
            .zip(&shards)
            .map(|(first, shard)| Labelled::of(core, first, shard))
    };
    let mut write = |shard| write_shard(&shard, &marks, &mut writer);
    thread::scope(|scope| {
        // A helper, which inherits this thread's priority, encodes the labels of the next shards.
        let (encoded, ready) = mpsc::sync_channel(1);
        let encode = move || labelled().try_for_each(|shard| encoded.send(shard).map_err(drop));
        let is_large = shards.len() >= HELPED_SHARDS_MIN && rayon::current_num_threads() > 1;
        match is_large.then(|| thread::Builder::new().spawn_scoped(scope, encode)) {
            Some(Ok(_)) => ready.into_iter().try_for_each(&mut write),
            _ => labelled().try_for_each(&mut write),
        }
    })?;
    write_extras(core, &mut writer)?;
    write_ends(core, &mut writer)?;
    Ok(writer.parity)
}

fn write_summary(
    core: &Core,
    safe: &[Arc<LocalBlock>],
    quarantined: &[Ulid],
    writer: &mut CheckpointWriter<'_>,
) -> io::Result<()> {
    let committer = core.committer.lock();
    let cut = committer
        .tenants
        .iter()
        .filter_map(|tenant| Some((tenant.tenant.clone(), tenant.cut_until?)));
    let summary = CheckpointSummary {
        absorbed: safe
            .iter()
            .map(|block| block.ulid)
            .chain(quarantined.iter().copied())
            .collect(),
        cut_until: cut.collect(),
        next_number: committer.next_number,
    };
    drop(committer);
    let mut payload = Vec::new();
    summary.encode(&mut payload);
    writer.record(RecordKind::CheckpointSummary, &payload)
}

/// The series of one shard, with their encoded labels.
struct Labelled<'a> {
    shard: &'a Mutex<Shard>,
    /// The shard's first slot.
    first: u32,
    /// The slot and number of each series.
    live: Vec<(u32, u64)>,
    payloads: Vec<Vec<u8>>,
}

impl<'a> Labelled<'a> {
    fn of(core: &Core, first: u32, shard: &'a Mutex<Shard>) -> Self {
        let locked = shard.lock();
        let series = (first..).zip(&locked.hot).filter(|(_, hot)| hot.flags & FLAG_FREE == 0);
        let live = Vec::from_iter(series.map(|(slot, hot)| (slot, hot.number)));
        drop(locked);
        Self {
            shard,
            first,
            payloads: encode_labels(core, &live),
            live,
        }
    }
}

/// Writes the series of one shard: first their labels, then their chunks.
fn write_shard(
    labelled: &Labelled<'_>,
    safe_marks: &HashSet<u32>,
    writer: &mut CheckpointWriter<'_>,
) -> io::Result<()> {
    let Labelled {
        shard,
        first,
        live,
        payloads,
    } = labelled;
    for payload in payloads {
        writer.record(RecordKind::Series, payload)?;
    }
    // Chunks in files may have to be read from disk, so the lock is then held for one series at a time.
    let series_per_lock = if shard.lock().has_spilled() { 1 } else { SERIES_PER_LOCK };
    let (mut payload, mut data) = (Vec::new(), Vec::new());
    for series in live.chunks(series_per_lock) {
        let rows = series.iter().map(|(slot, number)| ((slot - first) as usize, *number));
        let shard = shard.lock_fair();
        rows.clone().for_each(|(row, _)| shard.prefetch_chunks(row));
        for (row, number) in rows {
            write_series(&shard, row, number, safe_marks, &mut data, &mut payload)?;
        }
        drop(shard);
        if payload.len() >= PAYLOAD_BYTES {
            writer.record(RecordKind::CheckpointSeries, &payload)?;
            payload.clear();
        }
    }
    if !payload.is_empty() {
        writer.record(RecordKind::CheckpointSeries, &payload)?;
    }
    Ok(())
}

/// Encodes the labels of the `live` series, as one payload per tenant.
fn encode_labels(core: &Core, live: &[(u32, u64)]) -> Vec<Vec<u8>> {
    let mut by_tenant: BTreeMap<u32, (SymbolsEncoder, Vec<u8>)> = BTreeMap::new();
    let mut pairs = Vec::new();
    for batch in live.chunks(256) {
        let index = core.head.index.read();
        by_tenant.values_mut().for_each(|(encoder, _)| encoder.forget());
        for &(slot, number) in batch {
            let Some(tenant) = index.tenant_number(slot, number) else {
                continue;
            };
            let (encoder, payload) = by_tenant.entry(tenant).or_insert_with(|| {
                let mut payload = Vec::new();
                let tenant = &index.tenants()[tenant as usize].tenant;
                (SymbolsEncoder::new(&mut payload, tenant), payload)
            });
            pairs.clear();
            index.append_pairs(slot, &mut pairs);
            encoder.push(payload, number, &pairs, |symbol| index.text(symbol));
        }
    }
    by_tenant.into_values().map(|(_, payload)| payload).collect()
}

/// Appends a series to `payload`. `data` is a scratch buffer.
fn write_series(
    shard: &Shard,
    row: usize,
    number: u64,
    safe_marks: &HashSet<u32>,
    data: &mut Vec<u8>,
    payload: &mut Vec<u8>,
) -> io::Result<()> {
    let Some(hot) = shard.series(row, number) else {
        return Ok(());
    };
    let is_needed = |block: u32| block == 0 || !safe_marks.contains(&block);
    let sealed = shard.sealed(row).iter().filter(|sealed| is_needed(sealed.block));
    let mut chunks: Vec<CheckpointChunk<'_>> = sealed
        .map(|sealed| CheckpointChunk {
            min_time: sealed.min_time,
            max_time: sealed.max_time(),
            samples: sealed.samples,
            encoding: sealed.encoding,
            state: ChunkState::Sealed,
            data: shard.sealed_bytes(sealed),
        })
        .collect();
    data.clear();
    if let Some(open) = shard.open_chunk(row) {
        shard.copy_open(row, data);
        chunks.push(CheckpointChunk {
            min_time: open.min_time,
            max_time: open.max_time,
            samples: open.samples,
            encoding: open.encoding,
            state: match open.encoding {
                ENCODING_XOR if hot.flags & FLAG_STARTS == 0 => ChunkState::Paused(hot.pause()),
                _ => ChunkState::Open,
            },
            data,
        });
    }
    let mut ooo = Vec::new();
    shard.copy_ooo(row, safe_marks, &mut ooo);
    chunks.extend(ooo.iter().map(|chunk| CheckpointChunk {
        min_time: chunk.min_time,
        max_time: chunk.max_time,
        samples: storage::chunk::sample_count(chunk.encoding, &chunk.data).unwrap_or_default(),
        encoding: chunk.encoding,
        state: ChunkState::OutOfOrder,
        data: &chunk.data,
    }));
    if chunks.iter().any(|chunk| chunk.data.is_empty()) {
        let reason = "complete chunks in memory are damaged; restart to have them from the log";
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    let histogram = hot.flags & FLAG_HISTOGRAM != 0;
    // For a histogram series without an open chunk, `last_bits` is unused and may be the value of a purged sample, so
    // it is not written.
    let is_outdated = histogram && shard.open_chunk(row).is_none();
    CheckpointSeries {
        number,
        last_at: hot.last_at,
        last_bits: if is_outdated { 0 } else { hot.last_bits },
        histogram,
        is_gone: histogram && hot.marks & MARK_GONE != 0,
        chunks,
    }
    .encode(payload);
    Ok(())
}

fn write_extras(core: &Core, writer: &mut CheckpointWriter<'_>) -> io::Result<()> {
    let tenants: Vec<Tenant> = core
        .head
        .index
        .read()
        .tenants()
        .iter()
        .map(|tenant| tenant.tenant.clone())
        .collect();
    for (id, tenant) in (0u32..).zip(tenants) {
        let (metadata, exemplars) = {
            let extras = core.extras.lock();
            (extras.metadata(id, None), extras.exemplars(id, TimeRange::ALL))
        };
        let mut payload = Vec::new();
        if !metadata.is_empty() {
            // Oldest first, because replay treats the last entry as the newest.
            encode_metadata(&mut payload, &tenant, metadata.iter().rev());
            writer.record(RecordKind::Metadata, &payload)?;
        }
        // Exemplars are split across records, because a tenant may have more than fit in one.
        for part in exemplars.chunks(16_384) {
            payload.clear();
            part.iter()
                .for_each(|stored| put_exemplar(&mut payload, stored.number, &stored.exemplar));
            writer.record(RecordKind::Exemplars, &payload)?;
        }
    }
    Ok(())
}

fn write_ends(core: &Core, writer: &mut CheckpointWriter<'_>) -> io::Result<()> {
    let committer = core.committer.lock();
    let tenants = committer.tenants.iter().filter(|state| state.ends.newest().is_some());
    let all: Vec<_> = tenants
        .map(|state| (state.tenant.clone(), state.ends.clone()))
        .collect();
    drop(committer);
    let mut payloads = all.iter().flat_map(|(tenant, ends)| ends.encode(tenant));
    payloads.try_for_each(|payload| writer.record(RecordKind::CheckpointEnds, &payload))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_and_summary_round_trip() {
        let summary = CheckpointSummary {
            absorbed: vec![Ulid::from_parts(1, 2), Ulid::from_parts(3, 4)],
            cut_until: vec![(Tenant::default(), -5), (Tenant::new("x").unwrap(), 7_200_000)],
            next_number: 99,
        };
        let mut out = Vec::new();
        summary.encode(&mut out);
        assert_eq!(CheckpointSummary::decode(&out), Ok(summary));
        (0..out.len()).for_each(|end| assert!(CheckpointSummary::decode(&out[..end]).is_err()));

        let paused = Paused {
            delta: u32::MAX,
            end: 7_200_000,
            bits: 63,
            leading: 31,
            trailing: 9,
        };
        let chunk = CheckpointChunk {
            min_time: -10,
            max_time: 20,
            samples: 3,
            encoding: 1,
            state: ChunkState::OutOfOrder,
            data: b"bits",
        };
        let series = CheckpointSeries {
            number: 7,
            last_at: 20,
            last_bits: u64::MAX,
            histogram: false,
            is_gone: false,
            chunks: [
                ChunkState::Sealed,
                ChunkState::Open,
                ChunkState::Paused(paused),
                ChunkState::OutOfOrder,
            ]
            .map(|state| CheckpointChunk { state, ..chunk })
            .to_vec(),
        };
        let empty = CheckpointSeries {
            chunks: vec![],
            histogram: true,
            is_gone: true,
            ..series.clone()
        };
        let mut out = Vec::new();
        series.encode(&mut out);
        empty.encode(&mut out);
        let mut count = 0;
        decode_series(&out, |read| {
            assert_eq!(&read, [&series, &empty][count]);
            count += 1;
        })
        .unwrap();
        assert_eq!(count, 2);
    }
}
