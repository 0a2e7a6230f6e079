//! The label model that every source of series follows.
//!
//! - *Series labels* are what the sender wrote. No name is special in them, not even `replica` or `tenant_id`.
//! - *External labels* describe a stream: a head and the blocks cut from it. There are three kinds:
//!   - The *tenant label* names the owner. A stream without it belongs to the default tenant.
//!   - *Copy labels* tell apart receivers that store the same samples. Their streams merge into an exact union.
//!   - All others are *visible*: they are added to each series, replacing a series label of the same name.
//! - *HA replicas* are scrapers that took different samples of one target. They differ in a series label or a visible
//!   external label, and only query-time deduplication merges them.
//!
//! A matcher sees exactly the labels that a response shows, so tenant and copy labels never match.

use crate::{label::Labels, matcher::Matcher};

/// The external label that names the tenant, as in Thanos.
pub const TENANT_LABEL: &str = "tenant_id";

/// The external label that every Narthex receiver sets on its blocks, to distinguish its copy of the samples from those
/// of other receivers.
pub const COPY_LABEL: &str = "replica";

/// The external labels that only distinguish receivers holding copies of the same samples. `receive_replica` is the
/// convention of Thanos Receive.
pub const COPY_LABELS: [&str; 2] = [COPY_LABEL, "receive_replica"];

/// Whether an external label of a receiver's stream is hidden from queries.
pub fn is_hidden(name: &str) -> bool {
    name == TENANT_LABEL || COPY_LABELS.contains(&name)
}

/// Evaluates `matchers` against the `visible` external labels. Returns the matchers that remain for series labels, or
/// `None` if an external label does not match.
pub fn rewrite_matchers(matchers: &[Matcher], visible: &Labels) -> Option<Vec<Matcher>> {
    let mut own = Vec::with_capacity(matchers.len());
    for matcher in matchers {
        match visible.get(&matcher.name) {
            Some(value) if matcher.matches(value) => {}
            Some(_) => return None,
            None => own.push(matcher.clone()),
        }
    }
    Some(own)
}

/// Applies [`rewrite_matchers`] to each selector, and drops those that cannot match.
pub fn rewrite_selectors(selectors: &[Vec<Matcher>], visible: &Labels) -> Vec<Vec<Matcher>> {
    let rewritten = selectors.iter().map(|matchers| rewrite_matchers(matchers, visible));
    rewritten.flatten().collect()
}
