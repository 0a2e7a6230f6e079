//! Checks that blocks are in a bucket, either as uploaded or as sources of a compacted block.

use super::{BucketError, block_object, list_blocks, read_meta, removed_blocks, upload::size_in_bucket};
use crate::block::META_FILE;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStore;
use std::collections::BTreeSet;
use ulid::Ulid;

/// Maximum number of concurrent requests.
const REQUESTS_IN_FLIGHT: usize = 64;

/// Returns the `blocks` that are missing from the bucket, using one HEAD request each. If any is absent, lists the
/// bucket and checks the sources of newer blocks, since compaction deletes its inputs. Blocks removed by retention or a
/// deletion request do not count as missing either.
pub async fn missing_blocks(store: &dyn ObjectStore, blocks: &BTreeSet<Ulid>) -> Result<BTreeSet<Ulid>, BucketError> {
    let checks = blocks.iter().copied().map(|ulid| async move {
        // `meta.json` is uploaded last.
        let found = size_in_bucket(store, &block_object(ulid, META_FILE)).await?;
        Ok::<_, BucketError>((ulid, found.is_some()))
    });
    let checked: Vec<_> = stream::iter(checks)
        .buffer_unordered(REQUESTS_IN_FLIGHT)
        .try_collect()
        .await?;
    let absent = checked.into_iter().filter(|(_, exists)| !exists);
    let mut missing: BTreeSet<Ulid> = absent.map(|(ulid, _)| ulid).collect();
    let Some(oldest) = missing.first().map(Ulid::timestamp_ms) else {
        return Ok(missing);
    };
    let mut listed = list_blocks(store).await?;
    listed.retain(|ulid, other| other.is_complete() && ulid.timestamp_ms() >= oldest && !blocks.contains(ulid));
    let metas = listed.into_keys().map(|ulid| read_meta(store, ulid));
    let mut metas = stream::iter(metas).buffer_unordered(REQUESTS_IN_FLIGHT);
    while let Some(meta) = metas.next().await {
        match meta {
            Ok(meta) => {
                for source in &meta.compaction.sources {
                    missing.remove(source);
                }
            }
            // The block was deleted since the listing, or is unreadable.
            Err(error) if error.is_missing_or_invalid() => {}
            Err(error) => return Err(error),
        }
    }
    if !missing.is_empty() {
        let removed = removed_blocks(store).await?;
        missing.retain(|ulid| !removed.contains(ulid));
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::BlockMeta;
    use futures::executor::block_on;
    use object_store::{ObjectStoreExt as _, PutPayload, memory::InMemory};

    #[test]
    fn block_counts_as_missing_only_if_absent_and_not_a_source_of_a_compacted_block() {
        let store = InMemory::new();
        let [there, compacted, gone, larger] = [5, 6, 7, 8].map(|at| Ulid::from_parts(at, 1));
        let mut successor = BlockMeta::new(larger, 0, 10);
        successor.compaction.sources = vec![Ulid::from_parts(1, 1), compacted];
        for meta in [BlockMeta::new(there, 0, 10), successor] {
            let path = block_object(meta.ulid, META_FILE);
            block_on(store.put(&path, PutPayload::from(meta.to_json()))).unwrap();
        }
        // A partial block counts as missing, and an invalid `meta.json` is ignored.
        block_on(store.put(&block_object(gone, "index"), PutPayload::from_static(b"x"))).unwrap();
        let damaged = block_object(Ulid::from_parts(9, 1), META_FILE);
        block_on(store.put(&damaged, PutPayload::from_static(b"x"))).unwrap();
        let expected = BTreeSet::from([there, compacted, gone]);
        assert_eq!(
            block_on(missing_blocks(&store, &expected)).unwrap(),
            BTreeSet::from([gone])
        );
    }
}
