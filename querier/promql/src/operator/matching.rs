//! Binary operators between two vectors, which pair series by their matching labels at each step.
//!
//! Match groups are computed once per series. Uniqueness is checked per step, and an ambiguous match at any step fails
//! the query.

use crate::{
    annotation::Note,
    ast::{BinaryOp, Cardinality, Matching, Span},
    operator::{
        Evaluator, PARALLEL_SERIES_CHUNK, Shared,
        binary::{drops_name, element},
        budget::Charge,
        column::{Cell, Cells, Column, Matrix, join_same_labels, same_metadata, without_metadata},
        free,
        scalar::arithmetic,
        signatures::{Signatures, is_matched, signatures},
    },
    plan::{Binary, Grid},
    query::{Cancel, QueryError},
    value::Point,
};
use hashbrown::HashMap;
use model::label::{Labels, METRIC_NAME};
use smallvec::SmallVec;
use std::sync::Arc;

/// The size of the results that a thread may produce before it charges them.
const UNCHARGED_BYTES_MAX: usize = 128 << 10;

/// Returns the subset of `labels` that takes part in matching.
fn matched_labels(matching: &Matching, labels: &Labels) -> Labels {
    labels.filtered(|name| is_matched(matching, name))
}

/// Returns the result labels for a matched pair of series.
fn result_labels(sides: &Sides<'_>, many: &Labels, one: &Labels) -> Labels {
    let matching = &sides.binary.matching;
    let mut labels = if sides.drops_names_now || drops_name(sides.binary.op) {
        without_metadata(many)
    } else {
        many.clone()
    };
    if matching.cardinality == Cardinality::OneToOne && (matching.on || !matching.labels.is_empty()) {
        let named = |name: &str| matching.labels.iter().any(|label| label == name);
        labels = if matching.on {
            labels.filtered(named)
        } else {
            labels.without(named)
        };
    }
    for name in &matching.include {
        let value = one.get(name);
        if labels.get(name) != value {
            labels = labels.with(name, value.unwrap_or(""));
        }
    }
    labels
}

/// A match group: the column indexes, on each side, that share their matching labels.
#[derive(Default)]
struct Group {
    many: SmallVec<[usize; 2]>,
    one: SmallVec<[usize; 2]>,
}

/// The two operands of a vector match. The "one" side is the right operand, except with `group_right`.
struct Sides<'a> {
    binary: &'a Binary,
    /// Whether this is a `bool` comparison without delayed name removal. Its results lose their metric names
    /// immediately, so they must differ in labels other than the name.
    drops_names_now: bool,
    many: &'a [Column],
    one: &'a [Column],
    groups: Vec<Group>,
    /// Match group of each column on the "many" side.
    many_groups: Vec<u32>,
    /// Match group of each column on the "one" side.
    one_groups: Vec<u32>,
    /// Fill value for a missing series on the "many" side.
    fill_many: Option<f64>,
    /// Fill value for a missing series on the "one" side.
    fill_one: Option<f64>,
    /// For each step, whether matching takes place: both sides have a value or, if a fill value is set, at least one
    /// side has.
    active: Vec<bool>,
}

/// A matching error and the step at which it occurs. The query reports the earliest one.
struct Ambiguity {
    step: usize,
    text: String,
}

impl Evaluator<'_> {
    pub(super) fn match_vectors(&mut self, binary: &Binary, span: Span, grid: Grid) -> Result<Matrix, QueryError> {
        let left = self.operand(&binary.left, grid)?;
        let right = self.operand(&binary.right, grid)?;
        let signatures = signatures(&binary.matching, &left, &right);
        let mut sides = Sides::new(binary, &left, &right, signatures, grid);
        sides.drops_names_now = binary.return_bool && !self.shared.settings.delayed_name_removal;
        if let Some(ambiguity) = sides.duplicates_on_side_one() {
            let earlier = sides
                .ambiguous_matches(self)?
                .filter(|other| other.step < ambiguity.step);
            return Err(QueryError::execution(earlier.unwrap_or(ambiguity).text));
        }
        if let Some(ambiguity) = sides.ambiguous_matches(self)? {
            return Err(QueryError::execution(ambiguity.text));
        }
        let many = Vec::from_iter(sides.many.iter().zip(&sides.many_groups));
        let parts = self.par_map_chunks(&many, PARALLEL_SERIES_CHUNK, |shared, many, scratch| {
            let mut working = shared.budget.empty_charge();
            let columns = sides.results((many, &[]), (shared.cancel, &mut working), &mut |note| {
                scratch.notes.add(note, span)
            })?;
            Ok((columns, working))
        })?;
        let (notes, mut working) = (&mut self.notes, self.shared.budget.empty_charge());
        let filled = sides.results((&[], sides.one), (self.shared.cancel, &mut working), &mut |note| {
            notes.add(note, span)
        })?;
        let mut columns = Vec::with_capacity(parts.iter().map(|(part, _)| part.len()).sum());
        for (part, charge) in parts {
            working.join(charge);
            columns.extend(part);
        }
        columns.extend(filled);
        if binary.return_bool && !sides.drops_names_now {
            columns.iter_mut().for_each(|column| column.drop_name = true);
        }
        let columns = join_same_labels(columns)?;
        [left, right].into_iter().filter_map(Arc::into_inner).for_each(free);
        drop(working);
        let (matrix, is_swapped) = (
            self.matrix(columns)?,
            binary.matching.cardinality == Cardinality::OneToMany,
        );
        self.note_relabeled(
            &matrix,
            if is_swapped {
                binary.right.span
            } else {
                binary.left.span
            },
        );
        Ok(matrix)
    }
}

impl<'a> Sides<'a> {
    fn new(binary: &'a Binary, left: &'a Matrix, right: &'a Matrix, signatures: Signatures, grid: Grid) -> Self {
        let Matching {
            fill_left,
            fill_right,
            cardinality,
            ..
        } = binary.matching;
        let swapped = cardinality == Cardinality::OneToMany;
        let mut groups: Vec<Group> = (0..signatures.count).map(|_| Group::default()).collect();
        let (many, one) = if swapped { (right, left) } else { (left, right) };
        let (many_groups, one_groups) = if swapped {
            (signatures.right, signatures.left)
        } else {
            (signatures.left, signatures.right)
        };
        let (fill_many, fill_one) = if swapped {
            (fill_right, fill_left)
        } else {
            (fill_left, fill_right)
        };
        many_groups
            .iter()
            .enumerate()
            .for_each(|(index, &group)| groups[group as usize].many.push(index));
        one_groups
            .iter()
            .enumerate()
            .for_each(|(index, &group)| groups[group as usize].one.push(index));
        let fills = fill_many.is_some() || fill_one.is_some();
        let present = (many.presence(grid.count), one.presence(grid.count));
        let active = present
            .0
            .iter()
            .zip(&present.1)
            .map(|(&many, &one)| if fills { many || one } else { many && one })
            .collect();
        let (many, one) = (&*many.columns, &*one.columns);
        Self {
            binary,
            drops_names_now: false,
            many,
            one,
            groups,
            many_groups,
            one_groups,
            fill_many,
            fill_one,
            active,
        }
    }

    /// Finds the first step at which two series on the "one" side have the same matching labels.
    fn duplicates_on_side_one(&self) -> Option<Ambiguity> {
        let groups = self.groups.iter().filter(|group| group.one.len() > 1);
        let overlaps = groups.filter_map(|group| first_overlap(self.one, &group.one, |_, step| self.active[step]));
        let (step, first, second) = overlaps.min_by_key(|(step, ..)| *step)?;
        let matching = &self.binary.matching;
        // Sort, so that the message does not depend on the order of the series.
        let mut pair = [&self.one[first].labels, &self.one[second].labels];
        pair.sort();
        let side = if matching.cardinality == Cardinality::OneToMany {
            "left"
        } else {
            "right"
        };
        let group = matched_labels(matching, pair[0]);
        let text = format!(
            "found duplicate series for the match group {group} on the {side} hand-side of the operation: [{}, {}]\
             ;many-to-many matching not allowed: matching labels must be unique on one side",
            pair[0], pair[1]
        );
        Some(Ambiguity { step, text })
    }

    /// Finds the first step at which several series on the "many" side match the same series on the "one" side although
    /// that is not allowed.
    ///
    /// A pair counts as a match even if a comparison filters it out, but not if its operands have incompatible types.
    fn ambiguous_matches(&self, evaluator: &mut Evaluator<'_>) -> Result<Option<Ambiguity>, QueryError> {
        let explicit = self.binary.matching.cardinality != Cardinality::OneToOne;
        // Series of one metric keep distinct labels, and so cannot be ambiguous, unless the join overwrites a label.
        let is_kept = |column: &Column| {
            let mut copied = self.binary.matching.include.iter();
            column.drop_name == self.many[0].drop_name && copied.all(|name| column.labels.get(name).is_none())
        };
        if explicit && same_metadata(self.many) && self.many.iter().all(is_kept) {
            return Ok(None);
        }
        let groups = Vec::from_iter(self.groups.iter().filter(|group| group.many.len() > 1));
        let steps = evaluator.par_map(&groups, |shared, &group, _| {
            let matched = self.matched_steps(group);
            let is_matched = |many: usize, step: usize| matched[step] && self.has_result(group, many, step);
            let step = if explicit {
                self.duplicate_results(group, shared)?
                    .filter_map(|same| first_overlap(self.many, &same, is_matched))
                    .map(|(step, ..)| step)
                    .min()
            } else {
                first_overlap(self.many, &group.many, is_matched).map(|(step, ..)| step)
            };
            Ok(step)
        })?;
        let text = if explicit {
            "multiple matches for labels: grouping labels must ensure unique matches"
        } else {
            "multiple matches for labels: many-to-one matching must be explicit (group_left/group_right)"
        };
        Ok(steps.into_iter().flatten().min().map(|step| Ambiguity {
            step,
            text: text.to_owned(),
        }))
    }

    /// Returns, for each step, whether the group's "one" side has a value or a fill value.
    fn matched_steps(&self, group: &Group) -> Vec<bool> {
        if self.fill_one.is_some() {
            return self.active.clone();
        }
        let mut matched = vec![false; self.active.len()];
        for (step, _) in group.one.iter().flat_map(|&index| self.one[index].cells.iter()) {
            matched[step] = true;
        }
        matched
    }

    /// Returns whether a series on the "many" side has a result at `step`, before any comparison filters it.
    fn has_result(&self, group: &Group, many: usize, step: usize) -> bool {
        let partners = group.one.iter().map(|&index| self.one[index].cells.at(step));
        let filled = self.fill_one.map(Cell::Float);
        let Some(one) = partners.into_iter().find(|cell| cell.is_present()).or(filled) else {
            return false;
        };
        let (left, right) = self.in_order(self.many[many].cells.at(step), one);
        element(self.binary.op, left, right, &mut |_| {}).is_some()
    }

    /// Reorders a pair of values from the "many" and "one" sides into `(left operand, right operand)`.
    fn in_order<'c>(&self, many: Cell<'c>, one: Cell<'c>) -> (Cell<'c>, Cell<'c>) {
        if self.is_swapped() { (one, many) } else { (many, one) }
    }

    /// Returns the sets of series on the "many" side that would get identical result labels.
    fn duplicate_results(
        &self,
        group: &Group,
        shared: &Shared<'_>,
    ) -> Result<impl Iterator<Item = Vec<usize>>, QueryError> {
        let one = group
            .one
            .first()
            .map_or_else(Labels::empty, |&index| self.one[index].labels.clone());
        let mut sets: HashMap<Labels, Vec<usize>, foldhash::fast::RandomState> = HashMap::default();
        let mut keys = shared.budget.empty_charge();
        for &index in &group.many {
            let labels = result_labels(self, &self.many[index].labels, &one);
            keys.grow_labels(labels.text_len())?;
            sets.entry(labels).or_default().push(index);
        }
        let same: Vec<_> = sets.into_values().filter(|set| set.len() > 1).collect();
        Ok(same.into_iter())
    }

    /// Computes the results for the series in `many`, each given with its match group. Then computes those for the
    /// series in `one`, using the fill value for the "many" side.
    fn results(
        &self,
        (many, one): (&[(&Column, &u32)], &[Column]),
        (cancel, working): (&Cancel, &mut Charge),
        note: &mut dyn FnMut(Note<'_>),
    ) -> Result<Vec<Column>, QueryError> {
        let (mut columns, mut counted, mut uncharged) = (Vec::with_capacity(many.len()), 0, 0);
        let mut charge = |columns: &[Column], uncharged_max: usize| {
            let new = &columns[std::mem::replace(&mut counted, columns.len())..];
            uncharged += new.iter().map(Column::bytes).sum::<usize>();
            if uncharged > uncharged_max {
                working.grow_working(std::mem::take(&mut uncharged))?;
            }
            cancel.check()
        };
        for &(many, &group) in many {
            charge(&columns, UNCHARGED_BYTES_MAX)?;
            let partners = &self.groups[group as usize].one;
            for (index, &partner) in partners.iter().enumerate() {
                if index > 0 {
                    charge(&columns, UNCHARGED_BYTES_MAX)?;
                }
                let one = &self.one[partner];
                if let Some(cells) = self.floats(&many.cells, &one.cells) {
                    columns.extend((!cells.is_empty()).then(|| Column {
                        labels: result_labels(self, &many.labels, &one.labels),
                        drop_name: self.drops_name(many, one),
                        cells,
                    }));
                    continue;
                }
                let (from, to) = (many.cells.steps(), one.cells.steps());
                let steps = from.start.max(to.start)..from.end.min(to.end);
                let pairs = steps.map(|step| (step, many.cells.at(step), one.cells.at(step)));
                columns.extend(self.column(
                    pairs,
                    || result_labels(self, &many.labels, &one.labels),
                    self.drops_name(many, one),
                    note,
                ));
            }
            if let Some(fill) = self.fill_one {
                let unmatched = many
                    .cells
                    .iter()
                    .filter(|(step, _)| !self.is_present(self.one, partners, *step));
                let pairs = unmatched.map(|(step, cell)| (step, cell, Cell::Float(fill)));
                let one = || matched_labels(&self.binary.matching, &many.labels);
                columns.extend(self.column(
                    pairs,
                    || result_labels(self, &many.labels, &one()),
                    many.drop_name,
                    note,
                ));
            }
        }
        charge(&columns, 0)?;
        let Some(fill) = self.fill_many else { return Ok(columns) };
        for (one, &group) in one.iter().zip(&self.one_groups) {
            charge(&columns, UNCHARGED_BYTES_MAX)?;
            let partners = &self.groups[group as usize].many;
            // If the matching series on the "many" side has an incompatible sample type, treat it as missing, so that
            // the fill value applies.
            let is_paired = |step| {
                partners
                    .iter()
                    .any(|&many| self.has_result(&self.groups[group as usize], many, step))
            };
            let unmatched = one.cells.iter().filter(|(step, _)| !is_paired(*step));
            let pairs = unmatched.map(|(step, cell)| (step, Cell::Float(fill), cell));
            let many = || matched_labels(&self.binary.matching, &one.labels);
            columns.extend(self.column(pairs, || result_labels(self, &many(), &one.labels), one.drop_name, note));
        }
        Ok(columns)
    }

    /// Fast path for an arithmetic operator on two series without histograms. Returns `None` in other cases.
    fn floats(&self, many: &Cells, one: &Cells) -> Option<Cells> {
        let op = self.binary.op;
        if !drops_name(op) || many.has_histograms() || one.has_histograms() {
            return None;
        }
        let (left, right) = if self.is_swapped() { (one, many) } else { (many, one) };
        // Each common operator gets its own loop, which vectorises.
        Some(match op {
            BinaryOp::Add => left.combine_floats(right, |left, right| left + right),
            BinaryOp::Sub => left.combine_floats(right, |left, right| left - right),
            BinaryOp::Mul => left.combine_floats(right, |left, right| left * right),
            BinaryOp::Div => left.combine_floats(right, |left, right| left / right),
            _ => left.combine_floats(right, |left, right| arithmetic(op, left, right)),
        })
    }

    /// Returns whether the result for a pair of series is marked for delayed name removal. The result inherits the mark
    /// from the series that supplies its metric name.
    fn drops_name(&self, many: &Column, one: &Column) -> bool {
        let is_of_one = self.binary.matching.include.iter().any(|name| name == METRIC_NAME);
        if is_of_one { one.drop_name } else { many.drop_name }
    }

    /// Returns whether the "many" side is the right operand.
    fn is_swapped(&self) -> bool {
        self.binary.matching.cardinality == Cardinality::OneToMany
    }

    fn is_present(&self, side: &[Column], partners: &[usize], step: usize) -> bool {
        partners.iter().any(|&index| side[index].cells.at(step).is_present())
    }

    /// Builds the result column for a pair of series from their `(step, many, one)` cells.
    fn column<'c>(
        &self,
        pairs: impl Iterator<Item = (usize, Cell<'c>, Cell<'c>)>,
        labels: impl FnOnce() -> Labels,
        drop_name: bool,
        note: &mut dyn FnMut(Note<'_>),
    ) -> Option<Column> {
        let mut cells = Cells::default();
        for (step, many, one) in pairs {
            let (left, right) = self.in_order(many, one);
            let Some((point, holds)) = element(self.binary.op, left, right, note) else {
                continue;
            };
            if self.binary.return_bool {
                cells.push(step, Point::Float(f64::from(u8::from(holds))));
            } else if holds {
                cells.push(step, point);
            }
        }
        (!cells.is_empty()).then(|| Column {
            labels: labels(),
            drop_name,
            cells,
        })
    }
}

/// Returns the first step at which two of the columns have a value, and their indexes. Considers only the `(column,
/// step)` pairs that `counts` accepts.
fn first_overlap(
    columns: &[Column],
    indexes: &[usize],
    counts: impl Fn(usize, usize) -> bool,
) -> Option<(usize, usize, usize)> {
    let mut owners: HashMap<usize, usize, foldhash::fast::RandomState> = HashMap::default();
    let mut first: Option<(usize, usize, usize)> = None;
    for &index in indexes {
        for (step, _) in columns[index].cells.iter().filter(|(step, _)| counts(index, *step)) {
            match owners.get(&step) {
                Some(&owner) if first.is_none_or(|(known, ..)| step < known) => first = Some((step, owner, index)),
                Some(_) => {}
                None => {
                    owners.insert(step, index);
                }
            }
        }
    }
    first
}
