//! Imports a Prometheus data directory: converts its blocks and head samples into blocks with external labels, ready
//! for upload.

use super::{
    frames::WalCompression,
    head::{HeadReport, part, replay},
    summary::{Skip, Summary},
};
use crate::{
    block::{Block, BlockMeta, BlockWriteError, BlockWriter},
    chunk::{decode, encode_samples, windows::window_of},
};
use model::{
    env::Fs,
    label::Labels,
    sample::SampleBuffer,
    select::{Chunk, SelectError},
    time::{BLOCK_RANGE_MS, Timestamp},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    sync::Arc,
};
use ulid::Ulid;

/// Returns the ID of a new block, given the start of its two-hour range and its series.
type NewUlid<'a> = dyn Fn(Timestamp, &[(Labels, Vec<Chunk>)]) -> Ulid + 'a;

/// Decompresses a WAL record, or returns `None` if it is invalid.
type Decompress<'a> = dyn FnMut(WalCompression, &[u8]) -> Option<Vec<u8>> + 'a;

/// The chunks of each series within one two-hour block range.
type Window = BTreeMap<Labels, Vec<Chunk>>;

/// Blocks with these hints hold only some samples of their time range, so the head may have others.
const PARTIAL_HINTS: [&str; 3] = ["from-out-of-order", "from-stale-series", "from-selected-series"];

/// The source and destination of an import.
pub struct Import<'a> {
    /// The file system.
    pub fs: Arc<dyn Fs>,
    /// The data directory of a stopped Prometheus.
    pub data: &'a Path,
    /// An existing folder for the new blocks.
    pub folder: &'a Path,
    /// External labels of the new blocks.
    pub labels: BTreeMap<String, String>,
}

/// The result of an import.
#[derive(Debug, Default)]
pub struct Imported {
    /// The blocks written. A converted block keeps its original ID.
    pub blocks: Vec<BlockMeta>,
    /// The report from replaying the head.
    pub head: HeadReport,
    /// A description of each block that was skipped as unreadable.
    pub unreadable: Vec<String>,
}

/// An error that aborts an import.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The folder could not be read.
    #[error("read {path}: {error}")]
    Read {
        /// The path being read.
        path: String,
        /// The underlying error.
        error: io::Error,
    },
    /// A new block could not be written.
    #[error(transparent)]
    Write(#[from] BlockWriteError),
    /// A chunk of a block is damaged.
    #[error(transparent)]
    Damaged(#[from] SelectError),
}

impl Import<'_> {
    /// Writes the new blocks. `new_ulid` assigns the ID of each block made from the head. It must depend only on the
    /// content and differ for different content, so that an import can be repeated. `decompress` decompresses WAL
    /// records. Holds one block's symbols and the encoded head in memory.
    pub fn run(&self, new_ulid: &NewUlid<'_>, decompress: &mut Decompress<'_>) -> Result<Imported, ImportError> {
        Ok(self.run_selected(&mut |_| Ok(true), new_ulid, decompress)?.0)
    }

    /// Like [`Self::run`], with a summary. For each block that Prometheus would load, `select` says whether to write a
    /// copy (the caller may upload the original instead), or gives the reason to skip it.
    pub fn run_selected(
        &self,
        select: &mut dyn FnMut(&Block) -> Result<bool, String>,
        new_ulid: &NewUlid<'_>,
        decompress: &mut Decompress<'_>,
    ) -> Result<(Imported, Summary), ImportError> {
        let mut imported = Imported::default();
        let (old, replaced) = self.open_blocks(&mut imported)?;
        let metas = old.iter().map(Block::meta);
        let complete = metas.filter(|meta| {
            !meta
                .compaction
                .hints
                .iter()
                .any(|hint| PARTIAL_HINTS.contains(&&**hint))
        });
        let min_time = complete.map(|meta| meta.max_time).max().unwrap_or(Timestamp::MIN);
        let mut windows = BTreeMap::new();
        let replayed = replay(&*self.fs, self.data, min_time, decompress, |labels, samples| {
            split(labels, samples, &mut windows);
        });
        let (report, mut summary) = replayed.map_err(|error| ImportError::Read {
            path: self.data.display().to_string(),
            error,
        })?;
        imported.head = report;
        summary.blocks_read = (old.len() + replaced.len()) as u64;
        let reason = "Prometheus has replaced it, and would delete it at its next start";
        summary
            .skipped_blocks
            .extend(replaced.into_iter().map(|id| (id, reason.to_owned())));
        for block in &old {
            let meta = block.meta();
            match select(block) {
                Ok(false) => {}
                Ok(true) => {
                    let copy = self.rewrite(block)?;
                    let kept = copy.as_ref().map_or(0, |copy| copy.stats.num_samples);
                    summary.deleted_in_blocks += meta.stats.num_samples.saturating_sub(kept);
                    if copy.is_none() {
                        summary
                            .skipped_blocks
                            .push((meta.ulid, "all its samples are deleted".to_owned()));
                    }
                    imported.blocks.extend(copy);
                }
                Err(reason) => summary.skipped_blocks.push((meta.ulid, reason)),
            }
        }
        for (start, series) in windows {
            if let Some(meta) = self.write_window(&old, start, series, new_ulid, &mut summary)? {
                summary.imported_samples += meta.stats.num_samples;
                imported.blocks.push(meta);
            }
        }
        Ok((imported, summary))
    }

    /// The blocks that Prometheus would load, and those that it would delete because a compaction has replaced them.
    fn open_blocks(&self, imported: &mut Imported) -> Result<(Vec<Block>, Vec<Ulid>), ImportError> {
        let entries = self.fs.list(self.data).map_err(|error| ImportError::Read {
            path: self.data.display().to_string(),
            error,
        })?;
        let (mut blocks, mut unreadable) = (Vec::new(), Vec::new());
        for entry in entries {
            let Ok(id) = Ulid::from_string(&entry.name) else {
                continue;
            };
            match Block::open(&*self.fs, &self.data.join(&entry.name)) {
                Ok(block) => blocks.push(block),
                Err(error) => unreadable.push((id, error)),
            }
        }
        // Trust only the parents of Prometheus's own blocks. Other compactors may split their inputs, so one output
        // does not replace them.
        let own = blocks.iter().filter(|block| block.meta().thanos.is_none());
        let parents = own.flat_map(|block| &block.meta().compaction.parents);
        let parents: BTreeSet<Ulid> = parents.map(|parent| parent.ulid).collect();
        let is_replaced = |block: &mut Block| block.meta().compaction.deletable || parents.contains(&block.meta().ulid);
        let mut replaced: Vec<_> = blocks
            .extract_if(.., is_replaced)
            .map(|block| block.meta().ulid)
            .collect();
        for (id, error) in unreadable {
            match parents.contains(&id) {
                true => replaced.push(id),
                false => imported.unreadable.push(format!("block {id}: {error}")),
            }
        }
        Ok((blocks, replaced))
    }

    /// Copies a Prometheus block, adding external labels and dropping tombstoned samples. Returns `None` if nothing
    /// remains.
    fn rewrite(&self, block: &Block) -> Result<Option<BlockMeta>, ImportError> {
        let symbols = block.symbols_in_use()?;
        let old = block.meta();
        let mut meta = self.meta(old.ulid, old.min_time, old.max_time);
        meta.compaction.clone_from(&old.compaction);
        let mut writer = BlockWriter::create(Arc::clone(&self.fs), self.folder, meta, symbols)?;
        block.each_series::<ImportError>(false, |series| {
            let chunks = series.samples.chunks()?;
            Ok(writer.add_series(&series.labels, &chunks)?)
        })?;
        Ok(writer.finish()?)
    }

    /// Writes a block with the head's samples in one two-hour range, except those already in the `old` blocks.
    fn write_window(
        &self,
        old: &[Block],
        start: Timestamp,
        mut series: Window,
        new_ulid: &NewUlid<'_>,
        summary: &mut Summary,
    ) -> Result<Option<BlockMeta>, ImportError> {
        let range = window_of(start, BLOCK_RANGE_MS);
        for block in old.iter().filter(|block| block.meta().range().overlaps(range)) {
            block.each_series::<ImportError>(false, |known| {
                if let Some(chunks) = series.get_mut(&known.labels) {
                    let (mut held, mut samples) = (SampleBuffer::default(), SampleBuffer::default());
                    known.samples.read(range, &mut held)?;
                    for chunk in &*chunks {
                        decode(chunk.encoding, &chunk.data, range, &mut samples).expect("the chunk was just encoded");
                    }
                    let left = samples.without(|at| held.contains(at));
                    summary.skip(Skip::InBlocks, (samples.len() - left.len()) as u64);
                    *chunks = encode_samples(&left);
                }
                Ok(())
            })?;
        }
        series.retain(|_, chunks| !chunks.is_empty());
        if series.is_empty() {
            return Ok(None);
        }
        let series: Vec<_> = series.into_iter().collect();
        let pairs = series.iter().flat_map(|(labels, _)| labels.iter());
        let mut symbols = BTreeSet::new();
        symbols.extend(pairs.flat_map(|(name, value)| [name, value]));
        // Limit the block to its samples' time range. The full two-hour range would overlap the next block with these
        // labels, and overlapping blocks halt Thanos's compactor.
        let chunks = || series.iter().flat_map(|(_, chunks)| chunks);
        let oldest = chunks().map(|chunk| chunk.min_time).min().unwrap_or(range.min);
        let newest = chunks().map(|chunk| chunk.max_time).max().unwrap_or(range.max);
        let meta = self.meta(new_ulid(range.min, &series), oldest, newest.saturating_add(1));
        let mut writer = BlockWriter::create(Arc::clone(&self.fs), self.folder, meta, symbols)?;
        for (labels, chunks) in &series {
            writer.add_series(labels, chunks)?;
        }
        Ok(writer.finish()?)
    }

    fn meta(&self, ulid: Ulid, min_time: Timestamp, max_time: Timestamp) -> BlockMeta {
        BlockMeta::new(ulid, min_time, max_time).with_thanos(self.labels.clone(), "import")
    }
}

/// Adds a series to each block range in which it has samples.
fn split(labels: &Labels, samples: &SampleBuffer, windows: &mut BTreeMap<Timestamp, Window>) {
    let (mut floats, mut histograms) = (0, 0);
    loop {
        let next = samples.timestamps.get(floats).copied().into_iter();
        let Some(at) = next
            .chain(samples.histograms.get(histograms).map(|sample| sample.at))
            .min()
        else {
            return;
        };
        let range = window_of(at, BLOCK_RANGE_MS);
        let within = part(samples, range);
        (floats, histograms) = (floats + within.timestamps.len(), histograms + within.histograms.len());
        windows
            .entry(range.min)
            .or_default()
            .insert(labels.clone(), encode_samples(&within));
    }
}
