//! A regular expression of a matcher, ready to be asked.
//!
//! Many name values and nothing else: `web-1|web-2|…`, which a dashboard writes for "all" of a list, may have thousands. Those are kept
//! as a sorted list. It takes a fraction of an automaton's memory and time, and an index can look its values up.

use super::{
    REGEX_BYTES_MAX, RegexError,
    re2::{self, LIST_BYTES_MAX},
    wildcard::Wildcards,
};
use crate::quota::{self, Hold, Refusal};
use parking_lot::Mutex;
use regex_syntax::hir::{Class, Hir, HirKind};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

/// Ways to combine parts, as in `(a|b)-(1|2)`, up to which an expression counts as a list.
const COMBINATIONS_MAX: usize = 256;

/// Bytes of texts that may be made while even a short expression is taken apart.
const ROOM_MIN: usize = 64 << 10;

/// Compiled sizes in bytes that are tried, each twice the one before, so that what an automaton takes is roughly known.
pub(super) const SIZE_MIN: usize = 8 << 10;

/// Compiled size of a character in a list of host names whose dots stand for any character.
const BYTES_PER_CHARACTER: usize = 128;

/// What does not fit into that is refused: a bomb such as `(a{1000}){1000}`, or very many alternatives that are no texts.
const SIZE_MAX: usize = 32 << 20;

/// Bytes that the automata of all matchers in the process may take together: a request may have very many.
const SIZES_TOGETHER_MAX: usize = 512 << 20;

/// The most work of one match, in bytes of automaton times bytes of text. A match cannot be interrupted.
const MATCH_COST_MAX: u64 = 1 << 35;

/// What they take.
static TAKEN: AtomicUsize = AtomicUsize::new(0);

/// Patterns that are longer than this take tens of megabytes while they are read, up to 150.
const LONG_BYTES_MIN: usize = 32 << 10;

/// So few of them are read at a time; more wait for their turn, a second or two.
static LONG_TURNS: [Mutex<()>; 4] = [const { Mutex::new(()) }; 4];

/// Memory for each byte of a pattern while it is parsed.
const PARSING_BYTES_PER_BYTE: usize = 512;

/// Counts turns, to spread them.
static NEXT_TURN: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug, Clone)]
pub(super) enum Expression {
    /// Matches these values alone; sorted and distinct.
    Texts(Arc<[Arc<str>]>),
    Wildcards(Arc<Wildcards>),
    Automaton(Arc<Automaton>),
}

pub(super) struct Automaton {
    regex: regex::Regex,
    pub(super) size: usize,
    /// Longer values are too costly to try.
    value_bytes_max: usize,
    /// No longer value can match, which the engine sees without reading it.
    match_bytes_max: usize,
    _hold: Hold,
}

/// A regular expression is too large to be tried on a value of this length.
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

/// Like [`anchored`](super::anchored), for a read: it is charged to the current lease, and each match is bounded.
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
        // A match keeps and copies the positions of all groups for each state.
        let groups = automaton.regex.captures_len();
        let _groups = Hold::of(automaton.size.saturating_mul(groups)).map_err(refused)?;
        automaton.value_bytes_max /= 1 + groups / 16;
        Ok(Self { automaton, _groups })
    }

    /// The compiled expression.
    pub fn regex(&self) -> &regex::Regex {
        &self.automaton.regex
    }

    /// The groups, if `value` matches.
    pub fn captures<'v>(&self, value: &'v str) -> Result<Option<regex::Captures<'v>>, TooCostly> {
        self.automaton.check_cost(value)?;
        Ok(self.regex().captures(value))
    }
}

impl Expression {
    /// Reads an expression as Prometheus does: in Go's syntax, anchored at both ends, the dot matches newlines.
    pub(super) fn new(pattern: &str) -> Result<Self, RegexError> {
        if let Some(texts) = listed(pattern) {
            return Ok(Self::texts(texts));
        }
        let translated = re2::translate(pattern, re2::Anchoring::AfterParsing)?;
        if let Some(mut wildcards) = Wildcards::new(pattern, &translated) {
            wildcards.charge().map_err(refused)?;
            return Ok(Self::Wildcards(Arc::new(wildcards)));
        }
        let turn = || LONG_TURNS[NEXT_TURN.fetch_add(1, Relaxed) % LONG_TURNS.len()].lock();
        let _turn = (pattern.len() > LONG_BYTES_MIN).then(turn);
        let _parsing = hold_for_parsing(pattern)?;
        let mut match_bytes_max = None;
        if let Ok(hir) = regex_syntax::parse(&translated) {
            if let Some(texts) = whole_texts(&hir, translated.len()) {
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
        Self::Texts(texts.into())
    }

    pub(super) fn is_match(&self, value: &str) -> bool {
        match self {
            Self::Texts(texts) => texts.binary_search_by(|text| (**text).cmp(value)).is_ok(),
            Self::Wildcards(wildcards) => wildcards.is_match(value),
            Self::Automaton(automaton) => automaton.regex.is_match(value),
        }
    }
}

impl Automaton {
    fn new(translated: &str, size_max: usize) -> Result<Self, RegexError> {
        // A long pattern needs about so much, and each try takes its time.
        let likely = translated.len().saturating_mul(BYTES_PER_CHARACTER).next_power_of_two();
        let mut size = likely.clamp(SIZE_MIN, size_max);
        let mut hold = Hold::current();
        loop {
            check_awaited()?;
            // The forward and the reverse automaton, and their caches, which are seldom full.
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
        let with_this = |taken: usize| taken.checked_add(size).filter(|sizes| *sizes <= SIZES_TOGETHER_MAX);
        match TAKEN.fetch_update(Relaxed, Relaxed, with_this) {
            Ok(_) => Ok(Self {
                regex,
                size,
                value_bytes_max: usize::try_from(MATCH_COST_MAX / size as u64).unwrap_or(usize::MAX),
                match_bytes_max: usize::MAX,
                _hold: hold,
            }),
            Err(_) => Err(RegexError::Exhausted(SIZES_TOGETHER_MAX)),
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
        TAKEN.fetch_sub(self.size, Relaxed);
    }
}

impl fmt::Debug for Automaton {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.translated())
    }
}

/// The most that an automaton of `size` bytes may cache on one thread.
fn cache_bytes(size: usize) -> usize {
    (16 * size).min(2 << 20)
}

/// Charges the current read for the trees that parsing `pattern` builds.
pub(super) fn hold_for_parsing(pattern: &str) -> Result<Hold, RegexError> {
    check_awaited()?;
    let classes = pattern.matches("\\p").count() + pattern.matches("\\P").count();
    Hold::of(pattern.len() * PARSING_BYTES_PER_BYTE + classes * (8 << 10)).map_err(refused)
}

fn check_awaited() -> Result<(), RegexError> {
    match quota::is_abandoned() {
        true => Err(RegexError::Invalid("the request was canceled".to_owned())),
        false => Ok(()),
    }
}

fn refused(refusal: Refusal) -> RegexError {
    match quota::current().filter(|_| refusal.is_temporary()) {
        Some(lease) => RegexError::Exhausted(lease.bytes_max()),
        None => RegexError::Invalid(refusal.to_string()),
    }
}

/// Compiles a translated expression within so many bytes.
pub(super) fn compile(translated: &str, size: usize) -> Result<regex::Regex, regex::Error> {
    regex::RegexBuilder::new(translated).size_limit(size).build()
}

/// The texts of a pattern that is nothing but a list of them, `a|b\.c` or `(a|b)`. Found without the parser, whose trees are large.
fn listed(pattern: &str) -> Option<Vec<Arc<str>>> {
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
    // Before each takes memory of its own: a million empty ones are one.
    texts.sort_unstable();
    texts.dedup();
    Some(texts.into_iter().map(unescaped).collect())
}

/// The text without the backslashes that escape something.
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

/// The texts that an expression with its anchors matches, if it can match nothing else.
fn whole_texts(anchored: &Hir, len: usize) -> Option<Vec<Arc<str>>> {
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
    let texts = Room(ROOM_MIN + 8 * len).combined(parts)?.into_iter();
    texts.map(|text| String::from_utf8(text).ok().map(Arc::from)).collect()
}

/// How many bytes of texts may still be made. Parts of texts are copied into longer ones again and again.
struct Room(usize);

impl Room {
    /// The texts that an expression can match, if there are few forms of them.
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

    /// Every text of the first part with every one of the next, and so on.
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
    fn lists_are_told_from_other_expressions() {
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
                Expression::Texts(texts) => Some(texts.len()),
                Expression::Automaton(_) | Expression::Wildcards(_) => None,
            };
            assert_eq!(texts, expected, "{:.40}", pattern);
        }
    }

    #[test]
    fn what_dashboards_and_scripts_write_is_not_too_large() {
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
    fn a_long_pattern_is_refused_before_it_is_parsed() {
        let refused = |pattern: String| {
            let error = Expression::new(&pattern).expect_err("it is long").to_string();
            let told = format!("expression has {} bytes, at most 262144 are allowed", pattern.len());
            assert!(error.contains(&told), "{error}");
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
    fn few_long_patterns_are_read_at_a_time() {
        let turns = LONG_TURNS.each_ref().map(Mutex::lock);
        let (sender, receiver) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(move || sender.send(Expression::new(&format!("a+{}", "b".repeat(LONG_BYTES_MIN)))));
            assert!(receiver.recv_timeout(Duration::from_millis(300)).is_err(), "it waits");
            drop(turns);
            assert!(receiver.recv().unwrap().is_ok());
        });
    }

    #[test]
    fn what_others_take_is_a_temporary_shortage() {
        let regex = || regex::Regex::new("a").unwrap();
        let error = Automaton::charged(regex(), SIZES_TOGETHER_MAX + 1, Hold::default()).unwrap_err();
        assert_eq!(error, RegexError::Exhausted(SIZES_TOGETHER_MAX));
        assert!(
            Automaton::charged(regex(), 1, Hold::default()).is_ok(),
            "what was refused takes nothing"
        );
    }

    #[test]
    fn a_list_is_not_made_longer_and_longer() {
        // Each group would copy all texts once more.
        let many = (0..3000).map(|index| format!("a{index}")).collect::<Vec<_>>().join("|");
        let pattern = format!("({many}){}", "(x)".repeat(3000));
        assert!(matches!(Expression::new(&pattern), Ok(Expression::Automaton(_))));
    }
}
