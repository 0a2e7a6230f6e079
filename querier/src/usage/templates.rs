//! Finds the queries in an alert's template. They run only while the alert is active, so the record may lack them.

use super::mentions::{ANY_TEXT, STRING_PATTERN, unquoted};
use regex::{Captures, Regex};
use std::sync::LazyLock;

static TOKEN: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(&format!(r"(?s:/\*.*?\*/)|{STRING_PATTERN}|\}}\}}|[\w$.]+|\S")).expect("it is valid"));

static VERB: LazyLock<Regex> = LazyLock::new(|| Regex::new("%[^a-zA-Z%]*([a-zA-Z%])").expect("it is valid"));

/// Returns the argument of each call of `query`, with a Grafana variable for each part that is known only at run time.
pub fn template_queries(mut template: &str) -> Vec<String> {
    let mut queries = Vec::new();
    while let Some((_, action)) = template.split_once("{{") {
        let mut tokens = Vec::new();
        template = "";
        for token in TOKEN.find_iter(action) {
            match token.as_str() {
                "}}" => {
                    template = &action[token.end()..];
                    break;
                }
                "-" => {}
                token => tokens.push(token),
            }
        }
        let calls = (0..tokens.len()).filter(|at| tokens[*at] == "query");
        queries.extend(calls.map(|at| argument(&tokens[..at], &tokens[at + 1..]).unwrap_or(ANY_TEXT.to_owned())));
    }
    queries
}

/// The argument of a function that stands between these tokens.
fn argument(before: &[&str], after: &[&str]) -> Option<String> {
    match (before, after) {
        ([pipeline @ .., "|"], _) => result(pipeline),
        (_, ["(", rest @ ..]) => result(&rest[..outside_parentheses(rest.iter(), "(", ")", &[])]),
        _ => unquoted(after.first()?),
    }
}

/// The text that the last command of a pipeline yields.
fn result(pipeline: &[&str]) -> Option<String> {
    let length = outside_parentheses(pipeline.iter().rev(), ")", "(", &["|", "=", "if", "with", "range"]);
    let (before, command) = pipeline.split_at(pipeline.len() - length);
    match command {
        [literal] => unquoted(literal),
        ["printf", format, ..] => {
            let variable = |verb: &Captures<'_>| match &verb[1] {
                "%" => "%".to_owned(),
                "q" => format!("\"{ANY_TEXT}\""),
                "d" | "e" | "f" | "g" => "${__number}".to_owned(),
                _ => ANY_TEXT.to_owned(),
            };
            Some(VERB.replace_all(&unquoted(format)?, variable).into_owned())
        }
        ["print", parts @ ..] if !parts.contains(&"(") && before.last() != Some(&"|") => Some(
            parts
                .iter()
                .map(|part| unquoted(part).unwrap_or(ANY_TEXT.to_owned()))
                .collect(),
        ),
        _ => None,
    }
}

/// Counts the tokens up to the first `close`, or one of `ends`, that is not nested.
fn outside_parentheses<'a>(tokens: impl Iterator<Item = &'a &'a str>, open: &str, close: &str, ends: &[&str]) -> usize {
    let mut depth = 0;
    let continues = |token: &&&str| {
        depth += i32::from(**token == open) - i32::from(**token == close);
        depth > 0 || depth == 0 && !ends.contains(token)
    };
    tokens.take_while(continues).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    #[test]
    fn a_query_is_known_as_far_as_its_text_is_fixed() {
        for (template, expected) in [
            (
                r#"it's a "query" {{ $labels.query }} {{/* query */}} {{ "query" }}"#,
                "",
            ),
            (
                r#"{{ query "{__name__=~'a.*'}" }}'{{- `b{x="}}"}` | query -}}"#,
                r#"{__name__=~'a.*'};b{x="}}"}"#,
            ),
            (
                r#"{{ with printf "a_%s{x=%q}" (.A | toLower) .B | query }}"#,
                r#"a_${}{x="${}"}"#,
            ),
            (
                r#"{{ range $x := query (printf "a %% %.1f" (f 1)) | first }}"#,
                "a % ${__number}",
            ),
            (r#"{{ $x := print "a{x='" $labels.x "'}" | query }}"#, "a{x='${}'}"),
            (
                r#"{{ query $q }}{{ query ("A" | toLower) }}{{ .A | print "a" | query }}"#,
                "${};${};${}",
            ),
        ] {
            assert_eq!(template_queries(template).join(";"), expected, "{template}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn every_call_is_found(action in r#"((query|printf|print|"é%s"|\$x|[()|=]) ){0,12}"#) {
            let queries = template_queries(&["{{", &action, "}}"].concat());
            prop_assert_eq!(queries.len(), action.matches("query").count());
        }
    }
}
