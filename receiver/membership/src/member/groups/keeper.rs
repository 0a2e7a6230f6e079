//! Makes and withdraws this member's [`GroupPromise`].
//!
//! The fence closes, and that is saved, before the promise is published. It opens only after the partners know of the
//! withdrawal. A read that does without this member needs a response from one of them, and so learns of it.

use super::fence::{Admitted, GroupFence};
use crate::member::{Membership, records::disks::GroupPromise};
use model::{backoff::Backoff, time::Timestamp};
use receiver::{replicate::quorum::Rule, ring::groups::Partners};
use std::{mem, sync::Arc, time::Duration};

/// How long all writes must have had the right token before a withdrawn promise is renewed. A sender with an outdated
/// ring catches up within seconds, but a router of an earlier release never does.
const QUIET: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10 * 60));

enum State {
    Open,
    /// The fence is closed, and earlier writes are in progress.
    Closing(Admitted),
    Promised(GroupPromise),
    /// The promise is no longer published, and its partners must be told.
    Withdrawing(Partners),
}

pub(crate) struct Keeper {
    state: State,
    /// This member's partners under its placement.
    partners: Option<Partners>,
    /// How often a write has ended a promise for them, and when one last had another token.
    withdrawals: u32,
    mismatch_at: Option<Duration>,
    /// When the samples from before the promise were first found in the bucket.
    uploaded_at: Option<Duration>,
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

impl Keeper {
    pub(crate) fn new(node: &Membership, sync_interval: Duration) -> Self {
        let saved = node.heartbeats.state.lock().saved.group_promise.clone();
        Self {
            partners: saved.as_ref().map(|promise| promise.partners.clone()),
            state: saved.map_or(State::Open, State::Promised),
            withdrawals: 0,
            mismatch_at: None,
            uploaded_at: None,
            sync_interval,
        }
    }

    /// Returns the promise to publish now. All samples before `uploaded_until` are in the ring's bucket.
    pub(crate) async fn review(
        &mut self,
        node: &Membership,
        uploaded_until: Option<Timestamp>,
    ) -> Option<GroupPromise> {
        let (fence, now) = (&node.gate.groups, node.monotonic());
        let (partners, has_mismatch) = (node.partners(), fence.take_mismatch());
        let has_changed = partners != self.partners;
        if has_changed {
            (self.partners, self.withdrawals, self.mismatch_at) = (partners, 0, None);
        } else if has_mismatch {
            self.mismatch_at = Some(now);
        }
        self.state = match mem::replace(&mut self.state, State::Open) {
            State::Promised(promise) if has_changed || has_mismatch => {
                self.withdrawals += u32::from(!has_changed);
                State::Withdrawing(promise.partners)
            }
            State::Closing(admitted) if has_changed || has_mismatch => {
                fence.open(admitted);
                State::Open
            }
            state => state,
        };
        self.advance(node).await;
        let State::Promised(promise) = &mut self.state else {
            return None;
        };
        if uploaded_until >= Some(promise.since) {
            promise.is_uploaded |= now >= *self.uploaded_at.get_or_insert(now) + self.sync_interval;
        }
        Some(promise.clone())
    }

    /// Moves towards a promise, if one is due.
    async fn advance(&mut self, node: &Membership) {
        let fence = &node.gate.groups;
        if let State::Open = self.state {
            fence.expect(self.partners.as_ref().map_or(0, |partners| partners.token));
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
            self.uploaded_at = None;
            // A save that has failed may still have reached the disk.
            self.state = if save(node, Some(promise.clone())).await {
                State::Promised(promise)
            } else {
                State::Withdrawing(promise.partners)
            };
        }
    }

    /// Completes a withdrawal, once the record without the promise is published. Returns whether it has done so.
    pub(crate) async fn withdraw(&mut self, node: &Membership) -> bool {
        let State::Withdrawing(partners) = &self.state else {
            return false;
        };
        if node.gossip.own().is_some_and(|disk| disk.group_promise().is_some()) {
            return false;
        }
        let document = node.document().unwrap_or_default();
        let others = (document.present()).filter(|one| partners.members.contains(&one.id) && Some(one.id) != node.id());
        let addresses = others.map(|member| member.address.clone()).collect();
        node.gossip.exchange(addresses, node.founder(), false).await;
        let is_saved = save(node, None).await;
        if is_saved {
            node.gate.groups.open(Admitted::default());
            self.state = State::Open;
        }
        is_saved
    }
}

async fn save(node: &Membership, promise: Option<GroupPromise>) -> bool {
    {
        let mut state = node.heartbeats.state.lock();
        (state.saved.group_promise, state.is_dirty) = (promise, true);
    }
    node.heartbeats.save().await.is_ok()
}

impl Membership {
    /// Returns this member's partners, if knowing them lets readers tolerate more failures.
    fn partners(&self) -> Option<Partners> {
        let (placement, own) = self.replicator.own_placement()?;
        let is_redundant = Rule::new(placement.replication_factor()).accept_at() > 1;
        let partners = placement.partners(own)?;
        (is_redundant && partners.members.len() < placement.nodes().len()).then(|| partners.clone())
    }

    /// Waits until a write needs the promise to be withdrawn.
    pub(crate) async fn promise_challenged(&self) {
        self.gate.groups.challenged.notified().await;
    }
}
