//! Finds queries whose text differs from Thanos's plan. Thanos prints the text from the plan after it has removed
//! `sort(…)`, and does not put back the parentheses that went with it.

use serde_json::Value;

/// Larger plans are not checked, because parsing them is not charged to the query.
const PLAN_BYTES_MAX: usize = 256 << 10;

const PRODUCT: u8 = 5;
const POWER: u8 = 6;

/// Whether an operand in the JSON `plan` needs parentheses and has none. False if the format is unknown.
pub(super) fn lacks_parentheses(plan: &[u8]) -> bool {
    plan.len() <= PLAN_BYTES_MAX && serde_json::from_slice(plan).is_ok_and(|root| is_misprinted(&root))
}

fn is_misprinted(node: &Value) -> bool {
    let children = node["children"].as_array().map_or(&[][..], Vec::as_slice);
    let is_below = |operand, least| precedence(printed(operand)).is_some_and(|own| own < least);
    let is_wrong = match (precedence(node), children) {
        (Some(POWER), [left, right]) => {
            is_negated(printed(left)) || is_below(left, POWER + 1) || is_below(right, POWER)
        }
        (Some(own), [left, right]) => is_below(left, own) || is_below(right, own + 1),
        (None, [operand]) => is_negated(node) && is_below(operand, PRODUCT),
        _ => false,
    };
    is_wrong || children.iter().any(is_misprinted)
}

/// Skips the nodes that have no text of their own.
fn printed(node: &Value) -> &Value {
    match node["type"].as_str() {
        Some("step_invariant" | "check_duplicate") => printed(&node["children"][0]),
        _ => node,
    }
}

fn is_negated(node: &Value) -> bool {
    node["type"] == "unary" && node["data"]["Op"] == "-"
}

fn precedence(node: &Value) -> Option<u8> {
    match node["data"]["Op"].as_str().filter(|_| node["type"] == "binary")? {
        "or" => Some(1),
        "and" | "unless" => Some(2),
        "==" | "!=" | "<" | "<=" | ">" | ">=" => Some(3),
        "+" | "-" => Some(4),
        "*" | "/" | "%" | "atan2" => Some(PRODUCT),
        "^" => Some(POWER),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
            (json!([1]), false),
        ] {
            assert_eq!(lacks_parentheses(plan.to_string().as_bytes()), is_wrong, "{plan}");
        }
        assert!(!lacks_parentheses(b"not JSON"));
    }
}
