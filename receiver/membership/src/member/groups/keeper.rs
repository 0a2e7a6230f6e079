//! Makes and withdraws this member's [`GroupPromise`].
//!
//! The member closes the fence and saves the promise before it publishes the promise. It reopens the fence only after
//! enough partners have saved the withdrawal, so that every read that succeeds without this member gets a response from
//! one of those partners.

use super::fence::{Admitted, GroupFence};
use crate::member::{Membership, records::disks::GroupPromise, tenants::shards::has_shards};
use cluster::member::Member;
use futures::{
    StreamExt as _,
    future::{BoxFuture, OptionFuture},
    stream::FuturesUnordered,
};
use model::{backoff::Backoff, env::within, time::Timestamp};
use receiver::ring::groups::Partners;
use std::{collections::BTreeSet, mem, sync::Arc, time::Duration};

const INTERVAL: Duration = Duration::from_secs(1);

/// The minimum interval between two reviews of the promise. Every write that waits at the fence requests a review.
const PAUSE: Duration = Duration::from_millis(20);

/// How long all writes must have had the right token before a withdrawn promise is renewed. A sender with an outdated
/// ring catches up within seconds, but one that sends no token never does.
const QUIET: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10 * 60));

enum State {
    Open,
    /// The fence is closed, and earlier writes are in progress.
    Closing(Admitted),
    Promised(GroupPromise),
    /// The promise is no longer published, and its partners must be told.
    Withdrawing(Partners),
}

pub(crate) struct Keeper<'a> {
    node: &'a Membership,
    state: State,
    /// This member's partners under its placement.
    partners: Option<Partners>,
    /// How often an unexpected token has ended a promise for these partners, and when such a token last arrived.
    withdrawals: u32,
    mismatch_at: Option<Duration>,
    promised_at: Duration,
    /// Completes when readers have listed the blocks with the samples from before the promise.
    listing: Option<BoxFuture<'a, ()>>,
    has_bucket: bool,
    /// How long readers take to list a new block.
    sync_interval: Duration,
}

impl GroupFence {
    /// Resumes the promise that an earlier process has saved.
    pub(crate) fn resume(&self, promise: &GroupPromise) {
        self.expect(promise.partners.token);
        self.close();
    }
}

impl<'a> Keeper<'a> {
    pub(crate) fn new(node: &'a Membership, has_bucket: bool, sync_interval: Duration) -> Self {
        let saved = node.heartbeats.state.lock().saved.group_promise.clone();
        node.gossip.group_promise.lock().clone_from(&saved);
        Self {
            node,
            partners: saved.as_ref().map(|promise| promise.partners.clone()),
            state: saved.map_or(State::Open, State::Promised),
            withdrawals: 0,
            mismatch_at: None,
            promised_at: node.monotonic(),
            listing: None,
            has_bucket,
            sync_interval,
        }
    }

    /// Keeps the promise consistent with the placement and the writes. Call this only after WAL replay.
    pub(crate) async fn run(mut self) {
        let (node, mut changes) = (self.node, self.node.changes());
        loop {
            changes.mark_unchanged();
            if node.storing_as().is_some() {
                self.review();
                self.withdraw().await;
                self.promise().await;
                self.publish();
            }
            node.env.clock.sleep(PAUSE).await;
            let woken = async {
                tokio::select! { _ = changes.changed() => {}, () = node.gate.groups.challenged.notified() => {} }
            };
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(self.listing.as_mut()) => self.record_upload().await,
                _ = within(&*node.env.clock, INTERVAL, woken) => {}
            }
        }
    }

    /// Starts to withdraw the promise if the partners have changed or a write had an unexpected token.
    fn review(&mut self) {
        let fence = &self.node.gate.groups;
        let (partners, has_mismatch) = (self.node.partners(), fence.take_mismatch());
        let has_changed = partners != self.partners;
        if has_changed {
            (self.partners, self.withdrawals, self.mismatch_at) = (partners, 0, None);
        } else if has_mismatch {
            self.mismatch_at = Some(self.node.monotonic());
        } else {
            return;
        }
        self.state = match mem::replace(&mut self.state, State::Open) {
            State::Promised(promise) => {
                self.withdrawals += u32::from(!has_changed);
                State::Withdrawing(promise.partners)
            }
            State::Closing(admitted) => {
                fence.open(admitted);
                State::Open
            }
            state => state,
        };
    }

    /// Tries to complete a withdrawal.
    async fn withdraw(&mut self) {
        let State::Withdrawing(partners) = &self.state else {
            return;
        };
        self.node.gossip.publish_promise(None);
        if self.node.tell_partners(partners).await && self.save(None).await {
            self.expect_token();
            self.node.gate.groups.open(Admitted::default());
            self.state = State::Open;
        }
    }

    fn expect_token(&self) {
        (self.node.gate.groups).expect(self.partners.as_ref().map_or(0, |partners| partners.token));
    }

    /// Closes the fence if a promise is due, and saves the promise once the earlier writes have ended.
    async fn promise(&mut self) {
        let (node, fence) = (self.node, &self.node.gate.groups);
        if let State::Open = self.state {
            self.expect_token();
            let quiet = QUIET.delay(self.withdrawals.saturating_sub(1));
            if self.partners.is_some() && self.mismatch_at.is_none_or(|at| node.monotonic() >= at + quiet) {
                self.state = State::Closing(fence.close());
            }
        }
        if let (State::Closing(admitted), Some(partners)) = (&self.state, &self.partners)
            && Arc::strong_count(admitted) == 1
        {
            let promise = GroupPromise {
                partners: partners.clone(),
                since: (node.ingester.newest()).map_or(Timestamp::MIN, |newest| newest.saturating_add(1)),
                is_uploaded: false,
            };
            (self.promised_at, self.listing) = (node.monotonic(), None);
            // A save that has failed may still have reached the disk.
            self.state = if self.save(Some(promise.clone())).await {
                State::Promised(promise)
            } else {
                State::Withdrawing(promise.partners)
            };
        }
    }

    /// Publishes the promise. Once the samples from before the promise are in the bucket, asks the partners to list the
    /// bucket.
    fn publish(&mut self) {
        let (node, State::Promised(promise)) = (self.node, &self.state) else {
            return;
        };
        node.gossip.publish_promise(Some(promise.clone()));
        let is_settled = promise.is_uploaded || promise.since == Timestamp::MIN || self.listing.is_some();
        if is_settled || !self.has_bucket || !node.serves_whole_bucket() {
            return;
        }
        if node.ingester.uploaded_until() >= Some(promise.since)
            || *node.repair.head_uploaded_at.lock() > Some(self.promised_at)
        {
            let listed = node.wait_until_listed(node.witnesses(&promise.partners), self.sync_interval);
            self.listing = Some(Box::pin(listed));
        }
    }

    /// Records in the saved promise that readers find the earlier samples in the bucket, so that the listings need not
    /// be repeated after a restart.
    async fn record_upload(&mut self) {
        self.listing = None;
        if let State::Promised(promise) = &mut self.state {
            promise.is_uploaded = true;
            let promise = promise.clone();
            self.save(Some(promise)).await;
        }
    }

    async fn save(&mut self, promise: Option<GroupPromise>) -> bool {
        {
            let mut state = self.node.heartbeats.state.lock();
            (state.saved.group_promise, state.is_dirty) = (promise, true);
        }
        self.node.heartbeats.save().await.is_ok()
    }
}

impl Membership {
    /// Returns this member's partners, if knowing them lets readers tolerate more failures.
    fn partners(&self) -> Option<Partners> {
        let (placement, own) = self.replicator.own_placement()?;
        let partners = placement.partners(own)?;
        (partners.members.len() < placement.nodes().len()).then(|| partners.clone())
    }

    /// Returns the addresses of a set of members, at least one of which responds to every complete read that lacks this
    /// member. These are the `partners`, or all other members if the ring has shards, which have their own groups.
    fn witnesses(&self, partners: &Partners) -> Vec<String> {
        let Some(document) = self.document() else {
            return Vec::new();
        };
        let is_witness = |one: &&Member| has_shards(&document) || partners.members.contains(&one.id);
        let others = document.present().filter(|one| Some(one.id) != self.id());
        others.filter(is_witness).map(|one| one.address.clone()).collect()
    }

    /// Sends this member's disk record to its former `partners`. Returns true as soon as so many have saved the record
    /// that every read needs a response from one of them or from this member. Partners that have left the ring are not
    /// needed.
    async fn tell_partners(&self, partners: &Partners) -> bool {
        let Some(document) = self.document() else { return false };
        let is_zoned = self
            .replicator
            .placement()
            .is_some_and(|placement| placement.is_zoned());
        let domain = |member: &Member| {
            if is_zoned {
                member.zone.clone()
            } else {
                member.address.clone()
            }
        };
        let others = (document.present()).filter(|one| partners.members.contains(&one.id) && Some(one.id) != self.id());
        let others = Vec::from_iter(others);
        let domains = BTreeSet::from_iter(others.iter().map(|member| domain(member))).len();
        let needed = domains.min(document.tolerated_failures_since(i64::MAX) as usize);
        let (mut calls, mut told) = (FuturesUnordered::new(), BTreeSet::new());
        for member in others {
            let (domain, founder) = (domain(member), self.founder());
            calls.push(async move {
                self.gossip
                    .tell(member.id, &member.address, founder)
                    .await
                    .then_some(domain)
            });
        }
        while told.len() < needed
            && let Some(domain) = calls.next().await
        {
            told.extend(domain);
        }
        told.len() >= needed
    }
}
