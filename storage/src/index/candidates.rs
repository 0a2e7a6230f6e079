//! Which values a regular expression can match at all, read off the expression before any value is looked at.
//!
//! Postings evaluation looks a few literals up instead of trying every value. The head uses it as well.

use model::matcher::Matcher;
use regex_syntax::hir::literal::{ExtractKind, Extractor};
use std::sync::Arc;

/// So many beginnings of an expression are followed at most.
const LITERALS_MAX: usize = 256;

/// Longest literal that is followed; a longer one still gives a prefix.
const LITERAL_BYTES_MAX: usize = 1024;

/// A longer expression is not parsed again for each block: its tree is hundreds of times as large.
const EXPRESSION_BYTES_MAX: usize = 4096;

/// The values that the text of a matcher (its value or expression, whether negated or not) can describe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Candidates<'m> {
    /// Only these, sorted and distinct.
    Literals(&'m [Arc<str>]),
    /// Only values that begin with these bytes.
    Prefix(Vec<u8>),
    /// Any value.
    Any,
}

/// Reads off what `matcher` compares with. For `!=` and `!~` the answer is about the values that are excluded.
pub fn candidates(matcher: &Matcher) -> Candidates<'_> {
    match (matcher.literals(), matcher.translated()) {
        (Some(literals), _) => Candidates::Literals(literals),
        (None, Some(expression)) => prefix(expression).map_or(Candidates::Any, Candidates::Prefix),
        (None, None) => Candidates::Any,
    }
}

/// What all values begin with that an expression matches.
fn prefix(expression: &str) -> Option<Vec<u8>> {
    if expression.len() > EXPRESSION_BYTES_MAX {
        return None;
    }
    let parsed = regex_syntax::parse(expression).ok()?;
    let mut extractor = Extractor::new();
    extractor
        .kind(ExtractKind::Prefix)
        .limit_total(LITERALS_MAX)
        .limit_literal_len(LITERAL_BYTES_MAX);
    let found = extractor.extract(&parsed);
    let prefix = found.longest_common_prefix()?;
    (!prefix.is_empty()).then(|| prefix.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::matcher::MatchOp;

    #[test]
    fn expressions_are_read() {
        let prefix = |text: &str| Candidates::Prefix(text.as_bytes().to_vec());
        let texts: [Arc<str>; 2] = ["a&x".into(), "b&x".into()];
        for (expression, expected) in [
            ("(b|a)[&&]x", Candidates::Literals(&texts)),
            ("[&&]a.*", prefix("&a")),
            ("api-.*", prefix("api-")),
            ("(api-a|api-b).+", prefix("api-")),
            ("ä.*", prefix("ä")),
            (".*", Candidates::Any),
            (".+|x", Candidates::Any),
            ("a[&&]*", prefix("a")),
            ("x[0-9]{3}", prefix("x")),
        ] {
            let matcher = Matcher::new(MatchOp::Regex, "l", expression).unwrap();
            assert_eq!(candidates(&matcher), expected, "{expression}");
        }
    }
}
