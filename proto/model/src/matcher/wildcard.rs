//! Patterns of literal text, `.`, `.*` and `.+`, such as `.*worker-7.*`, `sd.*|nvme.*` or `5..`. Most patterns in
//! dashboards have this form, and compiling an automaton for one takes longer than a small query.

use crate::quota::{Hold, Refusal};
use memchr::memmem::Finder;
use std::fmt;

/// Maximum pattern length. Longer patterns are compiled to an automaton, which tries all alternatives in one pass.
const PATTERN_BYTES_MAX: usize = 128;

/// A pattern whose alternatives are matched without backtracking.
pub(super) struct Wildcards {
    alternatives: Vec<Alternative>,
    /// The pattern in the syntax of the `regex` crate.
    pub(super) translated: String,
    hold: Hold,
}

/// A literal character, or `None` for a dot.
type Token = Option<char>;

struct Alternative {
    /// The tokens before the first `.*`, or all tokens if there is no `.*`.
    prefix: Vec<Token>,
    /// The literal strings between consecutive `.*`, each with the minimum number of characters to skip before it.
    infixes: Vec<(usize, Finder<'static>)>,
    /// The tokens after the last `.*`; `None` if there is no `.*`.
    suffix: Option<Vec<Token>>,
}

impl Wildcards {
    /// Parses `pattern`. Returns `None` if it is too long or uses other regex syntax.
    pub(super) fn new(pattern: &str, translated: &str) -> Option<Self> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return None;
        }
        let (mut alternatives, mut segments, mut segment) = (Vec::new(), Vec::new(), Vec::new());
        let mut characters = pattern.chars().chain(['|']).peekable();
        while let Some(character) = characters.next() {
            match character {
                '.' => {
                    let repetition = characters.next_if(|next| matches!(next, '*' | '+'));
                    segment.extend((repetition != Some('*')).then_some(None));
                    segments.extend(repetition.map(|_| std::mem::take(&mut segment)));
                }
                '|' => {
                    segments.push(std::mem::take(&mut segment));
                    alternatives.push(Alternative::new(std::mem::take(&mut segments))?);
                }
                '\\' => segment.push(Some(characters.next().filter(char::is_ascii_punctuation)?)),
                '*' | '+' | '?' | '(' | ')' | '[' | '{' | '^' | '$' => return None,
                literal => segment.push(Some(literal)),
            }
        }
        Some(Self {
            alternatives,
            translated: translated.to_owned(),
            hold: Hold::current(),
        })
    }

    /// Charges the pattern's memory to the current read request.
    pub(super) fn charge(&mut self) -> Result<(), Refusal> {
        self.hold.set(self.translated.len() * size_of::<Finder<'_>>())
    }

    pub(super) fn is_match(&self, value: &str) -> bool {
        (self.alternatives.iter()).any(|alternative| alternative.matches(value).is_some())
    }
}

impl fmt::Debug for Wildcards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.translated)
    }
}

impl Alternative {
    /// Builds an alternative from the segments that `.*` separates. Returns `None` if an inner segment has a dot
    /// between two literals.
    fn new(mut segments: Vec<Vec<Token>>) -> Option<Self> {
        let (prefix, suffix) = (segments.remove(0), segments.pop());
        let mut infixes = Vec::new();
        for segment in segments {
            let start = segment.iter().position(Option::is_some).unwrap_or(segment.len());
            let end = segment.iter().rposition(Option::is_some).map_or(start, |last| last + 1);
            let text: String = segment[start..end].iter().copied().collect::<Option<_>>()?;
            infixes.push((start, Finder::new(&text).into_owned()));
            infixes.extend((end < segment.len()).then(|| (segment.len() - end, Finder::new(""))));
        }
        Some(Self {
            prefix,
            infixes,
            suffix,
        })
    }

    fn matches(&self, value: &str) -> Option<()> {
        let fits = |token: &Token, found: Option<char>| found.is_some() && (token.is_none() || *token == found);
        let mut rest = value.chars();
        self.prefix.iter().all(|token| fits(token, rest.next())).then_some(())?;
        let Some(suffix) = &self.suffix else {
            return rest.as_str().is_empty().then_some(());
        };
        (suffix.iter().rev().all(|token| fits(token, rest.next_back()))).then_some(())?;
        for (skipped, finder) in &self.infixes {
            if rest.by_ref().take(*skipped).count() < *skipped {
                return None;
            }
            let end = finder.find(rest.as_str().as_bytes())? + finder.needle().len();
            rest = rest.as_str()[end..].chars();
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::anchored, *};
    use proptest::prelude::*;

    #[test]
    fn common_patterns_need_no_automaton() {
        for pattern in [".+", ".*", "5..", "sd.*|nvme.*", r".*\.example\.org:.+", ".+-a.+b.*"] {
            assert!(Wildcards::new(pattern, "").is_some(), "{pattern}");
        }
        for pattern in ["a*", ".*?", ".*a.b.*", "(a.*)", r"\d.*", ".{2}", "(?i)a.*"] {
            assert!(Wildcards::new(pattern, "").is_none(), "{pattern}");
        }
    }

    proptest! {
        #[test]
        fn wildcards_match_what_the_automaton_matches(
            pattern in r"(a|b|é|\.|\.\*|\.\*|\.\+|\||\\\.|\\\|){0,7}",
            values in prop::collection::vec("[abé.|\n]{0,6}", 60),
        ) {
            if let Some(wildcards) = Wildcards::new(&pattern, "") {
                let regex = anchored(&pattern).unwrap();
                for value in values {
                    prop_assert_eq!(wildcards.is_match(&value), regex.is_match(&value), "{:?}", value);
                }
            }
        }
    }
}
