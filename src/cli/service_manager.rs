//! Talks to systemd, if systemd has started this process: reports its state (sd_notify(3)), and has systemd keep the
//! listener of a disk, and the connection of a paused machine, from one process to the next (sd_listen_fds(3)).

use std::env;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, Shutdown, SocketAddrUnix};

use device::vhost::listener;
use device::vhost::parking::ConnectionStore;
use device::vhost::socket::{FileIdentity, Socket};
use process::wait;

/// Whether a service manager waits for this process to be ready.
pub fn is_there() -> bool {
    env::var_os("NOTIFY_SOCKET").is_some()
}

/// Sends a state such as `READY=1`. Does nothing without a service manager.
pub fn tell(state: &str) {
    tell_with(state, &[]);
}

/// Starts a thread that keeps asking systemd for more time once `stop` is readable. The unit can then have a short timeout,
/// which holds for a process that has exited, and of which the kernel keeps a thread.
pub fn extend_stop(stop: BorrowedFd<'_>) -> io::Result<()> {
    if !is_there() {
        return Ok(());
    }
    let stop = stop.try_clone_to_owned()?;
    let extend = move || {
        while rustix::event::poll(&mut [PollFd::new(&stop, PollFlags::IN)], None) == Err(rustix::io::Errno::INTR) {}
        for _ in 0..STOP_SECONDS_MAX {
            tell("EXTEND_TIMEOUT_USEC=5000000");
            wait::pause(Duration::from_secs(1));
        }
    };
    thread::Builder::new().name("extend-stop".to_owned()).spawn(extend).map(drop)
}

/// Whether systemd keeps descriptors for the next process of this service.
pub fn has_descriptor_store() -> bool {
    is_there() && matches!(env::var("FDSTORE"), Ok(size) if size != "0")
}

/// Has systemd keep the listener of a socket. systemd ignores a listener that it has already.
pub fn store_listener(socket: &Socket) {
    tell_with(&format!("FDSTORE=1\nFDNAME={}", name_of(socket.identity())), &[socket.as_fd()]);
}

/// The listener that an earlier process of this service has stored. It stays open until this process ends.
pub fn stored_listener() -> Option<&'static StoredListener> {
    static STORED: LazyLock<Option<StoredListener>> = LazyLock::new(StoredListener::take);
    STORED.as_ref()
}

/// The listener for virtual machines that systemd has kept from an earlier process.
pub struct StoredListener {
    pub listener: UnixListener,
    /// The file that the listener is bound to.
    pub identity: FileIdentity,
}

impl StoredListener {
    fn take() -> Option<StoredListener> {
        for (number, name) in (FIRST_DESCRIPTOR..).zip(passed_names()?.split(':')) {
            if let Some(identity) = identity_in(name) {
                // SAFETY: systemd has passed this descriptor to this very process, and this function runs once.
                let listener = unsafe { listener::take_inherited(number) }?;
                return Some(StoredListener { listener, identity });
            }
        }
        None
    }

    /// Whether a virtual machine has connected, and waits to be accepted.
    fn has_connection(&self) -> bool {
        let mut polled = [PollFd::new(&self.listener, PollFlags::IN)];
        // A listener that was shut down is readable, too, and has hung up.
        rustix::event::poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents() == PollFlags::IN
    }

    /// Refuses further connections, disconnects those that wait, and has systemd forget the listener.
    pub fn discard(&self) {
        let _ = rustix::net::shutdown(&self.listener, Shutdown::Both);
        while self.listener.accept().is_ok() {}
        tell(&format!("FDSTOREREMOVE=1\nFDNAME={}", name_of(self.identity)));
    }
}

/// systemd's store of descriptors for this service.
pub struct DescriptorStore;

impl DescriptorStore {
    /// Takes the connection of a killed process out of the store.
    ///
    /// # Safety
    ///
    /// To be called once.
    pub unsafe fn take_connection(&self) -> Option<UnixStream> {
        let number = passed_connection()?;
        self.clear();
        // SAFETY: systemd has passed this descriptor to this very process, and this function runs once.
        Some(unsafe { UnixStream::from_raw_fd(number) })
    }
}

impl ConnectionStore for DescriptorStore {
    fn store(&self, connection: BorrowedFd<'_>) {
        tell_with(&format!("FDSTORE=1\nFDNAME={CONNECTION_NAME}"), &[connection]);
    }

    fn clear(&self) {
        tell(&format!("FDSTOREREMOVE=1\nFDNAME={CONNECTION_NAME}"));
    }
}

/// Whether a virtual machine depends on a descriptor that systemd has passed to this process.
pub fn is_awaited() -> bool {
    passed_connection().is_some() || stored_listener().is_some_and(StoredListener::has_connection)
}

fn passed_connection() -> Option<RawFd> {
    let names = passed_names()?;
    let (number, _) = (FIRST_DESCRIPTOR..).zip(names.split(':')).find(|(_, name)| *name == CONNECTION_NAME)?;
    Some(number)
}

/// The names of the descriptors that systemd has passed to this process, with colons between them.
fn passed_names() -> Option<String> {
    // Children inherit the variables without the descriptors.
    if env::var("LISTEN_PID").ok()? != std::process::id().to_string() {
        return None;
    }
    env::var("LISTEN_FDNAMES").ok()
}

/// The name of a stored listener, by which the next process recognizes the socket's file.
fn name_of(identity: FileIdentity) -> String {
    format!("{NAME_PREFIX}{}-{}", identity.device, identity.inode)
}

fn identity_in(name: &str) -> Option<FileIdentity> {
    let (device, inode) = name.strip_prefix(NAME_PREFIX)?.split_once('-')?;
    Some(FileIdentity { device: device.parse().ok()?, inode: inode.parse().ok()? })
}

fn tell_with(state: &str, descriptors: &[BorrowedFd<'_>]) {
    let Some(place) = env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(place.as_bytes(), state, descriptors) {
        log::warn!("cannot tell systemd {state}: {error}");
    }
}

fn send(place: &[u8], state: &str, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let address = match place.strip_prefix(b"@") {
        Some(name) => SocketAddrUnix::new_abstract_name(name)?,
        None => SocketAddrUnix::new(place)?,
    };
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(descriptors));
    }
    let message = [IoSlice::new(state.as_bytes())];
    rustix::net::sendmsg_addr(UnixDatagram::unbound()?, &address, &message, &mut control, SendFlags::empty())?;
    Ok(())
}

/// SD_LISTEN_FDS_START.
const FIRST_DESCRIPTOR: RawFd = 3;
const CONNECTION_NAME: &str = "paused-connection";
const NAME_PREFIX: &str = "listener-";
/// For how long a process that stops asks for more time.
const STOP_SECONDS_MAX: u32 = 90;
