//! Derives from a matcher's expression which label values it can match, without looking at any values.
//!
//! Postings evaluation, in blocks and in the head, uses this to look up a few literals or a prefix instead of testing
//! every value.

use model::matcher::Matcher;
use regex_syntax::hir::literal::{ExtractKind, Extractor};
use std::sync::Arc;

/// Maximum number of prefix literals extracted from an expression.
const LITERALS_MAX: usize = 256;

/// Maximum length of an extracted literal. A longer one is truncated, which still gives a prefix.
const LITERAL_BYTES_MAX: usize = 1024;

/// Maximum length of an expression from which a prefix is extracted. It is parsed again for each block, and its syntax
/// tree is hundreds of times as large.
const EXPRESSION_BYTES_MAX: usize = 4096;

/// The values that a matcher's value or expression can match, ignoring negation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Candidates<'m> {
    /// Only these literal values, which are sorted and distinct.
    Literals(&'m [Arc<str>]),
    /// Only values that begin with these bytes.
    Prefix(Vec<u8>),
    /// Any value.
    Any,
}

/// Returns the values that `matcher` can match. For `!=` and `!~`, these are the values it excludes.
pub fn candidates(matcher: &Matcher) -> Candidates<'_> {
    match (matcher.literals(), matcher.translated()) {
        (Some(literals), _) => Candidates::Literals(literals),
        (None, Some(expression)) => prefix(expression).map_or(Candidates::Any, Candidates::Prefix),
        (None, None) => Candidates::Any,
    }
}

/// Returns the common prefix of all values that `expression` matches, if it is not empty.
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
    fn literal_values_and_common_prefixes_are_extracted_from_regex_matchers() {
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
