//! Asks Linux how many connections wait at a Unix socket (sock_diag(7)).
//!
//! `/proc/net/unix` would not do. It has the name that a socket had before its rename, and no client of another network
//! namespace.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{major, minor};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

/// A socket's file, in the kernel's own numbers.
#[derive(PartialEq)]
struct SocketFile {
    inode: u32,
    device: u32,
}

/// The number of connections that no process has accepted. `None` if the socket does not listen, or Linux does not tell.
pub(crate) fn waiting_at(socket: &Path) -> Option<u32> {
    let metadata = socket.metadata().ok()?;
    let device = major(metadata.dev()) << MINOR_BITS | minor(metadata.dev());
    let found = find(&SocketFile { inode: metadata.ino() as u32, device });
    found.inspect_err(|error| log::debug!("cannot list the Unix sockets: {error}")).ok()?
}

fn find(file: &SocketFile) -> io::Result<Option<u32>> {
    let kernel = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    rustix::net::send(&kernel, &request(), SendFlags::empty())?;
    let mut buffer = vec![0; 32 << 10];
    loop {
        let (received, _) = rustix::net::recv(&kernel, &mut buffer[..], RecvFlags::empty())?;
        let mut messages = &buffer[..received];
        while let Some(length) = word(messages, 0) {
            // Any other message ends the list.
            if half_word(messages, 4) != Some(SOCK_DIAG_BY_FAMILY) {
                return Ok(None);
            }
            let attributes = messages.get(ATTRIBUTES_OFFSET..length as usize).ok_or(io::ErrorKind::InvalidData)?;
            if file_in(attributes).as_ref() == Some(file) {
                return Ok(attribute(attributes, UNIX_DIAG_RQLEN).and_then(|lengths| word(lengths, 0)));
            }
            messages = &messages[length as usize..];
        }
    }
}

/// A `struct nlmsghdr` and a `struct unix_diag_req`, which ask for the files and queues of all listeners.
fn request() -> [u8; REQUEST_BYTES] {
    let mut request = [0; REQUEST_BYTES];
    request[0..4].copy_from_slice(&(REQUEST_BYTES as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&(NLM_F_REQUEST | NLM_F_DUMP).to_ne_bytes());
    request[16] = AddressFamily::UNIX.as_raw() as u8;
    request[20..24].copy_from_slice(&(1u32 << TCP_LISTEN).to_ne_bytes());
    request[28..32].copy_from_slice(&(UDIAG_SHOW_VFS | UDIAG_SHOW_RQLEN).to_ne_bytes());
    request
}

fn file_in(attributes: &[u8]) -> Option<SocketFile> {
    let value = attribute(attributes, UNIX_DIAG_VFS)?;
    Some(SocketFile { inode: word(value, 0)?, device: word(value, 4)? })
}

/// The value of the attribute of a kind.
fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(half_word(attributes, 0)?);
        let value = attributes.get(4..length)?;
        if half_word(attributes, 2)? == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn word(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn half_word(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

const REQUEST_BYTES: usize = 40;
/// After a `struct nlmsghdr` and a `struct unix_diag_msg`.
const ATTRIBUTES_OFFSET: usize = 32;
// From the headers of Linux.
const MINOR_BITS: u32 = 20;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_DUMP: u16 = 0x300;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u32 = 10;
const UDIAG_SHOW_VFS: u32 = 0x2;
const UDIAG_SHOW_RQLEN: u32 = 0x10;
const UNIX_DIAG_VFS: u16 = 1;
const UNIX_DIAG_RQLEN: u16 = 4;

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    #[test]
    fn client_is_seen_before_it_is_accepted() {
        let folder = tempfile::tempdir_in("/dev/shm").unwrap();
        let socket = folder.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        assert_eq!(super::waiting_at(&socket), Some(0));
        let _client = UnixStream::connect(&socket).unwrap();
        assert_eq!(super::waiting_at(&socket), Some(1));
        drop(listener);
        assert_eq!(super::waiting_at(&socket), None);
    }
}
