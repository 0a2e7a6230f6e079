//! The compiled regular expression of a matcher.
//!
//! Many expressions are only lists of literals, such as the `web-1|web-2|…` that a dashboard generates for "all",
//! sometimes with thousands of entries. These are stored as a sorted list, which needs far less memory and time than an
//! automaton and allows index lookups.

use super::{
    REGEX_BYTES_MAX, RegexError,
    re2::{self, LIST_BYTES_MAX},
    wildcard::Wildcards,
};
use crate::quota::{self, Hold, Refusal};
use regex_syntax::hir::{Class, Hir, HirKind};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};
use tracing_mutex::parkinglot::Mutex;

/// Maximum number of combinations, as in `(a|b)-(1|2)`, for which an expression is expanded to a list.
const COMBINATIONS_MAX: usize = 256;

/// Bytes that expanding an expression to literals may always allocate. Longer patterns get a larger budget.
const EXPANSION_BYTES_MIN: usize = 64 << 10;

/// The smallest size limit in bytes tried when compiling. The limit doubles until the automaton fits, which yields its
/// approximate size.
pub(super) const SIZE_MIN: usize = 8 << 10;

/// Estimated compiled bytes per pattern character, for a list of host names with unescaped dots.
const BYTES_PER_CHARACTER: usize = 128;

/// Maximum compiled size in bytes. It rejects patterns such as `(a{1000}){1000}` and huge non-literal alternations.
const SIZE_MAX: usize = 32 << 20;

/// Maximum total size in bytes of all automata in the process, since one request can contain many matchers.
const TOTAL_SIZE_MAX: usize = 512 << 20;

/// Maximum cost of one match, measured as automaton bytes times text bytes. It is limited because a match cannot be
/// interrupted.
const MATCH_COST_MAX: u64 = 1 << 35;

/// Total size in bytes of all live automata.
static TOTAL_SIZE: AtomicUsize = AtomicUsize::new(0);

/// Pattern length in bytes above which parsing takes one of `LONG_PARSE_LOCKS`, because parsing such a pattern needs up
/// to 150 MB.
const LONG_BYTES_MIN: usize = 32 << 10;

/// Limits how many long patterns are parsed concurrently. Others wait, typically a second or two.
static LONG_PARSE_LOCKS: [Mutex<()>; 4] = [const { Mutex::new(()) }; 4];

/// Estimated bytes of memory that the parser needs per byte of pattern.
const PARSING_BYTES_PER_BYTE: usize = 512;

/// Round-robin index into `LONG_PARSE_LOCKS`.
static NEXT_LOCK: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug, Clone)]
pub(super) enum Expression {
    /// Matches exactly these values, which are sorted and distinct.
    Literals(Arc<[Arc<str>]>),
    Wildcards(Arc<Wildcards>),
    Automaton(Arc<Automaton>),
}

pub(super) struct Automaton {
    regex: regex::Regex,
    pub(super) size: usize,
    /// Maximum length of a value that may be matched within the cost limit.
    value_bytes_max: usize,
    /// Length of the longest possible match. The engine rejects longer values without reading them.
    match_bytes_max: usize,
    _hold: Hold,
}

/// The error when matching a regular expression against a label value would take too long, given the sizes of both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "regular expression too expensive: at its compiled size of {} KiB it is limited to label values of {value_bytes_max} \
     bytes, but one has {value_bytes}; simplify the expression",
    size >> 10
)]
pub struct TooCostly {
    size: usize,
    value_bytes: usize,
    value_bytes_max: usize,
}

/// A regex with capture groups for use in a query. It is compiled like [`anchored`](super::anchored), but its memory is
/// charged to the current request and the cost of each match is limited.
#[derive(Debug)]
pub struct Capturing {
    automaton: Automaton,
    _groups: Hold,
}

impl Capturing {
    /// Compiles `pattern`.
    pub fn new(pattern: &str) -> Result<Self, RegexError> {
        let translated = re2::translate(pattern, re2::Anchoring::BeforeParsing)?;
        let _parsing = hold_for_parsing(pattern)?;
        let mut automaton = Automaton::new(&translated, REGEX_BYTES_MAX)?;
        // Memory and matching cost grow with the number of groups, because the engine tracks the positions of all
        // groups for each state.
        let groups = automaton.regex.captures_len();
        let _groups = Hold::of(automaton.size.saturating_mul(groups)).map_err(refused)?;
        automaton.value_bytes_max /= 1 + groups / 16;
        Ok(Self { automaton, _groups })
    }

    /// The compiled expression.
    pub fn regex(&self) -> &regex::Regex {
        &self.automaton.regex
    }

    /// Returns the capture groups if `value` matches. Fails if the match would be too costly.
    pub fn captures<'v>(&self, value: &'v str) -> Result<Option<regex::Captures<'v>>, TooCostly> {
        self.automaton.check_cost(value)?;
        Ok(self.regex().captures(value))
    }
}

impl Expression {
    /// Compiles `pattern` as Prometheus does: Go syntax, anchored at both ends, and `.` matches newlines.
    pub(super) fn new(pattern: &str) -> Result<Self, RegexError> {
        if let Some(texts) = parse_literal_list(pattern) {
            return Ok(Self::texts(texts));
        }
        let translated = re2::translate(pattern, re2::Anchoring::AfterParsing)?;
        if let Some(mut wildcards) = Wildcards::new(pattern, &translated) {
            wildcards.charge().map_err(refused)?;
            return Ok(Self::Wildcards(Arc::new(wildcards)));
        }
        let lock_next = || LONG_PARSE_LOCKS[NEXT_LOCK.fetch_add(1, Relaxed) % LONG_PARSE_LOCKS.len()].lock();
        let _guard = (pattern.len() > LONG_BYTES_MIN).then(lock_next);
        let _parsing = hold_for_parsing(pattern)?;
        let mut match_bytes_max = None;
        if let Ok(hir) = regex_syntax::parse(&translated) {
            if let Some(texts) = expand_to_literals(&hir, translated.len()) {
                return Ok(Self::texts(texts));
            }
            match_bytes_max = hir.properties().maximum_len();
        }
        let mut automaton = Automaton::new(&translated, SIZE_MAX)?;
        automaton.match_bytes_max = match_bytes_max.unwrap_or(usize::MAX);
        Ok(Self::Automaton(Arc::new(automaton)))
    }

    fn texts(mut texts: Vec<Arc<str>>) -> Self {
        texts.sort_unstable();
        texts.dedup();
        Self::Literals(texts.into())
    }

    pub(super) fn is_match(&self, value: &str) -> bool {
        match self {
            Self::Literals(texts) => texts.binary_search_by(|text| (**text).cmp(value)).is_ok(),
            Self::Wildcards(wildcards) => wildcards.is_match(value),
            Self::Automaton(automaton) => automaton.regex.is_match(value),
        }
    }
}

impl Automaton {
    fn new(translated: &str, size_max: usize) -> Result<Self, RegexError> {
        // Each attempt is expensive, so start at the size that the pattern's length suggests.
        let likely = translated.len().saturating_mul(BYTES_PER_CHARACTER).next_power_of_two();
        let mut size = likely.clamp(SIZE_MIN, size_max);
        let mut hold = Hold::current();
        loop {
            check_not_cancelled()?;
            // Charge for the forward and reverse automata, and for part of their caches, which are seldom full.
            hold.set(2 * size + cache_bytes(size) / 2).map_err(refused)?;
            let mut builder = regex::RegexBuilder::new(translated);
            match builder.size_limit(size).dfa_size_limit(cache_bytes(size)).build() {
                Ok(regex) => return Self::charged(regex, size, hold),
                Err(regex::Error::CompiledTooBig(_)) if size < size_max => size *= 2,
                Err(error) => return Err(re2::reason(&error)),
            }
        }
    }

    fn charged(regex: regex::Regex, size: usize, hold: Hold) -> Result<Self, RegexError> {
        let with_this = |taken: usize| taken.checked_add(size).filter(|sizes| *sizes <= TOTAL_SIZE_MAX);
        match TOTAL_SIZE.fetch_update(Relaxed, Relaxed, with_this) {
            Ok(_) => Ok(Self {
                regex,
                size,
                value_bytes_max: usize::try_from(MATCH_COST_MAX / size as u64).unwrap_or(usize::MAX),
                match_bytes_max: usize::MAX,
                _hold: hold,
            }),
            Err(_) => Err(RegexError::Exhausted(TOTAL_SIZE_MAX)),
        }
    }

    #[inline]
    pub(super) fn check_cost(&self, value: &str) -> Result<(), TooCostly> {
        match value.len() <= self.value_bytes_max || value.len() > self.match_bytes_max {
            true => Ok(()),
            false => Err(TooCostly {
                size: self.size,
                value_bytes: value.len(),
                value_bytes_max: self.value_bytes_max,
            }),
        }
    }

    /// The expression in the syntax of the `regex` crate.
    pub(super) fn translated(&self) -> &str {
        self.regex.as_str()
    }
}

impl Drop for Automaton {
    fn drop(&mut self) {
        TOTAL_SIZE.fetch_sub(self.size, Relaxed);
    }
}

impl fmt::Debug for Automaton {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.translated())
    }
}

/// Returns the per-thread limit in bytes on the DFA cache of an automaton of `size` bytes.
fn cache_bytes(size: usize) -> usize {
    (16 * size).min(2 << 20)
}

/// Charges the current request for the memory of the syntax trees that parsing `pattern` builds.
pub(super) fn hold_for_parsing(pattern: &str) -> Result<Hold, RegexError> {
    check_not_cancelled()?;
    let classes = pattern.matches("\\p").count() + pattern.matches("\\P").count();
    Hold::of(pattern.len() * PARSING_BYTES_PER_BYTE + classes * (8 << 10)).map_err(refused)
}

fn check_not_cancelled() -> Result<(), RegexError> {
    match quota::is_abandoned() {
        true => Err(RegexError::Invalid("the request was canceled".to_owned())),
        false => Ok(()),
    }
}

fn refused(refusal: Refusal) -> RegexError {
    match quota::current().filter(|_| refusal.is_temporary()) {
        Some(lease) => RegexError::Exhausted(lease.bytes_max()),
        None => RegexError::Refused(refusal),
    }
}

/// Compiles a translated expression with a size limit in bytes.
pub(super) fn compile(translated: &str, size: usize) -> Result<regex::Regex, regex::Error> {
    regex::RegexBuilder::new(translated).size_limit(size).build()
}

/// Returns the literals of a plain list such as `a|b\.c` or `(a|b)`. This avoids the parser, whose syntax trees are
/// large.
fn parse_literal_list(pattern: &str) -> Option<Vec<Arc<str>>> {
    if pattern.len() > LIST_BYTES_MAX {
        return None;
    }
    let inner = pattern.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
    let list = inner.unwrap_or(pattern);
    let (mut texts, mut start, mut escaped) = (Vec::new(), 0, false);
    for (at, byte) in list.bytes().enumerate() {
        match byte {
            _ if escaped && !byte.is_ascii_punctuation() => return None,
            _ if escaped => escaped = false,
            b'\\' => escaped = true,
            b'|' => {
                texts.push(&list[start..at]);
                start = at + 1;
            }
            b'.' | b'*' | b'+' | b'?' | b'(' | b')' | b'[' | b'{' | b'^' | b'$' => return None,
            _ => {}
        }
    }
    if escaped {
        return None;
    }
    texts.push(&list[start..]);
    // Deduplicate before allocating, so that a million empty alternatives cost one allocation.
    texts.sort_unstable();
    texts.dedup();
    Some(texts.into_iter().map(unescaped).collect())
}

/// Removes the escaping backslashes from `text`.
fn unescaped(text: &str) -> Arc<str> {
    if !text.contains('\\') {
        return text.into();
    }
    let mut escaping = false;
    let stays = |c: &char| {
        escaping = *c == '\\' && !escaping;
        !escaping
    };
    text.chars().filter(stays).collect::<String>().into()
}

/// Returns all strings that an anchored expression matches, if it can be expanded to a list.
fn expand_to_literals(anchored: &Hir, len: usize) -> Option<Vec<Arc<str>>> {
    let HirKind::Concat(parts) = anchored.kind() else {
        return None;
    };
    let [first, parts @ .., last] = &parts[..] else {
        return None;
    };
    let anchors = [first, last].map(|hir| matches!(hir.kind(), HirKind::Look(_)));
    if anchors != [true, true] {
        return None;
    }
    let texts = Expander(EXPANSION_BYTES_MIN + 8 * len).combined(parts)?.into_iter();
    texts.map(|text| String::from_utf8(text).ok().map(Arc::from)).collect()
}

/// Expands an expression to literals within a budget of bytes. The budget is needed because concatenation copies
/// prefixes repeatedly.
struct Expander(usize);

impl Expander {
    /// Returns all strings that `hir` matches, or `None` if there are too many.
    fn texts(&mut self, hir: &Hir) -> Option<Vec<Vec<u8>>> {
        match hir.kind() {
            HirKind::Empty => Some(vec![Vec::new()]),
            HirKind::Literal(literal) => Some(vec![self.text(&literal.0, &[])?]),
            HirKind::Capture(capture) => self.texts(&capture.sub),
            HirKind::Class(Class::Unicode(class)) => {
                let mut texts = Vec::new();
                for c in class.ranges().iter().flat_map(|range| range.start()..=range.end()) {
                    if texts.len() == COMBINATIONS_MAX {
                        return None;
                    }
                    texts.push(self.text(c.encode_utf8(&mut [0; 4]).as_bytes(), &[])?);
                }
                Some(texts)
            }
            HirKind::Repetition(repeated) if (repeated.min, repeated.max) == (0, Some(1)) => {
                let mut texts = self.texts(&repeated.sub)?;
                texts.push(Vec::new());
                Some(texts)
            }
            HirKind::Concat(parts) => self.combined(parts),
            HirKind::Alternation(parts) => {
                let mut all = Vec::with_capacity(parts.len());
                for part in parts {
                    all.append(&mut self.texts(part)?);
                }
                Some(all)
            }
            HirKind::Class(Class::Bytes(_)) | HirKind::Look(_) | HirKind::Repetition(_) => None,
        }
    }

    /// Returns the cross product of the strings that `parts` match, concatenated.
    fn combined(&mut self, parts: &[Hir]) -> Option<Vec<Vec<u8>>> {
        let mut all = vec![Vec::new()];
        for part in parts {
            let ends = self.texts(part)?;
            if all.len() > 1 && ends.len() > 1 && all.len() * ends.len() > COMBINATIONS_MAX {
                return None;
            }
            let mut longer = Vec::with_capacity(all.len() * ends.len());
            for begin in &all {
                for end in &ends {
                    longer.push(self.text(begin, end)?);
                }
            }
            all = longer;
        }
        Some(all)
    }

    fn text(&mut self, begin: &[u8], end: &[u8]) -> Option<Vec<u8>> {
        self.0 = self.0.checked_sub(begin.len() + end.len() + size_of::<Vec<u8>>())?;
        Some([begin, end].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{sync::mpsc, thread, time::Duration};

    #[test]
    fn literal_lists_are_distinguished_from_other_expressions() {
        let many = |form: fn(u32) -> String, count| (0..count).map(form).collect::<Vec<_>>().join("|");
        let escaped = many(|index| format!("web-{index}\\.example\\.org"), 20_000);
        for (pattern, expected) in [
            ("", Some(1)),
            ("a|b|a", Some(2)),
            ("a|b|", Some(3)),
            ("(web|api)-[12]b?", Some(8)),
            ("(?i)ab", Some(4)),
            ("a[&&]b", Some(1)),
            ("\\Qa.b\\E", Some(1)),
            ("(a\\.b|a\\|b|\\-|-|\\\\)", Some(4)),
            ("(a)|(b)", Some(2)),
            ("()", Some(1)),
            (&many(|index| format!("web-{index}"), 5000), Some(5000)),
            (&escaped, Some(20_000)),
            ("a.c", None),
            ("a+", None),
            ("a$", None),
            ("\\bab", None),
            ("[a-z][a-z]", None),
            ("(?i)a-much-longer-text", None),
        ] {
            let texts = match Expression::new(pattern).unwrap() {
                Expression::Literals(texts) => Some(texts.len()),
                Expression::Automaton(_) | Expression::Wildcards(_) => None,
            };
            assert_eq!(texts, expected, "{:.40}", pattern);
        }
    }

    #[test]
    fn large_generated_alternations_compile() {
        let join = |form: &dyn Fn(u32) -> String, count| (0..count).map(form).collect::<Vec<_>>().join("|");
        for (pattern, value) in [
            (
                join(&|index| format!("web-{index}.example.org"), 5000),
                "web-17.example.org",
            ),
            (join(&|index| format!(".*-{index}-.*"), 5000), "a-17-b"),
            (join(&|index| format!("web-{index}-.*"), 10_000), "web-17-b"),
            ("\\pL{1,100}".to_owned(), "\u{e4}bc"),
        ] {
            let expression = Expression::new(&pattern).unwrap_or_else(|error| panic!("{pattern:.40}: {error}"));
            assert!(expression.is_match(value) && !expression.is_match("-"), "{pattern:.40}");
        }
    }

    #[test]
    fn oversized_pattern_is_rejected_before_parsing() {
        let refused = |pattern: String| {
            let error = Expression::new(&pattern).expect_err("it is long").to_string();
            let expected = format!("expression has {} bytes, at most 262144 are allowed", pattern.len());
            assert!(error.contains(&expected), "{error}");
        };
        refused("(a|b.)".repeat(50_000));
        refused("a|".repeat(600_000));
        let classes = Expression::new(&"\\pL".repeat(1001)).expect_err("their tables are large");
        assert!(classes.to_string().contains("has 1001 classes"), "{classes}");
        let pods = (0..30_000)
            .map(|index| format!("web-{index:05}\\.example\\.org"))
            .collect::<Vec<_>>();
        let list = format!("({})", pods.join("|"));
        assert!(list.len() > 700_000 && list.len() < LIST_BYTES_MAX);
        let expression = Expression::new(&list).unwrap();
        assert!(expression.is_match("web-00017.example.org") && !expression.is_match("web-00017-example.org"));
    }

    #[test]
    fn concurrent_parsing_of_long_patterns_is_limited() {
        let guards = LONG_PARSE_LOCKS.each_ref().map(Mutex::lock);
        let (sender, receiver) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(move || sender.send(Expression::new(&format!("a+{}", "b".repeat(LONG_BYTES_MIN)))));
            assert!(receiver.recv_timeout(Duration::from_millis(300)).is_err(), "it waits");
            drop(guards);
            assert!(receiver.recv().unwrap().is_ok());
        });
    }

    #[test]
    fn exceeding_the_total_size_limit_is_a_temporary_error() {
        let regex = || regex::Regex::new("a").unwrap();
        let error = Automaton::charged(regex(), TOTAL_SIZE_MAX + 1, Hold::default()).unwrap_err();
        assert_eq!(error, RegexError::Exhausted(TOTAL_SIZE_MAX));
        assert!(
            Automaton::charged(regex(), 1, Hold::default()).is_ok(),
            "what was refused takes nothing"
        );
    }

    #[test]
    fn literal_expansion_stops_at_its_budget() {
        // Expanding each of the 3000 `(x)` groups would copy all 3000 literals again, which exceeds the budget.
        let many = (0..3000).map(|index| format!("a{index}")).collect::<Vec<_>>().join("|");
        let pattern = format!("({many}){}", "(x)".repeat(3000));
        assert!(matches!(Expression::new(&pattern), Ok(Expression::Automaton(_))));
    }
}
