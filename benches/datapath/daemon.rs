//! A back end on the ready-made daemon of the crate `vhost-user-backend`: what sealblk would be without its own message handler,
//! rings and threads of queues. Requests are parsed, encrypted and carried out by the same code as in sealblk. Only the daemon's
//! event loop waits for them.
//!
//! This program runs itself as that back end.

use std::cell::RefCell;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::mem;
use std::os::fd::{AsRawFd, RawFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, OnceLock};

use block_io::file::BlockFile;
use block_io::uring::UringEngine;
use block_io::{Completion, Engines};
use crypto::xts::XtsKey;
use device::GuestMemory;
use device::config::{CONFIG_BYTES, Config, HOST_BLOCK_BYTES};
use device::features;
use device::request::{BlockCommand, DiskProperties, Parser, RequestStatus};
use disk_format::LockMode;
use signal_hook::consts::SIGTERM;
use vhost::vhost_user::message::{VhostUserProtocolFeatures, VhostUserVirtioFeatures};
use vhost_user_backend::{VhostUserBackend, VhostUserDaemon, VringEpollHandler, VringMutex, VringT};
use virtio_queue::QueueOwnedT;
use vm_memory::{GuestAddressSpace, GuestMemoryAtomic, GuestMemoryLoadGuard};
use vmm_sys_util::epoll::EventSet;
use volume::Volume;
use volume::attachment::Attachment;
use volume::queue_io::QueueIo;

use super::harness::Outcome;

/// The first argument with which this program is that back end.
pub const ARGUMENT: &str = "serve-by-daemon";

/// The arguments after [`ARGUMENT`].
pub fn arguments(volume: &Path, socket: &Path, key: &Path) -> Vec<OsString> {
    vec![ARGUMENT.into(), volume.into(), socket.into(), key.into()]
}

/// Serves one front end after the other, until it is ended.
pub fn serve(arguments: &[OsString]) -> Outcome<()> {
    let [volume, socket, key] = arguments else { return Err("give volume, socket and key".into()) };
    // The bench ends each back end with SIGTERM, and expects the exit status 0.
    signal_hook::flag::register_conditional_shutdown(SIGTERM, 0, Arc::new(AtomicBool::new(true)))?;
    let key = XtsKey::from_bytes(&fs::read(key)?)?;
    let volume = Arc::new(Volume::open(Path::new(volume), Some(&key), LockMode::Exclusive)?);
    let ring = Arc::new(AtomicI32::new(-1));
    let file = Arc::new(BlockFile::open(&Path::new(&arguments[0]).join("data"), false, SECTOR_BYTES as usize)?);
    let engines = {
        let (ring, shared) = (ring.clone(), file.clone());
        Engines::made_by(
            Box::new(move |depth| {
                let engine = UringEngine::new(file.clone(), depth)?;
                ring.store(engine.as_raw_fd(), Ordering::Relaxed);
                Ok(Box::new(engine))
            }),
            shared,
        )
    };
    let attachment = Attachment::with_engines(volume.clone(), engines, false);
    let disk = Arc::new(Disk {
        volume,
        attachment,
        ring,
        memory: Memory::new(GuestMemory::new()),
        waits: OnceLock::new(),
        event_idx: AtomicBool::new(false),
    });
    let mut daemon = VhostUserDaemon::new("daemon".to_owned(), disk.clone(), disk.memory.clone())
        .map_err(|error| error.to_string())?;
    disk.waits.get_or_init(|| daemon.get_epoll_handlers());
    loop {
        // Each front end that leaves is an error to the daemon.
        let mut listener = vhost::vhost_user::Listener::new(Path::new(socket), true)?;
        daemon.start(&mut listener).map_err(|error| error.to_string())?;
        let _ = daemon.wait();
    }
}

type Memory = GuestMemoryAtomic<GuestMemory>;

struct Disk {
    volume: Arc<Volume>,
    attachment: Attachment,
    /// The descriptor of the io_uring that was made last.
    ring: Arc<AtomicI32>,
    memory: Memory,
    /// The event loops of the daemon, one for each queue.
    waits: OnceLock<Vec<Arc<VringEpollHandler<Arc<Disk>>>>>,
    event_idx: AtomicBool,
}

/// What the thread of a queue has.
struct Worker {
    queue: QueueIo,
    parser: Parser,
    flights: Vec<Option<Flight>>,
    ended: Vec<Completion>,
}

struct Flight {
    head: u16,
    status: *mut u8,
    written: u32,
    /// Keeps the memory mapped.
    _memory: GuestMemoryLoadGuard<GuestMemory>,
}

thread_local!(static WORKER: RefCell<Option<Worker>> = const { RefCell::new(None) });

impl VhostUserBackend for Disk {
    type Bitmap = ();
    type Vring = VringMutex<Memory>;

    fn num_queues(&self) -> usize {
        QUEUES
    }

    fn max_queue_size(&self) -> usize {
        QUEUE_SIZE
    }

    fn features(&self) -> u64 {
        features::offered(false) | VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits()
    }

    fn protocol_features(&self) -> VhostUserProtocolFeatures {
        VhostUserProtocolFeatures::MQ
            | VhostUserProtocolFeatures::CONFIG
            | VhostUserProtocolFeatures::REPLY_ACK
            | VhostUserProtocolFeatures::CONFIGURE_MEM_SLOTS
    }

    fn set_event_idx(&self, enabled: bool) {
        self.event_idx.store(enabled, Ordering::Relaxed);
    }

    fn get_config(&self, offset: u32, size: u32) -> Vec<u8> {
        let config = Config {
            size_bytes: self.volume.size_bytes(),
            sector_size_bytes: SECTOR_BYTES,
            queues: QUEUES as u16,
            writeback: true,
            discard_granularity_bytes: HOST_BLOCK_BYTES,
        };
        // Front ends that use the crate `vhost` count from there.
        let start = offset.checked_sub(0x100).unwrap_or(offset) as usize;
        let mut space = config.to_bytes().to_vec();
        space.resize(CONFIG_BYTES.max(start + size as usize), 0);
        space[start..start + size as usize].to_vec()
    }

    fn update_memory(&self, _: Memory) -> io::Result<()> {
        Ok(())
    }

    fn queues_per_thread(&self) -> Vec<u64> {
        (0..QUEUES).map(|queue| 1 << queue).collect()
    }

    fn handle_event(&self, _: u16, _: EventSet, vrings: &[Self::Vring], thread: usize) -> io::Result<()> {
        WORKER.with_borrow_mut(|worker| {
            if worker.is_none() {
                let queue = self.attachment.queue(QUEUE_SIZE)?;
                let ring: RawFd = self.ring.load(Ordering::Relaxed);
                let wait = self.waits.get().and_then(|waits| waits.get(thread)).ok_or(io::ErrorKind::NotFound)?;
                wait.register_listener(ring, EventSet::IN, QUEUES as u64 + 1)?;
                let flights = (0..QUEUE_SIZE).map(|_| None).collect();
                *worker = Some(Worker { queue, parser: Parser::default(), flights, ended: Vec::new() });
            }
            worker.as_mut().map_or(Ok(()), |worker| worker.work(self, &vrings[0]))
        })
    }
}

impl Worker {
    /// Works until there is nothing to take and nothing to complete.
    fn work(&mut self, disk: &Disk, vring: &VringMutex<Memory>) -> io::Result<()> {
        loop {
            vring.disable_notification().map_err(io::Error::other)?;
            while self.take(disk, vring)? | self.complete(vring)? {}
            // Without event indices the driver's notifications are not turned off.
            if !vring.enable_notification().map_err(io::Error::other)? || !disk.event_idx.load(Ordering::Relaxed) {
                return Ok(());
            }
        }
    }

    fn take(&mut self, disk: &Disk, vring: &VringMutex<Memory>) -> io::Result<bool> {
        let memory = disk.memory.memory();
        let limits =
            DiskProperties { size_bytes: disk.volume.size_bytes(), sector_size_bytes: SECTOR_BYTES, read_only: false };
        let mut is_busy = false;
        for _ in 0..self.queue.burst_max().min(QUEUE_SIZE) {
            let mut state = vring.get_mut();
            let Some(chain) = state.get_queue_mut().iter(&*memory).map_err(io::Error::other)?.next() else { break };
            drop(state);
            is_busy = true;
            let request = self.parser.parse(&memory, chain, &limits).map_err(io::Error::other)?;
            let data = self.parser.data();
            let bytes = block_io::segments::total(data) as u32;
            let written = if matches!(request.command, Ok(BlockCommand::Read { .. })) { bytes } else { 0 };
            let token = u64::from(request.head);
            let flight = Flight { head: request.head, status: request.status, written, _memory: memory.clone() };
            self.flights[usize::from(request.head)] = Some(flight);
            match request.command {
                // SAFETY: the flight keeps the memory mapped.
                Ok(BlockCommand::Read { offset }) => unsafe { self.queue.read(token, offset, data) },
                // SAFETY: as above.
                Ok(BlockCommand::Write { offset }) => unsafe { self.queue.write(token, offset, data, false) },
                Ok(BlockCommand::Flush) => self.queue.flush(token),
                _ => self.end(vring, request.head, RequestStatus::Unsupported)?,
            }
        }
        Ok(is_busy)
    }

    fn complete(&mut self, vring: &VringMutex<Memory>) -> io::Result<bool> {
        let mut ended = mem::take(&mut self.ended);
        self.queue.drive(&mut ended)?;
        let is_busy = !ended.is_empty();
        for completion in ended.drain(..) {
            let status = if completion.result.is_ok() { RequestStatus::Ok } else { RequestStatus::IoError };
            self.end(vring, completion.token as u16, status)?;
        }
        self.ended = ended;
        if is_busy && vring.needs_notification().map_err(io::Error::other)? {
            vring.signal_used_queue()?;
        }
        Ok(is_busy)
    }

    fn end(&mut self, vring: &VringMutex<Memory>, head: u16, status: RequestStatus) -> io::Result<()> {
        let Some(flight) = self.flights[usize::from(head)].take() else { return Ok(()) };
        // SAFETY: the flight has kept the memory mapped.
        unsafe { flight.status.write_volatile(status as u8) };
        vring.add_used(flight.head, flight.written + 1).map_err(io::Error::other)
    }
}

const QUEUES: usize = 2;
const QUEUE_SIZE: usize = 256;
const SECTOR_BYTES: u32 = 512;
