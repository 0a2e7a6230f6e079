//! Replaces damaged or incomplete blocks by merging them with other copies of their samples. Repairs and restores both
//! use this.

use super::{
    background::in_background,
    catalog::LiveBlock,
    deletions::Coverage,
    error::CompactError,
    fill::Mending,
    input::{Filter, Input, LocalBlock},
    job::{JobRun, Scratch, copy_mark},
    losses::{add_loss, inherited_losses, whole_uploads},
    manual::BlockEditor,
    plan::{Candidate, Job, Kind},
    replicas::ReplicaHistory,
    revision::is_manual_revision,
};
use crate::{
    block::{BlockMeta, INDEX_FILE, Loss, META_FILE},
    bucket::{
        NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE, NoCompactMark, NoDownsampleMark,
        download_block, read_mark, write_mark,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};
use tracing_mutex::parkinglot::Mutex;
use ulid::Ulid;

/// The `reason` of the marks that keep a block with lost samples from replacing its downsampled blocks.
const LOSS_REASON: &str = "lost-samples";

/// A block of another bucket that supplies missing samples.
pub(super) struct Fill<'a> {
    pub(super) from: &'a BlockEditor,
    pub(super) block: &'a LiveBlock<'a>,
    pub(super) filter: Filter,
}

/// What happens if some samples are unreadable in all inputs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnLoss {
    Refuse,
    Record,
    Accept,
}

pub(super) struct Mend<'a> {
    pub(super) editor: &'a BlockEditor,
    pub(super) live: &'a BTreeMap<Ulid, LiveBlock<'a>>,
    /// The blocks to replace. Their values take precedence.
    pub(super) own: Vec<&'a LiveBlock<'a>>,
    /// Whether one of them is damaged.
    pub(super) is_damaged: bool,
    /// Whether the blocks after the first are other ring members' copies of it.
    pub(super) has_peers: bool,
    pub(super) fills: Vec<Fill<'a>>,
    pub(super) on_loss: OnLoss,
    pub(super) dry_run: bool,
}

#[derive(Default)]
pub(super) struct Mended {
    /// The new block; `None` if it would have been no better than the blocks to replace.
    pub(super) meta: Option<BlockMeta>,
    /// The number of samples or windows that came from the fills.
    pub(super) added: u64,
    pub(super) damaged_fills: Vec<Ulid>,
}

/// Whether two blocks give their series the same labels. They do not if only one is a merge of HA replicas.
pub(super) fn are_comparable(a: &LiveBlock<'_>, b: &LiveBlock<'_>) -> bool {
    let is_merged = |block: &LiveBlock<'_>| !ReplicaHistory::of(block.meta).preferred.is_empty();
    (&a.tenant, &a.visible, is_merged(a)) == (&b.tenant, &b.visible, is_merged(b))
}

fn refuse<T>(reason: impl Into<String>) -> Result<T, CompactError> {
    Err(CompactError::Refused(reason.into()))
}

impl Mend<'_> {
    pub(super) async fn run(self) -> Result<Mended, CompactError> {
        let (editor, env) = (self.editor, &self.editor.env);
        let Some(deletions) = &editor.catalog.deletions else {
            return refuse("the bucket's deletion requests cannot be read");
        };
        let blocks = self.blocks()?;
        let inputs = BTreeMap::from_iter(blocks.iter().map(|block| (block.meta.ulid, (*block).clone())));
        let candidates = Vec::from_iter(blocks.iter().map(|block| &block.candidate));
        // The first job, over all inputs, describes the result. The second replaces this bucket's blocks with that
        // result.
        let jobs = [
            Job::new(Kind::Rewrite, &candidates),
            Job::new(Kind::Merge, &candidates[..self.own.len()]),
        ];
        let [whole, own] = [0, 1].map(|number| JobRun {
            deletions,
            salvage: true,
            ..editor.job_run(&jobs[number], &inputs, false)
        });
        let scratch = Scratch::new(env, &editor.settings);
        let mut build = whole.prepare(&scratch, &own.list(&own.job.inputs).await?).await?;
        for Fill { from, block, filter } in &self.fills {
            let ulid = block.meta.ulid;
            let dir = scratch.dir.join("fills").join(ulid.to_string());
            download_block(&*from.store, env, &from.catalog.blocks[&ulid].listing, &dir).await?;
            build.inputs.push(LocalBlock {
                dir,
                meta: block.meta.clone(),
                visible: block.visible.clone(),
                filter: filter.clone(),
            });
        }
        let (locals, own_count) = (build.inputs.clone(), self.own.len());
        let write = move || {
            let mut mending = Mending::default();
            for (number, mut block) in std::mem::take(&mut build.inputs).into_iter().enumerate() {
                let opened = Input::open(&*build.fs, &block);
                match opened.and_then(|input| Ok(input.outside_chunks(&input.readable_ids(|_| Ok(()))?)?)) {
                    Ok(outside) => {
                        // Old Prometheus releases wrote such chunks. The block grows to keep them.
                        for chunk in outside {
                            for meta in [&mut block.meta, &mut build.meta] {
                                meta.min_time = meta.min_time.min(chunk.min);
                                meta.max_time = meta.max_time.max(chunk.max.saturating_add(1));
                            }
                        }
                        mending.first_fill += usize::from(number < own_count);
                        build.inputs.push(block);
                    }
                    Err(CompactError::Local(error)) if error.kind() != io::ErrorKind::NotFound => {
                        return Err(error.into());
                    }
                    Err(_) => mending.note_damage(&block, None),
                }
            }
            let mending = Arc::clone(build.mending.insert(Arc::new(Mutex::new(mending))));
            let written = build.run()?;
            Ok((written, std::mem::take(&mut *mending.lock())))
        };
        let (written, mending) = in_background(env, write).await?;
        let damaged_fills = locals[own_count..]
            .iter()
            .filter(|block| mending.dropped.contains_key(&block.dir));
        let mut mended = Mended {
            meta: None,
            added: mending.added,
            damaged_fills: damaged_fills.map(|block| block.meta.ulid).collect(),
        };
        let Some(mut meta) = written else { return Ok(mended) };
        let (before, losses) = (
            inherited_losses(self.own.iter().map(|block| block.meta)),
            self.losses(locals, &mending, &meta)?,
        );
        if mended.added == 0 && !self.is_damaged && before.iter().all(|loss| losses.contains(loss)) {
            return Ok(mended);
        }
        meta.set_losses(&losses);
        let keeps_windows = self.keeps_windows(&candidates, &losses)?;
        if !self.dry_run {
            let dir = scratch.dir.join(meta.ulid.to_string());
            crate::file::replace(&*env.fs, &dir.join(META_FILE), &meta.to_json())?;
            self.write_marks(meta.ulid, keeps_windows).await?;
            own.upload(meta.ulid, dir).await?;
            own.retire_inputs(Some(&meta)).await?;
        }
        mended.meta = Some(meta);
        Ok(mended)
    }

    /// The distinct inputs, with those to replace first. Fails if they must not be merged.
    fn blocks(&self) -> Result<Vec<&LiveBlock<'_>>, CompactError> {
        let mut blocks = Vec::from_iter(self.own.iter().copied().chain(self.fills.iter().map(|fill| fill.block)));
        if let Some(other) = blocks.iter().find(|other| !are_comparable(blocks[0], other)) {
            let (first, other) = (blocks[0].meta.ulid, other.meta.ulid);
            return refuse(format!(
                "blocks {first} and {other} have different labels, as after a merge of HA replicas; use a newer backup, \
                 or restore into an empty bucket"
            ));
        }
        if !Coverage::allows_merge(self.own.iter().map(|block| &block.candidate.coverage)) {
            return refuse("a deletion covers only some of the blocks; repeat this once it is final");
        }
        if self
            .own
            .iter()
            .any(|block| block.candidate.no_query != blocks[0].candidate.no_query)
        {
            return refuse("only some of the blocks have a no-query mark");
        }
        let mut seen = BTreeSet::new();
        blocks.retain(|block| seen.insert(block.meta.ulid));
        Ok(blocks)
    }

    /// The losses that remain in `result`.
    fn losses(
        &self,
        mut inputs: Vec<LocalBlock>,
        mending: &Mending,
        result: &BlockMeta,
    ) -> Result<Vec<Loss>, CompactError> {
        for block in inputs.iter_mut().filter(|block| block.filter.only.is_some()) {
            let range = block.meta.range();
            add_loss(&mut block.meta, Ulid::nil(), range, true);
        }
        // A restore may have added samples to a damaged block, so a copy that predates the restore does not cover the
        // loss.
        let damaged = self
            .own
            .iter()
            .zip(&inputs)
            .filter(|(_, local)| mending.dropped.contains_key(&local.dir));
        let changes = damaged.flat_map(|(block, _)| block.candidate.sources.iter().copied());
        let changes = Vec::from_iter(changes.filter(is_manual_revision));
        for (fill, local) in self.fills.iter().zip(&mut inputs[self.own.len()..]) {
            if changes.iter().any(|id| fill.block.candidate.misses(id)) {
                add_loss(&mut local.meta, Ulid::nil(), fill.block.meta.range(), true);
            }
        }
        let earlier = inherited_losses(inputs.iter().map(|block| &block.meta));
        if self.is_made_up_for(&inputs, mending, result) {
            return Ok(earlier);
        }
        for block in &mut inputs {
            if let Some(range) = mending.dropped.get(&block.dir) {
                let id = block.meta.ulid;
                add_loss(&mut block.meta, id, *range, self.on_loss == OnLoss::Accept);
            }
        }
        let losses = inherited_losses(inputs.iter().map(|block| &block.meta));
        match self.on_loss == OnLoss::Refuse && losses != earlier {
            true => refuse("some samples have no intact copy"),
            false => Ok(losses),
        }
    }

    /// Whether the content proves that `result` has all samples that were unreadable in the first block, even if no
    /// intact input lists that block's sources.
    fn is_made_up_for(&self, inputs: &[LocalBlock], mending: &Mending, result: &BlockMeta) -> bool {
        let Some((first, others)) = self.own.split_first() else {
            return false;
        };
        if self.has_peers {
            // Equal counts alone prove nothing, because members hold different series.
            let index = |meta: &BlockMeta| meta.data_files().find(|file| file.rel_path == INDEX_FILE)?.checksum();
            let is_twin = |peer: &&LiveBlock<'_>| {
                peer.meta.stats == first.meta.stats
                    && index(first.meta).is_some_and(|own| index(peer.meta) == Some(own))
            };
            let is_filled = !mending.has_holes && mending.accounted >= first.meta.stats.num_samples;
            return mending.dropped.keys().eq([&inputs[0].dir]) && (is_filled || others.iter().any(is_twin));
        }
        // If the copies can hold only samples that the block had, then reaching its original sample count proves that
        // nothing is missing.
        let is_subset = |fill: &Fill<'_>| {
            let copy = &fill.block.candidate;
            copy.is_within(&first.candidate)
                && !first.candidate.is_revised_since(copy)
                && (copy.resolution == 0 || first.candidate.is_within(copy))
        };
        others.is_empty()
            && self.fills.iter().all(is_subset)
            && result.stats.num_samples == first.meta.stats.num_samples
    }

    /// Whether downsampled blocks have samples that the result lacks, so that they must never be rebuilt from it.
    fn keeps_windows(&self, inputs: &[&Candidate], losses: &[Loss]) -> Result<bool, CompactError> {
        let coarser = self
            .live
            .values()
            .filter(|block| !losses.is_empty() && block.meta.resolution() > inputs[0].resolution);
        let whole = BTreeSet::from_iter(coarser.flat_map(|block| whole_uploads(block.meta)));
        let keeps_windows = losses.iter().any(|loss| !loss.uploads.is_disjoint(&whole));
        let is_downsampled = inputs
            .iter()
            .flat_map(|block| block.uploads())
            .all(|id| whole.contains(id));
        if keeps_windows && !is_downsampled && self.is_damaged && self.on_loss != OnLoss::Accept {
            return refuse(
                "only part of the block is downsampled, and to keep those windows the rest never would be; \
                 `verify --repair --accept-loss` agrees to that",
            );
        }
        // The restore may not have copied the downsampled blocks from the backup yet.
        let kept = self.fills.iter().filter(|fill| fill.block.candidate.keeps_windows);
        let mut kept = kept
            .flat_map(|fill| fill.block.meta.losses())
            .filter(|loss| !loss.block.is_nil());
        Ok(keeps_windows || kept.any(|kept| losses.iter().any(|loss| loss.block == kept.block)))
    }

    /// Gives the new block the operator's marks of the blocks that it replaces.
    async fn write_marks(&self, id: Ulid, keeps_windows: bool) -> Result<(), CompactError> {
        let (store, now) = (&*self.editor.store, self.editor.env.clock.now() / 1000);
        let mut origins = Vec::from_iter(self.own.iter().map(|block| (store, &block.candidate)));
        if origins.is_empty() {
            origins.extend(self.fills.iter().map(|fill| (&*fill.from.store, &fill.block.candidate)));
        }
        for (from, block) in origins {
            let mark = read_mark::<NoDownsampleMark>(from, block.ulid).await?;
            let is_manual = mark.is_none_or(|mark| mark.reason != LOSS_REASON);
            for (name, is_set) in [
                (
                    NO_COMPACT_MARK_FILE,
                    is_manual && block.no_compact && !block.quarantined,
                ),
                (NO_DOWNSAMPLE_MARK_FILE, is_manual && block.no_downsample),
                (NO_QUERY_MARK_FILE, block.no_query),
            ] {
                if is_set {
                    copy_mark((from, store), block.ulid, id, name).await?;
                }
            }
        }
        if keeps_windows {
            let why = "the downsampled blocks have samples that this block has lost";
            write_mark(store, id, &NoCompactMark::new(id, LOSS_REASON, why, now)).await?;
            write_mark(store, id, &NoDownsampleMark::new(id, LOSS_REASON, why, now)).await?;
        }
        Ok(())
    }
}
