//! Tracks the times in which nothing could be written, after which rules wait for the backlog of senders.
//!
//! Each process observes whether it can write, and assumes an outage before its own start and during its own pauses. It
//! then asks the other ring members: if one of them could write meanwhile, the ring had no outage.

use futures::future::BoxFuture;
use model::{tenant::Tenant, time::Timestamp};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The longest that rules wait after an outage.
const WAIT_MAX_MS: i64 = 2 * 60_000;

/// The longest that a rule waits after an outage for the recording rules that it reads. It covers their own wait, and the
/// time after which catching up gives up on a series.
pub(crate) const HOLD_MAX_MS: i64 = 10 * 60_000;

/// Writes that fail for less time than this are no outage.
const OUTAGE_MIN_MS: i64 = 5_000;

/// The precision with which the beginning of an outage is known after a restart. It is well below PromQL's lookback.
const SAVE_STEP_MS: i64 = 60_000;

/// A time in which nothing could be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// When it began, or shortly after; `None` if that is unknown.
    pub(crate) began: Option<Timestamp>,
    pub(crate) ended: Timestamp,
    /// Whether it is only the time before the first start, in which no series can have been interrupted.
    pub(crate) is_first: bool,
}

impl Outage {
    /// Stands for the last outage of a member that does not track them. It ended long ago.
    pub const LONG_AGO: Self = Self {
        began: None,
        ended: 0,
        is_first: false,
    };

    /// Whether senders have had their time to deliver a backlog at `now`.
    pub(crate) fn is_waited_out(self, now: Timestamp) -> bool {
        now - self.ended >= WAIT_MAX_MS
    }

    /// A time before it began, as far as that is known.
    pub(crate) fn earliest(self) -> Timestamp {
        self.before() - SAVE_STEP_MS
    }

    /// A time at which the series that the outage interrupted were still current.
    pub(crate) fn before(self) -> Timestamp {
        // The end is noticed late, and a series that was first written just before that has missed nothing.
        (self.ended - OUTAGE_MIN_MS).min(self.began.unwrap_or(Timestamp::MAX))
    }
}

/// What a recorded metric lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Lag {
    /// Nothing.
    None,
    /// Missed evaluations before the newest.
    Past,
    /// Also the newest evaluation.
    Present,
    /// The newest evaluation, which was refused because its result would be wrong. The number counts the rules through
    /// which the refusal has passed.
    Refused(u8),
}

/// The lag of the outputs of recording rules, each named by its metric and fixed labels.
pub type Lags = BTreeMap<String, Lag>;

/// The ring, or the single node, that stores the samples which rules read.
pub trait Ring: Send + Sync {
    /// Whether this process can store samples now.
    fn is_writable(&self) -> bool;

    /// Whether this process started on an empty disk.
    fn is_new(&self) -> bool;
    /// Returns the last outage of each other member that responds and can store samples.
    fn outages(&self) -> BoxFuture<'_, Vec<Outage>>;
    /// Returns the lags of the `outputs` of `tenant` on each other member that responds.
    fn lags<'a>(&'a self, tenant: &'a Tenant, outputs: &'a BTreeSet<String>) -> BoxFuture<'a, Vec<Lags>>;
}

/// Where the samples that rules read are written.
#[derive(Clone)]
pub enum Ingestion {
    /// To this process, or to another member of its ring.
    Local(Arc<dyn Ring>),
    /// To servers behind the querier. They count as unwritable while they cannot be queried.
    Remote,
}

/// What the next process needs to know.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Saved {
    /// The last time at which writes were possible, rounded up.
    writable_until: Option<Timestamp>,
    /// The deadline of a wait after which rules have not run yet. No later outage extends it, so that a crash loop cannot
    /// stop rules for good.
    deadline: Option<Timestamp>,
}

#[derive(Default)]
enum Writes {
    /// Nothing has been observed since the start or a pause of the process.
    #[default]
    Unknown,
    /// No write has been possible since then.
    ImpossibleAt(Timestamp),
    PossibleAt(Timestamp),
    FailingSince(Timestamp),
}

/// The outages as one process knows them. It does no I/O.
#[derive(Default)]
pub(crate) struct Outages {
    writes: Writes,
    /// The last outage, and the time until which rules may wait after it.
    last: Option<(Outage, Timestamp)>,
    /// The end of the last outage that was compared with those of the other members.
    compared: Option<Timestamp>,
    saved: Saved,
    /// See [`Ring::is_new`].
    pub(crate) is_new: bool,
    /// The number of groups that wait, or have waited and have not been evaluated yet.
    waiting: usize,
}

impl Outages {
    pub(crate) fn after(saved: Saved) -> Self {
        Self {
            saved,
            ..Self::default()
        }
    }

    pub(crate) fn saved(&self) -> Saved {
        self.saved
    }

    pub(crate) fn is_writable(&self) -> bool {
        matches!(self.writes, Writes::PossibleAt(_))
    }

    /// Records that the process was paused.
    pub(crate) fn interrupt(&mut self) {
        self.writes = Writes::Unknown;
    }

    pub(crate) fn observe(&mut self, is_writable: bool, now: Timestamp) {
        match (&self.writes, is_writable) {
            (Writes::PossibleAt(at), false) => return self.writes = Writes::FailingSince(*at),
            (Writes::Unknown, false) => return self.writes = Writes::ImpossibleAt(now),
            (_, false) => return,
            (Writes::PossibleAt(_), true) => {}
            (Writes::FailingSince(at), true) if now - at < OUTAGE_MIN_MS => {}
            (_, true) => self.end(now),
        }
        self.writes = Writes::PossibleAt(now);
        self.saved.writable_until = Some(now - now.rem_euclid(SAVE_STEP_MS) + SAVE_STEP_MS);
    }

    fn end(&mut self, now: Timestamp) {
        let noticed = match self.writes {
            Writes::ImpossibleAt(at) | Writes::FailingSince(at) => Some(at),
            Writes::Unknown | Writes::PossibleAt(_) => None,
        };
        let outage = Outage {
            began: self.saved.writable_until.into_iter().chain(noticed).min(),
            ended: now,
            is_first: self.is_new && self.saved.writable_until.is_none(),
        };
        let deadline = self.saved.deadline.unwrap_or(Timestamp::MAX);
        self.last = Some((outage, deadline.min(now + WAIT_MAX_MS)));
    }

    /// The last outage, for another member. `None` while it lasts.
    pub(crate) fn last(&self) -> Option<Outage> {
        self.last.filter(|_| self.is_writable()).map(|(outage, _)| outage)
    }

    /// Returns the outage for which rules may wait at `now`, and until when. Rules also wait in a process that could
    /// never write yet, because its queries may succeed a moment before its writes do.
    pub(crate) fn recent(&mut self, now: Timestamp) -> Option<(Outage, Timestamp)> {
        if self.last.is_none() {
            self.end(now);
        }
        // The lower bound keeps a clock that is set back from extending the wait.
        (self.last).filter(|(_, deadline)| (deadline - WAIT_MAX_MS..*deadline).contains(&now))
    }

    /// Returns the outage after which recording rules may still be catching up at `now`.
    pub(crate) fn interrupting(&self, now: Timestamp) -> Option<Outage> {
        let (outage, _) = self.last?;
        (!outage.is_first && (0..HOLD_MAX_MS).contains(&(now - outage.ended))).then_some(outage)
    }

    pub(crate) fn is_compared(&self) -> bool {
        self.last.is_none_or(|(outage, _)| self.compared == Some(outage.ended))
    }

    /// Shortens the outage `own`, unless there is a later one by now, to the time in which no other member could write
    /// either.
    pub(crate) fn compare(&mut self, own: Outage, others: &[Outage]) {
        let Some((outage, deadline)) = self.last.as_mut().filter(|(outage, _)| *outage == own) else {
            return;
        };
        let all = || others.iter().chain([&own]);
        let ended = all().map(|outage| outage.ended).min().unwrap_or(own.ended);
        let began = all().filter_map(|outage| outage.began);
        let began = began.filter(|began| *began <= ended.saturating_add(SAVE_STEP_MS)).max();
        (*outage, *deadline) = (
            Outage {
                began,
                ended,
                is_first: all().all(|outage| outage.is_first),
            },
            (*deadline).min(ended.saturating_add(WAIT_MAX_MS)),
        );
        self.compared = Some(ended);
    }

    /// Records that a group begins to wait, and returns whether it is the only one.
    pub(crate) fn begin_wait(&mut self, deadline: Timestamp) -> bool {
        (self.saved.deadline, self.waiting) = (Some(deadline), self.waiting + 1);
        self.waiting == 1
    }

    pub(crate) fn end_wait(&mut self) {
        self.waiting -= 1;
    }

    /// Records that a group was evaluated. Once none waits, the next outage gets a wait of its own.
    pub(crate) fn note_evaluation(&mut self) {
        self.saved.deadline.take_if(|_| self.waiting == 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    #[test]
    fn only_writes_that_fail_for_some_seconds_are_an_outage() {
        let mut outages = Outages::default();
        for (is_writable, now) in [(true, 0), (true, HOUR), (false, HOUR + 1000), (true, HOUR + 2000)] {
            outages.observe(is_writable, now);
        }
        assert_eq!(outages.recent(HOUR + 2000), None);
        outages.observe(false, HOUR + 3000);
        assert_eq!((outages.recent(2 * HOUR), outages.last()), (None, None));
        outages.observe(true, 2 * HOUR);
        let (outage, deadline) = outages.recent(2 * HOUR).unwrap();
        assert_eq!((outage.before(), deadline), (HOUR + 2000, 2 * HOUR + 120_000));
        assert_eq!([deadline, HOUR].map(|now| outages.recent(now)), [None, None]);
    }

    #[test]
    fn series_that_begin_before_the_end_of_an_outage_is_noticed_are_not_awaited() {
        for (failures, before) in [(&[][..], HOUR - 5000), (&[HOUR - 20_000, HOUR - 2000], HOUR - 20_000)] {
            let mut outages = Outages::default();
            failures.iter().for_each(|at| outages.observe(false, *at));
            outages.observe(true, HOUR);
            assert_eq!(outages.recent(HOUR).unwrap().0.before(), before);
        }
    }

    #[test]
    fn ring_has_an_outage_only_while_no_member_can_write() {
        let outage = |began, ended| Outage {
            began: Some(began),
            ended,
            is_first: false,
        };
        let (own, shared) = (outage(HOUR, 9 * HOUR), outage(8 * HOUR, 9 * HOUR - 5000));
        for (others, expected) in [
            (vec![], Some(own)),
            (vec![shared], Some(shared)),
            (vec![shared, outage(0, 2 * HOUR)], None),
            (vec![Outage::LONG_AGO], None),
        ] {
            let mut outages = Outages::after(Saved {
                writable_until: own.began,
                deadline: None,
            });
            outages.observe(true, own.ended);
            outages.compare(own, &others);
            assert_eq!(outages.recent(own.ended).map(|(outage, _)| outage), expected);
            assert!(outages.is_compared());
        }
    }
}
