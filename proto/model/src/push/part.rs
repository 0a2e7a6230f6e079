//! Extracts a subset of a batch's series for one sink, and maps the outcome back to the whole batch.

use super::{BatchSeries, Exception, SampleKind, SeriesId, WriteBatch, WriteOutcome};
use std::ops::Range;

impl WriteBatch {
    /// Returns the ranges of series `index` in the float, histogram and exemplar columns. Invalid offsets are clamped,
    /// possibly to an empty range.
    #[inline]
    pub fn columns(&self, index: usize) -> [Range<usize>; 3] {
        let ends = |series: &BatchSeries| [series.floats_end, series.histograms_end, series.exemplars_end];
        let starts = match index.checked_sub(1) {
            Some(before) => self.series.get(before).map_or([0; 3], ends),
            None => [0; 3],
        };
        let ends = self.series.get(index).map_or([0; 3], ends);
        let lengths = [self.floats.len(), self.histograms.len(), self.exemplars.len()];
        std::array::from_fn(|column| {
            let end = (ends[column] as usize).min(lengths[column]);
            (starts[column] as usize).min(end)..end
        })
    }

    /// Returns a batch with the given `series`, identified by `ids`, and all the metadata.
    pub fn part(&self, series: &[u32], ids: Vec<SeriesId>) -> WriteBatch {
        let mut part = WriteBatch {
            tenant: self.tenant.clone(),
            metadata: self.metadata.clone(),
            series: Vec::with_capacity(ids.len()),
            ..WriteBatch::default()
        };
        let whole = series.len() == self.series.len() && (0..).zip(series).all(|(position, index)| position == *index);
        if whole {
            part.floats.clone_from(&self.floats);
            part.histograms.clone_from(&self.histograms);
            part.exemplars.clone_from(&self.exemplars);
            let named = self.series.iter().zip(ids);
            part.series.extend(named.map(|(series, id)| BatchSeries {
                id,
                floats_end: series.floats_end,
                histograms_end: series.histograms_end,
                exemplars_end: series.exemplars_end,
            }));
            return part;
        }
        part.floats.reserve(self.floats.len().min(2 * ids.len()));
        for (index, id) in series.iter().zip(ids) {
            part.add_series(self, *index as usize, id);
        }
        part
    }

    /// Appends the given `series` of `whole` and their samples.
    pub fn append(&mut self, whole: &WriteBatch, series: impl ExactSizeIterator<Item = u32>) {
        self.series.reserve(series.len());
        self.floats.reserve(series.len());
        for index in series.map(|index| index as usize) {
            self.add_series(whole, index, whole.series[index].id.clone());
        }
    }

    /// Appends series `index` of `whole` and its samples, identified by `id`.
    #[inline]
    fn add_series(&mut self, whole: &WriteBatch, index: usize, id: SeriesId) {
        let [floats, histograms, exemplars] = whole.columns(index);
        // Most series come with one sample.
        match &whole.floats[floats] {
            [sample] => self.floats.push(*sample),
            samples => self.floats.extend_from_slice(samples),
        }
        if !histograms.is_empty() {
            self.histograms.extend_from_slice(&whole.histograms[histograms]);
        }
        if !exemplars.is_empty() {
            self.exemplars.extend_from_slice(&whole.exemplars[exemplars]);
        }
        self.finish_series(id);
    }
}

impl WriteOutcome {
    /// Converts the outcome of pushing a subset of `whole` so that its indexes refer to `whole`. `series` lists the
    /// subset's series in order, by their index in `whole`. Returns `None` if the outcome refers to a series or sample
    /// outside the subset.
    pub fn of_whole(mut self, whole: &WriteBatch, series: &[u32]) -> Option<WriteOutcome> {
        let position = |index: u32| series.get(index as usize).copied();
        for (index, _) in &mut self.refs {
            *index = position(*index)?;
        }
        for index in &mut self.unknown {
            *index = position(*index)?;
        }
        if self.exceptions.is_empty() {
            return Some(self);
        }
        let mut starts = Vec::with_capacity(series.len());
        let mut next = [0usize; 3];
        for index in series {
            starts.push(next);
            let columns = whole.columns(*index as usize);
            next = std::array::from_fn(|column| next[column] + columns[column].len());
        }
        for exception in &mut self.exceptions {
            *exception = translate(*exception, whole, series, &starts)?;
        }
        Some(self)
    }
}

fn translate(exception: Exception, whole: &WriteBatch, series: &[u32], starts: &[[usize; 3]]) -> Option<Exception> {
    let column = match exception.kind {
        SampleKind::Float => 0,
        SampleKind::Histogram => 1,
        SampleKind::Exemplar => 2,
    };
    let position = exception.series as usize;
    let index = *series.get(position)?;
    let range = whole.columns(index as usize)[column].clone();
    let within = (exception.sample as usize).checked_sub(starts[position][column])?;
    (within < range.len()).then(|| Exception {
        series: index,
        sample: (range.start + within) as u32,
        ..exception
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        label::Labels,
        push::SeriesRef,
        sample::FloatSample,
        verdict::{Reason, Verdict},
    };

    fn whole() -> WriteBatch {
        let mut batch = WriteBatch::default();
        for (series, samples) in [2, 0, 1, 3].into_iter().enumerate() {
            for at in 0..samples {
                batch.floats.push(FloatSample {
                    at,
                    value: series as f64,
                    start: 0,
                });
            }
            batch.finish_series(SeriesId::Known(SeriesRef(series as u64)));
        }
        batch
    }

    fn exception(series: u32, sample: u32) -> Exception {
        Exception {
            series,
            sample,
            kind: SampleKind::Float,
            verdict: Verdict::Rejected(Reason::TooOld),
        }
    }

    #[test]
    fn outcome_of_a_sub_batch_maps_to_indexes_of_the_whole_batch() {
        let whole = whole();
        let series = [0, 3];
        let part = whole.part(&series, vec![SeriesId::New(Labels::empty()); 2]);
        assert_eq!((part.floats.len(), part.series[0].floats_end), (5, 2));
        let outcome = WriteOutcome {
            exceptions: vec![exception(1, 3), exception(0, 0)],
            refs: vec![(1, SeriesRef(9))],
            unknown: vec![0],
        };
        let mapped = outcome.of_whole(&whole, &series).unwrap();
        assert_eq!(mapped.exceptions, [exception(3, 4), exception(0, 0)]);
        assert_eq!((mapped.refs, mapped.unknown), (vec![(3, SeriesRef(9))], vec![0]));
    }

    #[test]
    fn sub_batch_contains_the_samples_of_its_series_in_order() {
        let whole = whole();
        let ids = |series: &[u32]| {
            let ids = series.iter().map(|index| SeriesId::Known(SeriesRef(u64::from(*index))));
            ids.collect::<Vec<_>>()
        };
        let values = |series: &[u32]| {
            let part = whole.part(series, ids(series));
            let values = part.floats.iter().map(|sample| sample.value as u32);
            values.collect::<Vec<_>>()
        };
        let all = [0, 1, 2, 3];
        assert_eq!(whole.part(&all, ids(&all)).series, whole.series);
        assert_eq!(values(&all), [0, 0, 2, 3, 3, 3]);
        // This sub-batch has as many series as the whole batch, but in another order, so it must not be treated as the
        // whole batch.
        assert_eq!(values(&[3, 2, 1, 0]), [3, 3, 3, 2, 0, 0]);
        assert_eq!(values(&[0, 0, 0, 0]), [0; 8]);
        assert_eq!(values(&[0, 1, 2]), [0, 0, 2]);
        assert!(whole.part(&[], Vec::new()).series.is_empty());
    }

    #[test]
    fn sub_batch_outcome_with_out_of_range_indexes_is_rejected() {
        let whole = whole();
        let invalid = [exception(2, 0), exception(0, 2), exception(1, 1), exception(1, 5)];
        for bad in invalid {
            let outcome = WriteOutcome {
                exceptions: vec![bad],
                ..WriteOutcome::default()
            };
            assert_eq!(outcome.of_whole(&whole, &[0, 3]), None, "{bad:?}");
        }
        let outcome = WriteOutcome {
            unknown: vec![2],
            ..WriteOutcome::default()
        };
        assert_eq!(outcome.of_whole(&whole, &[0, 3]), None);
    }
}
