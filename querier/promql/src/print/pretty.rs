//! Multi-line formatting, as returned by `/api/v1/format_query`. An expression that fits stays on one line; a longer
//! one is split and its children are indented.

use super::{aggregate_head, binary_modifiers, has_signed_base, ordered_argument, subquery_suffix};
use crate::ast::Expr;
use std::fmt::{self, Display, Write};

/// Maximum length of an unbroken line, excluding indentation.
const LINE_BYTES_MAX: usize = 100;

const INDENT: &str = "  ";

/// Formats a query, breaking long expressions over several lines.
pub fn pretty(expr: &Expr) -> String {
    let mut out = String::new();
    // Writing to a `String` cannot fail.
    let _ = write_pretty(expr, 0, &mut out);
    out
}

fn write_pretty(expr: &Expr, level: usize, out: &mut String) -> fmt::Result {
    match expr {
        // Keep the sign next to its operand by removing the operand's indentation.
        Expr::Unary(node) => {
            indent(level, out);
            out.push(if node.negative { '-' } else { '+' });
            let start = out.len();
            write_pretty(&node.expr, level, out)?;
            let trimmed = out[start..].trim().to_owned();
            out.truncate(start);
            out.push_str(&trimmed);
            Ok(())
        }
        Expr::Subquery(node) if !fits(expr) => {
            write_pretty(&node.expr, level, out)?;
            subquery_suffix(node, out)
        }
        Expr::Subquery(_) => write!(out, "{expr}"),
        _ => {
            indent(level, out);
            if fits(expr) {
                write!(out, "{expr}")
            } else {
                write_multiline(expr, level, out)
            }
        }
    }
}

/// Writes an expression that is too long for one line. The caller has written the indentation.
fn write_multiline(expr: &Expr, level: usize, out: &mut String) -> fmt::Result {
    match expr {
        Expr::Aggregate(node) => {
            aggregate_head(node, out)?;
            out.push_str("(\n");
            if let Some(param) = &node.param {
                write_pretty(param, level + 1, out)?;
                out.push_str(",\n");
            }
            write_pretty(&node.expr, level + 1, out)?;
            close(level, out);
        }
        Expr::Binary(node) => {
            // Remove the indentation: the left operand writes its own, one level deeper.
            out.truncate(out.len() - level * INDENT.len());
            if has_signed_base(node) {
                indent(level + 1, out);
                write!(out, "({})", node.left)?;
            } else {
                write_pretty(&node.left, level + 1, out)?;
            }
            out.push('\n');
            indent(level, out);
            out.push_str(node.op.as_str());
            binary_modifiers(node, out)?;
            out.push('\n');
            write_pretty(&node.right, level + 1, out)?;
        }
        Expr::Call(node) if ordered_argument(node).is_some() => write!(out, "{expr}")?,
        Expr::Call(node) => {
            writeln!(out, "{}(", node.function)?;
            for (index, arg) in node.args.iter().enumerate() {
                out.push_str(if index > 0 { ",\n" } else { "" });
                write_pretty(arg, level + 1, out)?;
            }
            close(level, out);
        }
        Expr::Paren(node) => {
            out.push_str("(\n");
            write_pretty(&node.expr, level + 1, out)?;
            close(level, out);
        }
        Expr::Matrix(_) | Expr::Vector(_) | Expr::Number(_) | Expr::String(_) | Expr::Unary(_) | Expr::Subquery(_) => {
            write!(out, "{expr}")?
        }
    }
    Ok(())
}

fn close(level: usize, out: &mut String) {
    out.push('\n');
    indent(level, out);
    out.push(')');
}

fn indent(level: usize, out: &mut String) {
    out.push_str(&INDENT.repeat(level));
}

/// Returns whether the expression fits on one line. Printing stops at the limit, so this is cheap for large trees.
fn fits(expr: &impl Display) -> bool {
    struct Remaining(usize);

    impl Write for Remaining {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0 = self.0.checked_sub(text.len()).ok_or(fmt::Error)?;
            Ok(())
        }
    }

    write!(Remaining(LINE_BYTES_MAX), "{expr}").is_ok()
}
