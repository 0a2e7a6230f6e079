//! Deletes samples from sealed chunks. Affected chunks are re-encoded, so reads, cuts and checkpoints need not know
//! about deletions.

use super::sealed::{ChunkInfo, Sealed, SealedChunks};
use model::{sample::SampleBuffer, time::TimeRange};
use storage::chunk;

/// Removes the samples in `range` from `list`, keeping its order. Re-encoded chunks stay assigned to the original's
/// block. Returns whether any chunk was affected.
pub(super) fn delete_from(list: &mut Vec<Sealed>, range: TimeRange, chunks: &mut SealedChunks) -> bool {
    let mut any = false;
    let overlaps = |sealed: &Sealed| range.overlaps(TimeRange::new(sealed.min_time, sealed.max_time()));
    if !list.iter().any(overlaps) {
        return false;
    }
    let mut remaining = Vec::with_capacity(list.len());
    for sealed in std::mem::take(list) {
        let mut samples = SampleBuffer::default();
        if !overlaps(&sealed) {
            remaining.push(sealed);
            continue;
        }
        if let Err(error) = chunk::decode(sealed.encoding, chunks.view(&sealed), TimeRange::ALL, &mut samples) {
            // The next start rebuilds the chunk from the WAL and applies the deletion then.
            tracing::error!(%error, from = sealed.min_time, "cannot read a chunk to delete samples from it; leaving it unchanged");
            remaining.push(sealed);
            any = true;
            continue;
        }
        let kept = samples.without(|at| range.contains(at));
        if kept.len() == samples.len() && !samples.is_empty() {
            remaining.push(sealed);
            continue;
        }
        any = true;
        chunks.remove(&sealed);
        for packed in chunk::encode_samples(&kept) {
            let info = ChunkInfo {
                min_time: packed.min_time,
                max_time: packed.max_time,
                samples: chunk::sample_count(packed.encoding, &packed.data).unwrap_or_default(),
                encoding: packed.encoding,
            };
            let mut part = chunks.add(info, |out| out.extend_from_slice(&packed.data));
            part.block = sealed.block;
            remaining.push(part);
        }
    }
    *list = remaining;
    any
}
