//! Finds and removes the mounts of this process. Finding them never waits for a device.

use std::fs;
use std::path::Path;

use crate::loop_device::LoopDevice;
use crate::tools::{Tools, UMOUNT};
use crate::{DeviceError, freeze};

pub use process::mount_table::Mounted;
pub(crate) use process::mount_table::{parse_device, unescape};

/// The loop device whose device file a mount shows, as for a pod.
pub fn device_file(mounted: &Mounted) -> Option<LoopDevice> {
    let named = LoopDevice::named(&mounted.root)?;
    // A folder of any file system may have such a name, and a look at it could wait.
    if rustix::fs::major(mounted.device) != 0 {
        return None;
    }
    LoopDevice::at(&mounted.dir).filter(|device| *device == named)
}

/// The uppermost mount at a path, if that is a mount point.
pub fn at(path: &Path) -> Result<Option<Mounted>, DeviceError> {
    // Only the parent is resolved: a look at the mount itself could wait for its device.
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
    let Ok(parent) = parent.canonicalize() else { return Ok(None) };
    let path = parent.join(name);
    Ok(all()?.into_iter().rfind(|mounted| mounted.dir == path))
}

/// One mount of each file system on a device and on its partitions.
pub fn of_device(device: LoopDevice) -> Result<Vec<Mounted>, DeviceError> {
    let numbers = device.numbers();
    let mut found: Vec<Mounted> = Vec::new();
    for mounted in all()? {
        if mounted.is_on(&numbers) && found.iter().all(|other| other.device != mounted.device) {
            found.push(mounted);
        }
    }
    Ok(found)
}

/// Unmounts the file system at `dir`, which writes its last changes. Does nothing if there is none.
pub fn unmount(tools: &Tools, dir: &Path) -> Result<(), DeviceError> {
    while at(dir)?.is_some() {
        // A frozen file system would keep its device for ever.
        freeze::helper::thaw_folder(dir);
        // A process that another thread has just started may have the folder open for a moment.
        tools.run(UMOUNT, &["--lazy", "--"], &[dir])?;
    }
    Ok(())
}

/// Unmounts the file system at `dir` in all namespaces, and leaves an empty folder there.
///
/// A container with a folder of the host has copies of the mounts below that folder, which no unmount reaches. The
/// kernel removes such a copy with its mount point.
pub fn unmount_everywhere(tools: &Tools, dir: &Path) -> Result<(), DeviceError> {
    unmount(tools, dir)?;
    let Ok(folder) = fs::symlink_metadata(dir) else { return Ok(()) };
    // A folder with files stays. The caller notices if the device remains in use.
    if fs::remove_dir(dir).is_err() {
        return Ok(());
    }
    let created = fs::create_dir(dir).and_then(|()| fs::set_permissions(dir, folder.permissions()));
    created.map_err(DeviceError::of("create", dir))
}

/// The mounts that this process sees, the uppermost last.
pub fn all() -> Result<Vec<Mounted>, DeviceError> {
    of_process(Path::new("/proc/self"))
}

/// The mounts that the process with this folder in `/proc` sees.
pub(crate) fn of_process(process: &Path) -> Result<Vec<Mounted>, DeviceError> {
    let file = process.join("mountinfo");
    process::mount_table::read(&file).map_err(DeviceError::of("read", &file))
}
