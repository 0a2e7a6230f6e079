//! Shares the usage record through the bucket, for processes that read the same blocks but do not know each other.
//!
//! Each process that serves reads keeps its record in one object. It takes over the objects that are no longer updated.

use super::{
    DAY_MS,
    file::{decode, encode},
    record::Record,
    tracker::Tracker,
};
use crate::guards::unless;
use futures::TryStreamExt as _;
use model::{
    memory::{Consumer, Demand},
    time::Timestamp,
};
use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use storage::bucket::ObjectStore;
use xxhash_rust::xxh3::xxh3_64;

const DIR: &str = "narthex-usage";

/// The longest and the shortest pause between two writes of a process that serves reads.
const INTERVAL: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_secs(10);

/// A read in the same hour as the published read causes no write, because a versioned bucket keeps every write.
const PRECISION_MS: i64 = 3_600_000;

/// Memory of a record that arrives as JSON, relative to its own.
pub(super) const DECODING_FACTOR: usize = 4;

/// Returns a hash of the record that does not depend on when within an hour a metric was read.
fn outline(mut record: Record) -> anyhow::Result<u64> {
    for entry in record.tenants.values_mut().flat_map(|tenant| tenant.reads.values_mut()) {
        let times = [&mut entry.used.query, &mut entry.used.rule, &mut entry.used.lookup];
        times.into_iter().flatten().for_each(|at| *at /= PRECISION_MS);
    }
    Ok(xxh3_64(&encode(record)?))
}

impl Tracker {
    /// Shares the record with the other processes that use `bucket`. Call it before [`Self::start`].
    pub fn share_through(&self, bucket: Arc<dyn ObjectStore>) {
        self.bucket.get_or_init(|| bucket);
    }

    /// Merges the records in the bucket, and returns whether there is a bucket.
    pub(super) async fn collect(&self) -> anyhow::Result<bool> {
        let Some(bucket) = self.bucket.get() else {
            return Ok(false);
        };
        self.merge_objects(&**bucket, Timestamp::MAX).await.map(|_| true)
    }

    fn object(&self) -> String {
        format!("{DIR}/{:016x}.record", self.run)
    }

    /// Merges the objects of other processes that were last written before the time `before`, and returns their paths.
    async fn merge_objects(&self, bucket: &dyn ObjectStore, before: Timestamp) -> anyhow::Result<Vec<String>> {
        let (mut objects, mut merged) = (bucket.list(Some(&DIR.into())), Vec::new());
        while let Some(object) = objects.try_next().await? {
            let (path, written) = (object.location, object.last_modified.timestamp_millis());
            if written >= before || *path.as_ref() == *self.object() || path.extension() != Some("record") {
                continue;
            }
            let charge = self.env.memory().charge(Consumer::Reads);
            charge.try_grow(Demand::LargeRead, DECODING_FACTOR * object.size as usize)?;
            match decode(&bucket.get_opts(&path, Default::default()).await?.bytes().await?) {
                Some(record) => _ = self.merge(&record),
                None => self.current().add_gap(written, "an object of the record was damaged"),
            }
            merged.push(path.into());
        }
        Ok(merged)
    }

    /// Writes the record if it has new reads, and returns whether it did.
    pub(super) async fn publish(&self) -> anyhow::Result<bool> {
        let is_due = self.has_read.swap(false, Relaxed) || self.settings.is_off;
        let Some(bucket) = self.bucket.get().filter(|_| is_due && !self.settings.is_read_only) else {
            return Ok(false);
        };
        let mut unwritten = Unwritten(Some(self));
        let mut record = self.current().clone();
        // Omit these fields: other processes must not adopt this record's start time, or expect updates from its
        // processes.
        (record.since, record.tenant_label) = (None, None);
        record.runs.clear();
        let charge = self.env.memory().charge(Consumer::Caches);
        charge.set(2 * record.bytes());
        let outline = outline(record.clone())?;
        if outline == self.published.load(Relaxed) && !self.has_ended.load(Relaxed) {
            return Ok(false);
        }
        bucket
            .put_opts(&self.object().into(), encode(record)?.into(), Default::default())
            .await?;
        self.published.store(outline, Relaxed);
        unwritten.0.take();
        Ok(true)
    }

    async fn take_over(&self, bucket: &dyn ObjectStore) -> anyhow::Result<()> {
        let before = self.env.clock.now() - DAY_MS;
        let paths = self.merge_objects(bucket, before).await?;
        if paths.is_empty() {
            return Ok(());
        }
        self.has_read.store(true, Relaxed);
        self.published.store(0, Relaxed);
        if self.publish().await? {
            for path in paths {
                // Check the time again: the object's process may only have been idle, and have written it since.
                let object = bucket.get_opts(&path.into(), Default::default()).await?.meta;
                if object.last_modified.timestamp_millis() < before {
                    bucket
                        .delete_stream(Box::pin(futures::stream::iter([Ok(object.location)])))
                        .try_next()
                        .await?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn keep_publishing(&self) {
        let Some(bucket) = self.bucket.get() else { return };
        let (clock, mut has_failed, mut has_taken_over) = (&self.env.clock, false, false);
        loop {
            let published = self.publish().await;
            match &published {
                Ok(false) => {}
                Ok(true) if has_taken_over => clock.sleep(PAUSE).await,
                // Taking over old objects once per process is enough, since each process adds only one object.
                Ok(true) => {
                    has_taken_over = true;
                    if let Err(error) = self.take_over(&**bucket).await {
                        tracing::debug!(%error, "cannot remove old records of metric usage");
                    }
                }
                Err(error) => {
                    if !has_failed {
                        tracing::warn!(%error, "cannot write to {DIR}/ in the bucket; usage advice may miss these reads");
                    }
                    clock.sleep(PAUSE).await;
                }
            }
            has_failed = published.is_err();
            unless(self.unpublished.notified(), clock.sleep(INTERVAL)).await;
        }
    }
}

/// A guard that makes the next write due if the current write fails or is cancelled.
struct Unwritten<'a>(Option<&'a Tracker>);

impl Drop for Unwritten<'_> {
    fn drop(&mut self) {
        if let Some(tracker) = self.0 {
            tracker.has_read.store(true, Relaxed);
        }
    }
}
