//! Serves exemplars and metadata from the bucket. A query reads the directory of each file and then only the pages
//! that it may match, all through the chunk cache.

use super::{
    Gateway, Shared,
    cache::Part,
    coverage::{Read, is_uncut},
    remote::RemoteBlock,
    select::{TenantBlocks, any_resolution},
};
use crate::{
    block::extras::{self, EXEMPLARS_FILE, METADATA_FILE, MetadataSet, Page, TRAILER_BYTES},
    bucket::block_object,
};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream};
use model::{
    error::{ErrorKind::BlockVanished, Warning},
    external::rewrite_selectors,
    matcher::{Matcher, Pace},
    metadata::Metadata,
    quota::Hold,
    select::{ExemplarSeries, Listed, SelectError},
    tenant::Tenant,
    time::TimeRange,
};
use std::{
    collections::HashSet,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

/// Maximum number of files or pages that one query reads concurrently.
const READS_IN_FLIGHT: usize = 8;

/// Maximum size of one cache entry for an exemplars or metadata file. Longer byte ranges are split.
const PIECE_BYTES: u64 = 128 << 10;

/// Estimated bytes of memory after decoding, per byte read from the bucket.
const DECODED_GROWTH: usize = 4;

pub(super) type TenantPeriod = dyn Fn(&Tenant) -> Option<Duration> + Send + Sync;

impl Gateway {
    /// Hides exemplars that are older than their tenant's retention period, if it has one. Only the first call has an
    /// effect.
    pub fn set_exemplar_retention(&self, of_tenant: impl Fn(&Tenant) -> Option<Duration> + Send + Sync + 'static) {
        self.shared.exemplar_retention.get_or_init(|| Box::new(of_tenant));
    }
}

/// A file of a block in the bucket.
#[derive(Clone, Copy)]
struct File<'a> {
    shared: &'a Shared,
    block: &'a RemoteBlock,
    name: &'static str,
}

/// The result of reading part of a file: the decoded value with its memory reservation. The outer error fails the
/// query; the inner one is a warning, after which the query continues.
type Outcome<T> = Result<Result<(T, Hold), Warning>, SelectError>;

impl<'a> File<'a> {
    /// Reads and decodes a byte range of the file. Bytes are cached only if they decode. If a cached copy fails to
    /// decode, the range is fetched again.
    async fn read<T>(self, range: Range<u64>, decode: impl Fn(&[u8]) -> Result<T, String>) -> Outcome<T> {
        let (Self { shared, block, name }, length) = (self, (range.end - range.start) as usize);
        let hold = Hold::of(length.saturating_mul(DECODED_GROWTH))?;
        let starts = range.clone().step_by(PIECE_BYTES as usize);
        let parts = Vec::from_iter(starts.map(|at| Part::extra(block.ulid(), name == METADATA_FILE, at)));
        let cached = |part: &Option<Part>| Some(shared.cache.get_intact(part.as_ref()?, |_| Some(()))?.0);
        if let Some(pieces) = parts.iter().map(cached).collect::<Option<Vec<Bytes>>>() {
            if let Ok(decoded) = decode(&pieces.concat()) {
                shared.metrics.cache_hits.inc();
                return Ok(Ok((decoded, hold)));
            }
            parts.iter().flatten().for_each(|part| shared.cache.forget(part));
        }
        let read = shared.reads.range(&block_object(block.ulid(), name), range).await;
        let read = read.map_err(|error| match error {
            object_store::Error::NotFound { .. } => {
                block.status.missing.store(true, Relaxed);
                BlockVanished.because("it is not in the bucket any more")
            }
            error => error.to_string().into(),
        });
        let decoded = read.and_then(|bytes| {
            shared.metrics.needed_bytes.inc_by(bytes.len() as u64);
            let decoded = decode(&bytes)?;
            for (part, piece) in parts.iter().zip(bytes.chunks(PIECE_BYTES as usize)) {
                part.inspect(|part| shared.cache.put(*part, Bytes::copy_from_slice(piece)));
            }
            Ok((decoded, hold))
        });
        Ok(decoded.map_err(|reason| extras::warning(block.meta(), name, reason)))
    }

    fn pages(self) -> BoxFuture<'a, (Self, Outcome<Vec<Page>>)> {
        let read = async move {
            let size = extras::listed_size(self.block.meta(), self.name).unwrap_or(0);
            let trailer = size.saturating_sub(TRAILER_BYTES as u64)..size;
            match self.read(trailer, |bytes| extras::directory_range(bytes, size)).await? {
                Ok((range, _)) => {
                    let start = range.start;
                    self.read(range, |bytes| extras::read_directory(bytes, start)).await
                }
                Err(warning) => Ok(Err(warning)),
            }
        };
        Box::pin(async move { (self, read.await) })
    }

    fn page<T: Send + 'a>(
        self,
        page: Page,
        decode: fn(&Page, &[u8]) -> Result<T, String>,
    ) -> BoxFuture<'a, (Self, Outcome<T>)> {
        Box::pin(async move {
            // Yield here, because a query whose pages are all cached would otherwise never release the thread, and a
            // timeout could not cancel it.
            tokio::task::yield_now().await;
            (self, self.read(page.bytes.clone(), |bytes| decode(&page, bytes)).await)
        })
    }
}

impl TenantBlocks {
    /// Returns the blocks that have the file `name`, newest first, and the warnings for `range`. Includes the blocks
    /// that overlap `range` and those that start up to one block range after it, whose exemplars may lie in it.
    async fn blocks_with(&self, name: &str, range: TimeRange) -> (Vec<Arc<RemoteBlock>>, Vec<Warning>) {
        let read = Read {
            tenant: &self.tenant,
            matchers: &[],
            range,
            overdue: self.shared.freshness.check(&*self.shared.env.clock).await,
            is_catalog: false,
        };
        let holding = extras::holding_exemplars(range);
        self.shared.load(&self.tenant, holding).await;
        let state = self.shared.state();
        let mut blocks = state.chosen(&self.tenant, holding, any_resolution()).blocks;
        let warnings = match self.is_beside_receivers && is_uncut(range, self.shared.env.clock.now()) {
            true => state.block_warnings(&self.tenant, range, |_| false),
            false => self.shared.narrow(&state, &read, &mut blocks).warnings,
        };
        blocks.retain(|block| {
            block.meta().range().overlaps(holding) && extras::listed_size(block.meta(), name).is_some()
        });
        blocks.sort_by_key(|block| std::cmp::Reverse((block.meta().max_time, block.ulid())));
        (blocks, warnings)
    }

    /// Reads the page directory of the file `name` in each block, and returns the pages that `is_needed` selects.
    async fn needed_pages<'a>(
        &'a self,
        (blocks, name): (&'a [Arc<RemoteBlock>], &'static str),
        mut is_needed: impl FnMut(&RemoteBlock, &Page) -> bool,
        warnings: &mut Vec<Warning>,
    ) -> Result<(Vec<(File<'a>, Page)>, Hold), SelectError> {
        let (shared, mut reads) = (&*self.shared, Vec::new());
        for block in blocks {
            reads.push(File { shared, block, name }.pages());
        }
        let (mut reads, mut needed) = (stream::iter(reads).buffered(READS_IN_FLIGHT), Vec::new());
        let mut hold = Hold::current();
        while let Some((file, outcome)) = reads.next().await {
            match outcome? {
                Ok((mut pages, _hold)) => {
                    pages.retain(|page| is_needed(file.block, page));
                    hold.grow(DECODED_GROWTH * size_of_val(&*pages))?;
                    needed.extend(pages.into_iter().map(|page| (file, page)));
                }
                Err(warning) => warnings.push(warning),
            }
        }
        Ok((needed, hold))
    }

    /// Syncs if one of the blocks has vanished, since a compactor may have replaced it. Returns whether any block had
    /// vanished.
    async fn has_resynced(&self, mut blocks: Vec<Arc<RemoteBlock>>) -> bool {
        blocks.retain(|block| block.status.missing.load(Relaxed));
        if !blocks.is_empty() {
            self.resync_briefly(&blocks).await;
        }
        !blocks.is_empty()
    }

    pub(super) async fn find_exemplars(
        &self,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Listed<ExemplarSeries>, SelectError> {
        let retention = self.shared.exemplar_retention.get().filter(|_| !self.tenant.is_all());
        let period = retention.and_then(|of_tenant| of_tenant(&self.tenant));
        let range = extras::unexpired(range, period, self.shared.env.clock.now());
        if range.is_empty() {
            return Ok(Listed::default());
        }
        let mut may_retry = true;
        loop {
            let (mut blocks, mut warnings) = self.blocks_with(EXEMPLARS_FILE, range).await;
            let mut own = std::collections::HashMap::new();
            blocks.retain(|block| {
                let rewrite = || rewrite_selectors(selectors, &block.visible);
                !own.entry(block.visible.clone()).or_insert_with(rewrite).is_empty()
            });
            let is_needed = |block: &RemoteBlock, page: &Page| page.may_match(&own[&block.visible], range);
            let (pages, _hold) = self
                .needed_pages((&blocks, EXEMPLARS_FILE), is_needed, &mut warnings)
                .await?;
            let reads = Vec::from_iter(
                pages
                    .into_iter()
                    .map(|(file, page)| file.page(page, extras::read_exemplars)),
            );
            let mut reads = stream::iter(reads).buffered(READS_IN_FLIGHT);
            let (mut items, mut pace) = (Vec::new(), Pace::default());
            while let Some((File { block, .. }, outcome)) = reads.next().await {
                match outcome? {
                    Ok((page, _hold)) => {
                        let query = (&own[&block.visible][..], range);
                        let mut found = extras::select_exemplars(page, query, &mut pace).await?;
                        extras::remove_exemplars(&mut found, |labels| block.deletions.intervals(labels));
                        for series in &mut found {
                            series.labels = series.labels.overridden_by(&block.visible);
                        }
                        items.append(&mut found);
                    }
                    Err(warning) => warnings.push(warning),
                }
            }
            if warnings.is_empty() || !std::mem::take(&mut may_retry) || !self.has_resynced(blocks.clone()).await {
                let items = extras::merge_exemplars(items);
                warnings.dedup();
                return Ok(Listed { items, warnings });
            }
        }
    }

    pub(super) async fn find_metadata(&self, family: Option<&str>) -> Result<Listed<Metadata>, SelectError> {
        let mut may_retry = true;
        loop {
            let (blocks, mut warnings) = self.blocks_with(METADATA_FILE, TimeRange::ALL).await;
            // Metadata rarely changes, so most blocks have the same pages as a newer block. Read each distinct page
            // only once.
            let mut seen = HashSet::new();
            let is_needed = |_: &RemoteBlock, page: &Page| {
                page.may_describe(family) && seen.insert((page.checksum, page.bytes.end - page.bytes.start))
            };
            let (pages, _hold) = self
                .needed_pages((&blocks, METADATA_FILE), is_needed, &mut warnings)
                .await?;
            let reads = Vec::from_iter(
                pages
                    .into_iter()
                    .map(|(file, page)| file.page(page, extras::read_metadata)),
            );
            let (mut reads, mut set) = (stream::iter(reads).buffered(READS_IN_FLIGHT), MetadataSet::default());
            while let Some((_, outcome)) = reads.next().await {
                match outcome? {
                    Ok((page, _hold)) => set.add(page, family)?,
                    Err(warning) => warnings.push(warning),
                }
            }
            if warnings.is_empty() || !std::mem::take(&mut may_retry) || !self.has_resynced(blocks.clone()).await {
                let items = set.into_entries();
                warnings.dedup();
                return Ok(Listed { items, warnings });
            }
        }
    }
}
