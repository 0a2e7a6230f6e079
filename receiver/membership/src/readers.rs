//! Registers the ring's members as replicated sources of the query fan-out.
//!
//! This module tells the fan-out how many members or zones may fail without making a response incomplete, and for which
//! time ranges. Draining members are still read. A member that other members report but this process does not know yet
//! counts as failed.

use crate::{
    member::{Fetched, Membership, NO_RING, Promises, STALE_RING, Shards, fetch_history, has_shards},
    roster::Roster,
};
use axum::{Router, http::HeaderValue, middleware::map_response, response::Response};
use cluster::{document::Document, follow::Follower, member::State};
use futures::FutureExt as _;
use model::{
    env::Env,
    select::{Resolution, Select, SelectTenants},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use proto::thanos::ROSTER_KEY;
use querier::{EndpointSet, FailureTolerance, Fanout, fanout::Unqueried};
use receiver::ring::{Placement, placement};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::RwLock;

/// Interval between refreshes of the members' zones and repair state.
const HISTORY_INTERVAL: Duration = Duration::from_secs(1);

/// The longest interval between probes of a ring with shards. Its members rely on readers to detect a network partition
/// promptly.
const SHARDED_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// What a reader has derived from the disk records.
type Known<T> = Arc<RwLock<Option<T>>>;

/// A reader's view of a ring.
#[derive(Clone)]
pub enum Ring {
    /// This process is a member.
    Own(Arc<Membership>),
    /// This process follows the ring without being a member.
    Other(Follower),
}

/// Keeps `set` and the fan-out's failure tolerance in step with the ring until `stop` is cancelled. The returned
/// channel turns true once the members of a known ring have been probed for the first time.
pub fn follow(
    ring: Ring,
    set: Arc<EndpointSet>,
    fanout: Arc<Fanout>,
    interval: Duration,
    env: &Env,
    stop: CancellationToken,
) -> watch::Receiver<bool> {
    let (first_round_done, first_round) = watch::channel(false);
    let task_env = env.clone();
    let checked = ring.clone();
    fanout.add_gap_check(move |range| checked.gaps(range));
    let (checked, members) = (ring.clone(), Arc::downgrade(&set));
    fanout.set_replica_check(move |queried, responded| match members.upgrade() {
        Some(members) => checked.unqueried(&members, queried, responded),
        None => Unqueried::default(),
    });
    let shards = Arc::new(RwLock::new(None));
    let (checked, members, known) = (ring.clone(), Arc::downgrade(&set), shards.clone());
    fanout.set_uninvolved(move |tenant| checked.uninvolved(known.read().as_ref()?, &*members.upgrade()?, tenant));
    let promises = Arc::new(RwLock::new(None::<Promises>));
    let (checked, members, known) = (ring.clone(), Arc::downgrade(&set), promises.clone());
    let sharded = shards.clone();
    fanout.set_partners(move |tenant, responded| {
        let placement = sharded.read().as_ref().map(|shards: &Shards| shards.placement.clone());
        let known = known.read();
        let (known, members) = (known.as_ref()?, members.upgrade()?);
        let partners = known.partners(tenant, checked.document()?.epoch, placement.as_deref())?;
        checked.confirms(known, &members, responded).then_some(partners)
    });
    let fetched = Arc::new(RwLock::new(Fetched::default()));
    ring.update(&set, &fanout, &fetched.read());
    let history = ring
        .clone()
        .follow_history(fanout.clone(), fetched.clone(), (shards, promises), env.clone());
    let until_stop = stop.clone().run_until_cancelled_owned(history);
    env.spawn.service("ring-history", Box::pin(until_stop.map(drop)));
    let follow = async move {
        let mut changes = Changes::of(&ring);
        loop {
            // Any ring change after this point triggers another iteration of the loop, however long this one takes.
            changes.mark_unchanged();
            let members = ring.update(&set, &fanout, &fetched.read());
            // Probe all members in a querier, which announces all their time ranges, and in a member with an
            // unreachable peer, which must detect a network partition early.
            let probes = match &ring {
                Ring::Own(member) if member.unreachable_count() == 0 => set.probe_some().boxed(),
                _ => set.probe_all().boxed(),
            };
            // Abandon the probes and start over on a ring change, so that a new member is queried as soon as it accepts
            // samples.
            tokio::select! { () = probes => {}, () = changes.next() => continue, () = stop.cancelled() => return }
            if members > 0 {
                first_round_done.send_replace(true);
            }
            let is_sharded = ring.document().is_some_and(|document| has_shards(&document));
            let interval = if is_sharded {
                interval.min(SHARDED_PROBE_INTERVAL)
            } else {
                interval
            };
            tokio::select! {
                () = task_env.clock.sleep(interval) => {}
                () = changes.next() => {}
                () = stop.cancelled() => return,
            }
        }
    };
    env.spawn.service("members", Box::pin(follow));
    first_round
}

/// Wraps the data that a node serves over StoreAPI, so that responses warn about time ranges in which the ring may have
/// lost samples.
pub fn served(own: Fanout, membership: Option<&Arc<Membership>>) -> Arc<dyn SelectTenants> {
    let Some(membership) = membership.cloned() else {
        return Arc::new(own);
    };
    let checked = membership.clone();
    own.add_gap_check(move |range| Vec::from_iter(checked.gap(range)));
    Arc::new(Served { own, membership })
}

/// Adds this node's list of members to the responses of the StoreAPI `routes`.
pub fn with_roster(routes: Router, membership: Arc<Membership>) -> Router {
    let ring = Ring::Own(membership.clone());
    // Building the list for each response would make a query's cost grow with the square of the ring's size.
    let last = Arc::new(RwLock::new((Arc::<Document>::default(), 0, None)));
    let encode = |roster: Roster| HeaderValue::try_from(roster.to_string()).ok();
    routes.layer(map_response(move |mut response: Response| {
        let roster = match ring.document() {
            None => ring.roster().and_then(encode),
            Some(document) => {
                let digest = membership.promises_digest();
                let (of, known, roster) = &mut *last.write();
                if !Arc::ptr_eq(of, &document) || *known != digest {
                    let suffix = if digest == 0 {
                        String::new()
                    } else {
                        format!(";{digest:x}")
                    };
                    let text = format!("{}{suffix}", Roster::of_document(&document));
                    (*roster, *of, *known) = (HeaderValue::try_from(text).ok(), document, digest);
                }
                roster.clone()
            }
        };
        if let Some(roster) = roster {
            response.headers_mut().insert(ROSTER_KEY, roster);
        }
        std::future::ready(response)
    }))
}

/// The data served over StoreAPI. Reads fail while the node is not an admitted member, so that an empty disk at a
/// member's address does not count as that member.
struct Served {
    own: Fanout,
    membership: Arc<Membership>,
}

impl SelectTenants for Served {
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select> {
        self.tenant_at(tenant, Resolution::RAW)
    }

    fn tenant_at(&self, tenant: &Tenant, resolution: Resolution) -> Arc<dyn Select> {
        let Some(reason) = self.membership.unavailable_reason() else {
            return self.own.tenant_at(tenant, resolution);
        };
        let failing = Fanout::new(Vec::new());
        failing.set_incomplete_reason(Some(reason));
        failing.tenant(tenant)
    }

    fn tenants(&self) -> Vec<Tenant> {
        self.own.tenants()
    }
}

/// Returns how many members of a consensus ring may fail while every sample stays readable.
fn tolerance_of(
    document: &Document,
    is_under_replication_repaired: bool,
    restored_until: Option<Timestamp>,
) -> FailureTolerance {
    let thin = document.thin.filter(|_| !is_under_replication_repaired);
    let thin = thin.map(|thin| (thin.until_ms, document.tolerated_failures_since(i64::MIN) as usize));
    let restored = restored_until.map(|until| {
        (
            until.max(thin.map_or(until, |(under_replicated_until, _)| under_replicated_until)),
            0,
        )
    });
    FailureTolerance {
        now: document.tolerated_failures_since(i64::MAX) as usize,
        thin: restored.or(thin),
    }
}

/// Returns how many members of a file-defined ring may fail. Samples before `under_replicated_until` may be on one
/// member only.
fn tolerance_of_file(members: usize, factor: usize, under_replicated_until: Timestamp) -> FailureTolerance {
    // With fewer members than the replication factor, any member may hold the only copy of a sample.
    let now = if members < factor { 0 } else { factor - (factor / 2 + 1) };
    FailureTolerance {
        now,
        thin: Some((under_replicated_until, 0)),
    }
}

/// Returns a warning if a write quorum could lie entirely among nodes that the ring file does not list yet.
fn short_ring(membership: &Membership) -> Option<&'static str> {
    let placement = membership.replicator.placement().filter(|_| membership.from_file)?;
    let factor = placement.replication_factor();
    let is_short = placement.nodes().len() + (factor / 2 + 1) <= factor;
    is_short.then_some("the ring file lists too few endpoints, so samples on other nodes may be missing")
}

impl Ring {
    /// Makes the fan-out query the current members, and returns their number.
    fn update(&self, set: &EndpointSet, fanout: &Fanout, fetched: &Fetched) -> usize {
        // Compute the unknown-ring warning before reading the members, and update it only after setting them, so that
        // every query sees either the members or the warning.
        let unknown_ring_warning = self.unknown_ring_warning();
        let (others, tolerance) = self.members(fetched);
        fanout.set_failure_tolerance(tolerance);
        self.set_zones(fanout, fetched);
        set.update(&others);
        fanout.set_incomplete_reason(unknown_ring_warning);
        others.len() + usize::from(matches!(self, Ring::Own(_)))
    }

    fn set_zones(&self, fanout: &Fanout, fetched: &Fetched) {
        match self {
            Ring::Own(membership) => {
                let zones = membership.zones();
                fanout.set_zones(
                    zones.get(&membership.listed_address()).cloned(),
                    zones,
                    membership.lost_zone(),
                );
            }
            Ring::Other(follower) => {
                let document = follower.document();
                fanout.set_zones(None, fetched.zones(&document), fetched.lost_zone(&document));
            }
        }
    }

    /// Periodically updates the fan-out's zones, `shards` and `promises` from the members' disk records. A process
    /// outside the ring first fetches those records from a member.
    async fn follow_history(
        self,
        fanout: Arc<Fanout>,
        fetched: Arc<RwLock<Fetched>>,
        (shards, promises): (Known<Shards>, Known<Promises>),
        env: Env,
    ) {
        loop {
            if let Ring::Other(follower) = &self
                && let Some(newer) =
                    fetch_history(&follower.client(env.clock.clone()), &follower.document(), &env).await
            {
                *fetched.write() = newer;
            }
            self.set_zones(&fanout, &fetched.read());
            let newer = match &self {
                Ring::Own(membership) => membership.promises(),
                Ring::Other(follower) => Promises::new(follower.document(), &fetched.read().records),
            };
            *promises.write() = newer;
            let placement = shards.read().as_ref().map(|known| known.placement.clone());
            let mut newer = self.shards(placement, &fetched, &env).await;
            if let Some((newer, before)) = newer.as_mut().zip(shards.read().as_ref()) {
                newer.continue_from(before);
            }
            *shards.write() = newer;
            env.clock.sleep(HISTORY_INTERVAL).await;
        }
    }

    fn document(&self) -> Option<Arc<Document>> {
        match self {
            Ring::Own(membership) => membership.document(),
            Ring::Other(follower) => Some(follower.document()),
        }
    }

    /// Returns the ring's shards, if it has any. The placement from `before` is reused if it is current.
    async fn shards(&self, before: Option<Arc<Placement>>, fetched: &RwLock<Fetched>, env: &Env) -> Option<Shards> {
        let document = self.document().filter(|document| has_shards(document))?;
        let placement = match (self, before) {
            (Ring::Own(membership), _) => return membership.shards(),
            (_, Some(before)) if matches!(&*before, Placement::Document(ring) if *ring.document() == document) => {
                before
            }
            _ => {
                let build = || Arc::new(Placement::Document(placement::Ring::new(document)));
                env.spawn.run_blocking("ring", build).await?
            }
        };
        Some(Shards::new(placement, &fetched.read().records))
    }

    /// Returns the members that a read of `tenant` may leave out. There are none if the ring may have changed: a member
    /// has reported a later epoch, or half of the members are unreachable.
    fn uninvolved(&self, shards: &Shards, set: &EndpointSet, tenant: &Tenant) -> Option<BTreeSet<String>> {
        let uninvolved = Some(shards.uninvolved(tenant)).filter(|members| !members.is_empty())?;
        let (document, members) = (self.document()?, set.endpoints());
        let reported = members.iter().filter_map(|member| Roster::epoch_of(&member.roster()?));
        let unreachable = members.iter().filter(|member| member.status().error.is_some()).count();
        let is_current = reported.fold(document.epoch, u64::max) == shards.placement.epoch();
        (is_current && 2 * unreachable < document.present().count()).then_some(uninvolved)
    }

    /// Whether this process and the members that have `responded` know exactly these promises.
    fn confirms(&self, promises: &Promises, set: &EndpointSet, responded: &[&str]) -> bool {
        let own = match self {
            Ring::Own(membership) => Some(membership.promises_digest()),
            Ring::Other(_) => None,
        };
        let members = responded.iter().filter_map(|address| set.endpoint(address));
        let reported = members.map(|member| member.roster().map_or(0, |roster| Roster::split(&roster).1));
        reported.chain(own).all(|digest| digest == promises.digest)
    }

    /// Returns the reasons why a response over `range` may be incomplete even if every known member responds.
    fn gaps(&self, range: TimeRange) -> Vec<String> {
        let (stale, lost) = match self {
            Ring::Own(membership) => (
                membership.unavailable_reason().or_else(|| short_ring(membership)),
                membership.gap(range),
            ),
            // A non-member adds no warning about lost disks, because the members include that warning in their own
            // responses.
            Ring::Other(follower) => (follower.is_stale().then_some(STALE_RING), None),
        };
        stale.map(str::to_owned).into_iter().chain(lost).collect()
    }

    /// The members as this process knows them; `None` if it is standalone.
    fn roster(&self) -> Option<Roster> {
        match self {
            Ring::Other(follower) => Some(Roster::of_document(&follower.document())),
            Ring::Own(membership) if membership.from_file => {
                let placement = membership.replicator.placement()?;
                Some(Roster::of_file(placement.nodes().iter().map(|node| &*node.address)))
            }
            Ring::Own(membership) => Some(Roster::of_document(&*membership.document()?)),
        }
    }

    /// Counts the members that a read did not query, according to this process and to the members of `set` that
    /// responded.
    fn unqueried(&self, set: &EndpointSet, queried: &[&str], responded: &[&str]) -> Unqueried {
        let Some(roster) = self.roster() else {
            return Unqueried::default();
        };
        let own = match self {
            Ring::Own(membership) => Some(membership.listed_address()),
            Ring::Other(_) => None,
        };
        let reported = responded
            .iter()
            .filter_map(|&address| Some((address, set.endpoint(address)?.roster()?)));
        roster.unqueried(queried.iter().copied().chain(own.as_deref()), reported)
    }

    /// Returns the addresses of the other members that may hold samples.
    pub fn others(&self) -> BTreeSet<String> {
        self.members(&Fetched::default()).0
    }

    /// Returns how many members may fail while every sample from `oldest` on stays readable.
    pub fn tolerated_failures(&self, oldest: Timestamp) -> usize {
        self.members(&Fetched::default()).1.since(oldest)
    }

    /// Returns the reasons why this member's bucket may lack samples even after the `others` have uploaded their heads.
    pub async fn upload_gaps(&self, others: BTreeSet<String>) -> Vec<String> {
        // Retry: the members have just responded, but they and the bucket may be slow after the uploads.
        const ATTEMPTS: usize = 8;
        let Ring::Own(membership) = self else {
            return Vec::new();
        };
        let separate = membership.bucket.unconfirmed(others, ATTEMPTS).await;
        let separate = separate
            .iter()
            .map(|address| format!("member {address} does not confirm that it uses the same bucket"));
        separate.chain(membership.gap(TimeRange::ALL)).collect()
    }

    /// Returns the addresses of the other readable members, and how many of all members may fail.
    fn members(&self, fetched: &Fetched) -> (BTreeSet<String>, FailureTolerance) {
        let membership = match self {
            Ring::Own(membership) => membership,
            Ring::Other(follower) => {
                let document = follower.document();
                let tolerance = tolerance_of(
                    &document,
                    fetched.is_under_replication_repaired(&document),
                    fetched.restored_until(&document),
                );
                return (readable(&document).collect(), tolerance);
            }
        };
        let mut addresses: BTreeSet<String> = BTreeSet::new();
        let mut factor = 1;
        if let Some(placement) = membership.replicator.placement() {
            factor = placement.replication_factor().max(1);
            addresses.extend(placement.nodes().iter().map(|node| node.address.clone()));
        }
        let own = membership.listed_address();
        addresses.remove(&own);
        let mut tolerance = tolerance_of_file(addresses.len() + 1, factor, membership.file_under_replicated_until());
        if let Some(document) = membership.document() {
            addresses.extend(readable(&document).filter(|address| *address != own));
            tolerance = tolerance_of(
                &document,
                membership.is_under_replication_repaired(&document),
                membership.restored_until(&document),
            );
        }
        (addresses, tolerance)
    }

    /// Returns a warning if this process does not know the ring's members yet.
    fn unknown_ring_warning(&self) -> Option<&'static str> {
        match self {
            Ring::Own(membership) => {
                let document = membership.document()?;
                membership.may_be_outdated(&document).then_some(NO_RING)
            }
            Ring::Other(follower) => (follower.document().epoch == 0)
                .then_some("this process has not discovered the members of its ring yet, so it queried none of them"),
        }
    }
}

/// Returns the addresses of the members that may hold samples.
fn readable(document: &Document) -> impl Iterator<Item = String> + '_ {
    let members = document.members.iter();
    members
        .filter(|member| member.state != State::Gone)
        .map(|member| member.address.clone())
}

/// A subscription to ring changes.
enum Changes {
    Own(watch::Receiver<()>),
    Other(watch::Receiver<Arc<Document>>),
}

impl Changes {
    fn of(ring: &Ring) -> Self {
        match ring {
            Ring::Own(membership) => Changes::Own(membership.changes()),
            Ring::Other(follower) => Changes::Other(follower.watch()),
        }
    }

    fn mark_unchanged(&mut self) {
        match self {
            Changes::Own(changes) => changes.mark_unchanged(),
            Changes::Other(changes) => changes.mark_unchanged(),
        }
    }

    /// Waits for the next ring change. Never completes once the channel's sender is dropped.
    async fn next(&mut self) {
        let changed = match self {
            Changes::Own(changes) => changes.changed().await,
            Changes::Other(changes) => changes.changed().await,
        };
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn tolerated_failures_are_replication_factor_minus_quorum() {
        let cases = [
            (0, 1, 0),
            (1, 1, 0),
            (3, 3, 1),
            (2, 3, 0),
            (5, 5, 2),
            (4, 2, 0),
            (7, 3, 1),
        ];
        for (members, factor, expected) in cases {
            let tolerance = super::tolerance_of_file(members, factor, 0);
            assert_eq!(tolerance.now, expected, "{members} members, {factor} copies");
        }
    }
}
