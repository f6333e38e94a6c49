//! `quorate spool`: makes each line of standard input durable on the local disk, and publishes it until a database has
//! it. See `docs/guides/sites.md`.
//!
//! The submodules are:
//! * `input` reads lines into [`crate::queue`], and `publisher` takes them out. They share the queue through `shared`.
//! * `hooks`: the commands that run when the spool goes offline or online.
//! * `status`: reports the waiting lines.
//! * `resend`: publishes the refused lines again.
//!
//! The spool keeps reading its input regardless of how the cluster responds. Until the input ends, the spool retries a
//! refused request in the same way as a request that failed in an outage.

mod args;
mod input;
mod publisher;
mod hooks;
mod status;
mod resend;
mod shared;

use std::cell::Cell;
use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_delivery::{POSITION_SUFFIX, RECEIPTS_PREFIX, is_receipt};
use rustix::process::Signal;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

pub use self::args::Spool;
use self::hooks::Hooks;
use self::publisher::{PublishError, Publisher};
use self::shared::{SpoolState, disk_failure};
use crate::files::{self, OpenError};
use crate::queue::Queue;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::print_message;
use quorate_cli_io::signals::Signals;

/// The maximum pause after a failed step.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The time for which the spool keeps running after a signal. The program that writes the lines often gets the same
/// signal, and its last lines are still in the pipe.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// The timeout for determining why the cluster does not respond, after `--wait` has expired.
const REASON_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs `quorate spool`.
pub fn spool(args: Spool) -> Pin<Box<dyn Future<Output = Result<Code, Failure>>>> {
    Box::pin(run(args))
}

async fn run(args: Spool) -> Result<Code, Failure> {
    if args.resend {
        return resend::resend(&args).await;
    }
    let Some(key) = args.key.as_deref().filter(|_| !args.status) else {
        return status::status(&args.dir, args.output.format()).map(|()| Code::Done);
    };
    let position_key =
        args.position_key.clone().unwrap_or_else(|| format!("{key}{POSITION_SUFFIX}"));
    if key.is_empty() || position_key.is_empty() || position_key == key {
        return Err(Failure::usage(
            "KEY and --position-key must be different, and must not be empty",
        ));
    }
    if !args.no_sink && !position_key.ends_with(POSITION_SUFFIX) {
        return Err(Failure::usage(format!(
            "--position-key must end with {POSITION_SUFFIX}, so that sinks recognise it"
        )));
    }
    if is_receipt(&position_key.as_str().into()) {
        return Err(Failure::usage(format!(
            "{position_key} is the name of a sink's receipt; choose a key outside {RECEIPTS_PREFIX}"
        )));
    }
    let cluster = ClusterTarget::with_login(&args.connect)?;
    let mut signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
    let (identity, _lock) = files::claim(&args.dir, key).map_err(|error| match error {
        OpenError::Create(error) => disk_failure(&args.dir)(error),
        error => Failure::usage(error),
    })?;
    let warn = |text: &str| print_message(&format!("warning: {text}"));
    let queue = Queue::open(&args.dir, args.bytes_max, warn).map_err(disk_failure(&args.dir))?;
    let shared = SpoolState::new(args.dir.clone(), queue);
    let client = cluster.client_of(&cluster.addresses)?;
    client.connection().links().wait_for_transfers();
    let publisher = Publisher::new(shared.clone(), identity, position_key.into(), client, &args);
    let mut hooks = Hooks::new(args.on_online.clone(), args.on_offline.clone(), args.offline_after);
    let run = SpoolRun {
        shared,
        served: Notify::new(),
        has_input_ended: Cell::new(false),
        last_reason: Cell::new(None),
    };
    let stop = async {
        signals.next().await;
        run.shared.is_stopping.store(true, Relaxed);
        sleep(STOP_GRACE).await;
    };
    let ended = tokio::select! {
        biased;
        () = hooks.run(&run.served) => unreachable!("the hooks run until they are dropped"),
        ended = run.publish(publisher, args.offline_after / 4) => ended,
        failure = run.read(&args, &cluster) => Err(failure),
        () = stop => Ok(()),
    };
    hooks.finish().await;
    run.conclude(ended)
}

/// The state shared by the tasks of a running spool.
struct SpoolRun {
    shared: Arc<SpoolState>,
    /// Notified whenever the cluster responds.
    served: Notify,
    has_input_ended: Cell<bool>,
    /// Why the last step failed, if it did.
    last_reason: Cell<Option<String>>,
}

impl SpoolRun {
    /// Reads the input to its end. Returns only if that fails, or if `--wait` then expires.
    async fn read(&self, args: &Spool, cluster: &ClusterTarget) -> Failure {
        let (sender, ended) = oneshot::channel();
        let shared = self.shared.clone();
        let when_full = args.when_full;
        // Use a plain thread, because the runtime would wait for the blocked read at shutdown.
        std::thread::spawn(move || sender.send(input::read(&shared, when_full)));
        if let Err(failure) = ended.await.expect("the input's thread does not panic") {
            return failure;
        }
        self.has_input_ended.set(true);
        self.shared.news.notify_one();
        let Some(wait) = args.wait else { return pending().await };
        sleep(wait).await;
        let reason = match self.last_reason.take() {
            Some(why) => Some(why),
            // No step has failed yet, because a step can take longer than `--wait`. Try to connect, to find the reason
            // for the delay.
            None => cluster.connect(REASON_TIMEOUT).await.err().map(|why| why.to_string()),
        };
        match reason {
            Some(why) => Failure::unavailable(format!("--wait timed out: {why}")),
            None => Failure::unavailable("--wait timed out")
                .hint("if this happens in every run, check that a sink is running, or wait longer"),
        }
    }

    /// Publishes lines. Returns once the input has ended, and either all lines are confirmed or the cluster refuses
    /// them.
    async fn publish(&self, mut publisher: Publisher, idle: Duration) -> Result<(), Failure> {
        // Each outage gets one line in the log, and so does each new refusal.
        let mut reported: Option<PublishError> = None;
        let mut was_overdue = false;
        loop {
            let is_last = self.has_input_ended.get();
            if is_last && self.waiting().await? == 0 {
                // Yield, so that the hooks see the last successful request.
                tokio::task::yield_now().await;
                return Ok(());
            }
            let Err(error) = publisher.step(idle, &self.served).await else {
                reported = None;
                let overdue = publisher.overdue();
                if let Some(why) = overdue.as_ref().filter(|_| !was_overdue) {
                    print_message(&format!("keeping all lines: {why}"));
                }
                was_overdue = overdue.is_some();
                self.last_reason.set(overdue);
                if self.waiting().await? == 0 && !self.has_input_ended.get() {
                    let _ = timeout(idle, self.shared.news.notified()).await;
                }
                continue;
            };
            if matches!(error, PublishError::NeedsOperator(_)) {
                // A refusal is a response too.
                self.served.notify_one();
            }
            match (&error, &reported) {
                (PublishError::Retryable(_), Some(PublishError::Retryable(_))) => {}
                (PublishError::NeedsOperator(why), _) if is_last => {
                    return Err(Failure::refused(why));
                }
                (PublishError::NeedsOperator(why), Some(PublishError::NeedsOperator(before)))
                    if why == before => {}
                (PublishError::Retryable(why) | PublishError::NeedsOperator(why), _) => {
                    print_message(&format!("cannot publish, and will keep trying: {why}"));
                }
                (PublishError::Fatal(failure), _) => return Err(Failure::unavailable(failure)),
            }
            if let PublishError::Retryable(why) | PublishError::NeedsOperator(why) = &error {
                self.last_reason.set(Some(why.clone()));
            }
            reported = Some(error);
            // New lines do not cut the pause short, but the end of the input does.
            let input_ends = async {
                while self.has_input_ended.get() == is_last {
                    self.shared.news.notified().await;
                }
            };
            let _ = timeout(idle.min(RETRY_PAUSE_MAX), input_ends).await;
        }
    }

    async fn waiting(&self) -> Result<u64, Failure> {
        self.shared.with(|queue| Ok(queue.waiting())).await
    }

    /// Reports the lines that are still waiting, and determines the exit code.
    fn conclude(&self, ended: Result<(), Failure>) -> Result<Code, Failure> {
        let queue = self.shared.lock();
        let dir = self.shared.dir.display();
        let left = format!("lines kept in {dir} for the next start: {}", queue.waiting());
        if let unsaved @ 1.. = self.shared.unsaved.load(Relaxed) {
            print_message(&format!(
                "warning: lines that were read, but are lost for lack of room: {unsaved}"
            ));
        }
        if let Err(failure) = ended {
            return Err(failure.hint(left));
        }
        if queue.waiting() > 0 {
            print_message(&left);
        }
        match queue.left_out() {
            count if count == 0 || self.shared.is_stopping.load(Relaxed) => Ok(Code::Done),
            count => Err(Failure::refused(format!(
                "lines skipped: {count}; all other lines of this run were published"
            ))),
        }
    }
}
