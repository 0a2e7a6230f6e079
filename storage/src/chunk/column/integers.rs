//! Encodes a list of integers whose length the reader knows: differences, a common base and divisor, and bit packing.
//!
//! All arithmetic wraps, so every list can be encoded and no input makes the decoder panic.

#[cfg(target_arch = "x86_64")]
mod avx2;

use crate::cursor::{Cursor, put_uvarint, put_varint, zigzag};
use model::cpu::with_cpu_features;

/// Number of integers that share a bit width.
const GROUP: usize = 32;

/// The widest integer that one unaligned load covers at any bit offset. Wider groups use 64 bits.
const LOAD_BITS: u32 = 56;

/// Header flag: the packed integers are zigzag-encoded.
const SIGNED: u8 = 4;

/// Approximate number of groups from which the best order of differences is estimated.
const SAMPLED_GROUPS: usize = 8;

/// The bytes of the widest group, and room for a load at its last byte.
type Window = [u8; 8 * GROUP + 8];

/// Appends `numbers` to `out`. They are overwritten.
pub(super) fn encode(numbers: &mut [i64], out: &mut Vec<u8>) {
    match numbers {
        [] => {}
        [only] => put_varint(out, *only),
        _ => with_cpu_features(
            #[inline(always)]
            || encode_many(numbers, out),
        ),
    }
}

#[inline(always)]
fn encode_many(mut numbers: &mut [i64], out: &mut Vec<u8>) {
    let (order, header) = (best_order(numbers), out.len());
    out.push(order);
    for _ in 0..order {
        put_varint(out, numbers[0]);
        numbers = differences(numbers);
    }
    let mut base = typical(numbers);
    numbers
        .iter_mut()
        .for_each(|number| *number = number.wrapping_sub(base));
    let divisor = common_divisor(numbers);
    put_uvarint(out, divisor as u64);
    if divisor == 0 {
        return put_varint(out, base);
    }
    if divisor > 1 {
        let exact = ExactDivisor::new(divisor as u64);
        numbers.iter_mut().for_each(|number| *number = exact.divide(*number));
    }
    let least = numbers.iter().fold(0, |least, number| least.min(*number));
    if total_width(numbers, zigzag) < total_width(numbers, |number| number.wrapping_sub(least) as u64) {
        out[header] |= SIGNED;
        numbers.iter_mut().for_each(|number| *number = zigzag(*number) as i64);
    } else {
        base = base.wrapping_add(least.wrapping_mul(divisor));
        numbers
            .iter_mut()
            .for_each(|number| *number = number.wrapping_sub(least));
    }
    put_varint(out, base);
    let widths = out.len();
    out.resize(widths + numbers.len().div_ceil(GROUP), 0);
    let mut window: Window = [0; _];
    for (index, group) in numbers.chunks(GROUP).enumerate() {
        let width = width(group, |number| number as u64);
        out[widths + index] = width as u8;
        pack(group, width as usize, &mut window, out);
    }
}

#[inline(always)]
fn differences(numbers: &mut [i64]) -> &mut [i64] {
    let count = numbers.len() - 1;
    for index in 0..count {
        numbers[index] = numbers[index + 1].wrapping_sub(numbers[index]);
    }
    &mut numbers[..count]
}

/// Estimates how often to take differences for the narrowest integers.
#[inline(always)]
fn best_order(numbers: &[i64]) -> u8 {
    const SPAN: usize = GROUP + 2;
    if numbers.len() < 4 {
        return 1;
    }
    let (mut buffer, mut len) = ([0; 2 * SAMPLED_GROUPS * SPAN], 0);
    for span in numbers
        .chunks(SPAN)
        .step_by((numbers.len() / SPAN / SAMPLED_GROUPS).max(1))
    {
        buffer[len..len + span.len()].copy_from_slice(span);
        len += span.len();
    }
    let (mut sample, mut best) = (&mut buffer[..len], (usize::MAX, 0));
    for order in 0..3 {
        let (base, mut bits) = (typical(sample), 8 * usize::from(order));
        for span in sample.chunks(SPAN) {
            // The last differences of a span reach into the next one, which need not be its neighbour.
            let group = &span[..span.len().min(GROUP)];
            bits += group.len() * width(group, |number| zigzag(number.wrapping_sub(base))) as usize;
        }
        best = best.min((bits, order));
        sample = differences(sample);
    }
    best.1
}

/// Roughly the median of a few evenly spaced numbers.
fn typical(numbers: &[i64]) -> i64 {
    let sample: [i64; 9] = std::array::from_fn(|index| numbers[(2 * index + 1) * numbers.len() / 18]);
    let median = |[a, b, c]: [i64; 3]| a.min(b).max(a.max(b).min(c));
    median([0, 1, 2].map(|first| median([sample[first], sample[first + 3], sample[first + 6]])))
}

/// Divides multiples of a number by a multiplication, which is many times faster than the division instruction.
struct ExactDivisor {
    shift: u32,
    /// The inverse of the odd factor, modulo 2^64.
    inverse: u64,
    quotient_max: u64,
}

impl ExactDivisor {
    fn new(divisor: u64) -> Self {
        let shift = divisor.trailing_zeros();
        let odd = divisor >> shift;
        // An odd number is its own inverse in three bits, and each Newton step doubles that.
        let inverse = (0..5).fold(odd, |inverse, _| {
            inverse.wrapping_mul(2u64.wrapping_sub(odd.wrapping_mul(inverse)))
        });
        Self {
            shift,
            inverse,
            quotient_max: u64::MAX / divisor,
        }
    }

    #[inline(always)]
    fn divides(&self, number: u64) -> bool {
        number.wrapping_mul(self.inverse).rotate_right(self.shift) <= self.quotient_max
    }

    #[inline(always)]
    fn divide(&self, multiple: i64) -> i64 {
        (multiple >> self.shift).wrapping_mul(self.inverse as i64)
    }
}

/// The greatest common divisor; 0 if all numbers are 0.
#[inline(always)]
fn common_divisor(numbers: &[i64]) -> i64 {
    if numbers.iter().fold(0, |bits, number| bits | number) == 0 {
        return 0;
    }
    let mut rest = numbers.iter().map(|number| number.unsigned_abs());
    let mut divisor = rest.find(|number| *number != 0).unwrap_or(1);
    while divisor > 1 {
        let exact = ExactDivisor::new(divisor);
        let Some(mut larger) = rest.find(|number| !exact.divides(*number)) else {
            break;
        };
        while divisor != 0 {
            (larger, divisor) = (divisor, larger % divisor);
        }
        divisor = larger;
    }
    i64::try_from(divisor).unwrap_or(1)
}

#[inline(always)]
fn width(group: &[i64], unsigned: impl Fn(i64) -> u64) -> u32 {
    let width = 64
        - group
            .iter()
            .fold(0, |bits, number| bits | unsigned(*number))
            .leading_zeros();
    if width > LOAD_BITS { 64 } else { width }
}

/// The sum of the widths of a sample of the groups.
#[inline(always)]
fn total_width(numbers: &[i64], unsigned: impl Fn(i64) -> u64) -> u32 {
    let mut total = 0;
    for group in numbers
        .chunks(GROUP)
        .step_by(1 + numbers.len() / (4 * SAMPLED_GROUPS * GROUP))
    {
        total += width(group, &unsigned);
    }
    total
}

#[inline(always)]
fn pack(group: &[i64], width: usize, window: &mut Window, out: &mut Vec<u8>) {
    match width {
        0 => {}
        64 => out.extend(group.iter().flat_map(|number| number.to_le_bytes())),
        _ => {
            let (mut word, mut bit) = (0u64, 0);
            let mut put = |number: i64, width: usize| {
                word |= (number as u64) << (bit % 8);
                window[bit / 8 % 256..][..8].copy_from_slice(&word.to_le_bytes());
                word >>= (bit % 8 + width) & !7;
                bit += width;
            };
            let (fours, rest) = if 4 * width <= LOAD_BITS as usize {
                group.as_chunks()
            } else {
                (&[][..], group)
            };
            for [a, b, c, d] in fours {
                put((a | b << width) | (c | d << width) << (2 * width), 4 * width);
            }
            rest.iter().for_each(|number| put(*number, width));
            out.extend_from_slice(&window[..bit.div_ceil(8)]);
        }
    }
}

/// The header of a list of at least two integers, and the state of decoding it.
#[derive(Debug, Clone, PartialEq)]
struct Decoder {
    /// How often differences were taken.
    order: usize,
    is_signed: bool,
    divisor: i64,
    base: i64,
    /// The last difference and the last integer.
    sums: [i64; 2],
}

impl Decoder {
    /// Reads the header. Also returns the width of each group, or none if all are 0.
    #[inline(always)]
    fn parse<'a>(cursor: &mut Cursor<'a>, count: usize) -> Option<(Self, &'a [u8])> {
        let [header] = cursor.array()?;
        let order = Some(usize::from(header & !SIGNED)).filter(|order| *order <= 2)?;
        let mut sums = [0i64; 2];
        for _ in 0..order {
            let step = cursor.varint()?;
            sums = [step, sums[1].wrapping_add(step)];
        }
        let (divisor, base) = (cursor.uvarint()? as i64, cursor.varint()?);
        let widths = cursor.take(if divisor == 0 {
            0
        } else {
            (count - order).div_ceil(GROUP)
        })?;
        Some((
            Self {
                order,
                is_signed: header & SIGNED != 0,
                divisor,
                base,
                sums,
            },
            widths,
        ))
    }

    /// Decodes the next group, whose integers have `width` bits.
    #[inline(never)]
    fn decode(&mut self, window: &Window, width: usize, group: &mut [i64; GROUP]) {
        let mask = u64::MAX.unbounded_shr(64 - width as u32);
        for (index, number) in group.iter_mut().enumerate() {
            let bit = index * width;
            let packed = u64::from_le_bytes(window[bit / 8 % 256..].as_chunks().0[0]) >> (bit % 8) & mask;
            let unpacked = if self.is_signed {
                (packed >> 1) as i64 ^ -(packed as i64 & 1)
            } else {
                packed as i64
            };
            *number = unpacked.wrapping_mul(self.divisor).wrapping_add(self.base);
        }
        for sum in &mut self.sums[2 - self.order..] {
            for number in &mut *group {
                *sum = sum.wrapping_add(*number);
                *number = *sum;
            }
        }
    }
}

/// Whether the header alone shows that `count` integers ascend, because they are evenly spaced.
pub(super) fn is_evenly_ascending(mut cursor: Cursor<'_>, count: usize) -> bool {
    count >= 2
        && Decoder::parse(&mut cursor, count).is_some_and(
            |(
                Decoder {
                    order,
                    divisor,
                    base,
                    sums,
                    ..
                },
                _,
            )| {
                let end = base
                    .checked_mul(count as i64)
                    .and_then(|span| sums[1].checked_add(span));
                (order, divisor) == (1, 0) && base > 0 && end.is_some()
            },
        )
}

/// Reads `count` integers and appends them to `out`. Returns `None` if the bytes are invalid.
pub(super) fn decode(cursor: &mut Cursor<'_>, count: usize, out: &mut Vec<i64>) -> Option<()> {
    decode_as(cursor, count, out, |number| number)
}

/// Moves the cursor past `count` integers.
pub(super) fn skip(cursor: &mut Cursor<'_>, count: usize) -> Option<()> {
    if count < 2 {
        return (0..count).try_for_each(|_| cursor.varint().map(drop));
    }
    let (decoder, widths) = Decoder::parse(cursor, count)?;
    let count = count - decoder.order;
    let bytes = |(index, width): (usize, &u8)| (GROUP.min(count - index * GROUP) * usize::from(*width)).div_ceil(8);
    cursor.take(widths.iter().enumerate().map(bytes).sum()).map(drop)
}

/// Like [`decode`], and converts each integer.
#[inline(always)]
pub(super) fn decode_as<T: Copy>(
    cursor: &mut Cursor<'_>,
    count: usize,
    out: &mut Vec<T>,
    convert: impl Fn(i64) -> T,
) -> Option<()> {
    if count < 2 {
        if count == 1 {
            out.push(convert(cursor.varint()?));
        }
        return Some(());
    }
    let (mut decoder, widths) = Decoder::parse(cursor, count)?;
    out.reserve(count + GROUP);
    let ([step, last], count) = (decoder.sums, count - decoder.order);
    out.extend(
        [last.wrapping_sub(step), last][2 - decoder.order..]
            .iter()
            .copied()
            .map(&convert),
    );
    with_cpu_features(
        #[inline(always)]
        move || {
            let ramp: [i64; GROUP] = std::array::from_fn(|index| decoder.base.wrapping_mul(index as i64 + 1));
            let (mut group, mut padded) = ([0; GROUP], [0; _]);
            for index in 0..count.div_ceil(GROUP) {
                let len = GROUP.min(count - index * GROUP);
                let width = widths.get(index).copied().unwrap_or(0).into();
                if width == 0 && decoder.order == 1 {
                    let last = &mut decoder.sums[1];
                    append(out, &ramp, len, |offset| convert(last.wrapping_add(offset)));
                    *last = last.wrapping_add(ramp[GROUP - 1]);
                    continue;
                }
                let window = take_window(cursor, width, len, &mut padded)?;
                #[cfg(target_arch = "x86_64")]
                if avx2::decode(&mut decoder, window, width, &mut group) {
                    append(out, &group, len, &convert);
                    continue;
                }
                decoder.decode(window, width, &mut group);
                append(out, &group, len, &convert);
            }
            Some(())
        },
    )
}

/// Appends the first `len` numbers. Converting and copying the whole group has a fixed length, which vectorises.
#[inline(always)]
fn append<T: Copy>(out: &mut Vec<T>, group: &[i64; GROUP], len: usize, convert: impl Fn(i64) -> T) {
    let (end, mut converted) = (out.len() + len, [convert(0); GROUP]);
    for (slot, number) in converted.iter_mut().zip(group) {
        *slot = convert(*number);
    }
    out.extend_from_slice(&converted);
    out.truncate(end);
}

/// Consumes `len` integers of `width` bits. Returns their bytes, followed by arbitrary ones.
#[inline(always)]
fn take_window<'a, 'b: 'a>(
    cursor: &mut Cursor<'b>,
    width: usize,
    len: usize,
    padded: &'a mut Window,
) -> Option<&'a Window> {
    if width > LOAD_BITS as usize && width != 64 {
        return None;
    }
    let mut ahead = *cursor;
    let bytes = cursor.take((len * width).div_ceil(8))?;
    if let Some(window) = ahead.take(size_of::<Window>()) {
        return window.first_chunk();
    }
    padded[..bytes.len()].copy_from_slice(bytes);
    Some(padded)
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;

    #[test]
    fn the_vector_decoder_equals_the_portable_one() {
        let window: Window = std::array::from_fn(|index| (index * index * 167 + index / 3) as u8);
        for (width, order) in (0..=28).flat_map(|width| (0..3).map(move |order| (width, order))) {
            for (is_signed, divisor) in [(false, 1), (true, 1), (false, i32::MAX.into()), (true, 1000)] {
                let mut portable = (
                    Decoder {
                        order,
                        is_signed,
                        divisor,
                        base: i64::MAX / 7,
                        sums: [-5, 1 << 50],
                    },
                    [0; GROUP],
                );
                let mut vector = portable.clone();
                portable.0.decode(&window, width, &mut portable.1);
                match avx2::decode(&mut vector.0, &window, width, &mut vector.1) {
                    true => assert_eq!(vector, portable, "{width} bits"),
                    false => assert!(!std::is_x86_feature_detected!("avx2")),
                }
            }
        }
    }
}
