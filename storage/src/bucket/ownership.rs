//! Whose a bucket is, and whether Thanos uses it. The defaults of compaction, the block format and partitions follow
//! from that.

use super::{
    BucketError, block_object,
    object::{delete_object, head, read_json, to_json, write},
};
use crate::{block::BlockFormat, chunk::column::Packing};
use futures::TryStreamExt as _;
use object_store::{Error, ObjectStore, PutMode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use ulid::Ulid;

/// The object that names the installation that founded the bucket.
pub const OWNER_FILE: &str = "narthex-owner.json";

/// The empty object whose presence shows that Thanos has written to the bucket, or is meant to read it.
const THANOS_FILE: &str = "narthex-read-by-thanos";

const RECORD_BYTES_MAX: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
struct Record {
    ids: BTreeSet<u64>,
}

/// What a bucket records about its users.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The IDs of the owner's ring and data directories, of which a node needs to know one. Empty in a copy of an owned
    /// bucket until a node claims it, and `None` if Narthex did not found the bucket.
    pub owner: Option<BTreeSet<u64>>,
    /// Whether Thanos has written to the bucket, or is meant to read it.
    pub is_read_by_thanos: bool,
}

impl Ownership {
    /// Reads the records. A bucket whose record is damaged or forbidden has no owner.
    pub async fn read(store: &dyn ObjectStore) -> Result<Self, BucketError> {
        let read = async {
            let is_read_by_thanos = head(store, &THANOS_FILE.into()).await?.is_some();
            let owner = match read_json::<Record>(store, &OWNER_FILE.into(), RECORD_BYTES_MAX).await {
                Err(BucketError::Invalid { .. }) => None,
                record => record?.map(|record| record.ids),
            };
            Ok(Self {
                owner,
                is_read_by_thanos,
            })
        };
        read.await
            .or_else(|error: BucketError| error.is_denied().then(Self::default).ok_or(error))
    }

    /// The format of history, unless a setting or a block of Thanos decides.
    pub fn default_format(&self) -> BlockFormat {
        match self.owner.is_some() && !self.is_read_by_thanos {
            true => BlockFormat::Columnar,
            false => BlockFormat::Thanos,
        }
    }

    /// A bucket with an owner is newer than release 0.5, so it has no readers of that release.
    pub(crate) fn packing(&self) -> Packing {
        self.owner.as_ref().map_or(Packing::Compatible, |_| Packing::Dense)
    }

    /// Makes `ids` the owner of a bucket that is empty and has none.
    pub async fn found(store: &dyn ObjectStore, ids: BTreeSet<u64>) -> Result<(), BucketError> {
        let mut objects = store.list(None);
        while let Some(object) = objects
            .try_next()
            .await
            .map_err(BucketError::store("list the bucket"))?
        {
            if !is_bookkeeping(object.location.as_ref()) {
                return Ok(());
            }
        }
        let path = OWNER_FILE.into();
        let json = to_json(&path, &Record { ids }, RECORD_BYTES_MAX)?;
        match store.put_opts(&path, json.clone().into(), PutMode::Create.into()).await {
            Ok(_) | Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(()),
            // Without conditional puts the last founder wins, and the others read that before they compact.
            Err(_) => write(store, &path, json).await,
        }
    }

    /// Replaces the IDs of the owner.
    pub async fn set_owner(store: &dyn ObjectStore, ids: BTreeSet<u64>) -> Result<(), BucketError> {
        let path = OWNER_FILE.into();
        write(store, &path, to_json(&path, &Record { ids }, RECORD_BYTES_MAX)?).await
    }

    /// Records that Thanos uses the bucket.
    pub async fn add_thanos(store: &dyn ObjectStore) -> Result<(), BucketError> {
        match head(store, &THANOS_FILE.into()).await? {
            Some(_) => Ok(()),
            None => write(store, &THANOS_FILE.into(), Vec::new()).await,
        }
    }

    /// Gives the defaults of this bucket to an empty `target` that is about to get its blocks.
    pub async fn pass_on(&self, target: &dyn ObjectStore) -> Result<(), BucketError> {
        if self.is_read_by_thanos {
            Self::add_thanos(target).await?;
        }
        match self.owner {
            Some(_) => Self::found(target, BTreeSet::new()).await,
            None => Ok(()),
        }
    }
}

/// Whether an object may be in a bucket that counts as empty. Readers, compactors and tools write such objects before
/// any receiver has started.
fn is_bookkeeping(path: &str) -> bool {
    let of_writers = [OWNER_FILE, "narthex-writers/", "narthex-backup/"];
    ["narthex-", "0-narthex-check/"]
        .iter()
        .any(|start| path.starts_with(start))
        && !of_writers.iter().any(|start| path.starts_with(start))
}

/// Whether this process may delete blocks. It finds out by deleting a file that no block has.
pub async fn may_delete_blocks(store: &dyn ObjectStore) -> Result<bool, BucketError> {
    match delete_object(store, &block_object(Ulid::nil(), "none")).await {
        Err(error) if error.is_denied() => Ok(false),
        deleted => deleted.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::executor::block_on;
    use object_store::memory::InMemory;

    fn founded(objects: &[&str]) -> (InMemory, Ownership) {
        let store = InMemory::new();
        for path in objects {
            block_on(write(&store, &(*path).into(), b"x".to_vec())).unwrap();
        }
        for id in [1, 2] {
            block_on(Ownership::found(&store, [id].into())).unwrap();
        }
        let ownership = block_on(Ownership::read(&store)).unwrap();
        (store, ownership)
    }

    #[test]
    fn only_the_first_writer_of_an_empty_bucket_owns_it() {
        for objects in [
            &[][..],
            &["narthex-index/root", "narthex-readers/a.json", "0-narthex-check/a"],
        ] {
            let (_, ownership) = founded(objects);
            assert_eq!(
                (ownership.default_format(), ownership.owner),
                (BlockFormat::Columnar, Some([1].into()))
            );
        }
        for object in [
            "01JPM1NXKWA9704NMNTSYH16ZH/index",
            "narthex-writers/1-2-3.json",
            "logs/a",
            OWNER_FILE,
        ] {
            assert_eq!(founded(&[object]).1, Ownership::default(), "{object}");
        }
    }

    #[test]
    fn copy_keeps_the_defaults_but_not_the_owner() {
        for (objects, format) in [(&[][..], BlockFormat::Columnar), (&[THANOS_FILE], BlockFormat::Thanos)] {
            let (source, target) = (founded(objects).1, InMemory::new());
            block_on(source.pass_on(&target)).unwrap();
            let copy = block_on(Ownership::read(&target)).unwrap();
            assert_eq!((copy.default_format(), copy.owner), (format, Some([].into())));
            let (used, before) = founded(&[]);
            block_on(source.pass_on(&used)).unwrap();
            assert_eq!(block_on(Ownership::read(&used)).unwrap().owner, before.owner);
        }
    }
}
