//! Label-based access for writes.
//!
//! Only a series that misses the series cache has its labels decoded, so only then is it checked. Each selector hashes
//! cache keys with a secret of its own, which makes it hit only the entries of series that passed its check.

use super::{cache::KeyHasher, rewrite::Rewritten, validate::show};
use hashbrown::HashMap;
use model::{
    access::Selector,
    env::Rng,
    label::{Labels, METRIC_NAME},
    tenant::Tenant,
    verdict::Reason,
};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};

/// The most filters that are kept. Selectors come from the configuration, so only reloads make them accumulate.
const FILTERS_MAX: usize = 10_000;

/// Returns the visible external labels that storage gives to the series of a tenant.
pub(crate) type VisibleLabels = Box<dyn Fn(&Tenant) -> Labels + Send + Sync>;

/// The filters of the selectors in use.
#[derive(Default)]
pub(crate) struct WriteFilters {
    pub(crate) visible: OnceLock<VisibleLabels>,
    known: Mutex<HashMap<(String, Labels), Arc<WriteFilter>>>,
}

impl WriteFilters {
    #[inline(never)]
    pub(crate) fn get(&self, selector: &Selector, tenant: &Tenant, rng: &dyn Rng) -> Arc<WriteFilter> {
        let visible = self.visible.get().map(|of| of(tenant)).unwrap_or_default();
        let key = (selector.to_string(), visible.clone());
        let mut known = self.known.lock();
        if known.len() > FILTERS_MAX {
            known.clear();
        }
        let create = || {
            Arc::new(WriteFilter {
                selector: selector.clone(),
                visible,
                hasher: KeyHasher::new(rng),
            })
        };
        known.entry(key).or_insert_with(create).clone()
    }
}

/// Decides which series a request with a selector may write.
pub(crate) struct WriteFilter {
    selector: Selector,
    visible: Labels,
    pub(crate) hasher: KeyHasher,
}

impl WriteFilter {
    /// Refuses a relabelled series unless a read with the same selector would return it.
    #[inline(never)]
    pub(crate) fn check(&self, rewritten: Rewritten) -> Rewritten {
        let (Rewritten::Kept(labels) | Rewritten::Elsewhere(_, labels)) = &rewritten else {
            return rewritten;
        };
        let (shown, selector) = (labels.overridden_by(&self.visible), &self.selector);
        if selector.matches(&shown) {
            return rewritten;
        }
        let text = format!("{} does not match the credential's selector {selector}", show(&shown));
        Rewritten::Refused(Reason::InvalidLabel, text)
    }

    /// Whether metadata that arrives without a series may be stored. Only matchers on the metric name apply to it.
    pub(crate) fn allows_family(&self, family: &str) -> bool {
        (self.selector.matchers().iter()).all(|matcher| &*matcher.name != METRIC_NAME || matcher.matches(family))
    }
}
