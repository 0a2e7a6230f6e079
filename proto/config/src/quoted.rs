//! Indents the continuation lines of multi-line quoted scalars. The YAML specification requires that indentation, but
//! Prometheus and Thanos accept files without it.

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};
use std::{collections::VecDeque, iter::repeat_n};

/// Indents the continuation lines of quoted scalars, which changes neither values nor line numbers. Returns `None` if
/// there are no such lines, the result would exceed `bytes_max`, or the parser does not confirm that each line is
/// inside quotes.
pub(super) fn indented(text: &str, bytes_max: usize) -> Option<String> {
    let (mut output, mut changed) = (String::with_capacity(text.len()), VecDeque::new());
    // `column` is the column of the last key or dash. `quote` is the unclosed quote of its value, if any, and `in_text`
    // is set if that value is a block scalar or unquoted text.
    let (mut column, mut quote, mut in_text) = (0, None, false);
    for (line, number) in text.split_inclusive('\n').zip(1..) {
        let content = line.trim_start_matches(' ');
        let indentation = line.len() - content.len();
        if let Some(open) = quote {
            if indentation <= column && !content.trim().is_empty() {
                output.extend(repeat_n(' ', column + 1));
                changed.push_back(number);
            }
            quote = after_quote(line, open).is_none().then_some(open);
        } else if !(content.trim().is_empty() || content.starts_with('#') || (in_text && indentation > column)) {
            let value = value_of(line, &mut column);
            let open = value.chars().next().filter(|first| matches!(first, '"' | '\''));
            in_text = open.is_none() && !value.is_empty() && !value.starts_with('#');
            quote = open.filter(|open| after_quote(&value[1..], *open).is_none());
        }
        output += line;
        if output.len() > bytes_max {
            return None;
        }
    }
    let last = *changed.back()?;
    for event in Parser::new_from_str(&output) {
        match event {
            Ok((Event::Scalar(_, ScalarStyle::SingleQuoted | ScalarStyle::DoubleQuoted, ..), span)) => {
                let lines = span.start.line() + 1..=span.end.line();
                while changed.pop_front_if(|line| lines.contains(line)).is_some() {}
            }
            Ok(_) => {}
            // Ignore a syntax error after the last indented line; it is reported when the caller parses the output.
            Err(error) if error.marker().line() > last => break,
            Err(_) => return None,
        }
    }
    changed.is_empty().then_some(output)
}

/// Returns the value in a YAML `line`: the text after any list dashes, key, anchor and tag. Sets `column` to the column
/// of the last dash or key.
fn value_of<'l>(line: &'l str, column: &mut usize) -> &'l str {
    let mut rest = line.trim_start();
    while let Some(item) = rest
        .strip_prefix('-')
        .filter(|item| item.starts_with(char::is_whitespace))
    {
        (*column, rest) = (line.len() - rest.len(), item.trim_start());
    }
    let after_key = match rest.chars().next() {
        Some(open @ ('"' | '\'')) => after_quote(&rest[1..], open).and_then(|rest| rest.trim_start().strip_prefix(':')),
        _ => {
            let mut ends = rest.match_indices(':').map(|(at, _)| &rest[at + 1..]);
            ends.find(|value| value.starts_with(char::is_whitespace))
        }
    };
    if let Some(value) = after_key {
        (*column, rest) = (line.len() - rest.len(), value.trim_start());
    }
    while rest.starts_with(['&', '!']) {
        rest = rest.trim_start_matches(|c: char| !c.is_whitespace()).trim_start();
    }
    rest
}

/// Returns the text after the closing `quote`, or `None` if the scalar does not end in `text`.
fn after_quote(text: &str, quote: char) -> Option<&str> {
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            ('"', '\\') => _ = chars.next(),
            ('\'', '\'') if chars.as_str().starts_with('\'') => _ = chars.next(),
            _ if c == quote => return Some(chars.as_str()),
            _ => {}
        }
    }
    None
}
