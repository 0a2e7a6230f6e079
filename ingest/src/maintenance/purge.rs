//! The steps by which a purge erases its data from a node's blocks, after the samples are deleted.

use super::{
    rewrite::{rewrite_with, successor, write},
    snapshot::SNAPSHOTS_DIR,
};
use crate::{
    commit::delete::selected,
    settings::EMBEDDED_LEFT_FILE,
    state::{
        Core,
        local_blocks::{Local, LocalBlock, UPLOADED_AS_HINT, Upload, tenant_of},
        new_ulid,
    },
    wal::tombstones::Deletion,
};
use model::{metadata::Families, time::TimeRange};
use std::{
    collections::BTreeSet,
    error::Error,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::{
    block::{
        Block, BlockMeta,
        extras::{MetadataSet, content_span, holding_exemplars},
    },
    file::if_exists,
};
use ulid::Ulid;

/// What a purge erases.
pub(super) struct Purge {
    pub(super) deletion: Deletion,
    pub(super) families: Families,
}

impl Purge {
    /// Whether the block has metadata of the purged families, or its metadata is damaged.
    fn may_describe(&self, block: &Block) -> bool {
        let mut set = MetadataSet::default();
        let is_intact = (block.find_metadata(None, &mut set)).is_ok_and(|warnings| warnings.is_empty());
        !is_intact || set.into_entries().iter().any(|one| self.families.contains(&one.family))
    }

    /// Returns the local blocks that must be replaced, uploaded or not.
    pub(super) fn local_blocks(&self, core: &Core) -> Result<Vec<Arc<LocalBlock>>, String> {
        let (range, mut blocks) = (holding_exemplars(self.deletion.range), Vec::new());
        for local in core.blocks.of(&self.deletion.tenant, TimeRange::ALL) {
            let open = || {
                local
                    .block
                    .open()
                    .map_err(|error| format!("block {}: {error}", local.ulid))
            };
            let has_samples = local.range().overlaps(range) && local.block.has_tombstones();
            if has_samples || (!self.families.is_empty() && self.may_describe(&open()?)) {
                blocks.push(local);
            }
        }
        Ok(blocks)
    }

    /// Returns the blocks whose upload may have begun and will never be completed: those of `replaced` that are not
    /// uploaded, and those that an earlier deletion has replaced.
    pub(super) fn uploads(&self, core: &Core, replaced: &[Arc<LocalBlock>]) -> BTreeSet<Ulid> {
        let waiting = replaced.iter().filter(|local| local.state().shipped().is_none());
        let mut uploads = BTreeSet::from_iter(waiting.map(|local| local.ulid));
        for local in core.blocks.of(&self.deletion.tenant, TimeRange::ALL) {
            let parents = local.block.meta().parents.iter();
            uploads.extend(parents.filter(|parent| **parent != local.bucket_id()));
        }
        uploads
    }

    /// Removes what the next checkpoint would save besides the series.
    pub(super) fn erase_in_memory(&self, core: &Core) {
        let Deletion {
            tenant,
            selectors,
            range,
        } = &self.deletion;
        core.series_admission.partial.purge(tenant, selectors, *range);
        let id = core.head.index.read().tenant_id(tenant);
        if let Some(id) = id {
            core.extras.lock().delete_metadata(id, &self.families);
        }
    }

    /// Rewrites `blocks`. Skips and returns the uploaded ones that are `superseded` or `bucket_only`, whose local copies
    /// are to be deleted instead.
    ///
    /// If a block is in `in_bucket`, its rewritten version is served locally in its place and is not uploaded. A second
    /// upload would have no link to the downsampled data made from the first, and would look like backfill.
    pub(super) fn rewrite_local(
        &self,
        core: &Core,
        blocks: Vec<Arc<LocalBlock>>,
        in_bucket: &BTreeSet<Ulid>,
    ) -> Result<Vec<Arc<LocalBlock>>, String> {
        let (superseded, current): (Vec<_>, Vec<_>) = blocks.into_iter().partition(|local| {
            let state = local.state();
            state.shipped().is_some() && (state.is_superseded() || state.is_bucket_only())
        });
        let mut has_stand_ins = false;
        for local in current {
            let id = local.bucket_id();
            let stands_in = local.state().stands_in() || in_bucket.contains(&id);
            let hint = stands_in.then(|| format!("{UPLOADED_AS_HINT}{id}"));
            rewrite_with(core, &local, hint, &self.families)?;
            has_stand_ins |= stands_in;
            let blocks = core.blocks.of(&local.tenant, local.range());
            for successor in blocks
                .iter()
                .filter(|new| new.block.meta().parents.contains(&local.ulid))
            {
                successor.change(|state| match stands_in {
                    true => state.change_shipped(|shipped| shipped.local = Local::Rewrite),
                    false => state.upload = Upload::NotStarted,
                });
            }
        }
        if has_stand_ins {
            core.blocks.save_shipped().map_err(|error| error.to_string())?;
        }
        Ok(superseded)
    }

    /// Rewrites the blocks of snapshots. Returns the blocks that may still hold the data, relative to the data
    /// directory. Those in quarantine or in an abandoned embedded bucket may be the only copy of other samples.
    pub(super) fn erase_copies(&self, core: &Core) -> io::Result<Vec<PathBuf>> {
        let (fs, root) = (&*core.env.fs, &core.settings.dir);
        let folders = |dir: &Path| {
            let entries = if_exists(fs.list(dir))?.unwrap_or_default().into_iter();
            io::Result::Ok(Vec::from_iter(
                entries.filter(|entry| entry.is_dir).map(|entry| dir.join(entry.name)),
            ))
        };
        let mut left = folders(core.blocks.quarantine.dir())?;
        if fs.size(&root.join(EMBEDDED_LEFT_FILE)).is_ok() {
            let is_block = |dir: &PathBuf| {
                dir.file_name()
                    .is_some_and(|name| name.to_string_lossy().parse::<Ulid>().is_ok())
            };
            left.extend(folders(&root.join("bucket"))?.into_iter().filter(is_block));
        }
        left.retain(|dir| self.may_be_in(core, dir));
        for snapshot in folders(&root.join(SNAPSHOTS_DIR))? {
            for dir in folders(&snapshot)?.into_iter().filter(|dir| self.may_be_in(core, dir)) {
                if let Err(error) = self.rewrite_copy(core, &snapshot, &dir) {
                    tracing::error!(block = %dir.display(), %error, "cannot purge a block of a snapshot");
                    left.push(dir);
                }
            }
        }
        let relative = |dir: &PathBuf| dir.strip_prefix(root).unwrap_or(dir).to_owned();
        Ok(left.iter().map(relative).collect())
    }

    /// Whether the block in `dir` has purged data, or cannot be read well enough to tell.
    fn may_be_in(&self, core: &Core, dir: &Path) -> bool {
        let Ok(meta) = BlockMeta::read(&*core.env.fs, dir) else {
            return true;
        };
        let is_in_range = content_span(&meta).overlaps(self.deletion.range);
        let is_foreign = tenant_of(&meta).is_some_and(|tenant| tenant != self.deletion.tenant);
        if is_foreign || (!is_in_range && self.families.is_empty()) {
            return false;
        }
        let Ok(block) = Block::open(&*core.env.fs, dir) else {
            return true;
        };
        // A tombstone hides an exemplar from the search.
        let is_hidden = block.has_exemplars() && !block.tombstones().is_empty();
        let has_series = || is_hidden || !selected(&block, &self.deletion).is_ok_and(|(ids, _)| ids.is_empty());
        (is_in_range && has_series()) || (!self.families.is_empty() && self.may_describe(&block))
    }

    /// Replaces the block in `dir` with a new one in `folder`.
    fn rewrite_copy(&self, core: &Core, folder: &Path, dir: &Path) -> Result<(), Box<dyn Error>> {
        let fs = &*core.env.fs;
        let block = Block::open(fs, dir)?;
        let ((ids, range), mut tombstones) = (selected(&block, &self.deletion)?, (*block.tombstones()).clone());
        ids.into_iter().for_each(|id| tombstones.add(id, range));
        block.set_tombstones(fs, dir, tombstones)?;
        write(
            core,
            folder,
            &[&block],
            successor(block.meta(), new_ulid(core)),
            &self.families,
        )?;
        fs.remove_dir(dir)?;
        Ok(fs.sync_dir(folder)?)
    }
}
