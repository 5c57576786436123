//! The running process hands its device over.

use std::io;
use std::net::Shutdown;
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use rustix::process::Pid;
use vhost::vhost_user::message::{
    VhostUserConfigFlags, VhostUserHeaderFlag, VhostUserProtocolFeatures, VhostUserVirtioFeatures,
};
use vhost::vhost_user::{Error as VhostUserError, Frontend, VhostUserFrontend};
use vhost::{Error as VhostError, VhostBackend, VhostUserMemoryRegionInfo, VringConfigData};
use virtio_bindings::virtio_blk::{VIRTIO_BLK_F_CONFIG_WCE, VIRTIO_BLK_F_RO};

use super::{HandoverAnswer, HandoverRequest, Sockets, SocketsState, VERSION, raw, receive, send};
use crate::Disk;
use crate::cache_mode::CacheMode;
use crate::config::WRITEBACK_OFFSET;
use crate::vhost::rings::{QUEUES_MAX, RingState};
use crate::vhost::session::{FrontendConnection, FrontendSession, PROTOCOL_FEATURES};
use ownership::contract::ClaimError;
use process::locks::lock;

/// How a hand-over has ended.
pub enum Given {
    /// The process with this id now serves the volume.
    Away(Pid),
    /// This process goes on as before.
    Kept,
    /// The other process has ended after it had started rings, or this one cannot start its own again. The front end
    /// has to connect again.
    Lost,
}

/// Why a device was not handed over.
#[derive(Debug, thiserror::Error)]
enum GiveError {
    #[error("it did not ask for it: {0}")]
    Request(io::Error),
    #[error("{0}")]
    Refused(String),
    #[error("it lacks vhost-user protocol features that the virtual machine may use: {}", .0.iter_names().map(|(name, _)| name).collect::<Vec<_>>().join(", "))]
    Features(VhostUserProtocolFeatures),
    #[error("the virtual machine is moving to another host: try again later")]
    Migrating,
    #[error("one of the two was started with --read-only: restart the virtual machine to change that")]
    ReadOnly,
    #[error(transparent)]
    Open(ClaimError),
    #[error("not everything that was written can be made durable: {0}")]
    Flush(io::Error),
    #[error("it has refused a setting, see its log")]
    Setting,
    #[error("its connection failed: {0}")]
    Connection(VhostError),
}

/// Accepts a process that connects to the socket for successors, and hands the device over to it: with the session of
/// the front end that is served, if there is one. The caller reads no message of that front end meanwhile.
pub fn give(sockets: &Sockets, disk: &Disk, served: Option<&FrontendConnection>) -> Given {
    let Some(Ok(successor)) = sockets.successors.as_ref().map(|socket| socket.accept()) else { return Given::Kept };
    let Ok(process) = rustix::net::sockopt::socket_peercred(&successor) else { return Given::Kept };
    let mut state = lock(&sockets.state);
    if *state == SocketsState::Closed {
        return Given::Kept;
    }
    let pid = process.pid;
    let mut rings_may_run = false;
    let given = within(PATIENCE, &successor, || hand_over(sockets, disk, served, &successor, &mut rings_may_run));
    let Err(error) = given else {
        log::info!("process {pid} has taken the volume over from this one");
        sockets.own_files(false);
        *state = SocketsState::HandedOver;
        return Given::Away(pid);
    };
    log::warn!("process {pid} cannot take the volume over, and this one goes on: {error}");
    if !matches!(error, GiveError::Open(_)) {
        // Ignore the result: no program uses the volume, since programs were locked out.
        let _ = disk.service().admit_programs(true);
    }
    let Some(served) = served else { return Given::Kept };
    if rings_may_run {
        log::warn!("process {pid} had begun to serve the virtual machine, which has to connect again");
    } else if let Err(error) = served.session().rings.start_all() {
        log::error!("the queues cannot be started again: {error}");
    } else {
        return Given::Kept;
    }
    // The other process may still have the connection open.
    let _ = served.stream().and_then(|stream| stream.shutdown(Shutdown::Both));
    Given::Lost
}

/// Sets `rings_may_run` as soon as the other process may have started a ring.
fn hand_over(
    sockets: &Sockets,
    disk: &Disk,
    served: Option<&FrontendConnection>,
    successor: &UnixStream,
    rings_may_run: &mut bool,
) -> Result<(), GiveError> {
    // The front end's messages wait meanwhile.
    let request: io::Result<(HandoverRequest, _)> = within(REQUEST_TIME, successor, || receive(successor));
    let (request, _) = request.map_err(GiveError::Request)?;
    let refuse = |reason: String| {
        let _ = send(successor, &HandoverAnswer::Refused(reason.clone()), &[]);
        Err(GiveError::Refused(reason))
    };
    let volume = disk.service().volume().disk_id();
    if request.volume != volume {
        return refuse(format!("it serves volume {volume}, and not {}", request.volume));
    }
    if let Err(error) = disk.service().admit_programs(false) {
        let _ = send(successor, &HandoverAnswer::Refused(error.to_string()), &[]);
        return Err(GiveError::Open(error));
    }
    let Some(successors) = &sockets.successors else { return Ok(()) };
    let (life, theirs) = UnixStream::pair().map_err(GiveError::Request)?;
    // Leak this end, so that only the exit of this process closes it.
    let _ = life.into_raw_fd();
    let mut descriptors = raw(&[&sockets.front_ends, successors, &theirs]);
    descriptors.extend(served.map(FrontendConnection::as_raw_fd));
    descriptors.extend(sockets.folder.iter().filter(|_| request.folder).map(AsRawFd::as_raw_fd));
    send(successor, &HandoverAnswer::Accepted(request.replace.min(VERSION)), &descriptors)
        .map_err(GiveError::Request)?;

    let stream = successor.try_clone().map_err(GiveError::Request)?;
    let mut new = Frontend::from_stream(stream, QUEUES_MAX.into());
    let given = negotiate(&mut new).and_then(|offered| {
        if let Some(served) = served {
            if (offered ^ disk.offered_features()) & 1 << VIRTIO_BLK_F_RO != 0 {
                return Err(GiveError::ReadOnly);
            }
            let mut session = served.session();
            if session.rings.is_migrating() {
                return Err(GiveError::Migrating);
            }
            set_up(&mut new, &session)?;
            // Flush now, while the rings run, to shorten the flush during which the guest waits.
            disk.service().flush().map_err(GiveError::Flush)?;
            // After a failed flush every later one has to fail, and the other process would not know.
            session.rings.stop_all().map_err(GiveError::Flush)?;
            start(&mut new, &session, rings_may_run)?;
        }
        Ok(new.set_owner()?)
    });
    if given.is_err() {
        // The new process answers only after its rings have stopped.
        let _ = new.reset_owner();
    }
    given
}

/// Returns the features that the other process offers.
fn negotiate(new: &mut Frontend) -> Result<u64, GiveError> {
    let offered = new.get_features()?;
    let missing = PROTOCOL_FEATURES - new.get_protocol_features()?;
    if !missing.is_empty() {
        return Err(GiveError::Features(missing));
    }
    new.set_protocol_features(PROTOCOL_FEATURES)?;
    new.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
    Ok(offered)
}

/// Sends everything that can be sent while the rings still run here.
fn set_up(new: &mut Frontend, session: &FrontendSession) -> Result<(), GiveError> {
    let disk = &session.disk;
    let rings = &session.rings;
    let mut of_vhost = VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits();
    if rings.is_logging {
        of_vhost |= VhostUserVirtioFeatures::LOG_ALL.bits();
    }
    // The other process reads the mode from the in-flight memory, too.
    rings.record_cache_mode();
    let mode = disk.cache_mode().get();
    if mode != CacheMode::Unknown {
        // Negotiate CONFIG_WCE first: the present driver may lack it, if an earlier driver chose the mode.
        new.set_features(1 << VIRTIO_BLK_F_CONFIG_WCE | of_vhost)?;
        let writeback = u8::from(mode == CacheMode::WriteBack);
        new.set_config(WRITEBACK_OFFSET as u32, VhostUserConfigFlags::WRITABLE, &[writeback])?;
    }
    new.set_features(disk.accepted_features() | of_vhost)?;
    if let Some(requests) = &session.requests {
        new.set_backend_request_fd(requests)?;
    }
    for (region, file) in rings.memory_table().shared() {
        new.add_mem_region(&VhostUserMemoryRegionInfo {
            guest_phys_addr: region.guest_address,
            memory_size: region.size,
            userspace_addr: region.user_address,
            mmap_offset: region.file_offset,
            mmap_handle: file.as_raw_fd(),
        })?;
    }
    if let Some((inflight, file)) = rings.inflight.as_ref().and_then(|inflight| inflight.shared()) {
        new.set_inflight_fd(&inflight, file.as_raw_fd())?;
    }
    for (index, ring) in rings.rings.iter().enumerate().filter(|(_, ring)| ring.is_set_up()) {
        new.set_vring_num(index, ring.size)?;
        if let Some(addresses) = ring.addresses {
            let addresses = VringConfigData {
                queue_max_size: ring.size,
                queue_size: ring.size,
                flags: 0,
                desc_table_addr: addresses.descriptors,
                used_ring_addr: addresses.used,
                avail_ring_addr: addresses.available,
                log_addr: None,
            };
            new.set_vring_addr(index, &addresses)?;
        }
        if let Some(call) = ring.call.event() {
            new.set_vring_call(index, &call)?;
        }
        if let Some(error) = ring.error.event() {
            new.set_vring_err(index, &error)?;
        }
        if let Some(kick) = &ring.kick {
            new.set_vring_kick(index, kick)?;
        }
        if ring.enabled && !ring.can_run() {
            new.set_vring_enable(index, true)?;
        }
    }
    Ok(())
}

/// Has the other process start the rings where they have stopped here.
fn start(new: &mut Frontend, session: &FrontendSession, rings_may_run: &mut bool) -> Result<(), GiveError> {
    for (index, ring) in session.rings.rings.iter().enumerate().filter(|(_, ring)| ring.is_set_up()) {
        new.set_vring_base(index, ring.next_available)?;
        if ring.can_run() {
            let started = new.set_vring_enable(index, true).map_err(GiveError::from);
            // A ring that is refused does not run.
            *rings_may_run |= !matches!(started, Err(GiveError::Setting));
            started?;
        }
    }
    Ok(())
}

/// Runs `work`, and shuts `connection` down if that takes longer than `time`. The `vhost` crate has no timeout of its
/// own for answers.
fn within<T>(time: Duration, connection: &UnixStream, work: impl FnOnce() -> T) -> T {
    let (done, waiting) = channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            if waiting.recv_timeout(time) == Err(RecvTimeoutError::Timeout) {
                let _ = connection.shutdown(Shutdown::Both);
            }
        });
        let result = work();
        drop(done);
        result
    })
}

impl RingState {
    /// Whether the front end has begun to set this ring up.
    fn is_set_up(&self) -> bool {
        self.enabled || self.addresses.is_some() || self.kick.is_some()
    }

    /// Whether the ring is ready to run. Such a ring runs, unless it was stopped for the hand-over.
    fn can_run(&self) -> bool {
        self.enabled && self.addresses.is_some() && self.kick.is_some()
    }
}

impl From<VhostError> for GiveError {
    fn from(error: VhostError) -> GiveError {
        match error {
            VhostError::VhostUserProtocol(VhostUserError::BackendInternalError) => GiveError::Setting,
            error => GiveError::Connection(error),
        }
    }
}

/// How long a process that has connected may take to ask.
const REQUEST_TIME: Duration = Duration::from_secs(1);
/// The time limit for the whole hand-over. The guest is paused for part of that time.
const PATIENCE: Duration = Duration::from_secs(10);
