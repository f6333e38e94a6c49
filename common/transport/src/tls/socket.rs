//! Operations on the TCP connection below an accepted socket.

use std::io;

use socket2::SockRef;
use tokio::net::TcpStream;

use crate::tls::Socket;

pub(crate) fn tcp_of(socket: &Socket) -> &TcpStream {
    match socket {
        Socket::Left(tcp) => tcp,
        Socket::Right(tls) => &tls.get_ref().0.tcp,
    }
}

/// Moves a socket to the current thread's runtime.
pub(crate) fn move_here(socket: &mut Socket) -> io::Result<()> {
    let tcp = match socket {
        Socket::Left(tcp) => tcp,
        Socket::Right(tls) => &mut tls.get_mut().0.tcp,
    };
    let copy = SockRef::from(&*tcp).try_clone()?;
    *tcp = TcpStream::from_std(copy.into())?;
    Ok(())
}
