//! Keeps the metadata of the known blocks in the cache directory, in the shards of the bucket's index. A follower also
//! keeps the root.

use super::{Shared, cache_file::CacheFile, root::Root, sync::Ledger};
use crate::{
    bucket::{
        MANIFEST_FILE, Manifest, ManifestBlock,
        compressed::{compress, decompress},
        index::{ROOT, fingerprint, shards},
    },
    file::if_exists,
};
use model::env::Fs;
use std::{collections::BTreeMap, io, path::Path, sync::Arc};
use ulid::Ulid;

const DIR: &str = "index";

/// Returns the newest block that the gateway with this cache directory has known.
pub fn newest_known_block(fs: &dyn Fs, cache_dir: &Path) -> Option<Ulid> {
    let dir = cache_dir.join(DIR);
    let read = |name: &str| Manifest::from_bytes(&decompress(&fs.read(&dir.join(name)).ok()?).ok()?).ok();
    let shards = fs
        .list(&dir)
        .unwrap_or_default()
        .into_iter()
        .filter_map(|file| read(&file.name));
    let whole = fs
        .read(&cache_dir.join(MANIFEST_FILE))
        .ok()
        .and_then(|bytes| Manifest::from_bytes(&bytes).ok());
    shards
        .chain(whole)
        .flat_map(|shard| shard.blocks)
        .map(|block| block.meta.ulid)
        .max()
}

impl Shared {
    /// Loads the saved block metadata, as far as it is readable, and returns the saved root.
    pub(super) fn recall(&self, ledger: &mut Ledger) -> Option<Root> {
        let (fs, dir) = (&self.env.fs, self.settings.cache_dir.join(DIR));
        let mut load = |bytes: &[u8]| {
            let blocks = Manifest::from_bytes(bytes)?.blocks;
            let saved = fingerprint(&blocks);
            (ledger.inventory.known).extend(blocks.into_iter().map(|block| (block.meta.ulid, block)));
            Ok(saved)
        };
        let warn = |error: &String| tracing::warn!(%error, "the cached block metadata is damaged");
        // Earlier releases save all blocks in one file.
        if let Ok(bytes) = fs.read(&self.settings.cache_dir.join(MANIFEST_FILE)) {
            let _ = load(&bytes).inspect_err(warn);
        }
        let mut root = None;
        for file in fs.list(&dir).unwrap_or_default() {
            let bytes = fs.read(&dir.join(&file.name)).map_err(|error| error.to_string());
            let saved = bytes.and_then(|bytes| match (&*file.name, decompress(&bytes)?) {
                (ROOT, json) => (serde_json::from_slice::<Root>(&json).map(|read| root.insert(read).version))
                    .map_err(|error| error.to_string()),
                (_, shard) => load(&shard),
            });
            ledger.saved.insert(file.name, saved.inspect_err(warn).ok());
        }
        root
    }

    /// Saves the files that have changed. A failure only slows the next startup.
    pub(super) fn save_metadata(
        &self,
        ledger: &mut Ledger,
        known: &BTreeMap<Ulid, Arc<ManifestBlock>>,
        root: Option<&Root>,
    ) {
        if let Err(error) = self.save_files(&mut ledger.saved, known, root) {
            tracing::warn!(%error, "cannot cache block metadata; the next start will be slower");
        }
    }

    fn save_files(
        &self,
        saved: &mut BTreeMap<String, Option<u64>>,
        known: &BTreeMap<Ulid, Arc<ManifestBlock>>,
        root: Option<&Root>,
    ) -> io::Result<()> {
        let (fs, dir) = (&self.env.fs, self.settings.cache_dir.join(DIR));
        let wanted = shards(known.values().cloned());
        let is_wanted = |name: &String| wanted.contains_key(name) || (name == ROOT && root.is_some());
        saved.retain(|name, _| is_wanted(name) || if_exists(fs.remove_file(&dir.join(name))).is_err());
        let mut save = |name: &str, version: u64, content: &dyn Fn() -> io::Result<Vec<u8>>| {
            if saved.get(name) != Some(&Some(version)) {
                let path = dir.join(name);
                let mut file = CacheFile::begin(self, &path)?;
                file.append(&compress(&content()?)?)?;
                file.finish()?;
                saved.insert(name.to_owned(), Some(version));
                if_exists(fs.remove_file(&self.settings.cache_dir.join(MANIFEST_FILE)))?;
            }
            io::Result::Ok(())
        };
        for (name, blocks) in wanted {
            let (version, written) = (fingerprint(&blocks), self.env.clock.now());
            let shard = Manifest { written, blocks };
            save(&name, version, &|| shard.to_bytes().map_err(io::Error::other))?;
        }
        root.map_or(Ok(()), |root| {
            save(ROOT, root.version, &|| Ok(serde_json::to_vec(root)?))
        })
    }
}
