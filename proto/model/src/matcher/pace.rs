//! Makes scans over label values yield, so that they can be canceled and other requests get the thread.

use super::{Matcher, TooCostly};
use futures::FutureExt as _;

/// Amount of regex matching work between two yields, measured as automaton bytes times text bytes. That much work takes
/// tens of milliseconds at worst.
const WORK_PER_YIELD: usize = 1 << 29;

/// The fixed cost of visiting one label value, excluding the regex match. Like `WORK_PER_YIELD`, it is measured as
/// automaton bytes times text bytes.
const VISIT: usize = WORK_PER_YIELD / 8192;

/// Size in bytes of the largest regex automaton that may be run on label values without first checking their length.
const BRIEF_BYTES_MAX: usize = 128 << 10;

/// Tracks how much work a scan over label values has done, to decide when it should yield to other tasks. It uses no
/// clock, so simulations are deterministic.
#[derive(Debug, Default)]
pub struct Pace {
    spent: usize,
    never_yields: bool,
    is_bounded: bool,
    refused: Option<TooCostly>,
}

impl Pace {
    /// Creates a `Pace` for a read. It skips matches that are [too costly](Matcher::check_cost), so the result of a
    /// scan is valid only if [`Self::check`] succeeds afterwards.
    pub fn bounded() -> Self {
        Self {
            is_bounded: true,
            ..Self::default()
        }
    }

    /// Calls [`Matcher::matches`]. If this pace is [bounded](Self::bounded) and the match is too costly, records the
    /// error and returns false instead.
    #[inline]
    pub fn matches(&mut self, matcher: &Matcher, value: &str) -> bool {
        match matcher.check_cost(value) {
            Err(refused) if self.is_bounded => {
                self.refused = Some(refused);
                false
            }
            _ => matcher.matches(value),
        }
    }

    /// Fails if a match was skipped because it was too costly.
    pub fn check(&self) -> Result<(), TooCostly> {
        self.refused.map_or(Ok(()), Err)
    }

    /// Runs `scan` to completion without yielding, for synchronous callers. `scan` must await nothing but the `Pace`
    /// that it is given.
    pub fn at_once<T>(scan: impl AsyncFnOnce(&mut Pace) -> T) -> T {
        let mut pace = Pace {
            never_yields: true,
            ..Pace::default()
        };
        scan(&mut pace).now_or_never().expect("the scan awaits only its pace")
    }

    /// Whether matching `count` label values of typical length against `matcher` is quick enough to do without
    /// yielding.
    pub fn is_brief(matcher: &Matcher, count: usize) -> bool {
        let size = matcher.automaton_bytes();
        size <= BRIEF_BYTES_MAX && size.saturating_mul(count) <= WORK_PER_YIELD / 8
    }

    /// Adds the work of visiting `count` label values or series. Returns whether it is time to call [`Self::pause`].
    #[inline]
    pub fn visit(&mut self, count: usize) -> bool {
        self.spent = self.spent.saturating_add(VISIT.saturating_mul(count));
        self.spent >= WORK_PER_YIELD
    }

    /// Adds the work of matching `value` against `matcher`. Returns whether it is time to call [`Self::pause`].
    #[inline]
    pub fn spend(&mut self, matcher: &Matcher, value: &str) -> bool {
        self.spent = (self.spent).saturating_add(matcher.automaton_bytes().saturating_mul(value.len()));
        self.visit(1)
    }

    /// Resets the work counter and yields to other tasks. The caller must hold no lock.
    pub async fn pause(&mut self) {
        self.spent = 0;
        if !self.never_yields {
            tokio::task::yield_now().await;
        }
    }
}

/// Whether the regular expressions in `text` are certain to compile within a few milliseconds. `text` is a pattern or a
/// whole query.
pub fn compiles_quickly(text: &str) -> bool {
    const EXPANDED_BYTES_MAX: usize = 16 << 10;
    let mut expanded = text.len();
    for (at, _) in text.match_indices('{') {
        let counts = text[at + 1..].split(|c: char| !c.is_ascii_digit() && c != ',').next();
        let counts = counts.unwrap_or_default().split(',');
        let count = counts.filter_map(|count| count.parse().ok()).max().unwrap_or(1usize);
        expanded = match text[..at].ends_with(')') {
            true => expanded.saturating_mul(count.max(1)),
            false => expanded.saturating_add(count.saturating_mul(8) - count.min(1) * 8),
        };
    }
    // A Unicode class compiles to as much as hundreds of literal characters do, so lower the limit if there is one.
    let has_classes = text.contains("\\p") || text.contains("\\P");
    expanded <= EXPANDED_BYTES_MAX / if has_classes { 128 } else { 1 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::matcher::MatchOp;

    #[test]
    fn scan_with_a_larger_regex_automaton_yields_after_fewer_values() {
        let values_per_yield = |pattern: &str| {
            let (matcher, mut pace) = (Matcher::new(MatchOp::Regex, "a", pattern).unwrap(), Pace::default());
            (1..).find(|_| pace.spend(&matcher, &"x".repeat(40))).unwrap()
        };
        assert_eq!(values_per_yield("a|b"), 8192);
        assert!(values_per_yield(".*a.*") > 1000);
        assert!(values_per_yield(".*a.{1000}") < 20);
    }

    #[test]
    fn match_is_refused_as_too_costly_only_for_a_large_regex_on_a_long_value() {
        let try_on = |pattern: &str, bytes: usize| {
            let (matcher, mut pace) = (Matcher::new(MatchOp::Regex, "a", pattern).unwrap(), Pace::bounded());
            let matches = pace.matches(&matcher, &"a".repeat(bytes));
            pace.check().map(|()| matches).map_err(|error| error.to_string())
        };
        assert_eq!(try_on(".*(a|b.c)+", 1 << 20), Ok(true));
        assert_eq!(try_on(".*a.{1000}", 1001), Ok(true));
        assert_eq!(try_on("a.{1000}", 60_000), Ok(false));
        assert!(try_on(".*a.{1000}", 60_000).unwrap_err().contains("one has 60000"));
    }

    #[test]
    fn compiles_quickly_is_false_for_large_repetitions_and_unicode_classes() {
        for quick in [
            "up{job=~\"a.*\"}",
            "[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{12}",
            "(\\d{1,3}\\.){3}",
        ] {
            assert!(compiles_quickly(quick), "{quick}");
        }
        for slow in [
            "((a{500}){500}){500}",
            "\\pL{100}",
            &".{1000}".repeat(3),
            &"a".repeat(20_000),
        ] {
            assert!(!compiles_quickly(slow), "{slow}");
        }
    }
}
