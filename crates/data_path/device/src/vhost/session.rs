//! Handles the messages of one front end.
//!
//! The `vhost` crate reads and checks each message and calls the `FrontendSession`, which passes it on to
//! [`super::rings`] and [`super::memory`]. An invalid request gets an error as its answer, and changes nothing. If the
//! front end asked for no answer, or breaks the protocol, the connection ends: otherwise the front end would go on as
//! if the request had succeeded.

use std::fs::File;
use std::io::{self, IoSliceMut, Write};
use std::mem::{ManuallyDrop, MaybeUninit};
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard};

use rustix::io::DupFlags;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use vhost::VhostUserMemoryRegionBase;
use vhost::vhost_user::message::{
    BackendReq, FrontendReq, VhostTransferStateDirection, VhostTransferStatePhase, VhostUserConfigFlags,
    VhostUserInflight, VhostUserLog, VhostUserMemoryRegion, VhostUserProtocolFeatures, VhostUserShMemConfig,
    VhostUserSharedMsg, VhostUserSingleMemoryRegion, VhostUserVirtioFeatures, VhostUserVringAddrFlags,
    VhostUserVringState,
};
use vhost::vhost_user::{
    BackendReqHandler, Error as VhostError, GpuBackend, Result as VhostResult, VhostUserBackendReqHandlerMut,
};

use super::memory::{self, MEMORY_SLOTS_MAX, MemoryTable, RegionInfo};
use super::parking::process_of_stand_in;
use super::rings::{RingAddresses, Rings};
use super::{SessionError, machine};
use crate::cache_mode::CacheMode;
use crate::config::WRITEBACK_OFFSET;
use crate::dirty_log::DirtyLog;
use crate::{Disk, features};
use block_io::adaptive_poll::AdaptivePoll;
use device_layout::inflight_memory::InflightMemory;
use ownership::changes::Change;
use ownership::contract::ChangeError;
use process::locks::lock;

/// The connection with one front end. When it is dropped, no request is in flight.
pub struct FrontendConnection {
    handler: BackendReqHandler<Mutex<FrontendSession>>,
    session: Arc<Mutex<FrontendSession>>,
    /// A second handle of the handler's stream. Closed last, after the rings have stopped.
    stream: UnixStream,
    /// True for a QEMU, until it shows that its version is 8.2 or later.
    may_be_old_qemu: bool,
}

impl FrontendConnection {
    pub fn new(stream: UnixStream, disk: Arc<Disk>, poll: AdaptivePoll) -> io::Result<FrontendConnection> {
        let rings = Rings::new(disk.clone(), poll, stream.try_clone()?);
        let session = Arc::new(Mutex::new(FrontendSession {
            rings,
            disk,
            size_read: None,
            is_size_doubted: false,
            writeback_read: None,
            requests: None,
        }));
        let handler = BackendReqHandler::from_stream(stream.try_clone()?, session.clone());
        Ok(FrontendConnection { handler, session, may_be_old_qemu: leads_to_qemu(&stream), stream })
    }

    /// Waits for the next message and handles it. Returns its code; None when the front end has disconnected.
    ///
    /// # Errors
    ///
    /// Fails if the front end has broken the protocol, or would not learn that its request was refused. The connection
    /// has to end then.
    pub fn handle(&mut self) -> io::Result<Option<u32>> {
        let Some(header) = Header::peek(&self.stream)? else { return Ok(None) };
        if header.code == FrontendReq::SET_BACKEND_REQ_FD as u32 {
            // `vhost` keeps the socket to itself, and cannot announce a new configuration.
            self.session().requests = peek_descriptor(&self.stream)?.map(UnixStream::from);
        }
        // QEMU asks for this answer since version 8.2.
        if header.code == FrontendReq::SET_VRING_ENABLE as u32 && header.is_answered() {
            self.may_be_old_qemu = false;
        }
        match self.handler.handle_request() {
            // To the front end a volume that is lost looks like a crash.
            Ok(()) if self.session().rings.check().is_err() => return Ok(None),
            Ok(()) => {}
            Err(error @ VhostError::ReqHandlerError(_)) if header.is_answered() => {
                self.session()
                    .disk
                    .connection_log
                    .refused(&format!("refused the virtual machine: {}", header.reason(&error)));
            }
            Err(VhostError::Disconnected | VhostError::SocketBroken(_) | VhostError::PartialMessage) => {
                return Ok(None);
            }
            Err(error) => return Err(io::Error::other(header.reason(&error))),
        }
        Ok(Some(header.code))
    }

    /// Switches to the connection `stream`, whose front end must have negotiated the same settings.
    pub fn continue_with(&mut self, stream: UnixStream) -> io::Result<()> {
        // The handler keeps what was negotiated, so its stream is replaced behind its descriptor.
        // SAFETY: the handler owns the descriptor, and keeps it: it is not closed here.
        let mut descriptor = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(self.handler.as_raw_fd()) });
        rustix::io::dup3(&stream, &mut descriptor, DupFlags::CLOEXEC)?;
        self.session().rings.front_end = stream.try_clone()?;
        self.may_be_old_qemu = leads_to_qemu(&stream);
        self.stream = stream;
        Ok(())
    }

    /// Whether the front end would not survive an end of the connection now, unless that is [parked](super::parking).
    pub fn needs_parking(&self) -> bool {
        self.may_be_old_qemu && self.session().rings.rings.iter().all(|ring| ring.kick.is_none())
    }

    /// Applies a change to the volume. The rings are stopped meanwhile, and restarted even if the change fails.
    pub fn change(&self, change: &Change) -> Result<(), ChangeError> {
        let mut session = self.session();
        if session.rings.is_migrating() {
            return Err(ChangeError::Migrating);
        }
        // A front end that has reconnected, or was handed over, has read the size from an earlier process.
        let size_bytes = session.disk.service().volume().size_bytes();
        session.size_read.get_or_insert(size_bytes);
        let stopped = session.rings.stop_all().map_err(ChangeError::Flush);
        let changed = stopped.and_then(|()| session.disk.service().change(change));
        if let Err(error) = session.rings.start_all() {
            log::error!("the queues cannot be started again: {error}");
            // To the front end this looks like a crash, and it connects again.
            let _ = self.stream.shutdown(Shutdown::Both);
        }
        changed
    }

    /// Another handle of the stream.
    pub fn stream(&self) -> io::Result<UnixStream> {
        self.stream.try_clone()
    }

    pub fn session(&self) -> MutexGuard<'_, FrontendSession> {
        lock(&self.session)
    }
}

impl AsFd for FrontendConnection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl AsRawFd for FrontendConnection {
    fn as_raw_fd(&self) -> RawFd {
        self.stream.as_raw_fd()
    }
}

fn leads_to_qemu(stream: &UnixStream) -> bool {
    process_of_stand_in(stream).is_none() && machine::is_qemu(machine::process_behind(stream))
}

/// The first two fields of a message (vhost-user, "Header").
struct Header {
    code: u32,
    flags: u32,
}

impl Header {
    /// Waits for the next message and reads its header without consuming it. None when the connection has ended.
    fn peek(stream: &UnixStream) -> io::Result<Option<Self>> {
        let mut bytes = [0u8; 8];
        loop {
            // SAFETY: `bytes` is live, and its own length is passed.
            let read = unsafe {
                libc::recv(
                    stream.as_raw_fd(),
                    bytes.as_mut_ptr().cast(),
                    bytes.len(),
                    libc::MSG_PEEK | libc::MSG_WAITALL,
                )
            };
            return match read {
                8 => {
                    let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|index| bytes[at + index]));
                    Ok(Some(Self { code: word(0), flags: word(4) }))
                }
                0.. => Ok(None),
                _ => match io::Error::last_os_error() {
                    error if error.kind() == io::ErrorKind::Interrupted => continue,
                    error if error.kind() == io::ErrorKind::ConnectionReset => Ok(None),
                    error => Err(error),
                },
            };
        }
    }

    /// Describes why this request has failed. Adds the request's name from the specification, unless the cause lies
    /// with the volume.
    fn reason(&self, error: &VhostError) -> String {
        let reason = match error {
            VhostError::ReqHandlerError(ours) => match ours.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(SessionError::Claim(_) | SessionError::Detached(_)) => return ours.to_string(),
                _ => ours.to_string(),
            },
            VhostError::InactiveOperation(feature) if *feature == VhostUserProtocolFeatures::INFLIGHT_SHMFD => {
                "it has skipped the handshake, as QEMU does if its connection has ended during a pause. If the guest \
                 hangs, save the virtual machine, and restore it"
                    .to_owned()
            }
            _ => error.to_string(),
        };
        match FrontendReq::try_from(self.code) {
            Ok(request) => format!("{reason} (in its request {request:?})"),
            Err(()) => format!("it sent a request that vhost-user does not have (number {})", self.code),
        }
    }

    /// Whether `vhost` has answered this request with an error: the front end has asked for an answer (REPLY_ACK), and
    /// the request has no other kind of answer.
    fn is_answered(&self) -> bool {
        self.flags & NEED_REPLY != 0 && ACKNOWLEDGED.iter().any(|&code| code as u32 == self.code)
    }
}

/// Reads the descriptor that comes with the next message, without consuming either.
fn peek_descriptor(stream: &UnixStream) -> io::Result<Option<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::PEEK | RecvFlags::CMSG_CLOEXEC;
    rustix::net::recvmsg(stream, &mut [IoSliceMut::new(&mut [0; 8])], &mut control, flags)?;
    Ok(control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    }))
}

/// The state of the connection with one front end.
pub struct FrontendSession {
    pub(super) disk: Arc<Disk>,
    pub(super) rings: Rings,
    /// The volume's size as the front end has read it last.
    size_read: Option<u64>,
    /// True if the volume may have grown while the front end was away.
    is_size_doubted: bool,
    /// The `writeback` field as the front end has read or set it last.
    writeback_read: Option<bool>,
    /// For requests of the back end to the front end.
    pub(super) requests: Option<UnixStream>,
}

impl VhostUserBackendReqHandlerMut for FrontendSession {
    fn set_owner(&mut self) -> VhostResult<()> {
        Ok(())
    }

    fn reset_owner(&mut self) -> VhostResult<()> {
        // The request has no answer that could hold the error.
        let _ = self.rings.stop_all();
        Ok(())
    }

    fn reset_device(&mut self) -> VhostResult<()> {
        Err(SessionError::NotOffered("RESET_DEVICE").into())
    }

    fn get_features(&mut self) -> VhostResult<u64> {
        Ok(self.offered())
    }

    fn set_features(&mut self, accepted: u64) -> VhostResult<()> {
        let offered = self.offered();
        if accepted & !offered != 0 {
            return Err(SessionError::Features { accepted, offered }.into());
        }
        self.disk.negotiate(accepted);
        log::debug!("the driver accepted features {accepted:#x}");
        self.rings.set_logging(accepted & VhostUserVirtioFeatures::LOG_ALL.bits() != 0)?;
        if accepted & VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits() == 0 {
            self.rings.enable_all()?;
        }
        Ok(())
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _postcopy: Option<bool>,
    ) -> VhostResult<Option<Vec<VhostUserMemoryRegionBase>>> {
        let table = MemoryTable::new(regions.iter().map(RegionInfo::from).zip(files))?;
        self.rings.set_memory_table(table)?;
        Ok(None)
    }

    fn set_vring_num(&mut self, index: u32, size: u32) -> VhostResult<()> {
        Ok(self.rings.set_size(index, size)?)
    }

    fn set_vring_addr(
        &mut self,
        index: u32,
        flags: VhostUserVringAddrFlags,
        descriptors: u64,
        used: u64,
        available: u64,
        log: u64,
    ) -> VhostResult<()> {
        let used_in_log = flags.contains(VhostUserVringAddrFlags::VHOST_VRING_F_LOG).then_some(log);
        Ok(self.rings.set_addresses(index, RingAddresses { descriptors, available, used, used_in_log })?)
    }

    fn set_vring_base(&mut self, index: u32, base: u32) -> VhostResult<()> {
        Ok(self.rings.set_base(index, base)?)
    }

    fn get_vring_base(&mut self, index: u32) -> VhostResult<VhostUserVringState> {
        let next_available = self.rings.stop(index)?;
        Ok(VhostUserVringState::new(index, next_available.into()))
    }

    fn set_vring_kick(&mut self, index: u8, fd: Option<File>) -> VhostResult<()> {
        Ok(self.rings.set_kick(index.into(), fd)?)
    }

    fn set_vring_call(&mut self, index: u8, fd: Option<File>) -> VhostResult<()> {
        Ok(self.rings.set_call(index.into(), fd)?)
    }

    fn set_vring_err(&mut self, index: u8, fd: Option<File>) -> VhostResult<()> {
        Ok(self.rings.set_error(index.into(), fd)?)
    }

    fn get_protocol_features(&mut self) -> VhostResult<VhostUserProtocolFeatures> {
        Ok(PROTOCOL_FEATURES)
    }

    fn set_protocol_features(&mut self, accepted: u64) -> VhostResult<()> {
        let offered = PROTOCOL_FEATURES.bits();
        if accepted & !offered != 0 {
            // This ends the connection. It has to: `vhost` uses the features even if the handler returns an error.
            return Err(SessionError::ProtocolFeatures { accepted, offered }.into());
        }
        Ok(())
    }

    fn get_queue_num(&mut self) -> VhostResult<u64> {
        Ok(self.disk.queues_max().into())
    }

    fn set_vring_enable(&mut self, index: u32, enable: bool) -> VhostResult<()> {
        Ok(self.rings.enable(index, enable)?)
    }

    fn get_config(&mut self, offset: u32, size: u32, _flags: VhostUserConfigFlags) -> VhostResult<Vec<u8>> {
        // Fields that the device does not have read as zeros, up to the protocol's limit.
        let mut space = vec![0; CONFIG_SPACE_BYTES_MAX];
        let config = self.disk.config();
        self.size_read = Some(self.disk.service().volume().size_bytes());
        self.is_size_doubted = false;
        let writeback = config[WRITEBACK_OFFSET] == 1;
        self.writeback_read = Some(writeback);
        self.rings.note_config_read(writeback)?;
        space[..config.len()].copy_from_slice(&config);
        let start = config_offset(offset);
        match space.get(start..start.saturating_add(size as usize)) {
            Some(bytes) => Ok(bytes.to_vec()),
            None => Err(SessionError::Config { offset, len: size as usize }.into()),
        }
    }

    fn set_config(&mut self, offset: u32, bytes: &[u8], _flags: VhostUserConfigFlags) -> VhostResult<()> {
        let negotiated = features::has(self.disk.accepted_features(), features::CONFIG_WCE);
        match bytes {
            [value @ (0 | 1)] if config_offset(offset) == WRITEBACK_OFFSET && negotiated => {
                let writeback = *value == 1;
                self.writeback_read = Some(writeback);
                Ok(self.rings.set_writeback(writeback)?)
            }
            _ => Err(SessionError::Config { offset, len: bytes.len() }.into()),
        }
    }

    fn set_gpu_socket(&mut self, _gpu_backend: GpuBackend) -> VhostResult<()> {
        Err(SessionError::NotOffered("a GPU socket").into())
    }

    fn get_shared_object(&mut self, _uuid: VhostUserSharedMsg) -> VhostResult<File> {
        Err(SessionError::NotOffered("SHARED_OBJECT").into())
    }

    fn get_inflight_fd(&mut self, inflight: &VhostUserInflight) -> VhostResult<(VhostUserInflight, File)> {
        Ok(InflightMemory::create(inflight, self.disk.queues_max()).map_err(SessionError::from)?)
    }

    fn set_inflight_fd(&mut self, inflight: &VhostUserInflight, file: File) -> VhostResult<()> {
        let memory = InflightMemory::map(inflight, file, self.disk.queues_max()).map_err(SessionError::from)?;
        Ok(self.rings.set_inflight(memory)?)
    }

    fn get_max_mem_slots(&mut self) -> VhostResult<u64> {
        Ok(MEMORY_SLOTS_MAX as u64)
    }

    fn add_mem_region(
        &mut self,
        region: &VhostUserSingleMemoryRegion,
        file: File,
        _postcopy: Option<bool>,
    ) -> VhostResult<Option<VhostUserMemoryRegionBase>> {
        let table = self.rings.memory_table().with(RegionInfo::from(&**region), file)?;
        self.rings.set_memory_table(table)?;
        Ok(None)
    }

    fn remove_mem_region(&mut self, region: &VhostUserSingleMemoryRegion) -> VhostResult<()> {
        let table = self.rings.memory_table().without(RegionInfo::from(&**region))?;
        Ok(self.rings.set_memory_table(table)?)
    }

    fn set_device_state_fd(
        &mut self,
        _direction: VhostTransferStateDirection,
        _phase: VhostTransferStatePhase,
        _file: File,
    ) -> VhostResult<Option<File>> {
        Err(SessionError::NotOffered("DEVICE_STATE").into())
    }

    fn check_device_state(&mut self) -> VhostResult<()> {
        Err(SessionError::NotOffered("DEVICE_STATE").into())
    }

    fn get_shmem_config(&mut self) -> VhostResult<VhostUserShMemConfig> {
        Err(SessionError::NotOffered("SHMEM").into())
    }

    fn set_log_base(&mut self, log: &VhostUserLog, file: File) -> VhostResult<()> {
        let size = log.mmap_size;
        let (bitmap, guard) =
            memory::map(file, log.mmap_offset, size).map_err(|source| SessionError::Log { size, source })?;
        Ok(self.rings.set_log(DirtyLog::new(bitmap, guard))?)
    }
}

impl FrontendSession {
    /// Whether the front end holds an outdated configuration and can be told so. It is outdated if the volume's size
    /// has changed, or if it shows write back to a guest that has arrived with write through.
    pub fn has_new_config(&self) -> bool {
        let size_bytes = self.disk.service().volume().size_bytes();
        let has_new_size = self.is_size_doubted || self.size_read.is_some_and(|read| read != size_bytes);
        let has_new_mode = self.writeback_read == Some(true) && self.disk.cache_mode().get() == CacheMode::WriteThrough;
        self.requests.is_some() && (has_new_size || has_new_mode)
    }

    /// Takes the size that the front end knows for outdated, until it reads the configuration.
    pub fn doubt_size(&mut self) {
        self.is_size_doubted = true;
    }

    /// Has the front end read the configuration space again. QEMU then tells the guest's driver of the change.
    pub fn announce_config(&self) {
        const VERSION_1: u32 = 1;
        let message = [BackendReq::CONFIG_CHANGE_MSG as u32, VERSION_1, 0].map(u32::to_ne_bytes).concat();
        let sent = self.requests.as_ref().map(|mut stream| stream.write_all(&message));
        if let Some(Err(error)) = sent {
            log::warn!("the virtual machine sees the disk's new size or cache mode after its next start: {error}");
        }
    }

    /// Whether the front end has finished setting up, so that the connection may end safely. Cloud Hypervisor gives its
    /// disk up if the connection ends during the setup after a reconnect. A read of the configuration space counts as
    /// finished, because only a new machine begins with that read.
    pub fn is_set_up(&self) -> bool {
        self.size_read.is_some() || self.rings.are_running()
    }

    fn offered(&self) -> u64 {
        let of_vhost = VhostUserVirtioFeatures::PROTOCOL_FEATURES | VhostUserVirtioFeatures::LOG_ALL;
        self.disk.offered_features() | of_vhost.bits()
    }
}

/// Converts the offset in a message to one in the configuration space. The specification counts from the start of the
/// space, and so does QEMU. Front ends that use the `vhost` crate, such as Cloud Hypervisor, add 0x100, where
/// virtio-mmio has the space.
fn config_offset(offset: u32) -> usize {
    offset.checked_sub(MMIO_CONFIG_OFFSET).unwrap_or(offset) as usize
}

/// The protocol features that are offered.
pub const PROTOCOL_FEATURES: VhostUserProtocolFeatures = VhostUserProtocolFeatures::MQ
    .union(VhostUserProtocolFeatures::LOG_SHMFD)
    .union(VhostUserProtocolFeatures::REPLY_ACK)
    .union(VhostUserProtocolFeatures::BACKEND_REQ)
    .union(VhostUserProtocolFeatures::CONFIG)
    .union(VhostUserProtocolFeatures::INFLIGHT_SHMFD)
    .union(VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS);
/// Requests that are answered only if the front end asks for it (REPLY_ACK).
const ACKNOWLEDGED: &[FrontendReq] = &[
    FrontendReq::SET_FEATURES,
    FrontendReq::SET_MEM_TABLE,
    FrontendReq::SET_VRING_NUM,
    FrontendReq::SET_VRING_ADDR,
    FrontendReq::SET_VRING_BASE,
    FrontendReq::SET_VRING_KICK,
    FrontendReq::SET_VRING_CALL,
    FrontendReq::SET_VRING_ERR,
    FrontendReq::SET_VRING_ENABLE,
    FrontendReq::SET_CONFIG,
    FrontendReq::SET_BACKEND_REQ_FD,
    FrontendReq::SET_INFLIGHT_FD,
    FrontendReq::ADD_MEM_REG,
    FrontendReq::REM_MEM_REG,
];
const NEED_REPLY: u32 = 1 << 3;
/// VHOST_USER_MAX_CONFIG_SIZE.
const CONFIG_SPACE_BYTES_MAX: usize = 256;
const MMIO_CONFIG_OFFSET: u32 = 0x100;
