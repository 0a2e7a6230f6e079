//! The sample merge: the exact union of one series' samples from several parts, each timestamp once.

use super::{overlap::Run, vote::elect};
use model::{
    sample::SampleBuffer,
    select::{Chunk, Samples, SelectError},
    time::TimeRange,
};

/// Which sample is kept where parts differ at one timestamp. Under either policy a value beats a stale marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conflict {
    /// Keeps the sample of the earliest part. Used to merge the sources within one process.
    First,
    /// Keeps the value that most parts hold ([`elect`]), whatever their order. Used for replicas, so that a value that
    /// the write quorum rejected loses.
    Majority,
}

/// Appends the union of `parts` to `out`. `read` appends one part's samples in time order. Parts are read a second
/// time only to count votes after a conflict.
#[inline]
pub fn read_merged<P, E>(
    parts: impl Iterator<Item = P> + Clone,
    read: impl Fn(P, &mut SampleBuffer) -> Result<(), E>,
    conflict: Conflict,
    out: &mut SampleBuffer,
) -> Result<(), E> {
    let begin = (out.timestamps.len(), out.histograms.len());
    let mut run = Run::after(out);
    for part in parts.clone() {
        if run.add(out, |out| read(part, out))? && conflict == Conflict::Majority {
            let read_alone = |part| {
                let mut samples = SampleBuffer::default();
                read(part, &mut samples).map(|()| samples)
            };
            elect(&parts.map(read_alone).collect::<Result<Vec<_>, E>>()?, begin, out);
            break;
        }
    }
    Ok(())
}

/// Merges `part` with all samples already in `out`, using [`Conflict::First`].
pub fn merge_samples(part: &SampleBuffer, out: &mut SampleBuffer) {
    Run::merge_into(part, out);
}

/// The samples of one series from several sources.
pub struct MergedSamples {
    parts: Vec<Box<dyn Samples>>,
    conflict: Conflict,
}

impl MergedSamples {
    /// Merges `parts`; a single part is returned as it is.
    pub fn of(mut parts: Vec<Box<dyn Samples>>, conflict: Conflict) -> Box<dyn Samples> {
        match parts.len() {
            1 => parts.remove(0),
            _ => Box::new(Self { parts, conflict }),
        }
    }

    /// Merges the sources of one process: [`Conflict::First`].
    pub fn join(parts: Vec<Box<dyn Samples>>) -> Box<dyn Samples> {
        Self::of(parts, Conflict::First)
    }

    /// Merges the parts from several processes by [`Conflict::Majority`]. The first `local` parts belong to one process
    /// and share a vote.
    pub fn join_processes(mut parts: Vec<Box<dyn Samples>>, local: usize) -> Box<dyn Samples> {
        if local >= parts.len() {
            return Self::join(parts);
        }
        if local > 1 {
            let joined = Self::join(parts.drain(..local).collect());
            parts.insert(0, joined);
        }
        Self::of(parts, Conflict::Majority)
    }
}

impl Samples for MergedSamples {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        read_merged(
            self.parts.iter(),
            |part, out| part.read(range, out),
            self.conflict,
            buffer,
        )
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        let mut chunks = Vec::new();
        for part in &self.parts {
            chunks.extend(part.chunks()?);
        }
        Ok(distinct(chunks))
    }

    fn for_each_stored_chunk(&self, visit: &mut dyn FnMut(&Chunk)) -> Result<(), SelectError> {
        let mut chunks = Vec::new();
        for part in &self.parts {
            part.for_each_stored_chunk(&mut |chunk| chunks.push(chunk.clone()))?;
        }
        distinct(chunks).iter().for_each(visit);
        Ok(())
    }

    fn for_each_size(&self, visit: &mut dyn FnMut(TimeRange, usize)) {
        self.parts.iter().for_each(|part| part.for_each_size(visit));
    }

    fn resolution(&self) -> i64 {
        self.parts.iter().map(|part| part.resolution()).max().unwrap_or(0)
    }

    fn held_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.held_bytes()).sum()
    }
}

/// Sorts chunks by start time and drops identical copies. In a group of overlapping chunks that are not all identical,
/// every copy stays, because conflicting values are later resolved by a majority of the copies.
pub fn distinct(mut chunks: Vec<Chunk>) -> Vec<Chunk> {
    if chunks.is_sorted_by(|a, b| a.min_time < b.min_time) {
        return chunks;
    }
    chunks.sort_by(|a, b| {
        let key = |chunk: &Chunk| (chunk.min_time, chunk.max_time, chunk.encoding);
        key(a).cmp(&key(b)).then_with(|| a.data.cmp(&b.data))
    });
    let mut kept: Vec<Chunk> = Vec::with_capacity(chunks.len());
    // The index in `kept` at which the current group of overlapping chunks starts, and the group's maximum time.
    let (mut begin, mut reach) = (0, None);
    let close = |kept: &mut Vec<Chunk>, begin: usize| {
        if kept[begin..].windows(2).all(|pair| pair[0] == pair[1]) {
            kept.truncate(begin + 1);
        }
    };
    for chunk in chunks {
        if reach.is_some_and(|reach| chunk.min_time > reach) {
            close(&mut kept, begin);
            begin = kept.len();
        }
        reach = reach.max(Some(chunk.max_time));
        kept.push(chunk);
    }
    close(&mut kept, begin);
    kept
}
