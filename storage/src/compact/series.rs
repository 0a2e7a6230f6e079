//! Merges the chunks that several blocks have of one series. Chunks that overlap no other pass through unchanged.

use super::settings::ReplicaMerge;
use crate::{
    chunk::{
        ChunkSamples,
        aggregate::{self, Aggregate, ENCODING_AGGREGATE},
        decode, distinct, downsampled, encode_samples, sample_count,
    },
    downsample::{Overlapping, downsample},
};
use model::{
    sample::SampleBuffer,
    select::{Chunk, Samples},
    time::TimeRange,
};
use std::collections::BTreeSet;

/// The chunks of a series in one input.
pub(super) struct Part {
    pub(super) input: usize,
    /// The series ID in that input.
    pub(super) id: u32,
    /// The values of the replica labels; empty unless HA pairs are merged.
    pub(super) replica: Vec<String>,
    pub(super) chunks: Vec<Chunk>,
}

/// The chunks of a merged series.
pub(super) struct Merged {
    pub(super) chunks: Vec<Chunk>,
    /// The first window whose count and sum may be wrong.
    pub(super) uncertain: Option<TimeRange>,
}

impl From<Vec<Chunk>> for Merged {
    fn from(chunks: Vec<Chunk>) -> Self {
        Self {
            chunks,
            uncertain: None,
        }
    }
}

/// Describes how the inputs can overlap when downsampled blocks are merged.
pub(super) struct Relations {
    /// Whether two parts can contain the same raw sample.
    pub(super) may_repeat: bool,
    /// The pairs of inputs that have a source block in common.
    pub(super) related: Vec<(usize, usize)>,
    /// The pairs of inputs of which the first has every sample of the second.
    pub(super) containing: Vec<(usize, usize)>,
    /// Whether one input overlaps the backfill that was added to another.
    pub(super) has_backfill: bool,
}

/// Returns the rank of each part's HA replica, starting at 0.
pub(super) fn rank_replicas(parts: &[Part]) -> Vec<usize> {
    let replicas = BTreeSet::from_iter(parts.iter().map(|part| &part.replica));
    parts
        .iter()
        .map(|part| replicas.range::<&Vec<String>, _>(..&part.replica).count())
        .collect()
}

/// Returns the chunks of each HA replica, in order of preference.
pub(super) fn replicas_of(parts: &[Part]) -> Vec<Vec<Chunk>> {
    let mut replicas = Vec::new();
    for (part, rank) in parts.iter().zip(rank_replicas(parts)) {
        replicas.resize(replicas.len().max(rank + 1), Vec::new());
        replicas[rank].extend_from_slice(&part.chunks);
    }
    replicas.into_iter().map(distinct).collect()
}

/// Merges raw parts into sorted chunks that do not overlap. Copies merge exactly as they do in a query.
pub(super) fn merge_raw(parts: &[Part], merge: Option<ReplicaMerge>) -> Result<Merged, String> {
    let all = distinct(parts.iter().flat_map(|part| part.chunks.iter().cloned()).collect());
    if let Some(merge) = merge.filter(|_| !is_disjoint(&all)) {
        let replicas = replicas_of(parts);
        if replicas.len() > 1 && !replicas.contains(&all) {
            return Ok(encode_samples(&read(&*merge(replicas.into_iter().map(samples_of).collect()))?).into());
        }
    }
    let (mut merged, mut rest) = (Vec::with_capacity(all.len()), &all[..]);
    while let Some(first) = rest.first() {
        let (mut count, mut end) = (1, first.max_time);
        while let Some(next) = rest.get(count).filter(|next| next.min_time <= end) {
            (count, end) = (count + 1, end.max(next.max_time));
        }
        match count {
            1 => merged.push(first.clone()),
            _ => merged.extend(encode_samples(&read(&*samples_of(rest[..count].to_vec()))?)),
        }
        rest = &rest[count..];
    }
    Ok(merged.into())
}

/// Merges downsampled parts.
pub(super) fn merge_aggregates(parts: &[Part], resolution: i64, relations: &Relations) -> Result<Merged, String> {
    let mut all: Vec<Chunk> = parts.iter().flat_map(|part| part.chunks.clone()).collect();
    all.sort_by_key(|chunk| chunk.min_time);
    if is_disjoint(&all) && !(relations.may_repeat && parts.len() > 1) {
        return Ok(all.into());
    }
    let merge = || {
        let mut windows = Overlapping::default();
        windows.set_containing(&relations.containing);
        windows.set_backfill(relations.has_backfill);
        relations.related.iter().for_each(|(a, b)| windows.relate(*a, *b));
        for (part, replica) in parts.iter().zip(rank_replicas(parts)) {
            // Some versions of Thanos left raw chunks in downsampled blocks.
            match part.chunks.iter().all(|chunk| chunk.encoding == ENCODING_AGGREGATE) {
                true => windows.add_origin(replica, part.input, &part.chunks),
                false => windows.add_origin(replica, part.input, &downsample(&part.chunks, resolution)?),
            }
        }
        windows.set_resolution(resolution);
        let resolved = windows.resolve(TimeRange::ALL)?;
        resolved.to_chunks(resolution).map(|chunks| Merged {
            uncertain: resolved.uncertain().first().copied(),
            ..chunks.into()
        })
    };
    merge().map_err(|error| error.to_string())
}

/// Whether every sample of a chunk can be decoded. Returns the reason if not.
pub(super) fn check_chunk(chunk: &Chunk) -> Result<(), String> {
    let mut samples = SampleBuffer::default();
    let decoded = sample_count(chunk.encoding, &chunk.data).and_then(|_| match chunk.encoding {
        ENCODING_AGGREGATE => aggregate::find(&chunk.data, Aggregate::Counter)
            .and_then(|_| downsample(std::slice::from_ref(chunk), aggregate::RESOLUTION_1H))
            .map(drop),
        _ if downsampled::is_downsampled(chunk) => {
            downsample(std::slice::from_ref(chunk), aggregate::RESOLUTION_1H).map(drop)
        }
        encoding => decode(encoding, &chunk.data, TimeRange::ALL, &mut samples),
    });
    decoded.map_err(|error| error.to_string())?;
    let range = TimeRange::new(chunk.min_time, chunk.max_time);
    let histograms = samples.histograms.iter().map(|sample| &sample.at);
    match samples
        .timestamps
        .iter()
        .chain(histograms)
        .all(|at| range.contains(*at))
    {
        true => Ok(()),
        false => Err("a sample lies outside the time range of its chunk".to_owned()),
    }
}

fn is_disjoint(sorted: &[Chunk]) -> bool {
    sorted.is_sorted_by(|a, b| a.max_time < b.min_time)
}

pub(super) fn samples_of(chunks: Vec<Chunk>) -> Box<dyn Samples> {
    Box::new(ChunkSamples::new(chunks, "compaction".into()))
}

pub(super) fn read(samples: &dyn Samples) -> Result<SampleBuffer, String> {
    let mut buffer = SampleBuffer::default();
    samples
        .read(TimeRange::ALL, &mut buffer)
        .map_err(|error| error.to_string())?;
    Ok(buffer)
}
