//! Compares the local clock with the bucket's. A clock that is ahead would expire and delete blocks too early.

use super::{
    catalog::Catalog,
    cleanup::is_due,
    retention::has_expired,
    settings::{CompactorSettings, Scope},
};
use crate::bucket::{BucketError, ObjectStore, delete_object};
use model::{env::Clock, time::Timestamp};
use object_store::{ObjectStoreExt as _, path::Path};

/// How far the local clock may be ahead of the bucket's and still be trusted. S3 allows the same skew for signed
/// requests.
pub(super) const TOLERANCE_MS: i64 = 15 * 60_000;

/// Counts the time-based actions that are due at `now`: block deletions, expirations, series retention rules, and
/// deletion requests that would become final.
pub(super) fn due_at(catalog: &Catalog, settings: &CompactorSettings, now: Timestamp) -> usize {
    let expires = matches!(settings.scope, Scope::All | Scope::Retention);
    let deletes = matches!(settings.scope, Scope::All | Scope::Cleanup);
    let mut due = catalog
        .blocks
        .values()
        .filter(|stored| deletes && is_due(stored, settings, now))
        .count();
    for block in catalog.live_blocks(settings).values() {
        let period = settings.retention.periods(&block.tenant).of(block.meta.resolution());
        due += usize::from(expires && has_expired(period, block.meta.max_time, now));
        due += block.pending_rules(settings, now).len();
    }
    due + catalog
        .held
        .undecided()
        .filter(|request| {
            !settings.delete_delay.is_zero() && has_expired(settings.delete_delay, request.created(), now)
        })
        .count()
}

/// Returns the latest modification time of any block, which is a lower bound for the bucket's clock.
pub(super) fn last_write(catalog: &Catalog) -> Timestamp {
    let times = catalog.blocks.values().map(|stored| stored.listing.modified);
    times.max().unwrap_or(Timestamp::MIN)
}

/// Writes a probe object, and uses its modification time to return a lower bound on how far the local clock is ahead of
/// the bucket's.
pub(super) async fn lead(store: &dyn ObjectStore, clock: &dyn Clock, owner: &str) -> Result<i64, BucketError> {
    let (path, before) = (Path::from(format!("narthex-compactor/clock/{owner}")), clock.now());
    let written = async {
        store.put(&path, "clock".into()).await?;
        store.head(&path).await
    };
    let written = written.await.map_err(BucketError::store(format!("write {path}")))?;
    // If the deletion fails, the next probe overwrites the object.
    let _ = delete_object(store, &path).await;
    Ok(before.saturating_sub(written.last_modified.timestamp_millis()))
}
