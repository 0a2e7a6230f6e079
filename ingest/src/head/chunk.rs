//! The open float chunk of a series: its state in one cache line, its bits in small blocks.
//!
//! [`Hot`] holds everything a commit needs to check and append a sample. The newest bits are buffered in a register
//! inside it, so most samples touch no other memory. Full words go to chained 64-byte [`Blocks`], which waste half a
//! block per chunk on average. The output is byte-identical to that of `storage::chunk::XorAppender`, whose state is
//! the same size but needs a contiguous chunk.

mod blocks;

use blocks::{NO_BLOCK, WORDS_PER_BLOCK};
use model::time::{BLOCK_RANGE_MS, TimeRange, Timestamp, block_start};
use storage::chunk::{CHUNK_SAMPLES, ENCODING_XOR, digest::Outline};

pub(crate) use blocks::Blocks;

/// Sentinel timestamp of a series that has no sample yet.
pub(crate) const NEVER: Timestamp = i64::MIN;

/// Value of `Hot::leading` until the chunk has written its first XOR window (the range of meaningful bits in Gorilla
/// encoding).
const NO_WINDOW: u8 = 0xff;

/// Sample count at which the end of the chunk is predicted from the sample rate so far.
const PREDICT_AT: u16 = (CHUNK_SAMPLES / 4) as u16;

/// Number of groups across which the chunk ends of different series are staggered.
const STAGGER_GROUPS: u64 = 32;

/// Number of consecutively created series that share a stagger group. They are adjacent in requests and in memory.
const STAGGER_GROUP_SERIES: u64 = 64;

/// Sample count at which a chunk ends regardless of the predicted end.
const SAMPLES_MAX: u16 = (CHUNK_SAMPLES * 2) as u16;

/// The size in bytes above which a chunk ends. Prometheus uses the same bound to keep chunks within 1 KiB.
const BYTES_MAX: usize = 1024 - 19;

/// While an open chunk has fewer 64-bit words than this, the next sample cannot take it past `BYTES_MAX`, so its exact
/// size is not computed.
const WORDS_UNCHECKED: usize = BYTES_MAX / 8 - 1;

/// The slot holds no series.
pub(crate) const FLAG_FREE: u8 = 1;
/// The series' newest sample is not the float in `last_bits`: it is a histogram, or was deleted or replaced.
pub(crate) const FLAG_HISTOGRAM: u8 = 2;
/// The series' open chunk holds histograms and is stored separately in its shard.
pub(crate) const FLAG_OPEN_HISTOGRAMS: u8 = 4;
/// The open chunk has start timestamps, which are stored in its shard.
pub(crate) const FLAG_STARTS: u8 = 8;
/// The series was closed to make room under a series limit, and accepts no samples until it is admitted again.
pub(crate) const FLAG_CLOSED: u8 = 16;

// Unlike flags, marks do not keep a series off the fast path.

/// The series is replicated. Its chunks must then end at the same samples as on the other nodes, so that the replicas'
/// digests match.
pub(crate) const MARK_REPLICATED: u8 = 1;
/// With [`FLAG_HISTOGRAM`]: the series' newest sample is a stale marker or was deleted.
pub(crate) const MARK_GONE: u8 = 2;
/// The series had ended when it was last counted.
pub(crate) const MARK_ENDED: u8 = 4;
/// Other nodes own the series.
pub(crate) const MARK_STAND_IN: u8 = 8;
/// [`MARK_STAND_IN`] is up to date.
pub(crate) const MARK_PLACED: u8 = 16;
/// A series with any of these marks does not count against limits.
pub(crate) const MARK_INACTIVE: u8 = MARK_ENDED | MARK_STAND_IN;

/// The per-series state that a commit touches for every sample.
#[derive(Debug, Clone)]
#[repr(align(64))]
pub(crate) struct Hot {
    /// Timestamp of the newest sample, or [`NEVER`].
    pub(crate) last_at: Timestamp,
    /// Bit pattern of the newest float value.
    pub(crate) last_bits: u64,
    /// The series number used in the WAL; never reused.
    pub(crate) number: u64,
    /// The newest bits of the open chunk, left-aligned, until they fill a word.
    register: u64,
    /// The WAL epoch in which the series' value was last written.
    pub(crate) epoch: u32,
    /// The tenant's id in the index.
    pub(crate) tenant: u32,
    /// The last 64-byte memory block of the open chunk. It receives the next word unless it is full.
    block: u32,
    /// Milliseconds between the chunk's last two samples. Fits because a chunk spans at most two hours.
    delta: u32,
    /// Milliseconds from the chunk's first sample to its last.
    span: u32,
    /// Milliseconds from the chunk's first sample to where the chunk must end.
    end: u32,
    /// Number of samples in the open chunk; 0 if there is none.
    count: u16,
    /// Number of complete 64-bit words of the open chunk that are stored in `Blocks`. The chunk size limit keeps it
    /// below 130.
    words: u8,
    /// Number of bits in `register`.
    register_bits: u8,
    /// Leading and trailing zero counts of the current XOR window.
    leading: u8,
    trailing: u8,
    pub(crate) flags: u8,
    pub(crate) marks: u8,
}

const _: () = assert!(size_of::<Hot>() == 64, "the hot state of a series is one cache line");

/// The encoder state at the end of an open chunk, saved so that appending can resume without decoding the chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Paused {
    /// Milliseconds between the last two samples.
    pub(crate) delta: u32,
    /// Milliseconds from the first sample to where the chunk must end.
    pub(crate) end: u32,
    /// Number of bits after the last full word.
    pub(crate) bits: u8,
    /// Leading and trailing zero counts of the current XOR window.
    pub(crate) leading: u8,
    pub(crate) trailing: u8,
}

/// The cached hash of an open chunk's complete 64-bit words. Those words never change, so computing the chunk's digest
/// again hashes only the words appended since the last time.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Hashed {
    sum: u64,
    /// The memory block that holds the last word included in `sum`.
    block: u32,
    words: u8,
}

impl Hot {
    /// Returns the state of a series without samples.
    pub(crate) fn new(number: u64, tenant: u32) -> Self {
        Self {
            last_at: NEVER,
            last_bits: 0,
            number,
            register: 0,
            epoch: 0,
            tenant,
            block: NO_BLOCK,
            delta: 0,
            span: 0,
            end: 0,
            count: 0,
            words: 0,
            register_bits: 0,
            leading: NO_WINDOW,
            trailing: 0,
            flags: 0,
            marks: 0,
        }
    }

    /// Returns the state of a free slot.
    pub(crate) fn free() -> Self {
        Self {
            flags: FLAG_FREE,
            ..Self::new(0, u32::MAX)
        }
    }

    /// Records that the newest sample is not the float in `last_bits`, and whether it is a stale marker or deleted.
    pub(crate) fn leave_floats(&mut self, is_gone: bool) {
        self.flags |= FLAG_HISTOGRAM;
        self.marks = self.marks & !MARK_GONE | if is_gone { MARK_GONE } else { 0 };
    }

    /// Returns the number of samples in the open float chunk.
    pub(crate) fn open_count(&self) -> u16 {
        self.count
    }

    /// Returns the first timestamp of the open chunk, which must not be empty.
    pub(crate) fn open_begin(&self) -> Timestamp {
        self.last_at.wrapping_sub(i64::from(self.span))
    }

    /// Returns the size of the open chunk in bytes, including its header.
    fn open_bytes(&self) -> usize {
        2 + usize::from(self.words) * 8 + usize::from(self.register_bits.div_ceil(8))
    }

    /// Predicts where the chunk ends, and returns whether a sample at `at` is past that end. Not inlined, to keep the
    /// registers of the append path free.
    #[cold]
    #[inline(never)]
    fn predict_and_check(&mut self, at: Timestamp) -> bool {
        self.end = match self.marks & MARK_REPLICATED != 0 {
            true => aligned_end(self.open_begin(), self.span),
            false => predict_end(self.span, self.end, self.number),
        };
        at.saturating_sub(self.open_begin()) >= i64::from(self.end)
    }

    /// Returns whether the open chunk must end before a sample at `at`. Chunk lengths follow Prometheus's, so that
    /// blocks resemble its own.
    #[inline(always)]
    pub(crate) fn must_cut(&mut self, at: Timestamp) -> bool {
        if self.count == 0 {
            return false;
        }
        if usize::from(self.words) >= WORDS_UNCHECKED && self.open_bytes() > BYTES_MAX {
            return true;
        }
        if self.count == PREDICT_AT {
            return self.predict_and_check(at);
        }
        at.saturating_sub(self.open_begin()) >= i64::from(self.end) || self.count >= SAMPLES_MAX
    }

    /// Fast path: appends a sample that simply continues the open chunk. Returns false, changing nothing, for any
    /// other.
    #[inline(always)]
    pub(crate) fn try_append_fast(&mut self, blocks: &mut Blocks, at: Timestamp, bits: u64) -> bool {
        let (distance, left) = (at.wrapping_sub(self.last_at) as u64, self.end.saturating_sub(self.span));
        // The first two samples are encoded differently, and at certain counts the chunk's end must be checked.
        let is_ordinary = self.count >= 2 && self.count < SAMPLES_MAX && self.count != PREDICT_AT;
        if at <= self.last_at || distance >= left.into() || !is_ordinary || usize::from(self.words) >= WORDS_UNCHECKED {
            return false;
        }
        let delta = distance as u32;
        self.span += delta;
        if delta == self.delta {
            self.put_with_same_delta(blocks, bits ^ self.last_bits);
        } else {
            self.put_with_new_delta(blocks, delta, bits ^ self.last_bits);
        }
        self.count += 1;
        (self.last_at, self.last_bits) = (at, bits);
        true
    }

    /// Encodes a sample whose timestamp delta differs from the previous one.
    #[inline(never)]
    fn put_with_new_delta(&mut self, blocks: &mut Blocks, delta: u32, xor: u64) {
        self.put_delta_of_delta(blocks, i64::from(delta) - i64::from(self.delta));
        self.delta = delta;
        self.put_value(blocks, xor);
    }

    /// Appends a sample that is newer than the series' newest sample. [`Self::must_cut`] must have returned false.
    /// Returns whether it starts a chunk, in which case the caller records the chunk's first memory block.
    #[inline(always)]
    pub(crate) fn append(&mut self, blocks: &mut Blocks, at: Timestamp, bits: u64) -> bool {
        let begins = self.count == 0;
        match self.count {
            0 => self.append_first(blocks, at, bits),
            1 => {
                self.delta = (at - self.last_at) as u32;
                self.span = self.delta;
                self.put_uvarint(blocks, u64::from(self.delta));
                self.put_value(blocks, bits ^ self.last_bits);
            }
            _ => {
                let delta = (at - self.last_at) as u32;
                self.span += delta;
                if delta == self.delta {
                    self.put_with_same_delta(blocks, bits ^ self.last_bits);
                } else {
                    self.put_with_new_delta(blocks, delta, bits ^ self.last_bits);
                }
            }
        }
        self.count += 1;
        self.last_at = at;
        self.last_bits = bits;
        begins
    }

    /// Returns the first block of the chunk that [`Self::append`] has just started.
    pub(crate) fn first_block(&self, blocks: &Blocks) -> u32 {
        // The first sample takes 10 to 18 bytes, so the chunk is still in its first block.
        debug_assert!(usize::from(self.words) <= WORDS_PER_BLOCK && (self.block as usize) < blocks.next.len());
        self.block
    }

    fn append_first(&mut self, blocks: &mut Blocks, at: Timestamp, bits: u64) {
        (self.delta, self.span) = (0, 0);
        (self.register, self.register_bits, self.words) = (0, 0, 0);
        (self.leading, self.trailing) = (NO_WINDOW, 0);
        self.end = window_end(at);
        self.block = blocks.take();
        self.put_uvarint(blocks, crate::codec::zigzag(at));
        self.put(blocks, bits, 64);
    }

    /// Encodes a sample with an unchanged timestamp delta (one zero bit), the common case. That bit, the XOR's control
    /// bits and, if they fit, its meaningful bits are written in one `put`, whose cost does not depend on the bit
    /// count.
    #[inline(always)]
    fn put_with_same_delta(&mut self, blocks: &mut Blocks, xor: u64) {
        if xor == 0 {
            return self.put(blocks, 0, 2);
        }
        let leading = xor.leading_zeros().min(31) as u8;
        let trailing = xor.trailing_zeros() as u8;
        let (prefix, prefix_bits);
        if self.leading != NO_WINDOW && leading >= self.leading && trailing >= self.trailing {
            (prefix, prefix_bits) = (0b010, 3);
        } else {
            (self.leading, self.trailing) = (leading, trailing);
            let significant = 64 - u64::from(leading) - u64::from(trailing);
            (prefix, prefix_bits) = (0b011 << 11 | u64::from(leading) << 6 | significant & 63, 14);
        }
        let significant = 64 - u32::from(self.leading) - u32::from(self.trailing);
        let meaningful = xor >> self.trailing;
        if significant + prefix_bits <= 64 {
            return self.put(blocks, prefix << significant | meaningful, significant + prefix_bits);
        }
        self.put(blocks, prefix, prefix_bits);
        self.put(blocks, meaningful, significant);
    }

    /// Encodes a non-zero delta of timestamp deltas.
    #[inline]
    fn put_delta_of_delta(&mut self, blocks: &mut Blocks, dod: i64) {
        let low = |width: u32| dod as u64 & ((1 << width) - 1);
        // The ranges are asymmetric: they include one more positive value than negative ones.
        let fits = |width: u32| -(1i64 << (width - 1)) < dod && dod <= 1i64 << (width - 1);
        if fits(14) {
            self.put(blocks, 0b10 << 14 | low(14), 16);
        } else if fits(17) {
            self.put(blocks, 0b110 << 17 | low(17), 20);
        } else if fits(20) {
            self.put(blocks, 0b1110 << 20 | low(20), 24);
        } else {
            self.put(blocks, 0b1111, 4);
            self.put(blocks, dod as u64, 64);
        }
    }

    #[inline]
    fn put_value(&mut self, blocks: &mut Blocks, xor: u64) {
        if xor == 0 {
            return self.put(blocks, 0, 1);
        }
        let leading = xor.leading_zeros().min(31) as u8;
        let trailing = xor.trailing_zeros() as u8;
        if self.leading != NO_WINDOW && leading >= self.leading && trailing >= self.trailing {
            let significant = 64 - u32::from(self.leading) - u32::from(self.trailing);
            self.put(blocks, 0b10, 2);
            return self.put(blocks, xor >> self.trailing, significant);
        }
        (self.leading, self.trailing) = (leading, trailing);
        let significant = 64 - u32::from(leading) - u32::from(trailing);
        // 64 does not fit into six bits and is written as 0.
        self.put(
            blocks,
            0b11 << 11 | u64::from(leading) << 6 | u64::from(significant & 63),
            13,
        );
        self.put(blocks, xor >> trailing, significant);
    }

    fn put_uvarint(&mut self, blocks: &mut Blocks, mut number: u64) {
        // Write up to eight bytes at once, because `put` costs the same for any bit count.
        let (mut bytes, mut bits) = (0, 0);
        while number >= 0x80 {
            (bytes, bits) = (bytes << 8 | number & 0x7f | 0x80, bits + 8);
            number >>= 7;
            if bits == 64 {
                self.put(blocks, bytes, bits);
                (bytes, bits) = (0, 0);
            }
        }
        self.put(blocks, bytes << 8 | number, bits + 8);
    }

    /// Appends the low `count` (1 to 64) bits of `value`, whose higher bits must be zero.
    #[inline(always)]
    fn put(&mut self, blocks: &mut Blocks, value: u64, count: u32) {
        let room = 64 - u32::from(self.register_bits);
        if count < room {
            self.register |= value << (room - count);
            self.register_bits += count as u8;
            return;
        }
        let left = count - room;
        let word = self.register | value >> left;
        self.register = if left == 0 { 0 } else { value << (64 - left) };
        self.register_bits = left as u8;
        self.put_word(blocks, word);
    }

    #[inline]
    fn put_word(&mut self, blocks: &mut Blocks, word: u64) {
        let index = usize::from(self.words) % WORDS_PER_BLOCK;
        if index == 0 && self.words > 0 {
            self.block = blocks.chain(self.block);
        }
        blocks.block_mut(self.block)[index] = word;
        self.words += 1;
    }

    /// Prefetches the block that receives the next word.
    #[inline(always)]
    pub(crate) fn prefetch_end(&self, blocks: &Blocks) {
        blocks.prefetch(self.block);
    }

    /// Prefetches the open chunk, whose first block is `first`.
    pub(crate) fn prefetch_open(&self, blocks: &Blocks, first: u32) {
        if self.count == 0 {
            return;
        }
        let mut block = first;
        for _ in 0..usize::from(self.words).div_ceil(WORDS_PER_BLOCK) {
            blocks.prefetch(block);
            block = blocks.next[block as usize];
        }
    }

    /// Appends the open chunk, whose first block is `first`, to `out` in the format used by TSDB blocks and the
    /// StoreAPI.
    pub(crate) fn copy_open(&self, blocks: &Blocks, first: u32, out: &mut Vec<u8>) {
        out.reserve(self.open_bytes());
        out.extend_from_slice(&self.count.to_be_bytes());
        let (mut block, mut left) = (first, usize::from(self.words));
        while left > 0 {
            let mut bytes = [0; 8 * WORDS_PER_BLOCK];
            for (out_word, word) in bytes.chunks_exact_mut(8).zip(blocks.block(block)) {
                out_word.copy_from_slice(&word.to_be_bytes());
            }
            let words = left.min(WORDS_PER_BLOCK);
            out.extend_from_slice(&bytes[..8 * words]);
            left -= words;
            block = blocks.next[block as usize];
        }
        let tail = usize::from(self.register_bits.div_ceil(8));
        out.extend_from_slice(&self.register.to_be_bytes()[..tail]);
    }

    /// Returns the time range, size and hash of the open chunk, whose first block is `first`. Updates `hashed` to cover
    /// all complete words.
    pub(crate) fn outline(&self, blocks: &Blocks, first: u32, hashed: &mut Hashed) -> Outline {
        let mix = |sum: u64, word: u64| {
            let product = u128::from(sum ^ word ^ 0xa076_1d64_78bd_642f) * 0x9e37_79b9_7f4a_7c15;
            product as u64 ^ (product >> 64) as u64
        };
        while hashed.words < self.words {
            let index = usize::from(hashed.words) % WORDS_PER_BLOCK;
            if index == 0 {
                hashed.block = if hashed.words == 0 {
                    first
                } else {
                    blocks.next[hashed.block as usize]
                };
            }
            hashed.sum = mix(hashed.sum, blocks.block(hashed.block)[index]);
            hashed.words += 1;
        }
        Outline {
            range: TimeRange::new(self.open_begin(), self.last_at),
            encoding: ENCODING_XOR,
            samples: self.count,
            len: self.open_bytes(),
            sum: mix(hashed.sum, self.register),
        }
    }

    /// Prefetches the part of the open chunk that [`Self::outline`] will read.
    pub(crate) fn prefetch_unhashed(&self, blocks: &Blocks, first: u32, hashed: &Hashed) {
        match hashed.words {
            0 => self.prefetch_open(blocks, first),
            words if words < self.words => self.prefetch_end(blocks),
            _ => {}
        }
    }

    /// Returns the state that [`Self::resume`] needs in addition to the chunk's bytes.
    pub(crate) fn pause(&self) -> Paused {
        Paused {
            delta: self.delta,
            end: self.end,
            bits: self.register_bits,
            leading: self.leading,
            trailing: self.trailing,
        }
    }

    /// Reopens a chunk from the output of [`Self::copy_open`] and returns its first block. The series must have no open
    /// chunk. `span` is the time from the first sample to the last, which is `(at, bits)`. Returns `None`, changing
    /// nothing, if the arguments are inconsistent.
    pub(crate) fn resume(
        &mut self,
        blocks: &mut Blocks,
        data: &[u8],
        paused: Paused,
        span: u32,
        (at, bits): (Timestamp, u64),
    ) -> Option<u32> {
        let (count, body) = data.split_first_chunk::<2>()?;
        let (count, tail) = (u16::from_be_bytes(*count), usize::from(paused.bits.div_ceil(8)));
        let words = body.len().checked_sub(tail)?;
        let has_window = paused.leading != NO_WINDOW;
        let fits = (1..=SAMPLES_MAX).contains(&count)
            && (8..=BYTES_MAX + 17).contains(&words)
            && words.is_multiple_of(8)
            && paused.bits < 64
            && (!has_window || paused.leading < 32 && paused.leading + paused.trailing.min(64) < 64)
            && block_start(at) == block_start(at.wrapping_sub(span.into()));
        if !fits {
            return None;
        }
        (self.last_at, self.last_bits, self.count) = (at, bits, count);
        (self.delta, self.span) = (paused.delta, span);
        self.end = paused.end.min(window_end(at.wrapping_sub(span.into())));
        (self.leading, self.trailing) = (paused.leading, paused.trailing);
        Some(self.put_words(blocks, body, words * 8 + usize::from(paused.bits)))
    }

    /// Copies `bits` already encoded bits into a new chunk and returns its first block.
    fn put_words(&mut self, blocks: &mut Blocks, body: &[u8], bits: usize) -> u32 {
        let first = blocks.take();
        (self.block, self.words) = (first, 0);
        let (words, rest) = body.as_chunks::<8>();
        for word in &words[..bits / 64] {
            self.put_word(blocks, u64::from_be_bytes(*word));
        }
        let mut tail = [0; 8];
        let rest = words.get(bits / 64).map_or(rest, |word| &word[..]);
        tail[..rest.len()].copy_from_slice(rest);
        self.register_bits = (bits % 64) as u8;
        // Clear the padding after the last bit.
        self.register = u64::from_be_bytes(tail) & !(u64::MAX >> self.register_bits);
        first
    }

    /// Frees the open chunk, whose first block is `first`. The newest timestamp and value are kept.
    pub(crate) fn close(&mut self, blocks: &mut Blocks, first: u32) {
        if self.count > 0 {
            blocks.free_chain(first, self.block);
        }
        self.count = 0;
        self.block = NO_BLOCK;
    }
}

/// Returns the milliseconds from `begin` to the end of its two-hour window.
fn window_end(begin: Timestamp) -> u32 {
    (block_start(begin).wrapping_add(BLOCK_RANGE_MS)).wrapping_sub(begin) as u32
}

/// Returns where a chunk should end so that the two-hour window divides into chunks of about the target sample count,
/// given that a quarter of those samples took `span`. `end` and the result are relative to the first sample.
///
/// Series that start a chunk together, as all do in a new window, would also end it together and cause a latency spike.
/// Chunks are therefore shortened by up to a sixth, depending on the series number. This rarely adds chunks, because
/// the following ones become longer.
fn predict_end(span: u32, end: u32, number: u64) -> u32 {
    let parts = f64::from(end) / ((f64::from(span) + 1.0) * 4.0);
    if parts < 2.0 {
        return end;
    }
    let shorter = (number / STAGGER_GROUP_SERIES % STAGGER_GROUPS) as f64 / (6 * STAGGER_GROUPS) as f64;
    (f64::from(end) / parts.floor() * (1.0 - shorter)) as u32
}

/// The variant of [`predict_end`] for replicated series. Chunk ends lie on a grid that depends only on the scrape
/// interval. Replicas that began a chunk at different samples, after a missed write or an early cut, therefore begin a
/// later chunk at the same sample again.
///
/// The grid is staggered by the offset of the scrapes within their interval, which differs between targets.
fn aligned_end(begin: Timestamp, span: u32) -> u32 {
    let measured = i64::from(span) / i64::from(PREDICT_AT - 1);
    // Rounding removes the jitter of the scrapes.
    let unit = if measured < 875 { 10 } else { 250 };
    let interval = ((measured + unit / 2) / unit * unit).max(1);
    let parts = (BLOCK_RANGE_MS / (interval * CHUNK_SAMPLES as i64)).max(1);
    let length = BLOCK_RANGE_MS / parts;
    let shift = begin.rem_euclid(interval) * length / (6 * interval);
    let offset = begin.rem_euclid(BLOCK_RANGE_MS);
    match (offset + i64::from(span) + shift) / length + 1 {
        part if part < parts => (part * length - shift - offset) as u32,
        _ => window_end(begin),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use storage::chunk::XorAppender;

    /// Generates samples with varied intervals and values, beginning at a window boundary.
    fn any_samples() -> impl Strategy<Value = Vec<(i64, u64)>> {
        let step = prop_oneof![Just(15_000i64), 1..20_000i64, 1..100i64, 1..600_000i64];
        let value = prop_oneof![
            Just(0u64),
            Just(model::sample::STALE_NAN_BITS),
            (0..1000u32).prop_map(|value| f64::from(value).to_bits()),
            any::<u64>(),
            (any::<u64>(), 0..64u32).prop_map(|(value, shift)| value << shift),
        ];
        // The first timestamp takes from one to ten bytes.
        let any_length = (0..=40u32).prop_map(|shift| 1i64 << shift);
        let window = prop_oneof![-100i64..250_000_000, any_length].prop_map(|window| window * BLOCK_RANGE_MS);
        (window, proptest::collection::vec((step, value), 1..500)).prop_map(|(start, steps)| {
            let mut at = start - 1;
            let sample = |(step, value): (i64, u64)| {
                at += step;
                (at, value)
            };
            steps.into_iter().map(sample).collect()
        })
    }

    proptest! {
        #[test]
        fn chunks_are_byte_identical_to_xor_appender(samples in any_samples()) {
            let (mut blocks, mut hot, mut first) = (Blocks::new(), Hot::new(1, 0), 0);
            let (mut appender, mut expected) = (XorAppender::new(), Vec::new());
            for (at, bits) in samples {
                if hot.must_cut(at) {
                    hot.close(&mut blocks, first);
                    (appender, expected) = (XorAppender::new(), Vec::new());
                }
                if hot.append(&mut blocks, at, bits) {
                    first = hot.first_block(&blocks);
                }
                appender.append(&mut expected, at, f64::from_bits(bits));
                let mut bytes = Vec::new();
                hot.copy_open(&blocks, first, &mut bytes);
                prop_assert_eq!(&bytes, &expected);
                prop_assert!(bytes.len() <= 1024 && hot.open_count() <= 240);
                prop_assert_eq!(block_start(hot.open_begin()), block_start(at));
            }
            hot.close(&mut blocks, first);
            prop_assert_eq!(blocks.free_count as usize, blocks.next.len());
        }

        #[test]
        fn chunk_resumes_after_a_pause_at_any_sample(samples in any_samples(), interrupted in any::<prop::sample::Index>()) {
            let interrupted = interrupted.index(samples.len());
            let (mut blocks, mut hot, mut first) = (Blocks::new(), Hot::new(1, 0), 0);
            for (index, (at, bits)) in samples.into_iter().enumerate() {
                if hot.must_cut(at) {
                    hot.close(&mut blocks, first);
                }
                if hot.append(&mut blocks, at, bits) {
                    first = hot.first_block(&blocks);
                }
                if index == interrupted {
                    let mut bytes = Vec::new();
                    hot.copy_open(&blocks, first, &mut bytes);
                    let mut resumed = Hot::new(1, 0);
                    let newest = (hot.last_at, hot.last_bits);
                    let again = resumed.resume(&mut blocks, &bytes, hot.pause(), hot.span, newest).unwrap();
                    let mut copied = Vec::new();
                    resumed.copy_open(&blocks, again, &mut copied);
                    prop_assert_eq!(copied, bytes);
                    let old = std::mem::replace(&mut hot, resumed);
                    let state = |hot: &Hot| (hot.last_at, hot.last_bits, hot.delta, hot.span, hot.end, hot.register, hot.register_bits);
                    prop_assert_eq!(state(&hot), state(&old));
                    prop_assert_eq!((hot.count, hot.words, hot.leading), (old.count, old.words, old.leading));
                    first = again;
                }
            }
        }

        #[test]
        fn resuming_from_corrupt_bytes_never_panics(samples in any_samples(), position in any::<prop::sample::Index>(), error in 1..=255u8) {
            let (mut blocks, mut hot) = (Blocks::new(), Hot::new(1, 0));
            let first = samples.iter().take(60).fold(0, |first, &(at, bits)| match hot.append(&mut blocks, at, bits) {
                true => hot.first_block(&blocks),
                false => first,
            });
            let mut bytes = Vec::new();
            hot.copy_open(&blocks, first, &mut bytes);
            let position = position.index(bytes.len());
            bytes[position] ^= error;
            let paused = Paused { bits: hot.register_bits ^ error, leading: hot.leading ^ error, ..hot.pause() };
            for paused in [hot.pause(), paused] {
                for end in 0..=bytes.len() {
                    let (mut resumed, newest) = (Hot::new(1, 0), (hot.last_at, hot.last_bits));
                    if let Some(first) = resumed.resume(&mut blocks, &bytes[..end], paused, hot.span, newest) {
                        // An accepted chunk can be read and appended to, whatever it contains.
                        resumed.copy_open(&blocks, first, &mut Vec::new());
                        (1..500).for_each(|step| {
                            if !resumed.must_cut(hot.last_at + step) {
                                resumed.append(&mut blocks, hot.last_at + step, error.into());
                            }
                        });
                        resumed.close(&mut blocks, first);
                    }
                }
            }
        }
    }

    /// Encodes one two-hour window of the series with this number. Returns, for each chunk, the scrape at which it ends
    /// and its sample count.
    fn ends(number: u64) -> Vec<(i64, u16)> {
        ends_of(Hot::new(number, 0))
    }

    #[test]
    fn replicas_end_their_chunks_at_the_same_samples() {
        let replica = |number| {
            let mut hot = Hot::new(number, 0);
            hot.marks = MARK_REPLICATED;
            ends_of(hot)
        };
        assert_ne!(ends(1), ends(20 * STAGGER_GROUP_SERIES));
        assert_eq!(replica(1), replica(20 * STAGGER_GROUP_SERIES));
    }

    #[test]
    fn replicas_realign_their_chunk_ends_after_missed_samples() {
        // Returns the indices of the scrapes that begin a chunk, for a target with this offset and some jitter.
        let begins = |offset: i64, missed: std::ops::Range<i64>| {
            let (mut hot, mut blocks, mut first) = (Hot::new(1, 0), Blocks::new(), 0);
            hot.marks = MARK_REPLICATED;
            let begins = |index: &i64| {
                let at = index * 15_000 + offset + index * index % 8;
                if hot.must_cut(at) {
                    hot.close(&mut blocks, first);
                }
                let begins = hot.append(&mut blocks, at, 0);
                first = if begins { hot.first_block(&blocks) } else { first };
                begins
            };
            Vec::from_iter((0..480).filter(|index| !missed.contains(index)).filter(begins))
        };
        assert_eq!(begins(100, 0..0), [0, 120, 240, 360]);
        assert_eq!(begins(7600, 0..0), [0, 110, 230, 350]);
        for offset in [100, 7600] {
            let whole = begins(offset, 0..0);
            assert_eq!(begins(offset, 50..60), whole);
            for missed in [0..50, 0..100, 10..14, 105..125] {
                assert_eq!(begins(offset, missed.clone()).last(), whole.last(), "{missed:?}");
            }
        }
    }

    fn ends_of(mut hot: Hot) -> Vec<(i64, u16)> {
        let (mut blocks, mut first, mut ends) = (Blocks::new(), 0, vec![]);
        for index in 0..=480 {
            let at = index * 15_000;
            if hot.must_cut(at) {
                ends.push((index, hot.open_count()));
                hot.close(&mut blocks, first);
            }
            if hot.append(&mut blocks, at, index as u64) {
                first = hot.first_block(&blocks);
            }
        }
        ends
    }

    #[test]
    fn window_divides_into_even_chunks_with_staggered_ends() {
        assert_eq!(ends(1), [(120, 120), (240, 120), (360, 120), (480, 120)]);
        let all: Vec<_> = (0..STAGGER_GROUPS)
            .map(|group| ends(group * STAGGER_GROUP_SERIES))
            .collect();
        assert!(
            all.iter().all(|ends| ends.len() == 4),
            "there are not more chunks for it"
        );
        assert!(all.iter().flatten().all(|(_, samples)| (90..=170).contains(samples)));
        let together = |at| all.iter().flatten().filter(|end| end.0 == at).count() as u64;
        assert!((0..480).all(|at| together(at) <= STAGGER_GROUPS / 8));
    }
}
