//! Passes listening sockets through an exec, together with the instance lock.
//!
//! Safe Rust cannot take ownership of an inherited descriptor by its number. Standard input therefore becomes a Unix
//! socket, in which one message waits with all the descriptors. Without any socket to pass, it is the lock itself.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};

/// Maximum number of descriptors in a message (`SCM_MAX_FD` in unix(7)).
const MAX_DESCRIPTORS: usize = 253;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS));

/// Returns the standard input through which the next agent gets `lock` and `sockets`.
///
/// # Errors
/// Fails if no descriptor is available.
pub fn pack(lock: OwnedFd, sockets: &[TcpListener]) -> io::Result<OwnedFd> {
    if sockets.is_empty() {
        return Ok(lock);
    }

    let mut descriptors = vec![lock.as_fd()];
    descriptors.extend(sockets.iter().take(MAX_DESCRIPTORS - 1).map(TcpListener::as_fd));
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));

    let (sender, receiver) = UnixDatagram::pair()?;
    rustix::net::sendmsg(sender, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(receiver.into())
}

/// Returns the sockets that [`pack`] has put into standard input, which becomes the lock. Any other standard input is left
/// as it is.
///
/// # Errors
/// Fails if standard input cannot be replaced.
pub fn unpack_stdin() -> io::Result<Vec<TcpListener>> {
    let Some((lock, sockets)) = unpack(rustix::stdio::stdin()) else { return Ok(Vec::new()) };
    rustix::stdio::dup2_stdin(lock)?;
    Ok(sockets)
}

fn unpack(packed: BorrowedFd<'_>) -> Option<(OwnedFd, Vec<TcpListener>)> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    rustix::net::recvmsg(packed, &mut [IoSliceMut::new(&mut [0])], &mut control, flags).ok()?;

    let RecvAncillaryMessage::ScmRights(mut descriptors) = control.drain().next()? else { return None };
    let lock = descriptors.next()?;
    Some((lock, descriptors.map(TcpListener::from).collect()))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::net::{Ipv4Addr, TcpStream};

    use super::*;

    #[test]
    fn packed_socket_keeps_listening_after_its_owner_has_closed_it() {
        let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = socket.local_addr().unwrap();
        let packed = pack(tempfile::tempfile().unwrap().into(), &[socket]).unwrap();
        let client = TcpStream::connect(address).unwrap();

        let (lock, sockets) = unpack(packed.as_fd()).unwrap();

        assert!(File::from(lock).metadata().unwrap().is_file());
        assert_eq!(sockets[0].accept().unwrap().1, client.local_addr().unwrap());
    }

    #[test]
    fn ordinary_standard_input_holds_no_sockets() {
        assert!(unpack(File::open("/dev/null").unwrap().as_fd()).is_none());
        assert!(unpack(UnixDatagram::pair().unwrap().0.as_fd()).is_none());
    }
}
