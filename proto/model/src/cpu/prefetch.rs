//! Cache prefetch hints, for loops over data that is scattered in memory.

/// Starts loading the first cache line of `value` without waiting for it. Affects only performance.
#[inline(always)]
pub fn prefetch<T: ?Sized>(value: &T) {
    prefetch_lines(std::ptr::from_ref(value).cast(), 1);
}

/// Prefetches `count` cache lines, which need not be allocated.
#[inline(always)]
pub(crate) fn prefetch_lines(start: *const i8, count: usize) {
    #[cfg(target_arch = "x86_64")]
    for line in 0..count {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        #[expect(unsafe_code, reason = "there is no safe way to give this hint")]
        // SAFETY: a prefetch has no observable memory access and never faults.
        unsafe {
            _mm_prefetch::<_MM_HINT_T0>(start.wrapping_add(line * LINE_BYTES))
        }
    }
    // Stable Rust has no prefetch intrinsic for other architectures.
    #[cfg(not(target_arch = "x86_64"))]
    let _ = (start, count);
}

/// Size of a cache line in bytes.
const LINE_BYTES: usize = 64;

/// Prefetches all cache lines of a short slice.
#[inline]
pub fn prefetch_all<T>(items: &[T]) {
    items
        .iter()
        .step_by((LINE_BYTES / size_of::<T>()).max(1))
        .for_each(prefetch);
    items.last().into_iter().for_each(prefetch);
}
