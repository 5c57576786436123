//! The vhost-user connection with `sealblk serve`. This side sends what a virtual machine monitor would.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use vhost::VhostBackend;
use vhost::vhost_user::message::{
    VhostUserConfigFlags, VhostUserHeaderFlag, VhostUserInflight, VhostUserProtocolFeatures, VhostUserVirtioFeatures,
};
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_BLK_SIZE, VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_RO, VIRTIO_BLK_F_WRITE_ZEROES,
};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;

use super::queue::{RING_SIZE, SharedQueue};
use crate::DeviceError;
use device_layout::config::{CONFIG_BYTES, SECTOR_BYTES};
use device_layout::features::has;
use device_layout::inflight_memory::InflightMemory;
use process::poll::first_ready;
use process::wait;

/// The way to the disk, and what has to outlive each of its processes.
pub struct Backend {
    socket: PathBuf,
    queue: Arc<SharedQueue>,
    /// The memory in which the disk's processes note the requests in flight, and the claim of this bridge.
    inflight: Option<Inflight>,
    /// True once the queue has run. Each later process must then make sure that nobody else has written the disk.
    has_run: bool,
}

struct Inflight {
    description: VhostUserInflight,
    file: File,
}

/// A connection whose queue runs.
pub struct Connection {
    frontend: Frontend,
    stream: UnixStream,
    /// The disk writes to this socket when its size has changed.
    notices: UnixStream,
    pub disk: DiskShape,
}

/// What a disk says of itself.
#[derive(Clone, Copy, Debug)]
pub struct DiskShape {
    pub size_bytes: u64,
    pub sector_size_bytes: u32,
    pub is_read_only: bool,
}

/// What has happened to a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// [`Connection::disk`] was read again.
    Changed,
    Ended,
}

impl Backend {
    pub fn new(socket: PathBuf, queue: Arc<SharedQueue>) -> Backend {
        Backend { socket, queue, inflight: None, has_run: false }
    }

    /// Connects and starts the queue, which claims the disk.
    pub fn connect(&mut self) -> Result<Connection, DeviceError> {
        let no_disk = |source| DeviceError::NoDisk { socket: self.socket.clone(), source };
        let stream = UnixStream::connect(&self.socket).map_err(no_disk)?;
        match self.set_up(stream) {
            Ok(connection) => Ok(connection),
            Err(_) if self.is_refused_for_good() => Err(DeviceError::Lost),
            Err(source) => Err(DeviceError::Refused { socket: self.socket.clone(), source }),
        }
    }

    /// Connects as soon as a process accepts the queue. Fails only if the disk has gone to another node or machine.
    pub fn reconnect(&mut self) -> Result<Connection, DeviceError> {
        loop {
            match self.connect() {
                Err(DeviceError::NoDisk { .. }) => wait::pause(PAUSE_WITHOUT_PROCESS),
                Err(DeviceError::Refused { .. }) => wait::pause(PAUSE_AFTER_REFUSAL),
                result => return result,
            }
        }
    }

    /// The error for a disk whose process has ended.
    pub fn gone(&self) -> DeviceError {
        DeviceError::NoDisk { socket: self.socket.clone(), source: io::ErrorKind::ConnectionReset.into() }
    }

    fn set_up(&mut self, stream: UnixStream) -> vhost::Result<Connection> {
        let mut frontend = Frontend::from_stream(stream.try_clone().map_err(vhost::Error::IOError)?, 1);
        let offered = frontend.get_features()?;
        frontend.get_protocol_features()?;
        frontend.set_protocol_features(PROTOCOL_FEATURES)?;
        frontend.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
        frontend.set_owner()?;
        frontend.set_features(offered & FEATURES)?;
        let (notices, theirs) = UnixStream::pair().map_err(vhost::Error::IOError)?;
        frontend.set_backend_request_fd(&theirs)?;

        let inflight = match &mut self.inflight {
            Some(inflight) => inflight,
            none => {
                let (description, file) = frontend.get_inflight_fd(&VhostUserInflight::new(0, 0, 1, RING_SIZE))?;
                none.insert(Inflight { description, file })
            }
        };
        frontend.set_inflight_fd(&inflight.description, inflight.file.as_raw_fd())?;
        frontend.set_mem_table(&[self.queue.region()])?;
        frontend.set_vring_num(0, RING_SIZE)?;
        frontend.set_vring_addr(0, &self.queue.ring())?;
        // The disk takes the position from the in-flight memory. A base other than zero says that the guest resumes.
        frontend.set_vring_base(0, self.has_run.into())?;
        frontend.set_vring_call(0, &self.queue.call)?;
        frontend.set_vring_kick(0, &self.queue.kick)?;
        frontend.set_vring_enable(0, true)?;
        self.has_run = true;

        // The claim may have found a larger disk, so the size is read last.
        let disk = read_shape(&mut frontend, has(offered, VIRTIO_BLK_F_RO))?;
        Ok(Connection { frontend, stream, notices, disk })
    }

    fn is_refused_for_good(&self) -> bool {
        let Some(inflight) = &self.inflight else { return false };
        let Ok(file) = inflight.file.try_clone() else { return false };
        let memory = InflightMemory::map(&inflight.description, file, 1);
        self.has_run && memory.is_ok_and(|memory| memory.is_refused_for_good())
    }
}

impl Connection {
    /// Waits until the disk has changed, or the connection has ended.
    pub fn next_event(&mut self) -> Event {
        // The disk sends nothing unasked on the first socket, so that one is readable only at its end.
        let Ok(Some(1)) = first_ready(&[self.stream.as_fd(), self.notices.as_fd()], None) else { return Event::Ended };
        if self.notices.read_exact(&mut [0; NOTICE_BYTES]).is_err() {
            return Event::Ended;
        }
        let Ok(disk) = read_shape(&mut self.frontend, self.disk.is_read_only) else { return Event::Ended };
        self.disk = disk;
        Event::Changed
    }
}

/// Reads the configuration space (virtio 1.2 §5.2.4).
fn read_shape(frontend: &mut Frontend, is_read_only: bool) -> vhost::Result<DiskShape> {
    let (_, config) = frontend.get_config(0, CONFIG_BYTES as u32, VhostUserConfigFlags::empty(), &[0; CONFIG_BYTES])?;
    let capacity = u64::from_le_bytes(std::array::from_fn(|index| config[index]));
    let sector_size_bytes = u32::from_le_bytes(std::array::from_fn(|index| config[BLOCK_SIZE_OFFSET + index]));
    Ok(DiskShape { size_bytes: capacity.saturating_mul(SECTOR_BYTES), sector_size_bytes, is_read_only })
}

const FEATURES: u64 = 1 << VIRTIO_F_VERSION_1
    | 1 << VIRTIO_BLK_F_RO
    | 1 << VIRTIO_BLK_F_BLK_SIZE
    | 1 << VIRTIO_BLK_F_FLUSH
    | 1 << VIRTIO_BLK_F_DISCARD
    | 1 << VIRTIO_BLK_F_WRITE_ZEROES
    | VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits();
const PROTOCOL_FEATURES: VhostUserProtocolFeatures = VhostUserProtocolFeatures::REPLY_ACK
    .union(VhostUserProtocolFeatures::BACKEND_REQ)
    .union(VhostUserProtocolFeatures::CONFIG)
    .union(VhostUserProtocolFeatures::INFLIGHT_SHMFD);
const BLOCK_SIZE_OFFSET: usize = 20;
/// The size of CONFIG_CHANGE_MSG, which is a header alone.
const NOTICE_BYTES: usize = 12;
const PAUSE_WITHOUT_PROCESS: Duration = Duration::from_millis(50);
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_millis(500);
