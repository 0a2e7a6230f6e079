//! Out-of-order records: samples older than the newest sample of their series.
//! See `docs/internals/wal-format.md` for the layout.
//!
//! Values are encoded in full rather than against previous ones, so damage to other sample records never affects them.

use super::histograms::{put_histogram_body, read_histogram};
use crate::{
    codec::{Cursor, Damage, put_varint},
    head::out_of_order::{OooValue, Plain},
};
use model::time::Timestamp;
use std::sync::Arc;

const KIND_FLOAT: u8 = 0;
const KIND_HISTOGRAM: u8 = 1;
/// A start timestamp, which precedes a float or histogram.
const KIND_START: u8 = 2;

/// A sample in a record.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct OooEntry {
    pub(crate) number: u64,
    pub(crate) at: Timestamp,
    pub(crate) value: OooValue,
}

/// Encodes the payload of one record.
#[derive(Debug, Default)]
pub(crate) struct OooEncoder {
    payload: Vec<u8>,
    number: u64,
    at: Timestamp,
    samples: u64,
}

impl OooEncoder {
    /// Adds a sample.
    pub(crate) fn push(&mut self, number: u64, at: Timestamp, value: &OooValue) {
        put_varint(&mut self.payload, number.wrapping_sub(self.number) as i64);
        put_varint(&mut self.payload, at.wrapping_sub(self.at));
        (self.number, self.at) = (number, at);
        self.samples += 1;
        if value.start() != 0 {
            self.payload.push(KIND_START);
            put_varint(&mut self.payload, at.wrapping_sub(value.start()));
        }
        match value.plain() {
            Plain::Float(bits) => {
                self.payload.push(KIND_FLOAT);
                self.payload.extend_from_slice(&bits.to_le_bytes());
            }
            Plain::Histogram(histogram) => {
                self.payload.push(KIND_HISTOGRAM);
                put_histogram_body(&mut self.payload, histogram);
            }
        }
    }

    /// Returns the number of samples so far.
    pub(crate) fn samples(&self) -> u64 {
        self.samples
    }

    /// Returns the payload so far.
    pub(crate) fn payload(&self) -> &[u8] {
        &self.payload
    }
}

/// Decodes the payload of an out-of-order record.
pub(crate) fn decode_ooo(payload: &[u8]) -> Result<Vec<OooEntry>, Damage> {
    let mut cursor = Cursor::new(payload);
    let (mut all, mut number, mut at) = (Vec::new(), 0u64, 0i64);
    while !cursor.is_empty() {
        number = number.wrapping_add(cursor.varint()? as u64);
        at = at.wrapping_add(cursor.varint()?);
        let (start, kind) = match cursor.u8()? {
            KIND_START => (at.wrapping_sub(cursor.varint()?), cursor.u8()?),
            kind => (0, kind),
        };
        let value = match kind {
            KIND_FLOAT => OooValue::Float(cursor.u64()?),
            KIND_HISTOGRAM => OooValue::Histogram(Arc::new(read_histogram(&mut cursor)?)),
            _ => return Err(Damage("an out-of-order sample has an unknown type")),
        };
        let value = value.starting(start);
        all.push(OooEntry { number, at, value });
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::histogram::Histogram;

    #[test]
    fn samples_round_trip_and_truncation_never_panics() {
        let mut encoder = OooEncoder::default();
        let histogram = Histogram {
            integer: true,
            count: 3.0,
            sum: 1.5,
            ..Histogram::default()
        };
        let values = [
            OooValue::Float(f64::NAN.to_bits()),
            OooValue::Histogram(Arc::new(histogram)),
            OooValue::Float(model::sample::STALE_NAN_BITS),
        ];
        let all: Vec<_> = (0..60u64)
            .map(|index| OooEntry {
                number: [7, 3, u64::MAX][index as usize / 20],
                at: [-5, 1_700_000_000_000, i64::MAX][index as usize % 3].wrapping_add(index as i64),
                value: values[index as usize % 3].clone(),
            })
            .collect();
        all.iter()
            .for_each(|entry| encoder.push(entry.number, entry.at, &entry.value));
        assert_eq!(encoder.samples(), 60);
        assert_eq!(decode_ooo(encoder.payload()), Ok(all));
        for end in 0..encoder.payload().len() {
            let _ = decode_ooo(&encoder.payload()[..end]);
        }
    }
}
