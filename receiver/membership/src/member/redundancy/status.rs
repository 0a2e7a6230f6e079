//! Tells operators whether the ring is repaired, and passes on their requests for a repair.

use crate::member::{
    Membership,
    records::disks::{Versions, is_under_replication_repaired},
};
use cluster::{document::Document, member::State};
use model::time::TimeRange;
use std::time::Duration;

/// Time within which every live member is expected to publish its disk record again.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(1500);

impl Membership {
    /// Returns whether the under-replicated samples recorded in `document` are all in the bucket; see
    /// [`is_under_replication_repaired`].
    pub(crate) fn is_under_replication_repaired(&self, document: &Document) -> bool {
        is_under_replication_repaired(&self.gossip.disks.read().records, document)
    }

    /// Returns a message for each member that keeps the ring from being repaired. Copies that were missed after `until`
    /// do not count.
    pub(super) fn unrepaired(&self, until: Option<&Versions>) -> Vec<String> {
        let mut reasons = self.gossip.disks.read().unrepaired(until);
        // An unreachable member misses writes, and may be the only one that knows of copies that others have missed.
        if self.copies_and_nodes().0 > 1 && self.unreachable_count() > 0 {
            let down = self.replicator.peers().into_iter().filter(|(_, is_up)| !is_up);
            reasons.extend(down.map(|(address, _)| format!("member {address} is unreachable")));
        }
        reasons
    }

    /// Returns the known reasons why some samples may have fewer copies than the replication factor.
    pub(crate) fn under_replicated(&self, until: Option<&Versions>) -> Vec<String> {
        let mut reasons = self.unrepaired(until);
        reasons.extend(self.gap(TimeRange::ALL));
        reasons
    }

    /// Returns why samples from before a raise of the replication factor, or from before a member joined, still have too
    /// few copies, if they do.
    pub(super) fn thin_reason(&self) -> Option<String> {
        let document = self.document()?;
        let is_thin = document.tolerated_failures_since(i64::MIN) < document.tolerated_failures_since(i64::MAX);
        (is_thin && !self.is_under_replication_repaired(&document))
            .then(|| "older samples have too few copies, and are not uploaded yet".to_owned())
    }

    /// Starts a repair now if one is needed, and returns the reasons why it is not yet safe to lose another disk.
    /// Unlike [`Self::under_replicated`], it requires a fresh report from every member.
    ///
    /// Also returns the time of the request by each member's clock. If the caller passes it back as `until`, copies
    /// that are missed later do not count.
    pub(crate) async fn request_repair(
        &self,
        until: Option<Versions>,
    ) -> anyhow::Result<(Vec<String>, Option<Versions>)> {
        self.share_disks(usize::MAX).await?;
        let before = self.gossip.disks.read().versions();
        let open = || {
            let mut reasons = self.under_replicated(until.as_ref());
            reasons.extend(self.thin_reason().filter(|_| reasons.is_empty()));
            reasons
        };
        let earlier = open();
        // Each exchange makes the members republish their records once. `before` may already contain the versions from
        // the first exchange, so another is needed.
        self.share_disks(usize::MAX).await?;
        self.env.clock.sleep(HEARTBEAT_WAIT).await;
        self.share_disks(usize::MAX).await?;
        let after = self.gossip.disks.read().versions();
        let mut absent = self.absent_members(&before, &after);
        // Request a repair only if all members are present. Otherwise each new write would need another repair.
        if !absent.is_empty() {
            absent.extend(self.under_replicated(None));
            return Ok((absent, None));
        }
        let reasons = open();
        if !reasons.is_empty() {
            let damage = self.gossip.disks.read().damage();
            self.repair.progress.lock().requested = Some(damage);
        }
        // Report success only if the repair had already finished before the wait above. Members persist the repair's
        // result with their next heartbeat, and a power loss before then would lose that result.
        Ok((
            if reasons.is_empty() { earlier } else { reasons },
            until.or(Some(after)),
        ))
    }

    /// Returns why the ring is not complete, given the versions of its records `before` and `after` their renewal.
    fn absent_members(&self, before: &Versions, after: &Versions) -> Vec<String> {
        let silent = (after.iter()).filter(|(name, version)| before.get(*name) >= Some(version) || version.is_none());
        let mut reasons = Vec::from_iter(silent.map(|(name, _)| format!("member {name} does not report its disk")));
        let document = self.document();
        let changing = document.iter().flat_map(|document| document.present());
        let changing = changing.filter(|member| member.state != State::Active);
        reasons.extend(changing.map(|member| format!("member {} is {}", member.address, member.state)));
        let (copies, nodes) = self.copies_and_nodes();
        // The number of Raft voters is odd, so fewer than three means a single voter. Losing it would block all ring
        // changes.
        if nodes >= 3 && self.group.as_ref().is_some_and(|group| group.status().voters.len() < 3) {
            reasons.push("the ring has fewer than three voters".to_owned());
        }
        if nodes < copies || after.is_empty() {
            reasons.push(format!("the ring has {nodes} active members for {copies} copies"));
        }
        reasons
    }
}
