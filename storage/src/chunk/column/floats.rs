//! Encodes floats without loss, as integers scaled by a power of ten plus corrections to their last bits.

use super::integers;
use crate::cursor::{Cursor, put_uvarint, zigzag};
use model::cpu::with_cpu_features;

/// The powers of ten that a float holds exactly.
const POWERS: [f64; 23] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18, 1e19, 1e20,
    1e21, 1e22,
];

/// In place of an exponent: the integers are the floats' bits.
const RAW: u8 = 255;

/// In place of an exponent: the floats are stored without regard to the estimate.
const ALONE: u8 = 254;

/// In place of an exponent: the estimate is exact.
const AS_EXPECTED: u8 = 253;

/// The NaN that Prometheus scrapes.
const EXPECTED_NAN: u64 = 0x7ff8_0000_0000_0001;

/// Limit on the magnitude of a scaled value.
const SCALED_MAX: f64 = (1u64 << 51) as f64 - 1.0;

/// Adding this rounds a scaled value to an integer, which is then the low bits of the sum. Unlike a cast, it vectorises.
const ROUNDER: f64 = (3u64 << 51) as f64;

/// Number of values from which the exponent is chosen.
const SAMPLED_VALUES: usize = 16;

/// In a long column, this many values are encoded both ways to decide whether to collapse runs.
const TRIAL_VALUES: usize = 512;

/// Values with this many significant bits on average may be smaller as raw bits.
const DENSE_BITS: u32 = 48;

#[inline(always)]
fn scale(value: f64, power: f64) -> i64 {
    (value * power + ROUNDER).to_bits().wrapping_sub(ROUNDER.to_bits()) as i64
}

#[inline(always)]
fn to_float(scaled: i64) -> f64 {
    f64::from_bits(ROUNDER.to_bits().wrapping_add_signed(scaled)) - ROUNDER
}

#[inline(always)]
fn fits(value: f64, power: f64) -> bool {
    (value * power).abs() < SCALED_MAX
}

#[inline(always)]
fn scale_or_zero(value: f64, power: f64) -> i64 {
    if fits(value, power) { scale(value, power) } else { 0 }
}

/// What must be added to the bits of the decoded value to get those of `value`.
#[inline(always)]
fn correction(value: f64, power: f64) -> i64 {
    let scaled = to_float(scale(value, power));
    let decoded = if power == 1.0 { scaled } else { scaled / power };
    value.to_bits().wrapping_sub(decoded.to_bits()) as i64
}

/// Appends at least one float to `out`.
pub(super) fn encode(values: &[f64], out: &mut Vec<u8>) {
    let changes = values
        .iter()
        .zip(&values[1..])
        .map(|(a, b)| usize::from(a.to_bits() != b.to_bits()));
    let runs = 1 + with_cpu_features(
        #[inline(always)]
        || changes.sum::<usize>(),
    );
    let plain = |out: &mut Vec<u8>| {
        out.push(0);
        encode_values(values, out);
    };
    let collapsed = |out: &mut Vec<u8>| {
        let (mut lengths, values) = collapse(values, runs);
        put_uvarint(out, runs as u64);
        integers::encode(&mut lengths[..runs - 1], out);
        encode_values(&values, out);
    };
    match 8 * runs / values.len() {
        0 => collapsed(out),
        5.. => plain(out),
        _ if values.len() <= 4 * TRIAL_VALUES => shorter(plain, collapsed, out),
        _ => {
            let mut trial = Vec::new();
            encode(&values[values.len() / 2..][..TRIAL_VALUES], &mut trial);
            if trial[0] == 0 { plain(out) } else { collapsed(out) }
        }
    }
}

/// Like [`encode`], for floats of which the reader has an estimate.
pub(super) fn encode_near(values: &[f64], expected: &[f64], out: &mut Vec<u8>) {
    let errors = values.iter().zip(expected);
    let mut errors =
        Vec::from_iter(errors.map(|(value, expected)| value.to_bits().wrapping_sub(bits_of(*expected)) as i64));
    if errors.iter().all(|error| *error == 0) {
        return out.push(AS_EXPECTED);
    }
    // Such estimates differ only by rounding.
    let is_close = errors.iter().all(|error| error.unsigned_abs() < 256);
    let alone = |out: &mut Vec<u8>| {
        out.push(ALONE);
        encode(values, out);
    };
    let raw = |out: &mut Vec<u8>| {
        out.push(RAW);
        integers::encode(&mut errors, out);
    };
    if is_close {
        return shorter(alone, raw, out);
    }
    let (exponent, bits) = best_exponent(values);
    let scaled = |out: &mut Vec<u8>| encode_scaled(values, expected, exponent, out);
    match bits {
        ..DENSE_BITS => shorter(alone, scaled, out),
        _ => shorter(alone, |out| shorter(scaled, raw, out), out),
    }
}

/// Reverses [`encode_near`].
pub(super) fn decode_near(cursor: &mut Cursor<'_>, expected: &[f64]) -> Option<Vec<f64>> {
    let (mut errors, mut values) = (Vec::new(), Vec::new());
    match cursor.array()? {
        [AS_EXPECTED] => values.extend(expected.iter().map(|value| f64::from_bits(bits_of(*value)))),
        [ALONE] => decode(cursor, expected.len(), &mut values)?,
        [RAW] => {
            integers::decode(cursor, expected.len(), &mut errors)?;
            let value = |(expected, error): (&f64, i64)| f64::from_bits(bits_of(*expected).wrapping_add_signed(error));
            values.extend(expected.iter().zip(errors).map(value));
        }
        [exponent] => {
            let power = *POWERS.get(usize::from(exponent))?;
            integers::decode(cursor, expected.len(), &mut errors)?;
            let scaled =
                |(expected, error): (&f64, &i64)| to_float(scale_or_zero(*expected, power).wrapping_add(*error));
            with_cpu_features(
                #[inline(always)]
                || values.extend(expected.iter().zip(&errors).map(|pair| scaled(pair) / power)),
            );
            apply_patches(cursor, &mut values)?;
        }
    }
    Some(values)
}

/// The bits of an estimate. Those of a computed NaN depend on the processor, so one NaN stands for all.
fn bits_of(expected: f64) -> u64 {
    if expected.is_nan() {
        EXPECTED_NAN
    } else {
        expected.to_bits()
    }
}

/// Returns the length and the value of each of the `runs`, without a branch on each value.
fn collapse(values: &[f64], runs: usize) -> (Vec<i64>, Vec<f64>) {
    let (mut starts, mut run) = (vec![0; runs + 1], 1);
    if runs > 1 {
        for (index, pair) in values.windows(2).enumerate() {
            starts[run] = index + 1;
            run += usize::from(pair[0].to_bits() != pair[1].to_bits());
        }
    }
    starts[runs] = values.len();
    starts
        .windows(2)
        .map(|run| ((run[1] - run[0]) as i64, values[run[0]]))
        .unzip()
}

/// Appends the shorter of two encodings.
fn shorter(first: impl FnOnce(&mut Vec<u8>), second: impl FnOnce(&mut Vec<u8>), out: &mut Vec<u8>) {
    let start = out.len();
    first(out);
    let middle = out.len();
    second(out);
    match middle - start <= out.len() - middle {
        true => out.truncate(middle),
        false => drop(out.drain(start..middle)),
    }
}

fn encode_values(values: &[f64], out: &mut Vec<u8>) {
    let raw = |out: &mut Vec<u8>| {
        out.push(RAW);
        integers::encode(
            &mut Vec::from_iter(values.iter().map(|value| value.to_bits() as i64)),
            out,
        );
    };
    match best_exponent(values) {
        (exponent, ..DENSE_BITS) => encode_scaled(values, &[], exponent, out),
        (exponent, _) => shorter(raw, |out| encode_scaled(values, &[], exponent, out), out),
    }
}

/// Returns the exponent that needs the fewest bits for a sample of the values, and those bits per value.
fn best_exponent(values: &[f64]) -> (u8, u32) {
    let spans = values.chunks(values.len().div_ceil(SAMPLED_VALUES) | 1);
    let sample = Vec::from_iter(spans.filter_map(|span| span.iter().copied().find(|value| value.is_normal())));
    let width = |number: i64| 64 - zigzag(number).leading_zeros();
    let mut best = (u32::MAX, 0);
    for (exponent, power) in (0..).zip(POWERS) {
        let (mut bits, mut may_improve) = (0, false);
        for &value in &sample {
            let error = width(correction(value, power));
            may_improve |= fits(value, power) && error > 3;
            bits += match fits(value, power) {
                true => width(scale(value, power)) + error + error.min(2),
                false => 72,
            };
        }
        best = best.min((bits, exponent));
        if !may_improve {
            break;
        }
    }
    (best.1, best.0 / sample.len().max(1) as u32)
}

/// Stores each scaled value less the scaled value that is `expected`, if there is one.
fn encode_scaled(values: &[f64], expected: &[f64], exponent: u8, out: &mut Vec<u8>) {
    let power = POWERS[usize::from(exponent)];
    let (mut scaled, mut corrections) = (vec![0; values.len()], vec![0; values.len()]);
    let (all_fit, inexact) = with_cpu_features(
        #[inline(always)]
        || {
            let (mut misfits, mut inexact) = (0, 0);
            for ((&value, scaled), error) in values.iter().zip(&mut scaled).zip(&mut corrections) {
                *scaled = scale(value, power);
                *error = if fits(value, power) {
                    correction(value, power)
                } else {
                    0
                };
                misfits += usize::from(!fits(value, power));
                inexact += usize::from(*error != 0);
            }
            (misfits == 0, inexact)
        },
    );
    let mut exceptions = Patches::default();
    if !all_fit {
        // An exception repeats its neighbour's integer, which keeps the differences small.
        let mut previous = values
            .iter()
            .find(|value| fits(**value, power))
            .map_or(0, |value| scale(*value, power));
        for (position, (value, scaled)) in (0..).zip(values.iter().zip(&mut scaled)) {
            if !fits(*value, power) {
                *scaled = previous;
                exceptions.extend([(position, value.to_bits() as i64)]);
            }
            previous = *scaled;
        }
    }
    for (scaled, expected) in scaled.iter_mut().zip(expected) {
        *scaled -= scale_or_zero(*expected, power);
    }
    out.push(exponent);
    integers::encode(&mut scaled, out);
    let corrections = match inexact {
        0 => Patches::default(),
        _ if 2 * inexact > values.len() => (Vec::new(), corrections),
        _ => (0..).zip(corrections).filter(|(_, error)| *error != 0).unzip(),
    };
    for (mut positions, mut numbers) in [corrections, exceptions] {
        put_uvarint(out, numbers.len() as u64);
        if numbers.len() < values.len() {
            integers::encode(&mut positions, out);
        }
        integers::encode(&mut numbers, out);
    }
}

/// Positions in a list of values, and a number for each. The positions are not stored if every value has a number.
type Patches = (Vec<i64>, Vec<i64>);

/// Reads `count` floats and appends them to `out`. Returns `None` if the bytes are invalid.
pub(super) fn decode(cursor: &mut Cursor<'_>, count: usize, out: &mut Vec<f64>) -> Option<()> {
    let runs = cursor.count(count)?;
    if runs == 0 {
        return decode_values(cursor, count, out);
    }
    let (mut lengths, mut values, end) = (Vec::new(), Vec::new(), out.len() + count);
    integers::decode(cursor, runs - 1, &mut lengths)?;
    decode_values(cursor, runs, &mut values)?;
    out.reserve(count);
    for (length, value) in lengths.into_iter().zip(&values) {
        let length = usize::try_from(length)
            .ok()
            .filter(|length| *length < end - out.len())?;
        out.resize(out.len() + length, *value);
    }
    out.resize(end, values[runs - 1]);
    Some(())
}

/// Moves the cursor past `count` floats.
pub(super) fn skip(cursor: &mut Cursor<'_>, mut count: usize) -> Option<()> {
    if let runs @ 1.. = cursor.count(count)? {
        integers::skip(cursor, runs - 1)?;
        count = runs;
    }
    let [exponent] = cursor.array()?;
    skip_values(cursor, exponent, count)
}

/// Moves the cursor past `count` floats from [`encode_near`].
pub(super) fn skip_near(cursor: &mut Cursor<'_>, count: usize) -> Option<()> {
    match cursor.array()? {
        [AS_EXPECTED] => Some(()),
        [ALONE] => skip(cursor, count),
        [exponent] => skip_values(cursor, exponent, count),
    }
}

fn skip_values(cursor: &mut Cursor<'_>, exponent: u8, count: usize) -> Option<()> {
    let patch_lists = if exponent == RAW { 0 } else { 2 };
    integers::skip(cursor, count)?;
    for _ in 0..patch_lists {
        let patches = cursor.count(count)?;
        if patches < count {
            integers::skip(cursor, patches)?;
        }
        integers::skip(cursor, patches)?;
    }
    Some(())
}

fn decode_values(cursor: &mut Cursor<'_>, count: usize, out: &mut Vec<f64>) -> Option<()> {
    let start = out.len();
    match cursor.array()? {
        [RAW] => return integers::decode_as(cursor, count, out, |bits| f64::from_bits(bits as u64)),
        [0] => integers::decode_as(cursor, count, out, to_float)?,
        [exponent] => {
            let power = *POWERS.get(usize::from(exponent))?;
            integers::decode_as(cursor, count, out, move |scaled| to_float(scaled) / power)?;
        }
    }
    apply_patches(cursor, &mut out[start..])
}

/// Reads the corrections and the exceptions.
fn apply_patches(cursor: &mut Cursor<'_>, values: &mut [f64]) -> Option<()> {
    patch(cursor, values, u64::wrapping_add_signed)?;
    patch(cursor, values, |_, bits| bits as u64)
}

fn patch(cursor: &mut Cursor<'_>, values: &mut [f64], combine: impl Fn(u64, i64) -> u64) -> Option<()> {
    let (count, (mut positions, mut numbers)) = (cursor.count(values.len())?, Patches::default());
    let apply = |value: &mut f64, number| *value = f64::from_bits(combine(value.to_bits(), number));
    if count == values.len() {
        integers::decode(cursor, count, &mut numbers)?;
        values
            .iter_mut()
            .zip(numbers)
            .for_each(|(value, number)| apply(value, number));
        return Some(());
    }
    integers::decode(cursor, count, &mut positions)?;
    integers::decode(cursor, count, &mut numbers)?;
    for (position, number) in positions.into_iter().zip(numbers) {
        apply(values.get_mut(usize::try_from(position).ok()?)?, number);
    }
    Some(())
}
