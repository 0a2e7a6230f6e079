//! Operations on single blocks that an operator asks for: rewriting, deep verification and repair.

use super::{
    background::in_background,
    build::{Relabel, read_all},
    catalog::{Catalog, LiveBlock, file_problems},
    error::CompactError,
    impact::{Edit, Impact},
    input::{Filter, Input, LocalBlock},
    job::{JobRun, Outcome, Scratch, quarantine},
    plan::{Candidate, Job, Kind, Lineage, final_at},
    reason::{PARENTS_RESTORED, SUPERSEDED, details},
    recovery::unmark,
    series::check_chunk,
    settings::CompactorSettings,
};
use crate::{
    block::{BlockFormat, BlockMeta, META_FILE, is_index_file},
    bucket::{
        BlockDeletions, BlockListing, BucketError, DeletionRequest, NO_COMPACT_MARK_FILE, ObjectStore, block_object,
        delete_object, download_block, list_block, mark_for_deletion,
    },
    chunk::sample_count,
};
use model::{
    env::{Env, Fs},
    label::Labels,
    matcher::Matcher,
    time::TimeRange,
};
use std::{collections::BTreeMap, path::Path, sync::Arc};
use ulid::Ulid;

/// How the selectors of a [`Rewrite`] are interpreted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Semantics {
    /// As in a query: selectors see external labels, and a missing label counts as empty. Relabelling is applied after
    /// the deletions.
    #[default]
    Query,
    /// As in Thanos's `rewrite`: selectors see the series labels after relabelling, and a missing label matches
    /// nothing.
    Thanos,
}

/// The changes to make to a block.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Rewrite {
    /// Selectors, each with the interval that it deletes.
    pub deletions: Vec<(Vec<Matcher>, TimeRange)>,
    /// A function that changes each series' labels or drops the series.
    pub relabel: Option<Relabel>,
    /// Whether to compute the result without changing the bucket.
    pub dry_run: bool,
    /// The rules by which the selectors match.
    pub semantics: Semantics,
}

/// How a block was repaired.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Repair {
    /// The block's parents were intact and have been restored. The value is the number of parents.
    Restored(usize),
    /// The block was rewritten without its damaged series and chunks.
    Salvaged(Outcome),
    /// The block was downsampled from intact blocks, and has been marked for deletion so that the compactor rebuilds
    /// it.
    Discarded,
}

/// A block that is not in the wanted format.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Conversion {
    /// The block's ID.
    pub ulid: Ulid,
    /// Milliseconds between samples; 0 for raw data.
    pub resolution: i64,
    /// The size of the block's objects.
    pub bytes: u64,
    /// Whether the block is old enough for the format.
    pub is_due: bool,
}

/// Rewrites, converts, verifies and repairs blocks. It knows only the blocks that the bucket had when it was opened.
pub struct BlockEditor {
    env: Env,
    store: Arc<dyn ObjectStore>,
    settings: CompactorSettings,
    catalog: Catalog,
}

impl BlockEditor {
    /// Scans the bucket. `work_dir` is created, and the caller removes it.
    pub async fn open(env: Env, store: Arc<dyn ObjectStore>, work_dir: &Path) -> Result<Self, CompactError> {
        let mut catalog = Catalog::default();
        catalog.scan(&*store, env.clock.now()).await?;
        env.fs.create_dir(work_dir)?;
        Ok(Self {
            env,
            store,
            settings: CompactorSettings::new(work_dir),
            catalog,
        })
    }

    /// Replaces a block with a changed copy, and marks it for deletion.
    pub async fn rewrite(&self, ulid: Ulid, rewrite: &Rewrite) -> Result<Outcome, CompactError> {
        self.replace(ulid, rewrite, false).await
    }

    /// Lists the blocks without a deletion mark that are not known to have `format`. Fails if the list may be incomplete.
    pub fn conversions(&self, format: BlockFormat) -> Result<Vec<Conversion>, CompactError> {
        if let Some(error) = self.catalog.errors.first() {
            return Err(BucketError::invalid(&"the bucket".into(), error.to_string()).into());
        }
        let complete = self
            .catalog
            .blocks
            .values()
            .filter(|stored| stored.marked_at.is_none() && stored.meta.is_some());
        let others = complete.filter(|stored| stored.valid_meta().is_none_or(|meta| meta.format() != format));
        let is_over = |meta: &BlockMeta| final_at(meta.max_time) <= self.catalog.scanned_at;
        Ok(others
            .map(|stored| Conversion {
                ulid: stored.listing.ulid,
                resolution: stored.valid_meta().map_or(0, BlockMeta::resolution),
                bytes: stored.listing.files.values().sum(),
                is_due: format == BlockFormat::Thanos || stored.valid_meta().is_none_or(is_over),
            })
            .collect())
    }

    /// Replaces a block with one that has the same samples in `format`. Returns the size of the new block. A block that
    /// another already supersedes is only marked for deletion, because a new copy could bring back deleted samples.
    pub async fn convert(&self, ulid: Ulid, format: BlockFormat, dry_run: bool) -> Result<u64, CompactError> {
        let live = self.catalog.live_blocks(&self.settings);
        let block = find(&live, ulid)?;
        if live
            .values()
            .any(|other| other.candidate.supersedes(&block.candidate) && other.stream(&[]) == block.stream(&[]))
        {
            if !dry_run {
                mark_for_deletion(
                    &*self.store,
                    ulid,
                    &details(SUPERSEDED, &[], false),
                    self.env.clock.now() / 1000,
                )
                .await?;
            }
            return Ok(0);
        }
        let job = Job {
            format,
            ..Job::new(Kind::Convert, &[&block.candidate])
        };
        let Outcome::Written(meta) = Box::pin(self.job_run(&job, &live, dry_run).run()).await? else {
            return Ok(0);
        };
        let files = meta.thanos.iter().flat_map(|thanos| &thanos.files);
        Ok(files.map(|file| file.size_bytes).sum::<u64>() + meta.to_json().len() as u64)
    }

    /// Reports the data that [`Self::rewrite`] would remove and relabel.
    pub async fn impact(&self, ulid: Ulid, rewrite: &Rewrite) -> Result<Impact, CompactError> {
        let live = self.catalog.live_blocks(&self.settings);
        let (block, dir) = (find(&live, ulid)?, &self.settings.work_dir);
        let edit = self.edit(block, rewrite, rewrite.semantics, rewrite.semantics == Semantics::Query)?;
        measure(
            &self.env,
            &*self.store,
            dir,
            &self.catalog.blocks[&ulid].listing,
            block.meta,
            edit,
        )
        .await
    }

    /// Finds a series for which the two `Semantics` give different results, because of a missing label or the order of
    /// relabelling.
    pub async fn ambiguous_series(&self, ulid: Ulid, rewrite: &Rewrite) -> Result<Option<Labels>, CompactError> {
        let mut matchers = rewrite.deletions.iter().flat_map(|(selector, _)| selector);
        if !matchers.any(|matcher| matcher.matches_empty() || rewrite.relabel.is_some()) {
            return Ok(None);
        }
        let live = self.catalog.live_blocks(&self.settings);
        let block = find(&live, ulid)?;
        let query = self.edit(block, rewrite, Semantics::Query, true)?;
        let thanos = self.edit(block, rewrite, Semantics::Thanos, true)?;
        let (scratch, mut listing) = (
            Scratch::new(&self.env, &self.settings),
            self.catalog.blocks[&ulid].listing.clone(),
        );
        listing.files.retain(|name, _| is_index_file(name));
        download_block(&*self.store, &self.env, &listing, &scratch.dir).await?;
        let (fs, local) = (
            Arc::clone(&self.env.fs),
            LocalBlock::unfiltered(scratch.dir.clone(), block.meta.clone()),
        );
        in_background(&self.env, move || query.difference(&thanos, &*fs, &local)).await
    }

    /// Lists the downsampled blocks that contain samples of a block, each with whether the compactor will propagate a
    /// rewrite to it. `is_emptied` is whether the rewrite removes all samples.
    pub fn downsampled(&self, ulid: Ulid, is_emptied: bool) -> Vec<(Ulid, bool)> {
        let live = self.catalog.live_blocks(&self.settings);
        let Some(block) = live.get(&ulid).map(|block| &block.candidate) else {
            return Vec::new();
        };
        let lineage = lineage(&live);
        let follows = |coarse: &Candidate| match is_emptied {
            true => coarse.is_within(block),
            false if block.no_downsample || block.no_query => false,
            false => coarse.is_within(block) || (!coarse.no_compact && lineage.can_replace_range(block, coarse)),
        };
        let coarser = lineage
            .relatives(block)
            .filter(|other| other.resolution > block.resolution);
        coarser.map(|coarse| (coarse.ulid, follows(coarse))).collect()
    }

    /// Lists the other blocks of the compaction group that may contain this block's samples and that a rewrite does not
    /// change: overlapping copies and finer resolutions. Fails if the block cannot be rewritten.
    pub fn copies(&self, ulid: Ulid) -> Result<Vec<Ulid>, CompactError> {
        let live = self.catalog.live_blocks(&self.settings);
        let block = find(&live, ulid)?;
        let stream = block.stream(&[]);
        let is_copy = |other: &&LiveBlock<'_>| {
            other.meta.ulid != ulid
                && other.meta.resolution() <= block.meta.resolution()
                && other.meta.range().overlaps(block.meta.range())
                && other.stream(&[]) == stream
        };
        Ok(live.values().filter(is_copy).map(|other| other.meta.ulid).collect())
    }

    /// Removes the deletion mark of a block.
    pub async fn restore(&self, ulid: Ulid) -> Result<(), CompactError> {
        Ok(unmark(&*self.store, ulid).await?)
    }

    /// Downloads a block and decodes every sample. Fails with [`CompactError::Damaged`] if that is impossible.
    pub async fn verify(&self, listing: &BlockListing) -> Result<(), CompactError> {
        let scratch = Scratch::new(&self.env, &self.settings);
        download_block(&*self.store, &self.env, listing, &scratch.dir).await?;
        let (fs, dir, ulid) = (Arc::clone(&self.env.fs), scratch.dir.clone(), listing.ulid);
        let verify = move || {
            let meta = BlockMeta::from_json(&fs.read(&dir.join(META_FILE))?);
            verify_local(&*fs, &dir, meta.map_err(|reason| CompactError::damaged(ulid, reason))?)
        };
        in_background(&self.env, verify).await.map(drop)
    }

    /// Lifts the quarantine of a block that has been verified. Returns whether it was quarantined.
    pub async fn release(&self, ulid: Ulid) -> Result<bool, CompactError> {
        let is_quarantined = self
            .catalog
            .blocks
            .get(&ulid)
            .is_some_and(|stored| stored.quarantine.is_some());
        if is_quarantined {
            delete_object(&*self.store, &block_object(ulid, NO_COMPACT_MARK_FILE)).await?;
        }
        Ok(is_quarantined)
    }

    /// Replaces a damaged block, without loss if its parents still exist.
    pub async fn repair(&self, ulid: Ulid) -> Result<Repair, CompactError> {
        let live = self.catalog.live_blocks(&self.settings);
        let (block, lineage) = (&find(&live, ulid)?.candidate, lineage(&live));
        let now = self.env.clock.now();
        for origin in [0, crate::chunk::aggregate::RESOLUTION_5M]
            .into_iter()
            .filter(|finer| *finer < block.resolution)
        {
            let origins: Vec<_> = lineage
                .relatives(block)
                .filter(|other| other.resolution == origin)
                .collect();
            let is_usable = origins.iter().all(|other| !other.no_downsample) && lineage.is_held_at(block, origin);
            if is_usable
                && self
                    .are_intact(origins.iter().map(|other| other.ulid).collect())
                    .await?
            {
                quarantine(&*self.store, ulid, "to be downsampled again", now).await?;
                mark_for_deletion(&*self.store, ulid, "damaged; to be downsampled again", now / 1000).await?;
                return Ok(Repair::Discarded);
            }
        }
        let Some(parents) = self.intact_parents(ulid).await? else {
            return self
                .replace(ulid, &Rewrite::default(), true)
                .await
                .map(Repair::Salvaged);
        };
        // Quarantine the block first. It then supersedes nothing, so a running compactor does not mark the restored
        // parents for deletion again.
        quarantine(&*self.store, ulid, "being restored from its parents", now).await?;
        for parent in &parents {
            unmark(&*self.store, *parent).await?;
        }
        mark_for_deletion(&*self.store, ulid, PARENTS_RESTORED, now / 1000).await?;
        Ok(Repair::Restored(parents.len()))
    }

    /// Returns the blocks that `ulid` replaced, if all of them are still in the bucket and readable.
    async fn intact_parents(&self, ulid: Ulid) -> Result<Option<Vec<Ulid>>, CompactError> {
        let meta_of = |ulid| self.catalog.blocks.get(&ulid)?.valid_meta();
        let Some(meta) = meta_of(ulid) else { return Ok(None) };
        let parents: Vec<Ulid> = meta.compaction.parents.iter().map(|parent| parent.ulid).collect();
        let is_input = |parent: &Ulid| meta_of(*parent).is_some_and(|parent| parent.resolution() == meta.resolution());
        let is_restorable = !parents.is_empty() && parents.iter().all(is_input);
        Ok((is_restorable && self.are_intact(parents.clone()).await?).then_some(parents))
    }

    async fn are_intact(&self, blocks: Vec<Ulid>) -> Result<bool, CompactError> {
        for ulid in blocks {
            let listing = list_block(&*self.store, ulid).await?;
            let meta = self.catalog.blocks.get(&ulid).and_then(|stored| stored.valid_meta());
            if !meta.is_some_and(|meta| listing.is_complete() && file_problems(&listing, meta).is_empty()) {
                return Ok(false);
            }
            match self.verify(&listing).await {
                Err(CompactError::Damaged { .. }) => return Ok(false),
                verified => verified?,
            }
        }
        Ok(true)
    }

    /// Converts the deletions of `rewrite` into deletion requests that apply only to `block`.
    fn requests(
        &self,
        block: &LiveBlock<'_>,
        rewrite: &Rewrite,
        semantics: Semantics,
        sees_external: bool,
    ) -> Vec<Arc<DeletionRequest>> {
        let request = |(selector, range): &(Vec<Matcher>, TimeRange)| {
            let present = selector
                .iter()
                .filter(|matcher| semantics == Semantics::Thanos && matcher.matches_empty());
            let present = present.map(|matcher| Matcher::not_equal(&matcher.name, ""));
            let selector: Vec<Matcher> = selector.iter().cloned().chain(present).collect();
            let id = Ulid::from_parts(self.env.clock.now().unsigned_abs(), self.env.rng.next_u64().into());
            let mut request = DeletionRequest::new(id, &self.settings.default_tenant, &[selector], *range);
            let visible = block.visible.iter().filter(|_| sees_external);
            request.cover(block.meta, visible.map(|(name, _)| name.to_owned()).collect());
            Arc::new(request)
        };
        let deletions = rewrite.deletions.iter().filter(|(_, range)| !range.is_empty());
        deletions.map(request).collect()
    }

    fn edit(
        &self,
        block: &LiveBlock<'_>,
        rewrite: &Rewrite,
        semantics: Semantics,
        sees_external: bool,
    ) -> Result<Edit, BucketError> {
        let requests = self.requests(block, rewrite, semantics, sees_external);
        let mut edit = Edit {
            relabel: rewrite.relabel.clone(),
            ..Edit::default()
        };
        let filter = if semantics == Semantics::Thanos {
            &mut edit.after
        } else {
            &mut edit.before
        };
        filter.deletions = BlockDeletions::new(&requests, block.meta)?;
        Ok(edit)
    }

    async fn replace(&self, ulid: Ulid, rewrite: &Rewrite, salvage: bool) -> Result<Outcome, CompactError> {
        let invalid = |reason: &str| BucketError::invalid(&block_object(ulid, META_FILE), reason);
        let live = self.catalog.live_blocks(&self.settings);
        let (block, lineage) = (find(&live, ulid)?, lineage(&live));
        let deletions = self.catalog.deletions.clone();
        let mut deletions = deletions.ok_or_else(|| invalid("the bucket's deletion requests cannot be read"))?;
        if let Some(id) = self
            .catalog
            .held
            .pending_for(block.meta)
            .filter(|_| rewrite.relabel.is_some())
        {
            let reason = format!("relabelling would undo deletion {id}; cancel it, or wait until it is final");
            return Err(invalid(&reason).into());
        }
        let (semantics, mut after_relabel) = (rewrite.semantics, Filter::default());
        match semantics {
            Semantics::Thanos if rewrite.relabel.is_some() => {
                after_relabel = self.edit(block, rewrite, semantics, false)?.after
            }
            _ => deletions.extend(self.requests(block, rewrite, semantics, semantics == Semantics::Query)),
        }
        let own = &block.candidate;
        let contained = || lineage.relatives(own).filter(|other| other.is_within(own));
        // When repairing, also merge in the blocks that the damaged block was compacted from, if they have been
        // restored. They still have the samples that it lost.
        let live_parents =
            contained().filter(|other| salvage && own.resolution == 0 && other.resolution == 0 && other.is_usable());
        let mut job = Job::new(
            Kind::Rewrite,
            &[own].into_iter().chain(live_parents).collect::<Vec<_>>(),
        );
        // A repair keeps the downsampled blocks: if it salvages nothing, they are the only data left.
        let derived = contained().filter(|other| !salvage && other.resolution > own.resolution);
        job.replaces = derived.map(|other| other.ulid).collect();
        let run = JobRun {
            deletions: &deletions,
            relabel: rewrite.relabel.clone(),
            after_relabel,
            salvage,
            ..self.job_run(&job, &live, rewrite.dry_run)
        };
        Box::pin(run.run()).await
    }

    fn job_run<'a>(&'a self, job: &'a Job, live: &'a BTreeMap<Ulid, LiveBlock<'a>>, dry_run: bool) -> JobRun<'a> {
        JobRun {
            env: &self.env,
            store: &*self.store,
            settings: &self.settings,
            compactor: "",
            leases: None,
            job,
            catalog: &self.catalog,
            live,
            deletions: &[],
            relabel: None,
            after_relabel: Filter::default(),
            salvage: false,
            dry_run,
        }
    }
}

fn find<'a>(live: &'a BTreeMap<Ulid, LiveBlock<'a>>, ulid: Ulid) -> Result<&'a LiveBlock<'a>, BucketError> {
    let reason = "the block is missing, unreadable or marked for deletion";
    live.get(&ulid)
        .ok_or_else(|| BucketError::invalid(&block_object(ulid, META_FILE), reason))
}

fn lineage<'a>(live: &'a BTreeMap<Ulid, LiveBlock<'_>>) -> Lineage<'a> {
    Lineage::new(&live.values().map(|block| &block.candidate).collect::<Vec<_>>())
}

/// Downloads a block into `dir` and counts what `edit` would change. If the index shows that nothing changes, the
/// chunks are not downloaded.
pub(super) async fn measure(
    env: &Env,
    store: &dyn ObjectStore,
    dir: &Path,
    listing: &BlockListing,
    meta: &BlockMeta,
    edit: Edit,
) -> Result<Impact, CompactError> {
    let scratch = Scratch::new(env, &CompactorSettings::new(dir));
    let mut block = LocalBlock::unfiltered(scratch.dir.clone(), meta.clone());
    let (mut index, mut rest) = (listing.clone(), listing.clone());
    index.files.retain(|name, _| is_index_file(name));
    rest.files.retain(|name, _| !is_index_file(name));
    download_block(store, env, &index, &scratch.dir).await?;
    if edit.relabel.is_none() && edit.after.is_empty() {
        block.filter = edit.before.clone();
        let (fs, block) = (Arc::clone(&env.fs), block.clone());
        if !in_background(env, move || Input::open(&*fs, &block)?.is_affected()).await? {
            return Ok(Impact::default());
        }
    }
    download_block(store, env, &rest, &scratch.dir).await?;
    let fs = Arc::clone(&env.fs);
    in_background(env, move || edit.impact(&*fs, &block)).await
}

/// Decodes every sample of the local block in `dir`. Returns the number of series and of samples or windows.
pub fn verify_local(fs: &dyn Fs, dir: &Path, meta: BlockMeta) -> Result<(u64, u64), CompactError> {
    let block = LocalBlock::unfiltered(dir.to_owned(), meta);
    let mut samples = 0;
    let (series, _) = read_all(fs, &block, |chunk| {
        samples += sample_count(chunk.encoding, &chunk.data).map_or(0, u64::from);
        check_chunk(chunk)
    })?;
    Ok((series, samples))
}
