//! Gives the series of a block a sender's external labels as remote write does: a series that has one keeps its value.
//! A block's external label would replace that value instead, and merge the series that differ only in it.

use super::{External, derived_id};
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

/// The block is read once for each combination of the labels that series have.
const MOVED_MAX: usize = 8;

/// If series of the block in `dir` have any of the `added` labels, takes these out of `external` and writes a copy of
/// the block into `folder`, in which the other series have them too. Returns the copy's directory.
pub(super) fn move_into_series(
    env: &Env,
    dir: &Path,
    external: &mut External,
    added: &[String],
    folder: &Path,
) -> Result<Option<PathBuf>> {
    let old = BlockMeta::read(&*env.fs, dir)?;
    if added.is_empty() {
        return Ok(None);
    }
    if old.format() != BlockFormat::Thanos {
        tracing::warn!(
            "block {}: series that differ only in {} become one",
            old.ulid,
            added.join(" or ")
        );
        return Ok(None);
    }
    let block = Block::open(&*env.fs, dir)?;
    let is_taken = |name: &String| added.contains(name) && block.index().label_values(name).next().is_some();
    let moved = Labels::new(external.extract_if(.., |name, _| is_taken(name)))?;
    if moved.is_empty() {
        return Ok(None);
    }
    let mut files = old.thanos.iter().flat_map(|thanos| &thanos.files);
    ensure!(
        old.resolution() == 0 && moved.len() <= MOVED_MAX && files.all(|file| holds_samples(&file.rel_path)),
        "its series have their own values of {moved}, which would be lost; choose other label names"
    );
    // Queries do not show this label, and a block needs one.
    if external.is_empty() || moved.get(COPY_LABEL).is_some() {
        external.insert(COPY_LABEL.to_owned(), "import".to_owned());
    }
    let mut symbols = block.symbols_in_use()?;
    symbols.extend(
        moved
            .iter()
            .flat_map(|(name, value)| [name.to_owned(), value.to_owned()]),
    );
    let id = derived_id(old.ulid, &moved);
    env.fs.create_dir(folder)?;
    let meta = BlockMeta::new(id, old.min_time, old.max_time);
    let mut writer = BlockWriter::create(env.fs.clone(), folder, meta, symbols)?;
    let mut set = labelled(&block, &moved)?;
    while let Some(batch) = block_on(set.next()) {
        for series in batch? {
            let mut chunks = series.samples.chunks()?;
            // A series that had the added value has become one with that which lacked the label.
            if !chunks.is_sorted_by(|earlier, later| earlier.max_time < later.min_time) {
                let mut samples = SampleBuffer::default();
                series.samples.read(TimeRange::ALL, &mut samples)?;
                chunks = encode_samples(&samples);
            }
            writer.add_series(&series.labels, &chunks)?;
        }
    }
    ensure!(set.warnings().is_empty(), "{}", set.warnings().join("; "));
    ensure!(writer.finish()?.is_some(), "all its samples are deleted");
    Ok(Some(folder.join(id.to_string())))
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
