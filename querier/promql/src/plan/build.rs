//! Builds the plan from the syntax tree.

use super::{
    Aggregate, Binary, Call, Grid, Info, Instant, Kind, Node, Plan, PlanOptions, Selection, Shift, Subquery, TimeSpan,
    Window, Yield, needed, time::subquery_grid,
};
use crate::{
    ast::{self, AggregateOp, At, BinaryOp, DurationExpr, DurationTimes, Expr, Extension, Function, ValueType},
    query::QueryError,
};
use model::{
    label::METRIC_NAME,
    matcher::{MatchOp, Matcher},
    select::{Hints, Reading},
    time::{TimeRange, Timestamp},
};

/// The default info metric of `info()`.
const TARGET_INFO: &str = "target_info";

/// The regex that names of info metrics match by convention.
const INFO_PATTERN: &str = ".+_info";

pub(super) fn plan(expr: &Expr, grid: Grid, options: PlanOptions) -> Result<Plan, QueryError> {
    let span = grid.span();
    let step_ms = options.step_ms;
    // `end()` is the requested end time, even if the last step is earlier.
    let query = TimeSpan {
        first: span.first,
        last: options.end,
    };
    let durations = DurationTimes {
        step_ms,
        range_ms: query.last.saturating_sub(query.first),
    };
    let mut builder = Builder {
        query,
        durations,
        options,
        selections: Vec::new(),
    };
    let built = builder.build(
        expr,
        &Context {
            span,
            hints: Hints {
                step_ms,
                ..Hints::default()
            },
            stats: Stats::Full,
            one_metric: false,
        },
    )?;
    let value_type = expr.value_type();
    let root = match value_type {
        ValueType::Vector | ValueType::Scalar => built.into_node(false),
        ValueType::Matrix | ValueType::String => built.node,
    };
    Ok(Plan {
        root,
        value_type,
        grid,
        selections: builder.selections,
        delayed_name_removal: options.delayed_name_removal,
    })
}

struct Builder {
    /// Start and end of the query.
    query: TimeSpan,
    /// The values of `step()` and `range()`.
    durations: DurationTimes,
    options: PlanOptions,
    selections: Vec<Selection>,
}

/// The context that a subexpression inherits from its ancestors.
#[derive(Clone)]
struct Context {
    /// First and last evaluation time of the subexpression.
    span: TimeSpan,
    /// The hints that selectors in the subexpression pass to the source.
    hints: Hints,
    /// Which parts of histograms the ancestors need.
    stats: Stats,
    /// If set, loading only the labels listed in `hints` is valid only when all selected series belong to one metric.
    one_metric: bool,
}

impl Context {
    /// Returns hints that contain only the fields that apply to all descendants.
    fn inherited(&self) -> Hints {
        Hints {
            step_ms: self.hints.step_ms,
            lead_ms: self.hints.lead_ms,
            reading: self.hints.reading,
            needs_all_buckets: self.hints.needs_all_buckets,
            needs_all_bits: self.hints.needs_all_bits,
            ..Hints::default()
        }
    }
}

/// Which parts of histograms a query needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stats {
    /// Whole histograms are needed, unless a function further down the tree needs only count and sum.
    Full,
    /// Only count and sum.
    CountAndSum,
    /// A subquery needs the buckets, so no function further down the tree may reduce histograms to count and sum.
    NeedBuckets,
}

/// A planned node and whether it is step-invariant.
struct Built {
    node: Node,
    invariant: bool,
}

impl Built {
    /// Returns the node, wrapped in `Kind::Invariant` if it is step-invariant and its parent is not.
    fn into_node(self, parent_is_invariant: bool) -> Node {
        let trivial = matches!(
            self.node.kind,
            Kind::Number(_) | Kind::Text(_) | Kind::Window(_) | Kind::Subquery(_)
        );
        if parent_is_invariant || !self.invariant || trivial {
            return self.node;
        }
        Node {
            span: self.node.span,
            kind: Kind::Invariant(Box::new(self.node)),
        }
    }
}

impl Builder {
    fn build(&mut self, expr: &Expr, context: &Context) -> Result<Built, QueryError> {
        let span = expr.span();
        let (kind, invariant) = match expr {
            Expr::Number(number) => (Kind::Number(number.value), true),
            Expr::String(text) => (Kind::Text(text.clone()), true),
            Expr::Paren(paren) => return self.build(&paren.expr, context),
            Expr::Unary(unary) => {
                let mut context = context.clone();
                // Clear a `min` or `max` hint under a negation. For `max(-x)`, the hint would make a source return the
                // maxima of downsampled windows where the minima are needed.
                if unary.negative && matches!(context.hints.function.as_str(), "min" | "max") {
                    context.hints.function.clear();
                }
                let inner = self.build(&unary.expr, &context)?;
                match inner.node.kind {
                    _ if !unary.negative && expr.value_type() == ValueType::Vector => {
                        (Kind::Plus(Box::new(inner.node)), inner.invariant)
                    }
                    kind if !unary.negative => (kind, inner.invariant),
                    Kind::Number(value) => (Kind::Number(-value), true),
                    _ => (Kind::Negate(Box::new(inner.node)), inner.invariant),
                }
            }
            Expr::Vector(selector) => {
                let instant = self.instant(selector, context, Yield::Value)?;
                let invariant = instant.shift.at.is_some();
                (Kind::Instant(instant), invariant)
            }
            Expr::Matrix(selector) => {
                let window = self.window(selector, context)?;
                let invariant = window.shift.at.is_some();
                (Kind::Window(window), invariant)
            }
            Expr::Subquery(subquery) => self.subquery(subquery, context)?,
            Expr::Call(call) => self.call(call, context)?,
            Expr::Aggregate(aggregate) => self.aggregate(aggregate, context)?,
            Expr::Binary(binary) => self.binary(binary, context)?,
        };
        Ok(Built {
            node: Node { span, kind },
            invariant,
        })
    }

    fn instant(
        &mut self,
        selector: &ast::VectorSelector,
        context: &Context,
        yields: Yield,
    ) -> Result<Instant, QueryError> {
        let shift = self.shift(&selector.shift)?;
        // Ignore `smoothed` if the selector yields timestamps, because those come from real samples and are never
        // interpolated.
        let smoothed = selector.extension == Some(Extension::Smoothed) && yields == Yield::Value;
        let ends = shift.apply_span(context.span);
        let lookback = self.options.lookback_ms;
        let range = TimeRange::new(
            ends.first.saturating_sub(lookback).saturating_add(1),
            if smoothed {
                ends.last.saturating_add(lookback)
            } else {
                ends.last
            },
        );
        let mut context = context.clone();
        // Tell the source if only the newest sample is needed. That is not the case if histograms are reduced to count
        // and sum, because their reset hints are then derived from earlier samples.
        context.hints.newest_only = ends.first == ends.last && !smoothed && context.stats != Stats::CountAndSum;
        let selection = self.select(&selector.matchers, range, &context);
        Ok(Instant {
            selection,
            shift,
            smoothed,
            yields,
            matchers: selector.matchers.clone(),
        })
    }

    fn window(&mut self, matrix: &ast::MatrixSelector, context: &Context) -> Result<Window, QueryError> {
        let selector = &matrix.selector;
        let shift = self.shift(&selector.shift)?;
        let range_ms = self.duration(&matrix.range)?;
        let ends = shift.apply_span(context.span);
        let open = ends.first.saturating_sub(range_ms);
        let lookback = self.options.lookback_ms;
        let (before, after) = match selector.extension {
            None => (0, 0),
            Some(Extension::Anchored) => (lookback, 0),
            Some(Extension::Smoothed) => (lookback, lookback),
        };
        let range = TimeRange::new(
            open.saturating_sub(before).saturating_add(1),
            ends.last.saturating_add(after),
        );
        let mut context = context.clone();
        context.hints.range_ms = range_ms;
        let selection = self.select(&selector.matchers, range, &context);
        let matchers = selector.matchers.clone();
        Ok(Window {
            selection,
            shift,
            range_ms,
            extension: selector.extension,
            matchers,
        })
    }

    /// Returns the index of the selection, reusing an identical one so that it is loaded once.
    fn select(&mut self, matchers: &[Matcher], range: TimeRange, context: &Context) -> usize {
        let stats_only = context.stats == Stats::CountAndSum;
        let same = |known: &Selection| {
            known.matchers == matchers
                && known.range == range
                && known.stats_only == stats_only
                && known.hints == context.hints
                && known.one_metric == context.one_metric
        };
        if let Some(index) = self.selections.iter().position(same) {
            return index;
        }
        self.selections.push(Selection {
            matchers: matchers.to_vec(),
            range,
            hints: context.hints.clone(),
            stats_only,
            one_metric: context.one_metric,
        });
        self.selections.len() - 1
    }

    fn subquery(&mut self, subquery: &ast::Subquery, context: &Context) -> Result<(Kind, bool), QueryError> {
        let shift = self.shift(&subquery.shift)?;
        let range_ms = self.duration(&subquery.range)?;
        let step_ms = match &subquery.step {
            Some(step) => self.duration(step)?,
            None => self.options.subquery_step_ms,
        };
        if step_ms <= 0 {
            return Err(QueryError::execution("zero or negative subquery step is not allowed"));
        }
        let ends = shift.apply_span(context.span);
        let grid = subquery_grid(ends, range_ms, step_ms);
        // A subquery with `@` does not depend on the timing of its ancestors, so it does not inherit their `lead_ms`.
        let lead_before = if shift.at.is_some() { 0 } else { context.hints.lead_ms };
        let own_lead = grid.start.saturating_sub(ends.first.saturating_sub(range_ms));
        let inner = self.build(
            &subquery.expr,
            &Context {
                span: grid.span(),
                hints: Hints {
                    step_ms,
                    lead_ms: lead_before.saturating_add(own_lead),
                    ..context.inherited()
                },
                stats: Stats::NeedBuckets,
                one_metric: false,
            },
        )?;
        let inner = inner.into_node(false);
        Ok((
            Kind::Subquery(Box::new(Subquery {
                inner,
                shift,
                range_ms,
                step_ms,
            })),
            shift.at.is_some(),
        ))
    }

    fn call(&mut self, call: &ast::Call, context: &Context) -> Result<(Kind, bool), QueryError> {
        let function = call.function;
        if function == Function::Info {
            return self.info(call, context);
        }
        if let Some(direct) = self.time_of_sample(call, context)? {
            return Ok(direct);
        }
        let joins_buckets = matches!(
            function,
            Function::HistogramQuantile | Function::HistogramQuantiles | Function::HistogramFraction
        );
        let inner = Context {
            span: context.span,
            hints: Hints {
                function: function.as_str().to_owned(),
                reading: reading_below(function, context.hints.reading),
                needs_all_buckets: joins_buckets || context.hints.needs_all_buckets,
                ..context.inherited()
            },
            stats: stats_below(function, context.stats),
            one_metric: false,
        };
        // The labels needed by an enclosing aggregation apply only to the range vector argument, not to parameters.
        let mut windows = inner.clone();
        windows.hints.labels.clone_from(&context.hints.labels);
        windows.one_metric = context.one_metric;
        let build = |arg: &Expr| match arg.unwrap_parens() {
            Expr::Matrix(_) => self.build(arg, &windows),
            _ => self.build(arg, &inner),
        };
        let built = call.args.iter().map(build).collect::<Result<Vec<_>, _>>()?;
        let invariant = !function.depends_on_time() && built.iter().all(|arg| arg.invariant);
        let args = built.into_iter().map(|arg| arg.into_node(invariant)).collect();
        let kind = match function {
            // Functions that depend only on the query's time range fold to constants.
            Function::Start => Kind::Number(seconds(self.query.first)),
            Function::End => Kind::Number(seconds(self.query.last)),
            Function::Step => Kind::Number(seconds(self.durations.step_ms)),
            Function::Range => Kind::Number(seconds(self.durations.range_ms)),
            Function::Pi => Kind::Number(std::f64::consts::PI),
            _ => Kind::Call(Call { function, args }),
        };
        let invariant = invariant || matches!(kind, Kind::Number(_));
        Ok((kind, invariant))
    }

    /// Plans `timestamp` or `start_timestamp` applied directly to a selector, which returns the sample's time instead
    /// of the evaluation time.
    fn time_of_sample(&mut self, call: &ast::Call, context: &Context) -> Result<Option<(Kind, bool)>, QueryError> {
        let yields = match call.function {
            Function::Timestamp => Yield::Timestamp,
            Function::StartTimestamp => Yield::Start,
            _ => return Ok(None),
        };
        let Some(Expr::Vector(selector)) = call.args.first().map(Expr::unwrap_parens) else {
            return Ok(None);
        };
        let mut context = context.clone();
        context.hints.function = call.function.as_str().to_owned();
        let instant = self.instant(selector, &context, yields)?;
        let invariant = instant.shift.at.is_some();
        Ok(Some((Kind::Instant(instant), invariant)))
    }

    fn info(&mut self, call: &ast::Call, context: &Context) -> Result<(Kind, bool), QueryError> {
        let [base, rest @ ..] = call.args.as_slice() else {
            return Err(QueryError::Internal("info() without an argument".into()));
        };
        let matchers = match rest.first().map(Expr::unwrap_parens) {
            Some(Expr::Vector(selector)) => selector.matchers.clone(),
            _ => Vec::new(),
        };
        let (mut names, data): (Vec<_>, Vec<_>) =
            matchers.into_iter().partition(|matcher| &*matcher.name == METRIC_NAME);
        if names.is_empty() {
            names.push(Matcher::equal(METRIC_NAME, TARGET_INFO));
        } else if !names
            .iter()
            .any(|matcher| matches!(matcher.op, MatchOp::Equal | MatchOp::Regex))
        {
            // With only negative name matchers, restrict the selection to names that look like info metrics.
            let looks_like_info = Matcher::new(MatchOp::Regex, METRIC_NAME, INFO_PATTERN);
            names.push(looks_like_info.map_err(|error| QueryError::Internal(error.to_string()))?);
        }
        let built = self.build(base, context)?;
        // If the parts of the input are from different times, the info series are those of the evaluation time.
        let mut shifts = Vec::new();
        self.collect_shifts(base, Shift::default(), &mut shifts)?;
        shifts.dedup();
        let shift = if let [only] = shifts[..] {
            only
        } else {
            Shift::default()
        };
        let span = shift.apply_span(context.span);
        let range = TimeRange::new(
            span.first.saturating_sub(self.options.lookback_ms).saturating_add(1),
            span.last,
        );
        let mut context = context.clone();
        (context.hints.function, context.hints.reading) = (Function::Info.as_str().to_owned(), Reading::Values);
        let info_matchers: Vec<_> = names.iter().chain(&data).cloned().collect();
        let selection = self.select(&info_matchers, range, &context);
        let invariant = built.invariant && shift.at.is_some();
        let base = built.into_node(invariant);
        Ok((
            Kind::Info(Box::new(Info {
                base,
                selection,
                shift,
                names,
                data,
            })),
            invariant,
        ))
    }

    /// Adds to `shifts` the time of each source of the series of `expr`, which subqueries have shifted by `outer`.
    fn collect_shifts(&self, expr: &Expr, mut outer: Shift, shifts: &mut Vec<Shift>) -> Result<(), QueryError> {
        match expr {
            _ if !matches!(expr.value_type(), ValueType::Vector | ValueType::Matrix) => return Ok(()),
            Expr::Call(call) if call.function == Function::Info => {
                return self.collect_shifts(&call.args[0], outer, shifts);
            }
            Expr::Vector(selector) => shifts.push(outer.then(self.shift(&selector.shift)?)),
            Expr::Matrix(matrix) => shifts.push(outer.then(self.shift(&matrix.selector.shift)?)),
            _ => {
                if let Expr::Subquery(subquery) = expr {
                    outer = outer.then(self.shift(&subquery.shift)?);
                }
                let known = shifts.len();
                (expr.children()).try_for_each(|child| self.collect_shifts(child, outer, shifts))?;
                // Without a selector, as in `vector(1)`, the series are from the evaluation time.
                shifts.extend((shifts.len() == known).then(Shift::default));
            }
        }
        Ok(())
    }

    fn aggregate(&mut self, aggregate: &ast::Aggregate, context: &Context) -> Result<(Kind, bool), QueryError> {
        let mut inner_context = context.clone();
        inner_context.hints = Hints {
            function: aggregate.op.as_str().to_owned(),
            grouping: aggregate.grouping.clone(),
            by: !aggregate.without,
            ..context.inherited()
        };
        let needed = needed::labels(aggregate, self.options.delayed_name_removal);
        inner_context.one_metric = needed.as_ref().is_some_and(|needed| needed.one_metric);
        inner_context.hints.labels = needed.map(|needed| needed.names);
        if aggregate.op == AggregateOp::CountValues && inner_context.stats == Stats::CountAndSum {
            inner_context.stats = Stats::Full;
        }
        let param = aggregate
            .param
            .as_ref()
            .map(|param| self.build(param, context))
            .transpose()?;
        let inner = self.build(&aggregate.expr, &inner_context)?;
        let invariant = inner.invariant && param.as_ref().is_none_or(|param| param.invariant);
        let kind = Kind::Aggregate(Box::new(Aggregate {
            op: aggregate.op,
            inner: inner.into_node(invariant),
            param: param.map(|param| param.into_node(invariant)),
            grouping: aggregate.grouping.clone(),
            without: aggregate.without,
        }));
        Ok((kind, invariant))
    }

    fn binary(&mut self, binary: &ast::Binary, context: &Context) -> Result<(Kind, bool), QueryError> {
        let mut context = context.clone();
        context.hints = context.inherited();
        context.hints.needs_all_bits |= binary.op.is_bitwise();
        if context.stats == Stats::CountAndSum {
            // Read whole histograms below a binary operator: an operand may count bucket changes, and annotations on
            // the result depend on both operands' bucket bounds.
            context.stats = Stats::Full;
        }
        let left = self.build(&binary.left, &context)?;
        // The right side of a filter or a quotient is no part of a counter on the left.
        let is_term = matches!(binary.op, BinaryOp::Add | BinaryOp::Sub | BinaryOp::Mul | BinaryOp::Or);
        if !is_term && binary.left.value_type() == ValueType::Vector {
            context.hints.reading = Reading::Values;
        }
        let right = self.build(&binary.right, &context)?;
        let invariant = left.invariant && right.invariant;
        let kind = Kind::Binary(Box::new(Binary {
            op: binary.op,
            left: left.into_node(invariant),
            right: right.into_node(invariant),
            types: (binary.left.value_type(), binary.right.value_type()),
            return_bool: binary.return_bool,
            matching: binary.matching.clone().unwrap_or_default(),
        }));
        Ok((kind, invariant))
    }

    fn shift(&self, shift: &ast::Shift) -> Result<Shift, QueryError> {
        let offset_ms = match &shift.offset {
            Some(offset) => offset
                .resolve(self.durations)
                .map_err(|error| QueryError::Parse(error.to_string().into()))?,
            None => 0,
        };
        let at = shift.at.map(|at| match at {
            At::Time(time) => time,
            At::Start => self.query.first,
            At::End => self.query.last,
        });
        Ok(Shift { at, offset_ms })
    }

    fn duration(&self, duration: &DurationExpr) -> Result<i64, QueryError> {
        duration
            .resolve_positive(self.durations)
            .map_err(|error| QueryError::Parse(error.to_string().into()))
    }
}

/// Returns whether the arguments of `function` are counters, given what its result is read as.
fn reading_below(function: Function, above: Reading) -> Reading {
    match Reading::of(function.as_str()) {
        Reading::Values if function != Function::Scalar => above,
        own => own,
    }
}

/// Returns which parts of histograms the arguments of `function` need, given what its ancestors need.
///
/// Inside a subquery, buckets are always needed, because resets can be detected only by comparing the samples at its
/// steps.
fn stats_below(function: Function, above: Stats) -> Stats {
    match (function, above) {
        (_, Stats::NeedBuckets) => Stats::NeedBuckets,
        (Function::HistogramCount | Function::HistogramSum | Function::HistogramAvg, _) => Stats::CountAndSum,
        (Function::HistogramQuantile | Function::HistogramQuantiles | Function::HistogramFraction, _) => Stats::Full,
        (Function::HistogramStddev | Function::HistogramStdvar, _) => Stats::Full,
        (_, above) => above,
    }
}

fn seconds(milliseconds: Timestamp) -> f64 {
    milliseconds as f64 / 1000.0
}
