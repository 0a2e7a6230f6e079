//! Equivalent variants of an instant query. With every selector pinned to the original time by `@`, the query must
//! return the same result at any evaluation time.

use crate::ast::{At, DurationExpr, DurationKind, Expr, Function, ParserOptions, Shift};
use crate::parse::parse;
use model::time::Timestamp;

/// Returns the pinned expression paired with each time at which to evaluate it. Returns nothing if the result depends
/// on the evaluation time other than through selectors.
pub(super) fn pinned(text: &str, at: Timestamp) -> Vec<(String, Timestamp)> {
    // Skip an expression that does not parse; evaluating it as written reports the error.
    let Ok(mut expr) = parse(text, ParserOptions::ALL) else {
        return Vec::new();
    };
    let mut depends_on_time = false;
    pin(&mut expr, at, &mut depends_on_time);
    if depends_on_time || refers_to_query(&expr, false) {
        return Vec::new();
    }
    let text = expr.to_string();
    let times: &[Timestamp] = if at == 0 {
        &[-1000, 0, 1000]
    } else {
        &[-10 * at, 0, at / 5, at, 10 * at]
    };
    times.iter().map(|&time| (text.clone(), time)).collect()
}

/// Returns whether the result depends on the query's start, end or step, and so differs between an instant and a range
/// query.
pub(super) fn depends_on_query(text: &str) -> bool {
    parse(text, ParserOptions::ALL).is_ok_and(|expr| refers_to_query(&expr, true))
}

/// Adds an `@` modifier for the time `at` to every selector and subquery that has no fixed time. A subquery's contents
/// are left alone, since its modifier fixes their times. Sets `depends_on_time` if a function uses the evaluation time.
fn pin(expr: &mut Expr, at: Timestamp, depends_on_time: &mut bool) {
    match expr {
        Expr::Vector(selector) => return pin_shift(&mut selector.shift, at),
        Expr::Matrix(matrix) => return pin_shift(&mut matrix.selector.shift, at),
        Expr::Subquery(subquery) => return pin_shift(&mut subquery.shift, at),
        Expr::Call(call) => *depends_on_time |= call.function.depends_on_time(),
        Expr::Aggregate(_) | Expr::Binary(_) | Expr::Number(_) | Expr::Paren(_) | Expr::String(_) | Expr::Unary(_) => {}
    }
    for child in expr.children_mut() {
        pin(child, at, depends_on_time);
    }
}

/// Sets the `@` modifier to `at` unless it is already a fixed time. This also replaces `@ start()` and `@ end()`, which
/// equal the evaluation time in an instant query.
fn pin_shift(shift: &mut Shift, at: Timestamp) {
    if !matches!(shift.at, Some(At::Time(_))) {
        shift.at = Some(At::Time(at));
    }
}

/// Returns whether the expression uses the query's start, end or step. Duration expressions count only if `durations`
/// is set.
fn refers_to_query(expr: &Expr, durations: bool) -> bool {
    let mut found = false;
    let duration_refers = |duration: &DurationExpr| durations && duration_refers(duration);
    let shift_refers = |shift: &Shift| {
        matches!(shift.at, Some(At::Start | At::End)) || shift.offset.as_ref().is_some_and(duration_refers)
    };
    expr.walk(&mut |expr| {
        found |= match expr {
            Expr::Vector(selector) => shift_refers(&selector.shift),
            Expr::Matrix(matrix) => shift_refers(&matrix.selector.shift) || duration_refers(&matrix.range),
            Expr::Subquery(subquery) => {
                shift_refers(&subquery.shift)
                    || duration_refers(&subquery.range)
                    || subquery.step.as_ref().is_some_and(duration_refers)
            }
            Expr::Call(call) => {
                matches!(
                    call.function,
                    Function::Start | Function::End | Function::Step | Function::Range
                )
            }
            Expr::Aggregate(_)
            | Expr::Binary(_)
            | Expr::Number(_)
            | Expr::Paren(_)
            | Expr::String(_)
            | Expr::Unary(_) => false,
        };
    });
    found
}

fn duration_refers(duration: &DurationExpr) -> bool {
    match &duration.kind {
        DurationKind::Step | DurationKind::Range => true,
        DurationKind::Number(_) => false,
        DurationKind::Sign(_, inner) => duration_refers(inner),
        DurationKind::Binary(_, left, right) | DurationKind::MinOf(left, right) | DurationKind::MaxOf(left, right) => {
            duration_refers(left) || duration_refers(right)
        }
    }
}
