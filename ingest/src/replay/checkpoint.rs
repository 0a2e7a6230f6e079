//! Loads the series of a checkpoint into the head, one shard per thread.
//!
//! Each series is in one payload, so payloads are independent. Chunks are copied without re-encoding, and open ones
//! resume where they were.

use super::{
    floats::{Cuts, is_cut, note},
    series_table::Slots,
};
use crate::{
    checkpoint::{CheckpointChunk, CheckpointSeries, ChunkState, decode_series},
    codec::{Cursor, Damage},
    head::{
        sealed::ChunkInfo,
        shard::{Shard, decode_samples, row_of, shard_of},
    },
    lock::Mutex,
    state::TenantState,
};
use model::time::Timestamp;
use rayon::{iter::ParallelIterator as _, slice::ParallelSlice as _};
use std::sync::Arc;
use storage::chunk::{ENCODING_XOR, is_histogram};

/// The result of loading one payload.
#[derive(Debug, Default)]
pub(crate) struct Restored {
    /// Samples added to the head.
    pub(crate) samples: u64,
    /// Samples dropped because their series record was lost.
    pub(crate) dropped: u64,
    /// The payload's size and the error, if decoding failed.
    pub(crate) damage: Option<(u64, Damage)>,
    /// Pending tenant updates: the tenant, the start of a new chunk if any, and the samples' time range.
    notes: Vec<(u32, Option<Timestamp>, (Timestamp, Timestamp))>,
}

impl Restored {
    /// Applies the pending updates to the tenants' state.
    pub(crate) fn update_tenants(&mut self, tenants: &mut [TenantState]) {
        for (tenant, chunk, span) in self.notes.drain(..) {
            note(&mut tenants[tenant as usize], chunk, span);
        }
    }
}

/// Loads the series in `payloads` into `shards`.
pub(crate) fn restore(payloads: &[Vec<u8>], shards: &[Arc<Mutex<Shard>>], slots: &Slots, cuts: &Cuts) -> Vec<Restored> {
    let restore = |payload: &Vec<u8>| {
        let (mut restored, mut last) = (Restored::default(), 0);
        let outcome = decode_series(payload, |series| match slots.find(&mut last, series.number) {
            Some(slot) => restored.series(&mut shards[shard_of(slot)].lock(), slot, cuts, &series),
            None if !slots.is_lost(series.number) => {}
            None => {
                let samples = series.chunks.iter().map(|chunk| u64::from(chunk.samples));
                restored.dropped += samples.sum::<u64>();
            }
        });
        restored.damage = outcome.err().map(|damage| (payload.len() as u64, damage));
        restored
    };
    // Group the payloads by shard, so that threads do not contend for a shard's lock.
    let shard = |payload: &Vec<u8>| {
        let first = Cursor::new(payload).uvarint().ok()?;
        slots.find(&mut 0, first).map(shard_of)
    };
    let of_shards = payloads.par_chunk_by(|one, next| shard(one) == shard(next));
    of_shards
        .flat_map_iter(|payloads| payloads.iter().map(restore))
        .collect()
}

impl Restored {
    /// Restores a series' chunks and its newest sample.
    fn series(&mut self, shard: &mut Shard, slot: u32, cuts: &Cuts, series: &CheckpointSeries<'_>) {
        let row = row_of(slot);
        for chunk in &series.chunks {
            // Skip an in-order chunk if a block has its last sample: blocks contain whole chunks, including samples
            // appended after the checkpoint. Out-of-order chunks are always restored, and compared with the blocks
            // sample by sample at the end of replay.
            if chunk.state == ChunkState::OutOfOrder || !is_cut(cuts.of(slot), chunk.max_time) {
                self.samples += u64::from(chunk.samples);
                self.chunk(shard, row, chunk, series.last_bits);
            }
        }
        if shard.hot[row].last_at != series.last_at {
            shard.seal(row);
            shard.hot[row].last_at = series.last_at;
        }
        shard.hot[row].last_bits = series.last_bits;
        if series.histogram {
            shard.hot[row].leave_floats(series.is_gone);
        }
    }

    /// Restores one chunk. `last_bits` is the series' newest float value.
    fn chunk(&mut self, shard: &mut Shard, row: usize, chunk: &CheckpointChunk<'_>, last_bits: u64) {
        let info = ChunkInfo {
            min_time: chunk.min_time,
            max_time: chunk.max_time,
            samples: chunk.samples,
            encoding: chunk.encoding,
        };
        let tenant = shard.hot[row].tenant;
        match chunk.state {
            ChunkState::Sealed => shard.add_sealed(row, info, chunk.data),
            ChunkState::OutOfOrder => shard.add_ooo(row, info, chunk.data),
            ChunkState::Open if is_histogram(chunk.encoding) => {
                if !shard.restore_histograms(row, chunk.encoding, chunk.data) {
                    return;
                }
            }
            ChunkState::Open => return self.floats(shard, row, chunk.data),
            ChunkState::Paused(paused) => {
                let span = chunk.max_time.wrapping_sub(chunk.min_time) as u32;
                if !shard.restore_floats(row, chunk.data, paused, span, (chunk.max_time, last_bits)) {
                    return self.floats(shard, row, chunk.data);
                }
            }
        }
        self.notes
            .push((tenant, Some(chunk.min_time), (chunk.min_time, chunk.max_time)));
    }

    /// Appends the samples of an open float chunk one by one, when it cannot be resumed directly.
    fn floats(&mut self, shard: &mut Shard, row: usize, data: &[u8]) {
        let mut samples = Vec::new();
        if let Err(error) = decode_samples(ENCODING_XOR, data, &mut samples) {
            tracing::error!(%error, "cannot read an open chunk of the head checkpoint");
        }
        for (at, value) in samples {
            if at > shard.hot[row].last_at {
                let begins = shard.append(row, at, &value);
                let tenant = shard.hot[row].tenant;
                self.notes.push((tenant, begins.then_some(at), (at, at)));
            }
        }
    }
}
