//! Finds the metrics that a query with Grafana's variables may read.
//!
//! Such a query is not PromQL, so this works on tokens. In doubt, it finds too many.

use super::reads::is_cardinality_scan;
use model::{
    label::METRIC_NAME,
    matcher::{MatchOp, Matcher},
};
use promql::{
    ast::{Expr, ParserOptions},
    format::quote,
    parse::parse,
};
use regex::Regex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

/// The selector of all metrics.
const EVERYTHING: &str = "{__name__!=\"\"}";

const SCAN_TOKENS_MAX: usize = 100;

/// A variable without known values.
pub const ANY_TEXT: &str = "${}";

pub(super) const STRING_PATTERN: &str = r#""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|`[^`]*`"#;

const VARIABLE_PATTERN: &str = r"\$\w+|\$\{[^}]*\}|\[\[[\w:.]+\]\]";

static VARIABLE: LazyLock<Regex> = LazyLock::new(|| Regex::new(VARIABLE_PATTERN).expect("it is valid"));

static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(&format!(
        r"#.*|{STRING_PATTERN}|(?:[\w:.]|{VARIABLE_PATTERN})+|=~|!~|!=|\S"
    ))
    .expect("it is valid")
});

/// Grafana's functions that take an unanchored regular expression for metric names.
static NAME_SEARCH: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"^\s*(?:metrics\((.*)\)|label_names\(([^{]+)\))\s*$").expect("it is valid"));

/// The possible values of the variables that have a fixed list.
pub type Variables = BTreeMap<String, Vec<String>>;

/// Returns selectors that cover whatever `query` may read.
pub fn selectors(query: &str, variables: &Variables) -> BTreeSet<String> {
    if let Some(search) = NAME_SEARCH.captures(query) {
        let (_, [pattern]) = search.extract();
        return [of_pattern(&format!(
            ".*(?:{}).*",
            VARIABLE.replace_all(pattern.trim(), "(?:.*)")
        ))]
        .into();
    }
    let tokens = Vec::from_iter(
        TOKEN
            .find_iter(query)
            .map(|token| token.as_str())
            .filter(|token| !token.starts_with('#')),
    );
    // A log query reads no metric, and a lookup that names no metric depends on no particular one.
    let is_log_query = tokens.windows(2).any(|pair| pair == ["}", "|"]);
    let is_lookup = matches!(
        tokens[..],
        ["label_values" | "label_names", "(", "{", ..] | ["label_values", "(", _, ")"]
    );
    if is_log_query {
        return BTreeSet::new();
    }
    let (mut found, mut rest, mut follows_name) = (BTreeSet::new(), &tokens[..], false);
    while let [token, after @ ..] = rest {
        if let Some(after) = after_cardinality_scan(rest) {
            rest = after;
            continue;
        }
        let until = |close| after.split_at(after.iter().position(|token| *token == close).unwrap_or(0));
        let (is_called, is_named) = (after.first() == Some(&"("), std::mem::take(&mut follows_name));
        rest = after;
        match &*token.to_ascii_lowercase() {
            "[" => rest = until("]").1,
            "{" => {
                found.extend((!is_named).then(|| of_braces(until("}").0)));
                rest = until("}").1;
            }
            "by" | "without" | "on" | "ignoring" | "group_left" | "group_right" if is_called => rest = until(")").1,
            "offset" | "@" if after.first().is_some_and(|next| VARIABLE.is_match(next)) => rest = &after[1..],
            "topk" | "bottomk" | "quantile" | "histogram_quantile" | "quantile_over_time"
                if after.get(2) == Some(&",") =>
            {
                rest = &after[2..];
            }
            "and" | "or" | "unless" | "bool" | "atan2" | "bitand" | "bitor" | "bitxor" | "group_left"
            | "group_right" => {}
            _ if is_called || !token.starts_with(|c: char| c.is_alphabetic() || "_:$[".contains(c)) => {}
            _ => {
                let names = of_word(token, variables);
                follows_name = !names.is_empty() && names.iter().all(|names| !names.is_empty());
                found.extend(names.into_iter().flatten());
            }
        }
    }
    found.retain(|selector| !is_lookup || selector.starts_with("{__name__="));
    found
}

/// If `tokens` begin with an aggregation that only counts the series of all metrics, returns the tokens after it.
fn after_cardinality_scan<'a>(tokens: &'a [&'a str]) -> Option<&'a [&'a str]> {
    tokens.first().filter(|token| matches!(**token, "count" | "group"))?;
    // The aggregation has one pair of parentheses, or two with a grouping clause.
    let ends = (1..=tokens.len().min(SCAN_TOKENS_MAX))
        .filter(|end| tokens[end - 1] == ")")
        .take(2);
    let is_scan = |end: &usize| match parse(&tokens[..*end].join(" "), ParserOptions::ALL) {
        Ok(Expr::Aggregate(scan)) => is_cardinality_scan(&scan),
        _ => false,
    };
    ends.filter(is_scan).max().map(|end| &tokens[end..])
}

/// The selectors for each value that `word` may have.
fn of_word(word: &str, variables: &Variables) -> Vec<BTreeSet<String>> {
    if VARIABLE.find(word).is_none_or(|variable| variable.as_str() != word) {
        return vec![[of_name(word)].into()];
    }
    let name = word
        .trim_start_matches(['$', '{', '['])
        .split([':', '}', ']'])
        .next()
        .unwrap_or_default();
    match variables.get(name) {
        Some(values) => values.iter().map(|value| selectors(value, &Variables::new())).collect(),
        // Grafana's own variables, such as `$__range_s`, are numbers.
        None if name.starts_with("__") => Vec::new(),
        None => vec![[EVERYTHING.to_owned()].into()],
    }
}

/// The selector of a name in which each variable stands for any text.
pub fn of_name(name: &str) -> String {
    if !VARIABLE.is_match(name) && !name.is_empty() {
        return format!("{{{METRIC_NAME}={}}}", quote(name));
    }
    of_pattern(&Vec::from_iter(VARIABLE.split(name).map(regex::escape)).join(".*"))
}

fn of_pattern(pattern: &str) -> String {
    match Matcher::new(MatchOp::Regex, METRIC_NAME, pattern) {
        Ok(matcher) if !matcher.matches_empty() => format!("{{{METRIC_NAME}=~{}}}", quote(pattern)),
        _ => EVERYTHING.to_owned(),
    }
}

pub(super) fn unquoted(token: &str) -> Option<String> {
    match parse(token, ParserOptions::ALL) {
        Ok(Expr::String(text)) => Some(text.value),
        _ => None,
    }
}

/// The selector for the tokens between braces that follow no name.
fn of_braces(tokens: &[&str]) -> String {
    let mut fixed = Vec::new();
    for matcher in tokens.split(|token| *token == ",") {
        match (matcher, matcher.last().and_then(|token| unquoted(token))) {
            ([_] | [METRIC_NAME, "=", _], Some(name)) => return of_name(&name),
            ([METRIC_NAME, "=~", _], Some(pattern)) => return of_pattern(&VARIABLE.replace_all(&pattern, "(?:.*)")),
            ([_, _, _], Some(_)) if !VARIABLE.is_match(&matcher.concat()) => fixed.push(matcher.concat()),
            _ => {}
        }
    }
    let selector = format!("{{{}}}", fixed.join(","));
    if parse(&selector, ParserOptions::ALL).is_ok() {
        selector
    } else {
        EVERYTHING.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    #[test]
    fn variables_widen_a_selector_only_where_they_can_name_a_metric() {
        let variables = Variables::from([("limit".into(), vec!["5".into()]), ("pick".into(), vec!["a".into()])]);
        let a = r#"{__name__="a"}"#;
        for (query, expected) in [
            (
                r#"sum(rate(a{job=~"$job", $more}[$__rate_interval] offset $shift)) by ($group) # b"#,
                a,
            ),
            ("topk($n, $function(a[[[step]]])) / ${__range_s} > $limit", a),
            ("${pick:raw}{x='}'}", a),
            (r#"1 > bool {"a", job="$job"}"#, a),
            ("node_${kind}_total", r#"{__name__=~"node_.*_total"}"#),
            (r#"{__name__=~"go_$x"}"#, r#"{__name__=~"go_(?:.*)"}"#),
            (r#"vector(1) or {job="a", pod="$pod"}"#, r#"{job="a"}"#),
            (r#"{job="$job"}"#, EVERYTHING),
            ("metrics(a_.+|$x-b)", r#"{__name__=~".*(?:a_.+|(?:.*)-b).*"}"#),
            (r#"count({job="$job"}) by (__name__) > a or count({__name__=~".+"})"#, a),
            (r#"count({job="$job"})"#, EVERYTHING),
            (r#"label_values({job="$job"}, a)"#, a),
            ("label_names(a)", r#"{__name__=~".*(?:a).*"}"#),
            ("metrics((?=a))", EVERYTHING),
            ("rate([[metric]][5m])", EVERYTHING),
        ] {
            assert_eq!(Vec::from_iter(selectors(query, &variables)), [expected], "{query}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_text_gives_valid_selectors(query in r#"(a|é|\$v|\$\{|__name__|metrics\(|by|topk|offset|=~|"a\("|""|[-\[\]{}(),="'\\ #]){0,16}"#) {
            for selector in selectors(&query, &Variables::new()) {
                prop_assert!(parse(&selector, ParserOptions::ALL).is_ok(), "{selector}");
            }
        }
    }
}
