//! Recognizes the block device that stores a volume's sectors.
//!
//! A name such as `/dev/sdb` can mean another disk after each boot, and a guest would destroy what is on it. So the
//! file `device` in the volume's folder records the identifiers by which the kernel knows the device, one kind and
//! value on each line. Which identifiers exist depends on the kernel and the driver. One match is enough, for example
//! after the volume was copied to another disk with its partition table. Without any match, it is another device.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::{DATA_FILE, StoreError};
use process::durable::{Access, replace_with};

/// The identifiers of a block device, by their kind. There may be none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceIdentity(BTreeMap<String, String>);

impl DeviceIdentity {
    /// Reads the identity of the device that `data` is. `None` for a regular file.
    pub fn of(data: &File) -> io::Result<Option<DeviceIdentity>> {
        Ok(folder_in_sysfs(data)?.map(|folder| Self::described_in(&folder)))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads the identity of a device from its folder in sysfs.
    fn described_in(device: &Path) -> DeviceIdentity {
        let Some(number) = first_line(&device.join("partition")) else { return Self::of_disk(device, "") };
        let mut identity = DeviceIdentity::default();
        // The folder of a partition is in the folder of its disk. `device` is a link to it, so `..` would lead
        // elsewhere.
        if let Ok(partition) = device.canonicalize()
            && let Some(disk) = partition.parent()
        {
            identity = Self::of_disk(disk, &format!(" partition {number}"));
        }
        let uevent = fs::read_to_string(device.join("uevent")).unwrap_or_default();
        if let Some(uuid) = uevent.lines().find_map(|line| line.strip_prefix("PARTUUID=")) {
            identity.0.insert(PARTITION_UUID.to_owned(), uuid.to_owned());
        }
        identity
    }

    /// Reads the identifiers of a whole disk from its folder in sysfs, and appends `suffix` to each.
    fn of_disk(folder: &Path, suffix: &str) -> DeviceIdentity {
        let mut identifiers = BTreeMap::new();
        for (kind, file) in KINDS {
            if let Some(value) = first_line(&folder.join(file)) {
                identifiers.insert(kind.to_owned(), value + suffix);
            }
        }
        DeviceIdentity(identifiers)
    }

    /// Returns true if this recorded identity has identifiers, and none of them matches `present`.
    fn differs_from(&self, present: &DeviceIdentity) -> bool {
        !self.is_empty() && !self.0.iter().any(|(kind, value)| present.0.get(kind) == Some(value))
    }

    fn render(&self) -> String {
        self.0.iter().map(|(kind, value)| format!("{kind} {value}\n")).collect()
    }

    fn parse(text: &str) -> DeviceIdentity {
        let values = text.lines().filter_map(|line| line.trim().split_once(' '));
        let values = values.filter(|(kind, _)| KINDS.iter().any(|(known, _)| known == kind) || *kind == PARTITION_UUID);
        DeviceIdentity(values.map(|(kind, value)| (kind.to_owned(), value.to_owned())).collect())
    }
}

/// Fails if the device at `data_path` is not the one that the volume in `dir` was last stored on.
pub fn check(dir: &Path, data_path: &Path, data: &File) -> Result<(), StoreError> {
    let recorded = recorded(dir)?;
    let Some(folder) = folder_in_sysfs(data).map_err(StoreError::io(data_path, "examine"))? else { return Ok(()) };
    let device = data_path.read_link().unwrap_or_else(|_| data_path.to_owned());
    compare(&recorded, &folder, device, dir)
}

/// Whether `data` is the device that the volume in `dir` has recorded.
pub fn is_recorded(dir: &Path, data: &File) -> Result<bool, StoreError> {
    let recorded = recorded(dir)?;
    let present = DeviceIdentity::of(data).map_err(StoreError::io(dir, "examine the device of"))?;
    Ok(!recorded.is_empty() && present.is_some_and(|present| !recorded.differs_from(&present)))
}

/// As [`is_recorded`], but all identifiers have to match. The clone of a drive shares only those of its partitions.
pub fn is_exactly_recorded(dir: &Path, data: &File) -> Result<bool, StoreError> {
    let recorded = recorded(dir)?;
    let present = DeviceIdentity::of(data).map_err(StoreError::io(dir, "examine the device of"))?;
    Ok(!recorded.is_empty() && present == Some(recorded))
}

/// The device or foreign file that stores the sectors of the volume in `dir`. `None` if they are in the folder itself.
pub fn linked_device(dir: &Path) -> Option<PathBuf> {
    dir.join(DATA_FILE).read_link().ok()
}

/// Compares a recorded identity with that of the device whose folder in sysfs is `folder`.
fn compare(recorded: &DeviceIdentity, folder: &Path, device: PathBuf, dir: &Path) -> Result<(), StoreError> {
    let present = DeviceIdentity::described_in(folder);
    if !recorded.differs_from(&present) {
        return Ok(());
    }
    // A sandbox or a container may hide sysfs, which says nothing about the device.
    if let Err(source) = fs::read_dir(folder) {
        return Err(StoreError::UnidentifiedDevice { device, folder: folder.to_owned(), source });
    }
    Err(StoreError::OtherDevice {
        device,
        found: present.to_string(),
        recorded: recorded.to_string(),
        dir: dir.to_owned(),
    })
}

/// Reads the first line of a file in sysfs, with its white space normalized. `None` if it is missing or empty.
fn first_line(file: &Path) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let words: Vec<&str> = text.lines().next()?.split_whitespace().collect();
    if words.is_empty() {
        return None;
    }
    Some(words.join(" "))
}
/// The folder in sysfs of the device that `data` is. `None` for a regular file.
fn folder_in_sysfs(data: &File) -> io::Result<Option<PathBuf>> {
    let metadata = data.metadata()?;
    if !metadata.file_type().is_block_device() {
        return Ok(None);
    }
    let major = rustix::fs::major(metadata.rdev());
    let minor = rustix::fs::minor(metadata.rdev());
    Ok(Some(Path::new("/sys/dev/block").join(format!("{major}:{minor}"))))
}

/// Reads the identity that is recorded in `dir`. It is empty if there is no valid record.
pub fn recorded(dir: &Path) -> Result<DeviceIdentity, StoreError> {
    let path = dir.join(DEVICE_FILE);
    // A named pipe would wait for its writer.
    if !path.is_file() {
        return Ok(DeviceIdentity::default());
    }
    let mut text = Vec::new();
    let read = File::open(&path).and_then(|file| file.take(RECORD_BYTES_MAX).read_to_end(&mut text));
    read.map_err(StoreError::io(&path, "read"))?;
    Ok(DeviceIdentity::parse(&String::from_utf8_lossy(&text)))
}

/// Records the identity of the device `data` in `dir`. Does nothing for a regular file, and warns if the device has no
/// identifier.
pub fn record(dir: &Path, data: &File) -> Result<(), StoreError> {
    let identity = DeviceIdentity::of(data).map_err(StoreError::io(dir, "examine the device of"))?;
    match identity {
        Some(identity) if identity.is_empty() => {
            let dir = dir.display();
            log::warn!(
                "{dir}: its device has no identifier, so another one of its name would be taken for it: use a name that stays"
            );
            Ok(())
        }
        Some(identity) => {
            let fill = |file: &mut File| {
                crate::give_to_owner(dir, file);
                file.write_all(identity.render().as_bytes())
            };
            Ok(replace_with(dir, DEVICE_FILE, Access::PRIVATE, fill)?)
        }
        None => Ok(()),
    }
}

impl std::fmt::Display for DeviceIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let values: Vec<String> = self.0.iter().map(|(kind, value)| format!("{kind} {value}")).collect();
        f.write_str(&if values.is_empty() { "without an identifier".to_owned() } else { values.join(", ") })
    }
}

/// The name of the file that records the identity of the device.
pub const DEVICE_FILE: &str = "device";
/// The longest record that is read. Most identifiers are short, but the path of a loop device's file may not be.
const RECORD_BYTES_MAX: u64 = 16 << 10;
/// The kinds of identifiers, each with its file in sysfs: for device mapper and LVM, RAID arrays, SCSI and NVMe disks
/// (their WWN), virtio disks, memory cards, and loop devices.
const KINDS: [(&str, &str); 7] = [
    ("dm-uuid", "dm/uuid"),
    ("md-uuid", "md/uuid"),
    ("wwid", "device/wwid"),
    ("wwid", "wwid"),
    ("serial", "serial"),
    ("cid", "device/cid"),
    ("file", "loop/backing_file"),
];

/// The kind of identifier that a partition table gives to a partition.
const PARTITION_UUID: &str = "partuuid";

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A folder of sysfs with these files.
    fn described(root: &Path, name: &str, files: &[(&str, &str)]) -> PathBuf {
        let folder = root.join("devices").join(name);
        for (file, content) in files {
            fs::create_dir_all(folder.join(file).parent().unwrap()).unwrap();
            fs::write(folder.join(file), content).unwrap();
        }
        let link = root.join(name.replace('/', "-"));
        symlink(&folder, &link).unwrap();
        link
    }

    #[test]
    fn identifiers_are_those_of_sysfs() {
        let root = tempfile::tempdir().unwrap();
        let identity =
            |name, files: &[(&str, &str)]| DeviceIdentity::described_in(&described(root.path(), name, files)).render();
        assert_eq!(identity("dm-3", &[("dm/uuid", "LVM-abc\n"), ("dm/name", "vg-vm\n")]), "dm-uuid LVM-abc\n");
        assert_eq!(identity("sda", &[("device/wwid", "t10.ATA     Disk   123\n")]), "wwid t10.ATA Disk 123\n");
        assert_eq!(
            identity("sda/sda2", &[("partition", "2\n"), ("uevent", "MAJOR=8\nPARTUUID=0f-2\n")]),
            "partuuid 0f-2\nwwid t10.ATA Disk 123 partition 2\n"
        );
        assert_eq!(
            identity("nvme0n1", &[("wwid", "eui.0025\n"), ("device/serial", "of all namespaces\n")]),
            "wwid eui.0025\n"
        );
        assert_eq!(identity("md127", &[("md/uuid", "3f2a-77\n")]), "md-uuid 3f2a-77\n");
        assert_eq!(identity("vda", &[("serial", "\n")]), "");
    }

    #[test]
    fn one_identifier_that_is_still_right_is_enough() {
        let recorded = DeviceIdentity::parse("partuuid 0f-2\nwwid a partition 2\n");
        for (present, differs) in [
            ("partuuid 0f-2\nwwid b partition 2\n", false),
            ("wwid a partition 2\n", false),
            ("partuuid 77-1\nwwid b partition 2\n", true),
            ("wwid b partition 2\n", true),
            ("dm-uuid LVM-abc\n", true),
            ("", true),
        ] {
            assert_eq!(recorded.differs_from(&DeviceIdentity::parse(present)), differs, "{present:?}");
            assert!(!DeviceIdentity::default().differs_from(&DeviceIdentity::parse(present)));
        }
    }

    #[test]
    fn record_that_names_no_device_counts_as_none() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(DEVICE_FILE);
        assert!(recorded(dir.path()).unwrap().is_empty());
        for content in [&b""[..], b"\n\n", b"\xff\xfe\x00 \x00", b"this is /dev/sdb\n"] {
            fs::write(&path, content).unwrap();
            assert!(recorded(dir.path()).unwrap().is_empty(), "{content:?}");
        }
        fs::write(&path, "dm-uuid LVM-abc\r\n").unwrap();
        assert_eq!(recorded(dir.path()).unwrap().to_string(), "dm-uuid LVM-abc");

        fs::remove_file(&path).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
        assert!(recorded(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn device_is_not_called_another_one_if_sysfs_is_hidden() {
        let root = tempfile::tempdir().unwrap();
        let recorded = DeviceIdentity::parse("wwid a\n");
        let error = |folder: &Path| compare(&recorded, folder, "/dev/sda".into(), root.path()).unwrap_err();
        assert!(matches!(error(&root.path().join("hidden")), StoreError::UnidentifiedDevice { .. }));
        let other = described(root.path(), "sda", &[("wwid", "b\n")]);
        assert!(matches!(error(&other), StoreError::OtherDevice { .. }));
    }
}
