//! Streams (compaction groups): blocks that may be merged because queries see them with the same tenant and external
//! labels.
//!
//! A copy label is an external label that only distinguishes the ring's copies of the same data. Queries do not see it.

use crate::block::{BlockInfo, BlockMeta};
use model::{
    external::{COPY_LABELS, TENANT_LABEL},
    label::Labels,
};
use std::{collections::BTreeMap, fmt};

/// Identifies a compaction group: its tenant, and the external labels and `thanos.source` given to blocks written for
/// it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stream {
    pub(super) tenant: String,
    /// The external labels that queries see, and the tenant label if the blocks have it.
    labels: BTreeMap<String, String>,
    source: &'static str,
}

impl Stream {
    /// Returns the compaction group of a block. It is identified by the tenant and the external labels `visible` that
    /// queries see, except `replica_labels`.
    pub(super) fn new(meta: &BlockInfo, tenant: &str, visible: &Labels, replica_labels: &[String]) -> Self {
        let is_kept =
            |name: &String| name == TENANT_LABEL || (visible.get(name).is_some() && !replica_labels.contains(name));
        let all = meta.thanos.iter().flat_map(|thanos| thanos.labels.clone());
        let labels: BTreeMap<String, String> = all.filter(|(name, _)| is_kept(name)).collect();
        // A label such as `replica` may identify a ring copy or an HA replica. Readers decide by `thanos.source`, so
        // choose a source that leads to the same decision for the new block.
        let is_ambiguous = COPY_LABELS.iter().any(|name| labels.contains_key(*name));
        let source = match meta.thanos.as_ref().map(|thanos| &*thanos.source) {
            Some("import") if is_ambiguous => "import",
            _ if is_ambiguous && labels.contains_key(TENANT_LABEL) => "sidecar",
            _ => "compactor",
        };
        let tenant = tenant.to_owned();
        Self { tenant, labels, source }
    }

    /// Narrows this compaction group by adding the labels of `meta` that distinguish ring copies, except those in
    /// `replica_labels`.
    pub(super) fn with_copy_labels(mut self, meta: &BlockInfo, replica_labels: &[String]) -> Self {
        let before = self.labels.len();
        let stored = meta.thanos.iter().flat_map(|thanos| thanos.labels.clone());
        self.labels
            .extend(stored.filter(|(name, _)| !replica_labels.contains(name)));
        // If a block has no tenant label, readers recognise the labels that distinguish ring copies only if
        // `thanos.source` is `receive`.
        if self.labels.len() > before && !self.labels.contains_key(TENANT_LABEL) {
            self.source = "receive";
        }
        self
    }

    /// Gives a new block the external labels and `thanos.source` of this compaction group.
    pub(super) fn label(&self, meta: BlockMeta) -> BlockMeta {
        if self.labels.is_empty() {
            // A block in a bucket needs at least one external label, so add one of the labels that distinguish ring
            // copies, which queries do not see.
            let hidden = [(COPY_LABELS[1].to_owned(), "merged".to_owned())];
            return meta.with_thanos(hidden.into(), "receive");
        }
        meta.with_thanos(self.labels.clone(), self.source)
    }
}

impl fmt::Display for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.labels.iter().map(|(name, value)| format!("{name}={value:?}"));
        write!(f, "{{{}}}", pairs.collect::<Vec<_>>().join(", "))
    }
}
