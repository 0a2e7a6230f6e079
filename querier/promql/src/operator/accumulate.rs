//! The per-step running state of an aggregation group, updated one series at a time.

use crate::{
    annotation::Note,
    ast::AggregateOp,
    function::over_time::{HistogramTotal, Mean},
    operator::{
        column::{Cell, Cells},
        encoding::{Reader, Writer},
    },
    value::Point,
};
use hashbrown::{HashMap, hash_map::Entry};
use model::{
    cpu::with_cpu_features,
    histogram::{Histogram, arithmetic::IncompatibleSchemas, compensated::kahan_add},
    label::Labels,
};
use std::sync::Arc;

/// The running state of one group.
#[derive(Clone)]
pub(super) enum Accumulator {
    Sum(Totals, Sums),
    Mean(Totals, Vec<Mean>),
    /// The state of `count` (flag is true) or `group` (flag is false): the number of series at each step.
    Count(Vec<u32>, bool),
    /// The state of `max` (flag is true) or `min` (flag is false): the extreme value at each step.
    Extreme(Vec<Option<f64>>, bool),
    /// The state of `stddev` (flag is true) or `stdvar` (flag is false): the running variance at each step.
    Variance(Vec<Variance>, bool),
}

/// The sample types seen at each step, as bit flags, and the histogram totals by step.
#[derive(Clone)]
pub(super) struct Totals {
    seen: Vec<u8>,
    histograms: HashMap<usize, HistogramTotal, foldhash::fast::RandomState>,
}

/// Per-step float sums and their Kahan compensation terms, in separate vectors so that the addition vectorises.
#[derive(Clone)]
pub(super) struct Sums {
    sums: Vec<f64>,
    errors: Vec<f64>,
}

/// A running variance (Welford's method).
#[derive(Clone, Default)]
pub(super) struct Variance {
    count: f64,
    mean: f64,
    /// Sum of squared deviations from the mean.
    squares: f64,
}

const FLOAT: u8 = 1;
const HISTOGRAM: u8 = 2;
const INCOMPATIBLE: u8 = 4;

impl Accumulator {
    /// Returns an empty accumulator, or `None` for aggregations that need all series at once.
    pub(super) fn new(op: AggregateOp, steps: usize) -> Option<Self> {
        Some(match op {
            AggregateOp::Sum => {
                // The identity of addition is -0.0: starting from 0.0 would turn a sum of -0.0 into 0.0.
                let (sums, errors) = (vec![-0.0; steps], vec![0.0; steps]);
                Self::Sum(Totals::new(steps), Sums { sums, errors })
            }
            AggregateOp::Avg => Self::Mean(Totals::new(steps), vec![Mean::new(0.0); steps]),
            AggregateOp::Count => Self::Count(vec![0; steps], true),
            AggregateOp::Group => Self::Count(vec![0; steps], false),
            AggregateOp::Max => Self::Extreme(vec![None; steps], true),
            AggregateOp::Min => Self::Extreme(vec![None; steps], false),
            AggregateOp::StdDev => Self::Variance(vec![Variance::default(); steps], true),
            AggregateOp::StdVar => Self::Variance(vec![Variance::default(); steps], false),
            AggregateOp::BottomK
            | AggregateOp::CountValues
            | AggregateOp::LimitK
            | AggregateOp::LimitRatio
            | AggregateOp::Quantile
            | AggregateOp::TopK => return None,
        })
    }

    /// Adds the cells of a series.
    pub(super) fn add(&mut self, op: AggregateOp, cells: &Cells, labels: &Labels, note: &mut dyn FnMut(Note<'_>)) {
        if cells.has_histograms() {
            self.add_histograms(op, cells, labels, note);
        }
        self.add_floats(cells);
    }

    /// Adds the floats of a series.
    pub(super) fn add_floats(&mut self, cells: &Cells) {
        match self {
            Self::Sum(totals, sums) => with_cpu_features(
                #[inline(always)]
                || sums.add(cells, &mut totals.seen),
            ),
            Self::Mean(totals, means) => {
                for (step, value) in cells.floats() {
                    if totals.seen[step] & FLOAT == 0 {
                        totals.seen[step] |= FLOAT;
                        means[step] = Mean::new(value);
                    } else {
                        means[step].add(value);
                    }
                }
            }
            Self::Count(counts, _) => with_cpu_features(
                #[inline(always)]
                || cells.count_into(counts),
            ),
            Self::Extreme(best, greatest) => {
                for (step, value) in cells.floats() {
                    keep_better(&mut best[step], value, *greatest);
                }
            }
            Self::Variance(variances, _) => cells.floats().for_each(|(step, value)| variances[step].add(value)),
        }
    }

    fn add_histograms(&mut self, op: AggregateOp, cells: &Cells, labels: &Labels, note: &mut dyn FnMut(Note<'_>)) {
        match self {
            Self::Sum(totals, _) => totals.add_histograms(cells, labels, HistogramTotal::add_to_sum, note),
            Self::Mean(totals, _) => totals.add_histograms(cells, labels, HistogramTotal::add_to_mean, note),
            Self::Count(counts, _) => {
                let histograms = cells.iter().filter(|(_, cell)| matches!(cell, Cell::Histogram(_)));
                histograms.for_each(|(step, _)| counts[step] += 1);
            }
            Self::Extreme(..) | Self::Variance(..) => note(Note::HistogramIgnored(op)),
        }
    }

    /// Merges in the float state of `other`, which was accumulated from series that come later in the input.
    pub(super) fn join(&mut self, other: &Self) {
        match (self, other) {
            (Self::Sum(totals, sums), Self::Sum(others, more)) => {
                totals.merge_seen(others);
                with_cpu_features(
                    #[inline(always)]
                    || sums.join(more),
                );
            }
            (Self::Mean(totals, means), Self::Mean(others, more)) => {
                for (step, mean) in more
                    .iter()
                    .enumerate()
                    .filter(|(step, _)| others.seen[*step] & FLOAT != 0)
                {
                    if totals.seen[step] & FLOAT == 0 {
                        means[step] = *mean;
                    } else {
                        means[step].join(mean);
                    }
                }
                totals.merge_seen(others);
            }
            (Self::Count(counts, _), Self::Count(more, _)) => {
                counts
                    .iter_mut()
                    .zip(more)
                    .for_each(|(count, more)| *count = count.saturating_add(*more));
            }
            (Self::Extreme(best, greatest), Self::Extreme(others, _)) => {
                for (best, value) in best.iter_mut().zip(others) {
                    value.iter().for_each(|&value| keep_better(best, value, *greatest));
                }
            }
            (Self::Variance(variances, _), Self::Variance(more, _)) => {
                variances
                    .iter_mut()
                    .zip(more)
                    .for_each(|(state, more)| state.join(more));
            }
            _ => unreachable!("the groups of an aggregation are all of one kind"),
        }
    }

    /// Like [`Self::join`], but includes histograms. Returns `None` if those cannot be added as totals, which only
    /// happens with mixed schemas or an overflow.
    pub(super) fn merge(&mut self, other: Self) -> Option<()> {
        self.join(&other);
        if let (Self::Sum(totals, _) | Self::Mean(totals, _), Self::Sum(others, _) | Self::Mean(others, _)) =
            (self, other)
        {
            for (step, total) in others.histograms {
                match totals.histograms.entry(step) {
                    Entry::Vacant(vacant) => drop(vacant.insert(total)),
                    Entry::Occupied(mut known) => known.get_mut().join(total)?,
                }
            }
        }
        Some(())
    }

    /// Overwrites the steps from `first` on with those of `other`, which has fewer.
    pub(super) fn place(&mut self, other: Self, first: usize) {
        fn put<T>(all: &mut [T], some: Vec<T>, first: usize) {
            all[first..].iter_mut().zip(some).for_each(|(slot, item)| *slot = item);
        }
        let place_totals = |totals: &mut Totals, others: Totals| {
            put(&mut totals.seen, others.seen, first);
            let histograms = others.histograms.into_iter();
            (totals.histograms).extend(histograms.map(|(step, total)| (first + step, total)));
        };
        match (self, other) {
            (Self::Sum(totals, sums), Self::Sum(others, more)) => {
                place_totals(totals, others);
                put(&mut sums.sums, more.sums, first);
                put(&mut sums.errors, more.errors, first);
            }
            (Self::Mean(totals, means), Self::Mean(others, more)) => {
                place_totals(totals, others);
                put(means, more, first);
            }
            (Self::Count(counts, _), Self::Count(more, _)) => put(counts, more, first),
            (Self::Extreme(best, _), Self::Extreme(more, _)) => put(best, more, first),
            (Self::Variance(variances, _), Self::Variance(more, _)) => put(variances, more, first),
            _ => unreachable!("the groups of an aggregation are all of one kind"),
        }
    }

    /// Encodes the state of each step, floats first. Returns `None` if histograms had incompatible schemas.
    pub(super) fn encode(self, out: &mut Writer) -> Option<()> {
        if let Self::Sum(totals, _) | Self::Mean(totals, _) = &self {
            for &seen in &totals.seen {
                out.flag((seen & INCOMPATIBLE == 0).then_some(seen & FLOAT != 0)?);
            }
        }
        match &self {
            Self::Sum(_, Sums { sums, errors }) => sums.iter().chain(errors).for_each(|value| out.float(*value)),
            Self::Mean(_, means) => {
                for (numbers, incremental) in means.iter().map(|mean| mean.to_parts()) {
                    numbers.into_iter().for_each(|value| out.float(value));
                    out.flag(incremental);
                }
            }
            Self::Count(counts, _) => counts.iter().for_each(|count| out.number((*count).into())),
            Self::Extreme(best, _) => {
                for best in best {
                    out.flag(best.is_some());
                    out.float(best.unwrap_or(0.0));
                }
            }
            Self::Variance(variances, _) => {
                let numbers = variances.iter().flat_map(|of| [of.count, of.mean, of.squares]);
                numbers.for_each(|value| out.float(value));
            }
        }
        if let Self::Sum(totals, _) | Self::Mean(totals, _) = self {
            let mut parts = Vec::with_capacity(totals.histograms.len());
            for (step, total) in totals.histograms {
                parts.extend(total.into_parts()?.map(|part| (step, part)));
            }
            out.number(parts.len() as u64);
            for (step, (sum, count, flags)) in parts {
                out.number(step as u64);
                out.histogram(&sum);
                out.float(count);
                flags.into_iter().for_each(|flag| out.flag(flag));
            }
        }
        Some(())
    }

    /// Adds the encoded histograms that follow the part read by [`Self::decode`]. Returns `None` if the input is
    /// malformed or the histograms cannot be added.
    pub(super) fn add_encoded_histograms(&mut self, input: &mut Reader<'_>) -> Option<()> {
        let (Self::Sum(totals, _) | Self::Mean(totals, _)) = self else {
            return Some(());
        };
        for _ in 0..input.number()? {
            let (step, sum, count) = (input.step(totals.seen.len())?, input.histogram()?, input.float()?);
            let total = HistogramTotal::from_parts(sum, count, [input.flag()?, input.flag()?, input.flag()?]);
            totals.seen[step] |= HISTOGRAM;
            match totals.histograms.entry(step) {
                Entry::Vacant(vacant) => drop(vacant.insert(total)),
                Entry::Occupied(mut known) => known.get_mut().join(total)?,
            }
        }
        Some(())
    }

    /// Replaces the float state with the output of [`Self::encode`] for the same aggregation operator.
    pub(super) fn decode(&mut self, input: &mut Reader<'_>) -> Option<()> {
        fn fill<T>(steps: &mut [T], mut read: impl FnMut() -> Option<T>) -> Option<()> {
            steps.iter_mut().try_for_each(|step| read().map(|value| *step = value))
        }
        if let Self::Sum(totals, _) | Self::Mean(totals, _) = self {
            fill(&mut totals.seen, || Some(if input.flag()? { FLOAT } else { 0 }))?;
        }
        match self {
            Self::Sum(_, Sums { sums, errors }) => {
                fill(sums, || input.float())?;
                fill(errors, || input.float())
            }
            Self::Mean(_, means) => fill(means, || {
                let numbers = [input.float()?, input.float()?, input.float()?];
                Some(Mean::from_parts(numbers, input.flag()?))
            }),
            Self::Count(counts, _) => fill(counts, || input.number()?.try_into().ok()),
            Self::Extreme(best, _) => fill(best, || Some(input.flag()?.then_some(input.float()?))),
            Self::Variance(variances, _) => fill(variances, || {
                let (count, mean, squares) = (input.float()?, input.float()?, input.float()?);
                Some(Variance { count, mean, squares })
            }),
        }
    }

    /// Returns the aggregated cells of the group.
    pub(super) fn finish(self, note: &mut dyn FnMut(Note<'_>)) -> Cells {
        match self {
            Self::Sum(totals, Sums { sums, errors }) => {
                totals.finish(HistogramTotal::sum, |step| sums[step] + errors[step], note)
            }
            Self::Mean(totals, means) => totals.finish(HistogramTotal::mean, |step| means[step].finish(), note),
            Self::Count(counts, number) => cells_from_steps(counts, |count| {
                (count > 0).then(|| if number { f64::from(count) } else { 1.0 })
            }),
            Self::Extreme(best, _) => cells_from_steps(best, |best| best),
            Self::Variance(variances, root) => cells_from_steps(variances, |Variance { count, squares, .. }| {
                let variance = squares / count;
                (count > 0.0).then(|| if root { variance.sqrt() } else { variance })
            }),
        }
    }
}

fn cells_from_steps<T>(steps: Vec<T>, value: impl Fn(T) -> Option<f64>) -> Cells {
    let mut cells = Cells::default();
    for (step, item) in steps.into_iter().enumerate() {
        if let Some(value) = value(item) {
            cells.push_float(step, value);
        }
    }
    cells
}

/// Updates the maximum (if `greatest`) or minimum. Any value replaces NaN.
fn keep_better(best: &mut Option<f64>, value: f64, greatest: bool) {
    match best {
        Some(best) => {
            let better = if greatest { value > *best } else { value < *best };
            if better || best.is_nan() {
                *best = value;
            }
        }
        none => *none = Some(value),
    }
}

impl Variance {
    fn add(&mut self, value: f64) {
        self.count += 1.0;
        if self.count == 1.0 {
            self.mean = value;
            self.squares = if value.is_finite() { 0.0 } else { f64::NAN };
            return;
        }
        let distance = value - self.mean;
        self.mean += distance / self.count;
        self.squares += distance * (value - self.mean);
    }

    /// Merges in another running variance (Chan's method).
    fn join(&mut self, other: &Self) {
        if self.count == 0.0 || other.count == 0.0 {
            if self.count == 0.0 {
                *self = other.clone();
            }
            return;
        }
        let count = self.count + other.count;
        let distance = other.mean - self.mean;
        self.mean += distance * (other.count / count);
        self.squares += other.squares + distance * distance * (self.count * (other.count / count));
        self.count = count;
    }
}

impl Sums {
    /// Adds the floats of a series and flags their steps in `seen`.
    #[inline(always)]
    fn add(&mut self, cells: &Cells, seen: &mut [u8]) {
        let steps = cells.steps();
        let (sums, errors) = (&mut self.sums[steps.clone()], &mut self.errors[steps.clone()]);
        let seen = &mut seen[steps];
        if let Some(values) = cells.plain_floats() {
            seen.iter_mut().for_each(|seen| *seen |= FLOAT);
            for ((sum, error), value) in sums.iter_mut().zip(errors).zip(values) {
                kahan_add(*value, sum, error);
            }
            return;
        }
        for (((sum, error), seen), value) in sums.iter_mut().zip(errors).zip(seen).zip(cells.optional_floats()) {
            if let Some(value) = value {
                *seen |= FLOAT;
                kahan_add(value, sum, error);
            }
        }
    }

    #[inline(always)]
    fn join(&mut self, other: &Self) {
        let columns = self.sums.iter_mut().zip(&mut self.errors);
        for ((sum, error), (more, other_error)) in columns.zip(other.sums.iter().zip(&other.errors)) {
            kahan_add(*more, sum, error);
            *error += other_error;
        }
    }
}

impl Totals {
    fn new(steps: usize) -> Self {
        Self {
            seen: vec![0; steps],
            histograms: HashMap::default(),
        }
    }

    /// Merges in the sample types that `other` has seen.
    fn merge_seen(&mut self, other: &Self) {
        self.seen
            .iter_mut()
            .zip(&other.seen)
            .for_each(|(seen, other)| *seen |= other);
    }

    fn add_histograms(
        &mut self,
        cells: &Cells,
        labels: &Labels,
        add: fn(&mut HistogramTotal, &Histogram) -> Result<(), IncompatibleSchemas>,
        note: &mut dyn FnMut(Note<'_>),
    ) {
        for (step, cell) in cells.iter() {
            let Cell::Histogram(histogram) = cell else { continue };
            self.seen[step] |= HISTOGRAM;
            if self.seen[step] & INCOMPATIBLE != 0 {
                continue;
            }
            match self.histograms.entry(step) {
                Entry::Vacant(vacant) => {
                    vacant.insert(HistogramTotal::new(histogram));
                }
                Entry::Occupied(mut total) => {
                    if add(total.get_mut(), histogram).is_err() {
                        self.seen[step] |= INCOMPATIBLE;
                        note(Note::ExponentialAndCustom(labels.metric_name().into()));
                    }
                }
            }
        }
    }

    fn finish(
        mut self,
        histogram: fn(HistogramTotal) -> Histogram,
        float: impl Fn(usize) -> f64,
        note: &mut dyn FnMut(Note<'_>),
    ) -> Cells {
        let mut cells = Cells::default();
        for (step, &seen) in self.seen.iter().enumerate() {
            let total = if seen & HISTOGRAM == 0 {
                None
            } else {
                self.histograms.remove(&step)
            };
            if let Some(total) = &total {
                total.notes().for_each(&mut *note);
            }
            if seen & FLOAT != 0 && seen & HISTOGRAM != 0 {
                note(Note::FloatsAndHistogramsAggregated);
            } else if seen & FLOAT != 0 {
                cells.push_float(step, float(step));
            } else if seen & INCOMPATIBLE == 0
                && let Some(total) = total
            {
                cells.push(step, Point::Histogram(Arc::new(histogram(total))));
            }
        }
        cells
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the aggregate is the same for every way of splitting the columns into two parts and joining them.
    fn check(op: AggregateOp, columns: &[&[f64]], expected: &[f64], expected_notes: &[&str]) {
        let steps = columns.iter().map(|column| column.len()).max().unwrap_or(0);
        let mut notes = Vec::new();
        let mut note = |note: Note<'_>| notes.push(note.text());
        let mut total_of = |columns: &[&[f64]]| {
            let mut accumulator = Accumulator::new(op, steps).unwrap();
            for column in columns {
                let mut cells = Cells::default();
                column
                    .iter()
                    .enumerate()
                    .for_each(|(step, &value)| cells.push_float(step, value));
                accumulator.add(op, &cells, &Labels::empty(), &mut note);
            }
            accumulator
        };
        for split in 0..columns.len() {
            let (first, later) = columns.split_at(split);
            let mut total = total_of(first);
            total.join(&total_of(later));
            let cells = total.finish(&mut |note| panic!("{note}"));
            let found: Vec<f64> = cells.floats().map(|(_, value)| value).collect();
            let same = |a: &f64, b: &f64| a == b || (a.is_nan() && b.is_nan());
            let all_same = found.len() == expected.len() && found.iter().zip(expected).all(|(a, b)| same(a, b));
            assert!(
                all_same,
                "{op} of {columns:?}, parted at {split}: {found:?}, expected {expected:?}"
            );
        }
        assert_eq!(notes, expected_notes);
    }

    #[test]
    fn float_aggregates_are_the_same_however_the_series_are_split_and_merged() {
        const NAN: f64 = f64::NAN;
        let columns: [&[f64]; 3] = [&[1.0, 1e100, NAN], &[2.0, 1.0, 2.0], &[6.0, -1e100]];
        check(AggregateOp::Sum, &columns, &[9.0, 1.0, NAN], &[]);
        check(AggregateOp::Avg, &columns, &[3.0, 1.0 / 3.0, NAN], &[]);
        check(AggregateOp::Count, &columns, &[3.0, 3.0, 2.0], &[]);
        check(AggregateOp::Group, &columns, &[1.0, 1.0, 1.0], &[]);
        check(AggregateOp::Max, &columns, &[6.0, 1e100, 2.0], &[]);
        check(AggregateOp::Min, &columns, &[1.0, -1e100, 2.0], &[]);
        check(AggregateOp::StdVar, &[&[1.0, NAN], &[3.0, 1.0]], &[1.0, NAN], &[]);
        check(AggregateOp::StdDev, &[&[1.0], &[5.0]], &[2.0], &[]);
        check(AggregateOp::StdDev, &[&[f64::INFINITY]], &[NAN], &[]);
        assert!(Accumulator::new(AggregateOp::Quantile, 1).is_none());
    }

    #[test]
    fn sum_of_floats_and_histograms_drops_the_step_with_a_warning() {
        let mut notes = Vec::new();
        let mut note = |note: Note<'_>| notes.push(note.text());
        let mut accumulator = Accumulator::new(AggregateOp::Sum, 2).unwrap();
        let (mut floats, mut histograms) = (Cells::default(), Cells::default());
        floats.push_float(0, 1.0);
        let one = Arc::new(Histogram {
            count: 1.0,
            ..Histogram::default()
        });
        (0..2).for_each(|step| histograms.push_histogram(step, one.clone()));
        for cells in [&floats, &histograms, &histograms] {
            accumulator.add(AggregateOp::Sum, cells, &Labels::empty(), &mut note);
        }
        let cells = accumulator.finish(&mut note);
        assert!(matches!(cells.at(0), Cell::Absent));
        assert!(matches!(cells.at(1), Cell::Histogram(total) if total.count == 2.0));
        assert_eq!(
            notes,
            ["PromQL warning: encountered a mix of histograms and floats for aggregation"]
        );
    }
}
