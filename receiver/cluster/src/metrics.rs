//! Prometheus metrics of the Raft group.

use crate::member::State;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StateLabel {
    state: &'static str,
}

model::metrics! {
    /// Handles of the group's metrics.
    pub(crate) struct Metrics {
        /// Epoch of the ring document that this node follows
        pub(crate) epoch: Gauge as "epoch",
        /// Whether this node is the consensus leader
        pub(crate) is_leader: Gauge as "is_leader",
        /// Whether this node knows the consensus leader
        pub(crate) has_leader: Gauge as "has_leader",
        /// Voting members of the ring
        pub(crate) voters: Gauge as "voters",
        /// Current consensus term
        pub(crate) term: Gauge as "term",
        /// Whether consensus stopped on this node because its disk failed
        pub(crate) stopped: Gauge as "stopped",
        /// Members of the ring by state
        members: Family<StateLabel, Gauge> as "members",
        /// Leader changes seen by this node
        pub(crate) leader_changes: Counter as "leader_changes",
        /// Ring changes proposed by this node
        pub(crate) proposals: Counter as "proposals",
        /// Ring changes proposed by this node that were refused or timed out
        pub(crate) proposals_failed: Counter as "proposals_failed",
    }
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self::register(registry.sub_registry_with_prefix("narthex_cluster"));
        for state in [State::Joining, State::Active, State::Leaving, State::Gone] {
            metrics.set_members(state, 0);
        }
        metrics
    }

    pub(crate) fn set_members(&self, state: State, count: usize) {
        let state = match state {
            State::Joining => "joining",
            State::Active => "active",
            State::Leaving => "leaving",
            State::Gone => "gone",
        };
        self.members.get_or_create(&StateLabel { state }).set(count as i64);
    }
}
