//! Tells the servers of a bucket when it was last backed up, so that they notice backups that fail or no longer run.

use crate::env::spawn;
use model::{
    env::{Env, within},
    time::Timestamp,
};
use object_store::{ObjectStore, ObjectStoreExt as _};
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// The object in the source bucket.
const PATH: &str = "narthex-last-backup.json";

const INTERVAL: Duration = Duration::from_secs(60);

/// Times in milliseconds, or 0 for never.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Status {
    /// When the last complete backup began.
    succeeded: Timestamp,
    /// When the next one is overdue.
    due: Timestamp,
}

async fn read(store: &dyn ObjectStore) -> object_store::Result<Status> {
    match store.get(&PATH.into()).await {
        Err(object_store::Error::NotFound { .. }) => Ok(Status::default()),
        found => Ok(serde_json::from_slice(&found?.bytes().await?).unwrap_or_default()),
    }
}

/// The stage of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The backup has begun. This is recorded only for the first backup, so that backups which never succeed become
    /// overdue too.
    Begun,
    Complete,
}

/// Records a backup that began `at` that time. With a `max_age` of zero, no further one is expected.
pub(crate) async fn record(source: &dyn ObjectStore, stage: Stage, at: Timestamp, max_age: Duration) {
    let write = async {
        let mut status = read(source).await?;
        if stage == Stage::Complete {
            status.succeeded = at;
        } else if status.due != 0 || max_age.is_zero() {
            return Ok(());
        }
        status.due = if max_age.is_zero() {
            0
        } else {
            at.saturating_add(max_age.as_millis() as i64)
        };
        let json = serde_json::json!(status).to_string();
        source.put(&PATH.into(), json.into()).await.map(drop)
    };
    if let (Err(error), Stage::Complete) = (write.await, stage) {
        tracing::warn!(%error, "cannot write {PATH} in the source bucket, so servers do not learn of this backup");
    }
}

/// Exports the status of `store` until `stop`.
pub(crate) fn follow(store: Arc<dyn ObjectStore>, registry: &mut Registry, env: &Env, stop: &CancellationToken) {
    let (succeeded, due, clock) = (Gauge::<i64>::default(), Gauge::<i64>::default(), env.clock.clone());
    let help = "When the last complete backup of the bucket began; 0 if there is none";
    registry.register("narthex_backup_last_success_timestamp_seconds", help, succeeded.clone());
    let help = "When the next backup is overdue, by --max-age of the backup tool; 0 if none is expected";
    registry.register("narthex_backup_due_timestamp_seconds", help, due.clone());
    spawn(env, "backup-status", stop, async move {
        loop {
            // Other health conditions report a bucket that cannot be read.
            if let Some(Ok(status)) = within(&*clock, INTERVAL, read(&*store)).await {
                succeeded.set(status.succeeded / 1000);
                due.set(status.due / 1000);
            }
            clock.sleep(INTERVAL).await;
        }
    });
}
