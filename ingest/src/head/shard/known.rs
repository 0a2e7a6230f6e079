//! Looks up existing samples by timestamp, to detect duplicates and conflicts.

use super::Shard;
use crate::head::{
    chunk::{FLAG_HISTOGRAM, NEVER},
    out_of_order::{OooValue, Plain},
};
use model::{
    histogram::{Histogram, ResetHint},
    sample::SampleBuffer,
    time::{TimeRange, Timestamp},
};
use std::sync::Arc;
use storage::chunk::{self, XorReader, is_histogram};

/// The result of looking up a series' sample at one timestamp in the head.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Lookup {
    /// A float with this bit pattern.
    Float(u64),
    /// A histogram.
    Histogram(Arc<Histogram>),
    /// No sample.
    Absent,
}

impl Shard {
    /// Returns the series' in-order or out-of-order sample at `at`.
    pub(crate) fn lookup(&self, row: usize, at: Timestamp) -> Lookup {
        match self.lookup_in_order(row, at) {
            Lookup::Absent => match self.ooo.lookup(row, at, &self.sealed).as_ref().map(OooValue::plain) {
                Some(Plain::Float(bits)) => Lookup::Float(bits),
                Some(Plain::Histogram(histogram)) => Lookup::Histogram(Arc::clone(histogram)),
                None => Lookup::Absent,
            },
            known => known,
        }
    }

    fn lookup_in_order(&self, row: usize, at: Timestamp) -> Lookup {
        let (hot, cold) = (&self.hot[row], &self.cold[row]);
        if hot.last_at == NEVER || at > hot.last_at {
            return Lookup::Absent;
        }
        if at == hot.last_at && hot.flags & FLAG_HISTOGRAM == 0 {
            return Lookup::Float(hot.last_bits);
        }
        if let Some(open) = self.open_chunk(row).filter(|open| at >= open.min_time) {
            let mut bytes = Vec::new();
            self.copy_open(row, &mut bytes);
            return look_up(open.encoding, &bytes, at);
        }
        let after = cold.sealed.partition_point(|chunk| chunk.min_time <= at);
        let chunk = after
            .checked_sub(1)
            .map(|index| &cold.sealed[index])
            .filter(|chunk| at <= chunk.max_time());
        chunk.map_or(Lookup::Absent, |chunk| {
            look_up(chunk.encoding, self.sealed.view(chunk), at)
        })
    }
}

/// Looks for a timestamp in a chunk.
fn look_up(encoding: u8, chunk: &[u8], at: Timestamp) -> Lookup {
    if is_histogram(encoding) {
        let mut buffer = SampleBuffer::default();
        // An unreadable chunk is treated as empty.
        let _ = chunk::decode(encoding, chunk, TimeRange::new(at, at), &mut buffer);
        return buffer
            .histograms
            .pop()
            .map_or(Lookup::Absent, |sample| Lookup::Histogram(sample.histogram));
    }
    let Ok(mut reader) = XorReader::new(chunk) else {
        return Lookup::Absent;
    };
    while let Ok(Some((time, value))) = reader.next() {
        if time >= at {
            return if time == at {
                Lookup::Float(value.to_bits())
            } else {
                Lookup::Absent
            };
        }
    }
    Lookup::Absent
}

/// Returns whether two histograms are the same sample. Ignores counter reset hints and empty buckets, which storage may
/// add.
pub(crate) fn is_same_histogram(a: &Histogram, b: &Histogram) -> bool {
    if a.is_stale() || b.is_stale() {
        return a.is_stale() && b.is_stale();
    }
    let plain = |histogram: &Histogram| {
        let mut plain = Histogram {
            reset_hint: ResetHint::Unknown,
            sum: 0.0,
            ..histogram.clone()
        };
        plain.compact();
        plain
    };
    let is_gauge = |histogram: &Histogram| histogram.reset_hint == ResetHint::Gauge;
    a.sum.to_bits() == b.sum.to_bits() && is_gauge(a) == is_gauge(b) && plain(a) == plain(b)
}
