//! Saves the groups for a backup, and merges saved groups into the ring.

use super::{
    Pushgateway,
    body::labels_of,
    group::{Group, Input, PUSH_TIME, Writer},
    purge::strip,
};
use model::{label::Labels, memory::Demand, tenant::Tenant, time::Timestamp};
use std::{collections::BTreeMap, sync::Arc};

/// Estimated number of copies of the saved groups that are in memory at once.
const COPIES: usize = 4;

impl Pushgateway {
    /// Returns the encoded groups of each tenant that has any.
    pub async fn save(self: &Arc<Self>) -> Result<BTreeMap<Tenant, Vec<u8>>, String> {
        let view = self.members.view()?;
        let synced = self.sync(&view).await;
        // A ring that has too many Thanos receivers for a quorum has no groups.
        if self.store.is_empty() {
            return Ok(BTreeMap::new());
        }
        synced?;
        if !view.is_member {
            return Err("this node is not a member of the ring".to_owned());
        }
        self.remove_due(self.store.all()).await?;
        let (memory, bytes) = (self.env.memory(), COPIES * self.store.bytes.get() as usize);
        memory.check(Demand::Write, bytes).map_err(|error| error.to_string())?;
        let mut saved = BTreeMap::<_, Writer>::new();
        for entry in self.store.all().iter().filter(|entry| entry.group.is_live()) {
            entry.group.write(saved.entry(entry.group.tenant.clone()).or_default());
        }
        Ok(saved.into_iter().map(|(tenant, out)| (tenant, out.0)).collect())
    }

    /// Stores groups from [`Self::save`] on a quorum. Later pushes take precedence. A series is left out if `is_deleted`
    /// holds for it and the time of its push.
    pub async fn restore(
        self: &Arc<Self>,
        saved: &[u8],
        is_deleted: impl Fn(&Tenant, &Labels, Timestamp) -> bool,
    ) -> Result<(), String> {
        let view = self.members.view()?;
        if !view.is_member || !view.is_storing {
            return Err("this node does not store samples at present".to_owned());
        }
        self.sync(&view).await?;
        let mut input = Input::new(saved);
        while !input.rest().is_empty() {
            let mut group = Group::read(&mut input)?;
            group.families.retain(|_, family| {
                let pushed = family.version.at;
                strip(family, |series| {
                    labels_of(series).is_some_and(|labels| is_deleted(&group.tenant, &labels, pushed))
                })
            });
            if group.families.is_empty() && is_deleted(&group.tenant, &group.gauge_labels(PUSH_TIME), group.newest().at)
            {
                continue;
            }
            if let Some(conflict) = self.conflict(&group, &group) {
                tracing::warn!(tenant = %group.tenant, "a restored Pushgateway group yields to a later push: {}", conflict.cause);
                continue;
            }
            self.store.merge(group.clone()).await?;
            self.replicate(&view, &group).await?;
        }
        Ok(())
    }
}
