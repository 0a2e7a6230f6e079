//! Expansion of the `label_replace` template, which refers to the capture groups of a regular expression.

use model::matcher::named_groups;
use std::collections::BTreeMap;

/// Maps each capture group name to the indexes of the groups with that name.
pub(crate) type GroupNames<'a> = BTreeMap<&'a str, Vec<usize>>;

pub(crate) fn group_names(regex: &regex::Regex) -> GroupNames<'_> {
    let mut names = GroupNames::new();
    named_groups(regex).for_each(|(name, index)| names.entry(name).or_default().push(index));
    names
}

/// Expands `$1`, `${1}`, `$name`, `${name}` and `$$` in `template`. An unmatched group expands to nothing, and any
/// other `$` is kept. Returns the expansion in pieces, so that the caller can compute its length before allocating.
pub(crate) fn expand<'a>(
    template: &'a str,
    names: &'a GroupNames<'a>,
    captures: &'a regex::Captures<'_>,
) -> impl Iterator<Item = &'a str> + Clone {
    let mut rest = template;
    std::iter::from_fn(move || {
        let Some(after) = rest.strip_prefix('$') else {
            let (plain, after) = rest.split_at(rest.find('$').unwrap_or(rest.len()));
            rest = after;
            return Some(plain).filter(|plain| !plain.is_empty());
        };
        if let Some(after) = after.strip_prefix('$') {
            rest = after;
            return Some("$");
        }
        let Some((name, after)) = reference(after) else {
            rest = after;
            return Some("$");
        };
        rest = after;
        let captured = match name.parse::<usize>() {
            Ok(number) if name == "0" || !name.starts_with('0') => captures.get(number),
            _ => names
                .get(name)
                .and_then(|groups| groups.iter().find_map(|&group| captures.get(group))),
        };
        Some(captured.map_or("", |captured| captured.as_str()))
    })
}

/// Splits the text after a `$` into the group name and the remainder.
fn reference(text: &str) -> Option<(&str, &str)> {
    let (braced, text) = match text.strip_prefix('{') {
        Some(inside) => (true, inside),
        None => (false, text),
    };
    let end = text
        .find(|c: char| !(c.is_alphanumeric() || c == '_'))
        .unwrap_or(text.len());
    let (name, after) = text.split_at(end);
    if name.is_empty() {
        return None;
    }
    if braced {
        Some((name, after.strip_prefix('}')?))
    } else {
        Some((name, after))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capture_group_references_are_expanded_as_in_go() {
        let regex = regex::Regex::new("(?P<first>[a-z]+)-([0-9]+)(x)?").unwrap();
        let captures = regex.captures("abc-42").unwrap();
        let check = |template: &str, expected: &str| {
            assert_eq!(
                expand(template, &group_names(&regex), &captures).collect::<String>(),
                expected,
                "{template}"
            )
        };
        check("$1", "abc");
        check("${1}x", "abcx");
        check("$1x", "");
        check("$first-$2", "abc-42");
        check("${first}$0", "abcabc-42");
        check("$3", "");
        check("$01${02}", "");
        check("$9", "");
        check("a$$b", "a$b");
        check("cost: $", "cost: $");
        check("$-", "$-");
        check("${1", "${1");
        check("${}", "${}");
        check("plain", "plain");
    }
}
