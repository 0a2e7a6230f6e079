//! Whether blocks are in a bucket: as they were uploaded, or in what a compactor made of them.

use super::{BucketError, block_object, list_blocks, read_meta, removed_blocks, upload::size_in_bucket};
use crate::block::META_FILE;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectStore;
use std::collections::BTreeSet;
use ulid::Ulid;

/// So many requests are under way at once.
const TOGETHER: usize = 64;

/// Which of `blocks` the bucket lacks: a small request for each. Only when some are not there the bucket is listed and younger blocks are
/// asked what they were made of, since a compactor deletes blocks when it has put their samples into larger ones.
/// A block that retention or a deletion request removed is not missing either.
pub async fn missing_blocks(store: &dyn ObjectStore, blocks: &BTreeSet<Ulid>) -> Result<BTreeSet<Ulid>, BucketError> {
    let looks = blocks.iter().copied().map(|ulid| async move {
        // The description goes there last.
        let found = size_in_bucket(store, &block_object(ulid, META_FILE)).await?;
        Ok::<_, BucketError>((ulid, found.is_some()))
    });
    let looked: Vec<_> = stream::iter(looks).buffer_unordered(TOGETHER).try_collect().await?;
    let absent = looked.into_iter().filter(|(_, is_there)| !is_there);
    let mut missing: BTreeSet<Ulid> = absent.map(|(ulid, _)| ulid).collect();
    let Some(oldest) = missing.first().map(Ulid::timestamp_ms) else {
        return Ok(missing);
    };
    let mut listed = list_blocks(store).await?;
    listed.retain(|ulid, other| other.is_complete() && ulid.timestamp_ms() >= oldest && !blocks.contains(ulid));
    let metas = listed.into_keys().map(|ulid| read_meta(store, ulid));
    let mut metas = stream::iter(metas).buffer_unordered(TOGETHER);
    while let Some(meta) = metas.next().await {
        match meta {
            Ok(meta) => {
                for source in &meta.compaction.sources {
                    missing.remove(source);
                }
            }
            // It went meanwhile, or is no block that anybody could read.
            Err(
                BucketError::Invalid { .. }
                | BucketError::Store {
                    error: object_store::Error::NotFound { .. },
                    ..
                },
            ) => {}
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
    fn a_block_is_missing_when_neither_it_nor_what_it_became_is_there() {
        let store = InMemory::new();
        let [there, compacted, gone, larger] = [5, 6, 7, 8].map(|at| Ulid::from_parts(at, 1));
        let mut successor = BlockMeta::new(larger, 0, 10);
        successor.compaction.sources = vec![Ulid::from_parts(1, 1), compacted];
        for meta in [BlockMeta::new(there, 0, 10), successor] {
            let path = block_object(meta.ulid, META_FILE);
            block_on(store.put(&path, PutPayload::from(meta.to_json()))).unwrap();
        }
        // Half a block is none, and says nothing about others.
        block_on(store.put(&block_object(gone, "index"), PutPayload::from_static(b"x"))).unwrap();
        let damaged = block_object(Ulid::from_parts(9, 1), META_FILE);
        block_on(store.put(&damaged, PutPayload::from_static(b"x"))).unwrap();
        let asked = BTreeSet::from([there, compacted, gone]);
        assert_eq!(
            block_on(missing_blocks(&store, &asked)).unwrap(),
            BTreeSet::from([gone])
        );
    }
}
