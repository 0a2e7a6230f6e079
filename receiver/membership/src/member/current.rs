//! The newest ring document this node knows, from consensus or from polling its peers.
//!
//! Polling is how a removed member learns of its removal and keeps following the ring as a router.

use super::Membership;
use crate::extended_limits::{
    Spec,
    shared::{self, Members, SharedLimits},
};
use anyhow::Context;
use cluster::{
    document::Document,
    group::{Group, Polled},
    peers::{Destination, Peers},
};
use model::env::Env;
use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Name of the file that stores the last ring document polled from peers in which this node is no longer a member, so
/// that the node still knows of its removal after a restart.
const FILE: &str = "removed.json";

/// Name of the file that stores the ring's query and selector limits.
const LIMITS_FILE: &str = "limits.json";

pub(super) struct Current {
    pub(super) limits: Arc<SharedLimits>,
    /// The transport to other members. Set by [`Membership::share_limits`].
    peers: OnceLock<Arc<dyn Peers>>,
    group: Group,
    polled: watch::Sender<Arc<Document>>,
    confirmed: AtomicBool,
    path: PathBuf,
    env: Env,
}

impl Current {
    /// Loads the saved removal document and extended limits, if any, from the Raft group's directory `dir`.
    pub(super) fn open(group: Group, dir: &Path, env: &Env) -> anyhow::Result<Self> {
        let path = dir.join(FILE);
        let context = || format!("read {}", path.display());
        let polled = match env.fs.read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Document::default(),
            bytes => Document::from_json(&bytes.with_context(context)?).with_context(context)?,
        };
        Ok(Self {
            limits: Arc::new(SharedLimits::open(Some(dir.join(LIMITS_FILE)), env)),
            peers: OnceLock::new(),
            group,
            polled: watch::Sender::new(Arc::new(polled)),
            confirmed: AtomicBool::new(false),
            path,
            env: env.clone(),
        })
    }

    pub(super) fn document(&self) -> Arc<Document> {
        let (agreed, polled) = (self.group.document(), self.polled.borrow().clone());
        if polled.epoch > agreed.epoch { polled } else { agreed }
    }

    /// Waits until the document differs from `seen`.
    pub(super) async fn changed(&self, seen: &Document) {
        let (mut agreed, mut polled) = (self.group.watch(), self.polled.subscribe());
        while *self.document() == *seen {
            tokio::select! {
                Ok(()) = agreed.changed() => {}
                _ = polled.changed() => {}
            }
        }
    }

    /// Whether this node was a member and no longer is.
    pub(super) fn is_removed(&self) -> bool {
        let (id, document) = (self.group.id(), self.document());
        // Check both documents: the ring eventually forgets removed members, but the document from this node's own Raft
        // log still lists this node.
        let was_member = document.member(id).is_some() || self.group.document().member(id).is_some();
        was_member && document.present().all(|member| member.id != id)
    }

    fn other_members(&self) -> Members<'_> {
        let peers = self.peers.get().map(|peers| &**peers);
        Members::of(&self.document(), Some(self.group.id()), peers)
    }

    /// Prepares a change of extended limits: fetches the newest entries from the other members, so that the change gets
    /// a higher version, and checks that `spec` fits within the size limit.
    pub(super) async fn prepare_limits(&self, key: &str, spec: &Spec) -> anyhow::Result<()> {
        self.limits.fetch(self.other_members()).await;
        self.limits.check_room(key, spec)
    }

    /// Replaces extended limits. Returns the addresses of the members that did not store them.
    pub(super) async fn set_limits(&self, key: &str, spec: &Spec) -> anyhow::Result<Vec<String>> {
        self.limits
            .set((key, spec), self.group.id(), self.other_members())
            .await
    }

    /// Whether a member responded to the last poll.
    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Acquire)
    }

    /// Polls up to `limit` random peers among the other members and `seeds`.
    pub(super) async fn poll(&self, seeds: &[String], limit: usize) {
        let known = self.document();
        if known.epoch == 0 {
            return;
        }
        let members = known.present().filter(|member| member.id != self.group.id());
        let members = members.map(|member| (Some(member.id), member.address.clone()));
        let seeds = seeds.iter().filter(|seed| known.find(seed).is_none());
        let peers = members.chain(seeds.map(|seed| (None, seed.clone())));
        let peers = peers.map(|(id, address)| Destination { id, address }).collect();
        let polled = self.group.poll(&known, super::sample(peers, limit, &self.env)).await;
        let confirmed = polled != Polled::Unconfirmed;
        if let Polled::Newer(document) = polled {
            self.polled.send_replace(document.into());
            if self.is_removed()
                && let Err(error) = storage::file::replace(&*self.env.fs, &self.path, &self.document().to_json())
            {
                tracing::warn!(%error, path = %self.path.display(), "cannot record this node's removal from the ring");
            }
        }
        self.confirmed.store(confirmed, Ordering::Release);
    }
}

impl Membership {
    /// Exchanges the ring's query and selector limits, and the tenants' sample rates, with the other members until
    /// `stop` is cancelled.
    pub fn share_limits(self: &Arc<Self>, peers: Arc<dyn Peers>, stop: CancellationToken) {
        if self.has_ring() {
            self.share_rates(Arc::clone(&peers), stop.clone());
        }
        let Some(current) = self.current.clone() else { return };
        let peers = Arc::clone(current.peers.get_or_init(|| peers));
        let served = Arc::clone(&current);
        self.serve(shared::PREFIX, move |request| {
            served.limits.respond(request, served.document().founder)
        });
        let follow = async move {
            let follow = current
                .limits
                .follow(&*peers, Some(current.group.id()), || current.document());
            stop.run_until_cancelled(follow).await;
        };
        self.env.spawn.service("ring-shared-limits", Box::pin(follow));
    }

    pub(crate) fn shared_limits(&self) -> Option<Arc<SharedLimits>> {
        self.current.as_ref().map(|current| Arc::clone(&current.limits))
    }
}
