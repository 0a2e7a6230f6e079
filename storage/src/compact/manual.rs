//! Operations on single blocks that an operator asks for: rewriting, conversion and verification.

use super::{
    background::in_background,
    build::Relabel,
    catalog::{Catalog, LiveBlock},
    error::CompactError,
    impact::{Edit, Impact},
    input::{Filter, Input, LocalBlock},
    integrity::find_damage,
    job::{JobRun, Outcome, Scratch},
    plan::{Candidate, Job, Kind, Lineage, final_at},
    reason::SUPERSEDED,
    recovery::unmark,
    settings::CompactorSettings,
};
use crate::{
    block::{BlockFormat, BlockInfo, META_FILE, is_index_file},
    bucket::{
        BlockDeletions, BlockListing, BucketError, DeletionRequest, NO_COMPACT_MARK_FILE, ObjectStore, block_object,
        delete_object, download_block, mark_for_deletion, read_meta, sources::require_whole,
    },
};
use model::{env::Env, label::Labels, matcher::Matcher, tenant::Tenant, time::TimeRange};
use std::{collections::BTreeMap, path::Path, sync::Arc};
use tracing_mutex::parkinglot::Mutex;
use ulid::Ulid;

/// How the selectors of a [`Rewrite`] are interpreted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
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

/// A block that is not in the wanted format.
#[derive(Debug, Clone)]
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
    pub(super) env: Env,
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) settings: CompactorSettings,
    pub(super) catalog: Catalog,
    /// The results of [`Self::damage`].
    checked: Mutex<BTreeMap<Ulid, Option<String>>>,
}

impl BlockEditor {
    /// Scans the bucket. `work_dir` is created when it is needed, and the caller removes it.
    pub async fn open(env: Env, store: Arc<dyn ObjectStore>, work_dir: &Path) -> Result<Self, CompactError> {
        let mut catalog = Catalog::default();
        catalog.scan(&*store, env.clock.now()).await?;

        Ok(Self {
            env,
            store,
            settings: CompactorSettings::new(work_dir),
            catalog,
            checked: Mutex::default(),
        })
    }

    /// Sets the tenant of the blocks without a tenant label.
    pub fn with_default_tenant(mut self, tenant: Tenant) -> Self {
        self.settings.default_tenant = tenant;
        self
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
        let is_over = |meta: &BlockInfo| final_at(meta.max_time) <= self.catalog.scanned_at;
        Ok(others
            .map(|stored| Conversion {
                ulid: stored.listing.ulid,
                resolution: stored.valid_meta().map_or(0, BlockInfo::resolution),
                bytes: stored.listing.files.values().sum(),
                is_due: format == BlockFormat::Thanos || stored.valid_meta().is_none_or(is_over),
            })
            .collect())
    }

    /// Replaces a block with one that has the same samples in `format`. Returns the size of the new block. A block that
    /// another already supersedes is only marked for deletion, because a new copy could bring back deleted samples.
    pub async fn convert(&self, ulid: Ulid, format: BlockFormat, dry_run: bool) -> Result<u64, CompactError> {
        let live = self.catalog.whole_blocks(&self.settings);
        let block = find(&live, ulid)?;
        if live
            .values()
            .any(|other| other.candidate.supersedes(&block.candidate) && other.stream(&[]) == block.stream(&[]))
        {
            if !dry_run {
                mark_for_deletion(&*self.store, ulid, SUPERSEDED, self.env.clock.now() / 1000).await?;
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
        let live = self.catalog.whole_blocks(&self.settings);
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
        let live = self.catalog.whole_blocks(&self.settings);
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
        let live = self.catalog.whole_blocks(&self.settings);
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
        let live = self.catalog.whole_blocks(&self.settings);
        let block = find(&live, ulid)?;
        let stream = block.stream(&[]);
        let is_copy = |other: &&LiveBlock<'_>| {
            other.meta.ulid != ulid
                && other.meta.resolution() <= block.meta.resolution()
                && other.candidate.meets(&block.candidate)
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
        let (store, ulid) = (&*self.store, listing.ulid);
        let damage = match read_meta(store, ulid).await {
            Err(BucketError::Invalid { reason, .. }) => Some(reason),
            meta => find_damage(&self.env, store, &self.settings.work_dir, listing, &*meta?, true).await?,
        };
        self.checked.lock().insert(ulid, damage.clone());
        damage.map_or(Ok(()), |reason| Err(CompactError::damaged(ulid, reason)))
    }

    /// Says what is wrong with a block, judging by its content. Each block is read once.
    pub async fn damage(&self, ulid: Ulid) -> Result<Option<String>, CompactError> {
        if let Some(known) = self.checked.lock().get(&ulid) {
            return Ok(known.clone());
        }
        let stored = self.catalog.blocks.get(&ulid);
        let Some((stored, meta)) = stored.zip(stored.and_then(|stored| stored.valid_meta())) else {
            return Ok(Some(format!("{META_FILE} is missing or unreadable")));
        };
        let (dir, is_deep) = (&self.settings.work_dir, stored.quarantine.is_some());
        let damage = find_damage(&self.env, &*self.store, dir, &stored.listing, meta, is_deep).await?;
        self.checked.lock().insert(ulid, damage.clone());
        Ok(damage)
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

    /// Replaces a block with a changed copy, and marks it for deletion.
    pub async fn rewrite(&self, ulid: Ulid, rewrite: &Rewrite) -> Result<Outcome, CompactError> {
        let invalid = |reason: &str| BucketError::invalid(&block_object(ulid, META_FILE), reason);
        let live = self.catalog.whole_blocks(&self.settings);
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
        let mut job = Job::new(Kind::Rewrite, &[own]);
        let derived = lineage
            .relatives(own)
            .filter(|other| other.is_within(own) && other.resolution > own.resolution);
        job.replaces = derived.map(|other| other.ulid).collect();
        let run = JobRun {
            deletions: &deletions,
            relabel: rewrite.relabel.clone(),
            after_relabel,
            ..self.job_run(&job, &live, rewrite.dry_run)
        };
        Box::pin(run.run()).await
    }

    pub(super) fn job_run<'a>(
        &'a self,
        job: &'a Job,
        live: &'a BTreeMap<Ulid, LiveBlock<'a>>,
        dry_run: bool,
    ) -> JobRun<'a> {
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

pub(super) fn find<'a>(live: &'a BTreeMap<Ulid, LiveBlock<'a>>, ulid: Ulid) -> Result<&'a LiveBlock<'a>, BucketError> {
    let reason = "the block is missing, unreadable or marked for deletion";
    live.get(&ulid)
        .ok_or_else(|| BucketError::invalid(&block_object(ulid, META_FILE), reason))
}

pub(super) fn lineage<'a>(live: &'a BTreeMap<Ulid, LiveBlock<'_>>) -> Lineage<'a> {
    Lineage::new(&live.values().map(|block| &block.candidate).collect::<Vec<_>>())
}

/// Downloads a block into `dir` and counts what `edit` would change. If the index shows that nothing changes, the
/// chunks are not downloaded.
pub(super) async fn measure(
    env: &Env,
    store: &dyn ObjectStore,
    dir: &Path,
    listing: &BlockListing,
    meta: &BlockInfo,
    edit: Edit,
) -> Result<Impact, CompactError> {
    let scratch = Scratch::new(env, &CompactorSettings::new(dir));
    let mut block = LocalBlock::unfiltered(scratch.dir.clone(), require_whole(store, meta).await?);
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
