//! A deterministic executor that runs tasks on one thread, in simulated time.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt as _;
use futures::future::{Either, LocalBoxFuture, select};
use quorate_protocol::time::{Millis, Moment};

use crate::scheduler::{Scheduler, Slot};

#[derive(Default)]
pub(crate) struct Executor {
    /// Each event is a timer, which wakes a task.
    scheduler: RefCell<Scheduler<Waker>>,
    tasks: RefCell<BTreeMap<u64, (LocalBoxFuture<'static, ()>, Waker)>>,
    ready: Arc<Ready>,
}

/// The tasks that were woken. The mutex is only there because a `Waker` must be `Sync`.
#[derive(Default)]
struct Ready(Mutex<VecDeque<u64>>);

impl Ready {
    fn queue(&self) -> MutexGuard<'_, VecDeque<u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct TaskWaker(u64, Arc<Ready>);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.1.queue().push_back(self.0);
    }
}

impl Executor {
    pub(crate) fn now(&self) -> Moment {
        self.scheduler.borrow().now()
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let id = self.scheduler.borrow_mut().next_serial();
        let waker = Waker::from(Arc::new(TaskWaker(id, Arc::clone(&self.ready))));
        waker.wake_by_ref();
        self.tasks.borrow_mut().insert(id, (task.boxed_local(), waker));
    }

    /// Polls the task that was woken first. Does nothing if no task is ready.
    pub(crate) fn poll_next(&self) {
        let Some(id) = self.ready.queue().pop_front() else { return };
        let task = self.tasks.borrow_mut().remove(&id);
        if let Some((mut task, waker)) = task
            && task.poll_unpin(&mut Context::from_waker(&waker)).is_pending()
        {
            self.tasks.borrow_mut().insert(id, (task, waker));
        }
    }

    pub(crate) fn has_ready_task(&self) -> bool {
        !self.ready.queue().is_empty()
    }

    pub(crate) fn next_timer(&self) -> Option<Moment> {
        self.scheduler.borrow().next_at()
    }

    /// Advances the time to the next timer, and wakes its task.
    ///
    /// # Panics
    /// Panics on deadlock: every task is waiting, and no timer is set.
    pub(crate) fn fire_timer(&self) {
        let waker = self.scheduler.borrow_mut().pop().expect("a timer is set");
        waker.wake();
    }

    /// Advances the time. No timer must be due before `now`.
    pub(crate) fn advance_to(&self, now: Moment) {
        self.scheduler.borrow_mut().advance_to(now);
    }

    /// Drops all tasks, including those that are spawned while other tasks are dropped. Tasks hold references to the
    /// executor's owner, which would otherwise leak.
    pub(crate) fn clear(&self) {
        while !self.tasks.borrow().is_empty() {
            drop(self.tasks.take());
        }
    }

    pub(crate) fn sleep_until(&self, until: Moment) -> Sleep<'_> {
        Sleep { executor: self, timer: self.scheduler.borrow_mut().reserve(until) }
    }

    pub(crate) fn sleep(&self, time: Millis) -> Sleep<'_> {
        self.sleep_until(self.now() + time)
    }

    /// Runs `work` until the deadline. If it has not finished by then, drops it and returns `None`.
    pub(crate) async fn until<T>(
        &self,
        deadline: Moment,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        match select(pin!(work), self.sleep_until(deadline)).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }
}

pub(crate) struct Sleep<'a> {
    executor: &'a Executor,
    timer: Slot,
}

impl Future for Sleep<'_> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.executor.now() >= self.timer.at {
            return Poll::Ready(());
        }
        self.executor.scheduler.borrow_mut().fill(self.timer, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep<'_> {
    fn drop(&mut self) {
        self.executor.scheduler.borrow_mut().cancel(self.timer);
    }
}
