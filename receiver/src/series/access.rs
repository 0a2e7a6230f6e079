//! Label-based access for writes.
//!
//! Only a series that misses the series cache has its labels decoded, so only then is it checked. Each selector hashes
//! cache keys with a secret of its own, which makes it hit only the entries of series that passed its check.

use super::{cache::KeyHasher, rewrite::Rewritten, validate::show};
use hashbrown::{HashMap, HashSet};
use model::{
    access::Selector,
    env::Rng,
    label::{Labels, METRIC_NAME},
    matcher::Matcher,
    metadata::Metadata,
    tenant::Tenant,
    verdict::Reason,
};
use std::sync::Arc;
use tracing_mutex::parkinglot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The most filters that are kept. Selectors come from the configuration, so only reloads make them accumulate.
const FILTERS_MAX: usize = 10_000;

/// The most metric names that a filter remembers, in about 1 MiB. At this number it forgets all.
const NAMES_MAX: usize = 100_000;

/// What a metric name may add to the name of its family.
const SUFFIXES: [&str; 8] = ["", "_total", "_bucket", "_sum", "_count", "_gsum", "_gcount", "_info"];

/// Returns the visible external labels that storage gives to the series of a tenant.
pub(crate) type VisibleLabels = Box<dyn Fn(&Tenant) -> Labels + Send + Sync>;

/// The filters of the selectors in use.
#[derive(Default)]
pub(crate) struct WriteFilters {
    visible: Option<VisibleLabels>,
    known: Mutex<HashMap<(String, Labels), Arc<WriteFilter>>>,
}

impl WriteFilters {
    pub(crate) fn new(visible: Option<VisibleLabels>) -> Self {
        Self {
            visible,
            known: Mutex::default(),
        }
    }

    #[inline(never)]
    pub(crate) fn get(&self, selector: &Selector, tenant: &Tenant, rng: &dyn Rng) -> Arc<WriteFilter> {
        let visible = self.visible.as_ref().map(|of| of(tenant)).unwrap_or_default();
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
                names: Mutex::default(),
                seed: rng.next_u64(),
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
    /// Hashes of the tenant and metric name of the series that passed the check.
    names: Mutex<HashSet<u64>>,
    seed: u64,
}

impl WriteFilter {
    /// Refuses a relabelled series unless a read with the same selector would return it.
    #[inline(never)]
    pub(crate) fn check(&self, tenant: &Tenant, rewritten: Rewritten) -> Rewritten {
        let (Rewritten::Kept(labels) | Rewritten::Elsewhere(_, labels)) = &rewritten else {
            return rewritten;
        };
        let (shown, selector) = (labels.overridden_by(&self.visible), &self.selector);
        if selector.matches(&shown) {
            let mut names = self.names.lock();
            if names.len() >= NAMES_MAX {
                names.clear();
            }
            names.insert(self.hash(tenant, labels.metric_name()));
            return rewritten;
        }
        let text = format!("{} does not match the credential's selector {selector}", show(&shown));
        Rewritten::Refused(Reason::InvalidLabel, text)
    }

    /// Removes the metadata of families in which the selector has written no series, unless it permits all of their
    /// series. Returns the number of removed entries.
    #[inline(never)]
    pub(crate) fn check_metadata(&self, tenant: &Tenant, metadata: &mut Vec<Metadata>) -> u64 {
        let count = metadata.len();
        metadata.retain(|Metadata { family, .. }| {
            let is_written = |suffix| {
                self.names
                    .lock()
                    .contains(&self.hash(tenant, &format!("{family}{suffix}")))
            };
            let permits = |matcher: &Matcher| &*matcher.name == METRIC_NAME && matcher.matches(family);
            self.selector
                .alternatives()
                .iter()
                .any(|matchers| matchers.iter().all(permits))
                || SUFFIXES.into_iter().any(is_written)
        });
        (count - metadata.len()) as u64
    }

    fn hash(&self, tenant: &Tenant, name: &str) -> u64 {
        xxh3_64_with_seed(
            name.as_bytes(),
            xxh3_64_with_seed(tenant.as_str().as_bytes(), self.seed),
        )
    }
}
