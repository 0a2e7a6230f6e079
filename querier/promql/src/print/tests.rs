//! Tests of the one-line, multi-line and JSON printers.

use super::{json as describe, pretty};
use crate::ast::{ParserOptions, Quoting};
use crate::parse::parse;
use serde_json::json;

#[track_caller]
fn printed(text: &str) -> String {
    let expr = parse(text, ParserOptions::ALL).unwrap_or_else(|error| panic!("{text}: {error}"));
    let printed = expr.to_string();
    let again = parse(&printed, ParserOptions::ALL).unwrap_or_else(|error| panic!("{printed}: {error}"));
    assert_eq!(again.to_string(), printed, "{text} prints differently the second time");
    printed
}

#[test]
fn queries_print_in_canonical_form() {
    for (text, expected) in [
        ("sum(up)by(job)", "sum by (job) (up)"),
        ("sum by() (up)", "sum(up)"),
        ("SUM WITHOUT(a, 'b.c',) (up)", "sum without (a, \"b.c\") (up)"),
        ("topk by(x)(5,up)", "topk by (x) (5, up)"),
        ("a+on()b", "a + on () b"),
        ("a + ignoring() b", "a + b"),
        ("a/on(x,y)group_left b", "a / on (x, y) group_left () b"),
        (
            "a>=bool ignoring(x) group_right(z) b",
            "a >= bool ignoring (x) group_right (z) b",
        ),
        ("a+fill(0)b", "a + fill (0) b"),
        ("a+fill_right(2)fill_left(-1)b", "a + fill_left (-1) fill_right (2) b"),
        ("a + fill_right(NaN) b", "a + fill_right (NaN) b"),
        (
            "up{z='1',a=~\"x|y\",} offset 90s @ 1.5",
            "up{a=~\"x|y\",z=\"1\"} @ 1.500 offset 1m30s",
        ),
        (
            "{'my.metric', \"a.b\"!=`c\\d`}",
            "{\"a.b\"!=\"c\\\\d\",__name__=\"my.metric\"}",
        ),
        (
            "x[300] anchored offset -5m @ start()",
            "x[5m] anchored @ start() offset -5m",
        ),
        ("x smoothed", "x smoothed"),
        ("rate(x[5m])[1h:]@-1", "rate(x[5m])[1h:] @ -1.000"),
        ("x[2h:90] offset (1m+step())", "x[2h:1m30s] offset (1m + step())"),
        ("x[-5m+35m]", "x[-5m + 35m]"),
        ("x[(-5m)^2]", "x[(-5m) ^ 2]"),
        (
            "x[min_of(step(),range())*-(3+1)]",
            "x[min_of(step(), range()) * -(3 + 1)]",
        ),
        ("-1^2", "-1 ^ 2"),
        ("(-1)^2", "(-1) ^ 2"),
        ("- - foo", "--foo"),
        ("1000000 + 5m + 1_0 + -Inf", "1000000 + 5m + 10 + -Inf"),
        ("foo[0.0005]", "foo[0.0005]"),
        (
            "label_replace(x, 'a', \"\\xff\", `b\n`, \"\")",
            "label_replace(x, \"a\", \"\\xff\", \"b\\n\", \"\")",
        ),
        ("inf^2", "(+Inf) ^ 2"),
        ("x[(1s1ms)] offset -(300)", "x[(1s1ms)] offset -(300)"),
        ("a BITAND on(bitor) bitxor", "a bitand on (bitor) bitxor"),
        (
            "sum by (größe) (a.b{c.d='e'})",
            "sum by (\"größe\") ({\"c.d\"=\"e\",__name__=\"a.b\"})",
        ),
        ("STEP() + start()", "step() + start()"),
        ("info(x, {a=\"b\"})", "info(x, {a=\"b\"})"),
    ] {
        assert_eq!(printed(text), expected);
    }
}

#[test]
fn long_queries_are_broken_over_lines() {
    let long = "first_quite_long_metric_name_for_this_test{job=\"one\", instance=\"another\"}";
    let text = format!("sum by (job) (rate({long}[5m]) + on (job) {long}) or topk(5, -({long} * {long}))");
    let first = "first_quite_long_metric_name_for_this_test{instance=\"another\",job=\"one\"}";
    let expected = [
        "  sum by (job) (",
        &format!("      rate({first}[5m])"),
        "    + on (job)",
        &format!("      {first}"),
        "  )",
        "or",
        "  topk(",
        "    5,",
        "    -(",
        &format!("        {first}"),
        "      *",
        &format!("        {first}"),
        "    )",
        "  )",
    ]
    .join("\n");
    let expr = parse(&text, ParserOptions::ALL).unwrap();
    assert_eq!(pretty(&expr), expected);
    assert_eq!(
        parse(&expected, ParserOptions::ALL).unwrap().to_string(),
        expr.to_string()
    );
}

#[test]
fn syntax_trees_serialise_to_json() {
    let expr = parse(
        "sum by (a) (rate(x{b=~\"c\"}[5m] offset 1m)) > bool 1.5",
        ParserOptions::ALL,
    )
    .unwrap();
    let matchers = json!([
        {"name": "b", "value": "c", "type": "=~"},
        {"name": "__name__", "value": "x", "type": "="},
    ]);
    let rate = json!({
        "type": "call",
        "func": {"name": "rate", "argTypes": ["matrix"], "variadic": 0, "returnType": "vector"},
        "args": [{
            "type": "matrixSelector", "name": "x", "matchers": matchers, "range": 300_000, "offset": 60_000,
            "timestamp": null, "startOrEnd": null, "anchored": false, "smoothed": false,
            "rangeExpr": null, "offsetExpr": null,
        }],
    });
    let expected = json!({
        "type": "binaryExpr", "op": ">", "bool": true, "matching": null,
        "lhs": {
            "type": "aggregation", "op": "sum", "expr": rate, "param": null, "grouping": ["a"], "without": false,
        },
        "rhs": {"type": "numberLiteral", "val": "1.5"},
    });
    assert_eq!(describe(&expr), expected);
}

#[test]
fn duration_expressions_serialise_to_json_trees() {
    let tree = describe(&parse("up[(5m * 2):step()] offset 1m", ParserOptions::ALL).unwrap());
    let range = json!({
        "type": "durationExpr", "op": "*", "wrapped": true,
        "lhs": {"type": "numberLiteral", "val": "300", "duration": true},
        "rhs": {"type": "numberLiteral", "val": "2", "duration": false},
    });
    assert_eq!(tree["rangeExpr"], range);
    assert_eq!(tree["stepExpr"]["op"], "step");
    assert_eq!(tree.get("offsetExpr"), Some(&json!(null)));
}

#[test]
fn matchers_keep_their_order_where_it_decides_the_labels_of_absent() {
    let long = format!(r#"absent(m{{b="x",b!="{}"}})"#, "y".repeat(100));
    for text in [
        r#"absent(m{b="x",b!~"y",a="z"})"#,
        r#"absent_over_time((m{b="x",b!="y"}[5m]))"#,
        &long,
    ] {
        assert_eq!(printed(text), text);
        assert_eq!(pretty(&parse(text, ParserOptions::ALL).unwrap()), text);
    }
    assert_eq!(printed(r#"absent(m{b="x",a="z"})"#), r#"absent(m{a="z",b="x"})"#);
    assert_eq!(printed(r#"m{b="x",b!="y"}"#), r#"m{b!="y",b="x"}"#);
}

#[test]
fn minimal_quoting_leaves_dots_and_letters_unquoted() {
    let text = r#"sum by (größe, "a-b") (a.b{".c"="e",c.d="e"}) + on (x.y) group_left (é) {__name__="a.b"}"#;
    let options = ParserOptions {
        quoting: Quoting::Minimal,
        ..ParserOptions::ALL
    };
    assert_eq!(parse(text, options).unwrap().to_string(), text);
}
