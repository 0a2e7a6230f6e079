//! The check, before a process starts, that no member of its ring is [too old](TooOld).

use crate::{
    member::{RING_DIR, sources::file},
    settings::RingSettings,
};
use anyhow::Context as _;
use futures::future::join_all;
use model::env::{Env, within};
use proto::grpc::{
    release::{self, TooOld},
    security::Security,
};
use std::collections::BTreeSet;

/// Fails with [`TooOld`] if such a process responds at an address in `--cluster.join`, the ring file or the stored
/// ring. It changes nothing in the data directory.
pub async fn check_releases(settings: &RingSettings, security: &Security, env: &Env) -> anyhow::Result<()> {
    let mut addresses = BTreeSet::from_iter(settings.cluster_join.iter().cloned());
    addresses.extend(match &settings.ring_file {
        Some(path) => file::addresses(path, env),
        None => stored_addresses(settings, env).await,
    });
    let check = async |address: &String| {
        let checked = within(&*env.clock, release::TIMEOUT, release::check_address(address, security)).await;
        let checked: Result<(), TooOld> = checked.unwrap_or(Ok(()));
        checked.with_context(|| format!("the ring member at {address} is too old. Nothing was changed"))
    };
    join_all(addresses.iter().map(check)).await.into_iter().collect()
}

async fn stored_addresses(settings: &RingSettings, env: &Env) -> Vec<String> {
    let dir = settings.data_dir.join(RING_DIR);
    if !env.fs.list(&dir).is_ok_and(|entries| !entries.is_empty()) {
        return Vec::new();
    }
    match cluster::store::peek(&dir, &*env.spawn, &*env.rng).await {
        Ok((_, document)) => document.present().map(|member| member.address.clone()).collect(),
        Err(error) => {
            tracing::warn!(%error, "cannot read the stored ring to check the releases of its members");
            Vec::new()
        }
    }
}
