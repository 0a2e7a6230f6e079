//! Boolean combinations of search terms, as in the parameter `search_expr`.

use std::{iter::Peekable, vec::IntoIter};

/// The limits of an expression.
const BYTES_MAX: usize = 4096;
pub(super) const TERMS_MAX: usize = 32;
const DEPTH_MAX: usize = 16;

/// An expression in which only terms are negated.
#[derive(Debug, PartialEq)]
pub(super) enum Expression {
    /// The name matches the term.
    Has(String),
    /// The name does not contain the term.
    Lacks(String),
    All(Vec<Self>),
    Any(Vec<Self>),
}

#[derive(PartialEq)]
enum Token {
    Term(String),
    Not,
    And,
    Or,
    Open,
    Close,
}

type Tokens = Peekable<IntoIter<Token>>;

impl Expression {
    /// Parses terms with `NOT`, `AND`, `OR` and parentheses. The error says what is wrong.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if text.len() > BYTES_MAX {
            return Err(format!("longer than {BYTES_MAX} bytes"));
        }
        let mut tokens = tokenize(text)?.into_iter().peekable();
        let expression = list(&mut tokens, &Token::Or, false, 0)?;
        match tokens.next() {
            Some(_) => Err("expected AND, OR or the end after a term".to_owned()),
            None if expression.terms() > TERMS_MAX => Err(format!("more than {TERMS_MAX} search terms")),
            None if !expression.needs_match() => Err("every alternative needs a term that is not negated".to_owned()),
            None => Ok(expression),
        }
    }

    pub(super) fn terms(&self) -> usize {
        match self {
            Self::Has(_) | Self::Lacks(_) => 1,
            Self::All(parts) | Self::Any(parts) => parts.iter().map(Self::terms).sum(),
        }
    }

    fn needs_match(&self) -> bool {
        match self {
            Self::Has(_) => true,
            Self::Lacks(_) => false,
            Self::All(parts) => parts.iter().any(Self::needs_match),
            Self::Any(parts) => parts.iter().all(Self::needs_match),
        }
    }

    /// Returns the highest mean score of the matched terms, over all ways in which `name` satisfies the expression.
    pub(super) fn score(&self, name: &str, of_term: &impl Fn(&str) -> Option<f64>) -> Option<f64> {
        let ways = self.ways(name, of_term).into_iter();
        ways.map(|(terms, sum)| sum / f64::from(terms)).reduce(f64::max)
    }

    /// Returns each number of matched terms by which `name` can satisfy the expression, with the best sum of scores.
    fn ways(&self, name: &str, of_term: &impl Fn(&str) -> Option<f64>) -> Vec<(u32, f64)> {
        let best = |mut ways: Vec<(u32, f64)>| {
            ways.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)));
            ways.dedup_by_key(|way| way.0);
            ways
        };
        match self {
            Self::Has(term) => Vec::from_iter(of_term(term).map(|score| (1, score))),
            Self::Lacks(term) => Vec::from_iter((!name.contains(term.as_str())).then_some((0, 0.0))),
            Self::Any(parts) => best(parts.iter().flat_map(|part| part.ways(name, of_term)).collect()),
            Self::All(parts) => parts.iter().fold(vec![(0, 0.0)], |ways, part| {
                let more = part.ways(name, of_term);
                let both = ways
                    .iter()
                    .flat_map(|a| more.iter().map(move |b| (a.0 + b.0, a.1 + b.1)));
                best(both.collect())
            }),
        }
    }
}

fn tokenize(text: &str) -> Result<Vec<Token>, String> {
    let (mut tokens, mut chars) = (Vec::new(), text.chars().peekable());
    let is_space = |c: char| " \t\n\r".contains(c);
    while let Some(first) = chars.next() {
        let mut term = String::new();
        tokens.push(match first {
            _ if is_space(first) => continue,
            '(' => Token::Open,
            ')' => Token::Close,
            '"' => loop {
                match chars.next().ok_or("a quote is not closed")? {
                    '"' if term.is_empty() => return Err("a term is empty".to_owned()),
                    '"' => break Token::Term(term),
                    '\\' => term.push(
                        chars
                            .next_if(|c| "\"\\".contains(*c))
                            .ok_or("only \" and \\ can be escaped")?,
                    ),
                    c => term.push(c),
                }
            },
            _ => {
                term.push(first);
                term.extend(std::iter::from_fn(|| {
                    chars.next_if(|c| !is_space(*c) && !"()".contains(*c))
                }));
                match &*term.to_ascii_uppercase() {
                    "NOT" => Token::Not,
                    "AND" => Token::And,
                    "OR" => Token::Or,
                    word if word.contains('"') => return Err("a term contains a quote".to_owned()),
                    _ => Token::Term(term),
                }
            }
        });
    }
    Ok(tokens)
}

/// Parses operands that are separated by `operator`, which is `OR` or the more tightly binding `AND`.
fn list(tokens: &mut Tokens, operator: &Token, is_negated: bool, depth: usize) -> Result<Expression, String> {
    let mut parts = Vec::new();
    while parts.is_empty() || tokens.next_if_eq(operator).is_some() {
        parts.push(match operator {
            Token::Or => list(tokens, &Token::And, is_negated, depth)?,
            _ => operand(tokens, is_negated, depth)?,
        });
    }
    Ok(match (*operator == Token::Or) == is_negated {
        _ if parts.len() == 1 => parts.remove(0),
        true => Expression::All(parts),
        false => Expression::Any(parts),
    })
}

fn operand(tokens: &mut Tokens, is_negated: bool, depth: usize) -> Result<Expression, String> {
    match tokens.next() {
        Some(Token::Term(term)) if is_negated => Ok(Expression::Lacks(term)),
        Some(Token::Term(term)) => Ok(Expression::Has(term)),
        Some(Token::Not | Token::Open) if depth == DEPTH_MAX => Err(format!("nested deeper than {DEPTH_MAX} levels")),
        Some(Token::Not) => operand(tokens, !is_negated, depth + 1),
        Some(Token::Open) => {
            let inner = list(tokens, &Token::Or, is_negated, depth + 1)?;
            tokens.next_if_eq(&Token::Close).ok_or("a parenthesis is not closed")?;
            Ok(inner)
        }
        _ => Err("expected a term or a parenthesis".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn score(text: &str, name: &str) -> Option<f64> {
        let of_term = |term: &str| name.contains(term).then(|| 1.0 / term.len() as f64);
        Expression::parse(text).unwrap().score(name, &of_term)
    }

    #[test]
    fn score_is_the_best_mean_over_the_alternatives() {
        assert_eq!(score("a AND (bb OR cccc)", "a bb cccc"), Some(0.75));
        assert_eq!(score("cccc AND (a OR NOT x)", "a cccc"), Some(0.625));
        assert_eq!(score("a AND (cccc OR NOT x)", "a cccc"), Some(1.0));
        assert_eq!(score(r#""a \"or\" b""#, r#"a "or" b"#), Some(0.125));
    }

    #[test]
    fn invalid_expressions_are_refused() {
        let (deep, long) = (format!("{}a{}", "(".repeat(17), ")".repeat(17)), ["a"; 33].join(" OR "));
        for text in [
            " ",
            "a b",
            "a AND",
            "(a",
            "a)",
            "NOT a",
            "a OR NOT b",
            "\"\"",
            "\"a",
            "a\"b",
            r#""\n""#,
            &deep,
            &long,
        ] {
            assert!(Expression::parse(text).is_err(), "{text}");
        }
        assert!(Expression::parse(&deep[1..34]).is_ok() && Expression::parse(&long[5..]).is_ok());
    }

    /// An expression and whether the name `ab` satisfies it.
    fn formula() -> impl Strategy<Value = (String, bool)> {
        let term = "[abcd]".prop_map(|term| (term.clone(), "ab".contains(&term)));
        term.prop_recursive(4, 16, 2, |inner| {
            (inner.clone(), inner, 0..3).prop_map(|(a, b, operator)| match operator {
                0 => (format!("not {}", a.0), !a.1),
                1 => (format!("({} AND {})", a.0, b.0), a.1 && b.1),
                _ => (format!("({} or {})", a.0, b.0), a.1 || b.1),
            })
        })
    }

    proptest! {
        #[test]
        fn expressions_follow_boolean_logic((text, holds) in formula()) {
            prop_assert_eq!(score(&format!("a AND {text}"), "ab").is_some(), holds);
        }

        #[test]
        fn no_text_causes_a_panic(text in r#"(a|é| |\(|\)|"|\\|NOT |AND |OR ){0,24}"#) {
            if let Ok(expression) = Expression::parse(&text) {
                prop_assert!(expression.score("a", &|_| Some(1.0)).is_none_or(|score| score == 1.0));
            }
        }
    }
}
