//! A fast path for float samples in the encoding that nearly all clients use.
//!
//! The series of a scrape share a timestamp, so its bytes are compared with those of the previous sample and rarely
//! need decoding. Any other encoding falls back to the general decoder.

use crate::protobuf::{decode_varint_word, is_single_varint};
use model::{sample::FloatSample, time::Timestamp};

/// The first bytes of a sample with a non-zero value: the tag and length of the `samples` field, and the tag of the
/// value. They are followed by the 8-byte value, the timestamp's tag and a 6-byte timestamp, which covers the years
/// 1971 to 2109.
const VALUE: [u8; 3] = [0x12, 16, 0x09];
const VALUE_FIELD: usize = 18;

/// The prefix of a sample with the value 0, which omits the value field.
const ZERO: [u8; 3] = [0x12, 7, 0x10];
const ZERO_FIELD: usize = 9;

/// Reads consecutive samples on the fast path, caching the last timestamp.
#[derive(Debug, Clone, Copy)]
pub struct PlainSamples {
    /// The encoded tag and varint of the previous sample's timestamp. `at` is its decoded value.
    time_bytes: u64,
    at: Timestamp,
}

impl Default for PlainSamples {
    fn default() -> Self {
        // Start with a value that no seven encoded bytes can equal, so that the first sample's timestamp is always
        // decoded instead of taken from the cache.
        let time_bytes = u64::MAX;
        Self { time_bytes, at: 0 }
    }
}

impl PlainSamples {
    /// Reads the sample at the start of `bytes`, and returns it with the remaining bytes. Returns `None` if the fast
    /// path does not apply.
    #[inline(always)]
    pub fn read<'a>(&mut self, bytes: &'a [u8]) -> Option<(FloatSample, &'a [u8])> {
        let (value, last, remaining) = match bytes.split_first_chunk::<VALUE_FIELD>() {
            Some((field, remaining)) if field.starts_with(&VALUE) => {
                let value = f64::from_le_bytes(*field[VALUE.len()..].first_chunk()?);
                (value, field.last_chunk::<8>()?, remaining)
            }
            _ => {
                let (field, remaining) = bytes.split_first_chunk::<ZERO_FIELD>()?;
                if !field.starts_with(&ZERO) {
                    return None;
                }
                (0.0, field.last_chunk::<8>()?, remaining)
            }
        };
        // `last` holds the final eight bytes of the sample. Drop the first of them, leaving the timestamp's tag and its
        // six bytes.
        let time_bytes = u64::from_le_bytes(*last) >> 8;
        if time_bytes != self.time_bytes {
            self.decode(time_bytes)?;
        }
        let sample = FloatSample {
            at: self.at,
            value,
            start: 0,
        };
        Some((sample, remaining))
    }

    /// Splits an encoded series into its labels and what looks like a single sample at its end. Those last bytes could
    /// instead be part of a label value, so the caller must verify that the returned labels consist of whole fields.
    #[inline(always)]
    pub fn read_last<'a>(&mut self, series: &'a [u8]) -> Option<(&'a [u8], FloatSample)> {
        [VALUE_FIELD, ZERO_FIELD].into_iter().find_map(|len| {
            let (labels, field) = series.split_at_checked(series.len().checked_sub(len)?)?;
            let (sample, remaining) = self.read(field)?;
            remaining.is_empty().then_some((labels, sample))
        })
    }

    fn decode(&mut self, time_bytes: u64) -> Option<()> {
        let (tag, varint) = (time_bytes as u8, time_bytes >> 8);
        if tag != 0x10 || !is_single_varint(varint, 6) {
            return None;
        }
        (self.time_bytes, self.at) = (time_bytes, decode_varint_word(varint) as i64);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{protobuf::put_bytes, remote_write::v1};
    use proptest::prelude::*;

    fn field(sample: &[u8]) -> Vec<u8> {
        let mut field = Vec::new();
        put_bytes(&mut field, 2, sample);
        field
    }

    /// Asserts that the fast path agrees with the general decoder, and returns whether it applied.
    fn check(samples: &mut PlainSamples, bytes: &[u8]) -> bool {
        let Some((sample, remaining)) = samples.read(bytes) else {
            return false;
        };
        let message = &bytes[2..bytes.len() - remaining.len()];
        let expected = v1::sample::<true>(message).unwrap();
        assert_eq!((sample.at, sample.start), (expected.at, expected.start));
        assert_eq!(sample.value.to_bits(), expected.value.to_bits());
        true
    }

    proptest! {
        #[test]
        fn fast_path_agrees_with_the_general_decoder(values in prop::collection::vec((any::<f64>(), 0..3i64, any::<bool>()), 1..20), remaining in prop::collection::vec(any::<u8>(), 0..10)) {
            let mut samples = PlainSamples::default();
            for (value, step, is_zero) in values {
                let mut message = Vec::new();
                if !is_zero {
                    message.push(0x09);
                    message.extend(value.to_le_bytes());
                }
                crate::protobuf::put_integer(&mut message, 2, (1_700_000_000_000 + step) as u64);
                let mut bytes = field(&message);
                bytes.extend(&remaining);
                prop_assert!(check(&mut samples, &bytes));
            }
        }

        #[test]
        fn arbitrary_bytes_are_declined_by_the_fast_path_or_match_the_general_decoder(head in prop_oneof![Just(VALUE), Just(ZERO), any::<[u8; 3]>()], tail in prop::collection::vec(any::<u8>(), 0..20), tag in prop_oneof![Just(0x10), any::<u8>()]) {
            let mut bytes = [&head[..], &tail].concat();
            if let Some(byte) = bytes.get_mut(11) {
                *byte = tag;
            }
            check(&mut PlainSamples::default(), &bytes);
        }
    }

    #[test]
    fn fast_path_declines_a_sample_without_a_timestamp() {
        let bytes = [&VALUE[..], &[0; 15]].concat();
        assert!(PlainSamples::default().read(&bytes).is_none());
    }

    #[test]
    fn fast_path_accepts_only_timestamps_encoded_in_six_bytes() {
        let mut samples = PlainSamples::default();
        for (at, is_plain) in [
            (0, false),
            (1i64 << 35, true),
            ((1 << 42) - 1, true),
            (1 << 42, false),
            (-1, false),
        ] {
            let mut message = vec![0x09];
            message.extend(1.5f64.to_le_bytes());
            crate::protobuf::put_integer(&mut message, 2, at as u64);
            assert_eq!(check(&mut samples, &field(&message)), is_plain, "{at}");
        }
    }
}
