//! Decodes whole XOR chunks into columns. This is the hottest path of a query.
//!
//! The chunk is copied into a fixed-size page and read by bit position, eight bytes at a time. Every position maps into
//! the page, so the loop needs almost no checks. Corrupt or unusual chunks fall back to [`XorReader`], which reports
//! the exact error. A run of samples with unchanged interval and value (two zero bits each) is decoded at once.
//! Jittered timestamps are decoded without a branch on each interval.

use super::{
    ChunkError,
    bits::from_asymmetric,
    xor_reader::{HEADER_BYTES, XorReader},
};
use crate::cursor::Cursor;
use model::{
    cpu::with_cpu_features,
    sample::SampleBuffer,
    time::{TimeRange, Timestamp},
};
use std::cell::RefCell;

/// Page size in bytes; a power of two, so that masking maps any position into the page. Most chunks fit in one page.
const PAGE_BYTES: usize = 1024;

/// Maximum size of a sample in bits: a delta of deltas (4 + 64) and a value with a new window (13 + 64).
const SAMPLE_BITS_MAX: usize = 145;

/// The bit position before which a sample must start to be sure of ending within the page.
const PAGE_BITS: usize = PAGE_BYTES * 8 - SAMPLE_BITS_MAX;

/// Number of valid bits in an eight-byte load at any bit offset.
const WINDOW_BITS: u32 = 57;

/// Limits on time deltas (below 2^`DELTA_BITS`) and timestamps (up to `TIME_MAX`) that rule out overflow. Within them,
/// positive deltas imply increasing timestamps.
const DELTA_BITS: u32 = 40;
const TIME_MAX: u64 = 1 << 62;

/// Number of consecutive samples with equal intervals below which a run counts as short. Short runs indicate that the
/// timestamps jitter.
const SHORT_RUN: usize = 8;

/// Number of samples with jittering timestamps that are decoded at a time before they are validated and compared with
/// the end of the requested range.
const BATCH: usize = 32;

/// A page of chunk data, padded so that nine bytes can be loaded at any offset.
type Page = [u8; PAGE_BYTES + 9];

thread_local! {
    /// The per-thread page. Bytes past the end of a chunk are left over from earlier chunks. Reading into them is
    /// detected by the final position, and triggers the fallback decoder.
    static PAGE: RefCell<Page> = const { RefCell::new([0; PAGE_BYTES + 9]) };
}

/// Decodes the chunk's samples in `range`. Fails if timestamps do not increase.
pub(super) fn decode(chunk: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
    let before = out.timestamps.len();
    if decode_fast(chunk, range, out).is_some() {
        return Ok(());
    }
    truncate_floats(out, before);
    let outcome = decode_slowly(chunk, range, out);
    if outcome.is_err() {
        truncate_floats(out, before);
    }
    outcome
}

/// Truncates the floats to `count`, and resizes the start timestamps to match if there are any.
fn truncate_floats(out: &mut SampleBuffer, count: usize) {
    out.timestamps.truncate(count);
    out.values.truncate(count);
    if !out.starts.is_empty() {
        out.starts.resize(count, 0);
    }
}

/// The fallback for unusual or corrupt chunks: decodes sample by sample.
#[cold]
fn decode_slowly(chunk: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
    let (mut reader, mut last) = (XorReader::new(chunk)?, None);
    while let Some((at, value)) = reader.next()? {
        if last.is_some_and(|last| at <= last) {
            return Err(ChunkError::Order);
        }
        last = Some(at);
        if at > range.max {
            break;
        }
        if at >= range.min {
            out.push_float(at, value);
        }
    }
    Ok(())
}

/// The fast path. Returns `None` if the chunk needs the fallback decoder.
fn decode_fast(chunk: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Option<()> {
    let (count, body) = chunk.split_first_chunk::<HEADER_BYTES>()?;
    // A sample takes at least two bits. Cap the count so that a corrupt header cannot cause a huge allocation.
    let count = usize::from(u16::from_be_bytes(*count)).min(body.len() * 4);
    if count < 2 {
        return None;
    }
    let mut cursor = Cursor::new(body);
    let state = State {
        at: cursor.varint()?,
        value: cursor.be64()?,
        delta: cursor.uvarint()?,
        position: 8 * (body.len() - cursor.remaining()),
        unused: 0,
        trailing: 0,
    };
    if state.at.unsigned_abs() > TIME_MAX || !state.has_safe_delta() {
        return None;
    }
    let before = out.timestamps.len();
    out.timestamps.resize(before + count, 0);
    out.values.resize(before + count, 0.0);
    let columns = (&mut out.timestamps[before..], &mut out.values[before..]);
    let taken = PAGE.with_borrow_mut(|page| decode_into(state, body, page, columns, range.max))?;
    truncate_floats(out, before + taken);
    // Drop samples before the range afterwards, which is cheaper than a check per sample.
    let old = out.timestamps[before..].partition_point(|&at| at < range.min);
    if old > 0 {
        out.timestamps.drain(before..before + old);
        out.values.drain(before..before + old);
        truncate_floats(out, before + taken - old);
    }
    Some(())
}

/// The decoder state. Passed by value so that the loops keep it in registers.
#[derive(Clone, Copy)]
struct State {
    /// Bit position in the page.
    position: usize,
    at: Timestamp,
    delta: u64,
    value: u64,
    /// Number of value bits outside the XOR window, and how many of those are trailing.
    unused: u32,
    trailing: u32,
}

impl State {
    /// Returns whether the time between samples is positive and small enough to rule out overflow.
    #[inline(always)]
    fn has_safe_delta(&self) -> bool {
        self.delta.wrapping_sub(1) >> DELTA_BITS == 0
    }

    /// Applies an XOR whose significant bits are left-aligned in `bits`, and advances past them.
    #[inline(always)]
    fn with_bits(mut self, bits: u64) -> Self {
        self.value ^= bits >> self.unused << self.trailing;
        self.position += 64 - self.unused as usize;
        self
    }
}

/// The output slices for timestamps and values.
type Columns<'c> = (&'c mut [Timestamp], &'c mut [f64]);

/// Decodes all samples up to the timestamp `newest` and returns their count. `state` holds the first sample and the
/// delta to the second.
fn decode_into(
    mut state: State,
    body: &[u8],
    page: &mut Page,
    (timestamps, values): Columns<'_>,
    newest: Timestamp,
) -> Option<usize> {
    if state.at > newest {
        return Some(0);
    }
    (timestamps[0], values[0]) = (state.at, f64::from_bits(state.value));
    let (mut taken, mut begin) = (1, 0);
    loop {
        // Positions are relative to the start of the page.
        begin += state.position / 8;
        state.position %= 8;
        let rest = body.get(begin..).unwrap_or(&[]);
        let copied = rest.len().min(PAGE_BYTES);
        page[..copied].copy_from_slice(&rest[..copied]);
        if taken == 1 {
            // The second sample's delta has already been read.
            state = any_value(state, page)?;
            state.at = state.at.wrapping_add(state.delta as i64);
            if state.at > newest {
                return (begin * 8 + state.position <= body.len() * 8).then_some(taken);
            }
            (timestamps[1], values[1]) = (state.at, f64::from_bits(state.value));
            taken = 2;
        }
        let slots = (&mut timestamps[taken..], &mut values[taken..]);
        let (left, over);
        (state, left, over) = with_cpu_features(
            #[inline(always)]
            || match copied == PAGE_BYTES {
                true => decode_page::<false>(state, page, slots, newest),
                false => decode_page::<true>(state, page, slots, newest),
            },
        )?;
        taken = timestamps.len() - left;
        // Stale bytes past the end of the data also decode as samples, so check for an overrun.
        if begin * 8 + state.position > body.len() * 8 {
            return None;
        }
        if over || left == 0 {
            return Some(taken);
        }
    }
}

/// Decodes until the output is full, a sample is newer than `newest`, or (unless `LAST`) the page is nearly exhausted.
/// Returns the state, the number of unused output slots, and whether `newest` was passed.
#[inline(always)]
fn decode_page<const LAST: bool>(
    begin: State,
    page: &Page,
    (timestamps, values): Columns<'_>,
    newest: Timestamp,
) -> Option<(State, usize, bool)> {
    let (mut state, mut taken, mut short_runs) = (begin, 0, 0);
    let total = timestamps.len();
    loop {
        // Count how many more samples at the current time delta would not be later than `newest`. Those need no
        // individual range check.
        let left = total - taken;
        let room = match state.at.wrapping_add(left as i64 * state.delta as i64) <= newest {
            true => left,
            false => ((newest - state.at) as u64 / state.delta) as usize,
        };
        let (mut next, even);
        (state, next, even) = decode_even::<LAST>(state, page, &mut values[taken..taken + room])?;
        for time in &mut timestamps[taken..taken + even] {
            state.at += state.delta as i64;
            *time = state.at;
        }
        taken += even;
        if taken == total || (!LAST && state.position >= PAGE_BITS) {
            return Some((state, total - taken, false));
        }
        // Short runs mean that the timestamps jitter, and that a branch on them would be mispredicted.
        short_runs = if even < SHORT_RUN { short_runs + 1 } else { 0 };
        loop {
            while short_runs > 1 && (LAST || state.position < PAGE_BITS - BATCH * SAMPLE_BITS_MAX) {
                let end = total.min(taken + BATCH);
                let columns = (&mut timestamps[taken..end], &mut values[taken..end]);
                let (count, has_jitter);
                (state, count, has_jitter) = decode_jittered(state, page, columns)?;
                if state.at > newest {
                    taken += timestamps[taken..taken + count].partition_point(|&at| at <= newest);
                    return Some((state, total - taken, true));
                }
                taken += count;
                if taken == total {
                    return Some((state, 0, false));
                }
                next = window(page, state.position);
                if taken < end || !has_jitter {
                    break;
                }
            }
            state = any_sample(state, page, next)?;
            state.at += state.delta as i64;
            if state.at > newest {
                return Some((state, total - taken, true));
            }
            (timestamps[taken], values[taken]) = (state.at, f64::from_bits(state.value));
            taken += 1;
            if taken == total || (!LAST && state.position >= PAGE_BITS) {
                return Some((state, total - taken, false));
            }
            next = window(page, state.position);
            if next >> 63 == 0 {
                break;
            }
        }
    }
}

/// Decodes samples whose interval changes by at most eight seconds, without a branch on whether it does. Returns how
/// many, and whether any interval changed.
#[inline(always)]
fn decode_jittered(begin: State, page: &Page, (timestamps, values): Columns<'_>) -> Option<(State, usize, bool)> {
    let State {
        mut position,
        mut at,
        mut delta,
        mut value,
        mut unused,
        mut trailing,
    } = begin;
    let (mut count, mut changes, mut deltas) = (0, 0, 0);
    // `next` always holds at least 42 valid bits of the stream, starting at `position`.
    let mut next = window(page, position);
    for (time, slot) in timestamps.iter_mut().zip(values) {
        if next >> 62 == 0b11 {
            break;
        }
        let is_changed = (next as i64 >> 63) as u64;
        // Decode the 14-bit delta of deltas, which ranges from -8191 to 8192.
        let change = (((next << 2).wrapping_sub(1 << 50) as i64 >> 50) + 1) as u64 & is_changed;
        let extra = (is_changed & 15) as usize;
        let control = next << extra << 1;
        let mut value_bits = 1;
        if control >> 63 != 0 {
            value_bits = 2;
            if control >> 62 == 0b11 {
                unused = (control >> 51 & 63).wrapping_neg() as u32 & 63;
                trailing = unused.checked_sub((control >> 57 & 31) as u32)?;
                value_bits = 13;
            }
            let start = position + extra + 1 + value_bits;
            let bits = if unused >= 64 - WINDOW_BITS {
                window(page, start)
            } else {
                wide(page, start)
            };
            value ^= bits >> (unused & 63) << (trailing & 63);
            value_bits += 64 - unused as usize;
        }
        // Load the next bits before advancing by `extra`, and shift them instead. The load then does not wait for
        // `extra`, so the CPU can overlap the work on two samples.
        position += 1 + value_bits;
        next = window(page, position) << extra;
        position += extra;
        delta = delta.wrapping_add(change);
        at = at.wrapping_add(delta as i64);
        (changes, deltas) = (changes | change, deltas | delta.wrapping_sub(1));
        (*time, *slot) = (at, f64::from_bits(value));
        count += 1;
    }
    let state = State {
        position,
        at,
        delta,
        value,
        unused,
        trailing,
    };
    (deltas >> DELTA_BITS == 0).then_some((state, count, changes != 0))
}

/// Decodes values while the time between samples is unchanged, until `values` is full or the page ends. Returns the
/// state, the next bits of the stream and the number of values decoded.
#[inline(always)]
fn decode_even<const LAST: bool>(begin: State, page: &Page, values: &mut [f64]) -> Option<(State, u64, usize)> {
    // Destructure into locals: a struct that is passed on stays in memory, which would stall every sample.
    let State {
        mut position,
        mut value,
        mut unused,
        mut trailing,
        ..
    } = begin;
    let room = values.len();
    let mut slots = values.iter_mut();
    let mut next = 0;
    'page: while LAST || position < PAGE_BITS {
        next = window(page, position);
        // Values that reuse the previous XOR window are the most common change, so they get their own tight loop.
        let (is_whole, bits) = (unused >= 64 + 3 - WINDOW_BITS, 3 + 64 - unused as usize);
        while next >> 61 == 0b010 {
            let Some(slot) = slots.next() else { break 'page };
            let changed = if is_whole { next << 3 } else { wide(page, position + 3) };
            value ^= changed >> (unused & 63) << (trailing & 63);
            position += bits;
            *slot = f64::from_bits(value);
            if !LAST && position >= PAGE_BITS {
                break 'page;
            }
            next = window(page, position);
        }
        if next >> 61 == 0b011 {
            let Some(slot) = slots.next() else { break };
            let leading = (next >> 56 & 31) as u32;
            // A width of 64 is encoded as 0.
            unused = (next >> 50 & 63).wrapping_neg() as u32 & 63;
            trailing = unused.checked_sub(leading)?;
            value ^= wide(page, position + 14) >> unused << trailing;
            position += 14 + 64 - unused as usize;
            *slot = f64::from_bits(value);
        } else if next >> 62 == 0 {
            let same = (next.leading_zeros().min(WINDOW_BITS) as usize / 2).min(slots.len());
            if same == 0 {
                break;
            }
            let same_slots = slots.by_ref().take(same);
            same_slots.for_each(|slot| *slot = f64::from_bits(value));
            position += 2 * same;
        } else {
            break;
        }
    }
    let state = State {
        position,
        value,
        unused,
        trailing,
        ..begin
    };
    Some((state, next, room - slots.len()))
}

/// Reads a sample's delta and value in any form. Returns `None` if the fallback decoder is needed.
#[inline(always)]
fn any_sample(mut state: State, page: &Page, window: u64) -> Option<State> {
    if window >> 63 == 0 {
        state.position += 1;
    } else {
        let (bits, difference) = delta_of_delta(page, state.position, window);
        state.delta = state.delta.wrapping_add(difference as u64);
        state.position += bits;
        if !state.has_safe_delta() {
            return None;
        }
    }
    any_value(state, page)
}

/// Reads a value in any form.
#[inline(always)]
fn any_value(mut state: State, page: &Page) -> Option<State> {
    let window = window(page, state.position);
    match window >> 62 {
        0b00 | 0b01 => {
            state.position += 1;
            Some(state)
        }
        0b10 => {
            state.position += 2;
            let bits = wide(page, state.position);
            Some(state.with_bits(bits))
        }
        _ => value_in_new_window(state, page, window),
    }
}

/// Reads a value that defines a new XOR window. `window` holds the bits at its start.
#[inline(always)]
fn value_in_new_window(mut state: State, page: &Page, window: u64) -> Option<State> {
    let leading = (window >> 57 & 31) as u32;
    // A width of 64 is encoded as 0.
    let significant = ((window >> 51 & 63) as u32).wrapping_sub(1) % 64 + 1;
    state.trailing = 64u32.checked_sub(leading + significant)?;
    state.unused = 64 - significant;
    state.position += 13;
    let bits = wide(page, state.position);
    Some(state.with_bits(bits))
}

/// Returns at least [`WINDOW_BITS`] bits from `position`, left-aligned and padded with zeros.
#[inline(always)]
fn window(page: &Page, position: usize) -> u64 {
    let word = page[position / 8 % PAGE_BYTES..].first_chunk::<8>();
    u64::from_be_bytes(word.copied().unwrap_or_default()) << (position % 8)
}

/// Returns the 64 bits at `position`.
#[inline(always)]
fn wide(page: &Page, position: usize) -> u64 {
    let next = page[position / 8 % PAGE_BYTES + 8];
    window(page, position) | (u64::from(next) << (position % 8) >> 8)
}

/// Decodes a nonzero delta of deltas. Returns its length in bits and its value.
#[inline(always)]
fn delta_of_delta(page: &Page, position: usize, window: u64) -> (usize, i64) {
    let (prefix, width) = match window.leading_ones() {
        1 => (2, 14),
        2 => (3, 17),
        3 => (4, 20),
        _ => return (4 + 64, wide(page, position + 4) as i64),
    };
    let difference = from_asymmetric((window << prefix) >> (64 - width), width);
    ((prefix + width) as usize, difference)
}
