//! Gives the series of a block a sender's external labels as remote write does: a series that has one keeps its value.
//! A block's external label would replace that value instead, and merge the series that differ only in it.

use super::{Description, Lineage};
use anyhow::{Result, ensure};
use futures::executor::block_on;
use model::{
    env::Env,
    external::COPY_LABEL,
    label::Labels,
    matcher::Matcher,
    sample::SampleBuffer,
    select::{Regroup, Select as _, SelectRequest, SeriesSet},
    time::TimeRange,
};
use std::path::{Path, PathBuf};
use storage::{
    block::{Block, BlockFormat, BlockMeta, BlockWriter, META_FILE},
    chunk::encode_samples,
    merge::{FailAlways, MergedSet},
};

/// The maximum number of labels that are moved into series, because the block is read once for each combination of them
/// that its series have.
const MOVED_MAX: usize = 8;

/// The labels that the sender of a block's samples adds to them.
pub(in crate::tools) struct SenderLabels {
    /// The names of those that stay external labels of the block, unless a series has them too.
    pub(in crate::tools) external: Vec<String>,
    /// Those that readers would hide as external labels.
    pub(in crate::tools) hidden: Labels,
}

impl SenderLabels {
    /// Returns the directory of the block to upload, and the labels that its series have gained. If they have gained
    /// any, the directory is a rewritten copy in `folder`, and those labels are removed from `description`.
    pub(super) fn apply(
        &self,
        env: &Env,
        dir: &Path,
        description: &mut Description<'_>,
        folder: &Path,
    ) -> Result<(PathBuf, Labels)> {
        let (old, unchanged) = (BlockMeta::read(&*env.fs, dir)?, (dir.to_owned(), Labels::empty()));
        if self.external.is_empty() && self.hidden.is_empty() {
            return Ok(unchanged);
        }
        if old.format() != BlockFormat::Thanos {
            let names = self.external.join(" or ");
            tracing::warn!("block {}: series that differ only in {names} become one", old.ulid);
            return Ok(unchanged);
        }
        let (block, labels) = (Block::open(&*env.fs, dir)?, &mut description.labels);
        let is_taken =
            |name: &String| self.external.contains(name) && block.index().label_values(name).next().is_some();
        let moved = Labels::new(labels.extract_if(.., |name, _| is_taken(name)))?.overridden_by(&self.hidden);
        if moved.is_empty() {
            return Ok(unchanged);
        }
        let mut files = old.thanos.iter().flat_map(|thanos| &thanos.files);
        ensure!(
            old.resolution() == 0 && moved.len() <= MOVED_MAX && files.all(|file| holds_samples(&file.rel_path)),
            "its series have their own values of {moved}, which would be lost; choose other label names"
        );
        // A block needs at least one external label. Readers hide this label if it has this value and this source.
        if labels.is_empty() || moved.get(COPY_LABEL).is_some() {
            labels.insert(COPY_LABEL.to_owned(), "import".to_owned());
            description.source = "import";
        }
        description.lineage = Lineage::Own;
        rewrite(env, &block, &moved, folder)?;
        Ok((folder.join(old.ulid.to_string()), moved))
    }
}

fn rewrite(env: &Env, block: &Block, moved: &Labels, folder: &Path) -> Result<()> {
    let mut symbols = block.symbols_in_use()?;
    symbols.extend(
        moved
            .iter()
            .flat_map(|(name, value)| [name.to_owned(), value.to_owned()]),
    );
    let old = block.meta();
    env.fs.create_dir(folder)?;
    let meta = BlockMeta::new(old.ulid, old.min_time, old.max_time);
    let mut writer = BlockWriter::create(env.fs.clone(), folder, meta, symbols)?;
    let mut set = labelled(block, moved)?;
    while let Some(batch) = block_on(set.next()) {
        for series in batch? {
            let mut chunks = series.samples.chunks()?;
            // Chunks overlap if a series that already had the added value was merged with one that lacked the label.
            // Re-encode them.
            if !chunks.is_sorted_by(|earlier, later| earlier.max_time < later.min_time) {
                let mut samples = SampleBuffer::default();
                series.samples.read(TimeRange::ALL, &mut samples)?;
                chunks = encode_samples(&samples);
            }
            writer.add_series(&series.labels, &chunks)?;
        }
    }
    let warnings = Vec::from_iter(set.warnings().into_iter().map(|warning| warning.text));
    ensure!(warnings.is_empty(), "{}", warnings.join("; "));
    ensure!(writer.finish()?.is_some(), "all its samples are deleted");
    Ok(())
}

/// Whether a file is one of those that Prometheus's blocks have.
pub(in crate::tools) fn holds_samples(file: &str) -> bool {
    file == META_FILE || file == "index" || file.starts_with("chunks/")
}

/// Returns the sorted series of `block`, each with those of the `labels` that it lacks.
fn labelled(block: &Block, labels: &Labels) -> Result<impl SeriesSet> {
    let mut sets = Vec::new();
    for lacking in 0..1 << labels.len() {
        let (mut matchers, mut added) = (Vec::new(), Vec::new());
        for (bit, (name, value)) in labels.iter().enumerate() {
            if lacking >> bit & 1 == 1 {
                matchers.push(Matcher::equal(name, ""));
                added.push((name, value));
            } else {
                matchers.push(Matcher::not_equal(name, ""));
            }
        }
        let request = SelectRequest::new(matchers, TimeRange::ALL);
        let set = block_on(block.select(request.clone()))?;
        sets.push(Some(match added.is_empty() {
            true => set,
            false => Regroup::adding(Labels::new(added)?, true).apply(set, &request),
        }));
    }
    Ok(MergedSet::new(sets, 0, FailAlways))
}
