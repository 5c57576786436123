//! The bridge, which passes the requests of a loop device to `sealblk serve`.
//!
//! | module | contents |
//! | --- | --- |
//! | `fuse` | the kernel's side: a FUSE file system with one file, which no folder shows |
//! | `queue` | the disk's side: a virtqueue in shared memory |
//! | `relay` | the thread that moves requests from one side to the other |
//! | `backend` | the vhost-user connection, which is made again whenever it ends |
//! | `overlay` | keeps the writes to a read-only disk in memory |
//!
//! The relay never learns that the connection has ended. Requests stay in the queue, and the next process of the disk
//! takes them from there. So requests wait for as long as that takes. They fail only if the disk has gone to another
//! node or machine: the bridge then ends, and the kernel fails every request.
//!
//! The relay allocates no memory. So a host that is short of memory can always write back through it.

mod backend;
mod fuse;
mod overlay;
mod queue;
mod relay;

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use crate::DeviceError;
use crate::loop_device::{LoopDevice, LoopSettings, OpenLoop};
use crate::mapping::Mapping;
use backend::{Backend, Connection, Event};
use fuse::Fuse;
use overlay::Overlay;
use queue::Queue;
use relay::Relay;

/// The name of a bridge's process, which the status of its disk shows in place of a virtual machine.
pub const PROCESS_NAME: &str = "sealblk-map";

/// What a bridge is to do.
#[derive(Clone, Debug)]
pub struct BridgeSettings {
    /// The socket of the disk.
    pub socket: PathBuf,
    pub mapping: Mapping,
    /// True if the kernel makes a device for each partition.
    pub has_partitions: bool,
    /// True for a look into a snapshot. Writes then stay in memory, so that the kernel can replay a journal. The device
    /// ends with its last user, or with the disk's process.
    pub is_temporary: bool,
}

/// A bridge that runs.
pub struct Bridge {
    mapping: Mapping,
    _lock: File,
    /// Receives the result of the first thread that ends.
    ended: Receiver<Result<(), DeviceError>>,
    switch: Switch,
}

/// Lets another thread end a bridge whose disk is away.
#[derive(Clone)]
pub struct Switch {
    end: Sender<Result<(), DeviceError>>,
    is_disk_away: Arc<AtomicBool>,
}

impl Switch {
    /// Has [`Bridge::wait`] fail, unless the disk's process is connected.
    pub fn give_up_if_disk_is_away(&self) {
        if self.is_disk_away.load(Ordering::Relaxed) {
            let _ = self.end.send(Err(DeviceError::GivenUp));
        }
    }
}

impl Bridge {
    /// Claims the disk, and makes its device. The caller closes the returned device.
    pub fn start(settings: &BridgeSettings) -> Result<(Bridge, OpenLoop), DeviceError> {
        let mapping = settings.mapping.clone();
        let lock = mapping.occupy()?;
        let (end, ended) = mpsc::channel();
        let switch = Switch { end, is_disk_away: Arc::default() };
        match start_threads(settings, &switch) {
            Ok(device) => Ok((Bridge { mapping, _lock: lock, ended, switch }, device)),
            Err(error) => {
                let _ = mapping.vacate();
                Err(error)
            }
        }
    }

    pub fn switch(&self) -> Switch {
        self.switch.clone()
    }

    /// Waits until the device has ended. After an error the process has to end, so that waiting requests fail.
    pub fn wait(self) -> Result<(), DeviceError> {
        match self.ended.recv().unwrap_or(Err(DeviceError::Queue)) {
            Ok(()) => self.mapping.vacate(),
            Err(error) => {
                let _ = self.mapping.unlink();
                Err(error)
            }
        }
    }
}

fn start_threads(settings: &BridgeSettings, switch: &Switch) -> Result<OpenLoop, DeviceError> {
    let end = &switch.end;
    // The kernel is asked first: a host that can make no device must not claim the disk.
    let (fuse, mount) = Fuse::mount().map_err(DeviceError::of_kernel)?;
    let fuse = Arc::new(fuse);
    let queue = Queue::new().map_err(DeviceError::of_kernel)?;
    let mut backend = Backend::new(settings.socket.clone(), queue.shared());
    let connection = backend.connect()?;
    let disk = connection.disk;
    fuse.set_size(disk.size_bytes);

    let overlay = settings.is_temporary.then(Overlay::default);
    let relay = Relay::new(fuse.clone(), queue, overlay).map_err(DeviceError::of_kernel)?;
    spawn("relay", end, move || relay.run())?;

    let mapping = &settings.mapping;
    let name = mapping.file_name().map_err(DeviceError::of("find", mapping.folder()))?;
    let file = mount.open(&name).map_err(DeviceError::of_kernel)?;
    let loop_settings = LoopSettings {
        sector_size_bytes: disk.sector_size_bytes,
        is_read_only: disk.is_read_only && !settings.is_temporary,
        has_partitions: settings.has_partitions,
        is_temporary: settings.is_temporary,
        ..LoopSettings::default()
    };
    // The kernel reads the partition table while it makes the device, so the connection is kept up from now on.
    let (made, device) = mpsc::channel();
    let is_disk_away = switch.is_disk_away.clone();
    let keeper = Keeper { backend, fuse, device, is_disk_away, is_temporary: settings.is_temporary };
    spawn("backend", end, move || keeper.run(connection))?;
    let attached = LoopDevice::attach(&file, loop_settings, |device| mapping.link_to(device))?;
    let _ = made.send(attached.device);
    Ok(attached)
}

/// The thread that keeps the connection up, and lets the device grow with its disk.
struct Keeper {
    backend: Backend,
    fuse: Arc<Fuse>,
    /// Receives the device once it exists.
    device: Receiver<LoopDevice>,
    is_disk_away: Arc<AtomicBool>,
    is_temporary: bool,
}

impl Keeper {
    fn run(mut self, mut connection: Connection) -> Result<(), DeviceError> {
        let mut device = None;
        loop {
            if connection.next_event() == Event::Ended {
                if self.is_temporary {
                    return Err(self.backend.gone());
                }
                drop(connection);
                log::warn!("the connection to the disk has ended: requests wait for its next process");
                self.is_disk_away.store(true, Ordering::Relaxed);
                connection = self.backend.reconnect()?;
                self.is_disk_away.store(false, Ordering::Relaxed);
                log::info!("the disk is served again, and requests go on");
            }
            if connection.disk.size_bytes > self.fuse.size_bytes() {
                device = device.or_else(|| self.device.recv().ok());
                self.grow(device, connection.disk.size_bytes);
            }
        }
    }

    fn grow(&self, device: Option<LoopDevice>, size_bytes: u64) {
        self.fuse.set_size(size_bytes);
        let Some(device) = device else { return };
        // The kernel waits for requests in flight, which may in turn wait for this thread to connect again.
        let grow = move || match follow(device, size_bytes) {
            Ok(()) => log::info!("{} has grown to {size_bytes} bytes", device.path().display()),
            Err(error) => log::error!("{error}"),
        };
        if let Err(error) = thread::Builder::new().name("growth".to_owned()).spawn(grow) {
            log::error!("{} keeps its size: cannot start a thread: {error}", device.path().display());
        }
    }
}

/// Gives a device the size of its file, and checks the result.
fn follow(device: LoopDevice, disk_bytes: u64) -> Result<(), DeviceError> {
    device.follow_file()?;
    // The sandbox leaves this process the device, and nothing of `/sys`.
    let measured = device.open(false).and_then(|open| open.size_bytes());
    let present_bytes = measured.map_err(DeviceError::of("measure", &device.path()))?;
    if present_bytes < disk_bytes {
        return Err(DeviceError::NotGrown { device: device.path(), present_bytes, disk_bytes });
    }
    Ok(())
}

/// Starts a thread that sends its result when it ends.
fn spawn(
    name: &str,
    end: &Sender<Result<(), DeviceError>>,
    work: impl FnOnce() -> Result<(), DeviceError> + Send + 'static,
) -> Result<(), DeviceError> {
    let end = end.clone();
    let thread = thread::Builder::new().name(name.to_owned()).spawn(move || end.send(work()));
    thread.map(drop).map_err(DeviceError::of_kernel)
}
