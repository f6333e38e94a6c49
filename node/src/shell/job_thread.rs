//! A thread that does one kind of job, in order, so that the core thread does not wait for it.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::{io, thread};

use super::inbox::Inbox;

/// The core's end of the thread.
pub(crate) struct JobThread<Job> {
    jobs: Sender<Job>,
    thread: thread::JoinHandle<()>,
}

impl<Job: Send + 'static> JobThread<Job> {
    /// Starts the thread. `work` takes the jobs until there are no more, and reports a failure itself. A panic is
    /// reported here.
    pub(crate) fn start<D: Send + 'static>(
        name: &'static str,
        inbox: Inbox<D>,
        work: impl FnOnce(&Receiver<Job>, &Inbox<D>) + Send + 'static,
    ) -> io::Result<Self> {
        let (jobs, receiver) = channel();
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _sentinel = inbox.sentinel(format!("the {name} thread"));
            work(&receiver, &inbox);
        })?;
        Ok(Self { jobs, thread })
    }

    pub(crate) fn take(&self, job: Job) {
        // Fails if the thread has ended. It has reported why, and the process is ending.
        let _ = self.jobs.send(job);
    }

    /// Waits until the thread has done everything that was asked.
    pub(crate) fn close(self) {
        drop(self.jobs);
        let _ = self.thread.join();
    }
}

#[cfg(test)]
mod tests {
    use super::super::inbox::Input;
    use super::*;

    #[test]
    fn a_thread_that_panics_ends_the_node() {
        let (inbox, mut inputs) = <Inbox>::new();
        let thread = JobThread::start("log", inbox, |jobs, _| panic!("{:?}", jobs.recv())).unwrap();
        thread.take(1);
        let input = inputs.blocking_recv().unwrap();
        let Input::Failed(error) = input else { panic!("the node goes on") };
        assert!(error.to_string().contains("the log thread panicked"), "{error}");
    }

    #[test]
    fn a_closed_thread_reports_nothing() {
        let (inbox, mut inputs) = <Inbox>::new();
        let work = |jobs: &Receiver<u8>, _: &Inbox| assert_eq!(jobs.iter().count(), 1);
        let thread = JobThread::start("log", inbox, work).unwrap();
        thread.take(1);
        thread.close();
        assert!(inputs.blocking_recv().is_none());
    }
}
