//! Every expression in Prometheus's test scripts parses, and its printed form parses to the same tree.

use crate::shared;

use promql::ast::{Expr, ParserOptions, VectorSelector};
use promql::parse::parse;
use promql::{print, script};

/// Returns the tree without spans and with sorted matchers. A name that needs quotes is printed as its matcher alone.
fn comparable(expr: Expr) -> Expr {
    let mut expr = expr.without_spans();
    expr.walk_mut(&mut |expr| {
        let selector: &mut VectorSelector = match expr {
            Expr::Vector(selector) => selector,
            Expr::Matrix(matrix) => &mut matrix.selector,
            _ => return,
        };
        selector.matchers.sort_by_key(|matcher| format!("{matcher:?}"));
        selector.name.take_if(|name| name.contains('.') || !name.is_ascii());
    });
    expr
}

#[test]
#[ignore = "needs NARTHEX_SHARED"]
fn script_expressions_round_trip_through_the_printer() {
    let mut count = 0;
    for (name, text) in shared::scripts() {
        for (line, expression, fails) in script::expressions(&text) {
            let expr = match parse(&expression, ParserOptions::ALL) {
                Ok(expr) => expr,
                Err(_) if fails => continue,
                Err(error) => panic!("{name}:{line}: {expression}: {error}"),
            };
            count += 1;
            for printed in [expr.to_string(), print::pretty(&expr)] {
                let again = parse(&printed, ParserOptions::ALL)
                    .unwrap_or_else(|error| panic!("{name}:{line}: {expression} printed as {printed}: {error}"));
                assert_eq!(again.to_string(), expr.to_string(), "{name}:{line}: {expression}");
                assert_eq!(
                    shape(&again),
                    shape(&expr),
                    "{name}:{line}: {expression} printed as {printed}"
                );
            }
            print::json(&expr);
        }
    }
    eprintln!("{count} expressions");
}

/// Returns the part of the tree that printing must preserve: everything except whether a literal was written as a
/// duration or a number.
fn shape(expr: &Expr) -> String {
    let text = format!("{:?}", comparable(expr.clone()));
    text.replace("duration: true", "duration: _")
        .replace("duration: false", "duration: _")
}
