//! A read-only view of all blocks of a bucket, for the HTTP API.

use super::catalog::Catalog;
use crate::{
    block::BlockMeta,
    bucket::{BucketError, ObjectStore},
};
use futures::lock::Mutex;
use model::{env::Clock, time::Timestamp};
use std::{collections::BTreeMap, sync::Arc};
use ulid::Ulid;

/// The bucket is listed at most this often, however many requests arrive.
const REFRESH_MS: i64 = 5000;

/// The complete blocks that are not marked for deletion.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Overview {
    /// Sorted by id.
    pub blocks: Vec<BlockMeta>,
    /// Why each quarantined block is.
    pub quarantined: BTreeMap<Ulid, String>,
    /// When the bucket was listed.
    pub refreshed_at: Timestamp,
    /// The first thing that could not be read.
    pub error: Option<String>,
}

/// Lists a bucket on demand.
pub struct BlockOverview {
    store: Arc<dyn ObjectStore>,
    clock: Arc<dyn Clock>,
    catalog: Mutex<Catalog>,
}

impl BlockOverview {
    /// Reads nothing yet.
    pub fn new(store: Arc<dyn ObjectStore>, clock: Arc<dyn Clock>) -> Self {
        let catalog = Mutex::default();
        Self { store, clock, catalog }
    }

    /// The current blocks.
    pub async fn get(&self) -> Result<Overview, BucketError> {
        let mut shared = self.catalog.lock().await;
        let now = self.clock.now();
        if !(0..REFRESH_MS).contains(&now.saturating_sub(shared.scanned_at)) {
            // On a copy, so that a cancelled request leaves no partial scan behind.
            let mut catalog = Catalog {
                blocks: shared.blocks.clone(),
                ..Catalog::default()
            };
            catalog.scan(&*self.store, now).await?;
            *shared = catalog;
        }
        let mut overview = Overview {
            refreshed_at: shared.scanned_at,
            error: shared.errors.first().map(ToString::to_string),
            ..Overview::default()
        };
        for (ulid, stored) in shared.blocks.iter().filter(|(_, stored)| stored.marked_at.is_none()) {
            overview.blocks.extend(stored.valid_meta().cloned());
            overview
                .quarantined
                .extend(stored.quarantine.clone().map(|reason| (*ulid, reason)));
        }
        Ok(overview)
    }
}
