//! Keeps stand-ins at a series limit from refusing a series that its owners store.
//!
//! Another replica group sees every series as new. So before its refusal becomes final, the reachable owners are sent
//! the labels without samples. This lookup creates no series, and returns a reference for each series that the owner
//! has and still accepts samples for. Those series are resent to the stand-ins as [`Origin::Moved`].

use super::{NoQuorum, Round};
use crate::{
    replicate::{LOCAL_TIMEOUT, view::Replica},
    ring::NodeIndex,
};
use futures::future::{BoxFuture, join_all};
use model::{
    env::within,
    memory::Consumer,
    push::{Origin, WriteBatch},
};
use std::collections::{BTreeMap, BTreeSet};

impl<'a> Round<'a> {
    /// Withdraws the refusal of each series that only stand-ins have refused, and an owner stores.
    #[cold]
    pub(super) async fn admit_stored(&mut self) -> Result<(), NoQuorum> {
        let (mut unconfirmed, mut lookups) = (BTreeSet::new(), BTreeMap::<NodeIndex, Vec<u32>>::new());
        for index in self.ballot.refused() {
            let hash = self.hashes[index as usize];
            let owners = self.placement.owners(hash);
            let targets = self.availability.targets(&self.placement, hash);
            if (owners.iter()).any(|owner| targets.contains(owner) && self.refusals.nodes.contains(owner)) {
                continue;
            }
            unconfirmed.insert(index);
            for &owner in owners.iter() {
                if self.availability.is_usable(owner) {
                    lookups.entry(owner).or_default().push(index);
                }
            }
        }
        let pending = Vec::from_iter(lookups.iter().map(|(owner, of)| self.look_up(*owner, of.clone())));
        let mut stored = BTreeSet::new();
        let responses = join_all(pending).await;
        for (series, response) in lookups.values().zip(responses) {
            if let Some(found) = response {
                series.iter().for_each(|index| _ = unconfirmed.remove(index));
                stored.extend(found);
            }
        }
        // With fewer than three copies, two failures can leave a series without an owner. The refusal then stands, so
        // that the failures do not block all writes of the tenant.
        if !unconfirmed.is_empty() && self.view.rule.copies() >= 3 {
            let reason = "stand-ins are at the tenant's series limit, and no owner can confirm that a series is new";
            return Err(Some(reason.to_owned()));
        }
        if stored.is_empty() {
            return Ok(());
        }
        let round = self.repeat(Vec::from_iter(stored), self.availability.clone(), Origin::Moved);
        let (series, result) = round.await;
        let outcome = result?;
        if !outcome.unknown.is_empty() {
            return Err(None);
        }
        self.handovers.exceptions.extend(outcome.exceptions);
        series.into_iter().for_each(|index| self.ballot.set_handed_over(index));
        Ok(())
    }

    /// Returns those of the `series` that `owner` stores, or `None` if it does not respond.
    fn look_up(&self, owner: NodeIndex, series: Vec<u32>) -> BoxFuture<'a, Option<Vec<u32>>> {
        let (shared, view, received) = (self.shared, self.view, self.received);
        let mut batch = WriteBatch {
            tenant: self.batch.tenant.clone(),
            ..WriteBatch::default()
        };
        (series.iter()).for_each(|index| batch.finish_series(self.batch.series[*index as usize].id.clone()));
        Box::pin(async move {
            let charge = shared.env.memory().charge(Consumer::Writes);
            charge.grow(proto::push::batch_bytes(&batch));
            let token = view.placement.partners(owner).map_or(0, |partners| partners.token);
            let pushed = match &view.replicas[usize::from(owner)] {
                Replica::Local => Box::pin(shared.push_local((token, Origin::New), &batch, received)),
                Replica::Remote(peer) => peer.push_fenced(token, Origin::New, &batch, received),
            };
            let outcome = within(&*shared.env.clock, LOCAL_TIMEOUT, pushed).await?.ok()?;
            let position = |(position, _): &(u32, _)| series.get(*position as usize).copied();
            outcome.refs.iter().map(position).collect()
        })
    }
}
