//! A manifest: the listing and the metadata of some blocks. It is the format of the bucket's index and of the gateway's
//! local cache. Releases up to 0.4 kept all blocks in one such object, which is only read.
//! The first line holds a checksum of the rest:
//!
//! ```text
//! narthex-manifest 1 <crc32c of what follows, in hex>
//! {"written": …, "blocks": [{"ulid": …, "modified": …, "files": {…}, "meta": {…}}, …]}
//! ```

use super::{BlockListing, BucketError, check_files, object};
use crate::block::BlockInfo;
use model::time::Timestamp;
use object_store::{ObjectMeta, ObjectStore, path::Path};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc};

/// The name of the single manifest of earlier releases. Other tools ignore it because it is not a ULID.
pub const MANIFEST_FILE: &str = "narthex-manifest.json";

/// Prefix of the manifest's first line.
const HEADER_PREFIX: &str = "narthex-manifest 1 ";

/// Size limit for reading and writing a manifest: about 100,000 blocks.
pub(super) const MANIFEST_BYTES_MAX: u64 = 256 << 20;

/// Blocks in ascending order of their IDs.
pub(super) type Blocks = Vec<Arc<ManifestBlock>>;

/// A snapshot of the blocks in a bucket.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    /// The time the manifest was written.
    pub written: Timestamp,
    /// Complete blocks, including marked ones, sorted by ULID. A block that has vanished has no files.
    #[serde(with = "shared")]
    pub blocks: Vec<Arc<ManifestBlock>>,
}

/// Serializes `Arc<ManifestBlock>` as the plain block. The gateway shares these values.
mod shared {
    use super::ManifestBlock;
    use serde::{Deserialize as _, Deserializer, Serializer};
    use std::sync::Arc;

    pub(super) fn serialize<S: Serializer>(blocks: &[Arc<ManifestBlock>], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(blocks.iter().map(|block| &**block))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Arc<ManifestBlock>>, D::Error> {
        let blocks = Vec::<ManifestBlock>::deserialize(deserializer)?;
        Ok(blocks.into_iter().map(Arc::new).collect())
    }
}

/// A block in a manifest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ManifestBlock {
    /// Modification time of the block's newest object.
    pub modified: Timestamp,
    /// Object sizes by path relative to the block.
    pub files: BTreeMap<String, u64>,
    /// The block's `meta.json`, with sources that may be abridged.
    pub meta: BlockInfo,
    /// The time the block was marked for deletion, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deletion_time: Option<i64>,
}

impl ManifestBlock {
    /// Whether `listing` has all the data of this block, and nobody has begun to delete it.
    pub(crate) fn describes(&self, listing: &BlockListing) -> bool {
        self.meta.ulid == listing.ulid
            && self.deletion_time.is_none()
            && !listing.is_marked_for_deletion()
            && check_files(&listing.files, &self.meta).is_empty()
    }

    /// Returns the equivalent entry of a bucket listing.
    pub fn listing(&self) -> BlockListing {
        BlockListing {
            ulid: self.meta.ulid,
            files: self.files.clone(),
            modified: self.modified,
        }
    }
}

impl Manifest {
    /// Serializes the manifest with its header line.
    pub fn to_bytes(&self) -> Result<Vec<u8>, BucketError> {
        let path = Path::from(MANIFEST_FILE);
        let json = serde_json::to_vec(self).map_err(|error| BucketError::invalid(&path, error.to_string()))?;
        let mut bytes = format!("{HEADER_PREFIX}{:08x}\n", crc32c::crc32c(&json)).into_bytes();
        bytes.extend_from_slice(&json);
        Ok(bytes)
    }

    /// Verifies the checksum and parses the manifest.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, String> {
        let line_end = bytes.iter().position(|byte| *byte == b'\n').ok_or("it has no header")?;
        let (line, json) = (&bytes[..line_end], &bytes[line_end + 1..]);
        let sum = std::str::from_utf8(line)
            .ok()
            .and_then(|line| line.strip_prefix(HEADER_PREFIX));
        let sum = sum
            .and_then(|sum| u32::from_str_radix(sum, 16).ok())
            .ok_or("it has an unknown header")?;
        if sum != crc32c::crc32c(json) {
            return Err("it fails its checksum".to_owned());
        }
        let manifest: Self = serde_json::from_slice(json).map_err(|error| error.to_string())?;
        match manifest.blocks.iter().find(|block| block.meta.version > 2) {
            Some(block) => Err(format!("block {} has an unknown format", block.meta.ulid)),
            None => Ok(manifest),
        }
    }
}

/// Reads the manifest and its [`manifest_tag`]. Returns `None` if it does not exist and an error if it is corrupt.
pub async fn read_manifest(store: &dyn ObjectStore) -> Result<Option<(Manifest, String)>, BucketError> {
    let path = Path::from(MANIFEST_FILE);
    let Some((found, bytes)) = object::if_exists(object::read(store, &path, MANIFEST_BYTES_MAX).await)? else {
        return Ok(None);
    };
    Manifest::from_bytes(&bytes)
        .map(|manifest| Some((manifest, tag_of(&found))))
        .map_err(|reason| BucketError::invalid(&path, reason))
}

/// Returns a tag that changes when the manifest is rewritten, or `None` if there is no manifest.
pub async fn manifest_tag(store: &dyn ObjectStore) -> Result<Option<String>, BucketError> {
    Ok(object::head(store, &MANIFEST_FILE.into()).await?.as_ref().map(tag_of))
}

pub(super) fn tag_of(object: &ObjectMeta) -> String {
    let tag = object.e_tag.as_deref().unwrap_or("");
    format!("{} {} {tag}", object.size, object.last_modified.timestamp_millis())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::BlockMeta;
    use futures::executor::block_on;
    use object_store::memory::InMemory;
    use ulid::Ulid;

    #[test]
    fn manifest_round_trips_and_corruption_is_detected() {
        let store = InMemory::new();
        assert_eq!(block_on(manifest_tag(&store)).unwrap(), None);
        assert_eq!(block_on(read_manifest(&store)).unwrap(), None);
        let manifest = Manifest {
            written: 7,
            blocks: vec![Arc::new(ManifestBlock {
                modified: 3,
                files: BTreeMap::from([("index".to_owned(), 5)]),
                meta: BlockMeta::new(Ulid::from_parts(1, 2), 0, 10).into(),
                deletion_time: Some(4),
            })],
        };
        let (path, bytes) = (Path::from(MANIFEST_FILE), manifest.to_bytes().unwrap());
        block_on(object::write(&store, &path, bytes)).unwrap();
        let tag = block_on(manifest_tag(&store)).unwrap().unwrap();
        assert_eq!(block_on(read_manifest(&store)).unwrap(), Some((manifest.clone(), tag)));
        let bytes = manifest.to_bytes().unwrap();
        for at in 0..bytes.len() {
            let mut broken = bytes.clone();
            broken[at] ^= 1;
            assert!(Manifest::from_bytes(&broken).is_err(), "byte {at}");
            assert!(Manifest::from_bytes(&bytes[..at]).is_err());
        }
    }
}
