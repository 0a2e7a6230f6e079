//! The series that a scan has loaded for one request, and the join of their HA replicas.

use model::{
    label::Labels,
    select::{JoinReplicas, Samples, SelectError, SelectRequest, Series},
};
use proto::thanos::session::malformed;
use std::sync::Arc;
use storage::merge::MergedSamples;

/// The series at some positions of a scan.
pub(crate) struct Loaded {
    /// In the order of the source, which is that of their memory and so the fastest to evaluate.
    pub(super) series: Vec<Series>,
    /// For each requested position, the index of its series.
    pub(super) indices: Vec<u32>,
    /// Their size when sent.
    pub(super) bytes: usize,
}

impl Loaded {
    /// Adds the later parts of series, each with the index of its series.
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

    /// The series in the order of the request.
    pub(crate) fn into_requested(self) -> Vec<Series> {
        let mut series: Vec<_> = self.series.into_iter().map(Some).collect();
        let mut out = Vec::with_capacity(series.len());
        out.extend(self.indices.iter().filter_map(|index| series[*index as usize].take()));
        out
    }

    /// One series for each group. `sizes` divide the requested positions into groups.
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
            out.push(replicas.join(&mut members)?);
        }
        Ok(out)
    }
}

/// Makes one series of the HA replicas in a group.
pub(crate) struct Replicas {
    labels: Arc<[String]>,
    join: JoinReplicas,
    is_projected: bool,
    /// The labels of the previous series, with and without replica labels. Projected labels mostly repeat.
    last: (Labels, Labels),
}

impl Replicas {
    pub(crate) fn new(labels: Arc<[String]>, join: JoinReplicas, request: &SelectRequest) -> Self {
        Self {
            labels,
            join,
            is_projected: request.hints.labels.is_some(),
            last: Default::default(),
        }
    }

    /// Empties `members`, of which there is at least one. Replicas are preferred in the order of all their labels, as in
    /// a sorted read.
    pub(crate) fn join(&mut self, members: &mut Vec<Series>) -> Result<Series, SelectError> {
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
            return Err(SelectError::Unavailable(text.to_owned()));
        }
        if *first != self.last.0 {
            let without = first.without(|name| self.labels.iter().any(|label| label == name));
            self.last = (first.clone(), without);
        }
        Ok(Series {
            labels: self.last.1.clone(),
            samples: (self.join)(members.drain(..).map(|member| member.samples).collect()),
        })
    }
}
