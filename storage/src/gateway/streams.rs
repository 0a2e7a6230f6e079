//! Applies the label model of [`model::external`] to blocks: determines each block's tenant and the external labels
//! that queries see.

use super::{GatewaySettings, failure::Failure};
use crate::block::{BlockInfo, META_FILE, ThanosMeta};
use model::{label::Labels, tenant::Tenant};
use std::collections::{BTreeMap, HashSet};

/// Determines the tenant and the visible external labels of the blocks found in a bucket.
pub(super) struct Streams<'a> {
    settings: &'a GatewaySettings,
    ha_labels: &'a [String],
    /// The external label sets of blocks from sidecars and rulers. Compaction overwrites a block's `thanos.source`, so
    /// these labels are used to recognise compacted blocks from the same uploaders.
    scraped: HashSet<&'a BTreeMap<String, String>>,
}

impl<'a> Streams<'a> {
    pub(super) fn new(
        settings: &'a GatewaySettings,
        ha_labels: &'a [String],
        blocks: impl Iterator<Item = &'a BlockInfo>,
    ) -> Self {
        let described = blocks.filter_map(|meta| meta.thanos.as_ref());
        let scraped = described.filter(|thanos| matches!(&*thanos.source, "sidecar" | "ruler"));
        let scraped = scraped.map(|thanos| &thanos.labels).collect();
        Self {
            settings,
            ha_labels,
            scraped,
        }
    }

    /// The tenant of a block and its visible external labels.
    pub(super) fn owner(&self, meta: &BlockInfo) -> Result<(Tenant, Labels), Failure> {
        let invalid = |error: &dyn std::fmt::Display| Failure::permanent("labels", format!("{META_FILE}: {error}"));
        let Some(thanos) = &meta.thanos else {
            return Ok((self.settings.default_tenant.clone(), Labels::empty()));
        };
        let tenant = match thanos.labels.get(&self.settings.tenant_label) {
            None => self.settings.default_tenant.clone(),
            Some(id) => Tenant::new(id).map_err(|error| invalid(&error))?,
        };
        let is_visible = |name: &String| *name != self.settings.tenant_label && !self.is_copy_label(thanos, name);
        let visible = Labels::new(thanos.labels.iter().filter(|(name, _)| is_visible(name)));
        Ok((tenant, visible.map_err(|error| invalid(&error))?))
    }

    /// Like [`Self::owner`], but assigns a block whose tenant ID is invalid in Narthex to [`Tenant::all`].
    pub(super) fn owner_or_all(&self, meta: &BlockInfo) -> Result<(Tenant, Labels), Failure> {
        self.owner(meta).or_else(|failure| {
            let stored = meta.thanos.iter().flat_map(|thanos| &thanos.labels);
            Ok((Tenant::all(), Labels::new(stored).map_err(|_| failure)?))
        })
    }

    /// Whether the block belongs to a tenant whose id Thanos allows and Narthex does not, such as `team:a`.
    pub(super) fn is_foreign(&self, meta: &BlockInfo) -> bool {
        let id = meta
            .thanos
            .as_ref()
            .and_then(|thanos| thanos.labels.get(&self.settings.tenant_label));
        id.is_some_and(|id| !id.is_empty() && Tenant::new(id).is_err())
    }

    fn is_copy_label(&self, thanos: &ThanosMeta, name: &String) -> bool {
        self.settings.replica_labels.contains(name)
            && match &*thanos.source {
                "receive" => true,
                // An imported block whose replica label is not the default `import` comes from one Prometheus, which
                // may be half of an HA pair. The label therefore stays visible if it is one of the HA labels.
                "import" => !self.ha_labels.contains(name) || thanos.labels[name] == "import",
                // Any other block is treated as a receiver's if it has the tenant label, which every receiver sets, and
                // no sidecar or ruler uses the same external labels.
                _ => thanos.labels.contains_key(&self.settings.tenant_label) && !self.scraped.contains(&thanos.labels),
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::BlockMeta;

    #[test]
    fn replica_label_is_hidden_only_in_blocks_from_receivers_or_with_the_default_import_label() {
        let cases = [
            ("receive", "replica=1,tenant_id=t,zone=z", "t {zone=\"z\"}"),
            ("receive", "receive_replica=1", "main {}"),
            ("compactor", "replica=1,tenant_id=t", "t {}"),
            ("sidecar", "replica=a", "main {replica=\"a\"}"),
            ("compactor", "replica=b", "main {replica=\"b\"}"),
            ("ruler", "replica=a,tenant_id=t", "t {replica=\"a\"}"),
            ("compactor", "replica=a,tenant_id=t", "t {replica=\"a\"}"),
            ("import", "replica=import,tenant_id=t", "t {}"),
            ("import", "replica=c,tenant_id=t", "t {replica=\"c\"}"),
        ];
        let blocks: [BlockInfo; _] = cases.map(|(source, labels, _)| {
            let pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
            let labels = pairs.map(|(name, value)| (name.into(), value.into())).collect();
            BlockMeta::new(ulid::Ulid::nil(), 0, 1)
                .with_thanos(labels, source)
                .into()
        });
        let mut settings = GatewaySettings::new("cache");
        settings.default_tenant = Tenant::new("main").unwrap();
        let shown = |ha_labels: &[String], block| {
            let (tenant, visible) = Streams::new(&settings, ha_labels, blocks.iter())
                .owner(block)
                .ok()
                .unwrap();
            format!("{tenant} {visible}")
        };
        for (block, (source, labels, expected)) in blocks.iter().zip(cases) {
            assert_eq!(shown(&["replica".into()], block), expected, "{source} {labels}");
        }
        assert_eq!(shown(&[], &blocks[8]), "t {}");
    }
}
