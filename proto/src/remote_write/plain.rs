//! The field of a float sample as nearly all senders write it, read in one go.
//!
//! The series of a scrape have their timestamp in common. So its bytes are compared with those of the sample before, and mostly need not be
//! decoded. What looks otherwise, however valid, is left to readers that go from field to field.

use crate::protobuf::{closed_up, continues};
use model::{sample::FloatSample, time::Timestamp};

/// Field `samples`, its length, and the tag of the value. Eight bytes of value, the tag of the timestamp and six bytes of that follow: a
/// time from 2004 to 2109.
const VALUE: [u8; 3] = [0x12, 16, 0x09];
const VALUE_FIELD: usize = 18;

/// The same of a sample of 0, which has no field for its value: the timestamp follows at once.
const ZERO: [u8; 3] = [0x12, 7, 0x10];
const ZERO_FIELD: usize = 9;

/// Reads such samples, one after the other.
#[derive(Debug, Clone, Copy)]
pub struct PlainSamples {
    /// Tag and bytes of the timestamp before, and what it is.
    time_bytes: u64,
    at: Timestamp,
}

impl Default for PlainSamples {
    fn default() -> Self {
        // More than seven bytes can be, so that no sample is taken to have the time of one before.
        let time_bytes = u64::MAX;
        Self { time_bytes, at: 0 }
    }
}

impl PlainSamples {
    /// The sample that `bytes` begin with, and what stands behind it; `None` when it is no such sample.
    #[inline(always)]
    pub fn read<'a>(&mut self, bytes: &'a [u8]) -> Option<(FloatSample, &'a [u8])> {
        let (value, last, behind) = match bytes.split_first_chunk::<VALUE_FIELD>() {
            Some((field, behind)) if field.starts_with(&VALUE) => {
                let value = f64::from_le_bytes(*field[VALUE.len()..].first_chunk()?);
                (value, field.last_chunk::<8>()?, behind)
            }
            _ => {
                let (field, behind) = bytes.split_first_chunk::<ZERO_FIELD>()?;
                if !field.starts_with(&ZERO) {
                    return None;
                }
                (0.0, field.last_chunk::<8>()?, behind)
            }
        };
        // The byte before belongs to something else.
        let time_bytes = u64::from_le_bytes(*last) >> 8;
        if time_bytes != self.time_bytes {
            self.decode(time_bytes)?;
        }
        let sample = FloatSample {
            at: self.at,
            value,
            start: 0,
        };
        Some((sample, behind))
    }

    /// The one such sample that a series seems to end with, behind its labels. Only seems: the same bytes could stand within a label. The
    /// caller must make sure that what is given for the labels are whole fields.
    #[inline(always)]
    pub fn read_last<'a>(&mut self, series: &'a [u8]) -> Option<(&'a [u8], FloatSample)> {
        [VALUE_FIELD, ZERO_FIELD].into_iter().find_map(|len| {
            let (labels, field) = series.split_at_checked(series.len().checked_sub(len)?)?;
            let (sample, behind) = self.read(field)?;
            behind.is_empty().then_some((labels, sample))
        })
    }

    fn decode(&mut self, time_bytes: u64) -> Option<()> {
        let (tag, varint) = (time_bytes as u8, time_bytes >> 8);
        if tag != 0x10 || !continues(varint, 6) {
            return None;
        }
        (self.time_bytes, self.at) = (time_bytes, closed_up(varint) as i64);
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

    /// Whatever is read here is what the other reader makes of it.
    fn check(samples: &mut PlainSamples, bytes: &[u8]) -> bool {
        let Some((sample, behind)) = samples.read(bytes) else {
            return false;
        };
        let message = &bytes[2..bytes.len() - behind.len()];
        let expected = v1::sample::<true>(message).unwrap();
        assert_eq!((sample.at, sample.start), (expected.at, expected.start));
        assert_eq!(sample.value.to_bits(), expected.value.to_bits());
        true
    }

    proptest! {
        #[test]
        fn samples_are_what_the_general_reader_reads(values in prop::collection::vec((any::<f64>(), 0..3i64, any::<bool>()), 1..20), behind in prop::collection::vec(any::<u8>(), 0..10)) {
            let mut samples = PlainSamples::default();
            for (value, step, is_zero) in values {
                let mut message = Vec::new();
                if !is_zero {
                    message.push(0x09);
                    message.extend(value.to_le_bytes());
                }
                crate::protobuf::put_integer(&mut message, 2, (1_700_000_000_000 + step) as u64);
                let mut bytes = field(&message);
                bytes.extend(&behind);
                prop_assert!(check(&mut samples, &bytes));
            }
        }

        #[test]
        fn other_bytes_are_left_to_it(head in prop_oneof![Just(VALUE), Just(ZERO), any::<[u8; 3]>()], tail in prop::collection::vec(any::<u8>(), 0..20), tag in prop_oneof![Just(0x10), any::<u8>()]) {
            let mut bytes = [&head[..], &tail].concat();
            if let Some(byte) = bytes.get_mut(11) {
                *byte = tag;
            }
            check(&mut PlainSamples::default(), &bytes);
        }
    }

    #[test]
    fn a_sample_without_a_timestamp_is_left_to_it() {
        let bytes = [&VALUE[..], &[0; 15]].concat();
        assert!(PlainSamples::default().read(&bytes).is_none());
    }

    #[test]
    fn times_that_take_other_lengths_are_left_to_it() {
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
