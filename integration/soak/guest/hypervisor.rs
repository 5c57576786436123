//! A vhost-user front end with one queue that behaves as QEMU does with `reconnect`.
//!
//! When the back end goes or refuses, the front end connects again, with the same memory and the same record of requests in
//! flight. Each call waits for as long as that takes, unless the VM is switched off.

use std::fs::File;
use std::io;
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use support::guest::{CONFIG_SIZE, OFFERED, Options, bit};
use support::memory::{BASE, Memory};
use support::request::{OK, Request, UNTOUCHED};
use support::ring::{Descriptor, Ring};
use vhost::vhost_user::message::{VhostUserConfigFlags, VhostUserHeaderFlag, VhostUserInflight};
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use vhost::{VhostBackend, VringConfigData};
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;

use super::Halt;

pub struct Hypervisor {
    socket: PathBuf,
    panel: Arc<Panel>,
    memory: Memory,
    ring: Ring,
    connection: Option<Connection>,
    inflight: Option<Inflight>,
    is_paused: bool,
    pending: Vec<Pending>,
}

/// What other threads can see of a VM, and its power switch.
#[derive(Default)]
pub struct Panel {
    is_off: AtomicBool,
    streams: Mutex<Vec<Weak<UnixStream>>>,
    /// Why the last attempt to connect has failed, unless a later one has succeeded.
    pub refusal: Mutex<Option<ConnectError>>,
}

/// The state of a saved VM, which can be restored any number of times.
#[derive(Clone)]
pub struct SavedVm {
    ring_memory: Vec<u8>,
    ring_index: u16,
}

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("cannot connect: {0}")]
    Socket(#[from] io::Error),
    #[error("the back end refuses or hangs up: {0}")]
    Protocol(#[from] vhost::Error),
}

struct Connection {
    frontend: Frontend,
    stream: Arc<UnixStream>,
    is_started: bool,
}

/// The memory in which the back end records the requests in flight.
struct Inflight {
    layout: VhostUserInflight,
    file: File,
}

/// A request in the ring. The back end writes its data at `address`, and then the status.
struct Pending {
    head: u16,
    address: u64,
    data_bytes: usize,
}

impl Hypervisor {
    pub fn new(socket: PathBuf, panel: Arc<Panel>, saved: Option<&SavedVm>) -> Hypervisor {
        let mut memory = Memory::new(MEMORY_BYTES);
        let mut ring = Ring::new(&mut memory, QUEUE_SIZE, false);
        memory.release(BUFFERS);
        if let Some(saved) = saved {
            ring.jump_to(&memory, saved.ring_index);
            memory.write(BASE, &saved.ring_memory);
        }
        let pending = Vec::new();
        Hypervisor { socket, panel, memory, ring, connection: None, inflight: None, is_paused: false, pending }
    }

    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Puts a request into the ring.
    pub fn submit(&mut self, request: &Request<'_>) {
        let mut chain = Vec::new();
        for bytes in [&request.header(), request.out] {
            let address = self.place(bytes);
            chain.push(Descriptor::readable(address, bytes.len() as u32));
        }
        let data_bytes = request.in_length;
        let address = self.place(&vec![UNTOUCHED; data_bytes + 1]);
        chain.push(Descriptor::writable(address, data_bytes as u32));
        chain.push(Descriptor::writable(address + data_bytes as u64, 1));
        chain.retain(|descriptor| descriptor.length > 0);
        let head = self.ring.add(&self.memory, &chain).expect("room in the ring");
        self.pending.push(Pending { head, address, data_bytes });
        self.ring.kick_always();
    }

    /// Waits for all requests, and returns the data of each.
    pub fn complete(&mut self) -> Result<Vec<Vec<u8>>, Halt> {
        let mut heads: Vec<u16> = self.pending.iter().map(|request| request.head).collect();
        while !heads.is_empty() {
            match self.ring.take(&self.memory) {
                Some(used) if heads.contains(&used.head) => heads.retain(|head| *head != used.head),
                Some(_) => return Err(Halt::AnsweredTwice),
                None => self.idle()?,
            }
        }
        self.panel.check_power()?;
        self.memory.release(BUFFERS);
        let mut answers = Vec::new();
        for request in self.pending.drain(..) {
            let mut data = self.memory.read(request.address, request.data_bytes + 1);
            if data.pop() != Some(OK) {
                return Err(Halt::IoError { is_read: request.data_bytes > 0 });
            }
            answers.push(data);
        }
        Ok(answers)
    }

    /// Waits a moment for the back end to answer or to hang up.
    pub fn idle(&mut self) -> Result<(), Halt> {
        let stream = self.connected()?.stream.as_raw_fd();
        let watch = |fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        let mut events = [watch(stream), watch(self.ring.call.as_raw_fd())];
        // SAFETY: an array of two pollfd structures that outlives the call.
        unsafe { libc::poll(events.as_mut_ptr(), 2, IDLE_MS) };
        let _ = self.ring.call.read();
        if events[0].revents != 0 {
            self.connection = None;
        }
        Ok(())
    }

    /// Stops the ring.
    pub fn pause(&mut self) -> Result<(), Halt> {
        loop {
            let connection = self.connected()?;
            if connection.frontend.get_vring_base(0).is_ok() {
                connection.is_started = false;
                self.is_paused = true;
                return Ok(());
            }
            self.connection = None;
        }
    }

    /// Starts the ring.
    pub fn resume(&mut self) -> Result<(), Halt> {
        self.is_paused = false;
        self.connected()?;
        Ok(())
    }

    /// Goes on at another socket. The target connects before the source stops, and the source ends last.
    pub fn migrate(&mut self, socket: PathBuf) -> Result<(), Halt> {
        let target = loop {
            match self.connect(&socket) {
                Ok(target) => break target,
                Err(error) => self.await_next_attempt(error)?,
            }
        };
        self.pause()?;
        let _source = self.connection.replace(target);
        self.socket = socket;
        self.inflight = None;
        self.resume()
    }

    pub fn save(&mut self) -> Result<SavedVm, Halt> {
        self.pause()?;
        Ok(SavedVm { ring_memory: self.memory.read(BASE, RING_BYTES), ring_index: self.ring.available_index() })
    }

    /// The connection, on which the ring runs unless the VM is paused.
    fn connected(&mut self) -> Result<&mut Connection, Halt> {
        self.panel.check_power()?;
        loop {
            match self.take_connection() {
                Ok(connection) => return Ok(self.connection.insert(connection)),
                Err(error) => self.await_next_attempt(error)?,
            }
        }
    }

    fn take_connection(&mut self) -> Result<Connection, ConnectError> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect(&self.socket)?,
        };
        if !self.is_paused && !connection.is_started {
            self.start_ring(&mut connection.frontend)?;
            connection.is_started = true;
            *self.panel.refusal.lock().unwrap() = None;
        }
        Ok(connection)
    }

    fn await_next_attempt(&self, error: ConnectError) -> Result<(), Halt> {
        *self.panel.refusal.lock().unwrap() = Some(error);
        thread::sleep(RECONNECT_PAUSE);
        self.panel.check_power()
    }

    fn connect(&self, socket: &Path) -> Result<Connection, ConnectError> {
        let stream = Arc::new(UnixStream::connect(socket)?);
        self.panel.streams.lock().unwrap().push(Arc::downgrade(&stream));
        let mut frontend = Frontend::from_stream(stream.try_clone()?, 1);
        frontend.get_features()?;
        frontend.get_protocol_features()?;
        frontend.set_protocol_features(Options::CLOUD_HYPERVISOR.protocol)?;
        frontend.set_owner()?;
        frontend.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
        frontend.get_config(0, CONFIG_SIZE as u32, VhostUserConfigFlags::WRITABLE, &[0; CONFIG_SIZE])?;
        Ok(Connection { frontend, stream, is_started: false })
    }

    fn start_ring(&mut self, frontend: &mut Frontend) -> vhost::Result<()> {
        frontend.set_features(OFFERED & !bit(VIRTIO_RING_F_EVENT_IDX))?;
        if self.inflight.is_none() {
            let (layout, file) = frontend.get_inflight_fd(&VhostUserInflight::new(0, 0, 1, QUEUE_SIZE))?;
            // A host that boots must not inherit this file. It keeps the sandbox of `serve` alive, and so a deleted copy's space.
            fcntl_setfd(&file, FdFlags::CLOEXEC).expect("setting a descriptor's flags");
            self.inflight = Some(Inflight { layout, file });
        }
        let inflight = self.inflight.as_ref().expect("a record of requests");
        frontend.set_inflight_fd(&inflight.layout, inflight.file.as_raw_fd())?;
        frontend.set_mem_table(&[self.memory.regions[0].info()])?;
        frontend.set_vring_num(0, QUEUE_SIZE)?;
        frontend.set_vring_base(0, self.ring.used_index(&self.memory))?;
        let addresses = VringConfigData {
            queue_max_size: QUEUE_SIZE,
            queue_size: QUEUE_SIZE,
            flags: 0,
            desc_table_addr: self.memory.user_address(self.ring.descriptors),
            used_ring_addr: self.memory.user_address(self.ring.used),
            avail_ring_addr: self.memory.user_address(self.ring.available),
            log_addr: None,
        };
        frontend.set_vring_addr(0, &addresses)?;
        frontend.set_vring_call(0, &self.ring.call)?;
        frontend.set_vring_kick(0, &self.ring.kick)?;
        frontend.set_vring_enable(0, true)?;
        self.ring.kick_always();
        Ok(())
    }

    fn place(&mut self, bytes: &[u8]) -> u64 {
        let address = self.memory.allocate(bytes.len(), 4096);
        self.memory.write(address, bytes);
        address
    }
}

impl Panel {
    /// Makes the VM ignore all answers from now on.
    pub fn switch_off(&self) {
        self.is_off.store(true, Ordering::SeqCst);
    }

    /// Ends the VM's connections, and so any wait for a message.
    pub fn hang_up(&self) {
        for stream in self.streams.lock().unwrap().iter().filter_map(Weak::upgrade) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    fn check_power(&self) -> Result<(), Halt> {
        if self.is_off.load(Ordering::SeqCst) { Err(Halt::SwitchedOff) } else { Ok(()) }
    }
}

const QUEUE_SIZE: u16 = 128;
const MEMORY_BYTES: usize = 4 << 20;
const RING_BYTES: usize = 16 << 10;
/// The address from which on the buffers of requests lie.
const BUFFERS: u64 = BASE + RING_BYTES as u64;
const IDLE_MS: i32 = 50;
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);
