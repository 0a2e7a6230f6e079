//! The series that a source has loaded for one fetch of a push-down, and the merging of their HA replicas.

use crate::replica_labels::ReplicaLabels;
use model::{
    label::Labels,
    select::{JoinReplicas, Samples, SelectError, SelectRequest, Series},
};
use proto::thanos::session::malformed;
use storage::merge::MergedSamples;

/// The series that one fetch of a push-down has loaded.
pub(in crate::fanout) struct Loaded {
    /// The series in the source's order, which matches their layout in memory and so is the fastest to evaluate.
    pub(super) series: Vec<Series>,
    /// For each requested position, the index of the corresponding entry in `series`.
    pub(super) indices: Vec<u32>,
    /// The total size of the series when sent, in bytes.
    pub(super) bytes: usize,
    /// Whether any of the series has histograms or downsampled chunks.
    pub(super) has_other_than_floats: bool,
}

impl Loaded {
    /// Merges additional parts into series that are already loaded. Each part comes with the index of its series.
    pub(super) fn add_parts(&mut self, mut later: Vec<(u32, Box<dyn Samples>)>) {
        if later.is_empty() {
            return;
        }
        later.sort_by_key(|(index, _)| *index);
        let mut later = later.into_iter().peekable();
        let join = |(index, mut series): (usize, Series)| {
            let mut next = || later.next_if(|(of, _)| *of as usize == index).map(|(_, part)| part);
            if let Some(second) = next() {
                let mut parts = vec![series.samples, second];
                parts.extend(std::iter::from_fn(next));
                series.samples = MergedSamples::join(parts);
            }
            series
        };
        self.series = std::mem::take(&mut self.series)
            .into_iter()
            .enumerate()
            .map(join)
            .collect();
    }

    /// Returns the loaded series in the order in which they were requested.
    pub(in crate::fanout) fn into_requested(self) -> Vec<Series> {
        let mut series: Vec<_> = self.series.into_iter().map(Some).collect();
        let mut out = Vec::with_capacity(series.len());
        out.extend(self.indices.iter().filter_map(|index| series[*index as usize].take()));
        out
    }

    /// Joins the HA replicas of each series. `sizes` are the lengths of the consecutive replica groups in the request.
    pub(super) fn into_joined(
        self,
        sizes: impl Iterator<Item = usize>,
        replicas: &mut Replicas,
    ) -> Result<Vec<Series>, SelectError> {
        let mut rest = &self.indices[..];
        let mut groups: Vec<_> = (sizes.filter_map(|size| rest.split_off(..size)))
            .map(|group| (group[0], group))
            .collect();
        groups.sort_unstable_by_key(|(first, _)| *first);
        let mut series: Vec<_> = self.series.into_iter().map(Some).collect();
        let (mut out, mut members) = (Vec::with_capacity(groups.len()), Vec::new());
        for (_, group) in groups {
            members.extend(group.iter().filter_map(|index| series[*index as usize].take()));
            replicas.join_group(&mut members, &mut out)?;
        }
        Ok(out)
    }
}

/// Merges the series of a group of HA replicas into one.
pub(in crate::fanout) struct Replicas {
    labels: ReplicaLabels,
    join: JoinReplicas,
    is_projected: bool,
    /// A label, besides the replica labels, in which the series of one group of HA replicas may differ. Series with
    /// different values of it are not merged.
    inseparable: Option<String>,
    /// A cache of the previous series' labels, with and without replica labels. When only some labels are requested,
    /// consecutive series mostly have the same ones.
    last: (Labels, Labels),
}

impl Replicas {
    pub(in crate::fanout) fn new(
        labels: ReplicaLabels,
        join: JoinReplicas,
        request: &SelectRequest,
        inseparable: Option<&str>,
    ) -> Self {
        Self {
            labels,
            join,
            is_projected: request.hints.labels.is_some(),
            inseparable: inseparable.map(str::to_owned),
            last: Default::default(),
        }
    }

    /// Moves the series of one group to `out`, and joins them if there are `replicas`.
    pub(in crate::fanout) fn end_group(
        replicas: Option<&mut Self>,
        members: &mut Vec<Series>,
        out: &mut Vec<Series>,
    ) -> Result<(), SelectError> {
        match replicas {
            Some(replicas) => replicas.join_group(members, out)?,
            None => out.append(members),
        }
        Ok(())
    }

    /// Joins the replicas in `members`, which must not be empty, and appends the resulting series to `out`.
    fn join_group(&mut self, members: &mut Vec<Series>, out: &mut Vec<Series>) -> Result<(), SelectError> {
        if let Some(name) = self.inseparable.clone() {
            members.sort_by(|a, b| a.labels.get(&name).cmp(&b.labels.get(&name)));
            while let Some(last) = members.last() {
                let start = members.partition_point(|other| other.labels.get(&name) < last.labels.get(&name));
                self.join_shards(&mut members.split_off(start), out)?;
            }
        } else {
            self.join_shards(members, out)?;
        }
        Ok(())
    }

    /// Drains `members` into one series for each shard of the Prometheus Operator. Shards are in one group, because
    /// groups must have the same hashes in every release.
    fn join_shards(&mut self, members: &mut Vec<Series>, out: &mut Vec<Series>) -> Result<(), SelectError> {
        while let Some(mut shard) = self.labels.take_shard(members) {
            out.push(self.join(&mut shard)?);
        }
        out.push(self.join(members)?);
        Ok(())
    }

    /// Drains `members` into one series. Replicas are preferred in the order of their full label sets, as in a sorted
    /// read.
    fn join(&mut self, members: &mut Vec<Series>) -> Result<Series, SelectError> {
        members.sort_by(|a, b| a.labels.cmp(&b.labels));
        let first = &members.first().ok_or_else(malformed)?.labels;
        let has_same_names = |other: &Series| {
            other
                .labels
                .iter()
                .map(|pair| pair.0)
                .eq(first.iter().map(|pair| pair.0))
        };
        if self.is_projected && !members[1..].iter().all(has_same_names) {
            let text = "the order of replicas with different label names depends on labels that were not read";
            return Err(SelectError::unavailable(text));
        }
        if *first != self.last.0 {
            self.last = (first.clone(), self.labels.merged(first));
        }
        Ok(Series {
            labels: self.last.1.clone(),
            samples: (self.join)(members.drain(..).map(|member| member.samples).collect()),
        })
    }
}
