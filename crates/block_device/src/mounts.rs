//! Finds and removes the mounts of this process. Only [`unmount`] waits for a device.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use crate::loop_device::LoopDevice;
use crate::tools::{Tools, UMOUNT};
use crate::{DeviceError, freeze};

/// A line of `/proc/self/mountinfo`: see proc_pid_mountinfo(5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    pub dir: PathBuf,
    /// The device, for a file system that has one.
    pub source: PathBuf,
    /// True if this mount forbids writes.
    pub is_read_only: bool,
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
    let whole = device.path();
    let partitions = format!("{}p", whole.display());
    let mut found: Vec<Mounted> = Vec::new();
    for mounted in all()? {
        let is_own = mounted.source == whole || mounted.source.to_string_lossy().starts_with(&partitions);
        if is_own && found.iter().all(|other| other.source != mounted.source) {
            found.push(mounted);
        }
    }
    Ok(found)
}

/// Unmounts the file system at `dir`, which writes its last changes. Does nothing if there is none.
pub fn unmount(tools: &Tools, dir: &Path) -> Result<(), DeviceError> {
    while at(dir)?.is_some() {
        // A frozen file system would keep its device for ever.
        freeze::thaw(dir);
        // A process that another thread has just started may have the folder open for a moment.
        tools.run(UMOUNT, &["--lazy", "--"], &[dir])?;
    }
    Ok(())
}

fn all() -> Result<Vec<Mounted>, DeviceError> {
    let table = fs::read(TABLE).map_err(DeviceError::of("read", Path::new(TABLE)))?;
    Ok(table.split(|&byte| byte == b'\n').filter_map(parse).collect())
}

fn parse(line: &[u8]) -> Option<Mounted> {
    let fields: Vec<&[u8]> = line.split(|&byte| byte == b' ').collect();
    let separator = fields.iter().position(|field| *field == b"-")?;
    Some(Mounted {
        dir: unescape(fields.get(4)?),
        source: unescape(fields.get(separator + 2)?),
        is_read_only: fields.get(5)?.starts_with(b"ro"),
    })
}

/// Decodes a path in which the kernel has written some bytes as a backslash and three octal digits.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    loop {
        match field {
            [] => return OsString::from_vec(bytes).into(),
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                bytes.push((high - b'0') << 6 | (middle - b'0') << 3 | (low - b'0'));
                field = rest;
            }
            [byte, rest @ ..] => {
                bytes.push(*byte);
                field = rest;
            }
        }
    }
}

const TABLE: &str = "/proc/self/mountinfo";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_with_optional_fields_and_a_space_in_its_path_is_read() {
        let line = br"36 35 7:3 / /mnt/my\040files ro,noatime shared:1 master:2 - ext4 /dev/loop3 rw";
        let expected = Mounted { dir: "/mnt/my files".into(), source: "/dev/loop3".into(), is_read_only: true };
        assert_eq!(parse(line), Some(expected));
        assert_eq!(parse(b""), None);
    }
}
