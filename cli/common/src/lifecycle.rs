//! Starts and stops a long-running process, such as a server or a node.
//!
//! SIGTERM and SIGINT request a planned stop. So does the end of standard input, for a child of `quorate up`. A second
//! signal, or [`STOP_TIMEOUT`], ends the process at once.

use std::net::SocketAddr;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::oneshot;

use crate::args::Child;
use crate::exit::{Code, Failure};
use crate::notify::notify;
use crate::output::{print_data, print_message};
use crate::process::raise_open_files;
use crate::signals::{self, Signals};

/// Above the upper limit of the setting `stop_timeout`.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(660);

/// How many connections the system holds until they are accepted.
const BACKLOG: i32 = 1_024;

/// Raises the limit of open files, and detaches from the terminal if the parent asks for that.
pub fn prepare_child(child: Child) -> Result<(), Failure> {
    raise_open_files();
    if child.own_session {
        rustix::process::setsid().map_err(Failure::cannot("start a session"))?;
    }
    Ok(())
}

/// Listens on an address that was given with `flag`. Not a listener of tokio, because that would belong to one runtime.
pub fn listen(address: &str, flag: &str) -> Result<(std::net::TcpListener, SocketAddr), Failure> {
    let listen = || {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        // The standard library's queue is too short for many clients that reconnect at once.
        socket2::SockRef::from(&listener).listen(BACKLOG)?;
        let bound = listener.local_addr()?;
        Ok((listener, bound))
    };
    listen().map_err(|error: std::io::Error| {
        Failure::usage(format!(
            "cannot listen at {address}: {error}; give another address with {flag} HOST:PORT"
        ))
    })
}

/// Prints the listening address, for people and for a parent process that waits for it.
///
/// The process is ready for systemd now. That cannot wait for a majority: the first machine would never get ready.
pub fn announce(role: &str, bound: SocketAddr, child: Child) -> Result<(), Failure> {
    print_message(&format!("quorate {role} listens at {bound}"));
    notify("READY=1");
    if child.announce {
        print_data(format!("{bound}\n"))?;
    }
    Ok(())
}

/// A future that completes when the process should stop.
pub fn stop(child: Child) -> Result<impl Future<Output = ()> + Send + 'static, Failure> {
    let mut signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
    // `parent_gone` completes when `alive` is dropped: when the parent's pipe closes, or never without one.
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
    Ok(async move {
        let _alive = alive;
        let why = tokio::select! {
            signal = signals.next() => signals::name(signal),
            _ = parent_gone => "the parent is gone",
        };
        print_message(&format!("stopping: {why}"));
        notify("STOPPING=1");
        tokio::spawn(async move {
            let why = tokio::select! {
                signal = signals.next() => format!("{} again", signals::name(signal)),
                () = tokio::time::sleep(STOP_TIMEOUT) => {
                    format!("the stop took over {} s", STOP_TIMEOUT.as_secs())
                }
            };
            print_message(&format!("ending at once: {why}"));
            std::process::exit(i32::from(Code::Unavailable as u8));
        });
    })
}
