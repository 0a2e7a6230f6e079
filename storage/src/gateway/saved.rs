//! Keeps the metadata of the known blocks in the cache directory, in the shards of the bucket's index.

use super::{Shared, cache_file::CacheFile, sync::Ledger};
use crate::{
    bucket::{
        MANIFEST_FILE, Manifest,
        index::{fingerprint, shards},
    },
    file::if_exists,
};
use std::io;

const DIR: &str = "index";

impl Shared {
    /// Loads the saved block metadata, as far as it is readable.
    pub(super) fn recall(&self, ledger: &mut Ledger) {
        let (fs, dir) = (&self.env.fs, self.settings.cache_dir.join(DIR));
        let mut load = |path: &std::path::Path| {
            let manifest = Manifest::from_bytes(&fs.read(path).ok()?);
            let manifest = manifest.inspect_err(|error| tracing::warn!(%error, "the cached block metadata is damaged"));
            let blocks = manifest.ok()?.blocks;
            let saved = fingerprint(&blocks);
            (ledger.known).extend(blocks.into_iter().map(|block| (block.meta.ulid, block)));
            Some(saved)
        };
        // Earlier releases save all blocks in one file.
        load(&self.settings.cache_dir.join(MANIFEST_FILE));
        for file in fs.list(&dir).unwrap_or_default() {
            let saved = load(&dir.join(&file.name));
            ledger.saved.insert(file.name, saved);
        }
    }

    /// Saves the shards that have changed. A failure only slows the next startup.
    pub(super) fn save_metadata(&self, ledger: &mut Ledger) {
        if let Err(error) = self.save_shards(ledger) {
            tracing::warn!(%error, "cannot cache block metadata; the next start will be slower");
        }
    }

    fn save_shards(&self, ledger: &mut Ledger) -> io::Result<()> {
        let (fs, dir) = (&self.env.fs, self.settings.cache_dir.join(DIR));
        let wanted = shards(ledger.known.values().cloned());
        let is_gone = |name: &String| !wanted.contains_key(name) && if_exists(fs.remove_file(&dir.join(name))).is_ok();
        ledger.saved.retain(|name, _| !is_gone(name));
        for (name, blocks) in wanted {
            let (current, path) = (Some(fingerprint(&blocks)), dir.join(&name));
            if ledger.saved.get(&name) != Some(&current) {
                let written = self.env.clock.now();
                let mut file = CacheFile::begin(self, &path)?;
                file.append(&Manifest { written, blocks }.to_bytes().map_err(io::Error::other)?)?;
                file.finish()?;
                ledger.saved.insert(name, current);
                if_exists(fs.remove_file(&self.settings.cache_dir.join(MANIFEST_FILE)))?;
            }
        }
        Ok(())
    }
}
