//! Whole XOR chunks into columns: what a query spends most of its time on.
//!
//! The bits are taken by their position, eight bytes at a time, from a page of fixed size that the chunk is copied to: there every place
//! that a position can name exists. So next to nothing is checked on the way. A chunk in which something is wrong, or so odd that it might
//! be, goes sample by sample through [`XorReader`] instead, which says what it is. A run of samples that keep their distance and their value,
//! two zero bits each, is found as a whole. Jittered timestamps are decoded without a branch on each interval.

use super::{
    ChunkError,
    bits::from_asymmetric,
    xor_reader::{HEADER_BYTES, XorReader},
};
use crate::cursor::Cursor;
use model::{
    cpu::on_this,
    sample::SampleBuffer,
    time::{TimeRange, Timestamp},
};
use std::cell::RefCell;

/// Bytes of a page; a power of two, so that a position becomes a place in it by cutting bits off. Most chunks fit into one.
const PAGE_BYTES: usize = 1024;

/// Bits of the largest sample: a distance (4 + 64) and a value in a new window (13 + 64).
const SAMPLE_BITS_MAX: usize = 145;

/// A sample that begins in front of this bit of a page does not reach beyond the page.
const PAGE_BITS: usize = PAGE_BYTES * 8 - SAMPLE_BITS_MAX;

/// Bits that are sure to be in a window of eight bytes, whatever bit it begins at.
const WINDOW_BITS: u32 = 57;

/// Distances and times within these bounds never add up to an overflow, so that times ascend as long as distances are positive.
const DELTA_BITS: u32 = 40;
const TIME_MAX: u64 = 1 << 62;

/// A run of fewer even intervals is a sign of jitter.
const SHORT_RUN: usize = 8;

/// Jittered samples are checked, and compared with the end of the range, in batches of this size.
const BATCH: usize = 32;

/// Bytes of a chunk, with some more so that nine of them can be taken anywhere.
type Page = [u8; PAGE_BYTES + 9];

thread_local! {
    /// The page of each thread. Behind the end of a chunk stands what another one left. Samples that are read from there end behind the data,
    /// which is noticed, and the chunk is then read sample by sample.
    static PAGE: RefCell<Page> = const { RefCell::new([0; PAGE_BYTES + 9]) };
}

/// Decodes the samples of a chunk that lie in `range`. Time must ascend.
pub(super) fn decode(chunk: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
    let before = out.timestamps.len();
    if decode_plain(chunk, range, out).is_some() {
        return Ok(());
    }
    keep(out, before);
    let outcome = decode_slowly(chunk, range, out);
    if outcome.is_err() {
        keep(out, before);
    }
    outcome
}

/// Keeps the first floats, each with a start if any has one.
fn keep(out: &mut SampleBuffer, count: usize) {
    out.timestamps.truncate(count);
    out.values.truncate(count);
    if !out.starts.is_empty() {
        out.starts.resize(count, 0);
    }
}

/// The same sample by sample, for chunks that are odd or damaged.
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

/// Decodes a chunk as nearly all are; `None` when it is another.
fn decode_plain(chunk: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Option<()> {
    let (count, body) = chunk.split_first_chunk::<HEADER_BYTES>()?;
    // A sample takes at least two bits, so a wrong count cannot ask for more memory than the data is worth.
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
    if state.at.unsigned_abs() > TIME_MAX || !state.is_plain() {
        return None;
    }
    let before = out.timestamps.len();
    out.timestamps.resize(before + count, 0);
    out.values.resize(before + count, 0.0);
    let columns = (&mut out.timestamps[before..], &mut out.values[before..]);
    let taken = PAGE.with_borrow_mut(|page| decode_into(state, body, page, columns, range.max))?;
    keep(out, before + taken);
    // What is too old was decoded all the same: to know it costs more for each sample than for all of them.
    let old = out.timestamps[before..].partition_point(|&at| at < range.min);
    if old > 0 {
        out.timestamps.drain(before..before + old);
        out.values.drain(before..before + old);
        keep(out, before + taken - old);
    }
    Some(())
}

/// Where decoding has come to. Handed on by value, so that the loop has it in registers.
#[derive(Clone, Copy)]
struct State {
    /// The next bit of the page.
    position: usize,
    at: Timestamp,
    delta: u64,
    value: u64,
    /// How many bits of a value do not count, and how many of those stand behind the ones that do.
    unused: u32,
    trailing: u32,
}

impl State {
    /// Whether the distance is positive, and small enough for not being looked at again.
    #[inline(always)]
    fn is_plain(&self) -> bool {
        self.delta.wrapping_sub(1) >> DELTA_BITS == 0
    }

    /// With a value whose bits that count are the first of `bits`.
    #[inline(always)]
    fn with_bits(mut self, bits: u64) -> Self {
        self.value ^= bits >> self.unused << self.trailing;
        self.position += 64 - self.unused as usize;
        self
    }
}

/// Places for timestamps and values.
type Columns<'c> = (&'c mut [Timestamp], &'c mut [f64]);

/// Decodes all samples that are not newer than `newest`, of which `state` knows the first one and its distance to the second; gives how
/// many there are.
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
        // Positions count from where the page begins.
        begin += state.position / 8;
        state.position %= 8;
        let rest = body.get(begin..).unwrap_or(&[]);
        let copied = rest.len().min(PAGE_BYTES);
        page[..copied].copy_from_slice(&rest[..copied]);
        if taken == 1 {
            // The distance of the second one is known.
            state = any_value(state, page)?;
            state.at = state.at.wrapping_add(state.delta as i64);
            if state.at > newest {
                return (begin * 8 + state.position <= body.len() * 8).then_some(taken);
            }
            (timestamps[1], values[1]) = (state.at, f64::from_bits(state.value));
            taken = 2;
        }
        let places = (&mut timestamps[taken..], &mut values[taken..]);
        let (left, over);
        (state, left, over) = on_this(
            #[inline(always)]
            || match copied == PAGE_BYTES {
                true => decode_page::<false>(state, page, places, newest),
                false => decode_page::<true>(state, page, places, newest),
            },
        )?;
        taken = timestamps.len() - left;
        // What came behind the end of the data looks like samples as well.
        if begin * 8 + state.position > body.len() * 8 {
            return None;
        }
        if over || left == 0 {
            return Some(taken);
        }
    }
}

/// Decodes samples until all places are taken or one is newer than `newest`, or, unless this is the `LAST` page, the end of the page is
/// near. Gives how many places are left, and whether a sample was too new.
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
        // How many samples at the present distance are not too new: their times need no look at each.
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
    // At least 42 bits from `position` on.
    let mut next = window(page, position);
    for (time, slot) in timestamps.iter_mut().zip(values) {
        if next >> 62 == 0b11 {
            break;
        }
        let is_changed = (next as i64 >> 63) as u64;
        // The 14 bits stand for -8191 to 8192.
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
        // The load does not wait for `extra`, so that two samples are in flight.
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

/// Decodes the values of samples that keep their distance, as long as there are places and the page has such. Gives what stands behind
/// them, and how many there were.
#[inline(always)]
fn decode_even<const LAST: bool>(begin: State, page: &Page, values: &mut [f64]) -> Option<(State, u64, usize)> {
    // Each part for itself: a structure that is handed on stays in memory, for which every sample would wait.
    let State {
        mut position,
        mut value,
        mut unused,
        mut trailing,
        ..
    } = begin;
    let room = values.len();
    let mut places = values.iter_mut();
    let mut next = 0;
    'page: while LAST || position < PAGE_BITS {
        next = window(page, position);
        // In the borders of the value before: most of what changes at all, in a loop of its own that nothing else slows down.
        let (is_whole, bits) = (unused >= 64 + 3 - WINDOW_BITS, 3 + 64 - unused as usize);
        while next >> 61 == 0b010 {
            let Some(place) = places.next() else { break 'page };
            let changed = if is_whole { next << 3 } else { wide(page, position + 3) };
            value ^= changed >> (unused & 63) << (trailing & 63);
            position += bits;
            *place = f64::from_bits(value);
            if !LAST && position >= PAGE_BITS {
                break 'page;
            }
            next = window(page, position);
        }
        if next >> 61 == 0b011 {
            let Some(place) = places.next() else { break };
            let leading = (next >> 56 & 31) as u32;
            // All 64 are written as zero.
            unused = (next >> 50 & 63).wrapping_neg() as u32 & 63;
            trailing = unused.checked_sub(leading)?;
            value ^= wide(page, position + 14) >> unused << trailing;
            position += 14 + 64 - unused as usize;
            *place = f64::from_bits(value);
        } else if next >> 62 == 0 {
            let same = (next.leading_zeros().min(WINDOW_BITS) as usize / 2).min(places.len());
            if same == 0 {
                break;
            }
            let same_places = places.by_ref().take(same);
            same_places.for_each(|place| *place = f64::from_bits(value));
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
    Some((state, next, room - places.len()))
}

/// Reads distance and value of a sample in whatever form; `None` when they are odd.
#[inline(always)]
fn any_sample(mut state: State, page: &Page, window: u64) -> Option<State> {
    if window >> 63 == 0 {
        state.position += 1;
    } else {
        let (bits, difference) = delta_of_delta(page, state.position, window);
        state.delta = state.delta.wrapping_add(difference as u64);
        state.position += bits;
        if !state.is_plain() {
            return None;
        }
    }
    any_value(state, page)
}

/// Reads a value in whatever form.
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
        _ => value_in_new_borders(state, page, window),
    }
}

/// Reads a value that says which of its bits count; `window` begins with it.
#[inline(always)]
fn value_in_new_borders(mut state: State, page: &Page, window: u64) -> Option<State> {
    let leading = (window >> 57 & 31) as u32;
    // All 64 are written as zero.
    let significant = ((window >> 51 & 63) as u32).wrapping_sub(1) % 64 + 1;
    state.trailing = 64u32.checked_sub(leading + significant)?;
    state.unused = 64 - significant;
    state.position += 13;
    let bits = wide(page, state.position);
    Some(state.with_bits(bits))
}

/// At least [`WINDOW_BITS`] bits from `position` on, left-aligned, and zeros behind them.
#[inline(always)]
fn window(page: &Page, position: usize) -> u64 {
    let word = page[position / 8 % PAGE_BYTES..].first_chunk::<8>();
    u64::from_be_bytes(word.copied().unwrap_or_default()) << (position % 8)
}

/// 64 bits from `position` on.
#[inline(always)]
fn wide(page: &Page, position: usize) -> u64 {
    let next = page[position / 8 % PAGE_BYTES + 8];
    window(page, position) | (u64::from(next) << (position % 8) >> 8)
}

/// A distance that is not that of the sample before: how many bits it takes, and by how much it differs.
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
