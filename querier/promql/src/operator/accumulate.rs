//! What an aggregation knows about a group while its series come by, step by step.

use crate::{
    annotation::Note,
    ast::AggregateOp,
    function::over_time::{HistogramTotal, Mean},
    operator::{
        column::{Cell, Cells},
        encoding::{Reader, Writer},
        metric_name,
    },
    value::Point,
};
use hashbrown::{HashMap, hash_map::Entry};
use model::{
    cpu::on_this,
    histogram::{Histogram, arithmetic::IncompatibleSchemas, compensated::kahan_add},
    label::Labels,
};
use std::sync::Arc;

/// A group so far.
#[derive(Clone)]
pub(super) enum Accumulator {
    Sum(Totals, Sums),
    Mean(Totals, Vec<Mean>),
    /// Number of series, or else 1 where there are any.
    Count(Vec<u32>, bool),
    /// Greatest or else least value.
    Extreme(Vec<Option<f64>>, bool),
    /// Standard deviation or else variance.
    Spread(Vec<Spread>, bool),
}

/// What was met by step, and histograms that are added up.
#[derive(Clone)]
pub(super) struct Totals {
    met: Vec<u8>,
    histograms: HashMap<usize, HistogramTotal, foldhash::fast::RandomState>,
}

/// Sums of floats by step, and what they are too small to hold: columns, so that several steps are added at once.
#[derive(Clone)]
pub(super) struct Sums {
    sums: Vec<f64>,
    errors: Vec<f64>,
}

/// How far floats lie from their mean (Welford's method).
#[derive(Clone, Default)]
pub(super) struct Spread {
    count: f64,
    mean: f64,
    /// Sum of the squared distances.
    squares: f64,
}

const FLOAT: u8 = 1;
const HISTOGRAM: u8 = 2;
const INCOMPATIBLE: u8 = 4;

impl Accumulator {
    /// A group without series; `None` for aggregations that need all series at once.
    pub(super) fn new(op: AggregateOp, steps: usize) -> Option<Self> {
        Some(match op {
            AggregateOp::Sum => {
                // Zero is not neutral: added to a negative zero it makes a positive one.
                let (sums, errors) = (vec![-0.0; steps], vec![0.0; steps]);
                Self::Sum(Totals::new(steps), Sums { sums, errors })
            }
            AggregateOp::Avg => Self::Mean(Totals::new(steps), vec![Mean::new(0.0); steps]),
            AggregateOp::Count => Self::Count(vec![0; steps], true),
            AggregateOp::Group => Self::Count(vec![0; steps], false),
            AggregateOp::Max => Self::Extreme(vec![None; steps], true),
            AggregateOp::Min => Self::Extreme(vec![None; steps], false),
            AggregateOp::StdDev => Self::Spread(vec![Spread::default(); steps], true),
            AggregateOp::StdVar => Self::Spread(vec![Spread::default(); steps], false),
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
            Self::Sum(totals, sums) => on_this(
                #[inline(always)]
                || sums.add(cells, &mut totals.met),
            ),
            Self::Mean(totals, means) => {
                for (step, value) in cells.floats() {
                    if totals.met[step] & FLOAT == 0 {
                        totals.met[step] |= FLOAT;
                        means[step] = Mean::new(value);
                    } else {
                        means[step].add(value);
                    }
                }
            }
            Self::Count(counts, _) => on_this(
                #[inline(always)]
                || cells.count_into(counts),
            ),
            Self::Extreme(best, greatest) => {
                for (step, value) in cells.floats() {
                    keep_better(&mut best[step], value, *greatest);
                }
            }
            Self::Spread(spreads, _) => cells.floats().for_each(|(step, value)| spreads[step].add(value)),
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
            Self::Extreme(..) | Self::Spread(..) => note(Note::HistogramIgnored(op)),
        }
    }

    /// Adds what another made of the floats of later series.
    pub(super) fn join(&mut self, other: &Self) {
        match (self, other) {
            (Self::Sum(totals, sums), Self::Sum(others, more)) => {
                totals.meet(others);
                on_this(
                    #[inline(always)]
                    || sums.join(more),
                );
            }
            (Self::Mean(totals, means), Self::Mean(others, more)) => {
                for (step, mean) in more
                    .iter()
                    .enumerate()
                    .filter(|(step, _)| others.met[*step] & FLOAT != 0)
                {
                    if totals.met[step] & FLOAT == 0 {
                        means[step] = *mean;
                    } else {
                        means[step].join(mean);
                    }
                }
                totals.meet(others);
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
            (Self::Spread(spreads, _), Self::Spread(more, _)) => {
                spreads
                    .iter_mut()
                    .zip(more)
                    .for_each(|(spread, more)| spread.join(more));
            }
            _ => unreachable!("the groups of an aggregation are all of one kind"),
        }
    }

    /// Writes the state of each step, floats first; `None` if histograms did not add up.
    pub(super) fn encode(self, out: &mut Writer) -> Option<()> {
        if let Self::Sum(totals, _) | Self::Mean(totals, _) = &self {
            for &met in &totals.met {
                out.flag((met & INCOMPATIBLE == 0).then_some(met & FLOAT != 0)?);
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
            Self::Spread(spreads, _) => {
                let numbers = spreads.iter().flat_map(|of| [of.count, of.mean, of.squares]);
                numbers.for_each(|value| out.float(value));
            }
        }
        if let Self::Sum(totals, _) | Self::Mean(totals, _) = self {
            out.number(totals.histograms.len() as u64);
            for (step, total) in totals.histograms {
                let (sum, count, flags) = total.into_parts()?;
                out.number(step as u64);
                out.histogram(&sum);
                out.float(count);
                flags.into_iter().for_each(|flag| out.flag(flag));
            }
        }
        Some(())
    }

    /// Adds the histograms that follow what [`Self::decode`] has read; `None` also if they do not add up.
    pub(super) fn add_encoded_histograms(&mut self, input: &mut Reader<'_>) -> Option<()> {
        let (Self::Sum(totals, _) | Self::Mean(totals, _)) = self else {
            return Some(());
        };
        for _ in 0..input.number()? {
            let (step, sum, count) = (input.step(totals.met.len())?, input.histogram()?, input.float()?);
            let total = HistogramTotal::from_parts(sum, count, [input.flag()?, input.flag()?, input.flag()?]);
            totals.met[step] |= HISTOGRAM;
            match totals.histograms.entry(step) {
                Entry::Vacant(vacant) => drop(vacant.insert(total)),
                Entry::Occupied(mut known) => known.get_mut().join(total)?,
            }
        }
        Some(())
    }

    /// Replaces the floats of each step with what [`Self::encode`] wrote of the same kind of group.
    pub(super) fn decode(&mut self, input: &mut Reader<'_>) -> Option<()> {
        fn fill<T>(steps: &mut [T], mut read: impl FnMut() -> Option<T>) -> Option<()> {
            steps.iter_mut().try_for_each(|step| read().map(|value| *step = value))
        }
        if let Self::Sum(totals, _) | Self::Mean(totals, _) = self {
            fill(&mut totals.met, || Some(if input.flag()? { FLOAT } else { 0 }))?;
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
            Self::Spread(spreads, _) => fill(spreads, || {
                let (count, mean, squares) = (input.float()?, input.float()?, input.float()?);
                Some(Spread { count, mean, squares })
            }),
        }
    }

    /// The cells of the group.
    pub(super) fn finish(self, note: &mut dyn FnMut(Note<'_>)) -> Cells {
        match self {
            Self::Sum(totals, Sums { sums, errors }) => {
                totals.finish(HistogramTotal::sum, |step| sums[step] + errors[step], note)
            }
            Self::Mean(totals, means) => totals.finish(HistogramTotal::mean, |step| means[step].finish(), note),
            Self::Count(counts, number) => of_steps(counts, |count| {
                (count > 0).then(|| if number { f64::from(count) } else { 1.0 })
            }),
            Self::Extreme(best, _) => of_steps(best, |best| best),
            Self::Spread(spreads, root) => of_steps(spreads, |Spread { count, squares, .. }| {
                let variance = squares / count;
                (count > 0.0).then(|| if root { variance.sqrt() } else { variance })
            }),
        }
    }
}

fn of_steps<T>(steps: Vec<T>, value: impl Fn(T) -> Option<f64>) -> Cells {
    let mut cells = Cells::default();
    for (step, item) in steps.into_iter().enumerate() {
        if let Some(value) = value(item) {
            cells.push_float(step, value);
        }
    }
    cells
}

/// Keeps the greater or else the lesser of two values; any is better than NaN.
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

impl Spread {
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

    /// Adds all values of another (Chan's method).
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
    /// Adds the floats of a series, and marks the steps at which it has some.
    #[inline(always)]
    fn add(&mut self, cells: &Cells, met: &mut [u8]) {
        let steps = cells.steps();
        let (sums, errors) = (&mut self.sums[steps.clone()], &mut self.errors[steps.clone()]);
        let met = &mut met[steps];
        if let Some(values) = cells.plain_floats() {
            met.iter_mut().for_each(|met| *met |= FLOAT);
            for ((sum, error), value) in sums.iter_mut().zip(errors).zip(values) {
                kahan_add(*value, sum, error);
            }
            return;
        }
        for (((sum, error), met), value) in sums.iter_mut().zip(errors).zip(met).zip(cells.marked_floats()) {
            if let Some(value) = value {
                *met |= FLOAT;
                kahan_add(value, sum, error);
            }
        }
    }

    #[inline(always)]
    fn join(&mut self, other: &Self) {
        let columns = self.sums.iter_mut().zip(&mut self.errors);
        for ((sum, error), (more, lost)) in columns.zip(other.sums.iter().zip(&other.errors)) {
            kahan_add(*more, sum, error);
            *error += lost;
        }
    }
}

impl Totals {
    fn new(steps: usize) -> Self {
        Self {
            met: vec![0; steps],
            histograms: HashMap::default(),
        }
    }

    /// Marks the steps at which another met something.
    fn meet(&mut self, other: &Self) {
        self.met
            .iter_mut()
            .zip(&other.met)
            .for_each(|(met, other)| *met |= other);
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
            self.met[step] |= HISTOGRAM;
            if self.met[step] & INCOMPATIBLE != 0 {
                continue;
            }
            match self.histograms.entry(step) {
                Entry::Vacant(vacant) => {
                    vacant.insert(HistogramTotal::new(histogram));
                }
                Entry::Occupied(mut total) => {
                    if add(total.get_mut(), histogram).is_err() {
                        self.met[step] |= INCOMPATIBLE;
                        note(Note::ExponentialAndCustom(metric_name(labels).into()));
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
        for (step, &met) in self.met.iter().enumerate() {
            let total = if met & HISTOGRAM == 0 {
                None
            } else {
                self.histograms.remove(&step)
            };
            if let Some(total) = &total {
                total.notes().for_each(&mut *note);
            }
            if met & FLOAT != 0 && met & HISTOGRAM != 0 {
                note(Note::FloatsAndHistogramsAggregated);
            } else if met & FLOAT != 0 {
                cells.push_float(step, float(step));
            } else if met & INCOMPATIBLE == 0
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

    /// Aggregates the columns one after the other, and in two parts that are joined, whichever way they are parted.
    fn check(op: AggregateOp, columns: &[&[f64]], expected: &[f64], expected_notes: &[&str]) {
        let steps = columns.iter().map(|column| column.len()).max().unwrap_or(0);
        let mut notes = Vec::new();
        let mut note = |note: Note<'_>| notes.push(note.to_string());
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
    fn floats() {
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
    fn floats_and_histograms_do_not_add_up() {
        let mut notes = Vec::new();
        let mut note = |note: Note<'_>| notes.push(note.to_string());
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
