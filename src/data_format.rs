//! The format version of a data directory.
//!
//! Without it, an older binary would take the records of a newer one for damage and discard them.

use anyhow::{Context, ensure};
use model::env::Fs;
use std::{io::ErrorKind, path::Path};
use storage::block::BlockFormat;

/// The current format version. Raise it with any change to the WAL, the head checkpoint or the ring's state that the
/// previous release would misread. Version 2 has start timestamps in the WAL, or columnar blocks in the
/// embedded bucket.
const VERSION: u32 = 2;

const FILE: &str = "format-version";

/// The file whose presence makes columnar the default block format of the embedded bucket.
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

/// Writes the current format version to `dir`. Call it just before the first record in the new format is written, so
/// that a downgrade stays possible until then.
pub(crate) fn raise(fs: &dyn Fs, dir: &Path) -> std::io::Result<()> {
    storage::file::replace(fs, &dir.join(FILE), format!("{VERSION}\n").as_bytes())
}

/// Records format version 1 in a data directory that has no version file. Call it with the directory locked.
pub(crate) fn record(fs: &dyn Fs, dir: &Path) -> anyhow::Result<()> {
    if read(fs, dir)?.is_some() {
        return Ok(());
    }
    unless_full(storage::file::replace(fs, &dir.join(FILE), b"1\n"), &dir.join(FILE))
}

/// For each block of the embedded bucket, whether it is columnar.
fn blocks<'a>(fs: &'a dyn Fs, dir: &Path) -> impl Iterator<Item = bool> + use<'a> {
    let bucket = dir.join("bucket");
    let entries = fs.list(&bucket).unwrap_or_default().into_iter();
    let blocks = entries.filter(|entry| entry.name.parse::<ulid::Ulid>().is_ok());
    blocks.map(move |entry| fs.list(&bucket.join(entry.name).join("columns")).is_ok())
}

/// Raises the version if the embedded bucket has columnar blocks, or is about to get blocks in such a `format`.
pub(crate) fn cover_blocks(fs: &dyn Fs, dir: &Path, format: BlockFormat) -> anyhow::Result<()> {
    if read(fs, dir)? >= Some(VERSION)
        || (format == BlockFormat::Thanos && !blocks(fs, dir).any(|is_columnar| is_columnar))
    {
        return Ok(());
    }
    unless_full(raise(fs, dir), &dir.join(FILE))
}

/// Makes columnar the default block format of `dir` if no node has used the directory. A restored bucket with only
/// Thanos blocks keeps that format.
pub(crate) fn begin_columnar(fs: &dyn Fs, dir: &Path) -> anyhow::Result<()> {
    let is_used = fs.list(&dir.join("wal")).is_ok();
    if is_used || blocks(fs, dir).max() == Some(false) {
        return Ok(());
    }
    let path = dir.join(COLUMNAR_FILE);
    unless_full(storage::file::replace(fs, &path, b""), &path)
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
            raise(&fs, dir).unwrap();
            record(&fs, dir).unwrap();
            assert_eq!(read(&fs, dir).unwrap(), Some(VERSION));
        }
    }
}
