//! Merges the chunks that several blocks have of one series. Chunks that overlap no other pass through unchanged.

use super::settings::ReplicaMerge;
use crate::{
    chunk::{
        ChunkSamples,
        aggregate::{self, Aggregate, ENCODING_AGGREGATE},
        decode, distinct, encode_samples, sample_count,
    },
    downsample::{downsample, merge_overlapping},
};
use model::{
    sample::SampleBuffer,
    select::{Chunk, Samples},
    time::TimeRange,
};
use std::collections::BTreeMap;

/// The chunks of a series in one input.
pub(super) struct Part {
    pub(super) input: usize,
    /// The values of the replica labels; empty unless HA pairs are merged.
    pub(super) replica: Vec<String>,
    pub(super) chunks: Vec<Chunk>,
}

/// Merges raw parts into sorted chunks that do not overlap. Copies merge exactly as they do in a query.
pub(super) fn merge_raw(parts: &[Part], merge_replicas: Option<ReplicaMerge>) -> Result<Vec<Chunk>, String> {
    let mut replicas: BTreeMap<&[String], Vec<Chunk>> = BTreeMap::new();
    for part in parts {
        replicas
            .entry(&part.replica)
            .or_default()
            .extend_from_slice(&part.chunks);
    }
    let all = distinct(replicas.values().flatten().cloned().collect());
    if let Some(merge) = merge_replicas.filter(|_| replicas.len() > 1 && !is_disjoint(&all)) {
        return reencode(&*merge(replicas.into_values().map(samples_of).collect()));
    }
    let (mut merged, mut rest) = (Vec::with_capacity(all.len()), &all[..]);
    while let Some(first) = rest.first() {
        let (mut count, mut end) = (1, first.max_time);
        while let Some(next) = rest.get(count).filter(|next| next.min_time <= end) {
            (count, end) = (count + 1, end.max(next.max_time));
        }
        match count {
            1 => merged.push(first.clone()),
            _ => merged.extend(reencode(&*samples_of(rest[..count].to_vec()))?),
        }
        rest = &rest[count..];
    }
    Ok(merged)
}

/// Merges downsampled parts. `may_repeat` is whether two of them can contain the same raw sample.
pub(super) fn merge_aggregates(parts: &[Part], resolution: i64, may_repeat: bool) -> Result<Vec<Chunk>, String> {
    let mut all: Vec<Chunk> = parts.iter().flat_map(|part| part.chunks.clone()).collect();
    all.sort_by_key(|chunk| chunk.min_time);
    if is_disjoint(&all) && !(may_repeat && parts.len() > 1) {
        return Ok(all);
    }
    // Some versions of Thanos left raw chunks in downsampled blocks.
    let aggregates = |part: &Part| match part.chunks.iter().all(|chunk| chunk.encoding == ENCODING_AGGREGATE) {
        true => Ok(part.chunks.clone()),
        false => downsample(&part.chunks, resolution),
    };
    let copies: Result<Vec<_>, _> = parts.iter().map(aggregates).collect();
    let merged = copies.and_then(|copies| merge_overlapping(&copies, resolution));
    merged.map_err(|error| error.to_string())
}

/// Whether every sample of a chunk can be decoded. Returns the reason if not.
pub(super) fn check_chunk(chunk: &Chunk) -> Result<(), String> {
    let mut samples = SampleBuffer::default();
    let decoded = sample_count(chunk.encoding, &chunk.data).and_then(|_| match chunk.encoding {
        ENCODING_AGGREGATE => aggregate::find(&chunk.data, Aggregate::Counter)
            .and_then(|_| downsample(std::slice::from_ref(chunk), aggregate::RESOLUTION_1H))
            .map(drop),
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

fn samples_of(chunks: Vec<Chunk>) -> Box<dyn Samples> {
    Box::new(ChunkSamples::new(chunks, "compaction".into()))
}

fn reencode(samples: &dyn Samples) -> Result<Vec<Chunk>, String> {
    let mut buffer = SampleBuffer::default();
    samples
        .read(TimeRange::ALL, &mut buffer)
        .map_err(|error| error.to_string())?;
    Ok(encode_samples(&buffer))
}
