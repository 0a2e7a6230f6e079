//! An open local block, with its index and chunks memory-mapped and its metadata and tombstones loaded.

use super::{
    BlockFormat, BlockMeta, CHUNKS_DIR, ChunkFrame, FrameError, INDEX_FILE, META_FILE, TOMBSTONES_FILE, Tombstones,
    TombstonesError,
    extras::{EXEMPLARS_FILE, METADATA_FILE, listed_size},
    read_frame,
    segment::{check_header, is_segment_name, segment_name},
};
use crate::{
    file,
    file::if_exists,
    index::{ChunkRef, Index, IndexError},
};
use bytes::Bytes;
use model::env::Fs;
use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tracing_mutex::parkinglot::RwLock;

/// An error opening a block. Callers should quarantine the block and continue with the others.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// A file could not be read.
    #[error("read block: {0}")]
    Io(#[from] io::Error),
    /// `meta.json` is invalid.
    #[error("{}: {reason}", path.display())]
    Meta {
        /// Path of `meta.json`.
        path: PathBuf,
        /// The parse or validation error.
        reason: String,
    },
    /// The index is damaged.
    #[error("{}: {error}", path.display())]
    Index {
        /// Path of the index file.
        path: PathBuf,
        /// The underlying error.
        error: IndexError,
    },
    /// A chunk segment is missing or damaged.
    #[error("{}: {error}", path.display())]
    Segment {
        /// Path of the segment file.
        path: PathBuf,
        /// The underlying error.
        error: FrameError,
    },
    /// Segments are not numbered consecutively from 1.
    #[error("{}: chunk segment {expected} is missing, found {found}", path.display())]
    SegmentMissing {
        /// Path of the chunks directory.
        path: PathBuf,
        /// The expected segment name.
        expected: String,
        /// The segment name found instead.
        found: String,
    },
    /// The tombstones file is invalid, so the deleted intervals are unknown.
    #[error("{}: {error}", path.display())]
    Tombstones {
        /// Path of the tombstones file.
        path: PathBuf,
        /// The underlying error.
        error: TombstonesError,
    },
}

/// An open block. Clones share its state, and its files may be unlinked while it is open.
#[derive(Clone)]
pub struct Block {
    pub(super) inner: Arc<Inner>,
    /// Whether queries skip corrupt data with a warning instead of failing.
    pub(super) tolerates_damage: bool,
}

pub(super) struct Inner {
    pub(super) meta: BlockMeta,
    pub(super) index: Index,
    segments: Vec<Bytes>,
    /// The block's exemplars and metadata files. A file that is listed but missing is empty.
    pub(super) extras: Vec<(&'static str, Bytes)>,
    /// The deleted intervals. Each query keeps the snapshot it started with.
    tombstones: RwLock<Arc<Tombstones>>,
    /// Whether corruption has been detected.
    damaged: AtomicBool,
}

impl BlockMeta {
    /// Reads the `meta.json` of the local block in `dir`, which may have any format.
    pub fn read(fs: &dyn Fs, dir: &Path) -> Result<Self, BlockError> {
        let path = dir.join(META_FILE);
        Self::from_json(&fs.read(&path)?).map_err(|reason| BlockError::Meta { path, reason })
    }
}

impl Block {
    /// Opens the block in the folder `dir`.
    pub fn open(fs: &dyn Fs, dir: &Path) -> Result<Self, BlockError> {
        let meta = BlockMeta::read(fs, dir)?;
        if meta.format() != BlockFormat::Thanos {
            let reason =
                "a columnar block is served only from a bucket; use `narthex tools bucket upload-blocks`".to_owned();
            return Err(BlockError::Meta {
                path: dir.join(META_FILE),
                reason,
            });
        }
        let path = dir.join(INDEX_FILE);
        let index = Index::open(fs.map_what_is_there(&path)?).map_err(|error| BlockError::Index { path, error })?;
        let segments = open_segments(fs, &dir.join(CHUNKS_DIR))?;
        let path = dir.join(TOMBSTONES_FILE);
        let tombstones = match fs.read(&path) {
            Ok(bytes) => Tombstones::read(&bytes).map_err(|error| BlockError::Tombstones { path, error })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Tombstones::default(),
            Err(error) => return Err(error.into()),
        };
        let mut extras = Vec::new();
        for name in [EXEMPLARS_FILE, METADATA_FILE] {
            if listed_size(&meta, name).is_some() {
                let mapped = if_exists(fs.map_what_is_there(&dir.join(name)))?;
                extras.push((name, mapped.map(Bytes::from_owner).unwrap_or_default()));
            }
        }
        let named = meta.thanos.as_ref().map_or(0, |thanos| thanos.segment_files.len());
        let missing = named.max(usize::from(meta.stats.num_chunks > 0)) > segments.len();
        let missing = missing.then(|| segment_name(segments.len() as u32));
        let block = Self {
            inner: Arc::new(Inner {
                meta,
                index,
                segments,
                extras,
                tombstones: RwLock::new(Arc::new(tombstones)),
                damaged: AtomicBool::new(false),
            }),
            tolerates_damage: false,
        };
        // Open the block anyway: the remaining segments may be the only copy of their data.
        if let Some(name) = missing {
            block.mark_damaged(&format_args!("segment {name} is missing"));
        }
        Ok(block)
    }

    /// Marks the block as damaged. Logs only the first error per block.
    pub fn mark_damaged(&self, error: &dyn std::fmt::Display) {
        self.inner.mark_damaged(error);
    }

    /// Returns a handle whose queries tolerate corruption instead of failing. They verify each chunk before returning
    /// its series, skip corrupt chunks and series entries, and report them as warnings.
    pub fn tolerating_damage(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            tolerates_damage: true,
        }
    }

    /// Returns whether corruption has been detected since the block was opened.
    pub fn is_damaged(&self) -> bool {
        self.inner.damaged.load(Ordering::Relaxed)
    }

    /// Whether a clone of this handle or a running query also holds the block.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.inner) > 1
    }

    /// Returns the block's metadata.
    pub fn meta(&self) -> &BlockMeta {
        &self.inner.meta
    }

    /// Returns the block's index.
    pub fn index(&self) -> &Index {
        &self.inner.index
    }

    /// Returns the path and content of each file to upload, in upload order: chunks, index, exemplars and metadata.
    pub(crate) fn files(&self) -> Vec<(String, Bytes)> {
        let segment =
            |(number, bytes): (u32, &Bytes)| (format!("{CHUNKS_DIR}/{}", segment_name(number)), bytes.clone());
        let mut files: Vec<_> = (0..).zip(&self.inner.segments).map(segment).collect();
        files.push((INDEX_FILE.to_owned(), Bytes::from_owner(self.inner.index.content())));
        let extras = self.inner.extras.iter().filter(|(_, bytes)| !bytes.is_empty());
        files.extend(extras.map(|(name, bytes)| ((*name).to_owned(), bytes.clone())));
        files
    }

    /// Returns the total size of the chunks and the index in bytes.
    pub fn size(&self) -> u64 {
        let chunks: usize = self.inner.segments.iter().map(Bytes::len).sum();
        chunks as u64 + self.inner.index.size()
    }

    /// Returns the current tombstones.
    pub fn tombstones(&self) -> Arc<Tombstones> {
        self.inner.tombstones()
    }

    /// Replaces all tombstones. The file in the block directory `dir` is replaced atomically and durably, and queries
    /// started afterwards use the new set.
    pub fn set_tombstones(&self, fs: &dyn Fs, dir: &Path, tombstones: Tombstones) -> io::Result<()> {
        file::replace(fs, &dir.join(TOMBSTONES_FILE), &tombstones.write())?;
        *self.inner.tombstones.write() = Arc::new(tombstones);
        Ok(())
    }

    /// Reads the chunk at `reference` and verifies its checksum.
    pub fn chunk(&self, reference: &ChunkRef) -> Result<ChunkFrame, FrameError> {
        self.inner.chunk(reference)
    }
}

impl Inner {
    pub(super) fn tombstones(&self) -> Arc<Tombstones> {
        Arc::clone(&self.tombstones.read())
    }

    /// Returns the bytes of the segment that holds the chunk, or an empty slice if that segment is missing.
    pub(super) fn segment(&self, reference: &ChunkRef) -> &[u8] {
        (self.segments.get(reference.segment() as usize)).map_or(&[], |segment| segment)
    }

    pub(super) fn chunk(&self, reference: &ChunkRef) -> Result<ChunkFrame, FrameError> {
        let segment = self.segments.get(reference.segment() as usize);
        let frame = match segment {
            Some(segment) => read_frame(segment, reference.offset() as usize),
            None => Err(FrameError::Truncated { needed: 1 }),
        };
        frame.inspect_err(|error| self.mark_damaged(error))
    }

    /// Marks the block as damaged. Logs only the first error per block.
    pub(super) fn mark_damaged(&self, error: &dyn std::fmt::Display) {
        if !self.damaged.swap(true, Ordering::Relaxed) {
            tracing::error!(block = %self.meta.ulid, %error, "an open block is damaged");
        }
    }
}

fn open_segments(fs: &dyn Fs, dir: &Path) -> Result<Vec<Bytes>, BlockError> {
    let mut segments = Vec::new();
    let entries = fs.list(dir)?.into_iter();
    for entry in entries.filter(|entry| is_segment_name(&entry.name)) {
        let expected = segment_name(segments.len() as u32);
        if entry.name != expected {
            return Err(BlockError::SegmentMissing {
                path: dir.to_owned(),
                expected,
                found: entry.name,
            });
        }
        let path = dir.join(&entry.name);
        let bytes = Bytes::from_owner(fs.map_what_is_there(&path)?);
        check_header(&bytes).map_err(|error| BlockError::Segment { path, error })?;
        segments.push(bytes);
    }
    Ok(segments)
}
