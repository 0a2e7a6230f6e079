//! A sorted read in which each block is read by one source.
//!
//! Sources confirm the blocks that they read. If one is missed, or a source that nothing replaces fails, the read is
//! repeated from every source, and continues after the last series that was returned.

use super::{
    Failures, TenantFanout,
    division::{Division, Offer},
    failures::Bucket,
    peeked::Peeked,
    resolutions::{self, Skipped},
};
use crate::{
    merge::{MergedSet, OnFailure},
    scan::Scans,
};
use futures::future::{BoxFuture, join, try_join_all};
use model::{
    label::Labels,
    matcher::{MatchOp, Matcher},
    select::{BLOCK_ID, Catalog, Origin, SelectError, SelectRequest, Series, SeriesSet, Session},
};
use std::{collections::HashSet, sync::Arc};

/// Samples younger than this are still in the head.
const NEVER_DOWNSAMPLED_MS: i64 = 90 * 60_000;

/// A read, divided among the sources that responded.
pub(super) struct Plan {
    pub(super) division: Division,
    /// Sources without a catalog, which are asked for all they have.
    pub(super) plain: Vec<usize>,
    pub(super) failures: Failures,
    /// By source, the session that carried its catalog.
    pub(super) sessions: Vec<Option<Box<dyn Session>>>,
    /// The times to skip in the blocks, if resolutions were chosen.
    pub(super) skipped: Option<Skipped>,
    /// Whether blocks are not read because the members have their samples.
    skips_blocks: bool,
}

impl Plan {
    /// Whether a plain read would read a block twice or at another resolution, or ask for a bucket that is left out.
    fn is_worthwhile(&self) -> bool {
        self.division.saves_reads() || self.skipped.is_some() || self.skips_blocks || self.leaves_out_a_bucket()
    }

    fn leaves_out_a_bucket(&self) -> bool {
        self.failures.buckets.iter().flatten().any(|bucket| bucket.is_left_out)
    }
}

/// Removes from the catalogs the blocks and warnings of the buckets that other sources make up for, and the blocks
/// whose samples the members hold. Returns whether there were any of the latter.
fn narrow_catalogs(catalogs: &mut [Option<Option<Catalog>>], failures: &mut Failures) -> bool {
    let bucket = |catalog: &mut Option<Option<Catalog>>| {
        let catalog = catalog.as_mut()?.as_mut()?;
        Some(Bucket {
            status: catalog.bucket.take()?,
            needs_blocks: false,
            is_left_out: false,
        })
    };
    failures.buckets = catalogs.iter_mut().map(bucket).collect();
    let held = failures.blocks_held_by_members();
    for catalog in catalogs.iter_mut().flatten().flatten() {
        catalog.bucket_blocks.retain(|block| !held.contains(&*block.id));
        catalog.lineage.retain(|block| !held.contains(&*block.block.id));
    }
    let skips_blocks = !held.is_empty();
    for (catalog, bucket) in catalogs.iter().zip(&mut failures.buckets) {
        if let (Some(Some(catalog)), Some(bucket)) = (catalog, bucket) {
            bucket.needs_blocks = !catalog.bucket_blocks.is_empty();
        }
    }
    failures.leave_out_replaced_buckets();
    for (catalog, bucket) in catalogs.iter_mut().zip(&failures.buckets) {
        if let (Some(Some(catalog)), Some(bucket)) = (catalog, bucket.as_ref().filter(|bucket| bucket.is_left_out)) {
            catalog.bucket_blocks.clear();
            catalog.lineage.clear();
            catalog
                .warnings
                .retain(|warning| !bucket.status.warnings.contains(warning));
        }
    }
    skips_blocks
}

/// Fails unless all `assigned` blocks were `read`.
pub(super) fn verify(assigned: &[String], read: &[String]) -> Result<(), SelectError> {
    let read: HashSet<&String> = read.iter().collect();
    match assigned.iter().find(|id| !read.contains(id)) {
        Some(id) => Err(SelectError::Unavailable(format!("block {id} was not read"))),
        None => Ok(()),
    }
}

/// `request` for the local data of a source.
pub(super) fn local_request(request: &SelectRequest, skipped: Option<&Skipped>) -> SelectRequest {
    let skipped = skipped
        .and_then(|skipped| skipped.get(resolutions::LOCAL))
        .into_iter()
        .flatten()
        .cloned();
    SelectRequest {
        blocks: [Origin::Local.matcher()].into_iter().chain(skipped).collect(),
        ..request.clone()
    }
}

/// `request` for these blocks of the bucket.
pub(super) fn share_request(
    request: &SelectRequest,
    blocks: &[String],
    skipped: Option<&Skipped>,
) -> Result<SelectRequest, SelectError> {
    let ids = Matcher::new(MatchOp::Regex, BLOCK_ID, &blocks.join("|"));
    let ids = ids.map_err(|error| SelectError::Unavailable(error.to_string()))?;
    let skipped = blocks.iter().filter_map(|id| skipped?.get(id)).flatten().cloned();
    Ok(SelectRequest {
        blocks: [Origin::Bucket.matcher(), ids].into_iter().chain(skipped).collect(),
        ..request.clone()
    })
}

impl TenantFanout {
    /// Asks every source what it would read, and divides that; `None` where reads are not divided.
    pub(super) async fn plan(&self, request: &SelectRequest) -> Result<Option<Plan>, SelectError> {
        if self.rules.scans.is_none() || self.is_local() || !request.blocks.is_empty() {
            return Ok(None);
        }
        let mut failures = self.failures(request.range)?;
        let offered = self.ask_all(&mut failures, |select| select.catalog_with_session(request));
        let (mut catalogs, sessions): (Vec<_>, Vec<_>) = offered.await?.into_iter().map(Option::unzip).unzip();
        // The failure of the only source is an error under every policy, which the plain read reports.
        if let [None] = catalogs[..] {
            return Ok(None);
        }
        let skips_blocks = narrow_catalogs(&mut catalogs, &mut failures);
        let resolution = self.resolution.for_selector(&request.hints);
        let mut known = Vec::from_iter(catalogs.iter_mut().flatten().flatten());
        // Labels are the same at every resolution.
        let skipped = (!request.labels_only).then(|| resolutions::choose(&mut known, request.range, resolution));
        let (mut offers, mut plain) = (Vec::new(), Vec::new());
        for (source, catalog) in catalogs.iter().enumerate() {
            match catalog {
                Some(Some(catalog)) => {
                    failures.reported.extend(catalog.warnings.iter().cloned());
                    offers.push(Offer {
                        source,
                        name: &self.sources[source].name,
                        is_store: source >= self.near && !catalog.has_local,
                        catalog,
                    });
                }
                Some(None) => plain.push(source),
                None => {}
            }
        }
        Ok(Some(Plan {
            division: Division::new(&offers),
            plain,
            skipped: skipped.flatten(),
            skips_blocks,
            failures,
            sessions: sessions.into_iter().map(Option::flatten).collect(),
        }))
    }

    /// Counts a read that is repeated in a plainer way.
    pub(super) fn fall_back(&self, error: &SelectError) {
        tracing::debug!(%error, "repeating a divided read");
        if let Some(scans) = &self.rules.scans {
            scans.fallbacks.inc();
        }
    }

    /// The divided read; `None` if dividing saves nothing or has failed.
    pub(super) async fn select_divided(
        &self,
        request: &SelectRequest,
    ) -> Result<Option<Box<dyn SeriesSet>>, SelectError> {
        if let Some(set) = self.select_beside_windows(request).await? {
            return Ok(Some(set));
        }
        let Some(plan) = self.plan(request).await?.filter(Plan::is_worthwhile) else {
            return Ok(None);
        };
        let request = SelectRequest {
            sorted: true,
            ..request.clone()
        };
        match self.open_divided(&request, plan).await {
            Ok(set) => Ok(Some(Box::new(Resuming {
                set,
                fallback: Some((self.clone(), request)),
                last: None,
            }))),
            Err(error @ (SelectError::Unavailable(_) | SelectError::Corrupt(_))) => {
                self.fall_back(&error);
                Ok(self.select_around_buckets(&request).await)
            }
            Err(error) => Err(error),
        }
    }

    /// A read of this process alone that leaves out the local blocks for which windows stand; `None` if there are none.
    async fn select_beside_windows(&self, request: &SelectRequest) -> Result<Option<Box<dyn SeriesSet>>, SelectError> {
        let is_old = |scans: &Arc<Scans>| request.range.min < scans.now().saturating_sub(NEVER_DOWNSAMPLED_MS);
        let may_have_windows = self.resolution.max_ms() > 0 && !request.labels_only && request.blocks.is_empty();
        if !(may_have_windows && self.is_local() && self.rules.scans.as_ref().is_some_and(is_old)) {
            return Ok(None);
        }
        let mut catalogs = Vec::new();
        for select in self.selects.iter() {
            // The plain read reports a failure.
            catalogs.push(select.catalog(request).await.ok().flatten().unwrap_or_default());
        }
        let resolution = self.resolution.for_selector(&request.hints);
        let skipped = resolutions::choose(&mut Vec::from_iter(&mut catalogs), request.range, resolution);
        let Some(skipped) = skipped.filter(|skipped| !skipped[resolutions::LOCAL].is_empty()) else {
            return Ok(None);
        };
        let request = SelectRequest {
            sorted: true,
            ..request.clone()
        };
        let open = |source: usize| match catalogs[source].has_local {
            true => self.selects[source].select(local_request(&request, Some(&skipped))),
            false => self.selects[source].select(request.clone()),
        };
        let mut failures = self.failures(request.range)?;
        let sets = self
            .ask_some(&mut failures, (0..catalogs.len()).collect(), open)
            .await?;
        Ok(Some(Box::new(
            MergedSet::new(sets, request.limit, failures).of_processes(self.near),
        )))
    }

    /// Repeats a failed read if a gateway now reports that it has lost the bucket, and others make up for that.
    async fn select_around_buckets(&self, request: &SelectRequest) -> Option<Box<dyn SeriesSet>> {
        let plan = self.plan(request).await.ok()?.filter(Plan::leaves_out_a_bucket)?;
        self.open_divided(request, plan).await.ok()
    }

    async fn open_divided(&self, request: &SelectRequest, plan: Plan) -> Result<Box<dyn SeriesSet>, SelectError> {
        let Plan {
            division,
            plain,
            mut failures,
            sessions,
            skipped,
            ..
        } = plan;
        drop(sessions);
        let open = async |source: usize, request: SelectRequest, assigned: &[String]| {
            let mut set = self.selects[source].select(request).await?;
            if assigned.is_empty() {
                return Ok(set);
            }
            let first = set.next().await.transpose()?;
            verify(assigned, &set.blocks())?;
            Ok::<_, SelectError>(Box::new(Peeked::new(first, set)) as Box<dyn SeriesSet>)
        };
        let is_needed = |source: &usize| division.local.get(source).is_some_and(|blocks| !blocks.is_empty());
        let local = |source: usize| -> BoxFuture<'_, _> {
            match division.local.get(&source) {
                Some(assigned) => Box::pin(open(source, local_request(request, skipped.as_ref()), assigned)),
                None => Box::pin(open(source, request.clone(), &[])),
            }
        };
        let needed: Vec<usize> = division.local.keys().copied().filter(is_needed).collect();
        let others = division.local.keys().copied().filter(|source| !is_needed(source));
        let others = self.ask_some(&mut failures, others.chain(plain).collect(), local);
        let mut needed_sets: Vec<_> = needed.iter().map(|source| local(*source)).collect();
        for (source, blocks) in &division.shares {
            needed_sets.push(Box::pin(open(
                *source,
                share_request(request, blocks, skipped.as_ref())?,
                blocks,
            )));
        }
        let (sets, needed_sets) = join(others, try_join_all(needed_sets)).await;
        let (mut sets, mut needed_sets) = (sets?, needed_sets?.into_iter());
        for source in &needed {
            sets[*source] = needed_sets.next();
        }
        let first_share = sets.len();
        sets.extend(needed_sets.map(Some));
        let needed = needed.into_iter().chain(first_share..sets.len()).collect();
        let merged = MergedSet::new(sets, request.limit, Needed { needed, failures });
        Ok(Box::new(merged.with_bucket_shares(first_share, division.gateways)))
    }
}

/// Ends a merge when an input fails whose blocks no other input reads.
struct Needed {
    needed: Vec<usize>,
    failures: Failures,
}

impl OnFailure for Needed {
    fn failed(&mut self, input: usize, error: SelectError) -> Result<(), SelectError> {
        match self.needed.contains(&input) {
            true => Err(error),
            false => self.failures.failed(input, error),
        }
    }

    fn warnings(&self) -> Vec<String> {
        self.failures.warnings()
    }

    fn patience(&self, missing: &[usize]) -> Option<BoxFuture<'static, ()>> {
        let is_needed = missing.iter().any(|input| self.needed.contains(input));
        (!is_needed).then(|| self.failures.patience(missing))?
    }

    fn given_up(&mut self, input: usize) -> Result<(), SelectError> {
        self.failures.given_up(input)
    }
}

/// A divided read that becomes an undivided one if it fails.
struct Resuming {
    set: Box<dyn SeriesSet>,
    /// `None` once it was used.
    fallback: Option<(TenantFanout, SelectRequest)>,
    /// The last series that was returned.
    last: Option<Labels>,
}

impl Resuming {
    async fn next_batch(&mut self) -> Result<Option<Vec<Series>>, SelectError> {
        loop {
            match self.set.next().await.transpose() {
                Ok(Some(mut batch)) => {
                    let returned = batch.partition_point(|series| Some(&series.labels) <= self.last.as_ref());
                    batch.drain(..returned);
                    if let Some(series) = batch.last() {
                        self.last = Some(series.labels.clone());
                        return Ok(Some(batch));
                    }
                }
                Err(error @ (SelectError::Unavailable(_) | SelectError::Corrupt(_))) => {
                    let Some((fanout, request)) = self.fallback.take() else {
                        return Err(error);
                    };
                    fanout.fall_back(&error);
                    self.set = match fanout.select_around_buckets(&request).await {
                        Some(set) => set,
                        None => fanout.select_everywhere(request).await?,
                    };
                }
                ended => return ended,
            }
        }
    }
}

impl SeriesSet for Resuming {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move { self.next_batch().await.transpose() })
    }

    fn warnings(&self) -> Vec<String> {
        self.set.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.set.blocks()
    }
}
