//! Chooses how a selector is read. The choice is a pure function of the request and of the sources' block lists
//! (catalogs).

use super::{
    assignment::{Assignment, Offer, Spread, Topology},
    periods, resolutions,
};
use model::select::{Catalog, Resolution, SelectError, SelectRequest};

/// The smallest `limit` at which a series lookup may use push-down. A lookup with a smaller limit is streamed, which
/// lets sources stop early.
const LOOKUP_LIMIT_MIN: usize = 10_000;

/// How a selector is read.
#[derive(Debug)]
pub(super) enum ReadPlan {
    /// There is only one source, so its response is passed through. Its failure is an error under every policy.
    Direct,
    /// The sources are all in this process, and their series are merged by a hash of their labels, without sorting.
    HashJoin,
    /// Sources stream their series in label order.
    SortedMerge(Assignment),
    /// Sources first send summaries of their series. Each series is then transferred from one source only if its copies
    /// are equal, or aggregated by a process that holds it.
    PushDown(Assignment),
}

impl ReadPlan {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::HashJoin => "hash join",
            Self::SortedMerge(_) => "sorted merge",
            Self::PushDown(_) => "push-down",
        }
    }
}

/// Why a read is planned again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// A replica that was left out may have data of the tenant by now, so all are read.
    TenantMoved,
    /// The read needed a member that this process has only just discovered.
    MemberDiscovered,
    /// This process deleted local blocks while the read, which may have skipped their copies, was opened.
    BlocksEvicted,
    /// Rules out push-down.
    PushDownFailed,
    /// Rules out the hash join, because a source has no identities or the table would be too large.
    NotJoinable,
    /// A source did not deliver what was assigned to it. Blocks are assigned again only if new catalogs show a bucket
    /// that has failed, and otherwise every source reads everything.
    SourceFailed,
    /// Rules out assigning blocks.
    SourceFailedAgain,
}

impl Repeat {
    /// The reason as a query's explanation gives it.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::TenantMoved => "the tenant has moved to members that were not asked",
            Self::MemberDiscovered => "a member was discovered during the read",
            Self::BlocksEvicted => "local blocks were deleted during the read",
            Self::PushDownFailed => "the push-down failed",
            Self::NotJoinable => "the sources cannot be joined by hash, or have too many series for that",
            Self::SourceFailed => "a source did not deliver the data that was assigned to it",
            Self::SourceFailedAgain => "a source failed again, so every source read everything",
        }
    }
}

/// The outcome of asking a source for its catalog, the list of blocks that it would read.
pub(super) enum Listed {
    Failed,
    /// The source cannot list its blocks, as is the case for a Thanos component.
    Unknown,
    /// The source cannot list its blocks, but can aggregate what it reads, as the querier of another site can.
    Site,
    Catalog(Box<Catalog>),
}

/// Each source's catalog (the list of blocks that it would read), indexed by source.
pub(super) struct Catalogs {
    pub(super) listed: Vec<Listed>,
    /// Whether blocks were removed from the sources' block lists because other sources have the same samples.
    pub(super) is_narrowed: bool,
    /// Whether a failing bucket was left out for that reason.
    pub(super) lacks_bucket: bool,
}

impl Catalogs {
    pub(super) fn known(&mut self) -> Vec<&mut Catalog> {
        Vec::from_iter(self.listed.iter_mut().filter_map(|listed| match listed {
            Listed::Catalog(catalog) => Some(&mut **catalog),
            Listed::Failed | Listed::Unknown | Listed::Site => None,
        }))
    }
}

/// The properties of a read that its plan depends on.
#[derive(Clone, Copy)]
pub(super) struct Read<'a> {
    pub(super) request: &'a SelectRequest,
    pub(super) topology: &'a Topology,
    /// The resolutions that the selector allows.
    pub(super) resolution: Resolution,
    /// Whether push-down is allowed: the caller accepts series in any order, and can repeat the read if it fails.
    pub(super) allows_push_down: bool,
    /// A hash of the selector, if the caller offers an aggregation to other processes.
    pub(super) aggregated: Option<u64>,
    /// Whether the range reaches back far enough for downsampled data to exist.
    pub(super) is_old: bool,
    /// Why earlier plans have failed.
    pub(super) repeats: &'a [Repeat],
}

impl Read<'_> {
    /// Returns whether the plan depends on the sources' catalogs (the lists of blocks that they would read).
    pub(super) fn needs_catalogs(&self) -> bool {
        let Self { request, topology, .. } = self;
        if !request.blocks.is_empty() || self.repeats.contains(&Repeat::SourceFailedAgain) {
            return false;
        }
        match topology.is_local() {
            // If all sources are in this process, catalogs are needed only to skip local blocks that downsampled blocks
            // replace.
            true => self.is_old && self.resolution.max_ms() > 0 && !request.labels_only && !topology.is_sole,
            false => self.allows_push_down || !topology.is_sole,
        }
    }

    /// Returns whether no repeat has ruled out push-down, as all do that follow it.
    pub(super) fn permits_push_down(&self) -> bool {
        self.repeats.is_empty()
    }

    /// Returns whether this is a series lookup with a large limit or none, in which several replicas would send the
    /// same series.
    fn is_large_lookup(&self) -> bool {
        let is_large = self.request.limit == 0 || self.request.limit >= LOOKUP_LIMIT_MIN;
        self.request.labels_only && is_large && self.topology.has_replicas()
    }
}

/// Chooses the plan for a read. Without `catalogs`, the sources' lists of blocks, every source reads all its matching
/// data.
pub(super) fn plan(read: Read<'_>, catalogs: Option<Catalogs>) -> Result<ReadPlan, SelectError> {
    let Read { request, topology, .. } = read;
    let catalogs = catalogs.filter(|catalogs| catalogs.lacks_bucket || !read.repeats.contains(&Repeat::SourceFailed));
    let assigned = catalogs.map(|catalogs| plan_by_catalogs(read, catalogs));
    Ok(match assigned.transpose()?.flatten() {
        Some(plan) => plan,
        None if topology.is_sole => ReadPlan::Direct,
        None if topology.is_local() && topology.can_join(request) && read.repeats.is_empty() => ReadPlan::HashJoin,
        None => ReadPlan::SortedMerge(Assignment::everything(topology)),
    })
}

/// Plans a read from the sources' block lists (catalogs). Returns `None` if that would be no cheaper than reading
/// everything from every source.
fn plan_by_catalogs(read: Read<'_>, mut catalogs: Catalogs) -> Result<Option<ReadPlan>, SelectError> {
    let Read { request, topology, .. } = read;
    // Skip the choice of resolutions if only labels are read, because labels are the same at every resolution.
    let choose = || resolutions::choose(&mut catalogs.known(), request.range, read.resolution);
    let skipped = (!request.labels_only).then(choose).flatten();
    let (mut offers, mut unknown) = (Vec::new(), Vec::new());
    for (source, listed) in catalogs.listed.iter().enumerate() {
        match listed {
            Listed::Catalog(catalog) => offers.push(Offer { source, catalog }),
            Listed::Unknown | Listed::Site => unknown.push(source),
            Listed::Failed => {}
        }
    }
    if topology.is_local() {
        let skipped = skipped.filter(|skipped| !skipped[resolutions::LOCAL].is_empty());
        let without = |skipped| Assignment::without_local_blocks(topology, &offers, &skipped);
        return Ok(skipped.map(without).map(ReadPlan::SortedMerge));
    }
    let spread = read.aggregated.map_or(Spread::Units, Spread::Together);
    let mut assignment = Assignment::new(topology, &offers, &unknown, skipped.as_ref(), spread)?;
    let has_scans =
        assignment.inputs.len() > unknown.len() || catalogs.listed.iter().any(|of| matches!(of, Listed::Site));
    let shares = assignment.inputs.iter().filter(|input| input.is_share);
    // To send downsampled series, a plain StoreAPI read is cheaper: it has only the aggregates that the function needs.
    let sends_windows = read.resolution.preferred_ms() > 0 && read.aggregated.is_none() && shares.clone().count() > 0;
    if (read.allows_push_down || read.is_large_lookup()) && read.permits_push_down() && has_scans && !sends_windows {
        if read.aggregated.is_some() {
            let assigned = shares.flat_map(|input| &input.blocks).map(String::as_str).collect();
            assignment.boundaries = periods::boundaries(&offers, &assigned, request);
        }
        return Ok(Some(ReadPlan::PushDown(assignment)));
    }
    let is_cheaper = assignment.saves_reads() || skipped.is_some() || catalogs.is_narrowed;
    Ok((is_cheaper && !topology.is_sole).then_some(ReadPlan::SortedMerge(assignment)))
}

#[cfg(test)]
mod tests {
    use super::{super::assignment::Peer, *};
    use model::{select::CatalogBlock, time::TimeRange};

    /// Plans a read, and returns the plan's name followed by the letters of the sources that it reads.
    ///
    /// Each letter of `sources` is one source: `h` this process's head, `b` its bucket, `m` a ring member, `s` a store
    /// gateway, `t` Thanos, `d` a member that is down. Letters of `options`: `u` unsorted, `p` push-down allowed, `l`
    /// labels only, `f` a small limit, `w` downsampled data preferred, `a` an aggregation offered, `n` a
    /// failing bucket left out. Digits are the reasons for earlier repeats.
    fn describe(sources: &str, options: &str) -> String {
        let peer = |(index, kind): (usize, char)| Peer {
            name: index.to_string().into(),
            is_replica: "hmd".contains(kind),
            is_store: kind == 's',
        };
        let topology = Topology {
            peers: sources.char_indices().map(peer).collect(),
            local_count: sources.matches(['h', 'b']).count(),
            is_sole: sources.len() == 1,
        };
        let request = SelectRequest {
            sorted: !options.contains(['u', 'p']),
            labels_only: options.contains('l'),
            limit: if options.contains('f') { 10 } else { 0 },
            ..SelectRequest::new(Vec::new(), TimeRange::ALL)
        };
        let reasons = [
            ('1', Repeat::PushDownFailed),
            ('2', Repeat::NotJoinable),
            ('3', Repeat::SourceFailed),
            ('4', Repeat::SourceFailedAgain),
        ];
        let repeats = Vec::from_iter(
            reasons
                .into_iter()
                .filter_map(|(digit, of)| options.contains(digit).then_some(of)),
        );
        let read = Read {
            request: &request,
            topology: &topology,
            resolution: Resolution::at_most(if options.contains('w') { 300_000 } else { 0 }),
            allows_push_down: options.contains('p'),
            aggregated: options.contains('a').then_some(0),
            is_old: true,
            repeats: &repeats,
        };
        let listed = |kind| {
            let mut catalog = Box::<Catalog>::default();
            catalog.has_local = "hm".contains(kind);
            catalog.bucket_blocks.extend("bs".contains(kind).then(|| CatalogBlock {
                id: "a".to_owned(),
                stream: 0,
                range: TimeRange::new(0, 1),
            }));
            match kind {
                't' => Listed::Unknown,
                'd' => Listed::Failed,
                _ => Listed::Catalog(catalog),
            }
        };
        let catalogs = read.needs_catalogs().then(|| Catalogs {
            listed: sources.chars().map(listed).collect(),
            is_narrowed: options.contains('n'),
            lacks_bucket: options.contains('n'),
        });
        let plan = plan(read, catalogs).unwrap();
        let (ReadPlan::SortedMerge(assignment) | ReadPlan::PushDown(assignment)) = &plan else {
            return plan.name().to_owned();
        };
        let kinds = assignment
            .inputs
            .iter()
            .map(|input| &sources[input.source..=input.source]);
        format!("{} {}", plan.name(), kinds.collect::<String>())
    }

    #[test]
    fn read_plan_is_chosen_from_the_kinds_of_sources_and_the_request_options() {
        for (sources, options, expected) in [
            ("h", "p", "direct"),
            ("s", "", "direct"),
            ("t", "p", "direct"),
            ("s", "pw", "direct"),
            ("s", "p", "push-down s"),
            ("hb", "p", "hash join"),
            ("hb", "uw", "hash join"),
            ("hb", "", "sorted merge hb"),
            ("hmm", "p", "push-down hmm"),
            ("hmd", "p", "push-down hm"),
            ("mmt", "p", "push-down mmt"),
            ("tt", "p", "sorted merge tt"),
            ("mss", "p", "push-down ms"),
            ("mss", "pw", "sorted merge ms"),
            ("mss", "pwa", "push-down ms"),
            ("mss", "", "sorted merge ms"),
            ("smm", "", "sorted merge mms"),
            ("hmm", "l", "push-down hmm"),
            ("hmm", "lf", "sorted merge hmm"),
            ("ss", "l", "sorted merge s"),
            ("hmm", "l1", "sorted merge hmm"),
            ("hb", "u2", "sorted merge hb"),
            ("mss", "3", "sorted merge mss"),
            ("mss", "l3n", "sorted merge ms"),
            ("mss", "34n", "sorted merge mss"),
        ] {
            assert_eq!(describe(sources, options), expected, "{sources} {options}");
        }
    }
}
