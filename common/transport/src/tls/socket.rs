//! Operations on an accepted socket.

use std::io;

use socket2::SockRef;
use tokio::net::TcpStream;

use crate::tls::{Socket, serial_of};
use quorate_protocol::access::Serial;

pub(crate) fn tcp_of(socket: &Socket) -> &TcpStream {
    match socket {
        Socket::Left(tcp) => tcp,
        Socket::Right(tls) => &tls.stream.get_ref().0.tcp,
    }
}

/// Returns the serial of the certificate that the peer has presented.
pub(crate) fn certificate_of(socket: &Socket) -> Option<Serial> {
    let Socket::Right(tls) = socket else { return None };
    let certificate = tls.stream.get_ref().1.peer_certificates()?.first()?;
    Some(serial_of(&webpki::EndEntityCert::try_from(certificate).ok()?))
}

/// Moves a socket to the current thread's runtime.
pub(crate) fn move_here(socket: &mut Socket) -> io::Result<()> {
    let tcp = match socket {
        Socket::Left(tcp) => tcp,
        Socket::Right(tls) => &mut tls.stream.get_mut().0.tcp,
    };
    let copy = SockRef::from(&*tcp).try_clone()?;
    *tcp = TcpStream::from_std(copy.into())?;
    Ok(())
}
