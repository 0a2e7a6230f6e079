//! The format version of a data directory.
//!
//! Without it, an older binary would take the records of a newer one for damage and discard them.

use anyhow::{Context, ensure};
use model::env::Fs;
use std::{io::ErrorKind, path::Path};
use storage::{block::BlockFormat, bucket::OWNER_FILE};

/// The newest format version. Raise it with any change to the WAL, the head checkpoint or the ring's state that the
/// previous release would misread. Version 3 has the dense columns of an embedded bucket with an owner.
const VERSION: u32 = 3;

/// The version with start timestamps in the WAL, or columnar blocks in the embedded bucket.
pub(crate) const WITH_STARTS: u32 = 2;

const FILE: &str = "format-version";

/// The file with the ID under which the directory founds a bucket.
const FOUNDER_FILE: &str = "founder-id";

/// The file by which the packages of release 0.5 made columnar the default block format of the embedded bucket.
const COLUMNAR_FILE: &str = "columnar-by-default";

/// The version of `dir`, if it has one. Directories of 0.1.0 have none, and are in format 1.
fn read(fs: &dyn Fs, dir: &Path) -> anyhow::Result<Option<u32>> {
    let path = dir.join(FILE);
    let bytes = match fs.read(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(None),
        bytes => bytes.with_context(|| format!("read {}", path.display()))?,
    };
    let version = String::from_utf8_lossy(&bytes).trim().parse().ok();
    let damaged = || {
        let path = path.display();
        format!(
            "{path} is damaged: it must hold a number. If no newer Narthex has used this directory, delete the file"
        )
    };
    version.map(Some).with_context(damaged)
}

/// Fails if a newer binary has written `dir`. Call it before anything there is opened.
pub(crate) fn check(fs: &dyn Fs, dir: &Path) -> anyhow::Result<()> {
    let version = read(fs, dir)?.unwrap_or(1);
    ensure!(
        version <= VERSION,
        "the data directory {} has format version {version}, but this Narthex reads up to version {VERSION}; run the \
         newer Narthex that wrote it. Nothing was changed",
        dir.display()
    );
    Ok(())
}

/// Raises the format version of `dir`. Call it just before the first record of that version is written, so that a
/// downgrade stays possible until then.
pub(crate) fn raise(fs: &dyn Fs, dir: &Path, version: u32) -> std::io::Result<()> {
    match read(fs, dir).is_ok_and(|stored| stored >= Some(version)) {
        true => Ok(()),
        false => storage::file::replace(fs, &dir.join(FILE), format!("{version}\n").as_bytes()),
    }
}

/// Records format version 1 in a data directory that has no version file. Call it with the directory locked.
pub(crate) fn record(fs: &dyn Fs, dir: &Path) -> anyhow::Result<()> {
    if read(fs, dir)?.is_some() {
        return Ok(());
    }
    unless_full(storage::file::replace(fs, &dir.join(FILE), b"1\n"), &dir.join(FILE))
}

fn has_columnar_blocks(fs: &dyn Fs, bucket: &Path) -> bool {
    let entries = fs.list(bucket).unwrap_or_default().into_iter();
    let mut blocks = entries.filter(|entry| entry.name.parse::<ulid::Ulid>().is_ok());
    blocks.any(|entry| fs.list(&bucket.join(entry.name).join("columns")).is_ok())
}

/// Raises the version if the embedded bucket has columnar blocks, or is about to get some. `format` is that of the new
/// blocks, or `None` for the bucket's own.
pub(crate) fn cover_blocks(fs: &dyn Fs, dir: &Path, format: Option<BlockFormat>) -> anyhow::Result<()> {
    let bucket = dir.join("bucket");
    let is_owned = [bucket.join(OWNER_FILE), dir.join(FOUNDER_FILE)]
        .iter()
        .any(|path| fs.size(path).is_ok());
    let gets_columns = format.map_or(is_owned, |format| format == BlockFormat::Columnar);
    if !gets_columns && !has_columnar_blocks(fs, &bucket) {
        return Ok(());
    }
    unless_full(
        raise(fs, dir, if is_owned { VERSION } else { WITH_STARTS }),
        &dir.join(FILE),
    )
}

/// Returns the ID under which `dir` founds an empty bucket. A directory that no node has used gets `new`. One that an
/// earlier release has used has none, because its bucket may have readers of that release.
pub(crate) fn founder_id(fs: &dyn Fs, dir: &Path, new: u64) -> anyhow::Result<Option<u64>> {
    let path = dir.join(FOUNDER_FILE);
    if fs.list(&dir.join("wal")).is_err() && fs.size(&path).is_err() {
        unless_full(storage::file::replace(fs, &path, format!("{new}\n").as_bytes()), &path)?;
    }
    let stored = fs.read(&path).ok();
    Ok(stored.and_then(|bytes| String::from_utf8_lossy(&bytes).trim().parse().ok()))
}

pub(crate) fn began_columnar(fs: &dyn Fs, dir: &Path) -> bool {
    fs.size(&dir.join(COLUMNAR_FILE)).is_ok()
}

/// Lets a node with a full disk start without the file at `path`.
fn unless_full(written: std::io::Result<()>, path: &Path) -> anyhow::Result<()> {
    match written {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(()),
        written => written.with_context(|| format!("write {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::memory::MemoryFs;

    #[test]
    fn power_loss_while_writing_the_format_version_leaves_a_usable_directory() {
        let dir = Path::new("/data");
        for stop in 0..10 {
            let fs = MemoryFs::new();
            fs.create_dir(dir).unwrap();
            fs.sync_dir(Path::new("/")).unwrap();
            fs.stop_at(fs.steps() + stop);
            let _interrupted = record(&fs, dir);
            let fs = fs.power_loss(stop);
            check(&fs, dir).unwrap();
            record(&fs, dir).unwrap();
            assert_eq!(read(&fs, dir).unwrap(), Some(1));
            raise(&fs, dir, VERSION).unwrap();
            raise(&fs, dir, WITH_STARTS).unwrap();
            record(&fs, dir).unwrap();
            assert_eq!(read(&fs, dir).unwrap(), Some(VERSION));
        }
    }
}
