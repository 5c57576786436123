//! The kernel's loop devices, which make a block device of a file: see loop(4).

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode};

use rustix::fs::Dev;

use crate::{DeviceError, mounts};

/// A loop device, by its number. It need not have a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoopDevice(u32);

/// How a loop device shows its file.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoopSettings {
    pub sector_size_bytes: u32,
    /// The byte of the file at which the device begins.
    pub offset: u64,
    /// The size of the device. Zero stands for the rest of the file.
    pub size_bytes: u64,
    pub is_read_only: bool,
    /// True if the kernel makes a device for each partition.
    pub has_partitions: bool,
    /// True if the device ends when its last user closes it.
    pub is_temporary: bool,
}

/// A loop device that this process has open.
pub struct OpenLoop {
    pub device: LoopDevice,
    file: File,
}

/// The files of all loop devices, at one moment.
pub struct LoopFiles(Vec<LoopFile>);

struct LoopFile {
    device: LoopDevice,
    path: String,
}

impl LoopFiles {
    pub fn read() -> LoopFiles {
        let folders = fs::read_dir("/sys/block").into_iter().flatten().flatten();
        let devices = folders.filter_map(|folder| LoopDevice::named(&folder.path()));
        LoopFiles(devices.filter_map(|device| Some(LoopFile { device, path: device.backing_file()? })).collect())
    }

    /// The loop devices that are [stacked](LoopDevice::stack) on this one.
    pub fn stacked_on(&self, device: LoopDevice) -> Vec<LoopDevice> {
        self.devices_of(&device.path().display().to_string())
    }

    /// The loop devices whose file has this path.
    pub(crate) fn devices_of(&self, path: &str) -> Vec<LoopDevice> {
        self.0.iter().filter(|file| file.path == path).map(|file| file.device).collect()
    }
}

impl LoopDevice {
    /// Gives a file to a free loop device. `announce` learns the device first, and again if another process takes it.
    pub fn attach(
        backing: &File,
        settings: LoopSettings,
        mut announce: impl FnMut(LoopDevice) -> Result<(), DeviceError>,
    ) -> Result<OpenLoop, DeviceError> {
        let control = File::open("/dev/loop-control").map_err(DeviceError::of_kernel)?;
        let config = LoopConfig::new(backing, settings);
        for _ in 0..ATTEMPTS_MAX {
            let device = LoopDevice(command(&control, LOOP_CTL_GET_FREE).map_err(DeviceError::of_kernel)?);
            device.make_node().map_err(DeviceError::of("create", &device.path()))?;
            announce(device)?;
            let attached = device.open(true).and_then(|open| {
                // SAFETY: the kernel reads a `loop_config` from that address.
                check(unsafe { libc::ioctl(open.file.as_raw_fd(), LOOP_CONFIGURE, &raw const config) })?;
                Ok(open)
            });
            match attached {
                Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO)) => {}
                attached => return attached.map_err(DeviceError::of_kernel),
            }
        }
        Err(DeviceError::of_kernel(io::Error::other("other processes take every free loop device")))
    }

    /// Makes a second device over this one, such as for a part of it. The sector size is this device's.
    pub fn stack(self, settings: LoopSettings) -> Result<OpenLoop, DeviceError> {
        let path = self.path();
        let mut options = File::options();
        options.read(true).write(!settings.is_read_only).custom_flags(libc::O_DIRECT);
        let backing = options.open(&path).map_err(DeviceError::of("open", &path))?;
        let sector_size_bytes = self.sector_size_bytes()?;
        LoopDevice::attach(&backing, LoopSettings { sector_size_bytes, ..settings }, |_| Ok(()))
    }

    /// The loop device that a device file stands for. `None` for any other file.
    pub fn at(path: &Path) -> Option<LoopDevice> {
        let found = fs::metadata(path).ok()?;
        if !found.file_type().is_block_device() {
            return None;
        }
        let numbers = format!("{}:{}", rustix::fs::major(found.rdev()), rustix::fs::minor(found.rdev()));
        LoopDevice::named(&fs::read_link(Path::new("/sys/dev/block").join(numbers)).ok()?)
    }

    /// The loop device that has this folder in sysfs, or this file in `/dev`.
    pub(crate) fn named(folder: &Path) -> Option<LoopDevice> {
        let number = folder.file_name()?.to_str()?.strip_prefix("loop")?;
        number.parse().ok().map(LoopDevice)
    }

    pub fn path(self) -> PathBuf {
        PathBuf::from(format!("/dev/loop{}", self.0))
    }

    /// The path of the device's file, or `None` if it has no file. This asks nothing of that file's file system.
    pub fn backing_file(self) -> Option<String> {
        let path = self.attribute("loop/backing_file").ok()?;
        Some(path.trim_end_matches(" (deleted)").to_owned())
    }

    /// The loop devices that are [stacked](Self::stack) on this one.
    pub fn stacked(self) -> Vec<LoopDevice> {
        LoopFiles::read().stacked_on(self)
    }

    /// The device numbers of the device, of its partitions, and of the devices that are built on these, such as those of
    /// LVM.
    pub fn numbers(self) -> Vec<Dev> {
        let mut numbers = Vec::new();
        let mut folders = vec![PathBuf::from(format!("/sys/block/loop{}", self.0))];
        while let Some(folder) = folders.pop() {
            let text = fs::read_to_string(folder.join("dev")).unwrap_or_default();
            let Some(number) = mounts::parse_device(text.trim_end()) else { continue };
            numbers.push(number);
            let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
            folders.extend(entries(folder.join("holders")));
            folders.extend(entries(folder).filter(|entry| entry.join("partition").exists()));
        }
        numbers
    }

    /// Whether a file system, in any namespace, has the device for itself.
    pub fn is_mounted(self) -> bool {
        let opened = File::options().read(true).custom_flags(libc::O_EXCL).open(self.path());
        opened.is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
    }

    pub fn is_read_only(self) -> bool {
        matches!(self.number("ro"), Ok(1))
    }

    pub fn size_bytes(self) -> Result<u64, DeviceError> {
        Ok(self.number("size")? * 512)
    }

    pub fn sector_size_bytes(self) -> Result<u32, DeviceError> {
        Ok(self.number("queue/logical_block_size")? as u32)
    }

    /// Gives the device the present size of its file.
    pub fn follow_file(self) -> Result<(), DeviceError> {
        let followed = self.open(true).and_then(|open| {
            // On older kernels only this call makes the device ask the file system for the size.
            open.status()?;
            command(&open.file, LOOP_SET_CAPACITY)
        });
        followed.map(drop).map_err(DeviceError::of("enlarge", &self.path()))
    }

    /// Ends the device now if it has no user, and otherwise when its last user closes it.
    pub fn detach_when_unused(self) -> Result<(), DeviceError> {
        let cleared = self.open(false).and_then(|open| command(&open.file, LOOP_CLR_FD));
        match cleared {
            Err(error) if !is_detached(&error) => Err(DeviceError::of("detach", &self.path())(error)),
            _ => Ok(()),
        }
    }

    /// Ends the device if it has no user. Otherwise returns false, and the device stays as it is.
    pub fn detach_if_unused(self) -> Result<bool, DeviceError> {
        // The last call below waits for all requests, which may in turn wait for their disk.
        if self.is_mounted() || self.has_requests() {
            return Ok(false);
        }
        let refused = self.open(false).and_then(|open| {
            command(&open.file, LOOP_CLR_FD)?;
            // The device is still there, so the kernel has only marked it.
            let mut status = open.status()?;
            status.flags &= !LO_FLAGS_AUTOCLEAR;
            // SAFETY: the kernel reads a `loop_info64` from that address.
            check(unsafe { libc::ioctl(open.file.as_raw_fd(), LOOP_SET_STATUS64, &raw const status) })
        });
        match refused {
            Ok(_) => Ok(false),
            Err(error) if is_detached(&error) => Ok(true),
            Err(error) => Err(DeviceError::of("detach", &self.path())(error)),
        }
    }

    fn has_requests(self) -> bool {
        self.attribute("inflight").is_ok_and(|counts| counts.split_whitespace().any(|count| count != "0"))
    }

    /// Opens the device, which keeps it from ending.
    pub fn open(self, writes: bool) -> io::Result<OpenLoop> {
        Ok(OpenLoop { device: self, file: File::options().read(true).write(writes).open(self.path())? })
    }

    /// Creates the device file on a host whose `/dev` is not the kernel's, such as a node in a container.
    fn make_node(self) -> io::Result<()> {
        let numbers = self.attribute("dev")?;
        let (major, minor) = numbers.split_once(':').ok_or(io::ErrorKind::InvalidData)?;
        let (Ok(major), Ok(minor)) = (major.parse(), minor.parse()) else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let device = rustix::fs::makedev(major, minor);
        match rustix::fs::mknodat(CWD, self.path(), FileType::BlockDevice, Mode::RUSR | Mode::WUSR, device) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn number(self, attribute: &str) -> Result<u64, DeviceError> {
        let number = self.attribute(attribute).and_then(|text| text.parse().map_err(io::Error::other));
        number.map_err(DeviceError::of("measure", &self.path()))
    }

    fn attribute(self, name: &str) -> io::Result<String> {
        Ok(fs::read_to_string(format!("/sys/block/loop{}/{name}", self.0))?.trim_end().to_owned())
    }
}

impl OpenLoop {
    pub(crate) fn size_bytes(&self) -> io::Result<u64> {
        (&self.file).seek(SeekFrom::End(0))
    }

    fn status(&self) -> io::Result<LoopInfo> {
        let mut status = LoopInfo::EMPTY;
        // SAFETY: the kernel writes a `loop_info64` to that address.
        check(unsafe { libc::ioctl(self.file.as_raw_fd(), LOOP_GET_STATUS64, &raw mut status) })?;
        Ok(status)
    }
}

/// `struct loop_config` of `linux/loop.h`.
#[repr(C)]
struct LoopConfig {
    descriptor: u32,
    block_size: u32,
    info: LoopInfo,
    reserved: [u64; 8],
}

impl LoopConfig {
    fn new(backing: &File, settings: LoopSettings) -> LoopConfig {
        // Without direct I/O the device would do one request at a time.
        let mut flags = LO_FLAGS_DIRECT_IO;
        for (is_set, flag) in [
            (settings.is_read_only, LO_FLAGS_READ_ONLY),
            (settings.has_partitions, LO_FLAGS_PARTSCAN),
            (settings.is_temporary, LO_FLAGS_AUTOCLEAR),
        ] {
            if is_set {
                flags |= flag;
            }
        }
        LoopConfig {
            descriptor: backing.as_raw_fd() as u32,
            block_size: settings.sector_size_bytes,
            info: LoopInfo { offset: settings.offset, size_limit: settings.size_bytes, flags, ..LoopInfo::EMPTY },
            reserved: [0; 8],
        }
    }
}

/// `struct loop_info64` of `linux/loop.h`. Fields that are not used here are joined.
#[repr(C)]
struct LoopInfo {
    identity: [u64; 3],
    offset: u64,
    size_limit: u64,
    number_and_cipher: [u32; 3],
    flags: u32,
    names_and_key: [u8; 176],
}

impl LoopInfo {
    const EMPTY: LoopInfo = LoopInfo {
        identity: [0; 3],
        offset: 0,
        size_limit: 0,
        number_and_cipher: [0; 3],
        flags: 0,
        names_and_key: [0; 176],
    };
}

/// Makes a request that has no argument.
fn command(file: &File, request: libc::Ioctl) -> io::Result<u32> {
    // SAFETY: no memory is involved.
    check(unsafe { libc::ioctl(file.as_raw_fd(), request, 0) })
}

fn check(result: libc::c_int) -> io::Result<u32> {
    u32::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// Whether an error says that the device has no file any more.
fn is_detached(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::ENXIO)
}

const ATTEMPTS_MAX: usize = 1000;
const LOOP_CLR_FD: libc::Ioctl = 0x4c01;
const LOOP_SET_STATUS64: libc::Ioctl = 0x4c04;
const LOOP_GET_STATUS64: libc::Ioctl = 0x4c05;
const LOOP_SET_CAPACITY: libc::Ioctl = 0x4c07;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
const LO_FLAGS_READ_ONLY: u32 = 1;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_PARTSCAN: u32 = 8;
const LO_FLAGS_DIRECT_IO: u32 = 16;

const _: () = assert!(size_of::<LoopInfo>() == 232 && size_of::<LoopConfig>() == 304);
