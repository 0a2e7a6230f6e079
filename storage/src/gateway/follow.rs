//! Follows the index that another gateway keeps current, instead of listing the bucket.
//!
//! A follower polls one small object, and holds the shards of the tenants that it has recently read. If the index is
//! missing, damaged or overdue, it lists the bucket. If it may write the index, it then becomes the *lister*, and the
//! other gateways follow it.

use super::{
    Gateway, Shared, SyncReport,
    root::{Current, LARGE_OBJECTS, ListingId, Root, SLACK},
    state::State,
    sync::{Inventory, Ledger, served},
};
use crate::bucket::{
    BucketError, Manifest, ManifestBlock,
    index::{CURRENT, ROOT, fingerprint, read_part, read_record, shard_of},
    list_deletion_ids, read_meta,
};
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{Either, select},
    stream,
};
use model::{memory::Demand, tenant::Tenant, time::TimeRange};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use ulid::Ulid;

/// How long a tenant's blocks and their cached headers stay after its last read.
const KEEP: Duration = Duration::from_secs(24 * 3600);

/// Like [`KEEP`], but after a read of all tenants or while memory is short.
const KEEP_BRIEFLY: Duration = Duration::from_secs(600);

/// A listing that claims to have taken longer is not followed, because it would not become overdue in time.
const LISTING_MAX: Duration = Duration::from_secs(24 * 3600);

/// How long a read waits for its tenant's shard. After one timeout, reads return a warning at once, until the next poll
/// has loaded the shard.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The expected maximum time between the creation of a block's ID and its upload by a running receiver or compactor.
const UPLOAD_MS: i64 = 1_800_000;

const READS_IN_FLIGHT: usize = 16;

/// The needed shards by name: each with its fingerprint, or `None` if it is loaded already.
type Shards = Vec<(String, Option<(u64, Manifest)>)>;

/// The part of the index that a follower holds.
#[derive(Default)]
pub(super) struct Followed {
    pub(super) root: Arc<Root>,
    /// The loaded shards, each with its fingerprint.
    shards: BTreeMap<String, (u64, Manifest)>,
    /// The blocks of `shards`, and the deletion requests.
    pub(super) inventory: Inventory,
}

impl Gateway {
    /// Like [`Self::sync`], but in a large bucket it reads the index of the gateway that lists it, if that is current.
    /// The result may then be two sync intervals old. It needs [`Self::expect_sync_every`].
    pub async fn refresh(&self) -> Result<SyncReport, BucketError> {
        self.shared.refresh().await
    }

    /// Returns once this gateway has itself listed the bucket, beginning after the monotonic time `since`. If it has
    /// published that listing, the result identifies it for [`Self::refresh_since`] on other gateways.
    pub async fn list_since(&self, since: Duration) -> Result<Option<ListingId>, BucketError> {
        let (shared, clock) = (&self.shared, &self.shared.env.clock);
        // Delay the listing, because another gateway follows it only if it began at least `SLACK` after that gateway's
        // own last listing.
        let is_followed = shared.syncing.lock().await.may_follow;
        let since = if is_followed { since + SLACK } else { since };
        let pause = since.saturating_sub(clock.monotonic());
        if !pause.is_zero() {
            clock.sleep(pause).await;
        }
        let mut ledger = shared.syncing.lock().await;
        shared.list_since(&mut ledger, since).await?;
        Ok(ledger.served.filter(|served| ledger.id == Some(served.lister)))
    }

    /// Like [`Self::list_since`], but the index suffices if it has `listing`, which began after `since`.
    pub async fn refresh_since(&self, since: Duration, listing: ListingId) -> Result<(), BucketError> {
        let (shared, mut ledger) = (&self.shared, self.shared.syncing.lock().await);
        let has_listing = |ledger: &Ledger| ledger.served.is_some_and(|served| served.includes(listing));
        if !has_listing(&ledger) && ledger.own_listing <= Some(since) {
            shared.refresh_with(&mut ledger).await?;
        }
        if has_listing(&ledger) {
            return Ok(());
        }
        shared.list_since(&mut ledger, since).await
    }

    /// Loads the blocks of `tenant`, which may be [`Tenant::all`]. Queries do so themselves, but after
    /// [`Self::refresh`] the methods that return blocks know only the loaded ones.
    pub async fn load(&self, tenant: &Tenant) {
        self.shared.load(tenant, TimeRange::ALL).await;
    }
}

impl Shared {
    pub(super) async fn refresh(&self) -> Result<SyncReport, BucketError> {
        self.refresh_with(&mut *self.syncing.lock().await).await
    }

    async fn refresh_with(&self, ledger: &mut Ledger) -> Result<SyncReport, BucketError> {
        let is_first = self.begin(ledger);
        if ledger.may_follow && !self.headers.is_bucket_local() {
            match Box::pin(self.follow(ledger, is_first)).await {
                Ok(Some(report)) => return Ok(report),
                Err(error) if !error.is_not_found() => {
                    tracing::warn!(%error, "cannot follow the bucket's index; listing the bucket");
                }
                _ => {}
            }
            ledger.may_follow = !is_first;
        }
        Box::pin(self.list(ledger, is_first)).await
    }

    /// Returns the age of another gateway's listing, if it is recent enough to follow.
    fn age_of(&self, ledger: &mut Ledger, current: Current) -> Option<Duration> {
        if current.took > LISTING_MAX {
            return None;
        }
        let (interval, clock) = (self.freshness.interval()?, &self.env.clock);
        // The time since this process first read `current` is a lower bound on its age, even if the lister's clock is
        // ahead.
        ledger.current.take_if(|(known, _)| *known != current);
        let (_, first_read) = *ledger.current.get_or_insert((current, clock.monotonic()));
        let apart = Duration::from_millis(clock.now().abs_diff(current.listed));
        let age = apart.max(clock.monotonic().saturating_sub(first_read) + current.took);
        let limit = (interval * 3 / 2).saturating_add(current.took.saturating_mul(2)) + SLACK;
        (ledger.id != Some(current.lister) && age <= limit).then_some(age)
    }

    /// Whether a recently made block has changed since the listing. A new process checks that, because it may replace a
    /// lister that uploaded its last blocks and stopped.
    async fn has_recent_upload(&self, current: Current) -> Result<bool, BucketError> {
        let first = Ulid::from_parts(current.listed.saturating_sub(UPLOAD_MS).max(0) as u64, 0);
        let mut objects = self.bucket.list_with_offset(None, &first.to_string().into());
        let mut foreign = 0;
        while let Some(object) = objects
            .try_next()
            .await
            .map_err(BucketError::store("list the bucket"))?
        {
            let directory = object.location.as_ref().split('/').next();
            let is_block = directory.is_some_and(|name| Ulid::from_string(name).is_ok());
            foreign += usize::from(!is_block);
            // Stores round the time down to seconds.
            if is_block && object.last_modified.timestamp_millis() + 1000 > current.listed {
                return Ok(true);
            }
            if foreign > LARGE_OBJECTS / 2 {
                break;
            }
        }
        Ok(false)
    }

    /// Returns the root that `current` announces, or `None` if this process should list the bucket itself.
    async fn root_of(&self, current: Current) -> Result<Option<Arc<Root>>, BucketError> {
        let known = self.followed.lock().await.as_ref().map(|known| known.root.clone());
        let root = match known.filter(|root| root.version == current.root) {
            Some(root) => root,
            None if self.stored_root().await? != current.stored_root => return Ok(None),
            None => Arc::new(read_record(&*self.bucket, ROOT).await?),
        };
        let adds_summaries =
            self.settings.writes_manifest && root.settings.is_none() && self.summary_settings().is_some();
        if root.version != current.root || adds_summaries {
            return Ok(None);
        }
        // The lister's read failures may be local to it. If this process can read such a block, it lists the bucket
        // itself.
        let transient = root.failures.iter().filter(|(.., transient)| *transient);
        for (ulid, ..) in Vec::from_iter(transient.take(READS_IN_FLIGHT)) {
            if read_meta(&*self.bucket, *ulid).await.is_ok() {
                return Ok(None);
            }
        }
        Ok(Some(root))
    }

    /// Syncs from the index. Returns `None` if it is not current.
    async fn follow(&self, ledger: &mut Ledger, is_first: bool) -> Result<Option<SyncReport>, BucketError> {
        let current: Current = read_record(&*self.bucket, CURRENT).await?;
        let Some(age) = self.age_of(ledger, current) else {
            return Ok(None);
        };
        let started = self.env.clock.monotonic().saturating_sub(age);
        if let Some((_, report)) = ledger.listed.filter(|(earliest, _)| current.listed < *earliest) {
            // This process already has a later listing. It keeps that result and waits for the next published one,
            // because otherwise two listers would both keep listing.
            let requests = BTreeSet::from_iter(ledger.inventory.deletions.iter().map(|request| request.id()));
            let is_same = list_deletion_ids(&*self.bucket).await? == requests;
            return Ok((is_same && self.is_current(&self.state())).then_some(report));
        }
        if is_first && self.has_recent_upload(current).await? {
            return Ok(None);
        }
        let Some(root) = self.root_of(current).await? else {
            return Ok(None);
        };
        self.sync_deletions(&mut ledger.inventory).await?;

        let before = served(&self.state());
        let mut guard = self.followed.lock().await;
        let read = self.read_shards(guard.as_ref(), &root, &ledger.inventory.known).await?;
        let followed = guard.get_or_insert_default();
        followed.root = root.clone();
        followed.inventory.deletions.clone_from(&ledger.inventory.deletions);
        (followed.inventory.unreadable_deletions).clone_from(&ledger.inventory.unreadable_deletions);
        ledger.forget_blocks();
        let unloaded = self.state().unloaded_headers();
        let report = self.install_followed(followed, read);
        self.freshness.listed(started, started.saturating_add(current.took));
        (ledger.listed, ledger.served) = (Some((current.listed, report)), Some(current.id()));
        self.is_load_overdue.store(false, Ordering::Relaxed);
        let known = followed.inventory.known.clone();
        drop(guard);

        self.save_metadata(ledger, &known, Some(&root));
        if !root.failures.iter().any(|(.., transient)| *transient) {
            self.record_listing(current.listed, known.keys(), Some(&root));
        }
        // Reads may load further shards meanwhile.
        let failed = self.prepare(&unloaded).await;
        let guard = self.followed.lock().await;
        let report = self.install(self.state().without(failed), report, &before);
        let known = guard.as_ref().map_or(&known, |followed| &followed.inventory.known);
        self.clean_cache(known, &ledger.inventory.deletions, &mut ledger.purged);
        Ok(Some(report))
    }

    /// The tenants of `root` whose shards this process does not need.
    fn idle_tenants<'a>(&self, root: &'a Root) -> impl Iterator<Item = &'a String> + use<'a> {
        let (mut used, now) = (self.used.lock(), self.env.clock.monotonic());
        let is_short = self.metadata.budget().available(Demand::Cache) == 0;
        used.retain(|tenant, at| match tenant.is_all() || is_short {
            true => now.saturating_sub(*at) < KEEP_BRIEFLY,
            false => now.saturating_sub(*at) < KEEP,
        });
        let needs_all = root.settings != self.summary_settings() || used.contains_key(&Tenant::all());
        let used = BTreeSet::from_iter(used.keys().map(ToString::to_string));
        (root.tenants.keys()).filter(move |tenant| !needs_all && !used.contains(*tenant))
    }

    /// Returns the shards that this process needs. Blocks that `followed` or `known` has already are shared.
    async fn read_shards(
        &self,
        followed: Option<&Followed>,
        root: &Root,
        known: &BTreeMap<Ulid, Arc<ManifestBlock>>,
    ) -> Result<Shards, BucketError> {
        let idle = BTreeSet::from_iter(self.idle_tenants(root).map(|tenant| shard_of(Some(tenant))));
        let known = followed.map_or(known, |followed| &followed.inventory.known);
        let needed = root.shards.iter().filter(|(name, _)| !idle.contains(*name));
        let reads = Vec::from_iter(needed.map(|(name, &version)| async move {
            let held = followed.and_then(|followed| followed.shards.get(name));
            if held.is_some_and(|(held, _)| *held == version) {
                return Ok((name.clone(), None));
            }
            let mut shard = read_part(&*self.bucket, name).await?;
            let found = fingerprint(&shard.blocks);
            if found != version && shard.written <= root.listed {
                return Err(BucketError::invalid(
                    &name.as_str().into(),
                    "the shard is older than the root",
                ));
            }
            for block in &mut shard.blocks {
                if let Some(same) = known.get(&block.meta.ulid).filter(|known| *known == block) {
                    *block = same.clone();
                }
            }
            Ok((name.clone(), Some((found, shard))))
        }));
        stream::iter(reads).buffered(READS_IN_FLIGHT).try_collect().await
    }

    /// Replaces the shards of `followed` with the result of [`Self::read_shards`], and serves their blocks.
    fn install_followed(&self, followed: &mut Followed, read: Shards) -> SyncReport {
        let mut held = std::mem::take(&mut followed.shards);
        let shards = (read.into_iter()).filter_map(|(name, shard)| Some((name.clone(), shard.or(held.remove(&name))?)));
        followed.shards = shards.collect();
        let inventory = &mut followed.inventory;
        (inventory.known, inventory.vanished) = Default::default();
        for (name, (_, shard)) in &followed.shards {
            let present = shard.blocks.iter().filter(|block| !block.has_vanished());
            (inventory.known).extend(present.map(|block| (block.meta.ulid, block.clone())));
            let expected = shard.blocks.iter().filter(|block| block.is_expected());
            (inventory.vanished.expected).insert(name.clone(), expected.cloned().collect());
            inventory.vanished.adopt(shard);
        }
        let mut state = self.build_state(inventory, &followed.root.failures());
        state.summarise(&followed.root, |shard| followed.shards.contains_key(shard));
        let report = SyncReport {
            partial: followed.root.partial,
            ..SyncReport::default()
        };
        self.install(state, report, &BTreeSet::new())
    }

    /// Notes a read of `tenant`, and loads its blocks if they are needed for `range`. A failure shows in the state's
    /// warnings.
    pub(super) async fn load(&self, tenant: &Tenant, range: TimeRange) {
        let state = self.state();
        let is_lacking = state.unloaded_of(tenant, range).next().is_some();
        if is_lacking || tenant.is_all() || state.by_tenant.contains_key(tenant) {
            self.used.lock().insert(tenant.clone(), self.env.clock.monotonic());
        }
        if is_lacking && self.is_current(&state) && !self.is_load_overdue.load(Ordering::Relaxed) {
            let load = Box::pin(self.load_used(tenant, range));
            if let Either::Right(_) = select(load, self.env.clock.sleep(LOAD_TIMEOUT)).await {
                self.is_load_overdue.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Loads the shards of all waiting reads together. If the index fails, the bucket is listed.
    async fn load_used(&self, tenant: &Tenant, range: TimeRange) {
        let is_loaded = || self.state().unloaded_of(tenant, range).next().is_none();
        let mut guard = self.followed.lock().await;
        let Some(followed) = guard.as_mut().filter(|_| !is_loaded()) else {
            return;
        };
        match self.read_shards(Some(followed), &followed.root, &BTreeMap::new()).await {
            Ok(read) => {
                self.install_followed(followed, read);
                return;
            }
            Err(error) => tracing::warn!(%error, "cannot load a tenant's blocks from the index; listing the bucket"),
        }
        drop(guard);
        let mut ledger = self.syncing.lock().await;
        if !is_loaded() && !self.freshness.has_failed() {
            let _ = Box::pin(self.list(&mut ledger, false)).await;
        }
    }
}

impl State {
    /// Adds what `root` says about the bucket, and about the tenants whose shard is not loaded.
    pub(super) fn summarise(&mut self, root: &Root, is_loaded: impl Fn(&str) -> bool) {
        let unloaded = (root.tenants.iter()).filter(|(tenant, _)| !is_loaded(&shard_of(Some(tenant))));
        let unloaded = unloaded.filter_map(|(tenant, summary)| Some((Tenant::new(tenant).ok()?, summary.clone())));
        (self.unloaded, self.anchors) = (Arc::new(HashMap::from_iter(unloaded)), root.anchors.clone());
    }
}
