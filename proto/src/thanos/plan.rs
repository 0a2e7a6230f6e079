//! Finds queries whose text differs from Thanos's plan. Thanos prints the text from the plan after it has removed
//! `sort(…)`, and does not put back the parentheses that went with it.

use serde::Deserialize;
use serde_json::value::RawValue;

const PRODUCT: u8 = 5;
const POWER: u8 = 6;

/// Whether an operand in the JSON `plan` needs parentheses and has none. `None` if the plan is nested too
/// deeply or its format is unknown.
pub(super) fn lacks_parentheses(plan: &[u8]) -> Option<bool> {
    serde_json::from_slice(plan).ok().map(|root: Printed| root.is_wrong)
}

#[derive(Deserialize)]
struct Node<'a> {
    r#type: &'a str,
    data: Option<&'a RawValue>,
    children: Option<Vec<Printed>>,
}

#[derive(Deserialize)]
struct Operator {
    #[serde(rename = "Op")]
    text: String,
}

/// How a node is printed. Parsing reduces each node to this, so a plan takes less memory than its text.
#[derive(Clone, Copy, Deserialize)]
#[serde(from = "Node")]
struct Printed {
    precedence: Option<u8>,
    is_negated: bool,
    is_wrong: bool,
}

impl From<Node<'_>> for Printed {
    fn from(node: Node<'_>) -> Self {
        let children = node.children.unwrap_or_default();
        // These nodes have no text of their own.
        if let ("step_invariant" | "check_duplicate", [only]) = (node.r#type, &children[..]) {
            return *only;
        }
        let operator =
            |kind: &str| serde_json::from_str::<Operator>(node.data.filter(|_| node.r#type == kind)?.get()).ok();
        let precedence = operator("binary").and_then(|operator| precedence(&operator.text));
        let is_negated = operator("unary").is_some_and(|operator| operator.text == "-");
        let is_below = |operand: &Self, least: u8| operand.precedence.is_some_and(|own| own < least);
        let is_wrong = match (precedence, &children[..]) {
            (Some(POWER), [left, right]) => left.is_negated || is_below(left, POWER + 1) || is_below(right, POWER),
            (Some(own), [left, right]) => is_below(left, own) || is_below(right, own + 1),
            (None, [operand]) => is_negated && is_below(operand, PRODUCT),
            _ => false,
        };
        // A unary sign adds no parentheses, so the node has the precedence of its operand.
        let precedence = match (node.r#type, &children[..]) {
            ("unary", [operand]) => operand.precedence,
            _ => precedence,
        };
        Self {
            precedence,
            is_negated,
            is_wrong: is_wrong || children.iter().any(|child| child.is_wrong),
        }
    }
}

fn precedence(operator: &str) -> Option<u8> {
    match operator {
        "or" => Some(1),
        "and" | "unless" => Some(2),
        "==" | "!=" | "<" | "<=" | ">" | ">=" => Some(3),
        "+" | "-" => Some(4),
        "*" | "/" | "%" | "atan2" | "bitand" | "bitor" | "bitxor" => Some(PRODUCT),
        "^" => Some(POWER),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn only_operands_that_need_parentheses_are_reported() {
        let x = || json!({"type": "vector_selector"});
        let binary = |a: Value, op: &str, b: Value| json!({"type": "binary", "data": {"Op": op}, "children": [a, b]});
        let minus = |a: Value| json!({"type": "unary", "data": {"Op": "-"}, "children": [a]});
        let within = |kind: &str, a: Value| json!({"type": kind, "children": [a]});
        let pair = |op| binary(x(), op, x());
        let negative = || json!({"type": "number_literal", "data": {"Val": -2}});
        for (plan, is_wrong) in [
            (binary(x(), "/", pair("/")), true),
            (binary(within("step_invariant", pair("+")), "*", x()), true),
            (within("aggregation", minus(pair("+"))), true),
            (binary(pair("^"), "^", x()), true),
            (binary(minus(x()), "^", x()), true),
            (binary(negative(), "^", x()), false),
            (binary(x(), "/", within("parens", pair("/"))), false),
            (binary(pair("-"), "-", pair("*")), false),
            (binary(x(), "^", pair("^")), false),
            (binary(x(), "^", minus(pair("^"))), false),
            (binary(negative(), "*", minus(x())), false),
            (binary(x(), "*", pair("unknown")), false),
            (
                binary(
                    json!({"type": "number_literal", "data": "9".repeat(1 << 20)}),
                    "/",
                    pair("/"),
                ),
                true,
            ),
            (binary(x(), "/", minus(pair("/"))), true),
        ] {
            assert_eq!(lacks_parentheses(plan.to_string().as_bytes()), Some(is_wrong), "{plan}");
        }
        let deep = (0..70).fold(x(), |sum, _| binary(sum, "+", x())).to_string();
        for unread in ["not JSON", "[1]", &deep] {
            assert_eq!(lacks_parentheses(unread.as_bytes()), None);
        }
    }
}
