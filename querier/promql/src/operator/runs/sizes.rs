//! How much memory it takes to decode a time range of a series.

use model::{
    select::Samples,
    time::{TimeRange, Timestamp},
};

/// Returns the bytes that a read of `range` decodes.
#[inline]
pub(super) fn within(samples: &dyn Samples, range: TimeRange) -> usize {
    let mut total = 0usize;
    samples.for_each_size(&mut |span, bytes| {
        if span.overlaps(range) {
            total = total.saturating_add(bytes);
        }
    });
    total
}

/// Answers [`within`] for many ranges of one series.
pub(super) struct Sizes {
    /// The ascending starts and the ascending ends of the chunks, each with the size of the chunks so far.
    starts: Vec<(Timestamp, usize)>,
    ends: Vec<(Timestamp, usize)>,
}

/// Returns the size of the chunks whose time in `totals` satisfies `is_earlier`.
fn total(totals: &[(Timestamp, usize)], is_earlier: impl Fn(Timestamp) -> bool) -> usize {
    let earlier = &totals[..totals.partition_point(|(at, _)| is_earlier(*at))];
    earlier.last().map_or(0, |(_, total)| *total)
}

impl Sizes {
    pub(super) fn of(samples: &dyn Samples, range: TimeRange) -> Self {
        let (mut starts, mut ends) = (Vec::new(), Vec::new());
        samples.for_each_size(&mut |span, bytes| {
            if span.overlaps(range) {
                starts.push((span.min, bytes));
                ends.push((span.max, bytes));
            }
        });
        for totals in [&mut starts, &mut ends] {
            totals.sort();
            for index in 1..totals.len() {
                totals[index].1 = totals[index].1.saturating_add(totals[index - 1].1);
            }
        }
        Self { starts, ends }
    }

    pub(super) fn within(&self, range: TimeRange) -> usize {
        total(&self.starts, |at| at <= range.max).saturating_sub(total(&self.ends, |at| at < range.min))
    }

    /// Returns the end of the first chunk with which the chunks from `from` on exceed `bytes`.
    pub(super) fn piece_end(&self, from: Timestamp, bytes: usize) -> Timestamp {
        let limit = total(&self.ends, |at| at < from).saturating_add(bytes);
        let last = self.ends.get(self.ends.partition_point(|(_, total)| *total <= limit));
        last.map_or(Timestamp::MAX, |(at, _)| *at)
    }
}
