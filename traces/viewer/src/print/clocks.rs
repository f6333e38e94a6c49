//! Recomputes the vector clocks of all events from their causal order. The new clocks have no gaps, and include only
//! processes that have a log.

use std::collections::HashMap;
use std::io;

use crate::read::Trace;

/// The vector clock of an event. For each process, it holds the number of that process's events that happened before
/// the event, including the event itself. Counting starts at 1 with the first event that remains in a process's log.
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

/// Like [`with_clocks`], but the clocks have one counter for each lane instead of each process. A lane is a node or a
/// server within a process. `lanes` is the number of lanes, and `lane_of` gives the lane of each event. Events in
/// different lanes of one process are ordered only by the messages between the lanes.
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
