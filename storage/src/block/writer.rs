//! Writes a block, series by series in label order, into a temporary directory that is renamed once it is durable.

use super::{
    BlockFile, BlockFormat, BlockMeta, BlockStats, CHUNKS_DIR, INDEX_FILE, META_FILE, TOMBSTONES_FILE, Tombstones,
    extras::{self, EXEMPLARS_FILE, METADATA_FILE, PageWriter},
    file_checksum,
    meta::IndexSizes,
    segment::{SEGMENT_BYTES_MAX, SegmentWriter, segment_name},
};
use crate::{
    chunk::{self, ChunkError, column::chunk_count, is_histogram},
    columnar,
    file::if_exists,
    index::{ChunkRef, IndexStats, IndexWriteError, IndexWriter},
    sink::Durability,
};
use model::{
    env::Fs,
    label::Labels,
    metadata::Metadata,
    select::{Chunk, ExemplarSeries},
};
use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use ulid::Ulid;

/// Directory name suffix of a block being written.
const CREATION_SUFFIX: &str = ".tmp-for-creation";

/// Directory name suffix of a block being deleted.
const DELETION_SUFFIX: &str = ".tmp-for-deletion";

/// An error writing a block.
#[derive(Debug, thiserror::Error)]
pub enum BlockWriteError {
    /// A file could not be written.
    #[error("write block {ulid}: {error}")]
    Io {
        /// The block's ID.
        ulid: Ulid,
        /// The underlying error.
        error: io::Error,
    },
    /// The index writer failed or rejected its input.
    #[error("write block {ulid}: {error}")]
    Index {
        /// The block's ID.
        ulid: Ulid,
        /// The underlying error.
        error: IndexWriteError,
    },
    /// A chunk is malformed.
    #[error("write block {ulid}: series {labels}: {error}")]
    Chunk {
        /// The block's ID.
        ulid: Ulid,
        /// Labels of the chunk's series.
        labels: Labels,
        /// The decoding error.
        error: ChunkError,
    },
    /// A chunk extends beyond the block's time range.
    #[error("write block {ulid}: a chunk of series {labels} from {min_time} to {max_time} lies outside the block")]
    OutsideSpan {
        /// The block's ID.
        ulid: Ulid,
        /// Labels of the chunk's series.
        labels: Labels,
        /// First timestamp of the chunk.
        min_time: i64,
        /// Last timestamp of the chunk.
        max_time: i64,
    },
}

/// A chunk with its precomputed checksum.
#[derive(Debug, Clone)]
pub struct SummedChunk {
    /// The chunk.
    pub chunk: Chunk,
    /// The chunk's [`chunk::checksum`].
    pub sum: u32,
}

impl SummedChunk {
    /// Computes the checksum of `chunk`.
    pub fn of(chunk: Chunk) -> Self {
        let sum = chunk::checksum(chunk.encoding, &chunk.data);
        Self { chunk, sum }
    }
}

/// Writes one block. Dropping it before [`Self::finish`] removes its files.
pub struct BlockWriter {
    fs: Arc<dyn Fs>,
    folder: PathBuf,
    /// The temporary directory; empty once it has been renamed.
    temporary: PathBuf,
    meta: BlockMeta,
    /// The index and segment writers; `None` once the block has been completed.
    parts: Option<Parts>,
    /// The writer of a columnar block, in place of `parts`.
    columns: Option<Box<columnar::Writer>>,
    refs: Vec<ChunkRef>,
    /// The exemplars and metadata files, once they have content.
    extras: BTreeMap<&'static str, PageWriter>,
}

struct Parts {
    index: IndexWriter,
    segments: SegmentWriter,
}

impl BlockWriter {
    /// Starts a block in the existing directory `folder`. `meta` supplies the ID, time range, labels and sources; the
    /// writer fills in the stats. `symbols` must be sorted and include every label name and value to be added. Unused
    /// symbols are allowed.
    pub fn create<S: AsRef<str>>(
        fs: Arc<dyn Fs>,
        folder: &Path,
        meta: BlockMeta,
        symbols: impl IntoIterator<Item = S>,
    ) -> Result<Self, BlockWriteError> {
        Self::with_segment_size(fs, folder, meta, symbols, SEGMENT_BYTES_MAX)
    }

    /// Like [`Self::create`] with segments of at most `segment_bytes_max`.
    pub(crate) fn with_segment_size<S: AsRef<str>>(
        fs: Arc<dyn Fs>,
        folder: &Path,
        meta: BlockMeta,
        symbols: impl IntoIterator<Item = S>,
        segment_bytes_max: u64,
    ) -> Result<Self, BlockWriteError> {
        let (ulid, mut writer) = (meta.ulid, Self::empty(fs, folder, meta)?);
        let chunks = writer.temporary.join(CHUNKS_DIR);
        writer
            .fs
            .create_dir(&chunks)
            .map_err(|error| BlockWriteError::Io { ulid, error })?;
        let index = IndexWriter::create(&*writer.fs, &writer.temporary.join(INDEX_FILE), symbols);
        let index = index.map_err(|error| BlockWriteError::Index { ulid, error })?;
        writer.parts = Some(Parts {
            index,
            segments: SegmentWriter::new(&chunks, segment_bytes_max),
        });
        Ok(writer)
    }

    /// Starts a columnar block with at most `shard_series` series in a shard. It takes series by [`Self::add_series`].
    pub(crate) fn columnar(
        fs: Arc<dyn Fs>,
        folder: &Path,
        meta: BlockMeta,
        shard_series: usize,
        packing: chunk::column::Packing,
    ) -> Result<Self, BlockWriteError> {
        let (ulid, mut writer) = (meta.ulid, Self::empty(Arc::clone(&fs), folder, meta)?);
        let columns = columnar::Writer::create(fs, &writer.temporary, writer.meta.range(), shard_series, packing);
        writer.columns = Some(Box::new(columns.map_err(|error| BlockWriteError::Io { ulid, error })?));
        writer.meta.set_format(BlockFormat::Columnar);
        Ok(writer)
    }

    /// Moves the shards of the columnar block in `dir` to the end of this one.
    pub(crate) fn adopt(&mut self, dir: &Path, meta: &BlockMeta) -> io::Result<()> {
        let columns = self.columns.as_mut().ok_or(io::ErrorKind::Unsupported)?;
        let (stats, added) = (&mut self.meta.stats, &meta.stats);
        stats.num_series += added.num_series;
        stats.num_chunks += added.num_chunks;
        stats.num_samples += added.num_samples;
        stats.num_float_samples += added.num_float_samples;
        stats.num_histogram_samples += added.num_histogram_samples;
        columns.adopt(dir, meta.shards())
    }

    fn empty(fs: Arc<dyn Fs>, folder: &Path, mut meta: BlockMeta) -> Result<Self, BlockWriteError> {
        let ulid = meta.ulid;
        let temporary = folder.join(format!("{ulid}{CREATION_SUFFIX}"));
        let io = |error| BlockWriteError::Io { ulid, error };
        // Remove the leftovers of an earlier attempt.
        if_exists(fs.remove_dir(&temporary)).map_err(io)?;
        meta.stats = BlockStats::default();
        Ok(Self {
            fs,
            folder: folder.to_owned(),
            temporary,
            meta,
            parts: None,
            columns: None,
            refs: Vec::new(),
            extras: BTreeMap::new(),
        })
    }

    /// Reserves memory for `series` series with `labels` labels in total, to avoid over-allocation while growing.
    pub fn expect(&mut self, series: usize, labels: usize) {
        if let Some(parts) = &mut self.parts {
            parts.index.expect(series, labels);
        }
    }

    /// Adds a series. Series must be sorted by labels; chunks must be sorted, disjoint and within the block's time
    /// range. A series without chunks is skipped. After an error, drop the writer: the block cannot be completed.
    pub fn add_series(&mut self, labels: &Labels, chunks: &[Chunk]) -> Result<(), BlockWriteError> {
        if let Some(columns) = self.columns.as_mut().filter(|_| !chunks.is_empty()) {
            let ulid = self.meta.ulid;
            for chunk in chunks {
                count_samples(&mut self.meta, chunk, || labels.clone())?;
                self.meta.stats.num_chunks += chunk_count(chunk) as u64;
            }
            self.meta.stats.num_series += 1;
            return columns
                .add(labels, chunks)
                .map_err(|error| BlockWriteError::Io { ulid, error });
        }
        let summed = chunks
            .iter()
            .map(|chunk| (chunk, chunk::checksum(chunk.encoding, &chunk.data)));
        self.write_chunks(summed, |_| labels.clone())?;
        self.index_series(chunks.len(), |index, refs| index.add_series(labels, refs))
    }

    /// Like [`Self::add_series`], with label names and values given as zero-based symbol indexes.
    pub fn add_numbered_series(&mut self, pairs: &[(u32, u32)], chunks: &[SummedChunk]) -> Result<(), BlockWriteError> {
        let summed = chunks.iter().map(|SummedChunk { chunk, sum }| (chunk, *sum));
        self.write_chunks(summed, |index| index.labels(pairs))?;
        self.index_series(chunks.len(), |index, refs| index.add_numbered_series(pairs, refs))
    }

    /// Adds exemplars in any order. Duplicates within one call are stored once; duplicates across calls are not
    /// detected. Exemplars outside [`extras::exemplar_span`] are left out.
    pub fn add_exemplars(&mut self, mut all: Vec<ExemplarSeries>) -> io::Result<()> {
        let span = extras::exemplar_span(self.meta.range());
        all.retain_mut(|series| {
            series.exemplars.retain(|exemplar| span.contains(exemplar.at));
            !series.exemplars.is_empty()
        });
        match all.is_empty() {
            true => Ok(()),
            false => extras::write_exemplars(self.extra(EXEMPLARS_FILE)?, &extras::merge_exemplars(all)),
        }
    }

    /// Adds metric metadata. `all` must be sorted by family, newest first within each family.
    pub fn add_metadata(&mut self, all: &[Metadata]) -> io::Result<()> {
        match all.is_empty() {
            true => Ok(()),
            false => extras::write_metadata(self.extra(METADATA_FILE)?, all),
        }
    }

    fn extra(&mut self, name: &'static str) -> io::Result<&mut PageWriter> {
        Ok(match self.extras.entry(name) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(PageWriter::create(&*self.fs, &self.temporary.join(name))?),
        })
    }

    /// Builds the error for a malformed chunk of the series with the symbol indexes `pairs`.
    pub fn unreadable(&self, pairs: &[(u32, u32)], error: ChunkError) -> BlockWriteError {
        let index = self.parts.as_ref().map(|parts| &parts.index);
        BlockWriteError::Chunk {
            ulid: self.meta.ulid,
            labels: index.map_or_else(Labels::empty, |index| index.labels(pairs)),
            error,
        }
    }

    /// Writes the chunks of a series and stores their references in `self.refs`. `labels` is called only for errors.
    fn write_chunks<'c>(
        &mut self,
        chunks: impl Iterator<Item = (&'c Chunk, u32)>,
        labels: impl Fn(&IndexWriter) -> Labels,
    ) -> Result<(), BlockWriteError> {
        let ulid = self.meta.ulid;
        let Some(parts) = &mut self.parts else { return Ok(()) };
        self.refs.clear();
        for (chunk, sum) in chunks {
            count_samples(&mut self.meta, chunk, || labels(&parts.index))?;
            let reference = parts.segments.write(&*self.fs, chunk, sum);
            self.refs
                .push(reference.map_err(|error| BlockWriteError::Io { ulid, error })?);
        }
        Ok(())
    }

    /// Adds a series to the index with the chunks just written. Skips a series without chunks.
    fn index_series(
        &mut self,
        chunks: usize,
        add: impl FnOnce(&mut IndexWriter, &[ChunkRef]) -> Result<(), IndexWriteError>,
    ) -> Result<(), BlockWriteError> {
        let ulid = self.meta.ulid;
        let Some(parts) = self.parts.as_mut().filter(|_| chunks > 0) else {
            return Ok(());
        };
        add(&mut parts.index, &self.refs).map_err(|error| BlockWriteError::Index { ulid, error })?;
        self.meta.stats.num_series += 1;
        self.meta.stats.num_chunks += chunks as u64;
        Ok(())
    }

    /// Completes the block, fsyncs it and renames it to its ULID. Returns `None` and leaves no block if no series was
    /// added.
    pub fn finish(mut self) -> Result<Option<BlockMeta>, BlockWriteError> {
        let ulid = self.meta.ulid;
        let io = |error| BlockWriteError::Io { ulid, error };
        if !self.complete(Durability::Now)? {
            return Ok(None);
        }
        rename_to_final(&*self.fs, &self.folder, &[(&self.temporary, ulid)]).map_err(io)?;
        self.temporary = PathBuf::new();
        Ok(Some(self.meta.clone()))
    }

    /// Completes the block without syncing or renaming it, so that [`name_blocks`] can do both for a batch. Returns
    /// `None` if no series was added.
    pub fn finish_unnamed(mut self) -> Result<Option<UnnamedBlock>, BlockWriteError> {
        if !self.complete(Durability::Later)? {
            return Ok(None);
        }
        Ok(Some(UnnamedBlock {
            fs: Arc::clone(&self.fs),
            ulid: self.meta.ulid,
            temporary: std::mem::take(&mut self.temporary),
        }))
    }

    /// Writes all files. Returns `false` if no series was added.
    fn complete(&mut self, durability: Durability) -> Result<bool, BlockWriteError> {
        let ulid = self.meta.ulid;
        let io = |error| BlockWriteError::Io { ulid, error };
        if self.meta.stats.num_series == 0 {
            return Ok(false);
        }
        match (self.parts.take(), self.columns.take()) {
            (Some(parts), _) => self.complete_parts(parts, durability)?,
            (_, Some(columns)) => self.complete_columns(*columns, durability).map_err(io)?,
            (None, None) => return Ok(false),
        }
        for (name, file) in std::mem::take(&mut self.extras) {
            let size_bytes = file.finish(durability).map_err(io)?;
            if let Some(thanos) = &mut self.meta.thanos {
                thanos.files.push(BlockFile::new(name.to_owned(), size_bytes));
                thanos.files.sort_by(|a, b| a.rel_path.cmp(&b.rel_path));
            }
        }
        let files = self.meta.thanos.iter_mut().flat_map(|thanos| &mut thanos.files);
        for file in files.filter(|file| file.rel_path != META_FILE) {
            let path = self.temporary.join(&file.rel_path);
            file.set_checksum(file_checksum(&*self.fs, &path, file.size_bytes).map_err(io)?);
        }
        let meta = self.temporary.join(META_FILE);
        write_file(&*self.fs, &meta, &self.meta.to_json(), durability).map_err(io)?;
        if durability == Durability::Now {
            self.fs.sync_dir(&self.temporary).map_err(io)?;
        }
        Ok(true)
    }

    fn complete_parts(
        &mut self,
        Parts { index, segments }: Parts,
        durability: Durability,
    ) -> Result<(), BlockWriteError> {
        let ulid = self.meta.ulid;
        let io = |error| BlockWriteError::Io { ulid, error };
        // Sync files before their directories, so that a durable entry always has durable content.
        let (segment_sizes, chunk_max_size) = segments.finish(durability).map_err(io)?;
        if durability == Durability::Now {
            self.fs.sync_dir(&self.temporary.join(CHUNKS_DIR)).map_err(io)?;
        }
        let index = index.complete(durability);
        let index = index.map_err(|error| BlockWriteError::Index { ulid, error })?;
        let tombstones = self.temporary.join(TOMBSTONES_FILE);
        write_file(&*self.fs, &tombstones, &Tombstones::default().write(), durability).map_err(io)?;
        self.record_files(&segment_sizes, chunk_max_size, index);
        Ok(())
    }

    fn complete_columns(&mut self, columns: columnar::Writer, durability: Durability) -> io::Result<()> {
        self.meta.set_shards(&columns.finish()?);
        let file = |rel_path, size_bytes| BlockFile::new(rel_path, size_bytes);
        let mut files = vec![file(META_FILE.to_owned(), 0)];
        for name in self.meta.shard_files() {
            let size = self.fs.size(&self.temporary.join(&name))?;
            files.push(file(name, size));
        }
        files.sort_by(|a, b| a.rel_path.cmp(&b.rel_path));
        if let Some(thanos) = &mut self.meta.thanos {
            (thanos.files, thanos.segment_files, thanos.index_stats) = (files, Vec::new(), IndexSizes::default());
        }
        match durability {
            Durability::Now => sync_tree(&*self.fs, &self.temporary),
            Durability::Later => Ok(()),
        }
    }

    /// Fills in the file list and index stats of the `thanos` section.
    fn record_files(&mut self, segment_sizes: &[u64], chunk_max_size: u64, index: IndexStats) {
        let Some(thanos) = &mut self.meta.thanos else { return };
        let names: Vec<String> = (0..segment_sizes.len() as u32).map(segment_name).collect();
        let file = |rel_path: String, size_bytes| BlockFile::new(rel_path, size_bytes);
        let segments = names
            .iter()
            .zip(segment_sizes)
            .map(|(name, &size)| file(format!("{CHUNKS_DIR}/{name}"), size));
        thanos.files = segments.collect();
        thanos.files.push(file(INDEX_FILE.to_owned(), index.size));
        thanos.files.push(file(META_FILE.to_owned(), 0));
        thanos.segment_files = names;
        thanos.index_stats = IndexSizes {
            series_max_size: index.series_max_size,
            chunk_max_size,
        };
    }
}

/// Checks that a chunk belongs in the block, and adds its samples to the block's statistics.
#[inline(always)]
fn count_samples(meta: &mut BlockMeta, chunk: &Chunk, labels: impl Fn() -> Labels) -> Result<(), BlockWriteError> {
    let ulid = meta.ulid;
    if chunk.min_time < meta.min_time || chunk.max_time >= meta.max_time {
        let (labels, min_time, max_time) = (labels(), chunk.min_time, chunk.max_time);
        return Err(BlockWriteError::OutsideSpan {
            ulid,
            labels,
            min_time,
            max_time,
        });
    }
    let count = chunk::sample_count(chunk.encoding, &chunk.data).map_err(|error| BlockWriteError::Chunk {
        ulid,
        labels: labels(),
        error,
    })?;
    let stats = &mut meta.stats;
    stats.num_samples += u64::from(count);
    match is_histogram(chunk.encoding) {
        true => stats.num_histogram_samples += u64::from(count),
        false => stats.num_float_samples += u64::from(count),
    }
    Ok(())
}

impl Drop for BlockWriter {
    fn drop(&mut self) {
        if !self.temporary.as_os_str().is_empty() {
            // Close the files first. If removal fails, the next startup cleans up.
            (self.parts, self.columns) = (None, None);
            self.extras.clear();
            let _ = self.fs.remove_dir(&self.temporary);
        }
    }
}

/// A complete block that is not yet synced or renamed. Dropping it before [`name_blocks`] removes its files.
pub struct UnnamedBlock {
    fs: Arc<dyn Fs>,
    ulid: Ulid,
    /// The temporary directory; empty once it has been renamed.
    temporary: PathBuf,
}

impl UnnamedBlock {
    /// Returns the block's ID.
    pub fn ulid(&self) -> Ulid {
        self.ulid
    }
}

impl Drop for UnnamedBlock {
    fn drop(&mut self) {
        if !self.temporary.as_os_str().is_empty() {
            // If removal fails, the next startup cleans up.
            let _ = self.fs.remove_dir(&self.temporary);
        }
    }
}

/// Syncs the blocks in `folder` with [`sync_folders`], then renames each to its ULID. After an error, none of them is
/// committed.
pub fn name_blocks(fs: &dyn Fs, folder: &Path, blocks: &mut [UnnamedBlock]) -> io::Result<()> {
    sync_folders(fs, blocks.iter().map(|block| block.temporary.as_path()))?;
    let unnamed: Vec<_> = blocks
        .iter()
        .map(|block| (block.temporary.as_path(), block.ulid))
        .collect();
    rename_to_final(fs, folder, &unnamed)?;
    blocks.iter_mut().for_each(|block| block.temporary = PathBuf::new());
    Ok(())
}

/// Durably renames complete blocks to their ULIDs. On error, renames them all back: their samples will be cut again,
/// and a restart must not load them twice.
fn rename_to_final(fs: &dyn Fs, folder: &Path, blocks: &[(&Path, Ulid)]) -> io::Result<()> {
    let mut renamed_count = 0;
    let renamed = blocks.iter().try_for_each(|(temporary, ulid)| {
        fs.rename(temporary, &folder.join(ulid.to_string()))?;
        renamed_count += 1;
        Ok(())
    });
    renamed.and_then(|()| fs.sync_dir(folder)).inspect_err(|_| {
        for (temporary, ulid) in &blocks[..renamed_count] {
            if let Err(error) = fs.rename(&folder.join(ulid.to_string()), temporary) {
                tracing::error!(%ulid, %error, "cannot remove an uncommitted block; the next start may load its samples twice");
            }
        }
    })
}

/// Recursively syncs directories on one file system: with a single file system sync if supported, otherwise file by
/// file.
pub fn sync_folders<'a>(fs: &dyn Fs, folders: impl IntoIterator<Item = &'a Path>) -> io::Result<()> {
    let mut folders = folders.into_iter().peekable();
    let Some(first) = folders.peek() else { return Ok(()) };
    match fs.sync_all(first) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            folders.try_for_each(|folder| sync_tree(fs, folder))
        }
        synced => synced,
    }
}

/// Recursively fsyncs a directory, children first.
fn sync_tree(fs: &dyn Fs, folder: &Path) -> io::Result<()> {
    for entry in fs.list(folder)? {
        let path = folder.join(&entry.name);
        match entry.is_dir {
            true => sync_tree(fs, &path)?,
            false => fs.open_append(&path)?.sync()?,
        }
    }
    fs.sync_dir(folder)
}

fn write_file(fs: &dyn Fs, path: &Path, content: &[u8], durability: Durability) -> io::Result<()> {
    let mut file = fs.create(path)?;
    file.append(content)?;
    match durability {
        Durability::Now => file.sync(),
        Durability::Later => Ok(()),
    }
}

/// Removes the partly written or partly deleted blocks that a crash left in `folder`. Returns their names.
pub fn remove_leftovers(fs: &dyn Fs, folder: &Path) -> io::Result<Vec<String>> {
    let mut removed = Vec::new();
    for entry in fs.list(folder)? {
        if entry.is_dir && (entry.name.ends_with(CREATION_SUFFIX) || entry.name.ends_with(DELETION_SUFFIX)) {
            fs.remove_dir(&folder.join(&entry.name))?;
            removed.push(entry.name);
        }
    }
    Ok(removed)
}

/// Deletes a block from `folder` by renaming it atomically and then removing its files. [`remove_leftovers`] cleans up
/// after a crash in between. After an error, calling it again resumes the deletion.
pub fn remove_block(fs: &dyn Fs, folder: &Path, ulid: Ulid) -> io::Result<()> {
    let unnamed = folder.join(format!("{ulid}{DELETION_SUFFIX}"));
    if_exists(fs.rename(&folder.join(ulid.to_string()), &unnamed))?;
    fs.sync_dir(folder)?;
    if_exists(fs.remove_dir(&unnamed)).map(drop)
}
