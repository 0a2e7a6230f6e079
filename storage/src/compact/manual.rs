//! Operations on single blocks that an operator asks for: rewriting, deep verification and repair.

use super::{
    build::{Relabel, read_all},
    catalog::Catalog,
    error::CompactError,
    input::LocalBlock,
    job::{JobRun, Outcome, Scratch, in_background, quarantine},
    plan::{Job, Kind},
    series::check_chunk,
    settings::CompactorSettings,
};
use crate::{
    block::{BlockMeta, META_FILE},
    bucket::{
        BlockListing, BucketError, DELETION_MARK_FILE, DeletionRequest, NO_COMPACT_MARK_FILE, ObjectStore,
        block_object, check_files, delete_object, download_block, list_block, mark_for_deletion,
    },
    chunk::sample_count,
};
use model::{
    env::{Env, Fs},
    matcher::Matcher,
    time::TimeRange,
};
use std::{path::Path, sync::Arc};
use ulid::Ulid;

/// What to change in a block.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Rewrite {
    /// Selectors, each with the interval that it deletes.
    pub deletions: Vec<(Vec<Matcher>, TimeRange)>,
    /// Applied to the series labels after the deletions.
    pub relabel: Option<Relabel>,
    /// Compute the result, but change nothing in the bucket.
    pub dry_run: bool,
}

/// How a block was repaired.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Repair {
    /// The blocks that it was compacted from are still intact, and are in use again.
    Restored(usize),
    /// It was rewritten without its damaged series and chunks.
    Salvaged(Outcome),
}

/// Works on the blocks that a bucket had when it was opened.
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
        let Some(parents) = self.intact_parents(ulid).await? else {
            return self
                .replace(ulid, &Rewrite::default(), true)
                .await
                .map(Repair::Salvaged);
        };
        // A quarantined block supersedes nothing, so a running compactor does not mark the parents again.
        let now = self.env.clock.now();
        quarantine(&*self.store, ulid, "being restored from its parents", now).await?;
        for parent in &parents {
            delete_object(&*self.store, &block_object(*parent, DELETION_MARK_FILE)).await?;
        }
        mark_for_deletion(&*self.store, ulid, "damaged; restored from its parents", now / 1000).await?;
        Ok(Repair::Restored(parents.len()))
    }

    /// The inputs of a merge, if all of them are still in the bucket and readable.
    async fn intact_parents(&self, ulid: Ulid) -> Result<Option<Vec<Ulid>>, CompactError> {
        let meta_of = |ulid| self.catalog.blocks.get(&ulid)?.valid_meta();
        let parents = meta_of(ulid).map_or(&[][..], |meta| &meta.compaction.parents);
        // A block with one parent is a rewrite, which must not be undone.
        if parents.len() < 2 {
            return Ok(None);
        }
        for parent in parents {
            let listing = list_block(&*self.store, parent.ulid).await?;
            let is_complete = |meta| listing.is_complete() && check_files(&listing.files, meta).is_empty();
            if !meta_of(parent.ulid).is_some_and(is_complete) {
                return Ok(None);
            }
            match self.verify(&listing).await {
                Err(CompactError::Damaged { .. }) => return Ok(None),
                verified => verified?,
            }
        }
        Ok(Some(parents.iter().map(|parent| parent.ulid).collect()))
    }

    async fn replace(&self, ulid: Ulid, rewrite: &Rewrite, salvage: bool) -> Result<Outcome, CompactError> {
        let invalid = |reason: &str| BucketError::invalid(&block_object(ulid, META_FILE), reason);
        let live = self.catalog.live_blocks(&self.settings);
        let block = live.get(&ulid);
        let block = block.ok_or_else(|| invalid("the block is missing, unreadable or marked for deletion"))?;
        let deletions = self.catalog.deletions.clone();
        let mut deletions = deletions.ok_or_else(|| invalid("the bucket's deletion requests cannot be read"))?;
        for (selector, range) in &rewrite.deletions {
            let id = Ulid::from_parts(self.env.clock.now().unsigned_abs(), self.env.rng.next_u64().into());
            let selectors = std::slice::from_ref(selector);
            let mut request = DeletionRequest::new(id, &self.settings.default_tenant, selectors, *range);
            request.cover(
                block.meta,
                block.visible.iter().map(|(name, _)| name.to_owned()).collect(),
            );
            deletions.push(Arc::new(request));
        }
        let run = JobRun {
            env: &self.env,
            store: &*self.store,
            settings: &self.settings,
            compactor: "",
            job: &Job::new(Kind::Rewrite, &[&block.candidate]),
            inputs: vec![block],
            deletions: &deletions,
            now: self.catalog.scanned_at,
            relabel: rewrite.relabel.clone(),
            salvage,
            dry_run: rewrite.dry_run,
        };
        Box::pin(run.run()).await
    }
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
