//! Tells a report which metrics already have a limited retention.

use super::reads::{for_each_key, is_on_name};
use crate::cluster::Topic;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, time::Duration};
use storage::compact::Retention;

/// Requests the retention periods that apply to whole metrics of a tenant.
#[derive(Serialize, Deserialize)]
pub(super) struct ListPeriods(pub(super) String);

impl Topic for ListPeriods {
    const NAME: &'static str = "usage-retention";
    /// Each period with a key like those of the record.
    type Reply = BTreeSet<(String, Duration)>;
}

impl ListPeriods {
    pub(super) fn reply(&self, retention: &Retention) -> <Self as Topic>::Reply {
        let of_series = (retention.series.iter())
            .filter(|rule| rule.tenant.as_ref().is_none_or(|only| *only == self.0))
            .filter(|rule| rule.selector.iter().all(is_on_name))
            .map(|rule| (&rule.selector[..], rule.period));
        let of_tenant = retention.periods(&self.0).longest().map(|period| (&[][..], period));
        let mut periods = BTreeSet::new();
        for (matchers, period) in of_series.chain(of_tenant) {
            for_each_key(matchers, &[], |key| _ = periods.insert((key.to_owned(), period)));
        }
        periods
    }
}
