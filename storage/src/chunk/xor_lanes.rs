//! Decodes eight XOR chunks at once, one in each SIMD lane.
//!
//! Within a chunk, each sample must wait for the length of the one before, and jitter makes the branches on that length
//! unpredictable. The lanes use no branch, so every kind of sample costs the same. A chunk that is unusual or damaged
//! is left to [`super::xor_column`].

use super::xor_reader::HEADER_BYTES;
use crate::cursor::Cursor;
use model::{sample::SampleBuffer, time::TimeRange};

pub(super) const LANES: usize = 8;

/// Maximum bytes and samples of a chunk in a lane. Both are powers of two, so that positions can be masked instead of
/// bounds-checked.
const PAGE_BYTES: usize = 2048;
const SAMPLES_MAX: usize = 256;

/// Number of zero bytes after a chunk in its page. A lane decodes them as repeated samples until the longest chunk of
/// the group ends.
const PADDING_BYTES: usize = SAMPLES_MAX / 4 + 16;

/// Limits on timestamps and on the intervals between them, within which timestamps cannot overflow in one chunk.
const TIME_MAX: u64 = 1 << 62;
const DELTA_MAX: u64 = 1 << 40;

type Page = [u8; PAGE_BYTES + PADDING_BYTES];

/// One decoded sample from each lane.
#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Row {
    times: [u64; LANES],
    values: [u64; LANES],
    /// The bit position after the sample. The top bit is set once the lane has met an invalid sample.
    positions: [u64; LANES],
}

/// The input and output buffers for decoding one group of chunks.
pub(super) struct Lanes {
    pages: [Page; LANES],
    rows: [Row; SAMPLES_MAX],
    /// The number of samples in each lane; 0 if its chunk could not be decoded.
    counts: [usize; LANES],
}

/// Returns the number of samples in an XOR chunk. Returns `None` if the chunk has fewer than two samples or is too
/// large for a SIMD lane.
pub(super) fn lane_samples(chunk: &[u8]) -> Option<usize> {
    let count = usize::from(u16::from_be_bytes(*chunk.first_chunk::<HEADER_BYTES>()?));
    ((2..=SAMPLES_MAX).contains(&count) && chunk.len() <= PAGE_BYTES).then_some(count)
}

impl Lanes {
    /// Allocates the buffers. Returns `None` on a processor without AVX2.
    pub(super) fn new() -> Option<Box<Self>> {
        #[cfg(target_arch = "x86_64")]
        let has_avx2 = std::is_x86_feature_detected!("avx2");
        #[cfg(not(target_arch = "x86_64"))]
        let has_avx2 = false;
        has_avx2.then(|| {
            Box::new(Self {
                pages: [[0; _]; LANES],
                rows: [Row::default(); SAMPLES_MAX],
                counts: [0; LANES],
            })
        })
    }

    /// Decodes up to [`LANES`] chunks.
    pub(super) fn decode<'a>(&mut self, mut chunks: impl Iterator<Item = &'a [u8]>) {
        let (mut deltas, mut bits) = ([1; LANES], [0; LANES]);
        for lane in 0..LANES {
            let chunk = chunks.next().unwrap_or_default();
            let start = self.start(lane, chunk);
            if start.is_none() {
                self.pages[lane][..PADDING_BYTES].fill(0);
                self.rows[0].positions[lane] = 0;
            }
            (self.counts[lane], deltas[lane]) = start.unwrap_or((0, 1));
            bits[lane] = 8 * chunk.len() as u64;
        }
        #[cfg(target_arch = "x86_64")]
        #[expect(unsafe_code, reason = "SIMD")]
        // SAFETY: a `Lanes` exists only if AVX2 was detected.
        unsafe {
            let longest = self.counts.into_iter().max().unwrap_or(0);
            avx2::decode(&self.pages, &deltas, &mut self.rows[..longest]);
        }
        for (lane, count) in self.counts.iter_mut().enumerate() {
            if *count > 0 && self.rows[*count - 1].positions[lane] > bits[lane] {
                *count = 0;
            }
        }
    }

    /// Loads a chunk and its first sample. Returns its number of samples and its first interval.
    fn start(&mut self, lane: usize, chunk: &[u8]) -> Option<(usize, u64)> {
        let count = lane_samples(chunk)?;
        let mut cursor = Cursor::new(&chunk[HEADER_BYTES..]);
        let (at, value, delta) = (cursor.varint()?, cursor.be64()?, cursor.uvarint()?);
        let (page, first) = (&mut self.pages[lane], &mut self.rows[0]);
        page[..chunk.len()].copy_from_slice(chunk);
        page[chunk.len()..][..PADDING_BYTES].fill(0);
        (first.times[lane], first.values[lane]) = (at as u64, value);
        first.positions[lane] = 8 * (chunk.len() - cursor.remaining()) as u64;
        (at.unsigned_abs() <= TIME_MAX && (1..=DELTA_MAX).contains(&delta)).then_some((count, delta))
    }

    /// Appends the samples of a lane that lie in `range`. Returns false, and appends nothing, if it was not decoded.
    pub(super) fn append(&self, lane: usize, range: TimeRange, out: &mut SampleBuffer) -> bool {
        let (lane, mut rows) = (lane % LANES, &self.rows[..self.counts[lane]]);
        let time = |row: &Row| row.times[lane] as i64;
        let (Some(first), Some(last)) = (rows.first(), rows.last()) else {
            return false;
        };
        if time(first) < range.min || time(last) > range.max {
            rows = &rows[..rows.partition_point(|row| time(row) <= range.max)];
            rows = &rows[rows.partition_point(|row| time(row) < range.min)..];
        }
        out.timestamps.extend(rows.iter().map(time));
        out.values
            .extend(rows.iter().map(|row| f64::from_bits(row.values[lane])));
        if !out.starts.is_empty() {
            out.starts.resize(out.timestamps.len(), 0);
        }
        true
    }
}

#[cfg(target_arch = "x86_64")]
mod avx2 {
    use super::{LANES, PAGE_BYTES, Page, Row};
    use std::arch::x86_64::{
        __m128i, __m256i, _mm256_add_epi64 as add, _mm256_and_si256 as and, _mm256_blendv_epi8 as blend,
        _mm256_castsi256_pd, _mm256_cmpgt_epi64, _mm256_movemask_pd, _mm256_or_si256 as or, _mm256_set_epi64x,
        _mm256_set_m128i, _mm256_set1_epi64x as splat, _mm256_shuffle_epi8, _mm256_sllv_epi64 as left,
        _mm256_srli_epi64 as right_by, _mm256_srlv_epi64 as right, _mm256_sub_epi64 as sub, _mm256_unpackhi_epi64,
        _mm256_unpacklo_epi64, _mm256_xor_si256 as xor,
    };

    #[expect(unsafe_code, reason = "SIMD")]
    fn vector(lanes: &[u64; LANES], half: usize) -> __m256i {
        // SAFETY: both types are plain integers of the same size.
        unsafe { std::mem::transmute::<[u64; LANES], [__m256i; 2]>(*lanes)[half] }
    }

    #[expect(unsafe_code, reason = "SIMD")]
    fn store(vector: __m256i, lanes: &mut [u64; LANES], half: usize) {
        // SAFETY: both types are plain integers of the same size.
        lanes.as_chunks_mut().0[half] = unsafe { std::mem::transmute::<__m256i, [u64; 4]>(vector) };
    }

    /// Loads 16 bytes, starting with the byte that contains bit `position`.
    #[expect(unsafe_code, reason = "SIMD")]
    fn load(page: &Page, position: u64) -> __m128i {
        let bytes = page[position as usize / 8 % PAGE_BYTES..].first_chunk();
        // SAFETY: both types are plain integers of the same size.
        unsafe { std::mem::transmute::<[u8; 16], __m128i>(bytes.copied().unwrap_or_default()) }
    }

    /// Returns a mask with all bits set in each lane whose top bit is set, and zero in the other lanes.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn top(bits: __m256i) -> __m256i {
        _mm256_cmpgt_epi64(splat(0), bits)
    }

    /// The decoder state that four lanes keep between samples, in addition to their last [`Row`].
    struct State {
        delta: __m256i,
        /// Number of value bits outside the XOR window. `trailing` is how many of them are at the low end.
        unused: __m256i,
        trailing: __m256i,
    }

    /// Decodes into `rows[1..]`; the first row must already hold each chunk's first sample. The two halves of four
    /// lanes alternate, so that one computes while the other loads.
    #[target_feature(enable = "avx2")]
    pub(super) fn decode(pages: &[Page; LANES], deltas: &[u64; LANES], rows: &mut [Row]) {
        let [first, second, rest @ ..] = rows else { return };
        let [mut low, mut high] = [0, 1].map(|half| State {
            delta: vector(deltas, half),
            unused: splat(0),
            trailing: splat(0),
        });
        step::<0, true>(&mut low, pages, first, second);
        step::<1, true>(&mut high, pages, first, second);
        let mut last = &*second;
        for row in rest {
            step::<0, false>(&mut low, pages, last, row);
            step::<1, false>(&mut high, pages, last, row);
            last = row;
        }
    }

    /// Decodes one sample in four lanes. The `SECOND` sample of a chunk has no timestamp bits.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn step<const HALF: usize, const SECOND: bool>(
        state: &mut State,
        pages: &[Page; LANES],
        last: &Row,
        row: &mut Row,
    ) {
        let swap = _mm256_set_epi64x(
            0x0809_0a0b_0c0d_0e0f,
            0x0001_0203_0405_0607,
            0x0809_0a0b_0c0d_0e0f,
            0x0001_0203_0405_0607,
        );
        let bytes = |lane: usize| load(&pages[4 * HALF + lane], last.positions[4 * HALF + lane]);
        let even = _mm256_shuffle_epi8(_mm256_set_m128i(bytes(2), bytes(0)), swap);
        let odd = _mm256_shuffle_epi8(_mm256_set_m128i(bytes(3), bytes(1)), swap);
        let (high, low) = (_mm256_unpacklo_epi64(even, odd), _mm256_unpackhi_epi64(even, odd));
        // Extracts 64 of the 128 loaded bits, starting at `offset`. A sample always fits in the 128: up to 7 bits of
        // byte offset, 24 of timestamp, 13 of value header and 64 of value.
        let window = |offset| or(left(high, offset), right(low, sub(splat(64), offset)));
        let mut position = vector(&last.positions, HALF);
        let mut offset = and(position, splat(7));
        position = xor(position, offset);

        let mut invalid = splat(0);
        if !SECOND {
            let bits = window(offset);
            let changed = top(bits);
            let (length, change) = match _mm256_movemask_pd(_mm256_castsi256_pd(and(bits, add(bits, bits)))) {
                // Common case: no lane has a delta of deltas wider than 14 bits, which cover -8191 to 8192.
                0 => (and(changed, splat(15)), signed(right_by::<48>(bits), splat(8191))),
                _ => {
                    std::hint::cold_path();
                    let two = and(changed, top(left(bits, splat(1))));
                    let three = and(two, top(left(bits, splat(2))));
                    // A 64-bit delta of deltas is left to the scalar decoder.
                    invalid = and(three, left(bits, splat(3)));
                    let length = add(and(changed, splat(15)), add(and(two, splat(4)), and(three, splat(4))));
                    let bias = or(splat(8191), or(and(two, splat(0xffff)), and(three, splat(0x7_ffff))));
                    (length, signed(right(bits, sub(splat(63), length)), bias))
                }
            };
            offset = add(add(offset, splat(1)), length);
            state.delta = add(state.delta, and(change, changed));
        }

        // The value's control bits: `0` means unchanged, `10` reuses the XOR window, and `11` is followed by a new
        // window (five bits for the leading zeros, six for the width).
        let control = left(high, offset);
        let changed = top(control);
        let is_new = top(and(control, add(control, control)));
        let unused = and(sub(splat(0), right_by::<51>(control)), splat(63));
        let trailing = sub(unused, and(right_by::<57>(control), splat(31)));
        state.unused = blend(state.unused, unused, is_new);
        state.trailing = blend(state.trailing, trailing, is_new);
        offset = add(sub(add(offset, splat(1)), changed), and(is_new, splat(11)));
        let difference = and(left(right(window(offset), state.unused), state.trailing), changed);

        invalid = or(invalid, or(state.trailing, sub(state.delta, splat(1))));
        position = or(position, and(invalid, splat(i64::MIN)));
        position = add(add(position, offset), and(sub(splat(64), state.unused), changed));
        store(position, &mut row.positions, HALF);
        store(add(vector(&last.times, HALF), state.delta), &mut row.times, HALF);
        store(xor(vector(&last.values, HALF), difference), &mut row.values, HALF);
    }

    /// Decodes the low bits of each lane as a signed number from `-bias` to `bias + 1`.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn signed(bits: __m256i, bias: __m256i) -> __m256i {
        sub(and(add(bits, bias), or(add(bias, bias), splat(1))), bias)
    }
}
