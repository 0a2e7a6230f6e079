//! Chooses up to five members as Raft voters. The rest are learners.

use crate::{
    document::Document,
    member::{Member, MemberId, State},
};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of voters. More would slow every commit and protect only against unlikely failures.
pub(crate) const VOTERS_MAX: usize = 5;

/// One Raft membership change that brings the group closer to the document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Adds a learner with this id and address.
    Add(MemberId, String),
    /// Replaces the set of voters. Former voters become learners.
    Vote(BTreeSet<MemberId>),
    /// Removes these learners, which are no longer members of the ring.
    Forget(BTreeSet<MemberId>),
}

/// The leader's view of the Raft membership.
#[derive(Debug, Clone, Default)]
pub(crate) struct Group {
    pub(crate) leader: MemberId,
    pub(crate) voters: BTreeSet<MemberId>,
    /// Whether a joint-consensus change is in progress, so that both the old and the new voters must agree.
    pub(crate) is_joint: bool,
    /// The non-voting members.
    pub(crate) learners: BTreeSet<MemberId>,
    /// The members whose log is close to the leader's.
    pub(crate) caught_up: BTreeSet<MemberId>,
}

/// Returns the next membership change, or `None` if the group matches the document.
pub(crate) fn next_step(document: &Document, group: &Group) -> Option<Step> {
    if group.is_joint {
        return Some(Step::Vote(choose_voters(document, group))).filter(|step| *step != Step::Vote(BTreeSet::new()));
    }
    let in_group = |id: &MemberId| group.voters.contains(id) || group.learners.contains(id);
    if let Some(member) = document.present().find(|member| !in_group(&member.id)) {
        return Some(Step::Add(member.id, member.address.clone()));
    }
    let voters = choose_voters(document, group);
    if !voters.is_empty() && voters != group.voters {
        return Some(Step::Vote(voters));
    }
    let present = |id: &MemberId| document.member(*id).is_some_and(|member| member.state != State::Gone);
    let gone: BTreeSet<MemberId> = group.learners.iter().copied().filter(|id| !present(id)).collect();
    (!gone.is_empty()).then_some(Step::Forget(gone))
}

/// Chooses an odd number of voters, since an even number tolerates no more failures than one fewer. Voters are spread
/// evenly over zones, so that losing one zone leaves a majority. Subject to that, existing voters are preferred. A
/// LEAVING member votes only if no other member can.
fn choose_voters(document: &Document, group: &Group) -> BTreeSet<MemberId> {
    let is_eligible = |member: &&Member| {
        let votes = group.voters.contains(&member.id);
        let is_caught_up = group.caught_up.contains(&member.id);
        matches!(member.state, State::Active | State::Leaving)
            && (votes || (is_caught_up && member.state == State::Active))
    };
    let mut candidates: Vec<&Member> = document.present().filter(is_eligible).collect();
    let seats = match candidates.len().min(VOTERS_MAX) {
        even if even % 2 == 0 => even.saturating_sub(1),
        odd => odd,
    };
    let mut voters = BTreeSet::new();
    let mut votes_of: BTreeMap<&str, usize> = BTreeMap::new();
    while voters.len() < seats {
        let rank = |member: &&Member| {
            let leaves = member.state == State::Leaving;
            let votes = group.voters.contains(&member.id);
            let zone_votes = votes_of.get(member.zone.as_str()).copied().unwrap_or(0);
            (leaves, member.id != group.leader, zone_votes, !votes, member.id)
        };
        let Some(best) = (0..candidates.len()).min_by_key(|&index| rank(&candidates[index])) else {
            break;
        };
        let member = candidates.swap_remove(best);
        *votes_of.entry(member.zone.as_str()).or_default() += 1;
        voters.insert(member.id);
    }
    voters
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{Command, Newcomer};

    fn id(number: u64) -> MemberId {
        MemberId::new(number).unwrap()
    }

    fn ids(numbers: &[u64]) -> BTreeSet<MemberId> {
        numbers.iter().map(|&number| id(number)).collect()
    }

    /// Returns a document with one active member per entry of `zones`, numbered from 1.
    fn document(zones: &[&str]) -> Document {
        let mut document = Document::default();
        for (index, zone) in zones.iter().enumerate() {
            let id = id(index as u64 + 1);
            let member = Newcomer {
                id,
                address: format!("n{id}:1"),
                zone: (*zone).into(),
                weight: 100,
                newest_ms: None,
            };
            let command = match index {
                0 => Command::Found {
                    member,
                    replication_factor: 1,
                },
                _ => Command::Join { member },
            };
            document = document
                .apply(&command)
                .unwrap()
                .apply(&Command::Activate { id })
                .unwrap();
        }
        document
    }

    /// Returns a group led by `voters[0]` in which all members have caught up.
    fn group(voters: &[u64], learners: &[u64]) -> Group {
        let (voters, learners, leader) = (ids(voters), ids(learners), id(voters[0]));
        Group {
            leader,
            caught_up: &voters | &learners,
            is_joint: false,
            voters,
            learners,
        }
    }

    #[test]
    fn voter_count_is_odd_and_at_most_five() {
        for (size, voters) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (6, 5), (9, 5)] {
            let document = document(&vec![""; size]);
            let everyone: Vec<u64> = (2..=size as u64).collect();
            let chosen = match next_step(&document, &group(&[1], &everyone)) {
                Some(Step::Vote(chosen)) => chosen,
                None => ids(&[1]),
                other => panic!("{other:?}"),
            };
            assert_eq!(chosen.len(), voters, "of {size} members");
            assert!(chosen.contains(&id(1)), "the leader goes on voting");
        }
    }

    #[test]
    fn new_member_is_a_learner_until_it_has_caught_up() {
        let document = document(&["", "", ""]);
        assert_eq!(
            next_step(&document, &group(&[1], &[2])),
            Some(Step::Add(id(3), "n3:1".into()))
        );
        let mut behind = group(&[1], &[2, 3]);
        behind.caught_up.remove(&id(3));
        assert_eq!(next_step(&document, &behind), None);
        assert_eq!(
            next_step(&document, &group(&[1], &[2, 3])),
            Some(Step::Vote(ids(&[1, 2, 3])))
        );
        assert_eq!(next_step(&document, &group(&[1, 2, 3], &[])), None);
    }

    #[test]
    fn unfinished_joint_change_is_completed_first() {
        let document = document(&["", "", "", ""]);
        let group = Group {
            is_joint: true,
            ..group(&[2, 1, 3], &[])
        };
        assert_eq!(
            next_step(&document, &group),
            Some(Step::Vote(ids(&[1, 2, 3]))),
            "before member 4 is added"
        );
    }

    #[test]
    fn new_voters_come_from_other_zones() {
        let document = document(&["a", "a", "a", "b", "c"]);
        let mut group = group(&[1], &[2, 3, 4, 5]);
        group.caught_up.remove(&id(3));
        group.caught_up.remove(&id(2));
        assert_eq!(next_step(&document, &group), Some(Step::Vote(ids(&[1, 4, 5]))));
        group.caught_up = ids(&[1, 2, 4, 5]);
        assert_eq!(next_step(&document, &group), Some(Step::Vote(ids(&[1, 4, 5]))));
    }

    #[test]
    fn voters_are_rebalanced_across_zones_only_when_uneven() {
        let document = document(&["a", "a", "a", "b", "b", "c"]);
        let step = next_step(&document, &group(&[1, 2, 3, 4, 5], &[6]));
        assert_eq!(step, Some(Step::Vote(ids(&[1, 2, 4, 5, 6]))));
        assert_eq!(next_step(&document, &group(&[3, 2, 4, 5, 6], &[1])), None);
    }

    #[test]
    fn leaving_voter_is_replaced_then_removed_when_gone() {
        let mut document = document(&["", "", "", ""]);
        document = document.apply(&Command::Drain { id: id(2) }).unwrap();
        assert_eq!(
            next_step(&document, &group(&[1, 2, 3], &[4])),
            Some(Step::Vote(ids(&[1, 3, 4])))
        );
        assert_eq!(next_step(&document, &group(&[1, 3, 4], &[2])), None, "it still learns");
        document = document
            .apply(&Command::Remove {
                id: id(2),
                force: false,
                lost_ms: None,
            })
            .unwrap();
        assert_eq!(
            next_step(&document, &group(&[1, 3, 4], &[2])),
            Some(Step::Forget(ids(&[2])))
        );
    }

    #[test]
    fn leaving_member_keeps_its_vote_without_a_replacement() {
        let document = document(&["", "", ""]).apply(&Command::Drain { id: id(1) }).unwrap();
        assert_eq!(next_step(&document, &group(&[1, 2, 3], &[])), None);
        let document = document
            .apply(&Command::Remove {
                id: id(1),
                force: false,
                lost_ms: None,
            })
            .unwrap();
        assert_eq!(
            next_step(&document, &group(&[2, 1, 3], &[])),
            Some(Step::Vote(ids(&[2])))
        );
    }

    #[test]
    fn removed_leader_is_dropped_from_the_voters() {
        let document = document(&["", "", "", ""])
            .apply(&Command::Remove {
                id: id(1),
                force: false,
                lost_ms: None,
            })
            .unwrap();
        assert_eq!(
            next_step(&document, &group(&[1, 2, 3], &[4])),
            Some(Step::Vote(ids(&[2, 3, 4])))
        );
    }
}
