//! Recomputes the vector clocks of all events from their causal order, without gaps, and only for processes that have a
//! log.

use std::collections::HashMap;
use std::io;

use crate::read::Trace;

/// The clock of an event: the number of events of each process that it follows, including itself. The first event that
/// remains in a process's log has count 1.
pub(crate) type Counts = Vec<u32>;

/// Calls `each` for all events in order, with their clocks.
///
/// Memory use is one clock for each process, and one for each message in flight.
pub(crate) fn with_clocks(
    trace: &Trace,
    each: impl FnMut(u32, &Counts) -> io::Result<()>,
) -> io::Result<()> {
    let process_of: Vec<_> = trace.events.iter().map(|event| event.process as usize).collect();
    with_lane_clocks(trace, &process_of, trace.processes.len(), each)
}

/// Like [`with_clocks`], with an entry for each of `lanes` lanes. `lane_of` has the lane of each event. Two lanes of
/// one process are ordered only by their messages.
pub(crate) fn with_lane_clocks(
    trace: &Trace,
    lane_of: &[usize],
    lanes: usize,
    mut each: impl FnMut(u32, &Counts) -> io::Result<()>,
) -> io::Result<()> {
    let remote_causes = |index: u32| {
        let lane = lane_of[index as usize];
        trace.learned_of(index).filter(move |&cause| lane_of[cause as usize] != lane)
    };
    // For each cause, the number of events that still need its clock.
    let mut readers: HashMap<u32, u32> = HashMap::new();
    for &index in &trace.order {
        for cause in remote_causes(index) {
            *readers.entry(cause).or_default() += 1;
        }
    }
    let mut clocks = vec![vec![0; lanes]; lanes];
    let mut sent: HashMap<u32, Counts> = HashMap::new();
    for &index in &trace.order {
        let lane = lane_of[index as usize];
        for cause in remote_causes(index) {
            let clock = &mut clocks[lane];
            let known = &sent[&cause];
            clock.iter_mut().zip(known).for_each(|(mine, theirs)| *mine = (*mine).max(*theirs));
            let left = readers.get_mut(&cause).expect("all causes were counted");
            *left -= 1;
            if *left == 0 {
                sent.remove(&cause);
            }
        }
        clocks[lane][lane] += 1;
        each(index, &clocks[lane])?;
        if readers.get(&index).is_some_and(|&left| left > 0) {
            sent.insert(index, clocks[lane].clone());
        }
    }
    Ok(())
}
