//! The record of samples that this node has lost to damage: the contents of a `ULID.lost` file.

use model::{
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use storage::block::BlockMeta;
use ulid::Ulid;

/// The first and the last timestamp of lost samples.
pub(crate) type Span = (Timestamp, Timestamp);

/// The tenants and times of lost samples.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub(crate) tenants: BTreeMap<String, Vec<Span>>,
    /// The times for every tenant that is not listed.
    pub(crate) others: Vec<Span>,
}

impl Extent {
    /// Describes the loss of `spans` of a block. If `spans` is empty, the whole block counts as lost.
    pub(super) fn of_block(ulid: Ulid, meta: Option<&BlockMeta>, spans: &[Span]) -> Self {
        let written = Timestamp::try_from(ulid.timestamp_ms()).unwrap_or(Timestamp::MAX);
        let whole = meta.map_or((Timestamp::MIN, written), |meta| (meta.range().min, meta.range().max));
        let spans = if spans.is_empty() { vec![whole] } else { spans.to_vec() };
        let mut extent = Self::default();
        match meta.and_then(super::tenant_of) {
            Some(tenant) => drop(extent.tenants.insert(tenant.as_str().to_owned(), spans)),
            None => extent.others = spans,
        }
        extent
    }

    /// Returns the lost times of `tenant` that overlap `range`.
    pub(super) fn within(&self, tenant: &Tenant, range: TimeRange) -> impl Iterator<Item = TimeRange> {
        let spans = self.tenants.get(tenant.as_str()).unwrap_or(&self.others);
        let spans = spans.iter().map(|(min, max)| TimeRange::new(*min, *max));
        spans.filter(move |lost| lost.overlaps(range))
    }

    /// Returns the oldest lost time, or `None` if nothing is lost.
    pub(super) fn oldest(&self) -> Option<Timestamp> {
        let spans = self.tenants.values().flatten().chain(&self.others);
        spans.map(|(min, _)| *min).min()
    }
}

/// A place at which the WAL is damaged. Every replay of the same files finds the same places.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Break {
    /// The records with the sequence numbers from `first` up to `next` are missing.
    Records { first: u64, next: u64 },
    /// An unknown number of records is missing, from the start of this segment on.
    Segment(u64),
    /// This segment's header is unreadable, so its values may depend on the segment before.
    Header(u64),
    /// Records of this checkpoint are missing.
    Checkpoint(u64),
}

/// What was damaged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Origin {
    /// The quarantined block that has the record's ID.
    Block,
    /// The WAL, at these places, until a checkpoint replaces it.
    Log(BTreeSet<Break>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum State {
    Open,
    /// An operator has accepted the loss, but blocks in the bucket may still report it.
    Accepted,
    /// The loss is accepted everywhere, other copies cover it, or no acknowledged sample was lost.
    Closed,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Loss {
    pub(super) origin: Origin,
    pub(super) extent: Extent,
    pub(super) state: State,
}

impl Loss {
    pub(super) fn open(origin: Origin, extent: Extent) -> Self {
        let state = extent.oldest().map_or(State::Closed, |_| State::Open);
        Self { origin, extent, state }
    }
}
