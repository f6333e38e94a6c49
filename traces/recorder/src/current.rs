//! The recorder of this process, which can come and go while the process runs.

use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;

use crate::record::Recorder;

/// The recorder, and the number of recorders so far.
static CURRENT: Mutex<(Option<Recorder>, u32)> = Mutex::new((None, 0));

static NUMBER: AtomicU32 = AtomicU32::new(0);

pub fn set(recorder: Option<Recorder>) {
    let mut current = CURRENT.lock();
    current.1 += 1;
    NUMBER.store(if recorder.is_some() { current.1 } else { 0 }, Ordering::Relaxed);
    current.0 = recorder;
}

#[must_use]
pub fn get() -> Option<Recorder> {
    CURRENT.lock().0.clone()
}

/// Returns a number that identifies the recorder, or zero if there is none. This is cheap enough for every message.
#[inline]
#[must_use]
pub fn number() -> u32 {
    NUMBER.load(Ordering::Relaxed)
}
