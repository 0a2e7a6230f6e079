//! The requesting and the responding side of the exchange in which a replica fetches the samples that it missed from
//! its peers.

use super::Ingester;
use crate::holes::{
    Conflicts, Page, Replicas,
    disputes::{self, Cleared, Dispute},
    messages::{RESPONSE_BYTES_MAX, respond},
};
use bytes::Bytes;
use futures::future::join_all;
use model::{
    memory::{Consumer, Demand},
    push::{Exception, SeriesId, WriteBatch},
    tenant::Tenant,
};
use roaring::RoaringBitmap;
use std::{collections::BTreeMap, sync::Arc};

impl Ingester {
    /// Compares the head's series with their other replicas, and inserts the samples that a write quorum of those hold.
    /// Returns the number inserted. A tenant that fails does not stop the others.
    pub async fn fill_holes(&self, replicas: Arc<dyn Replicas>) -> Result<u64, String> {
        let tenants = self.series_by_tenant().into_iter().filter(|(_, series)| *series > 0);
        let tenants = Vec::from_iter(tenants.map(|(tenant, _)| (tenant, None)));
        self.fill_tenants(tenants, replicas).await
    }

    /// Like [`Self::fill_holes`], but only for the series in `conflicts`.
    pub async fn repair_conflicts(&self, conflicts: &Conflicts, replicas: Arc<dyn Replicas>) -> Result<u64, String> {
        let tenants = conflicts
            .0
            .iter()
            .filter(|(tenant, _)| replicas.owners_since(tenant) < i64::MAX);
        let tenants = Vec::from_iter(tenants.map(|(tenant, slots)| (tenant.clone(), Some(slots))));
        self.fill_tenants(tenants, replicas).await
    }

    /// Adds the series that have refused a second value for a timestamp since the last call to `conflicts`.
    pub fn take_conflicts(&self, conflicts: &mut Conflicts) {
        let noted = std::mem::take(&mut *self.core.conflicts.lock());
        for (tenant, slots) in noted {
            *conflicts.0.entry(tenant).or_default() |= slots;
        }
    }

    #[cold]
    pub(super) fn note_conflicts(&self, batch: &WriteBatch, refused: &[Exception]) {
        let slot = |run: &[Exception]| match &batch.series.get(run[0].series as usize)?.id {
            SeriesId::Known(known) => Some(self.core.decode_ref(*known).0),
            SeriesId::New(labels) => {
                let index = self.core.head.index.read();
                index.find(index.tenant_id(&batch.tenant)?, labels)
            }
        };
        let slots = Vec::from_iter(refused.chunk_by(|a, b| a.series == b.series).filter_map(slot));
        let mut conflicts = self.core.conflicts.lock();
        conflicts.entry(batch.tenant.clone()).or_default().extend(slots);
    }

    /// Compares the given slots of each tenant, or all its series if the slots are `None`.
    async fn fill_tenants(
        &self,
        tenants: Vec<(Tenant, Option<&RoaringBitmap>)>,
        replicas: Arc<dyn Replicas>,
    ) -> Result<u64, String> {
        let (mut samples, mut failure) = (0, None);
        for (tenant, only) in tenants {
            match self.fill_tenant(&tenant, only, &replicas).await {
                Ok(filled) => samples += filled,
                Err(reason) => failure = Some(format!("tenant {tenant}: {reason}")),
            }
        }
        failure.map_or(Ok(samples), Err)
    }

    async fn fill_tenant(
        &self,
        tenant: &Tenant,
        only: Option<&RoaringBitmap>,
        replicas: &Arc<dyn Replicas>,
    ) -> Result<u64, String> {
        let quorum = || replicas.quorum().ok_or("too few replicas respond");
        quorum()?;
        let charge = self.core.env.memory().charge(Consumer::Backfill);
        let grow = |slots: usize| charge.try_grow(Demand::Backfill, slots * size_of::<u32>());
        let slots = match only {
            Some(slots) => grow(slots.len() as usize).map(|()| Vec::from_iter(slots)),
            None => {
                let selection = self.core.head.find(tenant, &[]);
                grow(selection.len()).map(|()| selection.candidates())
            }
        };
        let (slots, mut done, mut samples) = (Arc::new(slots.map_err(|error| error.to_string())?), 0, 0);
        let mut cleared = Cleared::new();
        while done < slots.len() {
            let (quorum, inputs) = (quorum()?, (tenant.clone(), Arc::clone(&slots), Arc::clone(replicas)));
            let page = self.maintenance.blocking(move |core| {
                let (tenant, slots, replicas) = inputs;
                Page::new(core, tenant, &slots[done..], (&*replicas, quorum))
            });
            let (mut page, is_repeated) = (page.await?, !cleared.is_empty());
            page.cleared = std::mem::take(&mut cleared);
            let send = async |(peer, request)| Some((peer, replicas.send(peer, request).await?));
            let sent = Vec::from_iter(std::mem::take(&mut page.requests).into_iter().map(send));
            let responses = BTreeMap::from_iter(join_all(sent).await.into_iter().flatten());
            let filled = match page.unchanged(&responses) {
                Some(unchanged) => unchanged,
                None => {
                    self.admit(tenant)?;
                    self.maintenance.fill(page, responses).await?
                }
            };
            samples += filled.samples;
            if !is_repeated && !filled.disputes.is_empty() {
                cleared = ask_stand_ins(&**replicas, tenant, filled.disputes)
                    .await
                    .unwrap_or_default();
            }
            // A page with values to replace is compared once more.
            done += if cleared.is_empty() { filled.slots } else { 0 };
        }
        Ok(samples)
    }

    /// Returns the time of the newest sample that this node may have of each requested series. A replica asks for this
    /// before it replaces conflicting values.
    pub async fn newest_held(&self, request: Bytes) -> Result<Vec<u8>, String> {
        self.core.serving_wal().ok_or_else(|| self.core.not_ready())?;
        let charge = self.core.env.memory().charge(Consumer::Reads);
        let grown = charge.try_grow(Demand::LargeRead, 32 * request.len());
        grown.map_err(|error| error.to_string())?;
        let response = self.maintenance.blocking(move |core| {
            disputes::respond(core, &request).map_err(|damage| format!("invalid request: {damage}"))
        });
        response.await
    }

    /// Responds to a request of another replica's [`Self::fill_holes`], once the samples in the response are durable.
    pub async fn differing_chunks(&self, request: Bytes) -> Result<Vec<u8>, String> {
        let wal = self.core.serving_wal().ok_or_else(|| self.core.not_ready())?;
        if !self.core.deletions.unapplied.lock().is_empty() {
            return Err("a deletion that this node missed is not applied yet".to_owned());
        }
        let charge = self.core.env.memory().charge(Consumer::Reads);
        let grown = charge.try_grow(Demand::LargeRead, 2 * (request.len() + RESPONSE_BYTES_MAX));
        grown.map_err(|error| error.to_string())?;
        let response = self.maintenance.blocking(move |core| {
            let response = respond(core, &request).map_err(|damage| format!("invalid request: {damage}"))?;
            Ok((response, core.wal().map_or(0, |wal| wal.log().sequence()), charge))
        });
        let (response, sequence, _charge) = response.await?;
        wal.wait(sequence).await.map_err(|reason| reason.to_string())?;
        Ok(response)
    }
}

/// Returns `None` unless every peer that could be a stand-in responds.
async fn ask_stand_ins(replicas: &dyn Replicas, tenant: &Tenant, disputes: Vec<Dispute>) -> Option<Cleared> {
    let (mut peers, request) = (replicas.shard(tenant), disputes::request(tenant, &disputes));
    peers.retain(|peer| disputes.iter().any(|dispute| !dispute.owners.contains(peer)));
    let asked = Vec::from_iter(peers.iter().map(|peer| replicas.newest_held(*peer, request.clone())));
    let responses = Option::<Vec<_>>::from_iter(join_all(asked).await)?;
    disputes::clear(disputes, &Vec::from_iter(peers.into_iter().zip(responses)))
}
