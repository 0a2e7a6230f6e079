//! Encodes a list of integers whose length the reader knows: differences, a common base and divisor, and bit packing.
//!
//! All arithmetic wraps, so every list can be encoded and no input makes the decoder panic.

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
        numbers.iter_mut().for_each(|number| *number /= divisor);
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

/// The greatest common divisor; 0 if all numbers are 0.
#[inline(always)]
fn common_divisor(numbers: &[i64]) -> i64 {
    if numbers.iter().fold(0, |bits, number| bits | number) == 0 {
        return 0;
    }
    let mut divisor = 0;
    for number in numbers.iter().filter(|number| **number != 0) {
        let mut larger = number.unsigned_abs();
        while divisor != 0 {
            (larger, divisor) = (divisor, larger % divisor);
        }
        divisor = larger;
        if divisor == 1 {
            break;
        }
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

/// Reads `count` integers and appends them to `out`. Returns `None` if the bytes are invalid.
pub(super) fn decode(cursor: &mut Cursor<'_>, count: usize, out: &mut Vec<i64>) -> Option<()> {
    decode_as(cursor, count, out, |number| number)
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
    let [header] = cursor.array()?;
    let order = usize::from(header & !SIGNED);
    if order > 2 {
        return None;
    }
    out.reserve(count + GROUP);
    let (mut last, mut step) = (0i64, 0);
    for _ in 0..order {
        step = cursor.varint()?;
        last = last.wrapping_add(step);
        out.push(convert(last));
    }
    let (divisor, base, count) = (cursor.uvarint()? as i64, cursor.varint()?, count - order);
    let widths = cursor.take(if divisor == 0 { 0 } else { count.div_ceil(GROUP) })?;
    with_cpu_features(
        #[inline(always)]
        move || {
            let ramp: [i64; GROUP] = std::array::from_fn(|index| base.wrapping_mul(index as i64 + 1));
            let mut group = [0; GROUP];
            for index in 0..count.div_ceil(GROUP) {
                let (len, width) = (
                    GROUP.min(count - index * GROUP),
                    widths.get(index).copied().unwrap_or(0),
                );
                if width == 0 && order == 1 {
                    append(out, &ramp, len, |offset| convert(last.wrapping_add(offset)));
                    last = last.wrapping_add(ramp[GROUP - 1]);
                    continue;
                }
                unpack(cursor, width.into(), len, &mut group)?;
                if header & SIGNED != 0 {
                    group
                        .iter_mut()
                        .for_each(|number| *number = (*number as u64 >> 1) as i64 ^ -(*number & 1));
                }
                if divisor > 1 {
                    group
                        .iter_mut()
                        .for_each(|number| *number = number.wrapping_mul(divisor));
                }
                group.iter_mut().for_each(|number| *number = number.wrapping_add(base));
                if order == 2 {
                    accumulate(&mut group, &mut step);
                }
                if order > 0 {
                    accumulate(&mut group, &mut last);
                }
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

#[inline(always)]
fn accumulate(group: &mut [i64; GROUP], sum: &mut i64) {
    for number in group {
        *sum = sum.wrapping_add(*number);
        *number = *sum;
    }
}

/// Reads `len` integers of `width` bits. The rest of `group` gets arbitrary values.
#[inline(always)]
fn unpack(cursor: &mut Cursor<'_>, width: usize, len: usize, group: &mut [i64; GROUP]) -> Option<()> {
    if width > LOAD_BITS as usize && width != 64 {
        return None;
    }
    let mut ahead = *cursor;
    let bytes = cursor.take((len * width).div_ceil(8))?;
    let mut padded: Window;
    let window: &Window = match ahead.take(size_of::<Window>()).and_then(<[u8]>::first_chunk) {
        Some(window) => window,
        None => {
            padded = [0; _];
            padded[..bytes.len()].copy_from_slice(bytes);
            &padded
        }
    };
    let mask = u64::MAX.unbounded_shr(64 - width as u32);
    if width <= 16 {
        // One load covers four integers, which are then shifted in parallel.
        let shifts = [0, 1, 2, 3].map(|lane| lane * width as u64);
        for (index, four) in group.as_chunks_mut::<4>().0.iter_mut().enumerate() {
            let bit = 4 * index * width;
            let word = u64::from_le_bytes(*window[bit / 8..].first_chunk()?) >> (bit % 8);
            for (number, shift) in four.iter_mut().zip(&shifts) {
                *number = (word >> shift & mask) as i64;
            }
        }
        return Some(());
    }
    // Eight integers end on a byte boundary, so each eighth one has the same shift.
    for lane in 0..8 {
        let (byte, shift) = (lane * width / 8, lane * width % 8);
        for row in 0..GROUP / 8 {
            let word = u64::from_le_bytes(*window[(byte + row * width) % 256..].first_chunk()?);
            group[8 * row + lane] = (word >> shift & mask) as i64;
        }
    }
    Some(())
}
