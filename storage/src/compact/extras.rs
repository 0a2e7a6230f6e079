//! Copies exemplars and metadata from the inputs of a job to its result, one two-hour window at a time.

use super::{error::CompactError, input::LocalBlock};
use crate::{
    block::{
        BlockWriter,
        extras::{self, EXEMPLARS_FILE, METADATA_FILE, MetadataSet, Page},
    },
    file::if_exists,
};
use model::{
    env::Fs,
    label::Labels,
    select::ExemplarSeries,
    time::{TimeRange, block_start},
};
use std::{cmp::Reverse, collections::BTreeMap, io};

/// Approximate limit on the encoded exemplar bytes that are merged at once. Decoded, they take about four times as
/// much.
const PASS_BYTES: u64 = 8 << 20;

/// A block's exemplars or metadata file. It is remapped for each page, so that it does not stay resident.
struct File<'a> {
    fs: &'a dyn Fs,
    block: &'a LocalBlock,
    name: &'static str,
    /// Whether damaged pages are skipped with a warning instead of causing an error.
    salvage: bool,
}

impl<'a> File<'a> {
    fn new(fs: &'a dyn Fs, block: &'a LocalBlock, name: &'static str, salvage: bool) -> Self {
        Self {
            fs,
            block,
            name,
            salvage,
        }
    }

    fn read<T>(&self, decode: impl FnOnce(&[u8]) -> Result<Vec<T>, String>) -> Result<Vec<T>, CompactError> {
        if extras::listed_size(&self.block.meta, self.name).is_none() {
            return Ok(Vec::new());
        }
        let mapped = if_exists(self.fs.map(&self.block.dir.join(self.name)))?;
        decode(mapped.as_deref().unwrap_or_default()).or_else(|reason| {
            let error = CompactError::damaged(self.block.meta.ulid, format!("{}: {reason}", self.name));
            if !self.salvage {
                return Err(error);
            }
            tracing::warn!(%error, "dropping damaged exemplars or metadata");
            Ok(Vec::new())
        })
    }

    fn pages(&self) -> Result<Vec<Page>, CompactError> {
        self.read(extras::pages_of)
    }

    fn exemplars(&self, page: &Page) -> Result<Vec<ExemplarSeries>, CompactError> {
        self.read(|file| extras::read_exemplars(page, page.within(file)))
    }

    fn metadata(&self, page: &Page) -> Result<Vec<model::metadata::Metadata>, CompactError> {
        self.read(|file| extras::read_metadata(page, page.within(file)))
    }
}

/// Writes the inputs' exemplars and metadata, except what their filters remove. `rename` returns a series' new labels,
/// or `None` to drop it.
pub(super) fn carry(
    fs: &dyn Fs,
    (inputs, salvage): (&[LocalBlock], bool),
    rename: impl Fn(&LocalBlock, &Labels) -> Option<Labels>,
    check_cancelled: impl Fn() -> Result<(), CompactError>,
    writer: &mut BlockWriter,
) -> Result<(), CompactError> {
    let mut windows = BTreeMap::<_, Vec<_>>::new();
    for block in inputs.iter().filter(|block| !block.filter.drops_exemplars) {
        for page in File::new(fs, block, EXEMPLARS_FILE, salvage).pages()? {
            windows
                .entry(block_start(page.range.min))
                .or_default()
                .push((block, page));
        }
    }
    for pages in windows.into_values() {
        // A time range with many exemplars takes several passes. Series are split by hash, so that duplicates are
        // merged in the same pass.
        let bytes: u64 = pages.iter().map(|(_, page)| page.bytes.end - page.bytes.start).sum();
        let passes = bytes.div_ceil(PASS_BYTES);
        for pass in 0..passes {
            let mut all = Vec::new();
            for (block, page) in &pages {
                check_cancelled()?;
                let mut read = File::new(fs, block, EXEMPLARS_FILE, salvage).exemplars(page)?;
                extras::remove_exemplars(&mut read, |labels| block.filter.intervals(labels));
                let renamed = |series: ExemplarSeries| {
                    let labels =
                        rename(block, &series.labels).filter(|labels| labels.stable_hash() % passes == pass)?;
                    Some(ExemplarSeries { labels, ..series })
                };
                all.extend(read.into_iter().filter_map(renamed));
            }
            writer.add_exemplars(all)?;
        }
    }

    let (mut newest_first, mut set) = (Vec::from_iter(inputs), MetadataSet::default());
    newest_first.sort_by_key(|block| Reverse((block.meta.max_time, block.meta.ulid)));
    for block in newest_first {
        let file = File::new(fs, block, METADATA_FILE, salvage);
        for page in file.pages()? {
            let mut entries = file.metadata(&page)?;
            entries.retain(|entry| !block.filter.deletions.families.contains(&entry.family));
            set.add(entries, None).map_err(io::Error::other)?;
        }
    }
    Ok(writer.add_metadata(&set.into_entries())?)
}

/// Checks that the block's exemplar and metadata files can be decoded.
pub(super) fn verify(fs: &dyn Fs, block: &LocalBlock) -> Result<(), CompactError> {
    let file = File::new(fs, block, EXEMPLARS_FILE, false);
    (file.pages()?.iter()).try_for_each(|page| file.exemplars(page).map(drop))?;
    let file = File::new(fs, block, METADATA_FILE, false);
    (file.pages()?.iter()).try_for_each(|page| file.metadata(page).map(drop))
}

/// Whether the filter of a block removes one of its exemplars or metadata entries.
pub(super) fn is_affected(fs: &dyn Fs, block: &LocalBlock) -> Result<bool, CompactError> {
    if block.filter.drops_exemplars {
        return Ok(true);
    }
    let file = File::new(fs, block, EXEMPLARS_FILE, false);
    for page in file.pages()? {
        for series in file.exemplars(&page)? {
            let is_hit = |range: &TimeRange| series.exemplars.iter().any(|exemplar| range.contains(exemplar.at));
            if block.filter.intervals(&series.labels).iter().any(is_hit) {
                return Ok(true);
            }
        }
    }
    let (file, purged) = (
        File::new(fs, block, METADATA_FILE, false),
        &block.filter.deletions.families,
    );
    if !purged.is_empty() {
        for page in file.pages()? {
            if file.metadata(&page)?.iter().any(|entry| purged.contains(&entry.family)) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
