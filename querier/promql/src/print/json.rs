//! The syntax tree as JSON, in the format of `/api/v1/parse_query`, for tools that visualise or explain queries.

use crate::ast::{At, Binary, BinaryOp, Call, DurationExpr, DurationKind, Expr, Extension, Shift, VectorSelector};
use crate::format::float_f;
use serde_json::{Value, json};

/// Returns the syntax tree as JSON.
pub fn json(expr: &Expr) -> Value {
    match expr {
        Expr::Aggregate(node) => object([
            ("type", json!("aggregation")),
            ("op", json!(node.op.as_str())),
            ("expr", json(&node.expr)),
            ("param", node.param.as_ref().map(json).into()),
            ("grouping", json!(node.grouping)),
            ("without", json!(node.without)),
        ]),
        Expr::Binary(node) => binary(node),
        Expr::Call(node) => call(node),
        Expr::Matrix(node) => {
            let mut value = selector("matrixSelector", &node.selector);
            value["range"] = milliseconds(Some(&node.range));
            value["rangeExpr"] = duration_expr(Some(&node.range));
            value
        }
        Expr::Subquery(node) => {
            let mut value = object([
                ("type", json!("subquery")),
                ("expr", json(&node.expr)),
                ("range", milliseconds(Some(&node.range))),
                ("step", milliseconds(node.step.as_ref())),
                ("rangeExpr", duration_expr(Some(&node.range))),
                ("stepExpr", duration_expr(node.step.as_ref())),
            ]);
            shift(&node.shift, &mut value);
            value
        }
        Expr::Number(node) => json!({ "type": "numberLiteral", "val": float_f(node.value) }),
        Expr::Paren(node) => object([("type", json!("parenExpr")), ("expr", json(&node.expr))]),
        Expr::String(node) => json!({ "type": "stringLiteral", "val": node.value }),
        Expr::Unary(node) => {
            let op = if node.negative { BinaryOp::Sub } else { BinaryOp::Add };
            object([
                ("type", json!("unaryExpr")),
                ("op", json!(op.as_str())),
                ("expr", json(&node.expr)),
            ])
        }
        Expr::Vector(node) => selector("vectorSelector", node),
    }
}

/// Builds a JSON object by moving `members` into it. `json!` would copy each subtree once for every level above it.
fn object<const N: usize>(members: [(&str, Value); N]) -> Value {
    members.into_iter().collect()
}

fn binary(node: &Binary) -> Value {
    let matching = node.matching.as_ref().map(|matching| {
        json!({
            "card": matching.cardinality.as_str(),
            "labels": matching.labels,
            "on": matching.on,
            "include": matching.include,
            "fillValues": {
                "lhs": matching.fill_left.map(float_or_string),
                "rhs": matching.fill_right.map(float_or_string),
            },
        })
    });
    object([
        ("type", json!("binaryExpr")),
        ("op", json!(node.op.as_str())),
        ("lhs", json(&node.left)),
        ("rhs", json(&node.right)),
        ("matching", matching.into()),
        ("bool", json!(node.return_bool)),
    ])
}

/// Converts a float to JSON. Infinities and NaN become strings, because JSON numbers cannot represent them.
fn float_or_string(value: f64) -> Value {
    if value.is_finite() {
        json!(value)
    } else {
        json!(float_f(value))
    }
}

fn call(node: &Call) -> Value {
    let signature = node.function.signature();
    let function = json!({
                "name": node.function.as_str(),
                "argTypes": signature.args.iter().map(|arg| arg.as_str()).collect::<Vec<_>>(),
                "variadic": signature.variadic,
                "returnType": signature.returns.as_str(),
    });
    object([
        ("type", json!("call")),
        ("func", function),
        ("args", node.args.iter().map(json).collect()),
    ])
}

fn selector(kind: &str, node: &VectorSelector) -> Value {
    let matchers: Vec<Value> = node
        .matchers
        .iter()
        .map(|matcher| json!({ "name": &*matcher.name, "value": &*matcher.value, "type": matcher.op.as_str() }))
        .collect();
    let mut value = json!({
        "type": kind,
        "name": node.name.as_deref().unwrap_or(""),
        "matchers": matchers,
        "anchored": node.extension == Some(Extension::Anchored),
        "smoothed": node.extension == Some(Extension::Smoothed),
    });
    shift(&node.shift, &mut value);
    value
}

fn shift(shift: &Shift, value: &mut Value) {
    value["offset"] = milliseconds(shift.offset.as_ref());
    value["offsetExpr"] = duration_expr(shift.offset.as_ref());
    let (timestamp, start_or_end) = match shift.at {
        None => (Value::Null, Value::Null),
        Some(At::Time(at)) => (json!(at), Value::Null),
        Some(At::Start) => (Value::Null, json!("start")),
        Some(At::End) => (Value::Null, json!("end")),
    };
    value["timestamp"] = timestamp;
    value["startOrEnd"] = start_or_end;
}

/// Returns a duration in milliseconds. As in Prometheus, an absent or computed duration is 0.
fn milliseconds(duration: Option<&DurationExpr>) -> Value {
    json!(duration.and_then(DurationExpr::literal_ms).unwrap_or(0))
}

/// Returns the tree of a duration, or null if it is absent or a literal.
fn duration_expr(duration: Option<&DurationExpr>) -> Value {
    duration
        .filter(|duration| duration.literal_ms().is_none())
        .map_or(Value::Null, duration_tree)
}

fn duration_tree(duration: &DurationExpr) -> Value {
    let (op, left, right) = match &duration.kind {
        DurationKind::Number(number) => {
            let literal = json!({ "type": "numberLiteral", "val": float_f(number.value), "duration": number.duration });
            return match duration.parens {
                true => json!({ "type": "durationExpr", "op": "+", "lhs": null, "rhs": literal, "wrapped": true }),
                false => literal,
            };
        }
        DurationKind::Sign(false, operand) => return duration_tree(operand),
        DurationKind::Sign(true, operand) => ("-", None, Some(operand)),
        DurationKind::Binary(op, left, right) => (op.as_str(), Some(left), Some(right)),
        DurationKind::Step => ("step", None, None),
        DurationKind::Range => ("range", None, None),
        DurationKind::MinOf(left, right) => ("min_of", Some(left), Some(right)),
        DurationKind::MaxOf(left, right) => ("max_of", Some(left), Some(right)),
    };
    object([
        ("type", json!("durationExpr")),
        ("op", json!(op)),
        ("lhs", left.map(|left| duration_tree(left)).into()),
        ("rhs", right.map(|right| duration_tree(right)).into()),
        ("wrapped", json!(duration.parens)),
    ])
}
