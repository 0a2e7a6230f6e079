//! Connects the running totals of OTLP delta series to the ring. It picks the member that coordinates each total,
//! forwards deltas to that member, and looks up existing totals on other members.
//!
//! Both gRPC calls reuse the messages of a push session, with labels instead of series references.

mod terms;

use crate::{member::Membership, readers::Ring};
use axum::Router;
use bytes::{Buf as _, BufMut as _, Bytes};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use ingest::Ingester;
use model::{
    env::{Env, within},
    label::Labels,
    memory::{Consumer, Demand},
    push::{PushError, SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    select::SelectTenants,
    tenant::Tenant,
    time::Timestamp,
};
use proto::{
    grpc::security::Security,
    peer::{Error, Method},
    push::{
        ClientMessage, Name, PushRequest, PushWriter, Sent, ServerMessage, Written, read_client_message,
        read_server_message, write_outcome,
    },
};
use receiver::{
    deltas::{DeltaRing, Fingerprint, Totals, read_totals},
    replicate::Link,
    ring::Placement,
};
use std::{
    pin::pin,
    sync::{Arc, Once, Weak},
    time::Duration,
};
use terms::{Claim, Terms};
use tracing_mutex::parkinglot::Mutex;

const ADD: Method = Method::new("deltas-add");
const LOOK_UP: Method = Method::new("deltas-look-up");

/// Timeout for looking up totals. Its sum with the timeout of [`ADD`] is below the 10 s after which SDKs give up.
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a lookup waits for the remaining members once enough have responded.
const GRACE: Duration = Duration::from_millis(200);

/// Maximum duration of a lookup whose result is still used. If it took longer, the process was paused, and another node
/// may have taken over the running total.
const LOOK_UP_AGE_MAX: Duration = Duration::from_secs(4);

/// The response to a lookup of a total that the member is currently updating. It cannot be mistaken for a
/// length-prefixed frame, because no frame is `u32::MAX` bytes long.
const BUSY: &[u8] = &[0xff; 4];

/// Upper estimate of a decoded message's size in memory, as a multiple of its encoded size.
const EXPANSION: usize = 8;

/// Coordinates `totals` with the other members. `bucket` holds the samples of members that have left. The returned
/// router is empty: [`Membership::services`] serves the requests.
pub fn connect(
    totals: &Arc<Totals>,
    (membership, ingester, bucket): (Arc<Membership>, Arc<Ingester>, Option<Arc<dyn SelectTenants>>),
    _: Security,
    env: Env,
) -> Router {
    let members = Arc::new(Members {
        totals: Arc::downgrade(totals),
        placement: Mutex::default(),
        unsupported: Once::new(),
        terms: Terms::new(&env),
        membership,
        ingester,
        bucket,
        env,
    });
    totals.join(members.clone());
    let handlers = &members.membership.handlers;
    handlers.serve_bytes(ADD, &members, Members::serve_add);
    handlers.serve_bytes(LOOK_UP, &members, Members::serve_look_up);
    handlers.serve(&members, async |members, claim: Claim| Ok(members.terms.grant(&claim)));
    Router::new()
}

struct Members {
    totals: Weak<Totals>,
    membership: Arc<Membership>,
    ingester: Arc<Ingester>,
    bucket: Option<Arc<dyn SelectTenants>>,
    env: Env,
    /// The most recently seen placement, and a generation number that identifies it.
    placement: Mutex<(Weak<Placement>, u64)>,
    unsupported: Once,
    terms: Terms,
}

/// A view that makes the encoder send every series of a batch, each under the id that it has in the batch.
struct Whole<'a>(&'a WriteBatch);

impl Sent for Whole<'_> {
    fn count(&self) -> usize {
        self.0.series.len()
    }

    fn series(&self, position: usize) -> (usize, Option<Name>) {
        match self.0.series[position].id {
            SeriesId::New(_) => (position, Some(Name::Labels)),
            SeriesId::Known(SeriesRef(number)) => (position, Some(Name::Number(number as u32))),
        }
    }
}

/// Encodes a batch as push messages, each paired with the index of its first series.
fn encode(batch: &WriteBatch, received: Timestamp) -> Vec<(usize, Written)> {
    let (mut writer, mut messages, mut first) = (PushWriter::default(), Vec::new(), 0);
    while first < batch.series.len() {
        let written = writer.write(0, batch, received, first, &Whole(batch));
        let next = written.next;
        messages.push((first, written));
        first = next;
    }
    messages
}

fn decode(message: &[u8]) -> Result<PushRequest, String> {
    match read_client_message(message, WriteBatch::default()).map_err(|error| error.to_string())? {
        ClientMessage::Push(request) => Ok(request),
        ClientMessage::Ping { .. } => Err("the message has no samples".to_owned()),
    }
}

fn put_framed(out: &mut Vec<u8>, message: &[u8]) {
    out.put_u32(message.len() as u32);
    out.put_slice(message);
}

fn take_framed(bytes: &mut Bytes) -> Result<PushRequest, String> {
    let len = bytes.try_get_u32().ok().filter(|len| *len as usize <= bytes.len());
    decode(&bytes.split_to(len.ok_or("the message is truncated")? as usize))
}

fn unavailable(reason: String) -> PushError {
    let retry_after = Duration::from_secs(1);
    PushError::Unavailable { reason, retry_after }
}

impl Members {
    /// Reserves memory for handling a peer's request, and returns the reservation. Fails if memory is short or this
    /// node currently refuses reads.
    fn admit(&self, request: &[u8]) -> Result<impl Send + use<>, String> {
        if let Some(reason) = self.membership.read_refusal() {
            return Err(reason.to_owned());
        }
        let charge = self.env.memory().charge(Consumer::Writes);
        let charged = charge.try_grow(Demand::Write, EXPANSION * request.len());
        charged.map(|()| charge).map_err(|error| error.to_string())
    }

    async fn serve_add(self: Arc<Self>, mut request: Bytes) -> Result<Bytes, String> {
        let (_, is_alone) = self.generation();
        if is_alone && !self.membership.from_file {
            // A standalone node cannot replicate running totals, so they must be coordinated by the router in front of
            // it.
            return Err("a standalone node does not coordinate the deltas of others".to_owned());
        }
        let _charge = self.admit(&request)?;
        let totals = self.totals.upgrade().ok_or("it is shutting down")?;
        let PushRequest { batch, received, .. } = take_framed(&mut request)?;
        let fingerprints = Vec::from_iter(std::iter::from_fn(|| request.try_get_u64().ok().map(Fingerprint)));
        let mut response = Vec::new();
        write_outcome(
            0,
            &totals.add_forwarded(&batch, &fingerprints, received).await,
            &mut response,
        );
        Ok(response.into())
    }

    async fn serve_look_up(self: Arc<Self>, request: Bytes) -> Result<Bytes, String> {
        let _charge = self.admit(&request)?;
        let totals = self.totals.upgrade().ok_or("it is shutting down")?;
        let wanted = decode(&request)?.batch;
        let Some(cached) = totals.hand_over(&wanted) else {
            return Ok(Bytes::from_static(BUSY));
        };
        let found = self.read_head(&wanted).await?;
        let mut response = Vec::new();
        for (_, written) in encode(&found, 0).into_iter().chain(encode(&cached, 0)) {
            put_framed(&mut response, &written.message);
        }
        Ok(response.into())
    }

    async fn read_head(&self, wanted: &WriteBatch) -> Result<WriteBatch, String> {
        let found = read_totals(&*self.ingester.tenant(&wanted.tenant), &Labels::empty(), wanted).await;
        found.map_err(|error| error.to_string())
    }

    /// Reads the wanted totals from the bucket, which has recent blocks only after a member has left or flushed.
    /// Returns `None` on an error or timeout, so that writes do not depend on the bucket.
    async fn read_bucket(&self, wanted: &WriteBatch) -> Option<WriteBatch> {
        let source = self.bucket.as_ref()?.tenant(&wanted.tenant);
        let external = self.ingester.visible_labels(&wanted.tenant);
        let read = read_totals(&*source, &external, wanted);
        within(&*self.env.clock, LOOK_UP_TIMEOUT / 3, read).await?.ok()
    }

    /// Looks up totals on one member. Returns `None` if the member is currently updating one of them.
    async fn read_member(&self, address: &str, requests: &[(usize, Bytes)]) -> Result<Option<Vec<WriteBatch>>, String> {
        let mut all = Vec::new();
        for (first, request) in requests {
            let mut response = match self.membership.client.send(address, LOOK_UP, request.clone()).await {
                Ok(response) if response == BUSY => return Ok(None),
                Ok(response) => response,
                Err(Error::Unsupported) => {
                    self.unsupported.call_once(|| {
                        tracing::warn!(
                            address,
                            "a ring member runs Thanos; OTLP delta totals are not exact until it is replaced"
                        );
                    });
                    break;
                }
                Err(reason) => return Err(format!("{address}: {reason}")),
            };
            while !response.is_empty() {
                let mut found = take_framed(&mut response)?.batch;
                for series in &mut found.series {
                    if let SeriesId::Known(SeriesRef(position)) = &mut series.id {
                        *position += *first as u64;
                    }
                }
                all.push(found);
            }
        }
        Ok(Some(all))
    }

    /// Looks up totals on the other members. Some members may fail, as long as every acknowledged sample is still on a
    /// member that responded.
    async fn read_members(&self, wanted: &WriteBatch, mut failures: Vec<String>) -> Result<Vec<WriteBatch>, String> {
        let ring = Ring::Own(self.membership.clone());
        let (others, tolerated) = (ring.others(), ring.tolerated_failures(self.env.clock.now()));
        let messages = if others.is_empty() {
            Vec::new()
        } else {
            encode(wanted, 0)
        };
        let requests = Vec::from_iter(
            messages
                .into_iter()
                .map(|(first, one)| (first, Bytes::from(one.message))),
        );
        let mut reads = FuturesUnordered::from_iter(others.iter().map(|address| self.read_member(address, &requests)));
        let (mut found, mut timeout, mut is_enough) = (Vec::new(), pin!(self.env.clock.sleep(LOOK_UP_TIMEOUT)), false);
        let started = self.env.clock.monotonic();
        while !reads.is_empty() {
            if !is_enough && failures.len() + reads.len() <= tolerated {
                is_enough = true;
                timeout.set(self.env.clock.sleep(GRACE));
            }
            tokio::select! {
                biased;
                Some(result) = reads.next() => match result {
                    Ok(Some(batches)) => found.extend(batches),
                    Ok(None) => return Err("another member is adding deltas to the same running totals".to_owned()),
                    Err(reason) => failures.push(reason),
                },
                () = &mut timeout => break,
            }
        }
        if self.env.clock.monotonic().saturating_sub(started) > LOOK_UP_AGE_MAX {
            return Err("reading the running totals of deltas took too long".to_owned());
        }
        match failures.len() + reads.len() {
            missing if missing <= tolerated => Ok(found),
            missing => Err(format!(
                "cannot read the running totals of deltas: {missing} of {} members did not respond ({tolerated} may \
                 fail); {}",
                others.len() + 1,
                failures.first().map_or("the lookup timed out", String::as_str)
            )),
        }
    }
}

impl DeltaRing for Members {
    fn generation(&self) -> (u64, bool) {
        let Some(placement) = self.membership.replicator.placement() else {
            return (0, false);
        };
        let (seen, generation) = &mut *self.placement.lock();
        if seen.as_ptr() != Arc::as_ptr(&placement) {
            (*seen, *generation) = (Arc::downgrade(&placement), *generation + 1);
        }
        let is_alone = placement.nodes().len() == 1 && self.membership.replicator.own_placement().is_some();
        (*generation, is_alone)
    }

    fn coordinators(&self, tenant: &Tenant, hashes: &[u64], excluded: &[Arc<str>]) -> Vec<Option<Arc<str>>> {
        let replicator = &self.membership.replicator;
        let (placement, links) = (replicator.placement(), replicator.links());
        let Some(owners) = placement.as_ref().and_then(|placement| placement.tenant(tenant).ok()) else {
            return vec![None; hashes.len()];
        };
        // For each node: `None` if it is unusable, `Some(None)` if it is this node, and otherwise its address.
        let addresses = Vec::from_iter(links.iter().map(|(node, link)| {
            match link {
                Link::Local => Some(None),
                Link::Connected => Some(Some(Arc::from(&*node.address)))
                    .filter(|address| address.as_ref().is_some_and(|address| !excluded.contains(address))),
                _ => None,
            }
        }));
        let usable = |node: u16| addresses.get(usize::from(node)).and_then(Option::as_ref);
        let coordinator = |hash: &u64| {
            let substituted = || owners.owners_among(*hash, |node| usable(node).is_some());
            let first = owners.owners(*hash).iter().find_map(|node| usable(*node));
            first
                .or_else(|| substituted().iter().find_map(|node| usable(*node)))?
                .clone()
        };
        hashes.iter().map(coordinator).collect()
    }

    fn forward<'a>(
        &'a self,
        address: &'a str,
        (batch, fingerprints): (&'a WriteBatch, &'a [Fingerprint]),
        received: Timestamp,
    ) -> BoxFuture<'a, Option<Result<WriteOutcome, PushError>>> {
        Box::pin(async move {
            let mut merged = WriteOutcome::default();
            for (first, written) in encode(batch, received) {
                let mut request = Vec::new();
                put_framed(&mut request, &written.message);
                fingerprints[first..written.next]
                    .iter()
                    .for_each(|one| request.put_u64(one.0));
                let response = self.membership.client.send(address, ADD, request.into()).await.ok()?;
                let Ok(ServerMessage::Outcome { result, .. }) = read_server_message(&response) else {
                    return None;
                };
                let mut outcome = match result {
                    Ok(outcome) => outcome,
                    failure => return Some(failure),
                };
                let ends = first.checked_sub(1).map(|before| &batch.series[before]);
                let ends = ends.map_or([0; 3], |ends| {
                    [ends.floats_end, ends.histograms_end, ends.exemplars_end]
                });
                for exception in &mut outcome.exceptions {
                    exception.series = exception.series.saturating_add(first as u32);
                    exception.sample = exception.sample.saturating_add(ends[exception.kind as usize]);
                }
                merged.exceptions.append(&mut outcome.exceptions);
            }
            Some(Ok(merged))
        })
    }

    fn claim<'a>(&'a self, tenant: &'a Tenant, hashes: &'a [u64]) -> BoxFuture<'a, Vec<Option<u64>>> {
        Box::pin(self.terms.claim(&self.membership, tenant, hashes))
    }

    fn look_up<'a>(&'a self, wanted: &'a WriteBatch) -> BoxFuture<'a, Result<Vec<WriteBatch>, PushError>> {
        Box::pin(async move {
            let own = match self.membership.read_refusal() {
                Some(reason) => Err(reason.to_owned()),
                None if !self.ingester.is_ready() => Err("the write-ahead log is being replayed".to_owned()),
                None => self.read_head(wanted).await,
            };
            let failures = Vec::from_iter(own.as_ref().err().cloned());
            let (members, bucket) = tokio::join!(self.read_members(wanted, failures), self.read_bucket(wanted));
            let mut found = members.map_err(unavailable)?;
            found.extend(own.into_iter().chain(bucket));
            Ok(found)
        })
    }
}
