//! Recognises expressions that are computed series by series from one selection.

use super::{Binary, Grid, Kind, Node, Yield, subquery_grid};
use crate::ast::{BinaryOp, Cardinality, Function, Matching, ValueType};

/// A binary operator that treats each series of one operand separately.
#[derive(Clone)]
pub(crate) struct Join<'a> {
    /// The other operand.
    pub(crate) side: &'a Node,
    pub(crate) matching: &'a Matching,
    pub(crate) op: BinaryOp,
    /// The operand that is treated series by series.
    inner: &'a Node,
}

/// An expression that can be evaluated for each series of its selection separately.
#[derive(Clone)]
pub(crate) struct Operand<'a> {
    /// Index in [`super::Plan::selections`].
    pub(crate) selection: usize,
    /// The steps at which the selector is evaluated. They differ from the expression's below a subquery.
    pub(crate) grid: Grid,
    /// The largest subexpression that only changes the values of each series, and its steps. Joins, label functions and
    /// histogram functions are applied on top of this base.
    pub(super) base: (&'a Node, Grid),
    /// Whether an `@` modifier makes all steps read the same samples.
    pub(super) is_pinned: bool,
    pub(super) drops_name: bool,
    /// Whether the expression rewrites or matches labels, so that series of different batches may collide.
    pub(crate) relabels: bool,
    /// Whether the expression combines the buckets of classic histograms, which must then be evaluated together.
    pub(crate) joins_buckets: bool,
    pub(crate) joins: Vec<Join<'a>>,
}

impl<'a> Operand<'a> {
    /// Analyses `node`, which is evaluated on `grid`. Returns `None` if `node` cannot be evaluated series by series,
    /// apart from supported joins and histogram functions.
    pub(super) fn of(mut node: &'a Node, grid: Grid) -> Option<Self> {
        let mut operand = Self {
            selection: 0,
            grid,
            base: (node, grid),
            is_pinned: false,
            drops_name: false,
            relabels: false,
            joins_buckets: false,
            joins: Vec::new(),
        };
        if let Kind::Binary(binary) = &node.kind
            && binary.is_default()
        {
            operand.relabels = true;
            node = operand.above_base(&binary.left);
        }
        let mut is_in_subquery = false;
        while operand.grid.count > 0 {
            node = match &node.kind {
                Kind::Instant(super::Instant { selection, shift, .. })
                | Kind::Window(super::Window { selection, shift, .. }) => {
                    operand.drops_name |= matches!(&node.kind, Kind::Instant(of) if of.yields != Yield::Value);
                    operand.is_pinned |= shift.at.is_some();
                    operand.selection = *selection;
                    return Some(operand);
                }
                Kind::Subquery(subquery) => {
                    let ends = subquery.shift.apply_span(operand.grid.span());
                    operand.grid = subquery_grid(ends, subquery.range_ms, subquery.step_ms);
                    operand.is_pinned |= subquery.shift.at.is_some();
                    is_in_subquery = true;
                    &subquery.inner
                }
                Kind::Plus(inner) => inner,
                Kind::Negate(inner) => {
                    operand.drops_name = true;
                    inner
                }
                Kind::Binary(binary) => operand.below_binary(binary, is_in_subquery)?,
                Kind::Call(call) => operand.below_call(call.function, &call.args)?,
                _ => return None,
            };
        }
        None
    }

    /// Returns the last of [`Self::joins`] if it matches the stored labels of the selected series by name, and drops
    /// the series without a match.
    pub(crate) fn filtering_join(&self) -> Option<&Join<'a>> {
        let join = self.joins.last()?;
        (std::ptr::eq(join.inner, self.base.0) && join.matching.on && join.op != BinaryOp::Unless).then_some(join)
    }

    /// Makes `inner` the base, because the operation applied to it does more than change values. Returns `inner`.
    fn above_base(&mut self, inner: &'a Node) -> &'a Node {
        self.base = (inner, self.grid);
        inner
    }

    fn below_binary(&mut self, binary: &'a Binary, is_in_subquery: bool) -> Option<&'a Node> {
        let inner = match binary.types {
            (ValueType::Vector, ValueType::Scalar) if is_constant(&binary.right) => &binary.left,
            (ValueType::Scalar, ValueType::Vector) if is_constant(&binary.left) => &binary.right,
            (ValueType::Vector, ValueType::Vector) if !self.joins_buckets && !is_in_subquery => {
                let ((inner, side), matching) = (binary.as_join()?, &binary.matching);
                self.joins.push(Join {
                    side,
                    matching,
                    op: binary.op,
                    inner,
                });
                self.relabels = true;
                return Some(self.above_base(inner));
            }
            _ => return None,
        };
        self.drops_name |= binary.return_bool || !binary.op.is_comparison();
        Some(inner)
    }

    fn below_call(&mut self, function: Function, args: &'a [Node]) -> Option<&'a Node> {
        use Function as F;
        let mut variable = args.iter().enumerate().filter(|(_, arg)| !is_constant(arg));
        let ((position, inner), None) = (variable.next()?, variable.next()) else {
            return None;
        };
        let of_series = |of: &ValueType| matches!(of, ValueType::Vector | ValueType::Matrix);
        if !function.signature().args.get(position).is_some_and(of_series) {
            return None;
        }
        match function {
            F::Absent | F::AbsentOverTime | F::Info | F::Scalar | F::HistogramQuantiles => None,
            F::Sort | F::SortDesc | F::SortByLabel | F::SortByLabelDesc => None,
            F::LabelReplace | F::LabelJoin => {
                let is_own_label = matches!(&args.get(1)?.kind, Kind::Text(target) if !target.value.starts_with("__"));
                self.relabels = true;
                // Below a histogram function, the new label could turn series from different batches into one
                // histogram.
                (is_own_label && !self.joins_buckets).then(|| self.above_base(inner))
            }
            F::HistogramQuantile | F::HistogramFraction => {
                (self.joins_buckets, self.drops_name) = (true, true);
                Some(self.above_base(inner))
            }
            F::LastOverTime | F::FirstOverTime => Some(inner),
            _ => {
                self.drops_name = true;
                Some(inner)
            }
        }
    }
}

impl Binary {
    /// Returns whether this is `… or vector(NUMBER)`.
    fn is_default(&self) -> bool {
        let right = match &self.right.kind {
            Kind::Invariant(inner) => &inner.kind,
            kind => kind,
        };
        let is_vector =
            matches!(right, Kind::Call(call) if call.function == Function::Vector && call.args.iter().all(is_constant));
        self.op == BinaryOp::Or && !self.matching.on && self.matching.labels.is_empty() && is_vector
    }

    /// If this operator can be evaluated in batches, returns the operand that is batched and the other operand.
    /// Comparisons are excluded, because a pair that a comparison filters out can still make a match ambiguous.
    fn as_join(&self) -> Option<(&Node, &Node)> {
        use BinaryOp as Op;
        let matching = &self.matching;
        let is_plain = matches!(self.op, Op::Add | Op::Sub | Op::Mul | Op::Div)
            && matching.fill_left.or(matching.fill_right).is_none()
            && !matching.include.iter().any(|name| name.starts_with("__"));
        match matching.cardinality {
            // Without `on`, the right operand is usually as large as the left, so batching would gain nothing.
            _ if matches!(self.op, Op::And | Op::Unless) && matching.on => Some((&self.left, &self.right)),
            Cardinality::ManyToOne if is_plain => Some((&self.left, &self.right)),
            Cardinality::OneToMany if is_plain => Some((&self.right, &self.left)),
            _ => None,
        }
    }
}

/// Returns whether a node is a string, or a scalar that depends on no series.
pub(super) fn is_constant(node: &Node) -> bool {
    match &node.kind {
        Kind::Number(_) | Kind::Text(_) => true,
        Kind::Call(call) => call.function == Function::Time,
        Kind::Invariant(inner) | Kind::Negate(inner) => is_constant(inner),
        Kind::Binary(binary) => is_constant(&binary.left) && is_constant(&binary.right),
        _ => false,
    }
}
