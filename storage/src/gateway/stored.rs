//! Reads what the bucket has of given series, so that a receiver can compare a write with it.
//!
//! Unlike a query, this fails only while a retry can help. Samples that are lost or damaged count as absent, because
//! sending them again is the remedy.

use super::{Gateway, coverage::Read, state::State};
use model::{
    error::{Fault, Warning},
    label::Labels,
    matcher::{MatchOp, Matcher},
    select::{Select, SelectError, SelectRequest, SelectTenants as _, Series},
    tenant::Tenant,
    time::TimeRange,
};
use std::{collections::BTreeSet, sync::atomic::Ordering};

/// The most series that one read selects by the values of their labels.
const SERIES_PER_READ: usize = 256;

impl Gateway {
    /// Returns whether the bucket may have raw samples of `tenant` in `range` that the local receiver lacks. An outdated
    /// list of blocks is good enough, so that an outage of the bucket stops only the writes that meet known blocks.
    pub async fn may_have_more(&self, tenant: &Tenant, range: TimeRange) -> bool {
        let shared = &self.shared;
        let read = Read {
            tenant,
            matchers: &[],
            range,
            overdue: shared.freshness.check(&*shared.env.clock).await,
            is_catalog: false,
        };
        shared.load(tenant, range).await;
        let state = shared.state();
        let mut blocks = state.overlapping(tenant, range);
        blocks.retain(|block| block.meta().resolution() == 0);
        let is_listed = shared.freshness.has_state() && !state.is_unlisted;
        let is_known = is_listed && !has_pending(&state, tenant, range);
        if is_known && blocks.is_empty() {
            return false;
        }
        let is_covered = shared.narrow(&state, &read, &mut blocks).warnings.is_empty();
        !blocks.is_empty() || !(is_known || is_covered)
    }

    /// Passes the stored raw samples in `range` of the sorted `series` to `visit`, and possibly those of others.
    pub async fn read_stored(
        &self,
        tenant: &Tenant,
        series: &[&Labels],
        range: TimeRange,
        visit: impl FnMut(&Series) -> Result<(), SelectError> + Send,
    ) -> Result<(), SelectError> {
        if !self.may_have_more(tenant, range).await {
            return Ok(());
        }
        let gaps = read_chosen(&*self.tenant(tenant), series, range, visit).await?;
        match gaps.into_iter().next() {
            Some(gap) if self.may_recover(tenant, range) => Err(SelectError::unavailable(gap)),
            _ => Ok(()),
        }
    }

    /// Returns whether a later read may find more.
    fn may_recover(&self, tenant: &Tenant, range: TimeRange) -> bool {
        let state = self.shared.state();
        let blocks = state.overlapping(tenant, range);
        !self.shared.is_current(&state)
            || has_pending(&state, tenant, range)
            || blocks.iter().any(|block| block.status.wanted.load(Ordering::Relaxed))
    }
}

/// Passes the samples in `range` that `source` has of the sorted `series` to `visit`, and possibly those of others. Returns
/// why some may be missing.
pub async fn read_chosen(
    source: &dyn Select,
    series: &[&Labels],
    range: TimeRange,
    mut visit: impl FnMut(&Series) -> Result<(), SelectError> + Send,
) -> Result<Vec<Fault>, SelectError> {
    let (mut groups, mut gaps) = (Vec::from_iter(series.chunks(SERIES_PER_READ)), Vec::new());
    while let Some(group) = groups.pop() {
        let read = async {
            let mut set = source.select(SelectRequest::new(selector(group), range)).await?;
            while let Some(batch) = set.next().await {
                for series in &batch? {
                    match visit(series) {
                        Err(SelectError::Corrupt(_)) => {}
                        visited => visited?,
                    }
                }
            }
            Ok(set.warnings().into_iter().filter(Warning::is_gap))
        };
        match read.await {
            // The combinations of the group's label values select too much.
            Err(SelectError::Limit(_)) if group.len() > 1 => groups.extend(group.chunks(group.len().div_ceil(2))),
            Ok(found) => gaps.extend(found.map(Warning::into_fault)),
            Err(SelectError::Corrupt(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(gaps)
}

/// Returns whether blocks that may have samples of `tenant` in `range` are still to be loaded.
fn has_pending(state: &State, tenant: &Tenant, range: TimeRange) -> bool {
    let mut retried = state.unreadable.values().filter(|block| block.transient);
    state.unloaded_of(tenant, range).next().is_some()
        || retried.any(|block| {
            block.tenant.as_ref().is_none_or(|owner| owner == tenant)
                && block.range.is_none_or(|held| held.overlaps(range))
        })
}

/// Returns matchers that select at least `series`: for each label that all of them have, the list of its values.
fn selector(series: &[&Labels]) -> Vec<Matcher> {
    let matcher = |(name, value): (&str, &str)| {
        let values = Option::<BTreeSet<_>>::from_iter(series.iter().map(|labels| labels.get(name)))?;
        if values.len() == 1 {
            return Some(Matcher::equal(name, value));
        }
        let values = Vec::from_iter(values.into_iter().map(regex_syntax::escape));
        Matcher::new(MatchOp::Regex, name, &values.join("|")).ok()
    };
    series
        .iter()
        .take(1)
        .flat_map(|first| first.iter())
        .filter_map(matcher)
        .collect()
}
