//! Float records: the samples of one push, in about three bytes each.
//!
//! In a steady scrape, series numbers are consecutive, timestamps are equal and values change little. Numbers and
//! timestamps are therefore run-length encoded, and each value is encoded against its series' previous value in the
//! segment. The commit feeds the encoder sample by sample; replay decodes with the previous values that it has rebuilt.
//! See `docs/internals/wal-format.md` for the layout.

mod read;

pub(crate) use read::{Bases, FloatRun, FloatRuns, decode};

use crate::codec::{put_uvarint, put_varint};
use model::time::Timestamp;

/// The code for an unchanged value.
const CODE_SAME: u8 = 0;
/// Codes 37 to 40: both values are integers, and their difference follows in 1 to 4 bytes.
const CODE_STEP: u8 = 37;
/// Codes from 64 up: both values are integers, and the code is their difference plus [`CODE_SMALL_ZERO`].
const CODE_SMALL: u8 = 64;
/// The code that corresponds to a difference of 0. Counters mostly increase, so more codes lie above it.
const CODE_SMALL_ZERO: i64 = 96;

/// Integers of larger magnitude are encoded like other floats; see [`as_integer`].
const INTEGER_MAX: i64 = 1 << 51;

/// Codes 1 to 36: the non-zero bytes of the XOR with the previous value follow. The code is this table's entry for the
/// number of leading zero bytes, plus the number of bytes that follow, minus 1.
const XOR_BASE: [u8; 8] = [1, 9, 16, 22, 27, 31, 34, 36];

/// The maximum size of an encoded value: the code and eight bytes.
const VALUE_BYTES_MAX: usize = 9;

const FLAG_JUMP: u64 = 1;
const FLAG_TIME: u64 = 2;
const FLAG_COLUMN: u64 = 4;

/// Mixes the previous value of a sample's series into the record's check value, so that decoding with wrong previous
/// values is detected.
#[inline(always)]
fn mix(check: u64, base: u64) -> u64 {
    (check.rotate_left(23) ^ base).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn fold(check: u64) -> u32 {
    (check ^ check >> 32) as u32
}

/// A run of samples: consecutive series at one timestamp, or one series at several (a column). The default is empty.
#[derive(Debug, Clone, Copy, Default)]
struct Run {
    /// The number of the first series.
    first: u64,
    /// The series number that follows the run's last series.
    next: u64,
    /// Whether a sample of series `next` at the same timestamp can extend the run.
    is_open: bool,
    /// The number of samples if the run has several samples of one series; otherwise 0.
    column: u64,
    /// The timestamp of the first sample.
    begin: Timestamp,
    /// The timestamp of the last sample, and its delta from the one before.
    at: Timestamp,
    step: i64,
}

impl Run {
    fn samples(&self) -> u64 {
        if self.column > 0 {
            self.column
        } else {
            self.next.wrapping_sub(self.first)
        }
    }
}

/// The encoder's buffers, reused between records.
#[derive(Debug, Default)]
pub(crate) struct FloatsScratch {
    runs: Vec<u8>,
    /// The encoded timestamps, except the first, of the current run if it has several samples of one series.
    times: Vec<u8>,
}

/// Encodes one float record.
pub(crate) struct FloatsEncoder<'a> {
    out: &'a mut Vec<u8>,
    scratch: &'a mut FloatsScratch,
    /// The offsets in `out` of the payload's start and of the next value.
    begin: usize,
    position: usize,
    check: u64,
    run: Run,
    /// The series number that follows the previous run's last series, and that run's last timestamp.
    expected: u64,
    last_at: Timestamp,
    /// The number of samples in finished runs.
    samples: u64,
}

impl<'a> FloatsEncoder<'a> {
    /// Starts a payload at the end of `out`.
    pub(crate) fn new(out: &'a mut Vec<u8>, scratch: &'a mut FloatsScratch) -> Self {
        let begin = out.len();
        out.resize(begin + 4, 0);
        scratch.runs.clear();
        scratch.times.clear();
        Self {
            position: begin + 4,
            begin,
            out,
            scratch,
            check: 0,
            run: Run::default(),
            expected: 0,
            last_at: 0,
            samples: 0,
        }
    }

    /// Returns the number of samples so far.
    pub(crate) fn samples(&self) -> u64 {
        self.samples + self.run.samples()
    }

    /// Adds a sample. `base` is the series' previous value in this segment, or 0 for its first.
    #[inline(always)]
    pub(crate) fn push(&mut self, number: u64, at: Timestamp, bits: u64, base: u64) {
        self.check = mix(self.check, base);
        // Fast path: the next series at the same timestamp.
        if number == self.run.next && at == self.run.at && self.run.is_open {
            self.run.next = number.wrapping_add(1);
        } else {
            self.begin_run(number, at);
        }
        self.put_value(bits, base);
    }

    /// Handles a sample that cannot join the current run as its next series at the same timestamp. If the run consists
    /// only of this sample's series, adds the sample to it. Otherwise starts a new run.
    fn begin_run(&mut self, number: u64, at: Timestamp) {
        let run = &mut self.run;
        if number == run.first && run.samples() > 0 && (run.column > 0 || run.samples() == 1) {
            let step = at.wrapping_sub(run.at);
            put_varint(&mut self.scratch.times, step.wrapping_sub(run.step));
            run.column = run.samples() + 1;
            run.is_open = false;
            run.step = step;
            run.at = at;
            return;
        }
        self.finish_run();
        self.run = Run {
            first: number,
            next: number.wrapping_add(1),
            is_open: true,
            column: 0,
            begin: at,
            at,
            step: 0,
        };
    }

    fn finish_run(&mut self) {
        let run = self.run;
        let samples = run.samples();
        if samples == 0 {
            return;
        }
        self.samples += samples;
        let (jump, time) = (
            run.first.wrapping_sub(self.expected) as i64,
            run.begin.wrapping_sub(self.last_at),
        );
        let flag = |set: bool, flag: u64| if set { flag } else { 0 };
        let flags = flag(jump != 0, FLAG_JUMP) | flag(time != 0, FLAG_TIME) | flag(run.column > 0, FLAG_COLUMN);
        let runs = &mut self.scratch.runs;
        put_uvarint(runs, samples << 3 | flags);
        if jump != 0 {
            put_varint(runs, jump);
        }
        if time != 0 {
            put_varint(runs, time);
        }
        runs.append(&mut self.scratch.times);
        self.expected = run.next;
        self.last_at = run.at;
    }

    #[inline(always)]
    fn put_value(&mut self, bits: u64, base: u64) {
        // The buffer grows in large steps, so each sample costs only one bounds check.
        let buffer = match value_buffer(self.out, self.position) {
            Some(buffer) => buffer,
            None => {
                grow(self.out, self.position);
                value_buffer(self.out, self.position).expect("room was just made")
            }
        };
        let xor = bits ^ base;
        if xor == 0 {
            buffer[0] = CODE_SAME;
            self.position += 1;
            return;
        }
        let step = as_integer(bits).zip(as_integer(base)).map(|(now, before)| now - before);
        if let Some(small) = step.map(|step| step + CODE_SMALL_ZERO)
            && (i64::from(CODE_SMALL)..256).contains(&small)
        {
            buffer[0] = small as u8;
            self.position += 1;
            return;
        }
        let leading = xor.leading_zeros() / 8;
        let trailing = xor.trailing_zeros() / 8;
        let changed = 8 - leading - trailing;
        let (mut code, mut word, mut len) = (
            XOR_BASE[leading as usize & 7] + changed as u8 - 1,
            xor >> (trailing * 8),
            changed as usize,
        );
        if let Some(step) = step {
            let step_len = step_bytes(step);
            if step_len < len && step_len <= 4 {
                (code, word, len) = (CODE_STEP + step_len as u8 - 1, step as u64, step_len);
            }
        }
        // Always write nine bytes: a fixed-width store is cheaper than a variable-length copy.
        buffer[0] = code;
        buffer[1..].copy_from_slice(&word.to_le_bytes());
        self.position += 1 + len;
    }

    /// Completes the payload.
    pub(crate) fn finish(mut self) {
        self.finish_run();
        self.out.truncate(self.position);
        self.out.extend_from_slice(&self.scratch.runs);
        self.out
            .extend_from_slice(&(self.scratch.runs.len() as u32).to_le_bytes());
        self.out[self.begin..self.begin + 4].copy_from_slice(&fold(self.check).to_le_bytes());
    }
}

/// Returns the buffer for the value at `position`, or `None` if the longest value would not fit.
#[inline(always)]
fn value_buffer(out: &mut [u8], position: usize) -> Option<&mut [u8; VALUE_BYTES_MAX]> {
    out.get_mut(position..)?.first_chunk_mut()
}

#[cold]
fn grow(out: &mut Vec<u8>, position: usize) {
    out.resize(position + 512 * VALUE_BYTES_MAX, 0);
}

/// Returns the float's integer value, if converting that back gives the same bits.
#[inline(always)]
fn as_integer(bits: u64) -> Option<i64> {
    /// Near this number, floats are spaced exactly 1 apart. Adding it rounds to an integer that can be read from the
    /// low bits, with half the instructions of a cast and back.
    const ROUNDING_BIAS: f64 = 1.5 * (1u64 << 52) as f64;
    let sum = f64::from_bits(bits) + ROUNDING_BIAS;
    let integer = sum.to_bits().wrapping_sub(ROUNDING_BIAS.to_bits()) as i64;
    let is_integer = (sum - ROUNDING_BIAS).to_bits() == bits && (-INTEGER_MAX..INTEGER_MAX).contains(&integer);
    is_integer.then_some(integer)
}

/// Returns the number of bytes that a signed integer needs.
#[inline(always)]
fn step_bytes(step: i64) -> usize {
    let magnitude = (step ^ (step >> 63)) as u64;
    // One bit more than the magnitude, for the sign.
    ((65 - magnitude.leading_zeros()) as usize).div_ceil(8)
}

#[cfg(test)]
mod tests {
    use super::{read::FloatEntry, *};
    use proptest::prelude::*;
    use std::collections::HashMap;

    #[derive(Default, Clone)]
    struct Table(HashMap<u64, u64>);

    impl Bases for Table {
        fn of(&mut self, first: u64, _: usize) -> &mut [u64] {
            std::slice::from_mut(self.0.entry(first).or_default())
        }
    }

    fn encode(samples: &[FloatEntry], bases: &mut Table) -> Vec<u8> {
        let (mut out, mut scratch) = (Vec::new(), FloatsScratch::default());
        let mut encoder = FloatsEncoder::new(&mut out, &mut scratch);
        for sample in samples {
            let base = bases.0.insert(sample.number, sample.bits).unwrap_or_default();
            encoder.push(sample.number, sample.at, sample.bits, base);
        }
        encoder.finish();
        out
    }

    fn any_bits() -> impl Strategy<Value = u64> {
        prop_oneof![
            any::<u64>(),
            (-1000i64..100_000).prop_map(|integer| (integer as f64).to_bits()),
            (any::<i64>(), 0..63u32).prop_map(|(integer, shift)| ((integer >> shift) as f64).to_bits()),
            (any::<u64>(), 0..64u32).prop_map(|(bits, shift)| bits << shift),
            Just(model::sample::STALE_NAN_BITS),
            Just((-0.0f64).to_bits()),
            Just(0),
        ]
    }

    fn any_samples() -> impl Strategy<Value = Vec<FloatEntry>> {
        let number = prop_oneof![0..20u64, 5_000_000..5_000_010u64, any::<u64>()];
        let at = prop_oneof![Just(1_700_000_000_000i64), 0..100_000i64, any::<i64>()];
        let runs = proptest::collection::vec(
            (number, at, proptest::collection::vec(any_bits(), 1..20), any::<bool>()),
            0..12,
        );
        runs.prop_map(|runs| {
            let expand = |(number, at, values, column): (u64, i64, Vec<u64>, bool)| {
                let entry = move |(index, bits): (usize, u64)| match column {
                    true => FloatEntry {
                        number,
                        at: at.wrapping_add(index as i64 * 15_000),
                        bits,
                    },
                    false => FloatEntry {
                        number: number.wrapping_add(index as u64),
                        at,
                        bits,
                    },
                };
                values.into_iter().enumerate().map(entry).collect::<Vec<_>>()
            };
            runs.into_iter().flat_map(expand).collect()
        })
    }

    proptest! {
        #[test]
        fn consecutive_records_round_trip(first in any_samples(), second in any_samples()) {
            let (mut written, mut read) = (Table::default(), Table::default());
            for samples in [first, second] {
                let payload = encode(&samples, &mut written);
                let mut out = FloatRuns::default();
                prop_assert_eq!(decode(&payload, &mut read, &mut out), Ok(true));
                prop_assert_eq!(out.entries().collect::<Vec<_>>(), samples);
            }
        }

        #[test]
        fn wrong_previous_value_is_detected(samples in any_samples(), which in any::<prop::sample::Index>(), bits in 1..u64::MAX) {
            prop_assume!(!samples.is_empty());
            let payload = encode(&samples, &mut Table::default());
            let mut wrong = Table::default();
            wrong.0.insert(which.get(&samples).number, bits);
            prop_assert_ne!(decode(&payload, &mut wrong, &mut FloatRuns::default()), Ok(true));
        }

        #[test]
        fn damaged_payloads_never_panic(samples in any_samples(), index in any::<usize>(), error in 1..=255u8) {
            let mut payload = encode(&samples, &mut Table::default());
            for end in 0..payload.len() {
                let _ = decode(&payload[..end], &mut Table::default(), &mut FloatRuns::default());
            }
            let index = index % payload.len();
            payload[index] ^= error;
            let _ = decode(&payload, &mut Table::default(), &mut FloatRuns::default());
        }
    }

    #[test]
    fn steady_scrape_takes_under_two_bytes_per_sample() {
        let mut bases = Table::default();
        let scrape = |time: i64| -> Vec<FloatEntry> {
            let value = |number: u64| {
                if number.is_multiple_of(3) {
                    1.0
                } else {
                    (time * number as i64 % 140) as f64 + 1e6
                }
            };
            (0..2000)
                .map(|number| FloatEntry {
                    number,
                    at: time * 15_000,
                    bits: value(number).to_bits(),
                })
                .collect()
        };
        encode(&scrape(1), &mut bases);
        let bytes = encode(&scrape(2), &mut bases).len();
        assert!(bytes < 2000 * 2, "{bytes} bytes for 2000 samples");
    }

    #[test]
    fn samples_of_one_series_are_encoded_compactly_as_one_run() {
        let samples: Vec<_> = (0..10)
            .map(|index| FloatEntry {
                number: 9,
                at: 1_700_000_000_000 + index * 15_000,
                bits: 0,
            })
            .collect();
        let bytes = encode(&samples, &mut Table::default()).len();
        assert!(bytes < 45, "{bytes} bytes");
    }
}
