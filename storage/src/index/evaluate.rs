//! Evaluates matchers against the postings of an index.
//!
//! A matcher that rejects the empty string includes the series of the values it accepts. One that accepts it excludes
//! the series of the values it rejects, since series without the label match. Cheap and selective matchers run first.
//! Once few series remain, a matcher that would test many values is deferred and checked against those series' labels
//! instead.

use super::{Candidates, Index, IndexError, candidates, postings::Postings};
use model::matcher::{MatchOp, Matcher, Pace};

/// The result of evaluating matchers against an index.
#[derive(Debug, Clone)]
pub struct Matching {
    /// Candidate series IDs in ascending order, which is also label order.
    pub ids: Vec<u32>,
    /// Deferred matchers, which the caller must check against each candidate.
    pub rest: Vec<Matcher>,
}

/// Maximum number of label values that a matcher may have to test and still count as cheap. A cheap matcher is never
/// deferred.
const CHEAP_VALUES: usize = 256;

/// How one matcher is evaluated.
struct Plan<'a> {
    matcher: &'a Matcher,
    /// Whether the matcher excludes series (it matches series without the label) rather than including them.
    excludes: bool,
    /// The values to test.
    scope: Candidates<'a>,
    /// Whether every value of the label is selected, so that no value needs testing.
    always: bool,
    /// Upper bound on the number of values to test.
    cost: usize,
}

impl<'a> Plan<'a> {
    fn new(matcher: &'a Matcher, index: &Index) -> Self {
        let excludes = matcher.matches_empty();
        let negated = matches!(matcher.op, MatchOp::NotEqual | MatchOp::NotRegex);
        // A matcher that includes series needs the label values that it accepts, and one that excludes series needs
        // those that it rejects. `candidates` lists the values that the pattern matches, so it gives the needed values
        // only if `negated == excludes`.
        let scope = if negated == excludes {
            candidates(matcher)
        } else {
            Candidates::Any
        };
        let always = match matcher.op {
            MatchOp::Equal | MatchOp::NotEqual => matcher.value.is_empty(),
            MatchOp::Regex | MatchOp::NotRegex => &*matcher.value == ".+" && negated == excludes,
        };
        let values = index.table.value_count(&matcher.name);
        let scope = match scope {
            // With more literals than values, scanning the values is cheaper.
            Candidates::Literals(literals) if literals.len() > values => Candidates::Any,
            _ if always => Candidates::Any,
            scope => scope,
        };
        let cost = match &scope {
            Candidates::Literals(literals) => literals.len(),
            Candidates::Prefix(_) | Candidates::Any => values,
        };
        Self {
            matcher,
            excludes,
            scope,
            always,
            cost,
        }
    }

    /// Returns whether the series with the label value `value` are among those that this matcher includes, or, for an
    /// excluding matcher, among those that it excludes.
    fn wants(&self, value: &str, pace: &mut Pace) -> bool {
        !value.is_empty() && (self.always || pace.matches(self.matcher, value) != self.excludes)
    }

    /// Returns the postings lists of the wanted label values, and their total number of series. If `among` is given,
    /// only the values that occur in those series are tested.
    async fn lists<'i>(
        &self,
        index: &'i Index,
        among: Option<&[u32]>,
        pace: &mut Pace,
    ) -> Result<(Vec<Postings<'i>>, usize), IndexError> {
        let name = &self.matcher.name;
        let mut offsets = Vec::new();
        let prefix: Option<&[u8]> = match &self.scope {
            Candidates::Literals(literals) => {
                let wanted = literals.iter().filter(|literal| self.wants(literal, pace));
                offsets.extend(wanted.filter_map(|literal| index.table.find(&index.bytes, name, literal)));
                None
            }
            Candidates::Prefix(prefix) => Some(prefix),
            Candidates::Any => Some(b""),
        };
        if let Some(prefix) = prefix {
            for (value, list) in index.table.values_from(&index.bytes, name, prefix) {
                if !prefix.is_empty() && !value.as_bytes().starts_with(prefix) {
                    break;
                }
                let is_tried = match among {
                    Some(ids) => index.postings(list)?.intersects(ids),
                    None => true,
                };
                if is_tried && self.wants(value, pace) {
                    offsets.push(list);
                }
                if pace.spend(self.matcher, if is_tried { value } else { "" }) {
                    pace.pause().await;
                }
            }
        }
        let (mut lists, mut total) = (Vec::with_capacity(offsets.len()), 0);
        for offset in offsets {
            let list = index.postings(offset)?;
            total += list.len();
            // A series has one value per name, so these lists are disjoint. Do not let a corrupt index make us collect
            // more IDs than there are series.
            if total > index.series_count() {
                return Err(IndexError::malformed(
                    "postings list",
                    offset,
                    "values of one label share series",
                ));
            }
            lists.push(list);
        }
        Ok((lists, total))
    }
}

impl Index {
    /// Finds the series that satisfy `matchers`; all series when there are none.
    pub fn matching(&self, matchers: &[Matcher]) -> Result<Matching, IndexError> {
        Pace::at_once(async |pace| self.evaluate(matchers, true, pace).await)
    }

    /// Evaluates `matchers`. With `defer`, expensive ones are left in `rest` once few series remain.
    pub(crate) async fn evaluate(
        &self,
        matchers: &[Matcher],
        defer: bool,
        pace: &mut Pace,
    ) -> Result<Matching, IndexError> {
        let mut plans: Vec<Plan<'_>> = matchers.iter().map(|matcher| Plan::new(matcher, self)).collect();
        // Including matchers first, then excluding ones, each in order of cost.
        plans.sort_by_key(|plan| (plan.excludes, plan.cost));
        let (cheap, expensive): (Vec<_>, Vec<_>) = plans.into_iter().partition(|plan| plan.cost <= CHEAP_VALUES);
        let mut found = Found { index: self, ids: None };
        let mut included = Vec::new();
        for plan in cheap.iter().filter(|plan| !plan.excludes) {
            included.push(plan.lists(self, None, pace).await?);
        }
        included.sort_by_key(|(_, total)| *total);
        for (lists, total) in included {
            found.include(&lists, total);
        }
        for plan in cheap.iter().filter(|plan| plan.excludes) {
            let (lists, total) = plan.lists(self, None, pace).await?;
            found.exclude(&lists, total)?;
        }
        let mut rest = Vec::new();
        for plan in expensive {
            let few = found.ids.as_deref().filter(|ids| ids.len() <= plan.cost);
            // Defer a matcher only if checking it against the remaining series is quick, because a scan applies
            // deferred matchers without yielding to other tasks.
            if defer && few.is_some_and(|ids| Pace::is_brief(plan.matcher, ids.len() * (rest.len() + 1))) {
                rest.push(plan.matcher.clone());
                continue;
            }
            let among = few.filter(|ids| ids.len() <= plan.cost / 4);
            let (lists, total) = plan.lists(self, among, pace).await?;
            if plan.excludes {
                found.exclude(&lists, total)?
            } else {
                found.include(&lists, total)
            }
        }
        Ok(Matching {
            ids: found.all_or_some()?,
            rest,
        })
    }

    /// Like [`Self::matching`] with every matcher evaluated.
    pub fn matching_exactly(&self, matchers: &[Matcher]) -> Result<Vec<u32>, IndexError> {
        Pace::at_once(async |pace| self.evaluate_exactly(matchers, pace).await)
    }

    pub(super) async fn evaluate_exactly(&self, matchers: &[Matcher], pace: &mut Pace) -> Result<Vec<u32>, IndexError> {
        let Matching { mut ids, rest } = self.evaluate(matchers, self.has_series, pace).await?;
        if rest.is_empty() {
            return Ok(ids);
        }
        let (reader, mut series) = (self.series(), super::RawSeries::default());
        let mut failure = None;
        ids.retain(|&id| {
            let outcome = reader
                .read(id, &mut series)
                .and_then(|()| reader.matches(&series, &rest));
            failure.is_none() && outcome.map_err(|error| failure = Some(error)).unwrap_or(false)
        });
        failure.map_or(Ok(ids), Err)
    }
}

/// The series that still match while a query's matchers are applied one by one.
struct Found<'a> {
    index: &'a Index,
    /// The IDs of the series that still match; `None` means all series.
    ids: Option<Vec<u32>>,
}

impl Found<'_> {
    /// Intersects the candidates with the union of `lists`, which hold `total` IDs.
    fn include(&mut self, lists: &[Postings<'_>], total: usize) {
        // The lists of one label are disjoint, so this total means that they cover every series.
        if total == self.index.series_count() {
            return;
        }
        match (&mut self.ids, lists) {
            (None, lists) => self.ids = Some(union(lists, total)),
            (Some(ids), [list]) => list.retain(ids, true),
            (Some(ids), lists) if ids.len().saturating_mul(lists.len()) < total => {
                let mut unlisted = ids.clone();
                lists.iter().for_each(|list| list.retain(&mut unlisted, false));
                retain_sorted(ids, &unlisted, false);
            }
            (Some(ids), lists) => {
                let wanted = union(lists, total);
                retain_sorted(ids, &wanted, true);
            }
        }
    }

    /// Drops the series of `lists`.
    fn exclude(&mut self, lists: &[Postings<'_>], total: usize) -> Result<(), IndexError> {
        if total == self.index.series_count() {
            self.ids = Some(Vec::new());
        }
        if lists.is_empty() {
            return Ok(());
        }
        let mut ids = self.all_or_some()?;
        match lists {
            [list] => list.retain(&mut ids, false),
            lists => retain_sorted(&mut ids, &union(lists, total), false),
        }
        self.ids = Some(ids);
        Ok(())
    }

    fn all_or_some(&mut self) -> Result<Vec<u32>, IndexError> {
        match self.ids.take() {
            Some(ids) => Ok(ids),
            None => Ok(self.index.all()?.map_or(Vec::new(), |all| all.iter().collect())),
        }
    }
}

/// Returns the sorted union of `lists`.
fn union(lists: &[Postings<'_>], total: usize) -> Vec<u32> {
    let mut ids = Vec::with_capacity(total);
    for list in lists {
        ids.extend(list.iter());
    }
    // The stable sort exploits the already sorted runs.
    ids.sort();
    ids.dedup();
    ids
}

/// Retains the `ids` that are in `others` if `keep`, or those that are not otherwise. Both must be sorted.
fn retain_sorted(ids: &mut Vec<u32>, others: &[u32], keep: bool) {
    let mut rest = others;
    ids.retain(|&id| {
        while rest.first().is_some_and(|&first| first < id) {
            rest = &rest[1..];
        }
        (rest.first() == Some(&id)) == keep
    });
}
