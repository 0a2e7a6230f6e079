//! The data passed between operators: each series is a column with one cell per step.
//!
//! A column spans only the steps from its first value to its last, so short-lived series are cheap. A cell is a float,
//! a histogram or absent. The latter two are marked by reserved signalling-NaN bit patterns, so the common case is a
//! plain array of floats. A real value never has those patterns: signalling NaNs are made quiet when samples are read
//! ([`quieted`]), and arithmetic produces none.

use crate::{
    operator::{PARALLEL_LABELS_CHUNK, PARALLEL_SERIES_PER_ROUND, budget::Charge},
    query::QueryError,
    value::Point,
};
use hashbrown::{HashMap, HashSet, hash_map::Entry};
use model::{
    cpu::with_cpu_features,
    histogram::Histogram,
    label::{Labels, METRIC_NAME},
    quota::Hold,
    sample::STALE_NAN_BITS,
};
use rayon::prelude::*;
use smallvec::SmallVec;
use std::{hash::BuildHasher as _, sync::Arc};

/// Marker for a cell without a value.
const ABSENT: u64 = STALE_NAN_BITS;

/// Marker for a cell that holds a histogram.
const HISTOGRAM: u64 = STALE_NAN_BITS + 1;

/// The bit that distinguishes a quiet NaN from a signalling one.
const QUIET: u64 = 1 << 51;

/// Returns `value`, with a signalling NaN converted to a quiet one.
#[inline]
pub(crate) fn quieted(value: f64) -> f64 {
    if value.is_nan() {
        f64::from_bits(value.to_bits() | QUIET)
    } else {
        value
    }
}

/// The value of a series at one step.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Cell<'a> {
    Absent,
    Float(f64),
    Histogram(&'a Arc<Histogram>),
}

impl Cell<'_> {
    pub(crate) fn is_present(&self) -> bool {
        !matches!(self, Cell::Absent)
    }

    /// Returns the value as an owned `Point`, if present.
    pub(crate) fn to_point(self) -> Option<Point> {
        match self {
            Cell::Absent => None,
            Cell::Float(value) => Some(Point::Float(value)),
            Cell::Histogram(histogram) => Some(Point::Histogram(histogram.clone())),
        }
    }
}

/// The values of one series, one per step.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cells {
    /// Step of the first cell.
    first: usize,
    /// One entry per step: its float, or the marker `ABSENT` or `HISTOGRAM`.
    values: Vec<f64>,
    /// The number of `ABSENT` markers in `values`.
    gaps: usize,
    /// The histogram at each position of `values`, or `None` where there is none. Empty if the series has no
    /// histograms.
    histograms: Vec<Option<Arc<Histogram>>>,
}

impl Cells {
    /// Returns empty cells with capacity for `count`.
    pub(crate) fn with_capacity(count: usize) -> Self {
        Self {
            values: Vec::with_capacity(count),
            ..Self::default()
        }
    }

    /// Removes all cells and keeps the allocation.
    pub(crate) fn clear(&mut self) {
        (self.first, self.gaps) = (0, 0);
        self.values.clear();
        self.histograms.clear();
    }

    /// Returns cells with `value` at steps `0..count`.
    pub(crate) fn constant(value: f64, count: usize) -> Self {
        Self {
            values: vec![quieted(value); count],
            ..Self::default()
        }
    }

    /// Appends a float at `step`, which must be after all existing steps.
    #[inline]
    pub(crate) fn push_float(&mut self, step: usize, value: f64) {
        if step != self.first + self.values.len() || !self.histograms.is_empty() {
            self.pad_to(step);
            if !self.histograms.is_empty() {
                self.histograms.push(None);
            }
        }
        self.values.push(quieted(value));
    }

    /// Appends floats at consecutive steps from `step`, which must be after all existing steps. None may be a
    /// signalling NaN.
    #[inline(always)]
    pub(crate) fn extend_floats(&mut self, step: usize, values: impl Iterator<Item = f64>) {
        if step != self.first + self.values.len() {
            self.pad_to(step);
        }
        self.values.extend(values);
        if !self.histograms.is_empty() {
            self.histograms.resize(self.values.len(), None);
        }
    }

    /// Appends a histogram at `step`, which must be after all existing steps.
    pub(crate) fn push_histogram(&mut self, step: usize, histogram: Arc<Histogram>) {
        self.pad_to(step);
        self.histograms.resize(self.values.len(), None);
        self.values.push(f64::from_bits(HISTOGRAM));
        self.histograms.push(Some(histogram));
    }

    /// Appends a value at `step`, which must be after all existing steps.
    pub(crate) fn push(&mut self, step: usize, point: Point) {
        match point {
            Point::Float(value) => self.push_float(step, value),
            Point::Histogram(histogram) => self.push_histogram(step, histogram),
        }
    }

    #[cold]
    fn pad_to(&mut self, step: usize) {
        if self.values.is_empty() {
            self.first = step;
        }
        let index = step - self.first;
        if index > self.values.len() {
            self.gaps += index - self.values.len();
            self.values.resize(index, f64::from_bits(ABSENT));
            if !self.histograms.is_empty() {
                self.histograms.resize(index, None);
            }
        }
    }

    /// Returns whether no cell has a value.
    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Moves all values `steps` later.
    pub(crate) fn delay(&mut self, steps: usize) {
        self.first += steps;
    }

    /// Returns the range of steps from the series' first value to its last.
    pub(crate) fn steps(&self) -> std::ops::Range<usize> {
        self.first..self.first + self.values.len()
    }

    /// Returns the cell at `step`.
    #[inline]
    pub(crate) fn at(&self, step: usize) -> Cell<'_> {
        match step.checked_sub(self.first) {
            Some(index) if index < self.values.len() => self.cell(index),
            _ => Cell::Absent,
        }
    }

    #[inline]
    fn cell(&self, index: usize) -> Cell<'_> {
        let value = self.values[index];
        if !value.is_nan() {
            return Cell::Float(value);
        }
        match value.to_bits() {
            ABSENT => Cell::Absent,
            HISTOGRAM => self.histograms[index].as_ref().map_or(Cell::Absent, Cell::Histogram),
            _ => Cell::Float(value),
        }
    }

    /// Iterates over the present cells and their steps, in step order.
    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, Cell<'_>)> {
        (0..self.values.len())
            .map(|index| (self.first + index, self.cell(index)))
            .filter(|(_, cell)| cell.is_present())
    }

    /// Returns the values as a slice if every one of [`Self::steps`] has a float other than NaN.
    #[inline]
    pub(crate) fn plain_floats(&self) -> Option<&[f64]> {
        // The markers for absent steps and histograms are NaNs, so one NaN check finds them too. The fold does not
        // short-circuit, so it vectorises.
        let all = !self.values.iter().fold(false, |any, value| any | value.is_nan());
        all.then_some(&self.values)
    }

    /// Yields, for each of [`Self::steps`], its float, or `None` for a histogram or an absent cell.
    #[inline]
    pub(crate) fn optional_floats(&self) -> impl Iterator<Item = Option<f64>> {
        let present = |value: f64| !value.is_nan() || !matches!(value.to_bits(), ABSENT | HISTOGRAM);
        self.values.iter().map(move |&value| present(value).then_some(value))
    }

    /// Adds 1 to the count of each step that has a float. `counts` is indexed from step 0.
    #[inline(always)]
    pub(crate) fn count_into<T: From<bool> + std::ops::AddAssign>(&self, counts: &mut [T]) {
        for (count, value) in counts[self.steps()].iter_mut().zip(&self.values) {
            *count += T::from(value.to_bits() != ABSENT && value.to_bits() != HISTOGRAM);
        }
    }

    /// Iterates over the floats and their steps, in step order.
    #[inline]
    pub(crate) fn floats(&self) -> impl Iterator<Item = (usize, f64)> {
        let present = |value: f64| !value.is_nan() || !matches!(value.to_bits(), ABSENT | HISTOGRAM);
        self.values
            .iter()
            .enumerate()
            .filter(move |(_, value)| present(**value))
            .map(|(index, &value)| (self.first + index, value))
    }

    /// Returns whether any cell holds a histogram.
    pub(crate) fn has_histograms(&self) -> bool {
        !self.histograms.is_empty()
    }

    /// Applies `change` to every float and removes histograms. Absent cells stay absent.
    pub(crate) fn map_floats(&mut self, mut change: impl FnMut(usize, f64) -> f64) {
        if self.has_histograms() {
            let mut floats = Cells::with_capacity(self.values.len());
            for (step, value) in self.floats() {
                floats.push_float(step, change(step, value));
            }
            *self = floats;
            return;
        }
        for (index, value) in self.values.iter_mut().enumerate() {
            if !value.is_nan() || value.to_bits() != ABSENT {
                *value = quieted(change(self.first + index, *value));
            }
        }
    }

    /// Keeps the floats for which `keep` returns true. The cells must contain no histograms.
    pub(crate) fn retain_floats(&mut self, keep: impl Fn(usize, f64) -> bool) {
        let absent = f64::from_bits(ABSENT);
        with_cpu_features(
            #[inline(always)]
            || {
                for (step, value) in (self.first..).zip(&mut self.values) {
                    *value = if keep(step, *value) { *value } else { absent };
                }
            },
        );
        let is_present = |value: &f64| value.to_bits() != ABSENT;
        self.values
            .truncate(self.values.iter().rposition(is_present).map_or(0, |last| last + 1));
        let leading = self.values.iter().position(is_present).unwrap_or(0);
        self.values.drain(..leading);
        self.first += leading;
        self.gaps = self.count_gaps();
        // Free unused capacity, because the memory budget counts only the cells in use.
        if self.values.len() < self.values.capacity() / 2 {
            self.values.shrink_to_fit();
        }
    }

    /// Applies `combine` at the steps where both sides have a float. Neither side may contain histograms.
    pub(crate) fn combine_floats(&self, other: &Cells, combine: impl Fn(f64, f64) -> f64) -> Cells {
        let (mine, theirs) = (self.steps(), other.steps());
        let (first, end) = (mine.start.max(theirs.start), mine.end.min(theirs.end));
        let mut cells = Cells::with_capacity(end.saturating_sub(first));
        if self.gaps + other.gaps == 0 && first < end {
            let pairs = self.values[first - self.first..]
                .iter()
                .zip(&other.values[first - other.first..]);
            with_cpu_features(
                #[inline(always)]
                || cells.extend_floats(first, pairs.map(|(left, right)| combine(*left, *right))),
            );
            return cells;
        }
        for step in first..end {
            let (left, right) = (self.values[step - self.first], other.values[step - other.first]);
            if left.to_bits() != ABSENT && right.to_bits() != ABSENT {
                cells.push_float(step, combine(left, right));
            }
        }
        cells
    }

    /// Returns the allocated bytes, excluding the histograms themselves, which are reference-counted.
    pub(crate) fn bytes(&self) -> usize {
        (self.values.capacity() + self.histograms.capacity()) * size_of::<f64>()
    }

    /// Returns the number of samples to charge to the memory budget while the cells are built. Memory allocated for
    /// steps without a value counts too.
    pub(crate) fn weight(&self) -> usize {
        // A sample is charged as 16 bytes and a cell takes 8, so two allocated cells count as one sample.
        self.samples().max(self.values.capacity() / 2)
    }

    /// Returns how many samples these cells count as against the sample limit; see [`histogram_samples`].
    pub(crate) fn samples(&self) -> usize {
        if self.histograms.is_empty() {
            debug_assert_eq!(self.gaps, self.count_gaps());
            return self.values.len() - self.gaps;
        }
        self.iter().map(|(_, cell)| cell_samples(cell)).sum()
    }

    fn count_gaps(&self) -> usize {
        with_cpu_features(
            #[inline(always)]
            || self.values.iter().filter(|value| value.to_bits() == ABSENT).count(),
        )
    }
}

/// Returns how many samples a cell counts as against the sample limit.
pub(crate) fn cell_samples(cell: Cell<'_>) -> usize {
    match cell {
        Cell::Absent => 0,
        Cell::Float(_) => 1,
        Cell::Histogram(histogram) => histogram_samples(histogram),
    }
}

/// Returns the number of samples that a histogram counts as: its size in units of 16 bytes, the size of a float sample.
pub(crate) fn histogram_samples(histogram: &Histogram) -> usize {
    let spans = histogram.positive_spans.len() + histogram.negative_spans.len();
    let numbers = histogram.positive_buckets.len() + histogram.negative_buckets.len() + histogram.custom_values.len();
    (168 + 8 * (spans + numbers) + 8) / 16
}

/// One series of an instant vector, over all steps.
#[derive(Debug, Clone)]
pub(crate) struct Column {
    pub(crate) labels: Labels,
    /// Whether name, type and unit are to be dropped at the end of the query.
    pub(crate) drop_name: bool,
    /// The series' values by step. At least one step has a value.
    pub(crate) cells: Cells,
}

impl Column {
    /// Creates a column that keeps its metric name.
    pub(crate) fn new(labels: Labels, cells: Cells) -> Self {
        Self {
            labels,
            drop_name: false,
            cells,
        }
    }

    /// Returns the column's memory in bytes, excluding the histograms themselves, which are reference-counted.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.labels.text_len() + self.cells.bytes()
    }
}

/// An instant vector over all steps. The order of the columns is the order of the result's series.
#[derive(Debug, Default)]
pub(crate) struct Matrix {
    /// The series. No two with the same labels and `drop_name` have a value at the same step.
    pub(crate) columns: Vec<Column>,
    /// The memory charged for the columns.
    pub(crate) charge: Charge,
}

impl Matrix {
    /// Returns, for each of `count` steps, whether any series has a value.
    pub(crate) fn presence(&self, count: usize) -> Vec<bool> {
        // Every step in `known` is already marked present, so columns within that range are skipped. Most columns lie
        // within the steps of the first column.
        let (mut present, mut known) = (vec![false; count], 0..0);
        for column in &self.columns {
            let steps = column.cells.steps();
            if known.start <= steps.start && steps.end <= known.end {
                continue;
            }
            for (present, value) in present[column.cells.steps()].iter_mut().zip(&column.cells.values) {
                *present |= value.to_bits() != ABSENT;
            }
            if steps.len() > known.len() && !present[steps.clone()].contains(&false) {
                known = steps;
            }
        }
        present
    }
}

/// Returns whether a label is metric metadata (name, type or unit), which is dropped by operations that change the
/// meaning of the values.
pub(crate) fn is_metadata(name: &str) -> bool {
    matches!(name, METRIC_NAME | "__type__" | "__unit__")
}

/// Returns `labels` without name, type and unit.
pub(crate) fn without_metadata(labels: &Labels) -> Labels {
    let count = metadata(labels).count();
    if count == 0 {
        return labels.clone();
    }
    // Metadata labels nearly always sort first, and the remaining labels can then be copied in one piece.
    if labels.iter().take(count).all(|(name, _)| is_metadata(name)) {
        let (text, ends) = labels.raw();
        let start = ends[2 * count - 1];
        let ends = SmallVec::<[u32; 64]>::from_iter(ends[2 * count..].iter().map(|end| end - start));
        if let Some(rest) = Labels::from_raw(&text.as_bytes()[start as usize..], &ends) {
            return rest;
        }
    }
    labels.without(is_metadata)
}

/// Iterates over the name, type and unit labels.
pub(crate) fn metadata(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    // Labels are sorted by name and nearly all names sort after `__unit__`, so stop there.
    let candidates = labels.iter().take_while(|(name, _)| *name <= "__unit__");
    candidates.filter(|(name, _)| is_metadata(name))
}

/// Returns whether all columns have the same name, type and unit.
pub(crate) fn same_metadata(columns: &[Column]) -> bool {
    columns
        .windows(2)
        .all(|pair| metadata(&pair[0].labels).eq(metadata(&pair[1].labels)))
}

/// Merges columns with identical labels. Fails if two of them have a value at the same step.
///
/// A merged column has `drop_name` set if any of its inputs does.
pub(crate) fn join_same_labels(columns: Vec<Column>) -> Result<Vec<Column>, QueryError> {
    if have_distinct_hashes(&columns) {
        return Ok(columns);
    }
    let mut indexes: HashMap<Labels, usize, foldhash::fast::RandomState> =
        HashMap::with_capacity_and_hasher(columns.len(), Default::default());
    let mut joined: Vec<Column> = Vec::with_capacity(columns.len());
    // Merging short columns that are far apart in time allocates absent cells for the steps between them. Charge that
    // memory to the quota.
    let mut padding = Hold::current();
    for column in columns {
        match indexes.entry(column.labels.clone()) {
            Entry::Vacant(vacant) => {
                vacant.insert(joined.len());
                joined.push(column);
            }
            Entry::Occupied(entry) => {
                let known = &mut joined[*entry.get()];
                known.drop_name |= column.drop_name;
                let before = known.cells.bytes() + column.cells.bytes();
                known.cells = joined_cells(&known.cells, &column.cells).ok_or_else(same_labelset)?;
                padding.grow(known.cells.bytes().saturating_sub(before))?;
            }
        }
    }
    Ok(joined)
}

/// Returns true only if no two columns have the same labels.
fn have_distinct_hashes(columns: &[Column]) -> bool {
    let hashing = foldhash::fast::RandomState::default();
    let mut seen = HashSet::with_capacity_and_hasher(columns.len(), hashing.clone());
    columns.chunks(PARALLEL_SERIES_PER_ROUND).all(|round| {
        let round = round.par_iter().with_min_len(PARALLEL_LABELS_CHUNK);
        let hashes: Vec<u64> = round.map(|column| hashing.hash_one(column.labels.raw())).collect();
        hashes.into_iter().all(|hash| seen.insert(hash))
    })
}

/// Returns the error for a vector with duplicate label sets.
pub(crate) fn same_labelset() -> QueryError {
    QueryError::execution("vector cannot contain metrics with the same labelset")
}

/// Returns the union of both sides' cells, or `None` if both have a value at the same step.
pub(crate) fn joined_cells(left: &Cells, right: &Cells) -> Option<Cells> {
    if left.is_empty() || right.is_empty() {
        return Some(if left.is_empty() { right.clone() } else { left.clone() });
    }
    let (first, end) = (left.first.min(right.first), left.steps().end.max(right.steps().end));
    let mut joined = Cells::with_capacity(end - first);
    for step in first..end {
        match (left.at(step), right.at(step)) {
            (Cell::Absent, Cell::Absent) => {}
            (Cell::Absent, cell) | (cell, Cell::Absent) => {
                if let Some(point) = cell.to_point() {
                    joined.push(step, point);
                }
            }
            _ => return None,
        }
    }
    Some(joined)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(labels: &[(&str, &str)], cells: &[(usize, f64)]) -> Column {
        let mut built = Cells::default();
        for &(step, value) in cells {
            built.push_float(step, value);
        }
        Column {
            labels: Labels::new(labels.iter().copied()).unwrap(),
            drop_name: false,
            cells: built,
        }
    }

    #[test]
    fn cells_distinguish_floats_histograms_and_absent_steps() {
        let mut cells = Cells::default();
        cells.push_float(3, 1.0);
        cells.push_histogram(5, Arc::default());
        cells.push_float(6, f64::from_bits(ABSENT));
        assert_eq!(cells.steps(), 3..7);
        assert!(matches!(cells.at(2), Cell::Absent));
        assert!(matches!(cells.at(3), Cell::Float(1.0)));
        assert!(matches!(cells.at(4), Cell::Absent));
        assert!(matches!(cells.at(5), Cell::Histogram(_)));
        assert!(
            matches!(cells.at(6), Cell::Float(value) if value.is_nan()),
            "a value is never mistaken for a marker"
        );
        assert!(matches!(cells.at(7), Cell::Absent));
        assert_eq!(cells.floats().count(), 2);
        assert_eq!(cells.samples(), 2 + 11);
        cells.map_floats(|_, value| value + 1.0);
        assert_eq!(cells.iter().map(|(step, _)| step).collect::<Vec<_>>(), [3, 6]);
        assert!(!cells.has_histograms());
    }

    #[test]
    fn combining_two_columns_yields_values_only_at_steps_present_in_both() {
        let cells = |cells: &[(usize, f64)]| column(&[], cells).cells;
        let left = cells(&[(1, 1.0), (2, 2.0), (4, 4.0), (5, 5.0)]);
        let right = cells(&[(0, 10.0), (2, 20.0), (3, 30.0), (5, 50.0), (6, 60.0)]);
        let sum = left.combine_floats(&right, |left, right| left + right);
        assert_eq!(sum.floats().collect::<Vec<_>>(), [(2, 22.0), (5, 55.0)]);
        assert!(left.combine_floats(&cells(&[(7, 1.0)]), |left, _| left).is_empty());
    }

    #[test]
    fn columns_with_equal_labels_merge_unless_they_overlap() {
        let columns = vec![
            column(&[("a", "1")], &[(0, 1.0), (3, 4.0)]),
            column(&[("a", "2")], &[(0, 1.0)]),
            column(&[("a", "1")], &[(1, 2.0)]),
        ];
        let joined = join_same_labels(columns.clone()).unwrap();
        assert_eq!(joined.len(), 2);
        assert_eq!(
            joined[0].cells.floats().collect::<Vec<_>>(),
            [(0, 1.0), (1, 2.0), (3, 4.0)]
        );
        let overlapping = [columns, vec![column(&[("a", "2")], &[(0, 9.0)])]].concat();
        let error = join_same_labels(overlapping).unwrap_err().to_string();
        assert_eq!(error, "vector cannot contain metrics with the same labelset");
    }

    #[test]
    fn metadata_labels_are_stripped_from_series_and_compared_between_columns() {
        let labels = Labels::new([("__name__", "up"), ("__type__", "gauge"), ("job", "x")]).unwrap();
        assert_eq!(without_metadata(&labels).to_string(), "{job=\"x\"}");
        assert_eq!(
            without_metadata(&labels.with("Zone", "é")).to_string(),
            "{Zone=\"é\", job=\"x\"}"
        );
        assert_eq!(without_metadata(&labels.with("job", "")), Labels::empty());
        let of = |name| column(&[("__name__", name), ("job", "x")], &[(0, 1.0)]);
        assert!(same_metadata(&[of("a"), of("a")]) && same_metadata(&[]));
        assert!(!same_metadata(&[of("a"), of("a"), of("b")]));
    }
}
