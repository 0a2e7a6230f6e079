//! An open block: its index and chunks mapped into memory, its description and deletions read.

use super::{
    BlockMeta, CHUNKS_DIR, ChunkFrame, FrameError, INDEX_FILE, META_FILE, TOMBSTONES_FILE, Tombstones, TombstonesError,
    extras::{EXEMPLARS_FILE, METADATA_FILE, listed_size},
    read_frame,
    segment::{check_header, is_segment_name, segment_name},
};
use crate::{
    file,
    index::{ChunkRef, Index, IndexError},
};
use bytes::Bytes;
use model::env::Fs;
use parking_lot::RwLock;
use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// Why a block cannot be opened. Set it aside and go on with the others.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// A file could not be read.
    #[error("read block: {0}")]
    Io(#[from] io::Error),
    /// The description is no description.
    #[error("{}: {reason}", path.display())]
    Meta {
        /// Where it lies.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The index is damaged.
    #[error("{}: {error}", path.display())]
    Index {
        /// Where it lies.
        path: PathBuf,
        /// What is wrong with it.
        error: IndexError,
    },
    /// A chunk segment is missing or damaged.
    #[error("{}: {error}", path.display())]
    Segment {
        /// Where it lies.
        path: PathBuf,
        /// What is wrong with it.
        error: FrameError,
    },
    /// Segments are not numbered from 1 on.
    #[error("{}: chunk segment {expected} is missing, found {found}", path.display())]
    SegmentMissing {
        /// The folder.
        path: PathBuf,
        /// What should be there.
        expected: String,
        /// What is there instead.
        found: String,
    },
    /// What was deleted is not known.
    #[error("{}: {error}", path.display())]
    Tombstones {
        /// Where it lies.
        path: PathBuf,
        /// What is wrong with it.
        error: TombstonesError,
    },
}

/// A block that can be read. Clones share it; its files may be unlinked while it is open.
#[derive(Clone)]
pub struct Block {
    pub(super) inner: Arc<Inner>,
    /// Whether queries do without what is damaged.
    pub(super) bears_damage: bool,
}

pub(super) struct Inner {
    pub(super) meta: BlockMeta,
    pub(super) index: Index,
    segments: Vec<Bytes>,
    /// The exemplars and metadata files that it has. One that is missing is empty.
    pub(super) extras: Vec<(&'static str, Bytes)>,
    /// What was deleted. Who reads holds on to what it was when they began.
    tombstones: RwLock<Arc<Tombstones>>,
    /// Whether something was found damaged.
    damaged: AtomicBool,
}

impl Block {
    /// Opens the block in the folder `dir`.
    pub fn open(fs: &dyn Fs, dir: &Path) -> Result<Self, BlockError> {
        let path = dir.join(META_FILE);
        let meta = BlockMeta::from_json(&fs.read(&path)?).map_err(|reason| BlockError::Meta { path, reason })?;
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
                let bytes = match fs.map_what_is_there(&dir.join(name)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Bytes::new(),
                    mapped => Bytes::from_owner(mapped?),
                };
                extras.push((name, bytes));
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
            bears_damage: false,
        };
        // The others may be all that there is of it.
        if let Some(name) = missing {
            block.suspect(&format_args!("segment {name} is missing"));
        }
        Ok(block)
    }

    /// Remembers that something of it is damaged. The log is told once of each block, however much that is.
    pub fn suspect(&self, error: &dyn std::fmt::Display) {
        self.inner.suspect(error);
    }

    /// The same block for who would rather lack a chunk than an answer: its queries look at each chunk before they give the series, leave out
    /// what is damaged, series whose entry is, too, and say so in warnings. Without this a query fails at what is damaged.
    pub fn bearing_damage(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            bears_damage: true,
        }
    }

    /// Whether something of it was found damaged since it was opened.
    pub fn is_damaged(&self) -> bool {
        self.inner.damaged.load(Ordering::Relaxed)
    }

    /// Whether a clone or a query uses it too.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.inner) > 1
    }

    /// Its description.
    pub fn meta(&self) -> &BlockMeta {
        &self.inner.meta
    }

    /// Its index.
    pub fn index(&self) -> &Index {
        &self.inner.index
    }

    /// Path and content of the files that go to a bucket, in the order in which they go: chunks, index, exemplars and metadata.
    pub(crate) fn files(&self) -> Vec<(String, Bytes)> {
        let segment =
            |(number, bytes): (u32, &Bytes)| (format!("{CHUNKS_DIR}/{}", segment_name(number)), bytes.clone());
        let mut files: Vec<_> = (0..).zip(&self.inner.segments).map(segment).collect();
        files.push((INDEX_FILE.to_owned(), Bytes::from_owner(self.inner.index.content())));
        let extras = self.inner.extras.iter().filter(|(_, bytes)| !bytes.is_empty());
        files.extend(extras.map(|(name, bytes)| ((*name).to_owned(), bytes.clone())));
        files
    }

    /// Bytes of its chunks and its index.
    pub fn size(&self) -> u64 {
        let chunks: usize = self.inner.segments.iter().map(Bytes::len).sum();
        chunks as u64 + self.inner.index.size()
    }

    /// What was deleted of it.
    pub fn tombstones(&self) -> Arc<Tombstones> {
        self.inner.tombstones()
    }

    /// Deletes what `tombstones` says and nothing else: the file in the block's folder `dir` is replaced, durably and in one step, and
    /// readers who come from now on see the rest only.
    pub fn set_tombstones(&self, fs: &dyn Fs, dir: &Path, tombstones: Tombstones) -> io::Result<()> {
        file::replace(fs, &dir.join(TOMBSTONES_FILE), &tombstones.write())?;
        *self.inner.tombstones.write() = Arc::new(tombstones);
        Ok(())
    }

    /// The chunk that `reference` names, with its checksum verified.
    pub fn chunk(&self, reference: &ChunkRef) -> Result<ChunkFrame, FrameError> {
        self.inner.chunk(reference)
    }
}

impl Inner {
    pub(super) fn tombstones(&self) -> Arc<Tombstones> {
        Arc::clone(&self.tombstones.read())
    }

    /// The segment of a chunk; empty if it is missing.
    pub(super) fn segment(&self, reference: &ChunkRef) -> &[u8] {
        (self.segments.get(reference.segment() as usize)).map_or(&[], |segment| segment)
    }

    pub(super) fn chunk(&self, reference: &ChunkRef) -> Result<ChunkFrame, FrameError> {
        let segment = self.segments.get(reference.segment() as usize);
        let frame = match segment {
            Some(segment) => read_frame(segment, reference.offset() as usize),
            None => Err(FrameError::Truncated { needed: 1 }),
        };
        frame.inspect_err(|error| self.suspect(error))
    }

    /// Remembers that something is damaged. The log is told once of each block, however much of it is.
    pub(super) fn suspect(&self, error: &dyn std::fmt::Display) {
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
