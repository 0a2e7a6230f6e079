//! Whether this node's installation owns its bucket, and so compacts it by default.
//!
//! The founder records the ID of its data directory, and then adds those of its ring and members. A node that knows any
//! recorded ID belongs to the owner and adds its own, so ownership outlasts every single member. A separate compactor
//! knows none of these IDs, so it can share an [`Identity`] with the nodes.

use super::Build;
use crate::{env::spawn, ops::agreement::has_explicit_compactor, settings::Settings};
use anyhow::{Context as _, ensure};
use membership::Membership;
use model::{
    env::{Env, Fs, within},
    time::Timestamp,
};
use object_store::ObjectStore;
use sha2::{Digest as _, Sha256};
use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use storage::{
    block::BlockFormat,
    bucket::{Ownership, may_delete_blocks},
    compact::{CopyLabels, StandDown},
    gateway::Gateway,
};
use tokio::sync::watch;

/// The pause between two reads of the records. It doubles, and starts anew when the ring changes.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// The file of `--compact.identity-file`. It is read each time, because certificates are renewed.
#[derive(Clone)]
pub(crate) struct Identity {
    fs: Arc<dyn Fs>,
    path: PathBuf,
}

impl Identity {
    pub(crate) fn given(settings: &Settings, env: &Env) -> anyhow::Result<Option<Self>> {
        let Some(path) = settings.compact.compact_identity_file.clone() else {
            return Ok(None);
        };
        let identity = Self {
            fs: env.fs.clone(),
            path,
        };
        identity.id().map(|_| Some(identity))
    }

    fn id(&self) -> anyhow::Result<u64> {
        let shown = || format!("--compact.identity-file {}", self.path.display());
        let content = self.fs.read(&self.path).with_context(|| format!("read {}", shown()))?;
        ensure!(!content.trim_ascii().is_empty(), "{} is empty", shown());
        let hash = Sha256::digest(content.trim_ascii());
        Ok(hash[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte)))
    }

    /// Whether the bucket has an owner that has not recorded this identity.
    pub(crate) async fn is_stranger_to(&self, store: &dyn ObjectStore) -> anyhow::Result<bool> {
        let (id, owner) = (self.id()?, Ownership::read(store).await?.owner);
        Ok(owner.is_some_and(|ids| !ids.is_empty() && !ids.contains(&id)))
    }
}

/// What a node knows about the users of its bucket.
pub(super) struct Tenure {
    /// The bucket without its metrics, in which the refusal of a probe would count as a failure.
    store: Arc<dyn ObjectStore>,
    /// The ID under which the data directory founds a bucket, if it may.
    founder: Option<u64>,
    identity: Option<Identity>,
    is_owner: watch::Sender<bool>,
    is_read_by_thanos: AtomicBool,
    keeps_copy_labels: AtomicBool,
    /// Whether the bucket was found to be in use, without an owner.
    is_occupied: AtomicBool,
    has_deleted: AtomicBool,
}

impl Tenure {
    pub(super) fn new(store: Arc<dyn ObjectStore>, founder: Option<u64>, identity: Option<Identity>) -> Arc<Self> {
        Arc::new(Self {
            store,
            founder,
            identity,
            is_owner: watch::Sender::new(false),
            keeps_copy_labels: false.into(),
            is_read_by_thanos: false.into(),
            is_occupied: false.into(),
            has_deleted: false.into(),
        })
    }

    pub(super) fn is_read_by_thanos(&self) -> bool {
        self.is_read_by_thanos.load(Ordering::Relaxed)
    }

    /// What a compactor does with the `replica` label. Without `--query.replica-label`, which a single copy does not
    /// call for, Thanos would count both a merged block that lacks the label and the blocks that it replaces.
    pub(super) fn copy_labels(&self) -> CopyLabels {
        match self.keeps_copy_labels.load(Ordering::Relaxed) {
            true => CopyLabels::Kept,
            false => CopyLabels::Removed,
        }
    }

    /// Waits until this node belongs to the owner.
    pub(super) async fn gained(&self) {
        let _ = self.is_owner.subscribe().wait_for(|is_owner| *is_owner).await;
    }

    /// Returns why a default compactor must not make a pass now. `name` is that of its notice.
    pub(super) async fn obstacle(&self, name: &str, now: Timestamp) -> anyhow::Result<Option<StandDown>> {
        if !*self.is_owner.borrow() {
            return Ok(Some(StandDown::NotOwner));
        }
        if has_explicit_compactor(&*self.store, name, now).await? {
            return Ok(Some(StandDown::ExplicitCompactor));
        }
        // A versioned bucket records every deletion, so one that succeeded is not repeated.
        let may_delete = self.has_deleted.load(Ordering::Relaxed) || may_delete_blocks(&*self.store).await?;
        self.has_deleted.store(may_delete, Ordering::Relaxed);
        Ok((!may_delete).then_some(StandDown::NoDeletion))
    }

    /// Reads the records, and brings them up to date.
    async fn refresh(&self, member: &Membership, gateway: &Gateway, duty: Duty) -> anyhow::Result<()> {
        let store = &*self.store;
        let mut ownership = Ownership::read(store).await?;
        if let (None, Some(id), false) = (&ownership.owner, self.founder, self.is_occupied.load(Ordering::Relaxed)) {
            Ownership::found(store, [id].into()).await?;
            ownership = Ownership::read(store).await?;
            self.is_occupied.store(ownership.owner.is_none(), Ordering::Relaxed);
        }
        self.is_read_by_thanos
            .store(ownership.is_read_by_thanos, Ordering::Relaxed);
        let mut own = member.installation_ids();
        own.extend(self.identity.as_ref().map(Identity::id).transpose()?);
        let known = BTreeSet::from_iter(own.iter().copied().chain(member.disk_ids()).chain(self.founder));
        let is_ours =
            |ids: &&BTreeSet<u64>| !ids.is_disjoint(&known) || (ids.is_empty() && duty.may_own && !known.is_empty());
        let recorded = ownership.owner.as_ref().filter(is_ours);
        let is_for_thanos = (recorded.is_some() && duty.format == Some(BlockFormat::Thanos))
            || (duty.may_own && !ownership.is_read_by_thanos && gateway.formats().is_written_by_thanos);
        if is_for_thanos && !ownership.is_read_by_thanos {
            Ownership::add_thanos(store).await?;
        }
        let is_for_thanos =
            (is_for_thanos || ownership.is_read_by_thanos) && duty.format != Some(BlockFormat::Columnar);
        let (copies, _) = member.copies_and_nodes();
        (self.keeps_copy_labels).store(recorded.is_some() && is_for_thanos && copies <= 1, Ordering::Relaxed);
        // A bucket that has just been claimed is owned only once no other claim has replaced this one.
        self.is_owner.send_replace(recorded.is_some_and(|ids| !ids.is_empty()));
        if recorded.is_some_and(|ids| ids.is_empty() || !own.is_subset(ids)) {
            Ownership::set_owner(store, known).await?;
        }
        Ok(())
    }
}

/// The settings that decide what a node records.
#[derive(Clone, Copy)]
struct Duty {
    may_own: bool,
    format: Option<BlockFormat>,
}

impl Build<'_> {
    /// Keeps the bucket's records of its users up to date.
    pub(super) fn follow_ownership(
        &self,
        tenure: Option<&Arc<Tenure>>,
        gateway: Option<&Arc<Gateway>>,
        membership: Option<&Arc<Membership>>,
    ) {
        let (Some(tenure), Some(gateway), Some(member)) = (tenure.cloned(), gateway.cloned(), membership.cloned())
        else {
            return;
        };
        let duty = Duty {
            may_own: self.settings.may_found_bucket(self.role),
            format: self.settings.block_format(),
        };
        let (clock, pause_max) = (
            self.env.clock.clone(),
            PAUSE_MAX.min(self.settings.compact.wait_interval),
        );
        spawn(&self.env, "ownership", &self.stop, async move {
            let (mut changes, mut pause) = (member.changes(), FIRST_PAUSE);
            loop {
                // Other health conditions report a bucket that fails.
                if let Err(error) = tenure.refresh(&member, &gateway, duty).await {
                    tracing::debug!(%error, "cannot update the record of the bucket's owner");
                }
                clock.sleep(FIRST_PAUSE.min(pause_max)).await;
                pause = match within(&*clock, pause.saturating_sub(FIRST_PAUSE), changes.changed()).await {
                    Some(_) => FIRST_PAUSE,
                    None => pause_max.min(2 * pause),
                };
            }
        });
    }
}
