//! Measures the peak memory of a call, to check that a short message cannot cause large allocations.
//!
//! For tests only. The test binary makes [`Counting`] its global allocator. The allocator counts the allocations of the
//! whole process, so measure only one call at a time.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The system allocator, which also counts the allocated bytes.
pub struct Counting;

/// The approximate overhead of each allocation.
const OVERHEAD_BYTES: usize = 16;

static LIVE: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every call is passed on unchanged to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let bytes = layout.size() + OVERHEAD_BYTES;
        let live = LIVE.fetch_add(bytes, Relaxed) + bytes;
        PEAK.fetch_max(live, Relaxed);
        // SAFETY: the caller guarantees what the system allocator requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        LIVE.fetch_sub(layout.size() + OVERHEAD_BYTES, Relaxed);
        // SAFETY: the caller guarantees what the system allocator requires.
        unsafe { System.dealloc(memory, layout) }
    }
}

/// Runs `work`. Returns its result and the largest number of bytes that it held at once.
pub fn measured<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = LIVE.load(Relaxed);
    PEAK.store(before, Relaxed);
    let done = work();
    (done, PEAK.load(Relaxed).saturating_sub(before))
}
