//! The kernel's table of mounts. Reading it never waits for a device.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, Dev, StatxAttributes, StatxFlags, statx};
use rustix::io::Errno;

/// A line of `/proc/self/mountinfo`: see proc_pid_mountinfo(5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    /// The id of the mount, as `statx` reports it.
    pub id: u64,
    /// The device number of the file system.
    pub device: Dev,
    /// The folder or file of the file system that this mount shows.
    pub root: PathBuf,
    pub dir: PathBuf,
    /// The device, for a file system that has one.
    pub source: PathBuf,
    /// True if this mount forbids writes.
    pub is_read_only: bool,
    /// True if the kernel says that the file system takes no writes any more, although this mount would allow them.
    pub is_stopped: bool,
}

impl Mounted {
    /// Whether the file system has shut down, or has turned read-only after an error. This may wait for the device.
    pub fn has_failed(&self) -> bool {
        // After a shutdown, both ext4 and XFS refuse to read any attribute.
        let attribute = || rustix::fs::getxattr(&self.dir, "trusted.sealblk", &mut [0_u8; 0]);
        self.is_stopped || attribute() == Err(Errno::IO)
    }

    /// Whether the file system is on one of these block devices.
    pub fn is_on(&self, devices: &[Dev]) -> bool {
        // btrfs makes a device number up, so only its source tells the device.
        if rustix::fs::major(self.device) == 0 && self.source.starts_with("/dev") {
            return fs::metadata(&self.source).is_ok_and(|source| devices.contains(&source.rdev()));
        }
        devices.contains(&self.device)
    }
}

/// Reads a table, such as `/proc/self/mountinfo`. The uppermost mounts come last.
pub fn read(file: &Path) -> io::Result<Vec<Mounted>> {
    Ok(fs::read(file)?.split(|&byte| byte == b'\n').filter_map(parse).collect())
}

/// Whether a file system is mounted on a folder, so that the folder cannot be renamed.
pub fn is_mount_point(dir: &Path) -> bool {
    // Only this attribute shows a bind mount within one file system.
    if let Ok(status) = statx(CWD, dir, AtFlags::empty(), StatxFlags::empty())
        && status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
    {
        return true;
    }
    match (dir.metadata(), dir.join("..").metadata()) {
        (Ok(own), Ok(above)) => own.dev() != above.dev(),
        _ => false,
    }
}

fn parse(line: &[u8]) -> Option<Mounted> {
    let fields: Vec<&[u8]> = line.split(|&byte| byte == b' ').collect();
    let separator = fields.iter().position(|field| *field == b"-")?;
    let is_read_only = fields.get(5)?.starts_with(b"ro");
    let mut options = fields.get(separator + 3)?.split(|&byte| byte == b',');
    Some(Mounted {
        id: str::from_utf8(fields.first()?).ok()?.parse().ok()?,
        device: parse_device(str::from_utf8(fields.get(2)?).ok()?)?,
        root: unescape(fields.get(3)?),
        dir: unescape(fields.get(4)?),
        source: unescape(fields.get(separator + 2)?),
        is_read_only,
        is_stopped: !is_read_only && options.any(|option| matches!(option, b"ro" | b"emergency_ro" | b"shutdown")),
    })
}

/// Reads a device number that is written as `MAJOR:MINOR`.
pub fn parse_device(text: &str) -> Option<Dev> {
    let (major, minor) = text.split_once(':')?;
    Some(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?))
}

/// Decodes a path in which the kernel has written some bytes as a backslash and three octal digits.
pub fn unescape(mut field: &[u8]) -> PathBuf {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_with_optional_fields_and_a_space_in_its_path_is_read() {
        let line = br"36 35 7:3 / /mnt/my\040files ro,noatime shared:1 master:2 - ext4 /dev/loop3 rw";
        let expected = Mounted {
            id: 36,
            device: rustix::fs::makedev(7, 3),
            root: "/".into(),
            dir: "/mnt/my files".into(),
            source: "/dev/loop3".into(),
            is_read_only: true,
            is_stopped: false,
        };
        assert_eq!(parse(line), Some(expected));
        assert_eq!(parse(b""), None);
    }

    #[test]
    fn file_system_is_stopped_if_only_its_mount_allows_writes() {
        let is_stopped = |of_mount: &str, of_file_system: &str| {
            let line = format!("36 35 7:3 / /mnt {of_mount} - ext4 /dev/loop3 {of_file_system}");
            parse(line.as_bytes()).unwrap().is_stopped
        };
        assert!(is_stopped("rw", "ro") && is_stopped("rw", "rw,emergency_ro"));
        assert!(!is_stopped("rw", "rw,errors=remount-ro") && !is_stopped("ro", "ro"));
    }
}
