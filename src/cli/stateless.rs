//! Lets the components that are stateless in Thanos run without a writable directory, as Helm charts give them no
//! volume.

mod scratch;

use crate::settings::{Settings, bucket::Bucket};
use config::Role;
use membership::member::STATELESS_ADDRESS;
use model::env::Env;
use rustix::fs::{Access, access};
use std::{path::Path, sync::Arc};

/// The number of bytes of the in-memory data directory ([`scratch::CAPACITY`]) that index headers may use.
const HEADER_BYTES: u64 = 64 << 20;

/// Returns whether files can be created in `dir` or, if `dir` does not exist, whether it can be created.
fn is_writable(dir: &Path) -> bool {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let existing = dir.ancestors().find(|dir| dir.exists());
    existing.is_some_and(|dir| access(dir, Access::WRITE_OK | Access::EXEC_OK).is_ok())
}

/// Moves the data directory into memory if it cannot be written and would hold nothing that must last. For a router (a
/// receiver that only forwards writes), also returns an in-memory bucket to use instead of the embedded one; it stays
/// empty.
pub(super) fn adapt(role: Role, settings: &mut Settings, env: &mut Env) -> Option<Bucket> {
    let advertised = settings.cluster_advertise.as_deref();
    let is_router = role == Role::Receive && advertised.is_some_and(|address| address.starts_with("router.invalid:"));
    let is_stateless = (is_router && !settings.rules.has_rules()) || matches!(role, Role::Store | Role::Query);
    if !settings.is_thanos() || !is_stateless || is_writable(&settings.data_dir) {
        return None;
    }
    if role != Role::Query {
        tracing::warn!(
            "cannot write to {}; keeping its caches and state in memory",
            settings.data_dir.display()
        );
    }
    env.fs = Arc::new(scratch::Scratch::new(&settings.data_dir, env));
    settings.store.store_cache_disk_bytes = 0;
    settings.store_header_disk_bytes = settings.store_header_disk_bytes.min(HEADER_BYTES);
    if !is_router {
        return None;
    }
    settings.cluster_advertise = Some(STATELESS_ADDRESS.to_owned());
    (!settings.has_bucket()).then(|| Bucket {
        store: Arc::new(object_store::memory::InMemory::new()),
        shown: "none".to_owned(),
    })
}
