//! The start timestamps of a float record. They are stored in the same record as the samples, so that no crash can keep
//! a sample and lose its start timestamp.

use super::{floats::FloatRuns, out_of_order::OooEntry};
use crate::{
    codec::{Cursor, Damage, put_varint},
    head::out_of_order::OooValue,
};
use model::time::Timestamp;

/// Encodes the start timestamps of a record's floats, in sample order.
#[derive(Debug, Default)]
pub(crate) struct StartsEncoder {
    column: Vec<u8>,
    previous: Timestamp,
    is_needed: bool,
}

impl StartsEncoder {
    #[inline]
    pub(crate) fn push(&mut self, start: Timestamp) {
        put_varint(&mut self.column, start.wrapping_sub(self.previous));
        self.previous = start;
        self.is_needed |= start != 0;
    }

    /// Returns the bytes to append after the floats, or `None` if no float has a start timestamp.
    pub(crate) fn finish(mut self) -> Option<Vec<u8>> {
        self.is_needed.then(|| {
            let len = self.column.len() as u32;
            self.column.extend_from_slice(&len.to_le_bytes());
            self.column
        })
    }
}

/// Splits a payload into its floats and their start timestamps.
pub(crate) fn split(payload: &[u8]) -> Result<(&[u8], &[u8]), Damage> {
    let parts = || {
        let (rest, len) = payload.split_last_chunk::<4>()?;
        Some(rest.split_at(rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?))
    };
    parts().ok_or(Damage("the start timestamps exceed their record"))
}

/// Combines the decoded floats of a record with their start timestamps from `column`.
pub(crate) fn join(floats: &FloatRuns, column: &[u8]) -> Result<Vec<OooEntry>, Damage> {
    let samples = floats.runs.iter().flat_map(|run| {
        (0..run.count).map(|index| match run.times {
            Some(times) => (run.first, floats.times[(times + index) as usize]),
            None => (run.first.wrapping_add(index.into()), run.at),
        })
    });
    let (mut column, mut start) = (Cursor::new(column), 0i64);
    let entry = |((number, at), bits): ((u64, Timestamp), &u64)| {
        start = start.wrapping_add(column.varint()?);
        let value = OooValue::Float(*bits).starting(start);
        Ok(OooEntry { number, at, value })
    };
    samples.zip(&floats.bits).map(entry).collect()
}
