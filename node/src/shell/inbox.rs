//! The single queue into the core thread.
//!
//! The channel is unbounded, but each sender is bounded: connections limit their outstanding requests, a gateway limits
//! its clients' calls, this node's own calls have a timeout, and threads send one result at a time.

use std::time::Instant;

use quorate_protocol::access::{Name, Principal, User};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::source::{SourceRequest, SourceResponse};
use quorate_transport::{Responder, Users};
use tokio::sync::{mpsc, oneshot};

use super::{Error, PendingCall};
use crate::driver;

/// An input for the core thread. `D` is the input type of its driver.
pub(super) enum Input<D = driver::Input> {
    /// From a client.
    Kv(Principal, KvRequest, Responder<KvResponse>),
    /// From an observer.
    Source(SourceRequest, Responder<SourceResponse>),
    /// From a handshake: look up the user with this name.
    Login(Name, oneshot::Sender<Option<User>>),
    /// From the server or another node, with the caller's deadline.
    Call(driver::Request, Instant, PendingCall),
    /// From our own threads and calls.
    Driver(D),
    /// The node cannot continue.
    Failed(Error),
}

/// The sending end; any thread may hold one.
pub(crate) struct Inbox<D = driver::Input>(mpsc::UnboundedSender<Input<D>>);

impl<D> Clone for Inbox<D> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<D> Inbox<D> {
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<Input<D>>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Self(sender), receiver)
    }

    pub(super) fn put(&self, input: Input<D>) {
        // Sending fails if the core thread has exited, in which case the input is not needed.
        let _ = self.0.send(input);
    }

    /// Queues an input for the driver.
    pub(crate) fn drive(&self, input: D) {
        self.put(Input::Driver(input));
    }

    /// Queues an input once the sockets of this thread have been served. The main loop does not yield while its inbox has
    /// inputs, so work that continues itself with [`drive`](Self::drive) would keep the process from responding.
    pub(super) fn drive_after_sockets(&self, input: D)
    where
        D: Send + 'static,
    {
        let inbox = self.clone();
        tokio::spawn(async move {
            // The runtime polls for I/O before it resumes a task that has yielded.
            tokio::task::yield_now().await;
            inbox.drive(input);
        });
    }

    /// Lets handshakes look up users in the state.
    pub(super) fn users(&self) -> Users
    where
        D: Send + 'static,
    {
        let inbox = self.clone();
        Box::new(move |name, found| inbox.put(Input::Login(name, found)))
    }

    /// Returns a [`Sentinel`], which a thread must keep for as long as it runs.
    pub(crate) fn sentinel(&self, of: impl Into<String>) -> Sentinel<D> {
        Sentinel { inbox: self.clone(), of: of.into() }
    }
}

/// Ends the process if its thread panics. Otherwise the node would look alive to others but do nothing.
pub(crate) struct Sentinel<D = driver::Input> {
    inbox: Inbox<D>,
    of: String,
}

impl<D> Drop for Sentinel<D> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.inbox.put(Input::Failed(Error::Failed(format!(
                "{} panicked; report the panic message as a bug, and restart the node",
                self.of
            ))));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[tokio::test]
    async fn a_socket_is_served_between_two_slices_of_work() {
        let (mut peer, socket) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        let socket = tokio::net::UnixStream::from_std(socket).unwrap();
        let serving = tokio::spawn(async move { socket.readable().await });
        peer.write_all(b"append").unwrap();

        let (inbox, mut inputs) = Inbox::new();
        inbox.drive_after_sockets("the next slice");
        inputs.recv().await.unwrap();
        assert!(serving.is_finished());
    }
}
