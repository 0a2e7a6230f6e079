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

/// The local clock is trusted up to this far ahead. S3 allows signed requests the same.
pub(super) const TOLERANCE_MS: i64 = 15 * 60_000;

/// How many expirations and deletions are due at `now`.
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

/// A time that the bucket's clock has passed.
pub(super) fn last_write(catalog: &Catalog) -> Timestamp {
    let times = catalog.blocks.values().map(|stored| stored.listing.modified);
    times.max().unwrap_or(Timestamp::MIN)
}

/// How far the local clock is ahead of the bucket's at least, by the time that the bucket gives a new object.
pub(super) async fn lead(store: &dyn ObjectStore, clock: &dyn Clock, owner: &str) -> Result<i64, BucketError> {
    let (path, before) = (Path::from(format!("narthex-compactor/clock/{owner}")), clock.now());
    let written = async {
        store.put(&path, "clock".into()).await?;
        store.head(&path).await
    };
    let written = written.await.map_err(BucketError::store(format!("write {path}")))?;
    // The next probe overwrites what is left.
    let _ = delete_object(store, &path).await;
    Ok(before.saturating_sub(written.last_modified.timestamp_millis()))
}
