//! Writes a cache file under a temporary name, and renames it once it is complete.

use super::Shared;
use std::{
    io,
    path::{Path, PathBuf},
    sync::atomic::Ordering,
};

pub(super) struct CacheFile<'a> {
    shared: &'a Shared,
    path: &'a Path,
    temporary: PathBuf,
    file: Box<dyn model::env::File>,
}

impl<'a> CacheFile<'a> {
    pub(super) fn begin(shared: &'a Shared, path: &'a Path) -> io::Result<Self> {
        let fs = &shared.env.fs;
        if let Some(dir) = path.parent() {
            fs.create_dir(dir)?;
        }
        let number = shared.copies.fetch_add(1, Ordering::Relaxed);
        let temporary = path.with_extension(format!("{number}.tmp"));
        Ok(Self {
            shared,
            path,
            file: fs.create(&temporary)?,
            temporary,
        })
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.append(bytes)
    }

    /// Renames the file into place without an fsync. After a power loss, checksums detect a torn file and it is fetched
    /// again.
    pub(super) fn finish(self) -> io::Result<()> {
        self.shared.env.fs.rename(&self.temporary, self.path)
    }
}

impl Drop for CacheFile<'_> {
    fn drop(&mut self) {
        // The temporary file still exists only if `finish` did not succeed.
        let _ = self.shared.env.fs.remove_file(&self.temporary);
    }
}
