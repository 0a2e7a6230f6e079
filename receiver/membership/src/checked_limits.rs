//! A tenant's limits with their lists validated and compiled. A ring keeps some limits in a section of its document; see
//! [`shared`].

pub(crate) mod shared;

use anyhow::{Context, bail, ensure};
use cluster::limits::{BlockedSpec, Limits, SelectorSpec};
use ingest::SelectorLimit;
use model::limits::BlockedQuery;
use std::sync::Arc;

/// Maximum length of a list of limits. It is small because each entry is tested against every query or new series of
/// the tenant.
const LIST_ENTRIES_MAX: usize = 100;
const TEXT_BYTES_MAX: usize = 4096;

/// Valid [`Limits`], with their patterns and selectors compiled.
#[derive(Debug, Default)]
pub(crate) struct CheckedLimits {
    pub(crate) limits: Limits,
    pub(crate) blocked: Option<Arc<[BlockedQuery]>>,
    pub(crate) selectors: Option<Arc<[SelectorLimit]>>,
}

impl PartialEq for CheckedLimits {
    fn eq(&self, other: &Self) -> bool {
        self.limits == other.limits
    }
}

impl CheckedLimits {
    pub(crate) fn new(limits: Limits) -> anyhow::Result<Self> {
        Ok(Self {
            blocked: compile(limits.blocked_queries.as_deref(), blocked_query).context("blocked_queries")?,
            selectors: compile(limits.series_limits.as_deref(), selector_limit).context("series_limits")?,
            limits,
        })
    }
}

fn compile<S, T>(list: Option<&[S]>, one: fn(&S) -> anyhow::Result<T>) -> anyhow::Result<Option<Arc<[T]>>> {
    let Some(list) = list else { return Ok(None) };
    ensure!(
        list.len() <= LIST_ENTRIES_MAX,
        "the list has {} entries; the limit is {LIST_ENTRIES_MAX}",
        list.len()
    );
    let entry = |(index, spec)| one(spec).with_context(|| format!("entry {}", index + 1));
    let compiled: anyhow::Result<Arc<[T]>> = list.iter().enumerate().map(entry).collect();
    compiled.map(Some)
}

fn check_length(key: &str, text: &str) -> anyhow::Result<()> {
    ensure!(text.len() <= TEXT_BYTES_MAX, "{key} exceeds {TEXT_BYTES_MAX} bytes");
    Ok(())
}

fn blocked_query(BlockedSpec { pattern, reason }: &BlockedSpec) -> anyhow::Result<BlockedQuery> {
    ensure!(!pattern.is_empty(), "pattern is empty; use \".*\" to block every query");
    check_length("pattern", pattern)?;
    check_length("reason", reason)?;
    BlockedQuery::new(pattern, reason).context("invalid pattern")
}

fn selector_limit(spec: &SelectorSpec) -> anyhow::Result<SelectorLimit> {
    let text = spec.selector.trim();
    check_length("selector", text)?;
    let name = text.split('{').next().unwrap_or_default();
    let is_name = |c: char| c.is_ascii_alphanumeric() || "_:".contains(c);
    let is_bare = name.trim_end().chars().all(is_name) && (name == text || text.ends_with('}'));
    let selectors = querier::endpoint::selectors_of(text).map_err(anyhow::Error::msg);
    match <[_; 1]>::try_from(selectors.context("invalid selector")?) {
        Ok([matchers]) if is_bare => Ok(SelectorLimit::new(text, matchers, spec.active_series_max)),
        _ => bail!("selector must be a single series selector, such as up{{job=\"api\"}}"),
    }
}
