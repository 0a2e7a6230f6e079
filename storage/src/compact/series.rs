//! Merges the chunks that several blocks have of one series. Chunks that overlap no other pass through unchanged.

use super::{rebase::rebase, settings::ReplicaMerge};
use crate::{
    chunk::{
        ChunkSamples,
        aggregate::{self, Aggregate, ENCODING_AGGREGATE},
        decode, distinct, encode_samples, sample_count,
    },
    downsample::{Overlapping, downsample},
};
use model::{
    sample::SampleBuffer,
    select::{Chunk, Samples},
    time::TimeRange,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The chunks of a series in one input.
pub(super) struct Part {
    pub(super) input: usize,
    /// The values of the replica labels; empty unless HA pairs are merged.
    pub(super) replica: Vec<String>,
    /// If the input's own replicas were merged before, the one that was preferred.
    pub(super) base: Option<Arc<[String]>>,
    pub(super) chunks: Vec<Chunk>,
}

/// Ranks the replica of each part, from 0. Consecutive blocks that were merged with different preferred replicas count
/// as different replicas, since their counters may have different bases.
fn rank_replicas(parts: &[Part], is_disjoint: bool) -> Vec<usize> {
    let has_bases = is_disjoint && parts.iter().all(|part| part.base.is_some());
    let key = |index: usize| (&parts[index].replica, parts[index].base.as_ref().filter(|_| has_bases));
    let keys = BTreeSet::from_iter((0..parts.len()).map(key));
    (0..parts.len()).map(|index| keys.range(..key(index)).count()).collect()
}

/// Merges the chunks of several HA replicas. `all` are all of them, sorted. See [`rebase`] for `twin`.
fn merge_ha(
    metric: &str,
    (replicas, twin): (Vec<Vec<Chunk>>, Option<usize>),
    all: Vec<Chunk>,
    merge: ReplicaMerge,
) -> Result<Vec<Chunk>, String> {
    let merged = merge(replicas.iter().cloned().map(samples_of).collect());
    // Only deduplication that looks at each window treats counters differently from other series.
    let (treats_counters, is_disjoint) = (merged.windowed().is_some(), is_disjoint(&all));
    if is_disjoint && !treats_counters {
        return Ok(all);
    }
    let mut samples = read(&*if is_disjoint { samples_of(all.clone()) } else { merged })?;
    let is_rebased = treats_counters && {
        let own = replicas.into_iter().map(|chunks| read(&*samples_of(chunks)));
        rebase(metric, &mut samples, &own.collect::<Result<Vec<_>, _>>()?, twin)
    };
    Ok(if is_disjoint && !is_rebased {
        all
    } else {
        encode_samples(&samples)
    })
}

/// Merges raw parts into sorted chunks that do not overlap. Copies merge exactly as they do in a query.
pub(super) fn merge_raw(metric: &str, parts: &[Part], merge: Option<ReplicaMerge>) -> Result<Vec<Chunk>, String> {
    let all = distinct(parts.iter().flat_map(|part| part.chunks.iter().cloned()).collect());
    if let Some(merge) = merge {
        let mut replicas: BTreeMap<usize, Vec<Chunk>> = BTreeMap::new();
        let ranks = rank_replicas(parts, is_disjoint(&all));
        let ranked = || parts.iter().zip(ranks.iter().copied());
        for (part, rank) in ranked() {
            replicas.entry(rank).or_default().extend_from_slice(&part.chunks);
        }
        let replicas = Vec::from_iter(replicas.into_values().map(distinct));
        if replicas.len() > 1 && !replicas.contains(&all) {
            // Blocks that were merged before have the base of the replica that they preferred.
            let base = ranked().find_map(|(part, rank)| part.base.as_deref().filter(|_| rank == 0));
            let twin = ranked().find(|(part, _)| base == Some(&part.replica[..]));
            return merge_ha(metric, (replicas, twin.map(|(_, rank)| rank)), all, merge);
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
    Ok(merged)
}

/// Merges downsampled parts. `may_repeat` is whether two of them can contain the same raw sample, and `related` lists
/// the pairs of inputs that have a source block in common.
pub(super) fn merge_aggregates(
    parts: &[Part],
    resolution: i64,
    may_repeat: bool,
    related: &[(usize, usize)],
) -> Result<Vec<Chunk>, String> {
    let mut all: Vec<Chunk> = parts.iter().flat_map(|part| part.chunks.clone()).collect();
    all.sort_by_key(|chunk| chunk.min_time);
    if is_disjoint(&all) && !(may_repeat && parts.len() > 1) {
        return Ok(all);
    }
    let merge = || {
        let mut windows = Overlapping::default();
        related.iter().for_each(|(a, b)| windows.relate(*a, *b));
        for (part, replica) in parts.iter().zip(rank_replicas(parts, false)) {
            // Some versions of Thanos left raw chunks in downsampled blocks.
            match part.chunks.iter().all(|chunk| chunk.encoding == ENCODING_AGGREGATE) {
                true => windows.add_origin(replica, part.input, &part.chunks),
                false => windows.add_origin(replica, part.input, &downsample(&part.chunks, resolution)?),
            }
        }
        windows.set_resolution(resolution);
        windows.resolve(TimeRange::ALL)?.to_chunks(resolution)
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

fn read(samples: &dyn Samples) -> Result<SampleBuffer, String> {
    let mut buffer = SampleBuffer::default();
    samples
        .read(TimeRange::ALL, &mut buffer)
        .map_err(|error| error.to_string())?;
    Ok(buffer)
}
