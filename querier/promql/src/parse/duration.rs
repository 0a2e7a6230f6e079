//! Parsing of the durations of ranges, offsets and subquery steps: literals and arithmetic on them.

use super::{Parsed, Parser};
use crate::ast::{BinaryOp, DurationExpr, DurationKind, DurationOp, Number, SECONDS_MAX, Span};
use crate::lex::{Keyword, Kind};

/// Maximum number of operators in one duration, which also bounds the height of its tree.
const OPERATORS_MAX: usize = 128;

/// Precedence of `^`, the only operator that binds more tightly than a unary sign.
const POWER: u8 = BinaryOp::Pow.precedence();

/// A failure to parse a duration: either a complete error, or an unexpected token that the enclosing construct reports.
pub(super) enum DurationFailure {
    Unexpected,
    Error(super::ParseError),
}

impl From<super::ParseError> for DurationFailure {
    fn from(error: super::ParseError) -> Self {
        DurationFailure::Error(error)
    }
}

type Duration = Result<DurationExpr, DurationFailure>;

/// Creates an expression without parentheses.
fn bare(kind: DurationKind, span: Span) -> DurationExpr {
    DurationExpr {
        span,
        kind,
        parens: false,
    }
}

impl Parser<'_> {
    /// Parses a range or step, which must be positive. `construct` and `expected` go into the error for an unexpected
    /// token.
    pub(super) fn positive_duration(&mut self, construct: &str, expected: &str) -> Parsed<DurationExpr> {
        let parsed = self.duration(0, &mut 0);
        let duration = self.finish_duration(parsed, construct, expected)?;
        if let DurationKind::Number(number) = &duration.kind
            && (number.value <= 0.0 || number.value.is_nan())
        {
            return Err(self.error(number.span, "duration must be greater than 0"));
        }
        self.check_duration(&duration)?;
        Ok(duration)
    }

    /// Parses an offset. It is a single term, so `x offset 1m + 2` adds 2 to `x`. As in Prometheus, an offset that
    /// starts with a parenthesis includes the operators that follow: `x offset (1m) * 2` is two minutes back.
    pub(super) fn offset_duration(&mut self) -> Parsed<DurationExpr> {
        let parsed = self.offset_term();
        let duration = self.finish_duration(parsed, "offset", "number, duration, step(), or range()")?;
        self.check_duration(&duration)?;
        Ok(duration)
    }

    fn finish_duration(&self, parsed: Duration, construct: &str, expected: &str) -> Parsed<DurationExpr> {
        parsed.map_err(|failure| match failure {
            DurationFailure::Unexpected => self.unexpected(construct, expected),
            DurationFailure::Error(error) => error,
        })
    }

    fn check_duration(&self, duration: &DurationExpr) -> Parsed<()> {
        match &duration.kind {
            DurationKind::Number(number) if number.value.is_nan() || number.value.abs() > SECONDS_MAX => {
                Err(self.error(number.span, "duration out of range"))
            }
            _ => Ok(()),
        }
    }

    fn offset_term(&mut self) -> Duration {
        let start = self.token().span;
        let mut operators = 0;
        let negative = match self.kind() {
            Kind::Op(BinaryOp::Sub) => Some(true),
            Kind::Op(BinaryOp::Add) => Some(false),
            Kind::LeftParen => {
                let mut duration = self.duration(0, &mut operators)?;
                // Keep the parentheses around a binary operation, because the printed offset would parse differently
                // without them.
                duration.parens |= matches!(duration.kind, DurationKind::Binary(..));
                return Ok(duration);
            }
            _ => None,
        };
        let Some(negative) = negative else {
            return self.duration_term(&mut operators);
        };
        self.advance();
        let operand = self.duration_term(&mut operators)?;
        Ok(signed(negative, operand, start))
    }

    fn duration(&mut self, minimum: u8, operators: &mut usize) -> Duration {
        let mut left = self.duration_unary(operators)?;
        while let Some((op, precedence)) = duration_op(self.kind()).filter(|(_, precedence)| *precedence >= minimum) {
            let op_span = self.advance().span;
            self.count_operator(operators, op_span)?;
            let tighter = if precedence == POWER {
                precedence
            } else {
                precedence + 1
            };
            let right = self.duration(tighter, operators)?;
            if let (DurationKind::Number(number), Some(message)) = (&right.kind, zero_message(op))
                && number.value == 0.0
            {
                return Err(self.error(op_span, message).into());
            }
            let span = left.span.to(right.span);
            let kind = DurationKind::Binary(op, Box::new(left), Box::new(right));
            left = bare(kind, span);
        }
        Ok(left)
    }

    fn count_operator(&self, operators: &mut usize, span: Span) -> Parsed<()> {
        *operators += 1;
        if *operators > OPERATORS_MAX {
            return Err(self.error(span, format!("duration has more than {OPERATORS_MAX} operators")));
        }
        Ok(())
    }

    fn duration_unary(&mut self, operators: &mut usize) -> Duration {
        let negative = match self.kind() {
            Kind::Op(BinaryOp::Sub) => true,
            Kind::Op(BinaryOp::Add) => false,
            _ => return self.duration_term(operators),
        };
        let sign = self.advance();
        self.count_operator(operators, sign.span)?;
        let operand = self.duration(POWER, operators)?;
        Ok(signed(negative, operand, sign.span))
    }

    fn duration_term(&mut self, operators: &mut usize) -> Duration {
        let token = self.token();
        match token.kind {
            Kind::Number | Kind::Duration => Ok(DurationExpr::number(self.number()?)),
            Kind::LeftParen => self.duration_parens(operators),
            Kind::Keyword(Keyword::Step) => self.duration_time(DurationKind::Step),
            Kind::Keyword(Keyword::Range) => self.duration_time(DurationKind::Range),
            Kind::Identifier => {
                let name = self.text_of(token.span).to_ascii_lowercase();
                match name.as_str() {
                    "min_of" => self.duration_pair(DurationKind::MinOf, operators),
                    "max_of" => self.duration_pair(DurationKind::MaxOf, operators),
                    _ => Err(DurationFailure::Unexpected),
                }
            }
            _ => Err(DurationFailure::Unexpected),
        }
    }

    fn duration_parens(&mut self, operators: &mut usize) -> Duration {
        *operators += 1;
        let open = self.advance().span;
        if *operators > OPERATORS_MAX {
            return Err(self
                .error(open, format!("duration has more than {OPERATORS_MAX} operators"))
                .into());
        }
        let mut inner = self.duration(0, operators)?;
        self.duration_token(Kind::RightParen)?;
        inner.parens = true;
        Ok(inner)
    }

    fn duration_time(&mut self, kind: DurationKind) -> Duration {
        let start = self.advance().span.start;
        self.duration_token(Kind::LeftParen)?;
        self.duration_token(Kind::RightParen)?;
        Ok(bare(kind, self.span_from(start)))
    }

    fn duration_pair(
        &mut self,
        make: fn(Box<DurationExpr>, Box<DurationExpr>) -> DurationKind,
        operators: &mut usize,
    ) -> Duration {
        let start = self.advance().span;
        self.count_operator(operators, start)?;
        self.duration_token(Kind::LeftParen)?;
        let left = self.duration(0, operators)?;
        self.duration_token(Kind::Comma)?;
        let right = self.duration(0, operators)?;
        self.duration_token(Kind::RightParen)?;
        let kind = make(Box::new(left), Box::new(right));
        Ok(bare(kind, self.span_from(start.start)))
    }

    fn duration_token(&mut self, kind: Kind) -> Result<(), DurationFailure> {
        self.accept(kind).map(|_| ()).ok_or(DurationFailure::Unexpected)
    }
}

/// Applies a unary sign, folding it into the operand if that is a literal.
fn signed(negative: bool, operand: DurationExpr, sign: Span) -> DurationExpr {
    let span = sign.to(operand.span);
    match operand.kind {
        DurationKind::Number(number) if !operand.parens => {
            let value = if negative { -number.value } else { number.value };
            DurationExpr::number(Number { span, value, ..number })
        }
        _ => bare(DurationKind::Sign(negative, Box::new(operand)), span),
    }
}

fn duration_op(kind: Kind) -> Option<(DurationOp, u8)> {
    let Kind::Op(op) = kind else { return None };
    let duration_op = match op {
        BinaryOp::Add => DurationOp::Add,
        BinaryOp::Sub => DurationOp::Sub,
        BinaryOp::Mul => DurationOp::Mul,
        BinaryOp::Div => DurationOp::Div,
        BinaryOp::Mod => DurationOp::Mod,
        BinaryOp::Pow => DurationOp::Pow,
        _ => return None,
    };
    Some((duration_op, op.precedence()))
}

fn zero_message(op: DurationOp) -> Option<&'static str> {
    match op {
        DurationOp::Div => Some("division by zero"),
        DurationOp::Mod => Some("modulo by zero"),
        DurationOp::Add | DurationOp::Sub | DurationOp::Mul | DurationOp::Pow => None,
    }
}
