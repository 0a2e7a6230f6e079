//! Label matchers: the selectors of PromQL.

mod expression;
mod pace;
mod re2;
mod wildcard;

pub use expression::{Capturing, TooCostly};
pub use pace::{Pace, compiles_quickly};

use crate::{
    error::{ErrorKind, Fault},
    quota::Refusal,
};
use expression::Expression;
use std::{fmt, slice, sync::Arc};

/// The comparison operator of a matcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MatchOp {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `=~`
    Regex,
    /// `!~`
    NotRegex,
}

impl MatchOp {
    /// The operator as written.
    pub const fn as_str(self) -> &'static str {
        match self {
            MatchOp::Equal => "=",
            MatchOp::NotEqual => "!=",
            MatchOp::Regex => "=~",
            MatchOp::NotRegex => "!~",
        }
    }
}

/// A condition on one label. A series without the label is matched as if its value were empty.
#[derive(Clone)]
pub struct Matcher {
    /// The comparison operator.
    pub op: MatchOp,
    /// Name of the label.
    pub name: Arc<str>,
    /// The value or the regular expression, as written.
    pub value: Arc<str>,
    /// The fully anchored expression of a regex matcher.
    expression: Option<Expression>,
}

/// An error from compiling a regular expression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RegexError {
    /// The expression is invalid or too large.
    Invalid(String),
    /// The request needs more memory than it may ever have.
    Refused(Refusal),
    /// The process-wide memory limit for regular expressions is used up by other expressions. Holds that limit in
    /// bytes. A retry may succeed.
    Exhausted(usize),
}

impl RegexError {
    /// The cause, which tells a lack of memory from an invalid expression.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Invalid(_) => ErrorKind::Other,
            Self::Refused(_) => ErrorKind::MemoryLimit,
            Self::Exhausted(_) => ErrorKind::MemoryShortage,
        }
    }
}

impl From<RegexError> for Fault {
    fn from(error: RegexError) -> Self {
        error.kind().because(error.to_string())
    }
}

impl fmt::Display for RegexError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(refusal) => refusal.fmt(f),
            Self::Invalid(text) => write!(f, "error parsing regexp: {text}"),
            Self::Exhausted(bytes) => write!(
                f,
                "memory limit reached: the regular expressions in use would exceed {bytes} bytes of memory, \
                 or what --memory.limit leaves; try again later"
            ),
        }
    }
}

impl std::error::Error for RegexError {}

/// Maximum compiled size in bytes of an expression in a relabelling rule or `label_replace`.
const REGEX_BYTES_MAX: usize = 4 << 20;

impl Matcher {
    /// Creates a matcher. Fails only if `op` is a regex operator and `value` cannot be compiled.
    pub fn new(op: MatchOp, name: &str, value: &str) -> Result<Self, RegexError> {
        let expression = match op {
            MatchOp::Equal | MatchOp::NotEqual => None,
            MatchOp::Regex | MatchOp::NotRegex => Some(Expression::new(value)?),
        };
        Ok(Self {
            op,
            name: name.into(),
            value: value.into(),
            expression,
        })
    }

    /// Creates the matcher `name="value"`.
    pub fn equal(name: &str, value: &str) -> Self {
        Self {
            op: MatchOp::Equal,
            name: name.into(),
            value: value.into(),
            expression: None,
        }
    }

    /// Creates the matcher `name!="value"`.
    pub fn not_equal(name: &str, value: &str) -> Self {
        Self {
            op: MatchOp::NotEqual,
            name: name.into(),
            value: value.into(),
            expression: None,
        }
    }

    /// Whether a label with this value (empty when absent) satisfies the matcher.
    pub fn matches(&self, value: &str) -> bool {
        match (&self.op, &self.expression) {
            (MatchOp::Equal, _) => value == &*self.value,
            (MatchOp::NotEqual, _) => value != &*self.value,
            (MatchOp::Regex, Some(expression)) => expression.is_match(value),
            (MatchOp::NotRegex, Some(expression)) => !expression.is_match(value),
            (MatchOp::Regex | MatchOp::NotRegex, None) => false,
        }
    }

    /// Fails if [`Self::matches`] could take too long on `value`. Reads check this first because a match cannot be
    /// interrupted.
    #[inline]
    pub fn check_cost(&self, value: &str) -> Result<(), TooCostly> {
        match &self.expression {
            Some(Expression::Automaton(automaton)) => automaton.check_cost(value),
            _ => Ok(()),
        }
    }

    /// Whether a series without the label satisfies the matcher.
    pub fn matches_empty(&self) -> bool {
        self.matches("")
    }

    /// Returns the literal values that the matcher lists, sorted and distinct, regardless of negation. Returns `None`
    /// if the expression is not a finite list.
    pub fn literals(&self) -> Option<&[Arc<str>]> {
        match &self.expression {
            None => Some(slice::from_ref(&self.value)),
            Some(Expression::Literals(texts)) => Some(texts),
            Some(Expression::Automaton(_) | Expression::Wildcards(_)) => None,
        }
    }

    #[inline]
    fn automaton_bytes(&self) -> usize {
        match &self.expression {
            Some(Expression::Automaton(automaton)) => automaton.size,
            Some(Expression::Wildcards(_)) => expression::SIZE_MIN,
            _ => 0,
        }
    }

    /// Returns the anchored expression in the syntax of the `regex` crate, or `None` if the matcher has
    /// [`Self::literals`].
    pub fn translated(&self) -> Option<&str> {
        match &self.expression {
            Some(Expression::Automaton(automaton)) => Some(automaton.translated()),
            Some(Expression::Wildcards(wildcards)) => Some(&wildcards.translated),
            _ => None,
        }
    }
}

/// Compiles `pattern` as Prometheus does: in Go's syntax, anchored at both ends, the dot matches newlines.
pub fn anchored(pattern: &str) -> Result<regex::Regex, RegexError> {
    let translated = re2::translate(pattern, re2::Anchoring::BeforeParsing)?;
    let _parsing = expression::hold_for_parsing(pattern)?;
    expression::compile(&translated, REGEX_BYTES_MAX).map_err(|error| re2::reason(&error))
}

/// Name and index of each named group of a regex from [`anchored`]. As in Go, several groups may share a name.
pub fn named_groups(regex: &regex::Regex) -> impl Iterator<Item = (&str, usize)> {
    let names = regex.capture_names().enumerate();
    names.filter_map(|(index, name)| Some((name?.rsplit('.').next()?, index)))
}

impl PartialEq for Matcher {
    fn eq(&self, other: &Self) -> bool {
        self.op == other.op && self.name == other.name && self.value == other.value
    }
}

impl Eq for Matcher {}

impl fmt::Debug for Matcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{:?}", self.name, self.op.as_str(), self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(pattern: &str, matching: &[&str], others: &[&str]) {
        let matcher = Matcher::new(MatchOp::Regex, "a", pattern).unwrap_or_else(|error| panic!("{pattern}: {error}"));
        for value in matching {
            assert!(matcher.matches(value), "{pattern} does not match {value:?}");
        }
        for value in others {
            assert!(!matcher.matches(value), "{pattern} matches {value:?}");
        }
    }

    #[test]
    fn patterns_are_anchored_and_the_dot_matches_newlines() {
        check("a|b", &["a", "b"], &["ab", "xa", "bx", ""]);
        check("a.b", &["a\nb", "axb"], &["ab"]);
        check("(?i)Foo", &["foo", "FOO"], &["fo"]);
        check("(?-s)a.b", &["axb"], &["a\nb"]);
        check("", &[""], &["a"]);
    }

    #[test]
    fn braces_that_are_not_repetitions_are_literal() {
        check("/api/{id}/.*", &["/api/{id}/x"], &["/api/1/x"]);
        check("a{,5}", &["a{,5}"], &["aaa"]);
        check("a{2}", &["aa"], &["a{2}", "a"]);
        check("a{2,}b{1,3}?", &["aab", "aaabbb"], &["ab"]);
        check("x{01}", &["x{01}"], &["x"]);
        check("{}]", &["{}]"], &[]);
    }

    #[test]
    fn perl_classes_match_only_ascii() {
        check("\\d+", &["12"], &["\u{0661}"]);
        check("\\w+", &["a_1"], &["é"]);
        check("[\\W]", &["é", "-"], &["a"]);
        check("[\\d\\s]+", &["1 \t2"], &["\u{a0}"]);
        check("\\bfoo\\b.*", &["foo", "foo bar", "fooé"], &["foob"]);
        check("a\\Bb", &["ab"], &[]);
        check("\\pL\\p{^Greek}\\PL", &["éa1"], &["éα1", "éaa"]);
        check("[[:alpha:][:^ascii:]]+", &["abé"], &["1"]);
    }

    #[test]
    fn character_classes_have_no_nesting_or_set_operations() {
        check("[a&&b]+", &["a&b"], &["c"]);
        check("[a[b]+", &["[ab"], &["]"]);
        check("[]a]+", &["]a"], &["["]);
        check("[^]a]", &["b", "["], &["]", "a"]);
        check("[a-]+", &["a-"], &["b"]);
        check("[--a]+", &["-Za"], &["b"]);
        check("[~~#]+", &["~#"], &["a"]);
        check("[\\]\\-x]+", &["]-x"], &["\\"]);
    }

    #[test]
    fn escapes_and_flags_follow_go_syntax() {
        check("a\\Q.)", &["a.)"], &["ax)"]);
        check("(?)(?ii)a(?i-i)b", &["ab", "Ab"], &["aB"]);
        assert!(anchored("\\Qa").is_err());
        check("\\Qa.b*\\E+", &["a.b*", "a.b**"], &["axb"]);
        check("\\_\\<\\>\\ \\/", &["_<> /"], &[]);
        check("\\x41\\x{1F600}\\101\\0", &["A\u{1F600}A\0"], &[]);
        check("\\a\\f\\v\\n\\t", &["\x07\x0c\x0b\n\t"], &[]);
        check("(?P<n>a)(?<m>b)", &["ab"], &[]);
        check("(?P<n>a+)(?P<n>b)(?P<1>c)", &["abc"], &[]);
        check("a\\z|\\Ab", &["a", "b"], &[]);
    }

    #[test]
    fn invalid_patterns_are_rejected_with_go_error_messages() {
        for (pattern, reason) in [
            ("[", "missing closing ]: `[`"),
            ("x[a", "missing closing ]: `[a`"),
            ("ab.*)|(ac", "unexpected ): `ab.*)|(ac`"),
            ("(\\Qa)", "missing closing ): `(\\Qa)`"),
            ("(", "missing closing ): `(`"),
            (")", "unexpected ): `)`"),
            ("a\\", "trailing backslash at end of expression: ``"),
            ("a**", "invalid nested repetition operator: `**`"),
            ("a+?*", "invalid nested repetition operator: `+?*`"),
            ("a{2}{3}", "invalid nested repetition operator: `{2}{3}`"),
            ("*a", "missing argument to repetition operator: `*`"),
            ("a|*", "missing argument to repetition operator: `*`"),
            ("(+)", "missing argument to repetition operator: `+`"),
            ("a{1001}", "invalid repeat count: `{1001}`"),
            ("a{2,1}", "invalid repeat count: `{2,1}`"),
            ("\\1", "invalid escape sequence: `\\1`"),
            ("\\8", "invalid escape sequence: `\\8`"),
            ("\\C", "invalid escape sequence: `\\C`"),
            ("\\Z", "invalid escape sequence: `\\Z`"),
            ("\\u00e9", "invalid escape sequence: `\\u`"),
            ("\\é", "invalid escape sequence: `\\é`"),
            ("[a-\\d]", "invalid escape sequence: `\\d`"),
            ("[z-a]", "invalid character class range: `z-a`"),
            ("[[:foo:]]", "invalid character class range: `[:foo:]`"),
            ("\\p{Foo}", "invalid character class range: `\\p{Foo}`"),
            ("(?x)a", "invalid or unsupported Perl syntax: `(?x`"),
            ("(?P<n", "invalid named capture: `(?P<n`"),
        ] {
            let error = Matcher::new(MatchOp::Regex, "a", pattern).unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("error parsing regexp: {reason}"),
                "{pattern}"
            );
        }
        let bomb = Matcher::new(MatchOp::Regex, "a", "((a{500}){500}){500}").unwrap_err();
        assert!(bomb.to_string().contains("size limit"), "{bomb}");
    }

    proptest::proptest! {
        #[test]
        fn no_pattern_makes_the_translation_panic(pattern in "[\\\\\\[\\](){}*+?|.^$a-c0-9xQEpdb:,é-]{0,24}") {
            let _ = anchored(&pattern);
        }
    }
}
