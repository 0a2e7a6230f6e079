//! The lexer, which splits query text into tokens.
//!
//! It has three modes: plain text, inside braces (where every word is a label name) and inside brackets (where words
//! are durations or duration functions). The mode depends only on the text, so the whole query is tokenized up front
//! and the parser can look ahead freely. Invalid input becomes a final [`Kind::Error`] token, so the parser reports it
//! only if it gets that far.

mod float;
mod number;
mod text;

pub(crate) use float::parse_float;
pub(crate) use number::{parse_duration, parse_number, scan_number_or_duration};
pub(crate) use text::unquote;

use crate::ast::{AggregateOp, BinaryOp, Span};
use crate::format::{quote, quote_char};
use regex::Regex;
use std::sync::LazyLock;

/// A token and its position in the query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Token {
    pub(crate) kind: Kind,
    pub(crate) span: Span,
}

/// The type of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// End of input.
    Eof,
    /// Invalid input; the message is in [`Tokens::error`].
    Error,
    Comma,
    Colon,
    LeftParen,
    RightParen,
    LeftBrace,
    RightBrace,
    LeftBracket,
    RightBracket,
    /// `@`
    At,
    /// `=` in a label matcher.
    Assign,
    /// `=~`
    EqualRegex,
    /// `!~`
    NotEqualRegex,
    /// A binary operator, or `!=` in a label matcher.
    Op(BinaryOp),
    Aggregate(AggregateOp),
    Keyword(Keyword),
    Number,
    Duration,
    String,
    Identifier,
    /// An identifier containing a colon, which can only be a metric name.
    MetricIdentifier,
}

/// A case-insensitive keyword.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keyword {
    Anchored,
    Bool,
    By,
    Fill,
    FillLeft,
    FillRight,
    GroupLeft,
    GroupRight,
    Ignoring,
    Offset,
    On,
    Smoothed,
    Without,
    /// `Start`, `End`, `Step` and `Range` are also function names, and refer to the query's time range.
    Start,
    End,
    Step,
    Range,
}

/// All tokens of a query.
#[derive(Debug)]
pub(crate) struct Tokens {
    /// The tokens in order. The last is [`Kind::Eof`] or [`Kind::Error`].
    pub(crate) tokens: Vec<Token>,
    /// The error message, if the last token is [`Kind::Error`].
    pub(crate) error: String,
}

/// Splits a query into tokens. The text must be shorter than 4 GiB.
pub(crate) fn tokenize(text: &str) -> Tokens {
    let mut lexer = Lexer {
        text,
        position: 0,
        start: 0,
        tokens: Vec::new(),
        parens: 0,
        mode: Mode::Plain,
    };
    let error = match lexer.run() {
        Ok(()) => {
            lexer.emit(Kind::Eof);
            String::new()
        }
        Err(reason) => {
            let end = lexer.text.len();
            lexer.tokens.push(Token {
                kind: Kind::Error,
                span: Span::new(lexer.start, end),
            });
            reason
        }
    };
    Tokens {
        tokens: lexer.tokens,
        error,
    }
}

/// The lexical context, which determines the valid tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Plain,
    Braces,
    Brackets { seen_duration: bool, seen_colon: bool },
}

struct Lexer<'a> {
    text: &'a str,
    /// Offset of the next byte to read.
    position: usize,
    /// Offset of the first byte of the current token.
    start: usize,
    tokens: Vec<Token>,
    /// Number of open parentheses.
    parens: usize,
    mode: Mode,
}

type Step = Result<(), String>;

impl Lexer<'_> {
    fn run(&mut self) -> Step {
        loop {
            self.skip_blank();
            let Some(c) = self.advance() else {
                return self.end_of_input();
            };
            match self.mode {
                Mode::Plain => self.plain(c)?,
                Mode::Braces => self.inside_braces(c)?,
                Mode::Brackets {
                    seen_duration,
                    seen_colon,
                } => self.inside_brackets(c, seen_duration, seen_colon)?,
            }
        }
    }

    fn end_of_input(&self) -> Step {
        Err(match self.mode {
            Mode::Braces => "unexpected end of input inside braces",
            Mode::Brackets {
                seen_duration: false, ..
            } => "unexpected end of input in duration expression",
            _ if self.parens > 0 => "unclosed left parenthesis",
            Mode::Brackets { .. } => "unclosed left bracket",
            Mode::Plain => return Ok(()),
        }
        .to_owned())
    }

    fn plain(&mut self, c: char) -> Step {
        let kind = match c {
            ',' => Kind::Comma,
            '*' => Kind::Op(BinaryOp::Mul),
            '/' => Kind::Op(BinaryOp::Div),
            '%' => Kind::Op(BinaryOp::Mod),
            '+' => Kind::Op(BinaryOp::Add),
            '-' => Kind::Op(BinaryOp::Sub),
            '^' => Kind::Op(BinaryOp::Pow),
            '@' => Kind::At,
            '=' if self.accept('=') => Kind::Op(BinaryOp::Equal),
            '=' if self.peek() == Some('~') => return Err("unexpected character after '=': '~'".to_owned()),
            '=' => Kind::Assign,
            '!' if self.accept('=') => Kind::Op(BinaryOp::NotEqual),
            '!' => return Err(format!("unexpected character after '!': {}", self.quote_next())),
            '<' if self.accept('=') => Kind::Op(BinaryOp::LessEqual),
            '<' if self.accept('/') => Kind::Op(BinaryOp::TrimUpper),
            '<' => Kind::Op(BinaryOp::Less),
            '>' if self.accept('=') => Kind::Op(BinaryOp::GreaterEqual),
            '>' if self.accept('/') => Kind::Op(BinaryOp::TrimLower),
            '>' => Kind::Op(BinaryOp::Greater),
            '(' => Kind::LeftParen,
            ')' => Kind::RightParen,
            '{' => Kind::LeftBrace,
            '[' => Kind::LeftBracket,
            ']' => return Err("unexpected right bracket ']'".to_owned()),
            '"' | '\'' | '`' => return self.string(c),
            _ if c.is_ascii_digit() || (c == '.' && self.peek().is_some_and(|next| next.is_ascii_digit())) => {
                return self.number_or_duration();
            }
            _ if starts_name(c) || c == ':' => return self.word(),
            _ => return Err(format!("unexpected character: {}", quote_char(c))),
        };
        self.bracket_or_operator(kind)
    }

    /// Emits a token and updates the parenthesis depth and the mode.
    fn bracket_or_operator(&mut self, kind: Kind) -> Step {
        if kind == Kind::RightParen && self.parens == 0 {
            // Prometheus reports the position after the parenthesis.
            self.start = self.position;
            return Err("unexpected right parenthesis ')'".to_owned());
        }
        self.emit(kind);
        match kind {
            Kind::LeftParen => self.parens += 1,
            Kind::RightParen => self.parens -= 1,
            Kind::LeftBrace => self.mode = Mode::Braces,
            Kind::LeftBracket => {
                self.mode = Mode::Brackets {
                    seen_duration: false,
                    seen_colon: false,
                }
            }
            Kind::RightBrace | Kind::RightBracket => self.mode = Mode::Plain,
            _ => {}
        }
        Ok(())
    }

    fn inside_braces(&mut self, c: char) -> Step {
        let kind = match c {
            ',' => Kind::Comma,
            '=' if self.accept('~') => Kind::EqualRegex,
            '=' => Kind::Assign,
            '!' if self.accept('~') => Kind::NotEqualRegex,
            '!' if self.accept('=') => Kind::Op(BinaryOp::NotEqual),
            '!' => {
                return Err(format!(
                    "unexpected character after '!' inside braces: {}",
                    self.quote_next()
                ));
            }
            '}' => Kind::RightBrace,
            '{' => return Err("unexpected left brace '{'".to_owned()),
            '"' | '\'' | '`' => return self.string(c),
            _ if starts_name(c) => {
                self.accept_while(continues_name);
                Kind::Identifier
            }
            _ => return Err(format!("unexpected character inside braces: {}", quote_char(c))),
        };
        self.bracket_or_operator(kind)
    }

    fn inside_brackets(&mut self, c: char, seen_duration: bool, seen_colon: bool) -> Step {
        let kind = match c {
            ']' => Kind::RightBracket,
            '(' => Kind::LeftParen,
            ')' => Kind::RightParen,
            ',' => Kind::Comma,
            '+' => Kind::Op(BinaryOp::Add),
            '-' => Kind::Op(BinaryOp::Sub),
            '*' => Kind::Op(BinaryOp::Mul),
            '/' => Kind::Op(BinaryOp::Div),
            '%' => Kind::Op(BinaryOp::Mod),
            '^' => Kind::Op(BinaryOp::Pow),
            ':' if !seen_duration => {
                return Err("unexpected colon before duration in duration expression".to_owned());
            }
            ':' if seen_colon => return Err("unexpected colon ':'".to_owned()),
            ':' => {
                self.mode = Mode::Brackets {
                    seen_duration,
                    seen_colon: true,
                };
                Kind::Colon
            }
            '[' => return Err("unexpected left bracket '['".to_owned()),
            _ if c.is_ascii_digit() || (c == '.' && self.peek().is_some_and(|next| next.is_ascii_digit())) => {
                self.mode = Mode::Brackets {
                    seen_duration: true,
                    seen_colon,
                };
                return self.number_or_duration();
            }
            _ if is_alpha(c) => return self.duration_word(c, seen_duration, seen_colon),
            // Inside brackets, once a duration has been seen, Prometheus accepts any token here and leaves it to the
            // parser to reject it.
            _ if seen_duration => return self.plain(c),
            _ => {
                return Err(format!(
                    "unexpected character in duration expression: {}",
                    quote_char(c)
                ));
            }
        };
        self.bracket_or_operator(kind)
    }

    /// Lexes a word inside brackets, which must be one of the functions allowed in durations.
    fn duration_word(&mut self, first: char, seen_duration: bool, seen_colon: bool) -> Step {
        self.accept_while(is_alphanumeric);
        let kind = match self.text[self.start..self.position].to_ascii_lowercase().as_str() {
            "step" => Kind::Keyword(Keyword::Step),
            "range" => Kind::Keyword(Keyword::Range),
            "min_of" | "max_of" => Kind::Identifier,
            _ if seen_duration => return Err(format!("unexpected character: {}, expected ':'", quote_char(first))),
            _ => {
                return Err(format!(
                    "unexpected character in duration expression: {}",
                    quote_char(first)
                ));
            }
        };
        self.mode = Mode::Brackets {
            seen_duration: true,
            seen_colon,
        };
        self.emit(kind);
        Ok(())
    }

    fn word(&mut self) -> Step {
        self.accept_while(|c| continues_name(c) || c == ':');
        let word = &self.text[self.start..self.position];
        let kind = word_kind(&word.to_ascii_lowercase()).unwrap_or(match word.contains(':') {
            true => Kind::MetricIdentifier,
            false => Kind::Identifier,
        });
        self.emit(kind);
        Ok(())
    }

    fn number_or_duration(&mut self) -> Step {
        let (length, kind) = scan_number_or_duration(&self.text[self.start..], false);
        self.position = self.start + length;
        let Some(is_duration) = kind else {
            let bad = quote(&self.text[self.start..self.position]);
            return Err(format!("bad number or duration syntax: {bad}"));
        };
        self.emit(if is_duration { Kind::Duration } else { Kind::Number });
        Ok(())
    }

    fn string(&mut self, open: char) -> Step {
        let length = text::scan_string(&self.text[self.position..], open)?;
        self.position += length;
        self.emit(Kind::String);
        Ok(())
    }

    fn emit(&mut self, kind: Kind) {
        self.tokens.push(Token {
            kind,
            span: Span::new(self.start, self.position),
        });
        self.start = self.position;
    }

    fn skip_blank(&mut self) {
        loop {
            self.accept_while(|c| matches!(c, ' ' | '\t' | '\n' | '\r'));
            if self.peek() != Some('#') {
                break;
            }
            self.accept_while(|c| c != '\n' && c != '\r');
        }
        self.start = self.position;
    }

    fn quote_next(&self) -> String {
        // At the end of input, Go's lexer holds the rune -1, which prints as the replacement character.
        quote_char(self.peek().unwrap_or(char::REPLACEMENT_CHARACTER))
    }

    fn peek(&self) -> Option<char> {
        self.text[self.position..].chars().next()
    }

    fn advance(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.position += c.len_utf8();
        Some(c)
    }

    fn accept(&mut self, wanted: char) -> bool {
        let found = self.peek() == Some(wanted);
        if found {
            self.position += wanted.len_utf8();
        }
        found
    }

    fn accept_while(&mut self, wanted: impl Fn(char) -> bool) {
        let rest = &self.text[self.position..];
        self.position += rest.find(|c| !wanted(c)).unwrap_or(rest.len());
    }
}

/// Returns the token kind of a reserved word. `word` must be lowercase.
fn word_kind(word: &str) -> Option<Kind> {
    let keyword = match word {
        "and" => return Some(Kind::Op(BinaryOp::And)),
        "or" => return Some(Kind::Op(BinaryOp::Or)),
        "unless" => return Some(Kind::Op(BinaryOp::Unless)),
        "atan2" => return Some(Kind::Op(BinaryOp::Atan2)),
        "bitand" => return Some(Kind::Op(BinaryOp::BitAnd)),
        "bitor" => return Some(Kind::Op(BinaryOp::BitOr)),
        "bitxor" => return Some(Kind::Op(BinaryOp::BitXor)),
        "nan" | "inf" => return Some(Kind::Number),
        "anchored" => Keyword::Anchored,
        "bool" => Keyword::Bool,
        "by" => Keyword::By,
        "fill" => Keyword::Fill,
        "fill_left" => Keyword::FillLeft,
        "fill_right" => Keyword::FillRight,
        "group_left" => Keyword::GroupLeft,
        "group_right" => Keyword::GroupRight,
        "ignoring" => Keyword::Ignoring,
        "offset" => Keyword::Offset,
        "on" => Keyword::On,
        "smoothed" => Keyword::Smoothed,
        "without" => Keyword::Without,
        "start" => Keyword::Start,
        "end" => Keyword::End,
        "step" => Keyword::Step,
        "range" => Keyword::Range,
        _ => {
            return AggregateOp::ALL
                .into_iter()
                .find(|op| op.as_str() == word)
                .map(Kind::Aggregate);
        }
    };
    Some(Kind::Keyword(keyword))
}

/// Returns whether an unquoted name may start with `c`: an underscore or a letter of any script.
pub(crate) fn starts_name(c: char) -> bool {
    // `char::is_alphabetic` also accepts some marks and numerals.
    static LETTER: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\p{L}").expect("it is valid"));
    is_alpha(c) || !c.is_ascii() && LETTER.is_match(c.encode_utf8(&mut [0; 4]))
}

/// Returns whether an unquoted name may contain `c` after its first character.
pub(crate) fn continues_name(c: char) -> bool {
    starts_name(c) || c.is_ascii_digit() || c == '.'
}

fn is_alpha(c: char) -> bool {
    c.is_ascii_alphabetic() || c == '_'
}

pub(crate) fn is_alphanumeric(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Describes a token for error messages: `identifier "foo"`, `<op:+>`, `end of input`.
pub(crate) fn describe(kind: Kind, text: &str) -> String {
    let what = match kind {
        Kind::Eof => return "end of input".to_owned(),
        Kind::Op(_) | Kind::At | Kind::EqualRegex | Kind::NotEqualRegex => return format!("<op:{text}>"),
        Kind::Aggregate(_) => return format!("<aggr:{text}>"),
        Kind::Keyword(Keyword::Start | Keyword::End | Keyword::Step | Keyword::Range) => return quote(text),
        Kind::Keyword(_) => return format!("<{text}>"),
        Kind::Comma
        | Kind::Colon
        | Kind::LeftParen
        | Kind::RightParen
        | Kind::LeftBrace
        | Kind::RightBrace
        | Kind::LeftBracket
        | Kind::RightBracket
        | Kind::Assign => return quote(text),
        Kind::Error => "error",
        Kind::Identifier => return format!("identifier {}", quote(text)),
        Kind::MetricIdentifier => return format!("metric identifier {}", quote(text)),
        Kind::Number => "number",
        Kind::Duration => "duration",
        Kind::String => "string",
    };
    // Truncate long tokens to ten characters.
    match text.char_indices().nth(10) {
        Some((end, _)) if text.len() > 10 => format!("{what} {}...", quote(&text[..end])),
        _ => format!("{what} {}", quote(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, expected: &[(Kind, &str)]) {
        let tokens = tokenize(text);
        let found: Vec<_> = tokens
            .tokens
            .iter()
            .map(|token| (token.kind, &text[token.span.start as usize..token.span.end as usize]))
            .collect();
        assert_eq!(found, expected, "{text} {}", tokens.error);
    }

    #[test]
    fn keywords_are_identifiers_inside_braces() {
        check(
            "sum BY(by{by=\"x\"}[5m])",
            &[
                (Kind::Aggregate(AggregateOp::Sum), "sum"),
                (Kind::Keyword(Keyword::By), "BY"),
                (Kind::LeftParen, "("),
                (Kind::Keyword(Keyword::By), "by"),
                (Kind::LeftBrace, "{"),
                (Kind::Identifier, "by"),
                (Kind::Assign, "="),
                (Kind::String, "\"x\""),
                (Kind::RightBrace, "}"),
                (Kind::LeftBracket, "["),
                (Kind::Duration, "5m"),
                (Kind::RightBracket, "]"),
                (Kind::RightParen, ")"),
                (Kind::Eof, ""),
            ],
        );
    }

    #[test]
    fn lexer_skips_comments_and_tells_colons_in_metric_names_from_subquery_colons() {
        check(
            "a:b # not this\n[1h:STEP()]",
            &[
                (Kind::MetricIdentifier, "a:b"),
                (Kind::LeftBracket, "["),
                (Kind::Duration, "1h"),
                (Kind::Colon, ":"),
                (Kind::Keyword(Keyword::Step), "STEP"),
                (Kind::LeftParen, "("),
                (Kind::RightParen, ")"),
                (Kind::RightBracket, "]"),
                (Kind::Eof, ""),
            ],
        );
    }

    #[test]
    fn invalid_input_yields_error_token_with_message() {
        for (text, reason) in [
            ("1 !~ 1", "unexpected character after '!': '~'"),
            ("(1", "unclosed left parenthesis"),
            ("foo{", "unexpected end of input inside braces"),
            ("foo{1}", "unexpected character inside braces: '1'"),
            ("2.5.", "bad number or duration syntax: \"2.5.\""),
            ("100..4", "bad number or duration syntax: \"100..\""),
            ("0deadbeef", "bad number or duration syntax: \"0de\""),
            ("foo[5mm]", "bad number or duration syntax: \"5mm\""),
            ("foo[5m:1m:1m]", "unexpected colon ':'"),
            ("\"abc", "unterminated quoted string"),
            ("`abc", "unterminated raw string"),
            ("\"\\q\"", "unknown escape sequence U+0071 'q'"),
        ] {
            let tokens = tokenize(text);
            assert_eq!(tokens.error, reason, "{text}");
            assert_eq!(tokens.tokens.last().unwrap().kind, Kind::Error);
        }
    }
}
