//! Cache prefetch hints, for loops over data that is scattered in memory.

/// Has the cache line in which `place` begins fetched, and does not wait for it. Changes nothing but time.
#[inline(always)]
pub fn prefetch<T: ?Sized>(place: &T) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        #[expect(unsafe_code, reason = "there is no safe way to give this hint")]
        // SAFETY: a hint neither reads nor writes, and never faults.
        unsafe {
            _mm_prefetch::<_MM_HINT_T0>(std::ptr::from_ref(place).cast())
        }
    }
    // Others have no such hint in stable Rust, and go without.
    #[cfg(not(target_arch = "x86_64"))]
    let _ = place;
}

/// Bytes of a cache line.
const LINE_BYTES: usize = 64;

/// The same for all lines of a short list.
#[inline]
pub fn prefetch_all<T>(items: &[T]) {
    items
        .iter()
        .step_by((LINE_BYTES / size_of::<T>()).max(1))
        .for_each(prefetch);
    items.last().into_iter().for_each(prefetch);
}
