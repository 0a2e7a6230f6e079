//! The cost model of bucket reads, and the ranges that it chooses.
//!
//! A request costs as much as [`REQUEST_BYTES`] of transfer, so shorter gaps between wanted parts are read too. They are
//! discarded as they arrive and take no memory.

use std::ops::Range;

/// The cost of a request, in equivalent bytes of transfer. S3 allows about 5,500 requests a second, and a host receives
/// a few gigabytes in that time.
pub(super) const REQUEST_BYTES: u64 = 600_000;

/// Number of parallel requests that a large read is split into, since one response transfers only about 90 MB/s.
pub(super) const STREAMS: usize = 8;

/// Minimum size of the pieces into which a range is split for parallel requests.
pub(super) const STREAM_BYTES_MIN: u64 = 8 << 20;

/// Total gap bytes that a plan may always read, even if [`PlanBounds::waste_percent`] allows less.
const WASTE_BYTES_FLOOR: u64 = 64 << 10;

/// A byte range of a file that a query needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Want {
    /// Number of the file.
    pub(super) file: u32,
    /// The start offset.
    pub(super) begin: u64,
    /// The end offset, which may be an estimate.
    pub(super) end: u64,
    /// The number by which the caller identifies this byte range.
    pub(super) number: usize,
}

/// One range request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Fetch {
    /// Number of the file.
    pub(super) file: u32,
    /// The requested byte range.
    pub(super) range: Range<u64>,
    /// The wanted parts in the range, sorted by offset.
    pub(super) wants: Vec<Want>,
    /// The byte ranges of the wanted parts, merged where they touch, ascending.
    pub(super) runs: Vec<Range<u64>>,
}

impl Fetch {
    fn of(want: Want) -> Self {
        let range = want.begin..want.end;
        Self {
            file: want.file,
            runs: vec![range.clone()],
            range,
            wants: vec![want],
        }
    }

    fn add(&mut self, want: Want) {
        self.range.end = self.range.end.max(want.end);
        match self.runs.last_mut() {
            Some(run) if want.begin <= run.end => run.end = self.range.end,
            _ => self.runs.push(want.begin..want.end),
        }
        self.wants.push(want);
    }

    /// Yields, for each contiguous byte range in `runs`, its offset in the file, its position in the concatenation of
    /// all runs, and the wanted parts that it contains.
    pub(super) fn layout(&self) -> impl Iterator<Item = (u64, Range<usize>, &[Want])> {
        let (mut wants, mut end) = (&self.wants[..], 0);
        self.runs.iter().map(move |run| {
            let (inside, start);
            (inside, wants) = wants.split_at(wants.iter().take_while(|want| want.begin <= run.end).count());
            (start, end) = (end, end + (run.end - run.start) as usize);
            (run.start, start..end, inside)
        })
    }
}

/// Limits for [`plan`].
#[derive(Debug, Clone, Copy)]
pub(super) struct PlanBounds {
    /// Maximum length of a gap between wanted ranges that is read and discarded to save a request.
    pub(super) gap_bytes_max: u64,
    /// Maximum length of a range, unless a single part is longer.
    pub(super) fetch_bytes_max: u64,
    /// Maximum unwanted bytes that are read between wanted ranges, as a percentage of the wanted bytes.
    pub(super) waste_percent: u64,
    /// Number of parallel requests into which a long range is split.
    pub(super) streams: usize,
}

/// Returns how many of the [`STREAMS`] parallel requests one read may use, if it covers `series` of the query's `total`
/// series. A query's reads run concurrently, so each gets a proportional share.
pub(super) fn streams_for(series: usize, total: usize) -> usize {
    (STREAMS * series / total.max(1)).clamp(1, STREAMS)
}

/// Coalesces the wanted byte ranges into range requests. The shortest gaps between them are read and discarded, as long
/// as the wasted bytes stay within their limit; longer gaps start a new request.
pub(super) fn plan(mut wants: Vec<Want>, bounds: &PlanBounds) -> Vec<Fetch> {
    wants.sort_by_key(|want| (want.file, want.begin));
    let gap_max = longest_gap(&wants, bounds);
    let bytes_max = stream_bytes(&wants, gap_max, bounds.streams).min(bounds.fetch_bytes_max);
    let mut fetches: Vec<Fetch> = Vec::new();
    for want in wants {
        match fetches.last_mut() {
            Some(last)
                if last.file == want.file
                    && want.begin <= last.range.end.saturating_add(gap_max)
                    && want.end.saturating_sub(last.range.start) <= bytes_max =>
            {
                last.add(want);
            }
            _ => fetches.push(Fetch::of(want)),
        }
    }
    fetches
}

/// Returns the maximum length of one request if the bytes to transfer for the sorted `wants` are divided among
/// `streams` parallel requests.
fn stream_bytes(wants: &[Want], gap_max: u64, streams: usize) -> u64 {
    if streams <= 1 {
        return u64::MAX;
    }
    let total = wants.iter().map(|want| want.end - want.begin).sum::<u64>();
    let total = total + gaps(wants).filter(|gap| *gap <= gap_max).sum::<u64>();
    // Divide the bytes among the streams, and add `REQUEST_BYTES` to each stream's size so that a small remainder does
    // not need a request of its own.
    (total / streams as u64 + REQUEST_BYTES).max(STREAM_BYTES_MIN)
}

fn gaps(wants: &[Want]) -> impl Iterator<Item = u64> {
    wants.windows(2).filter_map(|pair| match pair {
        [a, b] if a.file == b.file => b.begin.checked_sub(a.end),
        _ => None,
    })
}

/// Returns the length of the longest gap between the sorted `wants` that is read and discarded to save a request.
fn longest_gap(wants: &[Want], bounds: &PlanBounds) -> u64 {
    if bounds.waste_percent == u64::MAX {
        return bounds.gap_bytes_max;
    }
    let needed: u64 = wants.iter().map(|want| want.end - want.begin).sum();
    let waste_max = needed.saturating_mul(bounds.waste_percent) / 100;
    let mut gaps: Vec<u64> = gaps(wants).filter(|gap| *gap > 0).collect();
    gaps.sort_unstable();
    let mut left = waste_max.max(WASTE_BYTES_FLOOR);
    let mut longest = 0;
    for gap in gaps {
        match left.checked_sub(gap) {
            Some(rest) if gap <= bounds.gap_bytes_max => (left, longest) = (rest, gap),
            // This gap is too long or exceeds the remaining waste budget. Gaps up to `longest` are read and discarded;
            // longer ones split the request.
            _ => break,
        }
    }
    longest
}

/// Estimates a chunk's end offset: the start of the `next` chunk, since writers store chunks contiguously, or else
/// `size_estimate` bytes after its own start. Chunks are given as (segment, offset).
pub(super) fn likely_end(chunk: (u32, u32), next: Option<(u32, u32)>, size_estimate: u64, segment_size: u64) -> u64 {
    let start = u64::from(chunk.1);
    let end = match next {
        Some(next) if next.0 == chunk.0 && next.1 > chunk.1 => u64::from(next.1),
        // The next chunk is in a later segment, so this one is the last in its segment.
        Some(next) if next.0 > chunk.0 => segment_size,
        _ => start.saturating_add(size_estimate),
    };
    // Cap the estimate, so that a wrong one costs a second read rather than a huge one.
    end.min(start.saturating_add(size_estimate.max(64 << 10)))
        .min(segment_size)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn want(file: u32, begin: u64, end: u64) -> Want {
        Want {
            file,
            begin,
            end,
            number: 0,
        }
    }

    fn bounds(gap_bytes_max: u64, fetch_bytes_max: u64, waste_percent: u64) -> PlanBounds {
        PlanBounds {
            gap_bytes_max,
            fetch_bytes_max,
            waste_percent,
            streams: 1,
        }
    }

    #[test]
    fn scattered_parts_are_read_in_a_few_parallel_requests() {
        let wants = Vec::from_iter((0..10_000).map(|number| want(0, number * 50_000, number * 50_000 + 300)));
        for streams in [1, 3, STREAMS] {
            let bounds = PlanBounds {
                streams,
                ..bounds(REQUEST_BYTES, u64::MAX, u64::MAX)
            };
            assert_eq!(plan(wants.clone(), &bounds).len(), streams);
            assert_eq!(plan(wants[..100].to_vec(), &bounds).len(), 1);
        }
    }

    proptest::proptest! {
        #[test]
        fn fetch_layout_locates_each_wanted_part_in_the_concatenated_byte_ranges(
            parts in proptest::collection::vec((0u32..2, 0u64..200, 0u64..20), 0..40),
            gap in 0u64..30,
            longest in 1u64..300,
        ) {
            let wants = Vec::from_iter(parts.iter().map(|&(file, begin, length)| want(file, begin, begin + length)));
            let mut seen = 0;
            for fetch in plan(wants, &bounds(gap, longest, u64::MAX)) {
                assert!(fetch.runs.windows(2).all(|pair| pair[0].end < pair[1].start));
                let offsets = Vec::from_iter(fetch.runs.iter().cloned().flatten());
                for (start, position, wants) in fetch.layout() {
                    for want in wants {
                        let part = (want.begin - start) as usize..(want.end - start) as usize;
                        assert!(offsets[position.clone()][part].iter().copied().eq(want.begin..want.end));
                        seen += 1;
                    }
                }
            }
            assert_eq!(seen, parts.len());
        }
    }

    #[test]
    fn nearby_parts_are_coalesced_and_distant_ones_are_not() {
        let wants = vec![
            want(0, 5000, 5100),
            want(0, 8, 100),
            want(0, 150, 300),
            want(1, 310, 400),
            want(0, 700, 800),
        ];
        let planned = plan(wants, &bounds(100, 1 << 20, 100));
        let ranges: Vec<_> = planned
            .iter()
            .map(|f| (f.file, f.range.clone(), f.wants.len()))
            .collect();
        assert_eq!(
            ranges,
            [(0, 8..300, 2), (0, 700..800, 1), (0, 5000..5100, 1), (1, 310..400, 1)]
        );
        let whole = plan(
            vec![want(0, 0, 600), want(0, 600, 1200), want(0, 1200, 1300)],
            &bounds(100, 1000, 100),
        );
        assert_eq!(
            whole.iter().map(|f| f.range.clone()).collect::<Vec<_>>(),
            [0..600, 600..1300]
        );
    }

    #[test]
    fn plan_reads_through_the_shortest_gaps_until_the_waste_limit_is_reached() {
        // A thousand parts of 300 bytes each, separated by gaps of 30 to 30,000 bytes in shuffled order.
        let (mut at, mut wants) = (0, Vec::new());
        for number in 0..1000u64 {
            at += 30 * (1 + number * 7919 % 1000);
            wants.push(want(0, at, at + 300));
            at += 300;
        }
        for percent in [0, 50, 150, 400] {
            let planned = plan(wants.clone(), &bounds(1 << 20, 8 << 20, percent));
            let read: u64 = planned.iter().map(|fetch| fetch.range.end - fetch.range.start).sum();
            let allowed = 300_000 + (300_000 * percent / 100).max(WASTE_BYTES_FLOOR);
            assert!(read <= allowed, "{percent} %: {read}");
            assert!(read + 31_000 > allowed, "{percent} %: {read}");
        }
    }

    #[test]
    fn chunk_end_is_estimated_from_the_next_chunk() {
        assert_eq!(likely_end((0, 100), Some((0, 350)), 500, 10_000), 350);
        assert_eq!(likely_end((0, 100), Some((1, 8)), 500, 300), 300);
        assert_eq!(likely_end((0, 100), None, 500, 10_000), 600);
        assert_eq!(likely_end((0, 100), Some((0, 50)), 500, 10_000), 600);
        assert_eq!(
            likely_end((0, 100), Some((0, 5_000_000)), 500, 10_000_000),
            100 + 65_536
        );
        assert_eq!(likely_end((0, 9_900), None, 500, 10_000), 10_000);
        assert_eq!(likely_end((0, 100), None, u64::MAX, 10_000), 10_000);
    }
}
