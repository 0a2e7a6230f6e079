//! Moves sealed chunks from the heap to memory-mapped files.
//!
//! The files are only pageable memory: the WAL and the checkpoint hold the same data, so they need not be durable, and
//! chunks stay on the heap if a write fails. Each file is unlinked once mapped, and startup removes leftovers. Every
//! chunk read from one is checksummed, so disk corruption is an error and never a wrong result.

use super::{Core, new_ulid};
use crate::{head::shard::Shard, lock::Mutex};
use bytes::Bytes;
use model::env::{File as _, Fs};
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::{disk::incremental_sync::Paced, file::if_exists};

/// The maximum size of a spill file. Larger amounts of sealed chunks are split across several files.
const FILE_BYTES: usize = 128 << 20;

/// A full buffer of sealed chunks (a "piece") that is being moved to a file.
struct Moving {
    shard: Arc<Mutex<Shard>>,
    number: u32,
    bytes: Bytes,
}

/// Returns the directory of the spill files.
fn folder(core: &Core) -> PathBuf {
    core.settings.dir.join("chunks")
}

/// Removes the spill files of an earlier process.
pub(crate) fn clean(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    if_exists(fs.remove_dir(&dir.join("chunks"))).map(drop)
}

/// Moves full buffers of sealed chunks to files once they total `spill_bytes`. Buffers that cannot be moved stay on the
/// heap until the next call.
pub(crate) fn spill(core: &Core) {
    let _spilling = core.spilling.lock();
    let mut moving = Vec::new();
    for shard in core.head.shards() {
        let pieces: Vec<(u32, Bytes)> = {
            let mut shard = shard.lock();
            let pieces = shard.pieces().in_memory();
            pieces.map(|(number, bytes)| (number, bytes.clone())).collect()
        };
        moving.extend(pieces.into_iter().map(|(number, bytes)| Moving {
            shard: Arc::clone(&shard),
            number,
            bytes,
        }));
    }
    if moving.iter().map(|piece| piece.bytes.len()).sum::<usize>() < core.settings.spill_bytes.max(1) {
        return;
    }
    // Take groups from the end, so that each group's memory is freed as soon as it is moved.
    while !moving.is_empty() {
        let mut size = 0;
        let fits = |piece: &&Moving| {
            size += piece.bytes.len();
            size <= FILE_BYTES
        };
        let count = moving.iter().rev().take_while(fits).count().max(1);
        let group = moving.split_off(moving.len() - count);
        if let Err(error) = move_group(core, group) {
            core.metrics.spill_failures.inc();
            tracing::warn!(%error, "cannot move complete chunks to a file; keeping them in memory");
            return;
        }
    }
}

fn move_group(core: &Core, group: Vec<Moving>) -> io::Result<()> {
    let fs = &*core.env.fs;
    let folder = folder(core);
    fs.create_dir(&folder)?;
    let path = folder.join(format!("{}.chunks", new_ulid(core)));
    let mapped = write(fs, &path, &group).and_then(|()| fs.map(&path));
    // The file can be unlinked now, because its memory mapping stays valid.
    let removed = fs.remove_file(&path);
    let whole = Bytes::from_owner(mapped?);
    removed?;
    if whole.len() != group.iter().map(|piece| piece.bytes.len()).sum::<usize>() {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "the file size differs from the bytes written",
        ));
    }
    let mut begin = 0;
    for Moving { shard, number, bytes } in group {
        let end = begin + bytes.len();
        shard.lock().pieces().move_to_file(number, whole.slice(begin..end));
        begin = end;
    }
    core.metrics.spilled_bytes.inc_by(whole.len() as u64);
    Ok(())
}

fn write(fs: &dyn Fs, path: &Path, group: &[Moving]) -> io::Result<()> {
    // Sync incrementally, although durability is not needed. Otherwise the kernel writes everything in one burst later,
    // which stalls the WAL.
    let mut file = Paced::new(fs.create(path)?);
    group.iter().try_for_each(|piece| file.append(&piece.bytes))
}
