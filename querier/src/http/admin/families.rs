//! Finds the metric families that a purge leaves without series. It erases their metadata too.

use model::{
    label::METRIC_NAME,
    matcher::{MatchOp, Matcher},
    metadata::{Families, Metadata},
    select::{LabelList, Select, SelectError},
    time::TimeRange,
};
use std::collections::BTreeSet;

/// The most lookups for series that stay. The families for which they find none count as emptied.
const LOOKUPS_MAX: usize = 256;

fn names_of(metadata: &Metadata) -> impl Iterator<Item = String> {
    let suffixes = metadata.kind.suffixes().iter();
    suffixes.map(|suffix| format!("{}{suffix}", metadata.family))
}

fn negated(matcher: &Matcher) -> Result<Matcher, SelectError> {
    let op = match matcher.op {
        MatchOp::Equal => MatchOp::NotEqual,
        MatchOp::NotEqual => MatchOp::Equal,
        MatchOp::Regex => MatchOp::NotRegex,
        MatchOp::NotRegex => MatchOp::Regex,
    };
    Ok(Matcher::new(op, &matcher.name, &matcher.value)?)
}

async fn metrics(select: &dyn Select, mut matchers: Vec<Matcher>, range: TimeRange) -> Result<LabelList, SelectError> {
    matchers.push(Matcher::not_equal(METRIC_NAME, ""));
    select.label_values(METRIC_NAME.to_owned(), matchers, range, 0).await
}

/// Returns the families that the purge may have series of, and that have no other series.
///
/// With `has_hidden`, an earlier deletion may hide some of the purged series. Then any family without series may be
/// theirs, unless the selectors exclude its name.
pub(super) async fn emptied(
    select: &dyn Select,
    selectors: &[Vec<Matcher>],
    range: TimeRange,
    mut has_hidden: bool,
) -> Result<Families, SelectError> {
    let mut emptied = select.metadata(None).await?.items;
    if emptied.is_empty() {
        return Ok(Families::default());
    }
    let mut matched = BTreeSet::new();
    for matchers in selectors {
        let found = metrics(select, matchers.clone(), range).await?;
        has_hidden |= !found.warnings.is_empty();
        matched.extend(found.items);
    }
    let may_select = |matchers: &Vec<Matcher>, name: &str| {
        let on_name = || matchers.iter().filter(|matcher| &*matcher.name == METRIC_NAME);
        (has_hidden || on_name().next().is_some()) && on_name().all(|matcher| matcher.matches(name))
    };
    let is_purged = |name: String| matched.contains(&name) || selectors.iter().any(|one| may_select(one, &name));
    emptied.retain(|metadata| names_of(metadata).any(is_purged));

    // A series stays if it has samples outside the range, or fails one matcher of every selector. Each lookup is a list
    // of negated matchers, with the selectors that it has not failed yet.
    let mut lookups = vec![(Vec::new(), selectors, TimeRange::ALL)];
    let before = (range.min.checked_sub(1)).map(|max| TimeRange::new(i64::MIN, max));
    let after = (range.max.checked_add(1)).map(|min| TimeRange::new(min, i64::MAX));
    lookups.extend(
        before
            .into_iter()
            .chain(after)
            .map(|outside| (Vec::new(), &selectors[..0], outside)),
    );
    for _ in 0..LOOKUPS_MAX {
        let Some((failed, rest, range)) = lookups.pop().filter(|_| !emptied.is_empty()) else {
            break;
        };
        let found = BTreeSet::from_iter(metrics(select, failed.clone(), range).await?.items);
        let is_found = |metadata: &Metadata| names_of(metadata).any(|name| found.contains(&name));
        match rest.split_first() {
            None => emptied.retain(|metadata| !is_found(metadata)),
            Some((next, rest)) if emptied.iter().any(is_found) => {
                for matcher in next {
                    lookups.push(([&failed[..], &[negated(matcher)?]].concat(), rest, range));
                }
            }
            Some(_) => {}
        }
    }
    Ok(Families::of(emptied.iter().map(|metadata| &*metadata.family)))
}
