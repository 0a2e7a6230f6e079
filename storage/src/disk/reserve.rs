//! A file that reserves space on the disk of an embedded bucket, because a purge must write new blocks before it frees
//! any space.

use super::FREE_BYTES_MIN;
use model::env::{Env, Fs};
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

const FILE: &str = "reserve";

/// The file grows in steps of this size.
const STEP_BYTES: u64 = 64 << 10;

/// The size of the reserve in the data directory `dir`.
pub(crate) fn size(fs: &dyn Fs, dir: &Path) -> u64 {
    fs.size(&dir.join(FILE)).unwrap_or(0)
}

/// Grows the reserve to `bytes`, or as far as the disk allows.
pub(crate) async fn grow(env: &Env, dir: &Path, bytes: u64) {
    // A file system that compresses would set nothing aside for zeros.
    let step = Vec::from_iter((0..STEP_BYTES / 8).flat_map(|_| env.rng.next_u64().to_le_bytes()));
    let (fs, dir) = (Arc::clone(&env.fs), dir.to_owned());
    let write = move || {
        let mut file = match fs.create(&dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => fs.open_append(&dir.join(FILE))?,
            created => created?,
        };
        let lacking = bytes.saturating_sub(size(&*fs, &dir)).min(fs.free_space(&dir)?);
        (0..lacking / STEP_BYTES).try_for_each(|_| file.append(&step))?;
        file.sync()
    };
    if let Some(Err(error)) = env.spawn.run_blocking("reserve", write).await {
        tracing::warn!(%error, "cannot set disk space aside for a purge");
    }
}

/// The space of the reserve, while a purge uses it.
#[derive(Debug)]
#[must_use = "writes use the space up unless it is returned"]
pub struct Loan {
    dir: PathBuf,
    bytes: u64,
}

impl Loan {
    /// Frees the reserve of the data directory `dir`, if it has one and its disk is nearly full.
    pub fn take(fs: &dyn Fs, dir: &Path) -> Option<Self> {
        let bytes = size(fs, dir);
        if bytes == 0 || fs.free_space(dir).ok()? >= FREE_BYTES_MIN {
            return None;
        }
        fs.remove_file(&dir.join(FILE)).ok()?;
        tracing::info!(bytes, "the disk is nearly full; a purge uses the reserve");
        let dir = dir.to_owned();
        Some(Self { dir, bytes })
    }

    /// Sets as much of the space aside again as is free.
    pub async fn repay(self, env: &Env) {
        grow(env, &self.dir, self.bytes).await;
    }
}
