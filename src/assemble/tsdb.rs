//! Reads the data directory of a stopped Prometheus or Thanos, for the import command and the import at start-up.

use anyhow::bail;
use model::{env::Fs, label::Labels, select::Chunk, time::Timestamp};
use proto::compression::{Decompressor, Encoding};
use sha2::{Digest as _, Sha256};
use std::{collections::BTreeMap, io, path::Path};
use storage::{
    block::Block,
    prometheus::{Import, Imported, Summary, WalCompression},
};
use ulid::Ulid;

/// The maximum decompressed size of a Prometheus WAL record.
const RECORD_BYTES_MAX: usize = 256 << 20;

/// The message for skipping a block whose tombstones are newer than its copy in the bucket.
pub(crate) const DELETED_AFTER_UPLOAD: &str =
    "it was uploaded before samples were deleted from it; repeat the deletion in Narthex";

/// Converts a Prometheus data directory: writes the samples of its head as new blocks, and writes copies of the
/// existing blocks that `select` asks for. The IDs of the new blocks depend on their samples and on `identity`.
pub(crate) fn convert(
    job: &Import<'_>,
    identity: &BTreeMap<String, String>,
    mut select: impl FnMut(&Block) -> Result<bool, String>,
) -> anyhow::Result<(Imported, Summary)> {
    let mut decompressor = Decompressor::default();
    let mut decompress = |compression, bytes: &[u8]| {
        let encoding = match compression {
            WalCompression::Snappy => Encoding::Snappy,
            WalCompression::Zstd => Encoding::Zstd,
        };
        let unpacked = decompressor.decompress(encoding, bytes, RECORD_BYTES_MAX);
        unpacked.ok().map(<[u8]>::to_vec)
    };
    let new_id = |window, series: &[_]| block_id(identity, window, series);
    Ok(job.run_selected(&mut select, &new_id, &mut decompress)?)
}

/// Takes the lock that a running Prometheus holds on its data directory, and fails if it is held. While the returned
/// guard lives, no Prometheus can start on the directory.
pub(crate) fn lock_data_dir(fs: &dyn Fs, data: &Path, program: &str) -> anyhow::Result<Option<Box<dyn Send + Sync>>> {
    let path = data.join("lock");
    // A clean shutdown removes the lock file.
    if fs.size(&path).is_err() {
        return Ok(None);
    }
    match fs.lock(&path) {
        Ok(lock) => Ok(Some(lock)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => bail!(
            "{program} is running on {}: stop it first{}",
            data.display(),
            if program == "Prometheus" {
                ", or import one of its snapshots"
            } else {
                ""
            }
        ),
        Err(error) => {
            eprintln!(
                "cannot determine whether {program} is running on {}: {error}",
                data.display()
            );
            Ok(None)
        }
    }
}

/// Derives the ID of a block made from one time range of the head from its content, so that importing the same data
/// again gives the same ID.
fn block_id(labels: &BTreeMap<String, String>, window: Timestamp, series: &[(Labels, Vec<Chunk>)]) -> Ulid {
    let mut hasher = Sha256::new();
    let mut add = |bytes: &[u8]| {
        hasher.update((bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    };
    add(&window.to_le_bytes());
    let external = labels.iter().flat_map(|(name, value)| [name, value]);
    external.for_each(|text| add(text.as_bytes()));
    for (labels, chunks) in series {
        add(labels.to_string().as_bytes());
        for chunk in chunks {
            add(&[chunk.encoding]);
            add(&chunk.data);
        }
    }
    let hash: [u8; 32] = hasher.finalize().into();
    let random = hash.iter().fold(0u128, |number, byte| number << 8 | u128::from(*byte));
    Ulid::from_parts(window.max(0) as u64, random)
}
