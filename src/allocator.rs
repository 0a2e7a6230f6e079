//! The program's allocator: mimalloc, which leaves buffers of medium size to glibc in a process with little memory.
//!
//! For each thread and size class, mimalloc keeps such buffers in pages of up to 4 MiB, and one buffer in use keeps its
//! whole page resident. That costs a busy process tens of megabytes whatever its size. Glibc returns the free space
//! between buffers, but takes a lock.
#![expect(unsafe_code, reason = "allocators have only unsafe interfaces")]

use mimalloc::MiMalloc;
use std::{
    alloc::{GlobalAlloc, Layout, System},
    ops::Range,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// The sizes that mimalloc puts into its medium and large pages.
const MEDIUM_BYTES: Range<usize> = 10 << 10..512 << 10;

/// Whether new buffers of medium size come from glibc.
static IS_COMPACT: AtomicBool = AtomicBool::new(false);

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod glibc {
    use std::ffi::c_int;

    pub(super) const M_TRIM_THRESHOLD: c_int = -1;
    pub(super) const M_MMAP_THRESHOLD: c_int = -3;

    // SAFETY: these are the declarations in mallopt(3) and malloc_trim(3), and the functions accept any argument.
    unsafe extern "C" {
        pub(super) safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        pub(super) safe fn malloc_trim(pad: usize) -> c_int;
    }
}

/// From now on, prefers a small resident size to speed. Does nothing without glibc.
pub(crate) fn make_compact() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // With the defaults, a buffer above 128 KiB would be mapped and unmapped at each use.
        glibc::mallopt(glibc::M_MMAP_THRESHOLD, 1 << 20);
        glibc::mallopt(glibc::M_TRIM_THRESHOLD, 1 << 20);
        IS_COMPACT.store(true, Relaxed);
    }
}

/// Returns the free space between glibc's buffers to the system.
pub(crate) fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    if IS_COMPACT.load(Relaxed) {
        glibc::malloc_trim(0);
    }
}

#[inline]
fn goes_to_system(size: usize) -> bool {
    MEDIUM_BYTES.contains(&size) && IS_COMPACT.load(Relaxed)
}

/// Returns whether a buffer came from the system allocator. This checks the address, because the buffer may predate the
/// call of [`make_compact`].
#[inline]
fn is_from_system(pointer: *mut u8, layout: Layout) -> bool {
    // SAFETY: the function accepts any address.
    goes_to_system(layout.size()) && !unsafe { libmimalloc_sys::mi_is_in_heap_region(pointer.cast()) }
}

/// The global allocator of the `narthex` binary.
#[derive(Debug)]
pub struct Allocator;

impl Allocator {
    /// The only value of this type.
    pub const GLOBAL: Self = Self;
}

// SAFETY: each block comes from one of two allocators, with the caller's layout, and returns to the same one.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match goes_to_system(layout.size()) {
            true => unsafe { System.alloc(layout) },
            false => unsafe { MiMalloc.alloc(layout) },
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match goes_to_system(layout.size()) {
            true => unsafe { System.alloc_zeroed(layout) },
            false => unsafe { MiMalloc.alloc_zeroed(layout) },
        }
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        match is_from_system(pointer, layout) {
            true => unsafe { System.dealloc(pointer, layout) },
            false => unsafe { MiMalloc.dealloc(pointer, layout) },
        }
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        match (is_from_system(pointer, layout), goes_to_system(size)) {
            (false, false) => unsafe { MiMalloc.realloc(pointer, layout, size) },
            (true, true) => unsafe { System.realloc(pointer, layout, size) },
            _ => unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(pointer, size.min(layout.size()));
                    self.dealloc(pointer, layout);
                }
                moved
            },
        }
    }
}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests {
    use super::*;

    #[test]
    fn buffer_keeps_its_content_and_alignment_while_it_moves_between_the_allocators() {
        let mut layout = Layout::from_size_align(20_000, 64).unwrap();
        // SAFETY: the buffer always has at least 100 bytes, and `layout` follows its size.
        unsafe {
            let mut buffer = Allocator.alloc_zeroed(layout);
            buffer.write_bytes(7, 100);
            make_compact();
            for size in [30_000, 300_000, 3_000_000, 20_000, 100, 20_000] {
                buffer = Allocator.realloc(buffer, layout, size);
                layout = Layout::from_size_align(size, 64).unwrap();
                trim();
                assert_eq!(is_from_system(buffer, layout), MEDIUM_BYTES.contains(&size));
                assert_eq!((buffer.addr() % 64, *buffer.cast::<[u8; 100]>()), (0, [7; 100]));
            }
            Allocator.dealloc(buffer, layout);
        }
    }
}
