//! Translates regular expressions from the syntax of Go's `regexp` to that of the `regex` crate.
//!
//! Both derive from RE2 and mostly agree, but some differences would change or reject a query. In Go, braces that are
//! not a repetition (`/api/{id}`) are literal; `\d`, `\w`, `\s` and `\b` are ASCII-only; `\Q…\E` and octal escapes
//! exist; classes have no set operations; and a repetition cannot be repeated. All matchers use this translation, so an
//! expression means the same in every store. Error messages match Go's.

use super::RegexError;

/// Size limit of a plain list of alternatives, which bypasses the parser. It equals the size limit of a query.
pub(super) const LIST_BYTES_MAX: usize = 1 << 20;

/// Maximum repetition count.
const REPEAT_MAX: u32 = 1000;

/// Maximum pattern length in bytes. The syntax tree is about 500 times larger, and is built before the compiled size
/// can be checked. Ten thousand alternatives such as `web-1-.*` use half of this limit.
const PATTERN_BYTES_MAX: usize = 256 << 10;

/// Maximum number of Unicode classes such as `\pL` in a pattern. Each needs a 6 KB table during parsing.
const UNICODE_CLASSES_MAX: usize = 1000;

/// The wrapper around every pattern: anchors, and the flag that makes `.` match newlines. Go's error messages quote it.
const BEFORE: &str = "^(?s:";
const AFTER: &str = ")$";

/// Returns whether `pattern` contains only alphanumerics and `_-./: |`. Such patterns are common and need no
/// translation.
pub(super) fn is_plain(pattern: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-./: |".contains(&byte);
    pattern.bytes().all(is_plain)
}

/// Whether Prometheus adds the anchors to a pattern before or after parsing it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Anchoring {
    /// Anchors are added before parsing, as in `label_replace`. An unterminated `\Q` then quotes the closing anchor,
    /// which is an error.
    BeforeParsing,
    /// Anchors are added after parsing, as in label matchers.
    AfterParsing,
}

/// Translates `pattern` for the `regex` crate and anchors it at both ends.
pub(super) fn translate(pattern: &str, anchoring: Anchoring) -> Result<String, RegexError> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(RegexError::Invalid(format!(
            "expression has {} bytes, at most {PATTERN_BYTES_MAX} are allowed, or {LIST_BYTES_MAX} in a matcher for a plain list such as a|b\\.c",
            pattern.len()
        )));
    }
    let classes = pattern.matches("\\p").count() + pattern.matches("\\P").count();
    if classes > UNICODE_CLASSES_MAX {
        return Err(RegexError::Invalid(format!(
            "expression has {classes} classes such as \\pL, at most {UNICODE_CLASSES_MAX} are allowed"
        )));
    }
    if is_plain(pattern) {
        return Ok(format!("{BEFORE}{pattern}{AFTER}"));
    }
    let mut translation = Translation {
        pattern,
        anchoring,
        position: 0,
        out: String::with_capacity(pattern.len() + 16),
        groups: 0,
        names: Vec::new(),
        operand: Operand::Missing,
    };
    translation.out.push_str(BEFORE);
    translation.run()?;
    translation.out.push_str(AFTER);
    Ok(translation.out)
}

/// The operand that a following repetition operator would apply to.
#[derive(Clone, Copy)]
enum Operand {
    /// There is no operand, because this is the start of the pattern, a group or an alternative.
    Missing,
    /// There is a preceding item, which can be repeated.
    Present,
    /// A repetition whose operator starts at this offset. It cannot be repeated again.
    Repetition(usize),
}

struct Translation<'a> {
    pattern: &'a str,
    anchoring: Anchoring,
    /// Offset of the next byte to read.
    position: usize,
    out: String,
    /// Number of open groups.
    groups: i64,
    /// The group names seen so far.
    names: Vec<String>,
    operand: Operand,
}

type Step<T = ()> = Result<T, RegexError>;

fn error<T>(what: &str, fragment: &str) -> Step<T> {
    Err(RegexError::Invalid(format!("{what}: `{fragment}`")))
}

impl Translation<'_> {
    fn run(&mut self) -> Step {
        while let Some(c) = self.advance() {
            match c {
                '\\' => self.escape()?,
                '[' => self.class()?,
                '(' => self.group()?,
                ')' => {
                    self.groups -= 1;
                    if self.groups < 0 {
                        return error("unexpected )", self.pattern);
                    }
                    self.item(")");
                }
                '|' => {
                    self.out.push('|');
                    self.operand = Operand::Missing;
                }
                '*' | '+' | '?' => self.repetition(self.position - 1)?,
                '{' => match self.count() {
                    Some((length, valid)) => self.counted(length, valid)?,
                    None => self.item("\\{"),
                },
                '}' | ']' => self.literal(c),
                _ => {
                    self.out.push(c);
                    self.operand = Operand::Present;
                }
            }
        }
        match self.groups {
            0 => Ok(()),
            _ => error("missing closing )", self.pattern),
        }
    }

    /// Returns the pattern with its anchors, as Go quotes it when an unterminated `\Q` swallows the closing anchor.
    fn whole(&self) -> String {
        format!("{BEFORE}{}{AFTER}", self.pattern)
    }

    fn rest(&self) -> &str {
        &self.pattern[self.position..]
    }

    fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    fn advance(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.position += c.len_utf8();
        Some(c)
    }

    fn item(&mut self, text: &str) {
        self.out.push_str(text);
        self.operand = Operand::Present;
    }

    fn literal(&mut self, c: char) {
        push_literal(&mut self.out, c);
        self.operand = Operand::Present;
    }

    /// Translates an escape outside a class. The backslash has been consumed.
    fn escape(&mut self) -> Step {
        let start = self.position - 1;
        let Some(c) = self.peek() else {
            return error("trailing backslash at end of expression", "");
        };
        match c {
            'A' | 'z' => {
                self.position += 1;
                self.out.push('\\');
                self.out.push(c);
                self.operand = Operand::Present;
                Ok(())
            }
            'b' | 'B' => {
                self.position += 1;
                self.item(if c == 'b' { ASCII_BOUNDARY } else { ASCII_NO_BOUNDARY });
                Ok(())
            }
            'Q' => {
                self.position += 1;
                let length = match self.rest().find("\\E") {
                    Some(length) => length,
                    None if self.anchoring == Anchoring::AfterParsing => self.rest().len(),
                    None => return error("missing closing )", &self.whole()),
                };
                let quoted = self.rest()[..length].to_owned();
                quoted.chars().for_each(|c| self.literal(c));
                self.position = self.pattern.len().min(self.position + length + 2);
                Ok(())
            }
            _ => {
                if let Some(class) = self.perl_or_unicode_class(start)? {
                    self.item(&class);
                } else {
                    let c = self.escaped_char(start)?;
                    self.literal(c);
                }
                Ok(())
            }
        }
    }

    /// Translates a class escape such as `\d` or `\pN` to a class that can be nested. The backslash has been consumed.
    fn perl_or_unicode_class(&mut self, start: usize) -> Step<Option<String>> {
        let class = match self.peek() {
            Some('d') => "[0-9]",
            Some('D') => "[^0-9]",
            Some('s') => "[\\t\\n\\f\\r ]",
            Some('S') => "[^\\t\\n\\f\\r ]",
            Some('w') => "[0-9A-Za-z_]",
            Some('W') => "[^0-9A-Za-z_]",
            Some(p @ ('p' | 'P')) => return self.unicode_class(start, p == 'P').map(Some),
            _ => return Ok(None),
        };
        self.position += 1;
        Ok(Some(class.to_owned()))
    }

    /// Translates `\pN`, `\p{Greek}` or `\p{^Greek}`.
    fn unicode_class(&mut self, start: usize, mut negative: bool) -> Step<String> {
        self.position += 1;
        let name = match self.advance() {
            Some('{') => {
                let Some(length) = self.rest().find('}') else {
                    return error("invalid character class range", &self.pattern[start..]);
                };
                let name = self.rest()[..length].to_owned();
                self.position += length + 1;
                name
            }
            Some(letter) => letter.to_string(),
            None => return error("invalid character class range", &self.pattern[start..]),
        };
        let bare = name.strip_prefix('^').unwrap_or(&name);
        negative ^= bare.len() != name.len();
        if bare.is_empty() || !bare.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return error("invalid character class range", &self.pattern[start..self.position]);
        }
        let class = format!("\\{}{{{bare}}}", if negative { 'P' } else { 'p' });
        if regex_syntax::parse(&class).is_err() {
            return error("invalid character class range", &self.pattern[start..self.position]);
        }
        Ok(class)
    }

    /// Parses an escaped character. The backslash has been consumed.
    fn escaped_char(&mut self, start: usize) -> Step<char> {
        let invalid = |end: usize| {
            error(
                "invalid escape sequence",
                self.pattern.get(start..end).unwrap_or(self.pattern),
            )
        };
        let Some(c) = self.peek() else {
            return error("trailing backslash at end of expression", "");
        };
        let after = self.position + c.len_utf8();
        let digits =
            |text: &str, radix: u32, most: usize| text.chars().take(most).take_while(|c| c.is_digit(radix)).count();
        let (value, end) = match c {
            'a' => (7, after),
            'f' => (12, after),
            'n' => (10, after),
            'r' => (13, after),
            't' => (9, after),
            'v' => (11, after),
            '0'..='7' => {
                let length = digits(self.rest(), 8, 3);
                // A single non-zero digit would be a backreference, which is unsupported.
                if c != '0' && length < 2 {
                    return invalid(after);
                }
                let end = self.position + length;
                (
                    u32::from_str_radix(&self.pattern[self.position..end], 8).unwrap_or(0),
                    end,
                )
            }
            'x' => {
                let (hexadecimal, end) = match self.pattern[after..].strip_prefix('{') {
                    Some(inner) => match inner.find('}') {
                        Some(length) => (&inner[..length], after + length + 2),
                        None => return invalid(self.pattern.len()),
                    },
                    None => {
                        let length = digits(&self.pattern[after..], 16, 2);
                        if length < 2 {
                            return invalid(after);
                        }
                        (&self.pattern[after..after + 2], after + 2)
                    }
                };
                match u32::from_str_radix(hexadecimal, 16) {
                    Ok(value) if !hexadecimal.starts_with('+') => (value, end),
                    _ => return invalid(end),
                }
            }
            _ if c.is_ascii() && !c.is_ascii_alphanumeric() => (c as u32, after),
            _ => return invalid(after),
        };
        match char::from_u32(value) {
            Some(c) => {
                self.position = end;
                Ok(c)
            }
            None => invalid(end),
        }
    }

    /// Translates a character class. The `[` has been consumed.
    fn class(&mut self) -> Step {
        let start = self.position - 1;
        self.out.push('[');
        if self.peek() == Some('^') {
            self.position += 1;
            self.out.push('^');
        }
        let mut first = true;
        loop {
            let Some(c) = self.peek() else {
                return error("missing closing ]", &self.pattern[start..]);
            };
            if c == ']' && !first {
                self.position += 1;
                self.item("]");
                return Ok(());
            }
            first = false;
            if c == '[' && self.rest().starts_with("[:") && self.posix_class()? {
                continue;
            }
            if c == '\\' {
                let backslash = self.position;
                self.position += 1;
                if let Some(class) = self.perl_or_unicode_class(backslash)? {
                    self.out.push_str(&class);
                    continue;
                }
                self.position = backslash;
            }
            self.class_range(start)?;
        }
    }

    /// Translates a POSIX class such as `[:alpha:]`, and returns whether there was one.
    fn posix_class(&mut self) -> Step<bool> {
        const NAMES: [&str; 14] = [
            "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space", "upper",
            "word", "xdigit",
        ];
        let Some(length) = self.rest()[2..].find(":]") else {
            return Ok(false);
        };
        let name = &self.rest()[2..2 + length];
        let class = self.rest()[..length + 4].to_owned();
        if !NAMES.contains(&name.strip_prefix('^').unwrap_or(name)) {
            return error("invalid character class range", &class);
        }
        self.position += class.len();
        self.out.push_str(&class);
        Ok(true)
    }

    /// Translates one character or range of the class that starts at offset `class`.
    fn class_range(&mut self, class: usize) -> Step {
        let start = self.position;
        let low = self.class_char(class)?;
        push_literal(&mut self.out, low);
        if !self.rest().starts_with('-') || self.rest().starts_with("-]") || self.rest().len() < 2 {
            return Ok(());
        }
        self.position += 1;
        let high = self.class_char(class)?;
        if high < low {
            return error("invalid character class range", &self.pattern[start..self.position]);
        }
        self.out.push('-');
        push_literal(&mut self.out, high);
        Ok(())
    }

    fn class_char(&mut self, class: usize) -> Step<char> {
        let start = self.position;
        match self.advance() {
            Some('\\') => self.escaped_char(start),
            Some(c) => Ok(c),
            None => error("missing closing ]", &self.pattern[class..]),
        }
    }

    /// Translates the opening of a group. The `(` has been consumed.
    fn group(&mut self) -> Step {
        let start = self.position - 1;
        self.groups += 1;
        self.operand = Operand::Missing;
        self.out.push('(');
        if !self.rest().starts_with('?') {
            return Ok(());
        }
        for name in ["?P<", "?<"] {
            if self.rest().starts_with(name) {
                return self.named_group(start, name);
            }
        }
        self.position += 1;
        // Go allows a flag to repeat, and clearing it wins; the `regex` crate accepts each flag only once.
        let (mut set, mut cleared) = (String::new(), None::<String>);
        let end = loop {
            match self.advance() {
                Some(flag @ ('i' | 'm' | 's' | 'U')) => {
                    set.retain(|known| known != flag);
                    let flags = cleared.as_mut().unwrap_or(&mut set);
                    if !flags.contains(flag) {
                        flags.push(flag);
                    }
                }
                Some('-') if cleared.is_none() => cleared = Some("-".to_owned()),
                Some(end @ (':' | ')')) if cleared.as_deref() != Some("-") => break end,
                _ => {
                    return error(
                        "invalid or unsupported Perl syntax",
                        &self.pattern[start..self.position],
                    );
                }
            }
        };
        // With `)` the flags apply to the rest of the enclosing group.
        self.groups -= i64::from(end == ')');
        let flags = set + &cleared.unwrap_or_default();
        if flags.is_empty() && end == ')' {
            self.out.pop();
        } else {
            self.out.push_str(&format!("?{flags}{end}"));
        }
        Ok(())
    }

    fn named_group(&mut self, start: usize, opening: &str) -> Step {
        self.position += opening.len();
        let Some(length) = self.rest().find('>') else {
            return error("invalid named capture", &self.pattern[start..]);
        };
        let name = self.rest()[..length].to_owned();
        self.position += length + 1;
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
            return error("invalid named capture", &self.pattern[start..self.position]);
        }
        // Go allows group names that repeat or begin with a digit; the `regex` crate does not, so such a name gets a
        // unique prefix.
        if !name.starts_with(|c: char| c.is_ascii_digit()) && !self.names.contains(&name) {
            self.out.push_str(&format!("?P<{name}>"));
            self.names.push(name);
        } else {
            self.out.push_str(&format!("?P<_{start}.{name}>"));
        }
        Ok(())
    }

    /// Translates the repetition operator that starts at `start` and has been consumed. A following `?` makes it lazy.
    fn repetition(&mut self, start: usize) -> Step {
        let lazy = self.rest().starts_with('?');
        self.position += usize::from(lazy);
        let operator = &self.pattern[start..self.position];
        match self.operand {
            Operand::Missing => return error("missing argument to repetition operator", operator),
            Operand::Repetition(first) => {
                return error(
                    "invalid nested repetition operator",
                    &self.pattern[first..self.position],
                );
            }
            Operand::Present => {}
        }
        self.out.push_str(operator);
        self.operand = Operand::Repetition(start);
        Ok(())
    }

    /// Inspects the `{n,m}` whose `{` has been consumed. Returns its length including both braces and whether the
    /// counts are valid, or `None` if the brace is a literal.
    fn count(&self) -> Option<(usize, bool)> {
        let rest = self.rest();
        let inner = &rest[..rest.find('}')?];
        let number = |text: &str| {
            let plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            let padded = text.len() > 1 && text.starts_with('0');
            (plain && !padded).then(|| text.parse().unwrap_or(u32::MAX))
        };
        let (low, high) = match inner.split_once(',') {
            None => (number(inner)?, number(inner)?),
            Some((low, "")) => (number(low)?, number(low)?),
            Some((low, high)) => (number(low)?, number(high)?),
        };
        Some((inner.len() + 2, low <= high && high <= REPEAT_MAX))
    }

    fn counted(&mut self, length: usize, valid: bool) -> Step {
        let start = self.position - 1;
        if !valid {
            return error("invalid repeat count", &self.pattern[start..start + length]);
        }
        self.position = start + length;
        self.repetition(start)
    }
}

/// An ASCII-only word boundary.
const ASCII_BOUNDARY: &str = "(?-u:\\b)";
/// The negation of [`ASCII_BOUNDARY`].
const ASCII_NO_BOUNDARY: &str = "(?-u:\\B)";

/// Appends `c` as a literal, escaped so that it is valid inside and outside classes.
fn push_literal(out: &mut String, c: char) {
    if regex_syntax::is_meta_character(c) {
        out.push('\\');
    }
    out.push(c);
}

/// Converts an error of the `regex` crate to a one-line message.
pub(super) fn reason(error: &regex::Error) -> RegexError {
    let text = error.to_string();
    let last = text.rsplit("error: ").next().unwrap_or(&text);
    RegexError::Invalid(last.trim().to_owned())
}
