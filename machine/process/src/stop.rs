//! Planned stops (graceful shutdown).
//!
//! SIGTERM and SIGINT request a planned stop. So does the end of standard input, for a child of `quorate up`. A second
//! signal, or [`STOP_TIMEOUT`], ends the process at once.

use std::pin::Pin;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::oneshot;

use crate::error::Error;
use crate::notify::{notify, print_message};
use crate::options::Child;
use crate::signals::{self, Signals};

/// The time limit for a planned stop. It exceeds the maximum value of the setting `stop_timeout`.
const STOP_TIMEOUT: Duration = Duration::from_secs(660);

/// The documented exit code of a server or a node that had to stop.
const EXIT_UNAVAILABLE: i32 = 5;

/// Completes when the role should stop.
pub type Stop = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Installs the signal handlers.
pub(crate) fn on_signal(child: Child) -> Result<Stop, Error> {
    let mut signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
    // `parent_gone` completes when `alive` is dropped, which happens when the parent's pipe closes. Without a pipe, it
    // never completes.
    let (alive, parent_gone) = oneshot::channel::<()>();
    let alive = match child.parent_pipe {
        true => {
            std::thread::spawn(move || {
                // The parent never writes: the pipe only closes when the parent ends.
                let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
                drop(alive);
            });
            None
        }
        false => Some(alive),
    };
    Ok(Box::pin(async move {
        let _alive = alive;
        let why = tokio::select! {
            signal = signals.next() => signals::name(signal),
            _ = parent_gone => "the parent process has exited",
        };
        print_message(&format!("stopping: {why}"));
        notify("STOPPING=1");
        tokio::spawn(async move {
            let why = tokio::select! {
                signal = signals.next() => format!("received {} again", signals::name(signal)),
                () = tokio::time::sleep(STOP_TIMEOUT) => {
                    format!("the shutdown took longer than {} s", STOP_TIMEOUT.as_secs())
                }
            };
            print_message(&format!("exiting immediately: {why}"));
            std::process::exit(EXIT_UNAVAILABLE);
        });
    }))
}
