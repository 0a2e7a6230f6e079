//! Runs one job against the bucket.
//!
//! The order of steps makes a crash harmless at any point: the result is written, verified, uploaded and read back
//! before its `meta.json` makes it visible, and only then are the inputs marked for deletion.

use super::{
    background::in_background,
    build::{Build, Relabel, Share},
    catalog::{Catalog, LiveBlock, QUARANTINE_REASON, Stored, file_problems},
    deletions::awaits_purge,
    error::CompactError,
    extras,
    input::{Filter, Input, LocalBlock},
    lease::Leases,
    losses::inherited_losses,
    plan::{Candidate, Job, Kind},
    provenance::Provenance,
    reason::{Cause, EMPTIED, EMPTIED_BY_REWRITE, REPLACED_BY, details},
    replicas::keep_series_labels,
    retention::digest,
    revision::{add_revision, is_revision},
    settings::CompactorSettings,
    sharing::{Portions, portion_count},
};
use crate::{
    block::{
        BlockFormat, BlockInfo, BlockMeta, BlockParent, META_FILE, Partition,
        extras::{EXEMPLARS_FILE, METADATA_FILE},
        is_index_file,
    },
    bucket::{
        BlockDeletions, BlockListing, BucketError, DeletionRequest, NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE,
        NO_QUERY_MARK_FILE, NoCompactMark, NoDownsampleMark, block_object, compare_with_file, delete_block,
        download_block, list_block, mark_for_deletion, publish_meta, record_deletions, record_removal, upload_data,
        write_mark,
    },
    downsample::record_gaps,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use model::{
    env::Env,
    external::rewrite_selectors,
    time::{TimeRange, Timestamp},
};
use object_store::{ObjectStore, ObjectStoreExt as _};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use ulid::Ulid;

/// Maximum number of blocks downloaded concurrently. Each download holds one byte range in memory.
const DOWNLOADS_IN_FLIGHT: usize = 4;
const REQUESTS_IN_FLIGHT: usize = 16;

/// The base memory of a job, and the additional memory per series of its result.
const BUFFER_BYTES: u64 = 64 << 20;
const INDEX_BYTES_PER_SERIES: u64 = 150;

/// A job with everything it needs.
pub(super) struct JobRun<'a> {
    pub(super) env: &'a Env,
    pub(super) store: &'a dyn ObjectStore,
    pub(super) settings: &'a CompactorSettings,
    /// The ID of the compactor that runs the job; empty for a manual rewrite.
    pub(super) compactor: &'a str,
    /// The compactor's leases, with which it shares a large job.
    pub(super) leases: Option<&'a Leases>,
    pub(super) job: &'a Job,
    pub(super) catalog: &'a Catalog,
    /// The live blocks with whole metadata, which include all that `job` names.
    pub(super) live: &'a BTreeMap<Ulid, LiveBlock<'a>>,
    pub(super) deletions: &'a [Arc<DeletionRequest>],
    pub(super) relabel: Option<Relabel>,
    /// The filter applied after relabelling.
    pub(super) after_relabel: Filter,
    /// Whether the job is part of a repair or a restore, so that its inputs may be damaged.
    pub(super) salvage: bool,
    /// Whether to write the result only locally, without changing the bucket.
    pub(super) dry_run: bool,
}

/// The result of a job.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    /// The job wrote this block.
    Written(Box<BlockMeta>),
    /// No sample was left to write.
    Empty,
    /// The block contains nothing to remove, so it was not rewritten.
    Unaffected,
}

/// A directory for one job. Dropping it stops the job's thread and removes the files.
pub(super) struct Scratch {
    env: Env,
    pub(super) dir: PathBuf,
    cancelled: Arc<AtomicBool>,
}

impl Scratch {
    pub(super) fn root(settings: &CompactorSettings) -> PathBuf {
        settings.work_dir.join("jobs")
    }

    pub(super) fn new(env: &Env, settings: &CompactorSettings) -> Self {
        Self {
            env: env.clone(),
            dir: Self::root(settings).join(format!("{:016x}", env.rng.next_u64())),
            cancelled: Arc::default(),
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        self.cancelled.store(true, Ordering::Relaxed);
        // If removal fails, the next pass cleans up.
        let _ = self.env.fs.remove_dir(&self.dir);
    }
}

impl JobRun<'_> {
    fn blocks(&self, ids: &[Ulid]) -> Vec<&LiveBlock<'_>> {
        ids.iter().map(|id| &self.live[id]).collect()
    }

    fn inputs(&self) -> Vec<&LiveBlock<'_>> {
        self.blocks(&self.job.inputs)
    }

    pub(super) async fn run(&self) -> Result<Outcome, CompactError> {
        let scratch = Scratch::new(self.env, self.settings);
        let listings = self.list(&self.job.inputs).await?;
        let is_filter_only = self.job.kind == Kind::Rewrite && self.relabel.is_none();
        let checks = if is_filter_only {
            &self.job.inputs
        } else {
            &self.job.checks
        };
        if !checks.is_empty() && !self.is_any_affected(&scratch, checks).await? {
            return Ok(Outcome::Unaffected);
        }
        let mut build = self.prepare(&scratch, &listings).await?;
        if let Some(portions) = self.portions() {
            build.share = Share::Join(Box::pin(portions.collect(&build)).await?);
        }
        let (filter, dir) = (self.after_relabel.clone(), scratch.dir.clone());
        let write = move || {
            if !filter.is_empty() {
                build.dir = dir.join("relabelled");
                build.fs.create_dir(&build.dir)?;
                let Some(meta) = build.run()? else { return Ok(None) };
                let mut block = LocalBlock::unfiltered(build.dir.join(meta.ulid.to_string()), meta);
                block.filter = filter;
                build.fs.remove_dir(&dir.join("inputs"))?;
                (build.dir, build.inputs, build.relabel) = (dir, vec![block], None);
            }
            build.run()
        };
        let written = in_background(self.env, write).await?;
        if !self.dry_run {
            if let Some(meta) = &written {
                self.upload(meta.ulid, scratch.dir.join(meta.ulid.to_string())).await?;
            }
            self.retire_inputs(written.as_ref()).await?;
        }
        Ok(written.map_or(Outcome::Empty, |meta| Outcome::Written(Box::new(meta))))
    }

    /// Builds portions of a job whose lease another compactor holds, if the job is large enough to share.
    pub(super) async fn help(&self) -> Result<(), CompactError> {
        // These jobs often turn out to have nothing to write.
        let may_be_skipped = self.job.kind == Kind::Rewrite || !self.job.checks.is_empty();
        if let Some(portions) = self.portions().filter(|_| !may_be_skipped)
            && portions.need_help().await
        {
            let (scratch, listings) = (
                Scratch::new(self.env, self.settings),
                self.list(&self.job.inputs).await?,
            );
            portions.help(&self.prepare(&scratch, &listings).await?).await?;
        }
        Ok(())
    }

    /// Returns the job's portions if it can be shared. A merge of HA replicas cannot, because it reorders the series and
    /// decides for whole metrics. A partition is not shared, because other compactors have other partitions to work on.
    fn portions(&self) -> Option<Portions<'_>> {
        let (job, inputs) = (self.job, self.inputs());
        let count = portion_count(
            inputs.iter().map(|block| block.meta.stats.num_series).max()?,
            self.settings.shard_series,
        );
        let deduplicates = job.kind == Kind::Merge && self.settings.deduplication.is_some();
        let leases = self
            .leases
            .filter(|_| job.format == BlockFormat::Columnar && count > 1 && !deduplicates && job.partition.is_all())?;
        let filters = inputs.iter().map(|block| {
            let requests = self
                .deletions
                .iter()
                .filter(|request| request.is_pending_for(block.meta));
            let rules = block
                .pending_rules(self.settings, self.catalog.trusted_now())
                .into_iter();
            (
                Vec::from_iter(requests.map(|request| request.id())),
                Vec::from_iter(rules.map(|rule| rule.fingerprint())),
                block.visible.to_string(),
            )
        });
        let content = (
            env!("CARGO_PKG_VERSION"),
            job.kind,
            &job.inputs,
            &job.cuts,
            count,
            Vec::from_iter(filters),
        );
        Some(Portions {
            env: self.env,
            leases,
            job: format!("{}-{}", job.inputs[0], digest(&format!("{content:?}"))),
            count,
        })
    }

    /// The limit on the series of a shard. Tools lack the compactor's setting, so they keep that of a split input.
    fn shard_series(&self) -> usize {
        let shards = self.inputs()[0].meta.shards();
        let largest = shards.iter().map(|shard| shard.series as usize).max();
        largest
            .filter(|_| self.compactor.is_empty() && shards.len() > 1)
            .unwrap_or(self.settings.shard_series)
    }

    /// The space that the inputs and the result take in the work directory.
    pub(super) fn disk_bytes(&self) -> u64 {
        let expanded = |block: &LiveBlock<'_>| {
            block
                .meta
                .expanded_bytes()
                .filter(|_| self.job.format == BlockFormat::Thanos)
        };
        let growth = self.inputs().into_iter().filter_map(expanded).map(|(_, bytes)| bytes);
        growth.fold(self.job.bytes.saturating_mul(2), u64::saturating_add)
    }

    /// An estimate of the job's memory: buffers, the index of the result, and the series IDs of each input.
    pub(super) fn memory_bytes(&self) -> u64 {
        let series = Vec::from_iter(self.inputs().iter().map(|block| block.meta.stats.num_series));
        let ids = series.iter().map(|count| count.saturating_mul(size_of::<u32>() as u64));
        let index = series
            .iter()
            .max()
            .map_or(0, |count| count.saturating_mul(INDEX_BYTES_PER_SERIES));
        ids.chain([index]).fold(BUFFER_BYTES, u64::saturating_add)
    }

    /// Downloads the first inputs, one for each of `listings`.
    pub(super) async fn prepare(&self, scratch: &Scratch, listings: &[BlockListing]) -> Result<Build, CompactError> {
        let needed = self.disk_bytes();
        self.env.fs.create_dir(&self.settings.work_dir)?;
        let free = self.env.fs.free_space(&self.settings.work_dir)?;
        let mut changed = self
            .job
            .inputs
            .iter()
            .chain(&self.job.replaces)
            .filter_map(|id| self.live.get(id));
        let may_free_disk =
            self.settings.shares_disk && changed.any(|block| awaits_purge(&self.catalog.deletions, block.meta));
        if needed > free && !may_free_disk {
            return Err(CompactError::DiskSpace { needed, free });
        }
        let downloads = self.inputs().into_iter().zip(listings);
        let downloads = downloads.map(|(block, listing)| self.download(block, listing, scratch.dir.join("inputs")));
        let downloads = stream::iter(downloads.collect::<Vec<_>>()).buffered(DOWNLOADS_IN_FLIGHT);
        let (inputs, meta): (Vec<_>, _) = (downloads.try_collect().await?, self.new_meta());
        if needed > free {
            // The inputs are hard links, so only what remains of them takes space.
            let (fs, blocks) = (Arc::clone(&self.env.fs), inputs.clone());
            let add = move |share: f64, block: &LocalBlock| Ok(share.max(Input::open(&*fs, block)?.remaining_share()?));
            let share = in_background(self.env, move || blocks.iter().try_fold(0.0, add)).await?;
            let needed = ((needed - self.job.bytes) as f64 * share) as u64;
            if needed > free {
                return Err(CompactError::DiskSpace { needed, free });
            }
        }
        Ok(Build {
            is_conversion: self.job.kind == Kind::Convert,
            shard_series: self.shard_series(),
            packing: self.catalog.ownership.packing(),
            share: Share::Whole,
            fs: Arc::clone(&self.env.fs),
            dir: scratch.dir.clone(),
            inputs,
            meta,
            deduplication: self
                .settings
                .deduplication
                .clone()
                .filter(|_| self.job.kind == Kind::Merge),
            relabel: self.relabel.clone(),
            mending: None,
            cancelled: Arc::clone(&scratch.cancelled),
        })
    }

    /// Lists each block again, and fails if one is gone, marked for deletion or incomplete.
    pub(super) async fn list(&self, ids: &[Ulid]) -> Result<Vec<BlockListing>, CompactError> {
        let lists: Vec<_> = ids.iter().map(|id| list_block(self.store, *id)).collect();
        let listings: Vec<_> = stream::iter(lists).buffered(REQUESTS_IN_FLIGHT).try_collect().await?;
        for (listing, block) in listings.iter().zip(self.blocks(ids)) {
            let is_newly_hidden = listing.is_marked_no_query() && !block.candidate.no_query;
            if !listing.is_complete() || listing.is_marked_for_deletion() || is_newly_hidden {
                return Err(CompactError::Obsolete);
            }
            let problems = file_problems(listing, block.meta);
            if !problems.is_empty() && !self.salvage {
                return Err(CompactError::damaged(listing.ulid, problems.join("; ")));
            }
        }
        Ok(listings)
    }

    async fn download(
        &self,
        block: &LiveBlock<'_>,
        listing: &BlockListing,
        parent: PathBuf,
    ) -> Result<LocalBlock, CompactError> {
        let dir = parent.join(listing.ulid.to_string());
        download_block(self.store, self.env, listing, &dir).await?;
        let mut requests = self.deletions.to_vec();
        for (min_time, max_time) in self.job.cuts.iter().filter(|_| block.meta.ulid == self.job.inputs[0]) {
            let range = TimeRange::new(*min_time, max_time.saturating_sub(1));
            let mut cut = DeletionRequest::new(Ulid::nil(), &self.settings.default_tenant, &[Vec::new()], range);
            cut.cover(block.meta, BTreeSet::new());
            requests.push(Arc::new(cut));
        }
        let filter = match self.job.kind {
            Kind::Convert => Filter::default(),
            _ => pending_filter(block, &requests, self.settings, self.catalog.trusted_now())?,
        };
        let meta = block.meta.clone();
        let visible = block.visible.clone();
        Ok(LocalBlock {
            dir,
            meta,
            visible,
            filter,
        })
    }

    /// Returns whether any of the blocks has data to remove, judging by its index, exemplars and metadata. Blocks checked
    /// before the first affected one are recorded as unaffected.
    async fn is_any_affected(&self, scratch: &Scratch, ids: &[Ulid]) -> Result<bool, CompactError> {
        for (block, mut listing) in self.blocks(ids).into_iter().zip(self.list(ids).await?) {
            listing
                .files
                .retain(|name, _| is_index_file(name) || name == EXEMPLARS_FILE || name == METADATA_FILE);
            let parent = scratch.dir.join("index");
            let local = self.download(block, &listing, parent.clone()).await?;
            let fs = Arc::clone(&self.env.fs);
            let check = move || Ok(Input::open(&*fs, &local)?.is_affected()? || extras::is_affected(&*fs, &local)?);
            let is_affected = in_background(self.env, check).await?;
            self.env.fs.remove_dir(&parent)?;
            if is_affected {
                return Ok(true);
            }
            self.record_unaffected(block).await?;
        }
        Ok(false)
    }

    /// Records in the block's existing `meta.json` that the pending requests and rules remove nothing from it, which
    /// avoids rewriting the block.
    async fn record_unaffected(&self, block: &LiveBlock<'_>) -> Result<(), CompactError> {
        if self.dry_run {
            return Ok(());
        }
        let mut meta = block.meta.clone();
        let provenance = Provenance::of(&meta);
        self.record_filters(&mut meta, provenance);
        self.list(&[meta.ulid]).await?;
        Ok(publish_meta(self.store, &meta).await?)
    }

    fn record_filters(&self, meta: &mut BlockMeta, mut provenance: Provenance) {
        record_deletions(meta, self.deletions);
        let (tenant, now) = (&self.inputs()[0].tenant, self.catalog.trusted_now());
        let due = self.settings.retention.due_rules(tenant, meta.max_time, now);
        provenance
            .retention_applied
            .extend(due.iter().map(|rule| rule.fingerprint()));
        provenance.store(meta);
    }

    fn new_meta(&self) -> BlockMeta {
        // The new ULID's timestamp must not precede any input's, because the search for the block that replaced another
        // reads only later ULIDs.
        let newest = self.job.inputs.iter().map(Ulid::timestamp_ms).max().unwrap_or(0);
        let time = u64::try_from(self.env.clock.now()).unwrap_or(0).max(newest);
        let random = u128::from(self.env.rng.next_u64()) << 64 | u128::from(self.env.rng.next_u64());
        let (ulid, is_manual) = (Ulid::from_parts(time, random), self.compactor.is_empty());
        let mut result = self.job.result(|id| &self.live[id].candidate, ulid, is_manual);
        self.outrank_discarded(&mut result);
        let inputs = self.inputs();
        let replica_labels = match self.job.kind {
            Kind::Merge => self.settings.replica_labels(),
            Kind::Downsample(_) | Kind::Rewrite => &[],
            Kind::Convert => return self.converted_meta(result),
        };
        let meta = BlockMeta::new(result.ulid, result.min_time, result.max_time);
        let mut stream = inputs[0].stream(replica_labels);
        // Keep the labels that identify ring copies. Without them, Thanos would read the block's series as different
        // series.
        if is_manual && self.catalog.described().any(|(_, meta)| meta.is_of_thanos()) {
            stream = stream.with_copy_labels(inputs[0].meta, replica_labels);
        }
        // Relabelling changes the hashes of the series.
        let partition = match self.relabel {
            Some(_) => Partition::default(),
            None => result.partition,
        };
        let mut meta = stream.label(meta);
        partition.store(&mut meta);
        if !replica_labels.is_empty() && !self.settings.deduplicates_series_labels {
            keep_series_labels(&mut meta, replica_labels);
        }
        meta.set_format(result.format);
        meta.set_losses(&inherited_losses(inputs.iter().map(|block| block.meta)));
        meta.compaction.level = result.level;
        meta.compaction.sources = result.sources;
        meta.compaction.parents = inputs.iter().map(|block| BlockParent::from(block.meta)).collect();
        let thanos = meta.thanos.get_or_insert_default();
        thanos.downsample.resolution = result.resolution;
        if is_manual && thanos.source == "compactor" {
            thanos.source = if self.salvage {
                "bucket.repair"
            } else {
                "bucket.rewrite"
            }
            .to_owned();
        }
        let provenance = Provenance {
            compactor: self.compactor.to_owned(),
            nominal: result.nominal,
            sections: result.sections,
            as_thanos: self.settings.copy_labels == super::CopyLabels::AsThanos,
            by_default: self.settings.is_default,
            ..Provenance::default()
        };
        self.pass_on_deletions(&mut meta);
        self.record_filters(&mut meta, provenance);
        meta
    }

    fn pass_on_deletions(&self, result: &mut BlockMeta) {
        let inputs = Vec::from_iter(self.inputs().into_iter().map(|block| block.meta));
        DeletionRequest::pass_on(
            self.deletions.iter().chain(self.catalog.held.undecided()),
            &inputs,
            result,
        );
    }

    /// Describes the same samples under a new ID. Pending deletions apply to the new block as they did to the old.
    fn converted_meta(&self, result: Candidate) -> BlockMeta {
        let mut meta = self.inputs()[0].meta.clone();
        // The gaps may be known only from the parents, which are replaced here.
        record_gaps(&[self.inputs()[0].meta], &mut meta);
        meta.compaction.parents = vec![BlockParent::from(&meta)];
        (meta.ulid, meta.compaction.level, meta.compaction.sources) = (result.ulid, result.level, result.sources);
        meta.set_format(result.format);
        let provenance = Provenance {
            compactor: self.compactor.to_owned(),
            by_default: self.settings.is_default,
            converted: self.compactor.is_empty(),
            nominal: result.nominal,
            ..Provenance::of(&meta)
        };
        provenance.store(&mut meta);
        self.pass_on_deletions(&mut meta);
        meta
    }

    /// Adds source IDs to `result` until it has more of them than any block with the same data that is damaged or
    /// marked for deletion. Readers and Thanos's compactor still see those blocks, and prefer the block with more
    /// sources, or the older one on a tie.
    fn outrank_discarded(&self, result: &mut Candidate) {
        let is_rival = |(stored, meta): &(&Stored, &BlockInfo)| {
            let sources = &meta.compaction.sources;
            meta.resolution() == result.resolution
                && sources.iter().all(|id| result.lists(id) || is_revision(id))
                && (stored.marked_at.is_some() || stored.is_damaged())
        };
        let rivals: Vec<_> = self.catalog.described().filter(is_rival).collect();
        // Skip undamaged blocks that were replaced: their replacement already lists all of their source IDs.
        for (_, meta) in rivals
            .iter()
            .filter(|(stored, _)| stored.cause() != Some(Cause::Replaced) || stored.is_damaged())
        {
            for id in &meta.compaction.sources {
                if let Err(index) = result.sources.binary_search(id) {
                    result.sources.insert(index, *id);
                    result.nominal.push(*id);
                }
            }
        }
        let is_equal = |meta: &&BlockInfo| meta.compaction.sources == result.sources;
        if let Some(rival) = rivals.iter().map(|(_, meta)| *meta).rfind(is_equal) {
            add_revision(&mut result.sources, result.resolution, false, &[rival.ulid]);
        }
    }

    pub(super) async fn upload(&self, ulid: Ulid, dir: PathBuf) -> Result<(), CompactError> {
        match self.stage(ulid, dir).await {
            // Do not delete the uploaded objects if this fails: a put that reports failure may still have made the
            // block visible.
            Ok(meta) => Ok(publish_meta(self.store, &meta).await?),
            Err(error) => {
                // If this fails too, the partial upload is removed when it is old.
                let _ = delete_block(self.store, ulid).await;
                Err(error)
            }
        }
    }

    /// Uploads everything except `meta.json`, reads it back, and checks that no input has been deleted or marked in the
    /// meantime.
    async fn stage(&self, ulid: Ulid, dir: PathBuf) -> Result<BlockMeta, CompactError> {
        let fs = &*self.env.fs;
        let meta = upload_data(self.store, fs, &dir, self.env.clock.now()).await?;
        let files = meta.thanos.iter().flat_map(|thanos| &thanos.files);
        let names: Vec<&str> = files
            .map(|file| &*file.rel_path)
            .filter(|name| *name != META_FILE)
            .collect();
        for name in names {
            compare_with_file(self.store, fs, &block_object(ulid, name), &dir.join(name)).await?;
        }
        if matches!(self.job.kind, Kind::Rewrite | Kind::Convert) {
            let input = &self.inputs()[0].candidate;
            let marks = [
                (NO_COMPACT_MARK_FILE, input.no_compact && !input.quarantined),
                (NO_DOWNSAMPLE_MARK_FILE, input.no_downsample),
                (NO_QUERY_MARK_FILE, input.no_query),
            ];
            for (name, is_set) in marks {
                if is_set {
                    copy_mark((self.store, self.store), input.ulid, ulid, name).await?;
                }
            }
        }
        self.list(&self.job.inputs).await?;
        Ok(meta)
    }

    pub(super) async fn retire_inputs(&self, result: Option<&BlockMeta>) -> Result<(), BucketError> {
        let now = self.env.clock.now() / 1000;
        let (inputs, replaced) = (self.inputs(), self.blocks(&self.job.replaces));
        match (self.job.kind, result) {
            (Kind::Downsample(_), Some(result)) => {
                self.mark(&replaced, &format!("{REPLACED_BY}{}", result.ulid), now)
                    .await
            }
            (Kind::Downsample(_), None) => {
                self.mark(&replaced, EMPTIED, now).await?;
                let why = "the block has no sample that can be downsampled";
                let mark = NoDownsampleMark::new(self.job.inputs[0], "empty", why, now);
                write_mark(self.store, mark.id, &mark).await
            }
            (_, Some(result)) => self.mark(&inputs, &format!("{REPLACED_BY}{}", result.ulid), now).await,
            (_, None) => {
                let is_manual = self.compactor.is_empty() && self.job.kind != Kind::Convert;
                let text = if is_manual { EMPTIED_BY_REWRITE } else { EMPTIED };
                if is_manual {
                    for block in inputs.iter().chain(&replaced) {
                        exclude(self.store, &block.candidate, now).await?;
                    }
                }
                // Mark the blocks that were downsampled from the inputs first. Once the inputs are gone, nothing would
                // reveal that those blocks are outdated.
                self.mark(&replaced, text, now).await?;
                for input in inputs.iter().filter(|input| input.candidate.resolution == 0) {
                    record_removal(self.store, input.meta.ulid, &input.candidate.sources).await?;
                }
                self.mark(&inputs, text, now).await
            }
        }
    }

    /// Marks blocks for deletion, all with the same time, so that readers drop all copies of a sample together.
    async fn mark(&self, blocks: &[&LiveBlock<'_>], text: &str, now: i64) -> Result<(), BucketError> {
        let mark = |block: &&LiveBlock<'_>| {
            // Record the series retention rules only in the deletion marks of the job's inputs. Removing a rule
            // restores the blocks whose marks name it, and a downsampled block that has been rebuilt must not come
            // back.
            let mut rules = block.pending_rules(self.settings, self.catalog.trusted_now());
            rules.retain(|_| self.job.kind != Kind::Convert && self.job.inputs.contains(&block.meta.ulid));
            let rules: Vec<String> = rules.iter().map(|rule| rule.fingerprint()).collect();
            let (ulid, details) = (block.meta.ulid, details(text, &rules, &self.settings.author()));
            async move { mark_for_deletion(self.store, ulid, &details, now).await }
        };
        let marks: Vec<_> = blocks.iter().map(mark).collect();
        stream::iter(marks)
            .buffer_unordered(REQUESTS_IN_FLIGHT)
            .try_collect()
            .await
    }
}

/// Returns a filter for the data that deletion requests and series retention have yet to remove from a block.
pub(super) fn pending_filter(
    block: &LiveBlock<'_, impl Deref<Target = BlockInfo>>,
    requests: &[Arc<DeletionRequest>],
    settings: &CompactorSettings,
    now: Timestamp,
) -> Result<Filter, BucketError> {
    let rules = block.pending_rules(settings, now).into_iter();
    let selectors: Vec<_> = rules.map(|rule| rule.selector.clone()).collect();
    Ok(Filter {
        deletions: BlockDeletions::new(requests, block.meta)?,
        expired: rewrite_selectors(&selectors, &block.visible),
        drops_exemplars: block.has_expired_exemplars(settings, now),
        only: None,
    })
}

/// Excludes a damaged block from compaction and downsampling. Readers keep serving what they can of it.
pub(super) async fn quarantine(
    store: &dyn ObjectStore,
    ulid: Ulid,
    reason: &str,
    now: Timestamp,
) -> Result<(), BucketError> {
    let mark = NoCompactMark::new(ulid, QUARANTINE_REASON, reason, now / 1000);
    write_mark(store, ulid, &mark).await?;
    tracing::error!(block = %ulid, reason, "block quarantined; run `narthex tools bucket verify --repair`");
    Ok(())
}

/// The reason for [`keep_apart`], as in Thanos.
pub(super) const INDEX_SIZE_REASON: &str = "index-size-exceeding-64gb";

/// Excludes a block from merges. It keeps its labels, and queries deduplicate it.
pub(super) async fn keep_apart(
    store: &dyn ObjectStore,
    id: Ulid,
    reason: &str,
    details: &str,
    now: Timestamp,
) -> Result<(), BucketError> {
    tracing::warn!(block = %id, "{details}");
    let mark = NoCompactMark::new(id, reason, details, now / 1000);
    write_mark(store, id, &mark).await
}

/// Adds no-compact and no-downsample marks to a block that is deleted without a replacement. Thanos's compactor ignores
/// a deletion mark for half of its delete delay, and would otherwise merge the samples into a new block.
async fn exclude(store: &dyn ObjectStore, block: &Candidate, now: i64) -> Result<(), BucketError> {
    let id = block.ulid;
    if !block.no_compact {
        write_mark(store, id, &NoCompactMark::new(id, "manual", EMPTIED_BY_REWRITE, now)).await?;
    }
    write_mark(store, id, &NoDownsampleMark::new(id, "manual", EMPTIED_BY_REWRITE, now)).await
}

pub(super) async fn copy_mark(
    (source, store): (&dyn ObjectStore, &dyn ObjectStore),
    from: Ulid,
    to: Ulid,
    name: &str,
) -> Result<(), BucketError> {
    let copy = async {
        let bytes = source.get(&block_object(from, name)).await?.bytes().await?;
        let mut mark: serde_json::Map<_, _> = serde_json::from_slice(&bytes).unwrap_or_default();
        mark.insert("id".to_owned(), to.to_string().into());
        let json = serde_json::Value::Object(mark).to_string();
        store.put(&block_object(to, name), json.into()).await.map(drop)
    };
    copy.await
        .map_err(BucketError::store(format!("copy {name} of block {from}")))
}
