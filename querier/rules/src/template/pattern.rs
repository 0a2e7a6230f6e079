//! Regular expressions of `match` and `reReplaceAll`: Go's syntax, unanchored, at a bounded cost.

use super::meter::{Buffer, Meter, Outcome, Stop, fail};
use model::{
    matcher::{Capturing, RegexError, named_groups},
    quota::Hold,
};
use regex::{Captures, Regex, RegexBuilder};
use std::collections::HashMap;

const PATTERN_BYTES_MAX: usize = 16 << 10;

/// The initial size limit for compiling a pattern. The limit is doubled, up to `SIZE_MAX`, until the pattern fits. The
/// final limit serves as an estimate of the compiled size, and so of the cost of a search.
const SIZE_MIN: usize = 4 << 10;
const SIZE_MAX: usize = 4 << 20;

/// Once the cached compiled patterns exceed this many bytes, the cache is cleared. The cache lets the alerts of one
/// evaluation share patterns.
const CACHED_BYTES_MAX: usize = 8 << 20;

/// Units of search cost that count as one template step. A search's worst-case cost is the compiled size times the
/// length of the text.
const COST_PER_STEP: usize = 8 << 10;

pub(super) struct Pattern {
    regex: Regex,
    size: usize,
    hold: Hold,
}

/// A cache of compiled patterns by their text, and their total size in bytes.
#[derive(Default)]
pub(super) struct Patterns(HashMap<String, Pattern>, usize);

impl Patterns {
    pub(super) fn get(&mut self, text: &str, meter: &mut Meter) -> Outcome<&Pattern> {
        meter.scan(text.len())?;
        if !self.0.contains_key(text) {
            if self.1 > CACHED_BYTES_MAX {
                *self = Self::default();
            }
            let pattern = Pattern::compile(text, meter)?;
            self.1 += pattern.hold.bytes();
            self.0.insert(text.to_owned(), pattern);
        }
        Ok(&self.0[text])
    }
}

/// Translates a Go pattern to the syntax of the `regex` crate, by using the translation for PromQL matchers and
/// removing its anchors.
fn translate(text: &str) -> Result<String, RegexError> {
    // An unterminated `\Q` quotes the rest of the pattern, which would include the added anchor. If parsing fails,
    // retry with a closing `\E`.
    let anchored = Capturing::new(text).or_else(|error| match text.contains("\\Q") {
        true => Capturing::new(&format!("{text}\\E")).map_err(|_| error),
        false => Err(error),
    })?;
    let inner = anchored
        .regex()
        .as_str()
        .strip_prefix("^(?s:")
        .and_then(|rest| rest.strip_suffix(")$"));
    inner
        .map(str::to_owned)
        .ok_or_else(|| RegexError::Invalid("the expression cannot be translated".to_owned()))
}

impl Pattern {
    fn compile(text: &str, meter: &mut Meter) -> Outcome<Self> {
        if text.len() > PATTERN_BYTES_MAX {
            return fail(format!(
                "a regular expression exceeds the limit of {PATTERN_BYTES_MAX} bytes"
            ));
        }
        meter.step(1024 + 16 * text.len())?;
        let invalid = |reason: String| Stop::Error(format!("error parsing regexp: {reason}"));
        let translated = translate(text).map_err(|error| match error {
            RegexError::Invalid(reason) => invalid(reason),
            other => Stop::Error(other.to_string()),
        })?;
        let (mut size, mut hold) = (SIZE_MIN, Hold::current());
        loop {
            meter.step(size / 8)?;
            // Reserve memory for the forward and reverse automata and their caches.
            hold.set(text.len() + 8 * size)?;
            match RegexBuilder::new(&translated)
                .size_limit(size)
                .dfa_size_limit(2 * size)
                .build()
            {
                Ok(regex) => {
                    // Reserve more memory for capture groups: a search keeps the positions of all groups for each
                    // automaton state.
                    hold.grow(size * (regex.captures_len() - 1))?;
                    size *= 1 + regex.captures_len() / 16;
                    return Ok(Self { regex, size, hold });
                }
                Err(regex::Error::CompiledTooBig(_)) if size < SIZE_MAX => size *= 2,
                Err(error) => return Err(invalid(error.to_string())),
            }
        }
    }

    fn search_steps(&self, bytes: usize) -> usize {
        4 + self.size.saturating_mul(bytes) / COST_PER_STEP
    }

    pub(super) fn is_match(&self, text: &str, meter: &mut Meter) -> Outcome<bool> {
        meter.step(self.search_steps(text.len()))?;
        Ok(self.regex.is_match(text))
    }

    pub(super) fn replace_all(&self, replacement: &str, text: &str, meter: &mut Meter) -> Outcome<Buffer> {
        meter.step(self.search_steps(text.len()))?;
        let (mut out, mut end) = (Buffer::default(), 0);
        for found in self.regex.captures_iter(text) {
            // In the worst case, each search reads all the remaining text. Count only a fraction of that in steps, and
            // rely on the time limit to stop such a case.
            meter.step(4 + replacement.len() + self.search_steps(text.len() - end) / 256)?;
            let whole = found.get_match();
            out.push(&text[end..whole.start()])?;
            self.expand(replacement, &found, &mut out, meter)?;
            end = whole.end();
        }
        out.push(&text[end..])?;
        Ok(out)
    }

    /// Writes `replacement` to `out`, expanding `$name` and `${name}` to capture groups and `$$` to `$`. Any other `$`
    /// is kept.
    fn expand(&self, mut replacement: &str, found: &Captures, out: &mut Buffer, meter: &mut Meter) -> Outcome<()> {
        while let Some((before, rest)) = replacement.split_once('$') {
            out.push(before)?;
            let inner = rest.strip_prefix('{').unwrap_or(rest);
            let after = inner.trim_start_matches(|c: char| c == '_' || c.is_alphanumeric());
            let name = &inner[..inner.len() - after.len()];
            let after = if inner.len() < rest.len() {
                after.strip_prefix('}')
            } else {
                Some(after)
            };
            let Some(after) = after.filter(|_| !name.is_empty()) else {
                out.push("$")?;
                replacement = rest.strip_prefix('$').unwrap_or(rest);
                continue;
            };
            meter.step(found.len() / 4)?;
            let group = match name.parse().ok().filter(|_| name == "0" || !name.starts_with('0')) {
                Some(index) => found.get(index),
                None => named_groups(&self.regex).find_map(|(other, index)| found.get(index).filter(|_| other == name)),
            };
            out.push(group.map_or("", |group| group.as_str()))?;
            replacement = after;
        }
        out.push(replacement)
    }
}
