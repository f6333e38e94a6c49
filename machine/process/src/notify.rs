//! Messages to the operator, and to systemd for a unit with `Type=notify`. See `sd_notify(3)`.

use std::ffi::OsStr;
use std::io::{self, Write as _};
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Prints a line on standard error. Unlike `eprintln!`, this does not panic if standard error is closed.
pub(crate) fn print_message(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Sends a line such as `READY=1`, if systemd has started this process.
pub(crate) fn notify(line: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let send = |to| UnixDatagram::unbound()?.send_to_addr(line.as_bytes(), &to);
    if let Err(error) = address(&socket).and_then(send) {
        print_message(&format!("warning: cannot notify systemd at {}: {error}", socket.display()));
    }
}

fn address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}
