//! Unix signals.

use std::io;
use std::task::Poll;

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

use crate::error::Error;

/// Catches some signals, so that they no longer end the process.
pub struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub fn listen(to: &[Signal]) -> Result<Self, Error> {
        let listen =
            |signal: &Signal| Ok((*signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        let all: io::Result<_> = to.iter().map(listen).collect();
        all.map(Self).map_err(Error::cannot("listen for signals"))
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Signal {
        std::future::poll_fn(|cx| {
            let came = |(signal, listener): &mut (Signal, unix::Signal)| {
                listener.poll_recv(cx).is_ready().then_some(*signal)
            };
            self.0.iter_mut().find_map(came).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

pub fn name(signal: Signal) -> &'static str {
    match signal {
        Signal::TERM => "SIGTERM",
        Signal::INT => "SIGINT",
        Signal::HUP => "SIGHUP",
        _ => "a signal",
    }
}
