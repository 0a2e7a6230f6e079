//! Chooses the resolution for each time span of each set of external labels. It is a pure function of the blocks'
//! sources and time ranges.
//!
//! A querier applies it to the blocks of all its endpoints. A gateway applies it to its own blocks if no querier has
//! chosen.

use crate::{
    block::{add_interval, outside},
    chunk::{
        aggregate::RESOLUTION_1H,
        windows::{whole_windows, with_neighbours},
    },
};
use model::{
    matcher::Matcher,
    select::{Lineage, Resolution, SelectRequest},
    time::TimeRange,
};
use std::{cmp::Reverse, collections::BTreeMap};

/// The pseudo-label through which a request tells the gateway which time ranges of a block to skip. It is used only in
/// `!=` matchers, which match every block, so older gateways ignore it.
const SKIPPED: &str = "__block_skip";

/// A block to read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    /// The block's index among the candidate blocks.
    pub index: usize,
    /// The time ranges to skip in this block, because they are read from blocks of another resolution. Ascending and
    /// disjoint.
    pub skipped: Vec<TimeRange>,
}

/// The entry of [`SelectRequest::blocks`] that makes a gateway skip a time span of a block.
pub fn skip_matcher(block: &str, span: TimeRange) -> Matcher {
    Matcher::not_equal(SKIPPED, &format!("{block} {} {}", span.min, span.max))
}

/// Returns the time ranges of `block` that `request` asks to skip, ascending and disjoint.
pub(super) fn skipped_by(request: &SelectRequest, block: &str) -> Vec<TimeRange> {
    let span = |matcher: &Matcher| {
        let (min, max) = matcher.value.strip_prefix(block)?.trim_start().split_once(' ')?;
        Some(TimeRange::new(min.parse().ok()?, max.parse().ok()?)).filter(|span| !span.is_empty())
    };
    let matchers = request.blocks.iter().filter(|matcher| &*matcher.name == SKIPPED);
    let mut skipped = Vec::new();
    matchers
        .filter_map(span)
        .for_each(|span| add_interval(&mut skipped, span));
    skipped
}

/// Returns the hash by which [`Lineage::sources`] identifies the block `ulid`, or `None` if the text is not a valid
/// ULID.
pub fn source_hash(ulid: &str) -> Option<u64> {
    ulid.parse().ok().as_ref().map(hash_of)
}

pub(super) fn hash_of(source: &ulid::Ulid) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&source.to_bytes())
}

fn has(block: &Lineage, source: &u64) -> bool {
    block.sources.binary_search(source).is_ok()
}

/// Returns the time ranges for which a block has data: its whole range minus its gaps. A gap is stored as an entry of
/// [`Lineage::backfill`] without sources.
fn spans(block: &Lineage) -> Vec<TimeRange> {
    let mut gaps = Vec::new();
    let entries = block.backfill.iter();
    for (gap, _) in entries.filter(|(span, sources)| sources.is_empty() && !span.is_empty()) {
        add_interval(&mut gaps, *gap);
    }
    outside(block.block.range, &gaps)
}

/// Returns the indexes of the blocks that may have to be read for `range`, whichever blocks other gateways have. A
/// block is left out if all its sources are also in blocks at resolutions that the query prefers.
pub(super) fn candidates(blocks: &[&Lineage], range: TimeRange, resolution: Resolution) -> Vec<usize> {
    let rank = |block: &Lineage| match block.resolution <= resolution.preferred_ms() {
        true => (0, Reverse(block.resolution)),
        false => (block.resolution, Reverse(0)),
    };
    let mut levels: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    let usable = |(_, block): &(usize, &&Lineage)| block.resolution <= resolution.max_ms();
    for (index, block) in blocks.iter().enumerate().filter(usable) {
        levels.entry((block.block.stream, rank(block))).or_default().push(index);
    }
    let mut found = Vec::new();
    for (&(stream, level), indexes) in &levels {
        let better = levels.range((stream, (0, Reverse(i64::MAX)))..(stream, level));
        let better = better.flat_map(|(_, indexes)| indexes).map(|index| blocks[*index]);
        let is_needed = |index: &&usize| {
            let block = blocks[**index];
            let holders = better
                .clone()
                .filter(|other| other.block.range.overlaps(block.block.range));
            block.block.range.overlaps(range) && {
                // Check the likely holder first: of the many partitions in a time range, usually one has all of a
                // block's sources.
                let mut holders = Vec::from_iter(holders);
                holders.sort_by_cached_key(|holder| !block.sources.first().is_some_and(|first| has(holder, first)));
                let is_held = |source| holders.iter().any(|holder| has(holder, source));
                !block.sources.iter().all(is_held)
            }
        };
        let (mut needed, mut held): (Vec<usize>, Vec<usize>) = indexes.iter().partition(is_needed);
        // If a finer block replaces some windows of a coarser one, also read the other finer blocks that contributed to
        // those windows, or their samples would be missing.
        let mut next = 0;
        while let Some(block) = needed.get(next).map(|index| blocks[*index]) {
            next += 1;
            let is_related = |a: &Lineage, b: &Lineage| {
                a.block.range.overlaps(b.block.range) && a.sources.iter().any(|source| has(b, source))
            };
            let coarser = better.clone().filter(|other| other.resolution > block.resolution);
            for coarse in coarser.filter(|coarse| is_related(block, coarse)) {
                let span = whole_windows(block.block.range, coarse.resolution).intersect(range);
                let shares =
                    |other: &Lineage| !span.is_empty() && other.block.range.overlaps(span) && is_related(other, coarse);
                needed.extend(held.extract_if(.., |other| shares(blocks[*other])));
            }
        }
        found.append(&mut needed);
    }
    found.sort_unstable();
    found
}

/// Chooses the blocks to read for `range`, in the order of `blocks`.
///
/// If a finer and a coarser block share a source block, the finer one is read for the times for which it has data, and
/// the coarser one is skipped there. Where the coarser block combines backfill with original data, it is skipped only
/// if finer blocks exist for both.
pub fn choose_resolutions(blocks: &[&Lineage], range: TimeRange, resolution: Resolution) -> Vec<Choice> {
    let coarsest = blocks.iter().map(|block| block.resolution).max().unwrap_or(0);
    let choice = |index| Choice {
        index,
        skipped: Vec::new(),
    };
    let nearby = candidates(blocks, with_neighbours(range, coarsest), resolution);
    let mut choices = Vec::from_iter(nearby.iter().copied().map(choice));
    for (position, coarse) in nearby.iter().map(|index| blocks[*index]).enumerate() {
        let is_finer = |other: &Lineage| {
            (other.resolution < coarse.resolution && other.block.stream == coarse.block.stream)
                && other.block.range.overlaps(coarse.block.range)
                && other.sources.iter().any(|source| has(coarse, source))
        };
        let others = (0..nearby.len()).filter(|_| coarse.resolution > 0);
        let finer = Vec::from_iter(others.filter(|other| is_finer(blocks[nearby[*other]])));
        let block = |other: &usize| blocks[nearby[*other]];
        let uncovered = uncovered_backfill(coarse, &Vec::from_iter(finer.iter().map(block)));
        for other in &finer {
            let span = whole_windows(block(other).block.range, coarse.resolution);
            let held = spans(block(other)).into_iter();
            for covered in held.flat_map(|held| outside(whole_windows(held, coarse.resolution), &uncovered)) {
                add_interval(&mut choices[position].skipped, covered);
            }
            // In the `uncovered` spans, the finer blocks lack some data, so the coarse block is read. It already
            // includes this finer block's samples, so skip the finer block there.
            if block(other).sources.iter().all(|source| has(coarse, source)) {
                for backfill in uncovered.iter().filter(|backfill| backfill.overlaps(span)) {
                    add_interval(&mut choices[*other].skipped, *backfill);
                }
            }
        }
    }
    let is_read = |choice: &Choice, range: TimeRange| {
        let inside = blocks[choice.index].block.range.intersect(range);
        !inside.is_empty() && !outside(inside, &choice.skipped).is_empty()
    };
    // Downsampled windows just outside the range are needed only for interpolation, so read them only if downsampled
    // data inside the range is read too.
    let has_windows = |choice: &Choice| blocks[choice.index].resolution > 0 && is_read(choice, range);
    let needs_neighbours = choices.iter().any(has_windows);
    choices.retain(|choice| match needs_neighbours {
        true => is_read(choice, with_neighbours(range, blocks[choice.index].resolution)),
        false => is_read(choice, range),
    });
    choices
}

/// Returns the time ranges in which `coarse` combines backfill with original data, and the `finer` blocks lack one of
/// the two.
fn uncovered_backfill(coarse: &Lineage, finer: &[&Lineage]) -> Vec<TimeRange> {
    let mut uncovered = Vec::new();
    for (span, late) in coarse.backfill.iter().filter(|(_, late)| !late.is_empty()) {
        let added = coarse.backfill.iter().filter(|(other, _)| other.overlaps(*span));
        let is_original = |source: &u64| added.clone().all(|(_, late)| !late.contains(source));
        let holders = |is_wanted: &dyn Fn(&u64) -> bool| {
            let holds = |block: &&&Lineage| block.sources.iter().any(|id| has(coarse, id) && is_wanted(id));
            Vec::from_iter(finer.iter().filter(holds).copied())
        };
        let (mut covered, with_late) = (Vec::new(), holders(&|source| late.contains(source)));
        for original in holders(&is_original).into_iter().flat_map(spans) {
            for late in with_late
                .iter()
                .map(|block| whole_windows(block.block.range, RESOLUTION_1H))
            {
                let both = whole_windows(original, coarse.resolution).intersect(late);
                if !both.is_empty() {
                    add_interval(&mut covered, both);
                }
            }
        }
        for rest in outside(*span, &covered).into_iter().filter(|rest| !rest.is_empty()) {
            add_interval(&mut uncovered, rest);
        }
    }
    uncovered
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::select::CatalogBlock;

    const HOUR: i64 = 3_600_000;

    fn hours(text: &str) -> TimeRange {
        let (min, max) = text.split_once('-').unwrap();
        TimeRange::new(
            min.parse::<i64>().unwrap() * HOUR,
            max.parse::<i64>().unwrap() * HOUR - 1,
        )
    }

    /// Parses a test block from `LEVEL HOURS SOURCES`, where each source is a letter. Optional further words:
    /// `+HOURS:SOURCES` for backfill, `+HOURS:` for a gap, and `other` for a second stream.
    fn block(text: &str) -> Lineage {
        let words = Vec::from_iter(text.split(' '));
        let sources = |letters: &str| Vec::from_iter(letters.bytes().map(u64::from));
        let block = CatalogBlock {
            id: words[..3].join(" "),
            stream: u64::from(words.contains(&"other")),
            range: hours(words[1]),
        };
        let level = ["raw", "5m", "1h"].iter().position(|level| *level == words[0]);
        let mut lineage = Lineage::new(block, [0, HOUR / 12, HOUR][level.unwrap()], sources(words[2]));
        let backfill = words.iter().filter_map(|word| word.strip_prefix('+')?.split_once(':'));
        lineage.backfill = backfill.map(|(span, late)| (hours(span), sources(late))).collect();
        lineage
    }

    #[test]
    fn resolution_choice_reads_each_time_span_from_one_resolution() {
        let default = Resolution::RAW.with_fallback(i64::MAX);
        let [five_minutes, one_hour] = [HOUR / 12, HOUR].map(Resolution::at_most);
        #[rustfmt::skip]
        let cases = [
            ("nothing has expired", "raw 0-48 a, raw 48-96 b, 5m 0-96 ab, 1h 0-96 ab", "50-60", default, "raw 48-96 b"),
            ("at the edge of a raw block", "raw 0-48 a, raw 48-96 b, 5m 0-96 ab", "48-49", default, "raw 48-96 b"),
            ("after the expired part", "raw 48-96 b, 5m 0-96 ab, 1h 0-96 ab", "48-60", default, "raw 48-96 b"),
            ("in the expired part", "raw 48-96 b, 5m 0-96 ab, 1h 0-96 ab", "10-20", default, "5m 0-96 ab"),
            ("across both", "raw 48-96 b, 5m 0-96 ab", "40-60", default, "raw 48-96 b, 5m 0-96 ab without 48-96"),
            ("three levels", "raw 96-99 c, 5m 48-99 bc, 1h 0-99 abc", "0-99", default,
                "raw 96-99 c, 5m 48-99 bc without 96-99, 1h 0-99 abc without 48-99"),
            ("next to a block of windows", "5m 0-48 a, raw 48-96 b", "48-50", default, "raw 48-96 b"),
            ("neighbours of windows", "1h 0-48 a, 1h 48-96 b", "48-50", default, "1h 0-48 a, 1h 48-96 b"),
            ("another stream", "raw 0-48 a other, 5m 0-48 a", "0-9", default, "raw 0-48 a, 5m 0-48 a"),
            ("backfill that is still raw", "raw 1-2 z, 5m 0-48 a", "1-2", default, "raw 1-2 z, 5m 0-48 a"),
            ("downsampled backfill", "raw 1-2 z, 5m 1-2 z, 5m 0-48 a", "1-2", default, "raw 1-2 z, 5m 0-48 a"),
            ("added backfill", "raw 1-2 z, 5m 0-48 az +1-2:z", "1-2", default, "5m 0-48 az"),
            ("backfill that reaches further", "raw 1-60 z, 5m 0-60 az +1-48:z", "0-60", default,
                "raw 1-60 z without 1-48, 5m 0-60 az without 48-60"),
            ("backfill beside its raw neighbours", "raw 48-96 bz, 5m 0-96 abz +50-51:z", "50-51", default, "raw 48-96 bz"),
            ("backfill across the edge of expired data", "raw 40-56 z, raw 48-96 b, 5m 0-96 abz +40-56:z", "0-96", default,
                "raw 40-56 z without 40-48, raw 48-96 b, 5m 0-96 abz without 48-96"),
            ("more backfill", "raw 1-2 yz, 5m 0-48 az +1-2:z", "1-2", default, "raw 1-2 yz, 5m 0-48 az"),
            ("merged across expired data", "raw 0-96 bz +2-48:, 5m 0-96 abz +2-4:", "0-96", default,
                "raw 0-96 bz, 5m 0-96 abz without 0-2 without 48-96"),
            ("a late sample in raw data", "raw 0-48 az, 5m 0-48 a", "0-9", five_minutes, "raw 0-48 az"),
            ("a late sample beside its neighbour", "raw 0-46 a, raw 45-48 bz, raw 48-96 c, 1h 0-96 abc", "0-96", one_hour,
                "raw 0-46 a, raw 45-48 bz, 1h 0-96 abc without 0-48"),
            ("a late block", "raw 0-48 a, raw 2-4 z, 5m 0-48 a", "0-9", five_minutes, "raw 2-4 z, 5m 0-48 a"),
            ("a preferred level", "raw 0-48 a, 5m 0-48 a, 1h 0-48 a, raw 48-50 b", "0-50", one_hour, "1h 0-48 a, raw 48-50 b"),
            ("no fallback", "5m 0-48 a, raw 48-50 b", "0-50", Resolution::RAW, "raw 48-50 b"),
        ];
        for (name, blocks, range, resolution, expected) in cases {
            let blocks = Vec::from_iter(blocks.split(", ").map(block));
            let describe = |choice: &Choice| {
                let skipped = choice.skipped.iter().filter(|span| span.overlaps(hours(range)));
                let skipped = skipped.map(|span| format!(" without {}-{}", span.min / HOUR, (span.max + 1) / HOUR));
                blocks[choice.index].block.id.clone() + &skipped.collect::<String>()
            };
            let chosen = choose_resolutions(&Vec::from_iter(&blocks), hours(range), resolution);
            assert_eq!(
                Vec::from_iter(chosen.iter().map(describe)).join(", "),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn skip_matchers_round_trip_and_do_not_exclude_any_block_from_the_request() {
        let mut request = SelectRequest::new(Vec::new(), TimeRange::ALL);
        let spans = [TimeRange::new(-9, -2), TimeRange::new(5, 7)];
        request.blocks = vec![
            skip_matcher("A", spans[1]),
            skip_matcher("B", spans[1]),
            skip_matcher("A", spans[0]),
        ];
        assert_eq!(
            (skipped_by(&request, "A"), skipped_by(&request, "C")),
            (spans.to_vec(), vec![])
        );
        assert!(request.includes_bucket_block("A") && request.includes_block(""));
    }
}
