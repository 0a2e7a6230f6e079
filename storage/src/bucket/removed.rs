//! Records of raw blocks that were deleted without a replacement, so that ingesters do not upload their local copies
//! again.
//!
//! `narthex-compactor/removed/<ULID>.json` holds the block's `compaction.sources` as a JSON array.
//!
//! `narthex-compactor/retired/<ULID>.json` holds the resolution and the sources of any block whose samples were given
//! up, rather than lost with a damaged block. Backups and readers use it to tell retention from a loss.

use super::{BucketError, object};
use futures::{StreamExt as _, TryStreamExt as _};
use model::time::{BLOCK_RANGE_MS, Timestamp};
use object_store::{ObjectMeta, ObjectStore, path::Path};
use serde::Deserialize;
use std::collections::BTreeSet;
use ulid::Ulid;

const REMOVED_DIR: &str = "narthex-compactor/removed";

const RETIRED_DIR: &str = "narthex-compactor/retired";

/// How long a removal record is kept. A node that was down for longer may upload an expired block, which then expires
/// again.
pub(crate) const KEPT_MS: i64 = 30 * 86_400_000;

const READS_IN_FLIGHT: usize = 32;

/// Size limit for reading a removal record. Larger records are ignored.
const RECORD_BYTES_MAX: u64 = 16 << 20;

/// Records that the block `ulid` with these sources is deleted on purpose.
pub(crate) async fn record_removal(store: &dyn ObjectStore, ulid: Ulid, sources: &[Ulid]) -> Result<(), BucketError> {
    let path = Path::from(format!("{REMOVED_DIR}/{ulid}.json"));
    object::write(store, &path, object::to_json(&path, &sources, u64::MAX)?).await
}

/// Deletes the removal record of a block that is in use again.
pub(crate) async fn forget_removal(store: &dyn ObjectStore, ulid: Ulid) -> Result<(), BucketError> {
    object::delete_object(store, &Path::from(format!("{REMOVED_DIR}/{ulid}.json"))).await
}

/// Returns the IDs of the level-1 blocks whose raw samples were recently deleted on purpose, such as by retention.
pub async fn removed_blocks(store: &dyn ObjectStore) -> Result<BTreeSet<Ulid>, BucketError> {
    removed_since(store, 0).await
}

/// Returns those of the level-1 `blocks` that [`removed_blocks`] would, without reading the records of older blocks.
pub async fn removed_among(store: &dyn ObjectStore, blocks: &BTreeSet<Ulid>) -> Result<BTreeSet<Ulid>, BucketError> {
    let Some(oldest) = blocks.first() else {
        return Ok(BTreeSet::new());
    };
    // A block is newer than its sources, unless the compactor's clock is behind.
    let since = oldest.timestamp_ms().saturating_sub(BLOCK_RANGE_MS as u64);
    Ok(&removed_since(store, since).await? & blocks)
}

/// Returns the sources of the removed blocks that were created at `since` or later.
async fn removed_since(store: &dyn ObjectStore, since: u64) -> Result<BTreeSet<Ulid>, BucketError> {
    let first = Path::from(format!("{REMOVED_DIR}/{}", Ulid::from_parts(since, 0)));
    let (mut records, mut removals) = (list(store, REMOVED_DIR).await?, Removals::default());
    records.retain(|record| record.location >= first);
    removals.read(store, records).await?;
    Ok(removals.sources.into_iter().map(|(_, source)| source).collect())
}

fn retirement_path(ulid: Ulid) -> Path {
    Path::from(format!("{RETIRED_DIR}/{ulid}.json"))
}

pub(crate) async fn record_retirement(
    store: &dyn ObjectStore,
    ulid: Ulid,
    resolution: i64,
    sources: &[Ulid],
) -> Result<(), BucketError> {
    let path = retirement_path(ulid);
    object::write(store, &path, object::to_json(&path, &(resolution, sources), u64::MAX)?).await
}

/// Deletes the record that the samples of a block were given up. Call it when the block is restored.
pub async fn forget_retirement(store: &dyn ObjectStore, ulid: Ulid) -> Result<(), BucketError> {
    object::delete_object(store, &retirement_path(ulid)).await
}

/// The resolutions and sources of the blocks whose samples were recently given up.
pub(crate) async fn retired_sources(store: &dyn ObjectStore) -> Result<BTreeSet<(i64, Ulid)>, BucketError> {
    let mut records = Removals::default();
    records.read(store, list(store, RETIRED_DIR).await?).await?;
    Ok(records.sources)
}

/// The records of both kinds that have been read so far.
#[derive(Default)]
pub(crate) struct Removals {
    paths: BTreeSet<Path>,
    /// The resolutions and sources that the records name.
    pub(crate) sources: BTreeSet<(i64, Ulid)>,
}

impl Removals {
    /// Reads the records that are new.
    pub(crate) async fn refresh(&mut self, store: &dyn ObjectStore) -> Result<(), BucketError> {
        self.read(store, list(store, RETIRED_DIR).await?).await?;
        self.read(store, list(store, REMOVED_DIR).await?).await
    }

    pub(crate) fn is_retired(&self, block: Ulid) -> bool {
        self.paths.contains(&retirement_path(block))
    }

    async fn read(&mut self, store: &dyn ObjectStore, mut records: Vec<ObjectMeta>) -> Result<(), BucketError> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Record {
            Removed(Vec<Ulid>),
            Retired(i64, Vec<Ulid>),
        }
        records.retain(|record| !self.paths.contains(&record.location));
        let read = |record: ObjectMeta| async move {
            (
                object::read_json(store, &record.location, RECORD_BYTES_MAX).await,
                record.location,
            )
        };
        let mut reads = futures::stream::iter(Vec::from_iter(records.into_iter().map(read))).buffered(READS_IN_FLIGHT);
        while let Some((record, path)) = reads.next().await {
            let (resolution, sources) = match record {
                Ok(Some(Record::Removed(sources))) => (0, sources),
                Ok(Some(Record::Retired(resolution, sources))) => (resolution, sources),
                Ok(None) | Err(BucketError::Invalid { .. }) => continue,
                Err(error) => return Err(error),
            };
            self.sources
                .extend(sources.into_iter().map(|source| (resolution, source)));
            self.paths.insert(path);
        }
        Ok(())
    }
}

/// Deletes the removal records that are older than `KEPT_MS`.
pub(crate) async fn prune_removals(store: &dyn ObjectStore, now: Timestamp) -> Result<(), BucketError> {
    for record in [list(store, REMOVED_DIR).await?, list(store, RETIRED_DIR).await?].concat() {
        if now.saturating_sub(record.last_modified.timestamp_millis()) > KEPT_MS {
            object::delete_object(store, &record.location).await?;
        }
    }
    Ok(())
}

async fn list(store: &dyn ObjectStore, dir: &str) -> Result<Vec<ObjectMeta>, BucketError> {
    let records = store.list(Some(&Path::from(dir))).try_collect().await;
    records.map_err(BucketError::store("list the records of removed blocks"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::executor::block_on;
    use object_store::memory::InMemory;

    #[test]
    fn records_that_are_older_than_the_blocks_are_not_read() {
        let (store, hour) = (InMemory::new(), 3_600_000);
        let [old, behind, first, second, third, kept, newer] =
            [1, 9, 10, 11, 12, 13, 14].map(|hours| Ulid::from_parts(hours * hour, 1));
        // The old record also names `kept`, so the result shows whether that record was read.
        for (record, sources) in [(old, vec![old, kept]), (behind, vec![second]), (first, vec![first])] {
            block_on(record_removal(&store, record, &sources)).unwrap();
        }
        block_on(record_removal(&store, newer, &[old, third])).unwrap();
        let removed = block_on(removed_among(&store, &[first, second, third, kept].into())).unwrap();
        assert_eq!(removed, [first, second, third].into());
        let all = block_on(removed_blocks(&store)).unwrap();
        assert_eq!(all, [old, first, second, third, kept].into());
    }
}
