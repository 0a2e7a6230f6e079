//! Decides whether this member's refusals of a tenant's new series are certain.
//!
//! A member that missed stale markers counts series that have ended, so its refusals are uncertain while it is
//! [reported](super::undelivered) to lack writes. Reports take time to arise and to spread. So when a member begins to
//! refuse a tenant's series, it asks all others for theirs, and waits for that time only if one cannot answer.

use super::undelivered::{Exchange, IRRELEVANT_AFTER};
use crate::member::{Membership, records::disks::Undelivered};
use futures::future::join_all;
use model::tenant::Tenant;
use parking_lot::Mutex;
use proto::peer::Error;
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

/// The time from a missed write until every member has the report of it.
const REPORTED_AFTER: Duration = Duration::from_secs(15);

/// A pause after which a tenant's refusals begin a new episode.
const PAUSE: Duration = Duration::from_secs(2 * 60);

/// A run of refusals of one tenant's series. The times are monotonic.
#[derive(Clone, Copy)]
struct Episode {
    first: Duration,
    latest: Duration,
    /// Whether all nodes confirmed, at its beginning, that this member lacks no write. `None` until they were asked.
    is_confirmed: Option<bool>,
}

impl Episode {
    /// An old episode is certain even during an outage, because retries would hold back the sender's other series.
    fn is_uncertain(&self, now: Duration, is_reported: impl FnOnce() -> bool) -> bool {
        let is_early = self.is_confirmed != Some(true) && now < self.first + REPORTED_AFTER;
        is_early || (now < self.first + IRRELEVANT_AFTER && is_reported())
    }
}

/// The reports of all other nodes, or `None` if some are unknown.
type Reports = Option<Vec<Undelivered>>;

#[derive(Default)]
pub(crate) struct Refusals {
    membership: OnceLock<Weak<Membership>>,
    episodes: Mutex<BTreeMap<Tenant, Episode>>,
    /// When the other members were last asked, and their answers. Tenants that wait for the lock share the next round.
    asked: tokio::sync::Mutex<Option<(Duration, Reports)>>,
}

impl Refusals {
    pub(crate) fn attach(&self, membership: &Arc<Membership>) {
        self.membership.get_or_init(|| Arc::downgrade(membership));
    }

    /// Returns the membership and this member's address, if it is one of several owners of its series.
    fn replica(&self) -> Option<(Arc<Membership>, String)> {
        let membership = self.membership.get()?.upgrade()?;
        let (placement, own) = membership.replicator.own_placement()?;
        let address = placement.nodes()[usize::from(own)].address.clone();
        (placement.replication_factor() > 1).then_some((membership, address))
    }

    /// Records a refusal. At the beginning of an episode, this waits for the other members.
    pub(crate) async fn note(&self, tenant: &Tenant) {
        let Some((membership, address)) = self.replica() else {
            return;
        };
        let episode = self.extend_episode(tenant, membership.monotonic());
        if episode.is_confirmed.is_some() {
            return;
        }
        let mut asked = self.asked.lock().await;
        let (_, reports) = match &mut *asked {
            Some(round) if round.0 >= episode.first => round,
            outdated => outdated.insert((membership.monotonic(), reports(&membership).await)),
        };
        let is_clear = |report: &Undelivered| !report.includes(tenant, &address) && !report.has_router();
        if let Some(episode) = self.episodes.lock().get_mut(tenant) {
            (episode.is_confirmed).get_or_insert_with(|| reports.as_ref().is_some_and(|all| all.iter().all(is_clear)));
        }
    }

    fn extend_episode(&self, tenant: &Tenant, now: Duration) -> Episode {
        let mut episodes = self.episodes.lock();
        let is_running = |episode: &Episode| now < episode.latest + PAUSE;
        if !episodes.get(tenant).is_some_and(is_running) {
            episodes.retain(|_, episode| is_running(episode));
        }
        let episode = episodes.entry(tenant.clone()).or_insert(Episode {
            first: now,
            latest: now,
            is_confirmed: None,
        });
        episode.latest = now;
        *episode
    }

    /// Returns whether the series of `tenant` that this member has just refused may fit their limit.
    pub(crate) fn are_uncertain(&self, tenant: &Tenant) -> bool {
        let episode = self.episodes.lock().get(tenant).copied();
        episode
            .zip(self.replica())
            .is_some_and(|(episode, (membership, address))| {
                let is_reported = || membership.is_reported_undelivered(tenant, &address);
                episode.is_uncertain(membership.monotonic(), is_reported)
            })
    }
}

/// Asks every member for its report. Earlier releases and Thanos keep none.
async fn reports(membership: &Membership) -> Reports {
    if membership.unreachable_count() > 0 {
        return None;
    }
    let (members, request) = (membership.peer_addresses(), Exchange::default());
    let responses = join_all(members.iter().map(|member| membership.client.call(member, &request))).await;
    let supported = responses
        .into_iter()
        .filter(|response| *response != Err(Error::Unsupported));
    supported
        .map(Result::ok)
        .chain([Some(membership.undelivered())])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_uncertain_until_reports_can_have_arrived_and_then_for_five_minutes_at_most() {
        for (is_confirmed, is_reported, certain_from) in [
            (Some(true), false, 0),
            (Some(false), false, 15),
            (None, false, 15),
            (Some(true), true, 315),
        ] {
            let (refusals, tenant) = (Refusals::default(), Tenant::default());
            for second in 0..400 {
                let now = Duration::from_secs(1000 + second);
                let mut episode = refusals.extend_episode(&tenant, now);
                episode.is_confirmed = is_confirmed;
                assert_eq!(episode.is_uncertain(now, || is_reported), second < certain_from);
            }
            let later = Duration::from_secs(1400) + PAUSE;
            assert_eq!(refusals.extend_episode(&tenant, later).first, later);
        }
    }
}
