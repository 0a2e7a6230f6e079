//! Splits a template into tokens. Comments and trimmed white space are dropped.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Text,
    /// `{{`
    Open,
    /// `}}`
    Close,
    /// A keyword or a function name.
    Word,
    Dot,
    Field,
    Variable,
    Number,
    Char,
    String,
    /// `:=`, or one ASCII character.
    Symbol,
    End,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Token<'t> {
    pub(super) kind: Kind,
    pub(super) text: &'t str,
    /// The offset in the template.
    pub(super) at: usize,
    pub(super) follows_space: bool,
}

/// An error at an offset in the template.
#[derive(Debug)]
pub(super) struct SyntaxError {
    pub(super) at: usize,
    pub(super) message: String,
}

const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];

fn is_word(c: char) -> bool {
    c == '_' || c.is_alphanumeric()
}

pub(super) struct Lexer<'t> {
    source: &'t str,
    at: usize,
    in_action: bool,
}

impl<'t> Lexer<'t> {
    pub(super) fn new(source: &'t str) -> Self {
        Self {
            source,
            at: 0,
            in_action: false,
        }
    }

    pub(super) fn next(&mut self) -> Result<Token<'t>, SyntaxError> {
        let token = match self.in_action {
            true => self.in_action(),
            false => self.outside_action(),
        };
        token.map_err(|message| SyntaxError { at: self.at, message })
    }

    fn rest(&self) -> &'t str {
        &self.source[self.at..]
    }

    fn take(&mut self, kind: Kind, length: usize) -> Token<'t> {
        let (at, text) = (self.at, &self.rest()[..length]);
        self.at += length;
        Token {
            kind,
            text,
            at,
            follows_space: self.source[..at].ends_with(SPACES),
        }
    }

    fn skip_spaces(&mut self) {
        self.at = self.source.len() - self.rest().trim_start_matches(SPACES).len();
    }

    fn outside_action(&mut self) -> Result<Token<'t>, String> {
        loop {
            let rest = self.rest();
            let Some((before, inside)) = rest.split_once("{{") else {
                return Ok(self.take(if rest.is_empty() { Kind::End } else { Kind::Text }, rest.len()));
            };
            let trims = inside.strip_prefix('-').is_some_and(|rest| rest.starts_with(SPACES));
            let text = if trims { before.trim_end_matches(SPACES) } else { before };
            if !text.is_empty() {
                return Ok(self.take(Kind::Text, text.len()));
            }
            self.at += before.len();
            let open = self.take(Kind::Open, 2);
            self.at += if trims { 2 } else { 0 };
            let Some(comment) = self.rest().strip_prefix("/*") else {
                self.in_action = true;
                return Ok(open);
            };
            self.at += comment.find("*/").ok_or("unclosed comment")? + 4;
            self.close().ok_or("comment ends before closing delimiter")?;
        }
    }

    /// Reads `}}` or ` -}}` if it comes next.
    fn close(&mut self) -> Option<Token<'t>> {
        let trims = self
            .rest()
            .strip_prefix(SPACES)
            .is_some_and(|rest| rest.starts_with("-}}"));
        self.at += if trims { 2 } else { 0 };
        let close = self.rest().starts_with("}}").then(|| self.take(Kind::Close, 2))?;
        if trims {
            self.skip_spaces();
        }
        self.in_action = false;
        Some(close)
    }

    fn in_action(&mut self) -> Result<Token<'t>, String> {
        loop {
            if let Some(close) = self.close() {
                return Ok(close);
            }
            let rest = self.rest();
            let first = rest.chars().next().ok_or("unclosed action")?;
            return match first {
                _ if SPACES.contains(&first) => {
                    self.at += 1;
                    continue;
                }
                ':' if rest.starts_with(":=") => Ok(self.take(Kind::Symbol, 2)),
                ':' => Err("expected :=".to_owned()),
                '"' => self.quoted(Kind::String, "unterminated quoted string"),
                '\'' => self.quoted(Kind::Char, "unterminated character constant"),
                '`' => Ok(self.take(
                    Kind::String,
                    rest[1..].find('`').ok_or("unterminated raw quoted string")? + 2,
                )),
                '$' => self.name(Kind::Variable, 1),
                '.' if !rest[1..].starts_with(|c: char| c.is_ascii_digit()) => match rest[1..].starts_with(is_word) {
                    true => self.name(Kind::Field, 1),
                    false => self.name(Kind::Dot, 1),
                },
                '.' | '+' | '-' | '0'..='9' => Ok(self.number()),
                _ if is_word(first) => self.name(Kind::Word, 0),
                _ if first.is_ascii_graphic() => Ok(self.take(Kind::Symbol, 1)),
                _ => Err(format!("unrecognized character in action: {}", describe(first))),
            };
        }
    }

    /// Reads a name token. `prefix` is the length in bytes of its leading `.` or `$`, if any.
    fn name(&mut self, kind: Kind, prefix: usize) -> Result<Token<'t>, String> {
        let after = self.rest()[prefix..].trim_start_matches(is_word);
        match after.chars().next() {
            Some(c) if !SPACES.contains(&c) && !".,|:()".contains(c) && !after.starts_with("}}") => {
                Err(format!("bad character {}", describe(c)))
            }
            _ => Ok(self.take(kind, self.rest().len() - after.len())),
        }
    }

    /// Reads a number token, taking every character that may belong to a number. The parser checks the syntax.
    fn number(&mut self) -> Token<'t> {
        let rest = self.rest();
        let ends = |(at, c): &(usize, char)| {
            let is_exponent_sign = matches!(c, '+' | '-') && rest[..*at].ends_with(['e', 'E', 'p', 'P']);
            !(is_word(*c) || *c == '.' || is_exponent_sign)
        };
        let length = rest.char_indices().skip(1).find(ends).map_or(rest.len(), |(at, _)| at);
        self.take(Kind::Number, length)
    }

    fn quoted(&mut self, kind: Kind, unterminated: &str) -> Result<Token<'t>, String> {
        let (bytes, mut is_escaped) = (self.rest().as_bytes(), false);
        for (at, byte) in bytes.iter().enumerate().skip(1).take_while(|(_, byte)| **byte != b'\n') {
            if *byte == bytes[0] && !is_escaped {
                return Ok(self.take(kind, at + 1));
            }
            is_escaped = *byte == b'\\' && !is_escaped;
        }
        Err(unterminated.to_owned())
    }
}

fn describe(c: char) -> String {
    format!("U+{:04X} {c:?}", c as u32)
}
