//! Parser tests: accepted syntax, spans and error messages.

mod errors;

use super::*;
use crate::ast::{At, BinaryOp, DurationExpr, Extension, ValueType};

#[track_caller]
fn parse_ok(text: &str) -> Expr {
    parse(text, ParserOptions::ALL).unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// Prints the tree with every operation in square brackets.
fn brackets(expr: &Expr) -> String {
    match expr {
        Expr::Binary(node) => format!("[{} {} {}]", brackets(&node.left), node.op, brackets(&node.right)),
        Expr::Unary(node) => format!("[{}{}]", if node.negative { '-' } else { '+' }, brackets(&node.expr)),
        Expr::Paren(node) => format!("({})", brackets(&node.expr)),
        other => other.to_string(),
    }
}

#[test]
fn operators_follow_precedence_and_associativity() {
    for (text, expected) in [
        ("a + b * c ^ d", "[a + [b * [c ^ d]]]"),
        ("a ^ b ^ c", "[a ^ [b ^ c]]"),
        ("a - b - c", "[[a - b] - c]"),
        ("-a ^ b", "[-[a ^ b]]"),
        ("-a * b", "[[-a] * b]"),
        ("a ^ -b ^ c", "[a ^ [-[b ^ c]]]"),
        ("a ^ -b * c", "[[a ^ [-b]] * c]"),
        ("-1 ^ 2", "[-[1 ^ 2]]"),
        ("- -1", "1"),
        ("a or b and c == d + e", "[a or [b and [c == [d + e]]]]"),
        ("a and b unless c", "[[a and b] unless c]"),
        ("a atan2 b * c % d", "[[[a atan2 b] * c] % d]"),
        ("h </ 2 + 1", "[h </ [2 + 1]]"),
        ("a == bool b > c", "[[a == b] > c]"),
        ("a * on(x) group_left(y) b", "[a * b]"),
        ("-x offset 5m", "[-x offset 5m]"),
        ("x offset 5m + 2", "[x offset 5m + 2]"),
        ("x offset -5m ^ 2", "[x offset -5m ^ 2]"),
    ] {
        assert_eq!(brackets(&parse_ok(text)), expected, "{text}");
    }
}

#[test]
fn braces_may_contain_several_metric_name_matchers() {
    for text in [
        "{__name__=~\"a.*\",__name__!=\"ab\"}",
        "{\"a\",__name__!=\"b\"}",
        "{__name__=\"a\",\"b\"}",
    ] {
        parse_ok(text);
    }
}

#[test]
fn keywords_are_valid_metric_and_label_names() {
    for name in [
        "sum",
        "count_values",
        "by",
        "without",
        "offset",
        "and",
        "or",
        "unless",
        "start",
        "end",
        "step",
        "range",
        "fill",
        "fill_left",
        "anchored",
        "smoothed",
        "limitk",
        "min_of",
        "rate",
        "a:b",
        ":a",
    ] {
        let Expr::Vector(selector) = parse_ok(name) else {
            panic!("{name} is no selector")
        };
        assert_eq!(selector.name.as_deref(), Some(name));
        parse_ok(&format!("{name}{{{}=\"x\"}} + {name}", name.replace(':', "_")));
        parse_ok(&format!("rate({name}[5m] offset 1m)"));
    }
    for label in [
        "bool",
        "on",
        "ignoring",
        "group_left",
        "by",
        "sum",
        "and",
        "atan2",
        "offset",
        "start",
        "inf",
    ] {
        parse_ok(&format!("{{{label}=\"x\"}}"));
        if label != "inf" {
            parse_ok(&format!("sum by ({label},) (x) + on ({label}) group_left ({label}_) y"));
        }
    }
    assert!(matches!(parse_ok("sum{a=\"b\"}"), Expr::Vector(_)));
    assert!(matches!(parse_ok("a + fill"), Expr::Binary(_)));
}

#[test]
fn quoted_names_may_contain_any_utf8() {
    let Expr::Vector(selector) = parse_ok("{\"my.metric\", 'a b'!~\"c\", d=\"\"}") else {
        panic!("no selector")
    };
    let matchers: Vec<String> = selector.matchers.iter().map(|matcher| format!("{matcher:?}")).collect();
    assert_eq!(matchers, ["__name__=\"my.metric\"", "a b!~\"c\"", "d=\"\""]);
    let Expr::Aggregate(sum) = parse_ok("sum by (\"a.b\", `ü`) (x)") else {
        panic!("no aggregation")
    };
    assert_eq!(sum.grouping, ["a.b", "ü"]);
}

#[test]
fn modifiers_are_accepted_in_any_order() {
    for text in [
        "x[5m] offset 1m @ 10 anchored",
        "x[5m] anchored @ 10 offset 1m",
        "x anchored [5m] @ 10 offset 60",
    ] {
        let Expr::Matrix(matrix) = parse_ok(text) else {
            panic!("{text} is no range selector")
        };
        assert_eq!(matrix.selector.shift.at, Some(At::Time(10_000)));
        assert_eq!(
            matrix.selector.shift.offset.as_ref().and_then(DurationExpr::literal_ms),
            Some(60_000)
        );
        assert_eq!(matrix.selector.extension, Some(Extension::Anchored));
        assert_eq!(matrix.range.literal_ms(), Some(300_000));
    }
    let Expr::Subquery(subquery) = parse_ok("(a + b)[1h:] @ end() offset -1m") else {
        panic!("no subquery")
    };
    assert_eq!(subquery.shift.at, Some(At::End));
    assert!(subquery.step.is_none());
}

#[test]
fn numbers_and_durations_are_interchangeable() {
    let Expr::Number(number) = parse_ok("1h30m") else {
        panic!("no number")
    };
    assert_eq!((number.value, number.duration), (5400.0, true));
    let Expr::Matrix(matrix) = parse_ok("x[1.5]") else {
        panic!("no range selector")
    };
    assert_eq!(matrix.range.literal_ms(), Some(1500));
    parse_ok("x[0x1F]");
    parse_ok("x @ 1_000");
    parse_ok("x @ -100s");
    parse_ok("x[30m+0s]");
    parse_ok("x offset 0s");
}

#[test]
fn every_node_records_its_span() {
    let text = "sum by (a) (\n  rate(x{b=\"c\"}[5m] offset 1m)\n) * -y @ 5 + \"s\"[1h:2m]";
    let text = text.replace(" + \"s\"[1h:2m]", " > (z)[1h:2m]");
    // The last operand is invalid, so first parse the query without it.
    let valid_text = text.split(" > ").next().unwrap();
    let Expr::Binary(product) = parse_ok(valid_text) else {
        panic!("no product")
    };
    let at = |span: Span| &valid_text[span.start as usize..span.end as usize];
    assert_eq!(at(product.span), valid_text);
    assert_eq!(at(product.op_span), "*");
    assert_eq!(at(product.right.span()), "-y @ 5");
    let Expr::Aggregate(sum) = &product.left else {
        panic!("no sum")
    };
    assert!(at(sum.span).starts_with("sum by") && at(sum.span).ends_with("\n)"));
    assert_eq!(at(sum.expr.span()), "rate(x{b=\"c\"}[5m] offset 1m)");
    assert_eq!(sum.expr.span().line_col(valid_text), (2, 3));
    let Expr::Call(rate) = &sum.expr else { panic!("no call") };
    assert_eq!(at(rate.args[0].span()), "x{b=\"c\"}[5m] offset 1m");
    let error = parse(&text, ParserOptions::ALL).unwrap_err();
    assert_eq!(
        error.to_string(),
        "3:14: parse error: binary expression must contain only scalar and instant vector types"
    );
}

#[test]
fn vector_matching_clause_is_kept_only_if_both_operands_are_vectors() {
    let Expr::Binary(node) = parse_ok("a + on(x) fill_left(-1) fill_right(Inf) b") else {
        panic!("no sum")
    };
    let matching = node.matching.unwrap();
    assert_eq!(
        (matching.fill_left, matching.fill_right),
        (Some(-1.0), Some(f64::INFINITY))
    );
    let Expr::Binary(node) = parse_ok("a + on() 1") else {
        panic!("no sum")
    };
    assert!(node.matching.is_none());
    let Expr::Binary(node) = parse_ok("a and b") else {
        panic!("no set")
    };
    assert_eq!(
        (node.op, node.matching.unwrap().cardinality),
        (BinaryOp::And, crate::ast::Cardinality::ManyToMany)
    );
}

#[test]
fn value_type_is_inferred_from_subexpressions() {
    for (text, expected) in [
        ("1 + 2", ValueType::Scalar),
        ("1 + x", ValueType::Vector),
        ("-(time())", ValueType::Scalar),
        ("x[5m]", ValueType::Matrix),
        ("x[5m:]", ValueType::Matrix),
        ("'a'", ValueType::String),
        ("vector(1)", ValueType::Vector),
        ("sum(x)", ValueType::Vector),
        ("max_of(1, 2)", ValueType::Scalar),
    ] {
        assert_eq!(parse_ok(text).value_type(), expected, "{text}");
    }
}

#[test]
fn experimental_syntax_is_rejected_unless_enabled() {
    for (text, expected) in [
        ("info(x)", "1:1: parse error: function \"info\" is not enabled"),
        (
            "limitk(1, x)",
            "1:1: parse error: limitk() is experimental and must be enabled with \
             --enable-feature=promql-experimental-functions",
        ),
        (
            "a + fill(1) b",
            "1:5: parse error: binary operator fill modifiers are experimental and not enabled",
        ),
    ] {
        assert_eq!(parse(text, ParserOptions::default()).unwrap_err().to_string(), expected);
    }
    assert!(parse("rate(x[1m+1m] anchored) bitor y smoothed", ParserOptions::default()).is_ok());
}

#[test]
fn nesting_depth_and_query_length_are_limited() {
    let fits = DEPTH_MAX - 2;
    for (open, close) in [
        ("(", ")"),
        ("abs(", ")"),
        ("sum(", ")"),
        ("-", ""),
        ("2 ^ ", ""),
        ("x + (", ")"),
    ] {
        let nested = |levels: usize| format!("{}x{}", open.repeat(levels), close.repeat(levels));
        let error = parse(&nested(100_000), ParserOptions::ALL).unwrap_err();
        assert!(
            error.message.starts_with("expression is nested deeper than"),
            "{open}: {error}"
        );
        let levels = if open == "x + (" { fits / 3 } else { fits };
        let expr = parse(&nested(levels), ParserOptions::ALL).unwrap_or_else(|error| panic!("{open}: {error}"));
        assert_eq!(
            parse(&expr.to_string(), ParserOptions::ALL).unwrap().to_string(),
            expr.to_string()
        );
        crate::print::pretty(&expr);
        crate::print::json(&expr);
    }
    for operator in [" + x", " or x", "[1m:]", " offset 1m"] {
        let chain = format!("x{}", operator.repeat(100_000));
        assert!(parse(&chain, ParserOptions::ALL).is_err(), "{operator}");
    }
    assert!(
        parse(
            &format!("x[{}1m{}]", "(".repeat(9000), ")".repeat(9000)),
            ParserOptions::ALL
        )
        .is_err()
    );
    assert!(parse(&format!("x[1m{}]", "+1m".repeat(9000)), ParserOptions::ALL).is_err());
    let long = parse(&"x".repeat(QUERY_BYTES_MAX + 1), ParserOptions::ALL).unwrap_err();
    assert_eq!(
        long.message,
        format!(
            "query has {} bytes, at most {QUERY_BYTES_MAX} are allowed",
            QUERY_BYTES_MAX + 1
        )
    );
}

#[test]
fn selector_and_metric_parsers_reject_other_expressions() {
    let matchers = parse_selector("up{job=~\"a|b\"}").unwrap();
    assert_eq!(matchers.len(), 2);
    assert!(
        parse_selector("{a=\"\"}").is_ok(),
        "the caller decides whether a selector is too broad"
    );
    for text in ["up[5m]", "up + up", "sum(up)", "", "1"] {
        assert!(parse_selector(text).is_err(), "{text}");
    }
    assert_eq!(
        parse_metric("up{b=\"1\",a=\"2\",}").unwrap().to_string(),
        "{__name__=\"up\", a=\"2\", b=\"1\"}"
    );
    assert!(parse_metric("up{a!=\"1\"}").is_err());
}

mod arbitrary {
    use super::*;
    use proptest::prelude::*;

    /// Fragments that combine into nearly valid queries.
    const PIECES: [&str; 48] = [
        "sum",
        "by",
        "(",
        ")",
        "{",
        "}",
        "[",
        "]",
        "5m",
        "1",
        "x",
        "\"s\"",
        ",",
        "=",
        "=~",
        "!=",
        "+",
        "-",
        "*",
        "^",
        "and",
        "or",
        "offset",
        "@",
        "start()",
        "end()",
        "rate(",
        "topk(",
        "on(",
        "ignoring",
        "group_left",
        "bool",
        "fill(",
        "anchored",
        "smoothed",
        ":",
        "step()",
        "min_of(",
        "1h:1m",
        "==",
        "</",
        "'",
        "`",
        "\\",
        "#",
        "\n",
        "é",
        ".",
    ];

    proptest! {
        #[test]
        fn arbitrary_input_never_panics_the_parser(text in "\\PC{0,80}") {
            let _ = parse(&text, ParserOptions::ALL);
            let _ = parse_selector(&text);
            let _ = crate::series::parse_series(&text);
            let _ = crate::series::parse_starts(&text);
            let _ = crate::script::expressions(&text);
        }

        #[test]
        fn parsed_queries_round_trip_through_the_printer(picks in proptest::collection::vec(0..PIECES.len(), 0..24)) {
            let text: Vec<&str> = picks.iter().map(|&pick| PIECES[pick]).collect();
            for glue in [" ", ""] {
                let text = text.join(glue);
                if let Ok(expr) = parse(&text, ParserOptions::ALL) {
                    let printed = expr.to_string();
                    let again = parse(&printed, ParserOptions::ALL);
                    prop_assert!(again.is_ok(), "{text} printed as {printed}: {again:?}");
                    prop_assert_eq!(again.unwrap().to_string(), printed);
                }
            }
        }
    }
}
