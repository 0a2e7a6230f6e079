//! The replacement of `label_replace`: a template with references to what a regular expression captured.

use model::matcher::named_groups;
use std::collections::BTreeMap;

/// The indexes of the capture groups of each name.
pub(crate) type GroupNames<'a> = BTreeMap<&'a str, Vec<usize>>;

pub(crate) fn group_names(regex: &regex::Regex) -> GroupNames<'_> {
    let mut names = GroupNames::new();
    named_groups(regex).for_each(|(name, index)| names.entry(name).or_default().push(index));
    names
}

/// Expands `$1`, `${1}`, `$name`, `${name}` and `$$` in `template`. What was not captured is empty; a `$` that begins none of these
/// stays. The expansion comes in pieces, so that its length can be known before it is made.
pub(crate) fn expand<'a>(
    template: &'a str,
    names: &'a GroupNames<'a>,
    captures: &'a regex::Captures<'_>,
) -> impl Iterator<Item = &'a str> + Clone {
    let mut rest = template;
    std::iter::from_fn(move || {
        let Some(behind) = rest.strip_prefix('$') else {
            let (plain, behind) = rest.split_at(rest.find('$').unwrap_or(rest.len()));
            rest = behind;
            return Some(plain).filter(|plain| !plain.is_empty());
        };
        if let Some(behind) = behind.strip_prefix('$') {
            rest = behind;
            return Some("$");
        }
        let Some((name, behind)) = reference(behind) else {
            rest = behind;
            return Some("$");
        };
        rest = behind;
        let captured = match name.parse::<usize>() {
            Ok(number) if name == "0" || !name.starts_with('0') => captures.get(number),
            _ => names
                .get(name)
                .and_then(|groups| groups.iter().find_map(|&group| captures.get(group))),
        };
        Some(captured.map_or("", |captured| captured.as_str()))
    })
}

/// The name behind a `$` and what follows it.
fn reference(text: &str) -> Option<(&str, &str)> {
    let (braced, text) = match text.strip_prefix('{') {
        Some(inside) => (true, inside),
        None => (false, text),
    };
    let end = text
        .find(|c: char| !(c.is_alphanumeric() || c == '_'))
        .unwrap_or(text.len());
    let (name, behind) = text.split_at(end);
    if name.is_empty() {
        return None;
    }
    if braced {
        Some((name, behind.strip_prefix('}')?))
    } else {
        Some((name, behind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_expanded_as_in_go() {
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
