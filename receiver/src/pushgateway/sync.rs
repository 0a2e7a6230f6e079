//! The messages between members, and the exchange of groups with a quorum.

use super::{
    Pushgateway, SKEW_MAX, View,
    group::{Group, Id, Input, Writer},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use model::memory::{Consumer, Demand};
use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

/// Request kind: compare digests. If they differ, the response lists the ids and hashes of the groups.
const LIST: u64 = 1;
/// Request kind: return one group, unless it has the given hash.
const FETCH: u64 = 2;
/// Request kind: merge one group. The response has the id of a group that conflicts with it, if any.
const STORE: u64 = 3;
/// Request kinds: apply a client's change (`CHANGE`), or list groups for a client (`DESCRIBE`). A node sends them when
/// it cannot handle the client's request itself.
pub(super) const CHANGE: u64 = 4;
pub(super) const DESCRIBE: u64 = 5;

const PAGE_LEN: usize = 20_000;
const TIMEOUT: Duration = Duration::from_secs(5);

/// How long to keep waiting for the remaining connected members once a quorum has responded.
const GRACE: Duration = Duration::from_millis(250);

/// The response of a member.
pub(super) struct Reply {
    address: String,
    pub(super) process: u64,
    pub(super) is_writing: bool,
    pub(super) payload: Bytes,
}

impl Pushgateway {
    /// Returns a writer that holds the header with which every request and response begins.
    fn header(&self) -> Writer {
        let mut out = Writer::default();
        out.number(self.process).number(self.is_writing.load(SeqCst).into());
        out.time(self.claimed.load(SeqCst)).time(self.store.progress().horizon);
        out
    }

    async fn read_header(&self, address: &str, message: &Bytes) -> Result<Reply, String> {
        let mut input = Input::new(message);
        let (process, is_writing, claimed) = (input.number()?, input.number()? != 0, input.time()?);
        if claimed < self.env.clock.now() + SKEW_MAX {
            self.claimed.fetch_max(claimed, SeqCst);
        }
        self.store.adopt(input.time()?).await?;
        let payload = message.slice(message.len() - input.rest().len()..);
        Ok(Reply {
            address: address.to_owned(),
            process,
            is_writing,
            payload,
        })
    }

    pub(super) fn request(&self, kind: u64) -> Writer {
        let mut out = self.header();
        out.number(kind);
        out
    }

    /// Handles a request of another node.
    pub async fn respond(self: Arc<Self>, request: Bytes) -> Result<Bytes, String> {
        let view = self.members.view()?;
        if !view.is_member {
            return Err("it is not a member of the ring".to_owned());
        }
        let payload = self.read_header("", &request).await?.payload;
        let (mut input, mut out) = (Input::new(&payload), Writer::default());
        match input.number()? {
            LIST => {
                let (digest, from) = (input.number()?, input.id()?);
                let limit = if digest == self.store.digest() { 0 } else { PAGE_LEN };
                if limit > 0 && self.store.is_empty() {
                    self.is_caught_up.store(false, SeqCst);
                }
                for entry in self.store.page(from, limit) {
                    out.id(entry.id).number(entry.hash);
                }
            }
            FETCH => {
                let (id, hash) = (input.id()?, input.number()?);
                if let Some(entry) = self.store.get(id).filter(|entry| entry.hash != hash) {
                    entry.group.write(&mut out);
                }
            }
            STORE => {
                let group = Group::read(&mut input)?;
                self.store.merge(group.clone()).await?;
                if let Some(id) = self.conflict(&group, &group).and_then(|conflict| conflict.with) {
                    out.id(id);
                }
            }
            _ if input.number()? > 1 && view.members() == 1 => {
                return Err("it does not know the other receivers; give them all the same --ring.file".to_owned());
            }
            CHANGE => self.respond_to_change(&mut input, &mut out).await?,
            DESCRIBE => self.describe(&input.tenant()?, input.id()?, &mut out).await?,
            kind => return Err(format!("unknown Pushgateway request {kind}")),
        }
        // Build the header after handling the request, so that it has the latest claimed interval; see the `samples`
        // module.
        Ok([self.header().0, out.0].concat().into())
    }

    pub(super) async fn call(&self, address: &str, request: Bytes, timeout: Duration) -> Result<Reply, String> {
        let response = tokio::select! {
            biased;
            response = self.members.send(address, request) => response,
            () = self.env.clock.sleep(timeout) => Err(format!("no response within {timeout:?}")),
        };
        self.read_header(address, &response.map_err(|error| format!("{address}: {error}"))?)
            .await
    }

    /// Sends a request to all peers. Fails unless `quorum` members, this one included, succeed.
    async fn broadcast(self: &Arc<Self>, view: &View, quorum: usize, request: Writer) -> Result<Vec<Reply>, String> {
        let charge = Arc::new(self.env.memory().charge(Consumer::Writes));
        if request.0.len() > 1024 {
            charge
                .try_grow(Demand::Write, request.0.len() * view.peers.len())
                .map_err(|error| error.to_string())?;
        }
        let (request, (sender, mut results)) = (Bytes::from(request.0), tokio::sync::mpsc::unbounded_channel());
        for (address, is_up) in view.peers.iter().cloned() {
            let (this, request, sender, charge) = (self.clone(), request.clone(), sender.clone(), charge.clone());
            let task = async move {
                let result = this.call(&address, request, TIMEOUT).await;
                drop((sender.send((is_up, result)), charge));
            };
            self.env.spawn.task("pushgateway-call", Box::pin(task));
        }
        drop(sender);
        let own = usize::from(view.is_member);
        let mut connected = view.peers.iter().filter(|(_, is_up)| *is_up).count();
        let (mut replies, mut cause, mut grace) = (Vec::new(), String::new(), None);
        let mut processes = BTreeSet::from([self.process]);
        while own + replies.len() < quorum || connected > 0 {
            let result = match own + replies.len() >= quorum {
                true => tokio::select! {
                    biased;
                    result = results.recv() => result,
                    () = grace.get_or_insert_with(|| self.env.clock.sleep(GRACE)) => None,
                },
                false => results.recv().await,
            };
            let Some((is_up, result)) = result else { break };
            connected -= usize::from(is_up);
            match result {
                Ok(reply) if processes.insert(reply.process) => replies.push(reply),
                Ok(_) => {}
                Err(error) => cause = error,
            }
        }
        match own + replies.len() >= quorum {
            true => Ok(replies),
            false => Err(format!(
                "Pushgateway quorum not reached (need {quorum} of {} members; Thanos receivers do \
                 not count): {cause}",
                view.members()
            )),
        }
    }

    fn fetch_request(&self, id: Id) -> Writer {
        let mut request = self.request(FETCH);
        request.id(id).number(self.store.get(id).map_or(0, |entry| entry.hash));
        request
    }

    async fn merge_fetched(&self, reply: Reply) -> Result<(), String> {
        match reply.payload.is_empty() {
            true => Ok(()),
            false => self.store.merge(Group::read(&mut Input::new(&reply.payload))?).await,
        }
    }

    /// Brings one group up to date, and returns whether all members responded.
    pub(super) async fn read_group(self: &Arc<Self>, view: &View, id: Id) -> Result<bool, String> {
        let replies = self.broadcast(view, view.quorum(), self.fetch_request(id)).await?;
        let is_complete = replies.len() == view.peers.len();
        for reply in replies {
            self.merge_fetched(reply).await?;
        }
        Ok(is_complete)
    }

    /// Stores a group on a quorum, and fetches the groups that conflict with it there.
    pub(super) async fn replicate(self: &Arc<Self>, view: &View, group: &Group) -> Result<(), String> {
        let mut request = self.request(STORE);
        group.write(&mut request);
        let replies = self.broadcast(view, view.quorum(), request).await?;
        let rivals = replies.iter().filter(|_| view.is_member);
        let rivals = BTreeSet::from_iter(rivals.filter_map(|reply| Input::new(&reply.payload).id().ok()));
        for id in rivals {
            self.read_group(view, id).await?;
        }
        Ok(())
    }

    fn list_request(&self, from: Id) -> Writer {
        let mut request = self.request(LIST);
        request.number(self.store.digest()).id(from);
        request
    }

    /// Brings all groups up to date, and returns the process ids of the peers that currently write periodic samples.
    pub(super) async fn sync(self: &Arc<Self>, view: &View) -> Result<Vec<u64>, String> {
        let began = self.env.clock.now();
        let quorum = match self.is_caught_up.load(SeqCst) {
            true => view.quorum(),
            false => view.quorum().max(view.members() + 1 - view.quorum()),
        };
        let replies = self.broadcast(view, quorum, self.list_request(0)).await?;
        let (mut writers, mut synced, mut cause) = (Vec::new(), 1, String::new());
        for reply in replies {
            writers.extend(reply.is_writing.then_some(reply.process));
            match self.pull(reply).await {
                Ok(()) => synced += 1,
                Err(error) => cause = error,
            }
        }
        if synced < quorum {
            return Err(cause);
        }
        self.is_caught_up.store(true, SeqCst);
        if let Err(error) = self.store.note_sync(began, !view.peers.is_empty()).await {
            tracing::warn!(error, "cannot drop the tombstones of Pushgateway groups");
        }
        Ok(writers)
    }

    /// Fetches from a peer each group whose hash in the peer's `list` differs from the local one.
    async fn pull(&self, mut list: Reply) -> Result<(), String> {
        loop {
            let (mut input, mut listed) = (Input::new(&list.payload), Vec::new());
            while !input.rest().is_empty() {
                listed.push((input.id()?, input.number()?));
            }
            let next = listed.get(PAGE_LEN - 1).and_then(|(id, _)| id.checked_add(1));
            listed.retain(|(id, hash)| self.store.get(*id).is_none_or(|entry| entry.hash != *hash));
            let address = &list.address;
            let fetch = |(id, _)| async move {
                let reply = self.call(address, self.fetch_request(id).0.into(), TIMEOUT).await?;
                self.merge_fetched(reply).await
            };
            stream::iter(listed).map(Ok).try_for_each_concurrent(4, fetch).await?;
            let Some(next) = next else { return Ok(()) };
            list = self.call(address, self.list_request(next).0.into(), TIMEOUT).await?;
        }
    }

    /// Replicates this node's groups to the ring and removes them locally. Used when this node is not a member.
    pub(super) async fn hand_over(self: &Arc<Self>, view: &View) -> Result<(), String> {
        for entry in self.store.all() {
            // Sync the group first: a response may show that this copy is outdated, in which case it is discarded.
            self.read_group(view, entry.id).await?;
            if let Some(entry) = self.store.get(entry.id) {
                self.replicate(view, &entry.group).await?;
                self.store
                    .discard(|held| held.id == entry.id && held.hash == entry.hash)
                    .await?;
            }
        }
        Ok(())
    }
}
