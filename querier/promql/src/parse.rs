//! The parser, which turns query text into a type-checked syntax tree.
//!
//! Binary operators use precedence climbing, and everything else recursive descent over the lexer's tokens. A tree
//! returned by [`parse`] is well typed, no deeper than [`DEPTH_MAX`], and has spans within the text. No input causes a
//! panic. Error messages match those of Prometheus.

mod binary;
mod check;
mod duration;
mod expr;
mod selector;

use crate::ast::{DEPTH_MAX, Expr, ParserOptions, Span};
use crate::lex::{Keyword, Kind, Token, describe, tokenize, unquote};
use model::matcher::Matcher;
use model::{
    error::{ErrorKind, Fault},
    label::Labels,
};

/// Maximum query length in bytes. Generated queries can legitimately reach several hundred kilobytes.
pub const QUERY_BYTES_MAX: usize = 1 << 20;

/// An error in parsing or type-checking a query. Formats as `1:5: parse error: unexpected end of input`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{position}: parse error: {message}")]
pub struct ParseError {
    /// Position of the offending text.
    pub span: Span,
    /// The error message.
    pub message: String,
    /// The start of `span` as `line:col`.
    pub position: String,
    /// The cause. With one that [is about memory](ErrorKind::is_memory), the query may be valid.
    pub kind: ErrorKind,
}

/// A lack of memory is reported without the position, because the query is not at fault.
impl From<ParseError> for Fault {
    fn from(error: ParseError) -> Self {
        match error.kind.is_memory() {
            true => error.kind.because(error.message),
            false => error.kind.because(error.to_string()),
        }
    }
}

/// Parses and type-checks a query.
pub fn parse(text: &str, options: ParserOptions) -> Result<Expr, ParseError> {
    let mut expr = with_parser(text, options, |parser| {
        if parser.kind() == Kind::Eof {
            return Err(parser.error(Span::default(), "no expression found in input"));
        }
        let node = parser.expr(0)?;
        parser.end_of_input()?;
        Ok(node.expr)
    })?;
    check::check(&mut expr, text)?;
    Ok(expr)
}

/// Parses a single selector, such as the HTTP API's `match[]`, and returns its matchers. The caller decides whether to
/// allow matchers that all match the empty string.
pub fn parse_selector(text: &str) -> Result<Vec<Matcher>, ParseError> {
    with_parser(text, ParserOptions::default(), |parser| {
        let selector = parser.standalone_selector()?;
        parser.end_of_input()?;
        Ok(selector.matchers)
    })
}

/// Parses a series name such as `up{job="x"}` and returns its labels.
pub fn parse_metric(text: &str) -> Result<Labels, ParseError> {
    with_parser(text, ParserOptions::default(), |parser| {
        let start = parser.token().span;
        let pairs = parser.label_set()?;
        parser.end_of_input()?;
        Labels::new(pairs).map_err(|error| parser.error(start, error.to_string()))
    })
}

fn with_parser<T>(
    text: &str,
    options: ParserOptions,
    work: impl FnOnce(&mut Parser) -> Result<T, ParseError>,
) -> Result<T, ParseError> {
    if text.len() > QUERY_BYTES_MAX {
        let message = format!("query has {} bytes, at most {QUERY_BYTES_MAX} are allowed", text.len());
        return Err(error_at(text, Span::default(), message));
    }
    let tokens = tokenize(text);
    let mut parser = Parser {
        text,
        tokens: &tokens.tokens,
        lex_error: &tokens.error,
        next: 0,
        options,
        depth: 0,
        aggregations: 0,
    };
    work(&mut parser)
}

fn error_at(text: &str, span: Span, message: impl Into<String>) -> ParseError {
    ParseError {
        span,
        message: message.into(),
        position: span.position(text),
        kind: ErrorKind::Other,
    }
}

/// An expression and the height of its tree.
struct Node {
    expr: Expr,
    height: usize,
}

struct Parser<'a> {
    text: &'a str,
    tokens: &'a [Token],
    lex_error: &'a str,
    /// Index of the next token.
    next: usize,
    options: ParserOptions,
    /// Current recursion depth.
    depth: usize,
    /// Number of enclosing aggregations. Errors inside one say "in aggregation".
    aggregations: usize,
}

type Parsed<T> = Result<T, ParseError>;

impl<'a> Parser<'a> {
    fn token(&self) -> Token {
        self.peek(0)
    }

    /// Returns the token `ahead` positions after the next one, or the last token if that is past the end.
    fn peek(&self, ahead: usize) -> Token {
        let index = (self.next + ahead).min(self.tokens.len() - 1);
        self.tokens[index]
    }

    fn kind(&self) -> Kind {
        self.token().kind
    }

    fn advance(&mut self) -> Token {
        let token = self.token();
        self.next = (self.next + 1).min(self.tokens.len() - 1);
        token
    }

    fn accept(&mut self, kind: Kind) -> Option<Token> {
        (self.kind() == kind).then(|| self.advance())
    }

    fn at_keyword(&self, keyword: Keyword) -> bool {
        self.kind() == Kind::Keyword(keyword)
    }

    fn text_of(&self, span: Span) -> &'a str {
        &self.text[span.start as usize..span.end as usize]
    }

    /// Returns the span from `start` to the end of the last consumed token.
    fn span_from(&self, start: u32) -> Span {
        let last = self.tokens[self.next.saturating_sub(1)].span;
        Span {
            start,
            end: last.end.max(start),
        }
    }

    fn error(&self, span: Span, message: impl Into<String>) -> ParseError {
        error_at(self.text, span, message)
    }

    /// Returns the error "unexpected TOKEN in `construct`, expected `expected`" for the next token. Empty parts are
    /// omitted.
    fn unexpected(&self, construct: &str, expected: &str) -> ParseError {
        let token = self.token();
        if token.kind == Kind::Error {
            return self.error(token.span, self.lex_error);
        }
        let mut message = format!("unexpected {}", describe(token.kind, self.text_of(token.span)));
        if !construct.is_empty() {
            message.push_str(" in ");
            message.push_str(construct);
        }
        if !expected.is_empty() {
            message.push_str(", expected ");
            message.push_str(expected);
        }
        self.error(token.span, message)
    }

    /// Like [`Self::unexpected`], but the message names no expected token, and says "in aggregation" only inside one.
    fn unexpected_here(&self) -> ParseError {
        self.unexpected(if self.aggregations > 0 { "aggregation" } else { "" }, "")
    }

    fn expect(&mut self, kind: Kind) -> Parsed<Token> {
        self.accept(kind).ok_or_else(|| self.unexpected_here())
    }

    fn end_of_input(&self) -> Parsed<()> {
        if self.kind() == Kind::Eof {
            Ok(())
        } else {
            Err(self.unexpected_here())
        }
    }

    /// Runs `work` one recursion level deeper, enforcing the depth limit.
    fn nested<T>(&mut self, work: impl FnOnce(&mut Self) -> Parsed<T>) -> Parsed<T> {
        if self.depth >= DEPTH_MAX {
            return Err(self.too_deep(self.token().span));
        }
        self.depth += 1;
        let result = work(self);
        self.depth -= 1;
        result
    }

    /// Returns the height of a node whose tallest child has height `children`, enforcing the depth limit.
    fn height_above(&self, children: usize, span: Span) -> Parsed<usize> {
        if children >= DEPTH_MAX {
            Err(self.too_deep(span))
        } else {
            Ok(children + 1)
        }
    }

    fn too_deep(&self, span: Span) -> ParseError {
        ParseError {
            kind: ErrorKind::TooDeep,
            ..self.error(span, format!("expression is nested deeper than {DEPTH_MAX} levels"))
        }
    }

    /// Unescapes a string token, which must yield valid UTF-8.
    fn utf8_string(&self, token: Token) -> Parsed<String> {
        let bytes = self.string_bytes(token)?;
        String::from_utf8(bytes).map_err(|_| self.error(token.span, "string is not valid UTF-8"))
    }

    fn string_bytes(&self, token: Token) -> Parsed<Vec<u8>> {
        unquote(self.text_of(token.span)).map_err(|reason| self.error(token.span, reason))
    }
}

#[cfg(test)]
mod tests;
