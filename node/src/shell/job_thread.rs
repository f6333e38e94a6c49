//! A thread that does one kind of job, in order, so that the core thread does not wait for it.

use std::sync::mpsc::{Receiver, RecvError, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::Duration;
use std::{io, thread};

use quorate_transport::progress::{ThreadProgress, WatchedThread};

use super::inbox::Inbox;

/// The core's end of the thread.
pub(crate) struct JobThread<Job> {
    jobs: Sender<Job>,
    thread: thread::JoinHandle<()>,
}

impl<Job: Send + 'static> JobThread<Job> {
    /// Starts the thread. `work` must process jobs until the queue closes, and report its own errors. If `work` panics,
    /// the panic is reported to `inbox`.
    pub(crate) fn start<D: Send + 'static>(
        name: &'static str,
        inbox: Inbox<D>,
        progress: &ThreadProgress,
        work: impl FnOnce(&Jobs<Job>, &Inbox<D>) + Send + 'static,
    ) -> io::Result<Self> {
        let (jobs, receiver) = channel();
        let receiver = Jobs { receiver, thread: progress.watch(name) };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _sentinel = inbox.sentinel(format!("the {name} thread"));
            work(&receiver, &inbox);
        })?;
        Ok(Self { jobs, thread })
    }

    pub(crate) fn take(&self, job: Job) {
        // Sending fails if the thread has exited. The thread has then reported the reason, and the process is exiting.
        let _ = self.jobs.send(job);
    }

    /// Waits until the thread has finished all queued jobs.
    pub(crate) fn close(self) {
        drop(self.jobs);
        let _ = self.thread.join();
    }
}

/// The receiving end of the job queue. A thread that is waiting for a job counts as making progress, not as stuck.
pub(crate) struct Jobs<Job> {
    receiver: Receiver<Job>,
    thread: WatchedThread,
}

impl<Job> Jobs<Job> {
    pub(crate) fn recv(&self) -> Result<Job, RecvError> {
        loop {
            match self.recv_timeout(self.thread.interval()) {
                Ok(job) => return Ok(job),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(RecvError),
            }
        }
    }

    pub(crate) fn recv_timeout(&self, timeout: Duration) -> Result<Job, RecvTimeoutError> {
        let job = self.receiver.recv_timeout(timeout);
        self.thread.beat();
        job
    }

    pub(crate) fn try_recv(&self) -> Result<Job, TryRecvError> {
        self.receiver.try_recv()
    }
}

#[cfg(test)]
mod tests {
    use super::super::inbox::Input;
    use super::*;

    #[test]
    fn a_thread_that_panics_ends_the_node() {
        let (inbox, mut inputs) = <Inbox>::new();
        let thread = JobThread::start("log", inbox, &ThreadProgress::default(), |jobs, _| {
            panic!("{:?}", jobs.recv())
        })
        .unwrap();
        thread.take(1);
        let input = inputs.blocking_recv().unwrap();
        let Input::Failed(error) = input else { panic!("the node did not fail") };
        assert!(error.to_string().contains("the log thread panicked"), "{error}");
    }

    #[test]
    fn a_closed_thread_reports_nothing() {
        let (inbox, mut inputs) = <Inbox>::new();
        let work = |jobs: &Jobs<u8>, _: &Inbox| {
            assert_eq!([jobs.recv(), jobs.recv()], [Ok(1), Err(RecvError)]);
        };
        let thread = JobThread::start("log", inbox, &ThreadProgress::default(), work).unwrap();
        thread.take(1);
        thread.close();
        assert!(inputs.blocking_recv().is_none());
    }
}
