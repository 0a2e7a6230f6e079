//! Decides which member replicates each series of a batch: this one, or a middle member.

use crate::{
    replicate::{
        catalog::UNREGISTERED,
        merger::Merger,
        shared::Shared,
        stand_ins::Availability,
        view::{Replica, View},
    },
    ring::{NodeIndex, OWNERS_MAX, Owners, Placement, TenantPlacement, series_hash::GROUPING_STEPS},
};
use model::push::{Push, SeriesId, WriteBatch};
use smallvec::SmallVec;
use std::{sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// The longest that a batch waits for others before it is relayed.
const MERGE_DELAY: Duration = Duration::from_millis(20);

/// How long a middle member keeps the [`Standing`] that a bypass gave it.
const STANDING_LASTS: Duration = Duration::from_secs(10);

/// How long after a ring change moved series are relayed through a former owner. It equals the time for which a series
/// counts as active without a sample.
const MOVING: Duration = Duration::from_secs(5 * 60);

/// What the last bypass has shown about a middle member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Trusted,
    /// The member was slow, but the bypass was slower. While the member keeps responding, bypasses would only add to
    /// its group's load.
    Busy,
    /// The member failed or was slower than the bypass. It is used only if its group has no other usable member.
    Avoided,
}

/// The state of relaying to one member.
pub(super) struct Link {
    pub(super) merger: Arc<Merger>,
    /// The standing, and the monotonic time until which it applies.
    standing: Mutex<(Standing, Duration)>,
    /// The monotonic time at which the member last replicated a relayed batch successfully.
    pub(super) delivered_at: Mutex<Duration>,
}

impl Link {
    pub(super) fn set(&self, standing: Standing, now: Duration) {
        *self.standing.lock() = (standing, now + STANDING_LASTS);
    }

    pub(super) fn standing(&self, now: Duration) -> Standing {
        let (standing, until) = *self.standing.lock();
        if now < until { standing } else { Standing::Trusted }
    }
}

/// A member that is sent part of a batch.
pub(super) struct Middle<'a> {
    pub(super) link: &'a Link,
    pub(super) sink: Arc<dyn Push>,
}

/// The positions of a batch's series, by what happens to them.
#[derive(Default)]
pub(super) struct Division<'a> {
    pub(super) own: Vec<u32>,
    pub(super) relayed: Vec<(Middle<'a>, Vec<u32>)>,
    /// The series that must be relayed, but were sent as references without labels.
    pub(super) unknown: Vec<u32>,
}

/// A placement, and this member's index in it if it relays series.
#[derive(Clone)]
struct Layout {
    placement: Arc<Placement>,
    entry: Option<NodeIndex>,
}

/// What relaying needs to know under one [`View`].
pub(super) struct Routes {
    pub(super) version: u64,
    layout: Layout,
    /// The link to each node, by node index.
    links: Vec<Link>,
    /// The layout before the latest changes, and the monotonic time until which it is used.
    former: Option<(Layout, Duration)>,
    /// For each node of the former layout, its index in the current one.
    former_nodes: Vec<Option<NodeIndex>>,
}

impl Routes {
    pub(super) fn new(shared: &Arc<Shared>, view: &View, before: Option<&Routes>) -> Self {
        let (placement, nodes) = (Arc::clone(&view.placement), view.placement.nodes());
        // The changeover to groups begins only when all members can relay.
        let has_groups = nodes.len() > placement.replication_factor()
            && (placement.group_table()).is_some_and(|(_, step)| step >= GROUPING_STEPS);
        let entry = if has_groups { view.own() } else { None };
        let former = before.map(|before| before.former_at(view.since).unwrap_or(&before.layout).clone());
        let index = |id| nodes.iter().position(|node| node.id == id).map(|at| at as NodeIndex);
        let former_nodes = former.iter().flat_map(|former| former.placement.nodes());
        let link = |_| Link {
            merger: Merger::new(shared, MERGE_DELAY),
            standing: Mutex::new((Standing::Trusted, Duration::ZERO)),
            delivered_at: Mutex::default(),
        };
        Self {
            version: view.version,
            links: nodes.iter().map(link).collect(),
            former_nodes: former_nodes.map(|node| index(node.id)).collect(),
            former: former.map(|former| (former, view.since + MOVING)),
            layout: Layout { placement, entry },
        }
    }

    pub(super) fn is_relaying(&self) -> bool {
        self.layout.entry.is_some()
    }

    fn former_at(&self, now: Duration) -> Option<&Layout> {
        let (former, until) = self.former.as_ref()?;
        (now < *until).then_some(former)
    }

    /// Divides a batch by middle member. Series that cannot be relayed are left to this member's replicator, which
    /// reports the appropriate error.
    pub(super) fn divide(&self, shared: &Shared, view: &View, batch: &WriteBatch) -> Division<'_> {
        let mut division = Division::default();
        let Some((entry, placement)) = self.layout.entry.zip(view.placement.tenant(&batch.tenant).ok()) else {
            division.own.extend(0..batch.series.len() as u32);
            return division;
        };
        let now = shared.env.clock.monotonic();
        let former = self.former_at(now);
        let mut chooser = Chooser {
            routes: self,
            entry,
            placement,
            former: former.and_then(|of| Some((of.placement.tenant(&batch.tenant).ok()?, of.entry))),
            availability: Availability::new(shared, view),
            standings: self.links.iter().map(|link| link.standing(now)).collect(),
            is_near: (view.placement.nodes().iter())
                .map(|node| node.zone == view.placement.nodes()[usize::from(entry)].zone)
                .collect(),
            chosen: Vec::new(),
        };
        let mut by_node = vec![Vec::new(); self.links.len()];
        for ((index, series), hash) in (0..).zip(&batch.series).zip(hashes(shared, view, batch)) {
            match (hash.and_then(|hash| chooser.middle(hash)), &series.id) {
                (None, _) => division.own.push(index),
                (Some(_), SeriesId::Known(_)) => division.unknown.push(index),
                (Some(node), SeriesId::New(_)) => by_node[usize::from(node)].push(index),
            }
        }
        for (node, series) in by_node.into_iter().enumerate().filter(|(_, of)| !of.is_empty()) {
            let sink = match &view.replicas[node] {
                Replica::Local => None,
                Replica::Remote(peer) => peer.relay(),
            };
            let link = &self.links[node];
            match sink {
                Some(sink) => division.relayed.push((Middle { link, sink }, series)),
                None => division.own.extend(series),
            }
        }
        division
    }
}

/// Returns the ring hash of each series, or `None` for a reference that the catalog does not know.
fn hashes(shared: &Shared, view: &View, batch: &WriteBatch) -> Vec<Option<u64>> {
    let mut hashes = Vec::with_capacity(batch.series.len());
    let references = batch.series.iter().map(|series| match series.id {
        SeriesId::Known(reference) => reference,
        SeriesId::New(_) => UNREGISTERED,
    });
    (shared.catalog).visit(&batch.tenant, references, |entry| {
        hashes.push(entry.map(|entry| entry.hash))
    });
    let mut hasher = view.placement.hasher(&batch.tenant);
    for (hash, series) in hashes.iter_mut().zip(&batch.series) {
        if let SeriesId::New(labels) = &series.id {
            *hash = Some(hasher.place(labels));
        }
    }
    hashes
}

/// Chooses the middle members for one batch.
struct Chooser<'a> {
    routes: &'a Routes,
    entry: NodeIndex,
    placement: TenantPlacement<'a>,
    former: Option<(TenantPlacement<'a>, Option<NodeIndex>)>,
    availability: Availability,
    /// The standing of each node, by node index.
    standings: Vec<Standing>,
    /// By node, whether it is in the entry's zone.
    is_near: Vec<bool>,
    /// A cache by replica group: the series' former group, and the middle member that was chosen for that pair of
    /// groups.
    chosen: Vec<Option<(usize, Option<NodeIndex>)>>,
}

impl Chooser<'_> {
    /// Returns the middle member for a series, or `None` if the entry replicates it.
    #[inline]
    fn middle(&mut self, hash: u64) -> Option<NodeIndex> {
        let former = self.former.as_ref().map_or(Some(0), |(former, _)| former.group(hash));
        // Cache the choice by group only while all nodes are prompt, because stand-ins are chosen per series.
        let (true, Some(group), Some(former)) = (self.availability.is_all_prompt, self.placement.group(hash), former)
        else {
            return self.choose(hash);
        };
        if group >= self.chosen.len() {
            self.chosen.resize(group + 1, None);
        }
        match self.chosen[group] {
            Some((known, middle)) if known == former => middle,
            _ => {
                let middle = self.choose(hash);
                self.chosen[group] = Some((former, middle));
                middle
            }
        }
    }

    fn choose(&self, hash: u64) -> Option<NodeIndex> {
        let targets = self.availability.targets(&self.placement, hash);
        if targets.contains(&self.entry) || !self.availability.has_quorum(&targets) {
            return None;
        }
        match self.former_owners(hash) {
            Some(owners) if owners.contains(&self.entry) => None,
            Some(owners) => (self.best(&owners).filter(|node| self.is_trusted(*node))).or_else(|| self.best(&targets)),
            None => self.best(&targets),
        }
    }

    /// If all owners of a series have changed, returns the nodes that replicated it before. Only their catalogs show
    /// that the series is not new, and the new owners need to know that to admit it at a series limit.
    fn former_owners(&self, hash: u64) -> Option<Owners> {
        let (former, entry) = self.former.as_ref()?;
        let present = |node: &NodeIndex| self.routes.former_nodes[usize::from(*node)];
        let remaining = Nodes::from_iter(former.owners(hash).iter().filter_map(present));
        if self.placement.owners(hash).iter().any(|node| remaining.contains(node)) {
            return None;
        }
        Some(entry.map_or_else(|| Owners::new(&[self.entry]), |_| Owners::new(&remaining)))
    }

    fn is_trusted(&self, node: NodeIndex) -> bool {
        self.availability.is_prompt(node) && self.standings[usize::from(node)] != Standing::Avoided
    }

    /// Returns the best middle member among `nodes`. Ties are broken by the entry's index, so that each entry is
    /// consistent and different entries spread the load.
    fn best(&self, nodes: &Owners) -> Option<NodeIndex> {
        let rank = |node: NodeIndex| (!self.is_trusted(node), !self.is_near[usize::from(node)]);
        let usable = (nodes.iter().copied()).filter(|node| self.availability.is_usable(*node));
        let least = usable.clone().map(rank).min()?;
        let mut equal = Nodes::from_iter(usable.filter(|node| rank(*node) == least));
        if let [only] = equal[..] {
            return Some(only);
        }
        equal.sort_unstable();
        Some(equal[usize::from(self.entry) % equal.len()])
    }
}

type Nodes = SmallVec<[NodeIndex; OWNERS_MAX]>;
