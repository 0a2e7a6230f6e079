//! Leases, with which several compactors divide the work.
//!
//! A lease only avoids duplicate work. Safety never depends on it: two results of the same inputs are both correct,
//! and the next pass removes one of them.

use crate::bucket::{BucketError, delete_object};
use futures::TryStreamExt as _;
use model::{
    env::{Clock, unless},
    time::Timestamp,
};
use object_store::{Error, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, UpdateVersion, path::Path};
use serde::{Deserialize, Serialize};
use std::{collections::HashMap, sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;
use ulid::Ulid;

const LEASES_DIR: &str = "narthex-compactor/leases";

/// How long a lease lasts without renewal. After that, another compactor can take it over.
pub(super) const LEASE_TTL_MS: i64 = 120_000;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

/// Tolerated clock skew between compactors. A lease whose expiry is further ahead than the TTL plus this skew is
/// ignored, because its holder's wrong clock would otherwise block the work until then.
const CLOCK_SKEW_MAX_MS: i64 = 15 * 60_000;

/// Size limit of a lease object. A larger object counts as an expired lease.
const LEASE_BYTES_MAX: u64 = 4096;

/// How long a released lease keeps its result. This must be longer than the round of any other compactor.
const RESULT_KEPT_MS: i64 = 24 * 3_600_000;

/// The content of a lease object. An unreadable one counts as expired.
#[derive(Default, Serialize, Deserialize)]
struct Lease {
    owner: String,
    expires: Timestamp,
    /// See [`Leases::last_result`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    result: Option<Ulid>,
}

/// A lease that jobs of this compactor hold or ask for.
#[derive(Default)]
struct Shared {
    jobs: usize,
    result: Option<Ulid>,
}

/// Counts a job in [`Shared::jobs`] until it is dropped.
struct Share<'a>(&'a Leases, &'a str);

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.0.shared.lock().retain(|name, shared| {
            shared.jobs -= usize::from(name == self.1);
            shared.jobs > 0
        });
    }
}

/// One compactor's access to the leases of a bucket.
pub(super) struct Leases {
    pub(super) store: Arc<dyn ObjectStore>,
    clock: Arc<dyn Clock>,
    pub(super) owner: String,
    /// Whether the store honours `If-None-Match`.
    can_create: bool,
    /// Whether the store honours `If-Match`.
    can_update: bool,
    /// Whether the disk was too full to probe the store.
    pub(super) is_unprobed: bool,
    shared: Mutex<HashMap<String, Shared>>,
}

impl Leases {
    /// Probes the store for each kind of conditional put, and for deletion.
    pub(super) async fn open(
        store: Arc<dyn ObjectStore>,
        clock: Arc<dyn Clock>,
        owner: String,
    ) -> Result<Self, BucketError> {
        let path = path_of(&format!("probe-{owner}"));
        let mut leases = Self {
            store: Arc::clone(&store),
            clock,
            owner,
            can_create: false,
            can_update: false,
            is_unprobed: false,
            shared: Mutex::default(),
        };
        delete_object(&*store, &path).await?;
        let put = async |text: &'static str, mode: PutMode| store.put_opts(&path, text.into(), mode.into()).await;
        // Test each kind of conditional put with both a true and a false condition, because a store may wrongly reject
        // the true one or accept the false one.
        if put("1", PutMode::Create).await.is_ok() {
            leases.can_create = put("1", PutMode::Create).await.is_err_and(|error| is_conflict(&error));
        } else {
            let written = put("1", PutMode::Overwrite).await;
            if let Err(error) = written.map_err(BucketError::store(format!("write {path}"))) {
                // Continue without probing on a full disk, because the compactor may be needed to free space.
                leases.is_unprobed = true;
                return if error.is_full() { Ok(leases) } else { Err(error) };
            }
        }
        if let Some((_, version)) = leases.read(&path).await?
            && put("2", PutMode::Update(version.clone())).await.is_ok()
        {
            leases.can_update = (put("3", PutMode::Update(version)).await).is_err_and(|error| is_conflict(&error));
        }
        delete_object(&*store, &path).await?;
        if !leases.can_create {
            tracing::warn!(
                "the bucket does not support conditional puts; several compactors may repeat each other's work"
            );
        }
        Ok(leases)
    }

    /// Takes or renews the lease `name`. Returns `false` if another compactor holds it.
    pub(super) async fn acquire(&self, name: &str) -> Result<bool, BucketError> {
        let path = path_of(name);
        let found = self.read(&path).await?;
        let stored = found.as_ref().and_then(|(lease, _)| lease.result);
        let mode = match found {
            Some((lease, _)) if self.is_taken(&lease) => return Ok(false),
            Some((_, version)) if self.can_update => PutMode::Update(version),
            None if self.can_create => PutMode::Create,
            _ => PutMode::Overwrite,
        };
        if let Some(shared) = self.shared.lock().get_mut(name) {
            shared.result = shared.result.or(stored);
        }
        let expires = self.clock.now().saturating_add(LEASE_TTL_MS);
        match self.write(&path, expires, self.last_result(name), mode).await {
            Ok(()) => Ok(true),
            Err(error) if is_conflict(&error) => match self.read(&path).await? {
                // A retried request can conflict with its own first attempt.
                Some((found, _)) if found.owner == self.owner => Ok(true),
                // Nobody holds the lease, so the store rejected a valid condition. Report that, or the work would
                // silently never be done.
                Some((found, _)) if !self.is_taken(&found) => Err(BucketError::store(format!("write {path}"))(error)),
                _ => Ok(false),
            },
            Err(error) => match BucketError::store(format!("write {path}"))(error) {
                error if error.is_full() => Ok(true),
                error => Err(error),
            },
        }
    }

    async fn write(&self, path: &Path, expires: Timestamp, result: Option<Ulid>, mode: PutMode) -> Result<(), Error> {
        let owner = self.owner.clone();
        let json = serde_json::json!(Lease { owner, expires, result }).to_string();
        self.store.put_opts(path, json.into(), mode.into()).await.map(drop)
    }

    /// Runs `work` under the lease `name`, which this compactor's jobs share. Returns `None` if another compactor holds
    /// the lease or takes it meanwhile.
    pub(super) async fn holding<T, E: From<BucketError>>(
        &self,
        name: &str,
        work: impl Future<Output = Result<T, E>> + Unpin,
    ) -> Result<Option<T>, E> {
        self.shared.lock().entry(name.to_owned()).or_default().jobs += 1;
        let share = Share(self, name);
        if !self.acquire(name).await? {
            return Ok(None);
        }
        let outcome = unless(work, Box::pin(self.keep(name))).await.transpose();
        let result = self.last_result(name);
        drop(share);
        if !self.shared.lock().contains_key(name) {
            self.release(name, result).await;
        }
        outcome
    }

    /// Returns the last result block recorded for a lease that this compactor holds. If that block is newer than a
    /// plan's scan, another compactor may already have done the plan's jobs.
    pub(super) fn last_result(&self, name: &str) -> Option<Ulid> {
        self.shared.lock().get(name)?.result
    }

    /// Notes the result of a job under a lease that this compactor holds. The note outlasts the lease.
    pub(super) fn note_result(&self, name: &str, block: Ulid) {
        if let Some(shared) = self.shared.lock().get_mut(name) {
            shared.result = Some(block);
        }
    }

    /// Whether another compactor holds a lease.
    fn is_taken(&self, lease: &Lease) -> bool {
        let remaining = lease.expires.saturating_sub(self.clock.now());
        lease.owner != self.owner && (1..=LEASE_TTL_MS + CLOCK_SKEW_MAX_MS).contains(&remaining)
    }

    /// Renews the lease `name` periodically. Returns only once another compactor has taken it.
    pub(super) async fn keep(&self, name: &str) {
        loop {
            self.clock.sleep(RENEWAL_INTERVAL).await;
            match self.acquire(name).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => tracing::warn!(%error, "cannot renew a compaction lease"),
            }
        }
    }

    /// Releases the lease `name` if this compactor holds it. If that fails, the lease expires by itself.
    pub(super) async fn release(&self, name: &str, result: Option<Ulid>) {
        let path = path_of(name);
        let Ok(Some((lease, _))) = self.read(&path).await else {
            return;
        };
        if lease.owner != self.owner {
            return;
        }
        match result {
            Some(_) => drop(self.write(&path, 0, result, PutMode::Overwrite).await),
            None => drop(delete_object(&*self.store, &path).await),
        }
    }

    /// Deletes the leases that nobody has taken for a long time.
    pub(super) async fn prune(&self, now: Timestamp) -> Result<(), BucketError> {
        let listed: Result<Vec<ObjectMeta>, _> = self.store.list(Some(&LEASES_DIR.into())).try_collect().await;
        for object in listed.map_err(BucketError::store("list the leases"))? {
            if now.saturating_sub(object.last_modified.timestamp_millis()) > RESULT_KEPT_MS {
                delete_object(&*self.store, &object.location).await?;
            }
        }
        Ok(())
    }

    async fn read(&self, path: &Path) -> Result<Option<(Lease, UpdateVersion)>, BucketError> {
        let read = async {
            let response = self.store.get(path).await?;
            let version = UpdateVersion {
                e_tag: response.meta.e_tag.clone(),
                version: response.meta.version.clone(),
            };
            let lease = match response.meta.size <= LEASE_BYTES_MAX {
                true => serde_json::from_slice(&response.bytes().await?).unwrap_or_default(),
                false => Lease::default(),
            };
            Ok((lease, version))
        };
        match read.await {
            Err(Error::NotFound { .. }) => Ok(None),
            read => read.map(Some).map_err(BucketError::store(format!("read {path}"))),
        }
    }
}

fn path_of(name: &str) -> Path {
    Path::from(format!("{LEASES_DIR}/{name}"))
}

fn is_conflict(error: &Error) -> bool {
    matches!(error, Error::AlreadyExists { .. } | Error::Precondition { .. })
}
