//! Computes the clocks of all events anew from their order: without gaps, and only for processes that
//! have a log.

use std::collections::HashMap;
use std::io;

use crate::read::Trace;

/// The clock of an event: how many events of each process it follows, itself included. The first event that
/// is still in the log of a process has count 1.
pub(crate) type Counts = Vec<u32>;

/// Calls `each` for all events in order, with their clocks.
///
/// Memory: a clock for each process, and one for each message in flight.
pub(crate) fn with_clocks(
    trace: &Trace,
    mut each: impl FnMut(u32, &Counts) -> io::Result<()>,
) -> io::Result<()> {
    // How many events still need the clock of each cause.
    let mut readers: HashMap<u32, u32> = HashMap::new();
    for &index in &trace.order {
        for cause in remote_causes(trace, index) {
            *readers.entry(cause).or_default() += 1;
        }
    }
    let mut clocks = vec![vec![0; trace.processes.len()]; trace.processes.len()];
    let mut sent: HashMap<u32, Counts> = HashMap::new();
    for &index in &trace.order {
        let process = trace.events[index as usize].process as usize;
        for cause in remote_causes(trace, index) {
            let (clock, known) = (&mut clocks[process], &sent[&cause]);
            clock.iter_mut().zip(known).for_each(|(mine, theirs)| *mine = (*mine).max(*theirs));
            let left = readers.get_mut(&cause).expect("all causes were counted");
            *left -= 1;
            if *left == 0 {
                sent.remove(&cause);
            }
        }
        let first = trace.processes[process].events.start;
        clocks[process][process] = index - first as u32 + 1;
        each(index, &clocks[process])?;
        if readers.get(&index).is_some_and(|&left| left > 0) {
            sent.insert(index, clocks[process].clone());
        }
    }
    Ok(())
}

/// The direct causes of an event in other processes.
fn remote_causes(trace: &Trace, index: u32) -> impl Iterator<Item = u32> + '_ {
    let own = trace.events[index as usize].process;
    trace.causes(index).filter(move |&cause| trace.events[cause as usize].process != own)
}
