//! A human-readable preview of a pass: its steps and its obstacles.

use super::{
    catalog::{Catalog, LiveBlock, Stored},
    cleanup::find_garbage,
    impact::{Impact, shown},
    plan::{Candidate, Forecast, Job, Kind, Obstacle, Plan, Policy, Why, forecast, is_placeholder},
    reason::{EXPIRED, SUPERSEDED},
    recovery::restorations,
    settings::{CompactorSettings, Scope},
    stream::Stream,
};
use crate::{
    block::{BlockFormat, KnownMeta},
    bucket::DELETION_MARK_FILE,
};
use std::{collections::BTreeMap, sync::Arc};
use ulid::Ulid;

pub(super) fn by_stream(
    live: &BTreeMap<Ulid, LiveBlock<'_, KnownMeta>>,
    settings: &CompactorSettings,
) -> BTreeMap<Stream, Vec<Candidate>> {
    let mut streams: BTreeMap<Stream, Vec<Candidate>> = BTreeMap::new();
    for block in live.values() {
        let stream = streams.entry(block.stream(settings.replica_labels()));
        stream.or_default().push(block.candidate.clone());
    }
    streams
}

pub(super) fn policy(catalog: &Catalog, settings: &CompactorSettings, stream: &Stream, free: u64) -> Policy {
    Policy {
        now: catalog.scanned_at,
        trusted_now: catalog.trusted_now(),
        retention: catalog.periods(settings, &stream.tenant),
        expire: matches!(settings.scope, Scope::All | Scope::Retention),
        write: settings.scope != Scope::Cleanup,
        merge: matches!(settings.scope, Scope::All | Scope::Downsample),
        downsample: settings.downsample,
        // Limit the inputs to two fifths of the free space. The result may take as much again, which leaves a fifth for
        // other users of the disk, such as the WAL.
        bytes_max: free / 5 * 2,
        range_max: catalog.range_max(settings),
        format: catalog.format(settings),
        convert: catalog.format(settings) != BlockFormat::Thanos && settings.scope == Scope::All,
    }
}

pub(super) fn describe(stream: &Stream, job: &Job) -> String {
    let action = match job.kind {
        Kind::Merge if job.is_rebuild => "update a downsampled block".to_owned(),
        Kind::Merge => format!("compact {} blocks", job.inputs.len()),
        Kind::Downsample(resolution) if job.is_rebuild => {
            format!("rebuild the {}m windows of a block", resolution / 60_000)
        }
        Kind::Downsample(resolution) => format!("downsample to {}m a block", resolution / 60_000),
        Kind::Convert => format!("convert to the {} format a block", job.format.name()),
        Kind::Rewrite => "apply deletions to a block".to_owned(),
    };
    let (from, to, megabytes) = (shown(job.min_time), shown(job.max_time), job.bytes as f64 / 1e6);
    let partition = (!job.partition.is_all()).then(|| format!("partition {}, ", job.partition));
    let partition = partition.unwrap_or_default();
    format!("{action} of {stream} ({partition}{from} to {to}, {megabytes:.1} MB)")
}

pub(super) fn resolution_name(resolution: i64) -> String {
    match resolution {
        0 => "raw".to_owned(),
        3_600_000 => "1h".to_owned(),
        _ => format!("{}m", resolution / 60_000),
    }
}

/// Formats an obstacle as the rest of a sentence that starts with "block ID". Adds the damage if the block is
/// quarantined.
pub(super) fn explain(catalog: &Catalog, obstacle: &Obstacle) -> String {
    let damage = catalog
        .blocks
        .get(&obstacle.block)
        .and_then(|stored| stored.quarantine.as_ref());
    match damage {
        Some(damage) if obstacle.why == Why::Quarantined => format!("{obstacle} ({damage})"),
        _ => obstacle.to_string(),
    }
}

/// Returns an obstacle for each block whose `meta.json` is invalid. The planner never sees these blocks.
pub(super) fn unreadable(catalog: &Catalog) -> impl Iterator<Item = Obstacle> {
    let is_unreadable = |stored: &&Arc<Stored>| matches!(stored.meta, Some(Err(_))) && stored.marked_at.is_none();
    catalog.blocks.values().filter(is_unreadable).map(|stored| Obstacle {
        block: stored.listing.ulid,
        why: Why::Quarantined,
        delays_expiry: false,
    })
}

/// The steps that a pass would take.
#[derive(Default)]
pub(super) struct Preview {
    /// One line per step, each in the imperative.
    pub(super) steps: Vec<String>,
    /// Why work would be left undone, keyed by existing block.
    pub(super) obstacles: BTreeMap<Ulid, Vec<String>>,
    /// The data that retention would remove, by resolution. The series count is that of the block with the most series.
    pub(super) expiring: BTreeMap<i64, Impact>,
}

impl Preview {
    pub(super) fn new(catalog: &Catalog, settings: &CompactorSettings, free: u64) -> Self {
        let mut preview = Self::default();
        let mut catalog = catalog.foresee(settings);
        for restoration in restorations(&catalog, settings) {
            let (ulid, ground) = (restoration.ulid, restoration.ground);
            preview.steps.push(format!("restore block {ulid}: {ground}"));
            let Some(stored) = catalog.blocks.get_mut(&ulid).map(Arc::make_mut) else {
                continue;
            };
            (stored.marked_at, stored.reason) = (None, None);
            stored.listing.files.remove(DELETION_MARK_FILE);
            stored.meta = restoration.meta.map(KnownMeta::Whole).map(Ok).or(stored.meta.take());
        }
        if matches!(settings.scope, Scope::All | Scope::Cleanup) {
            let garbage = find_garbage(&catalog, settings, free).into_iter();
            preview
                .steps
                .extend(garbage.map(|block| format!("delete block {}", block.stored.listing.ulid)));
        }
        let mut obstacles = Vec::from_iter(unreadable(&catalog).filter(|_| settings.scope != Scope::Cleanup));
        for (stream, blocks) in by_stream(&catalog.live_blocks(settings), settings) {
            let (forecast, _) = forecast(blocks, &policy(&catalog, settings, &stream, free));
            for round in &forecast.rounds {
                preview.add_round(&catalog, &stream, round, &forecast);
            }
            for obstacle in &forecast.obstacles {
                let present = ancestors(&forecast, obstacle.block).into_iter();
                obstacles.extend(present.map(|block| Obstacle { block, ..*obstacle }));
            }
        }
        for obstacle in obstacles {
            let text = explain(&catalog, &obstacle);
            preview.obstacles.entry(obstacle.block).or_default().push(text);
        }
        preview
    }

    fn add_round(&mut self, catalog: &Catalog, stream: &Stream, round: &Plan, forecast: &Forecast) {
        let name = |ulid: &Ulid| match is_placeholder(*ulid) {
            true => "a new block".to_owned(),
            false => format!("block {ulid}"),
        };
        let mark = |ulid: &Ulid, reason: &str| format!("mark {} of {stream} for deletion ({reason})", name(ulid));
        self.steps
            .extend(round.superseded.iter().map(|ulid| mark(ulid, SUPERSEDED)));
        for ulid in &round.expired {
            let resolution = forecast.blocks[ulid].resolution;
            let metas = ancestors(forecast, *ulid)
                .into_iter()
                .filter_map(|id| catalog.blocks.get(&id)?.valid_meta());
            let mut impact = Impact::default();
            for meta in metas.filter(|meta| meta.resolution() == resolution) {
                impact.absorb(&Impact::of_block(meta));
            }
            let mut line = mark(ulid, EXPIRED);
            if impact.range.is_some() {
                line += &format!(": {impact}, resolution {}", resolution_name(resolution));
                self.expiring.entry(resolution).or_default().absorb(&impact);
            }
            self.steps.push(line);
        }
        self.steps.extend(round.jobs.iter().map(|job| describe(stream, job)));
    }

    /// Returns one line per step, followed by one line per obstacle that leaves a block unchanged.
    pub(super) fn lines(self) -> Vec<String> {
        let lines = |(ulid, texts): (Ulid, Vec<String>)| {
            texts
                .into_iter()
                .map(move |text| format!("leave block {ulid}, which {text}"))
        };
        self.steps
            .into_iter()
            .chain(self.obstacles.into_iter().flat_map(lines))
            .collect()
    }
}

/// Returns the existing blocks from which the forecast's block `ulid` would be built, directly or through other jobs.
fn ancestors(forecast: &Forecast, ulid: Ulid) -> Vec<Ulid> {
    match forecast.inputs.get(&ulid) {
        Some(inputs) => inputs.iter().flat_map(|input| ancestors(forecast, *input)).collect(),
        None => vec![ulid],
    }
}
