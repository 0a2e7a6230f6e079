//! Merges the copies of a series when identical copies were transferred only once. Conflicting values are resolved by
//! the same vote as if every process had sent all the data that it can read.

use super::{
    Conflict, distinct,
    overlap::Run,
    read_merged,
    vote::{elect, has_tie},
};
use model::{
    sample::SampleBuffer,
    select::{Chunk, Samples, SelectError},
    time::TimeRange,
};

/// Returns whether the copies of a series, each with its number of votes, have no majority for some sample in `range`.
pub fn is_tied(copies: &[(&dyn Samples, usize)], range: TimeRange) -> Result<bool, SelectError> {
    let (mut merged, mut differ, mut ballots) = (SampleBuffer::default(), false, Vec::new());
    let mut run = Run::after(&merged);
    for (samples, _) in copies {
        differ |= run.add(&mut merged, |out| samples.read(range, out))?;
    }
    for (samples, votes) in copies.iter().filter(|_| differ) {
        let mut ballot = SampleBuffer::default();
        samples.read(range, &mut ballot)?;
        ballots.extend(std::iter::repeat_n(ballot, *votes));
    }
    Ok(has_tie(&ballots))
}

/// The samples of one series from several processes and from the bucket, with conflicts resolved by majority.
///
/// At each timestamp, a process votes for its local sample if it has one, and otherwise for the bucket's.
pub struct VotedSamples {
    /// The distinct local copies, each with the number of processes that hold it.
    local: Vec<(Box<dyn Samples>, usize)>,
    bucket: Option<Box<dyn Samples>>,
    /// The number of processes that can read the bucket.
    gateways: usize,
}

impl VotedSamples {
    /// Merges the local copies and the bucket's part, of which at least one must exist. A single part is returned
    /// unchanged. If `gateways` is 0, the bucket has no vote and only supplies the timestamps that no process has.
    pub fn of(
        mut local: Vec<(Box<dyn Samples>, usize)>,
        bucket: Option<Box<dyn Samples>>,
        gateways: usize,
    ) -> Box<dyn Samples> {
        match bucket {
            Some(bucket) if local.is_empty() => bucket,
            None if local.len() == 1 => local.remove(0).0,
            Some(bucket) if gateways == 0 => super::MergedSamples::join(vec![Self::of(local, None, 0), bucket]),
            bucket => Box::new(Self {
                local,
                bucket,
                gateways,
            }),
        }
    }

    fn parts(&self) -> impl Iterator<Item = &dyn Samples> {
        let local = self.local.iter().map(|(samples, _)| &**samples);
        self.bucket.as_deref().into_iter().chain(local)
    }

    /// Returns the chunks of all parts. Conflicting ones are repeated once per vote.
    fn voted_chunks(
        &self,
        chunks_of: fn(&dyn Samples) -> Result<Vec<Chunk>, SelectError>,
    ) -> Result<Vec<Chunk>, SelectError> {
        let holders: usize = self.local.iter().map(|(_, votes)| votes).sum();
        let bucket_votes = self.gateways.saturating_sub(holders).max(1);
        let local = self.local.iter().map(|(samples, votes)| (samples, *votes));
        let mut chunks = Vec::new();
        for (samples, votes) in local.chain(self.bucket.iter().map(|samples| (samples, bucket_votes))) {
            chunks.extend(std::iter::repeat_n(chunks_of(&**samples)?, votes).flatten());
        }
        Ok(distinct(chunks))
    }

    /// Returns one buffer per voting process, with the samples that it would have returned from its local data and the
    /// bucket.
    fn ballots(&self, range: TimeRange) -> Result<Vec<SampleBuffer>, SelectError> {
        let holders: usize = self.local.iter().map(|(_, votes)| votes).sum();
        let voters = self.local.iter().map(|(samples, votes)| (Some(&**samples), *votes));
        let mut ballots = Vec::new();
        for (local, votes) in voters.chain([(None, self.gateways.saturating_sub(holders))]) {
            let mut ballot = SampleBuffer::default();
            let parts = local.into_iter().chain(self.bucket.as_deref());
            read_merged(parts, |part, out| part.read(range, out), Conflict::First, &mut ballot)?;
            ballots.extend(std::iter::repeat_n(ballot, votes));
        }
        Ok(ballots)
    }
}

impl Samples for VotedSamples {
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError> {
        let begin = (buffer.timestamps.len(), buffer.histograms.len());
        let mut run = Run::after(buffer);
        for part in self.parts() {
            if run.add(buffer, |out| part.read(range, out))? {
                elect(&self.ballots(range)?, begin, buffer);
                break;
            }
        }
        Ok(())
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        self.voted_chunks(|samples| samples.chunks())
    }

    fn for_each_stored_chunk(&self, visit: &mut dyn FnMut(&Chunk)) -> Result<(), SelectError> {
        let stored = |samples: &dyn Samples| {
            let mut chunks = Vec::new();
            samples.for_each_stored_chunk(&mut |chunk| chunks.push(chunk.clone()))?;
            Ok(chunks)
        };
        self.voted_chunks(stored).map(|chunks| chunks.iter().for_each(visit))
    }

    fn for_each_size(&self, visit: &mut dyn FnMut(TimeRange, usize)) {
        self.parts().for_each(|part| part.for_each_size(visit));
    }

    fn resolution(&self) -> i64 {
        self.parts().map(Samples::resolution).max().unwrap_or(0)
    }

    fn held_bytes(&self) -> usize {
        self.parts().map(Samples::held_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        chunk::{ChunkSamples, encode_floats},
        merge::MergedSamples,
    };
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn samples(points: &BTreeMap<i64, u8>) -> Box<dyn Samples> {
        let times: Vec<i64> = points.keys().copied().collect();
        let values: Vec<f64> = points.values().map(|value| f64::from(*value)).collect();
        Box::new(ChunkSamples::new(vec![encode_floats(&times, &values)], "test".into()))
    }

    fn points() -> impl Strategy<Value = BTreeMap<i64, u8>> {
        proptest::collection::btree_map(0i64..6, 0u8..3, 1..6)
    }

    proptest! {
        #[test]
        fn two_copies_are_tied_only_by_different_values_with_equal_votes(a in points(), b in points(), votes in 1usize..3) {
            let differ = a.range(1..).any(|(at, value)| b.get(at).is_some_and(|other| other != value));
            let tied = is_tied(&[(&*samples(&a), 1), (&*samples(&b), votes)], TimeRange::new(1, 9));
            prop_assert_eq!(tied, Ok(differ && votes == 1));
        }

        #[test]
        fn voting_over_distinct_copies_equals_merging_all_data_from_every_process(
            local in proptest::collection::vec((points(), 1usize..3), 1..3),
            bucket in points(),
            stores in 0usize..3,
        ) {
            let members = local.iter().flat_map(|(points, votes)| std::iter::repeat_n(points, *votes));
            let mut processes: Vec<_> = members.map(|own| MergedSamples::join(vec![samples(own), samples(&bucket)])).collect();
            processes.extend((0..stores).map(|_| samples(&bucket)));
            let parts = local.iter().map(|(points, votes)| (samples(points), *votes)).collect();
            let voted = VotedSamples::of(parts, Some(samples(&bucket)), processes.len());
            let [found, expected] = [voted, MergedSamples::of(processes, Conflict::Majority)].map(|merged| {
                let mut buffer = SampleBuffer::default();
                merged.read(TimeRange::ALL, &mut buffer).unwrap();
                (buffer.timestamps, buffer.values)
            });
            prop_assert_eq!(found, expected);
        }
    }
}
