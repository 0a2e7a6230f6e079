//! Leases, with which several compactors divide the work.
//!
//! A lease only avoids duplicate work. Safety never depends on it: two results of the same inputs are both correct,
//! and the next pass removes one of them.

use crate::bucket::{BucketError, delete_object};
use model::{env::Clock, time::Timestamp};
use object_store::{Error, ObjectStore, ObjectStoreExt as _, PutMode, UpdateVersion, path::Path};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};

const LEASES_DIR: &str = "narthex-compactor/leases";

/// A lease that is not renewed for this long can be taken over.
pub(super) const LEASE_TTL_MS: i64 = 120_000;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

/// A larger object is not a lease.
const LEASE_BYTES_MAX: u64 = 4096;

/// The content of a lease object. An unreadable one counts as expired.
#[derive(Default, Serialize, Deserialize)]
struct Lease {
    owner: String,
    expires: Timestamp,
}

/// One compactor's access to the leases of a bucket.
pub(super) struct Leases {
    store: Arc<dyn ObjectStore>,
    clock: Arc<dyn Clock>,
    pub(super) owner: String,
    /// Whether the store honours conditional puts.
    conditional: bool,
}

impl Leases {
    /// Probes the store for conditional puts.
    pub(super) async fn open(
        store: Arc<dyn ObjectStore>,
        clock: Arc<dyn Clock>,
        owner: String,
    ) -> Result<Self, BucketError> {
        let path = path_of(&format!("probe-{owner}"));
        let put = store.put(&path, "probe".into()).await;
        put.map_err(BucketError::store(format!("write {path}")))?;
        let again = store.put_opts(&path, "probe".into(), PutMode::Create.into()).await;
        let conditional = again.is_err_and(|error| is_conflict(&error));
        delete_object(&*store, &path).await?;
        if !conditional {
            tracing::warn!(
                "the bucket does not support conditional puts; several compactors may repeat each other's work"
            );
        }
        Ok(Self {
            store,
            clock,
            owner,
            conditional,
        })
    }

    /// Takes or renews the lease `name`. Returns `false` if another compactor holds it.
    pub(super) async fn acquire(&self, name: &str) -> Result<bool, BucketError> {
        let path = path_of(name);
        let mode = match self.read(&path).await? {
            Some((lease, _)) if lease.owner != self.owner && lease.expires > self.clock.now() => return Ok(false),
            _ if !self.conditional => PutMode::Overwrite,
            Some((_, version)) => PutMode::Update(version),
            None => PutMode::Create,
        };
        let lease = Lease {
            owner: self.owner.clone(),
            expires: self.clock.now().saturating_add(LEASE_TTL_MS),
        };
        let json = serde_json::to_vec(&lease).map_err(|error| BucketError::invalid(&path, error.to_string()))?;
        let put = match self.store.put_opts(&path, json.clone().into(), mode.into()).await {
            // A directory supports create-if-absent, but not compare-and-swap.
            Err(Error::NotImplemented { .. } | Error::NotSupported { .. }) => self.store.put(&path, json.into()).await,
            put => put,
        };
        match put {
            Ok(_) => Ok(true),
            // A retried request can conflict with its own first attempt.
            Err(error) if is_conflict(&error) => self.is_held(&path).await,
            Err(error) => Err(BucketError::store(format!("write {path}"))(error)),
        }
    }

    /// Renews the lease until another compactor has taken it.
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

    /// Gives up the lease. After a failure it expires by itself.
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
