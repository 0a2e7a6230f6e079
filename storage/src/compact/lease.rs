//! Leases, with which several compactors divide the work.
//!
//! A lease only avoids duplicate work. Safety never depends on it: two results of the same inputs are both correct,
//! and the next pass removes one of them.

use crate::bucket::{BucketError, delete_object};
use model::{
    env::{Clock, unless},
    time::Timestamp,
};
use object_store::{Error, ObjectStore, ObjectStoreExt as _, PutMode, UpdateVersion, path::Path};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};

const LEASES_DIR: &str = "narthex-compactor/leases";

/// How long a lease lasts without renewal. After that, another compactor can take it over.
pub(super) const LEASE_TTL_MS: i64 = 120_000;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

/// Tolerated clock skew between compactors. A lease whose expiry is further ahead than the TTL plus this skew is
/// ignored, because its holder's wrong clock would otherwise block the work until then.
const CLOCK_SKEW_MAX_MS: i64 = 15 * 60_000;

/// Size limit of a lease object. A larger object counts as an expired lease.
const LEASE_BYTES_MAX: u64 = 4096;

/// The content of a lease object. An unreadable one counts as expired.
#[derive(Default, Serialize, Deserialize)]
struct Lease {
    owner: String,
    expires: Timestamp,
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
                // The compactor may be what frees the disk.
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
        let mode = match self.read(&path).await? {
            Some((lease, _)) if self.is_taken(&lease) => return Ok(false),
            Some((_, version)) if self.can_update => PutMode::Update(version),
            None if self.can_create => PutMode::Create,
            _ => PutMode::Overwrite,
        };
        let lease = Lease {
            owner: self.owner.clone(),
            expires: self.clock.now().saturating_add(LEASE_TTL_MS),
        };
        let json = serde_json::to_vec(&lease).map_err(|error| BucketError::invalid(&path, error.to_string()))?;
        match self.store.put_opts(&path, json.into(), mode.into()).await {
            Ok(_) => Ok(true),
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

    /// Runs `work` under the lease `name`. Returns `None` if another compactor holds the lease or takes it meanwhile.
    pub(super) async fn holding<T, E: From<BucketError>>(
        &self,
        name: &str,
        work: impl Future<Output = Result<T, E>> + Unpin,
    ) -> Result<Option<T>, E> {
        if !self.acquire(name).await? {
            return Ok(None);
        }
        let outcome = unless(work, Box::pin(self.keep(name))).await.transpose();
        self.release(name).await;
        outcome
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
    pub(super) async fn release(&self, name: &str) {
        let path = path_of(name);
        if let Ok(true) = self.is_held(&path).await {
            let _ = delete_object(&*self.store, &path).await;
        }
    }

    async fn is_held(&self, path: &Path) -> Result<bool, BucketError> {
        Ok(self
            .read(path)
            .await?
            .is_some_and(|(lease, _)| lease.owner == self.owner))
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
