//! Merges the chunks that several blocks have of one series. Chunks that overlap no other pass through unchanged.

use super::{
    rebase::{Rebased, rebase, rebase_blocks},
    settings::ReplicaMerge,
};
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
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The chunks of a series in one input.
pub(super) struct Part {
    pub(super) input: usize,
    /// The values of the replica labels; empty unless HA pairs are merged.
    pub(super) replica: Vec<String>,
    /// If the input block is itself a merge of HA replicas, the label values of the replica that this merge preferred.
    pub(super) base: Option<Arc<[String]>>,
    pub(super) chunks: Vec<Chunk>,
}

/// The chunks of a merged series.
pub(super) struct Merged {
    pub(super) chunks: Vec<Chunk>,
    /// Whether the series is a counter whose HA replicas differ by an offset.
    pub(super) bases_differ: bool,
    /// The first window whose count and sum may be wrong.
    pub(super) uncertain: Option<TimeRange>,
}

impl From<Vec<Chunk>> for Merged {
    fn from(chunks: Vec<Chunk>) -> Self {
        Self {
            chunks,
            bases_differ: false,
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

/// Returns the rank of each part's HA replica, starting at 0. Consecutive blocks that were merged with different
/// preferred replicas count as different replicas, since their counters may differ by an offset.
fn rank_replicas(parts: &[Part], is_disjoint: bool) -> Vec<usize> {
    let has_bases = is_disjoint && parts.iter().all(|part| part.base.is_some());
    let key = |index: usize| (&parts[index].replica, parts[index].base.as_ref().filter(|_| has_bases));
    let keys = BTreeSet::from_iter((0..parts.len()).map(key));
    (0..parts.len()).map(|index| keys.range(..key(index)).count()).collect()
}

/// Merges the chunks of several HA replicas. `all` holds the chunks of every replica, sorted. `twin` is the index of a
/// replica whose counters are known to have no offset from the first replica's.
fn merge_ha(
    metric: &str,
    (replicas, twin): (Vec<Vec<Chunk>>, Option<usize>),
    all: Vec<Chunk>,
    merge: ReplicaMerge,
) -> Result<Merged, String> {
    let merged = merge(replicas.iter().cloned().map(samples_of).collect());
    let (treats_counters, is_disjoint) = (treats_counters(merge), is_disjoint(&all));
    if is_disjoint && !treats_counters {
        return Ok(all.into());
    }
    let mut samples = read(&*if is_disjoint { samples_of(all.clone()) } else { merged })?;
    let mut rebased = Rebased::default();
    if treats_counters {
        let own = replicas.into_iter().map(|chunks| read(&*samples_of(chunks)));
        rebased = rebase(metric, &mut samples, &own.collect::<Result<Vec<_>, _>>()?, twin);
        rebased.is_changed |= rebase_blocks(&mut samples);
    }
    Ok(Merged {
        chunks: if is_disjoint && !rebased.is_changed {
            all
        } else {
            encode_samples(&samples)
        },
        bases_differ: rebased.bases_differ,
        uncertain: None,
    })
}

/// Whether the deduplication function `merge` treats counters differently from other series. Only one that picks a
/// replica for each PromQL range does.
pub(super) fn treats_counters(merge: ReplicaMerge) -> bool {
    let pair = vec![samples_of(Vec::new()), samples_of(Vec::new())];
    merge(pair).windowed().is_some()
}

/// Merges raw parts into sorted chunks that do not overlap. Copies merge exactly as they do in a query.
pub(super) fn merge_raw(metric: &str, parts: &[Part], merge: Option<ReplicaMerge>) -> Result<Merged, String> {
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
            // An input that is itself a merge of HA replicas already has the counter values of the replica that this
            // earlier merge preferred. Further samples from that replica (`twin`) therefore need no offset correction.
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
    if parts.len() > 1 && parts.iter().any(|part| part.base.is_some()) && merge.is_some_and(treats_counters) {
        let mut samples = read(&*samples_of(merged.clone()))?;
        if rebase_blocks(&mut samples) {
            merged = encode_samples(&samples);
        }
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
        for (part, replica) in parts.iter().zip(rank_replicas(parts, false)) {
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
