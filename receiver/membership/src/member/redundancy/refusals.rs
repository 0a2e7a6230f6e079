//! Decides whether this node's refusals of a tenant's new series are certain.
//!
//! They are not if it has [missed stale markers](super::undelivered) and does not know yet. Reports take time to spread,
//! so a member that refuses series asks the others for theirs. When a node turns out to be silent, the member waits until
//! that node's report can have arrived through others.

use super::undelivered::Ask;
use crate::member::Membership;
use futures::future::join_all;
use model::tenant::Tenant;
use proto::peer::Error;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};
use tracing_mutex::parkinglot::Mutex;

/// The time from a missed write until every member has the report of it.
const REPORTED_AFTER: Duration = Duration::from_secs(15);

/// How long the responses to the writes that a lower limit refused may take to leave.
const RAISED_FOR: Duration = Duration::from_millis(500);

/// The least time between two waits, so that a rolling restart does not hold back a tenant that stays at its limit.
const WAIT_PERIOD_MIN: Duration = Duration::from_secs(60);

/// A pause after which a tenant's refusals begin a new episode.
const PAUSE: Duration = Duration::from_secs(2 * 60);

/// A survey is used for this long per member, and for at least a second, so that its cost does not grow with the ring.
const SURVEY_AGE_PER_MEMBER: Duration = Duration::from_millis(50);

/// Names all routers among the silent nodes, because members cannot ask them.
const ROUTERS: &str = "";

/// The outcome of asking all members for their reports.
#[derive(Default)]
struct Survey {
    began: Duration,
    expires: Duration,
    silent: Arc<BTreeSet<String>>,
}

impl Survey {
    async fn of(membership: &Membership) -> Self {
        let (members, began) = (membership.replicator.peers(), membership.monotonic());
        let ask = async |(address, is_up): &(String, bool)| match is_up {
            true => Some(membership.client.call(address, &Ask).await),
            false => None,
        };
        let answers = join_all(Vec::from_iter(members.iter().map(ask))).await;
        let (mut silent, (own, mut has_router)) = (BTreeSet::new(), membership.undelivered());
        membership.learn_undelivered(&own);
        for ((address, _), answer) in members.iter().zip(answers) {
            match answer {
                Some(Ok((reports, relays))) => {
                    membership.learn_undelivered(&reports);
                    has_router |= relays;
                }
                // Earlier releases and Thanos keep no report.
                Some(Err(Error::Unsupported)) => {}
                Some(Err(_)) | None => drop(silent.insert(address.clone())),
            }
        }
        silent.extend(has_router.then(|| ROUTERS.to_owned()));
        let age = (SURVEY_AGE_PER_MEMBER * members.len() as u32).max(Duration::from_secs(1));
        Self {
            began,
            // A survey that timed out also serves the writes that waited for it.
            expires: (began + age).max(membership.monotonic() + age / 2),
            silent: Arc::new(silent),
        }
    }
}

/// A run of refusals of one tenant's series, which ends when its limit rises. The times are monotonic.
#[derive(Default)]
struct Episode {
    latest: Duration,
    /// The allowance at the latest refusal.
    allowance: u64,
    /// When a survey last raised the tenant's limit after a refusal.
    raised_at: Option<Duration>,
    silent: Arc<BTreeSet<String>>,
    /// When the latest wait for the reports of silent nodes began.
    waits_since: Option<Duration>,
}

impl Episode {
    fn is_over(&self, allowance: u64, now: Duration) -> bool {
        allowance > self.allowance || now >= self.latest + PAUSE
    }

    fn extend(&mut self, silent: &Arc<BTreeSet<String>>, allowance: u64, now: Duration) {
        if self.is_over(allowance, now) {
            (self.silent, self.waits_since) = Default::default();
        }
        if !silent.is_subset(&self.silent) && self.waits_since.is_none_or(|since| now >= since + WAIT_PERIOD_MIN) {
            self.waits_since = Some(now);
        }
        (self.latest, self.allowance, self.silent) = (now, allowance, Arc::clone(silent));
    }

    fn is_uncertain(&self, now: Duration) -> bool {
        self.raised_at.is_some_and(|at| now < at + RAISED_FOR)
            || self.waits_since.is_some_and(|since| now < since + REPORTED_AFTER)
    }
}

#[derive(Default)]
pub(crate) struct Refusals {
    membership: OnceLock<Weak<Membership>>,
    episodes: Mutex<BTreeMap<Tenant, Episode>>,
    survey: tokio::sync::Mutex<Survey>,
}

impl Refusals {
    pub(crate) fn attach(&self, membership: &Arc<Membership>) {
        self.membership.get_or_init(|| Arc::downgrade(membership));
    }

    fn membership(&self) -> Option<Arc<Membership>> {
        self.membership.get()?.upgrade()
    }

    /// Returns by how many series the tenant's limits are raised.
    pub(crate) fn allowance(&self, tenant: &Tenant) -> u64 {
        self.membership()
            .map_or(0, |membership| membership.missed_markers(tenant))
    }

    /// Records a refusal under the [allowance](Self::allowance) `known`. This may wait for the other members.
    pub(crate) async fn note(&self, tenant: &Tenant, known: u64) {
        let Some(membership) = self.membership() else { return };
        let refused_at = membership.monotonic();
        let mut survey = self.survey.lock().await;
        let is_first = (self.episodes.lock().get(tenant)).is_none_or(|episode| episode.is_over(known, refused_at));
        if membership.monotonic() >= survey.expires || (is_first && survey.began < refused_at) {
            *survey = Survey::of(&membership).await;
            let now = membership.monotonic();
            self.episodes.lock().retain(|_, episode| now < episode.latest + PAUSE);
        }
        let (is_raised, now) = (membership.missed_markers(tenant) > known, membership.monotonic());
        let mut episodes = self.episodes.lock();
        let episode = episodes.entry(tenant.clone()).or_default();
        episode.extend(&survey.silent, known, now);
        episode.raised_at = is_raised.then_some(now).or(episode.raised_at);
    }

    /// Returns whether the series of `tenant` that this node has just refused may fit their limit.
    pub(crate) fn are_uncertain(&self, tenant: &Tenant) -> bool {
        let episodes = self.episodes.lock();
        let episode = episodes.get(tenant).zip(self.membership());
        episode.is_some_and(|(episode, membership)| episode.is_uncertain(membership.monotonic()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wave_of_a_rollout_waits_for_the_report_of_a_node_that_stays_silent() {
        let (mut episode, silent) = (Episode::default(), Arc::new(BTreeSet::from(["a".to_owned()])));
        for (second, allowance, is_uncertain) in [(0, 0, true), (20, 5, true), (40, 9, true), (60, 9, false)] {
            let now = Duration::from_secs(second);
            episode.extend(&silent, allowance, now);
            assert_eq!(episode.is_uncertain(now), is_uncertain, "{second}");
        }
    }

    #[test]
    fn a_node_that_falls_silent_causes_one_wait_and_at_most_one_a_minute() {
        let uncertain_seconds = |silent: fn(u64) -> Option<u64>| {
            let mut episode = Episode::default();
            Vec::from_iter((0..200).filter(|second| {
                let (now, silent) = (
                    Duration::from_secs(*second),
                    silent(*second).map(|node| node.to_string()),
                );
                episode.extend(&Arc::new(BTreeSet::from_iter(silent)), 0, now);
                episode.is_uncertain(now)
            }))
        };
        assert!(uncertain_seconds(|_| None).is_empty());
        assert_eq!(uncertain_seconds(|_| Some(1)), Vec::from_iter(0..15));
        assert_eq!(
            uncertain_seconds(|second| (second >= 90).then_some(1)),
            Vec::from_iter(90..105)
        );
        let in_turn = uncertain_seconds(|second| Some(second / 10));
        assert_eq!(in_turn, Vec::from_iter((0..200).filter(|second| second % 60 < 15)));
    }
}
