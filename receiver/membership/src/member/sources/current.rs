//! The newest ring document this node knows, from consensus or from polling its peers.
//!
//! Polling is how a removed member learns of its removal and keeps following the ring as a router.

use crate::checked_limits::shared::SharedLimits;
use anyhow::Context;
use cluster::{
    document::Document,
    group::{Group, Polled},
    peers::Destination,
};
use model::env::Env;
use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::sync::watch;

/// Name of the file that stores the last ring document polled from peers in which this node is no longer a member, so
/// that the node still knows of its removal after a restart.
const FILE: &str = "removed.json";

/// Name of the file that stores the ring's query and selector limits.
const LIMITS_FILE: &str = "limits.json";

pub(crate) struct Current {
    pub(crate) limits: Arc<SharedLimits>,
    pub(crate) group: Group,
    polled: watch::Sender<Arc<Document>>,
    confirmed: AtomicBool,
    path: PathBuf,
    env: Env,
}

impl Current {
    /// Loads the saved removal document and limits, if any, from the Raft group's directory `dir`.
    pub(crate) fn open(group: Group, dir: &Path, env: &Env) -> anyhow::Result<Self> {
        let path = dir.join(FILE);
        let context = || format!("read {}", path.display());
        let polled = match env.fs.read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Document::default(),
            bytes => Document::from_json(&bytes.with_context(context)?).with_context(context)?,
        };
        Ok(Self {
            limits: Arc::new(SharedLimits::open(Some(dir.join(LIMITS_FILE)), env)),
            group,
            polled: watch::Sender::new(Arc::new(polled)),
            confirmed: AtomicBool::new(false),
            path,
            env: env.clone(),
        })
    }

    pub(crate) fn document(&self) -> Arc<Document> {
        let (agreed, polled) = (self.group.document(), self.polled.borrow().clone());
        if polled.epoch > agreed.epoch { polled } else { agreed }
    }

    /// Waits until the document differs from `seen`.
    pub(crate) async fn changed(&self, seen: &Document) {
        let (mut agreed, mut polled) = (self.group.watch(), self.polled.subscribe());
        while *self.document() == *seen {
            tokio::select! {
                Ok(()) = agreed.changed() => {}
                _ = polled.changed() => {}
            }
        }
    }

    /// Whether this node was a member and no longer is.
    pub(crate) fn is_removed(&self) -> bool {
        let (id, document) = (self.group.id(), self.document());
        // Check both documents: the ring eventually forgets removed members, but the document from this node's own Raft
        // log still lists this node.
        let was_member = document.member(id).is_some() || self.group.document().member(id).is_some();
        was_member && document.present().all(|member| member.id != id)
    }

    /// Whether a member responded to the last poll.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Acquire)
    }

    /// Polls up to `limit` random peers among the other members and `seeds`.
    pub(crate) async fn poll(&self, seeds: &[String], limit: usize) {
        let known = self.document();
        if known.epoch == 0 {
            return;
        }
        let members = known.present().filter(|member| member.id != self.group.id());
        let members = members.map(|member| (Some(member.id), member.address.clone()));
        let seeds = seeds.iter().filter(|seed| known.find(seed).is_none());
        let peers = members.chain(seeds.map(|seed| (None, seed.clone())));
        let peers = peers.map(|(id, address)| Destination { id, address }).collect();
        let polled = self
            .group
            .poll(&known, crate::member::sample(peers, limit, &self.env))
            .await;
        let confirmed = polled != Polled::Unconfirmed;
        if let Polled::Newer(document) = polled {
            // Polls can overlap.
            let is_newest = self.polled.send_if_modified(|polled| {
                let is_newest = document.epoch > polled.epoch;
                if is_newest {
                    *polled = document.into();
                }
                is_newest
            });
            if is_newest
                && self.is_removed()
                && let Err(error) = storage::file::replace(&*self.env.fs, &self.path, &self.document().to_json())
            {
                tracing::warn!(%error, path = %self.path.display(), "cannot record this node's removal from the ring");
            }
        }
        self.confirmed.store(confirmed, Ordering::Release);
    }
}
