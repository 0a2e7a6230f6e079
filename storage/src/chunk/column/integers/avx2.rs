//! Decodes a group of integers four at a time. The compiler vectorises neither the unpacking nor the running sums.
#![expect(unsafe_code, reason = "SIMD")]

use super::{Decoder, GROUP, Window};
use std::arch::x86_64::{
    __m256i, _mm256_add_epi64 as add, _mm256_and_si256 as and, _mm256_blend_epi32, _mm256_bslli_epi128,
    _mm256_extract_epi64, _mm256_mul_epi32, _mm256_permute4x64_epi64 as permute, _mm256_set1_epi64x as splat,
    _mm256_setr_epi64x, _mm256_srli_epi64, _mm256_srlv_epi64, _mm256_sub_epi64 as sub, _mm256_xor_si256 as xor,
};

/// The widest integers of which one load covers four.
const NARROW_BITS: usize = 16;

/// The widest integers of which one load covers two.
const WIDE_BITS: usize = 28;

/// Like [`Decoder::decode`]. Returns false, and does nothing, if the CPU lacks AVX2 or the numbers are too large.
#[inline(always)]
pub(super) fn decode(decoder: &mut Decoder, window: &Window, width: usize, group: &mut [i64; GROUP]) -> bool {
    if width > WIDE_BITS || !(0..=i32::MAX.into()).contains(&decoder.divisor) || !std::is_x86_feature_detected!("avx2")
    {
        return false;
    }
    // SAFETY: the CPU has AVX2.
    unsafe { decode_vectors(decoder, window, width, group) };
    true
}

#[target_feature(enable = "avx2")]
#[inline]
fn decode_vectors(decoder: &mut Decoder, window: &Window, width: usize, group: &mut [i64; GROUP]) {
    let load = |bit: usize| splat(i64::from_le_bytes(window[bit / 8 % 256..].as_chunks().0[0]));
    let (mut vectors, bits) = ([splat(0); GROUP / 4], width as i64);
    // Eight integers end on a byte boundary, so every second vector has the same shifts.
    if width <= NARROW_BITS {
        let even = _mm256_setr_epi64x(0, bits, 2 * bits, 3 * bits);
        let shifts = [even, add(even, splat(4 * bits % 8))];
        for (index, vector) in vectors.iter_mut().enumerate() {
            *vector = _mm256_srlv_epi64(load(4 * index * width), shifts[index % 2]);
        }
    } else {
        let pairs = |low: i64, high: i64| _mm256_setr_epi64x(low % 8, low % 8 + bits, high % 8, high % 8 + bits);
        let shifts = [pairs(0, 2 * bits), pairs(4 * bits, 6 * bits)];
        for (index, vector) in vectors.iter_mut().enumerate() {
            let words = _mm256_blend_epi32::<0xf0>(load(4 * index * width), load((4 * index + 2) * width));
            *vector = _mm256_srlv_epi64(words, shifts[index % 2]);
        }
    }
    for vector in &mut vectors {
        *vector = and(*vector, splat((1 << bits) - 1));
    }
    if decoder.is_signed {
        for vector in &mut vectors {
            *vector = xor(_mm256_srli_epi64::<1>(*vector), sub(splat(0), and(*vector, splat(1))));
        }
    }
    for vector in &mut vectors {
        *vector = add(_mm256_mul_epi32(*vector, splat(decoder.divisor)), splat(decoder.base));
    }
    for sum in &mut decoder.sums[2 - decoder.order..] {
        let mut carry = splat(*sum);
        for vector in &mut vectors {
            let pairs = add(*vector, _mm256_bslli_epi128::<8>(*vector));
            let own = add(pairs, _mm256_blend_epi32::<0x0f>(permute::<0x55>(pairs), splat(0)));
            *vector = add(own, carry);
            carry = add(carry, permute::<0xff>(own));
        }
        *sum = _mm256_extract_epi64::<0>(carry);
    }
    // SAFETY: both types are plain integers of the same size.
    *group = unsafe { std::mem::transmute::<[__m256i; GROUP / 4], [i64; GROUP]>(vectors) };
}
